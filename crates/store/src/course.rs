//! `course.json`: the loans and epochs of generation 2026/2.

use std::io;

use mutirao_loans::course::Book;
use serde::{Deserialize, Serialize};

use super::Dir;

pub(super) const FILE: &str = "course.json";
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Stored<B> {
    format: u32,
    book: B,
}

/// Reads the book, which is empty if there is no file. A damaged file is an error, because a worker could be lent
/// twice.
pub fn load(dir: &Dir) -> io::Result<Book> {
    let path = dir.join(FILE);
    let read = || -> io::Result<Book> {
        let Some(bytes) = dir.read(FILE)? else { return Ok(Book::default()) };
        match serde_json::from_slice(&bytes)? {
            Stored { format: FORMAT, book } => Ok(serde_json::from_value(book)?),
            Stored { format, .. } => Err(io::Error::other(format!("it has format {format}; expected {FORMAT}"))),
        }
    };
    let advice = "repair it, or delete it to forget the loans of generation 2026/2";
    read().map_err(|why| io::Error::other(format!("cannot read {}: {why}; {advice}", path.display())))
}

/// Replaces the book atomically and durably.
pub fn save(dir: &Dir, book: &Book) -> io::Result<()> {
    dir.replace_json(FILE, &Stored { format: FORMAT, book })
}
