//! Drives the planner against simulated processes and files, on a virtual clock. The simulation checks the invariants
//! at every action.

use mutirao_sorted::SortedMap;
use proptest::prelude::*;

use super::Process::{Master, Standby, Worker};
use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// How long a process takes to get its lock, and to become ready.
const LOCKS_AFTER: Duration = Duration::from_millis(10);
const READY_AFTER: Duration = Duration::from_millis(60);

/// A node with this revision fails right after its start.
const BAD: &str = "bad";

struct Running {
    revision: String,
    started: Time,
    is_child: bool,
}

#[derive(Default)]
struct World {
    planner: Planner,
    now: Time,
    /// What `node up` has stored.
    configured: Vec<Process>,
    revision: String,
    is_down: bool,
    has_worker_ended: bool,
    upgrade_blocker: Option<String>,
    is_disk_full: bool,
    is_program_missing: bool,
    /// The `.wanted` files.
    wanted: SortedMap<Process, String>,
    running: SortedMap<Process, Running>,
    /// Exits of children that the planner has not heard of.
    exits: Vec<Input>,
    /// Until then, a poll reports a change.
    changes_until: Time,
    is_stopping: bool,
    history: Vec<(Time, Action)>,
}

impl World {
    fn new(configured: &[Process]) -> World {
        World { configured: configured.to_vec(), revision: "a".to_owned(), ..World::default() }
    }

    /// A machine whose processes have been running for a minute.
    fn settled(configured: &[Process]) -> World {
        let mut world = World::new(configured);
        world.run(60 * SECOND);
        world.history.clear();
        world
    }

    fn touch(&mut self) {
        self.changes_until = self.now + SECOND;
    }

    fn up(&mut self, revision: &str) {
        revision.clone_into(&mut self.revision);
        self.touch();
    }

    fn end(&mut self, process: Process, failure: Option<&str>) {
        if self.running.remove(&process).is_some_and(|running| running.is_child) {
            self.exits.push(Input::Exited { process, failure: failure.map(str::to_owned) });
        } else {
            // The real watch notices this within two seconds.
            self.changes_until = self.now + 2 * SECOND;
        }
    }

    fn replace_supervisor(&mut self) {
        self.planner = Planner::new(false);
        self.running.values_mut().for_each(|running| running.is_child = false);
        self.exits.clear();
        self.is_stopping = false;
        // A supervisor takes longer to start than its predecessor's last child takes to get its lock.
        self.now = self.now + LOCKS_AFTER;
        self.touch();
    }

    fn stop(&mut self, reason: StopReason) {
        self.is_stopping = true;
        self.planner.handle(Input::Stop(reason), self.now);
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            self.follow_wanted();
            while let Some(action) = self.planner.next_action(self.now) {
                self.history.push((self.now, action.clone()));
                if let Err(error) = self.carry_out(action) {
                    self.planner.handle(Input::Failed(error), self.now);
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

    fn follow_wanted(&mut self) {
        for process in STOP_ORDER {
            let Some(running) = self.running.get(&process) else { continue };
            if running.revision == BAD {
                self.end(process, Some("exit status: 2"));
            } else if self.wanted.get(&process) != Some(&running.revision) {
                self.end(process, None);
            }
        }
    }

    fn has_run_for(&self, process: Process, time: Duration) -> bool {
        self.running.get(&process).is_some_and(|running| self.now.since(running.started) >= time)
    }

    fn is_master_ready(&self) -> bool {
        self.has_run_for(Master, READY_AFTER) && self.running[&Master].revision == self.revision
    }

    fn observe(&self) -> Observation {
        let status = |process| NodeStatus {
            is_wanted: self.configured.contains(&process),
            is_running: self.has_run_for(process, LOCKS_AFTER),
            revision: self.revision.clone(),
        };
        Observation {
            master: status(Master),
            worker: status(Worker),
            is_master_ready: self.is_master_ready(),
            has_worker_ended: self.has_worker_ended,
            upgrade_blocker: self.upgrade_blocker.clone(),
            is_standby_wanted: self.configured.contains(&Standby),
            is_standby_running: self.has_run_for(Standby, LOCKS_AFTER),
        }
    }

    fn want(&mut self, process: Process, revision: String) -> Result<(), Error> {
        if self.wanted.get(&process) != Some(&revision) {
            // The real watch makes the supervisor observe again within two seconds, also after a failure.
            self.touch();
            if self.is_disk_full {
                return Err(Error::Files("the disk is full".into()));
            }
            self.wanted.insert(process, revision);
        }
        Ok(())
    }

    fn start(&mut self, process: Process, revision: String) {
        assert!(!self.is_stopping, "{process:?} starts after the stop");
        assert!(!self.running.contains_key(&process), "{process:?} runs twice");
        assert!(self.configured.contains(&process), "{process:?} is not configured");
        assert_eq!(self.wanted.get(&process), Some(&revision), "{process:?} would stop at once");
        self.running.insert(process, Running { revision, started: self.now, is_child: true });
        self.planner.handle(Input::Started(process), self.now);
        self.touch();
    }

    fn carry_out(&mut self, action: Action) -> Result<(), Error> {
        match action {
            Action::Poll => {
                for exit in mem::take(&mut self.exits) {
                    self.planner.handle(exit, self.now);
                }
                self.planner.handle(Input::Polled { has_changed: self.now <= self.changes_until }, self.now);
            }
            Action::Observe if self.is_down => self.stop(StopReason::Down),
            Action::Observe => self.planner.handle(Input::Observed(self.observe()), self.now),
            Action::Want { node, revision } => {
                let process = Process::of(node);
                assert!(process == Master || !self.configured.contains(&Master) || self.is_master_ready());
                assert!(self.upgrade_blocker.is_none() || !self.has_run_for(process, LOCKS_AFTER));
                self.want(process, revision)?;
            }
            Action::StartNode { .. } if self.is_program_missing => {
                return Err(Error::Spawn { program: "mutirao".to_owned(), source: io::Error::other("it is gone") });
            }
            Action::StartNode { node, revision } => {
                assert!(node == Role::Master || !self.has_worker_ended);
                self.start(Process::of(node), revision);
            }
            Action::StartStandby => {
                self.want(Standby, String::new())?;
                self.start(Standby, String::new());
            }
            Action::Dismiss(process) => _ = self.wanted.remove(&process),
            Action::Stop(process) => {
                assert!(process != Master || !self.running.contains_key(&Worker), "the master stops first");
                self.wanted.remove(&process);
                self.end(process, None);
            }
            Action::Exit => assert!(self.running.is_empty()),
            _ => {}
        }
        Ok(())
    }

    fn actions(&self) -> Vec<Action> {
        self.history.iter().map(|(_, action)| action.clone()).collect()
    }

    fn times(&self, is_meant: impl Fn(&Action) -> bool) -> Vec<Time> {
        self.history.iter().filter(|(_, action)| is_meant(action)).map(|(time, _)| *time).collect()
    }

    fn starts(&self, meant: Role) -> Vec<Time> {
        self.times(|action| matches!(action, Action::StartNode { node, .. } if *node == meant))
    }

    fn log(&self) -> Vec<String> {
        let line = |action| if let Action::Log(line) = action { Some(line) } else { None };
        self.actions().into_iter().filter_map(line).collect()
    }

    fn revisions(&self) -> Vec<(Process, &str)> {
        self.running.iter().map(|(process, running)| (*process, running.revision.as_str())).collect()
    }
}

fn gaps_in_millis(times: &[Time]) -> Vec<u128> {
    times.windows(2).map(|pair| pair[1].since(pair[0]).as_millis()).collect()
}

#[test]
fn the_worker_starts_as_soon_as_its_master_is_ready() {
    let mut world = World::new(&[Master, Worker]);
    world.run(SECOND);
    assert_eq!(world.starts(Role::Master), [Time::ZERO]);
    assert_eq!(world.starts(Role::Worker), [Time::ZERO + Duration::from_millis(75)]);
}

#[test]
fn an_idle_supervisor_only_polls_twice_a_second() {
    let mut world = World::settled(&[Master, Worker]);
    world.run(10 * SECOND);
    assert_eq!(world.actions(), vec![Action::Poll; 20]);
}

#[test]
fn a_failing_node_restarts_with_backoff_and_a_new_revision_starts_at_once() {
    let mut world = World::new(&[Worker]);
    world.up(BAD);
    world.run(35 * SECOND);
    assert_eq!(gaps_in_millis(&world.starts(Role::Worker)), [400, 800, 1600, 3200, 6400, 10_000, 10_000]);
    let failure =
        Action::RecordFailure { node: Role::Worker, revision: BAD.to_owned(), status: "exit status: 2".to_owned() };
    assert_eq!(world.times(|action| *action == failure).len(), 8);
    world.up("b");
    world.run(POLL);
    assert_eq!(world.revisions(), [(Worker, "b")]);
}

#[test]
fn a_long_run_resets_the_backoff() {
    for (uptime, restarts_at_once) in [(5 * SECOND, false), (STABLE_AFTER + SECOND, true)] {
        let mut world = World::new(&[Worker]);
        world.up(BAD);
        world.run(35 * SECOND);
        world.up("b");
        world.run(uptime);
        world.end(Worker, Some("signal: 9"));
        world.run(SECOND);
        world.end(Worker, Some("signal: 9"));
        world.run(SECOND);
        assert_eq!(world.running.contains_key(&Worker), restarts_at_once, "{uptime:?}");
    }
}

#[test]
fn options_that_the_master_fails_with_never_reach_the_worker() {
    let mut world = World::settled(&[Master, Worker]);
    world.up(BAD);
    world.run(30 * SECOND);
    assert_eq!(world.wanted[&Worker], "a");
    world.up("a");
    world.run(SECOND);
    assert_eq!(world.revisions(), [(Master, "a"), (Worker, "a")]);
    assert_eq!(world.starts(Role::Worker), []);
}

#[test]
fn a_new_supervisor_adopts_running_nodes_and_restarts_them_after_a_crash() {
    let mut world = World::settled(&[Master, Worker]);
    world.replace_supervisor();
    world.run(10 * SECOND);
    world.end(Worker, Some("signal: 9"));
    world.run(SECOND);
    assert_eq!([Role::Master, Role::Worker].map(|node| world.starts(node).len()), [0, 1]);
}

#[test]
fn a_busy_worker_of_an_older_release_postpones_the_upgrade_of_both_nodes() {
    let mut world = World::settled(&[Master, Worker]);
    world.upgrade_blocker = Some("It runs a job.".to_owned());
    world.up("b");
    world.changes_until = Time::FAR;
    world.run(4 * SECOND);
    assert_eq!(world.revisions(), [(Master, "a"), (Worker, "a")]);
    let notes = world.times(|action| matches!(action, Action::Postpone { node: Role::Worker, .. }));
    assert_eq!(gaps_in_millis(&notes), [1000; 3]);
    world.upgrade_blocker = None;
    world.run(3 * SECOND);
    assert_eq!(world.revisions(), [(Master, "b"), (Worker, "b")]);
}

#[test]
fn a_worker_at_the_end_of_its_lifetime_stays_down() {
    let mut world = World::settled(&[Master, Worker]);
    world.has_worker_ended = true;
    world.end(Worker, None);
    world.run(30 * SECOND);
    assert_eq!(world.revisions(), [(Master, "a")]);
    assert_eq!(world.times(|action| matches!(action, Action::RecordFailure { .. })), []);
}

#[test]
fn a_standby_replaces_the_worker_of_a_machine_that_becomes_a_login_node() {
    let mut world = World::settled(&[Worker]);
    world.configured = vec![Standby];
    world.touch();
    world.run(5 * SECOND);
    assert_eq!(world.revisions(), [(Standby, "")]);
    world.history.clear();
    world.run(SECOND);
    assert_eq!(world.actions(), [Action::Poll, Action::Poll]);
}

#[test]
fn a_lasting_error_is_logged_once_and_retried_until_it_ends() {
    let mut world = World { is_disk_full: true, is_program_missing: true, ..World::new(&[Worker]) };
    world.run(10 * SECOND);
    assert_eq!(world.starts(Role::Worker), []);
    world.is_disk_full = false;
    world.run(10 * SECOND);
    world.is_program_missing = false;
    world.run(POLL);
    assert_eq!(world.log(), ["the disk is full; trying again", "cannot start mutirao: it is gone; trying again"]);
    assert_eq!(world.revisions(), [(Worker, "a")]);
}

#[test]
fn a_system_shutdown_interrupts_jobs_and_keeps_allocations() {
    use Action::{Hurry, ReleaseAllocations};

    for (is_in_foreground, reason, first) in [
        (false, StopReason::Signal { is_down: false }, vec![Hurry]),
        (false, StopReason::Signal { is_down: true }, vec![Hurry, ReleaseAllocations]),
        (false, StopReason::Down, vec![ReleaseAllocations]),
        (false, StopReason::WorkerEnded, vec![]),
        (true, StopReason::Signal { is_down: false }, vec![ReleaseAllocations]),
    ] {
        let mut world = World::settled(&[Master, Worker]);
        world.planner.is_in_foreground = is_in_foreground;
        world.stop(reason);
        world.run(10 * SECOND);
        let rest = vec![Action::Stop(Standby), Action::Stop(Worker), Action::Stop(Master), Action::Exit];
        assert_eq!(world.actions(), [first, rest].concat(), "{reason:?}");
    }
}

const CONFIGURATIONS: [&[Process]; 4] = [&[Master, Worker], &[Worker], &[Master], &[Standby]];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn the_invariants_hold_through_any_faults_and_the_machine_recovers(
        events in prop::collection::vec((0..10, 0..12_usize, 0..1500_u64), 0..40),
    ) {
        let mut world = World::new(&[Master, Worker]);
        for (event, choice, millis) in events {
            match event {
                0 => world.up(["a", "b", BAD][choice % 3]),
                1 => world.configured = CONFIGURATIONS[choice % 4].to_vec(),
                2 | 3 => world.end(STOP_ORDER[choice % 3], Some("signal: 9")),
                4 => world.replace_supervisor(),
                5 => world.is_disk_full = choice < 4,
                6 => world.is_program_missing = choice < 4,
                7 => world.upgrade_blocker = (choice < 4).then(String::new),
                8 => world.has_worker_ended = choice < 4,
                _ => world.stop(StopReason::Signal { is_down: false }),
            }
            world.touch();
            world.run(Duration::from_millis(millis));
        }
        if world.is_stopping {
            prop_assert!(world.running.is_empty());
            world.replace_supervisor();
        }
        world.is_disk_full = false;
        world.is_program_missing = false;
        world.upgrade_blocker = None;
        world.has_worker_ended = false;
        world.up("c");
        world.run(15 * SECOND);
        let expected = |process: &Process| (*process, if *process == Standby { "" } else { "c" });
        prop_assert_eq!(world.revisions(), Vec::from_iter(world.configured.iter().map(expected)));

        world.is_down = true;
        world.touch();
        world.run(SECOND);
        prop_assert_eq!(world.actions().pop(), Some(Action::Exit));
    }
}
