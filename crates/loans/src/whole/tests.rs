//! Tests of lending and borrowing: single exchanges, and masters connected by an unreliable network.

mod borrower;
mod demand;
mod fairness;
mod lender;
mod masters;
mod third_party;
mod worker;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{LinkId, Output, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, Epoch, EventKind, LentWorker, LoanAction, LoanAnswer, LoanDone, LoanId, LoanRecord, LoanRequest,
    NativeLoanRequest, OfferTerms, OfferedWorker, RequestId, ServerId, ServiceName, WorkerMove,
};

use super::{
    ArrivingWorker, IncomingLoanRequest, LendCandidate, LoanConfig, LoanEffect, LoanNotice, LoanParty, LoanPeer,
    LoanRequestToken, LocalMasterInfo, ProposalFailure, ProposalId, Saturation, ServiceDemand, WorkerLoans,
};

fn id(text: &str) -> ServerId {
    ServerId::new(text).unwrap()
}

fn address(text: &str) -> Address {
    text.parse().unwrap()
}

fn service(text: &str) -> ServiceName {
    ServiceName::new(text).unwrap()
}

fn at(ms: u64) -> Time {
    Time::ZERO + Duration::from_millis(ms)
}

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

fn identity(name: &str, port: u16) -> LocalMasterInfo {
    let address = address(&format!("10.0.0.{}:{port}", port - 9100));
    LocalMasterInfo { server_id: id(name), name: name.to_lowercase(), group: "g".to_owned(), address }
}

fn reply(link: u64, request_id: &str) -> Reply {
    Reply { link: LinkId(link), id: RequestId::new(request_id), seq: None }
}

pub(super) fn loan_peer(name: &str, port: u16) -> LoanPeer {
    let own = identity(name, port);
    LoanPeer {
        peer: own.server_id,
        name: own.name,
        address: own.address,
        link: Some(LinkId(1)),
        native: true,
        alive: true,
        saturated: false,
        score: u64::from(port),
        member: true,
        services: Vec::new(),
        expects_release: false,
    }
}

fn candidate(worker: &str) -> LendCandidate {
    LendCandidate {
        worker: id(worker),
        native: true,
        idle: true,
        promised: false,
        quarantined: false,
        draining: false,
        services: vec![service("query"), service("sleep")],
        generation: 0,
        address: Some(address("10.0.0.9:40000")),
    }
}

/// A request from the native master A.
fn request(needed: u32) -> LoanRequest {
    let a = identity("A", 9101);
    let native = NativeLoanRequest { services: vec![service("sleep")], group: a.group };
    LoanRequest {
        master: Some(a.server_id),
        name: Some(a.name),
        address: Some(a.address.clone()),
        port: Some(a.address.port),
        load: 150,
        capacity: 100,
        needed,
        native: Some(native),
        dialect: None,
    }
}

/// A's request as it arrives at a lender that knows A and has these workers.
fn incoming_request(needed: u32, workers: &[&str]) -> IncomingLoanRequest {
    IncomingLoanRequest {
        reply: reply(4, "r-1"),
        from: IpAddr::from([10, 0, 0, 1]),
        request: request(needed),
        known: Some(loan_peer("A", 9101)),
        trusted: Vec::new(),
        candidates: workers.iter().map(|worker| candidate(worker)).collect(),
    }
}

/// Builds the demand from (service, waiting jobs) pairs. The local workers offer every service except `render` and
/// `slepp`.
fn needs(waiting: &[(&str, u64)]) -> Vec<ServiceDemand> {
    let own = |name: &str| !["render", "slepp"].contains(&name);
    let some = waiting.iter().filter(|(_, waiting)| *waiting > 0);
    some.map(|(name, waiting)| ServiceDemand { service: service(name), waiting: *waiting, has_local_worker: own(name) })
        .collect()
}

/// A saturated queue. Half of its jobs need `query`, half `sleep`.
fn saturated(pending: u64, workers: u64) -> Saturation {
    Saturation { saturated: true, released: false, workers, ..unsaturated(pending) }
}

fn unsaturated(pending: u64) -> Saturation {
    let needs = needs(&[("query", pending / 2), ("sleep", pending - pending / 2)]);
    let released = pending < 60;
    let hold = seconds(2);
    Saturation { released, pending, capacity: 100, release: 60, hold, workers: 4, needs, ..Saturation::default() }
}

/// Wraps a `WorkerLoans`, and records the events, traces and decisions that it emits.
struct WholeLoanHarness {
    loans: WorkerLoans,
    now: Time,
    /// All events since the start.
    events: Vec<(EventKind, String)>,
    traces: Vec<(bool, &'static str, Option<RequestId>, String)>,
    decisions: Vec<String>,
}

impl WholeLoanHarness {
    /// The current loan of a worker, or its last one.
    fn view(&self, worker: &str) -> Option<mutirao_wire::LoanView> {
        let fits = |view: &mutirao_wire::LoanView| view.worker == id(worker);
        self.loans.views(self.now).into_iter().find(fits).or_else(|| Some(self.loans.find_ended(fits, self.now)?.0))
    }

    fn new(name: &str, port: u16) -> WholeLoanHarness {
        WholeLoanHarness::with(name, port, LoanConfig::default())
    }

    fn with(name: &str, port: u16, config: LoanConfig) -> WholeLoanHarness {
        let loans = WorkerLoans::new(identity(name, port), config, 1, 7, Time::ZERO);
        WholeLoanHarness { loans, now: Time::ZERO, events: Vec::new(), traces: Vec::new(), decisions: Vec::new() }
    }

    /// Drains the new effects. Records the informational ones, and returns the rest.
    fn effects(&mut self) -> Vec<LoanEffect> {
        self.loans.check_invariants();
        let mut rest = Vec::new();
        while let Some(effect) = self.loans.poll_effect() {
            match effect {
                LoanEffect::Notice(LoanNotice::Changed { kind, detail, .. }) => self.events.push((kind, detail)),
                LoanEffect::Notice(LoanNotice::Trace { out, kind, request_id, peer }) => {
                    self.traces.push((out, kind, request_id, peer))
                }
                LoanEffect::Decision { text, .. } => self.decisions.push(text),
                LoanEffect::Output(Output::Log { .. }) | LoanEffect::LogLimited { .. } => {}
                effect => rest.push(effect),
            }
        }
        rest
    }

    /// Advances the clock, firing each deadline along the way.
    fn advance_to(&mut self, until: Time) -> Vec<LoanEffect> {
        let mut effects = Vec::new();
        while let Some(due) = self.loans.deadline().filter(|due| *due <= until) {
            self.now = self.now.max(due);
            self.loans.tick(self.now);
            effects.extend(self.effects());
            let later = self.loans.deadline().is_none_or(|due| due > self.now);
            assert!(later || self.loans.needs_round(self.now), "the loop would never end");
            if self.loans.needs_round(self.now) {
                break;
            }
        }
        self.now = self.now.max(until);
        self.loans.tick(self.now);
        effects.extend(self.effects());
        effects
    }

    fn event_count(&self, kind: EventKind) -> usize {
        self.events.iter().filter(|(one, _)| *one == kind).count()
    }

    /// Lets the group agree on all proposals, and returns the other effects.
    fn agree(&mut self, effects: Vec<LoanEffect>) -> Vec<LoanEffect> {
        let mut rest = Vec::new();
        for effect in effects {
            match effect {
                LoanEffect::Notice(LoanNotice::Propose { proposal, .. }) => {
                    self.loans.on_proposal_result(proposal, Ok(9), self.now)
                }
                effect => rest.push(effect),
            }
        }
        rest.extend(self.effects());
        rest
    }
}

fn answer_of(effects: &[LoanEffect]) -> &LoanAnswer {
    let answers = effects.iter().filter_map(|effect| match effect {
        LoanEffect::Answer { body: Body::LoanAnswer(answer), .. } => Some(&**answer),
        _ => None,
    });
    let all: Vec<&LoanAnswer> = answers.collect();
    assert_eq!(all.len(), 1, "{effects:?}");
    all[0]
}

fn refusal_of(effects: &[LoanEffect]) -> &str {
    let LoanAnswer::Rejected { reason, .. } = answer_of(effects) else { panic!("{effects:?}") };
    reason.split(':').next().unwrap()
}

fn move_commands(effects: &[LoanEffect]) -> Vec<(ServerId, WorkerMove)> {
    let orders = effects.iter().filter_map(|effect| match effect {
        LoanEffect::Notice(LoanNotice::MoveWorker { worker, order }) => Some((worker.clone(), order.clone())),
        _ => None,
    });
    orders.collect()
}

fn proposals(effects: &[LoanEffect]) -> Vec<(ProposalId, LoanRecord)> {
    let all = effects.iter().filter_map(|effect| match effect {
        LoanEffect::Notice(LoanNotice::Propose { proposal, record }) => Some((*proposal, record.clone())),
        _ => None,
    });
    all.collect()
}

fn actions(effects: &[LoanEffect]) -> Vec<(LoanRequestToken, LoanParty, LoanAction)> {
    let all = effects.iter().filter_map(|effect| match effect {
        LoanEffect::Notice(LoanNotice::SendAction { token, to, action, .. }) => {
            Some((*token, to.clone(), action.clone()))
        }
        _ => None,
    });
    all.collect()
}

fn worker_requests(effects: &[LoanEffect]) -> Vec<(LoanRequestToken, ServerId, u32)> {
    let all = effects.iter().filter_map(|effect| match effect {
        LoanEffect::Notice(LoanNotice::RequestWorkers { token, to, request, .. }) => {
            Some((*token, to.peer.clone(), request.needed))
        }
        _ => None,
    });
    all.collect()
}

fn renewed(loans: &[&LoanId]) -> LoanDone {
    let renewed = loans.iter().map(|id| ((*id).clone(), seconds(30))).collect();
    LoanDone { action: "RENEW".to_owned(), index: None, renewed }
}
