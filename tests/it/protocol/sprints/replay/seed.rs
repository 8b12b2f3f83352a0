//! The recorded conversation between two nodes of the course's starter program (the *seed*), replayed with our node in
//! the role of either.
//!
//! `fixtures/seed.ndjson` contains the recording's data events, in order.

use serde_json::Value;

use super::recording::Recording;
use crate::support::fake_peer::ClosePolicy;
use crate::support::ports::free_port;
use crate::support::timeouts::NO_TIMEOUTS;
use crate::support::{FakePeer, NodeProcess, wait_until};

const SEED: &str = include_str!("../../../../fixtures/seed.ndjson");

/// One exchange on one connection of the recording.
struct RecordedExchange {
    requester: String,
    request: String,
    answer: String,
}

fn exchanges() -> Vec<RecordedExchange> {
    let recording = Recording::read(SEED);
    let exchange = |(conn, requester): (&u64, &String)| {
        let records: Vec<_> = recording.records.iter().filter(|record| record.conn == *conn).collect();
        let [request, answer] = records[..] else { panic!("expected one request and one answer, got {records:?}") };
        assert_eq!((&request.from, &answer.to), (requester, requester));
        RecordedExchange { requester: requester.clone(), request: request.raw.clone(), answer: answer.raw.clone() }
    };
    recording.openers.iter().map(exchange).collect()
}

#[test]
fn every_recorded_request_gets_the_recorded_answer_with_our_id() {
    let exchanges = exchanges();
    assert_eq!(exchanges.len(), 7, "the recording has seven heartbeats");
    for our_role in ["nodeA", "nodeB"] {
        let node = NodeProcess::start(&[]);
        let id = node.server_id();
        for exchange in exchanges.iter().filter(|exchange| exchange.requester != our_role) {
            let mut recorded: Value = serde_json::from_str(&exchange.answer).expect("an answer is JSON");
            recorded["SERVER_ID"] = id.clone().into();
            let mut client = node.client();
            client.send(exchange.request.as_bytes()).unwrap();
            assert_eq!(client.json(), recorded, "in the place of {our_role}");
            // The starter program closes its side after the answer, and the node must not send anything more.
            client.finish();
            assert_eq!(client.until_closed(), Vec::<String>::new());
        }
    }
}

#[test]
fn a_recorded_peer_is_alive_while_it_answers_and_timeout_once_it_is_killed() {
    for our_role in ["nodeA", "nodeB"] {
        let exchanges = exchanges();
        // In this role, our node receives the answers that the recorded party received.
        let exchange = exchanges.iter().find(|exchange| exchange.requester == our_role).expect("both places asked");
        let peer = FakePeer::repeating(free_port(), exchange.answer.trim_end(), ClosePolicy::AfterAnswer);
        let address = peer.address();
        // The recording used 2 s and 6 s. These timings are ten and five times as fast.
        let node = NodeProcess::start(&["--peer", &address, "--interval", "0.2", "--timeout", "1.2"]);
        let mut stream = node.client();
        stream.ask(r#"{"TASK":"EVENTS"}"#);
        node.wait_status(&address, "ALIVE");
        // This takes far longer than the timeout, so it would show if closed connections counted as failures.
        wait_until("fifteen heartbeats to be answered", || peer.recorded().len() >= 15);
        assert_eq!(node.status_of(&address).as_deref(), Some("ALIVE"));
        let log = node.process.stderr.text();
        assert!(!log.contains("TIMEOUT") && !log.contains("WARN"), "a close after an answer is no failure: {log}");

        let recorded: Value = serde_json::from_str(&exchange.answer).expect("an answer is JSON");
        let entry = node.nodes().into_iter().find(|entry| entry["ADDRESS"] == *address).expect("a configured peer");
        assert_eq!(entry["SERVER_ID"], recorded["SERVER_ID"]);

        drop(peer);
        node.wait_status(&address, "TIMEOUT");
        let mut kinds = Vec::new();
        while kinds.last().is_none_or(|kind| kind != "PEER_TIMEOUT") {
            kinds.push(stream.json()["EVENT"].as_str().expect("an event has a kind").to_owned());
        }
        let timeouts = kinds.iter().filter(|kind| *kind == "PEER_TIMEOUT").count();
        assert_eq!(timeouts, 1, "{kinds:?}");
    }
}

#[test]
fn the_starter_program_can_parse_our_requests() {
    let exchange = &exchanges()[0];
    let peer = FakePeer::repeating(free_port(), exchange.answer.trim_end(), ClosePolicy::AfterAnswer);
    let peer_option = format!("{},dialect=seed", peer.address());
    let node = NodeProcess::start(&[&NO_TIMEOUTS[..], &["--peer", &peer_option]].concat());
    node.wait_status(&peer.address(), "ALIVE");
    let recorded: Value = serde_json::from_str(&exchange.request).expect("a request is JSON");
    assert_eq!(peer.received(|line| *line != recorded), [Value::Null; 0]);
}
