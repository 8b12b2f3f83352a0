//! Makes 2026/1 loan messages (*envelopes*) readable by programs that expect another letter case. It writes the
//! `payload` keys as the course specifies them (the *official* keys), plus duplicates in the peer's case.
//!
//! A program may write one case but read the other. Until the peer has sent an envelope, the official keys are sent in
//! both cases.

use super::loans::recase;
use crate::Body;
use crate::declaration::parts::JsonParts;
use crate::decode::LineShape;

/// The `payload` keys that may be written in both letter cases in requests, commands and notifications. Besides those
/// of the 2026/1 specification, they include `master_address`, and the alternative keys under which some workers look
/// for the master to move to.
const OFFICIAL_KEYS: [&str; 12] = [
    "master_id",
    "master_address",
    "current_load",
    "capacity",
    "workers_needed",
    "new_master_address",
    "new_master_host",
    "new_master_port",
    "original_master_address",
    "return_to_master_host",
    "return_to_master_port",
    "worker_id",
];

/// The keys that the specification defines for answers.
const ANSWER_KEYS: [&str; 3] = ["workers_offered", "worker_details", "reason"];

/// The maximum size of a value that is written under both keys. Many programs read only 1024 bytes of a line.
const MAX_REPEATED_BYTES: usize = 300;

/// Adds `payload` keys in the other letter case to the encoded `body`, which is `out[start..]`, if the peer may need
/// them. `received` gives the key case of the last envelope received on this link.
pub(super) fn adapt_payload_keys(body: &Body, received: Option<LineShape>, start: usize, out: &mut Vec<u8>) {
    const KEY: &[u8] = b"\"payload\":";
    let Some(begin) = memchr::memmem::find(&out[start..], KEY).map(|at| start + at + KEY.len()) else { return };
    let is_for_third_party = match body {
        Body::LoanRequest(request) => request.native.is_none(),
        Body::Move(command) => command.native.is_none(),
        Body::Returned(returned) => returned.loan_id.is_none(),
        body => matches!(body, Body::Register(_)),
    };
    let writes_upper_case = received == Some(LineShape::UpperPayload);
    let is_case_unknown = received.is_none() && is_for_third_party;
    if !writes_upper_case && !is_case_unknown {
        return;
    }
    // The payload is the last field of the line.
    let end = out.len() - "}\n".len();
    let Some(payload) = str::from_utf8(&out[begin..end]).ok().and_then(|it| JsonParts::read(it).ok()) else { return };
    let is_official = |key: &str| OFFICIAL_KEYS.contains(&key) || ANSWER_KEYS.contains(&key);
    let official = payload.all().iter().filter(|(key, json)| is_official(key) && json.len() <= MAX_REPEATED_BYTES);
    if writes_upper_case {
        let kept: String = official.map(|(key, json)| format!("\"{key}\":{json},")).collect();
        recase(&mut out[begin..], <[u8]>::make_ascii_uppercase, &[]);
        out.splice(begin + 1..begin + 1, kept.into_bytes());
    } else {
        let duplicates: String =
            official.map(|(key, json)| format!(",\"{}\":{json}", key.to_ascii_uppercase())).collect();
        out.splice(end - 1..end - 1, duplicates.into_bytes());
    }
}

#[cfg(test)]
mod tests {
    use crate::dialect::{Edge, Prepared};
    use crate::time::Time;
    use crate::{Body, Json, Message, ServerId, decode};

    /// Renders `body` on a link that has just received the line `received`.
    fn rendered_after(received: &str, body: Body) -> String {
        let mut edge = Edge::inbound();
        let mut out = Vec::new();
        let prepared = Prepared::new(&ServerId::new("ME").unwrap());
        edge.poll(&prepared, &mut format!("{received}\n").as_bytes(), Time::ZERO, &mut out).unwrap();
        edge.render(&Message::plain(body), &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn a_payload_has_the_official_keys_plus_those_in_the_peers_case() {
        let command = decode(br#"{"type":"command_redirect","payload":{"new_master_address":"lab:1"}}"#).unwrap().body;
        for (received, has_lower, has_upper) in [
            (r#"{"type":"notify_worker_returned","payload":{"worker_id":"W"}}"#, true, false),
            (r#"{"type":"notify_worker_returned","payload":{"WORKER_ID":"W"}}"#, true, true),
            (r#"{"WORKER":"ALIVE","WORKER_UUID":"W"}"#, true, true),
        ] {
            let output = rendered_after(received, command.clone());
            assert!(output.starts_with(r#"{"type":"command_redirect","payload":{"#), "{output}");
            assert_eq!(output.contains(r#""new_master_address":"lab:1""#), has_lower, "{output}");
            assert_eq!(output.contains(r#""NEW_MASTER_ADDRESS":"lab:1""#), has_upper, "{output}");
            assert_eq!(decode(output.as_bytes()).unwrap().body, command);
        }
    }

    #[test]
    fn a_query_has_the_other_keys_of_its_job_unless_they_would_change_its_meaning() {
        let query = || Body::QueryWith(Json::new(r#"{"A":[1],"USER":"u","status":"OK","TASK":"X","b\"":2}"#).unwrap());
        let upper = rendered_after(r#"{"WORKER":"ALIVE","WORKER_UUID":"W"}"#, query());
        assert_eq!(upper.trim_end(), r#"{"TASK":"QUERY","USER":"u","A":[1],"b\"":2}"#);
        let lower = rendered_after(r#"{"worker":"alive","worker_uuid":"W"}"#, query());
        assert_eq!(lower.trim_end(), r#"{"task":"query","user":"u","A":[1],"b\"":2}"#);
    }

    #[test]
    fn a_worker_that_has_only_registered_gets_its_task_in_both_cases() {
        let mut edge = Edge::inbound();
        let mut out = Vec::new();
        let line = b"{\"type\":\"register_temporary_worker\",\"payload\":{\"worker_id\":\"W\"}}\n";
        edge.poll(&Prepared::new(&ServerId::new("ME").unwrap()), &mut &line[..], Time::ZERO, &mut out);
        let query = Body::Query { user: Json::new("1").unwrap() };
        edge.render(&Message::plain(query.clone()), &mut out);
        assert_eq!(str::from_utf8(&out).unwrap().trim_end(), r#"{"task":"query","user":1,"TASK":"QUERY","USER":1}"#);
        assert_eq!(decode(&out).unwrap().body, query);
    }
}
