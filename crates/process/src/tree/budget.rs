//! Keeps the combined memory of all measured process trees below a limit, by killing the largest tree.
//!
//! This is needed under batch systems and in containers that kill the worker and all its jobs if they exceed their memory limit together.
//! The killed tree reports [`TreeExit::is_over_budget`](super::TreeExit::is_over_budget). Linux only.

use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use rustix::process::{Pid, Signal, kill_process};

use super::members::memory_of;
use super::meter::{FILL_RATE, MIN_INTERVAL};
use super::unix::SharedTree;

/// The trees that may still be running. Initialised only if this process has a memory budget.
static TREES: OnceLock<Mutex<Vec<Weak<SharedTree>>>> = OnceLock::new();

/// How a batch system adds up the memory of processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryAccounting {
    /// A shared page is counted in full for every process that maps it.
    Resident,
    /// Like `Resident`, but without mapped files and shared memory.
    Anonymous,
    /// A shared page counts once. Mapped files do not count, because the kernel can drop their pages.
    Proportional,
    /// A shared page counts once, and so do mapped files.
    ProportionalWithFiles,
}

impl MemoryAccounting {
    /// The bytes that count for a process.
    fn bytes_of(self, id: i32) -> u64 {
        let field = |file: &str, name: &str| {
            let text = fs::read_to_string(format!("/proc/{id}/{file}")).ok()?;
            let value = text.lines().find_map(|line| line.strip_prefix(name))?;
            Some(value.split_whitespace().next()?.parse::<u64>().ok()? << 10)
        };
        let counted = match self {
            MemoryAccounting::Resident => None,
            MemoryAccounting::Anonymous => field("status", "RssAnon:"),
            MemoryAccounting::Proportional => Some(memory_of(id, true)),
            MemoryAccounting::ProportionalWithFiles => field("smaps_rollup", "Pss:"),
        };
        counted.unwrap_or_else(|| memory_of(id, false))
    }
}

/// Starts a thread that keeps the combined memory of the process trees below `limit` bytes. Fails if the thread cannot
/// start.
///
/// When usage first exceeds half the limit, the thread calls `accounting` to learn how the batch system counts memory.
/// If that returns `None`, the limit is not enforced.
pub fn enforce(limit: u64, accounting: fn() -> Option<MemoryAccounting>) -> io::Result<()> {
    let trees = TREES.get_or_init(Mutex::default);
    let watch = move || {
        let mut known = None;
        loop {
            let began = Instant::now();
            let mut listed = trees.lock().unwrap_or_else(PoisonError::into_inner);
            listed.retain(|tree| tree.strong_count() > 0);
            let running = Vec::from_iter(listed.iter().filter_map(Weak::upgrade));
            drop(listed);
            let used = if known == Some(None) { 0 } else { measure(&running, MemoryAccounting::Resident, u64::MAX) };
            let cost = began.elapsed();
            // Leave a margin: the batch system must never see the limit exceeded, and it also counts its own daemon.
            let allowed = limit - (64 << 20).clamp(limit / 20, limit / 8);
            if used > limit / 2
                && let Some(accounting) = *known.get_or_insert_with(accounting)
                && used > allowed
            {
                measure(&running, accounting, allowed);
            }
            let until_full = Duration::from_millis(allowed.saturating_sub(used) / (FILL_RATE / 1000));
            thread::sleep(until_full.max(cost * 10).clamp(MIN_INTERVAL, Duration::from_secs(1)));
        }
    };
    thread::Builder::new().name("memory".into()).spawn(watch).map(drop)
}

pub(super) fn register(tree: &Arc<SharedTree>) {
    if let Some(trees) = TREES.get() {
        trees.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(tree));
    }
}

/// Returns the bytes in use, including this process and the watchdogs. If they exceed `allowed`, kills the largest
/// tree.
fn measure(trees: &[Arc<SharedTree>], accounting: MemoryAccounting, allowed: u64) -> u64 {
    let memory = |id: &i32| accounting.bytes_of(*id);
    let mut total = memory(&std::process::id().cast_signed());
    let mut sizes = Vec::new();
    for tree in trees {
        let state = tree.state();
        if state.socket.is_some() && state.evicted_bytes.is_none() {
            let bytes: u64 = state.members.ids_with_tasks().iter().map(memory).sum();
            total += bytes + state.members.watchdog.as_ref().map_or(0, memory);
            sizes.push((bytes, tree));
        }
    }
    if total > allowed
        && let Some((bytes, largest)) = sizes.into_iter().max_by_key(|(bytes, _)| *bytes)
    {
        let mut state = largest.state();
        // Check again that the tree is running, because its watchdog may have moved on to another one.
        if state.socket.is_some() {
            state.evicted_bytes = Some(bytes);
            for id in state.members.ids_with_tasks().into_iter().filter_map(Pid::from_raw) {
                // This fails if the process has just exited.
                let _ = kill_process(id, Signal::KILL);
            }
        }
    }
    total
}
