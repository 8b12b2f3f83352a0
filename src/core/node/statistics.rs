//! The figures of a node for monitoring. The time to read them grows with peers, workers and methods, but not with jobs.

use std::time::Duration;

use super::Node;
use crate::core::queue::ServiceCounts;
use crate::time::Time;
use crate::wire::{ElectAnswer, LedgerAnswer, WorkersReport};

/// The figures that [`Node::load`] and [`Node::registry`] do not have.
pub(crate) struct Statistics<'a> {
    pub(crate) uptime: Duration,
    /// Heartbeats answered since the start.
    pub(crate) heartbeats: u64,
    pub(crate) workers: WorkersReport,
    pub(crate) jobs: &'a [ServiceCounts],
    /// The size of all jobs and results, as `--max-bytes` counts it.
    pub(crate) job_bytes: u64,
    /// How long the oldest QUEUED job has waited. Zero if there is none.
    pub(crate) oldest_job: Duration,
    /// False while writes of jobs or of the ledger fail or are slow.
    pub(crate) disk_works: bool,
    /// `None` if this node takes no part in agreement.
    pub(crate) group: Option<(ElectAnswer, LedgerAnswer)>,
}

impl Node {
    pub(crate) fn statistics(&self, now: Time) -> Statistics<'_> {
        let group = self.group.as_deref();
        Statistics {
            uptime: now.since(self.started),
            heartbeats: self.heartbeats,
            workers: self.roster().report(),
            jobs: self.queue.counts_by_service(),
            job_bytes: self.queue.bytes(),
            oldest_job: self.queue.oldest_queued(now).unwrap_or_default(),
            disk_works: self.queue.disk_trouble(now).or_else(|| group?.disk_trouble(now)).is_none(),
            group: group.map(|group| (group.elect_answer(now), group.ledger_answer())),
        }
    }
}
