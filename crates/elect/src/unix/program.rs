//! Finds and starts programs: this one, for its internal processes, and the user's command, in the same way as a shell.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use mutirao_command::{ProgramName, exit};
use mutirao_service::start_error;
use rustix::fs::{Access, access};

/// Exit code of a shell for a missing command.
const NOT_FOUND: u8 = 127;
/// Exit code of a shell for a file that cannot be executed.
const NOT_EXECUTABLE: u8 = 126;

/// This program, even if its file has been replaced or deleted since it started.
pub(super) fn myself() -> io::Result<Command> {
    let path = if cfg!(target_os = "linux") { PathBuf::from("/proc/self/exe") } else { env::current_exe()? };
    let mut command = Command::new(path);
    if let Some(name) = env::args_os().next() {
        command.arg0(name);
    }
    Ok(command)
}

/// Checks before waiting for the lease that the program exists and is executable. The error is the exit code of a shell
/// and a message.
pub(super) fn check(program: &OsStr) -> Result<(), (u8, String)> {
    let shown = program.to_string_lossy();
    let path = Path::new(program);
    if program.as_bytes().contains(&b'/') {
        return match path.metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err((NOT_FOUND, format!("{shown}: no such file"))),
            Err(error) => Err((NOT_EXECUTABLE, format!("{shown}: {error}"))),
            Ok(found) if found.is_dir() => Err((NOT_EXECUTABLE, format!("{shown}: is a directory"))),
            Ok(_) if !is_executable(path) => Err((NOT_EXECUTABLE, format!("{shown}: not executable"))),
            Ok(_) => match start_error::cause(path) {
                Some(cause) => Err((NOT_FOUND, format!("{shown}: {cause}"))),
                None => Ok(()),
            },
        };
    }
    // Default of the system if PATH is not set.
    let places = env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
    let mut files = env::split_paths(&places).map(|place| place.join(program)).filter(|path| path.is_file()).peekable();
    if program.is_empty() || files.peek().is_none() {
        return Err((NOT_FOUND, format!("{shown}: command not found")));
    }
    if files.any(|file| is_executable(&file)) {
        return Ok(());
    }
    Err((NOT_EXECUTABLE, format!("{shown}: not executable")))
}

/// Programs that run another program as a different user.
const CHANGE_USER: [&str; 9] = ["sudo", "su", "doas", "pkexec", "run0", "runuser", "setpriv", "gosu", "su-exec"];

/// Finds a program in the command, or in a shell line within it, that changes the user. Returns `None` if this process
/// may signal all users. Scripts are not searched.
pub(super) fn changes_user(command: &[OsString]) -> Option<&'static str> {
    if may_signal_all() {
        return None;
    }
    let is_border = |letter: char| letter.is_whitespace() || ";|&()`".contains(letter);
    let words = |text: &OsString| text.to_string_lossy().split(is_border).map(str::to_owned).collect::<Vec<_>>();
    let name = |word: &String| word.rsplit('/').next().unwrap_or_default().to_owned();
    let names: Vec<String> = command.iter().flat_map(words).map(|word| name(&word)).collect();
    CHANGE_USER.into_iter().find(|program| names.iter().any(|name| name == program))
}

/// Whether this process may signal processes of all users: with the capability KILL on Linux, as root elsewhere.
fn may_signal_all() -> bool {
    const KILL: u64 = 1 << 5;
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    match capabilities.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok()) {
        Some(capabilities) => capabilities & KILL != 0,
        None => rustix::process::geteuid().is_root(),
    }
}

fn is_executable(path: &Path) -> bool {
    access(path, Access::EXEC_OK).is_ok()
}

/// Exit code of a shell for a program that could not be started.
fn code(error: &io::Error) -> u8 {
    if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE }
}

/// First argument that starts a trampoline.
pub(super) const TRAMPOLINE: &str = "__elect-exec";

/// Makes sure that this process dies with the guard, and then turns it into the command.
///
/// Arguments: `GUARD COMMAND ARG..`. GUARD is the process id of the guard.
pub(super) fn trampoline(mut args: impl Iterator<Item = OsString>) -> u8 {
    let guard = args.next().and_then(|guard| guard.into_string().ok()?.parse::<i32>().ok());
    let (Some(guard), Some(command)) = (guard, args.next()) else {
        return exit::error(exit::USAGE, "this is an internal part of node elect, not a command");
    };
    if !die_with(guard) {
        // The guard is already gone.
        return exit::FAILURE;
    }
    let error = Command::new(&command).args(args).exec();
    eprintln!("{} elect: {}: {error}", ProgramName::called().as_str(), command.to_string_lossy());
    code(&error)
}

/// Asks the system to kill this process when its parent dies, even after `exec`. Returns whether the parent is still
/// alive. On systems without this feature, only `node elect` stops the command.
pub fn die_with(guard: i32) -> bool {
    #[cfg(any(target_os = "linux", target_os = "android", target_os = "freebsd"))]
    if let Err(error) = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL)) {
        log::debug!("cannot tie the command to its guard: {error}");
    }
    rustix::process::getppid().is_some_and(|parent| parent.as_raw_nonzero().get() == guard)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_run_is_told_with_the_codes_of_a_shell() {
        let check = |program: &str| check(OsStr::new(program)).map_err(|(code, _)| code);
        assert_eq!((check("sh"), check("/bin/sh")), (Ok(()), Ok(())));
        for missing in ["", "no-such-command-here", "/no/such/file", "./no-such-file"] {
            assert_eq!(check(missing), Err(NOT_FOUND), "{missing}");
        }
        for useless in ["/", "/etc/passwd", "/etc/"] {
            assert_eq!(check(useless), Err(NOT_EXECUTABLE), "{useless}");
        }
    }
}
