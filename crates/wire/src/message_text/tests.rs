use serde_json::{Value, json};

use super::*;
use crate::cause::upgrade_legacy_answer;
use crate::{Body, MAX_LINE_BYTES, Message, decode, encode};

/// Texts from a service, command or user that resemble this program's own messages.
const HOSTILE: [&str; 14] = [
    "all licence slots are busy",
    "all 4 slots are busy today",
    "some results are not acknowledged; expected ACK of some first",
    "the worker is draining the tank",
    "the worker has no room for the inputs of my model",
    "the setup has failed before",
    "somebody buried it",
    "see PARAMS `dir`",
    "waits: master b runs it",
    "waits for a retry: x",
    "x; it is local, so no other master is asked",
    "x; beta is asked, and has no free slot for it",
    "it has not accepted the job; ask for its RESULT; it is being copied",
    "health.py cannot be started with --input or --memory in the foreground",
];

fn body(line: &Value) -> Body {
    decode(line.to_string().as_bytes()).unwrap().body
}

fn cause_codes(line: &Value) -> CauseCodes {
    CauseCodes::from_answer(&line.to_string(), &body(line))
}

fn job(status: &str, reason: &str) -> Value {
    json!({"TASK": "RESULT", "RESPONSE": "OK", "JOB_ID": "a-1-1", "STATUS": status, "REASON": reason})
}

fn error(code: &str, detail: &str) -> Value {
    json!({"TASK": "SUBMIT", "RESPONSE": "ERROR", "ERROR": code, "DETAIL": detail})
}

fn failure(detail: &str, retry: bool) -> WorkerStatus {
    let line =
        json!({"STATUS": "NOK", "TASK": "JOB", "JOB_ID": "a-1-1", "ATTEMPT": 1, "DETAIL": detail, "RETRY": retry});
    let Body::WorkerStatus(status) = body(&line) else { panic!("{line}") };
    *status
}

#[test]
fn user_text_is_never_mistaken_for_a_cause() {
    for text in HOSTILE {
        assert_eq!([true, false].map(|retry| status_cause(&failure(text, retry))), [Cause::Other; 2], "{text}");
        assert_eq!(instance_cause(&format!("exit code 1; its worker has no file {text}")), Cause::NoScript);
        for (line, cause) in [
            (job("NOK", text), Cause::Other),
            (job("BURIED", &format!("1 attempt failed; the last: {text}")), Cause::Other),
            (job("DELAYED", &format!("attempt 2 of 3 in 1 s: {text}")), Cause::Other),
            (job("QUEUED", &format!("waits: the only worker that offers `x` is lent to {text}.")), Cause::Other),
            (job("QUEUED", &format!("waits: another worker is to try it, because it has failed {text}")), Cause::Busy),
            (job("QUEUED", &format!("waits: no worker offers `x`; note that worker {text}")), Cause::NotOffered),
            (error("FAILED", text), Cause::Other),
            (error("STORE_FAILED", &format!("the disk refuses: {text}")), Cause::Other),
        ] {
            assert_eq!(cause_codes(&line), cause.into(), "{line}");
        }
    }
}

#[test]
fn only_a_native_worker_refuses_and_only_without_a_result() {
    let refusal = failure("all 4 slots are busy", true);
    assert_eq!(status_cause(&refusal), Cause::HandedBack);
    assert_eq!(status_cause(&WorkerStatus { attempt: None, ..refusal.clone() }), Cause::Other);
    assert_eq!(status_cause(&WorkerStatus { retry: false, ..refusal.clone() }), Cause::Other);
    assert_eq!(status_cause(&WorkerStatus { result: Some(crate::Json::null()), ..refusal }), Cause::Other);
}

#[test]
fn the_messages_of_version_0_3_have_their_causes() {
    let needs = "waits: no worker can run it, because none that offers `shell` has what it needs: gpu, python3-12";
    for (line, cause) in [
        (job("QUEUED", &format!("{needs} (the workers have: linux-x86_64 python3-11)")), Cause::NoPython),
        (job("QUEUED", &format!("{needs} (the workers have: python3-9, python3-12)")), Cause::NeedsUnmet),
        (job("QUEUED", "waits: 2 workers offer `x`, both busy; it is next"), Cause::Busy),
        (job("QUEUED", "waits: 2 workers offer `x`, none of them is ALIVE"), Cause::Other),
        (job("DELAYED", "waits: master b runs it; this master has a copy"), Cause::Standby),
        (job("NOK", "the setup has failed: exit status 1"), Cause::SetupFailed),
        (job("NOK", "PARAMS `dir` is \"/a\"; expected a directory that exists"), Cause::NoDirectory),
        (job("BURIED", "somebody buried it; before that: x"), Cause::BuriedOnRequest),
        (error("STOPPING", "this master is drained, and has not accepted the job; later"), Cause::NotAccepted),
        (error("STORE_SLOW", "it is being copied to master b; ask again"), Cause::BeingCopied),
        (error("STORE_FAILED", "job a-1-1 has this KEY and goes on, but it has no copy"), Cause::NeverCopied),
    ] {
        assert_eq!(cause_codes(&line), cause.into(), "{line}");
    }
    let reason = "waits: no worker of this master offers `x`; b pauses after the last loan (cooldown=1 s)";
    assert_eq!(queued_causes(reason).help, [Cause::MayBorrow, Cause::LenderAway]);
}

#[test]
fn a_stated_cause_counts_even_if_it_is_unknown() {
    let mut line = job("NOK", "the setup has failed: x");
    for (code, cause) in [("OTHER", Cause::Other), ("OF_A_LATER_RELEASE", Cause::Other), ("RAISED", Cause::Raised)] {
        line["CAUSE"] = code.into();
        assert_eq!(cause_codes(&line).cause(), cause);
        assert_eq!(upgrade_legacy_answer(&line.to_string()), None);
    }
}

#[test]
fn an_answer_of_an_earlier_release_is_completed() {
    let complete =
        |line: Value| serde_json::from_slice::<Value>(&upgrade_legacy_answer(&line.to_string()).unwrap()).unwrap();
    assert_eq!(complete(job("NOK", "the setup has failed: x"))["CAUSE"], "SETUP_FAILED");
    let worker = json!({
        "WORKER_UUID": "w", "NAME": "w", "STATUS": "IDLE", "NATIVE": true, "SLOTS": 1, "RUNNING": 0, "DONE": 0,
        "FAILED": 0, "SERVICES": [], "LAST_SEEN_MS": 0, "REASON": "failed: macos-arm; it has memory=1G gpu=2 python3-9",
    });
    let page = complete(json!({"TASK": "WORKERS", "RESPONSE": "OK", "SERVER_ID": "a", "WORKERS": [worker]}));
    assert_eq!(page["WORKERS"][0]["HAS"]["NAMED"], json!(["gpu=2", "python3-9"]));
}

#[test]
fn each_cause_fits_after_the_longest_message_and_is_in_the_manual() {
    let manual =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/protocol/causes.md")).unwrap();
    let status = Body::WorkerStatus(Box::new(failure(&"x".repeat(MAX_LINE_BYTES), true)));
    for cause in Cause::ALL {
        let mut line = Vec::new();
        encode(&Message::plain(status.clone().with_cause(cause)), &mut line);
        assert!(line.len() <= MAX_LINE_BYTES);
        assert_eq!(CauseCodes::from_line(str::from_utf8(&line).unwrap().trim_end()), Some(cause.into()));
        assert!(manual.contains(&format!("`{}`", cause.as_str())), "{cause:?}");
    }
}
