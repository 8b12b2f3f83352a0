//! The program `node`: a small launcher, because Node.js has the same name.
//!
//! It runs `mutirao`, which is installed in the same directory or found on the PATH. Command lines for Node.js go to
//! the next `node` on the PATH, so that `npm` and scripts keep working.
//!
//! The first argument decides:
//!
//! | first argument | program |
//! |---|---|
//! | none, `--help`, `-h`, `-V`, a command or an option of `mutirao` | `mutirao` |
//! | a later command, such as `app`, `job` or `backup` | `mutirao`, unless there is a script of that name |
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

/// Exit code of a shell for a missing command.
const NOT_FOUND: u8 = 127;

/// The first words that `mutirao` knows, one on each line: commands, their old spellings, and the options of a master.
/// A test of `commands_page.rs` writes the file.
const WORDS: &str = include_str!("launcher_words.txt");

/// The commands that the launcher has always taken. This list never grows: `node app` may have started `app.js` before
/// `app` was a command, so a script overrides each later one.
const FIRST_COMMANDS: &str = "\
    apply backend batch bury call cancel cert check cluster collector compare completions demo doctor drain each elect export generate \
    get help history jobs join keys kick lead lease leave listen load loans logs man manifest members nodes partner proxy ps publish queue read \
    recover release remove replay resolve result resume run scale secret send set simulate status stop submit supervisor token top \
    watch webserver why worker workers";

/// The program that a command line is meant for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Meant {
    Mutirao,
    /// Node.js, if it is installed.
    NodeJs,
}

/// Replaces this process by the right program.
pub fn main() -> ExitCode {
    let arguments: Vec<OsString> = env::args_os().skip(1).collect();
    let own = env::current_exe().unwrap_or_else(|_| PathBuf::from("node"));
    if meant(arguments.first().map(OsString::as_os_str), |path| path.exists()) == Meant::NodeJs
        && let Some(node_js) = next_node(&own, &env::var_os("PATH").unwrap_or_default())
        && !refuses_option(&node_js, &arguments)
    {
        let error = become_program(&node_js, &arguments);
        return failed(&format!("cannot start Node.js, {}: {error}", node_js.display()));
    }
    let name = format!("mutirao{}", env::consts::EXE_SUFFIX);
    let beside = own.with_file_name(&name);
    let program = if beside.exists() { beside } else { PathBuf::from(&name) };
    let error = become_program(&program, &arguments);
    failed(&format!(
        "cannot start {}: {error}; this `node` only starts the program `mutirao`, which must be in the same directory or on the PATH",
        program.display()
    ))
}

/// Whether Node.js does not know the first option. It is asked, because its options are many and differ between
/// versions. A command line that names a script is for Node.js in any case.
fn refuses_option(node_js: &Path, arguments: &[OsString]) -> bool {
    let is_option = |word: &&OsString| word.len() > 2 && word.to_string_lossy().starts_with('-');
    let Some(option) = arguments.first().filter(is_option) else { return false };
    if arguments.iter().any(|word| word.to_string_lossy().ends_with("js")) {
        return false;
    }
    // With `--version` it only reads its options, and runs nothing.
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
fn meant(first: Option<&OsStr>, exists: impl Fn(&Path) -> bool) -> Meant {
    let Some(first) = first else { return Meant::Mutirao };
    let word = first.to_string_lossy();
    if word.starts_with("--") {
        let name = word.split('=').next().unwrap_or_default();
        return if name == "--help" || has(WORDS, name) { Meant::Mutirao } else { Meant::NodeJs };
    }
    if word.starts_with('-') {
        return if ["-h", "-V"].contains(&&*word) { Meant::Mutirao } else { Meant::NodeJs };
    }
    if has(FIRST_COMMANDS, &word) {
        return Meant::Mutirao;
    }
    // Node.js also accepts a module name without its extension.
    let endings = match has(WORDS, &word) {
        // A directory or a file that is merely called `backup` is no script.
        true => [".js", ".mjs", ".cjs", "/index.js", "/package.json"],
        false => ["", ".js", ".mjs", ".cjs", ".json"],
    };
    let is_script = endings.iter().any(|ending| {
        let mut path = first.to_owned();
        path.push(ending);
        exists(Path::new(&path))
    });
    if is_script { Meant::NodeJs } else { Meant::Mutirao }
}

/// The next `node` on the PATH after this one. Several installed copies of this launcher call each other in this order,
/// until Node.js or the end of the PATH is reached.
fn next_node(own: &Path, path: &OsStr) -> Option<PathBuf> {
    let same = |file: &Path| matches!((file.canonicalize(), own.canonicalize()), (Ok(one), Ok(other)) if one == other);
    let name = format!("node{}", env::consts::EXE_SUFFIX);
    let candidates: Vec<PathBuf> =
        env::split_paths(path).map(|directory| directory.join(&name)).filter(|file| is_program(file)).collect();
    let behind = candidates.iter().position(|file| same(file)).map_or(0, |at| at + 1);
    // A directory may be on the PATH twice. Going back to it would never end.
    candidates[behind..].iter().find(|file| !same(file) && !candidates[..behind].contains(file)).cloned()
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

/// Replaces this process by `program`. The new process keeps the name by which this one was called, so that commands it
/// prints can be pasted even if `node` is not on the PATH. Returns only on failure.
#[cfg(unix)]
fn become_program(program: &Path, arguments: &[OsString]) -> io::Error {
    use std::os::unix::process::CommandExt;
    let name = std::env::args_os().next().unwrap_or_else(|| "node".into());
    Command::new(program).arg0(name).args(arguments).exec()
}

/// Runs a program and exits with its code. Returns only if it cannot be started. The two act as one process: the
/// program decides what Ctrl-C does, and it dies when this process is killed.
#[cfg(windows)]
fn become_program(program: &Path, arguments: &[OsString]) -> io::Error {
    use std::os::windows::io::AsRawHandle;

    use win32job::{ExtendedLimitInfo, Job};

    let run = || {
        ctrlc::set_handler(|| ()).map_err(io::Error::other)?;
        // What the program starts, such as a browser, stays outside of the job.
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

    fn of(line: &str) -> Meant {
        let files = ["server.js", "app/index.js", "server", "demo", "demo.js", "build.mjs", "job", "master.cjs"];
        meant(line.split(' ').next().filter(|word| !word.is_empty()).map(OsStr::new), |path| {
            files.iter().any(|file| Path::new(file) == path)
        })
    }

    #[test]
    fn what_is_ours_stays_ours() {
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
            assert_eq!(of(line), Meant::Mutirao, "{line}");
        }
    }

    #[test]
    fn scripts_and_foreign_options_are_for_node_js() {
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
            assert_eq!(of(line), Meant::NodeJs, "{line}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn the_next_node_on_the_path_is_the_one_behind_this_one() {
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
