//! Replays 13 recorded runs of a third-party program, with a node replacing each master and each worker in turn.
//!
//! The node must send what that program sent: on the same connection, at about the same time, with the same keys and
//! values. Its random ids must map one to one to the recorded ones. The tables below list the deliberate differences.

mod disk;
mod host;
mod omitted;
mod recording;
mod replay;

use std::collections::BTreeSet;

use recording::{RunEvent, kind, runs};
use replay::RunReplay;

/// The deliberate differences from the recordings. Each pair has a prefix of the run and participant names to which it
/// applies, and a prefix of the mismatch message that is allowed there.
const EXPECTED_DIFFERENCES: &[(&str, &str)] = &[
    // Our master monitors its neighbours from startup, and keeps requesting help while it is saturated.
    ("loan", r#"performance_report.payload.neighbors.status is "available", not "unknown""#),
    ("loan", "performance_report.payload.neighbors.last_seen_ms is 1"),
    ("probe2", "performance_report.payload.neighbors.status"),
    ("probe2", "performance_report.payload.neighbors.last_seen_ms"),
    ("", "request_help is added after the cool-down"),
    // Our master gives the real reason to a master that asks twice in a row.
    ("probe masterB", r#"response_rejected.payload.reason is "min_home_workers", not "refused""#),
    // Our master cannot know the generation of a connection that begins with malformed JSON.
    ("probe masterB", "a native line is added"),
    // Our master leaves it to the worker to close an extra connection.
    ("extra masterA", "connection 10079 stays open"),
    ("probe2 masterB", "connection 12011 stays open"),
    ("probe2 masterB", "connection 12012 stays open"),
    // Our master allows one extra second for a result to arrive.
    ("late masterA", "a task is queued again later"),
    // Our master resends a move command until the worker leaves, with new ids on a new connection.
    ("extra masterA", "command_release is added"),
    ("probe2 masterB", "command_redirect.message_id"),
    ("probe2 masterB", "command_redirect.request_id"),
    // Our master's refusals give more detail.
    ("probe2 masterB", r#"registration_ack.payload.reason is "group_label mismatch: "#),
    ("probe2 masterB", r#"registration_ack.payload.reason is "home_master mismatch: "#),
    ("probe2 masterB", r#"registration_ack.payload.reason is "identity_conflict: "#),
    // `unknown_loan` and `metrics_response` appear to be the recorded program's own extensions to the protocol. It
    // cannot even parse `unknown_loan` itself.
    ("probe2 masterB", r#"protocol_error.payload.error_code is "invalid_state", not "unknown_loan""#),
    ("loan masterA", r#"metrics_response is protocol_error {"error_code":"unsupported_type""#),
    // Our worker obeys a move command immediately when idle, whatever reason is given.
    ("loan workerB2", "task_request is missing on connection 193"),
    ("loan workerB2", "no_task finds the connection closed"),
    ("probe workerB2", "command_redirect finds the connection closed"),
    ("probe workerB2", "command_release finds the connection closed"),
    ("probe workerB2", "register_worker comes 3 s earlier"),
    // Our worker disconnects after the third unanswered result, and so repeats its requests before the recorded answers
    // arrive.
    ("extra workerB2", "register_worker comes 6 s earlier"),
    ("extra workerB2", "register_worker is added"),
    ("extra workerB2", "task_result comes 9 s earlier"),
    ("extra workerB2", "task_result is added"),
    ("extra workerB2", "task_ack finds the connection closed"),
    // Our worker knows one address for its owner. The recorded worker was also given a second address for it, on a
    // different port behind the relay in the recorded setup.
    ("lost workerB2", "register_worker.payload.home_master.port is 21002, not 21012"),
];

/// The requests in the run `probe` that the recorded master refuses but this node accepts, as connection number and
/// answer type. Each is replayed separately, because it would change the rest of the run.
const LENIENTLY_SERVED: [(u64, &str); 7] = [
    (11010, "heartbeat_ack"),     // The epoch is null.
    (11011, "task_submit_ack"),   // The role is `client`.
    (11014, "response_accepted"), // Asks for two workers.
    (11015, "response_accepted"), // `localhost` stands for 127.0.0.1.
    (11016, "loan_status"),       // The group is in no manifest.
    (11017, "loan_status"),       // `destination` has a wrong id.
    (11023, "loan_committed"),    // The payload has an extra key.
];

fn is_common(record: &RunEvent) -> bool {
    LENIENTLY_SERVED.iter().all(|(conn, _)| *conn != record.conn)
}

#[test]
fn a_node_can_replace_every_participant_in_both_recordings() {
    let mut participants = 0;
    let mut compared = 0;
    let mut unexpected = Vec::new();
    let mut unused: BTreeSet<_> = EXPECTED_DIFFERENCES.iter().collect();
    for run in runs() {
        for participant in run.participants() {
            let replay = RunReplay::play(&run, participant, is_common);
            let name = format!("{} {participant}", run.name);
            participants += 1;
            compared += replay.compared;
            for difference in replay.differences {
                match EXPECTED_DIFFERENCES
                    .iter()
                    .find(|(at, begin)| name.starts_with(at) && difference.starts_with(begin))
                {
                    Some(row) => _ = unused.remove(row),
                    None => unexpected.push(format!("{name}: {difference}")),
                }
            }
        }
    }
    assert!(unexpected.is_empty(), "{}", unexpected.join("\n"));
    assert!(unused.is_empty(), "these differences are gone: {unused:?}");
    assert_eq!((participants, compared), (39, 373), "places taken and lines compared");
}

#[test]
fn a_node_serves_harmless_requests_that_the_recorded_master_refuses() {
    let run = runs().into_iter().find(|run| run.name == "probe").unwrap();
    for (conn, answer) in LENIENTLY_SERVED {
        let request = run.lines_of("stranger").find(|it| it.conn == conn).unwrap();
        let wanted = |it: &RunEvent| (is_common(it) && it.at() < request.at()) || std::ptr::eq(it, request);
        let sent = RunReplay::play(&run, "masterB", wanted).host.sent;
        let ours = sent.iter().find(|it| it.json["request_id"] == request.json["request_id"]);
        assert_eq!(ours.map(|it| kind(&it.json)), Some(answer), "{}", request.raw);
    }
}
