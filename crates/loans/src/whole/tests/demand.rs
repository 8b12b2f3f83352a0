//! Tests of how many workers a borrower requests, from whom, and which borrowed workers it keeps.

use mutirao_state_machine::StateMachine;
use mutirao_wire::{LoanState, MAX_WORKERS_NEEDED};

use super::borrower::*;
use super::*;
use crate::whole::LoanNotice;

/// A queue with these jobs, above the capacity of 100, at a master with 4 workers.
fn saturated_with(waiting: &[(&str, u64)]) -> Saturation {
    let pending = waiting.iter().map(|(_, waiting)| waiting).sum();
    Saturation { needs: needs(waiting), ..saturated(pending, 4) }
}

/// A queue with these jobs, below `release`.
fn low_load_with(waiting: &[(&str, u64)]) -> Saturation {
    let pending = waiting.iter().map(|(_, waiting)| waiting).sum();
    Saturation { needs: needs(waiting), ..unsaturated(pending) }
}

fn sent_home(effects: &[LoanEffect]) -> Vec<String> {
    releases(effects).into_iter().map(|(worker, _)| worker.to_string()).collect()
}

/// Answers every renewal request.
fn renew_all(harness: &mut WholeLoanHarness, effects: &[LoanEffect]) {
    for (token, _, action) in actions(effects) {
        let LoanAction::Renew { loans } = action else { panic!("{action:?}") };
        harness.loans.on_action_done(token, renewed(&loans.iter().collect::<Vec<_>>()), harness.now);
    }
}

/// Advances the time while the lender renews all loans, and returns the borrowed workers that were sent home.
fn advance_with_renewals(harness: &mut WholeLoanHarness, from: u64, until: u64) -> Vec<String> {
    let mut gone = Vec::new();
    for ms in (from..=until).step_by(500) {
        let effects = harness.advance_to(at(ms));
        renew_all(harness, &effects);
        gone.extend(sent_home(&effects));
        gone.extend(sent_home(&harness.effects()));
    }
    gone
}

#[test]
fn a_job_that_nobody_here_can_run_keeps_no_borrowed_worker() {
    let mut harness = with_borrowed(&["w1", "w2"]);
    harness.loans.set_load(low_load_with(&[("slepp", 1)]), at(4_000));
    assert_eq!(sent_home(&harness.effects()), ["w1", "w2"]);
}

#[test]
fn the_worker_with_a_needed_service_stays_rather_than_the_newest() {
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated_with(&[("render", 60), ("sleep", 90)]), at(0));
    harness.loans.start_round(vec![loan_peer("B", 9102)], at(0));
    let token = worker_requests(&harness.effects())[0].0;
    harness.loans.on_loan_answer(token, accepted(vec![offer("w1", 1), offer("w2", 2)]), at(0));
    harness.loans.on_worker_arrived(ArrivingWorker { services: vec![service("render")], ..arrival("w1", 1) }, at(100));
    harness.loans.on_worker_arrived(arrival("w2", 2), at(200));
    harness.effects();
    harness.loans.set_load(low_load_with(&[("render", 3), ("sleep", 5), ("slepp", 7)]), at(4_000));
    assert_eq!(sent_home(&harness.effects()), ["w2"]);
    assert_eq!(state_of(&harness, "w1"), LoanState::Active);
    harness.loans.set_load(low_load_with(&[("sleep", 5), ("slepp", 7)]), at(5_000));
    assert_eq!(sent_home(&harness.effects()), ["w1"]);
}

#[test]
fn unneeded_workers_leave_after_a_while_however_full_the_queue_is() {
    let mut harness = with_borrowed(&["w1", "w2"]);
    harness.loans.set_load(saturated_with(&[("sleep", 1), ("slepp", 120)]), at(1_000));
    assert_eq!(advance_with_renewals(&mut harness, 1_000, 20_000), [""; 0], "one job may need them");
    harness.loans.set_load(saturated_with(&[("slepp", 120)]), at(20_000));
    assert_eq!(advance_with_renewals(&mut harness, 20_000, 25_000), [""; 0]);
    // The borrowed worker finishes a job, so it may be the reason why none is waiting.
    harness.loans.on_job_done(&id("w2"), at(25_000));
    assert_eq!(advance_with_renewals(&mut harness, 25_000, 29_500), [""; 0], "between two jobs of a burst");
    assert_eq!(advance_with_renewals(&mut harness, 30_000, 30_000), ["w1"]);
    let why = harness.loans.explain_worker(&id("w1"), &[], at(30_000)).unwrap();
    assert!(why.ends_with("no job has needed this worker for 10.0 s: 120 jobs waiting"), "{why}");
    assert_eq!(advance_with_renewals(&mut harness, 30_500, 34_500), [""; 0]);
    assert_eq!(advance_with_renewals(&mut harness, 35_000, 35_000), ["w2"]);
    // Peers that run none of the needed services are not asked, and the reason is given.
    for worker in ["w1", "w2"] {
        harness.loans.on_borrowed_worker_gone(&id(worker), at(35_000));
    }
    harness.effects();
    assert!(!harness.loans.needs_round(at(39_999)), "it has just sent somebody home");
    let b = LoanPeer { services: vec![service("sleep")], ..loan_peer("B", 9102) };
    harness.loans.start_round(vec![b], at(40_000));
    assert_eq!(worker_requests(&harness.effects()), []);
    let why = harness.loans.describe_borrowing(at(40_100));
    assert!(why.ends_with("1 master known, but none is reachable, has spare capacity and offers slepp"), "{why}");
}

#[test]
fn a_worker_that_is_needed_again_stays() {
    let mut harness = with_borrowed(&["w1"]);
    harness.loans.set_load(saturated_with(&[("slepp", 120)]), at(1_000));
    assert_eq!(advance_with_renewals(&mut harness, 1_000, 10_500), [""; 0]);
    harness.loans.set_load(saturated_with(&[("sleep", 1), ("slepp", 120)]), at(10_600));
    harness.loans.set_load(saturated_with(&[("slepp", 120)]), at(10_700));
    assert_eq!(advance_with_renewals(&mut harness, 10_700, 20_500), [""; 0]);
    // The borrowed worker reports that it now offers this service.
    harness.loans.set_worker_services(&id("w1"), [service("slepp")].iter(), at(20_600));
    assert_eq!(advance_with_renewals(&mut harness, 20_700, 60_000), [""; 0]);
    harness.loans.set_worker_services(&id("w1"), [service("sleep")].iter(), at(60_000));
    assert_eq!(advance_with_renewals(&mut harness, 60_000, 69_500), [""; 0]);
    assert_eq!(advance_with_renewals(&mut harness, 70_000, 70_000), ["w1"]);
}

#[test]
fn a_hold_that_is_longer_than_the_match_timeout_is_waited_for() {
    let mut harness = with_borrowed(&["w1"]);
    let load = Saturation { hold: seconds(20), ..saturated_with(&[("slepp", 120)]) };
    harness.loans.set_load(load, at(1_000));
    assert_eq!(advance_with_renewals(&mut harness, 1_000, 20_500), [""; 0]);
    assert_eq!(advance_with_renewals(&mut harness, 21_000, 21_000), ["w1"]);
}

#[test]
fn a_worker_whose_lender_is_down_stays_regardless_of_demand() {
    let mut harness = with_borrowed(&["w1"]);
    harness.loans.peer_timeout(&id("B"), at(100));
    harness.loans.set_load(saturated_with(&[("slepp", 120)]), at(1_000));
    let effects = harness.advance_to(at(29_000));
    assert_eq!(sent_home(&effects), [""; 0]);
    assert_eq!(stopped(&harness.advance_to(at(30_000))), [id("w1")], "the lease expired");
}

#[test]
fn an_unusable_worker_does_not_reduce_the_demand() {
    let mut harness = with_borrowed(&["w1"]);
    harness.loans.set_load(saturated_with(&[("slepp", 120), ("sleep", 30)]), at(5_000));
    assert_eq!(harness.loans.borrower.missing_workers(), 1, "2 are needed, and one is here");
    harness.loans.set_load(saturated_with(&[("render", 30), ("slepp", 120)]), at(5_100));
    assert_eq!(harness.loans.borrower.missing_workers(), 2);
    // C runs `render`; the borrowed workers here do not.
    let c = LoanPeer { services: vec![service("render")], ..loan_peer("C", 9103) };
    assert!(harness.loans.needs_round(at(5_100)));
    harness.loans.start_round(vec![c], at(5_100));
    let [(_, peer, needed)] = &worker_requests(&harness.effects())[..] else { panic!() };
    assert_eq!((peer.as_str(), *needed), ("C", 2), "4 x 30 / 100, and none of it is here");
}

#[test]
fn third_party_masters_are_asked_for_what_query_needs_and_natives_for_what_they_offer() {
    let third_party = || LoanPeer { native: false, member: false, link: None, ..loan_peer("F", 9107) };
    let asked = |load: Saturation, peers: Vec<LoanPeer>| {
        let mut harness = WholeLoanHarness::new("A", 9101);
        harness.loans.set_load(load, at(0));
        harness.loans.start_round(peers, at(0));
        let mut all = Vec::new();
        while let Some((token, peer, needed)) = worker_requests(&harness.effects()).first().cloned() {
            all.push((peer.to_string(), needed));
            harness.loans.on_loan_answer(token, rejected("high_load"), at(0));
        }
        all
    };
    let peers = |name: &str, needed: u32| (name.to_owned(), needed);
    assert_eq!(asked(saturated_with(&[("sleep", 500)]), vec![third_party()]), []);
    assert_eq!(asked(saturated_with(&[("query", 500)]), vec![third_party()]), [peers("F", 16)], "4 x 400 / 100");
    assert_eq!(
        asked(saturated_with(&[("query", 3), ("sleep", 500)]), vec![third_party()]),
        [peers("F", 1)],
        "4 x 3 / 100"
    );
    let b = LoanPeer { services: vec![service("render"), service("sleep")], ..loan_peer("B", 9102) };
    let c = LoanPeer { services: vec![service("primes")], ..loan_peer("C", 9103) };
    let d = loan_peer("D", 9104);
    let load = saturated_with(&[("query", 100), ("render", 25), ("slepp", 375)]);
    let all = vec![third_party(), b, c, d];
    assert_eq!(asked(load, all), [peers("B", 1), peers("D", 16), peers("F", 4)], "D does not say what it has");
}

#[test]
fn promised_workers_are_not_requested_again_from_other_peers() {
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated_with(&[("query", 75), ("sleep", 75)]), at(0));
    let f = LoanPeer { native: false, score: 1, ..loan_peer("F", 9107) };
    let b = LoanPeer { services: vec![service("sleep")], ..loan_peer("B", 9102) };
    harness.loans.start_round(vec![b, f], at(0));
    let [(token, peer, 2)] = &worker_requests(&harness.effects())[..] else { panic!() };
    assert_eq!(peer.as_str(), "F");
    let two = LoanAnswer::Accepted { master: None, offered: 2, workers: Vec::new(), dialect: None };
    harness.loans.on_loan_answer(*token, two, at(0));
    assert_eq!(worker_requests(&harness.effects()), []);
}

/// Creates master A with a queue that needs `needed` workers, all of which B lends. Also returns the size of each
/// request.
fn with_many_borrowed(needed: u32) -> (WholeLoanHarness, Vec<u32>) {
    let mut harness = WholeLoanHarness::new("A", 9101);
    let load = saturated_with(&[("sleep", u64::from(needed) * 25 + 100)]);
    let mut had = 0;
    let mut asked = Vec::new();
    harness.loans.set_load(load, at(0));
    while harness.loans.needs_round(harness.now) {
        harness.loans.start_round(vec![loan_peer("B", 9102)], harness.now);
        let (token, _, needed) = worker_requests(&harness.effects())[0].clone();
        asked.push(needed);
        let workers = (had..had + u64::from(needed)).map(|n| offer(&format!("w{n}"), n)).collect();
        harness.loans.on_loan_answer(token, accepted(workers), harness.now);
        for n in had..had + u64::from(needed) {
            harness.loans.on_worker_arrived(arrival(&format!("w{n}"), n), harness.now);
        }
        had += u64::from(needed);
        let effects = harness.effects();
        renew_all(&mut harness, &effects);
        harness.effects();
        let begun = harness.now;
        let effects = harness.advance_to(begun + seconds(2));
        renew_all(&mut harness, &effects);
        harness.effects();
    }
    (harness, asked)
}

#[test]
fn more_are_borrowed_than_one_request_can_ask_for() {
    let (harness, asked) = with_many_borrowed(150);
    assert_eq!(asked, [64, 64, 22]);
    assert_eq!(harness.loans.counts().1, 150);
    let why = harness.loans.describe_borrowing(harness.now);
    assert_eq!(
        why,
        "is not borrowing more: 150 workers borrowed and 0 workers recalled are enough for 3850 jobs, capacity=100"
    );
}

#[test]
fn many_loans_are_split_over_several_renewal_requests() {
    let (mut harness, _) = with_many_borrowed(150);
    for seq in 0..8 {
        let until = harness.loans.deadline().unwrap();
        let effects = harness.advance_to(until);
        let all = actions(&effects);
        let mut named: Vec<LoanId> = Vec::new();
        for (_, _, action) in &all {
            let LoanAction::Renew { loans } = action else { panic!("{action:?}") };
            assert!(!loans.is_empty() && loans.len() <= MAX_WORKERS_NEEDED as usize);
            named.extend(loans.iter().cloned());
        }
        let count = named.len();
        let each = named.into_iter().collect::<BTreeSet<_>>();
        assert_eq!((count, each.len()), (150, 150), "turn {seq}: each once");
        assert!(
            effects.iter().all(|effect| !matches!(effect, LoanEffect::Notice(LoanNotice::CancelRequest { .. }))),
            "no renewal cancels another"
        );
        // Answers may come in any order.
        for (token, _, action) in all.into_iter().rev() {
            let LoanAction::Renew { loans } = action else { panic!() };
            harness.loans.on_action_done(token, renewed(&loans.iter().collect::<Vec<_>>()), harness.now);
        }
        assert_eq!(stopped(&harness.effects()), []);
    }
    assert!(harness.now > at(60_000), "twice the lease");
    assert_eq!(harness.loans.counts().1, 150);
}

#[test]
fn a_renewal_that_is_lost_is_repeated_and_one_that_nobody_waits_for_is_dropped() {
    let (mut harness, _) = with_many_borrowed(150);
    let due = harness.loans.deadline().unwrap();
    let all = actions(&harness.advance_to(due));
    assert_eq!(all.len(), 3);
    for (token, _, action) in &all[1..] {
        let LoanAction::Renew { loans } = action else { panic!() };
        harness.loans.on_action_done(*token, renewed(&loans.iter().collect::<Vec<_>>()), harness.now);
    }
    harness.effects();
    // The first renewal request got no answer within 5 s, so it is repeated. The other loans are renewed at the same
    // time.
    let again = harness.loans.deadline().unwrap();
    assert_eq!(again, due + seconds(5));
    let effects = harness.advance_to(again);
    assert!(effects.contains(&LoanEffect::Notice(LoanNotice::CancelRequest { token: all[0].0 })));
    let repeated = actions(&effects);
    assert_eq!((repeated.len(), &repeated[0].2), (3, &all[0].2));
    let (token, LoanAction::Renew { loans }) = (repeated[0].0, &repeated[0].2) else { panic!() };
    // The workers leave one by one. When the last has gone, the request is cancelled.
    let (last, others) = loans.split_last().unwrap();
    let worker = |loan: &LoanId| id(&loan.as_str().replace("B-", "w"));
    for loan in others {
        harness.loans.on_borrowed_worker_gone(&worker(loan), harness.now);
    }
    assert!(!harness.effects().contains(&LoanEffect::Notice(LoanNotice::CancelRequest { token })));
    harness.loans.on_borrowed_worker_gone(&worker(last), harness.now);
    assert!(harness.effects().contains(&LoanEffect::Notice(LoanNotice::CancelRequest { token })));
}

/// Returns the peers asked in each of `count` rounds. The peers in `lenders` promise a worker that never arrives.
fn rounds(harness: &mut WholeLoanHarness, known: usize, count: usize, lenders: &[usize]) -> Vec<Vec<usize>> {
    let all: Vec<LoanPeer> =
        (0..known).map(|n| LoanPeer { score: 1000 - n as u64, ..loan_peer(&format!("M{n:03}"), 9102) }).collect();
    let mut rounds = Vec::new();
    for round in 0..count {
        while !harness.loans.needs_round(harness.now) {
            let due = harness.loans.deadline().unwrap();
            harness.advance_to(due);
        }
        harness.loans.start_round(all.clone(), harness.now);
        let mut asked = Vec::new();
        while let Some((token, peer, _)) = worker_requests(&harness.effects()).first().cloned() {
            let n: usize = peer.as_str()[1..].parse().unwrap();
            asked.push(n);
            let offers = vec![offer(&format!("w{round}-{n}"), n as u64)];
            let answer = if lenders.contains(&n) { accepted(offers) } else { rejected("high_load") };
            harness.loans.on_loan_answer(token, answer, harness.now);
        }
        rounds.push(asked);
    }
    rounds
}

#[test]
fn peers_that_one_round_does_not_reach_are_asked_in_the_next() {
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated(150, 4), at(0));
    let best_first = |from: usize, to: usize| (to..=from).rev().collect::<Vec<_>>();
    let asked = rounds(&mut harness, 17, 4, &[]);
    assert_eq!(asked[0], best_first(16, 1));
    assert_eq!(asked[1], [vec![0], best_first(16, 2)].concat(), "the last one, and then the best");
    assert_eq!(asked[2..], asked[..2], "then the same again");

    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated(150, 4), at(0));
    let asked = rounds(&mut harness, 40, 3, &[]);
    let cycle: Vec<usize> = asked.concat().into_iter().take(40).collect();
    assert_eq!(cycle, best_first(39, 0), "best first over all of them");
    assert!(harness.now < at(5_000), "no long pause before all neighbours were asked: {:?}", harness.now);

    // If one round can ask all peers, it always begins with the best.
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated(150, 4), at(0));
    assert_eq!(rounds(&mut harness, 16, 3, &[]), vec![best_first(15, 0); 3]);
}

#[test]
fn peers_that_cannot_help_are_left_out_of_a_round() {
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated_with(&[("query", 1), ("sleep", 300)]), at(0));
    let third_party_peer = ArrivingWorker {
        native: false,
        loan_id: None,
        epoch: None,
        services: vec![service("query")],
        ..arrival("f", 1)
    };
    harness.loans.on_worker_arrived(third_party_peer, at(0));
    let third_party =
        |n: u16| LoanPeer { native: false, link: None, score: 1, ..loan_peer(&format!("S{n}"), 9110 + n) };
    let lender = LoanPeer { services: vec![service("sleep")], score: 900, ..loan_peer("B", 9102) };
    let known = || (0..20).map(third_party).chain([lender.clone()]).collect::<Vec<LoanPeer>>();
    for _ in 0..3 {
        let now = harness.now;
        harness.loans.start_round(known(), now);
        let asked = worker_requests(&harness.effects());
        assert_eq!(
            asked.iter().map(|(_, peer, _)| peer.as_str()).collect::<Vec<&str>>(),
            ["B"],
            "the foreign guest runs the same jobs as they would"
        );
        harness.loans.on_loan_answer(asked[0].0, rejected("high_load"), now);
        harness.effects();
        harness.now = harness.now + seconds(11);
    }
}

#[test]
fn a_peer_that_has_lent_is_not_ranked_behind_those_that_refuse() {
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated(150, 4), at(0));
    let asked = rounds(&mut harness, 18, 2, &[17, 0]);
    assert_eq!(asked[0], (2..=17).rev().collect::<Vec<_>>());
    assert_eq!(asked[1][..3], [17, 1, 0]);
    // After the saturation has ended, rounds begin with the best peer again.
    harness.loans.set_load(unsaturated(10), harness.now);
    harness.effects();
    harness.loans.set_load(saturated(150, 4), harness.now);
    assert_eq!(rounds(&mut harness, 18, 1, &[])[0], (2..=17).rev().collect::<Vec<_>>());
}

#[test]
fn the_explanation_mentions_an_unexpired_hold_time() {
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(unsaturated(150), at(0));
    assert_eq!(
        harness.loans.describe_borrowing(at(0)),
        "is not borrowing yet: 150 jobs waiting, above capacity=100 for less than 2.0 s"
    );
    harness.loans.set_load(unsaturated(100), at(0));
    assert_eq!(harness.loans.describe_borrowing(at(0)), "is not borrowing: 100 jobs waiting, not above capacity=100");
    harness.loans.set_load(saturated(150, 4), at(2_000));
    harness.loans.start_round(Vec::new(), at(2_000));
    assert!(harness.loans.describe_borrowing(at(2_000)).ends_with("no other master is known"));
}

proptest::proptest! {
    #[test]
    fn exactly_the_workers_that_jobs_need_are_kept(
        waiting in proptest::collection::vec((0..5_usize, 1..4_u64), 0..5),
        guests in proptest::collection::vec(proptest::collection::vec(0..5_usize, 0..4), 1..6),
    ) {
        let names = ["primes", "query", "render", "sleep", "slepp"];
        let mut counts = [0; 5];
        for (which, jobs) in waiting.iter() { counts[*which] += jobs; }
        let some: Vec<(&str, u64)> = names.into_iter().zip(counts).collect();
        let mut harness = WholeLoanHarness::new("A", 9101);
        harness.loans.set_load(saturated(1000, 4), at(0));
        for (n, runs) in guests.iter().enumerate() {
            let services = runs.iter().map(|which| service(names[*which])).collect();
            harness.loans.on_worker_arrived(ArrivingWorker { services, ..arrival(&format!("w{n}"), n as u64) }, at(n as u64));
        }
        let effects = harness.effects();
        renew_all(&mut harness, &effects);
        harness.effects();
        harness.loans.set_load(low_load_with(&some), at(100));
        let gone = sent_home(&harness.effects());
        // The number of waiting jobs of each service that no local worker offers (`render` and `slepp`), and 0 for the
        // other services.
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
