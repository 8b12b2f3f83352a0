//! A run with files: download the inputs, run the service, upload the outputs. The core learns of the end only after
//! that, so the files of a job that has ended are durable.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::mem;
use std::path::Path;
use std::sync::Arc;

use crossbeam_channel::{Sender, bounded};
use mutirao_auth::nonce;
use mutirao_service::{Failure, Workspace};
use mutirao_state_machine::{Input, LinkId, Outcome, Run, RunId};
use mutirao_transport::Certificates;
use mutirao_wire::files::{
    EXECUTABLES, FILE_NAME, FOR_ONE_JOB, FileOrder, LEFT_BEHIND_FIELD, LEFT_BEHIND_FILE, Listing, MAX_FILES,
    MAX_TREE_ENTRIES, OUTPUT_FILE, PARAMS_FILE, RESULT_FILE, RESULT_IN_FILE, is_optional,
};
use mutirao_wire::slots::FILES_OUT_OF_REACH;
use mutirao_wire::{Address, Json, MAX_JSON_BYTES, ServiceName, Stream};
use serde_json::Value;

use super::Remote;
use super::cache::{Cache, Inputs, Stamps};
use super::tree::{Item, Parcel, fits_archive, plain_name, refused, walk};
use crate::event_loop::reactor::Reactor;

/// A longer file of parameters is not read into memory. The service gets only its path.
const MAX_READ_PARAMS: u64 = 16 << 20;

/// What a run has got from its master.
#[derive(Default)]
struct Fetched {
    inputs: Inputs,
    /// The size of the largest archive of outputs. `None` for a master that takes none.
    archive_bytes: Option<u64>,
}

pub(super) struct FileRun {
    workspace: Arc<Workspace>,
    outputs: Remote,
    fetched: Fetched,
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
            (ServiceName::new(&order.service), self.core.view().current_master())
        else {
            return Some(run);
        };
        let id = run.run;
        let is_optional = is_optional(&order.set);
        let Some(params) = params else {
            let detail = format!("PARAMS is too long for a job with files; upload it as {PARAMS_FILE}");
            self.core.defer(Input::Finished { run: id, outcome: Failure::refused(detail).into() });
            return None;
        };
        let borrower = order.master.as_deref().and_then(|address| borrower_at(address, master));
        let is_guest = borrower.is_some();
        let source = borrower.unwrap_or_else(|| master.clone());
        // The name of a set includes that of its user.
        let set = if is_optional { "_" } else { &order.set };
        let cached_as = (!set.ends_with(FOR_ONE_JOB)).then(|| format!("{source} {set}"));
        let mut remote = Remote::of_node(source, self.tls_like(link), &order.set, order.ticket);
        let (wanted, stop) = bounded(0);
        // A borrower that this worker has never reached may be out of its reach, and is not waited for.
        remote.stop = stop;
        remote.is_known = (!is_guest).into();
        let workspace = Arc::new(Workspace::new(self.files.scratch.join(nonce()), order.max_bytes));
        let outputs = remote.in_folder(&order.folder);
        let after = order.after.then(|| outputs.clone());
        let entry = FileRun {
            workspace: Arc::clone(&workspace),
            outputs,
            fetched: Fetched::default(),
            is_guest,
            wanted: Some(wanted),
        };
        self.files.runs.insert(id, entry);
        let run = Run { service, params, ..run };
        let begun = self.scheduler.now;
        if is_optional && after.is_none() {
            self.run_with_files(run, Fetched::default());
            return None;
        }
        let cache = Arc::clone(&self.files.cache);
        self.scheduler.in_background(
            move || {
                let none =
                    Listing { max_bytes: Some(order.max_bytes), version: Some(String::new()), ..Listing::default() };
                let listing = if is_optional { none } else { list_inputs(&remote)? };
                fetch(&remote, &listing, after.as_ref(), &cache, cached_as, &workspace)
            },
            move |reactor, fetched| match fetched {
                Ok((fetched, params)) => {
                    let timeout = run.timeout.saturating_sub(reactor.scheduler.now.since(begun));
                    reactor.run_with_files(Run { params: params.unwrap_or(run.params), timeout, ..run }, fetched);
                }
                Err(error) => reactor.end_with_files(id, failure_of(&error, is_guest)),
            },
        );
        None
    }

    /// The certificates for a transfer, unless this link to the master does without them.
    pub(super) fn tls_like(&mut self, link: Option<LinkId>) -> Option<Certificates> {
        let slot = link.and_then(|link| self.sockets.connections.find(link));
        let is_plain =
            slot.and_then(|slot| self.sockets.connections.get(slot)).is_some_and(|it| !it.stream.is_encrypted());
        self.access.certificates.clone().filter(|_| !is_plain)
    }

    fn run_with_files(&mut self, run: Run, fetched: Fetched) {
        let Some(entry) = self.files.runs.get_mut(&run.run) else { return };
        entry.fetched = fetched;
        let id = run.run;
        let services = self.work.services.as_ref().filter(|_| entry.wanted.is_some());
        if !services.is_some_and(|services| services.run_in(run, Arc::clone(&entry.workspace))) {
            self.end_with_files(id, Failure::broken("this worker cannot give files to its services").into());
        }
    }

    pub(super) fn tidy_cache(&self) {
        if !self.files.cache.is_empty() {
            let cache = Arc::clone(&self.files.cache);
            let tidy = move || {
                cache.tidy();
                Ok(())
            };
            self.scheduler.in_background(tidy, |_, _| {});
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
        let Some(entry) = self.files.runs.get_mut(&run) else { return };
        let workspace = Arc::clone(&entry.workspace);
        let remote = entry.outputs.clone();
        let fetched = mem::take(&mut entry.fetched);
        let cache = Arc::clone(&self.files.cache);
        let delivers = entry.wanted.is_some() && workspace.is_used();
        let is_guest = entry.is_guest;
        let step = move || {
            if delivers && let Err(error) = deliver(&remote, &workspace, &fetched, &mut outcome) {
                log::warn!(target: crate::LOG, "outputs of a job are lost: {error}");
                // A command that only printed too much is not repeated. Its result says what was left out.
                if is_guest && is_passing(&error) {
                    outcome = failure_of(&error, true);
                } else if workspace.files().is_some() {
                    outcome = with_lost_outputs(outcome, &error);
                }
            }
            cache.take_back(fetched.inputs, &workspace.dir());
            // What remains is deleted when the node ends.
            let _ = fs::remove_dir_all(&workspace.root);
            Ok(outcome)
        };
        self.scheduler.in_background(step, move |reactor, outcome| {
            reactor.files.runs.remove(&run);
            let outcome = outcome.unwrap_or_else(|error| failure(&error));
            if let Some(input) = reactor.work.run_output.admit(Input::Finished { run, outcome }) {
                reactor.pass_input(input);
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

/// The inputs of a set, if they are complete. Each run asks, so the master decides anew whether it may read the set.
fn list_inputs(remote: &Remote) -> io::Result<Listing> {
    let listing = remote.list()?;
    if let Some(name) = listing.partial.keys().next() {
        return Err(refused(format!("the upload of `{name}` was not complete when the job began")));
    }
    if listing.files.is_empty() {
        return Err(refused("the master has no files in the set that FILES names; upload them before the job"));
    }
    Ok(listing)
}

/// Puts the inputs into the workspace. Also returns the parameters, if they are among them. `cached_as` names the
/// master and the set, if other runs may want the same inputs. `after`: the folder of a run that has predecessors.
fn fetch(
    remote: &Remote,
    listing: &Listing,
    after: Option<&Remote>,
    cache: &Cache,
    cached_as: Option<String>,
    workspace: &Workspace,
) -> io::Result<(Fetched, Option<Json>)> {
    let dir = workspace.dir();
    let outputs = after.map(super::after::version).transpose()?.unwrap_or_default();
    let key = cached_as.zip(listing.version.as_ref()).map(|(set, version)| format!("{set} {version} {outputs}"));
    let inputs = cache.provide(remote, listing, after, key, &dir)?;
    let mut params = None;
    if listing.files.get(PARAMS_FILE).is_some_and(|bytes| *bytes <= MAX_READ_PARAMS) {
        let text = fs::read(dir.join(PARAMS_FILE))?;
        let json = serde_json::from_slice::<&serde_json::value::RawValue>(&text);
        params =
            Some(Json::compact(json.map_err(|error| refused(format!("{PARAMS_FILE} is not JSON: {error}")))?.get()));
    }
    if after.is_some() {
        // No output of a predecessor becomes the standard input.
        workspace.set_inputs(listing.files.keys().filter(|name| *name != EXECUTABLES).map(Path::new));
    } else {
        workspace.set_inputs(inputs.stamps.keys().filter(|name| name.iter().count() == 1).map(|name| name.as_path()));
    }
    Ok((Fetched { inputs, archive_bytes: listing.max_bytes }, params))
}

/// Uploads the files that are new or changed, and what is too long for the result. A file that is refused
/// does not keep the others back; the error names it.
fn deliver(remote: &Remote, workspace: &Workspace, fetched: &Fetched, outcome: &mut Outcome) -> io::Result<()> {
    if let Outcome::Ok(result) = outcome
        && result.as_str().len() > MAX_JSON_BYTES
    {
        fs::write(workspace.root.join(RESULT_FILE), format!("{result}\n"))?;
        *result = Json::trusted(RESULT_IN_FILE);
    }
    let mut outputs = Outputs { archive_bytes: fetched.archive_bytes, ..Outputs::default() };
    let dir = workspace.dir();
    if dir.symlink_metadata().is_ok_and(|it| it.is_dir()) {
        walk(&dir, Path::new(""), &mut |name, path| outputs.add(name, path, &fetched.inputs.stamps))?;
    }
    if !outputs.left_behind.is_empty() {
        name_left_behind(&outputs.left_behind, workspace, outcome)?;
    }
    let beside = [OUTPUT_FILE, RESULT_FILE, LEFT_BEHIND_FILE, Stream::Out.as_str(), Stream::Err.as_str()];
    for name in beside.iter().filter(|name| workspace.root.join(name).exists()) {
        outputs.add(Path::new(name), &workspace.root.join(name), &Stamps::new())?;
    }
    let Outputs { parcel, mut refusals, archive_bytes, .. } = outputs;
    let count = parcel.plain.len() + parcel.packed.len();
    let most = if archive_bytes.is_some() { MAX_TREE_ENTRIES } else { MAX_FILES };
    if count > most {
        return Err(refused(format!("the job wrote {count} files; expected at most {most}")));
    }
    for mut part in parcel.into_parts(archive_bytes, &beside)? {
        let name = part.name.clone();
        match remote.upload(&name, &mut part, false) {
            Err(error) if is_passing(&error) => return Err(error),
            Err(error) => refusals.push(format!("the output {name:?} is lost: {error}")),
            Ok(()) => {}
        }
    }
    if refusals.is_empty() { Ok(()) } else { Err(refused(some_of(&refusals, "; "))) }
}

/// What a run has created or changed.
#[derive(Default)]
struct Outputs {
    /// As in [`Fetched`].
    archive_bytes: Option<u64>,
    parcel: Parcel,
    /// The names of links, of special files, and of what is in a directory and cannot be sent. They do not fail the
    /// job, because programs leave much in directories that nobody wants.
    left_behind: Vec<String>,
    /// Why files at the top cannot be sent. They fail the job.
    refusals: Vec<String>,
}

impl Outputs {
    /// Adds something that is in the directory of a run, unless it is an input. Returns whether to look into it.
    fn add(&mut self, name: &Path, path: &Path, inputs: &Stamps) -> io::Result<bool> {
        let metadata = path.symlink_metadata();
        let is_dir = metadata.as_ref().is_ok_and(|it| it.is_dir());
        let is_input = |metadata| inputs.get(name).is_some_and(|stamp| stamp.has_content_of(metadata));
        let is_input = metadata.as_ref().is_ok_and(is_input);
        let item = metadata.ok().filter(|it| it.is_dir() || it.is_file());
        let item = item.map(|metadata| Item { name: name.to_owned(), source: path.to_owned(), metadata, copy: None });
        let has_place = self.parcel.packed.len() + MAX_FILES < MAX_TREE_ENTRIES;
        let fits = |item: &Item| has_place && self.archive_bytes.is_some_and(|bytes| fits_archive(item, bytes));
        let is_readable = || if is_dir { fs::read_dir(path).is_ok() } else { File::open(path).is_ok() };
        match item {
            Some(_) if is_input && (!is_dir || is_readable()) => return Ok(is_dir),
            Some(item) if !is_dir && plain_name(name).is_some() => match File::open(path) {
                Ok(_) => self.parcel.add(item),
                Err(error) => self.refusals.push(format!("the output {name:?} is lost: {error}")),
            },
            Some(item) if fits(&item) && is_readable() => {
                self.parcel.add(item);
                return Ok(is_dir);
            }
            Some(_) if !is_dir && self.archive_bytes.is_none() => {
                self.refusals.push(format!("the job wrote {name:?}; expected {FILE_NAME}"));
            }
            Some(_) if is_dir && fs::read_dir(path).is_ok_and(|mut it| it.next().is_none()) => {}
            _ => self.left_behind.push(format!("{}{}", name.display(), if is_dir { "/" } else { "" })),
        }
        Ok(false)
    }
}

/// Names what is left behind in the result of a command. The result of another service is not ours to change, and that
/// of a command may be full, so then the names go into a file.
fn name_left_behind(names: &[String], workspace: &Workspace, outcome: &mut Outcome) -> io::Result<()> {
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
    fs::write(workspace.root.join(LEFT_BEHIND_FILE), names + "\n")
}

/// Joins the first ten texts, and counts the others.
fn some_of(texts: &[String], separator: &str) -> String {
    let (first, others) = texts.split_at(texts.len().min(10));
    let first = first.join(separator);
    if others.is_empty() { first } else { format!("{first} and {} more", others.len()) }
}
