//! Drains: an operator drains and resumes workers and masters through any master. This happens in half of the worlds
//! that have all kinds of faults, except registry and app worlds. After the faults the operator resumes all nodes, so
//! every job must still finish and every worker must return to its home master.
//!
//! A *drained* node takes no new work until it is *resumed*.
//!
//! From the time a master acknowledges that a drain is stored until any master is asked to resume that node, these
//! invariants hold, even across restarts:
//!
//! 1. **A drained worker gets no new attempt** from that master.
//! 2. **A drained master accepts no job**, if it has acknowledged its own drain. It still stores replicas for other
//!    masters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::{JobNumber, LinkId};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, ControlAction, ControlAnswer};
use serde_json::{Value, json};

use super::client::{ClientAction, ClientRequest, SentRequest, SimClient};
use super::context::{InvariantResult, SimContext};
use super::host::NodeObservation;
use super::machine::master_of;
use super::network::HostId;
use super::oracle::{Oracle, WorldView};
use super::plan::{Plan, SimProgram};

/// Drains and resumes are ordered by timestamps with millisecond resolution. So within this time, a resume at one
/// master may override a later drain at another.
const VERSION_RESOLUTION: Duration = Duration::from_millis(2);

/// The initial id of the node on a machine. `None` unless the machine runs a native master or a worker.
fn node_id(host: HostId, plan: &Plan) -> Option<String> {
    match plan.programs[host] {
        SimProgram::Master { .. } => Some(format!("master-{host}")),
        SimProgram::Worker { .. } => Some(format!("worker-{host}")),
        SimProgram::ThirdPartyWorker { .. } => Some(format!("FOREIGN_{host}")),
        _ => None,
    }
}

/// Checks the invariants of drains.
#[derive(Default)]
pub(super) struct DrainOracle {
    /// For each master and link whose latest request is a drain: when it was received. A link carries one request at a
    /// time.
    requested_at: BTreeMap<(HostId, LinkId), Time>,
    /// For each node, when any master last received a request to resume it.
    resumed: BTreeMap<String, Time>,
    /// The drains to which the invariants currently apply, each with its master.
    confirmed: BTreeSet<(HostId, String)>,
    /// If the master is handling the completion of a write of shared values, whether that write succeeded. Otherwise
    /// `None`.
    is_written: Option<bool>,
    /// The attempts that have been assigned. A master may resend an assignment when its worker reconnects.
    sent: BTreeSet<Attempt>,
    /// The jobs that each master has written. It writes a job again when its options change.
    stored: BTreeSet<(HostId, JobNumber)>,
}

impl DrainOracle {
    /// Whether this answer to a drain request guarantees that the drain is durable. An answer that follows a write does
    /// if the write succeeded. An answer without a write does only if the drained node is a master, because a worker
    /// borrowed from a third-party master is drained without storing anything.
    fn is_durable_ack(&self, answer: &ControlAnswer, plan: &Plan) -> bool {
        let is_master = master_of(answer.worker.as_str()).is_some_and(|master| master < plan.masters);
        self.is_written.unwrap_or(is_master)
    }

    fn observe(&mut self, host: HostId, observation: &NodeObservation, world: &WorldView<'_>) -> InvariantResult {
        // A master that loses its disk also loses its drains, and perhaps its id.
        let remembers = !world.machines[host].disk.was_lost;
        let is_drained = |node: HostId| {
            remembers && node_id(node, world.plan).is_some_and(|id| self.confirmed.contains(&(host, id)))
        };
        if matches!(observation, NodeObservation::Received { .. }) {
            self.is_written = None;
        }
        match observation {
            NodeObservation::ValuesStored { is_ok } => self.is_written = Some(*is_ok),
            NodeObservation::Sent { to, body: Body::Job(order), .. } => {
                if is_drained(*to) && !self.sent.contains(&order.attempt) {
                    return Err(format!("master {host} sends {:?} to the drained worker {to}", order.attempt));
                }
                self.sent.insert(order.attempt.clone());
            }
            NodeObservation::JobStored(number) if self.stored.insert((host, *number)) && is_drained(host) => {
                return Err(format!("the drained master {host} accepts a job"));
            }
            NodeObservation::Received { link, body: Body::Control(control), .. } => {
                let node = control.worker.to_string();
                self.requested_at.remove(&(host, *link));
                if control.action == ControlAction::Drain {
                    self.requested_at.insert((host, *link), world.now);
                } else if control.action == ControlAction::Resume {
                    self.confirmed.retain(|(_, drained)| *drained != node);
                    self.resumed.insert(node, world.now);
                }
            }
            NodeObservation::Sent { link, body: Body::ControlAnswer(answer), .. }
                if self.is_durable_ack(answer, world.plan) =>
            {
                let drain = (host, answer.worker.to_string());
                let resumed = self.resumed.get(&drain.1).map_or(Time::ZERO, |at| *at + VERSION_RESOLUTION);
                if self.requested_at.get(&(host, *link)).is_some_and(|asked| *asked > resumed) {
                    self.confirmed.insert(drain);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl Oracle for DrainOracle {
    fn check_step(&mut self, host: HostId, observations: &[NodeObservation], world: &WorldView<'_>) -> InvariantResult {
        self.is_written = None;
        observations.iter().try_for_each(|observation| self.observe(host, observation, world))
    }
}

/// An operator client that drains, resumes and checks nodes while faults are injected, and afterwards resumes them at
/// every master.
#[derive(Default)]
pub(super) struct DrainClient {
    /// The nodes that this client has ever tried to drain.
    drained_nodes: BTreeSet<String>,
    /// After the faults: the (master, node) pairs that remain in the current round of resume requests.
    round: Option<Vec<(HostId, String)>>,
    /// Whether the current round has found a node that was still drained.
    found_drain: bool,
    /// Whether a whole round has found no drained node.
    is_done: bool,
}

impl DrainClient {
    fn begin_round(&mut self, masters: usize) {
        let at = |master| self.drained_nodes.iter().map(move |node| (master, node.clone()));
        self.round = Some((0..masters).flat_map(at).collect());
        self.found_drain = false;
    }
}

impl SimClient for DrainClient {
    /// Whether the request is part of a final round of resume requests.
    type Operation = bool;

    fn choose_server(&mut self, connected: Option<HostId>, context: &mut SimContext) -> HostId {
        match (self.round.as_ref().and_then(|round| round.last()), connected) {
            (Some((master, _)), _) => *master,
            (None, Some(master)) if context.rng.chance(70) => master,
            (None, _) => context.rng.pick(context.plan.masters),
        }
    }

    fn next_request(&mut self, context: &mut SimContext) -> Option<ClientRequest<bool>> {
        let SimContext { plan, rng, .. } = context;
        let (action, node) = match &self.round {
            Some(round) => ("RESUME", round.last()?.1.clone()),
            None => {
                let node = node_id(rng.pick(plan.programs.len()), plan)?;
                self.drained_nodes.insert(node.clone());
                (rng.one_of(&["DRAIN", "RESUME", "RESUME", "CHECK"]), node)
            }
        };
        let line = json!({ "TASK": "CONTROL", "ACTION": action, "WORKER_UUID": node });
        Some(ClientRequest { line, timeout: Duration::from_secs(5), operation: self.round.is_some() })
    }

    fn on_message(
        &mut self,
        answer: &Value,
        asked: Option<&SentRequest<bool>>,
        context: &mut SimContext,
    ) -> Result<ClientAction, String> {
        let Some(asked) = asked else { return Ok(ClientAction::Wait) };
        let Some(round) = self.round.as_mut().filter(|_| asked.operation) else {
            let pause = context.rng.duration(Duration::ZERO, context.plan.interval * 2);
            return Ok(ClientAction::SendAt(context.now + pause));
        };
        round.pop();
        self.found_drain |= !matches!(answer["ERROR"].as_str(), Some("WRONG_STATE" | "NOT_FOUND"));
        if !round.is_empty() {
            return Ok(ClientAction::SendAt(context.now));
        }
        // Keep running rounds, because a drain request sent during the faults may still arrive.
        self.is_done = !self.found_drain;
        self.begin_round(context.plan.masters);
        Ok(ClientAction::SendAt(context.now + if self.is_done { Duration::from_secs(10) } else { Duration::ZERO }))
    }

    fn on_faults_stopped(&mut self, context: &mut SimContext) {
        self.is_done = self.drained_nodes.is_empty();
        self.begin_round(context.plan.masters);
    }

    fn waiting_for(&self) -> Option<String> {
        (!self.is_done).then(|| "not every node is resumed".to_owned())
    }
}
