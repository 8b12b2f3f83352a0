//! Detects twins: two live processes with the same server id, caused by a copied data directory or a cloned machine.
//!
//! Each process draws a random `RUN` when it starts, and signs it in every identity proof. After a restart, only the
//! new run appears. So if a run answers a fresh challenge although another run has proved itself since, both are alive:
//!
//! ```text
//!   run a proves ── run b proves ──> older links are closed ── a proves again ──> twins
//! ```
//!
//! The detection needs no clock. The state ends when one of the two was silent for a timeout.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Body, EventKind, Message, RequestId, ServerId};

use super::Effect;
use super::proof::{Me, Responded};
use super::state_machine::Group;

/// The most remembered runs of one id.
const MOST_RUNS: usize = 4;

/// The most remembered ids. Only nodes with the group key get here.
const MOST_IDS: usize = 1024;

/// A process that has proved an id.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Run {
    run: String,
    last: Time,
}

/// The known runs of an id, in order of appearance, and until when two of them count as alive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Id {
    runs: Vec<Run>,
    doubled: Option<Time>,
}

/// The known runs of all ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Twins {
    ids: SortedMap<ServerId, Id>,
}

impl Twins {
    /// Records that a run has answered a challenge created at `drawn`. Returns whether this shows for the first time
    /// that the id has twins.
    pub(super) fn proved(&mut self, id: &ServerId, run: &str, drawn: Time, now: Time, timeout: Duration) -> bool {
        if !self.ids.contains_key(id) && self.ids.len() >= MOST_IDS {
            let oldest = self.ids.iter().min_by_key(|(_, id)| id.runs.iter().map(|run| run.last).max());
            if let Some(oldest) = oldest.map(|(id, _)| id.clone()) {
                self.ids.remove(&oldest);
            }
        }
        let known = self.ids.entry(id.clone()).or_default();
        let at = known.runs.iter().position(|it| it.run == run);
        // Other runs that were heard recently, before the challenge for this one was created. A run that is heard
        // before and after another one shows that both are alive.
        let before = at.map(|at| known.runs[at].last);
        let others = known.runs.iter().filter(|it| it.run != run && it.last <= drawn && it.last + timeout > now);
        let between = others.clone().any(|other| before.is_some_and(|before| before < other.last));
        let was = known.doubled.is_some();
        // Once twins are known, it is enough that the other one was heard recently.
        if between || (was && others.count() > 0) {
            known.doubled = Some(now + timeout);
        }
        match at {
            Some(at) => known.runs[at].last = now,
            None => {
                if known.runs.len() >= MOST_RUNS {
                    known.runs.remove(0);
                }
                known.runs.push(Run { run: run.to_owned(), last: now });
            }
        }
        !was && known.doubled.is_some()
    }

    /// Whether two live processes use this id.
    pub(super) fn is_doubled(&self, id: &ServerId) -> bool {
        self.ids.get(id).is_some_and(|id| id.doubled.is_some())
    }

    /// Whether two live processes use any id.
    pub(super) fn exist(&self) -> bool {
        self.ids.values().any(|id| id.doubled.is_some())
    }

    /// Ends the state of ids for which one of the two was silent for a timeout. Only the remaining run is kept.
    pub(super) fn over(&mut self, now: Time, timeout: Duration) -> Vec<ServerId> {
        let mut over = Vec::new();
        for (id, known) in &mut self.ids {
            if known.doubled.take_if(|until| *until <= now).is_some() {
                known.runs.retain(|run| run.last + timeout > now);
                // If both were silent or both are back, the next one counts as the first.
                if known.runs.len() > 1 {
                    known.runs.clear();
                }
                over.push(id.clone());
            }
        }
        over
    }
}

impl Group {
    /// A node has proved its identity on an accepted link. Returns whether it is accepted as a member.
    pub(super) fn has_proved(&mut self, link: LinkId, responded: Responded, now: Time) -> bool {
        let timeout = self.timeout;
        let Some(active) = &mut self.active else { return false };
        let Responded { party, drawn, refused } = responded;
        if party.server_id == self.own.server_id {
            // A process with this node's own id has answered a fresh challenge, so both are alive.
            if party.run != self.run {
                self.twin_detected(&party.server_id, now);
            }
            return false;
        }
        if active.twins.proved(&party.server_id, &party.run, drawn, now, timeout) {
            let name = active.ledger.member(party.raft_id).map_or(party.server_id.tag(), |member| &member.name);
            let detail = format!(
                "the id of {name} is at two addresses at once; neither has a vote here until one of them was silent for {} s; was a data \
                 directory copied?",
                Seconds(timeout)
            );
            self.out.log(LogLevel::Warn, detail.clone());
            self.out.event(EventKind::Twins, Some(party.server_id.clone()), detail);
        }
        // Links of an ended process are dead. A twin will connect again and prove that it is alive.
        for link in active.proofs.of_other_runs(&party) {
            active.proofs.closed(link);
            self.out.push(Effect::Close { link });
        }
        let believed = !refused && !active.twins.is_doubled(&party.server_id);
        if believed {
            active.heard.insert(party.raft_id, now);
            active.has_proved(link, now);
        }
        believed
    }

    /// Challenges nodes that answer with this node's own id again, because a proof shows only a moment.
    fn ask_doubles(&mut self, now: Time) {
        let Some(active) = &mut self.active else { return };
        let me = Me { own: &active.membership, server_id: &self.own.server_id, run: &self.run };
        for link in &self.view.doubles {
            if active.proofs.party(*link).is_some() {
                active.proofs.closed(*link);
            }
            if let Some(proof) = active.proofs.challenge(*link, me, &mut self.entropy, now) {
                let message = Message { id: RequestId::new("proof"), body: Body::Proof(Box::new(proof)) };
                self.out.send(*link, message);
            }
        }
    }

    /// Records that two processes use this node's id, as a member or the copy itself has said.
    pub(super) fn twin_detected(&mut self, by: &ServerId, now: Time) {
        let until = now + self.timeout;
        let Some(active) = &mut self.active else { return };
        if active.twin_until.replace(until).is_none() {
            let detail = format!("{}, says {}", self.twin_text(), by.tag());
            self.out.log(LogLevel::Warn, detail.clone());
            self.out.event(EventKind::Twins, Some(self.own.server_id.clone()), detail);
        }
    }

    /// The message while two processes use this node's id.
    pub(super) fn twin_text(&self) -> String {
        format!(
            "the id of this node is at two addresses at once, so that neither votes until one of them has stopped for {} s; a copied data \
             directory is discarded by starting once with --fresh",
            Seconds(self.timeout)
        )
    }

    /// Ends the state of ids that have no twins any more.
    pub(super) fn look_at_twins(&mut self, now: Time) {
        self.ask_doubles(now);
        let Some(active) = &mut self.active else { return };
        if active.twin_until.take_if(|until| *until <= now).is_some() {
            self.out.log(LogLevel::Info, "the id of this node is at one address only again: it votes again".to_owned());
        }
        for id in active.twins.over(now, self.timeout) {
            self.out.log(LogLevel::Info, format!("the id {} is at one address again", id.tag()));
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

    /// Each proof consists of a run, the time of the challenge, and the time of the answer. Returns the times at which
    /// twins were detected.
    fn doubled(twins: &mut Twins, proofs: &[(&str, u64, u64)]) -> Vec<u64> {
        let news = |(run, drawn, now): &(&str, u64, u64)| {
            twins.proved(&id(), run, at(*drawn), at(*now), TIMEOUT).then_some(*now)
        };
        proofs.iter().filter_map(news).collect()
    }

    #[test]
    fn restarts_are_no_twins_however_many() {
        let proofs =
            [("a", 0, 0), ("a", 1, 1), ("b", 2, 2), ("b", 3, 3), ("c", 4, 4), ("d", 5, 5), ("e", 6, 6), ("e", 7, 7)];
        let mut twins = Twins::default();
        assert_eq!(doubled(&mut twins, &proofs), NONE);
        assert!(!twins.is_doubled(&id()));
    }

    #[test]
    fn an_answer_that_was_asked_for_before_the_later_run_came_proves_nothing() {
        assert_eq!(doubled(&mut Twins::default(), &[("a", 0, 0), ("b", 2, 2), ("a", 1, 3)]), NONE);
    }

    #[test]
    fn a_run_that_outlives_a_later_one_is_a_twin_until_one_is_silent() {
        let mut twins = Twins::default();
        assert_eq!(doubled(&mut twins, &[("a", 0, 0), ("b", 2, 2), ("a", 3, 3), ("b", 4, 4), ("a", 5, 5)]), [3]);
        assert!(twins.is_doubled(&id()));
        // From now on only the second one is heard. The first one counts until the timeout.
        assert_eq!(doubled(&mut twins, &[("b", 9, 9), ("b", 12, 12)]), NONE);
        assert_eq!((twins.over(at(14), TIMEOUT), twins.is_doubled(&id())), (vec![], true));
        assert_eq!((twins.over(at(15), TIMEOUT), twins.is_doubled(&id())), (vec![id()], false));
        assert_eq!(doubled(&mut twins, &[("b", 16, 16), ("c", 17, 17), ("c", 18, 18)]), NONE, "and a restart is none");
    }

    #[test]
    fn the_older_one_may_stay_as_well() {
        let mut twins = Twins::default();
        // The second one was last heard at 2, and the first one continues.
        let proofs = [("a", 0, 0), ("b", 2, 2), ("a", 3, 3), ("a", 7, 7), ("a", 8, 8), ("a", 12, 12)];
        assert_eq!(doubled(&mut twins, &proofs), [3]);
        assert_eq!(twins.over(at(13), TIMEOUT), [id()]);
        assert_eq!(doubled(&mut twins, &[("a", 14, 14), ("a", 15, 15)]), NONE);
    }

    #[test]
    fn one_that_comes_back_after_the_other_has_been_silent_for_long_is_noticed_when_that_one_speaks() {
        let mut twins = Twins::default();
        // The first one was disconnected. The second one has a link and had no reason to prove its identity since. When
        // its link is closed, it does so again.
        assert_eq!(doubled(&mut twins, &[("a", 0, 0), ("b", 2, 2), ("a", 500, 500), ("b", 501, 501)]), [501]);
    }

    #[test]
    fn ids_and_runs_are_bounded() {
        let mut twins = Twins::default();
        for nth in 0..2 * MOST_IDS as u64 {
            let id = ServerId::new(format!("server-{nth}")).unwrap();
            twins.proved(&id, "a", at(nth), at(nth), TIMEOUT);
        }
        assert_eq!(twins.ids.len(), MOST_IDS);
        for nth in 0..100 {
            assert!(!twins.proved(&id(), &nth.to_string(), at(9000 + nth), at(9000 + nth), TIMEOUT));
        }
        assert!(twins.ids[&id()].runs.len() <= MOST_RUNS);
    }
}
