//! The built-in baseline servers, which show how fast mio can be on this machine without any application logic.
//!
//! Each has one edge-triggered thread, one shared read buffer, TCP_NODELAY and a backlog of 4096. It does one read and
//! one write per wake-up (a short read has drained the socket). The servers differ in their work between the read and
//! the write:
//!
//! - [`BaselineKind::Fixed`] only counts bytes, and sends a heartbeat answer for every 21. This is the upper bound on
//!   speed.
//! - [`BaselineKind::Split`] finds the end of each line.
//! - [`BaselineKind::Typed`] decodes each line into a borrowed struct with serde_json and encodes a struct as the
//!   answer.

use std::borrow::Cow;
use std::hint::black_box;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};

use memchr::memchr;
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};
use serde::{Deserialize, Serialize};
use slab::Slab;
use socket2::{Domain, Socket, Type};

use super::repeated::{PendingLines, RepeatedLine};

/// A minimal HEARTBEAT request, including the newline.
pub(crate) const HEARTBEAT: &[u8] = b"{\"TASK\":\"HEARTBEAT\"}\n";
/// A minimal LOAD request, including the newline.
pub(crate) const LOAD: &[u8] = b"{\"TASK\":\"LOAD\"}\n";
const SERVER_ID: &str = "2f1e0c7a-4b7d-4a53-9c0e-5d1f6a7b8c9d";
const LISTENER: Token = Token(usize::MAX);
const READ_BYTES: usize = 64 * 1024;

/// How a baseline server processes its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BaselineKind {
    /// Counts bytes.
    Fixed,
    /// Finds the ends of lines.
    Split,
    /// Decodes and encodes with serde_json.
    Typed,
}

impl BaselineKind {
    /// The server's name in reports.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            BaselineKind::Fixed => "limit",
            BaselineKind::Split => "split",
            BaselineKind::Typed => "typed",
        }
    }

    /// The hidden option that makes a benchmark executable run as this server.
    pub(crate) const fn option(self) -> &'static str {
        match self {
            BaselineKind::Fixed => "--serve-fixed",
            BaselineKind::Split => "--serve-split",
            BaselineKind::Typed => "--serve-typed",
        }
    }
}

/// The baseline servers' answer to [`HEARTBEAT`], including the newline.
fn heartbeat_answer() -> Vec<u8> {
    format!("{{\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\",\"SERVER_ID\":\"{SERVER_ID}\"}}\n").into_bytes()
}

struct BaselineConn {
    stream: TcpStream,
    /// The number of bytes received of an incomplete heartbeat (`Fixed` only).
    partial_len: usize,
    pending: PendingLines,
    /// The bytes of an incomplete line (`Split` and `Typed`).
    partial: Vec<u8>,
    /// Answers that did not fit into the socket's buffer (`Typed` only).
    unsent: Vec<u8>,
}

struct BaselineServer {
    kind: BaselineKind,
    answer: RepeatedLine,
    buffer: Vec<u8>,
    out: Vec<u8>,
}

/// Serves on 127.0.0.1 until killed, or until the bench that started it is gone.
pub(crate) fn serve(kind: BaselineKind, port: u16) -> io::Result<()> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into())?;
    socket.listen(4096)?;
    let mut listener = TcpListener::from_std(socket.into());

    let mut poll = Poll::new()?;
    poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
    let mut events = Events::with_capacity(1024);
    let mut conns: Slab<BaselineConn> = Slab::new();
    let mut server = BaselineServer {
        kind,
        answer: RepeatedLine::new(&heartbeat_answer(), 1 << 20),
        buffer: vec![0; READ_BYTES],
        out: Vec::with_capacity(READ_BYTES),
    };
    loop {
        match poll.poll(&mut events, None) {
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            other => other?,
        }
        for event in &events {
            if event.token() == LISTENER {
                accept(&listener, &poll, &mut conns)?;
                continue;
            }
            let key = event.token().0;
            let Some(conn) = conns.get_mut(key) else { continue };
            if !server.on_ready(conn, event.is_read_closed()).unwrap_or(false) {
                conns.remove(key);
            }
        }
    }
}

fn accept(listener: &TcpListener, poll: &Poll, conns: &mut Slab<BaselineConn>) -> io::Result<()> {
    loop {
        let mut stream = match listener.accept() {
            Ok((stream, _)) => stream,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => continue,
            Err(error) => return Err(error),
        };
        stream.set_nodelay(true)?;
        let entry = conns.vacant_entry();
        poll.registry().register(&mut stream, Token(entry.key()), Interest::READABLE | Interest::WRITABLE)?;
        entry.insert(BaselineConn {
            stream,
            partial_len: 0,
            pending: PendingLines::default(),
            partial: Vec::new(),
            unsent: Vec::new(),
        });
    }
}

impl BaselineServer {
    /// Reads requests and writes their answers. Returns whether the connection stays open.
    fn on_ready(&mut self, conn: &mut BaselineConn, read_closed: bool) -> io::Result<bool> {
        loop {
            if !self.flush(conn)? {
                return Ok(true);
            }
            let n = match conn.stream.read(&mut self.buffer) {
                Ok(0) => return Ok(false),
                Ok(n) => n,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(true),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            match self.kind {
                BaselineKind::Fixed => {
                    conn.partial_len += n;
                    conn.pending.add(conn.partial_len / HEARTBEAT.len(), &self.answer);
                    conn.partial_len %= HEARTBEAT.len();
                }
                BaselineKind::Split => {
                    let lines = each_line(&self.buffer[..n], &mut conn.partial, |line| {
                        black_box(line);
                    });
                    conn.pending.add(lines, &self.answer);
                }
                BaselineKind::Typed => {
                    self.out.clear();
                    let out = &mut self.out;
                    each_line(&self.buffer[..n], &mut conn.partial, |line| answer_typed(line, out));
                }
            }
            let written = self.flush(conn)?;
            // There is no second event after the peer has closed, so keep reading until the end of the stream.
            if !written || (n < self.buffer.len() && !read_closed) {
                return Ok(true);
            }
        }
    }

    /// Writes the pending answers. Returns whether all were written.
    fn flush(&mut self, conn: &mut BaselineConn) -> io::Result<bool> {
        if self.kind != BaselineKind::Typed {
            return conn.pending.flush(&self.answer, &mut conn.stream);
        }
        if !conn.unsent.is_empty() {
            let sent = write_some(&mut conn.stream, &conn.unsent)?;
            conn.unsent.drain(..sent);
            return Ok(conn.unsent.is_empty());
        }
        let sent = write_some(&mut conn.stream, &self.out)?;
        conn.unsent.extend_from_slice(&self.out[sent..]);
        self.out.clear();
        Ok(conn.unsent.is_empty())
    }
}

/// Writes as much as the socket accepts, and returns the number of bytes written.
pub(crate) fn write_some(stream: &mut impl Write, bytes: &[u8]) -> io::Result<usize> {
    let mut sent = 0;
    while sent < bytes.len() {
        match stream.write(&bytes[sent..]) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(n) => sent += n,
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(sent)
}

/// Calls `visit` for each line that `chunk` completes, without its newline, and keeps the rest in `partial`. Returns
/// the number of lines.
pub(crate) fn each_line(mut chunk: &[u8], partial: &mut Vec<u8>, mut visit: impl FnMut(&[u8])) -> usize {
    let mut lines = 0;
    while let Some(end) = memchr(b'\n', chunk) {
        if partial.is_empty() {
            visit(&chunk[..end]);
        } else {
            partial.extend_from_slice(&chunk[..end]);
            visit(partial);
            partial.clear();
        }
        lines += 1;
        chunk = &chunk[end + 1..];
    }
    partial.extend_from_slice(chunk);
    lines
}

/// A request whose fields borrow from the line.
#[derive(Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) struct BaselineRequest<'a> {
    #[serde(borrow)]
    pub(crate) task: Cow<'a, str>,
    #[serde(borrow, default)]
    pub(crate) id: Cow<'a, str>,
}

#[derive(Serialize)]
#[serde(rename_all = "UPPERCASE")]
struct AliveAnswer<'a> {
    task: &'a str,
    response: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    id: &'a str,
    server_id: &'a str,
}

/// Has the same fields as the node's answer to LOAD.
#[derive(Serialize)]
#[serde(rename_all = "UPPERCASE")]
struct LoadAnswer<'a> {
    task: &'a str,
    response: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    id: &'a str,
    server_id: &'a str,
    cpu: f64,
    memory: f64,
    pending: u64,
    running: u64,
    workers: u64,
    saturated: bool,
    score: f64,
    hot: bool,
    capacity: u64,
    release: u64,
    hold_ms: u64,
    cpu_threshold: f64,
}

#[derive(Serialize)]
#[serde(rename_all = "UPPERCASE")]
struct ErrorAnswer<'a> {
    task: &'a str,
    response: &'a str,
    error: &'a str,
    detail: &'a str,
    retry: bool,
}

/// Appends the answer to one line, newline included.
fn answer_typed(line: &[u8], out: &mut Vec<u8>) {
    let written = match serde_json::from_slice::<BaselineRequest<'_>>(line) {
        Ok(request) if request.task == "LOAD" => serde_json::to_writer(
            &mut *out,
            &LoadAnswer {
                task: "LOAD",
                response: "OK",
                id: &request.id,
                server_id: SERVER_ID,
                cpu: black_box(31.5),
                memory: black_box(42.7),
                pending: black_box(0),
                running: black_box(0),
                workers: black_box(0),
                saturated: black_box(false),
                score: black_box(22.05),
                hot: black_box(false),
                capacity: black_box(100),
                release: black_box(60),
                hold_ms: black_box(2000),
                cpu_threshold: black_box(70.0),
            },
        ),
        Ok(request) if request.task == "HEARTBEAT" => serde_json::to_writer(
            &mut *out,
            &AliveAnswer { task: "HEARTBEAT", response: "ALIVE", id: &request.id, server_id: SERVER_ID },
        ),
        Ok(request) => serde_json::to_writer(&mut *out, &error(&request.task, "UNKNOWN_TASK")),
        Err(_) => serde_json::to_writer(&mut *out, &error("", "MALFORMED")),
    };
    written.expect("writing to memory does not fail, and every key is a string");
    out.push(b'\n');
}

fn error<'a>(task: &'a str, error: &'a str) -> ErrorAnswer<'a> {
    ErrorAnswer { task, response: "ERROR", error, detail: "this yardstick knows HEARTBEAT and LOAD", retry: false }
}
