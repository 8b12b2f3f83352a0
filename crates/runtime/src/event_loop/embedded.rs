//! Lets the program that has started a node use its core, between two inputs.

use mutirao_core::{CoreInput, CoreView};
use mutirao_wire::Address;
use mutirao_wire::time::Time;

use crate::Running;

impl Running {
    /// Runs `read` on the node's thread and waits for its result. `None` if the node has ended.
    #[doc(hidden)]
    pub fn look<T: Send + 'static>(&self, read: fn(CoreView<'_>, Time) -> T) -> Option<T> {
        self.post.look(read)
    }

    /// Makes the node call this address from now on. A later [`Running::look`] sees that.
    #[doc(hidden)]
    pub fn add_peer(&self, address: Address) {
        let input = CoreInput::AddPeer(Box::new(address));
        self.post.run_on_loop(|reactor| reactor.pass_core_input(input));
    }
}

impl super::mailbox::Post {
    /// Runs `read` on the node's thread and waits for its result. `None` if the node has ended.
    pub(crate) fn look<T: Send + 'static>(&self, read: fn(CoreView<'_>, Time) -> T) -> Option<T> {
        let (sender, result) = crossbeam_channel::bounded(1);
        self.run_on_loop(move |reactor| {
            reactor.end_burst();
            // The caller waits, so this cannot fail.
            let _ = sender.send(read(reactor.core.view(), reactor.scheduler.now));
        });
        result.recv().ok()
    }
}
