//! Sends responses and caches them, so that a retried request gets a byte-identical response.

use std::collections::{BTreeMap, VecDeque};

use mutirao_state_machine::Effect;
use mutirao_state_machine::links::Reply;
use mutirao_wire::Body;
use mutirao_wire::course::{Envelope, Party, Payload};
use mutirao_wire::time::Time;
use uuid::Uuid;

use super::{CourseProtocol, trace};
use mutirao_state_machine::course_state::CourseState;

/// The size of each of the two response caches: one for frequent requests (tasks, heartbeats and loan status queries),
/// and one for all others. An entry must last 15 s, the time within which a request is retried.
const MAX_CACHED: usize = 8192;

/// Maximum number of answers that are also persisted.
const MAX_STORED: usize = 128;

/// The sender, the `request_id` and the `type` of a request.
type RequestKey = (Uuid, Uuid, &'static str);

/// The sender and identity of a request, which are needed to answer it.
#[derive(Debug)]
pub struct CourseRequester {
    pub reply: Reply,
    pub party: Party,
    /// This node's identity.
    responder: Party,
    key: RequestKey,
    digest: Uuid,
}

/// Whether a request is a duplicate.
pub enum DedupResult {
    /// The request is new, or has not been answered yet.
    Unanswered,
    Answered(Box<Payload>),
    /// The request id was used before with a different payload.
    Conflict,
}

#[derive(Debug, Default)]
pub(super) struct ReplyCache {
    /// The digest of each request, and its answer.
    entries: BTreeMap<RequestKey, (Uuid, Option<Box<Envelope>>)>,
    /// The keys in eviction order. Frequent requests (tasks, heartbeats and loan status queries) have a separate queue,
    /// so that a flood of tasks cannot evict a loan offer.
    order: [VecDeque<RequestKey>; 2],
}

impl CourseRequester {
    pub fn new(reply: Reply, responder: Party, request: &Envelope) -> CourseRequester {
        let key = (request.source.node_id, request.request_id, request.payload.kind());
        CourseRequester { reply, party: request.source.clone(), responder, key, digest: request.digest }
    }
}

impl ReplyCache {
    pub(super) fn restored(state: &CourseState) -> ReplyCache {
        let mut replies = ReplyCache::default();
        for (kind, digest, line) in &state.answers {
            let answer = Envelope::decode(line.as_bytes());
            if let Some(kind) = Payload::KINDS.iter().find(|known| *known == kind) {
                let key = (answer.destination.node_id, answer.request_id, *kind);
                replies.entry(key, *digest).1 = Some(Box::new(answer));
            }
        }
        replies
    }

    fn entry(&mut self, key: RequestKey, digest: Uuid) -> &mut (Uuid, Option<Box<Envelope>>) {
        let is_routine = key.2.starts_with("task_") || matches!(key.2, "heartbeat" | "get_loan_status");
        let order = &mut self.order[usize::from(is_routine)];
        if order.len() > MAX_CACHED
            && let Some(oldest) = order.pop_front()
        {
            self.entries.remove(&oldest);
        }
        self.entries.entry(key).or_insert_with(|| {
            order.push_back(key);
            (digest, None)
        })
    }
}

impl CourseProtocol {
    /// Records a request, and returns whether it is a duplicate.
    pub fn record_request(&mut self, requester: &CourseRequester) -> DedupResult {
        match self.replies.entry(requester.key, requester.digest) {
            (digest, _) if *digest != requester.digest => DedupResult::Conflict,
            (_, Some(answer)) => DedupResult::Answered(Box::new(answer.payload.clone())),
            (_, None) => DedupResult::Unanswered,
        }
    }

    /// Answers a request. If it was answered before, that answer is sent instead.
    pub fn answer(&mut self, requester: CourseRequester, payload: Payload, now: Time) {
        let CourseRequester { reply, party, responder, key: key @ (_, request_id, kind), digest } = requester;
        let must_persist = match payload {
            Payload::Status { ref loan, .. } => kind == "cancel_loan" && loan.is_some(),
            Payload::Registered { accepted, .. } => accepted,
            Payload::Offer { .. } | Payload::Committed { .. } | Payload::ReturnAck { .. } => true,
            _ => false,
        };
        let mut answer = self.stamper.stamp(responder, party, payload, now);
        if !request_id.is_nil() {
            answer.request_id = request_id;
        }
        match self.replies.entries.get_mut(&key).filter(|(known, _)| *known == digest) {
            Some((_, Some(first))) => answer = (**first).clone(),
            Some((_, slot)) => {
                *slot = Some(Box::new(answer.clone()));
                if must_persist {
                    let stored = &mut self.edit().answers;
                    stored.drain(..usize::from(stored.len() >= MAX_STORED));
                    stored.push_back((kind.to_owned(), digest, answer.line()));
                }
            }
            None => {}
        }
        self.emit_after_persist(trace("sent", &answer));
        self.emit_after_persist(Effect::Answer { reply, body: Body::Course(Box::new(answer)) });
    }
}
