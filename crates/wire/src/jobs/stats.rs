//! The task STATS: the figures of a queue that the dashboard needs and JOBS does not have.

use std::time::Duration;

use crate::ServerId;
use crate::declaration::codecs::AtMost;
use crate::declaration::declare::declare;

/// In the answer to `WHY` about a job, this stands before the `REASON` of each worker on which such jobs fail.
pub const BEFORE_FAILING: &str = "; note that ";

declare! {
    /// The answer to `STATS`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct StatsAnswer {
        /// `OLDEST_MS`: age of the oldest QUEUED job. Left out if there is none.
        pub oldest: Option<Duration> = "OLDEST_MS",
        /// `ENDED`: how many jobs ended in each of the last 300 seconds, beginning with the current one.
        pub ended: Vec<u64> = "ENDED",
        /// `SERVICES` that have had jobs. Those after the first 100 are added up as `(other)`.
        pub services: Vec<ServiceStats> = "SERVICES" as AtMost<{ usize::MAX }>,
    }

    /// `STATS` with `FAILING`. Older masters ignore the field, and give their usual answer.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct FailingQuery {
        /// `FAILING`: true asks for the workers on which jobs fail. False asks for the usual answer.
        pub failing: bool = "FAILING",
    }

    /// The answer to `STATS` with `FAILING`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct FailingAnswer {
        /// `WORKERS`, own and borrowed ones; at most 20.
        pub workers: Vec<FailingWorker> = "WORKERS",
    }

    /// A worker on which jobs fail that may succeed elsewhere.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct FailingWorker {
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `NAME` of the worker.
        pub name: String = "NAME",
        /// `REASON`: one sentence with the worker, the work and the last error.
        pub reason: String = "REASON",
    }

    /// The jobs of one service.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ServiceStats {
        /// `NAME` of the service.
        pub name: String = "NAME",
        /// `WAITING`: jobs that are QUEUED or DELAYED.
        pub waiting: u64 = "WAITING",
        /// `RUNNING`.
        pub running: u64 = "RUNNING",
        /// `FAILED`: jobs that are NOK or BURIED, and still kept.
        pub failed: u64 = "FAILED",
    }
}

impl FailingWorker {
    /// Whether this is its id, its short id or its name.
    pub fn is_called(&self, word: &str) -> bool {
        [self.worker.as_str(), self.worker.tag(), &self.name].contains(&word)
    }
}
