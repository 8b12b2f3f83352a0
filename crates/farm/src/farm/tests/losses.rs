//! Tests of what becomes of attempts when a worker goes down, and of orders that wait.

use mutirao_state_machine::attempts::{Gate, Loss};

use super::*;

fn losses(effects: &[Effect]) -> Vec<(&str, Loss)> {
    let mut losses = Vec::new();
    for effect in effects {
        if let Effect::Notice(Notice::Lost { attempt, loss, .. }) = effect {
            losses.push((attempt.job_id.as_str(), *loss));
        }
    }
    losses
}

fn orders(effects: &[Effect]) -> usize {
    said(effects).iter().filter(|body| matches!(body, Some(Body::Job(_)))).count()
}

/// A worker with four slots that has got these jobs.
fn working(jobs: &[&str]) -> World {
    let mut world = World::new();
    world.native(0, "N", 4, &["primes"], &[]);
    for job in jobs {
        world.give(order(job, "primes", "1"));
    }
    world.effects();
    world
}

fn give_later(world: &mut World, job: &str, gate: Gate) -> Vec<Effect> {
    let key = world.farm.key_of(&id("N")).unwrap();
    world.farm.assign_later(
        key,
        &Arc::new(order(job, "primes", "1")),
        &mutirao_wire::Needs::default(),
        gate,
        world.now,
    );
    world.effects()
}

#[test]
fn a_new_process_never_gets_an_attempt_of_the_one_before() {
    for (jobs, loss) in [(&["a"][..], Loss::Alone), (&["a", "b"], Loss::Shared)] {
        let mut world = working(jobs);
        world.last_master = None;
        let effects = world.native(2, "N", 4, &["primes"], &[]);
        assert_eq!(losses(&effects), jobs.iter().map(|job| (*job, loss)).collect::<Vec<_>>());
        assert_eq!(orders(&effects), 0);
    }
}

#[test]
fn a_worker_that_says_goodbye_hands_its_attempts_back() {
    let mut world = working(&["a"]);
    world.farm.left(&id("N"), world.now);
    assert_eq!(losses(&world.effects()), [("a", Loss::HandedBack)]);
}

#[test]
fn an_order_waits_until_its_number_is_stored_and_is_not_lost_with_a_process_that_never_got_it() {
    let mut world = working(&["a"]);
    assert_eq!(orders(&give_later(&mut world, "b", Gate { is_unstored: true, is_alone: false })), 0);
    world.last_master = None;
    let effects = world.native(2, "N", 4, &["primes"], &[]);
    assert_eq!((losses(&effects), orders(&effects)), (vec![("a", Loss::Alone)], 0));
    world.farm.stored(&id("N"), &attempt("b", 1), world.now);
    assert_eq!(orders(&world.effects()), 1);
}

#[test]
fn an_attempt_that_must_run_alone_waits_for_the_others_and_keeps_new_ones_away() {
    let mut world = working(&["a"]);
    assert_eq!(orders(&give_later(&mut world, "b", Gate { is_unstored: false, is_alone: true })), 0);
    assert_eq!(world.give(order("c", "primes", "1")), None);
    world.status(0, Some("N"), Some(attempt("a", 1)), true);
    assert_eq!(orders(&world.end()), 1);
    assert_eq!(world.give(order("c", "primes", "1")), None);
    world.status(0, Some("N"), Some(attempt("b", 1)), true);
    assert!(world.give(order("c", "primes", "1")).is_some());
}

#[test]
fn a_waiting_order_does_not_go_to_a_worker_that_was_drained_meanwhile() {
    let mut world = working(&[]);
    give_later(&mut world, "a", Gate { is_unstored: true, is_alone: false });
    world.farm.set_drained(&id("N"), true);
    world.farm.stored(&id("N"), &attempt("a", 1), world.now);
    let effects = world.effects();
    assert_eq!((losses(&effects), orders(&effects)), (vec![("a", Loss::TakenAway)], 0));
}

#[test]
fn a_waiting_order_does_not_go_to_a_worker_that_is_back_as_an_older_version() {
    let mut world = working(&[]);
    let key = world.farm.key_of(&id("N")).unwrap();
    world.farm.workers.get_mut(&key).unwrap().native_mut().unwrap().stock = Some(Box::default());
    give_later(&mut world, "a", Gate { is_unstored: true, is_alone: false });
    assert_eq!(losses(&world.native(2, "N", 4, &["primes"], &[])), [("a", Loss::TakenAway)]);
}

#[test]
fn an_order_to_go_does_not_overtake_a_waiting_job_when_the_worker_registers_again() {
    let moves = |effects: &[Effect]| format!("{effects:?}").matches("WorkerMove").count();
    let mut world = working(&[]);
    give_later(&mut world, "a", Gate { is_unstored: true, is_alone: false });
    let epoch = mutirao_wire::Epoch { generation: 0, counter: 1 };
    world.farm.send_to_host(&id("N"), epoch, (id("B"), "10.0.0.2:9101".parse().unwrap()), world.now);
    assert_eq!(moves(&world.native(2, "N", 4, &["primes"], &[])), 0);
    world.farm.stored(&id("N"), &attempt("a", 1), world.now);
    let effects = world.effects();
    assert_eq!((orders(&effects), moves(&effects)), (1, 1));
}
