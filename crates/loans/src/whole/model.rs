//! A model check of a single loan: explores every order in which messages, losses, crashes and deadlines can occur.
//!
//! The model has a borrower A, a lender B, and B's worker w.
//!
//! - Messages between masters arrive in any order. They may be duplicated, or lost with or without an error at the
//!   sender.
//! - Move commands reach the worker in order, as over TCP, and are lost when its session ends.
//! - The worker obeys commands with a higher epoch, and return commands that name its current loan. It loses all state
//!   when it crashes.
//! - Time is abstract: any pending deadline may expire at any moment, so no result depends on durations or synchronised
//!   clocks.
//!
//! The lease guarantees do depend on clocks, and are checked by the tests in `masters`.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use mutirao_state_machine::links::Reply;
use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{LinkId, Output, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Body, Epoch, LoanAction, LoanAnswer, LoanDone, LoanId, LoanRecord, LoanRequest, MoveKind, RequestSeq, Returned,
    ServerId, ServiceName,
};
use stateright::{Checker, Model, Property};

use super::{
    ArrivingWorker, IncomingLoanRequest, LendCandidate, LoanConfig, LoanEffect, LoanNotice, LoanPeer, LoanRequestToken,
    LocalMasterInfo, ProposalFailure, ProposalId, Saturation, ServiceDemand, WorkerLoans,
};

/// The model's clock is fixed at this time.
const NOW: Time = Time::from_micros(1_000_000_000_000);
pub(super) const A: usize = 0;
pub(super) const B: usize = 1;
/// A service that the worker runs, and one that it does not.
const SUPPORTED: &str = "query";
const UNSUPPORTED: &str = "render";

/// The remaining budget for each kind of event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct LoanModel {
    requests: u8,
    /// How many more lease renewals may happen, not counting the first one of a loan.
    renewals: u8,
    /// Messages that are lost or duplicated.
    losses: u8,
    duplicates: u8,
    /// Crashes of A, of B and of the worker.
    crashes: [u8; 3],
    disconnects: u8,
    /// Deadlines that expire while a response or a worker is still in transit.
    deadlines: u8,
    /// How many times B may become saturated.
    recalls: u8,
    /// How many times A's queue may switch to jobs that the worker cannot run.
    service_switches: u8,
}

/// Messages between masters.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum MasterMessage {
    /// The first number is the boot number of the sender. A restarted sender ignores answers to earlier requests.
    Ask(u64, LoanRequestToken),
    Renew(u64, LoanRequestToken, Vec<LoanId>),
    Recall(u64, LoanRequestToken, LoanId, Epoch),
    Returned(Option<LoanId>),
    Accepted(LoanRequestToken, Option<(LoanId, Epoch, bool)>),
    Done(LoanRequestToken, Vec<LoanId>),
    Failed(LoanRequestToken),
}

/// A move command sent to the worker over its session.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ModelMoveOrder {
    /// Whether the worker must leave home. If false, it stays at home or returns there.
    pub(super) away: bool,
    pub(super) epoch: Epoch,
    pub(super) loan_id: Option<LoanId>,
    /// Whether this is a return initiated by the borrower.
    pub(super) from_borrower: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct LoanModelWorker {
    /// The master that the worker is connected to.
    pub(super) at: Option<usize>,
    /// The master that the worker is moving to, or will move to when its jobs are done.
    pub(super) target: Option<usize>,
    pub(super) seen: Option<Epoch>,
    /// The epoch under which the worker runs jobs.
    active_epoch: Epoch,
    pub(super) loan_id: Option<LoanId>,
    orders: VecDeque<ModelMoveOrder>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct LoanModelState {
    masters: [Option<WorkerLoans>; 2],
    boots: [u64; 2],
    /// The number of copies in flight of each (receiver, message) pair. Messages may arrive in any order.
    in_flight: BTreeMap<(usize, MasterMessage), u8>,
    proposed: Vec<ProposalId>,
    worker: LoanModelWorker,
    /// Whether each master has yet to notice that the worker's session has ended.
    undetected_disconnect: [bool; 2],
    /// Whether B has reserved the worker.
    reserved: bool,
    has_demand: bool,
    /// Whether A now needs a service that the worker does not offer.
    service_switched: bool,
    /// Which master has used the worker at each epoch.
    used: BTreeMap<Epoch, usize>,
    used_twice: bool,
    followed_lower: bool,
    worked_for_a: bool,
    recalled: bool,
    budget: LoanModel,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum LoanModelAction {
    Deliver(usize, MasterMessage),
    Lose(usize, MasterMessage, bool),
    Duplicate(usize, MasterMessage),
    Agree(bool),
    ReadOrder,
    Leave,
    Arrive,
    DetectDisconnect(usize),
    Disconnect,
    Crash(usize),
    Restart(usize),
    CrashWorker,
    LeaseExpired,
    EndDemand,
    Saturate,
    SwitchService,
    /// B is not saturated any more.
    Desaturate,
    BeginRound,
    Deadline(LoanDeadline),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum LoanDeadline {
    Agreement,
    Stage,
    LenderLease,
    Proposals,
    Ask,
    Promise,
    Renewal,
    BorrowerLease,
    Grace,
    Timeout,
    Idle,
}

fn id(text: &str) -> ServerId {
    ServerId::new(text).unwrap()
}

fn identity(master: usize) -> LocalMasterInfo {
    let (name, port) = [("A", 9101), ("B", 9102)][master];
    let address = format!("10.0.0.{}:{port}", master + 1).parse().unwrap();
    LocalMasterInfo { server_id: id(name), name: name.to_lowercase(), group: "g".to_owned(), address }
}

fn peer(master: usize) -> LoanPeer {
    let own = identity(master);
    LoanPeer {
        peer: own.server_id,
        name: own.name,
        address: own.address,
        link: None,
        native: true,
        alive: true,
        saturated: false,
        score: 0,
        member: true,
        services: Vec::new(),
        expects_release: false,
    }
}

fn loans(master: usize, boot: u64) -> WorkerLoans {
    let config = LoanConfig { keep: 0, cooldown: std::time::Duration::ZERO, ..LoanConfig::default() };
    WorkerLoans::new(identity(master), config, boot, 0, NOW)
}

/// The load of a master, whose jobs all need `service`.
fn load(saturated: bool, service: &str) -> Saturation {
    let pending = if saturated { 101 } else { 0 };
    let released = !saturated;
    let hold = std::time::Duration::ZERO;
    let need =
        || ServiceDemand { service: ServiceName::new(service).unwrap(), waiting: pending, has_local_worker: true };
    let needs = if saturated { vec![need()] } else { Vec::new() };
    Saturation {
        saturated,
        released,
        pending,
        capacity: 100,
        release: 60,
        hold,
        workers: 1,
        needs,
        ..Saturation::default()
    }
}

impl LoanModelWorker {
    /// Creates a worker that is at home and has received no move command.
    pub(super) fn new() -> LoanModelWorker {
        let at = Some(B);
        let active_epoch = Epoch::default();
        LoanModelWorker { at, target: None, seen: None, active_epoch, loan_id: None, orders: VecDeque::new() }
    }

    /// Handles a move command. Returns whether the worker obeys it.
    pub(super) fn on_order(&mut self, order: &ModelMoveOrder) -> bool {
        let obeyed = match order.from_borrower {
            true => self.seen.is_none_or(|seen| seen <= order.epoch) && self.loan_id == order.loan_id,
            false => self.seen.is_none_or(|seen| seen < order.epoch),
        };
        if !obeyed {
            return false;
        }
        if order.from_borrower {
            // A command from the borrower does not raise the epoch.
            self.target = Some(B);
            return true;
        }
        self.seen = Some(order.epoch);
        if order.away {
            self.loan_id = order.loan_id.clone();
            self.target = Some(A);
        } else {
            // The worker stays, even if it was about to leave.
            self.target = None;
            self.loan_id = None;
            self.active_epoch = order.epoch;
        }
        true
    }
}

impl LoanModelState {
    fn new(budget: LoanModel) -> LoanModelState {
        let worker = LoanModelWorker::new();
        let mut state = LoanModelState {
            masters: [Some(loans(A, 1)), Some(loans(B, 1))],
            boots: [1, 1],
            in_flight: BTreeMap::new(),
            proposed: Vec::new(),
            worker,
            undetected_disconnect: [false, false],
            reserved: false,
            has_demand: true,
            service_switched: false,
            used: BTreeMap::new(),
            used_twice: false,
            followed_lower: false,
            worked_for_a: false,
            recalled: false,
            budget,
        };
        state.with(A, |loans| loans.set_load(load(true, SUPPORTED), NOW));
        state
    }

    fn with(&mut self, master: usize, act: impl FnOnce(&mut WorkerLoans)) {
        let Some(loans) = &mut self.masters[master] else { return };
        act(loans);
        loans.check_invariants();
        let mut effects = Vec::new();
        while let Some(effect) = loans.poll_effect() {
            effects.push(effect);
        }
        loans.ctx.rng = Rng::new(0);
        loans.lender.clear_history();
        loans.borrower.clear_history();
        for effect in effects {
            self.apply_effect(master, effect);
        }
    }

    fn send(&mut self, to: usize, message: MasterMessage) {
        *self.in_flight.entry((to, message)).or_insert(0) += 1;
    }

    fn apply_effect(&mut self, master: usize, effect: LoanEffect) {
        let other = 1 - master;
        let boot = self.boots[master];
        match effect {
            LoanEffect::Notice(LoanNotice::RequestWorkers { token, .. }) => {
                self.send(other, MasterMessage::Ask(boot, token))
            }
            LoanEffect::Notice(LoanNotice::SendAction { token, action, .. }) => match action {
                LoanAction::Renew { loans } => self.send(other, MasterMessage::Renew(boot, token, loans)),
                LoanAction::Recall { loan_id, epoch, .. } => {
                    self.recalled = true;
                    self.send(other, MasterMessage::Recall(boot, token, loan_id, epoch));
                }
                action => panic!("{action:?}"),
            },
            LoanEffect::Notice(LoanNotice::NotifyReturned { returned, .. }) => {
                self.send(other, MasterMessage::Returned(returned.loan_id))
            }
            LoanEffect::Answer { reply, body } => {
                let token = LoanRequestToken(reply.seq.map_or(0, RequestSeq::number));
                let message = match body {
                    Body::LoanAnswer(answer) => match *answer {
                        LoanAnswer::Accepted { mut workers, .. } => {
                            let terms = workers.remove(0).terms.unwrap();
                            MasterMessage::Accepted(token, Some((terms.loan_id, terms.epoch, terms.agreed)))
                        }
                        LoanAnswer::Rejected { .. } => MasterMessage::Accepted(token, None),
                    },
                    Body::LoanDone(done) => {
                        MasterMessage::Done(token, done.renewed.into_iter().map(|(id, _)| id).collect())
                    }
                    body => panic!("{body:?}"),
                };
                // A restarted master ignores answers to earlier requests.
                if reply.link == LinkId(self.boots[other] * 2) {
                    self.send(other, message);
                }
            }
            LoanEffect::Notice(LoanNotice::Propose { proposal, record: LoanRecord::Lend(_) }) => {
                self.proposed.push(proposal)
            }
            LoanEffect::Notice(LoanNotice::Propose { proposal, record: LoanRecord::End { .. } }) => {
                self.with(master, |loans| loans.on_proposal_result(proposal, Ok(1), NOW));
            }
            LoanEffect::Notice(LoanNotice::Reserve { .. }) => self.reserved = true,
            LoanEffect::Notice(LoanNotice::Unreserve { .. }) => self.reserved = false,
            LoanEffect::Notice(LoanNotice::MoveWorker { order, .. }) => {
                self.send_order(B, MoveKind::Redirect, order.native.unwrap())
            }
            LoanEffect::Notice(LoanNotice::Release { order, .. }) => {
                self.send_order(A, MoveKind::Return, order.native.unwrap())
            }
            LoanEffect::Notice(LoanNotice::CancelMove { epoch, .. }) => {
                self.reserved = false;
                if self.worker.at == Some(B) {
                    self.worker.orders.push_back(ModelMoveOrder {
                        away: false,
                        epoch,
                        loan_id: None,
                        from_borrower: false,
                    });
                }
            }
            LoanEffect::Notice(LoanNotice::AtHome { epoch, .. }) => {
                // The worker reads the welcome before anything else.
                if self.worker.at == Some(B) && self.worker.seen.is_none_or(|seen| seen < epoch) {
                    self.worker.seen = Some(epoch);
                    self.worker.active_epoch = epoch;
                    self.worker.target = None;
                }
            }

            LoanEffect::Notice(LoanNotice::CancelRequest { .. })
            | LoanEffect::Notice(LoanNotice::Stop { .. })
            | LoanEffect::Unanswered { .. } => {}
            LoanEffect::Notice(LoanNotice::Changed { .. })
            | LoanEffect::Notice(LoanNotice::Trace { .. })
            | LoanEffect::Decision { .. }
            | LoanEffect::Output(Output::Log { .. })
            | LoanEffect::LogLimited { .. } => {}
            other => panic!("unexpected between native masters: {other:?}"),
        }
    }

    fn send_order(&mut self, from: usize, kind: MoveKind, native: mutirao_wire::NativeMove) {
        let away = kind == MoveKind::Redirect;
        let from_borrower = from == A;
        if self.worker.at == Some(from) {
            self.worker.orders.push_back(ModelMoveOrder {
                away,
                epoch: native.epoch,
                loan_id: native.loan_id,
                from_borrower,
            });
        }
    }

    /// Records which master uses the worker, and which master believes that it does.
    fn record_usage(&mut self) {
        if let Some(at) = self.worker.at {
            let before = *self.used.entry(self.worker.active_epoch).or_insert(at);
            self.used_twice |= before != at;
            self.worked_for_a |= at == A;
        }
        if let Some(loans) = &self.masters[A] {
            for view in loans.borrower.views(NOW) {
                if view.status == mutirao_wire::LoanState::Active
                    && let Some(epoch) = view.epoch
                {
                    let before = *self.used.entry(epoch).or_insert(A);
                    self.used_twice |= before != A;
                }
            }
        }
    }

    fn deliver(&mut self, to: usize, message: MasterMessage) {
        let reply = |boot: u64, token: LoanRequestToken| Reply {
            link: LinkId(boot * 2),
            id: None,
            seq: RequestSeq::new(token.0),
        };
        let from = identity(1 - to).server_id;
        match message {
            MasterMessage::Ask(boot, token) => {
                let here = self.worker.at == Some(B) && self.worker.target.is_none() && !self.reserved;
                let candidate = LendCandidate {
                    worker: id("w"),
                    native: true,
                    idle: true,
                    promised: false,
                    quarantined: false,
                    draining: false,
                    services: vec![ServiceName::new(SUPPORTED).unwrap()],
                    generation: 0,
                    address: None,
                };
                let request = LoanRequest {
                    master: Some(id("A")),
                    name: None,
                    address: Some(identity(A).address),
                    port: None,
                    load: 101,
                    capacity: 100,
                    needed: 1,
                    native: Some(mutirao_wire::NativeLoanRequest { services: Vec::new(), group: "g".to_owned() }),
                    dialect: None,
                };
                let candidates = if here { vec![candidate] } else { Vec::new() };
                let known = Some(peer(A));
                let from = IpAddr::from([10, 0, 0, 1]);
                let asked = IncomingLoanRequest {
                    reply: reply(boot, token),
                    from,
                    request,
                    known,
                    trusted: Vec::new(),
                    candidates,
                };
                self.with(to, |loans| loans.on_loan_request(asked, NOW));
            }
            MasterMessage::Renew(boot, token, ids) => {
                self.with(to, |loans| loans.renew(reply(boot, token), &from, true, ids, NOW));
            }
            MasterMessage::Recall(boot, token, loan_id, epoch) => {
                let grace = std::time::Duration::from_secs(10);
                let action = LoanAction::Recall { loan_id, worker: id("w"), epoch, grace };
                self.with(to, |loans| loans.on_recall(reply(boot, token), &from, action, NOW));
            }
            MasterMessage::Returned(loan_id) => {
                let returned = Returned { worker: id("w"), loan_id };
                let host = IpAddr::from([10, 0, 0, 1]);
                self.with(to, |loans| loans.on_worker_returned(Some(&from), host, returned, None, NOW));
            }
            MasterMessage::Accepted(token, terms) => {
                let lease = std::time::Duration::from_secs(30);
                let answer = match terms {
                    None => LoanAnswer::Rejected { master: None, reason: "refused".to_owned() },
                    Some((loan_id, epoch, agreed)) => LoanAnswer::Accepted {
                        master: None,
                        offered: 1,
                        workers: vec![mutirao_wire::OfferedWorker {
                            worker: id("w"),
                            address: None,
                            terms: Some(mutirao_wire::OfferTerms { loan_id, epoch, lease, agreed }),
                        }],
                        dialect: None,
                    },
                };
                self.with(to, |loans| loans.on_loan_answer(token, answer, NOW));
            }
            MasterMessage::Done(token, ids) => {
                let renewed = ids.into_iter().map(|id| (id, std::time::Duration::from_secs(30))).collect();
                let done = LoanDone { action: "RENEW".to_owned(), index: None, renewed };
                self.with(to, |loans| loans.on_action_done(token, done, NOW));
            }
            MasterMessage::Failed(token) => self.with(to, |loans| loans.on_failed(token, "lost", NOW)),
        }
    }

    fn take(&mut self, to: usize, message: &MasterMessage) {
        let count = self.in_flight.get_mut(&(to, message.clone())).unwrap();
        *count -= 1;
        if *count == 0 {
            self.in_flight.remove(&(to, message.clone()));
        }
    }

    /// Ends the worker's session. Its master notices later.
    fn disconnect_worker(&mut self) {
        self.worker.orders.clear();
        if let Some(at) = self.worker.at.take() {
            self.undetected_disconnect[at] = true;
        }
    }

    fn arrive(&mut self) {
        let to = self.worker.target.take().unwrap();
        if self.masters[to].is_none() {
            // The target is down, so go home, or retry if the target is the home master.
            self.worker.target = Some(B);
            return;
        }
        self.worker.at = Some(to);
        self.worker.active_epoch = self.worker.seen.unwrap_or_default();
        // The worker is back before the master has noticed the disconnect.
        self.undetected_disconnect[to] = false;
        if to == B {
            self.worker.loan_id = None;
            self.reserved = false;
            let seen = self.worker.seen;
            self.with(B, |loans| loans.on_worker_home(&id("w"), seen, 0, NOW));
        } else {
            let home = identity(B);
            let arrival = ArrivingWorker {
                worker: id("w"),
                owner: Some(home.server_id),
                lender: None,
                home: Some(home.address),
                loan_id: self.worker.loan_id.clone(),
                epoch: self.worker.seen,
                native: true,
                services: vec![ServiceName::new(SUPPORTED).unwrap()],
            };
            self.with(A, |loans| loans.on_worker_arrived(arrival, NOW));
        }
    }

    fn read_order(&mut self) {
        let order = self.worker.orders.pop_front().unwrap();
        let seen = self.worker.seen;
        if self.worker.on_order(&order) {
            self.followed_lower |= seen.is_some_and(|seen| order.epoch < seen);
        }
    }

    fn force(&mut self, due: LoanDeadline) -> bool {
        let worker = id("w");
        let [a, b] = &mut self.masters;
        match due {
            LoanDeadline::Agreement => b.as_mut().is_some_and(|loans| loans.lender.force_agreement_timeout(NOW)),
            LoanDeadline::Stage => b.as_mut().is_some_and(|loans| loans.lender.force_stage(&worker, NOW)),
            LoanDeadline::LenderLease => b.as_mut().is_some_and(|loans| loans.lender.force_lease(&worker, NOW)),
            LoanDeadline::Proposals => b.as_mut().is_some_and(|loans| loans.lender.force_proposals(NOW)),
            LoanDeadline::Ask => a.as_mut().is_some_and(|loans| loans.borrower.force_request_timeout(NOW)),
            LoanDeadline::Promise => a.as_mut().is_some_and(|loans| loans.borrower.force_promises(NOW)),
            LoanDeadline::Renewal => a.as_mut().is_some_and(|loans| loans.borrower.force_renewal(&worker, NOW)),
            LoanDeadline::BorrowerLease => a.as_mut().is_some_and(|loans| loans.borrower.force_end(&worker, true, NOW)),
            LoanDeadline::Grace => a.as_mut().is_some_and(|loans| loans.borrower.force_end(&worker, false, NOW)),
            LoanDeadline::Timeout => b.as_ref().is_some_and(|loans| loans.has_lent(&worker)),
            LoanDeadline::Idle => a.as_mut().is_some_and(|loans| loans.borrower.force_idle_timeout(&worker, NOW)),
        }
    }

    fn may_begin_round(&self) -> bool {
        let Some(loans) = &self.masters[A] else { return false };
        let mut loans = loans.clone();
        loans.borrower.force_round(NOW);
        self.masters[B].is_some() && loans.needs_round(NOW)
    }

    fn actions(&self) -> Vec<LoanModelAction> {
        let budget = &self.budget;
        let worker = &self.worker;
        let mut actions = Vec::new();
        for (to, message) in self.in_flight.keys() {
            actions.push(LoanModelAction::Deliver(*to, message.clone()));
            if budget.losses > 0 {
                actions.push(LoanModelAction::Lose(*to, message.clone(), false));
                if !matches!(message, MasterMessage::Returned(_) | MasterMessage::Failed(_)) {
                    actions.push(LoanModelAction::Lose(*to, message.clone(), true));
                }
            }
            if budget.duplicates > 0 {
                actions.push(LoanModelAction::Duplicate(*to, message.clone()));
            }
        }
        if !self.proposed.is_empty() {
            actions.push(LoanModelAction::Agree(true));
            if budget.losses > 0 {
                actions.push(LoanModelAction::Agree(false));
            }
        }
        if worker.at.is_some() && !worker.orders.is_empty() {
            actions.push(LoanModelAction::ReadOrder);
        }
        if worker.at.is_some() && worker.target.is_some() {
            actions.push(LoanModelAction::Leave);
        }
        if worker.at.is_none() && worker.target.is_some_and(|to| to == A || self.masters[B].is_some()) {
            actions.push(LoanModelAction::Arrive);
        }
        actions
            .extend((0..2).filter(|master| self.undetected_disconnect[*master]).map(LoanModelAction::DetectDisconnect));
        if budget.disconnects > 0 && worker.at.is_some() {
            actions.push(LoanModelAction::Disconnect);
        }
        if budget.crashes[2] > 0 {
            actions.push(LoanModelAction::CrashWorker);
        }
        for master in 0..2 {
            if self.masters[master].is_none() {
                actions.push(LoanModelAction::Restart(master));
            } else if budget.crashes[master] > 0 {
                actions.push(LoanModelAction::Crash(master));
            }
        }
        if worker.at == Some(A) && worker.target.is_none() && budget.deadlines > 0 {
            actions.push(LoanModelAction::LeaseExpired);
        }
        if self.has_demand {
            actions.push(LoanModelAction::EndDemand);
        }
        if self.has_demand && budget.service_switches > 0 && self.masters[A].is_some() {
            actions.push(LoanModelAction::SwitchService);
        }
        let lender = self.masters[B].as_ref();
        if lender.is_some_and(|loans| loans.borrower.load.saturated) {
            actions.push(LoanModelAction::Desaturate);
        } else if budget.recalls > 0 && lender.is_some() {
            actions.push(LoanModelAction::Saturate);
        }
        if budget.requests > 0 && self.may_begin_round() {
            actions.push(LoanModelAction::BeginRound);
        }
        let mut deadlines = vec![LoanDeadline::Proposals];
        if budget.deadlines > 0 {
            deadlines.extend([
                LoanDeadline::Agreement,
                LoanDeadline::Stage,
                LoanDeadline::LenderLease,
                LoanDeadline::Ask,
                LoanDeadline::Promise,
                LoanDeadline::BorrowerLease,
                LoanDeadline::Grace,
            ]);
            deadlines.extend([LoanDeadline::Timeout, LoanDeadline::Idle]);
        }
        if budget.renewals > 0 {
            deadlines.push(LoanDeadline::Renewal);
        }
        actions.extend(deadlines.into_iter().filter(|due| self.clone().force(*due)).map(LoanModelAction::Deadline));
        actions
    }

    fn act(&mut self, action: LoanModelAction) {
        match action {
            LoanModelAction::Deliver(to, message) => {
                self.take(to, &message);
                self.deliver(to, message);
            }
            LoanModelAction::Lose(to, message, sender_notices) => {
                self.budget.losses -= 1;
                self.take(to, &message);
                // The sender learns that the link broke, or gets no answer.
                let requester = match &message {
                    MasterMessage::Ask(boot, token)
                    | MasterMessage::Renew(boot, token, _)
                    | MasterMessage::Recall(boot, token, ..) => {
                        Some((1 - to, *token)).filter(|(requester, _)| self.boots[*requester] == *boot)
                    }
                    MasterMessage::Accepted(token, _) | MasterMessage::Done(token, _) => Some((to, *token)),
                    MasterMessage::Returned(_) | MasterMessage::Failed(_) => None,
                };
                if let Some((requester, token)) = requester.filter(|_| sender_notices) {
                    self.send(requester, MasterMessage::Failed(token));
                }
            }
            LoanModelAction::Duplicate(to, message) => {
                self.budget.duplicates -= 1;
                self.send(to, message);
            }
            LoanModelAction::Agree(yes) => {
                self.budget.losses -= u8::from(!yes);
                let proposal = self.proposed.remove(0);
                let outcome = if yes { Ok(1) } else { Err(ProposalFailure::Unknown("cut".to_owned())) };
                self.with(B, |loans| loans.on_proposal_result(proposal, outcome, NOW));
            }
            LoanModelAction::ReadOrder => self.read_order(),
            LoanModelAction::Leave => self.disconnect_worker(),
            LoanModelAction::Arrive => self.arrive(),
            LoanModelAction::DetectDisconnect(master) => {
                self.undetected_disconnect[master] = false;
                let worker = id("w");
                self.with(master, |loans| match master {
                    B => loans.on_worker_left(&worker, NOW),
                    _ => loans.on_borrowed_worker_gone(&worker, NOW),
                });
            }
            LoanModelAction::Disconnect => {
                self.budget.disconnects -= 1;
                let at = self.worker.at;
                // The worker reconnects to the same master, unless it was about to leave.
                self.disconnect_worker();
                self.worker.target = self.worker.target.or(at);
            }
            LoanModelAction::CrashWorker => {
                self.budget.crashes[2] -= 1;
                self.disconnect_worker();
                self.worker.seen = None;
                self.worker.loan_id = None;
                self.worker.target = Some(B);
            }
            LoanModelAction::Crash(master) => {
                self.budget.crashes[master] -= 1;
                self.masters[master] = None;
                self.boots[master] += 1;
                self.undetected_disconnect[master] = false;
                self.in_flight.retain(|(to, _), _| *to != master);
                if master == B {
                    self.reserved = false;
                    self.proposed = Vec::new();
                }
                if self.worker.at == Some(master) {
                    self.worker.at = None;
                    self.worker.orders.clear();
                    // The worker waits for its master, or goes home.
                    self.worker.target = self.worker.target.or(Some(master));
                }
            }
            LoanModelAction::Restart(master) => {
                self.masters[master] = Some(loans(master, self.boots[master]));
                let saturated = master == A && self.has_demand;
                let service = if self.service_switched { UNSUPPORTED } else { SUPPORTED };
                self.with(master, |loans| loans.set_load(load(saturated, service), NOW));
            }
            LoanModelAction::LeaseExpired => {
                self.budget.deadlines -= 1;
                self.worker.target = Some(B);
            }
            LoanModelAction::EndDemand => {
                self.has_demand = false;
                self.with(A, |loans| loans.set_load(load(false, SUPPORTED), NOW));
            }
            LoanModelAction::Saturate => {
                self.budget.recalls -= 1;
                self.with(B, |loans| loans.set_load(load(true, SUPPORTED), NOW));
            }
            LoanModelAction::Desaturate => self.with(B, |loans| loans.set_load(load(false, SUPPORTED), NOW)),
            LoanModelAction::SwitchService => {
                self.budget.service_switches -= 1;
                self.service_switched = true;
                self.with(A, |loans| loans.set_load(load(true, UNSUPPORTED), NOW));
            }
            LoanModelAction::BeginRound => {
                self.budget.requests -= 1;
                let other = vec![peer(B)];
                self.with(A, |loans| {
                    loans.borrower.force_round(NOW);
                    loans.start_round(other, NOW);
                });
            }
            LoanModelAction::Deadline(due) => {
                match due {
                    LoanDeadline::Proposals => {}
                    LoanDeadline::Renewal => self.budget.renewals -= 1,
                    _ => self.budget.deadlines -= 1,
                }
                self.force(due);
                let master = match due {
                    LoanDeadline::Agreement
                    | LoanDeadline::Stage
                    | LoanDeadline::LenderLease
                    | LoanDeadline::Proposals
                    | LoanDeadline::Timeout => B,
                    _ => A,
                };
                self.with(master, |loans| match due {
                    LoanDeadline::Timeout => loans.peer_timeout(&id("A"), NOW),
                    _ => loans.tick(NOW),
                });
            }
        }
        self.record_usage();
    }

    /// Runs the model to quiescence without further faults: all messages arrive, demand ends, and unanswered requests
    /// time out. Returns whether no loan is left on either side and the worker is at home.
    fn recovers(&self) -> bool {
        let mut state = self.clone();
        let quiet = LoanModel { deadlines: 1, ..LoanModel::default() };
        for _ in 0..200 {
            state.budget = quiet;
            let actions = state.actions();
            let early = |action: &&LoanModelAction| {
                matches!(action, LoanModelAction::Deadline(due) if *due != LoanDeadline::Proposals)
                    || **action == LoanModelAction::LeaseExpired
            };
            let Some(action) = actions.iter().find(|action| !early(action)).or(actions.first()) else { break };
            state.act(action.clone());
        }
        let has_no_loans = |loans: &Option<WorkerLoans>| loans.as_ref().is_some_and(|loans| loans.counts() == (0, 0));
        state.masters.iter().all(has_no_loans)
            && state.worker.at == Some(B)
            && state.worker.target.is_none()
            && !state.used_twice
            && !state.reserved
    }
}

impl Model for LoanModel {
    type State = LoanModelState;
    type Action = LoanModelAction;

    fn init_states(&self) -> Vec<LoanModelState> {
        vec![LoanModelState::new(*self)]
    }

    fn actions(&self, state: &LoanModelState, actions: &mut Vec<LoanModelAction>) {
        actions.extend(state.actions());
    }

    fn next_state(&self, state: &LoanModelState, action: LoanModelAction) -> Option<LoanModelState> {
        let mut next = state.clone();
        next.act(action);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<LoanModel>> {
        vec![
            Property::always("never used by two masters at one epoch", |_, state: &LoanModelState| !state.used_twice),
            Property::always("never a lower epoch is followed", |_, state: &LoanModelState| !state.followed_lower),
            // Checking states with no messages in flight is enough, because every other state leads to one.
            Property::always("every loan ends, and the worker comes home", |_, state: &LoanModelState| {
                !state.in_flight.is_empty() || !state.worker.orders.is_empty() || state.recovers()
            }),
            Property::sometimes("it works for the borrower", |_, state: &LoanModelState| state.worked_for_a),
            Property::sometimes("it is home again after it did", |_, state: &LoanModelState| {
                state.worked_for_a && state.worker.at == Some(B) && state.worker.target.is_none()
            }),
            Property::sometimes(
                "it is sent home while the borrower is saturated",
                |budget: &LoanModel, state: &LoanModelState| {
                    budget.service_switches == 0
                        || (state.has_demand && state.worker.at == Some(B) && state.worked_for_a)
                },
            ),
            Property::sometimes("it is recalled", |budget: &LoanModel, state: &LoanModelState| {
                budget.recalls == 0 || state.recalled
            }),
            Property::sometimes(
                "it works for the borrower while the owner is down",
                |budget: &LoanModel, state: &LoanModelState| {
                    budget.crashes[B] == 0 || (state.masters[B].is_none() && state.worker.at == Some(A))
                },
            ),
        ]
    }
}

/// Checks all states, and prints how many there are.
fn check(budget: LoanModel) {
    let checker = budget.checker().spawn_bfs().join();
    println!(
        "{} states, {} with repetitions, depth {}",
        checker.unique_state_count(),
        checker.state_count(),
        checker.max_depth()
    );
    checker.assert_properties();
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_when_nothing_is_lost() {
    check(LoanModel { requests: 1, renewals: 1, recalls: 1, ..LoanModel::default() });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_under_a_loss_and_an_early_deadline() {
    check(LoanModel { requests: 1, losses: 1, deadlines: 1, ..LoanModel::default() });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_under_a_duplicate_and_an_early_deadline() {
    check(LoanModel { requests: 1, duplicates: 1, deadlines: 1, ..LoanModel::default() });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_when_each_crashes_once() {
    check(LoanModel { requests: 1, crashes: [1, 1, 1], ..LoanModel::default() });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_under_a_recall_and_an_early_deadline() {
    check(LoanModel { requests: 1, recalls: 1, deadlines: 1, ..LoanModel::default() });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_under_a_recall_and_a_disconnect() {
    check(LoanModel { requests: 1, recalls: 1, disconnects: 1, ..LoanModel::default() });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_when_the_queue_switches_to_an_unsupported_service() {
    check(LoanModel { requests: 2, service_switches: 1, deadlines: 1, ..LoanModel::default() });
}

#[test]
#[ignore = "2,000,000 states take a minute and a half: .ci/run large-searches"]
fn large_search_invariants_hold_when_each_crashes_once_and_messages_are_lost_and_repeated() {
    check(LoanModel { requests: 1, losses: 1, duplicates: 1, crashes: [1, 1, 1], ..LoanModel::default() });
}

#[test]
#[ignore = "270,000 states take half a minute: .ci/run large-searches"]
fn large_search_invariants_hold_under_two_requests_a_recall_and_an_early_deadline() {
    check(LoanModel { requests: 2, recalls: 1, deadlines: 1, ..LoanModel::default() });
}
