//! The subscriptions of one connection. They are requested one packet at a time, within the broker's limits.

use std::collections::VecDeque;

use crate::limits::BrokerLimits;
use crate::packet;

/// A topic, which may have wildcards, and its QoS.
pub(super) type TopicFilter = (String, u8);

/// The maximum number of filters per packet. Some brokers accept no more.
const MAX_FILTERS: usize = 8;

#[derive(Default)]
pub(super) struct Subscriptions {
    waiting: VecDeque<TopicFilter>,
    /// The filters in the packet that the broker has not answered yet.
    in_flight: Vec<TopicFilter>,
}

impl Subscriptions {
    /// Queues a subscription, unless the broker's limits rule it out.
    pub(super) fn add(&mut self, (topic, qos): TopicFilter, limits: BrokerLimits) {
        let filter = [(topic, qos.min(limits.qos))];
        let [(topic, _)] = &filter;
        if packet::subscribe(&filter, limits.is_v5).len() > limits.max_packet_bytes {
            log::warn!(
                "mqtt: the broker's packet size limit of {} bytes is too small to subscribe to {topic}",
                limits.max_packet_bytes
            );
        } else if limits.has_wildcards || !topic.contains(['+', '#']) {
            self.waiting.extend(filter);
        }
    }

    /// Builds the next SUBSCRIBE packet, if filters are waiting and the previous packet has been acknowledged.
    pub(super) fn next_packet(&mut self, limits: BrokerLimits) -> Option<Vec<u8>> {
        if !self.in_flight.is_empty() || self.waiting.is_empty() {
            return None;
        }
        let waiting = self.waiting.make_contiguous();
        let fits = |count: &usize| packet::subscribe(&waiting[..*count], limits.is_v5).len() <= limits.max_packet_bytes;
        let count = (1..=waiting.len().min(MAX_FILTERS)).rfind(fits)?;
        self.in_flight.extend(self.waiting.drain(..count));
        Some(packet::subscribe(&self.in_flight, limits.is_v5))
    }

    /// Handles the broker's answer, which has a code for each filter.
    pub(super) fn on_suback(&mut self, codes: &[u8]) {
        for ((topic, qos), code) in self.in_flight.drain(..).zip(codes) {
            if *code >= 0x80 {
                log::warn!("mqtt: the broker refuses a subscription to {topic}; check its access list");
            } else if *code < qos {
                log::warn!(
                    "mqtt: the broker grants only QoS 0 (no delivery guarantee) for {topic}, so jobs can be lost"
                );
            }
        }
    }

    /// Whether the broker has answered every subscription.
    pub(super) fn all_acknowledged(&self) -> bool {
        self.in_flight.is_empty() && self.waiting.is_empty()
    }
}
