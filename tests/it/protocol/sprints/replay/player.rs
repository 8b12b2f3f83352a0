//! Replays a recording with our node in the role of one party. All other parties are played from the recording.
//!
//! A line is sent once everything before it in the recording has happened. Lines between two replayed parties are
//! simply marked as done. Our node may send its lines earlier or later than the recorded party did, but only after the
//! earlier lines from the same peer. Additional lines from our node are answered as the recorded peer answered similar
//! ones: a replayed worker asks for work again until the recorded answer arrives, and completes any extra task.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::compare::assert_covers;
use super::recording::{Recording, RecordingEntry, is_move_command, kind};
use crate::support::LineClient;
use crate::support::server::ManualServer;
use crate::support::student::{StudentConn, StudentRead, python_json};
use crate::support::wait::sleep;

/// How long the replay may make no progress. The longest wait in any of the protocols is five seconds.
const LONG_DEADLINE: Duration = Duration::from_secs(30);

/// How often a replayed worker asks for work until it gets the recorded answer.
const POLL: Duration = Duration::from_millis(100);

/// The state of a replayed worker.
#[derive(Default)]
struct ReplayedWorker {
    /// Whether the worker is waiting for the answer to a request that is not in the recording.
    busy: bool,
    /// Whether the worker has reported a result that our node has not acknowledged yet.
    reports: bool,
    /// If the worker is polling our node for work: the recorded connection that it uses, and the time of the next poll.
    polls: Option<(u64, Option<Instant>)>,
}

/// A connection between our node and a replayed party.
struct ReplayConn {
    student: StudentConn,
    /// The replayed party at this end.
    party: String,
    is_open: bool,
}

impl ReplayConn {
    fn new(party: &str, student: StudentConn) -> ReplayConn {
        ReplayConn { student, party: party.to_owned(), is_open: true }
    }

    /// The next received line, if there is one.
    fn receive(&mut self) -> Option<Value> {
        let received = if self.is_open { self.student.receive_within(Duration::ZERO) } else { StudentRead::Closed };
        self.is_open = received != StudentRead::Closed;
        received.line()
    }

    fn close(&mut self) {
        self.is_open = false;
        self.student.close();
    }
}

/// The parameters of a replay.
pub(crate) struct ReplaySetup<'r> {
    pub(crate) recording: &'r Recording,
    /// The recorded party whose role our node takes.
    pub(crate) our_role: &'r str,
    /// The recorded party's names for itself, each with the name that our node uses instead.
    pub(crate) names: Vec<(&'r str, String)>,
    /// Whether replayed workers send ALIVE again after NO_TASK and ACK.
    pub(crate) asks_again: bool,
    /// Whether each request for work uses a new connection.
    pub(crate) one_message: bool,
    /// Whether our node must send only the recorded keys, and the same `USER`.
    pub(crate) exact: bool,
}

/// A running replay.
pub(crate) struct RecordingPlayer<'r> {
    setup: ReplaySetup<'r>,
    done: Vec<bool>,
    links: Vec<ReplayConn>,
    /// The index of the live connection for each recorded connection.
    live_links: BTreeMap<u64, usize>,
    listeners: BTreeMap<String, ManualServer>,
    ports: BTreeMap<String, u16>,
    /// The recorded request ids, each with the id that our node used instead.
    request_ids: Vec<(String, String)>,
    worker_states: BTreeMap<String, ReplayedWorker>,
    /// Whether the replay has started.
    has_started: bool,
    /// The indices of the recorded tasks for which a job has been submitted to our node.
    submitted: BTreeSet<usize>,
    /// The latest messages in both directions, shown when a test fails.
    log: VecDeque<String>,
    last_progress: Instant,
}

impl<'r> RecordingPlayer<'r> {
    /// Opens a port for each replayed party that listens.
    pub(crate) fn new(setup: ReplaySetup<'r>) -> RecordingPlayer<'r> {
        let mut listeners = BTreeMap::new();
        let mut ports = BTreeMap::new();
        for party in setup.recording.addresses.keys().filter(|party| *party != setup.our_role) {
            let listener = ManualServer::start();
            ports.insert(party.clone(), listener.port);
            listeners.insert(party.clone(), listener);
        }
        let workers =
            setup.recording.records.iter().map(|record| &record.from).filter(|from| from.starts_with("worker"));
        let worker_states = workers.filter(|worker| *worker != setup.our_role);
        let worker_states = worker_states.map(|worker| (worker.clone(), ReplayedWorker::default())).collect();
        RecordingPlayer {
            done: vec![false; setup.recording.records.len()],
            setup,
            links: Vec::new(),
            live_links: BTreeMap::new(),
            listeners,
            ports,
            request_ids: Vec::new(),
            worker_states,
            has_started: false,
            submitted: BTreeSet::new(),
            log: VecDeque::new(),
            last_progress: Instant::now(),
        }
    }

    /// The address of this party during the replay.
    pub(crate) fn address(&self, party: &str) -> String {
        format!("127.0.0.1:{}", self.ports[party])
    }

    /// The mapping from recorded names to our node's names. See [`ReplaySetup`].
    pub(crate) fn names(&mut self) -> &mut Vec<(&'r str, String)> {
        &mut self.setup.names
    }

    /// Sets the port on which our node listens.
    pub(crate) fn set_our_port(&mut self, port: u16) {
        self.ports.insert(self.setup.our_role.to_owned(), port);
    }

    /// Replays the whole recording. Wherever a worker gets a task, `submit` is called to give our node a job with that
    /// USER.
    pub(crate) fn play(&mut self, submit: &mut dyn FnMut(Value)) {
        self.has_started = true;
        self.last_progress = Instant::now();
        while self.done.contains(&false) {
            self.step(submit);
            if self.last_progress.elapsed() > LONG_DEADLINE {
                let waits = self.done.iter().position(|done| !done).expect("something is not done");
                let open: Vec<&RecordingEntry> = (0..self.done.len())
                    .filter(|at| !self.done[*at])
                    .map(|at| &self.setup.recording.records[at])
                    .take(4)
                    .collect();
                panic!("the play stands still at line {}: {open:#?}\n{}", waits + 1, self.log_text());
            }
            sleep(Duration::from_millis(2));
        }
    }

    /// Keeps answering until `ended` returns true. Before the replay has started, only heartbeats are answered.
    pub(crate) fn play_until(&mut self, what: &str, mut ended: impl FnMut() -> bool) {
        let started = Instant::now();
        while !ended() {
            assert!(started.elapsed() < LONG_DEADLINE, "waited in vain for: {what}\n{}", self.log_text());
            self.step(&mut |_| ());
            sleep(Duration::from_millis(2));
        }
    }

    /// The latest messages in both directions, as text.
    fn log_text(&self) -> String {
        self.log.iter().cloned().collect::<Vec<_>>().join("\n")
    }

    fn note(&mut self, text: String) {
        self.log.push_back(text);
        if self.log.len() > 120 {
            self.log.pop_front();
        }
    }

    fn step(&mut self, submit: &mut dyn FnMut(Value)) {
        for (party, listener) in &self.listeners {
            while let Some(stream) = listener.try_accept() {
                self.links.push(ReplayConn::new(party, StudentConn(LineClient::on(stream))));
            }
        }
        for at in 0..self.links.len() {
            while let Some(line) = self.links[at].receive() {
                self.on_message(at, &line);
            }
        }
        while self.has_started && self.advance(submit) {}
        self.poll_for_work();
    }

    /// Plays the next entry of the recording, if it is ready. Returns whether it did.
    fn advance(&mut self, submit: &mut dyn FnMut(Value)) -> bool {
        let recording = self.setup.recording;
        let Some(at) = self.done.iter().position(|done| !done) else { return false };
        let record = &recording.records[at];
        let our_role = self.setup.our_role;
        if record.kind == "end" {
            if let Some(link) = self.live_links.get(&record.conn).copied().filter(|_| record.from != our_role) {
                self.links[link].close();
            }
            return self.mark_done(at);
        }
        if record.from == our_role {
            // A pushed task is only submitted once the previous result has been acknowledged.
            if record.kind == "QUERY" && !self.worker_states.get(&record.to).is_some_and(|state| state.reports) {
                self.submit_task(at, submit);
            }
            return false;
        }
        if record.to != our_role {
            // A line between two replayed parties needs no I/O.
            if let Some(state) = self.worker_states.get_mut(&record.to).filter(|_| is_move_command(&record.kind)) {
                *state = ReplayedWorker::default();
            }
            return self.mark_done(at);
        }
        if self.worker_states.get(&record.from).is_some_and(|state| state.busy) {
            return false;
        }
        // Before a request for help, our node must know that the workers to be lent are idle.
        let asks = ["WORKER_REQUEST", "request_help"].contains(&record.kind.as_str());
        if asks && self.worker_states.values().any(|state| state.reports) {
            return false;
        }
        let is_alive = record.kind == "ALIVE";
        if is_alive {
            // Our node must already have the task that the recorded answer assigns.
            let is_answer = |next: &usize| {
                recording.records[*next].conn == record.conn && recording.records[*next].from == our_role
            };
            if let Some(answer) = (at + 1..self.done.len()).find(is_answer) {
                self.submit_task(answer, submit);
            }
        }
        if let Some(state) = self.worker_states.get_mut(&record.from) {
            state.polls = is_alive.then_some((record.conn, None));
        }
        self.send_recorded(at);
        self.mark_done(at)
    }

    /// Submits a job to our node, once, if the recorded master assigned a task at this position.
    fn submit_task(&mut self, at: usize, submit: &mut dyn FnMut(Value)) {
        let record = &self.setup.recording.records[at];
        if record.kind == "QUERY" && self.submitted.insert(at) {
            submit(record.line["USER"].clone());
        }
    }

    fn mark_done(&mut self, at: usize) -> bool {
        self.done[at] = true;
        self.last_progress = Instant::now();
        true
    }

    /// Sends a recorded line on the connection that corresponds to the recorded one.
    fn send_recorded(&mut self, at: usize) {
        let record = &self.setup.recording.records[at];
        let link = match self.live_links.get(&record.conn).copied() {
            Some(link) => link,
            None => self.connect(record),
        };
        self.send_on(link, &record.from, &record.raw);
    }

    fn connect(&mut self, record: &RecordingEntry) -> usize {
        let opener = self.setup.recording.openers.get(&record.conn);
        assert_eq!(
            opener,
            Some(&record.from),
            "our node has not opened the connection of {record:?}\n{}",
            self.log_text()
        );
        let port = self.ports.get(self.setup.our_role).copied();
        let port = port.unwrap_or_else(|| panic!("our node has not said where it listens\n{}", self.log_text()));
        self.links.push(ReplayConn::new(&record.from, StudentConn::connect(port)));
        let link = self.links.len() - 1;
        self.live_links.insert(record.conn, link);
        link
    }

    fn send_on(&mut self, link: usize, from: &str, raw: &str) {
        let line = self.replaced(raw);
        let is_sent = self.links[link].student.0.send(line.as_bytes()).is_ok();
        if let Some(state) = self.worker_states.get_mut(from).filter(|_| raw.contains("\"STATUS\": \"OK\"")) {
            state.reports = true;
        }
        self.note(format!("{from} > {} ({link}{})", line.trim_end(), if is_sent { "" } else { ", which is gone" }));
        assert!(is_sent, "our node has hung up on {from}\n{}", self.log_text());
    }

    /// A recorded text with the live addresses, names and request ids.
    fn replaced(&self, raw: &str) -> String {
        let mut pairs: Vec<(String, String)> = Vec::new();
        for (party, addresses) in &self.setup.recording.addresses {
            let Some(port) = self.ports.get(party) else { continue };
            for (ip, recorded) in addresses {
                pairs.push((format!("\"{ip}:{recorded}\""), format!("\"127.0.0.1:{port}\"")));
                for (host, name) in [("ip", "port"), ("WORKER_HOST", "WORKER_PORT")] {
                    let pair = |ip: &str, port: u16| format!("\"{host}\": \"{ip}\", \"{name}\": {port}");
                    pairs.push((pair(ip, *recorded), pair("127.0.0.1", *port)));
                }
            }
        }
        let names = self.setup.names.iter().map(|(name, ours)| (*name, ours.as_str()));
        let request_ids = self.request_ids.iter().map(|(request_id, ours)| (request_id.as_str(), ours.as_str()));
        let words = names.chain(request_ids).map(|(recorded, ours)| (format!("\"{recorded}\""), format!("\"{ours}\"")));
        pairs.extend(words);
        // Go through numbered placeholders, so that nothing is replaced twice.
        let mut text = raw.to_owned();
        for (nth, (recorded, _)) in pairs.iter().enumerate() {
            text = text.replace(recorded, &format!("\u{1}{nth}\u{2}"));
        }
        for (nth, (_, ours)) in pairs.iter().enumerate() {
            text = text.replace(&format!("\u{1}{nth}\u{2}"), ours);
        }
        text
    }

    /// Handles a line that our node has sent to a replayed party.
    fn on_message(&mut self, link: usize, line: &Value) {
        let party = self.links[link].party.clone();
        let kind = kind(line);
        self.learn(line);
        if kind == "HEARTBEAT" {
            return self.heartbeat(link, &party, line);
        }
        self.note(format!("{party} < {} ({link})", python_json(line)));
        if let Some(state) = self.worker_states.get_mut(&party).filter(|_| kind == "ACK") {
            state.reports = false;
        }
        let Some(at) = self.find_recorded(link, &party, &kind) else {
            return self.on_unrecorded(link, &party, &kind, line);
        };
        let record = &self.setup.recording.records[at];
        // A move command is not an answer, even if it follows a request.
        let answers = self.setup.recording.openers.get(&record.conn) != Some(&record.from) && !is_move_command(&kind);
        let recorded: Value = serde_json::from_str(&self.replaced(&record.raw)).expect("JSON");
        let context = format!("{} says {kind} to {party}\n{}", self.setup.our_role, self.log_text());
        assert_covers(&recorded, line, answers, &context);
        if self.setup.exact {
            assert_covers(line, &recorded, answers, &context);
            assert_eq!(line["USER"], recorded["USER"], "{context}");
        }
        if let (Some(request_id), Some(ours)) = (recorded["request_id"].as_str(), line["request_id"].as_str()) {
            self.request_ids.push((request_id.to_owned(), ours.to_owned()));
        }
        self.live_links.insert(record.conn, link);
        self.mark_done(at);
        let conn = record.conn;
        let asks_again = self.setup.asks_again;
        if let Some(state) = self.worker_states.get_mut(&party) {
            state.busy = false;
            state.polls = match kind.as_str() {
                "NO_TASK" | "ACK" if asks_again => Some((conn, Some(Instant::now() + POLL))),
                _ => None,
            };
        }
    }

    /// Learns our worker's id and port from a line that it has sent.
    fn learn(&mut self, line: &Value) {
        if let Some(port) = line["WORKER_PORT"].as_u64().filter(|_| self.setup.our_role.starts_with("worker")) {
            self.ports.insert(self.setup.our_role.to_owned(), u16::try_from(port).expect("a port"));
        }
        if let Some(id) = line["WORKER_UUID"].as_str().filter(|_| self.setup.our_role.starts_with("worker")) {
            for (_, ours) in &mut self.setup.names {
                id.clone_into(ours);
            }
        }
    }

    /// Answers a heartbeat, which our node may send at any time, as the recorded peer did.
    fn heartbeat(&mut self, link: usize, party: &str, line: &Value) {
        let recording = self.setup.recording;
        for (at, record) in recording.records.iter().enumerate() {
            if record.from == self.setup.our_role && record.to == party && record.kind == "HEARTBEAT" {
                assert_covers(&record.line, line, false, "a heartbeat");
                self.live_links.entry(record.conn).or_insert(link);
                self.done[at] = true;
            } else if record.from == party && record.to == self.setup.our_role && record.kind == "HEARTBEAT ALIVE" {
                self.done[at] = true;
            }
        }
        if let Some(answer) = recording.first_sent(party, "HEARTBEAT ALIVE") {
            let line = self.replaced(&answer.raw);
            self.links[link].student.send(&line);
        }
    }

    /// The first recorded line of this kind to this party that our node has not sent yet, if it may be sent by now.
    fn find_recorded(&self, link: usize, party: &str, kind: &str) -> Option<usize> {
        let records = &self.setup.recording.records;
        let our_role = self.setup.our_role;
        let mut found = None;
        for (at, record) in records.iter().enumerate() {
            if record.from == party && record.to == our_role && !self.done[at] && record.kind != "HEARTBEAT ALIVE" {
                break;
            }
            if record.from == our_role && record.to == party && record.kind == kind && !self.done[at] {
                if self.live_links.get(&record.conn) == Some(&link) {
                    return Some(at);
                }
                found = found.or(Some(at));
            }
        }
        found
    }

    /// Handles a line from our node that is not in the recording.
    fn on_unrecorded(&mut self, link: usize, party: &str, kind: &str, line: &Value) {
        let recording = self.setup.recording;
        let again = Some(Instant::now() + POLL);
        if let Some(state) = self.worker_states.get_mut(party) {
            match kind {
                "QUERY" => {
                    state.busy = true;
                    let status = recording.first_sent(party, "STATUS").expect("it has done a task");
                    return self.send_on(link, party, &status.raw);
                }
                "NO_TASK" | "ACK" => {
                    state.busy = false;
                    let again = again.filter(|_| self.setup.asks_again);
                    state.polls = state.polls.map(|(conn, _)| (conn, again));
                    return;
                }
                _ => {}
            }
        }
        let answer = match kind {
            "request_help" => recording.first_sent(party, "response_rejected").map(|record| record.raw.clone()),
            // No refusal was recorded, so use the one in section 3.2b of the course's protocol.
            "WORKER_REQUEST" => Some("{\"SERVER_UUID\": \"SERVER_2\", \"RESPONSE\": \"UNAVAILABLE\"}\n".to_owned()),
            // The recorded worker was sent away, or the recording ended, before it could send this.
            "PONG" | "STATUS" if self.setup.our_role == "worker" => return,
            "ALIVE" => return self.on_extra_alive(link, party),
            _ => panic!("our node says what {} never said: {line}\n{}", self.setup.our_role, self.log_text()),
        };
        let answer = answer.unwrap_or_else(|| panic!("{party} knows no answer to {line}\n{}", self.log_text()));
        if let (Ok(recorded), Some(request_id)) = (serde_json::from_str::<Value>(&answer), line["request_id"].as_str())
        {
            let answer = answer.replace(recorded["request_id"].as_str().unwrap_or("no mark"), request_id);
            return self.send_on(link, party, &answer);
        }
        self.send_on(link, party, &answer);
    }

    /// Answers a request for work from our worker that has no counterpart in the recording.
    fn on_extra_alive(&mut self, link: usize, party: &str) {
        // Masters of 2025/2 push tasks, and stay silent when they have none.
        if let Some(answer) = self.setup.recording.first_sent(party, "NO_TASK") {
            self.send_on(link, party, &answer.raw);
            if self.setup.one_message {
                self.links[link].close();
            }
        }
    }

    /// Makes replayed workers ask for work again if their answer was not the recorded one.
    fn poll_for_work(&mut self) {
        let now = Instant::now();
        let due =
            |state: &ReplayedWorker| !state.busy && state.polls.is_some_and(|(_, at)| at.is_some_and(|at| at <= now));
        let due: Vec<String> =
            self.worker_states.iter().filter(|(_, state)| due(state)).map(|(party, _)| party.clone()).collect();
        for party in due {
            let Some(state) = self.worker_states.get_mut(&party) else { continue };
            let Some((conn, _)) = state.polls else { continue };
            state.busy = true;
            state.polls = Some((conn, None));
            let records = &self.setup.recording.records;
            let our_role = self.setup.our_role;
            let alive = records.iter().enumerate().rfind(|(at, record)| {
                record.from == party && record.to == our_role && record.kind == "ALIVE" && self.done[*at]
            });
            let Some((_, alive)) = alive else { continue };
            let alive = alive.clone();
            if self.setup.one_message || !self.live_links.get(&conn).is_some_and(|link| self.links[*link].is_open) {
                let port = self.ports[our_role];
                self.links.push(ReplayConn::new(&party, StudentConn::connect(port)));
                self.live_links.insert(conn, self.links.len() - 1);
            }
            let link = self.live_links[&conn];
            self.send_on(link, &party, &alive.raw);
        }
    }
}
