//! Histories of calls, and whether they are linearizable: each call seems to take effect at one instant between its
//! begin and its end.
//!
//! The search remembers where it has been. That of stateright does not, and tries all orders of unanswered calls, which
//! may take hours. Any such search is exponential at worst, so it must be given short histories. Two things make
//! them short, and neither loses an error: each object (a setting, a lease) has a history of its own, since
//! linearizability is compositional; and each history is cut into windows where no answered call is under way. A window
//! begins in every state in which the one before may have ended; to learn whether it may end in a state, one more read
//! that sees exactly that is appended.

use std::collections::BTreeMap;
use std::fmt::Debug;

use stateright::semantics::SequentialSpec;

/// Steps of one search after which it is given up.
const MOST_STEPS: u64 = 300_000;

/// A call and what came of it. The instants are numbers of one counter, each given out once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Call<O, R> {
    /// Who called: one call at a time. `None`: a call that nobody waited for, whose effect others have seen.
    pub(crate) client: Option<usize>,
    pub(crate) op: O,
    /// Before it was sent.
    pub(crate) begun: u64,
    /// After its answer came, and the answer. `None`: it may take effect at any time, or never.
    pub(crate) answer: Option<(u64, R)>,
}

/// What an object does, call by call.
pub(crate) trait Law: SequentialSpec<Op: Clone + Debug, Ret: Clone + Debug> + Clone + Debug + PartialEq {
    /// The states in which the calls of a window may leave it: all that are possible, and as few others as is easily
    /// seen.
    fn ends(&self, window: &[Call<Self::Op, Self::Ret>]) -> Vec<Self>;

    /// A read that sees that the state is this one.
    fn sight(&self) -> (Self::Op, Self::Ret);

    /// Whether an unanswered call could still change anything.
    fn may_change(&self, op: &Self::Op) -> bool;

    /// Carries out a call if it may answer this.
    fn step(&mut self, op: &Self::Op, ret: &Self::Ret) -> bool;
}

/// What was checked.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Checked {
    /// Answered calls, and unanswered ones whose effect was seen.
    pub(crate) calls: usize,
    pub(crate) windows: usize,
    /// Calls of the longest window.
    pub(crate) longest: usize,
    /// Windows whose search was given up: nothing is known of them.
    pub(crate) unsettled: usize,
}

impl Checked {
    /// Adds another history.
    pub(crate) fn add(&mut self, other: Checked) {
        self.calls += other.calls;
        self.windows += other.windows;
        self.longest = self.longest.max(other.longest);
        self.unsettled += other.unsettled;
    }
}

/// Checks the history of one object. The error shows the first window that has no lawful order.
pub(crate) fn check<L: Law>(first: L, mut calls: Vec<Call<L::Op, L::Ret>>) -> Result<Checked, String> {
    calls.sort_by_key(|call| call.begun);
    let mut states = vec![first];
    let mut open = Vec::new();
    let mut checked = Checked::default();
    let mut window: Vec<Call<L::Op, L::Ret>> = Vec::new();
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
        if !window.is_empty() && rest.peek().is_none_or(|next| next.begun > quiet_from) {
            checked.calls += window.len();
            checked.windows += 1;
            checked.longest = checked.longest.max(window.len());
            states = ends(&states, &window, &open, &mut checked.unsettled)?;
            open.retain(|call: &Call<_, _>| states.iter().any(|state| state.may_change(&call.op)));
            window.clear();
        }
    }
    Ok(checked)
}

/// The states in which a window may end that begins in one of these.
fn ends<L: Law>(
    starts: &[L],
    window: &[Call<L::Op, L::Ret>],
    open: &[Call<L::Op, L::Ret>],
    unsettled: &mut usize,
) -> Result<Vec<L>, String> {
    let mut ends = Vec::new();
    let mut given_up = false;
    for start in starts {
        for end in start.ends(&[window, open].concat()) {
            if ends.contains(&end) {
                continue;
            }
            let found = is_lawful(start, window, open, &end);
            given_up |= found.is_none();
            // What is not settled counts as possible: an error may be missed, and none is made up.
            if found != Some(false) {
                ends.push(end);
            }
        }
    }
    *unsettled += usize::from(given_up);
    if ends.is_empty() { Err(shown(starts, window, open)) } else { Ok(ends) }
}

/// Whether a window that begins in one state may end in another. `None`: the search took too long.
fn is_lawful<L: Law>(start: &L, window: &[Call<L::Op, L::Ret>], open: &[Call<L::Op, L::Ret>], end: &L) -> Option<bool> {
    let calls: Vec<_> = window.iter().chain(open).collect();
    let (look, sight) = end.sight();
    // Each entry says which calls have taken effect, and with what state.
    let mut stack = vec![(vec![false; calls.len()], start.clone())];
    let mut seen: BTreeMap<Vec<bool>, Vec<L>> = BTreeMap::new();
    for _ in 0..MOST_STEPS {
        let Some((done, state)) = stack.pop() else { return Some(false) };
        let left = || calls.iter().enumerate().filter(|(nth, _)| !done[*nth]);
        let first_end = left().filter_map(|(_, call)| Some(call.answer.as_ref()?.0)).min();
        if first_end.is_none() && state.clone().step(&look, &sight) {
            return Some(true);
        }
        for (nth, call) in left().filter(|(_, call)| first_end.is_none_or(|ended| call.begun <= ended)) {
            let mut next = state.clone();
            let is_step = match &call.answer {
                Some((_, ret)) => next.step(&call.op, ret),
                // One that changes nothing may as well never have happened.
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

fn shown<L: Law>(starts: &[L], window: &[Call<L::Op, L::Ret>], open: &[Call<L::Op, L::Ret>]) -> String {
    let mut text = format!("no order of these {} calls is lawful from {starts:?}:", window.len());
    for call in window.iter().chain(open) {
        let (ended, ret) = match &call.answer {
            Some((ended, ret)) => (ended.to_string(), format!("{ret:?}")),
            None => ("?".to_owned(), "no answer".to_owned()),
        };
        let who = call.client.map_or("seen by others".to_owned(), |client| format!("client {client}"));
        text += &format!("\n  {:>8} to {ended:>8}  {who:<14} {:?} -> {ret}", call.begun, call.op);
    }
    text
}
