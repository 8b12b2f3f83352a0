//! Transfers the files that the user of a relayed program has declared. In a job they are in the directory `work`,
//! separate from the program's own files. A job that needs their absolute paths gets them *relocated*: laid out as a
//! project whose root covers them.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use mutirao_files::local::with_path;
use mutirao_files::{Object, Tree, TreeNode, TreePath, listing};
use mutirao_os::FileStamp;
use mutirao_wire::JobId;
use mutirao_wire::command::CommandSpec;
use serde::Deserialize;
use serde_json::{Value, json};

use super::project::{describe, kit_dir};
use crate::files::datasets::JobDatasets;
use crate::files::inputs::{Exclusions, InputFiles, InputNaming, name_of};
use crate::files::outputs::JobOutputs;
use crate::files::saved::SavedOutputs;
use crate::project::Project;
use crate::user_files::links::{self, LinkBounds};
use crate::user_files::{FileVersion, OldVersionPolicy, UserFiles, canonical, canonical_parent, narrowed};

pub(super) fn work_dir() -> TreePath {
    TreePath::default().child("work".as_ref())
}

/// The declared files, given as the `mutirao each` options of the same names. Paths are relative to `base`.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) struct DeclaredFiles {
    base: PathBuf,
    input: Vec<PathBuf>,
    dataset: Vec<PathBuf>,
    output_dir: Option<PathBuf>,
    #[serde(default)]
    update: bool,
}

impl DeclaredFiles {
    /// Finds the project's input files. Also returns a JSON object with `DIGEST`, a digest of the inputs and datasets,
    /// and `PARAMS`, the job parameters that declare the datasets.
    pub(super) fn find(&self) -> io::Result<(InputFiles, Value)> {
        let datasets = JobDatasets::default().with_paths_in(&self.base, &work_dir(), &self.dataset)?;
        let exclusions = Exclusions::new(&[], self.output_dir.as_deref())?;
        let inputs = InputFiles::find_in(&self.base, &self.input, &self.dataset, InputNaming::AsTyped, &exclusions)?;
        let mut spec = CommandSpec::default();
        datasets.add_to_spec(&mut spec);
        let about = describe(&inputs, &datasets, &spec, self.update);
        Ok((inputs, about))
    }

    /// The smallest project that covers as many of the paths as one can.
    fn project(&self) -> io::Result<Project> {
        let sent = || self.input.iter().chain(&self.dataset).chain(&self.output_dir);
        let uncovered = |project: &Project| sent().filter(|path| project.name_of(path).is_none()).count();
        let possible = self.base.ancestors().map_while(|root| Project::find(&self.base, Some(root)).ok());
        possible.min_by_key(uncovered).ok_or_else(|| io::Error::other("the directory is too broad to be a project"))
    }

    /// Relocates the `tree` that has the files in `work`. Also returns the members of a job's `PARAMS`.
    pub(super) fn relocate(&self, tree: &Tree) -> io::Result<(Tree, Value)> {
        let project = self.project()?;
        let mut spec = CommandSpec::default();
        spec.project = Some(project.spec(None, true));
        let mut moved = Tree::default();
        let datasets = self.dataset.iter().filter(|path| path.is_relative()).map(|path| (path, true));
        for (typed, is_dataset) in self.input.iter().map(|path| (path, false)).chain(datasets) {
            let name = name_of(typed, &self.base.join(typed), InputNaming::AsTyped)?;
            let from = work_dir().join(&name);
            // A path such as `../a.csv` has arrived as `a.csv`, and is now found in both places.
            let mut places = Vec::from_iter(project.name_of(typed).into_iter().chain([project.dir.join(&name)]));
            places.dedup();
            for to in places {
                let entries = tree.subtree(&from).map(|(name, node)| (to.join(&name.relative_to(&from)), node));
                for (name, node) in entries.filter(|(name, _)| !name.is_empty()) {
                    moved.insert(name, node.clone())?;
                }
                spec.datasets.extend(is_dataset.then(|| listing::escape(&to)));
            }
        }
        let output_dir = self.output_dir.iter().filter_map(|path| project.name_of(path));
        for dir in output_dir.chain([project.dir.clone()]).filter(|dir| !dir.is_empty()) {
            moved.insert(dir, TreeNode::DIRECTORY)?;
        }
        Ok((moved, spec.to_value()))
    }

    /// The directories of a relocated job whose files belong into the output directory, innermost first.
    pub(super) fn relocated_outputs(&self) -> io::Result<Vec<TreePath>> {
        let project = self.project()?;
        let mut tops = Vec::from_iter(self.output_dir.iter().filter_map(|path| project.name_of(path)));
        tops.push(project.dir);
        tops.sort_by_key(|top| Reverse(top.depth()));
        Ok(tops)
    }
}

/// Saves the outputs of many jobs into the same project directories.
pub(super) struct DeclaredCollector {
    pub(super) saved: SavedOutputs,
    written: HashMap<PathBuf, Object>,
}

impl DeclaredCollector {
    /// Creates a collector. `files` writes to the user's directories, and knows the name of the program's batch, if
    /// any.
    pub(super) fn new(files: UserFiles) -> DeclaredCollector {
        let mut saved = SavedOutputs::default();
        saved.files = files;
        DeclaredCollector { saved, written: HashMap::new() }
    }

    /// Moves the contents of `from` to the same relative paths below `dir`. Replaced files go to the trash.
    pub(super) fn install(&self, job: &JobId, from: &Path, dir: &Path) -> io::Result<()> {
        let files = self.saved.files.for_job(job);
        files.create_dirs(dir).map_err(with_path(dir))?;
        for entry in fs::read_dir(canonical(from))? {
            let entry = entry?;
            let path = &links::follow(&dir.join(entry.file_name()))?;
            if entry.file_type()?.is_dir() {
                if !path.exists() {
                    files.create_dir_with_mode(path, FileStamp::at(entry.path())?.mode).map_err(with_path(path))?;
                }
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

    /// Saves a job's outputs below `tops` in `dir`. Returns a JSON object in which `REPEATED` lists the files that an
    /// earlier job also wrote, and `SET_ASIDE` the existing files that were moved out of the way. `WARNING` names a
    /// guest's unexpected changes, and `LEFT` lists the other files.
    pub(super) fn save(
        &mut self,
        job: &JobId,
        outputs: &JobOutputs,
        tops: &[TreePath],
        dir: &Path,
    ) -> io::Result<Value> {
        let saved = self.saved.for_job(job);
        let mut all = match outputs.tree() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(json!({})),
            tree => tree?.without_links()?,
        };
        for name in outputs.made_by_worker()?.into_iter().chain([kit_dir()]) {
            all.remove(&name);
        }
        let mut tree = Tree::default();
        let mut left = Vec::new();
        for (name, node) in all.iter().filter(|(name, _)| !tops.iter().any(|top| *name == top || top.is_below(name))) {
            match tops.iter().find(|top| top.is_empty() || name.is_below(top)) {
                Some(top) => tree.insert(name.relative_to(top), node.clone())?,
                None => left.extend((!node.is_directory()).then(|| name.to_string())),
            }
        }
        let mut repeated = Vec::new();
        let mut files = Vec::new();
        let mut limits = Vec::new();
        for (name, node) in tree.iter() {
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
        outputs.save_part(&tree, &TreePath::default(), dir, &saved)?;
        // A file that follows one that was set aside is no more readable than that one.
        for (path, limit) in limits {
            let path = &canonical_parent(&path);
            let found = FileVersion::at(path);
            saved.files.set_attributes(path, found, found.mode().map(|mode| narrowed(mode, limit)), None)?;
        }
        self.written.extend(files);
        let warning = saved.take_guest_warning();
        Ok(json!({"REPEATED": repeated, "SET_ASIDE": saved.take_set_aside(), "WARNING": warning, "LEFT": left}))
    }
}
