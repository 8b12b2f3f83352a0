//! Handles the `INHERIT` request, the equivalent of `--inherit-env` for a relayed program's environment variables.

use std::collections::HashMap;
use std::io;

use mutirao_wire::terminal::InheritedVariables;
use mutirao_wire::{BatchName, ServiceName};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{SharedRelay, locked};
use crate::engine::changes::InputChanges;
use crate::engine::terminal::InheritedEnv;
use crate::files::upload::FileSetHold;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) struct InheritRequest {
    variables: InheritedVariables,
    has_conda: bool,
    /// Whether to upload the values to the master, rather than only compute their digest.
    store: bool,
    /// The batch whose previous run the variables are compared with.
    batch: Option<String>,
}

/// The file sets in which a program's environment variables were uploaded, by the variables' digest. Each has the guard
/// that stops the master from deleting it.
pub(super) type VariableSets = HashMap<String, (ServiceName, FileSetHold)>;

impl InheritRequest {
    /// Returns the answer, or `None` while the master for new jobs is unavailable.
    pub(super) fn serve(&self, shared: &SharedRelay) -> io::Result<Option<Value>> {
        let mut variables = self.variables.clone();
        if variables.0.get("TZ") == std::env::var_os("TZ").as_ref() {
            variables.0.extend(shared.zone.map(|zone| ("TZ".to_owned(), zone.into())));
        }
        let inherited = InheritedEnv::new(variables, self.has_conda)
            .map_err(|error| io::Error::other(format!("--inherit-env cannot store its key: {error}")))?;
        let stored = &mut locked(&shared.uploads).variables;
        if self.store && !stored.contains_key(&inherited.digest) {
            let Some(mut master) = locked(&shared.sessions).pin() else { return Ok(None) };
            let set = match inherited.upload(&mut master) {
                Err(_) if master.connect().is_err_and(|error| error.is_unreachable()) => return Ok(None),
                uploaded => uploaded?,
            };
            let hold = FileSetHold::take(&master, set.as_str())?;
            stored.insert(inherited.digest.clone(), (set, hold));
        }
        let set = stored.get(&inherited.digest).map(|(set, _)| set.as_str());
        let batch = self.batch.clone().and_then(BatchName::new);
        let changed = batch.map(|batch| InputChanges::replace_variables(&batch, &inherited));
        Ok(Some(json!({"SET": set, "DIGEST": inherited.digest, "CHANGED": changed})))
    }
}
