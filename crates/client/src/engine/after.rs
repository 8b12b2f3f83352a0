//! Accounts for what the user has edited since a job's dependencies ran, which their master cannot know. An edit to one
//! of their outputs reaches the job. An edit to a file that they name as an input makes their results outdated.

use std::cell::{LazyCell, OnceCell};
use std::collections::HashSet;
use std::path::PathBuf;

use mutirao_files::after::version_mark;
use mutirao_files::local::hash_file;
use mutirao_os::FileStamp;
use mutirao_wire::After;
use mutirao_wire::batch::BatchQuery;

use super::Error;
use super::changes::{NamedInput, last_run, named_inputs};
use crate::batches::{BatchSummary, JobIdentity};
use crate::connection::Connection;
use crate::files::inputs::InputFiles;
use crate::files::user_edits::SavedVersions;
use crate::user_files::canonical;

/// Finds the fetched outputs that the user has edited, for the jobs of one run.
#[derive(Default)]
pub(super) struct EditedOutputs {
    /// The saved versions, and the marks of the shared inputs.
    known: OnceCell<(SavedVersions, Vec<String>)>,
}

impl EditedOutputs {
    /// The value of [`After::edited`] for a job with these inputs.
    pub(super) fn among(&self, shared: Option<&InputFiles>, own: Option<&InputFiles>) -> Vec<String> {
        let (saved, in_shared) = self.known.get_or_init(|| {
            let saved = SavedVersions::read();
            let marks = shared.into_iter().flat_map(|inputs| saved.edited_in(inputs, last_run)).collect();
            (saved, marks)
        });
        let in_own = own.into_iter().flat_map(|inputs| saved.edited_in(inputs, last_run));
        let forwarded =
            shared.into_iter().flat_map(|inputs| &inputs.edited_by_run).map(|name| version_mark(name, None));
        in_own.chain(in_shared.iter().cloned()).chain(forwarded).collect()
    }
}

/// Fails if the last update of a batch in `after` named a file that the user has edited since.
pub(super) fn check_inputs(master: &Connection, after: &After) -> Result<(), Error> {
    let recorded = Vec::from_iter(after.names.iter().map(|batch| (batch, named_inputs(batch))));
    let saved = LazyCell::new(SavedVersions::read);
    for (batch, inputs) in &recorded {
        let is_edited = |(path, input): &(&String, &NamedInput)| {
            let path = PathBuf::from(path);
            let is_untouched = |stamp: FileStamp| {
                (stamp.size, Some(stamp.modified_nanoseconds())) == (input.content.size, input.modified)
            };
            if FileStamp::at(&path).is_ok_and(is_untouched) || !path.is_file() {
                return false;
            }
            let Ok((content, _)) = hash_file(&path) else { return false };
            // Batches that ran with different versions of one file are being compared.
            let mut versions = recorded.iter().filter_map(|(_, inputs)| inputs.get(path.to_str()?));
            versions.all(|it| it.content != content) && !saved.has(&canonical(&path))
        };
        let edited = Vec::from_iter(inputs.iter().filter(is_edited));
        if edited.is_empty() {
            continue;
        }
        // The record may be of another master's batch, and a retry may have brought the edit to the jobs.
        let summary = BatchSummary::fetch(master, Some(batch))?;
        let jobs = summary.jobs(&BatchQuery::first_page(batch))?;
        let digests: Option<HashSet<_>> = jobs.iter().map(|(_, job)| Some(JobIdentity::from_job(job)?.files)).collect();
        let digests = digests.unwrap_or_default();
        if let Some((path, _)) = edited.iter().find(|(_, input)| digests.contains(&input.job_files)) {
            return Err(Error::InputEdited((*batch).clone(), path.into()));
        }
    }
    Ok(())
}
