//! Lets a master read and add a few members (JSON keys) of a command's `PARAMS` cheaply. A master handles many small
//! jobs, so it borrows from the text and never re-serialises it. The `may_have` functions only search the text, so they
//! can give false positives but no false negatives.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::value::RawValue;

use super::encodings;
use crate::terminal::TerminalSnapshot;
use crate::{Json, MAX_JSON_BYTES};

/// The members of a [`super::CommandSpec`] that decide where its job may run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommandSummary<'a> {
    /// See [`super::CommandSpec::specifies_dir`].
    pub specifies_dir: bool,
    /// See [`super::CommandSpec::time_limit`].
    pub time_limit: Option<Duration>,
    /// The JSON text of [`super::CommandSpec::datasets_in_place`].
    pub datasets_in_place: Option<&'a str>,
    /// The raw JSON of `terminal.required`, `terminal.required_programs`, `inherited` and `dir`, in that order.
    pub environment: [Option<&'a str>; 4],
}

impl CommandSummary<'_> {
    /// Extracts the summary, which is empty unless the parameters are an object. If a key occurs twice, the last one
    /// wins.
    pub fn of(params: &Json) -> CommandSummary<'_> {
        let members = members_of(params.as_str());
        let time_limit = || {
            let variables = members_of(members.get("env")?.get());
            let seconds: String = serde_json::from_str(variables.get(encodings::TIME_LIMIT_VARIABLE)?.get()).ok()?;
            encodings::time_limit(&seconds)
        };
        let terminal = members.get("terminal").map(|terminal| members_of(terminal.get())).unwrap_or_default();
        let needed =
            [terminal.get("required"), terminal.get("required_programs"), members.get("inherited"), members.get("dir")];
        CommandSummary {
            environment: needed.map(|member| member.map(|text| text.get())),
            specifies_dir: members.get("dir").is_some_and(|dir| dir.get() != "null"),
            time_limit: time_limit(),
            datasets_in_place: members.get("datasets_in_place").map(|versions| versions.get()),
        }
    }
}

pub(super) fn members_of(object: &str) -> BTreeMap<String, &RawValue> {
    serde_json::from_str(object).unwrap_or_default()
}

/// Whether the command may have a setup.
pub fn may_have_setup(params: &Json) -> bool {
    params.as_str().contains("\"setup\"")
}

/// Whether the command may have datasets, either sent or in place.
pub fn may_have_datasets(params: &Json) -> bool {
    params.as_str().contains("\"datasets")
}

/// Whether the command may have a conda environment.
pub fn may_have_conda(params: &Json) -> bool {
    params.as_str().contains("\"conda\"")
}

/// Whether the command may be resident. Assumes that no blank precedes the colon, as in calls from Python.
pub fn may_be_resident(params: &Json) -> bool {
    params.as_str().contains("\"resident\":")
}

/// Whether the command may set [`super::CommandSpec::wants_origin`].
pub fn may_want_origin(params: &Json) -> bool {
    params.as_str().contains("\"wants_origin\"")
}

/// Returns `params` with [`super::CommandSpec::threads`] defaulting to 1. `None` unless it is a non-empty object.
pub fn with_one_thread(params: &Json) -> Option<Json> {
    with_default(params, "threads", "1")
}

/// Returns `params` with [`super::CommandSpec::locale`] added. `None` unless it is a non-empty object.
pub fn with_locale(params: &Json, locale: &Json) -> Option<Json> {
    with_default(params, "locale", locale.as_str())
}

/// Returns `params` with [`super::CommandSpec::default_locale`] added. `None` unless it is a non-empty object.
pub fn with_default_locale(params: &Json, locale: &Json) -> Option<Json> {
    with_default(params, "default_locale", locale.as_str())
}

/// Whether `params` leaves room for the members that masters add when they assign the job.
pub fn has_space_for_files(params: &Json) -> bool {
    params.as_str().len() + 4096 <= MAX_JSON_BYTES
}

const TERMINAL_KEY: &str = ",\"terminal\":";

/// Returns `params` with [`super::CommandSpec::terminal`] appended. `None` unless it is a non-empty object.
pub fn with_terminal(params: &Json, terminal: &TerminalSnapshot) -> Option<Json> {
    let members = params.as_str().trim_end().strip_suffix('}')?;
    Json::new(format!("{members}{TERMINAL_KEY}{}}}", serde_json::to_string(terminal).ok()?))
}

/// The inverse of [`with_terminal`]. Any other parameters are unchanged.
pub fn without_terminal(params: &Json) -> Json {
    let strip = || {
        let (before, rest) = params.as_str().rsplit_once(TERMINAL_KEY)?;
        let after = rest.strip_prefix(members_of(params.as_str()).get("terminal")?.get())?;
        Json::new([before, after].concat())
    };
    strip().unwrap_or_else(|| params.clone())
}

/// Returns `params` with `null` for each value of [`super::CommandSpec::env`], or without the variables if that makes
/// it too long. `None` if there are none.
pub fn without_env_values(params: &Json) -> Option<Json> {
    let mut members = members_of(params.as_str());
    let variables = members.remove("env").filter(|variables| variables.get() != "{}")?;
    let names = BTreeMap::from_iter(members_of(variables.get()).into_keys().map(|name| (name, ())));
    let fits = |names: &RawValue| params.as_str().len() - variables.get().len() + names.get().len() <= MAX_JSON_BYTES;
    let names = serde_json::value::to_raw_value(&names).ok().filter(|names| fits(names));
    members.extend(names.as_deref().map(|names| ("env".to_owned(), names)));
    Some(serde_json::to_string(&members).ok().and_then(Json::new).unwrap_or_else(Json::null))
}

/// Adds a default member. It is put first, so that the job's own member of that name takes precedence.
fn with_default(params: &Json, key: &str, value: &str) -> Option<Json> {
    let members = params.as_str().trim_start().strip_prefix('{')?;
    Json::new(format!("{{\"{key}\":{value},{members}"))
}
