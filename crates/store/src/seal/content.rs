//! The content of a file of a job: its bytes as they are, or sealed in chunks, so that it can be streamed, resumed and
//! read from any offset.
//!
//! ```text
//!   header │ chunk │ chunk │ last chunk
//! ```
//!
//! The header holds a random id and the file's real name, and is bound to the name on disk. Each chunk is bound to the
//! id and its index, and says whether it ends the file. Only the last is shorter than [`CHUNK`]; it may be empty.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::Path;

use super::{OVERHEAD, Seal, not_authentic, random};

/// Bytes of content in a chunk.
const CHUNK: u64 = 64 << 10;
const STORED_CHUNK: u64 = CHUNK + OVERHEAD as u64;

/// The id and the name, padded with zeroes.
const HEADER: usize = 512;
const STORED_HEADER: u64 = (HEADER + OVERHEAD) as u64;
const ID_BYTES: usize = 16;

/// An open file, for reading or for writing.
pub(crate) struct Content {
    file: File,
    seal: Seal,
    id: [u8; ID_BYTES],
    /// `SET/FOLDER/NAME`. Empty for a plain file.
    pub(crate) name: String,
    /// Bytes of content when it was opened.
    pub(crate) len: u64,
    is_complete: bool,
    position: u64,
    /// The content of the chunk `index`: the one that was read last, or the one that is being filled.
    chunk: Vec<u8>,
    index: u64,
}

impl Content {
    /// Opens a file for reading. A file that is not complete ends before a torn chunk.
    ///
    /// Here and in all methods, `InvalidData` means that a sealed file is not authentic.
    pub(crate) fn open(path: &Path, seal: &Seal, is_complete: bool) -> io::Result<Content> {
        Content::read_from(File::open(path)?, path, seal, is_complete)
    }

    fn of(file: File, seal: &Seal, is_complete: bool) -> Content {
        let seal = seal.clone();
        let name = String::new();
        let chunk = Vec::new();
        Content { file, seal, id: [0; ID_BYTES], name, len: 0, is_complete, position: 0, chunk, index: 0 }
    }

    fn read_from(file: File, path: &Path, seal: &Seal, is_complete: bool) -> io::Result<Content> {
        let size = file.metadata()?.len();
        let mut content = Content { len: size, ..Content::of(file, seal, is_complete) };
        if !seal.is_on() {
            return Ok(content);
        }
        let header = content.piece(0, STORED_HEADER, &header_place(path))?;
        let (id, name) = header.split_first_chunk().ok_or_else(not_authentic)?;
        content.id = *id;
        content.name = String::from_utf8_lossy(name).trim_end_matches('\0').to_owned();
        let last = size.saturating_sub(STORED_HEADER) / STORED_CHUNK;
        content.len = last * CHUNK;
        content.index = last;
        match content.load(last) {
            Err(error) if error.kind() == ErrorKind::InvalidData && !is_complete => {}
            loaded => loaded?,
        }
        content.len += content.chunk.len() as u64;
        Ok(content)
    }

    /// Opens or creates a file for writing behind its first `from` bytes, which it must have. `name`:
    /// `SET/FOLDER/NAME`.
    pub(crate) fn write(path: &Path, seal: &Seal, name: &str, from: u64) -> io::Result<Content> {
        let file = File::options().create(true).read(true).write(true).truncate(false).open(path)?;
        if !seal.is_on() {
            return Content::of(file, seal, false).cut(from);
        }
        if from > 0 {
            let mut content = Content::read_from(file, path, seal, false)?;
            let index = from / CHUNK;
            let kept = (from % CHUNK) as usize;
            if kept > 0 {
                content.load(index)?;
            }
            if content.chunk.len() < kept || content.len < from {
                return Err(io::Error::new(ErrorKind::InvalidInput, "fewer bytes have arrived; ask how many"));
            }
            content.chunk.truncate(kept);
            return Content { index, ..content }.cut(STORED_HEADER + index * STORED_CHUNK);
        }
        let mut content = Content { id: random(), ..Content::of(file, seal, false) }.cut(0)?;
        let mut header = [&content.id, name.as_bytes()].concat();
        if header.len() > HEADER {
            return Err(io::Error::new(ErrorKind::InvalidFilename, "the name is too long"));
        }
        header.resize(HEADER, 0);
        content.file.write_all(&seal.close(&header_place(path), header))?;
        Ok(content)
    }

    fn cut(mut self, at: u64) -> io::Result<Content> {
        if self.file.metadata()?.len() > at {
            self.file.set_len(at)?;
        }
        self.file.seek(SeekFrom::Start(at))?;
        Ok(self)
    }

    /// Adds bytes. Less than a chunk may stay in memory until [`Content::finish`].
    pub(crate) fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        if !self.seal.is_on() {
            return self.file.write_all(bytes);
        }
        while !bytes.is_empty() {
            let (taken, rest) = bytes.split_at(bytes.len().min(CHUNK as usize - self.chunk.len()));
            self.chunk.extend_from_slice(taken);
            if self.chunk.len() == CHUNK as usize {
                self.write_chunk(false)?;
            }
            bytes = rest;
        }
        Ok(())
    }

    /// Writes what is still in memory. Nothing may be added after this; repeating it with `false` does nothing.
    pub(crate) fn finish(&mut self, is_complete: bool) -> io::Result<()> {
        if self.seal.is_on() && (is_complete || !self.chunk.is_empty()) {
            self.write_chunk(is_complete)
        } else {
            Ok(())
        }
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn write_chunk(&mut self, ends_file: bool) -> io::Result<()> {
        self.seal.close_from(&self.place(self.index, ends_file), &mut self.chunk, 0);
        let written = self.file.write_all(&self.chunk);
        self.chunk.clear();
        self.index += 1;
        written
    }

    fn place(&self, index: u64, ends_file: bool) -> Vec<u8> {
        [&b"chunk"[..], &self.id, &index.to_le_bytes(), &[u8::from(ends_file)]].concat()
    }

    fn load(&mut self, index: u64) -> io::Result<()> {
        let place = self.place(index, self.is_complete && index == self.len / CHUNK);
        self.chunk = self.piece(STORED_HEADER + index * STORED_CHUNK, STORED_CHUNK, &place)?;
        self.index = index;
        Ok(())
    }

    /// Opens the piece at this offset, which ends after `most` bytes or with the file.
    fn piece(&mut self, at: u64, most: u64, place: &[u8]) -> io::Result<Vec<u8>> {
        let mut stored = Vec::with_capacity(most as usize);
        self.file.seek(SeekFrom::Start(at))?;
        (&self.file).take(most).read_to_end(&mut stored)?;
        Ok(self.seal.open(place, &stored)?.into_owned())
    }

    /// The content from the position to the end of its chunk.
    fn rest(&mut self) -> io::Result<&[u8]> {
        if self.position >= self.len {
            return Ok(&[]);
        }
        if self.position / CHUNK != self.index {
            self.load(self.position / CHUNK)?;
        }
        self.chunk.get((self.position % CHUNK) as usize..).ok_or_else(not_authentic)
    }
}

/// The name on disk, without the extension, which changes when the file is complete.
fn header_place(path: &Path) -> Vec<u8> {
    [b"file ", path.file_stem().unwrap_or_default().as_encoded_bytes()].concat()
}

impl Read for Content {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if !self.seal.is_on() {
            return self.file.read(buffer);
        }
        let count = self.rest()?.read(buffer)?;
        self.position += count as u64;
        Ok(count)
    }
}

impl Seek for Content {
    /// Also checks the chunk there, so that a request that begins at damage is refused before its answer begins.
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            _ if !self.seal.is_on() => return self.file.seek(to),
            SeekFrom::Start(at) => Some(at),
            SeekFrom::End(by) => self.len.checked_add_signed(by),
            SeekFrom::Current(by) => self.position.checked_add_signed(by),
        };
        self.position = position.ok_or(ErrorKind::InvalidInput)?;
        self.rest()?;
        Ok(self.position)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn write(path: &Path, seal: &Seal, from: u64, bytes: &[u8], is_complete: bool) {
        let mut content = Content::write(path, seal, "s/f/n", from).unwrap();
        bytes[from as usize..].chunks(50_000).for_each(|piece| content.append(piece).unwrap());
        content.finish(is_complete).unwrap();
    }

    fn read(path: &Path, seal: &Seal, from: u64) -> io::Result<Vec<u8>> {
        let mut content = Content::open(path, seal, true)?;
        let mut bytes = Vec::new();
        content.seek(SeekFrom::Start(from))?;
        content.read_to_end(&mut bytes).map(|_| bytes)
    }

    fn noise(count: u64) -> Vec<u8> {
        (0..count).map(|at| (at.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8).collect()
    }

    #[test]
    fn a_file_is_resumed_and_read_at_any_offset() {
        let dir = tempfile::tempdir().unwrap();
        let seal = Seal::temporary();
        let path = dir.path().join("a.part");
        let edges = [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 2 * CHUNK, 2 * CHUNK + 7];
        for (size, had, from) in edges.iter().flat_map(|a| edges.iter().flat_map(move |b| edges.map(|c| (*a, *b, c)))) {
            if from <= had && from <= size {
                write(&path, &seal, 0, &noise(had), false);
                assert_eq!(Content::open(&path, &seal, false).unwrap().len, had);
                assert!(read(&path, &seal, 0).is_err(), "a part does not pass for the whole");
                write(&path, &seal, from, &noise(size), true);
                assert!(read(&path, &seal, 0).unwrap() == noise(size), "{size} {had} {from}");
                assert!(read(&path, &seal, from).unwrap() == noise(size)[from as usize..]);
            }
        }
    }

    #[test]
    fn cut_swapped_and_renamed_files_are_refused_and_a_torn_part_goes_on() {
        let dir = tempfile::tempdir().unwrap();
        let seal = Seal::temporary();
        let bytes = noise(2 * CHUNK + 9);
        let path = dir.path().join("a.file");
        let other = dir.path().join("b.file");
        write(&path, &seal, 0, &bytes, true);
        let stored = fs::read(&path).unwrap();
        fs::write(&other, &stored).unwrap();
        assert_eq!(read(&other, &seal, 0).unwrap_err().kind(), ErrorKind::InvalidData);
        let mut swapped = stored.clone();
        let [header, chunk] = [STORED_HEADER, STORED_CHUNK].map(|it| it as usize);
        swapped[header..header + 2 * chunk].rotate_left(chunk);
        fs::write(&path, swapped).unwrap();
        assert_eq!(read(&path, &seal, 0).unwrap_err().kind(), ErrorKind::InvalidData);
        for cut in [header, header + 99, header + chunk, header + chunk + OVERHEAD, stored.len() - 1] {
            fs::write(&path, &stored[..cut]).unwrap();
            assert_eq!(read(&path, &seal, 0).unwrap_err().kind(), ErrorKind::InvalidData);
            let has = Content::open(&path, &seal, false).unwrap().len;
            assert_eq!(has, ((cut - header) / chunk) as u64 * CHUNK);
            write(&path, &seal, has, &bytes, true);
            assert!(read(&path, &seal, 0).unwrap() == bytes);
        }
    }
}
