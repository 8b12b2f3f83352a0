//! Serves one request for stored files or a backup on a thread, and then closes its connection.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::RecvError;
use mutirao_http::{Operation, Response, Transfer};
use mutirao_http_framing::{BodyDecoder, Length};
use mutirao_os::wall_clock;
use mutirao_state_machine::LinkId;
use mutirao_store::files::{FileStore, Upload};
use mutirao_transport::files::{BUFFER, STALLED, pass_on};
use mutirao_transport::stream::Transport;
use mutirao_wire::files::OWNER;
use mutirao_wire::{ErrorCode, MAX_NAME_BYTES, ServiceName};
use serde_json::json;
use socket2::SockRef;

use super::after::Bundle;
use crate::disk::backup::Source;
use crate::event_loop::reactor::Reactor;
use crate::limits::LINGER_BYTES;

/// Requests that are served at a time. Each has a thread and one [`BUFFER`].
const MAX_SERVING: usize = 64;

impl Reactor {
    /// Takes a connection out of the event loop, and serves its request. `input`: what has arrived after the head.
    pub(crate) fn hand_over(&mut self, slot: usize, link: LinkId, transfer: Box<Transfer>, input: &[u8]) {
        if self.files.serving >= MAX_SERVING {
            let detail = format!("this master transfers {MAX_SERVING} files already");
            return self.http().respond(link, Response::error(ErrorCode::Busy, detail));
        }
        let claimed = transfer.claims.then(|| transfer.set.clone());
        let Some(mut connection) = self.detach(slot, "it transfers a file") else { return };
        let deleted = claimed.as_ref().and_then(|set| self.files.claims.begin(set));
        let store = Arc::clone(&self.files.store);
        let input = input.to_vec();
        let mut earlier = Vec::new();
        let taken = connection.out.flush(&mut earlier, &mut self.sockets.pool);
        let mut stream = connection.stream;
        let taken = taken.and(self.poller.registry().deregister(stream.socket()));
        let backup = self.disk.backup_source(self.core.view().config());
        let released = ServiceName::new(&transfer.set).filter(|_| matches!(transfer.operation, Operation::Hold(false)));
        let serve = move || {
            taken?;
            let socket = SockRef::from(&*stream.socket());
            socket.set_nonblocking(false)?;
            socket.set_read_timeout(Some(STALLED))?;
            socket.set_write_timeout(Some(STALLED))?;
            stream.write_all(&earlier)?;
            if let Some(deleted) = deleted {
                let _: Result<(), RecvError> = deleted.recv();
            }
            serve(&store, &backup, &transfer, &mut *stream, &input)
        };
        self.files.serving += 1;
        self.scheduler.in_background(serve, |reactor, result| {
            reactor.files.serving -= 1;
            if let Some(set) = claimed {
                reactor.files.claims.end(&set, reactor.scheduler.now);
            }
            reactor.files.released.extend(released);
            if let Err(error) = result {
                log::debug!(target: crate::LOG, "a transfer of a file was cut: {error}");
            }
        });
    }
}

fn serve(
    store: &FileStore,
    backup: &Source,
    transfer: &Transfer,
    stream: &mut dyn Transport,
    input: &[u8],
) -> io::Result<()> {
    let Transfer { set, folder, name, .. } = transfer;
    let mut content = None;
    let mut bundle = None;
    let response = match transfer.operation {
        Operation::Backup => match backup.send(&mut &mut *stream)? {
            Some(refusal) => Ok(refusal),
            None => return close(stream),
        },
        Operation::List => store.list(set, folder).map(|mut listing| {
            listing.executables = listing.files.remove(mutirao_wire::files::EXECUTABLES);
            let mut listing = json!(listing);
            if let Ok(owner) =
                store.read(set, OWNER, OWNER).and_then(|file| io::read_to_string(file.take(MAX_NAME_BYTES as u64)))
            {
                listing["owner"] = owner.into();
            }
            Response::json(&listing)
        }),
        Operation::Delete => store.remove(set).map(|()| Response::json(&json!({"deleted": set}))),
        Operation::Hold(holds) => store.hold(set, holds).map(|()| Response::json(&json!({"held": holds}))),
        Operation::Get { range, head_only } => store.read(set, folder, name).and_then(|mut file| {
            let (response, from, bytes) = select(range, file.seek(SeekFrom::End(0))?);
            file.seek(SeekFrom::Start(from))?;
            content = (!head_only).then(|| file.take(bytes));
            Ok(response)
        }),
        Operation::GetOutputs { range, ref predecessors } => Bundle::new(store, predecessors).map(|all| {
            let (response, from, bytes) = select((range.0, None), all.bytes);
            bundle = (bytes > 0).then_some((all, from));
            response
        }),
        Operation::Put { body, from, total, expects_continue } => {
            store.write(set, folder, name, from, total).and_then(|upload| {
                transfer.owner.as_ref().map_or(Ok(()), |owner| record_owner(store, set, owner))?;
                if expects_continue {
                    stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").and_then(|()| stream.flush())?;
                }
                receive(upload, body, input.chain(&mut *stream))
            })
        }
    };
    stream.write_all(&transfer.render(response.unwrap_or_else(|error| refusal(name, &error)), wall_clock()))?;
    if let Some(content) = content {
        pass_on(content, |piece| stream.write_all(piece))??;
    }
    if let Some((bundle, from)) = bundle {
        bundle.send(store, from, &mut *stream)?;
    }
    close(stream)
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
        ErrorKind::InvalidInput => Response::refusal(416, error.to_string()),
        ErrorKind::ResourceBusy => Response::error(ErrorCode::Busy, error.to_string()),
        ErrorKind::StorageFull => Response::refusal(507, error.to_string()),
        ErrorKind::InvalidData => Response::refusal(507, format!("a stored file is damaged: {error}")),
        _ => Response::refusal(507, format!("the master cannot use its disk: {error}")),
    }
}
