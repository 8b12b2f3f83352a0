//! Checks the user's command before it is started, and finds it in the same way as a shell.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use mutirao_service::start_error;
use rustix::fs::{Access, access};

/// Exit code of a shell for a missing command.
const NOT_FOUND: u8 = 127;
/// Exit code of a shell for a file that cannot be executed.
const NOT_EXECUTABLE: u8 = 126;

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
pub(super) fn may_signal_all() -> bool {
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
