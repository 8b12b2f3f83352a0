//! The job options `CHECKPOINT` (the state that a command saves for its next attempt) and `STOP_WITHIN_MS` (its grace
//! period after SIGTERM), and the names under which checkpoints are stored.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::declaration::declare::codec;
use crate::declaration::schema::Schema;
use crate::{JobId, JobOptions};

/// The metadata file in a saved checkpoint, for the next worker. It is not one of the job's own files.
pub const NOTES_FILE: &str = ".mutirao-checkpoint";

/// The file beside a job's directory that has the job's standard output so far. A checkpoint carries it.
pub const PRINTED_FILE: &str = ".mutirao-stdout";

/// The maximum size of [`NOTES_FILE`].
pub const MAX_NOTES_BYTES: u64 = 32 << 20;

/// The content of [`NOTES_FILE`]: what a checkpoint's tree of files cannot express. Paths are escaped as in a listing.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub struct CheckpointNotes {
    /// The paths that the job names as its checkpoint. Empty if the checkpoint has nothing but those.
    pub paths: Vec<String>,
    /// The entries that the job has deleted.
    pub deleted: BTreeSet<String>,
    /// The inputs that the job has replaced with new files or directories, instead of writing into them.
    pub replaced: BTreeSet<String>,
    /// The symlinks that a tree cannot hold, each with its target.
    pub links: BTreeMap<String, LinkTarget>,
    /// A digest of each input that the job has changed or deleted, as the job was given it.
    pub inputs: BTreeMap<String, String>,
    pub unkept: UnsavedOutput,
    /// If the checkpoint may be incomplete, a random id of the worker process that made it. Only that process resumes
    /// from it; any other starts from scratch.
    pub only_for: Option<String>,
}

/// The target of a symlink in [`CheckpointNotes`].
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum LinkTarget {
    /// This very text.
    Text(String),
    /// The absolute path of this entry of the job's directory, which is elsewhere in each attempt.
    Own(String),
}

/// The folder prefix for a checkpoint copied from a replaced job into the file set of its replacement. That set is
/// never shared with other jobs.
pub const INHERITED: &str = "inherited_checkpoint-";

/// The key in a result that lists the checkpoint paths that the command never created.
pub const NEVER_SEEN: &str = "CHECKPOINTS_NOT_SEEN";

/// What a job had written that its checkpoint lacks, because an earlier release has saved it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub struct UnsavedOutput {
    pub stdout: bool,
    /// Paths relative to the job's directory.
    #[serde(skip_serializing)]
    pub files: Vec<String>,
    /// Whether `files` was truncated.
    #[serde(skip_serializing)]
    pub has_more: bool,
}

/// The default grace period after SIGTERM for a command with a checkpoint.
const DEFAULT_STOP_WITHIN: Duration = Duration::from_secs(10);

/// The default of `--max-stop-within`.
pub const DEFAULT_MAX_STOP_WITHIN: Duration = Duration::from_secs(60);

/// The format that [`parse_path`] accepts, for error messages.
pub const PATH_FORM: &str = "a path inside the directory of the job, of at most 255 bytes and without `..`";

const INFIX: &str = "_checkpoint-";

/// Normalises a checkpoint path by removing `.` and redundant slashes. `None` if it does not match [`PATH_FORM`].
pub fn parse_path(text: &str) -> Option<String> {
    let parts = Vec::from_iter(text.split('/').filter(|part| !matches!(*part, "" | ".")));
    let is_plain = text.len() <= 255 && !text.contains(|ch: char| ch.is_control() || ch == '\\');
    (is_plain && !text.starts_with('/') && !parts.is_empty() && !parts.contains(&"..")).then(|| parts.join("/"))
}

/// The prefix that the folder names of all of a job's checkpoints share.
pub fn series_of(job: &JobId) -> String {
    format!("{job}{INFIX}")
}

/// The folder name of a checkpoint. Checkpoints are numbered per attempt.
pub fn folder_of(job: &JobId, attempt: u32, number: u32) -> String {
    format!("{job}{INFIX}{attempt}-{number}")
}

/// Splits a name from [`folder_of`] into the job's prefix and `(attempt, number)`. The newest checkpoint has the
/// highest pair.
pub fn rank_of(folder: &str) -> Option<(&str, (u32, u32))> {
    let (series, rank) = folder.split_at(folder.rfind(INFIX)? + INFIX.len());
    let (attempt, number) = rank.split_once('-')?;
    Some((series, (attempt.parse().ok()?, number.parse().ok()?)))
}

impl JobOptions {
    /// The job's grace period between SIGTERM and SIGKILL. `None` if it has neither `CHECKPOINT` nor `STOP_WITHIN_MS`.
    #[doc(hidden)]
    #[inline]
    pub fn stop_grace_period(&self) -> Option<Duration> {
        self.stop_within.or(self.checkpoint.as_ref().map(|_| DEFAULT_STOP_WITHIN))
    }
}

codec! {
    /// The path of a checkpoint.
    CheckpointPath for Option<String> {
        schema(Schema::Optional(&Schema::Text("^[^/].{0,254}$", "state.pt")))
        read(parts, key) { parts.maybe_text(key, PATH_FORM, |text| parse_path(&text)) }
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
