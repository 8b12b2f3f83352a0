//! Recognises what the path of `--software` is. It reads files, and runs no program.

use std::io;
use std::path::{Path, PathBuf};

use crate::choice::is_installed;
use crate::conda::environment_file::{EXPLICIT, lines, read_text};

const EXPECTED: &str = "expected a uv or pixi project, a requirements.txt, a script with inline metadata, an \
    environment.yml, or the directory of a venv or conda environment";

const WITHOUT_LOCK_FILE: &str =
    "the project has no lock file; run `uv lock`, or name the directory of its installed environment";
const POETRY: &str = "Poetry has no environment for the project, or is not on the PATH; run `poetry install`";

/// The files of other tools that describe software, each with what the user can do.
const OTHER_FILES: [(&str, &str); 6] = [
    ("poetry.lock", POETRY),
    ("pylock.toml", "pylock.toml is not read; install it in .venv with `uv venv && uv pip sync pylock.toml`"),
    ("pdm.lock", "PDM's files are not read; install them in .venv with `pdm install`"),
    ("Pipfile", "a Pipfile is not read; name the directory that `pipenv --venv` prints with --software"),
    ("renv.lock", "renv.lock is not read, so workers need R; to send R too, list it in an environment.yml"),
    ("setup.py", "setup.py is not read; install the project in .venv, or activate its environment"),
];

/// A description of software, with its absolute path.
#[derive(Debug, PartialEq)]
pub(crate) enum SoftwareSource {
    CondaFile(PathBuf),
    /// The directory of a venv or conda environment.
    Installed(PathBuf),
    /// The directory with the `pyproject.toml`. In a workspace, the lock file is further up.
    UvProject(PathBuf),
    /// The manifest.
    PixiProject(PathBuf),
    /// A Python script with inline metadata (PEP 723).
    Script(PathBuf),
    Requirements(PathBuf),
}

impl SoftwareSource {
    pub(crate) fn path(&self) -> &Path {
        use SoftwareSource::{CondaFile, Installed, PixiProject, Requirements, Script, UvProject};
        let (CondaFile(path) | Installed(path) | UvProject(path) | PixiProject(path) | Script(path)
        | Requirements(path)) = self;
        path
    }

    /// The source for `--conda`. Fails for the files of other tools, which the solver would not understand.
    pub(crate) fn conda_file(path: &Path) -> io::Result<SoftwareSource> {
        if path.is_dir() || path.extension().is_some_and(|end| end == "toml") || path.ends_with("pixi.lock") {
            return Err(io::Error::other("this is not a conda environment file; pass it to --software instead"));
        }
        Ok(SoftwareSource::CondaFile(path.to_owned()))
    }

    /// Fails if the path is missing, describes no software, or is a directory with several descriptions. A directory
    /// stands for its files, and not for the environments in it.
    pub(crate) fn at(path: &Path) -> io::Result<SoftwareSource> {
        if is_installed(path) {
            // A link such as `.venv` keeps its name, which jobs in the project use too.
            let path = std::path::absolute(path)?;
            return Ok(SoftwareSource::Installed(match path.parent().zip(path.file_name()) {
                Some((dir, name)) if !dir.ends_with(".pixi/envs") => dir.canonicalize()?.join(name),
                Some(_) => path,
                None => path.canonicalize()?,
            }));
        }
        if path.metadata()?.is_dir() {
            return SoftwareSource::in_directory(&path.canonicalize()?);
        }
        let path = std::path::absolute(path)?;
        let dir = path.parent().unwrap_or(&path);
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        match (&*name, name.rsplit('.').next()) {
            ("uv.lock", _) => Ok(SoftwareSource::UvProject(dir.to_owned())),
            ("pixi.toml" | "pixi.lock", _) => {
                pixi_project(dir).ok_or_else(|| io::Error::other("its manifest is missing"))
            }
            ("pyproject.toml", _) => SoftwareSource::locked_project(dir)?.ok_or_else(|| without_lock_file(dir)),
            (_, Some("yml" | "yaml")) => Ok(SoftwareSource::CondaFile(path)),
            (_, extension) => {
                let text = read_text(&path)?;
                if text.lines().any(|line| line == "# /// script") {
                    Ok(SoftwareSource::Script(path))
                } else if extension == Some("py") {
                    Err(io::Error::other("the script has no inline metadata; add it with `uv add --script`"))
                } else if lines(&text).any(is_conda_line) {
                    Ok(SoftwareSource::CondaFile(path))
                } else if matches!(extension, Some("txt" | "in" | "pip")) {
                    Ok(SoftwareSource::Requirements(path))
                } else {
                    let known = OTHER_FILES.iter().find(|(other, _)| name.split('.').next() == other.split('.').next());
                    Err(io::Error::other(known.map_or(EXPECTED, |(_, remedy)| remedy)))
                }
            }
        }
    }

    fn in_directory(dir: &Path) -> io::Result<SoftwareSource> {
        if let Some(project) = SoftwareSource::locked_project(dir)? {
            return Ok(project);
        }
        // An environment file usually includes the requirements file beside it.
        let files = ["environment.yml", "environment.yaml", "requirements.txt"].map(|name| dir.join(name));
        match files.iter().find(|file| file.exists()) {
            Some(file) => SoftwareSource::at(file),
            None if dir.join("pyproject.toml").exists() || unusable_description(dir).is_some() => {
                Err(without_lock_file(dir))
            }
            None => Err(io::Error::other(format!("the directory describes no software; {EXPECTED}"))),
        }
    }

    fn locked_project(dir: &Path) -> io::Result<Option<SoftwareSource>> {
        let uses_uv = dir.join("pyproject.toml").exists() && uv_workspace(dir).is_some();
        match pixi_project(dir) {
            Some(_) if dir.join("uv.lock").exists() => Err(io::Error::other(
                "the project uses both uv and pixi; name its uv.lock or its pixi.lock with --software",
            )),
            None if uses_uv => Ok(Some(SoftwareSource::UvProject(dir.to_owned()))),
            project => Ok(project),
        }
    }
}

/// Whether the directory is a project of uv, of pixi, or of both.
pub(crate) fn is_locked(dir: &Path) -> bool {
    !matches!(SoftwareSource::locked_project(dir), Ok(None))
}

/// The remedy, if the directory describes software in a way that cannot be installed. Settings of tools do not count.
pub(crate) fn unusable_description(dir: &Path) -> Option<&'static str> {
    if has_tool_table(dir, &["poetry"]) {
        return Some(POETRY);
    }
    let other = OTHER_FILES.iter().find(|(name, _)| dir.join(name).exists()).map(|(_, remedy)| *remedy);
    let has_only_settings = pyproject(dir).is_some_and(|table| table.keys().all(|key| key == "tool"));
    other.or((dir.join("pyproject.toml").exists() && !has_only_settings).then_some(WITHOUT_LOCK_FILE))
}

/// The manifest of the pixi project to which the environment at `prefix` belongs.
pub(crate) fn pixi_manifest_of(prefix: &Path) -> Option<PathBuf> {
    let environments = prefix.parent().filter(|dir| dir.ends_with(".pixi/envs"))?;
    Some(pixi_project(environments.ancestors().nth(2)?)?.path().to_owned())
}

/// The directory with the `uv.lock` that applies to a project.
pub(crate) fn uv_workspace(project: &Path) -> Option<&Path> {
    let is_workspace = |dir: &Path| dir == project || has_tool_table(dir, &["uv", "workspace"]);
    project.ancestors().find(|dir| dir.join("uv.lock").exists() && is_workspace(dir))
}

pub(crate) fn pixi_project(dir: &Path) -> Option<SoftwareSource> {
    let name =
        if has_tool_table(dir, &["pixi"]) && !dir.join("pixi.toml").exists() { "pyproject.toml" } else { "pixi.toml" };
    dir.join(name).exists().then(|| SoftwareSource::PixiProject(dir.join(name)))
}

fn pyproject(dir: &Path) -> Option<toml::Table> {
    read_text(&dir.join("pyproject.toml")).ok()?.parse().ok()
}

/// Whether the directory's `pyproject.toml` has these nested tables below `[tool]`.
fn has_tool_table(dir: &Path, keys: &[&str]) -> bool {
    pyproject(dir).is_some_and(|table| {
        table.get("tool").and_then(|tool| keys.iter().try_fold(tool, |it, key| it.get(key))).is_some()
    })
}

/// Whether a line is from `conda list`. pip has no requirement such as `numpy=2.0=py312_0`.
fn is_conda_line(line: &str) -> bool {
    let is_pin = |(name, rest): (&str, &str)| {
        name.starts_with(|first: char| first.is_alphanumeric() || first == '_')
            && name.chars().all(|letter| letter.is_alphanumeric() || "-_.".contains(letter))
            && !rest.starts_with('=')
    };
    line == EXPLICIT || line.split_once('=').is_some_and(is_pin)
}

fn without_lock_file(dir: &Path) -> io::Error {
    io::Error::other(unusable_description(dir).unwrap_or(WITHOUT_LOCK_FILE))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_path_is_recognised_by_its_files_and_doubt_is_an_error() {
        let pixi = "pyproject.toml=[tool.pixi.workspace]";
        let workspace = "pyproject.toml=[tool.uv.workspace] uv.lock= lib/pyproject.toml=";
        for (files, path, expected) in [
            ("pyproject.toml= uv.lock= requirements.txt=", ".", "UvProject"),
            (workspace, "lib", "UvProject"),
            ("pyproject.toml= uv.lock= lib/pyproject.toml=", "lib", "no lock file"),
            (pixi, "pyproject.toml", "PixiProject"),
            ("pixi.toml= pyproject.toml= uv.lock=", ".", "both uv and pixi"),
            ("pixi.toml= pyproject.toml= uv.lock=", "uv.lock", "UvProject"),
            ("pyproject.toml= .venv/pyvenv.cfg=", ".venv", "Installed"),
            ("environment.yml= requirements.txt=", ".", "CondaFile"),
            ("list.txt=numpy=2.0=py312_0", "list.txt", "CondaFile"),
            ("list.txt=numpy>=2\nsix==1\n--index-url=x", "list.txt", "Requirements"),
            ("train.py=", "train.py", "no inline metadata"),
            ("poetry.lock=", "poetry.lock", "poetry install"),
            ("pyproject.toml=[project] poetry.lock=", ".", "poetry install"),
            ("pylock.dev.toml=", "pylock.dev.toml", "uv pip sync"),
            ("notes.md=", "notes.md", "expected a uv"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            for (name, text) in files.split(' ').filter_map(|file| file.split_once('=')) {
                fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
                fs::write(dir.path().join(name), text).unwrap();
            }
            let found = format!("{:?}", SoftwareSource::at(&dir.path().join(path)));
            assert!(found.contains(expected), "{files}: {found}");
        }
    }
}
