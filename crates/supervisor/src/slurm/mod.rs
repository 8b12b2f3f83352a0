//! Support for `--slurm`: a login node runs no worker itself, but starts workers in Slurm allocations while jobs are
//! waiting. These workers use the login node's membership, and read their credentials and options from its lab
//! directory. So the roster never grows, and one revocation ends them all. The price is that compute nodes must see
//! that directory.
//!
//! ```text
//!   (this file)  support for `up`, `down` and `doctor`, and the persistent state
//!   agent        the supervisor's thread, which drives the planner of `mutirao_slurm`
//!   demand       the query that asks masters for their backlog, and its handler
//!   allocation   the process that runs on the compute node
//!   modules      the environment modules of jobs
//!   relay        relays connections to the masters through the login node;  port: its sockets
//!   standby      restarts the supervisor after a crash
//! ```

pub(crate) mod agent;
pub mod allocation;
pub(crate) mod demand;
mod modules;
mod port;
pub mod relay;
pub mod standby;

use std::collections::BTreeMap;
use std::fs::File;
use std::time::{Duration, Instant};
use std::{env, thread};

use mutirao_core::PendingWorker;
use mutirao_lab::LabResult;
use mutirao_lab::home::{LabFile, LabHome, POLL_INTERVAL};
use mutirao_lab::roster::MemberRole;
use mutirao_os::PROGRAM;
use mutirao_slurm::commands::{Slurm, SlurmError};
use mutirao_slurm::options::SbatchOptions;
use mutirao_slurm::planner::AllocationTable;
use mutirao_wire::InvalidInput;
use serde::{Deserialize, Serialize};

use self::modules::EnvModules;
use crate::CliHooks;
use crate::machine::MachineConfig;

/// The environment variables passed to Slurm's commands, in addition to the `SBATCH_*` defaults. Others may contain
/// secrets, or hide allocations from `squeue` and `scancel`.
const PASSED_VARIABLES: &[&str] =
    &["PATH", "LD_LIBRARY_PATH", "HOME", "USER", "LOGNAME", "SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_CLUSTERS"];
const IGNORED_DEFAULTS: &[&str] = &["SBATCH_ARRAY_INX", "SBATCH_WAIT", "SBATCH_JOB_NAME"];

/// The variable that selects the cluster for `sbatch`, `squeue` and `scancel`.
const CLUSTER_VARIABLE: &str = "SLURM_CLUSTERS";

/// The name of the lock that must be held to change allocations.
const LOCK_NAME: &str = "slurm";

/// The maximum number of `--sbatch` values.
const MAX_KINDS: usize = 8;

/// How long `down` waits for cancelled allocations. Slurm usually kills them after 30 s.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(40);

/// Why `--slurm` or `--sbatch` cannot be used. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum InvalidOptions {
    #[error("--sbatch has no effect without --slurm MOST, where MOST is the maximum number of allocations")]
    SbatchWithoutSlurm,
    #[error(
        "--slurm: this machine joined as a client, so it cannot add workers; join with an invitation made without \
         --client"
    )]
    OnClient,
    #[error("--sbatch: {0}")]
    Unparsable(InvalidInput),
    #[error("--sbatch: expected at most {MAX_KINDS} values, all for the same Slurm cluster")]
    InvalidKinds,
    #[error("--sbatch: the Slurm cluster used so far still has allocations of this lab; type `{PROGRAM} down` first")]
    ClusterInUse,
    /// A test submission failed.
    #[error("--slurm: {0}")]
    Rejected(SlurmError),
}

/// The settings for running Slurm's commands on this machine. They are kept after `--unset slurm`, because allocations
/// may remain.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SlurmSite {
    job_name: String,
    variables: BTreeMap<String, String>,
    /// How many times `up` has been run. Each run resets the retry backoff.
    edits: u64,
    modules: Option<EnvModules>,
}

#[derive(Default, Serialize, Deserialize)]
struct AgentState {
    #[serde(rename = "holdings")]
    table: AllocationTable,
    /// Identifies the options with which the allocations were requested.
    revision: String,
    /// `first_kind` is the worker expected from the first `--sbatch` value, and `other_kinds` those from the rest.
    /// `edits` is the value of [`SlurmSite::edits`] for which these estimates are valid.
    #[serde(rename = "prospect")]
    first_kind: PendingWorker,
    #[serde(rename = "further", default)]
    other_kinds: Vec<PendingWorker>,
    edits: u64,
}

impl AgentState {
    fn kind_mut(&mut self, kind: usize) -> &mut PendingWorker {
        kind.checked_sub(1).and_then(|index| self.other_kinds.get_mut(index)).unwrap_or(&mut self.first_kind)
    }
}

impl LabFile for AgentState {
    const FILE: &str = "allocations.json";
}

/// The directory that holds the [`AgentState`] and the files of each allocation.
fn directory(home: &LabHome) -> LabHome {
    LabHome(home.path("slurm"))
}

/// The values of `--sbatch`. There is at least one.
fn sbatch_values(machine: &MachineConfig) -> Vec<String> {
    machine.up_options.get("sbatch").filter(|values| !values.is_empty()).cloned().unwrap_or(vec![String::new()])
}

fn allocation_kinds(machine: &MachineConfig) -> Result<Vec<SbatchOptions>, InvalidInput> {
    sbatch_values(machine).iter().map(|text| SbatchOptions::parse(text)).collect()
}

fn current_env() -> impl Iterator<Item = (String, String)> {
    env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
}

impl SlurmSite {
    fn commands(&self, home: &LabHome) -> LabResult<Slurm> {
        let dir = directory(home);
        dir.create()?;
        Ok(Slurm { name: self.job_name.clone(), dir: dir.0, variables: self.variables.clone() })
    }

    /// Captures the variables of this terminal. Stored variables needed to reach Slurm are kept if the terminal lacks
    /// them.
    fn capture_variables(&mut self, options: &SbatchOptions) {
        self.variables.retain(|name, _| PASSED_VARIABLES.contains(&name.as_str()) && name != CLUSTER_VARIABLE);
        let is_default = |name: &str| name.starts_with("SBATCH_") && !IGNORED_DEFAULTS.contains(&name);
        self.variables
            .extend(current_env().filter(|(name, _)| PASSED_VARIABLES.contains(&name.as_str()) || is_default(name)));
        let default_cluster = self.variables.remove("SBATCH_CLUSTERS");
        if let Some(cluster) = options.cluster().map(str::to_owned).or(default_cluster) {
            self.variables.insert(CLUSTER_VARIABLE.to_owned(), cluster);
        }
    }
}

/// Validates `--slurm` and `--sbatch`. If either was given on this command line (`is_explicit`), it also tests them
/// with Slurm.
///
/// Fails with [`InvalidOptions`] if the user has to correct them.
pub fn prepare(home: &LabHome, machine: &mut MachineConfig, is_explicit: bool) -> LabResult<()> {
    if machine.max_allocations().is_none() {
        if is_explicit {
            Err(InvalidOptions::SbatchWithoutSlurm)?;
        }
        machine.up_options.remove("sbatch");
        return Ok(());
    }
    if machine.role < MemberRole::Worker {
        Err(InvalidOptions::OnClient)?;
    }
    let kinds = allocation_kinds(machine).map_err(InvalidOptions::Unparsable)?;
    if kinds.len() > MAX_KINDS || kinds.iter().any(|kind| kind.cluster() != kinds[0].cluster()) {
        Err(InvalidOptions::InvalidKinds)?;
    }
    let job_name = format!("mutirao-{}", &mutirao_auth::nonce()[..12]);
    let site = machine.slurm.get_or_insert(SlurmSite { job_name, ..SlurmSite::default() });
    site.edits += 1;
    if is_explicit {
        let cluster = site.variables.get(CLUSTER_VARIABLE).cloned();
        site.capture_variables(&kinds[0]);
        if site.variables.get(CLUSTER_VARIABLE) != cluster.as_ref()
            && !directory(home).load::<AgentState>()?.table.is_empty()
        {
            Err(InvalidOptions::ClusterInUse)?;
        }
        let slurm = site.commands(home)?;
        kinds.iter().try_for_each(|kind| slurm.validate(kind)).map_err(InvalidOptions::Rejected)?;
    }
    Ok(())
}

/// Stores the environment modules loaded in this terminal. With `replace`, they replace the stored ones, along with the
/// search paths that they changed. Returns a note for the user.
pub fn capture_modules(machine: &mut MachineConfig, replace: bool) -> Option<String> {
    machine.max_allocations()?;
    let mut found = EnvModules::from_env()?;
    let is_changed = found.loaded != loaded_modules(machine);
    if is_changed && !replace {
        return Some(
            "note: jobs still use the environment modules saved earlier, not those loaded in this terminal; add \
             --slurm to update them"
                .into(),
        );
    }
    if is_changed {
        crate::variables::capture(machine, &[], false);
        machine.variable_edits += 1;
    }
    let error = if is_changed { found.load(&machine.environment).err() } else { None };
    if error.is_some() {
        found.loaded.clear();
    }
    let stored = &mut machine.slurm.as_mut()?.modules;
    if replace || stored.is_none() {
        *stored = Some(found);
    }
    error.map(|error| {
        format!(
            "warning: {error}. Jobs get the modules' search paths, such as PATH, but not their other variables, \
             unless the modules are loaded where you submit"
        )
    })
}

/// The environment modules that this login node's allocations load.
pub fn loaded_modules(machine: &MachineConfig) -> &[String] {
    machine.slurm.as_ref().and_then(|site| site.modules.as_ref()).map_or(&[], |modules| &modules.loaded)
}

/// Whether `--sbatch` requests a warning signal before the time limit. That signal never reaches jobs.
pub fn requests_signal(machine: &MachineConfig) -> bool {
    allocation_kinds(machine).is_ok_and(|kinds| kinds.iter().any(|kind| kind.value("signal", "").is_some()))
}

/// Waits until no worker runs on this login node, and tells the masters which workers its allocations will provide.
pub fn announce(home: &LabHome, machine: &MachineConfig, cli: CliHooks) -> LabResult<()> {
    let Some(site) = &machine.slurm else { return Ok(()) };
    if machine.max_allocations().is_none() {
        demand::withdraw(home, machine);
        return Ok(());
    }
    crate::launch::wait_until_running(home, true);
    while home.is_running("worker") {
        thread::sleep(POLL_INTERVAL / 4);
    }
    // Announce the workers now, so that a job submitted right after `up` is told what it is waiting for.
    let (first_kind, other_kinds) = agent::estimate_workers(home, machine, site, cli)?;
    let query =
        demand::DemandQuery { first_kind, other_kinds, status: agent::WAITING_TEXT.to_owned(), workers: Vec::new() };
    agent::publish_status(home, None)?;
    // If no master answers, the agent announces them later.
    demand::DemandPoller::default().poll(home, machine, &query).map(drop)
}

/// Cancels all our allocations, and gives their workers time to return their jobs. No new allocation is requested until
/// the returned lock is dropped.
pub(crate) fn release(home: &LabHome) -> LabResult<Option<File>> {
    let machine: MachineConfig = home.load()?;
    let Some(site) = &machine.slurm else { return Ok(None) };
    let lock = home.wait_for_lock(LOCK_NAME)?;
    cancel_all(home, site)?;
    relay::remove_files(&directory(home));
    demand::withdraw(home, &machine);
    Ok(Some(lock))
}

fn cancel_all(home: &LabHome, site: &SlurmSite) -> LabResult<()> {
    let dir = directory(home);
    let state = dir.load::<AgentState>();
    if state.as_ref().is_ok_and(|state| state.table.is_empty()) {
        return Ok(());
    }
    let slurm = site.commands(home)?;
    let hint = format!("type `{PROGRAM} down` again, or `scancel --name={}`", site.job_name);
    slurm.cancel(&[]).map_err(|why| format!("Slurm allocations may still be running, because {why}; {hint}"))?;
    let started_at = Instant::now();
    while started_at.elapsed() < CANCEL_TIMEOUT && slurm.list().is_ok_and(|rows| !rows.is_empty()) {
        thread::sleep(POLL_INTERVAL * 5 + started_at.elapsed() / 2);
    }
    // Keep the directory itself, because a job may have written its results there.
    state.unwrap_or_default().table.allocations.keys().for_each(|id| allocation::remove_files(&dir, *id));
    dir.remove(AgentState::FILE);
    Ok(())
}
