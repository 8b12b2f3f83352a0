//! Writes a [`Tree`] as *listings*, and reads it back. `docs/protocol/files.md` has the format.
//!
//! A large directory has a listing of its own, so it need not travel again when something beside it changes. A small
//! one is part of the listing above it, because each level of listings costs a round trip.

use std::collections::{HashMap, HashSet};
use std::io::{self, Write};

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

use crate::tree::MAX_DEPTH;
use crate::{FileEntry, Name, Node, Object, Tree, refused};

/// A directory with this many entries below it gets a listing of its own.
const OWN_LISTING: usize = 32;

/// The largest listing. It is read into memory.
pub const MAX_LISTING_BYTES: u64 = 256 << 20;

const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// Listings by their names.
pub type Listings = HashMap<Object, Vec<u8>>;

/// What a line of a listing says about its name.
pub enum Line {
    Node(Node),
    /// A directory whose entries are in this listing.
    Nested(Object),
}

/// A path as ASCII without spaces.
pub fn escape(name: &Name) -> String {
    percent_encode(&name.to_bytes(), ESCAPED).to_string()
}

/// The inverse of [`escape`]. `None` if the path may lead out of its directory.
pub fn unescape(text: &str) -> Option<Name> {
    Name::parse(std::borrow::Cow::from(percent_decode_str(text)))
}

/// Adds the listings of a tree to `listings`, and returns its root. Equal trees have equal roots.
pub fn write(tree: &Tree, listings: &mut Listings) -> Object {
    write_directory(&Vec::from_iter(tree.iter()), &Name::default(), listings)
}

fn write_directory(mut entries: &[(&Name, &Node)], dir: &Name, listings: &mut Listings) -> Object {
    let mut text = Vec::new();
    while let [(name, node), rest @ ..] = entries {
        entries = rest;
        let path = escape(&name.within(dir));
        let written = match node {
            Node::File(FileEntry { content, mode, modified: Some(time) }) => {
                writeln!(text, "f {path} {content} {mode:o} {time}")
            }
            Node::File(FileEntry { content, mode, modified: None }) => writeln!(text, "f {path} {content} {mode:o}"),
            Node::Link(target) => writeln!(text, "l {path} {}", percent_encode(target, ESCAPED)),
            Node::Directory => match rest.split_at(rest.partition_point(|(other, _)| other.is_below(name))) {
                (below, behind) if below.len() >= OWN_LISTING => {
                    entries = behind;
                    writeln!(text, "d {path} {}", write_directory(below, name, listings))
                }
                _ => writeln!(text, "d {path}"),
            },
        };
        written.expect("writing to memory does not fail");
    }
    let object = Object::of(&text);
    listings.insert(object, text);
    object
}

/// The lines of one listing. The error has the kind `InvalidInput`.
pub fn parse(listing: &[u8]) -> io::Result<Vec<(Name, Line)>> {
    let wrong = || refused("a listing of files has a line that cannot be read");
    let text = str::from_utf8(listing).map_err(|_| wrong())?;
    text.split_terminator('\n').map(|line| parse_line(line).ok_or_else(wrong)).collect()
}

fn parse_line(line: &str) -> Option<(Name, Line)> {
    let mut words = line.split(' ');
    let kind = words.next()?;
    let name = unescape(words.next()?)?;
    let line = match (kind, words.next()) {
        ("d", None) => Line::Node(Node::Directory),
        ("d", Some(listing)) => Line::Nested(Object::parse(listing)?),
        ("l", Some(target)) => Line::Node(Node::Link(percent_decode_str(target).collect())),
        ("f", Some(content)) => {
            let content = Object::parse(content)?;
            let mode = u32::from_str_radix(words.next()?, 8).ok()? & 0o777;
            let modified = words.next().map(str::parse).transpose().ok()?;
            Line::Node(Node::File(FileEntry { content, mode, modified }))
        }
        _ => return None,
    };
    Some((name, line))
}

/// Fails if a listing is too large to be read.
pub fn check_size(listing: Object) -> io::Result<()> {
    let detail = || format!("a directory has a listing of more than {MAX_LISTING_BYTES} bytes");
    if listing.size > MAX_LISTING_BYTES { Err(refused(detail())) } else { Ok(()) }
}

/// The refusal of a tree with more than `most` entries.
pub fn too_many(most: usize) -> io::Error {
    refused(format!("there are more than {most} files and directories; expected an archive instead"))
}

/// Reads the tree with this root, which may have `most` entries. `load_level` returns the bytes of some listings; it
/// is called once for each level.
pub fn read(
    root: Object,
    most: usize,
    load_level: &mut dyn FnMut(&[Object]) -> io::Result<Listings>,
) -> io::Result<Tree> {
    let mut tree = Tree::default();
    let mut lines = 0;
    let mut name_bytes = 0;
    let mut level = vec![(Name::default(), root)];
    while !level.is_empty() {
        level.retain(|(_, listing)| listing.size > 0);
        let wanted = Vec::from_iter(HashSet::<Object>::from_iter(level.iter().map(|(_, listing)| *listing)));
        check_size(Object { size: wanted.iter().fold(0, |sum, it| it.size.saturating_add(sum)), ..root })?;
        let listings = load_level(&wanted)?;
        for (dir, listing) in std::mem::take(&mut level) {
            for (name, line) in parse(listings.get(&listing).ok_or(io::ErrorKind::NotFound)?)? {
                let name = dir.join(&name);
                // A few small listings that name each other many times can stand for any number of entries.
                lines += 1;
                name_bytes += name.len() as u64;
                if lines.max(tree.len()) > most || name_bytes > MAX_LISTING_BYTES {
                    return Err(too_many(most));
                }
                match line {
                    Line::Node(node) => tree.insert(name, node)?,
                    Line::Nested(listing) => {
                        tree.insert(name.clone(), Node::Directory)?;
                        level.push((name, listing));
                    }
                }
            }
        }
    }
    Ok(tree)
}

/// Finds all objects that some roots stand for, and looks at each listing only once.
pub struct Survey {
    /// The listings and the contents of files, each once and in the order in which they were found.
    pub objects: Vec<Object>,
    /// The same, for searching.
    pub seen: HashSet<Object>,
    /// The size of the largest file, and its name within its listing.
    pub largest: (u64, Name),
    /// Whether all listings were there.
    pub is_whole: bool,
    /// The number of entries below each listing.
    counts: HashMap<Object, usize>,
}

impl Default for Survey {
    fn default() -> Survey {
        let largest = (0, Name::default());
        Survey { objects: Vec::new(), seen: HashSet::new(), largest, is_whole: true, counts: HashMap::new() }
    }
}

/// Gives the bytes of a listing, or `None` if it is not there yet.
pub type LoadIfThere<'a> = &'a mut dyn FnMut(Object) -> io::Result<Option<Vec<u8>>>;

impl Survey {
    /// Adds a root, and returns the number of its entries as far as its listings are there.
    pub fn add(&mut self, root: Object, load: LoadIfThere<'_>) -> io::Result<usize> {
        self.visit(root, 0, load)
    }

    fn note(&mut self, object: Object) {
        if object.size > 0 && self.seen.insert(object) {
            self.objects.push(object);
        }
    }

    fn visit(&mut self, listing: Object, depth: usize, load: LoadIfThere<'_>) -> io::Result<usize> {
        if let Some(count) = self.counts.get(&listing) {
            return Ok(*count);
        }
        if depth > MAX_DEPTH {
            return Err(refused(format!("directories are nested more than {MAX_DEPTH} deep")));
        }
        check_size(listing)?;
        self.note(listing);
        let bytes = if listing.size > 0 { load(listing)? } else { Some(Vec::new()) };
        self.is_whole &= bytes.is_some();
        let lines = parse(&bytes.unwrap_or_default())?;
        let mut count = lines.len();
        for (name, line) in lines {
            match line {
                Line::Nested(nested) => count = count.saturating_add(self.visit(nested, depth + 1, load)?),
                Line::Node(Node::File(file)) => {
                    self.note(file.content);
                    if file.content.size > self.largest.0 {
                        self.largest = (file.content.size, name);
                    }
                }
                Line::Node(_) => {}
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

    fn read_all(root: Object, listings: &Listings) -> io::Result<Tree> {
        read(root, MAX_ENTRIES, &mut |_| Ok(listings.clone()))
    }

    fn with_data(script: &str) -> Tree {
        tree(&format!("run={script} {}", String::from_iter((0..100).map(|n| format!("data/{n}={n} ")))))
    }

    #[test]
    fn an_edit_beside_a_large_directory_changes_only_the_root() {
        let mut listings = Listings::new();
        let before = write(&with_data("one"), &mut listings);
        let after = write(&with_data("two"), &mut listings);
        assert!(before != after && listings.len() == 3 && after.size < 200);
        assert_eq!(read_all(after, &listings).unwrap(), with_data("two"));
    }

    #[test]
    fn a_listing_is_text_that_anybody_can_write() {
        let mut small = tree("bin/ latest>bin");
        let file = FileEntry { content: Object::of(b"abc"), mode: 0o755, modified: Some(-5) };
        small.insert(name("bin/a b%é"), Node::File(file)).unwrap();
        let mut listings = Listings::new();
        let root = write(&small, &mut listings);
        let expected = format!("d bin\nf bin/a%20b%25%C3%A9 {} 755 -5\nl latest bin\n", file.content);
        assert_eq!(String::from_utf8_lossy(&listings[&root]), expected);
    }

    #[test]
    fn names_and_links_that_lead_out_are_refused() {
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
            let error = read_all(root, &Listings::from([(root, text.clone().into())])).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{text}");
        }
    }

    #[test]
    fn a_few_listings_that_stand_for_billions_of_entries_are_refused_quickly() {
        let mut listings = Listings::new();
        let mut root = write(&tree("a=1"), &mut listings);
        for _ in 0..70 {
            let text = format!("d a {root}\nd b {root}\n").into_bytes();
            root = Object::of(&text);
            listings.insert(root, text);
        }
        assert!(read(root, 1000, &mut |_| Ok(listings.clone())).is_err());
        let count = Survey::default().add(root, &mut |listing| Ok(listings.get(&listing).cloned())).unwrap();
        assert_eq!(count, usize::MAX);
    }

    proptest! {
        #[test]
        fn every_tree_is_read_back(paths in prop::collection::vec(prop::collection::vec(0..6_usize, 1..6), 0..150)) {
            let mut written = Tree::default();
            for path in paths {
                let text = Vec::from_iter(path.iter().map(|letter| b"a/ %\n\xff"[*letter]));
                let file = Node::File(FileEntry::plain(Object::of(&text)));
                if let Some(name) = Name::parse([&b"aa/"[..path[0] % 2 * 3], &text].concat()) {
                    let _ = written.insert(name, file);
                }
            }
            let mut listings = Listings::new();
            let root = write(&written, &mut listings);
            prop_assert_eq!(read_all(root, &listings).unwrap(), written);
        }
    }
}
