//! Tells `interruptions` about a command's handlers, timers and signals, and records the doubts that follow.
#![allow(non_upper_case_globals, reason = "the names of system calls are those of `libc`")]

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use libc::*;
use nix::unistd::{Pid, getpgid};
use rustix::io::Result;

use super::broker::part;
use super::caller::{Caller, Task};
use super::usage::field;
use super::{locked, paths, sessions};
use crate::confine::Doubt;

/// The signals whose handlers are watched. Shells set the others for every command, which would be slow.
pub(super) const WATCHED: [c_int; 7] = [SIGCHLD, SIGALRM, SIGVTALRM, SIGPROF, SIGURG, SIGUSR1, SIGUSR2];

/// The handlers of these always have `SA_RESTART`. The last two are internal to glibc.
const RESTARTING: [c_int; 3] = [SIGCHLD, 32, 33];

/// Before Linux 6.18, a signal can also interrupt a call whose answer seems to have been delivered.
static MAY_LOSE_ANSWERS: LazyLock<bool> = LazyLock::new(|| {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    paths::version() < 6 || release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok()).lt([6, 18])
});

fn name_of(signal: c_int) -> String {
    signal_hook::low_level::signal_name(signal).map_or_else(|| signal.to_string(), str::to_owned)
}

/// Whether a signal from 1 to 64 is in this set of a process.
fn is_in(set: &str, process: i32, signal: c_int) -> bool {
    let mask =
        field(format!("/proc/{process}/status").as_ref(), set).and_then(|mask| u64::from_str_radix(&mask, 16).ok());
    (1..=64).contains(&signal) && mask.is_some_and(|mask| mask >> (signal - 1) & 1 == 1)
}

/// Call it for each call that arrives.
pub(super) fn received(task: &Task, call: &seccomp_notif) {
    let thread = call.pid.cast_signed();
    let Some(suspect) = locked(&task.interruptions).received(call.id, thread, Instant::now()) else { return };
    // Otherwise the end of a thread or of a child may have withdrawn the call, which does no harm.
    let is_certain =
        suspect.is_own_timer && super::usage::threads(&[thread]) == 1 && !is_in("SigCgt:", thread, SIGCHLD);
    let name = name_of(suspect.signal);
    task.doubt(if is_certain { Doubt::Interrupted(name) } else { Doubt::Signal(name) });
}

/// Call it when the kernel says that a call is gone.
pub(super) fn withdrawn(task: &Task) {
    if let Some(suspect) = locked(&task.interruptions).withdrawn(Instant::now()) {
        task.doubt(Doubt::Signal(name_of(suspect.signal)));
    }
}

/// Call it just before a call is answered.
pub(super) fn answering(caller: &Caller<'_>) {
    if *MAY_LOSE_ANSWERS {
        let thread = caller.call.pid.cast_signed();
        for (signal, repeats) in locked(&caller.task.interruptions).due_for(thread, Instant::now()) {
            if repeats || is_in("ShdPnd:", thread, signal) || is_in("SigPnd:", thread, signal) {
                caller.task.doubt(Doubt::Signal(name_of(signal)));
            }
        }
    }
}

/// Notes the handler that the caller is about to install. One for SIGCHLD gets `SA_RESTART`, or else `*` would match
/// nothing in dash while a child ends. Other handlers often exist to interrupt a wait, so they stay as they are.
pub(super) fn handler(caller: &Caller<'_>, signal: c_int, action: u64) -> Result<()> {
    let bytes = caller.bytes::<16>(action)?;
    let flags = u64::from_ne_bytes(part(&bytes, 8));
    if usize::from_ne_bytes(part(&bytes, 0)) <= SIG_IGN {
        return Ok(());
    }
    if signal == SIGCHLD {
        return caller.write(action.wrapping_add(8), &(flags | SA_RESTART as u64).to_ne_bytes());
    }
    locked(&caller.task.interruptions)
        .handler((caller.process()?.as_raw_pid(), signal), flags & SA_RESTART as u64 != 0);
    Ok(())
}

/// Notes `setitimer`, `timer_create` or `alarm`.
pub(super) fn timer(caller: &Caller<'_>, number: c_long, [first, second, ..]: [u64; 5]) -> Result<()> {
    let process = caller.process()?.as_raw_pid();
    let mut interruptions = locked(&caller.task.interruptions);
    let now = Instant::now();
    match number {
        SYS_timer_create if second == 0 => interruptions.sent((process, SIGALRM), true, now),
        SYS_timer_create => {
            let event = caller.bytes::<16>(second)?;
            let signal = c_int::from_ne_bytes(part(&event, 8));
            if c_int::from_ne_bytes(part(&event, 12)) != SIGEV_NONE && !RESTARTING.contains(&signal) {
                interruptions.sent((process, signal), true, now);
            }
        }
        SYS_setitimer => {
            let times = caller.bytes::<32>(second)?;
            let number = |at| u64::from_ne_bytes(part(&times, at));
            let time = |at| Duration::from_secs(number(at)).saturating_add(Duration::from_micros(number(at + 8)));
            let signal = [SIGALRM, SIGVTALRM].get(first as usize).copied().unwrap_or(SIGPROF);
            // A timer of CPU time can expire at any moment.
            let delay = if signal == SIGALRM { time(16) } else { Duration::ZERO };
            let repeats = signal != SIGALRM || !time(0).is_zero();
            interruptions.timer((process, signal), (!time(16).is_zero()).then_some(delay), repeats, now);
        }
        _ => {
            let seconds = u64::from(first as u32);
            interruptions.timer((process, SIGALRM), (seconds > 0).then(|| Duration::from_secs(seconds)), false, now);
        }
    }
    Ok(())
}

/// Notes a signal for a process, or for a group if `target` is not positive.
pub(super) fn sent(caller: &Caller<'_>, target: i32, signal: c_int) {
    if signal == 0 || RESTARTING.contains(&signal) {
        return;
    }
    let sender = caller.call.pid.cast_signed();
    // Unlike rustix, nix accepts the group 0 of kernel threads.
    let group_of = |id| getpgid(Some(Pid::from_raw(id))).ok().map(Pid::as_raw);
    let group = if target == 0 { group_of(sender) } else { target.checked_neg() };
    let receivers =
        if target > 0 { vec![target] } else { sessions::all().filter(|id| group_of(*id) == group).collect() };
    let mut interruptions = locked(&caller.task.interruptions);
    for process in receivers {
        if !interruptions.restarts((process, signal)) && is_in("SigCgt:", process, signal) {
            interruptions.sent((process, signal), false, Instant::now());
        }
    }
}
