//! The Raft engine of one member. See the documentation of the parent module.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{GroupWrite, StoredGroup};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Agree, AgreeAnswer, AgreeAnswerKind, AgreeKind, Command, Envelope, GroupId, GroupRole, LedgerItem, RaftId,
    SnapshotHead, VoterChange, VoterSets,
};
use raft::eraftpb::{HardState, MessageType};
use raft::{RawNode, ReadOnlyOption, StateRole};

use super::check::{Validator, Verdict, invalid_sets, validate_change};
use super::clock::{Clock, ELECTION_TICKS, MAX_ELECTION_TICKS};
use super::convert::{conf_change_of, message_of, weight_of};
use super::log::Log;
use super::outbox::Outbox;
use super::reads::Reads;
use super::snapshots::{Progress, Receiving, Sending};
use super::{Action, LogTicket, Pace, PeerMessage, Refused, Standing};

/// The most bytes of entries in one APPEND, unless a single entry is longer.
const APPEND_BYTES: u64 = 16 << 10;
/// The most bytes of proposals that are not committed yet.
const MAX_UNCOMMITTED: u64 = 4 << 20;
/// How long the commit index on disk may lag behind the one in memory while nothing else is written.
const COMMIT_OWED: Duration = Duration::from_secs(1);

/// Messages that wait for a write.
pub(super) struct Waiting {
    /// The number that the crate gave to the written state.
    pub(super) number: u64,
    pub(super) ticket: LogTicket,
    pub(super) peer_messages: Vec<Outgoing>,
}

/// A message that the crate wants to send.
pub(super) enum Outgoing {
    PeerMessage(RaftId, PeerMessage),
    Snapshot(RaftId),
}

/// The Raft engine of one member of a group.
pub(crate) struct Engine {
    pub(super) me: RaftId,
    pub(super) group_id: GroupId,
    pub(super) pace: Pace,
    pub(super) raw: RawNode<Log>,
    pub(super) rng: Rng,
    pub(super) clock: Clock,
    pub(super) now: Time,
    /// When ticks were last counted.
    pub(super) ticked: Time,
    /// The drawn election timeout in ticks, without the extension for delays.
    pub(super) drawn: u64,
    /// Term, role and leader for which it was drawn.
    pub(super) drawn_for: (u64, StateRole, u64),
    /// When this leader sends its next heartbeats.
    pub(super) beat: Time,
    /// Counts them, for the learners that get them in turn.
    pub(super) beats: usize,
    pub(super) leader_heard: Time,
    pub(super) last_ticket: LogTicket,
    pub(super) written: LogTicket,
    pub(super) waiting: VecDeque<Waiting>,
    /// The content of entries that were passed to the crate and are not in the log yet, by index and term.
    pub(super) stash: SortedMap<(u64, u64), LedgerItem>,
    /// The text of the snapshot that is being passed to the crate.
    pub(super) stashed_text: Option<String>,
    /// The hard state (term, vote, commit index) of the last write.
    pub(super) hard: (u64, u64, u64),
    /// The last write that changed the term or the vote.
    pub(super) vote_ticket: LogTicket,
    /// Since when the commit index in memory is newer than the last written one.
    pub(super) commit_owed: Option<Time>,
    /// The last request for votes: whether it was a pre-vote, and its term.
    pub(super) asked: Option<(bool, u64)>,
    /// The commit index up to which entries were searched for changes of voters.
    pub(super) looked_through: u64,
    /// Messages that a leader sends at the end of the turn.
    pub(super) outbox: Outbox,
    /// The voter sets since the snapshot, each with the index from which it applies.
    pub(super) members: VecDeque<(u64, VoterSets)>,
    pub(super) applied: u64,
    pub(super) reads: Reads,
    /// The term in which `reads` and `sendings` were started.
    pub(super) leads: Option<u64>,
    pub(super) sendings: SortedMap<RaftId, Sending>,
    pub(super) receiving: Option<Receiving>,
    /// When this leader last heard from each member.
    pub(super) heard: SortedMap<RaftId, Time>,
    pub(super) standing: Standing,
    pub(super) effects: VecDeque<Action>,
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine")
            .field("me", &self.me)
            .field("standing", &self.standing)
            .field("view", &self.view())
            .finish_non_exhaustive()
    }
}

impl Engine {
    /// Starts the engine of a membership from its stored state, all of which is durable. The first write gets
    /// `first_ticket`. The caller must have restored the ledger from the stored snapshot. [`Action::Apply`] then
    /// continues with the committed entries after it. `seed` must differ at each start.
    ///
    /// # Errors
    ///
    /// If `stored` contradicts itself. The text is one sentence.
    pub(crate) fn new(
        stored: &StoredGroup,
        pace: Pace,
        seed: u64,
        first_ticket: LogTicket,
        now: Time,
    ) -> Result<Engine, String> {
        let membership = stored.membership.as_ref().ok_or("the stored group has no membership")?;
        let me = membership.raft_id;
        let group_id = membership.group_id.clone();
        if me.0 == 0 {
            return Err("the stored raft id is 0; expected 1 or more".to_owned());
        }
        let log = load(stored)?;
        let hard = log.start.clone();
        let applied = log.head.index;
        let config = raft::Config {
            id: me.0,
            election_tick: ELECTION_TICKS as usize,
            // Heartbeats are sent by our own clock, because they must go on when late ticks do not count.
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
        let before = LogTicket(first_ticket.0.saturating_sub(1));
        let mut engine = Engine {
            me,
            group_id,
            pace,
            rng: Rng::new(seed),
            clock: Clock::new(pace, now),
            now,
            ticked: now,
            drawn: ELECTION_TICKS,
            drawn_for: (0, StateRole::Leader, 0),
            beat: now,
            beats: 0,
            leader_heard: now,
            last_ticket: before,
            written: before,
            waiting: VecDeque::new(),
            stash: SortedMap::new(),
            stashed_text: None,
            hard: (hard.term, hard.vote, hard.commit),
            vote_ticket: before,
            commit_owed: None,
            looked_through: hard.commit,
            outbox: Outbox::default(),
            asked: None,
            members: VecDeque::from([(applied, members)]),
            applied,
            reads: Reads::default(),
            leads: None,
            sendings: SortedMap::new(),
            receiving: None,
            heard: SortedMap::new(),
            standing: Standing { role: GroupRole::None, term: 0, leader: None },
            effects: VecDeque::new(),
            raw,
        };
        engine.draw(false);
        engine.settle();
        if was_alone && is_alone(engine.members_now()) {
            // The only voter need not wait for an election timeout.
            let _ = engine.raw.campaign();
            engine.draw(false);
            engine.settle();
        }
        Ok(engine)
    }

    /// The next effect to carry out, or `None`.
    pub(crate) fn poll_action(&mut self) -> Option<Action> {
        self.effects.pop_front()
    }

    /// When to call [`Engine::tick`] at the latest. `None` if nothing is due without another input.
    pub(crate) fn deadline(&self) -> Option<Time> {
        let sendings = self.sendings.values().map(Sending::again_at).min();
        let owed = self.commit_owed.map(|since| since + COMMIT_OWED);
        let beat = match self.raw.raft.state {
            StateRole::Leader => (self.raw.raft.prs().iter().count() > 1).then_some(self.beat),
            _ if self.round_of(self.me).is_some() => None,
            // Count silence in steps of one heartbeat, to tell a late loop from a silent leader. Learners count it,
            // too: a candidate may know before them that they have become voters.
            _ if self.raw.raft.promotable()
                || (self.raw.raft.leader_id != 0 && self.raw.raft.election_elapsed < ELECTION_TICKS as usize) =>
            {
                let left = (self.timeout() as u64).saturating_sub(self.raw.raft.election_elapsed as u64).max(1);
                Some(self.clock.after(left).min(self.next_count()))
            }
            _ => None,
        };
        let turn = (!self.outbox.is_empty()).then_some(self.now);
        [sendings, owed, beat, turn].into_iter().flatten().min()
    }

    /// Processes the passed time. Pass received messages to [`Engine::step`] first.
    pub(crate) fn tick(&mut self, now: Time) {
        self.observe(now);
        self.ticked = self.now;
        for _ in 0..self.clock.due(now) {
            // A member with unwritten entries cannot promise a vote. As the only voter, it would lead with a log that
            // it may lose.
            if self.raw.raft.state != StateRole::Leader && !self.persisted() {
                continue;
            }
            self.set_timeout();
            self.raw.tick();
            let again = self.raw.raft.state != StateRole::Leader && self.raw.raft.election_elapsed == 0;
            self.draw(again);
        }
        if self.raw.raft.state == StateRole::Leader && now >= self.beat {
            self.beat = now + self.beat_every();
            self.beats = self.beats.wrapping_add(1);
            self.raw.ping();
        }
        self.spare_learners();
        if self.commit_owed.is_some_and(|since| now.since(since) >= COMMIT_OWED) {
            self.write_hard(self.raw.raft.hard_state());
        }
        let due: Vec<RaftId> = self.sendings.keys().copied().collect();
        for to in due {
            let Some(sending) = self.sendings.get_mut(&to) else { continue };
            let progress = sending.tick(now);
            self.go_on_sending(to, progress);
        }
        self.settle();
    }

    /// Records that the event loop was late by `by` when it last ran. This time does not count for elections.
    pub(crate) fn delayed(&mut self, by: Duration) {
        self.clock.delayed(by, self.now);
    }

    /// Processes a message. The caller must have verified that it comes from the member in `FROM`.
    ///
    /// # Errors
    ///
    /// [`Refused::Invalid`] if the message was ignored.
    pub(crate) fn step(&mut self, peer_message: PeerMessage, now: Time) -> Result<(), Refused> {
        self.observe(now);
        self.count_silence(now);
        if self.validator().validate(&peer_message)? == Verdict::Drop {
            return Ok(());
        }
        if self.raw.raft.state == StateRole::Leader && peer_message.envelope().term == self.raw.raft.term {
            self.heard.insert(peer_message.envelope().from, now);
        }
        match peer_message {
            PeerMessage::Agree(Agree {
                envelope,
                kind: AgreeKind::Snapshot { last_index, last_term, members, offset, data, done },
            }) => {
                let head = SnapshotHead { index: last_index, term: last_term, members };
                self.take_piece(&envelope, head, (offset, &data, done));
            }
            PeerMessage::Answer(AgreeAnswer { envelope, kind: AgreeAnswerKind::Piece { last_index, next } }) => {
                if let Some(sending) = self.sendings.get_mut(&envelope.from) {
                    let progress = sending.wanted(last_index, next, now);
                    self.go_on_sending(envelope.from, progress);
                }
            }
            peer_message => self.take_peer_message(peer_message)?,
        }
        self.settle();
        Ok(())
    }

    /// Proposes a change of the ledger. Returns index and term of its entry. If another entry is committed at that
    /// index, the proposal has failed for good.
    ///
    /// The proposal is sent with the next [`Engine::tick`], which is due at once, or with any earlier call. So all
    /// proposals of one turn of the event loop go to each member in one message.
    ///
    /// # Errors
    ///
    /// If this member does not lead, or cannot accept more at the moment.
    pub(crate) fn propose(&mut self, command: Command, now: Time) -> Result<(u64, u64), Refused> {
        self.look_at_clock(now);
        self.must_lead()?;
        // Rounded as in messages and on disk, so that this member applies the same values as the others and as a
        // restart.
        let item = LedgerItem::Command(Box::new(command.rounded()));
        let data = weight_of(&item).to_vec();
        let sent = self.effects.len();
        let offered = self.offer(item, |raw| raw.propose(Vec::new(), data));
        self.hold_back(sent);
        offered
    }

    /// Proposes a change of the voters, one change at a time. It becomes a joint change if it affects more than one
    /// member. Otherwise like [`Engine::propose`].
    ///
    /// # Errors
    ///
    /// Those of [`Engine::propose`], and changes that are invalid.
    pub(crate) fn change(&mut self, change: VoterChange, now: Time) -> Result<(u64, u64), Refused> {
        self.observe(now);
        self.must_lead()?;
        validate_change(&change, self.members_now(), self.me)?;
        if self.raw.raft.has_pending_conf() || !self.raw.raft.apply_to_current_term() {
            return Err(Refused::NotNow("another change of voters may be in progress"));
        }
        let conf_change = conf_change_of(&change);
        self.offer(LedgerItem::Change(change), |raw| raw.propose_conf_change(Vec::new(), conf_change))
    }

    /// Checks whether this member still leads, so that everything committed up to now can be read. The answer is
    /// [`Action::Read`] or [`Action::ReadLost`] with this mark.
    ///
    /// # Errors
    ///
    /// If this member does not lead.
    pub(crate) fn read(&mut self, mark: u64, now: Time) -> Result<(), Refused> {
        self.observe(now);
        self.must_lead()?;
        self.reads.ask(mark);
        self.settle();
        Ok(())
    }

    /// Transfers the leadership. If that does not succeed within [`Pace::election`], this member continues to lead.
    ///
    /// # Errors
    ///
    /// If this member does not lead, or the other one cannot.
    pub(crate) fn transfer(&mut self, to: RaftId, now: Time) -> Result<(), Refused> {
        self.observe(now);
        self.must_lead()?;
        if to == self.me {
            return Ok(());
        }
        if !self.members_now().voters.contains(&to) {
            return Err(Refused::Invalid(format!("{to} is not a voter")));
        }
        if self.raw.raft.lead_transferee.is_some() {
            return Err(Refused::NotNow("leadership is being handed over"));
        }
        if !self.is_heard(to) {
            return Err(Refused::NotNow("the new leader does not respond"));
        }
        self.raw.transfer_leader(to.0);
        self.settle();
        Ok(())
    }

    /// Every write up to this ticket is durable.
    pub(crate) fn written(&mut self, through: LogTicket, now: Time) {
        self.observe(now);
        self.written = self.written.max(through.min(self.last_ticket));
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
    pub(crate) fn unreachable(&mut self, id: RaftId) {
        self.end_turn();
        self.raw.report_unreachable(id.0);
        // It may be restarting, and must then hear of its leader before its turn.
        if self.round_of(id).is_some() {
            self.heard.remove(&id);
        }
        self.settle();
    }

    pub(super) fn observe(&mut self, now: Time) {
        self.end_turn();
        self.look_at_clock(now);
    }

    fn look_at_clock(&mut self, now: Time) {
        self.now = self.now.max(now);
        self.clock.set_heartbeat(self.beat_every());
        self.clock.observe(self.now);
    }

    /// Sends the messages that wait for the end of the turn.
    pub(super) fn end_turn(&mut self) {
        self.effects.extend(self.outbox.take().map(|(to, peer_message)| Action::Send { to, peer_message }));
    }

    /// Moves messages that were queued since there were `sent` effects to the end of the turn.
    fn hold_back(&mut self, sent: usize) {
        for effect in self.effects.split_off(sent) {
            match effect {
                Action::Send { to, peer_message } => self.outbox.put(to, peer_message, APPEND_BYTES),
                other => self.effects.push_back(other),
            }
        }
    }

    fn must_lead(&self) -> Result<(), Refused> {
        if self.raw.raft.state == StateRole::Leader { Ok(()) } else { Err(Refused::NotLeader) }
    }

    /// Whether the whole log is durable.
    pub(super) fn persisted(&self) -> bool {
        self.raw.raft.raft_log.persisted == self.raw.raft.raft_log.last_index()
    }

    pub(super) fn is_heard(&self, id: RaftId) -> bool {
        let within = (self.pace.election + self.round_of(id).unwrap_or_default()) * 2;
        self.heard.get(&id).is_some_and(|at| self.now.since(*at) <= within)
    }

    pub(super) fn members_now(&self) -> &VoterSets {
        &self.members.back().expect("the newest voter sets are never dropped").1
    }

    fn validator(&self) -> Validator<'_> {
        Validator {
            me: self.me,
            group_id: &self.group_id,
            term: self.raw.raft.term,
            leader: RaftId(self.raw.raft.leader_id),
            committed: self.raw.raft.raft_log.committed,
            log: self.raw.store(),
            persisted: self.persisted(),
            asked: self.asked,
            members: self.members_now(),
        }
    }

    pub(super) fn envelope(&self, to: RaftId, term: u64) -> Envelope {
        Envelope { group_id: self.group_id.clone(), from: self.me, to, term }
    }

    /// The current election timeout, in ticks.
    fn timeout(&self) -> usize {
        (self.drawn + self.clock.stretch()).min(MAX_ELECTION_TICKS - 1) as usize
    }

    fn set_timeout(&mut self) {
        let timeout = self.timeout();
        self.raw.raft.set_randomized_election_timeout(timeout);
    }

    /// Replaces the random election timeout of the crate by one from our own seed, so that runs can be repeated. Draws
    /// a new one if the term, the role or the leader has changed, or if `again` is set.
    pub(super) fn draw(&mut self, again: bool) {
        let raft = &self.raw.raft;
        let now = (raft.term, raft.state, raft.leader_id);
        if again || now != self.drawn_for {
            if now.1 == StateRole::Leader && now != self.drawn_for {
                self.beat = self.now + self.pace.heartbeat;
            }
            self.drawn_for = now;
            self.drawn = ELECTION_TICKS + self.rng.below(ELECTION_TICKS);
        }
        self.set_timeout();
    }

    pub(super) fn take_peer_message(&mut self, peer_message: PeerMessage) -> Result<(), Refused> {
        let Some(message) = message_of(&peer_message) else { return Ok(()) };
        let from = RaftId(message.from);
        let index = message.index;
        let acknowledged = message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject;
        if let PeerMessage::Agree(Agree { kind: AgreeKind::Append { entries, .. }, .. }) = peer_message {
            self.stash.extend(entries.into_iter().map(|entry| ((entry.index, entry.term), entry.what)));
        }
        let before = self.raw.raft.election_elapsed;
        let leader = (message.term, message.from);
        let stepped = self.raw.step(message);
        let raft = &self.raw.raft;
        if raft.election_elapsed < before || (raft.term, raft.leader_id) == leader {
            // Measure silence from now on, not from the last tick.
            self.clock.restart(self.now);
            self.leader_heard = self.now;
        }
        self.draw(false);
        if acknowledged && self.sendings.get(&from).is_some_and(|sending| sending.head.index <= index) {
            self.go_on_sending(from, Progress::Done);
        }
        self.take_ready_all();
        self.stash.clear();
        match stepped {
            Err(raft::Error::StepPeerNotFound) => {
                Err(Refused::Invalid(format!("FROM is {from}, which is not a member")))
            }
            _ => Ok(()),
        }
    }

    fn offer(
        &mut self,
        item: LedgerItem,
        propose: impl FnOnce(&mut RawNode<Log>) -> raft::Result<()>,
    ) -> Result<(u64, u64), Refused> {
        if self.raw.raft.lead_transferee.is_some() {
            return Err(Refused::NotNow("leadership is being handed over"));
        }
        let index = self.raw.raft.raft_log.last_index() + 1;
        let term = self.raw.raft.term;
        self.stash.insert((index, term), item);
        if propose(&mut self.raw).is_err() {
            self.stash.clear();
            return Err(Refused::NotNow("too many proposals are pending"));
        }
        self.take_ready_all();
        self.stash.clear();
        self.settle();
        Ok((index, term))
    }

    pub(super) fn write(&mut self, write: GroupWrite) {
        self.last_ticket = LogTicket(self.last_ticket.0 + 1);
        self.effects.push_back(Action::Write { ticket: self.last_ticket, write });
    }

    pub(super) fn write_hard(&mut self, hard: HardState) {
        let vote = (hard.vote != 0).then_some(RaftId(hard.vote));
        self.write(GroupWrite::Vote { term: hard.term, vote, commit: hard.commit });
        if (hard.term, hard.vote) != (self.hard.0, self.hard.1) {
            self.vote_ticket = self.last_ticket;
        }
        self.hard = (hard.term, hard.vote, hard.commit);
        self.commit_owed = None;
    }

    /// Processes everything that the crate has ready, and reports changes of the role.
    pub(super) fn settle(&mut self) {
        self.take_ready_all();
        while self.raw.raft.state == StateRole::Leader
            && self.raw.raft.commit_to_current_term()
            && let Some(context) = self.reads.begin()
        {
            self.raw.read_index(context.into_bytes());
            self.spare_learners();
            self.take_ready_all();
        }
        let raft = &self.raw.raft;
        let leads = (raft.state == StateRole::Leader).then_some(raft.term);
        if leads != self.leads {
            // Reads and snapshot transfers of an earlier leadership are void.
            self.effects.extend(self.reads.lose().into_iter().map(|mark| Action::ReadLost { mark }));
            self.sendings.clear();
            self.heard.clear();
            self.leads = leads;
        }
        if leads.is_some() {
            self.receiving = None;
            self.sendings.retain(|to, _| self.raw.raft.prs().get(to.0).is_some());
            let ready = self.reads.ready(self.applied);
            self.effects.extend(ready.into_iter().map(|(mark, index)| Action::Read { mark, index }));
        }
        self.receiving.take_if(|receiving| receiving.term != self.raw.raft.term);
        let standing = self.current_standing();
        if standing != self.standing {
            self.standing = standing;
            self.effects.push_back(Action::Role(standing));
        }
    }

    pub(super) fn current_standing(&self) -> Standing {
        let raft = &self.raw.raft;
        let role = match raft.state {
            StateRole::Leader => GroupRole::Leader,
            StateRole::Candidate | StateRole::PreCandidate => GroupRole::Candidate,
            StateRole::Follower if raft.promotable() => GroupRole::Follower,
            StateRole::Follower => GroupRole::Learner,
        };
        Standing { role, term: raft.term, leader: (raft.leader_id != 0).then_some(RaftId(raft.leader_id)) }
    }
}

/// Checks the stored state, and returns it as a log.
fn load(stored: &StoredGroup) -> Result<Log, String> {
    let nothing = || (SnapshotHead { index: 0, term: 0, members: VoterSets::default() }, String::new());
    let (head, text) = stored.snapshot.clone().unwrap_or_else(nothing);
    if head.index > 0
        && let Some(why) = invalid_sets(&head.members)
    {
        return Err(format!("the stored snapshot has invalid voters: {why}"));
    }
    let mut before = (head.index, head.term);
    for entry in &stored.entries {
        if entry.index != before.0 + 1 || entry.term < before.1.max(1) {
            return Err(format!(
                "the stored entry {} of term {} does not follow on entry {}",
                entry.index, entry.term, before.0
            ));
        }
        before = (entry.index, entry.term);
    }
    // After a crash, the last entries may have been written without their term.
    let term = stored.term.max(before.1);
    let vote = if term == stored.term { stored.vote.map_or(0, |id| id.0) } else { 0 };
    let commit = stored.commit.clamp(head.index, before.0);
    let hard = HardState { term, vote, commit, ..HardState::default() };
    Ok(Log::new(head, &text, stored.entries.clone(), hard))
}
