//! Writes to standard output and standard error, on the console thread.

use std::io::Write;
use std::time::{Duration, Instant};

use super::repeats::Repeats;
use super::view::{self, View};
use crate::cli::output::table::{self, Room};

/// Format of the registry on standard output, chosen at the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// Only the log is written.
    None,
    /// One line of text for each registry.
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

/// An item to show.
#[derive(Debug)]
pub(crate) enum Item {
    /// A complete line for standard output, with its newline.
    Out(String),
    /// A line for standard output, without its newline, that is cut to one row of the terminal.
    Row(String),
    /// A complete line for standard error.
    Log(Vec<u8>),
    /// The same, for a line that is shown even if it repeats an earlier one.
    Story(String),
    /// The state of a node has changed, as the next line tells; see [`Repeats::changed`].
    Changed(String),
    /// The registry.
    Registry(Box<View>),
    /// Time has passed; updates the ages in a live table.
    Refresh,
}

/// Standard output and standard error, with the state of the live table.
///
/// After a write error (a closed pipe, a full disk) a stream is no longer used, and the node continues.
pub(crate) struct Screen<O, E> {
    form: Form,
    /// Address of this node, for the header of the table.
    address: String,
    out: Option<O>,
    err: Option<E>,
    /// Returns the current size of the terminal, which may change at any time.
    room: Box<dyn Fn() -> Room + Send>,
    latest: Option<View>,
    /// Number of table lines above the cursor.
    drawn: usize,
    /// Limits repeated log messages to one a minute; `None` shows all.
    repeats: Option<Repeats>,
}

impl<O: Write, E: Write> Screen<O, E> {
    /// Creates a screen without a table.
    pub(crate) fn new(
        form: Form,
        address: String,
        out: O,
        err: E,
        room: impl Fn() -> Room + Send + 'static,
    ) -> Screen<O, E> {
        let out = Some(out);
        let err = Some(err);
        let room = Box::new(room);
        Screen { form, address, out, err, room, latest: None, drawn: 0, repeats: None }
    }

    /// Limits repeated log messages to one a minute.
    pub(crate) fn without_repeats(self) -> Screen<O, E> {
        Screen { repeats: Some(Repeats::default()), ..self }
    }

    /// Shows one item.
    pub(crate) fn show(&mut self, item: Item) {
        match item {
            Item::Out(line) => self.above(|screen| put(&mut screen.out, line.as_bytes())),
            Item::Row(line) => self.show(Item::Out(table::fit(&line, (self.room)().width) + "\n")),
            Item::Log(line) => {
                let now = Instant::now();
                self.log_left_out(now);
                if self.repeats.as_mut().is_none_or(|repeats| repeats.admits(&line, now)) {
                    self.log_in_order(&line);
                }
            }
            Item::Story(line) => self.log_in_order(line.as_bytes()),
            Item::Changed(about) => {
                let left_out = self.repeats.as_mut().map(|repeats| repeats.changed(&about));
                left_out.iter().flatten().for_each(|line| self.log(line));
            }
            Item::Registry(view) => match self.form {
                Form::None => {}
                Form::Text => put(&mut self.out, format!("{}\n", view::text_line(&view)).as_bytes()),
                Form::Json => put(&mut self.out, format!("{}\n", view::json_line(&view)).as_bytes()),
                Form::Table { live: false, .. } => {
                    let lines = table::live(&view, &self.address, Room { height: u16::MAX, ..(self.room)() });
                    put(&mut self.out, format!("{}\n\n", lines.join("\n")).as_bytes());
                }
                Form::Table { live: true, .. } => {
                    self.latest = Some(*view);
                    self.redraw();
                }
            },
            Item::Refresh => {
                self.log_left_out(Instant::now());
                self.redraw();
            }
        }
    }

    fn log(&mut self, line: &[u8]) {
        if let Form::Table { shared: true, .. } = self.form {
            let short = without_origin(line);
            self.above(|screen| put(&mut screen.err, short.as_deref().map_or(line, str::as_bytes)));
        } else {
            put(&mut self.err, line);
        }
    }

    /// Shows a line after the suppressed ones that came before it.
    fn log_in_order(&mut self, line: &[u8]) {
        let left_out = self.repeats.as_mut().map(Repeats::summaries);
        left_out.iter().flatten().for_each(|line| self.log(line));
        self.log(line);
    }

    /// Summarises suppressed messages whose minute is over.
    fn log_left_out(&mut self, now: Instant) {
        let left_out = self.repeats.as_mut().map(|repeats| repeats.due(now));
        left_out.iter().flatten().for_each(|line| self.log(line));
    }

    /// Reports items that were dropped because the streams are read too slowly.
    pub(crate) fn dropped(&mut self, count: u64) {
        let line = format!("{count} lines were left out: standard output or standard error is read too slowly\n");
        self.log(line.as_bytes());
    }

    /// How long to wait for the next item before [`Item::Refresh`] is due; `None` waits indefinitely.
    pub(crate) fn patience(&self) -> Option<Duration> {
        let left_out = self.repeats.as_ref().and_then(Repeats::deadline);
        let left_out = left_out.map(|due| due.saturating_duration_since(Instant::now()));
        (self.drawn > 0).then_some(REFRESH).into_iter().chain(left_out).min()
    }

    /// Writes at the position of the table and redraws the table below.
    fn above(&mut self, write: impl FnOnce(&mut Self)) {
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
        let lines = table::live(view, &self.address, (self.room)());
        // A single write avoids showing a partial table. Line wrapping is turned off so that the number of lines stays
        // correct for the next redraw, even if the terminal has just become narrower.
        let up = if self.drawn > 0 { format!("\x1b[{}A\r", self.drawn) } else { String::new() };
        self.drawn = lines.len();
        let text = format!("{up}\x1b[?7l\x1b[J{}\n\x1b[?7h", lines.join("\n"));
        put(&mut self.out, text.as_bytes());
    }
}

/// Writes to a stream, and gives it up if that fails.
fn put(stream: &mut Option<impl Write>, bytes: &[u8]) {
    stream.take_if(|stream| stream.write_all(bytes).and_then(|()| stream.flush()).is_err());
}

/// Shortens a log line for a terminal: `23:55:09 WARN text` instead of
/// `2026-11-21T23:55:09.839Z WARN  [93d0b36c] text`. `INFO` is omitted, too.
fn without_origin(line: &[u8]) -> Option<String> {
    let (stamp, rest) = std::str::from_utf8(line).ok()?.split_once("Z ")?;
    let time = stamp.get(11..19)?;
    let (level, text) = rest.split_once(' ')?;
    let text = text.trim_start();
    let text = text.strip_prefix('[').and_then(|text| text.split_once("] ")).map_or(text, |(_, text)| text);
    Some(if level == "INFO" { format!("{time} {text}") } else { format!("{time} {level} {text}") })
}

/// Time between updates of an idle live table.
pub(crate) const REFRESH: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::io;

    use mutirao_wire::Status;

    use super::*;
    use crate::cli::node::view::tests::{entry, view};

    const ROOM: Room = Room { width: 80, height: 24, colour: false };

    fn shown(form: Form, items: Vec<Item>) -> (String, String) {
        let mut out = Vec::new();
        let mut err = Vec::new();
        let mut screen = Screen::new(form, "127.0.0.1:9101".to_owned(), &mut out, &mut err, || ROOM);
        for item in items {
            screen.show(item);
        }
        drop(screen);
        (String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap())
    }

    fn registry() -> Item {
        Item::Registry(Box::new(view(vec![entry("S1", "127.0.0.1:9102", Status::Alive)])))
    }

    #[test]
    fn text_and_json_are_one_line_each() {
        for (form, start) in [(Form::Text, "[ab12cd34] registry: {"), (Form::Json, "{\"event\":\"registry\"")] {
            let (out, err) = shown(form, vec![registry(), Item::Refresh, registry()]);
            assert_eq!(out.lines().count(), 2);
            assert!(out.lines().all(|line| line.starts_with(start)), "{out}");
            assert_eq!(err, "");
        }
    }

    #[test]
    fn a_live_table_is_redrawn_in_place_and_logs_scroll_above_it() {
        let form = Form::Table { live: true, shared: true };
        let (out, err) = shown(form, vec![registry(), registry(), Item::Log(b"a line\n".to_vec())]);
        // Six lines are on the screen: two header lines, the titles, one peer, and two about workers. The cursor moves
        // up before the second drawing and before the log line.
        assert_eq!(out.matches("\x1b[6A\r").count(), 2, "{out:?}");
        assert_eq!(out.matches("NAME/ID").count(), 3, "{out:?}");
        assert_eq!(err, "a line\n");
    }

    #[test]
    fn above_a_table_the_log_leaves_out_what_is_the_same_in_each_line() {
        let log = |form, line: &str| shown(form, vec![Item::Log(line.as_bytes().to_vec())]).1;
        let table = Form::Table { live: true, shared: true };
        let line = "2026-11-21T23:55:09.839Z INFO  [93d0b36c] HOT: [x] y\n";
        assert_eq!(log(table, line), "23:55:09 HOT: [x] y\n");
        assert_eq!(log(table, "2026-11-21T23:55:09.839Z WARN  state: new\n"), "23:55:09 WARN state: new\n");
        assert_eq!(log(Form::Text, line), line);
    }

    #[test]
    fn a_message_that_repeats_is_shown_once_until_the_state_changes() {
        let mut out = Vec::new();
        let mut err = Vec::new();
        let mut screen = Screen::new(Form::None, String::new(), &mut out, &mut err, || ROOM).without_repeats();
        let line = || Item::Log(b"2026-11-21T23:55:09.839Z INFO  [93d0b36c] nobody answered m2\n".to_vec());
        assert_eq!(screen.patience(), None);
        (0..4).for_each(|_| screen.show(line()));
        assert!(
            screen.patience().is_some_and(|patience| patience > Duration::from_secs(50)),
            "the count is told later"
        );
        screen.show(Item::Changed("m2".to_owned()));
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
        let form = Form::Table { live: true, shared: false };
        let (out, _) = shown(form, vec![registry(), Item::Log(b"a line\n".to_vec())]);
        assert_eq!(out.matches("NAME/ID").count(), 1, "{out:?}");
    }

    #[test]
    fn a_table_in_a_pipe_has_no_control_characters() {
        let form = Form::Table { live: false, shared: false };
        let (out, _) = shown(form, vec![registry(), Item::Refresh]);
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
        let mut screen = Screen::new(Form::Text, String::new(), &mut closed, &mut err, || ROOM);
        screen.show(registry());
        screen.show(registry());
        screen.dropped(7);
        drop(screen);
        assert_eq!(closed.0, 1);
        assert!(String::from_utf8(err).unwrap().starts_with("7 lines were left out"));
    }

    #[test]
    fn suppressed_messages_come_in_their_order_before_a_new_one() {
        let mut err = Vec::new();
        let mut screen = Screen::new(Form::None, String::new(), io::sink(), &mut err, || ROOM).without_repeats();
        let told = ["request", "refusal", "request", "refusal", "request", "acceptance"];
        for text in told {
            screen.show(Item::Log(format!("2026-11-21T23:55:09.839Z {text} \n").into_bytes()));
        }
        drop(screen);
        let err = String::from_utf8(err).unwrap();
        let shown: Vec<_> = err.lines().filter_map(|line| line.split([' ', ';']).nth(1)).collect();
        assert_eq!(shown, ["request", "refusal", "refusal", "request", "acceptance"]);
    }
}
