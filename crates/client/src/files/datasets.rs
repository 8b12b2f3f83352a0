//! The datasets of jobs. One with a relative path travels among the inputs. One with an absolute path stays in place,
//! and the job has only its version.

use std::io;
use std::path::{Path, PathBuf};

use mutirao_files::local::at;
use mutirao_files::{Name, listing, refused};
use mutirao_os::version_of;
use mutirao_wire::datasets::{IN_PLACE, NEED, SENT, may_be_in};
use mutirao_wire::{JobOptions, Json, MAX_JSON_BYTES, Submit, is_shell};
use serde_json::{Map, Value};

use super::inputs::{Naming, name_of};
use super::is_dash;

/// What the parameters of a job say about its datasets.
#[derive(Clone, Debug, Default)]
pub struct Datasets {
    sent: Vec<String>,
    in_place: Map<String, Value>,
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
                self.in_place.insert(text.to_owned(), version_of(path, &|_| true).map_err(at(path))?.into());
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
        let in_place = self.in_place.iter().map(|(path, version)| format!(" {path}={version}"));
        self.sent.iter().map(|name| format!(" {name}")).chain(in_place).collect()
    }

    /// Adds their members to the parameters of a command.
    pub(crate) fn name_in(&self, params: &mut Value) {
        if !self.sent.is_empty() {
            params[SENT] = self.sent.clone().into();
        }
        if !self.in_place.is_empty() {
            params[IN_PLACE] = self.in_place.clone().into();
        }
    }

    /// Gives them to a job. Fails if that is no command, or has no room for them.
    pub fn add_to(&self, submit: &mut Submit, options: &mut JobOptions) -> Result<(), String> {
        if self.sent.is_empty() && self.in_place.is_empty() {
            return Ok(());
        }
        let mut params = submit.params.value();
        if !is_shell(&submit.service, &submit.method) || !params.is_object() {
            return Err("--dataset is only for the commands of shell.run; other jobs take --input".to_owned());
        }
        self.name_in(&mut params);
        if params["setup"].is_object() {
            params["setup"]["datasets"] = self.shared.clone().into();
        }
        options.needs = options.needs.with_name(NEED).ok_or("--dataset leaves no room for so many --needs")?;
        submit.params = Json::of(&params);
        match submit.params.as_str().len() {
            ..=MAX_JSON_BYTES => Ok(()),
            length => Err(format!("PARAMS with --dataset is {length} bytes; expected at most {MAX_JSON_BYTES}")),
        }
    }
}

/// A job without the versions of its datasets, and these. For an update they are files, and no part of the command.
pub(crate) fn split_versions(submit: &Submit) -> Option<(Submit, String)> {
    let mut params = may_be_in(&submit.params).then(|| submit.params.value())?;
    let members = params.as_object_mut()?;
    // The files of a bundle are among the inputs, so its digest adds nothing.
    let bundle = members.remove(mutirao_wire::conda::MEMBER);
    let versions = members.remove(IN_PLACE).or(bundle.and(Some(Value::Null)))?;
    Some((Submit { params: Json::of(&params), ..submit.clone() }, versions.to_string()))
}
