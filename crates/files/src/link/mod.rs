//! A connection on which objects travel. `docs/protocol/files.md` has the protocol.
//!
//! It begins as an HTTP request for [`PATH`], and then carries one [`Request`] and its [`Answer`] after the other. Each
//! is a line of JSON, followed by any number of objects and an empty line. Either end may be the one that asks.
//!
//! ```text
//!   mod    the messages, and their framing
//!   pool   keeps links open between requests
//!   bulk   keeps some of them free for small requests
//!   peer   the side that asks: fetches and uploads, and goes on after a cut
//! ```
//!
//! Every failure of the connection has the kind `ConnectionAborted`; see [`is_cut`]. The link is useless afterwards.

mod bulk;
mod peer;
mod pool;
#[cfg(test)]
mod tests;

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

pub use bulk::Permit;
use mutirao_transport::Certificates;
use mutirao_transport::blocking::http::{self, Head};
use mutirao_wire::Address;
use mutirao_wire::cause::Cause;
use mutirao_wire::sentences;
use mutirao_wire::terminal::Variables;
use mutirao_wire::text::printable;
pub use peer::{Dial, Peer, Sink};
pub use pool::{Lease, MAX_LINKS, Pool};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::live::Look;
use crate::store::Folder;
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

/// An object, and the first of its bytes that is wanted.
pub type Part = (Object, u64);

/// What a request asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Action {
    /// The roots of the inputs of an attempt, or of the outputs of a job.
    #[default]
    Roots,
    /// Objects below these roots.
    Get,
    /// To store the objects that follow, and to record folders once nothing of them is missing.
    Put,
    /// Whether an attempt may start whose worker has reported that it waits for inputs.
    Start,
    /// To make a set from the inputs of a job and newer ones.
    Amend,
    /// To store inherited environment variables or, with a pass, to get those of the attempt.
    Variables,
    /// The files of a running job. With a pass: to keep this link, on which the worker then answers such requests.
    Look,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The first line of a request.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub struct Request {
    pub action: Action,
    /// From the order of an attempt. The request is about its inputs or its outputs.
    #[serde(skip_serializing_if = "is_default")]
    pub pass: Option<String>,
    /// With a pass: it is about the inputs of the job that the worker will probably get next.
    #[serde(skip_serializing_if = "is_default")]
    pub next: bool,
    /// Without a pass: the job whose outputs are wanted.
    #[serde(skip_serializing_if = "is_default")]
    pub job_id: Option<String>,
    /// With `JOB_ID`: asks whether the job had an input with this last part of the path.
    #[serde(skip_serializing_if = "is_default")]
    pub input: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub objects: Vec<Part>,
    /// The last copy of the first object was wrong, so the sender should check its own.
    #[serde(skip_serializing_if = "is_default")]
    pub verify: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub folders: Vec<Folder>,
    /// A set to keep for 24 hours although no job names it.
    #[serde(skip_serializing_if = "is_default")]
    pub hold: Option<String>,
    /// The ticket of a master that copies folders to another one.
    #[serde(skip_serializing_if = "is_default")]
    pub ticket: Option<String>,
    /// With `PUT` and a pass: it is about checkpoints, and says whether the attempt may save any from now on.
    #[serde(skip_serializing_if = "is_default")]
    pub saving: Option<bool>,
    /// With `SAVING`: the folder is the checkpoint with this number.
    #[serde(skip_serializing_if = "is_default")]
    pub checkpoint: Option<u32>,
    /// With `SAVING`: why a checkpoint was not saved.
    #[serde(skip_serializing_if = "is_default")]
    pub unsaved: Option<String>,
    /// With `AMEND`.
    #[serde(skip_serializing_if = "is_default")]
    pub amendment: Option<Amendment>,
    /// With `VARIABLES` and without a pass: a new set, and what it stores.
    #[serde(skip_serializing_if = "is_default")]
    pub variables: Option<(String, Variables)>,
    /// With `LOOK`.
    #[serde(skip_serializing_if = "is_default")]
    pub look: Look,
    /// With `JOB_ID`: it is about the inputs of the job.
    #[serde(skip_serializing_if = "is_default")]
    pub inputs: bool,
    /// With `PUT`: the attempt was stopped, and this says whether it still has files to send. With `ROOTS`: wait for them.
    #[serde(skip_serializing_if = "is_default")]
    pub stopped: Option<bool>,
    /// With `GET` and `PUT`: the bytes of its objects, so that a lender knows a large transfer in advance.
    #[serde(skip_serializing_if = "is_default")]
    pub bytes: u64,
}

/// Which inputs of a job are replaced by what.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct Amendment {
    /// The set with the newer inputs.
    pub from: String,
    /// The files and directories of that set that the job gets, escaped as in a listing.
    pub paths: Vec<String>,
    /// Whether the set is for a new job that takes the place of this one, and inherits its checkpoint.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub for_heir: bool,
}

/// The first line of an answer.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub struct Answer {
    /// A word of [`ERRORS`].
    #[serde(skip_serializing_if = "is_default")]
    pub error: Option<String>,
    /// The code of a [`Cause`], if the error has one.
    #[serde(skip_serializing_if = "is_default")]
    pub cause: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub detail: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub roots: Vec<Object>,
    /// The root of what the job gets from its predecessors.
    #[serde(skip_serializing_if = "is_default")]
    pub after: Option<Object>,
    /// The root of the newest checkpoint of the job.
    #[serde(skip_serializing_if = "is_default")]
    pub checkpoint: Option<Object>,
    /// A newer checkpoint may be on its way, so ask again.
    #[serde(skip_serializing_if = "is_default")]
    pub wait: bool,
    /// The outputs are plain files, which only `/results` serves.
    #[serde(skip_serializing_if = "is_default")]
    pub plain: bool,
    /// The answer to `INPUT`.
    #[serde(skip_serializing_if = "is_default")]
    pub is_input: bool,
    /// After `AMEND`: the name of the new set.
    #[serde(skip_serializing_if = "is_default")]
    pub set: String,
    /// After `AMEND`: the paths in the new set that have replaced nothing.
    #[serde(skip_serializing_if = "is_default")]
    pub added: Vec<String>,
    /// After `PUT`: what to send next. Without any, the folders are stored.
    #[serde(skip_serializing_if = "is_default")]
    pub missing: Vec<Part>,
    /// After `VARIABLES` with a pass.
    #[serde(skip_serializing_if = "is_default")]
    pub variables: Variables,
    /// The answer to `LOOK` lists escaped paths here. Regular files also have their size in bytes.
    #[serde(skip_serializing_if = "is_default")]
    pub files: Vec<(String, Option<u64>)>,
    /// After `LOOK` with a path: a part of the file. It follows the line as an object.
    #[serde(skip)]
    pub data: Vec<u8>,
    /// With that part: the size of the whole file in bytes.
    #[serde(skip_serializing_if = "is_default")]
    pub size: u64,
    /// After `INPUTS`: whether these are the inputs that the job ran with. Earlier releases leave it out, and send outputs.
    #[serde(skip_serializing_if = "is_default")]
    pub is_exact: Option<bool>,
}

/// The errors on the wire. Any other kind is `FAILED`.
const ERRORS: [(&str, ErrorKind); 8] = [
    ("BUSY", ErrorKind::ResourceBusy),
    ("FULL", ErrorKind::StorageFull),
    ("TOO_LARGE", ErrorKind::FileTooLarge),
    ("REFUSED", ErrorKind::InvalidInput),
    ("FORBIDDEN", ErrorKind::PermissionDenied),
    ("NOT_FOUND", ErrorKind::NotFound),
    ("DAMAGED", ErrorKind::InvalidData),
    ("FAILED", ErrorKind::Other),
];

/// The refusal of inputs for a set that has plain files.
#[derive(Debug, thiserror::Error)]
#[error("the set has plain files already")]
pub struct HasPlainInputs;

impl HasPlainInputs {
    /// This refusal as an error.
    pub fn error() -> io::Error {
        io::Error::new(ErrorKind::InvalidInput, HasPlainInputs)
    }

    /// Whether an error is this refusal.
    pub fn is(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<HasPlainInputs>())
    }
}

impl Answer {
    /// The answer that reports an error.
    pub fn of(error: &io::Error) -> Answer {
        let word = ERRORS.iter().find(|(_, kind)| *kind == error.kind()).map_or("FAILED", |(word, _)| word);
        let cause = HasPlainInputs::is(error).then(|| Cause::HasPlainInputs.as_str().to_owned());
        Answer { error: Some(word.to_owned()), cause, detail: Some(error.to_string()), ..Answer::default() }
    }

    fn checked(self) -> io::Result<Answer> {
        let Some(error) = &self.error else { return Ok(self) };
        let kind = ERRORS.iter().find(|(word, _)| word == error).map_or(ErrorKind::Other, |(_, kind)| *kind);
        let detail = mutirao_wire::quote(self.detail.as_deref().unwrap_or(error), 1000);
        if sentences::of_transfer(self.cause.as_deref(), &detail) == Cause::HasPlainInputs {
            return Err(HasPlainInputs::error());
        }
        Err(io::Error::new(kind, printable(&detail).to_string()))
    }
}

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
        }
    }

    /// Connects to a master. Each line of `fields` ends with CR LF. The first request may follow before the master has
    /// accepted the link. If the master is of an earlier release, its answer then fails with `Unsupported`.
    pub fn open(to: &Address, tls: Option<&Certificates>, patience: Duration, fields: &str) -> io::Result<Link> {
        Link::open_with(to, tls, patience, fields, |_| false)
    }

    /// Like [`Link::open`]. `prepare` may set options of the socket, and returns [`Link::is_remote`].
    pub fn open_with(
        to: &Address,
        tls: Option<&Certificates>,
        patience: Duration,
        fields: &str,
        prepare: fn(&TcpStream) -> bool,
    ) -> io::Result<Link> {
        // These are the errors of TLS, which would come again.
        let failed = |error: io::Error| {
            if error.kind() == ErrorKind::InvalidData { io::Error::other(error) } else { cut(error) }
        };
        let (stream, host) = sets::connect(to, tls, patience).map_err(failed)?;
        let fields = format!("Connection: Upgrade, close\r\nUpgrade: mutirao-files\r\n{fields}");
        let out = http::request("GET", PATH, host, &fields).into_bytes();
        Ok(Link { out, is_unconfirmed: true, is_remote: prepare(&stream.socket), ..Link::new(Box::new(stream)) })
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
        let stream = self.stream.get_mut();
        let written = stream.write_all(&self.out).and_then(|()| stream.flush());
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
        self.flush()?;
        self.stream.get_mut().write_all(bytes).map_err(broken)
    }

    /// Begins a message. [`Link::end`] must follow.
    pub fn send(&mut self, line: &impl Serialize) -> io::Result<()> {
        self.beat_at = None;
        self.relayed = 0;
        self.is_answered = false;
        self.flush_at = Instant::now() + BEAT / 4;
        let mut line = serde_json::to_vec(line)?;
        line.push(b'\n');
        self.write(&line)
    }

    /// Adds an object to the message. If `bytes` fails or ends early, zeroes take the place of the rest, so that the
    /// link stays usable and the receiver refuses the object. That error is the inner one.
    pub fn send_object(&mut self, (object, from): Part, bytes: io::Result<impl Read>) -> io::Result<io::Result<()>> {
        self.write(format!("{object} {from}\n").as_bytes())?;
        let mut left = object.size.saturating_sub(from);
        let passed = bytes.and_then(|bytes| {
            pass_on(bytes.take(left), |piece| {
                left -= piece.len() as u64;
                self.write(piece)
            })
        });
        match passed {
            Ok(written) => written.map(Ok),
            Err(error) if is_cut(&error) => Err(error),
            Err(error) => pass_on(io::repeat(0).take(left), |piece| self.write(piece))?.map(|()| Err(error)),
        }
    }

    /// Ends a message, and sends it.
    pub fn end(&mut self) -> io::Result<()> {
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
        let request = self.first_line(&|_| Ok(()));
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
        answer.checked().or_else(|error| self.skip_rest().and(Err(error)))
    }

    /// Goes to the next object of the message that is being read. `None` at the end of the message.
    pub fn next_object(&mut self) -> io::Result<Option<Part>> {
        let Some(left) = self.left else { return Ok(None) };
        pass_on(self.by_ref().take(left), |_| io::Result::Ok(()))??;
        let line = self.line()?;
        if line.trim_ascii().is_empty() {
            self.left = None;
            return Ok(None);
        }
        let parse = |line: &str| {
            let (object, from) = line.split_once(' ')?;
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
        match self.stream.read(&mut buffer[..most]) {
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
