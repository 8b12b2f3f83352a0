//! The process that keeps the nodes of a machine running, renews their credentials, and bounds their log.
//!
//! It writes the wanted [revision](Machine::revision) of each node to `NODE.wanted`, and starts a node whenever none
//! holds `NODE.lock`. A node stops by itself when its revision is no longer wanted. So no process ids are stored, and a
//! new supervisor takes over running nodes without disturbing their jobs. A failed start leaves `NODE.failed`.

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use mutirao_cli_support::interrupts::interrupts;
use mutirao_lab::admission::Request;
use mutirao_lab::home::{Home, POLL, append};
use mutirao_lab::renewal::{self, RENEW_EVERY};
use mutirao_lab::roster::Role;
use mutirao_lab::{CredentialError, Outcome};
use mutirao_wire::Iso8601;
use mutirao_wire::time::Backoff;

use super::machine::Machine;
use super::{options, supervised};

pub(super) const SUPERVISOR: &str = "supervisor";

/// Above this size the log moves to `log.1`.
const MAX_LOG_BYTES: u64 = 5 << 20;

/// The pauses before a node that keeps failing is started again.
const AGAIN: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

/// The command line of a supervisor.
pub(super) fn words(home: &Home, machine: &Machine) -> [String; 3] {
    [machine.program.display().to_string(), "up".to_owned(), format!("--supervise={}", home.0.display())]
}

/// Starts a supervisor that does not depend on this process or its terminal.
pub(super) fn detach(home: &Home, machine: &Machine) -> Outcome<()> {
    let mut command = program(home, machine)?;
    // CREATE_NEW_PROCESS_GROUP and CREATE_NO_WINDOW.
    #[cfg(windows)]
    std::os::windows::process::CommandExt::creation_flags(&mut command, 0x0800_0200);
    let mut child = command.args(&words(home, machine)[1..]).spawn()?;
    thread::spawn(move || child.wait());
    Ok(())
}

/// This program, writing to the log. It gets no option from a variable, so it is the same after a reboot.
fn program(home: &Home, machine: &Machine) -> Outcome<Command> {
    let mut command = Command::new(&machine.program);
    for arg in [Role::Master, Role::Worker].map(options::definitions).iter().flat_map(clap::Command::get_arguments) {
        if let Some(variable) = arg.get_env() {
            command.env_remove(variable);
        }
    }
    let log = append(&home.path("log"))?;
    command.env_remove(supervised::VARIABLE).envs(machine.environment.iter());
    command.current_dir(env::home_dir().filter(|dir| dir.is_dir()).unwrap_or_else(env::temp_dir));
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    Ok(command)
}

fn log(home: &Home, text: &str) {
    let line = format!("{} supervisor: {text}\n", Iso8601(mutirao_os::wall_clock()));
    // On a full disk there is nobody else to tell.
    let _ = append(&home.path("log")).map(|mut file| std::io::Write::write_all(&mut file, line.as_bytes()));
}

/// Logs the error of a step that is repeated, unless it is the same as the `last` one.
fn report(home: &Home, last: &mut String, outcome: Outcome<()>) {
    let text = outcome.err().map(|error| error.to_string()).unwrap_or_default();
    if text != *last && !text.is_empty() {
        log(home, &format!("{text}; trying again"));
    }
    *last = text;
}

/// Runs until `node down` or a signal, and until the nodes have ended.
pub(super) fn run(home: &Home) -> Outcome<()> {
    let _claim = home.claim(SUPERVISOR)?;
    super::clones::check(home, &mut home.load()?)?;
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
    let mut nodes = [Role::Master, Role::Worker].map(Node::new);
    let mut last = String::new();
    while signals.try_recv().is_err() {
        let tended = match home.load::<Machine>() {
            Ok(machine) if !machine.is_up => break,
            machine => machine.and_then(|machine| nodes.iter_mut().try_for_each(|node| node.tend(home, &machine))),
        };
        report(home, &mut last, tended.and(bound_log(home)));
        thread::sleep(POLL);
    }
    stop_nodes(home);
    for child in nodes.iter_mut().filter_map(|node| node.child.as_mut()) {
        child.wait()?;
    }
    Ok(())
}

/// Stops the nodes and waits for them. The master is last, so that it gets the last results.
pub(super) fn stop_nodes(home: &Home) {
    for node in ["worker", "master"] {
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
        Ok(()) => super::clones::separate_if_told(home, &mut home.load()?),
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
}

impl Node {
    fn new(role: Role) -> Node {
        Node { role, child: None, revision: String::new(), started: Instant::now(), failures: 0 }
    }

    fn tend(&mut self, home: &Home, machine: &Machine) -> Outcome<()> {
        let name = self.role.as_str();
        if !machine.nodes().contains(&self.role) {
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
        home.write(&format!("{name}.wanted"), &revision)?;
        let is_due = revision != self.revision || self.started.elapsed() >= AGAIN.pause(self.failures);
        // A worker that started before its own master would go to another one.
        let lacks_master = self.role != machine.role && !supervised::is_ready(home, machine, Role::Master)?;
        if self.child.is_none() && is_due && !lacks_master && !home.is_running(name) {
            home.remove(&format!("{name}.ready"));
            let mut command = program(home, machine)?;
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
    use std::io::Write;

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
