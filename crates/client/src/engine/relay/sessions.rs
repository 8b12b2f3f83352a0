//! The relay's sessions: each is a connection to one master, with its pending requests. There is only one until a
//! master is lost.
//!
//! Failover follows the rules of [`submitter`](crate::engine::submitter). Requests about a replicated job move to the
//! master with the replica. Requests about any other job that the lost master may have accepted wait until it returns,
//! because the job must not run twice. New jobs go to another master after a while.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;
use std::{io, thread};

use mutirao_transport::blocking::is_timeout;
use serde_json::Value;

use super::requests::{RelayHead, RelayedRequests};
use super::{RETRY_INTERVAL, SharedRelay, locked};
use crate::connection::{Connection, ConnectionError, LIVENESS_INTERVAL};
use crate::engine::submitter::FAILOVER_AFTER;

pub(super) struct RelaySession {
    master: Connection,
    is_connected: bool,
    pub(super) requests: RelayedRequests,
}

impl RelaySession {
    /// A new connection to this session's master, unless that is unavailable.
    pub(super) fn connected_master(&self) -> Option<Connection> {
        self.is_connected.then(|| self.master.pinned_to(self.master.address()))
    }
}

#[derive(Default)]
pub(super) struct RelaySessions {
    pub(super) all: Vec<RelaySession>,
    /// The index of the session that gets new jobs and files.
    pub(super) primary: usize,
    /// For each uploaded set, the index of the session whose master has it.
    pub(super) sets: HashMap<String, usize>,
    /// Whether the program depends on jobs or files on its current master, so that new jobs must not fail over.
    is_pinned: bool,
}

impl RelaySessions {
    /// Routes a request to the session that awaits its job, or else to the one with its files, or else to the primary.
    pub(super) fn add(&mut self, head: RelayHead, line: Vec<u8>) {
        let job_session =
            head.key.as_ref().and_then(|key| self.all.iter().position(|session| session.requests.has(key)));
        let files_session = head.files.as_ref().and_then(|set| self.sets.get(set)).copied();
        self.is_pinned |= head.needs_same_master() || head.files.is_some() && files_session.is_none();
        self.all[job_session.or(files_session).unwrap_or(self.primary)].requests.add(head, line);
    }

    /// Pins all further jobs to the current master. Returns a connection to it, unless it is unavailable.
    pub(super) fn pin(&mut self) -> Option<Connection> {
        self.is_pinned = true;
        self.primary_master()
    }

    /// A connection to the master that gets new jobs, unless it is unavailable.
    pub(super) fn primary_master(&self) -> Option<Connection> {
        self.all[self.primary].connected_master()
    }

    /// Sends the requests that are due. If a write fails, the reader thread notices the closed connection.
    pub(super) fn send(&mut self) {
        for session in self.all.iter_mut().filter(|session| session.is_connected) {
            let bytes = session.requests.take_due();
            session.is_connected = bytes.is_empty() || session.master.write(&bytes).is_ok();
        }
    }
}

impl SharedRelay {
    /// The index of the session with this master. A new session connects on its own thread.
    pub(super) fn session_to(self: &Arc<SharedRelay>, master: Connection) -> io::Result<usize> {
        let sessions = &mut locked(&self.sessions).all;
        if let Some(index) = sessions.iter().position(|session| session.master.address() == master.address()) {
            return Ok(index);
        }
        let index = sessions.len();
        let shared = Arc::clone(self);
        let template = master.duplicate();
        thread::Builder::new().spawn(move || shared.emit_event("FAILED", shared.run_session(index, &template)))?;
        sessions.push(RelaySession {
            is_connected: master.socket().is_some(),
            master,
            requests: RelayedRequests::default(),
        });
        Ok(index)
    }

    /// Forwards the master's answers, and reconnects whenever the connection is lost. Returns only if the master
    /// refuses this client.
    fn run_session(self: &Arc<SharedRelay>, index: usize, template: &Connection) -> ConnectionError {
        loop {
            self.forward_answers(index, template);
            locked(&self.sessions).all[index].is_connected = false;
            locked(&self.sessions).all[index].master.disconnect();
            let lost_at = Instant::now();
            let mut has_reported = false;
            let mut master = template.pinned_to(template.address());
            thread::sleep(RETRY_INTERVAL / 10);
            while let Err(error) = master.connect() {
                if matches!(
                    error,
                    ConnectionError::Login(..) | ConnectionError::Unencrypted(_) | ConnectionError::OtherProtocol(..)
                ) {
                    return error;
                }
                let began = Instant::now();
                if master.masters().has_multiple() {
                    self.reroute_requests(index, template);
                    if lost_at.elapsed() >= FAILOVER_AFTER {
                        self.fail_over(index, template);
                    }
                }
                if !has_reported && lost_at.elapsed() >= LIVENESS_INTERVAL && self.is_needed(index) {
                    has_reported = true;
                    self.emit_event("AWAY", error);
                }
                // Sleep in proportion to the search time, so that looking up thousands of jobs does not keep the other
                // masters busy.
                thread::sleep((4 * began.elapsed()).clamp(RETRY_INTERVAL, LIVENESS_INTERVAL));
            }
            // Move requests back from the other sessions, because a recovered master reclaims its jobs, and only the
            // master that runs a job has its output.
            let count = locked(&self.sessions).all.len();
            (0..count).filter(|other| *other != index).for_each(|other| self.reroute_requests(other, template));
            let mut sessions = locked(&self.sessions);
            sessions.all[index].master = master;
            sessions.all[index].is_connected = true;
            sessions.all[index].requests.resend_all();
            sessions.send();
        }
    }

    fn is_needed(&self, index: usize) -> bool {
        let sessions = locked(&self.sessions);
        sessions.primary == index || !sessions.all[index].requests.is_empty()
    }

    /// Looks up the job of each pending request of session `index`, and moves the request to the session of the master
    /// that has that job.
    fn reroute_requests(self: &Arc<SharedRelay>, index: usize, template: &Connection) {
        let wanted = locked(&self.sessions).all[index].requests.job_requests();
        for (id, address, _) in template.find_jobs(&wanted) {
            let Ok(other) = self.session_to(template.pinned_to(&address)) else { return };
            let sessions = &mut locked(&self.sessions).all;
            if other != index
                && let Some((mut head, line)) = sessions[index].requests.take(id)
            {
                head.is_sent = true;
                sessions[other].requests.add(head, line);
            }
        }
    }

    /// Moves new jobs and their files to another master. That master must have workers, or the jobs could wait for
    /// ever.
    fn fail_over(self: &Arc<SharedRelay>, index: usize, template: &Connection) {
        let may_move = |sessions: &RelaySessions| sessions.primary == index && !sessions.is_pinned;
        if !may_move(&locked(&self.sessions)) {
            return;
        }
        let has_workers = |other: &Connection| {
            let load = other.pinned_to(other.address()).ask(r#"{"TASK":"LOAD"}"#);
            // The token may not permit this query. The master is then assumed to have workers.
            load.is_ok_and(|line| serde_json::from_str::<Value>(&line).is_ok_and(|load| load["WORKERS"] != 0))
        };
        let others = template.masters().others(template.address());
        let Some(mut other) = others.iter().map(|address| template.pinned_to(address)).find(has_workers) else {
            return;
        };
        let Ok(primary) = self.session_to(other.duplicate()) else { return };
        let mut uploads = locked(&self.uploads);
        let sets = uploads.reupload_to(&mut other, self);
        let mut sessions = locked(&self.sessions);
        sessions.primary = primary;
        sessions.sets.extend(sets.into_iter().map(|set| (set, primary)));
        for (head, line) in sessions.all[index].requests.take_movable() {
            sessions.add(head, line);
        }
        drop(sessions);
        self.emit_event(
            "MOVED",
            format!("{} does not answer, so new jobs go to {}", template.address(), other.address()),
        );
    }

    /// Forwards answers to the program until the connection is lost or has been silent for too long.
    fn forward_answers(&self, index: usize, template: &Connection) {
        let Some(socket) = locked(&self.sessions).all[index].master.socket() else { return };
        let mut last_seen = Instant::now();
        let mut has_more = false;
        while last_seen.elapsed() < LIVENESS_INTERVAL + template.timeout {
            let waited = if has_more {
                Ok(0)
            } else {
                socket.set_read_timeout(Some(RETRY_INTERVAL)).and_then(|()| socket.peek(&mut [0]))
            };
            if waited.is_err_and(|error| !is_timeout(&error) && error.kind() != io::ErrorKind::Interrupted) {
                return;
            }
            let mut lines = Vec::new();
            let mut sessions = locked(&self.sessions);
            let RelaySession { master, requests, is_connected } = &mut sessions.all[index];
            let outcome = master.read_available(&mut lines);
            *is_connected = outcome.is_ok();
            let has_received = !lines.is_empty();
            let now = Instant::now();
            let mut forwarded = Vec::new();
            for line in lines.into_iter().filter(|line| requests.on_answer(line, now)) {
                forwarded.extend(line);
                forwarded.push(b'\n');
            }
            let refusal = requests.tick(now, !has_received && last_seen.elapsed() >= LIVENESS_INTERVAL);
            sessions.send();
            drop(sessions);
            if !forwarded.is_empty() {
                let _: Result<(), _> = self.output.send(forwarded);
            }
            if let Some(detail) = refusal {
                self.emit_event("WAITING", detail);
            }
            let Ok(more) = outcome else { return };
            has_more = more;
            if has_received {
                // Masters may join while the program runs.
                if template.masters().is_older_than(crate::masters::OUTAGE_TIMEOUT) {
                    template.refresh_masters();
                }
                last_seen = Instant::now();
            }
        }
    }
}
