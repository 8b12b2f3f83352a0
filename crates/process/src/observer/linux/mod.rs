//! The observer of one tree, in its watchdog.

pub(crate) mod calls;
mod ignored;
mod imports;
pub(crate) mod recorder;
#[cfg(test)]
mod tests;
mod tracer;

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mutirao_os::{locked, now};
use mutirao_primitives::observation::Observation;
use mutirao_primitives::time::Time;
use rustix::process::Pid;

use self::recorder::Recorder;
use self::tracer::{StopSignals, Tracer};
use super::{ObserverFindings, ObserverSpec};
use crate::sandbox::SandboxSpec;

/// How long a tree runs before its owner is told of missed paths, and between two such notices.
const NOTICE_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Observer {
    pub(crate) recorder: Arc<Mutex<Recorder>>,
    tracer: Tracer,
    stops: Option<StopSignals>,
    next_notice: Time,
}

impl Observer {
    /// Starts a command under the observer. This process must have a single thread, and must pass the status of every
    /// child to [`Observer::on_status`].
    pub(crate) fn start(command: Command, spec: ObserverSpec) -> io::Result<(Pid, Observer)> {
        let mut observer = Observer::new(Recorder::new(spec, command.get_current_dir(), None));
        let first = observer.tracer.start(command, &mut locked(&observer.recorder))?;
        observer.stops = StopSignals::new();
        Ok((first, observer))
    }

    /// An observer whose recorder the broker of this sandbox calls.
    pub(crate) fn for_sandbox(command: &Command, spec: ObserverSpec, sandbox: &SandboxSpec) -> io::Result<Observer> {
        Ok(Observer::new(Recorder::new(spec, command.get_current_dir(), Some(sandbox.shared.clone()))))
    }

    fn new(recorder: Recorder) -> Observer {
        let recorder = Arc::new(Mutex::new(recorder));
        Observer { recorder, tracer: Tracer::default(), stops: None, next_notice: now() + NOTICE_INTERVAL }
    }

    /// Becomes readable when a child stops or exits, instead of this process getting SIGCHLD. The caller must read it.
    pub(crate) fn child_signals(&self) -> Option<BorrowedFd<'_>> {
        self.stops.as_ref().map(|stops| stops.0.as_fd())
    }

    /// Handles what `wait` has returned. Returns true if the thread had only stopped.
    pub(crate) fn on_status(&mut self, thread: Pid, status: i32) -> bool {
        self.tracer.on_status(thread.as_raw_pid(), status, &mut locked(&self.recorder))
    }

    /// Whether the tree must be killed, because it has tried to repeat an edit.
    pub(crate) fn has_refused(&self) -> bool {
        locked(&self.recorder).has_refused()
    }

    /// When [`Observer::notice`] is due.
    pub(crate) fn next_notice(&self) -> Time {
        if locked(&self.recorder).has_news() { self.next_notice } else { Time::FAR }
    }

    /// The outside paths that the tree has missed or written, if there are new ones and a notice is due.
    pub(crate) fn notice(&mut self, now: Time) -> Option<Observation> {
        if now < self.next_notice() {
            return None;
        }
        self.next_notice = now + NOTICE_INTERVAL;
        Some(locked(&self.recorder).news())
    }

    /// Ends the report, and begins a new one, for the `next` spec if there is one.
    pub(crate) fn take(&mut self, next: Option<ObserverSpec>) -> ObserverFindings {
        ObserverFindings { obstacle: self.tracer.obstacle.take(), ..locked(&self.recorder).take(next) }
    }
}
