//! The files of a program's user. In a job they are in the directory `work`, apart from those of the program itself.

use std::collections::HashMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use mutirao_files::local::at;
use mutirao_files::{Name, Node, Object};
use mutirao_wire::JobId;
use mutirao_wire::command::CommandSpec;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::files::datasets::Datasets;
use crate::files::inputs::{Exclusions, Inputs, Naming};
use crate::files::outputs::JobOutputs;
use crate::files::saved::Saved;
use crate::user_files::{Retention, UserFiles, real};

fn work() -> Name {
    Name::default().child("work".as_ref())
}

/// The options of `node each` with these names, as they would be typed in the directory `base`.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) struct Project {
    base: PathBuf,
    input: Vec<PathBuf>,
    dataset: Vec<PathBuf>,
    output_dir: Option<PathBuf>,
}

impl Project {
    /// Returns the inputs, and an object with their `DIGEST` and the `PARAMS` that name the datasets.
    pub(super) fn find(&self) -> io::Result<(Inputs, Value)> {
        let datasets = Datasets::default().with_those_in(&self.base, &work(), &self.dataset)?;
        let exclusions = Exclusions::new(&[], self.output_dir.as_deref())?;
        let inputs = Inputs::find_in(&self.base, &self.input, &self.dataset, Naming::AsTyped, &exclusions)?;
        let mut spec = CommandSpec::default();
        datasets.name_in(&mut spec);
        let about = json!({"DIGEST": inputs.digest() + &datasets.spelled(), "PARAMS": spec.to_value()});
        Ok((inputs.moved_into(&work())?, about))
    }
}

/// Saves the files of many jobs in the same directories.
pub(super) struct Collector {
    saved: Saved,
    written: HashMap<PathBuf, Object>,
}

impl Collector {
    /// `files` has the name of the program's batch, if it has one.
    pub(super) fn new(files: UserFiles) -> Collector {
        let mut saved = Saved::default();
        saved.files = files;
        Collector { saved, written: HashMap::new() }
    }

    /// Moves all that is in the directory `from` to the same paths below `dir`. Old versions go to the trash.
    pub(super) fn install(&self, job: &JobId, from: &Path, dir: &Path) -> io::Result<()> {
        let files = self.saved.files.for_job(job);
        files.create_dirs(dir).map_err(at(dir))?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            let path = &real(&dir.join(entry.file_name()));
            if entry.file_type()?.is_dir() {
                self.install(job, &entry.path(), path)?;
            } else {
                files.rename(&entry.path(), path, Retention::Trash).map_err(at(path))?;
            }
        }
        Ok(())
    }

    /// Returns the names that an earlier job has written too, as `REPEATED`, and what was `SET_ASIDE`.
    pub(super) fn save(&mut self, job: &JobId, outputs: &JobOutputs, dir: &Path) -> io::Result<Value> {
        let saved = self.saved.for_job(job);
        let tree = match outputs.tree() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(json!({})),
            tree => tree?.without_links()?,
        };
        let work = work();
        let mut repeated = Vec::new();
        let mut files = Vec::new();
        for (name, node) in tree.below(&work) {
            let name = name.within(&work);
            let (Node::File(file), Ok(relative)) = (node, name.to_path()) else { continue };
            let path = dir.join(relative);
            if let Some(earlier) = self.written.get(&path) {
                repeated.push(name.to_string());
                if *earlier != file.content && path.is_file() {
                    saved.set_aside(&path, "earlier")?;
                }
            }
            files.push((path, file.content));
        }
        outputs.save_below(&work, dir, &saved)?;
        self.written.extend(files);
        Ok(json!({"REPEATED": repeated, "SET_ASIDE": self.saved.take_set_aside()}))
    }
}
