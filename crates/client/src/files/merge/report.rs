//! Collects the ways in which a merge differs from a local loop, and words them for the user.

use std::collections::BTreeSet;
use std::path::PathBuf;

use mutirao_files::project::{CONFLICTS, PARENT};
use mutirao_os::PROGRAM;
use mutirao_sorted::SortedMap;

use crate::files::{Report, some_of};

/// A way in which the result differs from that of a local loop. From [`Difference::InGit`] on, it keeps a job from being
/// merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Difference {
    Trashed,
    EarlierResult,
    OfFailedJob,
    InEnvironment,
    GitIndex,
    DirectoryMode,
    HardLink,
    /// It lists the ids of jobs instead of paths.
    DeletionsUnknown,
    MaybeCumulative,
    InGit,
    InParent,
    Protected,
    Blocked,
    NotSent,
    Changed,
    Cumulative,
    Conflict,
}

impl Difference {
    pub(super) fn is_obstacle(self) -> bool {
        self >= Difference::InGit
    }

    fn describe(self, names: &str, batch: &str) -> String {
        let fetch = format!("`{PROGRAM} batch results {batch} --output-dir DIR` saves all files of the jobs");
        let undo = format!("`{PROGRAM} batch undo {batch}` brings them back");
        let own_file = format!(
            "Give each job its own file, such as log.{{#}}, or print the text and redirect the output of `{PROGRAM} each`"
        );
        match self {
            Difference::Trashed => format!("the jobs deleted {names}; for 30 days, {undo}"),
            Difference::EarlierResult => format!("the jobs replaced {names}, which another run had saved; {undo}"),
            Difference::OfFailedJob => format!("the changes of failed jobs to {names} were not merged; {fetch}"),
            Difference::InEnvironment => format!(
                "changes to {names} were not merged, because an environment works only where it was installed. To \
                 stop sending it, list it in .mutiraoignore"
            ),
            Difference::GitIndex => {
                format!("{names} is never merged, so what the jobs have staged with Git is not staged here")
            }
            Difference::DirectoryMode => {
                format!("the jobs set the permissions of the directories {names}, which are not merged")
            }
            Difference::HardLink => format!("the other hard links to {names} keep the old contents"),
            Difference::DeletionsUnknown => format!(
                "any files that the jobs {names} deleted or renamed are still here: their worker is too old to report them"
            ),
            Difference::MaybeCumulative => format!(
                "several jobs wrote the same contents to {names}. If each of them appends or counts there, a loop \
                 would give another result. {own_file}"
            ),
            Difference::InGit => format!("changes to .git are never merged: {names}; {fetch}"),
            Difference::InParent => format!(
                "jobs wrote {names}, outside their directory. Those files are in {CONFLICTS}/JOB_ID/{PARENT}. Run the \
                 command from the parent directory, as in 'cd code && ...'"
            ),
            Difference::Protected => {
                format!("jobs changed {names}, which you may not write to; `chmod u+w` lifts that protection")
            }
            Difference::Blocked => format!("a link, a directory or another file is in the way of {names}"),
            Difference::NotSent => format!(
                "jobs wrote or deleted {names}, where you have files that they did not get. Move those away, or send \
                 them with --input"
            ),
            Difference::Changed => {
                format!("jobs changed {names}, which you or another run have changed since they were sent")
            }
            Difference::Cumulative => format!(
                "several jobs appended to or counted in {names}, each without seeing the others. The first is applied. {own_file}"
            ),
            Difference::Conflict => {
                format!("several jobs made conflicting changes to {names}. The first is applied. {own_file}")
            }
        }
    }
}

/// The differences of one command, each with the paths that it affects.
#[derive(Default)]
pub(super) struct Differences {
    paths: SortedMap<Difference, BTreeSet<PathBuf>>,
    /// How many successful jobs were not merged.
    pub rejected: usize,
}

impl Differences {
    pub(super) fn add(&mut self, difference: Difference, path: PathBuf) {
        self.paths.entry(difference).or_default().insert(path);
    }

    /// `batch` is the name of the run's batch.
    pub(super) fn report(&self, batch: &str) -> Report {
        let mut report = Report::default();
        for (difference, paths) in self.paths.iter() {
            let list = match difference {
                Difference::MaybeCumulative => &mut report.warnings,
                _ if difference.is_obstacle() => &mut report.errors,
                _ => &mut report.notes,
            };
            list.push(difference.describe(&some_of(paths), batch));
        }
        if self.rejected > 0 {
            report.errors.push(format!(
                "{} of the successful jobs could not be merged, so none of their changes were applied. Their files are \
                 in {CONFLICTS}/JOB_ID",
                self.rejected
            ));
        }
        report
    }
}
