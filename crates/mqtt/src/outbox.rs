//! What waits to be published. A message is kept until the broker has confirmed it, and is sent again after an outage.
//! Of a retained topic only the latest payload is kept.

use std::collections::VecDeque;

use mutirao_sorted::SortedMap;
use mutirao_wire as wire;
use mutirao_wire::{Body, ErrorAnswer, Message};
use rumqttc::{Client, ManualAck, PublishOptions};

/// Publications that may be unconfirmed at a time.
const WINDOW: usize = 64;

/// While this many messages wait, new ones are dropped, except results.
const MAX_QUEUED: usize = 20_000;

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Retained,
    Result,
    Notice,
}

struct Item {
    topic: String,
    payload: String,
    kind: Kind,
}

#[derive(Default)]
pub(super) struct Outbox {
    /// The beginning of this master's topics.
    pub(super) base: String,
    pub(super) client: Option<Client>,
    /// Results that the broker has not confirmed yet. The caller limits them.
    pub(super) results: usize,
    /// What the broker should retain, by topic.
    retained: SortedMap<String, String>,
    /// The changes to that which are not sent yet. An empty payload removes the topic.
    changed: SortedMap<String, String>,
    queued: VecDeque<Item>,
    /// A broker confirms in the order in which it receives.
    unconfirmed: VecDeque<Item>,
    is_dropping: bool,
}

impl Outbox {
    pub(super) fn new(base: String) -> Outbox {
        Outbox { base, ..Outbox::default() }
    }

    /// Has the broker retain this payload, unless it does already.
    pub(super) fn retain(&mut self, topic: String, payload: String) {
        if self.retained.get(&topic) != Some(&payload) {
            self.retained.insert(topic.clone(), payload.clone());
            self.changed.insert(topic, payload);
        }
    }

    pub(super) fn remove(&mut self, topic: String) {
        self.retained.remove(&topic);
        self.changed.insert(topic, String::new());
    }

    pub(super) fn remove_all(&mut self) {
        self.changed.extend(std::mem::take(&mut self.retained).into_keys().map(|topic| (topic, String::new())));
    }

    /// Publishes everything that is retained once more.
    pub(super) fn repeat(&mut self) {
        self.changed.extend(self.retained.clone());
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
        self.queued.push_back(Item { topic: format!("{}/{name}", self.base), payload, kind });
    }

    pub(super) fn error(&mut self, key: Option<&str>, error: ErrorAnswer) {
        self.tell("errors", key, Body::Error(Box::new(error)));
    }

    /// Tells the broker that it need not send a message again.
    pub(super) fn acknowledge(&self, ack: Option<ManualAck>) {
        if let Some((client, ack)) = self.client.as_ref().zip(ack) {
            // This fails only if the connection is gone, which is reported anyway.
            let _ = client.try_manual_ack(ack);
        }
    }

    pub(super) fn confirmed(&mut self) {
        self.results -= usize::from(self.unconfirmed.pop_front().is_some_and(|item| item.kind == Kind::Result));
        self.is_dropping &= !self.queued.is_empty();
    }

    pub(super) fn disconnected(&mut self) {
        self.client = None;
        while let Some(item) = self.unconfirmed.pop_back() {
            match item.kind {
                Kind::Retained => _ = self.changed.entry(item.topic).or_insert(item.payload),
                Kind::Result | Kind::Notice => self.queued.push_front(item),
            }
        }
    }

    /// Sends as much as the window allows.
    pub(super) fn flush(&mut self) {
        let Some(client) = &self.client else { return };
        while self.unconfirmed.len() < WINDOW {
            let changed =
                self.changed.pop_first().map(|(topic, payload)| Item { topic, payload, kind: Kind::Retained });
            let Some(item) = changed.or_else(|| self.queued.pop_front()) else { return };
            let options = PublishOptions::at_least_once().retain(item.kind == Kind::Retained);
            // As in `acknowledge`.
            let _ = client.try_publish(&item.topic, item.payload.as_str(), options);
            self.unconfirmed.push_back(item);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.queued.is_empty() && self.unconfirmed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::ErrorCode;

    use super::*;

    #[test]
    fn without_a_broker_it_stays_bounded_and_keeps_results() {
        let mut outbox = Outbox::new("m".into());
        for number in 0..MAX_QUEUED + 10 {
            outbox.error(None, ErrorAnswer::new("SUBMIT", ErrorCode::Busy, "no"));
            outbox.retain("m/state".into(), number.to_string());
        }
        outbox.tell("results", Some("a\"b"), Body::Load);
        assert_eq!((outbox.queued.len(), outbox.changed.len(), outbox.results), (MAX_QUEUED + 1, 1, 1));
        assert_eq!(outbox.queued.back().unwrap().payload, r#"{"KEY":"a\"b","TASK":"LOAD"}"#);
    }
}
