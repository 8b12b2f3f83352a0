//! The entry point of a watchdog process: the hidden arguments that start one, and its signal handling.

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

use super::watchdog;
use crate::sandbox::{SandboxSpec, namespaces};

/// The argument that makes this program a watchdog. Its standard input is the socket to the owner.
const WATCHDOG: &str = "__guard";

/// The arguments that start a watchdog in new namespaces, with a private loopback or with the host's network.
const OUTER: &str = "__guard-outer";
const OUTER_WITH_NETWORK: &str = "__guard-outer-network";

/// The argument of the watchdog inside the namespaces.
const INNER: &str = "__guard-inner";

/// The argument that makes this program exec a command which dies with its watchdog. It is followed by the watchdog's
/// pid and the command.
pub(super) const EXEC_WRAPPER: &str = "__guard-exec";

/// Whether this program handles the hidden watchdog arguments.
static USES_WATCHDOGS: AtomicBool = AtomicBool::new(false);

/// Set when this process, as a watchdog, gets SIGTERM.
static GOT_TERM: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Whether this watchdog has received SIGTERM since the last call. That happens only when something signals all
/// processes, as a system shutdown does.
pub(super) fn take_term() -> bool {
    GOT_TERM.swap(false, Ordering::SeqCst)
}

pub(super) fn use_watchdogs() {
    USES_WATCHDOGS.store(true, Ordering::Relaxed);
    let mut args = env::args_os().skip(1);
    let code = match args.next() {
        Some(mode) if mode == WATCHDOG => run_as_watchdog(serve),
        Some(mode) if mode == OUTER || mode == OUTER_WITH_NETWORK => {
            run_as_watchdog(|_| spawn_in_namespaces(mode == OUTER_WITH_NETWORK))
        }
        Some(mode) if mode == INNER => run_as_watchdog(|socket| namespaces::init_child().and_then(|()| serve(socket))),
        Some(mode) if mode == EXEC_WRAPPER => exec_command(args),
        _ => return,
    };
    process::exit(code.unwrap_or_else(|| {
        eprintln!("error: this is an internal part of the program, not a command");
        2
    }));
}

/// Builds a command that runs this program with a hidden argument, even if the executable has since been replaced.
/// Returns `None` if the program does not handle these arguments, or cannot find its executable.
pub(super) fn self_command(mode: &str) -> Option<Command> {
    let path = if cfg!(target_os = "linux") { PathBuf::from("/proc/self/exe") } else { env::current_exe().ok()? };
    let mut command = crate::loader::command(&path);
    // Give the watchdog a different process name, so that it survives if someone kills all processes of this program by
    // name.
    command.arg0("process-guard").arg(mode);
    (USES_WATCHDOGS.load(Ordering::Relaxed) && path.exists()).then_some(command)
}

/// Runs `work` on the socket that is this process's standard input, and returns the exit code. `None` if standard input
/// is not a Unix socket.
fn run_as_watchdog(work: impl FnOnce(UnixStream) -> io::Result<()>) -> Option<i32> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
    socket.local_addr().ok()?;
    let served = work(socket);
    Some(i32::from(
        served.inspect_err(|error| eprintln!("error: the process that monitors a command failed: {error}")).is_err(),
    ))
}

fn serve(socket: UnixStream) -> io::Result<()> {
    watchdog::serve(socket, Some(prepare()?))
}

/// Starts the watchdog as a child in new namespaces, because a process cannot enter a pid namespace itself. This
/// process keeps the socket open, so the owner sees EOF only when all processes in the namespace have exited.
fn spawn_in_namespaces(has_network: bool) -> io::Result<()> {
    let _children = prepare()?;
    let mut inner = self_command(INNER).ok_or(io::ErrorKind::NotFound)?;
    namespaces::create(has_network)?;
    process::exit(inner.status()?.code().unwrap_or(1))
}

/// The hidden argument that starts the right kind of watchdog for this sandbox.
pub(super) fn mode_for(sandbox: Option<&SandboxSpec>) -> &'static str {
    match sandbox {
        Some(sandbox) if sandbox.has_own_loopback() => OUTER,
        Some(sandbox) if sandbox.has_namespaces => OUTER_WITH_NETWORK,
        _ => WATCHDOG,
    }
}

/// Tests namespaces by starting a watchdog in them with an already closed socket. Fails with its error message unless
/// it exits cleanly.
#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
pub(crate) fn try_namespaces() -> io::Result<()> {
    let (_, socket) = UnixStream::pair()?;
    let mut command = self_command(OUTER).ok_or(io::ErrorKind::NotFound)?;
    command.stdin(std::os::fd::OwnedFd::from(socket)).stderr(process::Stdio::piped());
    let watchdog = super::children::start_watchdog(&mut command)?;
    let id = watchdog.id();
    let end = watchdog.wait_with_output();
    super::children::forget(id);
    let process::Output { status, stderr, .. } = end?;
    let message = String::from_utf8_lossy(&stderr);
    if status.success() { Ok(()) } else { Err(io::Error::other(message.rsplit(':').next().unwrap_or_default().trim())) }
}

/// Sets this process up as a watchdog. Returns a socket that becomes readable whenever a child exits.
fn prepare() -> io::Result<UnixStream> {
    // Start a new session. This fails if the process that started the watchdog made it a process group leader. The
    // watchdog then keeps the terminal, as intended.
    let _ = rustix::process::setsid();
    // The watchdog must outlive its tree. It handles these signals instead of ignoring them, because its children would
    // inherit an ignored signal.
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

/// Execs the command. Returns only on failure, with the exit code that a shell would use, or `None` if the arguments
/// are invalid.
fn exec_command(mut args: impl Iterator<Item = OsString>) -> Option<i32> {
    let watchdog: i32 = args.next()?.to_str()?.parse().ok()?;
    let program = args.next()?;
    // Ask the kernel to kill the command when the watchdog dies. If that fails, the process that started the watchdog
    // still stops the command.
    #[cfg(any(target_os = "linux", target_os = "android", target_os = "freebsd"))]
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
    if rustix::process::getppid().is_none_or(|parent| parent.as_raw_nonzero().get() != watchdog) {
        return Some(1);
    }
    let error = Command::new(&program).args(args).exec();
    eprintln!("error: {}: {error}", program.to_string_lossy());
    Some(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 })
}
