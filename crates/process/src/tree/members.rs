//! Finds and signals the processes of a tree. It follows the lists of children in `/proc`, and never reads unrelated
//! processes while a watchdog process is alive. Without `/proc`, only the process group is known.
//!
//! A process id may be reused at any time. On Linux, a single process is therefore signalled through a descriptor
//! (pidfd), which is opened before the start time of the process is checked.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::{fmt, fs};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process, test_kill_process_group};

use super::oom::ProcessSample;

/// The environment variable that identifies the processes of a tree. It holds colon-separated random markers, starting
/// with that of the outermost tree.
const MARKER_VAR: &str = "MUTIRAO_RUN";

/// The maximum number of processes listed in a report.
pub(super) const MAX_NAMED: usize = 10;

/// The flag `PF_FORKNOEXEC` in `/proc/ID/stat`.
const FORKED: u64 = 0x40;

/// The flags `PF_EXITING` and `PF_SIGNALED`.
const EXITING: u64 = 0x404;

/// The bit of SIGKILL among the pending signals.
const KILL_PENDING: u64 = 1 << 8;

/// The memory use of one process in bytes, or 0 if it has exited. With `is_exact`, shared pages are counted
/// proportionally.
pub(super) fn memory_of(id: i32, is_exact: bool) -> u64 {
    let exact = || parse_pss(&fs::read_to_string(format!("/proc/{id}/smaps_rollup")).ok()?);
    let resident = || Some(read(id)?.resident.saturating_mul(rustix::param::page_size() as u64));
    // The exact figure is unreadable for a process that has changed its user.
    is_exact.then(exact).flatten().or_else(resident).unwrap_or(0)
}

/// The fields of `/proc/PID/stat` that this module needs.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ProcStat {
    name: String,
    parent: i32,
    group: i32,
    session: i32,
    /// Start time in ticks since boot. Together with the process id, this identifies a process.
    started: u64,
    /// Whether the process has exited but not been reaped.
    is_zombie: bool,
    /// The number of resident pages, including file-backed and shared ones.
    resident: u64,
    /// Whether the process has forked but not yet called `exec`.
    is_forked: bool,
    is_dying: bool,
    /// Whether the process's main thread is running or waiting for a core.
    is_runnable: bool,
    awaits_disk: bool,
    threads: u32,
    child_faults: u64,
}

/// The processes of a tree at one moment.
#[derive(Default)]
pub(super) struct TreeSample(BTreeMap<i32, ProcStat>);

impl TreeSample {
    pub(super) fn ids(&self) -> Vec<i32> {
        self.0.keys().copied().collect()
    }

    pub(super) fn process_samples(&self) -> Vec<ProcessSample> {
        self.0
            .iter()
            .map(|(&id, &ProcStat { child_faults, is_dying, .. })| ProcessSample { id, child_faults, is_dying })
            .collect()
    }

    /// The number of threads in the sample that are running or waiting for a core.
    pub(super) fn runnable_threads(&self) -> usize {
        self.0.iter().map(|(id, entry)| runnable_threads(*id, entry)).sum()
    }
}

fn runnable_threads(id: i32, entry: &ProcStat) -> usize {
    if entry.threads <= 1 {
        return usize::from(entry.is_runnable);
    }
    let threads = fs::read_dir(format!("/proc/{id}/task")).into_iter().flatten().flatten();
    let entries = threads.filter_map(|thread| parse(&fs::read(thread.path().join("stat")).ok()?));
    entries.filter(|thread| thread.is_runnable).count()
}

/// A running process of a tree. It is displayed as its id and its name.
pub(super) struct TreeMember {
    pub(super) id: i32,
    name: String,
    /// Whether it is still in the session in which the tree was started.
    pub(super) is_attached: bool,
    /// Whether one of its threads is runnable, or it is waiting for a disk.
    pub(super) is_busy: bool,
    pub(super) has_child: bool,
}

impl fmt::Display for TreeMember {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}", self.id, self.name)
    }
}

/// The information needed to find the processes of a tree.
#[derive(Clone, Debug)]
pub(super) struct TreeMembers {
    /// The watchdog, if it is a process that adopts the orphans of the tree.
    pub(super) watchdog: Option<i32>,
    /// Whether the `watchdog` pid is only the outer process that created the namespaces, whose child is the real
    /// watchdog.
    pub(super) is_nested: bool,
    /// The first process, until it is reaped.
    pub(super) first: Option<Pid>,
    /// The process group, if no other tree or program has processes in it.
    pub(super) group: Option<Pid>,
    pub(super) mark: String,
}

impl TreeMembers {
    /// Signals every process once.
    pub(super) fn signal(&self, signals: &[Signal]) {
        // List the processes before the first signal, because they are reparented when one of them exits.
        let found = self.find();
        let is_in_group = |entry: &ProcStat| self.group.is_some_and(|group| raw_pid(group) == entry.group);
        // Do not signal an empty process group, because its id may have been reused.
        let group = self.group.filter(|_| !has_proc() || found.values().any(is_in_group));
        for signal in signals {
            // This fails if no process is left, or if all have changed their user.
            let _ = match (group, self.first) {
                (Some(group), _) => kill_process_group(group, *signal),
                (None, Some(first)) if !has_proc() => kill_process(first, *signal),
                _ => Ok(()),
            };
            for (id, entry) in found.iter().filter(|(_, entry)| !is_in_group(entry)) {
                signal_one(*id, entry.started, *signal);
            }
        }
    }

    /// The pids and names of some of the running processes. Empty only if none is running.
    pub(super) fn running(&self) -> Vec<String> {
        self.describe_matching(|answer| answer != Err(Errno::SRCH))
    }

    /// Like [`TreeMembers::running`], but lists the processes that cannot be signalled because they have changed their
    /// user.
    pub(super) fn unstoppable(&self) -> Vec<String> {
        self.describe_matching(|answer| answer == Err(Errno::PERM))
    }

    /// Returns the total memory of the tree in bytes, and its processes. Shared pages count once, and file-backed pages
    /// not at all.
    ///
    /// That figure is slow to measure. So if the sum of the resident sizes, which is an upper bound, is at most `known`
    /// bytes, that sum is returned instead.
    pub(super) fn memory_if_above(&self, known: u64) -> (u64, TreeSample) {
        let found = self.find();
        let resident = |entry: &ProcStat| entry.resident.saturating_mul(rustix::param::page_size() as u64);
        let bound = found.values().map(resident).sum();
        if bound <= known {
            return (bound, TreeSample(found));
        }
        let owners = found.iter().filter(|(id, entry)| !(entry.is_forked && shares_address_space(entry.parent, **id)));
        let memory = owners.map(|(id, _)| memory_of(*id, true)).sum();
        (memory, TreeSample(found))
    }

    /// The ids and names of some processes, selected by passing the result of `kill(pid, 0)` to `counts`.
    fn describe_matching(&self, counts: impl Fn(Result<(), Errno>) -> bool) -> Vec<String> {
        if !has_proc() {
            let group = self.group.filter(|group| counts(test_kill_process_group(*group)));
            return Vec::from_iter(group.map(|group| format!("{} (a process group)", raw_pid(group))));
        }
        let is_selected = |id: i32| Pid::from_raw(id).is_some_and(|pid| counts(test_kill_process(pid)));
        let selected = self.find().into_iter().filter(|(id, entry)| !entry.is_zombie && is_selected(*id));
        selected.take(MAX_NAMED).map(|(id, entry)| format!("{id} {}", entry.name)).collect()
    }

    /// The tree's pids, including tasks started with `srun`, which are children of Slurm but inherit the marker.
    pub(super) fn ids_with_tasks(&self) -> Vec<i32> {
        let found = self.find();
        let mut ids = Vec::from_iter(found.keys().copied());
        if found.values().any(|entry| entry.name == "srun") {
            let all = fs::read_dir("/proc").into_iter().flatten().flatten();
            let all = all.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
            ids.extend(all.filter(|id| !found.contains_key(id) && has_mark(*id, &self.mark)));
        }
        ids
    }

    pub(super) fn ids(&self) -> Vec<i32> {
        self.find().into_keys().collect()
    }

    /// The running processes, or `None` without `/proc`. Only the process that started the tree may call this.
    pub(super) fn list(&self) -> Option<Vec<TreeMember>> {
        let session = parse(&fs::read("/proc/self/stat").ok()?)?.session;
        let mut found = self.find();
        found.retain(|_, entry| !entry.is_zombie && !entry.is_dying);
        let parents = BTreeSet::from_iter(found.values().map(|entry| entry.parent));
        let member = |(id, entry): (i32, ProcStat)| TreeMember {
            id,
            is_attached: entry.session == session,
            is_busy: entry.awaits_disk || runnable_threads(id, &entry) > 0,
            has_child: parents.contains(&id),
            name: entry.name,
        };
        Some(found.into_iter().map(member).collect())
    }

    fn find(&self) -> BTreeMap<i32, ProcStat> {
        let mut found = BTreeMap::new();
        // Search twice. A process whose parent exits during the first pass may be missed, but the second finds it among
        // the adopted orphans.
        for _ in 0..2 {
            let mut next = match self.watchdog {
                Some(outer) if self.is_nested => children_of(outer).into_iter().flat_map(children_of).collect(),
                Some(watchdog) => children_of(watchdog),
                None => self.roots_without_watchdog(),
            };
            while let Some(id) = next.pop() {
                if !found.contains_key(&id)
                    && let Some(entry) = read(id)
                {
                    found.insert(id, entry);
                    next.extend(children_of(id));
                }
            }
            if found.is_empty() {
                break;
            }
        }
        found
    }

    /// The first process and the orphans of the tree. Only this process or one of its ancestors can have adopted them.
    fn roots_without_watchdog(&self) -> Vec<i32> {
        let own = std::process::id().cast_signed();
        let parent = |id: &i32| read(*id).map(|entry| entry.parent).filter(|parent| *parent > 0);
        let mut adopters: Vec<i32> = std::iter::successors(Some(own), parent).take(64).collect();
        if !adopters.contains(&1) {
            adopters.push(1);
        }
        let is_in_group = |id: i32| self.group.zip(read(id)).is_some_and(|(group, it)| raw_pid(group) == it.group);
        let orphans =
            adopters.into_iter().flat_map(children_of).filter(|id| is_in_group(*id) || has_mark(*id, &self.mark));
        orphans.chain(self.first.map(raw_pid)).collect()
    }
}

/// Adds a marker to the environment of `command`, after any that this process inherited.
pub(super) fn mark(command: &mut Command, word: &str) {
    // Drop the inherited markers if they take 1024 bytes or more, which happens only with many nested nodes.
    let outer = std::env::var(MARKER_VAR).ok().filter(|outer| (1..1024).contains(&outer.len()));
    command.env(MARKER_VAR, outer.map_or_else(|| word.to_owned(), |outer| format!("{outer}:{word}")));
}

fn raw_pid(pid: Pid) -> i32 {
    pid.as_raw_nonzero().get()
}

fn has_proc() -> bool {
    cfg!(target_os = "linux") && fs::exists("/proc/self/stat").unwrap_or(false)
}

/// Signals the process `id`, if its start time matches.
fn signal_one(id: i32, started: u64, signal: Signal) {
    let Some(pid) = Pid::from_raw(id) else { return };
    #[cfg(target_os = "linux")]
    let descriptor = rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty());
    if read(id).is_none_or(|entry| entry.started != started) {
        return;
    }
    // Signalling fails if the process has ended or has changed its user.
    #[cfg(target_os = "linux")]
    if let Ok(descriptor) = descriptor {
        let _ = rustix::process::pidfd_send_signal(&descriptor, signal);
        return;
    }
    let _ = kill_process(pid, signal);
}

/// The children of a process, including those that have ended but have not been reaped.
pub fn children_of(id: i32) -> Vec<i32> {
    let list = |dir: &str| fs::read_dir(dir).into_iter().flatten().flatten();
    if !fs::exists("/proc/thread-self/children").unwrap_or(false) {
        // Some kernels are built without the `children` files, so scan all processes.
        let all = list("/proc").filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        return all.filter(|other| read(*other).is_some_and(|entry| entry.parent == id)).collect();
    }
    let threads = list(&format!("/proc/{id}/task"));
    let text: String = threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
    text.split_ascii_whitespace().filter_map(|child| child.parse().ok()).collect()
}

/// Reads the `stat` file of a process. Returns `None` if the process no longer exists.
fn read(id: i32) -> Option<ProcStat> {
    parse(&fs::read(format!("/proc/{id}/stat")).ok()?)
}

/// Parses the content of `/proc/ID/stat`. The process name may contain any characters, including parentheses and
/// spaces.
fn parse(stat: &[u8]) -> Option<ProcStat> {
    let text = String::from_utf8_lossy(stat);
    let (name, fields) = text.split_once('(')?.1.rsplit_once(')')?;
    let fields: Vec<&str> = fields.split_ascii_whitespace().collect();
    let flags: u64 = fields.get(6)?.parse().ok()?;
    let pending: u64 = fields.get(28).and_then(|signals| signals.parse().ok()).unwrap_or(0);
    Some(ProcStat {
        name: name.replace(char::is_control, "?"),
        is_zombie: matches!(*fields.first()?, "Z" | "X"),
        parent: fields.get(1)?.parse().ok()?,
        group: fields.get(2)?.parse().ok()?,
        session: fields.get(3)?.parse().ok()?,
        started: fields.get(19)?.parse().ok()?,
        resident: fields.get(21)?.parse().ok()?,
        is_forked: flags & FORKED != 0,
        is_dying: flags & EXITING != 0 || pending & KILL_PENDING != 0,
        is_runnable: *fields.first()? == "R",
        awaits_disk: *fields.first()? == "D",
        threads: fields.get(17)?.parse().ok()?,
        child_faults: fields.get(8)?.parse().ok()?,
    })
}

/// Whether a child shares its parent's address space, as it does between `vfork` and `exec`. The system then reports
/// the same memory for both, whereas a child created by `fork` has a different page count.
fn shares_address_space(parent: i32, child: i32) -> bool {
    // Read the parent twice, because its other threads may change the page count in between.
    let [before, own, after] = [parent, child, parent].map(|id| read(id).map(|entry| entry.resident));
    (before.min(after)..=before.max(after)).contains(&own)
}

/// Parses a process's proportional share of anonymous, shared and swapped memory from `/proc/ID/smaps_rollup`, in
/// bytes.
fn parse_pss(rollup: &str) -> Option<u64> {
    let kib = |name: &str| {
        let text = rollup.lines().find_map(|line| line.strip_prefix(name))?;
        text.trim_end_matches("kB").trim().parse::<u64>().ok()
    };
    Some((kib("Pss_Anon:")? + kib("Pss_Shmem:")? + kib("SwapPss:").unwrap_or(0)) * 1024)
}

/// Whether the initial environment of a process contains the marker.
fn has_mark(id: i32, mark: &str) -> bool {
    let Ok(environment) = fs::read(format!("/proc/{id}/environ")) else { return false };
    let value = |variable: &[u8]| variable.strip_prefix(MARKER_VAR.as_bytes())?.strip_prefix(b"=").map(<[u8]>::to_vec);
    let marks = environment.split(|byte| *byte == 0).find_map(value);
    marks.is_some_and(|marks| marks.split(|byte| *byte == b':').any(|word| word == mark.as_bytes()))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_read_whatever_its_name_is() {
        let tail = "S 7 8 9 0 -1 4194304 1 2 3 4 5 6 7 8 20 0 1 0 12345 1000 20";
        let expected = |name: &str| ProcStat {
            name: name.into(),
            parent: 7,
            group: 8,
            session: 9,
            started: 12345,
            is_zombie: false,
            resident: 20,
            is_forked: false,
            is_dying: false,
            is_runnable: false,
            awaits_disk: false,
            threads: 1,
            child_faults: 2,
        };
        for name in ["sh", "a) Z 1 1", "((", "x y"] {
            assert_eq!(parse(format!("42 ({name}) {tail}").as_bytes()), Some(expected(name)));
        }
        assert_eq!(parse(&[b"42 (\xff\n) ", tail.as_bytes()].concat()), Some(expected("\u{fffd}?")));
        for torn in ["", "42 (sh", "42 (sh)", "42 (sh) S 7 8"] {
            assert_eq!(parse(torn.as_bytes()), None);
        }
    }

    #[test]
    fn a_child_is_found_and_a_reused_pid_is_not_signalled() {
        let mut child = Command::new("sleep").arg("1000").spawn().unwrap();
        let id = child.id().cast_signed();
        assert!(children_of(std::process::id().cast_signed()).contains(&id));
        assert!(!has_mark(id, "a word that nobody bears"));
        let started = read(id).unwrap().started;
        signal_one(id, started + 1, Signal::KILL);
        signal_one(id, started, Signal::TERM);
        assert_eq!(std::os::unix::process::ExitStatusExt::signal(&child.wait().unwrap()), Some(15));
    }
}
