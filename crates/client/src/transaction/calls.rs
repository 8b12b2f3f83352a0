//! A [`Transaction`] for the calls of a relayed program. The program may change its files between two calls, so each is
//! merged against the [`Snapshot`] of the project that it got.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use mutirao_wire::batch::digest;
use mutirao_wire::{BatchName, JobId};

use super::{RunFiles, Transaction};
use crate::engine::saving::save_directory;
use crate::files::SaveReport;
use crate::files::inputs::InputFiles;
use crate::files::merge::{JobToMerge, OutputMerge};
use crate::files::outputs::JobOutputs;
use crate::files::places::{name_outside, place_of};
use crate::project::Project;
use crate::user_files::UserFiles;

/// The versions of the project's files that some calls have got, and what those calls have changed.
pub(crate) struct Snapshot(OutputMerge);

impl Transaction {
    /// Begins the run of a program whose calls are merged into `project`, except for the `discards`.
    pub(crate) fn of_calls(
        project: &Project,
        batch: Option<&BatchName>,
        discards: Vec<String>,
        is_update: bool,
    ) -> Transaction {
        let Transaction { run, mut saved, .. } = Transaction::open(RunFiles {
            batch: batch.cloned(),
            project: Some(project.clone()),
            destinations: vec![PathBuf::from(".")],
            command: digest([batch.map_or("", BatchName::as_str)]),
            merges: true,
            discards,
            is_update,
            ..RunFiles::default()
        });
        saved.files = UserFiles::for_new_run(batch);
        saved.files.set_project();
        saved.sends_outputs = true;
        Transaction { run: Arc::clone(&run), saved, expects_files: true, ..Transaction::default() }
    }

    /// Removes from the project's `files` what the next calls must not get, and remembers the rest.
    pub(crate) fn snapshot(&self, files: &mut InputFiles) -> Snapshot {
        files.exclude_saved_outputs(&self.saved);
        Snapshot(OutputMerge::of_calls(files, &self.run.discards))
    }

    /// Merges a call that has got this snapshot. The report has errors if nothing was merged.
    pub(crate) fn apply_call(
        &self,
        Snapshot(merge): &Snapshot,
        id: &JobId,
        is_ok: bool,
        outputs: &JobOutputs,
    ) -> io::Result<SaveReport> {
        let saved = &self.saved.for_job(id);
        let outcome = merge.apply(&JobToMerge { id, is_ok, line: "", outputs }, saved);
        let mut report = merge.take_report(self.run.batch.as_ref().map_or("", BatchName::as_str));
        outcome?;
        report.notes.extend(saved.take_guest_warning());
        Ok(report)
    }

    /// Saves what a call has written in these directories outside the project.
    pub(crate) fn save_outside(&self, directories: &[PathBuf], id: &JobId, outputs: &JobOutputs) -> io::Result<()> {
        let saved = &self.saved.for_job(id);
        for (name, path) in directories.iter().filter_map(|path| name_outside(path).zip(place_of(path))) {
            if outputs.tree()?.descendants(&name).next().is_some() {
                save_directory(outputs, &name, &path, saved)?;
            }
        }
        Ok(())
    }
}
