//! The console: one thread owns standard output and standard error, so that a stopped terminal or an unread pipe never
//! blocks the event loop.

use std::env;
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use mutirao_dashboard::Story;
use mutirao_group::GroupStanding;
use mutirao_runtime::Watcher;
use mutirao_state_machine::{FarmView, Identity};
use mutirao_wire::sentences::shown;
use mutirao_wire::text::one_line;
use mutirao_wire::{Address, Event, EventKind, HistoryEntry, Iso8601, LoadAnswer, NodeEntry, Status};

use super::detail::Detail;
use super::options::{LogLevel, Output};
use super::repeats::without_numbers;
use super::screen::{Form, Item, Screen};
use super::view::{self, Sightings, Situation, View};
use crate::cli::output::table::{Room, terminal_size};

/// Capacity of the queue for the console thread. It holds a burst of a thousand peers that time out at once.
const WAITING: usize = 4096;

/// Time limit for writing the remaining lines at the end.
const FLUSH_WITHIN: Duration = Duration::from_millis(300);

/// The most peers for which a terminal shows the line `registry: {...}`. With more, it would tell too little.
const MAX_PEERS_IN_A_LINE: usize = 8;

/// Short id of the node for log lines, once it is known. A process runs one node.
static SHORT_ID: OnceLock<String> = OnceLock::new();

/// Sends items to the console thread. Used by the watcher and the logger.
#[derive(Clone)]
struct Feed {
    items: Sender<Option<Item>>,
    dropped: Arc<AtomicU64>,
}

impl Feed {
    fn offer(&self, item: Item) {
        if self.items.try_send(Some(item)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The console of a running node.
pub(crate) struct Console {
    feed: Feed,
    form: Form,
    /// Whether the node is a worker.
    worker: bool,
    /// Whether the registry is shown.
    registry: bool,
    /// Whether it is shown only when a peer or its status has changed, so that it does not fill a log file.
    only_changes: bool,
    /// Whether a short line of text stands above the live table after each such change.
    adds_line: bool,
    detail: Detail,
    /// The peers as they were last shown in one of these ways.
    shown: Option<Vec<(String, Status)>>,
    sightings: Sightings,
    /// The workers of a master, to be shown with its registry.
    farm: Option<FarmView>,
    /// Whether leaders, terms and majorities are shown. They are of no interest until somebody uses agreement.
    shows_group: bool,
    /// The latest event about the leader or the majority that was not shown.
    withheld: Option<(Event, Option<HistoryEntry>)>,
    /// Set if events are told in short sentences, with the address for the commands that these suggest.
    story: Option<(Story, Address)>,
    /// Whether the node serves other machines without authentication.
    pub(crate) is_open: bool,
    /// The last reason for which nothing is borrowed, without its numbers.
    no_help: Option<String>,
    situation: Situation,
    ended: Receiver<()>,
}

impl Console {
    /// Starts the thread and redirects the log to it. `address` is where the node listens. A `worker` writes its
    /// registry to a pipe only if the options ask for it.
    pub(crate) fn start(output: Output, level: LogLevel, worker: bool, address: &str) -> io::Result<Console> {
        let form = form(output, io::stdout().is_terminal(), io::stderr().is_terminal(), ansi_works());
        let live = matches!(form, Form::Table { live: true, .. });
        let colour = live && env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        let room = move || {
            let (width, height) = if live { terminal_size() } else { (u16::MAX, u16::MAX) };
            Room { width, height, colour }
        };
        let screen = Screen::new(form, address.to_owned(), io::stdout(), io::stderr(), room);
        // At log level `debug`, repeated messages are shown, too.
        let screen = if level < LogLevel::Debug { screen.without_repeats() } else { screen };
        let console = Console::over(screen, form, WAITING)?;
        let tells_story =
            output == Output::Auto && level == LogLevel::Info && matches!(form, Form::Table { shared: true, .. });
        let story = if tells_story {
            address.parse().ok().map(|at: Address| (Story::default(), at.for_this_machine()))
        } else {
            None
        };
        start_log(level, tells_story, console.feed.clone());
        let registry = match form {
            Form::None => false,
            Form::Text => !worker || output == Output::Text,
            Form::Json | Form::Table { .. } => true,
        };
        let shows_group = form == Form::Json || level >= LogLevel::Debug;
        let only_changes = output == Output::Auto && is_logged();
        let adapts = live && output == Output::Auto;
        let detail = if adapts { Detail::Heartbeats } else { Detail::Fixed };
        Ok(Console {
            worker,
            registry,
            only_changes,
            adds_line: adapts && !worker,
            detail,
            shows_group,
            story,
            ..console
        })
    }

    fn over<O, E>(screen: Screen<O, E>, form: Form, waiting: usize) -> io::Result<Console>
    where
        O: Write + Send + 'static,
        E: Write + Send + 'static,
    {
        let (items, shown) = bounded(waiting);
        let (end, ended) = bounded(0);
        let dropped = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&dropped);
        thread::Builder::new().name("console".to_owned()).spawn(move || {
            show_until_end(screen, &shown, &counter);
            // Wakes the thread that waits in `finish`.
            drop(end);
        })?;
        let feed = Feed { items, dropped };
        let sightings = Sightings::default();
        Ok(Console {
            feed,
            form,
            worker: false,
            registry: true,
            only_changes: false,
            adds_line: false,
            detail: Detail::Fixed,
            shown: None,
            sightings,
            farm: None,
            shows_group: false,
            withheld: None,
            story: None,
            is_open: false,
            no_help: None,
            situation: Situation::default(),
            ended,
        })
    }

    /// Prints that the node listens, and adds its id to all further log lines.
    pub(crate) fn announce(&self, identity: &Identity, address: &str) {
        let short = identity.server_id.short();
        // Only tests run a second node in one process. It keeps the id of the first.
        let _ = SHORT_ID.set(short.to_owned());
        let line = match self.form {
            Form::None => return log::info!("listening on {address}"),
            Form::Json => format!("{}\n", view::listening_json(identity, address, view::unix_now())),
            Form::Text | Form::Table { .. } => format!("[{short}] Listening on {address}\n"),
        };
        self.feed.offer(Item::Out(line));
    }

    /// Whether a peer or its status has changed since the last call.
    fn have_changed(&mut self, nodes: &[NodeEntry]) -> bool {
        let peers = Some(nodes.iter().map(|node| (node.key.clone(), node.status)).collect());
        std::mem::replace(&mut self.shown, peers) != self.shown
    }

    /// Whether an event about the group is of no interest yet. Keeps one that still tells how the group stands.
    fn withhold(&mut self, event: &Event, entry: &Option<HistoryEntry>) -> bool {
        match event.kind {
            // A new member hears of its leader before it knows any name.
            EventKind::Leader if event.server_id.is_none() => {}
            EventKind::Leader | EventKind::QuorumLost => self.withheld = Some((event.clone(), entry.clone())),
            EventKind::QuorumBack => {
                self.withheld = self.withheld.take().filter(|(it, _)| it.kind == EventKind::Leader)
            }
            EventKind::GroupLeft | EventKind::MemberAdmitted => self.withheld = None,
            EventKind::GroupJoined | EventKind::MemberRemoved => {}
            _ => return false,
        }
        true
    }

    fn show_event(&mut self, event: &Event, entry: Option<HistoryEntry>) {
        self.situation.note(event);
        if self.form == Form::Json {
            return self.feed.offer(Item::Out(format!("{}\n", view::event_json(event, view::unix_now()))));
        }
        let is_idle = self.detail == Detail::Heartbeats;
        // Without work the load has no consequences, and a new peer is announced again when it answers.
        let is_noise = is_idle && matches!(event.kind, EventKind::Hot | EventKind::Cool | EventKind::PeerLearnt);
        // `GroupsMeet` is already logged as a warning, so it would appear twice.
        if matches!(event.kind, EventKind::JobEnded | EventKind::GroupsMeet) || is_noise {
            return log::debug!("{}", view::event_text(event));
        }
        if !self.shows_group && self.withhold(event, &entry) {
            return;
        }
        if event.kind.is_change() {
            // Most log messages of a worker are about reaching its master. After such a change, repeated messages are
            // shown again.
            let moves = matches!(event.kind, EventKind::WorkerJoined | EventKind::WorkerLost | EventKind::WorkerLeft);
            let about = if self.worker && moves { String::new() } else { view::subject(event) };
            self.feed.offer(Item::Changed(about));
        }
        // Without a majority the operator has to act.
        let level = if event.kind == EventKind::QuorumLost { log::Level::Warn } else { log::Level::Info };
        if let Some(((story, address), entry)) = self.story.as_mut().zip(entry) {
            let lines =
                if self.worker { Vec::from_iter(Story::of_worker(&entry)) } else { story.of_master(&entry, address) };
            return lines.iter().for_each(|line| self.feed.offer(Item::Story(log_line(level, one_line(line)))));
        }
        // Two nodes that greet each other need not explain through which protocol.
        if is_idle && event.kind == EventKind::PeerAlive && shown::is_from_gossip(event) {
            return log::info!("{}", view::event_text(&Event { detail: String::new(), ..event.clone() }));
        }
        log::log!(level, "{}", view::event_text(event));
    }

    /// Writes the remaining items, for at most 0.3 s, and ends the thread.
    pub(crate) fn finish(self) {
        if self.feed.items.send_timeout(None, FLUSH_WITHIN).is_ok() {
            // After a timeout the streams are not being read, so nothing more can be written.
            let _: Result<(), RecvTimeoutError> = self.ended.recv_timeout(FLUSH_WITHIN);
        }
    }
}

impl Watcher for Console {
    fn registry(&mut self, identity: &Identity, load: &LoadAnswer, group: Option<GroupStanding>, nodes: &[NodeEntry]) {
        if !self.registry || (self.only_changes && !self.have_changed(nodes)) {
            return;
        }
        let unix = view::unix_now();
        let mut view = View {
            identity: identity.clone(),
            load: load.clone(),
            group: group.filter(|_| self.shows_group),
            farm: self.farm.take(),
            nodes: nodes.to_vec(),
            seen: self.sightings.of(nodes, unix),
            taken: Instant::now(),
            unix,
            detail: self.detail,
            is_open: self.is_open,
            situation: self.situation.clone(),
        };
        self.detail = self.detail.grown(&view);
        view.detail = self.detail;
        let has_line = self.adds_line && nodes.len() <= MAX_PEERS_IN_A_LINE && self.have_changed(nodes);
        let line = has_line.then(|| view::short_line(&view));
        self.feed.offer(Item::Registry(Box::new(view)));
        // The line comes second, so that the previous table is never drawn below it.
        if let Some(line) = line {
            self.feed.offer(Item::Row(line));
        }
    }

    fn farm(&mut self, farm: FarmView) {
        self.farm = Some(farm);
    }

    fn doubles(&mut self, addresses: Vec<Address>) {
        self.situation.doubles = addresses;
    }

    fn no_help(&mut self, why: Option<String>) {
        let before = std::mem::replace(&mut self.no_help, why.as_deref().map(without_numbers));
        if let Some(why) = why
            && before != self.no_help
            && !self.story.as_ref().is_some_and(|(story, _)| story.has_told_refusal())
        {
            log::info!("jobs wait, and nothing is borrowed: {why}");
        }
    }

    fn is_live(&self) -> bool {
        matches!(self.form, Form::Table { live: true, .. })
    }

    fn agreement_is_used(&mut self) {
        self.shows_group = true;
        if let Some((event, entry)) = self.withheld.take() {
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

fn show_until_end<O: Write, E: Write>(mut screen: Screen<O, E>, items: &Receiver<Option<Item>>, dropped: &AtomicU64) {
    loop {
        let received = match screen.patience() {
            Some(patience) => items.recv_timeout(patience),
            None => items.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        match received {
            Ok(Some(item)) => screen.show(item),
            Err(RecvTimeoutError::Timeout) => screen.show(Item::Refresh),
            Ok(None) | Err(RecvTimeoutError::Disconnected) => return,
        }
        let count = dropped.swap(0, Ordering::Relaxed);
        if count > 0 {
            screen.dropped(count);
        }
    }
}

fn form(output: Output, out_is_terminal: bool, err_is_terminal: bool, ansi: bool) -> Form {
    let live = out_is_terminal && ansi;
    match output {
        Output::Json => Form::Json,
        Output::None => Form::None,
        Output::Text => Form::Text,
        Output::Auto if !live => Form::Text,
        Output::Auto | Output::Table => Form::Table { live, shared: live && err_is_terminal },
    }
}

/// Whether standard output is a file, or the journal of systemd.
#[cfg(unix)]
fn is_logged() -> bool {
    use std::os::unix::fs::MetadataExt;

    let Ok(out) = std::fs::metadata("/dev/stdout") else { return false };
    out.is_file() || env::var("JOURNAL_STREAM") == Ok(format!("{}:{}", out.dev(), out.ino()))
}

#[cfg(not(unix))]
fn is_logged() -> bool {
    false
}

/// Whether the terminal supports the escape sequences of the live table.
fn ansi_works() -> bool {
    // The old Windows console does not support them and sets none of these variables. Newer terminals set one.
    let known = if cfg!(windows) { ["WT_SESSION", "TERM"].as_slice() } else { &["TERM"] };
    known.iter().filter_map(env::var_os).any(|value| !value.is_empty() && value != "dumb")
}

/// Sends the log to the console. Libraries log only warnings, unless the level is `trace`.
fn start_log(level: LogLevel, hides_protocol: bool, feed: Feed) {
    let filter = filter_of(level);
    let libraries = if level == LogLevel::Trace { filter } else { filter.min(log::LevelFilter::Warn) };
    // This fails only if a logger is already installed, for example by a test.
    let _: Result<(), log::SetLoggerError> = env_logger::Builder::new()
        .filter_level(libraries)
        .filter_module(env!("CARGO_PKG_NAME"), filter)
        .target(env_logger::Target::Pipe(Box::new(feed)))
        .write_style(env_logger::WriteStyle::Never)
        .format(move |line, record| {
            if hides_protocol && shown::is_protocol_line(&record.args().to_string()) {
                return Ok(());
            }
            line.write_all(log_line(record.level(), record.args()).as_bytes())
        })
        .try_init();
}

/// A line of the log, with its newline.
fn log_line(level: log::Level, text: impl std::fmt::Display) -> String {
    let time = Iso8601(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
    match SHORT_ID.get() {
        Some(id) => format!("{time:.3} {level:<5} [{id}] {text}\n"),
        None => format!("{time:.3} {level:<5} {text}\n"),
    }
}

/// The target of the logger. Each write is a complete record.
impl Write for Feed {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !bytes.is_empty() {
            self.offer(Item::Log(bytes.to_vec()));
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The level as the logging library names it.
pub(crate) fn filter_of(level: LogLevel) -> log::LevelFilter {
    use log::LevelFilter;
    match level {
        LogLevel::Off => LevelFilter::Off,
        LogLevel::Error => LevelFilter::Error,
        LogLevel::Warn => LevelFilter::Warn,
        LogLevel::Info => LevelFilter::Info,
        LogLevel::Debug => LevelFilter::Debug,
        LogLevel::Trace => LevelFilter::Trace,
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
    struct Gate(Arc<Inner>);

    #[derive(Default)]
    struct Inner {
        /// Whether the stream is open, and what was written.
        state: Mutex<(bool, Vec<u8>)>,
        opened: Condvar,
    }

    impl Gate {
        fn open(&self) {
            self.0.state.lock().unwrap().0 = true;
            self.0.opened.notify_all();
        }
        fn text(&self) -> String {
            String::from_utf8(self.0.state.lock().unwrap().1.clone()).unwrap()
        }
    }

    impl Write for Gate {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let mut state = self.0.opened.wait_while(self.0.state.lock().unwrap(), |state| !state.0).unwrap();
            state.1.extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn console(gate: &Gate, waiting: usize) -> Console {
        let room = || Room { width: 80, height: 24, colour: false };
        let screen = Screen::new(Form::Text, String::new(), gate.clone(), gate.clone(), room);
        Console::over(screen, Form::Text, waiting).unwrap()
    }

    #[test]
    fn a_stream_that_nobody_reads_holds_up_neither_the_node_nor_its_end() {
        let gate = Gate::default();
        let mut stuck = console(&gate, 4);
        let view = view(vec![]);
        // Offers far more items than fit. If a call blocked, this test would not end.
        for _ in 0..1000 {
            stuck.registry(&view.identity, &view.load, view.group, &view.nodes);
        }
        stuck.finish();
        gate.open();
    }

    #[test]
    fn what_was_left_out_is_counted() {
        let gate = Gate::default();
        let mut slow = console(&gate, 4);
        let view = view(vec![]);
        for _ in 0..1000 {
            slow.registry(&view.identity, &view.load, view.group, &view.nodes);
        }
        gate.open();
        slow.finish();
        let text = gate.text();
        let shown = text.matches("registry").count();
        let left_out: usize =
            text.lines().filter_map(|line| line.split_once(" lines were left out")?.0.parse::<usize>().ok()).sum();
        assert!(shown >= 4 && left_out > 900, "{text}");
        assert_eq!(shown + left_out, 1000, "{text}");
    }

    #[test]
    fn above_a_live_table_the_line_of_the_registry_takes_one_row_for_each_change() {
        let gate = Gate::default();
        gate.open();
        let room = || Room { width: 80, height: 24, colour: false };
        let form = Form::Table { live: true, shared: true };
        let screen = Screen::new(form, String::new(), gate.clone(), gate.clone(), room);
        let mut console = Console { adds_line: true, ..Console::over(screen, form, 64).unwrap() };
        for status in [Status::Alive, Status::Alive, Status::Left, Status::Left] {
            let view = view(vec![entry("S1", "a:1", status)]);
            console.registry(&view.identity, &view.load, view.group, &view.nodes);
        }
        let many = view(vec![entry("lab:9102", "lab:9102", Status::Unknown); 8]);
        console.registry(&many.identity, &many.load, many.group, &many.nodes);
        console.feed.items.send(None).unwrap();
        assert!(console.ended.recv().is_err());
        let text = gate.text();
        let lines: Vec<&str> = text.lines().filter_map(|line| line.find("[ab12cd34] ").map(|at| &line[at..])).collect();
        let [alive, left, cut] = lines[..] else { panic!("{text}") };
        assert_eq!(alive, r#"[ab12cd34] registry: {"beta":"ALIVE"}"#);
        assert_eq!(left, r#"[ab12cd34] registry: {"beta":"LEFT"}"#);
        assert_eq!(cut.chars().count(), 80, "{cut}");
    }

    #[test]
    fn the_node_announces_itself_in_the_seeds_words() {
        let gate = Gate::default();
        gate.open();
        let console = console(&gate, 4);
        let server_id = ServerId::new("ab12cd34-0000-4000-8000-000000000001").unwrap();
        console.announce(&Identity { server_id, name: "a".to_owned() }, "127.0.0.1:9101");
        console.finish();
        assert_eq!(gate.text(), "[ab12cd34] Listening on 127.0.0.1:9101\n");
    }

    #[test]
    fn the_form_follows_the_terminal_unless_it_is_asked_for() {
        assert_eq!(form(Output::Auto, true, true, true), Form::Table { live: true, shared: true });
        assert_eq!(form(Output::Auto, false, true, true), Form::Text);
        assert_eq!(form(Output::Auto, true, true, false), Form::Text);
        assert_eq!(form(Output::Table, false, true, true), Form::Table { live: false, shared: false });
        assert_eq!(form(Output::Json, true, true, true), Form::Json);
        assert_eq!(form(Output::None, true, true, true), Form::None);
    }
}
