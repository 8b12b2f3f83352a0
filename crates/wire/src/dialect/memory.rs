//! Remembers which dialect the peer at each address speaks.

use std::collections::BTreeMap;

use super::Dialect;
use crate::{Address, MAX_DIALECTS};

/// Remembers which dialect the peer at each address speaks. The operator tells it with `--peer host:port,dialect=NAME`,
/// or this node finds out.
///
/// If the operator has not told the dialect, each connection opens with the universal heartbeat, which every generation
/// understands. So a native node that replaces an older program at the same address is recognised at once. Only a peer
/// that does not answer the universal heartbeat gets other forms:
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
    entries: BTreeMap<Address, Entry>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Entry {
    told: Option<Dialect>,
    found: Option<Dialect>,
    stage: Stage,
}

/// Which form the next connection opens with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    /// The universal heartbeat, or the native one if the peer is known to be native.
    #[default]
    Universal,
    /// This dialect, because the peer did not answer other forms.
    Trying(Dialect),
    /// The universal heartbeat once more. The peer did not answer it before, but it answered this dialect.
    Proved(Dialect),
    /// This dialect. The peer has refused the universal heartbeat both before and after it answered this dialect.
    Strict(Dialect),
}

impl DialectMemory {
    /// Notes which dialect the operator says the peer speaks. Nothing that this node finds out later changes it.
    pub fn tell(&mut self, address: &Address, dialect: Dialect) {
        self.entries.entry(address.clone()).or_default().told = Some(dialect);
    }

    /// Whether the operator has said that the peer speaks one of the course's generations.
    #[doc(hidden)]
    pub fn is_told_course(&self, address: &Address) -> bool {
        self.entries.get(address).and_then(|entry| entry.told).is_some_and(|told| told != Dialect::Native)
    }

    /// Notes which dialect the peer has shown to speak. Returns whether this is new, and so worth storing.
    pub fn learn(&mut self, address: &Address, dialect: Dialect) -> bool {
        let Some(entry) = self.entry(address) else { return false };
        entry.stage = match entry.stage {
            _ if dialect == Dialect::Native => Stage::Universal,
            Stage::Trying(tried) => Stage::Proved(tried),
            stage => stage,
        };
        // 2025/2 and 2026/1 have the same heartbeats. A peer that was found to speak 2025/2 keeps that dialect.
        let alike = entry.found == Some(Dialect::Gen2025_2) && dialect == Dialect::Gen2026_1;
        let news = entry.found != Some(dialect) && !alike;
        if news {
            entry.found = Some(dialect);
        }
        news
    }

    /// The dialect with which to open the next connection to this address. `None` means the universal heartbeat.
    ///
    /// A foreign peer gets `None` even if its dialect was found out, as long as it answers the universal heartbeat.
    pub fn get(&self, address: &Address) -> Option<Dialect> {
        let entry = self.entries.get(address)?;
        let found = match entry.stage {
            Stage::Trying(dialect) | Stage::Strict(dialect) => Some(dialect),
            Stage::Universal | Stage::Proved(_) => entry.found.filter(|found| *found == Dialect::Native),
        };
        entry.told.or(found)
    }

    /// Like [`DialectMemory::get`], but never a form that is only being tried. For connections that carry more than
    /// heartbeats.
    ///
    /// A port forwarder accepts and closes connections while its node is down, just as a strict program does. A worker
    /// that used the tried form would count as a program of the classroom when its master is back.
    #[doc(hidden)]
    pub fn confirmed(&self, address: &Address) -> Option<Dialect> {
        let entry = self.entries.get(address)?;
        if matches!(entry.stage, Stage::Trying(_)) { entry.told } else { self.get(address) }
    }

    /// Notes that the peer accepted a connection and closed it without an answer to the heartbeat.
    ///
    /// The heartbeat had the form that [`DialectMemory::get`] returned. The next connection tries another form, unless
    /// the operator has told one.
    pub fn unanswered(&mut self, address: &Address) {
        let Some(entry) = self.entry(address) else { return };
        let native = entry.found == Some(Dialect::Native);
        entry.stage = match entry.stage {
            // Another program may have replaced the native node, so forget the dialect.
            Stage::Universal if native => {
                entry.found = None;
                Stage::Universal
            }
            Stage::Universal => Stage::Trying(Dialect::Seed),
            // 2025/2 and 2026/1 have the same heartbeat, so one try covers both.
            Stage::Trying(Dialect::Seed) => Stage::Trying(Dialect::Gen2026_1),
            Stage::Trying(_) | Stage::Strict(_) => Stage::Universal,
            Stage::Proved(dialect) => Stage::Strict(dialect),
        };
    }

    /// Notes that no connection could be made. The last heartbeat may have been unanswered only because the peer was
    /// ending, so the search for a form starts again.
    #[doc(hidden)]
    pub fn unreachable(&mut self, address: &Address) {
        if let Some(entry) = self.entries.get_mut(address).filter(|entry| matches!(entry.stage, Stage::Trying(_))) {
            entry.stage = Stage::Universal;
        }
    }

    /// The entry of an address, created if necessary. `None` if the operator has told its dialect, or if it is new
    /// and there are already [`MAX_DIALECTS`] others.
    fn entry(&mut self, address: &Address) -> Option<&mut Entry> {
        if self.entries.len() >= MAX_DIALECTS && !self.entries.contains_key(address) {
            return None;
        }
        Some(self.entries.entry(address.clone()).or_default()).filter(|entry| entry.told.is_none())
    }

    /// The dialects that this node has found out, sorted by address, for storing. The operator tells the others again
    /// at each start.
    pub fn known(&self) -> impl Iterator<Item = (&Address, Dialect)> {
        self.entries.iter().filter_map(|(address, entry)| Some((address, entry.found?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address() -> Address {
        "127.0.0.1:9102".parse().unwrap()
    }

    #[test]
    fn what_was_told_is_never_given_up() {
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
    fn heartbeats_that_both_speak_do_not_hide_who_has_spoken_2025_2() {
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
        memory.unreachable(&address());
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
