//! Silent native workers: programs, and people who type.

use mutirao_state_machine::worker_timing::{lost_after, pace};
use mutirao_wire::ErrorCode;

use super::super::silence::{RECHECK, TYPING_PAUSE};
use super::*;

/// A farm whose only worker has sent one ALIVE without an `ID`.
fn typed() -> World {
    let mut world = World { last_master: None, ..World::new() };
    world.native(0, "N", 1, &["greet"], &[]);
    world
}

#[test]
fn a_typed_worker_gets_a_job_and_reports_it_after_long_pauses() {
    let mut world = typed();
    world.wait(TYPING_PAUSE / 2);
    assert!(world.give(order("a", "greet", "1")).is_some());
    world.wait(TYPING_PAUSE / 3);
    world.status(0, Some("N"), Some(attempt("a", 1)), true);
    assert_eq!(world.ended().len(), 1);
    world.wait(TYPING_PAUSE - RECHECK);
    assert_eq!(world.farm.workers(), 1);
    world.wait(RECHECK);
    assert_eq!(world.farm.workers(), 0);
}

#[test]
fn a_silent_worker_loses_its_job_once_another_worker_offers_the_service() {
    let mut world = typed();
    world.give(order("a", "greet", "1"));
    world.native(2, "unrelated", 1, &["primes"], &[]);
    world.wait(lost_after(TIMEOUT));
    assert!(lost(&world.effects()).is_empty());
    world.native(4, "other", 1, &["greet"], &[]);
    world.wait(RECHECK);
    assert_eq!(lost(&world.effects()), [&attempt("a", 1)]);
}

#[test]
fn a_worker_that_stops_its_heartbeats_is_told_why_it_is_dropped() {
    let mut world = typed();
    world.wait(pace(TIMEOUT));
    world.native(0, "N", 1, &["greet"], &[]);
    world.wait(lost_after(TIMEOUT));
    let effects = world.effects();
    let [Some(Body::Error(error))] = said(&effects)[..] else { panic!("{effects:?}") };
    assert!(error.code == ErrorCode::Lost && error.retry && error.detail.contains("ALIVE"), "{error:?}");
    assert!(matches!(effects.last(), Some(Effect::Close { .. })), "{effects:?}");
}

#[test]
fn a_typed_worker_keeps_the_usual_timeout_if_it_is_remote_or_disconnected_or_the_timeout_is_short() {
    let changes: [fn(&mut World); 3] = [
        |world| world.farm.workers.values_mut().for_each(|worker| worker.host = Ipv4Addr::new(10, 0, 0, 2).into()),
        |world| drop(world.closed(0)),
        |world| world.farm.timeout = TIMEOUT / 2,
    ];
    for change in changes {
        let mut world = typed();
        change(&mut world);
        world.wait(lost_after(TIMEOUT));
        assert_eq!(world.farm.workers(), 0);
    }
}
