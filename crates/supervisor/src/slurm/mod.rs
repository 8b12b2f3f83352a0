//! `--slurm`: a login node runs no worker, and starts workers in allocations while jobs wait. These use its membership,
//! and read their credentials and options from its directory.
//!
//! ```text
//!   here         what `up`, `down` and `doctor` do, and what is stored
//!   agent        the supervisor's thread, which drives the planner of `mutirao_slurm`
//!   demand       both ends of its question to the masters
//!   allocation   what runs on the compute node
//!   standby      starts the supervisor again after a crash
//! ```

pub(crate) mod agent;
pub mod allocation;
pub(crate) mod demand;
pub mod standby;

use std::fs::{self, File};
use std::time::{Duration, Instant};
use std::{env, thread};

use mutirao_core::Prospect;
use mutirao_lab::Outcome;
use mutirao_lab::home::{Home, POLL, Stored};
use mutirao_lab::roster::Role;
use mutirao_slurm::commands::Slurm;
use mutirao_slurm::options::Options;
use mutirao_slurm::planner::Holdings;
use mutirao_sorted::SortedMap;
use serde::{Deserialize, Serialize};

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
    #[error("--sbatch: the previous cluster still has allocations; type `node down` first")]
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
}

#[derive(Default, Serialize, Deserialize)]
struct State {
    holdings: Holdings,
    /// Names the options with which the allocations were requested.
    revision: String,
    /// What is known about an allocation, and for which [`Site::edits`].
    prospect: Prospect,
    edits: u64,
}

impl Stored for State {
    const FILE: &str = "allocations.json";
}

/// Has the [`State`], and the files of each allocation.
fn directory(home: &Home) -> Home {
    Home(home.path("slurm"))
}

fn sbatch_text(machine: &Machine) -> &str {
    machine.own.get("sbatch").and_then(|values| values.last()).map_or("", String::as_str)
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
        let all = env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let is_default = |name: &str| name.starts_with("SBATCH_") && !IGNORED_DEFAULTS.contains(&name);
        self.variables.extend(all.filter(|(name, _)| PASSED.contains(&name.as_str()) || is_default(name)));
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
    let options = Options::parse(sbatch_text(machine)).map_err(InvalidOptions::Unparsable)?;
    let job_name = format!("mutirao-{}", &mutirao_auth::nonce()[..12]);
    let site = machine.slurm.get_or_insert(Site { job_name, ..Site::default() });
    site.edits += 1;
    if is_typed {
        let cluster = site.variables.get(CLUSTER).cloned();
        site.take_variables(&options);
        if site.variables.get(CLUSTER) != cluster.as_ref() && !directory(home).load::<State>()?.holdings.is_empty() {
            Err(InvalidOptions::ClusterInUse)?;
        }
        site.commands(home)?.test(&options).map_err(InvalidOptions::Rejected)?;
    }
    Ok(())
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
    let prospect = agent::guess(home, machine, site, cli)?;
    let question = demand::Question { prospect, news: agent::WAITS.to_owned(), workers: Vec::new() };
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
    demand::withdraw(home, &machine);
    Ok(Some(turn))
}

fn cancel_all(home: &Home, site: &Site) -> Outcome<()> {
    if directory(home).load::<State>().is_ok_and(|state| state.holdings.is_empty()) {
        return Ok(());
    }
    let slurm = site.commands(home)?;
    let hint = format!("type `node down` again, or `scancel --name={}`", site.job_name);
    slurm.cancel(&[]).map_err(|why| format!("allocations may be left, because {why}; {hint}"))?;
    let began = Instant::now();
    while began.elapsed() < END_WITHIN && slurm.list().is_ok_and(|rows| !rows.is_empty()) {
        thread::sleep(POLL * 5 + began.elapsed() / 2);
    }
    directory(home).remove(State::FILE);
    // On NFS, this fails while an allocation has its output open.
    let _: std::io::Result<()> = fs::remove_dir_all(&slurm.dir);
    Ok(())
}
