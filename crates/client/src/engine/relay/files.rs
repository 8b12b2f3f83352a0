//! Serves the requests `UPLOAD`, `INHERIT`, `DOWNLOAD`, `COLLECT` and `INSTALL`. Each gets one answer, with `ERROR` if it
//! has failed.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::{mem, thread};

use crossbeam_channel::Receiver;
use mutirao_wire::{JobId, JobOptions, Json};
use serde::Deserialize;
use serde_json::{Value, json};

use super::lanes::Lane;
use super::project::{Collector, Project};
use super::variables::{Inherit, Stored};
use super::{PAUSE, Shared, locked};
use crate::connection::Connection;
use crate::engine::saving::Links;
use crate::files::inputs::{Exclusions, Inputs, Naming};
use crate::files::outputs::JobOutputs;
use crate::files::upload::{Hold, Sharing};
use crate::user_files::UserFiles;

/// How often a transfer is begun. Between two attempts a master must be back.
const ATTEMPTS: usize = 3;

#[derive(Deserialize)]
#[serde(tag = "TASK", rename_all = "UPPERCASE", rename_all_fields = "SCREAMING_SNAKE_CASE")]
enum Request {
    Upload(Upload),
    Inherit(Inherit),
    /// Saves an output that a worker has added, such as `output` or `stdout`.
    Download {
        job_id: String,
        name: String,
        /// It shows whether `stdout` and `stderr` are the streams, or files of the job.
        result: Option<Value>,
        path: PathBuf,
    },
    /// Saves what a job has written among the files of a [`Project`]. Tiny files are in its `result`.
    Collect {
        job_id: String,
        result: Value,
        path: PathBuf,
    },
    /// Moves files that the program has collected and checked to their places among the user's.
    Install {
        job_id: String,
        from: PathBuf,
        path: PathBuf,
    },
}

/// Makes a set of these files and directories. With `with`, that set also has the files of this earlier one.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
struct Upload {
    paths: Vec<PathBuf>,
    with: Option<String>,
    /// It takes the place of `paths`.
    project: Option<Project>,
    /// Keeps the set apart from others with the same files, which may end their holds earlier.
    #[serde(skip, default = "mutirao_auth::nonce")]
    run: String,
}

/// The sets of a program.
#[derive(Default)]
pub(super) struct Uploads {
    held: HashMap<String, (Sharing, Hold)>,
    done: Vec<Upload>,
    pub(super) variables: Stored,
}

impl Uploads {
    /// Uploads all sets to another master, as far as their files are still there. Unchanged sets keep their names.
    pub(super) fn repeat_at(&mut self, master: &mut Connection) -> Vec<String> {
        // Ending a hold waits for its master, which is away.
        let former = mem::take(&mut self.held);
        let _: io::Result<_> = thread::Builder::new().spawn(move || drop(former));
        mem::take(&mut self.done)
            .iter()
            .filter_map(|upload| self.send(upload, master).ok())
            .map(|(set, _)| set)
            .collect()
    }

    /// Returns the set, and the other members of the answer.
    fn send(&mut self, upload: &Upload, master: &mut Connection) -> io::Result<(String, Value)> {
        let (inputs, answer) = match &upload.project {
            Some(project) => project.find()?,
            None => (Inputs::find(&upload.paths, Naming::LastPart, &Exclusions::default())?, json!({})),
        };
        let mut options = JobOptions::default();
        let name = |options: &JobOptions| options.files.as_ref().map(ToString::to_string).unwrap_or_default();
        match upload.with.as_ref().map(|set| self.held.get_mut(set)) {
            Some(None) => return Err(io::Error::other("`WITH` is no set that this bridge has made")),
            Some(Some((sharing, _))) => sharing.add(inputs, &mut options).and_then(|()| sharing.flush())?,
            None => {
                let shared = Sharing::begin(inputs, &upload.run, master, &mut options)?;
                self.held.insert(name(&options), shared);
            }
        }
        self.done.push(upload.clone());
        Ok((name(&options), answer))
    }
}

/// Serves one request after the other, until they end.
pub(super) fn serve(shared: &Shared, requests: &Receiver<Vec<u8>>, files: UserFiles) {
    let mut links = Links::default();
    let mut collector = Collector::new(files);
    for line in requests {
        let fields: Value = serde_json::from_slice(&line).unwrap_or_default();
        let request = Request::deserialize(&fields).map_err(io::Error::other);
        let outcome = request.and_then(|request| persist(shared, &request, &mut links, &mut collector));
        let mut answer = outcome.unwrap_or_else(|error| json!({"ERROR": "FAILED", "DETAIL": error.to_string()}));
        answer["ID"] = fields["ID"].clone();
        shared.say(&answer);
    }
}

fn persist(shared: &Shared, request: &Request, links: &mut Links, collector: &mut Collector) -> io::Result<Value> {
    let mut attempt = 1;
    loop {
        let outcome = match request {
            Request::Upload(request) => upload(shared, request),
            Request::Inherit(request) => request.serve(shared),
            Request::Download { job_id, name, result, path } => {
                let missing = || io::Error::new(ErrorKind::NotFound, format!("job {job_id} has no output `{name}`"));
                download(shared, job_id, result.as_ref().map(Json::of).as_ref(), links, &mut |outputs| {
                    outputs
                        .copy(&outputs.ours(name)?.ok_or_else(missing)?, &mut File::create(path)?)
                        .map(|()| json!({}))
                })
            }
            Request::Collect { job_id, result, path } => {
                let job = &job_id_of(job_id)?;
                download(shared, job_id, Some(&Json::of(result)), links, &mut |outputs| {
                    collector.save(job, outputs, path)
                })
            }
            Request::Install { job_id, from, path } => {
                return collector.install(&job_id_of(job_id)?, from, path).map(|()| json!({}));
            }
        };
        match outcome {
            Ok(Some(answer)) => return Ok(answer),
            Ok(None) => {}
            Err(error) if attempt < ATTEMPTS && mutirao_files::is_passing(&error) => attempt += 1,
            Err(error) => return Err(error),
        }
        thread::sleep(PAUSE);
    }
}

/// `None` while the master for new jobs is away.
fn upload(shared: &Shared, request: &Upload) -> io::Result<Option<Value>> {
    // No other master takes the new jobs while this lock is held.
    let mut uploads = locked(&shared.uploads);
    let home = locked(&shared.lanes).home;
    let Some(mut master) = locked(&shared.lanes).all[home].connected_master() else { return Ok(None) };
    let (set, mut answer) = match uploads.send(request, &mut master) {
        Err(_) if master.connect().is_err_and(|error| error.is_unreachable()) => return Ok(None),
        sent => sent?,
    };
    locked(&shared.lanes).sets.insert(set.clone(), home);
    answer["SET"] = set.into();
    Ok(Some(answer))
}

fn job_id_of(text: &str) -> io::Result<JobId> {
    JobId::new(text).ok_or_else(|| io::Error::other("`JOB_ID` is no id of a job"))
}

/// Tries each master that is there. `None` while all are away.
fn download(
    shared: &Shared,
    job: &str,
    result: Option<&Json>,
    links: &mut Links,
    save: &mut dyn FnMut(&JobOutputs) -> io::Result<Value>,
) -> io::Result<Option<Value>> {
    let job = job_id_of(job)?;
    let masters = Vec::from_iter(locked(&shared.lanes).all.iter().filter_map(Lane::connected_master));
    let mut failure = None;
    for master in masters.iter().rev() {
        match save(&links.outputs_of(master, &job, result)) {
            Ok(answer) => return Ok(Some(answer)),
            Err(error) => failure = Some(error),
        }
    }
    failure.map_or(Ok(None), Err)
}
