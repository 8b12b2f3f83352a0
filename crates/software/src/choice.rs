//! Chooses among the installed environments and the files of a directory or a project. It reads files, and runs no
//! program.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::path::{Path, PathBuf};

use mutirao_files::project::ENVIRONMENT_MARKERS;

use crate::conda::environment_file::{package_name, read_text};
use crate::installed::InstalledEnvironment;
use crate::requirements::PipRequirements;
use crate::source::{SoftwareSource, is_locked, unusable_description};

/// Where a project's own environment may be, in the order of preference.
const OWN_ENVIRONMENTS: [&str; 4] = [".venv", "venv", "env", ".pixi/envs/default"];

/// The beginnings of the names of packages that only build a project's documentation, or check its style.
const DOCUMENTATION_TOOLS: &str = "sphinx mkdocs mkdocstrings myst- furo pydata-sphinx pymdown- nbsphinx numpydoc \
    docutils recommonmark readthedocs- breathe jupyter-book pre-commit codespell yamllint";

pub(crate) fn is_installed(dir: &Path) -> bool {
    ENVIRONMENT_MARKERS.iter().any(|marker| dir.join(marker).exists())
}

/// The environment that a path stands for. A `.venv` may be a file that names it (PEP 832).
pub(crate) fn redirected(path: PathBuf) -> PathBuf {
    if !path.ends_with(".venv") || !path.is_file() {
        return path;
    }
    read_text(&path).map(|text| path.with_file_name("").join(text.lines().next().unwrap_or_default())).unwrap_or(path)
}

pub(crate) fn is_same(one: &Path, other: &Path) -> bool {
    one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

/// The venv or conda environment of the calling `interpreter`, or else the one that is active in the terminal. conda's
/// base does not count, because it is active whatever the user works on.
pub(crate) fn active_environment(interpreter: Option<&Path>) -> Option<PathBuf> {
    let own = interpreter.and_then(|python| python.ancestors().nth(2)).map(Path::to_owned);
    let activated = ["VIRTUAL_ENV", "CONDA_PREFIX"].into_iter().filter_map(env::var_os).map(PathBuf::from);
    let is_base = |prefix: &Path| {
        let is_named_base = env::var("CONDA_DEFAULT_ENV").is_ok_and(|name| name == "base")
            && env::var_os("CONDA_PREFIX").is_some_and(|base| is_same(prefix, base.as_ref()));
        is_named_base || prefix.join("condabin").exists() && prefix.join("pkgs").exists()
    };
    own.into_iter().chain(activated).find(|prefix| prefix.is_absolute() && is_installed(prefix) && !is_base(prefix))
}

/// The installed environment in which the user works on `dir`, if there is one.
pub(crate) fn installed_for(dir: &Path, active: Option<&Path>) -> Option<PathBuf> {
    let mut own = OWN_ENVIRONMENTS.iter().map(|name| redirected(dir.join(name))).filter(|prefix| is_installed(prefix));
    let Some(active) = active else { return own.next() };
    if let Some(prefix) = own.clone().find(|prefix| is_same(prefix, active)) {
        return Some(prefix);
    }
    let belongs = match SoftwareSource::at(dir) {
        Ok(SoftwareSource::CondaFile(file)) if names(&file, active) => return Some(active.to_owned()),
        Ok(SoftwareSource::Requirements(file)) => unmet(&file, active).is_some_and(|unmet| unmet.is_empty()),
        Ok(_) => false,
        // Poetry and Pipenv keep their environments elsewhere.
        Err(_) => unusable_description(dir).is_some(),
    };
    own.next().or_else(|| belongs.then(|| active.to_owned()))
}

/// The value after a key such as `name:` in an environment file.
pub(crate) fn value_in(file: &Path, key: &str) -> Option<String> {
    let text = read_text(file).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(key))?.split(" #").next()?;
    Some(value.trim().trim_matches(['"', '\'']).to_owned())
}

/// Whether the `name:` or `prefix:` of an environment file is that of this environment.
fn names(file: &Path, prefix: &Path) -> bool {
    value_in(file, "name:").is_some_and(|name| prefix.file_name() == Some(name.as_ref()))
        || value_in(file, "prefix:").is_some_and(|named| is_same(&file.with_file_name("").join(named), prefix))
}

/// The lines of a requirements file that name a package unconditionally.
fn named_requirements(file: &Path) -> Option<Vec<String>> {
    let mut lines = PipRequirements::read(&read_text(file).ok()?, file.parent()?).ok()?.wanted;
    let is_location = |line: &str| line.starts_with('.') || line.split('@').next().is_some_and(|it| it.contains('/'));
    lines.retain(|line| !line.contains(';') && !is_location(line));
    Some(lines)
}

/// The packages of a requirements file that an environment lacks, or has in another version than the pinned one. `None`
/// if either cannot be read.
pub(crate) fn unmet(file: &Path, prefix: &Path) -> Option<BTreeSet<String>> {
    let version_in =
        |line: &str| Some(line.split_once("==")?.1.split([' ', '+', ',']).find(|it| !it.is_empty())?.to_owned());
    let pins = InstalledEnvironment::at(prefix).ok()?.python_pins();
    let present = BTreeMap::from_iter(pins.map(|pin| (package_name(&pin), version_in(&pin).unwrap_or_default())));
    let is_met = |line: &String| {
        let Some(own) = present.get(&package_name(line)) else { return false };
        version_in(line).is_none_or(|wanted| match wanted.strip_suffix('*') {
            Some(start) => own.starts_with(start),
            None => own.trim_end_matches(".0") == wanted.trim_end_matches(".0"),
        })
    };
    Some(named_requirements(file)?.iter().filter(|line| !is_met(line)).map(|line| package_name(line)).collect())
}

fn is_for_documentation(file: &Path) -> bool {
    let is_tool = |line: &String| DOCUMENTATION_TOOLS.split(' ').any(|tool| package_name(line).starts_with(tool));
    let lines = named_requirements(file).unwrap_or_default();
    let is_in_docs = file.parent().is_some_and(|dir| dir.ends_with("docs") || dir.ends_with("doc"));
    !lines.is_empty() && lines.iter().all(is_tool) || is_in_docs && lines.iter().any(is_tool)
}

/// Implements [`crate::of_project`].
pub(crate) fn of_project(root: &Path, start: &Path, active: Option<&Path>) -> Option<PathBuf> {
    let has_software = |dir: &&Path| match SoftwareSource::at(dir) {
        _ if is_locked(dir) || installed_for(dir, None).is_some() => true,
        Ok(SoftwareSource::Requirements(file)) => !is_for_documentation(&file),
        source => source.is_ok(),
    };
    let mut above = start.ancestors().take_while(|dir| dir.starts_with(root));
    above.find(has_software).or(active).map(Path::to_owned)
}

/// Implements [`crate::why_project_has_none`].
pub(crate) fn why_none(root: &Path, start: &Path) -> Option<String> {
    let reason = |dir: &Path| {
        let file = dir.join("requirements.txt");
        if file.exists() {
            return Some(format!("{} seems to be for the documentation; name it with --software", file.display()));
        }
        unusable_description(dir).map(str::to_owned)
    };
    start.ancestors().take_while(|dir| dir.starts_with(root)).find_map(reason)
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;

    use super::*;

    /// A directory with the project `p`, and with the environment `fit` beside it, which has six 1.16.0.
    fn directory(files: &str) -> tempfile::TempDir {
        let top = tempfile::tempdir().unwrap();
        let others = "sub/a= ../fit/pyvenv.cfg= ../fit/lib/python3.11/site-packages/six-1.16.0.dist-info/RECORD=";
        for (name, text) in others.split(' ').chain(files.split(' ')).filter_map(|file| file.split_once('=')) {
            let path = top.path().join("p").join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        top
    }

    fn name_in(top: &Path, path: Option<PathBuf>) -> String {
        path.map(|path| path.strip_prefix(top).unwrap().display().to_string()).unwrap_or_default()
    }

    #[test]
    fn the_environment_in_which_the_user_works_precedes_the_files() {
        for (files, active, expected) in [
            ("requirements.txt=six .venv/pyvenv.cfg=", "", "p/.venv"),
            ("requirements.txt=six .venv/pyvenv.cfg=", "fit", "p/.venv"),
            (".venv/pyvenv.cfg= env/conda-meta/history=", "p/env", "p/env"),
            ("requirements.txt=six env/settings=", "", ""),
            ("requirements.txt=Six==1.16\n-e\t.\nwinreg;os_name=='nt'", "fit", "fit"),
            ("requirements.txt=six==1.15.0", "fit", ""),
            ("requirements.txt=six\nnumpy", "fit", ""),
            ("environment.yml=name:\t'fit' .venv/pyvenv.cfg=", "fit", "fit"),
            ("environment.yml=prefix:\t../fit", "fit", "fit"),
            ("environment.yml=name:\tother", "fit", ""),
            (".venv=../fit\r\n", "", "p/../fit"),
            ("poetry.lock=", "fit", "fit"),
            ("", "fit", ""),
        ] {
            let top = directory(files);
            let active = (!active.is_empty()).then(|| top.path().join(active));
            let found = installed_for(&top.path().join("p"), active.as_deref());
            assert_eq!(name_in(top.path(), found), expected, "{files}");
        }
    }

    #[test]
    fn a_project_gets_the_nearest_software_or_a_remedy() {
        for (files, expected, warning) in [
            ("venv/pyvenv.cfg= sub/pyproject.toml=[project]", "p", ""),
            ("venv/pyvenv.cfg= sub/requirements.txt=six", "p/sub", ""),
            ("pyproject.toml= uv.lock= pixi.toml=", "p", ""),
            ("../requirements.txt=six", "", ""),
            ("pyproject.toml=[tool.ruff]", "", ""),
            ("requirements.txt=mkdocs-material\nsphinx>=7", "", "documentation"),
            ("pyproject.toml=[project]", "", "uv lock"),
            ("pyproject.toml=[tool.poetry]", "", "poetry install"),
            ("pylock.toml=", "", "uv pip sync"),
            ("renv.lock=", "", "environment.yml"),
        ] {
            let dir = directory(files);
            let top = dir.path();
            let root = &top.join("p");
            let start = &root.join("sub");
            assert_eq!(name_in(top, of_project(root, start, None)), expected, "{files}");
            if expected.is_empty() {
                let why = why_none(root, start).unwrap_or_default();
                assert!(why.contains(warning) && why.is_empty() == warning.is_empty(), "{files}: {why}");
                assert_eq!(name_in(top, of_project(root, start, Some(&top.join("fit")))), "fit");
            }
        }
    }
}
