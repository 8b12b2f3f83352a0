//! Tells which paths Git ignores, by asking `git check-ignore` in each repository that encloses them.
//!
//! That command runs no hook. It does not read the index here, so it starts no file system monitor either, and a
//! tracked file that a pattern matches counts as ignored.
//!
//! Where Git gives no answer, the ignore files are read directly, and any doubt counts as ignored:
//!
//! | where | ignored is |
//! |---|---|
//! | outside a repository, behind a link, or in a directory that is ignored as a whole | what the ignore files list |
//! | in a repository, if Git is missing or refuses it | the same, or everything if Git's settings may name another file |

use std::collections::HashMap;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::{env, fs};

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use mutirao_wire::text::to_utf8;

use crate::TreePath;
use crate::project::{nearest_root, possible_roots};

/// How many Git processes are kept running, for a project with many submodules.
const MAX_PROCESSES: usize = 16;

/// The variables that would make Git use another repository or configuration, or read paths as patterns.
const MISLEADING_VARIABLES: &str = "GIT_DIR GIT_COMMON_DIR GIT_CEILING_DIRECTORIES GIT_LITERAL_PATHSPECS \
    GIT_GLOB_PATHSPECS GIT_NOGLOB_PATHSPECS GIT_ICASE_PATHSPECS";

/// Judges the paths of one project. It starts Git only when it is asked.
pub(super) struct GitIgnores {
    /// The outermost directory whose `.gitignore` applies.
    top: PathBuf,
    /// By work tree. `None` once Git has failed there.
    processes: HashMap<PathBuf, Option<CheckIgnore>>,
    /// Git's answers about directories, by work tree and path.
    answers: HashMap<(PathBuf, PathBuf), Option<bool>>,
    scopes: HashMap<PathBuf, Scope>,
    /// By directory, the patterns of its `.gitignore` and of its `.git/info/exclude`.
    patterns: HashMap<PathBuf, [Gitignore; 2]>,
    global_patterns: Option<Gitignore>,
}

/// Who decides about the entries of a directory.
#[derive(Clone, Default)]
struct Scope {
    /// The work trees in which Git is asked.
    trees: Vec<PathBuf>,
    /// Whether the ignore files are read too.
    reads_files: bool,
}

impl GitIgnores {
    /// For the project that has the canonical directory `base`.
    pub(super) fn new(base: &Path) -> GitIgnores {
        GitIgnores {
            top: nearest_root(base, &[]).or(possible_roots(base).pop()).unwrap_or(base).to_owned(),
            processes: HashMap::new(),
            answers: HashMap::new(),
            scopes: HashMap::new(),
            patterns: HashMap::new(),
            global_patterns: None,
        }
    }

    /// Whether a pattern matches this absolute path itself. An ignored directory above it does not count.
    pub(super) fn ignores(&mut self, path: &Path, is_dir: bool) -> bool {
        let Some(parent) = path.parent().filter(|parent| parent.starts_with(&self.top)) else { return false };
        let Scope { trees, mut reads_files } = self.scope(parent);
        for tree in trees {
            match self.ask(&tree, path, is_dir) {
                Some(true) => return true,
                Some(false) => {}
                None if may_have_other_patterns(&tree) => return true,
                None => reads_files = true,
            }
        }
        reads_files && self.is_listed(path, is_dir)
    }

    fn scope(&mut self, dir: &Path) -> Scope {
        if let Some(known) = self.scopes.get(dir) {
            return known.clone();
        }
        let is_repository = dir.join(".git").exists();
        let mut scope = match dir.parent() {
            // Git does not answer about a path behind a link.
            _ if dir.is_symlink() => Scope { trees: Vec::new(), reads_files: true },
            Some(parent) if dir != self.top => self.scope(parent),
            _ => Scope { trees: Vec::new(), reads_files: !is_repository },
        };
        // To Git, everything in an ignored directory is ignored. As a work tree of its own, it gets a useful answer.
        let count = scope.trees.len();
        scope.trees.retain(|tree| self.ask(tree, dir, true) != Some(true));
        let is_ignored = scope.trees.len() < count;
        scope.reads_files |= is_ignored;
        scope.trees.extend((is_ignored || is_repository).then(|| dir.to_owned()));
        self.scopes.insert(dir.to_owned(), scope.clone());
        scope
    }

    /// Whether Git ignores a path of this work tree. `None` if it does not tell.
    fn ask(&mut self, tree: &Path, path: &Path, is_dir: bool) -> Option<bool> {
        let key = (tree.to_owned(), path.to_owned());
        if let Some(known) = self.answers.get(&key) {
            return *known;
        }
        if self.processes.values().flatten().count() >= MAX_PROCESSES && !self.processes.contains_key(tree) {
            self.processes.retain(|_, process| process.is_none());
        }
        let name = TreePath::from_path(path.strip_prefix(tree).ok()?)?;
        let process = self.processes.entry(tree.to_owned()).or_insert_with(|| CheckIgnore::start(tree).ok());
        let answer = process.as_mut()?.ask(&name).ok();
        if answer.is_none() {
            *process = None;
        }
        if is_dir {
            self.answers.insert(key, answer);
        }
        answer
    }

    /// Whether the ignore files list the path.
    fn is_listed(&mut self, path: &Path, is_dir: bool) -> bool {
        let above = Vec::from_iter(path.ancestors().skip(1).take_while(|dir| dir.starts_with(&self.top)));
        for dir in &above {
            let read = || [".gitignore", ".git/info/exclude"].map(|file| cautious_patterns_in(&dir.join(file)));
            self.patterns.entry(dir.to_path_buf()).or_insert_with(read);
        }
        let verdict = |patterns: &Gitignore, dir: &Path| {
            let found = patterns.matched(path.strip_prefix(dir).ok()?, is_dir);
            (!found.is_none()).then(|| found.is_ignore())
        };
        let innermost = |kind: usize| above.iter().find_map(|dir| verdict(&self.patterns[*dir][kind], dir));
        let global = self.global_patterns.get_or_insert_with(|| Gitignore::global().0);
        innermost(0).or_else(|| innermost(1)).or_else(|| verdict(global, &self.top)).unwrap_or(false)
    }
}

/// A running `git check-ignore`, which answers each path at once.
struct CheckIgnore {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl CheckIgnore {
    fn start(tree: &Path) -> io::Result<CheckIgnore> {
        let mut git = Command::new("git");
        // With `current_dir` instead of `-C`, a relative entry of `PATH` could select a program in the work tree.
        git.arg("-C").arg(tree).args(["--no-pager", "--work-tree=.", "-c", "core.fsmonitor="]);
        git.args(["check-ignore", "--no-index", "--stdin", "-z", "--verbose", "--non-matching"]).env("GIT_FLUSH", "1");
        for name in MISLEADING_VARIABLES.split(' ') {
            git.env_remove(name);
        }
        let mut child = git.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let answers = BufReader::new(child.stdout.take().expect("it is piped"));
        Ok(CheckIgnore { child, answers })
    }

    fn ask(&mut self, name: &TreePath) -> io::Result<bool> {
        // Without `./`, a leading colon would have a meaning.
        let question = [b"./", &name.to_bytes()[..], b"\0"].concat();
        self.child.stdin.as_mut().expect("it is piped").write_all(&question)?;
        // The fields are the ignore file, the line number, the pattern and the path.
        let fields = (&mut self.answers).split(0).take(4).collect::<io::Result<Vec<_>>>()?;
        match &fields[..] {
            [_, _, pattern, _] => Ok(pattern.first().is_some_and(|first| *first != b'!')),
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

impl Drop for CheckIgnore {
    fn drop(&mut self) {
        // `wait` closes Git's standard input, and Git then exits.
        let _: io::Result<_> = self.child.wait();
    }
}

/// Whether the repository of this work tree may have an ignore file that only Git can find.
fn may_have_other_patterns(tree: &Path) -> bool {
    let mentions = |file: &Path, words: &[&str]| match fs::read(file) {
        Ok(text) => words.iter().any(|word| String::from_utf8_lossy(&text).to_lowercase().contains(word)),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    };
    let home = env::home_dir().unwrap_or_default();
    let settings = env::var_os("XDG_CONFIG_HOME").map_or_else(|| home.join(".config"), PathBuf::from);
    // In a worktree or a submodule, `.git` is a file, so this path cannot be read.
    [tree.join(".git/config"), "/etc/gitconfig".into()].iter().any(|file| mentions(file, &["excludesfile", "[include"]))
        || [home.join(".gitconfig"), settings.join("git/config")].iter().any(|file| mentions(file, &["[include"]))
}

/// The patterns of one of Git's ignore files, for relative paths. They ignore at least what Git would, whether or not
/// `core.ignoreCase` is set.
fn cautious_patterns_in(file: &Path) -> Gitignore {
    let mut builder = GitignoreBuilder::new(".");
    for line in lines_of(file) {
        // Braces are ordinary characters to Git, and alternatives to this matcher.
        let literal = line.replace('{', "[{]").replace('}', "[}]");
        let _: Result<_, _> =
            builder.case_insensitive(!line.starts_with('!')).and_then(|it| it.add_line(None, &literal));
    }
    builder.build().unwrap_or_else(|_| Gitignore::empty())
}

/// The lines of an ignore file. Like Git, it skips a file that cannot be read.
pub(super) fn lines_of(file: &Path) -> Vec<String> {
    let text = to_utf8(fs::read(file).unwrap_or_default());
    String::from_utf8_lossy(&text).split(['\r', '\n']).map(str::to_owned).collect()
}
