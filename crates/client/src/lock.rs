//! A lease of the group as a lock for programs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};
use mutirao_wire::{Body, DEFAULT_LEASE_TTL, ErrorCode, Lease, LeaseAction, LeaseRequest};
use uuid::Uuid;

use super::ask::AskError;
use super::connection::{Connection, ConnectionError};
use super::question::question;

/// Pause between two renewals.
const PAUSE: Duration = Duration::from_secs(2);

/// Time limit for the answer to a renewal. One may fail before the lease is lost.
const PATIENCE: Duration = Duration::from_secs(3);

/// A lease that this program holds. It is renewed until this is dropped, which frees it.
///
/// A program that was suspended or cut off may believe for a moment that it still holds a lease which somebody else has
/// got since. So give [`Lock::fence`] to whatever the lock protects, and let that refuse smaller numbers than it has
/// seen.
pub struct Lock {
    fence: u64,
    until: Arc<AtomicU64>,
    /// Dropped to end the thread.
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Lock {
    /// The fencing number of this grant: greater than that of every earlier grant in the group.
    pub fn fence(&self) -> u64 {
        self.fence
    }

    /// Whether the lease is still held. It is lost when it could not be renewed for 10 s.
    pub fn is_held(&self) -> bool {
        mutirao_os::now().as_micros() < self.until.load(Ordering::Acquire)
    }

    /// Asks for the lease and waits until it is free, at most `wait`, up to 60 s. `None` if somebody else holds it.
    pub(super) fn acquire(like: &Connection, name: &str, wait: Duration) -> Result<Option<Lock>, AskError> {
        let holder = format!("{}-{}", std::process::id(), Uuid::new_v4().simple());
        let until = Arc::new(AtomicU64::new(0));
        let mut node = like.another();
        node.patience = PATIENCE;
        let mut tenure = Tenure { node, name: name.to_owned(), holder, fence: 0, until: Arc::clone(&until) };
        let acquire = LeaseAction::Acquire { holder: tenure.holder.clone(), ttl: DEFAULT_LEASE_TTL, wait };
        match tenure.ask(acquire, wait) {
            Ok(lease) => tenure.fence = lease.fence,
            Err(error) if error.is_code(&ErrorCode::Held) => return Ok(None),
            Err(error) => return Err(error),
        }
        // The request may have waited, so it does not tell how long the lease still lasts.
        tenure.renew()?;
        let fence = tenure.fence;
        let (stop, stopped) = bounded(0);
        let thread = thread::Builder::new().name("lock".to_owned()).spawn(move || {
            while stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                let Err(error) = tenure.renew() else { continue };
                log::warn!("lock `{}`: {error}", tenure.name);
                if error.is_code(&ErrorCode::Over) {
                    return tenure.until.store(0, Ordering::Release);
                }
            }
            let holder = tenure.holder.clone();
            let fence = tenure.fence;
            // Otherwise the lease becomes free by itself, after 10 s.
            let _ = tenure.ask(LeaseAction::Release { holder, fence }, Duration::ZERO);
        });
        let thread = thread.map_err(|error| ConnectionError::Connect(like.address().clone(), error))?;
        Ok(Some(Lock { fence, until, stop: Some(stop), thread: Some(thread) }))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        drop(self.stop.take());
        // Wait until the lease is free: the program may end now.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// What the thread of a lock knows.
struct Tenure {
    node: Connection,
    name: String,
    holder: String,
    fence: u64,
    /// When the lease ends if it is not renewed, in microseconds of [`mutirao_os::now`].
    until: Arc<AtomicU64>,
}

impl Tenure {
    fn ask(&mut self, action: LeaseAction, more: Duration) -> Result<Lease, AskError> {
        let request = LeaseRequest { name: self.name.clone(), action };
        question(&mut self.node, Body::Lease(Box::new(request)), more).map(|(_, lease)| lease)
    }

    /// Renews the lease, which then lasts a whole TTL from the moment of the request.
    fn renew(&mut self) -> Result<(), AskError> {
        let sent = mutirao_os::now();
        self.ask(LeaseAction::Renew { holder: self.holder.clone(), fence: self.fence }, Duration::ZERO)?;
        self.until.store((sent + DEFAULT_LEASE_TTL).as_micros(), Ordering::Release);
        Ok(())
    }
}
