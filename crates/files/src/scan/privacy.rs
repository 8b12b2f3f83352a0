//! Decides which files may leave the lab although the user has not named them.
//!
//! Whatever chooses files by itself asks [`Privacy`]: editable packages, the modules of Python calls, and the undeclared
//! files of Snakemake steps. Only an ordinary file of the project may leave, which is one without a [`Withheld`] reason.
//! A line `!NAME` without wildcards in `.mutiraoignore` names a file, and so lifts every reason.

use std::collections::{BTreeSet, HashMap};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::{fs, io};

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use mutirao_os::FileStamp;
use mutirao_wire::text::to_utf8;
use serde::Serialize;

use super::IGNORE_FILE;
use super::credentials::may_hold_credential;
use crate::project::{nearest_root, possible_roots};

/// Outside a repository, one of these files marks the top of a project.
const PROJECT_FILES: [&str; 3] = ["pyproject.toml", "pixi.toml", "setup.py"];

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
    /// It is less readable than the files around it.
    Restricted,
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
            Withheld::Restricted => "is less readable than the files around it",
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
    /// The outermost directory whose `.gitignore` applies.
    git_top: PathBuf,
    /// The patterns of the repository's `info/exclude` and of the user's global ignore file.
    git_excludes: [Gitignore; 2],
    directories: Mutex<HashMap<PathBuf, Arc<DirectoryFacts>>>,
}

struct DirectoryFacts {
    git_patterns: Gitignore,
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
        let git_top = nearest_root(&base, &[]).or(possible_roots(&base).pop()).unwrap_or(&base).to_owned();
        let git_excludes = [patterns_in(&git_directory(&git_top).join("info/exclude")), Gitignore::global().0];
        Privacy { spelled, base, root, git_top, git_excludes, directories: Mutex::default() }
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
        if may_hold_credential(path, within) {
            reasons.insert(Withheld::Credential);
        }
        let mut named = None;
        for entry in path.ancestors().take_while(|entry| *entry != top) {
            let stamp = FileStamp::at(entry).ok();
            let is_dir = stamp.is_some_and(|stamp| stamp.kind.is_dir());
            let own = self.own_verdict(entry, is_dir);
            if matches!(own, Match::Whitelist(true)) {
                named = named.or(Some(entry));
                continue;
            }
            let is_hidden = entry.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
            let found = [
                (Withheld::Restricted, stamp.is_some_and(|stamp| self.is_restricted(entry, stamp.mode))),
                (Withheld::Excluded, own.is_ignore()),
                (Withheld::GitIgnored, own.is_none() && self.is_git_ignored(entry, is_dir)),
                (Withheld::Hidden, own.is_none() && is_hidden),
            ];
            reasons.extend(found.into_iter().filter(|(_, applies)| *applies).map(|(reason, _)| reason));
        }
        named
    }

    /// The verdict of the innermost `.mutiraoignore` that has one, with whether its pattern has no wildcards.
    fn own_verdict(&self, path: &Path, is_dir: bool) -> Match<bool> {
        let mut verdicts = path.ancestors().skip(1).map(|dir| {
            let facts = self.facts_of(dir);
            let verdict = facts.own_patterns.matched(path.strip_prefix(dir).unwrap_or(path), is_dir);
            verdict.map(|pattern| !pattern.original().contains(['*', '?', '[', '{']))
        });
        verdicts.find(|verdict| !verdict.is_none()).unwrap_or(Match::None)
    }

    fn is_git_ignored(&self, path: &Path, is_dir: bool) -> bool {
        let verdict = |patterns: &Gitignore, dir: &Path| {
            let found = patterns.matched(path.strip_prefix(dir).ok()?, is_dir);
            (!found.is_none()).then(|| found.is_ignore())
        };
        let mut above = path.ancestors().skip(1).take_while(|dir| dir.starts_with(&self.git_top));
        let innermost = above.find_map(|dir| verdict(&self.facts_of(dir).git_patterns, dir));
        innermost.or_else(|| self.git_excludes.iter().find_map(|it| verdict(it, &self.git_top))).unwrap_or(false)
    }

    /// Whether an entry with this mode lacks a read permission that most files beside it have. If the user's new files
    /// get that permission, one file beside or above it is enough, because several secrets may lie together.
    fn is_restricted(&self, path: &Path, mode: u32) -> bool {
        let Some(parent) = path.parent() else { return false };
        READ_BITS.into_iter().filter(|bit| mode & bit == 0).any(|bit| {
            let count_in = |dir: &Path| {
                let facts = self.facts_of(dir);
                let modes = facts.modes.get_or_init(|| modes_in(dir));
                (modes.iter().filter(|mode| *mode & bit != 0).count(), modes.len())
            };
            let (readable, all) = count_in(parent);
            let mut around = parent.ancestors().take_while(|dir| *dir == parent || dir.starts_with(&self.root));
            readable > 0 && 2 * readable >= all || mode_of_new_files() & bit != 0 && around.any(|it| count_in(it).0 > 0)
        })
    }

    fn facts_of(&self, dir: &Path) -> Arc<DirectoryFacts> {
        let mut known = self.directories.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(known.entry(dir.to_owned()).or_insert_with(|| {
            Arc::new(DirectoryFacts {
                git_patterns: patterns_in(&dir.join(".gitignore")),
                own_patterns: patterns_in(&dir.join(IGNORE_FILE)),
                modes: OnceLock::new(),
            })
        }))
    }
}

/// The patterns of an ignore file, for relative paths. Like Git, it skips an invalid line or an unreadable file.
fn patterns_in(file: &Path) -> Gitignore {
    let text = to_utf8(fs::read(file).unwrap_or_default());
    let mut builder = GitignoreBuilder::new(".");
    for line in String::from_utf8_lossy(&text).split(['\r', '\n']) {
        let _: Result<_, _> = builder.add_line(None, line);
    }
    builder.build().unwrap_or_else(|_| Gitignore::empty())
}

/// The directory with a repository's settings. In a worktree or a submodule, `.git` is a file that leads to it.
fn git_directory(repository: &Path) -> PathBuf {
    let own = repository.join(".git");
    let pointer = fs::read_to_string(&own).unwrap_or_default();
    let dir = pointer.strip_prefix("gitdir:").map_or(own, |path| repository.join(path.trim()));
    dir.join(fs::read_to_string(dir.join("commondir")).unwrap_or_default().trim())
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
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::Withheld::*;
    use super::*;

    /// A directory with files such as `a/b`, or `a/b:600` with their mode, and links such as `a>target`.
    fn directory(words: &str) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for word in words.split_whitespace() {
            let (name, rest) = word.split_once([':', '>']).unwrap_or((word, "644"));
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            if word.contains('>') {
                symlink(rest, path).unwrap();
                continue;
            }
            if !path.exists() {
                fs::write(&path, "").unwrap();
            }
            fs::set_permissions(path, fs::Permissions::from_mode(u32::from_str_radix(rest, 8).unwrap())).unwrap();
        }
        dir
    }

    fn check(privacy: &Privacy, cases: &[(&str, Option<Withheld>)]) {
        for (names, expected) in cases {
            for name in names.split_whitespace() {
                assert_eq!(privacy.reasons(name.as_ref()).first(), expected.as_ref(), "{name}");
            }
        }
    }

    #[test]
    fn only_an_ordinary_file_of_the_project_may_leave() {
        let ordinary =
            "a.txt keep.log deep/build tokenizer.json token.py token_ids.csv ca.pem id_rsa.pub.txt wanted.log";
        let credentials = ".env prod.env api_key.txt secrets.yaml secrets/db.txt gh-token.txt id_ed25519 identity";
        let ignored = "a.log build/a a/b/c.tmp local.ini";
        let names = [ordinary, credentials, ignored, "data/raw/b .cache/a db.ini:600 closed/a closed:700"].join(" ");
        let links = "alias>.env same>a.txt up>../shared.txt far>../../far via>build";
        let dir = directory(&format!(
            "{} repo/.git/info/exclude repo/shared.txt far/a",
            String::from_iter(names.split(' ').chain(links.split(' ')).map(|word| format!("repo/p/{word} ")))
        ));
        let write = |name: &str, text: &str| fs::write(dir.path().join("repo").join(name), text).unwrap();
        write(".gitignore", "[z-a]\n*.log\n!keep.log\nbuild/\np/a/**/*.tmp\n/p\n");
        write(".git/info/exclude", "local.ini");
        write("p/.mutiraoignore", "/data/raw\n!wanted.*\n!*.ini\n");
        write("p/identity", &format!("-----BEGIN OPENSSH PRIVATE KEY-----\n{}", "b3Bl".repeat(16)));
        write("p/token.py", "HEADER = '-----BEGIN PRIVATE KEY-----'");
        let base = dir.path().join("repo/p");
        let cases = [
            (ordinary, None),
            ("same up local.ini", None),
            (credentials, Some(Credential)),
            ("alias", Some(Credential)),
            ("db.ini closed/a", Some(Restricted)),
            ("far far/a ../../far/a", Some(Outside)),
            ("data/raw/b", Some(Excluded)),
            ("a.log build/a a/b/c.tmp via/a", Some(GitIgnored)),
            (".cache/a", Some(Hidden)),
        ];
        check(&Privacy::new(&base), &cases);

        write("p/.mutiraoignore", "!db.ini\n!secrets.yaml\n!far\n");
        check(&Privacy::new(&base), &[("db.ini secrets.yaml far/a", None), ("local.ini", Some(GitIgnored))]);
    }

    #[test]
    fn a_file_is_restricted_only_in_comparison_with_others() {
        let dir = directory("all/a:600 all/b:600 some/a some/b some/c:640 few/a few/k/1:600 few/k/2:600");
        check(&Privacy::new(&dir.path().join("all")), &[("a b", None)]);
        check(&Privacy::new(&dir.path().join("some")), &[("a", None), ("c", Some(Restricted))]);
        let expected = (mode_of_new_files() & 0o044 != 0).then_some(Restricted);
        check(&Privacy::new(&dir.path().join("few")), &[("k/1 k/2", expected)]);
    }

    #[test]
    fn a_package_keeps_its_generated_files_unless_they_are_private() {
        let sent = "_version.py fast.cpython-311.so .libs/libz.so.1 locale/pt/app.mo api_pb2.py";
        let withheld = "settings.py notes.txt own.so old.so out.so";
        let dir = directory(&format!("{sent} settings.py notes.txt own.so:600 old.so out.so>/bin/sh"));
        fs::write(dir.path().join(".gitignore"), "*").unwrap();
        fs::write(dir.path().join(IGNORE_FILE), "old.so").unwrap();
        let privacy = Privacy::new(dir.path());
        let all = sent.split(' ').chain(withheld.split(' '));
        let leaving = Vec::from_iter(all.filter(|name| privacy.reasons_in_package(name.as_ref()).is_empty()));
        assert_eq!(leaving.join(" "), sent);
    }
}
