//! A connection for transferring objects. `docs/protocol/files.md` describes the protocol.
//!
//! A link begins as an HTTP request for [`PATH`], and then carries one [`LinkRequest`] and its [`LinkAnswer`] at a
//! time. Each is a line of JSON, followed by any number of objects and an empty line. Either end may send the requests.
//!
//! ```text
//!   mod          framing
//!   messages     requests and answers;  compression: compresses objects on slow links
//!   pool         keeps links open between requests;  bulk: reserves some links for small requests
//!   peer         the requesting side: fetches, uploads, and resumes after a disconnect
//! ```
//!
//! All connection failures have the kind `ConnectionAborted`; see [`is_disconnect`]. The link is unusable afterwards.

mod bulk;
mod compression;
mod messages;
mod peer;
mod pool;
#[cfg(test)]
mod tests;

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

pub use bulk::BulkPermit;
use compression::{FrameDecoder, FrameEncoder};
pub use messages::{
    FetchRoute, ForwardedFetchState, ForwarderInfo, ForwarderReferral, HasPlainInputs, InputAmendment, LinkAction,
    LinkAnswer, LinkRequest, MAX_RECEIPTS, ObjectPart, Receipt, parts_size,
};
use mutirao_transport::Certificates;
use mutirao_transport::blocking::BlockingStream;
use mutirao_transport::blocking::http::{self, ResponseInfo};
use mutirao_wire::Address;
use mutirao_wire::text::printable;
pub use peer::{ConnectFn, ForwardedFetchFn, ObjectSink, TransferPeer};
pub use pool::{LinkPool, MAX_LINKS, PooledLink};
use serde::Serialize;
use serde::de::DeserializeOwned;
use socket2::SockRef;

use crate::{BUFFER_BYTES, Object, ObjectSource, for_each_chunk, sets};

/// The HTTP route on which a master accepts transfer links.
pub const PATH: &str = "/store";

/// The HTTP response with which a master accepts a link.
pub const ACCEPTED: &[u8] =
    b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: mutirao-files\r\n\r\n";

/// The maximum line length. It is enough for the names of all objects of the largest tree.
const MAX_LINE_BYTES: u64 = 64 << 20;

/// How often the responder sends an empty line while it prepares an answer, so that the requester does not time out.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Whether an error means that the connection has failed.
pub fn is_disconnect(error: &io::Error) -> bool {
    error.kind() == ErrorKind::ConnectionAborted
}

/// Creates an error that marks the connection as failed.
pub fn disconnect_error(error: impl ToString) -> io::Error {
    io::Error::new(ErrorKind::ConnectionAborted, error.to_string())
}

fn socket_error(error: io::Error) -> io::Error {
    match mutirao_transport::blocking::is_timeout(&error) {
        true => disconnect_error("the file transfer timed out"),
        false => disconnect_error(error),
    }
}

/// Configures the socket of a link. Returns whether the peer is on another machine.
pub fn configure_socket(socket: &SockRef<'_>) -> bool {
    let [local, peer] = [socket.local_addr(), socket.peer_addr()].map(|it| Some(it.ok()?.as_socket()?.ip()));
    let is_remote = local != peer && peer.is_some_and(|peer| !peer.to_canonical().is_loopback());
    #[cfg(target_os = "linux")]
    if is_remote {
        // Limit the unsent data. Otherwise the kernel buffers megabytes, which inflate the measured throughput and keep
        // flowing after a transfer is paused.
        let _: io::Result<()> = socket.set_tcp_notsent_lowat(64 << 10);
    }
    is_remote
}

/// Ends the header line of an object that is sent in frames.
const FRAMED_SUFFIX: &str = " zstd";

/// The first line of a message, plus the link's compression flag.
#[derive(Serialize)]
struct HeaderLine<'a, T> {
    #[serde(flatten)]
    fields: &'a T,
    #[serde(rename = "ZSTD", skip_serializing_if = "std::ops::Not::not")]
    zstd: bool,
}

/// A blocking connection whose reads and writes time out after [`crate::STALL_TIMEOUT`].
pub trait Duplex: Read + Write + Send {}

impl<T: Read + Write + Send> Duplex for T {}

/// A connection for transferring objects. Reading from it yields the bytes of the current object.
pub struct TransferLink {
    stream: BufReader<Box<dyn Duplex>>,
    out: Vec<u8>,
    /// Whether the response to the HTTP upgrade request has yet to be read.
    is_upgrade_pending: bool,
    /// The number of unread bytes of the current object. `None` between messages.
    remaining: Option<u64>,
    /// Whether the answer to the last request has started to arrive.
    is_answered: bool,
    /// When the next keepalive is due. `None` unless an answer is being prepared.
    keepalive_at: Option<Instant>,
    /// Whether the link may serve other requests than the one it was opened for.
    pub is_reusable: bool,
    /// The bytes that this node, as a lender, has fetched from the borrower for the current request since the last
    /// keepalive. The next keepalive reports them to the requester as progress.
    pub relayed: u64,
    /// Whether the link is known to lead to another machine.
    pub is_remote: bool,
    /// The deadline for flushing buffered data, so that a slow source does not look like a dead connection.
    flush_at: Instant,
    /// Whether to flush after each chunk of an object, because the next chunk may not be available yet.
    pub is_unbuffered: bool,
    /// The local IP address, if this side opened the link. It is a loopback address unless the link is remote.
    local_ip: Option<IpAddr>,
    /// Whether the peer can decode compression frames. `None` before its first message.
    accepts_frames: Option<bool>,
    /// Whether the object being read is sent in compression frames.
    is_framed: bool,
    encoder: FrameEncoder,
    decoder: FrameDecoder,
}

impl TransferLink {
    /// Wraps a connection whose HTTP upgrade is complete.
    pub fn new(stream: Box<dyn Duplex>) -> TransferLink {
        let stream = BufReader::with_capacity(BUFFER_BYTES / 4, stream);
        TransferLink {
            stream,
            out: Vec::new(),
            is_upgrade_pending: false,
            remaining: None,
            is_answered: false,
            keepalive_at: None,
            is_reusable: true,
            relayed: 0,
            is_remote: false,
            flush_at: Instant::now(),
            is_unbuffered: false,
            local_ip: None,
            accepts_frames: None,
            is_framed: false,
            encoder: FrameEncoder::default(),
            decoder: FrameDecoder::default(),
        }
    }

    /// Connects to a master. `fields` are extra HTTP header lines, each ending in CR LF. The first request may be sent
    /// before the master has accepted the link.
    pub fn open(to: &Address, tls: Option<&Certificates>, timeout: Duration, fields: &str) -> io::Result<TransferLink> {
        TransferLink::open_with(to, tls, timeout, |_| Ok(fields.to_owned()))
    }

    /// Like [`TransferLink::open`], with header lines that depend on the connection.
    pub fn open_with(
        to: &Address,
        tls: Option<&Certificates>,
        timeout: Duration,
        fields: impl FnOnce(&mut BlockingStream) -> io::Result<String>,
    ) -> io::Result<TransferLink> {
        // `InvalidData` is a TLS error, which reconnecting would not fix.
        let failed = |error: io::Error| {
            if error.kind() == ErrorKind::InvalidData { io::Error::other(error) } else { disconnect_error(error) }
        };
        let (mut stream, host) = sets::connect(to, tls, timeout).map_err(failed)?;
        let fields = fields(&mut stream).map_err(failed)?;
        let fields = format!("Connection: Upgrade, close\r\nUpgrade: mutirao-files\r\n{fields}");
        let out = http::request("GET", PATH, host, &fields).into_bytes();
        let is_remote = configure_socket(&SockRef::from(&stream.socket));
        let local_ip = if is_remote {
            stream.socket.local_addr().map_err(disconnect_error)?.ip()
        } else {
            Ipv4Addr::LOCALHOST.into()
        };
        Ok(TransferLink {
            out,
            is_upgrade_pending: true,
            is_remote,
            local_ip: Some(local_ip),
            ..TransferLink::new(Box::new(stream))
        })
    }

    /// Waits until the master has accepted the link.
    pub fn await_upgrade(&mut self) -> io::Result<()> {
        if !std::mem::take(&mut self.is_upgrade_pending) {
            return Ok(());
        }
        self.flush()?;
        let head = match ResponseInfo::read(&mut self.stream) {
            Err(error) if error.kind() == ErrorKind::InvalidData => return Err(io::Error::other(error)),
            head => head.map_err(socket_error)?,
        };
        match head {
            Ok(ResponseInfo { status: 101, .. }) => Ok(()),
            Err(_) => Err(io::Error::other("unexpected response; the server is not a master that stores files")),
            Ok(head) => {
                let mut body = Vec::new();
                head.read_body(&mut self.stream, 1 << 16, &mut body).map_err(socket_error)?;
                let error: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
                let detail =
                    printable(error["detail"].as_str().unwrap_or("the master refused the file transfer")).to_string();
                Err(io::Error::new(if head.status == 503 { ErrorKind::ResourceBusy } else { ErrorKind::Other }, detail))
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.flush_with(&[])
    }

    /// Writes the buffered data, followed by `bytes`.
    fn flush_with(&mut self, bytes: &[u8]) -> io::Result<()> {
        let started = Instant::now();
        let stream = self.stream.get_mut();
        let written = stream.write_all(&self.out).and_then(|()| stream.write_all(bytes)).and_then(|()| stream.flush());
        self.encoder.record_write(self.out.len() + bytes.len(), started.elapsed(), self.is_remote);
        self.out.clear();
        written.map_err(socket_error)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.out.len() + bytes.len() < BUFFER_BYTES && Instant::now() < self.flush_at {
            self.out.extend_from_slice(bytes);
            return Ok(());
        }
        self.flush_at = Instant::now() + KEEPALIVE_INTERVAL / 4;
        // Read the answer to the HTTP upgrade first: a master that refuses the link stops reading, and its response
        // could be lost.
        self.await_upgrade()?;
        self.flush_with(bytes)
    }

    fn write_chunk(&mut self, chunk: &[u8], is_framed: bool) -> io::Result<()> {
        if is_framed {
            let (header, packed) = self.encoder.encode(chunk);
            self.out.extend(header);
            self.write(packed.as_deref().unwrap_or(chunk))?;
        } else {
            self.write(chunk)?;
        }
        if self.is_unbuffered { self.flush() } else { Ok(()) }
    }

    /// Starts a message, which must be completed with [`TransferLink::end`].
    pub fn send(&mut self, line: &impl Serialize) -> io::Result<()> {
        self.keepalive_at = None;
        self.relayed = 0;
        self.is_answered = false;
        self.flush_at = Instant::now() + KEEPALIVE_INTERVAL / 4;
        self.encoder.begin_message(self.is_remote);
        let mut line = serde_json::to_vec(&HeaderLine { fields: line, zstd: self.accepts_frames != Some(false) })?;
        line.push(b'\n');
        self.write(&line)
    }

    /// Adds an object to the message. If `bytes` fails or ends early, the rest is padded with zeroes, so that the link
    /// stays usable and the receiver rejects the object. Such a read error is returned as the inner result.
    pub fn send_object(
        &mut self,
        (object, from): ObjectPart,
        bytes: io::Result<impl Read>,
    ) -> io::Result<io::Result<()>> {
        let mut remaining = object.size.saturating_sub(from);
        let is_framed = self.accepts_frames == Some(true) && remaining >= compression::MIN_BYTES as u64;
        self.write(format!("{object} {from}{}\n", if is_framed { FRAMED_SUFFIX } else { "" }).as_bytes())?;
        let passed = bytes.and_then(|bytes| {
            for_each_chunk(bytes.take(remaining), |chunk| {
                remaining -= chunk.len() as u64;
                self.write_chunk(chunk, is_framed)
            })
        });
        match passed {
            Ok(written) => written.map(Ok),
            Err(error) if is_disconnect(&error) => Err(error),
            Err(error) => for_each_chunk(io::repeat(0).take(remaining), |chunk| self.write_chunk(chunk, is_framed))?
                .map(|()| Err(error)),
        }
    }

    /// Terminates the current message and flushes it.
    pub fn end(&mut self) -> io::Result<()> {
        self.encoder.end_message();
        self.out.push(b'\n');
        self.flush()
    }

    /// Skips the rest of the request, then sends an answer whose only object, if any, is its `data`.
    pub fn answer(&mut self, answer: io::Result<LinkAnswer>) -> io::Result<()> {
        let answer = match answer {
            Err(error) if is_disconnect(&error) => return Err(error),
            answer => answer.unwrap_or_else(|error| LinkAnswer::from_error(&error)),
        };
        self.skip_rest()?;
        self.send(&answer)?;
        if !answer.data.is_empty() {
            self.send_object((Object::of(&answer.data), 0), Ok(&answer.data[..]))??;
        }
        self.end()
    }

    /// Answers a `GET` with these objects. An unreadable object is padded with zeroes, so the receiver's hash check
    /// fails, and it asks this side to verify its copy.
    pub fn answer_with_objects(&mut self, parts: &[ObjectPart], source: &mut dyn ObjectSource) -> io::Result<()> {
        self.skip_rest()?;
        self.send(&LinkAnswer::default())?;
        for (object, from) in parts {
            let _: io::Result<()> = self.send_object((*object, *from), source.read(*object, *from))?;
        }
        self.end()
    }

    /// Sends a keepalive, if one is due, to show the other side that its answer is still being prepared.
    pub fn send_keepalive(&mut self) -> io::Result<()> {
        if self.keepalive_at.is_none_or(|due| Instant::now() < due) {
            return Ok(());
        }
        self.keepalive_at = Some(Instant::now() + KEEPALIVE_INTERVAL);
        if self.relayed > 0 {
            write!(self.out, "+{}", std::mem::take(&mut self.relayed))?;
        }
        self.out.push(b'\n');
        self.flush()
    }

    fn read_line(&mut self) -> io::Result<Vec<u8>> {
        let mut line = Vec::new();
        (&mut self.stream).take(MAX_LINE_BYTES).read_until(b'\n', &mut line).map_err(socket_error)?;
        if line.ends_with(b"\n") { Ok(line) } else { Err(disconnect_error("the connection was closed")) }
    }

    fn read_header<T: DeserializeOwned>(&mut self, on_keepalive: &dyn Fn(u64) -> io::Result<()>) -> io::Result<T> {
        loop {
            let line = self.read_line()?;
            let relayed: Option<u64> =
                line.strip_prefix(b"+").and_then(|it| str::from_utf8(it).ok()?.trim().parse().ok());
            if relayed.is_none() && !line.trim_ascii().is_empty() {
                self.remaining = Some(0);
                return serde_json::from_slice(&line)
                    .map_err(|error| crate::refused(format!("invalid file transfer message: {error}")));
            }
            on_keepalive(relayed.unwrap_or(0))?;
        }
    }

    /// Waits for a request, whose objects follow. The link can still answer after any error but a disconnect.
    pub fn read_request(&mut self) -> io::Result<LinkRequest> {
        let request = self.read_header::<LinkRequest>(&|_| Ok(()));
        self.accepts_frames = Some(request.as_ref().is_ok_and(|request| request.zstd));
        self.keepalive_at = Some(Instant::now() + KEEPALIVE_INTERVAL);
        request
    }

    /// Waits for an answer. Unless the answer is an error, its objects can be read next.
    pub fn read_answer(&mut self, on_keepalive: crate::KeepaliveFn<'_>) -> io::Result<LinkAnswer> {
        self.read_relayed_answer(&|_| on_keepalive())
    }

    /// Like `read_answer`, but passes the callback the byte count that each keepalive carries (the other side's
    /// [`TransferLink::relayed`]).
    fn read_relayed_answer(&mut self, on_keepalive: &dyn Fn(u64) -> io::Result<()>) -> io::Result<LinkAnswer> {
        self.await_upgrade()?;
        let answer = self.read_header::<LinkAnswer>(on_keepalive)?;
        self.is_answered = true;
        self.accepts_frames = Some(answer.zstd);
        answer.into_result().or_else(|error| self.skip_rest().and(Err(error)))
    }

    /// Advances to the next object of the incoming message. Returns `None` at the end of the message.
    pub fn next_object(&mut self) -> io::Result<Option<ObjectPart>> {
        let Some(remaining) = self.remaining else { return Ok(None) };
        for_each_chunk(self.by_ref().take(remaining), |_| io::Result::Ok(()))??;
        let line = self.read_line()?;
        if line.trim_ascii().is_empty() {
            self.remaining = None;
            self.decoder = FrameDecoder::default();
            return Ok(None);
        }
        self.is_framed = line.trim_ascii().ends_with(FRAMED_SUFFIX.as_bytes());
        let parse = |line: &str| {
            let (object, from) = line.strip_suffix(FRAMED_SUFFIX).unwrap_or(line).split_once(' ')?;
            Object::parse(object).zip(from.parse().ok()).filter(|(object, from)| *from <= object.size)
        };
        let (object, from): ObjectPart = str::from_utf8(line.trim_ascii())
            .ok()
            .and_then(parse)
            .ok_or_else(|| disconnect_error("expected `HASH-SIZE FROM`"))?;
        self.remaining = Some(object.size - from);
        Ok(Some((object, from)))
    }

    /// Discards the rest of the incoming message.
    pub fn skip_rest(&mut self) -> io::Result<()> {
        while self.next_object()?.is_some() {}
        Ok(())
    }
}

impl Read for TransferLink {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let limit = self.remaining.unwrap_or(0).min(buffer.len() as u64) as usize;
        if limit == 0 {
            return Ok(0);
        }
        self.send_keepalive()?;
        let read = match self.remaining {
            Some(remaining) if self.is_framed => self.decoder.read(&mut self.stream, &mut buffer[..limit], remaining),
            _ => self.stream.read(&mut buffer[..limit]),
        };
        match read {
            Ok(0) => Err(disconnect_error("the connection was closed")),
            Ok(count) => {
                self.remaining = self.remaining.map(|remaining| remaining - count as u64);
                Ok(count)
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => Err(error),
            Err(error) => Err(socket_error(error)),
        }
    }
}
