//! Writes a QUERY whose job has other keys beside `USER`.

use crate::declaration::parts::Parts;
use crate::{Body, Json, MAX_LINE_BYTES};

/// Keys that would make the line another message, in any letter case.
const RESERVED: [&str; 7] = ["TASK", "USER", "ID", "TYPE", "STATUS", "RESPONSE", "WORKER"];

/// The QUERY without the other keys.
pub(crate) fn plain(params: &Json) -> Body {
    Body::Query { user: params.member("USER").unwrap_or_else(Json::null) }
}

/// Adds the other keys to the line that begins at `start` and ends `out`, as far as they fit.
pub(crate) fn add_other_keys(params: &Json, start: usize, out: &mut Vec<u8>) {
    let Ok(members) = Parts::read(params.as_str()) else { return };
    for (key, json) in members.all() {
        let key_text = format!(",{}:", Json::string(key));
        let end = out.len() - "}\n".len();
        let is_taken = RESERVED.iter().any(|it| it.eq_ignore_ascii_case(key));
        if !is_taken && out.len() - start + key_text.len() + json.len() <= MAX_LINE_BYTES {
            out.splice(end..end, key_text.bytes().chain(json.bytes()));
        }
    }
}
