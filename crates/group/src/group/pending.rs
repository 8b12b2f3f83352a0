//! Requests to the group that cannot be answered at once. Each has a deadline for its answer.

use std::ops::{RangeBounds, RangeInclusive};
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, LeaseAction, RaftId, RequestId};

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
    /// The name of the lease and the action, if it is about one lease.
    pub(super) fn lease(&self) -> Option<(&str, &LeaseAction)> {
        let Body::Lease(request) = &self.body else { return None };
        Some((&request.name, &request.action))
    }

    fn acquires(&self) -> bool {
        matches!(self.lease(), Some((_, LeaseAction::Acquire { .. })))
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

/// What a request waits for, and what is known about it if its deadline passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum WaitingFor {
    /// A leader. Nothing was done.
    Leader,
    /// A lease that another holder has.
    Lease,
    /// The refusal of a tick that is years ahead. Nothing was done.
    Tick,
    /// A majority to commit the entry. It may still be committed.
    Agreement { index: u64, term: u64 },
    /// A majority to confirm that this node leads. Nothing was done.
    Confirmation,
    /// The leader's answer on this link. The request may have been executed.
    Answer(LinkId),
    /// This member to become leader.
    Transfer(RaftId),
}

/// The number orders the requests that wait for the same thing, oldest first.
type Key = (WaitingFor, u64);

fn keys(first: WaitingFor, last: WaitingFor) -> RangeInclusive<Key> {
    (first, 0)..=(last, u64::MAX)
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
pub fn is_forwarded(id: &RequestId) -> bool {
    id.as_str().starts_with(FORWARDED)
}

/// All pending requests, by what they wait for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct PendingRequests {
    waiting: SortedMap<Key, PendingRequest>,
    /// The last granted request of each lease that a member forwarded. Its sender may disappear before it gets the
    /// answer.
    granted: SortedMap<String, (LinkId, Option<RequestId>, u64)>,
    /// The last number of a confirmation or a forwarded request. Never reused, because answers may be late.
    next: u64,
    /// No deadline is earlier than this. It is recomputed only when it has passed, because it is read at every input.
    earliest: Option<Time>,
}

impl PendingRequests {
    /// The number of pending requests.
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// The number of requests for leases whose entries are proposed and not applied yet.
    pub(super) fn proposed_grants(&self) -> usize {
        let first = WaitingFor::Agreement { index: 0, term: 0 };
        let last = WaitingFor::Agreement { index: u64::MAX, term: u64::MAX };
        self.waiting.range(keys(first, last)).filter(|(_, pending)| pending.acquires()).count()
    }

    fn insert(&mut self, key: Key, pending: PendingRequest) {
        self.earliest = Some(self.earliest.map_or(pending.until, |earliest| earliest.min(pending.until)));
        self.waiting.insert(key, pending);
    }

    /// Lets a request wait behind the others that wait for the same thing.
    fn push(&mut self, what: WaitingFor, pending: PendingRequest) {
        let number = self.waiting.range(keys(what, what)).next_back().map_or(0, |((_, last), _)| last + 1);
        self.insert((what, number), pending);
    }

    fn take_if(
        &mut self,
        range: impl RangeBounds<Key>,
        wanted: impl Fn(WaitingFor, &PendingRequest) -> bool,
    ) -> impl Iterator<Item = (Key, PendingRequest)> {
        let found = self.waiting.range(range).filter(|((what, _), pending)| wanted(*what, pending));
        let found: Vec<Key> = found.map(|(key, _)| *key).collect();
        found.into_iter().filter_map(|key| self.waiting.remove_entry(&key))
    }

    fn take_all(&mut self, what: WaitingFor) -> Vec<PendingRequest> {
        self.take_if(keys(what, what), |_, _| true).map(|(_, pending)| pending).collect()
    }

    fn take_first(&mut self, what: WaitingFor, wanted: impl Fn(&PendingRequest) -> bool) -> Option<PendingRequest> {
        let (&key, _) = self.waiting.range(keys(what, what)).find(|(_, pending)| wanted(pending))?;
        self.waiting.remove(&key)
    }

    /// A proposal cannot be withdrawn, so its request stays although the sender is gone.
    fn mark_proposals(&mut self, is_gone: impl Fn(&PendingRequest) -> bool) {
        for ((what, _), pending) in &mut self.waiting {
            pending.is_gone |= matches!(what, WaitingFor::Agreement { .. }) && is_gone(pending);
        }
    }

    /// Lets a request wait for a leader.
    pub(super) fn hold(&mut self, pending: PendingRequest) {
        self.push(WaitingFor::Leader, pending);
    }

    /// Takes the requests that wait for a leader.
    pub(super) fn take_held(&mut self) -> Vec<PendingRequest> {
        self.take_all(WaitingFor::Leader)
    }

    /// Lets a request wait until the entry of this index and term is committed.
    pub(super) fn propose(&mut self, index: u64, term: u64, pending: PendingRequest) {
        self.push(WaitingFor::Agreement { index, term }, pending);
    }

    /// The entry of this index and term was committed. Returns the requests that waited for this index.
    pub(super) fn agreed(&mut self, index: u64, term: u64) -> Vec<Fate> {
        // If a snapshot skips an index, the requests that wait for it run into their deadline. They may have been
        // executed.
        let entry = |term| WaitingFor::Agreement { index, term };
        self.take_if(keys(entry(0), entry(u64::MAX)), |_, _| true)
            .map(
                |((what, _), pending)| {
                    if what == entry(term) { Fate::Agreed(pending) } else { Fate::Displaced(pending) }
                },
            )
            .collect()
    }

    /// Lets a request wait for a confirmation. Returns the number of the confirmation.
    pub(super) fn read(&mut self, pending: PendingRequest) -> u64 {
        self.next += 1;
        self.insert((WaitingFor::Confirmation, self.next), pending);
        self.next
    }

    /// Takes the request that waited for this confirmation.
    pub(super) fn confirmed(&mut self, mark: u64) -> Option<PendingRequest> {
        self.waiting.remove(&(WaitingFor::Confirmation, mark))
    }

    /// Lets a request wait for the leader's answer on this link. Returns the `ID` to forward it with.
    pub(super) fn forward(&mut self, link: LinkId, pending: PendingRequest) -> Option<RequestId> {
        self.next += 1;
        self.insert((WaitingFor::Answer(link), self.next), pending);
        RequestId::new(format!("{FORWARDED}{}", self.next))
    }

    /// Takes the request that the leader has answered on this link.
    pub(super) fn answered(&mut self, link: LinkId, id: &RequestId) -> Option<PendingRequest> {
        let number = id.as_str().strip_prefix(FORWARDED)?.parse().ok()?;
        self.waiting.remove(&(WaitingFor::Answer(link), number))
    }

    /// Removes requests whose sender used this link, and returns those that were forwarded over it.
    pub(super) fn closed(&mut self, link: LinkId) -> Closed {
        let unanswered = self.take_all(WaitingFor::Answer(link));
        let is_gone = |pending: &PendingRequest| pending.reply.link == link;
        self.mark_proposals(is_gone);
        let gone = self.take_if(.., |what, pending| is_gone(pending) && !matches!(what, WaitingFor::Agreement { .. }));
        let abandoned = gone.filter(|(_, pending)| pending.acquires()).filter_map(|((what, number), pending)| {
            let WaitingFor::Answer(over) = what else { return None };
            Some((over, RequestId::new(format!("{FORWARDED}{number}"))?, pending))
        });
        Closed { unanswered, abandoned: abandoned.collect() }
    }

    /// Cancels a lease request because a member says that its sender is gone. Returns the request if it still waited.
    /// If its entry is being committed, the lease will be given back.
    pub(super) fn cancel(&mut self, link: LinkId, id: &RequestId) -> Option<PendingRequest> {
        let is_it = |pending: &PendingRequest| {
            pending.reply.link == link && pending.reply.id.as_ref() == Some(id) && pending.acquires()
        };
        self.mark_proposals(is_it);
        let not_proposed = [WaitingFor::Lease, WaitingFor::Leader, WaitingFor::Confirmation];
        not_proposed.into_iter().find_map(|what| self.take_first(what, is_it))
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
        self.push(WaitingFor::Lease, pending);
    }

    /// Takes the request that has waited longest for this lease.
    pub(super) fn next_for_lease(&mut self, name: &str) -> Option<PendingRequest> {
        let waits = |pending: &PendingRequest| matches!(&pending.body, Body::Lease(request) if request.name == name);
        self.take_first(WaitingFor::Lease, waits)
    }

    /// Takes all requests that wait for leases, because this node no longer leads.
    pub(super) fn take_lease_waiters(&mut self) -> Vec<PendingRequest> {
        self.granted.clear();
        self.take_all(WaitingFor::Lease)
    }

    /// Delays a refusal. A client with a wrong clock would otherwise take the lease and claim the tick again in a fast
    /// loop.
    pub(super) fn delay(&mut self, pending: PendingRequest, now: Time) {
        self.push(WaitingFor::Tick, PendingRequest { until: now + REFUSED_AFTER, ..pending });
    }

    /// Lets a request wait until this member leads. Only one transfer is possible at a time, so an earlier one is
    /// dispatched anew.
    pub(super) fn hold_transfer(&mut self, pending: PendingRequest, to: RaftId) {
        if let Some((before, _)) = self.take_transfer() {
            self.hold(before);
        }
        self.push(WaitingFor::Transfer(to), pending);
    }

    /// Takes the request that waits for a new leader.
    pub(super) fn take_transfer(&mut self) -> Option<(PendingRequest, RaftId)> {
        let (&key, _) = self.waiting.range((WaitingFor::Transfer(RaftId(0)), 0)..).next()?;
        let WaitingFor::Transfer(to) = key.0 else { return None };
        Some((self.waiting.remove(&key)?, to))
    }

    /// When [`PendingRequests::overdue`] is due, or earlier.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.earliest
    }

    /// Takes the requests whose deadline has passed, with what they waited for.
    pub(super) fn overdue(&mut self, now: Time) -> Vec<(PendingRequest, WaitingFor)> {
        if self.earliest.is_none_or(|earliest| earliest > now) {
            return Vec::new();
        }
        let over = self.take_if(.., |_, pending| pending.until <= now);
        let over = over.map(|((what, _), pending)| (pending, what)).collect();
        self.earliest = self.waiting.values().map(|pending| pending.until).min();
        over
    }

    /// Takes all requests, because this node leaves its group.
    pub(super) fn drain(&mut self) -> Vec<PendingRequest> {
        let old = std::mem::take(self);
        self.next = old.next;
        old.waiting.into_values().collect()
    }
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
            WaitingFor::Agreement { index: 7, term: 1 },
            WaitingFor::Confirmation,
            WaitingFor::Answer(LinkId(1)),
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
            Body::Lease(Box::new(mutirao_wire::LeaseRequest { name: "backup".to_owned(), action }))
        };
        let mut follower = PendingRequests::default();
        let mut leader = PendingRequests::default();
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
