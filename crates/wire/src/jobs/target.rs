//! Parses the `SERVICE.METHOD` that users write for a job or call.

use std::str::FromStr;

use serde_json::Value;

use crate::{Json, ServiceName, Submit};

/// `SERVICE.METHOD`; `SERVICE` alone means its method `run`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceMethod {
    pub service: ServiceName,
    pub method: ServiceName,
}

/// The text is not `SERVICE.METHOD`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid name; expected SERVICE.METHOD, each 1 to 64 letters, digits, _ and -")]
pub struct TargetError(String);

impl ServiceMethod {
    /// Whether this is `shell.run`, or its sandboxed form `shell.confined`.
    pub fn is_shell(&self) -> bool {
        is_shell(&self.service, &self.method)
    }
}

/// Whether service and method are `shell.run`, or `shell.confined`, which a master stores in its place for a user whose
/// token demands the sandbox.
pub fn is_shell(service: &ServiceName, method: &ServiceName) -> bool {
    service.as_str() == "shell" && matches!(method.as_str(), "run" | crate::slots::CONFINED_METHOD)
}

impl FromStr for ServiceMethod {
    type Err = TargetError;

    fn from_str(text: &str) -> Result<ServiceMethod, TargetError> {
        let (service, method) = text.split_once('.').unwrap_or((text, "run"));
        let name = |word: &str| ServiceName::new(word).ok_or_else(|| TargetError(word.to_owned()));
        Ok(ServiceMethod { service: name(service)?, method: name(method)? })
    }
}

impl Submit {
    /// A job for `SERVICE.METHOD`, with defaults for everything else.
    pub fn to(target: &str, params: &Value) -> Result<Submit, TargetError> {
        let ServiceMethod { service, method } = target.parse()?;
        Ok(Submit::new(service, method, Json::of(params)))
    }
}
