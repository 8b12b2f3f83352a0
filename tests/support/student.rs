//! Connections that behave like typical student programs: each read is a single `recv` of 1024 bytes, and only its
//! first line is used.

use std::net::Shutdown;
use std::time::Duration;

use serde_json::Value;

use super::client::LineClient;
use super::wait::DEADLINE;

/// The buffer size of one `recv`.
const RECV: usize = 1024;

/// The result of one `recv`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum StudentRead {
    Line(Value),
    /// The end of the stream.
    Closed,
    /// No data arrived before the timeout.
    TimedOut,
}

impl StudentRead {
    pub(crate) fn line(self) -> Option<Value> {
        if let StudentRead::Line(line) = self { Some(line) } else { None }
    }
}

/// A connection that reads and writes like a student program.
pub(crate) struct StudentConn(pub(crate) LineClient);

impl StudentConn {
    /// Connects to a port on localhost.
    pub(crate) fn connect(port: u16) -> StudentConn {
        StudentConn(LineClient::connect(port).unwrap_or_else(|error| panic!("connecting to port {port}: {error}")))
    }

    /// Sends raw bytes. Errors are ignored, because the next read reports a closed connection.
    pub(crate) fn send(&mut self, bytes: &str) {
        let _ = self.0.send(bytes.as_bytes());
    }

    /// Sends a JSON line in Python's format, with a space after `:` and `,`.
    pub(crate) fn send_json(&mut self, value: &Value) {
        self.send(&format!("{}\n", python_json(value)));
    }

    /// Returns the first line from one `recv`. Panics if a student program would lose data after that line, or would
    /// not get a whole line.
    pub(crate) fn receive_within(&mut self, within: Duration) -> StudentRead {
        let mut chunk = [0; RECV];
        let text = match self.0.receive(&mut chunk, within) {
            None => return StudentRead::TimedOut,
            Some(0) => return StudentRead::Closed,
            Some(count) => String::from_utf8_lossy(&chunk[..count]),
        };
        let (line, rest) = text.split_once('\n').unwrap_or_else(|| panic!("one recv found no line: {text}"));
        assert_eq!(rest, "", "behind `{line}` came what a program of the classroom loses");
        StudentRead::Line(serde_json::from_str(line).unwrap_or_else(|error| panic!("`{line}`: {error}")))
    }

    /// Reads the next line. Panics on timeout or EOF.
    pub(crate) fn receive(&mut self) -> Value {
        match self.receive_within(DEADLINE) {
            StudentRead::Line(line) => line,
            other => panic!("expected a line, got {other:?}"),
        }
    }

    /// Waits until something has arrived, and leaves it unread.
    pub(crate) fn wait_unread(&self) {
        self.0.stream.set_read_timeout(Some(DEADLINE)).expect("a timeout above zero is accepted");
        assert_eq!(self.0.stream.peek(&mut [0]).expect("something arrives"), 1, "the connection was closed");
    }

    /// Sends a line and returns the next line received.
    pub(crate) fn ask(&mut self, line: &Value) -> Value {
        self.send_json(line);
        self.receive()
    }

    pub(crate) fn close(&self) {
        let _ = self.0.stream.shutdown(Shutdown::Both);
    }
}

/// Sends one message on a new connection, reads the answer and closes, as some student programs do.
pub(crate) fn one_shot(port: u16, line: &Value) -> Value {
    let mut student = StudentConn::connect(port);
    let answer = student.ask(line);
    student.close();
    answer
}

/// The text of a value as Python's `json.dumps` writes it.
pub(crate) fn python_json(value: &Value) -> String {
    match value {
        Value::Object(members) => {
            let all: Vec<String> = members
                .iter()
                .map(|(key, value)| format!("{}: {}", Value::from(key.as_str()), python_json(value)))
                .collect();
            format!("{{{}}}", all.join(", "))
        }
        Value::Array(items) => format!("[{}]", items.iter().map(python_json).collect::<Vec<_>>().join(", ")),
        plain => plain.to_string(),
    }
}
