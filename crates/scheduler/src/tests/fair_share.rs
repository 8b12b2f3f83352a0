//! Tests of how the users of a lab share its slots. Each job is named after its user and its queue.

use mutirao_wire::{QueueName, Share};

use super::*;

impl Bench {
    fn with_user_shares(slots: u32) -> Bench {
        let mut bench = Bench::with_gpu(slots);
        bench.queue.enable_user_shares();
        bench
    }

    fn flood(&mut self, user: &str, queue: &str, slots: u32) {
        for nth in 0..80 {
            self.submit(&format!("{user}-{queue}{nth}"), json!({"OWNER": user, "QUEUE": queue, "SLOTS": slots}));
        }
    }

    /// Finishes the oldest running job `times` times, and returns the jobs that start.
    fn finish_oldest(&mut self, times: usize) -> Vec<String> {
        (0..times).flat_map(|_| self.end(&self.running[0].0.clone())).collect()
    }
}

fn count(names: &[String], part: &str) -> usize {
    names.iter().filter(|name| name.contains(part)).count()
}

#[test]
fn free_slots_go_to_the_user_with_the_fewest_and_then_to_that_users_queues() {
    let mut bench = Bench::with_user_shares(6);
    ["x", "y", "default"].iter().for_each(|queue| bench.flood("ana", queue, 1));
    bench.flood("bob", "default", 1);
    assert!(
        bench.why("bob-default0").contains("it is next; free slots go to the person who has the fewest, and bob has 0")
    );
    assert_eq!(count(&bench.finish_oldest(3), "bob"), 3);
    let started = bench.finish_oldest(36);
    assert_eq!(["ana-x", "ana-y", "ana-default", "bob"].map(|part| count(&started, part)), [6, 6, 6, 18]);
}

#[test]
fn a_queues_weight_applies_whichever_users_wait_in_it() {
    for slots in [1, 2, 8] {
        for users in [&["ana"][..], &["bob"], &["bob", "eva"]] {
            let mut bench = Bench::with_user_shares(slots);
            let heavy = (QueueName::new("heavy").unwrap(), Share { weight: 3, limit: None });
            bench.queue.set_shares([heavy].into_iter());
            bench.flood("ana", "light", 1);
            users.iter().for_each(|user| bench.flood(user, "heavy", 1));
            bench.finish_oldest(8);
            let started = bench.finish_oldest(40);
            assert!((28..=32).contains(&count(&started, "heavy")), "{slots} slots: {started:?}");
        }
    }
}

#[test]
fn neither_large_nor_small_jobs_crowd_out_another_user() {
    for [first, second] in [[4, 1], [1, 4]] {
        let mut bench = Bench::with_user_shares(4);
        ["x", "y", "z"].iter().for_each(|queue| bench.flood("ana", queue, first));
        bench.flood("bob", "x", second);
        let started = bench.finish_oldest(50);
        let [ana, bob] = [("ana", first), ("bob", second)].map(|(name, slots)| count(&started, name) as u32 * slots);
        assert!(ana.abs_diff(bob) <= 12, "{started:?}");
    }
}

#[test]
fn a_desktop_that_is_not_lent_gets_only_its_owners_jobs() {
    let mut bench = Bench::new(2, &json!({"MEMORY": 1, "OWNERS": ["ana"], "NOT_LENT": "paused"}));
    assert!(bench.submit("other", json!({"OWNER": "bob"})).is_empty());
    assert!(bench.submit("unnamed", json!({})).is_empty());
    assert_eq!(bench.submit("own", json!({"OWNER": "ana"})), ["own"]);
    assert_eq!(bench.why("other"), "waits: the desktop w takes only its owner's jobs now (paused)");
}

#[test]
fn a_user_with_many_small_jobs_still_gets_a_turn_on_the_only_gpu() {
    let mut bench = Bench::with_user_shares(4);
    (0..80).for_each(|nth| _ = bench.submit(&format!("ana{nth}"), json!({"OWNER": "ana", "NEEDS": ["gpu"]})));
    bench.submit("training", json!({"OWNER": "bob", "NEEDS": ["gpu"]}));
    bench.flood("bob", "default", 1);
    assert_eq!(count(&bench.finish_oldest(50), "training"), 1);
}
