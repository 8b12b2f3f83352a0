//! Presents a tree as the plain files of a folder. They are put together while they are read, and the same tree always
//! gives the same bytes, so that a transfer can be resumed.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};

use mutirao_wire::files::{
    EXECUTABLES, Listing, MAX_FILES, MAX_TREE_ENTRIES, PARAMS_FILE, PARAMS_MARK, STDIN_FILE, archive_name,
    is_file_name, is_reserved,
};
use tar::{EntryType, Header};

use super::Holding;
use crate::attached::{OURS, aside};
use crate::{FileEntry, Name, Node, Object, Source, Tree};

/// The unit of a tar archive in bytes. Two empty blocks end it.
const BLOCK: u64 = 512;

/// The places in a folder that plain files leave to archives, if there are any.
const ARCHIVE_PLACES: usize = 100;

/// The time of all entries in an archive. The hash of the archive names the inputs of an app, so it must never change.
pub(super) const NO_TIME: u64 = 1_153_704_088;

/// The plain files that stand for a tree.
#[derive(Default)]
pub struct Parcel {
    pub files: BTreeMap<String, PlainFile>,
    /// Whether the receiver must unpack archives.
    pub has_tree: bool,
    /// Whether a file at the top is executable.
    pub has_executables: bool,
    /// What is left out, because no archive has room for it or the receiver takes none.
    pub unfit: Vec<Name>,
}

impl Parcel {
    /// `max_bytes` is the size at which another archive begins. `None`: the receiver is too old for archives.
    pub fn of(tree: &Tree, holding: Holding, max_bytes: Option<u64>) -> io::Result<Parcel> {
        let mut tree = tree.without_links()?;
        let name = |text| Name::parse(text).expect("our names are valid");
        let gives_params = holding == Holding::Inputs && tree.remove(&name(PARAMS_MARK)).is_some();
        let mut plain = BTreeMap::new();
        for ours in OURS.into_iter().filter(|_| holding == Holding::Outputs) {
            if let Some(Node::File(file)) = tree.remove(&aside(ours)) {
                plain.insert(ours, file);
            }
        }
        let mut packed = Vec::new();
        for (name, node) in tree.iter() {
            // In an archive, `params.json` is a file like any other.
            let is_misread = |top: &str| holding == Holding::Inputs && top == PARAMS_FILE && !gives_params;
            let is_plain = |top: &&str| is_file_name(top) && !is_reserved(top) && !is_misread(top);
            match (name.at_top().filter(is_plain), node) {
                (Some(top), Node::File(file)) if holding != Holding::App && !plain.contains_key(top) => {
                    plain.insert(top, *file);
                }
                (_, Node::File(file)) => packed.push((name.clone(), Some(*file))),
                _ => packed.push((name.clone(), None)),
            }
        }
        let has_tree = !packed.is_empty() || plain.len() > MAX_FILES;
        let has_executables = plain.values().any(FileEntry::is_executable);
        let mut parcel = Parcel { has_tree, has_executables, ..Parcel::default() };
        let has_extras = max_bytes.is_some() && (has_tree || has_executables);
        let places = if has_extras { MAX_FILES - ARCHIVE_PLACES } else { MAX_FILES };
        let mut executables = String::new();
        for (top, file) in plain {
            if parcel.files.len() >= places && !OURS.contains(&top) && ![PARAMS_FILE, STDIN_FILE].contains(&top) {
                packed.push((name(top), Some(file)));
                continue;
            }
            if file.is_executable() {
                executables += &format!("{top}\n");
            }
            parcel.files.insert(top.to_owned(), PlainFile::of(Piece::Content(file.content)));
        }
        if !executables.is_empty() && max_bytes.is_some() {
            parcel.files.insert(EXECUTABLES.to_owned(), PlainFile::of(Piece::Bytes(executables.into_bytes())));
        }
        parcel.add_archives(packed, max_bytes.unwrap_or(0));
        Ok(if holding == Holding::Inputs && tree.is_empty() { Parcel::of_no_inputs() } else { parcel })
    }

    /// The inputs of a job that has only a directory for its outputs. A set of plain files exists only with a file.
    fn of_no_inputs() -> Parcel {
        Parcel { files: [(STDIN_FILE.to_owned(), PlainFile::of(Piece::Zeroes(0)))].into(), ..Parcel::default() }
    }

    fn add_archives(&mut self, entries: Vec<(Name, Option<FileEntry>)>, max_bytes: u64) {
        let mut archives: Vec<PlainFile> = Vec::new();
        for (count, (name, file)) in entries.into_iter().enumerate() {
            let size = file.map_or(0, |file| file.content.size);
            let needed = header_bytes(&name) + size.next_multiple_of(BLOCK) + 2 * BLOCK;
            if needed > max_bytes || count >= MAX_TREE_ENTRIES {
                self.unfit.push(name);
                continue;
            }
            if archives.last().is_none_or(|last| last.bytes + needed > max_bytes) {
                archives.push(PlainFile::of(Piece::Zeroes(0)));
            }
            let archive = archives.last_mut().expect("there is one now");
            archive.push(Piece::Header(name, file));
            if let Some(file) = file {
                archive.push(Piece::Content(file.content));
                archive.push(Piece::Zeroes(size.next_multiple_of(BLOCK) - size));
            }
        }
        for (mut archive, number) in archives.into_iter().zip(1..) {
            archive.push(Piece::Zeroes(2 * BLOCK));
            self.files.insert(archive_name(number), archive);
        }
    }

    /// The names and sizes of its files.
    pub fn listing(&self) -> Listing {
        let files = self.files.iter().map(|(name, file)| (name.clone(), file.bytes)).collect();
        Listing { files, ..Listing::default() }
    }
}

/// A name of more than 100 bytes takes a header of its own.
fn header_bytes(name: &Name) -> u64 {
    if name.len() > 100 { 2 * BLOCK + (name.len() as u64 + 1).next_multiple_of(BLOCK) } else { BLOCK }
}

/// The library writes long names only if their beginning is UTF-8, so that is done here.
fn header_of(name: &Name, file: Option<FileEntry>) -> Vec<u8> {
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
    header.set_mtime(NO_TIME);
    header.set_mode(if file.is_none_or(|file| file.is_executable()) { 0o755 } else { 0o644 });
    header.set_entry_type(if file.is_some() { EntryType::Regular } else { EntryType::Directory });
    if let Some(gnu) = header.as_gnu_mut() {
        gnu.set_device_major(0);
        gnu.set_device_minor(0);
    }
    bytes.extend(finish(header, short, file.map_or(0, |file| file.content.size)));
    bytes
}

/// One file of a [`Parcel`].
pub struct PlainFile {
    pub bytes: u64,
    /// Each piece with the position at which it begins.
    pieces: Vec<(u64, Piece)>,
}

enum Piece {
    Bytes(Vec<u8>),
    Zeroes(u64),
    /// In an archive, for a file or else a directory.
    Header(Name, Option<FileEntry>),
    Content(Object),
}

impl Piece {
    fn len(&self) -> u64 {
        match self {
            Piece::Bytes(bytes) => bytes.len() as u64,
            Piece::Zeroes(count) => *count,
            Piece::Header(name, _) => header_bytes(name),
            Piece::Content(object) => object.size,
        }
    }
}

impl PlainFile {
    fn of(piece: Piece) -> PlainFile {
        PlainFile { bytes: piece.len(), pieces: vec![(0, piece)] }
    }

    fn push(&mut self, piece: Piece) {
        let start = self.bytes;
        self.bytes += piece.len();
        self.pieces.push((start, piece));
    }

    /// Its bytes. A file that cannot be read gives an error of the kind `InvalidInput`, because repeating an upload is
    /// of no use then.
    pub fn open<'a>(&'a self, source: impl Source + 'a) -> impl Read + Seek + 'a {
        Opened { file: self, source, position: 0 }
    }
}

struct Opened<'a, S> {
    file: &'a PlainFile,
    source: S,
    position: u64,
}

impl<S: Source> Read for Opened<'_, S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let pieces = &self.file.pieces;
        let (start, piece) = &pieces[pieces.partition_point(|(start, _)| *start <= self.position) - 1];
        let offset = self.position - start;
        let count = piece.len().saturating_sub(offset).min(buffer.len() as u64) as usize;
        let buffer = &mut buffer[..count];
        match piece {
            _ if count == 0 => {}
            Piece::Bytes(bytes) => buffer.copy_from_slice(&bytes[offset as usize..][..count]),
            Piece::Zeroes(_) => buffer.fill(0),
            Piece::Header(name, file) => buffer.copy_from_slice(&header_of(name, *file)[offset as usize..][..count]),
            Piece::Content(object) => {
                let read = self.source.read(*object, offset).and_then(|mut bytes| bytes.read_exact(buffer));
                read.map_err(|error| io::Error::new(ErrorKind::InvalidInput, format!("cannot read a file: {error}")))?;
            }
        }
        self.position += count as u64;
        Ok(count)
    }
}

impl<S> Seek for Opened<'_, S> {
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
    use crate::local::Local;
    use crate::sets::Unpacker;
    use crate::tree::tests::tree;

    /// Packs a tree whose files have only the letter `x`, and unpacks it again.
    fn there_and_back(sent: &Tree, holding: Holding, max_bytes: u64) -> (Parcel, Tree) {
        let contents = sent.files().map(|(_, file)| (file.content, vec![b'x'; file.content.size as usize])).collect();
        let local = Local { contents, ..Local::default() };
        let parcel = Parcel::of(sent, holding, Some(max_bytes)).unwrap();
        let mut unpacker = Unpacker::new(holding);
        for (name, size) in Unpacker::in_order(&parcel.listing()) {
            let mut file = parcel.files[&name].open(&local);
            let mut whole = Vec::new();
            file.read_to_end(&mut whole).unwrap();
            assert!(whole.len() as u64 == size && size <= max_bytes);
            for from in (0..whole.len()).step_by(197) {
                let mut rest = Vec::new();
                file.seek(SeekFrom::Start(from as u64)).and_then(|_| file.read_to_end(&mut rest)).unwrap();
                assert!(rest == whole[from..], "{name} from {from}");
            }
            unpacker.add(&name, size, &mut whole.as_slice(), &mut |size, from| Object::of_reader(from, size)).unwrap();
        }
        (parcel, unpacker.tree)
    }

    #[test]
    fn archives_stay_below_the_limit_and_can_be_read_from_any_position() {
        let file = |size: usize| format!("{}/{size}={}", "long".repeat(40), "x".repeat(size));
        let mut sent = tree(&[0, 1, 511, 512, 513, 3000, 4000].map(file).join(" "));
        let latin = Name::parse([&b"\xc1rea/"[..], &[b'x'; 100]].concat()).unwrap();
        let script = FileEntry { mode: 0o755, ..FileEntry::plain(Object::of(b"x")) };
        for name in [latin, Name::parse("run").unwrap()] {
            sent.insert(name, Node::File(script)).unwrap();
        }
        assert_eq!(there_and_back(&sent, Holding::Inputs, 7000).1, sent);
        assert_eq!(there_and_back(&sent, Holding::Inputs, 6000).0.unfit.len(), 1);
    }

    #[test]
    fn files_with_a_meaning_are_plain_and_others_of_the_same_name_are_packed() {
        for (words, holding, plain) in [
            ("params.json=x .mutirao-params=", Holding::Inputs, vec![("params.json", 1)]),
            ("params.json=x", Holding::Inputs, vec![(".mutirao-1.tar", 2048)]),
            ("stdout=x .mutirao-stdout=xx", Holding::Outputs, vec![(".mutirao-1.tar", 2048), ("stdout", 2)]),
        ] {
            let (parcel, back) = there_and_back(&tree(words), holding, 7000);
            assert_eq!(Vec::from_iter(parcel.files.iter().map(|(name, file)| (name.as_str(), file.bytes))), plain);
            assert_eq!(back, tree(words));
        }
    }

    #[test]
    fn a_header_is_what_the_library_writes_so_that_apps_keep_the_names_of_their_inputs() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "x").unwrap();
        for path in ["a/b".to_owned(), "x".repeat(100), "x".repeat(101), format!("a{}", "é".repeat(300))] {
            for (source, file) in [("file", Some(FileEntry::plain(Object::of(b"x")))), (".", None)] {
                let mut header = Header::new_gnu();
                header
                    .set_metadata_in_mode(&dir.path().join(source).metadata().unwrap(), tar::HeaderMode::Deterministic);
                let mut builder = tar::Builder::new(Vec::new());
                builder.append_data(&mut header, &path, io::empty()).unwrap();
                assert_eq!(header_of(&Name::parse(&path).unwrap(), file), *builder.get_ref(), "{path}");
            }
        }
    }
}
