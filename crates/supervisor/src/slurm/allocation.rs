//! What runs in an allocation: a process that finds the masters, starts a worker on the local disk, and cleans up after
//! it. It exchanges files with the login node, and passes that one's wishes on to a thread of the worker.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use crossbeam_channel::Receiver;
use mutirao_cli_support::interrupts::interrupts;
use mutirao_lab::Outcome;
use mutirao_lab::card::Card;
use mutirao_lab::home::{Home, POLL, host_name};
use mutirao_lab::roster::Role;
use mutirao_lab::routes::Aliases;
use mutirao_runtime::inside::Controls;
use mutirao_service::Allocation;
use mutirao_slurm::planner::Id;

use super::{Site, directory, kinds_of, modules, relay};
use crate::machine::Machine;
use crate::protection::worker_options;

/// Tells a worker its directory.
const VARIABLE: &str = "MUTIRAO_ALLOCATION";

pub(super) const OUTPUT: &str = "out";
/// The worker has ended without a fault. The file says whether it was seen with a job.
pub(super) const END: &str = "end";
/// The worker is to end after its jobs.
pub(super) const RETIRE: &str = "retire";

/// Files in the worker's directory: it is to end now, a master has accepted it, it has had a job.
const STOP: &str = "stop";
const READY: &str = "ready";
const WORKED: &str = "worked";

/// The file there that defines the shell function `module`.
const FUNCTIONS: &str = "functions.sh";

const DEFAULTS: [(&str, &str); 2] = [("end-when-idle", "5m"), ("lend-slots", "0")];

/// The values that these variables have on the login node would be wrong on a compute node.
const OF_NODE: &[&str] = &["TMPDIR", "CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"];

/// The time between two looks at the shared disk.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// The name of a file in the login node's directory.
pub(super) fn file_of(id: Id, kind: &str) -> String {
    format!("{id}.{kind}")
}

/// Removes the files of an allocation from that directory.
pub(super) fn remove_files(dir: &Home, id: Id) {
    [OUTPUT, END, RETIRE, relay::REQUEST].into_iter().for_each(|kind| dir.remove(&file_of(id, kind)));
}

pub(super) fn worker_name(machine: &Machine, id: Id) -> String {
    format!("{:.40}-slurm-{id}", machine.name)
}

/// Runs until the worker has ended. `home` is that of the login node, and `master` the id of the preferred one.
/// `kind` is the index of its `--sbatch`.
pub fn run(home: &Home, master: &str, kind: usize) -> Outcome<String> {
    ignore_warnings()?;
    let began = mutirao_os::wall_clock();
    let id: Id = env::var("SLURM_JOB_ID").map_err(|_| "SLURM_JOB_ID is not set")?.parse()?;
    let machine: Machine = home.load()?;
    let site = machine.slurm.as_ref().ok_or_else(|| format!("{} does not see {}", host_name(), home.0.display()))?;
    if !machine.is_up || machine.most_allocations().is_none() {
        return Ok("the login node no longer wants workers".to_owned());
    }
    let (card, is_relayed) = relay::find_masters(home, &machine, &id.to_string(), master)?;
    let signals = interrupts(true)?;
    let scratch = Scratch::create(&machine, site)?;
    let local = &scratch.dir;
    local.save(&Card { key: String::new(), ..card.clone() })?;
    let mut own = machine.clone();
    own.worker.insert("name".to_owned(), vec![worker_name(&machine, id)]);
    if is_relayed {
        // The master sees only the address of the login node, so it cannot send other workers here.
        own.worker.remove("forward");
    }
    let mut command = worker_command(home, own, site, local)?;
    if let Some(time) = kinds_of(&machine)?.get(kind).and_then(|options| options.time()) {
        command.env(Allocation::REQUESTED_END, (began + time).as_secs().to_string());
    }
    command.args(card.addresses(master).iter().map(|address| format!("--master={address}")));
    command.arg("--data-dir").arg(local.path("state")).env(VARIABLE, &local.0);
    let status = attend(command.spawn()?, &signals, local, || {
        let must_stop = |now: Machine| !now.is_up || now.confines() && !machine.confines();
        if home.load().is_ok_and(must_stop) {
            return Some(STOP);
        }
        directory(home).path(&file_of(id, RETIRE)).exists().then_some(RETIRE)
    })?;
    if !status.success() && !local.path(STOP).exists() {
        Err(format!("the worker on {} has ended ({status})", host_name()))?;
    }
    if !local.path(READY).exists() {
        Err(format!("no master has accepted the worker on {}", host_name()))?;
    }
    directory(home).write(&file_of(id, END), &local.path(WORKED).exists().to_string())?;
    Ok("the worker has ended".to_owned())
}

/// The signal of `sbatch --signal=B:...` must not end the allocation. The worker hands back its jobs in time anyway.
fn ignore_warnings() -> io::Result<()> {
    #[cfg(unix)]
    for signal in [signal_hook::consts::SIGUSR1, signal_hook::consts::SIGUSR2, signal_hook::consts::SIGXCPU] {
        signal_hook::flag::register(signal, std::sync::Arc::default())?;
    }
    Ok(())
}

fn worker_command(home: &Home, mut own: Machine, site: &Site, local: &Home) -> Outcome<Command> {
    // Several allocations may share a node.
    own.worker.remove("port");
    own.worker.remove("forward-port");
    for (option, default) in DEFAULTS {
        own.worker.entry(option.to_owned()).or_insert(vec![default.to_owned()]);
    }
    own.environment.retain(|name, _| !OF_NODE.contains(&name.as_str()) || own.named_variables.contains(name));
    // The worker calls `squeue`, which the `PATH` that the first `up` has stored may lack.
    if let Some((path, of_slurm)) = own.environment.get_mut("PATH").zip(site.variables.get("PATH"))
        && path != of_slurm
    {
        *path += &format!(":{of_slurm}");
    }
    let mut command = Command::new(env::current_exe()?);
    command.arg("worker").args(own.chosen(Role::Worker));
    for (option, path) in worker_options(|name| home.path(name).display().to_string()) {
        command.arg(format!("--{option}={path}"));
    }
    if let Some(modules) = &site.modules {
        let variables = modules.load(&own.environment)?;
        local.write(FUNCTIONS, &modules::definitions(&variables))?;
        // The stored variables follow, because the user may have activated more after the modules.
        command.envs(variables.iter()).env("BASH_ENV", local.path(FUNCTIONS));
    }
    command
        .envs(own.environment.iter())
        .env(mutirao_service::locale::NAMED_VARIABLES, own.named_variables.join(" "))
        .current_dir(env::home_dir().filter(|dir| dir.is_dir()).unwrap_or_else(env::temp_dir));
    if let Some(mask) = own.umask {
        mutirao_os::set_umask(mask);
    }
    Ok(command)
}

/// Waits for the worker, and meanwhile creates the files that `wish` names.
fn attend(
    mut worker: Child,
    signals: &Receiver<()>,
    local: &Home,
    wish: impl Fn() -> Option<&'static str>,
) -> io::Result<ExitStatus> {
    let mut looked_at = Instant::now();
    loop {
        thread::sleep(POLL);
        if signals.try_recv().is_ok() {
            mark(local, STOP);
        }
        if let Some(status) = worker.try_wait()? {
            return Ok(status);
        }
        if looked_at.elapsed() >= LOOK_EVERY {
            looked_at = Instant::now();
            wish().into_iter().for_each(|name| mark(local, name));
        }
    }
}

/// A full disk must not end the jobs, so an error is ignored.
fn mark(local: &Home, name: &str) {
    let _: io::Result<File> = File::create_new(local.path(name));
}

/// The worker's directory, which is removed when this is dropped.
struct Scratch {
    dir: Home,
    _claim: File,
}

impl Scratch {
    /// Also removes what killed allocations have left on this node.
    fn create(machine: &Machine, site: &Site) -> Outcome<Scratch> {
        let is_local = |dir: &PathBuf| dir.is_dir() && !mutirao_os::is_on_network(dir);
        let of_job = ["SLURM_TMPDIR", "TMPDIR"].into_iter().filter_map(env::var_os).map(PathBuf::from).find(is_local);
        // On a master, the option names the place of its queue.
        let chosen = if machine.role == Role::Worker { machine.own.get("data-dir") } else { None };
        let chosen = chosen.and_then(|values| values.last()).map(PathBuf::from);
        let base = chosen.or(of_job).or_else(mutirao_os::local_directory).unwrap_or_else(env::temp_dir);
        let prefix = format!("{}-{}.", site.job_name, host_name());
        let dir = Home(base.join(format!("{prefix}{}", &mutirao_auth::nonce()[..12])));
        dir.create()?;
        let scratch = Scratch { _claim: dir.claim("allocation")?, dir };
        for entry in fs::read_dir(&base).into_iter().flatten().flatten() {
            let other = Home(entry.path());
            let is_ours =
                entry.file_name().to_string_lossy().starts_with(&prefix) && have_one_owner(&other.0, &scratch.dir.0);
            // A directory without a card may belong to an allocation that is about to take its lock.
            if is_ours && other.path("card.json").exists() && !other.is_running("allocation") {
                remove(&other.0);
            }
        }
        Ok(scratch)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        remove(&self.dir.0);
    }
}

#[cfg(unix)]
fn have_one_owner(one: &Path, other: &Path) -> bool {
    let owner = |path: &Path| fs::symlink_metadata(path).ok().map(|file| std::os::unix::fs::MetadataExt::uid(&file));
    owner(one) == owner(other)
}

#[cfg(not(unix))]
fn have_one_owner(_one: &Path, _other: &Path) -> bool {
    false
}

fn remove(dir: &Path) {
    if let Err(error) = mutirao_os::remove_all(dir) {
        eprintln!("warning: cannot remove {}: {error}", dir.display());
    }
}

/// The worker's side.
pub struct Allocated(Home);

impl Allocated {
    /// `None` unless [`run`] has started this process. A node that one of its jobs starts has another directory.
    pub fn find() -> Option<Allocated> {
        let local = Home(env::var_os(VARIABLE)?.into());
        env::args_os().any(|word| local.path("state") == word).then_some(Allocated(local))
    }

    /// Starts a thread, which ends with the process.
    pub fn start(self, controls: Controls) -> io::Result<()> {
        let card: Card = self.0.load().map_err(|error| io::Error::other(error.to_string()))?;
        let mut aliases = Aliases::default();
        aliases.add_announced(&card);
        mutirao_transport::routes::set(aliases.follow(&[card]));
        thread::Builder::new().name("allocation".into()).spawn(move || self.follow(&controls)).map(drop)
    }

    fn follow(&self, controls: &Controls) {
        let local = &self.0;
        while !local.path(STOP).exists() && local.is_running("allocation") {
            if controls.is_ready() {
                mark(local, READY);
            }
            let retires = local.path(RETIRE).exists();
            if retires {
                controls.set_closed(true);
            }
            if !controls.held_attempts().is_empty() {
                mark(local, WORKED);
            } else if retires {
                break;
            }
            thread::sleep(POLL);
        }
        controls.hurry();
        controls.stop();
    }
}
