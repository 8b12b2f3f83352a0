//! A directory with everything in it, as names of objects.
//!
//! Every [`Tree`] is safe to write to a disk: its names lead nowhere but down, all that is above a name is a directory,
//! and no link leads out of it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::ops::Bound;
use std::path::{Component, Path, PathBuf};
use std::{fmt, io};

use mutirao_os::Stamp;

use crate::{Object, refused};

/// The most files, directories and links among the inputs of a job, and among its outputs.
pub const MAX_ENTRIES: usize = 250_000;

/// The most bytes of a path, and the most parts.
const MAX_NAME_BYTES: usize = 4096;
pub(crate) const MAX_DEPTH: usize = 256;

/// The most links that one path may lead through, as on Linux.
const MAX_HOPS: usize = 40;

/// A relative path. The default stands for the tree itself.
///
/// Its parts are separated by NUL, so that everything in a directory is sorted directly behind that directory.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name(Vec<u8>);

impl Name {
    /// Reads parts with `/` between them. `None` if one is empty, `.` or `..`, or has a NUL.
    pub fn parse(text: impl AsRef<[u8]>) -> Option<Name> {
        let text = text.as_ref();
        let is_valid =
            !text.contains(&0) && text.split(|byte| *byte == b'/').all(|it| !matches!(it, b"" | b"." | b".."));
        is_valid.then(|| Name(text.iter().map(|byte| if *byte == b'/' { 0 } else { *byte }).collect()))
    }

    /// The name of a path without its `.`, if that leads nowhere but down. It is empty for `.` itself.
    pub fn of_path(path: &Path) -> Option<Name> {
        path.components().try_fold(Name::default(), |name, part| match part {
            Component::CurDir => Some(name),
            Component::Normal(part) => Some(name.child(part)),
            _ => None,
        })
    }

    /// The name of an entry that the system has listed in this directory.
    pub fn child(&self, part: &OsStr) -> Name {
        self.with(part.as_encoded_bytes())
    }

    /// `below`, inside this directory.
    pub fn join(&self, below: &Name) -> Name {
        if below.is_empty() { self.clone() } else { self.with(&below.0) }
    }

    fn with(&self, below: &[u8]) -> Name {
        Name(if self.is_empty() { below.to_vec() } else { [&self.0, &[0][..], below].concat() })
    }

    /// The relative path on this system. Fails if the system would read a part of it as something else.
    pub fn to_path(&self) -> io::Result<PathBuf> {
        let path = crate::local::path_of(self.to_bytes());
        path.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidFilename, format!("this system cannot name {self:?}")))
    }

    /// The parts with `/` between them.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.iter().map(|byte| if *byte == 0 { b'/' } else { *byte }).collect()
    }

    /// The text of a name at the top, if it is UTF-8.
    pub fn at_top(&self) -> Option<&str> {
        str::from_utf8(&self.0).ok().filter(|_| self.depth() == 1)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of its bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// The number of its parts.
    pub fn depth(&self) -> usize {
        self.0.iter().filter(|byte| **byte == 0).count() + usize::from(!self.is_empty())
    }

    /// The directory that holds it.
    pub fn parent(&self) -> Name {
        Name(self.0[..self.0.iter().rposition(|byte| *byte == 0).unwrap_or(0)].to_vec())
    }

    /// Its first part.
    pub fn first(&self) -> Name {
        Name(self.0.split(|byte| *byte == 0).next().unwrap_or_default().to_vec())
    }

    /// Its last part.
    pub fn last(&self) -> Name {
        Name(self.0.rsplit(|byte| *byte == 0).next().unwrap_or_default().to_vec())
    }

    /// Whether it is somewhere inside this directory.
    pub fn is_below(&self, dir: &Name) -> bool {
        self.0.starts_with(&dir.0) && self.0.get(dir.len()).is_some_and(|next| *next == 0 || dir.is_empty())
    }

    /// The path from a directory that it is below.
    pub fn within(&self, dir: &Name) -> Name {
        Name(self.0.get(dir.len() + usize::from(!dir.is_empty())..).unwrap_or_default().to_vec())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.to_bytes()))
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.to_string())
    }
}

/// A regular file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileEntry {
    pub content: Object,
    /// The nine bits of its permissions.
    pub mode: u32,
    /// The time of modification in nanoseconds since 1970. `None` if the sender has not told it.
    pub modified: Option<i64>,
}

impl FileEntry {
    /// A file of which only the content is known.
    pub fn plain(content: Object) -> FileEntry {
        FileEntry { content, mode: 0o644, modified: None }
    }

    /// A file with the permissions and the time of this stamp.
    pub fn stamped(content: Object, stamp: Stamp) -> FileEntry {
        FileEntry { content, mode: stamp.mode, modified: Some(stamp.modified_nanoseconds()) }
    }

    /// Whether its owner may execute it.
    pub fn is_executable(&self) -> bool {
        self.mode & 0o100 != 0
    }
}

/// What a name in a tree stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Node {
    Directory,
    File(FileEntry),
    /// A symbolic link with this text.
    Link(Vec<u8>),
}

impl Node {
    /// How many directories the text of a link goes up, and the path that it then goes down. `None` if it has another
    /// form. With `..` behind a name it could lead anywhere, because that name may be a link too.
    pub fn read_link(text: &[u8]) -> Option<(usize, Name)> {
        if text.is_empty() || text.len() > MAX_NAME_BYTES || text.starts_with(b"/") {
            return None;
        }
        let mut parts = text.split(|byte| *byte == b'/').filter(|part| !matches!(*part, b"" | b".")).peekable();
        let ups = std::iter::from_fn(|| parts.next_if(|part| *part == b"..")).count();
        let down = parts.try_fold(Name::default(), |name, part| Some(name.join(&Name::parse(part)?)))?;
        Some((ups, down))
    }

    /// The name that a link with this name and text leads to. `None` if that may be outside the tree.
    pub fn target(name: &Name, text: &[u8]) -> Option<Name> {
        let (ups, down) = Node::read_link(text).filter(|(ups, _)| *ups < name.depth())?;
        Some((0..ups).fold(name.parent(), |dir, _| dir.parent()).join(&down))
    }
}

/// The entries of a directory and of all below it. A directory comes before what it holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tree(BTreeMap<Name, Node>);

impl Tree {
    /// Adds an entry and the directories above it. An equal entry may be there already.
    ///
    /// Fails if something else is in the way, the path is too long, or a link leads out. The entry is not added then.
    pub fn insert(&mut self, name: Name, node: Node) -> io::Result<()> {
        if name.is_empty() || name.len() > MAX_NAME_BYTES || name.depth() > MAX_DEPTH {
            let limit = format!("1 to {MAX_NAME_BYTES} bytes and at most {MAX_DEPTH} parts");
            return Err(refused(format!("expected a path of {limit}, not {name:?}")));
        }
        if matches!(&node, Node::Link(text) if Node::target(&name, text).is_none()) {
            return Err(refused(format!("the link {name:?} leads out of its directory")));
        }
        let parent = name.parent();
        if !parent.is_empty() && self.get(&parent) != Some(&Node::Directory) {
            self.insert(parent, Node::Directory)?;
        }
        match self.0.entry(name) {
            std::collections::btree_map::Entry::Vacant(place) => _ = place.insert(node),
            std::collections::btree_map::Entry::Occupied(other) if *other.get() == node => {}
            other => return Err(refused(format!("two different files have the name {:?}", other.key()))),
        }
        Ok(())
    }

    /// 32 hexadecimal digits that depend on its names, contents, links and executable bits, but not on any time.
    pub fn digest(&self) -> String {
        let mut text = Vec::new();
        for (name, node) in self.iter() {
            let what = match node {
                Node::Directory => b"d".to_vec(),
                Node::File(file) => format!("f{} {}", file.content, file.is_executable()).into_bytes(),
                Node::Link(target) => [b"l", &target[..]].concat(),
            };
            text.extend([&name.to_bytes()[..], b"\0", &what, b"\0"].concat());
        }
        Object::of(&text).to_string()[..32].to_owned()
    }

    /// Adds the entries of another tree, except where this one has something in their way.
    pub fn underlay(&mut self, other: &Tree) {
        for (name, node) in other.iter() {
            let _: io::Result<()> = self.insert(name.clone(), node.clone());
        }
    }

    /// Removes an entry and all below it.
    pub fn remove(&mut self, name: &Name) -> Option<Node> {
        for below in Vec::from_iter(self.below(name).map(|(below, _)| below.clone())) {
            self.0.remove(&below);
        }
        self.0.remove(name)
    }

    pub fn get(&self, name: &Name) -> Option<&Node> {
        self.0.get(name)
    }

    /// The regular file with this path, which has `/` between its parts.
    pub fn file(&self, path: &str) -> Option<&FileEntry> {
        if let Node::File(file) = self.get(&Name::parse(path)?)? { Some(file) } else { None }
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Name, &Node)> {
        self.0.iter()
    }

    /// The regular files.
    pub fn files(&self) -> impl Iterator<Item = (&Name, &FileEntry)> {
        self.iter().filter_map(|(name, node)| if let Node::File(file) = node { Some((name, file)) } else { None })
    }

    /// The size of all files together, in bytes.
    pub fn bytes(&self) -> u64 {
        self.files().fold(0, |sum, (_, file)| sum.saturating_add(file.content.size))
    }

    /// Everything inside a directory.
    pub fn below<'t>(&'t self, dir: &Name) -> impl Iterator<Item = (&'t Name, &'t Node)> {
        self.0.range((Bound::Excluded(dir), Bound::Unbounded)).take_while(move |(name, _)| name.is_below(dir))
    }

    pub fn has_links(&self) -> bool {
        self.0.values().any(|node| matches!(node, Node::Link(_)))
    }

    /// The name at which a path ends if all links are followed. `None` if nothing is there.
    pub fn resolve(&self, name: &Name) -> Option<Name> {
        let mut real = Name::default();
        let mut rest = name.clone();
        let mut hops = 0;
        while !rest.is_empty() {
            let first = rest.first();
            rest = rest.within(&first);
            real = real.join(&first);
            if let Node::Link(text) = self.get(&real)? {
                hops += 1;
                rest = Node::target(&real, text).filter(|_| hops <= MAX_HOPS)?.join(&rest);
                real = Name::default();
            }
        }
        Some(real)
    }

    /// The same with a copy of its target in the place of each link, for receivers that have no links. Links that lead
    /// nowhere or into a loop are left out.
    pub fn without_links(&self) -> io::Result<Tree> {
        let mut copy = Tree::default();
        self.copy_following(&Name::default(), &Name::default(), &mut Vec::new(), &mut copy)?;
        Ok(copy)
    }

    /// Copies the directory `from` to `to`. `links`: those that were followed to get here.
    fn copy_following(&self, from: &Name, to: &Name, links: &mut Vec<Name>, copy: &mut Tree) -> io::Result<()> {
        for (name, node) in self.below(from) {
            if copy.len() > self.len() + MAX_ENTRIES {
                return Err(refused(format!("the links stand for more than {MAX_ENTRIES} files")));
            }
            let place = to.join(&name.within(from));
            let Node::Link(_) = node else {
                copy.insert(place, node.clone())?;
                continue;
            };
            let is_loop = |real: &Name| name.is_below(real) || links.iter().any(|link| link.is_below(real));
            let Some(real) = self.resolve(name).filter(|real| !is_loop(real)) else { continue };
            copy.insert(place.clone(), self.0[&real].clone())?;
            links.push(name.clone());
            self.copy_following(&real, &place, links, copy)?;
            links.pop();
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn name(text: &str) -> Name {
        Name::parse(text).unwrap()
    }

    /// A tree from words such as `dir/`, `file=content` and `link>target`.
    pub(crate) fn tree(words: &str) -> Tree {
        let mut tree = Tree::default();
        for word in words.split_whitespace() {
            let (path, node) = match (word.split_once('='), word.split_once('>')) {
                (Some((path, content)), _) => (path, Node::File(FileEntry::plain(Object::of(content.as_bytes())))),
                (_, Some((path, target))) => (path, Node::Link(target.into())),
                _ => (word.trim_end_matches('/'), Node::Directory),
            };
            tree.insert(name(path), node).unwrap();
        }
        tree
    }

    #[test]
    fn names_lead_nowhere_but_down_and_are_sorted_behind_their_directory() {
        for wrong in ["", "/a", "a/", "a//b", "./a", "a/../b", "..", "a\0b"] {
            assert_eq!(Name::parse(wrong), None, "{wrong}");
        }
        let names = Vec::from_iter(tree("a.b=1 a/z=1 a-=1").iter().map(|(name, _)| name.to_string()));
        assert_eq!(names, ["a", "a/z", "a-", "a.b"]);
    }

    #[test]
    fn no_link_leads_out_and_nothing_is_placed_behind_one() {
        let mut links = tree("here>. sub/up>.. sub/deep/file>../../here/x");
        for (path, text) in [("a", ".."), ("a", "/etc"), ("sub/a", "../.."), ("a", "here/.."), ("a", "")] {
            assert!(links.insert(name(path), Node::Link(text.into())).is_err(), "{path} -> {text}");
        }
        assert!(links.insert(name("here/file"), Node::Directory).is_err());
        assert!(links.insert(name("sub/up/out"), Node::Link("../..".into())).is_err());
    }

    #[test]
    fn links_become_copies_unless_they_lead_nowhere_or_into_a_loop() {
        let linked = tree("lib/a=1 lib/b>a lib64>lib lib/self>. lock>nobody one>two two>one x/y>../z z/x>../x z/f=2");
        let copies = tree("lib/a=1 lib/b=1 lib64/a=1 lib64/b=1 x/y/f=2 z/f=2 z/x/");
        assert_eq!(linked.without_links().unwrap(), copies);
    }
}
