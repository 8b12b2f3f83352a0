//! Records a sandbox violation when a signal may have made an intercepted system call fail. This module observes the
//! command's handlers, timers and signals, and `interruptions` decides.
#![allow(non_upper_case_globals, reason = "the names of system calls are those of `libc`")]

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use libc::*;
use nix::unistd::{Pid, getpgid};
use rustix::io::Result;

use super::broker::array_at;
use super::caller::{BrokerState, SyscallCaller};
use super::usage::proc_field;
use super::{locked, paths, sessions};
use crate::sandbox::SandboxViolation;

/// The signals whose handlers are tracked. Tracking the others would be slow, because shells set them for every
/// command.
pub(super) const WATCHED: [c_int; 7] = [SIGCHLD, SIGALRM, SIGVTALRM, SIGPROF, SIGURG, SIGUSR1, SIGUSR2];

/// Signals whose handlers always have `SA_RESTART`. The last two are internal to glibc.
const RESTARTING: [c_int; 3] = [SIGCHLD, 32, 33];

/// Whether a signal can interrupt a call whose response appears to have been delivered, as it can before Linux 6.18.
static MAY_LOSE_RESPONSES: LazyLock<bool> = LazyLock::new(|| {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    paths::landlock_abi() < 6 || release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok()).lt([6, 18])
});

fn signal_name(signal: c_int) -> String {
    signal_hook::low_level::signal_name(signal).map_or_else(|| signal.to_string(), str::to_owned)
}

/// Whether a signal (1 to 64) is in the named mask of `/proc/PID/status`.
fn is_in_mask(set: &str, process: i32, signal: c_int) -> bool {
    let mask = proc_field(format!("/proc/{process}/status").as_ref(), set)
        .and_then(|mask| u64::from_str_radix(&mask, 16).ok());
    (1..=64).contains(&signal) && mask.is_some_and(|mask| mask >> (signal - 1) & 1 == 1)
}

/// Checks each incoming notification for signs that a signal interrupted an earlier call.
pub(super) fn on_call(state: &BrokerState, call: &seccomp_notif) {
    let thread = call.pid.cast_signed();
    let Some(suspect) = locked(&state.interruptions).on_call(call.id, thread, Instant::now()) else { return };
    // Blame the signal with certainty only if the process has one thread and no SIGCHLD handler. Otherwise the system
    // call may have been interrupted because a thread or child exited, which is harmless.
    let is_certain =
        suspect.is_own_timer && super::usage::threads(&[thread]) == 1 && !is_in_mask("SigCgt:", thread, SIGCHLD);
    let name = signal_name(suspect.signal);
    state.record_violation(if is_certain {
        SandboxViolation::Interrupted(name)
    } else {
        SandboxViolation::Signal(name)
    });
}

/// Records a violation if a signal may have interrupted a system call that was waiting for the broker.
pub(super) fn on_withdrawn(state: &BrokerState) {
    if let Some(suspect) = locked(&state.interruptions).on_withdrawn(Instant::now()) {
        state.record_violation(SandboxViolation::Signal(signal_name(suspect.signal)));
    }
}

/// Records a violation if a pending signal could make the kernel lose the response that is about to be sent.
pub(super) fn before_response(caller: &SyscallCaller<'_>) {
    if *MAY_LOSE_RESPONSES {
        let thread = caller.call.pid.cast_signed();
        for (signal, repeats) in locked(&caller.state.interruptions).due_for(thread, Instant::now()) {
            if repeats || is_in_mask("ShdPnd:", thread, signal) || is_in_mask("SigPnd:", thread, signal) {
                caller.state.record_violation(SandboxViolation::Signal(signal_name(signal)));
            }
        }
    }
}

/// Records the handler that the caller is about to install. SIGCHLD handlers are given `SA_RESTART`, because otherwise
/// a glob in dash would match nothing if a child exits at that moment. Other handlers are often meant to interrupt a
/// wait, so they are left unchanged.
pub(super) fn on_sigaction(caller: &SyscallCaller<'_>, signal: c_int, action: u64) -> Result<()> {
    let bytes = caller.read_bytes::<16>(action)?;
    let flags = u64::from_ne_bytes(array_at(&bytes, 8));
    if usize::from_ne_bytes(array_at(&bytes, 0)) <= SIG_IGN {
        return Ok(());
    }
    if signal == SIGCHLD {
        return caller.write_bytes(action.wrapping_add(8), &(flags | SA_RESTART as u64).to_ne_bytes());
    }
    locked(&caller.state.interruptions)
        .set_handler((caller.process()?.as_raw_pid(), signal), flags & SA_RESTART as u64 != 0);
    Ok(())
}

/// Records a call to `setitimer`, `timer_create` or `alarm`.
pub(super) fn on_timer(caller: &SyscallCaller<'_>, number: c_long, [first, second, ..]: [u64; 5]) -> Result<()> {
    let process = caller.process()?.as_raw_pid();
    let mut interruptions = locked(&caller.state.interruptions);
    let now = Instant::now();
    match number {
        SYS_timer_create if second == 0 => interruptions.on_signal((process, SIGALRM), true, now),
        SYS_timer_create => {
            let event = caller.read_bytes::<16>(second)?;
            let signal = c_int::from_ne_bytes(array_at(&event, 8));
            if c_int::from_ne_bytes(array_at(&event, 12)) != SIGEV_NONE && !RESTARTING.contains(&signal) {
                interruptions.on_signal((process, signal), true, now);
            }
        }
        SYS_setitimer => {
            let times = caller.read_bytes::<32>(second)?;
            let number = |at| u64::from_ne_bytes(array_at(&times, at));
            let time = |at| Duration::from_secs(number(at)).saturating_add(Duration::from_micros(number(at + 8)));
            let signal = [SIGALRM, SIGVTALRM].get(first as usize).copied().unwrap_or(SIGPROF);
            // A CPU-time timer can expire at any moment.
            let delay = if signal == SIGALRM { time(16) } else { Duration::ZERO };
            let repeats = signal != SIGALRM || !time(0).is_zero();
            interruptions.set_timer((process, signal), (!time(16).is_zero()).then_some(delay), repeats, now);
        }
        _ => {
            let seconds = u64::from(first as u32);
            interruptions.set_timer(
                (process, SIGALRM),
                (seconds > 0).then(|| Duration::from_secs(seconds)),
                false,
                now,
            );
        }
    }
    Ok(())
}

/// Records a signal sent to a process, or to a process group if `target` is not positive.
pub(super) fn on_kill(caller: &SyscallCaller<'_>, target: i32, signal: c_int) {
    if signal == 0 || RESTARTING.contains(&signal) {
        return;
    }
    let sender = caller.call.pid.cast_signed();
    // Unlike rustix, nix accepts process group 0, which kernel threads have.
    let group_of = |id| getpgid(Some(Pid::from_raw(id))).ok().map(Pid::as_raw);
    let group = if target == 0 { group_of(sender) } else { target.checked_neg() };
    let receivers =
        if target > 0 { vec![target] } else { sessions::all_pids().filter(|id| group_of(*id) == group).collect() };
    let mut interruptions = locked(&caller.state.interruptions);
    for process in receivers {
        if !interruptions.restarts((process, signal)) && is_in_mask("SigCgt:", process, signal) {
            interruptions.on_signal((process, signal), false, Instant::now());
        }
    }
}
