//! A recording: the messages with their sender, receiver and connection, in causal order.

use std::collections::BTreeMap;

use serde_json::Value;

/// A recorded message, or the end of a connection.
#[derive(Clone, Debug)]
pub(crate) struct RecordingEntry {
    /// The number of the connection in the recording.
    pub(crate) conn: u64,
    /// The party that sent the message or closed the connection.
    pub(crate) from: String,
    /// The receiver. Empty for the end of a connection.
    pub(crate) to: String,
    /// The exact text, including the newline. Empty for the end of a connection.
    pub(crate) raw: String,
    /// The message, parsed as JSON.
    pub(crate) line: Value,
    /// The type of the message, as [`kind`] returns it.
    pub(crate) kind: String,
}

impl RecordingEntry {
    /// Creates an entry for `by` closing a connection.
    fn end(conn: u64, by: &str) -> RecordingEntry {
        let kind = "end".to_owned();
        RecordingEntry { conn, from: by.to_owned(), to: String::new(), raw: String::new(), line: Value::Null, kind }
    }
}

/// A trimmed recording: `fixtures/NAME.ndjson`.
pub(crate) struct Recording {
    pub(crate) records: Vec<RecordingEntry>,
    /// The party that opened each connection.
    pub(crate) openers: BTreeMap<u64, String>,
    /// The recorded listening addresses of each party.
    pub(crate) addresses: BTreeMap<String, Vec<(String, u16)>>,
}

impl Recording {
    pub(crate) fn read(text: &str) -> Recording {
        let mut recording = Recording { records: Vec::new(), openers: BTreeMap::new(), addresses: BTreeMap::new() };
        for line in text.lines() {
            let entry: Value = serde_json::from_str(line).expect("a recording is JSON lines");
            let text = |key: &str| entry[key].as_str().map(str::to_owned).unwrap_or_default();
            let conn = entry["conn"].as_u64().expect("a connection has a number");
            if entry["ev"] == "close" {
                recording.records.push(RecordingEntry::end(conn, &text("by")));
                continue;
            }
            let raw = text("raw");
            let parsed: Value = serde_json::from_str(&raw).expect("what was said is JSON");
            let kind = kind(&parsed);
            if let (Some(ip), Some(port)) = (parsed["WORKER_HOST"].as_str(), parsed["WORKER_PORT"].as_u64()) {
                recording.listens(&text("from"), ip, u16::try_from(port).expect("a port"));
            }
            if entry["dir"] == "c>s" {
                recording.openers.entry(conn).or_insert_with(|| text("from"));
                let address = text("dst");
                // The address is missing in recordings in which no message mentions one.
                let (ip, port) = address.rsplit_once(':').unwrap_or(("", "0"));
                recording.listens(&text("to"), ip, port.parse().expect("a port"));
            }
            recording.records.push(RecordingEntry {
                conn,
                from: text("from"),
                to: text("to"),
                raw,
                line: parsed,
                kind,
            });
        }
        recording
    }

    fn listens(&mut self, party: &str, ip: &str, port: u16) {
        let known = self.addresses.entry(party.to_owned()).or_default();
        if !known.contains(&(ip.to_owned(), port)) {
            known.push((ip.to_owned(), port));
        }
    }

    /// Removes the records that match the predicate, which also receives the later records of the same connection.
    pub(crate) fn without(mut self, should_drop: impl Fn(&RecordingEntry, &[RecordingEntry]) -> bool) -> Recording {
        let all = std::mem::take(&mut self.records);
        for (at, record) in all.iter().enumerate() {
            let later: Vec<RecordingEntry> =
                all[at + 1..].iter().filter(|next| next.conn == record.conn).cloned().collect();
            if !should_drop(record, &later) {
                self.records.push(record.clone());
            }
        }
        self
    }

    /// Makes `master` close a connection wherever the recorded worker switched to a new one.
    pub(crate) fn with_ends(mut self, master: &str) -> Recording {
        let mut current = None;
        let mut ended = Vec::new();
        for record in std::mem::take(&mut self.records) {
            if record.kind == "ALIVE"
                && let Some(left) = current.replace(record.conn).filter(|conn| *conn != record.conn)
            {
                self.records.push(RecordingEntry::end(left, master));
                ended.push(left);
            }
            if !ended.contains(&record.conn) {
                self.records.push(record);
            }
        }
        self
    }

    /// The first message of this kind that `from` sent.
    pub(crate) fn first_sent(&self, from: &str, kind: &str) -> Option<&RecordingEntry> {
        self.records.iter().find(|record| record.from == from && record.kind == kind)
    }
}

/// The type of a message, taken from the keys by which its generation distinguishes messages.
pub(crate) fn kind(line: &Value) -> String {
    let word = |key: &str| line[key].as_str();
    let kind = match (word("type"), word("TASK"), word("RESPONSE"), word("STATUS"), word("WORKER"), word("TYPE")) {
        (Some(kind), ..) => kind,
        (_, Some("HEARTBEAT"), Some(_), ..) => "HEARTBEAT ALIVE",
        (_, Some("QUERY"), _, Some(_), ..) => "STATUS",
        (_, _, Some(response), ..) => response,
        (_, Some(task), ..) => task,
        (_, _, _, Some("ACCEPTED"), _, Some(_)) => "ELECTION_ACK ACCEPTED",
        (_, _, _, _, _, Some(kind)) => kind,
        (_, _, _, Some(status), ..) => status,
        (_, _, _, _, Some(word), _) => word,
        _ => panic!("a line of no known kind: {line}"),
    };
    kind.to_owned()
}

/// Whether a message of this kind tells a worker to move to another master.
pub(crate) fn is_move_command(kind: &str) -> bool {
    ["REDIRECT", "RETURN", "command_redirect", "command_release"].contains(&kind)
}
