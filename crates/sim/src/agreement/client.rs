//! A simulated client that sets and reads settings, holds leases, and sometimes acts as an operator.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mutirao_group::HeldLease;
use mutirao_wire::time::Time;
use serde_json::{Value, json};

use crate::Planted;
use crate::client::{ClientAction, ClientRequest, SentRequest, SimClient};
use crate::context::SimContext;
use crate::network::HostId;
use crate::plan::SimProgram;

/// How long to wait for an answer, on top of the request's own wait time. A member spends at most five seconds finding
/// a leader and waiting for its answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings that clients change. Their values are plain numbers, so each write can have a different one.
const SETTINGS: [&str; 2] = ["capacity", "hold"];

/// The operation that a request performs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GroupOperation {
    /// Changes a setting.
    Set { name: &'static str, value: u64 },
    /// Reads a setting. If `local` is set, the read is not confirmed by a quorum.
    Get { name: &'static str, local: bool },
    /// Acquires or renews a lease.
    Hold { lease: String, holder: String },
    /// A query, a lease release, or an operator command.
    Other,
}

/// A lease that this client believes it holds.
struct LeaseHolding {
    holder: String,
    fence: u64,
    held: HeldLease,
}

/// A simulated client of a consensus group.
#[derive(Default)]
pub(crate) struct GroupClient {
    host: HostId,
    request_count: u64,
    held_leases: BTreeMap<String, LeaseHolding>,
    /// The number in the holder's name. It changes after each release, because a delayed release request could
    /// otherwise end the client's next lease.
    holder_generation: u64,
    /// Members at which this client must still set and read a setting, once the faults are over.
    members_to_verify: Option<VecDeque<HostId>>,
    /// Whether the client has written the setting at the first member that is left to verify.
    has_written: bool,
    last_error: String,
}

impl GroupClient {
    pub(crate) fn new(host: HostId) -> GroupClient {
        GroupClient { host, ..GroupClient::default() }
    }

    fn set_setting(&self, name: &'static str) -> (GroupOperation, Value) {
        // Every write of every client has a different value.
        let value = self.request_count * 100 + self.host as u64;
        (GroupOperation::Set { name, value }, json!({ "TASK": "SETTINGS", "NAME": name, "VALUE": value }))
    }

    fn random_request(&mut self, context: &mut SimContext) -> (GroupOperation, Value) {
        if let Some(renewal) = self.due_renewal(context.now) {
            return renewal;
        }
        let removes = context.plan.agreement.as_ref().is_some_and(|plan| plan.removes_members);
        let rng = &mut context.rng;
        let name = rng.one_of(&SETTINGS);
        let member = format!("master-{}", rng.pick(context.plan.masters));
        match rng.pick(20) {
            0..6 => self.set_setting(name),
            // Deliberate fault: treat a read from a local copy as a confirmed one.
            6..12 if context.plan.injected == Planted::LocalReads => {
                (GroupOperation::Get { name, local: false }, read_setting(name, true).1)
            }
            6..12 => read_setting(name, rng.chance(15)),
            12..17 => self.lease_request(context),
            17 if removes => {
                let force = rng.chance(50);
                (
                    GroupOperation::Other,
                    json!({ "TASK": "MEMBERS", "ACTION": "REMOVE", "SERVER_ID": member, "FORCE": force }),
                )
            }
            18 => (GroupOperation::Other, json!({ "TASK": "MEMBERS", "ACTION": "LEAD", "SERVER_ID": member })),
            _ => (GroupOperation::Other, json!({ "TASK": rng.one_of(&["ELECT", "AGREE", "MEMBERS", "LEASE"]) })),
        }
    }

    /// Builds a request to renew a lease that is due, if there is one. Drops expired leases.
    fn due_renewal(&mut self, now: Time) -> Option<(GroupOperation, Value)> {
        self.held_leases.retain(|_, holding| !holding.held.is_lapsed(now));
        let (lease, holding) = self.held_leases.iter().find(|(_, holding)| holding.held.renew_at() <= now)?;
        Some((
            GroupOperation::Hold { lease: lease.clone(), holder: holding.holder.clone() },
            holding.request("RENEW", lease),
        ))
    }

    /// Requests or releases a lease.
    fn lease_request(&mut self, context: &mut SimContext) -> (GroupOperation, Value) {
        let plan = context.plan.agreement.as_ref().expect("clients of a group");
        let rng = &mut context.rng;
        let lease = format!("lease-{}", rng.pick(plan.leases));
        if rng.chance(50)
            && let Some(holding) = self.held_leases.remove(&lease)
        {
            self.holder_generation += 1;
            context.oracles.agreement.on_release(&lease, &holding.holder);
            return (GroupOperation::Other, holding.request("RELEASE", &lease));
        }
        let holder = match self.held_leases.get(&lease) {
            Some(holding) => holding.holder.clone(),
            None => format!("holder-{}-{}", self.host, self.holder_generation),
        };
        let ttl = rng.between(1000, plan.ttl);
        let wait = rng.one_of(&[0, 0, 500, 4000]);
        let request = json!({
            "TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": &lease, "HOLDER": &holder, "TTL_MS": ttl, "WAIT_MS": wait,
        });
        (GroupOperation::Hold { lease, holder }, request)
    }

    fn record_lease(&mut self, lease: &str, holder: &str, answer: &Value, sent: Time, now: Time) {
        let (Some(fence), Some(ttl)) = (answer["FENCE"].as_u64(), answer["TTL_MS"].as_u64()) else { return };
        let ttl = Duration::from_millis(ttl);
        match self.held_leases.get_mut(lease).filter(|holding| holding.fence == fence) {
            Some(holding) => holding.held.renewed(sent, ttl, now),
            None => {
                let holding = LeaseHolding { holder: holder.to_owned(), fence, held: HeldLease::new(sent, ttl) };
                self.held_leases.insert(lease.to_owned(), holding);
            }
        }
    }
}

impl LeaseHolding {
    fn request(&self, action: &str, lease: &str) -> Value {
        json!({ "TASK": "LEASE", "ACTION": action, "NAME": lease, "HOLDER": self.holder, "FENCE": self.fence })
    }
}

impl SimClient for GroupClient {
    type Operation = GroupOperation;

    fn choose_server(&mut self, connected: Option<HostId>, context: &mut SimContext) -> HostId {
        match (&self.members_to_verify, connected) {
            (Some(last), _) if !last.is_empty() => last[0],
            (_, Some(server)) if !context.rng.chance(5) => server,
            _ => context.rng.pick(context.plan.masters),
        }
    }

    fn next_request(&mut self, context: &mut SimContext) -> Option<ClientRequest<GroupOperation>> {
        self.request_count += 1;
        let (operation, line) = match &self.members_to_verify {
            Some(last) if last.is_empty() => return None,
            Some(_) if self.has_written => read_setting(SETTINGS[0], false),
            Some(_) => self.set_setting(SETTINGS[0]),
            None => self.random_request(context),
        };
        let wait = Duration::from_millis(line["WAIT_MS"].as_u64().unwrap_or(0));
        Some(ClientRequest { line, timeout: ANSWER_TIMEOUT + wait, operation })
    }

    fn on_message(
        &mut self,
        answer: &Value,
        pending: Option<&SentRequest<GroupOperation>>,
        context: &mut SimContext,
    ) -> Result<ClientAction, String> {
        let Some(pending) = pending else { return Ok(ClientAction::Wait) };
        let ok = answer["RESPONSE"] == "OK";
        match &pending.operation {
            GroupOperation::Hold { lease, holder } if ok => {
                self.record_lease(lease, holder, answer, pending.sent, context.now)
            }
            GroupOperation::Hold { lease, .. } if answer["ERROR"] == "OVER" => {
                self.held_leases.remove(lease);
            }
            GroupOperation::Set { .. } if self.members_to_verify.is_some() => self.has_written |= ok,
            GroupOperation::Get { .. } if ok && self.has_written => {
                self.has_written = false;
                self.members_to_verify.as_mut().and_then(VecDeque::pop_front);
            }
            _ => {}
        }
        if !ok {
            self.last_error = answer.to_string();
            // NO_LEADER, NO_QUORUM, NO_GROUP, BUSY: retry soon, perhaps at another master.
            return Ok(ClientAction::SendAt(context.random_time(10, 500)));
        }
        context.oracles.agreement.check_answer(pending, answer, context.now, context.plan.injected)?;
        let think = context.plan.agreement.as_ref().map_or(1, |plan| plan.think_ms);
        Ok(ClientAction::SendAt(context.random_time(1, think)))
    }

    fn on_failure(&mut self, pending: Option<SentRequest<GroupOperation>>) {
        if let Some(SentRequest { operation, server, .. }) = pending {
            self.last_error = format!("no answer of master {server} to {operation:?}");
        }
    }

    /// Schedules a final write and read of a setting at each member assigned to this client.
    fn on_faults_stopped(&mut self, context: &mut SimContext) {
        let masters = context.plan.masters;
        let clients = context.plan.programs.iter().filter(|program| matches!(program, SimProgram::GroupClient)).count();
        self.members_to_verify = Some((0..masters).filter(|master| master % clients == self.host - masters).collect());
    }

    fn waiting_for(&self) -> Option<String> {
        let left = self.members_to_verify.as_ref().filter(|last| !last.is_empty())?;
        Some(format!("members left {left:?}, last trouble: {}", self.last_error))
    }
}

fn read_setting(name: &'static str, local: bool) -> (GroupOperation, Value) {
    let mut request = json!({ "TASK": "SETTINGS", "NAME": name });
    if local {
        request["LOCAL"] = json!(true);
    }
    (GroupOperation::Get { name, local }, request)
}
