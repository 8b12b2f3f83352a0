//! Handles the `INHERIT` request, which gives a relayed program's jobs its environment variables by the same rules as
//! commands.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::PathBuf;

use mutirao_wire::BatchName;
use mutirao_wire::terminal::InheritedVariables;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{SharedRelay, locked};
use crate::engine::changes::InputChanges;
use crate::engine::terminal::{InheritMode, InheritedEnv};
use crate::files::texts::{MAX_TEXT_BYTES, read_text};

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) struct InheritRequest {
    variables: InheritedVariables,
    mode: InheritMode,
    /// The texts and the sent files in which the names of variables are searched.
    texts: Vec<String>,
    files: Vec<PathBuf>,
    has_conda: bool,
    /// Whether to upload the values to the master, rather than only compute their digest.
    store: bool,
    /// The batch whose previous run the variables are compared with.
    batch: Option<String>,
}

impl InheritRequest {
    /// Returns the answer, or `None` while the master for new jobs is unavailable.
    pub(super) fn serve(&self, shared: &SharedRelay) -> io::Result<Option<Value>> {
        let mut variables = self.variables.clone();
        if variables.0.get("TZ") == std::env::var_os("TZ").as_ref() {
            variables.0.extend(shared.zone.map(|zone| ("TZ".to_owned(), zone.into())));
        }
        let inherited = InheritedEnv::new(variables, self.mode, self.has_conda)
            .map_err(|error| io::Error::other(format!("--inherit-env cannot store its key: {error}")))?;
        let selection = inherited.select(self.named(&inherited));
        let mut answer = json!({
            "SET": null,
            "DIGEST": selection.digest,
            "WITHHELD": inherited.withheld(&selection),
            "LAB_ONLY": !selection.credentials.is_empty(),
        });
        if self.store {
            // This lock also keeps new jobs from moving to another master meanwhile.
            let sets = &mut locked(&shared.uploads).variables;
            let master = match self.mode {
                InheritMode::All => locked(&shared.sessions).pin(),
                InheritMode::Default => locked(&shared.sessions).primary_master(),
            };
            let Some(mut master) = master else { return Ok(None) };
            let is_third_party = match master.is_third_party() {
                Err(error) if error.is_unreachable() => return Ok(None),
                found => found.map_err(io::Error::other)?,
            };
            if !is_third_party || self.mode == InheritMode::All {
                let set = sets.add(&inherited, selection);
                answer["SET"] = set.name.as_str().into();
                answer["KEY"] = set.key.as_str().into();
                match sets.hold_on(&master).and_then(|()| sets.store_on(&master)) {
                    Err(_) if master.connect().is_err_and(|error| error.is_unreachable()) => return Ok(None),
                    // The master's refusal of the jobs says why.
                    Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                    stored => stored?,
                }
            }
        }
        let batch = self.batch.clone().and_then(BatchName::new);
        answer["CHANGED"] = json!(batch.map(|batch| InputChanges::replace_variables(&batch, &inherited)));
        Ok(Some(answer))
    }

    fn named(&self, inherited: &InheritedEnv) -> BTreeSet<String> {
        let mut named = BTreeSet::new();
        self.texts.iter().for_each(|text| inherited.search(text.as_bytes(), &mut named));
        for path in &self.files {
            // The upload reports a file that cannot be read.
            if path.metadata().is_ok_and(|file| file.is_file() && file.len() <= MAX_TEXT_BYTES)
                && let Ok(Some(text)) = File::open(path).and_then(read_text)
            {
                inherited.search(&text, &mut named);
            }
        }
        named
    }
}
