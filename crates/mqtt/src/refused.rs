//! Holds messages that the broker has refused, so that they do not block others, and retries them one at a time.
//!
//! A broker may refuse a single message, all large ones, or a whole topic, and may disconnect each time. After several
//! consecutive refusals for one kind of topic, new messages are therefore held without being sent, unless they are
//! smaller than all refused ones.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use mutirao_wire::time::Backoff;

use crate::outbox::{Publication, PublicationKind};

/// After this many consecutive refusals, further messages are held without being tried. A message that is neither a job
/// result nor retained is dropped once it has itself been refused this often.
const MAX_STREAK: u32 = 3;

/// The maximum number of held messages for one kind of topic. It applies separately to those never sent and to those
/// refused. Beyond it, the oldest are dropped.
const MAX_HELD: usize = 10_000;

/// The backoff between retries, and a longer one for retries that make the broker disconnect.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
const DISCONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(600));

/// Classifies a topic by its first level, depth and last level, so that topics differing only in a worker id have the
/// same kind.
pub(super) fn topic_kind(topic: &str) -> String {
    let levels: Vec<&str> = topic.split('/').collect();
    format!("{} {} {}", levels[0], levels.len(), levels[levels.len() - 1])
}

/// The held messages for one kind of topic.
#[derive(Default)]
pub(super) struct RefusedMessages {
    /// The number of refusals since a message of this kind was last confirmed, and the size of the smallest refused
    /// message.
    streak: u32,
    smallest: usize,
    /// The number of retries since the last confirmation, and the time of the last retry or refusal.
    attempts: u32,
    since: Option<Instant>,
    causes_disconnect: bool,
    untried: VecDeque<Publication>,
    /// The refused messages, each with the time of its next retry.
    refused: VecDeque<(Instant, Publication)>,
    is_dropping: bool,
}

impl RefusedMessages {
    /// Adds a message that the broker has refused. `how` describes the refusal for the log.
    pub(super) fn add(&mut self, mut item: Publication, how: &str, now: Instant) {
        if item.refusals == 0 && (self.streak < MAX_STREAK || (item.is_probe && self.attempts <= 1)) {
            let Publication { topic, size, .. } = &item;
            let job = item.key.as_ref().map(|key| format!(" for the job {key:?}")).unwrap_or_default();
            log::warn!("mqtt: a message of {size} bytes on {topic}{job} will be retried later: {how}");
        }
        self.smallest = if self.streak == 0 { item.size } else { self.smallest.min(item.size) };
        self.streak = self.streak.saturating_add(1);
        self.since = Some(now);
        self.causes_disconnect = item.is_suspect;
        let due = now + self.retry_delay(item.refusals);
        item.refusals = item.refusals.saturating_add(1);
        if (item.kind != PublicationKind::Notice || item.refusals < MAX_STREAK) && !self.is_held(&item) {
            self.refused.push_back((due, item));
        }
        if self.refused.len() > MAX_HELD {
            let oldest = self.refused.pop_front();
            self.log_dropped(oldest.map(|(_, item)| item));
        }
    }

    /// Returns the message if it should be sent now. Otherwise it is held for later.
    pub(super) fn admit(&mut self, item: Publication) -> Option<Publication> {
        if self.is_held(&item) {
            return None;
        }
        if item.is_probe || self.streak < MAX_STREAK || item.size < self.smallest {
            return Some(item);
        }
        self.untried.push_back(item);
        if self.untried.len() > MAX_HELD {
            let oldest = self.untried.pop_front();
            self.log_dropped(oldest);
        }
        None
    }

    /// Handles the broker's confirmation of `item`. Returns the held messages that are now likely to be accepted.
    pub(super) fn on_confirmed(&mut self, item: &Publication) -> Vec<Publication> {
        self.attempts = 0;
        // A confirmed small message does not show that large ones would be accepted.
        if item.size < self.smallest && item.refusals == 0 {
            return Vec::new();
        }
        self.streak = 0;
        self.is_dropping = false;
        let again = if item.refusals > 0 { self.refused.len() } else { 0 };
        self.refused.drain(..again).map(|(_, item)| item).chain(self.untried.drain(..)).collect()
    }

    /// Removes and returns the next message whose retry is due.
    pub(super) fn next_attempt(&mut self, now: Instant) -> Option<Publication> {
        self.since.filter(|since| *since + self.retry_delay(self.attempts) <= now)?;
        let item = self.untried.pop_front().or_else(|| {
            let first = self.refused.iter().position(|(due, _)| *due <= now)?;
            self.refused.remove(first).map(|(_, item)| item)
        })?;
        self.since = Some(now);
        self.attempts = self.attempts.saturating_add(1);
        Some(Publication { is_probe: true, ..item })
    }

    fn retry_delay(&self, earlier: u32) -> Duration {
        if self.causes_disconnect { DISCONNECT_BACKOFF } else { RETRY_BACKOFF }.delay(earlier)
    }

    /// Whether this retained topic is already held. It is sent with its latest payload, so one entry is enough.
    fn is_held(&self, item: &Publication) -> bool {
        let mut all = self.refused.iter().map(|(_, item)| item).chain(&self.untried);
        item.kind == PublicationKind::Retained && all.any(|other| other.topic == item.topic)
    }

    fn log_dropped(&mut self, item: Option<Publication>) {
        if let Some(Publication { topic, .. }) = item.filter(|_| !std::mem::replace(&mut self.is_dropping, true)) {
            log::warn!("mqtt: the broker refuses {topic}, and {MAX_HELD} messages are waiting; the oldest are dropped");
        }
    }
}
