use super::*;

/// A worker whose three slots have the first of four jobs that wait for their packages.
fn installing() -> Bench {
    let mut bench = Bench::new(3, &json!({"MEMORY": 100, "NAMED": ["python3-12"]}));
    for name in ["a1", "a2", "a3", "a4"] {
        bench.submit(name, json!({"BATCH": "a", "NEEDS": ["python3-12"], "PRIORITY": 5}));
    }
    for (_, attempt, _) in &bench.running {
        bench.queue.on_fetching(attempt, false, true);
    }
    assert!(bench.settle().is_empty());
    bench
}

#[test]
fn an_installation_keeps_one_slot_and_its_waiting_jobs_return_when_the_others_are_done() {
    let mut bench = installing();
    let started = ["b1", "b2", "b3"].map(|name| bench.submit(name, json!({"BATCH": "b", "PRIORITY": 5})).join(" "));
    assert_eq!(started, ["b1", "b2", ""]);
    assert_eq!(bench.end("b1"), ["b3"]);
    assert_eq!(bench.end("b2"), ["a2"]);
    assert_eq!(bench.running[0].0, "a1");
}

#[test]
fn jobs_that_wait_for_an_installation_give_way_only_to_one_that_fits_and_is_as_urgent() {
    let mut bench = installing();
    assert!(bench.submit("low", json!({"BATCH": "b", "PRIORITY": 4})).is_empty());
    assert!(bench.submit("whole", json!({"BATCH": "c", "PRIORITY": 5, "SLOTS": 3})).is_empty());
    assert_eq!(bench.submit("wide", json!({"BATCH": "d", "PRIORITY": 5, "SLOTS": 2})), ["wide"]);
    assert_eq!(bench.running.len(), 2);
}
