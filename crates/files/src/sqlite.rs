//! Recognises the files of an SQLite database, and reads its content. Clients and workers must agree on these.
//!
//! A database is one unit: its *main file* and, named like it with a suffix, its *logs* `-wal` and `-journal`, and the
//! index `-shm`, which has no data. Its *content* is the main file with the logs applied. A query may fold a log into
//! the main file, which changes the bytes of both, but not the content.
//!
//! The formats are described at <https://www.sqlite.org/fileformat.html>.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use crate::{Object, ObjectHasher, TreePath};

pub const LOGS: [&str; 2] = ["-wal", "-journal"];
pub const INDEX: &str = "-shm";

/// The suffixes of all files of a database, beginning with the main one.
pub const SUFFIXES: [&str; 4] = ["", LOGS[0], LOGS[1], INDEX];

const MAGIC: &[u8; 16] = b"SQLite format 3\0";
const JOURNAL_MAGIC: [u32; 2] = [0xd9d5_05f9, 0x20a1_63d7];

/// The last bit says whether the checksums read big-endian words.
const WAL_MAGIC: u32 = 0x377f_0682;

/// The main file and the suffix that a file of this name has, if it is part of a database.
pub fn split(path: &Path) -> (PathBuf, &'static str) {
    let strip = |suffix: &&'static str| {
        let main = path.as_os_str().as_encoded_bytes().strip_suffix(suffix.as_bytes())?;
        Some((
            crate::local::path_from_bytes(main.to_vec()).or_else(|| Some(str::from_utf8(main).ok()?.into()))?,
            *suffix,
        ))
    };
    SUFFIXES[1..].iter().find_map(strip).unwrap_or_else(|| (path.to_owned(), ""))
}

/// Like [`split`], for a name in a tree.
pub fn split_name(name: &TreePath) -> (TreePath, &'static str) {
    let bytes = name.to_bytes();
    let strip = |suffix: &&'static str| Some((TreePath::parse(bytes.strip_suffix(suffix.as_bytes())?)?, *suffix));
    SUFFIXES[1..].iter().find_map(strip).unwrap_or_else(|| (name.clone(), ""))
}

pub fn member(main: &Path, suffix: &str) -> PathBuf {
    OsString::from_iter([main.as_os_str(), suffix.as_ref()]).into()
}

/// Like [`member`], for a name in a tree.
pub fn member_name(main: &TreePath, suffix: &str) -> TreePath {
    TreePath::parse([&main.to_bytes(), suffix.as_bytes()].concat()).unwrap_or_else(|| main.clone())
}

/// Whether this is the main file of a database. A new one is empty, and an encrypted one shows only by its other files.
pub fn is_database(main: &Path) -> bool {
    let Some(found) = main.symlink_metadata().ok().filter(|found| found.is_file()) else { return false };
    if found.len() == 0 {
        return main.extension().is_some_and(|it| ["db", "sqlite", "sqlite3"].iter().any(|known| it == *known));
    }
    let mut start = [0; MAGIC.len()];
    // The size is a whole number of pages, which spares most files the reading.
    found.len().is_multiple_of(512)
        && File::open(main).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && (start == *MAGIC || [LOGS[0], INDEX].iter().all(|suffix| member(main, suffix).exists()))
}

/// The logs of this main file that may have data.
pub fn logs_of(main: &Path) -> impl Iterator<Item = (PathBuf, &'static str)> {
    let logs = LOGS.into_iter().map(|suffix| (member(main, suffix), suffix));
    logs.filter(|(log, _)| {
        let start = || File::open(log).and_then(|mut file| read_words::<2>(&mut file));
        log.symlink_metadata().is_ok_and(|found| found.is_file())
            && start().is_ok_and(|start| start == JOURNAL_MAGIC || start[0] & !1 == WAL_MAGIC)
    })
}

/// What a log does to the main file.
#[derive(Default)]
struct LogEffect {
    page_bytes: u64,
    /// The number of pages afterwards. `None` if the log changes nothing.
    page_count: Option<u32>,
    /// The offset in the log of each page that it replaces.
    pages: HashMap<u32, u64>,
}

/// The hash that the main file has once SQLite has applied its logs. Nothing may be writing the database.
pub fn content(main: &Path) -> io::Result<Object> {
    let mut file = File::open(main)?;
    let size = file.metadata()?.len();
    for (log, suffix) in logs_of(main) {
        let mut log = BufReader::new(File::open(log)?);
        let mut effect = LogEffect::default();
        let read = if suffix == LOGS[0] { read_wal } else { read_journal };
        match read(&mut log, &mut effect) {
            Err(error) if error.kind() != ErrorKind::UnexpectedEof => return Err(error),
            _ => {}
        }
        let Some(page_count) = effect.page_count else { continue };
        let mut hasher = ObjectHasher::new();
        let mut page = vec![0; effect.page_bytes as usize];
        for number in 1..=page_count {
            match effect.pages.get(&number) {
                Some(at) => log.seek(SeekFrom::Start(*at)).and_then(|_| log.read_exact(&mut page))?,
                None => {
                    file.seek(SeekFrom::Start(u64::from(number - 1) * effect.page_bytes))?;
                    file.read_exact(&mut page)?;
                }
            }
            hasher.update(&page);
        }
        return Ok(hasher.finish());
    }
    Object::from_reader(file, size)
}

fn read_words<const N: usize>(log: &mut impl Read) -> io::Result<[u32; N]> {
    let mut words = [[0; 4]; N];
    log.read_exact(words.as_flattened_mut())?;
    Ok(words.map(u32::from_be_bytes))
}

fn is_page_size(bytes: u32) -> bool {
    bytes.is_power_of_two() && (512..=65536).contains(&bytes)
}

/// Reads the committed pages of a write-ahead log, up to its first invalid frame.
fn read_wal(log: &mut BufReader<File>, effect: &mut LogEffect) -> io::Result<()> {
    let header = read_words::<8>(log)?;
    let [magic, _, page_bytes, ..] = header;
    let mut sums = [0_u32; 2];
    let mut add = |words: &[u32]| {
        for pair in words.as_chunks::<2>().0 {
            let [one, other] = if magic & 1 == 1 { *pair } else { pair.map(u32::swap_bytes) };
            sums[0] = sums[0].wrapping_add(one).wrapping_add(sums[1]);
            sums[1] = sums[1].wrapping_add(other).wrapping_add(sums[0]);
        }
        sums
    };
    if magic & !1 != WAL_MAGIC || !is_page_size(page_bytes) || add(&header[..6]) != header[6..] {
        return Ok(());
    }
    effect.page_bytes = page_bytes.into();
    let mut uncommitted = Vec::new();
    let mut page = vec![[0; 4]; page_bytes as usize / 4];
    loop {
        let frame = read_words::<6>(log)?;
        let at = log.stream_position()?;
        log.read_exact(page.as_flattened_mut())?;
        add(&frame[..2]);
        let checksum = add(&Vec::from_iter(page.iter().copied().map(u32::from_be_bytes)));
        if frame[2..4] != header[4..6] || checksum != frame[4..] {
            return Ok(());
        }
        let [number, pages_after_commit, ..] = frame;
        uncommitted.push((number, at));
        if pages_after_commit > 0 {
            effect.pages.extend(std::mem::take(&mut uncommitted));
            effect.page_count = Some(pages_after_commit);
        }
    }
}

/// Reads the old pages in the journal of an interrupted transaction, up to its first invalid record.
fn read_journal(log: &mut BufReader<File>, effect: &mut LogEffect) -> io::Result<()> {
    loop {
        let start = log.stream_position()?;
        let [one, other, records, nonce, page_count, sector_bytes, page_bytes] = read_words(log)?;
        if [one, other] != JOURNAL_MAGIC || !is_page_size(page_bytes) || !(32..=65536).contains(&sector_bytes) {
            return Ok(());
        }
        effect.page_bytes = page_bytes.into();
        effect.page_count.get_or_insert(page_count);
        log.seek(SeekFrom::Start(start + u64::from(sector_bytes)))?;
        let mut page = vec![0_u8; page_bytes as usize];
        for _ in 0..records {
            let [number] = read_words(log)?;
            let at = log.stream_position()?;
            log.read_exact(&mut page)?;
            let samples = page[1..].iter().rev().skip(199).step_by(200);
            if read_words(log)? != [samples.fold(nonce, |sum, byte| sum.wrapping_add((*byte).into()))] {
                return Ok(());
            }
            effect.pages.entry(number).or_insert(at);
        }
        let end = log.stream_position()?;
        log.seek(SeekFrom::Start(end.next_multiple_of(sector_bytes.into())))?;
    }
}
