//! Writes the keys inside `payload` in the letter case in which the other side writes them.
//!
//! Until a foreign program has sent an envelope on a link, it gets the official keys in both cases.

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
    if heard == Some(Shape::UpperPayload) {
        recase(&mut out[begin..], <[u8]>::make_ascii_uppercase, &[]);
    } else if heard.is_none() && is_for_stranger {
        // The payload is the last field of the line.
        let end = out.len() - "}\n".len();
        let Some(payload) = str::from_utf8(&out[begin..end]).ok().and_then(|it| Parts::read(it).ok()) else { return };
        let official = payload.all().iter().filter(|(key, _)| OFFICIAL.contains(&key.as_ref()));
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
    fn a_payload_has_the_letter_case_that_was_heard_or_else_both() {
        let order = decode(br#"{"type":"command_redirect","payload":{"new_master_address":"lab:1"}}"#).unwrap().body;
        for (heard, has_lower, has_upper) in [
            (r#"{"type":"notify_worker_returned","payload":{"worker_id":"W"}}"#, true, false),
            (r#"{"type":"notify_worker_returned","payload":{"WORKER_ID":"W"}}"#, false, true),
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
}
