//! The STATS task: queue statistics that the dashboard needs and JOBS does not provide.

use std::time::Duration;

use crate::ServerId;
use crate::declaration::codecs::AtMost;
use crate::declaration::declare::declare;

declare! {
    /// The answer to `STATS`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct StatsAnswer {
        /// `OLDEST_MS`: age of the oldest QUEUED job. Left out if there is none.
        pub oldest: Option<Duration> = "OLDEST_MS",
        /// `ENDED`: how many jobs ended in each of the last 300 seconds, beginning with the current one.
        pub ended: Vec<u64> = "ENDED",
        /// `SERVICES`: statistics for each service that has had jobs. Services beyond the first 100 are combined as
        /// `(other)`.
        pub services: Vec<ServiceStats> = "SERVICES" as AtMost<{ usize::MAX }>,
    }

    /// A `STATS` request for the workers on which jobs are failing. Older masters ignore `FAILING`, and send the normal
    /// answer.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct FailingQuery {
        /// `FAILING`: true asks for the workers on which jobs fail. False asks for the usual answer.
        pub failing: bool = "FAILING",
    }

    /// The answer to `STATS` with `FAILING`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct FailingAnswer {
        /// `WORKERS`: at most 20 failing workers, local or borrowed.
        pub workers: Vec<FailingWorker> = "WORKERS",
    }

    /// A worker that fails jobs which might succeed elsewhere.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct FailingWorker {
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `NAME` of the worker.
        pub name: String = "NAME",
        /// `REASON`: a sentence naming the worker, the workload and the last error.
        pub reason: String = "REASON",
    }

    /// The job counts of one service.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ServiceStats {
        /// `NAME` of the service.
        pub name: String = "NAME",
        /// `WAITING`: jobs that are QUEUED or DELAYED.
        pub waiting: u64 = "WAITING",
        /// `RUNNING`: jobs assigned to a worker.
        pub running: u64 = "RUNNING",
        /// `FAILED`: jobs that are NOK or BURIED, and still kept.
        pub failed: u64 = "FAILED",
    }
}

impl FailingWorker {
    /// Whether `word` is the worker's id, short id or name.
    pub fn matches_name(&self, word: &str) -> bool {
        [self.worker.as_str(), self.worker.tag(), &self.name].contains(&word)
    }
}
