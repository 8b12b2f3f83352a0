//! Replays the protocol transcripts in protocol.md and docs/protocol/ against real nodes.
//!
//! A transcript is a fenced block whose opening line is ` ```transcript NAME [OPTION]... `. Its lines:
//!
//! | line | meaning |
//! |---|---|
//! | `> text` | send `text` and a newline |
//! | `>- text` | send `text` without a newline, then only wait |
//! | `>\| text` | send `text` without a newline, then end the stream (half-close) |
//! | `< json` | the next line of the node matches this pattern (see [`super::pattern`]) |
//! | `<~ text` | the next line of the node is this text; `...` stands for anything |
//! | `= closed` | the node closes the connection without sending anything more |
//! | `@ who port` | switch to the connection from client `who` to the node at this port, opening it on first use |
//! | `# text` | a comment |
//!
//! `text` is sent verbatim, unless the line ends with ` \e`, which enables the escapes `\r`, `\t`, `\0` and `\\`. The
//! options are `peer` (the node has a live peer), `stream` (more lines may follow the last expected one), `uncut`
//! (writes are never split, because the node answers early) and `fresh` (the transcript changes the node's state, so
//! each replay gets a new node, and a new peer with `peer`; it is only replayed whole and byte by byte). A transcript
//! with several connections must be `uncut`.
//!
//! In an answer, `"<string:NAME>"` matches and captures any string, and `"<number:NAME>"` any number. `$NAME` in a
//! later request is replaced with the captured value.
//!
//! The ports in transcripts are replaced with real ones: 9101 is the node, 9102 its peer, and 9103 an unused port.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

use super::client::{LineClient, LineRead};
use super::pattern;
use super::wait::DEADLINE;

/// One step of a transcript.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ScriptStep {
    /// Send these bytes.
    Send(Vec<u8>),
    /// Send these bytes and end the stream.
    SendAndFinish(Vec<u8>),
    /// The next line matches this pattern.
    Expect(Value),
    /// The next line matches this text.
    ExpectText(String),
    /// The connection is closed by the node.
    ExpectClosed,
    /// The following steps use the connection of this named client to this port.
    SwitchTo(String, u16),
}

/// A scripted protocol exchange from the documentation.
#[derive(Clone, Debug)]
pub(crate) struct Transcript {
    /// The name on the block's opening line.
    pub(crate) name: String,
    /// The options that follow the name.
    pub(crate) options: Vec<String>,
    /// The steps, in order.
    pub(crate) steps: Vec<ScriptStep>,
}

/// How a transcript's bytes are split into socket writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteSplit {
    /// Each step in one write.
    Whole,
    /// Split into two writes at this offset, counted from the start of the transcript.
    At(usize),
    /// Byte by byte.
    EachByte,
    /// Everything in one write before the first answer is read.
    Together,
    /// One write per step, each after this delay.
    Typed(Duration),
}

/// The real ports that replace 9101, 9102 and 9103 in a transcript.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TranscriptPorts {
    /// The node's port.
    pub(crate) node: u16,
    /// The port of the node's peer.
    pub(crate) peer: u16,
    /// A port where nobody listens.
    pub(crate) unused: u16,
}

impl TranscriptPorts {
    /// The real port for a port that is written in a transcript.
    fn of(&self, written: u16) -> u16 {
        match written {
            9101 => self.node,
            9102 => self.peer,
            9103 => self.unused,
            other => panic!("port {other} stands for nobody; expected 9101, 9102 or 9103"),
        }
    }

    /// Replaces the written ports in `text` with the real ones.
    pub(crate) fn substitute(&self, text: &str) -> String {
        // Go through placeholders, so that a real port that looks like a written one is not replaced again.
        let marked = [":9101", ":9102", ":9103"].iter().zip(["\u{1}", "\u{2}", "\u{3}"]);
        let text = marked.fold(text.to_owned(), |text, (written, mark)| text.replace(written, mark));
        let ports = [("\u{1}", self.node), ("\u{2}", self.peer), ("\u{3}", self.unused)];
        ports.iter().fold(text, |text, (mark, port)| text.replace(mark, &format!(":{port}")))
    }
}

/// Parses all transcripts in a Markdown document. Panics on invalid syntax.
pub(crate) fn parse_all(markdown: &str) -> Vec<Transcript> {
    let mut found = Vec::new();
    let mut lines = markdown.lines();
    while let Some(line) = lines.next() {
        let Some(words) = line.strip_prefix("```transcript") else { continue };
        let mut words = words.split_whitespace().map(str::to_owned);
        let name = words.next().unwrap_or_else(|| panic!("a transcript without a name: `{line}`"));
        let options: Vec<String> = words.collect();
        for option in &options {
            assert!(
                ["peer", "stream", "uncut", "fresh"].contains(&option.as_str()),
                "{name}: unknown option `{option}`"
            );
        }
        let body: Vec<&str> = lines.by_ref().take_while(|line| *line != "```").collect();
        let steps: Vec<ScriptStep> = body.iter().filter_map(|line| parse_step(&name, line)).collect();
        let expects = |step: &ScriptStep| {
            !matches!(step, ScriptStep::Send(_) | ScriptStep::SendAndFinish(_) | ScriptStep::SwitchTo(..))
        };
        assert!(steps.iter().any(expects), "transcript {name} expects nothing");
        let turns = steps.iter().any(|step| matches!(step, ScriptStep::SwitchTo(..)));
        assert!(
            !turns || options.iter().any(|option| option == "uncut"),
            "transcript {name} has turns; expected `uncut`"
        );
        found.push(Transcript { name, options, steps });
    }
    found
}

fn parse_step(name: &str, line: &str) -> Option<ScriptStep> {
    let after = |mark: &str| (line == mark).then_some("").or_else(|| line.strip_prefix(&format!("{mark} ")));
    if line.trim().is_empty() || line.starts_with('#') {
        return None;
    }
    if let Some(text) = after(">") {
        return Some(ScriptStep::Send([bytes_of(text), b"\n".to_vec()].concat()));
    }
    if let Some(text) = after(">-") {
        return Some(ScriptStep::Send(bytes_of(text)));
    }
    if let Some(text) = after(">|") {
        return Some(ScriptStep::SendAndFinish(bytes_of(text)));
    }
    if let Some(text) = after("@") {
        let turn = text.rsplit_once(' ').and_then(|(who, port)| Some((who, port.parse().ok()?)));
        let (who, port) = turn.unwrap_or_else(|| panic!("{name}: `{line}`; expected `@ who port`"));
        return Some(ScriptStep::SwitchTo(who.to_owned(), port));
    }
    if let Some(text) = after("<~") {
        return Some(ScriptStep::ExpectText(text.to_owned()));
    }
    if let Some(text) = after("<") {
        let json = serde_json::from_str(text);
        return Some(ScriptStep::Expect(json.unwrap_or_else(|error| panic!("{name}: `{text}` is not JSON: {error}"))));
    }
    assert_eq!(line, "= closed", "transcript {name}: not a step");
    Some(ScriptStep::ExpectClosed)
}

fn bytes_of(text: &str) -> Vec<u8> {
    let Some(escaped) = text.strip_suffix(r" \e") else { return text.as_bytes().to_vec() };
    escapes(escaped)
}

/// Decodes the escapes `\n`, `\r`, `\t`, `\0`, `\\` and `\xHH`. Other escapes are left unchanged.
pub(crate) fn escapes(text: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut rest = text;
    while let Some(at) = rest.find('\\') {
        bytes.extend_from_slice(&rest.as_bytes()[..at]);
        let tail = &rest[at + 1..];
        let hex = tail.strip_prefix('x').and_then(|hex| u8::from_str_radix(hex.get(..2)?, 16).ok());
        let (byte, used) = match (tail.chars().next(), hex) {
            (_, Some(byte)) => (byte, 3),
            (Some('n'), _) => (b'\n', 1),
            (Some('r'), _) => (b'\r', 1),
            (Some('t'), _) => (b'\t', 1),
            (Some('0'), _) => (0, 1),
            (Some('\\'), _) => (b'\\', 1),
            _ => (b'\\', 0),
        };
        bytes.push(byte);
        rest = &tail[used..];
    }
    bytes.extend_from_slice(rest.as_bytes());
    bytes
}

impl Transcript {
    /// Whether an option is set.
    pub(crate) fn has(&self, option: &str) -> bool {
        self.options.iter().any(|found| found == option)
    }

    /// A copy of this transcript with the real ports.
    pub(crate) fn with_ports(&self, ports: TranscriptPorts) -> Transcript {
        let bytes = |bytes: &[u8]| match std::str::from_utf8(bytes) {
            Ok(text) => ports.substitute(text).into_bytes(),
            Err(_) => bytes.to_vec(),
        };
        let step = |step: &ScriptStep| match step {
            ScriptStep::Send(sent) => ScriptStep::Send(bytes(sent)),
            ScriptStep::SendAndFinish(sent) => ScriptStep::SendAndFinish(bytes(sent)),
            ScriptStep::Expect(json) => {
                let text = ports.substitute(&json.to_string());
                ScriptStep::Expect(serde_json::from_str(&text).expect("a port does not break JSON"))
            }
            ScriptStep::ExpectText(text) => ScriptStep::ExpectText(ports.substitute(text)),
            ScriptStep::ExpectClosed => ScriptStep::ExpectClosed,
            ScriptStep::SwitchTo(who, port) => ScriptStep::SwitchTo(who.clone(), ports.of(*port)),
        };
        Transcript { steps: self.steps.iter().map(step).collect(), ..self.clone() }
    }

    /// The number of bytes that the transcript sends.
    pub(crate) fn sent_bytes(&self) -> usize {
        let length = |step: &ScriptStep| match step {
            ScriptStep::Send(bytes) | ScriptStep::SendAndFinish(bytes) => bytes.len(),
            _ => 0,
        };
        self.steps.iter().map(length).sum()
    }

    /// Replays the transcript on a new connection. The error describes the first mismatch.
    pub(crate) fn replay(&self, port: u16, split: WriteSplit) -> Result<(), String> {
        self.run_steps(port, split).map_err(|error| format!("transcript {} ({split:?}): {error}", self.name))
    }

    fn run_steps(&self, port: u16, split: WriteSplit) -> Result<(), String> {
        let mut names: BTreeMap<String, String> = BTreeMap::new();
        let mut sent = 0;
        // The connections, in the order in which they were opened. Most transcripts have a single unnamed one.
        let mut conns: Vec<TranscriptConn> = Vec::new();
        if !matches!(self.steps.first(), Some(ScriptStep::SwitchTo(..))) {
            conns.push(TranscriptConn::connect("", port)?);
        }
        let mut turn = 0;
        if split == WriteSplit::Together {
            let all: Vec<u8> = self.steps.iter().filter_map(ScriptStep::bytes).flatten().copied().collect();
            conns[0].client.send(&all).map_err(|error| format!("sending: {error}"))?;
        }
        for step in &self.steps {
            if let ScriptStep::SwitchTo(who, port) = step {
                let known = conns.iter().position(|conn| conn.who == *who && conn.port == *port);
                turn = known.unwrap_or(conns.len());
                if known.is_none() {
                    conns.push(TranscriptConn::connect(who, *port)?);
                }
                continue;
            }
            let conn = &mut conns[turn];
            let on = |error: String| if conn.who.is_empty() { error } else { format!("{}: {error}", conn.who) };
            let client = &mut conn.client;
            match step {
                ScriptStep::Send(bytes) | ScriptStep::SendAndFinish(bytes) => {
                    if let WriteSplit::Typed(pause) = split {
                        super::wait::sleep(pause);
                    }
                    if split != WriteSplit::Together {
                        let named = substitute_captures(bytes, &names);
                        send_split(client, &named, split, sent).map_err(|error| on(format!("sending: {error}")))?;
                    }
                    sent += bytes.len();
                    if matches!(step, ScriptStep::SendAndFinish(_)) {
                        client.finish();
                        conn.finished = true;
                    }
                }
                ScriptStep::Expect(json) => {
                    let line = next_line(client).map_err(on)?;
                    let value =
                        serde_json::from_str(&line).map_err(|error| on(format!("`{line}` is no JSON: {error}")))?;
                    let json = capture_values(json, &value, &mut names);
                    pattern::matches(&json, &value).map_err(|error| on(format!("{error}; the line was `{line}`")))?;
                }
                ScriptStep::ExpectText(text) => {
                    let line = next_line(client).map_err(on)?;
                    if !super::shell::matches(text, line.trim_end()) {
                        return Err(on(format!("expected `{text}`, got `{line}`")));
                    }
                }
                ScriptStep::ExpectClosed => {
                    expect_closed(client).map_err(on)?;
                    conn.closed = true;
                }
                ScriptStep::SwitchTo(..) => {}
            }
        }
        if self.has("stream") {
            return Ok(());
        }
        for conn in conns.iter_mut().filter(|conn| !conn.closed) {
            // The node must send nothing beyond the transcript.
            if !conn.finished {
                conn.client.finish();
            }
            expect_closed(&mut conn.client).map_err(|error| format!("{}: {error}", conn.who))?;
        }
        Ok(())
    }
}

/// A client connection used while replaying a transcript.
struct TranscriptConn {
    who: String,
    port: u16,
    client: LineClient,
    /// Whether the sending side is closed.
    finished: bool,
    /// Whether the node has closed the connection.
    closed: bool,
}

impl TranscriptConn {
    fn connect(who: &str, port: u16) -> Result<TranscriptConn, String> {
        let client = LineClient::connect(port).map_err(|error| format!("{who}: connecting: {error}"))?;
        Ok(TranscriptConn { who: who.to_owned(), port, client, finished: false, closed: false })
    }
}

impl ScriptStep {
    fn bytes(&self) -> Option<&Vec<u8>> {
        match self {
            ScriptStep::Send(bytes) | ScriptStep::SendAndFinish(bytes) => Some(bytes),
            _ => None,
        }
    }
}

/// Captures the values at `"<string:NAME>"` and `"<number:NAME>"` in `names`, and returns the pattern with plain
/// `"<string>"` and `"<number>"` instead.
fn capture_values(expected: &Value, value: &Value, names: &mut BTreeMap<String, String>) -> Value {
    match (expected, value) {
        (Value::String(text), _) => {
            let inner = text.strip_prefix('<').and_then(|rest| rest.strip_suffix('>'));
            let Some((kind @ ("string" | "number"), name)) = inner.and_then(|inner| inner.split_once(':')) else {
                return expected.clone();
            };
            if let Value::String(found) = value {
                names.insert(name.to_owned(), found.clone());
            } else if value.is_number() {
                names.insert(name.to_owned(), value.to_string());
            }
            Value::String(format!("<{kind}>"))
        }
        (Value::Object(fields), _) => {
            let named = |(key, field): (&String, &Value)| {
                (key.clone(), capture_values(field, value.get(key).unwrap_or(&Value::Null), names))
            };
            Value::Object(fields.iter().map(named).collect())
        }
        (Value::Array(items), _) => {
            let named =
                |(nth, item): (usize, &Value)| capture_values(item, value.get(nth).unwrap_or(&Value::Null), names);
            Value::Array(items.iter().enumerate().map(named).collect())
        }
        _ => expected.clone(),
    }
}

fn substitute_captures(bytes: &[u8], names: &BTreeMap<String, String>) -> Vec<u8> {
    let Ok(text) = std::str::from_utf8(bytes) else { return bytes.to_vec() };
    names.iter().fold(text.to_owned(), |text, (name, value)| text.replace(&format!("${name}"), value)).into_bytes()
}

/// Sends one step's bytes, split as requested. `before` is the number of bytes that the transcript has already sent.
fn send_split(client: &mut LineClient, bytes: &[u8], split: WriteSplit, before: usize) -> std::io::Result<()> {
    match split {
        WriteSplit::EachByte => bytes.iter().try_for_each(|byte| client.send(&[*byte])),
        WriteSplit::At(at) if at > before && at < before + bytes.len() => {
            let (head, tail) = bytes.split_at(at - before);
            client.send(head)?;
            client.send(tail)
        }
        _ => client.send(bytes),
    }
}

fn next_line(client: &mut LineClient) -> Result<String, String> {
    match client.line_within(DEADLINE) {
        LineRead::Text(text) => Ok(text),
        LineRead::Closed => Err("the node closed the connection where a line was expected".to_owned()),
        LineRead::TimedOut => Err(format!("no line within {DEADLINE:?}")),
    }
}

fn expect_closed(client: &mut LineClient) -> Result<(), String> {
    match client.line_within(DEADLINE) {
        LineRead::Closed => Ok(()),
        LineRead::Text(text) => Err(format!("expected the end of the connection, got the line `{text}`")),
        LineRead::TimedOut => Err(format!("the node does not close the connection within {DEADLINE:?}")),
    }
}

/// How long a test waits to confirm that no message arrives. It exceeds every delay in the protocol.
pub(crate) const QUIET: Duration = Duration::from_millis(400);
