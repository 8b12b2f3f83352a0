//! The terms of the machine's owner. The worker enforces them itself, so they hold while its master is away.
//!
//! A *guest* is a job that its master has marked as one, or any job while the worker is lent whole. A worker that is
//! withheld refuses guests, tells its master why, and leaves a borrower.
//!
//! On a *desktop* the terms cover the jobs of everybody but its owners instead, and these jobs get the lowest priority.

use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::refusals::{MOVING, NO_GUESTS};
use mutirao_state_machine::{LogLevel, Output, RunId, StateMachine};
use mutirao_wire::cause::Cause;
use mutirao_wire::files::FileOrder;
use mutirao_wire::needs::{Allotment, JobNeeds};
use mutirao_wire::slots::{CIRCLE, GUEST, is_open_to_circles};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOrder, ServiceName};

use super::phases::Worker;

/// How long a borrower has to acknowledge the jobs that are handed back, before the worker leaves it.
const LEAVES_WITHIN: Duration = Duration::from_secs(2);

/// Why a worker is not lent now.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Withheld {
    /// A short clause, such as `the machine is on battery`.
    pub reason: String,
    /// Whether running guests are handed back. Otherwise they may finish.
    pub evicts: bool,
}

/// How a worker knows that a job is a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Guest {
    /// Its master has said so, and wants to know what it uses.
    Marked { is_confined: bool },
    /// The worker is lent whole, or an older master has named a borrower for the files of the job.
    Inferred,
}

impl Worker {
    /// Stops lending, or with `None` lends again. It needs a stock, in which the master is told.
    pub fn withhold(&mut self, withheld: Option<Withheld>, now: Time) {
        if self.withheld == withheld {
            return self.evict();
        }
        let Some(stock) = &mut self.jobs.bookings.stock else { return };
        stock.not_lent = withheld.as_ref().map(|it| it.reason.clone());
        let text = stock.not_lent.as_ref().map_or("may be lent".to_owned(), |why| format!("is not lent: {why}"));
        self.out.log(LogLevel::Info, format!("this worker {text}"));
        self.withheld = withheld;
        if let Some(tie) = self.tie() {
            // If a welcome is on its way, the master is told after it.
            tie.abridged = true;
        }
        // The master must learn this before any slot is free, or it would send the next guest.
        self.leave_borrower(now);
        self.refresh(now);
        self.evict();
        self.tick(now);
    }

    /// Tells the master how many cores the owner's programs leave to confined guests, if it takes any. `None`: all.
    pub fn set_free_cores(&mut self, cores: Option<u32>, now: Time) {
        let confines = self.services.iter().flat_map(|offer| &offer.methods).any(|method| method.as_str() == GUEST);
        if confines && let Some(stock) = &mut self.jobs.bookings.stock {
            stock.free_cores = cores;
            if let Some(tie) = self.tie() {
                tie.abridged = true;
            }
            self.refresh(now);
        }
    }

    /// Makes this the desktop of these people, or with `None` an ordinary worker. Running jobs keep their priority.
    /// Call [`Worker::withhold`] next, so that old hours stop no job for the new owners.
    pub fn set_owners(&mut self, owners: Option<Vec<String>>, now: Time) {
        let Some(stock) = self.jobs.bookings.stock.as_mut().filter(|stock| stock.owners != owners) else { return };
        stock.owners = owners;
        if let Some(tie) = self.tie() {
            tie.abridged = true;
        }
        self.refresh(now);
    }

    fn is_desktop(&self) -> bool {
        self.jobs.bookings.stock.as_ref().is_some_and(|stock| stock.owners.is_some())
    }

    /// Whether the terms cover a job. One that began before this became a desktop is spared until its person is known.
    pub(super) fn covers(&self, is_guest: bool, person: Option<&str>) -> bool {
        match self.jobs.bookings.stock.as_ref().zip(person) {
            Some((stock, person)) if self.is_desktop() && !self.is_at_borrower() => stock.covers(person),
            _ => is_guest,
        }
    }

    /// The runs that the terms cover. One may appear twice.
    fn covered(&self) -> impl Iterator<Item = RunId> {
        let people = &self.jobs.bookings.people;
        let known = self.jobs.guests.keys().chain(people.keys()).copied();
        known.filter(|run| self.covers(self.jobs.guests.contains_key(run), people.get(run).map(String::as_str)))
    }

    /// Takes what the master says about the next order, or about a job that runs.
    pub(super) fn announced(&mut self, needs: Box<JobNeeds>) {
        if let Some(timeout) = needs.timeout {
            if let Some(run) = self.jobs.run_of(&needs.attempt) {
                self.jobs.bookings.raise(run, timeout, needs.needs.memory());
            }
            return;
        }
        if let Some((run, person)) = self.jobs.run_of(&needs.attempt).zip(needs.user.as_ref()) {
            self.jobs.bookings.people.insert(run, person.clone());
            self.evict();
        }
        self.jobs.bookings.announced = Some(needs);
    }

    /// Whose an order is that has just arrived. On a desktop, one without a name is not an owner's.
    pub(super) fn person_of(&self, order: &JobOrder) -> Option<String> {
        let announced = self.jobs.bookings.announced.as_ref().filter(|needs| needs.attempt == order.attempt);
        announced.and_then(|needs| needs.user.clone()).or((self.is_desktop() && !order.call).then(String::new))
    }

    /// Notes where an attempt comes from, if it runs.
    pub(super) fn note_origin(&mut self, attempt: &Attempt, guest: Option<Guest>, person: Option<String>) {
        let Some(run) = self.jobs.run_of(attempt) else { return };
        if self.is_desktop() && self.covers(guest.is_some(), person.as_deref()) {
            let allotment = Allotment { yields: true, ..Allotment::default() };
            self.jobs.bookings.yielding.entry(run).or_insert(Arc::new(allotment));
        }
        self.jobs.guests.extend(guest.map(|guest| (run, guest)));
        self.jobs.bookings.people.extend(person.map(|person| (run, person)));
    }

    /// Hands back the jobs that the terms do not let finish.
    fn evict(&mut self) {
        if !self.withheld.as_ref().is_some_and(|withheld| withheld.evicts) {
            return;
        }
        // Borrowers of all releases know the words for a move.
        let (cause, why) =
            if self.is_at_borrower() { (Cause::HandedBack, MOVING) } else { (Cause::NoGuests, NO_GUESTS) };
        for run in Vec::from_iter(self.covered()) {
            let Some(status) = self.jobs.hand_back(run, cause, why) else { continue };
            self.out.output(Output::StopRun { run });
            if let Some(link) = self.native_link() {
                self.send(link, status.body());
            }
        }
    }

    fn is_at_borrower(&self) -> bool {
        self.tied().is_some_and(|tie| self.assignment.is_lent_to(&tie.address))
    }

    /// Ends a loan of the whole worker, if it is withheld.
    pub(super) fn leave_borrower(&mut self, now: Time) {
        let Some(withheld) = self.withheld.as_ref().filter(|_| self.is_at_borrower()) else { return };
        let until = if withheld.evicts { now + LEAVES_WITHIN } else { Time::FAR };
        match (&mut self.assignment.moving, self.assignment.home.clone()) {
            (Some(moving), _) => moving.until = moving.until.min(until),
            (None, Some(home)) => self.begin_move(home, None, until, NO_GUESTS, now),
            (None, None) => {}
        }
    }

    /// Gives an order that has just arrived the owner's grants, if it is from a trusted circle. Returns false if it is
    /// from another circle, and needs them.
    pub(super) fn admit_circle(&self, order: &mut JobOrder) -> bool {
        let bookings = &self.jobs.bookings;
        let announced = bookings.announced.as_ref().filter(|needs| needs.attempt == order.attempt);
        let Some(circle) = announced.and_then(|needs| needs.circle.as_deref()) else { return true };
        let is_trusted = bookings.stock.as_ref().is_some_and(|stock| stock.trusts(circle));
        let service = FileOrder::service_of(order);
        if is_trusted && service == "shell" {
            order.method = ServiceName::new(GUEST).expect("a name of letters");
        }
        is_trusted || is_open_to_circles(&service)
    }

    /// Whether an order that has just arrived is a guest.
    pub(super) fn as_guest(&self, order: &JobOrder) -> Option<Guest> {
        let bookings = &self.jobs.bookings;
        bookings.stock.as_ref().filter(|stock| stock.terms && !order.call)?;
        if bookings.announced.as_ref().is_some_and(|it| it.is_guest && it.attempt == order.attempt) {
            return Some(Guest::Marked { is_confined: matches!(order.method.as_str(), GUEST | CIRCLE) });
        }
        // The search spares most jobs the parser.
        let has_borrower = order.params.as_str().contains("\"SCOPE\"")
            && FileOrder::of(&order.service, &order.params).is_some_and(|(files, _)| files.scope.is_some());
        (has_borrower || self.is_at_borrower()).then_some(Guest::Inferred)
    }

    /// Whether anything runs for others, or has not ended yet after it was stopped.
    pub fn has_guests(&self) -> bool {
        self.covered().next().is_some() || self.is_at_borrower()
    }

    /// The running guests of which the master wants to know what they use, each with whether it is confined.
    pub fn measured_guests(&self) -> impl Iterator<Item = (RunId, &Attempt, bool)> {
        self.jobs.guests.iter().filter_map(|(run, guest)| match guest {
            Guest::Marked { is_confined } => Some((*run, self.jobs.attempt_of(*run)?, *is_confined)),
            Guest::Inferred => None,
        })
    }
}
