//! The datasets of jobs. One with a relative path travels among the inputs. One with an absolute path stays in place,
//! and the job has only its version.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use mutirao_files::local::at;
use mutirao_files::{Name, listing, refused};
use mutirao_os::version_of;
use mutirao_wire::Json;
use mutirao_wire::command::CommandSpec;

use super::inputs::{Naming, name_of};
use super::is_dash;

/// What the parameters of a job say about its datasets.
#[derive(Clone, Debug, Default)]
pub struct Datasets {
    sent: Vec<String>,
    in_place: BTreeMap<String, String>,
    /// Those of both kinds that all jobs of the run have. Only these count for a setup.
    shared: Vec<String>,
}

impl Datasets {
    /// The datasets of all jobs of a run. It fails like [`Datasets::with`].
    pub fn shared(paths: &[PathBuf]) -> io::Result<Datasets> {
        let found = Datasets::default().with(paths)?;
        Ok(Datasets { shared: found.sent.iter().chain(found.in_place.keys()).cloned().collect(), ..found })
    }

    /// These and the datasets at some more paths. The error names a path that is missing or cannot be one.
    pub fn with(self, paths: &[PathBuf]) -> io::Result<Datasets> {
        self.with_those_in(Path::new(""), &Name::default(), paths)
    }

    /// Like [`Datasets::with`], for paths that begin at `base` here, and at `top` in the directory of a job.
    pub(crate) fn with_those_in(mut self, base: &Path, top: &Name, paths: &[PathBuf]) -> io::Result<Datasets> {
        for typed in paths {
            let path = &base.join(typed);
            let wrong = |expected: &str| at(path)(refused(format!("expected {expected}")));
            if is_dash(path) || !path.metadata().map(|found| found.is_file() || found.is_dir()).map_err(at(path))? {
                return Err(wrong("a file or a directory"));
            }
            if typed.is_absolute() {
                let plain = PathBuf::from_iter(path.components());
                let text = plain.to_str().ok_or_else(|| wrong("a path in UTF-8"))?;
                self.in_place.insert(text.to_owned(), version_of(path, &|_| true).map_err(at(path))?);
                continue;
            }
            let name = name_of(typed, path, Naming::AsTyped)?;
            if name.is_empty() {
                return Err(wrong("something inside the current directory, because jobs write in theirs"));
            }
            self.sent.push(listing::escape(&top.join(&name)));
        }
        Ok(self)
    }

    /// A text that changes when their names do, or one that stays in place. It is empty if there are none.
    pub fn spelled(&self) -> String {
        let in_place = self.in_place.iter().map(|(path, version)| format!(" {path}={}", Json::string(version)));
        self.sent.iter().map(|name| format!(" {name}")).chain(in_place).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.sent.is_empty() && self.in_place.is_empty()
    }

    /// Names them in a command, and the shared ones in its setup.
    pub(crate) fn name_in(&self, spec: &mut CommandSpec) {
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
