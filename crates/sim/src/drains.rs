//! Drains: an operator drains and resumes workers and masters at any master, in half of the worlds with all kinds of
//! faults, except those of registries and apps. After the faults it resumes them all, so every job must still end and
//! every worker must come home.
//!
//! From the time that a master has acknowledged a drain as stored until somebody asks any master to resume that node,
//! these laws hold, also after a restart:
//!
//! 1. **A drained worker gets no new attempt** from that master.
//! 2. **A drained master accepts no job**, if it has acknowledged its own drain. It still stores copies for others.

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::LinkId;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, ControlAction, ControlAnswer};
use serde_json::{Value, json};

use super::client::{Asked, Client, Next, Request};
use super::context::{Check, Context};
use super::host::Observation;
use super::machine::master_of;
use super::network::Host;
use super::oracle::{Oracle, View};
use super::plan::{Plan, Program};

/// Versions count milliseconds. Within this time, a resume at one master may beat a later drain at another.
const SAME_TIME: Duration = Duration::from_millis(2);

/// The first id of the node on a machine, if that is a native master or any worker.
fn node_id(host: Host, plan: &Plan) -> Option<String> {
    match plan.programs[host] {
        Program::Master { .. } => Some(format!("master-{host}")),
        Program::Worker { .. } => Some(format!("worker-{host}")),
        Program::ForeignWorker { .. } => Some(format!("FOREIGN_{host}")),
        _ => None,
    }
}

/// Checks the laws.
#[derive(Default)]
pub(super) struct Drains {
    /// When each master received the last request on each link, if that is a drain. A link has one request at a time.
    asked: SortedMap<(Host, LinkId), Time>,
    /// When any master last received a resume of a node.
    resumed: SortedMap<String, Time>,
    /// The drains for which the laws hold now, each with its master.
    binding: SortedSet<(Host, String)>,
    /// Whether the write has succeeded to which the master reacts. `None`: it reacts to something else.
    is_written: Option<bool>,
    /// The attempts that were sent. A master may send one again when its worker reconnects.
    sent: SortedSet<Attempt>,
}

impl Drains {
    /// Whether this answer, if it is to a drain, promises that the drain lasts. The drain of a stranger's guest is
    /// answered without a write, and does not last. A master is nobody's guest.
    fn is_promise(&self, answer: &ControlAnswer, plan: &Plan) -> bool {
        let is_master = master_of(answer.worker.as_str()).is_some_and(|master| master < plan.masters);
        self.is_written.unwrap_or(is_master)
    }

    fn observe(&mut self, host: Host, observation: &Observation, see: &View<'_>) -> Check {
        // With its disk, a master loses its drains and perhaps its id.
        let remembers = !see.machines[host].disk.was_lost;
        let is_drained =
            |node: Host| remembers && node_id(node, see.plan).is_some_and(|id| self.binding.contains(&(host, id)));
        if matches!(observation, Observation::Received { .. }) {
            self.is_written = None;
        }
        match observation {
            Observation::ValuesStored { is_ok } => self.is_written = Some(*is_ok),
            Observation::Sent { to, body: Body::Job(order), .. } => {
                if is_drained(*to) && !self.sent.contains(&order.attempt) {
                    return Err(format!("master {host} sends {:?} to the drained worker {to}", order.attempt));
                }
                self.sent.insert(order.attempt.clone());
            }
            Observation::NewJob if is_drained(host) => return Err(format!("the drained master {host} accepts a job")),
            Observation::Received { link, body: Body::Control(control), .. } => {
                let node = control.worker.to_string();
                self.asked.remove(&(host, *link));
                if control.action == ControlAction::Drain {
                    self.asked.insert((host, *link), see.now);
                } else if control.action == ControlAction::Resume {
                    self.binding.retain(|(_, drained)| *drained != node);
                    self.resumed.insert(node, see.now);
                }
            }
            Observation::Sent { link, body: Body::ControlAnswer(answer), .. } if self.is_promise(answer, see.plan) => {
                let drain = (host, answer.worker.to_string());
                let resumed = self.resumed.get(&drain.1).map_or(Time::ZERO, |at| *at + SAME_TIME);
                if self.asked.get(&(host, *link)).is_some_and(|asked| *asked > resumed) {
                    self.binding.insert(drain);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl Oracle for Drains {
    fn acted(&mut self, host: Host, observations: &[Observation], see: &View<'_>) -> Check {
        self.is_written = None;
        observations.iter().try_for_each(|observation| self.observe(host, observation, see))
    }
}

/// Drains, resumes and checks nodes all through the faults, and then resumes them at every master.
#[derive(Default)]
pub(super) struct Drainer {
    asked: u64,
    /// The nodes that it has ever tried to drain.
    touched: SortedSet<String>,
    /// After the faults: the masters and nodes that are left of the current round of resumes.
    round: Option<Vec<(Host, String)>>,
    /// Whether the current round has found a drain.
    has_found: bool,
    /// Whether a whole round has found none.
    is_done: bool,
}

impl Drainer {
    fn begin_round(&mut self, masters: usize) {
        let at = |master| self.touched.iter().map(move |node| (master, node.clone()));
        self.round = Some((0..masters).flat_map(at).collect());
        self.has_found = false;
    }
}

impl Client for Drainer {
    /// Whether the request belongs to a round.
    type About = bool;

    fn server(&mut self, connected: Option<Host>, context: &mut Context) -> Host {
        match (self.round.as_ref().and_then(|round| round.last()), connected) {
            (Some((master, _)), _) => *master,
            (None, Some(master)) if context.dice.chance(70) => master,
            (None, _) => context.dice.pick(context.plan.masters),
        }
    }

    fn ask(&mut self, context: &mut Context) -> Option<Request<bool>> {
        let Context { plan, dice, .. } = context;
        let (action, node) = match &self.round {
            Some(round) => ("RESUME", round.last()?.1.clone()),
            None => {
                let node = node_id(dice.pick(plan.programs.len()), plan)?;
                self.touched.insert(node.clone());
                (dice.one_of(&["DRAIN", "RESUME", "RESUME", "CHECK"]), node)
            }
        };
        self.asked += 1;
        let line = json!({ "TASK": "CONTROL", "ACTION": action, "WORKER_UUID": node, "ID": self.asked.to_string() });
        Some(Request { line, patience: Duration::from_secs(5), about: self.round.is_some() })
    }

    fn heard(&mut self, answer: &Value, asked: Option<&Asked<bool>>, context: &mut Context) -> Result<Next, String> {
        let Some(asked) = asked else { return Ok(Next::Wait) };
        let Some(round) = self.round.as_mut().filter(|_| asked.about) else {
            let pause = context.dice.duration(Duration::ZERO, context.plan.interval * 2);
            return Ok(Next::Ask(context.now + pause));
        };
        round.pop();
        self.has_found |= !matches!(answer["ERROR"].as_str(), Some("WRONG_STATE" | "NOT_FOUND"));
        if !round.is_empty() {
            return Ok(Next::Ask(context.now));
        }
        // The rounds go on, because a drain from the time of the faults may still arrive.
        self.is_done = !self.has_found;
        self.begin_round(context.plan.masters);
        Ok(Next::Ask(context.now + if self.is_done { Duration::from_secs(10) } else { Duration::ZERO }))
    }

    fn calm(&mut self, context: &mut Context) {
        self.is_done = self.touched.is_empty();
        self.begin_round(context.plan.masters);
    }

    fn missing(&self) -> Option<String> {
        (!self.is_done).then(|| "not every node is resumed".to_owned())
    }
}
