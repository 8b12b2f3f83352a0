//! A node's console output. A dedicated thread writes to standard output and standard error, so that a suspended
//! terminal or a full pipe never blocks the event loop.

use std::env;
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use mutirao_dashboard::EventFormatter;
use mutirao_group::GroupStanding;
use mutirao_runtime::Watcher;
use mutirao_state_machine::{FarmView, Identity};
use mutirao_wire::log_text::LOAN_MESSAGE;
use mutirao_wire::text::one_line;
use mutirao_wire::{Address, Event, EventKind, HistoryEntry, Iso8601, LoadAnswer, NodeEntry, Status};

use super::detail::TableDetail;
use super::options::{LogLevelArg, OutputArg};
use super::repeats::without_numbers;
use super::screen::{ConsoleItem, ConsoleMode, ConsoleScreen};
use super::view::{self, ConsoleView, LastSeenTimes, NodeCondition};
use crate::cli::output::table::{Viewport, terminal_size};

/// Capacity of the queue for the console thread. It holds a burst of a thousand peers that time out at once.
const QUEUE_CAPACITY: usize = 4096;

/// How long to wait for the remaining lines to be written at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(300);

/// The maximum number of peers for which a terminal shows the `registry: {...}` line. With more, the line would show
/// too little to be useful.
const MAX_PEERS_IN_A_LINE: usize = 8;

/// The node's short id, added to log lines once it is known. A process only runs one node.
static SHORT_ID: OnceLock<String> = OnceLock::new();

/// Sends items to the console thread. Used by the logger and by the console's `Watcher` implementation.
#[derive(Clone)]
struct ConsoleSender {
    items: Sender<Option<ConsoleItem>>,
    dropped: Arc<AtomicU64>,
}

impl ConsoleSender {
    fn try_send(&self, item: ConsoleItem) {
        if self.items.try_send(Some(item)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The console of a running node.
pub(crate) struct Console {
    sender: ConsoleSender,
    mode: ConsoleMode,
    is_worker: bool,
    /// Whether the peer registry is shown.
    shows_registry: bool,
    /// Whether the registry is only shown when a peer or its status changes, so that it does not fill a log file.
    only_changes: bool,
    /// Whether a short line is printed above the live table whenever a peer or its status changes.
    adds_line: bool,
    detail: TableDetail,
    /// The peers and their statuses as last shown, for detecting changes.
    shown: Option<Vec<(String, Status)>>,
    last_seen: LastSeenTimes,
    /// The workers of a master, to be shown with its registry.
    farm: Option<FarmView>,
    /// Whether events about Raft leaders, terms and members are shown. They are irrelevant until somebody asks who
    /// leads, or a feature that needs consensus is used.
    shows_group: bool,
    /// Whether a lost majority is shown. Only such a feature makes that relevant.
    shows_quorum: bool,
    /// The latest leader or quorum event that was hidden. It is shown once its kind is.
    deferred_event: Option<(Event, Option<HistoryEntry>)>,
    /// The formatter that describes events in short sentences, and the node address to use in the commands that it
    /// suggests. `None` if events are logged in full.
    formatter: Option<(EventFormatter, Address)>,
    /// Whether the node serves other machines without authentication.
    pub(crate) is_open: bool,
    /// The last logged reason for not borrowing, with its numbers masked so that repeats can be detected.
    no_borrow_reason: Option<String>,
    condition: NodeCondition,
    ended: Receiver<()>,
}

impl Console {
    /// Spawns the console thread and redirects the log to it. `address` is the node's listening address. If standard
    /// output is not a terminal, a worker prints its peer registry only if `--output` asks for it.
    pub(crate) fn start(output: OutputArg, level: LogLevelArg, is_worker: bool, address: &str) -> io::Result<Console> {
        let mode = choose_mode(output, io::stdout().is_terminal(), io::stderr().is_terminal(), supports_ansi());
        let live = matches!(mode, ConsoleMode::Table { live: true, .. });
        let colour = live && mutirao_cli_support::use_colour();
        let viewport = move || {
            let (width, height) = if live { terminal_size() } else { (u16::MAX, u16::MAX) };
            Viewport { width, height, colour }
        };
        let screen = ConsoleScreen::new(mode, address.to_owned(), io::stdout(), io::stderr(), viewport);
        // At log level `debug`, repeated messages are shown, too.
        let screen = if level < LogLevelArg::Debug { screen.without_repeats() } else { screen };
        let console = Console::with_screen(screen, mode, QUEUE_CAPACITY)?;
        let uses_short_messages = output == OutputArg::Auto
            && level == LogLevelArg::Info
            && matches!(mode, ConsoleMode::Table { shared: true, .. });
        let own_address = address.parse::<Address>().ok().filter(|_| uses_short_messages);
        let formatter = own_address.map(|at| (EventFormatter::default(), at.for_this_machine()));
        start_log(level, uses_short_messages, console.sender.clone());
        let shows_registry = match mode {
            ConsoleMode::None => false,
            ConsoleMode::Text => !is_worker || output == OutputArg::Text,
            ConsoleMode::Json | ConsoleMode::Table { .. } => true,
        };
        let shows_group = mode == ConsoleMode::Json || level >= LogLevelArg::Debug;
        let only_changes = output == OutputArg::Auto && is_stdout_logged();
        let adapts = live && output == OutputArg::Auto;
        let detail = if adapts { TableDetail::Heartbeats } else { TableDetail::Fixed };
        Ok(Console {
            is_worker,
            shows_registry,
            only_changes,
            adds_line: adapts && !is_worker,
            detail,
            shows_group,
            shows_quorum: shows_group,
            formatter,
            ..console
        })
    }

    fn with_screen<O, E>(screen: ConsoleScreen<O, E>, mode: ConsoleMode, waiting: usize) -> io::Result<Console>
    where
        O: Write + Send + 'static,
        E: Write + Send + 'static,
    {
        let (items, shown) = bounded(waiting);
        let (end, ended) = bounded(0);
        let dropped = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&dropped);
        thread::Builder::new().name("console".to_owned()).spawn(move || {
            run_console(screen, &shown, &counter);
            // Wakes the thread that waits in `finish`.
            drop(end);
        })?;
        let sender = ConsoleSender { items, dropped };
        let last_seen = LastSeenTimes::default();
        Ok(Console {
            sender,
            mode,
            is_worker: false,
            shows_registry: true,
            only_changes: false,
            adds_line: false,
            detail: TableDetail::Fixed,
            shown: None,
            last_seen,
            farm: None,
            shows_group: false,
            shows_quorum: false,
            deferred_event: None,
            formatter: None,
            is_open: false,
            no_borrow_reason: None,
            condition: NodeCondition::default(),
            ended,
        })
    }

    /// Prints the listening address, and adds the node's id to all later log lines.
    pub(crate) fn announce(&self, identity: &Identity, address: &str) {
        let short = identity.server_id.short();
        // Setting the id only fails in tests that run several nodes in one process, where the first id is kept.
        let _ = SHORT_ID.set(short.to_owned());
        let line = match self.mode {
            ConsoleMode::None => return log::info!("listening on {address}"),
            ConsoleMode::Json => format!("{}\n", view::listening_json(identity, address, view::unix_now())),
            ConsoleMode::Text | ConsoleMode::Table { .. } => format!("[{short}] Listening on {address}\n"),
        };
        self.sender.try_send(ConsoleItem::Out(line));
    }

    /// Whether a peer or its status has changed since the last call.
    fn peers_changed(&mut self, nodes: &[NodeEntry]) -> bool {
        let peers = Some(nodes.iter().map(|node| (node.key.clone(), node.status)).collect());
        std::mem::replace(&mut self.shown, peers) != self.shown
    }

    /// Returns whether this event is about the consensus group, and so should be hidden for now. The latest leader or
    /// quorum event that still applies is kept in `deferred_event`.
    fn defer_group_event(&mut self, event: &Event, entry: &Option<HistoryEntry>) -> bool {
        match event.kind {
            // Don't keep an event that names no leader. A new member gets one before it knows the other members.
            EventKind::Leader if event.server_id.is_none() => {}
            EventKind::Leader | EventKind::QuorumLost => self.deferred_event = Some((event.clone(), entry.clone())),
            EventKind::GroupLeft | EventKind::MemberAdmitted => self.deferred_event = None,
            EventKind::QuorumBack | EventKind::GroupJoined | EventKind::MemberRemoved => {}
            _ => return false,
        }
        true
    }

    fn show_event(&mut self, event: &Event, entry: Option<HistoryEntry>) {
        self.condition.on_event(event);
        if self.condition.missing_voters.is_none() {
            self.deferred_event.take_if(|(deferred, _)| deferred.kind == EventKind::QuorumLost);
        }
        if self.mode == ConsoleMode::Json {
            return self.sender.try_send(ConsoleItem::Out(format!("{}\n", view::event_json(event, view::unix_now()))));
        }
        let is_idle = self.detail == TableDetail::Heartbeats;
        // Hide noise on an idle node: its CPU load has no effect, and a new peer is announced again once it answers.
        let is_noise = is_idle && matches!(event.kind, EventKind::Hot | EventKind::Cool | EventKind::PeerLearnt);
        // `GroupsMeet` is already logged as a warning, so it would appear twice.
        if matches!(event.kind, EventKind::JobEnded | EventKind::GroupsMeet) || is_noise {
            return log::debug!("{}", view::event_text(event));
        }
        let is_about_quorum = matches!(event.kind, EventKind::QuorumLost | EventKind::QuorumBack);
        let is_shown = if is_about_quorum { self.shows_quorum } else { self.shows_group };
        if !is_shown && self.defer_group_event(event, &entry) {
            return;
        }
        if event.kind.is_change() {
            // After a state change, show suppressed log messages about the event's subject again. When a worker joins,
            // leaves or loses its master, do so for all messages, since most of them are about reaching the master.
            let moves = matches!(event.kind, EventKind::WorkerJoined | EventKind::WorkerLost | EventKind::WorkerLeft);
            let about = if self.is_worker && moves { String::new() } else { view::subject(event) };
            self.sender.try_send(ConsoleItem::Changed(about));
        }
        // Losing the quorum is a warning, because the operator has to intervene.
        let level = if event.kind == EventKind::QuorumLost { log::Level::Warn } else { log::Level::Info };
        if let Some(((story, address), entry)) = self.formatter.as_mut().zip(entry) {
            let lines = if self.is_worker {
                Vec::from_iter(EventFormatter::worker_line(&entry))
            } else {
                story.master_lines(&entry, address)
            };
            return lines
                .iter()
                .for_each(|line| self.sender.try_send(ConsoleItem::UnfilteredLog(log_line(level, one_line(line)))));
        }
        // On an idle node, omit which protocol discovered the peer.
        if is_idle && event.kind == EventKind::PeerAlive && event.facts.is_from_gossip {
            return log::info!("{}", view::event_text(&Event { detail: String::new(), ..event.clone() }));
        }
        log::log!(level, "{}", view::event_text(event));
    }

    /// Writes the remaining items, for at most 0.3 s, and ends the thread.
    pub(crate) fn finish(self) {
        if self.sender.items.send_timeout(None, FLUSH_TIMEOUT).is_ok() {
            // A timeout means that nobody is reading the output, so give up.
            let _: Result<(), RecvTimeoutError> = self.ended.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

impl Watcher for Console {
    fn registry(&mut self, identity: &Identity, load: &LoadAnswer, group: Option<GroupStanding>, nodes: &[NodeEntry]) {
        if !self.shows_registry || (self.only_changes && !self.peers_changed(nodes)) {
            return;
        }
        let unix = view::unix_now();
        let mut view = ConsoleView {
            identity: identity.clone(),
            load: load.clone(),
            group: group.filter(|_| self.shows_group),
            farm: self.farm.take(),
            nodes: nodes.to_vec(),
            seen: self.last_seen.update(nodes, unix),
            taken_at: Instant::now(),
            unix,
            detail: self.detail,
            is_open: self.is_open,
            condition: self.condition.clone(),
        };
        if !self.shows_quorum {
            view.condition.missing_voters = None;
        }
        self.detail = self.detail.updated(&view);
        view.detail = self.detail;
        let has_line = self.adds_line && nodes.len() <= MAX_PEERS_IN_A_LINE && self.peers_changed(nodes);
        let line = has_line.then(|| view::short_line(&view));
        self.sender.try_send(ConsoleItem::Registry(Box::new(view)));
        // Send the line after the new table, so that the old table is never redrawn below it.
        if let Some(line) = line {
            self.sender.try_send(ConsoleItem::Row(line));
        }
    }

    fn farm(&mut self, farm: FarmView) {
        self.farm = Some(farm);
    }

    fn duplicate_ids(&mut self, addresses: Vec<Address>) {
        self.condition.duplicate_ids = addresses;
    }

    fn unassisted_reason(&mut self, why: Option<String>) {
        let before = std::mem::replace(&mut self.no_borrow_reason, why.as_deref().map(without_numbers));
        if let Some(why) = why
            && before != self.no_borrow_reason
            && !self.formatter.as_ref().is_some_and(|(story, _)| story.has_reported_refusal())
        {
            log::info!("jobs are waiting, but nothing is borrowed: {why}");
        }
    }

    fn is_live(&self) -> bool {
        matches!(self.mode, ConsoleMode::Table { live: true, .. })
    }

    fn agreement_is_used(&mut self) {
        self.shows_group = true;
        self.shows_quorum = true;
        if let Some((event, entry)) = self.deferred_event.take() {
            self.show_event(&event, entry);
        }
    }

    fn leader_is_of_interest(&mut self) {
        self.shows_group = true;
        if let Some((event, entry)) = self.deferred_event.take_if(|(event, _)| event.kind == EventKind::Leader) {
            self.show_event(&event, entry);
        }
    }

    fn named_event(&mut self, event: &Event, entry: HistoryEntry) {
        self.show_event(event, Some(entry));
    }

    fn event(&mut self, event: &Event) {
        self.show_event(event, None);
    }
}

fn run_console<O: Write, E: Write>(
    mut screen: ConsoleScreen<O, E>,
    items: &Receiver<Option<ConsoleItem>>,
    dropped: &AtomicU64,
) {
    loop {
        let received = match screen.refresh_timeout() {
            Some(timeout) => items.recv_timeout(timeout),
            None => items.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        match received {
            Ok(Some(item)) => screen.show(item),
            Err(RecvTimeoutError::Timeout) => screen.show(ConsoleItem::Refresh),
            Ok(None) | Err(RecvTimeoutError::Disconnected) => return,
        }
        let count = dropped.swap(0, Ordering::Relaxed);
        if count > 0 {
            screen.report_dropped(count);
        }
    }
}

fn choose_mode(output: OutputArg, out_is_terminal: bool, err_is_terminal: bool, ansi: bool) -> ConsoleMode {
    let live = out_is_terminal && ansi;
    match output {
        OutputArg::Json => ConsoleMode::Json,
        OutputArg::None => ConsoleMode::None,
        OutputArg::Text => ConsoleMode::Text,
        OutputArg::Auto if !live => ConsoleMode::Text,
        OutputArg::Auto | OutputArg::Table => ConsoleMode::Table { live, shared: live && err_is_terminal },
    }
}

/// Whether standard output is a file, or the journal of systemd.
#[cfg(unix)]
fn is_stdout_logged() -> bool {
    use std::os::unix::fs::MetadataExt;

    let Ok(out) = std::fs::metadata("/dev/stdout") else { return false };
    out.is_file() || env::var("JOURNAL_STREAM") == Ok(format!("{}:{}", out.dev(), out.ino()))
}

#[cfg(not(unix))]
fn is_stdout_logged() -> bool {
    false
}

/// Whether the terminal supports the escape sequences of the live table.
fn supports_ansi() -> bool {
    // The legacy Windows console has no ANSI support and sets none of these variables. Newer terminals set at least
    // one.
    let known = if cfg!(windows) { ["WT_SESSION", "TERM"].as_slice() } else { &["TERM"] };
    known.iter().filter_map(env::var_os).any(|value| !value.is_empty() && value != "dumb")
}

/// Sends the log to the console. Libraries log only warnings, unless the level is `trace`.
fn start_log(level: LogLevelArg, hides_protocol: bool, sender: ConsoleSender) {
    let filter = level_filter(level);
    let libraries = if level == LogLevelArg::Trace { filter } else { filter.min(log::LevelFilter::Warn) };
    // This fails only if a logger is already installed, for example by a test.
    let _: Result<(), log::SetLoggerError> = env_logger::Builder::new()
        .filter_level(libraries)
        .filter_module(env!("CARGO_PKG_NAME"), filter)
        .target(env_logger::Target::Pipe(Box::new(sender)))
        .write_style(env_logger::WriteStyle::Never)
        .format(move |line, record| {
            if hides_protocol && record.args().to_string().starts_with(LOAN_MESSAGE) {
                return Ok(());
            }
            line.write_all(log_line(record.level(), record.args()).as_bytes())
        })
        .try_init();
}

/// Formats a log line, including its newline.
fn log_line(level: log::Level, text: impl std::fmt::Display) -> String {
    let time = Iso8601(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
    match SHORT_ID.get() {
        Some(id) => format!("{time:.3} {level:<5} [{id}] {text}\n"),
        None => format!("{time:.3} {level:<5} {text}\n"),
    }
}

/// The target of the logger. Each write is a complete record.
impl Write for ConsoleSender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !bytes.is_empty() {
            self.try_send(ConsoleItem::Log(bytes.to_vec()));
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn level_filter(level: LogLevelArg) -> log::LevelFilter {
    use log::LevelFilter;
    match level {
        LogLevelArg::Off => LevelFilter::Off,
        LogLevelArg::Error => LevelFilter::Error,
        LogLevelArg::Warn => LevelFilter::Warn,
        LogLevelArg::Info => LevelFilter::Info,
        LogLevelArg::Debug => LevelFilter::Debug,
        LogLevelArg::Trace => LevelFilter::Trace,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Condvar, Mutex};

    use mutirao_wire::ServerId;

    use super::*;
    use crate::cli::node::view::tests::{entry, view};

    /// A stream that blocks until it is opened.
    #[derive(Clone, Default)]
    struct BlockedStream(Arc<BlockedStreamState>);

    #[derive(Default)]
    struct BlockedStreamState {
        /// Whether the stream is open, and what was written.
        state: Mutex<(bool, Vec<u8>)>,
        opened: Condvar,
    }

    impl BlockedStream {
        fn open(&self) {
            self.0.state.lock().unwrap().0 = true;
            self.0.opened.notify_all();
        }
        fn text(&self) -> String {
            String::from_utf8(self.0.state.lock().unwrap().1.clone()).unwrap()
        }
    }

    impl Write for BlockedStream {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let mut state = self.0.opened.wait_while(self.0.state.lock().unwrap(), |state| !state.0).unwrap();
            state.1.extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn console(stream: &BlockedStream, waiting: usize) -> Console {
        let viewport = || Viewport { width: 80, height: 24, colour: false };
        let screen = ConsoleScreen::new(ConsoleMode::Text, String::new(), stream.clone(), stream.clone(), viewport);
        Console::with_screen(screen, ConsoleMode::Text, waiting).unwrap()
    }

    #[test]
    fn a_blocked_stream_delays_neither_the_node_nor_its_shutdown() {
        let stream = BlockedStream::default();
        let mut stuck = console(&stream, 4);
        let view = view(vec![]);
        // Offers far more items than fit. If a call blocked, this test would not end.
        for _ in 0..1000 {
            stuck.registry(&view.identity, &view.load, view.group, &view.nodes);
        }
        stuck.finish();
        stream.open();
    }

    #[test]
    fn dropped_lines_are_counted() {
        let stream = BlockedStream::default();
        let mut slow = console(&stream, 4);
        let view = view(vec![]);
        for _ in 0..1000 {
            slow.registry(&view.identity, &view.load, view.group, &view.nodes);
        }
        stream.open();
        slow.finish();
        let text = stream.text();
        let shown = text.matches("registry").count();
        let left_out: usize =
            text.lines().filter_map(|line| line.split_once(" lines were left out")?.0.parse::<usize>().ok()).sum();
        assert!(shown >= 4 && left_out > 900, "{text}");
        assert_eq!(shown + left_out, 1000, "{text}");
    }

    #[test]
    fn each_registry_change_prints_one_row_above_the_live_table() {
        let stream = BlockedStream::default();
        stream.open();
        let viewport = || Viewport { width: 80, height: 24, colour: false };
        let mode = ConsoleMode::Table { live: true, shared: true };
        let screen = ConsoleScreen::new(mode, String::new(), stream.clone(), stream.clone(), viewport);
        let mut console = Console { adds_line: true, ..Console::with_screen(screen, mode, 64).unwrap() };
        for status in [Status::Alive, Status::Alive, Status::Left, Status::Left] {
            let view = view(vec![entry("S1", "a:1", status)]);
            console.registry(&view.identity, &view.load, view.group, &view.nodes);
        }
        let many = view(vec![entry("lab:9102", "lab:9102", Status::Unknown); 8]);
        console.registry(&many.identity, &many.load, many.group, &many.nodes);
        console.sender.items.send(None).unwrap();
        assert!(console.ended.recv().is_err());
        let text = stream.text();
        let lines: Vec<&str> = text.lines().filter_map(|line| line.find("[ab12cd34] ").map(|at| &line[at..])).collect();
        let [alive, left, cut] = lines[..] else { panic!("{text}") };
        assert_eq!(alive, r#"[ab12cd34] registry: {"beta":"ALIVE"}"#);
        assert_eq!(left, r#"[ab12cd34] registry: {"beta":"LEFT"}"#);
        assert_eq!(cut.chars().count(), 80, "{cut}");
    }

    #[test]
    fn the_node_prints_its_listening_line_in_the_seed_format() {
        let stream = BlockedStream::default();
        stream.open();
        let console = console(&stream, 4);
        let server_id = ServerId::new("ab12cd34-0000-4000-8000-000000000001").unwrap();
        console.announce(&Identity { server_id, name: "a".to_owned() }, "127.0.0.1:9101");
        console.finish();
        assert_eq!(stream.text(), "[ab12cd34] Listening on 127.0.0.1:9101\n");
    }

    #[test]
    fn the_mode_follows_the_terminal_unless_it_is_chosen() {
        assert_eq!(choose_mode(OutputArg::Auto, true, true, true), ConsoleMode::Table { live: true, shared: true });
        assert_eq!(choose_mode(OutputArg::Auto, false, true, true), ConsoleMode::Text);
        assert_eq!(choose_mode(OutputArg::Auto, true, true, false), ConsoleMode::Text);
        assert_eq!(choose_mode(OutputArg::Table, false, true, true), ConsoleMode::Table { live: false, shared: false });
        assert_eq!(choose_mode(OutputArg::Json, true, true, true), ConsoleMode::Json);
        assert_eq!(choose_mode(OutputArg::None, true, true, true), ConsoleMode::None);
    }
}
