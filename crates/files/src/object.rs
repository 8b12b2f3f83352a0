//! The name of some bytes: their SHA-256 and their number. As text it is `HASH-SIZE`, with 64 hexadecimal digits.

use std::io::{self, ErrorKind, Read, Write};
use std::{fmt, str, thread};

use ring::digest::{Context, SHA256};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::BUFFER;

/// From this many bytes on, an arriving object is hashed on its own thread.
const WORTH_A_THREAD: u64 = 4 << 20;

/// How many buffers may wait for that thread. They keep it busy during a sync of the disk.
const QUEUED_PIECES: usize = 8;

/// No size may be larger, so that the sum of very many cannot overflow.
const MAX_SIZE: u64 = 1 << 50;

/// The content of a file, or a listing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Object {
    pub hash: [u8; 32],
    /// In bytes.
    pub size: u64,
}

impl Object {
    /// The name of these bytes.
    pub fn of(bytes: &[u8]) -> Object {
        let mut hasher = Hasher::new();
        hasher.update(bytes);
        hasher.finish()
    }

    /// The name of the next `size` bytes. It is an error if there are fewer.
    pub fn of_reader(from: impl Read, size: u64) -> io::Result<Object> {
        let mut hasher = Hasher::new();
        crate::pass_on(from.take(size), |piece| hasher.write_all(piece))??;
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
        let detail = || format!("the bytes of {self} do not have that hash");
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

/// Computes the name of the bytes that are written to it.
#[derive(Clone)]
pub struct Hasher {
    context: Context,
    /// The bytes so far.
    pub size: u64,
}

impl Hasher {
    pub fn new() -> Hasher {
        Hasher { context: Context::new(&SHA256), size: 0 }
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.context.update(bytes);
        self.size += bytes.len() as u64;
    }

    /// Like [`crate::pass_on`], and hashes what passes. Another thread does that for a large object, so that waiting
    /// for the disk or the network costs no hashing time.
    pub(crate) fn pass_on(
        &mut self,
        from: io::Take<impl Read>,
        mut take: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<io::Result<()>> {
        if from.limit() < WORTH_A_THREAD {
            return crate::pass_on(from, |piece| {
                self.update(piece);
                take(piece)
            });
        }
        thread::scope(|scope| {
            let (queue, pieces) = crossbeam_channel::bounded::<Vec<u8>>(QUEUED_PIECES);
            let hash = move || pieces.iter().for_each(|piece| self.update(&piece));
            thread::Builder::new().name("hash".into()).spawn_scoped(scope, hash)?;
            let mut piece = Vec::with_capacity(BUFFER);
            let passed = crate::pass_on(from, |bytes| {
                if piece.len() + bytes.len() > BUFFER {
                    queue.send(std::mem::replace(&mut piece, Vec::with_capacity(BUFFER))).map_err(io::Error::other)?;
                }
                piece.extend_from_slice(bytes);
                take(bytes)
            });
            queue.send(piece).map_err(io::Error::other).and(passed)
        })
    }

    pub fn finish(self) -> Object {
        Object { hash: self.context.finish().as_ref().try_into().expect("SHA-256 has 32 bytes"), size: self.size }
    }
}

impl Write for Hasher {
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
    fn a_name_is_what_sha256sum_prints_and_the_size() {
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
    fn a_second_thread_hashes_exactly_the_bytes_that_have_passed() {
        let bytes = b"seventeen letters".repeat(10_000);
        let mut hasher = Hasher::new();
        assert!(hasher.pass_on(bytes.take(WORTH_A_THREAD), |_| Ok(())).is_err());
        assert_eq!(hasher.finish(), Object::of(&bytes));
    }
}
