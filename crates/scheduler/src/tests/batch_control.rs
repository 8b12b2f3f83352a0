//! Tests of what users set for their batches. Each job is named after its batch.

use mutirao_wire::batch_control::{ControlChange, Overrides};
use mutirao_wire::{BatchName, Share};

use super::*;

impl Bench {
    pub(super) fn control(&mut self, batch: &str, change: ControlChange) -> Vec<String> {
        let name = BatchName::new(batch).unwrap();
        let controls = self.queue.controls_after(&name, &change);
        self.queue.set_controls(&name, Some(controls));
        self.queue.override_jobs(&name, change.overrides, self.now).unwrap();
        self.settle()
    }

    fn pause(&mut self, batch: &str, is_paused: bool) -> Vec<String> {
        self.control(batch, ControlChange { is_paused: Some(is_paused), ..ControlChange::default() })
    }

    fn throttle(&mut self, batch: &str, limit: u64) -> Vec<String> {
        self.control(batch, ControlChange { max_running: Some(limit), ..ControlChange::default() })
    }

    fn fill(&mut self, batch: &str, owner: &str, queue: &str) -> Vec<String> {
        let fields = json!({"BATCH": batch, "OWNER": owner, "QUEUE": queue});
        (0..6).flat_map(|nth| self.submit(&format!("{batch}{nth}"), fields.clone())).collect()
    }
}

#[test]
fn a_pause_or_a_limit_holds_back_only_its_batch_even_in_a_shared_queue() {
    for queue in ["default", "shared"] {
        let mut bench = Bench::with_gpu(4);
        bench.pause("a", true);
        assert!(bench.fill("a", "ana", queue).is_empty());
        assert!(bench.why("a0").starts_with("waits: its batch `a` is paused; `mutirao batch resume a` lets"));
        assert_eq!(bench.queue.shares().blocked_by_limits(), 6);
        assert_eq!(bench.submit("other", json!({"QUEUE": queue})), ["other"]);
        assert!(bench.throttle("a", 2).is_empty(), "a limit does not end the pause");
        assert_eq!(bench.pause("a", false), ["a0", "a1"]);
        assert_eq!(bench.queue.shares().startable().count(), 0, "no slot is borrowed");
        assert_eq!(bench.end("a0"), ["a2"]);
        assert_eq!(bench.throttle("a", 0), ["a3"]);
    }
}

#[test]
fn a_batch_cannot_loosen_the_limit_of_its_queue() {
    let mut bench = Bench::with_gpu(4);
    bench.queue.set_shares([(BatchName::new("a").unwrap(), Share { weight: 1, limit: Some(1) })].into_iter());
    assert_eq!(bench.fill("a", "ana", "a"), ["a0"]);
    assert!([bench.throttle("a", 3), bench.throttle("a", 0), bench.pause("a", false)].concat().is_empty());
    assert!(bench.why("a1").contains("its queue `a` is at its limit of 1"));
}

#[test]
fn a_priority_puts_a_batch_before_those_of_the_same_user_only() {
    let mut bench = Bench::with_gpu(1);
    assert_eq!(bench.fill("a", "ana", "a"), ["a0"]);
    bench.fill("b", "ana", "b");
    bench.fill("c", "bob", "c");
    let rival = |bench: &Bench, batch: &str| {
        let classes = bench.queue.classes();
        let class = classes.workloads().find(|class| classes.batch(*class).unwrap().as_str() == batch);
        bench.matcher().describe_own_rival(class.unwrap())
    };
    assert!(rival(&bench, "b").unwrap().contains("`mutirao batch pause a`"));
    assert_eq!([rival(&bench, "a"), rival(&bench, "c")], [None, None]);

    let overrides = Overrides { priority: Some(9), timeout: None };
    bench.control("b", ControlChange { overrides, ..ControlChange::default() });
    let mut started = Vec::from_iter((0..8).flat_map(|_| bench.end(&bench.running[0].0.clone())));
    started.sort();
    assert_eq!(started, ["b0", "b1", "b2", "b3", "c0", "c1", "c2", "c3"]);
}
