//! Requests to the group that cannot be answered at once. Each has a deadline for its answer.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::core::LinkId;
use crate::core::links::Reply;
use crate::time::Time;
use crate::wire::{Body, LeaseAction, RaftId, RequestId};

/// How long a request waits for a leader, and then for the leader's answer. Longer than any election that a majority
/// can hold.
pub(super) const PATIENCE: Duration = Duration::from_secs(5);

/// Delay before the refusal of a tick that is years ahead.
const REFUSED_AFTER: Duration = Duration::from_secs(1);

/// The most requests that may wait at a time.
pub(super) const MAX_WAITING: usize = 10_000;

/// The prefix of the `ID` of forwarded requests.
const FORWARDED: &str = "group-";

/// A pending request with its sender.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingRequest {
    pub(super) reply: Reply,
    pub(super) body: Body,
    /// The deadline for an answer.
    pub(super) until: Time,
    /// Whether another member has forwarded it. If so, it is not forwarded again.
    pub(super) by_member: bool,
    /// Whether a previous leader has got it and may have executed it.
    pub(super) may_be_done: bool,
    /// Whether the sender's connection is closed. A lease that it is granted is given back.
    pub(super) is_gone: bool,
}

impl PendingRequest {
    /// Whether it asks for a lease.
    fn acquires(&self) -> bool {
        matches!(&self.body, Body::Lease(request) if matches!(request.action, LeaseAction::Acquire { .. }))
    }
}

/// The requests that a closed link affects.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Closed {
    /// Requests that were forwarded over this link and not answered.
    pub(super) unanswered: Vec<PendingRequest>,
    /// Lease requests whose sender used this link and that wait at a leader, with the link to the leader and their `ID`
    /// there.
    pub(super) abandoned: Vec<(LinkId, RequestId, PendingRequest)>,
}

/// A request whose log entry was proposed here.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Proposed {
    term: u64,
    pending: PendingRequest,
}

/// What became of a proposed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// It was committed.
    Agreed(PendingRequest),
    /// Another entry was committed at its index, so it was not executed.
    Displaced(PendingRequest),
}

/// Whether an answer with this `ID` belongs to a forwarded request.
pub(in crate::core) fn is_forwarded(id: &RequestId) -> bool {
    id.as_str().starts_with(FORWARDED)
}

/// All pending requests, by what they wait for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct PendingRequests {
    /// Wait for a leader.
    held: Vec<PendingRequest>,
    /// Wait for their log entry to be committed, by its index.
    proposed: BTreeMap<u64, Vec<Proposed>>,
    /// Wait for the confirmation that this node still leads, by number.
    reads: BTreeMap<u64, PendingRequest>,
    /// Were forwarded and wait for the leader's answer, by number.
    forwarded: BTreeMap<u64, (LinkId, PendingRequest)>,
    /// Wait for a lease to become free.
    leases: Vec<PendingRequest>,
    /// Wait for their refusal, because they claim ticks that are years ahead.
    delayed: Vec<PendingRequest>,
    /// The last granted request of each lease that a member forwarded. Its sender may disappear before it gets the
    /// answer.
    granted: BTreeMap<String, (LinkId, Option<RequestId>, u64)>,
    /// Waits for this member to become leader.
    transfer: Option<(PendingRequest, RaftId)>,
    next: u64,
    /// The number of requests in `proposed`.
    proposals: usize,
    /// No deadline is earlier than this. It is recomputed only when it has passed, because it is read at every input.
    earliest: Option<Time>,
}

impl PendingRequests {
    /// The number of pending requests.
    pub(super) fn len(&self) -> usize {
        self.held.len()
            + self.proposals
            + self.reads.len()
            + self.forwarded.len()
            + self.leases.len()
            + self.delayed.len()
            + usize::from(self.transfer.is_some())
    }

    /// Lets a request wait for a leader.
    pub(super) fn hold(&mut self, pending: PendingRequest) {
        self.expect(&pending);
        self.held.push(pending);
    }

    /// Takes the requests that wait for a leader.
    pub(super) fn take_held(&mut self) -> Vec<PendingRequest> {
        std::mem::take(&mut self.held)
    }

    /// Lets a request wait until the entry of this index and term is committed.
    pub(super) fn propose(&mut self, index: u64, term: u64, pending: PendingRequest) {
        self.expect(&pending);
        self.proposals += 1;
        self.proposed.entry(index).or_default().push(Proposed { term, pending });
    }

    /// The entry of this index and term was committed. Returns the requests that waited for this index.
    pub(super) fn agreed(&mut self, index: u64, term: u64) -> Vec<Fate> {
        let mut fates = Vec::new();
        // If a snapshot skips an index, the requests that wait for it run into their deadline. They may have been
        // executed.
        for proposed in self.proposed.remove(&index).unwrap_or_default() {
            self.proposals -= 1;
            let same = proposed.term == term;
            fates.push(if same { Fate::Agreed(proposed.pending) } else { Fate::Displaced(proposed.pending) });
        }
        fates
    }

    /// Lets a request wait for a confirmation. Returns the number of the confirmation.
    pub(super) fn read(&mut self, pending: PendingRequest) -> u64 {
        self.expect(&pending);
        self.next += 1;
        self.reads.insert(self.next, pending);
        self.next
    }

    /// Takes the request that waited for this confirmation.
    pub(super) fn confirmed(&mut self, mark: u64) -> Option<PendingRequest> {
        self.reads.remove(&mark)
    }

    /// Lets a request wait for the leader's answer on this link. Returns the `ID` to forward it with.
    pub(super) fn forward(&mut self, link: LinkId, pending: PendingRequest) -> Option<RequestId> {
        self.expect(&pending);
        self.next += 1;
        self.forwarded.insert(self.next, (link, pending));
        RequestId::new(format!("{FORWARDED}{}", self.next))
    }

    /// Takes the request that the leader has answered on this link.
    pub(super) fn answered(&mut self, link: LinkId, id: &RequestId) -> Option<PendingRequest> {
        let number = id.as_str().strip_prefix(FORWARDED)?.parse().ok()?;
        let (asked, _) = self.forwarded.get(&number)?;
        if *asked != link {
            return None;
        }
        self.forwarded.remove(&number).map(|(_, pending)| pending)
    }

    /// Removes requests whose sender used this link, and returns those that were forwarded over it.
    pub(super) fn closed(&mut self, link: LinkId) -> Closed {
        let lost: Vec<u64> =
            (self.forwarded.iter()).filter(|(_, (over, _))| *over == link).map(|(nth, _)| *nth).collect();
        let unanswered = lost.iter().filter_map(|nth| self.forwarded.remove(nth)).map(|(_, pending)| pending).collect();
        let stays = |pending: &PendingRequest| pending.reply.link != link;
        self.held.retain(stays);
        self.leases.retain(stays);
        self.reads.retain(|_, pending| stays(pending));
        let gone: Vec<u64> =
            (self.forwarded.iter()).filter(|(_, (_, pending))| !stays(pending)).map(|(nth, _)| *nth).collect();
        let gone = gone.into_iter().filter_map(|nth| Some((nth, self.forwarded.remove(&nth)?)));
        let abandoned = gone
            .filter(|(_, (_, pending))| pending.acquires())
            .filter_map(|(nth, (over, pending))| Some((over, RequestId::new(format!("{FORWARDED}{nth}"))?, pending)));
        let abandoned = abandoned.collect();
        self.delayed.retain(stays);
        for proposed in self.proposed.values_mut().flatten().filter(|proposed| !stays(&proposed.pending)) {
            proposed.pending.is_gone = true;
        }
        if self.transfer.as_ref().is_some_and(|(pending, _)| !stays(pending)) {
            self.transfer = None;
        }
        Closed { unanswered, abandoned }
    }

    /// Cancels a lease request because a member says that its sender is gone. Returns the request if it still waited.
    /// If its entry is being committed, the lease will be given back.
    pub(super) fn cancel(&mut self, link: LinkId, id: &RequestId) -> Option<PendingRequest> {
        let is_it = |pending: &PendingRequest| {
            pending.reply.link == link && pending.reply.id.as_ref() == Some(id) && pending.acquires()
        };
        for proposed in self.proposed.values_mut().flatten().filter(|proposed| is_it(&proposed.pending)) {
            proposed.pending.is_gone = true;
        }
        for waiting in [&mut self.leases, &mut self.held] {
            if let Some(position) = waiting.iter().position(is_it) {
                return Some(waiting.remove(position));
            }
        }
        let mark = self.reads.iter().find(|(_, pending)| is_it(pending)).map(|(mark, _)| *mark)?;
        self.reads.remove(&mark)
    }

    /// Records the request and the entry of the last grant of a lease.
    pub(super) fn granted(&mut self, name: &str, reply: &Reply, index: u64) {
        self.granted.insert(name.to_owned(), (reply.link, reply.id.clone(), index));
    }

    /// The index of the entry that granted the lease to this request.
    pub(super) fn grant_of(&self, name: &str, link: LinkId, id: &RequestId) -> Option<u64> {
        let (over, asked, index) = self.granted.get(name)?;
        (*over == link && asked.as_ref() == Some(id)).then_some(*index)
    }

    /// Forgets the last grant of a lease that has become free.
    pub(super) fn freed(&mut self, name: &str) {
        self.granted.remove(name);
    }

    /// Lets a request wait for a lease.
    pub(super) fn await_lease(&mut self, pending: PendingRequest) {
        self.expect(&pending);
        self.leases.push(pending);
    }

    /// Takes the request that has waited longest for this lease.
    pub(super) fn next_for_lease(&mut self, name: &str) -> Option<PendingRequest> {
        let waits = |pending: &PendingRequest| matches!(&pending.body, Body::Lease(request) if request.name == name);
        let position = self.leases.iter().position(waits)?;
        Some(self.leases.remove(position))
    }

    /// Takes all requests that wait for leases, because this node no longer leads.
    pub(super) fn take_lease_waiters(&mut self) -> Vec<PendingRequest> {
        self.granted.clear();
        std::mem::take(&mut self.leases)
    }

    /// Delays a refusal. A client with a wrong clock would otherwise take the lease and claim the tick again in a fast
    /// loop.
    pub(super) fn delay(&mut self, pending: PendingRequest, now: Time) {
        let pending = PendingRequest { until: now + REFUSED_AFTER, ..pending };
        self.expect(&pending);
        self.delayed.push(pending);
    }

    /// Lets a request wait until this member leads. Only one transfer is possible at a time, so an earlier one is
    /// dispatched anew.
    pub(super) fn hold_transfer(&mut self, pending: PendingRequest, to: RaftId) {
        self.expect(&pending);
        if let Some((before, _)) = self.transfer.replace((pending, to)) {
            self.held.push(before);
        }
    }

    /// Takes the request that waits for a new leader.
    pub(super) fn take_transfer(&mut self) -> Option<(PendingRequest, RaftId)> {
        self.transfer.take()
    }

    /// When [`PendingRequests::overdue`] is due, or earlier.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.earliest
    }

    fn expect(&mut self, pending: &PendingRequest) {
        self.earliest = Some(self.earliest.map_or(pending.until, |earliest| earliest.min(pending.until)));
    }

    /// The earliest deadline of all requests.
    fn first(&self) -> Option<Time> {
        let proposed = self.proposed.values().flatten().map(|proposed| &proposed.pending);
        let forwarded = self.forwarded.values().map(|(_, pending)| pending);
        let transfer = self.transfer.iter().map(|(pending, _)| pending);
        let all = self.held.iter().chain(proposed).chain(self.reads.values()).chain(forwarded).chain(&self.leases);
        all.chain(&self.delayed).chain(transfer).map(|pending| pending.until).min()
    }

    /// Takes the requests whose deadline has passed, with what they waited for.
    pub(super) fn overdue(&mut self, now: Time) -> Vec<(PendingRequest, WaitingFor)> {
        let mut over = Vec::new();
        if self.earliest.is_none_or(|earliest| earliest > now) {
            return over;
        }
        let due = |pending: &PendingRequest| pending.until <= now;
        over.extend(self.held.extract_if(.., |pending| due(pending)).map(|pending| (pending, WaitingFor::Leader)));
        over.extend(self.leases.extract_if(.., |pending| due(pending)).map(|pending| (pending, WaitingFor::Lease)));
        over.extend(self.delayed.extract_if(.., |pending| due(pending)).map(|pending| (pending, WaitingFor::Tick)));
        for waiting in self.proposed.values_mut() {
            let before = waiting.len();
            let late = waiting.extract_if(.., |proposed| due(&proposed.pending));
            over.extend(late.map(|proposed| (proposed.pending, WaitingFor::Agreement)));
            self.proposals -= before - waiting.len();
        }
        self.proposed.retain(|_, waiting| !waiting.is_empty());
        let reads: Vec<u64> = self.reads.iter().filter(|(_, pending)| due(pending)).map(|(mark, _)| *mark).collect();
        over.extend(reads.iter().filter_map(|mark| Some((self.reads.remove(mark)?, WaitingFor::Confirmation))));
        let late: Vec<u64> =
            (self.forwarded.iter()).filter(|(_, (_, pending))| due(pending)).map(|(nth, _)| *nth).collect();
        over.extend(late.iter().filter_map(|nth| Some((self.forwarded.remove(nth)?.1, WaitingFor::Answer))));
        if self.transfer.as_ref().is_some_and(|(pending, _)| due(pending)) {
            over.extend(self.transfer.take().map(|(pending, _)| (pending, WaitingFor::Leader)));
        }
        self.earliest = self.first();
        over
    }

    /// Takes all requests, because this node leaves its group.
    pub(super) fn drain(&mut self) -> Vec<PendingRequest> {
        let old = std::mem::take(self);
        self.next = old.next;
        let proposed = old.proposed.into_values().flatten().map(|proposed| proposed.pending);
        let forwarded = old.forwarded.into_values().map(|(_, pending)| pending);
        let transfer = old.transfer.map(|(pending, _)| pending);
        let waiting = old.held.into_iter().chain(proposed).chain(old.reads.into_values()).chain(forwarded);
        waiting.chain(old.leases).chain(old.delayed).chain(transfer).collect()
    }
}

/// What a request waited for when its deadline passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitingFor {
    /// A leader. Nothing was done.
    Leader,
    /// The leader's answer. The request may have been executed.
    Answer,
    /// A majority to commit the entry. It may still be committed.
    Agreement,
    /// A majority to confirm that this node leads. Nothing was done.
    Confirmation,
    /// A lease that another holder has.
    Lease,
    /// The refusal of a tick that is years ahead. Nothing was done.
    Tick,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending_request(link: u64, until: u64) -> PendingRequest {
        let reply = Reply { link: LinkId(link), id: None, turn: None };
        let body = Body::LedgerQuestion;
        PendingRequest {
            reply,
            body,
            until: Time::from_micros(until),
            by_member: false,
            may_be_done: false,
            is_gone: false,
        }
    }

    #[test]
    fn each_is_answered_at_its_time_at_the_latest() {
        let mut requests = PendingRequests::default();
        requests.hold(pending_request(2, 10));
        requests.propose(7, 1, pending_request(4, 20));
        requests.read(pending_request(6, 30));
        requests.forward(LinkId(1), pending_request(8, 40));
        requests.await_lease(pending_request(10, 50));
        assert_eq!(requests.len(), 5);
        let wanted = [
            WaitingFor::Leader,
            WaitingFor::Agreement,
            WaitingFor::Confirmation,
            WaitingFor::Answer,
            WaitingFor::Lease,
        ];
        for (nth, wanted) in wanted.into_iter().enumerate() {
            let due = Time::from_micros(10 * (nth as u64 + 1));
            assert_eq!(requests.deadline(), Some(due));
            let over = requests.overdue(due);
            assert_eq!(over.iter().map(|(_, wanted)| *wanted).collect::<Vec<_>>(), [wanted]);
        }
        assert_eq!((requests.len(), requests.deadline()), (0, None));
    }

    #[test]
    fn nobody_is_late_though_others_were_answered_and_an_idle_queue_wants_nothing() {
        let mut requests = PendingRequests::default();
        requests.propose(7, 1, pending_request(2, 10));
        requests.propose(8, 1, pending_request(4, 20));
        assert_eq!(requests.agreed(7, 1).len(), 1);
        assert!(requests.deadline().is_some_and(|due| due <= Time::from_micros(20)));
        assert_eq!(requests.overdue(Time::from_micros(10)), []);
        assert_eq!((requests.deadline(), requests.len()), (Some(Time::from_micros(20)), 1));
        assert_eq!(requests.agreed(8, 1).len(), 1);
        assert_eq!(requests.overdue(Time::from_micros(20)), []);
        assert_eq!((requests.deadline(), requests.len()), (None, 0));
    }

    #[test]
    fn an_entry_of_another_term_at_the_same_index_is_another_entry() {
        let mut requests = PendingRequests::default();
        requests.propose(7, 1, pending_request(2, 10));
        requests.propose(7, 3, pending_request(4, 10));
        assert_eq!(
            requests.agreed(7, 3),
            [Fate::Displaced(pending_request(2, 10)), Fate::Agreed(pending_request(4, 10))]
        );
        assert_eq!(requests.agreed(7, 3), []);
    }

    #[test]
    fn an_answer_counts_on_the_link_that_was_asked_alone() {
        let mut requests = PendingRequests::default();
        let id = requests.forward(LinkId(1), pending_request(8, 40)).unwrap();
        assert!(is_forwarded(&id));
        assert_eq!(requests.answered(LinkId(5), &id), None);
        assert_eq!(requests.answered(LinkId(1), &id), Some(pending_request(8, 40)));
        assert_eq!(requests.answered(LinkId(1), &id), None);
    }

    #[test]
    fn who_hangs_up_waits_no_more_and_what_was_asked_there_comes_back() {
        let mut requests = PendingRequests::default();
        requests.hold(pending_request(2, 10));
        requests.forward(LinkId(1), pending_request(4, 40));
        assert_eq!(requests.closed(LinkId(2)).unanswered, []);
        assert_eq!(requests.closed(LinkId(1)).unanswered, [pending_request(4, 40)]);
        assert_eq!(requests.len(), 0);
    }
    #[test]
    fn who_hangs_up_while_it_waits_for_a_lease_elsewhere_is_told_of_there() {
        let acquire = || {
            let action = LeaseAction::Acquire { holder: "me".to_owned(), ttl: Duration::from_secs(5), wait: PATIENCE };
            Body::Lease(Box::new(crate::wire::LeaseRequest { name: "backup".to_owned(), action }))
        };
        let (mut follower, mut leader) = (PendingRequests::default(), PendingRequests::default());
        let id = follower.forward(LinkId(1), PendingRequest { body: acquire(), ..pending_request(8, 40) }).unwrap();
        follower.forward(LinkId(1), pending_request(8, 40));
        let reply = Reply { link: LinkId(2), id: Some(id.clone()), turn: None };
        let waits = PendingRequest { reply, body: acquire(), ..pending_request(2, 40) };
        leader.await_lease(waits.clone());
        let abandoned = follower.closed(LinkId(8)).abandoned;
        assert_eq!(abandoned.iter().map(|(over, id, _)| (*over, id)).collect::<Vec<_>>(), [(LinkId(1), &id)]);
        assert_eq!(leader.cancel(LinkId(4), &id), None, "another member's");
        assert_eq!(leader.cancel(LinkId(2), &id), Some(waits.clone()));
        leader.propose(7, 1, waits.clone());
        assert_eq!(leader.cancel(LinkId(2), &id), None);
        assert_eq!(leader.agreed(7, 1), [Fate::Agreed(PendingRequest { is_gone: true, ..waits })]);
    }
}
