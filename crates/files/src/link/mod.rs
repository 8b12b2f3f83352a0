//! A connection on which objects travel. `docs/protocol/files.md` has the protocol.
//!
//! It begins as an HTTP request for [`PATH`], and then carries one [`Request`] and its [`Answer`] after the other. Each
//! is a line of JSON, followed by any number of objects and an empty line. Either end may be the one that asks.
//!
//! ```text
//!   mod          framing;  messages: their fields;  compression: of objects, on slow links
//!   pool         keeps links open between requests
//!   bulk         keeps some of them free for small requests
//!   peer         the side that asks: fetches and uploads, and resumes after a cut
//! ```
//!
//! Every failure of the connection has the kind `ConnectionAborted`; see [`is_cut`]. The link is useless afterwards.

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

pub use bulk::Permit;
use compression::{Decoder, Encoder};
pub use messages::{
    Action, Amendment, Answer, FetchState, HasPlainInputs, Holder, Part, Referral, Request, Route, bytes_of,
};
use mutirao_transport::Certificates;
use mutirao_transport::blocking::http::{self, Head};
use mutirao_wire::Address;
use mutirao_wire::text::printable;
pub use peer::{Dial, Forwarded, Peer, Sink};
pub use pool::{Lease, MAX_LINKS, Pool};
use serde::Serialize;
use serde::de::DeserializeOwned;
use socket2::SockRef;

use crate::{BUFFER, Object, Source, pass_on, sets};

/// The route on which a master accepts links.
pub const PATH: &str = "/store";

/// The response with which it does so.
pub const ACCEPTED: &[u8] =
    b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: mutirao-files\r\n\r\n";

/// The longest line. It has room for the names of all objects of the largest tree.
const MAX_LINE_BYTES: u64 = 64 << 20;

/// The side that answers sends an empty line this often while it works, so that the other one keeps waiting.
const BEAT: Duration = Duration::from_secs(1);

/// Whether an error is that of a connection.
pub fn is_cut(error: &io::Error) -> bool {
    error.kind() == ErrorKind::ConnectionAborted
}

/// An error of a connection.
pub fn cut(error: impl ToString) -> io::Error {
    io::Error::new(ErrorKind::ConnectionAborted, error.to_string())
}

fn broken(error: io::Error) -> io::Error {
    match mutirao_transport::blocking::is_timeout(&error) {
        true => cut("the other side has been silent for too long"),
        false => cut(error),
    }
}

/// Prepares the socket of a link. Returns whether it leads to another machine.
pub fn prepare(socket: &SockRef<'_>) -> bool {
    let [local, peer] = [socket.local_addr(), socket.peer_addr()].map(|it| Some(it.ok()?.as_socket()?.ip()));
    let is_remote = local != peer && peer.is_some_and(|peer| !peer.to_canonical().is_loopback());
    #[cfg(target_os = "linux")]
    if is_remote {
        // Otherwise the kernel takes megabytes ahead, which look like throughput and cannot be paused.
        let _: io::Result<()> = socket.set_tcp_notsent_lowat(64 << 10);
    }
    is_remote
}

/// Ends the line of an object that travels in frames.
const FRAMED: &str = " zstd";

/// The first line of a message, with what the link adds.
#[derive(Serialize)]
struct Line<'a, T> {
    #[serde(flatten)]
    fields: &'a T,
    #[serde(rename = "ZSTD", skip_serializing_if = "std::ops::Not::not")]
    zstd: bool,
}

/// A connection whose reads and writes block, and give up after [`crate::STALLED`].
pub trait Duplex: Read + Write + Send {}

impl<T: Read + Write + Send> Duplex for T {}

/// See the module. Reading gives the bytes of the current object.
pub struct Link {
    stream: BufReader<Box<dyn Duplex>>,
    out: Vec<u8>,
    /// The response to the HTTP request is still to be read.
    is_unconfirmed: bool,
    /// The bytes of the current object that are still to be read. `None` between two messages.
    left: Option<u64>,
    /// Whether the answer to the last request has begun.
    is_answered: bool,
    /// When the next empty line is due. `None` unless an answer is being prepared.
    beat_at: Option<Instant>,
    /// Whether it may serve other requests than that for which it was opened.
    pub is_reusable: bool,
    /// The bytes that a lender has fetched for the current request since the last beat. The next beat states them.
    pub relayed: u64,
    /// Whether it is known to lead to another machine.
    pub is_remote: bool,
    /// Bytes are not buffered beyond this time, so that a slow source does not look like a dead connection.
    flush_at: Instant,
    /// Whether each piece of an object is sent at once, because the next one may not exist yet.
    pub is_unbuffered: bool,
    /// The address of this end, if it has opened the link. It is a loopback address unless the link is remote.
    local_ip: Option<IpAddr>,
    /// Whether the other side can decode frames. `None` before its first message.
    accepts_frames: Option<bool>,
    /// Whether the object that is being read has frames.
    is_framed: bool,
    encoder: Encoder,
    decoder: Decoder,
}

impl Link {
    /// A link on which the HTTP request has been answered.
    pub fn new(stream: Box<dyn Duplex>) -> Link {
        let stream = BufReader::with_capacity(BUFFER / 4, stream);
        Link {
            stream,
            out: Vec::new(),
            is_unconfirmed: false,
            left: None,
            is_answered: false,
            beat_at: None,
            is_reusable: true,
            relayed: 0,
            is_remote: false,
            flush_at: Instant::now(),
            is_unbuffered: false,
            local_ip: None,
            accepts_frames: None,
            is_framed: false,
            encoder: Encoder::default(),
            decoder: Decoder::default(),
        }
    }

    /// Connects to a master. Each line of `fields` ends with CR LF. The first request may follow before the master has
    /// accepted the link. If the master is of an earlier release, its answer then fails with `Unsupported`.
    pub fn open(to: &Address, tls: Option<&Certificates>, patience: Duration, fields: &str) -> io::Result<Link> {
        // These are the errors of TLS, which would come again.
        let failed = |error: io::Error| {
            if error.kind() == ErrorKind::InvalidData { io::Error::other(error) } else { cut(error) }
        };
        let (stream, host) = sets::connect(to, tls, patience).map_err(failed)?;
        let fields = format!("Connection: Upgrade, close\r\nUpgrade: mutirao-files\r\n{fields}");
        let out = http::request("GET", PATH, host, &fields).into_bytes();
        let is_remote = prepare(&SockRef::from(&stream.socket));
        let local_ip =
            if is_remote { stream.socket.local_addr().map_err(cut)?.ip() } else { Ipv4Addr::LOCALHOST.into() };
        Ok(Link { out, is_unconfirmed: true, is_remote, local_ip: Some(local_ip), ..Link::new(Box::new(stream)) })
    }

    /// Waits until the master has accepted the link.
    pub fn confirm(&mut self) -> io::Result<()> {
        if !std::mem::take(&mut self.is_unconfirmed) {
            return Ok(());
        }
        self.flush()?;
        let head = match Head::read(&mut self.stream) {
            Err(error) if error.kind() == ErrorKind::InvalidData => return Err(io::Error::other(error)),
            head => head.map_err(broken)?,
        };
        match head {
            Ok(Head { status: 101, .. }) => Ok(()),
            Ok(Head { status: 404, .. }) | Err(_) => {
                Err(io::Error::new(ErrorKind::Unsupported, "the master is of an earlier release"))
            }
            Ok(head) => {
                let mut body = Vec::new();
                head.read_body(&mut self.stream, 1 << 16, &mut body).map_err(broken)?;
                let error: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
                let detail = printable(error["detail"].as_str().unwrap_or("the master refuses files")).to_string();
                Err(io::Error::new(if head.status == 503 { ErrorKind::ResourceBusy } else { ErrorKind::Other }, detail))
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.flush_with(&[])
    }

    /// Sends the buffer, and then these bytes.
    fn flush_with(&mut self, bytes: &[u8]) -> io::Result<()> {
        let begun = Instant::now();
        let stream = self.stream.get_mut();
        let written = stream.write_all(&self.out).and_then(|()| stream.write_all(bytes)).and_then(|()| stream.flush());
        self.encoder.note_write(self.out.len() + bytes.len(), begun.elapsed(), self.is_remote);
        self.out.clear();
        written.map_err(broken)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.out.len() + bytes.len() < BUFFER && Instant::now() < self.flush_at {
            self.out.extend_from_slice(bytes);
            return Ok(());
        }
        self.flush_at = Instant::now() + BEAT / 4;
        // A master that refuses the link reads no further, and its response could get lost.
        self.confirm()?;
        self.flush_with(bytes)
    }

    fn write_piece(&mut self, piece: &[u8], is_framed: bool) -> io::Result<()> {
        if is_framed {
            let (header, packed) = self.encoder.encode(piece);
            self.out.extend(header);
            self.write(packed.as_deref().unwrap_or(piece))?;
        } else {
            self.write(piece)?;
        }
        if self.is_unbuffered { self.flush() } else { Ok(()) }
    }

    /// Begins a message. [`Link::end`] must follow.
    pub fn send(&mut self, line: &impl Serialize) -> io::Result<()> {
        self.beat_at = None;
        self.relayed = 0;
        self.is_answered = false;
        self.flush_at = Instant::now() + BEAT / 4;
        self.encoder.begin_message(self.is_remote);
        let mut line = serde_json::to_vec(&Line { fields: line, zstd: self.accepts_frames != Some(false) })?;
        line.push(b'\n');
        self.write(&line)
    }

    /// Adds an object to the message. If `bytes` fails or ends early, zeroes take the place of the rest, so that the
    /// link stays usable and the receiver refuses the object. That error is the inner one.
    pub fn send_object(&mut self, (object, from): Part, bytes: io::Result<impl Read>) -> io::Result<io::Result<()>> {
        let mut left = object.size.saturating_sub(from);
        let is_framed = self.accepts_frames == Some(true) && left >= compression::MIN_BYTES as u64;
        self.write(format!("{object} {from}{}\n", if is_framed { FRAMED } else { "" }).as_bytes())?;
        let passed = bytes.and_then(|bytes| {
            pass_on(bytes.take(left), |piece| {
                left -= piece.len() as u64;
                self.write_piece(piece, is_framed)
            })
        });
        match passed {
            Ok(written) => written.map(Ok),
            Err(error) if is_cut(&error) => Err(error),
            Err(error) => {
                pass_on(io::repeat(0).take(left), |piece| self.write_piece(piece, is_framed))?.map(|()| Err(error))
            }
        }
    }

    /// Ends a message, and sends it.
    pub fn end(&mut self) -> io::Result<()> {
        self.encoder.end_message();
        self.out.push(b'\n');
        self.flush()
    }

    /// Sends an answer that has no objects but its `data`, after the rest of the request was read.
    pub fn answer(&mut self, answer: io::Result<Answer>) -> io::Result<()> {
        let answer = match answer {
            Err(error) if is_cut(&error) => return Err(error),
            answer => answer.unwrap_or_else(|error| Answer::of(&error)),
        };
        self.skip_rest()?;
        self.send(&answer)?;
        if !answer.data.is_empty() {
            self.send_object((Object::of(&answer.data), 0), Ok(&answer.data[..]))??;
        }
        self.end()
    }

    /// Answers a `GET` with these objects. One that cannot be read is refused by its receiver, who then asks to verify
    /// it.
    pub fn answer_with(&mut self, parts: &[Part], source: &mut dyn Source) -> io::Result<()> {
        self.skip_rest()?;
        self.send(&Answer::default())?;
        for (object, from) in parts {
            let _: io::Result<()> = self.send_object((*object, *from), source.read(*object, *from))?;
        }
        self.end()
    }

    /// Tells the side that waits for an answer that it is still being prepared, if that is due.
    pub fn beat(&mut self) -> io::Result<()> {
        if self.beat_at.is_none_or(|due| Instant::now() < due) {
            return Ok(());
        }
        self.beat_at = Some(Instant::now() + BEAT);
        if self.relayed > 0 {
            write!(self.out, "+{}", std::mem::take(&mut self.relayed))?;
        }
        self.out.push(b'\n');
        self.flush()
    }

    fn line(&mut self) -> io::Result<Vec<u8>> {
        let mut line = Vec::new();
        (&mut self.stream).take(MAX_LINE_BYTES).read_until(b'\n', &mut line).map_err(broken)?;
        if line.ends_with(b"\n") { Ok(line) } else { Err(cut("the connection was closed")) }
    }

    fn first_line<T: DeserializeOwned>(&mut self, on_beat: &dyn Fn(u64) -> io::Result<()>) -> io::Result<T> {
        loop {
            let line = self.line()?;
            let relayed: Option<u64> =
                line.strip_prefix(b"+").and_then(|it| str::from_utf8(it).ok()?.trim().parse().ok());
            if relayed.is_none() && !line.trim_ascii().is_empty() {
                self.left = Some(0);
                return serde_json::from_slice(&line)
                    .map_err(|error| crate::refused(format!("a line is wrong: {error}")));
            }
            on_beat(relayed.unwrap_or(0))?;
        }
    }

    /// Waits for a request. Its objects follow. After an error that is no cut, the link can still answer.
    pub fn read_request(&mut self) -> io::Result<Request> {
        let request = self.first_line::<Request>(&|_| Ok(()));
        self.accepts_frames = Some(request.as_ref().is_ok_and(|request| request.zstd));
        self.beat_at = Some(Instant::now() + BEAT);
        request
    }

    /// Waits for an answer. Its objects follow, unless it is an error.
    pub fn read_answer(&mut self, on_beat: crate::Pulse<'_>) -> io::Result<Answer> {
        self.read_relayed_answer(&|_| on_beat())
    }

    /// The same, and `on_beat` gets the other side's [`Link::relayed`].
    fn read_relayed_answer(&mut self, on_beat: &dyn Fn(u64) -> io::Result<()>) -> io::Result<Answer> {
        self.confirm()?;
        let answer = self.first_line::<Answer>(on_beat)?;
        self.is_answered = true;
        self.accepts_frames = Some(answer.zstd);
        answer.checked().or_else(|error| self.skip_rest().and(Err(error)))
    }

    /// Goes to the next object of the message that is being read. `None` at the end of the message.
    pub fn next_object(&mut self) -> io::Result<Option<Part>> {
        let Some(left) = self.left else { return Ok(None) };
        pass_on(self.by_ref().take(left), |_| io::Result::Ok(()))??;
        let line = self.line()?;
        if line.trim_ascii().is_empty() {
            self.left = None;
            self.decoder = Decoder::default();
            return Ok(None);
        }
        self.is_framed = line.trim_ascii().ends_with(FRAMED.as_bytes());
        let parse = |line: &str| {
            let (object, from) = line.strip_suffix(FRAMED).unwrap_or(line).split_once(' ')?;
            Object::parse(object).zip(from.parse().ok()).filter(|(object, from)| *from <= object.size)
        };
        let (object, from): Part =
            str::from_utf8(line.trim_ascii()).ok().and_then(parse).ok_or_else(|| cut("expected `HASH-SIZE FROM`"))?;
        self.left = Some(object.size - from);
        Ok(Some((object, from)))
    }

    /// Reads the message to its end.
    pub fn skip_rest(&mut self) -> io::Result<()> {
        while self.next_object()?.is_some() {}
        Ok(())
    }
}

impl Read for Link {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let most = self.left.unwrap_or(0).min(buffer.len() as u64) as usize;
        if most == 0 {
            return Ok(0);
        }
        self.beat()?;
        let read = match self.left {
            Some(left) if self.is_framed => self.decoder.read(&mut self.stream, &mut buffer[..most], left),
            _ => self.stream.read(&mut buffer[..most]),
        };
        match read {
            Ok(0) => Err(cut("the connection was closed")),
            Ok(count) => {
                self.left = self.left.map(|left| left - count as u64);
                Ok(count)
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => Err(error),
            Err(error) => Err(broken(error)),
        }
    }
}
