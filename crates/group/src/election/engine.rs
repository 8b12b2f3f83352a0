//! The Raft engine of one member: passes messages, proposals and time to the `raft` crate, and turns its output into
//! actions for the group to perform. The parent module has an overview.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{GroupWrite, StoredGroup};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Agree, AgreeAnswer, AgreeAnswerKind, AgreeKind, Command, Envelope, GroupId, GroupRole, LedgerItem, RaftId,
    SnapshotHead, VoterChange, VoterSets,
};
use raft::eraftpb::{HardState, MessageType};
use raft::{RawNode, ReadOnlyOption, StateRole};

use super::clock::{ELECTION_TICKS, ElectionClock, MAX_ELECTION_TICKS};
use super::convert::{placeholder_for, to_conf_change, to_raft_message};
use super::log::RaftLog;
use super::outbox::AppendBatcher;
use super::reads::PendingReads;
use super::snapshots::{SnapshotReceiver, SnapshotSendStep, SnapshotSender};
use super::validate::{MessageVerdict, invalid_sets, validate_change};
use super::{GroupWriteSeq, RaftAction, RaftMessage, RaftRefusal, RaftStatus, RaftTiming};

/// Maximum number of bytes of entries in one APPEND, unless a single entry is longer.
const APPEND_BYTES: u64 = 16 << 10;
/// Maximum number of bytes of proposals that are not committed yet.
const MAX_UNCOMMITTED: u64 = 4 << 20;
/// How long the commit index on disk may lag behind the one in memory while nothing else is written.
const MAX_COMMIT_LAG: Duration = Duration::from_secs(1);

/// Messages that are held back until a write is durable.
pub(super) struct PendingReady {
    /// The number of the `raft::Ready` being written.
    pub(super) number: u64,
    pub(super) seq: GroupWriteSeq,
    pub(super) peer_messages: Vec<RaftOutgoing>,
}

/// A message that the `raft` crate wants to send.
pub(super) enum RaftOutgoing {
    PeerMessage(RaftId, RaftMessage),
    Snapshot(RaftId),
}

/// The Raft engine of one member of a group.
pub(crate) struct RaftEngine {
    pub(super) me: RaftId,
    pub(super) group_id: GroupId,
    pub(super) timing: RaftTiming,
    pub(super) raw: RawNode<RaftLog>,
    pub(super) rng: Rng,
    pub(super) clock: ElectionClock,
    pub(super) now: Time,
    /// When ticks were last counted.
    pub(super) last_tick: Time,
    /// The randomised election timeout in ticks, excluding the extension for event loop lag.
    pub(super) random_timeout: u64,
    /// The term, role and leader for which the timeout was drawn.
    pub(super) timeout_drawn_for: (u64, StateRole, u64),
    /// When this leader sends its next heartbeats.
    pub(super) next_heartbeat: Time,
    /// The number of heartbeat rounds so far. In a large group, learners take turns to get a heartbeat, and this count
    /// determines whose turn it is.
    pub(super) heartbeats_sent: usize,
    pub(super) leader_last_seen: Time,
    pub(super) last_seq: GroupWriteSeq,
    pub(super) written: GroupWriteSeq,
    pub(super) waiting: VecDeque<PendingReady>,
    /// The payloads of entries that were passed to `raft` but are not in the log yet, by index and term.
    pub(super) stash: BTreeMap<(u64, u64), LedgerItem>,
    /// The text of the snapshot that is being passed to `raft`.
    pub(super) stashed_text: Option<String>,
    /// The hard state (term, vote, commit index) of the last write.
    pub(super) saved_hard_state: (u64, u64, u64),
    /// The last write that changed the term or the vote.
    pub(super) vote_seq: GroupWriteSeq,
    /// When the in-memory commit index moved ahead of the persisted one, if it has.
    pub(super) commit_unsaved_since: Option<Time>,
    /// The last request for votes: whether it was a pre-vote, and its term.
    pub(super) vote_request: Option<(bool, u64)>,
    /// The commit index up to which entries were searched for changes of voters.
    pub(super) scanned_through: u64,
    /// Messages that a leader sends at the end of this event loop iteration.
    pub(super) outbox: AppendBatcher,
    /// The voter sets since the snapshot, each with the index from which it applies.
    pub(super) members: VecDeque<(u64, VoterSets)>,
    pub(super) applied: u64,
    pub(super) reads: PendingReads,
    /// The term in which the pending reads and snapshot transfers were started.
    pub(super) leader_term: Option<u64>,
    pub(super) snapshot_senders: BTreeMap<RaftId, SnapshotSender>,
    pub(super) snapshot_receiver: Option<SnapshotReceiver>,
    /// When this leader last heard from each member.
    pub(super) last_seen: BTreeMap<RaftId, Time>,
    pub(super) status: RaftStatus,
    pub(super) effects: VecDeque<RaftAction>,
}

impl fmt::Debug for RaftEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine")
            .field("me", &self.me)
            .field("standing", &self.status)
            .field("view", &self.view())
            .finish_non_exhaustive()
    }
}

impl RaftEngine {
    /// Creates the engine from its stored state, all of which is durable. The first write gets `first_seq`. The
    /// caller must already have restored the ledger from the stored snapshot; [`RaftAction::Apply`] then delivers the
    /// committed entries after it. `seed` must differ at each start.
    ///
    /// # Errors
    ///
    /// Returns a one-sentence message if `stored` is inconsistent.
    pub(crate) fn new(
        stored: &StoredGroup,
        timing: RaftTiming,
        seed: u64,
        first_seq: GroupWriteSeq,
        now: Time,
    ) -> Result<RaftEngine, String> {
        let membership = stored.membership.as_ref().ok_or("the stored cluster state has no member list")?;
        let me = membership.raft_id;
        let group_id = membership.group_id.clone();
        if me.0 == 0 {
            return Err("the saved cluster state is damaged: this master's member number is 0".to_owned());
        }
        let log = load(stored)?;
        let hard = log.initial_hard_state.clone();
        let applied = log.head.index;
        let config = raft::Config {
            id: me.0,
            election_tick: ELECTION_TICKS as usize,
            // Heartbeats are driven by our own timer, because they must continue even when ticks are discounted for
            // lag.
            heartbeat_tick: ELECTION_TICKS as usize - 1,
            min_election_tick: ELECTION_TICKS as usize,
            max_election_tick: MAX_ELECTION_TICKS as usize,
            applied,
            max_size_per_msg: APPEND_BYTES,
            max_inflight_msgs: 256,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            skip_bcast_commit: false,
            max_uncommitted_size: MAX_UNCOMMITTED,
            ..raft::Config::default()
        };
        let members = log.head.members.clone();
        let is_alone = |sets: &VoterSets| sets.voters == [me] && sets.voters_outgoing.is_empty();
        let was_alone = is_alone(&members);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&config, log, &logger).map_err(|error| error.to_string())?;
        let before = GroupWriteSeq(first_seq.0.saturating_sub(1));
        let mut engine = RaftEngine {
            me,
            group_id,
            timing,
            rng: Rng::new(seed),
            clock: ElectionClock::new(timing, now),
            now,
            last_tick: now,
            random_timeout: ELECTION_TICKS,
            timeout_drawn_for: (0, StateRole::Leader, 0),
            next_heartbeat: now,
            heartbeats_sent: 0,
            leader_last_seen: now,
            last_seq: before,
            written: before,
            waiting: VecDeque::new(),
            stash: BTreeMap::new(),
            stashed_text: None,
            saved_hard_state: (hard.term, hard.vote, hard.commit),
            vote_seq: before,
            commit_unsaved_since: None,
            scanned_through: hard.commit,
            outbox: AppendBatcher::default(),
            vote_request: None,
            members: VecDeque::from([(applied, members)]),
            applied,
            reads: PendingReads::default(),
            leader_term: None,
            snapshot_senders: BTreeMap::new(),
            snapshot_receiver: None,
            last_seen: BTreeMap::new(),
            status: RaftStatus { role: GroupRole::None, term: 0, leader: None },
            effects: VecDeque::new(),
            raw,
        };
        engine.draw_timeout(false);
        engine.settle();
        if was_alone && is_alone(engine.current_members()) {
            // The only voter need not wait for an election timeout.
            let _ = engine.raw.campaign();
            engine.draw_timeout(false);
            engine.settle();
        }
        Ok(engine)
    }

    /// Takes the next action to perform, if any.
    pub(crate) fn poll_action(&mut self) -> Option<RaftAction> {
        self.effects.pop_front()
    }

    /// When to call [`RaftEngine::tick`] at the latest. `None` if nothing is due without another input.
    pub(crate) fn deadline(&self) -> Option<Time> {
        let snapshot_retry = self.snapshot_senders.values().map(SnapshotSender::retry_at).min();
        let commit_write = self.commit_unsaved_since.map(|since| since + MAX_COMMIT_LAG);
        let next_heartbeat = match self.raw.raft.state {
            StateRole::Leader => (self.raw.raft.prs().iter().count() > 1).then_some(self.next_heartbeat),
            _ if self.rotation_period(self.me).is_some() => None,
            // Wake up once per heartbeat interval, to distinguish a late event loop from a silent leader. Learners do
            // so too, because they may be asked to vote before they learn of their own promotion.
            _ if self.raw.raft.promotable()
                || (self.raw.raft.leader_id != 0 && self.raw.raft.election_elapsed < ELECTION_TICKS as usize) =>
            {
                let left = (self.timeout() as u64).saturating_sub(self.raw.raft.election_elapsed as u64).max(1);
                Some(self.clock.after(left).min(self.next_silence_check()))
            }
            _ => None,
        };
        let turn = (!self.outbox.is_empty()).then_some(self.now);
        [snapshot_retry, commit_write, next_heartbeat, turn].into_iter().flatten().min()
    }

    /// Advances the engine's timers. Pass any received messages to [`RaftEngine::step`] first.
    pub(crate) fn tick(&mut self, now: Time) {
        self.observe(now);
        self.last_tick = self.now;
        for _ in 0..self.clock.due(now) {
            // Do not campaign with unwritten entries: a sole voter would become leader with a log that it might lose.
            if self.raw.raft.state != StateRole::Leader && !self.is_log_durable() {
                continue;
            }
            self.set_timeout();
            self.raw.tick();
            let again = self.raw.raft.state != StateRole::Leader && self.raw.raft.election_elapsed == 0;
            self.draw_timeout(again);
        }
        if self.raw.raft.state == StateRole::Leader && now >= self.next_heartbeat {
            self.next_heartbeat = now + self.heartbeat_interval();
            self.heartbeats_sent = self.heartbeats_sent.wrapping_add(1);
            self.raw.ping();
        }
        self.skip_learner_heartbeats();
        if self.commit_unsaved_since.is_some_and(|since| now.since(since) >= MAX_COMMIT_LAG) {
            self.write_hard_state(self.raw.raft.hard_state());
        }
        let steps = Vec::from_iter(self.snapshot_senders.iter_mut().map(|(to, sender)| (*to, sender.tick(now))));
        for (to, step) in steps {
            self.advance_snapshot(to, step);
        }
        self.settle();
    }

    /// Records that the event loop was late by `by` when it last ran. This time does not count for elections.
    pub(crate) fn record_delay(&mut self, by: Duration) {
        self.clock.record_delay(by, self.now);
    }

    /// Processes a message. The caller must have verified that it comes from the member in `FROM`.
    ///
    /// # Errors
    ///
    /// [`RaftRefusal::Invalid`] if the message was ignored.
    pub(crate) fn step(&mut self, peer_message: RaftMessage, now: Time) -> Result<(), RaftRefusal> {
        self.observe(now);
        self.count_silence(now);
        if self.validate(&peer_message)? == MessageVerdict::Drop {
            return Ok(());
        }
        if self.raw.raft.state == StateRole::Leader && peer_message.envelope().term == self.raw.raft.term {
            self.last_seen.insert(peer_message.envelope().from, now);
        }
        match peer_message {
            RaftMessage::Agree(Agree {
                envelope,
                kind: AgreeKind::Snapshot { last_index, last_term, members, offset, data, done },
            }) => {
                let head = SnapshotHead { index: last_index, term: last_term, members };
                self.on_snapshot_chunk(&envelope, head, (offset, &data, done));
            }
            RaftMessage::Answer(AgreeAnswer { envelope, kind: AgreeAnswerKind::Piece { last_index, next } }) => {
                if let Some(sender) = self.snapshot_senders.get_mut(&envelope.from) {
                    let progress = sender.on_chunk_request(last_index, next, now);
                    self.advance_snapshot(envelope.from, progress);
                }
            }
            peer_message => self.step_raft(peer_message)?,
        }
        self.settle();
        Ok(())
    }

    /// Proposes a change of the ledger. Returns index and term of its entry. If another entry is committed at that
    /// index, the proposal has failed for good.
    ///
    /// The proposal is buffered until the next [`RaftEngine::tick`], which is due immediately, or until another call
    /// flushes the outbox. All proposals from one event loop iteration thus reach each member in a single message.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, or cannot accept more proposals at the moment.
    pub(crate) fn propose(&mut self, command: Command, now: Time) -> Result<(u64, u64), RaftRefusal> {
        self.update_clock(now);
        self.require_leader()?;
        // Round the values as serialisation does, so that this member applies exactly what the others apply, and what
        // it would replay after a restart.
        let item = LedgerItem::Command(Box::new(command.rounded()));
        let data = placeholder_for(&item).to_vec();
        let sent = self.effects.len();
        let offered = self.append_proposal(item, |raw| raw.propose(Vec::new(), data));
        self.defer_sends(sent);
        offered
    }

    /// Proposes a change of the voters, one change at a time. It becomes a joint change if it affects more than one
    /// member. Otherwise like [`RaftEngine::propose`].
    ///
    /// # Errors
    ///
    /// Fails like [`RaftEngine::propose`], and also if the change is invalid.
    pub(crate) fn change(&mut self, change: VoterChange, now: Time) -> Result<(u64, u64), RaftRefusal> {
        self.observe(now);
        self.require_leader()?;
        validate_change(&change, self.current_members(), self.me)?;
        if self.raw.raft.has_pending_conf() || !self.raw.raft.apply_to_current_term() {
            return Err(RaftRefusal::TryLater("another change of the voting masters may be in progress"));
        }
        let conf_change = to_conf_change(&change);
        self.append_proposal(LedgerItem::Change(change), |raw| raw.propose_conf_change(Vec::new(), conf_change))
    }

    /// Starts a linearisable read by confirming that this member is still the leader. The result is
    /// [`RaftAction::Read`] or [`RaftAction::ReadLost`] with this `read_id`.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader.
    pub(crate) fn read(&mut self, read_id: u64, now: Time) -> Result<(), RaftRefusal> {
        self.observe(now);
        self.require_leader()?;
        self.reads.add(read_id);
        self.settle();
        Ok(())
    }

    /// Transfers the leadership. If that does not succeed within [`RaftTiming::election`], this member continues to
    /// lead.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, or if `to` cannot take over.
    pub(crate) fn transfer(&mut self, to: RaftId, now: Time) -> Result<(), RaftRefusal> {
        self.observe(now);
        self.require_leader()?;
        if to == self.me {
            return Ok(());
        }
        if !self.current_members().voters.contains(&to) {
            return Err(RaftRefusal::Invalid(format!("member {to} has no vote, so it cannot become the leader")));
        }
        if self.raw.raft.lead_transferee.is_some() {
            return Err(RaftRefusal::TryLater("leadership is being handed over"));
        }
        if !self.is_active(to) {
            return Err(RaftRefusal::TryLater("the master that should become the leader does not respond"));
        }
        self.raw.transfer_leader(to.0);
        self.settle();
        Ok(())
    }

    /// Records that all writes up to the ticket `through` are durable.
    pub(crate) fn written(&mut self, through: GroupWriteSeq, now: Time) {
        self.observe(now);
        self.written = self.written.max(through.min(self.last_seq));
        self.settle();
    }

    /// Replaces entries by a snapshot: `text` is the ledger after `index` was applied. Ignored if there is a newer
    /// snapshot, or if `index` was not applied yet.
    pub(crate) fn compact(&mut self, index: u64, text: String, now: Time) {
        self.observe(now);
        let log = self.raw.store();
        if index <= log.head.index || index > self.applied {
            return;
        }
        let Some(term) = log.term_at(index) else { return };
        while self.members.get(1).is_some_and(|(since, _)| *since <= index) {
            self.members.pop_front();
        }
        let members = self.members.front().map(|(_, sets)| sets.clone()).unwrap_or_default();
        let head = SnapshotHead { index, term, members };
        self.raw.mut_store().compact(head.clone(), &text);
        self.write(GroupWrite::Snapshot { head, text });
        self.settle();
    }

    /// Records that the last message to this member was not delivered.
    pub(crate) fn report_unreachable(&mut self, id: RaftId) {
        self.flush_outbox();
        self.raw.report_unreachable(id.0);
        // The member may be restarting, so it must get every heartbeat, even if it is a learner that otherwise gets
        // them in rotation.
        if self.rotation_period(id).is_some() {
            self.last_seen.remove(&id);
        }
        self.settle();
    }

    pub(super) fn observe(&mut self, now: Time) {
        self.flush_outbox();
        self.update_clock(now);
    }

    fn update_clock(&mut self, now: Time) {
        self.now = self.now.max(now);
        self.clock.set_heartbeat(self.heartbeat_interval());
        self.clock.observe(self.now);
    }

    /// Sends the messages that were deferred to the end of this event loop iteration.
    pub(super) fn flush_outbox(&mut self) {
        self.effects.extend(self.outbox.take().map(|(to, peer_message)| RaftAction::Send { to, peer_message }));
    }

    /// Defers the sends in `effects[sent..]` to the end of this event loop iteration.
    fn defer_sends(&mut self, sent: usize) {
        for effect in self.effects.split_off(sent) {
            match effect {
                RaftAction::Send { to, peer_message } => self.outbox.push(to, peer_message, APPEND_BYTES),
                other => self.effects.push_back(other),
            }
        }
    }

    fn require_leader(&self) -> Result<(), RaftRefusal> {
        if self.raw.raft.state == StateRole::Leader { Ok(()) } else { Err(RaftRefusal::NotLeader) }
    }

    /// Whether the whole log is durable.
    pub(super) fn is_log_durable(&self) -> bool {
        self.raw.raft.raft_log.persisted == self.raw.raft.raft_log.last_index()
    }

    pub(super) fn is_active(&self, id: RaftId) -> bool {
        let within = (self.timing.election + self.rotation_period(id).unwrap_or_default()) * 2;
        self.last_seen.get(&id).is_some_and(|at| self.now.since(*at) <= within)
    }

    pub(super) fn current_members(&self) -> &VoterSets {
        &self.members.back().expect("the newest voter sets are never dropped").1
    }

    pub(super) fn envelope(&self, to: RaftId, term: u64) -> Envelope {
        Envelope { group_id: self.group_id.clone(), from: self.me, to, term }
    }

    /// The current election timeout, in ticks.
    fn timeout(&self) -> usize {
        (self.random_timeout + self.clock.extra_ticks()).min(MAX_ELECTION_TICKS - 1) as usize
    }

    fn set_timeout(&mut self) {
        let timeout = self.timeout();
        self.raw.raft.set_randomized_election_timeout(timeout);
    }

    /// Overrides `raft`'s randomised election timeout with one from our own seed, so that runs are reproducible. Draws
    /// a new value if the term, role or leader has changed, or if `again` is set.
    pub(super) fn draw_timeout(&mut self, again: bool) {
        let raft = &self.raw.raft;
        let now = (raft.term, raft.state, raft.leader_id);
        if again || now != self.timeout_drawn_for {
            if now.1 == StateRole::Leader && now != self.timeout_drawn_for {
                self.next_heartbeat = self.now + self.timing.heartbeat;
            }
            self.timeout_drawn_for = now;
            self.random_timeout = ELECTION_TICKS + self.rng.below(ELECTION_TICKS);
        }
        self.set_timeout();
    }

    pub(super) fn step_raft(&mut self, peer_message: RaftMessage) -> Result<(), RaftRefusal> {
        let Some(message) = to_raft_message(&peer_message) else { return Ok(()) };
        let from = RaftId(message.from);
        let index = message.index;
        let acknowledged = message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject;
        if let RaftMessage::Agree(Agree { kind: AgreeKind::Append { entries, .. }, .. }) = peer_message {
            self.stash.extend(entries.into_iter().map(|entry| ((entry.index, entry.term), entry.what)));
        }
        let before = self.raw.raft.election_elapsed;
        let leader = (message.term, message.from);
        let stepped = self.raw.step(message);
        let raft = &self.raw.raft;
        if raft.election_elapsed < before || (raft.term, raft.leader_id) == leader {
            // Restart the election timer from now, not from the last tick.
            self.clock.restart(self.now);
            self.leader_last_seen = self.now;
        }
        self.draw_timeout(false);
        if acknowledged && self.snapshot_senders.get(&from).is_some_and(|sender| sender.head.index <= index) {
            self.advance_snapshot(from, SnapshotSendStep::Done);
        }
        self.take_ready_all();
        self.stash.clear();
        match stepped {
            Err(raft::Error::StepPeerNotFound) => {
                Err(RaftRefusal::Invalid(format!("the sender (FROM is {from}) is not a member of this group")))
            }
            _ => Ok(()),
        }
    }

    fn append_proposal(
        &mut self,
        item: LedgerItem,
        propose: impl FnOnce(&mut RawNode<RaftLog>) -> raft::Result<()>,
    ) -> Result<(u64, u64), RaftRefusal> {
        if self.raw.raft.lead_transferee.is_some() {
            return Err(RaftRefusal::TryLater("leadership is being handed over"));
        }
        let index = self.raw.raft.raft_log.last_index() + 1;
        let term = self.raw.raft.term;
        self.stash.insert((index, term), item);
        if propose(&mut self.raw).is_err() {
            self.stash.clear();
            return Err(RaftRefusal::TryLater("too many changes to the cluster state are pending"));
        }
        self.take_ready_all();
        self.stash.clear();
        self.settle();
        Ok((index, term))
    }

    pub(super) fn write(&mut self, write: GroupWrite) {
        self.last_seq = GroupWriteSeq(self.last_seq.0 + 1);
        self.effects.push_back(RaftAction::Write { seq: self.last_seq, write });
    }

    pub(super) fn write_hard_state(&mut self, hard: HardState) {
        let vote = (hard.vote != 0).then_some(RaftId(hard.vote));
        self.write(GroupWrite::Vote { term: hard.term, vote, commit: hard.commit });
        if (hard.term, hard.vote) != (self.saved_hard_state.0, self.saved_hard_state.1) {
            self.vote_seq = self.last_seq;
        }
        self.saved_hard_state = (hard.term, hard.vote, hard.commit);
        self.commit_unsaved_since = None;
    }

    /// Processes all pending `raft` output, and reports any change of role.
    pub(super) fn settle(&mut self) {
        self.take_ready_all();
        while self.raw.raft.state == StateRole::Leader
            && self.raw.raft.commit_to_current_term()
            && let Some(context) = self.reads.begin()
        {
            self.raw.read_index(context.into_bytes());
            self.skip_learner_heartbeats();
            self.take_ready_all();
        }
        let raft = &self.raw.raft;
        let leads = (raft.state == StateRole::Leader).then_some(raft.term);
        if leads != self.leader_term {
            // Cancel the reads and snapshot transfers of the previous term as leader.
            self.effects.extend(self.reads.take_all().into_iter().map(|read_id| RaftAction::ReadLost { read_id }));
            self.snapshot_senders.clear();
            self.last_seen.clear();
            self.leader_term = leads;
        }
        if leads.is_some() {
            self.snapshot_receiver = None;
            self.snapshot_senders.retain(|to, _| self.raw.raft.prs().get(to.0).is_some());
            let ready = self.reads.ready(self.applied);
            self.effects.extend(ready.into_iter().map(|(read_id, index)| RaftAction::Read { read_id, index }));
        }
        self.snapshot_receiver.take_if(|snapshot_receiver| snapshot_receiver.term != self.raw.raft.term);
        let status = self.current_status();
        if status != self.status {
            self.status = status;
            self.effects.push_back(RaftAction::Role(status));
        }
    }

    pub(super) fn current_status(&self) -> RaftStatus {
        let raft = &self.raw.raft;
        let role = match raft.state {
            StateRole::Leader => GroupRole::Leader,
            StateRole::Candidate | StateRole::PreCandidate => GroupRole::Candidate,
            StateRole::Follower if raft.promotable() => GroupRole::Follower,
            StateRole::Follower => GroupRole::Learner,
        };
        RaftStatus { role, term: raft.term, leader: (raft.leader_id != 0).then_some(RaftId(raft.leader_id)) }
    }
}

/// Checks the stored state, and returns it as a log.
fn load(stored: &StoredGroup) -> Result<RaftLog, String> {
    let nothing = || (SnapshotHead { index: 0, term: 0, members: VoterSets::default() }, String::new());
    let (head, text) = stored.snapshot.clone().unwrap_or_else(nothing);
    if head.index > 0
        && let Some(why) = invalid_sets(&head.members)
    {
        return Err(format!("the saved cluster state has an invalid list of voting masters: {why}"));
    }
    let mut before = (head.index, head.term);
    for entry in &stored.entries {
        if entry.index != before.0 + 1 || entry.term < before.1.max(1) {
            return Err(format!(
                "the saved cluster state is damaged: log entry {} of term {} does not follow entry {}",
                entry.index, entry.term, before.0
            ));
        }
        before = (entry.index, entry.term);
    }
    // A crash may have come between writing the last entries and writing the current term, so use the higher term.
    let term = stored.term.max(before.1);
    let vote = if term == stored.term { stored.vote.map_or(0, |id| id.0) } else { 0 };
    let commit = stored.commit.clamp(head.index, before.0);
    let hard = HardState { term, vote, commit, ..HardState::default() };
    Ok(RaftLog::new(head, &text, stored.entries.clone(), hard))
}
