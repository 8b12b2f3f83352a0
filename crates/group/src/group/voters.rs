//! Regular checks of the members: identity proofs, changes of the voters, loss of the majority, and removed members.

use std::time::Duration;

use mutirao_sorted::SortedSet;
use mutirao_state_machine::LogLevel;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Command, EventKind, Message, NewMember, RaftId, RequestId, VoterSets};

use super::Notice;
use super::policy::{Patience, Step};
use super::proof::Me;
use super::state_machine::Group;
use crate::election::Refused;
use crate::ledger::Ledger;

/// A member that hears nothing for this long checks whether it still belongs to the group.
const DOUBT: Duration = Duration::from_secs(3);

/// How often a member that knows of its removal asks whether it may go.
const MAY_GO: Duration = Duration::from_millis(500);

impl Group {
    pub(super) fn look_at_members(&mut self, now: Time) {
        self.check_other_groups(now);
        let Some(active) = &mut self.active else { return };
        // Call members that the registry does not call yet, and stop calling removed ones.
        let missing: Vec<Address> = (active.ledger.members())
            .filter(|(_, member)| {
                member.server_id != self.own.server_id && self.view.master(&member.server_id).is_none()
            })
            .map(|(_, member)| member.address.clone())
            .collect();
        let addresses: SortedSet<&Address> = active.ledger.members().map(|(_, member)| &member.address).collect();
        // A removed member that still votes must stay reachable.
        let waits = active.voters().iter().any(|id| active.ledger.member(*id).is_none());
        let is_stale = |address: &&Address| active.ledger.index() > 0 && !waits && !addresses.contains(address);
        let stale: Vec<Address> = self.watched.iter().filter(is_stale).cloned().collect();
        // A removed learner gets no messages, and sends none that others could refuse. It must ask for its state.
        let heard = active.heard.values().copied().max();
        let is_out = active.ledger.index() > 0 && active.ledger.member(active.membership.raft_id).is_none();
        let round = active.engine.round_of(active.membership.raft_id).unwrap_or_default();
        let silent = heard.is_none_or(|at| at + round * 2 + DOUBT <= now);
        if !active.leads() && active.doubts <= now && (is_out || silent) {
            active.doubts = now + if is_out { MAY_GO } else { DOUBT };
            active.proofs.doubt();
        }
        // Ask all masters of the same group to prove their membership.
        for sight in &self.view.masters {
            let ours = sight.presence.group_id.as_ref() == Some(&active.membership.group_id);
            let Some(link) = sight.link.filter(|_| ours || active.ledger.member_by_server(&sight.server_id).is_some())
            else {
                continue;
            };
            // A removed member that has joined again under a new number must prove its identity anew on the same link.
            if active.proofs.party(link).is_some_and(|party| active.was_removed(party.raft_id)) {
                active.proofs.closed(link);
            }
            let me = Me { own: &active.membership, server_id: &self.own.server_id, run: &self.run };
            if let Some(proof) = active.proofs.challenge(link, me, &mut self.entropy, now) {
                let message = Message { id: RequestId::new("proof"), body: Body::Proof(Box::new(proof)) };
                self.out.send(link, message);
            }
        }
        for address in stale {
            self.watched.remove(&address);
            self.out.notice(Notice::Unwatch(address));
        }
        for address in missing {
            self.watch(address);
        }
        self.look_at_twins(now);
        self.report_quorum(now);
        self.log_agreement(now);
        self.update_voters(now);
        self.leave_if_removed(now);
    }

    /// Logs who has elected the leader, once that is of interest, and again when the voters change.
    fn log_agreement(&mut self, now: Time) {
        let lasts = self.quorum_patience() * 2;
        let Some(active) = &mut self.active else { return };
        let Some(leader) = active.standing.leader else { return };
        // One of two masters that stops hands over its leadership too, but that does not last.
        if *active.first_leader.get_or_insert(leader) != leader {
            self.is_in_use |= *active.succeeded.get_or_insert(now) + lasts <= now;
        }
        let voters = active.voters();
        if !self.is_in_use || voters.len() < 2 || voters == active.logged_voters {
            return;
        }
        let name = |id: &RaftId| active.ledger.member(*id).map_or("a former member", |member| &member.name);
        let names = voters.iter().map(name).collect::<Vec<_>>().join(", ");
        let text =
            format!("the masters agree: {} leads at term {}; voters: {names}", name(&leader), active.standing.term);
        self.out.log(LogLevel::Info, text);
        active.logged_voters = voters;
    }

    /// Reports when the majority is lost, and when it is back.
    fn report_quorum(&mut self, now: Time) {
        let missing = self.missing(now);
        let Some(active) = &mut self.active else { return };
        let was = std::mem::replace(&mut active.was_without, missing.is_some());
        match missing {
            Some(missing) if !was => {
                let text = self.no_quorum_text(&missing);
                self.out.event(EventKind::QuorumLost, None, text);
                self.dispatch_held(now);
            }
            None if was => self.out.event(EventKind::QuorumBack, None, "a majority is available again".to_owned()),
            _ => {}
        }
    }

    /// The silent voters, if there is no majority.
    pub(super) fn missing(&self, now: Time) -> Option<Vec<RaftId>> {
        let patience = self.quorum_patience();
        let active = self.active.as_ref()?;
        let is_leaderless = active.leaderless.is_some_and(|since| since + patience <= now);
        let awaited = || Some(self.awaited(now)).filter(|voters| is_leaderless && !voters.is_empty());
        active.missing(patience, now).or_else(awaited)
    }

    /// With a working majority, an election ends within two election timeouts.
    pub(super) fn quorum_patience(&self) -> Duration {
        (self.settings.election * 4).max(Duration::from_millis(500))
    }

    /// Whether this member has just heard the leader or a majority of the voters. `None` unless the group has at least
    /// three members, because in a smaller one no part can go on without the other.
    pub fn hears_majority(&self, now: Time) -> Option<bool> {
        let active = self.active.as_ref().filter(|active| active.ledger.members().nth(2).is_some())?;
        Some(active.hears_majority(self.settings.election * 2, now))
    }

    /// If this node leads, takes the next step towards the right set of voters.
    fn update_voters(&mut self, now: Time) {
        let prove = self.settings.heartbeat * 10;
        // The only peer votes as soon as if both had started together. Only then can either of them go on alone later.
        let promote = if self.peers == Some(1) && self.is_unused_pair() { prove } else { self.timeout * 3 };
        let Some(active) = self.active.as_mut().filter(|active| active.leads()) else { return };
        let known = active.known(&self.view);
        active.policy.look(&known, now);
        let sets = active.engine.view().members;
        let own = active.membership.raft_id;
        let joint = !sets.voters_outgoing.is_empty();
        if joint || active.change.is_some_and(|index| index > active.ledger.index()) {
            return;
        }
        active.change = None;
        let moved = |(raft_id, member): (RaftId, &NewMember)| {
            let (name, address) = if raft_id == own {
                (self.own.name.clone(), self.own.address.clone())
            } else {
                let sight = self.view.master(&member.server_id).filter(|sight| sight.alive)?;
                let external = self.view.external.iter().find(|(id, _)| *id == member.server_id);
                (sight.name.clone(), external.map_or(&sight.address, |(_, address)| address).clone())
            };
            let same = member.name == name && member.address == address;
            (!same && !address.is_wildcard()).then_some(Command::Move { raft_id, name, address })
        };
        let patience = Patience { prove, promote, forget: self.forget };
        let step = active
            .policy
            .step(&known, &sets, own, patience, now)
            .or_else(|| settle(&active.ledger, &sets))
            .or_else(|| active.ledger.members().find_map(moved).map(Step::Propose));
        let taken = match step {
            None => return,
            Some(Step::Change(change)) => active.engine.change(change, now),
            Some(Step::Propose(command)) => active.engine.propose(command, now),
            Some(Step::HandOver(heir)) => {
                // This fails only if a transfer is already in progress.
                let _ = active.engine.transfer(heir, now);
                return;
            }
        };
        match taken {
            Ok((index, _)) => active.change = Some(index),
            Err(Refused::NotLeader | Refused::NotNow(_)) => {}
            Err(Refused::Invalid(why)) => {
                self.out.log(LogLevel::Warn, format!("a change of voters was rejected: {why}"))
            }
        }
    }

    /// Leaves the group after a removal, once this node's vote is not needed any more. Its own ledger or a refusal by
    /// another member shows that. Until then it votes, because members that do not know of the change yet may need its
    /// vote.
    fn leave_if_removed(&mut self, now: Time) {
        let Some(active) = &self.active else { return };
        if active.was_removed(active.membership.raft_id) {
            self.give_up("the group has removed this node", now);
        } else if active.refused {
            self.give_up("members say that the group has removed this node", now);
        }
    }
}

/// Removed members that no longer vote or learn may go once this entry is committed.
fn settle(ledger: &Ledger, sets: &VoterSets) -> Option<Step> {
    let known = |id: &RaftId| sets.voters.contains(id) || sets.learners.contains(id) || sets.learners_next.contains(id);
    let raft_ids: Vec<RaftId> = ledger.leaving().filter(|id| !known(id)).collect();
    (!raft_ids.is_empty()).then_some(Step::Propose(Command::Settle { raft_ids }))
}
