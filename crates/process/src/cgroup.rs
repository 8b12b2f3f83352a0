//! Reads the limits on memory and tasks, and the number of OOM kills from this process's control groups, version 1 or 2.
//!
//! This needs no privileges. On systems other than Linux, all are unknown.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Seek};
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Mutex};

const LIMIT_FILES: [&str; 2] = ["memory.limit_in_bytes", "memory.max"];
const EVENT_FILES: [&str; 2] = ["memory.oom_control", "memory.events"];
/// Only version 2 has this file.
const GROUP_KILL_FILES: [&str; 2] = ["memory.oom.group"; 2];

/// The lowest memory limit of this process's cgroup and its ancestors, in bytes.
pub fn memory_limit() -> Option<u64> {
    lowest_limit(own_cgroup_files(LIMIT_FILES))
}

/// The lowest limit on processes and threads of this process's cgroup and its ancestors.
pub(crate) fn task_limit() -> Option<u64> {
    lowest_limit(own_cgroup_files(["pids.max"; 2]))
}

/// Whether one OOM kill ends all processes of this process's cgroup, as in containers of Kubernetes 1.28 and later.
pub fn is_killed_as_group() -> bool {
    has_group_kill(own_cgroup_files(GROUP_KILL_FILES))
}

fn has_group_kill(files: Vec<PathBuf>) -> bool {
    files.iter().any(|file| fs::read_to_string(file).is_ok_and(|text| text.trim() == "1"))
}

/// The number of OOM kills in this process's cgroup, or on the whole machine if there is no cgroup. The cgroup's count
/// includes kills caused by the whole machine running out of memory.
pub fn oom_kills() -> Option<u64> {
    // The file stays open, because it is read twice for every command.
    static COUNTER: LazyLock<Option<Mutex<File>>> =
        LazyLock::new(|| open_counter(own_cgroup_files(EVENT_FILES)).map(Mutex::new));
    read_counter(&*COUNTER.as_ref()?.lock().ok()?)
}

fn own_cgroup_files(names: [&str; 2]) -> Vec<PathBuf> {
    cgroup_files(&fs::read_to_string("/proc/self/cgroup").unwrap_or_default(), Path::new("/sys/fs/cgroup"), names)
}

/// The possible paths of a cgroup control file, in a process's cgroups and their ancestors, innermost first. `groups`
/// is the text of `/proc/PID/cgroup`. Some of the paths may not exist.
fn cgroup_files(groups: &str, root: &Path, [v1_name, v2_name]: [&str; 2]) -> Vec<PathBuf> {
    let hierarchies = groups.lines().filter_map(|line| match line.split_once(':')?.1.split_once(':')? {
        ("", group) => Some((root.to_owned(), group, v2_name)),
        (controller, group) if v1_name.split('.').next() == Some(controller) => {
            Some((root.join(controller), group, v1_name))
        }
        _ => None,
    });
    let files = hierarchies.flat_map(|(root, group, name)| {
        Path::new(group.trim_start_matches('/')).ancestors().map(move |group| root.join(group).join(name))
    });
    files.collect()
}

fn lowest_limit(files: Vec<PathBuf>) -> Option<u64> {
    files.into_iter().filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok()).min()
}

fn open_counter(files: Vec<PathBuf>) -> Option<File> {
    let paths = files.into_iter().chain(["/proc/vmstat".into()]);
    paths.filter_map(|path| File::open(path).ok()).find(|file| read_counter(file).is_some())
}

fn read_counter(mut file: &File) -> Option<u64> {
    file.rewind().ok()?;
    // Reading to the end would take three more system calls.
    BufReader::new(file).lines().map_while(Result::ok).find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_kill_is_found_in_a_container_that_sees_its_cgroup_as_the_root() {
        let root = tempfile::tempdir().unwrap();
        for (setting, expected) in [("0\n", false), ("1\n", true)] {
            fs::write(root.path().join("memory.oom.group"), setting).unwrap();
            assert_eq!(has_group_kill(cgroup_files("0::/\n", root.path(), GROUP_KILL_FILES)), expected);
        }
    }

    #[test]
    fn the_lowest_limit_and_the_innermost_counter_apply_in_both_versions() {
        for (version, groups, dir) in [(0, "4:memory:/a/b/c\n0::/\n", "memory/a"), (1, "3:cpu:/x\n0::/a/b/c\n", "a")] {
            let root = tempfile::tempdir().unwrap();
            let outer = root.path().join(dir);
            for (dir, limit, kills) in [(outer.join("b"), "max\n", 2), (outer, "4096\n", 5)] {
                fs::create_dir_all(&dir).unwrap();
                fs::write(dir.join(LIMIT_FILES[version]), limit).unwrap();
                fs::write(dir.join(EVENT_FILES[version]), format!("oom_kill_disable 0\noom_kill {kills}\n")).unwrap();
            }
            assert_eq!(lowest_limit(cgroup_files(groups, root.path(), LIMIT_FILES)), Some(4096));
            assert_eq!(read_counter(&open_counter(cgroup_files(groups, root.path(), EVENT_FILES)).unwrap()), Some(2));
        }
    }
}
