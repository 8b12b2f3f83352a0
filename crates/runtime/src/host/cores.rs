//! Measures the CPU capacity available to this process, given its affinity mask and cgroup quotas. Linux only.
//!
//! Tests can set `MUTIRAO_CPU_TIMES` to a file that replaces `/proc/stat`. If the file lists no cores, nothing is
//! measured.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, fs};

use super::activity::{TICK_MS, total_cpu_time};

/// A snapshot of the CPU time counters.
pub(super) struct CpuReading {
    pub(super) at: Instant,
    allowed: usize,
    idle: Duration,
    /// The lowest cgroup quota in cores, and the CPU time used by that cgroup.
    quota: Option<(f32, Duration)>,
}

impl CpuReading {
    pub(super) fn take() -> Option<CpuReading> {
        let status = fs::read_to_string("/proc/self/status").ok()?;
        let allowed = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?;
        let times = fs::read_to_string(env::var_os("MUTIRAO_CPU_TIMES").unwrap_or("/proc/stat".into())).ok()?;
        let idle = Vec::from_iter(times.lines().filter_map(|line| idle_time(line, allowed.trim())));
        let quotas =
            cgroup_dirs().into_iter().filter_map(|group| Some((cgroup_quota(&group)?, cgroup_cpu_time(&group))));
        let quota = quotas.min_by(|one, other| one.0.total_cmp(&other.0));
        (!idle.is_empty()).then(|| CpuReading {
            at: Instant::now(),
            allowed: idle.len(),
            idle: idle.iter().sum(),
            quota,
        })
    }

    pub(super) fn cores(&self) -> f32 {
        self.quota.map_or(f32::MAX, |(quota, _)| quota).min(self.allowed as f32)
    }

    /// The average number of idle cores since `before`, limited by the unused quota.
    pub(super) fn idle_since(&self, before: &CpuReading) -> f32 {
        let rate = |now: Duration, then| now.saturating_sub(then).div_duration_f32(self.at - before.at);
        let unspent = self.quota.zip(before.quota).map(|((quota, now), (_, then))| quota - rate(now, then));
        rate(self.idle, before.idle).min(unspent.unwrap_or(f32::MAX)).max(0.0)
    }
}

/// Whether this process is in a cgroup with its own CPU weight. If so, process priority only applies within that
/// cgroup.
pub(super) fn has_cgroup_weight() -> bool {
    cgroup_dirs().iter().any(|group| {
        let has = |file| group.join(file).exists();
        // In cgroups v1 the root group has shares too. It is the only group with a `release_agent`.
        has("cpu.weight") || has("cpu.shares") && !has("release_agent")
    })
}

/// Parses the idle time from a line of `/proc/stat`, if its core is in `allowed`, a list such as `0-3,8`.
fn idle_time(line: &str, allowed: &str) -> Option<Duration> {
    let (core, times) = line.strip_prefix("cpu")?.split_once(' ')?;
    let core: u32 = core.parse().ok()?;
    let mut ranges = allowed.split(',').filter_map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(first.parse::<u32>().ok()?..=last.parse().ok()?)
    });
    let ticks = Vec::from_iter(times.split(' ').filter_map(|field| field.parse::<u64>().ok()));
    // Time stolen by a virtual machine's host counts as idle, because it is not the owner's work.
    let [_, _, _, idle, iowait, _, _, stolen, ..] = ticks[..] else { return None };
    ranges.any(|range| range.contains(&core)).then(|| Duration::from_millis((idle + iowait + stolen) * TICK_MS))
}

/// The directories of this process's CPU cgroup and its ancestors, for cgroups v1 and v2.
fn cgroup_dirs() -> Vec<PathBuf> {
    let text = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = text.lines().filter_map(|line| match line.split_once(':')?.1.split_once(":/")? {
        ("", group) => Some(("/sys/fs/cgroup", group)),
        (names, group) => names.split(',').any(|name| name == "cpu").then_some(("/sys/fs/cgroup/cpu", group)),
    });
    own.flat_map(|(root, group)| Path::new(group).ancestors().map(move |group| Path::new(root).join(group))).collect()
}

/// Parses the `nth` word of a cgroup file as a number.
fn read_number(group: &Path, file: &str, nth: usize) -> Option<u64> {
    fs::read_to_string(group.join(file)).ok()?.split_whitespace().nth(nth)?.parse().ok()
}

fn cgroup_quota(group: &Path) -> Option<f32> {
    let quota = read_number(group, "cpu.max", 0).or_else(|| read_number(group, "cpu.cfs_quota_us", 0))?;
    let period = read_number(group, "cpu.max", 1).or_else(|| read_number(group, "cpu.cfs_period_us", 0))?;
    Some(quota as f32 / period as f32)
}

fn cgroup_cpu_time(group: &Path) -> Duration {
    let counted = match group.join("cpu.max").exists() {
        true => read_number(group, "cpu.stat", 1).map(Duration::from_micros),
        false => read_number(group, "cpuacct.usage", 0).map(Duration::from_nanos),
    };
    counted.unwrap_or_else(|| {
        let members = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
        total_cpu_time(&Vec::from_iter(members.lines().filter_map(|id| id.parse().ok())))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allowed_cores_count() {
        let idle = |name| idle_time(&format!("{name} 9 9 9 100 0 9 9 0 0 0"), "0-2,9").map(|time| time.as_secs());
        assert_eq!(["cpu ", "cpu2", "cpu3", "cpu9"].map(idle), [None, Some(1), None, Some(1)]);
    }

    #[test]
    fn idle_cores_beyond_the_quota_are_not_free() {
        let group = tempfile::tempdir().unwrap();
        fs::write(group.path().join("cpu.max"), "150000 100000\n").unwrap();
        let start = Instant::now();
        let [before, after] = [0, 1].map(Duration::from_secs).map(|time| {
            fs::write(group.path().join("cpu.stat"), format!("usage_usec {}\n", time.as_micros())).unwrap();
            let quota = cgroup_quota(group.path()).map(|quota| (quota, cgroup_cpu_time(group.path())));
            CpuReading { at: start + time, allowed: 8, idle: time * 7, quota }
        });
        assert_eq!((after.cores(), after.idle_since(&before)), (1.5, 0.5));
    }
}
