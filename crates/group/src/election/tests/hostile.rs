//! Damaged or forged messages must neither cause a panic nor raise the term without limit.

use std::collections::BTreeSet;

use mutirao_wire::time::Time;
use mutirao_wire::{
    Agree, AgreeAnswer, AgreeAnswerKind, AgreeKind, Elect, ElectKind, ElectVote, GroupId, LedgerItem, VoterChange,
};
use proptest::prelude::*;

use super::super::convert::to_conf_state;
use super::super::validate::{MAX_INDEX, MAX_TERM_STEP, invalid_sets};
use super::super::*;
use super::bench::*;

/// Numbers close to valid ones, and some far from them.
fn number() -> impl Strategy<Value = u64> {
    let extreme = prop::sample::select(vec![MAX_INDEX - 1, MAX_INDEX, u64::MAX - 1, u64::MAX]);
    prop_oneof![12 => 0..9_u64, 2 => 9..700_u64, 3 => extreme, 1 => any::<u64>()]
}

fn term() -> impl Strategy<Value = u64> {
    prop_oneof![12 => 1..7_u64, 1 => Just(0), 1 => Just(MAX_TERM_STEP), 1 => Just(u64::MAX), 1 => any::<u64>()]
}

fn members() -> impl Strategy<Value = Vec<RaftId>> {
    prop::collection::btree_set(prop_oneof![9 => 1..7_u64, 1 => Just(0)], 0..4)
        .prop_map(|ids: BTreeSet<u64>| ids.into_iter().map(RaftId).collect())
}

fn sets() -> impl Strategy<Value = VoterSets> {
    let joint = prop_oneof![2 => Just(vec![]), 1 => members()];
    (members(), members(), joint.clone(), joint, any::<bool>()).prop_map(
        |(voters, learners, voters_outgoing, learners_next, auto_leave)| VoterSets {
            voters,
            learners,
            voters_outgoing,
            learners_next,
            auto_leave,
        },
    )
}

fn item() -> impl Strategy<Value = LedgerItem> {
    let change = (members(), members(), members()).prop_map(|(add_voters, add_learners, remove)| VoterChange {
        add_voters,
        add_learners,
        remove,
    });
    prop_oneof![
        1 => Just(LedgerItem::Empty),
        2 => Just(LedgerItem::Command(Box::new(set("x", "y")))),
        2 => change.prop_map(LedgerItem::Change),
    ]
}

fn entries() -> impl Strategy<Value = Vec<LedgerEntry>> {
    let wild = prop::collection::vec(
        (number(), term(), item()).prop_map(|(index, term, what)| LedgerEntry { index, term, what }),
        0..4,
    );
    let valid = (1..9_u64, prop::collection::vec((0..2_u64, item()), 0..5)).prop_map(|(first, items)| {
        let mut term = 1;
        let entry = |(nth, (step, what))| {
            term += step;
            LedgerEntry { index: first + nth as u64, term, what }
        };
        items.into_iter().enumerate().map(entry).collect()
    });
    prop_oneof![1 => wild, 4 => valid]
}

fn peer_message() -> impl Strategy<Value = RaftMessage> {
    let group_id = prop_oneof![30 => Just(group()), 1 => Just(GroupId::new("ffffffffffff").unwrap())];
    let envelope =
        (group_id, prop_oneof![9 => 2..5_u64, 1 => number()], prop_oneof![20 => Just(1), 1 => number()], term())
            .prop_map(|(group_id, from, to, term)| Envelope { group_id, from: RaftId(from), to: RaftId(to), term });
    let context = || prop::option::of("[0-9a-z]{0,70}");
    let elect = (any::<bool>(), number(), term(), number(), number(), any::<bool>()).prop_map(
        |(pre, last_log_index, last_log_term, commit_index, commit_term, transfer)| ElectKind::Vote {
            pre,
            last_log_index,
            last_log_term,
            commit_index,
            commit_term,
            transfer,
        },
    );
    let elect = prop_oneof![6 => elect, 1 => Just(ElectKind::Now)];
    let vote = (any::<bool>(), any::<bool>(), number(), number());
    let agree = prop_oneof![
        6 => (entries(), any::<bool>(), number(), term(), number()).prop_map(|(entries, fits, index, term, leader_commit)| {
            let before = entries.first().map(|entry| (entry.index.saturating_sub(1), entry.term));
            let (prev_log_index, prev_log_term) = before.filter(|_| fits).unwrap_or((index, term));
            AgreeKind::Append { prev_log_index, prev_log_term, entries, leader_commit }
        }),
        2 => (number(), context()).prop_map(|(leader_commit, context)| AgreeKind::Heartbeat { leader_commit, context }),
        2 => (number(), term(), sets(), prop_oneof![3 => Just(0), 1 => number()], "[a-z]{0,5}", any::<bool>()).prop_map(
            |(last_index, last_term, members, offset, data, done)| AgreeKind::Snapshot {
                last_index,
                last_term,
                members,
                offset,
                data,
                done
            }
        ),
    ];
    let answer = prop_oneof![
        4 => (any::<bool>(), number(), prop::option::of((number(), number())), number()).prop_map(
            |(success, match_index, hint, commit_index)| AgreeAnswerKind::Append {
                success,
                match_index,
                hint,
                commit_index
            }
        ),
        1 => (context(), number())
            .prop_map(|(context, commit_index)| AgreeAnswerKind::Heartbeat { context, commit_index }),
        1 => (number(), number()).prop_map(|(last_index, next)| AgreeAnswerKind::Piece { last_index, next }),
    ];
    let kind = prop_oneof![
        2 => elect.prop_map(ForgedKind::Elect),
        2 => vote.prop_map(ForgedKind::Vote),
        4 => agree.prop_map(ForgedKind::Agree),
        4 => answer.prop_map(ForgedKind::Answer),
    ];
    (envelope, kind).prop_map(|(envelope, kind)| match kind {
        ForgedKind::Elect(kind) => RaftMessage::Elect(Elect { envelope, kind }),
        ForgedKind::Vote((pre, granted, commit_index, commit_term)) => {
            RaftMessage::Vote(ElectVote { envelope, pre, granted, commit_index, commit_term })
        }
        ForgedKind::Agree(kind) => RaftMessage::Agree(Agree { envelope, kind }),
        ForgedKind::Answer(kind) => RaftMessage::Answer(AgreeAnswer { envelope, kind }),
    })
}

#[derive(Clone, Debug)]
enum ForgedKind {
    Elect(ElectKind),
    Vote((bool, bool, u64, u64)),
    Agree(AgreeKind),
    Answer(AgreeAnswerKind),
}

#[derive(Clone, Debug)]
enum HostileStep {
    PeerMessage(Box<RaftMessage>),
    /// A message with the receiver's term, so that all checks apply.
    InCurrentTerm(Box<RaftMessage>),
    /// Grants the engine's pending vote requests.
    Elected,
    Wait(u64),
    Flush,
    Propose,
    Change(VoterChange),
    Read,
    Compact,
    Transfer(u64),
    Unreachable(u64),
    Restart,
}

fn step() -> impl Strategy<Value = HostileStep> {
    let change = (members(), members(), members()).prop_map(|(add_voters, add_learners, remove)| VoterChange {
        add_voters,
        add_learners,
        remove,
    });
    prop_oneof![
        8 => peer_message().prop_map(|peer_message| HostileStep::PeerMessage(Box::new(peer_message))),
        12 => peer_message().prop_map(|peer_message| HostileStep::InCurrentTerm(Box::new(peer_message))),
        6 => Just(HostileStep::Elected),
        4 => (1..700_u64).prop_map(HostileStep::Wait),
        8 => Just(HostileStep::Flush),
        3 => Just(HostileStep::Propose),
        2 => change.prop_map(HostileStep::Change),
        2 => Just(HostileStep::Read),
        1 => Just(HostileStep::Compact),
        1 => (0..6_u64).prop_map(HostileStep::Transfer),
        1 => (0..6_u64).prop_map(HostileStep::Unreachable),
        1 => Just(HostileStep::Restart),
    ]
}

/// An engine that gets only forged messages. It cannot commit anything, but must not panic, and must be able to restart
/// from its stored state.
struct TargetEngine {
    engine: RaftEngine,
    stored: StoredGroup,
    pending: Vec<(GroupWriteSeq, GroupWrite)>,
    vote_requests: Vec<RaftMessage>,
    now: Time,
}

impl TargetEngine {
    fn drain(&mut self) {
        while let Some(effect) = self.engine.poll_action() {
            match effect {
                RaftAction::Write { seq, write } => self.pending.push((seq, write)),
                RaftAction::Send { peer_message: peer_message @ RaftMessage::Elect(_), .. } => {
                    self.vote_requests.push(peer_message)
                }
                _ => {}
            }
        }
        self.engine.check_invariants();
    }

    fn deliver(&mut self, mut peer_message: RaftMessage, in_current_term: bool) {
        let before = self.engine.status().term;
        if in_current_term {
            let envelope = match &mut peer_message {
                RaftMessage::Elect(it) => &mut it.envelope,
                RaftMessage::Vote(it) => &mut it.envelope,
                RaftMessage::Agree(it) => &mut it.envelope,
                RaftMessage::Answer(it) => &mut it.envelope,
            };
            envelope.term = before.max(1);
        }
        let _ = self.engine.step(peer_message, self.now);
        self.drain();
        let after = self.engine.status().term;
        assert!(after >= before && after - before <= MAX_TERM_STEP + 1, "{before} to {after}");
    }

    fn step(&mut self, step: HostileStep) {
        let now = self.now;
        match step {
            HostileStep::PeerMessage(peer_message) => self.deliver(*peer_message, false),
            HostileStep::InCurrentTerm(peer_message) => self.deliver(*peer_message, true),
            HostileStep::Elected => {
                for peer_message in std::mem::take(&mut self.vote_requests) {
                    let RaftMessage::Elect(Elect { envelope, kind: ElectKind::Vote { pre, .. } }) = peer_message else {
                        continue;
                    };
                    let envelope = Envelope { from: envelope.to, to: envelope.from, ..envelope };
                    let vote = ElectVote { envelope, pre, granted: true, commit_index: 0, commit_term: 0 };
                    self.deliver(RaftMessage::Vote(vote), false);
                }
            }
            HostileStep::Wait(ms) => {
                for _ in 0..ms.div_ceil(50) {
                    self.now = self.now + std::time::Duration::from_millis(50);
                    self.engine.tick(self.now);
                    self.drain();
                }
            }
            HostileStep::Flush => {
                for (seq, write) in std::mem::take(&mut self.pending) {
                    store(&mut self.stored, &write);
                    self.engine.written(seq, now);
                }
            }
            HostileStep::Propose => drop(self.engine.propose(set("x", "y"), now)),
            HostileStep::Change(change) => drop(self.engine.change(change, now)),
            HostileStep::Read => drop(self.engine.read(1, now)),
            HostileStep::Compact => {
                let applied = self.engine.view().applied;
                self.engine.compact(applied, "text".to_owned(), now);
            }
            HostileStep::Transfer(to) => drop(self.engine.transfer(RaftId(to), now)),
            HostileStep::Unreachable(id) => self.engine.report_unreachable(RaftId(id)),
            HostileStep::Restart => {
                self.pending.clear();
                self.vote_requests.clear();
                self.engine = RaftEngine::new(&self.stored, RaftTiming::default(), 3, GroupWriteSeq(1), now)
                    .expect("what it stored");
            }
        }
        self.drain();
    }
}

#[test]
fn a_snapshot_with_a_huge_index_is_installed_at_once() {
    let mut engine = RaftEngine::new(&joiner(1), RaftTiming::default(), 7, GroupWriteSeq(1), Time::ZERO).unwrap();
    let envelope = Envelope { group_id: group(), from: RaftId(2), to: RaftId(1), term: 1 };
    let members = VoterSets { voters: vec![RaftId(2)], ..VoterSets::default() };
    let kind =
        AgreeKind::Snapshot { last_index: MAX_INDEX, last_term: 1, members, offset: 0, data: "x".into(), done: true };
    engine.step(RaftMessage::Agree(Agree { envelope, kind }), Time::ZERO).unwrap();
    assert_eq!(engine.view().applied, MAX_INDEX);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow: .ci/run models"]
    fn no_message_brings_an_engine_down(
        begin in 0..3_u64,
        steps in prop::collection::vec(step(), 1..60),
    ) {
        let stored = match begin {
            0 => joiner(1),
            1 => member_of(&[1], 1),
            _ => member_of(&[1, 2, 3], 1),
        };
        let engine = RaftEngine::new(&stored, RaftTiming::default(), 7, GroupWriteSeq(1), Time::ZERO).unwrap();
        let mut target = TargetEngine { engine, stored, pending: Vec::new(), vote_requests: Vec::new(), now: Time::ZERO };
        target.drain();
        for step in steps {
            target.step(step);
        }
    }

    #[test]
    fn raft_accepts_all_valid_voter_sets(sets in sets()) {
        if invalid_sets(&sets).is_none() {
            let mut stored = member_of(&[1], 1);
            stored.snapshot.as_mut().unwrap().0.members = sets.clone();
            let engine = RaftEngine::new(&stored, RaftTiming::default(), 7, GroupWriteSeq(1), Time::ZERO).unwrap();
            prop_assert_eq!(engine.view().members, sets.clone());
            prop_assert_eq!(super::super::convert::to_voter_sets(&to_conf_state(&sets)), sets);
        }
    }
}
