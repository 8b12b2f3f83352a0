//! The nodes of the sprints: three masters, each behind a [`Relay`], and a worker. It starts, kills and queries them,
//! and keeps the lines that they send each other.
//!
//! Every wait is for a condition, and ends early on Ctrl-C or if a node dies. Dropping the testbed ends all nodes.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use mutirao_client::connection::Connection;
use mutirao_sorted::SortedMap;
use mutirao_wire::Address;
use serde_json::Value;

use crate::child::{Child, how};
use crate::plan::NodeIndex;
use crate::relay::{Line, Relay};
use crate::runner::{Directory, END, Note};
use crate::screen::Stop;

/// The first master. Only this one has a short timeout.
pub(super) const M1: NodeIndex = NodeIndex(0);
/// The second master.
pub(super) const M2: NodeIndex = NodeIndex(1);
/// The third master.
pub(super) const M3: NodeIndex = NodeIndex(2);
/// The worker, which belongs to the third master.
pub(super) const W1: NodeIndex = NodeIndex(3);

/// All masters.
pub(super) const MASTERS: [NodeIndex; 3] = [M1, M2, M3];

/// Names of the nodes, by index.
pub(super) const NAMES: [&str; 4] = ["m1", "m2", "m3", "w1"];

/// Seconds between two heartbeats.
pub(super) const INTERVAL: f64 = 0.5;

/// Seconds of silence after which the first master marks a peer TIMEOUT.
pub(super) const TIMEOUT: u64 = 2;

/// A master is saturated when more jobs than this wait.
pub(super) const CAPACITY: u32 = 5;

/// Time limit for each wait. It is also the timeout of the other nodes, so that a busy machine cannot break a loan.
const LIMIT: Duration = Duration::from_secs(60);

/// Time limit for one answer. It bounds the delay after Ctrl-C.
const PATIENCE: Duration = Duration::from_secs(2);

/// Pause between two checks of a condition.
const TURN: Duration = Duration::from_millis(40);

/// Options for every master. The relays carry no UDP, and the CPU load of one machine says nothing about a single node.
const MASTER: &str = "--output text --no-udp --cpu-threshold 0 --expect 3 --election 0.5 --hold 0.3 --keep 0";

/// The running nodes.
pub(super) struct Testbed {
    children: SortedMap<NodeIndex, Child>,
    /// One for each master, by index.
    relays: Vec<Relay>,
    tell: Sender<Note>,
    notes: Receiver<Note>,
    relayed: Receiver<Line>,
    /// All lines between the nodes so far, oldest first.
    lines: Vec<Line>,
    signals: Receiver<()>,
    dir: Directory,
}

impl Testbed {
    /// Reserves the ports of the relays. No node runs yet.
    pub(super) fn new(signals: Receiver<()>) -> Result<Testbed, Stop> {
        let (report, relayed) = unbounded();
        let relays = MASTERS.iter().map(|master| Relay::reserve(NAMES[master.0], report.clone()));
        let relays = relays.collect::<io::Result<_>>().map_err(failure("open a port on 127.0.0.1"))?;
        let (tell, notes) = unbounded();
        let dir = Directory::new(None).map_err(Stop::Failed)?;
        Ok(Testbed { children: SortedMap::new(), relays, tell, notes, relayed, lines: Vec::new(), signals, dir })
    }

    /// Starts a node, with its earlier state if it has run before.
    pub(super) fn start(&mut self, who: NodeIndex) -> Result<(), Stop> {
        let name = NAMES[who.0];
        let limit = LIMIT.as_secs();
        let role = if who == W1 {
            format!("worker --master {} --slots 1", self.relays[M3.0].address)
        } else {
            let own = self.relays[who.0].address;
            let others = self.relays.iter().filter(|relay| relay.address != own);
            let peers: Vec<String> = others.map(|relay| format!("--peer {}", relay.address)).collect();
            format!("{MASTER} --capacity {CAPACITY} --lease {limit} --advertise {own} {}", peers.join(" "))
        };
        let timeout = if who == M1 { TIMEOUT } else { limit };
        let line = format!("{role} --name {name} --port 0 --interval {INTERVAL} --timeout {timeout} --data-dir");
        let mut options: Vec<String> = line.split(' ').map(str::to_owned).collect();
        options.push(self.dir.path.join(name).to_string_lossy().into_owned());
        let child = Child::start(who, &options, &self.dir.path.join(format!("{name}.log")), self.tell.clone());
        self.children.insert(who, child.map_err(failure(&format!("start {name}")))?);
        Ok(())
    }

    /// Kills a node like `kill -9`, and waits until it has ended.
    pub(super) fn kill(&mut self, who: NodeIndex) -> Result<(), Stop> {
        // The relay closes first. If it accepted connections for a dead master, its peers would try other dialects.
        if let Some(relay) = self.relays.get_mut(who.0) {
            relay.close().map_err(failure("keep a port on 127.0.0.1"))?;
        }
        if let Some(child) = self.children.get_mut(&who) {
            child.kill();
        }
        self.until("a killed node to end", |nodes| (!nodes.children.contains_key(&who)).then_some(()))
    }

    /// The name of the master that advertises this address.
    pub(super) fn name_at(&self, address: &str) -> Option<&'static str> {
        self.relays.iter().position(|relay| relay.address.to_string() == address).map(|index| NAMES[index])
    }

    /// Asks a master once. Returns the request and the answer, or `None` if it does not answer.
    pub(super) fn ask(&self, master: NodeIndex, request: &str) -> Option<[Line; 2]> {
        let name = NAMES[master.0];
        let answer = Connection::new(Address::of(self.relays[master.0].target()?), PATIENCE).ask(request).ok()?;
        Some([Line::parse("demo", name, request)?, Line::parse(name, "demo", &answer)?])
    }

    /// Repeats a request until the answer is the wanted one. Returns the request and that answer.
    pub(super) fn ask_until(
        &mut self,
        what: &str,
        master: NodeIndex,
        request: &str,
        is_wanted: impl Fn(&Value) -> bool,
    ) -> Result<[Line; 2], Stop> {
        self.until(what, |nodes| nodes.ask(master, request).filter(|[_, answer]| is_wanted(&answer.json)))
    }

    /// Waits until one node has sent such a line to another. Returns the first one.
    pub(super) fn sent(&mut self, what: &str, is_wanted: impl Fn(&Line) -> bool) -> Result<Line, Stop> {
        self.until(what, |nodes| nodes.lines.iter().find(|line| is_wanted(line)).cloned())
    }

    /// All lines between the nodes up to the last wait, oldest first.
    pub(super) fn lines(&self) -> &[Line] {
        &self.lines
    }

    /// Waits until `check` returns something. `what` completes "waited for" in the error.
    pub(super) fn until<T>(&mut self, what: &str, check: impl Fn(&Testbed) -> Option<T>) -> Result<T, Stop> {
        let started = Instant::now();
        loop {
            while let Ok(line) = self.relayed.try_recv() {
                self.keep(line);
            }
            while let Ok(note) = self.notes.try_recv() {
                self.handle(note)?;
            }
            if let Some(found) = check(self) {
                return Ok(found);
            }
            if self.signals.recv_timeout(TURN).is_ok() {
                return Err(Stop::Interrupted);
            }
            if started.elapsed() >= LIMIT {
                let limit = LIMIT.as_secs();
                return Err(Stop::Failed(format!(
                    "waited {limit} s for {what}; try again when the machine is less busy"
                )));
            }
        }
    }

    fn handle(&mut self, note: Note) -> Result<(), Stop> {
        match note {
            Note::Log { who, line } => {
                if let Some(child) = self.children.get_mut(&who) {
                    child.logged(&line);
                }
                match (self.relays.get_mut(who.0), own_address(&line)) {
                    (Some(relay), Some(address)) => relay.open(address).map_err(failure("listen on 127.0.0.1")),
                    _ => Ok(()),
                }
            }
            Note::Ended { who } => {
                let Some(child) = self.children.remove(&who) else { return Ok(()) };
                if child.told {
                    return Ok(());
                }
                let (status, log) = child.bury();
                let last = log.last().map_or(String::new(), |line| format!("; the end of its log: {line}"));
                Err(Stop::Failed(format!("{} ended unexpectedly: {}{last}", NAMES[who.0], how(status))))
            }
            Note::MasterState { .. } | Note::Submitted(_) => Ok(()),
        }
    }

    /// Keeps a line. A caller that has given only its id gets the name from its earlier heartbeats.
    fn keep(&mut self, mut line: Line) {
        for node in [&mut line.from, &mut line.to].into_iter().filter(|node| !NAMES.contains(&node.as_str())) {
            let heartbeats = self.lines.iter().map(|line| &line.json).filter(|json| json["TASK"] == "HEARTBEAT");
            let name = heartbeats.filter(|json| json["SERVER_ID"] == **node).find_map(|json| json["NAME"].as_str());
            if let Some(name) = name {
                name.clone_into(node);
            }
        }
        self.lines.push(line);
    }
}

impl Drop for Testbed {
    /// Waits for the nodes, so that none writes to the directory while it is deleted.
    fn drop(&mut self) {
        // The ports are not needed again, so it does not matter if one is lost.
        self.relays.iter_mut().for_each(|relay| drop(relay.close()));
        self.children.values_mut().for_each(Child::kill);
        let deadline = Instant::now() + END;
        while !self.children.is_empty()
            && let Ok(note) = self.notes.recv_deadline(deadline)
        {
            if let Note::Ended { who } = note {
                self.children.remove(&who);
            }
        }
    }
}

/// The address in the log line with the URL of a node's dashboard. The system chooses the port, so it is never taken.
fn own_address(line: &str) -> Option<SocketAddr> {
    line.split_once("] dashboard: http://")?.1.trim_end_matches('/').parse().ok()
}

fn failure(action: &str) -> impl Fn(io::Error) -> Stop {
    move |error| Stop::Failed(format!("cannot {action}: {error}"))
}
