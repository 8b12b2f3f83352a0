//! Serves a connection that has left the event loop. A thread answers one request for plain files or for a backup, and
//! then closes the connection; or it makes the connection a link.

use std::collections::HashSet;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crossbeam_channel::RecvError;
use mutirao_auth::{Rights, unauthorized};
use mutirao_files::link::{ACCEPTED, Link, Pool};
use mutirao_files::sets::Unpacker;
use mutirao_files::sets::bundle::Bundle;
use mutirao_files::store::Pin;
use mutirao_files::{BUFFER, STALLED, pass_on};
use mutirao_http::{Operation, Response, Transfer};
use mutirao_http_framing::{BodyDecoder, Length};
use mutirao_os::wall_clock;
use mutirao_state_machine::LinkId;
use mutirao_store::files::{FileStore, Upload};
use mutirao_transport::stream::{Stream, Transport};
use mutirao_wire::cause::Cause;
use mutirao_wire::files::{EXECUTABLES, INPUTS, OWNER, attempt_of};
use mutirao_wire::{ErrorCode, Json, MAX_NAME_BYTES, ServiceName};
use serde_json::json;
use socket2::SockRef;

use super::Shared;
use super::disk::OBJECTS;
use super::folders::{Place, PlainFolder, headers, read_from};
use super::grants::Grant;
use super::links::{self, MAX_SERVED};
use super::passes::Pass;
use crate::disk::backup::Source;
use crate::event_loop::subjects::Transfers;
use crate::limits::LINGER_BYTES;

/// How many files `GET /inputs/JOB_ID` names.
const LISTED_INPUTS: usize = 200;

/// Requests for plain files that are served at a time. Each has a thread and one [`BUFFER`].
const MAX_SERVING: usize = 64;

/// A connection that has left the event loop. It is read behind what had arrived before.
pub(crate) struct Taken {
    stream: Stream,
    input: io::Cursor<Vec<u8>>,
}

impl Read for Taken {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.input.read(buffer)? {
            0 => self.stream.read(buffer),
            count => Ok(count),
        }
    }
}

impl Write for Taken {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

impl Taken {
    /// Makes the connection a blocking one, and writes what the event loop has left `unsent`. `input`: what has arrived
    /// after the head of the request.
    pub(crate) fn new(mut stream: Stream, unsent: &[u8], input: Vec<u8>) -> io::Result<Taken> {
        let socket = SockRef::from(&*stream.socket());
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(STALLED))?;
        socket.set_write_timeout(Some(STALLED))?;
        stream.write_all(unsent)?;
        Ok(Taken { stream, input: io::Cursor::new(input) })
    }
}

/// Gives a connection to the thread that calls it. It may block.
type Take = Box<dyn FnOnce() -> io::Result<Taken> + Send>;

impl Transfers<'_> {
    /// Decides whether a request is served. Returns the pool if it opens a link that is to be parked.
    pub(crate) fn admit(&mut self, transfer: &Transfer) -> Result<Option<Arc<Pool>>, Response> {
        if let Operation::Link { pass, ticket, .. } = &transfer.operation {
            return self.admit_link(pass.as_deref(), ticket.as_deref());
        }
        if self.files.serving >= MAX_SERVING {
            return Err(Response::error(ErrorCode::Busy, format!("this master transfers {MAX_SERVING} files already")));
        }
        Ok(None)
    }

    /// Serves a request on a thread. `parking`: what [`Self::admit`] has returned for it.
    pub(crate) fn serve_request(&mut self, take: Take, transfer: Box<Transfer>, parking: Option<Arc<Pool>>) {
        if let Operation::Link { rights, .. } = transfer.operation {
            return self.serve_link(take, rights, parking);
        }
        let claimed = transfer.claims.then(|| transfer.set.clone());
        let deleted = claimed.as_ref().and_then(|set| self.files.claims.begin(set));
        let shared = Arc::clone(&self.files.shared);
        let view = self.core.view();
        let backup = self.disk.backup_source(view.config());
        let now = self.scheduler.now;
        let is_last = |job: &_| {
            view.files_of(job, now).is_some_and(|(_, it)| mutirao_wire::files::folder_of(&it) == transfer.folder)
        };
        let result = attempt_of(&transfer.folder)
            .filter(|it| is_last(&it.job_id))
            .and_then(|it| view.result_of(&it.job_id, now));
        let released = ServiceName::new(&transfer.set).filter(|_| matches!(transfer.operation, Operation::Hold(false)));
        let serve = move || {
            let mut taken = take()?;
            if let Some(deleted) = deleted {
                let _: Result<(), RecvError> = deleted.recv();
            }
            serve(&shared, &backup, &transfer, result, &mut taken)?;
            close(&mut *taken.stream)
        };
        self.files.serving += 1;
        self.on_thread(serve, |transfers, result| {
            transfers.files.serving -= 1;
            if let Some(set) = claimed {
                transfers.files.claims.end(&set, transfers.scheduler.now);
            }
            transfers.files.released.extend(released);
            if let Err(error) = result {
                log::debug!(target: crate::LOG, "a transfer of a file was cut: {error}");
            }
        });
    }

    /// Checks what the opener of a link has shown in place of a token. Returns the pool if the link is to be parked.
    fn admit_link(&mut self, pass: Option<&str>, ticket: Option<&str>) -> Result<Option<Arc<Pool>>, Response> {
        let wrong = || Response::from(unauthorized("the pass or the ticket is not from this master, or is too old"));
        let secret = self.access.authority.secret.as_ref();
        let is_right =
            |ticket| secret.is_none_or(|secret| secret.admits(ticket, OBJECTS, "*", false, wall_clock().as_secs()));
        if !ticket.is_none_or(is_right) {
            return Err(wrong());
        }
        match pass.map(|pass| Pass::read(pass, self.access.passes.as_ref()).ok_or_else(wrong)).transpose()? {
            Some(Pass::Parking(link, process)) => (process == self.files.process)
                .then(|| self.parking(LinkId(link)))
                .flatten()
                .map(Some)
                .ok_or_else(wrong),
            _ if self.files.shared.links.load(Relaxed) >= MAX_SERVED => Err(Response::error(
                ErrorCode::Busy,
                format!("this master serves {MAX_SERVED} links for files already"),
            )),
            _ => Ok(None),
        }
    }

    fn serve_link(&mut self, take: Take, rights: Rights, parking: Option<Arc<Pool>>) {
        let shared = Arc::clone(&self.files.shared);
        self.files.is_used(self.scheduler.now);
        shared.links.fetch_add(1, Relaxed);
        let serve = move || {
            let mut taken = take()?;
            taken.write_all(ACCEPTED).and_then(|()| taken.flush())?;
            let is_remote = mutirao_files::link::prepare(&SockRef::from(&*taken.stream.socket()));
            let mut link = Link::new(Box::new(taken));
            link.is_remote = is_remote;
            match parking {
                Some(pool) => pool.park(link),
                None => links::serve(&shared, link, &rights)?,
            }
            Ok(())
        };
        // A link ends when the other side closes it, so its error is no news.
        self.on_thread(serve, |transfers, _| _ = transfers.files.shared.links.fetch_sub(1, Relaxed));
    }
}

/// `result`: that of the job whose outputs are in the folder.
fn serve(
    shared: &Shared,
    backup: &Source,
    transfer: &Transfer,
    result: Option<Json>,
    stream: &mut Taken,
) -> io::Result<()> {
    let Transfer { set, folder, name, .. } = transfer;
    let store = &*shared.sets;
    let respond = |stream: &mut Taken, response: io::Result<Response>| {
        stream.write_all(&transfer.render(response.unwrap_or_else(|error| refusal(name, &error)), wall_clock()))
    };
    let plain = || shared.plain(Place { set: set.clone(), folder: folder.clone(), result });
    let response = match transfer.operation {
        Operation::Link { .. } => unreachable!("a link is served by itself"),
        Operation::Backup => match backup.send(stream, || cached_files(shared))? {
            Some(refusal) => Ok(refusal),
            None => return Ok(()),
        },
        Operation::List => plain().map(|PlainFolder { mut listing, .. }| {
            listing.executables = listing.files.remove(EXECUTABLES);
            let mut listing = json!(listing);
            if let Ok(owner) =
                store.read(set, OWNER, OWNER).and_then(|file| io::read_to_string(file.take(MAX_NAME_BYTES as u64)))
            {
                listing["owner"] = owner.into();
            }
            Response::json(&listing)
        }),
        Operation::ListInputs => shared.inputs(set, &|| Ok(())).and_then(|roots| {
            let tree = shared.store.tree(&roots, mutirao_files::MAX_ENTRIES)?;
            let bundle = mutirao_files::Name::default().child(mutirao_wire::conda::BUNDLE.as_ref());
            let (bundled, own): (Vec<_>, Vec<_>) = tree.files().partition(|(name, _)| name.is_below(&bundle));
            let files = own.iter().take(LISTED_INPUTS).map(|(name, file)| (name.to_string(), file.content.size.into()));
            let mut answer = json!({"files": serde_json::Map::from_iter(files), "count": own.len()});
            if !bundled.is_empty() {
                answer[mutirao_wire::conda::MEMBER] = bundled.iter().map(|(name, _)| name.to_string()).collect();
            }
            Ok(Response::json(&answer))
        }),
        Operation::Delete => store.remove(set).map(|()| Response::json(&json!({"deleted": set}))),
        Operation::Hold(holds) => store.hold(set, holds).map(|()| Response::json(&json!({"held": holds}))),
        Operation::Get { range, head_only } => match plain() {
            Err(error) => Err(error),
            Ok(folder) => {
                let opened = folder.open(name).and_then(|mut file| {
                    let (response, from, bytes) = select(range, file.seek(SeekFrom::End(0))?);
                    file.seek(SeekFrom::Start(from)).map(|_| (response, file.take(if head_only { 0 } else { bytes })))
                });
                let (response, content) = match opened {
                    Ok(opened) => opened,
                    Err(error) => return respond(stream, Err(error)),
                };
                respond(stream, Ok(response))?;
                return pass_on(content, |piece| stream.write_all(piece))?;
            }
        },
        Operation::GetOutputs { range, ref predecessors } => match bundle(shared, folder, predecessors) {
            Err(error) if error.kind() == ErrorKind::InvalidInput => {
                Ok(Response::error(ErrorCode::WrongState, error.to_string()))
            }
            Err(error) => Err(error),
            Ok((bundle, folders, _pin)) => {
                let (response, from, bytes) = select((range.0, None), bundle.bytes);
                respond(stream, Ok(response))?;
                let open = |job: usize, name: &str, from, take: &mut dyn FnMut(&mut dyn Read) -> io::Result<()>| {
                    folders[job].as_ref().map_or(Ok(()), |folder| read_from(folder, name, from, take))
                };
                return if bytes > 0 { bundle.send(&open, from, stream) } else { Ok(()) };
            }
        },
        Operation::Put { body, from, total, expects_continue } => {
            let response = begin_upload(shared, transfer, from, total).and_then(|upload| {
                if expects_continue {
                    stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").and_then(|()| stream.flush())?;
                }
                receive(upload, body, &mut *stream)
            });
            let attempt = attempt_of(folder);
            shared.note_shortage(response.as_ref().err(), attempt.as_ref());
            match response {
                // A worker then keeps its outputs, and tries again.
                Err(error) if error.kind() == ErrorKind::StorageFull && attempt.is_some() => {
                    Err(io::Error::new(ErrorKind::ResourceBusy, error))
                }
                response => response,
            }
        }
    };
    respond(stream, response)
}

/// The names in a backup of the files that no job needs.
fn cached_files(shared: &Shared) -> HashSet<String> {
    let cached = shared.store.cached_files().unwrap_or_default();
    cached.iter().map(|file| shared.sets.name_in_backup(OBJECTS, &file.content, &file.scope)).collect()
}

/// The outputs of some predecessors as one file, the folder of each, and what keeps them in the store. `folder`: that of
/// the attempt that gets them.
fn bundle<'a>(
    shared: &'a Shared,
    folder: &str,
    predecessors: &[mutirao_core::Predecessor],
) -> io::Result<(Bundle, Vec<Option<PlainFolder<'a>>>, Option<Pin>)> {
    let attempt = attempt_of(folder).ok_or(ErrorKind::NotFound)?;
    if predecessors.iter().any(|it| it.may_fail) {
        return Err(mutirao_files::refused(
            "a worker or lender of an earlier release cannot run a job with --after-any",
        ));
    }
    // Whoever asks for a bundle does not apply `TAKE`.
    let (parts, pin) = match shared.post.ask_transfers(move |transfers| transfers.inputs_of(&attempt.job_id, None))? {
        Some(Grant::Inputs(_, Some(inheritance), _)) => {
            // This also finds outputs that are not whole.
            Some(shared.taken(&inheritance)?).filter(|_| !inheritance.take.is_empty())
        }
        _ => None,
    }
    .unzip();
    let mut parts = parts.into_iter().flatten();
    let mut all = Vec::new();
    let mut folders = Vec::new();
    for (mut header, place) in headers(predecessors) {
        let folder = match (place, parts.next()) {
            (Some(place), Some(part)) => Some(shared.plain_part(place, &part)?),
            (Some(place), None) => Some(shared.plain(place)?),
            (None, _) => None,
        };
        header.files = folder.as_ref().map(|folder| Unpacker::in_order(&folder.listing)).unwrap_or_default();
        all.push(header);
        folders.push(folder);
    }
    Ok((Bundle::new(all)?, folders, pin))
}

fn begin_upload<'a>(shared: &'a Shared, transfer: &Transfer, from: u64, total: Option<u64>) -> io::Result<Upload<'a>> {
    let Transfer { set, folder, name, .. } = transfer;
    if folder == INPUTS && shared.store.roots(set, folder)?.is_some() {
        return Err(io::Error::new(ErrorKind::AlreadyExists, "this set was made over a link, and cannot change"));
    }
    let write = || shared.sets.write(set, folder, name, from, total);
    let upload = write().or_else(|error| match error.kind() {
        ErrorKind::StorageFull => {
            shared.store.make_room(total.unwrap_or(0).saturating_sub(from)).and_then(|()| write())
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

/// Stores who has made a set, unless an earlier or a concurrent upload does.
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

/// The response for a range of a file with this size, and the start and length of its content.
fn select(range: (Option<u64>, Option<u64>), size: u64) -> (Response, u64, u64) {
    let (from, end) = match range {
        (None, None) => return (Response::file(size), 0, size),
        (None, Some(tail)) => (size.saturating_sub(tail), size),
        (Some(first), last) => (first, last.map_or(size, |last| last.saturating_add(1).min(size))),
    };
    if from >= end {
        let response = Response::refusal(416, format!("the file has {size} bytes"));
        return (response.with("Content-Range", &format!("bytes */{size}")), 0, 0);
    }
    let range = format!("bytes {from}-{}/{size}", end - 1);
    (Response::file(end - from).status(206).with("Content-Range", &range), from, end - from)
}

fn receive(mut upload: Upload<'_>, body: Length, from: impl Read) -> io::Result<Response> {
    let mut decoder = BodyDecoder::new(body);
    let mut from = BufReader::with_capacity(BUFFER, from);
    while !decoder.is_done() {
        let mut input = match from.fill_buf() {
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Ok([]) | Err(_) => return Ok(Response::refusal(408, "the body was cut; what has arrived is kept")),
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
        ErrorKind::NotFound => Response::error(ErrorCode::NotFound, format!("there is no complete file `{name}`")),
        ErrorKind::FileTooLarge => Response::refusal(413, error.to_string()),
        ErrorKind::AlreadyExists => Response::error(ErrorCode::WrongState, error.to_string()),
        ErrorKind::InvalidInput => Response::refusal(416, error.to_string()),
        ErrorKind::ResourceBusy => Response::error(ErrorCode::Busy, error.to_string()),
        ErrorKind::StorageFull => Response::refusal(507, error.to_string()).because(Cause::DiskFull),
        ErrorKind::InvalidData => Response::refusal(507, format!("a stored file is damaged: {error}")),
        _ => Response::refusal(507, format!("the master cannot use its disk: {error}")),
    }
}
