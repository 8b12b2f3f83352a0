//! Builds the answers to status queries about the group.

use mutirao_state_machine::links::Reply;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Body, ENTRIES_SHOWN, ElectAnswer, ErrorAnswer, ErrorCode, LEASES_PAGE, Lease, LeasesAnswer, LedgerAnswer,
    LedgerEntry, Member, MembersAnswer, RaftId, SettingName, SettingsAnswer, ShownEntry, Status, Votes,
};

use super::pending::PendingRequest;
use super::state_machine::ConsensusGroup;
use super::{GroupStanding, GroupView};
use crate::ledger::describe;

impl ConsensusGroup {
    /// The state of this member, for invariant checks. `None` without a group.
    pub fn view_as_member(&self) -> Option<GroupView> {
        let active = self.active.as_ref()?;
        Some(GroupView {
            group_id: active.membership.group_id.clone(),
            raft_id: active.membership.raft_id,
            term: active.raft_status.term,
            role: active.raft_status.role,
            leader: active.raft_status.leader,
            applied: active.ledger.index(),
            voters: active.engine.view().members,
        })
    }

    /// The role of this node in its group.
    pub fn standing(&self) -> GroupStanding {
        GroupStanding { role: self.role(), term: self.active.as_ref().map_or(0, |active| active.raft_status.term) }
    }

    /// The ledger as text. `None` without a group.
    pub fn ledger_text(&self) -> Option<String> {
        self.active.as_ref().map(|active| active.ledger.text())
    }

    /// The members in order of Raft id, each marked as a voter or a learner.
    pub(super) fn members(&self) -> Vec<(Member, Votes)> {
        let Some(active) = &self.active else { return Vec::new() };
        let voters = active.voters();
        let shown = |(raft_id, member): (RaftId, &mutirao_wire::NewMember)| {
            let status = active.status(raft_id, &self.view, &self.own.server_id);
            let server_id = member.server_id.clone();
            let name = member.name.clone();
            // A loopback address in the ledger may refer to an earlier leader's machine, so prefer the registry's
            // address.
            let address = match self.view.master(&server_id) {
                Some(master) if member.address.is_loopback() && !master.address.is_loopback() => master.address.clone(),
                _ => member.address.clone(),
            };
            let member = Member { raft_id, server_id, name, address, status };
            (member, if voters.contains(&raft_id) { Votes::Voter } else { Votes::Learner })
        };
        active.ledger.members().map(shown).collect()
    }

    /// The answer to a bare ELECT request, which queries the election state.
    pub fn elect_answer(&self, now: Time) -> ElectAnswer {
        let active = self.active.as_ref();
        let missing = self.missing_voters(now);
        let members = self.members();
        let all = |wanted| members.iter().filter(|(_, votes)| *votes == wanted).map(|(it, _)| it.clone()).collect();
        let voters: Vec<Member> = all(Votes::Voter);
        let learners: Vec<Member> = all(Votes::Learner);
        let leader = active.and_then(|active| active.raft_status.leader).filter(|_| missing.is_none());
        // A joint configuration change needs a majority of both voter sets.
        let sets = active.map(|active| active.engine.view().members).unwrap_or_default();
        let is_alive =
            |id: &&RaftId| voters.iter().any(|member| member.raft_id == **id && member.status == Status::Alive);
        let spare = |set: &Vec<RaftId>| set.iter().filter(is_alive).count().saturating_sub(set.len() / 2 + 1) as u64;
        let sets = [&sets.voters, &sets.voters_outgoing].into_iter().filter(|set| !set.is_empty());
        // It takes a while to be sure that the majority is lost. Meanwhile, do not report a quorum either.
        let has_majority = active.is_some_and(|active| active.has_majority_contact(self.quorum_timeout(), now));
        let spare = sets.map(spare).min().filter(|_| has_majority).unwrap_or(0);
        let quorum = has_majority
            && missing.is_none()
            && active.is_some_and(|active| active.duplicate_until.is_none())
            && !voters.is_empty();
        let reason = match (active, &missing) {
            (None, _) => Some(format!("no group yet: {}", self.wait_reason)),
            (Some(active), _) if active.duplicate_until.is_some() => Some(self.duplicate_id_text()),
            (Some(_), Some(missing)) => Some(self.no_quorum_text(missing)),
            (Some(_), None) if leader.is_none() && voters.is_empty() => {
                Some("waiting for the leader to send the cluster state".to_owned())
            }
            (Some(_), None) if !has_majority => {
                Some("this node cannot reach a majority of the voting masters".to_owned())
            }
            (Some(_), None) if leader.is_none() => Some("an election is under way".to_owned()),
            (Some(_), None) => None,
        };
        ElectAnswer {
            server_id: self.own.server_id.clone(),
            group: self.own.group.clone(),
            group_id: active.map(|active| active.membership.group_id.clone()),
            raft_id: active.map(|active| active.membership.raft_id),
            state: self.role(),
            term: active.map_or(0, |active| active.raft_status.term),
            leader: leader.and_then(|leader| voters.iter().chain(&learners).find(|it| it.raft_id == leader)).cloned(),
            quorum,
            spare,
            voters,
            learners,
            reason,
            non_voters: Vec::new(),
        }
    }

    /// The answer to a bare AGREE request, which queries the state of the log.
    pub fn ledger_answer(&self) -> LedgerAnswer {
        let active = self.active.as_ref();
        let log = active.map(|active| active.engine.view()).unwrap_or_default();
        let shown =
            |it: LedgerEntry| ShownEntry { index: it.index, term: it.term, words: describe(&it, self.ledger()) };
        LedgerAnswer {
            server_id: self.own.server_id.clone(),
            group_id: active.map(|active| active.membership.group_id.clone()),
            term: self.standing().term,
            applied: log.applied,
            committed: log.committed,
            last: log.last,
            snapshot: log.snapshot,
            entries: active.iter().flat_map(|active| active.engine.entries_tail(ENTRIES_SHOWN)).map(shown).collect(),
        }
    }

    /// The answer to a bare MEMBERS request, which lists the members. `None` without a group.
    pub fn members_answer(&self) -> Option<MembersAnswer> {
        let active = self.active.as_ref()?;
        Some(MembersAnswer {
            server_id: self.own.server_id.clone(),
            group: self.own.group.clone(),
            group_id: active.membership.group_id.clone(),
            index: active.ledger.index(),
            members: self.members(),
            more: false,
        })
    }

    /// The error that says why there is no group.
    pub fn no_group_error(&self) -> ErrorAnswer {
        let detail = format!("this node has no group yet: {}", self.wait_reason);
        ErrorAnswer::new("MEMBERS", ErrorCode::NoGroup, detail)
    }

    pub(super) fn show_settings(&mut self, pending: &PendingRequest, local: bool) {
        let Body::Settings(query) = &pending.body else { return };
        let wanted = match query.name.as_deref().map(|name| (name, SettingName::parse(name))) {
            None => None,
            Some((_, Some(name))) => Some(name),
            Some((name, None)) => {
                let detail = format!("there is no setting `{name}`; expected one of {}", SettingName::known());
                return self.refuse(pending, ErrorCode::NotFound, &detail);
            }
        };
        let ledger = self.ledger();
        let names = SettingName::ALL.into_iter().filter(|name| wanted.is_none_or(|wanted| wanted == *name));
        let settings = names.map(|name| ledger.setting(name)).collect();
        let answer = SettingsAnswer { index: ledger.index(), local, settings };
        self.answer(pending.reply.clone(), Body::SettingsAnswer(Box::new(answer)));
    }

    pub(super) fn show_leases(&mut self, reply: Reply, after: Option<&str>, local: bool) {
        let answer = LeasesAnswer { local, ..self.local_leases(after, &|_| true) };
        self.answer(reply, Body::LeasesAnswer(Box::new(answer)));
    }

    /// A page of the leases in this member's ledger whose names are `wanted`.
    pub fn local_leases(&self, after: Option<&str>, wanted: &dyn Fn(&str) -> bool) -> LeasesAnswer {
        let ledger = self.ledger();
        let behind = |lease: &Lease| after.is_none_or(|after| lease.name.as_str() > after) && wanted(&lease.name);
        let mut leases: Vec<Lease> = ledger.leases().filter(behind).take(LEASES_PAGE + 1).collect();
        let more = leases.len() > LEASES_PAGE;
        leases.truncate(LEASES_PAGE);
        let leases = leases.into_iter().map(|lease| self.client_lease(lease)).collect();
        LeasesAnswer { index: ledger.index(), local: true, leases, more }
    }

    /// A short description of the group, for `mutirao status` and the printed registry.
    pub fn summary(&self, now: Time) -> String {
        let answer = self.elect_answer(now);
        match (&answer.leader, &answer.reason) {
            (_, Some(reason)) => reason.clone(),
            (Some(leader), None) => format!("{} leads at term {}; {} spare", leader.name, answer.term, answer.spare),
            (None, None) => format!("no leader yet; waiting up to {} s for peers", Seconds(self.timeout)),
        }
    }
}
