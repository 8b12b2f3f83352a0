//! Runs a blocking step on a thread of its own, and continues on the event loop. Callers limit how many run at once.

use std::{fmt, io, thread};

use super::mailbox::Note;
use super::reactor::Reactor;

/// What the event loop does when a step has ended.
pub(crate) struct Continuation(pub(crate) Box<dyn FnOnce(&mut Reactor) + Send>);

impl fmt::Debug for Continuation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Continuation")
    }
}

impl Reactor {
    /// Runs `step` elsewhere, and `then` with its result in a later turn. If no thread can be started, that is the result.
    pub(crate) fn in_background<T: Send + 'static>(
        &self,
        step: impl FnOnce() -> io::Result<T> + Send + 'static,
        then: impl FnOnce(&mut Reactor, io::Result<T>) + Clone + Send + 'static,
    ) {
        let post = self.mailbox.post.clone();
        let report = move |result| post.send(Note::Continue(Continuation(Box::new(|reactor| then(reactor, result)))));
        let report_failure = report.clone();
        if let Err(error) = thread::Builder::new().name("background".into()).spawn(move || report(step())) {
            report_failure(Err(error));
        }
    }
}
