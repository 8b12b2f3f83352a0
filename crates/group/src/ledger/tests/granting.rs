//! Simulates leaders and holders of one lease, with different clock speeds, pauses, lost and late answers, and changes
//! of the leader. At every moment, a client that may rely on the lease by its own clock must be the holder in the
//! ledger.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::rng::Rng;
use mutirao_wire::time::Time;
use mutirao_wire::{Command, LedgerEntry, LedgerItem};

use super::{TestLedger, id, member};
use crate::ledger::clock::RenewError;
use crate::ledger::{ApplyResult, HeldLease, LeaseClock, Ledger};

const NAME: &str = "backup";
const MASTERS: usize = 3;
const HOLDERS: usize = 3;

/// A deliberate bug that the simulation must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedLeaseBug {
    None,
    /// A leader accepts a renewal without asking a quorum whether it still leads.
    Unconfirmed,
    /// A new leader does not restart the TTL of held leases.
    NoTtlRestart,
    /// A holder counts the TTL from the answer, not from the request.
    FromAnswer,
    /// A holder stops at 100 % of the TTL, not at 80 %.
    StopsAtEnd,
    /// An EXPIRE ends a grant although its holder has acquired it again since.
    StaleExpire,
    /// A renewal counts although its EXPIRE was already proposed.
    RenewsEnding,
}

/// A clock that runs at its own rate, and keeps running while its process is paused.
#[derive(Clone, Copy)]
struct DriftingClock {
    permille: u64,
    offset: u64,
}

impl DriftingClock {
    fn at(self, real: u64) -> Time {
        Time::from_micros(self.offset + real * self.permille / 1000)
    }
}

struct LeaseSimMaster {
    time: DriftingClock,
    paused_until: u64,
    /// The term in which this master believes that it leads.
    leader_term: Option<u64>,
    ledger: Ledger,
    clock: LeaseClock,
    /// The number of applied log entries.
    applied: usize,
}

struct LeaseSimHolder {
    time: DriftingClock,
    paused_until: u64,
    /// The lease on which the holder relies, and its fence.
    lease: Option<(HeldLease, u64)>,
    last_sent: Time,
    /// When the holder last released the lease. Answers to requests sent before then are ignored.
    released: Time,
    /// The number of releases so far, which is part of the holder name. The name must change after each release,
    /// because a later request may overtake the RELEASE, which would then end the new grant.
    releases: u64,
}

impl LeaseSimHolder {
    fn name(&self, nth: usize) -> String {
        format!("{nth}.{}", self.releases)
    }
}

#[derive(Clone)]
enum LeaseSimEvent {
    Ask {
        to: usize,
        holder: usize,
        name: String,
        ttl: Duration,
        sent: Time,
    },
    Renew {
        to: usize,
        holder: usize,
        fence: u64,
        sent: Time,
    },
    Release {
        to: usize,
        fence: u64,
    },
    /// A majority confirms the leadership for a pending renewal, provided that the master is still the leader.
    Confirm {
        master: usize,
        term: u64,
        holder: usize,
        fence: u64,
        sent: Time,
    },
    Commit {
        term: u64,
        proposer: usize,
        command: Command,
        requester: Option<(usize, Time)>,
    },
    Answer {
        holder: usize,
        fence: u64,
        ttl: Duration,
        sent: Time,
    },
    Learn {
        master: usize,
        leader_term: Option<u64>,
    },
}

struct LeaseSim {
    rng: Rng,
    fault: InjectedLeaseBug,
    now: u64,
    seq: u64,
    events: BTreeMap<(u64, u64), LeaseSimEvent>,
    masters: Vec<LeaseSimMaster>,
    holders: Vec<LeaseSimHolder>,
    /// The real leader.
    leader: usize,
    term: u64,
    log: Vec<LedgerEntry>,
    truth: TestLedger,
    /// The requester waiting for each log entry.
    requesters: BTreeMap<usize, (usize, usize, Time)>,
    /// The number of leases that a leader has expired, to show that the test is effective.
    expired: u64,
    renewed: u64,
}

impl LeaseSim {
    fn new(seed: u64, fault: InjectedLeaseBug) -> LeaseSim {
        let mut rng = Rng::new(seed);
        let mut time = || DriftingClock { permille: 900 + 100 * rng.below(3), offset: rng.below(1 << 40) };
        let clocks: Vec<DriftingClock> = (0..MASTERS + HOLDERS).map(|_| time()).collect();
        let mut truth = TestLedger { ledger: Ledger::default(), index: 0 };
        let found = Command::Found { group_id: id(1), group: "default".into(), member: member(1, 1) };
        let found = truth.entry(found);
        truth.ledger.apply(&found);
        let master = |time: &DriftingClock| LeaseSimMaster {
            time: *time,
            paused_until: 0,
            leader_term: None,
            ledger: Ledger::default(),
            clock: LeaseClock::default(),
            applied: 0,
        };
        let holder = |time: &DriftingClock| LeaseSimHolder {
            time: *time,
            paused_until: 0,
            lease: None,
            last_sent: Time::ZERO,
            released: Time::ZERO,
            releases: 0,
        };
        let mut world = LeaseSim {
            rng,
            fault,
            now: 0,
            seq: 0,
            events: BTreeMap::new(),
            masters: clocks[..MASTERS].iter().map(master).collect(),
            holders: clocks[MASTERS..].iter().map(holder).collect(),
            leader: 0,
            term: 1,
            log: vec![found],
            truth,
            requesters: BTreeMap::new(),
            expired: 0,
            renewed: 0,
        };
        world.schedule(1000, LeaseSimEvent::Learn { master: 0, leader_term: Some(1) });
        world
    }

    /// Schedules an event at a random time within the next `max_ms` milliseconds.
    fn schedule(&mut self, max_ms: u64, event: LeaseSimEvent) {
        let at = self.now + 1 + self.rng.below(max_ms * 1000);
        self.schedule_at(at, event);
    }

    fn schedule_at(&mut self, at: u64, event: LeaseSimEvent) {
        self.seq += 1;
        self.events.insert((at, self.seq), event);
    }

    fn one_in(&mut self, many: u64) -> bool {
        self.rng.below(many) == 0
    }

    /// Runs this many steps. The error tells which invariant was broken.
    fn run(&mut self, steps: u64) -> Result<(), String> {
        for _ in 0..steps {
            let next = self.now + 1000 + self.rng.below(60_000);
            while let Some(first) = self.events.first_entry().filter(|first| first.key().0 <= next) {
                let ((at, _), event) = first.remove_entry();
                self.now = self.now.max(at);
                self.deliver(event)?;
                self.check()?;
            }
            self.now = next;
            self.inject_faults();
            (0..MASTERS).for_each(|master| self.master(master));
            (0..HOLDERS).for_each(|holder| self.holder(holder));
            self.check()?;
        }
        Ok(())
    }

    /// Checks that every client that may rely on the lease is its holder in the ledger.
    fn check(&self) -> Result<(), String> {
        for master in &self.masters {
            master.clock.check_invariants();
        }
        for (nth, holder) in self.holders.iter().enumerate() {
            let Some((lease, fence)) = &holder.lease else { continue };
            let now = holder.time.at(self.now);
            let lapsed =
                if self.fault == InjectedLeaseBug::StopsAtEnd { now >= lease.ends_at() } else { lease.is_lapsed(now) };
            let held = self.truth.ledger.lease(NAME);
            let holds = held.as_ref().is_some_and(|held| held.fence == *fence && held.holder == Some(holder.name(nth)));
            if !lapsed && !holds {
                return Err(format!("holder {nth} relies on fence {fence} at {}, the ledger says {held:?}", self.now));
            }
        }
        Ok(())
    }

    fn inject_faults(&mut self) {
        if self.one_in(120) {
            let who = self.rng.below(MASTERS as u64) as usize;
            let until = self.now + self.rng.below(9_000_000);
            self.masters[who].paused_until = until;
        }
        if self.one_in(120) {
            let who = self.rng.below(HOLDERS as u64) as usize;
            let until = self.now + self.rng.below(12_000_000);
            self.holders[who].paused_until = until;
        }
        if self.one_in(80) {
            let old = self.leader;
            let new = self.rng.below(MASTERS as u64) as usize;
            self.leader = new;
            self.term += 1;
            // Each uncommitted entry either survives the change of leader or is lost, at random. Commit the survivors
            // now, because a new leader applies inherited entries before its own, and before it can confirm a read.
            let waiting: Vec<(u64, u64)> = self.events.keys().copied().collect();
            for key in waiting {
                if !matches!(self.events[&key], LeaseSimEvent::Commit { .. }) {
                    continue;
                }
                let survives = self.rng.below(2) == 0;
                if let (Some(LeaseSimEvent::Commit { proposer, command, requester, .. }), true) =
                    (self.events.remove(&key), survives)
                {
                    self.commit(proposer, command, requester);
                }
            }
            self.schedule(4000, LeaseSimEvent::Learn { master: old, leader_term: None });
            self.schedule(400, LeaseSimEvent::Learn { master: new, leader_term: Some(self.term) });
        }
    }

    fn deliver(&mut self, event: LeaseSimEvent) -> Result<(), String> {
        let paused = match &event {
            LeaseSimEvent::Ask { to, .. } | LeaseSimEvent::Renew { to, .. } | LeaseSimEvent::Release { to, .. } => {
                self.masters[*to].paused_until
            }
            LeaseSimEvent::Confirm { master, .. } | LeaseSimEvent::Learn { master, .. } => {
                self.masters[*master].paused_until
            }
            LeaseSimEvent::Answer { holder, .. } => self.holders[*holder].paused_until,
            LeaseSimEvent::Commit { .. } => 0,
        };
        if paused > self.now {
            self.schedule_at(paused, event);
            return Ok(());
        }
        match event {
            LeaseSimEvent::Ask { to, holder, name, ttl, sent } => {
                let command = Command::Acquire { name: NAME.into(), holder: name, ttl, ahead: 0 };
                self.propose(to, command, Some((holder, sent)));
            }
            LeaseSimEvent::Release { to, fence } => {
                self.propose(to, Command::Release { name: NAME.into(), fence }, None);
            }
            LeaseSimEvent::Renew { to, holder, fence, sent } => {
                let Some(term) = self.masters[to].leader_term else { return Ok(()) };
                let confirm = LeaseSimEvent::Confirm { master: to, term, holder, fence, sent };
                if self.fault == InjectedLeaseBug::Unconfirmed {
                    self.renew(to, holder, fence, sent);
                } else {
                    self.schedule(300, confirm);
                }
            }
            LeaseSimEvent::Confirm { master, term, holder, fence, sent } => {
                if (master, term) == (self.leader, self.term) && self.masters[master].leader_term == Some(term) {
                    self.apply_all(master);
                    self.renew(master, holder, fence, sent);
                }
            }
            LeaseSimEvent::Commit { term, proposer, command, requester } if term == self.term => {
                self.commit(proposer, command, requester);
            }
            LeaseSimEvent::Commit { .. } => {}
            LeaseSimEvent::Answer { holder, fence, ttl, sent } => self.on_answer(holder, fence, ttl, sent),
            LeaseSimEvent::Learn { master, leader_term } => self.learn(master, leader_term),
        }
        Ok(())
    }

    fn learn(&mut self, master: usize, leads: Option<u64>) {
        // Ignore outdated news about the leadership.
        if leads.is_some_and(|term| term < self.term) || (leads.is_none() && self.leader == master) {
            return;
        }
        let now = self.now;
        let LeaseSimMaster { clock, ledger, time, leader_term: believed, .. } = &mut self.masters[master];
        *believed = leads;
        match leads {
            Some(_) if self.fault == InjectedLeaseBug::NoTtlRestart => clock.lead(ledger, Time::ZERO),
            Some(_) => clock.lead(ledger, time.at(now)),
            None => clock.resign(),
        }
    }

    /// Proposes a command at a master that believes it is the leader. Has no effect unless it really is.
    fn propose(&mut self, proposer: usize, command: Command, requester: Option<(usize, Time)>) {
        let Some(term) = self.masters[proposer].leader_term else { return };
        if term == self.term && proposer == self.leader {
            self.schedule(500, LeaseSimEvent::Commit { term, proposer, command, requester });
        }
    }

    fn commit(&mut self, proposer: usize, mut command: Command, requester: Option<(usize, Time)>) {
        if let (InjectedLeaseBug::StaleExpire, Command::Expire { fence, .. }) = (self.fault, &mut command) {
            *fence = self.truth.ledger.leases.held().map(|(_, held)| held.updated_index).last().unwrap_or(*fence);
        }
        let entry = self.truth.entry(command);
        if let Some((holder, sent)) = requester {
            self.requesters.insert(self.log.len(), (proposer, holder, sent));
        }
        let expires =
            matches!(&entry.what, LedgerItem::Command(command) if matches!(**command, Command::Expire { .. }));
        let freed = matches!(self.truth.ledger.apply(&entry), ApplyResult::Freed { .. });
        self.expired += u64::from(expires && freed);
        self.log.push(entry);
    }

    fn apply_all(&mut self, master: usize) {
        while self.masters[master].applied < self.log.len() {
            self.apply_one(master);
        }
    }

    fn apply_one(&mut self, master: usize) {
        let now = self.now;
        let at = self.masters[master].applied;
        let LeaseSimMaster { clock, ledger, time, applied, .. } = &mut self.masters[master];
        let outcome = ledger.apply(&self.log[at]);
        clock.on_applied(&self.log[at], &outcome, time.at(now));
        *applied += 1;
        let Some((proposer, holder, sent)) = self.requesters.get(&at).copied() else { return };
        if let (true, ApplyResult::Granted(lease)) = (proposer == master, outcome) {
            self.schedule(900, LeaseSimEvent::Answer { holder, fence: lease.fence, ttl: lease.ttl, sent });
        }
    }

    fn renew(&mut self, master: usize, holder: usize, fence: u64, sent: Time) {
        let LeaseSimMaster { clock, time, ledger, .. } = &mut self.masters[master];
        let renewed = match clock.renew(NAME, fence, time.at(self.now)) {
            Err(RenewError::Expiring) if self.fault == InjectedLeaseBug::RenewsEnding => {
                Ok(ledger.lease(NAME).map_or(Duration::ZERO, |lease| lease.ttl))
            }
            renewed => renewed,
        };
        if let Ok(ttl) = renewed {
            self.renewed += 1;
            self.schedule(900, LeaseSimEvent::Answer { holder, fence, ttl, sent });
        }
    }

    fn on_answer(&mut self, holder: usize, fence: u64, ttl: Duration, sent: Time) {
        let fault = self.fault;
        let LeaseSimHolder { time, lease, released, .. } = &mut self.holders[holder];
        let now = time.at(self.now);
        if sent <= *released {
            return;
        }
        let from = if fault == InjectedLeaseBug::FromAnswer { now } else { sent };
        match lease {
            Some((held, known)) if *known == fence => held.renewed(from, ttl, now),
            _ => *lease = Some((HeldLease::new(from, ttl), fence)),
        }
        // An answer may arrive after the lease has lapsed.
        if lease.is_some_and(|(held, _)| held.is_lapsed(now) && fault != InjectedLeaseBug::StopsAtEnd) {
            *lease = None;
        }
    }

    fn master(&mut self, master: usize) {
        if self.masters[master].paused_until > self.now {
            return;
        }
        while self.masters[master].applied < self.log.len() && !self.one_in(3) {
            self.apply_one(master);
        }
        if self.masters[master].leader_term.is_none() {
            return;
        }
        let now = self.masters[master].time.at(self.now);
        for command in self.masters[master].clock.due(now) {
            let Command::Expire { name, fence } = &command else { panic!("{command:?}") };
            if self.one_in(4) {
                self.masters[master].clock.retry_expire(name, *fence, now);
            } else {
                self.propose(master, command, None);
            }
        }
    }

    fn holder(&mut self, holder: usize) {
        if self.holders[holder].paused_until > self.now {
            return;
        }
        let leaders: Vec<usize> = (0..MASTERS).filter(|master| self.masters[*master].leader_term.is_some()).collect();
        let Some(to) = leaders.get(self.rng.below(leaders.len().max(1) as u64) as usize).copied() else { return };
        let LeaseSimHolder { time, lease, last_sent, .. } = &mut self.holders[holder];
        let now = time.at(self.now);
        if lease.is_some_and(|(held, _)| now >= held.ends_at()) {
            *lease = None;
        }
        let may_send = now.since(*last_sent) > Duration::from_millis(400);
        match *lease {
            Some((held, _)) if held.is_lapsed(now) => {}
            Some((held, fence)) if held.renew_at() <= now && may_send => {
                *last_sent = now;
                self.schedule(700, LeaseSimEvent::Renew { to, holder, fence, sent: now });
            }
            Some((_, fence)) if self.rng.below(400) == 0 => {
                let holder = &mut self.holders[holder];
                holder.lease = None;
                holder.released = now;
                holder.releases += 1;
                self.schedule(700, LeaseSimEvent::Release { to, fence });
            }
            Some(_) if self.rng.below(60) > 0 => {}
            None if !may_send => {}
            _ => {
                *last_sent = now;
                let ttl = Duration::from_secs(1 + self.rng.below(8));
                let name = self.holders[holder].name(holder);
                self.schedule(700, LeaseSimEvent::Ask { to, holder, name, ttl, sent: now });
            }
        }
    }
}

/// The length of a run.
const STEPS: u64 = 2000;

/// Runs the simulation for `seeds` seeds. Returns the first invariant violation, if any, and the numbers of expired
/// leases and of renewals.
fn search(fault: InjectedLeaseBug, seeds: u64) -> (Option<String>, u64, u64) {
    let mut expired = 0;
    let mut renewed = 0;
    for seed in 0..seeds {
        let mut world = LeaseSim::new(seed, fault);
        let broken = world.run(STEPS);
        expired += world.expired;
        renewed += world.renewed;
        if let Err(error) = broken {
            return (Some(format!("seed {seed}: {error}")), expired, renewed);
        }
    }
    (None, expired, renewed)
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn a_client_that_relies_on_a_lease_is_its_holder() {
    if let Some(seed) = crate::number_from_env("MUTIRAO_SIM_SEED") {
        LeaseSim::new(seed, InjectedLeaseBug::None).run(STEPS).unwrap();
        return;
    }
    let (broken, expired, renewed) = search(InjectedLeaseBug::None, 600);
    assert_eq!(broken, None);
    assert!(expired > 150 && renewed > 1500, "{expired} terms ended, {renewed} renewals: too few to prove anything");
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn the_simulation_finds_each_injected_fault() {
    for fault in [
        InjectedLeaseBug::Unconfirmed,
        InjectedLeaseBug::NoTtlRestart,
        InjectedLeaseBug::FromAnswer,
        InjectedLeaseBug::StopsAtEnd,
        InjectedLeaseBug::StaleExpire,
        InjectedLeaseBug::RenewsEnding,
    ] {
        let (broken, ..) = search(fault, 8000);
        assert!(broken.is_some(), "{fault:?} was not found");
    }
}

/// A leader that granted the lease at second 0.
fn granted(seconds: u64) -> (TestLedger, LeaseClock, u64) {
    let mut log = TestLedger::founded();
    let mut clock = LeaseClock::default();
    clock.lead(&log.ledger, Time::ZERO);
    let ttl = Duration::from_secs(seconds);
    let entry = log.entry(Command::Acquire { name: NAME.into(), holder: "x".into(), ttl, ahead: 0 });
    let outcome = log.ledger.apply(&entry);
    clock.on_applied(&entry, &outcome, Time::ZERO);
    (log, clock, entry.index)
}

fn second(nth: u64) -> Time {
    Time::from_micros(nth * 1_000_000)
}

#[test]
fn an_expiry_is_reported_once_and_later_renewals_fail() {
    let (mut log, mut clock, fence) = granted(10);
    assert_eq!(clock.deadline(), Some(second(10)));
    assert_eq!(clock.renew(NAME, fence, second(6)), Ok(Duration::from_secs(10)));
    assert_eq!(clock.renew(NAME, fence + 1, second(6)), Err(RenewError::GrantEnded));
    assert_eq!(clock.due(second(15)), []);
    let expire = Command::Expire { name: NAME.into(), fence };
    assert_eq!(clock.due(second(16)), std::slice::from_ref(&expire));
    assert_eq!((clock.due(second(99)), clock.deadline()), (vec![], None), "once");
    assert_eq!(clock.renew(NAME, fence, second(16)), Err(RenewError::Expiring));
    clock.retry_expire(NAME, fence, second(16));
    assert_eq!(clock.renew(NAME, fence, second(16)), Ok(Duration::from_secs(10)), "it lives after all");
    assert_eq!(clock.due(second(26)), std::slice::from_ref(&expire));
    let entry = log.entry(expire);
    let outcome = log.ledger.apply(&entry);
    clock.on_applied(&entry, &outcome, second(26));
    assert_eq!(clock.renew(NAME, fence, second(26)), Err(RenewError::GrantEnded));
    assert_eq!(clock, {
        let mut clock = LeaseClock::default();
        clock.lead(&log.ledger, second(27));
        clock
    });
}

#[test]
fn a_new_leader_or_a_suspension_extends_leases() {
    let (log, mut clock, fence) = granted(10);
    clock.compensate_for_suspend(Duration::from_secs(4));
    assert_eq!(clock.deadline(), Some(second(14)));
    clock.resign();
    assert_eq!((clock.deadline(), clock.due(second(99))), (None, vec![]));
    assert_eq!(clock.renew(NAME, fence, second(1)), Err(RenewError::NotLeader));
    clock.lead(&log.ledger, second(100));
    assert_eq!(clock.deadline(), Some(second(110)));
}

#[test]
fn a_repeated_acquire_survives_a_concurrent_expire() {
    let (mut log, mut clock, fence) = granted(10);
    let again =
        log.entry(Command::Acquire { name: NAME.into(), holder: "x".into(), ttl: Duration::from_secs(5), ahead: 0 });
    let expire = clock.due(second(10)).remove(0);
    let expire = log.entry(expire);
    for entry in [&again, &expire] {
        let outcome = log.ledger.apply(entry);
        clock.on_applied(entry, &outcome, second(11));
    }
    assert_eq!(log.ledger.lease(NAME).map(|lease| lease.fence), Some(fence), "its holder was told so");
    assert_eq!(clock.deadline(), Some(second(21)), "for the longest term that it was told");
    let next = Command::Expire { name: NAME.into(), fence: again.index };
    assert_eq!(clock.due(second(21)), [next]);
}
