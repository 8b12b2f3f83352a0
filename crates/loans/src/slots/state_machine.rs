//! The state machine of slots: its parts, and the inputs and queries that concern both sides.
//!
//! The modules `borrower` and `lender` add the methods of one side each.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::patience::Patience;
use mutirao_state_machine::{LinkId, LogLevel, Outbox, StateMachine};
use mutirao_wire::slots::{Hello, Side, SlotMessage};
use mutirao_wire::time::{Time, age_text};
use mutirao_wire::{Attempt, Body, ErrorAnswer, ErrorCode, LoanView, Message, ServerId};

use super::book::Book;
use super::borrower::Borrowing;
use super::lender::Lending;
use super::links::Links;
use super::shortage::Shortage;
use super::{Account, Acquaintance, Grant, Neighbour, Notice, Policy};

/// How long a worker is not lent after an operator has had its guests stopped.
const RESTS_FOR: Duration = Duration::from_secs(600);

/// The slots that a master lends and borrows.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Slots {
    pub(super) policy: Policy,
    pub(super) patience: Patience,
    pub(super) links: Links,
    pub(super) shortage: Shortage,
    pub(super) borrowing: Borrowing,
    pub(super) lending: Lending,
    pub(super) book: Book,
    /// Something has changed since [`Slots::settle`].
    pub(super) is_unsettled: bool,
    /// The deadline of all parts but `shortage`, as of [`Slots::settle`].
    due: Option<Time>,
}

impl Slots {
    /// `own`: what this master tells its partners, with any side.
    pub fn new(own: Hello, policy: Policy, neighbours: &[Neighbour]) -> Slots {
        let mut links = Links::new(own);
        for neighbour in neighbours.iter() {
            links.add_neighbour(&neighbour.address, &neighbour.grant);
        }
        Slots {
            policy,
            patience: Patience::Strict,
            due: links.deadline(),
            links,
            shortage: Shortage::default(),
            borrowing: Borrowing::default(),
            lending: Lending::default(),
            book: Book::default(),
            is_unsettled: true,
        }
    }

    /// Applies new settings. Jobs that run go on.
    pub fn configure(&mut self, policy: Policy) {
        self.policy = policy;
        self.shortage.is_urgent = true;
        self.lending.may_lend = true;
        self.is_unsettled = true;
    }

    /// Sets how long attempts outlast silence. Call it before anything else.
    pub fn set_patience(&mut self, patience: Patience) {
        self.patience = patience;
    }

    /// The neighbour with this name is revoked, so nothing waits for it any longer.
    pub fn revoke_neighbour(&mut self, name: &str, now: Time) {
        let prefix = format!("{name}/");
        self.lose_patience(&|partner| partner.as_str().starts_with(&prefix), now);
    }

    /// The same for the partner on this link, if there is one.
    pub fn revoke_link(&mut self, link: LinkId, now: Time) {
        if let Some((_, revoked)) = self.links.heard(link, now) {
            self.lose_patience(&|partner| *partner == revoked, now);
        }
    }

    pub fn policy(&self) -> &Policy {
        &self.policy
    }

    /// A neighbour has shown its token on this accepted link. Call it before its HELLO.
    pub fn granted(&mut self, link: LinkId, grant: Grant) {
        self.links.grant(link, grant);
    }

    /// Ends the links that this master has opened to an address. With a grant, it calls a neighbour there from now on.
    pub fn call_neighbour(&mut self, address: &mutirao_wire::Address, grant: Option<&Grant>, now: Time) {
        for link in self.links.forget(address) {
            self.hang_up(link, "this master no longer calls it there", now);
        }
        if let Some(grant) = grant {
            self.links.add_neighbour(address, grant);
            mutirao_wire::slots::Side::ALL.into_iter().for_each(|side| self.links.call(side, address, now));
        }
        self.is_unsettled = true;
    }

    /// Whether this link is used for slots.
    pub fn has_link(&self, link: LinkId) -> bool {
        self.links.has(link)
    }

    /// A link that this machine has asked for is open.
    pub fn opened(&mut self, link: LinkId, now: Time) {
        self.links.opened(link, now);
    }

    /// Any link has ended, or could not be opened.
    pub fn closed(&mut self, link: LinkId, reason: &str, now: Time) {
        self.is_unsettled |= self.links.has(link);
        self.note_caller(link, Some(reason));
        let ended = self.links.closed(link, reason, now);
        self.unlink(link, ended, now);
    }

    /// A link for slots has brought an error.
    pub fn refused(&mut self, link: LinkId, reason: String, now: Time) {
        self.is_unsettled = true;
        self.note_caller(link, Some(&reason));
        self.revoke_link(link, now);
        let ended = self.links.refused(link, reason, now);
        self.unlink(link, ended, now);
    }

    /// Whether this master has opened the link to reach a master of its own cluster.
    pub fn has_called_member(&self, link: LinkId) -> bool {
        self.links.has_called_member(link)
    }

    /// Heartbeats or gossip say that this master is gone.
    pub fn peer_timeout(&mut self, peer: &ServerId, now: Time) {
        for link in [self.borrowing.link_of(peer), self.lending.link_of(peer)].into_iter().flatten() {
            self.hang_up(link, "it does not answer heartbeats", now);
        }
    }

    /// Handles the first message of a partner. An earlier link of the same partner and side is closed.
    pub fn hello(&mut self, link: LinkId, hello: Hello, known: Acquaintance, now: Time) {
        self.is_unsettled = true;
        let (side, partner) = match self.links.hello(link, hello, known, now) {
            Ok(met) => met,
            Err(reason) => return self.reject(link, reason, now),
        };
        let earlier = match side {
            Side::Borrower => self.borrowing.link_of(&partner.id),
            Side::Lender => self.lending.link_of(&partner.id),
        };
        if let Some(earlier) = earlier {
            self.hang_up(earlier, "a newer connection replaces it", now);
        }
        match side {
            Side::Borrower => self.lender_linked(link, partner, now),
            Side::Lender => self.borrower_linked(link, partner, now),
        }
        self.note_caller(link, None);
    }

    /// Handles any later message. One that does not fit its link ends that link.
    pub fn message(&mut self, link: LinkId, message: SlotMessage, now: Time) {
        self.is_unsettled = true;
        let fits = match self.links.heard(link, now) {
            Some((Side::Borrower, partner)) => self.lender_says(link, &partner, message, now),
            Some((Side::Lender, partner)) => self.borrower_says(&partner, message, now),
            None => false,
        };
        if !fits {
            self.reject(
                link,
                "this message comes before HELLO or from the wrong side, or too much is unconfirmed",
                now,
            );
        }
    }

    /// Whether the node must call [`Slots::settle`].
    #[inline]
    pub fn is_unsettled(&self) -> bool {
        self.is_unsettled
    }

    /// Sends what is due after the node's steps. `is_stored`: whether the end of an attempt is durable.
    pub fn settle(&mut self, is_stored: &dyn Fn(&Attempt) -> bool, now: Time) {
        self.settle_borrowing(is_stored, now);
        self.settle_lending(now);
        let parts = [self.links.deadline(), self.borrowing_deadline(), self.lending.deadline(), self.book.due];
        self.due = parts.into_iter().flatten().min();
        self.is_unsettled = false;
    }

    /// Tells a partner what it has done wrong, and closes its link.
    fn reject(&mut self, link: LinkId, reason: &str, now: Time) {
        let error = ErrorAnswer::new("SLOTS", ErrorCode::WrongState, format!("{reason}; the connection is closed"));
        self.links.out.send(link, Message::plain(Body::Error(Box::new(error))));
        self.hang_up(link, reason, now);
    }

    pub(super) fn hang_up(&mut self, link: LinkId, reason: &str, now: Time) {
        let text = format!("a connection for slots is closed: {reason}");
        self.links.out.log_limited(LogLevel::Debug, "connections for slots that are closed", text);
        self.closed(link, reason, now);
        self.links.close(link);
    }

    fn unlink(&mut self, link: LinkId, ended: Option<(Side, ServerId)>, now: Time) {
        match ended {
            Some((Side::Borrower, partner)) => self.lender_unlinked(link, &partner, now),
            Some((Side::Lender, partner)) => self.borrower_unlinked(link, &partner, now),
            None => {}
        }
    }

    /// The loans on which jobs run, lent and borrowed.
    pub fn views(&self, now: Time) -> impl Iterator<Item = LoanView> {
        self.book.views(now)
    }

    /// The workers of which this master lends or borrows slots now, each with one of its partners.
    pub fn workers(&self, side: Side) -> SortedMap<&ServerId, &ServerId> {
        self.book.workers(side)
    }

    /// Ends the loans of a worker for an operator. Returns what happens, as a sentence without its subject. `None`:
    /// it has no loan.
    pub fn release(&mut self, worker: &ServerId, now: Time) -> Option<&'static str> {
        self.is_unsettled = true;
        if self.is_shared(worker) {
            self.lending.released.insert(worker.clone(), now + self.policy.grace);
            self.lending.resting.insert(worker.clone(), now + self.policy.grace + RESTS_FOR);
            return Some(
                "is released: its guest jobs are stopped after the grace time, and it is lent again 10 minutes later, or \
                 after `node member resume`",
            );
        }
        self.spare_worker(worker, now).then_some("is released: it finishes its jobs, and gets no more of them for now")
    }

    /// Why an own worker is not lent, if an operator has released it a short while ago.
    pub fn why_rests(&self, worker: &ServerId, now: Time) -> Option<String> {
        let rest = age_text(self.lending.resting.get(worker)?.since(now));
        Some(format!("an operator has ended its loans, {rest} to go"))
    }

    /// Undoes [`Slots::release`] for an own worker. Returns whether it was released.
    pub fn resume(&mut self, worker: &ServerId) -> bool {
        self.lending.released.remove(worker);
        self.lending.may_lend = true;
        self.is_unsettled = true;
        self.lending.resting.remove(worker).is_some()
    }

    /// Whether slots of this worker are lent or borrowed, or were within the last second.
    pub fn has_loan(&self, worker: &ServerId) -> bool {
        self.book.has(worker)
    }

    /// The worker of a loan that has this id or name.
    pub fn named(&self, name: &str) -> Option<&ServerId> {
        self.book.named(name)
    }

    /// A borrowed worker and its owner, for display.
    pub fn describe(&self, worker: &ServerId) -> Option<String> {
        self.names_of(worker).map(|(name, owner)| format!("{name}, borrowed from {owner}"))
    }

    /// The names of a borrowed worker and of its owner.
    pub fn names_of(&self, worker: &ServerId) -> Option<(&str, &str)> {
        self.book.names_of(worker)
    }

    pub fn account(&self) -> &Account {
        &self.book.account
    }

    /// For the node, which restores and stores the account, and tells it of whole workers.
    pub fn account_mut(&mut self) -> &mut Account {
        &mut self.book.account
    }
}

impl StateMachine for Slots {
    type Notice = Notice;

    #[inline]
    fn deadline(&self) -> Option<Time> {
        [self.due, self.shortage.due].into_iter().flatten().min()
    }

    fn tick(&mut self, now: Time) {
        if self.due.is_none_or(|due| due > now) {
            return;
        }
        self.is_unsettled = true;
        for (link, reason) in self.links.tick(now) {
            self.hang_up(link, &reason, now);
        }
        self.tick_borrowing(now);
        self.tick_lending(now);
        self.book.tick(&mut self.links.out, now);
    }

    fn excuse(&mut self, lost: Duration, now: Time) {
        self.links.excuse(lost, now);
        self.shortage.excuse(lost);
        self.borrowing.excuse(lost);
        self.lending.excuse(lost);
        self.book.account.excuse(lost, now);
        self.is_unsettled = true;
    }

    fn check_invariants(&self) {
        self.borrowing.check_invariants(self.book.slots(Side::Borrower));
        self.lending.check_invariants(self.book.slots(Side::Lender));
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Notice>> {
        Some(&mut self.links.out)
    }
}
