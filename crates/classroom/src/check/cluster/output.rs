//! The latest output of one node, across its restarts. Its size is bounded, and what it returns is safe to print.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_wire::text::printable;

const KEPT_LINES: usize = 300;
/// A longer line continues on the next.
const LINE_BYTES: usize = 2000;
const EXCERPT_LINES: usize = 12;

#[derive(Clone, Default)]
pub(super) struct NodeOutput {
    /// Each line with the time at which it began. The last may still lack its newline, as a prompt does.
    lines: VecDeque<(Duration, String)>,
    command_line: String,
    /// The number of lines since the last start.
    recent: usize,
}

impl NodeOutput {
    pub(super) fn add_start(&mut self, command_line: &str, at: Duration) {
        self.command_line = format!("$ {command_line}\n");
        self.push(self.command_line.clone(), at);
        self.recent = 0;
    }

    pub(super) fn add(&mut self, text: &str, at: Duration) {
        for piece in text.split_inclusive('\n') {
            match self.lines.back_mut() {
                Some((_, last)) if !last.ends_with('\n') && last.len() < LINE_BYTES => last.push_str(piece),
                _ => self.push(piece.to_owned(), at),
            }
        }
    }

    fn push(&mut self, line: String, at: Duration) {
        if self.lines.len() == KEPT_LINES {
            self.lines.pop_front();
        }
        self.lines.push_back((at, line));
        self.recent += 1;
    }

    /// The command line, and the end of its output. Node.js and Java print their stack frames after the error, so only
    /// the first of these is kept.
    pub(super) fn excerpt(&self) -> Vec<String> {
        let recent = self.lines.iter().skip(self.lines.len().saturating_sub(self.recent));
        let mut lines = Vec::from_iter(recent.map(|(_, line)| line).filter(|line| !line.trim().is_empty()));
        lines.dedup_by(|next, previous| [next, previous].iter().all(|line| line.trim_start().starts_with("at ")));
        lines.splice(..lines.len().saturating_sub(EXCERPT_LINES), [&self.command_line]);
        lines.iter().map(|line| printable(line.trim_end())).collect()
    }

    pub(super) fn with_times(&self) -> String {
        let row =
            |(at, line): &(Duration, String)| format!("{:7.3}  {}\n", at.as_secs_f64(), printable(line.trim_end()));
        self.lines.iter().map(row).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_excerpt_has_the_last_command_its_error_and_an_unfinished_prompt() {
        let mut output = NodeOutput::default();
        output.add_start("first", Duration::ZERO);
        output.add(&"old\n".repeat(1000), Duration::ZERO);
        output.add_start("second", Duration::ZERO);
        for text in ["Syntax", "Error\n\n", &"  at frame\n".repeat(30), "Port: "] {
            output.add(text, Duration::ZERO);
        }
        assert_eq!(output.excerpt(), ["$ second", "SyntaxError", "  at frame", "Port:"]);
        assert_eq!(output.with_times().lines().count(), KEPT_LINES);
    }
}
