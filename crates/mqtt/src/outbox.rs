//! What waits to be published. A message is kept until the broker has confirmed it, and is sent again after an outage.
//! Of a retained topic only the latest payload is kept.
//!
//! A broker refuses a message with a reason code, by never confirming it, or by closing the connection. To tell the
//! last from an outage, what was unconfirmed is sent again one by one. Refused messages wait in [`Refused`].

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire as wire;
use mutirao_wire::time::Backoff;
use mutirao_wire::{Body, ErrorAnswer, Message};

use crate::link::{Client, Order};
use crate::packet;
use crate::refused::{Refused, kind_of};

/// Publications that may be unconfirmed at a time, unless the broker allows fewer.
const WINDOW: usize = 64;

/// While this many messages wait, new ones are dropped, except results.
const MAX_QUEUED: usize = 20_000;

/// How long the broker may take to confirm a message that it has read. This doubles whenever it confirms one later.
const CONFIRM_WITHIN: Backoff = Backoff::new(Duration::from_secs(3), Duration::from_secs(300));

/// How long an unconfirmed suspect keeps other messages back.
const ALONE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Kind {
    #[default]
    Retained,
    Result,
    Notice,
}

#[derive(Default)]
pub(super) struct Item {
    pub(super) topic: String,
    /// Empty for a retained topic, whose payload is looked up when it is sent.
    pub(super) payload: String,
    /// The size of the payload when it was last due, in bytes.
    pub(super) size: usize,
    pub(super) kind: Kind,
    /// That of its job.
    pub(super) key: Option<String>,
    /// Whether a connection has ended while it was unconfirmed.
    pub(super) is_suspect: bool,
    /// Whether it is sent to see if the broker still refuses such messages.
    pub(super) is_attempt: bool,
    pub(super) refusals: u32,
}

struct Sent {
    packet: u16,
    at: Instant,
    item: Item,
}

#[derive(Default)]
pub(super) struct Outbox {
    /// The beginning of this master's topics.
    pub(super) base: String,
    pub(super) client: Option<Client>,
    /// Whether the broker has answered the subscription. A connection that ends earlier is no message's fault.
    pub(super) is_subscribed: bool,
    /// Results that the broker has neither confirmed nor refused yet. The caller limits them.
    pub(super) results: usize,
    /// How many messages were queued so far.
    pub(super) told: usize,
    /// What the broker should retain, by topic.
    retained: SortedMap<String, String>,
    /// The topics whose changes are not sent yet.
    changed: SortedSet<String>,
    /// Suspects and attempts. They go first.
    urgent: VecDeque<Item>,
    queued: VecDeque<Item>,
    /// The oldest first.
    unconfirmed: VecDeque<Sent>,
    /// The numbers of packets that were given up on this connection. They still take up the broker's window.
    abandoned: Vec<u16>,
    /// How often the broker has confirmed such a packet after all.
    late: u32,
    last_packet: u16,
    /// The topics that [`Outbox::follow`] has subscribed to on this connection.
    followed: SortedSet<String>,
    /// By the kind of topic, of which there are about ten.
    refused: SortedMap<String, Refused>,
    is_dropping: bool,
}

impl Outbox {
    pub(super) fn new(base: String) -> Outbox {
        Outbox { base, ..Outbox::default() }
    }

    /// Has the broker retain this payload, unless it does already.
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

    /// Publishes everything that is retained once more.
    pub(super) fn repeat(&mut self) {
        self.changed.extend(self.retained.keys().cloned());
    }

    /// Publishes a message of the protocol on the topic `name` of this master, with the `KEY` of its job if it has one.
    pub(super) fn tell(&mut self, name: &str, key: Option<&str>, body: Body) {
        let kind = if name == "results" { Kind::Result } else { Kind::Notice };
        if kind == Kind::Notice && self.queued.len() >= MAX_QUEUED {
            if !std::mem::replace(&mut self.is_dropping, true) {
                log::warn!("mqtt: {MAX_QUEUED} messages wait for the broker; new ones are dropped, except results");
            }
            return;
        }
        let mut line = Vec::new();
        wire::encode(&Message::plain(body), &mut line);
        let mut payload = String::from_utf8_lossy(line.trim_ascii_end()).into_owned();
        if let Some(key) = key {
            payload.insert_str(1, &format!("\"KEY\":{},", serde_json::Value::from(key)));
        }
        self.results += usize::from(kind == Kind::Result);
        self.told += 1;
        let topic = format!("{}/{name}", self.base);
        self.queued.push_back(Item { topic, payload, kind, key: key.map(str::to_owned), ..Item::default() });
    }

    pub(super) fn error(&mut self, key: Option<&str>, error: ErrorAnswer) {
        self.tell("errors", key, Body::Error(Box::new(error)));
    }

    /// Subscribes to a topic that a wildcard would cover, if the broker has no wildcards.
    pub(super) fn follow(&mut self, topic: String) {
        if let Some(client) = self.client.as_ref().filter(|client| !client.terms.has_wildcards)
            && self.followed.insert(topic.clone())
        {
            client.order(Order::Subscribe(topic));
        }
    }

    /// Forgets a topic of [`Outbox::follow`]. Its subscription ends with the session.
    pub(super) fn unfollow(&mut self, topic: &str) {
        self.followed.remove(topic);
    }

    /// Tells the broker that it need not send a message again.
    pub(super) fn acknowledge(&self, ack: Option<u16>) {
        if let Some((client, packet)) = self.client.as_ref().zip(ack) {
            client.order(Order::Send(packet::acknowledge(packet)));
        }
    }

    /// Takes the broker's answer to a publication.
    pub(super) fn confirmed(&mut self, packet: u16, code: u8, now: Instant) {
        if let Some(at) = self.abandoned.iter().position(|it| *it == packet) {
            self.abandoned.swap_remove(at);
            self.late = self.late.saturating_add(1);
        }
        let at = self.unconfirmed.iter().position(|sent| sent.packet == packet);
        let Some(Sent { item, .. }) = at.and_then(|at| self.unconfirmed.remove(at)) else { return };
        if code >= 0x80 {
            let how = format!("the broker refuses it ({})", packet::reason(code));
            return self.refuse(Item { is_suspect: false, ..item }, &how, now);
        }
        self.results -= usize::from(item.kind == Kind::Result);
        self.is_dropping &= !self.queued.is_empty();
        let released = self.refused.get_mut(&kind_of(&item.topic)).map(|refused| refused.confirmed(&item));
        for item in released.into_iter().flatten().rev() {
            self.results += usize::from(item.kind == Kind::Result);
            self.queued.push_front(Item { is_attempt: false, ..item });
        }
    }

    /// The broker has read all that was sent before `until`. Gives up what it should have confirmed by then.
    pub(super) fn has_read(&mut self, until: Instant, now: Instant) {
        while self.unconfirmed.front().is_some_and(|sent| sent.at + CONFIRM_WITHIN.pause(self.late) <= until)
            && let Some(Sent { packet, item, .. }) = self.unconfirmed.pop_front()
        {
            self.abandoned.push(packet);
            self.refuse(Item { is_suspect: false, ..item }, "the broker does not confirm it", now);
        }
        if self.abandoned.len() * 2 >= self.window() {
            self.close(Order::Reconnect);
        }
    }

    fn refuse(&mut self, item: Item, how: &str, now: Instant) {
        self.results -= usize::from(item.kind == Kind::Result);
        self.refused.entry(kind_of(&item.topic)).or_default().add(item, how, now);
    }

    /// Ends the connection on purpose.
    pub(super) fn close(&mut self, order: Order) {
        if let Some(client) = self.client.take() {
            client.order(order);
        }
    }

    /// `code`: the broker's reason, if it gave one.
    pub(super) fn disconnected(&mut self, code: Option<u8>, now: Instant) {
        let is_lost = self.client.take().is_some();
        self.is_subscribed = false;
        self.abandoned.clear();
        self.followed.clear();
        if self.unconfirmed.front().is_some_and(|sent| is_lost && sent.item.is_suspect)
            && let Some(Sent { item, .. }) = self.unconfirmed.pop_front()
        {
            let why = code.map_or_else(|| "check its access list and its size limit".to_owned(), packet::reason);
            self.refuse(item, &format!("the broker closes the connection at it ({why})"), now);
        }
        while let Some(Sent { item, .. }) = self.unconfirmed.pop_back() {
            self.urgent.push_front(Item { is_suspect: is_lost, ..item });
        }
    }

    /// Tries refused messages again when their time has come.
    pub(super) fn tick(&mut self, now: Instant) {
        if self.is_subscribed && self.urgent.is_empty() {
            self.urgent.extend(self.refused.values_mut().filter_map(|refused| refused.next_attempt(now)));
            self.results += self.urgent.iter().filter(|item| item.kind == Kind::Result).count();
        }
    }

    /// Sends as much as the window allows.
    pub(super) fn flush(&mut self, now: Instant) {
        while self.is_subscribed
            && self.unconfirmed.len() + self.abandoned.len() < self.window()
            && let Some(item) = self.next(now)
        {
            let is_result = item.kind == Kind::Result;
            let admitted = match self.refused.get_mut(&kind_of(&item.topic)) {
                Some(refused) => refused.admit(item),
                None => Some(item),
            };
            match admitted {
                Some(item) => self.send(item, now),
                None => self.results -= usize::from(is_result),
            }
        }
    }

    fn window(&self) -> usize {
        self.client.as_ref().map_or(0, |client| client.terms.window.min(WINDOW))
    }

    /// The next message, unless a suspect must be alone on the connection.
    fn next(&mut self, now: Instant) -> Option<Item> {
        let is_next_suspect = self.urgent.front().or(self.queued.front()).is_some_and(|item| item.is_suspect);
        let last = self.unconfirmed.back();
        if last.is_some_and(|last| now < last.at + ALONE && (last.item.is_suspect || is_next_suspect)) {
            return None;
        }
        let changed = || self.changed.pop_first().map(|topic| Item { topic, ..Item::default() });
        let item = self.urgent.pop_front().or_else(changed).or_else(|| self.queued.pop_front())?;
        Some(Item { size: self.payload(&item).len(), ..item })
    }

    /// An empty payload removes a retained topic.
    fn payload<'a>(&'a self, item: &'a Item) -> &'a str {
        self.retained.get(&item.topic).filter(|_| item.kind == Kind::Retained).unwrap_or(&item.payload)
    }

    fn send(&mut self, item: Item, now: Instant) {
        let Some(client) = &self.client else { return };
        let is_used =
            |packet| self.abandoned.contains(&packet) || self.unconfirmed.iter().any(|it| it.packet == packet);
        let mut packet = self.last_packet.wrapping_add(1);
        while packet <= packet::SUBSCRIPTION || is_used(packet) {
            packet = packet.wrapping_add(1);
        }
        self.last_packet = packet;
        let is_retained = item.kind == Kind::Retained && client.terms.retains;
        let has_qos = client.terms.qos > 0;
        let bytes = match has_qos {
            true => packet::publish(packet, &item.topic, self.payload(&item), is_retained, client.terms.is_v5),
            false => packet::publish_unconfirmed(&item.topic, self.payload(&item), is_retained),
        };
        if bytes.len() > client.terms.largest {
            let how = format!("the broker takes packets of at most {} bytes", client.terms.largest);
            return self.refuse(Item { is_suspect: false, ..item }, &how, now);
        }
        client.order(if has_qos { Order::Send(bytes) } else { Order::SendUnconfirmed(packet, bytes) });
        self.unconfirmed.push_back(Sent { packet, at: now, item });
    }

    /// Whether a message has been unconfirmed for so long that it will soon be given up.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.unconfirmed.front().is_some_and(|sent| sent.at + CONFIRM_WITHIN.pause(self.late) / 2 <= now)
    }

    /// Whether the first `count` messages that were queued have all left the queue.
    pub(super) fn has_sent(&self, count: usize) -> bool {
        self.queued.len() <= self.told - count
    }

    /// Whether answers to further jobs should wait, so that none is dropped.
    pub(super) fn is_crowded(&self) -> bool {
        self.queued.len() >= MAX_QUEUED * 3 / 4
    }

    /// Whether nothing but refused messages is left.
    pub(super) fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.urgent.is_empty() && self.queued.is_empty() && self.unconfirmed.is_empty()
    }
}

#[cfg(test)]
mod tests;
