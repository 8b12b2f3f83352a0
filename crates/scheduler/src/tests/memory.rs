//! Tests of memory estimates for jobs that declare no memory, on a worker with 1000 MiB. Each job is named after its
//! batch and its index.

use super::*;

impl Bench {
    fn with_batch(slots: u32, jobs: u32) -> Bench {
        let mut bench = Bench::new(slots, &json!({"MEMORY": 1000 << 20}));
        bench.batch("a", jobs);
        bench
    }

    fn batch(&mut self, batch: &str, jobs: u32) -> Vec<String> {
        (0..jobs).flat_map(|nth| self.submit(&format!("{batch}{nth}"), json!({"BATCH": batch}))).collect()
    }

    fn report(&mut self, name: &str, mebibytes: u64, mut status: Value) -> Vec<String> {
        status["RESULT"] = json!({"STDOUT": "", "mutirao.usage": [0, mebibytes << 20]});
        self.end_with(name, status)
    }

    fn ends_at(&mut self, name: &str, mebibytes: u64) -> Vec<String> {
        self.report(name, mebibytes, json!({"STATUS": "OK"}))
    }

    fn killed_at(&mut self, name: &str, mebibytes: u64) -> Vec<String> {
        self.report(name, mebibytes, json!({"STATUS": "NOK", "RETRY": true, "DETAIL": "x", "CAUSE": "OUT_OF_MEMORY"}))
    }

    fn oldest_ends_at(&mut self, mebibytes: u64) -> Vec<String> {
        self.ends_at(&self.running[0].0.clone(), mebibytes)
    }
}

#[test]
fn the_measured_peak_delays_starts_but_not_those_of_small_jobs() {
    let mut bench = Bench::with_batch(3, 9);
    assert!(bench.ends_at("a0", 400).is_empty());
    assert!(bench.why("a3").contains("too little memory, because earlier runs suggest that it needs 450.0 MiB"));
    assert_eq!(bench.batch("small", 2), ["small0"]);
    assert_eq!(bench.ends_at("small0", 5), ["small1"]);
    assert_eq!(bench.ends_at("a1", 400), ["a3"]);
}

#[test]
fn one_job_always_runs_and_an_outlier_is_forgotten() {
    let mut bench = Bench::with_batch(2, 99);
    assert!(bench.ends_at("a0", 5000).is_empty());
    assert_eq!(bench.ends_at("a1", 5), ["a2"]);
    (0..64).for_each(|_| _ = bench.oldest_ends_at(5));
    assert_eq!(bench.running.len(), 2);
}

#[test]
fn a_batch_of_medium_jobs_does_not_starve_one_of_large_jobs() {
    let mut bench = Bench::with_batch(4, 99);
    bench.batch("large", 9);
    for _ in 0..60 {
        bench.oldest_ends_at(if bench.running[0].0.starts_with("large") { 800 } else { 200 });
    }
    assert!(!bench.queue.is_queued(bench.queue.find(&JobRef::Key("large8".into())).unwrap()));
}

#[test]
fn a_killed_job_gets_more_memory_and_then_the_whole_worker() {
    let mut bench = Bench::with_batch(4, 4);
    assert!(bench.killed_at("a0", 100).is_empty(), "other programs must have the rest of the memory");
    assert_eq!(bench.ends_at("a1", 100), ["a0"]);
    bench.batch("small", 1);
    assert!(bench.killed_at("a0", 150).is_empty());
    assert!(bench.ends_at("a2", 100).is_empty() && bench.ends_at("a3", 100).is_empty());
    assert_eq!(bench.ends_at("small0", 5), ["a0"]);
    assert!(bench.killed_at("a0", 400).is_empty(), "it has no attempt left");
}

#[test]
fn a_killed_job_that_has_outgrown_its_worker_waits_for_a_larger_one() {
    let mut bench = Bench::with_batch(1, 2);
    bench.join(LinkId(6), "big", 1, &json!({"MEMORY": 2000 << 20}));
    assert!(bench.killed_at("a0", 950).is_empty());
    assert_eq!(bench.receive(CLIENT, &json!({"TASK": "CANCEL", "KEY": "a1"})), ["a0"]);
}
