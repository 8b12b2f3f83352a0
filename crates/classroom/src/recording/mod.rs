//! Records the traffic between two programs, draws it as a sequence diagram, and replays one side of it. A recording is
//! NDJSON, with one [`TrafficRecord`] per line.
//!
//! Concatenating the `data` records for one direction of a connection yields exactly the bytes that were sent.

pub mod diagram;
mod differences;
pub mod recorder;
pub mod replay;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use mutirao_wire::text::{decode, printable};
use mutirao_wire::{Address, InvalidInput, quote};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::relay::TrafficDirection;

/// Lines are split after about this many bytes, to bound the memory used per connection.
pub(crate) const MAX_LINE: usize = 1 << 20;

/// An event and its time in seconds.
#[derive(Deserialize, Serialize)]
pub struct TrafficRecord {
    t: f64,
    #[serde(flatten)]
    event: TrafficEvent,
}

#[derive(Deserialize, Serialize)]
#[serde(tag = "ev", rename_all = "lowercase")]
enum TrafficEvent {
    Data(RecordedData),
    Udp { from: String, to: String, raw: String },
    Close { conn: u64, by: String },
    Refused { conn: u64, from: String, to: String },
    Proc { label: String },
    Killed { label: String },
    Note { text: String },
}

/// A recorded line, or part of one.
#[derive(Deserialize, Serialize)]
struct RecordedData {
    conn: u64,
    dir: TrafficDirection,
    from: String,
    to: String,
    src: Option<String>,
    dst: Option<String>,
    raw: String,
    /// The exact bytes, if they are not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
    /// The parsed line, for other tools. Only `raw` is used when a recording is read.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    json: Option<Value>,
}

impl RecordedData {
    fn bytes(&self) -> Vec<u8> {
        let exact = self.base64.as_ref().and_then(|text| BASE64_STANDARD.decode(text).ok());
        exact.unwrap_or_else(|| self.raw.clone().into_bytes())
    }
}

impl TrafficRecord {
    /// Formats a relay event as one line for the terminal.
    pub fn line(&self) -> String {
        let text = match &self.event {
            TrafficEvent::Data(RecordedData { conn, from, to, raw, .. }) => {
                format!("#{conn} {from} -> {to}  {}", display_line(raw))
            }
            TrafficEvent::Close { conn, by } => format!("#{conn} closed by {by}"),
            TrafficEvent::Refused { conn, to, .. } => format!("#{conn} no connection to {to}"),
            _ => String::new(),
        };
        format!("{:8.3}  {}", self.t, clipped(&text, 1200))
    }
}

/// Reads a recording. The error identifies the first invalid line.
pub fn read(path: &Path) -> Result<Vec<TrafficRecord>, InvalidInput> {
    let text = std::fs::read(path).map_err(|error| error.to_string().into()).and_then(decode);
    let text = text.map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let mut records = Vec::new();
    for (line, number) in text.split_inclusive('\n').zip(1..).filter(|(line, _)| !line.trim().is_empty()) {
        match serde_json::from_str(line) {
            Ok(record) => records.push(record),
            // The relay may be writing the last line right now.
            Err(error) if error.is_eof() && !line.ends_with('\n') && number > 1 => {}
            Err(error) => {
                return Err(clipped(
                    &format!("{}:{number}: not a record of captured traffic: {error}", path.display()),
                    600,
                )
                .into());
            }
        }
    }
    Ok(records)
}

/// The client and server names of each connection that carried data. The last record wins, because a client may
/// identify itself late.
fn endpoints(records: &[TrafficRecord]) -> BTreeMap<u64, [&str; 2]> {
    let named = records.iter().filter_map(|record| match &record.event {
        TrafficEvent::Data(data) => Some((data.conn, data.dir.order([&*data.from, &*data.to]))),
        _ => None,
    });
    named.collect()
}

pub(crate) fn parse(raw: &str) -> Option<Value> {
    serde_json::from_str(raw).ok()
}

/// The type of a line, such as `HEARTBEAT ALIVE` or `request_help`.
pub(crate) fn kind(raw: &str) -> String {
    let Some(Value::Object(fields)) = parse(raw) else { return "(no JSON object)".to_owned() };
    let word = |name: &str| fields.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?.1.as_str();
    let words: Vec<&str> = ["type", "worker", "task", "response", "status"].into_iter().filter_map(word).collect();
    if words.is_empty() { "(no type)".to_owned() } else { clipped(&words.join(" "), 40) }
}

pub(crate) fn is_secret(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    ["token", "secret", "password", "authorization", "cookie"].iter().any(|word| text.contains(word))
}

/// Formats a line for display, hiding it if it may contain credentials.
pub(crate) fn display_line(raw: &str) -> String {
    match raw.strip_suffix('\n') {
        _ if is_secret(raw) => format!("{} (hidden: it may hold credentials)", kind(raw)),
        Some(line) => clipped(line, 1000),
        None => format!("{} (no newline)", clipped(raw, 1000)),
    }
}

/// Truncates `text` to `max_chars` characters on one line, escaping control characters.
pub(crate) fn clipped(text: &str, max_chars: usize) -> String {
    let text = printable(text).replace('\n', "\\n");
    quote(&text, max_chars) + if text.chars().nth(max_chars).is_some() { "..." } else { "" }
}

pub(crate) fn connect(to: &Address, timeout: Duration) -> io::Result<TcpStream> {
    let sockets = to.to_string().to_socket_addrs()?;
    let mut result = Err(ErrorKind::AddrNotAvailable.into());
    for socket in sockets {
        result = result.or_else(|_| TcpStream::connect_timeout(&socket, timeout));
    }
    result
}

/// Whether a read error only means that no data has arrived yet.
pub(crate) fn is_would_block(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}
