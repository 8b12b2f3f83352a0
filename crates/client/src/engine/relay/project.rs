//! Transfers the user's project files for a relayed program. In a job they are in the directory `work`, separate from
//! the program's own files.

use std::collections::HashMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use mutirao_files::local::with_path;
use mutirao_files::{Object, TreeNode, TreePath};
use mutirao_os::FileStamp;
use mutirao_wire::JobId;
use mutirao_wire::command::CommandSpec;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::files::datasets::JobDatasets;
use crate::files::inputs::{Exclusions, InputFiles, InputNaming};
use crate::files::outputs::JobOutputs;
use crate::files::saved::SavedOutputs;
use crate::user_files::links::{self, LinkBounds};
use crate::user_files::{FileVersion, OldVersionPolicy, UserFiles, canonical, canonical_parent, narrowed};

fn work_dir() -> TreePath {
    TreePath::default().child("work".as_ref())
}

/// The user's project files, given as the `node each` options of the same names. Paths are relative to `base`.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) struct ProjectFiles {
    base: PathBuf,
    input: Vec<PathBuf>,
    dataset: Vec<PathBuf>,
    output_dir: Option<PathBuf>,
}

impl ProjectFiles {
    /// Finds the project's input files. Also returns a JSON object with `DIGEST`, a digest of the inputs and datasets,
    /// and `PARAMS`, the job parameters that declare the datasets.
    pub(super) fn find(&self) -> io::Result<(InputFiles, Value)> {
        let datasets = JobDatasets::default().with_paths_in(&self.base, &work_dir(), &self.dataset)?;
        let exclusions = Exclusions::new(&[], self.output_dir.as_deref())?;
        let inputs = InputFiles::find_in(&self.base, &self.input, &self.dataset, InputNaming::AsTyped, &exclusions)?;
        let mut spec = CommandSpec::default();
        datasets.add_to_spec(&mut spec);
        let about = json!({"DIGEST": inputs.digest() + &datasets.fingerprint(), "PARAMS": spec.to_value()});
        Ok((inputs.moved_into(&work_dir())?, about))
    }
}

/// Saves the outputs of many jobs into the same project directories.
pub(super) struct ProjectCollector {
    saved: SavedOutputs,
    written: HashMap<PathBuf, Object>,
}

impl ProjectCollector {
    /// Creates a collector. `files` writes to the user's directories, and knows the name of the program's batch, if
    /// any.
    pub(super) fn new(files: UserFiles) -> ProjectCollector {
        let mut saved = SavedOutputs::default();
        saved.files = files;
        ProjectCollector { saved, written: HashMap::new() }
    }

    /// Moves the contents of `from` to the same relative paths below `dir`. Replaced files go to the trash.
    pub(super) fn install(&self, job: &JobId, from: &Path, dir: &Path) -> io::Result<()> {
        let files = self.saved.files.for_job(job);
        files.create_dirs(dir).map_err(with_path(dir))?;
        for entry in fs::read_dir(canonical(from))? {
            let entry = entry?;
            let path = &links::follow(&dir.join(entry.file_name()))?;
            if entry.file_type()?.is_dir() {
                self.install(job, &entry.path(), path)?;
                continue;
            }
            if let Ok(text) = fs::read_link(entry.path()) {
                // The caller has accepted the link's present target.
                let bounds = LinkBounds::within(&canonical(Path::new("."))).and_target_of(&path.with_file_name(&text));
                files.record_link(text.as_os_str().as_encoded_bytes(), path, &bounds);
            }
            files.rename(&entry.path(), path, OldVersionPolicy::Trash).map_err(with_path(path))?;
        }
        Ok(())
    }

    /// Saves a job's outputs in `dir`. Returns a JSON object in which `REPEATED` lists the files that an earlier job
    /// also wrote, and `SET_ASIDE` the existing files that were moved out of the way. `WARNING` names a guest's
    /// unexpected changes.
    pub(super) fn save(&mut self, job: &JobId, outputs: &JobOutputs, dir: &Path) -> io::Result<Value> {
        let saved = self.saved.for_job(job);
        let tree = match outputs.tree() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(json!({})),
            tree => tree?.without_links()?,
        };
        let work = work_dir();
        let mut repeated = Vec::new();
        let mut files = Vec::new();
        let mut limits = Vec::new();
        for (name, node) in tree.descendants(&work) {
            let name = name.relative_to(&work);
            let (TreeNode::File(file), Ok(relative)) = (node, name.to_path()) else { continue };
            let path = dir.join(relative);
            if let Some(earlier) = self.written.get(&path) {
                repeated.push(name.to_string());
                if *earlier != file.content && path.is_file() {
                    let aside = saved.set_aside(&path, "earlier")?;
                    limits.push((path.clone(), FileStamp::at(aside)?.mode));
                }
            }
            files.push((path, file.content));
        }
        outputs.save_below(&work, dir, &saved)?;
        // A file that follows one that was set aside is no more readable than that one.
        for (path, limit) in limits {
            let path = &canonical_parent(&path);
            let found = FileVersion::at(path);
            saved.files.set_attributes(path, found, found.mode().map(|mode| narrowed(mode, limit)), None)?;
        }
        self.written.extend(files);
        Ok(json!({"REPEATED": repeated, "SET_ASIDE": saved.take_set_aside(), "WARNING": saved.take_guest_warning()}))
    }
}
