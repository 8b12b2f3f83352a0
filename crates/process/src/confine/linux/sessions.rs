//! Keeps the sessions of a guest at the lowest weight.
//!
//! Linux may share the CPU among sessions before it looks at the priority of a process, and a new session has the full
//! weight. Ordinary users can change one only ten times a second on the whole machine.

use std::time::{Duration, Instant};
use std::{fs, io, thread};

use mutirao_sorted::SortedSet;
use rustix::io::Errno;
use rustix::process::{Pid, getsid};

/// The most sessions of a guest, with that of its guard. Each weighs 1.5 % of an ordinary one.
const MAX_SESSIONS: usize = 8;

/// After this time Linux allows the next change.
const TURN: Duration = Duration::from_millis(110);

/// How long the broker follows a new session. After that, the guard's looks go on.
const FOLLOW_FOR: Duration = Duration::from_secs(2);

/// Lowers the sessions of these processes. Returns whether none has to be tried again, and fails if one cannot be lowered.
pub(super) fn lower(processes: impl IntoIterator<Item = i32>) -> io::Result<bool> {
    for file in processes.into_iter().map(|id| format!("/proc/{id}/autogroup")) {
        // The file is missing if the process has ended, or if the kernel does not weigh sessions.
        let is_heavy =
            fs::read_to_string(&file).is_ok_and(|text| text.split(' ').nth(2).is_some_and(|nice| nice != "19\n"));
        match is_heavy.then(|| fs::write(&file, "19")) {
            Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            // The files of a process that is ending belong to root, and it has no memory any more.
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

/// The processes that the guard sees.
pub(super) fn all() -> impl Iterator<Item = i32> {
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn session_of(id: i32) -> Option<i32> {
    getsid(Pid::from_raw(id)).ok().map(Pid::as_raw_pid)
}

/// Has `allow` let this thread start a session, and lowers that as soon as it is there. The guard must have namespaces.
pub(super) fn start(caller: i32, allow: impl FnOnce()) -> rustix::io::Result<()> {
    if SortedSet::from_iter(all().filter_map(session_of)).len() >= MAX_SESSIONS {
        return Err(Errno::PERM);
    }
    let before = session_of(caller);
    // Otherwise one session after another would each keep the full weight until its turn.
    thread::sleep(TURN);
    allow();
    let allowed = Instant::now();
    while allowed.elapsed() < FOLLOW_FOR && (session_of(caller) == before || !lower(all()).unwrap_or(true)) {
        thread::sleep(Duration::from_millis(1).max(allowed.elapsed() / 20));
    }
    Ok(())
}
