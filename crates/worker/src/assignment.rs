//! Which master a worker belongs to, and where it currently works: its owner, the highest epoch that it has seen, and
//! its loan.
//!
//! ```text
//!   home ── REDIRECT of its owner, a higher epoch ──> moving ──> at the borrower, for a lease ──┐
//!    ^                                                  what runs is finished first            │
//!    └──────── RETURN, the lease is over, or the borrower cannot be reached ────────────────────┘
//!
//!   the owner is gone: try the configured masters, then the failover list. There the worker is a guest until a master adopts it
//!   the owner is drained: a REDIRECT without a loan names another master. There the worker is a guest until it is sent home
//! ```
//!
//! - An order counts only if its epoch is higher than every epoch that the worker has seen.
//! - A borrower may always send the worker home. Running jobs are finished, or stopped after a grace period.
//! - The worker enforces its lease itself. It counts the lease from when it *asked*, so it stops before its owner
//!   expects it to.
//! - A worker that gets no steady work from a foreign borrower for long goes home, because many borrowers never release it.
//!
//! What a worker obeys and believes depends on where it is:
//!
//! - **At home, or without an owner**, it obeys every order with a higher epoch. It believes what a welcome says about
//!   the owner, its address and the epoch.
//! - **At a borrower**, it only obeys a RETURN that names its loan and is not lower than the order that it obeyed. It
//!   goes to the home address that it already knows. A foreign borrower sends it home with any order. It believes the
//!   remaining lease, within what its owner allowed.
//! - **At a master that took it as an orphan**, it obeys a RETURN without a loan, and a REDIRECT of a higher
//!   generation, which means that it was adopted. It believes in a new owner of a higher generation. It believes a new
//!   address of its owner only from the owner itself.
//!
//! So only the owner can raise the counter of the epoch. Only the owner, or the group's ledger, can change the owner; a
//! borrower cannot report such a change. A worker that is adopted while it is lent learns of it after its lease, at
//! home or as an orphan.

use std::time::Duration;

use mutirao_loans::whole::longest_stay;
use mutirao_state_machine::{LogLevel, StateMachine};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Address, Epoch, LoanId, MoveKind, NativeMove, ServerId, Terms, WorkerMove};

use super::Standing;
use super::masters::{ROUND_FIRST, backoff};
use super::phases::{Owner, Place, Worker};
use super::session::{ANSWER, Stage};
use super::usage::Usage;

/// How long a worker may finish its jobs after its lease has ended, so that jobs that are almost done are not repeated.
const GRACE: Duration = Duration::from_secs(10);

/// How many loans of a foreign owner may follow each other closely before the worker pauses between them.
const HASTY_LOANS: u32 = 2;

/// Where a worker belongs and works, as seen from outside.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AssignmentView {
    /// The highest epoch that it has seen.
    pub epoch: Option<Epoch>,
    /// Its native owner, if known.
    pub owner: Option<ServerId>,
    /// The loan on which it is at its master.
    pub loan_id: Option<LoanId>,
    /// The master that it works for.
    pub at: Option<Address>,
}

/// Where a worker belongs, and where it is sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Assignment {
    /// The highest epoch that it has seen.
    pub(super) epoch: Option<Epoch>,
    /// Its native owner, if known.
    pub(super) owner: Option<ServerId>,
    /// The address of its owner.
    pub(super) home: Option<Address>,
    /// The address of the last master that was no borrower, and the id in its answers to heartbeats.
    named: Option<(Address, ServerId)>,
    /// How often in a row a foreign owner has lent it again soon, and until when that would be soon.
    haste: (u32, Time),
    /// Its current loan, or the one that it is moving for.
    pub(super) loan: Option<Loan>,
    /// A move that it starts when its jobs are done.
    pub(super) moving: Option<Moving>,
    /// The master to connect to next, before all others.
    pub(super) next: Option<Address>,
    /// It has left a borrower unasked, and still has to tell its foreign owner of the return.
    pub(super) reports_return: bool,
}

/// A loan, as the worker sees it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Loan {
    /// `None` if the owner is foreign.
    pub(super) id: Option<LoanId>,
    /// The length of each lease. `None` if the owner is foreign.
    lease: Option<Duration>,
    /// When the lease ends. [`Time::FAR`]: never.
    pub(super) until: Time,
    /// A stranger cannot extend the loan beyond this time.
    last: Time,
    /// The native owner considers the borrower a stranger, whatever it tells the worker.
    stranger: bool,
    /// The borrower's address.
    pub(super) at: Address,
    /// The worker still has to register there before it asks for work.
    pub(super) registers: bool,
    /// How much the borrower uses the worker. `None` if the borrower is native, and so releases it.
    usage: Option<Usage>,
    /// The owner is of generation 2026/1, and expects `notify_worker_returned`.
    needs_notice: bool,
}

/// A move that waits for the running jobs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Moving {
    target: Address,
    loan: Option<Loan>,
    /// When the jobs that still run are stopped.
    pub(super) until: Time,
}

impl Assignment {
    /// When the lease ends or a move is due.
    pub(super) fn deadline(&self) -> Time {
        let loan = self.loan.as_ref().filter(|_| self.moving.is_none());
        let loan =
            loan.map_or(Time::FAR, |loan| loan.until.min(loan.usage.as_ref().map_or(Time::FAR, |usage| usage.due)));
        loan.min(self.moving.as_ref().map_or(Time::FAR, |moving| moving.until))
    }

    /// The remaining lease. `None`: the worker has none that ends by itself.
    pub(super) fn rest_of_lease(&self, now: Time) -> Option<Duration> {
        self.loan.as_ref().filter(|loan| loan.until < Time::FAR).map(|loan| loan.until.since(now))
    }

    /// The owner that the worker names to the master at `address`. `None` at home.
    pub(super) fn owner_said_at(&self, address: &Address) -> Option<String> {
        let owner = || self.owner.as_ref().map(|owner| owner.as_str().to_owned());
        match &self.home {
            Some(home) if home == address => None,
            Some(home) => {
                // Borrowers look the owner up among their neighbours, which they know by this id.
                let named = self.named.as_ref().filter(|(at, _)| at == home).map(|(_, id)| id.to_string());
                owner().or(named).or_else(|| Some(home.to_string()))
            }
            None => owner(),
        }
    }

    pub(super) fn has_registered(&mut self) {
        if let Some(loan) = &mut self.loan {
            loan.registers = false;
        }
    }

    pub(super) fn usage(&mut self) -> Option<&mut Usage> {
        self.loan.as_mut()?.usage.as_mut()
    }

    /// The master is native, so it sends the worker home when it does not need it.
    pub(super) fn has_native_master(&mut self) {
        if let Some(loan) = &mut self.loan {
            loan.usage = None;
        }
    }

    /// The loan for which the worker is at `address`.
    pub(super) fn loan_at(&self, address: &Address) -> Option<LoanId> {
        self.loan.as_ref().filter(|loan| loan.at == *address).and_then(|loan| loan.id.clone())
    }

    /// Whether the worker was lent to the master at `address`, which is not its home.
    pub(super) fn is_lent_to(&self, address: &Address) -> bool {
        self.loan.as_ref().is_some_and(|loan| loan.at == *address) && self.home.as_ref() != Some(address)
    }

    /// Whether an owner of 2025/2 or 2026/1 has lent the worker to the master at `address`.
    pub(super) fn is_lent_by_stranger(&self, address: &Address) -> bool {
        self.is_lent_to(address) && self.owner.is_none() && self.loan_at(address).is_none()
    }

    /// Whether the master at `address` is a borrower that its owner considers a stranger.
    pub(super) fn is_lent_to_stranger(&self, address: &Address) -> bool {
        self.is_lent_to(address) && self.loan.as_ref().is_some_and(|loan| loan.stranger)
    }

    /// Whether the master at `address` is the worker's owner, or may become it. `master`: its id, if it is native.
    fn is_home(&self, address: &Address, master: Option<&ServerId>) -> bool {
        match &self.home {
            Some(home) => home == address,
            None => self.owner.is_none() || self.owner.as_ref() == master,
        }
    }

    /// Applies what the borrower says about the stay, in answer to a message sent at `said`. It can extend a lease by
    /// the longest stay at most. At a stranger, the whole stay is limited to that.
    fn goes_on(&mut self, terms: &Terms, said: Time) {
        let Some(loan) = &mut self.loan else { return };
        let Some(lease) = loan.lease.filter(|_| terms.loan_id.is_none() || terms.loan_id == loan.id) else { return };
        loan.until = match terms.lease {
            Some(rest) if terms.loan_id.is_some() => said + rest.min(longest_stay(lease)),
            // A stranger says nothing about leases, so any answer counts as a sign of life.
            _ if loan.stranger => said + lease,
            _ => return,
        };
        if loan.stranger {
            loan.until = loan.until.min(loan.last);
        }
    }
}

impl Worker {
    /// Why the worker is not at home. `None`: it is at home, or has no home yet.
    pub fn away_from_home(&self) -> Option<String> {
        let home = self.assignment.home.as_ref()?;
        match &self.place {
            Place::Tied(tie) if tie.address == *home && tie.joined => None,
            Place::Tied(tie) => Some(format!("it is with {}, but belongs to {home}", tie.address)),
            Place::Gone => None,
            Place::Nowhere { .. } | Place::Seeking => Some(format!("it has no master, but belongs to {home}")),
        }
    }

    /// Explains where the worker is: its state, master, owner, loan and remaining lease.
    pub fn why(&self, now: Time) -> String {
        let Standing { phase, master, running, reason } = self.state();
        let mut why = format!("{}: {reason}", phase.as_str());
        if let Some(master) = &master {
            why.push_str(&format!("; its master is {master}, for which it runs {running}"));
        }
        match (&self.assignment.owner, &self.assignment.home) {
            (_, Some(home)) if master.as_ref() == Some(home) => why.push_str("; it is at home there"),
            (Some(owner), Some(home)) => why.push_str(&format!("; it belongs to {owner}, at home at {home}")),
            (Some(owner), None) => why.push_str(&format!("; it belongs to {owner}")),
            (None, Some(home)) => why.push_str(&format!("; it is at home at {home}")),
            (None, None) => {}
        }
        if let Some(loan) = &self.assignment.loan {
            let id = loan.id.as_ref().map_or(String::new(), |id| format!(" {id}"));
            let rest = match (self.assignment.rest_of_lease(now), &loan.usage) {
                (Some(rest), _) => format!("{} s of its lease left", Seconds(rest)),
                (None, Some(usage)) => format!("until it has no steady work for {} s", Seconds(usage.patience)),
                (None, None) => "open-ended".to_owned(),
            };
            why.push_str(&format!("; lent to {} on loan{id}, {rest}", loan.at));
        }
        if let Some(moving) = &self.assignment.moving {
            why.push_str(&format!("; about to go to {}", moving.target));
        }
        why.extend(self.withheld.as_ref().map(|it| format!("; not lent: {}", it.reason)));
        why
    }

    /// Where the worker belongs and works, for tests of the rules of loans.
    pub fn assignment_view(&self) -> AssignmentView {
        let tie = self.tied();
        AssignmentView {
            epoch: self.assignment.epoch,
            owner: self.assignment.owner.clone(),
            loan_id: tie.and_then(|tie| self.assignment.loan_at(&tie.address)),
            at: tie.filter(|tie| tie.joined).map(|tie| tie.address.clone()),
        }
    }

    /// Whether the worker takes no new jobs, because it drains or is about to move.
    pub(super) fn takes_nothing(&self) -> bool {
        self.is_closed || self.is_ending() || self.draining.is_some() || self.assignment.moving.is_some()
    }

    /// Applies the terms from the native master `server_id`, in answer to a message sent at `said`.
    pub(super) fn bound(&mut self, server_id: &ServerId, terms: Option<Terms>, said: Time) {
        let Some(address) = self.tie().map(|tie| tie.address.clone()) else { return };
        // A master that names no owner lends no workers, so every worker there is its own.
        let terms = terms.unwrap_or_else(|| Terms {
            owner: server_id.clone(),
            owner_address: None,
            epoch: self.assignment.epoch.unwrap_or_default(),
            loan_id: None,
            lease: None,
        });
        let seen = self.assignment.epoch.unwrap_or_default();
        if terms.epoch < seen {
            // This master does not know the latest order yet.
            return;
        }
        if self.assignment.is_lent_to(&address) {
            return self.assignment.goes_on(&terms, said);
        }
        let itself = terms.owner == *server_id;
        let is_home = self.assignment.is_home(&address, Some(server_id))
            || (itself && self.assignment.owner == Some(terms.owner.clone()));
        let adopted = terms.epoch.generation > seen.generation;
        if !is_home && !adopted && self.assignment.owner.is_some() {
            // A master that hosts an orphan knows no more about its owner than the worker does.
            return;
        }
        self.assignment.epoch = Some(terms.epoch);
        if itself {
            // The owner has given a newer epoch since its order to leave, so that order is cancelled.
            if is_home && terms.epoch > seen && self.assignment.moving.take().is_some() {
                let text = format!(
                    "it stays with this master: a newer order, epoch {}, replaces the order to leave",
                    terms.epoch
                );
                self.out.log(LogLevel::Info, text.clone());
                self.out.decision(&self.me, text);
            }
            self.assignment.owner = Some(terms.owner);
            self.assignment.home = Some(address);
            self.assignment.loan = None;
            return;
        }
        self.assignment.owner = Some(terms.owner);
        if let Some(home) = terms.owner_address {
            self.assignment.home = Some(home);
        } else if self.assignment.home.as_ref() == Some(&address) {
            // The master here is not the worker's owner any more.
            self.assignment.home = None;
        }
    }

    /// The master at `address` is alive. If it is a stranger, this renews the lease, because strangers say nothing
    /// about leases.
    pub(super) fn renewed_by_life(&mut self, address: &Address, now: Time) {
        let stranger = matches!(&self.owner, Some(Owner::Foreign(at)) if at == address);
        if let Some(loan) = self.assignment.loan.as_mut().filter(|loan| stranger && loan.at == *address)
            && let Some(lease) = loan.lease
        {
            loan.until = (now + lease).min(loan.last);
        }
    }

    /// Handles an order from the master of the session.
    pub(super) fn moved(&mut self, order: WorkerMove, now: Time) {
        let Place::Tied(tie) = &self.place else { return };
        let here = tie.address.clone();
        let Some(native) = order.native.clone() else {
            let is_home = self.assignment.home.as_ref().is_none_or(|home| *home == here);
            return self.moved_by_stranger(&here, is_home, order, now);
        };
        let is_home = self.assignment.is_home(&here, self.native_owner());
        let seen = self.assignment.epoch.unwrap_or_default();
        let until = native.grace.map_or(Time::FAR, |grace| now + grace);
        if native.epoch < seen {
            let text = format!("an order with epoch {} is ignored: epoch {seen} was seen", native.epoch);
            return self.disobeys(text);
        }
        if order.kind == MoveKind::Return && !is_home {
            return self.let_go(&here, order.target, &native, until, now);
        }
        if native.epoch == seen {
            // A repeated order.
            return;
        }
        // Away from home, only an adoption can move the worker, and a borrower cannot report one.
        let adopted = native.loan_id.is_none() && native.epoch.generation > seen.generation;
        if !is_home && (!adopted || self.assignment.is_lent_to(&here)) {
            let text = format!(
                "REDIRECT from the master at {here}, epoch {}, is ignored: this worker belongs to another master and was not adopted",
                native.epoch
            );
            return self.disobeys(text);
        }
        self.assignment.epoch = Some(native.epoch);
        self.assignment.owner = Some(native.owner.clone());
        let stays = match order.kind {
            MoveKind::Return => order.target.as_ref().is_none_or(|target| *target == here),
            MoveKind::Redirect => self.native_owner().is_some_and(|id| order.target_id.as_ref() == Some(id)),
        };
        if stays {
            // The worker is already there. Either only its owner has changed, or it was about to leave and now stays.
            self.assignment.home = Some(here);
            self.assignment.loan = None;
            self.assignment.moving = None;
            let text = format!("it belongs to the master here now, epoch {}", native.epoch);
            self.out.log(LogLevel::Info, text.clone());
            self.out.decision(&self.me, text);
            return self.refresh(now);
        }
        let Some(target) = order.target else { return };
        if order.kind == MoveKind::Return {
            self.assignment.home = Some(target.clone());
            return self.begin_move(target, None, until, "it is sent home", now);
        }
        let loan = native.loan_id.map(|id| {
            let lease = native.lease.unwrap_or_default();
            let last = now + native.stay.unwrap_or_else(|| longest_stay(lease));
            let stranger = native.stay.is_some() || order.registers;
            let until = native.lease.map_or(last, |lease| now + lease);
            let lease = native.lease;
            let at = target.clone();
            let registers = order.registers;
            Loan { id: Some(id), lease, until, last, stranger, at, registers, usage: None, needs_notice: false }
        });
        let is_hosted = is_home && order.target_id.is_some_and(|host| host != native.owner);
        let (home, why) = match &loan {
            Some(_) => (here, "it is lent"),
            None if is_hosted => (here, "its master hands it over"),
            None => (target.clone(), "it has another owner"),
        };
        self.assignment.home = Some(home);
        self.begin_move(target, loan, until, why, now);
    }

    /// Handles a return that another master than the owner orders. Its epoch must not be lower than the highest that
    /// was seen, but it is not recorded: the borrower only passes on its owner's recall, and the welcome at home has a
    /// higher epoch.
    fn let_go(&mut self, here: &Address, target: Option<Address>, native: &NativeMove, until: Time, now: Time) {
        let loan = self.assignment.loan_at(here);
        if native.loan_id != loan {
            let named = |loan: &Option<LoanId>| loan.as_ref().map_or("no loan".to_owned(), |id| format!("loan {id}"));
            let told = named(&native.loan_id);
            let is = named(&loan);
            let text = format!(
                "RETURN from the master at {here} is ignored: it names {told}, but this worker is there on {is}"
            );
            return self.disobeys(text);
        }
        if let Some(moving) = &mut self.assignment.moving {
            // A repeated order, which may have an earlier deadline.
            moving.until = moving.until.min(until);
            return;
        }
        // The host of an orphan knows the current address of its owner. A borrower does not, so there the known address
        // comes first.
        let home = match self.assignment.is_lent_to(here) {
            true => self.assignment.home.clone().or(target),
            false => target.or(self.assignment.home.clone()),
        };
        let Some(home) = home else {
            return self.disobeys("it is sent home, but the order does not say where that is".to_owned());
        };
        self.assignment.home = Some(home.clone());
        self.begin_move(home, None, until, "it is sent home", now);
    }

    /// Handles an order from a foreign master that connected to this worker to give it. Returns false if the worker
    /// does not work for that master.
    pub fn called(&mut self, order: WorkerMove, now: Time) -> bool {
        let Place::Tied(tie) = &self.place else { return false };
        // Native masters give their orders on the session link, with an epoch.
        if order.native.is_some() || !tie.joined || self.native_owner().is_some() {
            return false;
        }
        self.moved(order, now);
        self.tick(now);
        true
    }

    /// Handles an order that the master at `address` gives on the link of the heartbeats. A foreign master may give any
    /// there, and a native owner may call its worker home from a stranger.
    pub fn ordered_by(&mut self, address: &Address, order: WorkerMove, now: Time) {
        let Some(here) = self.tied().map(|tie| &tie.address) else { return };
        let may = match &order.native {
            None => here == address && !self.is_native_owner(),
            Some(native) => {
                order.kind == MoveKind::Return
                    && self.assignment.is_lent_to_stranger(here)
                    && self.assignment.home.as_ref() == Some(address)
                    && self.assignment.owner.as_ref() == Some(&native.owner)
            }
        };
        if may {
            self.moved(order, now);
            self.tick(now);
        }
    }

    /// The master at `address` has this id in its answers to heartbeats.
    pub fn master_named(&mut self, address: &Address, id: &ServerId) {
        if self.tied().is_some_and(|tie| tie.address == *address) && !self.assignment.is_lent_to(address) {
            self.assignment.named = Some((address.clone(), id.clone()));
        }
    }

    /// Handles an order without an epoch, from a foreign master. It may send its own workers anywhere, and other
    /// workers only home.
    fn moved_by_stranger(&mut self, here: &Address, is_home: bool, order: WorkerMove, now: Time) {
        match (order.kind, order.target) {
            (MoveKind::Redirect, Some(target)) if is_home && target != *here => {
                self.assignment.home = Some(here.clone());
                let lease = None;
                let registers = order.registers;
                let until = Time::FAR;
                let last = Time::FAR;
                let stranger = false;
                let at = target.clone();
                let usage = None;
                let needs_notice = registers;
                let loan = Loan { id: None, lease, until, last, stranger, at, registers, usage, needs_notice };
                self.begin_move(target, Some(loan), Time::FAR, "its master lends it", now);
            }
            // Some borrowers give a worker back with REDIRECT. Wherever it points, they have stopped using the worker.
            (MoveKind::Redirect, _) if self.assignment.is_lent_to(here) => self.go_home(now),
            (MoveKind::Return, target) if !is_home => {
                if let Some(home) = self.assignment.home.clone().or(target) {
                    self.begin_move(home, None, Time::FAR, "it is sent home", now);
                }
            }
            (MoveKind::Redirect, _) => {
                let text = format!(
                    "REDIRECT from the master at {here} is ignored: this worker belongs to another master, or is there already"
                );
                self.disobeys(text);
            }
            (MoveKind::Return, _) => {
                self.disobeys(format!("RETURN from the master at {here} is ignored: this worker is at home there"));
            }
        }
    }

    /// Follows the order of an owner of generation 2026/2 to go to a borrower.
    pub(super) fn go_on_loan(&mut self, id: LoanId, at: Address, now: Time) {
        self.assignment.home = self.tied().map(|tie| tie.address.clone());
        let id = Some(id);
        let until = Time::FAR;
        let last = Time::FAR;
        let target = at.clone();
        let usage = None;
        let needs_notice = false;
        let loan = Loan { id, lease: None, until, last, stranger: true, at, registers: true, usage, needs_notice };
        self.begin_move(target, Some(loan), Time::FAR, "its master lends it", now);
    }

    /// Follows the order of a foreign borrower to go home.
    pub(super) fn go_home(&mut self, now: Time) {
        if let Some(home) = self.assignment.home.clone().filter(|_| self.assignment.moving.is_none()) {
            self.begin_move(home, None, Time::FAR, "it is sent home", now);
        }
    }

    /// Logs why an order is ignored, and records it for `WHY`.
    fn disobeys(&mut self, text: String) {
        self.out.log(LogLevel::Warn, text.clone());
        self.out.decision(&self.me, text);
    }

    /// Takes no new jobs, finishes the running ones, and then moves.
    pub(super) fn begin_move(&mut self, target: Address, loan: Option<Loan>, until: Time, why: &str, now: Time) {
        let running = self.jobs.running();
        let rest = if running > 0 { format!(", once its running jobs ({running}) are done") } else { String::new() };
        self.out.log(LogLevel::Info, format!("goes to {target}{rest}: {why}"));
        let text = format!("it goes to {target}{rest}: {why}");
        self.reason = text.clone();
        self.out.decision(&self.me, text);
        self.assignment.moving = Some(Moving { target, loan, until });
        if !self.jobs.is_idle() {
            self.refresh(now);
        }
    }

    /// Ends leases and starts moves that are due. Returns whether there was one.
    pub(super) fn tick_assignment(&mut self, now: Time) -> bool {
        if self.draining.is_some() {
            return false;
        }
        self.leave_borrower(now);
        if let Some(moving) = &self.assignment.moving {
            if self.jobs.is_idle() || moving.until <= now {
                self.go(now);
                return true;
            }
            return false;
        }
        let Some(loan) = self.assignment.loan.as_ref().filter(|loan| loan.until <= now) else {
            return self.leave_if_idle(now);
        };
        let lease = Seconds(loan.lease.unwrap_or_default());
        let at_borrower = matches!(&self.place, Place::Tied(tie) if tie.address == loan.at);
        let Some(home) = self.assignment.home.clone() else {
            self.assignment.loan = None;
            return true;
        };
        if at_borrower {
            let why = format!("its lease of {lease} s is over and was not renewed");
            if let Some(loan) = &mut self.assignment.loan {
                loan.until = Time::FAR;
            }
            self.begin_move(home, None, now + GRACE, &why, now);
        } else {
            let text = format!("it goes home to {home}: its lease of {lease} s ended before {} accepted it", loan.at);
            self.assignment.loan = None;
            self.assignment.next = Some(home);
            self.out.decision(&self.me, text);
        }
        true
    }

    /// Goes home if a foreign borrower has had no steady work for long. Returns whether it was time to check that.
    fn leave_if_idle(&mut self, now: Time) -> bool {
        let Some(Loan { usage: Some(usage), at, needs_notice, .. }) = &self.assignment.loan else { return false };
        if now < usage.due {
            return false;
        }
        // The answer may be a task, which would be lost.
        let has_asked = matches!(self.session(), Some((_, Stage::Asked { .. } | Stage::Requested { .. })));
        let is_free =
            self.tied().is_some_and(|tie| tie.address == *at && tie.pushed.is_empty() && !(has_asked && tie.declines));
        // A master that pushes may never acknowledge the last result.
        let has_reported = matches!(self.session(), Some((_, Stage::Reported { .. })));
        let is_done = self.jobs.is_idle() || (has_reported && self.jobs.running() == 0);
        if is_free
            && is_done
            && !usage.is_between_tasks(now)
            && let Some(home) = self.assignment.home.clone()
        {
            let why = format!("{at} has had no steady work for it for {} s", Seconds(usage.patience));
            self.assignment.reports_return = *needs_notice;
            self.begin_move(home, None, now, &why, now);
        } else if let Some(usage) = self.assignment.usage() {
            usage.postpone(now);
        }
        true
    }

    /// Begins the loan of a move, or ends the current one if the move leads home.
    fn take_up(&mut self, mut loan: Option<Loan>, now: Time) {
        if let Some(loan) = loan.as_mut().filter(|loan| loan.stranger || loan.id.is_none()) {
            loan.usage = Some(Usage::new(loan.lease, now));
        }
        self.assignment.loan = loan;
    }

    /// Leaves the current master, and connects to the target of the move.
    fn go(&mut self, now: Time) {
        let Some(Moving { target, loan, .. }) = self.assignment.moving.take() else { return };
        self.take_up(loan, now);
        self.say_goodbye(Place::Nowhere { due: now }, format!("goes to {target}"));
        if self.assignment.is_lent_by_stranger(&target) {
            // An owner may repeat its order each time that the worker comes back from a borrower that does not take it.
            let (before, soon) = self.assignment.haste;
            let count = if now < soon { before.saturating_add(1) } else { 0 };
            let pause =
                count.checked_sub(HASTY_LOANS).map_or(Duration::ZERO, |more| backoff(ROUND_FIRST, more, &mut self.rng));
            self.assignment.haste = (count, now + pause + ANSWER);
            if !pause.is_zero() {
                self.assignment.next = Some(target);
                self.place = Place::Nowhere { due: now + pause };
                return;
            }
        }
        self.choose(target, None, now);
    }

    /// Decides where to go after a master was given up. If it was the borrower, the loan is over. A move that waited
    /// for jobs starts now.
    pub(super) fn lost_master(&mut self, address: &Address, now: Time) {
        if let Some(moving) = self.assignment.moving.take() {
            self.take_up(moving.loan, now);
            self.assignment.next = Some(moving.target);
            return;
        }
        let away = self.assignment.home.as_ref().is_some_and(|home| home != address);
        if away && self.assignment.loan.take().is_some() {
            self.assignment.next = self.assignment.home.clone();
            self.out.decision(&self.me, format!("it goes home: its borrower at {address} is lost"));
        }
    }
}
