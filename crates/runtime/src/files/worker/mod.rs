//! A run with files: fetch the inputs, run the service, deliver the outputs. The core learns of the end only after that,
//! so the files of a job that has ended are durable.

mod cache;
mod checkpoint;
mod datasets;
mod forwarder;
mod inputs;
mod meter;
mod outputs;
mod overlap;
mod resuming;
mod setups;
mod showing;
mod slow;
mod stopped;

use std::io::{self, ErrorKind};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded};
pub(super) use forwarder::Forwarder;
pub(super) use inputs::{Inputs, provide_plain};
use meter::{Meter, Phase};
use mutirao_auth::nonce;
use mutirao_files::attached::Attached;
use mutirao_files::link::{Link, Peer, Pool, Request, Sink};
use mutirao_files::sets::Remote;
use mutirao_files::store::Scope;
use mutirao_files::unread::Watch;
use mutirao_files::worker::Checkout;
use mutirao_files::{AWAY, Name, STALLED, is_passing, stopped};
use mutirao_service::setup::{Access, Environment, Lease};
use mutirao_service::{Failure, Workspace};
use mutirao_state_machine::patience::{LONGEST, Patience};
use mutirao_state_machine::refusals::DISK_IS_FULL;
use mutirao_state_machine::{Input, Outcome, Run, RunId};
use mutirao_transport::Certificates;
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::{FOR_ONE_JOB, FileOrder, PARAMS_FILE, shared_set_of};
use mutirao_wire::slots::{CIRCLE, FILES_OUT_OF_REACH, ISOLATED};
use mutirao_wire::spelling::spelled;
use mutirao_wire::{Address, Json, ServiceName};

use super::Shared;
use crate::event_loop::subjects::Transfers;

/// How long a worker tries to connect to the borrower of a guest job. Behind a firewall, nothing ever answers.
const REACH_BORROWER_WITHIN: Duration = Duration::from_secs(3);

/// How long a job stays with a worker whose disk is full, before it goes back to a master of an earlier release.
/// That may give it to the same worker again at once.
const FULL_PAUSE: Duration = Duration::from_secs(2);

/// The most threads that fetch the inputs of later jobs.
const MAX_PREFETCHING: usize = 64;

/// Where the files of one attempt are.
struct Supply {
    shared: Arc<Shared>,
    order: FileOrder,
    /// The paths of the checkpoint in the directory of the run.
    checkpoints: Vec<Name>,
    /// The root of the checkpoint that the attempt was offered.
    first_checkpoint: OnceLock<mutirao_files::Object>,
    /// Its own master. For a guest job without a pass: the borrower.
    master: Address,
    tls: Option<Certificates>,
    pool: Arc<Pool>,
    /// No job gets a file of another master, or of another borrower, by naming its hash.
    scope: Scope,
    /// The inputs that are datasets.
    datasets: Vec<Name>,
    /// Is closed when the run is over or not wanted any more.
    stop: Receiver<()>,
    wait: slow::Wait,
    meter: Meter,
    patience: Patience,
    begun: Instant,
    /// Where the cause of a failure is reported, and for which run.
    report: (crate::event_loop::mailbox::Post, RunId),
}

impl Supply {
    /// Whether the master hears of transfers. If not, it counts fetching towards the time limit.
    fn reports_traffic(&self) -> bool {
        self.order.traffic && self.order.pass.is_some()
    }

    fn is_guest(&self) -> bool {
        self.order.master.is_some()
    }

    fn is_stopped(&self) -> bool {
        self.stop.try_recv() == Err(TryRecvError::Disconnected)
    }

    fn go_on(&self) -> io::Result<()> {
        self.meter.advance(0);
        if self.is_stopped() { Err(stopped()) } else { Ok(()) }
    }

    /// Does some work with the master that has given the pass.
    fn with_peer<T>(&self, work: impl FnOnce(Peer<'_>) -> io::Result<T>) -> io::Result<T> {
        let pass = self.order.pass.as_deref().unwrap_or_default();
        let dial = |_| Link::open(&self.master, self.tls.as_ref(), STALLED, &format!("File-Pass: {pass}\r\n"));
        let about = Request { pass: self.order.pass.clone(), ..Request::default() };
        let patience = match self.patience {
            Patience::Growing if !self.is_guest() => LONGEST,
            // A young guest had better go back to its master, which does not count.
            patience => patience.before_repeating(self.begun.elapsed()).max(AWAY),
        };
        let progress = &|bytes| self.meter.advance(bytes);
        let remaining = &|bytes| self.meter.set_remaining(bytes);
        let forward = |peer: &Peer<'_>, sink: &mut dyn Sink| self.forward(peer, sink, None);
        let forwarded = self.shared.forwarder.is_some().then_some(&forward as _);
        work(Peer {
            patience,
            progress,
            remaining,
            forwarded,
            ..Peer::new(&self.pool, Some(&dial), about, &|| self.go_on())
        })
    }

    /// The plain files of the set, at a master of an earlier release or behind a lender of one.
    fn remote(&self) -> Remote {
        let mut remote =
            Remote::of_node(self.master.clone(), self.tls.clone(), &self.order.set, self.order.ticket.clone());
        remote.stop = self.stop.clone();
        // A borrower that this worker has never reached may be out of its reach, and is not waited for.
        remote.is_known = (!self.is_guest()).into();
        if self.is_guest() {
            remote.patience = REACH_BORROWER_WITHIN;
        }
        remote
    }

    /// The outcome of a run that cannot get its inputs. A guest job goes back to its master, whose own workers may be
    /// able to run it.
    fn failure(&self, error: &io::Error) -> Outcome {
        let (cause, words) = match error.kind() {
            ErrorKind::StorageFull => (Cause::DiskFull, DISK_IS_FULL),
            _ if self.is_guest() && (is_passing(error) || self.order.pass.is_none()) => {
                (Cause::FilesOutOfReach, FILES_OUT_OF_REACH)
            }
            _ => return failure(error),
        };
        let (post, run) = &self.report;
        mutirao_service::Report::fails(post, *run, cause);
        Outcome::Failed { detail: format!("{words}: {error}"), result: None, retry: true }
    }
}

pub(super) struct FileRun {
    supply: Arc<Supply>,
    workspace: Arc<Workspace>,
    /// `None` until the inputs have arrived, and for a run without a directory.
    checkout: Option<Checkout>,
    /// The paths of the outputs without which a command has failed.
    expected: Vec<outputs::Expected>,
    /// Dropped to stop the transfers.
    wanted: Option<Sender<()>>,
    unsent: Arc<stopped::Unsent>,
    saving: Option<checkpoint::Saving>,
    /// Tells whether the run opens a file in `after`.
    watch: Option<Watch>,
    /// Keeps the directory of its setup, if the run relies on that and has fetched no inputs.
    _prepared: Option<Lease>,
}

impl Transfers<'_> {
    /// Starts a run that has files. Returns any other.
    pub(crate) fn start_with_files(&mut self, run: Run) -> Option<Run> {
        let Some((order, params)) = run.attempt.as_ref().and_then(|_| FileOrder::of(&run.service, &run.params)) else {
            return Some(run);
        };
        let (Some(service), Some((own, link))) = (ServiceName::new(&order.service), self.core.view().current_master())
        else {
            return Some(run);
        };
        let id = run.run;
        let Some(params) = params else {
            let detail = format!("PARAMS is too long for a job with files; upload it as {PARAMS_FILE}");
            self.core.defer(Input::Finished { run: id, outcome: Failure::refused(detail).into() });
            return None;
        };
        let borrower = order.master.as_deref().filter(|_| order.pass.is_none()).and_then(|it| borrower_at(it, own));
        let master = borrower.unwrap_or_else(|| own.clone());
        let mut workspace = Workspace::new(self.files.scratch.join(nonce()), order.max_bytes);
        // An earlier release does not pass the owner on. No two users have the same set.
        let user = || {
            order.owner.as_ref().map_or_else(|| spelled("Err(%)", &[&order.set]), |owner| spelled("Ok(%)", &[owner]))
        };
        let owner = |method: &ServiceName| spelled("(%, %, %, %)", &[&master, &order.scope, method, &user()]).0;
        // A speculative attempt at home reads the environment that the other jobs of its user have there.
        let is_speculative = run.method.as_str() == ISOLATED && order.master.is_none();
        let installer = if is_speculative { &ServiceName::run() } else { &run.method };
        let spec =
            Arc::new(if service.as_str() == "shell" { CommandSpec::parse(&params) } else { CommandSpec::default() });
        workspace.is_guest = order.scope.is_some() || order.master.is_some();
        workspace.command = Some((params.clone(), Arc::clone(&spec)));
        let environment =
            spec.conda.as_ref().map(|conda| Environment::new(conda, installer.as_str(), owner(installer)));
        workspace.setups = (spec.setup.is_some() || environment.is_some()).then(|| Access {
            setups: Arc::clone(&self.files.shared.setups),
            owner: owner(&run.method),
            run: shared_set_of(&order.set).to_owned(),
            spec: Arc::clone(&spec),
            given: OnceLock::new(),
            environment,
        });
        let prepared = workspace.setups.as_ref().and_then(Access::without_inputs);
        let has_directory = order.has_directory() && prepared.is_none();
        let checkpoints = resuming::paths(&order, &spec);
        if let Some(asked) = order.stop_within_ms.map(Duration::from_millis) {
            let checkpoint = Some(setups::paths_of(&checkpoints)).filter(|paths: &Vec<_>| !paths.is_empty());
            // A speculative attempt begins with the checkpoint of the guest, which goes on saving its own.
            let to_save = if run.method.as_str() == ISOLATED { None } else { checkpoint };
            let limit = match run.method.as_str() {
                CIRCLE => self.files.max_stop_within.min(super::DEFAULT_MAX_STOP_WITHIN),
                _ => self.files.max_stop_within,
            };
            workspace.set_stop(asked, limit, to_save);
        }
        let workspace = Arc::new(workspace);
        let (wanted, stop) = bounded(0);
        let supply = Arc::new(Supply {
            shared: Arc::clone(&self.files.shared),
            scope: Scope::of(&spelled("% %", &[&master, &order.scope]).0),
            datasets: datasets::named_in(&spec.datasets),
            pool: self.files.pool_to(&master),
            tls: self.tls_like(link),
            order,
            checkpoints,
            first_checkpoint: OnceLock::new(),
            master,
            stop,
            wait: slow::Wait::default(),
            meter: Meter::default(),
            patience: self.files.patience,
            begun: Instant::now(),
            report: (self.scheduler.post.clone(), id),
        });
        if spec.inherited.is_some() {
            let supply = Arc::clone(&supply);
            workspace.fetch_variables_with(move || Ok(supply.with_peer(|peer| peer.variables())?.variables));
        }
        let expected = if has_directory { outputs::expected(&spec) } else { Vec::new() };
        let asks_later = prepared.is_none() && service.as_str() == "shell" && supply.ask_after_setup(&spec, &workspace);
        let entry = FileRun {
            supply: Arc::clone(&supply),
            workspace: Arc::clone(&workspace),
            checkout: None,
            expected: expected.clone(),
            wanted: Some(wanted),
            unsent: Arc::new(stopped::Unsent),
            saving: None,
            watch: None,
            _prepared: prepared,
        };
        self.files.runs.insert(id, entry);
        self.show_directory(&supply);
        let run = Run { service, params, ..run };
        if !has_directory {
            if asks_later {
                supply.wait.prepare();
                self.watch_inputs();
            } else {
                supply.wait.end();
            }
            self.run_with_files(run, None);
            return None;
        }
        let begun = self.scheduler.now;
        self.files.is_used(begun);
        self.watch_inputs();
        supply.meter.begin(Phase::Fetching);
        let fetch = move || {
            let provided = inputs::provide(&supply, &workspace, &expected);
            let go_on = |provided| {
                if asks_later {
                    supply.wait.prepare()
                } else {
                    supply.ask_to_start()?
                }
                Ok(provided)
            };
            Ok(provided.and_then(go_on).map_err(|error| {
                if error.kind() == ErrorKind::StorageFull && supply.order.pass.is_none() {
                    let _ = supply.stop.recv_timeout(FULL_PAUSE);
                }
                supply.failure(&error)
            }))
        };
        self.on_thread(fetch, move |transfers, fetched| match fetched.unwrap_or_else(|it| Err(failure(&it))) {
            Ok(inputs::Provided { checkout, params, waited, watch }) => {
                if let Some(entry) = transfers.files.runs.get_mut(&id) {
                    entry.watch = watch;
                    entry.supply.meter.begin(Phase::Running);
                    if !entry.supply.reports_traffic() {
                        let spent = transfers.scheduler.now.since(begun).saturating_sub(waited);
                        entry.workspace.time_spent.get_or_init(|| spent);
                    }
                }
                transfers.run_with_files(Run { params: params.unwrap_or(run.params), ..run }, Some(checkout));
            }
            Err(outcome) => transfers.end_with_files(id, outcome),
        });
        None
    }

    fn run_with_files(&mut self, run: Run, checkout: Option<Checkout>) {
        let Some(entry) = self.files.runs.get_mut(&run.run) else { return };
        entry.checkout = checkout;
        let id = run.run;
        let services = self.work.services.as_ref().filter(|_| entry.wanted.is_some());
        if !services.is_some_and(|services| services.run_in(run, Arc::clone(&entry.workspace))) {
            return self.end_with_files(id, Failure::broken("this worker cannot give files to its services").into());
        }
        let has_next = entry.supply.order.next && entry.checkout.is_some();
        if has_next && entry.supply.order.pass.is_some() && self.files.prefetching < MAX_PREFETCHING {
            let supply = Arc::clone(&entry.supply);
            self.files.prefetching += 1;
            // Whatever it fails to fetch, the next job fetches itself.
            self.on_thread(move || inputs::prefetch(&supply), |transfers, _| transfers.files.prefetching -= 1);
        }
        self.keep_checkpoint(id);
    }

    pub(crate) fn stop_transfers(&mut self, run: RunId) {
        if let Some(FileRun { wanted, supply, workspace, unsent, .. }) = self.files.runs.get_mut(&run)
            && wanted.take().is_some()
            && supply.order.pass.is_some()
            && (supply.order.has_directory() || workspace.is_used())
        {
            stopped::announce(Arc::clone(supply), Arc::downgrade(unsent));
        }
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
        let supply = Arc::clone(&entry.supply);
        let workspace = Arc::clone(&entry.workspace);
        let mut checkout = entry.checkout.take().unwrap_or_else(|| Checkout::of(&workspace.root));
        let expected = std::mem::take(&mut entry.expected);
        let delivers = entry.wanted.is_some() && workspace.is_used();
        let saving = entry.saving.take();
        let watch = entry.watch.take();
        let unsent = Arc::clone(&entry.unsent);
        if delivers {
            supply.meter.begin(Phase::Delivering);
            self.watch_inputs();
        }
        let step = move || {
            let is_unread = watch.is_some_and(|watch| watch.is_unread());
            if let Some(saving) = saving {
                saving.finish(&supply, &mut outcome);
            }
            if delivers
                && let Err(error) = outputs::deliver(&supply, &workspace, &mut checkout, &expected, &mut outcome)
            {
                log::warn!(target: crate::LOG, "outputs of a job are lost or missing: {error}");
                if supply.is_guest() && is_passing(&error) {
                    outcome = supply.failure(&io::Error::other(error));
                } else if workspace.files().is_some() {
                    // A command that only printed too much is not repeated. Its result says what was left out.
                    outcome = with_lost_outputs(outcome, &error);
                }
            }
            if is_unread && let Outcome::Ok(result) = &mut outcome {
                Attached::note_unread(result);
            }
            if supply.go_on().is_err() && supply.order.pass.is_some() && workspace.is_used() {
                stopped::deliver(supply, workspace, checkout, unsent);
                return Ok(outcome);
            }
            // Should this fail, the directory is deleted like any that cannot be a spare.
            let _: io::Result<()> = put_away(&supply, checkout);
            Ok(outcome)
        };
        self.end_run_after(run, step);
    }

    /// Forgets a run whose last step is done. Returns its end, for the core.
    pub(crate) fn forget_run(&mut self, run: RunId, outcome: io::Result<Outcome>) -> Input {
        self.files.runs.remove(&run);
        Input::Finished { run, outcome: outcome.unwrap_or_else(|error| failure(&error)) }
    }
}

/// Keeps the directory of a run as a spare if another job may want it, and the cache within its limit.
fn put_away(Supply { shared, order, .. }: &Supply, checkout: Checkout) -> io::Result<()> {
    if shared.store.left_of_limit()?.is_none() {
        shared.store.trim(0)?;
    }
    if !order.set.ends_with(FOR_ONE_JOB) {
        shared.spares.take_back(checkout, shared.room_for_spares()?);
    }
    Ok(())
}

/// Where this worker finds the master of a guest job. A loopback address is meant as the owner sees it.
fn borrower_at(address: &str, owner: &Address) -> Option<Address> {
    let address: Address = address.parse().ok()?;
    let is_at_owner = address.is_loopback() && !owner.is_loopback();
    Some(if is_at_owner { Address { host: owner.host.clone(), ..address } } else { address })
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
