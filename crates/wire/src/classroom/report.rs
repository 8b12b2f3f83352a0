//! The report for a supervisor: a program that watches all masters of a classroom. A master sends it one JSON object
//! every ten seconds.
//!
//! The report is one-way and not part of the protocol; the supervisor defines its format. The core supplies a
//! [`MasterReport`], built by the functions that also answer `LOAD`, `WORKERS`, `LOANS`, `JOBS` and `NODES`. The
//! runtime adds the machine's metrics and the current time, and [`crate::encode_report`] serialises it.

use std::fmt;
use std::time::Duration;

use uuid::Uuid;

use crate::{Permille, ServerId};

/// One periodic report to the supervisor.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Report {
    /// The master's statistics.
    pub master: MasterReport,
    /// `performance.system`: measurements of the master's machine.
    pub machine: MachineReport,
    /// `timestamp`: when the report was created, as the time since the Unix epoch.
    pub taken: Duration,
    /// `message_id`: a new uuid v4 for each report.
    pub message_id: Uuid,
}

/// A snapshot of a master's statistics.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MasterReport {
    /// `server_uuid`: the master's id.
    pub server_id: ServerId,
    /// `cpu.usage_percent`: CPU use of the machine, averaged over some seconds, as in `LOAD`.
    pub cpu: Permille,
    /// `farm_state.workers`: worker statistics.
    pub workers: WorkersReport,
    /// `farm_state.tasks`: job statistics.
    pub tasks: TasksReport,
    /// `config_thresholds`: the master's load thresholds.
    pub thresholds: ThresholdsReport,
    /// `neighbors`: the masters in the registry, sorted by key, as in `NODES`.
    pub neighbours: Vec<NeighbourReport>,
}

/// The workers of a master. A third-party worker counts as one slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct WorkersReport {
    /// `total_registered`: all workers that `WORKERS` lists, including borrowed ones.
    pub registered: u64,
    /// `workers_utilization`: the share of slots in use among the workers that are alive. Zero if there are no slots.
    pub utilization: Permille,
    /// `workers_alive`: workers that are not AWAY.
    pub alive: u64,
    /// `workers_idle`: the number of IDLE workers, which have no jobs and accept new ones.
    pub idle: u64,
    /// `workers_failed`: workers that are QUARANTINED (they failed fast while others succeeded) or AWAY (unresponsive).
    /// A worker that has been unresponsive long enough to count as lost is no longer registered.
    pub failed: u64,
    /// `workers_home`: the master's own workers that are not lent out, as `LOCAL` in `LOANS`.
    pub home: u64,
    /// `workers_available_capacity`: jobs that the master could hand out now. This is the number of free slots of
    /// workers that are IDLE or BUSY.
    pub available: u64,
    /// `borrowed_workers`, `workers_borrowed`, `workers_received`: one item for each lent or borrowed worker. Lent
    /// workers come first.
    pub away_from_home: Vec<BorrowedWorker>,
}

/// A lent or borrowed worker.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BorrowedWorker {
    /// `direction`: `out` (true) for a worker of this master that is promised to, moving to or working for a borrower.
    /// `in` (false) for a worker borrowed from another master.
    pub out: bool,
    /// `peer_uuid`: the other master in the loan. This is its id, or a name that the master itself or the borrowed
    /// worker has reported for it.
    pub peer: String,
}

/// A master's job statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub struct TasksReport {
    /// `tasks_pending`: the number of jobs waiting for a worker, like `PENDING` in `LOAD`.
    pub pending: u64,
    /// `tasks_running`: the number of running jobs, like `RUNNING` in `LOAD`.
    pub running: u64,
    /// `tasks_completed`: jobs that ended OK. Includes those in `JOBS` and those whose results the master has deleted
    /// since it started.
    pub completed: u64,
    /// `tasks_failed`: jobs that ended NOK or were BURIED. Includes those in `JOBS` and those that the master has
    /// deleted since it started.
    pub failed: u64,
    /// `oldest_task_age_s`: how long the oldest waiting job has waited, in seconds. Zero if none waits.
    pub oldest: Duration,
}

/// A master's load thresholds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ThresholdsReport {
    /// `max_task` (`--capacity`): the number of pending jobs above which the master requests workers.
    pub max_tasks: u64,
    /// `release_task` (`--release`): the number of pending jobs below which the master returns borrowed workers.
    pub release_tasks: u64,
    /// `warn_cpu_percent` (`--cpu-threshold`): the CPU use above which the master redirects clients, or 100 if it never
    /// does.
    pub warn_cpu: Permille,
    /// `warn_memory_percent`: always 100, because a master never acts on its memory use.
    pub warn_memory: Permille,
}

/// Another master, as this master sees it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NeighbourReport {
    /// `server_uuid`: id of the other master, or its address if the id is not known.
    pub server: String,
    /// `status`: `available` (true) if the other master is ALIVE, else `unavailable`.
    pub available: bool,
    /// `last_heartbeat`: how long before [`Report::taken`] the other master last answered. `None` (`null` on the wire)
    /// if it never has.
    pub silent: Option<Duration>,
}

/// System metrics of the master's machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct MachineReport {
    /// `hostname`.
    pub hostname: String,
    /// `uptime_seconds`: time since the machine started.
    pub uptime: Duration,
    /// `load_average_1m`, in thousandths: number of processes that run or are ready to run, averaged over one minute.
    /// Zero on systems that do not measure it.
    pub load_1m: u64,
    /// `load_average_5m`, in thousandths: the five-minute load average.
    pub load_5m: u64,
    /// `cpu.count_logical`: the number of logical cores.
    pub logical_cores: u64,
    /// `cpu.count_physical`: the number of physical cores, or of logical cores if that is unknown.
    pub physical_cores: u64,
    /// `memory.total_mb`. In bytes here, in units of 2^20 bytes on the wire.
    pub memory_total: u64,
    /// `memory.available_mb`: memory that processes could use without swapping. In bytes here, in units of 2^20 bytes
    /// on the wire. `memory_used` and `percent_used` are calculated from it.
    pub memory_available: u64,
    /// `disk.total_gb`: size of the disk that has the node's data directory, or its working directory if it stores
    /// nothing. In bytes here, in units of 2^30 bytes on the wire. Zero if it is not known.
    pub disk_total: u64,
    /// `disk.free_gb`: space that this process can still use. In bytes here, in units of 2^30 bytes on the wire.
    /// `percent_used` is calculated from it.
    pub disk_free: u64,
}

/// Formats a time since 1970 as ISO 8601 in UTC: `2026-11-22T02:05:53Z`. With `{:.3}` it includes milliseconds:
/// `2026-11-22T02:05:53.120Z`.
pub struct Iso8601(pub Duration);

impl fmt::Display for Iso8601 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// Days in 400 years, after which the calendar repeats.
        const DAYS_PER_CYCLE: u64 = 146_097;
        let seconds = self.0.as_secs();
        // Here a year begins in March, so that a leap day is its last day.
        let days = seconds / 86_400 + 719_468;
        let day = days % DAYS_PER_CYCLE;
        let year = (day - day / 1460 + day / 36_524 - day / (DAYS_PER_CYCLE - 1)) / 365;
        let day_of_year = day - (365 * year + year / 4 - year / 100);
        // March to July and August to December both have 153 days.
        let month = (5 * day_of_year + 2) / 153;
        let day_of_month = day_of_year - (153 * month + 2) / 5 + 1;
        let (month, next) = if month < 10 { (month + 3, 0) } else { (month - 9, 1) };
        let year = year + days / DAYS_PER_CYCLE * 400 + next;
        let hour = seconds / 3600 % 24;
        let minute = seconds / 60 % 60;
        let second = seconds % 60;
        write!(f, "{year:04}-{month:02}-{day_of_month:02}T{hour:02}:{minute:02}:{second:02}")?;
        match f.precision() {
            Some(_) => write!(f, ".{:03}Z", self.0.subsec_millis()),
            None => f.write_str("Z"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn iso(seconds: u64) -> String {
        Iso8601(Duration::from_secs(seconds)).to_string()
    }

    #[test]
    fn timestamps_match_the_calendar() {
        for (seconds, expected) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_399, "2000-02-28T23:59:59Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (951_868_800, "2000-03-01T00:00:00Z"),
            (1_735_689_599, "2024-12-31T23:59:59Z"),
            (1_795_313_153, "2026-11-22T02:05:53Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
        ] {
            assert_eq!(iso(seconds), expected);
        }
        assert_eq!(format!("{:.3}", Iso8601(Duration::from_micros(2_007_999))), "1970-01-01T00:00:02.007Z");
    }

    proptest! {
        #[test]
        fn a_day_later_is_the_next_day_of_the_calendar(day in 0..100_000u64) {
            let read = |day: u64| {
                let text = iso(day * 86_400);
                let part = |range: std::ops::Range<usize>| text[range].parse::<u64>().unwrap();
                (part(0..4), part(5..7), part(8..10))
            };
            let (year, month, date) = read(day);
            let leap = (year % 4 == 0 && year % 100 != 0) || year % 400 == 0;
            let length = match month {
                2 => 28 + u64::from(leap),
                4 | 6 | 9 | 11 => 30,
                _ => 31,
            };
            let next = match (date == length, month) {
                (false, _) => (year, month, date + 1),
                (true, 12) => (year + 1, 1, 1),
                (true, _) => (year, month + 1, 1),
            };
            prop_assert_eq!(read(day + 1), next);
        }
    }
}
