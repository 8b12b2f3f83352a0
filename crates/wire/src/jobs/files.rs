//! The files of jobs: their names, and how an order tells a worker about them. The crate `files` moves the bytes.
//!
//! A job names a *set*. A set has the folder [`INPUTS`], and a folder with the outputs of each attempt.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Attempt, JobId, JobOrder, JobView, Json, MAX_JSON_BYTES, ServiceName};

/// The folder that clients upload to.
pub const INPUTS: &str = "in";
/// The folder, and the file in it, that names who has made a set. As a file it is sealed and copied like the others.
pub const OWNER: &str = "owner";
/// The folder, and the file in it, that keeps a set while no job uses it.
pub const HOLD: &str = "hold";
/// The file that names the executable files of its folder, one on each line.
pub const EXECUTABLES: &str = ".mutirao-executables";
/// Ends the name of a set that only one job uses, so that its worker need not keep a copy.
pub const FOR_ONE_JOB: &str = "-once";
/// Begins the name of a set with the inputs of a service. A hash of its only file, the first archive, follows.
pub const OF_APP: &str = "mutirao-service-";
/// In the folder of an attempt, a worker reads the outputs of the job's predecessors under this name.
pub const AFTER_FILE: &str = ".mutirao-after";
/// Under this name it reads a text that is the same for two jobs only if they get the same outputs.
pub const AFTER_VERSION_FILE: &str = ".mutirao-after-version";
/// The input that a command reads as its standard input.
pub const STDIN_FILE: &str = "stdin";
/// The input that takes the place of `PARAMS`.
pub const PARAMS_FILE: &str = "params.json";
/// An empty input that says that [`PARAMS_FILE`] has that meaning. The job does not get it.
pub const PARAMS_MARK: &str = ".mutirao-params";
/// The output of a service that has only one.
pub const OUTPUT_FILE: &str = "output";
/// The output that takes the place of a `RESULT` that is too long for a line.
pub const RESULT_FILE: &str = "result.json";
/// The `RESULT` of such a job.
pub const RESULT_IN_FILE: &str = r#"{"RESULT_FILE":"result.json"}"#;
/// The field in the result of a command that names what it has created and its worker cannot deliver, such as links.
pub const LEFT_BEHIND_FIELD: &str = "FILES_LEFT_BEHIND";
/// The output with the same text, for a result that cannot have the field.
pub const LEFT_BEHIND_FILE: &str = "left-behind.txt";
/// The `RESULT` of a `PROGRESS` with which a worker says that it waits for inputs, and will ask before it starts.
pub const FETCHING: &str = r#"{"mutirao.fetching":true}"#;
/// The same while it installs an environment or runs a setup.
pub const PREPARING: &str = r#"{"mutirao.fetching":"setup"}"#;
/// The same when the wait is over.
pub const FETCHED: &str = r#"{"mutirao.fetching":false}"#;
/// Most plain files in one folder. Each takes a request and a sync; an archive is better for more.
pub const MAX_FILES: usize = 1000;
/// Most files and directories in the archives of one folder.
pub const MAX_TREE_ENTRIES: usize = 100_000;
/// What [`is_file_name`] accepts, for error messages.
pub const FILE_NAME: &str = "a file name of 1 to 180 bytes, without slashes and control characters";

/// No worker has this service, so one that knows no files fails the attempt instead of running it without them.
pub const WRAPPER: &str = "with-files";
const WRAPPED: &str = r#"{"with-files":"#;

/// Whether a name stays inside its directory, and leaves room for the name of its folder.
pub fn is_file_name(name: &str) -> bool {
    let is_special = |letter: char| letter.is_control() || "/\\".contains(letter) || (cfg!(windows) && letter == ':');
    name.len() <= 180 && !matches!(name, "" | "." | "..") && !name.contains(is_special)
}

/// Whether a worker waits for inputs, if that is what this message is about.
pub fn is_fetching(progress: &crate::Progress) -> Option<bool> {
    [FETCHED, FETCHING, PREPARING].iter().position(|text| progress.result.as_str() == *text).map(|at| at > 0)
}

/// The name of an archive of a folder. They are counted from 1.
pub fn archive_name(number: usize) -> String {
    format!(".mutirao-{number}.tar")
}

/// Whether a file is an archive in the format tar, which stands for its content.
pub fn is_archive(name: &str) -> bool {
    name.starts_with(".mutirao-") && name.ends_with(".tar")
}

/// Whether a file only describes or holds others.
pub fn is_reserved(name: &str) -> bool {
    name == EXECUTABLES || is_archive(name)
}

/// Whether a set only keeps the long output of a command. It has no inputs, and need not exist.
pub fn is_optional(set: &str) -> bool {
    set.starts_with('_')
}

/// The set whose hold also keeps this one. The set of a job with inputs of its own is named like that of its batch,
/// followed by `-` and more.
pub fn parent_of(set: &str) -> Option<&str> {
    set.rsplit_once('-').map(|(parent, _)| parent)
}

/// How many hexadecimal digits follow the name of a shared set, in the set of a job with inputs of its own.
pub const OWN_LETTERS: usize = 19;

/// The set that all jobs of one run share. Unlike [`parent_of`], it takes no other name with a hyphen for such a set.
pub fn shared_set_of(set: &str) -> &str {
    let is_own = |end: &str| end.len() == OWN_LETTERS && end.bytes().all(|byte| byte.is_ascii_hexdigit());
    set.rsplit_once('-').filter(|(_, end)| is_own(end)).map_or(set, |(shared, _)| shared)
}

/// The folder for the outputs of the last attempt. It depends on the worker, because a master that has crashed may give
/// the same number of an attempt to a second one.
pub fn folder_of(job: &JobView) -> String {
    let worker = job.worker.as_ref().map_or(0, |id| crc32fast::hash(id.as_str().as_bytes()));
    format!("{}_{}_{worker:08x}", job.job_id, job.attempt)
}

/// The member of a command's result that describes the files which it has written.
pub const ATTACHED_FIELD: &str = "mutirao.files";

/// The attempt of a folder from [`folder_of`].
pub fn attempt_of(folder: &str) -> Option<Attempt> {
    let mut parts = folder.rsplitn(3, '_').skip(1);
    let attempt = parts.next()?.parse().ok()?;
    Some(Attempt { job_id: JobId::new(parts.next()?)?, attempt })
}

/// The content of a folder: names, and sizes in bytes.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct Listing {
    pub files: BTreeMap<String, u64>,
    /// Uploads that have not ended.
    pub partial: BTreeMap<String, u64>,
    /// Changes whenever a complete file does. Version 0.1 does not tell it, and no master does for an empty folder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The size of the largest file that the master takes. Version 0.1 does not tell it, and gets no archives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
    /// On the wire, the size of [`EXECUTABLES`] stands here. Among the files, version 0.1 would take it for one of the
    /// job's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub executables: Option<u64>,
}

/// What a worker needs to know about the files of an attempt.
#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct FileOrder {
    pub set: String,
    /// Where the outputs go.
    pub folder: String,
    pub service: String,
    /// The size of the largest file that the master takes.
    pub max_bytes: u64,
    /// Gives access to the plain files of the set on a protected master.
    pub ticket: Option<String>,
    /// The address of the master that has the set, if that is not the master of the worker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master: Option<String>,
    /// Whether the job gets the outputs of predecessors. It then has a directory even if its set is optional.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub after: bool,
    /// Lets the worker exchange the files of this attempt with its own master, over a link. Without it, it uses plain
    /// files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pass: Option<String>,
    /// The roots of the inputs, if the worker need not ask for them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roots: Option<Vec<String>>,
    /// The listing of the last root, if it is short. That saves the worker a round trip.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listing: Option<String>,
    /// For a guest job: its borrower. The worker keeps the files of each apart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
    /// Whether the next job of the batch may have other inputs, which the worker can fetch meanwhile.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub next: bool,
    /// The path of the checkpoint. The job then has a directory even if its set is optional.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<String>,
    /// The time between SIGTERM and SIGKILL that the job asks for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_within_ms: Option<u64>,
    /// For a command with a setup or datasets: stands for the owner of the job. The worker keeps those of each apart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// For a command with a setup or an environment: the master understands [`PREPARING`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub preparing: bool,
    /// The master takes reports of [`crate::traffic::Traffic`], and the time limit starts with the command.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub traffic: bool,
}

impl FileOrder {
    /// The service that runs a job, with or without files.
    pub fn service_of(order: &JobOrder) -> String {
        FileOrder::of(&order.service, &order.params)
            .map_or_else(|| order.service.to_string(), |(files, _)| files.service)
    }

    /// Whether the job runs in a directory of its own.
    pub fn has_directory(&self) -> bool {
        !is_optional(&self.set) || self.after || self.checkpoint.is_some()
    }

    /// Puts this into the `PARAMS` of an order. If both are too long, an optional set is left out. With any other set
    /// the parameters are, and the worker reports that.
    pub fn wrap(&self, order: &mut JobOrder) {
        let own = WRAPPED.to_owned() + &serde_json::to_string(self).expect("it has only texts and numbers");
        let fitting = |text: String| Json::new(&*text).filter(|_| text.len() <= MAX_JSON_BYTES);
        if self.has_directory() {
            order.service = ServiceName::new(WRAPPER).expect("it is a valid name");
            let params = fitting(format!("{own},\"PARAMS\":{}}}", order.params));
            order.params = params.unwrap_or_else(|| Json::trusted(own + "}"));
        } else if let Some(rest) = order.params.as_str().strip_prefix('{').filter(|_| self.service == "shell")
            && let Some(params) = fitting(format!("{own},{rest}"))
        {
            order.params = params;
        }
    }

    /// Changes what an order says about its files, if it has any. `change` returns whether the order keeps them.
    /// Returns false, and changes nothing, if `PARAMS` has no room for the change.
    pub fn change(order: &mut JobOrder, change: impl FnOnce(&mut FileOrder) -> bool) -> bool {
        let Some((mut files, rest)) = FileOrder::split(&order.service, &order.params) else { return true };
        let own = serde_json::to_string(&change(&mut files).then_some(files)).expect("it has only texts and numbers");
        let params = format!("{WRAPPED}{own}{rest}");
        let fits = params.len() <= MAX_JSON_BYTES;
        if fits {
            order.params = Json::trusted(params);
        }
        fits
    }

    /// Whether an order looks as if it had files. It is much quicker than [`FileOrder::of`].
    #[inline]
    pub fn may_be_in(service: &ServiceName, params: &Json) -> bool {
        params.as_str().starts_with(WRAPPED) && matches!(service.as_str(), WRAPPER | "shell")
    }

    /// The first member of the parameters, and the text behind it. A later member of the same name is the client's.
    fn split<'p>(service: &ServiceName, params: &'p Json) -> Option<(FileOrder, &'p str)> {
        let text = params.as_str().strip_prefix(WRAPPED).filter(|_| FileOrder::may_be_in(service, params))?;
        let mut values = serde_json::Deserializer::from_str(text).into_iter::<FileOrder>();
        let order = values.next()?.ok()?;
        // These go into the head of an HTTP request, and may come from another cluster.
        let is_word = |text: &String| text.bytes().all(|byte| byte.is_ascii_graphic());
        let are_words = [&order.folder].into_iter().chain(&order.ticket).chain(&order.pass).all(is_word);
        (ServiceName::new(&order.set).is_some() && are_words).then(|| (order, &text[values.byte_offset()..]))
    }

    /// Reverses [`FileOrder::wrap`], and returns the parameters too. `None` for an order without files.
    pub fn of(service: &ServiceName, params: &Json) -> Option<(FileOrder, Option<Json>)> {
        let (order, _) = FileOrder::split(service, params)?;
        match service.as_str() {
            WRAPPER => Some((order, params.member("PARAMS"))),
            _ => (order.service == "shell").then(|| (order, Some(params.clone()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Body, decode};

    #[test]
    fn the_parameters_of_a_client_cannot_replace_what_the_master_says_about_the_files() {
        let forged =
            r#"{"with-files":{"SET":"_x","FOLDER":"x","SERVICE":"shell","MAX_BYTES":1,"PASS":"p"},"line":"ls"}"#;
        let line = format!(
            r#"{{"TASK":"JOB","JOB_ID":"j","ATTEMPT":1,"SERVICE":"shell","METHOD":"run","PARAMS":{forged},"TIMEOUT_MS":1}}"#
        );
        let Body::Job(order) = decode(line.as_bytes()).unwrap().body else { panic!("it is an order") };
        let set_of = |order: &JobOrder| FileOrder::of(&order.service, &order.params).map(|(files, _)| files.set);
        let mut wrapped = (*order).clone();
        FileOrder { set: "_own".into(), service: "shell".into(), ..FileOrder::default() }.wrap(&mut wrapped);
        assert_eq!(set_of(&wrapped).as_deref(), Some("_own"));
        let mut without = (*order).clone();
        assert!(FileOrder::change(&mut without, |_| false));
        assert_eq!((set_of(&without), without.params.as_str()), (None, r#"{"with-files":null,"line":"ls"}"#));
    }
}
