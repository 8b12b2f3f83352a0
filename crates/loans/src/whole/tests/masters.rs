//! Three masters, each owner and borrower at once, with their workers. Their channels lose, duplicate and reorder
//! messages.

use mutirao_sorted::SortedMap;
use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{Output, StateMachine};
use mutirao_wire::{MoveKind, Returned, Terms, Turn};
use proptest::prelude::*;

use super::*;
use crate::whole::Notice;
use crate::whole::context::named_by;

const MASTERS: usize = 3;
const WORKERS: usize = 3;

/// Messages between masters.
#[derive(Clone, Debug)]
enum Said {
    Ask { token: Token, request: LoanRequest },
    Act { token: Token, action: LoanAction },
    Notify(Returned),
    Answer { token: Token, answer: LoanAnswer },
    Done { token: Token, done: LoanDone },
    Failed(Token),
}

#[derive(Clone, Debug)]
enum Coming {
    Said {
        from: usize,
        to: usize,
        life: u64,
        said: Said,
    },
    Agreed {
        master: usize,
        life: u64,
        proposal: Proposal,
        outcome: Result<u64, Unagreed>,
    },
    /// A worker reads an order on the session on which it was given.
    Read {
        worker: usize,
        session: u64,
        order: WorkerMove,
    },
    /// A worker has finished its jobs and leaves, unless it has obeyed a later order.
    Goes {
        worker: usize,
        session: u64,
        obeyed: usize,
    },
    Arrives {
        worker: usize,
        at: usize,
    },
    /// A worker asks for its terms.
    Refresh {
        worker: usize,
        session: u64,
    },
    /// A master notices that a worker's session has ended.
    Noticed {
        worker: usize,
        master: usize,
        life: u64,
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

/// A worker that only obeys higher epochs. It ends its stay when its lease is over, counted from its last request.
#[derive(Clone, Debug)]
struct Worker {
    id: ServerId,
    owner: usize,
    at: Option<usize>,
    session: u64,
    seen: Epoch,
    /// The epoch under which it works. An order to leave only counts after it has arrived at its target.
    works: Epoch,
    loan_id: Option<LoanId>,
    lease: Option<Time>,
    /// Where it goes when its jobs are done.
    target: usize,
    /// The number of orders that it has obeyed.
    obeyed: usize,
}

struct World {
    now: Time,
    rng: Rng,
    /// How many of a thousand messages are lost, and how many are duplicated.
    faults: u64,
    masters: Vec<Option<Loans>>,
    lives: Vec<u64>,
    loads: Vec<Saturation>,
    workers: Vec<Worker>,
    reserved: SortedSet<ServerId>,
    queue: SortedMap<(Time, u64), Coming>,
    next: u64,
    replies: SortedMap<u64, (usize, u64, Token)>,
    /// Which master has used a worker at each epoch.
    used: SortedMap<(ServerId, Epoch), usize>,
    recorded: SortedMap<LoanId, LentWorker>,
    /// A history for whoever investigates a failure.
    log: Vec<String>,
    /// How many loans have moved a worker.
    moves: usize,
    stops: usize,
}

/// Short times, so that a step of one second is long. An unneeded guest leaves after three seconds.
fn config() -> LoanConfig {
    let lease = seconds(6);
    let grace = seconds(2);
    let match_timeout = seconds(3);
    LoanConfig { lease, grace, match_timeout, ..LoanConfig::default() }
}

fn own_of(master: usize) -> LocalMaster {
    own(["A", "B", "C"][master], 9101 + master as u16)
}

fn master_of(peer: &ServerId) -> Option<usize> {
    (0..MASTERS).find(|master| own_of(*master).server_id == *peer)
}

impl World {
    fn new(seed: u64, faults: u64) -> World {
        let mut world = World {
            now: at(0),
            rng: Rng::new(seed),
            faults,
            masters: Vec::new(),
            lives: vec![1; MASTERS],
            loads: vec![calm(0); MASTERS],
            workers: Vec::new(),
            reserved: SortedSet::new(),
            queue: SortedMap::new(),
            next: 0,
            replies: SortedMap::new(),
            used: SortedMap::new(),
            recorded: SortedMap::new(),
            log: Vec::new(),
            moves: 0,
            stops: 0,
        };
        let config = config();
        for master in 0..MASTERS {
            world.masters.push(Some(Loans::new(own_of(master), config.clone(), 1, seed, at(0))));
            for n in 0..WORKERS {
                let id = id(&format!("{}{n}", own_of(master).name));
                let seen = Epoch::default();
                let loan_id = None;
                let lease = None;
                let target = master;
                let works = seen;
                let worker =
                    Worker { id, owner: master, at: None, session: 0, seen, works, loan_id, lease, target, obeyed: 0 };
                world.workers.push(worker);
                world.later(10, Coming::Arrives { worker: world.workers.len() - 1, at: master });
            }
        }
        world
    }

    fn later(&mut self, ms: u64, what: Coming) {
        self.next += 1;
        self.queue.insert((self.now + Duration::from_millis(ms), self.next), what);
    }

    fn chance(&mut self, of_thousand: u64) -> bool {
        self.rng.below(1000) < of_thousand
    }

    /// Sends a message between masters. It may be lost or duplicated.
    fn send(&mut self, from: usize, to: usize, said: Said) {
        let token = match &said {
            Said::Ask { token, .. } | Said::Act { token, .. } => Some((from, *token)),
            Said::Answer { token, .. } | Said::Done { token, .. } => Some((to, *token)),
            _ => None,
        };
        if self.chance(self.faults) {
            // The link has broken. Only some senders notice.
            if let Some((asker, token)) = token.filter(|_| self.rng.below(2) == 0) {
                let life = self.lives[asker];
                let said = Said::Failed(token);
                self.later(50, Coming::Said { from: to, to: asker, life, said });
            }
            return;
        }
        let life = self.lives[to];
        let times = 1 + u64::from(self.chance(self.faults / 2));
        for _ in 0..times {
            let most = if self.faults > 0 && self.chance(100) { 7000 } else { 40 };
            let ms = 1 + self.rng.below(most);
            self.later(ms, Coming::Said { from, to, life, said: said.clone() });
        }
    }

    fn index(&self, worker: &ServerId) -> usize {
        self.workers.iter().position(|one| one.id == *worker).unwrap()
    }

    /// Lets a master act, and carries out its effects.
    fn with(&mut self, master: usize, act: impl FnOnce(&mut Loans, Time)) {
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
                Effect::Notice(Notice::Changed { .. })
                    | Effect::Notice(Notice::Trace { .. })
                    | Effect::Decision { .. }
                    | Effect::LogLimited { .. }
            ) {
                self.log.push(format!("{:?} {} {effect:?}", self.now, own_of(master).server_id));
            }
            self.carry_out(master, effect);
        }
        self.look(master);
    }

    /// Passes the known masters to a master that wants them, and calls its tick.
    fn look(&mut self, master: usize) {
        let now = self.now;
        if self.masters[master].as_ref().is_some_and(|loans| loans.wants_neighbours(now)) {
            let known = (0..MASTERS).map(|other| Neighbour {
                alive: self.masters[other].is_some(),
                saturated: self.loads[other].saturated,
                ..neighbour(["A", "B", "C"][other], 9101 + other as u16)
            });
            let known = known.collect();
            return self.with(master, |loans, now| loans.neighbours(known, now));
        }
        if let Some(due) = self.masters[master].as_ref().and_then(Loans::deadline) {
            let ms = due.since(now).as_millis() as u64;
            if ms < 100_000 {
                self.later(ms + 1, Coming::Tick { master });
            }
        }
    }

    fn carry_out(&mut self, master: usize, effect: Effect) {
        match effect {
            Effect::Notice(Notice::Ask { token, to, request, .. }) => {
                let to = master_of(&to.peer).unwrap();
                self.send(master, to, Said::Ask { token, request });
            }
            Effect::Notice(Notice::Act { token, to, action, .. }) => match master_of(&to.peer) {
                Some(to) => self.send(master, to, Said::Act { token, action }),
                None => panic!("{to:?}"),
            },
            Effect::Notice(Notice::Notify { to, returned, .. }) => {
                if let Some(to) = master_of(&to.peer) {
                    self.send(master, to, Said::Notify(returned));
                }
            }
            Effect::Answer { reply, body } => {
                let (asker, life, token) =
                    self.replies.remove(&reply.turn.map_or(0, Turn::number)).expect("answered once");
                if self.lives[asker] == life {
                    let said = match body {
                        Body::LoanAnswer(answer) => Said::Answer { token, answer: *answer },
                        Body::LoanDone(done) => Said::Done { token, done: *done },
                        body => panic!("{body:?}"),
                    };
                    self.send(master, asker, said);
                }
            }
            Effect::Unanswered { reply } => {
                self.replies.remove(&reply.turn.map_or(0, Turn::number)).expect("given back once");
            }
            Effect::Notice(Notice::Propose { proposal, record }) => {
                let roll = if self.faults == 0 { 0 } else { self.rng.below(6) };
                let outcome = match roll {
                    4 => Err(Unagreed::Unknown("cut".into())),
                    5 => Err(Unagreed::Never("no leader".into())),
                    _ => Ok(1),
                };
                if roll <= 4 && !(roll == 4 && self.rng.below(2) == 0) {
                    match record {
                        LoanRecord::Lend(entry) => self.recorded.insert(entry.loan_id.clone(), entry),
                        LoanRecord::End { loan_id, .. } => self.recorded.remove(&loan_id),
                    };
                }
                let ms = self.rng.below(if self.faults == 0 { 20 } else { 2000 });
                let life = self.lives[master];
                self.later(ms, Coming::Agreed { master, life, proposal, outcome });
            }
            Effect::Notice(Notice::Reserve { worker }) => {
                self.reserved.insert(worker);
            }
            Effect::Notice(Notice::Free { worker }) => {
                self.reserved.remove(&worker);
            }
            Effect::Notice(Notice::Order { worker, order }) => {
                let index = self.index(&worker);
                assert_eq!(self.workers[index].owner, master, "only the owner lends");
                assert!(!self.loads[master].saturated, "a saturated master lends nobody");
                self.tell(index, master, order);
            }
            Effect::Notice(Notice::Release { worker, order }) => self.tell(self.index(&worker), master, order),
            Effect::Notice(Notice::TakeBack { worker, epoch, .. })
            | Effect::Notice(Notice::AtHome { worker, epoch }) => {
                // The worker reads the welcome before anything else.
                let index = self.index(&worker);
                self.reserved.remove(&worker);
                let one = &mut self.workers[index];
                if one.at == Some(master) && epoch > one.seen {
                    one.seen = epoch;
                    one.works = epoch;
                    one.loan_id = None;
                    one.obeyed += 1;
                }
            }
            Effect::Notice(Notice::Stop { .. }) => self.stops += 1,

            Effect::Notice(Notice::Drop { .. }) | Effect::Notice(Notice::Changed { .. }) => {}
            Effect::Notice(Notice::Trace { .. })
            | Effect::Decision { .. }
            | Effect::Output(Output::Log { .. })
            | Effect::LogLimited { .. } => {}
            other => panic!("unexpected between native masters: {other:?}"),
        }
    }

    fn tell(&mut self, worker: usize, master: usize, order: WorkerMove) {
        let session = self.workers[worker].session;
        if self.workers[worker].at == Some(master) {
            self.later(20, Coming::Read { worker, session, order });
        }
    }

    /// A worker leaves, and arrives somewhere else later.
    fn go(&mut self, worker: usize, to: usize) {
        self.unplug(worker);
        let ms = 5 + self.rng.below(if self.faults > 0 { 1500 } else { 50 });
        self.later(ms, Coming::Arrives { worker, at: to });
    }

    /// Ends a worker's session.
    fn unplug(&mut self, worker: usize) {
        let session = self.workers[worker].session;
        let at = self.workers[worker].at.take();
        self.workers[worker].session += 1;
        self.workers[worker].lease = None;
        if let Some(master) = at {
            let ms = 1 + self.rng.below(if self.faults > 0 { 3000 } else { 2 });
            let life = self.lives[master];
            self.later(ms, Coming::Noticed { worker, master, life, session });
        }
    }

    fn arrives(&mut self, worker: usize, at: usize) {
        let home = self.workers[worker].owner;
        self.log.push(format!("{:?} {:?} arrives at {at}", self.now, self.workers[worker]));
        if self.masters[at].is_none() {
            let next = if at == home { at } else { home };
            return self.later(500, Coming::Arrives { worker, at: next });
        }
        let one = &mut self.workers[worker];
        one.session += 1;
        one.at = Some(at);
        one.works = one.seen;
        let id = one.id.clone();
        let seen = one.seen;
        let session = one.session;
        if at == home {
            one.loan_id = None;
            self.reserved.remove(&id);
            // A new worker has seen no epoch.
            let seen = Some(seen).filter(|seen| *seen > Epoch::default());
            self.with(at, |loans, now| loans.home(&id, seen, 0, now));
        } else {
            let own = own_of(home);
            let owner = Some(own.server_id);
            let address = Some(own.address);
            let loan_id = one.loan_id.clone();
            let epoch = Some(seen);
            let services = vec![service("query"), service("sleep")];
            let guest =
                Guest { worker: id, owner, lender: None, home: address, loan_id, epoch, native: true, services };
            self.with(at, |loans, now| loans.came(guest, now));
        }
        self.refresh(worker, session);
    }

    /// A worker asks for its terms, and applies them.
    fn refresh(&mut self, worker: usize, session: u64) {
        let one = &self.workers[worker];
        let (Some(master), true) = (one.at, one.session == session) else { return };
        let id = one.id.clone();
        let home = one.owner;
        let terms: Option<Terms> = self.masters[master].as_ref().and_then(|loans| loans.terms(&id, self.now));
        if master != home {
            let Some(Terms { lease: Some(rest), .. }) = terms else { return self.go(worker, home) };
            // The request was sent a moment ago.
            let asked = self.now - Duration::from_millis(15);
            self.workers[worker].lease = Some(asked + rest);
            if self.workers[worker].lease.is_some_and(|lease| lease <= self.now) {
                return self.go(worker, home);
            }
        }
        self.uses(master, &id, self.workers[worker].works);
        self.later(700, Coming::Refresh { worker, session });
    }

    /// Records that a master uses a worker at an epoch. Fails if another master ever did.
    fn uses(&mut self, master: usize, worker: &ServerId, epoch: Epoch) {
        let before = *self.used.entry((worker.clone(), epoch)).or_insert(master);
        if before != master {
            let of_worker = self.log.iter().filter(|line| line.contains(worker.as_str()));
            let lines: Vec<&str> = of_worker.map(String::as_str).collect();
            panic!("{worker} is used by {before} and {master} at epoch {epoch}:\n{}", lines.join("\n"));
        }
    }

    /// Checks that no borrower believes that it may use a worker when the owner does not.
    fn check(&mut self) {
        for borrower in 0..MASTERS {
            let Some(loans) = &self.masters[borrower] else { continue };
            let live = |view: &mutirao_wire::LoanView| !view.out && view.status == mutirao_wire::LoanState::Active;
            let guests: Vec<_> = loans.borrower.views(self.now).into_iter().filter(live).collect();
            for view in guests {
                let owner = master_of(&id(&view.peer)).unwrap();
                let worker = view.worker.clone();
                let epoch = view.epoch.unwrap_or_default();
                self.uses(borrower, &worker, epoch);
                let Some(of_owner) = self.masters[owner].as_ref() else { continue };
                let lent = of_owner.views(self.now).into_iter().find(|lent| lent.out && lent.loan_id == view.loan_id);
                let Some(at_owner) = lent else { continue };
                assert!(view.lease <= at_owner.lease || view.lease <= Some(seconds(5)), "{view:?} {at_owner:?}");
            }
        }
    }

    fn handle(&mut self, coming: Coming) {
        match coming {
            Coming::Said { to, life, .. } if self.lives[to] != life => {}
            Coming::Said { from, to, said, .. } => self.hear(from, to, said),
            Coming::Agreed { master, life, proposal, outcome } => {
                if self.lives[master] == life {
                    self.with(master, |loans, now| loans.agreed(proposal, outcome, now));
                }
            }
            Coming::Read { worker, session, order } => self.reads(worker, session, order),
            Coming::Goes { worker, session, obeyed } => {
                if self.workers[worker].session == session && self.workers[worker].obeyed == obeyed {
                    self.moves += usize::from(self.workers[worker].target != self.workers[worker].owner);
                    self.go(worker, self.workers[worker].target);
                }
            }
            Coming::Arrives { worker, at } => self.arrives(worker, at),
            Coming::Refresh { worker, session } => self.refresh(worker, session),
            Coming::Noticed { worker, master, life, session } => {
                let one = &self.workers[worker];
                let back = one.at == Some(master) && one.session > session;
                if self.lives[master] == life && !back {
                    let id = one.id.clone();
                    let own = one.owner == master;
                    self.with(master, |loans, now| if own { loans.left(&id, now) } else { loans.gone(&id, now) });
                }
            }
            Coming::Restart { master } => self.restart(master),
            Coming::Timeout { master, of } => {
                if self.masters[of].is_none() {
                    self.with(master, |loans, now| loans.peer_timeout(&own_of(of).server_id, now));
                }
            }
            Coming::Tick { master } => self.with(master, |loans, now| loans.tick(now)),
        }
    }

    fn hear(&mut self, from: usize, to: usize, said: Said) {
        let peer = own_of(from).server_id;
        let turn = self.next + 1_000_000;
        let life = self.lives[from];
        self.next += 1;
        let reply = Reply { link: LinkId(from as u64 * 2), id: None, turn: Turn::new(turn) };
        let host = IpAddr::from([10, 0, 0, from as u8 + 1]);
        match said {
            Said::Ask { token, request } => {
                if self.masters[to].is_none() {
                    return;
                }
                self.replies.insert(turn, (from, life, token));
                let here = self.workers.iter().filter(|one| one.owner == to && one.at == Some(to));
                let free = |one: &Worker| !self.reserved.contains(&one.id);
                let candidates = here.map(|one| Candidate { idle: free(one), ..candidate(one.id.as_str()) }).collect();
                let known = Some(neighbour(["A", "B", "C"][from], 9101 + from as u16));
                let asked = Asked { reply, from: host, request, known, trusted: Vec::new(), candidates };
                self.with(to, |loans, now| loans.asked(asked, now));
            }
            Said::Act { token, action } => {
                if self.masters[to].is_none() {
                    return;
                }
                self.replies.insert(turn, (from, life, token));
                self.with(to, |loans, now| match action {
                    LoanAction::Renew { loans: ids } => loans.renew(reply, &peer, true, ids, now),
                    action => loans.recalled(reply, &peer, action, now),
                });
            }
            Said::Notify(returned) => {
                self.with(to, |loans, now| loans.returned(Some(&peer), host, returned, None, now))
            }
            Said::Answer { token, answer } => self.with(to, |loans, now| loans.answered(token, answer, now)),
            Said::Done { token, done } => self.with(to, |loans, now| loans.done_by(token, done, now)),
            Said::Failed(token) => self.with(to, |loans, now| loans.failed(token, "the link broke", now)),
        }
    }

    fn reads(&mut self, worker: usize, session: u64, order: WorkerMove) {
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
                let target = named_by(&order.target.expect("it is told where to"));
                (0..MASTERS).find(|master| named_by(&own_of(*master).address) == target).unwrap()
            }
        };
        let ms = self.rng.below(if self.faults > 0 { 1500 } else { 20 });
        let obeyed = self.workers[worker].obeyed;
        self.later(ms, Coming::Goes { worker, session, obeyed });
    }

    fn crash(&mut self, master: usize) {
        if self.masters[master].take().is_none() {
            return;
        }
        self.lives[master] += 1;
        for worker in 0..self.workers.len() {
            if self.workers[worker].at == Some(master) {
                let home = self.workers[worker].owner;
                self.unplug(worker);
                let to = if self.rng.below(2) == 0 { master } else { home };
                self.later(800, Coming::Arrives { worker, at: to });
            }
            if self.workers[worker].owner == master {
                self.reserved.remove(&self.workers[worker].id.clone());
            }
        }
        for other in (0..MASTERS).filter(|other| *other != master) {
            self.later(6000, Coming::Timeout { master: other, of: master });
        }
        let ms = 200 + self.rng.below(9000);
        self.later(ms, Coming::Restart { master });
    }

    fn restart(&mut self, master: usize) {
        if self.masters[master].is_some() {
            return;
        }
        let config = config();
        let life = self.lives[master];
        self.masters[master] = Some(Loans::new(own_of(master), config, life, life, self.now));
        let load = self.loads[master].clone();
        self.with(master, |loans, now| loans.load(load, now));
        self.looks_at_ledger(master);
    }

    fn looks_at_ledger(&mut self, master: usize) {
        let owner = own_of(master).server_id;
        let mine: Vec<LentWorker> = self.recorded.values().filter(|loan| loan.owner == owner).cloned().collect();
        let home = self.workers.iter().filter(|worker| worker.owner == master && worker.at == Some(master));
        let home: SortedSet<ServerId> = home.map(|worker| worker.id.clone()).collect();
        self.with(master, |loans, now| loans.in_ledger(&mine, |worker| home.contains(worker), now));
    }

    fn set_load(&mut self, master: usize, load: Saturation) {
        self.loads[master] = load.clone();
        self.with(master, |loans, now| loans.load(load, now));
    }

    /// Runs the simulation until then.
    fn run(&mut self, until: Time) {
        while let Some((&(due, key), _)) = self.queue.first_key_value().filter(|((due, _), _)| *due <= until) {
            self.now = due;
            let coming = self.queue.remove(&(due, key)).unwrap();
            self.handle(coming);
            self.check();
            // Each worker ends its stay by itself.
            for worker in 0..self.workers.len() {
                if self.workers[worker].lease.is_some_and(|lease| lease <= self.now) {
                    self.go(worker, self.workers[worker].owner);
                }
            }
        }
        self.now = until;
    }

    /// Checks that all workers are at home, and that every master knows it.
    fn is_quiet(&self) {
        for worker in &self.workers {
            assert_eq!(worker.at, Some(worker.owner), "{} is at home", worker.id);
        }
        for (master, loans) in self.masters.iter().enumerate() {
            let loans = loans.as_ref().expect("it is up again");
            assert_eq!(loans.counts(), (0, 0), "every loan has ended at {}: {loans:?}", own_of(master).server_id);
            assert_eq!(loans.borrower.borrows(), 0);
        }
    }
}

/// Runs with faults for a while. Then the faults stop, and everything has time to settle.
fn drive(seed: u64, faults: u64, crashes: bool) -> World {
    let mut world = World::new(seed, faults);
    world.run(at(1000));
    for step in 1..=60 {
        let master = world.rng.below(MASTERS as u64) as usize;
        match world.rng.below(10) {
            0..=3 => {
                let pending = 101 + world.rng.below(150);
                let mut load = saturated(pending, WORKERS as u64);
                // Sometimes only jobs wait that no worker can run. Then guests are of no use and go home, although the
                // master is saturated.
                if world.rng.below(3) == 0 {
                    load.needs = needs(&[("slepp", pending)]);
                }
                world.set_load(master, load);
            }
            4..=6 => world.set_load(master, calm(10)),
            7 => {
                let worker = world.rng.below(world.workers.len() as u64) as usize;
                if let Some(at) = world.workers[worker].at.filter(|_| faults > 0) {
                    world.unplug(worker);
                    world.later(300, Coming::Arrives { worker, at });
                }
            }
            8 if crashes => world.crash(master),
            _ => {}
        }
        world.run(at(1000 + step * 1000));
    }
    world.faults = 0;
    for master in 0..MASTERS {
        world.set_load(master, calm(0));
    }
    world.run(at(200_000));
    for master in 0..MASTERS {
        world.looks_at_ledger(master);
    }
    world.run(at(230_000));
    world
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow without optimisation"]
    fn nobody_is_used_twice_and_all_come_home_on_a_good_network(seed: u64) {
        let world = drive(seed, 0, false);
        world.is_quiet();
        prop_assert!(world.recorded.is_empty(), "the ledger holds no loan");
        prop_assert_eq!(world.stops, 0, "no guest is stopped before it could finish");
    }

    #[test]
    #[ignore = "slow without optimisation"]
    fn nobody_is_used_twice_and_all_come_home_whatever_the_network_does(seed: u64, faults in 1..400_u64) {
        let world = drive(seed, faults, false);
        world.is_quiet();
        prop_assert!(world.recorded.is_empty(), "the ledger holds no loan");
    }

    #[test]
    #[ignore = "slow without optimisation"]
    fn nobody_is_used_twice_and_all_come_home_whoever_crashes(seed: u64, faults in 0..300_u64) {
        let world = drive(seed, faults, true);
        world.is_quiet();
        prop_assert!(world.recorded.is_empty(), "the ledger holds no loan");
    }
}

#[test]
fn loans_do_happen_in_these_worlds() {
    let moves: usize = (0..8).map(|seed| drive(seed, 100, true).moves).sum();
    assert!(moves > 40, "{moves}");
}

#[test]
fn two_masters_that_saturate_together_lend_each_other_nobody() {
    let mut world = World::new(1, 0);
    world.run(at(1000));
    for master in 0..MASTERS {
        world.set_load(master, saturated(200, 3));
    }
    world.run(at(120_000));
    assert_eq!(world.moves, 0);
}

#[test]
fn two_masters_that_saturate_in_turn_do_not_play_ping_pong() {
    let mut world = World::new(2, 0);
    world.run(at(1000));
    let mut moves = Vec::new();
    for turn in 0..20_usize {
        world.set_load(turn % 2, saturated(400, 3));
        world.set_load(1 - turn % 2, calm(10));
        // C is always saturated, so only the other two can help each other.
        world.set_load(2, saturated(400, 3));
        let before = world.moves;
        world.run(at(1000 + 3000 * (turn as u64 + 1)));
        moves.push(world.moves - before);
    }
    // In a turn of three seconds a borrower gets each worker that the owner can spare at most once: keep=1 of 3. C
    // asks, too.
    assert!(moves.iter().all(|moves| *moves <= 4), "{moves:?}");
    let total: usize = moves.iter().sum();
    assert!((2..=2 * 20).contains(&total), "{moves:?}");
}
