//! Chooses which nodes to ask. Each goal is pursued with one node after another until an answer settles it.
//!
//! ```text
//!   pursue(goal) ──> ask the last node that answered ──(no answer in time, or a failure)──> also ask the next node
//!                         │ answer                                                               │ answer
//!                         └────────────────────────────> settle(goal) <──────────────────────────┘
//! ```
//!
//! All requests are about the same lease and holder, so repeating them is harmless. The time of a lease counts from
//! when the answered request was sent.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, LeaseAction, LeaseRequest};

/// Maximum number of simultaneous requests for one goal. Each needs a thread.
const MAX_UNDER_WAY: usize = 6;

/// Pause after all nodes have failed, in case they refuse at once.
const PAUSE: Duration = Duration::from_millis(500);

/// Purpose of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Goal {
    /// Get the lease.
    Acquire,
    /// Renew the lease.
    Renew,
    /// Release the lease.
    Release,
    /// Claim this tick of the timetable.
    Tick(u64),
    /// Find other nodes to ask.
    Members,
}

/// A request that has not been answered.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Ask {
    pub(super) goal: Goal,
    /// Number of the holder name that the request was sent with. Answers for earlier names are ignored.
    pub(super) tenure: u64,
    pub(super) node: Address,
    /// Time just before the request was sent.
    pub(super) sent: Time,
}

/// A request to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    /// Number of the request.
    pub(super) ask: u64,
    /// Address of the node.
    pub(super) node: Address,
    /// Content of the request.
    pub(super) body: Body,
    /// Time limit for the answer.
    pub(super) patience: Duration,
}

/// A goal that has not been reached.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Pursuit {
    goal: Goal,
    body: Body,
    /// Time after which the next node is asked as well.
    hedge: Duration,
    patience: Duration,
    next_at: Time,
    /// Number of requests so far.
    asked: u32,
}

/// All requests of a candidate.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct Requests {
    told: Vec<Address>,
    learnt: Vec<Address>,
    /// Index of the last node that answered, in `told` followed by `learnt`.
    current: usize,
    pursuits: Vec<Pursuit>,
    under_way: SortedMap<u64, Ask>,
    next: u64,
    tenure: u64,
}

impl Requests {
    /// Creates an empty set of requests. `told` contains at least one node.
    pub(super) fn new(told: Vec<Address>) -> Requests {
        Requests { told, ..Requests::default() }
    }

    /// Starts to pursue a goal and replaces a previous pursuit of it. If a node has not answered within `hedge`, the
    /// next one is asked as well. `patience` is the time limit for each answer.
    pub(super) fn pursue(&mut self, goal: Goal, body: Body, hedge: Duration, patience: Duration, now: Time) {
        self.settle(goal);
        self.pursuits.push(Pursuit { goal, body, hedge, patience, next_at: now, asked: 0 });
    }

    /// Whether a goal is being pursued.
    pub(super) fn pursues(&self, goal: Goal) -> bool {
        self.pursuits.iter().any(|pursuit| pursuit.goal == goal)
    }

    /// Number of requests for a goal that is being pursued.
    pub(super) fn asked(&self, goal: Goal) -> u32 {
        self.pursuits.iter().find(|pursuit| pursuit.goal == goal).map_or(0, |pursuit| pursuit.asked)
    }

    /// Stops pursuing a goal. Later answers may still be useful.
    pub(super) fn settle(&mut self, goal: Goal) {
        self.pursuits.retain(|pursuit| pursuit.goal != goal);
    }

    /// Switches to the next holder name: drops all goals and ignores outstanding answers.
    pub(super) fn next_tenure(&mut self) {
        self.tenure += 1;
        self.pursuits.clear();
    }

    /// A single request to the last node that answered. It is not repeated.
    pub(super) fn once(&mut self, goal: Goal, body: Body, patience: Duration, now: Time) -> Request {
        let node = self.node(0);
        self.question(goal, node, body, patience, now)
    }

    /// All requests that are due.
    pub(super) fn due(&mut self, now: Time) -> Vec<Request> {
        let mut due = Vec::new();
        for nth in 0..self.pursuits.len() {
            let Pursuit { goal, next_at, hedge, patience, asked, .. } = self.pursuits[nth];
            if next_at > now {
                continue;
            }
            self.pursuits[nth].next_at = now + hedge;
            if self.count(goal) < MAX_UNDER_WAY {
                let node = self.node(asked as usize);
                let body = self.pursuits[nth].body.clone();
                self.pursuits[nth].asked += 1;
                due.push(self.question(goal, node, body, patience, now));
            }
        }
        due
    }

    /// Removes an answered or failed request. Returns it unless it belongs to an earlier holder name.
    pub(super) fn answered(&mut self, ask: u64) -> Option<Ask> {
        let ask = self.under_way.remove(&ask)?;
        (ask.tenure == self.tenure).then_some(ask)
    }

    /// Asks this node first from now on, because it gave a useful answer.
    pub(super) fn prefer(&mut self, node: &Address) {
        let index = self.nodes().position(|known| known == node);
        self.current = index.unwrap_or(self.current);
    }

    /// Handles a failure of a node: the next one is asked soon.
    pub(super) fn trouble(&mut self, ask: &Ask, now: Time) {
        let count = self.told.len() + self.learnt.len();
        let Some(pursuit) = self.pursuits.iter_mut().find(|pursuit| pursuit.goal == ask.goal) else { return };
        // After all nodes have failed, pause: a leader must first be elected, or a node started.
        let others = !(pursuit.asked as usize).is_multiple_of(count.max(1));
        let pause = if others { Duration::ZERO } else { PAUSE.min(pursuit.hedge) };
        pursuit.next_at = pursuit.next_at.min(now + pause);
    }

    /// Adds the members of the group as further nodes to ask.
    pub(super) fn learn(&mut self, mut members: Vec<Address>) {
        let current = self.node(0);
        members.retain(|member| !self.told.contains(member));
        self.learnt = members;
        let index = self.nodes().position(|node| *node == current);
        self.current = index.unwrap_or(0);
    }

    /// Time of the next request.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.pursuits.iter().map(|pursuit| pursuit.next_at).min()
    }

    /// All nodes, beginning with the last one that answered.
    pub(super) fn in_turn(&self) -> Vec<Address> {
        (0..self.nodes().count()).map(|turn| self.node(turn)).collect()
    }

    fn nodes(&self) -> impl Iterator<Item = &Address> {
        self.told.iter().chain(&self.learnt)
    }

    /// The node for the `turn`-th request.
    fn node(&self, turn: usize) -> Address {
        let count = (self.told.len() + self.learnt.len()).max(1);
        let node = self.nodes().nth((self.current + turn) % count);
        node.or(self.told.first()).expect("a candidate has at least one node").clone()
    }

    fn count(&self, goal: Goal) -> usize {
        self.under_way.values().filter(|ask| ask.goal == goal && ask.tenure == self.tenure).count()
    }

    fn question(&mut self, goal: Goal, node: Address, body: Body, patience: Duration, now: Time) -> Request {
        self.next += 1;
        self.under_way.insert(self.next, Ask { goal, tenure: self.tenure, node: node.clone(), sent: now });
        Request { ask: self.next, node, body, patience }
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

    fn asks(nodes: &[&str]) -> Requests {
        Requests::new(nodes.iter().map(|node| node.parse().unwrap()).collect())
    }

    fn pursue(asks: &mut Requests, now: Time) {
        asks.pursue(Goal::Renew, Body::MembersQuestion, HEDGE, HEDGE * 5, now);
    }

    fn whom(questions: &[Request]) -> Vec<String> {
        questions.iter().map(|question| question.node.to_string()).collect()
    }

    #[test]
    fn a_silent_node_costs_a_hedge_and_a_refusal_nothing() {
        let mut asks = asks(&["a:1", "b:2"]);
        asks.learn(vec!["b:2".parse().unwrap(), "c:3".parse().unwrap()]);
        pursue(&mut asks, at(0));
        let first = asks.due(at(0));
        assert_eq!((whom(&first), asks.due(at(99)).len(), asks.deadline()), (vec!["a:1".to_owned()], 0, Some(at(100))));
        let second = asks.due(at(100));
        assert_eq!(whom(&second), ["b:2"]);
        let refused = asks.answered(second[0].ask).unwrap();
        asks.trouble(&refused, at(110));
        let third = asks.due(at(110));
        assert_eq!(whom(&third), ["c:3"], "one that is learnt");
        let refused = asks.answered(third[0].ask).unwrap();
        asks.trouble(&refused, at(120));
        assert_eq!(asks.due(at(120)).len(), 0, "all were asked: now there is a pause");
        // The first node answers late. The lease counts from when that node was asked.
        let answered = asks.answered(first[0].ask).unwrap();
        assert_eq!((answered.sent, asks.asked(Goal::Renew)), (at(0), 3));
    }

    #[test]
    fn who_answered_last_is_asked_first() {
        let mut asks = asks(&["a:1", "b:2"]);
        asks.prefer(&"b:2".parse().unwrap());
        pursue(&mut asks, at(0));
        assert_eq!(whom(&asks.due(at(0))), ["b:2"]);
        asks.learn(vec!["c:3".parse().unwrap()]);
        asks.prefer(&"c:3".parse().unwrap());
        pursue(&mut asks, at(1));
        assert_eq!(whom(&asks.due(at(1))), ["c:3"]);
        asks.learn(Vec::new());
        pursue(&mut asks, at(2));
        assert_eq!(whom(&asks.due(at(2))), ["a:1"], "it is no member any more");
    }

    #[test]
    fn silent_nodes_do_not_pile_up_and_old_tenures_do_not_count() {
        let mut asks = asks(&["a:1"]);
        pursue(&mut asks, at(0));
        let all: Vec<Request> = (0..100).flat_map(|nth| asks.due(at(nth * 100))).collect();
        assert_eq!(all.len(), MAX_UNDER_WAY);
        asks.next_tenure();
        assert_eq!((asks.answered(all[0].ask), asks.deadline()), (None, None));
    }
}
