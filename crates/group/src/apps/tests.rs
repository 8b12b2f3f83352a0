//! Tests of a leader connected directly to its workers' instance runners. Processes start and exit instantly.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::{Effect, Identity, LinkId, Output, StateMachine};
use mutirao_wire::apps::{AppView, AppsQuery, InstanceState};
use mutirao_wire::cause::Cause;
use mutirao_wire::needs::{ResourceGrant, WorkerResources};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Command, LedgerEntry, LedgerItem, ServerId, decode};

use super::{AppScheduler, InstanceRunner, WorkerIncarnation, changes};
use crate::ledger::tests::TestLedger;
use crate::ledger::{LeaseClock, Ledger, LedgerApps};
use mutirao_state_machine::processes::{ProcessCommand, ProcessEvent, ProcessLaunch};

const STEP: Duration = Duration::from_millis(50);

struct AppTestWorker {
    runner: InstanceRunner,
    processes: BTreeMap<u64, ProcessLaunch>,
    checked: BTreeSet<u64>,
    is_partitioned: bool,
    /// A program that is missing only on this worker.
    missing_program: &'static str,
}

#[derive(Default)]
struct AppTestCluster {
    ledger: Ledger,
    clock: LeaseClock,
    scheduler: AppScheduler,
    /// The workers by name. The first letter of a name identifies the machine.
    workers: BTreeMap<&'static str, AppTestWorker>,
    now: Time,
    sessions: u64,
    starts: usize,
    /// The minimum number of listed instances and the maximum number of running ones since the last
    /// [`AppTestCluster::reset_stats`].
    extremes: (usize, usize),
}

impl AppTestCluster {
    /// Creates workers with one GPU each, and runs the app `web` with these settings.
    fn new(workers: &[&'static str], settings: &str) -> AppTestCluster {
        let mut cluster = AppTestCluster { ledger: TestLedger::founded().ledger, ..AppTestCluster::default() };
        cluster.clock.lead(&cluster.ledger, cluster.now);
        for name in workers.iter() {
            cluster.start(name);
        }
        cluster.change(&format!(r#""ACTION":"RUN","COMMAND":["one"],{settings}"#));
        cluster.advance(3);
        cluster.reset_stats();
        cluster
    }

    /// Starts or restarts a worker.
    fn start(&mut self, name: &'static str) {
        self.sessions += 1;
        let follows = self.workers.get(&name).map(|worker| worker.runner.report_template.session).into_iter().collect();
        let session = WorkerIncarnation { number: self.sessions, follows, machine: name.as_bytes()[0].into() };
        let identity = Identity { server_id: ServerId::new(name).unwrap(), name: name.to_owned() };
        let mut resources = WorkerResources::default();
        resources.named.add("gpu=1").unwrap();
        let mut runner = InstanceRunner::new(&identity, &session, (4, Some(&resources)), false);
        runner.start_reporting(LinkId(1), [10, 0, 0, name.as_bytes()[0]].into(), self.now);
        self.workers.insert(
            name,
            AppTestWorker {
                runner,
                processes: BTreeMap::new(),
                checked: BTreeSet::new(),
                is_partitioned: false,
                missing_program: "broken",
            },
        );
    }

    fn worker(&mut self, name: &'static str) -> &mut AppTestWorker {
        self.workers.get_mut(&name).unwrap()
    }

    fn change(&mut self, fields: &str) {
        let line = format!(r#"{{"TASK":"FLEET","NAME":"web",{fields}}}"#);
        let Body::AppChange(change) = decode(line.as_bytes()).unwrap().body else { panic!("{line}") };
        let record = changes::apply_change(self.ledger.apps(), &change).unwrap();
        self.commit(LedgerApps::set_record(change.name(), Some(&record)));
    }

    fn commit(&mut self, command: Command) {
        let entry =
            LedgerEntry { index: self.ledger.index() + 1, term: 1, what: LedgerItem::Command(Box::new(command)) };
        let applied = self.ledger.apply(&entry);
        self.clock.on_applied(&entry, &applied, self.now);
    }

    fn reset_stats(&mut self) {
        self.extremes = (usize::MAX, 0);
        self.starts = 0;
    }

    fn advance(&mut self, seconds: u64) {
        let until = self.now + Duration::from_secs(seconds);
        while self.now < until {
            self.now = self.now + STEP;
            for name in self.workers.keys().copied().collect::<Vec<_>>() {
                self.step(name);
            }
            for command in self.clock.due(self.now) {
                match &command {
                    Command::Expire { name, .. } if self.scheduler.should_extend_lease(name, &self.ledger) => {
                        self.clock.extend(name, self.now);
                    }
                    _ => self.commit(command),
                }
            }
            for command in self.scheduler.plan(&self.ledger, true, self.now) {
                self.commit(command);
            }
            let apps = self.ledger.apps();
            let listed = apps.records.keys().map(|name| apps.ready(name).len()).sum();
            self.extremes = (self.extremes.0.min(listed), self.extremes.1.max(self.running().len()));
        }
    }

    fn step(&mut self, name: &'static str) {
        let AppTestCluster { ledger, clock, scheduler, workers, now, starts, .. } = self;
        let AppTestWorker { runner, processes, checked, is_partitioned, missing_program } =
            workers.get_mut(&name).unwrap();
        runner.tick(*now);
        while let Some(effect) = runner.poll_effect() {
            let Effect::Output(Output::Send { message, .. }) = effect else { continue };
            let (Body::AppSync(sync), false) = (message.body, *is_partitioned) else { continue };
            let orders = scheduler.on_report(*sync, ledger, |it| clock.renew(&it.lease, it.grant, *now).is_ok(), *now);
            runner.on_orders(&message.id.unwrap(), orders, *now);
        }
        for (fence, needs) in runner.needs().iter() {
            runner.set_grant(*fence, ResourceGrant { needs: needs.clone(), ..ResourceGrant::default() }.into());
        }
        while let Some((process, order)) = runner.processes.pop_front() {
            match order {
                ProcessCommand::Start(launch) if ["broken", *missing_program].contains(&&*launch.spec.command[0]) => {
                    runner.on_process_event(
                        process,
                        ProcessEvent::Ended(Cause::Other, "no such file".to_owned()),
                        *now,
                    );
                }
                ProcessCommand::Start(launch) => {
                    *starts += 1;
                    processes.insert(process, *launch);
                    runner.on_process_event(process, ProcessEvent::Started(process as u16), *now);
                }
                ProcessCommand::Stop(_) => {
                    processes.remove(&process);
                    runner.on_process_event(process, ProcessEvent::Ended(Cause::Other, "stopped".to_owned()), *now);
                }
                // Like most servers, the process refuses the first health check.
                ProcessCommand::Check(..) if checked.insert(process) => {
                    runner.on_process_event(process, ProcessEvent::Checked(Err("refused".to_owned())), *now);
                }
                ProcessCommand::Check(..) => runner.on_process_event(process, ProcessEvent::Checked(Ok(())), *now),
                ProcessCommand::Extend(_) => {}
            }
        }
    }

    /// Lists the running processes as "worker program".
    fn running(&self) -> Vec<String> {
        let all = self.workers.iter().flat_map(|(name, it)| it.processes.values().map(move |launch| (name, launch)));
        all.map(|(name, launch)| format!("{name} {}", launch.spec.command[0])).collect()
    }

    fn view(&self) -> AppView {
        let query = AppsQuery { name: None, after: None };
        self.scheduler.view(&query, &self.ledger, self.now).services.remove(0)
    }

    /// For each instance, the worker that runs it, or the reason why it has no worker.
    fn placements(&self) -> Vec<String> {
        self.view().instances.into_iter().map(|it| it.worker.or(it.report.reason).unwrap()).collect()
    }
}

#[test]
fn instances_spread_over_machines_before_they_spread_over_the_workers_of_one() {
    let cluster = AppTestCluster::new(&["a1", "a2", "a3", "b", "c"], r#""COPIES":3"#);
    assert_eq!(cluster.placements(), ["a1", "b", "c"]);
    assert_eq!(cluster.view().warning, None);
    let cluster = AppTestCluster::new(&["a1", "a2"], r#""COPIES":2"#);
    assert_eq!(cluster.placements(), ["a1", "a2"]);
    assert!(cluster.view().warning.unwrap().contains("one machine"));
}

#[test]
fn instances_move_to_new_machines_one_at_a_time_and_overlap_only_if_they_keep_running() {
    for (keeps_running, extremes) in [(false, (2, 3)), (true, (3, 4))] {
        let mut cluster = AppTestCluster::new(&["a"], &format!(r#""COPIES":3,"KEEP_RUNNING":{keeps_running}"#));
        cluster.start("b");
        cluster.start("c");
        cluster.advance(60);
        assert_eq!(cluster.running(), ["a one", "b one", "c one"]);
        assert_eq!((cluster.extremes, cluster.starts), (extremes, 2));
    }
}

#[test]
fn a_worker_on_which_the_program_fails_is_tried_only_once() {
    for keeps_running in [false, true] {
        let mut cluster = AppTestCluster::new(&["a"], &format!(r#""COPIES":2,"KEEP_RUNNING":{keeps_running}"#));
        cluster.start("b");
        cluster.worker("b").missing_program = "one";
        cluster.advance(30);
        cluster.reset_stats();
        cluster.advance(60);
        assert_eq!(cluster.placements(), ["a", "a"]);
        assert_eq!((cluster.extremes, cluster.starts), ((2, 2), 0));
    }
}

#[test]
fn a_restarted_worker_gets_its_own_indexes_back_long_before_the_lease_ends() {
    let mut cluster = AppTestCluster::new(&["a", "b", "c"], r#""COPIES":5,"LEASE_MS":600000"#);
    let before = cluster.placements();
    cluster.start("b");
    cluster.start("a");
    cluster.advance(1);
    assert_eq!(cluster.running(), ["c one"], "the guards of the old instances get their second");
    cluster.advance(3);
    assert!(cluster.view().settled);
    assert_eq!(cluster.placements(), before);
}

#[test]
fn keep_running_instances_stay_listed_and_untouched_while_the_leader_gets_no_reports() {
    let mut cluster = AppTestCluster::new(&["a", "b", "c"], r#""COPIES":3,"KEEP_RUNNING":true"#);
    cluster.workers.values_mut().for_each(|worker| worker.is_partitioned = true);
    cluster.advance(90);
    for name in ["a", "b", "c"] {
        cluster.worker(name).is_partitioned = false;
        cluster.advance(1);
    }
    cluster.advance(30);
    assert_eq!((cluster.extremes, cluster.starts), ((3, 3), 0));
}

#[test]
fn an_instance_that_keeps_running_on_a_cut_off_worker_is_replaced_and_removed_afterwards() {
    let mut cluster = AppTestCluster::new(&["a", "b"], r#""COPIES":1,"KEEP_RUNNING":true"#);
    cluster.worker("a").is_partitioned = true;
    cluster.advance(30);
    assert_eq!(cluster.running(), ["a one", "b one"]);
    assert_eq!(cluster.placements(), ["b"]);
    cluster.worker("a").is_partitioned = false;
    cluster.advance(2);
    assert_eq!(cluster.running().len(), 2, "proxies get time to read the new list");
    cluster.advance(2);
    assert_eq!(cluster.running(), ["b one"]);
    assert_eq!(cluster.extremes.0, 1);
}

#[test]
fn an_app_that_keeps_running_can_be_stopped_while_a_worker_is_cut_off() {
    let mut cluster = AppTestCluster::new(&["a"], r#""KEEP_RUNNING":true"#);
    cluster.worker("a").is_partitioned = true;
    cluster.change(r#""ACTION":"STOP""#);
    cluster.advance(30);
    assert!(cluster.ledger.apps().records.is_empty());
    cluster.worker("a").is_partitioned = false;
    cluster.advance(5);
    assert_eq!(cluster.running(), [""; 0]);
}

#[test]
fn a_machine_has_one_instance_with_a_fixed_port_and_an_update_stops_it_first() {
    let mut cluster = AppTestCluster::new(&["a1", "a2", "b"], r#""COPIES":3,"PORT":8080"#);
    let placements = ["a1", "b", "no worker takes it: b is on a machine where another instance uses the port"];
    assert_eq!(cluster.placements(), placements);
    for (program, expected) in [("two", "two"), ("broken", "two")] {
        cluster.change(&format!(r#""ACTION":"UPDATE","COMMAND":["{program}"]"#));
        cluster.advance(30);
        assert_eq!(cluster.running(), [format!("a1 {expected}"), format!("b {expected}")]);
        assert!(!cluster.view().updating);
    }
    assert_eq!(cluster.extremes, (1, 2));
    cluster.worker("a1").runner.report_template.drained = true;
    cluster.advance(10);
    assert_eq!(cluster.running(), ["a2 two", "b two"]);
}

#[test]
fn an_instance_is_updated_in_its_place_if_no_worker_has_room_for_two() {
    let mut cluster = AppTestCluster::new(&["a", "b"], r#""COPIES":2,"NEEDS":["gpu"]"#);
    cluster.change(r#""ACTION":"UPDATE","COMMAND":["two"]"#);
    cluster.advance(30);
    assert_eq!(cluster.running(), ["a two", "b two"]);
    assert_eq!(cluster.extremes, (1, 2));
    cluster.change(r#""ACTION":"SCALE","COPIES":3"#);
    cluster.advance(1);
    assert!(cluster.placements()[2].ends_with("has allocated the required resources to other instances"));
}

#[test]
fn an_update_that_no_worker_can_run_leaves_the_instances_alone_and_says_why() {
    let mut cluster = AppTestCluster::new(&["a"], r#""COPIES":1"#);
    cluster.advance(1);
    cluster.change(r#""ACTION":"UPDATE","SLOTS":5"#);
    cluster.advance(30);
    assert_eq!((cluster.extremes, cluster.starts), ((1, 1), 0));
    let waiting = cluster.view().instances.remove(0).report;
    assert!(
        waiting.state == InstanceState::Pending && waiting.reason.unwrap().contains("a is missing a required resource")
    );
}

#[test]
fn an_instance_that_keeps_running_restarts_on_its_port_and_later_tells_why_it_failed() {
    let mut cluster = AppTestCluster::new(&["a"], r#""KEEP_RUNNING":true,"HEALTH":"/""#);
    let now = cluster.now;
    let worker = cluster.worker("a");
    let first = *worker.processes.keys().next().unwrap();
    worker.is_partitioned = true;
    worker.processes.clear();
    worker.runner.on_process_event(first, ProcessEvent::Ended(Cause::Other, "exit code 3".to_owned()), now);
    cluster.advance(30);
    assert_eq!(cluster.worker("a").processes.values().next().unwrap().former_port, Some(first as u16));
    cluster.worker("a").is_partitioned = false;
    cluster.advance(1);
    let report = cluster.view().instances.remove(0).report;
    assert_eq!((report.state, report.reason.as_deref()), (InstanceState::Ready, Some("exit code 3")));
}
