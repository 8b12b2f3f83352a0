//! The terms of the machine's owner. The worker enforces them itself, so they hold while its master is away.
//!
//! A *guest* is a job that its master has marked as one, or any job while the worker is lent whole. A worker that is
//! withheld refuses guests, tells its master why, and leaves a borrower.

use std::time::Duration;

use mutirao_state_machine::refusals::{MOVING, NO_GUESTS};
use mutirao_state_machine::{LogLevel, Output, RunId, StateMachine};
use mutirao_wire::cause::Cause;
use mutirao_wire::files::FileOrder;
use mutirao_wire::slots::GUEST;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOrder};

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
        let Some(stock) = self.jobs.bookings.stock.as_mut().filter(|_| self.withheld != withheld) else { return };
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
        if self.withheld.as_ref().is_some_and(|it| it.evicts) {
            self.evict();
        }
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

    fn evict(&mut self) {
        // Borrowers of all releases know the words for a move.
        let (cause, why) =
            if self.is_at_borrower() { (Cause::HandedBack, MOVING) } else { (Cause::NoGuests, NO_GUESTS) };
        for run in Vec::from_iter(self.jobs.guests.keys().copied()) {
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

    /// Whether an order that has just arrived is a guest.
    pub(super) fn as_guest(&self, order: &JobOrder) -> Option<Guest> {
        let bookings = &self.jobs.bookings;
        bookings.stock.as_ref().filter(|stock| stock.terms && !order.call)?;
        if bookings.announced.as_ref().is_some_and(|it| it.is_guest && it.attempt == order.attempt) {
            return Some(Guest::Marked { is_confined: order.method.as_str() == GUEST });
        }
        // The search spares most jobs the parser.
        let has_borrower = order.params.as_str().contains("\"SCOPE\"")
            && FileOrder::of(&order.service, &order.params).is_some_and(|(files, _)| files.scope.is_some());
        (has_borrower || self.is_at_borrower()).then_some(Guest::Inferred)
    }

    /// Whether anything runs for others, or has not ended yet after it was stopped.
    pub fn has_guests(&self) -> bool {
        !self.jobs.guests.is_empty() || self.is_at_borrower()
    }

    /// The running guests of which the master wants to know what they use, each with whether it is confined.
    pub fn measured_guests(&self) -> impl Iterator<Item = (RunId, &Attempt, bool)> {
        self.jobs.guests.iter().filter_map(|(run, guest)| match guest {
            Guest::Marked { is_confined } => Some((*run, self.jobs.attempt_of(*run)?, *is_confined)),
            Guest::Inferred => None,
        })
    }
}
