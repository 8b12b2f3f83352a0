//! Unit tests of the history and of cluster-wide searches.

use std::time::Duration;

use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{Effect, Identity, LinkId, Output, StateMachine};
use mutirao_wire::{
    Body, HistoryAnswer, HistoryQuery, JobId, MAX_LINE_BYTES, Message, RequestId, Unreached, decode, encode,
};

use super::search::{HistorySearches, PendingPeer};
use super::*;

const NOW: u64 = 4_000_000;

fn at(ms: u64) -> Time {
    Time::ZERO + Duration::from_millis(ms)
}

fn id(text: impl ToString) -> ServerId {
    ServerId::new(text.to_string()).unwrap()
}

fn job(history: &mut History, number: u64, text: &str, ms: u64) {
    let number = JobNumber(number);
    let service = ServiceName::new("sleep").unwrap();
    let method = ServiceName::run();
    let payload =
        RecordPayload::Job { number, status: JobStatus::Ok, service, method, attempt: 1, took_ms: 5, owner: None };
    history.add(Some(id("worker-id")), payload, text.into(), at(ms));
}

fn round_trip(body: Body) -> Body {
    let message = Message { id: RequestId::new("\u{1}".repeat(128)), body };
    let mut line = Vec::new();
    encode(&message, &mut line);
    assert!(line.len() <= MAX_LINE_BYTES && decode(line.trim_ascii_end()).unwrap() == message);
    message.body
}

fn page(history: &History, master: usize, query: &HistoryQuery) -> HistoryAnswer {
    let master = Identity { server_id: id(master), name: "alpha".to_owned() };
    let page = history.page(query, &master, &|number| JobId::new(format!("abcd-1-{}", number.0)).unwrap(), at(NOW));
    round_trip(Body::HistoryAnswer(Box::new(page.clone())));
    page
}

fn find(history: &History, fields: &str) -> Vec<u64> {
    let body = decode(format!(r#"{{"TASK":"HISTORY",{fields}}}"#).as_bytes()).unwrap().body;
    let Body::History(query) = round_trip(body) else { panic!("{fields}") };
    page(history, 0, &query).entries.iter().map(|entry| entry.seq).collect()
}

/// Runs a search from master 0 in a cluster of `known` masters. `masters` holds the histories of those that answer; the
/// rest never do.
fn search(masters: &[History], known: usize, query: &HistoryQuery) -> HistoryAnswer {
    let unreached = Unreached { name: "n".repeat(64), address: "127.0.0.1:1".parse().unwrap(), reason: String::new() };
    let peers = (1..known).map(|n| PendingPeer { link: Some((id(n), LinkId(n as u64))), unreached: unreached.clone() });
    let mut searches = HistorySearches::default();
    let reply = Reply { link: LinkId(0), id: None, seq: None };
    searches.begin(reply, query.clone(), (id(0), page(&masters[0], 0, query)), peers.collect(), at(NOW));
    loop {
        match searches.poll_effect() {
            Some(Effect::Output(Output::Send { link, message })) => {
                let Body::History(query) = round_trip(message.body) else { panic!() };
                let Some(history) = masters.get(link.0 as usize) else { continue };
                let body = Body::HistoryAnswer(Box::new(page(history, link.0 as usize, &query)));
                searches.on_answer(link, message.id, body, at(NOW));
            }
            Some(Effect::Answer { body, .. }) => {
                let Body::HistoryAnswer(answer) = round_trip(body) else { panic!() };
                return *answer;
            }
            _ => searches.tick(searches.deadline().unwrap()),
        }
    }
}

#[test]
fn each_filter_selects_its_entries() {
    let mut history = History::default();
    let worker = id("worker-id");
    history.record_name(&worker, "w1", |_| false);
    job(&mut history, 1, "", 0);
    job(&mut history, 10, "", 0);
    for (kind, node, detail) in [
        (EventKind::WorkerLent, &worker, "worker-id goes to beta on loan abcd-77, epoch 1"),
        (EventKind::WorkerRecalled, &worker, "worker-id is recalled from beta on loan x"),
        (EventKind::WorkerReturned, &worker, "worker-id: loan abcd-77 to beta: it is home"),
        (EventKind::LoanEnded, &worker, "worker-id: it did not arrive"),
        (EventKind::PeerTimeout, &id("peer"), "no answer for 3.0 s"),
    ] {
        let names_loan = matches!(kind, EventKind::WorkerLent | EventKind::WorkerReturned);
        let loan = if names_loan { LoanId::new("abcd-77") } else { None };
        history.add_event(kind, Some(node.clone()), loan, detail, Facts::default(), at(0));
    }
    for (fields, expected) in [
        (r#""ABOUT":"abcd-1-1""#, &[1][..]),
        (r#""ABOUT":"abcd-1-""#, &[2, 1]),
        (r#""ABOUT":"abcd-77""#, &[5, 4, 3]),
        (r#""ABOUT":"peer","BEFORE":"""#, &[7]),
        (r#""ABOUT":"w""#, &[]),
        (r#""WORKER":"peer""#, &[]),
        (r#""WORKER":"ALIVE""#, &[]),
        (r#""worker":"w1","KIND":"loan""#, &[6, 5, 4, 3]),
        (r#""WORKER":"worker-id","STATE":"ok","LIMIT":1"#, &[2]),
        (r#""SERVICE":"sleep""#, &[2, 1]),
        (r#""KIND":"failure""#, &[7]),
    ] {
        assert_eq!(find(&history, fields), expected, "{fields}");
    }
    let all = page(&history, 0, &HistoryQuery::default()).entries;
    assert_eq!([&all[0].detail, &all[3].detail], ["peer: no answer for 3.0 s", "w1 is recalled from beta on loan x"]);
}

#[test]
fn records_evict_only_their_own_kind_and_unused_names_are_dropped() {
    let mut history = History::default();
    history.record_name(&id("peer"), "beta", |_| false);
    history.add_event(EventKind::Leader, Some(id("peer")), None, "", Facts::default(), at(0));
    for n in 0..12_000 {
        job(&mut history, n, "", 0);
        history.record_name(&id(n), "name", |node| *node == id(0));
        history.add_event(EventKind::LoanRefused, Some(id(n)), None, "", Facts::default(), at(0));
    }
    assert_eq!(history.records_after(0).map(|ring| ring.len()), [10_000, 1, 1000, 0]);
    assert!(history.names.len() < 4000 && history.names.contains_key(&id(0)));
    assert_eq!(find(&history, r#""ABOUT":"beta""#), [1]);
}

#[test]
fn since_continues_with_the_oldest_events_of_the_last_hour() {
    let mut history = History::default();
    history.add_event(EventKind::Hot, None, None, "", Facts::default(), at(0));
    job(&mut history, 0, "", NOW);
    for kind in [EventKind::Hot, EventKind::LoanAsked].repeat(200) {
        history.add_event(kind, None, None, &"\"".repeat(999), Facts::default(), at(NOW));
    }
    let mut seen = vec![0];
    for _ in 0..10 {
        seen.extend(find(&history, &format!(r#""SINCE":{}"#, seen[seen.len() - 1])).into_iter().rev());
    }
    assert_eq!(seen[1..], Vec::from_iter(3..403));
}

#[test]
fn sequence_numbers_increase_across_a_crash_and_no_record_is_in_the_future() {
    let mut history = History { seq: 7 * SEQ_GAP, ..History::default() };
    job(&mut history, 0, "", 2 * NOW);
    let restored = History::restored(history.records_after(0), 2, at(NOW));
    assert!(restored.seq() > history.seq() + 1_000_000);
    assert_eq!(page(&restored, 0, &HistoryQuery::default()).entries[0].age, Duration::ZERO);
    assert_eq!(History::restored(HistoryRecords::default(), 2, at(0)).seq(), SEQ_GAP);
}

#[test]
fn paging_returns_each_entry_once_while_jobs_finish_and_a_master_is_down() {
    for (limit, is_away) in [(7, false), (1000, false), (50, true)] {
        let mut masters: [History; 3] = Default::default();
        for n in 0..600 {
            let master = if n > 400 { 1 } else { n % 3 };
            job(&mut masters[master], n as u64, &"\"".repeat(master * 150), n as u64 / 4);
        }
        let mut query = HistoryQuery { limit: Some(limit), ..HistoryQuery::default() };
        let mut all = Vec::new();
        for nth in 0..600 {
            let away = usize::from(is_away && nth == 5);
            let answer = search(&masters[..3 - away], 3, &query);
            assert_eq!(answer.unreached.len(), away);
            all.extend(answer.entries);
            for history in masters.iter_mut() {
                job(history, 999, "", NOW);
            }
            let Some(next) = answer.next else { break };
            query.before = Some(next);
        }
        assert_eq!((all.len(), BTreeSet::from_iter(all.iter().map(|entry| &entry.about)).len()), (600, 600));
        assert!(is_away || all.is_sorted_by_key(|entry| entry.age));
    }
}

#[test]
fn a_thousand_unreached_masters_leave_room_for_entries() {
    let mut history = History::default();
    (0..200).for_each(|n| job(&mut history, n, &"x".repeat(300), 0));
    let HistoryAnswer { next, unreached, entries } = search(&[history], 1001, &HistoryQuery::default());
    assert!(next.is_some() && entries.len() > 10);
    assert!(unreached.last().unwrap().reason.contains(&format!("; {} more masters", 1000 - unreached.len())));
}

#[test]
fn facts_have_names_in_place_of_ids() {
    let mut history = History::default();
    history.record_name(&id("peer"), "beta", |_| true);
    history.add_event(EventKind::LoanAsked, Some(id("peer")), None, "", Facts::lent_by("peer"), at(0));
    let entry = page(&history, 0, &HistoryQuery::default()).entries.remove(0);
    assert_eq!(entry.facts.lender.as_deref(), Some("beta"));
}

#[test]
fn events_that_were_stored_without_facts_get_those_of_their_sentences() {
    let read = |kind, text: &str| {
        let mut history = History::default();
        history.add(None, RecordPayload::Event { kind, loan: None, facts: None }, text.into(), at(0));
        Facts { of: String::new(), ..*page(&history, 0, &HistoryQuery::default()).entries.remove(0).facts }
    };
    assert_eq!(read(EventKind::WorkerLent, "w goes to beta on loan 1"), Facts::lent_to("beta"));
    let asked = read(EventKind::LoanAsked, "beta is asked for 2 workers: 8 jobs waiting, capacity=5");
    assert_eq!(asked, Facts { workers: Some(2), ..Facts::lent_by("beta") });
    let leader = read(EventKind::Leader, "beta at b:1 leads at term 3; the ledger has not arrived yet");
    assert_eq!((leader.name.as_deref(), leader.term, leader.is_preliminary), (Some("beta"), Some(3), true));
    let lost = read(EventKind::QuorumLost, "1 of 2 voters are missing (beta at b:1), and 2 are needed");
    assert_eq!(lost.missing, ["beta"]);
}
