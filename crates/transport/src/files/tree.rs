//! Lets directories and executable files travel as plain files, which is all that a master stores. Everything blocks.
//!
//! A file at the top with an ordinary name travels as it is, and the file [`EXECUTABLES`] says whether it is
//! executable. All others travel in tar archives, which hold only files and directories. So thousands of files cost one
//! request and one sync. A [`Parcel`] packs a tree, and [`receive`] unpacks it.

use std::cell::Cell;
use std::fs::{self, File, Metadata};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Component, Path, PathBuf};
use std::thread;

use mutirao_sorted::{Order, SortedMap, SortedSet};
use mutirao_wire::files::{
    EXECUTABLES, Listing, MAX_FILES, MAX_TREE_ENTRIES, archive_name, is_archive, is_file_name, is_reserved,
};
use tar::{EntryType, Header};

use super::Remote;
use super::remote::BUFFER;

/// The unit of a tar archive in bytes. Two empty blocks end it.
const BLOCK: u64 = 512;

/// The most bytes between the contents of two files in an archive. They are read into memory.
const MAX_HEADER_BYTES: u64 = 64 << 10;

/// The places in a folder that plain files leave to archives, if there are any.
const ARCHIVE_PLACES: usize = 100;

/// A file or a directory that is to be sent.
pub struct Item {
    /// Its path at the receiver, which is relative.
    pub name: PathBuf,
    pub source: PathBuf,
    pub metadata: Metadata,
    /// Takes the place of `source` if that can be read only once.
    pub copy: Option<File>,
}

/// The items of one folder, sorted by the way in which they travel.
#[derive(Default)]
pub struct Parcel {
    pub plain: SortedMap<String, Item>,
    pub packed: Vec<Item>,
}

impl Parcel {
    /// Adds an item as a plain file if it can be one.
    pub fn add(&mut self, item: Item) {
        match plain_name(&item.name).filter(|_| !item.metadata.is_dir()) {
            Some(name) => _ = self.plain.insert(name.to_owned(), item),
            None => self.packed.push(item),
        }
    }

    /// Whether the receiver must unpack archives.
    pub fn has_tree(&self) -> bool {
        !self.packed.is_empty() || self.plain.len() > MAX_FILES
    }

    /// Whether a plain file is executable.
    pub fn has_executables(&self) -> bool {
        self.plain.values().any(|item| is_executable(&item.metadata))
    }

    /// The files to upload. The same items always give the same bytes, so that an upload can be resumed.
    ///
    /// `max_bytes` is the size at which another archive begins. `None`: the master is too old for trees, and only the
    /// plain files are returned. The plain files named in `stay` are never moved into an archive.
    pub fn into_parts(mut self, max_bytes: Option<u64>, stay: &[&str]) -> io::Result<Vec<Part>> {
        let has_extras = max_bytes.is_some() && (self.has_tree() || self.has_executables());
        let mut parts = Vec::new();
        let mut executables = String::new();
        for (name, item) in self.plain {
            if has_extras && parts.len() >= MAX_FILES - ARCHIVE_PLACES && !stay.contains(&name.as_str()) {
                self.packed.push(item);
                continue;
            }
            if is_executable(&item.metadata) {
                executables += &format!("{name}\n");
            }
            parts.push(Part::of(name, Piece::File(Box::new(item))));
        }
        let Some(max_bytes) = max_bytes else { return Ok(parts) };
        if !executables.is_empty() {
            parts.push(Part::of(EXECUTABLES.to_owned(), Piece::Bytes(executables.into_bytes())));
        }
        parts.extend(archives(self.packed, max_bytes)?);
        Ok(parts)
    }
}

/// The name under which a file with this path travels as it is, if it can.
pub fn plain_name(path: &Path) -> Option<&str> {
    path.to_str().filter(|name| is_file_name(name) && !is_reserved(name))
}

/// Whether an archive of `max_bytes` has room for this item.
pub fn fits_archive(item: &Item, max_bytes: u64) -> bool {
    // A long name takes a header of its own.
    let headers = 2 * BLOCK + (item.name.as_os_str().len() as u64 + 1).next_multiple_of(BLOCK);
    item.metadata.is_dir() || headers + item.metadata.len().next_multiple_of(BLOCK) + 2 * BLOCK <= max_bytes
}

fn archives(items: Vec<Item>, max_bytes: u64) -> io::Result<Vec<Part>> {
    let mut archives: Vec<Part> = Vec::new();
    for item in items {
        if !fits_archive(&item, max_bytes) {
            let detail = format!("with its name it has more than {max_bytes} bytes, the master's --max-file-bytes");
            return Err(at(&item.source)(io::Error::new(ErrorKind::FileTooLarge, detail)));
        }
        let bytes = if item.metadata.is_dir() { 0 } else { item.metadata.len() };
        let header = header_of(&item, bytes).map_err(at(&item.source))?;
        let needed = header.len() as u64 + bytes.next_multiple_of(BLOCK) + 2 * BLOCK;
        if archives.last().is_none_or(|last| last.bytes + needed > max_bytes) {
            archives.push(Part::of(archive_name(archives.len() + 1), Piece::Zeroes(0)));
        }
        let archive = archives.last_mut().expect("there is one now");
        archive.push(Piece::Bytes(header));
        if bytes > 0 {
            archive.push(Piece::File(Box::new(item)));
            archive.push(Piece::Zeroes(bytes.next_multiple_of(BLOCK) - bytes));
        }
    }
    for archive in archives.iter_mut() {
        archive.push(Piece::Zeroes(2 * BLOCK));
    }
    Ok(archives)
}

fn header_of(item: &Item, bytes: u64) -> io::Result<Vec<u8>> {
    let mut header = Header::new_gnu();
    header.set_metadata_in_mode(&item.metadata, tar::HeaderMode::Deterministic);
    header.set_size(bytes);
    let mut builder = tar::Builder::new(Vec::new());
    builder.append_data(&mut header, &item.name, io::empty())?;
    Ok(builder.get_ref().clone())
}

/// A file for the master, which is put together while it is read. It has at most one source open.
pub struct Part {
    pub name: String,
    pub bytes: u64,
    /// Each piece with the position at which it begins.
    pieces: Vec<(u64, Piece)>,
    position: u64,
    /// The source that is being read, at the right position.
    open: Option<File>,
}

enum Piece {
    Bytes(Vec<u8>),
    Zeroes(u64),
    File(Box<Item>),
}

impl Piece {
    fn len(&self) -> u64 {
        match self {
            Piece::Bytes(bytes) => bytes.len() as u64,
            Piece::Zeroes(count) => *count,
            Piece::File(item) => item.metadata.len(),
        }
    }
}

impl Part {
    fn of(name: String, piece: Piece) -> Part {
        Part { name, bytes: piece.len(), pieces: vec![(0, piece)], position: 0, open: None }
    }

    fn push(&mut self, piece: Piece) {
        let start = self.bytes;
        self.bytes += piece.len();
        self.pieces.push((start, piece));
    }
}

impl Read for Part {
    /// A source that cannot be read gives an error of the kind `InvalidInput`, because repeating the upload is of no
    /// use.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (start, piece) = &self.pieces[self.pieces.partition_point(|(start, _)| *start <= self.position) - 1];
        let offset = self.position - start;
        let left = piece.len().saturating_sub(offset);
        let count = left.min(buffer.len() as u64) as usize;
        let buffer = &mut buffer[..count];
        match piece {
            _ if count == 0 => {}
            Piece::Bytes(bytes) => buffer.copy_from_slice(&bytes[offset as usize..][..count]),
            Piece::Zeroes(_) => buffer.fill(0),
            Piece::File(item) => {
                let file = read_source(item, self.open.take(), offset, buffer);
                let file = file.map_err(|error| at(&item.source)(io::Error::new(ErrorKind::InvalidInput, error)))?;
                self.open = (left > count as u64).then_some(file);
            }
        }
        self.position += count as u64;
        Ok(count)
    }
}

fn read_source(item: &Item, open: Option<File>, offset: u64, buffer: &mut [u8]) -> io::Result<File> {
    let mut file = match (open, &item.copy) {
        (Some(file), _) => file,
        (None, Some(copy)) => copy.try_clone()?,
        (None, None) => File::open(&item.source)?,
    };
    file.seek(SeekFrom::Start(offset))?;
    match file.read_exact(buffer) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Err(io::Error::other("it shrank while it was sent")),
        read => read.map(|()| file),
    }
}

impl Seek for Part {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(by) => self.bytes.checked_add_signed(by),
            SeekFrom::Current(by) => self.position.checked_add_signed(by),
        };
        self.position = position.ok_or(ErrorKind::InvalidInput)?;
        self.open = None;
        Ok(self.position)
    }
}

/// Calls `visit` with the name and the path of everything below `dir`, in the order of the names. These begin with
/// `name`. Where `visit` returns true, the walk enters that directory.
pub fn walk(dir: &Path, name: &Path, visit: &mut dyn FnMut(&Path, &Path) -> io::Result<bool>) -> io::Result<()> {
    let children = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
    let mut children: Vec<_> = children.map_err(at(dir))?;
    children.order();
    for child in children {
        let path = dir.join(&child);
        let name = name.join(&child);
        if visit(&name, &path)? {
            walk(&path, &name, visit)?;
        }
    }
    Ok(())
}

/// A file or a directory that arrives.
pub struct Arrival<'a> {
    /// A relative path that leads nowhere but down.
    pub name: &'a Path,
    pub is_executable: bool,
    pub content: Content<'a>,
}

/// Where the bytes of an [`Arrival`] come from.
pub enum Content<'a> {
    Directory,
    /// A file of the folder, with its name and its size in bytes.
    Plain(&'a Remote, &'a str, u64),
    Packed(&'a mut dyn Read),
}

impl Content<'_> {
    pub fn is_dir(&self) -> bool {
        matches!(self, Content::Directory)
    }

    /// Writes all bytes.
    pub fn copy_to(self, out: &mut dyn Write) -> io::Result<()> {
        match self {
            Content::Directory => Ok(()),
            Content::Plain(remote, name, _) => remote.download(name, 0, out),
            Content::Packed(bytes) => io::copy(bytes, out).map(drop),
        }
    }
}

/// Takes what arrives. It need not read the content.
pub type Receiver<'a> = dyn FnMut(Arrival<'_>) -> io::Result<()> + Send + 'a;

/// Passes everything in a folder to `take`. A wrong archive gives an error of the kind `InvalidInput`.
pub fn receive(remote: &Remote, listing: &Listing, take: &mut Receiver<'_>) -> io::Result<()> {
    let executables = executables(remote, listing)?;
    for (name, bytes) in listing.files.iter().filter(|(name, _)| !is_reserved(name)) {
        let content = Content::Plain(remote, name, *bytes);
        take(Arrival { name: Path::new(name), is_executable: executables.contains(name), content })?;
    }
    receive_packed(remote, listing, take)
}

/// The plain files of a folder that are executable.
pub fn executables(remote: &Remote, listing: &Listing) -> io::Result<SortedSet<String>> {
    let Some(bytes) = listing.files.get(EXECUTABLES) else { return Ok(SortedSet::new()) };
    // This has room for the longest names of all files.
    let mut names = vec![0; (*bytes).min(256 * MAX_FILES as u64) as usize];
    remote.download(EXECUTABLES, 0, &mut names.as_mut_slice())?;
    Ok(String::from_utf8_lossy(&names).lines().map(str::to_owned).collect())
}

/// Like [`receive`], but only for what is in archives. They are unpacked while they are downloaded.
pub fn receive_packed(remote: &Remote, listing: &Listing, take: &mut Receiver<'_>) -> io::Result<()> {
    let mut count = 0;
    for name in listing.files.keys().filter(|name| is_archive(name)) {
        read_download(remote, name, &mut |from| unpack(from, &mut count, take))?;
    }
    Ok(())
}

/// Lets `read` read a file to its end while it is downloaded.
pub fn read_download(
    remote: &Remote,
    name: &str,
    read: &mut (dyn FnMut(&mut dyn BufRead) -> io::Result<()> + Send),
) -> io::Result<()> {
    let (reader, mut writer) = io::pipe()?;
    thread::scope(|scope| {
        let reading = || read(&mut BufReader::with_capacity(BUFFER, reader));
        let reading = thread::Builder::new().spawn_scoped(scope, reading)?;
        let downloaded = remote.download(name, 0, &mut writer);
        drop(writer);
        let read = reading.join().expect("unpacking does not panic");
        // When one side fails, the other one does too. The cause is reported.
        match downloaded {
            Err(error) if error.kind() == ErrorKind::BrokenPipe && read.is_err() => read,
            downloaded => downloaded.and(read),
        }
    })
}

/// Reads an archive to its end. `count` is the number of entries so far, in all archives of the folder.
pub fn unpack(from: impl Read, count: &mut usize, take: &mut Receiver<'_>) -> io::Result<()> {
    let allowed = Cell::new(MAX_HEADER_BYTES);
    let mut archive = tar::Archive::new(Limited { from, allowed: &allowed });
    for entry in archive.entries()? {
        let mut entry = entry.map_err(wrong_archive)?;
        allowed.set(entry.size().saturating_add(MAX_HEADER_BYTES));
        *count += 1;
        if *count > MAX_TREE_ENTRIES {
            return Err(refused(format!("the archives hold more than {MAX_TREE_ENTRIES} files and directories")));
        }
        let path = entry.path().map_err(wrong_archive)?.into_owned();
        let kind = entry.header().entry_type();
        let name = match (inside(&path), kind) {
            (_, EntryType::XGlobalHeader) => continue,
            (Some(name), EntryType::Directory) if name.as_os_str().is_empty() => continue,
            (Some(name), EntryType::Directory | EntryType::Regular) if !name.as_os_str().is_empty() => name,
            (Some(_), _) => return Err(refused(format!("{path:?} in an archive is neither a file nor a directory"))),
            (None, _) => return Err(refused(format!("{path:?} in an archive leads out of its directory"))),
        };
        let is_executable = entry.header().mode().is_ok_and(|mode| mode & 0o100 != 0);
        let content = if kind.is_dir() { Content::Directory } else { Content::Packed(&mut entry) };
        take(Arrival { name: &name, is_executable, content })?;
        io::copy(&mut entry, &mut io::sink())?;
        allowed.set(MAX_HEADER_BYTES);
    }
    io::copy(&mut archive.into_inner().from, &mut io::sink()).map(drop)
}

/// The bytes of an archive. It fails when more are read than `allowed`, and at their end, which a complete archive
/// announces earlier. So a file that is cut never passes for a short one.
struct Limited<'a, R> {
    from: R,
    allowed: &'a Cell<u64>,
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.by_ref().take(self.allowed.get()).read(buffer)?;
        if count == 0 && !buffer.is_empty() {
            return Err(refused("an archive ends too early, or has a header that is too long"));
        }
        self.allowed.set(self.allowed.get() - count as u64);
        Ok(count)
    }
}

/// A path without its `.`, if it leads nowhere but down on this system. It is empty for the directory itself.
pub fn inside(path: &Path) -> Option<PathBuf> {
    let parts = path.components().filter(|part| *part != Component::CurDir).map(|part| match part {
        Component::Normal(name) if !(cfg!(windows) && name.as_encoded_bytes().contains(&b':')) => Some(name),
        _ => None,
    });
    parts.collect()
}

/// Creates the directories above `name` in `root`, and `name` itself if it is one. Returns its path. Fails if a link or
/// a special file is in the way, because that could lead anywhere.
pub fn make_place(root: &Path, name: &Path, is_dir: bool) -> io::Result<PathBuf> {
    let mut path = root.to_owned();
    let mut parts = name.iter().peekable();
    while let Some(part) = parts.next() {
        path.push(part);
        let is_dir = is_dir || parts.peek().is_some();
        match path.symlink_metadata() {
            Ok(found) if (is_dir && found.is_dir()) || (!is_dir && found.is_file()) => {}
            Ok(found) => {
                let expected = if is_dir { "a directory" } else { "a file" };
                let what = if found.is_symlink() { "a link" } else { "something else" };
                return Err(refused(format!("{path:?} is {what}; expected {expected}, or nothing")));
            }
            Err(_) if is_dir => fs::create_dir(&path).map_err(at(&path))?,
            Err(_) => {}
        }
    }
    Ok(path)
}

/// Whether the owner of a file may execute it.
#[cfg(unix)]
pub fn is_executable(metadata: &Metadata) -> bool {
    std::os::unix::fs::MetadataExt::mode(metadata) & 0o100 != 0
}

/// This system has no such bit.
#[cfg(not(unix))]
pub fn is_executable(_: &Metadata) -> bool {
    false
}

/// Lets all who may read a file execute it.
#[cfg(unix)]
pub fn make_executable(file: &File) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    let mode = file.metadata()?.permissions().mode();
    file.set_permissions(fs::Permissions::from_mode(mode | ((mode & 0o444) >> 2)))
}

/// This system has no such bit.
#[cfg(not(unix))]
pub fn make_executable(_: &File) -> io::Result<()> {
    Ok(())
}

/// Puts the path in front of an error.
pub fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// An error that another attempt would have, too.
pub fn refused(detail: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, detail.into())
}

fn wrong_archive(error: io::Error) -> io::Error {
    refused(format!("an archive cannot be read: {}", mutirao_wire::text::printable(&error.to_string())))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The names and contents in an archive.
    fn unpacked(archive: &[u8]) -> io::Result<Vec<(PathBuf, Vec<u8>)>> {
        let mut found = Vec::new();
        unpack(archive, &mut 0, &mut |arrival| {
            let mut bytes = Vec::new();
            arrival.content.copy_to(&mut bytes)?;
            found.push((arrival.name.to_owned(), bytes));
            Ok(())
        })?;
        Ok(found)
    }

    /// An archive with one entry, whose name is not checked.
    fn archive_with(name: &str, kind: EntryType, content: &[u8]) -> Vec<u8> {
        let mut header = Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_entry_type(kind);
        header.set_size(content.len() as u64);
        header.set_cksum();
        let mut builder = tar::Builder::new(Vec::new());
        builder.append(&header, content).unwrap();
        builder.into_inner().unwrap()
    }

    #[test]
    fn archives_stay_below_the_limit_and_can_be_read_from_any_position() {
        let dir = tempfile::tempdir().unwrap();
        let mut parcel = Parcel::default();
        let mut expected = Vec::new();
        for size in [0, 1, 511, 512, 513, 3000, 4000] {
            let source = dir.path().join(size.to_string());
            let content: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
            fs::write(&source, &content).unwrap();
            let name = Path::new(&"long".repeat(40)).join(size.to_string());
            expected.push((name.clone(), content));
            parcel.add(Item { name, metadata: source.metadata().unwrap(), source, copy: None });
        }
        let mut found = Vec::new();
        for mut part in parcel.into_parts(Some(7000), &[]).unwrap() {
            let mut whole = Vec::new();
            part.read_to_end(&mut whole).unwrap();
            assert!(whole.len() as u64 == part.bytes && part.bytes <= 7000);
            for from in (0..whole.len()).step_by(97) {
                let mut rest = Vec::new();
                part.seek(SeekFrom::Start(from as u64)).unwrap();
                part.read_to_end(&mut rest).unwrap();
                assert!(rest == whole[from..], "{from}");
            }
            found.extend(unpacked(&whole).unwrap());
        }
        assert!(found == expected);
    }

    #[test]
    fn archives_with_links_with_names_that_lead_out_or_without_an_end_are_refused() {
        let good = archive_with("./a/b", EntryType::Regular, &[7; 2000]);
        assert_eq!(unpacked(&good).unwrap(), [(PathBuf::from("a/b"), vec![7; 2000])]);
        let names = ["../x", "a/../../x", "/x", "."].map(|name| archive_with(name, EntryType::Regular, b""));
        let kinds = [EntryType::Symlink, EntryType::Link, EntryType::Fifo].map(|kind| archive_with("x", kind, b""));
        let long = archive_with("x", EntryType::GNULongName, &[b'x'; 100_000]);
        for wrong in names.into_iter().chain(kinds).chain([long, good[..1000].to_vec(), vec![b'x'; 2000]]) {
            assert_eq!(unpacked(&wrong).unwrap_err().kind(), ErrorKind::InvalidInput);
        }
    }

    #[cfg(unix)]
    #[test]
    fn nothing_is_placed_behind_a_link() {
        let [root, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        std::os::unix::fs::symlink(outside.path(), root.path().join("link")).unwrap();
        let place = |name: &str| make_place(root.path(), Path::new(name), false);
        assert!(place("link").is_err() && place("link/a/b").is_err());
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
        assert!(place("a/b").unwrap().parent().unwrap().is_dir());
    }
}
