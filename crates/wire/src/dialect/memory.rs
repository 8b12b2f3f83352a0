//! Remembers which dialect the peer at each address speaks.

use std::collections::BTreeMap;

use super::Dialect;
use crate::{Address, MAX_DIALECTS};

/// Remembers which dialect the peer at each address speaks. It is either configured with
/// `--peer host:port,dialect=NAME` or detected.
///
/// If no dialect is configured, each connection opens with the universal heartbeat, which every generation understands.
/// So a native node that replaces an older program at the same address is recognised immediately. Other forms are tried
/// only on a peer that does not answer the universal heartbeat:
///
/// ```text
///             unanswered               unanswered                  unanswered
///   universal ──────────> Trying(seed) ──────────> Trying(2026-1) ───────────> universal
///                              │ answered
///                              v           unanswered
///                         Proved(seed) ──────────────> Strict(seed)
/// ```
///
/// `Proved` tries the universal form once more, because a peer that crashed at that moment looks the same as one that
/// rejects the form.
#[derive(Clone, Debug, Default)]
pub struct DialectMemory {
    entries: BTreeMap<Address, DialectEntry>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct DialectEntry {
    configured: Option<Dialect>,
    detected: Option<Dialect>,
    stage: DetectionStage,
}

/// The progress of dialect detection, which determines the heartbeat that opens the next connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum DetectionStage {
    /// Open with the universal heartbeat, which combines the fields of all generations, or with the native one if the
    /// peer is known to be native.
    #[default]
    Universal,
    /// Try this dialect, because the peer did not answer other forms.
    Trying(Dialect),
    /// The peer answered this dialect but not the universal heartbeat, which gets one more try.
    Proved(Dialect),
    /// Always use this dialect. The peer refused the universal heartbeat both before and after it answered this
    /// dialect.
    Strict(Dialect),
}

impl DialectMemory {
    /// Records the dialect that the operator configured for the peer. Detection never overrides it.
    pub fn tell(&mut self, address: &Address, dialect: Dialect) {
        self.entries.entry(address.clone()).or_default().configured = Some(dialect);
    }

    /// Whether the operator has configured a dialect other than `native` for the peer.
    pub fn is_configured_course(&self, address: &Address) -> bool {
        self.entries
            .get(address)
            .and_then(|entry| entry.configured)
            .is_some_and(|configured| configured != Dialect::Native)
    }

    /// Records the dialect that the peer was seen to use. Returns whether it is new, and so worth storing.
    pub fn learn(&mut self, address: &Address, dialect: Dialect) -> bool {
        let Some(entry) = self.entry(address) else { return false };
        entry.stage = match entry.stage {
            _ if dialect == Dialect::Native => DetectionStage::Universal,
            DetectionStage::Trying(tried) => DetectionStage::Proved(tried),
            stage => stage,
        };
        // 2025/2 and 2026/1 have the same heartbeats. A peer that was found to speak 2025/2 keeps that dialect.
        let is_ambiguous = entry.detected == Some(Dialect::Gen2025_2) && dialect == Dialect::Gen2026_1;
        let is_new = entry.detected != Some(dialect) && !is_ambiguous;
        if is_new {
            entry.detected = Some(dialect);
        }
        is_new
    }

    /// The dialect with which to open the next connection to this address. `None` means the universal heartbeat.
    ///
    /// For a third-party peer this is `None` even if its dialect has been detected, as long as it answers the universal
    /// heartbeat.
    pub fn get(&self, address: &Address) -> Option<Dialect> {
        let entry = self.entries.get(address)?;
        let detected = match entry.stage {
            DetectionStage::Trying(dialect) | DetectionStage::Strict(dialect) => Some(dialect),
            DetectionStage::Universal | DetectionStage::Proved(_) => {
                entry.detected.filter(|detected| *detected == Dialect::Native)
            }
        };
        entry.configured.or(detected)
    }

    /// Like [`DialectMemory::get`], but never returns a dialect that is only being probed. Use this for connections
    /// that carry more than heartbeats.
    ///
    /// While a node is down, a port forwarder in front of it accepts and closes connections just like a program that
    /// rejects the universal heartbeat. A worker that used the probed dialect would be mistaken for a classroom program
    /// once its master came back.
    pub fn confirmed(&self, address: &Address) -> Option<Dialect> {
        let entry = self.entries.get(address)?;
        if matches!(entry.stage, DetectionStage::Trying(_)) { entry.configured } else { self.get(address) }
    }

    /// Records that the peer accepted a connection, but closed it without answering the heartbeat.
    ///
    /// The heartbeat had the form that [`DialectMemory::get`] returned. The next connection tries another form, unless
    /// a dialect is configured.
    pub fn unanswered(&mut self, address: &Address) {
        let Some(entry) = self.entry(address) else { return };
        let native = entry.detected == Some(Dialect::Native);
        entry.stage = match entry.stage {
            // Another program may have replaced the native node, so forget the dialect.
            DetectionStage::Universal if native => {
                entry.detected = None;
                DetectionStage::Universal
            }
            DetectionStage::Universal => DetectionStage::Trying(Dialect::Seed),
            // 2025/2 and 2026/1 have the same heartbeat, so one try covers both.
            DetectionStage::Trying(Dialect::Seed) => DetectionStage::Trying(Dialect::Gen2026_1),
            DetectionStage::Trying(_) | DetectionStage::Strict(_) => DetectionStage::Universal,
            DetectionStage::Proved(dialect) => DetectionStage::Strict(dialect),
        };
    }

    /// Records a failure to connect, and restarts detection: the last heartbeat may have gone unanswered only because
    /// the peer was shutting down.
    pub fn on_unreachable(&mut self, address: &Address) {
        if let Some(entry) =
            self.entries.get_mut(address).filter(|entry| matches!(entry.stage, DetectionStage::Trying(_)))
        {
            entry.stage = DetectionStage::Universal;
        }
    }

    /// The entry for an address, created if necessary. `None` if its dialect is configured, or if it is new and there
    /// are already [`MAX_DIALECTS`] entries.
    fn entry(&mut self, address: &Address) -> Option<&mut DialectEntry> {
        if self.entries.len() >= MAX_DIALECTS && !self.entries.contains_key(address) {
            return None;
        }
        Some(self.entries.entry(address.clone()).or_default()).filter(|entry| entry.configured.is_none())
    }

    /// The detected dialects, sorted by address, for storing. Configured ones are supplied again at each start.
    pub fn known(&self) -> impl Iterator<Item = (&Address, Dialect)> {
        self.entries.iter().filter_map(|(address, entry)| Some((address, entry.detected?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address() -> Address {
        "127.0.0.1:9102".parse().unwrap()
    }

    #[test]
    fn a_configured_dialect_is_never_overridden() {
        let mut memory = DialectMemory::default();
        memory.tell(&address(), Dialect::Gen2025_2);
        assert!(!memory.learn(&address(), Dialect::Native));
        for _ in 0..5 {
            memory.unanswered(&address());
            assert_eq!(memory.get(&address()), Some(Dialect::Gen2025_2));
        }
        assert_eq!(memory.known().count(), 0, "what was told is not stored as found");
    }

    #[test]
    fn ambiguous_heartbeats_do_not_override_a_detected_2025_2() {
        let mut memory = DialectMemory::default();
        assert!(memory.learn(&address(), Dialect::Gen2026_1));
        assert!(memory.learn(&address(), Dialect::Gen2025_2));
        assert!(!memory.learn(&address(), Dialect::Gen2026_1));
        assert_eq!(memory.known().next(), Some((&address(), Dialect::Gen2025_2)));
        assert!(memory.learn(&address(), Dialect::Native), "another program is there now");
    }

    #[test]
    fn a_peer_that_dies_before_its_first_answer_is_not_taken_for_an_older_program() {
        let mut memory = DialectMemory::default();
        memory.unanswered(&address());
        assert_eq!(memory.get(&address()), Some(Dialect::Seed));
        memory.on_unreachable(&address());
        assert_eq!(memory.get(&address()), None);
    }

    #[test]
    fn a_form_that_is_only_tried_is_not_confirmed() {
        let mut memory = DialectMemory::default();
        memory.unanswered(&address());
        assert_eq!(memory.get(&address()), Some(Dialect::Seed));
        assert_eq!(memory.confirmed(&address()), None);
        memory.learn(&address(), Dialect::Seed);
        memory.unanswered(&address());
        assert_eq!(memory.confirmed(&address()), Some(Dialect::Seed), "it refuses the universal form twice");
    }

    #[test]
    fn memory_is_bounded() {
        let mut memory = DialectMemory::default();
        for port in 1..=MAX_DIALECTS + 1 {
            let address: Address = format!("10.0.0.1:{port}").parse().unwrap();
            memory.unanswered(&address);
            assert_eq!(memory.learn(&address, Dialect::Native), port <= MAX_DIALECTS);
        }
        assert_eq!(memory.known().count(), MAX_DIALECTS);
    }

    #[test]
    fn an_unanswered_heartbeat_is_tried_in_every_form_and_then_again() {
        let mut memory = DialectMemory::default();
        assert_eq!(memory.get(&address()), None);
        for _ in 0..2 {
            for form in [Some(Dialect::Seed), Some(Dialect::Gen2026_1), None] {
                memory.unanswered(&address());
                assert_eq!(memory.get(&address()), form);
            }
        }
        assert_eq!(memory.known().count(), 0, "a try is no knowledge");
    }

    #[test]
    fn a_found_native_peer_is_remembered_until_it_does_not_answer() {
        let mut memory = DialectMemory::default();
        assert!(memory.learn(&address(), Dialect::Native));
        assert!(!memory.learn(&address(), Dialect::Native));
        assert_eq!(memory.get(&address()), Some(Dialect::Native));
        memory.unanswered(&address());
        assert_eq!(memory.get(&address()), None);
        memory.unanswered(&address());
        assert_eq!(memory.get(&address()), Some(Dialect::Seed));
    }

    #[test]
    fn a_seed_that_answers_the_universal_form_keeps_getting_it() {
        let mut memory = DialectMemory::default();
        assert!(memory.learn(&address(), Dialect::Seed));
        assert_eq!(memory.get(&address()), None);
        assert_eq!(memory.known().collect::<Vec<_>>(), [(&address(), Dialect::Seed)]);
        assert!(memory.learn(&address(), Dialect::Native), "a native node took its place");
        assert_eq!(memory.get(&address()), Some(Dialect::Native));
    }

    #[test]
    fn one_crash_does_not_turn_a_native_peer_into_a_seed_for_ever() {
        let mut memory = DialectMemory::default();
        memory.unanswered(&address());
        assert_eq!(memory.get(&address()), Some(Dialect::Seed));
        // The peer is back, and answers each bare heartbeat with a bare answer.
        memory.learn(&address(), Dialect::Seed);
        memory.learn(&address(), Dialect::Seed);
        assert_eq!(memory.get(&address()), None, "the next connection asks in the universal form again");
        memory.learn(&address(), Dialect::Native);
        assert_eq!(memory.get(&address()), Some(Dialect::Native));
    }

    #[test]
    fn a_strict_peer_costs_two_refusals_and_no_more() {
        let mut memory = DialectMemory::default();
        memory.unanswered(&address());
        memory.learn(&address(), Dialect::Seed);
        memory.unanswered(&address());
        for _ in 0..5 {
            assert_eq!(memory.get(&address()), Some(Dialect::Seed));
            memory.learn(&address(), Dialect::Seed);
        }
        memory.unanswered(&address());
        assert_eq!(memory.get(&address()), None, "it may have been replaced");
    }
}
