//! Handles native workers that time out, having sent nothing for the period given by [`lost_after`].
//!
//! Normally the worker is notified and removed. The exception is a worker that may be a person typing the protocol into
//! netcat: one that has never sent a heartbeat, but whose open loopback connection proves that its process exists. That
//! worker is kept for [`INTERACTIVE_TIMEOUT`], unless it holds work that another worker could do.
//!
//! [`lost_after`]: mutirao_state_machine::worker_timing::lost_after

use std::time::Duration;

use mutirao_state_machine::Config;
use mutirao_state_machine::worker_timing::keepalive_interval;
use mutirao_wire::time::Seconds;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, EventKind, Message};

use super::WorkerKey;
use super::state_machine::Farm;
use super::worker::FarmWorker;

/// The timeout for a worker that may be a user typing the protocol by hand. It is shorter than the idle connection
/// timeout.
pub(super) const INTERACTIVE_TIMEOUT: Duration = Duration::from_secs(300);

/// How often to recheck whether a silent, possibly interactive worker is still exempt from the timeout.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Farm {
    /// Removes a native worker that has timed out or, if it may be interactive, schedules another check.
    pub(super) fn on_native_timeout(&mut self, key: WorkerKey) {
        let Some(worker) = self.workers.get(&key) else { return };
        if self.may_be_interactive(worker) {
            if let Some(native) = self.workers.get_mut(&key).and_then(FarmWorker::native_mut) {
                native.next_timeout_check = self.now + RECHECK_INTERVAL;
            }
            return self.reindex(key);
        }
        let reason = format!("no message for {} s", Seconds(self.now.since(worker.last_seen)));
        if let Some(link) = worker.link {
            let detail = format!(
                "this worker was dropped: {reason}; connect again, and send ALIVE at least every {} s",
                Seconds(keepalive_interval(self.timeout))
            );
            // Set `RETRY`, or a worker that mistakes this for the answer to its ALIVE would stop reconnecting.
            let error = ErrorAnswer { retry: true, ..ErrorAnswer::new("WORKER", ErrorCode::Lost, detail) };
            self.out.send(link, Message::plain(Body::Error(Box::new(error))));
            self.close(link);
        }
        self.remove(key, Some(EventKind::WorkerLost), &reason);
    }

    fn may_be_interactive(&self, worker: &FarmWorker) -> bool {
        let Some(native) = worker.native() else { return false };
        let is_local = worker.link.is_some() && worker.host.to_canonical().is_loopback();
        // An operator who shortens the timeout wants failures to be detected sooner, so no worker is exempt then.
        let is_urgent = self.timeout < Config::default().timeout;
        is_local
            && !native.sends_heartbeats
            && !is_urgent
            && self.now.since(worker.last_seen) < INTERACTIVE_TIMEOUT
            && !self.delays_work(worker)
    }

    /// Whether this worker is holding a job or call that another connected worker could run.
    fn delays_work(&self, worker: &FarmWorker) -> bool {
        // The service is unknown here for calls, and for attempts that the worker was already running when it
        // connected. Assume that any other worker could run those.
        let has_calls = worker.native().is_some_and(|native| !native.calls.is_empty());
        if has_calls && self.workers.len() > 1 {
            return true;
        }
        worker.running.values().any(|running| match &running.assignment {
            Some(order) => self.worker_counts(&order.service, &order.method).alive > 1,
            None => self.workers.len() > 1,
        })
    }
}
