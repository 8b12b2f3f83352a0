//! Discovers this machine's Python interpreters, once. Most versions are inferred from file names, so that a worker
//! starts quickly.

use std::collections::BTreeSet;
use std::env::consts::EXE_SUFFIX;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::LazyLock;
use std::time::Duration;
use std::{env, fs, thread};

use mutirao_process::sandbox::SandboxPolicy;
use mutirao_wire::setup::PYTHON_PREFIX;

/// The oldest Python 3 minor version that the `mutirao` package supports.
const OLDEST_MINOR: u32 = 9;

/// The timeout for querying an interpreter's version.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// A Python minor version, with the suffix `t` if it is free-threaded. Free-threaded builds count separately because
/// they need different wheels.
type PythonMinor = (u32, &'static str);

/// The interpreters on this machine with their minor versions, in order of preference.
static INTERPRETERS: LazyLock<Vec<(PythonMinor, PathBuf)>> = LazyLock::new(|| {
    // Search this executable's directory too: a Python wheel installs it next to the environment's interpreter.
    let exe_dir = env::current_exe().ok().and_then(|path| Some(path.parent()?.to_owned()));
    let path = env::var_os("PATH").unwrap_or_default();
    find(
        exe_dir
            .into_iter()
            .chain(env::split_paths(&path))
            .chain(["/usr/bin".into()])
            .chain(managed_dirs(&|name| env::var_os(name))),
    )
});

/// The `bin` directories of the Pythons that uv, pixi and pyenv have installed, which are usually not on the `PATH`.
fn managed_dirs(variable: &dyn Fn(&str) -> Option<OsString>) -> Vec<PathBuf> {
    let path = |name: &str| variable(name).map(PathBuf::from);
    let in_home = |below: &str| Some(path("HOME")?.join(below));
    let data = path("XDG_DATA_HOME").or_else(|| in_home(".local/share"));
    let parents = [
        path("UV_PYTHON_INSTALL_DIR").or(data.map(|data| data.join("uv/python"))),
        path("PIXI_HOME").or_else(|| in_home(".pixi")).map(|pixi| pixi.join("envs")),
        path("PYENV_ROOT").or_else(|| in_home(".pyenv")).map(|pyenv| pyenv.join("versions")),
    ];
    parents.iter().flatten().flat_map(|parent| installations_in(parent)).collect()
}

/// The `bin` directories of the installations in `parent` whose `python3` is an interpreter, not a script.
fn installations_in(parent: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let dirs = BTreeSet::from_iter(entries.map(|installation| installation.path().join("bin")));
    dirs.into_iter().filter(|dir| version_by_name(&dir.join("python3")).is_some()).collect()
}

/// The named resources that a worker advertises, such as `python3-11` and `python3-14t`.
pub fn names() -> Vec<String> {
    let versions = BTreeSet::from_iter(INTERPRETERS.iter().map(|(minor, _)| *minor));
    versions.iter().map(|(number, kind)| format!("{PYTHON_PREFIX}{number}{kind}")).collect()
}

/// The version of the default `python3`, such as `3.11`, for local commands, for guests and for jobs from the circle. These
/// can differ, because each has its own sandbox policy. One is `None` if it is the same program as the one before.
pub(super) fn default_versions(
    own: Option<&SandboxPolicy>,
    guests: Option<&SandboxPolicy>,
    circles: Option<&SandboxPolicy>,
) -> [Option<String>; 3] {
    let path = env::var_os("PATH").unwrap_or_default();
    let first = |policy: Option<&SandboxPolicy>| {
        let dirs = env::split_paths(&path).chain(policy.map(|_| "/usr/bin".into()));
        let mut programs = dirs.map(|dir| default_python_in(&dir));
        programs.find(|program| program.is_file() && policy.is_none_or(|policy| policy.allows_run(program)))
    };
    let version = |program: PathBuf| {
        let (number, kind) = version_by_name(&program).or_else(|| Some(probe(&program)?.0))?;
        Some(format!("3.{number}{kind}"))
    };
    let own = first(own);
    let guests = first(guests);
    let circles = first(circles).filter(|program| Some(program) != guests.as_ref());
    let guests = guests.filter(|program| Some(program) != own.as_ref());
    [own, guests, circles].map(|program| program.and_then(version))
}

fn default_python_in(dir: &Path) -> PathBuf {
    dir.join(if cfg!(windows) { format!("python{EXE_SUFFIX}") } else { "python3".to_owned() })
}

/// The interpreters for a `version` such as `3.11`. The path `named` by the job comes first, if this machine has it.
pub(super) fn interpreters_for(version: &str, named: &Path) -> Vec<PathBuf> {
    let Some(minor) = parse_minor(&format!("python{version}")) else { return Vec::new() };
    let fits = named.is_absolute() && named.is_file() && version_by_name(named) == Some(minor);
    let own = INTERPRETERS.iter().filter(|(it, _)| *it == minor).map(|(_, path)| path.clone());
    fits.then(|| named.to_owned()).into_iter().chain(own).collect()
}

fn find(dirs: impl Iterator<Item = PathBuf>) -> Vec<(PythonMinor, PathBuf)> {
    let mut found = Vec::new();
    let mut seen = BTreeSet::new();
    let dirs = dirs.flat_map(|dir| resolve_shims(&dir).unwrap_or_else(|| vec![dir]));
    for dir in dirs.filter(|dir| dir.is_absolute() && dir.canonicalize().is_ok_and(|real| seen.insert(real))) {
        let default = default_python_in(&dir);
        if default.is_file() {
            found.extend(version_by_name(&default).map(|minor| (minor, default.clone())).or_else(|| probe(&default)));
        }
        let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
        let numbered = entries.filter(|entry| entry.file_name().to_str().and_then(parse_minor).is_some());
        found.extend(numbered.filter_map(|entry| Some((version_by_name(&entry.path())?, entry.path()))));
    }
    found.retain(|((number, _), _)| *number >= OLDEST_MINOR);
    found
}

/// If `dir` holds the shims of pyenv, asdf or mise, returns the directories of the real interpreters. Shims are slow to
/// start.
fn resolve_shims(dir: &Path) -> Option<Vec<PathBuf>> {
    let manager = dir.parent().filter(|_| dir.ends_with("shims") && cfg!(unix))?;
    let parent = ["versions", "installs/python"].map(|all| manager.join(all)).into_iter().find(|it| it.is_dir())?;
    Some(installations_in(&parent))
}

fn parse_minor(name: &str) -> Option<PythonMinor> {
    let minor = name.strip_prefix("python3.")?;
    let (number, kind) = minor.strip_suffix('t').map_or((minor, ""), |number| (number, "t"));
    Some((number.parse().ok()?, kind))
}

/// Infers an interpreter's version from its file name. `None` for a script, because tools such as pyenv have a shim for
/// every version, even unselected ones.
fn version_by_name(path: &Path) -> Option<PythonMinor> {
    let real = path.canonicalize().ok()?;
    let minor = parse_minor(real.file_name()?.to_str()?)?;
    let mut start = [0; 2];
    File::open(&real).and_then(|mut file| file.read_exact(&mut start)).ok()?;
    // A free-threaded `python3.Nt` is also installed as `python3.N`. If both files have the same size, run the
    // interpreter to find out which kind it is.
    let size = |path: &Path| path.metadata().ok().map(|file| file.len());
    let may_be_free_threaded = size(&real.with_file_name(format!("python3.{}t", minor.0))) == size(&real);
    match minor {
        _ if start == *b"#!" => None,
        (_, "") if may_be_free_threaded => Some(probe(&real)?.0),
        _ => Some(minor),
    }
}

/// Runs an interpreter, and returns its minor version and `sys.executable`.
fn probe(path: &Path) -> Option<(PythonMinor, PathBuf)> {
    let code =
        "import sys; print(str(sys.version_info[1]) + 't' * ('free-threading' in sys.version)); print(sys.executable)";
    let text = output_of(path, &["-S", "-c", code])?;
    let mut lines = text.lines();
    Some((parse_minor(&format!("python3.{}", lines.next()?))?, lines.next()?.into()))
}

/// Runs a program and returns its output. It gives up after [`PROBE_TIMEOUT`].
pub(super) fn output_of(program: &Path, arguments: &[&str]) -> Option<String> {
    let mut command = super::child_command(program);
    command.args(arguments);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let output = child.stdout.take()?;
    let (sender, receiver) = crossbeam_channel::bounded(1);
    let reading = thread::Builder::new().spawn(move || sender.send(io::read_to_string(output)).is_ok());
    let text = reading.ok().and_then(|_| receiver.recv_timeout(PROBE_TIMEOUT).ok()?.ok());
    // Both calls fail only if the process has already been reaped.
    let _ = child.kill().and_then(|()| child.wait());
    text
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn interpreters_are_found_by_name_and_shims_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for (name, content) in [("python3.12", "ELF"), ("python3.8", "ELF"), ("python3.10", "#!/bin/sh")] {
            fs::write(path(name), content).unwrap();
        }
        fs::write(path("python3.12-config"), "ELF").unwrap();
        symlink("python3.12", path("python3")).unwrap();
        let twice = [dir.path().to_owned(), dir.path().to_owned()];
        assert_eq!(find(twice.into_iter()), [((12, ""), path("python3")), ((12, ""), path("python3.12"))]);
        assert_eq!(interpreters_for("3.12", &path("python3")).first(), Some(&path("python3")));
        assert!(!interpreters_for("3.13", &path("python3")).contains(&path("python3")));
        let free = path("python3.14t");
        fs::write(&free, "ELF").unwrap();
        assert!(interpreters_for("3.14t", &free).contains(&free) && !interpreters_for("3.14", &free).contains(&free));
    }

    #[test]
    fn the_pythons_of_uv_pixi_and_pyenv_are_found_off_the_path() {
        let home = tempfile::tempdir().unwrap();
        for (dir, minor) in
            [(".local/share/uv/python/cpython-3.13", 13), ("moved/envs/a", 12), (".pyenv/versions/b", 10)]
        {
            let bin = home.path().join(dir).join("bin");
            fs::create_dir_all(&bin).unwrap();
            fs::write(bin.join(format!("python3.{minor}")), "ELF").unwrap();
            symlink(format!("python3.{minor}"), bin.join("python3")).unwrap();
        }
        let variable = |name: &str| match name {
            "HOME" => Some(home.path().into()),
            "PIXI_HOME" => Some(home.path().join("moved").into()),
            _ => None,
        };
        let minors = BTreeSet::from_iter(find(managed_dirs(&variable).into_iter()).iter().map(|((it, _), _)| *it));
        assert_eq!(Vec::from_iter(minors), [10, 12, 13]);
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
