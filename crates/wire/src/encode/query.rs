//! Writes a QUERY, the message that gives a job to a classroom worker, if the job's parameters have keys other than
//! `USER`.

use crate::declaration::parts::JsonParts;
use crate::{Body, Json, MAX_LINE_BYTES};

/// Keys that would turn the line into a different message, in any letter case.
const RESERVED: [&str; 7] = ["TASK", "USER", "ID", "TYPE", "STATUS", "RESPONSE", "WORKER"];

/// Builds the QUERY with only `USER`.
pub(crate) fn plain(params: &Json) -> Body {
    Body::Query { user: params.member("USER").unwrap_or_else(Json::null) }
}

/// Inserts the keys of `params` that are not in `RESERVED` into the line `out[start..]`, skipping any that do not fit.
pub(crate) fn add_other_keys(params: &Json, start: usize, out: &mut Vec<u8>) {
    let Ok(members) = JsonParts::read(params.as_str()) else { return };
    for (key, json) in members.all() {
        let key_text = format!(",{}:", Json::string(key));
        let end = out.len() - "}\n".len();
        let is_reserved = RESERVED.iter().any(|it| it.eq_ignore_ascii_case(key));
        if !is_reserved && out.len() - start + key_text.len() + json.len() <= MAX_LINE_BYTES {
            out.splice(end..end, key_text.bytes().chain(json.bytes()));
        }
    }
}
