//! Requests to the group that cannot be answered at once. Each has a deadline for its answer.

use std::collections::BTreeMap;
use std::ops::{RangeBounds, RangeInclusive};
use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, LeaseAction, RaftId, RequestId};

/// How long a request waits for a leader, and then for the leader's answer. This exceeds the duration of any election
/// while a majority is reachable.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to delay the refusal when a client claims a *tick* (the time of a scheduled run) that is years ahead.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of requests that may wait at a time.
pub(super) const MAX_WAITING: usize = 10_000;

/// The prefix of the `ID` of forwarded requests.
const FORWARDED_PREFIX: &str = "group-";

/// A pending request with its sender.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingRequest {
    pub(super) reply: Reply,
    pub(super) body: Body,
    /// The deadline for an answer.
    pub(super) until: Time,
    /// Whether another member forwarded the request. If so, it is not forwarded again.
    pub(super) is_forwarded: bool,
    /// Whether a previous leader received the request and may have executed it.
    pub(super) may_have_executed: bool,
    /// Whether the sender's connection has closed. If so, any lease granted to the request is released again.
    pub(super) sender_gone: bool,
}

impl PendingRequest {
    /// The lease name and the action, if this request operates on a single lease.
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
pub(super) struct ClosedLinkRequests {
    /// Requests that were forwarded over this link and not answered.
    pub(super) unanswered: Vec<PendingRequest>,
    /// The lease requests whose client used the closed link and that were already forwarded, each with the link to the
    /// leader and the `ID` it was forwarded under.
    pub(super) abandoned: Vec<(LinkId, RequestId, PendingRequest)>,
}

/// What a request waits for, and what is known about it if its deadline passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum WaitingFor {
    /// Waiting for a leader. Nothing was done.
    Leader,
    /// Waiting for a lease that another holder has.
    Lease,
    /// Waiting for a deliberately delayed refusal: the client claimed a scheduled run that is years in the future.
    /// Nothing was done.
    Tick,
    /// Waiting for a majority to commit the entry. It may still be committed.
    Agreement { index: u64, term: u64 },
    /// Waiting for a majority to confirm that this node leads. Nothing was done.
    Confirmation,
    /// Waiting for the leader's answer on this link. The request may have been executed.
    Answer(LinkId),
    /// Waiting for this member to become leader.
    Transfer(RaftId),
}

/// The key of a pending request: what it is waiting for, and a sequence number that orders such requests by age.
type WaitKey = (WaitingFor, u64);

fn keys(first: WaitingFor, last: WaitingFor) -> RangeInclusive<WaitKey> {
    (first, 0)..=(last, u64::MAX)
}

/// The outcome of a proposed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProposalOutcome {
    /// The entry was committed.
    Committed(PendingRequest),
    /// Another entry was committed at its index, so it was not executed.
    Displaced(PendingRequest),
}

/// Whether an answer with this `ID` belongs to a forwarded request.
pub fn is_forwarded(id: &RequestId) -> bool {
    id.as_str().starts_with(FORWARDED_PREFIX)
}

/// All pending requests, by what they wait for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct PendingRequests {
    waiting: BTreeMap<WaitKey, PendingRequest>,
    /// For each lease, the last forwarded request to which it was granted. The grant is revoked if the client
    /// disconnects before it gets the answer.
    granted: BTreeMap<String, (LinkId, Option<RequestId>, u64)>,
    /// The counter for confirmation tags and forwarded request ids. Values are never reused, because answers may arrive
    /// late.
    next: u64,
    /// A lower bound on the deadlines of all pending requests. It is cached because it is read on every input, and is
    /// recomputed only once that time has passed.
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

    fn insert(&mut self, key: WaitKey, pending: PendingRequest) {
        self.earliest = Some(self.earliest.map_or(pending.until, |earliest| earliest.min(pending.until)));
        self.waiting.insert(key, pending);
    }

    /// Queues a request behind the others that are waiting for the same thing.
    fn push(&mut self, waiting_for: WaitingFor, pending: PendingRequest) {
        let number =
            self.waiting.range(keys(waiting_for, waiting_for)).next_back().map_or(0, |((_, last), _)| last + 1);
        self.insert((waiting_for, number), pending);
    }

    fn take_if(
        &mut self,
        range: impl RangeBounds<WaitKey>,
        wanted: impl Fn(WaitingFor, &PendingRequest) -> bool,
    ) -> impl Iterator<Item = (WaitKey, PendingRequest)> {
        let found = self.waiting.range(range).filter(|((waiting_for, _), pending)| wanted(*waiting_for, pending));
        let found: Vec<WaitKey> = found.map(|(key, _)| *key).collect();
        found.into_iter().filter_map(|key| self.waiting.remove_entry(&key))
    }

    fn take_all(&mut self, waiting_for: WaitingFor) -> Vec<PendingRequest> {
        self.take_if(keys(waiting_for, waiting_for), |_, _| true).map(|(_, pending)| pending).collect()
    }

    fn take_first(
        &mut self,
        waiting_for: WaitingFor,
        wanted: impl Fn(&PendingRequest) -> bool,
    ) -> Option<PendingRequest> {
        let (&key, _) = self.waiting.range(keys(waiting_for, waiting_for)).find(|(_, pending)| wanted(pending))?;
        self.waiting.remove(&key)
    }

    /// Marks the proposed requests whose sender has disconnected. They stay queued, because a proposal cannot be
    /// withdrawn.
    fn mark_proposals(&mut self, sender_gone: impl Fn(&PendingRequest) -> bool) {
        for ((waiting_for, _), pending) in &mut self.waiting {
            pending.sender_gone |= matches!(waiting_for, WaitingFor::Agreement { .. }) && sender_gone(pending);
        }
    }

    /// Queues a request until a leader is known.
    pub(super) fn hold(&mut self, pending: PendingRequest) {
        self.push(WaitingFor::Leader, pending);
    }

    /// Takes the requests that are waiting for a leader.
    pub(super) fn take_held(&mut self) -> Vec<PendingRequest> {
        self.take_all(WaitingFor::Leader)
    }

    /// Queues a request until the entry with this index and term is committed.
    pub(super) fn propose(&mut self, index: u64, term: u64, pending: PendingRequest) {
        self.push(WaitingFor::Agreement { index, term }, pending);
    }

    /// Takes the requests that were waiting for `index`, now that an entry of `term` has been committed there.
    pub(super) fn on_committed(&mut self, index: u64, term: u64) -> Vec<ProposalOutcome> {
        // If a snapshot covers an index, this is never called for it. Its requests then time out, although they may
        // have been executed.
        let entry = |term| WaitingFor::Agreement { index, term };
        self.take_if(keys(entry(0), entry(u64::MAX)), |_, _| true)
            .map(|((waiting_for, _), pending)| {
                if waiting_for == entry(term) {
                    ProposalOutcome::Committed(pending)
                } else {
                    ProposalOutcome::Displaced(pending)
                }
            })
            .collect()
    }

    /// Queues a request until the leadership is confirmed. Returns the tag that identifies the confirmation.
    pub(super) fn await_confirmation(&mut self, pending: PendingRequest) -> u64 {
        self.next += 1;
        self.insert((WaitingFor::Confirmation, self.next), pending);
        self.next
    }

    /// Takes the request that waited for this confirmation.
    pub(super) fn take_confirmed(&mut self, tag: u64) -> Option<PendingRequest> {
        self.waiting.remove(&(WaitingFor::Confirmation, tag))
    }

    /// Queues a request until the leader answers on this link. Returns the `ID` to forward it with.
    pub(super) fn forward(&mut self, link: LinkId, pending: PendingRequest) -> Option<RequestId> {
        self.next += 1;
        self.insert((WaitingFor::Answer(link), self.next), pending);
        RequestId::new(format!("{FORWARDED_PREFIX}{}", self.next))
    }

    /// Takes the request that the leader has answered on this link.
    pub(super) fn take_answered(&mut self, link: LinkId, id: &RequestId) -> Option<PendingRequest> {
        let number = id.as_str().strip_prefix(FORWARDED_PREFIX)?.parse().ok()?;
        self.waiting.remove(&(WaitingFor::Answer(link), number))
    }

    /// Handles a closed link. Drops the requests that arrived on it, except those already proposed. Returns the
    /// requests that were forwarded over it, and the dropped lease requests that must be cancelled at the leader.
    pub(super) fn on_link_closed(&mut self, link: LinkId) -> ClosedLinkRequests {
        let unanswered = self.take_all(WaitingFor::Answer(link));
        let sender_gone = |pending: &PendingRequest| pending.reply.link == link;
        self.mark_proposals(sender_gone);
        let gone = self.take_if(.., |waiting_for, pending| {
            sender_gone(pending) && !matches!(waiting_for, WaitingFor::Agreement { .. })
        });
        let abandoned =
            gone.filter(|(_, pending)| pending.acquires()).filter_map(|((waiting_for, number), pending)| {
                let WaitingFor::Answer(over) = waiting_for else { return None };
                Some((over, RequestId::new(format!("{FORWARDED_PREFIX}{number}"))?, pending))
            });
        ClosedLinkRequests { unanswered, abandoned: abandoned.collect() }
    }

    /// Cancels a forwarded lease request whose client has disconnected. Returns the request if it was still queued. If
    /// it was already proposed, the lease is released once granted.
    pub(super) fn cancel(&mut self, link: LinkId, id: &RequestId) -> Option<PendingRequest> {
        let matches = |pending: &PendingRequest| {
            pending.reply.link == link && pending.reply.id.as_ref() == Some(id) && pending.acquires()
        };
        self.mark_proposals(matches);
        let not_proposed = [WaitingFor::Lease, WaitingFor::Leader, WaitingFor::Confirmation];
        not_proposed.into_iter().find_map(|waiting_for| self.take_first(waiting_for, matches))
    }

    /// Records the request and log index of a lease's latest grant.
    pub(super) fn record_grant(&mut self, name: &str, reply: &Reply, index: u64) {
        self.granted.insert(name.to_owned(), (reply.link, reply.id.clone(), index));
    }

    /// The index of the entry that granted the lease to this request.
    pub(super) fn grant_of(&self, name: &str, link: LinkId, id: &RequestId) -> Option<u64> {
        let (over, asked, index) = self.granted.get(name)?;
        (*over == link && asked.as_ref() == Some(id)).then_some(*index)
    }

    /// Clears the record of a lease's last grant, once the lease is free.
    pub(super) fn clear_grant(&mut self, name: &str) {
        self.granted.remove(name);
    }

    /// Queues a request until its lease becomes free.
    pub(super) fn await_lease(&mut self, pending: PendingRequest) {
        self.push(WaitingFor::Lease, pending);
    }

    /// Takes the request that has waited longest for this lease.
    pub(super) fn next_for_lease(&mut self, name: &str) -> Option<PendingRequest> {
        let waits = |pending: &PendingRequest| matches!(&pending.body, Body::Lease(request) if request.name == name);
        self.take_first(WaitingFor::Lease, waits)
    }

    /// Takes all requests waiting for leases, because this node is no longer the leader.
    pub(super) fn take_lease_waiters(&mut self) -> Vec<PendingRequest> {
        self.granted.clear();
        self.take_all(WaitingFor::Lease)
    }

    /// Delays the refusal of a claim for a scheduled run that is far in the future. A client with a wrong clock would
    /// otherwise take the lease and repeat the claim in a tight loop.
    pub(super) fn delay(&mut self, pending: PendingRequest, now: Time) {
        self.push(WaitingFor::Tick, PendingRequest { until: now + REFUSAL_DELAY, ..pending });
    }

    /// Queues a request until member `to` is the leader. Only one transfer is possible at a time, so any earlier
    /// request is dispatched again.
    pub(super) fn hold_transfer(&mut self, pending: PendingRequest, to: RaftId) {
        if let Some((before, _)) = self.take_transfer() {
            self.hold(before);
        }
        self.push(WaitingFor::Transfer(to), pending);
    }

    /// Takes the pending leadership transfer request, with its target.
    pub(super) fn take_transfer(&mut self) -> Option<(PendingRequest, RaftId)> {
        let (&key, _) = self.waiting.range((WaitingFor::Transfer(RaftId(0)), 0)..).next()?;
        let WaitingFor::Transfer(to) = key.0 else { return None };
        Some((self.waiting.remove(&key)?, to))
    }

    /// When [`PendingRequests::take_overdue`] is due, or earlier.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.earliest
    }

    /// Takes the requests whose deadline has passed, with what they waited for.
    pub(super) fn take_overdue(&mut self, now: Time) -> Vec<(PendingRequest, WaitingFor)> {
        if self.earliest.is_none_or(|earliest| earliest > now) {
            return Vec::new();
        }
        let over = self.take_if(.., |_, pending| pending.until <= now);
        let over = over.map(|((waiting_for, _), pending)| (pending, waiting_for)).collect();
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
        let reply = Reply { link: LinkId(link), id: None, seq: None };
        let body = Body::LedgerQuestion;
        PendingRequest {
            reply,
            body,
            until: Time::from_micros(until),
            is_forwarded: false,
            may_have_executed: false,
            sender_gone: false,
        }
    }

    #[test]
    fn each_request_is_answered_by_its_deadline() {
        let mut requests = PendingRequests::default();
        requests.hold(pending_request(2, 10));
        requests.propose(7, 1, pending_request(4, 20));
        requests.await_confirmation(pending_request(6, 30));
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
            let over = requests.take_overdue(due);
            assert_eq!(over.iter().map(|(_, wanted)| *wanted).collect::<Vec<_>>(), [wanted]);
        }
        assert_eq!((requests.len(), requests.deadline()), (0, None));
    }

    #[test]
    fn deadlines_survive_other_answers_and_an_idle_queue_has_none() {
        let mut requests = PendingRequests::default();
        requests.propose(7, 1, pending_request(2, 10));
        requests.propose(8, 1, pending_request(4, 20));
        assert_eq!(requests.on_committed(7, 1).len(), 1);
        assert!(requests.deadline().is_some_and(|due| due <= Time::from_micros(20)));
        assert_eq!(requests.take_overdue(Time::from_micros(10)), []);
        assert_eq!((requests.deadline(), requests.len()), (Some(Time::from_micros(20)), 1));
        assert_eq!(requests.on_committed(8, 1).len(), 1);
        assert_eq!(requests.take_overdue(Time::from_micros(20)), []);
        assert_eq!((requests.deadline(), requests.len()), (None, 0));
    }

    #[test]
    fn an_entry_of_another_term_at_the_same_index_is_another_entry() {
        let mut requests = PendingRequests::default();
        requests.propose(7, 1, pending_request(2, 10));
        requests.propose(7, 3, pending_request(4, 10));
        assert_eq!(
            requests.on_committed(7, 3),
            [ProposalOutcome::Displaced(pending_request(2, 10)), ProposalOutcome::Committed(pending_request(4, 10))]
        );
        assert_eq!(requests.on_committed(7, 3), []);
    }

    #[test]
    fn an_answer_is_accepted_only_on_the_link_of_its_request() {
        let mut requests = PendingRequests::default();
        let id = requests.forward(LinkId(1), pending_request(8, 40)).unwrap();
        assert!(is_forwarded(&id));
        assert_eq!(requests.take_answered(LinkId(5), &id), None);
        assert_eq!(requests.take_answered(LinkId(1), &id), Some(pending_request(8, 40)));
        assert_eq!(requests.take_answered(LinkId(1), &id), None);
    }

    #[test]
    fn a_closed_link_drops_its_requests_and_returns_the_forwarded_ones() {
        let mut requests = PendingRequests::default();
        requests.hold(pending_request(2, 10));
        requests.forward(LinkId(1), pending_request(4, 40));
        assert_eq!(requests.on_link_closed(LinkId(2)).unanswered, []);
        assert_eq!(requests.on_link_closed(LinkId(1)).unanswered, [pending_request(4, 40)]);
        assert_eq!(requests.len(), 0);
    }
    #[test]
    fn a_disconnected_lease_waiter_is_reported_to_the_leader() {
        let acquire = || {
            let action =
                LeaseAction::Acquire { holder: "me".to_owned(), ttl: Duration::from_secs(5), wait: REQUEST_TIMEOUT };
            Body::Lease(Box::new(mutirao_wire::LeaseRequest { name: "backup".to_owned(), action }))
        };
        let mut follower = PendingRequests::default();
        let mut leader = PendingRequests::default();
        let id = follower.forward(LinkId(1), PendingRequest { body: acquire(), ..pending_request(8, 40) }).unwrap();
        follower.forward(LinkId(1), pending_request(8, 40));
        let reply = Reply { link: LinkId(2), id: Some(id.clone()), seq: None };
        let waits = PendingRequest { reply, body: acquire(), ..pending_request(2, 40) };
        leader.await_lease(waits.clone());
        let abandoned = follower.on_link_closed(LinkId(8)).abandoned;
        assert_eq!(abandoned.iter().map(|(over, id, _)| (*over, id)).collect::<Vec<_>>(), [(LinkId(1), &id)]);
        assert_eq!(leader.cancel(LinkId(4), &id), None, "another member's");
        assert_eq!(leader.cancel(LinkId(2), &id), Some(waits.clone()));
        leader.propose(7, 1, waits.clone());
        assert_eq!(leader.cancel(LinkId(2), &id), None);
        assert_eq!(
            leader.on_committed(7, 1),
            [ProposalOutcome::Committed(PendingRequest { sender_gone: true, ..waits })]
        );
    }
}
