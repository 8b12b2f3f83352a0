//! Values that are embedded in a command's `PARAMS`, and the encodings that stored digests depend on.
//!
//! A *member* is a key of a command's `PARAMS`, or of an object inside it, with its value.
//!
//! The Python package embeds a call's time limit in another member, and a stored call may have its directory only in
//! its request. This module extracts them; all other code reads the fields of [`CommandSpec`].

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::CommandSpec;
use crate::Json;
use crate::setup::SetupSpec;

/// The environment variable in `env` that holds a Python call's time limit, in seconds.
pub(super) const TIME_LIMIT_VARIABLE: &str = "MUTIRAO_TIME_LIMIT";

/// The size of a pickle's header: the protocol version and the length of the first frame.
const PICKLE_HEADER: usize = 11;

/// Parses the value of [`TIME_LIMIT_VARIABLE`].
pub(super) fn time_limit(seconds: &str) -> Option<Duration> {
    Duration::try_from_secs_f64(seconds.parse().ok()?).ok()
}

/// Extracts the working directory of a call stored by a release up to 0.4.0, which has no `caller_dir`. Its request is
/// a Base64 pickle whose first value is the directory.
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
    /// Splits `PARAMS` for computing a job's identity, which hashes the versions of in-place datasets with the input
    /// files. Returns `PARAMS` without those versions or `conda`, and the versions. `None` if it has neither.
    pub fn split_versions(&self) -> Option<(Json, String)> {
        let mut members = self.source.as_object()?.clone();
        // The files of a conda bundle are among the inputs, so the job's identity does not need the bundle's digest.
        let bundle = members.remove("conda");
        let versions = members.remove("datasets_in_place").or(bundle.and(Some(Value::Null)))?;
        Some((Json::of(&members.into()), versions.to_string()))
    }

    /// The text that identifies a setup's directory: `env` and `dir` as originally parsed, and the setup's inputs. An
    /// empty `env` gives a different text from a missing one.
    pub fn setup_key(&self, setup: &SetupSpec) -> String {
        json!([self.source["env"], self.source["dir"], setup.inputs]).to_string()
            + self.inherited.as_deref().unwrap_or_default()
            + self.variables_key().and_then(|key| key.split('-').next()).unwrap_or_default()
    }

    /// See [`crate::terminal::TerminalSnapshot::variables`].
    pub fn variables_key(&self) -> Option<&str> {
        self.terminal.as_ref()?.variables.as_deref()
    }
}
