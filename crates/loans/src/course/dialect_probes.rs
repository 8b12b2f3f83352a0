//! Detects peers of generation 2026/2 that close the connection on any message of another generation.
//!
//! A *probe* is a message of generation 2026/2. A strict peer disconnects on this node's usual first message, and so
//! would never read a probe sent after it. Every fourth connection therefore starts with the probe instead.
//!
//! A native node answers the probe too, so one answer proves nothing. After the first answer, the usual message is sent
//! as well. Only an answer to a later probe marks the peer as generation 2026/2.

use std::collections::BTreeMap;

use mutirao_wire::Address;

/// The number of connections that must close without an answer before each probe.
const DISCONNECTS_PER_PROBE: u8 = 3;

/// Maximum number of addresses tracked. Exceeding it clears the table.
const MAX_ADDRESSES: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct DialectProbe {
    disconnects: u8,
    /// The sequence number of the heartbeat in whose place the unanswered probe was sent.
    replaced: Option<u64>,
    has_answered: bool,
}

/// The probe state of each peer that has only closed connections so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct DialectProbes(BTreeMap<Address, DialectProbe>);

impl DialectProbes {
    /// Records that the peer at `address` closed a connection instead of answering.
    pub fn on_disconnect(&mut self, address: &Address) {
        if self.0.len() >= MAX_ADDRESSES && !self.0.contains_key(address) {
            self.0.clear();
        }
        let probe = self.0.entry(address.clone()).or_default();
        probe.disconnects = DISCONNECTS_PER_PROBE.min(probe.disconnects + 1);
    }

    /// Returns whether to send the probe instead of the usual first message. `sequence` is that message's number, if it
    /// is a heartbeat.
    pub fn start_if_due(&mut self, address: &Address, sequence: u64) -> bool {
        let Some(probe) = self.0.get_mut(address) else { return false };
        probe.replaced = (probe.disconnects == DISCONNECTS_PER_PROBE).then_some(sequence);
        probe.disconnects %= DISCONNECTS_PER_PROBE;
        probe.replaced.is_some()
    }

    /// Handles an answer in generation 2026/2. A peer's first answer is inconclusive, because native nodes answer
    /// probes too. In that case, returns the sequence number of the usual first message, which must be sent now.
    pub fn on_answer(&mut self, address: &Address) -> Option<u64> {
        let probe = self.0.get_mut(address)?;
        probe.replaced.take().filter(|_| !std::mem::replace(&mut probe.has_answered, true))
    }

    /// Stops probing `address`, because its protocol generation is now known.
    pub fn remove(&mut self, address: &Address) {
        self.0.remove(address);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_second_answer_of_a_peer_that_disconnects_is_trusted() {
        let address: Address = "10.0.0.1:9101".parse().unwrap();
        let mut probes = DialectProbes::default();
        for expected in [Some(7), None] {
            for _ in 0..DISCONNECTS_PER_PROBE {
                assert!(!probes.start_if_due(&address, 1));
                probes.on_disconnect(&address);
            }
            assert!(probes.start_if_due(&address, 7));
            assert_eq!(probes.on_answer(&address), expected);
        }
    }
}
