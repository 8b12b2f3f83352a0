//! Writes a node's log lines and live table to standard output and standard error. It runs on the console thread.

use std::io::Write;
use std::time::{Duration, Instant};

use super::repeats::RepeatFilter;
use super::view::{self, ConsoleView};
use crate::cli::output::table::{self, Viewport};

/// The format in which the peer registry is written to standard output, chosen at startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConsoleMode {
    /// Only the log is written.
    None,
    /// One line of text per registry snapshot.
    Text,
    /// JSON lines.
    Json,
    /// A table. With `live`, it is redrawn in place on a terminal and log lines scroll above it.
    Table {
        /// Whether standard output is a terminal that supports redrawing.
        live: bool,
        /// Whether standard error goes to the same terminal, so that log lines would interrupt the table.
        shared: bool,
    },
}

/// A message for the console thread.
#[derive(Debug)]
pub(crate) enum ConsoleItem {
    /// A complete line for standard output, with its newline.
    Out(String),
    /// A line for standard output, without its newline, that is cut to one row of the terminal.
    Row(String),
    /// A complete line for standard error.
    Log(Vec<u8>),
    /// A complete line for standard error that is shown even if it repeats an earlier one.
    UnfilteredLog(String),
    /// The state of this node id or address has changed, which resets its repeat suppression. See
    /// [`RepeatFilter::on_state_change`].
    Changed(String),
    /// A new snapshot of the peer registry.
    Registry(Box<ConsoleView>),
    /// A timer tick, which updates the ages in the live table.
    Refresh,
}

/// Standard output and standard error, with the state of the live table.
///
/// After a write error, such as a closed pipe or a full disk, the stream is abandoned and the node keeps running.
pub(crate) struct ConsoleScreen<O, E> {
    mode: ConsoleMode,
    /// Address of this node, for the header of the table.
    address: String,
    out: Option<O>,
    err: Option<E>,
    /// Returns the current size of the terminal, which may change at any time.
    viewport: Box<dyn Fn() -> Viewport + Send>,
    latest: Option<ConsoleView>,
    /// Number of table lines above the cursor.
    drawn: usize,
    /// Limits repeated log messages to one a minute; `None` shows all.
    repeats: Option<RepeatFilter>,
}

impl<O: Write, E: Write> ConsoleScreen<O, E> {
    pub(crate) fn new(
        mode: ConsoleMode,
        address: String,
        out: O,
        err: E,
        viewport: impl Fn() -> Viewport + Send + 'static,
    ) -> ConsoleScreen<O, E> {
        let out = Some(out);
        let err = Some(err);
        let viewport = Box::new(viewport);
        ConsoleScreen { mode, address, out, err, viewport, latest: None, drawn: 0, repeats: None }
    }

    /// Limits repeated log messages to one a minute.
    pub(crate) fn without_repeats(self) -> ConsoleScreen<O, E> {
        ConsoleScreen { repeats: Some(RepeatFilter::default()), ..self }
    }

    pub(crate) fn show(&mut self, item: ConsoleItem) {
        match item {
            ConsoleItem::Out(line) => self.write_above_table(|screen| put(&mut screen.out, line.as_bytes())),
            ConsoleItem::Row(line) => self.show(ConsoleItem::Out(table::fit(&line, (self.viewport)().width) + "\n")),
            ConsoleItem::Log(line) => {
                let now = Instant::now();
                self.log_suppressed(now);
                if self.repeats.as_mut().is_none_or(|repeats| repeats.should_show(&line, now)) {
                    self.log_in_order(&line);
                }
            }
            ConsoleItem::UnfilteredLog(line) => self.log_in_order(line.as_bytes()),
            ConsoleItem::Changed(about) => {
                let suppressed = self.repeats.as_mut().map(|repeats| repeats.on_state_change(&about));
                suppressed.iter().flatten().for_each(|line| self.log(line));
            }
            ConsoleItem::Registry(view) => match self.mode {
                ConsoleMode::None => {}
                ConsoleMode::Text => put(&mut self.out, format!("{}\n", view::text_line(&view)).as_bytes()),
                ConsoleMode::Json => put(&mut self.out, format!("{}\n", view::json_line(&view)).as_bytes()),
                ConsoleMode::Table { live: false, .. } => {
                    let lines = table::live(&view, &self.address, Viewport { height: u16::MAX, ..(self.viewport)() });
                    put(&mut self.out, format!("{}\n\n", lines.join("\n")).as_bytes());
                }
                ConsoleMode::Table { live: true, .. } => {
                    self.latest = Some(*view);
                    self.redraw();
                }
            },
            ConsoleItem::Refresh => {
                self.log_suppressed(Instant::now());
                self.redraw();
            }
        }
    }

    fn log(&mut self, line: &[u8]) {
        if let ConsoleMode::Table { shared: true, .. } = self.mode {
            let short = shorten_log_line(line);
            self.write_above_table(|screen| put(&mut screen.err, short.as_deref().map_or(line, str::as_bytes)));
        } else {
            put(&mut self.err, line);
        }
    }

    /// Logs a line, after flushing the summaries of any earlier suppressed lines.
    fn log_in_order(&mut self, line: &[u8]) {
        let suppressed = self.repeats.as_mut().map(RepeatFilter::summaries);
        suppressed.iter().flatten().for_each(|line| self.log(line));
        self.log(line);
    }

    /// Summarises suppressed messages whose suppression period has expired.
    fn log_suppressed(&mut self, now: Instant) {
        let suppressed = self.repeats.as_mut().map(|repeats| repeats.due(now));
        suppressed.iter().flatten().for_each(|line| self.log(line));
    }

    /// Reports items that were dropped because the streams are read too slowly.
    pub(crate) fn report_dropped(&mut self, count: u64) {
        let line = format!("{count} lines were left out: standard output or standard error is read too slowly\n");
        self.log(line.as_bytes());
    }

    /// How long to wait for the next item before [`ConsoleItem::Refresh`] is due; `None` waits indefinitely.
    pub(crate) fn refresh_timeout(&self) -> Option<Duration> {
        let summary_deadline = self.repeats.as_ref().and_then(RepeatFilter::deadline);
        let summary_deadline = summary_deadline.map(|due| due.saturating_duration_since(Instant::now()));
        (self.drawn > 0).then_some(REFRESH_INTERVAL).into_iter().chain(summary_deadline).min()
    }

    /// Erases the live table, calls `write`, and redraws the table below the new output.
    fn write_above_table(&mut self, write: impl FnOnce(&mut Self)) {
        let up = std::mem::take(&mut self.drawn);
        if up == 0 {
            return write(self);
        }
        put(&mut self.out, format!("\x1b[{up}A\r\x1b[J").as_bytes());
        write(self);
        self.redraw();
    }

    fn redraw(&mut self) {
        let Some(view) = &self.latest else { return };
        let lines = table::live(view, &self.address, (self.viewport)());
        // A single write avoids showing a partial table. Line wrapping is turned off so that the number of lines stays
        // correct for the next redraw, even if the terminal has just become narrower.
        let up = if self.drawn > 0 { format!("\x1b[{}A\r", self.drawn) } else { String::new() };
        self.drawn = lines.len();
        let text = format!("{up}\x1b[?7l\x1b[J{}\n\x1b[?7h", lines.join("\n"));
        put(&mut self.out, text.as_bytes());
    }
}

/// Writes to a stream, and drops the stream if that fails.
fn put(stream: &mut Option<impl Write>, bytes: &[u8]) {
    stream.take_if(|stream| stream.write_all(bytes).and_then(|()| stream.flush()).is_err());
}

/// Shortens a log line for a terminal: `23:55:09 WARN text` instead of
/// `2026-11-21T23:55:09.839Z WARN  [93d0b36c] text`. `INFO` is omitted, too.
fn shorten_log_line(line: &[u8]) -> Option<String> {
    let (stamp, rest) = std::str::from_utf8(line).ok()?.split_once("Z ")?;
    let time = stamp.get(11..19)?;
    let (level, text) = rest.split_once(' ')?;
    let text = text.trim_start();
    let text = text.strip_prefix('[').and_then(|text| text.split_once("] ")).map_or(text, |(_, text)| text);
    Some(if level == "INFO" { format!("{time} {text}") } else { format!("{time} {level} {text}") })
}

/// Time between updates of an idle live table.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::io;

    use mutirao_wire::Status;

    use super::*;
    use crate::cli::node::view::tests::{entry, view};

    const VIEWPORT: Viewport = Viewport { width: 80, height: 24, colour: false };

    fn shown(mode: ConsoleMode, items: Vec<ConsoleItem>) -> (String, String) {
        let mut out = Vec::new();
        let mut err = Vec::new();
        let mut screen = ConsoleScreen::new(mode, "127.0.0.1:9101".to_owned(), &mut out, &mut err, || VIEWPORT);
        for item in items {
            screen.show(item);
        }
        drop(screen);
        (String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap())
    }

    fn registry() -> ConsoleItem {
        ConsoleItem::Registry(Box::new(view(vec![entry("S1", "127.0.0.1:9102", Status::Alive)])))
    }

    #[test]
    fn text_and_json_are_one_line_each() {
        for (mode, start) in
            [(ConsoleMode::Text, "[ab12cd34] registry: {"), (ConsoleMode::Json, "{\"event\":\"registry\"")]
        {
            let (out, err) = shown(mode, vec![registry(), ConsoleItem::Refresh, registry()]);
            assert_eq!(out.lines().count(), 2);
            assert!(out.lines().all(|line| line.starts_with(start)), "{out}");
            assert_eq!(err, "");
        }
    }

    #[test]
    fn a_live_table_is_redrawn_in_place_and_logs_scroll_above_it() {
        let mode = ConsoleMode::Table { live: true, shared: true };
        let (out, err) = shown(mode, vec![registry(), registry(), ConsoleItem::Log(b"a line\n".to_vec())]);
        // Six lines are on the screen: two header lines, the titles, one peer, and two about workers. The cursor moves
        // up before the second drawing and before the log line.
        assert_eq!(out.matches("\x1b[6A\r").count(), 2, "{out:?}");
        assert_eq!(out.matches("NAME/ID").count(), 3, "{out:?}");
        assert_eq!(err, "a line\n");
    }

    #[test]
    fn log_lines_above_a_table_omit_the_date_and_node_id() {
        let log = |mode, line: &str| shown(mode, vec![ConsoleItem::Log(line.as_bytes().to_vec())]).1;
        let table = ConsoleMode::Table { live: true, shared: true };
        let line = "2026-11-21T23:55:09.839Z INFO  [93d0b36c] HOT: [x] y\n";
        assert_eq!(log(table, line), "23:55:09 HOT: [x] y\n");
        assert_eq!(log(table, "2026-11-21T23:55:09.839Z WARN  state: new\n"), "23:55:09 WARN state: new\n");
        assert_eq!(log(ConsoleMode::Text, line), line);
    }

    #[test]
    fn a_message_that_repeats_is_shown_once_until_the_state_changes() {
        let mut out = Vec::new();
        let mut err = Vec::new();
        let mut screen =
            ConsoleScreen::new(ConsoleMode::None, String::new(), &mut out, &mut err, || VIEWPORT).without_repeats();
        let line = || ConsoleItem::Log(b"2026-11-21T23:55:09.839Z INFO  [93d0b36c] nobody answered m2\n".to_vec());
        assert_eq!(screen.refresh_timeout(), None);
        (0..4).for_each(|_| screen.show(line()));
        assert!(
            screen.refresh_timeout().is_some_and(|timeout| timeout > Duration::from_secs(50)),
            "the count is told later"
        );
        screen.show(ConsoleItem::Changed("m2".to_owned()));
        screen.show(line());
        screen.show(registry());
        drop(screen);
        let err = String::from_utf8(err).unwrap();
        assert_eq!(
            (err.lines().count(), err.matches("m2; 2 similar messages were suppressed\n").count()),
            (3, 1),
            "{err}"
        );
        assert!(out.is_empty(), "nothing but the log is written");
    }

    #[test]
    fn logs_that_go_elsewhere_leave_the_table_alone() {
        let mode = ConsoleMode::Table { live: true, shared: false };
        let (out, _) = shown(mode, vec![registry(), ConsoleItem::Log(b"a line\n".to_vec())]);
        assert_eq!(out.matches("NAME/ID").count(), 1, "{out:?}");
    }

    #[test]
    fn a_table_in_a_pipe_has_no_control_characters() {
        let mode = ConsoleMode::Table { live: false, shared: false };
        let (out, _) = shown(mode, vec![registry(), ConsoleItem::Refresh]);
        assert!(!out.contains('\x1b') && out.ends_with("\n\n"), "{out:?}");
    }

    #[test]
    fn a_closed_pipe_is_written_to_once() {
        struct Closed(usize);
        impl Write for &mut Closed {
            fn write(&mut self, _: &[u8]) -> io::Result<usize> {
                self.0 += 1;
                Err(io::ErrorKind::BrokenPipe.into())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let mut closed = Closed(0);
        let mut err = Vec::new();
        let mut screen = ConsoleScreen::new(ConsoleMode::Text, String::new(), &mut closed, &mut err, || VIEWPORT);
        screen.show(registry());
        screen.show(registry());
        screen.report_dropped(7);
        drop(screen);
        assert_eq!(closed.0, 1);
        assert!(String::from_utf8(err).unwrap().starts_with("7 lines were left out"));
    }

    #[test]
    fn suppressed_messages_come_in_their_order_before_a_new_one() {
        let mut err = Vec::new();
        let mut screen =
            ConsoleScreen::new(ConsoleMode::None, String::new(), io::sink(), &mut err, || VIEWPORT).without_repeats();
        let messages = ["request", "refusal", "request", "refusal", "request", "acceptance"];
        for text in messages {
            screen.show(ConsoleItem::Log(format!("2026-11-21T23:55:09.839Z {text} \n").into_bytes()));
        }
        drop(screen);
        let err = String::from_utf8(err).unwrap();
        let shown: Vec<_> = err.lines().filter_map(|line| line.split([' ', ';']).nth(1)).collect();
        assert_eq!(shown, ["request", "refusal", "refusal", "request", "acceptance"]);
    }
}
