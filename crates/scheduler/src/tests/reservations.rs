//! Tests of when jobs with resource requirements start.

use super::*;

#[test]
fn a_large_job_gathers_slots_and_only_a_more_urgent_job_overtakes_it() {
    let mut bench = Bench::with_gpu(3);
    assert_eq!(bench.submit("first", json!({})), ["first"]);
    assert!(bench.submit("large", json!({"SLOTS": 3})).is_empty());
    assert!(bench.submit("small", json!({})).is_empty());
    assert_eq!(bench.why("large"), "waits: it needs 3 slots, and capacity is kept for it on worker w");
    assert!(bench.why("small").contains("kept for a larger job"));
    assert_eq!(bench.submit("urgent", json!({"PRIORITY": 9})), ["urgent"]);
    assert!(bench.end("first").is_empty());
    assert_eq!(bench.end("urgent"), ["large"]);
    assert_eq!(bench.end("large"), ["small"]);
}

#[test]
fn cancelling_a_job_frees_its_resources_and_its_reservation() {
    let mut bench = Bench::with_gpu(3);
    bench.submit("first", json!({"MEMORY": 60}));
    bench.submit("large", json!({"SLOTS": 3}));
    bench.submit("small", json!({}));
    bench.submit("second", json!({"MEMORY": 60}));
    assert_eq!(bench.receive(CLIENT, &json!({"TASK": "CANCEL", "KEY": "large"})), ["small"]);
    assert_eq!(bench.receive(CLIENT, &json!({"TASK": "CANCEL", "KEY": "first"})), ["second"]);
}

#[test]
fn jobs_that_wait_for_a_gpu_or_fit_nowhere_keep_no_slot_idle() {
    let mut bench = Bench::with_gpu(2);
    assert_eq!(bench.submit("one", json!({"NEEDS": ["gpu"]})), ["one"]);
    assert!(bench.submit("two", json!({"NEEDS": ["gpu"]})).is_empty());
    assert!(bench.submit("huge", json!({"SLOTS": 3})).is_empty());
    assert_eq!(bench.submit("plain", json!({})), ["plain"]);
    assert!(bench.why("huge").starts_with("waits: no worker has the required resources"));
    assert_eq!(bench.end("one"), ["two"]);
}

#[test]
fn a_worker_that_reports_no_resources_gets_no_job_with_needs() {
    let mut bench = Bench::new(4, &Value::Null);
    assert!(bench.submit("large", json!({"SLOTS": 2})).is_empty());
    assert!(bench.why("large").contains("do not support its options"));
    assert_eq!(bench.submit("plain", json!({})), ["plain"]);
}

#[test]
fn a_sandboxed_users_job_waits_for_a_worker_that_lists_the_sandbox() {
    let has = json!({"MEMORY": 100});
    let job = json!({"SERVICE": "shell", "METHOD": "confined", "MEMORY": 1});
    // This worker lists no methods, so it accepts all others.
    let mut bench = Bench::new(4, &has);
    assert!(bench.submit("one", job.clone()).is_empty());
    assert_eq!(bench.reason("one"), WaitReason::NoSandbox { name: "w", more: 0, is_busy: false });
    let services = json!([{"NAME": "shell", "METHODS": ["run", "confined"]}]);
    let alive = json!({"WORKER": "ALIVE", "WORKER_UUID": "new", "SLOTS": 1, "SERVICES": services, "HAS": has});
    assert_eq!(bench.receive(LinkId(77), &alive), ["one"]);
    assert!(bench.submit("two", json!({"SERVICE": "shell", "METHOD": "confined"})).is_empty());
    assert_eq!(bench.reason("two"), WaitReason::NoSandbox { name: "w", more: 0, is_busy: true });
    assert!(bench.submit("wide", json!({"SERVICE": "shell", "METHOD": "confined", "SLOTS": 2})).is_empty());
    assert_eq!(bench.reason("wide"), WaitReason::NoSandbox { name: "w", more: 0, is_busy: false });
}

#[test]
fn queues_of_large_and_of_small_jobs_share_the_slots() {
    for [older, newer] in [[("large", 4), ("small", 1)], [("small", 1), ("large", 4)]] {
        let mut bench = Bench::with_gpu(4);
        for (queue, slots) in [older, newer] {
            (0..100)
                .for_each(|nth| _ = bench.submit(&format!("{queue}{nth}"), json!({"QUEUE": queue, "SLOTS": slots})));
        }
        let mut started = Vec::new();
        while started.len() < 50 {
            started.extend(bench.end(&bench.running[0].0.clone()));
        }
        let large = started.iter().filter(|name| name.starts_with("large")).count();
        assert!((8..=13).contains(&large), "{started:?}");
    }
}
