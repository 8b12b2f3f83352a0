//! Replays recorded 2025/2 and 2026/1 loans, with our node taking the role of each master and each worker in turn.
//!
//! `fixtures/{2025-2-pushed,2026-1-dialled,2026-1-queued}.ndjson` hold the recordings without repeated exchanges: the
//! exact text of each line, its sender, receiver and connection, in causal order. Lines of unrelated programs may have
//! been reordered.

mod compare;
mod cycle;
mod player;
mod recording;
mod seed;

use std::collections::BTreeSet;

use player::{RecordingPlayer, ReplaySetup};
use recording::Recording;
use serde_json::{Value, json};

use crate::support::LineClient;
use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::TestProcess;
use crate::support::wait::wait_until;

/// A recording, with the dialect and connection behaviour of the recorded programs.
struct RecordedScenario {
    text: &'static str,
    dialect: &'static str,
    /// Each party of the recording, with the names that it uses for itself.
    names: &'static [(&'static str, &'static [&'static str])],
    asks_again: bool,
    one_message: bool,
}

const PUSHED: RecordedScenario = RecordedScenario {
    text: include_str!("../../../../fixtures/2025-2-pushed.ndjson"),
    dialect: "2025-2",
    names: &[
        ("masterA", &["SERVER_1"]),
        ("masterB", &["SERVER_2"]),
        ("workerA1", &["W-A1"]),
        ("workerB1", &["W-B1"]),
        ("workerB2", &["W-B2"]),
    ],
    asks_again: false,
    one_message: false,
};

const DIALLED: RecordedScenario = RecordedScenario {
    text: include_str!("../../../../fixtures/2026-1-dialled.ndjson"),
    dialect: "2026-1",
    names: &[
        ("masterA", &["A"]),
        ("masterB", &["B"]),
        ("workerA1", &["A1"]),
        ("workerB1", &["B1"]),
        ("workerB2", &["B2"]),
    ],
    asks_again: true,
    one_message: false,
};

const QUEUED: RecordedScenario = RecordedScenario {
    text: include_str!("../../../../fixtures/2026-1-queued.ndjson"),
    dialect: "2026-1",
    names: &[
        ("masterA", &["MASTER_8", "MASTER-P2-A433"]),
        ("masterB", &["MASTER_9", "MASTER-P2-362F"]),
        ("workerB1", &["W-866F"]),
        ("workerD", &["W-61CC"]),
    ],
    asks_again: true,
    one_message: true,
};

impl RecordedScenario {
    fn recording(&self) -> Recording {
        Recording::read(self.text)
    }

    fn setup<'r>(&'r self, recording: &'r Recording, our_role: &'r str, ours: &str) -> ReplaySetup<'r> {
        let names = self.names.iter().find(|(party, _)| *party == our_role).expect("a party of the recording").1;
        let names = names.iter().map(|name| (*name, ours.to_owned())).collect();
        ReplaySetup {
            recording,
            our_role,
            names,
            asks_again: self.asks_again,
            one_message: self.one_message,
            exact: false,
        }
    }
}

/// Reads an open event stream up to the first event of the kind `until`, and returns the kinds.
fn kinds(events: &mut LineClient, until: &str) -> Vec<String> {
    let mut kinds = Vec::new();
    while kinds.last().is_none_or(|kind| kind != until) {
        kinds.push(events.json()["EVENT"].as_str().expect("an event has a kind").to_owned());
    }
    kinds
}

/// Replays with our master as the saturated borrower `masterA`, with `jobs` jobs.
fn replay_as_borrower(scenario: &RecordedScenario, jobs: usize, borrowed: usize) {
    // If one request obtains all workers, it does not matter how often a saturated master asks. Further requests get
    // the recorded refusal.
    let again = scenario.dialect == "2026-1";
    let first = scenario.recording().first_sent("masterA", "request_help").map(|record| record.conn);
    let recording = scenario.recording().without(|record, _| {
        let asked = ["request_help", "response_rejected"].contains(&record.kind.as_str());
        again && asked && Some(record.conn) != first
    });
    let mut player = RecordingPlayer::new(scenario.setup(&recording, "masterA", "ours"));
    let peer = format!("{},dialect={}", player.address("masterB"), scenario.dialect);
    let options = ["--capacity", "1", "--release", "1", "--hold", "0", "--cooldown", "0", "--interval", "0.2"];
    let node = TestMaster::start(&[&options[..], &["--timeout", "60", "--attempts", "1", "--peer", &peer]].concat());
    let id = node.node.server_id();
    *player.names() = scenario.setup(&recording, "masterA", &id).names;
    player.set_our_port(node.node.port);
    let mut events = node.node.client();
    events.ask(r#"{"TASK":"EVENTS"}"#);
    let address = player.address("masterB");
    player.play_until("masterB to be ALIVE", || node.node.status_of(&address).as_deref() == Some("ALIVE"));
    let submitted: Vec<String> =
        (0..jobs).map(|nth| node.submit("query", json!({ "USER": format!("user-{nth}") }))).collect();
    player.play(&mut |_| ());
    let has_ended = || {
        let loans = node.ask(&json!({"TASK": "LOANS"}));
        (&loans["BORROWED"], &loans["LENT"]) == (&json!(0), &json!(0))
    };
    player.play_until("the loan to be over", has_ended);
    for job in &submitted {
        let ended = |status: &Value| status == "OK" || status == "BURIED";
        player.play_until("every job to end", || ended(&node.ask(&json!({"TASK": "RESULT", "JOB_ID": job}))["STATUS"]));
    }
    let kinds = kinds(&mut events, "WORKER_RETURNED");
    for kind in ["SATURATED", "LOAN_ASKED", "LOAN_ACCEPTED", "WORKER_BORROWED"] {
        assert!(kinds.iter().any(|one| one == kind), "no {kind} in {kinds:?}");
    }
    let came = kinds.iter().filter(|kind| *kind == "WORKER_BORROWED").count();
    assert_eq!(came, borrowed, "{kinds:?}");
}

/// Replays with our master as the lender `masterB`. `renamed` gives replayed workers other names, for cases in which
/// our node chooses by name.
fn replay_as_lender(scenario: &RecordedScenario, lent: usize, renamed: &[(&'static str, &str)]) {
    let recording = scenario.recording();
    let mut player = RecordingPlayer::new(scenario.setup(&recording, "masterB", "ours"));
    let peer = format!("{},dialect={}", player.address("masterA"), scenario.dialect);
    let options = ["--keep", "0", "--interval", "0.2", "--timeout", "60", "--attempts", "1", "--peer", &peer];
    let node = TestMaster::start(&options);
    let id = node.node.server_id();
    let mut names = scenario.setup(&recording, "masterB", &id).names;
    names.extend(renamed.iter().map(|(recorded, ours)| (*recorded, (*ours).to_owned())));
    *player.names() = names;
    player.set_our_port(node.node.port);
    let mut events = node.node.client();
    events.ask(r#"{"TASK":"EVENTS"}"#);
    let address = player.address("masterA");
    player.play_until("masterA to be ALIVE", || node.node.status_of(&address).as_deref() == Some("ALIVE"));
    player.play(&mut |user| drop(node.submit("query", json!({ "USER": user }))));
    player.play_until("the loan to be over", || node.ask(&json!({"TASK": "LOANS"}))["LENT"] == 0);
    let workers = node.ask(&json!({"TASK": "WORKERS"}));
    let owned = |worker: &Value| worker["OWNER"].is_null();
    let at_home = workers["WORKERS"].as_array().expect("a list").iter().filter(|worker| owned(worker)).count();
    assert_eq!(at_home, lent, "{workers}");
    let mut received = kinds(&mut events, "WORKER_RETURNED");
    while received.iter().filter(|kind| *kind == "WORKER_RETURNED").count() < lent {
        received.extend(kinds(&mut events, "WORKER_RETURNED"));
    }
    let count = |kind: &str| received.iter().filter(|one| *one == kind).count();
    assert_eq!((count("WORKER_LENT"), count("WORKER_RETURNED")), (lent, lent), "{received:?}");
    assert!(count("LOAN_ACCEPTED") >= 1, "{received:?}");
}

/// Replays with our worker as the recorded worker `our_role`, whose master is `home`. If `lent`, it moves to the other
/// master and comes back.
fn replay_as_worker(scenario: &RecordedScenario, our_role: &str, home: &str, lent: bool) {
    // A worker with a configured master holds no election. The `discovery` tests cover elections.
    let recording = scenario.recording().without(|record, _| {
        record.kind.starts_with("ELECTION_ACK") && (record.from == our_role || record.to == our_role)
    });
    let mut player = RecordingPlayer::new(scenario.setup(&recording, our_role, "ours"));
    let own = player.address(home);
    let other = player.address(if home == "masterA" { "masterB" } else { "masterA" });
    let options = ["--interval", "0.2", "--timeout", "60"];
    let worker = TestProcess::spawn(&mut worker_command(&own, "w", &options));
    player.play(&mut |_| ());
    let text = || worker.stderr.text();
    assert!(!text().contains("FALLBACK"), "{}", text());
    let joined = |address: &str| format!("works for a foreign master at {address}");
    // The worker may not have logged the last message yet.
    if lent {
        let away = joined(&other);
        let back = joined(&own);
        wait_until("it to be home again", || text().find(&away).is_some_and(|away| text().rfind(&back) > Some(away)));
    }
    wait_until("it to work at home", || text().contains(&joined(&own)));
    assert_eq!(text().contains(&joined(&other)), lent, "{}", text());
}

#[test]
fn of_2025_2_pushed_we_are_the_borrower() {
    replay_as_borrower(&PUSHED, 8, 2);
}

#[test]
fn of_2025_2_pushed_we_are_the_lender() {
    replay_as_lender(&PUSHED, 2, &[("W-B2", "W-B0")]);
}

#[test]
fn of_2025_2_pushed_we_are_the_first_worker_that_is_lent() {
    replay_as_worker(&PUSHED, "workerB2", "masterB", true);
}

#[test]
fn of_2025_2_pushed_we_are_the_second_worker_that_is_lent() {
    replay_as_worker(&PUSHED, "workerB1", "masterB", true);
}

#[test]
fn of_2025_2_pushed_we_are_the_borrowers_own_worker() {
    replay_as_worker(&PUSHED, "workerA1", "masterA", false);
}

#[test]
fn of_2026_1_dialled_we_are_the_borrower() {
    replay_as_borrower(&DIALLED, 8, 2);
}

#[test]
fn of_2026_1_dialled_we_are_the_lender() {
    replay_as_lender(&DIALLED, 2, &[]);
}

#[test]
fn of_2026_1_dialled_we_are_the_first_worker_that_is_lent() {
    replay_as_worker(&DIALLED, "workerB1", "masterB", true);
}

#[test]
fn of_2026_1_dialled_we_are_the_second_worker_that_is_lent() {
    replay_as_worker(&DIALLED, "workerB2", "masterB", true);
}

#[test]
fn of_2026_1_dialled_we_are_the_borrowers_own_worker() {
    replay_as_worker(&DIALLED, "workerA1", "masterA", false);
}

#[test]
fn of_2026_1_queued_we_are_the_borrower() {
    replay_as_borrower(&QUEUED, 6, 1);
}

#[test]
fn of_2026_1_queued_we_are_the_lender() {
    replay_as_lender(&QUEUED, 1, &[]);
}

#[test]
fn of_2026_1_queued_we_are_the_worker_that_is_lent() {
    replay_as_worker(&QUEUED, "workerB1", "masterB", true);
}

#[test]
fn of_2026_1_queued_we_are_the_borrowers_own_worker() {
    replay_as_worker(&QUEUED, "workerD", "masterA", false);
}

#[test]
fn every_recorded_party_is_covered_by_a_test() {
    for scenario in [&PUSHED, &DIALLED, &QUEUED] {
        let recording = scenario.recording();
        let parties: BTreeSet<&str> = recording.records.iter().map(|record| record.from.as_str()).collect();
        let named: BTreeSet<&str> = scenario.names.iter().map(|(party, _)| *party).collect();
        assert_eq!(parties, named);
        assert!(recording.records.iter().any(|record| recording::is_move_command(&record.kind)), "a loan is in it");
    }
}
