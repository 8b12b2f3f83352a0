//! Serialises a [`Tree`] as *listings*, and parses them. `docs/protocol/files.md` describes the format.
//!
//! A large directory gets its own listing, so that it is not sent again when a sibling changes. A small directory is
//! inlined in its parent's listing, because each level of listings costs a round trip.

use std::collections::{HashMap, HashSet};
use std::io::{self, Write};
use std::sync::LazyLock;

use mutirao_wire::observation::ESCAPED;
use percent_encoding::{percent_decode_str, percent_encode};

use crate::tree::MAX_DEPTH;
use crate::{FileEntry, Object, Tree, TreeNode, TreePath, refused};

/// A directory with at least this many descendants gets its own listing.
const OWN_LISTING_THRESHOLD: usize = 32;

/// The maximum size of a listing, which is read into memory.
pub const MAX_LISTING_BYTES: u64 = 256 << 20;

static EMPTY_LISTING: LazyLock<Object> = LazyLock::new(|| Object::of(b""));

/// The bytes of listings, by content hash.
pub type ListingMap = HashMap<Object, Vec<u8>>;

/// The entry that one line of a listing describes.
pub enum ListingEntry {
    Node(TreeNode),
    /// A directory with its permissions, and the listing that stores further entries of it.
    Nested(u32, Object),
}

/// Percent-encodes a path as ASCII without spaces.
pub fn escape(name: &TreePath) -> String {
    percent_encode(&name.to_bytes(), ESCAPED).to_string()
}

/// The inverse of [`escape`]. Returns `None` if the path could escape its directory.
pub fn unescape(text: &str) -> Option<TreePath> {
    TreePath::parse(std::borrow::Cow::from(percent_decode_str(text)))
}

/// Adds the listings of a tree to `listings`, and returns its root. Equal trees have equal roots.
pub fn write(tree: &Tree, listings: &mut ListingMap) -> Object {
    write_directory(&Vec::from_iter(tree.iter()), &TreePath::default(), listings)
}

fn write_directory(mut entries: &[(&TreePath, &TreeNode)], dir: &TreePath, listings: &mut ListingMap) -> Object {
    let mut text = Vec::new();
    while let [(name, node), rest @ ..] = entries {
        entries = rest;
        let path = escape(&name.relative_to(dir));
        let written = match node {
            TreeNode::File(FileEntry { content, mode, modified: Some(time) }) => {
                writeln!(text, "f {path} {content} {mode:o} {time}")
            }
            TreeNode::File(FileEntry { content, mode, modified: None }) => {
                writeln!(text, "f {path} {content} {mode:o}")
            }
            TreeNode::Link(target) => writeln!(text, "l {path} {}", percent_encode(target, ESCAPED)),
            TreeNode::Directory(mode) => match rest.split_at(rest.partition_point(|(other, _)| other.is_below(name))) {
                (below, after) if below.len() >= OWN_LISTING_THRESHOLD => {
                    entries = after;
                    writeln!(text, "d {path} {} {mode:o}", write_directory(below, name, listings))
                }
                _ if **node == TreeNode::DIRECTORY => writeln!(text, "d {path}"),
                _ => writeln!(text, "d {path} {} {mode:o}", *EMPTY_LISTING),
            },
        };
        written.expect("writing to memory does not fail");
    }
    let object = Object::of(&text);
    listings.insert(object, text);
    object
}

/// Parses a listing into its entries. Fails with `InvalidInput`.
pub fn parse(listing: &[u8]) -> io::Result<Vec<(TreePath, ListingEntry)>> {
    let invalid = || refused("the list of a job's files is damaged: it has an invalid line");
    let text = str::from_utf8(listing).map_err(|_| invalid())?;
    text.split_terminator('\n').map(|line| parse_line(line).ok_or_else(invalid)).collect()
}

fn parse_line(line: &str) -> Option<(TreePath, ListingEntry)> {
    let mut words = line.split(' ');
    let kind = words.next()?;
    let name = unescape(words.next()?)?;
    let line = match (kind, words.next()) {
        ("d", None) => ListingEntry::Node(TreeNode::DIRECTORY),
        ("d", Some(listing)) => {
            ListingEntry::Nested(parse_mode(words.next().unwrap_or("777"))?, Object::parse(listing)?)
        }
        ("l", Some(target)) => ListingEntry::Node(TreeNode::Link(percent_decode_str(target).collect())),
        ("f", Some(content)) => {
            let content = Object::parse(content)?;
            let mode = parse_mode(words.next()?)?;
            let modified = words.next().map(str::parse).transpose().ok()?;
            ListingEntry::Node(TreeNode::File(FileEntry { content, mode, modified }))
        }
        _ => return None,
    };
    Some((name, line))
}

fn parse_mode(octal: &str) -> Option<u32> {
    Some(u32::from_str_radix(octal, 8).ok()? & 0o777)
}

/// Fails if a listing is too large to be read.
pub fn check_size(listing: Object) -> io::Result<()> {
    let detail = || {
        format!(
            "a directory has too many files: their list takes more than {MAX_LISTING_BYTES} bytes; pack them \
         into an archive"
        )
    };
    if listing.size > MAX_LISTING_BYTES { Err(refused(detail())) } else { Ok(()) }
}

/// The error for a tree with more than `limit` entries.
pub fn too_many_entries(limit: usize) -> io::Error {
    refused(format!("there are more than {limit} files and directories; pack them into an archive"))
}

/// Reads the tree with this root, which may have at most `limit` entries. `load_level` returns the bytes of some
/// listings; it is called once for each level.
pub fn read(
    root: Object,
    limit: usize,
    load_level: &mut dyn FnMut(&[Object]) -> io::Result<ListingMap>,
) -> io::Result<Tree> {
    let mut tree = Tree::default();
    let mut lines = 0;
    let mut name_bytes = 0;
    let mut level = vec![(TreePath::default(), root)];
    while !level.is_empty() {
        level.retain(|(_, listing)| listing.size > 0);
        let wanted = Vec::from_iter(HashSet::<Object>::from_iter(level.iter().map(|(_, listing)| *listing)));
        check_size(Object { size: wanted.iter().fold(0, |sum, it| it.size.saturating_add(sum)), ..root })?;
        let listings = load_level(&wanted)?;
        for (dir, listing) in std::mem::take(&mut level) {
            for (name, line) in parse(listings.get(&listing).ok_or(io::ErrorKind::NotFound)?)? {
                let name = dir.join(&name);
                // Count every line, because a few small listings that reference each other many times can expand to any
                // number of entries.
                lines += 1;
                name_bytes += name.len() as u64;
                if lines.max(tree.len()) > limit || name_bytes > MAX_LISTING_BYTES {
                    return Err(too_many_entries(limit));
                }
                match line {
                    ListingEntry::Node(node) => tree.insert(name, node)?,
                    ListingEntry::Nested(mode, listing) => {
                        tree.insert(name.clone(), TreeNode::Directory(mode))?;
                        level.push((name, listing));
                    }
                }
            }
        }
    }
    Ok(tree)
}

/// Collects all objects reachable from some roots, visiting each listing only once.
pub struct ReachableObjects {
    /// All listings and file contents, without duplicates and in the order of discovery.
    pub objects: Vec<Object>,
    /// `objects` as a set, for lookups.
    pub seen: HashSet<Object>,
    /// The size of the largest file, and its name within its listing.
    pub largest: (u64, TreePath),
    /// Whether all listings were available.
    pub is_complete: bool,
    /// The number of entries below each listing.
    counts: HashMap<Object, usize>,
}

impl Default for ReachableObjects {
    fn default() -> ReachableObjects {
        let largest = (0, TreePath::default());
        ReachableObjects {
            objects: Vec::new(),
            seen: HashSet::new(),
            largest,
            is_complete: true,
            counts: HashMap::new(),
        }
    }
}

/// A callback that loads a listing, or returns `None` if the listing is not available yet.
pub type TryLoadFn<'a> = &'a mut dyn FnMut(Object) -> io::Result<Option<Vec<u8>>>;

impl ReachableObjects {
    /// Adds a root, and returns the number of entries in its available listings.
    pub fn add(&mut self, root: Object, load: TryLoadFn<'_>) -> io::Result<usize> {
        self.visit(root, 0, load)
    }

    fn insert(&mut self, object: Object) {
        if object.size > 0 && self.seen.insert(object) {
            self.objects.push(object);
        }
    }

    fn visit(&mut self, listing: Object, depth: usize, load: TryLoadFn<'_>) -> io::Result<usize> {
        if let Some(count) = self.counts.get(&listing) {
            return Ok(*count);
        }
        if depth > MAX_DEPTH {
            return Err(refused(format!(
                "directories are nested more than {MAX_DEPTH} deep; pack them into an archive"
            )));
        }
        check_size(listing)?;
        self.insert(listing);
        let bytes = if listing.size > 0 { load(listing)? } else { Some(Vec::new()) };
        self.is_complete &= bytes.is_some();
        let lines = parse(&bytes.unwrap_or_default())?;
        let mut count = lines.len();
        for (name, line) in lines {
            match line {
                ListingEntry::Nested(_, nested) => count = count.saturating_add(self.visit(nested, depth + 1, load)?),
                ListingEntry::Node(TreeNode::File(file)) => {
                    self.insert(file.content);
                    if file.content.size > self.largest.0 {
                        self.largest = (file.content.size, name);
                    }
                }
                ListingEntry::Node(_) => {}
            }
        }
        self.counts.insert(listing, count);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::MAX_ENTRIES;
    use crate::tree::tests::{name, tree};

    fn read_all(root: Object, listings: &ListingMap) -> io::Result<Tree> {
        read(root, MAX_ENTRIES, &mut |_| Ok(listings.clone()))
    }

    fn with_data(script: &str) -> Tree {
        tree(&format!("run={script} {}", String::from_iter((0..100).map(|n| format!("data/{n}={n} ")))))
    }

    #[test]
    fn an_edit_beside_a_large_directory_changes_only_the_root() {
        let mut listings = ListingMap::new();
        let before = write(&with_data("one"), &mut listings);
        let after = write(&with_data("two"), &mut listings);
        assert!(before != after && listings.len() == 3 && after.size < 200);
        assert_eq!(read_all(after, &listings).unwrap(), with_data("two"));
    }

    #[test]
    fn a_listing_is_plain_text() {
        let mut small = tree("bin/ latest>bin");
        let file = FileEntry { content: Object::of(b"abc"), mode: 0o755, modified: Some(-5) };
        small.insert(name("bin/a b%é"), TreeNode::File(file)).unwrap();
        let mut listings = ListingMap::new();
        let root = write(&small, &mut listings);
        let expected = format!("d bin\nf bin/a%20b%25%C3%A9 {} 755 -5\nl latest bin\n", file.content);
        assert_eq!(String::from_utf8_lossy(&listings[&root]), expected);
    }

    #[test]
    fn names_and_symlinks_that_escape_the_tree_are_refused() {
        let file = Object::of(b"");
        let texts = [
            format!("f ../x {file} 644\n"),
            format!("f %2Fetc/x {file} 644\n"),
            format!("l a .\nf a/x {file} 644\n"),
            "l a ..\n".to_owned(),
            "l a .\nl b a/..\n".to_owned(),
            "d a\nl a b\n".to_owned(),
        ];
        for text in texts {
            let root = Object::of(text.as_bytes());
            let error = read_all(root, &ListingMap::from([(root, text.clone().into())])).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{text}");
        }
    }

    #[test]
    fn listings_that_expand_to_billions_of_entries_are_refused_quickly() {
        let mut listings = ListingMap::new();
        let mut root = write(&tree("a=1"), &mut listings);
        for _ in 0..70 {
            let text = format!("d a {root}\nd b {root}\n").into_bytes();
            root = Object::of(&text);
            listings.insert(root, text);
        }
        assert!(read(root, 1000, &mut |_| Ok(listings.clone())).is_err());
        let count = ReachableObjects::default().add(root, &mut |listing| Ok(listings.get(&listing).cloned())).unwrap();
        assert_eq!(count, usize::MAX);
    }

    proptest! {
        #[test]
        fn every_tree_is_read_back(paths in prop::collection::vec(prop::collection::vec(0..6_usize, 1..6), 0..150)) {
            let mut written = Tree::default();
            for path in paths {
                let text = Vec::from_iter(path.iter().map(|letter| b"a/ %\n\xff"[*letter]));
                let file = TreeNode::File(FileEntry::plain(Object::of(&text)));
                if let Some(name) = TreePath::parse([&b"aa/"[..path[0] % 2 * 3], &text].concat()) {
                    let _ = written.insert(name, file);
                }
            }
            let mut listings = ListingMap::new();
            let root = write(&written, &mut listings);
            prop_assert_eq!(read_all(root, &listings).unwrap(), written);
        }
    }
}
