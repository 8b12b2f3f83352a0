//! Lets the program that has started a node use its core, between two inputs.

use super::Running;
use super::background::Continuation;
use super::mailbox::Note;
use mutirao_core::Node;
use mutirao_wire::time::Time;

impl Running {
    /// Runs `act` on the node's thread and waits for its result. `None` if the node has ended.
    #[doc(hidden)]
    pub fn with_node<T: Send + 'static>(&self, act: impl FnOnce(&mut Node, Time) -> T + Send + 'static) -> Option<T> {
        let (sender, result) = crossbeam_channel::bounded(1);
        self.post.send(Note::Continue(Continuation(Box::new(move |reactor| {
            reactor.settle_node();
            // The caller waits, so this cannot fail.
            let _ = sender.send(act(&mut reactor.node, reactor.now));
            reactor.unsettled = true;
            reactor.settle_node();
        }))));
        result.recv().ok()
    }
}
