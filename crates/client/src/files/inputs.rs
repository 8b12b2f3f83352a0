//! Finds the input files and directories of jobs, and assigns each the path under which a job sees it. Anything that
//! cannot be sent causes an error before the upload starts.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Once, OnceLock};

use mutirao_files::local::{ObjectOrigin, hash_file, with_path};
pub use mutirao_files::scan::Exclusions;
use mutirao_files::scan::{InputScan, PrivateFile};
use mutirao_files::{Object, TreeNode, TreePath, listing, sqlite};
use mutirao_os::{FileStamp, state_directory};
use mutirao_wire::InvalidInput;
use mutirao_wire::files::{PARAMS_FILE, PARAMS_MARK, STDIN_FILE};
use mutirao_wire::text::TextDecoder;

use super::compiled::CompiledInput;
use super::incidental::StandIn;
use super::places::{name_outside, place_of};
use super::{format_paths, is_dash, note};
use crate::user_files::{canonical, links};

/// Where a job finds an input with a nested relative path, such as `data/a.csv`.
#[derive(Clone, Copy, PartialEq)]
pub enum InputNaming {
    /// Under its last component, `a.csv`. This is the default for `mutirao submit`.
    LastPart,
    /// Under its full path, `data/a.csv`. `mutirao each` uses this, because its commands are written for the current
    /// directory.
    AsTyped,
}

/// The inputs of a command, by the paths under which its jobs find them.
#[derive(Default)]
pub struct InputFiles {
    pub(super) scan: InputScan,
    /// The cached hash and size of the top-level listing of the inputs. It is cleared whenever an input is added.
    pub(super) root: Option<Object>,
    /// The files and directories that the user named, with their local paths.
    pub(super) named: HashMap<TreePath, PathBuf>,
    /// What is compared in place of the entries that are outputs of the same batch.
    pub(super) stand_ins: BTreeMap<TreePath, StandIn>,
    /// The outputs of the same batch that were removed from these inputs.
    pub(super) left_out_outputs: Vec<TreePath>,
    /// The entries that were [read again](InputFiles::read_again), because earlier jobs of the run have written them.
    pub(crate) forwarded: BTreeSet<TreePath>,
    /// The directory at which the relative paths that the user named start. Empty for the current one.
    pub(super) base: PathBuf,
    /// The digest that these inputs had before `--output .` merged the jobs' own changes into them.
    pub(super) original_digest: Option<String>,
    /// The forwarded files that the run's own jobs have edited, which no output of a dependency may replace.
    pub(crate) edited_by_run: Vec<TreePath>,
    /// The cached result of [`InputFiles::compiled`].
    pub(super) compiled: OnceLock<Vec<CompiledInput>>,
    /// The cached result of [`InputFiles::private_files`].
    pub(super) private: OnceLock<Vec<PrivateFile>>,
}

fn name(text: &str) -> TreePath {
    TreePath::parse(text).expect("our names are valid")
}

impl InputFiles {
    /// Finds and hashes everything that these paths name. `-` is standard input, which is read to its end.
    pub fn find(paths: &[PathBuf], naming: InputNaming, exclusions: &Exclusions) -> io::Result<InputFiles> {
        InputFiles::with_datasets(paths, &[], naming, exclusions)
    }

    /// Like [`InputFiles::find`], and also finds the `datasets` that are uploaded, which always keep their paths.
    pub fn with_datasets(
        paths: &[PathBuf],
        datasets: &[PathBuf],
        naming: InputNaming,
        exclusions: &Exclusions,
    ) -> io::Result<InputFiles> {
        InputFiles::find_in(Path::new(""), paths, datasets, naming, exclusions)
    }

    /// Like [`InputFiles::with_datasets`], for paths that are relative to `base`.
    pub(crate) fn find_in(
        base: &Path,
        paths: &[PathBuf],
        datasets: &[PathBuf],
        naming: InputNaming,
        exclusions: &Exclusions,
    ) -> io::Result<InputFiles> {
        let mut scan = InputScan {
            hash_cache_dir: state_directory().ok().map(|dir| dir.join("hashes")),
            check_links: Some(|path| links::follow(path).map(drop)),
            ..InputScan::default()
        };
        let mut named = HashMap::new();
        // A path outside a project must not mix with the project's own entry of that name, or with another such path.
        let is_taken = |name: &TreePath, path: &Path, named: &HashMap<TreePath, PathBuf>| {
            let is_in_project = |root: &PathBuf| name.to_path().is_ok_and(|name| root.join(name).exists());
            let has_namesake = || named.get(name).is_some_and(|other| other != path);
            exclusions
                .project
                .as_ref()
                .is_some_and(|root| place_of(path).is_some() && (is_in_project(root) || has_namesake()))
        };
        for typed in datasets.iter().filter(|path| path.is_relative()) {
            let name = name_of(typed, &base.join(typed), InputNaming::AsTyped)?;
            if is_taken(&name, typed, &named) {
                let advice = "the project has an entry of the same name; send it with --input";
                return Err(with_path(typed)(io::Error::other(advice)));
            }
            scan.add(name.clone(), base, typed, exclusions)?;
            named.insert(name.clone(), base.join(typed));
            scan.added_separately.push(name);
        }
        for typed in paths {
            let path = &base.join(typed);
            let mut name = name_of(typed, path, naming)?;
            if is_taken(&name, path, &named) {
                name = name_outside(path).unwrap_or(name);
            }
            match is_dash(path) {
                true => scan
                    .add_stream(name.clone(), exclusions.limited(io::stdin().lock()), None)
                    .map_err(with_path(path))?,
                false => scan.add(name.clone(), base, typed, exclusions)?,
            }
            // A database's logs have its latest commits.
            for (log, suffix) in sqlite::logs_of(&canonical(path)) {
                scan.add(sqlite::member_name(&name, suffix), Path::new(""), &log, exclusions)?;
                named.insert(sqlite::member_name(&name, suffix), sqlite::member(path, suffix));
            }
            named.insert(name, path.clone());
        }
        // Drop the marker file that makes `params.json` replace the job's parameters. Only an explicit request may add it.
        scan.tree.remove(&name(PARAMS_MARK));
        Ok(InputFiles { scan, named, base: base.to_owned(), ..InputFiles::default() })
    }

    /// Like [`InputFiles::find`], for `each` and `--file`. It rejects `-`, because the jobs themselves may be read from
    /// standard input.
    pub fn find_for_batch(
        paths: &[PathBuf],
        datasets: &[PathBuf],
        naming: InputNaming,
        exclusions: &Exclusions,
    ) -> Result<InputFiles, InvalidInput> {
        if paths.iter().any(|path| is_dash(path)) {
            return Err("--input - is only for a single job; expected a file or a directory".into());
        }
        let option = if datasets.is_empty() { "--input" } else { "--input or --dataset" };
        InputFiles::with_datasets(paths, datasets, naming, exclusions)
            .map_err(|error| format!("{option} {error}").into())
    }

    /// Inputs whose contents the master already has.
    pub(crate) fn at_master(tree: mutirao_files::Tree) -> InputFiles {
        InputFiles { scan: InputScan { tree, ..InputScan::default() }, ..InputFiles::default() }
    }

    /// Moves all inputs except a software bundle into the directory `dir`, for an upload.
    pub(crate) fn moved_into(mut self, dir: &TreePath) -> io::Result<InputFiles> {
        self.note_skipped_credentials();
        let former = std::mem::take(&mut self.scan.tree);
        self.scan.tree.insert(dir.clone(), TreeNode::DIRECTORY)?;
        for (name, node) in former.iter() {
            let is_bundle = name.first().top_level_name() == Some(mutirao_wire::conda::BUNDLE);
            self.scan.tree.insert(if is_bundle { name.clone() } else { dir.join(name) }, node.clone())?;
        }
        Ok(InputFiles { scan: self.scan, ..InputFiles::default() })
    }

    /// Adds the file of `--params-file`. A text in UTF-16 or with a byte order mark is decoded.
    pub fn add_params(&mut self, path: &Path) -> io::Result<()> {
        let mut add = || {
            let from: Box<dyn Read> = if is_dash(path) {
                Box::new(io::stdin())
            } else {
                Box::new(links::follow(path).and_then(|_| File::open(path))?)
            };
            self.scan.add_stream(name(PARAMS_FILE), TextDecoder::new(from), None)
        };
        add().map_err(with_path(path))?;
        self.use_params_file()
    }

    /// If `params.json` is among the inputs, marks it as the replacement for the job's `PARAMS` field.
    pub fn use_params_file(&mut self) -> io::Result<()> {
        match self.scan.tree.file(PARAMS_FILE) {
            Some(_) => self.add_empty(PARAMS_MARK),
            None => Ok(()),
        }
    }

    pub(super) fn add_empty(&mut self, file: &str) -> io::Result<()> {
        self.root = None;
        self.scan.tree.insert(name(file), TreeNode::File(mutirao_files::FileEntry::plain(Object::of(&[]))))
    }

    /// Adds a directory or an empty file, unless an input has this name.
    pub(crate) fn add_missing(&mut self, name: TreePath, node: TreeNode) -> io::Result<()> {
        self.root = None;
        if self.scan.tree.get(&name).is_some() { Ok(()) } else { self.scan.tree.insert(name, node) }
    }

    /// Makes one entry what it now is in the current directory. The entries of a directory stay as they are.
    pub(super) fn read_again(&mut self, name: &TreePath) -> io::Result<()> {
        (self.root, self.compiled, self.private) = Default::default();
        self.forwarded.insert(name.clone());
        // A file outside the named paths is checked for privacy like one in a named directory.
        self.named.entry(TreePath::default()).or_insert_with(|| ".".into());
        let path = &name.to_path()?;
        let tree = &mut self.scan.tree;
        // A link that leads outside the directory is sent as its target.
        let is_sent_as_link = |text: &Vec<u8>| TreeNode::target(name, text).is_some();
        let link = fs::read_link(path).ok().map(|text| text.into_os_string().into_encoded_bytes());
        let link = link.filter(is_sent_as_link);
        if link.is_none() && path.is_dir() {
            if !tree.get(name).is_some_and(TreeNode::is_directory) {
                tree.remove(name);
            }
            return tree.insert(name.clone(), TreeNode::Directory(FileStamp::at(path)?.directory_mode()));
        }
        tree.remove(name);
        match link {
            Some(text) => tree.insert(name.clone(), TreeNode::Link(text)),
            None if path.is_file() => self.scan.add(name.clone(), Path::new(""), path, &Exclusions::default()),
            None => Ok(()),
        }
    }

    pub(crate) fn tree(&self) -> &mutirao_files::Tree {
        &self.scan.tree
    }

    /// The files and directories that the user named.
    pub(crate) fn named_entries(&self) -> impl Iterator<Item = &TreePath> {
        self.named.keys()
    }

    /// An input file, and the absolute path from which it was read.
    pub(crate) fn local_file(&self, name: &TreePath) -> Option<(PathBuf, mutirao_files::FileEntry)> {
        let TreeNode::File(file) = self.scan.tree.get(name)? else { return None };
        let (input, within) = self.source_of(name).filter(|(input, _)| !is_dash(input))?;
        Some((std::path::absolute(input).ok()?.components().chain(within.components()).collect(), *file))
    }

    /// Whether this entry belongs to a dataset.
    pub(crate) fn is_dataset(&self, name: &TreePath) -> bool {
        self.scan.added_separately.iter().any(|top| name == top || name.is_below(top))
    }

    /// The package environments that were left out of a project.
    pub fn skipped_environments(&self) -> &[PathBuf] {
        &self.scan.skipped_environments
    }

    pub fn is_empty(&self) -> bool {
        self.scan.tree.is_empty()
    }

    /// The size of all files together.
    pub fn bytes(&self) -> u64 {
        self.scan.tree.bytes()
    }

    /// The root object of the inputs' listing. It changes when any input does.
    pub fn root(&mut self) -> Object {
        *self.root.get_or_insert_with(|| listing::write(&self.scan.tree, &mut self.scan.local.listings))
    }

    /// A digest of the inputs. Unlike [`InputFiles::root`], it ignores modification times and tool caches.
    pub fn digest(&self) -> String {
        self.original_digest.clone().unwrap_or_else(|| self.compared().digest())
    }

    /// The digest as if these paths, and the directories that were made for them, did not exist.
    pub fn digest_without(&self, paths: impl Iterator<Item = PathBuf>) -> String {
        let mut tree = self.compared();
        for mut name in paths.filter_map(|path| TreePath::from_path(&path)).filter(|name| !name.is_empty()) {
            tree.remove(&name);
            while name.depth() > 1 && tree.descendants(&name.parent()).next().is_none() {
                name = name.parent();
                tree.remove(&name);
            }
        }
        tree.digest()
    }

    /// Tells the user once about credentials that are excluded.
    pub(super) fn note_skipped_credentials(&self) {
        static SHOWN: Once = Once::new();
        if !self.scan.skipped_credentials.is_empty() {
            let paths = format_paths(&self.scan.skipped_credentials);
            SHOWN.call_once(|| note(&format!("mutirao's own credentials are never sent, so jobs do not get {paths}")));
        }
    }

    /// Whether this local file is among the inputs.
    pub fn has(&self, path: &Path) -> bool {
        let Some(stamp) = FileStamp::at(path).ok().filter(|stamp| stamp.kind.is_file()) else {
            return false;
        };
        let is_same_file = |origin: &ObjectOrigin| matches!(origin, ObjectOrigin::Path(_, own) if *own == stamp);
        // Only one origin is recorded for inputs with identical content, so also match by name, mtime and hash.
        let last = TreePath::default().child(path.file_name().unwrap_or_default());
        let mut same_named =
            self.scan.tree.files().filter(|(name, file)| file.content.size == stamp.size && name.last() == last);
        let has_content = |content| hash_file(path).is_ok_and(|(own, _)| own == content);
        let modified = Some(stamp.modified_nanoseconds());
        self.scan.local.files.values().any(is_same_file)
            || same_named.any(|(_, file)| file.modified == modified && has_content(file.content))
    }
}

/// The path under which a job finds an input. It is empty for `.`, whose content is then the job's directory.
pub(crate) fn name_of(typed: &Path, path: &Path, naming: InputNaming) -> io::Result<TreePath> {
    if is_dash(path) {
        return Ok(name(STDIN_FILE));
    }
    let typed = TreePath::from_path(typed).filter(|name| naming == InputNaming::AsTyped || name.is_empty());
    let last = |path: &Path| Some(TreePath::default().child(path.file_name()?));
    let real = || last(&fs::canonicalize(path).ok()?);
    let name = typed.or_else(|| last(path)).or_else(real);
    name.ok_or_else(|| with_path(path)(io::Error::other("expected a path that ends in a file or directory name")))
}
