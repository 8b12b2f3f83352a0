//! The queue of messages to publish. A message is kept until the broker confirms it, and is resent after an outage. For
//! a retained topic, only the latest payload is kept.
//!
//! A broker can refuse a message with a reason code, by never confirming it, or by closing the connection. To
//! distinguish the last case from an outage, unconfirmed messages become *suspects* and are resent one at a time.
//! Refused messages wait in [`RefusedMessages`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use mutirao_wire as wire;
use mutirao_wire::time::Backoff;
use mutirao_wire::{Body, ErrorAnswer, Message};

use crate::link::{LinkCommand, LinkSender};
use crate::packet;
use crate::refused::{RefusedMessages, topic_kind};

/// The maximum number of unconfirmed publications, unless the broker sets a lower limit.
const WINDOW: usize = 64;

/// The queue length at which new messages are dropped, except for job results.
const MAX_QUEUED: usize = 20_000;

/// How long the broker may take to confirm a message that it has read. The timeout doubles after each late
/// confirmation.
const CONFIRM_TIMEOUT: Backoff = Backoff::new(Duration::from_secs(3), Duration::from_secs(300));

/// How long other messages are held back while a message suspected of causing a disconnect is unconfirmed.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum PublicationKind {
    #[default]
    Retained,
    Result,
    Notice,
}

#[derive(Default)]
pub(super) struct Publication {
    pub(super) topic: String,
    /// Empty for a retained topic, whose payload is looked up when it is sent.
    pub(super) payload: String,
    /// The payload size in bytes, updated each time the message is dequeued.
    pub(super) size: usize,
    pub(super) kind: PublicationKind,
    /// The key of the job that the message is about.
    pub(super) key: Option<String>,
    /// Whether a connection was lost while this message was unconfirmed, so that it may be the cause.
    pub(super) is_suspect: bool,
    /// Whether the message is sent to test if the broker still refuses messages on this kind of topic.
    pub(super) is_probe: bool,
    pub(super) refusals: u32,
}

struct SentPublication {
    packet: u16,
    at: Instant,
    item: Publication,
}

#[derive(Default)]
pub(super) struct MqttOutbox {
    /// The prefix of this master's topics.
    pub(super) base: String,
    pub(super) client: Option<LinkSender>,
    /// Whether the broker has acknowledged the subscription. A disconnect before that is not blamed on any message.
    pub(super) is_subscribed: bool,
    /// The number of results that the broker has neither confirmed nor refused yet. The caller must keep it bounded.
    pub(super) pending_results: usize,
    /// How many messages were queued so far.
    pub(super) total_queued: usize,
    /// The payloads that the broker should retain, by topic.
    retained: BTreeMap<String, String>,
    /// The retained topics with changes that have not been sent yet.
    changed: BTreeSet<String>,
    /// Resent messages and probes, which are sent before all others.
    urgent: VecDeque<Publication>,
    queued: VecDeque<Publication>,
    /// The sent messages that await confirmation, oldest first.
    unconfirmed: VecDeque<SentPublication>,
    /// The ids of packets whose confirmation timed out on this connection. They still count against the broker's limit
    /// on unconfirmed publications.
    abandoned: Vec<u16>,
    /// How many times the broker has confirmed a packet after it timed out.
    late_confirmations: u32,
    last_packet: u16,
    /// The topics that [`MqttOutbox::subscribe`] has subscribed to on this connection.
    subscribed_topics: BTreeSet<String>,
    /// The refused messages, grouped by `topic_kind`, which treats topics that differ only in a worker id as one. There
    /// are about ten groups.
    refused: BTreeMap<String, RefusedMessages>,
    is_dropping: bool,
}

impl MqttOutbox {
    pub(super) fn new(base: String) -> MqttOutbox {
        MqttOutbox { base, ..MqttOutbox::default() }
    }

    /// Publishes a retained payload, unless it is unchanged.
    pub(super) fn retain(&mut self, topic: String, payload: String) {
        if self.retained.get(&topic) != Some(&payload) {
            self.retained.insert(topic.clone(), payload);
            self.changed.insert(topic);
        }
    }

    pub(super) fn remove(&mut self, topic: String) {
        self.retained.remove(&topic);
        self.changed.insert(topic);
    }

    pub(super) fn remove_all(&mut self) {
        self.changed.extend(std::mem::take(&mut self.retained).into_keys());
    }

    /// Republishes all retained topics.
    pub(super) fn republish(&mut self) {
        self.changed.extend(self.retained.keys().cloned());
    }

    /// Publishes a protocol message on this master's subtopic `name`, adding the job's `KEY` if there is one.
    pub(super) fn publish(&mut self, name: &str, key: Option<&str>, body: Body) {
        let kind = if name == "results" { PublicationKind::Result } else { PublicationKind::Notice };
        if kind == PublicationKind::Notice && self.queued.len() >= MAX_QUEUED {
            if !std::mem::replace(&mut self.is_dropping, true) {
                log::warn!(
                    "mqtt: {MAX_QUEUED} messages are waiting for the broker; new ones are dropped, except results"
                );
            }
            return;
        }
        let mut line = Vec::new();
        wire::encode(&Message::plain(body), &mut line);
        let mut payload = String::from_utf8_lossy(line.trim_ascii_end()).into_owned();
        if let Some(key) = key {
            payload.insert_str(1, &format!("\"KEY\":{},", serde_json::Value::from(key)));
        }
        self.pending_results += usize::from(kind == PublicationKind::Result);
        self.total_queued += 1;
        let topic = format!("{}/{name}", self.base);
        self.queued.push_back(Publication {
            topic,
            payload,
            kind,
            key: key.map(str::to_owned),
            ..Publication::default()
        });
    }

    pub(super) fn error(&mut self, key: Option<&str>, error: ErrorAnswer) {
        self.publish("errors", key, Body::Error(Box::new(error)));
    }

    /// Subscribes to an individual topic if the broker does not support wildcards. Otherwise a wildcard filter already
    /// covers it.
    pub(super) fn subscribe(&mut self, topic: String) {
        if let Some(client) = self.client.as_ref().filter(|client| !client.limits.has_wildcards)
            && self.subscribed_topics.insert(topic.clone())
        {
            client.send(LinkCommand::Subscribe(topic));
        }
    }

    /// Stops tracking a topic passed to [`MqttOutbox::subscribe`]. The broker keeps the subscription until the session
    /// ends.
    pub(super) fn forget_subscription(&mut self, topic: &str) {
        self.subscribed_topics.remove(topic);
    }

    /// Acknowledges an incoming message, so that the broker does not redeliver it.
    pub(super) fn acknowledge(&self, ack: Option<u16>) {
        if let Some((client, packet)) = self.client.as_ref().zip(ack) {
            client.send(LinkCommand::Send(packet::acknowledge(packet)));
        }
    }

    /// Handles the broker's answer to a publication.
    pub(super) fn on_confirmed(&mut self, packet: u16, code: u8, now: Instant) {
        if let Some(at) = self.abandoned.iter().position(|it| *it == packet) {
            self.abandoned.swap_remove(at);
            self.late_confirmations = self.late_confirmations.saturating_add(1);
        }
        let at = self.unconfirmed.iter().position(|sent| sent.packet == packet);
        let Some(SentPublication { item, .. }) = at.and_then(|at| self.unconfirmed.remove(at)) else { return };
        if code >= 0x80 {
            let reason = format!("the broker refuses the message ({})", packet::reason(code));
            return self.refuse(Publication { is_suspect: false, ..item }, &reason, now);
        }
        self.pending_results -= usize::from(item.kind == PublicationKind::Result);
        self.is_dropping &= !self.queued.is_empty();
        let released = self.refused.get_mut(&topic_kind(&item.topic)).map(|refused| refused.on_confirmed(&item));
        for item in released.into_iter().flatten().rev() {
            self.pending_results += usize::from(item.kind == PublicationKind::Result);
            self.queued.push_front(Publication { is_probe: false, ..item });
        }
    }

    /// Handles proof that the broker has read everything sent before `until`. Messages that it should have confirmed by
    /// then count as refused.
    pub(super) fn on_read_up_to(&mut self, until: Instant, now: Instant) {
        while self
            .unconfirmed
            .front()
            .is_some_and(|sent| sent.at + CONFIRM_TIMEOUT.delay(self.late_confirmations) <= until)
            && let Some(SentPublication { packet, item, .. }) = self.unconfirmed.pop_front()
        {
            self.abandoned.push(packet);
            self.refuse(Publication { is_suspect: false, ..item }, "the broker does not confirm the message", now);
        }
        if self.abandoned.len() * 2 >= self.window() {
            self.close(LinkCommand::Reconnect);
        }
    }

    fn refuse(&mut self, item: Publication, reason: &str, now: Instant) {
        self.pending_results -= usize::from(item.kind == PublicationKind::Result);
        self.refused.entry(topic_kind(&item.topic)).or_default().add(item, reason, now);
    }

    /// Closes the connection gracefully with the given command.
    pub(super) fn close(&mut self, command: LinkCommand) {
        if let Some(client) = self.client.take() {
            client.send(command);
        }
    }

    /// Requeues unconfirmed messages after a disconnect. `code` is the broker's reason code, if it gave one.
    pub(super) fn on_disconnected(&mut self, code: Option<u8>, now: Instant) {
        let is_lost = self.client.take().is_some();
        self.is_subscribed = false;
        self.abandoned.clear();
        self.subscribed_topics.clear();
        if self.unconfirmed.front().is_some_and(|sent| is_lost && sent.item.is_suspect)
            && let Some(SentPublication { item, .. }) = self.unconfirmed.pop_front()
        {
            let why = code.map_or_else(|| "check its access list and its size limit".to_owned(), packet::reason);
            self.refuse(item, &format!("the broker closes the connection on receiving this message ({why})"), now);
        }
        while let Some(SentPublication { item, .. }) = self.unconfirmed.pop_back() {
            self.urgent.push_front(Publication { is_suspect: is_lost, ..item });
        }
    }

    /// Retries refused messages whose backoff has expired.
    pub(super) fn tick(&mut self, now: Instant) {
        if self.is_subscribed && self.urgent.is_empty() {
            self.urgent.extend(self.refused.values_mut().filter_map(|refused| refused.next_attempt(now)));
            self.pending_results += self.urgent.iter().filter(|item| item.kind == PublicationKind::Result).count();
        }
    }

    /// Sends queued messages until the limit on unconfirmed publications is reached.
    pub(super) fn flush(&mut self, now: Instant) {
        while self.is_subscribed
            && self.unconfirmed.len() + self.abandoned.len() < self.window()
            && let Some(item) = self.next(now)
        {
            let is_result = item.kind == PublicationKind::Result;
            let admitted = match self.refused.get_mut(&topic_kind(&item.topic)) {
                Some(refused) => refused.admit(item),
                None => Some(item),
            };
            match admitted {
                Some(item) => self.send(item, now),
                None => self.pending_results -= usize::from(is_result),
            }
        }
    }

    fn window(&self) -> usize {
        self.client.as_ref().map_or(0, |client| client.limits.window.min(WINDOW))
    }

    /// The next message to send. Returns `None` while a message suspected of causing a disconnect must be the only one
    /// in flight.
    fn next(&mut self, now: Instant) -> Option<Publication> {
        let is_next_suspect = self.urgent.front().or(self.queued.front()).is_some_and(|item| item.is_suspect);
        let last = self.unconfirmed.back();
        if last.is_some_and(|last| now < last.at + ISOLATION_TIMEOUT && (last.item.is_suspect || is_next_suspect)) {
            return None;
        }
        let changed = || self.changed.pop_first().map(|topic| Publication { topic, ..Publication::default() });
        let item = self.urgent.pop_front().or_else(changed).or_else(|| self.queued.pop_front())?;
        Some(Publication { size: self.payload(&item).len(), ..item })
    }

    /// The current payload of a publication. It is empty for a removed retained topic, which clears that topic at the
    /// broker.
    fn payload<'a>(&'a self, item: &'a Publication) -> &'a str {
        self.retained.get(&item.topic).filter(|_| item.kind == PublicationKind::Retained).unwrap_or(&item.payload)
    }

    fn send(&mut self, item: Publication, now: Instant) {
        let Some(client) = &self.client else { return };
        let is_used =
            |packet| self.abandoned.contains(&packet) || self.unconfirmed.iter().any(|it| it.packet == packet);
        let mut packet = self.last_packet.wrapping_add(1);
        while packet <= packet::SUBSCRIBE_PACKET_ID || is_used(packet) {
            packet = packet.wrapping_add(1);
        }
        self.last_packet = packet;
        let is_retained = item.kind == PublicationKind::Retained && client.limits.retains;
        let has_qos = client.limits.qos > 0;
        let bytes = match has_qos {
            true => packet::publish(packet, &item.topic, self.payload(&item), is_retained, client.limits.is_v5),
            false => packet::publish_qos0(&item.topic, self.payload(&item), is_retained),
        };
        if bytes.len() > client.limits.max_packet_bytes {
            let reason = format!("the broker takes packets of at most {} bytes", client.limits.max_packet_bytes);
            return self.refuse(Publication { is_suspect: false, ..item }, &reason, now);
        }
        client.send(if has_qos { LinkCommand::Send(bytes) } else { LinkCommand::SendQos0(packet, bytes) });
        self.unconfirmed.push_back(SentPublication { packet, at: now, item });
    }

    /// Whether the oldest unconfirmed message has used up half of its timeout.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.unconfirmed.front().is_some_and(|sent| sent.at + CONFIRM_TIMEOUT.delay(self.late_confirmations) / 2 <= now)
    }

    /// Whether the first `count` messages that were queued have all left the queue.
    pub(super) fn has_sent(&self, count: usize) -> bool {
        self.queued.len() <= self.total_queued - count
    }

    /// Whether new jobs should be held back, so that their responses are not dropped.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.queued.len() >= MAX_QUEUED * 3 / 4
    }

    /// Whether all messages have been either confirmed or refused.
    pub(super) fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.urgent.is_empty() && self.queued.is_empty() && self.unconfirmed.is_empty()
    }
}

#[cfg(test)]
mod tests;
