//! Decides how long a job waits for the processes that outlive its first one, and which of them it leaves unfinished.
//! In a terminal they would go on, as in `slow > log &` or `tee >(xz > out.xz)`, so stopping them changes the result.
//!
//! A process is *attached* while it is in the job's session. A daemon starts a session of its own.
//!
//! | process | is awaited | is unfinished after [`BACKGROUND_WAIT`] |
//! |---|---|---|
//! | has the job's output open, or writes one of its files | yes | yes |
//! | is attached, and computes | yes | if it has computed for most of that time |
//! | is attached, and runs a child, or reads a pipe or a file of the job | yes | no, because so does an idle server |
//! | any other | no | no |
//!
//! Any file that an attached process writes is the job's. For a daemon, which keeps logs and caches of its own, only
//! the files in the job's directory are, except hidden ones: that directory may be the home directory.
//!
//! Only Linux shows what other processes have open. Elsewhere, all that remains of the process group is unfinished.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mutirao_primitives::time::Time;

use super::BACKGROUND_WAIT;
use super::members::{MAX_NAMED, TreeMember, TreeMembers};

/// How long any process may outlive the first process, or the last sign of work. A new process needs a moment to open
/// its files.
pub(super) const LINGER: Duration = Duration::from_millis(100);

/// The device and the inode of a file or pipe.
type FileId = (u64, u64);

fn id_of(file: &Metadata) -> FileId {
    (file.dev(), file.ino())
}

/// What identifies a job's standard streams and its directory.
pub(super) struct JobResources {
    input: Option<FileId>,
    outputs: [Option<FileId>; 2],
    dir: PathBuf,
}

impl JobResources {
    pub(super) fn new(streams: [&impl AsFd; 3], dir: Option<&Path>) -> JobResources {
        #[allow(clippy::unnecessary_cast, reason = "the types of these fields differ between systems")]
        let [input, output, errors] =
            streams.map(|stream| rustix::fs::fstat(stream).ok().map(|it| (it.st_dev as u64, it.st_ino as u64)));
        JobResources { input, outputs: [output, errors], dir: dir.unwrap_or(Path::new(".")).to_owned() }
    }
}

/// What a process has open, in the order of importance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Holding {
    Nothing,
    Input,
    Output,
}

/// What the remaining processes are doing at one moment.
#[derive(Default)]
struct Activity {
    /// The ids and names of the processes that hold the job's output or write its files.
    writers: Vec<String>,
    /// The ids and names of the other attached processes that are running, or waiting for a core or a disk.
    busy: Vec<String>,
    /// Whether an attached process runs a child or reads an input.
    may_continue: bool,
}

/// The wait for a job's remaining processes.
pub(super) struct BackgroundWait {
    job: JobResources,
    /// The files that every command inherits from the worker, such as a lock that the worker was started under.
    inherited: BTreeSet<FileId>,
    started_at: Time,
    active_at: Time,
    polls: u32,
    busy_polls: u32,
}

impl BackgroundWait {
    /// Begins the wait when the first process has exited.
    pub(super) fn new(mut job: JobResources, now: Time) -> BackgroundWait {
        job.dir = job.dir.canonicalize().unwrap_or(job.dir);
        let own = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
        let inherited = own.filter_map(|it| fs::metadata(it.path()).ok()).map(|file| id_of(&file)).collect();
        BackgroundWait { job, inherited, started_at: now, active_at: now, polls: 0, busy_polls: 0 }
    }

    /// Returns the ids and names of the unfinished processes once the wait is over. Call this every few tens of
    /// milliseconds.
    pub(super) fn poll(&mut self, members: &TreeMembers, now: Time) -> Option<Vec<String>> {
        let activity = match members.list() {
            Some(processes) => self.observe(&processes),
            None => Activity { writers: members.running(), ..Activity::default() },
        };
        self.decide(activity, now)
    }

    fn decide(&mut self, Activity { writers, busy, may_continue }: Activity, now: Time) -> Option<Vec<String>> {
        if !writers.is_empty() || !busy.is_empty() || may_continue {
            self.active_at = now;
        }
        self.polls += 1;
        self.busy_polls += u32::from(!busy.is_empty());
        if now < (self.active_at + LINGER).min(self.started_at + BACKGROUND_WAIT) {
            return None;
        }
        let mut unfinished = writers;
        if self.busy_polls * 2 > self.polls {
            unfinished.extend(busy);
        }
        unfinished.truncate(MAX_NAMED);
        Some(unfinished)
    }

    fn observe(&self, processes: &[TreeMember]) -> Activity {
        let mut activity = Activity::default();
        for process in processes {
            let holding = self.holding_of(process);
            if holding == Holding::Output {
                activity.writers.push(process.to_string());
            } else if process.is_attached && process.is_busy {
                activity.busy.push(process.to_string());
            } else if process.is_attached {
                activity.may_continue |= holding == Holding::Input || process.has_child;
            }
        }
        activity
    }

    fn holding_of(&self, process: &TreeMember) -> Holding {
        match fs::read_dir(format!("/proc/{}/fd", process.id)) {
            Ok(descriptors) => {
                let holdings = descriptors.flatten().filter_map(|it| self.holding_by(&it.path(), process.is_attached));
                holdings.max().unwrap_or(Holding::Nothing)
            }
            // The process has changed its user, or hides its memory as `ssh-agent` does. It may have anything open.
            Err(error) if process.is_attached && error.kind() == std::io::ErrorKind::PermissionDenied => {
                Holding::Output
            }
            Err(_) => Holding::Nothing,
        }
    }

    /// What one link in `/proc/ID/fd` stands for. `None` if it has been closed.
    fn holding_by(&self, link: &Path, is_attached: bool) -> Option<Holding> {
        let file = fs::metadata(link).ok()?;
        let id = id_of(&file);
        if file.file_type().is_fifo() {
            let is_read = link.ends_with("0") && self.job.input != Some(id);
            let other = if is_read { Holding::Input } else { Holding::Nothing };
            return Some(if self.job.outputs.contains(&Some(id)) { Holding::Output } else { other });
        }
        // Nobody will read a file that has no name.
        if !file.is_file() || file.nlink() == 0 || self.inherited.contains(&id) || self.job.input == Some(id) {
            return Some(Holding::Nothing);
        }
        let path = fs::read_link(link).ok()?;
        let is_visible = |name: &Path| name.iter().all(|part| !part.as_encoded_bytes().starts_with(b"."));
        let is_in_dir = path.strip_prefix(&self.job.dir).is_ok_and(is_visible);
        let is_special = ["/dev", "/proc", "/sys"].iter().any(|dir| path.starts_with(dir));
        // The permissions of the link show how the file was opened.
        let is_written = fs::symlink_metadata(link).ok()?.mode() & 0o200 != 0;
        Some(if is_written && (is_in_dir || is_attached && !is_special) {
            Holding::Output
        } else if is_in_dir {
            Holding::Input
        } else {
            Holding::Nothing
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait_in(dir: &Path) -> BackgroundWait {
        BackgroundWait::new(JobResources { input: None, outputs: [None; 2], dir: dir.to_owned() }, Time::ZERO)
    }

    /// Polls every 50 ms. Returns the number of the last poll, and the unfinished processes.
    fn outcome(activity: impl Fn(u32) -> Activity) -> (u32, Vec<String>) {
        let mut wait = wait_in(Path::new("."));
        let poll = |nth| Some((nth, wait.decide(activity(nth), Time::ZERO + Duration::from_millis(50) * nth)?));
        (1..1000).find_map(poll).unwrap()
    }

    fn named_if(is_there: bool) -> Vec<String> {
        if is_there { vec!["7 slow".to_owned()] } else { Vec::new() }
    }

    #[test]
    fn work_is_awaited_for_ten_seconds_and_an_idle_helper_not_at_all() {
        assert_eq!(outcome(|_| Activity::default()), (2, vec![]));
        assert_eq!(outcome(|nth| Activity { writers: named_if(nth <= 40), ..Activity::default() }), (42, vec![]));
        assert_eq!(outcome(|_| Activity { writers: named_if(true), ..Activity::default() }), (200, named_if(true)));
        assert_eq!(outcome(|_| Activity { busy: named_if(true), ..Activity::default() }), (200, named_if(true)));
        let server = |nth| Activity { busy: named_if(nth % 10 == 0), may_continue: true, ..Activity::default() };
        assert_eq!(outcome(server), (200, vec![]));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_daemon_holds_only_the_visible_files_of_the_jobs_directory() {
        use std::os::fd::AsRawFd;

        let top = tempfile::tempdir().unwrap();
        fs::create_dir_all(top.path().join("job/.cache")).unwrap();
        let wait = wait_in(&top.path().join("job"));
        for (name, expected) in [("job/log", [true, true]), ("job/.cache/log", [true, false]), ("log", [true, false])] {
            let writes = |file: fs::File| {
                let link = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
                [true, false].map(|is_attached| wait.holding_by(&link, is_attached) == Some(Holding::Output))
            };
            assert_eq!(writes(fs::File::create(top.path().join(name)).unwrap()), expected, "{name}");
            assert_eq!(writes(fs::File::open(top.path().join(name)).unwrap()), [false; 2], "{name}");
        }
    }
}
