//! A distributed lock for library users, built on a lease from the consensus group.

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

const RENEW_INTERVAL: Duration = Duration::from_secs(2);

/// The timeout for a renewal. It is short enough that one renewal can fail without losing the lease.
const RENEW_TIMEOUT: Duration = Duration::from_secs(3);

/// A distributed lock held by this program. Its lease is renewed until this is dropped, which releases it.
///
/// A program that was suspended or partitioned may briefly believe that it still holds a lock that another has since
/// acquired. Pass [`Lock::fence`] to the protected resource, which should reject any token lower than one it has
/// already seen.
pub struct Lock {
    fence: u64,
    expires_at: Arc<AtomicU64>,
    /// Dropping this stops the renewal thread.
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Lock {
    /// The fencing token of this grant, which is greater than that of every earlier grant in the group.
    pub fn fence(&self) -> u64 {
        self.fence
    }

    /// Whether the lease is still held. It is lost when it could not be renewed for 10 s.
    pub fn is_held(&self) -> bool {
        mutirao_os::now().as_micros() < self.expires_at.load(Ordering::Acquire)
    }

    /// Acquires the lease, waiting up to `wait` (at most 60 s) for it to become free. Returns `None` if another client
    /// still holds it.
    pub(super) fn acquire(template: &Connection, name: &str, wait: Duration) -> Result<Option<Lock>, AskError> {
        let holder = format!("{}-{}", std::process::id(), Uuid::new_v4().simple());
        let expires_at = Arc::new(AtomicU64::new(0));
        let mut node = template.duplicate();
        node.timeout = RENEW_TIMEOUT;
        let mut renewer =
            LockRenewer { node, name: name.to_owned(), holder, fence: 0, expires_at: Arc::clone(&expires_at) };
        let acquire = LeaseAction::Acquire { holder: renewer.holder.clone(), ttl: DEFAULT_LEASE_TTL, wait };
        match renewer.ask(acquire, wait) {
            Ok(lease) => renewer.fence = lease.fence,
            Err(error) if error.is_code(&ErrorCode::Held) => return Ok(None),
            Err(error) => return Err(error),
        }
        // Renew immediately: the acquire request may have waited, so it is not known when the lease started.
        renewer.renew()?;
        let fence = renewer.fence;
        let (stop, stopped) = bounded(0);
        let thread = thread::Builder::new().name("lock".to_owned()).spawn(move || {
            while stopped.recv_timeout(RENEW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let Err(error) = renewer.renew() else { continue };
                log::warn!("lock `{}`: {error}", renewer.name);
                if error.is_code(&ErrorCode::Over) {
                    return renewer.expires_at.store(0, Ordering::Release);
                }
            }
            let holder = renewer.holder.clone();
            let fence = renewer.fence;
            // If the release fails, the lease expires after 10 s.
            let _ = renewer.ask(LeaseAction::Release { holder, fence }, Duration::ZERO);
        });
        let thread = thread.map_err(|error| ConnectionError::Connect(template.address().clone(), error))?;
        Ok(Some(Lock { fence, expires_at, stop: Some(stop), thread: Some(thread) }))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        drop(self.stop.take());
        // Wait for the release, because the program may be about to exit.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// The state of the thread that renews a lock.
struct LockRenewer {
    node: Connection,
    name: String,
    holder: String,
    fence: u64,
    /// When the lease ends if it is not renewed, in microseconds of [`mutirao_os::now`].
    expires_at: Arc<AtomicU64>,
}

impl LockRenewer {
    fn ask(&mut self, action: LeaseAction, extra_time: Duration) -> Result<Lease, AskError> {
        let request = LeaseRequest { name: self.name.clone(), action };
        question(&mut self.node, Body::Lease(Box::new(request)), extra_time).map(|(_, lease)| lease)
    }

    /// Renews the lease, which then lasts a whole TTL from the moment of the request.
    fn renew(&mut self) -> Result<(), AskError> {
        let sent = mutirao_os::now();
        self.ask(LeaseAction::Renew { holder: self.holder.clone(), fence: self.fence }, Duration::ZERO)?;
        self.expires_at.store((sent + DEFAULT_LEASE_TTL).as_micros(), Ordering::Release);
        Ok(())
    }
}
