//! Tests of native workers: slots, reconnection, calls, quarantine and scaling.

use mutirao_state_machine::StateMachine;
use mutirao_state_machine::links::LinkTable;
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_wire::{Epoch, ErrorCode, JobOutput, LoanId, MoveKind, NativeMove, RequestSeq, Stream, Terms, WorkerMove};

use super::*;
use crate::farm::{FarmNotice, MAX_CALLS, MAX_CANDIDATES, MAX_WORKERS};

fn welcome(effects: &[FarmEffect]) -> &WorkerWelcome {
    let welcomes: Vec<&WorkerWelcome> = sent_bodies(effects)
        .into_iter()
        .filter_map(|body| match body {
            Some(Body::WorkerWelcome(welcome)) => Some(&**welcome),
            _ => None,
        })
        .collect();
    assert_eq!(welcomes.len(), 1, "{effects:?}");
    welcomes[0]
}

fn jobs(effects: &[FarmEffect]) -> Vec<&Attempt> {
    sent_bodies(effects)
        .into_iter()
        .filter_map(|body| match body {
            Some(Body::Job(order)) => Some(&order.attempt),
            _ => None,
        })
        .collect()
}

fn claims(effects: &[FarmEffect]) -> Vec<(WorkerKey, Attempt)> {
    effects
        .iter()
        .filter_map(|effect| match effect {
            FarmEffect::Notice(FarmNotice::Claim { worker, attempt }) => Some((*worker, attempt.clone())),
            _ => None,
        })
        .collect()
}

fn call(n: usize) -> JobOrder {
    JobOrder {
        attempt: attempt(&format!("call-{n}"), 1),
        call: true,
        service: service("primes"),
        method: ServiceName::run(),
        params: Json::null(),
        timeout: Duration::from_secs(1),
        output: Watch::No,
        files: None,
    }
}

#[test]
fn a_worker_is_welcomed_and_gets_as_many_jobs_as_it_has_slots() {
    let mut harness = FarmHarness::new();
    let effects = harness.native(0, "N", 2, &["primes"], &[]);
    assert_eq!(welcome(&effects).drop, []);
    assert_eq!(welcome(&effects).timeout, TIMEOUT);
    assert!(harness.farm.take_changed());
    assert_eq!(harness.assign(assignment("x", "sleep", "1")), None, "it does not offer that");
    assert!(harness.assign(assignment("a", "primes", "1")).is_some());
    assert!(harness.assign(assignment("b", "primes", "1")).is_some());
    assert_eq!(harness.assign(assignment("c", "primes", "1")), None);
    assert_eq!(jobs(&harness.effects()), [&attempt("a", 1), &attempt("b", 1)]);
    assert!(!harness.farm.take_changed());
    harness.status(0, Some("N"), Some(attempt("a", 1)), true);
    assert_eq!(harness.ended().len(), 1);
    assert!(harness.farm.take_changed(), "the slot is free before the result is recorded");
    assert!(harness.assign(assignment("c", "primes", "1")).is_some());
    harness.effects();
    let effects = harness.recorded("a");
    assert!(matches!(sent_bodies(&effects)[..], [Some(Body::StatusAck(ack))] if ack.attempt == Some(attempt("a", 1))));
}

#[test]
fn the_least_loaded_worker_gets_the_next_job_and_ties_are_round_robin() {
    let mut harness = FarmHarness::new();
    for (n, worker) in ["A", "B", "C"].into_iter().enumerate() {
        harness.native(n as u64 * 2, worker, 2, &["primes"], &[]);
    }
    let given: Vec<_> = (0..7).map(|n| harness.assign(assignment(&format!("j{n}"), "primes", "1"))).collect();
    let numbers: Vec<_> = given.iter().map(|key| key.map(|key| key.0)).collect();
    assert_eq!(numbers, [Some(0), Some(1), Some(2), Some(0), Some(1), Some(2), None]);
}

#[test]
fn a_draining_worker_gets_no_new_jobs_and_keeps_its_running_ones() {
    let mut harness = FarmHarness::new();
    harness.native(0, "N", 2, &["primes"], &[]);
    harness.assign(assignment("a", "primes", "1"));
    harness.effects();
    let effects = harness.native(0, "N", 0, &["primes"], &[attempt("a", 1)]);
    assert_eq!(claims(&effects), []);
    assert_eq!(harness.assign(assignment("b", "primes", "1")), None);
    assert_eq!(harness.farm.call_candidates(&service("primes"), &ServiceName::run()), []);
    assert_eq!(harness.view("N").status, WorkerState::Draining);
    harness.status(0, Some("N"), Some(attempt("a", 1)), true);
    assert_eq!(harness.ended().len(), 1);
    harness.farm.on_leave(&id("N"), harness.now);
    assert_eq!(lost(&harness.effects()), [] as [&Attempt; 0]);
    assert!(is_ack(sent_bodies(&harness.recorded("a"))[0]), "even after it left");
}

#[test]
fn a_disconnection_shorter_than_the_timeout_starts_nothing_twice() {
    let mut harness = FarmHarness::new();
    harness.native(0, "N", 4, &["primes"], &[]);
    for job in ["runs", "way", "done", "stopped"] {
        harness.assign(assignment(job, "primes", "1"));
    }
    harness.effects();
    harness.status(0, Some("N"), Some(attempt("done", 1)), true);
    assert_eq!(harness.ended().len(), 1);
    assert_eq!(sent_bodies(&harness.closed(0)), [None], "its STATUS is not answered");
    assert_eq!(harness.view("N").status, WorkerState::Away);
    assert_eq!(harness.assign(assignment("b", "primes", "1")), None);
    harness.farm.stop_attempt(&id("N"), &attempt("stopped", 1), "cancelled".to_owned(), harness.now);
    assert_eq!(harness.effects(), [], "it is not connected");
    harness.wait(lost_after(TIMEOUT) - Duration::from_micros(1));
    assert_eq!(harness.effects(), []);
    // The job "way" was lost in transit, "done" was not acknowledged, and "stopped" is no longer wanted.
    let has = [attempt("runs", 1), attempt("done", 1), attempt("stopped", 1)];
    let effects = harness.native(2, "N", 4, &["primes"], &has);
    assert_eq!(sent_bodies(&effects), [], "the welcome waits for the claims");
    let [(key, claim)] = &claims(&effects)[..] else { panic!("{effects:?}") };
    assert_eq!(*claim, attempt("stopped", 1));
    harness.farm.resolve_claim(*key, claim, false);
    let effects = harness.effects();
    assert_eq!(welcome(&effects).drop, [attempt("stopped", 1)]);
    assert_eq!(jobs(&effects), [&attempt("way", 1)], "the same attempt, and only this");
    assert_eq!(lost(&effects), [] as [&Attempt; 0]);
    // The worker resends an unacknowledged result, which must not count as a second result.
    let effects = harness.status(2, Some("N"), Some(attempt("done", 1)), true);
    assert_eq!((effects, harness.ended()), (vec![], vec![]));
    assert!(is_ack(sent_bodies(&harness.recorded("done"))[0]));
    harness.status(2, Some("N"), Some(attempt("runs", 1)), true);
    assert_eq!(harness.ended().len(), 1);
}

#[test]
fn an_already_recorded_result_is_acknowledged_when_it_is_resent() {
    let mut harness = FarmHarness::new();
    harness.native(0, "N", 1, &["primes"], &[]);
    harness.assign(assignment("done", "primes", "1"));
    harness.effects();
    harness.status(0, Some("N"), Some(attempt("done", 1)), true);
    harness.closed(0);
    assert_eq!(harness.recorded("done"), []);
    let effects = harness.native(2, "N", 1, &["primes"], &[attempt("done", 1)]);
    let (key, claim) = claims(&effects).remove(0);
    harness.farm.resolve_claim(key, &claim, false);
    assert_eq!(welcome(&harness.effects()).drop, [attempt("done", 1)]);
    // The worker may have resent its STATUS before it was told to drop the attempt. The queue treats that as a late
    // result, which is still acknowledged.
    harness.status(2, Some("N"), Some(attempt("done", 1)), true);
    assert_eq!(harness.ended().len(), 1);
    assert!(is_ack(sent_bodies(&harness.recorded("done"))[0]));
}

#[test]
fn nothing_is_sent_twice_on_an_open_link() {
    let mut harness = FarmHarness::new();
    harness.native(0, "N", 2, &["primes"], &[]);
    harness.assign(assignment("a", "primes", "1"));
    harness.effects();
    let effects = harness.native(0, "N", 3, &["primes", "sleep"], &[]);
    assert_eq!(jobs(&effects), [] as [&Attempt; 0], "the JOB and this ALIVE crossed");
    assert!(harness.farm.take_changed());
    assert!(harness.assign(assignment("s", "sleep", "1")).is_some(), "its new service is known");
}

#[test]
fn a_late_alive_on_an_older_link_does_not_take_the_session_back() {
    let mut harness = FarmHarness::new();
    harness.native(2, "N", 2, &["primes"], &[]);
    harness.assign(assignment("a", "primes", "1"));
    harness.effects();
    let effects = harness.native(0, "N", 2, &["primes"], &[]);
    let expected = matches!(&effects[..], [FarmEffect::Unanswered { .. }, FarmEffect::Close { link: LinkId(0) }]);
    assert!(expected, "{effects:?}");
    harness.status(2, Some("N"), Some(attempt("a", 1)), true);
    assert_eq!(harness.view("N").status, WorkerState::Idle, "the session is where it was");
}

#[test]
fn a_burst_of_resumptions_is_logged_once_and_by_name() {
    let mut harness = FarmHarness::new();
    harness.native(0, "W", 1, &["sleep"], &[]);
    let logged = |harness: &mut FarmHarness, link| -> Vec<String> {
        let text = |effect| match effect {
            FarmEffect::Output(Output::Log { level: mutirao_state_machine::LogLevel::Info, text }) => Some(text),
            _ => None,
        };
        let reported = NativeWorker {
            protocol: mutirao_wire::Protocol::OWN,
            name: "w1".to_owned(),
            slots: 1,
            resources: None,
            services: vec![],
            jobs: vec![attempt("j", 1)],
            epoch: None,
            loan_id: None,
        };
        let alive = WorkerAlive { worker: id("W"), owner: None, listens: None, native: Some(Box::new(reported)) };
        let reply = harness.reply(link);
        harness.farm.alive(reply, localhost(), alive, harness.now);
        harness.all_effects().into_iter().filter_map(text).collect()
    };
    let line = "worker w1 (W) reconnected with 1 job";
    assert_eq!([1, 2, 3].map(|link| logged(&mut harness, link)).concat(), [line]);
    harness.wait(Duration::from_secs(2));
    assert_eq!(logged(&mut harness, 4), [line]);
}

#[test]
fn a_newer_link_closes_the_older_one() {
    let mut harness = FarmHarness::new();
    harness.native(0, "N", 2, &["primes"], &[]);
    harness.assign(assignment("a", "primes", "1"));
    harness.assign(assignment("b", "primes", "1"));
    harness.effects();
    harness.status(0, Some("N"), Some(attempt("b", 1)), true);
    let effects = harness.native(2, "N", 2, &["primes"], &[attempt("a", 1), attempt("b", 1)]);
    assert!(
        matches!(
            &effects[..],
            [
                FarmEffect::Unanswered { .. },
                FarmEffect::Close { link: LinkId(0) },
                FarmEffect::Answer { body: Body::WorkerWelcome(_), .. },
                FarmEffect::Notice(FarmNotice::Reconnected { .. }),
            ]
        ),
        "{effects:?}"
    );
    assert_eq!(harness.closed(0), [], "the end of the old link changes nothing");
    assert_eq!(harness.view("N").status, WorkerState::Busy);
}

#[test]
fn a_worker_that_times_out_is_lost_with_all_its_attempts() {
    for cut in [true, false] {
        let mut harness = FarmHarness::new();
        harness.native(0, "N", 2, &["primes"], &[]);
        harness.assign(assignment("a", "primes", "1"));
        harness.assign(assignment("b", "primes", "1"));
        harness.effects();
        harness.wait(TIMEOUT / 2);
        harness.farm.mark_alive(&id("N"), harness.now);
        if cut {
            harness.closed(0);
        }
        assert_eq!(harness.farm.deadline(), Some(harness.now + lost_after(TIMEOUT)));
        harness.wait(lost_after(TIMEOUT) - Duration::from_micros(1));
        assert_eq!(harness.farm.worker_count(), 1);
        harness.now = harness.now + Duration::from_micros(1);
        harness.farm.tick(harness.now);
        let effects = harness.all_effects();
        assert_eq!(lost(&effects), [&attempt("a", 1), &attempt("b", 1)]);
        assert!(effects.iter().any(|effect| matches!(effect, FarmEffect::Event { kind: EventKind::WorkerLost, .. })));
        assert_eq!(effects.iter().any(|effect| matches!(effect, FarmEffect::Close { .. })), !cut);
        assert_eq!(harness.farm.worker_count(), 0);
        // The lost worker reconnects and claims its jobs. They may still be wanted, if they have not been restarted
        // elsewhere.
        let effects = harness.native(2, "N", 2, &["primes"], &[attempt("a", 1), attempt("b", 1)]);
        for (key, claim) in claims(&effects) {
            harness.farm.resolve_claim(key, &claim, claim == attempt("a", 1));
        }
        assert_eq!(welcome(&harness.effects()).drop, [attempt("b", 1)]);
        assert_eq!(harness.view("N").running, 1);
        // The worker reconnects again, without the attempt that it was allowed to keep. The farm stores no assignment
        // for a claimed attempt, so it cannot resend it and the attempt is lost.
        assert_eq!(lost(&harness.native(4, "N", 2, &["primes"], &[])), [&attempt("a", 1)]);
    }
}

#[test]
fn time_spent_suspended_does_not_count_towards_worker_timeouts() {
    let mut harness = FarmHarness::new();
    harness.native(0, "N", 1, &["primes"], &[]);
    harness.now = harness.now + TIMEOUT * 3;
    harness.farm.compensate_for_suspend(TIMEOUT * 3, harness.now);
    harness.farm.tick(harness.now);
    assert_eq!(harness.farm.worker_count(), 1);
    assert_eq!(harness.farm.deadline(), Some(harness.now + lost_after(TIMEOUT)));
}

#[test]
fn a_leaving_worker_is_removed_immediately() {
    let mut harness = FarmHarness::new();
    harness.native(0, "N", 1, &["primes"], &[]);
    harness.assign(assignment("a", "primes", "1"));
    harness.effects();
    harness.farm.on_leave(&id("N"), harness.now);
    assert_eq!(lost(&harness.effects()), [&attempt("a", 1)]);
    assert_eq!((harness.farm.worker_count(), harness.farm.deadline()), (0, None));
}

#[test]
fn an_unwanted_attempt_is_stopped_and_frees_its_slot() {
    let mut harness = FarmHarness::new();
    harness.native(0, "N", 1, &["primes"], &[]);
    harness.assign(assignment("a", "primes", "1"));
    harness.effects();
    harness.farm.stop_attempt(&id("N"), &attempt("a", 1), "cancelled".to_owned(), harness.now);
    let effects = harness.effects();
    assert!(matches!(sent_bodies(&effects)[..], [Some(Body::JobStop(stop))] if stop.attempt == attempt("a", 1)));
    assert!(harness.assign(assignment("b", "primes", "1")).is_some());
    harness.effects();
    harness.status(0, Some("N"), Some(attempt("a", 1)), true);
    assert_eq!(harness.ended().len(), 1, "the job was done anyway, and the queue decides");
    assert_eq!(harness.view("N").running, 1);
}

#[test]
fn a_status_from_an_unknown_worker_is_passed_on_and_one_without_an_id_is_not_acknowledged() {
    let mut harness = FarmHarness::new();
    harness.status(0, Some("gone"), Some(attempt("a", 1)), true);
    assert_eq!(harness.ended()[0].1, "gone");
    assert!(is_ack(sent_bodies(&harness.recorded("a"))[0]));
    let effects = harness.status(0, None, Some(attempt("a", 1)), true);
    assert_eq!(sent_bodies(&effects), [None]);
}

#[test]
fn calls_take_no_slot_and_are_lost_with_the_link() {
    let mut harness = FarmHarness::new();
    harness.native(0, "A", 1, &["primes"], &[]);
    harness.native(2, "B", 1, &["primes"], &[]);
    harness.assign(assignment("a", "primes", "1"));
    harness.effects();
    let ids = |harness: &FarmHarness| -> Vec<String> {
        let best = harness.farm.call_candidates(&service("primes"), &ServiceName::run());
        best.iter().map(|(_, id)| id.to_string()).collect()
    };
    assert_eq!(ids(&harness), ["A", "B"], "a job does not count");
    let a = harness.farm.key_of(&id("A")).unwrap();
    assert!(harness.farm.call(a, call(1), harness.now));
    assert_eq!(ids(&harness), ["B", "A"]);
    assert!(!harness.farm.call(a, call(1), harness.now), "its id is taken");
    assert!(harness.farm.call(a, call(2), harness.now) && harness.farm.call(a, call(3), harness.now));
    assert_eq!(jobs(&harness.effects()).len(), 3);
    let output = |job: &str| JobOutput {
        job_id: JobId::new(job).unwrap(),
        attempt: 1,
        at: None,
        stream: Stream::Out,
        data: "x".into(),
        altered: false,
    };
    for (job, its) in [("a", true), ("call-1", true), ("b", false)] {
        harness.farm.on_output(LinkId(0), output(job), harness.now);
        assert_eq!(
            harness.effects(),
            Vec::from_iter(its.then(|| FarmEffect::Notice(FarmNotice::Output(LinkId(0), output(job)))))
        );
    }
    let effects = harness.status(0, Some("A"), Some(attempt("call-1", 1)), true);
    assert!(matches!(
        &effects[..],
        [FarmEffect::Notice(FarmNotice::CallEnded { .. }), FarmEffect::Answer { body: Body::StatusAck(_), .. }]
    ));
    harness.farm.stop_call(&JobId::new("call-2").unwrap());
    assert!(matches!(sent_bodies(&harness.effects())[..], [Some(Body::JobStop(_))]));
    let effects = harness.closed(0);
    assert!(
        matches!(&effects[..], [FarmEffect::Notice(FarmNotice::CallLost { call, .. })] if call.as_str() == "call-3"),
        "{effects:?}"
    );
    assert!(!harness.farm.call(a, call(4), harness.now), "there is no link");
    assert_eq!(harness.view("A").running, 1, "the job stays");
}

#[test]
fn calls_and_candidates_are_bounded() {
    let mut harness = FarmHarness::new();
    for n in 0..20 {
        harness.native(n * 2, &format!("N{n}"), 1, &["primes"], &[]);
    }
    assert_eq!(harness.farm.call_candidates(&service("primes"), &ServiceName::run()).len(), MAX_CANDIDATES);
    let key = harness.farm.key_of(&id("N0")).unwrap();
    for n in 0..MAX_CALLS {
        assert!(harness.farm.call(key, call(n), harness.now));
    }
    assert!(!harness.farm.call(key, call(MAX_CALLS), harness.now));
    harness.effects();
}

#[test]
fn a_worker_that_fails_fast_while_others_succeed_gets_no_work_for_a_while() {
    let mut harness = FarmHarness::new();
    harness.native(0, "bad", 1, &["primes"], &[]);
    harness.native(2, "good", 8, &["primes"], &[]);
    for n in 0..4 {
        let good = harness.farm.key_of(&id("good")).unwrap();
        let bad = harness.farm.key_of(&id("bad")).unwrap();
        harness.farm.assign(good, &assignment(&format!("g{n}"), "primes", "1").into(), harness.now);
        harness.status(2, Some("good"), Some(attempt(&format!("g{n}"), 1)), true);
        if n == 3 {
            break;
        }
        harness.farm.assign(bad, &assignment(&format!("b{n}"), "primes", "1").into(), harness.now);
        harness.farm.poll_effect();
        harness.status(0, Some("bad"), Some(attempt(&format!("b{n}"), 1)), false);
    }
    let view = harness.view("bad");
    assert_eq!(view.status, WorkerState::Quarantined);
    assert!(view.reason.contains("failed primes 3 times in a row"), "{}", view.reason);
    harness.farm.take_changed();
    let counts = harness.farm.worker_counts(&service("primes"), &ServiceName::run());
    assert_eq!((counts.offering, counts.alive, counts.idle, counts.quarantined), (2, 2, 1, 1));
    let figures = harness.farm.workers_report(harness.now);
    assert_eq!((figures.registered, figures.alive, figures.idle, figures.failed), (2, 2, 1, 1));
    for _ in 0..10 {
        harness.wait(Duration::from_secs(1));
        harness.farm.mark_alive(&id("bad"), harness.now);
        harness.farm.mark_alive(&id("good"), harness.now);
    }
    assert!(harness.farm.take_changed(), "it is lifted by itself");
    assert_eq!(harness.view("bad").status, WorkerState::Idle);
}

#[test]
fn instances_and_offers_are_those_that_can_be_called() {
    let mut harness = FarmHarness::new();
    harness.native(0, "A", 1, &["primes", "sleep"], &[]);
    harness.native(2, "B", 1, &["primes"], &[]);
    harness.alive(4, "W");
    assert_eq!(harness.farm.offers(), [offer("primes"), offer("sleep")]);
    harness.closed(0);
    assert_eq!(harness.farm.offers(), [offer("primes")]);
    let instances = harness.farm.instances();
    assert_eq!(instances.iter().map(|instance| instance.server_id.as_str()).collect::<Vec<_>>(), ["B"]);
}

#[test]
fn paging_lists_every_worker() {
    let mut harness = FarmHarness::new();
    for n in 0..250 {
        harness.native(n * 2, &format!("N{n:03}"), 1, &["primes"], &[]);
    }
    let mut seen = Vec::new();
    let mut after = None;
    loop {
        let (views, more) = harness.farm.view(after.as_ref(), harness.now);
        after = views.last().map(|view| view.worker.clone());
        seen.extend(views.into_iter().map(|view| view.worker));
        if !more {
            break;
        }
    }
    assert_eq!(seen.len(), 250);
    assert!(seen.is_sorted());
}

#[test]
fn ten_thousand_workers_are_no_slower_to_pick_from_than_ten() {
    // Count operations instead of measuring time. Workers with identical offers share one set, so a pick examines one
    // entry per set.
    let mut harness = FarmHarness::new();
    for n in 0..10_000_u64 {
        let reply = Reply { link: LinkId(n * 2), id: None, seq: RequestSeq::new(n) };
        let reported = NativeWorker {
            protocol: mutirao_wire::Protocol::OWN,
            name: "n".to_owned(),
            slots: 2,
            resources: None,
            services: vec![offer("primes")],
            jobs: Vec::new(),
            epoch: None,
            loan_id: None,
        };
        let alive =
            WorkerAlive { worker: id(&format!("N{n}")), owner: None, listens: None, native: Some(Box::new(reported)) };
        harness.farm.alive(reply, localhost(), alive, harness.now);
        while harness.farm.poll_effect().is_some() {}
    }
    let mut given = BTreeMap::new();
    for n in 0..20_000 {
        let key = harness.assign(assignment(&format!("j{n}"), "primes", "1")).expect("there is room");
        *given.entry(key).or_insert(0) += 1;
        while harness.farm.poll_effect().is_some() {}
    }
    assert!(given.len() == 10_000 && given.values().all(|count| *count == 2), "evenly");
    assert_eq!(harness.assign(assignment("more", "primes", "1")), None);
    assert_eq!(harness.farm.index.variant_count(&service("primes")), 1);
    harness.farm.check_invariants();
}

#[test]
fn a_full_farm_refuses_clearly_and_evicts_dormant_workers() {
    let mut harness = FarmHarness::new();
    harness.alive(1_000_000, "W");
    harness.closed(1_000_000);
    for n in 0..=MAX_WORKERS as u64 {
        let reply = harness.reply(n * 2);
        let reported = NativeWorker {
            protocol: mutirao_wire::Protocol::OWN,
            name: "n".to_owned(),
            slots: 1,
            resources: None,
            services: Vec::new(),
            jobs: Vec::new(),
            epoch: None,
            loan_id: None,
        };
        let alive =
            WorkerAlive { worker: id(&format!("N{n}")), owner: None, listens: None, native: Some(Box::new(reported)) };
        harness.farm.alive(reply, localhost(), alive, harness.now);
        if n < MAX_WORKERS as u64 {
            while let Some(effect) = harness.farm.poll_effect() {
                assert!(!matches!(effect, FarmEffect::Answer { body: Body::Error(_), .. }));
                if let FarmEffect::Answer { reply, .. } = effect {
                    harness.pending_replies.remove(&reply);
                }
            }
        }
    }
    assert!(harness.farm.key_of(&id("W")).is_none());
    let effects = harness.effects();
    assert!(
        matches!(sent_bodies(&effects)[..], [Some(Body::Error(error))] if error.code == ErrorCode::Busy && error.retry)
    );
    assert_eq!(sent_bodies(&harness.alive(1_000_002, "W")), [Some(&Body::NoTask)]);
}

/// Registers a borrowed worker, given the highest epoch that it has seen and the epoch of its welcome.
fn register_borrowed(harness: &mut FarmHarness, link: u64, seen: Option<Epoch>, welcome: Epoch) -> Vec<FarmEffect> {
    let reply = harness.reply(link);
    let reported = NativeWorker {
        protocol: mutirao_wire::Protocol::OWN,
        name: "N".into(),
        slots: 1,
        resources: None,
        services: vec![],
        jobs: vec![],
        epoch: seen,
        loan_id: None,
    };
    let owner = Some("other".to_owned());
    let alive = WorkerAlive { worker: id("N"), owner, listens: None, native: Some(Box::new(reported)) };
    let terms = Terms { owner: id("other"), owner_address: None, epoch: welcome, loan_id: None, lease: None };
    harness.farm.on_alive(reply, localhost(), alive, Some(terms), harness.now);
    harness.effects()
}

/// A move command that sends a borrowed worker to its owner at 10.0.0.9.
fn move_command(kind: MoveKind, epoch: Epoch, loan_id: Option<LoanId>) -> WorkerMove {
    let native = NativeMove { owner: id("other"), epoch, loan_id, lease: None, stay: None, grace: None };
    WorkerMove {
        kind,
        target: Some("10.0.0.9:9101".parse().unwrap()),
        target_id: None,
        target_name: None,
        native: Some(native),
        dialect: None,
        registers: false,
    }
}

#[test]
fn a_stale_move_command_is_dropped_when_the_borrowed_worker_reconnects() {
    let epoch = |generation, counter| Epoch { generation, counter };
    let home = MoveKind::Return;
    let adopted = MoveKind::Redirect;
    // Each case lists the move command, the epoch that the worker has seen, the epoch in its welcome, and whether it
    // must still leave.
    for (kind, loan, order, seen, welcome, goes) in [
        (home, None, epoch(0, 5), Some(epoch(0, 5)), epoch(0, 5), true),
        (home, LoanId::new("L"), epoch(0, 5), Some(epoch(0, 5)), epoch(0, 5), false),
        (home, None, epoch(0, 5), Some(epoch(0, 6)), epoch(0, 6), false),
        (adopted, None, epoch(1, 0), Some(epoch(1, 0)), epoch(1, 0), true),
        (adopted, None, epoch(1, 0), None, epoch(1, 0), false),
        (adopted, None, epoch(0, 7), Some(epoch(0, 5)), epoch(0, 6), true),
    ] {
        let mut harness = FarmHarness::new();
        register_borrowed(&mut harness, 0, Some(epoch(0, 5)), epoch(0, 5));
        let order = move_command(kind, order, loan);
        assert!(harness.farm.move_worker(&id("N"), order, harness.now));
        harness.farm.stop_using(&id("N"), "its lease is over", harness.now);
        harness.closed(0);
        let effects = register_borrowed(&mut harness, 2, seen, welcome);
        let sent = sent_bodies(&effects).iter().any(|body| matches!(body, Some(Body::Move(_))));
        assert_eq!(
            (sent, harness.farm.active_borrowed().count()),
            (goes, usize::from(!goes)),
            "{kind:?} {seen:?}: {effects:?}"
        );
    }
}

#[test]
fn a_disabled_borrowed_worker_gets_work_again_once_it_belongs_to_this_master() {
    let epoch = |generation| Epoch { generation, counter: 5 };
    for (rebound, sent_home) in [(false, false), (true, false), (false, true)] {
        let mut harness = FarmHarness::new();
        register_borrowed(&mut harness, 0, Some(epoch(0)), epoch(0));
        if sent_home {
            // The worker is restarted before it has left, and forgets its owner.
            assert!(harness.farm.move_worker(&id("N"), move_command(MoveKind::Return, epoch(0), None), harness.now));
        } else {
            harness.farm.stop_using(&id("N"), "its lease is over", harness.now);
        }
        let owner = harness.farm.server_id.clone();
        let terms = Terms { owner: owner.clone(), owner_address: None, epoch: epoch(1), loan_id: None, lease: None };
        if rebound {
            // The worker was adopted while disconnected, and learns this when it reconnects.
            harness.farm.rebind(&id("N"), &owner, epoch(1), harness.now);
        }
        harness.closed(0);
        let reply = harness.reply(2);
        let native = NativeWorker {
            protocol: mutirao_wire::Protocol::OWN,
            name: "N".into(),
            slots: 1,
            resources: None,
            services: vec![],
            jobs: vec![],
            epoch: None,
            loan_id: None,
        };
        let alive = WorkerAlive { worker: id("N"), owner: None, listens: None, native: Some(Box::new(native)) };
        harness.farm.on_alive(reply, localhost(), alive, Some(terms), harness.now);
        harness.effects();
        assert_eq!(harness.farm.reserved_workers().count(), 0);
        assert!(
            harness.farm.lending_candidates(&LinkTable::default()).next().is_some_and(|own| own.idle && !own.promised),
            "rebound: {rebound}, sent home: {sent_home}"
        );
    }
}

#[test]
fn a_worker_with_another_protocol_number_delivers_its_attempt_and_gets_nothing_until_it_is_upgraded() {
    let mut harness = FarmHarness::new();
    harness.protocol = mutirao_wire::Protocol(1);
    let effects = harness.native(0, "N", 4, &["primes"], &[attempt("a", 1)]);
    let [(worker, held)] = &claims(&effects)[..] else { panic!("{effects:?}") };
    harness.farm.resolve_claim(*worker, held, true);
    let effects = harness.effects();
    assert_eq!(welcome(&effects).drop, []);
    assert!(
        matches!(sent_bodies(&effects).last(), Some(Some(Body::Error(error))) if error.code == ErrorCode::OtherProtocol)
    );
    assert_eq!(harness.assign(assignment("b", "primes", "1")), None);
    assert_eq!(harness.view("N").other_protocol, Some(1));
    assert!(harness.farm.describe_other_protocols(&service("primes")).unwrap().ends_with("upgrade worker N!"));
    assert_eq!(harness.farm.describe_other_protocols(&service("sleep")), None);

    harness.status(0, Some("N"), Some(attempt("a", 1)), true);
    assert_eq!(harness.ended().len(), 1);
    assert!(matches!(sent_bodies(&harness.recorded("a"))[..], [Some(Body::StatusAck(_))]));
    assert_eq!(harness.assign(assignment("b", "primes", "1")), None);

    harness.protocol = mutirao_wire::Protocol::OWN;
    harness.native(2, "N", 4, &["primes"], &[]);
    assert!(harness.assign(assignment("b", "primes", "1")).is_some());
}
