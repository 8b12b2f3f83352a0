//! Checks whether a history of calls is linearizable: each call must appear to take effect at one instant between its
//! start and its end.
//!
//! The search memoises visited states. Stateright's does not, and tries all orders of unanswered calls, which may take
//! hours. Any such search is exponential in the worst case, so it needs short histories. Two techniques shorten them
//! without hiding errors. Each object (a setting or a lease) has its own history, since linearizability is
//! compositional. And each history is cut into windows at points where no answered call is in flight. A window starts
//! in every state in which the previous one may have ended. To find out whether a window may end in a state, a read
//! that observes exactly that state is appended.

use std::collections::BTreeMap;
use std::fmt::Debug;

use stateright::semantics::SequentialSpec;

/// A search is abandoned after this many steps.
const MAX_STEPS: u64 = 300_000;

/// A call and its outcome. Timestamps are unique values from one counter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecordedCall<O, R> {
    /// The calling client, which makes one call at a time. `None` for an unanswered call whose effect other clients
    /// have seen.
    pub(crate) client: Option<usize>,
    pub(crate) op: O,
    /// A timestamp taken before the call was sent.
    pub(crate) started: u64,
    /// A timestamp taken after the answer arrived, and the answer. With `None`, the call may take effect at any time,
    /// or never.
    pub(crate) answer: Option<(u64, R)>,
}

/// The sequential specification of an object.
pub(crate) trait SequentialModel:
    SequentialSpec<Op: Clone + Debug, Ret: Clone + Debug> + Clone + Debug + PartialEq
{
    /// Candidate states after the calls of a window. They include every possible state, and as few impossible ones as
    /// is practical.
    fn end_states(&self, window: &[RecordedCall<Self::Op, Self::Ret>]) -> Vec<Self>;

    /// A read operation, and the result that it returns in exactly this state.
    fn read_back(&self) -> (Self::Op, Self::Ret);

    /// Whether an unanswered call could still change anything.
    fn may_change(&self, op: &Self::Op) -> bool;

    /// Applies a call, and returns whether `ret` is a valid result for it.
    fn step(&mut self, op: &Self::Op, ret: &Self::Ret) -> bool;
}

/// Statistics of a linearizability check.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LinearizabilityStats {
    /// The number of answered calls, plus unanswered calls whose effect was observed.
    pub(crate) calls: usize,
    pub(crate) windows: usize,
    /// The number of calls in the longest window.
    pub(crate) longest: usize,
    /// The number of windows whose search was abandoned, so that they are unchecked.
    pub(crate) inconclusive: usize,
}

impl LinearizabilityStats {
    /// Adds the statistics of another history.
    pub(crate) fn add(&mut self, other: LinearizabilityStats) {
        self.calls += other.calls;
        self.windows += other.windows;
        self.longest = self.longest.max(other.longest);
        self.inconclusive += other.inconclusive;
    }
}

/// Checks the history of one object. The error shows the first window that has no valid order.
pub(crate) fn check<L: SequentialModel>(
    first: L,
    mut calls: Vec<RecordedCall<L::Op, L::Ret>>,
) -> Result<LinearizabilityStats, String> {
    calls.sort_by_key(|call| call.started);
    let mut states = vec![first];
    let mut open = Vec::new();
    let mut checked = LinearizabilityStats::default();
    let mut window: Vec<RecordedCall<L::Op, L::Ret>> = Vec::new();
    let mut quiet_from = 0;
    let mut rest = calls.into_iter().peekable();
    while let Some(call) = rest.next() {
        match &call.answer {
            Some((ended, _)) => {
                quiet_from = quiet_from.max(*ended);
                window.push(call);
            }
            None => open.push(call),
        }
        if !window.is_empty() && rest.peek().is_none_or(|next| next.started > quiet_from) {
            checked.calls += window.len();
            checked.windows += 1;
            checked.longest = checked.longest.max(window.len());
            states = end_states(&states, &window, &open, &mut checked.inconclusive)?;
            open.retain(|call: &RecordedCall<_, _>| states.iter().any(|state| state.may_change(&call.op)));
            window.clear();
        }
    }
    Ok(checked)
}

/// The states in which a window may end if it begins in one of `starts`.
fn end_states<L: SequentialModel>(
    starts: &[L],
    window: &[RecordedCall<L::Op, L::Ret>],
    open: &[RecordedCall<L::Op, L::Ret>],
    inconclusive: &mut usize,
) -> Result<Vec<L>, String> {
    let mut ends = Vec::new();
    let mut given_up = false;
    for start in starts {
        for end in start.end_states(&[window, open].concat()) {
            if ends.contains(&end) {
                continue;
            }
            let found = is_linearizable(start, window, open, &end);
            given_up |= found.is_none();
            // An abandoned search counts as a possible state. That may miss an error, but never reports a false one.
            if found != Some(false) {
                ends.push(end);
            }
        }
    }
    *inconclusive += usize::from(given_up);
    if ends.is_empty() { Err(describe(starts, window, open)) } else { Ok(ends) }
}

/// Whether the window's calls can be linearized from state `start` to state `end`. Returns `None` if the search was
/// abandoned.
fn is_linearizable<L: SequentialModel>(
    start: &L,
    window: &[RecordedCall<L::Op, L::Ret>],
    open: &[RecordedCall<L::Op, L::Ret>],
    end: &L,
) -> Option<bool> {
    let calls: Vec<_> = window.iter().chain(open).collect();
    let (read_op, read_result) = end.read_back();
    // Each stack entry holds the set of calls applied so far, and the resulting state.
    let mut stack = vec![(vec![false; calls.len()], start.clone())];
    let mut seen: BTreeMap<Vec<bool>, Vec<L>> = BTreeMap::new();
    for _ in 0..MAX_STEPS {
        let Some((done, state)) = stack.pop() else { return Some(false) };
        let left = || calls.iter().enumerate().filter(|(nth, _)| !done[*nth]);
        let first_end = left().filter_map(|(_, call)| Some(call.answer.as_ref()?.0)).min();
        if first_end.is_none() && state.clone().step(&read_op, &read_result) {
            return Some(true);
        }
        for (nth, call) in left().filter(|(_, call)| first_end.is_none_or(|ended| call.started <= ended)) {
            let mut next = state.clone();
            let is_step = match &call.answer {
                Some((_, ret)) => next.step(&call.op, ret),
                // An unanswered call that changes nothing can be treated as never having happened.
                None => {
                    next.invoke(&call.op);
                    next != state
                }
            };
            let mut done = done.clone();
            done[nth] = true;
            if is_step && !seen.get(&done).is_some_and(|states| states.contains(&next)) {
                seen.entry(done.clone()).or_default().push(next.clone());
                stack.push((done, next));
            }
        }
    }
    None
}

fn describe<L: SequentialModel>(
    starts: &[L],
    window: &[RecordedCall<L::Op, L::Ret>],
    open: &[RecordedCall<L::Op, L::Ret>],
) -> String {
    let mut text = format!("no order of these {} calls is lawful from {starts:?}:", window.len());
    for call in window.iter().chain(open) {
        let (ended, ret) = match &call.answer {
            Some((ended, ret)) => (ended.to_string(), format!("{ret:?}")),
            None => ("?".to_owned(), "no answer".to_owned()),
        };
        let who = call.client.map_or("seen by others".to_owned(), |client| format!("client {client}"));
        text += &format!("\n  {:>8} to {ended:>8}  {who:<14} {:?} -> {ret}", call.started, call.op);
    }
    text
}
