//! What a master does with the `PARAMS` of a command. It handles many small jobs, so it borrows from their text and
//! never rewrites it. The `may_have` functions only search that text: `false` is certain, and `true` is not.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::value::RawValue;

use super::legacy;
use crate::Json;
use crate::terminal::Terminal;

/// The members of a [`super::CommandSpec`] that decide where its job may run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary<'a> {
    /// See [`super::CommandSpec::states_dir`].
    pub states_dir: bool,
    /// See [`super::CommandSpec::time_limit`].
    pub time_limit: Option<Duration>,
    /// The JSON text of [`super::CommandSpec::datasets_in_place`].
    pub datasets_in_place: Option<&'a str>,
    /// The JSON texts of the variables and programs that the command requires, of what it inherits, and of its directory.
    pub environment: [Option<&'a str>; 4],
}

impl Summary<'_> {
    /// It is empty unless the parameters are an object. If a key occurs twice, the last member counts.
    pub fn of(params: &Json) -> Summary<'_> {
        let members = members_of(params.as_str());
        let time_limit = || {
            let variables = members_of(members.get("env")?.get());
            let seconds: String = serde_json::from_str(variables.get(legacy::TIME_LIMIT_VARIABLE)?.get()).ok()?;
            legacy::time_limit(&seconds)
        };
        let terminal = members.get("terminal").map(|terminal| members_of(terminal.get())).unwrap_or_default();
        let needed =
            [terminal.get("required"), terminal.get("required_programs"), members.get("inherited"), members.get("dir")];
        Summary {
            environment: needed.map(|member| member.map(|text| text.get())),
            states_dir: members.get("dir").is_some_and(|dir| dir.get() != "null"),
            time_limit: time_limit(),
            datasets_in_place: members.get("datasets_in_place").map(|versions| versions.get()),
        }
    }
}

fn members_of(object: &str) -> BTreeMap<String, &RawValue> {
    serde_json::from_str(object).unwrap_or_default()
}

/// Whether the command may have a setup.
pub fn may_have_setup(params: &Json) -> bool {
    params.as_str().contains("\"setup\"")
}

/// Whether it may have datasets of either kind.
pub fn may_have_datasets(params: &Json) -> bool {
    params.as_str().contains("\"datasets")
}

/// Whether it may have a conda environment.
pub fn may_have_conda(params: &Json) -> bool {
    params.as_str().contains("\"conda\"")
}

/// Whether it may be resident. It assumes that no blank precedes the colon, as in calls from Python.
pub fn may_be_resident(params: &Json) -> bool {
    params.as_str().contains("\"resident\":")
}

/// The parameters with [`super::CommandSpec::threads`] set to 1. `None` unless they are an object with members.
pub fn with_one_thread(params: &Json) -> Option<Json> {
    with_default(params, "threads", "1")
}

/// The parameters with [`super::CommandSpec::locale`]. `None` unless they are an object with members.
pub fn with_locale(params: &Json, locale: &Json) -> Option<Json> {
    with_default(params, "locale", locale.as_str())
}

/// The parameters with [`super::CommandSpec::default_locale`]. `None` unless they are an object with members.
pub fn with_default_locale(params: &Json, locale: &Json) -> Option<Json> {
    with_default(params, "default_locale", locale.as_str())
}

/// Whether masters can still add the description of a job's files to these parameters.
pub fn has_room_for_files(params: &Json) -> bool {
    params.as_str().len() + 4096 <= crate::MAX_JSON_BYTES
}

const BEFORE_TERMINAL: &str = ",\"terminal\":";

/// The parameters with [`super::CommandSpec::terminal`] at their end. `None` unless they are an object with members.
pub fn with_terminal(params: &Json, terminal: &Terminal) -> Option<Json> {
    let members = params.as_str().trim_end().strip_suffix('}')?;
    Json::new(format!("{members}{BEFORE_TERMINAL}{}}}", serde_json::to_string(terminal).ok()?))
}

/// The inverse of [`with_terminal`]. Any other parameters are unchanged.
pub fn without_terminal(params: &Json) -> Json {
    let strip = || {
        let (before, rest) = params.as_str().rsplit_once(BEFORE_TERMINAL)?;
        let after = rest.strip_prefix(members_of(params.as_str()).get("terminal")?.get())?;
        Json::new([before, after].concat())
    };
    strip().unwrap_or_else(|| params.clone())
}

/// The member comes first, so one that the job has itself takes precedence.
fn with_default(params: &Json, key: &str, value: &str) -> Option<Json> {
    let members = params.as_str().trim_start().strip_prefix('{')?;
    Json::new(format!("{{\"{key}\":{value},{members}"))
}
