//! Helpers for CPU affinity, CPU time, memory use and file descriptor limits. Linux only.

use std::fs;
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::BenchError;

/// The cores in the current affinity mask.
pub(crate) fn cores() -> Result<Vec<usize>, BenchError> {
    let set = sched_getaffinity(None)?;
    Ok((0..CpuSet::MAX_CPU).filter(|core| set.is_set(*core)).collect())
}

/// Pins this thread to `cores`. New threads and child processes inherit the affinity.
pub(crate) fn pin_self(cores: &[usize]) -> Result<(), BenchError> {
    Ok(sched_setaffinity(None, &set_of(cores))?)
}

/// Pins every thread of process `pid` to `cores`. Threads that it starts later inherit it.
pub(crate) fn pin_process(pid: u32, cores: &[usize]) -> Result<(), BenchError> {
    let set = set_of(cores);
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        let name = task?.file_name();
        let id = name.to_str().and_then(|text| text.parse().ok()).and_then(Pid::from_raw);
        sched_setaffinity(id, &set)?;
    }
    Ok(())
}

fn set_of(cores: &[usize]) -> CpuSet {
    let mut set = CpuSet::new();
    for core in cores {
        set.set(*core);
    }
    set
}

/// The scheduler statistics of a process, summed over its threads.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SchedTimes {
    pub(crate) cpu: Duration,
    /// The time spent runnable but waiting for a core.
    pub(crate) waited: Duration,
}

impl SchedTimes {
    /// The increase since `earlier`.
    pub(crate) fn since(self, earlier: SchedTimes) -> SchedTimes {
        SchedTimes { cpu: self.cpu.saturating_sub(earlier.cpu), waited: self.waited.saturating_sub(earlier.waited) }
    }
}

/// The times of process `pid`, summed over its current threads. Uses the scheduler's nanosecond counters. If the kernel
/// lacks those, falls back to utime and stime in 10 ms ticks, with no wait time.
pub(crate) fn sched_times(pid: u32) -> Result<SchedTimes, BenchError> {
    let mut spent = SchedTimes::default();
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        let Ok(text) = fs::read_to_string(task?.path().join("schedstat")) else { return times_from_ticks(pid) };
        let mut fields = text.split_whitespace().map(|field| field.parse().unwrap_or(0));
        spent.cpu += Duration::from_nanos(fields.next().unwrap_or(0));
        spent.waited += Duration::from_nanos(fields.next().unwrap_or(0));
    }
    Ok(spent)
}

/// The sum of the times of these processes.
pub(crate) fn total_sched_times(pids: &[u32]) -> Result<SchedTimes, BenchError> {
    pids.iter().try_fold(SchedTimes::default(), |sum, pid| {
        let more = sched_times(*pid)?;
        Ok(SchedTimes { cpu: sum.cpu + more.cpu, waited: sum.waited + more.waited })
    })
}

fn times_from_ticks(pid: u32) -> Result<SchedTimes, BenchError> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The program name in parentheses may contain spaces, so count fields from the last parenthesis.
    let fields = text.rsplit(')').next().unwrap_or("");
    let ticks: u64 = fields.split_whitespace().skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum();
    Ok(SchedTimes { cpu: Duration::from_millis(ticks * 10), waited: Duration::ZERO })
}

/// Resident memory of process `pid`, in bytes. From smaps_rollup, which is exact; VmRSS of status may lag by
/// some hundred pages.
pub(crate) fn rss_of(pid: u32) -> Result<u64, BenchError> {
    memory_of(pid, &[("smaps_rollup", "Rss:"), ("status", "VmRSS:")])
}

/// Like [`rss_of`], but a page that several processes share is divided among them.
pub(crate) fn pss_of(pid: u32) -> Result<u64, BenchError> {
    memory_of(pid, &[("smaps_rollup", "Pss:")])
}

/// Like [`rss_of`], but excludes file-backed pages such as program text, which the kernel can evict at any time.
pub(crate) fn anonymous_of(pid: u32) -> Result<u64, BenchError> {
    memory_of(pid, &[("smaps_rollup", "Pss_Anon:"), ("status", "RssAnon:")])
}

fn memory_of(pid: u32, sources: &[(&str, &str)]) -> Result<u64, BenchError> {
    for (file, field) in sources {
        let text = fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix(field));
        if let Some(kib) = line.and_then(|rest| rest.split_whitespace().next()).and_then(|kib| kib.parse::<u64>().ok())
        {
            return Ok(kib * 1024);
        }
    }
    Err(format!("no resident memory of process {pid} in /proc").into())
}

/// The processes that `parent` has started.
pub(crate) fn children_of(parent: u32) -> Result<Vec<u32>, BenchError> {
    let line = format!("\nPPid:\t{parent}\n");
    let all = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    Ok(all.filter(|pid| fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|it| it.contains(&line))).collect())
}

/// Raises the soft limit on open files to the hard limit, and returns it. Child processes inherit it.
pub(crate) fn raise_open_files() -> Result<u64, BenchError> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    Ok(maximum.unwrap_or(u64::MAX))
}

/// The total CPU time used on this machine so far, by all processes on all cores.
pub(crate) fn total_cpu_time() -> Result<Duration, BenchError> {
    let text = fs::read_to_string("/proc/stat")?;
    let line = text.lines().next().ok_or("/proc/stat is empty")?;
    let ticks: Vec<u64> = line.split_whitespace().skip(1).filter_map(|field| field.parse().ok()).collect();
    // The columns are user, nice, system, idle, iowait, irq, softirq and steal. Guest time is included in user time.
    let busy: u64 = ticks.iter().take(8).enumerate().filter(|(nth, _)| !matches!(nth, 3 | 4)).map(|(_, it)| it).sum();
    Ok(Duration::from_millis(busy * 10))
}
