//! Asks each live node for ELECT and REDIRECT, several times a second, and reads the answers.
//!
//! Each request has a connection of its own, which goes to the node's own port and so is never cut or delayed.

use std::net::SocketAddr;
use std::sync::{Mutex, Weak};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use crossbeam_channel::Sender;
use mutirao_wire::Address;
use serde_json::{Value, json};

use super::Node;
use super::bypass::OwnConnections;
use super::ports::PortBlock;
use crate::check::dialect::{field, text};
use crate::recording::{clipped, display_line};
use crate::socket::{JsonLink, ReceivedLine, TrafficLog, lock};

/// How many times a task is asked in one `--timeout`.
const REQUESTS_PER_TIMEOUT: u32 = 25;

/// A task whose answers are judged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ProbedTask {
    Elect,
    Redirect,
}

impl fmt::Display for ProbedTask {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(if *self == ProbedTask::Elect { "ELECT" } else { "REDIRECT" })
    }
}

/// The outcome of one request.
#[derive(Clone, Debug)]
pub(super) struct ProbeAnswer {
    pub(super) node: Node,
    pub(super) task: ProbedTask,
    pub(super) asked_at: Duration,
    pub(super) content: AnswerContent,
}

/// What an answer says. Its strings are short, and safe to print.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum AnswerContent {
    /// The connection was refused or closed, or the time ran out.
    Missing,
    /// This line is an error, or no JSON object.
    Rejected(String),
    /// This line lacks a key, or has an address that belongs to no node.
    Unusable(String),
    /// The `TARGET` of a REDIRECT.
    Target(Node),
    Election(ElectionView),
}

/// An answer to ELECT.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ElectionView {
    /// `STATE` in capitals, or empty.
    pub(super) state: String,
    /// The node at `LEADER_ADDRESS`, or else the answering one if its `STATE` is LEADER.
    pub(super) leader: Option<Node>,
    /// `GROUP_ID` or an empty string, and `TERM`. Each group counts its own terms.
    pub(super) term: Option<(String, u64)>,
}

impl fmt::Display for AnswerContent {
    /// Summarises the answer in a form that needs no translation, such as `FOLLOWER -> n3`.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AnswerContent::Missing => out.write_str("-"),
            AnswerContent::Rejected(_) => out.write_str("ERROR"),
            AnswerContent::Unusable(_) => out.write_str("?"),
            AnswerContent::Target(node) => write!(out, "-> {node}"),
            AnswerContent::Election(ElectionView { state, leader, term }) => {
                let words = [
                    Some(state.clone()).filter(|state| !state.is_empty()),
                    leader.map(|leader| format!("-> {leader}")),
                    term.as_ref().map(|(_, term)| format!("(TERM {term})")),
                ];
                out.write_str(&Vec::from_iter(words.into_iter().flatten()).join(" "))
            }
        }
    }
}

/// What the threads that ask the nodes have in common.
#[derive(Clone)]
pub(super) struct Prober {
    pub(super) ports: PortBlock,
    pub(super) started: Instant,
    pub(super) timeout: Duration,
    pub(super) own_connections: OwnConnections,
    pub(super) answers: Sender<ProbeAnswer>,
}

impl Prober {
    /// Asks `node` whenever `address` has a value, until `address` is dropped.
    pub(super) fn spawn(&self, node: Node, address: &Weak<Mutex<Option<SocketAddr>>>) -> io::Result<()> {
        for task in [ProbedTask::Elect, ProbedTask::Redirect] {
            let prober = self.clone();
            let address = address.clone();
            thread::Builder::new().name("probe".to_owned()).spawn(move || {
                while let Some(current) = address.upgrade().map(|address| *lock(&address)) {
                    if let Some(address) = current {
                        prober.ask(node, task, address);
                    }
                    thread::sleep(prober.timeout / REQUESTS_PER_TIMEOUT);
                }
            })?;
        }
        Ok(())
    }

    /// Whether something listens at `address`. It gets a HEARTBEAT, because a connection without a request ends some
    /// programs.
    pub(super) fn is_listening(&self, address: SocketAddr, limit: Duration) -> bool {
        let Ok(link) = self.request(address, "HEARTBEAT", limit) else { return false };
        let timeout = self.timeout;
        // Without a thread, the connection merely closes before its answer.
        let _ = thread::Builder::new().spawn(move || link.receive(timeout));
        true
    }

    fn request(&self, address: SocketAddr, task: &str, limit: Duration) -> io::Result<JsonLink> {
        let link = JsonLink::connect(address, limit, &TrafficLog::default())?;
        self.own_connections.add(link.local(), address);
        link.send(&json!({"TASK": task}));
        Ok(link)
    }

    fn ask(&self, node: Node, task: ProbedTask, address: SocketAddr) {
        let asked_at = self.started.elapsed();
        let content =
            match self.request(address, &task.to_string(), self.timeout).map(|link| link.receive(self.timeout)) {
                Ok(ReceivedLine::Object(answer)) => read(&answer, node, task, self.ports),
                Ok(ReceivedLine::Garbage(line)) => AnswerContent::Rejected(excerpt(&line)),
                Ok(ReceivedLine::Silence | ReceivedLine::Closed) | Err(_) => AnswerContent::Missing,
            };
        // The receiver is dropped when the run ends.
        let _ = self.answers.send(ProbeAnswer { node, task, asked_at, content });
    }
}

fn excerpt(line: &str) -> String {
    clipped(&display_line(&format!("{line}\n")), 200)
}

fn read(answer: &Value, node: Node, task: ProbedTask, ports: PortBlock) -> AnswerContent {
    let line = || excerpt(&answer.to_string());
    if text(answer, "response status") == "error" || !text(answer, "error erro").is_empty() {
        return AnswerContent::Rejected(line());
    }
    let address = text(answer, if task == ProbedTask::Elect { "leader_address" } else { "target" });
    // The host is ignored, because this machine has many names.
    let named = address.parse::<Address>().ok().and_then(|address| ports.node_at(address.port));
    if task == ProbedTask::Redirect {
        return named.map_or_else(|| AnswerContent::Unusable(line()), AnswerContent::Target);
    }
    let state = clipped(&text(answer, "state").to_uppercase(), 20);
    let leader = named.or((state == "LEADER").then_some(node));
    let is_contradictory = state == "LEADER" && leader != Some(node);
    if named.is_none() && (!address.is_empty() || state.is_empty()) || is_contradictory {
        return AnswerContent::Unusable(line());
    }
    let term = text(answer, "term").parse().ok().map(|term| (field(answer, "group_id").to_string(), term));
    AnswerContent::Election(ElectionView { state, leader, term })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_is_named_by_its_state_or_by_any_of_its_addresses() {
        let (ports, _claim) = PortBlock::reserve(3).unwrap();
        let own = format!("localhost:{}", ports.own(Node(2)));
        let relay = format!("127.0.0.1:{}", ports.relay(Node(0), Node(2)));
        for (answer, expected) in [
            (json!({"state": "leader", "term": "7"}), "LEADER -> n1 (TERM 7)"),
            (json!({"STATE": "FOLLOWER", "LEADER_ADDRESS": own}), "FOLLOWER -> n3"),
            (json!({"LEADER_ADDRESS": relay}), "-> n3"),
            (json!({"STATE": "CANDIDATE", "LEADER_ADDRESS": null}), "CANDIDATE"),
            (json!({"STATE": "LEADER", "LEADER_ADDRESS": relay}), "?"),
            (json!({"STATE": "FOLLOWER", "LEADER_ADDRESS": "127.0.0.1:9101"}), "?"),
            (json!({"RESPONSE": "OK", "LEADER": 3}), "?"),
            (json!({"RESPONSE": "ERROR", "STATE": "LEADER"}), "ERROR"),
        ] {
            assert_eq!(read(&answer, Node(0), ProbedTask::Elect, ports).to_string(), expected, "{answer}");
        }
    }
}
