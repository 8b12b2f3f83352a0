//! Serves the file requests of a program that uses the relay, such as the Python package. Each
//! [`RelayFileRequest`] gets one answer, with `ERROR` if it has failed.
//!
//! A *set* is a file set. A *hold* keeps it on its master while no job uses it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::{mem, thread};

use crossbeam_channel::Receiver;
use mutirao_wire::files::shared_set_of;
use mutirao_wire::{JobId, JobOptions, Json, ServiceName};
use serde::Deserialize;
use serde_json::{Value, json};

use super::calls::JudgeRequest;
use super::declared::{DeclaredCollector, DeclaredFiles, work_dir};
use super::project::{ProjectRequest, RelayedProject, SnapshotRequest, kit_dir};
use super::sessions::RelaySession;
use super::steps::{EmptyEntries, GatherRequest};
use super::variables::InheritRequest;
use super::{RETRY_INTERVAL, SharedRelay, locked};
use crate::connection::Connection;
use crate::engine::saving::FileLinkPools;
use crate::engine::terminal::VariableSets;
use crate::files::RELAYED_NOTES;
use crate::files::amend::{CheckpointInheritance, OwnInputs, has_checkpoint};
use crate::files::hold::FileSetHold;
use crate::files::inputs::{Exclusions, InputFiles, InputNaming};
use crate::files::outputs::JobOutputs;
use crate::files::private::PrivacyGuard;
use crate::files::upload::SharedInputs;
use crate::user_files::UserFiles;

/// The maximum number of attempts for a transfer. Each retry waits until a master is available.
const MAX_ATTEMPTS: usize = 3;

#[derive(Deserialize)]
#[serde(tag = "TASK", rename_all = "UPPERCASE", rename_all_fields = "SCREAMING_SNAKE_CASE")]
enum RelayFileRequest {
    Project(ProjectRequest),
    Upload(RelayUpload),
    /// Creates a set in which the declared files of `set` are laid out as a project.
    Relocate {
        set: String,
        project: DeclaredFiles,
    },
    Inherit(InheritRequest),
    /// Creates a set with the files of `set` and the checkpoint of a job that has ended.
    Resume {
        job_id: String,
        set: String,
    },
    /// Saves one file that the worker created for the job, such as its `stdout`, at `path`. For files that the job
    /// itself wrote, see `Collect`.
    Download {
        job_id: String,
        name: String,
        /// The job's result, which shows whether `stdout` and `stderr` are its streams or ordinary files.
        result: Option<Value>,
        path: PathBuf,
    },
    /// Saves the files that a job wrote in its copy of the [`DeclaredFiles`]. Tiny files are inlined in its `result`.
    Collect {
        job_id: String,
        result: Value,
        path: PathBuf,
        /// The declared files, if the job had them relocated.
        relocated: Option<DeclaredFiles>,
    },
    /// Applies the changes that a job has made in the snapshot `set` to the project.
    Merge {
        job_id: String,
        result: Value,
        set: String,
        is_ok: bool,
    },
    Judge(JudgeRequest),
    Gather(GatherRequest),
    /// Moves files that the program has downloaded and checked into the user's directory.
    Install {
        job_id: String,
        from: PathBuf,
        path: PathBuf,
    },
}

/// A request to upload files and directories as a set. `with` names an earlier set whose files are included.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
struct RelayUpload {
    paths: Vec<PathBuf>,
    with: Option<String>,
    /// The user's declared files, uploaded instead of `paths`.
    project: Option<DeclaredFiles>,
    /// Lays out the declared files for a [step](super::steps).
    step: Option<EmptyEntries>,
    /// Uploads the whole project instead.
    snapshot: Option<SnapshotRequest>,
    /// Whether the jobs may go to neighbours. The answer then has `LAB_ONLY` if the user's files forbid that.
    #[serde(default)]
    neighbours: bool,
    /// A random id that gives this upload its own file set. If two uploads of the same files shared a set, one could
    /// release it for deletion while the other still needs it.
    #[serde(skip, default = "mutirao_auth::nonce")]
    run: String,
}

/// The file sets that a program has uploaded.
#[derive(Default)]
pub(super) struct RelayUploads {
    held: HashMap<String, (SharedInputs, FileSetHold)>,
    /// The uploads so far, each with its set.
    done: Vec<(String, RelayUpload)>,
    /// For a set of declared files, the relocated one and the members of its jobs' `PARAMS`.
    relocated: HashMap<String, (String, Value)>,
    /// For each set that extends another one, what it adds.
    additions: HashMap<String, OwnInputs>,
    /// For each set that a job with an inherited checkpoint has used, what keeps the sets of such jobs on the master.
    inheritances: HashMap<String, CheckpointInheritance>,
    pub(super) variables: VariableSets,
    privacy: PrivacyGuard,
}

impl RelayUploads {
    /// Uploads all sets whose files still exist to another master. Unchanged sets keep their names.
    pub(super) fn reupload_to(&mut self, master: &mut Connection, shared: &SharedRelay) -> Vec<String> {
        // The old file sets are on the unavailable master, so releasing them blocks. Do it on another thread.
        let former = (mem::take(&mut self.held), mem::take(&mut self.inheritances));
        let _: io::Result<_> = thread::Builder::new().spawn(move || drop(former));
        self.relocated.clear();
        // If this fails, the jobs that need the variables fail and say so.
        let _: io::Result<()> = self.variables.hold_on(master);
        mem::take(&mut self.done)
            .iter()
            .filter_map(|(_, upload)| self.send(upload, master, shared).ok())
            .map(|(set, _)| set)
            .collect()
    }

    /// Uploads a set. Returns its name, and the other fields of the answer.
    fn send(
        &mut self,
        upload: &RelayUpload,
        master: &mut Connection,
        shared: &SharedRelay,
    ) -> io::Result<(String, Value)> {
        let mut keep_private = |inputs: &InputFiles, answer: &mut Value| -> io::Result<()> {
            let tell = |text: &str| shared.emit_event("NOTE", text);
            if upload.neighbours && self.privacy.keeps_in_lab([inputs], master, tell).map_err(io::Error::other)? {
                answer["LAB_ONLY"] = true.into();
            }
            Ok(())
        };
        if let Some(snapshot) = &upload.snapshot {
            let mut project = locked(&shared.project);
            let project = project.as_mut().ok_or_else(no_project)?;
            let (inputs, taken, mut answer) = project.snapshot(snapshot)?;
            keep_private(&inputs, &mut answer)?;
            inputs.platform(master).into_iter().for_each(|platform| answer["PLATFORM"] = platform.into());
            let set = self.store(inputs, None, &upload.run, master)?;
            project.snapshots.insert(set.clone(), taken);
            project.snapshots.retain(|set, _| !snapshot.unused.contains(set));
            self.release(&snapshot.unused);
            self.done.push((set.clone(), upload.clone()));
            return Ok((set, answer));
        }
        let (mut inputs, mut answer) = match &upload.project {
            Some(declared) => {
                let (inputs, mut answer) = declared.find()?;
                keep_private(&inputs, &mut answer)?;
                match &upload.step {
                    Some(empty) => (empty.add_to(inputs)?, answer),
                    None => (inputs.moved_into(&work_dir())?, answer),
                }
            }
            None => (InputFiles::find(&upload.paths, InputNaming::LastPart, &Exclusions::default())?, json!({})),
        };
        inputs.platform(master).into_iter().for_each(|platform| answer["PLATFORM"] = platform.into());
        if upload.with.is_some() && locked(&shared.project).is_some() {
            inputs = inputs.moved_into(&kit_dir())?;
        }
        let set = self.store(inputs, upload.with.as_deref(), &upload.run, master)?;
        self.done.push((set.clone(), upload.clone()));
        Ok((set, answer))
    }

    /// Forgets these sets, and those that extend them.
    fn release(&mut self, sets: &[String]) {
        let is_kept = |set: &str| !sets.iter().any(|unused| unused == shared_set_of(set));
        self.held.retain(|set, _| is_kept(set));
        self.additions.retain(|set, _| is_kept(set));
        self.inheritances.retain(|set, _| is_kept(set));
        self.done.retain(|(set, _)| is_kept(set));
    }

    /// Answers `RELOCATE`. No file is read again, so the job gets them as they were when it was submitted.
    fn relocate(&mut self, set: &str, files: &DeclaredFiles, master: &mut Connection) -> io::Result<(String, Value)> {
        let base = shared_set_of(set);
        let (Some((declared, _)), Some(own)) = (self.held.get(base), self.additions.get(set)) else {
            return Err(io::Error::other("`SET` names no upload of this program"));
        };
        let own = InputFiles::at_master(own.tree.clone()).moved_into(&kit_dir())?;
        if !self.relocated.contains_key(base) {
            let (tree, params) = files.relocate(declared.shared.tree())?;
            let moved = self.store(InputFiles::at_master(tree), None, &mutirao_auth::nonce(), master)?;
            self.relocated.insert(base.to_owned(), (moved, params));
        }
        let (moved, params) = self.relocated[base].clone();
        Ok((self.store(own, Some(&moved), "", master)?, json!({"PARAMS": params})))
    }

    /// Creates a set, and returns its name. It extends the set `with`, or else is a new one of this `run`.
    fn store(
        &mut self,
        mut inputs: InputFiles,
        with: Option<&str>,
        run: &str,
        master: &mut Connection,
    ) -> io::Result<String> {
        let mut options = JobOptions::default();
        let name = |options: &JobOptions| options.files.as_ref().map(ToString::to_string).unwrap_or_default();
        match with.map(|set| self.held.get_mut(set)) {
            Some(None) => return Err(io::Error::other("an earlier upload (`WITH`) is unknown; run the program again")),
            Some(Some((sharing, _))) => {
                let added = OwnInputs::of(&mut inputs);
                sharing.add(inputs, &mut options).and_then(|()| sharing.flush())?;
                self.additions.insert(name(&options), added);
            }
            None => {
                let shared = SharedInputs::begin(inputs, run, master, &mut options)?;
                self.held.insert(name(&options), shared);
            }
        }
        Ok(name(&options))
    }

    /// Creates a set with the files of `set` and the checkpoint of `job`. `None` if there is no usable checkpoint.
    fn resume(&mut self, job: &JobId, set: &str, master: &Connection) -> io::Result<Option<ServiceName>> {
        let inheritance = match self.inheritances.entry(set.to_owned()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let unknown = || io::Error::other("`SET` names no upload of this program");
                let (inputs, _) = self.held.get_mut(shared_set_of(set)).ok_or_else(unknown)?;
                new.insert(CheckpointInheritance::with_inputs(inputs, self.additions.get(set))?)
            }
        };
        inheritance.set_for_replacement(master, job)
    }
}

/// Serves requests one at a time until the channel is closed.
pub(super) fn serve(shared: &SharedRelay, requests: &Receiver<Vec<u8>>, files: UserFiles) {
    let mut links = FileLinkPools::default();
    let mut collector = DeclaredCollector::new(files);
    for line in requests {
        let fields: Value = serde_json::from_slice(&line).unwrap_or_default();
        let request = RelayFileRequest::deserialize(&fields).map_err(io::Error::other);
        let outcome = request.and_then(|request| serve_with_retries(shared, &request, &mut links, &mut collector));
        let mut answer = outcome.unwrap_or_else(|error| json!({"ERROR": "FAILED", "DETAIL": error.to_string()}));
        answer["ID"] = fields["ID"].clone();
        // The program may exit as soon as it has the last answer.
        if requests.is_empty() {
            links.flush_receipts();
        }
        shared.emit(&answer);
    }
}

fn serve_with_retries(
    shared: &SharedRelay,
    request: &RelayFileRequest,
    links: &mut FileLinkPools,
    collector: &mut DeclaredCollector,
) -> io::Result<Value> {
    let mut attempt = 1;
    loop {
        let outcome = match request {
            RelayFileRequest::Project(request) => {
                let opened = RelayedProject::open(request, shared.batch.as_ref())?;
                let software = (shared.find_software)(&opened.project.root, &opened.project.directory());
                let answer =
                    json!({"ROOT": opened.project.root, "SOFTWARE": software.as_deref().and_then(Path::to_str)});
                *locked(&shared.project) = Some(opened);
                RELAYED_NOTES.get_or_init(|| shared.output.clone());
                return Ok(answer);
            }
            RelayFileRequest::Upload(request) => {
                upload(shared, |uploads, master| uploads.send(request, master, shared))
            }
            RelayFileRequest::Relocate { set, project } => {
                upload(shared, |uploads, master| uploads.relocate(set, project, master))
            }
            RelayFileRequest::Inherit(request) => request.serve(shared),
            RelayFileRequest::Resume { job_id, set } => resume(shared, &job_id_of(job_id)?, set),
            RelayFileRequest::Download { job_id, name, result, path } => {
                let missing = || io::Error::new(ErrorKind::NotFound, format!("job {job_id} has no output `{name}`"));
                download(shared, job_id, result.as_ref().map(Json::of).as_ref(), links, &mut |outputs| {
                    outputs
                        .copy(&outputs.internal_output(name)?.ok_or_else(missing)?, &mut File::create(path)?)
                        .map(|()| json!({}))
                })
            }
            RelayFileRequest::Collect { job_id, result, path, relocated } => {
                let job = &job_id_of(job_id)?;
                let tops = relocated.as_ref().map_or(Ok(vec![work_dir()]), DeclaredFiles::relocated_outputs)?;
                download(shared, job_id, Some(&Json::of(result)), links, &mut |outputs| {
                    collector.save(job, outputs, &tops, path)
                })
            }
            RelayFileRequest::Merge { job_id, result, set, is_ok } => {
                let job = &job_id_of(job_id)?;
                download(shared, job_id, Some(&Json::of(result)), links, &mut |outputs| {
                    locked(&shared.project).as_ref().ok_or_else(no_project)?.merge(set, job, *is_ok, outputs)
                })
            }
            RelayFileRequest::Judge(request) => return Ok(request.serve()),
            RelayFileRequest::Gather(request) => {
                let saved = &collector.saved.for_job(&job_id_of(&request.job_id)?);
                let result = &Json::of(&request.result);
                download(shared, &request.job_id, Some(result), links, &mut |outputs| request.serve(outputs, saved))
            }
            RelayFileRequest::Install { job_id, from, path } => {
                return collector.install(&job_id_of(job_id)?, from, path).map(|()| json!({}));
            }
        };
        match outcome {
            Ok(Some(answer)) => return Ok(answer),
            Ok(None) => {}
            Err(error) if attempt < MAX_ATTEMPTS && mutirao_files::is_transient(&error) => attempt += 1,
            Err(error) => return Err(error),
        }
        thread::sleep(RETRY_INTERVAL);
    }
}

/// Uploads a file set. Returns `None` while the master for new jobs is unavailable.
fn upload(
    shared: &SharedRelay,
    send: impl FnOnce(&mut RelayUploads, &mut Connection) -> io::Result<(String, Value)>,
) -> io::Result<Option<Value>> {
    // Failover also takes the `uploads` lock, so keeping it locked stops the master from changing during the upload.
    let mut uploads = locked(&shared.uploads);
    let primary = locked(&shared.sessions).primary;
    let Some(mut master) = locked(&shared.sessions).all[primary].connected_master() else { return Ok(None) };
    let (set, mut answer) = match send(&mut uploads, &mut master) {
        Err(_) if master.connect().is_err_and(|error| error.is_unreachable()) => return Ok(None),
        sent => sent?,
    };
    locked(&shared.sessions).sets.insert(set.clone(), primary);
    answer["SET"] = set.into();
    Ok(Some(answer))
}

/// Answers `RESUME`. Returns `None` while the master for new jobs is unavailable.
fn resume(shared: &SharedRelay, job: &JobId, set: &str) -> io::Result<Option<Value>> {
    // As for an upload, this lock stops the master from changing.
    let mut uploads = locked(&shared.uploads);
    let primary = locked(&shared.sessions).primary;
    let Some(master) = locked(&shared.sessions).all[primary].connected_master() else { return Ok(None) };
    let resumed = if has_checkpoint(&master, job)? { uploads.resume(job, set, &master)? } else { None };
    let Some(resumed) = resumed else { return Ok(Some(json!({}))) };
    locked(&shared.sessions).sets.insert(resumed.to_string(), primary);
    Ok(Some(json!({"SET": resumed.as_str()})))
}

fn no_project() -> io::Error {
    io::Error::other("expected the request `PROJECT` first")
}

fn job_id_of(text: &str) -> io::Result<JobId> {
    JobId::new(text).ok_or_else(|| io::Error::other("`JOB_ID` is not a valid job ID"))
}

/// Downloads a job's outputs, trying each connected master. Returns `None` while none is connected.
fn download(
    shared: &SharedRelay,
    job: &str,
    result: Option<&Json>,
    links: &mut FileLinkPools,
    save: &mut dyn FnMut(&JobOutputs) -> io::Result<Value>,
) -> io::Result<Option<Value>> {
    let job = job_id_of(job)?;
    let masters = Vec::from_iter(locked(&shared.sessions).all.iter().filter_map(RelaySession::connected_master));
    let mut failure = None;
    for master in masters.iter().rev() {
        match save(&links.outputs_of(master, &job, result)) {
            Ok(answer) => return Ok(Some(answer)),
            Err(error) => failure = Some(error),
        }
    }
    failure.map_or(Ok(None), Err)
}
