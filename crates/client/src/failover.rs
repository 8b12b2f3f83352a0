//! Failover for jobs: locates the master that has a job, detects when a master is lost, and decides where a submission
//! may be retried.
//!
//! A submission that a master may have received is never sent to another one. The first could come back with the job on
//! its disk, and then both would run it.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::cause::{Cause, CauseCodes};
use mutirao_wire::{Address, Body, ErrorCode, JobAnswer, JobId, JobOptions, JobRef, JobView};

use super::ask::{AskError, NodeReply, RequestChannel, ask, decode, is_idempotent};
use super::connection::{Connection, ConnectionError, LIVENESS_INTERVAL};
use super::question::question;
use super::stalls::StallNotifier;
use super::waiting::status_query;

/// How often a client checks whether a job's original master is back, while it is waiting at the master that has the
/// job's replica.
const FAILBACK_INTERVAL: Duration = Duration::from_secs(1);

/// How often a client checks that its master is alive, if there are other masters. The interval is short so that, after
/// a failure, the client reaches the replica's master before that master takes the job over. An attempt streams its
/// output only if a client is watching from its start.
const FAST_LIVENESS_INTERVAL: Duration = Duration::from_secs(2);

/// A connection is considered dead if a probe goes unanswered for this long while new connections work. Including the
/// intervals between checks, a dead connection is detected within 25 s.
const DEAD_AFTER: Duration = Duration::from_secs(8);

/// The delay before retrying a request.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The result of searching the masters for a job.
#[derive(Debug)]
pub enum JobLocation {
    /// The channel has switched to a master that has the job.
    Found(Box<JobView>),
    /// No reachable master has the job, but this unavailable one may.
    Unavailable(Address),
    /// Only masters that may not be sent the token, such as this one, can have the job.
    Exposed(Address),
    /// No master has the job.
    Nowhere,
}

/// Whether these codes describe a standby replica of a job that another master runs.
pub fn is_standby(codes: &CauseCodes) -> bool {
    codes.cause() == Cause::Standby
}

/// The result of a liveness check on a master whose connection is idle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MasterLiveness {
    Alive,
    /// The master does not answer on a new connection either.
    Unresponsive,
    /// The master is up, but this connection is dead. A power cut or a firewall can break a connection without closing
    /// it.
    ConnectionDead,
}

impl Connection {
    /// Checks whether the master and this idle connection are still alive, and refreshes the list of masters.
    pub fn check_liveness(&mut self) -> MasterLiveness {
        let age = self.age();
        let state = match self.discover() {
            // The master has restarted since this connection was opened. The margin allows for clock drift.
            Ok(uptime) if uptime < age.mul_f32(0.99) => return MasterLiveness::ConnectionDead,
            Err(error) if error.is_unavailable() => MasterLiveness::Unresponsive,
            _ => MasterLiveness::Alive,
        };
        if self.probe(state == MasterLiveness::Alive).is_ok_and(|ignored| ignored < DEAD_AFTER) {
            state
        } else {
            MasterLiveness::ConnectionDead
        }
    }

    /// Asks all masters for a job, and switches to the one that has it. A master that runs it is preferred to one with
    /// a replica.
    pub fn find_job(&mut self, job: &JobRef) -> JobLocation {
        self.find_job_except(job, None)
    }

    /// Like [`Connection::find_job`], but does not wait again for `silent`, a master that has just failed to answer.
    fn find_job_except(&mut self, job: &JobRef, silent: Option<&Address>) -> JobLocation {
        if !self.masters().is_unavailable(self.address()) {
            self.refresh_masters();
        }
        if !self.masters().has_multiple() {
            return JobLocation::Nowhere;
        }
        let query = |connection: &mut Connection| match silent.filter(|silent| *silent == connection.address()) {
            Some(silent) => Err(ConnectionError::Closed(silent.clone()).into()),
            None => question::<JobAnswer>(connection, status_query(job.clone(), None), Duration::ZERO),
        };
        let mut found = Vec::new();
        let mut not_found_at = Vec::new();
        for (address, outcome) in self.query_all(query) {
            match outcome {
                Ok((_, JobAnswer { job, codes, .. })) => found.push((is_standby(&codes), address, job)),
                Err(error) if !error.retry() && !self.masters().is_unavailable(&address) => not_found_at.push(address),
                Err(_) => {}
            }
        }
        let Some((is_replica, address, view)) = found.into_iter().min_by_key(|(is_replica, ..)| *is_replica) else {
            let holders = self.masters().possible_holders(job, &not_found_at);
            if let Some(master) = self.masters().first_if_all_exposed(&holders) {
                return JobLocation::Exposed(master);
            }
            return holders.into_iter().next().map_or(JobLocation::Nowhere, JobLocation::Unavailable);
        };
        self.switch_to(&address);
        self.is_at_replica = is_replica;
        JobLocation::Found(Box::new(view))
    }

    /// Locates many jobs, each tagged by the caller. Returns those that are found, in order, with the master that
    /// [`Connection::find_job`] would choose.
    pub(crate) fn find_jobs<'w, N: Sync>(&self, wanted: &'w [(N, JobRef)]) -> Vec<(&'w N, Address, JobId)> {
        if wanted.is_empty() {
            return Vec::new();
        }
        let search = |connection: &mut Connection| {
            let mut found = Vec::new();
            for (nth, (_, job)) in wanted.iter().enumerate() {
                match question::<JobAnswer>(connection, status_query(job.clone(), None), Duration::ZERO) {
                    Ok((_, JobAnswer { job, codes, .. })) => {
                        found.push((nth, is_standby(&codes), connection.address().clone(), job.job_id))
                    }
                    Err(error) if error.is_unavailable() => break,
                    Err(_) => {}
                }
            }
            Ok(found)
        };
        let mut found =
            Vec::from_iter(self.query_all(search).into_iter().flat_map(|(_, found)| found.unwrap_or_default()));
        found.sort_by_key(|(nth, is_replica, ..)| (*nth, *is_replica));
        found.dedup_by_key(|(nth, ..)| *nth);
        found.into_iter().map(|(nth, _, master, id)| (&wanted[nth].0, master, id)).collect()
    }

    /// Reads the next line while waiting for `job`. If the wait should move to another master, this fails as if the
    /// connection were lost.
    pub(crate) fn receive_monitored(
        &mut self,
        job: &JobRef,
        deadline: Instant,
        stalls: &mut StallNotifier,
    ) -> Result<NodeReply, AskError> {
        let own = self.address().clone();
        loop {
            self.refresh_masters();
            let interval = match self.masters().has_multiple() {
                true if self.is_at_replica => FAILBACK_INTERVAL,
                true => FAST_LIVENESS_INTERVAL,
                false => LIVENESS_INTERVAL,
            };
            match self.next_line(Some(deadline.min(Instant::now() + interval))) {
                // A master may drop a suspended client in the middle of a line, or even of a character.
                Ok(Some(_)) | Err(ConnectionError::NotText(_))
                    if self.has_reached_master() && self.closed_mid_line() => {}
                Ok(Some(line)) => return decode(&own, line),
                Err(ConnectionError::NoAnswer(..)) if Instant::now() < deadline => {
                    let state = self.check_liveness();
                    if state == MasterLiveness::Unresponsive || self.is_at_replica {
                        self.find_job_except(job, (state == MasterLiveness::Unresponsive).then_some(&own));
                    }
                    // Stay with an unresponsive master unless another one has the job, because it may only be slow.
                    if state != MasterLiveness::ConnectionDead && *self.address() == own {
                        match state {
                            MasterLiveness::Unresponsive => stalls.on_master_unresponsive(&own),
                            _ => stalls.on_job_quiet(self, job),
                        }
                        continue;
                    }
                }
                Err(error) => {
                    self.disconnect();
                    return Err(error.into());
                }
                Ok(None) => {}
            }
            self.disconnect();
            return Err(ConnectionError::Closed(own).into());
        }
    }
}

/// Sends a request about a job to the master that has it. If that master is lost, the request is retried until the
/// timeout, provided that is safe.
pub fn ask_about(connection: &mut dyn RequestChannel, job: &JobRef, body: &Body) -> Result<NodeReply, AskError> {
    let until = Instant::now() + connection.timeout();
    let mut was_reachable = connection.has_reached_master();
    let mut has_lost = false;
    let mut has_followed_replica = false;
    loop {
        let outcome = ask(connection, body.clone(), Duration::ZERO);
        let asked = connection.address().clone();
        let mut error = match outcome {
            Ok(reply) => {
                let is_replica = is_standby(&reply.cause_codes());
                if is_replica && matches!(body, Body::Result(_)) && !std::mem::replace(&mut has_followed_replica, true)
                {
                    connection.find_job(job);
                    continue;
                }
                return Ok(reply);
            }
            Err(error) => error,
        };
        let is_unknown = error.is_code(&ErrorCode::NotFound);
        if !is_unknown && !(error.is_unavailable() && (is_idempotent(body) || !error.is_unanswered())) {
            return Err(error);
        }
        was_reachable |= error.is_unavailable() && !error.is_unreachable();
        has_lost |= error.is_unavailable();
        let search = connection.find_job(job);
        let is_found = matches!(search, JobLocation::Found(_));
        if is_found && *connection.address() != asked {
            continue;
        }
        let may_return = was_reachable && (!is_unknown || (has_lost && matches!(search, JobLocation::Unavailable(_))));
        if (is_found || may_return) && Instant::now() < until {
            sleep(RETRY_DELAY);
            continue;
        }
        match (&mut error, search) {
            (AskError::Refused(_, answer), JobLocation::Unavailable(master)) => {
                answer.detail += &format!("; {master} may have it, but does not answer");
                answer.retry = true;
            }
            (AskError::Refused(_, answer), JobLocation::Exposed(master)) => {
                answer.detail += &format!("; another master may have it, but {}", ConnectionError::Unencrypted(master));
            }
            _ => {}
        }
        return Err(error);
    }
}

/// Switches to the master that already has a job with this idempotency key, if more than one master could have it. Call
/// this before submitting with a key that the user chose. Returns the address of an unreachable master that may have
/// the job, if there is one.
pub fn switch_to_key_holder(connection: &mut Connection, key: &str) -> Option<Address> {
    let has_choice = connection.masters().has_multiple_named() || *connection.address() != connection.masters().first();
    if !has_choice || connection.connect().is_err() {
        return None;
    }
    if let JobLocation::Unavailable(master) | JobLocation::Exposed(master) =
        connection.find_job(&JobRef::Key(key.to_owned()))
    {
        Some(master)
    } else {
        None
    }
}

/// The state of a submission that has not been answered yet.
pub(crate) struct PendingSubmission {
    key: Option<String>,
    /// Whether the job's inputs were uploaded to the current master. If so, the job cannot be sent to another master.
    has_inputs: bool,
    /// Whether the current master may have received the job.
    pub(crate) is_in_doubt: bool,
    /// The masters that have refused the job.
    tried: Vec<Address>,
}

/// What to do after a submission has failed.
pub(crate) enum SubmitRecovery {
    /// The job was accepted, and the channel has switched to a master that has it.
    Accepted(Box<JobView>),
    /// Send the job again.
    Resend,
    Fail,
}

impl PendingSubmission {
    pub(crate) fn new(key: Option<String>, options: Option<&JobOptions>) -> PendingSubmission {
        let files = options.and_then(|options| options.files.as_ref());
        let has_inputs = files.is_some_and(|set| !mutirao_wire::files::is_optional(set.as_str()));
        PendingSubmission { key, has_inputs, is_in_doubt: false, tried: Vec::new() }
    }

    pub(crate) fn on_error(
        &mut self,
        connection: &mut dyn RequestChannel,
        error: &AskError,
        cause: Cause,
    ) -> SubmitRecovery {
        // The error code alone does not show that the job was rejected: a master that is shutting down also sends it to
        // clients that are waiting for accepted jobs. So check the cause.
        let was_rejected = cause == Cause::NotAccepted;
        if !error.is_unavailable() {
            return SubmitRecovery::Fail;
        }
        self.is_in_doubt |= !error.is_unreachable();
        self.is_in_doubt &= !was_rejected;
        if !self.is_in_doubt {
            let is_new = !self.tried.contains(connection.address());
            self.tried.push(connection.address().clone());
            return if was_rejected && is_new && !self.has_inputs && connection.fail_over() {
                SubmitRecovery::Resend
            } else {
                SubmitRecovery::Fail
            };
        }
        let Some(key) = &self.key else { return SubmitRecovery::Fail };
        match connection.find_job(&JobRef::Key(key.clone())) {
            JobLocation::Found(job) => SubmitRecovery::Accepted(job),
            JobLocation::Unavailable(_) | JobLocation::Exposed(_) | JobLocation::Nowhere => SubmitRecovery::Resend,
        }
    }

    /// The error to return when the submission is abandoned.
    pub(crate) fn give_up(&self, error: AskError) -> AskError {
        match &self.key {
            Some(key) if self.is_in_doubt && error.is_unavailable() => AskError::Unsure(Box::new(error), key.clone()),
            _ => error,
        }
    }
}
