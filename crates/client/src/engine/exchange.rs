//! Pipelines many requests about jobs over one connection. Each has its own `ID`, and is resent if the connection is
//! lost.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::cause::Cause;
use mutirao_wire::{Address, Body, ErrorCode, RequestId};

use super::pipeline::{SendWindow, WINDOW};
use super::{EngineEvent, EventHandler};
use crate::ask::{AskError, decode, refusal};
use crate::connection::{Connection, ConnectionError, LIVENESS_INTERVAL};
use crate::failover::MasterLiveness;
use crate::masters::KnownMasters;

/// The maximum time for which one call to `poll` blocks when answers may take hours. It blocks for less right after an
/// answer, because a finished job often lets the next one start.
const MAX_POLL_TIME: Duration = Duration::from_millis(50);
const MIN_POLL_TIME: Duration = Duration::from_millis(1);

/// With at least this many requests in flight and answers arriving slowly, reads are delayed by `GATHER_DELAY` to
/// collect several answers at once. Waking for each answer would take CPU time from a worker on the same machine.
const MANY_IN_FLIGHT: usize = 256;
const GATHER_DELAY: Duration = Duration::from_millis(10);

/// Answers count as trickling if a poll reads fewer bytes than this, which is half the read buffer.
const TRICKLE_BYTES: usize = 8 << 10;

/// Pipelines one request per job over a single connection. Jobs are identified by index.
pub struct PipelinedRequests {
    /// Decides which requests are sent, and when.
    pub jobs: SendWindow,
    /// The connection to the current master.
    pub client: Connection,
    /// Whether reads may be delayed briefly to batch answers while many requests are in flight.
    pub may_gather: bool,
    /// Whether the last poll found only a few answers.
    is_trickling: bool,
    /// When the master last sent a message or passed a liveness check.
    last_seen: Instant,
    /// Whether the user has been told that the master is not responding.
    reported_outage: bool,
    /// Whether the last requests failed because the master is unavailable.
    pub(crate) is_unavailable: bool,
    /// The timeout for answers, or `None` if they may take hours.
    timeout: Option<Duration>,
    /// Whether a connection was made before. If the first one fails, the address is probably wrong.
    has_connected: bool,
    /// The reason that the node gave for closing the connection, if any.
    close_reason: Option<String>,
    /// Whether to show each answer.
    pub(super) shows_answers: bool,
    pub(super) show: EventHandler,
}

impl PipelinedRequests {
    /// Creates a pipeline for requests that are answered immediately. It does not connect yet.
    pub fn new(jobs: usize, master: &Connection, show: EventHandler) -> PipelinedRequests {
        PipelinedRequests {
            jobs: SendWindow::new(jobs),
            client: master.duplicate(),
            may_gather: false,
            is_trickling: false,
            last_seen: Instant::now(),
            reported_outage: false,
            is_unavailable: false,
            timeout: Some(master.timeout),
            has_connected: false,
            close_reason: None,
            shows_answers: false,
            show,
        }
    }

    /// Creates a pipeline to a known master, for requests that may be answered hours later. Jobs are added one by one.
    pub fn long_polling(master: &Connection, show: EventHandler) -> PipelinedRequests {
        let mut exchange =
            PipelinedRequests { timeout: None, has_connected: true, ..PipelinedRequests::new(0, master, show) };
        // Close with a TCP reset, so that when this client switches masters, the old master drops its pending requests
        // immediately.
        let client = Connection::with_reset_on_close(master.address().clone(), master.timeout);
        exchange.client = client.with_credentials(master.credentials.clone()).with_masters(master.masters());
        // Never shrink the send window after a backoff. Otherwise queries about slow jobs could fill it, and delay the
        // results of jobs that have already finished.
        exchange.jobs.small_window = WINDOW;
        // The master stops reading once a full window of requests is unanswered, so keep one place free for the
        // liveness probe.
        exchange.jobs.reserved = 1;
        exchange
    }

    /// Address of the node.
    pub fn address(&self) -> &Address {
        self.client.address()
    }

    /// Sends the requests that are due, and returns the answers that have arrived, each with its job. `request` encodes
    /// a request as a line, and `find` returns the job of an `ID`. Fails if the first connection fails, or if the other
    /// side is not a node that accepts such requests.
    pub fn poll(
        &mut self,
        request: &dyn Fn(usize) -> Result<Vec<u8>, AskError>,
        find: &dyn Fn(&RequestId) -> Option<usize>,
    ) -> Result<Vec<(usize, Body, Cause)>, AskError> {
        if let Some(why) = self.close_reason.take() {
            self.is_unavailable = true;
            self.on_lost(why);
            return Ok(Vec::new());
        }
        let error = match self.send_and_receive(request, find) {
            Ok(answers) => {
                self.has_connected = true;
                self.is_unavailable = false;
                return Ok(answers);
            }
            Err(error) => error,
        };
        self.has_connected |= error.is_lost();
        if !(error.is_unanswered() || self.has_connected && error.is_unreachable()) {
            return Err(error);
        }
        self.is_unavailable = true;
        if error.is_unreachable() {
            self.jobs.on_unreachable(error.to_string());
        } else {
            self.on_lost(error.to_string());
        }
        Ok(Vec::new())
    }

    /// The masters of the cluster.
    pub fn masters(&self) -> &KnownMasters {
        self.client.masters()
    }

    /// Switches to this master, and resends the unanswered requests to it.
    pub fn switch_to(&mut self, master: &Address) {
        self.jobs.resend();
        self.client.disconnect();
        self.client.switch_to(master);
    }

    /// Drops the connection. The unanswered requests are resent after a backoff.
    pub fn on_lost(&mut self, why: String) {
        self.client.disconnect();
        self.jobs.on_connection_lost(why);
    }

    fn send_and_receive(
        &mut self,
        request: &dyn Fn(usize) -> Result<Vec<u8>, AskError>,
        find: &dyn Fn(&RequestId) -> Option<usize>,
    ) -> Result<Vec<(usize, Body, Cause)>, AskError> {
        let was_waiting = self.jobs.is_waiting();
        let lines: Vec<Vec<u8>> = self.jobs.take_sendable().into_iter().map(request).collect::<Result<_, _>>()?;
        if !lines.is_empty() {
            // Do not reconnect while requests are in flight, because their answers would not arrive on a new
            // connection.
            if was_waiting {
                self.client.write(&lines.concat())?;
            } else {
                self.client.send_bytes(&lines.concat())?;
                self.last_seen = Instant::now();
            }
        }
        let are_many = self.jobs.in_flight() >= MANY_IN_FLIGHT;
        if self.may_gather && are_many && self.is_trickling {
            sleep(GATHER_DELAY);
        }
        let poll_time =
            if are_many { MAX_POLL_TIME } else { self.last_seen.elapsed().clamp(MIN_POLL_TIME, MAX_POLL_TIME) };
        let deadline = Instant::now() + self.timeout.unwrap_or(poll_time);
        let mut answers = Vec::new();
        let mut bytes = 0;
        let mut more = self.jobs.is_waiting();
        while more {
            let line = match self.client.next_line(Some(deadline)) {
                Err(ConnectionError::NoAnswer(..)) if self.timeout.is_none() => {
                    self.check_liveness()?;
                    break;
                }
                line => line?.ok_or_else(|| ConnectionError::Closed(self.address().clone()))?,
            };
            self.last_seen = Instant::now();
            bytes += line.len();
            if self.shows_answers {
                (self.show)(EngineEvent::Answer(&line));
            }
            let reply = decode(self.address(), line)?;
            let cause = reply.cause_codes().cause();
            match (reply.message.id.as_ref().and_then(find), reply.message.body) {
                // The token was refused, so every other request would be refused too.
                (_, Body::Error(error)) if error.code == ErrorCode::Unauthorized && answers.is_empty() => {
                    return Err(AskError::Refused(self.address().clone(), *error));
                }
                (Some(job), body) => answers.push((job, body, cause)),
                // This error is about the connection: the node is at capacity, or is stopping.
                (None, Body::Error(error)) if error.retry => {
                    self.close_reason = Some(refusal(self.address(), &error));
                    break;
                }
                (None, Body::Error(error)) => return Err(AskError::Refused(self.address().clone(), *error)),
                (None, _) => {}
            }
            more = self.client.has_line();
        }
        self.is_trickling = !answers.is_empty() && bytes < TRICKLE_BYTES;
        Ok(answers)
    }

    /// Fails if the master has died without closing the connection, or if the connection is broken.
    fn check_liveness(&mut self) -> Result<(), ConnectionError> {
        if self.last_seen.elapsed() < LIVENESS_INTERVAL {
            return Ok(());
        }
        let state = self.client.check_liveness();
        self.last_seen = Instant::now();
        match state {
            MasterLiveness::Alive => self.reported_outage = false,
            MasterLiveness::Unresponsive if !self.masters().has_multiple() => {
                if !std::mem::replace(&mut self.reported_outage, true) {
                    (self.show)(EngineEvent::MasterUnavailable(&format!("{} does not answer", self.address())));
                }
            }
            MasterLiveness::Unresponsive | MasterLiveness::ConnectionDead => {
                return Err(ConnectionError::Closed(self.address().clone()));
            }
        }
        Ok(())
    }
}
