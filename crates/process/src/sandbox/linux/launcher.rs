//! Starts sandboxed commands from a long-lived *launcher* thread, whose seccomp filter they inherit. It also starts the
//! *broker*, the thread that answers the system calls which that filter intercepts. Installing the filter for each
//! command would take about as long as starting the command.

use std::sync::Mutex;
use std::sync::mpsc::{self, Sender};
use std::{io, thread};

use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities};
use thread_priority::{NormalThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy};

use super::{broker, filter, locked, paths};
use crate::sandbox::SandboxSpec;

type LaunchFn = Box<dyn FnOnce() + Send>;

/// The channel to the launcher thread. One thread is enough, because a watchdog runs either only guests or no guests,
/// and either only observed commands or none.
static LAUNCHER: Mutex<Option<Sender<LaunchFn>>> = Mutex::new(None);

/// Calls `spawn` on a new thread that has all restrictions of the sandbox.
pub(super) fn launch<T: Send + 'static>(
    sandbox: &SandboxSpec,
    is_observed: bool,
    spawn: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let rules = paths::rules(sandbox).map_err(io::Error::other)?;
    let mut cached = locked(&LAUNCHER);
    let launcher = match &mut *cached {
        Some(launcher) => launcher,
        none => none.insert(start(sandbox.is_guest, is_observed)?),
    };
    let (sender, started) = mpsc::channel();
    // If no thread can be spawned, the closure is dropped, which closes the channel.
    let _ = launcher.send(Box::new(move || drop(sender.send(paths::enforce(rules).and_then(|()| spawn())))));
    started.recv().map_err(|_| io::Error::other("cannot start a thread for the sandbox"))?
}

/// Makes a no-op system call that the broker intercepts, and waits for it to return.
pub(super) fn call_broker() {
    let (sender, answered) = mpsc::channel();
    let launcher = locked(&LAUNCHER).clone();
    if launcher
        .is_some_and(|launcher| launcher.send(Box::new(move || drop(sender.send(std::fs::remove_dir(""))))).is_ok())
    {
        drop(answered.recv());
    }
}

fn start(is_guest: bool, is_observed: bool) -> io::Result<Sender<LaunchFn>> {
    let (launcher, launches) = mpsc::channel::<LaunchFn>();
    let (sender, ready) = mpsc::channel();
    thread::Builder::new().name("launcher".into()).spawn(move || {
        // If this fails, the `launches` channel is closed, so no command is launched.
        let _ = sender.send(restrict(is_guest, is_observed));
        for launch in launches {
            drop(thread::Builder::new().spawn(launch));
        }
    })?;
    ready.recv().map_err(io::Error::other)?.map(|()| launcher)
}

/// Drops all capabilities, starts the broker, and then installs the seccomp filter on this thread. The broker thus runs
/// unprivileged but unfiltered.
fn restrict(is_guest: bool, is_observed: bool) -> io::Result<()> {
    let none = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
    let (sender, calls) = mpsc::channel();
    thread::Builder::new().name("broker".into()).spawn(move || calls.recv().map(broker::serve))?;
    if is_guest {
        set_idle_priority()?;
    }
    sender.send(filter::install(is_observed)?).map_err(io::Error::other)
}

/// Switches this thread to `SCHED_IDLE`, from which Linux also derives the idle I/O class.
fn set_idle_priority() -> io::Result<()> {
    let idle = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Idle);
    let thread = thread_priority::thread_native_id();
    match thread_priority::set_thread_priority_and_policy(thread, ThreadPriority::Min, idle) {
        // After setting the policy, the library resets the nice value. That fails harmlessly for a worker under `nice`.
        Err(error) if thread_priority::thread_schedule_policy() != Ok(idle) => Err(io::Error::other(error)),
        _ => Ok(()),
    }
}
