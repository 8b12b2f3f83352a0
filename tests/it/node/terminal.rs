//! Tests a node's live peer table in a real pseudo-terminal.

use std::net::TcpListener;
use std::process::Command;

use rustix::process::Signal;

use crate::support::NodeProcess;
use crate::support::ports::free_port;
use crate::support::process::command;
use crate::support::screen::EmulatedScreen;
use crate::support::terminal::Terminal;
use crate::support::{wait_for, wait_until};

const HEIGHT: u16 = 24;
const FAST: [&str; 2] = ["--interval", "0.2"];

/// A node that shows the live table, and its peer.
struct LiveTableNode {
    terminal: Terminal,
    peer: NodeProcess,
}

impl LiveTableNode {
    /// Starts the node and its peer, and waits until the table shows the peer as ALIVE.
    fn start(width: u16, more: impl FnOnce(&mut Command)) -> LiveTableNode {
        let peer = NodeProcess::start(&FAST);
        let port = free_port().to_string();
        let address = peer.address();
        let args = [&FAST[..], &["--port", &port, "--peer", &address, "--ephemeral"]].concat();
        let mut command = command(args);
        command.env("TERM", "xterm").env_remove("NO_COLOR").env_remove("NODE_LOG_LEVEL");
        more(&mut command);
        let shown = LiveTableNode { terminal: Terminal::start(&command, width, HEIGHT), peer };
        shown.wait_status("ALIVE");
        shown
    }

    /// Waits until the table shows the peer with `status`, and returns the screen.
    fn wait_status(&self, status: &str) -> EmulatedScreen {
        wait_for(&format!("the table to show {status}"), || {
            let screen = self.terminal.screen();
            let rows = screen.rows();
            let table = ScreenTable::find(&rows)?;
            (table.peers.len() == 1 && table.cell(0, "STATUS") == status).then_some(screen)
        })
    }

    /// Waits until the table has been redrawn `count` more times.
    fn wait_drawings(&self, count: usize) -> EmulatedScreen {
        let wanted = self.terminal.screen().moves_up + count;
        wait_until("the table to be drawn again", || self.terminal.screen().moves_up >= wanted);
        self.terminal.screen()
    }
}

/// The peer table at the bottom of the screen.
struct ScreenTable<'a> {
    /// The index of the header row.
    at: usize,
    titles: &'a str,
    /// The rows below the titles, one per peer.
    peers: Vec<&'a str>,
}

impl<'a> ScreenTable<'a> {
    /// Finds the last table on the screen.
    fn find(rows: &'a [String]) -> Option<ScreenTable<'a>> {
        let at = rows.iter().rposition(|row| row.contains("NAME/ID"))?;
        let peers = rows[at + 1..].iter().map(String::as_str).take_while(|row| !row.is_empty()).collect();
        Some(ScreenTable { at, titles: &rows[at], peers })
    }

    /// The first word in a peer's row under the column header `title`.
    fn cell(&self, peer: usize, title: &str) -> &'a str {
        let start = self.titles.find(title).unwrap_or_else(|| panic!("no title {title} in `{}`", self.titles));
        let mut letters = self.peers[peer].char_indices().skip(self.titles[..start].chars().count());
        let from = letters.next().map_or("", |(from, _)| &self.peers[peer][from..]);
        from.split(' ').next().unwrap_or_default()
    }
}

/// The number of tables on the screen. A redraw at the wrong position leaves a second one.
fn tables(screen: &EmulatedScreen) -> usize {
    screen.rows().iter().filter(|row| row.contains("NAME/ID")).count()
}

#[test]
fn the_table_is_aligned_and_redrawn_in_place_with_the_log_above() {
    let shown = LiveTableNode::start(120, |_| {});
    let screen = shown.wait_drawings(10);
    let rows = screen.rows();
    let table = ScreenTable::find(&rows).expect("it was drawn");
    assert_eq!(table.cell(0, "ADDRESS"), shown.peer.address(), "{rows:#?}");
    assert_eq!(table.cell(0, "NAME/ID"), &shown.peer.server_id()[..8], "{rows:#?}");
    assert_eq!(tables(&screen), 1, "{rows:#?}");
    let event = format!(" {} is alive", &shown.peer.server_id()[..8]);
    let log = rows.iter().position(|row| row.contains(&event)).expect("the event is in the log");
    assert!(log < table.at, "the log stands above the table: {rows:#?}");
    assert!(screen.styles > 0, "a status has a colour");
    assert_eq!(screen.lost, "");
}

#[test]
fn a_killed_peer_is_timeout_in_the_table_and_in_the_detailed_log_above() {
    let mut shown = LiveTableNode::start(120, |command| {
        command.args(["--timeout", "2", "--output", "table"]);
    });
    shown.peer.process.kill();
    shown.wait_status("TIMEOUT");
    let event = format!(" TIMEOUT {}", shown.peer.address());
    wait_until("the event in the log, above the one table", || {
        let screen = shown.terminal.screen();
        let rows = screen.rows();
        let log = rows.iter().position(|row| row.contains(&event));
        let table = ScreenTable::find(&rows);
        log.zip(table).is_some_and(|(log, table)| log < table.at) && tables(&screen) == 1
    });
}

#[test]
fn nothing_is_wider_than_a_narrow_terminal() {
    let shown = LiveTableNode::start(40, |_| {});
    let screen = shown.wait_drawings(10);
    let rows = screen.rows();
    assert_eq!(screen.lost, "", "lines of the table are cut to the width: {rows:#?}");
    assert_eq!(tables(&screen), 1, "{rows:#?}");
    let table = ScreenTable::find(&rows).expect("it was drawn");
    assert_eq!(table.cell(0, "STATUS"), "ALIVE", "{rows:#?}");
}

#[test]
fn no_color_means_no_colour() {
    let shown = LiveTableNode::start(80, |command| {
        command.env("NO_COLOR", "1");
    });
    let screen = shown.wait_drawings(5);
    assert_eq!(screen.styles, 0);
}

#[test]
fn ctrl_c_leaves_the_cursor_on_a_fresh_line_and_ends_with_zero() {
    let mut shown = LiveTableNode::start(100, |_| {});
    shown.terminal.press(b"\x03");
    let status = shown.terminal.wait();
    assert_eq!(status.code(), Some(0));
    let screen = shown.terminal.screen();
    let rows = screen.rows();
    let (row, column) = screen.cursor();
    assert_eq!((row, column), (rows.len() - 1, 0), "{rows:#?}");
    assert_eq!(rows[row], "", "the line of the cursor is fresh: {rows:#?}");
    assert!(screen.wraps, "the terminal wraps again");
    assert_eq!(tables(&screen), 1, "{rows:#?}");
    assert!(rows.iter().any(|row| row.contains("has stopped")), "{rows:#?}");
}

#[test]
fn the_first_table_and_a_goodbye_do_not_wait_for_the_interval_and_need_no_further_words() {
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    let slow = ["--interval", "600", "--timeout", "1800"];
    let mut command = command([&slow[..], &["--port", "0", "--peer", &address, "--ephemeral"]].concat());
    let terminal = Terminal::start(command.env("TERM", "xterm").env_remove("NODE_LOG_LEVEL"), 250, HEIGHT);
    let shows = |text: &str| wait_until(text, || terminal.screen().rows().iter().any(|row| row.contains(text)));
    shows(&format!("{address}: has never answered"));
    shows("] registry: {");
    shows("dashboard: http://127.0.0.1:");
    let own = terminal.screen().rows().iter().find_map(|row| Some(row.split_once("Listening on ")?.1.to_owned()));
    let peer = NodeProcess::start_on(port, &["--ephemeral", "--peer", &own.expect("it has said where it listens")]);
    let shown = LiveTableNode { terminal, peer };
    shown.wait_status("ALIVE");
    shown.peer.process.signal(Signal::INT);
    shown.wait_status("LEFT");
    let text = wait_for("the line of the registry", || {
        Some(shown.terminal.screen().rows().join("\n")).filter(|text| text.contains(r#"":"LEFT"}"#))
    });
    for word in
        ["SCORE", "LEARNT", "HOT", "leads", "workers", "gossip", "at term", "QUORUM", "GROUP_", "MEMBER_", "no group"]
    {
        assert!(!text.contains(word), "{word}: {text}");
    }
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn ctrl_c_ends_the_starter_programs_without_a_traceback() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    silent.set_nonblocking(true).unwrap();
    let address = silent.local_addr().unwrap().to_string();
    for (name, argument) in [("master.py", "0"), ("client.py", &address), ("worker.py", &address)] {
        let mut python = Command::new("python3");
        python.arg(format!("{}/examples/classroom/{name}", env!("CARGO_MANIFEST_DIR"))).arg(argument);
        let mut terminal = Terminal::start(&python, 120, HEIGHT);
        let _call = wait_for("the program to run", || match name {
            "master.py" => terminal.screen().rows().concat().contains("listening").then_some(None),
            _ => silent.accept().ok().map(Some),
        });
        terminal.press(b"\x03");
        terminal.wait();
        let text = terminal.screen().rows().concat();
        assert!(!text.contains("KeyboardInterrupt"), "{name}: {text}");
    }
}
