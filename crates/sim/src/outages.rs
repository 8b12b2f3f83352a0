//! The promise of a lab, as laws about one job in each [`Shape`] of lab:
//!
//! - A job that has run for an hour starts once, whatever is out of reach for ten minutes.
//! - A young job is repeated as quickly as without a lab. If it comes back, it goes on and its replacement stops.
//! - No job waits for a worker that is back without it, and outages bury none.

use std::time::Duration;

use mutirao_state_machine::patience::Patience;
use mutirao_state_machine::{Input, LinkId, Outcome, Output, RunId};
use mutirao_wire::{JobStatus, Json, decode};
use serde_json::json;

use crate::agreement::AgreementPlan;
use crate::dice::Dice;
use crate::host::address;
use crate::machine::Event;
use crate::network::Host;
use crate::plan::{Program, masters};
use crate::scale::{self, Size};
use crate::slots::SlotPlan;
use crate::world::{Step, World};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// The master of the job.
const HOME: Host = 0;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shape {
    OneMaster,
    /// The job runs on a worker of this master, and has this many copies.
    TwoMasters {
        runs_at: Host,
        copies: u32,
    },
    /// The job is a guest in another lab. This master opens the connections.
    Neighbour {
        caller: Host,
    },
}

const SHAPES: [Shape; 7] = [
    Shape::OneMaster,
    Shape::TwoMasters { runs_at: HOME, copies: 1 },
    Shape::TwoMasters { runs_at: HOME, copies: 2 },
    Shape::TwoMasters { runs_at: 1, copies: 1 },
    Shape::TwoMasters { runs_at: 1, copies: 2 },
    Shape::Neighbour { caller: HOME },
    Shape::Neighbour { caller: 1 },
];

#[derive(Clone, Copy, Debug)]
enum Outage {
    CutOff(Host),
    Crash(Host),
    Shutdown(Host),
    Suspended(Host),
    WholeNetwork,
    AllMasters,
}

/// A lab in which the job runs on `worker`. Each master also has an idle worker.
struct Lab {
    world: World,
    worker: Host,
    starts: usize,
    /// The runs that were not stopped, the oldest first.
    runs: Vec<(Host, RunId)>,
}

impl Lab {
    fn new(shape: Shape, patience: Patience, seed: u64) -> Lab {
        let (count, runs_at, copies) = match shape {
            Shape::OneMaster => (1, HOME, 1),
            Shape::TwoMasters { runs_at, copies } => (2, runs_at, copies),
            Shape::Neighbour { .. } => (2, 1, 1),
        };
        let mut plan = scale::plan(Size { masters: count, workers: 1, slots: 1 }, [].into(), seed);
        plan.programs = masters(count, 0);
        let worker_of = |home| Program::Worker { home, masters: vec![home], slots: 1, relief: false };
        plan.programs.extend([runs_at].into_iter().chain(0..count).map(worker_of));
        plan.slots = SlotPlan::everybody(&plan.programs);
        if let Shape::Neighbour { caller } = shape {
            plan.programs[..count].fill(Program::Master { peers: Vec::new() });
            plan.slots.outsider = Some(caller);
            plan.slots.isolates = caller == HOME;
        } else {
            plan.agreement = Some(AgreementPlan::draw(vec![0; count], SECOND * 5, &mut Dice::new(seed)));
        }
        plan.patience = patience;
        plan.jobs.count = 1;
        plan.safety = MINUTE * 10_000;
        let idle = count + 1..plan.programs.len();
        let mut lab = Lab { world: World::new(plan), worker: count, starts: 0, runs: Vec::new() };
        lab.world.run_orders = Some(Vec::new());
        idle.clone().for_each(|host| lab.world.machines[host].gone = true);
        lab.world.begin();
        lab.pass(SECOND * 15);
        let link = LinkId(1 << 40);
        let line =
            json!({"TASK": "SUBMIT", "SERVICE": "work", "TIMEOUT_MS": 86_400_000, "ATTEMPTS": 1, "COPIES": copies});
        lab.tell(HOME, Input::LinkOpened { link, local: address(HOME), remote: address(HOME) });
        lab.tell(HOME, Input::Message { link, message: decode(line.to_string().as_bytes()).unwrap() });
        lab.pass(SECOND * 2);
        idle.for_each(|host| lab.switch_on(host));
        lab.pass(SECOND * 8);
        assert_eq!(lab.workers(), [lab.worker], "{shape:?}");
        lab
    }

    fn tell(&mut self, host: Host, input: Input) {
        self.world.tell(host, Event::Told(input.into())).unwrap();
    }

    fn switch_on(&mut self, host: Host) {
        self.world.machines[host].gone = false;
        self.world.execute(Step::Start { host }).unwrap();
    }

    fn pass(&mut self, time: Duration) {
        let until = self.world.context.now + time;
        while self.world.context.now < until {
            self.world.step().unwrap();
            for (host, order) in self.world.run_orders.replace(Vec::new()).unwrap() {
                if let Output::Start(run) = order {
                    self.starts += 1;
                    self.runs.push((host, run.run));
                } else if let Output::StopRun { run } = order {
                    self.end((host, run), Outcome::Failed { detail: "stopped".into(), result: None, retry: true });
                }
            }
        }
    }

    fn end(&mut self, (host, run): (Host, RunId), outcome: Outcome) {
        self.runs.retain(|other| *other != (host, run));
        self.tell(host, Input::Finished { run, outcome });
    }

    fn workers(&self) -> Vec<Host> {
        self.runs.iter().map(|(host, _)| *host).collect()
    }

    fn outages(&self) -> Vec<Outage> {
        let of_masters =
            (0..self.worker).flat_map(|host| [Outage::CutOff(host), Outage::Crash(host), Outage::Shutdown(host)]);
        let others =
            [Outage::CutOff(self.worker), Outage::Suspended(self.worker), Outage::WholeNetwork, Outage::AllMasters];
        of_masters.chain(others).collect()
    }

    fn begin(&mut self, outage: Outage) {
        let hosts = 0..self.world.machines.len();
        match outage {
            Outage::CutOff(host) => hosts.for_each(|other| self.world.cut_between(host, other, true)),
            Outage::WholeNetwork => hosts.for_each(|host| self.begin(Outage::CutOff(host))),
            Outage::AllMasters => (0..self.worker).for_each(|host| self.begin(Outage::Crash(host))),
            Outage::Suspended(host) => self.world.pause(host, MINUTE * 10_000),
            Outage::Crash(host) => {
                self.runs.retain(|(worker, _)| *worker != host);
                self.world.machines[host].gone = true;
                self.world.crash(host, Duration::ZERO).unwrap();
            }
            Outage::Shutdown(host) => {
                self.world.machines[host].gone = true;
                self.world.tell_to_stop(host).unwrap();
            }
        }
    }

    fn recover(&mut self) {
        self.world.heal(Duration::ZERO);
        for host in 0..self.world.machines.len() {
            self.world.execute(Step::Resume { host }).unwrap();
            self.switch_on(host);
        }
        self.pass(SECOND * 15);
    }

    fn suffer(&mut self, outage: Outage, time: Duration) {
        self.begin(outage);
        self.pass(time);
        self.recover();
    }

    /// Lets the job grow older. All nodes sleep meanwhile, because their heartbeats take long to simulate.
    fn skip(&mut self, time: Duration) {
        (0..self.world.machines.len()).for_each(|host| self.world.pause(host, time));
        self.pass(time + SECOND * 10);
    }

    /// Lets the oldest run succeed, and ends all outages after `rest`. Returns whether that ends the job.
    fn succeeds(&mut self, rest: Duration) -> bool {
        self.end(self.runs[0], Outcome::Ok(Json::null()));
        self.pass(rest);
        self.recover();
        self.count(JobStatus::Ok) == 1 && self.runs.is_empty()
    }

    fn count(&self, status: JobStatus) -> u64 {
        let home = &self.world.machines[HOME];
        let statistics = home.node().unwrap().statistics(home.clock.at(self.world.context.now));
        statistics.jobs.iter().map(|counts| counts.reached(status)).sum()
    }
}

/// The first law, for outages of this `length`. The seed decides the order of the outages, and during which one the job ends.
fn check_promise(shape: Shape, patience: Patience, length: Duration, seed: u64) -> Result<(), String> {
    let mut lab = Lab::new(shape, patience, seed);
    let mut dice = Dice::new(seed);
    let mut outages = lab.outages();
    let last = dice.one_of(&outages);
    lab.skip(length * 6);
    while !outages.is_empty() {
        let outage = outages.remove(dice.pick(outages.len()));
        lab.suffer(outage, length);
        if lab.starts != 1 || lab.runs.is_empty() {
            return Err(format!("{shape:?}, seed {seed}: after {outage:?}, {} starts and {:?}", lab.starts, lab.runs));
        }
    }
    lab.begin(last);
    lab.pass(length / 2);
    let is_kept = lab.succeeds(length / 2) && lab.starts == 1;
    is_kept.then_some(()).ok_or_else(|| format!("{shape:?}, seed {seed}: the result is lost in {last:?}"))
}

#[test]
#[ignore = "takes minutes without optimisation"]
fn a_job_that_has_run_for_an_hour_outlasts_ten_minutes_of_any_outage() {
    for (shape, seed) in SHAPES.into_iter().zip(0..) {
        check_promise(shape, Patience::Growing, MINUTE * 10, seed).unwrap();
    }
}

#[test]
#[ignore = "slow without optimisation"]
fn only_a_lab_keeps_a_job_through_outages_of_a_sixth_of_its_age() {
    check_promise(Shape::OneMaster, Patience::Growing, SECOND * 20, 0).unwrap();
    check_promise(Shape::OneMaster, Patience::Strict, SECOND * 20, 0).unwrap_err();
}

#[test]
#[ignore = "takes minutes without optimisation"]
fn a_young_job_goes_on_after_any_short_outage() {
    for shape in SHAPES {
        for outage in Lab::new(shape, Patience::Growing, 0).outages() {
            let mut lab = Lab::new(shape, Patience::Growing, 1);
            let first = lab.runs[0];
            lab.suffer(outage, SECOND * 25);
            assert_eq!(lab.runs.first(), Some(&first), "{shape:?}, {outage:?}");
            assert!(lab.succeeds(SECOND), "{shape:?}, {outage:?}");
        }
    }
}

#[test]
#[ignore = "takes long without optimisation"]
fn a_young_job_is_repeated_at_once_and_its_replacement_stops_when_it_is_back() {
    for shape in SHAPES {
        let mut lab = Lab::new(shape, Patience::Growing, 2);
        lab.begin(Outage::CutOff(lab.worker));
        lab.pass(SECOND * 11);
        assert_eq!(lab.runs.len(), 2, "{shape:?}");
        lab.recover();
        assert_eq!((lab.workers(), lab.starts), (vec![lab.worker], 2), "{shape:?}");
        assert!(lab.succeeds(SECOND), "{shape:?}");
    }
}

#[test]
fn a_machine_that_has_slept_does_not_stop_a_replacement_that_is_far_ahead() {
    let mut lab = Lab::new(Shape::OneMaster, Patience::Growing, 3);
    lab.begin(Outage::Suspended(lab.worker));
    lab.pass(SECOND * 15);
    lab.skip(MINUTE * 60);
    lab.recover();
    assert_eq!(lab.workers(), [lab.worker + 1]);
}

#[test]
#[ignore = "takes minutes without optimisation"]
fn an_old_job_starts_again_when_its_worker_is_back_without_it_or_stays_away() {
    for shape in SHAPES {
        for (hits_masters, stays_away) in [(false, false), (true, false), (false, true)] {
            let mut lab = Lab::new(shape, Patience::Growing, 4);
            lab.skip(MINUTE * if stays_away { 2 } else { 60 });
            lab.begin(Outage::Crash(lab.worker));
            if hits_masters {
                lab.begin(Outage::AllMasters);
            }
            lab.pass(SECOND * 20);
            assert_eq!(lab.starts, 1, "{shape:?}");
            if stays_away {
                lab.pass(SECOND * 20)
            } else {
                lab.recover()
            }
            assert_eq!(lab.runs.len(), 1, "{shape:?}, {hits_masters}, {stays_away}");
        }
    }
}

#[test]
fn power_cuts_blame_no_job_but_one_that_always_takes_its_worker_down_is_buried() {
    let mut lab = Lab::new(Shape::OneMaster, Patience::Growing, 5);
    for _ in 0..6 {
        let worker = lab.workers()[0];
        let id = mutirao_wire::ServerId::new(format!("worker-{worker}")).unwrap();
        assert!(!lab.world.machines[HOME].node().unwrap().is_kept_for_one_job(&id));
        lab.suffer(Outage::Crash(worker), SECOND);
    }
    assert_eq!(lab.count(JobStatus::Buried), 1);
}

#[test]
fn nothing_waits_for_a_revoked_neighbour() {
    let mut lab = Lab::new(Shape::Neighbour { caller: HOME }, Patience::Growing, 6);
    lab.skip(MINUTE * 60);
    lab.world.cut_between(HOME, 1, true);
    lab.pass(SECOND * 20);
    for (host, neighbour) in [(HOME, "lab1"), (1, "lab0")] {
        lab.world.tell(host, Event::Told(mutirao_core::CoreInput::NeighbourRevoked(neighbour.into()))).unwrap();
    }
    lab.pass(SECOND * 15);
    assert_eq!(lab.workers(), [lab.worker + 1]);
}
