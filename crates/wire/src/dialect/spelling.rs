//! Writes the official keys inside `payload`, and beside them those in the letter case of the other side.
//!
//! A program may write one case and read the other. Until it has sent an envelope on a link, it gets the official keys
//! in both cases.

use super::loans::recase;
use crate::Body;
use crate::declaration::parts::Parts;
use crate::decode::Shape;

/// The keys that the plan of 2026/1 names in requests, orders and notices, the address that it forgets, and the other
/// spelling of where a worker goes, without which it would be lost.
const OFFICIAL: [&str; 12] = [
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

/// The keys that the plan names in answers.
const OF_ANSWERS: [&str; 3] = ["workers_offered", "worker_details", "reason"];

/// The longest value that is written twice. Many programs read only 1024 bytes of a line.
const MAX_REPEATED_BYTES: usize = 300;

/// Respells the envelope of `body` that begins at `start` and ends `out`. `heard`: the last envelope on this link.
pub(super) fn respell(body: &Body, heard: Option<Shape>, start: usize, out: &mut Vec<u8>) {
    const KEY: &[u8] = b"\"payload\":";
    let Some(begin) = memchr::memmem::find(&out[start..], KEY).map(|at| start + at + KEY.len()) else { return };
    let is_for_stranger = match body {
        Body::LoanRequest(request) => request.native.is_none(),
        Body::Move(order) => order.native.is_none(),
        Body::Returned(returned) => returned.loan_id.is_none(),
        body => matches!(body, Body::Register(_)),
    };
    let writes_upper_case = heard == Some(Shape::UpperPayload);
    let is_unheard_stranger = heard.is_none() && is_for_stranger;
    if !writes_upper_case && !is_unheard_stranger {
        return;
    }
    // The payload is the last field of the line.
    let end = out.len() - "}\n".len();
    let Some(payload) = str::from_utf8(&out[begin..end]).ok().and_then(|it| Parts::read(it).ok()) else { return };
    let is_official = |key: &str| OFFICIAL.contains(&key) || OF_ANSWERS.contains(&key);
    let official = payload.all().iter().filter(|(key, json)| is_official(key) && json.len() <= MAX_REPEATED_BYTES);
    if writes_upper_case {
        let kept: String = official.map(|(key, json)| format!("\"{key}\":{json},")).collect();
        recase(&mut out[begin..], <[u8]>::make_ascii_uppercase, &[]);
        out.splice(begin + 1..begin + 1, kept.into_bytes());
    } else {
        let again: String = official.map(|(key, json)| format!(",\"{}\":{json}", key.to_ascii_uppercase())).collect();
        out.splice(end - 1..end - 1, again.into_bytes());
    }
}

#[cfg(test)]
mod tests {
    use crate::dialect::{Edge, Prepared};
    use crate::time::Time;
    use crate::{Body, Json, Message, ServerId, decode};

    /// The line for `body` on a link on which `heard` has come.
    fn said_after(heard: &str, body: Body) -> String {
        let mut edge = Edge::inbound();
        let mut out = Vec::new();
        let prepared = Prepared::new(&ServerId::new("ME").unwrap());
        edge.poll(&prepared, &mut format!("{heard}\n").as_bytes(), Time::ZERO, &mut out).unwrap();
        edge.render(&Message::plain(body), &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn a_payload_has_the_official_keys_and_beside_them_the_letter_case_that_was_heard() {
        let order = decode(br#"{"type":"command_redirect","payload":{"new_master_address":"lab:1"}}"#).unwrap().body;
        for (heard, has_lower, has_upper) in [
            (r#"{"type":"notify_worker_returned","payload":{"worker_id":"W"}}"#, true, false),
            (r#"{"type":"notify_worker_returned","payload":{"WORKER_ID":"W"}}"#, true, true),
            (r#"{"WORKER":"ALIVE","WORKER_UUID":"W"}"#, true, true),
        ] {
            let said = said_after(heard, order.clone());
            assert!(said.starts_with(r#"{"type":"command_redirect","payload":{"#), "{said}");
            assert_eq!(said.contains(r#""new_master_address":"lab:1""#), has_lower, "{said}");
            assert_eq!(said.contains(r#""NEW_MASTER_ADDRESS":"lab:1""#), has_upper, "{said}");
            assert_eq!(decode(said.as_bytes()).unwrap().body, order);
        }
    }

    #[test]
    fn a_query_has_the_other_keys_of_its_job_unless_they_would_change_its_meaning() {
        let query = || Body::QueryWith(Json::new(r#"{"A":[1],"USER":"u","status":"OK","TASK":"X","b\"":2}"#).unwrap());
        let upper = said_after(r#"{"WORKER":"ALIVE","WORKER_UUID":"W"}"#, query());
        assert_eq!(upper.trim_end(), r#"{"TASK":"QUERY","USER":"u","A":[1],"b\"":2}"#);
        let lower = said_after(r#"{"worker":"alive","worker_uuid":"W"}"#, query());
        assert_eq!(lower.trim_end(), r#"{"task":"query","user":"u","A":[1],"b\"":2}"#);
    }

    #[test]
    fn a_guest_that_has_only_registered_gets_its_task_in_both_cases() {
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
