//! This node's state as a member of a group: the Raft engine, the ledger, and the links to the other members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::masters::RegistryView;
use mutirao_state_machine::{FULL_MESH_LIMIT, LinkId, Membership};
use mutirao_wire::time::Time;
use mutirao_wire::{GroupRole, MAX_VOTERS, NewMember, RaftId, ServerId, Status, VoterSets};

use super::duplicate_ids::DuplicateIds;
use super::policy::{MemberHealth, VoterPolicy};
use super::proof::LinkProofs;
use crate::apps::{AppScheduler, IncidentTracker, LeaderLogs};
use crate::election::{RaftEngine, RaftStatus};
use crate::ledger::{LeaseClock, Ledger};

/// A snapshot is taken after this many entries. A restart replays about as many.
pub(super) const SNAPSHOT_EVERY: u64 = 4096;

/// A learner counts as caught up if it lacks at most this many committed entries.
const MAX_CAUGHT_UP_LAG: u64 = 64;

/// This node's state as a member of a group.
#[derive(Debug)]
pub(super) struct ActiveMember {
    pub(super) membership: Membership,
    pub(super) engine: RaftEngine,
    pub(super) ledger: Ledger,
    pub(super) clock: LeaseClock,
    /// The app scheduler. Empty unless this member is the leader.
    pub(super) scheduler: AppScheduler,
    /// The apps' logs. Empty unless this member is the leader.
    pub(super) logs: LeaderLogs,
    pub(super) incidents: IncidentTracker,
    pub(super) policy: VoterPolicy,
    pub(super) proofs: LinkProofs,
    /// Detects when two live processes use the server id of another member.
    pub(super) duplicates: DuplicateIds,
    /// The time until which this node's id is considered to be in use by a second process.
    pub(super) duplicate_until: Option<Time>,
    pub(super) raft_status: RaftStatus,
    /// When each member last sent a message on an authenticated link.
    pub(super) last_seen: BTreeMap<RaftId, Time>,
    /// The id of each member's last known process, used to detect restarts.
    pub(super) incarnations: BTreeMap<RaftId, String>,
    /// The largest fencing token offset (`AHEAD`) that this member has proposed. See [`super::fences`].
    pub(super) fence_offset: u64,
    /// When this member lost track of the leader, if it knows none.
    pub(super) leaderless_since: Option<Time>,
    /// Index of the membership change that must be applied before this leader starts the next one.
    pub(super) pending_change: Option<u64>,
    /// Whether another member has refused to authenticate this node, on the grounds that it was removed from the group.
    pub(super) refused: bool,
    /// Whether a majority was missing at the last check.
    pub(super) lacked_quorum: bool,
    /// When this member next checks that it still belongs to the group, if it receives no messages.
    pub(super) recheck_at: Time,
    /// Other groups with the same name. Each has the time when it was first seen, and whether it could admit members at
    /// this node's last warning about it (`None` before the first warning).
    pub(super) other_groups: BTreeMap<mutirao_wire::GroupId, (Time, Option<bool>)>,
    /// The first leader that this member has known since its start.
    pub(super) first_leader: Option<RaftId>,
    /// The leader that this node last announced in its log output and events.
    pub(super) last_leader: Option<RaftId>,
    /// When this member first saw a leader other than `first_leader`.
    pub(super) leader_changed_at: Option<Time>,
    /// The voters as they were last written to the node's log output.
    pub(super) logged_voters: Vec<RaftId>,
}

impl ActiveMember {
    pub(super) fn new(membership: Membership, engine: RaftEngine, ledger: Ledger, now: Time) -> ActiveMember {
        ActiveMember {
            raft_status: engine.status(),
            membership,
            engine,
            ledger,
            clock: LeaseClock::default(),
            scheduler: AppScheduler::default(),
            logs: LeaderLogs::default(),
            incidents: IncidentTracker::default(),
            policy: VoterPolicy::default(),
            proofs: LinkProofs::default(),
            duplicates: DuplicateIds::default(),
            duplicate_until: None,
            last_seen: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            fence_offset: 0,
            leaderless_since: Some(now),
            pending_change: None,
            refused: false,
            lacked_quorum: false,
            recheck_at: now,
            other_groups: BTreeMap::new(),
            first_leader: None,
            last_leader: None,
            leader_changed_at: None,
            logged_voters: Vec::new(),
        }
    }

    /// Whether the removal of member `raft_id` is complete. False while it is still a voter: its messages must be
    /// accepted until then, because completing the removal may need its vote.
    pub(super) fn was_removed(&self, raft_id: RaftId) -> bool {
        self.ledger.is_former_member(raft_id) && !self.voters().contains(&raft_id) && self.engine.is_vote_durable()
    }

    /// Tells the Raft engine if the process of a member that has proved its identity has restarted.
    pub(super) fn on_identity_proved(&mut self, link: LinkId, now: Time) {
        let Some(identity) = self.proofs.identity(link) else { return };
        let raft_id = identity.raft_id;
        let run = identity.run.clone();
        if self.incarnations.insert(raft_id, run.clone()).is_some_and(|before| before != run) {
            self.engine.on_member_restarted(raft_id, now);
        }
    }

    pub(super) fn is_leader(&self) -> bool {
        self.raft_status.role == GroupRole::Leader
    }

    /// This member's term, if it leads and has applied all entries of earlier terms.
    pub(super) fn current_term(&self) -> Option<u64> {
        (self.is_leader() && self.engine.is_current()).then_some(self.raft_status.term)
    }

    /// Whether the group is large, has a leader and all its voters, and no member is joining, leaving or duplicated.
    pub(super) fn is_large_and_settled(&self) -> bool {
        let count = self.ledger.members().count();
        let is_complete =
            |sets: VoterSets| sets.voters.len() == MAX_VOTERS && sets.learners.len() + MAX_VOTERS == count;
        count > FULL_MESH_LIMIT
            && is_complete(self.engine.view().members)
            && self.raft_status.leader.is_some()
            && self.duplicate_until.is_none()
            && !self.duplicates.has_duplicates()
            && self.ledger.member(self.membership.raft_id).is_some()
    }

    /// The link on which requests are forwarded to the leader.
    pub(super) fn leader_link(&self) -> Option<LinkId> {
        self.proofs.link_to(self.raft_status.leader?, true)
    }

    /// The members with the id `word`, or else those with that name or short id.
    pub(super) fn named(&self, word: &ServerId) -> Vec<(RaftId, &NewMember)> {
        let is_id = self.ledger.members().any(|(_, member)| member.server_id == *word);
        let fits = |member: &NewMember| match is_id {
            true => member.server_id == *word,
            false => [member.name.as_str(), member.server_id.tag()].contains(&word.as_str()),
        };
        self.ledger.members().filter(|(_, member)| fits(member)).collect()
    }

    /// The current voters, ascending. During a joint configuration change, both the old and the new ones.
    pub(super) fn voters(&self) -> Vec<RaftId> {
        let VoterSets { voters, voters_outgoing, .. } = self.engine.view().members;
        let all: BTreeSet<RaftId> = voters.into_iter().chain(voters_outgoing).collect();
        all.into_iter().collect()
    }

    /// The other voters that have sent nothing for `silence`.
    pub(super) fn silent_voters(&self, silence: Duration, now: Time) -> Vec<RaftId> {
        let own = self.membership.raft_id;
        let seen = |id: &RaftId| self.last_seen.get(id).is_some_and(|at| *at + silence > now);
        self.voters().into_iter().filter(|id| *id != own && !seen(id)).collect()
    }

    /// The silent voters, if neither a leader nor a majority of the voters is responding.
    pub(super) fn missing_voters(&self, timeout: Duration, now: Time) -> Option<Vec<RaftId>> {
        let is_leaderless = match self.raft_status.leader {
            None => self.leaderless_since.is_some_and(|since| since + timeout <= now),
            // A learner never stands for election, so without this check it would trust a dead leader forever.
            Some(_) => self.raft_status.role == GroupRole::Learner && !self.has_leader_contact(timeout * 2, now),
        };
        let silent = is_leaderless.then(|| self.silent_voters(timeout, now))?;
        self.lacks_majority(&silent).then_some(silent)
    }

    /// Whether the leader or a majority of the voters has sent a message within this time.
    pub(super) fn has_majority_contact(&self, within: Duration, now: Time) -> bool {
        self.has_leader_contact(within, now) || !self.lacks_majority(&self.silent_voters(within, now))
    }

    /// Whether another member is the leader and has sent a message within this time. Learners in a large group allow
    /// extra time for the heartbeat rotation.
    fn has_leader_contact(&self, within: Duration, now: Time) -> bool {
        let round = self.engine.rotation_period(self.membership.raft_id).unwrap_or_default();
        let seen = self.raft_status.leader.and_then(|leader| self.last_seen.get(&leader));
        seen.is_some_and(|at| *at + round * 2 + within > now)
    }

    fn lacks_majority(&self, silent: &[RaftId]) -> bool {
        // A joint configuration change needs a majority of the old voters and one of the new voters.
        let VoterSets { voters, voters_outgoing, .. } = self.engine.view().members;
        let lacks = |set: &Vec<RaftId>| {
            let responsive = set.iter().filter(|id| !silent.contains(id)).count();
            responsive * 2 <= set.len() && !set.is_empty()
        };
        lacks(&voters) || lacks(&voters_outgoing)
    }

    /// The health of each member, as input for the leader's voter policy.
    pub(super) fn member_states(&self, view: &RegistryView) -> Vec<MemberHealth> {
        let progress = self.engine.progress();
        let log = self.engine.view();
        let own = self.membership.raft_id;
        let member = |(raft_id, member): (RaftId, &NewMember)| {
            let is_own = raft_id == own;
            let linked = self.proofs.link_to(raft_id, true).is_some();
            let progress = progress.iter().find(|progress| progress.id == raft_id);
            let alive = view.is_alive(&member.server_id) && !self.duplicates.is_duplicated(&member.server_id);
            MemberHealth {
                raft_id,
                server_id: member.server_id.clone(),
                address: member.address.clone(),
                reachable: is_own || (linked && alive),
                caught_up: is_own
                    || progress.is_some_and(|it| it.matched + MAX_CAUGHT_UP_LAG > log.committed && it.is_active),
            }
        };
        self.ledger.members().map(member).collect()
    }

    /// The status of a member, as shown to users.
    pub(super) fn status(&self, raft_id: RaftId, view: &RegistryView, own: &ServerId) -> Status {
        let Some(member) = self.ledger.member(raft_id) else { return Status::Unknown };
        if raft_id == self.membership.raft_id || member.server_id == *own {
            return if raft_id == self.membership.raft_id { Status::Alive } else { Status::Timeout };
        }
        match view.master(&member.server_id) {
            Some(master) if master.alive && self.proofs.link_to(raft_id, true).is_some() => Status::Alive,
            Some(master) if master.has_left => Status::Left,
            Some(_) => Status::Timeout,
            None => Status::Unknown,
        }
    }

    /// Whether this node founded the group, is its only member, and the ledger contains nothing worth keeping.
    pub(super) fn is_unused(&self) -> bool {
        // A joining member's ledger also looks empty until it has caught up, so only the founder can tell.
        let founder = self.membership.raft_id == RaftId(1);
        // After a restart, entries that are not applied yet may have admitted a member.
        let knows_all = self.engine.view().last == self.ledger.index();
        founder
            && knows_all
            && self.ledger.next_raft_id() == RaftId(2)
            && self.ledger.settings().all(|setting| setting.value.is_none())
            && self.ledger.leases().next().is_none()
            && self.ledger.apps().records.is_empty()
    }
}
