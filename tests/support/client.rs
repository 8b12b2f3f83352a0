//! One end of a connection that carries lines.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::wait::DEADLINE;

/// What a read found.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Line {
    /// A line, without its newline.
    Text(String),
    /// The node closed the connection; nothing is left.
    Closed,
    /// Nothing came in the given time.
    Nothing,
}

/// A connection to a node.
pub(crate) struct Client {
    pub(crate) stream: TcpStream,
    unread: Vec<u8>,
}

impl Client {
    /// Connects to a port of this machine.
    pub(crate) fn connect(port: u16) -> io::Result<Client> {
        TcpStream::connect((Ipv4Addr::LOCALHOST, port)).map(Client::on)
    }

    /// Takes over a connection.
    pub(crate) fn on(stream: TcpStream) -> Client {
        // Some systems refuse options once the peer has gone. The next read then reports the closed connection.
        let _ = stream.set_nodelay(true);
        let _ = stream.set_write_timeout(Some(DEADLINE));
        Client { stream, unread: Vec::new() }
    }

    /// The answer to one request on a connection of its own; `None` where the connection broke.
    pub(crate) fn try_ask(port: u16, request: &Value) -> Option<Value> {
        let mut client = Client::connect(port).ok()?;
        client.send(format!("{request}\n").as_bytes()).ok()?;
        match client.line_within(DEADLINE) {
            Line::Text(text) => serde_json::from_str(&text).ok(),
            Line::Closed | Line::Nothing => None,
        }
    }

    /// Writes these bytes and nothing else.
    pub(crate) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Writes `text` and a newline.
    pub(crate) fn send_line(&mut self, text: &str) {
        self.send(format!("{text}\n").as_bytes()).unwrap_or_else(|error| panic!("sending `{text}`: {error}"));
    }

    /// Tells the node that nothing more will be sent.
    pub(crate) fn finish(&mut self) {
        // A node that has closed already needs no telling.
        let _ = self.stream.shutdown(Shutdown::Write);
    }

    /// The next line, waiting at most `within`.
    pub(crate) fn line_within(&mut self, within: Duration) -> Line {
        let started = Instant::now();
        loop {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                let line = self.unread.drain(..=end).collect::<Vec<u8>>();
                return Line::Text(String::from_utf8_lossy(&line[..end]).into_owned());
            }
            let left = within.saturating_sub(started.elapsed());
            if left.is_zero() {
                return Line::Nothing;
            }
            let mut chunk = [0; 16 * 1024];
            match self.receive(&mut chunk, left) {
                Some(0) => return self.rest(),
                Some(count) => self.unread.extend_from_slice(&chunk[..count]),
                None => return Line::Nothing,
            }
        }
    }

    /// One `recv`, waiting at most `within`: the number of bytes, which is 0 at the end. `None` if nothing came.
    pub(crate) fn receive(&mut self, chunk: &mut [u8], within: Duration) -> Option<usize> {
        // A timeout cannot be zero.
        let _ = if within.is_zero() {
            self.stream.set_nonblocking(true)
        } else {
            self.stream.set_read_timeout(Some(within))
        };
        let read = self.stream.read(chunk).map_err(|error| error.kind());
        let _ = self.stream.set_nonblocking(false);
        match read {
            Err(ErrorKind::WouldBlock | ErrorKind::TimedOut) => None,
            Err(ErrorKind::Interrupted) => self.receive(chunk, within),
            // A reset is a way of closing too.
            read => Some(read.unwrap_or(0)),
        }
    }

    /// Bytes after the last newline are a line too; after them comes the end.
    fn rest(&mut self) -> Line {
        if self.unread.is_empty() {
            return Line::Closed;
        }
        Line::Text(String::from_utf8_lossy(&std::mem::take(&mut self.unread)).into_owned())
    }

    /// The next line. Panics if none comes.
    pub(crate) fn line(&mut self) -> String {
        match self.line_within(DEADLINE) {
            Line::Text(text) => text,
            other => panic!("expected a line, got {other:?}"),
        }
    }

    /// The next line, as JSON. Panics if none comes or if it is not JSON.
    pub(crate) fn json(&mut self) -> Value {
        let line = self.line();
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("expected JSON, got `{line}`: {error}"))
    }

    /// Sends a line and returns the next line that comes, as JSON.
    pub(crate) fn ask(&mut self, request: &str) -> Value {
        self.send_line(request);
        self.json()
    }

    /// Reads until the node closes the connection and returns all lines until then. Panics if it does not close.
    pub(crate) fn until_closed(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        loop {
            match self.line_within(DEADLINE) {
                Line::Text(text) => lines.push(text),
                Line::Closed => return lines,
                Line::Nothing => panic!("expected the node to close the connection; it stays open after {lines:?}"),
            }
        }
    }
}
