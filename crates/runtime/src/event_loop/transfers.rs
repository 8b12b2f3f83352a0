//! Connects the transfers of files with the rest of the node, so that they and their threads see only [`Transfers`].
//!
//! A transfer cannot defer its news for the core, because its answer may depend on what the core makes of them. So the
//! core hears them at once, and its outputs are carried out when the handler returns, before any thread gets an answer.

use std::io;

use mutirao_core::CoreInput;
use mutirao_files::link::cut;
use mutirao_http::Transfer;
use mutirao_state_machine::{LinkId, Outcome, RunId};
use mutirao_wire::batch::BatchAnswer;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, Message, RequestId, Turn};

use super::mailbox::Post;
use super::reactor::Reactor;
use super::subjects::Transfers;
use crate::files::server::Taken;

impl Reactor {
    /// Runs a handler that may call [`Transfers::tell_core`], and carries out the resulting outputs.
    pub(super) fn with_transfers<T>(&mut self, handler: impl FnOnce(&mut Transfers<'_>) -> T) -> T {
        let result = handler(&mut self.transfers());
        self.perform_all();
        result
    }

    /// Takes a connection out of the event loop, and serves its request. `input`: what has arrived after the head.
    pub(super) fn hand_over(&mut self, slot: usize, link: LinkId, transfer: Box<Transfer>, input: &[u8]) {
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
        let take = move || released.and_then(|()| Taken::new(stream, &unsent, input));
        self.transfers().serve_request(Box::new(take), transfer, parking);
    }

    /// Sends an answer when the work on its `sets` is done.
    pub(super) fn answer_about_files(&self, link: LinkId, turn: Turn, id: Option<RequestId>, answer: Box<BatchAnswer>) {
        self.scheduler.in_background(self.files.work_for_batch(answer), move |reactor, body| {
            let body = body.unwrap_or_else(|error| {
                let detail = format!("cannot read or delete the files of the batch: {error}");
                Body::Error(Box::new(ErrorAnswer::new("BATCH", ErrorCode::StoreFailed, detail)))
            });
            reactor.gate().answer(link, turn, Some(&mut Message { id, body }));
        });
    }
}

impl Transfers<'_> {
    /// Passes an input to the core. The handler must run in [`Reactor::with_transfers`], as all do that come from a
    /// thread.
    pub(crate) fn tell_core(&mut self, input: CoreInput) {
        self.scheduler.worked = true;
        self.core.tell(input, self.scheduler.now);
    }

    /// Runs `step` on a thread, and `then` with its result in a later turn. If no thread can be started, that is the
    /// result.
    pub(crate) fn on_thread<T: Send + 'static>(
        &self,
        step: impl FnOnce() -> io::Result<T> + Send + 'static,
        then: impl FnOnce(&mut Transfers<'_>, io::Result<T>) + Clone + Send + 'static,
    ) {
        self.scheduler
            .in_background(step, |reactor, result| reactor.with_transfers(|transfers| then(transfers, result)));
    }

    /// Runs the last step of a run on a thread. The core hears of the outcome after all that the run has printed.
    pub(crate) fn end_run_after(&self, run: RunId, step: impl FnOnce() -> io::Result<Outcome> + Send + 'static) {
        self.scheduler.in_background(step, move |reactor, outcome| {
            let end = reactor.transfers().forget_run(run, outcome);
            if let Some(input) = reactor.work.run_output.admit(end) {
                reactor.pass_input(input);
            }
        });
    }
}

impl Post {
    /// Has the event loop run a handler, and does not wait for it.
    pub(crate) fn tell_transfers(&self, handler: impl FnOnce(&mut Transfers<'_>) + Send + 'static) {
        self.run_on_loop(|reactor| reactor.with_transfers(handler));
    }

    /// Has the event loop compute something, and waits for it. If the node has stopped, the error is a cut.
    pub(crate) fn ask_transfers<T: Send + 'static>(
        &self,
        question: impl FnOnce(&mut Transfers<'_>) -> T + Send + 'static,
    ) -> io::Result<T> {
        let (tell, answer) = crossbeam_channel::bounded(1);
        self.run_on_loop(move |reactor| drop(tell.send(reactor.with_transfers(question))));
        answer.recv().map_err(|_| cut("the node has stopped"))
    }
}
