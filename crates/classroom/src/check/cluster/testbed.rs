//! The processes of a run and the relays between them, which it keeps in the given [`Conditions`].
//!
//! A relay refuses connections while its node does not listen or is cut off, because a program may take an accepted
//! connection for a sign of life. A partition also holds back the bytes of established connections until it heals.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, unbounded};
use tempfile::TempDir;

use super::bypass::BypassDetector;
use super::ports::{self, PortBlock};
use super::probe::{ProbeAnswer, Prober};
use super::process::NodeProcess;
use super::schedule::Conditions;
use super::timeline::Timeline;
use super::{ClusterOptions, Node, TICK, Text};
use crate::relay::{ConnectionObserver, Forwarding, Relay, RelayEvent};
use crate::socket::lock;

/// The delay of a starting node's messages. It lets the relays to that node open before the others react to them.
const STARTING_DELAY: Duration = Duration::from_millis(100);

/// A node that has ended by itself, or has never listened.
pub(super) struct Breakdown {
    pub(super) text: Text,
    /// The node's command line and the end of its output.
    pub(super) output: Vec<String>,
}

struct NodeSlot {
    command_line: String,
    process: Option<NodeProcess>,
    /// Where the process listens, once it does.
    address: Option<SocketAddr>,
    /// That address while the node is to be asked.
    probed: Arc<Mutex<Option<SocketAddr>>>,
    /// Whether old connections still occupied the node's port when it started.
    needs_address_reuse: bool,
}

pub(super) struct Testbed {
    options: ClusterOptions,
    conditions: Conditions,
    nodes: Vec<NodeSlot>,
    /// The relay of each ordered pair: `[from, to]`.
    relays: Vec<([Node; 2], Relay)>,
    prober: Prober,
    answers: Receiver<ProbeAnswer>,
    pub(super) bypass: BypassDetector,
    timeline: Arc<Mutex<Timeline>>,
    /// Keeps the state of our own nodes apart from the user's and from that of earlier runs.
    data_dir: TempDir,
    _port_claim: TcpListener,
}

impl Testbed {
    /// Reserves the ports, without starting any node.
    pub(super) fn new(options: &ClusterOptions, size: usize) -> io::Result<Testbed> {
        // Each connection that a program leaves open costs a relay two descriptors.
        #[cfg(unix)]
        mutirao_process::tree::raise_descriptor_limit();
        let (ports, claim) = PortBlock::reserve(size)?;
        let bypass = BypassDetector::new(ports);
        let started = Instant::now();
        let timeline = Arc::new(Mutex::new(Timeline::new(ports, size, started, options.language)));
        let (sender, answers) = unbounded();
        let own_connections = bypass.own.clone();
        let prober = Prober { ports, started, timeout: options.timeout, own_connections, answers: sender };
        let mut nodes = Vec::new();
        let mut relays = Vec::new();
        for from in Node::all(size) {
            let mut peers = Vec::new();
            for to in Node::all(size).filter(|to| *to != from) {
                let relay = Relay::reserve(ports.relay(from, to), observers([from, to], &prober, &timeline))?;
                peers.push(relay.address());
                relays.push(([from, to], relay));
            }
            let probed = Arc::default();
            prober.spawn(from, &Arc::downgrade(&probed))?;
            let command_line = options.command.line(ports.own(from), &peers);
            nodes.push(NodeSlot { command_line, process: None, address: None, probed, needs_address_reuse: false });
        }
        Ok(Testbed {
            options: options.clone(),
            conditions: Conditions::default(),
            nodes,
            relays,
            prober,
            answers,
            bypass,
            timeline,
            data_dir: tempfile::tempdir()?,
            _port_claim: claim,
        })
    }

    /// The time since the start of the run.
    pub(super) fn now(&self) -> Duration {
        self.prober.started.elapsed()
    }

    pub(super) fn timeline(&self) -> MutexGuard<'_, Timeline> {
        lock(&self.timeline)
    }

    /// The answers that have arrived since the last call.
    pub(super) fn answers(&self) -> Vec<ProbeAnswer> {
        self.answers.try_iter().collect()
    }

    /// Whether a node runs but does not listen yet.
    pub(super) fn is_starting(&self) -> bool {
        self.nodes.iter().any(NodeSlot::is_starting)
    }

    /// Kills, starts, pauses and resumes processes, and sets the relays.
    pub(super) fn apply(&mut self, conditions: &Conditions) -> io::Result<()> {
        let earlier = std::mem::replace(&mut self.conditions, conditions.clone());
        for node in &conditions.killed {
            self.nodes[node.0].address = None;
        }
        self.update_links()?;
        for (node, slot) in Node::all(self.nodes.len()).zip(&mut self.nodes) {
            let is_paused = conditions.paused == Some(node);
            match &slot.process {
                _ if conditions.killed.contains(&node) => slot.process = None,
                Some(process) if is_paused || earlier.paused == Some(node) => process.suspend(is_paused),
                Some(_) => {}
                None => {
                    slot.needs_address_reuse = !ports::is_unused(self.prober.ports.own(node));
                    lock(&self.timeline).add_start(node, &slot.command_line);
                    let timeline = Arc::clone(&self.timeline);
                    let log = move |text: &str| lock(&timeline).add_output(node, text);
                    slot.process = Some(NodeProcess::start(&slot.command_line, self.data_dir.path(), log)?);
                }
            }
        }
        self.update_links()
    }

    /// Notices nodes that have begun to listen, and reports the first that has broken down.
    pub(super) fn watch_processes(&mut self) -> io::Result<Option<Breakdown>> {
        for node in Node::all(self.nodes.len()) {
            let port = self.prober.ports.own(node);
            let slot = &mut self.nodes[node.0];
            if slot.is_starting() {
                // Some runtimes resolve `localhost` to IPv6 only.
                let hosts = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()];
                let mut addresses = hosts.into_iter().map(|host| SocketAddr::new(host, port));
                slot.address = addresses.find(|address| self.prober.is_listening(*address, 10 * TICK));
            }
            let Some(process) = &slot.process else { continue };
            let text = match (process.exit(), self.options.command.unrepeated_option()) {
                (Some(status), _) if !slot.is_starting() => Text::new("crashed", &[&node, &status]),
                (Some(status), _) if slot.needs_address_reuse => Text::new("port-in-use", &[&node, &status]),
                (Some(status), Some(option)) => Text::new("option-not-repeated", &[&node, &status, &option]),
                (Some(status), None) => Text::new("start-failed", &[&node, &status]),
                (None, _) if slot.is_starting() && process.age() > self.options.start_limit => {
                    Text::new("not-listening", &[&node, &port, &self.options.start_limit.as_secs_f64()])
                }
                (None, _) => continue,
            };
            return Ok(Some(Breakdown { text, output: lock(&self.timeline).output(node).excerpt() }));
        }
        self.update_links().map(|()| None)
    }

    /// Makes the relays and the probes agree with the conditions, and with which nodes listen.
    fn update_links(&mut self) -> io::Result<()> {
        for ([from, to], relay) in &mut self.relays {
            let is_connected = self.conditions.are_connected(*from, *to);
            relay.set_forwarding(match self.conditions.delayed {
                _ if !is_connected => Forwarding::Held,
                Some((node, delay)) if node == *from || node == *to => Forwarding::Delayed(delay),
                _ if self.nodes[from.0].is_starting() => Forwarding::Delayed(STARTING_DELAY),
                _ => Forwarding::Immediate,
            });
            match self.nodes[to.0].address {
                Some(address) if is_connected => relay.open(address)?,
                _ => relay.close(),
            }
        }
        for (node, slot) in Node::all(self.nodes.len()).zip(&self.nodes) {
            *lock(&slot.probed) = if self.conditions.is_live(node) { slot.address } else { None };
        }
        Ok(())
    }

    /// Ends all processes, and returns the timeline as it was before.
    pub(super) fn finish(self) -> Timeline {
        lock(&self.timeline).clone()
    }
}

impl NodeSlot {
    fn is_starting(&self) -> bool {
        self.process.is_some() && self.address.is_none()
    }
}

/// Makes the observers for the relay between a pair of nodes.
fn observers(
    pair: [Node; 2],
    prober: &Prober,
    timeline: &Arc<Mutex<Timeline>>,
) -> impl Fn() -> ConnectionObserver + Send + Sync + 'static {
    let own_connections = prober.own_connections.clone();
    let timeline = Arc::clone(timeline);
    move || {
        let own_connections = own_connections.clone();
        let timeline = Arc::clone(&timeline);
        Box::new(move |event| match event {
            RelayEvent::Connected { local, server, .. } => own_connections.add(local, server),
            RelayEvent::Line(direction, line) => {
                lock(&timeline).add_message(direction.order(pair), &String::from_utf8_lossy(line));
            }
            RelayEvent::Refused | RelayEvent::Closed(_) => {}
        })
    }
}
