//! Stores the book of generation 2026/2, one write at a time.

use mutirao_core::CoreInput;
use mutirao_loans::course::Book;
use mutirao_store::course;

use crate::event_loop::reactor::Reactor;

impl Reactor {
    pub(crate) fn store_book(&mut self, book: Box<Book>) {
        let Some(dir) = self.state_dir.clone() else { return };
        self.in_background(
            move || course::save(&dir, &book),
            |reactor, result| reactor.pass_core_input(CoreInput::BookStored(result.map_err(|error| error.to_string()))),
        );
    }
}
