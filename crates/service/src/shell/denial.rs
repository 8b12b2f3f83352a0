//! Judges what the guard of a confined command has recorded.
//!
//! The job fails if the command was denied the owner's data, or if a signal made a file operation fail. Any other
//! [`Doubt`] is a warning, and a guest's result asks its master for a rerun. A guest that also prints a refusal fails,
//! which makes even an older master rerun it.

use memchr::memmem;
use mutirao_process::confine::{Cell, Doubt};
use mutirao_wire::Stream;

/// This many bytes of any kind fit into a result.
const MAX_HELD: usize = 4000;

/// How many doubts a message names.
const MAX_NAMED: usize = 3;

/// How the C library, Go, Node.js and Java word a refusal. A guest gets the messages of the system in English.
const REFUSED: [&str; 3] = ["ermission denied", "AccessDeniedException", "Read-only file system"];

/// A server of the owner seems to be down on a private loopback.
const NO_SERVER: &str = "onnection refused";

/// No phrase is longer.
const OVERLAP: usize = 32;

/// Searches a stream that comes in pieces. The default one searches for nothing.
#[derive(Default)]
pub(super) struct Search {
    phrases: Vec<&'static str>,
    end: Vec<u8>,
    pub(super) has_found: bool,
}

impl Search {
    /// For standard error. The words matter only if the job can run unconfined instead.
    pub(super) fn in_errors(cell: Option<&Cell>) -> Search {
        let Some(cell) = cell.filter(|cell| cell.may_run_unconfined) else { return Search::default() };
        let phrases = REFUSED.into_iter().chain(cell.has_own_loopback().then_some(NO_SERVER)).collect();
        Search { phrases, ..Search::default() }
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        if !self.has_found && !self.phrases.is_empty() {
            self.end.extend_from_slice(bytes);
            self.has_found = self.phrases.iter().any(|phrase| memmem::find(&self.end, phrase.as_bytes()).is_some());
            self.end.drain(..self.end.len().saturating_sub(OVERLAP));
        }
    }
}

/// Keeps what a guest in doubt prints out of the live output, where a rerun could not take it back. If its result
/// stands, clients take the rest from there. The default one holds nothing.
#[derive(Default)]
pub(super) struct HeldOutput {
    cell: Option<Cell>,
    /// Whether it is in doubt, once that is final.
    pub(super) verdict: Option<bool>,
    pieces: Vec<(Stream, Vec<u8>)>,
    bytes: usize,
}

impl HeldOutput {
    pub(super) fn new(cell: &Cell, is_in_doubt: bool) -> HeldOutput {
        HeldOutput { cell: Some(cell.clone()), verdict: is_in_doubt.then_some(true), ..HeldOutput::default() }
    }

    /// Holds these bytes, or passes them to `print` after all earlier ones.
    pub(super) fn pass(&mut self, stream: Stream, bytes: &[u8], mut print: impl FnMut(Stream, &[u8])) {
        // The guard deletes its record when the command ends, which can be before the last output is read.
        let is_open = |cell: &Cell| !cell.doubts().is_empty() || !cell.home.exists();
        let holds = self.cell.as_ref().is_some_and(|cell| self.verdict.unwrap_or_else(|| is_open(cell)));
        if !holds || self.bytes + bytes.len() > MAX_HELD {
            self.pieces.drain(..).for_each(|(stream, bytes)| print(stream, &bytes));
            self.bytes = 0;
        }
        if holds && bytes.len() <= MAX_HELD {
            self.pieces.push((stream, bytes.to_vec()));
            self.bytes += bytes.len();
        } else {
            print(stream, bytes);
        }
    }
}

/// Why a result may be wrong. `None` without doubts.
pub(super) fn describe(doubts: &[Doubt]) -> Option<String> {
    let is_confirmed =
        |doubt: &Doubt| matches!(doubt, Doubt::Signal(name) if doubts.contains(&Doubt::Interrupted(name.clone())));
    let named =
        Vec::from_iter(doubts.iter().filter(|doubt| !is_confirmed(doubt)).take(MAX_NAMED).map(Doubt::to_string));
    (!named.is_empty()).then(|| format!("the sandbox {}, so the result may be wrong", named.join(" and ")))
}

/// Why a job fails whatever its exit code. `is_strict`: any doubt is enough.
pub(super) fn explain(path: Option<&str>, doubts: &[Doubt], is_strict: bool) -> Option<String> {
    if let Some(path) = path {
        return Some(format!(
            "the command was denied {}, so its result may be wrong",
            mutirao_wire::abridge(path, 200)
        ));
    }
    if let Some(failed) = doubts.iter().find(|doubt| matches!(doubt, Doubt::Interrupted(_))) {
        return Some(format!("the sandbox {failed}; install its handler with SA_RESTART, or run the job unconfined"));
    }
    if is_strict { describe(doubts) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_found_across_pieces_and_before_much_other_text() {
        let text = format!("{0}cat: x: Permission denied\n{0}", "progress\n".repeat(5000));
        for (may_run_unconfined, piece) in [(true, 7), (true, 8192), (false, 7)] {
            let mut search = Search::in_errors(Some(&Cell { may_run_unconfined, ..Cell::default() }));
            text.as_bytes().chunks(piece).for_each(|bytes| search.push(bytes));
            assert_eq!(search.has_found, may_run_unconfined);
        }
    }

    #[test]
    fn output_in_doubt_is_held_until_it_no_longer_fits_into_a_result() {
        let mut held = HeldOutput::new(&Cell::default(), true);
        let mut printed = Vec::new();
        for (piece, expected) in [(10, 0), (MAX_HELD, 10), (MAX_HELD + 1, 2 * MAX_HELD + 11)] {
            held.pass(Stream::Out, &vec![0; piece], |_, bytes| printed.extend_from_slice(bytes));
            assert_eq!(printed.len(), expected);
        }
    }
}
