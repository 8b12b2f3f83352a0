//! `mutirao lock run` and `mutirao schedule run`: run a command on one machine of a cluster at a time, under a named
//! lease.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgGroup, Args};
use mutirao_cli_support::CliResult;
use mutirao_cli_support::option_types::{DurationArg, NameArg};
use mutirao_locks::{LockOptions, MissedRunPolicy};
use mutirao_wire::LEASE_TTL;

use crate::cli::node_args::AddressList;

/// Longest interval of a schedule.
const MAX_INTERVAL: Duration = Duration::from_secs(366 * 86_400);

/// Options of `mutirao lock run`.
#[derive(Args, Debug)]
#[command(after_long_help = LOCK_HELP)]
pub(crate) struct LockArgs {
    /// Give up with exit code 75 if the lock is not free within this time; 0 tries once [default: no limit]
    #[arg(long, value_name = "SECONDS")]
    within: Option<DurationArg>,

    #[command(flatten)]
    holder: HolderArgs,
}

/// Options of `mutirao schedule run`.
#[derive(Args, Debug)]
#[command(after_long_help = SCHEDULE_HELP)]
#[command(group = ArgGroup::new("schedule").args(["every", "at", "cron"]).multiple(true).required(true))]
#[command(group = ArgGroup::new("calendar").args(["at", "cron"]).multiple(true).conflicts_with("every"))]
pub(crate) struct ScheduleArgs {
    /// Run the command at this interval on one of the machines; whole seconds, from 1 s to a year
    #[arg(long, value_name = "SECONDS", value_parser = parse_every)]
    every: Option<DurationArg>,

    /// Run the command each day at this time on one of the machines; repeat it for several times
    #[arg(long, value_name = "HH:MM[:SS]", value_delimiter = ',')]
    at: Vec<String>,

    /// Run the command whenever this cron expression matches, such as '30 2 * * mon-fri' or @daily; may be repeated
    #[arg(long, value_name = "EXPRESSION")]
    cron: Vec<String>,

    /// Time zone of --at and --cron, such as Europe/Berlin or UTC [default: that of this machine]
    #[arg(long, value_name = "ZONE", requires = "calendar")]
    zone: Option<String>,

    /// How to treat runs that were not started in time; several missed runs count as one
    #[arg(long, value_name = "WHAT", default_value = "run")]
    missed: MissedRunPolicy,

    #[command(flatten)]
    holder: HolderArgs,
}

/// The options that locks and schedules share.
#[derive(Args, Debug)]
struct HolderArgs {
    /// Name of the lock or schedule, 1 to 64 bytes. Processes that use the same name run their commands one at a time
    #[arg(value_name = "NAME")]
    name: NameArg,

    /// The command and its arguments
    #[arg(value_name = "COMMAND", last = true, required = true)]
    command: Vec<OsString>,

    /// Master to connect to; on a machine in a lab, the default is the lab's master. Repeat it or use commas or spaces
    /// to list fallbacks. Other members of its group are also tried
    #[arg(long, env = "NODE_TO", value_name = "HOST:PORT", default_value = "127.0.0.1:9101", value_parser = crate::cli::node_args::with_default_port)]
    to: Vec<AddressList>,

    /// How long the lease lasts without a renewal, 1 s to 1 h. If a machine fails, another one takes over after this
    /// time at the latest
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = DurationArg::within(LEASE_TTL.0, LEASE_TTL.1, "1 s to 1 h"))]
    ttl: DurationArg,

    /// Time between TERM and KILL when the lease is lost, at most a quarter of --ttl [default: a tenth of --ttl]
    #[arg(long, value_name = "SECONDS")]
    grace: Option<DurationArg>,

    /// How long to wait for a connection
    #[arg(long, value_name = "SECONDS", default_value = "10")]
    timeout: DurationArg,

    /// Write this program's own messages as lines of JSON; they go to standard error, since the command has standard
    /// output
    #[arg(long)]
    json: bool,
}

const LOCK_HELP: &str = "\
Examples:
  node lock run backup -- ./backup.sh          start this on several machines: one
                                               runs the command, the others wait
  node lock run web --to a:9101,b:9101 --ttl 5s -- ./server
  node lock run deploy --within 10s -- ./deploy.sh

The command inherits the environment and the standard streams of this process,
and gets its signals (INT, TERM, HUP, QUIT, USR1, USR2). The exit code is that
of the command, or 128 plus the number of the signal that killed it. 127 means
that the command does not exist, 126 that it cannot be run. When the command
exits, its remaining child processes are stopped and the lock is released. The
next waiting process then runs its command.
  MUTIRAO_LEASE    name of the lock
  MUTIRAO_FENCE    fencing token, which increases with each grant
  MUTIRAO_HOLDER   name of the holder: host, process and a random word

If the lease cannot be renewed (this machine is cut off, or the masters have no
majority), the command and its child processes get TERM when 65 % of the TTL
have passed since the last renewal was sent, and KILL at 75 %. They are gone at
80 %. Nobody else gets the lock before 100 %. This process then waits for the
lock again. A watchdog process stops the command even if this process is
killed or stopped. An election among the masters does not restart the command,
unless it is slow and the TTL is below 3 s.

Unless this process is root, it cannot stop a command that changes its user
(sudo, su). In this case it warns, holds the lock until the command has exited,
and starts no second one. Start this process as that user instead. Work that the
command starts elsewhere (docker run, ssh, systemd-run) must end with the
command.

No process can stop itself while its machine is suspended or its clock stands
still. After waking up it may write although another one already holds the
lock. Only the fencing token protects against this. Pass it to whatever the
command changes, and reject tokens smaller than the largest one seen:
  UPDATE state SET fence = :fence, value = :value WHERE fence <= :fence

With --within, the exit code is 75 if another process still holds the lock at
the limit, and 1 if no master has answered. The first answer may always take 2 s.";

const SCHEDULE_HELP: &str = "\
Examples:
  node schedule run report --every 1h -- ./report.sh
  node schedule run backup --at 02:30 --zone Europe/Berlin -- ./backup.sh
  node schedule run report --cron '0 9 * * mon-fri' -- ./report.sh
  node schedule ls                             next run, last run and its result

Start this on several machines. One of them holds a lock of this name and runs
the command, as described for lock run. The command also gets MUTIRAO_TICK: when
its run was due, in seconds since 1970.

A run is recorded in the masters' replicated log before it starts. It
therefore starts once or not at all, whatever fails. If a command fails, this is
reported and the schedule continues. TERM or INT ends it after the running
command. --every counts multiples of the interval since 1970.

When daylight saving time skips a time of --at or --cron, it runs once at the
end of the gap. A repeated time runs only the first time. Expressions whose
minute or hour begins with * follow real time instead. Give --zone if the
machines are in different zones, since each holder would use its own.

The lock holder's clock decides when a run is due. If that clock is ahead, runs
start early, and the next holder waits until its own clock has caught up. The
leading master rejects runs that are more than an hour ahead of its own clock,
and drops such runs if they were recorded before.";

fn parse_every(text: &str) -> Result<DurationArg, String> {
    let duration: DurationArg = text.parse()?;
    let whole = duration.0.subsec_nanos() == 0 && (Duration::from_secs(1)..=MAX_INTERVAL).contains(&duration.0);
    if whole { Ok(duration) } else { Err(format!("{duration}: expected whole seconds, 1 s to a year")) }
}

impl LockArgs {
    /// Runs the command when this process holds the lock.
    pub(crate) fn run(self) -> CliResult {
        let wait = self.within.map(|within| within.0);
        mutirao_locks::run(&LockOptions { wait, ..self.holder.options("lock run") })
    }
}

impl ScheduleArgs {
    /// Runs the command whenever it is due and this process holds the schedule's lock.
    pub(crate) fn run(self) -> CliResult {
        let ScheduleArgs { every, at, cron, zone, missed, holder } = self;
        let every = every.map(|every| every.0);
        mutirao_locks::run(&LockOptions { every, at, cron, zone, missed, ..holder.options("schedule run") })
    }
}

impl HolderArgs {
    /// The options of a holder that has no schedule, and waits without a limit.
    fn options(self, subcommand: &'static str) -> LockOptions {
        LockOptions {
            subcommand,
            json: self.json,
            name: self.name.0,
            command: self.command,
            masters: self.to.into_iter().flat_map(|masters| masters.0).collect(),
            ttl: self.ttl.0,
            grace: self.grace.map(|grace| grace.0),
            wait: None,
            every: None,
            at: Vec::new(),
            cron: Vec::new(),
            zone: None,
            missed: MissedRunPolicy::Run,
            timeout: self.timeout.0,
        }
    }
}
