//! Manages the child processes of this process: restores their original limits, and reaps orphans.
//!
//! A node raises its limit of open files for its connections. Its children must not inherit this limit: programs that
//! use `select` fail with more than 1024 descriptors, and others close every possible descriptor when they start. A
//! watchdog process therefore lowers its own limit before it starts anything. Without one, the node lowers its limit
//! while it starts a child.
//!
//! An orphaned process is reparented to PID 1, or to a subreaper. In a container, PID 1 may be this node. Orphans that
//! exit remain zombies until they are reaped, and the process table has a limited size.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd;
use std::process::{Child, Command};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError, RwLock};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Soft limit of open files at the start of this process. Set when the limit is raised.
static ORIGINAL_LIMIT: OnceLock<Option<u64>> = OnceLock::new();

/// How many descriptors must be free below the original limit on open files before this process temporarily returns to
/// that limit. The margin is for descriptors that are opened in the meantime.
const FD_HEADROOM: u64 = 256;

/// Read-locked from before a child is spawned until it is in `awaited`, so a holder of the write lock sees all
/// children.
static SPAWN_LOCK: RwLock<()> = RwLock::new(());

static CHILDREN: Mutex<ChildTable> = Mutex::new(ChildTable { awaited: BTreeSet::new(), starting: 0, raised: None });

struct ChildTable {
    /// Children whose exit status this process will read.
    awaited: BTreeSet<u32>,
    /// Number of children that are being started.
    starting: usize,
    /// The raised limit on open files, saved here while the limit is temporarily lowered to start children.
    raised: Option<Rlimit>,
}

fn children() -> MutexGuard<'static, ChildTable> {
    // The data is consistent even after a panic.
    CHILDREN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Raises the soft limit of open files of this process to the hard limit. Returns the resulting limit.
pub fn raise_descriptor_limit() -> usize {
    let children = children();
    let own = || children.raised.unwrap_or_else(|| getrlimit(Resource::Nofile));
    let limit = own();
    if limit.current != limit.maximum && children.raised.is_none() {
        // macOS reports a hard limit that it does not grant. Without configuration it grants 10,240.
        for wanted in [limit.maximum, Some(10_240)] {
            let better = wanted.is_none() || limit.current.is_some_and(|current| wanted > Some(current));
            if better && setrlimit(Resource::Nofile, Rlimit { current: wanted, maximum: limit.maximum }).is_ok() {
                ORIGINAL_LIMIT.get_or_init(|| limit.current);
                break;
            }
        }
    }
    usize::try_from(own().current.unwrap_or(u64::MAX)).unwrap_or(usize::MAX)
}

/// The soft limit on open files for child processes. `None` if this process has not raised its own.
pub(super) fn original_limit() -> Option<u64> {
    ORIGINAL_LIMIT.get().copied().flatten()
}

/// Sets the soft limit on open files for this process, which its future children inherit.
pub(super) fn set_descriptor_limit(limit: u64) {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // This fails only if the hard limit is lower still.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(limit), maximum });
}

/// Opens pipes or sockets that no child may inherit. A watchdog that inherited one would keep it open, and the other
/// end would never learn that its partner is gone.
pub(super) fn open_uninherited<T>(open: impl FnOnce() -> T) -> T {
    // Linux sets close-on-exec in the call that opens a descriptor. macOS needs a second call.
    if cfg!(target_os = "linux") { open() } else { with_spawns_blocked(open) }
}

/// Runs `work` while no child is being started.
fn with_spawns_blocked<T>(work: impl FnOnce() -> T) -> T {
    let _spawn_lock = SPAWN_LOCK.write().unwrap_or_else(PoisonError::into_inner);
    work()
}

/// Like [`start`], but the child inherits the raised limit of open files.
pub(super) fn start_watchdog(command: &mut Command) -> io::Result<Child> {
    let _spawn_lock = SPAWN_LOCK.read().unwrap_or_else(PoisonError::into_inner);
    command.spawn().inspect(|watchdog| _ = children().awaited.insert(watchdog.id()))
}

/// Starts a child and adds it to the awaited children until it is [forgotten](forget).
pub(super) fn start(command: &mut Command) -> io::Result<Child> {
    let _spawn_lock = SPAWN_LOCK.read().unwrap_or_else(PoisonError::into_inner);
    children().lower();
    let started = command.spawn();
    let mut children = children();
    children.restore();
    let child = started?;
    children.awaited.insert(child.id());
    drop(children);
    // Also set the child's limit on open files directly, in case this process could not lower its own before the spawn.
    #[cfg(target_os = "linux")]
    if let Some(original) = ORIGINAL_LIMIT.get() {
        let child = rustix::process::Pid::from_child(&child);
        let limit = Rlimit { current: *original, maximum: getrlimit(Resource::Nofile).maximum };
        // This fails if the child has changed its user or has ended.
        let _ = rustix::process::prlimit(Some(child), Resource::Nofile, limit);
    }
    Ok(child)
}

/// Removes a child from the awaited children, because its exit status is known.
pub(super) fn forget(child: u32) {
    children().awaited.remove(&child);
}

impl ChildTable {
    /// Lowers this process's limit on open files to its original value, so that a new child inherits that. The limit
    /// stays raised if too few descriptors would be free.
    fn lower(&mut self) {
        self.starting += 1;
        let Some(original) = ORIGINAL_LIMIT.get() else { return };
        // The lowest free descriptor shows how many are open.
        let next = io::stdin().as_fd().try_clone_to_owned().ok();
        let next = next.and_then(|next| u64::try_from(std::os::fd::AsRawFd::as_raw_fd(&next)).ok());
        let has_headroom = next.is_some_and(|next| original.is_none_or(|original| next + FD_HEADROOM <= original));
        match self.raised {
            None if has_headroom => {
                let own = getrlimit(Resource::Nofile);
                let lowered = Rlimit { current: *original, maximum: own.maximum };
                self.raised = setrlimit(Resource::Nofile, lowered).is_ok().then_some(own);
            }
            Some(own) if !has_headroom => self.raise(own),
            _ => {}
        }
    }

    /// Records that a child has started or failed to start. Once no other is starting, raises the limit on open files
    /// again.
    fn restore(&mut self) {
        self.starting -= 1;
        if let (0, Some(own)) = (self.starting, self.raised) {
            self.raise(own);
        }
    }

    fn raise(&mut self, own: Rlimit) {
        self.raised = None;
        if let Err(error) = setrlimit(Resource::Nofile, own) {
            log::warn!(
                "cannot restore this node's limit of open files after starting a command, so it may run out \
                 of connections: {error}"
            );
        }
    }
}

/// Reaps exited children that nothing is waiting for. Use this only in programs that start all processes with
/// [`super::ProcessTree`]; others would lose their children's exit status.
#[cfg(target_os = "linux")]
fn reap_orphans() {
    use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
    let all = super::members::children_of(std::process::id().cast_signed());
    let _spawn_lock = SPAWN_LOCK.write().unwrap_or_else(PoisonError::into_inner);
    let children = children();
    for id in all.into_iter().filter(|id| !children.awaited.contains(&id.unsigned_abs())) {
        if let Some(pid) = Pid::from_raw(id) {
            // This does nothing if the child still runs, and fails if it was already reaped.
            let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOHANG);
        }
    }
}

/// Starts reaping the orphans of jobs and services if this process is PID 1. Otherwise does nothing.
#[cfg(target_os = "linux")]
pub fn adopt_orphans() {
    if std::process::id() != 1 {
        return;
    }
    let reap = |mut signals: signal_hook::iterator::Signals| {
        for _ in signals.forever() {
            reap_orphans();
            // Limit the rate, because thousands of children may end in a second.
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
    };
    let signals = signal_hook::iterator::Signals::new([signal_hook::consts::SIGCHLD]);
    let started = signals.and_then(|signals| super::spawn_small_thread("orphans", move || reap(signals)));
    if let Err(error) = started {
        log::warn!("cannot clean up processes that jobs leave behind: {error}");
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::os::unix::net::UnixStream;
    use std::process::Stdio;
    use std::time::Duration;

    use rustix::io::{FdFlags, fcntl_setfd};

    use super::*;

    #[test]
    fn no_child_inherits_a_socket_before_close_on_exec_is_set() {
        let (started, has_started) = crossbeam_channel::bounded(1);
        let (socket, starting) = with_spawns_blocked(|| {
            let (socket, _) = UnixStream::pair().unwrap();
            fcntl_setfd(&socket, FdFlags::empty()).unwrap();
            let starting = std::thread::spawn(move || {
                let child = start_watchdog(Command::new("ls").args(["-l", "/proc/self/fd"]).stdout(Stdio::piped()));
                started.send(()).unwrap();
                child.unwrap()
            });
            assert!(has_started.recv_timeout(Duration::from_millis(100)).is_err(), "the start waits");
            fcntl_setfd(&socket, FdFlags::CLOEXEC).unwrap();
            (socket, starting)
        });
        let child = starting.join().unwrap();
        forget(child.id());
        let inherited = String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap();
        let name = format!("socket:[{}]", rustix::fs::fstat(&socket).unwrap().st_ino);
        assert!(inherited.contains("pipe:[") && !inherited.contains(&name), "{inherited}");
    }

    #[test]
    fn children_have_the_limit_that_this_process_was_started_with() {
        let limit = getrlimit(Resource::Nofile);
        // Simulate a process that was started with this limit.
        setrlimit(Resource::Nofile, Rlimit { current: Some(600), maximum: limit.maximum }).unwrap();
        let raised = raise_descriptor_limit();
        assert_eq!(u64::try_from(raised).ok(), limit.maximum.or(Some(u64::MAX)));
        let original = ORIGINAL_LIMIT.get().unwrap().unwrap().to_string();
        let start = || {
            let mut command = Command::new("sh");
            let child = start(command.args(["-c", "ulimit -Sn"]).stdout(Stdio::piped())).unwrap();
            let id = child.id();
            let printed = child.wait_with_output().unwrap();
            forget(id);
            assert_eq!(String::from_utf8(printed.stdout).unwrap().trim(), original);
        };
        std::thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(|| (0..5).for_each(|_| start())))));
        assert_eq!(raise_descriptor_limit(), raised, "this process keeps its own");
    }
}
