//! The rules of lending slots, each between a few masters.

mod model;
mod world;

use std::time::Duration;

use mutirao_state_machine::{Outcome, StateMachine};
use mutirao_wire::Json;
use mutirao_wire::cause::Cause;
use mutirao_wire::slots::{Hello, Method};
use world::{State, TIMEOUT, World, hello, id, lane, policy};

use super::{Grant, Lane, Policy, Rule, SlotConfig, Slots};
use crate::whole::{Lend, LoanConfig};

const MOMENT: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);

fn ok() -> Outcome {
    Outcome::Ok(Json::trusted("1"))
}

fn sleep() -> Lane {
    lane("sleep", 0)
}

fn exit(code: u32) -> Outcome {
    let result = Some(Json::trusted(format!(r#"{{"EXIT":{code}}}"#)));
    Outcome::Failed { detail: format!("exit code {code}"), result, retry: false }
}

/// How many jobs of one master run on the workers of another one, or of itself.
fn running(world: &World, of: usize, at: usize) -> usize {
    let all = world.masters[at].workers.iter().flat_map(|worker| &worker.running);
    all.filter(|attempt| attempt.job_id.as_str().starts_with(&format!("m{of}-"))).count()
}

fn waiting(world: &World, master: usize) -> usize {
    world.masters[master].jobs.iter().filter(|job| job.state == State::Waiting).count()
}

/// m0 has no worker, and these jobs run on the one worker of m1.
fn lent(slots: u32, jobs: usize) -> World {
    let mut world = World::new(&[&[], &[slots]]);
    world.submit(0, &sleep(), jobs);
    world.run(MOMENT);
    assert_eq!(running(&world, 0, 1), jobs.min(slots as usize));
    world
}

#[test]
fn one_waiting_job_gets_a_slot_within_a_moment() {
    let mut world = World::new(&[&[1], &[1]]);
    world.submit(0, &sleep(), 2);
    world.run(Duration::from_millis(30));
    assert_eq!((running(&world, 0, 0), running(&world, 0, 1)), (1, 1));
    world.finish(1, 0, 0, ok());
    world.deliver_all();
    assert_eq!(world.masters[0].jobs[1].state, State::Ended(id("m1-w0"), true));
}

#[test]
fn help_comes_sooner_for_jobs_that_are_known_to_be_slow() {
    for is_slow in [false, true] {
        let mut world = World::new(&[&[1], &[1]]);
        world.masters[0].is_slow = is_slow;
        world.submit(0, &sleep(), 2);
        world.run(Duration::from_millis(10));
        assert_eq!(running(&world, 0, 1), usize::from(is_slow));
    }
}

#[test]
fn a_queue_that_empties_by_itself_causes_no_message() {
    let mut world = World::new(&[&[1], &[1]]);
    world.submit(0, &sleep(), 30);
    for _ in 0..30 {
        world.run(Duration::from_millis(2));
        world.finish(0, 0, 0, ok());
    }
    world.run(60 * SECOND);
    assert_eq!((world.sent, world.deadline()), (0, None));
}

#[test]
fn only_the_free_slots_of_a_busy_worker_are_lent() {
    let mut world = World::new(&[&[], &[16]]);
    world.submit(1, &sleep(), 4);
    world.submit(0, &sleep(), 100);
    world.run(MOMENT);
    assert_eq!((running(&world, 1, 1), running(&world, 0, 1)), (4, 12));
}

#[test]
fn a_row_of_jobs_takes_two_messages_each() {
    let mut world = lent(1, 100);
    let before = world.sent;
    for _ in 0..50 {
        world.finish(1, 0, 0, ok());
        world.run(Duration::from_millis(10));
    }
    assert_eq!(world.sent - before, 100);
}

#[test]
fn masters_fall_silent_after_the_last_job() {
    let mut world = lent(2, 1);
    world.finish(1, 0, 0, ok());
    world.run(60 * SECOND);
    assert_eq!((world.ends.len(), world.deadline()), (0, None));
    assert_eq!(world.masters[1].workers[0].reserved, 0);
}

#[test]
fn a_lender_offers_a_slot_when_it_becomes_free_without_being_asked_again() {
    let mut world = World::new(&[&[], &[1]]);
    world.submit(1, &sleep(), 1);
    world.submit(0, &sleep(), 1);
    world.run(MOMENT);
    let before = world.sent;
    world.run(50 * SECOND);
    assert_eq!(world.sent, before);
    world.finish(1, 0, 0, ok());
    world.deliver_all();
    assert_eq!(running(&world, 0, 1), 1);
}

#[test]
fn the_owner_gets_the_next_slot_that_becomes_free() {
    let mut world = lent(2, 10);
    world.submit(1, &sleep(), 1);
    world.run(SECOND);
    world.finish(1, 0, 0, ok());
    world.run(MOMENT);
    assert_eq!((running(&world, 1, 1), running(&world, 0, 1)), (1, 1));
}

#[test]
fn after_the_grace_the_youngest_guest_is_stopped_and_loses_no_attempt() {
    let mut world = lent(2, 1);
    world.submit(0, &sleep(), 1);
    world.run(SECOND);
    world.submit(1, &sleep(), 1);
    world.run(policy().grace - MOMENT);
    assert_eq!(running(&world, 0, 1), 2);
    world.run(2 * MOMENT);
    let jobs = &world.masters[0].jobs;
    assert_eq!((&jobs[0].state, &jobs[1].state), (&State::Running(id("m1-w0")), &State::Waiting));
    assert!(jobs[1].counted == 0 && jobs[1].reason.contains("stopped for a job of the owner"), "{:?}", jobs[1]);
    assert_eq!(running(&world, 1, 1), 1);
}

#[test]
fn no_guest_is_stopped_if_another_master_has_a_slot_or_the_worker_could_not_run_the_job() {
    let mut world = World::new(&[&[], &[1], &[1]]);
    world.submit(0, &sleep(), 1);
    world.run(MOMENT);
    world.submit(1, &sleep(), 1);
    world.submit(1, &lane("render", 0), 1);
    world.run(30 * SECOND);
    assert_eq!((running(&world, 0, 1), running(&world, 1, 2), waiting(&world, 1)), (1, 1, 1));
}

#[test]
fn borrowers_share_equally_whoever_came_first() {
    let mut world = World::new(&[&[], &[], &[6]]);
    world.submit(0, &sleep(), 50);
    world.run(MOMENT);
    world.submit(1, &sleep(), 50);
    world.run(MOMENT);
    for _ in 0..20 {
        world.finish(2, 0, 0, ok());
        world.run(MOMENT);
    }
    assert_eq!((running(&world, 0, 2), running(&world, 1, 2)), (3, 3));
}

#[test]
fn a_slot_that_is_left_over_among_large_shares_costs_no_message() {
    let mut world = World::new(&[&[], &[], &[17]]);
    let finish_thirty = |world: &mut World| {
        for _ in 0..30 {
            world.finish(2, 0, 0, ok());
            world.deliver_all();
        }
    };
    world.submit(0, &sleep(), 100);
    world.submit(1, &sleep(), 100);
    world.run(MOMENT);
    finish_thirty(&mut world);
    let before = world.sent;
    finish_thirty(&mut world);
    assert_eq!(world.sent - before, 2 * 30, "one ENDED and one RUN for each job");
    assert_eq!(running(&world, 0, 2).abs_diff(running(&world, 1, 2)), 1);
}

#[test]
fn after_a_needless_offer_few_masters_are_asked_at_first_and_all_within_a_second() {
    let mut farms: Vec<&[u32]> = vec![&[1]; 20];
    farms[0] = &[];
    let mut world = World::new(&farms);
    world.submit(0, &sleep(), 1);
    world.run(MOMENT);
    (1..20).for_each(|master| world.submit(master, &Lane { is_local: true, ..sleep() }, 1));
    world.submit(0, &sleep(), 1);
    world.run(MOMENT);
    assert_eq!(world.ends.len() / 2, 8);
    world.run(SECOND / 2);
    assert_eq!(world.ends.len() / 2, 19);
}

#[test]
fn among_equals_the_master_that_has_lent_more_wins() {
    for helper in [0, 1] {
        let mut world = World::new(&[&[1], &[1], &[1]]);
        world.submit(1 - helper, &sleep(), 1);
        world.submit(2, &sleep(), 2);
        world.run(5 * SECOND);
        world.finish(helper, 0, 0, ok());
        world.submit(helper, &sleep(), 2);
        world.submit(1 - helper, &sleep(), 1);
        world.run(SECOND);
        world.finish(2, 0, 0, ok());
        world.deliver_all();
        assert_eq!(running(&world, helper, 2), 1);
    }
}

#[test]
fn a_worker_that_lacks_the_program_gets_no_more_of_that_batch() {
    let mut world = World::new(&[&[], &[1]]);
    world.submit(0, &lane("shell", 1), 3);
    world.run(MOMENT);
    world.finish(1, 0, 0, exit(127));
    world.run(200 * SECOND);
    assert_eq!((waiting(&world, 0), world.masters[0].jobs[0].counted), (3, 0));
    assert!(world.sent < 30, "{} messages", world.sent);
    assert_eq!(world.masters[0].jobs[0].reason, "exit code 127");
    world.submit(0, &lane("shell", 2), 1);
    world.run(MOMENT);
    assert_eq!(world.masters[0].jobs[3].state, State::Running(id("m1-w0")));
}

#[test]
fn a_worker_is_asked_for_again_as_soon_as_it_is_no_longer_avoided() {
    let mut world = World::new(&[&[], &[1, 1]]);
    world.submit(0, &lane("shell", 0), 5);
    world.run(MOMENT);
    world.finish(1, 0, 0, exit(127));
    world.finish(1, 1, 0, exit(127));
    world.run(SECOND);
    assert_eq!(running(&world, 0, 1), 0);
    world.masters[0].avoided.remove(0);
    world.run(SECOND);
    let workers = &world.masters[1].workers;
    assert_eq!((workers[0].running.len(), workers[1].running.len()), (1, 0));
}

#[test]
fn other_failures_of_a_guest_are_those_of_its_job() {
    for (service, outcome) in [("shell", exit(1)), ("sleep", exit(127))] {
        let mut world = World::new(&[&[], &[1]]);
        world.submit(0, &lane(service, 0), 2);
        world.run(MOMENT);
        world.finish(1, 0, 0, outcome);
        world.run(MOMENT);
        assert_eq!(world.masters[0].jobs[0].state, State::Ended(id("m1-w0"), false));
        assert_eq!(running(&world, 0, 1), 1);
    }
}

#[test]
fn local_jobs_stay_and_do_not_hold_up_the_others() {
    let mut world = World::new(&[&[], &[4]]);
    world.submit(0, &Lane { is_local: true, ..sleep() }, 2);
    world.run(SECOND);
    assert_eq!(world.sent, 0);
    world.submit(0, &sleep(), 1);
    world.run(SECOND);
    assert_eq!((running(&world, 0, 1), &world.masters[0].jobs[2].state), (1, &State::Running(id("m1-w0"))));
}

#[test]
fn what_the_owner_has_set_holds() {
    for (policy, expected) in [
        (Policy { keep: 1, ..policy() }, 4),
        (Policy { keep: 3, ..policy() }, 0),
        (Policy { cap: Some(1), ..policy() }, 2),
        (Policy { lend: Lend::Nobody, ..policy() }, 0),
        (Policy { lend: Lend::Group, ..policy() }, 0),
        (Policy { rule: Rule::Threshold, ..policy() }, 0),
    ] {
        let mut world = World::new(&[&[], &[2, 2, 2]]);
        world.configure(1, policy.clone());
        world.submit(0, &sleep(), 10);
        world.run(SECOND);
        assert_eq!(running(&world, 0, 1), expected, "{policy:?}");
        assert_eq!(world.masters[0].slots.gets_all_from(&id("m1")), policy.rule == Rule::Slots);
        world.configure(1, self::policy());
        world.run(MOMENT);
        assert_eq!(running(&world, 0, 1), 6, "after {policy:?}");
    }
}

#[test]
fn a_cooldown_begins_when_the_last_slot_is_back() {
    let mut world = lent(1, 2);
    world.configure(1, Policy { cooldown: 5 * SECOND, ..policy() });
    for _ in 0..2 {
        world.finish(1, 0, 0, ok());
        world.run(MOMENT);
    }
    world.submit(0, &sleep(), 1);
    world.run(4 * SECOND);
    assert_eq!(running(&world, 0, 1), 0);
    world.run(SECOND);
    assert_eq!(running(&world, 0, 1), 1);
}

#[test]
fn the_defaults_of_keep_and_cooldown_apply_only_if_somebody_has_set_them() {
    let default = LoanConfig::default();
    assert_eq!((policy().rule, policy().keep, policy().cooldown), (Rule::Slots, 0, Duration::ZERO));
    let set = SlotConfig { sets_threshold: true, sets_keep: true, sets_cooldown: true, ..SlotConfig::default() };
    let policy = set.policy(&default);
    assert_eq!((policy.rule, policy.keep, policy.cooldown), (Rule::Threshold, 1, default.cooldown));
    assert_eq!(SlotConfig { rule: Some(Rule::Slots), ..set }.policy(&default).rule, Rule::Slots);
}

#[test]
fn a_broken_link_loses_neither_a_job_nor_a_result() {
    let mut world = lent(2, 2);
    world.finish(1, 0, 0, ok());
    world.break_links();
    world.run(3 * TIMEOUT);
    let jobs = &world.masters[0].jobs;
    assert_eq!((&jobs[0].state, &jobs[1].state), (&State::Ended(id("m1-w0"), true), &State::Running(id("m1-w0"))));
    assert!(jobs.iter().all(|job| job.attempt.attempt == 1));
}

#[test]
fn after_a_long_cut_both_sides_give_up_and_the_attempt_does_not_count() {
    let mut world = lent(1, 1);
    world.is_cut = true;
    world.break_links();
    world.run(2 * TIMEOUT);
    assert_eq!((running(&world, 0, 1), waiting(&world, 0), world.masters[0].jobs[0].counted), (0, 1, 0));
    world.is_cut = false;
    world.run(2 * SECOND);
    assert_eq!(running(&world, 0, 1), 1);
}

#[test]
fn a_restarted_borrower_finds_its_jobs_and_a_restarted_lender_gives_them_back() {
    let mut world = lent(1, 1);
    world.crash(0);
    world.run(3 * TIMEOUT);
    assert_eq!((running(&world, 0, 1), world.masters[0].jobs[0].attempt.attempt), (1, 1));
    world.crash(1);
    world.run(SECOND);
    let job = &world.masters[0].jobs[0];
    assert_eq!((running(&world, 0, 1), job.attempt.attempt, job.counted), (1, 2, 0));
}

#[test]
fn a_lost_worker_costs_an_attempt() {
    let mut world = lent(1, 1);
    world.lose_worker(1, 0);
    world.run(MOMENT);
    assert_eq!(world.masters[0].jobs[0].counted, 1);
}

#[test]
fn a_frozen_borrower_cannot_keep_offered_slots() {
    let mut world = lent(1, 5);
    world.masters[0].is_frozen = true;
    world.finish(1, 0, 0, ok());
    world.submit(1, &sleep(), 1);
    world.run(SECOND);
    assert_eq!(running(&world, 1, 1), 1);
    world.masters[0].is_frozen = false;
    world.run(MOMENT);
    assert!(!world.is_overrun && world.masters[0].jobs.iter().all(|job| job.counted == 0));
}

#[test]
fn no_command_runs_for_a_master_that_anybody_can_reach() {
    let mut world = World::new(&[&[], &[2]]);
    world.masters[0].slots = Slots::new(Hello { open: true, ..hello(0) }, policy(), &[]);
    world.submit(0, &lane("shell", 0), 1);
    world.submit(0, &sleep(), 1);
    world.run(SECOND);
    assert_eq!((&world.masters[0].jobs[0].state, running(&world, 0, 1)), (&State::Waiting, 1));
    let why = world.masters[0].slots.why_no_slot(&lane("shell", 0));
    assert_eq!(why, [(Cause::Other, "m1 runs no commands for a master that anybody can reach".to_owned())]);
    assert!(!world.masters[0].slots.why_no_slot(&sleep()).iter().any(|(_, clause)| clause.contains("commands")));
}

#[test]
fn each_job_is_told_the_refusal_that_concerns_it() {
    use super::refusals::{concerning, of_all, of_method, of_needs, sentence};
    let needing = |name| Lane { needs: mutirao_wire::Needs::default().with_named([name]).unwrap(), ..sleep() };
    let lanes = [lane("primes", 0), needing("gpu"), needing("licence"), sleep()];
    let clauses = [of_method(&lanes[0].method), of_needs(&lanes[1].needs), of_needs(&lanes[2].needs), "limits".into()];
    let mut refusals = clauses.clone().map(|clause| of_all(Cause::Other, clause));
    for (refusal, lane) in refusals.iter_mut().zip(&lanes[..3]) {
        refusal.method = Some(lane.method.clone());
        refusal.needs = lane.needs.clone();
    }
    for (lane, clause) in lanes.iter().zip(&clauses) {
        assert_eq!(concerning(&refusals, "other words", lane).unwrap().1, clause);
        assert_eq!(concerning(&[], &sentence(&refusals).unwrap(), lane).unwrap().1, clause, "from an earlier release");
    }
}

#[test]
fn a_grant_allows_commands_only_by_name_or_confined() {
    let grant = |methods: &[&str]| Grant {
        confined: false,
        circle: None,
        name: "lab".into(),
        slots: None,
        methods: methods.iter().map(|it| (*it).into()).collect(),
    };
    let method = |service| -> Method { lane(service, 0).method };
    assert!(grant(&[]).may_run(&method("sleep")) && grant(&["sl*"]).may_run(&method("sleep")));
    assert!(!grant(&["text.*"]).may_run(&method("sleep")) && !grant(&["text.*"]).may_see(&method("sleep")));
    assert!(!grant(&[]).may_run(&method("shell")) && !grant(&["*"]).may_run(&method("shell")));
    assert!(grant(&["shell.*"]).may_run(&method("shell")) && grant(&[]).may_see(&method("shell")));
    let confined = |methods| Grant { confined: true, ..grant(methods) };
    assert!(confined(&[]).may_run(&method("shell")) && !confined(&["text.*"]).may_run(&method("shell")));
    assert!(!confined(&[]).may_run(&method("with-files")));
}

#[test]
fn a_single_job_does_not_wake_every_master() {
    let mut farms: Vec<&[u32]> = vec![&[1]; 40];
    farms[0] = &[];
    let mut world = World::new(&farms);
    world.submit(0, &sleep(), 1);
    world.run(SECOND);
    assert_eq!(waiting(&world, 0), 0);
    assert!(world.ends.len() <= 4, "{} ends of links", world.ends.len());
    assert!(world.masters.iter().all(|master| master.slots.deadline().is_none_or(|due| due > world.now)));
}

#[test]
fn a_released_worker_is_free_of_guests_after_the_grace() {
    let mut world = lent(2, 5);
    assert!(world.masters[1].slots.release(&id("m1-w0"), world.now).is_some());
    world.finish(1, 0, 0, ok());
    world.run(SECOND);
    assert_eq!(running(&world, 0, 1), 1);
    world.run(policy().grace);
    assert!(world.masters[0].jobs[1].reason.contains("an operator has released"));
    world.run(590 * SECOND);
    assert_eq!(running(&world, 0, 1), 0, "the stopped job does not begin anew");
    world.run(20 * SECOND);
    assert_eq!(running(&world, 0, 1), 2);
}

#[test]
fn idle_neighbours_speak_rarely_only_if_both_know_each_other_through_a_circle() {
    let is_quiet = |circles: [Option<&str>; 2]| {
        let mut world = World::new(&[&[1], &[1]]);
        world.introduce(&circles.map(|circle| Grant {
            name: "lab".into(),
            slots: None,
            methods: Vec::new(),
            confined: true,
            circle: circle.map(str::to_owned),
        }));
        let ends = world.ends.clone();
        world.run(600 * SECOND);
        assert_eq!((world.ends.len(), &world.ends), (4, &ends), "the first two links are still open");
        world.sent < 60
    };
    let floor = Some("floor");
    assert_eq!([[floor, floor], [floor, None], [None, floor], [None, None]].map(is_quiet), [true, false, false, false]);
}
