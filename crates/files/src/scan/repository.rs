//! Gives jobs a Git repository of their own. Every pointer in a `.git` that leads elsewhere would either be broken on
//! the worker, or let a job change the user's repository through a shared disk. So what it leads to is *relocated*: it
//! is sent in the pointer's place. Git need not be installed for this.
//!
//! | The user has | A job gets |
//! |---|---|
//! | `.git` as a file or a link, or `$GIT_DIR` | the directory that it leads to, as `.git` |
//! | a submodule whose `.git` leads into that of its parent, by relative paths | the same |
//! | `commondir`, in a linked worktree | the main repository, as `.git/common` |
//! | `objects/info/alternates` | those objects, in `objects/alternates` |
//! | `worktrees`, which lists the user's other trees | nothing |
//! | `core.worktree` | its own copy of that tree, or else a path at which Git fails |

use std::fs::{self, Metadata};
use std::path::{Path, PathBuf};
use std::{env, io};

use mutirao_os::FileStamp;

use super::InputWalker;
use crate::local::{path_from_bytes, with_path};
use crate::{TreeNode, TreePath, refused};

/// The name of a worktree's main repository in its `.git`.
const COMMON: &str = "common";

/// Git follows no longer chain of alternates.
const MAX_ALTERNATE_DEPTH: usize = 6;

/// A directory of Git that is sent under another path than its own.
pub struct Relocation {
    pub name: TreePath,
    /// Its canonical path.
    pub real: PathBuf,
    /// Whether nothing but a file among the inputs connects it with them. A job or an archive may have made that file.
    pub is_foreign: bool,
}

/// An entry that the walker has reached.
#[derive(Clone, Copy)]
pub(super) struct WalkedEntry<'a> {
    pub name: &'a TreePath,
    pub path: &'a Path,
    /// Its path in the input.
    pub within: &'a TreePath,
    /// How many directories above it are sent as they lie on the disk.
    pub depth: usize,
}

/// The canonical directories in which Git keeps the repository of this work tree.
pub fn repository_directories(tree: &Path) -> Vec<PathBuf> {
    let own = [terminal_repository(), repository_at(&tree.join(".git"))].into_iter().flatten();
    own.flat_map(|dir| [pointer_in(&dir.join("commondir"), b""), Some(dir)]).flatten().collect()
}

impl InputWalker<'_> {
    /// Adds the repository that the terminal's variables select as the `.git` of the work tree `root`.
    pub(super) fn add_terminal_repository(&mut self, root: &Path) -> io::Result<()> {
        let name = &TreePath::default().child(".git".as_ref());
        if let Some(tree) = env::var_os("GIT_WORK_TREE")
            && fs::canonicalize(&tree).ok() != fs::canonicalize(root).ok()
        {
            let detail = format!("GIT_WORK_TREE is {tree:?}, but jobs get only this directory; unset that variable");
            return Err(with_path(root)(refused(detail)));
        }
        match terminal_repository() {
            Some(real)
                if repository_at(&root.join(".git")).as_ref() != Some(&real)
                    && !self.ignore_rules.excludes(name, &real, &real.metadata()?) =>
            {
                self.relocate(name, name, real, false)
            }
            _ => Ok(()),
        }
    }

    /// Adds an entry that could lead Git out of the job's directory. Returns false for any other, which is left to
    /// the caller.
    pub(super) fn add_git_entry(&mut self, entry: WalkedEntry<'_>) -> io::Result<bool> {
        let (Some(last), Some(dir)) = (entry.path.file_name().and_then(|it| it.to_str()), entry.path.parent()) else {
            return Ok(false);
        };
        let is_in_repository = || is_below_git(entry.name) && is_repository(dir);
        match last {
            ".git" => self.add_dot_git(entry),
            "worktrees" => Ok(is_in_repository()),
            // The submodules of a relocated repository are relocated too, each to its own `.git`.
            "modules" => Ok(self.is_relocated(&entry.name.parent())),
            "commondir" if is_in_repository() => self.add_common_directory(entry, dir),
            "gitdir" if is_in_repository() => self.add_rewritten(entry, b"../.git\n"),
            "config" | "config.worktree" if is_in_repository() => self.add_configuration(entry, dir),
            "alternates" if is_below_git(entry.name) && dir.ends_with("info") => self.add_alternates(entry, dir),
            _ => Ok(false),
        }
    }

    fn is_relocated(&self, name: &TreePath) -> bool {
        self.scan.relocations.iter().any(|it| it.name == *name)
    }

    fn relocate(&mut self, name: &TreePath, within: &TreePath, real: PathBuf, is_foreign: bool) -> io::Result<()> {
        let metadata: Metadata = real.metadata().map_err(with_path(&real))?;
        if self.skips_credential(&real, &metadata) {
            return Ok(());
        }
        self.scan.relocations.push(Relocation { name: name.clone(), real: real.clone(), is_foreign });
        self.add(name.clone(), &real, within, &metadata, 0)
    }

    /// Adds a file with other contents than it has.
    fn add_rewritten(&mut self, entry: WalkedEntry<'_>, text: &[u8]) -> io::Result<bool> {
        let add = |found: Metadata| self.scan.add_stream(entry.name.clone(), text, Some(FileStamp::of(&found)));
        entry.path.metadata().and_then(add).map(|()| true).map_err(with_path(entry.path))
    }

    fn add_dot_git(&mut self, entry: WalkedEntry<'_>) -> io::Result<bool> {
        let WalkedEntry { name, path, within, .. } = entry;
        if self.is_relocated(name) {
            return Ok(true);
        }
        if name.is_empty() || path.is_dir() && !path.is_symlink() {
            return Ok(false);
        }
        let Some(real) = repository_at(path) else { return Ok(false) };
        if self.is_embedded_submodule(entry, &real) {
            return Ok(false);
        }
        self.scan.check_links.map_or(Ok(()), |check| check(path)).map_err(with_path(path))?;
        let tree = fs::canonicalize(path.with_file_name(".")).map_err(with_path(path))?;
        let is_own = path.is_dir()
            || real.starts_with(&tree)
            || pointer_in(&real.join("gitdir"), b"") == fs::canonicalize(path).ok()
            || work_trees_of(&real).iter().any(|text| resolve(&real, text).as_ref() == Some(&tree));
        self.relocate(name, within, real, !is_own).map(|()| true)
    }

    /// Whether this `.git` and its repository `real` lead to each other in a copy of the input too.
    fn is_embedded_submodule(&self, entry: WalkedEntry<'_>, real: &Path) -> bool {
        let text = line_of(entry.path, b"gitdir: ").unwrap_or_default();
        let is_inside = TreeNode::parse_link_target(&text).is_some_and(|(ups, _)| ups <= entry.depth);
        let Some(target) = TreeNode::target(entry.name, &text) else { return false };
        let is_relocated = crate::project::outermost(&target, |dir| self.is_relocated(dir)).is_some();
        // A link on the way makes the real path end otherwise.
        let is_plain = TreeNode::parse_link_target(&text)
            .is_some_and(|(_, rest)| rest.to_path().is_ok_and(|rest| real.ends_with(rest)));
        let is_linked = |dir: &Path| dir.ends_with(".git") && dir.is_symlink();
        let typed = entry.path.with_file_name(path_from_bytes(text).unwrap_or_default());
        is_inside
            && is_plain
            && is_below_git(&target)
            && !is_relocated
            && !entry.path.is_symlink()
            && !typed.ancestors().any(is_linked)
            && !real.join("commondir").exists()
            && work_trees_of(real).iter().all(|text| TreeNode::parse_link_target(text).is_some())
    }

    fn add_common_directory(&mut self, entry: WalkedEntry<'_>, dir: &Path) -> io::Result<bool> {
        let common = pointer_in(entry.path, b"").filter(|it| is_repository(it) && !it.join("commondir").exists());
        let Some(real) = common else { return Ok(false) };
        let is_own = fs::canonicalize(dir).is_ok_and(|dir| dir.starts_with(real.join("worktrees")));
        let [name, within] = [entry.name, entry.within].map(|it| it.parent().child(COMMON.as_ref()));
        self.relocate(&name, &within, real, !is_own)?;
        self.add_rewritten(entry, format!("{COMMON}\n").as_bytes())
    }

    fn add_alternates(&mut self, entry: WalkedEntry<'_>, info: &Path) -> io::Result<bool> {
        let Ok(text) = fs::read(entry.path) else { return Ok(false) };
        let objects = info.with_file_name(".");
        let depth = self.scan.relocations.iter().filter(|it| entry.name.is_below(&it.name) && it.is_foreign).count();
        let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty() && !line.starts_with(b"#"));
        let stores = lines.filter_map(|line| resolve(&objects, line)).filter(|dir| dir.join("pack").is_dir());
        let mut listed = String::new();
        for (number, real) in stores.enumerate().take_while(|_| depth <= MAX_ALTERNATE_DEPTH) {
            let relative = format!("alternates/{number}/objects");
            let below = TreePath::parse(&relative).expect("it is a valid name");
            let [name, within] = [entry.name, entry.within].map(|it| it.parent().parent().join(&below));
            self.relocate(&name, &within, real, true)?;
            listed += &(relative + "\n");
        }
        self.add_rewritten(entry, listed.as_bytes())
    }

    fn add_configuration(&mut self, entry: WalkedEntry<'_>, dir: &Path) -> io::Result<bool> {
        let Ok(text) = fs::read(entry.path) else { return Ok(false) };
        let repository = entry.name.parent();
        let is_common = repository.last().top_level_name() == Some(COMMON) && self.is_relocated(&repository);
        let own_tree = fs::canonicalize(self.input.join(entry.within.parent().parent().to_path()?)).ok();
        let mut rewritten = Vec::new();
        for (line, tree) in configuration_lines(&text) {
            let stays_inside = |tree| TreeNode::parse_link_target(tree).is_some_and(|(ups, _)| ups <= entry.depth);
            rewritten.extend(match &tree {
                Some(tree) if !stays_inside(tree) => {
                    let is_own = repository.last().top_level_name() == Some(".git") && resolve(dir, tree) == own_tree;
                    // The setting may share its line with the header of its section.
                    if is_own || is_common { &b"[core]\n"[..] } else { b"[core]\n\tworktree = outside-the-project\n" }
                }
                _ => line,
            });
        }
        if rewritten == text { Ok(false) } else { self.add_rewritten(entry, &rewritten) }
    }
}

fn is_below_git(name: &TreePath) -> bool {
    name.parent().to_bytes().split(|byte| *byte == b'/').any(|part| part == b".git")
}

fn is_repository(dir: &Path) -> bool {
    dir.join("HEAD").is_file() && (dir.join("objects").is_dir() || dir.join("commondir").is_file())
}

/// The canonical directory that a `.git` is or names.
fn repository_at(path: &Path) -> Option<PathBuf> {
    let dir = if path.is_dir() { fs::canonicalize(path).ok() } else { pointer_in(path, b"gitdir: ") };
    dir.filter(|dir| is_repository(dir))
}

fn terminal_repository() -> Option<PathBuf> {
    repository_at(Path::new(&env::var_os("GIT_DIR")?))
}

/// The text after `prefix` in a small file of one line.
fn line_of(file: &Path, prefix: &[u8]) -> Option<Vec<u8>> {
    file.metadata().ok().filter(|found| found.is_file() && found.len() < 1 << 16)?;
    Some(fs::read(file).ok()?.strip_prefix(prefix)?.trim_ascii_end().to_vec())
}

/// The canonical path that a file names after `prefix`.
fn pointer_in(file: &Path, prefix: &[u8]) -> Option<PathBuf> {
    resolve(file.parent()?, &line_of(file, prefix)?)
}

fn resolve(dir: &Path, text: &[u8]) -> Option<PathBuf> {
    let path = path_from_bytes(text.to_vec()).or_else(|| Some(str::from_utf8(text).ok()?.into()))?;
    fs::canonicalize(dir.join(path)).ok()
}

/// The values of `core.worktree` in a repository.
fn work_trees_of(repository: &Path) -> Vec<Vec<u8>> {
    let texts = ["config", "config.worktree"].map(|name| fs::read(repository.join(name)).unwrap_or_default());
    texts.iter().flat_map(|text| configuration_lines(text)).filter_map(|(_, tree)| tree).collect()
}

/// The lines of a configuration file, each with the value that it gives to `core.worktree`. Git does not look for that
/// setting in included files.
fn configuration_lines(text: &[u8]) -> impl Iterator<Item = (&[u8], Option<Vec<u8>>)> {
    let mut is_in_core = false;
    text.split_inclusive(|byte| *byte == b'\n').map(move |line| {
        let mut rest = line.trim_ascii();
        if rest.starts_with(b"[")
            && let Some(end) = rest.iter().position(|byte| *byte == b']')
        {
            is_in_core = rest[1..end].trim_ascii().eq_ignore_ascii_case(b"core");
            rest = &rest[end + 1..];
        }
        let mut parts = rest.splitn(2, |byte| *byte == b'=').map(<[u8]>::trim_ascii);
        let is_setting = is_in_core && parts.next().is_some_and(|key| key.eq_ignore_ascii_case(b"worktree"));
        let unquoted = |value: &[u8]| Vec::from_iter(value.iter().copied().filter(|byte| *byte != b'"'));
        (line, if is_setting { parts.next().map(unquoted) } else { None })
    })
}
