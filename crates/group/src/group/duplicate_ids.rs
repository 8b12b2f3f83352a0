//! Detects duplicate ids (*twins*): two live processes with the same server id, caused by a copied data directory or a
//! cloned machine.
//!
//! Each process picks a random `RUN` id at startup, and signs it in every identity proof. After a restart, only the new
//! id appears. If a process answers a fresh challenge after another has authenticated in between, both must therefore
//! be alive:
//!
//! ```text
//!   a authenticates ── b authenticates ──> older links are closed ── a authenticates again ──> duplicate
//! ```
//!
//! Detection does not depend on timing. The id stops counting as duplicated once either process has been silent for a
//! timeout.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Body, EventKind, Message, RequestId, ServerId};

use super::GroupEffect;
use super::proof::{OwnIdentity, VerifiedPeer};
use super::state_machine::ConsensusGroup;

/// Maximum number of processes remembered for one id.
const MAX_RUNS: usize = 4;

/// Maximum number of ids remembered. Only nodes with the group key are recorded.
const MAX_IDS: usize = 1024;

/// A process that has authenticated with a server id.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct SeenProcess {
    run: String,
    last_proof: Time,
}

/// The processes seen with one server id, in order of appearance, and the time until which the id counts as duplicated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct IdHistory {
    runs: Vec<SeenProcess>,
    duplicate_until: Option<Time>,
}

/// The processes seen for each server id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct DuplicateIds {
    ids: BTreeMap<ServerId, IdHistory>,
}

impl DuplicateIds {
    /// Records that a process has answered a challenge created at `challenged_at`. Returns whether this newly shows
    /// that the id is duplicated.
    pub(super) fn record_proof(
        &mut self,
        id: &ServerId,
        run: &str,
        challenged_at: Time,
        now: Time,
        timeout: Duration,
    ) -> bool {
        if !self.ids.contains_key(id) && self.ids.len() >= MAX_IDS {
            let oldest = self.ids.iter().min_by_key(|(_, id)| id.runs.iter().map(|run| run.last_proof).max());
            if let Some(oldest) = oldest.map(|(id, _)| id.clone()) {
                self.ids.remove(&oldest);
            }
        }
        let known = self.ids.entry(id.clone()).or_default();
        let at = known.runs.iter().position(|it| it.run == run);
        // Look at the other processes with this id whose last proof is recent and precedes this challenge. If this
        // process also proved itself before one of them did, that was no restart: both are alive.
        let before = at.map(|at| known.runs[at].last_proof);
        let others = known
            .runs
            .iter()
            .filter(|it| it.run != run && it.last_proof <= challenged_at && it.last_proof + timeout > now);
        let between = others.clone().any(|other| before.is_some_and(|before| before < other.last_proof));
        let was = known.duplicate_until.is_some();
        // Once an id is known to be duplicated, it stays so as long as the other process was seen recently.
        if between || (was && others.count() > 0) {
            known.duplicate_until = Some(now + timeout);
        }
        match at {
            Some(at) => known.runs[at].last_proof = now,
            None => {
                if known.runs.len() >= MAX_RUNS {
                    known.runs.remove(0);
                }
                known.runs.push(SeenProcess { run: run.to_owned(), last_proof: now });
            }
        }
        !was && known.duplicate_until.is_some()
    }

    /// Whether two live processes use this id.
    pub(super) fn is_duplicated(&self, id: &ServerId) -> bool {
        self.ids.get(id).is_some_and(|id| id.duplicate_until.is_some())
    }

    /// Whether two live processes use any id.
    pub(super) fn has_duplicates(&self) -> bool {
        self.ids.values().any(|id| id.duplicate_until.is_some())
    }

    /// Clears the duplicate state of ids for which one process has been silent for a timeout, keeping only the other
    /// process.
    pub(super) fn expire(&mut self, now: Time, timeout: Duration) -> Vec<ServerId> {
        let mut resolved = Vec::new();
        for (id, known) in &mut self.ids {
            if known.duplicate_until.take_if(|until| *until <= now).is_some() {
                known.runs.retain(|run| run.last_proof + timeout > now);
                // If both processes are active again, forget them both, so that detection starts afresh with the next
                // proof.
                if known.runs.len() > 1 {
                    known.runs.clear();
                }
                resolved.push(id.clone());
            }
        }
        resolved
    }
}

impl ConsensusGroup {
    /// Handles a node that has authenticated on an inbound link. Returns whether it is accepted as a member.
    pub(super) fn on_peer_verified(&mut self, link: LinkId, responded: VerifiedPeer, now: Time) -> bool {
        let timeout = self.timeout;
        let Some(active) = &mut self.active else { return false };
        let VerifiedPeer { party: identity, challenged_at, refused } = responded;
        if identity.server_id == self.own.server_id {
            // A process with this node's own id has answered a fresh challenge, so both are alive.
            if identity.run != self.run {
                self.on_own_id_duplicated(&identity.server_id, now);
            }
            return false;
        }
        if active.duplicates.record_proof(&identity.server_id, &identity.run, challenged_at, now, timeout) {
            let name = active.ledger.member(identity.raft_id).map_or(identity.server_id.tag(), |member| &member.name);
            let detail = format!(
                "two nodes have the id of {name}; neither can vote until one has been stopped for {} s. Was a data \
                 directory copied?",
                Seconds(timeout)
            );
            self.out.log(LogLevel::Warn, detail.clone());
            self.out.event(EventKind::Twins, Some(identity.server_id.clone()), detail);
        }
        // Close the links of other processes with this id. If such a process has exited, its links are dead anyway. If
        // it is alive, it reconnects and authenticates again, which reveals the duplicate.
        for link in active.proofs.links_of_other_processes(&identity) {
            active.proofs.on_link_closed(link);
            self.out.push(GroupEffect::Close { link });
        }
        let is_accepted = !refused && !active.duplicates.is_duplicated(&identity.server_id);
        if is_accepted {
            active.last_seen.insert(identity.raft_id, now);
            active.on_identity_proved(link, now);
        }
        is_accepted
    }

    /// Sends a new challenge to the nodes that use this node's own id, because an earlier proof shows only that they
    /// were alive then.
    fn challenge_own_duplicates(&mut self, now: Time) {
        let Some(active) = &mut self.active else { return };
        let me = OwnIdentity { membership: &active.membership, server_id: &self.own.server_id, run: &self.run };
        for link in &self.view.self_links {
            if active.proofs.identity(*link).is_some() {
                active.proofs.on_link_closed(*link);
            }
            if let Some(proof) = active.proofs.challenge(*link, me, &mut self.entropy, now) {
                let message = Message { id: RequestId::new("proof"), body: Body::Proof(Box::new(proof)) };
                self.out.send(*link, message);
            }
        }
    }

    /// Records that two processes are using this node's id, as reported by a member or by the duplicate itself.
    pub(super) fn on_own_id_duplicated(&mut self, by: &ServerId, now: Time) {
        let until = now + self.timeout;
        let Some(active) = &mut self.active else { return };
        if active.duplicate_until.replace(until).is_none() {
            let detail = format!("{}, says {}", self.duplicate_id_text(), by.tag());
            self.out.log(LogLevel::Warn, detail.clone());
            self.out.event(EventKind::Twins, Some(self.own.server_id.clone()), detail);
        }
    }

    /// The message shown while two processes are using this node's id.
    pub(super) fn duplicate_id_text(&self) -> String {
        format!(
            "another node has the same id as this one; neither can vote until one has been stopped for {} s. If a \
             data directory was copied, start the copy once with --fresh to discard its state",
            Seconds(self.timeout)
        )
    }

    /// Rechecks duplicate ids, and clears those that are no longer duplicated.
    pub(super) fn check_duplicates(&mut self, now: Time) {
        self.challenge_own_duplicates(now);
        let Some(active) = &mut self.active else { return };
        if active.duplicate_until.take_if(|until| *until <= now).is_some() {
            self.out.log(LogLevel::Info, "this node's id is unique again, so it can vote again".to_owned());
        }
        for id in active.duplicates.expire(now, self.timeout) {
            self.out.log(LogLevel::Info, format!("the id {} is unique again", id.tag()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(6);
    const NONE: [u64; 0] = [];

    fn at(secs: u64) -> Time {
        Time::ZERO + Duration::from_secs(secs)
    }

    fn id() -> ServerId {
        ServerId::new("server-1").unwrap()
    }

    /// Records the `proofs`, each given as (process, challenge time, answer time). Returns the times at which a
    /// duplicate was detected.
    fn detections(duplicates: &mut DuplicateIds, proofs: &[(&str, u64, u64)]) -> Vec<u64> {
        let detected_at = |(run, challenged_at, now): &(&str, u64, u64)| {
            duplicates.record_proof(&id(), run, at(*challenged_at), at(*now), TIMEOUT).then_some(*now)
        };
        proofs.iter().filter_map(detected_at).collect()
    }

    #[test]
    fn restarts_are_never_mistaken_for_duplicates() {
        let proofs =
            [("a", 0, 0), ("a", 1, 1), ("b", 2, 2), ("b", 3, 3), ("c", 4, 4), ("d", 5, 5), ("e", 6, 6), ("e", 7, 7)];
        let mut duplicates = DuplicateIds::default();
        assert_eq!(detections(&mut duplicates, &proofs), NONE);
        assert!(!duplicates.is_duplicated(&id()));
    }

    #[test]
    fn answering_a_challenge_that_predates_the_newer_process_shows_no_duplicate() {
        assert_eq!(detections(&mut DuplicateIds::default(), &[("a", 0, 0), ("b", 2, 2), ("a", 1, 3)]), NONE);
    }

    #[test]
    fn overlapping_processes_are_duplicates_until_one_goes_silent() {
        let mut duplicates = DuplicateIds::default();
        assert_eq!(
            detections(&mut duplicates, &[("a", 0, 0), ("b", 2, 2), ("a", 3, 3), ("b", 4, 4), ("a", 5, 5)]),
            [3]
        );
        assert!(duplicates.is_duplicated(&id()));
        // From now on only the second process proves itself. The first counts as alive until the timeout.
        assert_eq!(detections(&mut duplicates, &[("b", 9, 9), ("b", 12, 12)]), NONE);
        assert_eq!((duplicates.expire(at(14), TIMEOUT), duplicates.is_duplicated(&id())), (vec![], true));
        assert_eq!((duplicates.expire(at(15), TIMEOUT), duplicates.is_duplicated(&id())), (vec![id()], false));
        assert_eq!(
            detections(&mut duplicates, &[("b", 16, 16), ("c", 17, 17), ("c", 18, 18)]),
            NONE,
            "and a restart is none"
        );
    }

    #[test]
    fn the_older_process_may_be_the_survivor() {
        let mut duplicates = DuplicateIds::default();
        // The second process was last seen at second 2, and the first continues.
        let proofs = [("a", 0, 0), ("b", 2, 2), ("a", 3, 3), ("a", 7, 7), ("a", 8, 8), ("a", 12, 12)];
        assert_eq!(detections(&mut duplicates, &proofs), [3]);
        assert_eq!(duplicates.expire(at(13), TIMEOUT), [id()]);
        assert_eq!(detections(&mut duplicates, &[("a", 14, 14), ("a", 15, 15)]), NONE);
    }

    #[test]
    fn a_duplicate_that_returns_after_a_long_time_is_detected_at_the_others_next_proof() {
        let mut duplicates = DuplicateIds::default();
        // The first process was disconnected. The second has a link, and has had no reason to prove its identity since.
        // It does so again when its link is closed.
        assert_eq!(detections(&mut duplicates, &[("a", 0, 0), ("b", 2, 2), ("a", 500, 500), ("b", 501, 501)]), [501]);
    }

    #[test]
    fn ids_and_runs_are_bounded() {
        let mut duplicates = DuplicateIds::default();
        for nth in 0..2 * MAX_IDS as u64 {
            let id = ServerId::new(format!("server-{nth}")).unwrap();
            duplicates.record_proof(&id, "a", at(nth), at(nth), TIMEOUT);
        }
        assert_eq!(duplicates.ids.len(), MAX_IDS);
        for nth in 0..100 {
            assert!(!duplicates.record_proof(&id(), &nth.to_string(), at(9000 + nth), at(9000 + nth), TIMEOUT));
        }
        assert!(duplicates.ids[&id()].runs.len() <= MAX_RUNS);
    }
}
