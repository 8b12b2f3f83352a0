//! `CHECKPOINT` and `STOP_WITHIN_MS`: what a command keeps for its next attempt, and its time after SIGTERM.
//!
//! A master adds [`NEED`] to the needs of such a job. Workers say that they meet it in a field of its own, which earlier
//! releases ignore. So a master, a lender or a backup of such a release finds no worker for the job.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::declaration::declare::codec;
use crate::declaration::schema::Schema;
use crate::{JobId, JobOptions};

/// The name among the needs of a job with one of these options.
pub const NEED: &str = "mutirao-checkpoints";

/// The name that a job needs if its checkpoint has several paths.
pub const NEED_PATHS: &str = "mutirao-checkpoint-paths";

/// The file in a saved checkpoint with what the next worker must know about it. It is no file of the job.
pub const NOTES_FILE: &str = ".mutirao-checkpoint";

/// The series of the checkpoint that a job has from the one that it replaces. Such a job has a set of its own.
pub const INHERITED: &str = "inherited_checkpoint-";

/// The member of a result with the [`Unkept`] work of earlier attempts.
pub const INCOMPLETE: &str = "INCOMPLETE";

/// The member of a result with the paths of the checkpoint that have not appeared.
pub const NEVER_SEEN: &str = "CHECKPOINTS_NOT_SEEN";

/// What attempts have written outside their checkpoint, so that the next one does not have it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub struct Unkept {
    pub stdout: bool,
    pub stderr: bool,
    /// Paths in the directory of the job.
    pub files: Vec<String>,
    /// Whether there are more files than these.
    pub has_more: bool,
}

impl Unkept {
    /// Adds a path, as long as all of them leave enough room in a result.
    pub fn add(&mut self, path: String) {
        if self.files.contains(&path) {
            return;
        }
        if self.files.len() < 20 && self.files.concat().len() + path.len() <= 1024 {
            self.files.push(path);
        } else {
            self.has_more = true;
        }
    }
}

/// The field in the answer to `HELLO` with which a master says that it obeys them.
pub const MARK: &str = "CHECKPOINTS";

/// Their [`JobOptions::newer_option`].
pub const OPTIONS: &str = "--checkpoint or --stop-within";

/// The time after SIGTERM of a command that has a checkpoint and names none.
const DEFAULT_STOP_WITHIN: Duration = Duration::from_secs(10);

/// The default of `--max-stop-within`.
pub const DEFAULT_MAX_STOP_WITHIN: Duration = Duration::from_secs(60);

/// What [`parse_path`] accepts, for error messages.
pub const PATH: &str = "a path inside the directory of the job, of at most 255 bytes and without `..`";

const INFIX: &str = "_checkpoint-";

/// The path of a checkpoint without `.` and needless slashes. `None` if it is not [`PATH`].
pub fn parse_path(text: &str) -> Option<String> {
    let parts = Vec::from_iter(text.split('/').filter(|part| !matches!(*part, "" | ".")));
    let is_plain = text.len() <= 255 && !text.contains(|letter: char| letter.is_control() || letter == '\\');
    (is_plain && !text.starts_with('/') && !parts.is_empty() && !parts.contains(&"..")).then(|| parts.join("/"))
}

/// The prefix that the folder names of all of a job's checkpoints share.
pub fn series_of(job: &JobId) -> String {
    format!("{job}{INFIX}")
}

/// The folder of a checkpoint. Each attempt counts its own.
pub fn folder_of(job: &JobId, attempt: u32, number: u32) -> String {
    format!("{job}{INFIX}{attempt}-{number}")
}

/// The series of a folder from [`folder_of`], and its rank in it. The newest has the highest.
pub fn rank_of(folder: &str) -> Option<(&str, (u32, u32))> {
    let (series, rank) = folder.split_at(folder.rfind(INFIX)? + INFIX.len());
    let (attempt, number) = rank.split_once('-')?;
    Some((series, (attempt.parse().ok()?, number.parse().ok()?)))
}

impl JobOptions {
    /// The time between SIGTERM and SIGKILL that the job asks for. `None` if it has neither option.
    #[doc(hidden)]
    #[inline]
    pub fn time_after_term(&self) -> Option<Duration> {
        self.stop_within.or(self.checkpoint.as_ref().map(|_| DEFAULT_STOP_WITHIN))
    }
}

/// The longest time that a stop takes. With a checkpoint, SIGTERM may first wait as long for a write to end.
pub fn time_to_stop(after_term: Duration, has_checkpoint: bool) -> Duration {
    after_term.saturating_mul(if has_checkpoint { 2 } else { 1 })
}

codec! {
    /// The path of a checkpoint.
    Inside for Option<String> {
        schema(Schema::Optional(&Schema::Text("^[^/].{0,254}$", "state.pt")))
        read(parts, key) { parts.maybe(key, PATH, |text| parse_path(&text)) }
        write(path, key, object) { object.maybe(key, path.as_deref()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_stays_inside_the_directory_of_its_job() {
        assert_eq!(parse_path("./runs//last/").as_deref(), Some("runs/last"));
        for wrong in ["", ".", "/tmp/a", "../a", "a/../..", "a\n", "..\\a", &"a".repeat(256)] {
            assert_eq!(parse_path(wrong), None, "{wrong}");
        }
    }
}
