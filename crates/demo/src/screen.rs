//! Prints the output of `mutirao demo`, wrapped to 80 columns. On a terminal, it pauses after each line to give the
//! user time to read.
//!
//! Time spent waiting for nodes counts towards these pauses, so slow nodes do not make them longer.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;

use crate::abridge::abridge;
use crate::capture::CapturedLine;
use crate::printer::Printer;
use crate::testbed::NAMES;

/// Width of the output, in characters.
pub(super) const WIDTH: usize = 80;

/// The reading pause per printed row.
const ROW_DELAY: Duration = Duration::from_millis(240);

/// The additional pause at the end of a step.
const STEP_DELAY: Duration = Duration::from_millis(1000);

/// Width of the column with sender and receiver, as in `demo -> m1`.
const ROUTE_WIDTH: usize = 10;

/// The reason why the demo was aborted.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DemoAbort {
    /// The user has pressed Ctrl-C, or a signal has asked the demo to end.
    Interrupted,
    /// Standard output is closed.
    Closed,
    /// The demo failed with this message.
    Failed(String),
}

/// Writes the demo's output at reading speed.
pub(super) struct PacedScreen {
    printer: Printer,
    signals: Receiver<()>,
    /// When the next row may be printed. `None` if the output is not a terminal, in which case there are no pauses.
    due: Option<Instant>,
}

impl PacedScreen {
    /// Uses standard output. A message in `signals` ends any pause with [`DemoAbort::Interrupted`].
    pub(super) fn stdout(signals: Receiver<()>) -> PacedScreen {
        PacedScreen { printer: Printer::stdout(), signals, due: io::stdout().is_terminal().then(Instant::now) }
    }

    /// Prints the next line immediately, without the pause for reading.
    pub(super) fn skip_pause(&mut self) -> &mut PacedScreen {
        self.due = self.due.map(|_| Instant::now());
        self
    }

    /// Ends a step: the next one follows after an empty line and a longer pause.
    pub(super) fn end_step(&mut self) -> Result<(), DemoAbort> {
        self.due = self.due.map(|due| due + STEP_DELAY);
        self.printer.line("").map_err(|_| DemoAbort::Closed)
    }

    pub(super) fn heading(&mut self, text: &str) -> Result<(), DemoAbort> {
        self.print(&wrap(text, 0, &[" "]), Printer::bold)
    }

    pub(super) fn paragraph(&mut self, text: &str) -> Result<(), DemoAbort> {
        self.print(&wrap(text, 0, &[" "]), Printer::line)
    }

    /// Prints rows without wrapping them or pausing between them.
    pub(super) fn rows(&mut self, rows: &[String]) -> Result<(), DemoAbort> {
        self.print(rows, Printer::line)
    }

    /// Prints rows in the colour with the index `colour`.
    pub(super) fn coloured(&mut self, colour: usize, rows: &[String]) -> Result<(), DemoAbort> {
        self.print(rows, |printer, row| printer.coloured(colour, row))
    }

    /// Prints a captured JSON line in its sender's colour, showing only the fields in `keys`.
    pub(super) fn json(&mut self, line: &CapturedLine, keys: &[&str]) -> Result<(), DemoAbort> {
        let route = format!("{} -> {}", line.from, line.to);
        let text = format!("  {route:<ROUTE_WIDTH$} {}", abridge(&line.text, keys));
        // Put each object of an array on its own row.
        let separators: &[&str] = if text.contains("},{") { &["},", "[", ",\"", ","] } else { &[",\"", ","] };
        let rows = wrap(&text, ROUTE_WIDTH + 4, separators);
        match NAMES.iter().position(|name| *name == line.from) {
            Some(colour) => self.coloured(colour, &rows),
            None => self.rows(&rows),
        }
    }

    fn print(
        &mut self,
        rows: &[String],
        print: impl Fn(&mut Printer, &str) -> io::Result<()>,
    ) -> Result<(), DemoAbort> {
        if let Some(due) = self.due {
            if self.signals.recv_deadline(due).is_ok() {
                return Err(DemoAbort::Interrupted);
            }
            self.due = Some(Instant::now() + rows.iter().map(|_| ROW_DELAY).sum::<Duration>());
        }
        rows.iter().try_for_each(|row| print(&mut self.printer, row)).map_err(|_| DemoAbort::Closed)
    }
}

/// Wraps a line into rows of at most [`WIDTH`] characters. Continuation rows are indented by `indent`, which must be
/// less than `WIDTH`.
///
/// Each row ends after the last separator that fits, trying `separators` in order, or at the margin if none does. If
/// the separator ends in a quotation mark, that mark starts the next row.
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
