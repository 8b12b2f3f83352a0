//! The state machine of a master's group: combines the search for a group, the active membership and pending requests.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use mutirao_state_machine::links::Reply;
use mutirao_state_machine::masters::RegistryView;
use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{
    FULL_MESH_LIMIT, GroupWrite, GroupWriteSeq, LinkId, LogLevel, Outbox, Output, StateMachine, StoredGroup,
};
use mutirao_wire::facts::Facts;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Address, Body, Command, ErrorAnswer, ErrorCode, EventKind, GroupId, GroupPresence, GroupRole, InvalidInput,
    LedgerEntry, LedgerItem, Message, Proof, RaftId, Refuses, RequestId, RequestSeq, ServerId, SettingName,
    SnapshotHead, Status,
};

use super::active_member::{ActiveMember, SNAPSHOT_EVERY};
use super::exercise::ExerciseReview;
use super::fences::WallClock;
use super::founding::GroupSearch;
use super::pending::{ClosedLinkRequests, PendingRequests};
use super::proof::{CounterOutcome, OwnIdentity, ProofError};
use super::restored::CatchUp;
use super::secret::Entropy;
use super::{AgreementConfig, GroupNotice};
use crate::election;
use crate::election::{RaftEngine, RaftMessage, RaftTiming};
use crate::ledger::{ApplyResult, Ledger};

/// The longest time between two checks of the peers.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The poll interval of a master that is alone, or leads a large group with stable membership. The other members of a
/// large, stable group use `IDLE_POLL_INTERVAL`. Changes still trigger a poll immediately.
const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// A write that takes longer than this is reported as the reason for delays.
const SLOW_WRITE: Duration = Duration::from_millis(500);

/// The group of this node. See the documentation of the parent module.
#[derive(Debug)]
pub struct ConsensusGroup {
    pub(super) settings: AgreementConfig,
    pub(super) timeout: Duration,
    pub(super) forget: Duration,
    pub(super) own: LocalNode,
    pub(super) state_id: GroupId,
    pub(super) entropy: Entropy,
    /// A random id that distinguishes this process from others using the same server id.
    pub(super) run: String,
    pub(super) rng: Rng,
    pub(super) view: RegistryView,
    pub(super) search: GroupSearch,
    /// The group that this node was told to leave. It does not rejoin it by itself.
    pub(super) left_group: Option<GroupId>,
    /// Whether the operator has told this node to leave. It then stays without a group once it is removed.
    pub(super) leaving: bool,
    /// Whether the node has left at the operator's request. It then neither founds nor joins a group until it is told
    /// to, or is restarted.
    pub(super) stays_out: bool,
    pub(super) active: Option<Box<ActiveMember>>,
    pub(super) requests: PendingRequests,
    pub(super) next_seq: GroupWriteSeq,
    /// The link of the last request to join, and when to repeat it.
    pub(super) join_request: Option<(LinkId, Time)>,
    /// Why there is no group yet.
    pub(super) wait_reason: String,
    /// The last disk error. Cleared when writes succeed again.
    pub(super) disk_error: Option<String>,
    /// Writes of the engine that are not durable yet, with their start times.
    pub(super) pending_writes: VecDeque<(GroupWriteSeq, Time)>,
    pub(super) presence: GroupPresence,
    pub(super) poll_at: Time,
    pub(super) watched: BTreeSet<Address>,
    pub(super) wall: WallClock,
    /// Whether this process started from a restored copy of the state, and has been the only voter ever since.
    pub(super) is_restored_alone: bool,
    /// Set until a restored master has caught up with its group.
    pub(super) catch_up: Option<CatchUp>,
    /// The check whether to abandon a group left over from a classroom exercise. Set only while that group cannot elect
    /// a leader.
    pub(super) review: Option<ExerciseReview>,
    /// How many peers the operator has configured, if that is known.
    pub(super) peer_count: Option<usize>,
    /// See [`ConsensusGroup::is_in_use`].
    pub(super) is_in_use: bool,
    /// Whether somebody has asked who leads, or the leader has changed.
    pub(super) is_leader_of_interest: bool,
    /// Whether this master has never had a secret, and its node supports [`GroupNotice::Archive`].
    pub may_be_exercise: bool,
    /// A snapshot is taken after this many entries.
    pub snapshot_every: u64,
    pub(super) out: Outbox<GroupNotice>,
}

/// This node's identity within its group.
#[derive(Clone, Debug)]
pub struct LocalNode {
    pub server_id: ServerId,
    pub name: String,
    /// The node's listening address, as far as known.
    pub address: Address,
    /// The name of the node's group.
    pub group: String,
}

impl ConsensusGroup {
    /// Restores a group from its stored state. Fails if that state is inconsistent.
    pub fn new(
        settings: AgreementConfig,
        own: LocalNode,
        (timeout, forget): (Duration, Duration),
        stored: StoredGroup,
        mut entropy: Entropy,
        seed: u64,
        now: Time,
    ) -> Result<ConsensusGroup, InvalidInput> {
        let run = entropy.challenge();
        let search = GroupSearch::new(own.server_id.clone(), own.group.clone(), settings.expect, timeout, now);
        let mut new = ConsensusGroup {
            is_in_use: settings.expect.is_some(),
            is_leader_of_interest: false,
            peer_count: None,
            settings,
            timeout,
            forget,
            own,
            state_id: stored.state_id.clone(),
            entropy,
            run,
            rng: Rng::new(seed),
            view: RegistryView::default(),
            search,
            left_group: None,
            leaving: false,
            stays_out: false,
            active: None,
            requests: PendingRequests::default(),
            next_seq: GroupWriteSeq(1),
            join_request: None,
            wait_reason: "this node has just started".to_owned(),
            disk_error: None,
            pending_writes: VecDeque::new(),
            presence: GroupPresence::default(),
            poll_at: now,
            watched: BTreeSet::new(),
            wall: WallClock::default(),
            is_restored_alone: false,
            catch_up: None,
            review: None,
            may_be_exercise: false,
            snapshot_every: SNAPSHOT_EVERY,
            out: Outbox::default(),
        };
        if stored.membership.is_some() {
            new.resume(stored, now)?;
        }
        // Peers ignore a master whose heartbeats carry no group information, so even the first heartbeat must include
        // it.
        new.presence = new.current_presence();
        Ok(new)
    }

    /// Resumes the stored membership.
    pub(super) fn resume(&mut self, stored: StoredGroup, now: Time) -> Result<(), String> {
        let Some(membership) = stored.membership.clone() else {
            return Err("no group membership is stored".to_owned());
        };
        let ledger = match &stored.snapshot {
            Some((_, text)) => Ledger::restored(text)?,
            None => Ledger::default(),
        };
        let timing = RaftTiming { heartbeat: self.settings.heartbeat, election: self.settings.election };
        let engine = RaftEngine::new(&stored, timing, self.rng.next(), self.next_seq, now)?;
        let text = format!(
            "group {}: `{}`, member {} at term {}; loaded the cluster state, with {} changes since change {}",
            membership.group_id.short(),
            self.own.group,
            membership.raft_id,
            stored.term,
            stored.entries.len(),
            stored.snapshot_index(),
        );
        self.out.log(LogLevel::Debug, text);
        self.active = Some(Box::new(ActiveMember::new(membership, engine, ledger, now)));
        self.on_ledger_replaced();
        self.apply_raft_actions(now);
        Ok(())
    }

    pub(super) fn ledger(&self) -> &Ledger {
        static NONE: std::sync::LazyLock<Ledger> = std::sync::LazyLock::new(Ledger::default);
        self.active.as_ref().map_or(&*NONE, |active| &active.ledger)
    }

    /// Sets how long a member may be unreachable before it is removed.
    pub fn set_removal_timeout(&mut self, forget: Duration) {
        self.forget = forget;
    }

    /// Whether anybody uses consensus. That is so if the ledger holds data besides its members, a change was requested, a
    /// read has found no majority, `--expect` is set, or the group is more than two idle masters on one machine. Until
    /// then, the loss of the majority is of no interest to users.
    pub fn is_in_use(&self) -> bool {
        self.is_in_use
    }

    /// Whether users should be told who leads: the group is in use, somebody has asked, or the leader has changed.
    pub fn shows_leader(&self) -> bool {
        self.is_in_use || self.is_leader_of_interest
    }

    /// Records a query for the leader. It shows an interest in the election if other masters are known.
    pub fn on_leader_queried(&mut self) {
        self.is_leader_of_interest |= !self.view.masters.is_empty();
    }

    /// The group information that heartbeats carry.
    pub fn presence(&self) -> &GroupPresence {
        &self.presence
    }

    /// Whether [`ConsensusGroup::poll_peers`] is due.
    pub fn is_poll_due(&self, now: Time) -> bool {
        self.poll_at <= now
    }

    /// Makes [`ConsensusGroup::poll_peers`] due now, because a peer has changed.
    pub fn poll_soon(&mut self, now: Time) {
        self.poll_at = self.poll_at.min(now);
    }

    /// Records that all writes up to the ticket `through` are durable.
    pub fn written(&mut self, through: GroupWriteSeq, now: Time) {
        while self.pending_writes.front().is_some_and(|(seq, _)| *seq <= through) {
            self.pending_writes.pop_front();
        }
        if let Some(active) = &mut self.active {
            active.engine.written(through, now);
        }
        self.apply_raft_actions(now);
    }

    /// Records a disk write error, or clears it with `None`.
    pub fn set_disk_error(&mut self, reason: Option<String>) {
        match (&reason, &self.disk_error) {
            (Some(reason), None) => {
                let text = format!(
                    "cannot write the cluster state: {reason}; this node cannot vote until writing works again"
                );
                self.out.log(LogLevel::Warn, text);
            }
            (None, Some(_)) => self.out.log(LogLevel::Info, "the cluster state can be written again".to_owned()),
            _ => {}
        }
        self.disk_error = reason;
    }

    /// Whether writes of the ledger are currently failing.
    pub fn is_disk_failing(&self) -> bool {
        self.disk_error.is_some()
    }

    /// The disk problem that delays requests, if any: on this node, or on members that answer but do not store entries.
    pub fn disk_problem(&self, now: Time) -> Option<String> {
        if let Some(reason) = &self.disk_error {
            return Some(format!("cannot write to disk: {reason}"));
        }
        if let Some((_, since)) = self.pending_writes.front().filter(|(_, since)| *since + SLOW_WRITE <= now) {
            return Some(format!("the disk is slow: a write has been pending for {} s", Seconds(now.since(*since))));
        }
        let active = self.active.as_ref().filter(|active| active.is_leader())?;
        let last = active.engine.view().last;
        let progress = active.engine.progress();
        let behind = active.voters().into_iter().filter(|id| {
            let is_responsive = active.last_seen.get(id).is_some_and(|at| *at + SLOW_WRITE > now);
            is_responsive && progress.iter().any(|member| member.id == *id && member.matched < last)
        });
        let behind: Vec<String> = behind.map(|id| self.member_label(id)).collect();
        (!behind.is_empty())
            .then(|| format!("members that are alive but have not stored the change yet: {}", behind.join(", ")))
    }

    /// Handles a closed link.
    pub fn on_link_closed(&mut self, link: LinkId, now: Time) {
        if self
            .active
            .as_ref()
            .is_none_or(|active| !active.is_large_and_settled() || active.proofs.identity(link).is_some())
        {
            self.poll_soon(now);
        }
        if let Some(active) = &mut self.active {
            let identity = active.proofs.identity(link).map(|identity| identity.raft_id);
            active.proofs.on_link_closed(link);
            if let Some(raft_id) = identity.filter(|_| link.is_outbound()) {
                active.engine.report_unreachable(raft_id);
            }
        }
        self.join_request.take_if(|(asked, _)| *asked == link);
        let ClosedLinkRequests { unanswered, abandoned } = self.requests.on_link_closed(link);
        for pending in unanswered {
            self.on_leader_link_lost(pending, now);
        }
        for (leader_link, id, pending) in abandoned {
            self.abandon(leader_link, id, pending);
        }
        self.apply_raft_actions(now);
    }

    /// Runs the periodic peer check: searches for a group or, as a member, authenticates links and manages the voters.
    pub fn poll_peers(&mut self, view: RegistryView, address: Address, now: Time) {
        self.poll_at = now + POLL_INTERVAL;
        self.view = view;
        self.own.address = address;
        let mut peers = self.view.masters.iter().filter(|master| master.alive && master.group == self.own.group);
        self.is_in_use |= !self.ledger().has_only_members()
            || self.ledger().members().nth(2).is_some()
            || peers.any(|master| !master.address.is_loopback() || master.load.max(self.view.own_load) > (0, 0));
        self.check_catch_up(now);
        self.leave_if_partner_left(now);
        match &self.active {
            Some(_) => self.check_members(now),
            None => self.search(now),
        }
        let is_alone = self.view.masters.is_empty() && self.ledger().members().nth(1).is_none();
        let settled = self.active.as_ref().filter(|active| {
            (active.is_large_and_settled() || is_alone && active.is_leader()) && !active.proofs.is_waiting()
        });
        if let Some(active) = settled.filter(|_| self.poll_at > now) {
            self.poll_at = now + if active.is_leader() { LEADER_POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
        }
        self.apply_raft_actions(now);
        self.update_presence();
    }

    fn current_presence(&self) -> GroupPresence {
        match &self.active {
            Some(active) => GroupPresence {
                group_id: Some(active.membership.group_id.clone()),
                term: active.raft_status.term,
                leader: active.raft_status.leader.and_then(|id| Some(active.ledger.member(id)?.server_id.clone())),
                founder: None,
                sees: active.ledger.members().count() as u64,
            },
            None => self.search.presence(&self.view, self.stays_out),
        }
    }

    /// Updates the group information in heartbeats. Requests an immediate heartbeat if other masters may be waiting for
    /// the change.
    fn update_presence(&mut self) {
        let current = self.current_presence();
        let has_changed = current.group_id != self.presence.group_id
            || current.founder != self.presence.founder
            // Ignore changes in the number of visible masters above `FULL_MESH_LIMIT`. No master waits for such a high
            // count, and each new member would otherwise trigger heartbeats between all pairs.
|| current.sees.min(FULL_MESH_LIMIT as u64) != self.presence.sees.min(FULL_MESH_LIMIT as u64);
        if has_changed {
            self.out.notice(GroupNotice::SendHeartbeat);
        }
        self.presence = current;
    }

    /// Asks the node to keep a connection to a member.
    pub(super) fn watch(&mut self, address: Address) {
        if !address.is_wildcard() && address != self.own.address && self.watched.insert(address.clone()) {
            self.out.notice(GroupNotice::Watch(address));
        }
    }

    /// Handles a message of the authentication handshake.
    pub fn on_proof(&mut self, link: LinkId, id: Option<RequestId>, proof: &Proof, reply: Option<Reply>, now: Time) {
        match (self.next_proof(link, proof, now), reply) {
            (Ok(Some(next)), Some(reply)) => self.out.answer(reply, Body::Proof(Box::new(next))),
            (Ok(Some(next)), None) => self.out.send(link, Message { id, body: Body::Proof(Box::new(next)) }),
            (Err(failed), Some(reply)) => {
                let (code, detail) = match failed {
                    ProofError::NoGroup => (ErrorCode::NoGroup, "this node has no group yet"),
                    ProofError::OtherGroup(_) => (ErrorCode::NotAMember, "this node is in another group"),
                    ProofError::Wrong => (
                        ErrorCode::NotAMember,
                        "authentication failed: wrong group key, so the sender is not a master of this group",
                    ),
                    ProofError::DuplicateId => (ErrorCode::NotAMember, "another node has the same id as this one"),
                    ProofError::Busy => {
                        (ErrorCode::Busy, "too many nodes are being authenticated at the moment; try again")
                    }
                };
                self.out.error(reply, ErrorAnswer::new("HELLO", code, detail));
            }
            (Ok(None), _) | (Err(_), None) => {}
        }
        self.apply_raft_actions(now);
    }

    /// Checks one message of the authentication handshake, and returns the reply to send, if any.
    fn next_proof(&mut self, link: LinkId, proof: &Proof, now: Time) -> Result<Option<Proof>, ProofError> {
        let active = self.active.as_mut().ok_or(ProofError::NoGroup)?;
        let me = OwnIdentity { membership: &active.membership, server_id: &self.own.server_id, run: &self.run };
        match proof {
            Proof::Challenge { raft_id, server_id, .. } => {
                let gone = active.was_removed(*raft_id).then_some(Refuses::Gone);
                let refuses = gone.or(active.duplicates.is_duplicated(server_id).then_some(Refuses::Twins));
                active.proofs.on_challenge(link, proof, refuses, me, &mut self.entropy, now).map(Some)
            }
            // A removed member that authenticates with its old identity must not get a valid response.
            Proof::Counter { raft_id, group_id, .. }
                if *group_id == me.membership.group_id && active.was_removed(*raft_id) =>
            {
                Err(ProofError::Wrong)
            }
            Proof::Counter { server_id, run, .. } => match active.proofs.on_counter(link, proof, me)? {
                CounterOutcome::Member(response) if *server_id != self.own.server_id => {
                    active.on_identity_proved(link, now);
                    Ok(Some(response))
                }
                CounterOutcome::Member(_) if *run == self.run => {
                    self.out.notice(GroupNotice::SelfLink(link));
                    Ok(None)
                }
                // The other end is a second process with this node's id, or reports that there is one.
                CounterOutcome::Member(response) | CounterOutcome::DuplicateId(response) => {
                    self.on_own_id_duplicated(server_id, now);
                    Ok(Some(response))
                }
                CounterOutcome::Removed => {
                    active.refused = true;
                    Ok(None)
                }
            },
            Proof::Response { proof } => {
                let responded = active.proofs.on_response(link, proof, me)?;
                if self.on_peer_verified(link, responded, now) {
                    Ok(Some(Proof::Proved))
                } else {
                    Err(ProofError::DuplicateId)
                }
            }
            Proof::Proved => Ok(None),
        }
    }

    /// Restarts authentication on a link on which a member rejects this node's messages. The new handshake shows
    /// whether this node was removed or has a new Raft id.
    pub fn reset_proof(&mut self, link: LinkId) {
        if let Some(active) = &mut self.active {
            active.proofs.on_link_closed(link);
        }
    }

    /// Handles a Raft message of a member. Returns `false` if the sender has not proved its identity on this link. The
    /// message is then ignored.
    pub fn on_raft_message(&mut self, link: LinkId, peer_message: RaftMessage, now: Time) -> bool {
        let Some(active) = &mut self.active else { return false };
        let from = peer_message.envelope().from;
        let group_id = &peer_message.envelope().group_id;
        let proved = active
            .proofs
            .identity(link)
            .is_some_and(|identity| identity.raft_id == from && !active.duplicates.is_duplicated(&identity.server_id));
        if !proved || *group_id != active.membership.group_id || active.was_removed(from) {
            return false;
        }
        active.last_seen.insert(from, now);
        // While two processes use this node's id, it takes no part in elections.
        if active.duplicate_until.is_some() {
            return true;
        }
        if !self.admits(&peer_message, now) {
            return true;
        }
        let Some(active) = &mut self.active else { return false };
        if let Err(refused) = active.engine.step(peer_message, now) {
            self.out.log(LogLevel::Debug, format!("dropped a message from member {from}: {refused}"));
        }
        self.apply_raft_actions(now);
        self.check_catch_up(now);
        true
    }

    pub(super) fn write(&mut self, write: GroupWrite) {
        let seq = self.next_seq;
        self.next_seq = GroupWriteSeq(seq.0 + 1);
        self.out.output(Output::WriteGroup { seq, write });
    }

    /// Performs all pending actions of the Raft engine.
    pub(super) fn apply_raft_actions(&mut self, now: Time) {
        while let Some(effect) = self.active.as_mut().and_then(|active| active.engine.poll_action()) {
            match effect {
                election::RaftAction::Send { to, peer_message } => self.send_raft_message(to, peer_message),
                election::RaftAction::Write { seq, write } => {
                    self.next_seq = self.next_seq.max(GroupWriteSeq(seq.0 + 1));
                    self.pending_writes.push_back((seq, now));
                    self.out.output(Output::WriteGroup { seq, write });
                }
                election::RaftAction::Apply(entry) => self.apply(&entry, now),
                election::RaftAction::Install { head, text } => self.install(&head, &text, now),
                election::RaftAction::Read { read_id: tag, .. } => self.on_leadership_confirmed(tag, now),
                election::RaftAction::ReadLost { read_id: tag } => {
                    if let Some(pending) = self.requests.take_confirmed(tag) {
                        self.dispatch(pending, now);
                    }
                }
                election::RaftAction::Role(status) => self.on_raft_status(status, now),
            }
        }
    }

    /// Sends a Raft message: a request on the link that this node opened, an answer on the link of the request.
    fn send_raft_message(&mut self, to: RaftId, peer_message: RaftMessage) {
        let Some(active) = &mut self.active else { return };
        let is_answer = matches!(peer_message, RaftMessage::Vote(_) | RaftMessage::Answer(_));
        let is_duplicated =
            active.ledger.member(to).is_some_and(|member| active.duplicates.is_duplicated(&member.server_id));
        let link = active.proofs.link_to(to, !is_answer).filter(|_| !is_duplicated && active.duplicate_until.is_none());
        let Some(link) = link else {
            return active.engine.report_unreachable(to);
        };
        let body = match peer_message {
            RaftMessage::Elect(elect) => Body::Elect(Box::new(elect)),
            RaftMessage::Vote(vote) => Body::ElectVote(Box::new(vote)),
            RaftMessage::Agree(agree) => Body::Agree(Box::new(agree)),
            RaftMessage::Answer(answer) => Body::AgreeAnswer(Box::new(answer)),
        };
        self.out.send(link, Message::plain(body));
    }

    fn apply(&mut self, entry: &LedgerEntry, now: Time) {
        let Some(active) = &mut self.active else { return };
        let applied = active.ledger.apply(entry);
        active.clock.on_applied(entry, &applied, now);
        if active.ledger.index() >= active.engine.view().snapshot + self.snapshot_every {
            let index = active.ledger.index();
            let text = active.ledger.text();
            active.engine.compact(index, text, now);
        }
        if let LedgerItem::Command(command) = &entry.what
            && matches!(**command, Command::Lend(_) | Command::End { .. } | Command::Adopt { .. })
        {
            self.out.notice(GroupNotice::LoansChanged);
        }
        self.on_entry_applied(&applied, now);
        self.answer_committed(entry, &applied, now);
        let index = entry.index;
        if self
            .active
            .as_ref()
            .is_some_and(|active| active.scheduler.proposed == index || active.pending_change == Some(index))
        {
            self.dispatch_held(now);
        }
    }

    /// Reacts to an applied entry, regardless of which member requested it.
    fn on_entry_applied(&mut self, applied: &ApplyResult, now: Time) {
        let Some(active) = &mut self.active else { return };
        match applied {
            ApplyResult::Freed { name, .. } if active.is_leader() => {
                self.requests.clear_grant(name);
                if let Some(pending) = self.requests.next_for_lease(name) {
                    self.dispatch(pending, now);
                }
            }
            ApplyResult::Changed { name } => {
                if let Some(name) = SettingName::parse(name) {
                    self.notify_setting(name);
                }
            }
            ApplyResult::Admitted(raft_id) => {
                let member = active.ledger.member(*raft_id);
                let detail = member.map(|it| format!("member {raft_id} is `{}` at {}", it.name, it.address));
                let server_id = member.map(|it| it.server_id.clone());
                let facts = Facts { name: member.map(|it| it.name.clone()), ..Facts::default() };
                self.out.event(EventKind::MemberAdmitted, server_id, facts.with_text(detail.unwrap_or_default()));
                self.poll_soon(now);
            }
            ApplyResult::AppChanged => self.on_apps_changed(now),
            ApplyResult::Settled => self.poll_soon(now),
            ApplyResult::Removed(gone) => {
                let gone: Vec<String> = gone.iter().map(RaftId::to_string).collect();
                self.out.event(EventKind::MemberRemoved, None, format!("member {} is removed", gone.join(", ")));
                self.poll_soon(now);
            }
            ApplyResult::Adopted(adopted) => self.out.notice(GroupNotice::Adopted(adopted.clone())),
            ApplyResult::Granted(_) | ApplyResult::Freed { .. } | ApplyResult::Done | ApplyResult::Refused(_) => {}
        }
    }

    fn install(&mut self, head: &SnapshotHead, text: &str, now: Time) {
        let Some(active) = &mut self.active else { return };
        match Ledger::restored(text) {
            Ok(ledger) => {
                active.ledger = ledger;
                self.on_ledger_replaced();
                self.poll_soon(now);
            }
            // The engine has already accepted the snapshot, but this version cannot read it, so it cannot safely
            // continue.
            Err(why) => {
                let text = format!(
                    "the saved cluster state (change {}) cannot be read: {why}; this node leaves the group",
                    head.index
                );
                self.out.log(LogLevel::Warn, text);
                self.leave_group("the cluster state could not be read", now);
            }
        }
    }

    fn notify_setting(&mut self, name: SettingName) {
        let value = self.ledger().agreed(name);
        self.out.notice(GroupNotice::Setting { name, value });
    }

    /// Notifies the node of all loans and settings after the whole ledger was loaded from a snapshot.
    fn on_ledger_replaced(&mut self) {
        self.out.notice(GroupNotice::LoansChanged);
        for name in SettingName::ALL {
            self.notify_setting(name);
        }
    }

    /// Handles a change of this member's role, the term or the leader.
    fn on_raft_status(&mut self, status: election::RaftStatus, now: Time) {
        let Some(active) = &mut self.active else { return };
        let old = std::mem::replace(&mut active.raft_status, status);
        self.poll_at = self.poll_at.min(now + POLL_INTERVAL);
        let led = old.role == GroupRole::Leader;
        let leads = active.is_leader();
        active.leaderless_since = status.leader.is_none().then(|| active.leaderless_since.unwrap_or(now));
        if leads != led {
            active.scheduler = Default::default();
            active.logs = Default::default();
        }
        if leads && !led {
            active.clock.lead(&active.ledger, now);
            active.policy.reset();
            active.pending_change = None;
        }
        if led && !leads {
            active.clock.resign();
            for pending in self.requests.take_lease_waiters() {
                self.dispatch(pending, now);
            }
        }
        if status.leader.is_some() && (old.leader != status.leader || old.term != status.term) {
            self.report_leader(status, now);
            self.on_apps_changed(now);
            self.dispatch_held(now);
            self.answer_transfer(status.leader);
            self.poll_soon(now);
        }
        self.update_presence();
    }

    fn report_leader(&mut self, status: election::RaftStatus, now: Time) {
        let Some(leader) = status.leader else { return };
        let before = self.active.as_mut().and_then(|active| active.last_leader.replace(leader));
        let Some(active) = &self.active else { return };
        // Count a silent former leader as lost even if it is still ALIVE, because the registry times out much later
        // than an election does.
        let silent = active.silent_voters(self.settings.election, now);
        let is_lost = |id: &&RaftId| {
            let is_down = active.status(**id, &self.view, &self.own.server_id) != Status::Alive;
            silent.contains(id) && (is_down || before == Some(**id))
        };
        let all = active.voters();
        let tolerated = all.len().saturating_sub(1) / 2;
        let lost = all.iter().filter(is_lost).count().min(tolerated);
        let voters = all.len() - lost;
        let members = active.ledger.members().count();
        let spare = tolerated - lost;
        let who = if leader == active.membership.raft_id { "this node".to_owned() } else { self.member_label(leader) };
        let server_id = active.ledger.member(leader).map(|member| member.server_id.clone());
        let detail = match voters {
            // A new member knows its leader before it has the ledger.
            0 => format!(
                "{who} leads at term {}; cluster state is being fetched; the ledger has not arrived yet",
                status.term
            ),
            _ => format!("{who} leads at term {}; {voters} of {members} vote, {spare} spare", status.term),
        };
        let name = Some(self.member_name(leader));
        let facts = Facts { name, term: Some(status.term), is_preliminary: voters == 0, ..Facts::default() };
        self.out.event(EventKind::Leader, server_id, facts.with_text(detail));
    }

    pub(super) fn answer(&mut self, reply: Reply, body: Body) {
        match reply.link {
            LinkId::OWN => {
                self.out.notice(GroupNotice::Answered { tag: reply.seq.map_or(0, RequestSeq::number), body })
            }
            _ => self.out.answer(reply, body),
        }
    }

    pub(super) fn member_name(&self, raft_id: RaftId) -> String {
        self.ledger().member(raft_id).map_or_else(|| self.member_label(raft_id), |member| member.name.clone())
    }

    /// The name and address of a member, for messages.
    pub(super) fn member_label(&self, raft_id: RaftId) -> String {
        match self.ledger().member(raft_id) {
            Some(member) => format!("{} at {}", member.name, member.address),
            None => format!("member {raft_id}"),
        }
    }

    /// Explains why there is no quorum: the missing voters, and what an operator can do.
    pub(super) fn no_quorum_text(&self, missing: &[RaftId]) -> String {
        let voters = self.active.as_ref().map_or(0, |active| active.voters().len());
        let needed = voters / 2 + 1;
        let reachable = voters - missing.len().min(voters);
        let who: Vec<String> = missing.iter().map(|id| self.member_label(*id)).collect();
        if let Some(text) = self.restore_wait_reason(&who.join(", ")) {
            return text;
        }
        if self.may_refound(missing) {
            return format!(
                "{} is missing; the group has no shared state yet, so this node will continue alone at the next request",
                who.join(", ")
            );
        }
        let exercise = if self.is_exercise() {
            ". For an exercise with a new partner, start both masters with a --peer that names the other"
        } else {
            ""
        };
        let two = if voters == 2 { "; a group of two needs both members for a majority" } else { "" };
        let here = self.own.address.for_this_machine();
        format!(
            "{} of {voters} voters are missing ({}), and {needed} are needed: {} more{two}. Start them again with \
             their state, and the group continues. If they never come back, `mutirao member recover --to {here}` \
             lets this node continue without them, with its settings, locks and jobs{exercise}",
            missing.len(),
            who.join(", "),
            needed.saturating_sub(reachable),
        )
    }
}

impl StateMachine for ConsensusGroup {
    type Notice = GroupNotice;

    fn deadline(&self) -> Option<Time> {
        // The next poll repeats a request to join, so that needs no deadline here.
        let active = self.active.as_ref();
        let engine = active.and_then(|active| active.engine.deadline());
        let clock = active.and_then(|active| active.clock.deadline());
        let scheduler = active.and_then(|active| active.scheduler.due);
        [Some(self.poll_at), engine, clock, scheduler, self.requests.deadline()].into_iter().flatten().min()
    }

    fn tick(&mut self, now: Time) {
        if let Some(active) = &mut self.active {
            active.engine.tick(now);
        }
        self.expire_leases(now);
        self.answer_overdue(now);
        self.poll_apps(now);
        self.plan_apps(now);
        self.apply_raft_actions(now);
    }

    fn compensate_for_suspend(&mut self, lost: Duration, _now: Time) {
        if let Some(active) = &mut self.active {
            active.engine.record_delay(lost);
            active.policy.compensate_for_suspend(lost);
            active.clock.compensate_for_suspend(lost);
        }
    }

    fn check_invariants(&self) {
        let Some(active) = &self.active else { return };
        active.proofs.check_invariants();
        active.engine.check_invariants();
        assert!(
            active.raft_status.leader.is_some() != active.leaderless_since.is_some(),
            "either a leader is known, or the time since when none is"
        );
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }
}
