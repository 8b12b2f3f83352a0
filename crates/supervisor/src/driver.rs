//! The supervisor's process. It tells the [`Planner`] what the files, locks and children say, and carries out its
//! actions.

use std::fs::File;
use std::io::Write;
use std::process::Child;
use std::thread;
use std::time::Instant;

use mutirao_cli_support::interrupts::interrupts;
use mutirao_lab::Outcome;
use mutirao_lab::home::{Home, POLL, Stored};
use mutirao_lab::hosts::Host;
use mutirao_lab::roster::Role;
use mutirao_lab::watch::Watch;
use mutirao_os::now;

use crate::log_file::{self, log};
use crate::machine::Machine;
use crate::planner::{Action, Error, Input, NodeStatus, Observation, Planner, Process, STOP_ORDER, StopReason};
use crate::{
    Cli, SUPERVISOR, autostart, clones, launch, lifetime, local_disk, readiness, rounds, slurm, supervised, waiting,
};

/// Supervises a machine until `node down` or a signal, and until its nodes have ended.
///
/// Fails on the clone of a master, and in the foreground if another supervisor is running.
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
    clones::check(home, &mut home.load()?)?;
    let signals = interrupts(false)?;
    rounds::start(home, cli);
    let mut driver = Driver {
        home,
        cli,
        is_in_foreground,
        planner: Planner::new(is_in_foreground),
        watch: Watch::of_home(),
        machine: Machine::default(),
        children: Vec::new(),
        _local_disk: None,
        _slurm_turn: None,
    };
    loop {
        match driver.planner.next_action(now()) {
            Some(Action::Exit) => return driver.finish(),
            Some(action) => {
                if let Err(error) = driver.carry_out(action) {
                    driver.tell(Input::Failed(error));
                }
            }
            None => {
                if signals.recv_timeout(driver.planner.deadline().since(now())).is_ok() {
                    let is_down = home.load().is_ok_and(|machine: Machine| !machine.is_up);
                    driver.tell(Input::Stop(StopReason::Signal { is_down }));
                }
            }
        }
    }
}

struct Driver<'a> {
    home: &'a Home,
    cli: Cli,
    is_in_foreground: bool,
    planner: Planner,
    watch: Watch,
    /// As of the last observation, so that a node gets the options of the revision that the planner names.
    machine: Machine,
    children: Vec<(Process, Child)>,
    /// The locks from [`local_disk::prepare`] and [`slurm::release`].
    _local_disk: Option<File>,
    _slurm_turn: Option<File>,
}

impl Driver<'_> {
    fn tell(&mut self, input: Input) {
        self.planner.handle(input, now());
    }

    fn carry_out(&mut self, action: Action) -> Result<(), Error> {
        let home = self.home;
        match action {
            Action::Poll => self.poll(),
            Action::Observe => {
                let input = self.observe()?;
                self.tell(input);
            }
            Action::Want { node, revision } => home.write(&Process::of(node).wanted_file(), &revision)?,
            Action::Dismiss(process) => home.remove(&process.wanted_file()),
            Action::Postpone { node, revision, reason } => waiting::tell(home, node, &revision, &reason)?,
            Action::StartNode { node, revision } => self.start_node(node, &revision)?,
            Action::StartStandby => {
                self.add_child(Process::Standby, slurm::standby::start(home, &self.machine, self.cli)?)
            }
            Action::RecordFailure { node, revision, status } => {
                log(home, &format!("the {} has ended ({status}), and is started again", node.as_str()));
                home.write(&format!("{}.failed", node.as_str()), &revision)?;
            }
            Action::RecordHost if home.host().is_some() => home.save(&Host::here())?,
            Action::RotateLog => log_file::rotate(home)?,
            Action::Log(line) => log(home, &line),
            Action::Hurry => waiting::hurry(home).map_err(|error| Error::Files(error.into()))?,
            Action::ReleaseAllocations => match slurm::release(home) {
                Ok(turn) => self._slurm_turn = turn,
                Err(error) => log(home, &error.to_string()),
            },
            Action::Stop(process) => stop(home, process),
            Action::RecordHost | Action::Exit => {}
        }
        Ok(())
    }

    fn poll(&mut self) {
        self.children.retain_mut(|(process, child)| {
            let failure = match child.try_wait() {
                Ok(None) => return true,
                Ok(Some(status)) => (!status.success()).then(|| status.to_string()),
                // The system has reaped it, because SIGCHLD is ignored.
                Err(error) => Some(error.to_string()),
            };
            self.planner.handle(Input::Exited { process: *process, failure }, now());
            false
        });
        let has_changed = self.watch.is_due([&self.home.0], Instant::now());
        self.tell(Input::Polled { has_changed });
    }

    fn observe(&mut self) -> Outcome<Input> {
        let home = self.home;
        self.machine = home.load()?;
        let machine = &self.machine;
        if !machine.is_up {
            return Ok(Input::Stop(StopReason::Down));
        }
        if lifetime::is_over(home, machine) {
            return Ok(Input::Stop(StopReason::WorkerEnded));
        }
        if let Some(mask) = machine.umask {
            mutirao_os::set_umask(mask);
        }
        let status = |node: Role| -> Outcome<NodeStatus> {
            let is_wanted = machine.nodes().contains(&node);
            Ok(NodeStatus {
                is_wanted,
                is_running: home.is_running(node.as_str()),
                revision: machine.revision(home, node)?,
            })
        };
        Ok(Input::Observed(Observation {
            // This may block on the network, so the locks are read afterwards.
            upgrade_blocker: waiting::for_older_worker(home, machine),
            master: status(Role::Master)?,
            worker: status(Role::Worker)?,
            is_master_ready: readiness::is_ready(home, machine, Role::Master)?,
            // A worker records its end before it releases its lock, so this is read after the lock.
            has_worker_ended: lifetime::has_ended(home),
            is_standby_wanted: machine.slurm.is_some() && machine.nodes().is_empty(),
            is_standby_running: home.is_running(Process::Standby.name()),
        }))
    }

    fn start_node(&mut self, node: Role, revision: &str) -> Result<(), Error> {
        let home = self.home;
        let machine = &self.machine;
        if node == Role::Worker {
            home.remove(waiting::HURRY);
            self._local_disk = local_disk::prepare(home, machine)?;
        }
        waiting::forget(home, node);
        home.remove(&format!("{}.ready", node.as_str()));
        let mut command = launch::program(home, machine, self.cli, node == Role::Master || self.is_in_foreground)?;
        command.args(machine.arguments(home, node)?);
        command.env(supervised::VARIABLE, format!("{revision} {}", home.0.display()));
        // Ctrl-C in a terminal must reach only the supervisor, which stops the nodes in their order.
        #[cfg(unix)]
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let program = machine.program.display().to_string();
        let child = command.spawn().map_err(|source| Error::Spawn { program, source })?;
        self.add_child(Process::of(node), child);
        Ok(())
    }

    fn add_child(&mut self, process: Process, child: Child) {
        self.children.push((process, child));
        self.tell(Input::Started(process));
    }

    fn finish(mut self) -> Outcome<()> {
        // A node that was just started may not have had its lock yet.
        for (process, child) in &mut self.children {
            if *process != Process::Standby {
                child.wait()?;
            }
        }
        lifetime::finish(self.home)
    }
}

/// Tells a process to stop, and waits until it has released its lock.
fn stop(home: &Home, process: Process) {
    home.remove(&process.wanted_file());
    while home.is_running(process.name()) {
        thread::sleep(POLL / 4);
        home.remove(&process.wanted_file());
    }
}

/// Marks the machine as down, and waits until its supervisor, allocations and nodes have ended.
pub fn shut_down(home: &Home, machine: Machine) -> Outcome<()> {
    if let Err(error) = home.save(&Machine { is_up: false, ..machine }) {
        // A full disk has no room for a new file, but the old one can take a text of the same length.
        let text = home.read(Machine::FILE)?.replace(r#""is_up": true"#, r#""is_up":false"#);
        let file = File::options().write(true).open(home.path(Machine::FILE));
        file.and_then(|mut file| file.write_all(text.as_bytes()).and(file.sync_all())).map_err(|_| error)?;
    }
    autostart::remove(home);
    drop(home.wait_for(SUPERVISOR)?);
    let released = slurm::release(home);
    for process in STOP_ORDER {
        stop(home, process);
    }
    released.map(drop)
}
