//! Measures the CPU time and memory of a process tree, and detects when it exceeds its memory limit.
//!
//! The OS reports the CPU time of all processes that the watchdog has reaped, and the peak memory of the largest one.
//! The combined memory of several processes is known only from sampling `/proc`, so only Linux enforces a limit. A
//! control group would need privileges that ordinary users lack. A limit on the address space would stop programs that
//! only reserve memory, such as those for GPUs, and would not add up the processes.

use std::time::Duration;

use mutirao_os::now;
use mutirao_primitives::time::Time;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;

use super::TreeUsage;
use super::idle::IdleDetector;
use super::members::{TreeMembers, TreeSample};
use super::oom::OomWatch;
use crate::cgroup::oom_kills;

/// The delay before the first sample, and the minimum interval between samples. A shorter command is never sampled.
pub(super) const MIN_INTERVAL: Duration = Duration::from_millis(20);

/// How often processes that are far from their memory limit are measured, unless measuring is slow.
const DEFAULT_INTERVAL: Duration = Duration::from_millis(250);

/// The maximum interval between samples.
const MAX_INTERVAL: Duration = Duration::from_secs(5);

/// How fast a process can fill memory, in bytes per second. The next sample is taken before the limit can be reached at
/// this rate.
pub(super) const FILL_RATE: u64 = 2 << 30;

/// The interval is at least this multiple of a sample's cost, which is high with many processes or much memory.
const COST_DIVISOR: u32 = 20;

/// The ratio of interval to sampling cost for a tree that is far from its limit.
const DEFAULT_COST_DIVISOR: u32 = 100;

/// How many further samples must confirm that a tree exceeds its limit. Processes are read one after another, so shared
/// pages can count several times while some of them exit.
const CONFIRMATIONS: usize = 2;

/// The largest peak memory, in bytes, after which a watchdog is reused for another tree.
///
/// `getrusage` reports one peak for all processes that the watchdog has ever started, and each starts out as large as
/// the watchdog. A reported peak up to this size is therefore only an upper bound for the current tree.
const NEGLIGIBLE_PEAK: u64 = 32 << 20;

/// A tree that runs for less than this has too few samples to estimate its number of busy threads.
const MIN_SAMPLED_TIME: Duration = Duration::from_millis(750);

/// The measurements of one tree.
pub(super) struct UsageMeter {
    /// The resources that the watchdog's earlier trees used, to be subtracted from the totals. `None` if the watchdog
    /// is a thread, because the totals then include unrelated children of its process.
    baseline: Option<TreeUsage>,
    limit: Option<u64>,
    started_at: Time,
    /// The highest sampled memory use, in bytes.
    peak: u64,
    /// The memory use at the last sample, in bytes.
    memory: u64,
    idle: IdleDetector,
    pub(super) oom: OomWatch,
    /// The time for which threads ran or waited for a core. Unlike CPU time, it does not shrink on an overloaded machine.
    runnable: Duration,
    last_sample: Time,
    pub(super) next_sample: Time,
}

impl UsageMeter {
    /// Starts measuring a tree whose memory limit is `limit` bytes.
    pub(super) fn new(limit: Option<u64>, is_process: bool) -> UsageMeter {
        let started_at = now();
        UsageMeter {
            baseline: rusage(UsageWho::RUSAGE_CHILDREN).filter(|_| is_process),
            limit,
            started_at,
            peak: 0,
            memory: 0,
            idle: IdleDetector::default(),
            oom: OomWatch::new(oom_kills()),
            runnable: Duration::ZERO,
            last_sample: started_at,
            next_sample: started_at + MIN_INTERVAL,
        }
    }

    /// Samples the tree's memory and schedules the next sample. Returns the pids, unless no process has run since the
    /// last sample.
    pub(super) fn sample(&mut self, members: &TreeMembers) -> Option<Vec<i32>> {
        let sampled_at = now();
        let cpu_before = own_cpu();
        let mut ids = None;
        let kills = oom_kills();
        if !self.idle.is_idle(sampled_at) || self.oom.has_new_kills(kills) {
            let mut sample = TreeSample::default();
            self.memory = measure_confirmed(self.limit, || {
                let (memory, found) = members.memory_if_above(self.peak);
                sample = found;
                memory
            });
            self.oom.sample(kills, sample.process_samples(), oom_kills());
            self.runnable += sampled_at.since(self.last_sample) * sample.runnable_threads() as u32;
            self.idle.record_sample(sample.ids(), sampled_at);
            ids = Some(sample.ids());
        }
        self.last_sample = sampled_at;
        // Cap the cost at the CPU time used, because on a busy machine most of the elapsed time is spent waiting for a
        // core.
        let cost = now().since(sampled_at).min(own_cpu().saturating_sub(cpu_before));
        self.peak = self.peak.max(self.memory);
        let mut interval = (sampled_at.since(self.started_at) / 2)
            .min((cost * DEFAULT_COST_DIVISOR).clamp(DEFAULT_INTERVAL, MAX_INTERVAL));
        if let Some(limit) = self.limit {
            let headroom = limit.saturating_sub(self.memory);
            interval = interval.min(Duration::from_millis(headroom / (FILL_RATE / 1000)));
        }
        self.next_sample = sampled_at + interval.max(MIN_INTERVAL).max((cost * COST_DIVISOR).min(MAX_INTERVAL));
        ids
    }

    /// Raises the limit to this many bytes, unless the tree is already being killed for exceeding it.
    pub(super) fn raise_limit(&mut self, bytes: u64) {
        if self.excess().is_none() {
            self.limit = self.limit.map(|limit| limit.max(bytes));
        }
    }

    /// The peak memory in bytes, if it exceeds the limit.
    pub(super) fn excess(&self) -> Option<u64> {
        self.limit.filter(|limit| self.peak > *limit).map(|_| self.peak)
    }

    /// The value of [`TreeExit::oom_suspect`](super::TreeExit::oom_suspect), once all processes have been reaped.
    pub(super) fn oom_suspect(&self) -> Option<u64> {
        if !self.oom.is_suspect(oom_kills()) {
            return None;
        }
        let largest = rusage(UsageWho::RUSAGE_CHILDREN).map_or(u64::MAX, |used| used.peak_memory);
        // Each process begins as large as the watchdog, so a peak from `getrusage` up to about that size says nothing
        // about the tree.
        let is_inherited = self.baseline.is_some() && own_peak().is_some_and(|own| largest <= own + own / 8);
        Some(if is_inherited { self.peak } else { largest.max(self.peak) })
    }

    /// The value of [`TreeExit::busy_threads`](super::TreeExit::busy_threads).
    pub(super) fn busy_threads(&self) -> u32 {
        let sampled = self.last_sample.since(self.started_at);
        if sampled < MIN_SAMPLED_TIME { 0 } else { self.runnable.div_duration_f32(sampled).round() as u32 }
    }

    /// The tree's resource usage, once all its processes are reaped.
    pub(super) fn usage(&self) -> Option<TreeUsage> {
        let before = self.baseline?;
        let after = rusage(UsageWho::RUSAGE_CHILDREN)?;
        let prefers_sample = after.peak_memory <= NEGLIGIBLE_PEAK && self.peak > 0;
        let peak_memory = if prefers_sample { self.peak } else { after.peak_memory.max(self.peak) };
        Some(TreeUsage { cpu: after.cpu.saturating_sub(before.cpu), peak_memory })
    }
}

/// Whether a watchdog can be reused after a tree with this usage. A large memory peak would hide those of later trees.
pub(super) fn leaves_watchdog_usable(usage: TreeUsage) -> bool {
    usage.peak_memory <= NEGLIGIBLE_PEAK
}

/// Returns the result of `measure`, which is above the limit only if several samples in a row agree.
fn measure_confirmed(limit: Option<u64>, mut measure: impl FnMut() -> u64) -> u64 {
    let mut memory = measure();
    for _ in 0..CONFIRMATIONS {
        if limit.is_some_and(|limit| memory > limit) {
            memory = measure();
        }
    }
    memory
}

/// The peak memory of this process in bytes. The figure from `getrusage` would include the size of its parent.
fn own_peak() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    Some(status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

fn own_cpu() -> Duration {
    rusage(UsageWho::RUSAGE_SELF).unwrap_or_default().cpu
}

/// The resource usage of this process, or of all children that it has reaped.
fn rusage(who: UsageWho) -> Option<TreeUsage> {
    let counted = getrusage(who).ok()?;
    let micros = u64::try_from((counted.user_time() + counted.system_time()).num_microseconds()).ok()?;
    let unit = if cfg!(target_vendor = "apple") { 1 } else { 1024 };
    let peak_memory = u64::try_from(counted.max_rss()).ok()?.saturating_mul(unit);
    Some(TreeUsage { cpu: Duration::from_micros(micros), peak_memory })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceeding_the_limit_counts_only_if_further_samples_confirm_it() {
        for (samples, expected) in [(&[100][..], 100), (&[180, 90], 90), (&[101, 102, 103], 103)] {
            let mut samples = samples.iter();
            assert_eq!(measure_confirmed(Some(100), || *samples.next().unwrap()), expected);
        }
    }
}
