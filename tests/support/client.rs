//! A blocking client for the line protocol.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::wait::DEADLINE;

/// The result of reading a line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LineRead {
    /// A line, without its newline.
    Text(String),
    /// The node closed the connection, and all data has been read.
    Closed,
    /// No line arrived before the timeout.
    TimedOut,
}

/// A connection to a node.
pub(crate) struct LineClient {
    pub(crate) stream: TcpStream,
    unread: Vec<u8>,
}

impl LineClient {
    /// Connects to a port on localhost.
    pub(crate) fn connect(port: u16) -> io::Result<LineClient> {
        TcpStream::connect((Ipv4Addr::LOCALHOST, port)).map(LineClient::on)
    }

    /// Wraps an existing connection.
    pub(crate) fn on(stream: TcpStream) -> LineClient {
        // Some systems reject socket options once the peer has disconnected. The next read reports that.
        let _ = stream.set_nodelay(true);
        let _ = stream.set_write_timeout(Some(DEADLINE));
        LineClient { stream, unread: Vec::new() }
    }

    /// Sends one request on a new connection. Returns `None` if no valid answer arrives.
    pub(crate) fn try_ask(port: u16, request: &Value) -> Option<Value> {
        let mut client = LineClient::connect(port).ok()?;
        client.send(format!("{request}\n").as_bytes()).ok()?;
        match client.line_within(DEADLINE) {
            LineRead::Text(text) => serde_json::from_str(&text).ok(),
            LineRead::Closed | LineRead::TimedOut => None,
        }
    }

    /// Writes raw bytes, without adding a newline.
    pub(crate) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Writes `text` and a newline.
    pub(crate) fn send_line(&mut self, text: &str) {
        self.send(format!("{text}\n").as_bytes()).unwrap_or_else(|error| panic!("sending `{text}`: {error}"));
    }

    /// Shuts down the write side of the connection.
    pub(crate) fn finish(&mut self) {
        // Ignore errors: the node may have closed the connection already.
        let _ = self.stream.shutdown(Shutdown::Write);
    }

    /// The next line, waiting at most `within`.
    pub(crate) fn line_within(&mut self, within: Duration) -> LineRead {
        let started = Instant::now();
        loop {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                let line = self.unread.drain(..=end).collect::<Vec<u8>>();
                return LineRead::Text(String::from_utf8_lossy(&line[..end]).into_owned());
            }
            let left = within.saturating_sub(started.elapsed());
            if left.is_zero() {
                return LineRead::TimedOut;
            }
            let mut chunk = [0; 16 * 1024];
            match self.receive(&mut chunk, left) {
                Some(0) => return self.rest(),
                Some(count) => self.unread.extend_from_slice(&chunk[..count]),
                None => return LineRead::TimedOut,
            }
        }
    }

    /// Performs one read, waiting at most `within`. Returns the byte count (0 at EOF), or `None` on timeout.
    pub(crate) fn receive(&mut self, chunk: &mut [u8], within: Duration) -> Option<usize> {
        // A zero read timeout is not allowed, so use non-blocking mode instead.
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
            // Treat a connection reset as EOF.
            read => Some(read.unwrap_or(0)),
        }
    }

    /// At the end of the stream, returns any bytes after the last newline as a line, and then `Closed`.
    fn rest(&mut self) -> LineRead {
        if self.unread.is_empty() {
            return LineRead::Closed;
        }
        LineRead::Text(String::from_utf8_lossy(&std::mem::take(&mut self.unread)).into_owned())
    }

    /// Reads the next line. Panics on timeout or EOF.
    pub(crate) fn line(&mut self) -> String {
        match self.line_within(DEADLINE) {
            LineRead::Text(text) => text,
            other => panic!("expected a line, got {other:?}"),
        }
    }

    /// Reads the next line as JSON. Panics on timeout, EOF or invalid JSON.
    pub(crate) fn json(&mut self) -> Value {
        let line = self.line();
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("expected JSON, got `{line}`: {error}"))
    }

    /// Sends a request, and parses the next line as its JSON answer.
    pub(crate) fn ask(&mut self, request: &str) -> Value {
        self.send_line(request);
        self.json()
    }

    /// Reads until the node closes the connection and returns all lines until then. Panics if it does not close.
    pub(crate) fn until_closed(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        loop {
            match self.line_within(DEADLINE) {
                LineRead::Text(text) => lines.push(text),
                LineRead::Closed => return lines,
                LineRead::TimedOut => {
                    panic!("expected the node to close the connection; it stays open after {lines:?}")
                }
            }
        }
    }
}
