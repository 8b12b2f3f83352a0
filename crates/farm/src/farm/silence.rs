//! What happens to a native worker that has sent nothing for [`lost_after`] the timeout.
//!
//! It is told so and removed, unless it may be a person who types the protocol into netcat. Such a worker has sent no
//! heartbeats, and its open loopback connection proves that its process exists. It stays for [`TYPING_PAUSE`], as long
//! as that delays no work that another worker could do.
//!
//! [`lost_after`]: mutirao_state_machine::worker_timing::lost_after

use std::time::Duration;

use mutirao_state_machine::Config;
use mutirao_state_machine::worker_timing::pace;
use mutirao_wire::time::Seconds;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, EventKind, Message};

use super::WorkerKey;
use super::state_machine::Farm;
use super::worker::Worker;

/// The longest pause between two typed lines. It is shorter than the time after which an idle connection is closed.
pub(super) const TYPING_PAUSE: Duration = Duration::from_secs(300);

/// How often the farm checks that a silent worker may still stay.
pub(super) const RECHECK: Duration = Duration::from_secs(1);

impl Farm {
    /// Removes a native worker whose timeout has passed, or sets the time of its next check.
    pub(super) fn native_timed_out(&mut self, key: WorkerKey) {
        let Some(worker) = self.workers.get(&key) else { return };
        if self.may_be_typing(worker) {
            if let Some(native) = self.workers.get_mut(&key).and_then(Worker::native_mut) {
                native.stays_until = self.now + RECHECK;
            }
            return self.settle(key);
        }
        let reason = format!("no message for {} s", Seconds(self.now.since(worker.seen)));
        if let Some(link) = worker.link {
            let detail = format!(
                "this worker was dropped: {reason}; connect again, and send ALIVE at least every {} s",
                Seconds(pace(self.timeout))
            );
            // Without `RETRY`, a worker that took this for the answer to its ALIVE would give up on this master.
            let error = ErrorAnswer { retry: true, ..ErrorAnswer::new("WORKER", ErrorCode::Lost, detail) };
            self.out.send(link, Message::plain(Body::Error(Box::new(error))));
            self.close(link);
        }
        self.remove(key, Some(EventKind::WorkerLost), &reason);
    }

    fn may_be_typing(&self, worker: &Worker) -> bool {
        let Some(native) = worker.native() else { return false };
        let is_local = worker.link.is_some() && worker.host.to_canonical().is_loopback();
        // An operator who shortens the timeout wants failures to be detected sooner.
        let is_urgent = self.timeout < Config::default().timeout;
        is_local
            && !native.sends_heartbeats
            && !is_urgent
            && self.now.since(worker.seen) < TYPING_PAUSE
            && !self.delays_work(worker)
    }

    /// Whether this worker has a job or a call, and another connected worker offers the service.
    fn delays_work(&self, worker: &Worker) -> bool {
        // The farm does not know the service of a call, or of an attempt that the worker has brought along.
        let has_calls = worker.native().is_some_and(|native| !native.calls.is_empty());
        if has_calls && self.workers.len() > 1 {
            return true;
        }
        worker.running.values().any(|running| match &running.order {
            Some(order) => self.census(&order.service, &order.method).alive > 1,
            None => self.workers.len() > 1,
        })
    }
}
