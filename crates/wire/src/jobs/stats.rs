//! The task STATS: the figures of a queue that the dashboard needs and JOBS does not have.

use std::time::Duration;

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
        /// `SERVICES` that have had jobs. Those after the first 100 are added up as `(other)`.
        pub services: Vec<ServiceStats> = "SERVICES" as AtMost<{ usize::MAX }>,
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
