//! Tests how a lab handles outages, with one job in each [`LabTopology`]. The guarantees are:
//!
//! - A job that has run for an hour is not restarted, whichever machine is unreachable for ten minutes.
//! - A recently started job is rerun as quickly as in a cluster that is not a lab. If the original attempt comes back,
//!   it continues and its replacement is stopped.
//! - No job waits for a worker that has come back but no longer has the job, and outages bury no job.

use std::time::Duration;

use mutirao_core::Input;
use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_state_machine::{LinkId, Outcome, Output, RunId};
use mutirao_wire::cause::Cause;
use mutirao_wire::{JobStatus, Json, decode};
use serde_json::json;

use crate::agreement::AgreementPlan;
use crate::host::address;
use crate::machine::MachineEvent;
use crate::network::HostId;
use crate::plan::{SimProgram, masters};
use crate::rng::SimRng;
use crate::scale::{self, ClusterSize};
use crate::slots::SlotPlan;
use crate::world::{SimStep, World};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// The master to which the job is submitted.
const HOME: HostId = 0;

#[derive(Clone, Copy, Debug, PartialEq)]
enum LabTopology {
    OneMaster,
    /// The job runs on a worker of the master `runs_at`, and is stored on `copies` masters.
    TwoMasters {
        runs_at: HostId,
        copies: u32,
    },
    /// The job runs as a guest in another lab. `caller` is the master that opens the connections.
    Neighbour {
        caller: HostId,
    },
}

const TOPOLOGIES: [LabTopology; 7] = [
    LabTopology::OneMaster,
    LabTopology::TwoMasters { runs_at: HOME, copies: 1 },
    LabTopology::TwoMasters { runs_at: HOME, copies: 2 },
    LabTopology::TwoMasters { runs_at: 1, copies: 1 },
    LabTopology::TwoMasters { runs_at: 1, copies: 2 },
    LabTopology::Neighbour { caller: HOME },
    LabTopology::Neighbour { caller: 1 },
];

#[derive(Clone, Copy, Debug)]
enum LabOutage {
    CutOff(HostId),
    Crash(HostId),
    Shutdown(HostId),
    Suspended(HostId),
    WholeNetwork,
    AllMasters,
}

/// A lab in which the job runs on `worker`. Each master also has an idle worker.
struct OutageLab {
    world: World,
    worker: HostId,
    starts: usize,
    /// The active runs, oldest first.
    runs: Vec<(HostId, RunId)>,
}

impl OutageLab {
    fn new(topology: LabTopology, grace_policy: GracePolicy, seed: u64) -> OutageLab {
        let (count, runs_at, copies) = match topology {
            LabTopology::OneMaster => (1, HOME, 1),
            LabTopology::TwoMasters { runs_at, copies } => (2, runs_at, copies),
            LabTopology::Neighbour { .. } => (2, 1, 1),
        };
        let mut plan = scale::plan(ClusterSize { masters: count, workers: 1, slots: 1 }, [].into(), seed);
        plan.programs = masters(count, 0);
        let worker_of = |home| SimProgram::Worker { home, masters: vec![home], slots: 1, relief: false };
        plan.programs.extend([runs_at].into_iter().chain(0..count).map(worker_of));
        plan.slots = SlotPlan::all_lending(&plan.programs);
        if let LabTopology::Neighbour { caller } = topology {
            plan.programs[..count].fill(SimProgram::Master { peers: Vec::new() });
            plan.slots.outsider = Some(caller);
            plan.slots.isolates = caller == HOME;
        } else {
            plan.agreement = Some(AgreementPlan::random(vec![0; count], SECOND * 5, &mut SimRng::new(seed)));
        }
        plan.grace_policy = grace_policy;
        plan.jobs.count = 1;
        plan.safety = MINUTE * 10_000;
        let idle = count + 1..plan.programs.len();
        let mut lab = OutageLab { world: World::new(plan), worker: count, starts: 0, runs: Vec::new() };
        lab.world.run_commands = Some(Vec::new());
        idle.clone().for_each(|host| lab.world.machines[host].stays_down = true);
        lab.world.begin();
        lab.advance(SECOND * 15);
        let link = LinkId(1 << 40);
        let line =
            json!({"TASK": "SUBMIT", "SERVICE": "work", "TIMEOUT_MS": 86_400_000, "ATTEMPTS": 1, "COPIES": copies});
        lab.deliver(HOME, Input::LinkOpened { link, local: address(HOME), remote: address(HOME) });
        lab.deliver(HOME, Input::Message { link, message: decode(line.to_string().as_bytes()).unwrap() });
        lab.advance(SECOND * 2);
        idle.for_each(|host| lab.switch_on(host));
        lab.advance(SECOND * 8);
        assert_eq!(lab.workers(), [lab.worker], "{topology:?}");
        lab
    }

    fn deliver(&mut self, host: HostId, input: Input) {
        self.world.deliver(host, MachineEvent::Input(input)).unwrap();
    }

    fn switch_on(&mut self, host: HostId) {
        self.world.machines[host].stays_down = false;
        self.world.execute(SimStep::Start { host }).unwrap();
    }

    fn advance(&mut self, time: Duration) {
        let until = self.world.context.now + time;
        while self.world.context.now < until {
            self.world.step().unwrap();
            for (host, command) in self.world.run_commands.replace(Vec::new()).unwrap() {
                if let Output::Start(run) = command {
                    self.starts += 1;
                    self.runs.push((host, run.run));
                } else if let Output::StopRun { run } = command {
                    self.finish_run(
                        (host, run),
                        Outcome::Failed { detail: "stopped".into(), result: None, retry: true, cause: Cause::Other },
                    );
                }
            }
        }
    }

    fn finish_run(&mut self, (host, run): (HostId, RunId), outcome: Outcome) {
        self.runs.retain(|other| *other != (host, run));
        self.deliver(host, Input::Finished { run, outcome });
    }

    fn workers(&self) -> Vec<HostId> {
        self.runs.iter().map(|(host, _)| *host).collect()
    }

    fn outages(&self) -> Vec<LabOutage> {
        let of_masters = (0..self.worker)
            .flat_map(|host| [LabOutage::CutOff(host), LabOutage::Crash(host), LabOutage::Shutdown(host)]);
        let others = [
            LabOutage::CutOff(self.worker),
            LabOutage::Suspended(self.worker),
            LabOutage::WholeNetwork,
            LabOutage::AllMasters,
        ];
        of_masters.chain(others).collect()
    }

    fn begin(&mut self, outage: LabOutage) {
        let hosts = 0..self.world.machines.len();
        match outage {
            LabOutage::CutOff(host) => hosts.for_each(|other| self.world.cut_between(host, other, true)),
            LabOutage::WholeNetwork => hosts.for_each(|host| self.begin(LabOutage::CutOff(host))),
            LabOutage::AllMasters => (0..self.worker).for_each(|host| self.begin(LabOutage::Crash(host))),
            LabOutage::Suspended(host) => self.world.pause(host, MINUTE * 10_000),
            LabOutage::Crash(host) => {
                self.runs.retain(|(worker, _)| *worker != host);
                self.world.machines[host].stays_down = true;
                self.world.crash(host, Duration::ZERO).unwrap();
            }
            LabOutage::Shutdown(host) => {
                self.world.machines[host].stays_down = true;
                self.world.request_stop(host).unwrap();
            }
        }
    }

    fn recover(&mut self) {
        self.world.heal(Duration::ZERO);
        for host in 0..self.world.machines.len() {
            self.world.execute(SimStep::Resume { host }).unwrap();
            self.switch_on(host);
        }
        self.advance(SECOND * 15);
    }

    fn run_outage(&mut self, outage: LabOutage, time: Duration) {
        self.begin(outage);
        self.advance(time);
        self.recover();
    }

    /// Lets `time` pass, so that the running job gets older. All nodes are paused meanwhile, because their heartbeats
    /// are slow to simulate.
    fn fast_forward(&mut self, time: Duration) {
        (0..self.world.machines.len()).for_each(|host| self.world.pause(host, time));
        self.advance(time + SECOND * 10);
    }

    /// Completes the oldest run successfully, lets the time `rest` pass, and ends all outages. Returns whether the job
    /// has then succeeded.
    fn finish_job(&mut self, rest: Duration) -> bool {
        self.finish_run(self.runs[0], Outcome::Ok(Json::null()));
        self.advance(rest);
        self.recover();
        self.count(JobStatus::Ok) == 1 && self.runs.is_empty()
    }

    fn count(&self, status: JobStatus) -> u64 {
        let home = &self.world.machines[HOME];
        let statistics = home.node().unwrap().statistics(home.clock.at(self.world.context.now));
        statistics.jobs.iter().map(|counts| counts.finished(status)).sum()
    }
}

/// Checks that a long-running job survives outages of this `length` without a restart. The seed decides the order of
/// the outages, and during which one the job finishes.
fn check_job_survives(
    topology: LabTopology,
    grace_policy: GracePolicy,
    length: Duration,
    seed: u64,
) -> Result<(), String> {
    let mut lab = OutageLab::new(topology, grace_policy, seed);
    let mut rng = SimRng::new(seed);
    let mut outages = lab.outages();
    let last = rng.one_of(&outages);
    lab.fast_forward(length * 6);
    while !outages.is_empty() {
        let outage = outages.remove(rng.pick(outages.len()));
        lab.run_outage(outage, length);
        if lab.starts != 1 || lab.runs.is_empty() {
            return Err(format!(
                "{topology:?}, seed {seed}: after {outage:?}, {} starts and {:?}",
                lab.starts, lab.runs
            ));
        }
    }
    lab.begin(last);
    lab.advance(length / 2);
    let is_kept = lab.finish_job(length / 2) && lab.starts == 1;
    is_kept.then_some(()).ok_or_else(|| format!("{topology:?}, seed {seed}: the result is lost in {last:?}"))
}

#[test]
#[ignore = "takes minutes without optimisation: .ci/run models"]
fn a_job_that_has_run_for_an_hour_outlasts_ten_minutes_of_any_outage() {
    for (topology, seed) in TOPOLOGIES.into_iter().zip(0..) {
        check_job_survives(topology, GracePolicy::Growing, MINUTE * 10, seed).unwrap();
    }
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn only_a_lab_keeps_a_job_through_outages_of_a_sixth_of_its_age() {
    check_job_survives(LabTopology::OneMaster, GracePolicy::Growing, SECOND * 20, 0).unwrap();
    check_job_survives(LabTopology::OneMaster, GracePolicy::Strict, SECOND * 20, 0).unwrap_err();
}

#[test]
#[ignore = "takes minutes without optimisation: .ci/run models"]
fn a_young_job_continues_after_any_short_outage() {
    for topology in TOPOLOGIES {
        for outage in OutageLab::new(topology, GracePolicy::Growing, 0).outages() {
            let mut lab = OutageLab::new(topology, GracePolicy::Growing, 1);
            let first = lab.runs[0];
            lab.run_outage(outage, SECOND * 25);
            assert_eq!(lab.runs.first(), Some(&first), "{topology:?}, {outage:?}");
            assert!(lab.finish_job(SECOND), "{topology:?}, {outage:?}");
        }
    }
}

#[test]
#[ignore = "takes long without optimisation: .ci/run models"]
fn a_young_job_is_repeated_at_once_and_its_replacement_stops_when_it_is_back() {
    for topology in TOPOLOGIES {
        let mut lab = OutageLab::new(topology, GracePolicy::Growing, 2);
        lab.begin(LabOutage::CutOff(lab.worker));
        lab.advance(SECOND * 11);
        assert_eq!(lab.runs.len(), 2, "{topology:?}");
        lab.recover();
        assert_eq!((lab.workers(), lab.starts), (vec![lab.worker], 2), "{topology:?}");
        assert!(lab.finish_job(SECOND), "{topology:?}");
    }
}

#[test]
fn a_machine_that_has_slept_does_not_stop_a_replacement_that_is_far_ahead() {
    let mut lab = OutageLab::new(LabTopology::OneMaster, GracePolicy::Growing, 3);
    lab.begin(LabOutage::Suspended(lab.worker));
    lab.advance(SECOND * 15);
    lab.fast_forward(MINUTE * 60);
    lab.recover();
    assert_eq!(lab.workers(), [lab.worker + 1]);
}

#[test]
#[ignore = "takes minutes without optimisation: .ci/run models"]
fn an_old_job_starts_again_when_its_worker_is_back_without_it_or_stays_away() {
    for topology in TOPOLOGIES {
        for (hits_masters, stays_away) in [(false, false), (true, false), (false, true)] {
            let mut lab = OutageLab::new(topology, GracePolicy::Growing, 4);
            lab.fast_forward(MINUTE * if stays_away { 2 } else { 60 });
            lab.begin(LabOutage::Crash(lab.worker));
            if hits_masters {
                lab.begin(LabOutage::AllMasters);
            }
            lab.advance(SECOND * 20);
            assert_eq!(lab.starts, 1, "{topology:?}");
            if stays_away {
                lab.advance(SECOND * 20)
            } else {
                lab.recover()
            }
            assert_eq!(lab.runs.len(), 1, "{topology:?}, {hits_masters}, {stays_away}");
        }
    }
}

#[test]
fn power_cuts_blame_no_job_but_one_that_always_takes_its_worker_down_is_buried() {
    let mut lab = OutageLab::new(LabTopology::OneMaster, GracePolicy::Growing, 5);
    for _ in 0..6 {
        let worker = lab.workers()[0];
        let id = mutirao_wire::ServerId::new(format!("worker-{worker}")).unwrap();
        assert!(!lab.world.machines[HOME].node().unwrap().has_exclusive_attempt(&id));
        lab.run_outage(LabOutage::Crash(worker), SECOND);
    }
    assert_eq!(lab.count(JobStatus::Buried), 1);
}

#[test]
fn nothing_waits_for_a_revoked_neighbour() {
    let mut lab = OutageLab::new(LabTopology::Neighbour { caller: HOME }, GracePolicy::Growing, 6);
    lab.fast_forward(MINUTE * 60);
    lab.world.cut_between(HOME, 1, true);
    lab.advance(SECOND * 20);
    for (host, neighbour) in [(HOME, "lab1"), (1, "lab0")] {
        lab.world.deliver(host, MachineEvent::Input(Input::NeighbourRevoked(neighbour.into()))).unwrap();
    }
    lab.advance(SECOND * 15);
    assert_eq!(lab.workers(), [lab.worker + 1]);
}
