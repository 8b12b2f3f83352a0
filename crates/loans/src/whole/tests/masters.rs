//! Randomised tests with three masters that lend workers to each other over channels that lose, duplicate and reorder
//! messages.

use std::collections::BTreeMap;

use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{Output, StateMachine};
use mutirao_wire::{MoveKind, RequestSeq, Returned, Terms};
use proptest::prelude::*;

use super::*;
use crate::whole::LoanNotice;
use crate::whole::context::id_from_address;

const MASTERS: usize = 3;
const WORKERS: usize = 3;

/// Messages between masters.
#[derive(Clone, Debug)]
enum LoanMessage {
    Ask { token: LoanRequestToken, request: LoanRequest },
    Act { token: LoanRequestToken, action: LoanAction },
    Notify(Returned),
    Answer { token: LoanRequestToken, answer: LoanAnswer },
    Done { token: LoanRequestToken, done: LoanDone },
    Failed(LoanRequestToken),
}

#[derive(Clone, Debug)]
enum ScheduledLoanEvent {
    Message {
        from: usize,
        to: usize,
        boot: u64,
        message: LoanMessage,
    },
    Agreed {
        master: usize,
        boot: u64,
        proposal: ProposalId,
        outcome: Result<u64, ProposalFailure>,
    },
    /// A worker reads a move command, if the session on which it was sent is still open.
    ReadCommand {
        worker: usize,
        session: u64,
        order: WorkerMove,
    },
    /// A worker finishes its jobs and leaves, unless a later command has superseded the move.
    Leaves {
        worker: usize,
        session: u64,
        obeyed: usize,
    },
    Arrives {
        worker: usize,
        at: usize,
    },
    /// A worker asks its current master for its lease terms.
    Refresh {
        worker: usize,
        session: u64,
    },
    /// A master notices that a worker's session has ended.
    DisconnectDetected {
        worker: usize,
        master: usize,
        boot: u64,
        session: u64,
    },
    Restart {
        master: usize,
    },
    Timeout {
        master: usize,
        of: usize,
    },
    Tick {
        master: usize,
    },
}

/// A fake worker that only obeys higher epochs. It returns home when its lease, measured from its last request,
/// expires.
#[derive(Clone, Debug)]
struct LoanTestWorker {
    id: ServerId,
    owner: usize,
    at: Option<usize>,
    session: u64,
    seen: Epoch,
    /// The epoch under which the worker runs jobs. A move changes it only on arrival.
    active_epoch: Epoch,
    loan_id: Option<LoanId>,
    lease: Option<Time>,
    /// The master that the worker moves to when its jobs are done.
    target: usize,
    /// The number of move commands that the worker has obeyed.
    obeyed: usize,
}

struct LoanTestCluster {
    now: Time,
    rng: Rng,
    /// The message loss rate, per thousand. Messages are duplicated at half that rate.
    faults: u64,
    masters: Vec<Option<WorkerLoans>>,
    boots: Vec<u64>,
    loads: Vec<Saturation>,
    workers: Vec<LoanTestWorker>,
    reserved: BTreeSet<ServerId>,
    queue: BTreeMap<(Time, u64), ScheduledLoanEvent>,
    next: u64,
    replies: BTreeMap<u64, (usize, u64, LoanRequestToken)>,
    /// Which master has used a worker at each epoch.
    used: BTreeMap<(ServerId, Epoch), usize>,
    recorded: BTreeMap<LoanId, LentWorker>,
    /// A log for debugging failures.
    log: Vec<String>,
    /// How many loans have moved a worker.
    moves: usize,
    stops: usize,
}

/// Uses timeouts that are short relative to the test's one-second steps. An idle borrowed worker leaves after three
/// seconds.
fn config() -> LoanConfig {
    let lease = seconds(6);
    let grace = seconds(2);
    let match_timeout = seconds(3);
    LoanConfig { lease, grace, match_timeout, ..LoanConfig::default() }
}

fn identity_of(master: usize) -> LocalMasterInfo {
    identity(["A", "B", "C"][master], 9101 + master as u16)
}

fn master_of(peer: &ServerId) -> Option<usize> {
    (0..MASTERS).find(|master| identity_of(*master).server_id == *peer)
}

impl LoanTestCluster {
    fn new(seed: u64, faults: u64) -> LoanTestCluster {
        let mut cluster = LoanTestCluster {
            now: at(0),
            rng: Rng::new(seed),
            faults,
            masters: Vec::new(),
            boots: vec![1; MASTERS],
            loads: vec![unsaturated(0); MASTERS],
            workers: Vec::new(),
            reserved: BTreeSet::new(),
            queue: BTreeMap::new(),
            next: 0,
            replies: BTreeMap::new(),
            used: BTreeMap::new(),
            recorded: BTreeMap::new(),
            log: Vec::new(),
            moves: 0,
            stops: 0,
        };
        let config = config();
        for master in 0..MASTERS {
            cluster.masters.push(Some(WorkerLoans::new(identity_of(master), config.clone(), 1, seed, at(0))));
            for n in 0..WORKERS {
                let id = id(&format!("{}{n}", identity_of(master).name));
                let seen = Epoch::default();
                let loan_id = None;
                let lease = None;
                let target = master;
                let active_epoch = seen;
                let worker = LoanTestWorker {
                    id,
                    owner: master,
                    at: None,
                    session: 0,
                    seen,
                    active_epoch,
                    loan_id,
                    lease,
                    target,
                    obeyed: 0,
                };
                cluster.workers.push(worker);
                cluster.schedule(10, ScheduledLoanEvent::Arrives { worker: cluster.workers.len() - 1, at: master });
            }
        }
        cluster
    }

    fn schedule(&mut self, ms: u64, event: ScheduledLoanEvent) {
        self.next += 1;
        self.queue.insert((self.now + Duration::from_millis(ms), self.next), event);
    }

    fn chance(&mut self, per_mille: u64) -> bool {
        self.rng.below(1000) < per_mille
    }

    /// Sends a message between masters. It may be lost or duplicated.
    fn send(&mut self, from: usize, to: usize, message: LoanMessage) {
        let token = match &message {
            LoanMessage::Ask { token, .. } | LoanMessage::Act { token, .. } => Some((from, *token)),
            LoanMessage::Answer { token, .. } | LoanMessage::Done { token, .. } => Some((to, *token)),
            _ => None,
        };
        if self.chance(self.faults) {
            // The link has broken. Only some senders notice.
            if let Some((requester, token)) = token.filter(|_| self.rng.below(2) == 0) {
                let boot = self.boots[requester];
                let message = LoanMessage::Failed(token);
                self.schedule(50, ScheduledLoanEvent::Message { from: to, to: requester, boot, message });
            }
            return;
        }
        let boot = self.boots[to];
        let times = 1 + u64::from(self.chance(self.faults / 2));
        for _ in 0..times {
            let max_delay = if self.faults > 0 && self.chance(100) { 7000 } else { 40 };
            let ms = 1 + self.rng.below(max_delay);
            self.schedule(ms, ScheduledLoanEvent::Message { from, to, boot, message: message.clone() });
        }
    }

    fn index(&self, worker: &ServerId) -> usize {
        self.workers.iter().position(|one| one.id == *worker).unwrap()
    }

    /// Runs `act` on a master, and applies the resulting effects.
    fn with(&mut self, master: usize, act: impl FnOnce(&mut WorkerLoans, Time)) {
        let now = self.now;
        let Some(loans) = &mut self.masters[master] else { return };
        act(loans, now);
        loans.check_invariants();
        let mut effects = Vec::new();
        while let Some(effect) = loans.poll_effect() {
            effects.push(effect);
        }
        for effect in effects {
            if !matches!(
                effect,
                LoanEffect::Notice(LoanNotice::Changed { .. })
                    | LoanEffect::Notice(LoanNotice::Trace { .. })
                    | LoanEffect::Decision { .. }
                    | LoanEffect::LogLimited { .. }
            ) {
                self.log.push(format!("{:?} {} {effect:?}", self.now, identity_of(master).server_id));
            }
            self.apply_effect(master, effect);
        }
        self.poll(master);
    }

    /// Starts a request round if the master needs one, and otherwise schedules its next tick.
    fn poll(&mut self, master: usize) {
        let now = self.now;
        if self.masters[master].as_ref().is_some_and(|loans| loans.needs_round(now)) {
            let known = (0..MASTERS).map(|other| LoanPeer {
                alive: self.masters[other].is_some(),
                saturated: self.loads[other].saturated,
                ..loan_peer(["A", "B", "C"][other], 9101 + other as u16)
            });
            let known = known.collect();
            return self.with(master, |loans, now| loans.start_round(known, now));
        }
        if let Some(due) = self.masters[master].as_ref().and_then(WorkerLoans::deadline) {
            let ms = due.since(now).as_millis() as u64;
            if ms < 100_000 {
                self.schedule(ms + 1, ScheduledLoanEvent::Tick { master });
            }
        }
    }

    fn apply_effect(&mut self, master: usize, effect: LoanEffect) {
        match effect {
            LoanEffect::Notice(LoanNotice::RequestWorkers { token, to, request, .. }) => {
                let to = master_of(&to.peer).unwrap();
                self.send(master, to, LoanMessage::Ask { token, request });
            }
            LoanEffect::Notice(LoanNotice::SendAction { token, to, action, .. }) => match master_of(&to.peer) {
                Some(to) => self.send(master, to, LoanMessage::Act { token, action }),
                None => panic!("{to:?}"),
            },
            LoanEffect::Notice(LoanNotice::NotifyReturned { to, returned, .. }) => {
                if let Some(to) = master_of(&to.peer) {
                    self.send(master, to, LoanMessage::Notify(returned));
                }
            }
            LoanEffect::Answer { reply, body } => {
                let (requester, boot, token) =
                    self.replies.remove(&reply.seq.map_or(0, RequestSeq::number)).expect("answered once");
                if self.boots[requester] == boot {
                    let message = match body {
                        Body::LoanAnswer(answer) => LoanMessage::Answer { token, answer: *answer },
                        Body::LoanDone(done) => LoanMessage::Done { token, done: *done },
                        body => panic!("{body:?}"),
                    };
                    self.send(master, requester, message);
                }
            }
            LoanEffect::Unanswered { reply } => {
                self.replies.remove(&reply.seq.map_or(0, RequestSeq::number)).expect("given back once");
            }
            LoanEffect::Notice(LoanNotice::Propose { proposal, record }) => {
                let roll = if self.faults == 0 { 0 } else { self.rng.below(6) };
                let outcome = match roll {
                    4 => Err(ProposalFailure::Unknown("cut".into())),
                    5 => Err(ProposalFailure::Never("no leader".into())),
                    _ => Ok(1),
                };
                if roll <= 4 && !(roll == 4 && self.rng.below(2) == 0) {
                    match record {
                        LoanRecord::Lend(entry) => self.recorded.insert(entry.loan_id.clone(), entry),
                        LoanRecord::End { loan_id, .. } => self.recorded.remove(&loan_id),
                    };
                }
                let ms = self.rng.below(if self.faults == 0 { 20 } else { 2000 });
                let boot = self.boots[master];
                self.schedule(ms, ScheduledLoanEvent::Agreed { master, boot, proposal, outcome });
            }
            LoanEffect::Notice(LoanNotice::Reserve { worker }) => {
                self.reserved.insert(worker);
            }
            LoanEffect::Notice(LoanNotice::Unreserve { worker }) => {
                self.reserved.remove(&worker);
            }
            LoanEffect::Notice(LoanNotice::MoveWorker { worker, order }) => {
                let index = self.index(&worker);
                assert_eq!(self.workers[index].owner, master, "only the owner lends");
                assert!(!self.loads[master].saturated, "a saturated master lends nobody");
                self.send_order(index, master, order);
            }
            LoanEffect::Notice(LoanNotice::Release { worker, order }) => {
                self.send_order(self.index(&worker), master, order)
            }
            LoanEffect::Notice(LoanNotice::CancelMove { worker, epoch, .. })
            | LoanEffect::Notice(LoanNotice::AtHome { worker, epoch }) => {
                // The worker reads the welcome before anything else.
                let index = self.index(&worker);
                self.reserved.remove(&worker);
                let one = &mut self.workers[index];
                if one.at == Some(master) && epoch > one.seen {
                    one.seen = epoch;
                    one.active_epoch = epoch;
                    one.loan_id = None;
                    one.obeyed += 1;
                }
            }
            LoanEffect::Notice(LoanNotice::Stop { .. }) => self.stops += 1,

            LoanEffect::Notice(LoanNotice::CancelRequest { .. }) | LoanEffect::Notice(LoanNotice::Changed { .. }) => {}
            LoanEffect::Notice(LoanNotice::Trace { .. })
            | LoanEffect::Decision { .. }
            | LoanEffect::Output(Output::Log { .. })
            | LoanEffect::LogLimited { .. } => {}
            other => panic!("unexpected between native masters: {other:?}"),
        }
    }

    fn send_order(&mut self, worker: usize, master: usize, order: WorkerMove) {
        let session = self.workers[worker].session;
        if self.workers[worker].at == Some(master) {
            self.schedule(20, ScheduledLoanEvent::ReadCommand { worker, session, order });
        }
    }

    /// Disconnects a worker, and schedules its arrival at master `to`.
    fn move_worker(&mut self, worker: usize, to: usize) {
        self.disconnect_worker(worker);
        let ms = 5 + self.rng.below(if self.faults > 0 { 1500 } else { 50 });
        self.schedule(ms, ScheduledLoanEvent::Arrives { worker, at: to });
    }

    /// Ends a worker's session.
    fn disconnect_worker(&mut self, worker: usize) {
        let session = self.workers[worker].session;
        let at = self.workers[worker].at.take();
        self.workers[worker].session += 1;
        self.workers[worker].lease = None;
        if let Some(master) = at {
            let ms = 1 + self.rng.below(if self.faults > 0 { 3000 } else { 2 });
            let boot = self.boots[master];
            self.schedule(ms, ScheduledLoanEvent::DisconnectDetected { worker, master, boot, session });
        }
    }

    fn arrives(&mut self, worker: usize, at: usize) {
        let home = self.workers[worker].owner;
        self.log.push(format!("{:?} {:?} arrives at {at}", self.now, self.workers[worker]));
        if self.masters[at].is_none() {
            let next = if at == home { at } else { home };
            return self.schedule(500, ScheduledLoanEvent::Arrives { worker, at: next });
        }
        let one = &mut self.workers[worker];
        one.session += 1;
        one.at = Some(at);
        one.active_epoch = one.seen;
        let id = one.id.clone();
        let seen = one.seen;
        let session = one.session;
        if at == home {
            one.loan_id = None;
            self.reserved.remove(&id);
            // A new worker has seen no epoch.
            let seen = Some(seen).filter(|seen| *seen > Epoch::default());
            self.with(at, |loans, now| loans.on_worker_home(&id, seen, 0, now));
        } else {
            let own = identity_of(home);
            let owner = Some(own.server_id);
            let address = Some(own.address);
            let loan_id = one.loan_id.clone();
            let epoch = Some(seen);
            let services = vec![service("query"), service("sleep")];
            let arrival = ArrivingWorker {
                worker: id,
                owner,
                lender: None,
                home: address,
                loan_id,
                epoch,
                native: true,
                services,
            };
            self.with(at, |loans, now| loans.on_worker_arrived(arrival, now));
        }
        self.refresh(worker, session);
    }

    /// Makes a worker request and apply its lease terms.
    fn refresh(&mut self, worker: usize, session: u64) {
        let one = &self.workers[worker];
        let (Some(master), true) = (one.at, one.session == session) else { return };
        let id = one.id.clone();
        let home = one.owner;
        let terms: Option<Terms> = self.masters[master].as_ref().and_then(|loans| loans.terms(&id, self.now));
        if master != home {
            let Some(Terms { lease: Some(rest), .. }) = terms else { return self.move_worker(worker, home) };
            // The request was sent a moment ago.
            let asked = self.now - Duration::from_millis(15);
            self.workers[worker].lease = Some(asked + rest);
            if self.workers[worker].lease.is_some_and(|lease| lease <= self.now) {
                return self.move_worker(worker, home);
            }
        }
        self.record_usage(master, &id, self.workers[worker].active_epoch);
        self.schedule(700, ScheduledLoanEvent::Refresh { worker, session });
    }

    /// Records that a master uses a worker at an epoch. Fails if another master ever did.
    fn record_usage(&mut self, master: usize, worker: &ServerId, epoch: Epoch) {
        let before = *self.used.entry((worker.clone(), epoch)).or_insert(master);
        if before != master {
            let of_worker = self.log.iter().filter(|line| line.contains(worker.as_str()));
            let lines: Vec<&str> = of_worker.map(String::as_str).collect();
            panic!("{worker} is used by {before} and {master} at epoch {epoch}:\n{}", lines.join("\n"));
        }
    }

    /// Checks that no two masters use a worker at the same epoch, and that no borrower's lease outlasts the lender's
    /// record of it.
    fn check(&mut self) {
        for borrower in 0..MASTERS {
            let Some(loans) = &self.masters[borrower] else { continue };
            let live = |view: &mutirao_wire::LoanView| !view.out && view.status == mutirao_wire::LoanState::Active;
            let borrowed: Vec<_> = loans.borrower.views(self.now).into_iter().filter(live).collect();
            for view in borrowed {
                let owner = master_of(&id(&view.peer)).unwrap();
                let worker = view.worker.clone();
                let epoch = view.epoch.unwrap_or_default();
                self.record_usage(borrower, &worker, epoch);
                let Some(lender) = self.masters[owner].as_ref() else { continue };
                let lent = lender.views(self.now).into_iter().find(|lent| lent.out && lent.loan_id == view.loan_id);
                let Some(at_owner) = lent else { continue };
                assert!(view.lease <= at_owner.lease || view.lease <= Some(seconds(5)), "{view:?} {at_owner:?}");
            }
        }
    }

    fn handle(&mut self, event: ScheduledLoanEvent) {
        match event {
            ScheduledLoanEvent::Message { to, boot, .. } if self.boots[to] != boot => {}
            ScheduledLoanEvent::Message { from, to, message, .. } => self.deliver(from, to, message),
            ScheduledLoanEvent::Agreed { master, boot, proposal, outcome } => {
                if self.boots[master] == boot {
                    self.with(master, |loans, now| loans.on_proposal_result(proposal, outcome, now));
                }
            }
            ScheduledLoanEvent::ReadCommand { worker, session, order } => self.on_order(worker, session, order),
            ScheduledLoanEvent::Leaves { worker, session, obeyed } => {
                if self.workers[worker].session == session && self.workers[worker].obeyed == obeyed {
                    self.moves += usize::from(self.workers[worker].target != self.workers[worker].owner);
                    self.move_worker(worker, self.workers[worker].target);
                }
            }
            ScheduledLoanEvent::Arrives { worker, at } => self.arrives(worker, at),
            ScheduledLoanEvent::Refresh { worker, session } => self.refresh(worker, session),
            ScheduledLoanEvent::DisconnectDetected { worker, master, boot, session } => {
                let one = &self.workers[worker];
                let back = one.at == Some(master) && one.session > session;
                if self.boots[master] == boot && !back {
                    let id = one.id.clone();
                    let own = one.owner == master;
                    self.with(master, |loans, now| {
                        if own { loans.on_worker_left(&id, now) } else { loans.on_borrowed_worker_gone(&id, now) }
                    });
                }
            }
            ScheduledLoanEvent::Restart { master } => self.restart(master),
            ScheduledLoanEvent::Timeout { master, of } => {
                if self.masters[of].is_none() {
                    self.with(master, |loans, now| loans.peer_timeout(&identity_of(of).server_id, now));
                }
            }
            ScheduledLoanEvent::Tick { master } => self.with(master, |loans, now| loans.tick(now)),
        }
    }

    fn deliver(&mut self, from: usize, to: usize, message: LoanMessage) {
        let peer = identity_of(from).server_id;
        let seq = self.next + 1_000_000;
        let boot = self.boots[from];
        self.next += 1;
        let reply = Reply { link: LinkId(from as u64 * 2), id: None, seq: RequestSeq::new(seq) };
        let host = IpAddr::from([10, 0, 0, from as u8 + 1]);
        match message {
            LoanMessage::Ask { token, request } => {
                if self.masters[to].is_none() {
                    return;
                }
                self.replies.insert(seq, (from, boot, token));
                let here = self.workers.iter().filter(|one| one.owner == to && one.at == Some(to));
                let free = |one: &LoanTestWorker| !self.reserved.contains(&one.id);
                let candidates =
                    here.map(|one| LendCandidate { idle: free(one), ..candidate(one.id.as_str()) }).collect();
                let known = Some(loan_peer(["A", "B", "C"][from], 9101 + from as u16));
                let asked = IncomingLoanRequest { reply, from: host, request, known, trusted: Vec::new(), candidates };
                self.with(to, |loans, now| loans.on_loan_request(asked, now));
            }
            LoanMessage::Act { token, action } => {
                if self.masters[to].is_none() {
                    return;
                }
                self.replies.insert(seq, (from, boot, token));
                self.with(to, |loans, now| match action {
                    LoanAction::Renew { loans: ids } => loans.renew(reply, &peer, true, ids, now),
                    action => loans.on_recall(reply, &peer, action, now),
                });
            }
            LoanMessage::Notify(returned) => {
                self.with(to, |loans, now| loans.on_worker_returned(Some(&peer), host, returned, None, now))
            }
            LoanMessage::Answer { token, answer } => {
                self.with(to, |loans, now| loans.on_loan_answer(token, answer, now))
            }
            LoanMessage::Done { token, done } => self.with(to, |loans, now| loans.on_action_done(token, done, now)),
            LoanMessage::Failed(token) => self.with(to, |loans, now| loans.on_failed(token, "the link broke", now)),
        }
    }

    fn on_order(&mut self, worker: usize, session: u64, order: WorkerMove) {
        let one = &mut self.workers[worker];
        if one.session != session {
            return;
        }
        let native = order.native.expect("between native masters");
        let ends = order.kind == MoveKind::Return && native.epoch == one.seen && native.loan_id == one.loan_id;
        if native.epoch <= one.seen && !ends {
            return;
        }
        one.seen = native.epoch;
        one.obeyed += 1;
        let home = one.owner;
        one.target = match order.kind {
            MoveKind::Return => home,
            MoveKind::Redirect => {
                one.loan_id = native.loan_id;
                let target = id_from_address(&order.target.expect("it is told where to"));
                (0..MASTERS).find(|master| id_from_address(&identity_of(*master).address) == target).unwrap()
            }
        };
        let ms = self.rng.below(if self.faults > 0 { 1500 } else { 20 });
        let obeyed = self.workers[worker].obeyed;
        self.schedule(ms, ScheduledLoanEvent::Leaves { worker, session, obeyed });
    }

    fn crash(&mut self, master: usize) {
        if self.masters[master].take().is_none() {
            return;
        }
        self.boots[master] += 1;
        for worker in 0..self.workers.len() {
            if self.workers[worker].at == Some(master) {
                let home = self.workers[worker].owner;
                self.disconnect_worker(worker);
                let to = if self.rng.below(2) == 0 { master } else { home };
                self.schedule(800, ScheduledLoanEvent::Arrives { worker, at: to });
            }
            if self.workers[worker].owner == master {
                self.reserved.remove(&self.workers[worker].id.clone());
            }
        }
        for other in (0..MASTERS).filter(|other| *other != master) {
            self.schedule(6000, ScheduledLoanEvent::Timeout { master: other, of: master });
        }
        let ms = 200 + self.rng.below(9000);
        self.schedule(ms, ScheduledLoanEvent::Restart { master });
    }

    fn restart(&mut self, master: usize) {
        if self.masters[master].is_some() {
            return;
        }
        let config = config();
        let boot = self.boots[master];
        self.masters[master] = Some(WorkerLoans::new(identity_of(master), config, boot, boot, self.now));
        let load = self.loads[master].clone();
        self.with(master, |loans, now| loans.set_load(load, now));
        self.reconcile_ledger(master);
    }

    fn reconcile_ledger(&mut self, master: usize) {
        let owner = identity_of(master).server_id;
        let mine: Vec<LentWorker> = self.recorded.values().filter(|loan| loan.owner == owner).cloned().collect();
        let home = self.workers.iter().filter(|worker| worker.owner == master && worker.at == Some(master));
        let home: BTreeSet<ServerId> = home.map(|worker| worker.id.clone()).collect();
        self.with(master, |loans, now| loans.reconcile_with_ledger(&mine, |worker| home.contains(worker), now));
    }

    fn set_load(&mut self, master: usize, load: Saturation) {
        self.loads[master] = load.clone();
        self.with(master, |loans, now| loans.set_load(load, now));
    }

    /// Runs the simulation up to the time `until`.
    fn run(&mut self, until: Time) {
        while let Some((&(due, key), _)) = self.queue.first_key_value().filter(|((due, _), _)| *due <= until) {
            self.now = due;
            let event = self.queue.remove(&(due, key)).unwrap();
            self.handle(event);
            self.check();
            // Workers return home by themselves when their leases expire.
            for worker in 0..self.workers.len() {
                if self.workers[worker].lease.is_some_and(|lease| lease <= self.now) {
                    self.move_worker(worker, self.workers[worker].owner);
                }
            }
        }
        self.now = until;
    }

    /// Checks that all workers are at home, and that every master knows it.
    fn assert_all_home(&self) {
        for worker in &self.workers {
            assert_eq!(worker.at, Some(worker.owner), "{} is at home", worker.id);
        }
        for (master, loans) in self.masters.iter().enumerate() {
            let loans = loans.as_ref().expect("it is up again");
            assert_eq!(loans.counts(), (0, 0), "every loan has ended at {}: {loans:?}", identity_of(master).server_id);
            assert_eq!(loans.borrower.borrowed_count(), 0);
        }
    }
}

/// Runs with faults for a while. Then the faults stop, and everything has time to settle.
fn drive(seed: u64, faults: u64, crashes: bool) -> LoanTestCluster {
    let mut cluster = LoanTestCluster::new(seed, faults);
    cluster.run(at(1000));
    for step in 1..=60 {
        let master = cluster.rng.below(MASTERS as u64) as usize;
        match cluster.rng.below(10) {
            0..=3 => {
                let pending = 101 + cluster.rng.below(150);
                let mut load = saturated(pending, WORKERS as u64);
                // Sometimes queue only jobs that no worker can run. Borrowed workers are then returned, although the
                // master is saturated.
                if cluster.rng.below(3) == 0 {
                    load.needs = needs(&[("slepp", pending)]);
                }
                cluster.set_load(master, load);
            }
            4..=6 => cluster.set_load(master, unsaturated(10)),
            7 => {
                let worker = cluster.rng.below(cluster.workers.len() as u64) as usize;
                if let Some(at) = cluster.workers[worker].at.filter(|_| faults > 0) {
                    cluster.disconnect_worker(worker);
                    cluster.schedule(300, ScheduledLoanEvent::Arrives { worker, at });
                }
            }
            8 if crashes => cluster.crash(master),
            _ => {}
        }
        cluster.run(at(1000 + step * 1000));
    }
    cluster.faults = 0;
    for master in 0..MASTERS {
        cluster.set_load(master, unsaturated(0));
    }
    cluster.run(at(200_000));
    for master in 0..MASTERS {
        cluster.reconcile_ledger(master);
    }
    cluster.run(at(230_000));
    cluster
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow without optimisation: .ci/run models"]
    fn workers_are_never_shared_and_all_return_without_faults(seed: u64) {
        let cluster = drive(seed, 0, false);
        cluster.assert_all_home();
        prop_assert!(cluster.recorded.is_empty(), "the ledger holds no loan");
        prop_assert_eq!(cluster.stops, 0, "no guest is stopped before it could finish");
    }

    #[test]
    #[ignore = "slow without optimisation: .ci/run models"]
    fn workers_are_never_shared_and_all_return_despite_network_faults(seed: u64, faults in 1..400_u64) {
        let cluster = drive(seed, faults, false);
        cluster.assert_all_home();
        prop_assert!(cluster.recorded.is_empty(), "the ledger holds no loan");
    }

    #[test]
    #[ignore = "slow without optimisation: .ci/run models"]
    fn workers_are_never_shared_and_all_return_despite_crashes(seed: u64, faults in 0..300_u64) {
        let cluster = drive(seed, faults, true);
        cluster.assert_all_home();
        prop_assert!(cluster.recorded.is_empty(), "the ledger holds no loan");
    }
}

#[test]
fn the_random_runs_do_produce_loans() {
    let moves: usize = (0..8).map(|seed| drive(seed, 100, true).moves).sum();
    assert!(moves > 40, "{moves}");
}

#[test]
fn two_masters_that_saturate_together_do_not_lend_to_each_other() {
    let mut cluster = LoanTestCluster::new(1, 0);
    cluster.run(at(1000));
    for master in 0..MASTERS {
        cluster.set_load(master, saturated(200, 3));
    }
    cluster.run(at(120_000));
    assert_eq!(cluster.moves, 0);
}

#[test]
fn two_masters_that_saturate_in_turn_do_not_play_ping_pong() {
    let mut cluster = LoanTestCluster::new(2, 0);
    cluster.run(at(1000));
    let mut moves = Vec::new();
    for seq in 0..20_usize {
        cluster.set_load(seq % 2, saturated(400, 3));
        cluster.set_load(1 - seq % 2, unsaturated(10));
        // C is always saturated, so only the other two can help each other.
        cluster.set_load(2, saturated(400, 3));
        let before = cluster.moves;
        cluster.run(at(1000 + 3000 * (seq as u64 + 1)));
        moves.push(cluster.moves - before);
    }
    // In each three-second turn, a borrower gets each spare worker at most once (3 workers, keep=1). C also sends
    // requests.
    assert!(moves.iter().all(|moves| *moves <= 4), "{moves:?}");
    let total: usize = moves.iter().sum();
    assert!((2..=2 * 20).contains(&total), "{moves:?}");
}
