//! Finds the Pythons of this machine, once. Most are known by the name of their file, so that a worker starts quickly.

use std::env::consts::EXE_SUFFIX;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::LazyLock;
use std::time::Duration;
use std::{env, fs, thread};

use mutirao_process::confine::Confinement;
use mutirao_sorted::SortedSet;
use mutirao_wire::setup::PYTHON;
use mutirao_wire::software::{CIRCLES_PYTHON, GUESTS_PYTHON, RUNS_PYTHON};

/// The oldest minor version in which the package `mutirao` runs.
const OLDEST: u32 = 9;

/// How long a Python may take to tell its version.
const ANSWERS_WITHIN: Duration = Duration::from_secs(10);

/// A minor version, with `t` if it is free-threaded. That is a version of its own, because it needs other wheels.
type Minor = (u32, &'static str);

/// Each with its minor version, the preferred ones first.
static FOUND: LazyLock<Vec<(Minor, PathBuf)>> = LazyLock::new(|| {
    // A wheel puts this program beside the Python of its environment.
    let beside = env::current_exe().ok().and_then(|path| Some(path.parent()?.to_owned()));
    let path = env::var_os("PATH").unwrap_or_default();
    find(beside.into_iter().chain(env::split_paths(&path)).chain(["/usr/bin".into()]))
});

/// What a worker has because of them, such as `python3-11` and `python3-14t`.
pub fn names() -> Vec<String> {
    let versions = SortedSet::from_iter(FOUND.iter().map(|(minor, _)| *minor));
    versions.iter().map(|(number, kind)| format!("{PYTHON}{number}{kind}")).collect()
}

/// The names for the `python3` that own commands, guests and members of circles get, each on these terms.
pub(super) fn usual_names(
    own: Option<&Confinement>,
    guests: Option<&Confinement>,
    circles: Option<&Confinement>,
) -> Vec<String> {
    let path = env::var_os("PATH").unwrap_or_default();
    let first = |terms: Option<&Confinement>| {
        let dirs = env::split_paths(&path).chain(terms.map(|_| "/usr/bin".into()));
        let mut programs = dirs.map(|dir| usual_in(&dir));
        programs.find(|program| program.is_file() && terms.is_none_or(|terms| terms.lets_run(program)))
    };
    let name = |start: &str, program: PathBuf| {
        let (number, kind) = version_by_name(&program).or_else(|| Some(ask(&program)?.0))?;
        Some(format!("{start}{number}{kind}"))
    };
    let own = first(own);
    let guests = first(guests);
    let circles = first(circles).filter(|program| Some(program) != guests.as_ref());
    let guests = guests.filter(|program| Some(program) != own.as_ref());
    [(RUNS_PYTHON, own), (GUESTS_PYTHON, guests), (CIRCLES_PYTHON, circles)]
        .into_iter()
        .filter_map(|(start, program)| name(start, program?))
        .collect()
}

fn usual_in(dir: &Path) -> PathBuf {
    dir.join(if cfg!(windows) { format!("python{EXE_SUFFIX}") } else { "python3".to_owned() })
}

/// The Pythons of a `version` such as `3.11`. The one that a job has `named` comes first, if this machine has it.
pub(super) fn of_version(version: &str, named: &Path) -> Vec<PathBuf> {
    let Some(minor) = minor_of(&format!("python{version}")) else { return Vec::new() };
    let fits = named.is_absolute() && named.is_file() && version_by_name(named) == Some(minor);
    let own = FOUND.iter().filter(|(it, _)| *it == minor).map(|(_, path)| path.clone());
    fits.then(|| named.to_owned()).into_iter().chain(own).collect()
}

fn find(dirs: impl Iterator<Item = PathBuf>) -> Vec<(Minor, PathBuf)> {
    let mut found = Vec::new();
    let mut seen = SortedSet::new();
    let dirs = dirs.flat_map(|dir| behind_shims(&dir).unwrap_or_else(|| vec![dir]));
    for dir in dirs.filter(|dir| dir.is_absolute() && dir.canonicalize().is_ok_and(|real| seen.insert(real))) {
        let usual = usual_in(&dir);
        if usual.is_file() {
            found.extend(version_by_name(&usual).map(|minor| (minor, usual.clone())).or_else(|| ask(&usual)));
        }
        let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
        let numbered = entries.filter(|entry| entry.file_name().to_str().and_then(minor_of).is_some());
        found.extend(numbered.filter_map(|entry| Some((version_by_name(&entry.path())?, entry.path()))));
    }
    found.retain(|((number, _), _)| *number >= OLDEST);
    found
}

/// The directories with the real programs, if this one has the scripts of pyenv, asdf or mise. Those are slow to start.
fn behind_shims(dir: &Path) -> Option<Vec<PathBuf>> {
    let manager = dir.parent().filter(|_| dir.ends_with("shims") && cfg!(unix))?;
    let versions = ["versions", "installs/python"].into_iter().find_map(|all| fs::read_dir(manager.join(all)).ok())?;
    let dirs = SortedSet::from_iter(versions.flatten().map(|version| version.path().join("bin")));
    Some(dirs.into_iter().filter(|dir| version_by_name(&dir.join("python3")).is_some()).collect())
}

fn minor_of(name: &str) -> Option<Minor> {
    let minor = name.strip_prefix("python3.")?;
    let (number, kind) = minor.strip_suffix('t').map_or((minor, ""), |number| (number, "t"));
    Some((number.parse().ok()?, kind))
}

/// `None` for a script, because pyenv and its like have one for each version, also for those that are not selected.
fn version_by_name(path: &Path) -> Option<Minor> {
    let real = path.canonicalize().ok()?;
    let minor = minor_of(real.file_name()?.to_str()?)?;
    let mut start = [0; 2];
    File::open(&real).and_then(|mut file| file.read_exact(&mut start)).ok()?;
    // A free-threaded Python also installs itself under the name without `t`.
    let size = |path: &Path| path.metadata().ok().map(|file| file.len());
    let may_be_free_threaded = size(&real.with_file_name(format!("python3.{}t", minor.0))) == size(&real);
    match minor {
        _ if start == *b"#!" => None,
        (_, "") if may_be_free_threaded => Some(ask(&real)?.0),
        _ => Some(minor),
    }
}

/// Runs a Python, and returns its minor version and the program that it stands for.
fn ask(path: &Path) -> Option<(Minor, PathBuf)> {
    let code =
        "import sys; print(str(sys.version_info[1]) + 't' * ('free-threading' in sys.version)); print(sys.executable)";
    let text = output_of(path, &["-S", "-c", code])?;
    let mut lines = text.lines();
    Some((minor_of(&format!("python3.{}", lines.next()?))?, lines.next()?.into()))
}

/// Runs a program and returns its output. It gives up after [`ANSWERS_WITHIN`].
pub(super) fn output_of(program: &Path, arguments: &[&str]) -> Option<String> {
    let mut command = super::child_command(program);
    command.args(arguments);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let output = child.stdout.take()?;
    let (tell, told) = crossbeam_channel::bounded(1);
    let reading = thread::Builder::new().spawn(move || tell.send(io::read_to_string(output)).is_ok());
    let text = reading.ok().and_then(|_| told.recv_timeout(ANSWERS_WITHIN).ok()?.ok());
    // Both fail only if the process has been reaped.
    let _ = child.kill().and_then(|()| child.wait());
    text
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn programs_count_by_their_names_and_scripts_of_version_managers_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for (name, content) in [("python3.12", "ELF"), ("python3.8", "ELF"), ("python3.10", "#!/bin/sh")] {
            fs::write(path(name), content).unwrap();
        }
        fs::write(path("python3.12-config"), "ELF").unwrap();
        symlink("python3.12", path("python3")).unwrap();
        let twice = [dir.path().to_owned(), dir.path().to_owned()];
        assert_eq!(find(twice.into_iter()), [((12, ""), path("python3")), ((12, ""), path("python3.12"))]);
        assert_eq!(of_version("3.12", &path("python3")).first(), Some(&path("python3")));
        assert!(!of_version("3.13", &path("python3")).contains(&path("python3")));
        let free = path("python3.14t");
        fs::write(&free, "ELF").unwrap();
        assert!(of_version("3.14t", &free).contains(&free) && !of_version("3.14", &free).contains(&free));
    }

    #[test]
    fn the_pythons_of_a_version_manager_are_found_without_its_scripts() {
        let manager = tempfile::tempdir().unwrap();
        let real = manager.path().join("versions/3.12.1/bin");
        for dir in [&real, &manager.path().join("shims")] {
            fs::create_dir_all(dir).unwrap();
        }
        fs::write(real.join("python3.12"), "ELF").unwrap();
        symlink("python3.12", real.join("python3")).unwrap();
        assert_eq!(find([manager.path().join("shims")].into_iter()).first(), Some(&((12, ""), real.join("python3"))));
    }
}
