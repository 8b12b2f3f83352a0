//! The cluster for the sprint demos: three masters, each behind a [`Relay`], and one worker. The testbed
//! starts, kills and queries them, and records their traffic.
//!
//! All waits poll a condition, and abort on Ctrl-C or if a node dies. Dropping the testbed kills all nodes.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use mutirao_classroom::relay::Relay;
use mutirao_client::connection::Connection;
use mutirao_wire::Address;
use serde_json::Value;

use crate::capture::{self, CapturedLine};
use crate::child::{NodeProcess, describe_exit};
use crate::plan::NodeIndex;
use crate::runner::{ClusterDir, RunnerEvent, STOP_TIMEOUT};
use crate::screen::DemoAbort;

/// The first master. It is the only master with a short peer timeout, so that it quickly marks a killed peer TIMEOUT.
pub(super) const M1: NodeIndex = NodeIndex(0);
pub(super) const M2: NodeIndex = NodeIndex(1);
pub(super) const M3: NodeIndex = NodeIndex(2);
/// The worker, which belongs to the third master.
pub(super) const W1: NodeIndex = NodeIndex(3);

pub(super) const MASTERS: [NodeIndex; 3] = [M1, M2, M3];

/// Names of the nodes, by index.
pub(super) const NAMES: [&str; 4] = ["m1", "m2", "m3", "w1"];

/// Seconds between two heartbeats.
pub(super) const INTERVAL: f64 = 0.5;

/// Seconds of silence after which the first master marks a peer TIMEOUT.
pub(super) const TIMEOUT: u64 = 2;

/// A master is saturated when more than this many jobs are waiting.
pub(super) const CAPACITY: u32 = 5;

/// The timeout for each wait. It is also the peer timeout of all nodes except m1, so that a busy machine cannot break a
/// loan.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout for a single request, which bounds how long Ctrl-C takes to act.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(40);

/// Options for every master. UDP is off because the relays only carry TCP, and the CPU threshold is off because all
/// nodes share one machine.
const MASTER_OPTIONS: &str = "--output text --no-udp --cpu-threshold 0 --expect 3 --election 0.5 --hold 0.3 --keep 0";

/// The demo's nodes, their relays and the captured traffic.
pub(super) struct Testbed {
    children: BTreeMap<NodeIndex, NodeProcess>,
    /// One relay per master, by index.
    relays: Vec<Relay>,
    sender: Sender<RunnerEvent>,
    events: Receiver<RunnerEvent>,
    relayed: Receiver<CapturedLine>,
    /// All lines captured so far, oldest first.
    lines: Vec<CapturedLine>,
    signals: Receiver<()>,
    dir: ClusterDir,
}

impl Testbed {
    /// Reserves the relay ports, without starting any node.
    pub(super) fn new(signals: Receiver<()>) -> Result<Testbed, DemoAbort> {
        let (report, relayed) = unbounded();
        let relays = MASTERS.into_iter().map(|master| {
            let report = report.clone();
            Relay::reserve(0, move || capture::observer(NAMES[master.0], report.clone()))
        });
        let relays = relays.collect::<io::Result<_>>().map_err(failure("open a port on 127.0.0.1"))?;
        let (sender, events) = unbounded();
        let dir = ClusterDir::new(None).map_err(DemoAbort::Failed)?;
        Ok(Testbed { children: BTreeMap::new(), relays, sender, events, relayed, lines: Vec::new(), signals, dir })
    }

    /// Starts a node, with its earlier state if it has run before.
    pub(super) fn start(&mut self, node: NodeIndex) -> Result<(), DemoAbort> {
        let name = NAMES[node.0];
        let limit = WAIT_TIMEOUT.as_secs();
        let role = if node == W1 {
            format!("worker --master {} --slots 1", self.relays[M3.0].address())
        } else {
            let own = self.relays[node.0].address();
            let others = self.relays.iter().filter(|relay| relay.address() != own);
            let peers: Vec<String> = others.map(|relay| format!("--peer {}", relay.address())).collect();
            format!("{MASTER_OPTIONS} --capacity {CAPACITY} --lease {limit} --advertise {own} {}", peers.join(" "))
        };
        let timeout = if node == M1 { TIMEOUT } else { limit };
        let line = format!("{role} --name {name} --port 0 --interval {INTERVAL} --timeout {timeout} --data-dir");
        let mut options: Vec<String> = line.split(' ').map(str::to_owned).collect();
        options.push(self.dir.path.join(name).to_string_lossy().into_owned());
        let child = NodeProcess::start(node, &options, &self.dir.path.join(format!("{name}.log")), self.sender.clone());
        self.children.insert(node, child.map_err(failure(&format!("start {name}")))?);
        Ok(())
    }

    /// Kills a node like `kill -9`, and waits until it has ended.
    pub(super) fn kill(&mut self, node: NodeIndex) -> Result<(), DemoAbort> {
        // Close the relay first. If it kept accepting connections for a dead master, the peers would get no answers and
        // would retry with other dialects of the protocol.
        if let Some(relay) = self.relays.get_mut(node.0) {
            relay.close();
        }
        if let Some(child) = self.children.get_mut(&node) {
            child.kill();
        }
        self.wait_until("a killed node to end", |nodes| (!nodes.children.contains_key(&node)).then_some(()))
    }

    /// The name of the master that advertises this address.
    pub(super) fn name_at(&self, address: &str) -> Option<&'static str> {
        self.relays.iter().position(|relay| relay.address().to_string() == address).map(|index| NAMES[index])
    }

    /// Sends one request to a master. Returns the request and the response, or `None` if there is no response.
    pub(super) fn request(&self, master: NodeIndex, request: &str) -> Option<[CapturedLine; 2]> {
        let name = NAMES[master.0];
        let answer =
            Connection::new(Address::of(self.relays[master.0].target()?), REQUEST_TIMEOUT).ask(request).ok()?;
        Some([CapturedLine::parse("demo", name, request)?, CapturedLine::parse(name, "demo", &answer)?])
    }

    /// Repeats a request until its response satisfies `is_wanted`. Returns the request and that response.
    pub(super) fn request_until(
        &mut self,
        what: &str,
        master: NodeIndex,
        request: &str,
        is_wanted: impl Fn(&Value) -> bool,
    ) -> Result<[CapturedLine; 2], DemoAbort> {
        self.wait_until(what, |nodes| nodes.request(master, request).filter(|[_, answer]| is_wanted(&answer.json)))
    }

    /// Waits for a captured line that satisfies `is_wanted`, and returns the first match.
    pub(super) fn wait_for_line(
        &mut self,
        what: &str,
        is_wanted: impl Fn(&CapturedLine) -> bool,
    ) -> Result<CapturedLine, DemoAbort> {
        self.wait_until(what, |nodes| nodes.lines.iter().find(|line| is_wanted(line)).cloned())
    }

    /// All lines captured up to the last wait, oldest first.
    pub(super) fn lines(&self) -> &[CapturedLine] {
        &self.lines
    }

    /// Polls `check` until it returns `Some`. `what` describes the condition in the timeout error.
    pub(super) fn wait_until<T>(&mut self, what: &str, check: impl Fn(&Testbed) -> Option<T>) -> Result<T, DemoAbort> {
        let started = Instant::now();
        loop {
            while let Ok(line) = self.relayed.try_recv() {
                self.record(line);
            }
            while let Ok(event) = self.events.try_recv() {
                self.handle(event)?;
            }
            if let Some(found) = check(self) {
                return Ok(found);
            }
            if self.signals.recv_timeout(POLL_INTERVAL).is_ok() {
                return Err(DemoAbort::Interrupted);
            }
            if started.elapsed() >= WAIT_TIMEOUT {
                let limit = WAIT_TIMEOUT.as_secs();
                return Err(DemoAbort::Failed(format!(
                    "waited {limit} s for {what}; try again when the machine is less busy"
                )));
            }
        }
    }

    fn handle(&mut self, event: RunnerEvent) -> Result<(), DemoAbort> {
        match event {
            RunnerEvent::Log { node, line } => {
                if let Some(child) = self.children.get_mut(&node) {
                    child.record_line(&line);
                }
                match (self.relays.get_mut(node.0), parse_listen_address(&line)) {
                    (Some(relay), Some(address)) => relay.open(address).map_err(failure("listen on 127.0.0.1")),
                    _ => Ok(()),
                }
            }
            RunnerEvent::Exited { node } => {
                let Some(child) = self.children.remove(&node) else { return Ok(()) };
                if child.is_stopping {
                    return Ok(());
                }
                let (status, log) = child.reap();
                let last = log.last().map_or(String::new(), |line| format!("; the end of its log: {line}"));
                Err(DemoAbort::Failed(format!("{} ended unexpectedly: {}{last}", NAMES[node.0], describe_exit(status))))
            }
            RunnerEvent::MasterState { .. } | RunnerEvent::Submitted(_) => Ok(()),
        }
    }

    /// Records a captured line. If its sender or receiver is known only by id, substitutes the name from that node's
    /// earlier heartbeats.
    fn record(&mut self, mut line: CapturedLine) {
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
    /// Waits for the nodes to exit, so that none writes to the directory while it is being deleted.
    fn drop(&mut self) {
        self.relays.clear();
        self.children.values_mut().for_each(NodeProcess::kill);
        let deadline = Instant::now() + STOP_TIMEOUT;
        while !self.children.is_empty()
            && let Ok(event) = self.events.recv_deadline(deadline)
        {
            if let RunnerEvent::Exited { node } = event {
                self.children.remove(&node);
            }
        }
    }
}

/// Extracts a node's listening address from the log line with its dashboard URL. Nodes let the operating system choose
/// the port, which avoids conflicts.
fn parse_listen_address(line: &str) -> Option<SocketAddr> {
    line.split_once("] dashboard: http://")?.1.trim_end_matches('/').parse().ok()
}

fn failure(action: &str) -> impl Fn(io::Error) -> DemoAbort {
    move |error| DemoAbort::Failed(format!("cannot {action}: {error}"))
}
