//! How the holder of a lock receives signals, checks programs and reads their output on Unix.

use std::io::{self, IsTerminal, PipeReader, Read};
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::thread;
use std::time::Duration;

use crossbeam_channel::Sender;
use mutirao_process::tree::StdioHandles;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{Access, access};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithOrigin;
use signal_hook::low_level::siginfo::Cause;

use crate::holder::{CandidateInput, ProcessExit};

pub(crate) fn exit_of(status: ExitStatus) -> ProcessExit {
    let code = status.code().and_then(|code| u8::try_from(code & 0xff).ok());
    status.signal().map_or(ProcessExit::Code(code.unwrap_or(mutirao_cli_support::exit::FAILURE)), ProcessExit::Signal)
}

/// The CPU time that this process has used.
pub(in crate::holder) fn cpu_time() -> Duration {
    Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// Copies of the standard streams of this process.
pub(in crate::holder) fn own_streams() -> io::Result<StdioHandles> {
    Ok([
        Some(io::stdin().as_fd().try_clone_to_owned()?),
        Some(io::stdout().as_fd().try_clone_to_owned()?),
        Some(io::stderr().as_fd().try_clone_to_owned()?),
    ])
}

/// This process's process group, if the command should join it.
pub(in crate::holder) fn shared_group() -> Option<i32> {
    // Share only on Linux. On other systems, only a process group identifies the process tree, so the command needs its
    // own.
    let shares = cfg!(target_os = "linux") && io::stdin().is_terminal();
    shares.then(|| rustix::process::getpgrp().as_raw_nonzero().get())
}

/// Starts forwarding signals to `events`. Signals that were ignored at startup stay ignored. `shares` means that the
/// command also receives the terminal's signals.
pub(in crate::holder) fn watch_signals(events: Sender<CandidateInput>, shares: bool) -> io::Result<()> {
    let wanted = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2];
    let wanted = wanted.into_iter().filter(|signal| !mutirao_os::is_ignored(*signal));
    let mut signals = SignalsInfo::<WithOrigin>::new(wanted)?;
    let wait = move || {
        for origin in signals.forever() {
            let delivered = shares && matches!(origin.cause, Cause::Kernel);
            if events.send(CandidateInput::Signal { signal: origin.signal, delivered }).is_err() {
                return;
            }
        }
    };
    thread::Builder::new().name("signals".to_owned()).spawn(wait).map(drop)
}

/// Whether this process may signal processes of all users: with the capability KILL on Linux, as root elsewhere.
pub(in crate::holder) fn may_signal_all() -> bool {
    const KILL: u64 = 1 << 5;
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    match capabilities.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok()) {
        Some(capabilities) => capabilities & KILL != 0,
        None => rustix::process::geteuid().is_root(),
    }
}

pub(in crate::holder) fn is_executable(path: &Path) -> bool {
    access(path, Access::EXEC_OK).is_ok()
}

pub(in crate::holder) fn why_not_executable(path: &Path) -> String {
    format!("make the file executable with `chmod +x {}`", path.display())
}

/// The file that a program path refers to. On Unix, no extension is added.
pub(in crate::holder) fn with_extension(path: PathBuf) -> PathBuf {
    path
}

/// A pipe that can be waited for with a time limit.
pub(crate) struct Pipe(PipeReader);

impl Pipe {
    /// One read returns at most this many bytes.
    pub(in crate::holder) const BYTES: usize = 8192;

    #[allow(clippy::unnecessary_wraps, reason = "it can fail on Windows")]
    pub(crate) fn new(reader: PipeReader) -> io::Result<Pipe> {
        Ok(Pipe(reader))
    }

    /// Waits for data or EOF. Returns true if neither arrives within `time`.
    pub(in crate::holder) fn stays_silent(&self, time: Duration) -> bool {
        poll(&mut [PollFd::new(&self.0, PollFlags::IN)], time.try_into().ok().as_ref()) == Ok(0)
    }

    pub(in crate::holder) fn read(&mut self, buffer: &mut [u8; Pipe::BYTES]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}
