//! Passes the question of a login node to the core.

use crossbeam_channel::bounded;
use mutirao_core::{Announcement, Backlog, CoreInput};

use super::controls::Controls;

impl Controls {
    /// Says what waits for the announced workers, and which of those with these `names` are here. Waits for the next
    /// turn. `None` if the node has ended.
    pub fn expect_workers(&self, announcement: Announcement, names: Vec<String>) -> Option<Backlog> {
        let (tell, told) = bounded(1);
        self.0.run_on_loop(move |reactor| {
            reactor.end_burst();
            _ = tell.send(reactor.core.view().backlog(&announcement.prospects, &names, reactor.scheduler.now));
            reactor.pass_core_input(CoreInput::Announce(Box::new(announcement)));
        });
        told.recv().ok()
    }
}
