//! Prints the text of `node demo` within 80 columns. On a terminal, it leaves time to read each line before the next.
//!
//! Reading time passes while the demo waits for its nodes, so slow nodes do not add to it.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;

use crate::abridge::abridge;
use crate::printer::Printer;
use crate::relay::Line;
use crate::testbed::NAMES;

/// Width of the output, in characters.
pub(super) const WIDTH: usize = 80;

/// Reading time for a row.
const ROW: Duration = Duration::from_millis(240);

/// Further reading time at the end of a step.
const STEP: Duration = Duration::from_millis(1000);

/// Width of the column with sender and receiver, as in `demo -> m1`.
const ROUTE: usize = 10;

/// Why the demo ends early.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// The user has pressed Ctrl-C, or a signal has asked the demo to end.
    Interrupted,
    /// Standard output is closed.
    Closed,
    /// Something went wrong, in a sentence.
    Failed(String),
}

/// Standard output of the demo.
pub(super) struct Screen {
    printer: Printer,
    signals: Receiver<()>,
    /// When the next row may be printed. `None` in a pipe, which gets no pauses.
    due: Option<Instant>,
}

impl Screen {
    /// Uses standard output. A message in `signals` ends any pause with [`Stop::Interrupted`].
    pub(super) fn here(signals: Receiver<()>) -> Screen {
        Screen { printer: Printer::here(), signals, due: io::stdout().is_terminal().then(Instant::now) }
    }

    /// Prints the next line immediately, without the pause for reading.
    pub(super) fn skip_pause(&mut self) -> &mut Screen {
        self.due = self.due.map(|_| Instant::now());
        self
    }

    /// Ends a step: the next one follows after an empty line and a longer pause.
    pub(super) fn end_step(&mut self) -> Result<(), Stop> {
        self.due = self.due.map(|due| due + STEP);
        self.printer.line("").map_err(|_| Stop::Closed)
    }

    /// Prints bold text.
    pub(super) fn heading(&mut self, text: &str) -> Result<(), Stop> {
        self.print(&wrap(text, 0, &[" "]), Printer::bold)
    }

    /// Prints plain text.
    pub(super) fn say(&mut self, text: &str) -> Result<(), Stop> {
        self.print(&wrap(text, 0, &[" "]), Printer::line)
    }

    /// Prints rows as they are, all at once.
    pub(super) fn rows(&mut self, rows: &[String]) -> Result<(), Stop> {
        self.print(rows, Printer::line)
    }

    /// Prints rows in the colour with this number.
    pub(super) fn coloured(&mut self, colour: usize, rows: &[String]) -> Result<(), Stop> {
        self.print(rows, |printer, row| printer.coloured(colour, row))
    }

    /// Prints the members with these keys of a line of JSON, in the colour of its sender.
    pub(super) fn json(&mut self, line: &Line, keys: &[&str]) -> Result<(), Stop> {
        let route = format!("{} -> {}", line.from, line.to);
        let text = format!("  {route:<ROUTE$} {}", abridge(&line.text, keys));
        // Several objects in a list get a row each.
        let separators: &[&str] = if text.contains("},{") { &["},", "[", ",\"", ","] } else { &[",\"", ","] };
        let rows = wrap(&text, ROUTE + 4, separators);
        match NAMES.iter().position(|name| *name == line.from) {
            Some(colour) => self.coloured(colour, &rows),
            None => self.rows(&rows),
        }
    }

    fn print(&mut self, rows: &[String], print: impl Fn(&mut Printer, &str) -> io::Result<()>) -> Result<(), Stop> {
        if let Some(due) = self.due {
            if self.signals.recv_deadline(due).is_ok() {
                return Err(Stop::Interrupted);
            }
            self.due = Some(Instant::now() + rows.iter().map(|_| ROW).sum::<Duration>());
        }
        rows.iter().try_for_each(|row| print(&mut self.printer, row)).map_err(|_| Stop::Closed)
    }
}

/// Breaks a line into rows of at most [`WIDTH`] characters, and indents all but the first by `indent`, which must be
/// smaller. A row ends after the first of the `separators` that it contains, as late as possible, or else at the edge.
/// A quotation mark at the end of a separator begins the next row.
pub(super) fn wrap(text: &str, indent: usize, separators: &[&str]) -> Vec<String> {
    let mut rows = Vec::new();
    let mut rest = text.to_owned();
    while let Some((edge, _)) = rest.char_indices().nth(WIDTH) {
        let after = |separator: &&str| Some(rest[..edge].rfind(*separator)? + separator.trim_end_matches('"').len());
        let has_text = |end: &usize| rest[..*end].trim_end().chars().count() > indent;
        let end = separators.iter().filter_map(after).find(has_text).unwrap_or(edge);
        rows.push(rest[..end].trim_end().to_owned());
        rest = format!("{:indent$}{}", "", rest[end..].trim_start());
    }
    rows.push(rest);
    rows
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_row_ends_at_the_preferred_separator() {
        let [a, b] = ["a", "b"].map(|letter| letter.repeat(38));
        let text = format!("{a}; {b} c d");
        assert_eq!(wrap(&text, 2, &["; ", " "]), [format!("{a};"), format!("  {b} c d")]);
        assert_eq!(wrap(&text, 0, &[" "]), [format!("{a}; {b}"), "c d".to_owned()]);
        let json = format!(r#"{{"{a}":1,"{}":2,...}}"#, &b[..30]);
        assert_eq!(wrap(&json, 0, &[",\"", ","])[0], format!(r#"{{"{a}":1,"#));
        assert_eq!(wrap(&"ã".repeat(WIDTH), 0, &[" "]).len(), 1);
    }

    proptest! {
        #[test]
        fn rows_fit_and_lose_only_blanks(text in "([aã]{0,100}[ ,]{1,3}){0,9}", indent in 0..20_usize) {
            let rows = wrap(&text, indent, &[",", " "]);
            prop_assert!(rows.iter().all(|row| row.chars().count() <= WIDTH));
            prop_assert_eq!(rows.concat().replace(' ', ""), text.replace(' ', ""));
        }
    }
}
