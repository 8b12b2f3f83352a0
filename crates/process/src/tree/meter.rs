//! Measures the CPU time and the memory of a tree, and tells when it has more memory than it may.
//!
//! The system counts the CPU time of all processes that the guard has collected, and the peak memory of the largest
//! one. The memory of several processes together is known only from looks at `/proc`, so only Linux enforces a limit. A
//! control group would need rights that ordinary users lack.

use std::time::Duration;

use mutirao_os::now;
use mutirao_wire::time::Time;
use mutirao_wire::usage::Usage;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;

use super::members::{Members, Sample};
use super::oom::OomWatch;
use super::rest::Rest;
use crate::cgroup::oom_kills;

/// The time until the first look, and the shortest between two. A command that ends earlier costs no look.
pub(super) const SOON: Duration = Duration::from_millis(20);

/// How often processes that are far from their memory limit are measured, unless measuring is slow.
const USUALLY: Duration = Duration::from_millis(250);

/// The longest time between two looks.
const SELDOM: Duration = Duration::from_secs(5);

/// How fast a process can fill memory, in bytes a second. The next look comes before the limit can be passed at this
/// rate.
pub(super) const FILL_RATE: u64 = 2 << 30;

/// Looks take at most this part of the time. Those at many processes, or at much memory, are slow.
const COST_DIVISOR: u32 = 20;

/// The same for a tree that is far from its limit.
const USUAL_COST_DIVISOR: u32 = 100;

/// How many further looks must confirm that a tree is above its limit. Its processes are read one after the other, so
/// shared pages can count several times while some of them end.
const CONFIRMATIONS: usize = 2;

/// The system's peak is that of the largest process that a guard has ever started, and each begins as large as the
/// guard. Up to this many bytes it is therefore only an upper bound. After a larger peak, the guard is replaced.
const NEGLIGIBLE: u64 = 32 << 20;

/// A shorter tree has too few samples to tell how many threads it keeps busy.
const REPRESENTATIVE: Duration = Duration::from_millis(750);

/// The measurements of one tree.
pub(super) struct Meter {
    /// What the guard's earlier trees have used. `None` if the guard is a thread, whose process has other children too.
    before: Option<Usage>,
    limit: Option<u64>,
    begun: Time,
    /// The most memory that a look has found, in bytes.
    peak: u64,
    /// What the last look has found.
    memory: u64,
    rest: Rest,
    pub(super) oom: OomWatch,
    /// The time for which threads ran or waited for a core. Unlike CPU time, it does not shrink on an overloaded machine.
    runnable: Duration,
    last_look: Time,
    pub(super) next_look: Time,
}

impl Meter {
    /// Begins to measure a tree that may have `limit` bytes of memory.
    pub(super) fn new(limit: Option<u64>, is_process: bool) -> Meter {
        let begun = now();
        Meter {
            before: used_by(UsageWho::RUSAGE_CHILDREN).filter(|_| is_process),
            limit,
            begun,
            peak: 0,
            memory: 0,
            rest: Rest::default(),
            oom: OomWatch::new(oom_kills()),
            runnable: Duration::ZERO,
            last_look: begun,
            next_look: begun + SOON,
        }
    }

    /// Looks at the memory of the tree, and plans the next look. Returns the processes, unless none has run meanwhile.
    pub(super) fn look(&mut self, members: &Members) -> Option<Vec<i32>> {
        let looked_at = now();
        let cpu_before = own_cpu();
        let mut ids = None;
        let kills = oom_kills();
        if !self.rest.lasts(looked_at) || self.oom.has_new_kills(kills) {
            let mut sample = Sample::default();
            self.memory = confirmed(self.limit, || {
                let (memory, found) = members.memory_if_above(self.peak);
                sample = found;
                memory
            });
            self.oom.sample(kills, sample.vitals(), oom_kills());
            self.runnable += looked_at.since(self.last_look) * sample.runnable_threads() as u32;
            self.rest.found(sample.ids(), looked_at);
            ids = Some(sample.ids());
        }
        self.last_look = looked_at;
        // On a busy machine most of the time is spent waiting for a core.
        let cost = now().since(looked_at).min(own_cpu().saturating_sub(cpu_before));
        self.peak = self.peak.max(self.memory);
        let mut pause = (looked_at.since(self.begun) / 2).min((cost * USUAL_COST_DIVISOR).clamp(USUALLY, SELDOM));
        if let Some(limit) = self.limit {
            let room = limit.saturating_sub(self.memory);
            pause = pause.min(Duration::from_millis(room / (FILL_RATE / 1000)));
        }
        self.next_look = looked_at + pause.max(SOON).max((cost * COST_DIVISOR).min(SELDOM));
        ids
    }

    /// Raises the limit to this many bytes, unless the tree is already being killed for exceeding it.
    pub(super) fn raise(&mut self, bytes: u64) {
        if self.excess().is_none() {
            self.limit = self.limit.map(|limit| limit.max(bytes));
        }
    }

    /// The memory that the tree was found with, in bytes, if that is more than its limit.
    pub(super) fn excess(&self) -> Option<u64> {
        self.limit.filter(|limit| self.peak > *limit).map(|_| self.peak)
    }

    /// The value of [`End::oom_suspect`](super::End::oom_suspect), once all processes are collected.
    pub(super) fn oom_suspect(&self) -> Option<u64> {
        if !self.oom.is_suspect(oom_kills()) {
            return None;
        }
        let largest = used_by(UsageWho::RUSAGE_CHILDREN).map_or(u64::MAX, |used| used.peak_memory);
        // Each process begins as large as the guard, so up to about that size the figure says nothing about the tree.
        let is_inherited = self.before.is_some() && own_peak().is_some_and(|own| largest <= own + own / 8);
        Some(if is_inherited { self.peak } else { largest.max(self.peak) })
    }

    /// The value of [`End::busy_threads`](super::End::busy_threads).
    pub(super) fn busy_threads(&self) -> u32 {
        let sampled = self.last_look.since(self.begun);
        if sampled < REPRESENTATIVE { 0 } else { self.runnable.div_duration_f32(sampled).round() as u32 }
    }

    /// What the tree has used, once all its processes are collected.
    pub(super) fn usage(&self) -> Option<Usage> {
        let before = self.before?;
        let after = used_by(UsageWho::RUSAGE_CHILDREN)?;
        let is_look_better = after.peak_memory <= NEGLIGIBLE && self.peak > 0;
        let peak_memory = if is_look_better { self.peak } else { after.peak_memory.max(self.peak) };
        Some(Usage { cpu: after.cpu.saturating_sub(before.cpu), peak_memory })
    }
}

/// Whether a guard whose tree has used this much can measure another tree.
pub(super) fn leaves_guard_usable(usage: Usage) -> bool {
    usage.peak_memory <= NEGLIGIBLE
}

/// What `look` finds. It is above the limit only if several looks in a row agree.
fn confirmed(limit: Option<u64>, mut look: impl FnMut() -> u64) -> u64 {
    let mut memory = look();
    for _ in 0..CONFIRMATIONS {
        if limit.is_some_and(|limit| memory > limit) {
            memory = look();
        }
    }
    memory
}

/// The peak memory of this process in bytes. That of `getrusage` would include the size of its parent.
fn own_peak() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    Some(status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

fn own_cpu() -> Duration {
    used_by(UsageWho::RUSAGE_SELF).unwrap_or_default().cpu
}

/// What this process has used, or all children that it has collected.
fn used_by(who: UsageWho) -> Option<Usage> {
    let counted = getrusage(who).ok()?;
    let micros = u64::try_from((counted.user_time() + counted.system_time()).num_microseconds()).ok()?;
    let unit = if cfg!(target_vendor = "apple") { 1 } else { 1024 };
    let peak_memory = u64::try_from(counted.max_rss()).ok()?.saturating_mul(unit);
    Some(Usage { cpu: Duration::from_micros(micros), peak_memory })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_excess_is_looked_at_again_and_only_a_lasting_one_counts() {
        for (looks, expected) in [(&[100][..], 100), (&[180, 90], 90), (&[101, 102, 103], 103)] {
            let mut looks = looks.iter();
            assert_eq!(confirmed(Some(100), || *looks.next().unwrap()), expected);
        }
    }
}
