//! The `node` executable. It is only a small launcher, because Node.js uses the same name.
//!
//! The launcher runs `mutirao` from the same directory or from the PATH. Command lines meant for Node.js are passed to
//! the next `node` on the PATH, so that `npm` and scripts keep working.
//!
//! The target is chosen by the first argument:
//!
//! | first argument | program |
//! |---|---|
//! | none, `--help`, `-h`, `-V`, an option of `mutirao`, a command in [`RESERVED_COMMANDS`] | `mutirao` |
//! | another command, such as `app`, `job` or `value` | `mutirao`, unless there is a script of that name |
//! | `--version`, `-v` | Node.js if installed |
//! | an existing file or module, `-`, an option that Node.js knows | Node.js if installed |
//! | anything else, such as a misspelt command or option | `mutirao`, which reports the error |
//!
//! The exit code is that of the started program, or 127 if it cannot be started.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

/// The shell's exit code for a command that was not found.
const NOT_FOUND: u8 = 127;

/// The first arguments that `mutirao` accepts, one per line: commands and master options. A test in
/// `commands_page.rs` generates the file.
const WORDS: &str = include_str!("launcher_words.txt");

/// The commands that go to `mutirao` even if a script of the same name exists. Never add to this list: people start
/// `app.js` with `node app`, so a script takes precedence over every other command.
const RESERVED_COMMANDS: &str =
    "batch call demo doctor each help history join proxy queue status submit top why worker";

/// The program that a command line is meant for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TargetProgram {
    Mutirao,
    /// Node.js, if it is installed.
    NodeJs,
}

/// Replaces this process with `mutirao` or Node.js, depending on the arguments.
pub fn main() -> ExitCode {
    let arguments: Vec<OsString> = env::args_os().skip(1).collect();
    let own = env::current_exe().unwrap_or_else(|_| PathBuf::from("node"));
    if target_program(arguments.first().map(OsString::as_os_str), |path| path.exists()) == TargetProgram::NodeJs
        && let Some(node_js) = next_node(&own, &env::var_os("PATH").unwrap_or_default())
        && !refuses_option(&node_js, &arguments)
    {
        let error = exec_program(&node_js, &arguments);
        return failed(&format!("cannot start Node.js, {}: {error}", node_js.display()));
    }
    let name = format!("mutirao{}", env::consts::EXE_SUFFIX);
    let beside = own.with_file_name(&name);
    let program = if beside.exists() { beside } else { PathBuf::from(&name) };
    let error = exec_program(&program, &arguments);
    failed(&format!(
        "cannot start {}: {error}; this `node` only starts the program `mutirao`, which must be in the same directory or on the PATH",
        program.display()
    ))
}

/// Whether Node.js rejects the first option. Node.js itself is asked, because it has many options and they vary by
/// version. A command line that names a script always goes to Node.js.
fn refuses_option(node_js: &Path, arguments: &[OsString]) -> bool {
    let is_option = |word: &&OsString| word.len() > 2 && word.to_string_lossy().starts_with('-');
    let Some(option) = arguments.first().filter(is_option) else { return false };
    if arguments.iter().any(|word| word.to_string_lossy().ends_with("js")) {
        return false;
    }
    // With `--version`, Node.js only parses its options and runs nothing.
    let answer = Command::new(node_js).arg(option).arg("--version").stdin(Stdio::null()).output();
    answer.is_ok_and(|answer| String::from_utf8_lossy(&answer.stderr).contains("bad option"))
}

fn failed(reason: &str) -> ExitCode {
    eprintln!("error: {reason}");
    ExitCode::from(NOT_FOUND)
}

fn has(words: &str, word: &str) -> bool {
    words.split_ascii_whitespace().any(|known| known == word)
}

/// Chooses the program by the first argument. `exists` checks whether a file exists.
fn target_program(first: Option<&OsStr>, exists: impl Fn(&Path) -> bool) -> TargetProgram {
    let Some(first) = first else { return TargetProgram::Mutirao };
    let word = first.to_string_lossy();
    if word.starts_with("--") {
        let name = word.split('=').next().unwrap_or_default();
        return if name == "--help" || has(WORDS, name) { TargetProgram::Mutirao } else { TargetProgram::NodeJs };
    }
    if word.starts_with('-') {
        return if ["-h", "-V"].contains(&&*word) { TargetProgram::Mutirao } else { TargetProgram::NodeJs };
    }
    if has(RESERVED_COMMANDS, &word) {
        return TargetProgram::Mutirao;
    }
    // Node.js also accepts a module name without its extension.
    let suffixes = match has(WORDS, &word) {
        // For a known command such as `app`, a plain file or directory of that name does not count as a script.
        true => [".js", ".mjs", ".cjs", "/index.js", "/package.json"],
        false => ["", ".js", ".mjs", ".cjs", ".json"],
    };
    let is_script = suffixes.iter().any(|suffix| {
        let mut path = first.to_owned();
        path.push(suffix);
        exists(Path::new(&path))
    });
    if is_script { TargetProgram::NodeJs } else { TargetProgram::Mutirao }
}

/// The next `node` on the PATH after this one. Several installed copies of this launcher call each other in this order,
/// until Node.js or the end of the PATH is reached.
fn next_node(own: &Path, path: &OsStr) -> Option<PathBuf> {
    let same = |file: &Path| matches!((file.canonicalize(), own.canonicalize()), (Ok(one), Ok(other)) if one == other);
    let name = format!("node{}", env::consts::EXE_SUFFIX);
    let candidates: Vec<PathBuf> =
        env::split_paths(path).map(|directory| directory.join(&name)).filter(|file| is_program(file)).collect();
    let start = candidates.iter().position(|file| same(file)).map_or(0, |at| at + 1);
    // Skip earlier entries, because a directory that appears on the PATH twice would cause an infinite loop.
    candidates[start..].iter().find(|file| !same(file) && !candidates[..start].contains(file)).cloned()
}

#[cfg(unix)]
fn is_program(file: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt;
    file.metadata().is_ok_and(|data| data.is_file() && data.permissions().mode() & 0o111 != 0)
}

#[cfg(not(unix))]
fn is_program(file: &Path) -> bool {
    file.is_file()
}

/// Replaces this process with `program`, preserving `argv[0]` so that suggested commands can be pasted even if `node`
/// is not on the PATH. Returns only on failure.
#[cfg(unix)]
fn exec_program(program: &Path, arguments: &[OsString]) -> io::Error {
    use std::os::unix::process::CommandExt;
    let name = std::env::args_os().next().unwrap_or_else(|| "node".into());
    Command::new(program).arg0(name).args(arguments).exec()
}

/// Runs a program and exits with its code. Returns only if it cannot be started. This imitates Unix `exec`: the program
/// decides what Ctrl-C does, and it dies when this process is killed.
#[cfg(windows)]
fn exec_program(program: &Path, arguments: &[OsString]) -> io::Error {
    use std::os::windows::io::AsRawHandle;

    use win32job::{ExtendedLimitInfo, Job};

    let run = || {
        ctrlc::set_handler(|| ()).map_err(io::Error::other)?;
        // Processes that the program starts, such as a browser, stay outside the job object.
        let job =
            Job::create_with_limit_info(ExtendedLimitInfo::new().limit_kill_on_job_close().limit_silent_breakaway_ok());
        let job = job.map_err(io::Error::other)?;
        let mut child = Command::new(program).args(arguments).spawn()?;
        // The error is ignored: this fails if the program has already ended, and then nothing is left to kill.
        let _ = job.assign_process(child.as_raw_handle() as isize);
        child.wait()
    };
    match run() {
        Ok(status) => std::process::exit(status.code().unwrap_or(1)),
        Err(error) => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(line: &str) -> TargetProgram {
        let files = ["server.js", "app/index.js", "server", "demo", "demo.js", "build.mjs", "job", "master.cjs"];
        target_program(line.split(' ').next().filter(|word| !word.is_empty()).map(OsStr::new), |path| {
            files.iter().any(|file| Path::new(file) == path)
        })
    }

    #[test]
    fn our_commands_and_options_go_to_mutirao() {
        for line in [
            "",
            "--help",
            "-h",
            "-V",
            "--port 9101 --peer a:1",
            "--port=9101",
            "demo",
            "job ls",
            "admin token",
            "worker --master a:1",
            "sumbit x",
        ] {
            assert_eq!(of(line), TargetProgram::Mutirao, "{line}");
        }
    }

    #[test]
    fn scripts_and_unknown_options_go_to_node_js() {
        for line in [
            "server.js",
            "server --port 9101",
            "build",
            "app",
            "master",
            "-",
            "-e 1",
            "--eval 1",
            "-v",
            "--version",
            "--inspect=0 x.js",
        ] {
            assert_eq!(of(line), TargetProgram::NodeJs, "{line}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn the_search_for_node_continues_after_this_launcher() {
        use std::os::unix::fs::PermissionsExt;
        let base = tempfile::tempdir().unwrap();
        let place = |name: &str, mode: u32| {
            let directory = base.path().join(name);
            std::fs::create_dir(&directory).unwrap();
            let file = directory.join("node");
            std::fs::write(&file, "").unwrap();
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
            file
        };
        let first = place("a", 0o755);
        let own = place("b", 0o755);
        let text = place("c", 0o644);
        let last = place("d", 0o755);
        let path = |files: &[&PathBuf]| env::join_paths(files.iter().map(|file| file.parent().unwrap())).unwrap();
        assert_eq!(next_node(&own, &path(&[&first, &own, &text, &last])), Some(last.clone()));
        assert_eq!(next_node(&last, &path(&[&first, &own, &last, &own])), None);
        assert_eq!(next_node(&own, &path(&[&first])), Some(first), "called by its path");
        assert_eq!(next_node(&own, &path(&[&own, &own])), None);
        assert_eq!(next_node(&own, OsStr::new("")), None);
    }
}
