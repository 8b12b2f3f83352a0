//! Passes the reports of the service executor to the event loop.

use mutirao_core::CoreInput;
use mutirao_machine::{Input, Outcome, RunId};
use mutirao_service::Report;
use mutirao_wire::{Progress, ServiceOffer, Stream};

use crate::event_loop::background::Continuation;
use crate::event_loop::mailbox::{Note, Post};
use crate::event_loop::reactor::Reactor;

/// Sends the executor's reports to the event loop.
impl Report for Post {
    fn finished(&self, run: RunId, outcome: Outcome) {
        self.send(Note::Input(Input::Finished { run, outcome }));
    }

    fn printed(&self, run: RunId, stream: Stream, data: Vec<u8>, at: Option<u64>) {
        self.send(Note::Input(Input::Printed { run, stream, data, at }));
    }

    fn progress(&self, progress: Progress) {
        let tell = |reactor: &mut Reactor| reactor.tell_core(CoreInput::Progress(Box::new(progress)));
        self.send(Note::Continue(Continuation(Box::new(tell))));
    }

    fn offers(&self, offers: Vec<ServiceOffer>) {
        self.send(Note::Input(Input::Offers(offers)));
    }
}
