//! Tests of native workers that stop sending, whether they are programs or people typing the protocol by hand.

use mutirao_state_machine::worker_timing::{keepalive_interval, lost_after};
use mutirao_wire::ErrorCode;

use super::super::timeouts::{INTERACTIVE_TIMEOUT, RECHECK_INTERVAL};
use super::*;

/// A farm whose only worker has sent one ALIVE without an `ID`, as a person typing the protocol by hand would.
fn with_interactive_worker() -> FarmHarness {
    let mut harness = FarmHarness { last_master: None, ..FarmHarness::new() };
    harness.native(0, "N", 1, &["greet"], &[]);
    harness
}

#[test]
fn an_interactive_worker_gets_a_job_and_reports_it_after_long_pauses() {
    let mut harness = with_interactive_worker();
    harness.wait(INTERACTIVE_TIMEOUT / 2);
    assert!(harness.assign(assignment("a", "greet", "1")).is_some());
    harness.wait(INTERACTIVE_TIMEOUT / 3);
    harness.status(0, Some("N"), Some(attempt("a", 1)), true);
    assert_eq!(harness.ended().len(), 1);
    harness.wait(INTERACTIVE_TIMEOUT - RECHECK_INTERVAL);
    assert_eq!(harness.farm.worker_count(), 1);
    harness.wait(RECHECK_INTERVAL);
    assert_eq!(harness.farm.worker_count(), 0);
}

#[test]
fn a_silent_worker_loses_its_job_once_another_worker_offers_the_service() {
    let mut harness = with_interactive_worker();
    harness.assign(assignment("a", "greet", "1"));
    harness.native(2, "unrelated", 1, &["primes"], &[]);
    harness.wait(lost_after(TIMEOUT));
    assert!(lost(&harness.effects()).is_empty());
    harness.native(4, "other", 1, &["greet"], &[]);
    harness.wait(RECHECK_INTERVAL);
    assert_eq!(lost(&harness.effects()), [&attempt("a", 1)]);
}

#[test]
fn a_worker_that_stops_its_heartbeats_is_told_why_it_is_dropped() {
    let mut harness = with_interactive_worker();
    harness.wait(keepalive_interval(TIMEOUT));
    harness.native(0, "N", 1, &["greet"], &[]);
    harness.wait(lost_after(TIMEOUT));
    let effects = harness.effects();
    let [Some(Body::Error(error))] = sent_bodies(&effects)[..] else { panic!("{effects:?}") };
    assert!(error.code == ErrorCode::Lost && error.retry && error.detail.contains("ALIVE"), "{error:?}");
    assert!(matches!(effects.last(), Some(FarmEffect::Close { .. })), "{effects:?}");
}

#[test]
fn an_interactive_worker_times_out_normally_if_remote_or_disconnected_or_the_timeout_is_short() {
    let changes: [fn(&mut FarmHarness); 3] = [
        |harness| harness.farm.workers.values_mut().for_each(|worker| worker.host = Ipv4Addr::new(10, 0, 0, 2).into()),
        |harness| drop(harness.closed(0)),
        |harness| harness.farm.timeout = TIMEOUT / 2,
    ];
    for change in changes {
        let mut harness = with_interactive_worker();
        change(&mut harness);
        harness.wait(lost_after(TIMEOUT));
        assert_eq!(harness.farm.worker_count(), 0);
    }
}
