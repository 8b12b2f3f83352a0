//! Programs of the classroom, played by the test. They read as such programs do: one `recv` of 1024 bytes, of which
//! only the first line counts.

use std::net::Shutdown;
use std::time::Duration;

use serde_json::Value;

use super::client::Client;
use super::wait::DEADLINE;

/// Bytes of one `recv`.
const RECV: usize = 1024;

/// What one `recv` brought.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Heard {
    /// A line.
    Line(Value),
    /// The end of the stream.
    Closed,
    /// Nothing in the given time.
    Nothing,
}

impl Heard {
    pub(crate) fn line(self) -> Option<Value> {
        if let Heard::Line(line) = self { Some(line) } else { None }
    }
}

/// One end of a connection.
pub(crate) struct Student(pub(crate) Client);

impl Student {
    /// Connects to a port of this machine.
    pub(crate) fn connect(port: u16) -> Student {
        Student(Client::connect(port).unwrap_or_else(|error| panic!("connecting to port {port}: {error}")))
    }

    /// Sends bytes as they are. A connection that is gone is the reader's business.
    pub(crate) fn send(&mut self, bytes: &str) {
        let _ = self.0.send(bytes.as_bytes());
    }

    /// Sends a line as Python writes it: a space after `:` and `,`.
    pub(crate) fn say(&mut self, value: &Value) {
        self.send(&format!("{}\n", python(value)));
    }

    /// The first line of what one `recv` brings. Panics where such a program would lose what came behind it, or find no
    /// whole line.
    pub(crate) fn hear_within(&mut self, within: Duration) -> Heard {
        let mut chunk = [0; RECV];
        let text = match self.0.receive(&mut chunk, within) {
            None => return Heard::Nothing,
            Some(0) => return Heard::Closed,
            Some(count) => String::from_utf8_lossy(&chunk[..count]),
        };
        let (line, rest) = text.split_once('\n').unwrap_or_else(|| panic!("one recv found no line: {text}"));
        assert_eq!(rest, "", "behind `{line}` came what a program of the classroom loses");
        Heard::Line(serde_json::from_str(line).unwrap_or_else(|error| panic!("`{line}`: {error}")))
    }

    /// The next line. Panics if none comes.
    pub(crate) fn hear(&mut self) -> Value {
        match self.hear_within(DEADLINE) {
            Heard::Line(line) => line,
            other => panic!("expected a line, got {other:?}"),
        }
    }

    /// Waits until something has arrived, and leaves it unread.
    pub(crate) fn wait_unread(&self) {
        self.0.stream.set_read_timeout(Some(DEADLINE)).expect("a timeout above zero is accepted");
        assert_eq!(self.0.stream.peek(&mut [0]).expect("something arrives"), 1, "the connection was closed");
    }

    /// Says a line and hears the next one.
    pub(crate) fn ask(&mut self, line: &Value) -> Value {
        self.say(line);
        self.hear()
    }

    /// Ends the connection.
    pub(crate) fn close(&self) {
        let _ = self.0.stream.shutdown(Shutdown::Both);
    }
}

/// One message on a connection of its own, as programs send it that close after each: the answer, and the end.
pub(crate) fn one_shot(port: u16, line: &Value) -> Value {
    let mut student = Student::connect(port);
    let answer = student.ask(line);
    student.close();
    answer
}

/// The text of a value as Python's `json.dumps` writes it.
pub(crate) fn python(value: &Value) -> String {
    match value {
        Value::Object(members) => {
            let all: Vec<String> = members
                .iter()
                .map(|(key, value)| format!("{}: {}", Value::from(key.as_str()), python(value)))
                .collect();
            format!("{{{}}}", all.join(", "))
        }
        Value::Array(items) => format!("[{}]", items.iter().map(python).collect::<Vec<_>>().join(", ")),
        plain => plain.to_string(),
    }
}
