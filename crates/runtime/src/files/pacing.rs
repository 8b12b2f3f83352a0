//! Makes the threads that send large inputs to other machines follow `admission`.
//!
//! A transfer that has to wait still sends a few bytes twice a second. Workers and lenders of every release take that
//! for a slow link, and can stop their job at any time.

use std::io::{self, Read};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mutirao_files::link::{Link, Request, bytes_of};
use mutirao_files::{Object, Source};
use mutirao_os::now;
use mutirao_wire::files::attempt_of;
use mutirao_wire::time::Time;

use super::Shared;
use super::admission::{Admission, Load, Recipient};
use super::passes::Pass;
use crate::event_loop::subjects::Transfers;

/// Smaller requests are answered at once.
const MIN_BYTES: u64 = 1 << 20;
const TRICKLE_BYTES: usize = 64;
const TRICKLE_EVERY: Duration = Duration::from_millis(500);
const TICK_EVERY: Duration = Duration::from_millis(100);

/// A lender of 0.4.0 without room in its cache passes on only full buffers, and its worker gives up after 30 s.
const TRICKLE_BYTES_FOR_OLD_LENDERS: usize = 4096;

/// What the sending threads share.
#[derive(Default)]
pub(super) struct Pacer {
    /// The time is that of the next tick.
    state: Mutex<(Admission, Time)>,
    changed: Condvar,
}

impl Pacer {
    fn lock(&self) -> MutexGuard<'_, (Admission, Time)> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn load(&self) -> Load {
        self.lock().0.load()
    }

    /// Counts what a transfer has sent, and waits a moment for its turn. Returns whether it has to go on waiting.
    fn wait(&self, id: u64, sent: usize) -> bool {
        let mut state = self.lock();
        let (admission, tick_at) = &mut *state;
        let now = now();
        admission.sent(id, sent as u64, now);
        if *tick_at <= now {
            *tick_at = now + TICK_EVERY;
            admission.tick(now);
            self.changed.notify_all();
        }
        let waited = self.changed.wait_timeout_while(state, TRICKLE_EVERY, |(admission, _)| !admission.is_running(id));
        waited.is_ok_and(|(_, wait)| wait.timed_out())
    }
}

/// A place in the queue, until it is dropped.
struct Turn<'a> {
    pacer: &'a Pacer,
    id: u64,
    trickle_bytes: usize,
    /// The bytes of the last read. The socket has taken them when the next one begins.
    unreported: usize,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.pacer.lock().0.remove(self.id, now());
        self.pacer.changed.notify_all();
    }
}

/// A source, or one of its objects, that is read only as fast as its turn allows.
struct Paced<'a, 'b, T>(T, &'a mut Turn<'b>);

impl<S: Source> Source for Paced<'_, '_, S> {
    fn read(&mut self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(Paced(self.0.read(object, from)?, &mut *self.1)))
    }
}

impl<R: Read> Read for Paced<'_, '_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Paced(bytes, turn) = self;
        let most =
            if turn.pacer.wait(turn.id, turn.unreported) { turn.trickle_bytes } else { usize::MAX }.min(buffer.len());
        turn.unreported = bytes.read(&mut buffer[..most])?;
        Ok(turn.unreported)
    }
}

/// Answers a `GET` that has been granted and checked.
pub(super) fn answer(shared: &Shared, request: &Request, link: &mut Link, mut source: impl Source) -> io::Result<()> {
    let size = bytes_of(&request.objects);
    if link.is_remote
        && size >= MIN_BYTES
        && let Some(pass) = request.pass.clone()
        && let Some(mut to) = shared.post.ask_transfers(move |transfers| transfers.recipient(&pass))?
    {
        if request.next {
            to.key += " next";
        }
        // Only releases after 0.4.0 state the size. A newer lender may still have older workers.
        let is_old = request.bytes == 0;
        if !is_old && !to.is_neighbour {
            to.max_wait = if shared.is_trial(request) { Duration::ZERO } else { Duration::MAX };
        }
        let trickle_bytes = if is_old && to.is_neighbour { TRICKLE_BYTES_FOR_OLD_LENDERS } else { TRICKLE_BYTES };
        let id = shared.pacer.lock().0.add(to, size, now());
        let mut turn = Turn { pacer: &shared.pacer, id, trickle_bytes, unreported: 0 };
        return link.answer_with(&request.objects, &mut Paced(source, &mut turn));
    }
    link.answer_with(&request.objects, &mut source)
}

impl Transfers<'_> {
    fn recipient(&self, pass: &str) -> Option<Recipient> {
        let Pass::Own(folder, lender) = Pass::read(pass, self.access.passes.as_ref())? else { return None };
        let job_id = attempt_of(&folder)?.job_id;
        let view = self.core.view();
        let (_, job) = view.files_of(&job_id, self.scheduler.now)?;
        // Workers of 0.4.0 count the wait towards the time limit.
        let max_wait = view.time_limit_of(&job_id)? / 4;
        Some(Recipient { key: folder, worker: job.worker, is_neighbour: lender.is_some(), max_wait })
    }
}
