//! Tracks which master a worker belongs to (its *owner* or home master) and which it currently works for, along with
//! its loan and the highest epoch it has seen.
//!
//! A worker's *epoch* is a version number that rises as the worker is moved between masters, so that stale messages can
//! be recognised. A *welcome* is a native master's answer to a native worker's ALIVE.
//!
//! ```text
//!   home ── owner's REDIRECT with a higher epoch ──> moving ──> at the borrower, on a lease ───┐
//!    ^                                               (running jobs finish first)               │
//!    └──────── RETURN, lease expired, or borrower unreachable ─────────────────────────────────┘
//!
//!   owner lost:     try the configured masters, then the failover list. The worker is an orphan there until adopted
//!   owner drained:  a REDIRECT without a loan names another master, which hosts the worker until it is sent home
//! ```
//!
//! - A move command is valid only if its epoch is higher than any the worker has seen.
//! - A borrower may always send the worker home. Running jobs are finished, or stopped after a grace period.
//! - The worker enforces its own lease. It measures the lease from when it *sent* its request, so it stops before its
//!   owner expects it to.
//! - A worker returns home if a third-party borrower leaves it without steady work for too long, because many such
//!   borrowers never release workers.
//!
//! Which messages a worker trusts depends on where it is:
//!
//! - **At home, or without an owner**, it obeys every move command with a higher epoch, and accepts the owner, home
//!   address and epoch in a welcome.
//! - **At a borrower**, it only obeys a RETURN that names its loan and whose epoch is at least that of the command that
//!   sent it there. It then connects to the home address it already knows. Any move command from a third-party borrower
//!   sends it home. It accepts the borrower's remaining lease, up to its owner's limit.
//! - **As an orphan at another master**, it obeys a RETURN without a loan, and a REDIRECT of a higher generation, which
//!   means that it was adopted. It accepts a new owner only with a higher generation, and a new address for its owner
//!   only from the owner itself.
//!
//! As a result, only the owner can raise the epoch's counter, and only the owner or the group's ledger can change the
//! owner; a borrower cannot report such a change. A worker that is adopted while lent finds out after its lease ends,
//! at home or as an orphan.

use std::time::Duration;

use mutirao_loans::whole::third_party_loan_limit;
use mutirao_state_machine::{LogLevel, StateMachine};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Address, Epoch, LoanId, MoveKind, NativeMove, ServerId, Terms, WorkerMove};

use super::WorkerStateView;
use super::masters::{FIRST_ROUND_DELAY, backoff};
use super::phases::{AssigningMaster, AttachState, WorkerMachine};
use super::session::{ANSWER_TIMEOUT, SessionStage};
use super::usage::BorrowerUsage;

/// How long running jobs may continue after the lease expires, so that nearly finished ones need not be rerun.
const LEASE_GRACE: Duration = Duration::from_secs(10);

/// How many loans a third-party owner may make in quick succession before the worker starts to back off.
const MAX_RAPID_LOANS: u32 = 2;

/// A snapshot of a worker's owner, epoch, loan and current master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OwnershipView {
    /// The highest epoch that the worker has seen.
    pub epoch: Option<Epoch>,
    /// The worker's native owner, if known.
    pub owner: Option<ServerId>,
    /// The loan under which the worker is at its current master.
    pub loan_id: Option<LoanId>,
    /// The master that the worker currently serves.
    pub at: Option<Address>,
}

/// A worker's owner, current loan and pending move.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct WorkerOwnership {
    /// The highest epoch that the worker has seen.
    pub(super) epoch: Option<Epoch>,
    /// The worker's native owner, if known.
    pub(super) owner: Option<ServerId>,
    /// The owner's address.
    pub(super) home: Option<Address>,
    /// The address of the last master that was not a borrower, and the server id that it gave in its heartbeat answers.
    heartbeat_id: Option<(Address, ServerId)>,
    /// The number of times in quick succession that a third-party owner has lent this worker, and the time until which
    /// another loan would extend that series.
    rapid_loans: (u32, Time),
    /// The current loan, or the one that the worker is moving for.
    pub(super) loan: Option<CurrentLoan>,
    /// A move that starts when the running jobs are done.
    pub(super) moving: Option<DeferredMove>,
    /// The master to connect to next, before all others.
    pub(super) next: Option<Address>,
    /// Whether the worker has left a borrower on its own, and must still report the return to its third-party owner.
    pub(super) reports_return: bool,
}

/// A loan, as the worker sees it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct CurrentLoan {
    /// `None` if the owner is third-party.
    pub(super) id: Option<LoanId>,
    /// The length of each lease. `None` if the owner is third-party.
    lease: Option<Duration>,
    /// When the lease expires, or [`Time::FAR`] if it never does.
    pub(super) lease_end: Time,
    /// A third-party master cannot extend the loan beyond this time.
    hard_limit: Time,
    /// Whether the native owner has marked the borrower as third-party. This overrides whatever the borrower claims.
    is_third_party: bool,
    /// The borrower's address.
    pub(super) borrower: Address,
    /// Whether the worker must still register with the borrower before it asks for work.
    pub(super) registers: bool,
    /// Tracks whether the borrower keeps the worker busy. `None` for a native borrower, which releases idle workers
    /// itself.
    usage: Option<BorrowerUsage>,
    /// Whether the owner uses generation 2026/1, and so expects `notify_worker_returned`.
    needs_notice: bool,
}

impl CurrentLoan {
    /// A loan from a third-party owner, which sets no time limit.
    fn open_ended(borrower: Address, registers: bool) -> CurrentLoan {
        CurrentLoan {
            id: None,
            lease: None,
            lease_end: Time::FAR,
            hard_limit: Time::FAR,
            is_third_party: false,
            borrower,
            registers,
            usage: None,
            needs_notice: false,
        }
    }
}

/// A move that is deferred until the running jobs finish.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct DeferredMove {
    target: Address,
    loan: Option<CurrentLoan>,
    /// The deadline at which any remaining jobs are stopped.
    pub(super) until: Time,
}

impl WorkerOwnership {
    /// When the lease ends or a move is due.
    pub(super) fn deadline(&self) -> Time {
        let loan = self.loan.as_ref().filter(|_| self.moving.is_none());
        let loan =
            loan.map_or(Time::FAR, |loan| loan.lease_end.min(loan.usage.as_ref().map_or(Time::FAR, |usage| usage.due)));
        loan.min(self.moving.as_ref().map_or(Time::FAR, |moving| moving.until))
    }

    /// The time left on the lease, or `None` if there is no lease that expires.
    pub(super) fn lease_left(&self, now: Time) -> Option<Duration> {
        self.loan.as_ref().filter(|loan| loan.lease_end < Time::FAR).map(|loan| loan.lease_end.since(now))
    }

    /// The name by which the worker identifies its owner to the master at `address`. `None` if that master is the home
    /// master.
    pub(super) fn owner_reported_to(&self, address: &Address) -> Option<String> {
        let owner = || self.owner.as_ref().map(|owner| owner.as_str().to_owned());
        match &self.home {
            Some(home) if home == address => None,
            Some(home) => {
                // Prefer the id from the owner's heartbeats, because borrowers look up their peers by that id.
                let named = self.heartbeat_id.as_ref().filter(|(at, _)| at == home).map(|(_, id)| id.to_string());
                owner().or(named).or_else(|| Some(home.to_string()))
            }
            None => owner(),
        }
    }

    pub(super) fn mark_registered(&mut self) {
        if let Some(loan) = &mut self.loan {
            loan.registers = false;
        }
    }

    pub(super) fn usage(&mut self) -> Option<&mut BorrowerUsage> {
        self.loan.as_mut()?.usage.as_mut()
    }

    /// Stops tracking usage, because a native master sends the worker home when it is no longer needed.
    pub(super) fn mark_native_master(&mut self) {
        if let Some(loan) = &mut self.loan {
            loan.usage = None;
        }
    }

    /// The id of the worker's loan to the master at `address`.
    pub(super) fn loan_at(&self, address: &Address) -> Option<LoanId> {
        self.loan.as_ref().filter(|loan| loan.borrower == *address).and_then(|loan| loan.id.clone())
    }

    /// Whether the worker was lent to the master at `address`, which is not its home.
    pub(super) fn is_lent_to(&self, address: &Address) -> bool {
        self.loan.as_ref().is_some_and(|loan| loan.borrower == *address) && self.home.as_ref() != Some(address)
    }

    /// Whether an owner that uses protocol 2025/2 or 2026/1 has lent the worker to the master at `address`.
    pub(super) fn is_lent_by_third_party(&self, address: &Address) -> bool {
        self.is_lent_to(address) && self.owner.is_none() && self.loan_at(address).is_none()
    }

    /// Whether the master at `address` is a borrower that the worker's owner has marked as third-party.
    pub(super) fn is_lent_to_third_party(&self, address: &Address) -> bool {
        self.is_lent_to(address) && self.loan.as_ref().is_some_and(|loan| loan.is_third_party)
    }

    /// Whether the master at `address` is, or may become, the worker's owner. `master` is its id, if it is native.
    fn is_home(&self, address: &Address, master: Option<&ServerId>) -> bool {
        match &self.home {
            Some(home) => home == address,
            None => self.owner.is_none() || self.owner.as_ref() == master,
        }
    }

    /// Updates the lease from `terms`, the borrower's answer to a message sent at `sent_at`. One answer extends the
    /// lease by at most `third_party_loan_limit`. At a third-party borrower, the loan's total length has the same
    /// limit.
    fn extend_lease(&mut self, terms: &Terms, sent_at: Time) {
        let Some(loan) = &mut self.loan else { return };
        let Some(lease) = loan.lease.filter(|_| terms.loan_id.is_none() || terms.loan_id == loan.id) else { return };
        loan.lease_end = match terms.lease {
            Some(rest) if terms.loan_id.is_some() => sent_at + rest.min(third_party_loan_limit(lease)),
            // A third-party master says nothing about leases, so any answer counts as a sign of life.
            _ if loan.is_third_party => sent_at + lease,
            _ => return,
        };
        if loan.is_third_party {
            loan.lease_end = loan.lease_end.min(loan.hard_limit);
        }
    }
}

impl WorkerMachine {
    /// Describes where the worker is while it is away from its home master. `None` if it is at home or has no home yet.
    pub fn away_from_home(&self) -> Option<String> {
        let home = self.ownership.home.as_ref()?;
        match &self.attachment {
            AttachState::Attached(session) if session.address == *home && session.joined => None,
            AttachState::Attached(session) => {
                Some(format!("the worker is connected to {}, but belongs to {home}", session.address))
            }
            AttachState::Gone => None,
            AttachState::Detached { .. } | AttachState::Discovering => {
                Some(format!("the worker is not connected to its master at {home}"))
            }
        }
    }

    /// Explains where the worker is: its state, master, owner, loan and remaining lease.
    pub fn why(&self, now: Time) -> String {
        let WorkerStateView { phase, master, running, reason } = self.state();
        let mut why = format!("{}: {reason}", phase.as_str());
        if let Some(master) = &master {
            why.push_str(&format!("; its master is {master} (running jobs: {running})"));
        }
        match (&self.ownership.owner, &self.ownership.home) {
            (_, Some(home)) if master.as_ref() == Some(home) => why.push_str("; that is its own master"),
            (Some(owner), Some(home)) => why.push_str(&format!("; it belongs to {owner} at {home}")),
            (Some(owner), None) => why.push_str(&format!("; it belongs to {owner}")),
            (None, Some(home)) => why.push_str(&format!("; its own master is at {home}")),
            (None, None) => {}
        }
        if let Some(loan) = &self.ownership.loan {
            let id = loan.id.as_ref().map_or(String::new(), |id| format!(" {id}"));
            let rest = match (self.ownership.lease_left(now), &loan.usage) {
                (Some(rest), _) => format!("{} s of its lease left", Seconds(rest)),
                (None, Some(usage)) => format!("until it has no steady work for {} s", Seconds(usage.idle_timeout)),
                (None, None) => "open-ended".to_owned(),
            };
            why.push_str(&format!("; lent to {} on loan{id}, {rest}", loan.borrower));
        }
        if let Some(moving) = &self.ownership.moving {
            why.push_str(&format!("; about to move to {}", moving.target));
        }
        why.extend(self.lending_block.as_ref().map(|it| format!("; not lent: {}", it.reason)));
        why
    }

    /// A snapshot of the ownership state, for tests of the loan rules.
    pub fn ownership_view(&self) -> OwnershipView {
        let session = self.session();
        OwnershipView {
            epoch: self.ownership.epoch,
            owner: self.ownership.owner.clone(),
            loan_id: session.and_then(|session| self.ownership.loan_at(&session.address)),
            at: session.filter(|session| session.joined).map(|session| session.address.clone()),
        }
    }

    /// Whether the worker refuses new jobs, because it is closed, about to exit, draining or about to move.
    pub(super) fn refuses_jobs(&self) -> bool {
        let is_leaving = self.is_ending() || self.draining.is_some() || self.ownership.moving.is_some();
        self.is_closed || is_leaving || self.has_other_protocol()
    }

    /// Whether the master has another protocol number. It then gets the results that it waits for, but no slots.
    pub(super) fn has_other_protocol(&self) -> bool {
        self.session().is_some_and(|session| session.protocol.is_other())
    }

    /// Applies the owner, epoch and lease (`terms`) that the native master `server_id` stated in its answer to a
    /// message sent at `sent_at`.
    pub(super) fn apply_terms(&mut self, server_id: &ServerId, terms: Option<Terms>, sent_at: Time) {
        let Some(address) = self.session_mut().map(|session| session.address.clone()) else { return };
        // A master that sends no terms does not support loans, so it owns all its workers.
        let terms = terms.unwrap_or_else(|| Terms {
            owner: server_id.clone(),
            owner_address: None,
            epoch: self.ownership.epoch.unwrap_or_default(),
            loan_id: None,
            lease: None,
        });
        let seen = self.ownership.epoch.unwrap_or_default();
        if terms.epoch < seen {
            // Ignore stale terms: the master has not seen the latest epoch yet.
            return;
        }
        if self.ownership.is_lent_to(&address) {
            return self.ownership.extend_lease(&terms, sent_at);
        }
        let master_is_owner = terms.owner == *server_id;
        let is_home = self.ownership.is_home(&address, Some(server_id))
            || (master_is_owner && self.ownership.owner == Some(terms.owner.clone()));
        let adopted = terms.epoch.generation > seen.generation;
        if !is_home && !adopted && self.ownership.owner.is_some() {
            // A master that hosts an orphan knows no more about the orphan's owner than the worker does, so ignore its
            // terms.
            return;
        }
        self.ownership.epoch = Some(terms.epoch);
        if master_is_owner {
            // A newer epoch from the owner cancels its earlier command to leave.
            if is_home && terms.epoch > seen && self.ownership.moving.take().is_some() {
                let text = format!(
                    "staying with this master: a newer request (epoch {}) cancelled the move to another master",
                    terms.epoch
                );
                self.out.log(LogLevel::Info, text.clone());
                self.out.decision(&self.server_id, text);
            }
            self.ownership.owner = Some(terms.owner);
            self.ownership.home = Some(address);
            self.ownership.loan = None;
            return;
        }
        self.ownership.owner = Some(terms.owner);
        if let Some(home) = terms.owner_address {
            self.ownership.home = Some(home);
        } else if self.ownership.home.as_ref() == Some(&address) {
            // The current master is no longer the worker's owner.
            self.ownership.home = None;
        }
    }

    /// Renews the lease when a message arrives from a third-party master at `address`, because such masters never renew
    /// leases explicitly.
    pub(super) fn renew_on_activity(&mut self, address: &Address, now: Time) {
        let is_third_party = matches!(&self.job_owner, Some(AssigningMaster::ThirdParty(at)) if at == address);
        if let Some(loan) = self.ownership.loan.as_mut().filter(|loan| is_third_party && loan.borrower == *address)
            && let Some(lease) = loan.lease
        {
            loan.lease_end = (now + lease).min(loan.hard_limit);
        }
    }

    /// Handles a move command from the current master.
    pub(super) fn on_move_command(&mut self, order: WorkerMove, now: Time) {
        let AttachState::Attached(session) = &self.attachment else { return };
        let here = session.address.clone();
        let Some(native) = order.native.clone() else {
            let is_home = self.ownership.home.as_ref().is_none_or(|home| *home == here);
            return self.on_third_party_command(&here, is_home, order, now);
        };
        let is_home = self.ownership.is_home(&here, self.native_owner());
        let seen = self.ownership.epoch.unwrap_or_default();
        let lease_end = native.grace.map_or(Time::FAR, |grace| now + grace);
        if native.epoch < seen {
            let text = format!(
                "ignored an outdated request to move to another master (epoch {}, latest {seen})",
                native.epoch
            );
            return self.log_ignored_command(text);
        }
        if order.kind == MoveKind::Return && !is_home {
            return self.on_return_command(&here, order.target, &native, lease_end, now);
        }
        if native.epoch == seen {
            // Ignore a duplicate command.
            return;
        }
        // Away from home, obey a REDIRECT only if it shows that another master has adopted the worker. Never trust a
        // borrower to report an adoption.
        let adopted = native.loan_id.is_none() && native.epoch.generation > seen.generation;
        if !is_home && (!adopted || self.ownership.is_lent_to(&here)) {
            let text = format!(
                "REDIRECT from the master at {here}, epoch {}, is ignored: this worker belongs to another master, \
                 and only that one may move it",
                native.epoch
            );
            return self.log_ignored_command(text);
        }
        self.ownership.epoch = Some(native.epoch);
        self.ownership.owner = Some(native.owner.clone());
        let stays = match order.kind {
            MoveKind::Return => order.target.as_ref().is_none_or(|target| *target == here),
            MoveKind::Redirect => self.native_owner().is_some_and(|id| order.target_id.as_ref() == Some(id)),
        };
        if stays {
            // The worker is already at the target. Either only its owner has changed, or a pending move is cancelled.
            self.ownership.home = Some(here);
            self.ownership.loan = None;
            self.ownership.moving = None;
            let text =
                format!("this worker now belongs to the master that it is connected to (epoch {})", native.epoch);
            self.out.log(LogLevel::Info, text.clone());
            self.out.decision(&self.server_id, text);
            return self.refresh(now);
        }
        let Some(target) = order.target else { return };
        if order.kind == MoveKind::Return {
            self.ownership.home = Some(target.clone());
            return self.begin_move(target, None, lease_end, "returned to its own master", now);
        }
        let loan = native.loan_id.map(|id| {
            let lease = native.lease.unwrap_or_default();
            let hard_limit = now + native.stay.unwrap_or_else(|| third_party_loan_limit(lease));
            CurrentLoan {
                id: Some(id),
                lease: native.lease,
                lease_end: native.lease.map_or(hard_limit, |lease| now + lease),
                hard_limit,
                is_third_party: native.stay.is_some() || order.registers,
                borrower: target.clone(),
                registers: order.registers,
                usage: None,
                needs_notice: false,
            }
        });
        let is_hosted = is_home && order.target_id.is_some_and(|host| host != native.owner);
        let (home, why) = match &loan {
            Some(_) => (here, "lent by its master"),
            None if is_hosted => (here, "handed over by its master"),
            None => (target.clone(), "assigned to another master"),
        };
        self.ownership.home = Some(home);
        self.begin_move(target, loan, lease_end, why, now);
    }

    /// Handles a RETURN from a master other than the owner. Its epoch must be at least the highest seen, but is not
    /// recorded: the borrower only relays the owner's recall, and the owner's welcome will carry a higher epoch.
    fn on_return_command(
        &mut self,
        here: &Address,
        target: Option<Address>,
        native: &NativeMove,
        until: Time,
        now: Time,
    ) {
        let loan = self.ownership.loan_at(here);
        if native.loan_id != loan {
            let named = |loan: &Option<LoanId>| loan.as_ref().map_or("no loan".to_owned(), |id| format!("loan {id}"));
            let ordered_loan = named(&native.loan_id);
            let actual = named(&loan);
            let text = format!(
                "RETURN from the master at {here} is ignored: the request names {ordered_loan}, but this worker has {actual}"
            );
            return self.log_ignored_command(text);
        }
        if let Some(moving) = &mut self.ownership.moving {
            // A duplicate command, which may have an earlier deadline.
            moving.until = moving.until.min(until);
            return;
        }
        // A master that hosts an orphaned worker knows the owner's current address, so prefer the address in its
        // command. A borrower does not, so a lent worker prefers the address it already has.
        let home = match self.ownership.is_lent_to(here) {
            true => self.ownership.home.clone().or(target),
            false => target.or(self.ownership.home.clone()),
        };
        let Some(home) = home else {
            return self.log_ignored_command(
                "ignored a request to return: the address of this worker's own master is unknown".to_owned(),
            );
        };
        self.ownership.home = Some(home.clone());
        self.begin_move(home, None, until, "returned to its own master", now);
    }

    /// Handles a move command from a third-party master that connected to this worker to send it. Returns false if that
    /// is not the worker's current master.
    pub fn on_inbound_command(&mut self, order: WorkerMove, now: Time) -> bool {
        let AttachState::Attached(session) = &self.attachment else { return false };
        // Native masters send move commands on the session link, with an epoch.
        if order.native.is_some() || !session.joined || self.native_owner().is_some() {
            return false;
        }
        self.on_move_command(order, now);
        self.tick(now);
        true
    }

    /// Handles a move command received on the heartbeat link to the master at `address`. A third-party master may send
    /// any command there, and a native owner may recall its worker from a third-party borrower.
    pub fn on_heartbeat_link_command(&mut self, address: &Address, order: WorkerMove, now: Time) {
        let Some(here) = self.session().map(|session| &session.address) else { return };
        let is_allowed = match &order.native {
            None => here == address && !self.is_native_owner(),
            Some(native) => {
                order.kind == MoveKind::Return
                    && self.ownership.is_lent_to_third_party(here)
                    && self.ownership.home.as_ref() == Some(address)
                    && self.ownership.owner.as_ref() == Some(&native.owner)
            }
        };
        if is_allowed {
            self.on_move_command(order, now);
            self.tick(now);
        }
    }

    /// Records the id that the master at `address` gives in its heartbeat answers.
    pub fn set_master_id(&mut self, address: &Address, id: &ServerId) {
        if self.session().is_some_and(|session| session.address == *address) && !self.ownership.is_lent_to(address) {
            self.ownership.heartbeat_id = Some((address.clone(), id.clone()));
        }
    }

    /// Handles a third-party master's move command, which has no epoch. Such a master may send its own workers
    /// anywhere, and other workers only home.
    fn on_third_party_command(&mut self, here: &Address, is_home: bool, order: WorkerMove, now: Time) {
        match (order.kind, order.target) {
            (MoveKind::Redirect, Some(target)) if is_home && target != *here => {
                self.ownership.home = Some(here.clone());
                let loan = CurrentLoan {
                    needs_notice: order.registers,
                    ..CurrentLoan::open_ended(target.clone(), order.registers)
                };
                self.begin_move(target, Some(loan), Time::FAR, "lent by its master", now);
            }
            // Some borrowers return a worker with REDIRECT. Whatever its target, they have stopped using the worker.
            (MoveKind::Redirect, _) if self.ownership.is_lent_to(here) => self.go_home(now),
            (MoveKind::Return, target) if !is_home => {
                if let Some(home) = self.ownership.home.clone().or(target) {
                    self.begin_move(home, None, Time::FAR, "returned to its own master", now);
                }
            }
            (MoveKind::Redirect, _) => {
                let text = format!(
                    "REDIRECT from the master at {here} is ignored: this worker belongs to another master, or is already at the destination"
                );
                self.log_ignored_command(text);
            }
            (MoveKind::Return, _) => {
                self.log_ignored_command(format!(
                    "RETURN from the master at {here} is ignored: this worker is already with its own master"
                ));
            }
        }
    }

    /// Starts moving to a borrower, as directed by an owner that uses generation 2026/2.
    pub(super) fn begin_course_loan(&mut self, id: LoanId, borrower: Address, now: Time) {
        self.ownership.home = self.session().map(|session| session.address.clone());
        let loan =
            CurrentLoan { id: Some(id), is_third_party: true, ..CurrentLoan::open_ended(borrower.clone(), true) };
        self.begin_move(borrower, Some(loan), Time::FAR, "lent by its master", now);
    }

    /// Starts moving home, as directed by a third-party borrower.
    pub(super) fn go_home(&mut self, now: Time) {
        if let Some(home) = self.ownership.home.clone().filter(|_| self.ownership.moving.is_none()) {
            self.begin_move(home, None, Time::FAR, "returned to its own master", now);
        }
    }

    /// Logs why a move command is ignored, and records the reason for `WHY`.
    fn log_ignored_command(&mut self, text: String) {
        self.out.log(LogLevel::Warn, text.clone());
        self.out.decision(&self.server_id, text);
    }

    /// Starts a move: the worker stops accepting jobs, and leaves once the running ones finish.
    pub(super) fn begin_move(&mut self, target: Address, loan: Option<CurrentLoan>, until: Time, why: &str, now: Time) {
        let running = self.jobs.running();
        let rest = if running > 0 { format!(", once its running jobs ({running}) are done") } else { String::new() };
        self.out.log(LogLevel::Info, format!("moving to {target}{rest}: {why}"));
        let text = format!("moving to {target}{rest}: {why}");
        self.reason = text.clone();
        self.out.decision(&self.server_id, text);
        self.ownership.moving = Some(DeferredMove { target, loan, until });
        if !self.jobs.is_idle() {
            self.refresh(now);
        }
    }

    /// Handles an expired lease or a due move. Returns whether anything was due.
    pub(super) fn tick_ownership(&mut self, now: Time) -> bool {
        if self.draining.is_some() {
            return false;
        }
        self.leave_borrower(now);
        if let Some(moving) = &self.ownership.moving {
            if self.jobs.is_idle() || moving.until <= now {
                self.complete_move(now);
                return true;
            }
            return false;
        }
        let Some(loan) = self.ownership.loan.as_ref().filter(|loan| loan.lease_end <= now) else {
            return self.leave_if_idle(now);
        };
        let at_borrower =
            matches!(&self.attachment, AttachState::Attached(session) if session.address == loan.borrower);
        let Some(home) = self.ownership.home.clone() else {
            self.ownership.loan = None;
            return true;
        };
        if at_borrower {
            if let Some(loan) = &mut self.ownership.loan {
                loan.lease_end = Time::FAR;
            }
            // The reason names no length, because the borrower's answers may have shortened or extended the lease.
            self.begin_move(home, None, now + LEASE_GRACE, "its lease expired and was not renewed", now);
        } else {
            let lease = Seconds(loan.lease.unwrap_or_default());
            let text = format!(
                "returning to {home}: the lease of {lease} s expired before {} accepted this worker",
                loan.borrower
            );
            self.ownership.loan = None;
            self.ownership.next = Some(home);
            self.out.decision(&self.server_id, text);
        }
        true
    }

    /// Returns home if a third-party borrower has provided no steady work for too long. Returns whether the check was
    /// due.
    fn leave_if_idle(&mut self, now: Time) -> bool {
        let Some(CurrentLoan { usage: Some(usage), borrower, needs_notice, .. }) = &self.ownership.loan else {
            return false;
        };
        if now < usage.due {
            return false;
        }
        // Do not leave while a request is in flight, because its answer may be a task that would be lost.
        let has_asked =
            matches!(self.session_link(), Some((_, SessionStage::AliveSent { .. } | SessionStage::Requested { .. })));
        let is_free = self.session().is_some_and(|session| {
            session.address == *borrower && session.pushed.is_empty() && !(has_asked && session.sends_no_task)
        });
        // A master that pushes tasks may never acknowledge the last result.
        let has_reported = matches!(self.session_link(), Some((_, SessionStage::Reported { .. })));
        let is_done = self.jobs.is_idle() || (has_reported && self.jobs.running() == 0);
        if is_free
            && is_done
            && !usage.is_between_tasks(now)
            && let Some(home) = self.ownership.home.clone()
        {
            let why = format!("{borrower} had no steady work for this worker for {} s", Seconds(usage.idle_timeout));
            self.ownership.reports_return = *needs_notice;
            self.begin_move(home, None, now, &why, now);
        } else if let Some(usage) = self.ownership.usage() {
            usage.postpone(now);
        }
        true
    }

    /// Sets the loan that a move starts, or clears the current one if the move leads home.
    fn set_loan(&mut self, mut loan: Option<CurrentLoan>, now: Time) {
        if let Some(loan) = loan.as_mut().filter(|loan| loan.is_third_party || loan.id.is_none()) {
            loan.usage = Some(BorrowerUsage::new(loan.lease, now));
        }
        self.ownership.loan = loan;
    }

    /// Leaves the current master, and connects to the target of the move.
    fn complete_move(&mut self, now: Time) {
        let Some(DeferredMove { target, loan, .. }) = self.ownership.moving.take() else { return };
        self.set_loan(loan, now);
        self.leave_master(AttachState::Detached { due: now }, format!("moving to {target}"));
        if self.ownership.is_lent_by_third_party(&target) {
            // Back off, because the owner may redirect the worker again each time it returns from a borrower that
            // rejects it.
            let (before, soon) = self.ownership.rapid_loans;
            let count = if now < soon { before.saturating_add(1) } else { 0 };
            let delay = count
                .checked_sub(MAX_RAPID_LOANS)
                .map_or(Duration::ZERO, |more| backoff(FIRST_ROUND_DELAY, more, &mut self.rng));
            self.ownership.rapid_loans = (count, now + delay + ANSWER_TIMEOUT);
            if !delay.is_zero() {
                self.ownership.next = Some(target);
                self.attachment = AttachState::Detached { due: now + delay };
                return;
            }
        }
        self.attach(target, None, now);
    }

    /// Chooses the next master after the current one is lost. A deferred move starts immediately; otherwise, losing the
    /// borrower ends the loan.
    pub(super) fn on_master_lost(&mut self, address: &Address, now: Time) {
        if let Some(moving) = self.ownership.moving.take() {
            self.set_loan(moving.loan, now);
            self.ownership.next = Some(moving.target);
            return;
        }
        let away = self.ownership.home.as_ref().is_some_and(|home| home != address);
        if away && self.ownership.loan.take().is_some() {
            self.ownership.next = self.ownership.home.clone();
            self.out.decision(
                &self.server_id,
                format!("lost contact with the borrower at {address}; returning to this worker's own master"),
            );
        }
    }
}
