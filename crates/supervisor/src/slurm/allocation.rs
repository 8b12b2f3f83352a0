//! The process that runs inside a Slurm allocation, on the compute node. It finds the masters, starts a worker on the
//! local disk, and cleans up afterwards. It communicates with the login node through files, and forwards stop requests
//! to a thread in the worker.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use crossbeam_channel::Receiver;
use mutirao_cli_support::interrupts::interrupts;
use mutirao_lab::LabResult;
use mutirao_lab::home::{LabHome, POLL_INTERVAL, host_name};
use mutirao_lab::profile::MemberProfile;
use mutirao_lab::roster::MemberRole;
use mutirao_lab::routes::MasterAliases;
use mutirao_runtime::in_process::NodeControls;
use mutirao_service::SlurmAllocation;
use mutirao_slurm::planner::AllocationId;

use super::{SlurmSite, allocation_kinds, directory, modules, relay};
use crate::credential_options::worker_options;
use crate::machine::MachineConfig;

/// The environment variable that gives a worker its directory.
const WORKER_DIR_VARIABLE: &str = "MUTIRAO_ALLOCATION";

pub(super) const OUTPUT_EXTENSION: &str = "out";
/// The extension of the file that marks a clean worker exit. It records whether the worker was seen running a job.
pub(super) const END_MARKER: &str = "end";
/// The marker file that tells the worker to stop after its running jobs.
pub(super) const RETIRE_MARKER: &str = "retire";

/// `STOP_MARKER` and the next two constants name marker files in the worker's directory. They mean, in order: the
/// worker must stop now; a master has accepted it; it has run a job.
const STOP_MARKER: &str = "stop";
const READY_MARKER: &str = "ready";
const WORKED_MARKER: &str = "worked";

/// The file in the worker's directory that defines the shell function `module`.
const FUNCTIONS_FILE: &str = "functions.sh";

const DEFAULTS: [(&str, &str); 2] = [("end-when-idle", "5m"), ("lend-slots", "0")];

/// Variables whose values on the login node would be wrong on a compute node.
const HOST_SPECIFIC_VARIABLES: &[&str] =
    &["TMPDIR", "CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"];

/// The interval for polling the file system that is shared with the login node.
const SHARED_DISK_POLL: Duration = Duration::from_secs(2);

/// The name of one of an allocation's files in the login node's directory.
pub(super) fn allocation_file(id: AllocationId, kind: &str) -> String {
    format!("{id}.{kind}")
}

/// Removes an allocation's files from the login node's directory.
pub(super) fn remove_files(dir: &LabHome, id: AllocationId) {
    [OUTPUT_EXTENSION, END_MARKER, RETIRE_MARKER, relay::REQUEST_EXTENSION]
        .into_iter()
        .for_each(|kind| dir.remove(&allocation_file(id, kind)));
}

pub(super) fn worker_name(machine: &MachineConfig, id: AllocationId) -> String {
    format!("{:.40}-slurm-{id}", machine.name)
}

/// Runs until the worker exits. `home` is the login node's lab directory, `master` is the id of the preferred master,
/// and `kind` is the index of the allocation's `--sbatch` value.
pub fn run(home: &LabHome, master: &str, kind: usize) -> LabResult<String> {
    ignore_warning_signals()?;
    let started_at = mutirao_os::wall_clock();
    let id: AllocationId = env::var("SLURM_JOB_ID")
        .map_err(|_| "SLURM_JOB_ID is not set; this command runs only inside a Slurm allocation")?
        .parse()?;
    let machine: MachineConfig = home.load()?;
    let site = machine.slurm.as_ref().ok_or_else(|| {
        format!(
            "compute node {} cannot access {}; this directory must be on a shared file system",
            host_name(),
            home.0.display()
        )
    })?;
    if !machine.is_up || machine.max_allocations().is_none() {
        return Ok("this allocation starts no worker, because the lab on the login node is down or no longer uses \
             --slurm"
            .to_owned());
    }
    let (profile, is_relayed) = relay::find_masters(home, &machine, &id.to_string(), master)?;
    let signals = interrupts(true)?;
    let scratch = ScratchDir::create(&machine, site)?;
    let local = &scratch.dir;
    local.save(&MemberProfile { key: String::new(), ..profile.clone() })?;
    let mut config = machine.clone();
    config.worker.insert("name".to_owned(), vec![worker_name(&machine, id)]);
    if is_relayed {
        // Disable file forwarding: the master only sees the login node's address, so it cannot direct other workers to
        // this one.
        config.worker.remove("forward");
    }
    let mut command = worker_command(home, config, site, local)?;
    if let Some(time) = allocation_kinds(&machine)?.get(kind).and_then(|options| options.time()) {
        command.env(SlurmAllocation::REQUESTED_END, (started_at + time).as_secs().to_string());
    }
    command.args(profile.addresses(master).iter().map(|address| format!("--master={address}")));
    command.arg("--data-dir").arg(local.path("state")).env(WORKER_DIR_VARIABLE, &local.0);
    let status = wait_for_worker(command.spawn()?, &signals, local, || {
        let must_stop = |now: MachineConfig| !now.is_up || now.uses_sandbox() && !machine.uses_sandbox();
        if home.load().is_ok_and(must_stop) {
            return Some(STOP_MARKER);
        }
        directory(home).path(&allocation_file(id, RETIRE_MARKER)).exists().then_some(RETIRE_MARKER)
    })?;
    if !status.success() && !local.path(STOP_MARKER).exists() {
        Err(format!("the worker on {} exited ({status})", host_name()))?;
    }
    if !local.path(READY_MARKER).exists() {
        Err(format!("no master accepted the worker on {}", host_name()))?;
    }
    directory(home).write(&allocation_file(id, END_MARKER), &local.path(WORKED_MARKER).exists().to_string())?;
    Ok("the worker exited".to_owned())
}

/// Ignores the warning signals of `sbatch --signal=B:...`, which would otherwise end the allocation. The worker returns
/// its jobs before the time limit anyway.
fn ignore_warning_signals() -> io::Result<()> {
    #[cfg(unix)]
    for signal in [signal_hook::consts::SIGUSR1, signal_hook::consts::SIGUSR2, signal_hook::consts::SIGXCPU] {
        signal_hook::flag::register(signal, std::sync::Arc::default())?;
    }
    Ok(())
}

fn worker_command(home: &LabHome, mut config: MachineConfig, site: &SlurmSite, local: &LabHome) -> LabResult<Command> {
    // Don't use fixed ports, because several allocations may share a node.
    config.worker.remove("port");
    config.worker.remove("forward-port");
    for (option, default) in DEFAULTS {
        config.worker.entry(option.to_owned()).or_insert(vec![default.to_owned()]);
    }
    config
        .environment
        .retain(|name, _| !HOST_SPECIFIC_VARIABLES.contains(&name.as_str()) || config.named_variables.contains(name));
    // The worker runs `squeue`, which may not be on the `PATH` stored by the first `up`.
    if let Some((path, slurm_path)) = config.environment.get_mut("PATH").zip(site.variables.get("PATH"))
        && path != slurm_path
    {
        *path += &format!(":{slurm_path}");
    }
    let mut command = Command::new(env::current_exe()?);
    command.arg("worker").args(config.node_options(MemberRole::Worker));
    for (option, path) in worker_options(|name| home.path(name).display().to_string()) {
        command.arg(format!("--{option}={path}"));
    }
    if let Some(modules) = &site.modules {
        let variables = modules.load(&config.environment)?;
        local.write(FUNCTIONS_FILE, &modules::function_definitions(&variables))?;
        // Set the modules' variables first. The variables stored by `up` are applied afterwards and take precedence,
        // because the user may have activated another environment after loading the modules.
        command.envs(variables.iter()).env("BASH_ENV", local.path(FUNCTIONS_FILE));
    }
    command
        .envs(config.environment.iter())
        .env(mutirao_service::locale::NAMED_VARIABLES, config.named_variables.join(" "))
        .current_dir(env::home_dir().filter(|dir| dir.is_dir()).unwrap_or_else(env::temp_dir));
    if let Some(mask) = config.umask {
        mutirao_os::set_umask(mask);
    }
    Ok(command)
}

/// Waits for the worker to exit, and meanwhile creates the marker files that `requested_marker` returns.
fn wait_for_worker(
    mut worker: Child,
    signals: &Receiver<()>,
    local: &LabHome,
    requested_marker: impl Fn() -> Option<&'static str>,
) -> io::Result<ExitStatus> {
    let mut polled_at = Instant::now();
    loop {
        thread::sleep(POLL_INTERVAL);
        if signals.try_recv().is_ok() {
            mark(local, STOP_MARKER);
        }
        if let Some(status) = worker.try_wait()? {
            return Ok(status);
        }
        if polled_at.elapsed() >= SHARED_DISK_POLL {
            polled_at = Instant::now();
            requested_marker().into_iter().for_each(|name| mark(local, name));
        }
    }
}

/// Creates a marker file. Errors are ignored, because a full disk must not stop the jobs.
fn mark(local: &LabHome, name: &str) {
    let _: io::Result<File> = File::create_new(local.path(name));
}

/// The worker's directory, which is removed when this is dropped.
struct ScratchDir {
    dir: LabHome,
    _instance_lock: File,
}

impl ScratchDir {
    /// Creates the directory, and removes those that killed allocations have left on this node.
    fn create(machine: &MachineConfig, site: &SlurmSite) -> LabResult<ScratchDir> {
        let is_local = |dir: &PathBuf| dir.is_dir() && !mutirao_os::is_on_network(dir);
        let job_tmp_dir =
            ["SLURM_TMPDIR", "TMPDIR"].into_iter().filter_map(env::var_os).map(PathBuf::from).find(is_local);
        // If the login node is a master, its `--data-dir` is meant for the job queue, so do not use it for the
        // allocation's worker.
        let chosen = if machine.role == MemberRole::Worker { machine.up_options.get("data-dir") } else { None };
        let chosen = chosen.and_then(|values| values.last()).map(PathBuf::from);
        let base = chosen.or(job_tmp_dir).or_else(mutirao_os::local_directory).unwrap_or_else(env::temp_dir);
        let prefix = format!("{}-{}.", site.job_name, host_name());
        let dir = LabHome(base.join(format!("{prefix}{}", &mutirao_auth::nonce()[..12])));
        dir.create()?;
        let scratch = ScratchDir { _instance_lock: dir.lock_instance("allocation")?, dir };
        for entry in fs::read_dir(&base).into_iter().flatten().flatten() {
            let other = LabHome(entry.path());
            let is_ours =
                entry.file_name().to_string_lossy().starts_with(&prefix) && have_same_owner(&other.0, &scratch.dir.0);
            // Keep a directory that has no profile (`card.json`) yet: it may belong to an allocation that is about to
            // take its lock.
            if is_ours && other.path("card.json").exists() && !other.is_running("allocation") {
                remove(&other.0);
            }
        }
        Ok(scratch)
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        remove(&self.dir.0);
    }
}

#[cfg(unix)]
fn have_same_owner(one: &Path, other: &Path) -> bool {
    let owner = |path: &Path| fs::symlink_metadata(path).ok().map(|file| std::os::unix::fs::MetadataExt::uid(&file));
    owner(one) == owner(other)
}

#[cfg(not(unix))]
fn have_same_owner(_one: &Path, _other: &Path) -> bool {
    false
}

fn remove(dir: &Path) {
    if let Err(error) = mutirao_os::remove_all(dir) {
        eprintln!("warning: cannot remove {}: {error}", dir.display());
    }
}

/// The part that runs inside the worker process and watches the marker files.
pub struct AllocatedWorker(LabHome);

impl AllocatedWorker {
    /// Returns `None` unless [`run`] started this process. A node started by one of the worker's jobs may inherit the
    /// environment variable, so this also checks that the command line names the allocation's state directory.
    pub fn find() -> Option<AllocatedWorker> {
        let local = LabHome(env::var_os(WORKER_DIR_VARIABLE)?.into());
        env::args_os().any(|word| local.path("state") == word).then_some(AllocatedWorker(local))
    }

    /// Spawns the background thread that watches the marker files.
    pub fn start(self, controls: NodeControls) -> io::Result<()> {
        let profile: MemberProfile = self.0.load().map_err(|error| io::Error::other(error.to_string()))?;
        let mut aliases = MasterAliases::default();
        aliases.add_announced(&profile);
        mutirao_transport::routes::set(aliases.update(&[profile]));
        thread::Builder::new().name("allocation".into()).spawn(move || self.watch_markers(&controls)).map(drop)
    }

    fn watch_markers(&self, controls: &NodeControls) {
        let local = &self.0;
        while !local.path(STOP_MARKER).exists() && local.is_running("allocation") {
            if controls.is_ready() {
                mark(local, READY_MARKER);
            }
            let retires = local.path(RETIRE_MARKER).exists();
            if retires {
                controls.set_closed(true);
            }
            if !controls.held_attempts().is_empty() {
                mark(local, WORKED_MARKER);
            } else if retires {
                break;
            }
            thread::sleep(POLL_INTERVAL);
        }
        controls.skip_grace_period();
        controls.stop();
    }
}
