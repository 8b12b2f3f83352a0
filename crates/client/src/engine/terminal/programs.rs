//! Describes the programs on the terminal's `PATH`, so that a worker can tell whether the same names run them there.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{env, fs};

use mutirao_os::fingerprints::{directory_id, find_program, is_system_directory, program_version, programs_in};
use mutirao_wire::terminal::{ENVIRONMENTS, InheritedVariables, OWN_PYTHON, PROGRAMS_PREFIX, ProgramDirectory};
use serde_json::json;

/// The maximum number of programs in one `ProgramDirectory`; longer lists are split. Each list is sent as an inherited
/// variable, and so stays below the 128 KiB that Linux allows a variable.
const MAX_PROGRAMS_PER_VARIABLE: usize = 400;

/// The internal variables for a terminal that has these `variables`.
pub(super) fn describe(variables: &InheritedVariables) -> InheritedVariables {
    let mut described = InheritedVariables::default();
    let Some(search_path) = variables.0.get("PATH") else { return described };
    for (index, dir) in programs_on(search_path).iter().enumerate() {
        described.0.insert(format!("{PROGRAMS_PREFIX}{index}"), json!(dir).to_string().into());
    }
    if !ENVIRONMENTS.iter().any(|(name, _)| variables.0.contains_key(*name))
        && let Some(version) = find_program("python3", search_path).and_then(|python| version_of(&python, variables))
    {
        described.0.insert(OWN_PYTHON.to_owned(), version.into());
    }
    described
}

/// The minor version of a Python outside any environment, such as `3.12`. Starting it would take longer than a short job.
fn version_of(python: &Path, variables: &InheritedVariables) -> Option<String> {
    let dir = python.parent()?;
    let prefix = dir.parent()?;
    if prefix.join("pyvenv.cfg").exists() {
        return None;
    }
    let version = if !dir.ends_with("shims") {
        python.canonicalize().ok()?.file_name()?.to_str()?.strip_prefix("python")?.to_owned()
    } else if let Some(chosen) = variables.0.get("PYENV_VERSION") {
        chosen.to_str()?.to_owned()
    } else {
        let cwd = env::current_dir().ok()?;
        let mut files = cwd.ancestors().map(|dir| dir.join(".python-version")).chain([prefix.join("version")]);
        files.find_map(|file| fs::read_to_string(file).ok())?
    };
    // The name of one of pyenv's environments, such as `3.12.1/envs/a`, is no version.
    let version = version.split([':', '\n']).next()?.trim();
    let minor = version.strip_prefix("3.")?.split('.').next()?;
    version.chars().all(|letter| letter.is_ascii_digit() || letter == '.').then(|| format!("3.{minor}"))
}

/// Lists the programs on `search_path` that are outside the system directories, with their versions. A worker uses this
/// to detect whether the same names would run different programs there.
fn programs_on(search_path: &OsStr) -> Vec<ProgramDirectory> {
    let mut found = Vec::new();
    let mut seen = HashSet::new();
    let mut system_dirs: Vec<PathBuf> = Vec::new();
    for dir in env::split_paths(search_path).filter(|dir| dir.is_absolute()) {
        if is_system_directory(&dir) {
            system_dirs.push(dir);
            continue;
        }
        let mut names = Vec::from_iter(programs_in(&dir));
        names.retain(|name| seen.insert(name.clone()) && !system_dirs.iter().any(|it| it.join(name).exists()));
        let programs =
            Vec::from_iter(names.into_iter().filter_map(|it| Some((it.clone(), program_version(&dir.join(it))?))));
        let entry = |part: &[(String, u32)]| ProgramDirectory {
            path: dir.to_string_lossy().into_owned(),
            id: directory_id(&dir),
            programs: part.iter().cloned().collect(),
        };
        found.extend(programs.chunks(MAX_PROGRAMS_PER_VARIABLE).map(entry));
    }
    found
}
