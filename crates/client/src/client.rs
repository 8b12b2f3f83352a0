//! The client: jobs, calls, events and locks of a node, for programs.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_transport::Certificates;
use mutirao_wire::files::{RESULT_FILE, RESULT_IN_FILE};
use mutirao_wire::{
    Address, Body, Call, CallAnswer, DEFAULT_CALL, Event, JobAnswer, JobId, JobOptions, JobOutput, JobRef, JobStatus,
    JobView, JobsQuery, Json, Submit, Target, Token, Watch,
};
use serde_json::Value;
use uuid::Uuid;

use super::ask::{self, AskError as Error, Conversation, Reply, ask, follow};
use super::connection::Connection;
use super::credentials::{Credentials, Login};
use super::event_stream::{EventStream, StreamEvent};
use super::failover::{ask_about, go_to_key};
use super::files::inputs::{Exclusions, Inputs, Naming};
use super::files::outputs::JobOutputs;
use super::files::saved::Saved;
use super::files::upload::Hold;
use super::lock::Lock;
use super::masters::{Masters, parse_addresses};
use super::question::each_page_of_jobs;
use super::waiting::Waiting;

/// Time limit for a connection, and for each answer that is due at once.
const PATIENCE: Duration = Duration::from_secs(10);

/// How many uploads are remembered by their content. For an update, one that is forgotten counts as changed.
const MAX_UPLOADS: usize = 200_000;

/// Talks to a node. It connects when it has something to ask, and again after the connection was lost.
///
/// It learns the other masters of the cluster from the first. It finds a job at whichever of them has it, and goes on
/// with another one when its own cannot be reached.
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
    /// The master that has got the last upload.
    uploaded_to: Option<Address>,
    /// The digest of the content of each set that it has uploaded.
    pub(super) uploads: std::collections::HashMap<mutirao_wire::SetName, String>,
}

/// Keeps uploaded inputs on their master while no job uses them. Drop it when the last of their jobs is submitted.
#[must_use = "the inputs may be deleted between two jobs once this is dropped"]
pub struct Upload {
    _hold: Option<Hold>,
}

impl Client {
    /// A client of the node at `host:port`, such as `127.0.0.1:9101`, or of several masters of one cluster, separated
    /// by commas. It does not connect yet.
    pub fn new(address: impl Display) -> Result<Client, Error> {
        let all = parse_addresses(&address.to_string())?;
        Ok(Client::over(Masters::new(all[0].clone(), all).connection(PATIENCE, Credentials::default())))
    }

    #[doc(hidden)]
    pub fn showing(address: Address, credentials: Credentials) -> Client {
        Client::over(Connection::new(address, PATIENCE).showing(credentials))
    }

    /// A client of another node, with the same credentials.
    #[doc(hidden)]
    pub fn of_another(&self, address: Address) -> Client {
        Client::showing(address, self.node.credentials.clone())
    }

    #[doc(hidden)]
    pub fn over(node: Connection) -> Client {
        Client { node, timeout: DEFAULT_CALL, uploaded_to: None, uploads: Default::default() }
    }

    /// How long to wait for a connection, and for each answer that is due at once. Default 10 s.
    pub fn patience(mut self, patience: Duration) -> Client {
        self.node.patience = patience;
        self
    }

    /// The token for a protected node. Nodes to which a call is redirected get it too.
    pub fn token(mut self, token: Token) -> Client {
        self.node.hang_up();
        self.node.credentials.login = Some(Login::Fixed(token));
        self
    }

    /// Connects with TLS. The certificates need an authority, and an identity if the node demands one.
    pub fn tls(mut self, certificates: Certificates) -> Client {
        self.node.hang_up();
        self.node.credentials.certificates = Some(certificates);
        self
    }

    /// Time limit of a [`Client::call`]. Default 30 s, at most 1 h.
    pub fn timeout(self, timeout: Duration) -> Client {
        Client { timeout, ..self }
    }

    /// Submits a job for `SERVICE.METHOD`. When this returns, the job is on the disk of the master, unless the master
    /// was started without one.
    pub fn submit(&mut self, target: &str, params: Value) -> Result<JobId, Error> {
        Ok(self.submit_job(Submit::to(target, &params)?)?.job_id)
    }

    /// Submits a job with its own priority, delay, key or number of attempts. Without a key it gets a new one, so that
    /// it can be submitted again when the answer is lost, without a second job. [`Error::Unsure`] means that the master
    /// went away before its answer and did not return within a minute.
    pub fn submit_job(&mut self, job: Submit) -> Result<JobView, Error> {
        self.submit_with(job, &JobOptions::default())
    }

    /// Like [`Client::submit_job`], with options such as a batch, what the job needs, or the jobs that it waits for. A
    /// master that is too old for one of them gets nothing; the error is then [`ConnectionError::OlderMaster`].
    ///
    /// [`ConnectionError::OlderMaster`]: crate::connection::ConnectionError::OlderMaster
    pub fn submit_with(&mut self, job: Submit, options: &JobOptions) -> Result<JobView, Error> {
        match self.uploaded_to.as_ref().filter(|_| options.files.is_some()) {
            Some(master) => self.node.move_to(master),
            None => _ = self.node.roam(),
        }
        self.requiring(options.newer_option(&job), |client| client.send_job(job, options))
    }

    /// Uploads files and directories once, and names them in `options`, for any number of jobs. Set the other options
    /// first, so that nothing is sent to a master that is too old for them.
    ///
    /// A job finds a relative path as it is given here, and any other under its last part. Without any path, the jobs
    /// get an empty directory for their outputs. Jobs with files go to the master that has got the last upload.
    pub fn upload(&mut self, paths: &[&Path], options: &mut JobOptions) -> Result<Upload, Error> {
        let paths: Vec<PathBuf> = paths.iter().map(PathBuf::from).collect();
        let inputs = Exclusions::new(&[], None)
            .and_then(|none| Inputs::find(&paths, Naming::AsTyped, &none))
            .map_err(Error::Files)?;
        let content = inputs.digest();
        self.node.roam();
        let hold = self.requiring(options.newer_option(&Submit::to("any", &Value::Null)?), |client| {
            client.node.connect()?;
            let hold = match inputs.is_empty() {
                true => inputs.send(&mut client.node, options).map(|()| None),
                false => inputs.share(&Uuid::new_v4().to_string(), &mut client.node, options),
            };
            hold.map_err(Error::Files)
        })?;
        self.uploaded_to = Some(self.node.address().clone());
        if self.uploads.len() >= MAX_UPLOADS {
            self.uploads.clear();
        }
        self.uploads.extend(options.files.clone().map(|set| (set, content)));
        Ok(Upload { _hold: hold })
    }

    /// Waits until a job with files has ended, in whatever way, and saves all that it has written in `dir`. The
    /// directory is created if necessary, and files with the same names are replaced. One that was edited since an
    /// earlier download is kept as `.NAME.edited-1`, and an equal one is not fetched again. Other old versions go to the
    /// trash, from which `node job undo` restores them.
    pub fn download(&mut self, job: &JobId, dir: impl AsRef<Path>) -> Result<JobView, Error> {
        let job = self.result(job, None, Watch::No, &mut |_| ())?;
        let outputs = JobOutputs::new(&self.node, &job.job_id, job.result.as_ref(), Default::default());
        let saved = Saved::default().for_job(&job.job_id);
        saved.make_dir(dir.as_ref()).map_err(Error::Files)?;
        outputs.save_all(dir.as_ref(), &Default::default(), &[], &saved).map_err(Error::Files)?;
        Ok(job)
    }

    /// Makes requests that only masters may get which know this option. Later requests may go to any master again.
    pub(super) fn requiring<T>(
        &mut self,
        newer_option: Option<&'static str>,
        requests: impl FnOnce(&mut Client) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let outcome = self.node.require(newer_option).map_err(Error::from).and_then(|()| requests(self));
        self.node.newer_option = None;
        outcome
    }

    fn send_job(&mut self, mut job: Submit, options: &JobOptions) -> Result<JobView, Error> {
        if self.node.connect().is_ok() {
            self.node.look_around();
        }
        if let Some(master) =
            job.key.as_ref().filter(|_| options.files.is_none()).and_then(|key| go_to_key(&mut self.node, key))
        {
            log::warn!("{master} does not answer, so it is not known whether it has a job with the same key");
        }
        job.key.get_or_insert_with(|| Uuid::new_v4().to_string());
        let reply = ask::submit(&mut self.node, &Submit { wait: None, follow: false, ..job }, options, &mut sleep)?;
        self.job(reply)
    }

    /// Waits until the job has ended, and returns its result. Any other end than OK is [`Error::Job`].
    /// While the master of the job is away and no other one has a copy, it waits; [`Client::status`] has a time limit.
    pub fn wait(&mut self, job: &JobId) -> Result<Value, Error> {
        self.result(job, None, Watch::No, &mut |_| ()).and_then(|job| self.value(job))
    }

    /// Like [`Client::wait`], and passes on what the job prints from now on.
    pub fn follow(&mut self, job: &JobId, mut output: impl FnMut(&JobOutput)) -> Result<Value, Error> {
        self.result(job, None, Watch::Bytes, &mut output).and_then(|job| self.value(job))
    }

    /// The state of the job when it has ended, or after this time.
    pub fn status(&mut self, job: &JobId, within: Duration) -> Result<JobView, Error> {
        self.result(job, Some(Instant::now() + within), Watch::No, &mut |_| ())
    }

    /// Cancels the job. If it has already ended, it stays as it is.
    pub fn cancel(&mut self, job: &JobId) -> Result<JobView, Error> {
        let job = JobRef::Id(job.clone());
        let reply = ask_about(self.node.roam(), &job, &Body::Cancel(job.clone()))?;
        self.job(reply)
    }

    /// The jobs that the master knows, in the order in which it accepted them. The query selects a status or a service.
    pub fn jobs(&mut self, query: JobsQuery) -> Result<Vec<JobView>, Error> {
        let mut jobs = Vec::new();
        each_page_of_jobs::<Error>(self.node.roam(), query, |_, _, page| {
            jobs.extend(page.jobs.into_iter().flatten());
            Ok(())
        })?;
        Ok(jobs)
    }

    /// Calls `SERVICE.METHOD` directly, without a job: nothing is stored, and nothing is repeated. The node passes the
    /// call on to a worker or peer that offers the service.
    pub fn call(&mut self, target: &str, params: Value) -> Result<Value, Error> {
        let Target { service, method } = target.parse()?;
        let timeout = self.timeout;
        let call = Call { service, method, params: Json::of(&params), timeout, hops: 0, ignored: None };
        let patience = self.node.patience();
        let credentials = self.node.credentials.clone();
        let mut open = |address: &Address| {
            Box::new(Connection::new(address.clone(), patience).showing(credentials.clone())) as Box<dyn Conversation>
        };
        let (_, reply) = follow(self.node.roam(), &mut open, &mut |node, hops| {
            ask(node, Body::Call(Box::new(Call { hops, ..call.clone() })), timeout)
        })?;
        reply.read(self.node.address()).map(|(_, CallAnswer { result, .. })| result.value())
    }

    /// What happens at the node from now on.
    pub fn events(&self) -> Result<Events, Error> {
        let stream = EventStream::new(self.reachable(), self.node.credentials.clone());
        Ok(Events(Some(stream.begun()?)))
    }

    /// Waits until this program holds the lease `name` of the node's group, as a lock that all programs share which use
    /// the group.
    pub fn lock(&self, name: &str) -> Result<Lock, Error> {
        loop {
            if let Some(lock) = Lock::acquire(&self.node, name, Duration::from_secs(30))? {
                return Ok(lock);
            }
        }
    }

    /// Takes the lease `name` if nobody holds it.
    pub fn try_lock(&self, name: &str) -> Result<Option<Lock>, Error> {
        Lock::acquire(&self.node, name, Duration::ZERO)
    }

    /// Sends any other line of the protocol, such as `{"TASK": "LOAD"}`, once, and returns the answer.
    pub fn ask(&mut self, request: &Value) -> Result<Value, Error> {
        // On a new connection, the line is not repeated, and no earlier answer can be taken for this one.
        self.node.hang_up();
        let request = request.to_string();
        let newer_option = mutirao_wire::decode(request.as_bytes()).ok().and_then(|it| it.body.newer_option());
        self.node.roam();
        let line = self.requiring(newer_option, |client| Ok(client.node.ask(&request)?))?;
        let reply = ask::accept(self.node.address(), ask::decode(self.node.address(), line)?)?;
        Ok(Json::new(reply.line.as_str()).unwrap_or_else(Json::null).value())
    }

    fn result(
        &mut self,
        job: &JobId,
        until: Option<Instant>,
        output: Watch,
        print: &mut dyn FnMut(&JobOutput),
    ) -> Result<JobView, Error> {
        let tell = |text: &str| log::info!("{text}");
        let mut waiting = Waiting { until, output, print, told: None, pause: &mut sleep, tell };
        let reply = waiting.run(self.node.roam(), waiting.query(JobRef::Id(job.clone())))?;
        self.job(reply)
    }

    /// The first master that is there, beginning with the current one.
    fn reachable(&self) -> Address {
        let mut talk = self.node.another();
        if talk.masters().are_several() {
            // If none is there, the request fails with the same error.
            let _: Result<(), _> = talk.connect();
        }
        talk.address().clone()
    }

    fn job(&self, reply: Reply) -> Result<JobView, Error> {
        reply.read(self.node.address()).map(|(_, JobAnswer { job, .. })| job)
    }

    /// The result of a job that has ended.
    fn value(&self, job: JobView) -> Result<Value, Error> {
        match &job.result {
            Some(result) if job.status == JobStatus::Ok && result.as_str() == RESULT_IN_FILE => {
                let mut json = Vec::new();
                let outputs = JobOutputs::new(&self.node, &job.job_id, Some(result), Default::default());
                let file =
                    outputs.ours(RESULT_FILE).and_then(|file| file.ok_or_else(|| io::ErrorKind::NotFound.into()));
                file.and_then(|file| outputs.copy(&file, &mut json)).map_err(Error::Files)?;
                serde_json::from_slice(&json).map_err(|error| Error::Files(io::Error::other(error)))
            }
            Some(result) if job.status == JobStatus::Ok => Ok(result.value()),
            None if job.status == JobStatus::Ok => Ok(Value::Null),
            _ => Err(Error::Job(Box::new(job))),
        }
    }
}

/// The events of a node. After an error it connects again; what happened meanwhile is lost. It ends only after an error
/// about the token or the certificates.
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
                StreamEvent::Begun | StreamEvent::Nothing => {}
            }
        }
    }
}
