//! Encodings that are fixed because releases mix in one lab, and because stored digests must keep their values.
//!
//! The Python package sends a call's time limit inside another member, and up to release 0.4.0 also its directory.
//! Nothing but this module knows where; everything else reads the fields of [`CommandSpec`].

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::CommandSpec;
use crate::Json;
use crate::setup::Setup;

/// The member of `env` that has the time limit, in seconds.
pub(super) const TIME_LIMIT_VARIABLE: &str = "MUTIRAO_TIME_LIMIT";

/// The bytes of a pickle before its first value: the protocol and the length of the first frame.
const PICKLE_HEADER: usize = 11;

/// Parses the value of [`TIME_LIMIT_VARIABLE`].
pub(super) fn time_limit(seconds: &str) -> Option<Duration> {
    Duration::try_from_secs_f64(seconds.parse().ok()?).ok()
}

/// Only for callers up to release 0.4.0, which send no `caller_dir`. Their request is a pickle in Base64, whose first
/// value is the directory.
pub(super) fn caller_dir(request: &str) -> Option<String> {
    let first_bytes = |count: usize| {
        let end = request.len().min(count.div_ceil(3) * 4);
        BASE64_STANDARD.decode(&request.as_bytes()[..end]).ok()
    };
    let (start, length) = match first_bytes(PICKLE_HEADER + 5)?.get(PICKLE_HEADER..)? {
        [0x8c, length, ..] => (PICKLE_HEADER + 2, usize::from(*length)),
        [b'X', low, high, 0, 0, ..] => (PICKLE_HEADER + 5, usize::from(u16::from_le_bytes([*low, *high]))),
        _ => return None,
    };
    Some(String::from_utf8_lossy(first_bytes(start + length)?.get(start..start + length)?).into_owned())
}

impl CommandSpec {
    /// Splits the parsed `PARAMS` for the identity of a job, in which the versions of datasets count as files. Returns
    /// the rest and the versions, or `None` if there is nothing to split off.
    pub fn split_versions(&self) -> Option<(Json, String)> {
        let mut members = self.source.as_object()?.clone();
        // The files of a conda bundle are among the inputs, so its digest adds nothing.
        let bundle = members.remove("conda");
        let versions = members.remove("datasets_in_place").or(bundle.and(Some(Value::Null)))?;
        Some((Json::of(&members.into()), versions.to_string()))
    }

    /// What the name of a setup's directory takes from the parsed `PARAMS`. An empty `env` differs from a missing one.
    pub fn setup_key(&self, setup: &Setup) -> String {
        json!([self.source["env"], self.source["dir"], setup.inputs]).to_string()
            + self.inherited.as_deref().unwrap_or_default()
    }
}
