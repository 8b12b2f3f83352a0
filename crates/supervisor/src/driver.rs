//! The supervisor's main loop. It reports the state of files, locks and child processes to the [`SupervisorPlanner`],
//! and executes the planner's actions.
//!
//! A node's *revision* is a hash of the configuration that it should run with.

use std::fs::File;
use std::io::Write;
use std::process::Child;
use std::thread;
use std::time::Instant;

use mutirao_cli_support::interrupts::interrupts;
use mutirao_lab::LabResult;
use mutirao_lab::home::{LabFile, LabHome, POLL_INTERVAL};
use mutirao_lab::hosts::HostIdentity;
use mutirao_lab::roster::MemberRole;
use mutirao_lab::watch::FileWatch;
use mutirao_os::now;

use crate::log_file::{self, log};
use crate::machine::MachineConfig;
use crate::planner::{
    ActionError, MachineStatus, ManagedProcess, NodeStatus, STOP_ORDER, StopReason, SupervisorAction, SupervisorInput,
    SupervisorPlanner,
};
use crate::{
    CliHooks, SUPERVISOR, autostart, clones, launch, lifetime, local_disk, periodic, readiness, slurm, supervised,
    waiting,
};

/// Runs the supervisor until `mutirao down` or a signal, then waits for the nodes to exit.
///
/// Fails if this machine is a clone of a master or, in the foreground, if another supervisor is running.
pub fn run(home: &LabHome, cli: CliHooks, is_in_foreground: bool) -> LabResult<()> {
    let _instance_lock = match home.lock_instance(SUPERVISOR) {
        // Another supervisor is running. Exit successfully, because systemd would keep retrying after a failure.
        Err(_) if !is_in_foreground && home.is_running(SUPERVISOR) => return Ok(()),
        claim => claim?,
    };
    // A system shutdown sends SIGHUP after SIGTERM. Catch it, because if it killed this process, a node would restart
    // the supervisor.
    #[cfg(unix)]
    if !mutirao_os::is_ignored(signal_hook::consts::SIGHUP) {
        signal_hook::flag::register(
            signal_hook::consts::SIGHUP,
            std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false)),
        )?;
    }
    clones::check(home, &mut home.load()?)?;
    let signals = interrupts(false)?;
    periodic::start(home, cli);
    let mut driver = SupervisorDriver {
        home,
        cli,
        is_in_foreground,
        planner: SupervisorPlanner::new(is_in_foreground),
        watch: FileWatch::for_lab_home(),
        machine: MachineConfig::default(),
        children: Vec::new(),
        _local_disk: None,
        _slurm_lock: None,
    };
    loop {
        match driver.planner.next_action(now()) {
            Some(SupervisorAction::Exit) => return driver.finish(),
            Some(action) => {
                if let Err(error) = driver.execute(action) {
                    driver.handle(SupervisorInput::Failed(error));
                }
            }
            None => {
                if signals.recv_timeout(driver.planner.deadline().since(now())).is_ok() {
                    let is_down = home.load().is_ok_and(|machine: MachineConfig| !machine.is_up);
                    driver.handle(SupervisorInput::Stop(StopReason::Signal { is_down }));
                }
            }
        }
    }
}

struct SupervisorDriver<'a> {
    home: &'a LabHome,
    cli: CliHooks,
    is_in_foreground: bool,
    planner: SupervisorPlanner,
    watch: FileWatch,
    /// The machine's configuration when its status was last reported to the planner. Nodes are started from this copy,
    /// so that their options match the configuration hash (revision) that the planner asks for.
    machine: MachineConfig,
    children: Vec<(ManagedProcess, Child)>,
    /// `_local_disk` stops systemd from deleting the worker's local files (see [`local_disk::prepare`]). `_slurm_lock`
    /// prevents new Slurm allocations during shutdown (see [`slurm::release`]).
    _local_disk: Option<File>,
    _slurm_lock: Option<File>,
}

impl SupervisorDriver<'_> {
    fn handle(&mut self, input: SupervisorInput) {
        self.planner.handle(input, now());
    }

    fn execute(&mut self, action: SupervisorAction) -> Result<(), ActionError> {
        let home = self.home;
        match action {
            SupervisorAction::Poll => self.poll(),
            SupervisorAction::Observe => {
                let input = self.observe()?;
                self.handle(input);
            }
            SupervisorAction::SetRevision { node, revision } => {
                home.write(&ManagedProcess::from_role(node).wanted_file(), &revision)?
            }
            SupervisorAction::RequestStop(process) => home.remove(&process.wanted_file()),
            SupervisorAction::StartNode { node, revision } => self.start_node(node, &revision)?,
            SupervisorAction::StartStandby => {
                self.add_child(ManagedProcess::Standby, slurm::standby::start(home, &self.machine, self.cli)?)
            }
            SupervisorAction::RecordFailure { node, revision, status } => {
                log(home, &format!("the {} exited ({status}); restarting it", node.as_str()));
                home.write(&format!("{}.failed", node.as_str()), &revision)?;
            }
            SupervisorAction::RecordHost if home.host().is_some() => home.save(&HostIdentity::current())?,
            SupervisorAction::RotateLog => log_file::rotate(home)?,
            SupervisorAction::Log(line) => log(home, &line),
            SupervisorAction::SkipDrain => {
                waiting::skip_drain(home).map_err(|error| ActionError::Files(error.into()))?
            }
            SupervisorAction::ReleaseAllocations => match slurm::release(home) {
                Ok(lock) => self._slurm_lock = lock,
                Err(error) => log(home, &error.to_string()),
            },
            SupervisorAction::Stop(process) => stop(home, process),
            SupervisorAction::RecordHost | SupervisorAction::Exit => {}
        }
        Ok(())
    }

    fn poll(&mut self) {
        self.children.retain_mut(|(process, child)| {
            let failure = match child.try_wait() {
                Ok(None) => return true,
                Ok(Some(status)) => (!status.success()).then(|| status.to_string()),
                // The system has already reaped the child, because SIGCHLD is ignored.
                Err(error) => Some(error.to_string()),
            };
            self.planner.handle(SupervisorInput::Exited { process: *process, failure }, now());
            false
        });
        let has_changed = self.watch.is_due([&self.home.0], Instant::now());
        self.handle(SupervisorInput::Polled { has_changed });
    }

    fn observe(&mut self) -> LabResult<SupervisorInput> {
        let home = self.home;
        self.machine = home.load()?;
        let machine = &self.machine;
        if !machine.is_up {
            return Ok(SupervisorInput::Stop(StopReason::Down));
        }
        if lifetime::is_finished(home, machine) {
            return Ok(SupervisorInput::Stop(StopReason::WorkerEnded));
        }
        if let Some(mask) = machine.umask {
            mutirao_os::set_umask(mask);
        }
        let status = |node: MemberRole| -> LabResult<NodeStatus> {
            let is_wanted = machine.nodes().contains(&node);
            Ok(NodeStatus {
                is_wanted,
                is_running: home.is_running(node.as_str()),
                revision: machine.revision(home, node)?,
            })
        };
        Ok(SupervisorInput::Observed(MachineStatus {
            // This call may block on the network, so make it before checking the locks, whose state would otherwise be
            // stale.
            master: status(MemberRole::Master)?,
            worker: status(MemberRole::Worker)?,
            is_master_ready: readiness::is_ready(home, machine, MemberRole::Master)?,
            // Check whether the worker has ended only after checking its lock above. A worker records its exit before
            // it releases the lock, so this order cannot miss the record.
            has_worker_ended: lifetime::has_ended(home),
            is_standby_wanted: machine.slurm.is_some() && machine.nodes().is_empty(),
            is_standby_running: home.is_running(ManagedProcess::Standby.name()),
        }))
    }

    fn start_node(&mut self, node: MemberRole, revision: &str) -> Result<(), ActionError> {
        let home = self.home;
        let machine = &self.machine;
        if node == MemberRole::Worker {
            home.remove(waiting::SKIP_DRAIN_FILE);
            self._local_disk = local_disk::prepare(home, machine)?;
        }
        waiting::clear_reason(home, node);
        home.remove(&format!("{}.ready", node.as_str()));
        let mut command =
            launch::background_command(home, machine, self.cli, node == MemberRole::Master || self.is_in_foreground)?;
        command.args(machine.arguments(home, node)?);
        command.env(supervised::SUPERVISED_VARIABLE, format!("{revision} {}", home.0.display()));
        // Use a separate process group so that Ctrl-C only reaches the supervisor, which stops the nodes in the right
        // order.
        #[cfg(unix)]
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let program = machine.program.display().to_string();
        let child = command.spawn().map_err(|source| ActionError::Spawn { program, source })?;
        self.add_child(ManagedProcess::from_role(node), child);
        Ok(())
    }

    fn add_child(&mut self, process: ManagedProcess, child: Child) {
        self.children.push((process, child));
        self.handle(SupervisorInput::Started(process));
    }

    fn finish(mut self) -> LabResult<()> {
        // Also wait for the child processes, because a node that just started may not have taken its lock yet.
        for (process, child) in &mut self.children {
            if *process != ManagedProcess::Standby {
                child.wait()?;
            }
        }
        lifetime::finish(self.home)
    }
}

/// Tells a process to stop, and waits until it has released its lock.
fn stop(home: &LabHome, process: ManagedProcess) {
    home.remove(&process.wanted_file());
    while home.is_running(process.name()) {
        thread::sleep(POLL_INTERVAL / 4);
        home.remove(&process.wanted_file());
    }
}

/// Marks the machine as down, and waits for its supervisor, allocations and nodes to stop.
pub fn shut_down(home: &LabHome, machine: MachineConfig) -> LabResult<()> {
    if let Err(error) = home.save(&MachineConfig { is_up: false, ..machine }) {
        // A full disk has no space for a new file, but the old one can be overwritten with text of the same length.
        let text = home.read(MachineConfig::FILE)?.replace(r#""is_up": true"#, r#""is_up":false"#);
        let file = File::options().write(true).open(home.path(MachineConfig::FILE));
        file.and_then(|mut file| file.write_all(text.as_bytes()).and(mutirao_os::sync_file(&file)))
            .map_err(|_| error)?;
    }
    autostart::remove(home);
    drop(home.wait_for_lock(SUPERVISOR)?);
    let released = slurm::release(home);
    for process in STOP_ORDER {
        stop(home, process);
    }
    released.map(drop)
}
