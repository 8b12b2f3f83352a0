//! Many requests about jobs over one connection. Each has an `ID` of its own, and is sent again after the connection
//! was lost.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::cause::Cause;
use mutirao_wire::{Address, Body, ErrorCode, RequestId};

use super::pipeline::{Pipeline, WINDOW};
use super::{Event, Show};
use crate::ask::{AskError, decode, refusal};
use crate::connection::{Connection, ConnectionError, WATCH_EVERY};
use crate::failover::Check;
use crate::masters::Masters;

/// How long to wait for answers that may take hours, before looking for other work. The wait is shorter just after an
/// answer, because that often lets the next job start.
const LOOK: Duration = Duration::from_millis(50);
const SHORTEST_LOOK: Duration = Duration::from_millis(1);

/// With this many requests in flight, answers that trickle in are left to gather for a moment. Waking up for each of
/// them would take the time from a worker on the same machine.
const MANY: usize = 256;
const GATHER: Duration = Duration::from_millis(10);

/// Answers trickle in if a turn finds fewer bytes than this, which is half of what one read takes.
const TRICKLE: usize = 8 << 10;

/// Requests about jobs, each identified by its index.
pub struct Exchange {
    /// Decides which requests are sent, and when.
    pub jobs: Pipeline,
    /// The connection to the current master.
    pub client: Connection,
    /// Whether answers may be read a moment late while many are outstanding.
    pub may_gather: bool,
    /// Whether the last turn has found only a few answers.
    is_trickling: bool,
    /// When the master last said something, or was seen to be alive.
    heard: Instant,
    /// Whether the user knows that the master does not answer.
    has_told_away: bool,
    /// Whether the last requests have failed because the master is away.
    pub(crate) is_away: bool,
    /// Time within which an answer is due; `None` if it may take hours.
    patience: Option<Duration>,
    /// Whether a connection was made before. If the first one fails, the address is probably wrong.
    connected: bool,
    /// Why the node ends the connection, if it has said so.
    refused: Option<String>,
    /// Whether to show each answer.
    pub(super) shows_answers: bool,
    pub(super) show: Show,
}

impl Exchange {
    /// Requests that are answered at once. It does not connect yet.
    pub fn new(jobs: usize, master: &Connection, show: Show) -> Exchange {
        Exchange {
            jobs: Pipeline::new(jobs),
            client: master.another(),
            may_gather: false,
            is_trickling: false,
            heard: Instant::now(),
            has_told_away: false,
            is_away: false,
            patience: Some(master.patience),
            connected: false,
            refused: None,
            shows_answers: false,
            show,
        }
    }

    /// Requests to a known master that may be answered hours later. Jobs are added one by one.
    pub fn patient(master: &Connection, show: Show) -> Exchange {
        let mut exchange = Exchange { patience: None, connected: true, ..Exchange::new(0, master, show) };
        // The master forgets the requests at once when the exchange goes on with another one.
        let client = Connection::abrupt(master.address().clone(), master.patience);
        exchange.client = client.showing(master.credentials.clone()).among(master.masters());
        // Jobs that end soon must not wait behind others.
        exchange.jobs.small_window = WINDOW;
        // With a probe on top of a whole window, the master would stop reading.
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
    pub fn turn(
        &mut self,
        request: &dyn Fn(usize) -> Result<Vec<u8>, AskError>,
        find: &dyn Fn(&RequestId) -> Option<usize>,
    ) -> Result<Vec<(usize, Body, Cause)>, AskError> {
        if let Some(why) = self.refused.take() {
            self.is_away = true;
            self.lost(why);
            return Ok(Vec::new());
        }
        let error = match self.send_and_receive(request, find) {
            Ok(answers) => {
                self.connected = true;
                self.is_away = false;
                return Ok(answers);
            }
            Err(error) => error,
        };
        self.connected |= error.is_lost();
        if !(error.is_unanswered() || self.connected && error.is_unreachable()) {
            return Err(error);
        }
        self.is_away = true;
        if error.is_unreachable() {
            self.jobs.unreachable(error.to_string());
        } else {
            self.lost(error.to_string());
        }
        Ok(Vec::new())
    }

    /// The masters of the cluster.
    pub fn masters(&self) -> &Masters {
        self.client.masters()
    }

    /// Goes on with this master. It gets the requests that have no answer yet.
    pub fn move_to(&mut self, master: &Address) {
        self.jobs.resend();
        self.client.hang_up();
        self.client.move_to(master);
    }

    /// Gives up the connection. The requests that have no answer are sent again after a pause.
    pub fn lost(&mut self, why: String) {
        self.client.hang_up();
        self.jobs.lost(why);
    }

    fn send_and_receive(
        &mut self,
        request: &dyn Fn(usize) -> Result<Vec<u8>, AskError>,
        find: &dyn Fn(&RequestId) -> Option<usize>,
    ) -> Result<Vec<(usize, Body, Cause)>, AskError> {
        let was_waiting = self.jobs.is_waiting();
        let lines: Vec<Vec<u8>> = self.jobs.take().into_iter().map(request).collect::<Result<_, _>>()?;
        if !lines.is_empty() {
            // A new connection would not answer the requests that are still in flight on the old one.
            if was_waiting {
                self.client.write(&lines.concat())?;
            } else {
                self.client.send_bytes(&lines.concat())?;
                self.heard = Instant::now();
            }
        }
        let are_many = self.jobs.in_flight() >= MANY;
        if self.may_gather && are_many && self.is_trickling {
            sleep(GATHER);
        }
        let look = if are_many { LOOK } else { self.heard.elapsed().clamp(SHORTEST_LOOK, LOOK) };
        let deadline = Instant::now() + self.patience.unwrap_or(look);
        let mut answers = Vec::new();
        let mut bytes = 0;
        let mut more = self.jobs.is_waiting();
        while more {
            let line = match self.client.next_line(Some(deadline)) {
                Err(ConnectionError::NoAnswer(..)) if self.patience.is_none() => {
                    self.watch()?;
                    break;
                }
                line => line?.ok_or_else(|| ConnectionError::Closed(self.address().clone()))?,
            };
            self.heard = Instant::now();
            bytes += line.len();
            if self.shows_answers {
                (self.show)(Event::Answer(&line));
            }
            let reply = decode(self.address(), line)?;
            let cause = reply.facts().cause();
            match (reply.message.id.as_ref().and_then(find), reply.message.body) {
                // All further requests would get the same answer.
                (_, Body::Error(error)) if error.code == ErrorCode::Unauthorized && answers.is_empty() => {
                    return Err(AskError::Refused(self.address().clone(), *error));
                }
                (Some(job), body) => answers.push((job, body, cause)),
                // This error is about the connection: the node has no room for it, or is stopping.
                (None, Body::Error(error)) if error.retry => {
                    self.refused = Some(refusal(self.address(), &error));
                    break;
                }
                (None, Body::Error(error)) => return Err(AskError::Refused(self.address().clone(), *error)),
                (None, _) => {}
            }
            more = self.client.has_line();
        }
        self.is_trickling = !answers.is_empty() && bytes < TRICKLE;
        Ok(answers)
    }

    /// Fails if the master has gone without closing the connection, or the connection is dead.
    fn watch(&mut self) -> Result<(), ConnectionError> {
        if self.heard.elapsed() < WATCH_EVERY {
            return Ok(());
        }
        let state = self.client.check();
        self.heard = Instant::now();
        match state {
            Check::Alive => self.has_told_away = false,
            Check::Silent if !self.masters().are_several() => {
                if !std::mem::replace(&mut self.has_told_away, true) {
                    (self.show)(Event::MasterAway(&format!("{} does not answer", self.address())));
                }
            }
            Check::Silent | Check::CutOff => return Err(ConnectionError::Closed(self.address().clone())),
        }
        Ok(())
    }
}
