//! Tells whether something has changed that an observed job has [used](crate::batches::uses), for a job whose changes
//! are in the user's files. Its master may have forgotten such a job, or have it in another batch, so the log of edits has
//! everything that the comparison needs.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;

use mutirao_files::TreePath;
use mutirao_files::listing::{escape, unescape};
use mutirao_wire::changed_paths::{ChangedPaths, Fingerprints};
use mutirao_wire::observation::{Observation, PathUse, Version};

use super::edit_log::{EditJob, EditLog, EditRun};
use super::history::EditHistory;
use crate::batches::uses::OwnEdits;
use crate::batches::uses::inside::{DIRECTORY, SentFiles, changed_inputs, fingerprint};
use crate::batches::uses::outside::OutsideFiles;
use crate::files::inputs::InputFiles;
use crate::user_files::canonical;

#[derive(Default)]
pub(super) struct EditUses {
    pub own_edits: OwnEdits,
    /// For the id of each job, a path outside its directory that had changed when this command started.
    outside: HashMap<String, String>,
    shared: SentFiles,
    /// For the id of each earlier run, how its shared inputs differ from the current ones.
    changes: HashMap<String, ChangedPaths>,
}

/// Drops the files that a job has written in its directory, because its [edits](EditJob::edits) say what became of them.
pub(super) fn without_outputs(mut report: Observation) -> Observation {
    report.inside.retain(|_, used| !used.is_output() || used.names.is_some());
    report
}

/// Whether a job would have left the same files, whatever it had found in their place.
pub(super) fn only_overwrites(report: &Observation) -> bool {
    let is_edit = |used: &PathUse| used.read || used.appended || used.after.as_ref().is_some_and(Version::is_missing);
    !report.is_incomplete && !report.inside.values().any(|used| used.is_output() && is_edit(used))
}

impl EditUses {
    pub(super) fn of(log: &EditLog) -> EditUses {
        let mut own_edits = OwnEdits::new();
        let cwd = canonical(Path::new("."));
        for edit in log.jobs.values().flat_map(EditJob::edits) {
            let Some(name) = edit.path.strip_prefix(&cwd).ok().and_then(TreePath::from_path) else { continue };
            own_edits.entry(escape(&name)).or_default().extend([edit.from, edit.to].map(fingerprint));
            // The log has no directories, which the job may have made or removed for this file.
            let above = std::iter::successors(Some(name.parent()), |dir| Some(dir.parent()));
            for dir in above.take_while(|dir| !dir.is_empty()) {
                own_edits.entry(escape(&dir)).or_default().extend([None, Some(DIRECTORY)]);
            }
        }
        let (ids, uses): (Vec<_>, Vec<_>) =
            log.jobs.values().filter_map(|it| Some((&it.id, it.uses.as_ref()?))).unzip();
        let changed = OutsideFiles::new(&Vec::from_iter(uses.iter().map(|it| &it.report)), &[]).changes(&uses);
        let outside = ids.into_iter().zip(changed).filter_map(|(id, path)| Some((id.clone(), path?))).collect();
        EditUses { own_edits, outside, ..EditUses::default() }
    }

    /// Sets the inputs that all jobs get now, and returns what a later run needs to know of them.
    pub(super) fn set_shared(&mut self, inputs: &InputFiles) -> Fingerprints {
        self.shared = SentFiles::of(inputs);
        self.changes.clear();
        self.shared.entries.clone()
    }

    /// The variables and some of the inputs that have changed for the `earlier` job of this `run`, as in a message. `own`
    /// are those that only the new job gets. `None` if the job was not observed.
    pub(super) fn changed_inside(
        &mut self,
        earlier: &EditJob,
        run: Option<&EditRun>,
        own: &SentFiles,
        history: &EditHistory,
    ) -> Option<BTreeSet<String>> {
        let run = run?;
        let report = &earlier.uses.as_ref()?.report;
        if report.is_incomplete {
            return None;
        }
        let is_own = |path: &str, [_, now]: [Option<u64>; 2]| {
            self.own_edits.get(path).is_some_and(|versions| versions.contains(&now))
                || unescape(path).is_some_and(|name| history.is_output(&name))
        };
        let in_own = own.changes_since(earlier.own_files.as_ref()?, is_own);
        let shared =
            self.changes.entry(run.id.clone()).or_insert_with(|| self.shared.changes_since(&run.files, is_own));
        let files = changed_inputs(Some(report), &[(&*shared, &self.shared), (&in_own, own)], &[]);
        Some(files.iter().map(|name| format!("{name:?}")).chain(history.changed_variables(run)).collect())
    }

    /// A changed path outside the job's directory, as in a message.
    pub(super) fn changed_outside(&self, earlier: &EditJob) -> Option<String> {
        self.outside.get(&earlier.id).map(|path| format!("{path:?}"))
    }
}
