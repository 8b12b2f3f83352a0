//! Tests that the usage accounting charges each attempt exactly once, also across crashes.

use mutirao_sorted::SortedMap;
use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_wire::Needs;
use mutirao_wire::accounting::AccountKind;
use proptest::prelude::*;

use super::*;
use crate::history::History;
use crate::history::usage::{Amounts, StoredUsage, UsageMeter};

/// A lab's queue with its meter, its job log, and the last snapshot of the meter.
struct MeteredQueue {
    harness: QueueHarness,
    history: History,
    boot: u32,
    log: SortedMap<JobNumber, (JobSpec, StoredState, Time)>,
    unwritten: Vec<JobWrite>,
    snapshot: Option<StoredUsage>,
}

impl MeteredQueue {
    fn new() -> MeteredQueue {
        let harness = QueueHarness::durable();
        let history = History::default();
        let mut new =
            MeteredQueue { harness, history, boot: 0, log: SortedMap::new(), unwritten: Vec::new(), snapshot: None };
        new.crash(Duration::ZERO);
        new
    }

    /// Loses what is not stored, and starts again after `downtime`.
    fn crash(&mut self, downtime: Duration) {
        let now = self.harness.now + downtime;
        self.boot += 1;
        self.unwritten.clear();
        let config = QueueConfig { job_timeout: SECOND * 1_000_000, attempts: 1000, ..QueueConfig::default() };
        let mut queue = Queue::new(config, &worker("3fa9c1d2"), self.boot);
        queue.set_grace_policy(GracePolicy::Growing);
        queue.set_hold_duration(SECOND * 10);
        for (number, (spec, state, at)) in &self.log {
            queue.restore(stored(*number, spec.clone(), state.clone(), now.since(*at), now.since(*at)), now);
        }
        self.history.usage = UsageMeter::restored(self.snapshot.clone());
        queue.start_reporting_runs(&self.history.usage.start(false, now.since(Time::ZERO), now));
        self.harness = QueueHarness { queue, now, effects: Vec::new(), last_ticket: Ticket(0) };
        self.step(|_| {});
    }

    /// Handles one input, as the node does.
    fn step<T>(&mut self, input: impl FnOnce(&mut QueueHarness) -> T) -> T {
        let outcome = input(&mut self.harness);
        self.unwritten.extend(writes(&self.harness.effects()).into_iter().cloned());
        for run in self.harness.queue.drain_runs() {
            self.history.charge_attempt(run, ServerId::to_string, |_| Some(40), self.harness.now);
        }
        outcome
    }

    fn sync(&mut self) {
        let now = self.harness.now;
        for write in std::mem::take(&mut self.unwritten) {
            match write {
                JobWrite::Put { number, spec } => {
                    self.log.insert(number, (spec, StoredState::Open { attempt: 0, spared: 0 }, now));
                }
                JobWrite::State { number, state } => {
                    self.log.entry(number).and_modify(|job| *job = (job.0.clone(), state, now));
                }
                JobWrite::Remove { number } => _ = self.log.remove(&number),
            }
        }
        self.step(QueueHarness::written);
    }

    fn save(&mut self) {
        self.step(|it| it.queue.report_running());
        let state = self.history.usage.state.clone();
        self.snapshot = Some(StoredUsage { state, uncounted: self.harness.queue.unreported_jobs() });
    }

    fn submit(&mut self, needs: Needs) -> JobNumber {
        let options = literal!(JobOptions { needs, owner: Some("ana".to_owned()), ..JobOptions::default() });
        let result = self.step(|it| it.queue.submit_with(job("query"), Some(&options), it.now));
        let Ok(SubmitResult::New(number)) = result else { panic!("{result:?}") };
        self.sync();
        number
    }

    /// Starts a job and lets it run for `seconds`. Its start is stored with the worker's id and the exact time.
    fn run(&mut self, number: JobNumber, on: &str, seconds: u32) -> Attempt {
        let attempt = self.step(|it| it.start(number, on)).attempt;
        self.sync();
        let state = begun(attempt.attempt, on);
        self.log.entry(number).and_modify(|job| job.1 = state);
        self.harness.now = self.harness.now + SECOND * seconds;
        attempt
    }

    fn total(&self, kind: AccountKind, name: &str) -> Amounts {
        self.history.usage.totals(0..=u32::MAX).get(&(kind, name.into())).copied().unwrap_or_default()
    }

    /// Ana's jobs and slot seconds.
    fn of_ana(&self) -> (u64, u64) {
        let total = self.total(AccountKind::User, "ana");
        (total.jobs, total.slot_ms / 1000)
    }
}

fn measured(cpu_ms: u64) -> Json {
    Json::new(format!(r#"{{"EXIT":0,"mutirao.usage":[{cpu_ms},1]}}"#)).unwrap()
}

#[test]
fn every_attempt_counts_with_its_slots_cpu_and_share_of_gpus() {
    let mut master = MeteredQueue::new();
    let number = master.submit(Needs::default().with_slots(4).with_named(["gpu=2"]).unwrap().with_gpu_memory(10));
    let attempt = master.run(number, "hpc-slurm-17", 10);
    master.step(|it| it.queue.on_attempt_lost(&attempt, AttemptLoss::Preempted, "", it.now));
    let attempt = master.run(number, "hpc-slurm-18", 20);
    let failure = Outcome::Failed { detail: String::new(), result: Some(measured(700)), retry: true };
    master.step(|it| it.finish(&attempt, "hpc-slurm-18", failure));
    master.step(|it| it.advance(SECOND * 300));
    master.run(number, "W", 30);
    master.step(|it| it.queue.cancel(number, it.now)).unwrap();
    master.sync();
    let all = Amounts { jobs: 1, slot_ms: 240_000, cpu_ms: 700, gpu_ms: 30_000, measured_ms: 80_000 };
    assert_eq!(master.total(AccountKind::User, "ana"), all);
    assert_eq!(master.total(AccountKind::Machine, "hpc-slurm").slot_ms, 120_000);
    assert_eq!(master.total(AccountKind::Machine, "W").jobs, 1);
}

#[test]
fn an_attempt_that_dies_with_its_master_is_not_charged_for_the_downtime() {
    let mut master = MeteredQueue::new();
    let number = master.submit(Needs::default());
    master.run(number, "W", 100);
    master.save();
    master.crash(SECOND * 86_400);
    master.step(|it| it.queue.on_worker_returned(&worker("W"), WorkerProcessHistory::New, it.now));
    assert_eq!(master.of_ana(), (0, 100));
}

#[test]
fn a_retry_that_a_crash_undoes_does_not_count_the_job_again() {
    let mut master = MeteredQueue::new();
    let number = master.submit(Needs::default());
    let attempt = master.run(number, "W", 5);
    master.step(|it| it.finish(&attempt, "W", failed_permanently("")));
    master.sync();
    master.step(|it| it.queue.kick(number, it.now)).unwrap();
    master.save();
    master.crash(SECOND);
    assert_eq!(master.of_ana(), (1, 5));
}

#[test]
fn a_speculative_copy_and_the_attempt_that_it_replaces_count_once_each() {
    let mut master = MeteredQueue::new();
    let number = master.submit(Needs::default());
    master.history.record_lender(&worker("far"), Some("rui"));
    master.run(number, "far", 60);
    master.harness.queue.allow_speculation(number);
    let copy = master.step(|it| it.queue.speculate(number, &worker("W"), it.now)).unwrap().attempt;
    for _ in 0..2 {
        master.save();
        master.harness.now = master.harness.now + SECOND * 5;
    }
    let attempt = master.step(|it| it.queue.on_speculation_ended(&copy, &worker("W"), true, it.now)).unwrap();
    master.step(|it| it.finish(&attempt, "W", done()));
    master.sync();
    assert_eq!(master.of_ana(), (1, 80));
    assert_eq!(master.total(AccountKind::Borrowed, "rui").slot_ms, 70_000);
}

proptest! {
    /// Each job is preempted, and then runs through outages and crashes. These hit before and after the writes of the
    /// job log and of the snapshot, in any combination.
    #[test]
    fn usage_equals_the_time_that_attempts_ran(plans in prop::collection::vec(any::<[bool; 7]>(), 1..6)) {
        let mut master = MeteredQueue::new();
        let mut seconds = 0;
        for [saves_early, is_cut_off, crashes_early, syncs, saves_late, crashes_late, crashes_again] in &plans {
            let number = master.submit(Needs::default().with_slots(2));
            let attempt = master.run(number, "V", 7);
            master.step(|it| it.queue.on_attempt_lost(&attempt, AttemptLoss::Preempted, "", it.now));
            master.sync();
            master.save();
            let attempt = master.run(number, "W", 1000);
            if *saves_early {
                master.save();
            }
            if *is_cut_off {
                let is_held = master.step(|it| it.queue.hold_for_unresponsive_worker(&attempt, &worker("W"), SECOND, it.now));
                prop_assert!(is_held);
            }
            if *crashes_early {
                master.crash(Duration::ZERO);
            }
            master.harness.now = master.harness.now + SECOND * 3;
            prop_assert!(master.step(|it| it.queue.claim(&attempt, &worker("W"), it.now)));
            master.step(|it| it.finish(&attempt, "W", Outcome::Ok(measured(500))));
            if *syncs {
                master.sync();
            }
            if *saves_late {
                master.save();
            }
            for _ in [crashes_late, crashes_again].into_iter().filter(|crashes| **crashes) {
                master.crash(Duration::ZERO);
            }
            // The worker repeats its result until it is acknowledged.
            master.step(|it| it.finish(&attempt, "W", Outcome::Ok(measured(500))));
            master.sync();
            seconds += 2 * (7 + 1003);
        }
        prop_assert_eq!(master.of_ana(), (plans.len() as u64, seconds));
        prop_assert_eq!(master.total(AccountKind::Machine, "W").cpu_ms, 500 * plans.len() as u64);
    }
}
