//! The library's `Client`, with which programs submit jobs, make calls, subscribe to events and take locks.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_transport::Certificates;
use mutirao_wire::files::{RESULT_FILE, RESULT_IN_FILE};
use mutirao_wire::{
    Address, Body, Call, CallAnswer, DEFAULT_CALL, Event, JobAnswer, JobId, JobOptions, JobOutput, JobRef, JobStatus,
    JobView, JobsQuery, Json, ServiceMethod, Submit, Token, Watch,
};
use serde_json::Value;
use uuid::Uuid;

use super::ask::{self, AskError as Error, NodeReply, RequestChannel, ask, follow_redirects};
use super::connection::Connection;
use super::credentials::{Credentials, TokenSource};
use super::event_stream::{EventStream, StreamEvent};
use super::failover::{ask_about, switch_to_key_holder};
use super::files::compiled::restrict;
use super::files::hold::FileSetHold;
use super::files::inputs::{Exclusions, InputFiles, InputNaming};
use super::files::outputs::JobOutputs;
use super::files::saved::SavedOutputs;
use super::files::upload::SharedInputs;
use super::lock::Lock;
use super::masters::{KnownMasters, parse_addresses};
use super::question::each_page_of_jobs;
use super::waiting::JobWaiter;

/// The default timeout for connecting, and for requests that are answered immediately.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of upload digests to remember. If an upload's digest was dropped, an update treats its files as
/// changed.
const MAX_UPLOADS: usize = 200_000;

/// A blocking client for a node. It connects on the first request, and reconnects if the connection is lost.
///
/// The client learns the cluster's other masters from the first. It finds a job on whichever master has it, and fails
/// over if its own master is unreachable.
///
/// ```no_run
/// # mod mutirao { pub use {mutirao_client::*, serde_json::json}; }
/// use mutirao::{Client, json};
///
/// let mut client = Client::new("127.0.0.1:9101")?;
/// let job = client.submit("primes.count", json!({ "n": 100 }))?;
/// println!("{}", client.wait(&job)?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Client {
    pub(super) node: Connection,
    timeout: Duration,
    /// The master that received the last upload.
    uploaded_to: Option<Address>,
    /// The content digest of each uploaded file set.
    pub(super) uploads: std::collections::HashMap<mutirao_wire::SetName, String>,
}

/// Keeps uploaded inputs on their master while no job uses them. Drop it when the last of their jobs is submitted.
#[must_use = "the inputs may be deleted between two jobs once this is dropped"]
pub struct Upload {
    _hold: Option<FileSetHold>,
}

impl Client {
    /// A client of the node at `host:port`, such as `127.0.0.1:9101`, or of several masters of one cluster, separated
    /// by commas. It does not connect yet.
    pub fn new(address: impl Display) -> Result<Client, Error> {
        let all = parse_addresses(&address.to_string())?;
        Ok(Client::from_connection(
            KnownMasters::new(all[0].clone(), all).connection(DEFAULT_TIMEOUT, Credentials::default()),
        ))
    }

    #[doc(hidden)]
    pub fn with_credentials(address: Address, credentials: Credentials) -> Client {
        Client::from_connection(Connection::new(address, DEFAULT_TIMEOUT).with_credentials(credentials))
    }

    /// Creates a client for another node, with the same credentials.
    #[doc(hidden)]
    pub fn for_address(&self, address: Address) -> Client {
        Client::with_credentials(address, self.node.credentials.clone())
    }

    #[doc(hidden)]
    pub fn from_connection(node: Connection) -> Client {
        Client { node, timeout: DEFAULT_CALL, uploaded_to: None, uploads: Default::default() }
    }

    /// Sets the timeout for connecting, and for requests that are answered immediately. Default 10 s.
    pub fn patience(mut self, patience: Duration) -> Client {
        self.node.timeout = patience;
        self
    }

    /// The token for a protected node. Nodes to which a call is redirected get it too. It goes to another machine
    /// only with [`Client::tls`] or [`Client::insecure`].
    pub fn token(mut self, token: Token) -> Client {
        self.node.disconnect();
        self.node.credentials.login = Some(TokenSource::Fixed(token));
        self
    }

    /// Lets the token go to other machines without TLS, like `--insecure`. Whoever can read the network can then use it.
    pub fn insecure(mut self) -> Client {
        self.node.credentials.is_insecure = true;
        self
    }

    /// Enables TLS. The certificates must include a CA, and a client identity if the node requires one.
    pub fn tls(mut self, certificates: Certificates) -> Client {
        self.node.disconnect();
        self.node.credentials.certificates = Some(certificates);
        self
    }

    /// Time limit of a [`Client::call`]. Default 30 s, at most 1 h.
    pub fn timeout(self, timeout: Duration) -> Client {
        Client { timeout, ..self }
    }

    /// Submits a job for `SERVICE.METHOD`. When this returns, the master has written the job to disk, unless it runs
    /// without persistence.
    pub fn submit(&mut self, target: &str, params: Value) -> Result<JobId, Error> {
        Ok(self.submit_job(Submit::to(target, &params)?)?.job_id)
    }

    /// Submits a job with a custom priority, delay, key or number of attempts. A job without a key gets a random one,
    /// so that it can be resent without duplication if the answer is lost. [`Error::Unsure`] means that the master
    /// became unavailable before answering, and did not recover within a minute.
    pub fn submit_job(&mut self, job: Submit) -> Result<JobView, Error> {
        self.submit_with(job, &JobOptions::default())
    }

    /// Like [`Client::submit_job`], with options such as a batch, resource needs or dependencies.
    pub fn submit_with(&mut self, job: Submit, options: &JobOptions) -> Result<JobView, Error> {
        match self.uploaded_to.as_ref().filter(|_| options.files.is_some()) {
            Some(master) => self.node.switch_to(master),
            None => _ = self.node.allow_failover(),
        }
        self.send_job(job, options)
    }

    /// Uploads files and directories once and records them in `options`, which any number of jobs can then use.
    ///
    /// A relative path appears unchanged in the job's directory; any other path appears under its last component. With
    /// no paths, the jobs get an empty directory for their outputs. Jobs with files are submitted to the master that
    /// received the last upload. Compiled files add their platform to the needs in `options`, if a worker has it.
    pub fn upload(&mut self, paths: &[&Path], options: &mut JobOptions) -> Result<Upload, Error> {
        let paths: Vec<PathBuf> = paths.iter().map(PathBuf::from).collect();
        let inputs = Exclusions::new(&[], None)
            .and_then(|none| InputFiles::find(&paths, InputNaming::AsTyped, &none))
            .map_err(Error::Files)?;
        let content = inputs.digest();
        self.node.allow_failover();
        self.node.connect()?;
        if let Some(platform) = inputs.platform(&self.node) {
            restrict(&mut options.needs, platform);
        }
        let hold = match inputs.is_empty() {
            true => inputs.send(&mut self.node, options).map(|()| None),
            false => SharedInputs::begin(inputs, &Uuid::new_v4().to_string(), &mut self.node, options)
                .map(|(_, hold)| Some(hold)),
        };
        let hold = hold.map_err(Error::Files)?;
        self.uploaded_to = Some(self.node.address().clone());
        if self.uploads.len() >= MAX_UPLOADS {
            self.uploads.clear();
        }
        self.uploads.extend(options.files.clone().map(|set| (set, content)));
        Ok(Upload { _hold: hold })
    }

    /// Waits for a job with files to finish, successfully or not, and saves all its outputs in `dir`. The directory is
    /// created if necessary, and files with the same names are replaced. A file edited since an earlier download is
    /// kept as `.NAME.edited-1`, and an identical file is not fetched again. Other old versions go to the trash, from
    /// which `mutirao job undo` restores them.
    pub fn download(&mut self, job: &JobId, dir: impl AsRef<Path>) -> Result<JobView, Error> {
        let job = self.wait_for_job(job, None, Watch::No, &mut |_| ())?;
        let outputs = JobOutputs::new(&self.node, &job.job_id, job.result.as_ref(), Default::default());
        let saved = SavedOutputs::default().for_job(&job.job_id);
        saved.make_dir(dir.as_ref()).map_err(Error::Files)?;
        outputs.save_all(dir.as_ref(), &Default::default(), &[], &saved).map_err(Error::Files)?;
        Ok(job)
    }

    fn send_job(&mut self, mut job: Submit, options: &JobOptions) -> Result<JobView, Error> {
        if self.node.connect_for_jobs().is_ok() {
            self.node.refresh_masters();
        }
        if let Some(master) = job
            .key
            .as_ref()
            .filter(|_| options.files.is_none())
            .and_then(|key| switch_to_key_holder(&mut self.node, key))
        {
            log::warn!("{master} does not answer, so it is not known whether it has a job with the same key");
        }
        job.key.get_or_insert_with(|| Uuid::new_v4().to_string());
        let reply = ask::submit(&mut self.node, &Submit { wait: None, follow: false, ..job }, options, &mut sleep)?;
        self.parse_job(reply)
    }

    /// Waits for the job to finish and returns its result. Any status other than OK gives [`Error::Job`]. It keeps
    /// waiting while the job's master is unavailable and no other has a replica; use [`Client::status`] to wait with a
    /// timeout.
    pub fn wait(&mut self, job: &JobId) -> Result<Value, Error> {
        self.wait_for_job(job, None, Watch::No, &mut |_| ()).and_then(|job| self.result_value(job))
    }

    /// Like [`Client::wait`], but also passes the job's new output to `output`.
    pub fn follow(&mut self, job: &JobId, mut output: impl FnMut(&JobOutput)) -> Result<Value, Error> {
        self.wait_for_job(job, None, Watch::Bytes, &mut output).and_then(|job| self.result_value(job))
    }

    /// Returns the job's state once it has finished, or after `within` at the latest.
    pub fn status(&mut self, job: &JobId, within: Duration) -> Result<JobView, Error> {
        self.wait_for_job(job, Some(Instant::now() + within), Watch::No, &mut |_| ())
    }

    /// Cancels the job. This has no effect on a finished job.
    pub fn cancel(&mut self, job: &JobId) -> Result<JobView, Error> {
        let job = JobRef::Id(job.clone());
        let reply = ask_about(self.node.allow_failover(), &job, &Body::cancel(job.clone()))?;
        self.parse_job(reply)
    }

    /// The jobs that the master knows, in the order in which it accepted them. The query selects a status or a service.
    pub fn jobs(&mut self, query: JobsQuery) -> Result<Vec<JobView>, Error> {
        let mut jobs = Vec::new();
        each_page_of_jobs::<Error>(self.node.allow_failover(), query, |_, _, page| {
            jobs.extend(page.jobs.into_iter().flatten());
            Ok(())
        })?;
        Ok(jobs)
    }

    /// Calls `SERVICE.METHOD` directly, without creating a job, so nothing is stored or retried. The node forwards the
    /// call to a worker or peer that offers the service.
    pub fn call(&mut self, target: &str, params: Value) -> Result<Value, Error> {
        let ServiceMethod { service, method } = target.parse()?;
        let timeout = self.timeout;
        let call = Call { service, method, params: Json::of(&params), timeout, hops: 0, ignored: None };
        let patience = self.node.timeout();
        let credentials = self.node.credentials.clone();
        let mut open = |address: &Address| {
            Box::new(Connection::new(address.clone(), patience).with_credentials(credentials.clone()))
                as Box<dyn RequestChannel>
        };
        let (_, reply) = follow_redirects(self.node.allow_failover(), &mut open, &mut |node, hops| {
            ask(node, Body::Call(Box::new(Call { hops, ..call.clone() })), timeout)
        })?;
        reply.read(self.node.address()).map(|(_, CallAnswer { result, .. })| result.value())
    }

    /// Subscribes to the node's events from now on.
    pub fn events(&self) -> Result<Events, Error> {
        let stream = EventStream::new(self.reachable_master(), self.node.credentials.clone());
        Ok(Events(Some(stream.connected()?)))
    }

    /// Blocks until this program holds the lease `name`, a distributed lock shared by all clients of the node's
    /// consensus group.
    pub fn lock(&self, name: &str) -> Result<Lock, Error> {
        loop {
            if let Some(lock) = Lock::acquire(&self.node, name, Duration::from_secs(30))? {
                return Ok(lock);
            }
        }
    }

    /// Acquires the lease `name` if it is free.
    pub fn try_lock(&self, name: &str) -> Result<Option<Lock>, Error> {
        Lock::acquire(&self.node, name, Duration::ZERO)
    }

    /// Sends a raw protocol request such as `{"TASK": "LOAD"}` without retrying, and returns the answer.
    pub fn ask(&mut self, request: &Value) -> Result<Value, Error> {
        // Use a new connection, so that the request is never resent and an earlier answer cannot be mistaken for its
        // own.
        self.node.disconnect();
        let request = request.to_string();
        self.node.allow_failover();
        let line = self.node.ask(&request)?;
        let reply = ask::check_reply(self.node.address(), ask::decode(self.node.address(), line)?)?;
        Ok(Json::new(reply.line.as_str()).unwrap_or_else(Json::null).value())
    }

    fn wait_for_job(
        &mut self,
        job: &JobId,
        until: Option<Instant>,
        output: Watch,
        print: &mut dyn FnMut(&JobOutput),
    ) -> Result<JobView, Error> {
        let notify = |text: &str| log::info!("{text}");
        let mut waiting =
            JobWaiter { until, output, print, on_accepted: None, pause: &mut sleep, notify, reports_running: true };
        let reply = waiting.run(self.node.allow_failover(), waiting.query(JobRef::Id(job.clone())))?;
        self.parse_job(reply)
    }

    /// The first reachable master, beginning with the current one.
    fn reachable_master(&self) -> Address {
        let mut connection = self.node.duplicate();
        if connection.masters().has_multiple() {
            // If no master is reachable, the following request fails with the same error.
            let _: Result<(), _> = connection.connect();
        }
        connection.address().clone()
    }

    fn parse_job(&self, reply: NodeReply) -> Result<JobView, Error> {
        reply.read(self.node.address()).map(|(_, JobAnswer { job, .. })| job)
    }

    /// The result of a job that has ended.
    fn result_value(&self, job: JobView) -> Result<Value, Error> {
        match &job.result {
            Some(result) if job.status == JobStatus::Ok && result.as_str() == RESULT_IN_FILE => {
                let mut json = Vec::new();
                let outputs = JobOutputs::new(&self.node, &job.job_id, Some(result), Default::default());
                let file = outputs
                    .internal_output(RESULT_FILE)
                    .and_then(|file| file.ok_or_else(|| io::ErrorKind::NotFound.into()));
                file.and_then(|file| outputs.copy(&file, &mut json)).map_err(Error::Files)?;
                serde_json::from_slice(&json).map_err(|error| Error::Files(io::Error::other(error)))
            }
            Some(result) if job.status == JobStatus::Ok => Ok(result.value()),
            None if job.status == JobStatus::Ok => Ok(Value::Null),
            _ => Err(Error::Job(Box::new(job))),
        }
    }
}

/// An iterator over a node's events. It reconnects after an error, and events in between are lost. It ends only after a
/// token or certificate error.
pub struct Events(Option<EventStream>);

impl Iterator for Events {
    type Item = Result<Event, Error>;

    fn next(&mut self) -> Option<Result<Event, Error>> {
        loop {
            match self.0.as_mut()?.next(Duration::from_secs(3600)) {
                StreamEvent::Event(event) => return Some(Ok(event)),
                StreamEvent::Lost(error) => {
                    self.0.take_if(|_| error.is_denied());
                    return Some(Err(error));
                }
                StreamEvent::Connected | StreamEvent::Nothing => {}
            }
        }
    }
}
