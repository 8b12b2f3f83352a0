//! The user's project, for `--project` and Python's `project=True`: where its root is, which of its files are sent, and
//! what a job needs to run in it.
//!
//! A *typed* path is relative to the directory in which the user works, which is the root or lies below it.
//!
//! A command with `--project` changes to the root and translates the typed paths, so that the merge, the trash and
//! their records need no second notion of a directory. The price is that messages give paths from the root.

use std::path::{Component, Path, PathBuf};
use std::{env, fs, io};

use mutirao_files::listing::{escape, unescape};
use mutirao_files::project::nearest_root;
use mutirao_files::{TreeNode, TreePath};
use mutirao_wire::project::ProjectSpec;

use crate::files::inputs::InputFiles;
pub use crate::own_path::{own_path_is_offered, workers_by_own_path};
use crate::user_files::canonical_parent;

/// The files in which a path may be more than a record of the past. Larger ones are taken to be data.
const CODE_EXTENSIONS: &str = "py r jl m sh bash zsh pl rb js lua do sas smk nf mk toml yaml yml json ini cfg conf env";
const MAX_CODE_BYTES: u64 = 256 << 10;

/// Why a directory cannot be a project. Nothing was sent.
#[derive(Debug, thiserror::Error)]
pub enum ProjectError {
    #[error(
        "{0:?} is too broad to be a project; change to your project's directory, or create `.git` or `pyproject.toml` there"
    )]
    TooBroad(PathBuf),
    #[error("the current directory is outside the project {0:?}; change to that directory, or to one below it")]
    Outside(PathBuf),
    #[error("the path {0:?} is not valid UTF-8; rename the directory")]
    NotText(PathBuf),
    #[error("{0:?}: {1}")]
    Unreadable(PathBuf, io::Error),
}

/// A project, and the directory in it where the user works.
#[derive(Clone, Debug, PartialEq)]
pub struct Project {
    /// The canonical path of the root.
    pub root: PathBuf,
    /// The user's directory. Empty for the root.
    pub dir: TreePath,
}

impl Project {
    /// The project around `start`, or the one whose root is `named`, relative to `start`. The root is the nearest
    /// directory with `.git`, else with `pyproject.toml` or `pixi.toml`, else `start`.
    pub fn find(start: &Path, named: Option<&Path>) -> Result<Project, ProjectError> {
        let resolve = |path: &Path| {
            let real = fs::canonicalize(path)?;
            if real.is_dir() { Ok(real) } else { Err(io::ErrorKind::NotADirectory.into()) }
        };
        let resolve = |path: &Path| resolve(path).map_err(|error| ProjectError::Unreadable(path.to_owned(), error));
        let start = resolve(start)?;
        let root = match named {
            Some(named) => resolve(&start.join(named))?,
            None => nearest_root(&start, &["pyproject.toml", "pixi.toml"]).unwrap_or(&start).to_owned(),
        };
        let home = env::home_dir().and_then(|home| resolve(&home).ok());
        if root.parent().is_none() || home.is_some_and(|home| home.starts_with(&root)) {
            return Err(ProjectError::TooBroad(root));
        }
        if root.to_str().is_none() {
            return Err(ProjectError::NotText(root));
        }
        let dir = start.strip_prefix(&root).ok().and_then(TreePath::from_path);
        Ok(Project { dir: dir.ok_or_else(|| ProjectError::Outside(root.clone()))?, root })
    }

    /// The project of a job, as it was when the job was submitted.
    pub fn of_job(spec: &ProjectSpec) -> Project {
        Project { root: PathBuf::from(&spec.root), dir: unescape(&spec.dir).unwrap_or_default() }
    }

    /// The absolute path of the user's directory.
    pub fn directory(&self) -> PathBuf {
        self.dir.to_path().map_or_else(|_| self.root.clone(), |dir| self.root.iter().chain(&dir).collect())
    }

    /// The name that a typed path has in a job's directory, without looking at the disk. `None` if it is outside the
    /// project.
    pub fn name_of(&self, typed: &Path) -> Option<TreePath> {
        let (start, rest) = match typed.strip_prefix(&self.root) {
            Ok(rest) => (TreePath::default(), rest),
            Err(_) => (self.dir.clone(), typed),
        };
        rest.components().try_fold(start, |name, part| match part {
            Component::CurDir => Some(name),
            Component::ParentDir => (!name.is_empty()).then(|| name.parent()),
            Component::Normal(part) => Some(name.child(part)),
            _ => None,
        })
    }

    /// A typed path as it must be written in the root. One that is outside the project becomes absolute.
    pub fn at_root(&self, typed: &Path) -> PathBuf {
        // An absolute path may reach the project through a symlink.
        let resolved = || self.name_of(&canonical_parent(&self.directory().join(typed)));
        match self.name_of(typed).or_else(resolved).and_then(|name| name.to_path().ok()) {
            Some(path) if path.as_os_str().is_empty() => PathBuf::from("."),
            Some(path) => path,
            None => self.directory().join(typed),
        }
    }

    /// The member of a command's `PARAMS`. `environment` is the local directory that the job's software reproduces.
    pub fn spec(&self, environment: Option<&Path>, needs_own_path: bool) -> ProjectSpec {
        let environment = environment.and_then(|path| self.name_of(path)).filter(|name| !name.is_empty());
        ProjectSpec {
            root: self.root.to_string_lossy().into_owned(),
            dir: escape(&self.dir),
            environment: environment.as_ref().map(escape),
            needs_own_path,
            is_named_from_home: false,
        }
    }

    /// Whether a text has the absolute path of the root, or of something below it.
    pub fn is_named_in(&self, text: &[u8]) -> bool {
        self.has_any(text, std::iter::once(self.root.clone()))
    }

    /// Like [`Project::is_named_in`], for the path after `~` or `$HOME`.
    pub fn is_named_from_home_in(&self, text: &[u8]) -> bool {
        let below = || Some(self.root.strip_prefix(env::home_dir()?.canonicalize().ok()?).ok()?.to_owned());
        self.has_any(
            text,
            ["~", "$HOME", "${HOME}"].into_iter().filter_map(|home| Some(Path::new(home).join(below()?))),
        )
    }

    /// Whether a text has one of these `paths` of the root.
    fn has_any(&self, text: &[u8], mut paths: impl Iterator<Item = PathBuf>) -> bool {
        let is_in_name = |byte: Option<&u8>| byte.is_some_and(|it| it.is_ascii_alphanumeric() || b"_-.".contains(it));
        // Quotes and backslashes may stand anywhere in a path with spaces.
        let unquoted = |text: &[u8]| Vec::from_iter(text.iter().copied().filter(|byte| !b"'\"\\".contains(byte)));
        let last = self.root.file_name().unwrap_or_default().as_encoded_bytes();
        let start = last.split(|byte| !byte.is_ascii_alphanumeric()).next().unwrap_or_default();
        if memchr::memmem::find(text, start).is_none() {
            return false;
        }
        let plain = unquoted(text);
        paths.any(|path| {
            let occurs = |text: &[u8], path: &[u8]| {
                let is_whole = |at: usize| !is_in_name(text[..at].last()) && !is_in_name(text.get(at + path.len()));
                memchr::memmem::find_iter(text, path).any(is_whole)
            };
            let path = path.as_os_str().as_encoded_bytes();
            occurs(text, path) || occurs(&plain, &unquoted(path))
        })
    }

    /// The patterns of `--exclude` or `--discard` for the root. One with a slash may start at either directory.
    pub fn patterns(&self, typed: &[String]) -> Vec<String> {
        let mut patterns = Vec::new();
        for pattern in typed {
            let (sign, path) = pattern.strip_prefix('!').map_or(("", pattern.as_str()), |path| ("!", path));
            let is_path = path.trim_end_matches('/').contains('/');
            let end = if path.ends_with('/') { "/" } else { "" };
            let name = if is_path { self.name_of(Path::new(path)) } else { None };
            patterns.extend(name.map(|name| format!("{sign}/{name}{end}")));
            patterns.extend((!path.starts_with("./") && !path.starts_with("../")).then(|| pattern.clone()));
        }
        patterns
    }

    /// The scripts and settings among `inputs` that have the absolute path of the root, and whether any names it from
    /// the home directory.
    pub fn files_naming_root(&self, inputs: &InputFiles) -> (Vec<TreePath>, bool) {
        let is_code = |name: &TreePath, node: &TreeNode| {
            let TreeNode::File(file) = node else { return None };
            let path = name.to_path().ok()?;
            let has_extension = match path.extension().map(|it| it.to_string_lossy().to_lowercase()) {
                Some(extension) => CODE_EXTENSIONS.split(' ').any(|known| known == extension),
                None => file.is_executable() || ["Makefile", "Snakefile", ".env"].iter().any(|it| path.ends_with(it)),
            };
            let is_hidden = name.depth() > 1 && name.first().to_bytes().starts_with(b".");
            (has_extension && !is_hidden && file.content.size <= MAX_CODE_BYTES).then_some(path)
        };
        let mut files = Vec::new();
        let mut is_named_from_home = false;
        for (name, node) in inputs.tree().iter() {
            let Some(Ok(text)) = is_code(name, node).map(|path| fs::read(self.root.join(path))) else { continue };
            files.extend(self.is_named_in(&text).then(|| name.clone()));
            is_named_from_home |= self.is_named_from_home_in(&text);
        }
        (files, is_named_from_home)
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn the_root_is_the_nearest_repository_and_else_the_nearest_package() {
        let top = tempfile::tempdir().unwrap();
        let top = &top.path().canonicalize().unwrap();
        let start = top.join("a/b/c");
        fs::create_dir_all(&start).unwrap();
        let found = |named: Option<&str>| Project::find(&start, named.map(Path::new)).map(|it| it.dir.to_string());
        assert_eq!(found(None).unwrap(), "");
        fs::write(top.join("a/b/pixi.toml"), "").unwrap();
        assert_eq!(found(None).unwrap(), "c");
        fs::write(top.join("a/.git"), "").unwrap();
        assert_eq!(found(None).unwrap(), "b/c");
        assert_eq!(found(Some("..")).unwrap(), "c");
        assert!(matches!(found(Some("/")), Err(ProjectError::TooBroad(_))));
        fs::create_dir(top.join("other")).unwrap();
        assert!(matches!(found(Some("../../../other")), Err(ProjectError::Outside(_))));
    }

    #[test]
    fn typed_paths_are_resolved_against_the_users_directory() {
        let project = Project { root: "/none/my study".into(), dir: TreePath::parse("scripts").unwrap() };
        for (typed, expected) in [
            ("fit.py", "scripts/fit.py"),
            ("./../data/a.csv", "data/a.csv"),
            ("..", "."),
            ("/none/my study/data", "data"),
            ("../../other", "/none/my study/scripts/../../other"),
        ] {
            assert_eq!(project.at_root(Path::new(typed)), Path::new(expected));
        }
        let patterns = ["*.log", "../data/raw/", "!tmp/*.csv"].map(str::to_owned);
        assert_eq!(project.patterns(&patterns), ["*.log", "/data/raw/", "!/scripts/tmp/*.csv", "!tmp/*.csv"]);
        let names = ["cat '/none/my study/a'", r"cd /none/my\ study", "/none/my study2/a", "/mnt/none/my study/a"];
        assert_eq!(names.map(|text| project.is_named_in(text.as_bytes())), [true, true, false, false]);
    }
}
