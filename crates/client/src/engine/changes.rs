//! Names the files and inherited variables whose changes make an update run jobs again.
//!
//! A master knows only a digest of the inputs of a job. So a client notes in `inputs/BATCH` in its state directory what the
//! digests of its last run stand for. That decides nothing: without it, the files are just not named.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use mutirao_os::{create_scratch_dir, state_directory};
use mutirao_wire::BatchName;
use serde::{Deserialize, Serialize};

use super::Plan;
use super::terminal::Inherited;
use crate::batches::{Comparison, Identity};
use crate::files::inputs::Inputs;

/// The most files that are named.
pub(super) const MAX_NAMED: usize = 5;

/// No more jobs are noted once they have this many inputs of their own.
const MAX_NOTED: usize = 20_000;

const KEPT_FOR: Duration = Duration::from_secs(30 * 24 * 3600);

/// A number for each path.
type Files = BTreeMap<String, u64>;

/// The inputs of one run.
#[derive(Default, Deserialize, Serialize)]
struct Noted {
    shared: Files,
    /// By the digest of all inputs of a job.
    own: BTreeMap<u64, Files>,
    /// Those of `--inherit-env`, each with `$` before its name.
    #[serde(default)]
    variables: Files,
    /// Where the command was typed.
    directory: Option<String>,
}

/// See the module.
#[derive(Default)]
pub(super) struct Changes {
    path: Option<PathBuf>,
    before: Noted,
    now: Noted,
    /// How many more files may be noted.
    room: usize,
    /// The shared inputs that have changed.
    shared: Vec<String>,
}

fn differences(one: &Files, other: &Files) -> Vec<String> {
    let changed = one.keys().filter(|path| one.get(*path) != other.get(*path));
    changed.chain(other.keys().filter(|path| !one.contains_key(*path))).take(MAX_NAMED + 1).cloned().collect()
}

fn numbers_of(inherited: &Inherited) -> Files {
    inherited.fingerprints.iter().map(|(name, number)| (format!("${name}"), *number)).collect()
}

/// The file of a batch, and what its last run has noted there.
fn load(batch: &BatchName) -> Option<(PathBuf, Noted)> {
    let path = state_directory().ok()?.join("inputs").join(batch.as_str());
    let noted = serde_json::from_slice(&fs::read(&path).unwrap_or_default()).unwrap_or_default();
    Some((path, noted))
}

impl Changes {
    /// Notes the variables of a run that has no [`Plan`]. Returns some that differ from those of the last run.
    pub(super) fn replace_variables(batch: &BatchName, inherited: &Inherited) -> Vec<String> {
        let Some((path, mut now)) = load(batch) else { return Vec::new() };
        let before = std::mem::replace(&mut now.variables, numbers_of(inherited));
        let changed = if before.is_empty() { Vec::new() } else { differences(&now.variables, &before) };
        // At worst, the next run does not name a variable.
        let _: io::Result<()> = Changes { path: Some(path), now, ..Changes::default() }.store();
        changed
    }

    pub(super) fn of(plan: &Plan) -> Changes {
        let Some((path, before)) = plan.named_batches().next().and_then(load) else { return Changes::default() };
        let now = Noted {
            shared: plan.shared.iter().flat_map(Inputs::fingerprints).collect(),
            variables: plan.inherited.as_ref().map(numbers_of).unwrap_or_default(),
            // A library has no terminal, and its working directory means nothing.
            directory: plan.survey.as_ref().and_then(|_| std::env::current_dir().ok()?.to_str().map(str::to_owned)),
            ..Noted::default()
        };
        Changes { path: Some(path), shared: differences(&now.shared, &before.shared), before, now, room: MAX_NOTED }
    }

    /// The directory of the last run, if that was another one and still exists.
    pub(super) fn other_project(&self) -> Option<PathBuf> {
        let (before, now) = self.before.directory.as_ref().zip(self.now.directory.as_ref())?;
        (before != now && Path::new(before).is_dir()).then(|| before.into())
    }

    /// Notes the `own` inputs of the next job, and adds what has changed for it to the report of the comparison.
    pub(super) fn add(&mut self, job: Identity, own: Option<&Inputs>, comparison: Option<&mut Comparison>) {
        let own = Files::from_iter(own.into_iter().flat_map(Inputs::fingerprints));
        if let Some(comparison) = comparison.filter(|comparison| comparison.report.changed.len() <= MAX_NAMED)
            && let Some(earlier) = comparison.earlier_version(job.input)
        {
            let mut changed = Vec::from_iter(earlier.changed.clone());
            let replaced = Identity::of_job(earlier).filter(|earlier| earlier.files != job.files);
            if let Some(before) = replaced.and_then(|earlier| self.before.own.get(&earlier.files)) {
                changed.extend(self.shared.iter().cloned().chain(differences(&own, before)));
            }
            let both_inherit = !self.now.variables.is_empty() && !self.before.variables.is_empty();
            if both_inherit && Identity::of_job(earlier).is_some_and(|earlier| earlier.command != job.command) {
                changed.extend(differences(&self.now.variables, &self.before.variables));
            }
            comparison.report.changed.extend(changed);
        }
        if self.room > 0 && own.len() + self.now.shared.len() > 0 {
            self.room = self.room.saturating_sub(own.len().max(1));
            self.now.own.insert(job.files, own);
        }
    }

    /// Stores what was noted, and deletes old notes.
    pub(super) fn store(&self) -> io::Result<()> {
        let is_empty = self.now.own.is_empty() && self.now.variables.is_empty() && self.now.directory.is_none();
        let (Some(path), false) = (&self.path, is_empty) else {
            return Ok(());
        };
        let dir = path.parent().unwrap_or(path);
        create_scratch_dir(dir)?;
        fs::write(path, serde_json::to_vec(&self.now)?)?;
        for entry in fs::read_dir(dir)?.flatten() {
            if entry.metadata()?.modified()?.elapsed().is_ok_and(|age| age > KEPT_FOR) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}
