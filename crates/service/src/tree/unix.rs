//! Process trees on Unix: a process group, and on Linux also related processes outside of the group.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, kill_process_group, waitid};

use super::{Placement, Stop, children, mark, reap, small_thread};

/// A process with its descendants. Dropping it kills them.
pub struct Tree {
    /// Reaped only after the process group was killed, so that the id of the group is not reused before.
    child: Option<Child>,
    leader: Pid,
    #[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only Linux shows the parents of processes"))]
    place: Placement,
    #[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only Linux shows the environment of others"))]
    mark: String,
}

impl Tree {
    /// Starts the command as the first process of a tree.
    pub fn spawn(command: &mut Command) -> io::Result<Tree> {
        Tree::spawn_at(command, Placement::default())
    }

    /// Like [`Tree::spawn`], with a different process group or with adoption of orphans.
    pub fn spawn_at(command: &mut Command, place: Placement) -> io::Result<Tree> {
        let mark = mark(command);
        let child = children::start(command.process_group(place.group.unwrap_or(0)))?;
        let leader = Pid::from_child(&child);
        Ok(Tree { child: Some(child), leader, place, mark })
    }

    /// Sends a signal to the first process only. Unknown signals are ignored.
    pub fn pass(&self, signal: i32) {
        if let Some(signal) = Signal::from_named_raw(signal) {
            // The process has not been reaped, so its id is still valid. This fails if it has ended or has changed its
            // user.
            let _ = kill_process(self.leader, signal);
        }
    }

    /// Takes this process's ends of the requested pipes. They can be taken only once.
    pub fn pipes(&mut self) -> (Option<ChildStdin>, Option<ChildStdout>, Option<ChildStderr>) {
        let child = self.child.as_mut();
        child.map_or((None, None, None), |child| (child.stdin.take(), child.stdout.take(), child.stderr.take()))
    }

    /// Process id of the first process.
    pub fn id(&self) -> u32 {
        self.leader.as_raw_nonzero().get().unsigned_abs()
    }

    /// Calls `tell` on a separate thread when the first process has ended.
    pub fn when_ended(&self, tell: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let leader = self.leader;
        small_thread("process-wait", move || {
            // NOWAIT leaves the process to be reaped when the tree is ended.
            let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            while matches!(waitid(WaitId::Pid(leader), options), Err(Errno::INTR)) {}
            tell();
        })
    }

    /// Limits the memory of the first process, and of all processes that are started later. Fails on other systems than
    /// Linux.
    pub(crate) fn limit_memory(&self, bytes: u64) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        return super::linux::limit_memory(self.leader, bytes);
        #[cfg(not(target_os = "linux"))]
        return Err(io::Error::new(
            io::ErrorKind::Unsupported,
            format!("{bytes} bytes: memory limits are only supported on Linux"),
        ));
    }

    /// Signals the whole tree.
    pub fn signal(&self, how: Stop) {
        let signal = match how {
            Stop::Gracefully => Signal::TERM,
            Stop::Kill => Signal::KILL,
        };
        #[cfg(target_os = "linux")]
        // Find the members before the first signal: when a parent ends, its children can no longer be recognised.
        let kin = super::linux::TreeMembers { leader: self.leader, place: self.place, mark: &self.mark };
        #[cfg(target_os = "linux")]
        let outside = kin.members();
        // This fails if no process is left, or if all have changed their user.
        let _ = match self.place.group {
            None => kill_process_group(self.leader, signal),
            Some(_) => kill_process(self.leader, signal),
        };
        #[cfg(target_os = "linux")]
        kin.signal(outside, signal);
    }

    /// Running processes of the tree that this process cannot signal because they have changed their user. Returns
    /// process ids and names. On other systems than Linux, only the first process is checked.
    pub fn unstoppable(&self) -> Vec<(i32, String)> {
        #[cfg(target_os = "linux")]
        return super::linux::TreeMembers { leader: self.leader, place: self.place, mark: &self.mark }.unstoppable();
        #[cfg(not(target_os = "linux"))]
        match rustix::process::test_kill_process(self.leader) {
            Err(Errno::PERM) => vec![(self.leader.as_raw_nonzero().get(), String::new())],
            _ => Vec::new(),
        }
    }

    /// Kills the remaining processes and returns the exit status of the first one. `None` if the system does not
    /// release it.
    pub fn end(mut self) -> Option<ExitStatus> {
        self.kill_and_reap()
    }

    fn kill_and_reap(&mut self) -> Option<ExitStatus> {
        let child = self.child.take()?;
        self.signal(Stop::Kill);
        let id = child.id();
        reap(child, move || children::forget(id))
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        self.kill_and_reap();
    }
}
