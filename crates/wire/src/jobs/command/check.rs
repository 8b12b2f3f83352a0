//! Validates the `PARAMS` of a command job, from which a [`CommandSpec`] was parsed. Later changes to the spec's fields
//! are not checked. Each error message names the invalid member.
//!
//! A *member* is a key of the `PARAMS` object with its value.

use serde::Deserialize;
use serde_json::{Value, json};

use super::{CommandSpec, ResidentRequest};
use crate::InvalidInput;
use crate::conda::BUNDLE;
use crate::setup::SetupSpec;

/// The setup-related members, deserialised only to get serde's error message.
#[derive(Deserialize)]
#[expect(dead_code, reason = "only the error is used")]
struct SetupMembers {
    setup: Option<SetupSpec>,
    resident: Option<ResidentRequest>,
    python: Option<String>,
}

impl CommandSpec {
    /// Whether `PARAMS` is an object, as it must be to describe a command.
    pub fn is_object(&self) -> bool {
        self.source.is_object()
    }

    /// Whether `env` is missing or an object, so that variables can be added to it.
    pub fn can_add_env(&self) -> bool {
        self.source.get("env").is_none_or(Value::is_object)
    }

    /// Whether the `PARAMS` have a `dir`, even an invalid one.
    pub fn specifies_dir(&self) -> bool {
        self.specifies("dir")
    }

    /// Whether the `PARAMS` have a `conda`, even an invalid one.
    pub fn specifies_conda(&self) -> bool {
        self.specifies("conda")
    }

    /// Whether the `PARAMS` have a `setup` or a `resident`, even an invalid one.
    pub fn specifies_setup_or_resident(&self) -> bool {
        self.specifies("setup") || self.specifies("resident")
    }

    /// Whether the `PARAMS` list any dataset, valid or not, other than the conda bundle, which the command does not
    /// see.
    pub fn specifies_visible_datasets(&self) -> bool {
        let is_visible = |name: &Value| name != BUNDLE || !self.specifies_conda();
        self.source["datasets"].as_array().is_some_and(|names| names.iter().any(is_visible))
    }

    fn specifies(&self, key: &str) -> bool {
        !self.source[key].is_null()
    }

    /// Validates `command`, `line`, `env`, `dir` and `stdin`. On success, exactly one of `command` and `line` is set.
    pub fn check(&self) -> Result<(), InvalidInput> {
        let Value::Object(members) = &self.source else {
            return Err(
                format!("PARAMS is {}; expected an object with `command` or `line`", type_name(&self.source)).into()
            );
        };
        let wrong = |key: &str, expected: &str| {
            Err(format!("PARAMS `{key}` is {}; expected {expected}", type_name(&self.source[key])).into())
        };
        match (members.get("command"), members.get("line")) {
            (Some(_), None) if self.command.first().is_some_and(|program| !program.is_empty()) => {}
            (Some(_), None) => return wrong("command", "a list of strings, the program first"),
            (None, Some(Value::String(_))) => {}
            (None, Some(_)) => return wrong("line", "a string"),
            (Some(_), Some(_)) => return Err("PARAMS has both `command` and `line`; expected one of them".into()),
            (None, None) => return Err("PARAMS has neither `command` nor `line`; expected one of them".into()),
        }
        match &self.source["env"] {
            Value::Null => {}
            Value::Object(variables) => variables.iter().try_for_each(|(name, value)| check_variable(name, value))?,
            _ => return wrong("env", "an object of strings"),
        }
        match ["dir", "stdin"].into_iter().find(|key| self.specifies(key) && !self.source[key].is_string()) {
            Some(key) => wrong(key, "a string"),
            None => Ok(()),
        }
    }

    /// Validates `setup`, `resident` and `python`, and returns the setup. Only for specs with
    /// [`Self::specifies_setup_or_resident`].
    pub fn check_setup(&self) -> Result<&SetupSpec, InvalidInput> {
        let parsed =
            [("setup", self.setup.is_some()), ("resident", self.resident.is_some()), ("python", self.python.is_some())];
        if parsed.iter().any(|(key, is_parsed)| self.specifies(key) && !is_parsed) {
            SetupMembers::deserialize(&self.source).map_err(|error| format!("PARAMS is invalid: {error}"))?;
        }
        self.setup.as_ref().ok_or_else(|| "PARAMS has `resident` without `setup`; expected both".into())
    }

    /// Builds a separate spec for the setup, so that it can be validated. It has this command's environment variables
    /// and runs in `dir`.
    pub fn for_setup(&self, setup: &SetupSpec, dir: Option<&str>) -> CommandSpec {
        CommandSpec::from(json!({"command": setup.command, "env": self.env, "dir": dir}))
    }
}

/// Checks that the operating system allows this name and value for an environment variable.
fn check_variable(name: &str, value: &Value) -> Result<(), String> {
    let is_name = !name.is_empty() && !name.contains(['=', '\0']);
    if is_name && value.as_str().is_some_and(|text| !text.contains('\0')) {
        return Ok(());
    }
    // Other users can read the error, so it has no part of the value.
    let name = name.split_once('=').map_or(name.to_owned(), |(name, _)| format!("{name}=..."));
    Err(format!(
        "PARAMS `env` has {name:?} with {}; expected a variable name without `=`, and a string without a zero byte",
        type_name(value)
    ))
}

/// The type of a JSON value, for error messages.
fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}
