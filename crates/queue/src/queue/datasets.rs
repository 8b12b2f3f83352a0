//! Remembers which workers lack the environment of a job, or its datasets that stay in place. The job waits as long as
//! another one may have them.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_wire::batch::digest;
use mutirao_wire::command::Summary;
use mutirao_wire::time::Time;
use mutirao_wire::{Json, ServerId};

/// After this time a worker is asked again, because somebody may have mounted the disk.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);
const MAX_REMEMBERED: usize = 16_384;

/// The digests of datasets, each with a worker that has not seen them. The oldest come first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Unseen(VecDeque<(u64, ServerId, Time)>);

impl Unseen {
    /// Notes that a worker does not see the datasets of the job with these parameters. Returns all that do not.
    pub(super) fn note(&mut self, params: &Json, worker: &ServerId, now: Time) -> Vec<ServerId> {
        let Summary { datasets_in_place, environment, .. } = Summary::of(params);
        let datasets = digest(environment.into_iter().flatten().chain(datasets_in_place));
        self.0.retain(|(other, by, time)| now.since(*time) < REMEMBERED_FOR && (*other, by) != (datasets, worker));
        if self.0.len() >= MAX_REMEMBERED {
            self.0.pop_front();
        }
        self.0.push_back((datasets, worker.clone(), now));
        self.0.iter().filter(|(other, ..)| *other == datasets).map(|(_, by, _)| by.clone()).collect()
    }
}
