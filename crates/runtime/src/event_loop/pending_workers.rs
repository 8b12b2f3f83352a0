//! Lets a Slurm login node tell the core about *pending workers*, whose Slurm allocations have not started yet, and ask
//! for their *backlog*: the queued work that they could run.

use crossbeam_channel::bounded;
use mutirao_core::{AllocationBacklog, Input, LoginAnnouncement};

use super::controls::NodeControls;

impl NodeControls {
    /// Announces the workers that a Slurm login node can start. Returns the queued work that they could run, and which
    /// of the workers in `names` are connected. Blocks until the next loop iteration. `None` if the node has ended.
    pub fn expect_workers(&self, announcement: LoginAnnouncement, names: Vec<String>) -> Option<AllocationBacklog> {
        let (sender, receiver) = bounded(1);
        self.0.run_on_loop(move |reactor| {
            reactor.end_burst();
            _ = sender.send(reactor.core.view().backlog(&announcement.pending_workers, &names, reactor.scheduler.now));
            reactor.pass_input(Input::Announce(Box::new(announcement)));
        });
        receiver.recv().ok()
    }
}
