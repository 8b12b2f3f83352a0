//! Tests of which GPU a job gets. Memory is in bytes, to keep the numbers small.

use super::*;

impl Bench {
    /// Creates a master with the worker `w`, which has eight slots and these GPUs.
    pub(super) fn with_cards(cards: &Value) -> Bench {
        let mut bench = Bench::without_workers();
        bench.measure(cards);
        bench
    }

    /// Reports the GPUs of `w`, and returns the jobs that start.
    fn measure(&mut self, cards: &Value) -> Vec<String> {
        let has = json!({"MEMORY": 100, "GPUS": cards});
        self.receive(
            WORKER,
            &json!({"WORKER": "ALIVE", "WORKER_UUID": "w", "SLOTS": 8, "SERVICES": ["x", "shell"], "HAS": has}),
        )
    }

    pub(super) fn gpus_of(&self, name: &str) -> Vec<u32> {
        let (_, attempt, _) = self.running.iter().find(|it| it.0 == name).unwrap();
        self.farm.get(&id("w")).unwrap().gpus_of(attempt).units().collect()
    }

    /// Ends the running jobs, which fail on the GPUs in `bad`, until none is left. Returns how many attempts failed.
    fn run_with_bad_gpus(&mut self, bad: &[u32]) -> usize {
        let mut failures = 0;
        // A bad GPU fails faster than a good one succeeds.
        while let Some((name, ..)) =
            self.running.iter().min_by_key(|it| !bad.contains(&self.gpus_of(&it.0)[0])).cloned()
        {
            if bad.contains(&self.gpus_of(&name)[0]) {
                failures += 1;
                self.end_with(&name, json!({"STATUS": "NOK", "DETAIL": "out of memory", "RETRY": false}));
            } else {
                self.end(&name);
            }
        }
        failures
    }
}

#[test]
fn small_jobs_share_a_gpu_and_leave_the_other_whole() {
    let mut bench = Bench::with_cards(&json!([{"MEMORY": 48}, {"MEMORY": 24}]));
    for name in ["a", "b"] {
        bench.submit(name, json!({"GPU_MEMORY": 10}));
        assert_eq!(bench.gpus_of(name), [1]);
    }
    bench.submit("whole", json!({"NEEDS": ["gpu"]}));
    assert_eq!(bench.gpus_of("whole"), [0]);
    assert!(bench.submit("c", json!({"GPU_MEMORY": 10})).is_empty());
    assert_eq!(bench.why("c"), "waits: it needs 10B of GPU memory, and capacity is kept for it on worker w");
    assert_eq!(bench.end("a"), ["c"]);
}

#[test]
fn small_jobs_are_packed_across_workers_and_onto_a_gpu_that_looks_busy() {
    let mut bench = Bench::with_cards(&json!([{"MEMORY": 40}]));
    let has = json!({"MEMORY": 100, "GPUS": [{"MEMORY": 40}]});
    bench.receive(
        LinkId(77),
        &json!({"WORKER": "ALIVE", "WORKER_UUID": "v", "SLOTS": 8, "SERVICES": ["x"], "HAS": has}),
    );
    for name in ["a", "b", "c"] {
        assert_eq!(bench.submit(name, json!({"GPU_MEMORY": 10})), [name]);
    }
    assert_eq!(bench.submit("whole", json!({"NEEDS": ["gpu"]})), ["whole"]);

    let mut bench = Bench::with_cards(&json!([{"MEMORY": 40}, {"MEMORY": 40}]));
    bench.submit("a", json!({"GPU_MEMORY": 10}));
    bench.measure(&json!([{"MEMORY": 40, "OUTSIDE": 2, "BUSY": true}, {"MEMORY": 40}]));
    bench.submit("b", json!({"GPU_MEMORY": 10}));
    assert_eq!([bench.gpus_of("a"), bench.gpus_of("b")], [[0], [0]]);
}

#[test]
fn jobs_with_a_gpu_get_extra_slots_and_are_still_packed() {
    let card = json!({"MEMORY": 48});
    let mut bench = Bench::new(1, &json!({"MEMORY": 100, "GPUS": [card, card], "GPU_SLOTS": true}));
    assert_eq!(bench.submit("cpu0", json!({})), ["cpu0"]);
    assert!(bench.submit("cpu1", json!({})).is_empty());
    assert!(matches!(bench.reason("cpu1"), WaitReason::Busy(_)), "{}", bench.why("cpu1"));
    for name in ["a", "b"] {
        bench.submit(name, json!({"GPU_MEMORY": 10}));
        assert_eq!(bench.gpus_of(name), [0]);
    }
    assert!(bench.submit("c", json!({"GPU_MEMORY": 10})).is_empty());
    assert!(bench.submit("no-memory", json!({"NEEDS": ["gpu"], "MEMORY": 101})).is_empty());
    assert_eq!(bench.submit("whole", json!({"NEEDS": ["gpu"]})), ["whole"]);
    assert!(bench.end("whole").is_empty());
    assert_eq!(bench.end("a"), ["c"]);
    assert_eq!(bench.end("cpu0"), ["cpu1"]);
}

#[test]
fn a_job_with_a_free_gpu_gets_the_next_slots_unless_its_priority_is_lower() {
    for (priority, slots, first) in [(5, 1, "gpu"), (5, 2, "gpu"), (4, 1, "cpu2")] {
        let mut bench = Bench::new(2, &json!({"MEMORY": 100, "GPUS": [{}]}));
        (0..5).for_each(|nth| _ = bench.submit(&format!("cpu{nth}"), json!({"PRIORITY": 5})));
        assert!(bench.submit("gpu", json!({"NEEDS": ["gpu"], "PRIORITY": priority, "SLOTS": slots})).is_empty());
        assert_eq!([bench.end("cpu0"), bench.end("cpu1")].concat()[0], first, "priority {priority}, {slots} slots");
    }
}

#[test]
fn a_stream_of_jobs_with_a_gpu_does_not_starve_one_without() {
    let mut bench = Bench::new(1, &json!({"MEMORY": 100, "GPUS": [{}]}));
    bench.submit("gpu", json!({"NEEDS": ["gpu"]}));
    bench.submit("cpu", json!({}));
    (0..100).for_each(|nth| _ = bench.submit(&format!("gpu{nth}"), json!({"NEEDS": ["gpu"]})));
    let started = std::iter::successors(Some("gpu".to_owned()), |name| bench.end(name).pop());
    assert_eq!(started.take_while(|name| name != "cpu").count(), 33);
}

#[test]
fn jobs_without_a_gpu_fill_the_other_workers_first() {
    let mut bench = Bench::with_cards(&json!([{}]));
    bench.join(LinkId(77), "v", 3, &json!({"MEMORY": 100}));
    for (nth, fields) in [json!({}), json!({"MEMORY": 1}), json!({}), json!({})].into_iter().enumerate() {
        bench.submit(&nth.to_string(), fields);
    }
    assert_eq!(Vec::from_iter(bench.running.iter().map(|it| it.2 == WORKER)), [false, false, false, true]);
}

#[test]
fn a_request_for_the_nominal_size_gets_a_whole_gpu_unless_a_larger_one_is_free() {
    let card = json!({"MEMORY": 950, "NOMINAL": 1000, "OUTSIDE": 10});
    let mut bench = Bench::with_cards(&json!([card, {"MEMORY": 1500}]));
    for (name, unit) in [("a", 1), ("b", 0)] {
        bench.submit(name, json!({"GPU_MEMORY": 1000}));
        assert_eq!(bench.gpus_of(name), [unit]);
    }
    bench.submit("small", json!({"GPU_MEMORY": 1}));
    assert_eq!(bench.gpus_of("small"), [1]);

    let mut bench = Bench::with_cards(&json!([card]));
    assert!(bench.submit("too-large", json!({"GPU_MEMORY": 1001})).is_empty());
    bench.submit("small", json!({"GPU_MEMORY": 1}));
    assert!(bench.submit("nominal", json!({"GPU_MEMORY": 1000})).is_empty());
    assert_eq!(bench.end("small"), ["nominal"]);
}

#[test]
fn a_gpu_that_others_use_gets_only_jobs_that_fit_beside_them() {
    let mut bench = Bench::with_cards(&json!([{"MEMORY": 24, "OUTSIDE": 16, "BUSY": true}, {"FAULT": "lost"}]));
    assert!(bench.submit("whole", json!({"NEEDS": ["gpu"]})).is_empty());
    assert_eq!(bench.why("whole"), "waits: it needs gpu, but other programs are using GPUs of worker w");
    assert!(bench.submit("large", json!({"GPU_MEMORY": 9})).is_empty());
    assert_eq!(bench.submit("small", json!({"GPU_MEMORY": 8})), ["small"]);
    bench.end("small");
    // A display takes memory, but does not keep a job from having the whole GPU.
    assert_eq!(bench.measure(&json!([{"MEMORY": 24, "OUTSIDE": 1}, {"FAULT": "lost"}])), ["whole"]);
}

#[test]
fn a_job_that_fits_no_gpu_says_why() {
    for (cards, why) in [
        (json!([{"MEMORY": 24}]), "the largest GPU has 24B"),
        (json!([{}]), "no worker has measured the memory of a GPU (--needs gpu takes a whole one)"),
        (json!([{"MEMORY": 48, "FAULT": "it is lost"}]), "a GPU of worker w is unusable: it is lost"),
    ] {
        let mut bench = Bench::with_cards(&cards);
        bench.submit("a", json!({"GPU_MEMORY": 25}));
        assert_eq!(bench.reason("a"), WaitReason::NeedsUnmet);
        assert!(bench.why("a").ends_with(why), "{}", bench.why("a"));
    }
    let mut older = Bench::with_gpu(1);
    assert!(older.submit("a", json!({"GPU_MEMORY": 1, "NEEDS": ["gpu"]})).is_empty());
}

#[test]
fn sharing_jobs_do_not_starve_a_job_that_needs_a_whole_gpu() {
    let mut bench = Bench::with_cards(&json!([{"MEMORY": 24}, {"MEMORY": 24}]));
    let small = |bench: &mut Bench, nth: usize| bench.submit(&format!("s{nth}"), json!({"GPU_MEMORY": 10}));
    (0..4).for_each(|nth| _ = small(&mut bench, nth));
    bench.submit("whole", json!({"NEEDS": ["gpu"]}));
    (4..20).for_each(|nth| _ = small(&mut bench, nth));
    let started = Vec::from_iter(["s0", "s2", "s1", "s3"].into_iter().flat_map(|name| bench.end(name)));
    assert!(started.contains(&"whole".to_owned()), "{started:?}");
}

#[test]
fn jobs_move_from_bad_gpus_to_good_ones_even_if_these_have_worked_before() {
    for (bad, is_proven) in [(&[0][..], false), (&[0, 1], false), (&[0], true)] {
        let mut bench = Bench::with_cards(&json!([{}, {}, {}, {}]));
        let submit = |bench: &mut Bench, prefix: &str| {
            for nth in 0..20 {
                bench.submit(&format!("{prefix}{nth}"), json!({"SERVICE": "shell", "BATCH": "b", "NEEDS": ["gpu"]}));
            }
        };
        if is_proven {
            submit(&mut bench, "early");
            bench.run_with_bad_gpus(&[]);
        }
        submit(&mut bench, "job");
        assert!(bench.run_with_bad_gpus(bad) <= 4 * bad.len());
        assert_eq!(bench.queue.counts().ok, if is_proven { 40 } else { 20 }, "bad GPUs {bad:?}");
        let blamed = bench.scheduler.failing_workers(&bench.queue, bench.now).next().unwrap();
        assert!(blamed.reason.starts_with("worker w (GPU 0) failed"), "{}", blamed.reason);
    }
}

#[test]
fn only_an_error_that_names_the_gpu_waits_long_for_a_busy_one() {
    for (error, waits) in [("RuntimeError: CUDA error: out of memory", true), ("no such file: train_gpu.py", false)] {
        let mut bench = Bench::with_cards(&json!([{}, {}]));
        bench.submit("long", json!({"SERVICE": "shell", "BATCH": "other", "NEEDS": ["gpu"]}));
        bench.submit("job", json!({"SERVICE": "shell", "BATCH": "b", "NEEDS": ["gpu"]}));
        bench.end_with("job", json!({"STATUS": "NOK", "DETAIL": error, "RETRY": false}));
        for second in 1..=15 {
            bench.tick(Time::ZERO + Duration::from_secs(second));
        }
        assert_eq!(bench.queue.counts().nok, u64::from(!waits), "{error}");
        assert_eq!(bench.end("long") == ["job"], waits, "{error}");
    }
}

#[test]
fn jobs_that_fail_on_every_gpu_end() {
    let mut bench = Bench::with_cards(&json!([{}, {}, {}, {}]));
    for nth in 0..20 {
        bench.submit(&format!("job{nth}"), json!({"SERVICE": "shell", "BATCH": "b", "NEEDS": ["gpu"]}));
    }
    assert!(bench.run_with_bad_gpus(&[0, 1, 2, 3]) <= 24);
    assert_eq!(bench.queue.counts().nok, 20);
}
