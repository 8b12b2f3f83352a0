//! Tests that the usage accounting charges each attempt exactly once, also across crashes.

use std::collections::BTreeMap;

use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_wire::accounting::AccountKind;
use mutirao_wire::cause::Cause;
use mutirao_wire::guests::GuestView;
use mutirao_wire::timeline::AttemptState;
use mutirao_wire::{Needs, Original};
use proptest::prelude::*;

use super::*;
use crate::history::History;
use crate::history::usage::{Amounts, RunJob, StoredUsage, UsageMeter};

/// A lab's queue with its meter, its job log, and the last snapshot of the meter.
struct MeteredQueue {
    harness: QueueHarness,
    history: History,
    boot: u32,
    log: BTreeMap<JobNumber, (JobSpec, StoredState, Time)>,
    unwritten: Vec<JobWrite>,
    snapshot: Option<StoredUsage>,
}

impl MeteredQueue {
    fn new() -> MeteredQueue {
        let harness = QueueHarness::durable();
        let history = History::default();
        let mut new =
            MeteredQueue { harness, history, boot: 0, log: BTreeMap::new(), unwritten: Vec::new(), snapshot: None };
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
        self.harness = QueueHarness { queue, now, effects: Vec::new(), last_seq: WriteSeq(0) };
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
        let options = JobOptions { needs, owner: Some("ana".to_owned()), ..JobOptions::default() };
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

    /// Completes the writes, and the replication of the jobs that have changed.
    fn sync_replicas(&mut self) {
        self.sync();
        for number in self.harness.queue.take_replica_changes() {
            self.step(|it| it.queue.set_awaits_replication(number, false, it.now));
        }
    }

    /// Submits a job that `backup` replicates, and returns its numbers on both masters.
    fn submit_replicated(&mut self, backup: &mut MeteredQueue) -> [JobNumber; 2] {
        let options = JobOptions { copies: Some(2), owner: Some("ana".to_owned()), ..JobOptions::default() };
        let result = self.step(|it| it.queue.submit_with(job("query"), Some(&options), it.now));
        let Ok(SubmitResult::New(number)) = result else { panic!("{result:?}") };
        self.sync_replicas();
        let spec = self.harness.queue.replica_of(number, true, self.harness.now).unwrap().spec.unwrap();
        let job_id = JobId::new(format!("first-1-{}", number.0)).unwrap();
        let address = "127.0.0.1:1".parse().unwrap();
        let original = Original { master: worker("first"), address, job_id: job_id.clone(), age: Duration::ZERO };
        backup.step(|it| it.queue.add_replica(original, spec, it.now)).unwrap();
        backup.sync_replicas();
        [number, backup.harness.queue.number(&job_id).unwrap()]
    }

    /// Merges the state that the job `theirs` has on another master.
    fn merge(&mut self, number: JobNumber, other: &MeteredQueue, theirs: JobNumber) {
        let copy = other.harness.queue.replica_of(theirs, false, other.harness.now).unwrap();
        self.step(|it| it.queue.merge(number, copy, true, it.now));
        self.sync_replicas();
    }

    /// Charges an attempt of one of Rui's jobs that has run for `seconds` so far.
    fn host(&mut self, job: usize, attempt: u32, state: AttemptState, seconds: u32) {
        let guest = GuestView {
            attempt: Attempt { job_id: JobId::new(format!("guest-1-{job}")).unwrap(), attempt },
            state,
            neighbour: "rui (rui-desktop)".to_owned(),
            user: None,
            service: name("query"),
            method: ServiceName::run(),
            command: String::new(),
            worker: worker("W"),
            worker_name: "W".to_owned(),
            slots: 1,
            age: Duration::ZERO,
            duration: SECOND * seconds,
            cpu: None,
            peak_memory: None,
            was_denied: false,
        };
        self.history.usage.charge_guest(&guest, "rui", 0, self.harness.now);
    }

    fn pass(&mut self, seconds: u32) {
        self.harness.now = self.harness.now + SECOND * seconds;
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
    let failure =
        Outcome::Failed { detail: String::new(), result: Some(measured(700)), retry: true, cause: Cause::Other };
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

#[test]
fn a_job_that_is_cancelled_while_it_waits_has_hours_but_does_not_count() {
    let mut master = MeteredQueue::new();
    let number = master.submit(Needs::default());
    let attempt = master.run(number, "W", 5);
    master.step(|it| it.queue.on_attempt_lost(&attempt, AttemptLoss::Preempted, "", it.now));
    master.step(|it| it.queue.cancel(number, it.now)).unwrap();
    master.sync();
    assert_eq!(master.of_ana(), (0, 5));
}

#[test]
fn of_two_ends_of_a_replicated_job_only_the_winner_counts_it() {
    let [mut primary, mut backup] = [(); 2].map(|()| MeteredQueue::new());
    let [number, replica] = primary.submit_replicated(&mut backup);
    primary.run(number, "V", 5);
    primary.step(|it| it.queue.cancel(number, it.now)).unwrap();
    let attempt = backup.run(replica, "W", 30);
    backup.step(|it| it.finish(&attempt, "W", done()));
    backup.sync_replicas();
    primary.merge(number, &backup, replica);
    assert_eq!([primary.of_ana(), backup.of_ana()], [(0, 5), (1, 30)]);
}

#[test]
fn pruning_keeps_what_a_guest_was_charged_while_it_may_be_running() {
    for has_restarted in [false, true] {
        let mut master = MeteredQueue::new();
        master.pass(10);
        master.host(0, 1, AttemptState::Failed, 10);
        master.pass(20);
        master.host(0, 2, AttemptState::Running, 20);
        master.save();
        match has_restarted {
            true => master.crash(SECOND * 7200),
            false => master.pass(7200),
        }
        master.pass(1);
        for job in 1..=300 {
            master.host(job, 1, AttemptState::Done, 1);
        }
        let running = RunJob::Guest(JobId::new("guest-1-0").unwrap());
        master.history.usage.on_running_charged(|job| *job == running, master.harness.now);
        assert_eq!(master.history.usage.state.watermarks.len(), 1);
        master.host(0, 2, AttemptState::Done, 7221);
        assert_eq!(master.total(AccountKind::Lent, "rui").slot_ms, (10 + 7221 + 300) * 1000);
    }
}

proptest! {
    /// Replicated jobs run on either master, on its own workers or a neighbour's, beside that neighbour's guests. Both
    /// masters crash with snapshots from before or after the end.
    #[test]
    fn replicas_loans_and_guests_count_once(plans in prop::collection::vec(any::<[bool; 9]>(), 1..6)) {
        let mut masters = [(); 2].map(|()| MeteredQueue::new());
        for master in &mut masters {
            master.history.record_lender(&worker("far"), Some("rui"));
            master.save();
        }
        // The jobs and seconds of each master, and the seconds on the neighbour's worker.
        let mut own = [(0, 0); 2];
        let mut borrowed = 0;
        for (guest, plan) in plans.iter().enumerate() {
            let [is_taken_over, is_preempted, is_borrowed, crashes_early, is_acknowledged, late @ ..] = *plan;
            let [primary, backup] = &mut masters;
            let [first, second] = primary.submit_replicated(backup);
            let ((runner, number), (other, copy)) = match is_taken_over {
                true => ((backup, second), (primary, first)),
                false => ((primary, first), (backup, second)),
            };
            if is_preempted {
                let attempt = runner.run(number, "V", 7);
                runner.step(|it| it.queue.on_attempt_lost(&attempt, AttemptLoss::Preempted, "", it.now));
                runner.sync_replicas();
                runner.save();
            }
            other.pass(60);
            other.host(guest, 1, AttemptState::Running, 60);
            other.save();
            other.pass(30);
            other.host(guest, 1, AttemptState::Running, 90);
            if crashes_early {
                other.crash(Duration::ZERO);
            }
            other.pass(10);
            other.host(guest, 1, AttemptState::Done, 100);
            other.save();

            let site = if is_borrowed { "far" } else { "W" };
            let attempt = runner.run(number, site, 1000);
            runner.step(|it| it.finish(&attempt, site, done()));
            runner.sync();
            other.merge(copy, runner, number);
            if is_acknowledged {
                runner.sync_replicas();
            }
            for (master, saves, crashes) in [(runner, late[0], late[1]), (other, late[2], late[3])] {
                if saves {
                    master.save();
                }
                if crashes {
                    master.crash(Duration::ZERO);
                }
                master.sync_replicas();
            }
            let (jobs, seconds) = &mut own[usize::from(is_taken_over)];
            *jobs += 1;
            *seconds += 1000 + 7 * u64::from(is_preempted);
            borrowed += 1000 * u64::from(is_borrowed);
        }
        prop_assert_eq!(masters.each_ref().map(MeteredQueue::of_ana), own);
        let seconds = |kind, name: &str| masters.iter().map(|it| it.total(kind, name).slot_ms / 1000).sum::<u64>();
        let lent = 100 * plans.len() as u64;
        prop_assert_eq!((seconds(AccountKind::Borrowed, "rui"), seconds(AccountKind::Lent, "rui")), (borrowed, lent));
        let on_machines = seconds(AccountKind::Machine, "V") + seconds(AccountKind::Machine, "W");
        prop_assert_eq!(seconds(AccountKind::User, "ana") + lent, on_machines + borrowed);
        prop_assert_eq!(masters.iter().map(|it| it.total(AccountKind::Lent, "rui").jobs).sum::<u64>(), plans.len() as u64);
    }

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
