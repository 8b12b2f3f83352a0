//! Decides which files may leave the lab although the user has not named them.
//!
//! There are two rules:
//!
//! | for | a file stays if it | asked through |
//! |---|---|---|
//! | the files in a project or directory that the user has named | is *private*, which the first six [`Withheld`] reasons describe | [`InputPrivacy`] |
//! | files that were chosen for the user: editable packages, the modules of Python calls, and the undeclared files of Snakemake steps | has any [`Withheld`] reason | [`Privacy`] |
//!
//! A line `!NAME` without wildcards in a `.mutiraoignore` of the project names a file, and so lifts every reason.

use std::collections::{BTreeSet, HashMap};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::{fs, io};

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use mutirao_os::FileStamp;
use serde::Serialize;

use super::credentials::{has_credential_name, is_credential, private_content};
use super::git::{GitIgnores, lines_of};
use super::{IGNORE_FILE, Relocation, literal_pattern};
use crate::TreePath;
use crate::project::{is_cache, nearest_root};

/// Outside a repository, one of these files marks the top of a project.
const PROJECT_FILES: [&str; 3] = ["pyproject.toml", "pixi.toml", "setup.py"];

/// Further directories in which tools keep their own records.
const TOOL_DIRECTORIES: [&str; 3] = [".snakemake", ".hypothesis", ".Rproj.user"];

/// The read permissions of the group and of others.
const READ_BITS: [u32; 2] = [0o040, 0o004];

/// How many files of a directory are examined to learn their usual permissions.
const MAX_SAMPLED_FILES: usize = 1000;

/// Why a file stays in the lab, the gravest reason first. Each also applies to everything below a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Withheld {
    /// Its name or content is that of a known kind of credential.
    Credential,
    /// `mutirao admin backup` has written it.
    Backup,
    Invitation,
    /// It is a file of Git, usually `.git/config`, with a password or a token.
    GitPassword,
    /// It is less readable than the files around it.
    Restricted,
    /// It is a repository of Git that the project only borrows from or points to.
    ForeignRepository,
    /// It is outside the project, usually behind a link.
    Outside,
    /// `.mutiraoignore` lists it.
    Excluded,
    GitIgnored,
    Hidden,
}

impl Withheld {
    /// The text that completes "it ...".
    pub fn text(self) -> &'static str {
        match self {
            Withheld::Credential => "may hold credentials",
            Withheld::Backup => "is a backup of a master",
            Withheld::Invitation => "holds an invitation",
            Withheld::GitPassword => "holds a password for Git",
            Withheld::Restricted => "is less readable than the files around it",
            Withheld::ForeignRepository => "is part of a Git repository outside the project",
            Withheld::Outside => "is behind a link out of the project",
            Withheld::Excluded => "is listed in .mutiraoignore",
            Withheld::GitIgnored => "is ignored by Git",
            Withheld::Hidden => "is hidden",
        }
    }
}

/// Judges the files of one project. It reads each directory's ignore files and permissions only once.
pub struct Privacy {
    /// The directory whose files are judged, as it was given and as a canonical path.
    spelled: PathBuf,
    base: PathBuf,
    /// The top of the project, at or above `base`.
    root: PathBuf,
    git: Mutex<GitIgnores>,
    directories: Mutex<HashMap<PathBuf, Arc<DirectoryFacts>>>,
}

struct DirectoryFacts {
    own_patterns: Gitignore,
    /// The permissions of its files.
    modes: OnceLock<Vec<u32>>,
}

impl Privacy {
    /// Judges the files below the directory `base`. Whether `base` itself is ignored or private says nothing about them.
    pub fn new(base: &Path) -> Privacy {
        let spelled = base.to_owned();
        let base = fs::canonicalize(base).unwrap_or_else(|_| spelled.clone());
        let root = nearest_root(&base, &PROJECT_FILES).unwrap_or(&base).to_owned();
        let git = Mutex::new(GitIgnores::new(&base));
        Privacy { spelled, base, root, git, directories: Mutex::default() }
    }

    /// Why this file or directory stays in the lab. A relative `path` starts at the base.
    pub fn reasons(&self, path: &Path) -> BTreeSet<Withheld> {
        let within = path.strip_prefix(&self.spelled).unwrap_or(path);
        let path = self.base.join(within);
        let mut reasons = BTreeSet::new();
        let is_plain = path.starts_with(&self.base) && !within.components().any(|part| part == Component::ParentDir);
        let named = if is_plain { self.judge(&self.base, &path, &mut reasons) } else { None };
        if named == Some(&*path) {
            return BTreeSet::new();
        }
        // If the user has named a link, its target counts as a part of the project.
        let linked = named.and_then(|dir| fs::canonicalize(dir).ok());
        let Ok(real) = fs::canonicalize(&path) else { return reasons };
        if real != path {
            let tops = [Some(&*self.base), linked.as_deref(), Some(&*self.root)];
            match tops.into_iter().flatten().find(|top| real.starts_with(top)) {
                Some(top) => _ = self.judge(top, &real, &mut reasons),
                None => {
                    reasons.insert(Withheld::Outside);
                    self.judge(real.parent().unwrap_or(&real), &real, &mut reasons);
                }
            }
        }
        reasons
    }

    /// Like [`Privacy::reasons`], for a file of a Python package. What its build generates may leave although it is
    /// hidden or Git ignores it.
    pub fn reasons_in_package(&self, path: &Path) -> BTreeSet<Withheld> {
        let mut reasons = self.reasons(path);
        if is_generated(path) {
            reasons.retain(|reason| !matches!(reason, Withheld::GitIgnored | Withheld::Hidden));
        }
        reasons
    }

    /// Adds the reasons of `path` and of the directories between it and `top`. Returns the innermost of these that the
    /// user has named.
    fn judge<'a>(&self, top: &Path, path: &'a Path, reasons: &mut BTreeSet<Withheld>) -> Option<&'a Path> {
        let Ok(within) = path.strip_prefix(top) else { return None };
        // A directory `credentials` may be a package of ordinary code, so its files are judged one by one.
        match path.metadata() {
            Ok(found) if found.is_dir() => reasons.extend(is_credential(path, &found).then_some(Withheld::Credential)),
            _ if has_credential_name(within) => _ = reasons.insert(Withheld::Credential),
            Ok(found) if found.is_file() => reasons.extend(private_content(path, false)),
            _ => {}
        }
        let mut named = None;
        // The outermost entry comes first, so that Git need not be asked about the files of an ignored directory.
        for entry in Vec::from_iter(path.ancestors().take_while(|entry| *entry != top)).into_iter().rev() {
            let stamp = FileStamp::at(entry).ok();
            let is_dir = stamp.is_some_and(|stamp| stamp.kind.is_dir());
            let own = self.own_verdict(entry, is_dir);
            if matches!(own, Match::Whitelist(true)) {
                named = Some(entry);
                continue;
            }
            let is_hidden = entry.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
            let asks_git = own.is_none() && !reasons.contains(&Withheld::GitIgnored);
            let found = [
                (Withheld::Restricted, stamp.is_some_and(|stamp| self.is_restricted(entry, stamp.mode, &self.root))),
                (Withheld::Excluded, own.is_ignore()),
                (Withheld::GitIgnored, asks_git && self.is_git_ignored(entry, is_dir)),
                (Withheld::Hidden, own.is_none() && is_hidden),
            ];
            reasons.extend(found.into_iter().filter(|(_, applies)| *applies).map(|(reason, _)| reason));
        }
        named
    }

    /// The verdict of the innermost `.mutiraoignore` that has one, with whether it names the path. Only the
    /// project's own files can, because another account may have written one further up.
    fn own_verdict(&self, path: &Path, is_dir: bool) -> Match<bool> {
        let mut verdicts = path.ancestors().skip(1).map(|dir| {
            let facts = self.facts_of(dir);
            let verdict = facts.own_patterns.matched(path.strip_prefix(dir).unwrap_or(path), is_dir);
            verdict.map(|pattern| dir.starts_with(&self.root) && !has_wildcard(pattern.original()))
        });
        verdicts.find(|verdict| !verdict.is_none()).unwrap_or(Match::None)
    }

    fn is_git_ignored(&self, path: &Path, is_dir: bool) -> bool {
        self.git.lock().unwrap_or_else(PoisonError::into_inner).ignores(path, is_dir)
    }

    /// Whether an entry with this mode lacks a read permission that most files beside it have. If the user's new files
    /// get that permission, one file beside or above it, up to `top`, is enough, because several secrets may lie
    /// together.
    fn is_restricted(&self, path: &Path, mode: u32, top: &Path) -> bool {
        let Some(parent) = path.parent() else { return false };
        READ_BITS.into_iter().filter(|bit| mode & bit == 0).any(|bit| {
            let count_in = |dir: &Path| {
                let facts = self.facts_of(dir);
                let modes = facts.modes.get_or_init(|| modes_in(dir));
                (modes.iter().filter(|mode| *mode & bit != 0).count(), modes.len())
            };
            let (readable, all) = count_in(parent);
            let mut around = parent.ancestors().take_while(|dir| *dir == parent || dir.starts_with(top));
            readable > 0 && 2 * readable >= all || mode_of_new_files() & bit != 0 && around.any(|it| count_in(it).0 > 0)
        })
    }

    fn facts_of(&self, dir: &Path) -> Arc<DirectoryFacts> {
        let mut known = self.directories.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(known.entry(dir.to_owned()).or_insert_with(|| {
            Arc::new(DirectoryFacts { own_patterns: patterns_in(&dir.join(IGNORE_FILE)), modes: OnceLock::new() })
        }))
    }
}

/// A private file, or a directory that makes all its files private.
#[derive(Clone, Debug, PartialEq)]
pub struct PrivateFile {
    pub path: PathBuf,
    pub reason: Withheld,
    /// The `.mutiraoignore` in which `pattern` leaves it out, and `!pattern` names it.
    pub ignore_file: PathBuf,
    pub pattern: String,
}

/// Finds the private files in one directory that the user has named. It never runs Git.
pub struct InputPrivacy {
    /// Its base is the user's directory if the input is inside that, and otherwise the input.
    privacy: Privacy,
    /// The input, as a path at or below the base.
    input: PathBuf,
    /// The input as its jobs know it. A name such as `.aws` concerns all its files.
    name: PathBuf,
    directories: HashMap<PathBuf, InputDirectory>,
    /// By path in the input, the canonical path of each [`Relocation`], and whether it is foreign.
    relocated: HashMap<PathBuf, (PathBuf, bool)>,
}

/// What a directory of an input means for its entries.
#[derive(Clone)]
struct InputDirectory {
    /// Its canonical path.
    real: PathBuf,
    /// Whether it is at or below a [`Relocation`], so that its path in the input does not exist.
    is_relocated: bool,
    /// The outermost foreign [`Relocation`] at or above it that was not named: its path in the input, and its real one.
    foreign: Option<(PathBuf, PathBuf)>,
    /// The outermost directory that is less readable than the files around it, unless that is the input or was named.
    restricted: Option<PathBuf>,
    /// How far up its files are compared with others: to the innermost directory that a `.mutiraoignore` names, or else
    /// to the top of the project.
    top: PathBuf,
    /// Whether its name makes its files credentials, unless they are code.
    has_credential_name: bool,
    /// Whether it is a cache, whose permissions a tool has chosen.
    is_cache: bool,
    /// Whether a tool has chosen the names too, such as mypy's `secrets.meta.json`, or Git's for a branch `fix-token`.
    has_derived_names: bool,
}

impl InputPrivacy {
    /// For the directory `input`, which the user has named while working in `base`.
    pub fn new(base: &Path, input: &Path) -> InputPrivacy {
        let inside = input.strip_prefix(base).ok().and_then(TreePath::from_path).and_then(|name| name.to_path().ok());
        let privacy = Privacy::new(&Path::new(".").join(if inside.is_some() { base } else { input }));
        let input = privacy.base.join(inside.as_deref().unwrap_or(Path::new("")));
        let name = inside.unwrap_or_else(|| privacy.base.file_name().unwrap_or_default().into());
        InputPrivacy { privacy, input, name, directories: HashMap::new(), relocated: HashMap::new() }
    }

    /// Says that the directory at `within` is sent from elsewhere. Call it before any file is judged.
    pub fn relocate(&mut self, within: PathBuf, relocation: &Relocation) {
        self.relocated.insert(within, (relocation.real.clone(), relocation.is_foreign));
    }

    /// Judges the file at `within`, which starts at the input. Links are followed.
    pub fn judge(&mut self, within: &Path) -> Option<PrivateFile> {
        let path = self.input.join(within);
        let dir = self.directory(within.parent()?);
        let on_disk = if dir.is_relocated { dir.real.join(within.file_name()?) } else { path.clone() };
        let real = real_entry(&dir.real, &on_disk)?;
        let is_cache = dir.is_cache || is_cache(within);
        let has_own_name = if dir.has_credential_name {
            has_credential_name(&self.name.join(within))
        } else {
            has_credential_name(within.file_name()?.as_ref())
        };
        let has_name = has_own_name || real != on_disk && has_credential_name(self.name_of_target(&real));
        let is_restricted = || self.is_restricted(&path, &real, &dir.top);
        let own = if has_name && !dir.has_derived_names {
            Some(Withheld::Credential)
        } else {
            private_content(&real, dir.is_relocated)
                .or_else(|| (!is_cache && is_restricted()).then_some(Withheld::Restricted))
        };
        let (found, shown, reason) = match (own, dir.restricted, dir.foreign) {
            (None | Some(Withheld::Restricted), _, Some((top, real))) => (top, real, Withheld::ForeignRepository),
            (None | Some(Withheld::Restricted), Some(restricted), _) if !is_cache => {
                (restricted.clone(), restricted, Withheld::Restricted)
            }
            (own, ..) => (path.clone(), on_disk, own?),
        };
        if self.is_named(&path, false) {
            return None;
        }
        let pattern = literal_pattern(&TreePath::from_path(found.strip_prefix(&self.privacy.base).ok()?)?);
        Some(PrivateFile { path: shown, reason, ignore_file: self.privacy.base.join(IGNORE_FILE), pattern })
    }

    /// The part of a link's target that follows what it has in common with the project's path, such as `.ssh/config`.
    fn name_of_target<'a>(&self, real: &'a Path) -> &'a Path {
        self.privacy.base.ancestors().find_map(|above| real.strip_prefix(above).ok()).unwrap_or(real)
    }

    fn directory(&mut self, within: &Path) -> InputDirectory {
        if let Some(known) = self.directories.get(within) {
            return known.clone();
        }
        let path = self.input.join(within);
        let above = within.parent().map(|parent| self.directory(parent));
        let relocated = self.relocated.get(within).cloned();
        let is_relocated = relocated.is_some() || above.as_ref().is_some_and(|above| above.is_relocated);
        let on_disk = match (&relocated, &above, within.file_name()) {
            (Some((real, _)), ..) => real.clone(),
            (None, Some(above), Some(last)) => above.real.join(last),
            _ => path.clone(),
        };
        let real = fs::canonicalize(&on_disk).unwrap_or(on_disk);
        let name = self.name.join(within);
        // These two have copies of the user's files and tokens, under their own names.
        let has_copies = [".cache", ".ipynb_checkpoints"].iter().any(|known| name.ends_with(known));
        let is_tagged = !within.as_os_str().is_empty() && path.join("CACHEDIR.TAG").exists();
        let is_of_git = name.iter().any(|part| part == ".git");
        let is_derived = is_of_git && ["objects", "refs"].iter().any(|known| name.ends_with(known));
        let is_of_tool = name.iter().any(|part| TOOL_DIRECTORIES.iter().any(|known| part == *known));
        let is_tool_cache = is_cache(&name) || is_of_tool || is_tagged || is_derived;
        let is_cache = above.as_ref().is_some_and(|above| above.is_cache) || is_tool_cache || has_copies;
        let is_named = self.is_named(&path, true);
        let top = if is_named { &path } else { above.as_ref().map_or(&self.privacy.root, |above| &above.top) };
        let is_restricted = above.is_some() && !is_cache && !is_named && self.is_restricted(&path, &real, top);
        let is_foreign = relocated.is_some_and(|(_, is_foreign)| is_foreign) && !is_named;
        let foreign = above.as_ref().and_then(|above| above.foreign.clone());
        let found = InputDirectory {
            foreign: foreign.or_else(|| is_foreign.then(|| (path.clone(), real.clone()))),
            real,
            is_relocated,
            top: top.clone(),
            has_credential_name: has_credential_name(&name.join("file")),
            is_cache,
            has_derived_names: above.as_ref().is_some_and(|it| it.has_derived_names) || is_tool_cache && !has_copies,
            restricted: above.and_then(|above| above.restricted).or(is_restricted.then_some(path)),
        };
        self.directories.insert(within.to_owned(), found.clone());
        found
    }

    /// Compares an entry with the files around it and, if it is behind a link, with those around its `real` path.
    fn is_restricted(&self, path: &Path, real: &Path, top: &Path) -> bool {
        let Ok(FileStamp { mode, .. }) = FileStamp::at(real) else { return false };
        self.privacy.is_restricted(path, mode, top) || real != path && self.privacy.is_restricted(real, mode, top)
    }

    fn is_named(&self, path: &Path, is_dir: bool) -> bool {
        matches!(self.privacy.own_verdict(path, is_dir), Match::Whitelist(true))
    }
}

/// The canonical path of an entry, given that of its directory. `None` if the entry does not exist.
fn real_entry(real_dir: &Path, path: &Path) -> Option<PathBuf> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Ok(found) if found.is_symlink() => Some(fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())),
        _ => Some(real_dir.join(path.file_name()?)),
    }
}

/// The patterns of a `.mutiraoignore`, for relative paths. An invalid line or an unreadable file is skipped.
fn patterns_in(file: &Path) -> Gitignore {
    let mut builder = GitignoreBuilder::new(".");
    for line in lines_of(file) {
        let _: Result<_, _> = builder.add_line(None, &line);
    }
    builder.build().unwrap_or_else(|_| Gitignore::empty())
}

fn has_wildcard(pattern: &str) -> bool {
    let mut letters = pattern.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => _ = letters.next(),
            '*' | '?' | '[' | '{' => return true,
            _ => {}
        }
    }
    false
}

fn modes_in(dir: &Path) -> Vec<u32> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries.filter_map(|entry| entry.metadata().ok()).filter(fs::Metadata::is_file);
    files.take(MAX_SAMPLED_FILES).map(|file| FileStamp::of(&file).mode).collect()
}

/// The permissions that the umask leaves. Reading the umask itself would change it for other threads.
fn mode_of_new_files() -> u32 {
    static MODE: OnceLock<u32> = OnceLock::new();
    let probe = || -> io::Result<u32> {
        let file = tempfile::Builder::new().make(|path| fs::File::create_new(path))?;
        Ok(FileStamp::of(&file.as_file().metadata()?).mode)
    };
    *MODE.get_or_init(|| probe().unwrap_or(0o644))
}

/// Whether builds generate files with this name: compiled code, version files, translations, type stubs, and the
/// modules of protoc, Qt and parser generators.
fn is_generated(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let (stem, extension) = name.rsplit_once('.').unwrap_or((&name, ""));
    let stem = stem.trim_matches('_');
    let is_generated_module = ["_pb2", "_pb2_grpc", "_rc", "_ui", "_version"].iter().any(|end| stem.ends_with(end))
        || stem.starts_with("ui_")
        || stem.contains("generated")
        || ["parsetab", "lextab", "yacctab", "build_info"].contains(&stem);
    ["so", "dylib", "pyd", "dll", "wasm", "mo", "qm", "pyi"].contains(&extension)
        || name.contains(".so.") && extension.parse::<u32>().is_ok()
        || stem == "version"
        || extension == "py" && is_generated_module
}

#[cfg(all(test, unix))]
mod tests;
