//! The content address of some bytes: their SHA-256 and their length. As text it is `HASH-SIZE`, with 64 hexadecimal
//! digits.

use std::io::{self, ErrorKind, Read, Write};
use std::{fmt, str, thread};

use ring::digest::{Context, SHA256};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::BUFFER_BYTES;

/// Incoming objects of at least this size are hashed on a separate thread.
const HASH_THREAD_MIN_BYTES: u64 = 4 << 20;

/// How many buffers may be queued for the hashing thread. They keep it busy during a disk sync.
const QUEUED_CHUNKS: usize = 8;

/// The maximum size of an object, chosen so that the sum of very many cannot overflow.
const MAX_SIZE: u64 = 1 << 50;

/// Identifies the content of a file, or a listing, by hash and size.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Object {
    pub hash: [u8; 32],
    /// The size in bytes.
    pub size: u64,
}

impl Object {
    /// Hashes these bytes.
    pub fn of(bytes: &[u8]) -> Object {
        let mut hasher = ObjectHasher::new();
        hasher.update(bytes);
        hasher.finish()
    }

    /// Hashes the next `size` bytes. It is an error if there are fewer.
    pub fn from_reader(from: impl Read, size: u64) -> io::Result<Object> {
        let mut hasher = ObjectHasher::new();
        crate::for_each_chunk(from.take(size), |chunk| hasher.write_all(chunk))??;
        Ok(hasher.finish())
    }

    /// The inverse of `to_string`.
    pub fn parse(text: &str) -> Option<Object> {
        let (digits, size) = text.split_at_checked(64)?;
        let digit = |letter: u8| match letter {
            b'0'..=b'9' => Some(letter - b'0'),
            b'a'..=b'f' => Some(letter - b'a' + 10),
            _ => None,
        };
        let digits = digits.as_bytes();
        let mut hash = [0; 32];
        for (at, byte) in hash.iter_mut().enumerate() {
            *byte = digit(digits[2 * at])? << 4 | digit(digits[2 * at + 1])?;
        }
        let size = size.strip_prefix('-')?.parse().ok().filter(|size| *size <= MAX_SIZE)?;
        Some(Object { hash, size })
    }

    /// Fails with `InvalidData` unless `found` is this object.
    pub fn check(self, found: Object) -> io::Result<()> {
        let detail = || format!("file {self} is damaged or has changed: its contents do not match its hash");
        if self == found { Ok(()) } else { Err(io::Error::new(ErrorKind::InvalidData, detail())) }
    }
}

impl std::hash::Hash for Object {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        state.write(&self.hash);
        state.write_u64(self.size);
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        let mut digits = [0; 64];
        for (at, byte) in self.hash.iter().enumerate() {
            digits[2 * at] = DIGITS[usize::from(byte >> 4)];
            digits[2 * at + 1] = DIGITS[usize::from(byte & 15)];
        }
        write!(f, "{}-{}", str::from_utf8(&digits).map_err(|_| fmt::Error)?, self.size)
    }
}

impl fmt::Debug for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Object {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Object, D::Error> {
        Object::parse(&String::deserialize(deserializer)?).ok_or_else(|| serde::de::Error::custom("expected HASH-SIZE"))
    }
}

/// Computes the content address of the bytes that are written to it.
#[derive(Clone)]
pub struct ObjectHasher {
    context: Context,
    /// The number of bytes hashed so far.
    pub size: u64,
}

impl ObjectHasher {
    pub fn new() -> ObjectHasher {
        ObjectHasher { context: Context::new(&SHA256), size: 0 }
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.context.update(bytes);
        self.size += bytes.len() as u64;
    }

    /// Like [`crate::for_each_chunk`], but also hashes the bytes. A large object is hashed on another thread, so that
    /// hashing overlaps with waiting for the disk or the network.
    pub(crate) fn for_each_chunk(
        &mut self,
        from: io::Take<impl Read>,
        mut consume: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<io::Result<()>> {
        if from.limit() < HASH_THREAD_MIN_BYTES {
            return crate::for_each_chunk(from, |chunk| {
                self.update(chunk);
                consume(chunk)
            });
        }
        thread::scope(|scope| {
            let (queue, chunks) = crossbeam_channel::bounded::<Vec<u8>>(QUEUED_CHUNKS);
            let hash = move || chunks.iter().for_each(|chunk| self.update(&chunk));
            thread::Builder::new().name("hash".into()).spawn_scoped(scope, hash)?;
            let mut chunk = Vec::with_capacity(BUFFER_BYTES);
            let result = crate::for_each_chunk(from, |bytes| {
                if chunk.len() + bytes.len() > BUFFER_BYTES {
                    queue
                        .send(std::mem::replace(&mut chunk, Vec::with_capacity(BUFFER_BYTES)))
                        .map_err(io::Error::other)?;
                }
                chunk.extend_from_slice(bytes);
                consume(bytes)
            });
            queue.send(chunk).map_err(io::Error::other).and(result)
        })
    }

    pub fn finish(self) -> Object {
        Object { hash: self.context.finish().as_ref().try_into().expect("SHA-256 has 32 bytes"), size: self.size }
    }
}

impl Write for ObjectHasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_form_is_the_hex_sha256_and_the_size() {
        let text = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad-3";
        assert_eq!(Object::of(b"abc").to_string(), text);
        assert_eq!(Object::parse(text), Some(Object::of(b"abc")));
        for wrong in
            [&text[1..], &text[..65], &text.to_uppercase(), &format!("{text}0000000000000000"), &"é".repeat(40)]
        {
            assert_eq!(Object::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn the_hashing_thread_hashes_exactly_the_bytes_consumed() {
        let bytes = b"seventeen letters".repeat(10_000);
        let mut hasher = ObjectHasher::new();
        assert!(hasher.for_each_chunk(bytes.take(HASH_THREAD_MIN_BYTES), |_| Ok(())).is_err());
        assert_eq!(hasher.finish(), Object::of(&bytes));
    }
}
