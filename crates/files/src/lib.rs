//! The files of jobs: how they are named, stored and moved. Everything here blocks.
//!
//! A file is named by its content, as an [`Object`]. A directory is a [`Tree`] of names, which is written as *listings*.
//! These are objects too, so the name of the top listing, the *root*, stands for everything in the directory.
//!
//! ```text
//!   object, tree, listing   the names and formats
//!   local                   files on the disk of this machine
//!   project                 what in a user's directory is not data
//!   scan                    a client finds and hashes its inputs
//!   store                   masters and workers keep objects
//!   link                    objects travel; whoever sends asks first what is missing
//!   worker                  a run gets a directory, and its outputs are collected
//!   live                    reads that directory while the run goes on
//!   datasets                large inputs of which all runs on a worker share one copy
//!   after                   what a job gets from its predecessors
//!   unread                  whether it has opened any of that
//!   attached                tiny outputs travel in the result of a command
//!   sets                    plain files and tar archives over HTTP, for curl and for earlier releases
//! ```
//!
//! Errors are `io::Error`s whose kind says what to do. `InvalidInput` and `FileTooLarge` would come again in another
//! attempt. `StorageFull` and `ResourceBusy` pass with time. `InvalidData` means that bytes do not have their hash.
//!
//! It uses `transport`. Who may read or write which objects is decided in `runtime`.

pub mod after;
pub mod attached;
pub mod datasets;
pub mod link;
pub mod listing;
pub mod live;
pub mod local;
mod object;
pub mod project;
mod recent;
pub mod scan;
pub mod sets;
pub mod store;
mod tree;
pub mod unread;
pub mod worker;

use std::io::{self, ErrorKind, Read, Seek};
use std::time::Duration;

pub use object::{Hasher, Object};
pub use recent::Recent;
pub use tree::{FileEntry, MAX_ENTRIES, Name, Node, Tree};

/// Bytes of a file that a transfer holds in memory.
pub const BUFFER: usize = 128 * 1024;

/// A connection that moves nothing for this long counts as cut.
pub const STALLED: Duration = Duration::from_secs(30);

/// How long a master may be unreachable. A restarted one is back within seconds.
pub const AWAY: Duration = Duration::from_secs(60);

/// From this size on, an object is stored in a file of its own, and its transfer can be resumed in the middle.
pub const LARGE: u64 = 256 << 10;

/// Is called again and again during long work. An error ends that work.
pub type Pulse<'a> = &'a dyn Fn() -> io::Result<()>;

/// Bytes that can be read from any position.
pub trait ReadSeek: Read + Seek + Send {}

impl<T: Read + Seek + Send> ReadSeek for T {}

/// Something that has the bytes of objects.
pub trait Source {
    /// Reads an object from byte `from` on. The reader may be shorter or longer if a file has changed.
    fn read(&mut self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>>;
}

/// A reader that calls a [`Pulse`] before each read.
pub struct Pulsing<'a, R>(pub R, pub Pulse<'a>);

impl<R: Read> Read for Pulsing<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (self.1)()?;
        self.0.read(buffer)
    }
}

/// Passes all of `from` to `take`, in pieces. The outer error is that of reading, and includes an early end.
pub fn pass_on<E>(
    mut from: io::Take<impl Read>,
    mut take: impl FnMut(&[u8]) -> Result<(), E>,
) -> io::Result<Result<(), E>> {
    let mut buffer = vec![0; from.limit().min(BUFFER as u64) as usize];
    while from.limit() > 0 {
        match from.read(&mut buffer).map(|count| (count > 0).then(|| take(&buffer[..count]))) {
            Ok(None) => return Err(io::Error::other(format!("it ended {} bytes too early", from.limit()))),
            Ok(Some(Err(error))) => return Ok(Err(error)),
            Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
            _ => {}
        }
    }
    Ok(Ok(()))
}

/// An error that another attempt would have, too.
pub fn refused(detail: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, detail.into())
}

/// The error of a transfer whose job is not wanted any more.
pub fn stopped() -> io::Error {
    io::Error::other("the job was stopped")
}

/// Whether another attempt may not have this error.
pub fn is_passing(error: &io::Error) -> bool {
    !matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::FileTooLarge)
}

/// The refusal of a file that is larger than the master allows.
pub fn too_large(name: impl std::fmt::Display, max_bytes: u64) -> io::Error {
    let detail = format!("{name} has more than {max_bytes} bytes, the master's --max-file-bytes");
    io::Error::new(ErrorKind::FileTooLarge, detail)
}
