//! Gives a program that embeds a node access to the node's core, between inputs.

use mutirao_core::{CoreView, Input};
use mutirao_wire::Address;
use mutirao_wire::time::Time;

use crate::Running;

impl Running {
    /// Runs `read` on the node's thread and waits for its result. `None` if the node has ended.
    #[doc(hidden)]
    pub fn inspect<T: Send + 'static>(&self, read: fn(CoreView<'_>, Time) -> T) -> Option<T> {
        self.mailbox.inspect(read)
    }

    /// Makes the node connect to this peer from now on. A later [`Running::inspect`] sees the change.
    #[doc(hidden)]
    pub fn add_peer(&self, address: Address) {
        self.mailbox.notify_core(Input::AddPeer(Box::new(address)));
    }
}

impl super::mailbox::MailboxSender {
    /// Runs `read` on the node's thread and waits for its result. `None` if the node has ended.
    pub(crate) fn inspect<T: Send + 'static>(&self, read: fn(CoreView<'_>, Time) -> T) -> Option<T> {
        self.query(move |reactor| read(reactor.core.view(), reactor.scheduler.now)).ok()
    }
}
