//! A leader and the keepers of its workers, joined directly. Processes start and end at once.

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::{Effect, Identity, LinkId, Output, StateMachine};
use mutirao_wire::apps::{AppView, AppsQuery, InstanceState};
use mutirao_wire::cause::Cause;
use mutirao_wire::needs::{Allotment, Stock};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Command, LedgerEntry, LedgerItem, ServerId, decode, literal};

use super::{Keeper, Launch, ProcessNews, ProcessOrder, Scheduler, Session, changes};
use crate::ledger::tests::Log;
use crate::ledger::{Apps, LeaseClock, Ledger};

const STEP: Duration = Duration::from_millis(50);

struct Worker {
    keeper: Keeper,
    processes: SortedMap<u64, Launch>,
    checked: SortedSet<u64>,
    is_cut_off: bool,
    /// A program that exists everywhere but here.
    lacks: &'static str,
}

#[derive(Default)]
struct Lab {
    ledger: Ledger,
    clock: LeaseClock,
    scheduler: Scheduler,
    /// By name. The first letter of a name is its machine.
    workers: SortedMap<&'static str, Worker>,
    now: Time,
    sessions: u64,
    starts: usize,
    /// The fewest listed and the most running instances since the last [`Lab::watch`].
    extremes: (usize, usize),
}

impl Lab {
    /// Workers with one GPU each, and the app `web` with these settings.
    fn new(workers: &[&'static str], settings: &str) -> Lab {
        let mut lab = Lab { ledger: Log::founded().ledger, ..Lab::default() };
        lab.clock.lead(&lab.ledger, lab.now);
        for name in workers.iter() {
            lab.start(name);
        }
        lab.change(&format!(r#""ACTION":"RUN","COMMAND":["one"],{settings}"#));
        lab.pass(3);
        lab.watch();
        lab
    }

    /// Starts a worker, or starts it again.
    fn start(&mut self, name: &'static str) {
        self.sessions += 1;
        let follows = self.workers.get(&name).map(|worker| worker.keeper.own.session).into_iter().collect();
        let session = Session { number: self.sessions, follows, machine: name.as_bytes()[0].into() };
        let identity = Identity { server_id: ServerId::new(name).unwrap(), name: name.to_owned() };
        let mut stock = Stock::default();
        stock.named.add("gpu=1").unwrap();
        let mut keeper = Keeper::new(&identity, &session, (4, Some(&stock)), false);
        keeper.invited(LinkId(1), [10, 0, 0, name.as_bytes()[0]].into(), self.now);
        self.workers.insert(
            name,
            Worker {
                keeper,
                processes: SortedMap::new(),
                checked: SortedSet::new(),
                is_cut_off: false,
                lacks: "broken",
            },
        );
    }

    fn worker(&mut self, name: &'static str) -> &mut Worker {
        self.workers.get_mut(&name).unwrap()
    }

    fn change(&mut self, fields: &str) {
        let line = format!(r#"{{"TASK":"FLEET","NAME":"web",{fields}}}"#);
        let Body::FleetChange(change) = decode(line.as_bytes()).unwrap().body else { panic!("{line}") };
        let record = changes::changed(self.ledger.apps(), &change).unwrap();
        self.commit(Apps::set_record(change.name(), Some(&record)));
    }

    fn commit(&mut self, command: Command) {
        let entry =
            LedgerEntry { index: self.ledger.index() + 1, term: 1, what: LedgerItem::Command(Box::new(command)) };
        let applied = self.ledger.apply(&entry);
        self.clock.applied(&entry, &applied, self.now);
    }

    fn watch(&mut self) {
        self.extremes = (usize::MAX, 0);
        self.starts = 0;
    }

    fn pass(&mut self, seconds: u64) {
        let until = self.now + Duration::from_secs(seconds);
        while self.now < until {
            self.now = self.now + STEP;
            for name in self.workers.keys().copied().collect::<Vec<_>>() {
                self.step(name);
            }
            for command in self.clock.due(self.now) {
                match &command {
                    Command::Expire { name, .. } if self.scheduler.keeps(name, &self.ledger) => {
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
        let Lab { ledger, clock, scheduler, workers, now, starts, .. } = self;
        let Worker { keeper, processes, checked, is_cut_off, lacks } = workers.get_mut(&name).unwrap();
        keeper.tick(*now);
        while let Some(effect) = keeper.poll_effect() {
            let Effect::Output(Output::Send { message, .. }) = effect else { continue };
            let (Body::FleetSync(said), false) = (message.body, *is_cut_off) else { continue };
            let orders = scheduler.report(*said, ledger, |it| clock.renewed(&it.lease, it.grant, *now).is_ok(), *now);
            keeper.answered(&message.id.unwrap(), orders, *now);
        }
        for (fence, needs) in keeper.needs().iter() {
            keeper.allotted(*fence, Allotment { needs: needs.clone(), ..Allotment::default() }.into());
        }
        while let Some((process, order)) = keeper.processes.pop_front() {
            match order {
                ProcessOrder::Start(launch) if ["broken", *lacks].contains(&&*launch.spec.command[0]) => {
                    keeper.heard(process, ProcessNews::Ended(Cause::Other, "no such file".to_owned()), *now);
                }
                ProcessOrder::Start(launch) => {
                    *starts += 1;
                    processes.insert(process, *launch);
                    keeper.heard(process, ProcessNews::Started(process as u16), *now);
                }
                ProcessOrder::Stop(_) => {
                    processes.remove(&process);
                    keeper.heard(process, ProcessNews::Ended(Cause::Other, "stopped".to_owned()), *now);
                }
                // Like most servers, it refuses the first check.
                ProcessOrder::Check(..) if checked.insert(process) => {
                    keeper.heard(process, ProcessNews::Checked(Err("refused".to_owned())), *now);
                }
                ProcessOrder::Check(..) => keeper.heard(process, ProcessNews::Checked(Ok(())), *now),
                ProcessOrder::Extend(_) => {}
            }
        }
    }

    /// Each process as its worker and its program.
    fn running(&self) -> Vec<String> {
        let all = self.workers.iter().flat_map(|(name, it)| it.processes.values().map(move |launch| (name, launch)));
        all.map(|(name, launch)| format!("{name} {}", launch.spec.command[0])).collect()
    }

    fn view(&self) -> AppView {
        let query = literal!(AppsQuery { name: None, after: None });
        self.scheduler.view(&query, &self.ledger, self.now).services.remove(0)
    }

    /// The worker of each index.
    fn places(&self) -> Vec<String> {
        self.view().instances.into_iter().map(|it| it.worker.or(it.report.reason).unwrap()).collect()
    }
}

#[test]
fn instances_spread_over_machines_before_they_spread_over_the_workers_of_one() {
    let lab = Lab::new(&["a1", "a2", "a3", "b", "c"], r#""COPIES":3"#);
    assert_eq!(lab.places(), ["a1", "b", "c"]);
    assert_eq!(lab.view().warning, None);
    let lab = Lab::new(&["a1", "a2"], r#""COPIES":2"#);
    assert_eq!(lab.places(), ["a1", "a2"]);
    assert!(lab.view().warning.unwrap().contains("one machine"));
}

#[test]
fn instances_move_to_new_machines_one_at_a_time_and_overlap_only_if_they_keep_running() {
    for (keeps_running, extremes) in [(false, (2, 3)), (true, (3, 4))] {
        let mut lab = Lab::new(&["a"], &format!(r#""COPIES":3,"KEEP_RUNNING":{keeps_running}"#));
        lab.start("b");
        lab.start("c");
        lab.pass(60);
        assert_eq!(lab.running(), ["a one", "b one", "c one"]);
        assert_eq!((lab.extremes, lab.starts), (extremes, 2));
    }
}

#[test]
fn a_worker_on_which_the_program_fails_is_tried_only_once() {
    for keeps_running in [false, true] {
        let mut lab = Lab::new(&["a"], &format!(r#""COPIES":2,"KEEP_RUNNING":{keeps_running}"#));
        lab.start("b");
        lab.worker("b").lacks = "one";
        lab.pass(30);
        lab.watch();
        lab.pass(60);
        assert_eq!(lab.places(), ["a", "a"]);
        assert_eq!((lab.extremes, lab.starts), ((2, 2), 0));
    }
}

#[test]
fn a_restarted_worker_gets_its_own_indexes_back_long_before_the_lease_ends() {
    let mut lab = Lab::new(&["a", "b", "c"], r#""COPIES":5,"LEASE_MS":600000"#);
    let before = lab.places();
    lab.start("b");
    lab.start("a");
    lab.pass(1);
    assert_eq!(lab.running(), ["c one"], "the guards of the old instances get their second");
    lab.pass(3);
    assert!(lab.view().settled);
    assert_eq!(lab.places(), before);
}

#[test]
fn instances_that_keep_running_stay_listed_and_untouched_while_the_leader_hears_nobody() {
    let mut lab = Lab::new(&["a", "b", "c"], r#""COPIES":3,"KEEP_RUNNING":true"#);
    lab.workers.values_mut().for_each(|worker| worker.is_cut_off = true);
    lab.pass(90);
    for name in ["a", "b", "c"] {
        lab.worker(name).is_cut_off = false;
        lab.pass(1);
    }
    lab.pass(30);
    assert_eq!((lab.extremes, lab.starts), ((3, 3), 0));
}

#[test]
fn an_instance_that_keeps_running_on_a_cut_off_worker_is_replaced_and_removed_afterwards() {
    let mut lab = Lab::new(&["a", "b"], r#""COPIES":1,"KEEP_RUNNING":true"#);
    lab.worker("a").is_cut_off = true;
    lab.pass(30);
    assert_eq!(lab.running(), ["a one", "b one"]);
    assert_eq!(lab.places(), ["b"]);
    lab.worker("a").is_cut_off = false;
    lab.pass(2);
    assert_eq!(lab.running().len(), 2, "proxies get time to read the new list");
    lab.pass(2);
    assert_eq!(lab.running(), ["b one"]);
    assert_eq!(lab.extremes.0, 1);
}

#[test]
fn an_app_that_keeps_running_can_be_stopped_while_a_worker_is_cut_off() {
    let mut lab = Lab::new(&["a"], r#""KEEP_RUNNING":true"#);
    lab.worker("a").is_cut_off = true;
    lab.change(r#""ACTION":"STOP""#);
    lab.pass(30);
    assert!(lab.ledger.apps().records.is_empty());
    lab.worker("a").is_cut_off = false;
    lab.pass(5);
    assert_eq!(lab.running(), [""; 0]);
}

#[test]
fn a_machine_has_one_instance_with_a_fixed_port_and_an_update_stops_it_first() {
    let mut lab = Lab::new(&["a1", "a2", "b"], r#""COPIES":3,"PORT":8080"#);
    let places = ["a1", "b", "no worker takes it: b is on a machine where another instance has the port"];
    assert_eq!(lab.places(), places);
    for (program, expected) in [("two", "two"), ("broken", "two")] {
        lab.change(&format!(r#""ACTION":"UPDATE","COMMAND":["{program}"]"#));
        lab.pass(30);
        assert_eq!(lab.running(), [format!("a1 {expected}"), format!("b {expected}")]);
        assert!(!lab.view().updating);
    }
    assert_eq!(lab.extremes, (1, 2));
    lab.worker("a1").keeper.own.drained = true;
    lab.pass(10);
    assert_eq!(lab.running(), ["a2 two", "b two"]);
}

#[test]
fn an_instance_is_updated_in_its_place_if_no_worker_has_room_for_two() {
    let mut lab = Lab::new(&["a", "b"], r#""COPIES":2,"NEEDS":["gpu"]"#);
    lab.change(r#""ACTION":"UPDATE","COMMAND":["two"]"#);
    lab.pass(30);
    assert_eq!(lab.running(), ["a two", "b two"]);
    assert_eq!(lab.extremes, (1, 2));
    lab.change(r#""ACTION":"SCALE","COPIES":3"#);
    lab.pass(1);
    assert!(lab.places()[2].ends_with("has given what the instance needs to other instances"));
}

#[test]
fn an_update_that_no_worker_can_run_leaves_the_instances_alone_and_says_why() {
    for (settings, why) in [(r#""SLOTS":5"#, "a lacks what the instance needs"), (r#""PORT":80"#, "a runs an older")] {
        let mut lab = Lab::new(&["a"], r#""COPIES":1"#);
        lab.worker("a").keeper.own.machine.take_if(|_| why.contains("older"));
        lab.pass(1);
        lab.change(&format!(r#""ACTION":"UPDATE",{settings}"#));
        lab.pass(30);
        assert_eq!((lab.extremes, lab.starts), ((1, 1), 0));
        let waiting = lab.view().instances.remove(0).report;
        assert!(waiting.state == InstanceState::Pending && waiting.reason.unwrap().contains(why));
    }
}

#[test]
fn an_instance_that_keeps_running_restarts_on_its_port_and_later_tells_why_it_failed() {
    let mut lab = Lab::new(&["a"], r#""KEEP_RUNNING":true,"HEALTH":"/""#);
    let now = lab.now;
    let worker = lab.worker("a");
    let first = *worker.processes.keys().next().unwrap();
    worker.is_cut_off = true;
    worker.processes.clear();
    worker.keeper.heard(first, ProcessNews::Ended(Cause::Other, "exit code 3".to_owned()), now);
    lab.pass(30);
    assert_eq!(lab.worker("a").processes.values().next().unwrap().former_port, Some(first as u16));
    lab.worker("a").is_cut_off = false;
    lab.pass(1);
    let report = lab.view().instances.remove(0).report;
    assert_eq!((report.state, report.reason.as_deref()), (InstanceState::Ready, Some("exit code 3")));
}
