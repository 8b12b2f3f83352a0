//! Replays every transcript in protocol.md and docs/protocol/ against real nodes: unsplit, split at every offset, byte
//! by byte, and with all requests in one write. Also checks the tables in protocol.md against the code.

use std::fs;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use mutirao_wire::{self as wire, ErrorCode, EventKind, SettingName};

use crate::support::ports::free_port;
use crate::support::process::{TestProcess, command};
use crate::support::transcript::{Transcript, TranscriptPorts, WriteSplit, parse_all};
use crate::support::{NodeProcess, wait_until};

/// The pages that have transcripts. The first one also has the tables of messages, limits, errors and events.
const PAGES: &[&str] = &[
    "protocol.md",
    "docs/protocol/examples.md",
    "docs/protocol/output.md",
    "docs/protocol/broadcast.md",
    "docs/protocol/batches.md",
    "docs/protocol/causes.md",
    "docs/protocol/history.md",
    "docs/protocol/control.md",
    "docs/protocol/fleet.md",
    "docs/protocol/slots.md",
    "docs/protocol/loans.md",
    "docs/protocol/2026-2.md",
    "docs/protocol/agreement.md",
    "docs/protocol/variants.md",
];

/// The minimum number of transcripts, so that a manual that has lost them does not pass.
const MIN_TRANSCRIPTS: usize = 55;

/// Options for nodes that are started for one transcript: they lend every worker, without a cool-down.
const LENDS: [&str; 4] = ["--keep", "0", "--cooldown", "0"];

/// Additional options for a pair of such nodes: a master with two jobs and no worker borrows immediately.
const BORROWS: [&str; 8] = ["--capacity", "1", "--hold", "0", "--interval", "0.2", "--timeout", "60"];

/// Loan timeouts long enough for a reader to type the worker's messages by hand.
const SLOW_LOANS: [&str; 4] = ["--lease", "600", "--match-timeout", "600"];

fn page(path: &str) -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    fs::read_to_string(file).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Parses the transcripts of all pages.
fn transcripts() -> Vec<Transcript> {
    PAGES.iter().flat_map(|path| parse_all(&page(path))).collect()
}

/// The nodes that transcripts run against: a standalone one, and one with a peer.
struct TranscriptNodes {
    alone: NodeProcess,
    paired: NodeProcess,
    peer: NodeProcess,
    unused: u16,
}

impl TranscriptNodes {
    fn start() -> TranscriptNodes {
        let alone = NodeProcess::start(&["--name", "alpha"]);
        let peer = NodeProcess::start(&["--name", "beta", "--interval", "0.2", "--timeout", "60"]);
        let args = ["--name", "alpha", "--peer", &peer.address(), "--interval", "0.2", "--timeout", "60"];
        let paired = NodeProcess::start(&args);
        paired.wait_status(&peer.address(), "ALIVE");
        TranscriptNodes { alone, paired, peer, unused: free_port() }
    }

    /// Returns the transcript with real ports, and the port of the node that it is replayed against.
    fn bind_ports(&self, transcript: &Transcript) -> (Transcript, u16) {
        let node = if transcript.has("peer") { self.paired.port } else { self.alone.port };
        (transcript.with_ports(TranscriptPorts { node, peer: self.peer.port, unused: self.unused }), node)
    }
}

/// A node without peers.
fn alone() -> NodeProcess {
    NodeProcess::start(&[&["--name", "alpha"], &LENDS[..]].concat())
}

/// Starts two nodes that can borrow from each other. Returns the peer and the node under test.
fn pair() -> (Option<NodeProcess>, NodeProcess) {
    let options = [&LENDS[..], &BORROWS[..], &SLOW_LOANS[..]].concat();
    let peer = NodeProcess::start(&[&["--name", "beta"], &options[..]].concat());
    let node = NodeProcess::start(&[&["--name", "alpha", "--peer", &peer.address()], &options[..]].concat());
    node.wait_status(&peer.address(), "ALIVE");
    peer.wait_status(&node.address(), "ALIVE");
    (Some(peer), node)
}

/// Replays all of `work` concurrently, and reports the failures together.
fn replay_all(work: &[(Transcript, u16, WriteSplit)]) {
    let next = AtomicUsize::new(0);
    let failures = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                while let Some((transcript, port, split)) = work.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Err(error) = transcript.replay(*port, *split) {
                        failures.lock().expect("no holder of this lock panics").push(error);
                    }
                }
            });
        }
    });
    let failures = failures.into_inner().expect("no holder of this lock panics");
    let first: Vec<&String> = failures.iter().take(10).collect();
    assert!(failures.is_empty(), "{} of {} replays failed, the first being {first:#?}", failures.len(), work.len());
}

#[test]
fn the_manual_has_its_transcripts_under_different_names() {
    let transcripts = transcripts();
    assert!(transcripts.len() >= MIN_TRANSCRIPTS, "the manual has {} transcripts", transcripts.len());
    let mut names: Vec<&str> = transcripts.iter().map(|transcript| transcript.name.as_str()).collect();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), transcripts.len(), "two transcripts have one name");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_first_node_of_the_manual_leads_after_the_two_nodes_of_the_readme() {
    let home = tempfile::tempdir().unwrap();
    let start = |port: u16, options: &str| {
        let mut node = command(format!("--port {port} {options}").split(' '));
        node.envs(["HOME", "XDG_STATE_HOME", "LOCALAPPDATA"].map(|name| (name, home.path())));
        NodeProcess::listening(TestProcess::spawn(&mut node), port).unwrap()
    };
    let elect = |node: &NodeProcess| node.ask(r#"{"TASK":"ELECT"}"#);
    let [first, second] = [free_port(), free_port()];
    let pair = [(first, second), (second, first)].map(|(own, peer)| start(own, &format!("--peer 127.0.0.1:{peer}")));
    wait_until("two voters", || pair.iter().all(|node| elect(node)["VOTERS"][1].is_object()));
    drop(pair);

    let manual = page(PAGES[0]);
    let options = manual.split_once("`node --port 9101 ").and_then(|(_, rest)| rest.split('`').next()).unwrap();
    let node = start(first, options);
    wait_until("the node to lead", || elect(&node)["STATE"] == "LEADER");
}

#[test]
fn the_manual_names_every_kind_of_event() {
    let manual = page(PAGES[0]);
    for kind in EventKind::ALL {
        assert!(manual.contains(&format!("`{}`", kind.as_str())), "{} is not in protocol.md", kind.as_str());
    }
}

/// If this environment variable is set, the generated tables are rewritten instead of checked.
const WRITE: &str = "MUTIRAO_WRITE_TABLES";

/// Asserts that the Markdown table with the header `head` has exactly these rows.
fn assert_table(page: &str, head: &str, rows: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(page);
    let text = fs::read_to_string(&path).expect("the page is there");
    let (before, table) = text.split_once(head).unwrap_or_else(|| panic!("{page} has no table with the head {head}"));
    let written: String = table.split_inclusive('\n').take_while(|line| line.starts_with('|')).collect();
    if std::env::var_os(WRITE).is_some() {
        return fs::write(&path, format!("{before}{head}{rows}{}", &table[written.len()..]))
            .expect("it can be written");
    }
    let way_out = format!("to write it anew: {WRITE}=1 cargo test --test it the_tables");
    assert_eq!(written, rows, "a table of {page} is not what the code says; {way_out}");
}

#[test]
fn the_tables_of_events_and_settings_follow_from_the_code() {
    let events = EventKind::ALL.map(|kind| format!("| `{}` | {} |\n", kind.as_str(), kind.about()));
    assert_table(PAGES[0], "| kind | what happened |\n|---|---|\n", &events.concat());
    let settings = SettingName::ALL.map(|name| format!("| `{name}` | {} | {} |\n", name.expected(), name.about()));
    assert_table("docs/protocol/agreement.md", "| setting | value | meaning |\n|---|---|---|\n", &settings.concat());
}

#[test]
fn the_manual_has_the_errors_of_the_code() {
    let codes = [
        ErrorCode::BadJson,
        ErrorCode::NotAnObject,
        ErrorCode::MissingField,
        ErrorCode::BadField,
        ErrorCode::UnknownTask,
        ErrorCode::LineTooLong,
        ErrorCode::LineTooSlow,
        ErrorCode::NotFound,
        ErrorCode::NotNative,
        ErrorCode::Busy,
        ErrorCode::Stopping,
        ErrorCode::QueueFull,
        ErrorCode::StoreFailed,
        ErrorCode::StoreSlow,
        ErrorCode::NoService,
        ErrorCode::TimedOut,
        ErrorCode::Failed,
        ErrorCode::Lost,
        ErrorCode::WrongState,
        ErrorCode::NotAMaster,
        ErrorCode::NoQuorum,
        ErrorCode::NoLeader,
        ErrorCode::NoGroup,
        ErrorCode::Held,
        ErrorCode::NotAMember,
        ErrorCode::Over,
        ErrorCode::Claimed,
        ErrorCode::OtherProtocol,
    ];
    let manual = page(PAGES[0]);
    for code in codes {
        let begin = format!("| `{}` | ", code.as_str());
        let row = manual.lines().find(|line| line.starts_with(&begin));
        let row = row.unwrap_or_else(|| panic!("{} has no row in protocol.md", code.as_str()));
        let retry = row.split(" | ").nth(2).expect("the third column says whether a retry can help");
        let depends = [ErrorCode::Failed, ErrorCode::Lost].contains(&code);
        assert!(depends || retry.starts_with(&code.retry().to_string()), "{row}");
    }
}

#[test]
fn the_manual_has_the_limits_of_the_code() {
    let kib = |bytes: usize| format!("{} KiB", bytes / 1024);
    let limits = [
        ("line, without its newline", "65,536 bytes".to_owned(), wire::MAX_LINE_BYTES == 65_536),
        ("`ID`, `SERVER_ID`", format!("{} bytes", wire::MAX_ID_BYTES), true),
        ("`NAME`, `GROUP`", format!("{} bytes", wire::MAX_NAME_BYTES), true),
        ("`PARAMS`, `RESULT`, `USER`", format!("{} of JSON", kib(wire::MAX_JSON_BYTES)), true),
        ("`DATA`", kib(wire::MAX_OUTPUT_BYTES), true),
        ("entries in one answer to NODES", wire::NODES_PAGE.to_string(), true),
        ("entries in one answer to JOBS", wire::JOBS_PAGE.to_string(), wire::JOBS_PAGE == wire::WORKERS_PAGE),
        ("silence that ends a complete object", format!("{} ms", wire::SILENCE_ENDS_LINE.as_millis()), true),
        ("silence within an object", format!("{} ms", wire::OBJECT_PAUSE.as_millis()), true),
        ("time from the first byte of a line", format!("{} s", wire::LINE_DEADLINE.as_secs()), true),
    ];
    let manual = page(PAGES[0]);
    let (_, table) = manual.split_once("\n## Limits\n").expect("protocol.md has a table of limits");
    for (name, value, holds) in limits {
        let row = table.lines().find(|line| line.starts_with(&format!("| {name}")));
        let row = row.unwrap_or_else(|| panic!("`{name}` has no row in protocol.md"));
        assert!(holds && row.split(" | ").nth(1) == Some(value.as_str()), "expected {value}: {row}");
    }
}

#[test]
fn transcripts_hold_whole_and_all_at_once() {
    let world = TranscriptNodes::start();
    let mut work = Vec::new();
    for transcript in transcripts().iter().filter(|transcript| !transcript.has("fresh")) {
        let (bound, port) = world.bind_ports(transcript);
        work.push((bound.clone(), port, WriteSplit::Whole));
        if !transcript.has("uncut") {
            work.push((bound, port, WriteSplit::Together));
        }
    }
    replay_all(&work);
    world.alone.assert_healthy();
}

#[test]
#[ignore = "cuts every transcript at every byte: .ci/run ignored"]
fn transcripts_hold_however_their_bytes_are_cut() {
    let world = TranscriptNodes::start();
    let mut work = Vec::new();
    for transcript in transcripts().iter().filter(|transcript| !transcript.has("uncut") && !transcript.has("fresh")) {
        let (bound, port) = world.bind_ports(transcript);
        let cuts = (1..bound.sent_bytes()).map(WriteSplit::At);
        work.extend(cuts.chain([WriteSplit::EachByte]).map(|split| (bound.clone(), port, split)));
    }
    assert!(work.len() > 1000, "only {} ways to cut", work.len());
    replay_all(&work);
    world.alone.assert_healthy();
}

#[test]
fn transcripts_that_change_a_node_hold_on_one_of_their_own() {
    let mut failures = Vec::new();
    for transcript in transcripts().iter().filter(|transcript| transcript.has("fresh")) {
        let cuts: &[WriteSplit] =
            if transcript.has("uncut") { &[WriteSplit::Whole] } else { &[WriteSplit::Whole, WriteSplit::EachByte] };
        for split in cuts {
            let (peer, node) = if transcript.has("peer") { pair() } else { (None, alone()) };
            let peer_port = peer.as_ref().map_or_else(free_port, |peer| peer.port);
            let ports = TranscriptPorts { node: node.port, peer: peer_port, unused: free_port() };
            failures.extend(transcript.with_ports(ports).replay(node.port, *split).err());
            node.assert_healthy();
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
#[ignore = "pauses before each line for longer than a worker's timeout: .ci/run ignored"]
fn the_transcripts_of_the_first_page_hold_at_typing_speed() {
    let typed = WriteSplit::Typed(Duration::from_secs(12));
    thread::scope(|scope| {
        for transcript in parse_all(&page(PAGES[0])) {
            scope.spawn(move || {
                let (peer, node) = if transcript.has("peer") { pair() } else { (None, alone()) };
                let peer_port = peer.as_ref().map_or_else(free_port, |peer| peer.port);
                let ports = TranscriptPorts { node: node.port, peer: peer_port, unused: free_port() };
                transcript.with_ports(ports).replay(node.port, typed).unwrap();
            });
        }
    });
}
