//! Runs a job with files on a worker: fetches the inputs, runs the service and uploads the outputs. Only then is the
//! core told that the execution has finished, so a finished job's files are durable.

mod cache;
mod checkpoint;
mod checkpoint_tree;
mod datasets;
mod forwarder;
mod inputs;
mod meter;
mod outputs;
mod overlap;
mod peek;
mod places;
mod resuming;
mod setups;
mod slow_start;
mod stopped;

use std::io::{self, ErrorKind};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded};
pub(crate) use forwarder::Forwarder;
pub(crate) use inputs::{RunInputs, check_out_app_inputs};
use meter::{TrafficMeter, TransferPhase};
use mutirao_auth::nonce;
use mutirao_core::Input;
use mutirao_files::attached::OutputsSummary;
use mutirao_files::link::{LinkPool, LinkRequest, ObjectSink, TransferLink, TransferPeer};
use mutirao_files::store::AccessScope;
use mutirao_files::unread::OpenWatch;
use mutirao_files::worker::{Checkout, worker_entries};
use mutirao_files::{RECONNECT_TIMEOUT, STALL_TIMEOUT, TreePath, is_transient, stopped};
use mutirao_process::limits;
use mutirao_service::setup::{CacheAccess, JobCondaEnv, SetupAccess, SetupLease};
use mutirao_service::{Failure, Workspace};
use mutirao_state_machine::grace_policy::{GracePolicy, MAX_GRACE};
use mutirao_state_machine::refusals::DISK_IS_FULL;
use mutirao_state_machine::{LinkId, Outcome, Run, RunId};
use mutirao_transport::Certificates;
use mutirao_wire::cause::Cause;
use mutirao_wire::checkpoint::PRINTED_FILE;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::{FileInstructions, OUTPUT_FILE, SINGLE_USE_SUFFIX, shared_set_of};
use mutirao_wire::slots::{CIRCLE_METHOD, FILES_OUT_OF_REACH, ISOLATED_METHOD};
use mutirao_wire::stable_text::format_stable;
use mutirao_wire::{Address, JobOrder, Json, ServiceName};

use crate::{SharedFiles, TransferState, Transfers};

/// How long a job stays on a worker that has run out of open files or threads before it is returned to its master,
/// which may reassign it to the same worker immediately.
const EXHAUSTION_DELAY: Duration = Duration::from_secs(5);

/// The maximum number of threads that prefetch the inputs of upcoming jobs.
const MAX_PREFETCHING: usize = 64;

/// Everything needed to fetch and deliver the files of one attempt.
struct RunFiles {
    shared: Arc<SharedFiles>,
    instructions: Arc<FileInstructions>,
    /// Whether the job's service is `shell`.
    is_command: bool,
    /// The paths of the checkpoint in the directory of the run.
    checkpoints: Vec<TreePath>,
    /// What the attempt has started from, if its job has a checkpoint.
    origin: OnceLock<resuming::AttemptOrigin>,
    /// The worker's own master, which also relays the files of a guest job.
    master: Address,
    tls: Option<Certificates>,
    pool: Arc<LinkPool>,
    /// The run's scope in the store. It keeps a job from getting a file of another master or borrower by naming its
    /// hash.
    scope: AccessScope,
    /// The inputs that are datasets.
    datasets: Vec<TreePath>,
    /// Whether another job may get the run's directory afterwards.
    is_dir_reusable: bool,
    /// Disconnects when the run has ended or is no longer wanted.
    stop: Receiver<()>,
    wait: slow_start::StartWait,
    meter: TrafficMeter,
    grace_policy: GracePolicy,
    started_at: Instant,
    run: RunId,
}

impl RunFiles {
    fn is_guest(&self) -> bool {
        self.instructions.scope.is_some()
    }

    fn is_stopped(&self) -> bool {
        self.stop.try_recv() == Err(TryRecvError::Disconnected)
    }

    fn check_running(&self) -> io::Result<()> {
        self.meter.advance(0);
        if self.is_stopped() { Err(stopped()) } else { Ok(()) }
    }

    /// Runs `work` with a handle for the master that issued the transfer token.
    fn with_peer<T>(&self, work: impl FnOnce(TransferPeer<'_>) -> io::Result<T>) -> io::Result<T> {
        let token = &self.instructions.pass;
        let connect =
            |_| TransferLink::open(&self.master, self.tls.as_ref(), STALL_TIMEOUT, &format!("File-Pass: {token}\r\n"));
        let template = LinkRequest { token: Some(token.clone()), ..LinkRequest::default() };
        let timeout = match self.grace_policy {
            GracePolicy::Growing if !self.is_guest() => MAX_GRACE,
            // How long to keep retrying may depend on how long the job has run. A guest that has only just started
            // gives up sooner: it loses little by being returned to its own master, which does not count the attempt.
            timeout => timeout.rerun_after(self.started_at.elapsed()).max(RECONNECT_TIMEOUT),
        };
        let progress = &|bytes| self.meter.advance(bytes);
        let remaining = &|bytes| self.meter.set_remaining(bytes);
        let forward = |peer: &TransferPeer<'_>, sink: &mut dyn ObjectSink| self.forward(peer, sink, None);
        let forwarded = self.shared.forwarder.is_some().then_some(&forward as _);
        work(TransferPeer {
            timeout,
            progress,
            remaining,
            forwarded,
            ..TransferPeer::new(&self.pool, Some(&connect), template, &|| self.check_running())
        })
    }

    /// The outcome of a run that cannot get its inputs. A guest job goes back to its master, whose own workers may be
    /// able to run it.
    fn failure(&self, error: &io::Error) -> Outcome {
        let (cause, words) = match error.kind() {
            ErrorKind::StorageFull => (Cause::DiskFull, DISK_IS_FULL),
            _ if self.is_guest() && is_transient(error) => (Cause::FilesOutOfReach, FILES_OUT_OF_REACH),
            _ => return failure(error),
        };
        Outcome::from(Failure::broken(format!("{words}: {error}"))).because(cause)
    }
}

pub(crate) struct FileRunEntry {
    run_files: Arc<RunFiles>,
    workspace: Arc<Workspace>,
    /// The run's directory. `None` until the inputs have arrived, or if the run needs none.
    checkout: Option<Checkout>,
    /// The required outputs. The command counts as failed if any is missing.
    expected: Vec<outputs::ExpectedOutput>,
    /// Dropped to stop the transfers.
    stop_sender: Option<Sender<()>>,
    unsent: Arc<stopped::UnsentMarker>,
    saving: Option<checkpoint::SaverHandle>,
    /// Detects whether the run opens any of its dependencies' outputs, which are in the directory `after`.
    watch: Option<OpenWatch>,
    /// Keeps the setup's directory alive, if the run uses it instead of fetching inputs.
    _setup_lease: Option<SetupLease>,
}

impl Transfers<'_> {
    /// Starts `run` if it has file instructions, and returns `None`. Otherwise returns it for the caller to start.
    pub fn start_with_files(&mut self, run: Run) -> Option<Run> {
        let (Some(instructions), Some(_)) = (run.files.clone(), &run.attempt) else { return Some(run) };
        let Some((master, link)) = self.host.view().current_master() else { return Some(run) };
        let master = master.clone();
        let id = run.run;
        let is_command = run.service.as_str() == "shell";
        let set = instructions.set.as_str();
        let scope = instructions.scope.as_ref().map(ToString::to_string);
        let mut workspace = Workspace::new(self.files.scratch.join(nonce()), instructions.max_bytes);
        // The owner is absent for a guest without a setup. No two users share a set either.
        let user = || {
            instructions
                .owner
                .as_ref()
                .map_or_else(|| format_stable("Err(%)", &[&set.to_owned()]), |owner| format_stable("Ok(%)", &[owner]))
        };
        let owner = |method: &ServiceName| format_stable("(%, %, %, %)", &[&master, &scope, method, &user()]).0;
        // A speculative attempt duplicates a job that is running on a borrowed slot. In the job's own lab, it shares
        // the installed environment of its user's ordinary jobs.
        let is_speculative = run.method.as_str() == ISOLATED_METHOD && scope.is_none();
        let installer = if is_speculative { &ServiceName::run() } else { &run.method };
        let spec = Arc::new(if is_command { CommandSpec::parse(&run.params) } else { CommandSpec::default() });
        workspace.is_guest = scope.is_some();
        if spec.project.is_some() || spec.places().is_some() {
            workspace.own_entries.extend(worker_entries().chain([OUTPUT_FILE, PRINTED_FILE]));
            let setups = Arc::clone(&self.files.shared.setups);
            workspace.caches = scope.is_none().then(|| CacheAccess { setups, owner: owner(&run.method) });
        }
        workspace.command = Some((run.params.clone(), Arc::clone(&spec)));
        let environment =
            spec.conda.as_ref().map(|conda| JobCondaEnv::new(conda, installer.as_str(), owner(installer)));
        workspace.setups = (spec.setup.is_some() || environment.is_some()).then(|| SetupAccess {
            setups: Arc::clone(&self.files.shared.setups),
            owner: owner(&run.method),
            run: shared_set_of(set).to_owned(),
            spec: Arc::clone(&spec),
            job_files: OnceLock::new(),
            environment,
        });
        let prepared = workspace.setups.as_ref().and_then(SetupAccess::lease_without_inputs);
        workspace.ready_setup = prepared.as_ref().map(|lease| lease.number);
        let has_directory = instructions.has_directory() && prepared.is_none();
        let checkpoints = resuming::checkpoint_paths(&instructions, &spec);
        if let Some(asked) = instructions.stop_within {
            let checkpoint = Some(setups::to_paths(&checkpoints)).filter(|paths: &Vec<_>| !paths.is_empty());
            // A speculative attempt duplicates an attempt that is running on a borrowed slot. It starts from that
            // attempt's checkpoint but saves none, because the original keeps saving its own.
            let to_save = if run.method.as_str() == ISOLATED_METHOD { None } else { checkpoint };
            let limit = match run.method.as_str() {
                CIRCLE_METHOD => self.files.max_stop_within.min(super::DEFAULT_MAX_STOP_WITHIN),
                _ => self.files.max_stop_within,
            };
            workspace.set_stop(asked, limit, to_save);
        }
        let workspace = Arc::new(workspace);
        let (wanted, stop) = bounded(0);
        // A resident process that only reads its inputs outlives the job, and may keep them open. Somebody else's
        // sandboxed process could then watch the next job that gets the directory.
        let is_watched = run.method != ServiceName::run() && spec.resident.as_ref().is_some_and(|it| !it.has_outputs);
        let run_files = Arc::new(RunFiles {
            is_dir_reusable: !is_watched && !set.ends_with(SINGLE_USE_SUFFIX),
            checkpoints,
            run: id,
            ..self.run_files(&instructions, (is_command, &spec), (master, link), stop)
        });
        if spec.inherited.is_some() || spec.variables_key().is_some() {
            // A guest gets fewer variables, and must never find those of another lab's job.
            let key = spec.variables_key().map(|key| format!("{} {scope:?} {key}", run_files.master));
            let run_files = Arc::clone(&run_files);
            workspace.set_variables_source(move || {
                let fetch = || run_files.with_peer(|peer| peer.variables()).map(|answer| answer.variables);
                match &key {
                    Some(key) => run_files.shared.fetched_variables.get_or_fetch(key, fetch),
                    None => fetch(),
                }
            });
        }
        let expected = if has_directory { outputs::expected_outputs(&spec) } else { Vec::new() };
        let asks_later = prepared.is_none() && is_command && run_files.confirm_after_setup(&spec, &workspace);
        let entry = FileRunEntry {
            run_files: Arc::clone(&run_files),
            workspace: Arc::clone(&workspace),
            checkout: None,
            expected: expected.clone(),
            stop_sender: Some(wanted),
            unsent: Arc::new(stopped::UnsentMarker),
            saving: None,
            watch: None,
            _setup_lease: prepared,
        };
        self.files.runs.insert(id, entry);
        self.enable_peeking(&run_files);
        if !has_directory {
            if asks_later {
                run_files.wait.mark_preparing();
                self.schedule_transfer_poll();
            } else {
                run_files.wait.end();
            }
            self.run_with_files(run, None);
            return None;
        }
        self.files.mark_used(self.now);
        self.schedule_transfer_poll();
        run_files.meter.begin(TransferPhase::Fetching);
        let fetch = move || {
            let provided = inputs::prepare(&run_files, &workspace, &expected);
            let proceed = |provided| {
                if asks_later {
                    run_files.wait.mark_preparing()
                } else {
                    run_files.confirm_start()?
                }
                Ok(provided)
            };
            Ok(provided.and_then(proceed).map_err(|error| {
                if run_files.check_running().is_ok()
                    && let Err(exhausted) = limits::probe()
                {
                    let _ = run_files.stop.recv_timeout(EXHAUSTION_DELAY);
                    return Outcome::from(Failure::broken(limits::explain_exhaustion(&exhausted)))
                        .because(Cause::HandedBack);
                }
                run_files.failure(&error)
            }))
        };
        self.spawn_blocking(fetch, move |transfers, fetched| match fetched.unwrap_or_else(|it| Err(failure(&it))) {
            Ok(inputs::PreparedInputs { checkout, params, watch }) => {
                if let Some(entry) = transfers.files.runs.get_mut(&id) {
                    entry.watch = watch;
                    entry.run_files.meter.begin(TransferPhase::Running);
                }
                transfers.run_with_files(Run { params: params.unwrap_or(run.params), ..run }, Some(checkout));
            }
            Err(outcome) => transfers.end_with_files(id, outcome),
        });
        None
    }

    /// What is needed to fetch a job's inputs from `master`, with whom this worker has the session `link`.
    fn run_files(
        &mut self,
        instructions: &Arc<FileInstructions>,
        (is_command, spec): (bool, &CommandSpec),
        (master, link): (Address, Option<LinkId>),
        stop: Receiver<()>,
    ) -> RunFiles {
        let borrower = instructions.scope.as_ref().map(ToString::to_string);
        RunFiles {
            is_dir_reusable: false,
            shared: Arc::clone(&self.files.shared),
            scope: AccessScope::of(&format_stable("% %", &[&master, &borrower]).0),
            datasets: datasets::parse_paths(&spec.datasets),
            pool: self.files.pool_to(&master),
            tls: self.host.tls_for_link(link),
            instructions: Arc::clone(instructions),
            is_command,
            checkpoints: Vec::new(),
            origin: OnceLock::new(),
            master,
            stop,
            wait: slow_start::StartWait::default(),
            meter: TrafficMeter::default(),
            grace_policy: self.files.grace_policy,
            started_at: Instant::now(),
            run: RunId(u64::MAX),
        }
    }

    /// Fetches the inputs of a job that was sent ahead into the cache, if it has any besides those of its batch.
    pub fn prefetch_inputs(&mut self, order: &JobOrder) {
        let Some(instructions) = &order.files else { return };
        let set = instructions.set.as_str();
        let master = self.host.view().current_master().map(|(master, link)| (master.clone(), link));
        if let Some(master) = master
            && instructions.has_directory()
            && shared_set_of(set) != set
        {
            let is_command = order.service.as_str() == "shell";
            let spec = if is_command { CommandSpec::parse(&order.params) } else { CommandSpec::default() };
            let run_files = self.run_files(instructions, (is_command, &spec), master, crossbeam_channel::never());
            self.spawn_prefetch(move || inputs::prefetch_own(&run_files, spec.datasets));
        }
    }

    /// Errors are ignored, because a job fetches whatever is still missing when it starts.
    fn spawn_prefetch(&mut self, prefetch: impl FnOnce() -> io::Result<()> + Send + 'static) {
        if self.files.prefetching < MAX_PREFETCHING {
            self.files.prefetching += 1;
            self.spawn_blocking(prefetch, |transfers, _| transfers.files.prefetching -= 1);
        }
    }

    fn run_with_files(&mut self, run: Run, checkout: Option<Checkout>) {
        let Some(entry) = self.files.runs.get_mut(&run.run) else { return };
        entry.checkout = checkout;
        let id = run.run;
        if entry.stop_sender.is_none() || !self.host.run_in(run, Arc::clone(&entry.workspace)) {
            return self.end_with_files(
                id,
                Failure::broken("this worker does not support --input or --output; run the job on another worker")
                    .into(),
            );
        }
        if entry.run_files.instructions.next && entry.checkout.is_some() {
            let run_files = Arc::clone(&entry.run_files);
            self.spawn_prefetch(move || inputs::prefetch(&run_files));
        }
        self.start_checkpoint_saver(id);
    }

    /// Takes over the `Finished` input of a run that may have outputs, in order to upload them before the core is told.
    /// Returns any other input for the caller to handle.
    pub fn intercept_finished(&mut self, input: Input) -> Option<Input> {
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
        let run_files = Arc::clone(&entry.run_files);
        let workspace = Arc::clone(&entry.workspace);
        let mut checkout = entry.checkout.take().unwrap_or_else(|| Checkout::adopt(&workspace.root));
        let expected = std::mem::take(&mut entry.expected);
        let delivers = entry.stop_sender.is_some() && workspace.is_used();
        let saving = entry.saving.take();
        let watch = entry.watch.take();
        let unsent = Arc::clone(&entry.unsent);
        if delivers {
            run_files.meter.begin(TransferPhase::Delivering);
            self.schedule_transfer_poll();
        }
        let step = move || {
            let is_unread = watch.is_some_and(|watch| watch.is_unread());
            if let Some(saving) = saving {
                saving.finish(&run_files, &mut outcome);
            }
            if delivers
                && let Err(error) = outputs::deliver(&run_files, &workspace, &mut checkout, &expected, &mut outcome)
            {
                log::warn!(target: crate::LOG, "outputs of a job are lost or missing: {error}");
                if run_files.is_guest() && is_transient(&error) {
                    outcome = run_files.failure(&io::Error::other(error));
                } else if workspace.files().is_some() {
                    // Fail the run only if it used files. Otherwise all that is lost is excess printed output: the
                    // result says what was omitted, and the command is not retried.
                    outcome = with_lost_outputs(outcome, &error);
                }
            }
            if is_unread && let Outcome::Ok(result) = &mut outcome {
                OutputsSummary::record_unread(result);
            }
            if run_files.check_running().is_err() && workspace.is_used() {
                stopped::deliver(run_files, workspace, checkout, unsent);
                return Ok(outcome);
            }
            // On failure, the directory is simply deleted instead of being reused.
            let _: io::Result<()> = release_checkout(&run_files, checkout);
            Ok(outcome)
        };
        self.spawn_and_report(step, move |mailbox, outcome| mailbox.end_run(run, outcome));
    }
}

impl TransferState {
    /// Aborts the transfers of a run that is being stopped. Its partial outputs are still offered to the master, in a
    /// separate upload.
    pub fn stop_transfers(&mut self, run: RunId) {
        if let Some(FileRunEntry { stop_sender, run_files, workspace, unsent, .. }) = self.runs.get_mut(&run)
            && stop_sender.take().is_some()
            && (run_files.instructions.has_directory() || workspace.is_used())
        {
            stopped::announce_pending_upload(Arc::clone(run_files), Arc::downgrade(unsent));
        }
    }

    /// Removes a finished run, and returns the `Finished` input for the core.
    pub fn remove_run(&mut self, run: RunId, outcome: io::Result<Outcome>) -> Input {
        self.runs.remove(&run);
        Input::Finished { run, outcome: outcome.unwrap_or_else(|error| failure(&error)) }
    }
}

/// Trims the cache if it is over its limit, and keeps the run's directory for reuse if another job may need it.
fn release_checkout(RunFiles { shared, is_dir_reusable, .. }: &RunFiles, checkout: Checkout) -> io::Result<()> {
    if shared.store.cache_headroom()?.is_none() {
        shared.store.trim(0)?;
    }
    if *is_dir_reusable {
        shared.spares.recycle(checkout, shared.max_spare_bytes()?);
    }
    Ok(())
}

fn failure(error: &io::Error) -> Outcome {
    Outcome::Failed { detail: error.to_string(), result: None, retry: is_transient(error), cause: Cause::Other }
}

/// Turns an outcome into a failure because outputs were lost, preserving what the run printed.
fn with_lost_outputs(outcome: Outcome, error: &io::Error) -> Outcome {
    match outcome {
        Outcome::Ok(result) => {
            // Remove the exit code: clients exit with it, and must not report success.
            let mut result = result.value();
            let is_command = result.as_object_mut().and_then(|fields| fields.remove("EXIT")).is_some();
            let result = is_command.then(|| Json::of(&result));
            Outcome::Failed { detail: error.to_string(), result, retry: is_transient(error), cause: Cause::Other }
        }
        Outcome::Failed { detail, result, retry, cause } => {
            Outcome::Failed { detail: format!("{detail}; {error}"), result, retry, cause }
        }
    }
}
