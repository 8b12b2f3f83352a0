//! Naming, storage and transfer of the input and output files of jobs. All I/O in this crate is blocking.
//!
//! Files are content-addressed: an [`Object`] identifies a file by its hash. A directory is a [`Tree`] of paths, which
//! is serialised as *listings*. Listings are objects too, so the hash of the top listing, the *root*, identifies the
//! whole directory.
//!
//! ```text
//!   object, tree, listing   content addresses and formats
//!   local                   files on the local disk
//!   project                 recognises the parts of a user's directory that are not data
//!   sqlite                  the files and the content of a database
//!   scan                    finds and hashes the inputs on a client
//!   store                   the object store of masters and workers
//!   link                    transfers objects; the sender first asks which are missing
//!   worker                  prepares the directory of a run, and collects its outputs
//!   live                    reads that directory while the job is running
//!   datasets                large inputs that all runs on a worker share
//!   after                   the files that a job gets from its dependencies
//!   unread                  detects whether the job has opened any of those files
//!   attached                inlines tiny outputs in the result of a command
//!   sets                    plain files and tar archives over HTTP, for curl and apps
//! ```
//!
//! Errors are `io::Error`s whose kind says how to handle them. `InvalidInput` and `FileTooLarge` are permanent.
//! `StorageFull` and `ResourceBusy` are transient. `InvalidData` means that bytes do not match their hash.
//!
//! This crate uses `transport`. Access control for objects is in `transfer`.
//!
//! # Design
//!
//! Files are named by their content, so that caching, resuming and checking are one mechanism for clients, workers,
//! lenders and replicas. Each stored file costs a sync, and each request and each level of listings a round trip. That
//! is why small objects share a pack, small directories share a listing, and tiny outputs are in the result.
//!
//! A worker checks copies from its store against a CRC-32 that it computed alongside the hash. That check is only for
//! accidents, and SHA-256 would take most of the time.

pub mod after;
pub mod attached;
pub mod datasets;
pub mod link;
pub mod listing;
pub mod live;
pub mod local;
mod memo_cache;
mod object;
pub mod project;
pub mod scan;
pub mod sets;
pub mod sqlite;
pub mod store;
mod tree;
pub mod unread;
pub mod worker;

use std::io::{self, ErrorKind, Read, Seek};
use std::time::Duration;

pub use memo_cache::MemoCache;
pub use object::{Object, ObjectHasher};
pub use tree::{FileEntry, MAX_ENTRIES, Tree, TreeNode, TreePath};

/// The size of the in-memory buffer of a transfer.
pub const BUFFER_BYTES: usize = 128 * 1024;

/// A connection that transfers nothing for this long counts as lost.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to keep reconnecting to an unreachable master. A restarted master is back within seconds.
pub const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// Objects of at least this size are stored in their own file, and their transfer can be resumed partway.
pub const LARGE_BYTES: u64 = 256 << 10;

/// A callback that is invoked repeatedly during a long operation. Returning an error aborts the operation.
pub type KeepaliveFn<'a> = &'a dyn Fn() -> io::Result<()>;

/// A seekable reader.
pub trait ReadSeek: Read + Seek + Send {}

impl<T: Read + Seek + Send> ReadSeek for T {}

/// Provides the contents of objects.
pub trait ObjectSource {
    /// Reads an object, starting at offset `from`. The reader may yield more or fewer bytes if the file has changed.
    fn read(&mut self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>>;
}

/// A reader that calls a [`KeepaliveFn`] before each read.
pub struct KeepaliveReader<'a, R>(pub R, pub KeepaliveFn<'a>);

impl<R: Read> Read for KeepaliveReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (self.1)()?;
        self.0.read(buffer)
    }
}

/// Passes all of `from` to `consume`, in chunks. The outer error is a read error, which includes a premature end.
pub fn for_each_chunk<E>(
    mut from: io::Take<impl Read>,
    mut consume: impl FnMut(&[u8]) -> Result<(), E>,
) -> io::Result<Result<(), E>> {
    let mut buffer = vec![0; from.limit().min(BUFFER_BYTES as u64) as usize];
    while from.limit() > 0 {
        match from.read(&mut buffer).map(|count| (count > 0).then(|| consume(&buffer[..count]))) {
            Ok(None) => return Err(io::Error::other(format!("the data ended {} bytes too early", from.limit()))),
            Ok(Some(Err(error))) => return Ok(Err(error)),
            Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
            _ => {}
        }
    }
    Ok(Ok(()))
}

/// Creates a permanent error: retrying would fail in the same way.
pub fn refused(detail: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, detail.into())
}

/// Creates the error for a transfer whose job has been stopped.
pub fn stopped() -> io::Error {
    io::Error::other("the job was stopped")
}

/// Whether a retry may succeed after this error.
pub fn is_transient(error: &io::Error) -> bool {
    !matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::FileTooLarge)
}

/// Creates the error for a file that exceeds the master's size limit.
pub fn too_large(name: impl std::fmt::Display, max_bytes: u64) -> io::Error {
    let detail = format!("{name} has more than {max_bytes} bytes, the master's --max-file-bytes");
    io::Error::new(ErrorKind::FileTooLarge, detail)
}
