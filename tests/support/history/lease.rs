//! The sequential model of a named lease whose term outlasts the history: a lock with increasing fencing tokens, plus
//! the claimed ticks of a schedule.

use std::collections::BTreeSet;

use stateright::semantics::SequentialSpec;

use super::check::{LinearizabilityStats, RecordedCall, SequentialModel, check};
use super::register::effect_interval;

/// A grant: its holder and its fencing token.
pub(crate) type ModelGrant = (String, u64);

/// The state of a lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaseModel {
    pub(crate) held: Option<ModelGrant>,
    /// The fencing token of the last grant.
    pub(crate) fence: u64,
    /// The last tick that was claimed.
    pub(crate) tick: u64,
}

/// An operation on a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LeaseOp {
    Acquire(String),
    Renew(ModelGrant),
    Release(ModelGrant),
    Tick(ModelGrant, u64),
    List,
}

/// The result of an operation on a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LeaseOpResult {
    /// The caller now holds the lease. `tick` is the last claimed tick, if the answer included it.
    Granted { fence: u64, tick: Option<u64> },
    /// Another client holds the lease.
    Held(ModelGrant),
    /// The operation succeeded.
    Done,
    /// The grant is no longer valid.
    Expired,
    /// This tick or a later one was already claimed.
    Claimed,
    /// The state of the lease: holder, last fencing token and tick. `None` if it is free and has no tick.
    Saw(Option<(Option<String>, u64, u64)>),
}

/// A recorded call on a lease.
pub(crate) type LeaseCall = RecordedCall<LeaseOp, LeaseOpResult>;

impl LeaseModel {
    fn is_held_by(&self, grant: &ModelGrant) -> bool {
        self.held.as_ref() == Some(grant)
    }

    fn listing(&self) -> Option<(Option<String>, u64, u64)> {
        let exists = self.held.is_some() || self.tick > 0;
        exists.then(|| (self.held.as_ref().map(|(holder, _)| holder.clone()), self.fence, self.tick))
    }
}

impl SequentialSpec for LeaseModel {
    type Op = LeaseOp;
    type Ret = LeaseOpResult;

    /// Applies an operation whose result follows from the state. An unanswered ACQUIRE is resolved beforehand, from
    /// what other calls observed.
    fn invoke(&mut self, op: &LeaseOp) -> LeaseOpResult {
        match op {
            LeaseOp::Acquire(_) => unreachable!("an ACQUIRE without an answer is settled before"),
            LeaseOp::Renew(grant) => {
                if self.is_held_by(grant) {
                    LeaseOpResult::Done
                } else {
                    LeaseOpResult::Expired
                }
            }
            LeaseOp::Release(grant) if self.is_held_by(grant) => {
                self.held = None;
                LeaseOpResult::Done
            }
            LeaseOp::Tick(grant, _) | LeaseOp::Release(grant) if !self.is_held_by(grant) => LeaseOpResult::Expired,
            LeaseOp::Release(_) => LeaseOpResult::Expired,
            LeaseOp::Tick(_, tick) if *tick <= self.tick => LeaseOpResult::Claimed,
            LeaseOp::Tick(_, tick) => {
                self.tick = *tick;
                LeaseOpResult::Done
            }
            LeaseOp::List => LeaseOpResult::Saw(self.listing()),
        }
    }
}

impl SequentialModel for LeaseModel {
    fn end_states(&self, window: &[LeaseCall]) -> Vec<LeaseModel> {
        let grants = window.iter().filter_map(|call| match (&call.op, &call.answer) {
            (LeaseOp::Acquire(holder), Some((_, LeaseOpResult::Granted { fence, .. }))) => {
                Some((holder.clone(), *fence))
            }
            _ => None,
        });
        // Fencing tokens increase, so the final holder has the largest one.
        let last = grants.chain(self.held.clone()).max_by_key(|(_, fence)| *fence);
        let fence = last.as_ref().map_or(self.fence, |(_, fence)| self.fence.max(*fence));
        let last = last.filter(|(_, last)| *last == fence);
        // A confirmed tick stays claimed. An unanswered one may or may not have been claimed.
        let ticks = |of: fn(&Option<(u64, LeaseOpResult)>) -> bool| {
            window.iter().filter_map(move |call| match call.op {
                LeaseOp::Tick(_, tick) if of(&call.answer) => Some(tick),
                _ => None,
            })
        };
        let least = ticks(|answer| matches!(answer, Some((_, LeaseOpResult::Done)))).fold(self.tick, u64::max);
        let ticks = ticks(Option::is_none).filter(|tick| *tick > least).chain([least]);
        let ends =
            |tick| BTreeSet::from([None, last.clone()]).into_iter().map(move |held| LeaseModel { held, fence, tick });
        ticks.collect::<BTreeSet<u64>>().into_iter().flat_map(ends).collect()
    }

    fn read_back(&self) -> (LeaseOp, LeaseOpResult) {
        (LeaseOp::List, LeaseOpResult::Saw(self.listing()))
    }

    fn may_change(&self, op: &LeaseOp) -> bool {
        match op {
            LeaseOp::Release(grant) => self.is_held_by(grant),
            LeaseOp::Tick(grant, tick) => self.is_held_by(grant) && *tick > self.tick,
            LeaseOp::Acquire(_) | LeaseOp::Renew(_) | LeaseOp::List => false,
        }
    }

    fn step(&mut self, op: &LeaseOp, ret: &LeaseOpResult) -> bool {
        match (op, ret) {
            (LeaseOp::Acquire(holder), LeaseOpResult::Granted { fence, tick }) => {
                let is_valid = match &self.held {
                    Some((other, held)) => other == holder && held == fence,
                    None => *fence > self.fence,
                };
                self.held = Some((holder.clone(), *fence));
                self.fence = *fence;
                is_valid && tick.is_none_or(|tick| tick == self.tick)
            }
            (LeaseOp::Acquire(holder), LeaseOpResult::Held(grant)) => self.is_held_by(grant) && grant.0 != *holder,
            // A member repeats a RELEASE whose answer it has lost, and is then told that the grant has ended. The lease
            // is released either way.
            (LeaseOp::Release(_), LeaseOpResult::Expired) => {
                self.invoke(op);
                true
            }
            (LeaseOp::Acquire(_), _) => false,
            _ => self.invoke(op) == *ret,
        }
    }
}

/// Checks the history of one lease. Assumes that no holder sent another request after an unanswered ACQUIRE.
pub(crate) fn check_lease(calls: Vec<LeaseCall>) -> Result<LinearizabilityStats, String> {
    check(LeaseModel::default(), resolve_unanswered(calls))
}

/// Resolves unanswered ACQUIREs. If its grant was observed, the ACQUIRE took effect after every call that saw an
/// earlier grant had started, and before any call that saw this grant or a later one had ended. It took effect once for
/// each grant that no client received, because members repeat requests. An ACQUIRE whose grant nobody observed can be
/// omitted.
///
/// The leader ends a grant whose client disconnected before the answer. So a grant that no client received may end at
/// any time, as if by an unanswered RELEASE.
fn resolve_unanswered(calls: Vec<LeaseCall>) -> Vec<LeaseCall> {
    let mut observations = Vec::new();
    let mut answered = BTreeSet::new();
    for call in &calls {
        let Some((ended, ret)) = &call.answer else { continue };
        let seen = match (&call.op, ret) {
            (LeaseOp::Acquire(holder), LeaseOpResult::Granted { fence, .. }) => {
                answered.insert((holder.clone(), *fence));
                (holder.clone(), *fence)
            }
            (LeaseOp::Acquire(_), LeaseOpResult::Held(grant)) => grant.clone(),
            (_, LeaseOpResult::Saw(Some((Some(holder), fence, _)))) => (holder.clone(), *fence),
            _ => continue,
        };
        observations.push((call.started, *ended, seen));
    }
    // An unanswered grant may have left no trace except its fencing token on a free lease.
    let lost = calls.iter().filter(|call| matches!(call.op, LeaseOp::Acquire(_)) && call.answer.is_none());
    if let Some(RecordedCall { op: LeaseOp::Acquire(holder), started, .. }) = lost.min_by_key(|call| call.started) {
        let known: BTreeSet<u64> = observations.iter().map(|(.., (_, fence))| *fence).collect();
        for call in &calls {
            if let Some((ended, LeaseOpResult::Saw(Some((None, fence, _))))) = &call.answer
                && started < ended
                && !known.contains(fence)
            {
                observations.push((call.started, *ended, (holder.clone(), *fence)));
            }
        }
    }
    let unanswered = |call: &LeaseCall, holder: &String| -> Vec<LeaseCall> {
        let of = |grant: &&ModelGrant| grant.0 == *holder && !answered.contains(*grant);
        let fences: BTreeSet<u64> =
            observations.iter().map(|(_, _, grant)| grant).filter(of).map(|(_, fence)| *fence).collect();
        let grant = |fence: u64| {
            let (started, ended) = effect_interval(
                call.started,
                fence,
                observations.iter().map(|(started, ended, it)| (*started, *ended, it.1)),
            );
            let answer = Some((ended, LeaseOpResult::Granted { fence, tick: None }));
            let end =
                RecordedCall { client: None, op: LeaseOp::Release((holder.clone(), fence)), started, answer: None };
            [RecordedCall { client: None, started, answer, ..call.clone() }, end]
        };
        fences.into_iter().flat_map(grant).collect()
    };
    let settle = |call: LeaseCall| match (&call.op, &call.answer) {
        (LeaseOp::Acquire(holder), None) => unanswered(&call, holder),
        (LeaseOp::Renew(_) | LeaseOp::List, None) => Vec::new(),
        _ => vec![call],
    };
    calls.into_iter().flat_map(settle).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(client: usize, started: u64, ended: u64, op: LeaseOp, ret: LeaseOpResult) -> LeaseCall {
        RecordedCall { client: Some(client), op, started, answer: Some((ended, ret)) }
    }

    fn lost(client: usize, started: u64, op: LeaseOp) -> LeaseCall {
        RecordedCall { client: Some(client), op, started, answer: None }
    }

    fn granted(holder: &str, started: u64, fence: u64) -> LeaseCall {
        call(1, started, started + 1, LeaseOp::Acquire(holder.to_owned()), LeaseOpResult::Granted { fence, tick: None })
    }

    fn done(started: u64, op: LeaseOp) -> LeaseCall {
        call(1, started, started + 1, op, LeaseOpResult::Done)
    }

    fn grant(holder: &str, fence: u64) -> ModelGrant {
        (holder.to_owned(), fence)
    }

    #[test]
    fn a_lease_that_passes_between_holders_is_linearizable() {
        let calls = vec![
            granted("a", 1, 5),
            call(2, 3, 4, LeaseOp::Acquire("b".to_owned()), LeaseOpResult::Held(grant("a", 5))),
            done(5, LeaseOp::Tick(grant("a", 5), 3)),
            call(2, 7, 8, LeaseOp::Tick(grant("a", 5), 3), LeaseOpResult::Claimed),
            done(9, LeaseOp::Release(grant("a", 5))),
            call(2, 11, 12, LeaseOp::List, LeaseOpResult::Saw(Some((None, 5, 3)))),
            granted("b", 13, 9),
            call(1, 15, 16, LeaseOp::Renew(grant("a", 5)), LeaseOpResult::Expired),
            done(17, LeaseOp::Renew(grant("b", 9))),
        ];
        let checked = check_lease(calls).unwrap();
        assert_eq!((checked.calls, checked.windows, checked.inconclusive), (9, 9, 0));
    }

    #[test]
    fn concurrent_grants_and_duplicate_tokens_are_found() {
        assert!(check_lease(vec![granted("a", 1, 5), granted("b", 3, 6)]).is_err(), "granted while it is held");
        let twice = vec![granted("a", 1, 5), done(3, LeaseOp::Release(grant("a", 5))), granted("b", 5, 5)];
        assert!(check_lease(twice).is_err(), "one fencing number for two");
        assert!(check_lease(vec![granted("a", 1, 5), granted("a", 3, 5)]).is_ok(), "said again");
    }

    #[test]
    fn a_refusal_based_on_stale_state_is_found() {
        let over = [granted("a", 1, 5), call(1, 3, 4, LeaseOp::Tick(grant("a", 5), 1), LeaseOpResult::Expired)];
        assert!(check_lease(over.to_vec()).is_err(), "it holds");
        let held = vec![
            granted("a", 1, 5),
            done(3, LeaseOp::Release(grant("a", 5))),
            call(2, 5, 6, LeaseOp::Acquire("b".to_owned()), LeaseOpResult::Held(grant("a", 5))),
        ];
        assert!(check_lease(held).is_err(), "it was released");
        let claimed =
            [granted("a", 1, 5), done(3, LeaseOp::Tick(grant("a", 5), 1)), done(5, LeaseOp::Tick(grant("a", 5), 1))];
        assert!(check_lease(claimed.to_vec()).is_err(), "one tick run twice");
    }

    #[test]
    fn an_unanswered_call_may_take_effect_windows_later() {
        let later = vec![
            granted("a", 1, 5),
            lost(1, 3, LeaseOp::Release(grant("a", 5))),
            call(2, 5, 6, LeaseOp::List, LeaseOpResult::Saw(Some((Some("a".to_owned()), 5, 0)))),
            granted("b", 7, 8),
        ];
        assert!(check_lease(later.clone()).is_ok());
        assert!(check_lease(later.into_iter().filter(|call| call.answer.is_some()).collect()).is_err());
        let tick = vec![
            granted("a", 1, 5),
            lost(1, 3, LeaseOp::Tick(grant("a", 5), 2)),
            done(5, LeaseOp::Tick(grant("a", 5), 1)),
            call(2, 7, 8, LeaseOp::List, LeaseOpResult::Saw(Some((Some("a".to_owned()), 5, 2)))),
        ];
        assert!(check_lease(tick).is_ok());
    }

    #[test]
    fn an_unanswered_acquire_holds_from_when_it_was_seen_at_the_latest() {
        let seen = vec![
            lost(1, 1, LeaseOp::Acquire("a".to_owned())),
            call(2, 3, 4, LeaseOp::Acquire("b".to_owned()), LeaseOpResult::Held(grant("a", 5))),
            call(2, 5, 6, LeaseOp::Release(grant("a", 5)), LeaseOpResult::Done),
            granted("b", 7, 8),
        ];
        assert!(check_lease(seen.clone()).is_ok());
        assert!(check_lease(seen[1..].to_vec()).is_err(), "refused as not done, and done");
        let then = |later| check_lease(seen[..2].iter().cloned().chain([later]).collect());
        assert!(then(granted("b", 7, 8)).is_ok(), "the leader has ended the grant that reached nobody");
        assert!(then(granted("b", 7, 5)).is_err(), "its fencing number is used all the same");
        assert_eq!(
            check_lease(vec![lost(1, 1, LeaseOp::Acquire("a".to_owned())), granted("b", 3, 5)]).unwrap().calls,
            1
        );
    }

    #[test]
    fn only_a_grant_that_reached_nobody_ends_by_itself() {
        let held = call(2, 4, 5, LeaseOp::Acquire("b".to_owned()), LeaseOpResult::Held(grant("a", 5)));
        let repeated = vec![granted("a", 1, 5), lost(1, 3, LeaseOp::Acquire("a".to_owned())), held, granted("b", 7, 8)];
        assert!(check_lease(repeated).is_err(), "its holder knows of it");
        let mut unseen = vec![
            granted("a", 1, 5),
            done(3, LeaseOp::Tick(grant("a", 5), 1)),
            done(5, LeaseOp::Release(grant("a", 5))),
            call(2, 8, 9, LeaseOp::List, LeaseOpResult::Saw(Some((None, 8, 1)))),
        ];
        assert!(check_lease(unseen.clone()).is_err(), "nobody has asked for the grant 8");
        unseen.push(lost(1, 7, LeaseOp::Acquire("b".to_owned())));
        assert!(check_lease(unseen).is_ok());
    }

    #[test]
    fn a_release_that_says_over_has_ended_the_grant() {
        let over = call(1, 3, 4, LeaseOp::Release(grant("a", 5)), LeaseOpResult::Expired);
        let still = call(2, 5, 6, LeaseOp::Acquire("b".to_owned()), LeaseOpResult::Held(grant("a", 5)));
        assert!(check_lease(vec![granted("a", 1, 5), over.clone(), granted("b", 5, 7)]).is_ok());
        assert!(check_lease(vec![granted("a", 1, 5), over, still]).is_err());
    }

    #[test]
    fn many_unanswered_calls_are_settled() {
        let lost =
            |started| RecordedCall { client: None, op: LeaseOp::Release(("a".to_owned(), 1)), started, answer: None };
        let held = LeaseModel { held: Some(("a".to_owned(), 1)), fence: 1, tick: 0 };
        let free = RecordedCall {
            client: Some(1),
            op: LeaseOp::List,
            started: 50,
            answer: Some((51, LeaseOpResult::Saw(None))),
        };
        assert_eq!(check(held, (0..30).map(lost).chain([free]).collect()).unwrap().inconclusive, 0);
    }
}
