//! Throttles the threads that send large inputs to other machines, as decided by `admission`.
//!
//! A waiting transfer still sends a few bytes twice a second. To workers and lenders this looks like a
//! slow link, and they can still stop the job at any time.

use std::io::{self, Read};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mutirao_files::link::{LinkRequest, TransferLink, parts_size};
use mutirao_files::{Object, ObjectSource};
use mutirao_os::now;
use mutirao_wire::files::attempt_of;
use mutirao_wire::time::Time;

use crate::admission::{Recipient, TransferAdmission, UplinkLoad};
use crate::transfer_token::TransferToken;
use crate::{SharedFiles, Transfers};

/// Requests below this size bypass the admission queue.
const MIN_BYTES: u64 = 1 << 20;
const TRICKLE_BYTES: usize = 64;
const TRICKLE_INTERVAL: Duration = Duration::from_millis(500);
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The admission queue that the sending threads share.
#[derive(Default)]
pub(crate) struct Pacer {
    /// The queue, and the time of its next tick.
    state: Mutex<(TransferAdmission, Time)>,
    changed: Condvar,
}

impl Pacer {
    fn lock(&self) -> MutexGuard<'_, (TransferAdmission, Time)> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn load(&self) -> UplinkLoad {
        self.lock().0.load()
    }

    /// Adds `sent` bytes to the total of transfer `id`, and waits briefly for the queue to admit it. Returns true if it
    /// has not been admitted yet.
    fn wait(&self, id: u64, sent: usize) -> bool {
        let mut state = self.lock();
        let (admission, tick_at) = &mut *state;
        let now = now();
        admission.record_sent(id, sent as u64, now);
        if *tick_at <= now {
            *tick_at = now + TICK_INTERVAL;
            admission.tick(now);
            self.changed.notify_all();
        }
        let waited =
            self.changed.wait_timeout_while(state, TRICKLE_INTERVAL, |(admission, _)| !admission.is_running(id));
        waited.is_ok_and(|(_, wait)| wait.timed_out())
    }
}

/// A transfer's position in the admission queue, released on drop.
struct QueuePosition<'a> {
    pacer: &'a Pacer,
    id: u64,
    /// The size of the last read. It is counted at the next read, by which time it has been written to the socket.
    unreported: usize,
}

impl Drop for QueuePosition<'_> {
    fn drop(&mut self) {
        self.pacer.lock().0.remove(self.id, now());
        self.pacer.changed.notify_all();
    }
}

/// Wraps an object source or a reader, and throttles it while its transfer waits in the admission queue.
struct Paced<'a, 'b, T>(T, &'a mut QueuePosition<'b>);

impl<S: ObjectSource> ObjectSource for Paced<'_, '_, S> {
    fn read(&mut self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(Paced(self.0.read(object, from)?, &mut *self.1)))
    }
}

impl<R: Read> Read for Paced<'_, '_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Paced(bytes, position) = self;
        let limit = if position.pacer.wait(position.id, position.unreported) { TRICKLE_BYTES } else { usize::MAX }
            .min(buffer.len());
        position.unreported = bytes.read(&mut buffer[..limit])?;
        Ok(position.unreported)
    }
}

/// Answers an authorised and validated `GET`, throttling it if necessary.
pub(crate) fn answer(
    shared: &SharedFiles,
    request: &LinkRequest,
    link: &mut TransferLink,
    mut source: impl ObjectSource,
) -> io::Result<()> {
    let size = parts_size(&request.objects);
    if link.is_remote
        && size >= MIN_BYTES
        && let Some(token) = request.token.clone()
        && let Some(mut to) = shared.mailbox.query(move |transfers| transfers.recipient(&token))?
    {
        if request.next {
            to.key += " next";
        }
        // Only neighbours keep the limited `max_wait`. Other workers wait without a limit, except for a trial (a speed
        // test of the master as a source), which never waits.
        if !to.is_neighbour {
            to.max_wait = if shared.is_trial(request) { Duration::ZERO } else { Duration::MAX };
        }
        let id = shared.pacer.lock().0.add(to, size, now());
        let mut position = QueuePosition { pacer: &shared.pacer, id, unreported: 0 };
        return link.answer_with_objects(&request.objects, &mut Paced(source, &mut position));
    }
    link.answer_with_objects(&request.objects, &mut source)
}

impl Transfers<'_> {
    fn recipient(&self, token: &str) -> Option<Recipient> {
        let TransferToken::Own(folder, lender) = TransferToken::verify(token, self.host.transfer_key().get())? else {
            return None;
        };
        let job_id = attempt_of(&folder)?.job_id;
        let view = self.host.view();
        let (_, job) = view.files_of(&job_id, self.now)?;
        // Our own workers go first, so a neighbour could otherwise wait for ever.
        let max_wait = view.time_limit_of(&job_id)? / 4;
        Some(Recipient { key: folder, worker: job.worker, is_neighbour: lender.is_some(), max_wait })
    }
}
