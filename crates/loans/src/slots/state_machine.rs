//! The slot lending state machine: its components, and the inputs and queries common to lenders and borrowers.
//!
//! A *partner* is a master that this one lends to or borrows from. A neighbour's *grant* is its permissions on this
//! master.
//!
//! The modules `borrower` and `lender` add the role-specific methods.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_state_machine::{LinkId, LogLevel, Outbox, StateMachine};
use mutirao_wire::slots::{LoanSide, SlotHello, SlotMessage};
use mutirao_wire::time::{Time, age_text};
use mutirao_wire::{Attempt, Body, ErrorAnswer, ErrorCode, LoanView, Message, ServerId};

use super::borrower::SlotBorrower;
use super::lender::SlotLender;
use super::links::SlotLinks;
use super::loan_table::SlotLoanTable;
use super::shortage::ShortageTracker;
use super::{CreditAccount, KnownPeerInfo, NeighbourConfig, NeighbourGrant, SlotNotice, SlotPolicy};

/// How long lending of a worker stays paused after an operator has evicted its guests.
const RELEASE_PAUSE: Duration = Duration::from_secs(600);

/// The slots that a master lends and borrows.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SlotLoans {
    pub(super) policy: SlotPolicy,
    pub(super) grace_policy: GracePolicy,
    pub(super) links: SlotLinks,
    pub(super) shortage: ShortageTracker,
    pub(super) borrowing: SlotBorrower,
    pub(super) lending: SlotLender,
    pub(super) loan_table: SlotLoanTable,
    /// Whether any state has changed since the last [`SlotLoans::flush`].
    pub(super) needs_flush: bool,
    /// The earliest deadline of all parts except `shortage`, as of the last [`SlotLoans::flush`].
    due: Option<Time>,
}

impl SlotLoans {
    /// `own` is the HELLO that this master sends to its partners. Its `side` is ignored.
    pub fn new(own: SlotHello, policy: SlotPolicy, neighbours: &[NeighbourConfig]) -> SlotLoans {
        let mut links = SlotLinks::new(own);
        for neighbour in neighbours.iter() {
            links.add_neighbour(&neighbour.address, &neighbour.grant);
        }
        SlotLoans {
            policy,
            grace_policy: GracePolicy::Strict,
            due: links.deadline(),
            links,
            shortage: ShortageTracker::default(),
            borrowing: SlotBorrower::default(),
            lending: SlotLender::default(),
            loan_table: SlotLoanTable::default(),
            needs_flush: true,
        }
    }

    /// Applies new settings. Running jobs continue.
    pub fn configure(&mut self, policy: SlotPolicy) {
        self.policy = policy;
        self.shortage.is_urgent = true;
        self.lending.may_lend = true;
        self.needs_flush = true;
    }

    /// Sets how long attempts survive an unreachable partner or worker. Call it before anything else.
    pub fn set_grace_policy(&mut self, grace_policy: GracePolicy) {
        self.grace_policy = grace_policy;
    }

    /// Records that the named neighbour's access was revoked. While it is disconnected, attempts then survive only for
    /// the normal timeout, not for the longer grace period given to an unreachable partner.
    pub fn revoke_neighbour(&mut self, name: &str, now: Time) {
        let prefix = format!("{name}/");
        self.shorten_grace_period(&|partner| partner.as_str().starts_with(&prefix), now);
    }

    /// Like `revoke_neighbour`, for the partner on this link. Does nothing if the link has no known partner.
    pub fn revoke_link(&mut self, link: LinkId, now: Time) {
        if let Some((_, revoked)) = self.links.on_message(link, now) {
            self.shorten_grace_period(&|partner| *partner == revoked, now);
        }
    }

    /// Like `revoke_neighbour`, for the neighbour that this master connects to at this address.
    pub fn revoke_address(&mut self, address: &mutirao_wire::Address, now: Time) {
        if let Some(name) = self.links.neighbour_name(address) {
            self.revoke_neighbour(&name, now);
        }
    }

    pub fn policy(&self) -> &SlotPolicy {
        &self.policy
    }

    /// Sets the permissions of an inbound link on which a neighbour has presented its token. Call it before handling
    /// the link's HELLO.
    pub fn set_grant(&mut self, link: LinkId, grant: NeighbourGrant) {
        self.links.set_grant(link, grant);
    }

    /// Closes this master's outbound links to `address`. If `grant` is given, reconnects to that address as a neighbour
    /// with those permissions.
    pub fn set_neighbour(&mut self, address: &mutirao_wire::Address, grant: Option<&NeighbourGrant>, now: Time) {
        for link in self.links.remove_target(address) {
            self.disconnect(link, "the neighbour was removed or its settings changed", now);
        }
        if let Some(grant) = grant {
            self.links.add_neighbour(address, grant);
            mutirao_wire::slots::LoanSide::ALL.into_iter().for_each(|side| self.links.connect(side, address, now));
        }
        self.needs_flush = true;
    }

    /// Whether this link is used for slot lending.
    pub fn has_link(&self, link: LinkId) -> bool {
        self.links.contains(link)
    }

    /// Handles the opening of a link that this state machine requested.
    pub fn on_opened(&mut self, link: LinkId, now: Time) {
        self.links.on_opened(link, now);
    }

    /// Handles a link that closed or failed to open. It need not be a slot link.
    pub fn on_closed(&mut self, link: LinkId, reason: &str, now: Time) {
        self.needs_flush |= self.links.contains(link);
        self.notify_inbound_neighbour(link, Some(reason));
        let ended = self.links.on_closed(link, reason, now);
        self.on_partner_disconnected(link, ended, now);
    }

    /// Handles an error message received on a slot link.
    pub fn on_error(&mut self, link: LinkId, reason: String, now: Time) {
        self.needs_flush = true;
        self.notify_inbound_neighbour(link, Some(&reason));
        self.revoke_link(link, now);
        let ended = self.links.on_error(link, reason, now);
        self.on_partner_disconnected(link, ended, now);
    }

    /// Whether this is an outbound link to a master of the same cluster.
    pub fn is_outbound_to_member(&self, link: LinkId) -> bool {
        self.links.is_outbound_to_member(link)
    }

    /// Closes the links to a peer that heartbeats or gossip have found to be down.
    pub fn peer_timeout(&mut self, peer: &ServerId, now: Time) {
        for link in [self.borrowing.link_of(peer), self.lending.link_of(peer)].into_iter().flatten() {
            self.disconnect(link, "the other master does not answer heartbeats", now);
        }
    }

    /// Handles a partner's HELLO. Closes any earlier link to the same partner in the same role.
    pub fn on_hello(&mut self, link: LinkId, hello: SlotHello, known: KnownPeerInfo, now: Time) {
        if hello.protocol.is_other() {
            return self.refuse_protocol(link, &hello, now);
        }
        self.needs_flush = true;
        let (side, partner) = match self.links.on_hello(link, hello, known, now) {
            Ok(accepted) => accepted,
            Err(reason) => return self.reject(link, reason, now),
        };
        let earlier = match side {
            LoanSide::Borrower => self.borrowing.link_of(&partner.id),
            LoanSide::Lender => self.lending.link_of(&partner.id),
        };
        if let Some(earlier) = earlier {
            self.disconnect(earlier, "replaced by a newer connection", now);
        }
        match side {
            LoanSide::Borrower => self.on_lender_connected(link, partner, now),
            LoanSide::Lender => self.on_borrower_connected(link, partner, now),
        }
        self.notify_inbound_neighbour(link, None);
    }

    /// Handles a message after HELLO. A message that is invalid on its link closes the link.
    pub fn on_message(&mut self, link: LinkId, message: SlotMessage, now: Time) {
        self.needs_flush = true;
        let is_valid = match self.links.on_message(link, now) {
            Some((LoanSide::Borrower, partner)) => self.on_lender_message(link, &partner, message, now),
            Some((LoanSide::Lender, partner)) => self.on_borrower_message(&partner, message, now),
            None => false,
        };
        if !is_valid {
            self.reject(
                link,
                "protocol error between two masters: a message before HELLO or from the wrong side, or too \
                    many unconfirmed messages",
                now,
            );
        }
    }

    /// Whether the node must call [`SlotLoans::flush`].
    #[inline]
    pub fn needs_flush(&self) -> bool {
        self.needs_flush
    }

    /// Sends the pending messages at the end of a scheduling pass. `is_stored` tests whether an attempt's outcome has
    /// been persisted.
    pub fn flush(&mut self, is_stored: &dyn Fn(&Attempt) -> bool, now: Time) {
        self.flush_borrowing(is_stored, now);
        self.flush_lending(now);
        let parts = [self.links.deadline(), self.borrowing_deadline(), self.lending.deadline(), self.loan_table.due];
        self.due = parts.into_iter().flatten().min();
        self.needs_flush = false;
    }

    /// Tells a master with another protocol number what to upgrade, and closes its link.
    fn refuse_protocol(&mut self, link: LinkId, hello: &SlotHello, now: Time) {
        let reason = hello.protocol.mismatch("the other master", "this master");
        let error = hello.protocol.refusal("SLOTS", "this master");
        self.links.out.send(link, Message::plain(Body::Error(Box::new(error))));
        if let Some((id, name)) = self.links.refused_neighbour(link, hello) {
            self.links.out.log_limited(LogLevel::Warn, "neighbours", format!("neighbour {name} is refused: {reason}"));
            self.links.out.notice(SlotNotice::InboundNeighbour { id, name, gone: Some(reason.clone()) });
        }
        // A neighbour's upgrade may be far off. Its guests cannot deliver, and would delay their workers' upgrade.
        if let Some(name) = self.links.grant_on(link).map(|grant| grant.name.clone()) {
            self.revoke_neighbour(&name, now);
        }
        // As after an error from the partner, wait long before connecting again.
        self.on_error(link, reason, now);
    }

    /// Sends a protocol error to a partner, and closes its link.
    fn reject(&mut self, link: LinkId, reason: &str, now: Time) {
        let error = ErrorAnswer::new("SLOTS", ErrorCode::WrongState, format!("{reason}; the connection is closed"));
        self.links.out.send(link, Message::plain(Body::Error(Box::new(error))));
        self.disconnect(link, reason, now);
    }

    pub(super) fn disconnect(&mut self, link: LinkId, reason: &str, now: Time) {
        let text = format!("closed a lending connection: {reason}");
        self.links.out.log_limited(LogLevel::Debug, "closed lending connections", text);
        self.on_closed(link, reason, now);
        self.links.close(link);
    }

    fn on_partner_disconnected(&mut self, link: LinkId, ended: Option<(LoanSide, ServerId)>, now: Time) {
        match ended {
            Some((LoanSide::Borrower, partner)) => self.on_lender_disconnected(link, &partner, now),
            Some((LoanSide::Lender, partner)) => self.on_borrower_disconnected(link, &partner, now),
            None => {}
        }
    }

    /// The views of all loans with running jobs, both lent and borrowed.
    pub fn views(&self, now: Time) -> impl Iterator<Item = LoanView> {
        self.loan_table.views(now)
    }

    /// The workers whose slots this master is currently lending or borrowing, each with the other master of the loan.
    /// If there are several, one is chosen.
    pub fn workers(&self, side: LoanSide) -> BTreeMap<&ServerId, &ServerId> {
        self.loan_table.workers(side)
    }

    /// Ends a worker's loans at an operator's request. Returns the rest of a sentence that begins with the worker's
    /// name and says what happens, or `None` if the worker has no loan.
    pub fn release(&mut self, worker: &ServerId, now: Time) -> Option<&'static str> {
        self.needs_flush = true;
        if self.is_shared(worker) {
            self.lending.released.insert(worker.clone(), now + self.policy.grace);
            self.lending.paused.insert(worker.clone(), now + self.policy.grace + RELEASE_PAUSE);
            return Some(
                "is released: borrowers' jobs on it are stopped after the --grace period; it is lent again 10 \
                 minutes later, or after `mutirao member resume`",
            );
        }
        self.release_borrowed_worker(worker, now)
            .then_some("is released: it finishes its jobs, and gets no new ones from this master for now")
    }

    /// Explains why a local worker is not being lent, if an operator recently ended its loans and so paused its
    /// lending.
    pub fn why_paused(&self, worker: &ServerId, now: Time) -> Option<String> {
        let rest = age_text(self.lending.paused.get(worker)?.since(now));
        Some(format!("an administrator paused lending; resumes in {rest}"))
    }

    /// Allows a local worker to be lent again after [`SlotLoans::release`]. Returns whether its lending was paused.
    pub fn resume(&mut self, worker: &ServerId) -> bool {
        self.lending.released.remove(worker);
        self.lending.may_lend = true;
        self.needs_flush = true;
        self.lending.paused.remove(worker).is_some()
    }

    /// Whether slots of this worker are lent or borrowed, or were within the last second.
    pub fn has_loan(&self, worker: &ServerId) -> bool {
        self.loan_table.has_worker(worker)
    }

    /// Finds the lent or borrowed workers with this id or name.
    pub fn find_workers(&self, name: &str) -> BTreeSet<&ServerId> {
        self.loan_table.find_workers(name).collect()
    }

    /// A borrowed worker and its lender, for display.
    pub fn describe(&self, worker: &ServerId) -> Option<String> {
        self.names_of(worker).map(|(name, lender)| format!("{name}, borrowed from {lender}"))
    }

    /// The names of a borrowed worker and of its lender.
    pub fn names_of(&self, worker: &ServerId) -> Option<(&str, &str)> {
        self.loan_table.names_of(worker)
    }

    pub fn account(&self) -> &CreditAccount {
        &self.loan_table.account
    }

    /// Lets the node restore and persist the credit account, and add loans of whole workers to it.
    pub fn account_mut(&mut self) -> &mut CreditAccount {
        &mut self.loan_table.account
    }
}

impl StateMachine for SlotLoans {
    type Notice = SlotNotice;

    #[inline]
    fn deadline(&self) -> Option<Time> {
        [self.due, self.shortage.due].into_iter().flatten().min()
    }

    fn tick(&mut self, now: Time) {
        if self.due.is_none_or(|due| due > now) {
            return;
        }
        self.needs_flush = true;
        for (link, reason) in self.links.tick(now) {
            self.disconnect(link, &reason, now);
        }
        self.tick_borrowing(now);
        self.tick_lending(now);
        self.loan_table.tick(&mut self.links.out, now);
    }

    fn compensate_for_suspend(&mut self, lost: Duration, now: Time) {
        self.links.compensate_for_suspend(lost, now);
        self.shortage.compensate_for_suspend(lost);
        self.borrowing.compensate_for_suspend(lost);
        self.lending.compensate_for_suspend(lost);
        self.loan_table.account.compensate_for_suspend(lost, now);
        self.needs_flush = true;
    }

    fn check_invariants(&self) {
        self.borrowing.check_invariants(self.loan_table.slots(LoanSide::Borrower));
        self.lending.check_invariants(self.loan_table.slots(LoanSide::Lender));
    }

    fn outbox(&mut self) -> Option<&mut Outbox<SlotNotice>> {
        Some(&mut self.links.out)
    }
}
