//! Saves the outputs that `submit` and `job show` name with `--output` and `--output-dir`.
//!
//! A command must write the file that is named, or `$OUTPUT`. Only a stream gets what it has printed instead. A service
//! chooses the names of its files itself, so its only file, or else its result, is saved under the one given name.

use std::path::{Path, PathBuf};
use std::{fs, io};

use mutirao_files::attached::{internal_output, internal_outputs};
use mutirao_files::local::with_path;
use mutirao_files::{TreeNode, TreePath};
use mutirao_wire::files::RESULT_FILE;
use mutirao_wire::observation::OBSERVED_FILE;
use mutirao_wire::{JobView, Stream};

use crate::command_result::stream_tail;
use crate::engine::naming::name_in_job;
use crate::engine::saving::{copy_result, left_behind_message, save_directory};
use crate::files::outputs::JobOutputs;
use crate::files::places::named_output;
use crate::files::saved::{OutputKind, SavedOutputs};
use crate::files::{is_dash, note, replace, warn};

/// The paths of `--output` and `--output-dir`.
#[derive(Clone, Copy, Default)]
pub struct NamedOutputs<'a> {
    pub files: &'a [PathBuf],
    pub dir: Option<&'a Path>,
}

impl NamedOutputs<'_> {
    pub fn is_empty(&self) -> bool {
        self.files.is_empty() && self.dir.is_none()
    }

    /// Creates the directories of the outputs. Before the job runs, that finds bad paths.
    pub(super) fn create_directories(&self, saved: &SavedOutputs) -> io::Result<()> {
        if let Some(path) = self.files.iter().find(|path| name_in_job(path).is_empty()) {
            return Err(with_path(path)(io::Error::other("expected the path of a file; --output-dir saves all files")));
        }
        let mut dirs = self.files.iter().filter_map(|path| path.parent()).chain(self.dir);
        dirs.try_for_each(|dir| saved.make_dir(dir).map_err(with_path(dir)))
    }

    /// Saves all files in the directory, if there is one.
    pub(super) fn save_directory(&self, outputs: &JobOutputs, saved: &SavedOutputs) -> io::Result<()> {
        let Some(dir) = self.dir else { return Ok(()) };
        self.create_directories(saved)?;
        let report = outputs.tree().ok().and_then(|tree| internal_output(tree, &outputs.result, OBSERVED_FILE));
        outputs.save_all(dir, &TreePath::default(), report.as_slice(), saved)
    }

    /// Saves the outputs of a successful job. Returns whether its result, or what it has printed, was saved in place of
    /// a file.
    pub(super) fn save(&self, job: &JobView, outputs: &JobOutputs, saved: &SavedOutputs) -> io::Result<bool> {
        if self.is_empty() {
            return Ok(false);
        }
        self.create_directories(saved)?;
        let tree = outputs.tree()?;
        let mut all = self.save_directory(outputs, saved);
        if let (Some(dir), Ok(())) = (self.dir, &all) {
            saved.settle(dir, OutputKind::Directory);
        }
        let mut found = Vec::new();
        let mut missing = Vec::new();
        for path in self.files {
            let name = named_output(outputs, tree, path, self.files.len() == 1);
            match name.as_ref().and_then(|name| Some((name, tree.get(name)?))) {
                Some((name, _)) if outputs.save_over_link(name, path, saved)? => {}
                Some((name, TreeNode::File(file))) => {
                    outputs.prepare_parents(name, path, saved)?;
                    saved.clear_path(path, fs::Metadata::is_file)?;
                    found.push((path.clone(), *file));
                }
                Some((name, _)) if !is_dash(path) => all = all.and(save_directory(outputs, name, path, saved)),
                _ => missing.push(path.as_path()),
            }
        }
        let all = all.and(outputs.save(found, saved));
        if missing.is_empty() {
            return all.map(|()| false);
        }
        self.save_substitute(&missing, job, outputs, saved).and_then(|took_result| all.map(|()| took_result))
    }

    /// Saves something else at a path for which the job has written no file, or fails. Returns whether that is its result.
    fn save_substitute(
        &self,
        missing: &[&Path],
        job: &JobView,
        outputs: &JobOutputs,
        saved: &SavedOutputs,
    ) -> io::Result<bool> {
        let tree = outputs.tree()?;
        let internal = internal_outputs(tree, &outputs.result);
        let own = Vec::from_iter(tree.files().filter(|(name, _)| !internal.contains(name)));
        let at_top = Vec::from_iter(own.iter().filter(|(name, _)| name.depth() == 1));
        let is_command = stream_tail(&outputs.result, Stream::Out).is_some();
        let path = match *missing {
            [path] if self.files.len() == 1 && at_top.len() <= 1 && (!is_command || is_stream(path)) => path,
            _ => {
                let paths = Vec::from_iter(missing.iter().map(|path| path.display().to_string())).join(", ");
                let names = Vec::from_iter(own.iter().take(10).map(|(name, _)| format!("{name:?}"))).join(", ");
                let detail = match (&own[..], is_command) {
                    ([], true) => "; to save what it prints, use `--output - > FILE`".to_owned(),
                    ([], false) => String::new(),
                    _ => format!(", only {names}"),
                };
                return Err(io::Error::other(format!("{paths}: the job wrote no such file{detail}")));
            }
        };
        let hint = own.first().map(|(name, _)| format!("; the job wrote {name:?}, which --output-dir saves"));
        // A guess must not replace the user's data, unless it is an earlier output of the batch that is being updated.
        let has_result = outputs.result.as_str() != "null";
        let has_content = !is_stream(path) && path.metadata().is_ok_and(|it| it.len() > 0);
        let is_updated = saved.is_updating(path) && (has_result || !at_top.is_empty());
        if has_content
            && !is_updated
            && (!own.is_empty() || !has_result || left_behind_message(outputs).is_some() || outputs.had_as_input(path))
        {
            let detail = format!("the job produced no such output; the file is unchanged{}", hint.unwrap_or_default());
            return Err(with_path(path)(io::Error::other(detail)));
        }
        if let [(name, file)] = at_top[..] {
            if !is_dash(path) {
                note(&format!(
                    "the job wrote no such file, so {} gets the job's only output file, {name:?}",
                    path.display()
                ));
            }
            return outputs.save(vec![(path.to_owned(), **file)], saved).map(|()| false);
        }
        if let (Some(hint), false) = (hint, is_dash(path)) {
            warn(&format!("the job wrote no file with the --output name, so {} gets its result{hint}", path.display()));
        }
        match outputs.internal_output(Stream::Out.as_str())?.or(outputs.internal_output(RESULT_FILE)?) {
            Some(file) => outputs.save(vec![(path.to_owned(), file)], saved)?,
            None => replace(path, job.job_id.as_str(), saved, |out| copy_result(outputs, out))?,
        }
        Ok(true)
    }
}

/// Whether the path is standard output, a pipe or a device. `/dev/stdout` counts even if it leads to a file.
fn is_stream(path: &Path) -> bool {
    let is_descriptor = path == Path::new("/dev/stdout") || path.starts_with("/dev/fd");
    is_dash(path) || is_descriptor || path.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir())
}
