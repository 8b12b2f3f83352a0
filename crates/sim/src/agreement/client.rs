//! A simulated client that sets and reads settings, holds leases, and sometimes acts as an operator.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_group::HeldLease;
use mutirao_sorted::SortedMap;
use mutirao_wire::time::Time;
use serde_json::{Value, json};

use crate::Planted;
use crate::client::{Asked, Client, Next, Request};
use crate::context::Context;
use crate::network::Host;
use crate::plan::Program;

/// How long to wait for an answer, in addition to the wait that the request itself asks for. A member waits at most
/// five seconds for a leader and its answer together.
const PATIENCE: Duration = Duration::from_secs(10);

/// The settings that clients change. Their values are plain numbers, so each write can have a different one.
const SETTINGS: [&str; 2] = ["capacity", "hold"];

/// What a request is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ask {
    /// Changes a setting.
    Set { name: &'static str, value: u64 },
    /// Reads a setting. `local`: without asking the majority.
    Get { name: &'static str, local: bool },
    /// Acquires or renews a lease.
    Hold { lease: String, holder: String },
    /// A query, the release of a lease, or a command of an operator.
    Other,
}

/// A lease that this client believes to hold.
struct Holding {
    holder: String,
    fence: u64,
    held: HeldLease,
}

/// A simulated client.
#[derive(Default)]
pub(crate) struct GroupClient {
    host: Host,
    asked: u64,
    holds: SortedMap<String, Holding>,
    /// The number in the holder's name. It changes after each release, because the old release may still be in
    /// transit.
    lives: u64,
    /// Members at which this client must still set and read a setting, once the faults are over.
    last: Option<VecDeque<Host>>,
    /// Whether it has set the setting at the first of them.
    set: bool,
    /// The last error.
    trouble: String,
}

impl GroupClient {
    pub(crate) fn new(host: Host) -> GroupClient {
        GroupClient { host, ..GroupClient::default() }
    }

    fn set_setting(&self, name: &'static str) -> (Ask, Value) {
        // Every write of every client has a different value.
        let value = self.asked * 100 + self.host as u64;
        (Ask::Set { name, value }, json!({ "TASK": "SETTINGS", "NAME": name, "VALUE": value }))
    }

    fn choose(&mut self, context: &mut Context) -> (Ask, Value) {
        if let Some(renewal) = self.renewal(context.now) {
            return renewal;
        }
        let removes = context.plan.agreement.as_ref().is_some_and(|plan| plan.removes);
        let dice = &mut context.dice;
        let name = dice.one_of(&SETTINGS);
        let member = format!("master-{}", dice.pick(context.plan.masters));
        match dice.pick(20) {
            0..6 => self.set_setting(name),
            // Deliberate fault: treat a read from a local copy as a confirmed one.
            6..12 if context.plan.planted == Planted::LocalReads => {
                (Ask::Get { name, local: false }, read_setting(name, true).1)
            }
            6..12 => read_setting(name, dice.chance(15)),
            12..17 => self.lease(context),
            17 if removes => {
                let force = dice.chance(50);
                (Ask::Other, json!({ "TASK": "MEMBERS", "ACTION": "REMOVE", "SERVER_ID": member, "FORCE": force }))
            }
            18 => (Ask::Other, json!({ "TASK": "MEMBERS", "ACTION": "LEAD", "SERVER_ID": member })),
            _ => (Ask::Other, json!({ "TASK": dice.one_of(&["ELECT", "AGREE", "MEMBERS", "LEASE"]) })),
        }
    }

    /// The renewal of a lease that is due. Lapsed leases are dropped.
    fn renewal(&mut self, now: Time) -> Option<(Ask, Value)> {
        self.holds.retain(|_, holding| !holding.held.is_lapsed(now));
        let (lease, holding) = self.holds.iter().find(|(_, holding)| holding.held.renew_at() <= now)?;
        Some((Ask::Hold { lease: lease.clone(), holder: holding.holder.clone() }, holding.request("RENEW", lease)))
    }

    /// Requests or releases a lease.
    fn lease(&mut self, context: &mut Context) -> (Ask, Value) {
        let plan = context.plan.agreement.as_ref().expect("clients of a group");
        let dice = &mut context.dice;
        let lease = format!("lease-{}", dice.pick(plan.leases));
        if dice.chance(50)
            && let Some(holding) = self.holds.remove(&lease)
        {
            self.lives += 1;
            context.oracles.agreement.gives_up(&lease, &holding.holder);
            return (Ask::Other, holding.request("RELEASE", &lease));
        }
        let holder = match self.holds.get(&lease) {
            Some(holding) => holding.holder.clone(),
            None => format!("holder-{}-{}", self.host, self.lives),
        };
        let ttl = dice.between(1000, plan.ttl);
        let wait = dice.one_of(&[0, 0, 500, 4000]);
        let request = json!({
            "TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": &lease, "HOLDER": &holder, "TTL_MS": ttl, "WAIT_MS": wait,
        });
        (Ask::Hold { lease, holder }, request)
    }

    fn hold(&mut self, lease: &str, holder: &str, answer: &Value, sent: Time, now: Time) {
        let (Some(fence), Some(ttl)) = (answer["FENCE"].as_u64(), answer["TTL_MS"].as_u64()) else { return };
        let ttl = Duration::from_millis(ttl);
        match self.holds.get_mut(lease).filter(|holding| holding.fence == fence) {
            Some(holding) => holding.held.renewed(sent, ttl, now),
            None => {
                let holding = Holding { holder: holder.to_owned(), fence, held: HeldLease::new(sent, ttl) };
                self.holds.insert(lease.to_owned(), holding);
            }
        }
    }
}

impl Holding {
    fn request(&self, action: &str, lease: &str) -> Value {
        json!({ "TASK": "LEASE", "ACTION": action, "NAME": lease, "HOLDER": self.holder, "FENCE": self.fence })
    }
}

impl Client for GroupClient {
    type About = Ask;

    fn server(&mut self, connected: Option<Host>, context: &mut Context) -> Host {
        match (&self.last, connected) {
            (Some(last), _) if !last.is_empty() => last[0],
            (_, Some(server)) if !context.dice.chance(5) => server,
            _ => context.dice.pick(context.plan.masters),
        }
    }

    fn ask(&mut self, context: &mut Context) -> Option<Request<Ask>> {
        self.asked += 1;
        let (about, mut line) = match &self.last {
            Some(last) if last.is_empty() => return None,
            Some(_) if self.set => read_setting(SETTINGS[0], false),
            Some(_) => self.set_setting(SETTINGS[0]),
            None => self.choose(context),
        };
        line["ID"] = json!(self.asked.to_string());
        let wait = Duration::from_millis(line["WAIT_MS"].as_u64().unwrap_or(0));
        Some(Request { line, patience: PATIENCE + wait, about })
    }

    fn heard(&mut self, answer: &Value, asked: Option<&Asked<Ask>>, context: &mut Context) -> Result<Next, String> {
        let Some(asked) = asked else { return Ok(Next::Wait) };
        let ok = answer["RESPONSE"] == "OK";
        match &asked.about {
            Ask::Hold { lease, holder } if ok => self.hold(lease, holder, answer, asked.sent, context.now),
            Ask::Hold { lease, .. } if answer["ERROR"] == "OVER" => {
                self.holds.remove(lease);
            }
            Ask::Set { .. } if self.last.is_some() => self.set |= ok,
            Ask::Get { .. } if ok && self.set => {
                self.set = false;
                self.last.as_mut().and_then(VecDeque::pop_front);
            }
            _ => {}
        }
        if !ok {
            self.trouble = answer.to_string();
            // NO_LEADER, NO_QUORUM, NO_GROUP, BUSY: retry soon, perhaps at another master.
            return Ok(Next::Ask(context.soon(10, 500)));
        }
        context.oracles.agreement.answered(asked, answer, context.now, context.plan.planted)?;
        let think = context.plan.agreement.as_ref().map_or(1, |plan| plan.think);
        Ok(Next::Ask(context.soon(1, think)))
    }

    fn failed(&mut self, asked: Option<Asked<Ask>>) {
        if let Some(Asked { about, server, .. }) = asked {
            self.trouble = format!("no answer of master {server} to {about:?}");
        }
    }

    /// This client sets and reads a setting once more at each of its members.
    fn calm(&mut self, context: &mut Context) {
        let masters = context.plan.masters;
        let clients = context.plan.programs.iter().filter(|program| matches!(program, Program::GroupClient)).count();
        self.last = Some((0..masters).filter(|master| master % clients == self.host - masters).collect());
    }

    fn missing(&self) -> Option<String> {
        let left = self.last.as_ref().filter(|last| !last.is_empty())?;
        Some(format!("members left {left:?}, last trouble: {}", self.trouble))
    }
}

fn read_setting(name: &'static str, local: bool) -> (Ask, Value) {
    let mut request = json!({ "TASK": "SETTINGS", "NAME": name });
    if local {
        request["LOCAL"] = json!(true);
    }
    (Ask::Get { name, local }, request)
}
