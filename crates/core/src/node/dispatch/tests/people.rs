//! How the people of a lab share its slots. A job is named after its person and its queue.

use mutirao_wire::{QueueName, Share};

use super::*;

impl Bench {
    fn of_lab(slots: u32) -> Bench {
        let mut bench = Bench::with_gpu(slots);
        bench.node.queue.share_among_people();
        bench
    }

    fn flood(&mut self, person: &str, queue: &str, slots: u32) {
        for nth in 0..80 {
            self.submit(&format!("{person}-{queue}{nth}"), json!({"OWNER": person, "QUEUE": queue, "SLOTS": slots}));
        }
    }

    /// Ends the oldest job so many times, and returns the jobs that start.
    fn turn_over(&mut self, times: usize) -> Vec<String> {
        (0..times).flat_map(|_| self.end(&self.running[0].0.clone())).collect()
    }
}

fn count(names: &[String], part: &str) -> usize {
    names.iter().filter(|name| name.contains(part)).count()
}

#[test]
fn free_slots_go_to_the_person_with_the_fewest_and_then_to_that_persons_queues() {
    let mut bench = Bench::of_lab(6);
    ["x", "y", "default"].iter().for_each(|queue| bench.flood("ana", queue, 1));
    bench.flood("bob", "default", 1);
    assert!(
        bench.why("bob-default0").contains("it is next; free slots go to the person who has the fewest, and bob has 0")
    );
    assert_eq!(count(&bench.turn_over(3), "bob"), 3);
    let started = bench.turn_over(36);
    assert_eq!(["ana-x", "ana-y", "ana-default", "bob"].map(|part| count(&started, part)), [6, 6, 6, 18]);
}

#[test]
fn a_weight_holds_whoever_waits_in_its_queue() {
    for slots in [1, 2, 8] {
        for people in [&["ana"][..], &["bob"], &["bob", "eva"]] {
            let mut bench = Bench::of_lab(slots);
            let heavy = (QueueName::new("heavy").unwrap(), Share { weight: 3, limit: None });
            bench.node.queue.set_shares([heavy].into_iter());
            bench.flood("ana", "light", 1);
            people.iter().for_each(|person| bench.flood(person, "heavy", 1));
            bench.turn_over(8);
            let started = bench.turn_over(40);
            assert!((28..=32).contains(&count(&started, "heavy")), "{slots} slots: {started:?}");
        }
    }
}

#[test]
fn neither_large_nor_small_jobs_crowd_out_another_person() {
    for [first, second] in [[4, 1], [1, 4]] {
        let mut bench = Bench::of_lab(4);
        ["x", "y", "z"].iter().for_each(|queue| bench.flood("ana", queue, first));
        bench.flood("bob", "x", second);
        let started = bench.turn_over(50);
        let [ana, bob] = [("ana", first), ("bob", second)].map(|(name, slots)| count(&started, name) as u32 * slots);
        assert!(ana.abs_diff(bob) <= 12, "{started:?}");
    }
}

#[test]
fn a_desktop_that_is_not_lent_gets_only_its_owners_jobs() {
    let mut bench = Bench::new(0, &json!({"MEMORY": 1, "OWNERS": ["ana"], "OWNER_SLOTS": 2, "NOT_LENT": "paused"}));
    assert!(bench.submit("other", json!({"OWNER": "bob"})).is_empty());
    assert!(bench.submit("unnamed", json!({})).is_empty());
    assert_eq!(bench.submit("own", json!({"OWNER": "ana"})), ["own"]);
    assert_eq!(bench.why("other"), "waits: the desktop w takes only its owner's jobs now (paused)");
}
