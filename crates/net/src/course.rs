//! Stores the book of generation 2026/2, one write at a time.

use super::reactor::Reactor;
use mutirao_store::course;

impl Reactor {
    /// Called at the end of each turn.
    pub(super) fn store_book(&mut self) {
        let Some((book, dir)) = self.node.poll_book().and_then(|book| Some((book, self.state_dir.clone()?))) else {
            return;
        };
        self.in_background(
            move || course::save(&dir, &book),
            |reactor, result| {
                reactor.node.book_stored(result.map_err(|error| error.to_string()), reactor.now);
                reactor.carry_out();
            },
        );
    }
}
