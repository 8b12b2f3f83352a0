//! Finds the mistakes in the `PARAMS` that a [`CommandSpec`] was parsed from. Later changes of its fields do not count.
//! An error is a sentence that names the member.

use serde::Deserialize;
use serde_json::{Value, json};

use super::{CommandSpec, Resident};
use crate::conda::BUNDLE;
use crate::setup::Setup;

/// The members that are checked together, by serde.
#[derive(Deserialize)]
#[expect(dead_code, reason = "only the error is used")]
struct Preparation {
    setup: Option<Setup>,
    resident: Option<Resident>,
    python: Option<String>,
}

impl CommandSpec {
    /// Whether the `PARAMS` are an object. Anything else describes no command.
    pub fn is_object(&self) -> bool {
        self.source.is_object()
    }

    /// Whether `env` is missing or an object, so that variables can be added to it.
    pub fn can_add_env(&self) -> bool {
        self.source.get("env").is_none_or(Value::is_object)
    }

    /// Whether the `PARAMS` have a `dir`, even an invalid one.
    pub fn states_dir(&self) -> bool {
        self.states("dir")
    }

    /// Whether they have a `conda`, even an invalid one.
    pub fn states_conda(&self) -> bool {
        self.states("conda")
    }

    /// Whether they have a `setup` or a `resident`, even an invalid one.
    pub fn states_preparation(&self) -> bool {
        self.states("setup") || self.states("resident")
    }

    /// Whether they list a dataset that the command sees, even an invalid one. It does not see its conda bundle.
    pub fn states_visible_datasets(&self) -> bool {
        let is_visible = |name: &Value| name != BUNDLE || !self.states_conda();
        self.source["datasets"].as_array().is_some_and(|names| names.iter().any(is_visible))
    }

    fn states(&self, key: &str) -> bool {
        !self.source[key].is_null()
    }

    /// Checks `command`, `line`, `env`, `dir` and `stdin`. After that, exactly one of the first two is set.
    pub fn check(&self) -> Result<(), String> {
        let Value::Object(members) = &self.source else {
            return Err(format!("PARAMS is {}; expected an object with `command` or `line`", kind(&self.source)));
        };
        let wrong = |key: &str, expected: &str| {
            Err(format!("PARAMS `{key}` is {}; expected {expected}", kind(&self.source[key])))
        };
        match (members.get("command"), members.get("line")) {
            (Some(_), None) if self.command.first().is_some_and(|program| !program.is_empty()) => {}
            (Some(_), None) => return wrong("command", "a list of texts, the program first"),
            (None, Some(Value::String(_))) => {}
            (None, Some(_)) => return wrong("line", "a text"),
            (Some(_), Some(_)) => return Err("PARAMS has both `command` and `line`; expected one of them".to_owned()),
            (None, None) => return Err("PARAMS has neither `command` nor `line`; expected one of them".to_owned()),
        }
        match &self.source["env"] {
            Value::Null => {}
            Value::Object(variables) => variables.iter().try_for_each(|(name, value)| check_variable(name, value))?,
            _ => return wrong("env", "an object of texts"),
        }
        match ["dir", "stdin"].into_iter().find(|key| self.states(key) && !self.source[key].is_string()) {
            Some(key) => wrong(key, "a text"),
            None => Ok(()),
        }
    }

    /// Checks `setup`, `resident` and `python` of a spec that [states them](Self::states_preparation). Returns the setup.
    pub fn check_preparation(&self) -> Result<&Setup, String> {
        let parsed =
            [("setup", self.setup.is_some()), ("resident", self.resident.is_some()), ("python", self.python.is_some())];
        if parsed.iter().any(|(key, is_parsed)| self.states(key) && !is_parsed) {
            Preparation::deserialize(&self.source).map_err(|error| format!("PARAMS is wrong: {error}"))?;
        }
        self.setup.as_ref().ok_or_else(|| "PARAMS has `resident` without `setup`; expected both".to_owned())
    }

    /// The setup as a command of its own, which can be checked. It has the variables of this one, and runs in `dir`.
    pub fn for_setup(&self, setup: &Setup, dir: Option<&str>) -> CommandSpec {
        CommandSpec::from(json!({"command": setup.command, "env": self.env, "dir": dir}))
    }
}

/// The operating system does not allow other names and values.
fn check_variable(name: &str, value: &Value) -> Result<(), String> {
    let is_name = !name.is_empty() && !name.contains(['=', '\0']);
    if is_name && value.as_str().is_some_and(|text| !text.contains('\0')) {
        return Ok(());
    }
    Err(format!("PARAMS `env` has {name:?} = {value}; expected a name and a text"))
}

/// The type of a JSON value, for people.
fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "a number",
        Value::String(_) => "a text",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}
