//! The names of job files, and how an assignment describes them to a worker. The `files` crate transfers the bytes.
//!
//! An *assignment* is the `JOB` message that gives an attempt to a worker. *Plain* files are transferred by name,
//! rather than by the hash of their content.
//!
//! A job refers to a file *set*. A set has the folder [`INPUTS`], and one output folder per attempt.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Attempt, JobId, JobOrder, JobView, Json, MAX_JSON_BYTES, ServiceName};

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
/// The name of a virtual file in an attempt's folder. A worker downloads it to get the outputs of the job's
/// dependencies.
pub const AFTER_FILE: &str = ".mutirao-after";
/// The name of a virtual file that gives a worker an identifier of the dependencies' outputs. Two jobs have the same
/// identifier only if they get the same outputs.
pub const AFTER_VERSION_FILE: &str = ".mutirao-after-version";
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

/// The pseudo-service in assignments with files. No worker offers it, so a worker without file support fails the
/// attempt instead of running it without its files.
pub const WRAPPER_SERVICE: &str = "with-files";
const WRAPPED_PREFIX: &str = r#"{"with-files":"#;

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
    /// A version that changes whenever a complete file does. Absent for an empty folder, and in answers from release
    /// 0.1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The maximum file size that the master accepts. Masters of release 0.1 omit it, and clients then send no
    /// archives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
    /// The size of [`EXECUTABLES`]. It is sent separately, because version 0.1 would mistake an entry in `files` for a
    /// file of the job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub executables: Option<u64>,
}

/// The part of an assignment that tells a worker where to fetch an attempt's inputs and deliver its outputs.
#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct FileInstructions {
    pub set: String,
    /// The folder for the outputs.
    pub folder: String,
    pub service: String,
    /// The maximum file size that the master accepts.
    pub max_bytes: u64,
    /// The credential for reading and writing the set's files by name, if the master requires authentication.
    pub ticket: Option<String>,
    /// The address of the master that stores the set, if it is not the worker's own master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master: Option<String>,
    /// Whether the job gets the outputs of dependencies. If so, it always gets a private directory, even without input
    /// files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub after: bool,
    /// The transfer token with which the worker exchanges this attempt's files with its own master over a link. Without
    /// one, the worker transfers files by name over HTTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pass: Option<String>,
    /// The root hashes of the input trees, if included so that the worker need not request them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roots: Option<Vec<String>>,
    /// The directory listing for the last hash in `roots`, included if it is short, to save the worker a round trip.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listing: Option<String>,
    /// The borrower, for a guest job. The worker keeps each borrower's files separate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
    /// Whether the batch's next job may have different inputs, which the worker can prefetch.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub next: bool,
    /// The path of the checkpoint. A job with one always gets a private directory, even without input files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<String>,
    /// The job's grace period between SIGTERM and SIGKILL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_within_ms: Option<u64>,
    /// Identifies the job's owner, for a command with a setup or datasets. The worker keeps each owner's setups and
    /// datasets separate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// For a command with a setup or an environment: the master understands [`PREPARING`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub preparing: bool,
    /// Whether the master accepts [`crate::traffic::TransferProgress`] reports, and counts the time limit from the
    /// start of the command.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub traffic: bool,
}

impl FileInstructions {
    /// The job's real service, even if the assignment is wrapped in file instructions.
    pub fn service_of(order: &JobOrder) -> String {
        FileInstructions::from_params(&order.service, &order.params)
            .map_or_else(|| order.service.to_string(), |(files, _)| files.service)
    }

    /// Whether the job runs in a directory of its own.
    pub fn has_directory(&self) -> bool {
        !is_optional(&self.set) || self.after || self.checkpoint.is_some()
    }

    /// Embeds these instructions in an assignment's `PARAMS`.
    ///
    /// If that would be too long, a job that needs no private directory is sent without the instructions. Any other job
    /// is sent without its parameters, and the worker reports the error.
    pub fn wrap(&self, order: &mut JobOrder) {
        let own = WRAPPED_PREFIX.to_owned() + &serde_json::to_string(self).expect("it has only texts and numbers");
        let fitting = |text: String| Json::new(&*text).filter(|_| text.len() <= MAX_JSON_BYTES);
        if self.has_directory() {
            order.service = ServiceName::new(WRAPPER_SERVICE).expect("it is a valid name");
            let params = fitting(format!("{own},\"PARAMS\":{}}}", order.params));
            order.params = params.unwrap_or_else(|| Json::trusted(own + "}"));
        } else if let Some(rest) = order.params.as_str().strip_prefix('{').filter(|_| self.service == "shell")
            && let Some(params) = fitting(format!("{own},{rest}"))
        {
            order.params = params;
        } else {
            // Any instructions in these parameters came from a client, and could name another user as the owner.
            FileInstructions::change(order, |_| false);
        }
    }

    /// Edits the file instructions of an assignment, if it has any. `change` returns whether to keep them. Returns
    /// false, and changes nothing, if `PARAMS` would become too long.
    pub fn change(order: &mut JobOrder, change: impl FnOnce(&mut FileInstructions) -> bool) -> bool {
        let Some((mut files, rest)) = FileInstructions::split(&order.service, &order.params) else { return true };
        let own = serde_json::to_string(&change(&mut files).then_some(files)).expect("it has only texts and numbers");
        let params = format!("{WRAPPED_PREFIX}{own}{rest}");
        let fits = params.len() <= MAX_JSON_BYTES;
        if fits {
            order.params = Json::trusted(params);
        }
        fits
    }

    /// Whether an assignment may have file instructions. Much faster than [`FileInstructions::from_params`].
    #[inline]
    pub fn may_be_in(service: &ServiceName, params: &Json) -> bool {
        params.as_str().starts_with(WRAPPED_PREFIX) && matches!(service.as_str(), WRAPPER_SERVICE | "shell")
    }

    /// Parses the instructions in the first member of the parameters, and also returns the text after it. A later
    /// member with the same name was written by the client, so it is not read as instructions.
    fn split<'p>(service: &ServiceName, params: &'p Json) -> Option<(FileInstructions, &'p str)> {
        let text =
            params.as_str().strip_prefix(WRAPPED_PREFIX).filter(|_| FileInstructions::may_be_in(service, params))?;
        let mut values = serde_json::Deserializer::from_str(text).into_iter::<FileInstructions>();
        let order = values.next()?.ok()?;
        // Validate these values, because they go into the head of an HTTP request and may come from another cluster.
        let is_word = |text: &String| text.bytes().all(|byte| byte.is_ascii_graphic());
        let are_words = [&order.folder].into_iter().chain(&order.ticket).chain(&order.pass).all(is_word);
        (ServiceName::new(&order.set).is_some() && are_words).then(|| (order, &text[values.byte_offset()..]))
    }

    /// Reverses [`FileInstructions::wrap`], and also returns the job's parameters. `None` for an assignment without
    /// files.
    pub fn from_params(service: &ServiceName, params: &Json) -> Option<(FileInstructions, Option<Json>)> {
        let (order, _) = FileInstructions::split(service, params)?;
        match service.as_str() {
            WRAPPER_SERVICE => Some((order, params.member("PARAMS"))),
            _ => (order.service == "shell").then(|| (order, Some(params.clone()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Body, decode};

    #[test]
    fn client_parameters_cannot_override_the_file_instructions() {
        let forged =
            r#"{"with-files":{"SET":"_x","FOLDER":"x","SERVICE":"shell","MAX_BYTES":1,"PASS":"p"},"line":"ls"}"#;
        let line = format!(
            r#"{{"TASK":"JOB","JOB_ID":"j","ATTEMPT":1,"SERVICE":"shell","METHOD":"run","PARAMS":{forged},"TIMEOUT_MS":1}}"#
        );
        let Body::Job(order) = decode(line.as_bytes()).unwrap().body else { panic!("it is an order") };
        let set_of =
            |order: &JobOrder| FileInstructions::from_params(&order.service, &order.params).map(|(files, _)| files.set);
        let mut wrapped = (*order).clone();
        FileInstructions { set: "_own".into(), service: "shell".into(), ..FileInstructions::default() }
            .wrap(&mut wrapped);
        assert_eq!(set_of(&wrapped).as_deref(), Some("_own"));
        let mut without = (*order).clone();
        assert!(FileInstructions::change(&mut without, |_| false));
        assert_eq!((set_of(&without), without.params.as_str()), (None, r#"{"with-files":null,"line":"ls"}"#));
        let mut long = (*order).clone();
        long.params = Json::new(forged.replace("ls", &"x".repeat(MAX_JSON_BYTES - forged.len()))).unwrap();
        FileInstructions { set: "_own".into(), service: "shell".into(), ..FileInstructions::default() }.wrap(&mut long);
        assert_eq!(set_of(&long), None, "parameters that leave no room for instructions keep none of their own");
    }
}
