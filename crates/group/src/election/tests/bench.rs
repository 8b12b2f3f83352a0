//! A test bench for engines: one clock, a simulated network, disks that lose unwritten data, and checks of all
//! invariants.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};
use std::time::Duration;

use mutirao_state_machine::rng::Rng;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Agree, AgreeAnswer, AgreeAnswerKind, AgreeKind, Command, Elect, ElectKind, ElectVote, GroupId, Json, LedgerItem,
    VoterChange,
};

use super::super::*;

/// The time within which a leader must be elected, in ms: three times the longest election timeout.
pub(super) const THREE_TIMEOUTS: u64 = 3 * 500;

pub(super) fn group() -> GroupId {
    GroupId::new("0123456789abcdef").unwrap()
}

pub(super) fn ids(numbers: &[u64]) -> Vec<RaftId> {
    numbers.iter().map(|id| RaftId(*id)).collect()
}

pub(super) fn set(name: &str, value: &str) -> Command {
    Command::Set { name: name.to_owned(), value: Json::string(value) }
}

/// The stored state of a member whose group started with these voters.
pub(super) fn member_of(voters: &[u64], id: u64) -> StoredGroup {
    let head = SnapshotHead { index: 1, term: 1, members: VoterSets { voters: ids(voters), ..VoterSets::default() } };
    StoredGroup { term: 1, commit: 1, snapshot: Some((head, String::new())), ..joiner(id) }
}

/// The stored state of a member that was just admitted.
pub(super) fn joiner(id: u64) -> StoredGroup {
    let membership = Membership { group_id: group(), raft_id: RaftId(id), key: "0".repeat(64) };
    StoredGroup { membership: Some(membership), ..StoredGroup::fresh(GroupId::new("fedcba9876543210").unwrap()) }
}

/// Index of the last stored entry, or of the snapshot if no entry follows it.
fn last_stored(stored: &StoredGroup) -> u64 {
    let before = stored.snapshot.as_ref().map_or(0, |(head, _)| head.index);
    stored.entries.last().map_or(before, |entry| entry.index)
}

/// Applies a write to the stored state.
pub(super) fn store(stored: &mut StoredGroup, write: &GroupWrite) {
    match write {
        GroupWrite::Belong { .. } | GroupWrite::Begin(_) => panic!("an engine serves one membership"),
        GroupWrite::Vote { term, vote, commit } => {
            assert!(*term >= stored.term, "terms never decrease");
            assert!(*commit <= last_stored(stored), "the commit index on disk never exceeds the stored entries");
            stored.term = *term;
            stored.vote = *vote;
            stored.commit = *commit;
        }
        GroupWrite::Append(entries) => {
            let first = entries[0].index;
            stored.entries.retain(|entry| entry.index < first);
            assert_eq!(last_stored(stored) + 1, first, "new entries must follow the stored ones");
            stored.entries.extend(entries.iter().cloned());
        }
        GroupWrite::Snapshot { head, text } => {
            let same = stored.entries.iter().any(|entry| (entry.index, entry.term) == (head.index, head.term));
            stored.entries.retain(|entry| same && entry.index > head.index);
            stored.snapshot = Some((head.clone(), text.clone()));
        }
    }
}

/// A hash of the run (FNV-1a), the same on every machine.
pub(super) struct TraceHash(pub(super) u64);

impl Hasher for TraceHash {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        }
    }
}

/// Random faults of the network and the disks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RaftFaults {
    /// Lost messages and duplicated messages, per thousand.
    pub(super) loss: u64,
    pub(super) duplication: u64,
    /// The longest delay of a message and of a write, in ms.
    pub(super) net_delay: u64,
    pub(super) disk_delay: u64,
}

pub(super) struct RaftTestMember {
    pub(super) stored: StoredGroup,
    pub(super) pending: VecDeque<(GroupWriteSeq, GroupWrite, Time)>,
    pub(super) engine: Option<RaftEngine>,
    /// The last applied index, and the resulting state.
    pub(super) applied: u64,
    pub(super) text: String,
    pub(super) asleep_until: Time,
    pub(super) boots: u64,
    pub(super) roles: Vec<RaftStatus>,
    pub(super) reads: Vec<(u64, Option<u64>)>,
}

pub(super) struct RaftBench {
    pub(super) now: Time,
    pub(super) rng: Rng,
    pub(super) members: BTreeMap<u64, RaftTestMember>,
    pub(super) in_flight: Vec<(Time, RaftMessage)>,
    /// The (sender, receiver) pairs whose messages are dropped.
    pub(super) blocked: BTreeSet<(u64, u64)>,
    /// The members whose disks complete no writes.
    pub(super) stalled: BTreeSet<u64>,
    pub(super) faults: RaftFaults,
    /// Whether messages wait until a test delivers them.
    pub(super) manual_delivery: bool,
    pub(super) trace: TraceHash,
    pub(super) leaders: BTreeMap<u64, u64>,
    /// Every applied entry of any member, by index.
    pub(super) committed: BTreeMap<u64, LedgerEntry>,
    /// For each read id, the commit index at the time when the read started.
    pub(super) read_ids: BTreeMap<u64, u64>,
    pub(super) chunks: u64,
    pub(super) installs: u64,
}

impl RaftBench {
    pub(super) fn new(voters: &[u64], seed: u64) -> RaftBench {
        let mut bench = RaftBench {
            now: Time::from_micros(1_000_000),
            rng: Rng::new(seed),
            members: BTreeMap::new(),
            in_flight: Vec::new(),
            blocked: BTreeSet::new(),
            stalled: BTreeSet::new(),
            faults: RaftFaults { net_delay: 2, disk_delay: 2, ..RaftFaults::default() },
            manual_delivery: false,
            trace: TraceHash(0xcbf2_9ce4_8422_2325),
            leaders: BTreeMap::new(),
            committed: BTreeMap::new(),
            read_ids: BTreeMap::new(),
            chunks: 0,
            installs: 0,
        };
        for id in voters {
            bench.add(*id, member_of(voters, *id));
        }
        bench
    }

    pub(super) fn add(&mut self, id: u64, stored: StoredGroup) {
        let member = RaftTestMember {
            stored,
            pending: VecDeque::new(),
            engine: None,
            applied: 0,
            text: String::new(),
            asleep_until: Time::ZERO,
            boots: 0,
            roles: Vec::new(),
            reads: Vec::new(),
        };
        self.members.insert(id, member);
        self.start(id);
    }

    pub(super) fn start(&mut self, id: u64) {
        let now = self.now;
        let member = self.members.get_mut(&id).unwrap();
        assert!(member.engine.is_none());
        member.boots += 1;
        let seed = id * 1000 + member.boots;
        (member.applied, member.text) =
            member.stored.snapshot.as_ref().map_or((0, String::new()), |(head, text)| (head.index, text.clone()));
        let engine = RaftEngine::new(&member.stored, RaftTiming::default(), seed, GroupWriteSeq(1), now);
        member.engine = Some(engine.unwrap_or_else(|why| panic!("{id}: {why}")));
        self.drain(id);
    }

    /// Crashes a member. Only the first `kept` of its pending writes reach the disk.
    pub(super) fn crash(&mut self, id: u64, kept: usize) {
        let member = self.members.get_mut(&id).unwrap();
        member.engine = None;
        let pending = std::mem::take(&mut member.pending);
        for (_, write, _) in pending.into_iter().take(kept) {
            store(&mut member.stored, &write);
        }
    }

    pub(super) fn engine(&self, id: u64) -> &RaftEngine {
        self.members[&id].engine.as_ref().expect("it runs")
    }

    pub(super) fn is_running(&self, id: u64) -> bool {
        self.members.get(&id).is_some_and(|member| member.engine.is_some())
    }

    /// Runs `act` on an engine and carries out its effects.
    pub(super) fn with<T>(&mut self, id: u64, act: impl FnOnce(&mut RaftEngine, Time) -> T) -> T {
        let now = self.now;
        let done = act(self.members.get_mut(&id).unwrap().engine.as_mut().expect("it runs"), now);
        self.drain(id);
        done
    }

    fn drain(&mut self, id: u64) {
        while let Some(effect) = self.members.get_mut(&id).unwrap().engine.as_mut().unwrap().poll_action() {
            (id, &effect).hash(&mut self.trace);
            self.apply_action(id, effect);
        }
        self.engine(id).check_invariants();
    }

    fn apply_action(&mut self, id: u64, effect: RaftAction) {
        match effect {
            RaftAction::Send { to, peer_message } => {
                assert_eq!(peer_message.envelope().to, to);
                self.check_durable(id, &peer_message);
                self.chunks += u64::from(matches!(
                    peer_message,
                    RaftMessage::Agree(Agree { kind: AgreeKind::Snapshot { .. }, .. })
                ));
                let copies = 1 + u64::from(self.rng.below(1000) < self.faults.duplication);
                for _ in 0..copies {
                    if self.rng.below(1000) >= self.faults.loss {
                        let net_delay = Duration::from_millis(self.rng.below(self.faults.net_delay + 1));
                        self.in_flight.push((self.now + net_delay, peer_message.clone()));
                    }
                }
            }
            RaftAction::Write { seq, write } => {
                let ready = self.now + Duration::from_millis(self.rng.below(self.faults.disk_delay + 1));
                let pending = &mut self.members.get_mut(&id).unwrap().pending;
                assert!(pending.back().is_none_or(|(before, ..)| before.0 + 1 == seq.0), "tickets are consecutive");
                pending.push_back((seq, write, ready));
            }
            RaftAction::Apply(entry) => {
                let known = self.committed.entry(entry.index).or_insert_with(|| entry.clone());
                assert_eq!(*known, entry, "all members apply the same entry");
                let member = self.members.get_mut(&id).unwrap();
                assert_eq!(member.applied + 1, entry.index, "member {id} applies each entry once, in order");
                member.applied = entry.index;
                member.text += &line(&entry);
            }
            RaftAction::Install { head, text } => {
                self.installs += 1;
                let known: String = (2..=head.index).map(|index| line(&self.committed[&index])).collect();
                assert_eq!(known, text, "a snapshot must equal the committed entries up to {}", head.index);
                let member = self.members.get_mut(&id).unwrap();
                assert!(member.applied < head.index, "a snapshot must not be older than the ledger");
                member.applied = head.index;
                member.text = text;
            }
            RaftAction::Read { read_id, index } => {
                let member = self.members.get_mut(&id).unwrap();
                assert!(member.applied >= index, "a read must wait until its index is applied");
                assert!(index >= self.read_ids[&read_id], "read {read_id} at {index} misses earlier committed entries");
                member.reads.push((read_id, Some(index)));
            }
            RaftAction::ReadLost { read_id } => self.members.get_mut(&id).unwrap().reads.push((read_id, None)),
            RaftAction::Role(status) => {
                if status.role == GroupRole::Leader {
                    let leader = *self.leaders.entry(status.term).or_insert(id);
                    assert_eq!(leader, id, "one leader in term {}", status.term);
                }
                self.members.get_mut(&id).unwrap().roles.push(status);
            }
        }
    }

    /// Checks that everything a message claims is durable.
    fn check_durable(&self, id: u64, peer_message: &RaftMessage) {
        let stored = &self.members[&id].stored;
        let Envelope { term, to, .. } = *peer_message.envelope();
        match peer_message {
            RaftMessage::Vote(ElectVote { pre: false, granted: true, .. }) => {
                let is_durable = stored.term > term || (stored.term == term && stored.vote == Some(to));
                assert!(is_durable, "member {id} votes for {to} in term {term} before that is written");
            }
            RaftMessage::Elect(Elect { kind: ElectKind::Vote { pre: false, .. }, .. }) => {
                let is_durable = stored.term > term || (stored.term == term && stored.vote == Some(RaftId(id)));
                assert!(is_durable, "member {id} stands in term {term} before its vote for itself is written");
            }
            RaftMessage::Agree(_) => {
                assert!(stored.term >= term, "member {id} leads in term {term} before that is written")
            }
            RaftMessage::Answer(AgreeAnswer {
                kind: AgreeAnswerKind::Append { success: true, match_index, .. },
                ..
            }) => {
                let last = last_stored(stored);
                // An acknowledgement may be sent late, after a newer term has overwritten the entries that it refers
                // to.
                let replaced = stored.entries.last().is_some_and(|entry| entry.term > term);
                assert!(
                    replaced || last >= *match_index,
                    "member {id} acknowledges {match_index} before it is written: {stored:?}"
                );
            }
            _ => {}
        }
    }

    /// Completes all pending writes of a member.
    pub(super) fn flush(&mut self, id: u64) {
        let count = self.members[&id].pending.len();
        self.flush_some(id, count);
    }

    pub(super) fn flush_some(&mut self, id: u64, count: usize) {
        let member = self.members.get_mut(&id).unwrap();
        let mut through = None;
        for (seq, write, _) in member.pending.drain(..count) {
            store(&mut member.stored, &write);
            through = Some(seq);
        }
        if let Some(through) = through
            && member.engine.is_some()
        {
            self.with(id, |engine, now| engine.written(through, now));
        }
    }

    /// Delivers the messages that the test selects, in the order in which they were sent. Returns whether there were
    /// any.
    pub(super) fn deliver(&mut self, wanted: impl Fn(&RaftMessage) -> bool) -> bool {
        let (some, rest) = std::mem::take(&mut self.in_flight).into_iter().partition::<Vec<_>, _>(|(_, it)| wanted(it));
        self.in_flight = rest;
        let any = !some.is_empty();
        for (_, peer_message) in some {
            self.deliver_one(peer_message);
        }
        any
    }

    pub(super) fn deliver_one(&mut self, peer_message: RaftMessage) {
        let from = peer_message.envelope().from.0;
        let to = peer_message.envelope().to.0;
        if self.blocked.contains(&(from, to)) || !self.is_running(to) {
            return;
        }
        let shown = format!("{peer_message:?}");
        if let Err(refused) = self.with(to, |engine, now| engine.step(peer_message, now)) {
            // Correct members send invalid messages only to members that do not know them yet, or not any more.
            let RaftRefusal::Invalid(why) = &refused else { panic!("{refused}") };
            assert!(why.contains("not a member") || why.contains("not a voter"), "{why}: {shown}");
        }
    }

    /// Runs for this long in steps of 5 ms: disks first, then messages, then clocks.
    pub(super) fn run(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(5) {
            self.now = self.now + Duration::from_millis(5);
            self.turn();
        }
    }

    fn turn(&mut self) {
        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in ids {
            if !self.is_running(id) || self.members[&id].asleep_until > self.now {
                continue;
            }
            if !self.stalled.contains(&id) {
                let ready = self.members[&id].pending.iter().take_while(|(.., at)| *at <= self.now).count();
                self.flush_some(id, ready);
            }
            if !self.manual_delivery {
                let now = self.now;
                let mine = |(at, peer_message): &(Time, RaftMessage)| *at <= now && peer_message.envelope().to.0 == id;
                let (some, rest) = std::mem::take(&mut self.in_flight).into_iter().partition::<Vec<_>, _>(mine);
                self.in_flight = rest;
                let mut some = some;
                some.sort_by_key(|(at, _)| *at);
                for (_, peer_message) in some {
                    self.deliver_one(peer_message);
                }
            }
            if self.engine(id).deadline().is_some_and(|deadline| deadline <= self.now) {
                self.with(id, |engine, now| engine.tick(now));
            }
        }
        // Drop the messages addressed to members that are not running.
        let live = |id: u64| self.members.get(&id).is_some_and(|member| member.engine.is_some());
        let kept = |(_, peer_message): &(Time, RaftMessage)| self.manual_delivery || live(peer_message.envelope().to.0);
        let in_flight = std::mem::take(&mut self.in_flight);
        self.in_flight = in_flight.into_iter().filter(kept).collect();
    }

    /// The leader of the highest term.
    pub(super) fn leader(&self) -> Option<u64> {
        let leads = |id: &u64| self.is_running(*id) && self.engine(*id).status().role == GroupRole::Leader;
        self.members.keys().copied().filter(leads).max_by_key(|id| self.engine(*id).status().term)
    }

    /// Runs until a leader has applied an entry of its own term.
    pub(super) fn elect(&mut self) -> u64 {
        for _ in 0..THREE_TIMEOUTS / 5 {
            self.run(5);
            if let Some(leader) = self.leader()
                && self.committed.get(&self.members[&leader].applied).map(|entry| entry.term)
                    == Some(self.engine(leader).status().term)
            {
                return leader;
            }
        }
        panic!("no leader after three election timeouts");
    }

    pub(super) fn propose(&mut self, id: u64, value: &str) -> (u64, u64) {
        let proposed = self.with(id, |engine, now| engine.propose(set("x", value), now)).unwrap();
        // Flush the deferred messages, as the end of an event loop iteration would.
        self.with(id, |engine, _| engine.flush_outbox());
        proposed
    }

    pub(super) fn compact(&mut self, id: u64) {
        let index = self.members[&id].applied;
        let text = self.members[&id].text.clone();
        self.with(id, |engine, now| engine.compact(index, text, now));
    }

    pub(super) fn change(
        &mut self,
        id: u64,
        voters: &[u64],
        learners: &[u64],
        remove: &[u64],
    ) -> Result<(), RaftRefusal> {
        let change = VoterChange { add_voters: ids(voters), add_learners: ids(learners), remove: ids(remove) };
        self.with(id, |engine, now| engine.change(change, now)).map(|_| ())
    }

    pub(super) fn isolate(&mut self, id: u64) {
        for other in self.members.keys().filter(|other| **other != id) {
            self.blocked.extend([(id, *other), (*other, id)]);
        }
    }

    pub(super) fn heal(&mut self) {
        self.blocked.clear();
        self.stalled.clear();
        self.faults = RaftFaults { net_delay: 2, disk_delay: 2, ..RaftFaults::default() };
    }
}

/// The line that an entry adds to the bench's ledger.
pub(super) fn line(entry: &LedgerEntry) -> String {
    match &entry.what {
        LedgerItem::Command(command) => match command.as_ref() {
            Command::Set { value, .. } => format!("{} {value}\n", entry.index),
            other => panic!("{other:?}"),
        },
        LedgerItem::Change(change) => format!("{} {change:?}\n", entry.index),
        LedgerItem::Empty => String::new(),
    }
}
