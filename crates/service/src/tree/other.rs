//! Processes on systems without process groups: only the first process can be ended.

use std::io;
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use super::{Stop, mark, reap, small_thread};

/// How often to check whether a process has ended.
const LOOK: Duration = Duration::from_millis(20);

/// A process. Dropping it kills it.
pub struct Tree {
    /// Shared with the thread that waits for the end. `None` after the process was reaped.
    child: Arc<Mutex<Option<Child>>>,
    id: u32,
}

impl Tree {
    /// Starts the command.
    pub fn spawn(command: &mut Command) -> io::Result<Tree> {
        mark(command);
        let child = command.spawn()?;
        let id = child.id();
        Ok(Tree { child: Arc::new(Mutex::new(Some(child))), id })
    }

    fn child(&self) -> MutexGuard<'_, Option<Child>> {
        self.child.lock().expect("no holder of this lock panics")
    }

    /// Takes this process's ends of the requested pipes. They can be taken only once.
    pub fn pipes(&mut self) -> (Option<ChildStdin>, Option<ChildStdout>, Option<ChildStderr>) {
        let mut child = self.child();
        let pipes = child.as_mut().map(|child| (child.stdin.take(), child.stdout.take(), child.stderr.take()));
        pipes.unwrap_or((None, None, None))
    }

    /// Process id.
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Calls `tell` on a separate thread when the process has ended.
    pub fn when_ended(&self, tell: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let child = Arc::clone(&self.child);
        small_thread("process-wait", move || {
            let lives = || {
                let mut child = child.lock().expect("no holder of this lock panics");
                child.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
            };
            while lives() {
                std::thread::sleep(LOOK);
            }
            tell();
        })
    }

    /// Not supported on this system.
    pub(crate) fn limit_memory(&self, bytes: u64) -> io::Result<()> {
        Err(io::Error::new(
            io::ErrorKind::Unsupported,
            format!("{bytes} bytes: memory limits are only supported on Linux"),
        ))
    }

    /// Kills the process with [`Stop::Kill`]. [`Stop::Gracefully`] has no effect.
    pub fn signal(&self, how: Stop) {
        if let (Stop::Kill, Some(child)) = (how, self.child().as_mut()) {
            // This fails if the process has ended.
            let _ = child.kill();
        }
    }

    /// Kills the process if it is still running, and returns its exit status.
    pub fn end(self) -> Option<ExitStatus> {
        self.kill_and_reap()
    }

    fn kill_and_reap(&self) -> Option<ExitStatus> {
        let mut child = self.child().take()?;
        let _ = child.kill();
        reap(child, || {})
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        self.kill_and_reap();
    }
}
