//! The leader's policy for promoting and removing members. It makes one change at a time, with the aim that the voters
//! are the reachable members.
//!
//! ```text
//!   in the ledger, unknown to Raft ──────────────> learner
//!   learner, caught up, ALIVE for ten heartbeats ─> voter (at most five) if that adds fault tolerance, else after
//!                                                   three timeouts. Founding members are promoted immediately
//!   voter, TIMEOUT for --forget ─────────────────> removed, if the rest keeps a majority
//!   older member of the same id or address, silent > removed, once the newer one has caught up; a voter is replaced in one joint change
//!   removed from the ledger ─────────────────────> neither voter nor learner, then settled, so that it may leave
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Address, Command, MAX_VOTERS, RaftId, ServerId, VoterChange, VoterSets};

/// The state of a member, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct MemberHealth {
    pub(super) raft_id: RaftId,
    pub(super) server_id: ServerId,
    pub(super) address: Address,
    /// Whether there is an authenticated link to the member, and the registry does not show it as TIMEOUT. Always true
    /// for the leader itself.
    pub(super) reachable: bool,
    /// Whether the member's log contains all committed entries, or nearly all.
    pub(super) caught_up: bool,
}

/// The leader's next change to the membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum VoterStep {
    /// Change the set of voters.
    Change(VoterChange),
    /// Propose this command.
    Propose(Command),
    /// Transfer the leadership to this member, because the leader itself is to be removed.
    HandOver(RaftId),
}

/// Tracks how long each member has been reachable or unreachable, to decide who votes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct VoterPolicy {
    since: BTreeMap<RaftId, (bool, Time)>,
    /// The masters that nominated this node as founder of the group. They become voters as soon as they have caught up.
    pub(super) founders: BTreeSet<ServerId>,
}

/// The delays before members are promoted or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct VoterTimeouts {
    /// How long a learner must be reachable before it is promoted, if that increases the group's fault tolerance.
    pub(super) fast_promote: Duration,
    /// How long a learner must be reachable before it is promoted regardless. A second or fourth voter adds a copy of
    /// the ledger but no fault tolerance, and a second voter blocks the group if it leaves again right away.
    pub(super) promote: Duration,
    /// How long a member must be unreachable before it is removed.
    pub(super) forget: Duration,
}

impl VoterPolicy {
    /// Clears all observations, because a new leader starts without any.
    pub(super) fn reset(&mut self) {
        self.since.clear();
    }

    /// Adjusts the timers after this process was suspended for the duration `lost`, so that the pause does not count as
    /// time in which other members were unreachable.
    pub(super) fn compensate_for_suspend(&mut self, lost: Duration) {
        for (_, since) in self.since.values_mut() {
            *since = *since + lost;
        }
    }

    /// Records which members are reachable. Called at each check.
    pub(super) fn observe(&mut self, members: &[MemberHealth], now: Time) {
        self.since.retain(|id, _| members.iter().any(|member| member.raft_id == *id));
        for member in members {
            let entry = self.since.entry(member.raft_id).or_insert((member.reachable, now));
            if entry.0 != member.reachable {
                *entry = (member.reachable, now);
            }
        }
    }

    fn has_been(&self, id: RaftId, reachable: bool, time: Duration, now: Time) -> bool {
        self.since.get(&id).is_some_and(|(is, since)| *is == reachable && *since + time <= now)
    }

    /// The next step, if any. `own` is the leader, `sets` are the current voters and learners. Must be called only
    /// while no change is in progress.
    pub(super) fn step(
        &self,
        members: &[MemberHealth],
        sets: &VoterSets,
        own: RaftId,
        timeouts: VoterTimeouts,
        now: Time,
    ) -> Option<VoterStep> {
        let known: BTreeMap<RaftId, &MemberHealth> = members.iter().map(|member| (member.raft_id, member)).collect();
        self.drop_removed(&known, sets, own)
            .or_else(|| add_new_learners(&known, sets))
            .or_else(|| self.replace(members, own))
            .or_else(|| self.promote(members, sets, timeouts, now))
            .or_else(|| self.forget(members, sets, own, timeouts, now))
    }

    /// Removes voters and learners that are not in the ledger any more. If the same server has rejoined as a newer
    /// member, that member votes instead.
    fn drop_removed(
        &self,
        known: &BTreeMap<RaftId, &MemberHealth>,
        sets: &VoterSets,
        own: RaftId,
    ) -> Option<VoterStep> {
        let gone = |id: &&RaftId| !known.contains_key(id);
        let remove: Vec<RaftId> = sets.voters.iter().chain(&sets.learners).filter(gone).copied().collect();
        if remove.contains(&own) {
            let successor = sets.voters.iter().find(|id| known.get(id).is_some_and(|member| member.reachable));
            return successor.map(|successor| VoterStep::HandOver(*successor));
        }
        if remove.is_empty() {
            return None;
        }
        // Change only one voter at a time, so that the old and new majorities are nearly the same.
        let voter = remove.iter().find(|id| sets.voters.contains(id)).copied();
        let Some(voter) = voter else {
            return Some(VoterStep::Change(VoterChange { remove, ..VoterChange::default() }));
        };
        let is_newest =
            |member: &MemberHealth| !known.values().any(|it| it.raft_id > member.raft_id && is_same_server(it, member));
        let ready = |id: &&RaftId| known.get(id).is_some_and(|it| it.caught_up && it.reachable && is_newest(it));
        let add_voters = sets.learners.iter().find(ready).into_iter().copied().collect();
        Some(VoterStep::Change(VoterChange { add_voters, remove: vec![voter], ..VoterChange::default() }))
    }

    /// Removes an unreachable member that has lost its state and rejoined as a newer member with the same server id or
    /// address.
    fn replace(&self, members: &[MemberHealth], own: RaftId) -> Option<VoterStep> {
        let lost = members.iter().filter(|old| old.raft_id != own && !old.reachable);
        let replaced = lost.filter_map(|old| {
            let newer = members
                .iter()
                .find(|new| new.raft_id > old.raft_id && is_same_server(new, old) && new.caught_up && new.reachable)?;
            Some((old, newer))
        });
        let (old, newer) = replaced.min_by_key(|(old, _)| old.raft_id)?;
        let reason = format!("replaced by member {} after losing its state", newer.raft_id);
        Some(VoterStep::Propose(Command::Remove { raft_id: old.raft_id, reason }))
    }

    /// Makes all ready learners voters in one step, up to the limit.
    fn promote(
        &self,
        members: &[MemberHealth],
        sets: &VoterSets,
        timeouts: VoterTimeouts,
        now: Time,
    ) -> Option<VoterStep> {
        let voters = sets.voters.len();
        let ready = |time: Duration| -> Vec<RaftId> {
            let proved = |member: &MemberHealth| {
                self.founders.contains(&member.server_id) || self.has_been(member.raft_id, true, time, now)
            };
            let ready = members.iter().filter(|member| {
                sets.learners.contains(&member.raft_id) && member.reachable && member.caught_up && proved(member)
            });
            ready.map(|member| member.raft_id).take(MAX_VOTERS.saturating_sub(voters)).collect()
        };
        let fault_tolerance = |voters: usize| voters.saturating_sub(1) / 2;
        let soon = ready(timeouts.fast_promote);
        let add_voters =
            if fault_tolerance(voters + soon.len()) > fault_tolerance(voters) { soon } else { ready(timeouts.promote) };
        (!add_voters.is_empty()).then(|| VoterStep::Change(VoterChange { add_voters, ..VoterChange::default() }))
    }

    /// Removes a member that has been unreachable for too long, provided that a majority of the remaining voters is
    /// reachable.
    fn forget(
        &self,
        members: &[MemberHealth],
        sets: &VoterSets,
        own: RaftId,
        timeouts: VoterTimeouts,
        now: Time,
    ) -> Option<VoterStep> {
        let gone = |member: &&MemberHealth| {
            member.raft_id != own && self.has_been(member.raft_id, false, timeouts.forget, now)
        };
        let member = members.iter().find(gone)?;
        let left: Vec<&RaftId> = sets.voters.iter().filter(|id| **id != member.raft_id).collect();
        let reachable = members.iter().filter(|other| other.reachable && left.contains(&&other.raft_id)).count();
        if reachable * 2 <= left.len() {
            return None;
        }
        let reason = format!("unreachable for {} s", Seconds(timeouts.forget));
        Some(VoterStep::Propose(Command::Remove { raft_id: member.raft_id, reason }))
    }
}

/// Adds members that Raft does not know yet as learners.
fn add_new_learners(known: &BTreeMap<RaftId, &MemberHealth>, sets: &VoterSets) -> Option<VoterStep> {
    let is_in_raft =
        |id: &RaftId| sets.voters.contains(id) || sets.learners.contains(id) || sets.learners_next.contains(id);
    let add_learners: Vec<RaftId> = known.keys().filter(|id| !is_in_raft(id)).copied().collect();
    (!add_learners.is_empty()).then(|| VoterStep::Change(VoterChange { add_learners, ..VoterChange::default() }))
}

fn is_same_server(one: &MemberHealth, other: &MemberHealth) -> bool {
    one.server_id == other.server_id || one.address == other.address
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUTS: VoterTimeouts = VoterTimeouts {
        fast_promote: Duration::from_secs(1),
        promote: Duration::from_secs(18),
        forget: Duration::from_secs(600),
    };
    const OWN: RaftId = RaftId(1);

    fn known(nth: u64) -> MemberHealth {
        MemberHealth {
            raft_id: RaftId(nth),
            server_id: ServerId::new(format!("server-{nth}")).unwrap(),
            address: format!("10.0.0.{nth}:9101").parse().unwrap(),
            reachable: true,
            caught_up: true,
        }
    }

    fn sets(voters: &[u64], learners: &[u64]) -> VoterSets {
        let ids = |ids: &[u64]| ids.iter().map(|id| RaftId(*id)).collect();
        VoterSets { voters: ids(voters), learners: ids(learners), ..VoterSets::default() }
    }

    fn step_at(policy: &VoterPolicy, members: &[MemberHealth], sets: &VoterSets, secs: u64) -> Option<VoterStep> {
        policy.step(members, sets, OWN, TIMEOUTS, Time::ZERO + Duration::from_secs(secs))
    }

    fn change(add_voters: &[u64], add_learners: &[u64], remove: &[u64]) -> Option<VoterStep> {
        let ids = |ids: &[u64]| ids.iter().map(|id| RaftId(*id)).collect();
        let add_voters = ids(add_voters);
        let add_learners = ids(add_learners);
        let remove = ids(remove);
        Some(VoterStep::Change(VoterChange { add_voters, add_learners, remove }))
    }

    #[test]
    fn a_new_member_is_a_learner_first_and_votes_after_three_timeouts() {
        let mut policy = VoterPolicy::default();
        let members = [known(1), known(2)];
        policy.observe(&members, Time::ZERO);
        assert_eq!(step_at(&policy, &members, &sets(&[1], &[]), 0), change(&[], &[2], &[]));
        assert_eq!(step_at(&policy, &members, &sets(&[1], &[2]), 17), None);
        assert_eq!(step_at(&policy, &members, &sets(&[1], &[2]), 18), change(&[2], &[], &[]));
        let behind = [known(1), MemberHealth { caught_up: false, ..known(2) }];
        assert_eq!(step_at(&policy, &behind, &sets(&[1], &[2]), 18), None);
        let away = [known(1), MemberHealth { reachable: false, ..known(2) }];
        policy.observe(&away, Time::ZERO + Duration::from_secs(17));
        policy.observe(&members, Time::ZERO + Duration::from_secs(18));
        assert_eq!(step_at(&policy, &members, &sets(&[1], &[2]), 19), None, "it begins again");
    }

    #[test]
    fn a_learner_that_adds_fault_tolerance_is_promoted_quickly() {
        let mut policy = VoterPolicy::default();
        let members: Vec<MemberHealth> = (1..=5).map(known).collect();
        policy.observe(&members, Time::ZERO);
        assert_eq!(step_at(&policy, &members[..3], &sets(&[1], &[2, 3]), 0), None);
        assert_eq!(step_at(&policy, &members[..3], &sets(&[1], &[2, 3]), 1), change(&[2, 3], &[], &[]));
        assert_eq!(step_at(&policy, &members[..2], &sets(&[1], &[2]), 1), None, "two voters tolerate no failure");
        assert_eq!(step_at(&policy, &members[..3], &sets(&[1, 2], &[3]), 1), change(&[3], &[], &[]));
        assert_eq!(
            step_at(&policy, &members[..4], &sets(&[1, 2, 3], &[4]), 1),
            None,
            "four voters tolerate one failure, like three"
        );
        assert_eq!(step_at(&policy, &members, &sets(&[1, 2, 3], &[4, 5]), 1), change(&[4, 5], &[], &[]));
    }

    #[test]
    fn founding_members_are_promoted_at_once_and_together() {
        let founders = [known(2).server_id, known(3).server_id].into();
        let mut policy = VoterPolicy { founders, ..VoterPolicy::default() };
        let members = [known(1), known(2), known(3)];
        policy.observe(&members, Time::ZERO);
        assert_eq!(step_at(&policy, &members, &sets(&[1], &[2, 3]), 0), change(&[2, 3], &[], &[]));
    }

    #[test]
    fn members_beyond_five_voters_stay_learners() {
        let mut policy = VoterPolicy::default();
        let members: Vec<MemberHealth> = (1..=7).map(known).collect();
        policy.observe(&members, Time::ZERO);
        assert_eq!(step_at(&policy, &members, &sets(&[1, 2, 3, 4], &[5, 6, 7]), 18), change(&[5], &[], &[]));
        assert_eq!(step_at(&policy, &members, &sets(&[1, 2, 3, 4, 5], &[6, 7]), 18), None);
    }

    #[test]
    fn a_long_absent_member_is_removed_if_a_majority_is_left() {
        let mut policy = VoterPolicy::default();
        let members = [known(1), known(2), MemberHealth { reachable: false, ..known(3) }];
        policy.observe(&members, Time::ZERO);
        assert_eq!(step_at(&policy, &members, &sets(&[1, 2, 3], &[]), 599), None);
        let removed = step_at(&policy, &members, &sets(&[1, 2, 3], &[]), 600);
        assert!(matches!(removed, Some(VoterStep::Propose(Command::Remove { raft_id: RaftId(3), .. }))), "{removed:?}");
        let two_gone =
            [known(1), MemberHealth { reachable: false, ..known(2) }, MemberHealth { reachable: false, ..known(3) }];
        policy.observe(&two_gone, Time::ZERO);
        assert_eq!(
            step_at(&policy, &two_gone, &sets(&[1, 2, 3], &[]), 1200),
            None,
            "one of two remaining voters is not a majority"
        );
    }

    #[test]
    fn a_suspension_of_the_leader_does_not_count_as_absence() {
        let mut policy = VoterPolicy::default();
        let members = [known(1), known(2), MemberHealth { reachable: false, ..known(3) }];
        policy.observe(&members, Time::ZERO);
        policy.compensate_for_suspend(Duration::from_secs(1000));
        assert_eq!(step_at(&policy, &members, &sets(&[1, 2, 3], &[]), 1001), None);
    }

    #[test]
    fn a_voter_that_lost_its_state_is_replaced_in_one_joint_change() {
        let mut policy = VoterPolicy::default();
        let reborn = MemberHealth { raft_id: RaftId(4), ..known(3) };
        let members = [known(1), known(2), MemberHealth { reachable: false, ..known(3) }, reborn.clone()];
        policy.observe(&members, Time::ZERO);
        let now = sets(&[1, 2, 3], &[4]);
        let Some(VoterStep::Propose(Command::Remove { raft_id, .. })) = step_at(&policy, &members, &now, 1) else {
            panic!()
        };
        assert_eq!(raft_id, RaftId(3));
        let members = [known(1), known(2), reborn];
        assert_eq!(step_at(&policy, &members, &now, 1), change(&[4], &[], &[3]));
    }

    #[test]
    fn a_leader_that_was_removed_hands_over_first() {
        let policy = VoterPolicy::default();
        let members = [known(2), known(3)];
        assert_eq!(step_at(&policy, &members, &sets(&[1, 2, 3], &[]), 0), Some(VoterStep::HandOver(RaftId(2))));
    }
}
