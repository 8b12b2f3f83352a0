//! Clients that change and read settings and acquire leases at nodes that come and go, and record the results.

use std::time::Duration;

use serde_json::{Value, json};

use super::lease::{self, ModelGrant};
use super::recorder::{HistoryRecorder, call};
use super::register::{self, RegisterWrite};
use super::seed::HistoryRng;
use crate::support::wait::sleep;
use crate::support::{LineClient, LineRead};

/// The settings that serve as registers, and the smallest value written to them. Such large values do not affect the
/// nodes.
const SETTINGS: [&str; 3] = ["capacity", "hold", "forget"];
const MIN_VALUE: u64 = 1_000_000;

const LEASES: [&str; 2] = ["left", "right"];

/// The longest possible lease term. It outlasts every run.
const TERM_MS: u64 = 3_600_000;

/// Opens connections to the nodes under test.
pub(crate) trait ClusterAccess: Sync {
    /// The number of nodes.
    fn count(&self) -> usize;

    /// Opens a new connection to node `nth`, which may not be running.
    fn open(&self, nth: usize) -> std::io::Result<LineClient>;
}

/// The outcome of a request.
enum CallOutcome {
    Answered(Value),
    /// The request was not sent, or its answer says that it had no effect.
    NoEffect,
    /// The request was sent. It may have taken effect, or may still do so.
    Unknown,
}

/// A client that makes one call at a time, to a randomly chosen node.
pub(crate) struct HistoryClient<'a> {
    number: usize,
    cluster: &'a dyn ClusterAccess,
    recorder: &'a HistoryRecorder,
    rng: HistoryRng,
    conn: Option<LineClient>,
    /// The grants that the client holds, indexed like [`LEASES`].
    current_grants: [Option<ModelGrant>; LEASES.len()],
    /// The grants that the client held before.
    former_grants: [Option<ModelGrant>; LEASES.len()],
    tick: u64,
}

impl<'a> HistoryClient<'a> {
    pub(crate) fn new(
        number: usize,
        cluster: &'a dyn ClusterAccess,
        recorder: &'a HistoryRecorder,
        seed: u64,
    ) -> HistoryClient<'a> {
        let rng = HistoryRng::new(seed, number as u64 + 1);
        HistoryClient {
            number,
            cluster,
            recorder,
            rng,
            conn: None,
            current_grants: Default::default(),
            former_grants: Default::default(),
            tick: 0,
        }
    }

    /// Makes `count` random calls in sequence.
    pub(crate) fn calls(&mut self, count: usize) {
        for _ in 0..count {
            if self.rng.chance(10) {
                self.conn = None;
            }
            match self.rng.below(10) {
                0..=1 => self.set(),
                2..=4 => self.get(),
                _ => self.lease(),
            }
        }
    }

    /// Reads every setting and lease at this node, and returns whether all reads were answered.
    pub(crate) fn read_all(&mut self, nth: usize) -> bool {
        self.conn = self.cluster.open(nth).ok();
        let settings = SETTINGS.into_iter().all(|name| self.read_setting(name));
        settings && (0..LEASES.len()).all(|which| self.list(which))
    }

    fn set(&mut self) {
        let name = self.rng.one_of(&SETTINGS);
        let value = MIN_VALUE + self.recorder.unique();
        let started = self.recorder.now();
        let outcome = self.ask(&json!({"TASK": "SETTINGS", "NAME": name, "VALUE": value}));
        let ended = self.recorder.now();
        let (index, answer) = match outcome {
            CallOutcome::Answered(answer) => {
                assert_eq!(answer["RESPONSE"], "OK", "{answer}");
                (answer["INDEX"].as_u64().expect("an INDEX"), Some((ended, register::RegisterOpResult::Done)))
            }
            CallOutcome::NoEffect => return,
            CallOutcome::Unknown => (0, None),
        };
        self.recorder.setting(
            name,
            call(self.number, register::RegisterOp::Set(RegisterWrite { value, index }), started, answer),
        );
    }

    fn get(&mut self) {
        let name = self.rng.one_of(&SETTINGS);
        self.read_setting(name);
    }

    fn read_setting(&mut self, name: &'static str) -> bool {
        let started = self.recorder.now();
        let CallOutcome::Answered(answer) = self.ask(&json!({"TASK": "SETTINGS", "NAME": name})) else { return false };
        let ended = self.recorder.now();
        assert!(answer["RESPONSE"] == "OK" && answer["LOCAL"] != true, "{answer}");
        let setting = &answer["SETTINGS"][0];
        let index = setting["INDEX"].as_u64().expect("an INDEX");
        let saw = setting["VALUE"].as_u64().map(|value| RegisterWrite { value, index });
        let answer = Some((ended, register::RegisterOpResult::Saw(saw)));
        self.recorder.setting(name, call(self.number, register::RegisterOp::Get, started, answer));
        true
    }

    fn lease(&mut self) {
        let which = self.rng.below(LEASES.len());
        let drawn = self.rng.below(10);
        match (self.current_grants[which].clone(), self.former_grants[which].clone()) {
            (Some(grant), _) => match drawn {
                0..=3 => self.release(which, grant),
                4..=5 => self.claim(which, grant),
                6..=7 => self.renew(which, grant),
                8 => self.acquire(which, &grant.0.clone()),
                _ => drop(self.list(which)),
            },
            (None, Some(old)) if drawn == 0 => self.claim(which, old),
            (None, Some(old)) if drawn == 1 => self.release(which, old),
            (None, _) if drawn == 2 => drop(self.list(which)),
            (None, _) => {
                let holder = format!("c{}-{}", self.number, self.recorder.unique());
                self.acquire(which, &holder);
            }
        }
    }

    fn acquire(&mut self, which: usize, holder: &str) {
        let wait = if self.rng.chance(30) { 100 } else { 0 };
        let op = lease::LeaseOp::Acquire(holder.to_owned());
        let fields = json!({"ACTION": "ACQUIRE", "HOLDER": holder, "TTL_MS": TERM_MS, "WAIT_MS": wait});
        match self.lease_call(which, op, fields) {
            Some(Some(lease::LeaseOpResult::Granted { fence, .. })) => {
                self.current_grants[which] = Some((holder.to_owned(), fence))
            }
            Some(Some(lease::LeaseOpResult::Held(grant))) if self.recorder.is_orphan(&grant.0) => {
                self.release(which, grant)
            }
            Some(None) => {
                self.recorder.orphan(holder);
                self.current_grants[which] = None;
            }
            _ => {}
        }
    }

    fn release(&mut self, which: usize, grant: ModelGrant) {
        let op = lease::LeaseOp::Release(grant.clone());
        let fields = json!({"ACTION": "RELEASE", "HOLDER": grant.0, "FENCE": grant.1});
        // If the outcome of the release is unknown, let other clients release the lease.
        if self.lease_call(which, op, fields) == Some(None) {
            self.recorder.orphan(&grant.0);
        }
        if self.current_grants[which].take_if(|held| *held == grant).is_some() {
            // If the release was refused, the lease is still held, but this client no longer tracks it.
            self.recorder.orphan(&grant.0);
            self.former_grants[which] = Some(grant);
        }
    }

    fn renew(&mut self, which: usize, grant: ModelGrant) {
        let fields = json!({"ACTION": "RENEW", "HOLDER": grant.0, "FENCE": grant.1});
        let seen = self.lease_call(which, lease::LeaseOp::Renew(grant), fields);
        self.drop_if_expired(which, seen.flatten());
    }

    fn claim(&mut self, which: usize, grant: ModelGrant) {
        if !self.rng.chance(25) {
            self.tick = self.recorder.unique() + 1;
        }
        let tick = self.tick.max(1);
        let fields = json!({"ACTION": "TICK", "HOLDER": grant.0, "FENCE": grant.1, "TICK": tick});
        let seen = self.lease_call(which, lease::LeaseOp::Tick(grant, tick), fields);
        self.drop_if_expired(which, seen.flatten());
    }

    /// Gives up a grant if the answer says that it has ended.
    fn drop_if_expired(&mut self, which: usize, seen: Option<lease::LeaseOpResult>) {
        if seen == Some(lease::LeaseOpResult::Expired)
            && let Some((holder, fence)) = self.current_grants[which].take()
        {
            self.recorder.orphan(&holder);
            self.former_grants[which] = Some((holder, fence));
        }
    }

    fn list(&mut self, which: usize) -> bool {
        matches!(self.lease_call(which, lease::LeaseOp::List, json!({})), Some(Some(_)))
    }

    /// Makes a call on a lease and records it. Returns `None` if it had no effect, and `Some(None)` if the outcome is
    /// unknown.
    fn lease_call(&mut self, which: usize, op: lease::LeaseOp, fields: Value) -> Option<Option<lease::LeaseOpResult>> {
        let name = LEASES[which];
        let mut request = fields;
        request["TASK"] = "LEASE".into();
        if op != lease::LeaseOp::List {
            request["NAME"] = name.into();
        }
        let started = self.recorder.now();
        let outcome = self.ask(&request);
        let ended = self.recorder.now();
        let ret = match outcome {
            CallOutcome::NoEffect => return None,
            CallOutcome::Unknown => None,
            CallOutcome::Answered(answer) => Some(parse_lease_answer(&op, &answer, name)),
        };
        self.recorder.lease(name, call(self.number, op, started, ret.clone().map(|ret| (ended, ret))));
        Some(ret)
    }

    /// Sends a request and waits for its answer, with a random timeout.
    fn ask(&mut self, request: &Value) -> CallOutcome {
        // Sometimes wait longer than a node waits for a leader, so that the answer it gives then is checked too.
        let timeout = match self.rng.below(20) {
            0 => Duration::from_secs(12),
            1..=3 => self.rng.millis(50, 400),
            _ => Duration::from_millis(800),
        };
        if self.conn.is_none() {
            self.conn = self.cluster.open(self.rng.below(self.cluster.count())).ok();
        }
        let Some(conn) = &mut self.conn else {
            // This node is down. Others may be up, and it may be back soon.
            sleep(Duration::from_millis(10));
            return self.counted("NOT SENT", CallOutcome::NoEffect);
        };
        let sent = conn.send(format!("{request}\n").as_bytes());
        let received = sent.map_or(LineRead::Closed, |()| conn.line_within(timeout));
        let LineRead::Text(text) = received else {
            self.conn = None;
            return self.counted("NO ANSWER", CallOutcome::Unknown);
        };
        // A node that was killed may leave half a line.
        let Ok(answer) = serde_json::from_str::<Value>(&text) else {
            self.conn = None;
            return self.counted("NO ANSWER", CallOutcome::Unknown);
        };
        let code = answer["ERROR"].as_str().unwrap_or("OK").to_owned();
        match code.as_str() {
            "OK" | "HELD" | "OVER" | "CLAIMED" => self.counted(&code, CallOutcome::Answered(answer)),
            "NO_QUORUM" | "NO_LEADER" | "BUSY" | "STOPPING" | "NO_GROUP" => {
                // Reconnect, since another node may be able to serve requests.
                self.conn = None;
                self.counted(&code, CallOutcome::NoEffect)
            }
            "TIMED_OUT" | "LOST" | "STORE_SLOW" => self.counted(&code, CallOutcome::Unknown),
            _ => panic!("{request} was answered {answer}"),
        }
    }

    fn counted(&self, answer: &str, outcome: CallOutcome) -> CallOutcome {
        self.recorder.count(answer);
        outcome
    }
}

/// Converts an answer about a lease into the model's result type.
fn parse_lease_answer(op: &lease::LeaseOp, answer: &Value, name: &str) -> lease::LeaseOpResult {
    let number = |lease: &Value, field: &str| lease[field].as_u64().unwrap_or_else(|| panic!("no {field} in {answer}"));
    let holder = |lease: &Value| lease["HOLDER"].as_str().map(str::to_owned);
    match (answer["ERROR"].as_str(), op) {
        (Some("HELD"), lease::LeaseOp::Acquire(_)) => {
            // The detail reads: `NAME` is held by `HOLDER` with fence N
            let detail = answer["DETAIL"].as_str().unwrap_or_default();
            let held = detail.split('`').nth(3).zip(detail.rsplit(' ').next().and_then(|fence| fence.parse().ok()));
            let (holder, fence) = held.unwrap_or_else(|| panic!("not who holds it: {answer}"));
            lease::LeaseOpResult::Held((holder.to_owned(), fence))
        }
        (Some("OVER"), _) => lease::LeaseOpResult::Expired,
        (Some("CLAIMED"), lease::LeaseOp::Tick(..)) => lease::LeaseOpResult::Claimed,
        (None, lease::LeaseOp::Acquire(requested)) => {
            assert_eq!(holder(answer).as_ref(), Some(requested), "{answer}");
            lease::LeaseOpResult::Granted { fence: number(answer, "FENCE"), tick: Some(number(answer, "TICK")) }
        }
        (None, lease::LeaseOp::List) => {
            let all = answer["LEASES"].as_array().unwrap_or_else(|| panic!("no LEASES in {answer}"));
            assert!(answer["LOCAL"] != true && answer["MORE"] == false, "{answer}");
            let found = all.iter().find(|lease| lease["NAME"] == *name);
            lease::LeaseOpResult::Saw(found.map(|lease| (holder(lease), number(lease, "FENCE"), number(lease, "TICK"))))
        }
        (None, _) => lease::LeaseOpResult::Done,
        _ => panic!("{op:?} was answered {answer}"),
    }
}

/// Runs rounds of calls by all clients while `should_continue` holds. No call is in flight between rounds, so windows
/// stay short even if a call hangs.
pub(crate) fn rounds(callers: &mut [HistoryClient<'_>], should_continue: impl Fn() -> bool) -> u64 {
    let mut count = 0;
    while should_continue() {
        std::thread::scope(|scope| {
            for caller in callers.iter_mut() {
                scope.spawn(|| caller.calls(CALLS_PER_ROUND));
            }
        });
        count += 1;
    }
    count
}

/// The number of calls per client and round. With five clients and five objects, that gives about five calls per
/// window.
const CALLS_PER_ROUND: usize = 5;
