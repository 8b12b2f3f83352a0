//! Tests of data locality. Each job is named after its only input, which takes 100 ms to fetch.

use super::*;

fn input(id: u64) -> Vec<InputContent> {
    vec![InputContent { id, bytes: 1 << 20 }]
}

impl Bench {
    /// Creates two single-slot workers: `w` has inputs 1 and 2 cached, and `v` has 3 and 4.
    fn with_caches() -> Bench {
        let mut bench = Bench::with_gpu(1);
        bench.join(LinkId(6), "v", 1, &json!({"MEMORY": 100}));
        for (worker, id) in [("w", 1), ("w", 2), ("v", 3), ("v", 4)] {
            bench.scheduler.locality.record_cached(&ServerId::new(worker).unwrap(), &input(id));
        }
        bench.scheduler.locality.record_transfer(false, 1 << 20, Duration::from_millis(100));
        bench
    }

    /// Submits a job that reads input `id`, and answers the node's input lookups.
    fn submit_reader(&mut self, id: u64, priority: u8) {
        self.submit(&id.to_string(), json!({"BATCH": "b", "FILES": format!("set-{id}"), "PRIORITY": priority}));
        while let Some(jobs) = self.scheduler.locality.take_request() {
            let queue = &self.queue;
            let found =
                jobs.iter().map(|job| input(queue.key_of(queue.number(job).unwrap()).unwrap().parse().unwrap()));
            self.scheduler.locality.on_inputs_found(found.collect());
            self.settle();
        }
    }

    /// The worker on which a job is running after `millis` milliseconds.
    fn worker_of(&mut self, name: &str, millis: u64) -> Option<&str> {
        self.tick(Time::ZERO + Duration::from_millis(millis));
        let number = self.queue.find(&JobRef::Key(name.to_owned())).unwrap();
        self.queue.running_attempt(number).map(|(_, worker)| worker.as_str())
    }
}

#[test]
fn jobs_go_to_their_data_in_any_order() {
    for order in [[1, 2, 3], [3, 4, 1]] {
        let mut bench = Bench::with_caches();
        order.into_iter().for_each(|id| bench.submit_reader(id, 4));
        assert_eq!(bench.worker_of("1", 0), Some("w"));
        assert_eq!(bench.worker_of("3", 0), Some("v"));
    }
}

#[test]
fn a_slot_takes_no_lower_priority_and_waits_no_longer_than_the_transfer() {
    let mut bench = Bench::with_caches();
    [(1, 5), (2, 5), (3, 4)].into_iter().for_each(|(id, priority)| bench.submit_reader(id, priority));
    assert_eq!(bench.worker_of("2", 99), None);
    assert_eq!(bench.waits_until, Some(Time::ZERO + Duration::from_millis(100)));
    assert_eq!(bench.worker_of("2", 100), Some("v"));
}

#[test]
fn another_user_neither_waits_for_locality_nor_loses_a_turn() {
    let mut bench = Bench::with_caches();
    bench.queue.enable_user_shares();
    [1, 2].into_iter().for_each(|id| bench.submit_reader(id, 4));
    bench.submit("other", json!({"OWNER": "bob"}));
    assert_eq!(bench.worker_of("other", 0), Some("v"));
}

#[test]
fn a_job_starts_although_its_lookup_hangs() {
    let mut bench = Bench::with_caches();
    assert!(bench.submit("1", json!({"FILES": "set"})).is_empty());
    assert!(bench.worker_of("1", 500).is_some());
}
