//! Tests of sending jobs ahead to a worker with one slot, 40 ms away. The jobs `a0` to `a19` are ana's batch `a`.

use mutirao_wire::batch_control::ControlChange;
use mutirao_wire::series::SlotReport;

use super::*;

impl Bench {
    /// `a0` has taken `millis`, and `a1` runs. Returns the steps that the worker gets after it has confirmed `a1`.
    fn in_series(millis: u64) -> (Bench, Vec<String>) {
        let mut bench = Bench::new(1, &json!({"MEMORY": 100, "SERIES": true}));
        bench.queue.enable_user_shares();
        for nth in 0..20 {
            bench.submit(&format!("a{nth}"), json!({"BATCH": "a", "OWNER": "ana"}));
        }
        assert!(bench.steps_after(millis).is_empty(), "no duration is known");
        bench.end("a0");
        assert_eq!(bench.steps_after(0), ["JOIN a1"]);
        bench.steps_after(40);
        let steps = bench.report_slot("a1", SlotReport::Joined);
        (bench, steps)
    }

    /// Lets time pass, and returns the steps that workers get then.
    fn steps_after(&mut self, millis: u64) -> Vec<String> {
        self.tick(self.now + Duration::from_millis(millis));
        let Bench { scheduler, queue, farm, now, .. } = self;
        scheduler.send_ahead((queue, farm), OtherMasters::default(), &|_| Watch::No, *now);
        let steps = std::iter::from_fn(|| farm.poll_effect()).filter_map(|effect| {
            let Effect::Output(Output::Send { message, .. }) = effect else { return None };
            let Body::JobNeeds(needs) = message.body else { return None };
            let nth = queue.number(&needs.attempt.job_id)?.0 - queue.find(&JobRef::Key("a0".to_owned()))?.0;
            Some(format!("{} a{nth}", needs.step?.as_str()))
        });
        steps.collect()
    }

    fn report_slot(&mut self, name: &str, report: SlotReport) -> Vec<String> {
        let attempt = Attempt { job_id: self.queue.id(self.number(name)), attempt: 1 };
        let worker = self.farm.on_slot_report(WORKER, &attempt, report, self.now).unwrap();
        self.scheduler.on_slot_report(&mut self.queue, &worker, &attempt, report, self.now);
        self.steps_after(0)
    }

    fn attempt_of(&self, name: &str) -> Option<u32> {
        self.queue.running_attempt(self.number(name)).map(|(attempt, _)| attempt)
    }
}

#[test]
fn the_depth_follows_from_the_duration_and_the_round_trip() {
    for (millis, depth) in [(1, 8), (20, 3), (100, 1), (2000, 0)] {
        assert_eq!(Bench::in_series(millis).1.len(), depth, "{millis} ms");
    }
}

#[test]
fn a_successor_runs_only_once_it_has_started_and_is_then_replaced() {
    let (mut bench, steps) = Bench::in_series(100);
    assert_eq!(steps, ["WAIT a2"]);
    assert_eq!(bench.attempt_of("a2"), None);
    assert_eq!(bench.report_slot("a2", SlotReport::Started), ["WAIT a3", "WAIT a4"]);
    assert_eq!(bench.attempt_of("a2"), Some(1));
    assert!(bench.end("a1").is_empty(), "the slot is inherited");
}

#[test]
fn a_successor_is_recalled_when_it_should_not_get_the_slot_and_keeps_its_attempt() {
    type Change = fn(&mut Bench);
    let changes: [(&str, Change); 5] = [
        ("a long predecessor", |bench| bench.now = bench.now + Duration::from_millis(300)),
        ("another user", |bench| _ = bench.submit("b", json!({"OWNER": "bia"}))),
        ("a higher priority", |bench| _ = bench.submit("b", json!({"OWNER": "ana", "PRIORITY": 9}))),
        ("a pause", |bench| _ = bench.control("a", ControlChange { is_paused: Some(true), ..Default::default() })),
        ("a limit", |bench| _ = bench.control("a", ControlChange { max_running: Some(1), ..Default::default() })),
    ];
    for (name, change) in changes {
        let (mut bench, _) = Bench::in_series(100);
        change(&mut bench);
        assert_eq!(bench.steps_after(0), ["RECALL a2"], "{name}");
        assert!(bench.report_slot("a2", SlotReport::Returned).is_empty(), "{name}");
        assert!(bench.queue.may_send_ahead(bench.number("a2")), "{name}");
    }
}

#[test]
fn an_idle_slot_gets_a_successor_after_its_return() {
    let (mut bench, _) = Bench::in_series(100);
    for nth in 3..20 {
        bench.receive(CLIENT, &json!({"TASK": "CANCEL", "KEY": format!("a{nth}")}));
    }
    bench.join(LinkId(5), "other", 1, &json!({"MEMORY": 100}));
    assert_eq!(bench.steps_after(0), ["RECALL a2"]);
    assert_eq!(bench.attempt_of("a2"), None);
    bench.report_slot("a2", SlotReport::Returned);
    assert_eq!(bench.queue.running_attempt(bench.number("a2")), Some((1, &id("other"))));
}
