//! `--slurm`: a login node runs no worker, and starts workers in allocations while jobs wait. These use its membership,
//! and read their credentials and options from its directory.
//!
//! ```text
//!   here         what `up`, `down` and `doctor` do, and what is stored
//!   agent        the supervisor's thread, which drives the planner of `mutirao_slurm`
//!   demand       both ends of its question to the masters
//!   allocation   what runs on the compute node
//!   modules      the environment modules of jobs
//!   relay        the way to the masters through the login node;  port: its sockets
//!   standby      starts the supervisor again after a crash
//! ```

pub(crate) mod agent;
pub mod allocation;
pub(crate) mod demand;
mod modules;
mod port;
pub mod relay;
pub mod standby;

use std::fs::File;
use std::time::{Duration, Instant};
use std::{env, thread};

use mutirao_core::Prospect;
use mutirao_lab::Outcome;
use mutirao_lab::home::{Home, POLL, Stored};
use mutirao_lab::roster::Role;
use mutirao_os::PROGRAM;
use mutirao_slurm::commands::Slurm;
use mutirao_slurm::options::Options;
use mutirao_slurm::planner::Holdings;
use mutirao_sorted::SortedMap;
use serde::{Deserialize, Serialize};

use self::modules::Modules;
use crate::Cli;
use crate::machine::Machine;

/// Slurm's commands get these variables of the terminal, and the defaults for `sbatch`. Others may hold keys, or would
/// hide allocations from `squeue` and `scancel`.
const PASSED: &[&str] =
    &["PATH", "LD_LIBRARY_PATH", "HOME", "USER", "LOGNAME", "SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_CLUSTERS"];
const IGNORED_DEFAULTS: &[&str] = &["SBATCH_ARRAY_INX", "SBATCH_WAIT", "SBATCH_JOB_NAME"];

/// All three commands obey this variable.
const CLUSTER: &str = "SLURM_CLUSTERS";

/// Whoever changes the allocations holds the lock of this name.
const TURN: &str = "slurm";

/// The limit for the values of `--sbatch`.
const MAX_KINDS: usize = 8;

/// How long `down` waits for cancelled allocations. Slurm usually kills them after 30 s.
const END_WITHIN: Duration = Duration::from_secs(40);

/// Why `--slurm` or `--sbatch` cannot be used. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum InvalidOptions {
    #[error("--sbatch has no effect without --slurm MOST")]
    SbatchWithoutSlurm,
    #[error("--slurm: a client cannot add workers; use an invitation without --client")]
    OnClient,
    #[error("--sbatch: {0}")]
    Unparsable(String),
    #[error("--sbatch: expected at most {MAX_KINDS} kinds of allocation, all on one cluster")]
    Kinds,
    #[error("--sbatch: the previous cluster still has allocations; type `{PROGRAM} down` first")]
    ClusterInUse,
    /// A trial submission has failed with this message.
    #[error("--slurm: {0}")]
    Rejected(String),
}

/// How a machine reaches Slurm. It stays after `--unset slurm`, because allocations may be left.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Site {
    job_name: String,
    variables: SortedMap<String, String>,
    /// How often `up` was typed. Each time ends a pause.
    edits: u64,
    modules: Option<Modules>,
}

#[derive(Default, Serialize, Deserialize)]
struct State {
    holdings: Holdings,
    /// Names the options with which the allocations were requested.
    revision: String,
    /// What is known about the first and the further kinds of allocation, and for which [`Site::edits`].
    prospect: Prospect,
    #[serde(default)]
    further: Vec<Prospect>,
    edits: u64,
}

impl State {
    fn prospect_mut(&mut self, kind: usize) -> &mut Prospect {
        kind.checked_sub(1).and_then(|index| self.further.get_mut(index)).unwrap_or(&mut self.prospect)
    }
}

impl Stored for State {
    const FILE: &str = "allocations.json";
}

/// Has the [`State`], and the files of each allocation.
fn directory(home: &Home) -> Home {
    Home(home.path("slurm"))
}

/// The values of `--sbatch`. There is at least one.
fn sbatch_texts(machine: &Machine) -> Vec<String> {
    machine.own.get("sbatch").filter(|values| !values.is_empty()).cloned().unwrap_or(vec![String::new()])
}

fn kinds_of(machine: &Machine) -> Result<Vec<Options>, String> {
    sbatch_texts(machine).iter().map(|text| Options::parse(text)).collect()
}

fn variables_of_terminal() -> impl Iterator<Item = (String, String)> {
    env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
}

impl Site {
    fn commands(&self, home: &Home) -> Outcome<Slurm> {
        let dir = directory(home);
        dir.create()?;
        Ok(Slurm { name: self.job_name.clone(), dir: dir.0, variables: self.variables.clone() })
    }

    /// Takes the variables of this terminal. Those that lead to Slurm stay if it lacks them.
    fn take_variables(&mut self, options: &Options) {
        self.variables.retain(|name, _| PASSED.contains(&name.as_str()) && name != CLUSTER);
        let is_default = |name: &str| name.starts_with("SBATCH_") && !IGNORED_DEFAULTS.contains(&name);
        self.variables
            .extend(variables_of_terminal().filter(|(name, _)| PASSED.contains(&name.as_str()) || is_default(name)));
        let default_cluster = self.variables.remove("SBATCH_CLUSTERS");
        if let Some(cluster) = options.cluster().map(str::to_owned).or(default_cluster) {
            self.variables.insert(CLUSTER.to_owned(), cluster);
        }
    }
}

/// Checks `--slurm` and `--sbatch`. If one of them `is_typed` now, it also tries them with Slurm.
///
/// Fails with [`InvalidOptions`] if the user has to correct them.
pub fn prepare(home: &Home, machine: &mut Machine, is_typed: bool) -> Outcome<()> {
    if machine.most_allocations().is_none() {
        if is_typed {
            Err(InvalidOptions::SbatchWithoutSlurm)?;
        }
        machine.own.remove("sbatch");
        return Ok(());
    }
    if machine.role < Role::Worker {
        Err(InvalidOptions::OnClient)?;
    }
    let kinds = kinds_of(machine).map_err(InvalidOptions::Unparsable)?;
    if kinds.len() > MAX_KINDS || kinds.iter().any(|kind| kind.cluster() != kinds[0].cluster()) {
        Err(InvalidOptions::Kinds)?;
    }
    let job_name = format!("mutirao-{}", &mutirao_auth::nonce()[..12]);
    let site = machine.slurm.get_or_insert(Site { job_name, ..Site::default() });
    site.edits += 1;
    if is_typed {
        let cluster = site.variables.get(CLUSTER).cloned();
        site.take_variables(&kinds[0]);
        if site.variables.get(CLUSTER) != cluster.as_ref() && !directory(home).load::<State>()?.holdings.is_empty() {
            Err(InvalidOptions::ClusterInUse)?;
        }
        let slurm = site.commands(home)?;
        kinds.iter().try_for_each(|kind| slurm.test(kind)).map_err(InvalidOptions::Rejected)?;
    }
    Ok(())
}

/// Stores the modules of this terminal. `renews`: they replace others, together with the search paths that they have
/// changed. Returns a note for the user.
pub fn take_modules(machine: &mut Machine, renews: bool) -> Option<String> {
    machine.most_allocations()?;
    let mut found = Modules::of_terminal()?;
    let is_changed = found.loaded != loaded_modules(machine);
    if is_changed && !renews {
        return Some(
            "note: jobs keep their modules, although this terminal has others; add --slurm to take them".into(),
        );
    }
    if is_changed {
        crate::variables::take(machine, &[], false);
        machine.variable_edits += 1;
    }
    let error = if is_changed { found.load(&machine.environment).err() } else { None };
    if error.is_some() {
        found.loaded.clear();
    }
    let stored = &mut machine.slurm.as_mut()?.modules;
    if renews || stored.is_none() {
        *stored = Some(found);
    }
    error.map(|error| {
        format!("warning: {error}. Jobs get only their search paths, unless you submit with --inherit-env")
    })
}

/// The modules that the allocations of a login node load.
pub fn loaded_modules(machine: &Machine) -> &[String] {
    machine.slurm.as_ref().and_then(|site| site.modules.as_ref()).map_or(&[], |modules| &modules.loaded)
}

/// Whether `--sbatch` asks for a signal before the end, which no job gets.
pub fn asks_for_signal(machine: &Machine) -> bool {
    kinds_of(machine).is_ok_and(|kinds| kinds.iter().any(|kind| kind.value("signal", "").is_some()))
}

/// Returns when no job runs on this login node. Fails if its masters cannot tell it what waits.
pub fn confirm(home: &Home, machine: &Machine, cli: Cli) -> Outcome<()> {
    let Some(site) = &machine.slurm else { return Ok(()) };
    if machine.most_allocations().is_none() {
        demand::withdraw(home, machine);
        return Ok(());
    }
    crate::launch::wait_until_running(home, true);
    while home.is_running("worker") {
        thread::sleep(POLL / 4);
    }
    // A job that is submitted right after `up` must already hear what it waits for.
    let (prospect, further) = agent::guess(home, machine, site, cli)?;
    let question = demand::Question { prospect, further, news: agent::WAITS.to_owned(), workers: Vec::new() };
    agent::publish(home, None)?;
    match demand::Masters::default().ask(home, machine, &question)? {
        Err(silence @ demand::Silence::TooOld) => Err(format!("this machine is up, but {silence}"))?,
        _ => Ok(()),
    }
}

/// Cancels all our allocations, and gives them time to hand back their jobs. None is requested until the result is
/// dropped.
pub(crate) fn release(home: &Home) -> Outcome<Option<File>> {
    let machine: Machine = home.load()?;
    let Some(site) = &machine.slurm else { return Ok(None) };
    let turn = home.wait_for(TURN)?;
    cancel_all(home, site)?;
    relay::forget(&directory(home));
    demand::withdraw(home, &machine);
    Ok(Some(turn))
}

fn cancel_all(home: &Home, site: &Site) -> Outcome<()> {
    let dir = directory(home);
    let state = dir.load::<State>();
    if state.as_ref().is_ok_and(|state| state.holdings.is_empty()) {
        return Ok(());
    }
    let slurm = site.commands(home)?;
    let hint = format!("type `{PROGRAM} down` again, or `scancel --name={}`", site.job_name);
    slurm.cancel(&[]).map_err(|why| format!("allocations may be left, because {why}; {hint}"))?;
    let began = Instant::now();
    while began.elapsed() < END_WITHIN && slurm.list().is_ok_and(|rows| !rows.is_empty()) {
        thread::sleep(POLL * 5 + began.elapsed() / 2);
    }
    // The directory itself stays, because a job may have left its results there.
    state.unwrap_or_default().holdings.allocations.keys().for_each(|id| allocation::remove_files(&dir, *id));
    dir.remove(State::FILE);
    Ok(())
}
