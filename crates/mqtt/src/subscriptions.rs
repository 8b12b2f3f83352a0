//! The subscriptions of one connection. They are asked for in packets that the broker's terms allow, one packet at a time.

use std::collections::VecDeque;

use crate::packet;
use crate::terms::Terms;

/// A topic, which may have wildcards, and its QoS.
pub(super) type Filter = (String, u8);

/// Some brokers take no more in one packet.
const MAX_FILTERS: usize = 8;

#[derive(Default)]
pub(super) struct Subscriptions {
    waiting: VecDeque<Filter>,
    /// Those of the packet that the broker has not answered yet.
    asked: Vec<Filter>,
}

impl Subscriptions {
    /// Adds one, unless the terms forbid it.
    pub(super) fn add(&mut self, (topic, qos): Filter, terms: Terms) {
        let filter = [(topic, qos.min(terms.qos))];
        let [(topic, _)] = &filter;
        if packet::subscribe(&filter, terms.is_v5).len() > terms.largest {
            log::warn!("mqtt: the broker's packets of {} bytes are too small to subscribe to {topic}", terms.largest);
        } else if terms.has_wildcards || !topic.contains(['+', '#']) {
            self.waiting.extend(filter);
        }
    }

    /// The next packet, if one is needed and the previous one is answered.
    pub(super) fn next_packet(&mut self, terms: Terms) -> Option<Vec<u8>> {
        if !self.asked.is_empty() || self.waiting.is_empty() {
            return None;
        }
        let waiting = self.waiting.make_contiguous();
        let fits = |count: &usize| packet::subscribe(&waiting[..*count], terms.is_v5).len() <= terms.largest;
        let count = (1..=waiting.len().min(MAX_FILTERS)).rfind(fits)?;
        self.asked.extend(self.waiting.drain(..count));
        Some(packet::subscribe(&self.asked, terms.is_v5))
    }

    /// Takes the broker's answer, which has a code for each filter.
    pub(super) fn answered(&mut self, codes: &[u8]) {
        for ((topic, qos), code) in self.asked.drain(..).zip(codes) {
            if *code >= 0x80 {
                log::warn!("mqtt: the broker refuses a subscription to {topic}; check its access list");
            } else if *code < qos {
                log::warn!("mqtt: the broker grants only QoS 0 for {topic}, so jobs can be lost");
            }
        }
    }

    /// Whether the broker has answered all of them.
    pub(super) fn are_answered(&self) -> bool {
        self.asked.is_empty() && self.waiting.is_empty()
    }
}
