//! Resolves the datasets of jobs. A dataset with a relative path is uploaded with the inputs. One with an absolute path
//! is used in place, and the job records only its version.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use mutirao_files::local::with_path;
use mutirao_files::{TreePath, listing, refused, sqlite};
use mutirao_os::version_of;
use mutirao_wire::Json;
use mutirao_wire::command::CommandSpec;

use super::inputs::{InputNaming, name_of};
use super::is_dash;
use crate::user_files::canonical;

/// A job's datasets, as its parameters list them.
#[derive(Clone, Debug, Default)]
pub struct JobDatasets {
    sent: Vec<String>,
    in_place: BTreeMap<String, String>,
    /// The datasets that all jobs of a submission share, whether uploaded or used in place. A setup command gets only
    /// these.
    shared: Vec<String>,
}

impl JobDatasets {
    /// Resolves the datasets that all jobs of a submission share. Fails in the same cases as [`JobDatasets::with`].
    pub fn shared(paths: &[PathBuf]) -> io::Result<JobDatasets> {
        let found = JobDatasets::default().with(paths)?;
        Ok(JobDatasets { shared: found.sent.iter().chain(found.in_place.keys()).cloned().collect(), ..found })
    }

    /// Adds the datasets at `paths`. The error names a path that is missing or cannot be a dataset.
    pub fn with(self, paths: &[PathBuf]) -> io::Result<JobDatasets> {
        self.with_paths_in(Path::new(""), &TreePath::default(), paths)
    }

    /// Like [`JobDatasets::with`], for paths that are relative to `base` locally, and to `top` in the job's directory.
    pub(crate) fn with_paths_in(mut self, base: &Path, top: &TreePath, paths: &[PathBuf]) -> io::Result<JobDatasets> {
        for typed in paths {
            let path = &base.join(typed);
            let wrong = |expected: &str| with_path(path)(refused(format!("expected {expected}")));
            if is_dash(path)
                || !path.metadata().map(|found| found.is_file() || found.is_dir()).map_err(with_path(path))?
            {
                return Err(wrong("a file or a directory"));
            }
            if typed.is_absolute() {
                let plain = PathBuf::from_iter(path.components());
                let text = plain.to_str().ok_or_else(|| wrong("a path in UTF-8"))?;
                self.in_place.insert(text.to_owned(), version_of(path, &|_| true).map_err(with_path(path))?);
                continue;
            }
            let name = name_of(typed, path, InputNaming::AsTyped)?;
            if name.is_empty() {
                return Err(wrong("a path inside the current directory, because a dataset is read-only"));
            }
            // A dataset is read where the worker caches it, so a log that is sent beside it would not be found.
            if sqlite::logs_of(&canonical(path)).next().is_some() {
                return Err(wrong("a database without commits in its log; close it, or send it with --input"));
            }
            self.sent.push(listing::escape(&top.join(&name)));
        }
        Ok(self)
    }

    /// A text that changes when a dataset's name or an in-place dataset's version does. Empty if there are no datasets.
    pub fn fingerprint(&self) -> String {
        let in_place = self.in_place.iter().map(|(path, version)| format!(" {path}={}", Json::string(version)));
        self.sent.iter().map(|name| format!(" {name}")).chain(in_place).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.sent.is_empty() && self.in_place.is_empty()
    }

    /// Lists the datasets in a command's spec, and the shared ones in its setup.
    pub(crate) fn add_to_spec(&self, spec: &mut CommandSpec) {
        if !self.sent.is_empty() {
            spec.datasets.clone_from(&self.sent);
        }
        if !self.in_place.is_empty() {
            spec.datasets_in_place.clone_from(&self.in_place);
        }
        if let Some(setup) = &mut spec.setup {
            setup.datasets = Some(self.shared.clone());
        }
    }
}
