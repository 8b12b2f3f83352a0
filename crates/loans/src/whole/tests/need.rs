//! Tests of how many workers a borrower requests, from whom, and which guests it keeps.

use mutirao_state_machine::StateMachine;
use mutirao_wire::{LoanState, MAX_WORKERS_NEEDED};

use super::borrower::*;
use super::*;
use crate::whole::Notice;

/// A queue with these jobs, above the capacity of 100, at a master with 4 workers.
fn full_of(waiting: &[(&str, u64)]) -> Saturation {
    let pending = waiting.iter().map(|(_, waiting)| waiting).sum();
    Saturation { needs: needs(waiting), ..saturated(pending, 4) }
}

/// A queue with these jobs, below `release`.
fn few_of(waiting: &[(&str, u64)]) -> Saturation {
    let pending = waiting.iter().map(|(_, waiting)| waiting).sum();
    Saturation { needs: needs(waiting), ..calm(pending) }
}

fn left(effects: &[Effect]) -> Vec<String> {
    releases(effects).into_iter().map(|(worker, _)| worker.to_string()).collect()
}

/// Answers every renewal request.
fn renew_all(harness: &mut Harness, effects: &[Effect]) {
    for (token, _, action) in actions(effects) {
        let LoanAction::Renew { loans } = action else { panic!("{action:?}") };
        harness.loans.done_by(token, renewed(&loans.iter().collect::<Vec<_>>()), harness.now);
    }
}

/// Advances the time while the owner renews all loans, and returns the guests that were sent home.
fn pass_renewed(harness: &mut Harness, from: u64, until: u64) -> Vec<String> {
    let mut gone = Vec::new();
    for ms in (from..=until).step_by(500) {
        let effects = harness.pass(at(ms));
        renew_all(harness, &effects);
        gone.extend(left(&effects));
        gone.extend(left(&harness.effects()));
    }
    gone
}

#[test]
fn a_job_that_nobody_here_can_run_keeps_no_guest() {
    let mut harness = hosting(&["w1", "w2"]);
    harness.loans.load(few_of(&[("slepp", 1)]), at(4_000));
    assert_eq!(left(&harness.effects()), ["w1", "w2"]);
}

#[test]
fn who_runs_what_no_own_worker_does_stays_and_not_who_came_last() {
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(full_of(&[("render", 60), ("sleep", 90)]), at(0));
    harness.loans.neighbours(vec![neighbour("B", 9102)], at(0));
    let token = asks(&harness.effects())[0].0;
    harness.loans.answered(token, accepted(vec![offer("w1", 1), offer("w2", 2)]), at(0));
    harness.loans.came(Guest { services: vec![service("render")], ..guest("w1", 1) }, at(100));
    harness.loans.came(guest("w2", 2), at(200));
    harness.effects();
    harness.loans.load(few_of(&[("render", 3), ("sleep", 5), ("slepp", 7)]), at(4_000));
    assert_eq!(left(&harness.effects()), ["w2"]);
    assert_eq!(state_of(&harness, "w1"), LoanState::Active);
    harness.loans.load(few_of(&[("sleep", 5), ("slepp", 7)]), at(5_000));
    assert_eq!(left(&harness.effects()), ["w1"]);
}

#[test]
fn guests_for_which_nothing_waits_go_after_a_while_however_full_the_queue_is() {
    let mut harness = hosting(&["w1", "w2"]);
    harness.loans.load(full_of(&[("sleep", 1), ("slepp", 120)]), at(1_000));
    assert_eq!(pass_renewed(&mut harness, 1_000, 20_000), [""; 0], "one job may need them");
    harness.loans.load(full_of(&[("slepp", 120)]), at(20_000));
    assert_eq!(pass_renewed(&mut harness, 20_000, 25_000), [""; 0]);
    // The guest finishes a job. Perhaps no job waits only because this guest is here.
    harness.loans.done(&id("w2"), at(25_000));
    assert_eq!(pass_renewed(&mut harness, 25_000, 29_500), [""; 0], "between two jobs of a burst");
    assert_eq!(pass_renewed(&mut harness, 30_000, 30_000), ["w1"]);
    let why = harness.loans.why(&id("w1"), &[], at(30_000)).unwrap();
    assert!(why.ends_with("no job has needed this worker for 10.0 s: 120 jobs waiting"), "{why}");
    assert_eq!(pass_renewed(&mut harness, 30_500, 34_500), [""; 0]);
    assert_eq!(pass_renewed(&mut harness, 35_000, 35_000), ["w2"]);
    // Neighbours that run none of the needed services are not asked, and the reason is given.
    for worker in ["w1", "w2"] {
        harness.loans.gone(&id(worker), at(35_000));
    }
    harness.effects();
    assert!(!harness.loans.wants_neighbours(at(39_999)), "it has just sent somebody home");
    let b = Neighbour { services: vec![service("sleep")], ..neighbour("B", 9102) };
    harness.loans.neighbours(vec![b], at(40_000));
    assert_eq!(asks(&harness.effects()), []);
    let why = harness.loans.why_asks(at(40_100));
    assert!(why.ends_with("1 master known, but none that is ALIVE, not saturated, and offers slepp"), "{why}");
}

#[test]
fn a_guest_that_something_waits_for_again_stays() {
    let mut harness = hosting(&["w1"]);
    harness.loans.load(full_of(&[("slepp", 120)]), at(1_000));
    assert_eq!(pass_renewed(&mut harness, 1_000, 10_500), [""; 0]);
    harness.loans.load(full_of(&[("sleep", 1), ("slepp", 120)]), at(10_600));
    harness.loans.load(full_of(&[("slepp", 120)]), at(10_700));
    assert_eq!(pass_renewed(&mut harness, 10_700, 20_500), [""; 0]);
    // The guest reports that it now offers this service.
    harness.loans.offers(&id("w1"), [service("slepp")].iter(), at(20_600));
    assert_eq!(pass_renewed(&mut harness, 20_700, 60_000), [""; 0]);
    harness.loans.offers(&id("w1"), [service("sleep")].iter(), at(60_000));
    assert_eq!(pass_renewed(&mut harness, 60_000, 69_500), [""; 0]);
    assert_eq!(pass_renewed(&mut harness, 70_000, 70_000), ["w1"]);
}

#[test]
fn a_hold_that_is_longer_than_the_match_timeout_is_waited_for() {
    let mut harness = hosting(&["w1"]);
    let load = Saturation { hold: seconds(20), ..full_of(&[("slepp", 120)]) };
    harness.loans.load(load, at(1_000));
    assert_eq!(pass_renewed(&mut harness, 1_000, 20_500), [""; 0]);
    assert_eq!(pass_renewed(&mut harness, 21_000, 21_000), ["w1"]);
}

#[test]
fn who_has_no_home_to_go_to_stays_whatever_waits() {
    let mut harness = hosting(&["w1"]);
    harness.loans.peer_timeout(&id("B"), at(100));
    harness.loans.load(full_of(&[("slepp", 120)]), at(1_000));
    let effects = harness.pass(at(29_000));
    assert_eq!(left(&effects), [""; 0]);
    assert_eq!(stopped(&harness.pass(at(30_000))), [id("w1")], "its lease is over");
}

#[test]
fn a_guest_that_is_of_no_use_is_none_that_helps() {
    let mut harness = hosting(&["w1"]);
    harness.loans.load(full_of(&[("slepp", 120), ("sleep", 30)]), at(5_000));
    assert_eq!(harness.loans.borrower.missing(), 1, "2 are needed, and one is here");
    harness.loans.load(full_of(&[("render", 30), ("slepp", 120)]), at(5_100));
    assert_eq!(harness.loans.borrower.missing(), 2);
    // C runs `render`; the guests here do not.
    let c = Neighbour { services: vec![service("render")], ..neighbour("C", 9103) };
    assert!(harness.loans.wants_neighbours(at(5_100)));
    harness.loans.neighbours(vec![c], at(5_100));
    let [(_, peer, needed)] = &asks(&harness.effects())[..] else { panic!() };
    assert_eq!((peer.as_str(), *needed), ("C", 2), "4 x 30 / 100, and none of it is here");
}

#[test]
fn strangers_are_asked_for_what_query_needs_and_natives_for_what_they_offer() {
    let stranger = || Neighbour { native: false, member: false, link: None, ..neighbour("F", 9107) };
    let asked = |load: Saturation, whom: Vec<Neighbour>| {
        let mut harness = Harness::new("A", 9101);
        harness.loans.load(load, at(0));
        harness.loans.neighbours(whom, at(0));
        let mut all = Vec::new();
        while let Some((token, peer, needed)) = asks(&harness.effects()).first().cloned() {
            all.push((peer.to_string(), needed));
            harness.loans.answered(token, rejected("high_load"), at(0));
        }
        all
    };
    let whom = |name: &str, needed: u32| (name.to_owned(), needed);
    assert_eq!(asked(full_of(&[("sleep", 500)]), vec![stranger()]), []);
    assert_eq!(asked(full_of(&[("query", 500)]), vec![stranger()]), [whom("F", 16)], "4 x 400 / 100");
    assert_eq!(asked(full_of(&[("query", 3), ("sleep", 500)]), vec![stranger()]), [whom("F", 1)], "4 x 3 / 100");
    let b = Neighbour { services: vec![service("render"), service("sleep")], ..neighbour("B", 9102) };
    let c = Neighbour { services: vec![service("primes")], ..neighbour("C", 9103) };
    let d = neighbour("D", 9104);
    let load = full_of(&[("query", 100), ("render", 25), ("slepp", 375)]);
    let all = vec![stranger(), b, c, d];
    assert_eq!(asked(load, all), [whom("B", 1), whom("D", 16), whom("F", 4)], "D does not say what it has");
}

#[test]
fn what_one_has_promised_the_others_are_not_asked_for_though_they_could_help() {
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(full_of(&[("query", 75), ("sleep", 75)]), at(0));
    let f = Neighbour { native: false, score: 1, ..neighbour("F", 9107) };
    let b = Neighbour { services: vec![service("sleep")], ..neighbour("B", 9102) };
    harness.loans.neighbours(vec![b, f], at(0));
    let [(token, peer, 2)] = &asks(&harness.effects())[..] else { panic!() };
    assert_eq!(peer.as_str(), "F");
    let two = LoanAnswer::Accepted { master: None, offered: 2, workers: Vec::new(), dialect: None };
    harness.loans.answered(*token, two, at(0));
    assert_eq!(asks(&harness.effects()), []);
}

/// A, whose queue needs `needed` workers and gets all of them from B, and the number that each request asked for.
fn with_many(needed: u32) -> (Harness, Vec<u32>) {
    let mut harness = Harness::new("A", 9101);
    let load = full_of(&[("sleep", u64::from(needed) * 25 + 100)]);
    let mut had = 0;
    let mut asked = Vec::new();
    harness.loans.load(load, at(0));
    while harness.loans.wants_neighbours(harness.now) {
        harness.loans.neighbours(vec![neighbour("B", 9102)], harness.now);
        let (token, _, needed) = asks(&harness.effects())[0].clone();
        asked.push(needed);
        let workers = (had..had + u64::from(needed)).map(|n| offer(&format!("w{n}"), n)).collect();
        harness.loans.answered(token, accepted(workers), harness.now);
        for n in had..had + u64::from(needed) {
            harness.loans.came(guest(&format!("w{n}"), n), harness.now);
        }
        had += u64::from(needed);
        let effects = harness.effects();
        renew_all(&mut harness, &effects);
        harness.effects();
        let begun = harness.now;
        let effects = harness.pass(begun + seconds(2));
        renew_all(&mut harness, &effects);
        harness.effects();
    }
    (harness, asked)
}

#[test]
fn more_are_borrowed_than_one_request_can_ask_for() {
    let (harness, asked) = with_many(150);
    assert_eq!(asked, [64, 64, 22]);
    assert_eq!(harness.loans.counts().1, 150);
    let why = harness.loans.why_asks(harness.now);
    assert_eq!(
        why,
        "asks nobody: 150 workers borrowed and 0 workers called back from loans are enough for 3850 jobs, capacity=100"
    );
}

#[test]
fn the_loans_of_many_guests_are_renewed_by_several_requests_each_with_its_own() {
    let (mut harness, _) = with_many(150);
    for turn in 0..8 {
        let until = harness.loans.deadline().unwrap();
        let effects = harness.pass(until);
        let all = actions(&effects);
        let mut named: Vec<LoanId> = Vec::new();
        for (_, _, action) in &all {
            let LoanAction::Renew { loans } = action else { panic!("{action:?}") };
            assert!(!loans.is_empty() && loans.len() <= MAX_WORKERS_NEEDED as usize);
            named.extend(loans.iter().cloned());
        }
        let count = named.len();
        let each = named.into_iter().collect::<SortedSet<_>>();
        assert_eq!((count, each.len()), (150, 150), "turn {turn}: each once");
        assert!(
            effects.iter().all(|effect| !matches!(effect, Effect::Notice(Notice::Drop { .. }))),
            "no renewal cancels another"
        );
        // Answers may come in any order.
        for (token, _, action) in all.into_iter().rev() {
            let LoanAction::Renew { loans } = action else { panic!() };
            harness.loans.done_by(token, renewed(&loans.iter().collect::<Vec<_>>()), harness.now);
        }
        assert_eq!(stopped(&harness.effects()), []);
    }
    assert!(harness.now > at(60_000), "twice the lease");
    assert_eq!(harness.loans.counts().1, 150);
}

#[test]
fn a_renewal_that_is_lost_is_repeated_and_one_that_nobody_waits_for_is_dropped() {
    let (mut harness, _) = with_many(150);
    let due = harness.loans.deadline().unwrap();
    let all = actions(&harness.pass(due));
    assert_eq!(all.len(), 3);
    for (token, _, action) in &all[1..] {
        let LoanAction::Renew { loans } = action else { panic!() };
        harness.loans.done_by(*token, renewed(&loans.iter().collect::<Vec<_>>()), harness.now);
    }
    harness.effects();
    // There was no answer within 5 s, so this request is repeated, and the others with it.
    let again = harness.loans.deadline().unwrap();
    assert_eq!(again, due + seconds(5));
    let effects = harness.pass(again);
    assert!(effects.contains(&Effect::Notice(Notice::Drop { token: all[0].0 })));
    let repeated = actions(&effects);
    assert_eq!((repeated.len(), &repeated[0].2), (3, &all[0].2));
    let (token, LoanAction::Renew { loans }) = (repeated[0].0, &repeated[0].2) else { panic!() };
    // Its workers leave one after the other. When the last one has gone, the request is cancelled.
    let (last, others) = loans.split_last().unwrap();
    let worker = |loan: &LoanId| id(&loan.as_str().replace("B-", "w"));
    for loan in others {
        harness.loans.gone(&worker(loan), harness.now);
    }
    assert!(!harness.effects().contains(&Effect::Notice(Notice::Drop { token })));
    harness.loans.gone(&worker(last), harness.now);
    assert!(harness.effects().contains(&Effect::Notice(Notice::Drop { token })));
}

/// The neighbours that are asked in each of `count` rounds. The neighbours in `gives` promise a worker that never
/// arrives.
fn rounds(harness: &mut Harness, known: usize, count: usize, gives: &[usize]) -> Vec<Vec<usize>> {
    let all: Vec<Neighbour> =
        (0..known).map(|n| Neighbour { score: 1000 - n as u64, ..neighbour(&format!("M{n:03}"), 9102) }).collect();
    let mut rounds = Vec::new();
    for round in 0..count {
        while !harness.loans.wants_neighbours(harness.now) {
            let due = harness.loans.deadline().unwrap();
            harness.pass(due);
        }
        harness.loans.neighbours(all.clone(), harness.now);
        let mut asked = Vec::new();
        while let Some((token, peer, _)) = asks(&harness.effects()).first().cloned() {
            let n: usize = peer.as_str()[1..].parse().unwrap();
            asked.push(n);
            let offers = vec![offer(&format!("w{round}-{n}"), n as u64)];
            let answer = if gives.contains(&n) { accepted(offers) } else { rejected("high_load") };
            harness.loans.answered(token, answer, harness.now);
        }
        rounds.push(asked);
    }
    rounds
}

#[test]
fn neighbours_that_one_round_does_not_reach_are_asked_in_the_next() {
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(saturated(150, 4), at(0));
    let best_first = |from: usize, to: usize| (to..=from).rev().collect::<Vec<_>>();
    let asked = rounds(&mut harness, 17, 4, &[]);
    assert_eq!(asked[0], best_first(16, 1));
    assert_eq!(asked[1], [vec![0], best_first(16, 2)].concat(), "the last one, and then the best");
    assert_eq!(asked[2..], asked[..2], "then the same again");

    let mut harness = Harness::new("A", 9101);
    harness.loans.load(saturated(150, 4), at(0));
    let asked = rounds(&mut harness, 40, 3, &[]);
    let cycle: Vec<usize> = asked.concat().into_iter().take(40).collect();
    assert_eq!(cycle, best_first(39, 0), "best first over all of them");
    assert!(harness.now < at(5_000), "no long pause before all neighbours were asked: {:?}", harness.now);

    // If one round can ask all neighbours, it always begins with the best.
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(saturated(150, 4), at(0));
    assert_eq!(rounds(&mut harness, 16, 3, &[]), vec![best_first(15, 0); 3]);
}

#[test]
fn those_that_cannot_help_take_no_place_of_a_round() {
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(full_of(&[("query", 1), ("sleep", 300)]), at(0));
    let foreign =
        Guest { native: false, loan_id: None, epoch: None, services: vec![service("query")], ..guest("f", 1) };
    harness.loans.came(foreign, at(0));
    let stranger = |n: u16| Neighbour { native: false, link: None, score: 1, ..neighbour(&format!("S{n}"), 9110 + n) };
    let lender = Neighbour { services: vec![service("sleep")], score: 900, ..neighbour("B", 9102) };
    let known = || (0..20).map(stranger).chain([lender.clone()]).collect::<Vec<Neighbour>>();
    for _ in 0..3 {
        let now = harness.now;
        harness.loans.neighbours(known(), now);
        let asked = asks(&harness.effects());
        assert_eq!(
            asked.iter().map(|(_, peer, _)| peer.as_str()).collect::<Vec<&str>>(),
            ["B"],
            "the foreign guest runs the same jobs as they would"
        );
        harness.loans.answered(asked[0].0, rejected("high_load"), now);
        harness.effects();
        harness.now = harness.now + seconds(11);
    }
}

#[test]
fn who_has_given_somebody_is_not_put_behind_those_that_refuse() {
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(saturated(150, 4), at(0));
    let asked = rounds(&mut harness, 18, 2, &[17, 0]);
    assert_eq!(asked[0], (2..=17).rev().collect::<Vec<_>>());
    assert_eq!(asked[1][..3], [17, 1, 0]);
    // After the saturation has ended, rounds begin with the best neighbour again.
    harness.loans.load(calm(10), harness.now);
    harness.effects();
    harness.loans.load(saturated(150, 4), harness.now);
    assert_eq!(rounds(&mut harness, 18, 1, &[])[0], (2..=17).rev().collect::<Vec<_>>());
}

#[test]
fn during_the_hold_it_is_said_that_the_hold_is_not_over() {
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(calm(150), at(0));
    assert_eq!(
        harness.loans.why_asks(at(0)),
        "asks nobody yet: 150 jobs waiting are above capacity=100, but not yet for 2.0 s"
    );
    harness.loans.load(calm(100), at(0));
    assert_eq!(harness.loans.why_asks(at(0)), "asks nobody: 100 jobs waiting, saturated above capacity=100");
    harness.loans.load(saturated(150, 4), at(2_000));
    harness.loans.neighbours(Vec::new(), at(2_000));
    assert!(harness.loans.why_asks(at(2_000)).ends_with("no other master is known"));
}

proptest::proptest! {
    #[test]
    fn nobody_stays_for_what_it_cannot_run_and_nobody_goes_whom_a_job_needs(
        waiting in proptest::collection::vec((0..5_usize, 1..4_u64), 0..5),
        guests in proptest::collection::vec(proptest::collection::vec(0..5_usize, 0..4), 1..6),
    ) {
        let names = ["primes", "query", "render", "sleep", "slepp"];
        let mut counts = [0; 5];
        for (which, jobs) in waiting.iter() { counts[*which] += jobs; }
        let some: Vec<(&str, u64)> = names.into_iter().zip(counts).collect();
        let mut harness = Harness::new("A", 9101);
        harness.loans.load(saturated(1000, 4), at(0));
        for (n, runs) in guests.iter().enumerate() {
            let services = runs.iter().map(|which| service(names[*which])).collect();
            harness.loans.came(Guest { services, ..guest(&format!("w{n}"), n as u64) }, at(n as u64));
        }
        let effects = harness.effects();
        renew_all(&mut harness, &effects);
        harness.effects();
        harness.loans.load(few_of(&some), at(100));
        let gone = left(&harness.effects());
        // The numbers of jobs that no worker of this master can run: `render` and `slepp`.
        let mut rest = [0, 0, counts[2], 0, counts[4]];
        for (n, runs) in guests.iter().enumerate().rev() {
            let stays = !gone.contains(&format!("w{n}"));
            let can = runs.iter().any(|which| [2, 4].contains(which) && counts[*which] > 0);
            proptest::prop_assert!(can || !stays, "w{} stays although it is not needed", n);
            if !stays {
                continue;
            }
            if let Some(which) = runs.iter().find(|which| rest[**which] > 0) {
                rest[*which] -= 1;
            }
        }
        let kept = guests.len() - gone.len();
        proptest::prop_assert!(kept as u64 <= counts[2] + counts[4], "one guest a job");
        for (n, runs) in guests.iter().enumerate() {
            let needed = runs.iter().any(|which| rest[*which] > 0);
            proptest::prop_assert!(!needed || !gone.contains(&format!("w{n}")), "w{} is missing", n);
        }
    }
}
