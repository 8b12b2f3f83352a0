//! Connects the crate `transfer` to the event loop, by implementing [`TransferHost`] and [`TransferMailbox`].
//!
//! Other handlers defer their inputs for the core. A file transfer cannot, because its answer may depend on how the
//! core handles its events. So those events are passed to the core immediately, and the core's outputs are carried out
//! when the handler returns, before any thread gets an answer.

use std::io;
use std::sync::{Arc, OnceLock};

use mutirao_auth::{Rights, Secret, TokenAuthority};
use mutirao_core::{CoreView, Input};
use mutirao_http::FileRequest;
use mutirao_service::Workspace;
use mutirao_state_machine::{LinkId, Outcome, Run, RunId};
use mutirao_transfer::{DetachedStream, TransferHandler, TransferHost, TransferMailbox, Transfers};
use mutirao_transport::Certificates;
use mutirao_wire::batch::BatchAnswer;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorAnswer, ErrorCode, Message, RequestId, RequestSeq};

use super::driver::CoreDriver;
use super::mailbox::MailboxSender;
use super::reactor::Reactor;
use super::scheduler::LoopScheduler;
use super::timers::TimerOwner;
use crate::access::AccessControl;
use crate::sockets::Sockets;
use crate::work::Execution;

impl Reactor {
    /// Runs a handler that does not call [`TransferHost::notify_core`].
    #[inline]
    pub(super) fn transfers<T>(&mut self, handler: impl FnOnce(&mut Transfers<'_>) -> T) -> T {
        let Reactor { files, access, sockets, work, core, scheduler, .. } = self;
        let now = scheduler.now;
        handler(&mut Transfers { files, host: &mut HostParts { access, sockets, work, core, scheduler }, now })
    }

    /// Runs a handler that may call [`TransferHost::notify_core`], and carries out the resulting outputs.
    pub(super) fn drive_transfers<T>(&mut self, handler: impl FnOnce(&mut Transfers<'_>) -> T) -> T {
        let result = self.transfers(handler);
        self.perform_all();
        result
    }

    /// Detaches a connection from the event loop, and serves its file request. `input` holds the bytes received after
    /// the HTTP head.
    pub(super) fn hand_over(&mut self, slot: usize, link: LinkId, transfer: Box<FileRequest>, input: &[u8]) {
        let parking = match self.transfers(|transfers| transfers.admit(&transfer)) {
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
        self.transfers(|transfers| transfers.serve_request(Box::new(take), transfer, parking));
    }

    /// Checks, measures or deletes a batch's files in the background, and then sends the answer.
    pub(super) fn finish_batch_answer(
        &self,
        link: LinkId,
        seq: RequestSeq,
        id: Option<RequestId>,
        answer: Box<BatchAnswer>,
    ) {
        self.scheduler.in_background(self.files.batch_task(answer), move |reactor, body| {
            let body = body.unwrap_or_else(|error| {
                let detail = format!("cannot read or delete the files of the batch: {error}");
                Body::Error(Box::new(ErrorAnswer::new("BATCH", ErrorCode::StoreFailed, detail)))
            });
            reactor.gate().answer(link, seq, Some(&mut Message { id, body }));
        });
    }
}

/// The parts of the reactor that transfers use.
struct HostParts<'a> {
    access: &'a AccessControl,
    sockets: &'a Sockets,
    work: &'a Execution,
    core: &'a mut CoreDriver,
    scheduler: &'a mut LoopScheduler,
}

impl TransferHost for HostParts<'_> {
    fn view(&self) -> CoreView<'_> {
        self.core.view()
    }

    fn notify_core(&mut self, input: Input) {
        self.scheduler.worked = true;
        self.core.pass_now(input, self.scheduler.now);
    }

    fn defer(&mut self, input: Input) {
        self.core.defer(input);
    }

    fn authority(&self) -> &TokenAuthority {
        &self.access.authority
    }

    fn transfer_key(&self) -> &OnceLock<Secret> {
        &self.access.transfer_key
    }

    fn tls_for_link(&self, link: Option<LinkId>) -> Option<Certificates> {
        let is_plain = link.is_some_and(|link| self.sockets.connections.is_plain(link));
        if is_plain { None } else { self.access.certificates.clone() }
    }

    fn tls_for_partner(&self, link: LinkId, address: &Address) -> Option<Certificates> {
        self.access.certificates_for_neighbour(link, address).unwrap_or_else(|| self.tls_for_link(Some(link)))
    }

    fn tls_to(&self, master: &Address) -> Option<Certificates> {
        let is_open =
            master.socket().is_some_and(|socket| self.access.basic_rights(socket.ip(), false) == Rights::Open);
        self.access.certificates.clone().filter(|own| own.has_authority() && !is_open)
    }

    fn run_in(&self, run: Run, workspace: Arc<Workspace>) -> bool {
        self.work.services.as_ref().is_some_and(|services| services.run_in(run, workspace))
    }

    fn poll_at(&mut self, time: Time) {
        self.scheduler.timers.arm(time, TimerOwner::Inputs);
    }

    fn spawn(&self, step: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        self.scheduler.spawn(step)
    }
}

impl TransferMailbox for MailboxSender {
    fn post(&self, handler: TransferHandler) {
        self.run_on_loop(|reactor| {
            let answer = reactor.drive_transfers(handler);
            answer();
        });
    }

    fn end_run(&self, run: RunId, outcome: io::Result<Outcome>) {
        self.run_on_loop(move |reactor| {
            let end = reactor.files.remove_run(run, outcome);
            if let Some(input) = reactor.work.run_output.admit(end) {
                reactor.pass_input(input);
            }
        });
    }
}
