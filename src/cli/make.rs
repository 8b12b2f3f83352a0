//! `mutirao make`: runs a Makefile's recipes on the cluster. It executes GNU make with a hook that turns each recipe
//! line into `mutirao submit --wait`.
//!
//! Setting `SHELL` on the command line would override the Makefile's own setting. Instead, the hook prepends a script
//! to the final `.SHELLFLAGS`, so the Makefile's shell runs that script with the original command as its arguments.
//!
//! Make itself decides whether to delete a target. It does so if a signal kills the command, so the process that stands
//! in for a job dies of the job's signal.

use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::SystemTime;
use std::{env, io};

use clap::Args;
use mutirao_cli_support::CliResult;
use mutirao_client::engine::terminal::exported;
use mutirao_client::user_files::{OldVersionPolicy, UserFiles, canonical_parent};
use mutirao_conventions::variables::{exported_function_name, is_inherited, is_listed};
use mutirao_os::{CommitMode, FileStamp, replace_private};
use mutirao_wire::terminal::checksum;
use mutirao_wire::{Json, shell};

use super::submit::interruption::STOP_TIMEOUT;

/// The Makefile code that prepends our submit script to `.SHELLFLAGS`. It is injected through `GPATH`, because make
/// expands that variable once, after reading all makefiles, and sub-makes inherit it. Jobs do not inherit `MUTIRAO_*`
/// variables, so a make inside a job is not hooked.
const HOOK: &str = "$(if $(findstring $(MUTIRAO_MAKE_SCRIPT),$(value .SHELLFLAGS)),,\
    $(eval export MUTIRAO_MAKE_TARGET = $$@)\
    $(eval override .SHELLFLAGS = $$(if $$(filter sh bash dash ksh zsh,$$(notdir $$(SHELL))),\
    $(MUTIRAO_MAKE_SCRIPT) $$(SHELL) )$(value .SHELLFLAGS)))";

/// A second way to [`HOOK`], for a Makefile that sets `GPATH`. Make expands `MAKEFILES` before it reads the makefiles,
/// and `GNUMAKEFLAGS` afterwards.
const PRELUDE: &str = "$(eval GNUMAKEFLAGS = $$(MUTIRAO_MAKE_HOOK))";

/// The command that submits a recipe line. A line is never retried, because it may have changed the shared directory.
const SUBMIT: &str = r#""$MUTIRAO_MAKE_PROGRAM" submit --for-make --wait --cancel-on-interrupt --inherit-env \
    --attempts 1 --job-timeout none --workdir "$PWD" -- "$@"
"#;

/// The first words for which make starts a shell even if the line has no special character.
const SHELL_COMMANDS: &str = ". : alias bg break case cd command continue eval exec exit export fc fg for getopts hash \
    if jobs login logout read readonly return set shift test times trap type ulimit umask unalias unset wait while";

/// The signal that make is shown if a job has ended without a status of its command.
const SIGTERM: i32 = 15;

const TARGET_VARIABLE: &str = "MUTIRAO_MAKE_TARGET";

/// The environment variable that holds the directory in which `mutirao make` was run.
const TOP_DIR_VARIABLE: &str = "MUTIRAO_MAKE_TOP";

/// The environment variable that holds fingerprints of the user's variables that `--inherit-env` omits. They are taken
/// before make starts, so that variables exported by the Makefile can be told apart.
const OMITTED_VARIABLE: &str = "MUTIRAO_MAKE_OMITTED";

/// Each machine has its own copy of these directories.
const MACHINE_LOCAL_DIRS: [&str; 7] = ["/tmp", "/var", "/run", "/dev/shm", "/etc", "/opt", "/usr"];

/// Options of `mutirao make`.
#[derive(Args, Debug)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct MakeArgs {
    /// The options, variables and targets for make
    #[arg(value_name = "ARGUMENT", trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<OsString>,
}

const EXAMPLES: &str = "\
Examples:
  node make -j 32
  node make -j 8 -C analysis figures

The workers must see the directory on a shared disk, or they are skipped.
Outside a lab, set the environment variable NODE_TO to the master's address.";

pub(crate) fn run(args: &MakeArgs) -> CliResult {
    let mut make = Command::new("make");
    let version =
        Command::new("make").arg("--version").output().map_err(|error| format!("cannot run make: {error}"))?;
    if cfg!(windows) || !version.stdout.starts_with(b"GNU Make") || version.stdout.starts_with(b"GNU Make 3") {
        Err("expected GNU make 4 or later on the PATH, on Linux or macOS")?;
    }
    // Fall back to the temporary directory only on macOS, where it is private. The state directory cannot be used
    // there, because its path contains a space.
    let dir = mutirao_os::local_directory().or(cfg!(target_os = "macos").then(env::temp_dir));
    let dir = dir.ok_or("cannot create a private directory in /var/tmp or /tmp")?;
    // Some shells drop the variables of exported bash functions, so the script restores them from copies.
    let mut restored = String::new();
    for (index, (name, body)) in functions().enumerate() {
        make.env(format!("MUTIRAO_MAKE_FUNCTION_{index}"), OsString::from_iter([format!("{name}=").into(), body]));
        restored += &format!("${{MUTIRAO_MAKE_FUNCTION_{index}+\"$MUTIRAO_MAKE_FUNCTION_{index}\"}} ");
    }
    let script =
        if restored.is_empty() { format!("exec {SUBMIT}") } else { format!("exec /usr/bin/env {restored}{SUBMIT}") };
    let name = format!("mutirao-make-{:08x}", checksum(&script));
    replace_private(&dir, &name, script.as_bytes(), CommitMode::UNSYNCED)?;
    // Make 4.4 offers its jobserver to every line, unless it uses a pipe. See `has_jobserver`.
    let help = Command::new("make").arg("--help").output()?;
    make.args(String::from_utf8_lossy(&help.stdout).contains("--jobserver-style").then_some("--jobserver-style=pipe"))
        .args(&args.words)
        .env("MAKEFILES", env::var("MAKEFILES").unwrap_or_default() + "$(MUTIRAO_MAKE_PRELUDE)")
        .env("MUTIRAO_MAKE_PRELUDE", PRELUDE)
        .env("GPATH", env::var("GPATH").unwrap_or_default() + "$(MUTIRAO_MAKE_HOOK)")
        .env("MUTIRAO_MAKE_HOOK", HOOK)
        .env("MUTIRAO_MAKE_SCRIPT", dir.join(name))
        .env("MUTIRAO_MAKE_PROGRAM", env::current_exe()?)
        .env(TOP_DIR_VARIABLE, env::current_dir()?)
        .env(OMITTED_VARIABLE, Vec::from_iter(omitted().map(|variable| fingerprint(&variable))).join(" "));
    Err(format!("cannot run make: {}", exec_command(&mut make)))?
}

/// Replaces this process. It returns only if that fails.
fn exec_command(command: &mut Command) -> io::Error {
    #[cfg(unix)]
    return std::os::unix::process::CommandExt::exec(command);
    #[cfg(not(unix))]
    io::Error::other(format!("this system does not support exec, which is needed to run {:?}", command.get_program()))
}

/// The variables that define exported bash functions.
fn functions() -> impl Iterator<Item = (String, OsString)> {
    exported().0.into_iter().filter(|(name, _)| exported_function_name(name).is_some())
}

fn omitted() -> impl Iterator<Item = (String, String)> {
    let is_omitted = |name: &str| !is_inherited(name) && !is_listed("_ PWD OLDPWD SHLVL MUTIRAO_* NODE_* P2P_*", name);
    let variables = exported().0.into_iter().filter(move |(name, _)| is_omitted(name));
    variables.filter_map(|(name, value)| Some((name, value.into_string().ok()?)))
}

fn fingerprint((name, value): &(String, String)) -> String {
    format!("{:08x}", checksum(format!("{name}={value}")))
}

/// The variables exported by the Makefile that `--inherit-env` would omit, such as `TMPDIR`.
pub(crate) fn makefile_exports() -> Vec<(String, String)> {
    let terminal_fingerprints = env::var(OMITTED_VARIABLE).unwrap_or_default();
    omitted().filter(|variable| !is_listed(&terminal_fingerprints, &fingerprint(variable))).collect()
}

/// Whether a recipe line must run locally. `projects` are the directories that the workers are assumed to share.
fn must_run_locally(line: &str, projects: &[PathBuf]) -> bool {
    let is_unshared = |word: &String| {
        let path = Path::new(word);
        let is_program = FileStamp::at(path).is_ok_and(|stamp| stamp.kind.is_file() && stamp.mode & 0o111 != 0);
        let is_installed = is_program && path.starts_with("/usr") || path.starts_with("/usr/include");
        MACHINE_LOCAL_DIRS.iter().any(|dir| path.starts_with(dir))
            && !projects.iter().any(|dir| path.starts_with(dir))
            && !is_installed
            && !mutirao_os::is_on_network(path)
    };
    let words = shell::words([line]);
    // A sub-make runs locally because it needs make's jobserver. As a job, it would also hold a slot while its own
    // recipe lines wait for one.
    ["make", "gmake", "sudo"].iter().any(|program| shell::mentions_program(line, program))
        || words.iter().any(is_unshared)
        || shell::may_use_variable(&words, "TMPDIR")
        || line.len() > mutirao_wire::MAX_JSON_BYTES / 2
}

/// Whether make has passed its jobserver to this line, which it does if the line has `+` or `$(MAKE)`.
fn has_jobserver() -> bool {
    let flags = env::var("MAKEFLAGS").unwrap_or_default();
    let value = |word| ["--jobserver-auth=", "--jobserver-fds="].into_iter().find_map(|it| str::strip_prefix(word, it));
    let descriptors = flags.rsplit(' ').find_map(value).and_then(|both| both.split_once(','));
    descriptors.is_some_and(|(read, write)| [read, write].iter().all(|it| pipe_at(&format!("/dev/fd/{it}")).is_some()))
}

/// Whether make reads this command's output, as for `$(shell ...)`. Only Linux shows that.
#[cfg(unix)]
fn is_captured() -> bool {
    let of_make = format!("/proc/{}/fd/1", std::os::unix::process::parent_id());
    pipe_at("/proc/self/fd/1").is_some_and(|own| FileStamp::at(of_make).is_ok_and(|other| other.id != own.id))
}

#[cfg(not(unix))]
fn is_captured() -> bool {
    false
}

#[cfg(unix)]
fn pipe_at(path: &str) -> Option<FileStamp> {
    FileStamp::at(path).ok().filter(|it| std::os::unix::fs::FileTypeExt::is_fifo(&it.kind))
}

#[cfg(not(unix))]
fn pipe_at(_: &str) -> Option<FileStamp> {
    None
}

/// Whether plain make would execute this line itself, without a shell. A shell in between would turn a fatal signal
/// into an exit code, prefer its built-in commands, and perhaps drop exported functions.
fn bypasses_shell(program: &str, flags: &[String], line: &str) -> bool {
    let line = line.replace("\\\n", "");
    let is_program = |word: &str| !word.contains('=') && !is_listed(SHELL_COMMANDS, word);
    program == "/bin/sh"
        && matches!(flags, [only] if only == "-c" || only == "-ec")
        && shell::is_simple(&line)
        && line.split_whitespace().next().is_some_and(is_program)
}

/// The target file of the recipe being run.
#[derive(Clone)]
pub(crate) struct MakeTarget {
    path: PathBuf,
    before: Option<FileStamp>,
}

impl MakeTarget {
    /// Returns the target if the command should run as a job, and adapts the command to that. Otherwise executes the
    /// command locally, replacing this process.
    pub(crate) fn target_or_exec(command: &mut [String]) -> io::Result<MakeTarget> {
        let [program, flags @ .., line] = command else {
            return Err(io::Error::other("expected a shell and a recipe line from make"));
        };
        let projects =
            Vec::from_iter(env::var_os(TOP_DIR_VARIABLE).map(PathBuf::from).into_iter().chain(env::current_dir()));
        let is_direct = bypasses_shell(program, flags, line);
        let is_local = is_direct && line.starts_with("echo ")
            || must_run_locally(line, &projects)
            || has_jobserver()
            || is_captured();
        if is_direct {
            line.insert_str(0, "exec ");
            if functions().next().is_some() {
                "bash".clone_into(program);
            }
        }
        // A command from `$(shell ...)` outside a recipe has no target.
        match env::var_os(TARGET_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from) {
            Some(path) if !is_local => Ok(MakeTarget { before: FileStamp::current(&path).ok(), path }),
            _ => Err(exec_command(Command::new(program).args(flags).arg(line).env_remove(TARGET_VARIABLE))),
        }
    }

    /// Prepares the target for make's inspection, after the job has ended with this result. Returns the signal to
    /// [die of](die_of), unless the command has exited.
    pub(crate) fn finish(&self, result: Option<&Json>) -> Option<i32> {
        let number = |name| result?.member(name)?.as_str().parse::<i32>().ok();
        if number("EXIT").or(number("SIGNAL")).is_some() {
            self.written();
            return number("SIGNAL");
        }
        // The command was stopped or lost, and may still be writing.
        sleep(STOP_TIMEOUT);
        self.move_aside();
        Some(SIGTERM)
    }

    /// The target's creation time and inode, if the recipe line has written it. This also refreshes the NFS attribute
    /// cache, without which make might consider the target unchanged.
    pub(crate) fn written(&self) -> Option<(Option<SystemTime>, (u64, u64))> {
        let metadata = mutirao_os::current_metadata(&self.path, Path::metadata).ok().filter(|it| it.is_file())?;
        let stamp = FileStamp::of(&metadata);
        (Some(stamp) != self.before).then(|| (metadata.created().ok(), stamp.id))
    }

    /// Renames a target written by an interrupted job, so that the next make run does not treat it as up to date.
    pub(crate) fn move_aside(&self) {
        if self.written().is_none() {
            return;
        }
        let aside =
            self.path.with_file_name(format!(".{}.incomplete", self.path.file_name().unwrap_or_default().display()));
        let [path, real_aside] = [&self.path, &aside].map(|path| canonical_parent(path));
        match UserFiles::default().rename(&path, &real_aside, OldVersionPolicy::Output) {
            Ok(()) => {
                eprintln!("note: {} may be incomplete, so it was renamed to {}", self.path.display(), aside.display())
            }
            Err(error) => eprintln!(
                "warning: {} may be incomplete, and cannot be renamed ({error}); delete it",
                self.path.display()
            ),
        }
    }
}

/// Ends this process with a signal, but without a core dump, which could overwrite that of the job. Returns only if
/// there is no shell.
pub(crate) fn die_of(signal: i32) {
    let _: io::Result<()> = io::stdout().flush();
    exec_command(Command::new("/bin/sh").args(["-c", &format!("ulimit -c 0; kill -{signal} $$; kill -KILL $$")]));
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn only_lines_that_depend_on_this_machine_stay_here() {
        let stays = |line| must_run_locally(line, &["/tmp/project".into()]);
        let local = ["cd a && make all", "sort a >/tmp/sorted", "install a /usr/local/bin", "cat $TMPDIR/a"];
        assert_eq!(local.map(stays), [true; 4]);
        let remote = ["/usr/bin/env cc -I/usr/include /tmp/project/a.c", "cat /data/a >/dev/null", "./remake.sh"];
        assert_eq!(remote.map(stays), [false; 3]);
    }

    #[test]
    fn the_shell_is_bypassed_where_make_would_bypass_it() {
        let is_direct = |line| bypasses_shell("/bin/sh", &["-c".to_owned()], line);
        assert_eq!(["./solve a=1 'b;c'", "cc -o a \\\n\tb.c"].map(is_direct), [true; 2]);
        assert_eq!(["./solve >a", "A=1 ./solve", "cd a", "a\nb", " "].map(is_direct), [false; 5]);
        assert!(!bypasses_shell("/bin/bash", &["-c".to_owned()], "./solve"));
    }
}
