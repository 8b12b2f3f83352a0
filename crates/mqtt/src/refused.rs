//! Messages that the broker has refused. They wait here, out of the way of all others, and are tried again one by one.
//!
//! A broker may refuse one message, large ones, or a whole topic, and each refusal may cost the connection. So once it
//! has refused several messages of a kind in a row, further ones wait here untried, unless they are smaller.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use mutirao_wire::time::Backoff;

use crate::outbox::{Item, Kind};

/// After this many refusals in a row, messages wait untried. After as many of its own, a notice is dropped.
const STREAK: u32 = 3;

/// Untried messages of one kind, and as many refused ones. Beyond that, the oldest are dropped.
const MAX_HELD: usize = 10_000;

/// The pauses between attempts, and those between attempts that cost the connection.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
const COSTLY_PAUSE: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(600));

/// The kind of a topic: its first level, its number of levels, and its last one. Topics that differ only in a worker's
/// id are of one kind.
pub(super) fn kind_of(topic: &str) -> String {
    let levels: Vec<&str> = topic.split('/').collect();
    format!("{} {} {}", levels[0], levels.len(), levels[levels.len() - 1])
}

/// The waiting messages of one kind of topic.
#[derive(Default)]
pub(super) struct Refused {
    /// The refusals since such a message was last confirmed, and the size of the smallest among them.
    streak: u32,
    smallest: usize,
    /// The attempts since the last confirmation, and when the last one or the last refusal was.
    attempts: u32,
    since: Option<Instant>,
    is_costly: bool,
    untried: VecDeque<Item>,
    /// Each with the time of its next attempt.
    refused: VecDeque<(Instant, Item)>,
    is_dropping: bool,
}

impl Refused {
    /// Takes a message that the broker has refused. `how` says for the log how it did that.
    pub(super) fn add(&mut self, mut item: Item, how: &str, now: Instant) {
        if item.refusals == 0 && (self.streak < STREAK || (item.is_attempt && self.attempts <= 1)) {
            let Item { topic, size, .. } = &item;
            let job = item.key.as_ref().map(|key| format!(" for the job {key:?}")).unwrap_or_default();
            log::warn!("mqtt: a message of {size} bytes on {topic}{job} is put aside and tried again later: {how}");
        }
        self.smallest = if self.streak == 0 { item.size } else { self.smallest.min(item.size) };
        self.streak = self.streak.saturating_add(1);
        self.since = Some(now);
        self.is_costly = item.is_suspect;
        let due = now + self.pause(item.refusals);
        item.refusals = item.refusals.saturating_add(1);
        if (item.kind != Kind::Notice || item.refusals < STREAK) && !self.has(&item) {
            self.refused.push_back((due, item));
        }
        if self.refused.len() > MAX_HELD {
            let oldest = self.refused.pop_front();
            self.drop_one(oldest.map(|(_, item)| item));
        }
    }

    /// Returns the message if it is worth sending, and otherwise keeps it.
    pub(super) fn admit(&mut self, item: Item) -> Option<Item> {
        if self.has(&item) {
            return None;
        }
        if item.is_attempt || self.streak < STREAK || item.size < self.smallest {
            return Some(item);
        }
        self.untried.push_back(item);
        if self.untried.len() > MAX_HELD {
            let oldest = self.untried.pop_front();
            self.drop_one(oldest);
        }
        None
    }

    /// The broker has confirmed `item`. Returns the messages that have a good chance now.
    pub(super) fn confirmed(&mut self, item: &Item) -> Vec<Item> {
        self.attempts = 0;
        // A small message says nothing about the chances of large ones.
        if item.size < self.smallest && item.refusals == 0 {
            return Vec::new();
        }
        self.streak = 0;
        self.is_dropping = false;
        let again = if item.refusals > 0 { self.refused.len() } else { 0 };
        self.refused.drain(..again).map(|(_, item)| item).chain(self.untried.drain(..)).collect()
    }

    /// The message whose attempt is due.
    pub(super) fn next_attempt(&mut self, now: Instant) -> Option<Item> {
        self.since.filter(|since| *since + self.pause(self.attempts) <= now)?;
        let item = self.untried.pop_front().or_else(|| {
            let first = self.refused.iter().position(|(due, _)| *due <= now)?;
            self.refused.remove(first).map(|(_, item)| item)
        })?;
        self.since = Some(now);
        self.attempts = self.attempts.saturating_add(1);
        Some(Item { is_attempt: true, ..item })
    }

    fn pause(&self, earlier: u32) -> Duration {
        if self.is_costly { COSTLY_PAUSE } else { PAUSE }.pause(earlier)
    }

    /// Whether this retained topic waits already. It gets its latest payload when it is sent.
    fn has(&self, item: &Item) -> bool {
        let mut all = self.refused.iter().map(|(_, item)| item).chain(&self.untried);
        item.kind == Kind::Retained && all.any(|other| other.topic == item.topic)
    }

    fn drop_one(&mut self, item: Option<Item>) {
        if let Some(Item { topic, .. }) = item.filter(|_| !std::mem::replace(&mut self.is_dropping, true)) {
            log::warn!("mqtt: the broker refuses {topic}, and {MAX_HELD} messages wait; the oldest are dropped");
        }
    }
}
