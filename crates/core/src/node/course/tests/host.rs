//! A test host that runs a node in virtual time and exchanges raw bytes with it. Disk writes complete instantly unless
//! a test stalls them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::node::{Input, Node};
use mutirao_loans::course::{CourseSettings, HEARTBEAT_INTERVAL};
use mutirao_loans::whole::LoanConfig;
use mutirao_state_machine as core;
use mutirao_state_machine::course_state::CourseState;
use mutirao_state_machine::{Config, Identity, LinkId, LoadConfig, Outcome, Output, WorkerConfig, WriteSeq};
use mutirao_wire::course::{Master, Party, Range};
use mutirao_wire::time::{Time, micros};
use mutirao_wire::{Address, Decoded, Json, Prepared, Role, ServerId, ServiceName, ServiceOffer, Session};
use serde::Deserialize;
use serde_json::{Value, json};

use super::super::sum_range;
use super::recording::{RecordedRun, kind};

/// How long the queue must stay beyond a threshold before the master enters or leaves saturation. It equals three
/// samples taken a second apart.
pub(super) const HOLD: Duration = Duration::from_secs(2);

/// A line that the node has written.
pub(super) struct SentLine {
    pub(super) link: LinkId,
    pub(super) at: Time,
    pub(super) json: Value,
}

pub(super) struct ReplayHost<'a> {
    pub(super) run: &'a RecordedRun,
    pub(super) node: Node,
    pub(super) now: Time,
    /// The lines sent by the node that the test has not consumed yet.
    pub(super) sent: Vec<SentLine>,
    /// The addresses that have refused a connection from the node.
    pub(super) refused: BTreeSet<String>,
    /// The open connections. Outbound ones include the remote address.
    pub(super) links: BTreeMap<LinkId, (Session, Option<Address>)>,
    /// Whether disk writes are stalled.
    pub(super) is_stalled: bool,
    /// The ticket of the most recent stalled job write.
    unwritten: Option<WriteSeq>,
    accepted: u64,
    task: Option<Box<core::Run>>,
    /// Every line so far, by its `message_id`.
    lines: BTreeMap<String, String>,
}

impl<'a> ReplayHost<'a> {
    /// Starts a node that replaces this participant, with its identity taken from a manifest.
    pub(super) fn start(run: &'a RecordedRun, participant: &str) -> ReplayHost<'a> {
        let first = run.lines_of(participant).next().unwrap();
        let own = Party::deserialize(&first.json["source"]).unwrap();
        let identity = Identity { server_id: ServerId::new("ours").unwrap(), name: own.node_label.clone() };
        let mut settings = CourseSettings { masters: run.masters(), ..CourseSettings::default() };
        let load = LoadConfig { capacity: 10, release: 4, hold: HOLD, ..LoadConfig::default() };
        let mut config = Config { load, ..Config::default() };
        let mut now = Time::ZERO;
        config.queue.retry_pause = Duration::ZERO;
        if let Some(home) = settings.masters.iter().find(|it| own.node_label.starts_with(&format!("{}_", it.party))) {
            config.worker = Some(WorkerConfig { masters: vec![home.address()], slots: 1, grace: HEARTBEAT_INTERVAL });
            config.role = Role::Worker;
            now = first.at();
            settings.workers.push(own);
        } else {
            config.peers = settings.masters.iter().filter(|it| it.party != own).map(Master::address).collect();
            if config.peers.len() == settings.masters.len() {
                settings.masters.push(own.at(&Address::of(config.bind)));
            }
        }
        if let Some(report) = run.lines_of(participant).find(|it| kind(&it.json) == "performance_report") {
            settings.collector = Some(Party::collector().at(&report.dst.parse().unwrap()));
            // A node sends its first report 250 ms after it starts. Choose the start time so that its reports coincide
            // with the recorded ones.
            now = Time::from_micros(report.at().as_micros() % micros(HEARTBEAT_INTERVAL) - 250_000);
        }
        let mut node = Node::new(config, identity, 1, now).unwrap();
        if node.worker.is_none() {
            node.lend(LoanConfig::default(), 1, 2, now).unwrap();
        }
        let wall = Duration::from_millis(first.json["timestamp_ms"].as_u64().unwrap());
        node.start_course(settings, Some(CourseState::default()), 3, wall, now);
        let (sent, refused, links, lines) = Default::default();
        let mut host = ReplayHost {
            run,
            node,
            now,
            sent,
            refused,
            links,
            is_stalled: false,
            unwritten: None,
            accepted: 0,
            task: None,
            lines,
        };
        let offer = ServiceOffer { name: sum_range(), methods: vec![ServiceName::run()], idempotent: Vec::new() };
        host.feed(Input::Offers(vec![offer]));
        host
    }

    /// Advances to the node's next deadline, or to `limit`. Returns false if `limit` is reached and nothing is due.
    pub(super) fn step(&mut self, limit: Time) -> bool {
        let due = self.node.deadline().filter(|due| *due <= limit);
        self.now = self.now.max(due.unwrap_or(limit));
        due.inspect(|_| self.feed(Input::Tick)).is_some()
    }

    pub(super) fn accept(&mut self) -> LinkId {
        self.accepted += 2;
        let link = LinkId(self.accepted);
        let local = self.node.own.config.bind;
        self.links.insert(link, (Session::accepted(), None));
        self.feed(Input::LinkOpened { link, local, remote: (local.ip(), 40_000).into() });
        link
    }

    pub(super) fn close(&mut self, link: LinkId) {
        if self.links.remove(&link).is_some() {
            self.feed(Input::LinkClosed { link, reason: "closed by the other side".to_owned() });
        }
    }

    /// Passes bytes to the node, unless it has closed the connection.
    pub(super) fn receive(&mut self, link: LinkId, text: &str) {
        let prepared = Prepared::new(&self.node.own.identity.server_id);
        let mut bytes = text.as_bytes();
        while let Some((session, _)) = self.links.get_mut(&link) {
            let mut out = Vec::new();
            let input = session.poll(&prepared, &mut bytes, self.now, &mut out).map(|decoded| {
                let Decoded::Message(message) = decoded else { panic!("{decoded:?} for {text}") };
                match session.number_request(&message) {
                    Some(seq) => Input::Request { link, seq, message },
                    None => Input::Message { link, message },
                }
            });
            self.write(link, |_, written| *written = out);
            let Some(input) = input else { return };
            self.feed(input);
        }
    }

    /// Completes the task that the worker is running, if any.
    pub(super) fn finish_task(&mut self) {
        if let Some(task) = self.task.take() {
            let sum = Range::of(&task.params.value()).unwrap().sum();
            self.feed(Input::Finished { run: task.run, outcome: Outcome::Ok(Json::of(&json!({ "sum": sum }))) });
        }
    }

    /// Ends a disk stall, and completes the pending writes.
    pub(super) fn unstall_disk(&mut self) {
        self.is_stalled = false;
        let input = self.unwritten.take().map_or(Input::Tick, |through| Input::Written { through });
        self.feed(input);
    }

    fn feed(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            self.node.handle(input, self.now);
            while !self.is_stalled && self.node.poll_course_state().is_some() {
                self.node.on_course_state_stored(Ok(()), self.now);
            }
            while let Some(output) = self.node.poll_output() {
                inputs.extend(self.carry_out(output));
            }
        }
    }

    fn carry_out(&mut self, output: Output) -> Option<Input> {
        match output {
            Output::Open { link, address, .. } if self.run.refuses(&address.to_string(), self.now) => {
                self.refused.insert(address.to_string());
                return Some(Input::LinkRefused {
                    link,
                    reason: "connection refused".to_owned(),
                    is_port_closed: true,
                });
            }
            Output::Open { link, address, .. } => {
                let local = self.node.own.config.bind;
                let remote = address.to_string().parse().unwrap();
                self.links.insert(link, (Session::opened(None), Some(address)));
                return Some(Input::LinkOpened { link, local, remote });
            }
            Output::Write { seq, .. } if self.is_stalled => self.unwritten = Some(seq),
            Output::Write { seq, .. } => return Some(Input::Written { through: seq }),
            Output::Send { link, message } => self.write(link, |session, out| session.send(&message, out)),
            Output::Answer { link, seq, message } => self.write(link, |it, out| it.answer(seq, message.as_ref(), out)),
            Output::Postpone { link, seq } => self.write(link, |session, out| session.postpone(seq, out)),
            Output::Close { link } => drop(self.links.remove(&link)),
            Output::Start(task) => self.task = Some(task),
            _ => {}
        }
        None
    }

    fn write(&mut self, link: LinkId, write: impl FnOnce(&mut Session, &mut Vec<u8>)) {
        let Some((session, address)) = self.links.get_mut(&link) else { return };
        let mut out = Vec::new();
        write(session, &mut out);
        for line in String::from_utf8(out).unwrap().lines() {
            let json: Value = serde_json::from_str(line).unwrap();
            if let Some(id) = json["message_id"].as_str() {
                assert_eq!(self.lines.entry(id.to_owned()).or_insert(line.to_owned()), line, "one id, one line");
                let CourseSettings { masters, collector, .. } = &self.node.course.settings;
                let to = masters.iter().chain(collector).find(|it| json!(it.party) == json["destination"]);
                assert!(address.is_none() || *address == to.map(Master::address), "sent to {address:?}: {line}");
            }
            self.sent.push(SentLine { link, at: self.now, json });
        }
    }
}
