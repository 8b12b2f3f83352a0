//! The simulator runs whole clusters of nodes in one thread, with a simulated network, clocks and disks. One seed
//! determines the whole run.
//!
//! The nodes are real: a [`mutirao_core::Core`] behind [`mutirao_wire::Session`], fed with bytes, and started and
//! driven by the same calls as in the event loop. Their surroundings, the *world*, are simulated.
//!
//! Connections behave like TCP: they deliver in order, with delays, can be cut in one or both
//! directions, and lose unacknowledged data when they break. Datagrams get lost, duplicated and reordered. Machines
//! crash, restart and pause, and their clocks run at different speeds. Disks lose unsynced data in a crash, except
//! perhaps the beginning of the batch that is being written. They also reject writes for a while, or are slow. A run
//! has two phases:
//!
//! 1. **Safety**: faults are injected. After every step, the oracles check each node against the messages it has sent
//!    and received.
//! 2. **Liveness**: fault injection stops, and the cluster must recover within a time limit.
//!
//! All scenarios share one implementation of the world; see [`Kind`]. A scenario consists of three parts:
//!
//! | part | examples |
//! |---|---|
//! | a function that generates a random [`Plan`]: machines, parameters and faults | `jobs::farm`, `agreement::plan` |
//! | actors that are not nodes, such as clients | `client::SimClient`, `actor::SimActor` |
//! | an `oracle::Oracle`, which checks the invariants | `registry::RegistryOracle`, `jobs::JobsOracle` |
//!
//! Gossip, shared values and drains have no kind of their own. They run alongside the other scenarios, and their
//! invariants are in `membership`, `values` and `drains`. The same goes for slot lending (`slots`), although some loan
//! worlds are dedicated to it. Others add jobs with resource requirements (`needs`), or shared GPUs and preemption
//! (`gpus`), or are batches of short jobs (`series`).
//! The module `gossip` runs the gossip state machine without a node, to measure large clusters. `scale`
//! measures lending with whole nodes, and `faulty_lenders` compares a batch that borrows from broken lenders with the
//! same batch run alone.
//!
//! `outages` checks a lab's guarantees for long-running jobs.
//!
//! The same seed gives the same run: [`Report::trace`] is a hash of everything that every node did.

mod actor;
mod agreement;
mod apps;
mod client;
mod clock;
mod context;
mod disk;
mod drains;
mod executor;
mod faults;
#[cfg(test)]
mod faulty_lenders;
pub mod gossip;
mod gpus;
mod host;
mod injected_faults;
mod jobs;
mod loans;
mod machine;
mod membership;
mod needs;
mod network;
mod oracle;
#[cfg(test)]
mod outages;
mod plan;
mod plot;
mod registry;
mod replication;
mod rng;
pub mod scale;
pub mod scenario;
mod series;
mod slots;
#[cfg(test)]
mod tests;
mod third_party;
mod values;
mod wait_reasons;
mod world;

use std::ops::AddAssign;
use std::time::{Duration, Instant};

pub use host::TARGET as LOG_TARGET;
pub use injected_faults::Planted;
/// An alias for the type of deliberate bug that `run_planted_in_group` injects into a consensus simulation.
pub use injected_faults::Planted as PlantedInGroup;
pub use plan::Plan;

/// The kinds of simulated worlds, and what each one checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// Masters exchange heartbeats. Checks that their peer registries are correct.
    Registry,
    /// Masters with workers and clients. Checks that every accepted job finishes correctly.
    Farm,
    /// One master and two workers, with network outages shorter than the timeout. Checks that no job starts twice.
    Cuts,
    /// Masters form a consensus group. Checks that leaders, settings and leases are consistent.
    Group,
    /// Masters lend workers and slots to each other. Checks that jobs, workers and loans are consistent.
    Loans,
    /// Masters replicate each other's jobs and lose their disks. Checks that no job is lost or repeated.
    Copies,
    /// Masters keep an app running on workers. Checks that missing instances are replaced in time and never duplicated.
    Apps,
}

impl Kind {
    /// All kinds, in the order of this enum.
    pub const ALL: [Kind; 7] =
        [Kind::Registry, Kind::Farm, Kind::Cuts, Kind::Group, Kind::Loans, Kind::Copies, Kind::Apps];

    /// The name of this kind on the command line.
    pub const fn as_str(self) -> &'static str {
        match self {
            Kind::Registry => "registry",
            Kind::Farm => "farm",
            Kind::Cuts => "cuts",
            Kind::Group => "group",
            Kind::Loans => "loans",
            Kind::Copies => "copies",
            Kind::Apps => "fleet",
        }
    }
}

/// Counters of one run, or of several runs together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Completed runs, all without a violation.
    pub runs: u64,
    /// Simulation steps.
    pub steps: u64,
    /// Injected faults.
    pub faults: u64,
    /// Crashed processes.
    pub crashes: u64,
    /// TIMEOUT events in registry simulations. The oracle has verified each of them.
    pub timeouts: u64,
    /// Accepted jobs, all of which have finished.
    pub jobs: u64,
    /// Attempts that native workers started.
    pub attempts: u64,
    /// Failed batches of writes.
    pub failed_writes: u64,
    /// Network cuts, in one or both directions.
    pub cuts: u64,
    /// Data directories that were lost, or replaced by an older copy.
    pub lost: u64,
    /// Elected leaders.
    pub leaders: u64,
    /// Loans of workers, or of their slots.
    pub loans: u64,
    /// Loans to or from simulated third-party programs. Included in `loans`.
    pub strange: u64,
    /// Workers that got a new home master because their old one was down for too long.
    pub adopted: u64,
    /// Simulations that ran long enough to check that saturated borrowers share workers fairly.
    pub feasts: u64,
    /// Settings and leases that a group agreed on.
    pub agreed: u64,
    /// The longest time that a group needed to recover after the faults ended, in virtual milliseconds.
    pub healed_ms: u64,
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Tally) {
        macro_rules! add {
            ($($counter:ident)*) => { $(self.$counter += other.$counter;)* };
        }
        add!(runs steps faults crashes timeouts jobs attempts failed_writes cuts lost);
        add!(leaders loans strange adopted feasts agreed);
        self.healed_ms = self.healed_ms.max(other.healed_ms);
    }
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The kind of the world.
    pub kind: Kind,
    /// The seed of the run.
    pub seed: u64,
    /// The counters of the run.
    pub tally: Tally,
    /// Hash of everything that every node did.
    pub trace: u64,
}

/// A violated invariant. The seed reproduces it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} world, seed {seed}, step {step}, at {at_us} us: {what}; {}", kind.as_str(), replay(*kind, *seed))]
pub struct Failure {
    /// The kind of the world.
    pub kind: Kind,
    /// The seed of the run.
    pub seed: u64,
    /// The step in which the violation was found.
    pub step: u64,
    /// Virtual microseconds since the start.
    pub at_us: u64,
    /// The violated invariant, with details.
    pub what: String,
}

/// Why a scenario or a measurement has not come to its end. The caller knows the seed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ScenarioError(String);

impl From<String> for ScenarioError {
    fn from(what: String) -> ScenarioError {
        ScenarioError(what)
    }
}

/// Prints the seed if a run panics. Nodes of debug builds panic when an internal check fails.
struct SeedPrinter(Kind, u64);

impl Drop for SeedPrinter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{} world, seed {}: it panicked; {}", self.0.as_str(), self.1, replay(self.0, self.1));
        }
    }
}

fn replay(kind: Kind, seed: u64) -> String {
    format!("replay: mutirao tool simulate --world {} --seeds 1 --seed {seed}", kind.as_str())
}

/// Runs the simulation for one seed to completion.
pub fn run(kind: Kind, seed: u64) -> Result<Report, Failure> {
    let _seed = SeedPrinter(kind, seed);
    world::World::new(Plan::of(kind, seed, Planted::Nothing)).run()
}

/// Runs a simulation with an injected bug that violates an invariant. If no failure is reported, the oracle is broken.
pub fn run_planted(seed: u64, injected: Planted) -> Result<Report, Failure> {
    world::World::new(Plan::of(injected.kind(), seed, injected)).run()
}

/// Like [`run_planted`], but always simulates a consensus group.
pub fn run_planted_in_group(seed: u64, injected: PlantedInGroup) -> Result<Report, Failure> {
    world::World::new(Plan::of(Kind::Group, seed, injected)).run()
}

/// Runs the seeds `first`, `first + 1`, ..., each in every given kind of world. Stops after `seeds` seeds, at the first
/// violation, or when `within` has elapsed, which is checked between runs.
pub fn run_many(kinds: &[Kind], first: u64, seeds: u64, within: Option<Duration>) -> Result<Tally, Failure> {
    let started = Instant::now();
    let mut total = Tally::default();
    for seed in (first..).take(usize::try_from(seeds).unwrap_or(usize::MAX)) {
        for kind in kinds {
            if within.is_some_and(|within| started.elapsed() >= within) {
                return Ok(total);
            }
            total += run(*kind, seed)?.tally;
        }
    }
    Ok(total)
}
