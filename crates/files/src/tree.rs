//! A directory tree whose files are represented by content hashes.
//!
//! Every [`Tree`] is safe to write to a disk: its paths cannot escape, every ancestor of an entry is a directory, and
//! no symlink points outside it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ffi::OsStr;
use std::ops::Bound;
use std::path::{Component, Path, PathBuf};
use std::{fmt, io};

use mutirao_os::FileStamp;

use crate::{Object, refused};

/// The maximum number of files, directories and symlinks in a job's inputs, and likewise in its outputs.
pub const MAX_ENTRIES: usize = 250_000;

/// The maximum length of a path, in bytes and in components.
const MAX_NAME_BYTES: usize = 4096;
pub(crate) const MAX_DEPTH: usize = 256;

/// The maximum number of symlinks followed when resolving a path, as on Linux.
const MAX_HOPS: usize = 40;

/// A relative path within a tree. The default, empty path is the root.
///
/// Components are separated by NUL, so that the contents of a directory sort directly after it.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TreePath(Vec<u8>);

impl TreePath {
    /// Parses a `/`-separated path. `None` if a component is empty, `.` or `..`, or contains a NUL.
    pub fn parse(text: impl AsRef<[u8]>) -> Option<TreePath> {
        let text = text.as_ref();
        let is_valid =
            !text.contains(&0) && text.split(|byte| *byte == b'/').all(|it| !matches!(it, b"" | b"." | b".."));
        is_valid.then(|| TreePath(text.iter().map(|byte| if *byte == b'/' { 0 } else { *byte }).collect()))
    }

    /// Converts a relative path, dropping `.` components. `None` if it is absolute or contains `..`. The result is
    /// empty for `.` itself.
    pub fn from_path(path: &Path) -> Option<TreePath> {
        path.components().try_fold(TreePath::default(), |name, part| match part {
            Component::CurDir => Some(name),
            Component::Normal(part) => Some(name.child(part)),
            _ => None,
        })
    }

    /// Appends a file name that comes from an OS directory listing.
    pub fn child(&self, part: &OsStr) -> TreePath {
        self.join_bytes(part.as_encoded_bytes())
    }

    /// Appends `below` to this path.
    pub fn join(&self, below: &TreePath) -> TreePath {
        if below.is_empty() { self.clone() } else { self.join_bytes(&below.0) }
    }

    fn join_bytes(&self, below: &[u8]) -> TreePath {
        TreePath(if self.is_empty() { below.to_vec() } else { [&self.0, &[0][..], below].concat() })
    }

    /// Converts to a native relative path. Fails if this system would misinterpret a component.
    pub fn to_path(&self) -> io::Result<PathBuf> {
        let path = crate::local::path_from_bytes(self.to_bytes());
        path.ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidFilename, format!("{self:?} is not a valid file name on this system"))
        })
    }

    /// The components joined by `/`.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.iter().map(|byte| if *byte == 0 { b'/' } else { *byte }).collect()
    }

    /// The path as text, if it has a single component and is UTF-8.
    pub fn top_level_name(&self) -> Option<&str> {
        str::from_utf8(&self.0).ok().filter(|_| self.depth() == 1)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The length in bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// The number of components.
    pub fn depth(&self) -> usize {
        self.0.iter().filter(|byte| **byte == 0).count() + usize::from(!self.is_empty())
    }

    pub fn parent(&self) -> TreePath {
        TreePath(self.0[..self.0.iter().rposition(|byte| *byte == 0).unwrap_or(0)].to_vec())
    }

    /// The first component.
    pub fn first(&self) -> TreePath {
        TreePath(self.0.split(|byte| *byte == 0).next().unwrap_or_default().to_vec())
    }

    /// The last component.
    pub fn last(&self) -> TreePath {
        TreePath(self.0.rsplit(|byte| *byte == 0).next().unwrap_or_default().to_vec())
    }

    /// Whether this path is inside `dir`, at any depth.
    pub fn is_below(&self, dir: &TreePath) -> bool {
        self.0.starts_with(&dir.0) && self.0.get(dir.len()).is_some_and(|next| *next == 0 || dir.is_empty())
    }

    /// This path relative to its ancestor `dir`.
    pub fn relative_to(&self, dir: &TreePath) -> TreePath {
        TreePath(self.0.get(dir.len() + usize::from(!dir.is_empty())..).unwrap_or_default().to_vec())
    }

    /// This path, and then the path without each further leading directory: `a/b/c`, `b/c`, `c`.
    pub fn suffixes(&self) -> impl Iterator<Item = TreePath> + use<> {
        std::iter::successors(Some(self.clone()), |path| (path.depth() > 1).then(|| path.relative_to(&path.first())))
    }
}

impl fmt::Display for TreePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.to_bytes()))
    }
}

impl fmt::Debug for TreePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.to_string())
    }
}

/// A regular file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileEntry {
    pub content: Object,
    /// The nine permission bits.
    pub mode: u32,
    /// The modification time in nanoseconds since 1970. `None` if the sender did not provide it.
    pub modified: Option<i64>,
}

impl FileEntry {
    /// Creates an entry with default permissions and no modification time.
    pub fn plain(content: Object) -> FileEntry {
        FileEntry { content, mode: 0o644, modified: None }
    }

    /// Creates an entry with the permissions and modification time of `stamp`.
    pub fn from_stamp(content: Object, stamp: FileStamp) -> FileEntry {
        FileEntry { content, mode: stamp.mode, modified: Some(stamp.modified_nanoseconds()) }
    }

    /// Whether the owner's execute bit is set.
    pub fn is_executable(&self) -> bool {
        self.mode & 0o100 != 0
    }
}

/// An entry of a tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TreeNode {
    /// A directory and its nine permission bits.
    Directory(u32),
    File(FileEntry),
    /// A symlink and its target.
    Link(Vec<u8>),
}

impl TreeNode {
    /// A directory whose permissions are unknown, such as the implicit parent of an entry. It restricts nothing.
    pub const DIRECTORY: TreeNode = TreeNode::Directory(0o777);

    pub fn is_directory(&self) -> bool {
        matches!(self, TreeNode::Directory(_))
    }

    /// The bytes that [`Tree::digest`] hashes: `d` for a directory, `f` with a file's content and executable bit,
    /// or `l` with a link's target.
    pub fn summary(&self) -> Vec<u8> {
        match self {
            TreeNode::Directory(_) => b"d".to_vec(),
            TreeNode::File(file) => format!("f{} {}", file.content, file.is_executable()).into_bytes(),
            TreeNode::Link(target) => [b"l", &target[..]].concat(),
        }
    }

    /// Splits a symlink target into the number of leading `..` and the remaining path. `None` if it has another form:
    /// `..` after a name could lead anywhere, because that name may be a symlink too.
    pub fn parse_link_target(text: &[u8]) -> Option<(usize, TreePath)> {
        if text.is_empty() || text.len() > MAX_NAME_BYTES || text.starts_with(b"/") {
            return None;
        }
        let mut parts = text.split(|byte| *byte == b'/').filter(|part| !matches!(*part, b"" | b".")).peekable();
        let ups = std::iter::from_fn(|| parts.next_if(|part| *part == b"..")).count();
        let down = parts.try_fold(TreePath::default(), |name, part| Some(name.join(&TreePath::parse(part)?)))?;
        Some((ups, down))
    }

    /// Resolves the target `text` of the symlink at `name`. Returns `None` if it could be outside the tree.
    pub fn target(name: &TreePath, text: &[u8]) -> Option<TreePath> {
        let (ups, down) = TreeNode::parse_link_target(text).filter(|(ups, _)| *ups < name.depth())?;
        Some((0..ups).fold(name.parent(), |dir, _| dir.parent()).join(&down))
    }
}

/// A directory tree as a sorted map from paths to entries. A directory precedes its contents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tree(BTreeMap<TreePath, TreeNode>);

impl Tree {
    /// Inserts an entry and its parent directories. Inserting an identical entry again is allowed. A
    /// directory that is inserted twice has the permissions that both give.
    ///
    /// Fails without inserting the entry if another entry conflicts with it, the path is too long, or it is a symlink
    /// that escapes the tree.
    pub fn insert(&mut self, name: TreePath, node: TreeNode) -> io::Result<()> {
        if name.is_empty() || name.len() > MAX_NAME_BYTES || name.depth() > MAX_DEPTH {
            let limit = format!("1 to {MAX_NAME_BYTES} bytes and at most {MAX_DEPTH} parts");
            return Err(refused(format!("cannot transfer {name:?}: expected a path of {limit}")));
        }
        if matches!(&node, TreeNode::Link(text) if TreeNode::target(&name, text).is_none()) {
            return Err(refused(format!(
                "the link {name:?} may point outside the job's directory, so it cannot be transferred; \
                 replace it with a copy of its target"
            )));
        }
        let parent = name.parent();
        if !parent.is_empty() && !self.get(&parent).is_some_and(TreeNode::is_directory) {
            self.insert(parent, TreeNode::DIRECTORY)?;
        }
        match self.0.entry(name) {
            Entry::Vacant(place) => _ = place.insert(node),
            Entry::Occupied(mut other) => match (other.get_mut(), node) {
                (TreeNode::Directory(mode), TreeNode::Directory(limit)) => *mode &= limit,
                (known, node) if *known == node => {}
                _ => return Err(refused(format!("two different files have the name {:?}", other.key()))),
            },
        }
        Ok(())
    }

    /// 32 hexadecimal digits that depend on the tree's names, contents, symlinks and executable bits, but not on any
    /// time.
    pub fn digest(&self) -> String {
        let mut text = Vec::new();
        for (name, node) in self.iter() {
            text.extend([&name.to_bytes()[..], b"\0", &node.summary(), b"\0"].concat());
        }
        Object::of(&text).to_string()[..32].to_owned()
    }

    /// Adds the entries of another tree, skipping those that conflict with existing entries.
    pub fn merge_missing(&mut self, other: &Tree) {
        for (name, node) in other.iter() {
            let _: io::Result<()> = self.insert(name.clone(), node.clone());
        }
    }

    /// Removes an entry and its descendants.
    pub fn remove(&mut self, name: &TreePath) -> Option<TreeNode> {
        for below in Vec::from_iter(self.descendants(name).map(|(below, _)| below.clone())) {
            self.0.remove(&below);
        }
        self.0.remove(name)
    }

    pub fn get(&self, name: &TreePath) -> Option<&TreeNode> {
        self.0.get(name)
    }

    /// Looks up a regular file by its `/`-separated path.
    pub fn file(&self, path: &str) -> Option<&FileEntry> {
        if let TreeNode::File(file) = self.get(&TreePath::parse(path)?)? { Some(file) } else { None }
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&TreePath, &TreeNode)> {
        self.0.iter()
    }

    /// Iterates over the regular files.
    pub fn files(&self) -> impl Iterator<Item = (&TreePath, &FileEntry)> {
        self.iter().filter_map(|(name, node)| if let TreeNode::File(file) = node { Some((name, file)) } else { None })
    }

    /// The size of all files together, in bytes.
    pub fn bytes(&self) -> u64 {
        self.files().fold(0, |sum, (_, file)| sum.saturating_add(file.content.size))
    }

    /// Iterates over all descendants of a directory.
    pub fn descendants<'t>(&'t self, dir: &TreePath) -> impl Iterator<Item = (&'t TreePath, &'t TreeNode)> {
        self.0.range((Bound::Excluded(dir), Bound::Unbounded)).take_while(move |(name, _)| name.is_below(dir))
    }

    /// Iterates over an entry and its descendants.
    pub fn subtree<'t>(&'t self, top: &TreePath) -> impl Iterator<Item = (&'t TreePath, &'t TreeNode)> {
        self.0.get_key_value(top).into_iter().chain(self.descendants(top))
    }

    pub fn has_links(&self) -> bool {
        self.0.values().any(|node| matches!(node, TreeNode::Link(_)))
    }

    /// Resolves all symlinks in a path. Returns `None` if the target does not exist.
    pub fn resolve(&self, name: &TreePath) -> Option<TreePath> {
        let mut real = TreePath::default();
        let mut rest = name.clone();
        let mut hops = 0;
        while !rest.is_empty() {
            let first = rest.first();
            rest = rest.relative_to(&first);
            real = real.join(&first);
            if let TreeNode::Link(text) = self.get(&real)? {
                hops += 1;
                rest = TreeNode::target(&real, text).filter(|_| hops <= MAX_HOPS)?.join(&rest);
                real = TreePath::default();
            }
        }
        Some(real)
    }

    /// Returns the tree with each symlink replaced by a copy of its target, for receivers without symlinks. Dangling
    /// and cyclic symlinks are omitted.
    pub fn without_links(&self) -> io::Result<Tree> {
        let mut copy = Tree::default();
        self.copy_dereferenced(&TreePath::default(), &TreePath::default(), &mut Vec::new(), &mut copy)?;
        Ok(copy)
    }

    /// Copies the directory `from` to `to`. `links` lists the symlinks that were followed to get here.
    fn copy_dereferenced(
        &self,
        from: &TreePath,
        to: &TreePath,
        links: &mut Vec<TreePath>,
        copy: &mut Tree,
    ) -> io::Result<()> {
        for (name, node) in self.descendants(from) {
            if copy.len() > self.len() + MAX_ENTRIES {
                return Err(refused(format!("the symbolic links expand to more than {MAX_ENTRIES} files")));
            }
            let place = to.join(&name.relative_to(from));
            let TreeNode::Link(_) = node else {
                copy.insert(place, node.clone())?;
                continue;
            };
            let is_loop = |real: &TreePath| name.is_below(real) || links.iter().any(|link| link.is_below(real));
            let Some(real) = self.resolve(name).filter(|real| !is_loop(real)) else { continue };
            copy.insert(place.clone(), self.0[&real].clone())?;
            links.push(name.clone());
            self.copy_dereferenced(&real, &place, links, copy)?;
            links.pop();
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn name(text: &str) -> TreePath {
        TreePath::parse(text).unwrap()
    }

    /// Builds a tree from entries such as `dir/`, `file=content` and `link>target`.
    pub(crate) fn tree(words: &str) -> Tree {
        let mut tree = Tree::default();
        for word in words.split_whitespace() {
            let (path, node) = match (word.split_once('='), word.split_once('>')) {
                (Some((path, content)), _) => (path, TreeNode::File(FileEntry::plain(Object::of(content.as_bytes())))),
                (_, Some((path, target))) => (path, TreeNode::Link(target.into())),
                _ => (word.trim_end_matches('/'), TreeNode::DIRECTORY),
            };
            tree.insert(name(path), node).unwrap();
        }
        tree
    }

    #[test]
    fn paths_cannot_escape_and_sort_directly_after_their_directory() {
        for wrong in ["", "/a", "a/", "a//b", "./a", "a/../b", "..", "a\0b"] {
            assert_eq!(TreePath::parse(wrong), None, "{wrong}");
        }
        let names = Vec::from_iter(tree("a.b=1 a/z=1 a-=1").iter().map(|(name, _)| name.to_string()));
        assert_eq!(names, ["a", "a/z", "a-", "a.b"]);
    }

    #[test]
    fn symlinks_cannot_escape_or_have_children() {
        let mut links = tree("here>. sub/up>.. sub/deep/file>../../here/x");
        for (path, text) in [("a", ".."), ("a", "/etc"), ("sub/a", "../.."), ("a", "here/.."), ("a", "")] {
            assert!(links.insert(name(path), TreeNode::Link(text.into())).is_err(), "{path} -> {text}");
        }
        assert!(links.insert(name("here/file"), TreeNode::DIRECTORY).is_err());
        assert!(links.insert(name("sub/up/out"), TreeNode::Link("../..".into())).is_err());
    }

    #[test]
    fn symlinks_become_copies_unless_dangling_or_cyclic() {
        let linked = tree("lib/a=1 lib/b>a lib64>lib lib/self>. lock>nobody one>two two>one x/y>../z z/x>../x z/f=2");
        let copies = tree("lib/a=1 lib/b=1 lib64/a=1 lib64/b=1 x/y/f=2 z/f=2 z/x/");
        assert_eq!(linked.without_links().unwrap(), copies);
    }
}
