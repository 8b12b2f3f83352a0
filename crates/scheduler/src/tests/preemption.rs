//! Tests of which jobs are preempted, and for whom. Each job's name begins with the initial of its user.

use mutirao_wire::Needs;
use mutirao_wire::traffic::{TransferProgress, TransferTotals};

use super::*;
use crate::preemption::{Fit, fit_in_place_of};

impl Bench {
    fn submit_as(&mut self, name: &str, is_preemptible: bool, mut fields: Value) -> Vec<String> {
        fields["OWNER"] = name[..1].into();
        fields["PREEMPTIBLE"] = is_preemptible.into();
        fields["TIMEOUT_MS"] = 86_400_000.into();
        let mut started = self.submit(name, fields);
        started.extend(self.wait(1));
        started
    }

    fn wait(&mut self, seconds: u64) -> Vec<String> {
        self.tick(self.now + Duration::from_secs(seconds))
    }

    fn running_names(&self) -> String {
        let mut names = Vec::from_iter(self.running.iter().map(|it| it.0.as_str()));
        names.sort_unstable();
        names.join(" ")
    }
}

#[test]
fn a_colleague_gets_a_fair_share_from_the_jobs_that_lose_least() {
    let mut bench = Bench::new(4, &Value::Null);
    for name in ["a1", "a2", "a3", "a4", "a5"] {
        bench.submit_as(name, name != "a4", json!({"ATTEMPTS": 1}));
    }
    for name in ["b1", "b2", "b3"] {
        bench.submit_as(name, true, json!({}));
    }
    bench.wait(3600);
    assert_eq!(bench.running_names(), "a1 a4 b1 b2");
    assert_eq!(bench.queue.job(bench.number("a3")).unwrap().attempts_left(), 1);
}

#[test]
fn a_job_with_a_checkpoint_loses_less_than_a_younger_one_without() {
    let mut bench = Bench::new(2, &json!({"MEMORY": 100, "CHECKPOINTS": true}));
    bench.submit_as("a-saves", true, json!({"SERVICE": "shell", "CHECKPOINT": "state"}));
    bench.submit_as("a-young", true, json!({}));
    bench.wait(60);
    bench.submit_as("b", false, json!({}));
    assert_eq!(bench.running_names(), "a-young b");
}

#[test]
fn two_users_do_not_take_the_only_slot_from_each_other_in_turn() {
    let mut bench = Bench::new(1, &Value::Null);
    bench.submit_as("a1", true, json!({}));
    bench.submit_as("a2", true, json!({}));
    assert_eq!(bench.submit_as("b1", true, json!({})), ["b1"]);
    bench.submit_as("b2", true, json!({}));
    assert!(bench.wait(3600).is_empty());
    assert_eq!(bench.end("b1"), ["a1"]);
    assert!(bench.wait(3600).is_empty());
}

#[test]
fn urgent_jobs_overtake_a_preemptible_sweep_that_has_waited_longer() {
    let mut bench = Bench::new(1, &Value::Null);
    bench.submit_as("a1", true, json!({}));
    assert!(bench.submit_as("a2", true, json!({})).is_empty());
    bench.wait(600);
    assert_eq!(bench.submit_as("a-urgent1", true, json!({"PRIORITY": 5})), ["a-urgent1"]);
    assert!(bench.submit_as("a-urgent2", true, json!({"PRIORITY": 5})).is_empty());
    assert_eq!(bench.end("a-urgent1"), ["a-urgent2"]);
    assert_eq!(bench.end("a-urgent2"), ["a1"]);
}

#[test]
fn a_job_runs_twice_as_long_after_each_preemption() {
    let mut bench = Bench::new(1, &Value::Null);
    bench.submit_as("a", true, json!({}));
    let waits = [0, 1, 2, 3].map(|nth| {
        let name = format!("b{nth}");
        let since = bench.now;
        bench.submit_as(&name, false, json!({}));
        while bench.running_names() != name {
            bench.wait(1);
        }
        bench.end(&name);
        bench.now.since(since).as_secs()
    });
    assert_eq!(waits, [1, 5, 10, 20]);
}

#[test]
fn gpus_are_contested_although_slots_are_free() {
    let mut bench = Bench::with_cards(&json!([{"MEMORY": 24}, {"MEMORY": 24}]));
    for name in ["b-cpu1", "b-cpu2", "b-cpu3"] {
        bench.submit_as(name, false, json!({}));
    }
    for name in ["a1", "a2", "a3", "a4", "a5"] {
        bench.submit_as(name, true, json!({"GPU_MEMORY": 12}));
    }
    assert_eq!(bench.submit_as("b", false, json!({"NEEDS": ["gpu"]})), ["b"]);
    assert_eq!((bench.running_names().as_str(), bench.gpus_of("b")), ("a1 a2 b b-cpu1 b-cpu2 b-cpu3", vec![1]));
}

#[test]
fn nothing_is_preempted_for_a_job_that_could_still_not_start() {
    let mut bench = Bench::with_gpu(2);
    bench.submit_as("a-gpu", false, json!({"NEEDS": ["gpu"]}));
    bench.submit_as("a-cpu", true, json!({}));
    for (name, needs) in [("b", json!({"NEEDS": ["gpu"]})), ("c", json!({"SLOTS": 2})), ("d", json!({"SERVICE": "y"}))]
    {
        bench.submit_as(name, false, needs);
    }
    assert_eq!(bench.running_names(), "a-cpu a-gpu");
}

#[test]
fn a_job_that_is_requeued_by_hand_goes_to_the_end_of_its_queue() {
    let mut bench = Bench::new(1, &Value::Null);
    bench.submit_as("a1", false, json!({"ATTEMPTS": 1}));
    bench.submit_as("a2", false, json!({}));
    assert!(bench.queue.requeue_running(bench.number("a2"), bench.now).is_err());
    bench.queue.requeue_running(bench.number("a1"), bench.now).unwrap();
    assert_eq!(bench.settle(), ["a2"]);
    assert_eq!(bench.end("a2"), ["a1"]);
}

#[test]
fn a_job_does_not_time_out_while_a_requeued_one_is_stopping() {
    let mut bench = Bench::new(1, &json!({"MEMORY": 100, "CHECKPOINTS": true}));
    bench.submit_as("a1", false, json!({"SERVICE": "shell", "STOP_WITHIN_MS": 1_200_000}));
    bench.submit("a2", json!({"TIMEOUT_MS": 1000}));
    bench.wait(1);
    bench.queue.requeue_running(bench.number("a1"), bench.now).unwrap();
    assert_eq!(bench.settle(), ["a2"]);
    assert!(bench.wait(1200).is_empty());
    assert_eq!(bench.running_names(), "a2");
}

#[test]
fn a_job_that_is_delivering_its_outputs_is_not_preempted() {
    let mut bench = Bench::new(1, &Value::Null);
    bench.submit_as("a", true, json!({}));
    let delivering = TransferTotals { jobs: 1, ..TransferTotals::default() };
    let traffic = TransferProgress { delivering, ..TransferProgress::default() };
    bench.queue.on_transfer_report(&bench.running[0].1, traffic, bench.now);
    assert!(bench.submit_as("b", false, json!({})).is_empty());
}

#[test]
fn each_claim_first_waits_for_the_idle_slots_of_other_masters() {
    let mut bench = Bench::new(1, &Value::Null);
    bench.rank = Some(0);
    bench.submit_as("a", true, json!({}));
    assert!(bench.submit_as("b1", false, json!({})).is_empty());
    bench.receive(CLIENT, &json!({"TASK": "CANCEL", "KEY": "b1"}));
    bench.wait(1);
    bench.wait(60);
    assert!(!bench.scheduler.may_preempt(&bench.queue, None) && bench.scheduler.deadline().is_none());
    assert!(bench.submit_as("b2", false, json!({})).is_empty());
    assert_eq!(bench.wait(2), ["b2"]);
}

#[test]
fn only_what_a_guest_has_declared_is_certain_to_be_freed() {
    let named = |name| Needs::default().with_named([name]).unwrap();
    let part = |bytes| Needs::default().with_gpu_memory(bytes);
    let memory = |bytes| Needs::default().with_memory(bytes);
    for (taken, wanted, fit) in [
        (named("gpu"), Needs::default(), Fit::Certain),
        (part(4), named("gpu"), Fit::Certain),
        (part(4), part(4), Fit::Certain),
        (part(4), part(80), Fit::Unknown),
        (named("gpu"), part(80), Fit::Unknown),
        (named("gpu"), named("typo"), Fit::Unknown),
        (named("gpu"), memory(8), Fit::Unknown),
        (memory(4), memory(8), Fit::TooLarge),
        (named("gpu"), named("gpu=2"), Fit::TooLarge),
        (Needs::default(), part(4), Fit::TooLarge),
    ] {
        assert_eq!(fit_in_place_of(&taken, &wanted), fit, "{wanted:?} in place of {taken:?}");
    }
}
