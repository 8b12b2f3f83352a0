//! Reads and writes the content of a job's file. It is stored either as is, or encrypted in chunks so that it can be
//! streamed, resumed and read from any offset.
//!
//! ```text
//!   header │ chunk │ chunk │ last chunk
//! ```
//!
//! The header holds a random id and the file's real name, and is bound to the on-disk name. Each chunk is bound to that
//! id, its index, and whether it is the last. Only the last chunk is shorter than [`CHUNK`], and it may be empty.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::Path;

use super::{Cipher, OVERHEAD, authentication_error, random};

/// The plaintext size of a chunk.
const CHUNK: u64 = 64 << 10;
const STORED_CHUNK: u64 = CHUNK + OVERHEAD as u64;

/// The plaintext size of the header, which holds the id and the zero-padded name.
const HEADER: usize = 512;
const STORED_HEADER: u64 = (HEADER + OVERHEAD) as u64;
const ID_BYTES: usize = 16;

/// An open file, for reading or for writing.
pub(crate) struct ContentFile {
    file: File,
    cipher: Cipher,
    id: [u8; ID_BYTES],
    /// The real name, as `SET/FOLDER/NAME`. Empty for an unencrypted file.
    pub(crate) name: String,
    /// The plaintext length when the file was opened.
    pub(crate) len: u64,
    is_complete: bool,
    position: u64,
    /// The plaintext of chunk `index`, which was read last or is being filled.
    chunk: Vec<u8>,
    index: u64,
}

impl ContentFile {
    /// Opens a file for reading. In a partial file, a torn last chunk is ignored.
    ///
    /// Here and in all methods, `InvalidData` means that an encrypted file is not authentic.
    pub(crate) fn open(path: &Path, cipher: &Cipher, is_complete: bool) -> io::Result<ContentFile> {
        ContentFile::read_from(File::open(path)?, path, cipher, is_complete)
    }

    fn new(file: File, cipher: &Cipher, is_complete: bool) -> ContentFile {
        let cipher = cipher.clone();
        let name = String::new();
        let chunk = Vec::new();
        ContentFile { file, cipher, id: [0; ID_BYTES], name, len: 0, is_complete, position: 0, chunk, index: 0 }
    }

    fn read_from(file: File, path: &Path, cipher: &Cipher, is_complete: bool) -> io::Result<ContentFile> {
        let size = file.metadata()?.len();
        let mut content = ContentFile { len: size, ..ContentFile::new(file, cipher, is_complete) };
        if !cipher.is_enabled() {
            return Ok(content);
        }
        let header = content.read_piece(0, STORED_HEADER, &header_aad(path))?;
        let (id, name) = header.split_first_chunk().ok_or_else(authentication_error)?;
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

    /// Opens or creates a file for writing at offset `from`, which must not be past its end. `name` is
    /// `SET/FOLDER/NAME`.
    pub(crate) fn write(path: &Path, cipher: &Cipher, name: &str, from: u64) -> io::Result<ContentFile> {
        let file = File::options().create(true).read(true).write(true).truncate(false).open(path)?;
        if !cipher.is_enabled() {
            return ContentFile::new(file, cipher, false).truncate(from);
        }
        if from > 0 {
            let mut content = ContentFile::read_from(file, path, cipher, false)?;
            let index = from / CHUNK;
            let kept = (from % CHUNK) as usize;
            if kept > 0 {
                content.load(index)?;
            }
            if content.chunk.len() < kept || content.len < from {
                return Err(io::Error::new(
                    ErrorKind::InvalidInput,
                    "cannot resume the upload beyond the bytes received so far",
                ));
            }
            content.chunk.truncate(kept);
            return ContentFile { index, ..content }.truncate(STORED_HEADER + index * STORED_CHUNK);
        }
        let mut content = ContentFile { id: random(), ..ContentFile::new(file, cipher, false) }.truncate(0)?;
        let mut header = [&content.id, name.as_bytes()].concat();
        if header.len() > HEADER {
            return Err(io::Error::new(ErrorKind::InvalidFilename, "the file name is too long for encrypted storage"));
        }
        header.resize(HEADER, 0);
        content.file.write_all(&cipher.encrypt(&header_aad(path), header))?;
        Ok(content)
    }

    fn truncate(mut self, at: u64) -> io::Result<ContentFile> {
        if self.file.metadata()?.len() > at {
            self.file.set_len(at)?;
        }
        self.file.seek(SeekFrom::Start(at))?;
        Ok(self)
    }

    /// Appends data. A partial chunk may stay buffered until [`ContentFile::finish`].
    pub(crate) fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        if !self.cipher.is_enabled() {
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

    /// Flushes the buffered chunk. `is_complete` says whether the file ends here or may be resumed later. Nothing may
    /// be appended afterwards. A second call with `is_complete` false has no effect.
    pub(crate) fn finish(&mut self, is_complete: bool) -> io::Result<()> {
        if self.cipher.is_enabled() && (is_complete || !self.chunk.is_empty()) {
            self.write_chunk(is_complete)
        } else {
            Ok(())
        }
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        mutirao_os::sync_file_data(&self.file)
    }

    fn write_chunk(&mut self, ends_file: bool) -> io::Result<()> {
        self.cipher.encrypt_from(&self.chunk_aad(self.index, ends_file), &mut self.chunk, 0);
        let written = self.file.write_all(&self.chunk);
        self.chunk.clear();
        self.index += 1;
        written
    }

    fn chunk_aad(&self, index: u64, ends_file: bool) -> Vec<u8> {
        [&b"chunk"[..], &self.id, &index.to_le_bytes(), &[u8::from(ends_file)]].concat()
    }

    fn load(&mut self, index: u64) -> io::Result<()> {
        let aad = self.chunk_aad(index, self.is_complete && index == self.len / CHUNK);
        self.chunk = self.read_piece(STORED_HEADER + index * STORED_CHUNK, STORED_CHUNK, &aad)?;
        self.index = index;
        Ok(())
    }

    /// Reads and decrypts the header or chunk at offset `at`. It is `max_bytes` long, or shorter if the file ends
    /// first.
    fn read_piece(&mut self, at: u64, max_bytes: u64, aad: &[u8]) -> io::Result<Vec<u8>> {
        let mut stored = Vec::with_capacity(max_bytes as usize);
        self.file.seek(SeekFrom::Start(at))?;
        (&self.file).take(max_bytes).read_to_end(&mut stored)?;
        Ok(self.cipher.decrypt(aad, &stored)?.into_owned())
    }

    /// The plaintext from the current position to the end of its chunk.
    fn chunk_remainder(&mut self) -> io::Result<&[u8]> {
        if self.position >= self.len {
            return Ok(&[]);
        }
        if self.position / CHUNK != self.index {
            self.load(self.position / CHUNK)?;
        }
        self.chunk.get((self.position % CHUNK) as usize..).ok_or_else(authentication_error)
    }
}

/// The associated data for encrypting the header: the file's name on disk. The extension is left out, because it
/// changes when the file is complete.
fn header_aad(path: &Path) -> Vec<u8> {
    [b"file ", path.file_stem().unwrap_or_default().as_encoded_bytes()].concat()
}

impl Read for ContentFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if !self.cipher.is_enabled() {
            return self.file.read(buffer);
        }
        let count = self.chunk_remainder()?.read(buffer)?;
        self.position += count as u64;
        Ok(count)
    }
}

impl Seek for ContentFile {
    /// Also authenticates the target chunk, so that a request for a corrupt range fails before the response starts.
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            _ if !self.cipher.is_enabled() => return self.file.seek(to),
            SeekFrom::Start(at) => Some(at),
            SeekFrom::End(by) => self.len.checked_add_signed(by),
            SeekFrom::Current(by) => self.position.checked_add_signed(by),
        };
        self.position = position.ok_or(ErrorKind::InvalidInput)?;
        self.chunk_remainder()?;
        Ok(self.position)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn write(path: &Path, cipher: &Cipher, from: u64, bytes: &[u8], is_complete: bool) {
        let mut content = ContentFile::write(path, cipher, "s/f/n", from).unwrap();
        bytes[from as usize..].chunks(50_000).for_each(|piece| content.append(piece).unwrap());
        content.finish(is_complete).unwrap();
    }

    fn read(path: &Path, cipher: &Cipher, from: u64) -> io::Result<Vec<u8>> {
        let mut content = ContentFile::open(path, cipher, true)?;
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
        let cipher = Cipher::temporary();
        let path = dir.path().join("a.part");
        let edges = [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 2 * CHUNK, 2 * CHUNK + 7];
        for (size, had, from) in edges.iter().flat_map(|a| edges.iter().flat_map(move |b| edges.map(|c| (*a, *b, c)))) {
            if from <= had && from <= size {
                write(&path, &cipher, 0, &noise(had), false);
                assert_eq!(ContentFile::open(&path, &cipher, false).unwrap().len, had);
                assert!(read(&path, &cipher, 0).is_err(), "a part does not pass for the whole");
                write(&path, &cipher, from, &noise(size), true);
                assert!(read(&path, &cipher, 0).unwrap() == noise(size), "{size} {had} {from}");
                assert!(read(&path, &cipher, from).unwrap() == noise(size)[from as usize..]);
            }
        }
    }

    #[test]
    fn truncated_swapped_and_renamed_files_are_refused_and_a_torn_part_resumes() {
        let dir = tempfile::tempdir().unwrap();
        let cipher = Cipher::temporary();
        let bytes = noise(2 * CHUNK + 9);
        let path = dir.path().join("a.file");
        let other = dir.path().join("b.file");
        write(&path, &cipher, 0, &bytes, true);
        let stored = fs::read(&path).unwrap();
        fs::write(&other, &stored).unwrap();
        assert_eq!(read(&other, &cipher, 0).unwrap_err().kind(), ErrorKind::InvalidData);
        let mut swapped = stored.clone();
        let [header, chunk] = [STORED_HEADER, STORED_CHUNK].map(|it| it as usize);
        swapped[header..header + 2 * chunk].rotate_left(chunk);
        fs::write(&path, swapped).unwrap();
        assert_eq!(read(&path, &cipher, 0).unwrap_err().kind(), ErrorKind::InvalidData);
        for truncate_at in [header, header + 99, header + chunk, header + chunk + OVERHEAD, stored.len() - 1] {
            fs::write(&path, &stored[..truncate_at]).unwrap();
            assert_eq!(read(&path, &cipher, 0).unwrap_err().kind(), ErrorKind::InvalidData);
            let has = ContentFile::open(&path, &cipher, false).unwrap().len;
            assert_eq!(has, ((truncate_at - header) / chunk) as u64 * CHUNK);
            write(&path, &cipher, has, &bytes, true);
            assert!(read(&path, &cipher, 0).unwrap() == bytes);
        }
    }
}
