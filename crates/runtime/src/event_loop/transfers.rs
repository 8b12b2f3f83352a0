//! Connects file transfers to the rest of the node, so that the transfer code and its threads depend only on
//! [`Transfers`].
//!
//! A transfer cannot defer its events for the core, because its answer may depend on how the core handles them. So they
//! are passed to the core immediately, and the core's outputs are carried out when the handler returns, before any
//! thread gets an answer.

use std::io;

use mutirao_core::CoreInput;
use mutirao_files::link::disconnect_error;
use mutirao_http::FileRequest;
use mutirao_state_machine::{LinkId, Outcome, RunId};
use mutirao_wire::batch::BatchAnswer;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, Message, RequestId, Turn};

use super::mailbox::MailboxSender;
use super::reactor::Reactor;
use super::subjects::Transfers;
use crate::files::server::DetachedStream;

impl Reactor {
    /// Runs a handler that may call [`Transfers::notify_core`], and carries out the resulting outputs.
    pub(super) fn with_transfers<T>(&mut self, handler: impl FnOnce(&mut Transfers<'_>) -> T) -> T {
        let result = handler(&mut self.transfers());
        self.perform_all();
        result
    }

    /// Detaches a connection from the event loop, and serves its file request. `input` holds the bytes received after
    /// the HTTP head.
    pub(super) fn hand_over(&mut self, slot: usize, link: LinkId, transfer: Box<FileRequest>, input: &[u8]) {
        let parking = match self.transfers().admit(&transfer) {
            Ok(parking) => parking,
            Err(refusal) => return self.http().respond(link, refusal),
        };
        let Some(mut connection) = self.detach(slot, "it transfers files") else { return };
        let input = input.to_vec();
        let mut unsent = Vec::new();
        let flushed = connection.out.flush(&mut unsent, &mut self.sockets.pool);
        let mut stream = connection.stream;
        let released = flushed.and(self.poller.registry().deregister(stream.socket()));
        let take = move || released.and_then(|()| DetachedStream::new(stream, &unsent, input));
        self.transfers().serve_request(Box::new(take), transfer, parking);
    }

    /// Checks, measures or deletes a batch's files in the background, and then sends the answer.
    pub(super) fn finish_batch_answer(
        &self,
        link: LinkId,
        turn: Turn,
        id: Option<RequestId>,
        answer: Box<BatchAnswer>,
    ) {
        self.scheduler.in_background(self.files.batch_task(answer), move |reactor, body| {
            let body = body.unwrap_or_else(|error| {
                let detail = format!("cannot read or delete the files of the batch: {error}");
                Body::Error(Box::new(ErrorAnswer::new("BATCH", ErrorCode::StoreFailed, detail)))
            });
            reactor.gate().answer(link, turn, Some(&mut Message { id, body }));
        });
    }
}

impl Transfers<'_> {
    /// Passes an input to the core. Must be called inside [`Reactor::with_transfers`], which wraps all handlers sent by
    /// transfer threads.
    pub(crate) fn notify_core(&mut self, input: CoreInput) {
        self.scheduler.worked = true;
        self.core.pass_now(input, self.scheduler.now);
    }

    /// Runs `step` on a background thread, and later `then` on the event loop with its result, or with an error if no
    /// thread can be spawned.
    pub(crate) fn spawn_blocking<T: Send + 'static>(
        &self,
        step: impl FnOnce() -> io::Result<T> + Send + 'static,
        then: impl FnOnce(&mut Transfers<'_>, io::Result<T>) + Clone + Send + 'static,
    ) {
        self.scheduler
            .in_background(step, |reactor, result| reactor.with_transfers(|transfers| then(transfers, result)));
    }

    /// Runs the last step of a run on a thread. The core receives the outcome after all of the run's printed output.
    pub(crate) fn end_run_after(&self, run: RunId, step: impl FnOnce() -> io::Result<Outcome> + Send + 'static) {
        self.scheduler.in_background(step, move |reactor, outcome| {
            let end = reactor.transfers().remove_run(run, outcome);
            if let Some(input) = reactor.work.run_output.admit(end) {
                reactor.pass_input(input);
            }
        });
    }
}

impl MailboxSender {
    /// Schedules a handler on the event loop without waiting for it.
    pub(crate) fn notify_transfers(&self, handler: impl FnOnce(&mut Transfers<'_>) + Send + 'static) {
        self.run_on_loop(|reactor| reactor.with_transfers(handler));
    }

    /// Runs a query on the event loop and waits for its result. Fails with a disconnect error if the node has stopped.
    pub(crate) fn query_transfers<T: Send + 'static>(
        &self,
        query: impl FnOnce(&mut Transfers<'_>) -> T + Send + 'static,
    ) -> io::Result<T> {
        let (sender, answer) = crossbeam_channel::bounded(1);
        self.run_on_loop(move |reactor| drop(sender.send(reactor.with_transfers(query))));
        answer.recv().map_err(|_| disconnect_error("the node has stopped"))
    }
}
