//! Regular checks of the members: identity proofs, changes of the voters, loss of the majority, and removed members.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_state_machine::LogLevel;
use mutirao_wire::facts::Facts;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Command, EventKind, Message, NewMember, RaftId, RequestId, VoterSets};

use super::GroupNotice;
use super::policy::{VoterStep, VoterTimeouts};
use super::proof::OwnIdentity;
use super::state_machine::ConsensusGroup;
use crate::election::RaftRefusal;
use crate::ledger::Ledger;

/// A member that receives no messages for this long checks whether it still belongs to the group.
const MEMBERSHIP_RECHECK: Duration = Duration::from_secs(3);

/// The interval at which a removed member checks whether it may leave.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl ConsensusGroup {
    pub(super) fn check_members(&mut self, now: Time) {
        self.check_other_groups(now);
        let Some(active) = &mut self.active else { return };
        // Connect to members that the registry does not know yet, and stop connecting to removed ones.
        let missing: Vec<Address> = (active.ledger.members())
            .filter(|(_, member)| {
                member.server_id != self.own.server_id && self.view.master(&member.server_id).is_none()
            })
            .map(|(_, member)| member.address.clone())
            .collect();
        let addresses: BTreeSet<&Address> = active.ledger.members().map(|(_, member)| &member.address).collect();
        // Keep all connections while a removed member is still a voter, because its vote may be needed.
        let waits = active.voters().iter().any(|id| active.ledger.member(*id).is_none());
        let is_stale = |address: &&Address| active.ledger.index() > 0 && !waits && !addresses.contains(address);
        let stale: Vec<Address> = self.watched.iter().filter(is_stale).cloned().collect();
        // A removed learner neither receives messages nor sends any that could be rejected, so it has to ask whether it
        // is still a member.
        let last_received = active.last_seen.values().copied().max();
        let is_out = active.ledger.index() > 0 && active.ledger.member(active.membership.raft_id).is_none();
        let round = active.engine.rotation_period(active.membership.raft_id).unwrap_or_default();
        let silent = last_received.is_none_or(|at| at + round * 2 + MEMBERSHIP_RECHECK <= now);
        if !active.is_leader() && active.recheck_at <= now && (is_out || silent) {
            active.recheck_at = now + if is_out { REMOVAL_POLL_INTERVAL } else { MEMBERSHIP_RECHECK };
            active.proofs.reverify_outbound();
        }
        // Ask all masters of the same group to prove their membership.
        for master in &self.view.masters {
            let ours = master.presence.group_id.as_ref() == Some(&active.membership.group_id);
            let Some(link) =
                master.link.filter(|_| ours || active.ledger.member_by_server(&master.server_id).is_some())
            else {
                continue;
            };
            // A removed member that has joined again under a new Raft id must prove its identity again on the same
            // link.
            if active.proofs.identity(link).is_some_and(|identity| active.was_removed(identity.raft_id)) {
                active.proofs.on_link_closed(link);
            }
            let me = OwnIdentity { membership: &active.membership, server_id: &self.own.server_id, run: &self.run };
            if let Some(proof) = active.proofs.challenge(link, me, &mut self.entropy, now) {
                let message = Message { id: RequestId::new("proof"), body: Body::Proof(Box::new(proof)) };
                self.out.send(link, message);
            }
        }
        for address in stale {
            self.watched.remove(&address);
            self.out.notice(GroupNotice::Unwatch(address));
        }
        for address in missing {
            self.watch(address);
        }
        self.check_duplicates(now);
        self.report_quorum(now);
        self.log_agreement(now);
        self.update_voters(now);
        self.leave_if_removed(now);
    }

    /// Logs the leader and the voters once they are of interest, and again whenever the voters change.
    fn log_agreement(&mut self, now: Time) {
        let lasts = self.quorum_timeout() * 2;
        let Some(active) = &mut self.active else { return };
        let Some(leader) = active.raft_status.leader else { return };
        // A change of leader is of interest only if it lasts. In a group of two, a master that is merely
        // shutting down also causes a brief change, by handing over its leadership.
        if *active.first_leader.get_or_insert(leader) != leader {
            self.is_leader_of_interest |= *active.leader_changed_at.get_or_insert(now) + lasts <= now;
        }
        let voters = active.voters();
        if !(self.is_in_use || self.is_leader_of_interest) || voters.len() < 2 || voters == active.logged_voters {
            return;
        }
        let name = |id: &RaftId| active.ledger.member(*id).map_or("a former member", |member| &member.name);
        let names = voters.iter().map(name).collect::<Vec<_>>().join(", ");
        let text =
            format!("the masters agree: {} leads at term {}; voters: {names}", name(&leader), active.raft_status.term);
        self.out.log(LogLevel::Info, text);
        active.logged_voters = voters;
    }

    /// Reports when the majority is lost, and when it is back.
    fn report_quorum(&mut self, now: Time) {
        let missing = self.missing_voters(now);
        let Some(active) = &mut self.active else { return };
        let was = std::mem::replace(&mut active.lacked_quorum, missing.is_some());
        match missing {
            Some(missing) if !was => {
                let text = self.no_quorum_text(&missing);
                let mut facts = Facts::default();
                if self.restore_wait_reason("").is_none() && !self.may_refound(&missing) {
                    facts.missing = missing.iter().map(|id| self.member_name(*id)).collect();
                }
                self.out.event(EventKind::QuorumLost, None, facts.with_text(text));
                self.dispatch_held(now);
            }
            None if was => self.out.event(
                EventKind::QuorumBack,
                None,
                "a majority of the voting masters is available again".to_owned(),
            ),
            _ => {}
        }
    }

    /// The silent voters, if there is no majority.
    pub(super) fn missing_voters(&self, now: Time) -> Option<Vec<RaftId>> {
        let timeout = self.quorum_timeout();
        let active = self.active.as_ref()?;
        let is_leaderless = active.leaderless_since.is_some_and(|since| since + timeout <= now);
        let awaited = || Some(self.awaited_voters(now)).filter(|voters| is_leaderless && !voters.is_empty());
        active.missing_voters(timeout, now).or_else(awaited)
    }

    /// How long to wait before reporting the quorum as lost. With a working majority, an election ends within two
    /// election timeouts.
    pub(super) fn quorum_timeout(&self) -> Duration {
        (self.settings.election * 4).max(Duration::from_millis(500))
    }

    /// Whether this member has had recent contact with the leader or a majority of the voters. `None` for fewer than
    /// three members, because no part of such a group can continue without the rest.
    pub fn has_majority_contact(&self, now: Time) -> Option<bool> {
        let active = self.active.as_ref().filter(|active| active.ledger.members().nth(2).is_some())?;
        Some(active.has_majority_contact(self.settings.election * 2, now))
    }

    /// If this node is the leader, makes the next change towards the desired set of voters.
    fn update_voters(&mut self, now: Time) {
        let fast_promote = self.settings.heartbeat * 10;
        // Promote the only peer as quickly as if both masters had started together. Only a voter may later abandon an
        // unused pair and continue alone; see `unused_pair`.
        let promote = if self.peer_count == Some(1) && self.is_unused_pair() { fast_promote } else { self.timeout * 3 };
        let Some(active) = self.active.as_mut().filter(|active| active.is_leader()) else { return };
        let known = active.member_states(&self.view);
        active.policy.observe(&known, now);
        let sets = active.engine.view().members;
        let own = active.membership.raft_id;
        let joint = !sets.voters_outgoing.is_empty();
        if joint || active.pending_change.is_some_and(|index| index > active.ledger.index()) {
            return;
        }
        active.pending_change = None;
        let moved = |(raft_id, member): (RaftId, &NewMember)| {
            let (name, address) = if raft_id == own {
                (self.own.name.clone(), self.own.address.clone())
            } else {
                let master = self.view.master(&member.server_id).filter(|master| master.alive)?;
                let external = self.view.external.iter().find(|(id, _)| *id == member.server_id);
                (master.name.clone(), external.map_or(&master.address, |(_, address)| address).clone())
            };
            let same = member.name == name && member.address == address;
            (!same && !address.is_wildcard()).then_some(Command::Move { raft_id, name, address })
        };
        let timeouts = VoterTimeouts { fast_promote, promote, forget: self.forget };
        let step = active
            .policy
            .step(&known, &sets, own, timeouts, now)
            .or_else(|| settle(&active.ledger, &sets))
            .or_else(|| active.ledger.members().find_map(moved).map(VoterStep::Propose));
        let taken = match step {
            None => return,
            Some(VoterStep::Change(change)) => active.engine.change(change, now),
            Some(VoterStep::Propose(command)) => active.engine.propose(command, now),
            Some(VoterStep::HandOver(successor)) => {
                // This fails only if a transfer is already in progress.
                let _ = active.engine.transfer(successor, now);
                return;
            }
        };
        match taken {
            Ok((index, _)) => active.pending_change = Some(index),
            Err(RaftRefusal::NotLeader | RaftRefusal::TryLater(_)) => {}
            Err(RaftRefusal::Invalid(why)) => {
                self.out.log(LogLevel::Warn, format!("a change of the voting masters was rejected: {why}"))
            }
        }
    }

    /// Leaves the group once this node's removal is complete, as shown by its own ledger or by another member refusing
    /// to authenticate it. Until then the node keeps voting, because members that do not know of the change yet may
    /// need its vote.
    fn leave_if_removed(&mut self, now: Time) {
        let Some(active) = &self.active else { return };
        if active.was_removed(active.membership.raft_id) {
            self.leave_group("the group has removed this node", now);
        } else if active.refused {
            self.leave_group("other members report that the group has removed this node", now);
        }
    }
}

/// Proposes a `Settle` entry for removed members that are no longer voters or learners. They may leave once it is
/// committed.
fn settle(ledger: &Ledger, sets: &VoterSets) -> Option<VoterStep> {
    let known = |id: &RaftId| sets.voters.contains(id) || sets.learners.contains(id) || sets.learners_next.contains(id);
    let raft_ids: Vec<RaftId> = ledger.leaving().filter(|id| !known(id)).collect();
    (!raft_ids.is_empty()).then_some(VoterStep::Propose(Command::Settle { raft_ids }))
}
