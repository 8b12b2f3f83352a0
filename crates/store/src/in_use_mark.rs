//! The *mark*: a heartbeat file that shows other machines that a state directory is in use.
//!
//! On a single machine, the file lock is enough. On a network file system it may not be: some do not forward locks, and
//! a file server drops the locks of a suspended machine. A running node therefore rewrites one line in the file `mark`
//! every second:
//!
//! ```text
//!   running 0000000042 5f3d8c1e 0d1b7c52-41a2-4f0e-9f6e-2b8f0c6d3a11 lab-1      state, counter, node, boot id, machine name
//! ```
//!
//! A node that finds the mark of another machine, or of an earlier boot of its own machine, watches it for five
//! seconds, and refuses to start if it changes. The node does not wait in these cases:
//! - The mark says `stopped`.
//! - The mark is older than a minute.
//! - The mark has the boot id of this machine, as after a container is recreated. Then the lock is reliable.
//!
//! If a running node finds that another node has overwritten its mark, for example after a long suspend, it has lost
//! the directory and must exit.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use mutirao_os::FileStamp;
use uuid::Uuid;

pub(super) const MARK: &str = "mark";

/// Interval between two updates of the mark.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// How long to watch the mark of another machine. Several intervals, because a busy machine or file server may be
/// late.
const WATCH_TIME: Duration = Duration::from_secs(5);

/// A mark that is older than this belongs to a dead node and is not watched.
const STALE_AFTER: Duration = Duration::from_secs(60);

/// How long to wait for the disk at shutdown.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// The machine that writes a mark.
#[derive(Clone, Debug)]
struct MachineIdentity {
    /// The boot id, which changes with each boot and is shared by all containers on a machine. Falls back to the host
    /// name if the OS has none.
    boot: String,
    name: String,
}

impl MachineIdentity {
    fn current() -> MachineIdentity {
        let name = sysinfo::System::host_name().unwrap_or_else(|_| "localhost".to_owned());
        let name: String = name.split_whitespace().collect::<Vec<_>>().join("-");
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").map(|id| id.trim().to_owned());
        MachineIdentity { boot: boot.unwrap_or_else(|_| name.clone()), name }
    }
}

/// This node's heartbeat file in its state directory. Dropping it records that the node has stopped.
#[derive(Debug)]
pub(super) struct InUseMark {
    line: MarkLine,
    /// The thread that renews the mark. Dropping the sender ends the thread; the receiver disconnects once it has
    /// ended.
    renewal: Option<(Sender<()>, Receiver<()>)>,
}

/// The content of the mark, and its file.
#[derive(Clone, Debug)]
struct MarkLine {
    file: PathBuf,
    counter: u64,
    node: String,
    machine: MachineIdentity,
    /// Whether this node has ever succeeded in writing the heartbeat file. If not, for example because the disk is
    /// full, the file may still hold another node's old heartbeat.
    is_written: bool,
}

impl InUseMark {
    /// Writes this node's mark into `dir`, which the caller has locked. `now` must be the mtime of a file just written
    /// to that file system, because the clocks of machines may differ.
    ///
    /// # Errors
    /// Fails with the name of the other machine if that machine is using the directory.
    pub(super) fn claim(dir: &Path, now: SystemTime) -> Result<InUseMark, String> {
        InUseMark::claim_as(MachineIdentity::current(), dir, now, WATCH_TIME)
    }

    fn claim_as(machine: MachineIdentity, dir: &Path, now: SystemTime, watch: Duration) -> Result<InUseMark, String> {
        let node = Uuid::new_v4().simple().to_string()[..8].to_owned();
        let mut line = MarkLine { file: dir.join(MARK), counter: 0, node, machine, is_written: false };
        if let Some(other) = line.possible_holder(now) {
            log::info!(
                "state: {} was recently in use on {other}; checking for {} s whether it still is",
                dir.display(),
                watch.as_secs()
            );
            if line.changes_within(watch) {
                return Err(other);
            }
        }
        line.write("running");
        Ok(InUseMark { line, renewal: None })
    }

    /// Updates the path after the directory was renamed.
    pub(super) fn set_dir(&mut self, dir: &Path) {
        self.line.file = dir.join(MARK);
    }

    /// Starts a thread that renews the mark every second. If another machine takes the directory over, the thread
    /// calls `lost` once, with the name of that machine, and ends.
    pub(super) fn start_renewal(&mut self, lost: impl FnOnce(String) + Send + 'static) -> io::Result<()> {
        self.renew_every(RENEW_INTERVAL, lost)
    }

    fn renew_every(&mut self, interval: Duration, lost: impl FnOnce(String) + Send + 'static) -> io::Result<()> {
        let (end, stop_signal) = bounded::<()>(0);
        let (alive, ended) = bounded::<()>(0);
        let mut line = self.line.clone();
        thread::Builder::new().name("mark".to_owned()).spawn(move || {
            let _alive = alive;
            while stop_signal.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                if let Some(other) = line.taken_by() {
                    return lost(other);
                }
                line.counter += 1;
                line.write("running");
            }
        })?;
        self.renewal = Some((end, ended));
        Ok(())
    }
}

impl Drop for InUseMark {
    fn drop(&mut self) {
        if let Some((end, ended)) = self.renewal.take() {
            drop(end);
            if ended.recv_timeout(STOP_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
        if self.line.taken_by().is_none() {
            self.line.write("stopped");
        }
    }
}

impl MarkLine {
    /// Overwrites the line in place, so that a full disk does not matter. An error is only logged, because the lock
    /// is the main protection.
    fn write(&mut self, state: &str) {
        let MarkLine { file, counter, node, machine, .. } = &*self;
        let text = format!("{state} {counter:010} {node} {} {}\n", machine.boot, machine.name);
        let written =
            OpenOptions::new().write(true).create(true).truncate(false).open(file).and_then(|mut file: File| {
                file.write_all(text.as_bytes())?;
                // Avoid needless truncation, which costs as much as the rest of the write.
                if file.metadata()?.len() == text.len() as u64 { Ok(()) } else { file.set_len(text.len() as u64) }
            });
        match written {
            Ok(()) => self.is_written = true,
            Err(error) => log::debug!("state: cannot write {}: {error}", file.display()),
        }
    }

    /// The name of the machine whose node may still be using the directory: another machine, or this one before its
    /// last boot.
    fn possible_holder(&self, now: SystemTime) -> Option<String> {
        let text = fs::read_to_string(&self.file).ok()?;
        let (state, _, boot, name) = parse_mark(&text)?;
        let written = fs::metadata(&self.file).and_then(|data| data.modified()).ok()?;
        // A modification time in the future counts as recent: a clock was set back.
        let is_old = now.duration_since(written).is_ok_and(|age| age > STALE_AFTER);
        (state == "running" && boot != self.machine.boot && !is_old).then(|| name.to_owned())
    }

    /// Whether another node renews the mark within `watch`.
    fn changes_within(&self, watch: Duration) -> bool {
        let sample = || (fs::read(&self.file).ok(), FileStamp::at(&self.file).ok().map(|stamp| stamp.size_and_time()));
        let before = sample();
        let end = Instant::now() + watch;
        while Instant::now() < end {
            thread::sleep(watch / 25);
            if sample() != before {
                return true;
            }
        }
        false
    }

    /// The host name of another node that has overwritten this mark, if any.
    fn taken_by(&self) -> Option<String> {
        let text = fs::read_to_string(&self.file).ok()?;
        let (_, node, _, name) = parse_mark(&text)?;
        (self.is_written && node != self.node).then(|| name.to_owned())
    }
}

/// The name of the machine that last marked `dir`.
pub(super) fn machine(dir: &Path) -> Option<String> {
    let text = fs::read_to_string(dir.join(MARK)).ok()?;
    parse_mark(&text).map(|(.., name)| name.to_owned())
}

/// If the heartbeat file in `dir` says that a node is running on another machine, returns that machine's name. The
/// file's age is not checked.
pub(super) fn other_machine(dir: &Path) -> Option<String> {
    let text = fs::read_to_string(dir.join(MARK)).ok()?;
    let (state, _, boot, name) = parse_mark(&text)?;
    (state == "running" && boot != MachineIdentity::current().boot).then(|| name.to_owned())
}

/// Parses a mark into its state, node, boot id and host name. Returns `None` if the line is incomplete.
fn parse_mark(text: &str) -> Option<(&str, &str, &str, &str)> {
    let mut words = text.strip_suffix('\n')?.split(' ');
    let state = words.next()?;
    let _beat = words.next()?;
    let node = words.next()?;
    Some((state, node, words.next()?, words.next()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_millis(250);

    fn machine(name: &str) -> MachineIdentity {
        MachineIdentity { boot: format!("boot-of-{name}"), name: name.to_owned() }
    }

    fn claim(name: &str, dir: &Path, now: SystemTime) -> Result<InUseMark, String> {
        InUseMark::claim_as(machine(name), dir, now, SHORT)
    }

    /// Simulates a killed node: its mark is not updated.
    fn kill(mark: InUseMark) {
        std::mem::forget(mark);
    }

    /// Whether a node of this machine would watch the mark before it claims the directory.
    fn is_watched(name: &str, dir: &Path, now: SystemTime) -> bool {
        let line = MarkLine {
            file: dir.join(MARK),
            counter: 0,
            node: String::new(),
            machine: machine(name),
            is_written: false,
        };
        line.possible_holder(now).is_some()
    }

    #[test]
    fn a_mark_that_another_machine_renews_is_respected() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = claim("lab-1", dir.path(), SystemTime::now()).unwrap();
        first.renew_every(SHORT / 10, |other| panic!("taken by {other}")).unwrap();
        assert_eq!(
            InUseMark::claim_as(machine("lab-2"), dir.path(), SystemTime::now(), WATCH_TIME).unwrap_err(),
            "lab-1"
        );
    }

    #[test]
    fn only_a_recent_mark_of_a_node_that_runs_in_another_boot_is_watched() {
        let dir = tempfile::tempdir().unwrap();
        let now = SystemTime::now();
        let mark = claim("lab-1", dir.path(), now).unwrap();
        assert!(is_watched("lab-2", dir.path(), now), "it may still run there");
        assert!(is_watched("lab-2", dir.path(), now - STALE_AFTER * 100), "a clock was set back");
        assert!(!is_watched("lab-1", dir.path(), now), "here the lock tells the truth");
        assert!(!is_watched("lab-2", dir.path(), now + STALE_AFTER * 2), "an old mark is that of a dead node");
        drop(mark);
        assert!(!is_watched("lab-2", dir.path(), now), "the node has stopped");
    }

    #[test]
    fn the_mark_of_a_killed_node_is_taken_after_it_was_watched() {
        let dir = tempfile::tempdir().unwrap();
        kill(claim("lab-1", dir.path(), SystemTime::now()).unwrap());
        let begun = std::time::Instant::now();
        claim("lab-2", dir.path(), SystemTime::now()).unwrap();
        assert!(begun.elapsed() >= SHORT);
    }

    #[test]
    fn a_node_whose_mark_was_overwritten_is_notified_and_leaves_the_new_mark() {
        let dir = tempfile::tempdir().unwrap();
        let mut slept = claim("lab-1", dir.path(), SystemTime::now()).unwrap();
        let mark = claim("lab-2", dir.path(), SystemTime::now() + STALE_AFTER * 2).unwrap();
        let (notify, told) = bounded(1);
        slept.renew_every(SHORT / 10, move |other| notify.send(other).unwrap()).unwrap();
        assert_eq!(told.recv_timeout(Duration::from_secs(10)).unwrap(), "lab-2");
        let line = fs::read_to_string(dir.path().join(MARK)).unwrap();
        drop(slept);
        assert_eq!(fs::read_to_string(dir.path().join(MARK)).unwrap(), line);
        drop(mark);
        assert!(fs::read_to_string(dir.path().join(MARK)).unwrap().starts_with("stopped "));
    }

    #[test]
    fn a_truncated_or_overlong_mark_does_not_block_a_claim() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["", "running", "running 1 2 3", "\u{0}\u{0}", &"x ".repeat(500)] {
            fs::write(dir.path().join(MARK), text).unwrap();
            let _mark = claim("lab-1", dir.path(), SystemTime::now()).unwrap();
            let line = fs::read_to_string(dir.path().join(MARK)).unwrap();
            assert!(line.starts_with("running 0000000000 ") && line.ends_with(" boot-of-lab-1 lab-1\n"), "{line}");
        }
    }
}
