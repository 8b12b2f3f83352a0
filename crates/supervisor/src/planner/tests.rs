//! Drives the planner against simulated processes and files, on a virtual clock. The simulation checks the invariants
//! at every action.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::ManagedProcess::{Master, Standby, Worker};
use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// How long a simulated process takes to acquire its lock and to become ready.
const LOCK_DELAY: Duration = Duration::from_millis(10);
const READY_DELAY: Duration = Duration::from_millis(60);

/// A node with this revision fails immediately after starting.
const BAD_REVISION: &str = "bad";

struct FakeProcess {
    revision: String,
    started: Time,
    is_child: bool,
}

#[derive(Default)]
struct SupervisorSim {
    planner: SupervisorPlanner,
    now: Time,
    /// The processes configured by `mutirao up`.
    configured: Vec<ManagedProcess>,
    revision: String,
    is_down: bool,
    has_worker_ended: bool,
    is_disk_full: bool,
    is_program_missing: bool,
    /// The `.wanted` files.
    wanted: BTreeMap<ManagedProcess, String>,
    running: BTreeMap<ManagedProcess, FakeProcess>,
    /// Child exits that have not been reported to the planner yet.
    exits: Vec<SupervisorInput>,
    /// Polls report a change until this time.
    changes_until: Time,
    is_stopping: bool,
    history: Vec<(Time, SupervisorAction)>,
}

impl SupervisorSim {
    fn new(configured: &[ManagedProcess]) -> SupervisorSim {
        SupervisorSim { configured: configured.to_vec(), revision: "a".to_owned(), ..SupervisorSim::default() }
    }

    /// Creates a simulation whose processes have been running for a minute.
    fn settled(configured: &[ManagedProcess]) -> SupervisorSim {
        let mut sim = SupervisorSim::new(configured);
        sim.run(60 * SECOND);
        sim.history.clear();
        sim
    }

    fn touch(&mut self) {
        self.changes_until = self.now + SECOND;
    }

    fn up(&mut self, revision: &str) {
        revision.clone_into(&mut self.revision);
        self.touch();
    }

    fn exit_process(&mut self, process: ManagedProcess, failure: Option<&str>) {
        if self.running.remove(&process).is_some_and(|running| running.is_child) {
            self.exits.push(SupervisorInput::Exited { process, failure: failure.map(str::to_owned) });
        } else {
            // The supervisor gets no exit status for a process that is not its child. Imitate the real `FileWatch`,
            // which makes it reread the files within two seconds.
            self.changes_until = self.now + 2 * SECOND;
        }
    }

    fn replace_supervisor(&mut self) {
        self.planner = SupervisorPlanner::new(false);
        self.running.values_mut().for_each(|running| running.is_child = false);
        self.exits.clear();
        self.is_stopping = false;
        // Starting a supervisor takes long enough for the previous supervisor's last child to acquire its lock.
        self.now = self.now + LOCK_DELAY;
        self.touch();
    }

    fn stop(&mut self, reason: StopReason) {
        self.is_stopping = true;
        self.planner.handle(SupervisorInput::Stop(reason), self.now);
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            self.apply_wanted_files();
            while let Some(action) = self.planner.next_action(self.now) {
                self.history.push((self.now, action.clone()));
                if let Err(error) = self.execute(action) {
                    self.planner.handle(SupervisorInput::Failed(error), self.now);
                }
            }
            let deadline = self.planner.deadline();
            assert!(deadline > self.now, "something is still due");
            assert!(self.is_stopping || deadline <= self.now + SECOND, "the supervisor stops polling");
            self.now = deadline.min(end);
            if deadline > end {
                return;
            }
        }
    }

    fn apply_wanted_files(&mut self) {
        for process in STOP_ORDER {
            let Some(running) = self.running.get(&process) else { continue };
            if running.revision == BAD_REVISION {
                self.exit_process(process, Some("exit status: 2"));
            } else if self.wanted.get(&process) != Some(&running.revision) {
                self.exit_process(process, None);
            }
        }
    }

    fn has_run_for(&self, process: ManagedProcess, time: Duration) -> bool {
        self.running.get(&process).is_some_and(|running| self.now.since(running.started) >= time)
    }

    fn is_master_ready(&self) -> bool {
        self.has_run_for(Master, READY_DELAY) && self.running[&Master].revision == self.revision
    }

    fn observe(&self) -> MachineStatus {
        let status = |process| NodeStatus {
            is_wanted: self.configured.contains(&process),
            is_running: self.has_run_for(process, LOCK_DELAY),
            revision: self.revision.clone(),
        };
        MachineStatus {
            master: status(Master),
            worker: status(Worker),
            is_master_ready: self.is_master_ready(),
            has_worker_ended: self.has_worker_ended,
            is_standby_wanted: self.configured.contains(&Standby),
            is_standby_running: self.has_run_for(Standby, LOCK_DELAY),
        }
    }

    fn write_wanted(&mut self, process: ManagedProcess, revision: String) -> Result<(), ActionError> {
        if self.wanted.get(&process) != Some(&revision) {
            // The real `FileWatch` triggers another observation within two seconds, even if the write fails.
            self.touch();
            if self.is_disk_full {
                return Err(ActionError::Files("the disk is full".into()));
            }
            self.wanted.insert(process, revision);
        }
        Ok(())
    }

    fn start(&mut self, process: ManagedProcess, revision: String) {
        assert!(!self.is_stopping, "{process:?} starts after the stop");
        assert!(!self.running.contains_key(&process), "{process:?} runs twice");
        assert!(self.configured.contains(&process), "{process:?} is not configured");
        assert_eq!(self.wanted.get(&process), Some(&revision), "{process:?} would stop at once");
        self.running.insert(process, FakeProcess { revision, started: self.now, is_child: true });
        self.planner.handle(SupervisorInput::Started(process), self.now);
        self.touch();
    }

    fn execute(&mut self, action: SupervisorAction) -> Result<(), ActionError> {
        match action {
            SupervisorAction::Poll => {
                for exit in mem::take(&mut self.exits) {
                    self.planner.handle(exit, self.now);
                }
                self.planner.handle(SupervisorInput::Polled { has_changed: self.now <= self.changes_until }, self.now);
            }
            SupervisorAction::Observe if self.is_down => self.stop(StopReason::Down),
            SupervisorAction::Observe => self.planner.handle(SupervisorInput::Observed(self.observe()), self.now),
            SupervisorAction::SetRevision { node, revision } => {
                let process = ManagedProcess::from_role(node);
                assert!(process == Master || !self.configured.contains(&Master) || self.is_master_ready());
                self.write_wanted(process, revision)?;
            }
            SupervisorAction::StartNode { .. } if self.is_program_missing => {
                return Err(ActionError::Spawn {
                    program: "mutirao".to_owned(),
                    source: io::Error::other("it is gone"),
                });
            }
            SupervisorAction::StartNode { node, revision } => {
                assert!(node == MemberRole::Master || !self.has_worker_ended);
                self.start(ManagedProcess::from_role(node), revision);
            }
            SupervisorAction::StartStandby => {
                self.write_wanted(Standby, String::new())?;
                self.start(Standby, String::new());
            }
            SupervisorAction::RequestStop(process) => _ = self.wanted.remove(&process),
            SupervisorAction::Stop(process) => {
                assert!(process != Master || !self.running.contains_key(&Worker), "the master stops first");
                self.wanted.remove(&process);
                self.exit_process(process, None);
            }
            SupervisorAction::Exit => assert!(self.running.is_empty()),
            _ => {}
        }
        Ok(())
    }

    fn actions(&self) -> Vec<SupervisorAction> {
        self.history.iter().map(|(_, action)| action.clone()).collect()
    }

    fn times(&self, filter: impl Fn(&SupervisorAction) -> bool) -> Vec<Time> {
        self.history.iter().filter(|(_, action)| filter(action)).map(|(time, _)| *time).collect()
    }

    fn starts(&self, role: MemberRole) -> Vec<Time> {
        self.times(|action| matches!(action, SupervisorAction::StartNode { node, .. } if *node == role))
    }

    fn log(&self) -> Vec<String> {
        let line = |action| if let SupervisorAction::Log(line) = action { Some(line) } else { None };
        self.actions().into_iter().filter_map(line).collect()
    }

    fn revisions(&self) -> Vec<(ManagedProcess, &str)> {
        self.running.iter().map(|(process, running)| (*process, running.revision.as_str())).collect()
    }
}

fn gaps_in_millis(times: &[Time]) -> Vec<u128> {
    times.windows(2).map(|pair| pair[1].since(pair[0]).as_millis()).collect()
}

#[test]
fn the_worker_starts_as_soon_as_its_master_is_ready() {
    let mut sim = SupervisorSim::new(&[Master, Worker]);
    sim.run(SECOND);
    assert_eq!(sim.starts(MemberRole::Master), [Time::ZERO]);
    assert_eq!(sim.starts(MemberRole::Worker), [Time::ZERO + Duration::from_millis(75)]);
}

#[test]
fn an_idle_supervisor_only_polls_twice_a_second() {
    let mut sim = SupervisorSim::settled(&[Master, Worker]);
    sim.run(10 * SECOND);
    assert_eq!(sim.actions(), vec![SupervisorAction::Poll; 20]);
}

#[test]
fn a_failing_node_restarts_with_backoff_and_a_new_revision_starts_at_once() {
    let mut sim = SupervisorSim::new(&[Worker]);
    sim.up(BAD_REVISION);
    sim.run(35 * SECOND);
    assert_eq!(gaps_in_millis(&sim.starts(MemberRole::Worker)), [400, 800, 1600, 3200, 6400, 10_000, 10_000]);
    let failure = SupervisorAction::RecordFailure {
        node: MemberRole::Worker,
        revision: BAD_REVISION.to_owned(),
        status: "exit status: 2".to_owned(),
    };
    assert_eq!(sim.times(|action| *action == failure).len(), 8);
    sim.up("b");
    sim.run(POLL_INTERVAL);
    assert_eq!(sim.revisions(), [(Worker, "b")]);
}

#[test]
fn a_long_run_resets_the_backoff() {
    for (uptime, restarts_at_once) in [(5 * SECOND, false), (STABLE_AFTER + SECOND, true)] {
        let mut sim = SupervisorSim::new(&[Worker]);
        sim.up(BAD_REVISION);
        sim.run(35 * SECOND);
        sim.up("b");
        sim.run(uptime);
        sim.exit_process(Worker, Some("signal: 9"));
        sim.run(SECOND);
        sim.exit_process(Worker, Some("signal: 9"));
        sim.run(SECOND);
        assert_eq!(sim.running.contains_key(&Worker), restarts_at_once, "{uptime:?}");
    }
}

#[test]
fn options_that_the_master_fails_with_never_reach_the_worker() {
    let mut sim = SupervisorSim::settled(&[Master, Worker]);
    sim.up(BAD_REVISION);
    sim.run(30 * SECOND);
    assert_eq!(sim.wanted[&Worker], "a");
    sim.up("a");
    sim.run(SECOND);
    assert_eq!(sim.revisions(), [(Master, "a"), (Worker, "a")]);
    assert_eq!(sim.starts(MemberRole::Worker), []);
}

#[test]
fn a_new_supervisor_adopts_running_nodes_and_restarts_them_after_a_crash() {
    let mut sim = SupervisorSim::settled(&[Master, Worker]);
    sim.replace_supervisor();
    sim.run(10 * SECOND);
    sim.exit_process(Worker, Some("signal: 9"));
    sim.run(SECOND);
    assert_eq!([MemberRole::Master, MemberRole::Worker].map(|node| sim.starts(node).len()), [0, 1]);
}

#[test]
fn a_worker_at_the_end_of_its_lifetime_stays_down() {
    let mut sim = SupervisorSim::settled(&[Master, Worker]);
    sim.has_worker_ended = true;
    sim.exit_process(Worker, None);
    sim.run(30 * SECOND);
    assert_eq!(sim.revisions(), [(Master, "a")]);
    assert_eq!(sim.times(|action| matches!(action, SupervisorAction::RecordFailure { .. })), []);
}

#[test]
fn a_standby_replaces_the_worker_of_a_machine_that_becomes_a_login_node() {
    let mut sim = SupervisorSim::settled(&[Worker]);
    sim.configured = vec![Standby];
    sim.touch();
    sim.run(5 * SECOND);
    assert_eq!(sim.revisions(), [(Standby, "")]);
    sim.history.clear();
    sim.run(SECOND);
    assert_eq!(sim.actions(), [SupervisorAction::Poll, SupervisorAction::Poll]);
}

#[test]
fn a_persistent_error_is_logged_once_and_retried_until_it_clears() {
    let mut sim = SupervisorSim { is_disk_full: true, is_program_missing: true, ..SupervisorSim::new(&[Worker]) };
    sim.run(10 * SECOND);
    assert_eq!(sim.starts(MemberRole::Worker), []);
    sim.is_disk_full = false;
    sim.run(10 * SECOND);
    sim.is_program_missing = false;
    sim.run(POLL_INTERVAL);
    assert_eq!(sim.log(), ["the disk is full; trying again", "cannot start mutirao: it is gone; trying again"]);
    assert_eq!(sim.revisions(), [(Worker, "a")]);
}

#[test]
fn a_system_shutdown_interrupts_jobs_and_keeps_allocations() {
    use SupervisorAction::{ReleaseAllocations, SkipDrain};

    for (is_in_foreground, reason, first) in [
        (false, StopReason::Signal { is_down: false }, vec![SkipDrain]),
        (false, StopReason::Signal { is_down: true }, vec![SkipDrain, ReleaseAllocations]),
        (false, StopReason::Down, vec![ReleaseAllocations]),
        (false, StopReason::WorkerEnded, vec![]),
        (true, StopReason::Signal { is_down: false }, vec![ReleaseAllocations]),
    ] {
        let mut sim = SupervisorSim::settled(&[Master, Worker]);
        sim.planner.is_in_foreground = is_in_foreground;
        sim.stop(reason);
        sim.run(10 * SECOND);
        let rest = vec![
            SupervisorAction::Stop(Standby),
            SupervisorAction::Stop(Worker),
            SupervisorAction::Stop(Master),
            SupervisorAction::Exit,
        ];
        assert_eq!(sim.actions(), [first, rest].concat(), "{reason:?}");
    }
}

const CONFIGURATIONS: [&[ManagedProcess]; 4] = [&[Master, Worker], &[Worker], &[Master], &[Standby]];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn the_invariants_hold_through_any_faults_and_the_machine_recovers(
        events in prop::collection::vec((0..9, 0..12_usize, 0..1500_u64), 0..40),
    ) {
        let mut sim = SupervisorSim::new(&[Master, Worker]);
        for (event, choice, millis) in events {
            match event {
                0 => sim.up(["a", "b", BAD_REVISION][choice % 3]),
                1 => sim.configured = CONFIGURATIONS[choice % 4].to_vec(),
                2 | 3 => sim.exit_process(STOP_ORDER[choice % 3], Some("signal: 9")),
                4 => sim.replace_supervisor(),
                5 => sim.is_disk_full = choice < 4,
                6 => sim.is_program_missing = choice < 4,
                7 => sim.has_worker_ended = choice < 4,
                _ => sim.stop(StopReason::Signal { is_down: false }),
            }
            sim.touch();
            sim.run(Duration::from_millis(millis));
        }
        if sim.is_stopping {
            prop_assert!(sim.running.is_empty());
            sim.replace_supervisor();
        }
        sim.is_disk_full = false;
        sim.is_program_missing = false;
        sim.has_worker_ended = false;
        sim.up("c");
        sim.run(15 * SECOND);
        let expected = |process: &ManagedProcess| (*process, if *process == Standby { "" } else { "c" });
        prop_assert_eq!(sim.revisions(), Vec::from_iter(sim.configured.iter().map(expected)));

        sim.is_down = true;
        sim.touch();
        sim.run(SECOND);
        prop_assert_eq!(sim.actions().pop(), Some(SupervisorAction::Exit));
    }
}
