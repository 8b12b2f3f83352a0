//! Recognises what the path of `--software` is. It reads files, and runs no program.

use std::io;
use std::path::{Path, PathBuf};

use mutirao_files::project::ENVIRONMENT_MARKERS;

use crate::conda::environment_file::{EXPLICIT, lines, read_text};

const EXPECTED: &str = "expected a uv or pixi project, a requirements.txt, a script with inline metadata, an \
    environment.yml, or the directory of a venv or conda environment";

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
    /// The source for `--conda`. Fails for the files of other tools, which the solver would not understand.
    pub(crate) fn conda_file(path: &Path) -> io::Result<SoftwareSource> {
        if path.is_dir() || path.extension().is_some_and(|end| end == "toml") || path.ends_with("pixi.lock") {
            return Err(io::Error::other("this is not a conda environment file; pass it to --software instead"));
        }
        Ok(SoftwareSource::CondaFile(path.to_owned()))
    }

    /// Fails if the path is missing, describes no software, or is a directory with several descriptions.
    pub(crate) fn at(path: &Path) -> io::Result<SoftwareSource> {
        let is_dir = path.metadata()?.is_dir();
        let path = if is_dir { path.canonicalize()? } else { std::path::absolute(path)? };
        if is_dir {
            return SoftwareSource::in_directory(&path);
        }
        let dir = path.parent().unwrap_or(&path);
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        match (&*name, name.rsplit('.').next()) {
            ("uv.lock", _) => Ok(SoftwareSource::UvProject(dir.to_owned())),
            ("pixi.toml" | "pixi.lock", _) => {
                pixi_project(dir).ok_or_else(|| io::Error::other("its manifest is missing"))
            }
            ("pyproject.toml", _) => SoftwareSource::locked_project(dir)?.ok_or_else(without_lock_file),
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
                    Err(io::Error::other(EXPECTED))
                }
            }
        }
    }

    fn in_directory(dir: &Path) -> io::Result<SoftwareSource> {
        if ENVIRONMENT_MARKERS.iter().any(|marker| dir.join(marker).exists()) {
            return Ok(SoftwareSource::Installed(dir.to_owned()));
        }
        if let Some(project) = SoftwareSource::locked_project(dir)? {
            return Ok(project);
        }
        // An environment file usually includes the requirements file beside it.
        let files = ["environment.yml", "environment.yaml", "requirements.txt"].map(|name| dir.join(name));
        match files.iter().find(|file| file.exists()) {
            Some(file) => SoftwareSource::at(file),
            None if dir.join(".venv/pyvenv.cfg").exists() => Ok(SoftwareSource::Installed(dir.join(".venv"))),
            None if dir.join("pyproject.toml").exists() => Err(without_lock_file()),
            None => Err(io::Error::other(format!("the directory describes no software; {EXPECTED}"))),
        }
    }

    fn locked_project(dir: &Path) -> io::Result<Option<SoftwareSource>> {
        let uses_uv = dir.join("pyproject.toml").exists() && uv_workspace(dir).is_some();
        match pixi_project(dir) {
            Some(_) if dir.join("uv.lock").exists() => {
                Err(io::Error::other("the project uses both uv and pixi; name its uv.lock or its pixi.lock"))
            }
            None if uses_uv => Ok(Some(SoftwareSource::UvProject(dir.to_owned()))),
            project => Ok(project),
        }
    }
}

/// The directory with the `uv.lock` that applies to a project.
pub(crate) fn uv_workspace(project: &Path) -> Option<&Path> {
    let is_workspace = |dir: &Path| dir == project || has_tool_table(dir, &["uv", "workspace"]);
    project.ancestors().find(|dir| dir.join("uv.lock").exists() && is_workspace(dir))
}

fn pixi_project(dir: &Path) -> Option<SoftwareSource> {
    let name =
        if has_tool_table(dir, &["pixi"]) && !dir.join("pixi.toml").exists() { "pyproject.toml" } else { "pixi.toml" };
    dir.join(name).exists().then(|| SoftwareSource::PixiProject(dir.join(name)))
}

/// Whether the directory's `pyproject.toml` has these nested tables below `[tool]`.
fn has_tool_table(dir: &Path, keys: &[&str]) -> bool {
    let table = read_text(&dir.join("pyproject.toml")).ok().and_then(|text| text.parse::<toml::Table>().ok());
    table.is_some_and(|table| {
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

fn without_lock_file() -> io::Error {
    io::Error::other("the project has no lock file; run `uv lock`, or name the directory of its installed environment")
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
            ("pyproject.toml= .venv/pyvenv.cfg=", ".", "Installed"),
            ("environment.yml= requirements.txt=", ".", "CondaFile"),
            ("list.txt=numpy=2.0=py312_0", "list.txt", "CondaFile"),
            ("list.txt=numpy>=2\nsix==1\n--index-url=x", "list.txt", "Requirements"),
            ("train.py=", "train.py", "no inline metadata"),
            ("poetry.lock=", "poetry.lock", "expected a uv"),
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
