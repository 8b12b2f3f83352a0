//! The interface between transfers and the event loop. Handlers run on the loop as methods of [`Transfers`], and see
//! the node as a [`TransferHost`]. Threads send handlers to the loop through a [`TransferMailbox`].

use std::io;
use std::sync::{Arc, OnceLock};

use mutirao_auth::{Secret, TokenAuthority};
use mutirao_core::{CoreView, FileEvent, Input};
use mutirao_files::link::disconnect_error;
use mutirao_service::Workspace;
use mutirao_state_machine::{LinkId, Outcome, Run, RunId};
use mutirao_transport::Certificates;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Attempt};

use crate::TransferState;

/// What a handler may use of the node on whose event loop it runs. No method blocks.
pub trait TransferHost {
    /// The core's current state.
    fn view(&self) -> CoreView<'_>;

    /// Passes an input to the core immediately, so that [`Self::view`] shows its effect. Only a [`TransferHandler`] and
    /// [`Transfers::report_slow_inputs`] may call this, because the loop carries out the core's outputs after them.
    fn notify_core(&mut self, input: Input);

    /// Passes an input to the core at the end of this loop iteration.
    fn defer(&mut self, input: Input);

    /// The cluster's secret and revocations.
    fn authority(&self) -> &TokenAuthority;

    /// The key that signs transfer tokens. It comes from [`crate::load_key`], or is created with the first token.
    fn transfer_key(&self) -> &OnceLock<Secret>;

    /// The TLS certificates for a file transfer to the master at the other end of `link`. `None` if `link` itself is
    /// unencrypted.
    fn tls_for_link(&self, link: Option<LinkId>) -> Option<Certificates>;

    /// The TLS certificates, if any, for a transfer to the lender or borrower on this outbound link.
    fn tls_for_partner(&self, link: LinkId, address: &Address) -> Option<Certificates>;

    /// The TLS certificates, if any, for a transfer to another master of the cluster.
    fn tls_to(&self, master: &Address) -> Option<Certificates>;

    /// Starts a run in a workspace. Returns `false` if the worker's services cannot use one.
    fn run_in(&self, run: Run, workspace: Arc<Workspace>) -> bool;

    /// Schedules a call of [`Transfers::report_slow_inputs`].
    fn poll_at(&mut self, time: Time);

    /// Runs `step` on a background thread. Fails if no thread can be spawned.
    fn spawn(&self, step: Box<dyn FnOnce() + Send>) -> io::Result<()>;
}

/// A handler that a thread sends to the event loop. The loop runs it, carries out the core's outputs, and then calls
/// the returned closure, which may answer the thread.
pub type TransferHandler = Box<dyn FnOnce(&mut Transfers<'_>) -> Box<dyn FnOnce()> + Send>;

/// Sends messages to the event loop from any thread, in order and without blocking. They are dropped if the node has
/// stopped.
pub trait TransferMailbox: Send + Sync {
    /// Schedules a handler.
    fn post(&self, handler: TransferHandler);

    /// Makes the loop call [`TransferState::remove_run`], and pass its result to the core after all of the run's
    /// printed output.
    fn end_run(&self, run: RunId, outcome: io::Result<Outcome>);
}

impl dyn TransferMailbox + '_ {
    /// Schedules a handler on the event loop without waiting for it.
    pub(crate) fn notify(&self, handler: impl FnOnce(&mut Transfers<'_>) + Send + 'static) {
        self.post(Box::new(|transfers| {
            handler(transfers);
            Box::new(|| {})
        }));
    }

    /// Runs a query on the event loop and waits for its result. Fails with a disconnect error if the node has stopped.
    pub(crate) fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&mut Transfers<'_>) -> T + Send + 'static,
    ) -> io::Result<T> {
        let (sender, answer) = crossbeam_channel::bounded(1);
        self.post(Box::new(|transfers| {
            let result = query(transfers);
            Box::new(move || drop(sender.send(result)))
        }));
        answer.recv().map_err(|_| disconnect_error("the node has stopped"))
    }
}

/// The event loop's handle for authorising file access and starting transfer threads. The loop creates a new one each
/// time it calls into this crate.
pub struct Transfers<'a> {
    /// The state that lasts from one call to the next.
    pub files: &'a mut TransferState,
    /// The rest of the node.
    pub host: &'a mut dyn TransferHost,
    /// The time of the current loop iteration.
    pub now: Time,
}

impl Transfers<'_> {
    /// Tells the core what has happened to the files of an attempt.
    pub(crate) fn notify_file_event(&mut self, attempt: Attempt, event: FileEvent) {
        self.host.notify_core(Input::Files(Box::new(attempt), event));
    }

    /// Runs `step` on a background thread, and later `then` on the event loop with its result, or with an error if no
    /// thread can be spawned.
    pub(crate) fn spawn_blocking<T: Send + 'static>(
        &self,
        step: impl FnOnce() -> io::Result<T> + Send + 'static,
        then: impl FnOnce(&mut Transfers<'_>, io::Result<T>) + Clone + Send + 'static,
    ) {
        self.spawn_and_report(step, |mailbox, result| mailbox.notify(|transfers| then(transfers, result)));
    }

    /// Runs `step` and then `report` on a background thread. If none can be spawned, calls `report` with the error.
    pub(crate) fn spawn_and_report<T>(
        &self,
        step: impl FnOnce() -> io::Result<T> + Send + 'static,
        report: impl FnOnce(&dyn TransferMailbox, io::Result<T>) + Clone + Send + 'static,
    ) {
        let mailbox = Arc::clone(&self.files.shared.mailbox);
        let report_failure = report.clone();
        if let Err(error) = self.host.spawn(Box::new(move || report(&*mailbox, step()))) {
            report_failure(&*self.files.shared.mailbox, Err(error));
        }
    }
}
