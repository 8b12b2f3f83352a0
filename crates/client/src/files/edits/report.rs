//! The messages about the finished jobs that a repeated command keeps or refuses.

use std::collections::{BTreeSet, HashSet};
use std::path::PathBuf;
use std::time::Duration;

use mutirao_os::{PROGRAM, wall_clock};
use mutirao_wire::time::age_text;

use crate::engine::record::RESUME_WINDOW;
use crate::files::{SaveReport, format_paths};

/// Repeating a finished job might apply its edit twice, and keeping it might leave a stale result.
#[derive(Debug, thiserror::Error)]
#[error(
    "the jobs of the last run of this command have modified {}, {}. Running them again might apply an \
     edit twice, so {}. To start from the old files, type `{PROGRAM} batch undo {batch}` and repeat the command{}. To \
     run on the files as they are, add --again",
    format_paths(paths),
    cause.text(),
    if *cause == RefusalCause::Late { "no further job is started" } else { "nothing was started" },
    if *cause == RefusalCause::Edited { " with --again" } else { "" },
)]
pub struct RepeatRefusal {
    pub(super) batch: String,
    pub(super) paths: BTreeSet<PathBuf>,
    pub(super) cause: RefusalCause,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum RefusalCause {
    Edited,
    Old,
    CannotRestore,
    /// The input arrived after the project had been sent, so it is too late to restore anything.
    Late,
}

impl RefusalCause {
    fn text(self) -> &'static str {
        match self {
            RefusalCause::Edited => "which you have changed since",
            RefusalCause::Old => "more than 20 h ago, so those results may be outdated",
            RefusalCause::CannotRestore => "which may be outdated, and cannot be restored for these jobs alone",
            RefusalCause::Late => "which may be outdated",
        }
    }
}

/// What one command has done with the finished jobs of earlier runs.
#[derive(Default)]
pub(super) struct RepeatOutcome {
    /// The ids of the jobs that are kept.
    pub kept: HashSet<String>,
    /// When the oldest of them was saved, in Unix seconds.
    pub oldest: Option<u64>,
    /// The ids of the unfinished runs that this one continues.
    pub continued_runs: HashSet<String>,
}

impl RepeatOutcome {
    pub(super) fn report(&self, batch: &str) -> SaveReport {
        let mut report = SaveReport::default();
        let start_over = format!("type `{PROGRAM} batch undo {batch}` and repeat the command");
        if !self.kept.is_empty() {
            let age = Duration::from_secs(self.oldest.map_or(0, |time| wall_clock().as_secs().saturating_sub(time)));
            let is_continued = !self.continued_runs.is_empty();
            let since =
                if is_continued && age > RESUME_WINDOW { &format!(" (from {} ago)", age_text(age)) } else { "" };
            let advice = if is_continued { &format!(". To start over, {start_over}") } else { "" };
            report.notes.push(format!(
                "{} of the jobs were not run again, because their changes{since} are in your files already; --again \
                 runs them anyway{advice}",
                self.kept.len()
            ));
        }
        report
    }
}
