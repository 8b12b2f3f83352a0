//! Serves file requests on connections detached from the event loop. A thread either answers one HTTP request for plain
//! files or a backup and closes the connection, or upgrades it to a file transfer link.
//!
//! *Plain files* are transferred by name instead of as hashed objects, for curl and apps.

use std::collections::HashSet;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crossbeam_channel::RecvError;
use mutirao_auth::{Rights, unauthorized};
use mutirao_files::link::{ACCEPTED, LinkPool, TransferLink};
use mutirao_files::{BUFFER_BYTES, STALL_TIMEOUT, for_each_chunk};
use mutirao_http::{FileOperation, FileRequest, Response};
use mutirao_http_framing::{BodyDecoder, Length};
use mutirao_os::wall_clock;
use mutirao_state_machine::LinkId;
use mutirao_store::files::{FileStore, FileUpload};
use mutirao_transport::stream::{LINGER_BYTES, Transport, TransportStream};
use mutirao_wire::cause::Cause;
use mutirao_wire::files::{EXECUTABLES, INPUTS, OWNER, attempt_of};
use mutirao_wire::{ErrorCode, Json, MAX_NAME_BYTES, ServiceName};
use serde_json::json;
use socket2::SockRef;

use crate::backup::BackupSource;
use crate::disk::OBJECTS;
use crate::folders::{FolderRef, PlainFolder};
use crate::links::{self, MAX_SERVED};
use crate::transfer_token::TransferToken;
use crate::{SharedFiles, Transfers};

/// The maximum number of files listed by `GET /inputs/JOB_ID`.
const LISTED_INPUTS: usize = 200;

/// The maximum number of concurrent plain file requests. Each uses a thread and a buffer of [`BUFFER_BYTES`].
const MAX_PLAIN_REQUESTS: usize = 64;

/// A connection that has left the event loop. Reads first return the input that had already arrived.
pub struct DetachedStream {
    stream: TransportStream,
    input: io::Cursor<Vec<u8>>,
}

impl Read for DetachedStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.input.read(buffer)? {
            0 => self.stream.read(buffer),
            count => Ok(count),
        }
    }
}

impl Write for DetachedStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

impl DetachedStream {
    /// Switches the connection to blocking mode, and writes the event loop's `unsent` output. `input` holds the bytes
    /// already received after the request head. Fails if the connection is broken or stalls.
    pub fn new(mut stream: TransportStream, unsent: &[u8], input: Vec<u8>) -> io::Result<DetachedStream> {
        let socket = SockRef::from(&*stream.socket());
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(STALL_TIMEOUT))?;
        socket.set_write_timeout(Some(STALL_TIMEOUT))?;
        stream.write_all(unsent)?;
        Ok(DetachedStream { stream, input: io::Cursor::new(input) })
    }
}

/// A closure that hands a detached connection to the calling thread. It may block.
type DetachFn = Box<dyn FnOnce() -> io::Result<DetachedStream> + Send>;

impl Transfers<'_> {
    /// Accepts or rejects a file request. If a peer is opening a link to leave idle here for later use, returns the
    /// pool in which to put that link.
    pub fn admit(&mut self, transfer: &FileRequest) -> Result<Option<Arc<LinkPool>>, Response> {
        if let FileOperation::Link { token, ticket, .. } = &transfer.operation {
            return self.admit_link(token.as_deref(), ticket.as_deref());
        }
        if self.files.active_requests >= MAX_PLAIN_REQUESTS {
            return Err(Response::error(
                ErrorCode::Busy,
                format!("this master is already transferring {MAX_PLAIN_REQUESTS} files; try again later"),
            ));
        }
        Ok(None)
    }

    /// Serves a request on a background thread. `parking` is the pool returned by [`Self::admit`].
    pub fn serve_request(&mut self, take: DetachFn, transfer: Box<FileRequest>, parking: Option<Arc<LinkPool>>) {
        if let FileOperation::Link { rights, .. } = transfer.operation {
            return self.serve_link(take, rights, parking);
        }
        let claimed = transfer.claims_set.then(|| transfer.set.clone());
        let deleted = claimed.as_ref().and_then(|set| self.files.claims.begin(set));
        let shared = Arc::clone(&self.files.shared);
        let view = self.host.view();
        let backup = BackupSource::new(self.files.dir.clone(), view.config());
        let now = self.now;
        let is_last = |job: &_| {
            view.files_of(job, now).is_some_and(|(_, it)| mutirao_wire::files::folder_of(&it) == transfer.folder)
        };
        let result = attempt_of(&transfer.folder)
            .filter(|it| is_last(&it.job_id))
            .and_then(|it| view.result_of(&it.job_id, now));
        let released =
            ServiceName::new(&transfer.set).filter(|_| matches!(transfer.operation, FileOperation::Hold(false)));
        let serve = move || {
            let mut detached = take()?;
            if let Some(deleted) = deleted {
                let _: Result<(), RecvError> = deleted.recv();
            }
            serve(&shared, &backup, &transfer, result, &mut detached)?;
            close(&mut *detached.stream)
        };
        self.files.active_requests += 1;
        self.spawn_blocking(serve, |transfers, result| {
            transfers.files.active_requests -= 1;
            if let Some(set) = claimed {
                transfers.files.claims.end(&set, transfers.now);
            }
            transfers.files.released.extend(released);
            if let Err(error) = result {
                log::debug!(target: crate::LOG, "a file transfer was interrupted: {error}");
            }
        });
    }

    /// Checks the transfer token or ticket with which a link is opened. If the link is to be left idle (parked) for
    /// this node's own requests, returns the pool for it.
    fn admit_link(&mut self, token: Option<&str>, ticket: Option<&str>) -> Result<Option<Arc<LinkPool>>, Response> {
        let wrong =
            || Response::from(unauthorized("the file transfer token has expired, or was not issued by this master"));
        let secret = self.host.authority().secret.as_ref();
        let is_valid = |ticket| {
            secret.is_none_or(|secret| secret.ticket_allows(ticket, OBJECTS, "*", false, wall_clock().as_secs()))
        };
        if !ticket.is_none_or(is_valid) {
            return Err(wrong());
        }
        match token
            .map(|token| TransferToken::verify(token, self.host.transfer_key().get()).ok_or_else(wrong))
            .transpose()?
        {
            Some(TransferToken::Parking(link, process)) => (process == self.files.process_nonce)
                .then(|| self.parking_pool(LinkId(link)))
                .flatten()
                .map(Some)
                .ok_or_else(wrong),
            _ if self.files.shared.links.load(Relaxed) >= MAX_SERVED => Err(Response::error(
                ErrorCode::Busy,
                format!("this master is at its limit of {MAX_SERVED} file transfer connections"),
            )),
            _ => Ok(None),
        }
    }

    fn serve_link(&mut self, take: DetachFn, rights: Rights, parking: Option<Arc<LinkPool>>) {
        let shared = Arc::clone(&self.files.shared);
        self.files.mark_used(self.now);
        shared.links.fetch_add(1, Relaxed);
        let serve = move || {
            let mut detached = take()?;
            detached.write_all(ACCEPTED).and_then(|()| detached.flush())?;
            let is_remote = mutirao_files::link::configure_socket(&SockRef::from(&*detached.stream.socket()));
            let mut link = TransferLink::new(Box::new(detached));
            link.is_remote = is_remote;
            match parking {
                Some(pool) => pool.park(link),
                None => links::serve(&shared, link, &rights)?,
            }
            Ok(())
        };
        // A link ends when the other side closes it, so its error is expected.
        self.spawn_blocking(serve, |transfers, _| _ = transfers.files.shared.links.fetch_sub(1, Relaxed));
    }
}

/// Answers one HTTP request for plain files or a backup. If the requested folder holds a job's outputs, `result` is
/// that job's result.
fn serve(
    shared: &SharedFiles,
    backup: &BackupSource,
    transfer: &FileRequest,
    result: Option<Json>,
    stream: &mut DetachedStream,
) -> io::Result<()> {
    let FileRequest { set, folder, name, .. } = transfer;
    let store = &*shared.sets;
    let respond = |stream: &mut DetachedStream, response: io::Result<Response>| {
        stream.write_all(&transfer.render(response.unwrap_or_else(|error| refusal(name, &error)), wall_clock()))
    };
    let plain = || shared.plain_folder(FolderRef { set: set.clone(), folder: folder.clone(), result });
    let response = match transfer.operation {
        FileOperation::Link { .. } => unreachable!("a link is served by itself"),
        FileOperation::Backup => match backup.send(stream, || cached_files(shared))? {
            Some(refusal) => Ok(refusal),
            None => return Ok(()),
        },
        FileOperation::List => plain().map(|PlainFolder { mut listing, .. }| {
            listing.executables = listing.files.remove(EXECUTABLES);
            let mut listing = json!(listing);
            if let Ok(owner) =
                store.read(set, OWNER, OWNER).and_then(|file| io::read_to_string(file.take(MAX_NAME_BYTES as u64)))
            {
                listing["owner"] = owner.into();
            }
            Response::json(&listing)
        }),
        FileOperation::ListInputs => shared.inputs(set, &|| Ok(())).and_then(|roots| {
            let tree = shared.store.tree(&roots, mutirao_files::MAX_ENTRIES)?;
            let bundle = mutirao_files::TreePath::default().child(mutirao_wire::conda::BUNDLE.as_ref());
            let (bundled, own): (Vec<_>, Vec<_>) = tree.files().partition(|(name, _)| name.is_below(&bundle));
            let files = own.iter().take(LISTED_INPUTS).map(|(name, file)| (name.to_string(), file.content.size.into()));
            let mut answer = json!({"files": serde_json::Map::from_iter(files), "count": own.len()});
            if !bundled.is_empty() {
                answer[mutirao_wire::conda::MEMBER] = bundled.iter().map(|(name, _)| name.to_string()).collect();
            }
            Ok(Response::json(&answer))
        }),
        FileOperation::Delete => store.remove(set).map(|()| Response::json(&json!({"deleted": set}))),
        FileOperation::Hold(holds) => store.hold(set, holds).map(|()| Response::json(&json!({"held": holds}))),
        FileOperation::Get { range, head_only } => match plain() {
            Err(error) => Err(error),
            Ok(folder) => {
                let opened = folder.open(name).and_then(|mut file| {
                    let (response, from, bytes) = resolve_range(range, file.seek(SeekFrom::End(0))?);
                    file.seek(SeekFrom::Start(from)).map(|_| (response, file.take(if head_only { 0 } else { bytes })))
                });
                let (response, content) = match opened {
                    Ok(opened) => opened,
                    Err(error) => return respond(stream, Err(error)),
                };
                respond(stream, Ok(response))?;
                return for_each_chunk(content, |piece| stream.write_all(piece))?;
            }
        },
        FileOperation::Put { body, from, total, expects_continue } => begin_upload(shared, transfer, from, total)
            .and_then(|upload| {
                if expects_continue {
                    stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").and_then(|()| stream.flush())?;
                }
                receive(upload, body, &mut *stream)
            }),
    };
    respond(stream, response)
}

/// The cached files that no job needs, under the names that they would have in a backup.
fn cached_files(shared: &SharedFiles) -> HashSet<String> {
    let cached = shared.store.cached_files().unwrap_or_default();
    cached.iter().map(|file| shared.sets.name_in_backup(OBJECTS, &file.content, &file.scope)).collect()
}

fn begin_upload<'a>(
    shared: &'a SharedFiles,
    transfer: &FileRequest,
    from: u64,
    total: Option<u64>,
) -> io::Result<FileUpload<'a>> {
    let FileRequest { set, folder, name, .. } = transfer;
    if folder == INPUTS && shared.store.roots(set, folder)?.is_some() {
        return Err(io::Error::new(
            ErrorKind::AlreadyExists,
            "these files were uploaded as a whole, and cannot be changed individually",
        ));
    }
    let write = || shared.sets.write(set, folder, name, from, total);
    let upload = write().or_else(|error| match error.kind() {
        ErrorKind::StorageFull => {
            shared.store.ensure_space(total.unwrap_or(0).saturating_sub(from)).and_then(|()| write())
        }
        _ => Err(error),
    })?;
    transfer.owner.as_ref().map_or(Ok(()), |owner| record_owner(&shared.sets, set, owner))?;
    Ok(upload)
}

fn close(stream: &mut dyn Transport) -> io::Result<()> {
    stream.flush()?;
    stream.end()?;
    // Closing with unread input resets the connection, and the client could lose the response.
    SockRef::from(&*stream.socket()).set_read_timeout(Some(Duration::from_secs(1)))?;
    let _ = io::copy(&mut stream.take(LINGER_BYTES.into()), &mut io::sink());
    Ok(())
}

/// Records a set's owner, unless an earlier or concurrent upload has done so.
fn record_owner(store: &FileStore, set: &str, owner: &str) -> io::Result<()> {
    if store.read(set, OWNER, OWNER).is_ok() {
        return Ok(());
    }
    let mut file = match store.write(set, OWNER, OWNER, 0, None) {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => return Ok(()),
        file => file?,
    };
    file.append(owner.as_bytes())?;
    file.end().map(drop)
}

/// Resolves an HTTP range against a file's size. Returns the response, and the offset and length of its body.
fn resolve_range(range: (Option<u64>, Option<u64>), size: u64) -> (Response, u64, u64) {
    let (from, end) = match range {
        (None, None) => return (Response::file(size), 0, size),
        (None, Some(tail)) => (size.saturating_sub(tail), size),
        (Some(first), last) => (first, last.map_or(size, |last| last.saturating_add(1).min(size))),
    };
    if from >= end {
        let response = Response::refusal(416, format!("invalid byte range: the file has {size} bytes"));
        return (response.with_header("Content-Range", &format!("bytes */{size}")), 0, 0);
    }
    let range = format!("bytes {from}-{}/{size}", end - 1);
    (Response::file(end - from).status(206).with_header("Content-Range", &range), from, end - from)
}

fn receive(mut upload: FileUpload<'_>, body: Length, from: impl Read) -> io::Result<Response> {
    let mut decoder = BodyDecoder::new(body);
    let mut from = BufReader::with_capacity(BUFFER_BYTES, from);
    while !decoder.is_done() {
        let mut input = match from.fill_buf() {
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Ok([]) | Err(_) => {
                return Ok(Response::refusal(408, "the upload was interrupted; the data received so far is kept"));
            }
            Ok(input) => input,
        };
        let count = input.len();
        while let Some(content) = decoder.next(&mut input).transpose() {
            match content {
                Ok(content) => upload.append(content)?,
                Err(violation) => return Ok(violation.into()),
            }
        }
        from.consume(count);
    }
    let (bytes, complete) = upload.end()?;
    Ok(Response::json(&json!({"bytes": bytes, "complete": complete})))
}

fn refusal(name: &str, error: &io::Error) -> Response {
    match error.kind() {
        ErrorKind::NotFound => {
            Response::error(ErrorCode::NotFound, format!("the file `{name}` is missing or not fully uploaded"))
        }
        ErrorKind::FileTooLarge => Response::refusal(413, error.to_string()),
        ErrorKind::AlreadyExists => Response::error(ErrorCode::WrongState, error.to_string()),
        ErrorKind::InvalidInput => Response::refusal(416, error.to_string()),
        ErrorKind::ResourceBusy => Response::error(ErrorCode::Busy, error.to_string()),
        ErrorKind::StorageFull => Response::refusal(507, error.to_string()).with_cause(Cause::DiskFull),
        ErrorKind::InvalidData => Response::refusal(507, format!("a stored file is damaged: {error}")),
        _ => Response::refusal(507, format!("the master cannot use its disk: {error}")),
    }
}
