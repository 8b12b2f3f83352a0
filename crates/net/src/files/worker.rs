//! A run with files: download the inputs, run the service, upload the outputs. The core learns of the end only after that,
//! so the files of a job that has ended are durable.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crossbeam_channel::{Sender, bounded};
use mutirao_auth::nonce;
use mutirao_machine::{Input, Outcome, Run, RunId};
use mutirao_service::{Failure, Workspace};
use mutirao_sorted::SortedMap;
use mutirao_store::disk::create_scratch_dir;
use mutirao_store::files::check_room;
use mutirao_wire::files::{
    FILE_NAME, FileOrder, LEFT_BEHIND_FIELD, LEFT_BEHIND_FILE, MAX_FILES, PARAMS_FILE, RESULT_FILE, RESULT_IN_FILE,
    is_file_name, is_optional,
};
use mutirao_wire::slots::FILES_OUT_OF_REACH;
use mutirao_wire::{Address, Json, MAX_JSON_BYTES, ServiceName};
use serde_json::Value;

use super::Remote;
use crate::event_loop::reactor::Reactor;

/// A longer file of parameters is not read into memory. The service gets only its path.
const MAX_READ_PARAMS: u64 = 16 << 20;

/// The inputs of a run, each with its time of modification.
type Inputs = SortedMap<String, SystemTime>;

pub(super) struct FileRun {
    workspace: Arc<Workspace>,
    outputs: Remote,
    inputs: Inputs,
    /// The files are at another master than that of this worker.
    is_guest: bool,
    /// Dropped to stop the transfers.
    wanted: Option<Sender<()>>,
}

impl Reactor {
    /// Starts a run that has files. Returns any other.
    pub(crate) fn start_with_files(&mut self, run: Run) -> Option<Run> {
        let Some((order, params)) = run.attempt.as_ref().and_then(|_| FileOrder::of(&run.service, &run.params)) else {
            return Some(run);
        };
        let (Some(service), Some((master, link))) =
            (ServiceName::new(&order.service), self.node.view().current_master())
        else {
            return Some(run);
        };
        let (id, is_optional) = (run.run, is_optional(&order.set));
        let Some(params) = params else {
            let detail = format!("PARAMS is too long for a job with files; upload it as {PARAMS_FILE}");
            self.later.push(Input::Finished { run: id, outcome: Failure::refused(detail).into() });
            return None;
        };
        let slot = link.and_then(|link| self.connections.find(link));
        let is_plain = slot.and_then(|slot| self.connections.get(slot)).is_some_and(|it| !it.stream.is_encrypted());
        let tls = self.guard.certificates.clone().filter(|_| !is_plain);
        let borrower = order.master.as_deref().and_then(|address| borrower_at(address, master));
        let is_guest = borrower.is_some();
        let mut remote = Remote::of_node(borrower.unwrap_or_else(|| master.clone()), tls, &order.set, order.ticket);
        let (wanted, stop) = bounded(0);
        // A borrower that this worker has never reached may be out of its reach, and is not waited for.
        (remote.stop, remote.is_known) = (stop, (!is_guest).into());
        let workspace = Arc::new(Workspace::new(self.files.scratch.join(nonce()), order.max_bytes));
        let outputs = remote.in_folder(&order.folder);
        let entry = FileRun {
            workspace: Arc::clone(&workspace),
            outputs,
            inputs: Inputs::new(),
            is_guest,
            wanted: Some(wanted),
        };
        self.files.runs.insert(id, entry);
        let (run, begun) = (Run { service, params, ..run }, self.now);
        if is_optional {
            self.run_with_files(run, Inputs::new());
            return None;
        }
        self.in_background(
            move || fetch(&remote, &workspace),
            move |reactor, fetched| match fetched {
                Ok((inputs, params)) => {
                    let timeout = run.timeout.saturating_sub(reactor.now.since(begun));
                    reactor.run_with_files(Run { params: params.unwrap_or(run.params), timeout, ..run }, inputs);
                }
                Err(error) => reactor.end_with_files(id, failure_of(&error, is_guest)),
            },
        );
        None
    }

    fn run_with_files(&mut self, run: Run, inputs: Inputs) {
        let Some(entry) = self.files.runs.get_mut(&run.run) else { return };
        entry.inputs = inputs;
        let (id, services) = (run.run, self.services.as_ref().filter(|_| entry.wanted.is_some()));
        if !services.is_some_and(|services| services.run_in(run, Arc::clone(&entry.workspace))) {
            self.end_with_files(id, Failure::broken("this worker cannot give files to its services").into());
        }
    }

    pub(crate) fn stop_transfers(&mut self, run: RunId) {
        self.files.runs.entry(run).and_modify(|entry| entry.wanted = None);
    }

    /// Takes the end of a run that may have outputs. Returns any other input.
    pub(crate) fn keep_outputs(&mut self, input: Input) -> Option<Input> {
        let Input::Finished { run, outcome } = input else { return Some(input) };
        if self.files.runs.get(&run).is_some_and(|entry| entry.workspace.is_used()) {
            self.end_with_files(run, outcome);
            return None;
        }
        self.files.runs.remove(&run);
        Some(Input::Finished { run, outcome })
    }

    fn end_with_files(&mut self, run: RunId, mut outcome: Outcome) {
        let Some(entry) = self.files.runs.get(&run) else { return };
        let (workspace, remote, inputs) = (Arc::clone(&entry.workspace), entry.outputs.clone(), entry.inputs.clone());
        let delivers = entry.wanted.is_some() && workspace.is_used();
        let is_guest = entry.is_guest;
        let step = move || {
            if delivers && let Err(error) = deliver(&remote, &workspace, &inputs, &mut outcome) {
                log::warn!(target: crate::LOG, "outputs of a job are lost: {error}");
                // A command that only printed too much is not repeated. Its result says what was left out.
                if is_guest && is_passing(&error) {
                    outcome = failure_of(&error, true);
                } else if workspace.files().is_some() {
                    outcome = with_lost_outputs(outcome, &error);
                }
            }
            // What remains is deleted when the node ends.
            let _ = fs::remove_dir_all(&workspace.root);
            Ok(outcome)
        };
        self.in_background(step, move |reactor, outcome| {
            reactor.files.runs.remove(&run);
            let outcome = outcome.unwrap_or_else(|error| failure(&error));
            if let Some(input) = reactor.run_output.admit(Input::Finished { run, outcome }) {
                reactor.tell(input);
            }
        });
    }
}

/// Where this worker finds the master of a guest job. A loopback address is meant as the owner sees it.
fn borrower_at(address: &str, owner: &Address) -> Option<Address> {
    let address: Address = address.parse().ok()?;
    let is_at_owner = address.is_loopback() && !owner.is_loopback();
    Some(if is_at_owner { Address { host: owner.host.clone(), ..address } } else { address })
}

/// Whether another attempt may not have this error.
fn is_passing(error: &io::Error) -> bool {
    !matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::FileTooLarge)
}

fn failure(error: &io::Error) -> Outcome {
    Outcome::Failed { detail: error.to_string(), result: None, retry: is_passing(error) }
}

/// The outcome of a run of which some outputs are lost. It keeps what the run has printed.
fn with_lost_outputs(outcome: Outcome, error: &io::Error) -> Outcome {
    match outcome {
        Outcome::Ok(result) => {
            // Clients end with the exit code of a command, which must not be 0 now.
            let mut result = result.value();
            let is_of_command = result.as_object_mut().and_then(|fields| fields.remove("EXIT")).is_some();
            let result = is_of_command.then(|| Json::of(&result));
            Outcome::Failed { detail: error.to_string(), result, retry: is_passing(error) }
        }
        Outcome::Failed { detail, result, retry } => {
            Outcome::Failed { detail: format!("{detail}; {error}"), result, retry }
        }
    }
}

/// Like [`failure`]. A guest job goes back to its master, whose own workers may be able to run it.
fn failure_of(error: &io::Error, is_guest: bool) -> Outcome {
    match is_guest {
        true => Outcome::Failed { detail: format!("{FILES_OUT_OF_REACH}: {error}"), result: None, retry: true },
        false => failure(error),
    }
}

/// An error that another attempt would have, too.
fn refused(detail: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, detail.into())
}

/// Downloads the inputs. Also returns the parameters, if they are among them.
fn fetch(remote: &Remote, workspace: &Workspace) -> io::Result<(Inputs, Option<Json>)> {
    let (listing, dir, mut inputs) = (remote.list()?, workspace.dir(), Inputs::new());
    if let Some(name) = listing.partial.keys().next() {
        return Err(refused(format!("the upload of `{name}` was not complete when the job began")));
    }
    if listing.files.is_empty() {
        return Err(refused("the master has no files in the set that FILES names; upload them before the job"));
    }
    let bytes = listing.files.values().copied().fold(0, u64::saturating_add);
    let prepared = create_scratch_dir(&dir).and_then(|()| check_room(&dir, bytes, 0));
    prepared.map_err(|error| io::Error::other(format!("the worker cannot store the inputs: {error}")))?;
    for name in listing.files.keys() {
        let mut file = File::create(dir.join(name))?;
        remote.download(name, 0, &mut file)?;
        // Times are coarse. With an earlier one, any change by the service shows.
        file.set_modified(SystemTime::now() - Duration::from_secs(5))?;
        inputs.insert(name.clone(), file.metadata()?.modified()?);
    }
    let mut params = None;
    if listing.files.get(PARAMS_FILE).is_some_and(|bytes| *bytes <= MAX_READ_PARAMS) {
        let text = fs::read(dir.join(PARAMS_FILE))?;
        let json = serde_json::from_slice::<&serde_json::value::RawValue>(&text);
        params =
            Some(Json::compact(json.map_err(|error| refused(format!("{PARAMS_FILE} is not JSON: {error}")))?.get()));
    }
    workspace.set_inputs(inputs.keys());
    Ok((inputs, params))
}

/// Uploads the files that are new or changed, and what is too long for the result. A file that is refused
/// does not keep the others back; the error names it.
fn deliver(remote: &Remote, workspace: &Workspace, inputs: &Inputs, outcome: &mut Outcome) -> io::Result<()> {
    if let Outcome::Ok(result) = outcome
        && result.as_str().len() > MAX_JSON_BYTES
    {
        fs::write(workspace.root.join(RESULT_FILE), format!("{result}\n"))?;
        *result = Json::trusted(RESULT_IN_FILE);
    }
    let (mut outputs, left_behind) = outputs_of(workspace, inputs)?;
    if !left_behind.is_empty() {
        name_left_behind(&left_behind, workspace, &mut outputs, outcome)?;
    }
    if outputs.len() > MAX_FILES {
        return Err(refused(format!("the job wrote {} files; expected at most {MAX_FILES}", outputs.len())));
    }
    let mut refusals = Vec::new();
    for (name, path) in &outputs {
        if !is_file_name(name) {
            refusals.push(format!("the job wrote {name:?}; expected {FILE_NAME}"));
            continue;
        }
        let file = File::open(path).map_err(|error| refused(error.to_string()));
        match file.and_then(|mut file| remote.upload(name, &mut file, false)) {
            Err(error) if is_passing(&error) => return Err(error),
            Err(error) => refusals.push(format!("the output {name:?} is lost: {error}")),
            Ok(()) => {}
        }
    }
    if refusals.is_empty() { Ok(()) } else { Err(refused(some_of(&refusals, "; "))) }
}

/// The new and changed files by their names, and the names of what cannot be an output: links, special files, and
/// directories that are not empty.
fn outputs_of(workspace: &Workspace, inputs: &Inputs) -> io::Result<(SortedMap<String, PathBuf>, Vec<String>)> {
    let mut outputs = SortedMap::new();
    let mut left_behind = Vec::new();
    for dir in [workspace.dir(), workspace.root.clone()].iter().filter(|dir| dir.exists()) {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let metadata = entry.metadata()?;
            if metadata.is_file() {
                if inputs.get(&name) != Some(&metadata.modified()?) {
                    outputs.insert(name, entry.path());
                }
            } else if !metadata.is_dir() {
                left_behind.push(name);
            } else if entry.path() != workspace.dir() && !fs::read_dir(entry.path()).is_ok_and(|it| it.count() == 0) {
                left_behind.push(name + "/");
            }
        }
    }
    left_behind.sort();
    Ok((outputs, left_behind))
}

/// Names what is left behind in the result of a command. The result of another service is not ours to change, and that
/// of a command may be full, so then the names go into a file.
fn name_left_behind(
    names: &[String],
    workspace: &Workspace,
    outputs: &mut SortedMap<String, PathBuf>,
    outcome: &mut Outcome,
) -> io::Result<()> {
    let names = some_of(&Vec::from_iter(names.iter().map(|name| format!("{name:?}"))), ", ");
    if let Outcome::Ok(result) | Outcome::Failed { result: Some(result), .. } = outcome
        && let Value::Object(mut fields) = result.value()
        && fields.contains_key("STDOUT")
    {
        fields.insert(LEFT_BEHIND_FIELD.to_owned(), names.as_str().into());
        let longer = Json::of(&Value::Object(fields));
        if longer.as_str().len() <= MAX_JSON_BYTES {
            *result = longer;
            return Ok(());
        }
    }
    let path = workspace.root.join(LEFT_BEHIND_FILE);
    fs::write(&path, names + "\n")?;
    outputs.insert(LEFT_BEHIND_FILE.to_owned(), path);
    Ok(())
}

/// Joins the first ten texts, and counts the others.
fn some_of(texts: &[String], separator: &str) -> String {
    let (first, others) = texts.split_at(texts.len().min(10));
    let first = first.join(separator);
    if others.is_empty() { first } else { format!("{first} and {} more", others.len()) }
}
