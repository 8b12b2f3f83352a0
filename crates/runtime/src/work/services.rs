//! Connects the service executor to the event loop: forwards its reports and outgoing calls, and returns the responses.

use std::collections::BTreeMap;

use mutirao_core::{Input, SERVICES_LINK, ServiceCall};
use mutirao_service::{CallCallback, Failure, Report};
use mutirao_state_machine::{Outcome, RunId};
use mutirao_wire::inner_call::CallWithdrawal;
use mutirao_wire::{AttemptProgress, Body, Call, Message, RequestId, ServiceOffer, Stream};

use crate::event_loop::mailbox::{LoopMessage, MailboxSender};

/// Sends the executor's reports to the event loop.
impl Report for MailboxSender {
    fn finished(&self, run: RunId, outcome: Outcome) {
        self.send(LoopMessage::Input(Input::Finished { run, outcome }));
    }

    fn printed(&self, run: RunId, stream: Stream, data: Vec<u8>, at: Option<u64>) {
        self.send(LoopMessage::Input(Input::Printed { run, stream, data, at }));
    }

    fn progress(&self, progress: AttemptProgress) {
        self.notify_core(Input::Progress(Box::new(progress)));
    }

    fn offers(&self, offers: Vec<ServiceOffer>) {
        self.send(LoopMessage::Input(Input::Offers(offers)));
    }

    fn call(&self, run: RunId, call: Call, answer: CallCallback) {
        self.run_on_loop(move |reactor| {
            let call = reactor.work.open_calls.begin(run, call, answer);
            reactor.pass_input(call);
        });
    }

    fn cancel_calls(&self, run: RunId) {
        self.run_on_loop(move |reactor| {
            for cancellation in reactor.work.open_calls.cancellations(run) {
                reactor.pass_input(cancellation);
            }
        });
    }
}

/// Outgoing calls from services that the core has not answered yet. The executor limits their number.
#[derive(Default)]
pub(crate) struct OpenCalls {
    open: BTreeMap<RequestId, (RunId, CallCallback)>,
    last_id: u64,
}

impl OpenCalls {
    /// Passes an answer of the core to the service that waits for it.
    pub(crate) fn answer(&mut self, message: Message) {
        let Some((_, answer)) = message.id.and_then(|id| self.open.remove(&id)) else { return };
        answer(match message.body {
            Body::CallAnswer(answer) => Ok(answer.result),
            Body::Error(error) if !error.retry => Err(Failure::refused(error.detail)),
            Body::Error(error) => Err(Failure::broken(error.detail)),
            _ => Err(Failure::broken(
                "a call to another service got an answer that is neither a result nor an error; the call may \
                 have run",
            )),
        });
    }

    /// Assigns an id to a call, and returns the input that submits it to the core.
    fn begin(&mut self, run: RunId, call: Call, answer: CallCallback) -> Input {
        self.last_id += 1;
        let id = RequestId::new(self.last_id.to_string()).expect("a number is short");
        self.open.insert(id.clone(), (run, answer));
        Input::ServiceCall(Box::new(ServiceCall { run, id, call }))
    }

    /// Returns the core inputs that cancel a run's pending calls.
    fn cancellations(&self, run: RunId) -> Vec<Input> {
        let withdraw = |id: &RequestId| {
            let body = Body::Withdrawal(Box::new(CallWithdrawal { withdraw: true }));
            Input::Message { link: SERVICES_LINK, message: Message { id: Some(id.clone()), body } }
        };
        self.open.iter().filter(|(_, (caller, _))| *caller == run).map(|(id, _)| withdraw(id)).collect()
    }
}
