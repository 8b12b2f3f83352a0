//! Passes ended jobs to the history. They are copied at once, because the queue may remove a job within the same input.

use mutirao_state_machine::JobNumber;
use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

use super::job::{Job, State};
use super::names::Names;
use super::state_machine::Queue;
use crate::history::{History, What, brief};

/// An ended job with its worker and its reason.
type NotedEnd = (Option<ServerId>, What, Box<str>);

/// The ends that the history has not taken yet. `None`: there is no history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Ends(Option<Vec<NotedEnd>>);

impl Ends {
    pub(super) fn has_history(&self) -> bool {
        self.0.is_some()
    }

    /// Notes a job if it has ended, and that is not reported yet.
    #[inline]
    pub(super) fn note(&mut self, number: JobNumber, job: &Job, names: &Names) {
        let (Some(ends), State::Ended(end), true) = (&mut self.0, &job.state, job.untold) else { return };
        let service = names.service(job.pair).clone();
        let method = names.method(job.pair).clone();
        let took_ms = job.since.since(job.accepted).as_millis() as u64;
        let owner = job.owner().map(Box::from);
        let what = What::Job { number, status: end.status, service, method, attempt: job.attempt, took_ms, owner };
        ends.push((end.worker.clone(), what, job.why.as_deref().map(brief).unwrap_or_default()));
    }
}

impl Queue {
    /// Adds the jobs that have ended since the last call to the history. Before the first call, none are noted.
    #[inline]
    pub fn move_ends(&mut self, history: &mut History, now: Time) {
        for (worker, what, why) in self.ends.0.get_or_insert_default().drain(..) {
            history.add(worker, what, why, now);
        }
    }
}
