//! The table of conformance tests (*cases*) for protocol generation 2026/2, and the cases that are the same for masters
//! and workers.

pub mod catalogue;
mod connection;
mod loans;
mod master;
mod worker;

use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};

use self::catalogue::{VERSION, text};
use self::connection::{EnvelopeConn, is_refusal, payload, reason};
use self::loans::{BorrowVariant, LendingCase};
pub(super) use self::master::identity_probes;
use self::master::register_free_worker;
use self::worker::with_registered_worker;
use super::CheckedRole::{Master, Peer, Worker};
use super::{CaseOutcome, CaseVerdict, CheckCase, CheckedGeneration, case, differs, failed, not_applicable, require};

const ONLY_2026_2: &[CheckedGeneration] = &[CheckedGeneration::G2026_2];
/// The interval between polls, and how long to listen for a message that may not come.
const SHORT_DELAY: Duration = Duration::from_millis(250);

pub(super) const CASES: &[CheckCase] = &[
    case("R-ENVELOPE", ONLY_2026_2, Master, |run| {
        report_unsupported_dialect(register_free_worker(run, 0).and_then(|it| accepts_extra_keys(&it)))
    }),
    case("R-HEARTBEAT", ONLY_2026_2, Master, master::heartbeats),
    case("CT_01", ONLY_2026_2, Master, |run| {
        framing(&register_free_worker(run, 0)?).and_then(|()| register_free_worker(run, 0)?.check_heartbeat())
    }),
    case("CT_02", ONLY_2026_2, Master, master::identities),
    case("CT_03", ONLY_2026_2, Master, |run| invalid_messages(&register_free_worker(run, 0)?)),
    case("CT_04", ONLY_2026_2, Master, master::many_tasks),
    case("CT_05", ONLY_2026_2, Master, master::result_twice),
    case("CT_06", ONLY_2026_2, Master, master::worker_dies),
    case("CT_07", ONLY_2026_2, Peer, loans::thresholds),
    case("CT_08-LEND", ONLY_2026_2, Peer, |run| LendingCase::play(run, LendingCase::full_loan)),
    case("CT_08-BORROW", ONLY_2026_2, Peer, |run| loans::borrow(run, BorrowVariant::None)),
    case("CT_09", ONLY_2026_2, Peer, |run| LendingCase::play(run, LendingCase::two_requesters)),
    case("CT_10", ONLY_2026_2, Peer, |run| LendingCase::play(run, LendingCase::expiry)),
    case("CT_11-LEND", ONLY_2026_2, Peer, |run| LendingCase::play(run, LendingCase::lost_answer)),
    case("CT_11-BORROW", ONLY_2026_2, Peer, |run| loans::borrow(run, BorrowVariant::LostAnswer)),
    case("CT_12-LEND", ONLY_2026_2, Peer, |run| LendingCase::play(run, LendingCase::full_loan)),
    case("CT_12-BORROW", ONLY_2026_2, Peer, |run| loans::borrow(run, BorrowVariant::None)),
    case("CT_13", ONLY_2026_2, Peer, |run| LendingCase::play(run, LendingCase::repeated_return)),
    case("CT_14-RECOVER", ONLY_2026_2, Peer, loans::recovery),
    case("CT_14-REPORT", ONLY_2026_2, Master, |run| loans::report(run, &[], |_| true).map(drop)),
    case("CT_14-LEND", ONLY_2026_2, Peer, |run| {
        loans::collector(run).and_then(|_| LendingCase::play(run, LendingCase::reported))
    }),
    case("CT_14-BORROW", ONLY_2026_2, Peer, |run| {
        loans::collector(run).and_then(|_| loans::borrow(run, BorrowVariant::Reported))
    }),
    case("R-SPELLING", ONLY_2026_2, Peer, loans::host_spelling),
    case("R-ENVELOPE", ONLY_2026_2, Worker, |run| {
        report_unsupported_dialect(with_registered_worker(run, |conn, _| accepts_extra_keys(conn)))
    }),
    case("R-HEARTBEAT", ONLY_2026_2, Worker, |run| {
        with_registered_worker(run, |conn, _| heartbeats(conn, conn.run.options.wait))
    }),
    case("CT_01", ONLY_2026_2, Worker, |run| with_registered_worker(run, |conn, _| framing(conn))),
    case("CT_02", ONLY_2026_2, Worker, |run| with_registered_worker(run, worker::identity)),
    case("CT_03", ONLY_2026_2, Worker, |run| with_registered_worker(run, |conn, _| invalid_messages(conn))),
    case("CT_04", ONLY_2026_2, Worker, |run| with_registered_worker(run, worker::sums)),
    case("CT_05", ONLY_2026_2, Worker, |run| with_registered_worker(run, worker::lost_ack)),
    case("CT_08", ONLY_2026_2, Worker, |run| with_registered_worker(run, |conn, home| worker::loan(conn, home, true))),
    case("CT_13", ONLY_2026_2, Worker, |run| with_registered_worker(run, |conn, home| worker::loan(conn, home, false))),
];

pub(super) fn is_first_exercise(message: &Value) -> bool {
    message.get("version").is_none() && message.get("msg_id").is_some() && message.get("origin").is_some()
}

/// If the message is in a known dialect that the checker has no cases for, returns the key of the finding that explains
/// this.
pub(super) fn unsupported_dialect(message: &Value) -> Option<&'static str> {
    if is_first_exercise(message) {
        return Some("ct-first-exercise");
    }
    text(&message["version"]).starts_with("1.").then_some("ct-version-1")
}

/// Ends the case as not applicable if the program speaks a dialect for which there are no cases.
fn require_supported_dialect(unsupported_dialect: Option<&'static str>) -> CaseOutcome {
    unsupported_dialect.map_or(Ok(()), |key| Err(not_applicable(key)))
}

/// Ends the case if the program's first message has a different envelope version.
fn require_version(first: &Value) -> CaseOutcome {
    require_supported_dialect(unsupported_dialect(first))?;
    require(first["version"] == VERSION, failed("ct-envelope").with(&first["version"]))
}

fn report_unsupported_dialect(outcome: CaseOutcome) -> CaseOutcome {
    outcome
        .map_err(|finding| if finding.verdict == CaseVerdict::NotApplicable { differs(finding.key) } else { finding })
}

fn accepts_extra_keys(conn: &EnvelopeConn) -> CaseOutcome {
    conn.check_heartbeat()?;
    let mut beat = conn.heartbeat();
    beat["comment"] = json!("mutirão");
    beat["source"]["comment"] = json!(1);
    require(conn.exchange(&beat).is_ok_and(|got| !is_refusal(&got)), differs("ct-intolerant"))
}

fn heartbeats(conn: &EnvelopeConn, limit: Duration) -> CaseOutcome {
    let listen = || conn.check_heartbeat().and_then(|()| conn.wait(8 * SHORT_DELAY, |got| got["type"] == "heartbeat"));
    require(super::poll_until(limit, listen)?.is_some(), differs("ct-not-sent").with("heartbeat"))
}

fn framing(conn: &EnvelopeConn) -> CaseOutcome {
    conn.check_heartbeat()?;
    let [split, first, second, mut long] = [(); 4].map(|()| conn.heartbeat());
    let answered = |beat| conn.answer(beat).and_then(|got| payload(&got, "heartbeat_ack"));
    conn.link.send_raw(&format!("{split}\n").replacen(':', "\0:", 1));
    answered(&split).map_err(|_| failed("ct-split"))?;
    conn.link.send_raw(&format!("{first}\n{second}\n"));
    answered(&first).and_then(|_| answered(&second)).map_err(|_| failed("ct-joined"))?;
    require(conn.wait(SHORT_DELAY, |got| got["type"] == "heartbeat_ack")?.is_none(), failed("ct-joined"))?;
    long["padding"] = json!("x".repeat(1 << 16));
    conn.link.send(&long);
    let taken = conn.wait(4 * SHORT_DELAY, |got| got["type"] == "heartbeat_ack");
    require(!matches!(taken, Ok(Some(_))), differs("ct-long"))
}

fn invalid_messages(conn: &EnvelopeConn) -> CaseOutcome {
    conn.link.send_raw("{\"version\": broken\n");
    // Wait, so that the two lines are not read together. That is tested by a separate case.
    sleep(SHORT_DELAY);
    conn.check_heartbeat()?;
    let faults = [("payload", json!({})), ("type", json!("small_talk")), ("version", json!("sd_2026_2_v9"))];
    for ((key, value), code) in faults.into_iter().zip(["invalid_message", "unsupported_type", "unsupported_version"]) {
        let mut bad = conn.heartbeat();
        bad[key] = value;
        conn.link.send(&bad);
        sleep(SHORT_DELAY);
        conn.check_heartbeat()?;
        let got = conn.wait(SHORT_DELAY, |got| got["request_id"] == bad["request_id"])?;
        if !got.is_some_and(|got| reason(&got).contains(code)) {
            // The invalid heartbeat had no sequence number, so don't report a wrong one in the answer as a second
            // fault.
            conn.run.notes.borrow_mut().retain(|note| !note.detail.starts_with("heartbeat_ack.sequence"));
            conn.run.note(differs("ct-no-error").with(code));
        }
    }
    Ok(())
}
