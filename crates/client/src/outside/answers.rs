//! Remembers what the user has said about the paths that the jobs of one project need. Each project has a file in the
//! state directory, which the user may edit or delete.

use std::path::{Path, PathBuf};
use std::{fs, io};

use mutirao_os::{CommitMode, create_scratch_dir, replace_private, state_directory};
use mutirao_wire::batch::digest;
use serde::{Deserialize, Serialize};

use super::{FileOption, Remedy};

/// The discards of older batches and jobs are forgotten.
const MAX_NAMED: usize = 1000;

/// The answers for one project.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Answers {
    #[serde(with = "crate::json_lines::path")]
    root: PathBuf,
    /// The answers to questions, which hold for all runs.
    pub(super) answers: Vec<Remedy>,
    /// Each `--discard`, with the batch or job for which it was given. Later commands about those apply it too.
    discards: Vec<(String, Remedy)>,
}

impl Answers {
    /// The answers for the project with this canonical root. If they cannot be read, the user is asked again.
    pub fn of(root: &Path) -> Answers {
        let stored = file_of(root).and_then(fs::read).ok().and_then(|text| serde_json::from_slice(&text).ok());
        let own = stored.filter(|stored: &Answers| stored.root == root);
        own.unwrap_or_else(|| Answers { root: root.to_owned(), ..Answers::default() })
    }

    /// The options that every run in the project gets. An output file is not among them, because a job that does not
    /// write it would fail.
    pub fn options(&self) -> impl Iterator<Item = &Remedy> {
        self.answers.iter().filter(|answer| match answer.option {
            FileOption::Input | FileOption::Dataset => answer.path.exists(),
            FileOption::Output => answer.path.is_dir(),
            FileOption::Discard => false,
        })
    }

    /// The paths that do not matter for the batch or job with one of these names.
    pub(super) fn discards(&self, names: &[&str]) -> impl Iterator<Item = PathBuf> {
        let named = self.discards.iter().filter(|(name, _)| names.contains(&name.as_str())).map(|(_, it)| it);
        self.answers.iter().chain(named).filter(|it| it.option == FileOption::Discard).map(|it| it.path.clone())
    }

    /// Stores an answer, and returns the file that has it.
    pub(super) fn add(root: &Path, answer: &Remedy) -> io::Result<PathBuf> {
        let mut all = Answers::of(root);
        all.answers.retain(|other| other.option != answer.option || !other.path.starts_with(&answer.path));
        all.answers.push(answer.clone());
        all.store()
    }

    pub(super) fn add_discards(root: &Path, name: &str, paths: &[PathBuf]) -> io::Result<()> {
        let mut all = Answers::of(root);
        let known = all.discards.len();
        for path in paths {
            let entry =
                (name.to_owned(), Remedy { option: FileOption::Discard, path: path.clone(), is_relative: false });
            if !all.discards.contains(&entry) {
                all.discards.push(entry);
            }
        }
        if all.discards.len() > known {
            all.discards.drain(..all.discards.len().saturating_sub(MAX_NAMED));
            all.store()?;
        }
        Ok(())
    }

    fn store(&self) -> io::Result<PathBuf> {
        let file = file_of(&self.root)?;
        let dir = file.parent().unwrap_or(&file);
        create_scratch_dir(dir)?;
        replace_private(dir, &file, &serde_json::to_vec_pretty(self)?, CommitMode::UNSYNCED)?;
        Ok(file)
    }
}

fn file_of(root: &Path) -> io::Result<PathBuf> {
    let state = state_directory().map_err(|_| io::Error::other("there is no state directory"))?;
    Ok(state.join("answers").join(format!("{:016x}.json", digest([root.as_os_str().as_encoded_bytes()]))))
}
