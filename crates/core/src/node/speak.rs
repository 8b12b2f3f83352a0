//! Sends answers, events and log lines.

use super::Node;
use mutirao_machine::links::Reply;
use mutirao_machine::{LinkId, LogLevel, Output};
use mutirao_wire::{Address, Body, ErrorAnswer, ErrorCode, EventKind, Message, RequestId, ServerId, Turn};

impl Node {
    /// Answers a request for which no [`Reply`] was taken. The answer keeps the order of requests on the link.
    pub(super) fn answer(&mut self, link: LinkId, id: Option<RequestId>, body: Body) {
        let reply = self.links.take(link, id);
        self.reply(&reply, body);
    }

    /// Answers a request.
    #[inline]
    pub(super) fn reply(&mut self, reply: &Reply, body: Body) {
        let (link, id) = (reply.link, reply.id.clone());
        if let Some(turn) = reply.turn {
            self.outputs.push_back(Output::Answer { link, turn, message: Some(Message { id, body }) });
        } else if let Some(body) = self.course.resume(reply, Some(body)) {
            self.send(link, Message { id, body });
        }
    }

    /// Answers a request with an error.
    pub(super) fn reply_error(&mut self, reply: &Reply, error: ErrorAnswer) {
        self.reply(reply, Body::Error(Box::new(error)));
    }

    /// Gives back the turn of the request that was just handled, if it has no answer.
    pub(super) fn give_back_turn(&mut self) {
        if let Some((link, turn)) = self.links.left() {
            self.outputs.push_back(Output::Answer { link, turn, message: None });
        }
    }

    /// Drops a request without an answer, so that later answers on the link can be sent.
    pub(super) fn unanswered(&mut self, reply: &Reply) {
        if let Some(turn) = reply.turn {
            self.outputs.push_back(Output::Answer { link: reply.link, turn, message: None });
        } else {
            self.course.resume(reply, None);
        }
    }

    /// Lets the answers to later requests of the same link overtake this one.
    #[inline]
    pub(super) fn postpone(&mut self, reply: &mut Reply) {
        if let Some(turn) = reply.turn.filter(|turn| *turn != Turn::ANY) {
            self.outputs.push_back(Output::Postpone { link: reply.link, turn });
            reply.turn = Some(Turn::ANY);
        }
    }

    /// Sends a message that is not an answer.
    #[inline]
    pub(super) fn send(&mut self, link: LinkId, message: Message) {
        self.outputs.push_back(Output::Send { link, message });
    }

    /// The error for requests to a node that is stopping.
    pub(super) fn stopping(task: &str) -> ErrorAnswer {
        ErrorAnswer::new(task, ErrorCode::Stopping, "this node stops; ask another")
    }

    pub(super) fn event(
        &mut self,
        kind: EventKind,
        server_id: Option<ServerId>,
        address: Option<Address>,
        detail: String,
    ) {
        let event = self.events.number(kind, server_id, address, detail);
        self.record_event(&event);
        for link in self.events.streams() {
            let body = Body::Event(Box::new(event.clone()));
            self.outputs.push_back(Output::Send { link, message: Message::plain(body) });
        }
        self.outputs.push_back(Output::Event(event));
    }

    pub(super) fn log(&mut self, level: LogLevel, text: String) {
        self.outputs.push_back(Output::Log { level, text });
    }
}
