//! Presents a tree as the plain files and tar archives of a folder. The files are generated as they are read. The
//! output is deterministic, so a transfer can be resumed.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};

use mutirao_wire::files::{
    EXECUTABLES, FolderListing, MAX_FILES, MAX_TREE_ENTRIES, PARAMS_FILE, PARAMS_MARK, STDIN_FILE, archive_name,
    is_file_name, is_reserved,
};
use tar::{EntryType, Header};

use super::FolderKind;
use crate::attached::{INTERNAL_OUTPUTS, hidden_name};
use crate::{FileEntry, Object, ObjectSource, Tree, TreeNode, TreePath};

/// The tar block size in bytes. An archive ends with two empty blocks.
const BLOCK: u64 = 512;

/// How much of a folder's limit on the number of files is reserved for tar archives, if any are needed.
const RESERVED_FOR_ARCHIVES: usize = 100;

/// The mtime of all archive entries. It must never change, because the archive's hash identifies the inputs of an app.
pub(super) const FIXED_MTIME: u64 = 1_153_704_088;

/// A tree represented as plain files and tar archives.
#[derive(Default)]
pub struct PackedTree {
    pub files: BTreeMap<String, PlainFile>,
    /// The entries that are omitted, because they fit into no archive.
    pub omitted: Vec<TreePath>,
}

impl PackedTree {
    /// Packs a tree. `max_bytes` is the maximum size of an archive.
    pub fn new(tree: &Tree, folder_kind: FolderKind, max_bytes: u64) -> io::Result<PackedTree> {
        let mut tree = tree.without_links()?;
        let name = |text| TreePath::parse(text).expect("our names are valid");
        let gives_params = folder_kind == FolderKind::Inputs && tree.remove(&name(PARAMS_MARK)).is_some();
        let mut plain = BTreeMap::new();
        for internal in INTERNAL_OUTPUTS.into_iter().filter(|_| folder_kind == FolderKind::Outputs) {
            if let Some(TreeNode::File(file)) = tree.remove(&hidden_name(internal)) {
                plain.insert(internal, file);
            }
        }
        let mut packed = Vec::new();
        for (name, node) in tree.iter() {
            // As a plain file, an input named `params.json` would be taken for the job's parameters. Unless that is
            // intended, put it in an archive, where the name has no special meaning.
            let is_misread = |top: &str| folder_kind == FolderKind::Inputs && top == PARAMS_FILE && !gives_params;
            let is_plain = |top: &&str| is_file_name(top) && !is_reserved(top) && !is_misread(top);
            match (name.top_level_name().filter(is_plain), node) {
                (Some(top), TreeNode::File(file)) if folder_kind != FolderKind::App && !plain.contains_key(top) => {
                    plain.insert(top, *file);
                }
                (_, TreeNode::File(file)) => packed.push((name.clone(), Some(*file))),
                _ => packed.push((name.clone(), None)),
            }
        }
        let has_archives = !packed.is_empty() || plain.len() > MAX_FILES;
        let has_executables = plain.values().any(FileEntry::is_executable);
        let mut packed_tree = PackedTree::default();
        let max_plain = if has_archives || has_executables { MAX_FILES - RESERVED_FOR_ARCHIVES } else { MAX_FILES };
        let mut executables = String::new();
        for (top, file) in plain {
            if packed_tree.files.len() >= max_plain
                && !INTERNAL_OUTPUTS.contains(&top)
                && ![PARAMS_FILE, STDIN_FILE].contains(&top)
            {
                packed.push((name(top), Some(file)));
                continue;
            }
            if file.is_executable() {
                executables += &format!("{top}\n");
            }
            packed_tree.files.insert(top.to_owned(), PlainFile::new(FileSegment::Content(file.content)));
        }
        if !executables.is_empty() {
            packed_tree
                .files
                .insert(EXECUTABLES.to_owned(), PlainFile::new(FileSegment::Bytes(executables.into_bytes())));
        }
        packed_tree.add_archives(packed, max_bytes);
        Ok(if folder_kind == FolderKind::Inputs && tree.is_empty() { PackedTree::empty_inputs() } else { packed_tree })
    }

    /// Placeholder inputs for a job that only needs a directory for its outputs. A set of plain files cannot be empty.
    fn empty_inputs() -> PackedTree {
        PackedTree {
            files: [(STDIN_FILE.to_owned(), PlainFile::new(FileSegment::Zeroes(0)))].into(),
            ..PackedTree::default()
        }
    }

    fn add_archives(&mut self, entries: Vec<(TreePath, Option<FileEntry>)>, max_bytes: u64) {
        let mut archives: Vec<PlainFile> = Vec::new();
        for (count, (name, file)) in entries.into_iter().enumerate() {
            let size = file.map_or(0, |file| file.content.size);
            let needed = header_bytes(&name) + size.next_multiple_of(BLOCK) + 2 * BLOCK;
            if needed > max_bytes || count >= MAX_TREE_ENTRIES {
                self.omitted.push(name);
                continue;
            }
            if archives.last().is_none_or(|last| last.bytes + needed > max_bytes) {
                archives.push(PlainFile::new(FileSegment::Zeroes(0)));
            }
            let archive = archives.last_mut().expect("there is one now");
            archive.push(FileSegment::Header(name, file));
            if let Some(file) = file {
                archive.push(FileSegment::Content(file.content));
                archive.push(FileSegment::Zeroes(size.next_multiple_of(BLOCK) - size));
            }
        }
        for (mut archive, number) in archives.into_iter().zip(1..) {
            archive.push(FileSegment::Zeroes(2 * BLOCK));
            self.files.insert(archive_name(number), archive);
        }
    }

    /// The names and sizes of the plain files.
    pub fn listing(&self) -> FolderListing {
        let files = self.files.iter().map(|(name, file)| (name.clone(), file.bytes)).collect();
        FolderListing { files, ..FolderListing::default() }
    }
}

/// The size of the tar headers for this path. A path longer than 100 bytes needs an extra header.
fn header_bytes(name: &TreePath) -> u64 {
    if name.len() > 100 { 2 * BLOCK + (name.len() as u64 + 1).next_multiple_of(BLOCK) } else { BLOCK }
}

/// Encodes a tar header. This is done by hand, because the `tar` crate cannot write a long name whose beginning is not
/// valid UTF-8.
fn encode_header(name: &TreePath, file: Option<FileEntry>) -> Vec<u8> {
    let path = name.to_bytes();
    let finish = |mut header: Header, name: &[u8], size: u64| {
        header.as_old_mut().name[..name.len()].copy_from_slice(name);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(size);
        header.set_cksum();
        header.as_bytes().to_vec()
    };
    let mut bytes = Vec::new();
    let mut short = &path[..path.len().min(100)];
    if path.len() > 100 {
        let mut long = Header::new_gnu();
        long.set_mode(0o644);
        long.set_mtime(0);
        long.set_entry_type(EntryType::GNULongName);
        bytes = finish(long, b"././@LongLink", path.len() as u64 + 1);
        bytes.extend(&path);
        bytes.resize((header_bytes(name) - BLOCK) as usize, 0);
        short = &short[..str::from_utf8(short).map_or_else(|error| error.valid_up_to().max(1), str::len)];
    }
    let mut header = Header::new_gnu();
    header.set_mtime(FIXED_MTIME);
    header.set_mode(if file.is_none_or(|file| file.is_executable()) { 0o755 } else { 0o644 });
    header.set_entry_type(if file.is_some() { EntryType::Regular } else { EntryType::Directory });
    if let Some(gnu) = header.as_gnu_mut() {
        gnu.set_device_major(0);
        gnu.set_device_minor(0);
    }
    bytes.extend(finish(header, short, file.map_or(0, |file| file.content.size)));
    bytes
}

/// One file of a [`PackedTree`].
pub struct PlainFile {
    pub bytes: u64,
    /// The segments of the file, each with its start offset.
    segments: Vec<(u64, FileSegment)>,
}

enum FileSegment {
    Bytes(Vec<u8>),
    Zeroes(u64),
    /// The tar header of a file or, with `None`, of a directory.
    Header(TreePath, Option<FileEntry>),
    Content(Object),
}

impl FileSegment {
    fn len(&self) -> u64 {
        match self {
            FileSegment::Bytes(bytes) => bytes.len() as u64,
            FileSegment::Zeroes(count) => *count,
            FileSegment::Header(name, _) => header_bytes(name),
            FileSegment::Content(object) => object.size,
        }
    }
}

impl PlainFile {
    fn new(segment: FileSegment) -> PlainFile {
        PlainFile { bytes: segment.len(), segments: vec![(0, segment)] }
    }

    fn push(&mut self, segment: FileSegment) {
        let start = self.bytes;
        self.bytes += segment.len();
        self.segments.push((start, segment));
    }

    /// Returns a reader for the file. An unreadable source gives an error of the kind `InvalidInput`, because retrying
    /// the upload would not help.
    pub fn open<'a>(&'a self, source: impl ObjectSource + 'a) -> impl Read + Seek + 'a {
        PlainFileReader { file: self, source, position: 0 }
    }
}

struct PlainFileReader<'a, S> {
    file: &'a PlainFile,
    source: S,
    position: u64,
}

impl<S: ObjectSource> Read for PlainFileReader<'_, S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let segments = &self.file.segments;
        let (start, segment) = &segments[segments.partition_point(|(start, _)| *start <= self.position) - 1];
        let offset = self.position - start;
        let count = segment.len().saturating_sub(offset).min(buffer.len() as u64) as usize;
        let buffer = &mut buffer[..count];
        match segment {
            _ if count == 0 => {}
            FileSegment::Bytes(bytes) => buffer.copy_from_slice(&bytes[offset as usize..][..count]),
            FileSegment::Zeroes(_) => buffer.fill(0),
            FileSegment::Header(name, file) => {
                buffer.copy_from_slice(&encode_header(name, *file)[offset as usize..][..count])
            }
            FileSegment::Content(object) => {
                let read = self.source.read(*object, offset).and_then(|mut bytes| bytes.read_exact(buffer));
                read.map_err(|error| io::Error::new(ErrorKind::InvalidInput, format!("cannot read a file: {error}")))?;
            }
        }
        self.position += count as u64;
        Ok(count)
    }
}

impl<S> Seek for PlainFileReader<'_, S> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(by) => self.file.bytes.checked_add_signed(by),
            SeekFrom::Current(by) => self.position.checked_add_signed(by),
        };
        self.position = position.ok_or(ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::LocalObjects;
    use crate::sets::Unpacker;
    use crate::tree::tests::tree;

    /// Packs and unpacks a tree whose files are filled with the letter `x`.
    fn round_trip(sent: &Tree, folder_kind: FolderKind, max_bytes: u64) -> (PackedTree, Tree) {
        let contents = sent.files().map(|(_, file)| (file.content, vec![b'x'; file.content.size as usize])).collect();
        let local = LocalObjects { contents, ..LocalObjects::default() };
        let packed_tree = PackedTree::new(sent, folder_kind, max_bytes).unwrap();
        let mut unpacker = Unpacker::new(folder_kind);
        for (name, size) in Unpacker::sorted_files(&packed_tree.listing()) {
            let mut file = packed_tree.files[&name].open(&local);
            let mut whole = Vec::new();
            file.read_to_end(&mut whole).unwrap();
            assert!(whole.len() as u64 == size && size <= max_bytes);
            for from in (0..whole.len()).step_by(197) {
                let mut rest = Vec::new();
                file.seek(SeekFrom::Start(from as u64)).and_then(|_| file.read_to_end(&mut rest)).unwrap();
                assert!(rest == whole[from..], "{name} from {from}");
            }
            unpacker
                .add(&name, size, &mut whole.as_slice(), &mut |size, from| Object::from_reader(from, size))
                .unwrap();
        }
        (packed_tree, unpacker.tree)
    }

    #[test]
    fn archives_stay_below_the_limit_and_can_be_read_from_any_position() {
        let file = |size: usize| format!("{}/{size}={}", "long".repeat(40), "x".repeat(size));
        let mut sent = tree(&[0, 1, 511, 512, 513, 3000, 4000].map(file).join(" "));
        let latin = TreePath::parse([&b"\xc1rea/"[..], &[b'x'; 100]].concat()).unwrap();
        let script = FileEntry { mode: 0o755, ..FileEntry::plain(Object::of(b"x")) };
        for name in [latin, TreePath::parse("run").unwrap()] {
            sent.insert(name, TreeNode::File(script)).unwrap();
        }
        assert_eq!(round_trip(&sent, FolderKind::Inputs, 7000).1, sent);
        assert_eq!(round_trip(&sent, FolderKind::Inputs, 6000).0.omitted.len(), 1);
    }

    #[test]
    fn special_files_are_plain_and_others_of_the_same_name_are_packed() {
        for (words, folder_kind, plain) in [
            ("params.json=x .mutirao-params=", FolderKind::Inputs, vec![("params.json", 1)]),
            ("params.json=x", FolderKind::Inputs, vec![(".mutirao-1.tar", 2048)]),
            ("stdout=x .mutirao-stdout=xx", FolderKind::Outputs, vec![(".mutirao-1.tar", 2048), ("stdout", 2)]),
        ] {
            let (packed_tree, back) = round_trip(&tree(words), folder_kind, 7000);
            assert_eq!(Vec::from_iter(packed_tree.files.iter().map(|(name, file)| (name.as_str(), file.bytes))), plain);
            assert_eq!(back, tree(words));
        }
    }

    #[test]
    fn headers_match_the_tar_crate_so_that_app_input_hashes_are_stable() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "x").unwrap();
        for path in ["a/b".to_owned(), "x".repeat(100), "x".repeat(101), format!("a{}", "é".repeat(300))] {
            for (source, file) in [("file", Some(FileEntry::plain(Object::of(b"x")))), (".", None)] {
                let mut header = Header::new_gnu();
                header
                    .set_metadata_in_mode(&dir.path().join(source).metadata().unwrap(), tar::HeaderMode::Deterministic);
                let mut builder = tar::Builder::new(Vec::new());
                builder.append_data(&mut header, &path, io::empty()).unwrap();
                assert_eq!(encode_header(&TreePath::parse(&path).unwrap(), file), *builder.get_ref(), "{path}");
            }
        }
    }
}
