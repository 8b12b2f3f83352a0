//! Keeps all measured trees of this process below one memory limit, by killing the largest.
//!
//! It takes the place of the OOM killer where a batch system would kill everything instead. The victim ends with
//! [`End::is_over_budget`](super::End::is_over_budget). It needs Linux.

use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::process::{Pid, Signal, kill_process};

use super::members::memory_of;
use super::meter::{FILL_RATE, SOON};
use super::unix::Shared;

/// The trees that may still be running. It is set only in a process that has a budget.
static TREES: OnceLock<Mutex<Vec<Weak<Shared>>>> = OnceLock::new();

/// How a batch system adds up the memory of processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accounting {
    /// A shared page counts for every process that has it.
    Resident,
    /// A shared page counts once.
    Proportional,
}

/// Starts a thread that keeps the trees below `limit` bytes. It calls `accounting` when they first use half of that, and
/// enforces nothing if the answer is `None`. Fails if the thread cannot start.
pub fn enforce(limit: u64, accounting: fn() -> Option<Accounting>) -> io::Result<()> {
    let trees = TREES.get_or_init(Mutex::default);
    let watch = move || {
        let mut known = None;
        loop {
            let began = Instant::now();
            let mut listed = trees.lock().unwrap_or_else(PoisonError::into_inner);
            listed.retain(|tree| tree.strong_count() > 0);
            let running = Vec::from_iter(listed.iter().filter_map(Weak::upgrade));
            drop(listed);
            let used = if known == Some(None) { 0 } else { measure(&running, Accounting::Resident, u64::MAX) };
            let cost = began.elapsed();
            // The batch system must never see the limit exceeded, and it counts its own daemon too.
            let allowed = limit - (64 << 20).clamp(limit / 20, limit / 8);
            if used > limit / 2
                && let Some(accounting) = *known.get_or_insert_with(accounting)
                && used > allowed
            {
                measure(&running, accounting, allowed);
            }
            let until_full = Duration::from_millis(allowed.saturating_sub(used) / (FILL_RATE / 1000));
            thread::sleep(until_full.max(cost * 10).clamp(SOON, Duration::from_secs(1)));
        }
    };
    thread::Builder::new().name("memory".into()).spawn(watch).map(drop)
}

pub(super) fn register(tree: &Arc<Shared>) {
    if let Some(trees) = TREES.get() {
        trees.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(tree));
    }
}

/// Returns the bytes in use, with those of this process and the guards. Above `allowed`, it kills the largest tree.
fn measure(trees: &[Arc<Shared>], accounting: Accounting, allowed: u64) -> u64 {
    let memory = |id: &i32| memory_of(*id, accounting == Accounting::Proportional);
    let mut total = memory(&std::process::id().cast_signed());
    let mut sizes = Vec::new();
    for tree in trees {
        let state = tree.state();
        if state.socket.is_some() && state.evicted_at.is_none() {
            let bytes: u64 = state.members.ids_with_tasks().iter().map(memory).sum();
            total += bytes + state.members.guard.as_ref().map_or(0, memory);
            sizes.push((bytes, tree));
        }
    }
    if total > allowed
        && let Some((bytes, largest)) = sizes.into_iter().max_by_key(|(bytes, _)| *bytes)
    {
        let mut state = largest.state();
        // After the end of a tree, its guard may have another one.
        if state.socket.is_some() {
            state.evicted_at = Some(bytes);
            for id in state.members.ids_with_tasks().into_iter().filter_map(Pid::from_raw) {
                // This fails if the process has just ended.
                let _ = kill_process(id, Signal::KILL);
            }
        }
    }
    total
}
