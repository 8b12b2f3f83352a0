//! Answers requests, and keeps the answers, so that a repeated request gets the same bytes again.

use std::collections::VecDeque;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::Effect;
use mutirao_state_machine::links::Reply;
use mutirao_wire::Body;
use mutirao_wire::course::{Envelope, Party, Payload};
use mutirao_wire::time::Time;
use uuid::Uuid;

use super::{Book, Course, trace};

/// Routine requests that are remembered, and as many others. A request is repeated within 15 s.
const MAX_CACHED: usize = 8192;

/// Answers that are also kept in the book.
const MAX_STORED: usize = 128;

/// The sender, the `request_id` and the `type` of a request.
type Key = (Uuid, Uuid, &'static str);

/// What is needed to answer a request.
#[derive(Debug)]
pub struct Asker {
    pub reply: Reply,
    pub party: Party,
    /// This node.
    own: Party,
    key: Key,
    digest: Uuid,
}

/// Whether a request has come before.
pub enum Seen {
    /// It is new, or has no answer yet.
    Unanswered,
    Answered(Box<Payload>),
    /// Its id has come with another payload.
    Conflict,
}

#[derive(Debug, Default)]
pub(super) struct Replies {
    /// The digest of each request, and its answer.
    known: SortedMap<Key, (Uuid, Option<Box<Envelope>>)>,
    /// The keys by age. Routine requests have their own queue, so that a flood of tasks does not push out an offer.
    order: [VecDeque<Key>; 2],
}

impl Asker {
    pub fn new(reply: Reply, own: Party, request: &Envelope) -> Asker {
        let key = (request.source.node_id, request.request_id, request.payload.kind());
        Asker { reply, party: request.source.clone(), own, key, digest: request.digest }
    }
}

impl Replies {
    pub(super) fn restored(book: &Book) -> Replies {
        let mut replies = Replies::default();
        for (kind, digest, line) in &book.answers {
            let answer = Envelope::decode(line.as_bytes());
            if let Some(kind) = Payload::KINDS.iter().find(|known| *known == kind) {
                let key = (answer.destination.node_id, answer.request_id, *kind);
                replies.entry(key, *digest).1 = Some(Box::new(answer));
            }
        }
        replies
    }

    fn entry(&mut self, key: Key, digest: Uuid) -> &mut (Uuid, Option<Box<Envelope>>) {
        let is_routine = key.2.starts_with("task_") || matches!(key.2, "heartbeat" | "get_loan_status");
        let order = &mut self.order[usize::from(is_routine)];
        if order.len() > MAX_CACHED
            && let Some(oldest) = order.pop_front()
        {
            self.known.remove(&oldest);
        }
        self.known.entry(key).or_insert_with(|| {
            order.push_back(key);
            (digest, None)
        })
    }
}

impl Course {
    /// Takes note of a request.
    pub fn see(&mut self, asker: &Asker) -> Seen {
        match self.replies.entry(asker.key, asker.digest) {
            (digest, _) if *digest != asker.digest => Seen::Conflict,
            (_, Some(answer)) => Seen::Answered(Box::new(answer.payload.clone())),
            (_, None) => Seen::Unanswered,
        }
    }

    /// Answers a request. If it was answered before, that answer is sent instead.
    pub fn answer(&mut self, asker: Asker, payload: Payload, now: Time) {
        let Asker { reply, party, own, key: key @ (_, request_id, kind), digest } = asker;
        let is_lasting = match payload {
            Payload::Status { ref loan, .. } => kind == "cancel_loan" && loan.is_some(),
            Payload::Registered { accepted, .. } => accepted,
            Payload::Offer { .. } | Payload::Committed { .. } | Payload::ReturnAck { .. } => true,
            _ => false,
        };
        let mut answer = self.stamper.stamp(own, party, payload, now);
        if !request_id.is_nil() {
            answer.request_id = request_id;
        }
        match self.replies.known.get_mut(&key).filter(|(known, _)| *known == digest) {
            Some((_, Some(first))) => answer = (**first).clone(),
            Some((_, slot)) => {
                *slot = Some(Box::new(answer.clone()));
                if is_lasting {
                    let stored = &mut self.edit().answers;
                    stored.drain(..usize::from(stored.len() >= MAX_STORED));
                    stored.push_back((kind.to_owned(), digest, answer.line()));
                }
            }
            None => {}
        }
        self.when_stored(trace("sent", &answer));
        self.when_stored(Effect::Answer { reply, body: Body::Course(Box::new(answer)) });
    }
}
