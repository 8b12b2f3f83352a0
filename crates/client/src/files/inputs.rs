//! The files and directories that jobs get: finds them, and gives each the path under which a job sees it. Whatever cannot
//! be sent is an error before the first byte is.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Once;

use mutirao_files::local::{Origin, at, hash_file};
pub use mutirao_files::scan::Exclusions;
use mutirao_files::scan::{IGNORE_FILE, Scan};
use mutirao_files::{Name, Node, Object, listing};
use mutirao_os::{Stamp, state_directory};
use mutirao_wire::files::{MAX_FILES, PARAMS_FILE, PARAMS_MARK, STDIN_FILE, is_file_name, is_reserved};
use mutirao_wire::shell::shell_word;
use mutirao_wire::text::{Decoder, bytes_text, printable, to_utf8};

use super::{bundle, is_dash, note, some_of};

/// A file or directory that Git ignores is named to the user from this size.
const SURPRISING_BYTES: u64 = 10_000_000;

/// Where the job finds an input whose path is relative and has several parts, such as `data/a.csv`.
#[derive(Clone, Copy, PartialEq)]
pub enum Naming {
    /// As `a.csv`. This is the usual rule of `node submit`.
    LastPart,
    /// As `data/a.csv`. This is the rule of `node each`, whose commands are written for the current directory.
    AsTyped,
}

/// The inputs of a command, by the paths under which its jobs find them.
#[derive(Default)]
pub struct Inputs {
    pub(super) scan: Scan,
    /// Known once nothing is added any more.
    pub(super) root: Option<Object>,
    /// The files and directories that the user has named, with their paths here.
    pub(super) named: HashMap<Name, PathBuf>,
    /// The digest from before the run merged its own changes into these files.
    pub(super) original_digest: Option<String>,
    /// Whether the job may go to a worker of version 0.1, which drops the executable bit.
    pub is_mode_optional: bool,
}

fn name(text: &str) -> Name {
    Name::parse(text).expect("our names are valid")
}

impl Inputs {
    /// Finds and hashes everything that these paths name. `-` is standard input, which is read to its end.
    pub fn find(paths: &[PathBuf], naming: Naming, exclusions: &Exclusions) -> io::Result<Inputs> {
        Inputs::with_datasets(paths, &[], naming, exclusions)
    }

    /// Like [`Inputs::find`], and also finds those of the `datasets` that travel. These always keep their paths.
    pub fn with_datasets(
        paths: &[PathBuf],
        datasets: &[PathBuf],
        naming: Naming,
        exclusions: &Exclusions,
    ) -> io::Result<Inputs> {
        Inputs::find_in(Path::new(""), paths, datasets, naming, exclusions)
    }

    /// Like [`Inputs::with_datasets`], for paths that are relative to `base`.
    pub(crate) fn find_in(
        base: &Path,
        paths: &[PathBuf],
        datasets: &[PathBuf],
        naming: Naming,
        exclusions: &Exclusions,
    ) -> io::Result<Inputs> {
        let mut scan = Scan { hashes: state_directory().ok().map(|dir| dir.join("hashes")), ..Scan::default() };
        let mut named = HashMap::new();
        for typed in datasets.iter().filter(|path| path.is_relative()) {
            let name = name_of(typed, &base.join(typed), Naming::AsTyped)?;
            scan.add(name.clone(), base, typed, exclusions)?;
            named.insert(name.clone(), base.join(typed));
            scan.apart.push(name);
        }
        for typed in paths {
            let path = &base.join(typed);
            match is_dash(path) {
                true => {
                    scan.add_copy(name(STDIN_FILE), exclusions.limited(io::stdin().lock()), None).map_err(at(path))?
                }
                false => scan.add(name_of(typed, path, naming)?, base, typed, exclusions)?,
            }
            named.insert(name_of(typed, path, naming)?, path.clone());
        }
        // It may be in a directory that a job of an earlier release has left.
        scan.tree.remove(&name(PARAMS_MARK));
        Ok(Inputs { scan, named, ..Inputs::default() })
    }

    /// Like [`Inputs::find`], for the many jobs of `each` and `--file`, which may come from standard input themselves.
    pub fn for_many(
        paths: &[PathBuf],
        datasets: &[PathBuf],
        naming: Naming,
        exclusions: &Exclusions,
    ) -> Result<Inputs, String> {
        if paths.iter().any(|path| is_dash(path)) {
            return Err("--input - is only for a single job; expected a file or a directory".to_owned());
        }
        let option = if datasets.is_empty() { "--input" } else { "--input or --dataset" };
        Inputs::with_datasets(paths, datasets, naming, exclusions).map_err(|error| format!("{option} {error}"))
    }

    /// The same files for an upload, inside this directory.
    pub(crate) fn moved_into(mut self, dir: &Name) -> io::Result<Inputs> {
        self.tell_of_surprises();
        let former = std::mem::take(&mut self.scan.tree);
        self.scan.tree.insert(dir.clone(), Node::Directory)?;
        former.iter().try_for_each(|(name, node)| self.scan.tree.insert(dir.join(name), node.clone()))?;
        Ok(Inputs { scan: self.scan, ..Inputs::default() })
    }

    /// Adds the file of `--params-file`. A text in UTF-16 or with a byte order mark is decoded.
    pub fn add_params(&mut self, path: &Path) -> io::Result<()> {
        let mut copy = tempfile::tempfile()?;
        let mut add = || {
            let mut from: Box<dyn Read> =
                if is_dash(path) { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
            io::copy(&mut from, &mut copy)?;
            let mut start = Vec::new();
            copy.rewind().and_then(|()| (&copy).take(4).read_to_end(&mut start)).and_then(|_| copy.rewind())?;
            match to_utf8(start.clone()) == start {
                true => self.scan.add_copy(name(PARAMS_FILE), &copy, None),
                false => self.scan.add_copy(name(PARAMS_FILE), Decoder::new(&copy), None),
            }
        };
        add().map_err(at(path))?;
        self.give_params()
    }

    /// Lets the input `params.json` take the place of `PARAMS`, if there is one.
    pub fn give_params(&mut self) -> io::Result<()> {
        match self.scan.tree.file(PARAMS_FILE) {
            Some(_) => self.add_empty(PARAMS_MARK),
            None => Ok(()),
        }
    }

    pub(super) fn add_empty(&mut self, file: &str) -> io::Result<()> {
        self.root = None;
        self.scan.tree.insert(name(file), Node::File(mutirao_files::FileEntry::plain(Object::of(&[]))))
    }

    pub fn is_empty(&self) -> bool {
        self.scan.tree.is_empty()
    }

    /// The size of all files together.
    pub fn bytes(&self) -> u64 {
        self.scan.tree.bytes()
    }

    /// The name of everything in them. It changes when any input does.
    pub fn root(&mut self) -> Object {
        *self.root.get_or_insert_with(|| listing::write(&self.scan.tree, &mut self.scan.local.listings))
    }

    /// Like [`Inputs::root`], but the times of files and the caches of tools do not count.
    pub fn digest(&self) -> String {
        self.original_digest.clone().unwrap_or_else(|| self.compared().digest())
    }

    /// The digest as if these paths, and the directories that were made for them, did not exist.
    pub fn digest_without(&self, paths: impl Iterator<Item = PathBuf>) -> String {
        let mut tree = self.compared();
        for mut name in paths.filter_map(|path| Name::of_path(&path)).filter(|name| !name.is_empty()) {
            tree.remove(&name);
            while name.depth() > 1 && tree.below(&name.parent()).next().is_none() {
                name = name.parent();
                tree.remove(&name);
            }
        }
        tree.digest()
    }

    /// Names the credentials that are left out, and what is sent although Git ignores it. Each note appears once.
    pub(super) fn tell_of_surprises(&self) {
        static TOLD: [Once; 2] = [const { Once::new() }; 2];
        let Scan { tree, withheld, git_ignored, apart, .. } = &self.scan;
        if !withheld.is_empty() {
            TOLD[0].call_once(|| {
                note(&format!("credentials of this program are never sent, so jobs do not get {}", some_of(withheld)))
            });
        }
        let mut surprises = Vec::new();
        for top in git_ignored.iter().filter(|top| !apart.iter().any(|it| *top == it || top.is_below(it))) {
            let entries = || tree.get(top).map(|node| (top, node)).into_iter().chain(tree.below(top));
            let size = |(_, node): (_, &Node)| if let Node::File(file) = node { file.content.size } else { 0 };
            let bytes: u64 = entries().map(size).sum();
            if bytes >= SURPRISING_BYTES || entries().any(|(name, node)| *node != Node::Directory && looks_secret(name))
            {
                surprises.push((top, bytes));
            }
        }
        // Secrets are small, and must not be among those that are only counted.
        surprises.sort_by_key(|(_, bytes)| (*bytes >= SURPRISING_BYTES, Reverse(*bytes)));
        if let Some((first, _)) = surprises.first() {
            let names = some_of(surprises.iter().map(|(name, _)| name.to_string()));
            let size = bytes_text(surprises.iter().map(|(_, bytes)| bytes).sum());
            let pattern = shell_word(&printable(&first.to_string()));
            TOLD[1].call_once(|| {
                note(&format!(
                    "jobs get {names} ({size}), although .gitignore lists them. To leave one out, add `--exclude \
                     {pattern}`, or list it in {IGNORE_FILE}"
                ))
            });
        }
    }

    /// The path of each file that an update compares, and a number that changes with the file.
    pub(crate) fn fingerprints(&self) -> impl Iterator<Item = (String, u64)> {
        let mut compared = self.compared();
        compared.remove(&bundle::installer().parent().child(bundle::ORDER.as_ref()));
        self.scan.tree.files().filter(move |(name, _)| compared.get(name).is_some()).map(|(name, file)| {
            let start = file.content.hash.first_chunk().copied().unwrap_or_default();
            let path = name.to_string();
            (bundle::package_at(&path).unwrap_or(path), u64::from_le_bytes(start) ^ u64::from(file.is_executable()))
        })
    }

    /// Whether this file or directory is sent, under its path or under another one.
    pub(crate) fn covers(&self, path: &Path) -> bool {
        let tree = &self.scan.tree;
        let last = Name::default().child(path.file_name().unwrap_or_default());
        Name::of_path(path).is_some_and(|name| tree.resolve(&name).is_some())
            || tree.get(&last) == Some(&Node::Directory)
            || self.has(path)
    }

    /// Whether this file is one of them.
    pub fn has(&self, path: &Path) -> bool {
        let Some(stamp) = Stamp::at(path).ok().filter(|stamp| stamp.kind.is_file()) else {
            return false;
        };
        let is_same_file = |origin: &Origin| matches!(origin, Origin::Path(_, own) if *own == stamp);
        // Of several inputs with one content, only one is among the origins.
        let last = Name::default().child(path.file_name().unwrap_or_default());
        let mut namesakes =
            self.scan.tree.files().filter(|(name, file)| file.content.size == stamp.size && name.last() == last);
        let has_content = |content| hash_file(path).is_ok_and(|(own, _)| own == content);
        let modified = Some(stamp.modified_nanoseconds());
        self.scan.local.files.values().any(is_same_file)
            || namesakes.any(|(_, file)| file.modified == modified && has_content(file.content))
    }

    /// Whether a job with them needs a worker that knows directories and executable files.
    pub(super) fn needs_tree(&self) -> bool {
        let tree = &self.scan.tree;
        let is_plain = |(name, node): (&Name, &Node)| {
            let top = name.at_top().filter(|top| is_file_name(top) && !is_reserved(top));
            let is_misread = top == Some(PARAMS_FILE) && tree.file(PARAMS_MARK).is_none();
            matches!(node, Node::File(file) if self.is_mode_optional || !file.is_executable())
                && top.is_some()
                && !is_misread
        };
        tree.len() > MAX_FILES || !tree.iter().all(is_plain)
    }
}

/// The path under which a job finds an input. It is empty for `.`, whose content is then the job's directory.
pub(super) fn name_of(typed: &Path, path: &Path, naming: Naming) -> io::Result<Name> {
    if is_dash(path) {
        return Ok(name(STDIN_FILE));
    }
    let typed = Name::of_path(typed).filter(|name| naming == Naming::AsTyped || name.is_empty());
    let last = |path: &Path| Some(Name::default().child(path.file_name()?));
    let real = || last(&fs::canonicalize(path).ok()?);
    let name = typed.or_else(|| last(path)).or_else(real);
    name.ok_or_else(|| at(path)(io::Error::other("expected a path that has a name")))
}

/// Whether files with this name usually have passwords or keys.
fn looks_secret(name: &Name) -> bool {
    let last = name.last().to_string().to_lowercase();
    [".env", ".renviron", ".netrc", ".npmrc", ".pypirc", "id_rsa", "id_ed25519", "id_ecdsa"]
        .iter()
        .any(|it| last.starts_with(it))
        || [".env", ".pem", ".key", ".p12", ".pfx"].iter().any(|it| last.ends_with(it))
        || ["secret", "credential", "password", "token."].iter().any(|it| last.contains(it)) && !last.ends_with(".pyc")
}
