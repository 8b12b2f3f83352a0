//! What a guard needs of its own process: how the program becomes one, and its signals.

use std::ffi::OsString;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{self, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::{env, io};

use mutirao_os::is_ignored;
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};

use super::guard;
use crate::confine::{Cell, namespaces};

/// The argument that makes this program a guard. Its standard input is the socket to the owner.
const GUARD: &str = "__guard";

/// These make it start a guard in new namespaces, with a loopback of its own or with the network of the machine.
const OUTER: &str = "__guard-outer";
const OUTER_WITH_NETWORK: &str = "__guard-outer-network";

/// The argument of that guard.
const INNER: &str = "__guard-inner";

/// The first argument that makes this program become a command which dies with its guard. The guard's process id and
/// the command follow.
pub(super) const TIED: &str = "__guard-exec";

/// Whether this program understands those arguments.
static USES_GUARDS: AtomicBool = AtomicBool::new(false);

/// Set when this process, as a guard, gets SIGTERM.
static GOT_TERM: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Whether this guard has got SIGTERM since the last call. Only somebody who signals all processes finds a guard.
pub(super) fn take_term() -> bool {
    GOT_TERM.swap(false, Ordering::SeqCst)
}

pub(super) fn use_guards() {
    USES_GUARDS.store(true, Ordering::Relaxed);
    let mut args = env::args_os().skip(1);
    let code = match args.next() {
        Some(word) if word == GUARD => be_guard(serve),
        Some(word) if word == OUTER || word == OUTER_WITH_NETWORK => be_guard(|_| enclose(word == OUTER_WITH_NETWORK)),
        Some(word) if word == INNER => be_guard(|socket| namespaces::move_in().and_then(|()| serve(socket))),
        Some(word) if word == TIED => become_command(args),
        _ => return,
    };
    process::exit(code.unwrap_or_else(|| {
        eprintln!("error: this is an internal part of the program, not a command");
        2
    }));
}

/// This program with one of the internal arguments, even if its file has been replaced since it started. `None` if it
/// does not understand them, or cannot find itself.
pub(super) fn myself(word: &str) -> Option<Command> {
    let path = if cfg!(target_os = "linux") { PathBuf::from("/proc/self/exe") } else { env::current_exe().ok()? };
    let mut command = crate::loader::command(&path);
    // With another name, the guard survives when all processes of this program are killed by their name.
    command.arg0("process-guard").arg(word);
    (USES_GUARDS.load(Ordering::Relaxed) && path.exists()).then_some(command)
}

/// Returns the exit code, or `None` if no owner has started this process.
fn be_guard(work: impl FnOnce(UnixStream) -> io::Result<()>) -> Option<i32> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
    socket.local_addr().ok()?;
    let served = work(socket);
    Some(i32::from(served.inspect_err(|error| eprintln!("error: the guard of a process has failed: {error}")).is_err()))
}

fn serve(socket: UnixStream) -> io::Result<()> {
    guard::serve(socket, Some(prepare()?))
}

/// Starts the guard in new namespaces, because a process cannot enter one for process ids itself. This process keeps the
/// socket open, so the owner sees its end only when all processes in there have ended.
fn enclose(has_network: bool) -> io::Result<()> {
    let _children = prepare()?;
    let mut inner = myself(INNER).ok_or(io::ErrorKind::NotFound)?;
    namespaces::make(has_network)?;
    process::exit(inner.status()?.code().unwrap_or(1))
}

/// The argument for the guard of a tree in this cell.
pub(super) fn word_for(cell: Option<&Cell>) -> &'static str {
    match cell {
        Some(cell) if cell.has_own_loopback() => OUTER,
        Some(cell) if cell.has_namespaces => OUTER_WITH_NETWORK,
        _ => GUARD,
    }
}

/// Starts a guard in namespaces whose owner is gone already. Fails with what it says unless it ends in order.
#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
pub(crate) fn try_namespaces() -> io::Result<()> {
    let (_, socket) = UnixStream::pair()?;
    let mut command = myself(OUTER).ok_or(io::ErrorKind::NotFound)?;
    command.stdin(std::os::fd::OwnedFd::from(socket)).stderr(process::Stdio::piped());
    let guard = super::children::start_guard(&mut command)?;
    let id = guard.id();
    let end = guard.wait_with_output();
    super::children::forget(id);
    let process::Output { status, stderr, .. } = end?;
    let said = String::from_utf8_lossy(&stderr);
    if status.success() { Ok(()) } else { Err(io::Error::other(said.rsplit(':').next().unwrap_or_default().trim())) }
}

/// Makes this process fit to be a guard. Returns a socket that becomes readable whenever a child ends.
fn prepare() -> io::Result<UnixStream> {
    // This fails if the owner has given the guard a group, so that it keeps the terminal.
    let _ = rustix::process::setsid();
    // The guard must outlive its tree. It handles these signals, because its children would inherit ignored ones.
    let unused = Arc::<AtomicBool>::default();
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2] {
        if !is_ignored(signal) {
            signal_hook::flag::register(signal, Arc::clone(if signal == SIGTERM { &*GOT_TERM } else { &unused }))?;
        }
    }
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    let (children, writer) = UnixStream::pair()?;
    children.set_nonblocking(true)?;
    signal_hook::low_level::pipe::register(SIGCHLD, writer)?;
    Ok(children)
}

/// Returns only if that fails: with the exit code that a shell would have, or `None` if the arguments are wrong.
fn become_command(mut args: impl Iterator<Item = OsString>) -> Option<i32> {
    let guard: i32 = args.next()?.to_str()?.parse().ok()?;
    let program = args.next()?;
    // If the system refuses, the owner still stops the command when the guard dies.
    #[cfg(any(target_os = "linux", target_os = "android", target_os = "freebsd"))]
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
    if rustix::process::getppid().is_none_or(|parent| parent.as_raw_nonzero().get() != guard) {
        return Some(1);
    }
    let error = Command::new(&program).args(args).exec();
    eprintln!("error: {}: {error}", program.to_string_lossy());
    Some(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 })
}
