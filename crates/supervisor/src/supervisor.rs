//! The process that keeps the nodes of a machine running, renews their credentials, and bounds their log.
//!
//! It writes the wanted [revision](Machine::revision) of each node to `NODE.wanted`, and starts a node whenever none
//! holds `NODE.lock`. A node [follows](crate::supervised) a new revision, or stops by itself. So no process ids are stored, and a
//! new supervisor takes over running nodes without disturbing their jobs. A failed start leaves `NODE.failed`.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use mutirao_cli_support::interrupts::interrupts;
use mutirao_lab::admission::Request;
use mutirao_lab::home::{Home, POLL, Stored, append};
use mutirao_lab::hosts::Host;
use mutirao_lab::renewal::{self, RENEW_EVERY};
use mutirao_lab::roster::Role;
use mutirao_lab::watch::{CALM_POLL, Watch};
use mutirao_lab::{CredentialError, Outcome};
use mutirao_wire::Iso8601;
use mutirao_wire::time::Backoff;
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System, UpdateKind};

use crate::machine::Machine;
use crate::{Cli, local_disk, slurm, supervised, variables, waiting};

pub const SUPERVISOR: &str = "supervisor";

/// Above this size the log moves to `log.1`.
const MAX_LOG_BYTES: u64 = 5 << 20;

/// The pauses before a node that keeps failing is started again.
const AGAIN: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

/// The command line of a supervisor.
pub fn words(home: &Home, machine: &Machine) -> [String; 3] {
    [machine.program.display().to_string(), "up".to_owned(), format!("--supervise={}", home.0.display())]
}

/// Starts a supervisor that does not depend on this process or its terminal.
pub fn detach(home: &Home, machine: &Machine, cli: Cli) -> Outcome<()> {
    let mut command = program(home, machine, cli, true)?;
    // CREATE_NEW_PROCESS_GROUP and CREATE_NO_WINDOW.
    #[cfg(windows)]
    std::os::windows::process::CommandExt::creation_flags(&mut command, 0x0800_0200);
    let mut child = command.args(&words(home, machine)[1..]).spawn()?;
    thread::spawn(move || child.wait());
    Ok(())
}

/// The processes of this machine, with their command lines.
pub fn processes() -> System {
    let mut system = System::new();
    let wanted = ProcessRefreshKind::nothing().without_tasks().with_cmd(UpdateKind::Always);
    system.refresh_processes_specifics(ProcessesToUpdate::All, true, wanted);
    system
}

/// Ends a supervisor in the background, so that one of another program can take over. It is killed, because any
/// request to stop would stop its nodes too.
pub fn dismiss(home: &Home, machine: &Machine) {
    let [_, arguments @ ..] = words(home, machine).map(std::ffi::OsString::from);
    for (id, process) in processes().processes() {
        if process.cmd().ends_with(&arguments) && shares_directory(home, id.as_u32()) && process.kill() {
            wait_until_running(home, false);
        }
    }
}

/// Whether a process sees the same directory under this path. One in a container may not.
#[cfg(target_os = "linux")]
fn shares_directory(home: &Home, process: u32) -> bool {
    use std::os::unix::fs::MetadataExt;

    let seen_by = |process: &str| {
        fs::metadata(format!("/proc/{process}/root{}", home.0.display())).map(|dir| (dir.dev(), dir.ino())).ok()
    };
    seen_by(&process.to_string()) == seen_by("self")
}

#[cfg(not(target_os = "linux"))]
fn shares_directory(_home: &Home, _process: u32) -> bool {
    true
}

/// Waits up to ten seconds until a supervisor runs, or until none does. Returns whether that has happened.
pub fn wait_until_running(home: &Home, runs: bool) -> bool {
    let end = Instant::now() + Duration::from_secs(10);
    while home.is_running(SUPERVISOR) != runs && Instant::now() < end {
        thread::sleep(POLL / 4);
    }
    home.is_running(SUPERVISOR) == runs
}

/// The file to start. Linux can start the program of this process even after it was deleted.
fn executable(home: &Home, machine: &Machine) -> PathBuf {
    let running = Path::new("/proc/self/exe");
    if machine.program.exists() || !running.exists() {
        return machine.program.clone();
    }
    // A process is named after the link, and `node loan pause` finds workers by their name.
    let link = home.path("mutirao");
    #[cfg(unix)]
    let _: std::io::Result<()> = std::os::unix::fs::symlink(running, &link);
    if link.exists() { link } else { running.to_owned() }
}

/// This program, writing to the log. It gets no option from a variable, so it is the same after a reboot.
pub fn program(home: &Home, machine: &Machine, cli: Cli, inherits_variables: bool) -> Outcome<Command> {
    let mut command = Command::new(executable(home, machine));
    variables::give(&mut command, machine, inherits_variables);
    for variable in (cli.option_variables)() {
        command.env_remove(variable);
    }
    let log = append(&home.path("log"))?;
    command.env_remove(supervised::VARIABLE);
    command.current_dir(env::home_dir().filter(|dir| dir.is_dir()).unwrap_or_else(env::temp_dir));
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    Ok(command)
}

pub fn log(home: &Home, text: &str) {
    let line = format!("{} supervisor: {text}\n", Iso8601(mutirao_os::wall_clock()));
    // On a full disk there is nobody else to tell.
    let _ = append(&home.path("log")).map(|mut file| file.write_all(line.as_bytes()));
}

/// Logs the error of a step that is repeated, unless it is the same as the `last` one.
pub fn report(home: &Home, last: &mut String, outcome: Outcome<()>) {
    let text = outcome.err().map(|error| error.to_string()).unwrap_or_default();
    if text != *last && !text.is_empty() {
        log(home, &format!("{text}; trying again"));
    }
    *last = text;
}

/// Runs until `node down` or a signal, and until the nodes have ended.
pub fn run(home: &Home, cli: Cli, is_in_foreground: bool) -> Outcome<()> {
    let _claim = match home.claim(SUPERVISOR) {
        // After a failure, systemd would try again for ever.
        Err(_) if !is_in_foreground && home.is_running(SUPERVISOR) => return Ok(()),
        claim => claim?,
    };
    // A shutdown sends SIGHUP after SIGTERM. If that killed this process, a node would start the lab again.
    #[cfg(unix)]
    if !mutirao_os::is_ignored(signal_hook::consts::SIGHUP) {
        signal_hook::flag::register(
            signal_hook::consts::SIGHUP,
            std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false)),
        )?;
    }
    crate::clones::check(home, &mut home.load()?)?;
    let signals = interrupts(false)?;
    for step in [renew, renewal::renew_neighbours] {
        let home = home.clone();
        let mut last = String::new();
        thread::spawn(move || {
            loop {
                report(&home, &mut last, step(&home));
                thread::sleep(RENEW_EVERY);
            }
        });
    }
    keep_circles(home.clone());
    slurm::agent::start(home.clone(), cli);
    let mut standby = None;
    let mut nodes = [Role::Master, Role::Worker].map(|role| Node::new(role, is_in_foreground));
    let mut last = String::new();
    let mut watch = Watch::of_home();
    loop {
        if signals.try_recv().is_ok() {
            // In the background, this is how a shutdown begins.
            if !is_in_foreground {
                report(home, &mut last, waiting::hurry(home).map_err(Into::into));
            }
            break;
        }
        if !watch.is_due([&home.0], Instant::now()) && nodes.iter_mut().all(Node::needs_nothing) {
            thread::sleep(CALM_POLL);
            continue;
        }
        let tended = match home.load::<Machine>() {
            Ok(machine) if !machine.is_up || crate::lifetime::is_over(home, &machine) => break,
            machine => machine.and_then(|machine| {
                tend(home, &machine, cli, &mut nodes).and(slurm::standby::tend(home, &machine, cli, &mut standby))
            }),
        };
        report(home, &mut last, tended.and(bound_log(home)));
        thread::sleep(POLL);
    }
    // Allocations outlast a reboot of their login node.
    let ends_for_good = is_in_foreground || home.load().is_ok_and(|machine: Machine| !machine.is_up);
    let _turn = ends_for_good.then(|| slurm::release(home).inspect_err(|error| log(home, &error.to_string())));
    stop_nodes(home);
    for child in nodes.iter_mut().filter_map(|node| node.child.as_mut()) {
        child.wait()?;
    }
    crate::lifetime::finish(home)
}

fn keep_circles(home: Home) {
    let mut rounds = mutirao_lab::circles::Rounds::new(home.clone());
    let mut last = String::new();
    thread::spawn(move || {
        loop {
            report(&home, &mut last, rounds.step());
        }
    });
}

fn tend(home: &Home, machine: &Machine, cli: Cli, nodes: &mut [Node]) -> Outcome<()> {
    if let Some(mask) = machine.umask {
        mutirao_os::set_umask(mask);
    }
    let waits = waiting::for_older_worker(home, machine);
    for node in nodes {
        match &waits {
            Some(text) if home.is_running(node.role.as_str()) => {
                waiting::tell(home, node.role, &machine.revision(home, node.role)?, text)?;
                // Each look costs the master a connection.
                thread::sleep(POLL * 2);
            }
            _ => node.tend(home, machine, cli)?,
        }
    }
    if home.host().is_some() { home.save(&Host::here()) } else { Ok(()) }
}

/// Marks the machine as down, and waits until its supervisor, allocations and nodes have ended.
pub fn shut_down(home: &Home, machine: Machine) -> Outcome<()> {
    if let Err(error) = home.save(&Machine { is_up: false, ..machine }) {
        // A full disk has no room for a new file, but the old one can take a text of the same length.
        let text = home.read(Machine::FILE)?.replace(r#""is_up": true"#, r#""is_up":false"#);
        let file = fs::File::options().write(true).open(home.path(Machine::FILE));
        file.and_then(|mut file| file.write_all(text.as_bytes()).and(file.sync_all())).map_err(|_| error)?;
    }
    crate::autostart::remove(home);
    drop(home.wait_for(SUPERVISOR)?);
    let released = slurm::release(home);
    stop_nodes(home);
    released.map(drop)
}

/// Stops the nodes and waits for them. The master is last, so that it gets the last results.
pub fn stop_nodes(home: &Home) {
    for node in [slurm::standby::NAME, "worker", "master"] {
        home.remove(&format!("{node}.wanted"));
        while home.is_running(node) {
            thread::sleep(POLL / 4);
            home.remove(&format!("{node}.wanted"));
        }
    }
}

fn renew(home: &Home) -> Outcome<()> {
    let machine: Machine = home.load()?;
    let mut request = Request::default();
    if machine.role == Role::Master {
        renewal::renew_own(home, &machine.user, &machine.addresses())?;
        request.addresses = machine.addresses().iter().map(ToString::to_string).collect();
    } else {
        request.place = Some(mutirao_lab::clones::place(home));
    }
    match renewal::renew(home, machine.role, &request) {
        Ok(()) => crate::clones::separate_if_told(home, &mut home.load()?),
        // Its secret is accepted for a moment longer, so it would join the group again.
        Err(error @ CredentialError::Revoked) if machine.role == Role::Master => {
            log(home, &error.to_string());
            home.save(&Machine { is_up: false, ..machine })
        }
        outcome => Ok(outcome.map_err(|error| format!("cannot renew the credentials: {error}"))?),
    }
}

/// The nodes keep the log open, so it is copied and cut instead of renamed.
fn bound_log(home: &Home) -> Outcome<()> {
    let path = home.path("log");
    if fs::metadata(&path).is_ok_and(|file| file.len() > MAX_LOG_BYTES) {
        let copied = fs::copy(&path, home.path("log.1"));
        File::create(path)?;
        copied?;
    }
    Ok(())
}

struct Node {
    role: Role,
    /// `None` also for a node that an earlier supervisor has started.
    child: Option<Child>,
    /// What was last started, and when.
    revision: String,
    started: Instant,
    /// How often it has ended soon after its start.
    failures: u32,
    is_in_foreground: bool,
    _local_disk: Option<File>,
}

impl Node {
    fn new(role: Role, is_in_foreground: bool) -> Node {
        Node {
            role,
            child: None,
            revision: String::new(),
            started: Instant::now(),
            failures: 0,
            is_in_foreground,
            _local_disk: None,
        }
    }

    /// Whether it runs, or this supervisor has never started it.
    fn needs_nothing(&mut self) -> bool {
        self.child.as_mut().map_or(self.revision.is_empty(), |child| matches!(child.try_wait(), Ok(None)))
    }

    fn tend(&mut self, home: &Home, machine: &Machine, cli: Cli) -> Outcome<()> {
        let name = self.role.as_str();
        if !machine.nodes().contains(&self.role) {
            // The machine may have become a login node.
            home.remove(&format!("{name}.wanted"));
            self.child.take_if(|child| matches!(child.try_wait(), Ok(Some(_))));
            return Ok(());
        }
        if let Some(status) = self.child.as_mut().map(Child::try_wait).transpose()?.flatten() {
            self.child = None;
            self.failures = if self.started.elapsed() > Duration::from_secs(20) { 0 } else { self.failures + 1 };
            if !status.success() {
                log(home, &format!("the {name} has ended ({status}), and is started again"));
                home.write(&format!("{name}.failed"), &self.revision)?;
            }
        }
        let revision = machine.revision(home, self.role)?;
        let is_due = revision != self.revision || self.started.elapsed() >= AGAIN.pause(self.failures);
        // A worker that started before its own master would go to another one. Options that the master
        // fails with are taken back, so they must not reach the worker either.
        let lacks_master = self.role != machine.role && !supervised::is_ready(home, machine, Role::Master)?;
        if lacks_master {
            return Ok(());
        }
        home.write(&format!("{name}.wanted"), &revision)?;
        if self.child.is_none() && is_due && !home.is_running(name) {
            if self.role == Role::Worker && crate::lifetime::has_ended(home) {
                return Ok(());
            }
            if self.role == Role::Worker {
                home.remove(waiting::HURRY);
                self._local_disk = local_disk::prepare(home, machine)?;
            }
            waiting::forget(home, self.role);
            home.remove(&format!("{name}.ready"));
            let mut command = program(home, machine, cli, self.role == Role::Master || self.is_in_foreground)?;
            command.args(machine.arguments(home, self.role)?);
            command.env(supervised::VARIABLE, format!("{revision} {}", home.0.display()));
            // Ctrl-C in a terminal must reach only the supervisor, which stops the nodes in their order.
            #[cfg(unix)]
            std::os::unix::process::CommandExt::process_group(&mut command, 0);
            self.revision = revision;
            self.started = Instant::now();
            let spawned = command.spawn();
            self.child = Some(spawned.map_err(|error| format!("cannot start {}: {error}", machine.program.display()))?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_log_is_moved_while_a_node_keeps_it_open() {
        let dir = tempfile::tempdir().unwrap();
        let home = Home(dir.path().to_owned());
        let mut open = append(&home.path("log")).unwrap();
        open.write_all(&vec![b'x'; MAX_LOG_BYTES as usize + 1]).unwrap();
        bound_log(&home).unwrap();
        open.write_all(b"next").unwrap();
        assert_eq!(home.read("log").unwrap(), "next");
        assert_eq!(home.read("log.1").unwrap().len() as u64, MAX_LOG_BYTES + 1);
    }
}
