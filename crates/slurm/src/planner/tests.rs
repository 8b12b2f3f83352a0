//! Drives the planner against a simulated Slurm, in steps of one second. A worker runs one job in each step.

use super::*;

const MOST: usize = 12;
const IDLE_SECONDS: u64 = 20;
const DAY: u64 = 86_400;

struct Job {
    kind: usize,
    starts: u64,
    last_work: Option<u64>,
    is_retired: bool,
}

#[derive(Default)]
struct World {
    planner: Planner,
    second: u64,
    booted: u64,
    random: u64,
    /// The chance of each fault, in percent.
    faults: u64,
    queue_seconds: u64,
    workers_fail: bool,
    workers_refuse: bool,
    waiting_jobs: u64,
    /// The jobs that only the second kind can run.
    gpu_jobs: u64,
    reason: &'static str,
    slurm: SortedMap<Id, Job>,
    submitted: u64,
    calls: u64,
}

impl World {
    fn with_jobs(waiting_jobs: u64) -> World {
        let mut world = World { waiting_jobs, queue_seconds: 1, ..World::default() };
        world.restart();
        world
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % limit
    }

    fn has_fault(&mut self) -> bool {
        self.below(100) < self.faults
    }

    fn now(&self) -> Time {
        Time::ZERO + Duration::from_secs(self.second - self.booted)
    }

    fn tell(&mut self, input: Input) {
        self.planner.handle(input, self.now());
    }

    fn restart(&mut self) {
        let mut stored = self.planner.holdings().clone();
        stored.allocations.values_mut().for_each(|held| held.since = Time::ZERO);
        self.planner = Planner::new(stored);
        self.booted = self.second;
        self.tell(Input::Configured { most: MOST, kinds: 2, has_new_options: false });
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.second += 1;
            let workers = self.work();
            if !self.has_fault() {
                let demand = |jobs| Demand { jobs, wanted: jobs as usize, has_failing: false };
                let kinds = vec![demand(self.waiting_jobs), demand(self.gpu_jobs)];
                self.tell(Input::Census(Census { kinds, workers }));
            }
            let calls_before = self.calls;
            while let Some(action) = self.planner.next_action(self.now()) {
                self.carry_out(action);
                assert!(self.calls - calls_before < 50, "something stays due");
                assert!(self.slurm.len() <= MOST);
                let held = self.planner.holdings();
                assert!(held.may_have_more || self.slurm.keys().all(|id| held.allocations.contains_key(id)));
            }
        }
    }

    fn work(&mut self) -> SortedMap<Id, Activity> {
        let mut workers = SortedMap::new();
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
                Activity { has_worked: job.last_work.is_some(), is_idle: job.last_work != Some(self.second) },
            );
            true
        });
        workers
    }

    fn carry_out(&mut self, action: Action) {
        self.calls += 1;
        let fails = self.has_fault();
        match action {
            Action::Submit(_) if fails => self.tell(Input::Submitted(Err("refused".into()))),
            Action::Submit(kind) => {
                self.submitted += 1;
                let job = Job { kind, starts: self.second + self.queue_seconds, last_work: None, is_retired: false };
                self.slurm.insert(self.submitted, job);
                if self.has_fault() {
                    self.restart();
                } else if self.has_fault() {
                    self.tell(Input::Submitted(Err("timed out".into())));
                } else {
                    self.tell(Input::Submitted(Ok(self.submitted)));
                }
            }
            Action::List if fails => self.tell(Input::Listed(Err("timed out".into()))),
            Action::List => {
                let rows = Vec::from_iter(self.slurm.iter().map(|(id, job)| {
                    let phase = if job.starts > self.second { Phase::Waiting } else { Phase::Starting };
                    Listed { id: *id, phase, time: None, reason: self.reason.to_owned() }
                }));
                self.tell(Input::Listed(Ok(rows)));
            }
            Action::Examine(id) if self.workers_fail => self.tell(Input::Examined(id, Err("no route".into()))),
            Action::Examine(id) => self.tell(Input::Examined(id, Ok(!self.workers_refuse))),
            _ if fails => {}
            Action::Withdraw(id) => self.slurm.retain(|other, job| *other != id || job.starts <= self.second),
            Action::Cancel(id) => self.slurm.retain(|other, _| *other != id),
            Action::Retire(id) => self.slurm.get_mut(&id).into_iter().for_each(|job| job.is_retired = true),
        }
    }
}

#[test]
fn through_faults_and_restarts_all_jobs_run_and_then_slurm_is_left_alone() {
    for seed in 0..100 {
        let mut world = World { random: seed, faults: seed % 30, ..World::with_jobs(0) };
        for _ in 0..10 {
            world.waiting_jobs = world.below(3) * world.below(500);
            world.gpu_jobs = world.below(2) * world.below(100);
            world.queue_seconds = 1 + world.below(2) * world.below(200);
            let has_new_options = world.has_fault();
            world.tell(Input::Configured { most: MOST, kinds: 2, has_new_options });
            let seconds = world.below(200);
            world.run(seconds);
        }
        world.faults = 0;
        world.run(3000);
        assert_eq!((world.waiting_jobs + world.gpu_jobs, world.slurm.len()), (0, 0), "seed {seed}");
        let calls = world.calls;
        world.restart();
        world.run(100);
        assert_eq!(world.calls, calls, "seed {seed}");
    }
}

#[test]
fn a_free_cluster_is_filled_within_seconds_and_a_lower_limit_is_obeyed() {
    let mut world = World::with_jobs(1000);
    world.run(5);
    assert_eq!(world.slurm.len(), MOST);
    world.tell(Input::Configured { most: 2, kinds: 2, has_new_options: false });
    world.run(5);
    assert_eq!(world.slurm.len(), 2);
}

#[test]
fn in_a_full_cluster_allocations_stay_queued_as_long_as_they_are_needed() {
    let mut world = World { queue_seconds: DAY, ..World::with_jobs(1000) };
    world.run(3600);
    world.restart();
    world.run(60);
    assert_eq!((world.submitted, world.slurm.len()), (MOST as u64, MOST));
    assert!(world.calls < 90, "{}", world.calls);
    world.waiting_jobs = 0;
    world.run(6);
    assert!(world.slurm.is_empty());
}

#[test]
fn failing_allocations_become_rare_until_one_works() {
    let mut world = World { workers_fail: true, ..World::with_jobs(5) };
    world.run(3600);
    assert_eq!(world.planner.trouble(), Some("allocation 8 has failed: no route"));
    world.workers_fail = false;
    world.run(1800);
    assert_eq!((world.waiting_jobs, world.planner.trouble()), (0, None));
}

#[test]
fn jobs_that_two_workers_have_not_taken_get_no_third() {
    let mut world = World { workers_refuse: true, ..World::with_jobs(50) };
    world.run(DAY);
    assert_eq!(world.submitted, 2);
    assert!(world.planner.trouble().unwrap().contains("idle"));
    world.waiting_jobs -= 1;
    world.run(60);
    assert_eq!(world.submitted, 2);
    world.waiting_jobs += 1;
    world.run(5);
    assert_eq!(world.submitted, 3);
}

#[test]
fn a_backlog_waits_in_the_queue_only_once() {
    let mut world = World { queue_seconds: 40, ..World::with_jobs(1000) };
    world.run(46);
    assert_eq!(world.slurm.values().filter(|job| job.last_work.is_some()).count(), MOST);
}

#[test]
fn a_second_kind_gets_room_and_is_not_kept_for_the_jobs_of_the_first() {
    let mut world = World::with_jobs(100_000);
    world.run(60);
    assert!(world.slurm.values().all(|job| job.kind == 0));
    world.gpu_jobs = 10;
    world.run(30);
    assert_eq!(world.gpu_jobs, 0);
    world.run(320);
    assert_eq!(world.slurm.values().filter(|job| job.kind == 0).count(), MOST);
}

#[test]
fn trouble_is_reported_only_while_it_lasts() {
    let mut world = World { queue_seconds: DAY, reason: "PartitionTimeLimit", ..World::with_jobs(50) };
    world.run(60);
    assert_eq!(world.planner.trouble(), Some("Slurm will not start allocation 1: PartitionTimeLimit"));
    world.reason = "QOSMaxJobsPerUserLimit";
    world.tell(Input::Submitted(Err("QOSMaxSubmitJobPerUserLimit".into())));
    world.run(120);
    assert_eq!((world.planner.trouble(), world.slurm.len()), (None, MOST));
}
