//! A blocking HTTP client that lists, uploads and downloads the plain files of one folder on a master.
//!
//! An interrupted transfer is resumed. It fails when the master refuses it, or after [`RECONNECT_TIMEOUT`] without
//! progress.

use std::cell::Cell;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, TryRecvError, never};
use mutirao_http_framing::Length;
use mutirao_transport::Certificates;
use mutirao_transport::blocking::BlockingStream;
use mutirao_transport::blocking::http::{self, ResponseInfo};
use mutirao_wire::Address;
use mutirao_wire::cause::Cause;
use mutirao_wire::files::{EXECUTABLES, FolderListing, is_file_name};
use mutirao_wire::text::printable;
use mutirao_wire::time::Backoff;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::{FolderKind, Unpacker};
use crate::store::StoreWriter;
use crate::{BUFFER_BYTES, RECONNECT_TIMEOUT, STALL_TIMEOUT, Tree, for_each_chunk, stopped};

/// An upper bound on the size of a listing.
const MAX_JSON_BYTES: u64 = 1 << 20;

type HttpStream = BufReader<BlockingStream>;

/// Builds the header lines of a request, each ending in CR LF, given its new connection, the master and its target.
type HeadersFn = dyn Fn(&mut BlockingStream, &Address, &str) -> io::Result<String> + Send + Sync;

/// A folder on a master.
#[derive(Clone)]
pub struct RemoteFolder {
    address: Address,
    certificates: Option<Certificates>,
    path: String,
    /// Builds the authentication headers. It is called for each request, because tokens expire.
    headers: Arc<HeadersFn>,
    /// Whether the master is known to exist. If not, its address is probably wrong, and requests are not retried.
    pub is_known: Cell<bool>,
    /// The connect timeout.
    pub timeout: Duration,
    /// Dropping the sender of this channel cancels all transfers.
    pub stop: Receiver<()>,
    /// Called with the offset in the current file.
    pub progress: Arc<dyn Fn(u64) + Send + Sync>,
    /// The highest offset reached in the current file.
    max_offset: Cell<u64>,
}

/// Why a request has failed.
enum RemoteFailure {
    Disconnected(io::Error),
    Busy,
    /// Retrying does not help.
    Permanent(io::Error),
}

impl From<io::Error> for RemoteFailure {
    fn from(error: io::Error) -> RemoteFailure {
        // `InvalidData` is a TLS error, which is permanent.
        if error.kind() == ErrorKind::InvalidData {
            RemoteFailure::Permanent(error)
        } else {
            RemoteFailure::Disconnected(error)
        }
    }
}

impl RemoteFolder {
    /// `path` is a route such as `/files/SET`. `headers` gets each new connection, its master and the request's target,
    /// and returns HTTP header lines, each ending in CR LF.
    pub fn new(
        address: Address,
        certificates: Option<Certificates>,
        path: String,
        headers: impl Fn(&mut BlockingStream, &Address, &str) -> io::Result<String> + Send + Sync + 'static,
    ) -> RemoteFolder {
        let (is_known, max_offset) = Default::default();
        RemoteFolder {
            address,
            certificates,
            path,
            headers: Arc::new(headers),
            is_known,
            timeout: STALL_TIMEOUT,
            stop: never(),
            progress: Arc::new(drop::<u64>),
            max_offset,
        }
    }

    /// The input folder of a set, accessed with a node's ticket.
    pub fn for_node(address: Address, tls: Option<Certificates>, set: &str, ticket: Option<String>) -> RemoteFolder {
        let field = ticket.map(|ticket| format!("File-Ticket: {ticket}\r\n")).unwrap_or_default();
        RemoteFolder::new(address, tls, format!("/files/{set}"), move |_, _, _| Ok(field.clone()))
    }

    /// Returns a handle to another folder of the same set.
    pub fn in_folder(&self, folder: &str) -> RemoteFolder {
        let others = Arc::clone(&self.headers);
        let field = format!("File-Folder: {folder}\r\n");
        RemoteFolder {
            headers: Arc::new(move |stream, to, target| Ok(others(stream, to, target)? + &field)),
            ..self.clone()
        }
    }

    /// Lists the folder. All returned names are safe to use as file names.
    pub fn list(&self) -> io::Result<FolderListing> {
        self.with_retries("the list of files", || self.list_once())
    }

    fn list_once(&self) -> Result<FolderListing, RemoteFailure> {
        let mut link = self.request("GET", "", "")?;
        let length = self.expect_response(&mut link, 200)?;
        let listing = serde_json::from_slice::<FolderListing>(&read_body(&mut link, length)?).ok();
        let mut listing =
            listing.filter(|it| it.files.keys().all(|name| is_file_name(name))).ok_or_else(unexpected_response)?;
        listing.files.extend(listing.executables.take().map(|bytes| (EXECUTABLES.to_owned(), bytes)));
        Ok(listing)
    }

    /// Uploads a file, and returns when it is durable. Set `resumes` to continue an earlier upload, but only if any
    /// bytes that the master has under this name are known to come from this file.
    pub fn upload(&self, name: &str, file: &mut (impl Read + Seek), mut resumes: bool) -> io::Result<()> {
        let total = file.seek(SeekFrom::End(0))?;
        self.with_retries(name, || {
            let existing = if resumes { self.list_once()? } else { FolderListing::default() };
            if existing.files.get(name) == Some(&total) && !existing.partial.contains_key(name) {
                return Ok(());
            }
            // A range cannot be empty, so the last byte may be sent again.
            let from = existing.partial.get(name).map_or(0, |bytes| total.saturating_sub(1).min(*bytes));
            let mut headers = format!("Expect: 100-continue\r\nContent-Length: {}\r\n", total - from);
            if from > 0 {
                headers += &format!("Content-Range: bytes {from}-{}/{total}\r\n", total - 1);
            }
            let mut link = self.request("PUT", name, &headers)?;
            self.expect_response(&mut link, 100)?;
            resumes = true;
            let mut at = file.seek(SeekFrom::Start(from)).map_err(RemoteFailure::Permanent)?;
            let send = |chunk: &[u8]| {
                link.get_mut().write_all(chunk)?;
                self.advance(&mut at, chunk)
            };
            for_each_chunk(file.by_ref().take(total - from), send).map_err(RemoteFailure::Permanent)??;
            link.get_mut().flush()?;
            self.expect_response(&mut link, 200).map(drop)
        })
    }

    /// Uploads the part of a file of size `bytes` that the master lacks. `existing` is the master's listing of the
    /// folder. If it contains this name, the caller guarantees that those bytes come from this file.
    pub fn upload_missing(
        &self,
        existing: &FolderListing,
        name: &str,
        bytes: u64,
        file: &mut (impl Read + Seek),
    ) -> io::Result<()> {
        let is_partial = existing.partial.contains_key(name);
        if !is_partial && existing.files.get(name) == Some(&bytes) {
            Ok(())
        } else {
            self.upload(name, file, is_partial)
        }
    }

    /// Makes the master keep this set for 24 hours even if no job uses it, or releases that hold.
    pub fn hold(&self, holds: bool) -> io::Result<()> {
        let remote = RemoteFolder { path: format!("{}?hold={holds}", self.path), ..self.clone() };
        remote.with_retries("the request to keep or release the files", || {
            let mut link = remote.request("POST", "", "Content-Length: 0\r\n")?;
            remote.expect_response(&mut link, 200).map(drop)
        })
    }

    /// Sleeps for `time`, or fails as soon as the transfers are cancelled.
    pub fn sleep(&self, time: Duration) -> io::Result<()> {
        if self.stop.recv_timeout(time) == Err(RecvTimeoutError::Disconnected) { Err(stopped()) } else { Ok(()) }
    }

    /// Downloads a file to `out`, starting at offset `at`, which must be 0 or within the file.
    pub fn download(&self, name: &str, mut at: u64, out: &mut dyn Write) -> io::Result<()> {
        self.with_retries(name, || {
            let (range, status) = if at > 0 { (format!("Range: bytes={at}-\r\n"), 206) } else { (String::new(), 200) };
            let mut link = self.request("GET", name, &range)?;
            let length = self.expect_response(&mut link, status)?;
            for_each_chunk(link.take(length), |chunk| {
                out.write_all(chunk).map_err(RemoteFailure::Permanent)?;
                self.advance(&mut at, chunk)
            })?
        })
    }

    /// Streams a file to the callback `read`, starting at offset `from`.
    pub fn read<T>(
        &self,
        name: &str,
        from: u64,
        read: impl FnOnce(&mut dyn BufRead) -> io::Result<T>,
    ) -> io::Result<T> {
        let (reader, mut writer) = io::pipe()?;
        let remote = self.clone();
        std::thread::scope(|scope| {
            let download = move || remote.download(name, from, &mut writer);
            let downloading = std::thread::Builder::new().spawn_scoped(scope, download)?;
            let read = read(&mut BufReader::with_capacity(BUFFER_BYTES, reader));
            // A failure on one end of the pipe also fails the other end, so report the root cause.
            match downloading.join().expect("downloading does not panic") {
                Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error),
                _ => read,
            }
        })
    }

    /// Downloads all files of a listing into a store, and returns their tree.
    pub fn import(
        &self,
        listing: &FolderListing,
        folder_kind: FolderKind,
        writer: &mut StoreWriter<'_>,
    ) -> io::Result<Tree> {
        let mut unpacker = Unpacker::new(folder_kind);
        for (name, size) in Unpacker::sorted_files(listing) {
            self.read(&name, 0, |bytes| unpacker.add(&name, size, bytes, &mut |size, bytes| writer.add(size, bytes)))?;
        }
        Ok(unpacker.tree)
    }

    /// Writes a response of unknown length to `out`, and returns its size. It cannot be resumed.
    pub fn stream(&self, what: &str, out: &mut dyn Write) -> io::Result<u64> {
        let mut link = self.with_retries(what, || {
            let mut link = self.request("GET", "", "")?;
            match ResponseInfo::read(&mut link)? {
                Ok(ResponseInfo { status: 200, length: None, .. }) => Ok(link),
                Ok(ResponseInfo { status, length: Some(Length::Fixed(length)), .. }) => {
                    Err(read_error_response(&mut link, status, length))
                }
                _ => Err(unexpected_response()),
            }
        })?;
        io::copy(&mut link, out)
    }

    fn advance(&self, at: &mut u64, chunk: &[u8]) -> Result<(), RemoteFailure> {
        *at += chunk.len() as u64;
        self.max_offset.set(self.max_offset.get().max(*at));
        (self.progress)(*at);
        if self.stop.try_recv() == Err(TryRecvError::Disconnected) {
            Err(RemoteFailure::Permanent(stopped()))
        } else {
            Ok(())
        }
    }

    /// Retries `request` until it succeeds, fails permanently or times out. The error names `what` and the master.
    fn with_retries<T>(&self, what: &str, mut request: impl FnMut() -> Result<T, RemoteFailure>) -> io::Result<T> {
        let mut since = Instant::now();
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
        self.max_offset.set(0);
        let error = loop {
            let before = self.max_offset.get();
            match request() {
                Ok(done) => return Ok(done),
                Err(RemoteFailure::Busy) => since = Instant::now(),
                Err(RemoteFailure::Disconnected(_)) if self.max_offset.get() > before => since = Instant::now(),
                Err(RemoteFailure::Disconnected(_)) if self.is_known.get() && since.elapsed() < RECONNECT_TIMEOUT => {}
                Err(RemoteFailure::Disconnected(error) | RemoteFailure::Permanent(error)) => break error,
            }
            if let Err(error) = self.sleep(backoff.fail()) {
                break error;
            }
        };
        Err(io::Error::new(error.kind(), format!("cannot transfer {what} (master {}): {error}", self.address)))
    }

    /// Connects, and sends the head of a request for this file, or for the folder if `name` is empty.
    fn request(&self, method: &str, name: &str, headers: &str) -> io::Result<HttpStream> {
        let (mut stream, host) = super::connect(&self.address, self.certificates.as_ref(), self.timeout)?;
        let target = format!("{}/{}", self.path, utf8_percent_encode(name, NON_ALPHANUMERIC));
        let target = target.trim_end_matches('/');
        let fields = (self.headers)(&mut stream, &self.address, target)? + headers;
        stream.write_all(http::request(method, target, host, &fields).as_bytes())?;
        stream.flush()?;
        Ok(BufReader::new(stream))
    }

    /// Reads the head of a response with the expected status, and returns the length of its body.
    fn expect_response(&self, link: &mut HttpStream, expected: u16) -> Result<u64, RemoteFailure> {
        let head = if expected == 100 { ResponseInfo::read_or_continue(link) } else { ResponseInfo::read(link) };
        let Ok(ResponseInfo { status, length: Some(Length::Fixed(length)), .. }) = head? else {
            return Err(unexpected_response());
        };
        self.is_known.set(true);
        if status == expected { Ok(length) } else { Err(read_error_response(link, status, length)) }
    }
}

/// Reads the body of a response that reports an error.
fn read_error_response(link: &mut HttpStream, status: u16, length: u64) -> RemoteFailure {
    let error: Value = match read_body(link, length) {
        Ok(body) => serde_json::from_slice(&body).unwrap_or_default(),
        Err(error) => return error.into(),
    };
    let Some(detail) = error["detail"].as_str().map(printable) else { return unexpected_response() };
    let cause = error["cause"].as_str().and_then(Cause::parse).unwrap_or_default();
    match status {
        503 => RemoteFailure::Busy,
        404 => RemoteFailure::Permanent(io::Error::new(ErrorKind::NotFound, detail)),
        408 => RemoteFailure::Disconnected(io::Error::other(detail)),
        507 if cause == Cause::DiskFull => RemoteFailure::Permanent(io::Error::new(ErrorKind::StorageFull, detail)),
        413 => RemoteFailure::Permanent(io::Error::new(ErrorKind::FileTooLarge, detail)),
        _ => RemoteFailure::Permanent(io::Error::other(detail)),
    }
}

fn read_body(link: &mut HttpStream, length: u64) -> io::Result<Vec<u8>> {
    let mut body = vec![0; length.min(MAX_JSON_BYTES) as usize];
    link.read_exact(&mut body).map(|()| body)
}

fn unexpected_response() -> RemoteFailure {
    RemoteFailure::Permanent(io::Error::other("unexpected response; the server is not a master that stores files"))
}
