//! The settings of a node, with their defaults and ranges.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::ops::RangeBounds;
use std::time::Duration;

use mutirao_wire::{Address, Durability, MAX_ATTEMPTS, MAX_JOB_TIME, MAX_SLOTS, Permille, Role, is_valid_name};

const HOUR: Duration = Duration::from_secs(3600);

/// The settings of a node. [`Config::check`] validates them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Config {
    /// Time between two heartbeats to one peer. Default 2 s, range 10 ms to 1 h, below `timeout`. If unsure, a third
    /// of the timeout.
    pub interval: Duration,
    /// Time since a peer's last answer after which its status is TIMEOUT. Default 6 s, above `interval`, at most 24 h.
    /// If unsure, three intervals.
    pub timeout: Duration,
    /// The peers to connect to. May be empty. May include this node itself, which is detected and skipped.
    pub peers: Vec<Address>,
    /// The operator's hints about third-party masters, by connection address. Default none. Anything not given is
    /// detected at run time.
    pub hints: BTreeMap<Address, PeerHint>,
    /// Where the listener is bound. Wildcard addresses are allowed.
    pub bind: SocketAddr,
    /// The address advertised to other nodes instead of the bound address. If unsure, `None`.
    pub advertise: Option<Address>,
    /// Master or worker. Default master.
    pub role: Role,
    /// The name of the group of masters that this node belongs to, 1 to 64 bytes. Default `default`.
    pub group: String,
    /// Time after which a discovered (not configured) peer is forgotten while it is TIMEOUT, LEFT or UNKNOWN. Default
    /// 10 min, above `timeout`. If unsure, the default.
    pub forget: Duration,
    /// Thresholds for the load of this master.
    pub load: LoadConfig,
    /// The job queue of a master.
    pub queue: QueueConfig,
    /// Whether [`super::Output::Event`] is also emitted for jobs that succeed. It is always emitted for failed jobs,
    /// and subscribers to `EVENTS` get both kinds regardless. Default true. If unsure, true, unless the events are
    /// never read.
    pub tell_ends: bool,
    /// Worker settings. Present if and only if `role` is worker.
    pub worker: Option<WorkerConfig>,
    /// Whether this worker runs the service `shell` even if its master is reachable from other machines. In that case,
    /// anybody may have submitted the commands. Default false. If unsure, false.
    pub commands_for_anybody: bool,
    /// `--forget-owner`: how long a worker's home master must be gone before the group assigns the orphaned worker a
    /// new one. Default 60 s, above `timeout`, at most 48 h. If unsure, longer than a restart of a master takes.
    pub forget_owner: Duration,
    /// `--supervisor`: the address of the course's report server, to which this master sends a report every ten
    /// seconds. Default none. Not allowed on a worker. If unsure, `None`.
    pub supervisor: Option<Address>,
}

/// The operator's hints about a third-party master.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct PeerHint {
    /// Whether the master uses protocol version 2025/2: it expects `COMMAND_RELEASE` before its workers are returned,
    /// and its workers do not understand message envelopes. Default false. If unsure, false: the version is detected
    /// when the master offers to lend workers.
    pub older: bool,
    /// The master's port for workers, if it differs from its port for masters. Default none, range 1 to 65535. If
    /// unsure, none.
    pub workers: Option<u16>,
}

/// Settings of a master's job queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct QueueConfig {
    /// How durably a job must be stored before it is acknowledged. Default fsync. If unsure, the default.
    pub durability: Durability,
    /// The maximum number of jobs that may be waiting or running. Default 1,000,000, range 1 to 100,000,000. If unsure,
    /// the default.
    pub max_jobs: u64,
    /// The maximum number of bytes that all jobs and kept results may use, as counted by `JOBS`. Default 1 GiB, range
    /// 64 KiB to 1 TiB. If unsure, a quarter of the memory.
    pub max_bytes: u64,
    /// The attempt limit for jobs that do not set one. Default 3, range 1 to 100.
    pub attempts: u32,
    /// Time limit of one attempt for a job that does not set it. Default 10 min, range 1 ms to 365 days.
    pub job_timeout: Duration,
    /// Delay before retrying after the first failed attempt. It doubles after each further failure, up to 5 min.
    /// Default 1 s, range 0 to 5 min.
    pub retry_pause: Duration,
    /// The maximum number of finished jobs whose results are kept; the oldest are dropped first. Default 100,000, range
    /// 0 to 100,000,000.
    pub keep_results: u64,
    /// How long results are kept. Default 24 h, range 1 s to 365 days. Batches and BURIED jobs (out of attempts, or set
    /// aside by a user) are kept ten times as long.
    pub keep_for: Duration,
}

impl Default for QueueConfig {
    fn default() -> QueueConfig {
        QueueConfig {
            durability: Durability::Fsync,
            max_jobs: 1_000_000,
            max_bytes: 1 << 30,
            attempts: 3,
            job_timeout: Duration::from_secs(600),
            retry_pause: Duration::from_secs(1),
            keep_results: 100_000,
            keep_for: Duration::from_secs(24 * 3600),
        }
    }
}

impl QueueConfig {
    /// Checks that the settings are within their ranges. The error names the first one that is not.
    pub fn check(&self) -> Result<(), ConfigError> {
        check_range("max-jobs", self.max_jobs, 1..=100_000_000, "1 to 100000000 jobs")?;
        check_range("max-bytes", self.max_bytes, 64 << 10..=1 << 40, "65536 to 1099511627776 bytes")?;
        check_range("attempts", self.attempts, 1..=MAX_ATTEMPTS, "1 to 100")?;
        check_range("job-timeout", self.job_timeout, Duration::from_millis(1)..=MAX_JOB_TIME, "1 ms to 365 days")?;
        check_range("retry-pause", self.retry_pause, ..=Duration::from_secs(300), "0 to 5 min")?;
        check_range("keep-results", self.keep_results, ..=100_000_000, "0 to 100000000 jobs")?;
        check_range("keep-for", self.keep_for, Duration::from_secs(1)..=365 * 24 * HOUR, "1 s to 365 days")
    }
}

/// Settings of a worker.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WorkerConfig {
    /// The masters to work for, in order of preference: the first that answers is used. If empty, the worker discovers
    /// one.
    pub masters: Vec<Address>,
    /// The maximum number of concurrent jobs. Default one per core, range 1 to 1024.
    pub slots: u32,
    /// How long a worker that is shutting down may keep running its jobs. Default 30 s, range 0 to 365 days.
    pub grace: Duration,
}

impl WorkerConfig {
    /// Checks that the settings are within their ranges. The error names the first one that is not.
    pub fn check(&self) -> Result<(), ConfigError> {
        check_range("slots", self.slots, 1..=MAX_SLOTS, "1 to 1024")?;
        check_range("grace", self.grace, ..=MAX_JOB_TIME, "0 to 365 days")
    }
}

impl Default for Config {
    /// The defaults of the command line: 127.0.0.1:9101, no peers.
    fn default() -> Config {
        Config {
            interval: Duration::from_secs(2),
            timeout: Duration::from_secs(6),
            peers: Vec::new(),
            hints: BTreeMap::new(),
            bind: SocketAddr::from(([127, 0, 0, 1], 9101)),
            advertise: None,
            role: Role::Master,
            group: "default".to_owned(),
            forget: Duration::from_secs(600),
            load: LoadConfig::default(),
            queue: QueueConfig::default(),
            tell_ends: true,
            worker: None,
            commands_for_anybody: false,
            forget_owner: Duration::from_secs(60),
            supervisor: None,
        }
    }
}

impl Config {
    /// Whether this node is reachable from other machines.
    #[doc(hidden)]
    pub fn is_exposed(&self) -> bool {
        let is_advertised = self.advertise.as_ref().is_some_and(|address| !address.is_loopback());
        is_advertised || !self.bind.ip().to_canonical().is_loopback()
    }

    /// Checks that the settings are in range and consistent. The error names the first invalid setting.
    pub fn check(&self) -> Result<(), ConfigError> {
        let Config { interval, timeout, forget, forget_owner, role, .. } = *self;
        check_range("interval", interval, Duration::from_millis(10)..=HOUR, "10 ms to 1 h")?;
        let expected = format!("more than the interval of {interval:?}, and at most 24 h");
        ensure(interval < timeout && timeout <= 24 * HOUR, "timeout", timeout, &expected)?;
        let expected = format!("more than the timeout of {timeout:?}");
        ensure(timeout < forget, "forget", forget, &expected)?;
        let is_valid = role != Role::Master || (timeout < forget_owner && forget_owner <= 48 * HOUR);
        ensure(is_valid, "forget-owner", forget_owner, &format!("{expected}, and at most 48 h"))?;
        ensure(is_valid_name(&self.group), "group", &self.group, "1 to 64 bytes without control characters")?;
        let is_worker = role == Role::Worker;
        ensure(
            is_worker == self.worker.is_some(),
            "role",
            role,
            "the role `worker` if worker settings are given, and `master` otherwise",
        )?;
        if let Some(supervisor) = &self.supervisor {
            let expected = "no supervisor on a worker, because its master reports for it";
            ensure(!is_worker, "supervisor", format_args!("{supervisor}"), expected)?;
        }
        self.worker.as_ref().map_or(Ok(()), WorkerConfig::check)?;
        self.queue.check()?;
        self.load.check()
    }
}

/// Why the settings were rejected. Nothing was started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A setting is outside its range.
    #[error("{setting} is {value}; expected {expected}")]
    Range {
        /// Name of the option on the command line, without dashes.
        setting: &'static str,
        /// The rejected value.
        value: String,
        /// The allowed values.
        expected: String,
    },
}

/// Returns a range error for `setting` unless `is_valid` is true.
pub(crate) fn ensure(
    is_valid: bool,
    setting: &'static str,
    value: impl Debug,
    expected: &str,
) -> Result<(), ConfigError> {
    let error = || ConfigError::Range { setting, value: format!("{value:?}"), expected: expected.to_owned() };
    is_valid.then_some(()).ok_or_else(error)
}

/// Rejects the value of a setting unless it is in the range, which `expected` describes.
pub fn check_range<T: Debug + PartialOrd>(
    setting: &'static str,
    value: T,
    range: impl RangeBounds<T>,
    expected: &str,
) -> Result<(), ConfigError> {
    ensure(range.contains(&value), setting, value, expected)
}

/// Load thresholds of a master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LoadConfig {
    /// The master becomes saturated when it has more pending jobs than this. Default 100, range 1 to 1,000,000,000. If
    /// unsure, the number of jobs that the workers finish in the time that users are willing to wait.
    pub capacity: u64,
    /// The node stops being saturated below this number of pending jobs. Default 60 % of `capacity`, range 1 to
    /// `capacity`. If unsure, the default.
    pub release: u64,
    /// How long the number of pending jobs must stay above `capacity` or below `release` before the master becomes or
    /// stops being saturated. Default 2 s, range 0 to 1 h. If unsure, the default.
    pub hold: Duration,
    /// The node reports high CPU load ("hot") once the machine's CPU use exceeds this threshold, and until it falls ten
    /// percentage points below the threshold. Default 70 %, range 0 to 100 %, where 0 means never. If unsure, the
    /// default.
    pub cpu_threshold: Permille,
}

impl Default for LoadConfig {
    fn default() -> LoadConfig {
        LoadConfig { capacity: 100, release: 60, hold: Duration::from_secs(2), cpu_threshold: Permille::new(700) }
    }
}

impl LoadConfig {
    /// Checks that the thresholds are within their ranges. The error names the first one that is not.
    pub fn check(&self) -> Result<(), ConfigError> {
        check_range("capacity", self.capacity, 1..=1_000_000_000, "1 to 1000000000 jobs")?;
        check_range(
            "release",
            self.release,
            1..=self.capacity,
            &format!("1 to the capacity of {} jobs", self.capacity),
        )?;
        ensure(self.hold <= Duration::from_secs(3600), "hold", format_args!("{} s", self.hold.as_secs()), "0 to 3600 s")
    }
}
