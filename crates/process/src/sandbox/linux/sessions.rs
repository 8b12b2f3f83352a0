//! Keeps a guest from taking CPU time from the machine's owner, by holding the Unix sessions (see `setsid`) of its
//! processes at the lowest scheduling weight.
//!
//! With autogroups, Linux shares the CPU among sessions before it considers process priorities, and a new session has
//! the full weight. Unprivileged users can change weights only ten times a second on the whole machine.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use rustix::io::Errno;
use rustix::process::{Pid, getsid};

/// The maximum number of Unix sessions that a guest job may have, including its watchdog's. Each has 1.5 % of the
/// scheduling weight of an ordinary session.
const MAX_SESSIONS: usize = 8;

/// The time after which Linux allows another change of a session's scheduling weight.
const CHANGE_INTERVAL: Duration = Duration::from_millis(110);

/// How long the broker keeps trying to lower a new session's weight. After that, the watchdog's polling takes over.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(2);

/// Lowers the weight of these processes' sessions. Returns false if the rate limit requires a retry, and fails if a
/// weight cannot be lowered.
pub(super) fn lower_priority(processes: impl IntoIterator<Item = i32>) -> io::Result<bool> {
    for file in processes.into_iter().map(|id| format!("/proc/{id}/autogroup")) {
        // The file is missing if the process has exited, or if the kernel has no autogroups.
        let needs_lowering =
            fs::read_to_string(&file).is_ok_and(|text| text.split(' ').nth(2).is_some_and(|nice| nice != "19\n"));
        match needs_lowering.then(|| fs::write(&file, "19")) {
            Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            // Ignore the error for an exiting process, whose files belong to root. Such a process no longer has any
            // memory.
            Some(Err(error))
                if fs::read(file.replace("autogroup", "statm")).is_ok_and(|size| !size.starts_with(b"0 ")) =>
            {
                return Err(error);
            }
            _ => {}
        }
    }
    Ok(true)
}

/// The ids of all processes visible to the watchdog.
pub(super) fn all_pids() -> impl Iterator<Item = i32> {
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn session_of(id: i32) -> Option<i32> {
    getsid(Pid::from_raw(id)).ok().map(Pid::as_raw_pid)
}

/// Lets a thread start a session by calling `allow`, and lowers the session's weight as soon as it exists. Requires
/// namespaces.
pub(super) fn start(caller: i32, allow: impl FnOnce()) -> rustix::io::Result<()> {
    if BTreeSet::from_iter(all_pids().filter_map(session_of)).len() >= MAX_SESSIONS {
        return Err(Errno::PERM);
    }
    let before = session_of(caller);
    // Linux limits how often session weights can change. Wait before allowing the session, so that its weight can be
    // lowered at once. Otherwise each new session would run at full weight until the next change is allowed.
    thread::sleep(CHANGE_INTERVAL);
    allow();
    let allowed = Instant::now();
    while allowed.elapsed() < FOLLOW_TIMEOUT
        && (session_of(caller) == before || !lower_priority(all_pids()).unwrap_or(true))
    {
        thread::sleep(Duration::from_millis(1).max(allowed.elapsed() / 20));
    }
    Ok(())
}
