//! Checks the user's command before it is started, and finds it in the same way as a shell.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{self, Path};

use mutirao_process::start_error;
use mutirao_wire::shell::mentions_program;

use super::os::{self, is_executable, may_signal_all};

/// Exit code of a shell for a missing command.
const NOT_FOUND: u8 = 127;
/// Exit code of a shell for a file that cannot be executed.
const NOT_EXECUTABLE: u8 = 126;

/// Checks before waiting for the lease that the program exists and is executable. Returns the name by which it is
/// started. The error is the exit code of a shell and a message.
pub(super) fn check(program: &OsStr) -> Result<OsString, (u8, String)> {
    check_in(program, &env::current_dir().unwrap_or_default(), env::var_os("PATH"), "")
}

/// Like [`check`], for a process with this absolute working directory and `PATH`. `hint` is appended to the error if
/// the file is missing.
pub(crate) fn check_in(
    program: &OsStr,
    dir: &Path,
    search_path: Option<OsString>,
    hint: &str,
) -> Result<OsString, (u8, String)> {
    let shown = program.to_string_lossy();
    // Default of the system if PATH is not set.
    let search_path = search_path.unwrap_or_else(|| "/bin:/usr/bin".into());
    let find = |name: &OsStr| {
        let files = env::split_paths(&search_path)
            .map(|entry| os::with_extension(dir.join(entry).join(name)))
            .filter(|path| path.is_file());
        files.min_by_key(|file| !is_executable(file))
    };
    // Put `PATH` last in the message, because long reasons are truncated.
    let searched = format!("PATH is {}", search_path.display());
    let is_path = shown.contains(path::is_separator);
    let local = os::with_extension(dir.join(program));
    let path = match if is_path { Some(local.components().collect()) } else { find(program) } {
        Some(path) => path,
        None if local.is_file() => {
            return Err((
                NOT_FOUND,
                format!("{shown}: command not found; write ./{shown} for the file in {}", dir.display()),
            ));
        }
        None => return Err((NOT_FOUND, format!("{shown}: command not found{hint}; {searched}"))),
    };
    let (code, why) = match path.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            (NOT_FOUND, format!("no such file in {}{hint}", path.parent().unwrap_or(dir).display()))
        }
        Err(error) => (NOT_EXECUTABLE, format!("{}: {error}", path.display())),
        Ok(found) if found.is_dir() => (NOT_EXECUTABLE, "is a directory".to_owned()),
        Ok(_) if !is_executable(&path) => {
            (NOT_EXECUTABLE, format!("not executable; {}", os::why_not_executable(&path)))
        }
        Ok(_) => match (start_error::cause(&path), start_error::env_interpreter(&path)) {
            (Some(cause), _) => (NOT_FOUND, cause),
            (None, Some(name)) if find(name.as_ref()).is_none() => {
                (NOT_FOUND, format!("its first line names the interpreter `{name}`, which is not found; {searched}"))
            }
            // On Windows, return the full path. Given a bare name, Windows would search for the program by its own
            // rules, and in this process's directory rather than `dir`.
            _ => return Ok(if cfg!(windows) { path.into() } else { program.to_owned() }),
        },
    };
    Err((code, format!("{shown}: {why}")))
}

/// Programs that run another program as a different user.
const CHANGE_USER: [&str; 9] = ["sudo", "su", "doas", "pkexec", "run0", "runuser", "setpriv", "gosu", "su-exec"];

/// Finds a program in the command, or in a shell line within it, that changes the user. Returns `None` if this process
/// may signal all users. Scripts are not searched.
pub(super) fn changes_user(command: &[OsString]) -> Option<&'static str> {
    if may_signal_all() {
        return None;
    }
    CHANGE_USER
        .into_iter()
        .find(|program| command.iter().any(|text| mentions_program(&text.to_string_lossy(), program)))
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn an_unrunnable_program_is_reported_with_the_exit_codes_of_a_shell() {
        let check = |program: &str| check(OsStr::new(program)).map(drop).map_err(|(code, _)| code);
        assert_eq!((check("sh"), check("/bin/sh")), (Ok(()), Ok(())));
        for missing in ["", "no-such-command-here", "/no/such/file", "./no-such-file"] {
            assert_eq!(check(missing), Err(NOT_FOUND), "{missing}");
        }
        for useless in ["/", "/etc/passwd", "/etc/"] {
            assert_eq!(check(useless), Err(NOT_EXECUTABLE), "{useless}");
        }
    }
}
