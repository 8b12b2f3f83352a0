//! Detects when a command with the terminal's `PATH` starts a different program from the one that the submitter's terminal
//! would.
//!
//! The client lists the programs that its `PATH` has outside the system's directories. Each one that differs on this
//! worker gets a *stub*: a script of the same name, at the front of the command's `PATH`, which records that it was
//! started. This detects programs that are started indirectly, through a launcher, a variable or a subprocess, and
//! ignores those that are never started.
//!
//! | the worker would run | the stub |
//! |---|---|
//! | the same file, or an equal one | is not created |
//! | another version at the terminal's path | runs it, and the user gets a warning |
//! | a program from another directory, or none | fails, and so does the job |
//! | another Python than the user's own, outside any environment | is its Python of that version, without packages |
//!
//! Refusing every worker whose `PATH` differs would instead leave most of them idle.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{env, fs};

use mutirao_os::fingerprints::{directory_id, find_program, is_system_directory, program_version, programs_in};
use mutirao_process::sandbox::{SandboxPolicy, SandboxSpec};
use mutirao_wire::quote;
use mutirao_wire::shell::quoted;
use mutirao_wire::terminal::{
    ENVIRONMENTS, InheritedVariables, MAX_NAMES, OWN_PYTHON, PROGRAMS_PREFIX, ProgramDirectory,
};
use serde::de::IgnoredAny;
use tempfile::TempDir;

/// The maximum number of bytes read from the file in which stubs record that they were started.
const MAX_RECORD_BYTES: u64 = 64 << 10;

/// How long the jobs of one run share a comparison.
const REUSE_FOR: Duration = Duration::from_secs(1);

const ADVICE: &str = "install it there, or send it: with --input, or with --software if it is in an environment";

/// How the program that this worker has for a name differs from the terminal's.
#[derive(Clone, Debug, PartialEq)]
enum Mismatch {
    /// The worker lacks the terminal's program, which is in this directory.
    Missing(PathBuf),
    /// The worker's program at this path is not the one that the terminal runs, but may be what the user expects.
    OtherVersion(PathBuf),
    /// The worker's Python at this path has the same minor version as the terminal's.
    StandIn(PathBuf),
}

type Mismatches = BTreeMap<String, Mismatch>;

/// The last comparison outside the sandbox. Short jobs share it, because it reads every directory on the `PATH`.
struct RecentComparison {
    run: String,
    made_at: Instant,
    mismatches: Mismatches,
}

impl RecentComparison {
    fn reuse_or(run: String, compare: impl FnOnce() -> io::Result<Mismatches>) -> io::Result<Mismatches> {
        static LAST: Mutex<Option<RecentComparison>> = Mutex::new(None);
        let last = || LAST.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(recent) = last().as_ref().filter(|it| it.run == run && it.made_at.elapsed() < REUSE_FOR) {
            return Ok(recent.mismatches.clone());
        }
        let made_at = Instant::now();
        let mismatches = compare()?;
        *last() = Some(RecentComparison { run, made_at, mismatches: mismatches.clone() });
        Ok(mismatches)
    }
}

/// A [`ProgramDirectory`] whose programs are read only when they are needed. A job on a shared disk needs none.
struct TerminalDirectory<'a> {
    path: PathBuf,
    /// Whether the command finds this very directory on its `PATH`.
    is_shared: bool,
    json: &'a [u8],
    programs: OnceCell<BTreeMap<String, u32>>,
}

impl<'a> TerminalDirectory<'a> {
    fn read(json: &'a [u8], search_path: &OsStr) -> Option<TerminalDirectory<'a>> {
        let listed = serde_json::from_slice::<ProgramDirectory<IgnoredAny>>(json).ok()?;
        let path = PathBuf::from(listed.path);
        let is_shared = path.is_absolute()
            && env::split_paths(search_path).any(|dir| dir == path)
            && listed.id.zip(directory_id(&path)).is_some_and(|(theirs, own)| own.is_same(theirs) == Some(true));
        Some(TerminalDirectory { path, is_shared, json, programs: OnceCell::new() })
    }

    fn programs(&self) -> &BTreeMap<String, u32> {
        self.programs.get_or_init(|| serde_json::from_slice::<ProgramDirectory>(self.json).unwrap_or_default().programs)
    }
}

/// The stubs of one command. Dropping it deletes them.
pub(super) struct ProgramStubs {
    mismatches: Mismatches,
    /// The file to which the stubs append their names. It is kept open, so that a sandboxed command cannot substitute
    /// another file through a symlink.
    record: fs::File,
    dirs: [TempDir; 2],
}

/// What a command's stubs have recorded.
#[derive(Debug, Default, PartialEq)]
pub(super) struct StartedStubs {
    /// Why the job must fail, if it has started a program that this worker lacks.
    pub(super) missing: Option<String>,
    /// The terminal's paths of those programs.
    pub(super) missed: Vec<PathBuf>,
    /// The programs of which it has run another version.
    pub(super) other_versions: Vec<String>,
}

impl ProgramStubs {
    /// Puts stubs at the front of the command's `PATH`. `None` if no program differs. With `is_resident`, the stubs of
    /// other versions print their own warning, because the process serves many jobs. `run` is equal only for jobs of
    /// one run that have the same variables.
    pub(super) fn install(
        variables: &InheritedVariables,
        run: Option<String>,
        command: &mut Command,
        sandbox: Option<&mut SandboxSpec>,
        is_resident: bool,
    ) -> io::Result<Option<ProgramStubs>> {
        let Some(search_path) = variables.0.get("PATH") else { return Ok(None) };
        let mismatches = match (run, sandbox.as_deref()) {
            (Some(run), None) => RecentComparison::reuse_or(run, || compare(variables, search_path, None))?,
            (_, sandbox) => compare(variables, search_path, sandbox)?,
        };
        if mismatches.is_empty() {
            return Ok(None);
        }
        let base = mutirao_os::local_directory().unwrap_or_else(env::temp_dir);
        let stubs = tempfile::Builder::new().prefix("stubs-").tempdir_in(&base)?;
        let record_dir =
            tempfile::Builder::new().prefix(".stubs-").tempdir_in(sandbox.as_ref().map_or(&base, |it| &it.home))?;
        let record_path = record_dir.path().join("started");
        let record = fs::File::options().read(true).write(true).create_new(true).open(&record_path)?;
        let bin = write_stubs(stubs.path(), &record_path, &mismatches, is_resident)?;
        command.env("PATH", [bin.as_os_str(), search_path].join(OsStr::new(":")));
        sandbox.into_iter().for_each(|sandbox| sandbox.allow_read(stubs.path()));
        Ok(Some(ProgramStubs { mismatches, record, dirs: [stubs, record_dir] }))
    }

    /// The directories with the stubs and their record.
    pub(super) fn dirs(&self) -> impl Iterator<Item = &Path> {
        self.dirs.iter().map(TempDir::path)
    }

    /// Reads which stubs were started. Call it after the command has exited.
    pub(super) fn started(&self) -> StartedStubs {
        let mut bytes = Vec::new();
        // Treat an unreadable record as empty. The stub of a missing program has exited with an error anyway.
        let _: io::Result<_> =
            (&self.record).rewind().and_then(|()| (&self.record).take(MAX_RECORD_BYTES).read_to_end(&mut bytes));
        let mut started = StartedStubs::default();
        for name in BTreeSet::from_iter(String::from_utf8_lossy(&bytes).lines()) {
            match self.mismatches.get(name) {
                Some(Mismatch::Missing(dir)) => {
                    started.missed.push(dir.join(name));
                    let path = quote(&dir.join(name).to_string_lossy(), 200);
                    started.missing =
                        Some(format!("the worker does not have your terminal's program {path}; {ADVICE}"));
                }
                Some(Mismatch::OtherVersion(_)) => started.other_versions.push(name.to_owned()),
                Some(Mismatch::StandIn(_)) | None => {}
            }
        }
        started.other_versions.truncate(MAX_NAMES);
        started
    }
}

/// Finds the terminal's programs that differ for a command with this `search_path`.
fn compare(
    variables: &InheritedVariables,
    search_path: &OsStr,
    sandbox: Option<&SandboxSpec>,
) -> io::Result<Mismatches> {
    let mut listed = variables.0.iter().filter(|(name, _)| name.starts_with(PROGRAMS_PREFIX)).peekable();
    if listed.peek().is_none() || cfg!(windows) {
        return Ok(Mismatches::new());
    }
    // Ignore directories that the sandbox cannot read. Otherwise, a job could choose its `PATH` to probe the
    // machine owner's directories.
    let policy = sandbox.map(|it| SandboxPolicy { shared: it.shared.clone(), ..SandboxPolicy::default() });
    let is_visible = |dir: &PathBuf| {
        policy.as_ref().is_none_or(|policy| dir.canonicalize().is_ok_and(|real| policy.allows_read(&real)))
    };
    let visible = env::join_paths(env::split_paths(search_path).filter(is_visible)).map_err(io::Error::other)?;
    let lists =
        Vec::from_iter(listed.filter_map(|(_, json)| TerminalDirectory::read(json.as_encoded_bytes(), &visible)));
    let mut mismatches = mismatches(&lists, &visible);
    // The Python of an environment may be the very file that the worker has, but it finds other packages.
    let environments = ENVIRONMENTS.iter().filter_map(|(name, _)| variables.0.get(*name)).map(PathBuf::from);
    for environment in environments.filter(|dir| !is_visible(dir) || !super::terminal::is_usable(dir)) {
        for list in lists.iter().filter(|list| list.path.starts_with(&environment)) {
            let names = list.programs().keys().filter(|name| is_file_name(name));
            mismatches.extend(names.map(|name| (name.clone(), Mismatch::Missing(list.path.clone()))));
        }
    }
    if let Some(version) = variables.0.get(OWN_PYTHON).and_then(|version| version.to_str())
        && !mismatches.is_empty()
    {
        let own_path = sandbox.map_or_else(|| env::var_os("PATH"), |sandbox| sandbox.search_path());
        add_stand_in(&mut mismatches, version, &own_path.unwrap_or_default());
    }
    Ok(mismatches)
}

fn is_file_name(name: &str) -> bool {
    Path::new(name).file_name() == Some(name.as_ref())
}

/// Lets the worker's Python of this minor version take the place of the terminal's, if that is missing.
fn add_stand_in(mismatches: &mut Mismatches, version: &str, own_path: &OsStr) {
    let exact = format!("python{version}");
    if !is_file_name(&exact) {
        return;
    }
    // A shim may lead to any version, or to none.
    let dirs = env::split_paths(own_path).filter(|dir| !dir.ends_with("shims"));
    let found = env::join_paths(dirs).ok().and_then(|path| find_program(&exact, &path));
    let Some(python) = found.and_then(|python| python.canonicalize().ok()) else { return };
    for name in ["python", "python3", exact.as_str()] {
        if let Some(mismatch @ Mismatch::Missing(_)) = mismatches.get_mut(name) {
            *mismatch = Mismatch::StandIn(python.clone());
        }
    }
}

/// Compares the terminal's programs with those that this worker finds on the same `search_path`.
fn mismatches(lists: &[TerminalDirectory<'_>], search_path: &OsStr) -> Mismatches {
    let is_shared = |dir: &Path| lists.iter().any(|list| list.is_shared && list.path == dir);
    let dirs = Vec::from_iter(env::split_paths(search_path).filter(|dir| dir.is_absolute()));
    let mut found = BTreeMap::new();
    for list in lists.iter().filter(|list| !list.is_shared) {
        let dir = list.path.as_path();
        for (name, version) in list.programs().iter().filter(|(name, _)| is_file_name(name)) {
            match find_program(name, search_path) {
                Some(own) if program_version(&own) == Some(*version) => {}
                Some(own) if own.parent() == Some(dir) => _ = found.insert(name.clone(), Mismatch::OtherVersion(own)),
                _ => _ = found.insert(name.clone(), Mismatch::Missing(dir.to_owned())),
            }
        }
    }
    // A program that only this worker has may hide the one that the terminal runs, further down the `PATH`.
    for dir in dirs.iter().filter(|dir| !is_system_directory(dir) && !is_shared(dir)) {
        for name in programs_in(dir) {
            let terminal_dir = match lists.iter().find(|list| list.programs().contains_key(&name)) {
                Some(list) => list.is_shared.then_some(list.path.as_path()),
                None => dirs.iter().map(PathBuf::as_path).find(|it| is_system_directory(it) && it.join(&name).exists()),
            };
            let own = dir.join(&name);
            if let Some(hidden) = terminal_dir
                && find_program(&name, search_path).as_ref() == Some(&own)
                && program_version(&hidden.join(&name)) != program_version(&own)
            {
                found.entry(name).or_insert(Mismatch::OtherVersion(own));
            }
        }
    }
    found
}

/// Writes the stubs into a new subdirectory of `dir`, and returns it.
fn write_stubs(dir: &Path, record: &Path, mismatches: &Mismatches, warns: bool) -> io::Result<PathBuf> {
    let word = |path: &Path| quoted(path.as_os_str().as_encoded_bytes());
    let write_script = |path: &Path, rest: &str| {
        write_program(path, &format!("#!/bin/sh\nprintf '%s\\n' \"${{0##*/}}\" >>{}\n{rest}\n", word(record)))
    };
    let complaint = |text: &str| format!("printf '%s: {text}\\n' \"${{0##*/}}\" >&2");
    let missing = complaint("this worker does not have the program that your terminal runs");
    let failing_stub = dir.join("missing");
    write_script(&failing_stub, &format!("{missing}\nexit 127"))?;
    let warning =
        if warns { complaint("warning: this worker runs another version than your terminal") } else { String::new() };
    let bin = dir.join("bin");
    fs::create_dir(&bin)?;
    // A shim, such as pyenv's, searches the `PATH` for its own name. On that second visit, the stubs leave the `PATH`.
    let break_loop = format!(
        r#"stubs={}:
case "$MUTIRAO_STUB:$PATH" in "$0":*"$stubs"*) PATH=${{PATH%%"$stubs"*}}${{PATH#*"$stubs"}} ;; esac
export MUTIRAO_STUB="$0""#,
        word(&bin)
    );
    for (name, mismatch) in mismatches {
        let created = match mismatch {
            Mismatch::Missing(_) => fs::hard_link(&failing_stub, bin.join(name)),
            Mismatch::StandIn(python) => link_as_venv(python, dir, name),
            Mismatch::OtherVersion(own) => {
                write_script(&bin.join(name), &format!("{warning}\n{break_loop}\nexec {} \"$@\"", word(own)))
            }
        };
        // On a disk that ignores case, one stub serves all spellings.
        created.or_else(|error| if error.kind() == io::ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })?;
    }
    Ok(bin)
}

/// Makes `dir/bin/name` start `python` in an empty virtual environment, which hides the worker's packages.
fn link_as_venv(python: &Path, dir: &Path, name: &str) -> io::Result<()> {
    let home = python.parent().unwrap_or(python).display();
    fs::write(dir.join("pyvenv.cfg"), format!("home = {home}\ninclude-system-site-packages = false\n"))?;
    #[cfg(unix)]
    return std::os::unix::fs::symlink(python, dir.join("bin").join(name));
    #[cfg(not(unix))]
    fs::hard_link(python, dir.join("bin").join(name))
}

/// Creates an executable file. It fails if the path exists.
fn write_program(path: &Path, text: &str) -> io::Result<()> {
    let mut options = fs::File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o700);
    options.write(true).create_new(true).open(path)?.write_all(text.as_bytes())
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_comparison_serves_no_other_run() {
        for run in ["1", "2", "1"] {
            let found = Mismatches::from([(run.to_owned(), Mismatch::Missing(PathBuf::new()))]);
            assert_eq!(RecentComparison::reuse_or(run.to_owned(), || Ok(found.clone())).unwrap(), found);
        }
    }

    #[test]
    fn only_a_started_program_that_differs_is_reported() {
        let place = tempfile::tempdir().unwrap();
        let install = |dir: &str, name: &str, text: &str| {
            let path = place.path().join(dir).join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            mutirao_os::remove_all(&path).unwrap();
            write_program(&path, &format!("echo {text}\n")).unwrap();
            (name.to_owned(), program_version(&path).unwrap())
        };
        let list = |dir: &str, programs: Vec<(String, u32)>| {
            let path = place.path().join(dir).display().to_string();
            ProgramDirectory { path, id: None, programs: BTreeMap::from_iter(programs) }
        };
        let lists = [
            list("private", vec![install("gone", "sort", "mine"), install("both", "moved", "equal")]),
            list("both", vec![install("both", "same", "equal"), install("both", "newer", "1")]),
        ];
        install("both", "newer", "2");
        install("both", "uniq", "shim >&2; PATH=$(echo $PATH | sed 's|:[^:]*/both||') exec uniq");
        install("late", "cat", "hidden");
        let path = format!("{}:{}:/bin:{}/late:/usr/bin:/bin", lists[0].path, lists[1].path, place.path().display());
        let mut variables = InheritedVariables([("PATH".to_owned(), path.into())].into());
        for (index, list) in lists.iter().enumerate() {
            variables.0.insert(format!("{PROGRAMS_PREFIX}{index}"), serde_json::to_string(list).unwrap().into());
        }
        let run = |line: &str| {
            let mut command = Command::new("/bin/sh");
            let stubs =
                ProgramStubs::install(&variables, None, command.args(["-c", line]), None, false).unwrap().unwrap();
            assert_eq!(Vec::from_iter(stubs.mismatches.keys()), ["newer", "sort", "uniq"]);
            let printed = String::from_utf8(command.output().unwrap().stdout).unwrap();
            (printed, stubs.started())
        };
        assert_eq!(run("same; moved; echo sort"), ("equal\nequal\nsort\n".to_owned(), StartedStubs::default()));
        let (printed, started) = run("name=sort; echo a | env $name | cat; newer");
        assert_eq!((&*printed, &started.other_versions[..]), ("2\n", &["newer".to_owned()][..]));
        assert_eq!(run("printf 'a\\na\\n' | uniq").0, "a\n");
        assert!(started.missing.unwrap().contains("private/sort"));
    }
}
