//! The two threads that a guard keeps for its confined commands: the broker, and one that has the filter and passes it
//! on. Installing the filter for each command would take about as long as starting the command.

use std::sync::Mutex;
use std::sync::mpsc::{self, Sender};
use std::{io, thread};

use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities};
use thread_priority::{NormalThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy};

use super::{broker, filter, locked, paths};
use crate::confine::Cell;

type Launch = Box<dyn FnOnce() + Send>;

/// The commands of one guard are all guests, or none is.
static LAUNCHER: Mutex<Option<Sender<Launch>>> = Mutex::new(None);

/// Calls `spawn` on a new thread that has all restrictions of the cell.
pub(super) fn launch<T: Send + 'static>(
    cell: &Cell,
    spawn: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let rules = paths::rules(cell).map_err(io::Error::other)?;
    let mut kept = locked(&LAUNCHER);
    let launcher = match &mut *kept {
        Some(launcher) => launcher,
        none => none.insert(start(cell.is_guest)?),
    };
    let (tell, started) = mpsc::channel();
    // A launch that gets no thread is dropped, which closes the channel.
    let _ = launcher.send(Box::new(move || drop(tell.send(paths::enforce(rules).and_then(|()| spawn())))));
    started.recv().map_err(|_| io::Error::other("the system has no thread left for it"))?
}

/// Makes an intercepted call that has no effect, and waits for its answer.
pub(super) fn call_broker() {
    let (tell, answered) = mpsc::channel();
    let launcher = locked(&LAUNCHER).clone();
    if launcher
        .is_some_and(|launcher| launcher.send(Box::new(move || drop(tell.send(std::fs::remove_dir(""))))).is_ok())
    {
        drop(answered.recv());
    }
}

fn start(is_guest: bool) -> io::Result<Sender<Launch>> {
    let (launcher, launches) = mpsc::channel::<Launch>();
    let (tell, ready) = mpsc::channel();
    thread::Builder::new().name("launcher".into()).spawn(move || {
        // After an error the other channel is closed, so nothing is launched.
        let _ = tell.send(restrict(is_guest));
        for launch in launches {
            drop(thread::Builder::new().spawn(launch));
        }
    })?;
    ready.recv().map_err(io::Error::other)?.map(|()| launcher)
}

/// Starts the broker, which inherits the loss of privileges but not the filter, and then filters this thread.
fn restrict(is_guest: bool) -> io::Result<()> {
    let none = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
    let (tell, calls) = mpsc::channel();
    thread::Builder::new().name("broker".into()).spawn(move || calls.recv().map(broker::serve))?;
    if is_guest {
        become_idle()?;
    }
    tell.send(filter::install()?).map_err(io::Error::other)
}

/// Gives this thread SCHED_IDLE, from which Linux also derives the idle class for the disk.
fn become_idle() -> io::Result<()> {
    let idle = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Idle);
    let thread = thread_priority::thread_native_id();
    match thread_priority::set_thread_priority_and_policy(thread, ThreadPriority::Min, idle) {
        // After the policy it resets the nice value, which fails for a worker under `nice` and does not matter.
        Err(error) if thread_priority::thread_schedule_policy() != Ok(idle) => Err(io::Error::other(error)),
        _ => Ok(()),
    }
}
