//! Tracks which workers lack a job's environment, or datasets that the job expects to find on the worker instead of
//! having them transferred. The job keeps waiting as long as another worker may have them.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_wire::batch::digest;
use mutirao_wire::command::CommandSummary;
use mutirao_wire::time::Time;
use mutirao_wire::{Json, ServerId};

/// How long a worker is assumed to lack a dataset. It is then tried again, because the disk may have been mounted in
/// the meantime.
const ENTRY_TTL: Duration = Duration::from_secs(60);
const MAX_ENTRIES: usize = 16_384;

/// Entries of a dataset digest, a worker that lacks those datasets, and the time of the report, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct MissingDatasets(VecDeque<(u64, ServerId, Time)>);

impl MissingDatasets {
    /// Records that a worker lacks the datasets named in `params`. Returns all workers that are known to lack them.
    pub(crate) fn record(&mut self, params: &Json, worker: &ServerId, now: Time) -> Vec<ServerId> {
        let CommandSummary { datasets_in_place, environment, .. } = CommandSummary::of(params);
        let datasets = digest(environment.into_iter().flatten().chain(datasets_in_place));
        self.0.retain(|(other, by, time)| now.since(*time) < ENTRY_TTL && (*other, by) != (datasets, worker));
        if self.0.len() >= MAX_ENTRIES {
            self.0.pop_front();
        }
        self.0.push_back((datasets, worker.clone(), now));
        self.0.iter().filter(|(other, ..)| *other == datasets).map(|(_, by, _)| by.clone()).collect()
    }
}
