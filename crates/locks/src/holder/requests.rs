//! Chooses which masters a lock holder asks, so that one silent master does not cost it the lease. The request for each
//! *goal*, such as renewing the lease, is *hedged*: it is sent to one node after another until one gives a final
//! answer.
//!
//! ```text
//!   start_goal ────> ask the last node that answered ──(no answer in time, or a failure)──> also ask the next node
//!                         │ answer                                                               │ answer
//!                         └────────────────────────────> finish_goal <───────────────────────────┘
//! ```
//!
//! All requests are about the same lease and holder, so repeating them is harmless. The time of a lease counts from
//! when the answered request was sent.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, LeaseAction, LeaseRequest};

/// Maximum number of simultaneous requests for one goal. Each needs a thread.
const MAX_IN_FLIGHT: usize = 6;

/// The delay after all nodes have failed, which avoids a busy loop if they refuse immediately.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Purpose of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Goal {
    /// Get the lease.
    Acquire,
    /// Renew the lease.
    Renew,
    /// Release the lease.
    Release,
    /// Claim the scheduled run that is due at this time, in Unix seconds.
    Tick(u64),
    /// Find other nodes to ask.
    Members,
}

/// A request that has not been answered.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct HedgedAttempt {
    pub(super) goal: Goal,
    /// The counter in the holder name that the request was sent with. The name changes after each acquisition of the
    /// lease, and answers for earlier names are ignored.
    pub(super) generation: u64,
    pub(super) node: Address,
    /// Time just before the request was sent.
    pub(super) sent: Time,
}

/// A request to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CandidateRequest {
    pub(super) id: u64,
    pub(super) node: Address,
    pub(super) body: Body,
    /// Time limit for the answer.
    pub(super) timeout: Duration,
}

/// A goal that has not been reached.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ActiveGoal {
    goal: Goal,
    body: Body,
    /// Time after which the next node is asked as well.
    hedge: Duration,
    timeout: Duration,
    next_at: Time,
    /// Number of requests so far.
    attempts: u32,
}

/// The active goals and outstanding requests of one process that competes for a lease, and the nodes that it can ask.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct HedgedRequests {
    configured: Vec<Address>,
    discovered: Vec<Address>,
    /// Index of the last node that answered, in `configured` followed by `discovered`.
    current: usize,
    goals: Vec<ActiveGoal>,
    in_flight: BTreeMap<u64, HedgedAttempt>,
    next: u64,
    generation: u64,
}

impl HedgedRequests {
    /// Creates an empty set of requests. `configured` contains at least one node.
    pub(super) fn new(configured: Vec<Address>) -> HedgedRequests {
        HedgedRequests { configured, ..HedgedRequests::default() }
    }

    /// Starts sending requests for a goal, restarting it if it is already active. If a node has not answered within
    /// `hedge`, the next one is asked as well. `timeout` applies to each request.
    pub(super) fn start_goal(&mut self, goal: Goal, body: Body, hedge: Duration, timeout: Duration, now: Time) {
        self.finish_goal(goal);
        self.goals.push(ActiveGoal { goal, body, hedge, timeout, next_at: now, attempts: 0 });
    }

    /// Whether requests are being sent for a goal.
    pub(super) fn is_active(&self, goal: Goal) -> bool {
        self.goals.iter().any(|active| active.goal == goal)
    }

    /// The number of requests sent so far for an active goal.
    pub(super) fn attempts(&self, goal: Goal) -> u32 {
        self.goals.iter().find(|active| active.goal == goal).map_or(0, |active| active.attempts)
    }

    /// Stops sending requests for a goal. Requests in flight stay tracked, because their answers may still be useful.
    pub(super) fn finish_goal(&mut self, goal: Goal) {
        self.goals.retain(|active| active.goal != goal);
    }

    /// Switches to the next holder name: drops all goals and ignores outstanding answers.
    pub(super) fn next_generation(&mut self) {
        self.generation += 1;
        self.goals.clear();
    }

    /// A single request to the last node that answered. It is not repeated.
    pub(super) fn single_request(&mut self, goal: Goal, body: Body, timeout: Duration, now: Time) -> CandidateRequest {
        let node = self.node(0);
        self.new_request(goal, node, body, timeout, now)
    }

    /// All requests that are due.
    pub(super) fn due(&mut self, now: Time) -> Vec<CandidateRequest> {
        let mut due = Vec::new();
        for nth in 0..self.goals.len() {
            let ActiveGoal { goal, next_at, hedge, timeout, attempts, .. } = self.goals[nth];
            if next_at > now {
                continue;
            }
            self.goals[nth].next_at = now + hedge;
            if self.count(goal) < MAX_IN_FLIGHT {
                let node = self.node(attempts as usize);
                let body = self.goals[nth].body.clone();
                self.goals[nth].attempts += 1;
                due.push(self.new_request(goal, node, body, timeout, now));
            }
        }
        due
    }

    /// Removes an answered or failed request. Returns it unless it belongs to an earlier holder name.
    pub(super) fn take_attempt(&mut self, attempt: u64) -> Option<HedgedAttempt> {
        let attempt = self.in_flight.remove(&attempt)?;
        (attempt.generation == self.generation).then_some(attempt)
    }

    /// Asks this node first from now on, because it gave a useful answer.
    pub(super) fn prefer(&mut self, node: &Address) {
        let index = self.nodes().position(|known| known == node);
        self.current = index.unwrap_or(self.current);
    }

    /// Handles a failure of a node: the next one is asked soon.
    pub(super) fn on_failure(&mut self, attempt: &HedgedAttempt, now: Time) {
        let count = self.configured.len() + self.discovered.len();
        let Some(active) = self.goals.iter_mut().find(|active| active.goal == attempt.goal) else { return };
        // Pause each time that all nodes have failed, because nothing will succeed until a leader is elected or a node
        // starts.
        let others = !(active.attempts as usize).is_multiple_of(count.max(1));
        let pause = if others { Duration::ZERO } else { RETRY_DELAY.min(active.hedge) };
        active.next_at = active.next_at.min(now + pause);
    }

    /// Adds the members of the group as further nodes to ask.
    pub(super) fn set_discovered(&mut self, mut members: Vec<Address>) {
        let current = self.node(0);
        members.retain(|member| !self.configured.contains(member));
        self.discovered = members;
        let index = self.nodes().position(|node| *node == current);
        self.current = index.unwrap_or(0);
    }

    /// Time of the next request.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.goals.iter().map(|active| active.next_at).min()
    }

    /// All nodes, beginning with the last one that answered.
    pub(super) fn nodes_in_order(&self) -> Vec<Address> {
        (0..self.nodes().count()).map(|turn| self.node(turn)).collect()
    }

    fn nodes(&self) -> impl Iterator<Item = &Address> {
        self.configured.iter().chain(&self.discovered)
    }

    /// The node to ask for a goal's `turn`-th request. Turn 0 is the last node that answered, and the others follow in
    /// rotation.
    fn node(&self, turn: usize) -> Address {
        let count = (self.configured.len() + self.discovered.len()).max(1);
        let node = self.nodes().nth((self.current + turn) % count);
        node.or(self.configured.first()).expect("a candidate has at least one node").clone()
    }

    fn count(&self, goal: Goal) -> usize {
        self.in_flight.values().filter(|attempt| attempt.goal == goal && attempt.generation == self.generation).count()
    }

    fn new_request(&mut self, goal: Goal, node: Address, body: Body, timeout: Duration, now: Time) -> CandidateRequest {
        self.next += 1;
        self.in_flight
            .insert(self.next, HedgedAttempt { goal, generation: self.generation, node: node.clone(), sent: now });
        CandidateRequest { id: self.next, node, body, timeout }
    }
}

/// Creates a request about a lease.
pub(super) fn request(name: &str, action: LeaseAction) -> Body {
    Body::Lease(Box::new(LeaseRequest { name: name.to_owned(), action }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEDGE: Duration = Duration::from_millis(100);

    fn at(ms: u64) -> Time {
        Time::from_micros(ms * 1000)
    }

    fn with_nodes(nodes: &[&str]) -> HedgedRequests {
        HedgedRequests::new(nodes.iter().map(|node| node.parse().unwrap()).collect())
    }

    fn start_goal(requests: &mut HedgedRequests, now: Time) {
        requests.start_goal(Goal::Renew, Body::MembersQuestion, HEDGE, HEDGE * 5, now);
    }

    fn recipients(questions: &[CandidateRequest]) -> Vec<String> {
        questions.iter().map(|request| request.node.to_string()).collect()
    }

    #[test]
    fn the_next_node_is_tried_after_the_hedge_delay_or_at_once_after_a_refusal() {
        let mut requests = with_nodes(&["a:1", "b:2"]);
        requests.set_discovered(vec!["b:2".parse().unwrap(), "c:3".parse().unwrap()]);
        start_goal(&mut requests, at(0));
        let first = requests.due(at(0));
        assert_eq!(
            (recipients(&first), requests.due(at(99)).len(), requests.deadline()),
            (vec!["a:1".to_owned()], 0, Some(at(100)))
        );
        let second = requests.due(at(100));
        assert_eq!(recipients(&second), ["b:2"]);
        let refused = requests.take_attempt(second[0].id).unwrap();
        requests.on_failure(&refused, at(110));
        let third = requests.due(at(110));
        assert_eq!(recipients(&third), ["c:3"], "one that is learnt");
        let refused = requests.take_attempt(third[0].id).unwrap();
        requests.on_failure(&refused, at(120));
        assert_eq!(requests.due(at(120)).len(), 0, "all were asked: now there is a pause");
        // The first node answers late. The lease counts from when that node was asked.
        let answered = requests.take_attempt(first[0].id).unwrap();
        assert_eq!((answered.sent, requests.attempts(Goal::Renew)), (at(0), 3));
    }

    #[test]
    fn the_node_that_answered_last_is_asked_first() {
        let mut requests = with_nodes(&["a:1", "b:2"]);
        requests.prefer(&"b:2".parse().unwrap());
        start_goal(&mut requests, at(0));
        assert_eq!(recipients(&requests.due(at(0))), ["b:2"]);
        requests.set_discovered(vec!["c:3".parse().unwrap()]);
        requests.prefer(&"c:3".parse().unwrap());
        start_goal(&mut requests, at(1));
        assert_eq!(recipients(&requests.due(at(1))), ["c:3"]);
        requests.set_discovered(Vec::new());
        start_goal(&mut requests, at(2));
        assert_eq!(recipients(&requests.due(at(2))), ["a:1"], "it is no member any more");
    }

    #[test]
    fn requests_to_silent_nodes_do_not_pile_up_and_old_generations_are_ignored() {
        let mut requests = with_nodes(&["a:1"]);
        start_goal(&mut requests, at(0));
        let all: Vec<CandidateRequest> = (0..100).flat_map(|nth| requests.due(at(nth * 100))).collect();
        assert_eq!(all.len(), MAX_IN_FLIGHT);
        requests.next_generation();
        assert_eq!((requests.take_attempt(all[0].id), requests.deadline()), (None, None));
    }
}
