//! The service and method that a job or a call names, as people write them.

use std::str::FromStr;

use serde_json::Value;

use crate::{Json, ServiceName, Submit};

/// `SERVICE.METHOD`; `SERVICE` alone means its method `run`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// Who does it.
    pub service: ServiceName,
    /// What it does.
    pub method: ServiceName,
}

/// The text is not `SERVICE.METHOD`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid name; expected SERVICE.METHOD, each 1 to 64 letters, digits, _ and -")]
pub struct TargetError(String);

impl Target {
    /// Whether this is `shell.run`.
    pub fn is_shell(&self) -> bool {
        is_shell(&self.service, &self.method)
    }
}

/// Whether service and method are `shell.run`.
pub fn is_shell(service: &ServiceName, method: &ServiceName) -> bool {
    service.as_str() == "shell" && method.as_str() == "run"
}

impl FromStr for Target {
    type Err = TargetError;

    fn from_str(text: &str) -> Result<Target, TargetError> {
        let (service, method) = text.split_once('.').unwrap_or((text, "run"));
        let name = |word: &str| ServiceName::new(word).ok_or_else(|| TargetError(word.to_owned()));
        Ok(Target { service: name(service)?, method: name(method)? })
    }
}

impl Submit {
    /// A job for `SERVICE.METHOD`, with defaults for everything else.
    pub fn to(target: &str, params: &Value) -> Result<Submit, TargetError> {
        let Target { service, method } = target.parse()?;
        Ok(Submit::new(service, method, Json::of(params)))
    }
}
