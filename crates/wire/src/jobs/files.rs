//! The names of job files, and how an assignment describes them to a worker. The `files` crate transfers the bytes.
//!
//! An *assignment* is the `JOB` message that gives an attempt to a worker. *Plain* files are transferred by name,
//! rather than by the hash of their content.
//!
//! A job refers to a file *set*. A set has the folder [`INPUTS`], and one output folder per attempt.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::declaration::declare::{Codec, FieldValue, PlainCodec, Sparse, codec, declare};
use crate::declaration::parts::FieldError;
use crate::{Attempt, JobId, JobOrder, JobView, MAX_LINE_BYTES, ServerId, SetName};

/// The folder that clients upload to.
pub const INPUTS: &str = "in";
/// The name of a set's folder, and of the file in it, that records who created the set. The record is stored as a file
/// so that it is encrypted and replicated with the set.
pub const OWNER: &str = "owner";
/// The name of the folder, and of the file in it, that keeps a set from being deleted while no job uses it.
pub const HOLD: &str = "hold";
/// The metadata file that lists a folder's executables, one per line.
pub const EXECUTABLES: &str = ".mutirao-executables";
/// The name suffix of a file set that only one job uses. Workers need not cache such a set.
pub const SINGLE_USE_SUFFIX: &str = "-once";
/// The name prefix of a file set with an app's inputs. The set holds a single archive, whose hash completes the name.
pub const APP_SET_PREFIX: &str = "mutirao-service-";
/// The input that a command reads as its standard input.
pub const STDIN_FILE: &str = "stdin";
/// The input file that holds a job's parameters when they are sent as a file instead of in `PARAMS`.
pub const PARAMS_FILE: &str = "params.json";
/// An empty marker input which says that [`PARAMS_FILE`] replaces `PARAMS`. It is not passed to the job.
pub const PARAMS_MARK: &str = ".mutirao-params";
/// The name of the output file of a service that has only one.
pub const OUTPUT_FILE: &str = "output";
/// The output file that replaces a `RESULT` that is too long for a line.
pub const RESULT_FILE: &str = "result.json";
/// The `RESULT` of a job whose real result is in `RESULT_FILE`.
pub const RESULT_IN_FILE: &str = r#"{"RESULT_FILE":"result.json"}"#;
/// The field in a command's result that lists created files that the worker cannot deliver, such as links.
pub const LEFT_BEHIND_FIELD: &str = "FILES_LEFT_BEHIND";
/// The output file that lists undeliverable files when the result cannot have `LEFT_BEHIND_FIELD`.
pub const LEFT_BEHIND_FILE: &str = "left-behind.txt";
/// The `RESULT` of a `PROGRESS` with which a worker reports that it is waiting for inputs, and will check with its
/// master before it starts the job.
pub const FETCHING: &str = r#"{"mutirao.fetching":true}"#;
/// Like `FETCHING`, while the worker installs an environment or runs a setup.
pub const PREPARING: &str = r#"{"mutirao.fetching":"setup"}"#;
/// The `RESULT` of a `PROGRESS` with which a worker reports that it is no longer waiting for inputs.
pub const FETCHED: &str = r#"{"mutirao.fetching":false}"#;
/// The maximum number of files uploaded individually to one folder. Each costs a request and a disk sync, so more files
/// should be sent as an archive.
pub const MAX_FILES: usize = 1000;
/// Maximum number of files and directories in the archives of one folder.
pub const MAX_TREE_ENTRIES: usize = 100_000;
/// The format that [`is_file_name`] accepts, for error messages.
pub const FILE_NAME_FORM: &str = "a file name of 1 to 180 bytes, without slashes and control characters";

/// Whether `name` cannot escape its directory, and is short enough to be combined with its folder's name.
pub fn is_file_name(name: &str) -> bool {
    let is_special = |ch: char| ch.is_control() || "/\\".contains(ch) || (cfg!(windows) && ch == ':');
    name.len() <= 180 && !matches!(name, "" | "." | "..") && !name.contains(is_special)
}

/// Whether the worker is waiting for inputs. `None` if the message is about something else.
pub fn is_fetching(progress: &crate::AttemptProgress) -> Option<bool> {
    [FETCHED, FETCHING, PREPARING].iter().position(|text| progress.result.as_str() == *text).map(|at| at > 0)
}

/// The name of a folder's archive with this number, counted from 1.
pub fn archive_name(number: usize) -> String {
    format!(".mutirao-{number}.tar")
}

/// Whether the file is one of the tar archives in which a folder's files are packed for transfer.
pub fn is_archive(name: &str) -> bool {
    name.starts_with(".mutirao-") && name.ends_with(".tar")
}

/// Whether the file is an archive or metadata, rather than a file of the job.
pub fn is_reserved(name: &str) -> bool {
    name == EXECUTABLES || is_archive(name)
}

/// Whether a file set exists only to store a command's printed output if that is too long for its result. The set has
/// no inputs, and may never be created.
pub fn is_optional(set: &str) -> bool {
    set.starts_with('_')
}

/// The name of the batch's file set, given that of a job's own set, which adds `-` and a suffix. The `HOLD` file of the
/// batch's set protects both from deletion.
pub fn parent_of(set: &str) -> Option<&str> {
    set.rsplit_once('-').map(|(parent, _)| parent)
}

/// The number of hexadecimal digits that follow the shared set's name in the name of a job's own set.
pub const JOB_SET_SUFFIX_LEN: usize = 19;

/// The set shared by all jobs that were submitted together. Unlike [`parent_of`], it strips only a real job suffix, not
/// anything after a hyphen.
pub fn shared_set_of(set: &str) -> &str {
    let is_own = |end: &str| end.len() == JOB_SET_SUFFIX_LEN && end.bytes().all(|byte| byte.is_ascii_hexdigit());
    set.rsplit_once('-').filter(|(_, end)| is_own(end)).map_or(set, |(shared, _)| shared)
}

/// The output folder of the job's last attempt. Its name includes the worker, because after a crash a master may give
/// the same attempt number to a second worker.
pub fn folder_of(job: &JobView) -> String {
    let worker = job.worker.as_ref().map_or(0, |id| crc32fast::hash(id.as_str().as_bytes()));
    format!("{}_{}_{worker:08x}", job.job_id, job.attempt)
}

/// The key in a command's result that describes the files it wrote.
pub const ATTACHED_FIELD: &str = "mutirao.files";

/// Parses the attempt from a folder name made by [`folder_of`].
pub fn attempt_of(folder: &str) -> Option<Attempt> {
    let mut parts = folder.rsplitn(3, '_').skip(1);
    let attempt = parts.next()?.parse().ok()?;
    Some(Attempt { job_id: JobId::new(parts.next()?)?, attempt })
}

/// The content of a folder: names, and sizes in bytes.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct FolderListing {
    pub files: BTreeMap<String, u64>,
    /// Unfinished uploads.
    pub partial: BTreeMap<String, u64>,
    /// A version that changes whenever a complete file does. Absent for an empty folder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The maximum file size that the master accepts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
    /// The size of [`EXECUTABLES`]. It is sent separately, because it is not a file of the job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub executables: Option<u64>,
}

declare! {
    /// The part of an assignment that tells a worker where to fetch an attempt's inputs and deliver its outputs.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct FileInstructions {
        /// `SET`: the job's file set.
        pub set: SetName = "SET",
        /// `FOLDER` for the outputs.
        pub folder: String = "FOLDER",
        /// `MAX_BYTES`: the maximum file size that the master accepts.
        pub max_bytes: u64 = "MAX_BYTES",
        /// `PASS`: the transfer token with which the worker exchanges this attempt's files with its own master.
        pub pass: String = "PASS" as HeaderWord,
        /// `AFTER`: whether the job gets the outputs of dependencies. If so, it always gets a private directory, even
        /// without input files.
        pub after: bool = "AFTER" as Sparse,
        /// `ROOTS` of the input trees, if included so that the worker need not request them.
        pub roots: Option<Vec<String>> = "ROOTS",
        /// `LISTING` of the last of `ROOTS`, included if it is short, to save the worker a round trip.
        pub listing: Option<String> = "LISTING",
        /// `SCOPE`: the borrower, for a guest job. The worker keeps each borrower's files separate.
        pub scope: Option<ServerId> = "SCOPE",
        /// `NEXT`: whether the batch's next job may have different inputs, which the worker can prefetch.
        pub next: bool = "NEXT" as Sparse,
        /// `CHECKPOINT`: its path. A job with one always gets a private directory, even without input files.
        pub checkpoint: Option<String> = "CHECKPOINT",
        /// `STOP_WITHIN_MS`: the job's grace period between SIGTERM and SIGKILL.
        pub stop_within: Option<Duration> = "STOP_WITHIN_MS",
        /// `OWNER` of the job, for a command with a setup or datasets. The worker keeps each owner's setups and
        /// datasets separate.
        pub owner: Option<String> = "OWNER",
    }
}

codec! {
    /// A text that goes into the head of an HTTP request. It is checked, because it may come from another cluster.
    HeaderWord for String {
        schema(String::SCHEMA)
        read(parts, key) {
            let word = <PlainCodec as Codec<String>>::read(parts, key)?;
            if !word.bytes().all(|byte| byte.is_ascii_graphic()) {
                return Err(FieldError::bad(key, "expected printable ASCII characters without blanks"));
            }
            Ok(word)
        }
    }
}

impl FileInstructions {
    /// Instructions with only the required fields.
    pub fn new(set: SetName, folder: String, max_bytes: u64, pass: String) -> FileInstructions {
        FileInstructions {
            set,
            folder,
            max_bytes,
            pass,
            after: false,
            roots: None,
            listing: None,
            scope: None,
            next: false,
            checkpoint: None,
            stop_within: None,
            owner: None,
        }
    }

    /// Whether the job runs in a directory of its own.
    pub fn has_directory(&self) -> bool {
        !is_optional(self.set.as_str()) || self.after || self.checkpoint.is_some()
    }
}

impl JobOrder {
    /// Whether the assignment still fits into a line once a lender has substituted its own transfer token. That token
    /// repeats much of the file instructions, in Base64.
    pub fn has_room_for_lenders_token(&self) -> bool {
        const OTHER_FIELDS_BYTES: usize = 1024;
        let fits = |files: &Arc<FileInstructions>| {
            self.params.as_str().len() + 3 * files.json_bytes().len() + OTHER_FIELDS_BYTES <= MAX_LINE_BYTES
        };
        self.files.as_ref().is_none_or(fits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Body, MAX_JSON_BYTES, decode};

    fn assignment(params: &str, pass: &str) -> Option<Arc<JobOrder>> {
        let files = format!(r#"{{"SET":"_x","FOLDER":"j_1_0","MAX_BYTES":1,"PASS":"{pass}"}}"#);
        let job = r#""TASK":"JOB","JOB_ID":"j","ATTEMPT":1,"SERVICE":"shell","METHOD":"run","TIMEOUT_MS":1"#;
        let line = format!(r#"{{{job},"PARAMS":{params},"FILES":{files}}}"#);
        let Body::Job(order) = decode(line.as_bytes()).ok()?.body else { panic!("it is an assignment") };
        Some(order)
    }

    #[test]
    fn a_transfer_token_cannot_add_lines_to_an_http_request() {
        assert_eq!(assignment("1", "p").unwrap().files.as_ref().unwrap().pass, "p");
        assert_eq!(assignment("1", r"p\r\nHost: other"), None);
    }

    #[test]
    fn the_longest_parameters_leave_room_for_an_ordinary_token_only() {
        let params = format!("\"{}\"", "x".repeat(MAX_JSON_BYTES - 2));
        let has_room = |bytes| assignment(&params, &"p".repeat(bytes)).unwrap().has_room_for_lenders_token();
        assert_eq!([has_room(400), has_room(3000)], [true, false]);
    }
}
