//! Recognises in what a confined command says that it was refused something. Its guard notices only the data files that
//! it opens, and `mkdir DIR; ls DIR | wc -l` ends with 0 too.

use std::io::{self, Read};

use memchr::memmem;
use mutirao_process::confine::Cell;

/// How the C library, Go, Node.js and Java word a refusal. A guest gets the messages of the system in English.
const REFUSED: [&str; 3] = ["ermission denied", "AccessDeniedException", "Read-only file system"];

/// A server of the owner seems to be down on a private loopback.
const NO_SERVER: &str = "onnection refused";

/// A Python exception as text. Libraries such as scikit-learn return that beside a score of NaN.
const CAUGHT: &str = "PermissionError: [Errno 13] ";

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
    /// For standard error. The words may have another cause, so they count only if the job can run unconfined instead.
    pub(super) fn in_errors(cell: Option<&Cell>) -> Search {
        let Some(cell) = cell.filter(|cell| cell.may_run_unconfined) else { return Search::default() };
        let phrases = REFUSED.into_iter().chain(cell.has_own_loopback().then_some(NO_SERVER)).collect();
        Search { phrases, ..Search::default() }
    }

    /// For the answer of a resident process.
    pub(super) fn in_answer(cell: Option<&Cell>) -> Search {
        Search { phrases: Vec::from_iter(cell.and(Some(CAUGHT))), ..Search::default() }
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        if !self.has_found && !self.phrases.is_empty() {
            self.end.extend_from_slice(bytes);
            self.has_found = self.phrases.iter().any(|phrase| memmem::find(&self.end, phrase.as_bytes()).is_some());
            self.end.drain(..self.end.len().saturating_sub(OVERLAP));
        }
    }
}

/// A reader whose bytes are searched on their way.
pub(super) struct Searched<'s, R>(pub(super) R, pub(super) &'s mut Search);

impl<R: Read> Read for Searched<'_, R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.0.read(bytes).inspect(|count| self.1.push(&bytes[..*count]))
    }
}

/// Why a result is not believed. `None` if no `path` was denied, and the command has said nothing of the kind.
pub(super) fn explain(path: Option<&str>, has_said_so: bool) -> Option<String> {
    let what = path.or(has_said_so.then_some("something"))?;
    Some(format!("the command was denied {}, so its result may be wrong", mutirao_wire::abridge(what, 200)))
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
}
