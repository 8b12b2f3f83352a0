//! Finds members of a process tree outside of its process group, which only Linux allows.
//!
//! A process id may be reused at any time. Signals are therefore sent through a descriptor (pidfd). It is opened first,
//! and then the process with this id is checked. If that process belongs to the tree, the descriptor refers to it, or
//! to an ended process that gets no signal.

use std::{fs, io};

use mutirao_sorted::{SortedMap, SortedSet};
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Resource, Rlimit, Signal, pidfd_open, pidfd_send_signal, prlimit, test_kill_process,
};

use super::{MARK, Placement};

/// Number of rounds for killing processes that were started in the meantime. A tree that grows faster is a fork bomb,
/// which needs a limit on the number of processes.
const MAX_LOOKS: usize = 50;

/// A process according to `/proc`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    parent: i32,
    group: i32,
    /// Start time in ticks since boot. Together with the process id, this identifies a process.
    started: u64,
    /// Whether the process has ended but has not been reaped.
    is_zombie: bool,
}

/// Members of a tree: process ids and start times.
pub(super) type Members = SortedMap<i32, u64>;

/// Limits the memory of a process and of all processes that it starts later.
pub(super) fn limit_memory(leader: Pid, bytes: u64) -> io::Result<()> {
    prlimit(Some(leader), Resource::As, Rlimit { current: Some(bytes), maximum: Some(bytes) })?;
    Ok(())
}

/// Ended children of a process that have not been reaped.
pub(super) fn zombies_of(parent: u32) -> Vec<i32> {
    let is_zombie = |entry: &Entry| entry.is_zombie && entry.parent == parent.cast_signed();
    processes().into_iter().filter(|(_, entry)| is_zombie(entry)).map(|(id, _)| id).collect()
}

/// Identifies the members of a tree.
#[derive(Clone, Copy)]
pub(super) struct TreeMembers<'t> {
    pub(super) leader: Pid,
    pub(super) place: Placement,
    pub(super) mark: &'t str,
}

impl TreeMembers<'_> {
    /// Running members of the tree outside of its own process group.
    pub(super) fn members(self) -> Members {
        let leader = self.leader.as_raw_nonzero().get();
        self.living(|entry| self.place.group.is_some() || entry.group != leader)
    }

    /// Running members, including those in the process group, that this process cannot signal because they have changed
    /// their user. Returns process ids and names.
    pub(super) fn unstoppable(self) -> Vec<(i32, String)> {
        let is_stranger = |id: &i32| Pid::from_raw(*id).is_some_and(|pid| test_kill_process(pid) == Err(Errno::PERM));
        let name = |id: i32| {
            fs::read_to_string(format!("/proc/{id}/comm")).map_or_else(|_| String::new(), |it| it.trim().to_owned())
        };
        self.living(|_| true).into_keys().filter(is_stranger).map(|id| (id, name(id))).collect()
    }

    fn living(self, counts: impl Fn(&Entry) -> bool) -> Members {
        let leader = self.leader.as_raw_nonzero().get();
        let own = std::process::id();
        let all = processes();
        let family = descendants(if self.place.adopts { own.cast_signed() } else { leader }, &all);
        let is_of_group = |entry: &Entry| self.place.group.is_none() && entry.group == leader;
        let is_member = |id: i32, entry: &Entry| {
            id.unsigned_abs() != own
                && counts(entry)
                && !entry.is_zombie
                && (is_of_group(entry) || family.contains(&id) || bears(id, self.mark))
        };
        all.iter().filter(|(id, entry)| is_member(**id, entry)).map(|(id, entry)| (*id, entry.started)).collect()
    }

    /// Signals these members. With KILL, repeats the search until no member is left.
    pub(super) fn signal(self, mut members: Members, signal: Signal) {
        for _ in 0..MAX_LOOKS {
            members.iter().for_each(|(id, started)| signal_one(*id, *started, signal));
            if signal != Signal::KILL || members.is_empty() {
                return;
            }
            // Killed processes may still be ending. Signalling them again is harmless.
            std::thread::yield_now();
            members = self.members();
        }
    }
}

/// Signals the process `id`, if its start time matches.
fn signal_one(id: i32, started: u64, signal: Signal) {
    let Some(pid) = Pid::from_raw(id) else { return };
    let Ok(descriptor) = pidfd_open(pid, PidfdFlags::empty()) else { return };
    if read(id).is_some_and(|entry| entry.started == started) {
        // This fails if the process has ended or has changed its user.
        let _ = pidfd_send_signal(&descriptor, signal);
    }
}

/// All visible processes.
fn processes() -> SortedMap<i32, Entry> {
    let Ok(entries) = fs::read_dir("/proc") else { return SortedMap::new() };
    let ids = entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    ids.filter_map(|id| Some((id, read(id)?))).collect()
}

/// Reads one process; `None` if it has ended.
fn read(id: i32) -> Option<Entry> {
    parse(&fs::read(format!("/proc/{id}/stat")).ok()?)
}

/// Parses the content of `/proc/ID/stat`. The process name may contain any characters, including parentheses and
/// spaces.
fn parse(stat: &[u8]) -> Option<Entry> {
    let name_ends = stat.iter().rposition(|byte| *byte == b')')?;
    let fields = std::str::from_utf8(&stat[name_ends + 1..]).ok()?;
    let fields: Vec<&str> = fields.split_ascii_whitespace().collect();
    Some(Entry {
        is_zombie: matches!(*fields.first()?, "Z" | "X"),
        parent: fields.get(1)?.parse().ok()?,
        group: fields.get(2)?.parse().ok()?,
        started: fields.get(19)?.parse().ok()?,
    })
}

/// All descendants of `leader`.
fn descendants(leader: i32, all: &SortedMap<i32, Entry>) -> SortedSet<i32> {
    let mut found = SortedSet::new();
    let mut parents = vec![leader];
    while let Some(parent) = parents.pop() {
        for (id, _) in all.iter().filter(|(_, entry)| entry.parent == parent) {
            if *id != leader && found.insert(*id) {
                parents.push(*id);
            }
        }
    }
    found
}

/// Whether the initial environment of a process contains the mark.
fn bears(id: i32, mark: &str) -> bool {
    let Ok(environment) = fs::read(format!("/proc/{id}/environ")) else { return false };
    let value = |variable: &[u8]| variable.strip_prefix(MARK.as_bytes())?.strip_prefix(b"=").map(<[u8]>::to_vec);
    let marks = environment.split(|byte| *byte == 0).find_map(value);
    marks.is_some_and(|marks| marks.split(|byte| *byte == b':').any(|word| word == mark.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(parent: i32) -> Entry {
        Entry { parent, group: 0, started: 0, is_zombie: false }
    }

    #[test]
    fn a_name_with_parentheses_and_blanks_does_not_confuse_the_fields() {
        let tail = "S 7 8 9 0 -1 4194304 1 2 3 4 5 6 7 8 20 0 1 0 12345 1000 20";
        let expected = Entry { parent: 7, group: 8, started: 12345, is_zombie: false };
        for name in ["sh", "a) Z 1 1", "((", "x y"] {
            assert_eq!(parse(format!("42 ({name}) {tail}").as_bytes()), Some(expected));
        }
        let mut not_utf8 = b"42 (\xff) ".to_vec();
        not_utf8.extend_from_slice(tail.as_bytes());
        assert_eq!(parse(&not_utf8), Some(expected));
        for torn in ["", "42 (sh", "42 (sh)", "42 (sh) S 7 8"] {
            assert_eq!(parse(torn.as_bytes()), None);
        }
    }

    #[test]
    fn descendants_are_children_and_theirs_and_nobody_else() {
        let all: SortedMap<i32, Entry> =
            [(1, 0), (10, 1), (11, 10), (12, 11), (13, 10), (20, 1), (21, 20)].map(|(id, up)| (id, entry(up))).into();
        assert_eq!(descendants(10, &all), SortedSet::from([11, 12, 13]));
        assert_eq!(descendants(12, &all), SortedSet::new());
        // The search ends even if `/proc` returns inconsistent data while it changes.
        let circle = [(5, 6), (6, 5)].map(|(id, up)| (id, entry(up))).into();
        assert_eq!(descendants(5, &circle), SortedSet::from([6]));
    }

    #[test]
    fn this_process_is_seen_and_bears_no_mark() {
        let own = std::process::id() as i32;
        assert_eq!(processes().get(&own).map(|entry| entry.started), read(own).map(|entry| entry.started));
        assert!(read(own).is_some());
        assert!(!bears(own, "a word that nobody bears"));
    }

    #[test]
    fn a_number_that_was_used_again_is_not_hit() {
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let id = child.id() as i32;
        let started = read(id).unwrap().started;
        signal_one(id, started + 1, Signal::KILL);
        // A pending signal would end this process here, because it is delivered before the next system call returns.
        assert!(child.try_wait().unwrap().is_none() && read(id).is_some_and(|entry| !entry.is_zombie));
        signal_one(id, started, Signal::KILL);
        assert!(!child.wait().unwrap().success());
    }
}
