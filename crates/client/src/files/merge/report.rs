//! Tells the user how the merged result differs from that of a *local loop*: a shell loop that would run the same
//! commands one after another in the current directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use mutirao_files::project::{CONFLICTS_DIR, PARENT};
use mutirao_os::PROGRAM;
use mutirao_wire::shell::shell_word;
use mutirao_wire::text::printable;

use crate::files::outputs::unknown_replacement;
use crate::files::{MAX_NAMED, SaveReport, format_paths};

/// A way in which a merge differs from running the commands in a local loop. Variants from [`MergeDifference::InGit`]
/// onwards prevent the job from being merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MergeDifference {
    Trashed,
    EarlierResult,
    FromFailedJob,
    InEnvironment,
    GitIndex,
    DirectoryMode,
    GuestMode,
    HardLink,
    /// The stored result does not say what the job has deleted. This variant lists job ids instead of paths.
    DeletionsUnknown,
    MaybeCumulative,
    InGit,
    GuestsIgnoreFile,
    InParent,
    LinkOutside,
    ReplacementUnknown,
    Protected,
    DatabaseInUse,
    Blocked,
    NotSent,
    Changed,
    SameFirstLine,
    Cumulative,
    Conflict,
}

impl MergeDifference {
    pub(super) fn is_obstacle(self) -> bool {
        self >= MergeDifference::InGit
    }

    fn describe(self, paths: &BTreeSet<PathBuf>, batch: &str) -> String {
        let names = &format_paths(paths);
        let fetch = format!("`{PROGRAM} batch results {batch} --output-dir DIR` saves all files of the jobs");
        let undo = format!("`{PROGRAM} batch undo {batch}` brings them back");
        let own_file = format!(
            "Give each job its own file, such as log.{{#}}, or print the text and redirect the output of `{PROGRAM} each`"
        );
        let discard = || {
            let options = paths.iter().take(MAX_NAMED).map(|path| format!(" --discard {}", pattern_for(path)));
            let options = String::from_iter(options);
            format!("If you do not need those files, repeat the command with{options}, which reruns no job")
        };
        match self {
            MergeDifference::Trashed => format!("the jobs deleted {names}; for 30 days, {undo}"),
            MergeDifference::EarlierResult => format!("the jobs replaced {names}, which another run had saved; {undo}"),
            MergeDifference::FromFailedJob => format!("the changes of failed jobs to {names} were not merged; {fetch}"),
            MergeDifference::InEnvironment => format!(
                "changes to {names} were not merged, because a software environment works only where it was \
                 installed. To stop sending it, list it in .mutiraoignore"
            ),
            MergeDifference::GitIndex => {
                format!("{names} is never merged, so what the jobs have staged with Git is not staged here")
            }
            MergeDifference::DirectoryMode => {
                format!(
                    "the jobs opened the directories {names} to others, or closed them to you; those permissions are not merged"
                )
            }
            MergeDifference::GuestMode => {
                format!(
                    "jobs at a neighbour tried to give more people access to {names}; those permissions are not merged"
                )
            }
            MergeDifference::HardLink => {
                format!("jobs changed {names}, but the other hard links to those files keep the old contents")
            }
            MergeDifference::DeletionsUnknown => format!(
                "the jobs {names} ran on a worker that did not report deletions, so any files that \
                 they deleted or renamed are still in your directory"
            ),
            MergeDifference::MaybeCumulative => format!(
                "several jobs wrote the same contents to {names}. If each job appends or increments a counter, \
                 only one job's change was kept. {own_file}"
            ),
            MergeDifference::InGit => format!("changes to .git are never merged: {names}; {fetch}"),
            MergeDifference::GuestsIgnoreFile => {
                format!("a job at a neighbour may not change {names}, which decides what neighbours get")
            }
            MergeDifference::InParent => format!(
                "jobs wrote {names}, outside their directory. Those files are in {CONFLICTS_DIR}/JOB_ID/{PARENT}. To merge \
                 them, name a directory that contains them with --project=DIR"
            ),
            MergeDifference::LinkOutside => format!(
                "jobs created the symbolic links {names} behind another link, where their `..` would lead somewhere else \
                 than it did for the job. Have the jobs make copies instead"
            ),
            MergeDifference::ReplacementUnknown => unknown_replacement(names),
            MergeDifference::Protected => {
                format!("jobs changed {names}, which you cannot write to; run `chmod u+w` to allow that")
            }
            MergeDifference::DatabaseInUse => format!(
                "jobs changed the SQLite database {names}, which a program here has open, so that its commits would be \
                 lost. Close the database there, and run the jobs again"
            ),
            MergeDifference::Blocked => {
                format!("a link, a directory or another file is in the way of {names}; move it away")
            }
            MergeDifference::NotSent => format!(
                "jobs wrote or deleted {names}, but your files with those names were not inputs. Move yours \
                 away, or send \
                 them with --input"
            ),
            MergeDifference::Changed => {
                format!("jobs changed {names}, which you or another run have changed since they were sent")
            }
            MergeDifference::SameFirstLine => format!("several jobs {}. {}", same_first_line(names), discard()),
            MergeDifference::Cumulative => format!(
                "several jobs appended to or updated a counter in {names}, each in its own copy. Only the first \
                 change is applied. {own_file}. {}",
                discard()
            ),
            MergeDifference::Conflict => {
                format!(
                    "several jobs made conflicting changes to {names}. Only the first change is applied. {own_file}. {}",
                    discard()
                )
            }
        }
    }
}

/// What jobs or calls with a [`MergeDifference::SameFirstLine`] have done, and the remedy.
fn same_first_line(names: &str) -> String {
    format!(
        "appended to {names}, which was new or empty, and began with the same line, which may be a header. Only the \
         first change is applied. Give the file its first line before the run"
    )
}

/// A pattern that matches only this relative path, as a word for a shell.
fn pattern_for(path: &Path) -> String {
    let mut pattern = String::new();
    for part in path.iter().map(|part| part.to_string_lossy()) {
        pattern.extend((!pattern.is_empty()).then_some('/'));
        for ch in part.chars() {
            pattern.extend(r"\*?[]{}!#".contains(ch).then_some('\\'));
            pattern.push(ch);
        }
    }
    shell_word(&printable(&pattern))
}

/// The differences of one command, each with the paths that it affects.
#[derive(Default)]
pub(super) struct MergeDifferences {
    paths: BTreeMap<MergeDifference, BTreeSet<PathBuf>>,
    /// How many successful jobs were not merged.
    pub rejected: usize,
    /// Whether any of them has returned files, which are then in [`CONFLICTS_DIR`].
    pub has_kept_files: bool,
}

impl MergeDifferences {
    pub(super) fn add(&mut self, difference: MergeDifference, path: PathBuf) {
        self.paths.entry(difference).or_default().insert(path);
    }

    pub(super) fn has_conflicts(&self) -> bool {
        self.paths.keys().any(|difference| *difference >= MergeDifference::SameFirstLine)
    }

    /// Like [`MergeDifferences::report`], for one call of a program, which has neither placeholders nor `--discard`.
    pub(super) fn report_of_call(mut self, batch: &str) -> SaveReport {
        self.rejected = 0;
        let mut take = |difference| self.paths.remove(&difference).unwrap_or_default();
        let repeated = take(MergeDifference::MaybeCumulative);
        let headed = take(MergeDifference::SameFirstLine);
        let common = &take(MergeDifference::Cumulative) | &take(MergeDifference::Conflict);
        let advice = "Give each call its own file, or return the data";
        let mut report = self.report(batch);
        if !common.is_empty() {
            let names = format_paths(common);
            report.errors.push(format!(
                "several calls made conflicting changes to {names}, each in its own copy. Only the first change is \
                 applied. {advice}"
            ));
        }
        if !headed.is_empty() {
            report.errors.push(format!("several calls {}", same_first_line(&format_paths(headed))));
        }
        if !repeated.is_empty() {
            let names = format_paths(repeated);
            report.warnings.push(format!(
                "several calls wrote the same contents to {names}. If each appends or increments a counter, only one \
                 call's change was kept. {advice}"
            ));
        }
        report
    }

    /// Builds the messages for the user. `batch` is the name of the run's batch.
    pub(super) fn report(&self, batch: &str) -> SaveReport {
        let mut report = SaveReport::default();
        for (difference, paths) in self.paths.iter() {
            let list = match difference {
                MergeDifference::MaybeCumulative => &mut report.warnings,
                _ if difference.is_obstacle() => &mut report.errors,
                _ => &mut report.notes,
            };
            list.push(difference.describe(paths, batch));
        }
        if self.rejected > 0 {
            let mut text = format!(
                "{} of the successful jobs could not be merged, so none of their changes were applied",
                self.rejected
            );
            if self.has_kept_files {
                text += &format!(". Their files are in {CONFLICTS_DIR}/JOB_ID");
            }
            report.errors.push(text);
        }
        report
    }
}
