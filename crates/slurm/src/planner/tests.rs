//! Drives the planner against a simulated Slurm, in steps of one second. A worker runs one job in each step.

use super::*;

const MAX_ALLOCATIONS: usize = 12;
const IDLE_SECONDS: u64 = 20;
const DAY: u64 = 86_400;

struct FakeAllocation {
    kind: usize,
    starts: u64,
    last_work: Option<u64>,
    is_retired: bool,
}

#[derive(Default)]
struct SlurmSim {
    planner: SlurmPlanner,
    second: u64,
    booted: u64,
    random: u64,
    /// The probability, in percent, that the simulation injects a fault at each opportunity.
    faults: u64,
    queue_seconds: u64,
    workers_fail: bool,
    workers_refuse: bool,
    waiting_jobs: u64,
    /// The number of waiting jobs that only the second kind of allocation can run.
    gpu_jobs: u64,
    reason: &'static str,
    slurm: BTreeMap<AllocationId, FakeAllocation>,
    submitted: u64,
    calls: u64,
}

impl SlurmSim {
    fn with_jobs(waiting_jobs: u64) -> SlurmSim {
        let mut sim = SlurmSim { waiting_jobs, queue_seconds: 1, ..SlurmSim::default() };
        sim.restart();
        sim
    }

    fn random_below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % limit
    }

    fn has_fault(&mut self) -> bool {
        self.random_below(100) < self.faults
    }

    fn now(&self) -> Time {
        Time::ZERO + Duration::from_secs(self.second - self.booted)
    }

    fn handle(&mut self, input: SlurmInput) {
        self.planner.handle(input, self.now());
    }

    fn restart(&mut self) {
        let mut stored = self.planner.table().clone();
        stored.allocations.values_mut().for_each(|held| held.since = Time::ZERO);
        self.planner = SlurmPlanner::new(stored);
        self.booted = self.second;
        self.handle(SlurmInput::Configured { max_allocations: MAX_ALLOCATIONS, kinds: 2, has_new_options: false });
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.second += 1;
            let workers = self.work();
            if !self.has_fault() {
                let demand = |jobs| KindDemand { jobs, wanted: jobs as usize, has_failing: false };
                let kinds = vec![demand(self.waiting_jobs), demand(self.gpu_jobs)];
                self.handle(SlurmInput::DemandReport(DemandReport { kinds, workers }));
            }
            let calls_before = self.calls;
            while let Some(action) = self.planner.next_action(self.now()) {
                self.execute(action);
                assert!(self.calls - calls_before < 50, "something stays due");
                assert!(self.slurm.len() <= MAX_ALLOCATIONS);
                let held = self.planner.table();
                assert!(held.may_have_untracked || self.slurm.keys().all(|id| held.allocations.contains_key(id)));
            }
        }
    }

    fn work(&mut self) -> BTreeMap<AllocationId, WorkerActivity> {
        let mut workers = BTreeMap::new();
        self.slurm.retain(|id, job| {
            if job.starts > self.second {
                return true;
            }
            if self.workers_fail || job.is_retired || self.second > job.last_work.unwrap_or(job.starts) + IDLE_SECONDS {
                return false;
            }
            let jobs = if job.kind == 1 && self.gpu_jobs > 0 { &mut self.gpu_jobs } else { &mut self.waiting_jobs };
            if *jobs > 0 && !self.workers_refuse {
                *jobs -= 1;
                job.last_work = Some(self.second);
            }
            workers.insert(
                *id,
                WorkerActivity { has_worked: job.last_work.is_some(), is_idle: job.last_work != Some(self.second) },
            );
            true
        });
        workers
    }

    fn execute(&mut self, action: SlurmAction) {
        self.calls += 1;
        let fails = self.has_fault();
        match action {
            SlurmAction::Submit(_) if fails => self.handle(SlurmInput::Submitted(Err("refused".into()))),
            SlurmAction::Submit(kind) => {
                self.submitted += 1;
                let job = FakeAllocation {
                    kind,
                    starts: self.second + self.queue_seconds,
                    last_work: None,
                    is_retired: false,
                };
                self.slurm.insert(self.submitted, job);
                if self.has_fault() {
                    self.restart();
                } else if self.has_fault() {
                    self.handle(SlurmInput::Submitted(Err("timed out".into())));
                } else {
                    self.handle(SlurmInput::Submitted(Ok(self.submitted)));
                }
            }
            SlurmAction::List if fails => self.handle(SlurmInput::Listed(Err("timed out".into()))),
            SlurmAction::List => {
                let rows = Vec::from_iter(self.slurm.iter().map(|(id, job)| {
                    let phase =
                        if job.starts > self.second { AllocationPhase::Waiting } else { AllocationPhase::Starting };
                    SqueueRow { id: *id, phase, time: None, reason: self.reason.to_owned() }
                }));
                self.handle(SlurmInput::Listed(Ok(rows)));
            }
            SlurmAction::Examine(id) if self.workers_fail => {
                self.handle(SlurmInput::Examined(id, Err("no route".into())))
            }
            SlurmAction::Examine(id) => self.handle(SlurmInput::Examined(id, Ok(!self.workers_refuse))),
            _ if fails => {}
            SlurmAction::CancelPending(id) => self.slurm.retain(|other, job| *other != id || job.starts <= self.second),
            SlurmAction::Cancel(id) => self.slurm.retain(|other, _| *other != id),
            SlurmAction::Retire(id) => self.slurm.get_mut(&id).into_iter().for_each(|job| job.is_retired = true),
        }
    }
}

#[test]
fn all_jobs_run_despite_faults_and_restarts_and_then_polling_stops() {
    for seed in 0..100 {
        let mut sim = SlurmSim { random: seed, faults: seed % 30, ..SlurmSim::with_jobs(0) };
        for _ in 0..10 {
            sim.waiting_jobs = sim.random_below(3) * sim.random_below(500);
            sim.gpu_jobs = sim.random_below(2) * sim.random_below(100);
            sim.queue_seconds = 1 + sim.random_below(2) * sim.random_below(200);
            let has_new_options = sim.has_fault();
            sim.handle(SlurmInput::Configured { max_allocations: MAX_ALLOCATIONS, kinds: 2, has_new_options });
            let seconds = sim.random_below(200);
            sim.run(seconds);
        }
        sim.faults = 0;
        sim.run(3000);
        assert_eq!((sim.waiting_jobs + sim.gpu_jobs, sim.slurm.len()), (0, 0), "seed {seed}");
        let calls = sim.calls;
        sim.restart();
        sim.run(100);
        assert_eq!(sim.calls, calls, "seed {seed}");
    }
}

#[test]
fn a_free_cluster_is_filled_within_seconds_and_a_lower_limit_is_obeyed() {
    let mut sim = SlurmSim::with_jobs(1000);
    sim.run(5);
    assert_eq!(sim.slurm.len(), MAX_ALLOCATIONS);
    sim.handle(SlurmInput::Configured { max_allocations: 2, kinds: 2, has_new_options: false });
    sim.run(5);
    assert_eq!(sim.slurm.len(), 2);
}

#[test]
fn in_a_full_cluster_allocations_stay_queued_as_long_as_they_are_needed() {
    let mut sim = SlurmSim { queue_seconds: DAY, ..SlurmSim::with_jobs(1000) };
    sim.run(3600);
    sim.restart();
    sim.run(60);
    assert_eq!((sim.submitted, sim.slurm.len()), (MAX_ALLOCATIONS as u64, MAX_ALLOCATIONS));
    assert!(sim.calls < 90, "{}", sim.calls);
    sim.waiting_jobs = 0;
    sim.run(6);
    assert!(sim.slurm.is_empty());
}

#[test]
fn failing_allocations_back_off_until_one_works() {
    let mut sim = SlurmSim { workers_fail: true, ..SlurmSim::with_jobs(5) };
    sim.run(3600);
    assert_eq!(sim.planner.last_error(), Some("allocation 8 failed: no route"));
    sim.workers_fail = false;
    sim.run(1800);
    assert_eq!((sim.waiting_jobs, sim.planner.last_error()), (0, None));
}

#[test]
fn no_third_allocation_is_requested_after_two_stay_idle() {
    let mut sim = SlurmSim { workers_refuse: true, ..SlurmSim::with_jobs(50) };
    sim.run(DAY);
    assert_eq!(sim.submitted, 2);
    assert!(sim.planner.last_error().unwrap().contains("idle"));
    sim.waiting_jobs -= 1;
    sim.run(60);
    assert_eq!(sim.submitted, 2);
    sim.waiting_jobs += 1;
    sim.run(5);
    assert_eq!(sim.submitted, 3);
}

#[test]
fn a_backlog_waits_in_the_queue_only_once() {
    let mut sim = SlurmSim { queue_seconds: 40, ..SlurmSim::with_jobs(1000) };
    sim.run(46);
    assert_eq!(sim.slurm.values().filter(|job| job.last_work.is_some()).count(), MAX_ALLOCATIONS);
}

#[test]
fn a_second_kind_gets_a_share_and_is_not_kept_for_the_jobs_of_the_first() {
    let mut sim = SlurmSim::with_jobs(100_000);
    sim.run(60);
    assert!(sim.slurm.values().all(|job| job.kind == 0));
    sim.gpu_jobs = 10;
    sim.run(30);
    assert_eq!(sim.gpu_jobs, 0);
    sim.run(320);
    assert_eq!(sim.slurm.values().filter(|job| job.kind == 0).count(), MAX_ALLOCATIONS);
}

#[test]
fn an_error_is_reported_only_while_it_lasts() {
    let mut sim = SlurmSim { queue_seconds: DAY, reason: "PartitionTimeLimit", ..SlurmSim::with_jobs(50) };
    sim.run(60);
    assert_eq!(sim.planner.last_error(), Some("Slurm will not start allocation 1: PartitionTimeLimit"));
    sim.reason = "QOSMaxJobsPerUserLimit";
    sim.handle(SlurmInput::Submitted(Err("QOSMaxSubmitJobPerUserLimit".into())));
    sim.run(120);
    assert_eq!((sim.planner.last_error(), sim.slurm.len()), (None, MAX_ALLOCATIONS));
}
