//! Traces a process tree with ptrace. A seccomp filter stops it at the calls that `calls` knows, and at no others.
//!
//! Signals and group-stops are passed on as they are, so job control works.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::LazyLock;

use libc::*;
use nix::sys::ptrace::{self, Options};
use nix::sys::signalfd::{SfdFlags, SigSet, SignalFd};
use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitOptions, geteuid, kill_process, waitpid};

use super::calls::{self, PATH_CALLS, STATUS_CALLS, X86_CALLS};
use super::recorder::Recorder;
use crate::observer::Obstacle;

/// This machine's `AUDIT_ARCH`.
const ARCHITECTURE: u32 = if cfg!(target_arch = "x86_64") { 0xc000_003e } else { 0xc000_00b7 };

static FILTER: LazyLock<Vec<sock_filter>> = LazyLock::new(|| {
    let step = |code: u32, k: u32, jt: u8, jf: u8| sock_filter { code: code as u16, jt, jf, k };
    let load = |offset| step(BPF_LD | BPF_W | BPF_ABS, offset, 0, 0);
    let end = |action| step(BPF_RET, action, 0, 0);
    let unless = |call: c_long, skipped| step(BPF_JMP | BPF_JEQ, call as u32, 0, skipped);
    // A 32-bit program runs unobserved, which `on_exec` records.
    let mut program = vec![load(4), step(BPF_JMP | BPF_JEQ, ARCHITECTURE, 1, 0), end(SECCOMP_RET_ALLOW), load(0)];
    for (call, flags) in STATUS_CALLS {
        let is_fstat = step(BPF_JMP | BPF_JSET, AT_EMPTY_PATH as u32, 0, 1);
        program.extend([
            unless(call, 4),
            load(16 + 8 * flags),
            is_fstat,
            end(SECCOMP_RET_ALLOW),
            end(SECCOMP_RET_TRACE),
        ]);
    }
    // Files could be opened unseen through io_uring. Containers refuse it too, so programs fall back to plain calls.
    program.extend([unless(SYS_io_uring_setup, 1), end(SECCOMP_RET_ERRNO | ENOSYS as u32)]);
    let traced = [PATH_CALLS, X86_CALLS, &[SYS_ptrace]].concat();
    for (call, left) in traced.iter().zip((1..=traced.len() as u8).rev()) {
        program.push(step(BPF_JMP | BPF_JEQ, *call as u32, left, 0));
    }
    program.extend([end(SECCOMP_RET_ALLOW), end(SECCOMP_RET_TRACE)]);
    program
});

/// Diverts SIGCHLD to a descriptor while it exists, because running a handler would prolong each stop by a fifth. No process
/// may be started meanwhile, since it would inherit the blocked signal.
pub(super) struct StopSignals(pub(super) SignalFd);

impl StopSignals {
    pub(super) fn new() -> Option<StopSignals> {
        let signals = SigSet::from(nix::sys::signal::SIGCHLD);
        let descriptor = SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC).ok()?;
        signals.thread_block().ok().map(|()| StopSignals(descriptor))
    }
}

impl Drop for StopSignals {
    fn drop(&mut self) {
        // This fails only for an invalid signal.
        let _: nix::Result<()> = SigSet::from(nix::sys::signal::SIGCHLD).thread_unblock();
    }
}

#[derive(Default)]
pub(super) struct Tracer {
    pub(super) obstacle: Option<Obstacle>,
    /// The processes that run a setuid program without its privileges, each with that program's name.
    unprivileged: HashMap<i32, String>,
}

impl Tracer {
    /// Starts the command, and traces it until its program runs. Fails like [`Command::spawn`].
    pub(super) fn start(&mut self, mut command: Command, recorder: &mut Recorder) -> io::Result<Pid> {
        let filter = &*FILTER;
        let (mut attached, attach) = io::pipe()?;
        let mut attach = Some(attach);
        let parents_end = &mut attach;
        let (mut errors, mut error) = io::pipe()?;
        let child = mutirao_ptrace::fork(move || {
            *parents_end = None;
            let mut run = || {
                // Without a tracer, the filter would make every call fail.
                attached.read_exact(&mut [0])?;
                rustix::thread::set_no_new_privs(true)?;
                // Some kernels would otherwise slow down all of the job's code, against side channels.
                let flags = seccompy::FilterFlags { spec_allow: true, ..Default::default() };
                seccompy::set_filter(flags, filter).map_err(|_| io::Error::from_raw_os_error(ENOSYS))?;
                Err(command.exec())
            };
            let _: io::Result<()> =
                run().or_else(|why: io::Error| error.write_all(&why.raw_os_error().unwrap_or(EINVAL).to_ne_bytes()));
        })?;
        let first = Pid::from_raw(child).ok_or(io::ErrorKind::InvalidData)?;
        let options = Options::PTRACE_O_TRACESECCOMP
            | Options::PTRACE_O_TRACEEXEC
            | Options::PTRACE_O_TRACEFORK
            | Options::PTRACE_O_TRACEVFORK
            | Options::PTRACE_O_TRACECLONE
            | Options::PTRACE_O_EXITKILL;
        if let Err(error) = ptrace::seize(nix::unistd::Pid::from_raw(child), options) {
            kill_process(first, Signal::KILL)?;
            retry_on_intr(|| waitpid(Some(first), WaitOptions::empty()))?;
            return Err(io::Error::other(format!("this machine forbids ptrace ({error})")));
        }
        attach.into_iter().try_for_each(|mut pipe| pipe.write_all(&[0]))?;
        while let Some((_, status)) = retry_on_intr(|| waitpid(Some(first), WaitOptions::empty()))?
            && self.on_status(child, status.as_raw(), recorder)
        {
            if status.as_raw() >> 16 == PTRACE_EVENT_EXEC {
                return Ok(first);
            }
        }
        let mut code = [0; 4];
        errors.read_exact(&mut code).map_err(|_| io::Error::other("the command was killed as it started"))?;
        Err(io::Error::from_raw_os_error(i32::from_ne_bytes(code)))
    }

    /// Handles a wait status. Returns true if the thread had only stopped.
    pub(super) fn on_status(&mut self, thread: i32, status: i32, recorder: &mut Recorder) -> bool {
        if !WIFSTOPPED(status) {
            recorder.forget_thread(thread);
            if let Some(program) = self.unprivileged.remove(&thread)
                && status != 0
            {
                self.obstacle.get_or_insert(Obstacle::Privileges(program));
            }
            return false;
        }
        let signal = WSTOPSIG(status);
        match status >> 16 {
            PTRACE_EVENT_SECCOMP => self.on_call(thread, recorder),
            PTRACE_EVENT_EXEC => self.on_exec(thread, recorder),
            _ => {}
        }
        // These fail if the thread has been killed meanwhile.
        let _: io::Result<()> = match status >> 16 {
            // Leave every thread stopped, so that the refused edit does not happen before the tree is killed.
            _ if recorder.has_refused() => Ok(()),
            0 => mutirao_ptrace::resume(thread, signal),
            PTRACE_EVENT_STOP if signal != SIGTRAP => mutirao_ptrace::listen(thread),
            _ => mutirao_ptrace::resume(thread, 0),
        };
        true
    }

    fn on_call(&mut self, thread: i32, recorder: &mut Recorder) {
        let Ok(it) = ptrace::getregs(nix::unistd::Pid::from_raw(thread)) else { return };
        #[cfg(target_arch = "x86_64")]
        let [number, arguments @ ..] = [it.orig_rax, it.rdi, it.rsi, it.rdx, it.r10, it.r8, it.r9];
        #[cfg(target_arch = "aarch64")]
        let [number, arguments @ ..] = [8, 0, 1, 2, 3, 4, 5].map(|register| it.regs[register]);
        let number = number as c_long;
        if number != SYS_ptrace {
            calls::record(recorder, thread, number, arguments);
        } else if self.obstacle.is_none() {
            self.obstacle = Some(Obstacle::Tracing(name_of(thread)));
        }
    }

    fn on_exec(&mut self, process: i32, recorder: &mut Recorder) {
        let path = format!("/proc/{process}/exe");
        let mut header = [0; EI_CLASS + 1];
        let program =
            File::open(&path).and_then(|mut file| file.read_exact(&mut header).and_then(|()| file.metadata()));
        if header[EI_CLASS] == ELFCLASS32 {
            recorder.miss_a_call();
        }
        let is_setuid = |it: fs::Metadata| it.mode() & S_ISUID != 0 && it.uid() != geteuid().as_raw();
        // On some systems, only root may read `sudo`, and then nothing can be learned about the process.
        if program.map_or_else(|error| error.kind() == io::ErrorKind::PermissionDenied, is_setuid) {
            self.unprivileged.insert(process, name_of(process));
        }
    }
}

fn name_of(thread: i32) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{thread}/comm")).unwrap_or_default()).trim_end().to_owned()
}
