//! The cases of 2026/2, and those of them that are the same for masters and workers.

pub mod catalogue;
mod loans;
mod master;
mod talk;
mod worker;

use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};

use self::catalogue::{VERSION, text};
use self::loans::{Lending, Twist};
use self::master::enrol;
pub(super) use self::master::greetings;
use self::talk::{Talk, is_refusal, payload, reason};
use self::worker::visited;
use super::Role::{Master, Peer, Worker};
use super::{Case, Generation, Outcome, Verdict, case, differs, failed, not_applicable, require};

const ONLY: &[Generation] = &[Generation::G2026_2];
/// Between two polls, and how long to listen for what need not come.
const MOMENT: Duration = Duration::from_millis(250);

pub(super) const CASES: &[Case] = &[
    case("R-ENVELOPE", ONLY, Master, |run| any_dialect(enrol(run, 0).and_then(|it| extended(&it)))),
    case("R-HEARTBEAT", ONLY, Master, master::heartbeats),
    case("CT_01", ONLY, Master, |run| framing(&enrol(run, 0)?).and_then(|()| enrol(run, 0)?.beat())),
    case("CT_02", ONLY, Master, master::identities),
    case("CT_03", ONLY, Master, |run| nonsense(&enrol(run, 0)?)),
    case("CT_04", ONLY, Master, master::many_tasks),
    case("CT_05", ONLY, Master, master::result_twice),
    case("CT_06", ONLY, Master, master::worker_dies),
    case("CT_07", ONLY, Peer, loans::thresholds),
    case("CT_08-LEND", ONLY, Peer, |run| Lending::play(run, Lending::whole)),
    case("CT_08-BORROW", ONLY, Peer, |run| loans::borrow(run, Twist::None)),
    case("CT_09", ONLY, Peer, |run| Lending::play(run, Lending::two_askers)),
    case("CT_10", ONLY, Peer, |run| Lending::play(run, Lending::expiry)),
    case("CT_11-LEND", ONLY, Peer, |run| Lending::play(run, Lending::lost_answer)),
    case("CT_11-BORROW", ONLY, Peer, |run| loans::borrow(run, Twist::LostAnswer)),
    case("CT_12-LEND", ONLY, Peer, |run| Lending::play(run, Lending::whole)),
    case("CT_12-BORROW", ONLY, Peer, |run| loans::borrow(run, Twist::None)),
    case("CT_13", ONLY, Peer, |run| Lending::play(run, Lending::repeated_return)),
    case("CT_14-RECOVER", ONLY, Peer, loans::recovery),
    case("CT_14-REPORT", ONLY, Master, |run| loans::report(run, &[], |_| true).map(drop)),
    case("CT_14-LEND", ONLY, Peer, |run| loans::collector(run).and_then(|_| Lending::play(run, Lending::reported))),
    case("CT_14-BORROW", ONLY, Peer, |run| loans::collector(run).and_then(|_| loans::borrow(run, Twist::Reported))),
    case("R-SPELLING", ONLY, Peer, loans::spelling),
    case("R-ENVELOPE", ONLY, Worker, |run| any_dialect(visited(run, |talk, _| extended(talk)))),
    case("R-HEARTBEAT", ONLY, Worker, |run| visited(run, |talk, _| heartbeats(talk, talk.run.options.wait))),
    case("CT_01", ONLY, Worker, |run| visited(run, |talk, _| framing(talk))),
    case("CT_02", ONLY, Worker, |run| visited(run, worker::identity)),
    case("CT_03", ONLY, Worker, |run| visited(run, |talk, _| nonsense(talk))),
    case("CT_04", ONLY, Worker, |run| visited(run, worker::sums)),
    case("CT_05", ONLY, Worker, |run| visited(run, worker::lost_ack)),
    case("CT_08", ONLY, Worker, |run| visited(run, |talk, home| worker::loan(talk, home, true))),
    case("CT_13", ONLY, Worker, |run| visited(run, |talk, home| worker::loan(talk, home, false))),
];

pub(super) fn is_first_exercise(message: &Value) -> bool {
    message.get("version").is_none() && message.get("msg_id").is_some() && message.get("origin").is_some()
}

/// The key of the finding for a message in a known dialect that has no cases.
pub(super) fn small_dialect(message: &Value) -> Option<&'static str> {
    if is_first_exercise(message) {
        return Some("ct-first-exercise");
    }
    text(&message["version"]).starts_with("1.").then_some("ct-version-1")
}

/// Ends a case whose program speaks such a dialect.
fn has_cases(small_dialect: Option<&'static str>) -> Outcome {
    small_dialect.map_or(Ok(()), |key| Err(not_applicable(key)))
}

/// Ends a case whose program has another envelope.
fn version(first: &Value) -> Outcome {
    has_cases(small_dialect(first))?;
    require(first["version"] == VERSION, failed("ct-envelope").with(&first["version"]))
}

fn any_dialect(outcome: Outcome) -> Outcome {
    outcome.map_err(|finding| if finding.verdict == Verdict::NotApplicable { differs(finding.key) } else { finding })
}

fn extended(talk: &Talk) -> Outcome {
    talk.beat()?;
    let mut beat = talk.heartbeat();
    beat["comment"] = json!("mutirão");
    beat["source"]["comment"] = json!(1);
    require(talk.exchange(&beat).is_ok_and(|got| !is_refusal(&got)), differs("ct-intolerant"))
}

fn heartbeats(talk: &Talk, limit: Duration) -> Outcome {
    let listen = || talk.beat().and_then(|()| talk.wait(8 * MOMENT, |got| got["type"] == "heartbeat"));
    require(super::within(limit, listen)?.is_some(), differs("ct-not-sent").with("heartbeat"))
}

fn framing(talk: &Talk) -> Outcome {
    talk.beat()?;
    let [split, first, second, mut long] = [(); 4].map(|()| talk.heartbeat());
    let answered = |beat| talk.answer(beat).and_then(|got| payload(&got, "heartbeat_ack"));
    talk.link.send_raw(&format!("{split}\n").replacen(':', "\0:", 1));
    answered(&split).map_err(|_| failed("ct-split"))?;
    talk.link.send_raw(&format!("{first}\n{second}\n"));
    answered(&first).and_then(|_| answered(&second)).map_err(|_| failed("ct-joined"))?;
    require(talk.wait(MOMENT, |got| got["type"] == "heartbeat_ack")?.is_none(), failed("ct-joined"))?;
    long["padding"] = json!("x".repeat(1 << 16));
    talk.link.send(&long);
    let taken = talk.wait(4 * MOMENT, |got| got["type"] == "heartbeat_ack");
    require(!matches!(taken, Ok(Some(_))), differs("ct-long"))
}

fn nonsense(talk: &Talk) -> Outcome {
    talk.link.send_raw("{\"version\": broken\n");
    // Joined lines have a case of their own.
    sleep(MOMENT);
    talk.beat()?;
    let faults = [("payload", json!({})), ("type", json!("small_talk")), ("version", json!("sd_2026_2_v9"))];
    for ((key, value), code) in faults.into_iter().zip(["invalid_message", "unsupported_type", "unsupported_version"]) {
        let mut bad = talk.heartbeat();
        bad[key] = value;
        talk.link.send(&bad);
        sleep(MOMENT);
        talk.beat()?;
        let got = talk.wait(MOMENT, |got| got["request_id"] == bad["request_id"])?;
        if !got.is_some_and(|got| reason(&got).contains(code)) {
            // Our heartbeat had no sequence number, so a wrong number in the answer is not a second fault.
            talk.run.notes.borrow_mut().retain(|note| !note.detail.starts_with("heartbeat_ack.sequence"));
            talk.run.note(differs("ct-no-error").with(code));
        }
    }
    Ok(())
}
