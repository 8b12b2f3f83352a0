//! The report for a supervisor: a program that watches all masters of a classroom. A master sends it one JSON object
//! every ten seconds.
//!
//! The report is not a message of the protocol. Nobody answers it, and a node never reads one. The supervisor
//! determines its format. [`MasterReport`] contains what the core knows at one moment. It comes from the functions that
//! also answer `LOAD`, `WORKERS`, `LOANS`, `JOBS` and `NODES`. The code around the core adds measurements of the
//! machine and the current time. [`crate::encode_report`] writes the line.

use std::fmt;
use std::time::Duration;

use uuid::Uuid;

use crate::{Permille, ServerId};

/// One report.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Report {
    /// The figures of the master.
    pub master: MasterReport,
    /// `performance.system`: measurements of the master's machine.
    pub machine: MachineReport,
    /// `timestamp`: when the figures were taken, as the time since 1970 in UTC.
    pub taken: Duration,
    /// `message_id`: a new uuid v4 for each report.
    pub message_id: Uuid,
}

/// The figures of a master at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MasterReport {
    /// `server_uuid`.
    pub server_id: ServerId,
    /// `cpu.usage_percent`: CPU use of the machine, averaged over some seconds, as in `LOAD`.
    pub cpu: Permille,
    /// `farm_state.workers`.
    pub workers: WorkersReport,
    /// `farm_state.tasks`.
    pub tasks: TasksReport,
    /// `config_thresholds`.
    pub thresholds: ThresholdsReport,
    /// `neighbors`: the masters in the registry, sorted by key, as in `NODES`.
    pub neighbours: Vec<NeighbourReport>,
}

/// The workers of a master. A foreign worker counts as one slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct WorkersReport {
    /// `total_registered`: all workers that `WORKERS` lists, including borrowed ones.
    pub registered: u64,
    /// `workers_utilization`: the share of slots in use among the workers that are alive. Zero if there are no slots.
    pub utilization: Permille,
    /// `workers_alive`: workers that are not AWAY.
    pub alive: u64,
    /// `workers_idle`: workers that are IDLE: they run nothing and take new work.
    pub idle: u64,
    /// `workers_failed`: workers that are QUARANTINED, because they failed fast while others succeeded, or AWAY,
    /// because they are silent. A worker that is silent for so long that it counts as lost is no longer registered.
    pub failed: u64,
    /// `workers_home`: the master's own workers that are with it, as `LOCAL` in `LOANS`.
    pub home: u64,
    /// `workers_available_capacity`: jobs that the master could hand out now. This is the number of free slots of
    /// workers that are IDLE or BUSY.
    pub available: u64,
    /// `borrowed_workers`, `workers_borrowed`, `workers_received`: one item for each worker that is not with its owner.
    /// Workers that this master lends come first.
    pub away_from_home: Vec<BorrowedWorker>,
}

/// A worker that is not with its owner.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BorrowedWorker {
    /// `direction`: `out` (true) for a worker of this master that is promised, on its way, or with a borrower. `in`
    /// (false) for a worker of another master that is here.
    pub out: bool,
    /// `peer_uuid`: the other master. This is its id, or the name that it or its worker uses.
    pub peer: String,
}

/// The jobs of a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub struct TasksReport {
    /// `tasks_pending`: jobs that wait for a worker, as `PENDING` in `LOAD`.
    pub pending: u64,
    /// `tasks_running`: jobs that run, as `RUNNING` in `LOAD`.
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

/// The thresholds at which a master acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ThresholdsReport {
    /// `max_task`: with more pending jobs than this, the master asks for workers. The option `--capacity`.
    pub max_tasks: u64,
    /// `release_task`: with fewer pending jobs than this, the master returns borrowed workers. The option `--release`.
    pub release_tasks: u64,
    /// `warn_cpu_percent`: with a higher CPU use than this, the master redirects clients. The option `--cpu-threshold`;
    /// 100 if it never redirects.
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
    /// `last_heartbeat`: when the other master last answered, as the time before [`Report::taken`]. `None`, which is
    /// `null` on the wire, if it never answered.
    pub silent: Option<Duration>,
}

/// Measurements of the machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct MachineReport {
    /// `hostname`.
    pub hostname: String,
    /// `uptime_seconds`: time since the machine started.
    pub uptime: Duration,
    /// `load_average_1m`, in thousandths: number of processes that run or are ready to run, averaged over one minute.
    /// Zero on systems that do not measure it.
    pub load_1m: u64,
    /// `load_average_5m`, in thousandths: the same number, averaged over five minutes.
    pub load_5m: u64,
    /// `cpu.count_logical`.
    pub logical_cores: u64,
    /// `cpu.count_physical`. The number of logical cores if it is not known.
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
        const CYCLE: u64 = 146_097;
        let seconds = self.0.as_secs();
        // Here a year begins in March, so that a leap day is its last day.
        let days = seconds / 86_400 + 719_468;
        let day = days % CYCLE;
        let year = (day - day / 1460 + day / 36_524 - day / (CYCLE - 1)) / 365;
        let day_of_year = day - (365 * year + year / 4 - year / 100);
        // The five months from March have 153 days, and so have the five months from August.
        let month = (5 * day_of_year + 2) / 153;
        let day_of_month = day_of_year - (153 * month + 2) / 5 + 1;
        let (month, next) = if month < 10 { (month + 3, 0) } else { (month - 9, 1) };
        let year = year + days / CYCLE * 400 + next;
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
    fn times_are_those_of_the_calendar() {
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
