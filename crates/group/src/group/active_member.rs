//! The active membership of this node in a group: the Raft engine, the ledger, and the links to the other members.

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::masters::View;
use mutirao_state_machine::{FEW_MASTERS, LinkId, Membership};
use mutirao_wire::time::Time;
use mutirao_wire::{GroupRole, MAX_VOTERS, NewMember, RaftId, ServerId, Status, VoterSets};

use super::policy::{Known, Policy};
use super::proof::Proofs;
use super::twins::Twins;
use crate::apps::{Incidents, Logs, Scheduler};
use crate::election::{Engine, Standing};
use crate::ledger::{LeaseClock, Ledger};

/// A snapshot is taken after this many entries. A restart replays about as many.
pub(super) const SNAPSHOT_EVERY: u64 = 4096;

/// A learner counts as caught up if it lacks at most this many committed entries.
const NEARLY: u64 = 64;

/// The active membership of this node in a group.
#[derive(Debug)]
pub(super) struct ActiveMember {
    pub(super) membership: Membership,
    pub(super) engine: Engine,
    pub(super) ledger: Ledger,
    pub(super) clock: LeaseClock,
    /// Empty unless this member leads.
    pub(super) scheduler: Scheduler,
    /// Empty unless this member leads.
    pub(super) logs: Logs,
    pub(super) incidents: Incidents,
    pub(super) policy: Policy,
    pub(super) proofs: Proofs,
    /// Ids of other members that two processes use at once.
    pub(super) twins: Twins,
    /// Until when this node's own id counts as used by two processes.
    pub(super) twin_until: Option<Time>,
    pub(super) standing: Standing,
    /// When each member last sent a message on a proven link.
    pub(super) heard: SortedMap<RaftId, Time>,
    /// The ledger version that each member understands. See [`mutirao_wire::LEDGER_VERSION`].
    pub(super) versions: SortedMap<RaftId, u64>,
    /// The last known process of each member.
    pub(super) runs: SortedMap<RaftId, String>,
    /// The largest `AHEAD` that was proposed here. See [`super::fences`].
    pub(super) ahead: u64,
    /// Since when no leader is known.
    pub(super) leaderless: Option<Time>,
    /// Index of the membership change that must be applied before this leader starts the next one.
    pub(super) change: Option<u64>,
    /// Another member has refused this one because the ledger records its removal.
    pub(super) refused: bool,
    /// Whether a majority was missing at the last check.
    pub(super) was_without: bool,
    /// When a member that hears nothing checks next whether it still belongs to the group.
    pub(super) doubts: Time,
    /// Other groups of the same name: when each was first seen, and whether it could admit a member when it was
    /// last reported.
    pub(super) strangers: SortedMap<mutirao_wire::GroupId, (Time, Option<bool>)>,
    /// The first leader that this member has known since its start.
    pub(super) first_leader: Option<RaftId>,
    /// The latest leader that was reported.
    pub(super) last_leader: Option<RaftId>,
    /// When another one was first seen to lead.
    pub(super) succeeded: Option<Time>,
    /// The voters as the log last named them.
    pub(super) logged_voters: Vec<RaftId>,
}

impl ActiveMember {
    pub(super) fn new(membership: Membership, engine: Engine, ledger: Ledger, now: Time) -> ActiveMember {
        ActiveMember {
            standing: engine.standing(),
            membership,
            engine,
            ledger,
            clock: LeaseClock::default(),
            scheduler: Scheduler::default(),
            logs: Logs::default(),
            incidents: Incidents::default(),
            policy: Policy::default(),
            proofs: Proofs::default(),
            twins: Twins::default(),
            twin_until: None,
            heard: SortedMap::new(),
            versions: SortedMap::new(),
            runs: SortedMap::new(),
            ahead: 0,
            leaderless: Some(now),
            change: None,
            refused: false,
            was_without: false,
            doubts: now,
            strangers: SortedMap::new(),
            first_leader: None,
            last_leader: None,
            succeeded: None,
            logged_voters: Vec::new(),
        }
    }

    /// Whether this member was removed for good. A removed member that still votes is heard, because the removal may
    /// need its vote.
    pub(super) fn was_removed(&self, raft_id: RaftId) -> bool {
        self.ledger.is_past(raft_id) && !self.voters().contains(&raft_id) && self.engine.is_sure()
    }

    /// Records the ledger version of a member that has proved its identity, and whether its process was restarted.
    pub(super) fn has_proved(&mut self, link: LinkId, now: Time) {
        let Some(party) = self.proofs.party(link) else { return };
        self.versions.insert(party.raft_id, party.ledger);
        let raft_id = party.raft_id;
        let run = party.run.clone();
        if self.runs.insert(raft_id, run.clone()).is_some_and(|before| before != run) {
            self.engine.restarted(raft_id, now);
        }
    }

    pub(super) fn leads(&self) -> bool {
        self.standing.role == GroupRole::Leader
    }

    /// Its term, if it leads and has applied all entries of earlier terms.
    pub(super) fn current_term(&self) -> Option<u64> {
        (self.leads() && self.engine.is_current()).then_some(self.standing.term)
    }

    /// Whether the group is large and has a leader and all its voters, and no member is joining, leaving or doubled.
    pub(super) fn is_large_and_settled(&self) -> bool {
        let count = self.ledger.members().count();
        let is_complete =
            |sets: VoterSets| sets.voters.len() == MAX_VOTERS && sets.learners.len() + MAX_VOTERS == count;
        count > FEW_MASTERS
            && is_complete(self.engine.view().members)
            && self.standing.leader.is_some()
            && self.twin_until.is_none()
            && !self.twins.exist()
            && self.ledger.member(self.membership.raft_id).is_some()
    }

    /// The link on which requests are forwarded.
    pub(super) fn leader_link(&self) -> Option<LinkId> {
        self.proofs.link_to(self.standing.leader?, true)
    }

    /// The members that have this as their id or their name.
    pub(super) fn named(&self, id: &ServerId) -> impl Iterator<Item = (RaftId, &NewMember)> {
        self.ledger.members().filter(move |(_, member)| member.server_id == *id || member.name == id.as_str())
    }

    /// The current voters, ascending. During a joint configuration change, both the old and the new ones.
    pub(super) fn voters(&self) -> Vec<RaftId> {
        let VoterSets { voters, voters_outgoing, .. } = self.engine.view().members;
        let all: SortedSet<RaftId> = voters.into_iter().chain(voters_outgoing).collect();
        all.into_iter().collect()
    }

    /// Voters other than this node that were silent for this long.
    pub(super) fn silent(&self, silence: Duration, now: Time) -> Vec<RaftId> {
        let own = self.membership.raft_id;
        let heard = |id: &RaftId| self.heard.get(id).is_some_and(|at| *at + silence > now);
        self.voters().into_iter().filter(|id| *id != own && !heard(id)).collect()
    }

    /// The silent voters, if no leader is heard and too few voters for a majority are heard.
    pub(super) fn missing(&self, patience: Duration, now: Time) -> Option<Vec<RaftId>> {
        let is_leaderless = match self.standing.leader {
            None => self.leaderless.is_some_and(|since| since + patience <= now),
            // A learner never stands for election, so it would believe in a silent leader for ever.
            Some(_) => self.standing.role == GroupRole::Learner && !self.hears_leader(patience * 2, now),
        };
        let silent = is_leaderless.then(|| self.silent(patience, now))?;
        self.lacks_majority(&silent).then_some(silent)
    }

    /// Whether the leader or a majority of the voters has been heard within this time.
    pub(super) fn hears_majority(&self, within: Duration, now: Time) -> bool {
        self.hears_leader(within, now) || !self.lacks_majority(&self.silent(within, now))
    }

    /// Whether another member leads and has been heard within this time. Learners of a large group get more time.
    fn hears_leader(&self, within: Duration, now: Time) -> bool {
        let round = self.engine.round_of(self.membership.raft_id).unwrap_or_default();
        let heard = self.standing.leader.and_then(|leader| self.heard.get(&leader));
        heard.is_some_and(|at| *at + round * 2 + within > now)
    }

    fn lacks_majority(&self, silent: &[RaftId]) -> bool {
        // A joint configuration change needs a majority of the old voters and one of the new voters.
        let VoterSets { voters, voters_outgoing, .. } = self.engine.view().members;
        let lacks = |set: &Vec<RaftId>| {
            let there = set.iter().filter(|id| !silent.contains(id)).count();
            there * 2 <= set.len() && !set.is_empty()
        };
        lacks(&voters) || lacks(&voters_outgoing)
    }

    /// The members, in the form that the leader's policy needs.
    pub(super) fn known(&self, view: &View) -> Vec<Known> {
        let progress = self.engine.progress();
        let log = self.engine.view();
        let own = self.membership.raft_id;
        let member = |(raft_id, member): (RaftId, &NewMember)| {
            let is_own = raft_id == own;
            let linked = self.proofs.link_to(raft_id, true).is_some();
            let progress = progress.iter().find(|progress| progress.id == raft_id);
            let alive = view.is_alive(&member.server_id) && !self.twins.is_doubled(&member.server_id);
            Known {
                raft_id,
                server_id: member.server_id.clone(),
                address: member.address.clone(),
                reachable: is_own || (linked && alive),
                caught_up: is_own || progress.is_some_and(|it| it.matched + NEARLY > log.committed && it.heard),
            }
        };
        self.ledger.members().map(member).collect()
    }

    /// The status of a member, as shown to users.
    pub(super) fn status(&self, raft_id: RaftId, view: &View, own: &ServerId) -> Status {
        let Some(member) = self.ledger.member(raft_id) else { return Status::Unknown };
        if raft_id == self.membership.raft_id || member.server_id == *own {
            return if raft_id == self.membership.raft_id { Status::Alive } else { Status::Timeout };
        }
        match view.master(&member.server_id) {
            Some(sight) if sight.alive && self.proofs.link_to(raft_id, true).is_some() => Status::Alive,
            Some(_) => Status::Timeout,
            None => Status::Unknown,
        }
    }

    /// Whether this node founded the group, is its only member, and the ledger contains nothing worth keeping.
    pub(super) fn is_bare(&self) -> bool {
        // The ledger of a joining member looks the same until it is filled, so only the founder may conclude this.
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
