//! Enforces the lending policy of the machine's owner. The worker does this itself, so the policy holds while the
//! master is unreachable.
//!
//! To *hand back* a job is to stop it and let its master requeue it.
//!
//! A *guest* is a job that the master has marked as one, or any job while the worker is lent whole. While lending is
//! blocked, the worker refuses guests, tells its master why, and leaves any borrower.
//!
//! On a *desktop*, the policy instead covers the jobs of all users except the machine's owners, and these jobs get the
//! lowest priority.

use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::refusals::{MOVING, NO_GUESTS};
use mutirao_state_machine::{LogLevel, Output, RunId, StateMachine};
use mutirao_wire::cause::Cause;
use mutirao_wire::needs::{AttemptNeeds, ResourceGrant};
use mutirao_wire::series::SeriesStep;
use mutirao_wire::slots::{CIRCLE_METHOD, GUEST_METHOD, is_open_to_circles};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOrder, ServiceName};

use super::phases::WorkerMachine;

/// How long a borrower has to acknowledge the jobs that are handed back, before the worker leaves it.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a worker may not currently be lent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LendingBlock {
    /// A short clause, such as `the machine is on battery`.
    pub reason: String,
    /// Whether running guests are handed back. Otherwise they may finish.
    pub evicts: bool,
}

/// How a worker knows that a job is a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum GuestKind {
    /// The master has marked the job as a guest, and wants reports of its resource usage.
    Marked { is_sandboxed: bool },
    /// The job is not marked as a guest, but the whole worker is on loan, or the job's file transfer instructions name
    /// a borrower.
    Inferred,
}

impl WorkerMachine {
    /// Blocks lending, or allows it again with `None`. Does nothing unless the worker's resources have been set,
    /// because the block is sent to the master as part of the resource report.
    pub fn set_lending_block(&mut self, lending_block: Option<LendingBlock>, now: Time) {
        if self.lending_block == lending_block {
            return self.evict();
        }
        let Some(resources) = &mut self.jobs.reservations.resources else { return };
        resources.not_lent = lending_block.as_ref().map(|it| it.reason.clone());
        let text = resources.not_lent.as_ref().map_or("may be lent".to_owned(), |why| format!("is not lent: {why}"));
        self.out.log(LogLevel::Info, format!("this worker {text}"));
        self.lending_block = lending_block;
        if let Some(session) = self.session_mut() {
            // If the master has not answered the first ALIVE yet, the change is sent once it has.
            session.needs_refresh = true;
        }
        // The master must learn of the block before any slot is freed, or it would send the next guest.
        self.leave_borrower(now);
        self.refresh(now);
        self.evict();
        self.tick(now);
    }

    /// Reports to the master how many cores the machine owner's programs leave free for sandboxed guests, if this
    /// worker can run any. `None` means all cores.
    pub fn set_free_cores(&mut self, cores: Option<u32>, now: Time) {
        let can_sandbox =
            self.services.iter().flat_map(|offer| &offer.methods).any(|method| method.as_str() == GUEST_METHOD);
        if can_sandbox && let Some(resources) = &mut self.jobs.reservations.resources {
            resources.free_cores = cores;
            self.announce_change(now);
        }
    }

    /// Makes this worker a desktop owned by these users: its lending policy then applies to all other users' jobs.
    /// `None` makes it an ordinary worker. Running jobs keep their priority. Call [`WorkerMachine::set_lending_block`]
    /// next, so that a block from the old lending hours is not enforced with the new owners.
    pub fn set_owners(&mut self, owners: Option<Vec<String>>, now: Time) {
        let Some(resources) = self.jobs.reservations.resources.as_mut().filter(|resources| resources.owners != owners)
        else {
            return;
        };
        resources.owners = owners;
        self.announce_change(now);
    }

    fn is_desktop(&self) -> bool {
        self.jobs.reservations.resources.as_ref().is_some_and(|resources| resources.owners.is_some())
    }

    /// Whether the lending policy applies to a job. It normally applies to guests, and on a desktop to the jobs of
    /// everyone but the owners. A local job that started before this worker became a desktop is exempt until its user
    /// is known.
    pub(super) fn policy_covers(&self, is_guest: bool, user: Option<&str>) -> bool {
        match self.jobs.reservations.resources.as_ref().zip(user) {
            Some((resources, user)) if self.is_desktop() && !self.is_at_borrower() => resources.covers(user),
            _ => is_guest,
        }
    }

    /// The runs that the lending policy covers. A run may appear twice.
    fn covered_runs(&self) -> impl Iterator<Item = RunId> {
        let users = &self.jobs.reservations.users;
        let known = self.jobs.guests.keys().chain(users.keys()).copied();
        known.filter(|run| self.policy_covers(self.jobs.guests.contains_key(run), users.get(run).map(String::as_str)))
    }

    /// Handles the master's announcement of the needs of the next job, or an update for a running one.
    pub(super) fn on_job_needs(&mut self, needs: Box<AttemptNeeds>) {
        if matches!(needs.step, Some(SeriesStep::Join | SeriesStep::Recall)) {
            return self.on_series_step(*needs);
        }
        if let Some(timeout) = needs.timeout {
            if let Some(run) = self.jobs.run_of(&needs.attempt) {
                self.jobs.reservations.raise(run, timeout, needs.needs.memory());
            }
            return;
        }
        if let Some((run, user)) = self.jobs.run_of(&needs.attempt).zip(needs.user.as_ref()) {
            self.jobs.reservations.users.insert(run, user.clone());
            self.evict();
        }
        self.jobs.reservations.announced = Some(needs);
    }

    /// The user of a job that has just arrived. On a desktop, a job without a user gets an empty name, so that it is
    /// not treated as a job of the machine's owner.
    pub(super) fn user_of(&self, order: &JobOrder) -> Option<String> {
        let announced = self.jobs.reservations.announced.as_ref().filter(|needs| needs.attempt == order.attempt);
        announced.and_then(|needs| needs.user.clone()).or((self.is_desktop() && !order.call).then(String::new))
    }

    /// Records a running attempt's user, and whether it is a guest.
    pub(super) fn record_origin(&mut self, attempt: &Attempt, guest: Option<GuestKind>, user: Option<String>) {
        let Some(run) = self.jobs.run_of(attempt) else { return };
        if self.is_desktop() && self.policy_covers(guest.is_some(), user.as_deref()) {
            let grant = ResourceGrant { is_low_priority: true, ..ResourceGrant::default() };
            self.jobs.reservations.low_priority.entry(run).or_insert(Arc::new(grant));
        }
        self.jobs.guests.extend(guest.map(|guest| (run, guest)));
        self.jobs.reservations.users.extend(user.map(|user| (run, user)));
    }

    /// Hands back the jobs that the lending policy does not allow to finish.
    fn evict(&mut self) {
        if !self.lending_block.as_ref().is_some_and(|lending_block| lending_block.evicts) {
            return;
        }
        // If the whole worker is on loan, hand the job back as for a move, so that the borrower requeues it without
        // counting the attempt.
        let (cause, why) =
            if self.is_at_borrower() { (Cause::HandedBack, MOVING) } else { (Cause::NoGuests, NO_GUESTS) };
        for run in Vec::from_iter(self.covered_runs()) {
            let Some(status) = self.jobs.hand_back(run, cause, why) else { continue };
            self.out.output(Output::StopRun { run });
            if let Some(link) = self.native_link() {
                self.send(link, status.body());
            }
        }
    }

    fn is_at_borrower(&self) -> bool {
        self.session().is_some_and(|session| self.ownership.is_lent_to(&session.address))
    }

    /// Ends a loan of the whole worker if lending is blocked.
    pub(super) fn leave_borrower(&mut self, now: Time) {
        let Some(lending_block) = self.lending_block.as_ref().filter(|_| self.is_at_borrower()) else { return };
        let until = if lending_block.evicts { now + LEAVE_TIMEOUT } else { Time::FAR };
        match (&mut self.ownership.moving, self.ownership.home.clone()) {
            (Some(moving), _) => moving.until = moving.until.min(until),
            (None, Some(home)) => self.begin_move(home, None, until, NO_GUESTS, now),
            (None, None) => {}
        }
    }

    /// Decides whether to accept a job that comes from a circle. If the circle is trusted, a `shell` job is switched to
    /// the guest method, which has the extra access that the machine's owner has granted. Returns false if the circle
    /// is untrusted and the job's service is not open to all circles.
    pub(super) fn admit_circle(&self, order: &mut JobOrder) -> bool {
        let reservations = &self.jobs.reservations;
        let announced = reservations.announced.as_ref().filter(|needs| needs.attempt == order.attempt);
        let Some(circle) = announced.and_then(|needs| needs.circle.as_deref()) else { return true };
        let is_trusted = reservations.resources.as_ref().is_some_and(|resources| resources.trusts(circle));
        if is_trusted && order.service.as_str() == "shell" {
            order.method = ServiceName::new(GUEST_METHOD).expect("a name of letters");
        }
        is_trusted || is_open_to_circles(order.service.as_str())
    }

    /// Whether a job that has just arrived is a guest.
    pub(super) fn as_guest(&self, order: &JobOrder) -> Option<GuestKind> {
        let reservations = &self.jobs.reservations;
        reservations.resources.as_ref().filter(|resources| resources.terms && !order.call)?;
        if reservations.announced.as_ref().is_some_and(|it| it.is_guest && it.attempt == order.attempt) {
            return Some(GuestKind::Marked {
                is_sandboxed: matches!(order.method.as_str(), GUEST_METHOD | CIRCLE_METHOD),
            });
        }
        let has_borrower = order.files.as_ref().is_some_and(|files| files.scope.is_some());
        (has_borrower || self.is_at_borrower()).then_some(GuestKind::Inferred)
    }

    /// Whether the worker is on loan, or any job that the lending policy covers is still running or stopping.
    pub fn has_guests(&self) -> bool {
        self.covered_runs().next().is_some() || self.is_at_borrower()
    }

    /// The running guests whose resource usage is reported to the master, each with whether it is sandboxed.
    pub fn measured_guests(&self) -> impl Iterator<Item = (RunId, &Attempt, bool)> {
        self.jobs.guests.iter().filter_map(|(run, guest)| match guest {
            GuestKind::Marked { is_sandboxed } => Some((*run, self.jobs.attempt_of(*run)?, *is_sandboxed)),
            GuestKind::Inferred => None,
        })
    }
}
