//! Start and end of a membership: founding, joining, leaving and recovering a group.

use std::time::Duration;

use mutirao_state_machine::{GroupWrite, LinkId, LogLevel, Membership, StoredGroup};
use mutirao_wire::facts::Facts;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Admission, Admit, Body, Command, ErrorAnswer, ErrorCode, EventKind, GroupId, LedgerEntry, LedgerItem,
    MembersAction, Message, NewMember, RaftId, RequestId, ServerId, SettingName,
};

use super::GroupNotice;
use super::founding::{FoundingStep, GroupSearch};
use super::state_machine::{ConsensusGroup, LocalNode};
use crate::election;
use crate::ledger::Ledger;

/// The delay before an unanswered request to join is repeated.
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The `ID` of the request to join.
const ADMIT_ID: &str = "admit";

impl ConsensusGroup {
    pub(super) fn search(&mut self, now: Time) {
        if self.stays_out {
            self.wait_reason = "this node has left its group; use `mutirao member join` to join one".to_owned();
            return;
        }
        let filtered = self.review.as_ref().map(|review| review.filtered(&self.view));
        match self.search.next_step(filtered.as_ref().unwrap_or(&self.view), self.left_group.as_ref(), now) {
            FoundingStep::Wait(why) => {
                if why != self.wait_reason {
                    let level = if self.shows_leader() { LogLevel::Info } else { LogLevel::Debug };
                    self.out.log(level, format!("no group yet: {why}"));
                }
                self.wait_reason = why;
            }
            FoundingStep::Found { with } => self.found_group(with, now),
            FoundingStep::Join { group_id, link, others } => {
                if self.join_request.is_some_and(|(asked, again)| asked == link && again > now) {
                    return;
                }
                if !others.is_empty() && self.join_request.is_none() {
                    let text = format!(
                        "there are {} groups named `{}`; this node joins {}, the one with the most members",
                        others.len() + 1,
                        self.own.group,
                        group_id.short()
                    );
                    self.out.log(LogLevel::Warn, text);
                }
                self.wait_reason = format!("asking to join group {}", group_id.short());
                self.join_request = Some((link, now + JOIN_RETRY_DELAY));
                let LocalNode { server_id, name, address, group } = self.own.clone();
                let state_id = self.state_id.clone();
                let admit = Admit { server_id, name, address, group, state_id };
                let body = Body::Members(Box::new(MembersAction::Admit(Box::new(admit))));
                self.out.send(link, Message { id: RequestId::new(ADMIT_ID), body });
            }
        }
    }

    /// Founds a group with this node as its only voter.
    pub(super) fn found_group(&mut self, with: Vec<ServerId>, now: Time) {
        let Some(group_id) = GroupId::new(self.entropy.uuid()) else { return };
        let LocalNode { server_id, name, address, group } = self.own.clone();
        let member = NewMember { server_id, state_id: self.state_id.clone(), name, address };
        let command = Command::Found { group_id: group_id.clone(), group, member };
        self.start_as_sole_voter(&group_id, RaftId(1), Ledger::default(), command, 1, now);
        if let Some(active) = &mut self.active {
            active.policy.founders = with.into_iter().collect();
        }
        let detail = format!("this node has founded group {} `{}`", group_id.short(), self.own.group);
        self.out.event(EventKind::GroupJoined, None, Facts { is_founder: true, ..Facts::default() }.with_text(detail));
    }

    /// Starts a group with this node as its only voter. Its initial ledger is `ledger` with `command` applied.
    fn start_as_sole_voter(
        &mut self,
        id: &GroupId,
        raft_id: RaftId,
        mut ledger: Ledger,
        command: Command,
        term: u64,
        now: Time,
    ) {
        ledger.apply(&LedgerEntry { index: ledger.index() + 1, term, what: LedgerItem::Command(Box::new(command)) });
        let membership = Membership { group_id: id.clone(), raft_id, key: self.entropy.key() };
        let at = (ledger.index(), term);
        let stored = election::initial_state(self.state_id.clone(), membership, at, ledger.text());
        // A single write, so that a crash cannot leave a member without voters or ledger.
        self.write(GroupWrite::Begin(Box::new(stored.clone())));
        self.become_member(stored, now);
    }

    pub(super) fn become_member(&mut self, stored: StoredGroup, now: Time) {
        self.join_request = None;
        self.review = None;
        if let Err(why) = self.resume(stored, now) {
            // This node created the state itself, so it should be valid. If it is not, warn the operator.
            self.out.log(
                LogLevel::Warn,
                format!("this node cannot start as a member of its group, because its cluster state is invalid: {why}"),
            );
        }
        self.poll_soon(now);
    }

    /// Handles the admission to a group.
    pub fn on_admitted(&mut self, link: LinkId, id: Option<&RequestId>, admission: Admission, now: Time) {
        let expected = id.is_some_and(|id| id.as_str() == ADMIT_ID);
        if self.active.is_some() || !expected || self.join_request.is_none_or(|(asked, _)| asked != link) {
            return;
        }
        let Admission { group_id, raft_id, key, members } = admission;
        let membership = Membership { group_id: group_id.clone(), raft_id, key };
        let mut stored = StoredGroup::fresh(self.state_id.clone());
        stored.membership = Some(membership.clone());
        self.write(GroupWrite::Belong { state_id: self.state_id.clone(), membership: Some(membership) });
        self.become_member(stored, now);
        for member in members {
            self.watch(member.address);
        }
        let detail =
            format!("group {} `{}` has admitted this node as member {raft_id}", group_id.short(), self.own.group);
        self.out.event(
            EventKind::GroupJoined,
            None,
            Facts { is_preliminary: true, ..Facts::default() }.with_text(detail),
        );
        self.apply_raft_actions(now);
    }

    /// Handles the refusal of a request to join, which is repeated later. Returns whether `id` is that of the join
    /// request.
    pub fn on_admission_refused(&mut self, id: Option<&RequestId>, error: &ErrorAnswer) -> bool {
        let ours = id.is_some_and(|id| id.as_str() == ADMIT_ID);
        if ours && self.active.is_none() {
            self.wait_reason =
                format!("the request to join the group was refused: {}", mutirao_wire::quote(&error.detail, 200));
        }
        ours
    }

    /// Ends the membership. The node then searches for another group.
    pub(super) fn leave_group(&mut self, why: &str, now: Time) {
        let Some(active) = self.active.take() else { return };
        self.pending_writes.clear();
        self.review = None;
        let group_id = active.membership.group_id.clone();
        self.stays_out |= std::mem::take(&mut self.leaving);
        if let Some(state_id) = GroupId::new(self.entropy.uuid()) {
            self.state_id = state_id;
        }
        self.write(GroupWrite::Belong { state_id: self.state_id.clone(), membership: None });
        self.search = GroupSearch::new(
            self.own.server_id.clone(),
            self.own.group.clone(),
            self.settings.expect,
            self.timeout,
            now,
        );
        for address in std::mem::take(&mut self.watched) {
            self.out.notice(GroupNotice::Unwatch(address));
        }
        for name in SettingName::ALL {
            self.out.notice(GroupNotice::Setting { name, value: None });
        }
        for pending in self.requests.drain() {
            self.refuse(&pending, ErrorCode::NoGroup, "this node has just left its group");
        }
        let detail = format!("this node has left group {} `{}`: {why}", group_id.short(), self.own.group);
        self.out.event(EventKind::GroupLeft, None, Facts::default().because(why).with_text(detail));
        self.wait_reason = why.to_owned();
        self.poll_soon(now);
    }

    /// Leaves the current group, and tries to join the group of the master at `target`.
    pub(super) fn join(&mut self, target: &Address, now: Time) {
        // If `member join` is repeated before the admission, this node must not forget which group it has left.
        if self.active.is_none() && self.watched.contains(target) {
            return;
        }
        // Overwrite `left_group`, so that the operator can make this node rejoin a group that it was earlier told to
        // leave.
        self.left_group = self.active.as_ref().map(|active| active.membership.group_id.clone());
        self.leave_group("an administrator told this node to join another group", now);
        self.stays_out = false;
        self.watch(target.clone());
        if self.watched.contains(target) {
            self.out.notice(GroupNotice::Invite(target.clone()));
        }
    }

    /// Continues alone with the current ledger under a new group id. This is the last resort.
    pub(super) fn recover(&mut self, now: Time) -> Option<GroupId> {
        let active = self.active.take()?;
        self.pending_writes.clear();
        let group_id = GroupId::new(self.entropy.uuid())?;
        let raft_id = active.membership.raft_id;
        let command = Command::Recover { group_id: group_id.clone(), raft_id };
        self.start_as_sole_voter(&group_id, raft_id, active.ledger, command, active.raft_status.term + 1, now);
        let detail = format!(
            "this node was recovered: it continues without the other masters, as the new group {}",
            group_id.short()
        );
        self.out.event(EventKind::GroupJoined, None, detail);
        Some(group_id)
    }
}
