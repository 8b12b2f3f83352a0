//! Gossip metrics: datagram and member counts.

use mutirao_core::CoreView;
use mutirao_wire::gossip::State;

use super::page::MetricValue::{Counter, Gauge};
use super::page::MetricsPage;

/// Datagram counters for the gossip port since startup. The number of valid incoming gossip packets is not kept here,
/// because the core counts them.
#[derive(Default)]
pub(crate) struct PacketCounts {
    /// Datagrams that are malformed, or not encrypted with an accepted secret.
    pub(crate) unreadable: u64,
    pub(crate) echoes: u64,
    pub(crate) received_bytes: u64,
    sent: u64,
    sent_bytes: u64,
    send_errors: u64,
}

impl PacketCounts {
    /// Records a sent packet of the given length, or a failed send for `None`.
    pub(crate) fn count_sent(&mut self, bytes: Option<usize>) {
        *(if bytes.is_some() { &mut self.sent } else { &mut self.send_errors }) += 1;
        self.sent_bytes += bytes.unwrap_or(0) as u64;
    }

    pub(super) fn add_to(&self, page: &mut MetricsPage, node: CoreView<'_>) {
        page.metric("gossip_packets_received", "Datagrams received on the gossip port.")
            .add(&[("result", "accepted")], Counter(node.accepted_packets()))
            .add(&[("result", "rejected")], Counter(node.rejected_packets()))
            .add(&[("result", "unreadable")], Counter(self.unreadable))
            .add(&[("result", "echo")], Counter(self.echoes));
        page.scalar("gossip_packets_sent", "Packets sent over UDP.", Counter(self.sent));
        page.scalar("gossip_send_errors", "Packets that could not be sent over UDP.", Counter(self.send_errors));
        page.scalar("gossip_received_bytes", "Size of the datagrams received.", Counter(self.received_bytes));
        page.scalar("gossip_sent_bytes", "Size of the packets sent over UDP.", Counter(self.sent_bytes));
        page.scalar("gossip_udp", "0 while gossip uses only TCP.", Gauge(node.gossips_over_udp().into()));
        let members = page.metric("gossip_members", "Masters known by gossip, including this one.");
        for state in State::ALL {
            members.add(&[("state", state.as_str())], Gauge(node.count_members(state) as u64));
        }
    }
}
