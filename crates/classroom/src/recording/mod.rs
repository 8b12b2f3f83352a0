//! Conversations as NDJSON, one [`Record`] a line: a relay that records them, diagrams, and the replay of one side.
//!
//! The `data` records of one direction of a connection, joined in order, are exactly the bytes that were sent.

pub mod diagram;
mod differences;
pub mod relay;
pub mod replay;

use std::io::{self, ErrorKind};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use mutirao_sorted::SortedMap;
use mutirao_wire::text::{decode, printable};
use mutirao_wire::{Address, quote};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A line is cut after about this many bytes, which bounds the memory of a connection.
const MAX_LINE: usize = 1 << 20;

/// An event and its time in seconds.
#[derive(Deserialize, Serialize)]
pub struct Record {
    t: f64,
    #[serde(flatten)]
    event: Event,
}

#[derive(Deserialize, Serialize)]
#[serde(tag = "ev", rename_all = "lowercase")]
enum Event {
    Data(Data),
    Udp { from: String, to: String, raw: String },
    Close { conn: u64, by: String },
    Refused { conn: u64, from: String, to: String },
    Proc { label: String },
    Killed { label: String },
    Note { text: String },
}

#[derive(Clone, Copy, Deserialize, PartialEq, Serialize)]
enum Direction {
    #[serde(rename = "c>s")]
    ToServer,
    #[serde(rename = "s>c")]
    ToClient,
}

/// A line, or a part of one.
#[derive(Deserialize, Serialize)]
struct Data {
    conn: u64,
    dir: Direction,
    from: String,
    to: String,
    src: Option<String>,
    dst: Option<String>,
    raw: String,
    /// The exact bytes, if they are not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
    /// For other tools. Only `raw` counts when a recording is read.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    json: Option<Value>,
}

impl Data {
    fn bytes(&self) -> Vec<u8> {
        let exact = self.base64.as_ref().and_then(|text| BASE64_STANDARD.decode(text).ok());
        exact.unwrap_or_else(|| self.raw.clone().into_bytes())
    }
}

impl Direction {
    /// Turns client and server into sender and receiver, and back.
    fn order<T>(self, [first, second]: [T; 2]) -> [T; 2] {
        if self == Direction::ToServer { [first, second] } else { [second, first] }
    }
}

impl Record {
    /// One line for a terminal, for the events that the relay records.
    pub fn line(&self) -> String {
        let text = match &self.event {
            Event::Data(Data { conn, from, to, raw, .. }) => format!("#{conn} {from} -> {to}  {}", shown(raw)),
            Event::Close { conn, by } => format!("#{conn} closed by {by}"),
            Event::Refused { conn, to, .. } => format!("#{conn} no connection to {to}"),
            _ => String::new(),
        };
        format!("{:8.3}  {}", self.t, clipped(&text, 1200))
    }
}

/// Reads a recording. The error names the first line that is no record.
pub fn read(path: &Path) -> Result<Vec<Record>, String> {
    let text = std::fs::read(path).map_err(|error| error.to_string()).and_then(decode);
    let text = text.map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let mut records = Vec::new();
    for (line, number) in text.split_inclusive('\n').zip(1..).filter(|(line, _)| !line.trim().is_empty()) {
        match serde_json::from_str(line) {
            Ok(record) => records.push(record),
            // The relay may be writing the last line right now.
            Err(error) if error.is_eof() && !line.ends_with('\n') && number > 1 => {}
            Err(error) => return Err(clipped(&format!("{}:{number}: not a record: {error}", path.display()), 600)),
        }
    }
    Ok(records)
}

/// The client and the server of each connection with data. The last names count, since a client may give its own late.
fn parties(records: &[Record]) -> SortedMap<u64, [&str; 2]> {
    let named = records.iter().filter_map(|record| match &record.event {
        Event::Data(data) => Some((data.conn, data.dir.order([&*data.from, &*data.to]))),
        _ => None,
    });
    named.collect()
}

fn parse(raw: &str) -> Option<Value> {
    serde_json::from_str(raw).ok()
}

/// What a line is, such as `HEARTBEAT ALIVE` or `request_help`.
fn kind(raw: &str) -> String {
    let Some(Value::Object(fields)) = parse(raw) else { return "(no JSON object)".to_owned() };
    let word = |name: &str| fields.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?.1.as_str();
    let words: Vec<&str> = ["type", "worker", "task", "response", "status"].into_iter().filter_map(word).collect();
    if words.is_empty() { "(no type)".to_owned() } else { clipped(&words.join(" "), 40) }
}

fn is_secret(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    ["token", "secret", "password", "authorization", "cookie"].iter().any(|word| text.contains(word))
}

/// A line as people may see it.
fn shown(raw: &str) -> String {
    match raw.strip_suffix('\n') {
        _ if is_secret(raw) => format!("{} (hidden: it may hold credentials)", kind(raw)),
        Some(line) => clipped(line, 1000),
        None => format!("{} (no newline)", clipped(raw, 1000)),
    }
}

/// The first `most` characters as one line, with control characters escaped.
fn clipped(text: &str, most: usize) -> String {
    let text = printable(text).replace('\n', "\\n");
    quote(&text, most) + if text.chars().nth(most).is_some() { "..." } else { "" }
}

fn connect(to: &Address, timeout: Duration) -> io::Result<TcpStream> {
    let sockets = to.to_string().to_socket_addrs()?;
    let mut result = Err(ErrorKind::AddrNotAvailable.into());
    for socket in sockets {
        result = result.or_else(|_| TcpStream::connect_timeout(&socket, timeout));
    }
    result
}

/// Whether a read has only found nothing yet.
fn is_pause(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}
