//! The protocol with which a service program calls another service.
//!
//! ```text
//!   node <── {"ID":"7","CALL":"text.reverse","PARAMS":{...},"CALL_ID":1,"TIMEOUT_MS":500}   the last three are optional
//!   node ──> {"CALL_ID":1,"RESULT":{...}}
//!   node ──> {"CALL_ID":1,"ERROR":"one sentence","RETRY":false}
//! ```
//!
//! `ID` identifies the request that the program is handling. Every call line gets exactly one answer, even if it is
//! invalid, because the program is waiting for it.

use std::time::Duration;

use mutirao_wire::Json;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::Failure;

/// An output line in which a program requests a call to another service.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct CallLine {
    /// `CALL_ID`, or 0.
    pub(super) call_id: u64,
    /// The requested call, or the reason why the line is invalid.
    pub(super) call: Result<RequestedCall, String>,
}

/// A valid call request.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RequestedCall {
    /// The id of the request that the program is handling.
    pub(super) request: u64,
    pub(super) method: String,
    pub(super) params: Json,
    pub(super) timeout: Option<Duration>,
}

/// Whether an object with these keys is a call request. Other objects that a program prints may contain `call` or `id`.
pub(super) fn is_call(keys: &[&str]) -> bool {
    let has = |key| keys.contains(&key);
    has("CALL") && (has("ID") || has("CALL_ID")) && !has("RESULT") && !has("ERROR")
}

/// Parses an object for which [`is_call`] is true.
pub(super) fn read(text: &str) -> Result<RequestedCall, String> {
    #[derive(Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    struct RawCallLine<'a> {
        #[serde(borrow)]
        id: &'a RawValue,
        call: String,
        params: Option<&'a RawValue>,
        #[serde(rename = "CALL_ID")]
        _call_id: Option<u64>,
        timeout_ms: Option<u64>,
    }
    let line: RawCallLine = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let request = line
        .id
        .get()
        .trim_matches('"')
        .parse()
        .map_err(|_| "the call's `ID` matches no request sent to the program")?;
    let params = line.params.map_or_else(Json::null, |params| Json::compact(params.get()));
    Ok(RequestedCall { request, method: line.call, params, timeout: line.timeout_ms.map(Duration::from_millis) })
}

/// Formats the answer to a call.
pub(super) fn answer(call_id: u64, result: Result<Json, Failure>) -> Vec<u8> {
    let fields = match result {
        Ok(result) => format!("\"RESULT\":{result}"),
        Err(failure) => format!("\"ERROR\":{},\"RETRY\":{}", Json::string(&failure.detail), failure.retry),
    };
    format!("{{\"CALL_ID\":{call_id},{fields}}}\n").into_bytes()
}
