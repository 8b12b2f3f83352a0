//! Tells whether a program is using a [database](mutirao_files::sqlite), whose files must then stay as they are. That
//! program would go on writing to the old files, and its commits would be lost.
//!
//! A lock shows a program of any account, even on another machine. But an idle connection holds one only if the
//! database has a write-ahead log, so the open files of this machine's processes are searched too. Windows itself
//! refuses to rename an open database.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use mutirao_files::sqlite;

/// The main file of the database that this canonical path is part of, if there is one.
pub(crate) fn database_of(path: &Path) -> Option<PathBuf> {
    Some(sqlite::split(path).0).filter(|main| sqlite::is_database(main))
}

/// Fails with `ResourceBusy` if this canonical path is part of a database that is in use.
pub(crate) fn check_unused(path: &Path) -> io::Result<()> {
    if database_of(path).is_some_and(|main| is_in_use(&main)) {
        let text = "a program has this SQLite database open, so it was left unchanged; close it there, and try again";
        return Err(io::Error::new(ErrorKind::ResourceBusy, text));
    }
    Ok(())
}

pub(crate) fn is_in_use(main: &Path) -> bool {
    is_locked(main) || is_open(main)
}

#[cfg(unix)]
fn is_locked(main: &Path) -> bool {
    use rustix::process::{FlockType, fcntl_getlk};
    std::fs::File::open(main).is_ok_and(|file| matches!(fcntl_getlk(file, &FlockType::WriteLock.into()), Ok(Some(_))))
}

#[cfg(not(unix))]
fn is_locked(_: &Path) -> bool {
    false
}

#[cfg(target_os = "linux")]
fn is_open(main: &Path) -> bool {
    use mutirao_os::FileStamp;
    let id = |path: &Path| FileStamp::at(path).ok().map(|stamp| stamp.id);
    let entries = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let own = std::process::id().to_string();
    let processes = entries("/proc".into()).filter(|it| it.file_name().as_encoded_bytes()[0].is_ascii_digit());
    processes.into_iter().any(|process| {
        entries(process.path().join("fd")).any(|descriptor| {
            let link = descriptor.path();
            // This process may be reading the file for an upload. The link has the permissions of the descriptor.
            let is_own_read = || {
                process.file_name() == *own
                    && link.symlink_metadata().is_ok_and(|found| FileStamp::of(&found).mode & 0o200 == 0)
            };
            // The name is compared first, because asking about a file on an unreachable disk would hang.
            link.read_link().is_ok_and(|target| target.file_name() == main.file_name())
                && id(&link) == id(main)
                && !is_own_read()
        })
    })
}

#[cfg(all(unix, not(target_os = "linux")))]
fn is_open(main: &Path) -> bool {
    let own = std::process::id().to_string();
    let listed = std::process::Command::new("/usr/sbin/lsof").args(["-t", "--"]).arg(main).output();
    listed.is_ok_and(|listed| String::from_utf8_lossy(&listed.stdout).lines().any(|process| process != own))
}

#[cfg(not(unix))]
fn is_open(_: &Path) -> bool {
    false
}
