//! Has the user's own package manager install a project, a script or a requirements file, with the user's configuration
//! and credentials. No lock file is interpreted or changed here, and neither is a project's `.venv`.
//!
//! An outdated lock file is an error that includes the tool's message.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::{env, fs, io};

use mutirao_os::fingerprints::find_program;
use mutirao_os::remove_all;
use mutirao_wire::batch::digest;

use crate::cache::BundleCache;
use crate::choice::{is_installed, is_same, redirected};
use crate::conda::environment_file::{package_name, read_text};
use crate::installed::{InstalledEnvironment, pins_in};
use crate::requirements::PipRequirements;
use crate::source::uv_workspace;
use crate::step::listed;
use crate::{SoftwareReporter, SoftwareRequest};

/// Prints the interpreter, whether it has pip, and its packages as `NAME==VERSION`.
const DESCRIBE_PYTHON: &str = "
import glob, importlib.util, os, sys
print(sys.executable)
print(bool(importlib.util.find_spec('pip')))
for entry in sys.path[1:]:
    for info in sorted(glob.glob(os.path.join(glob.escape(entry), '*-*.dist-info'))):
        print(os.path.basename(info)[:-10].replace('-', '==', 1))
";

/// The first release of uv that can compare an environment with its lock file.
const OLDEST_UV: &str = "0.6.10";

/// The packages that calls bring along anyway.
const SENT_WITH_CALLS: [&str; 3] = ["mutirao", "cloudpickle", "joblib"];

/// Locates one of the user's tools. An activated environment names its tool in a variable such as `PIXI_EXE`.
pub(crate) fn tool(name: &str) -> Option<PathBuf> {
    let named = env::var_os(format!("{}_EXE", name.to_uppercase())).map(PathBuf::from);
    named.filter(|path| path.is_file()).or_else(|| find_program(name, &env::var_os("PATH")?))
}

pub(crate) fn command_for(name: &str, dir: &Path) -> io::Result<Command> {
    let missing = format!("{name} is not on the PATH; install it, or name the directory of an installed environment");
    let mut command = Command::new(tool(name).ok_or_else(|| io::Error::other(missing))?);
    // Another active environment has no part in it.
    command.current_dir(dir).env_remove("VIRTUAL_ENV").env_remove("UV_FROZEN").env_remove("PIXI_FROZEN");
    Ok(command)
}

fn key_of(parts: &[&Path]) -> String {
    format!("{:016x}", digest(parts.iter().map(|part| part.as_os_str().as_encoded_bytes())))
}

/// The environment that `uv run` would use. If that must be created or updated first, a private one takes its place.
pub(crate) fn uv_project(
    dir: &Path,
    cache: &BundleCache,
    reporter: SoftwareReporter,
) -> io::Result<InstalledEnvironment> {
    let name = env::var_os("UV_PROJECT_ENVIRONMENT").unwrap_or(".venv".into());
    let own = redirected(uv_workspace(dir).unwrap_or(dir).join(name));
    let uv = |prefix: &Path, what: &str, arguments: &[&str]| {
        reporter.run(what, command_for("uv", dir)?.args(arguments).env("UV_PROJECT_ENVIRONMENT", prefix))
    };
    // `--inexact` accepts extras and other packages that the user has added, as `uv run` does.
    if own.exists() && uv(&own, "checking the environment", &["sync", "--locked", "--inexact", "--check"]).is_ok() {
        return InstalledEnvironment::at(&own);
    }
    if own.exists() && !uv(&own, "checking uv", &["sync", "--help"])?.contains("--check") {
        let mut environment = InstalledEnvironment::at(&own)?;
        let what = format!("jobs get {} as it is, which may not match uv.lock", own.display());
        environment.warnings.push(format!("{what}; checking that needs uv {OLDEST_UV} or later"));
        return Ok(environment);
    }
    let private = cache.private_environment(&key_of(&[dir]))?;
    uv(&own, "checking that uv.lock is up to date", &["lock", "--locked"])?;
    // `uv run` keeps the Python of an existing environment, if the project allows that version.
    let found = uv(&own, "finding the project's Python", &["python", "find"]).unwrap_or_default();
    let mut sync = vec!["sync", "--locked"];
    if Path::new(found.trim()).ancestors().nth(2).is_some_and(|it| is_same(it, &own))
        && env::var_os("UV_PYTHON").is_none()
    {
        sync.extend(["--python", found.trim()]);
    }
    uv(&private, "preparing the locked packages", &sync)?;
    let mut environment = InstalledEnvironment::at(&private)?;
    if own.exists() {
        let advice = "run `uv sync`, or name that directory to send it as it is";
        environment
            .warnings
            .push(format!("jobs get the packages of uv.lock, which differ from {}; {advice}", own.display()));
    }
    environment.origin = Some(own);
    Ok(environment)
}

/// The site-packages directories of a temporary environment of `uv run --with`, in the order of the search. Empty for any
/// other environment.
fn uv_layers(prefix: &Path) -> Vec<PathBuf> {
    let sites = InstalledEnvironment::at(prefix).map(|environment| environment.sites()).unwrap_or_default();
    if !sites.iter().any(|site| site.join("_uv_ephemeral_overlay.pth").exists()) {
        return Vec::new();
    }
    // That file is code, so only Python knows its paths.
    let search_path = "import json, sys; print(json.dumps(sys.path))";
    let printed = Command::new(prefix.join("bin/python")).args(["-I", "-c", search_path]).stdin(Stdio::null()).output();
    let last_line =
        |printed: Output| serde_json::from_slice(printed.stdout.trim_ascii().rsplit(|it| *it == b'\n').next()?).ok();
    let entries: Vec<PathBuf> = printed.ok().and_then(last_line).unwrap_or_default();
    entries
        .into_iter()
        .filter(|entry| entry.ends_with("site-packages"))
        .filter_map(|site| site.canonicalize().ok())
        .collect()
}

/// The environment to which `uv run --with` has added the one at `prefix`, or else `prefix` itself.
pub(crate) fn without_overlays(prefix: &Path) -> PathBuf {
    let layers = uv_layers(prefix);
    layers.iter().filter_map(|site| site.ancestors().nth(3)).rfind(|it| is_installed(it)).unwrap_or(prefix).to_owned()
}

/// The site-packages directories that the `active` environment searches before those of the one at `prefix`.
pub(crate) fn uv_overlays(active: &Path, prefix: &Path) -> Vec<PathBuf> {
    let mut sites = uv_layers(active);
    let own = sites.iter().position(|site| site.ancestors().any(|dir| is_same(dir, prefix)));
    sites.truncate(own.unwrap_or(0));
    sites.retain(|site| pins_in(site).next().is_some());
    sites
}

/// Whether a site-packages directory has more than what calls bring along anyway.
pub(crate) fn adds_packages(site: &Path) -> bool {
    pins_in(site).any(|pin| !SENT_WITH_CALLS.contains(&&*package_name(&pin)))
}

/// The environment that `uv run` would use for a script with inline metadata, with a `python` option.
pub(crate) fn script(
    file: &Path,
    python: Option<&String>,
    solve_again: bool,
    reporter: SoftwareReporter,
) -> io::Result<InstalledEnvironment> {
    let dir = file.parent().unwrap_or(file);
    let mut sync = command_for("uv", dir)?;
    sync.args(["sync", "--script"]).arg(file).args(python);
    if Path::new(&[file.as_os_str(), "lock".as_ref()].join(".".as_ref())).exists() {
        sync.arg("--locked");
    } else if solve_again {
        sync.arg("--upgrade");
    }
    reporter.run("preparing the script's packages", &mut sync)?;
    let python = reporter
        .run("finding the environment", command_for("uv", dir)?.args(["python", "find", "--script"]).arg(file))?;
    InstalledEnvironment::at(Path::new(python.trim()).ancestors().nth(2).unwrap_or(dir))
}

/// A private venv with a requirements file. It has the versions that the user's Python has, if they satisfy the file.
pub(crate) fn requirements(
    file: &Path,
    request: SoftwareRequest<'_>,
    cache: &BundleCache,
    reporter: SoftwareReporter,
) -> io::Result<InstalledEnvironment> {
    let dir = file.parent().unwrap_or(file);
    let wanted = PipRequirements::read(&read_text(file)?, dir)?;
    let mut describe = Command::new(request.interpreter.unwrap_or("python3".as_ref()));
    let described = reporter.run("listing your Python's packages", describe.args(["-c", DESCRIBE_PYTHON]))?;
    let mut lines = described.lines();
    let python = Path::new(lines.next().unwrap_or_default());
    let has_pip = lines.next() == Some("True");
    // Of two packages with one name, Python imports the first.
    let own = BTreeMap::from_iter(lines.rev().map(|pin| (package_name(pin), pin)));

    let mut sources = wanted.sources(&BTreeSet::new());
    // The modules of an editable package are sent as they are, so editing one needs no new installation.
    sources
        .retain(|path, _| !wanted.editable.iter().any(|dir| Path::new(path).starts_with(dir)) || is_build_file(path));
    let inputs = format!("{:016x}", digest([&wanted.text, &described, &serde_json::to_string(&sources)?]));
    let prefix = cache.private_environment(&key_of(&[file, python]))?;
    let record = prefix.with_file_name("inputs");
    let is_current =
        || fs::read_to_string(&record).is_ok_and(|known| known == inputs) && prefix.join("bin/python").exists();
    if request.solve_again || !is_current() {
        let _lock = cache.lock_for_build(reporter)?;
        if request.solve_again || !is_current() {
            remove_all(&record)?;
            let pins = Vec::from_iter(own.values().copied()).join("\n");
            install(file, &prefix, python, !has_pip && tool("uv").is_some(), &pins, reporter)?;
            fs::write(&record, &inputs)?;
        }
    }
    let mut environment = InstalledEnvironment::at(&prefix)?;
    environment.origin = None;
    let differs =
        |pin: &String| own.get(&package_name(pin)).is_some_and(|own| own.rsplit('=').next() != pin.rsplit('=').next());
    let others = BTreeSet::from_iter(environment.python_pins().filter(differs));
    if !others.is_empty() {
        environment.warnings.push(format!(
            "jobs get {}, but {} has other versions, so results may differ; install the file there too",
            listed(&others),
            python.display()
        ));
    }
    Ok(environment)
}

/// Whether a change of this file in an editable project may change what the build installs.
fn is_build_file(path: &str) -> bool {
    path.ends_with("setup.py") || !path.ends_with(".py") && crate::requirements::is_code(path)
}

/// Creates a venv, and installs a requirements file in it. It gives up the `pins` if they cannot be met.
fn install(
    file: &Path,
    prefix: &Path,
    python: &Path,
    with_uv: bool,
    pins: &str,
    reporter: SoftwareReporter,
) -> io::Result<()> {
    let dir = file.parent().unwrap_or(file);
    remove_all(prefix)?;
    let venv = ["-I", "-m", "venv", "--without-pip"];
    reporter.run("creating a venv", Command::new(python).args(venv).arg(prefix))?;
    let constraints = prefix.with_file_name("constraints.txt");
    let attempt = |pins: &str| {
        fs::write(&constraints, pins)?;
        let mut command = if with_uv { command_for("uv", dir)? } else { Command::new(python) };
        let start: &[&str] = if with_uv { &["pip", "install", "--python"] } else { &["-m", "pip", "--python"] };
        command.current_dir(dir).args(start).arg(prefix.join("bin/python"));
        if !with_uv {
            command.args(["install", "--no-input", "--no-compile", "--disable-pip-version-check"]).env("PIP_USER", "0");
        }
        for name in ["PYTHONPATH", "PIP_TARGET", "PIP_PREFIX", "PIP_ROOT"] {
            command.env_remove(name);
        }
        reporter.run("installing the requirements", command.arg("-r").arg(file).arg("-c").arg(&constraints)).map(drop)
    };
    attempt(pins).or_else(|error| if pins.is_empty() { Err(error) } else { attempt("") })
}
