//! Captures the JSON lines that pass through the relay in front of a master, with which `mutirao demo` shows real
//! protocol traffic.
//!
//! The master advertises the relay's address, so every other node reaches it this way.

use std::sync::OnceLock;

use crossbeam_channel::Sender;
use mutirao_classroom::relay::{ConnectionObserver, RelayEvent, TrafficDirection};
use serde_json::Value;

/// A line that one node has sent to another.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct CapturedLine {
    /// Name of the sender.
    pub(super) from: String,
    /// Name of the receiver.
    pub(super) to: String,
    /// The line as it was sent, without its newline.
    pub(super) text: String,
    /// The line, parsed as JSON.
    pub(super) json: Value,
}

impl CapturedLine {
    /// Returns `None` if the text is not JSON.
    pub(super) fn parse(from: &str, to: &str, text: &str) -> Option<CapturedLine> {
        let json = serde_json::from_str(text).ok()?;
        Some(CapturedLine { from: from.to_owned(), to: to.to_owned(), text: text.trim_end().to_owned(), json })
    }
}

/// Observes one connection to `master`. Lines are captured only once the client has identified itself with a `NAME` or,
/// failing that, a `SERVER_ID`.
pub(super) fn observer(master: &'static str, sender: Sender<CapturedLine>) -> ConnectionObserver {
    let client = OnceLock::<String>::new();
    Box::new(move |event| {
        let RelayEvent::Line(direction, text) = event else { return };
        let Some(mut line) = CapturedLine::parse(master, master, &String::from_utf8_lossy(text)) else { return };
        let is_request = direction == TrafficDirection::ToServer;
        if is_request && let Some(given) = line.json["NAME"].as_str().or(line.json["SERVER_ID"].as_str()) {
            client.get_or_init(|| given.to_owned());
        }
        let Some(client) = client.get() else { return };
        client.clone_into(if is_request { &mut line.from } else { &mut line.to });
        // Ignore a send error, because the receiver is dropped when the sprint demos end.
        let _ = sender.send(line);
    })
}

#[cfg(test)]
mod tests {
    use crossbeam_channel::unbounded;

    use super::*;

    #[test]
    fn lines_are_reported_with_both_names() {
        let (sender, lines) = unbounded();
        let observe = observer("m1", sender);
        for line in ["{\"EARLY\":1}\n", "no JSON\n", "{\"NAME\":\"w1\", \"A\":1.0}\n"] {
            observe(RelayEvent::Line(TrafficDirection::ToServer, line.as_bytes()));
        }
        observe(RelayEvent::Line(TrafficDirection::ToClient, b"{\"NAME\":\"m1\"}\n"));
        let seen: Vec<String> = lines.try_iter().map(|line| [line.from, line.to, line.text].join(" ")).collect();
        assert_eq!(seen, [r#"w1 m1 {"NAME":"w1", "A":1.0}"#, r#"m1 w1 {"NAME":"m1"}"#]);
    }
}
