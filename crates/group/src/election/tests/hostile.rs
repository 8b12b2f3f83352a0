//! Damaged or forged messages must neither cause a panic nor raise the term without limit.

use std::collections::BTreeSet;

use mutirao_wire::time::Time;
use mutirao_wire::{
    Agree, AgreeAnswer, AgreeAnswerKind, AgreeKind, Elect, ElectKind, ElectVote, GroupId, LedgerItem, VoterChange,
};
use proptest::prelude::*;

use super::super::check::{MAX_INDEX, MAX_TERM_STEP, invalid_sets};
use super::super::convert::conf_state_of;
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
    let lawful = (1..9_u64, prop::collection::vec((0..2_u64, item()), 0..5)).prop_map(|(first, items)| {
        let mut term = 1;
        let entry = |(nth, (step, what))| {
            term += step;
            LedgerEntry { index: first + nth as u64, term, what }
        };
        items.into_iter().enumerate().map(entry).collect()
    });
    prop_oneof![1 => wild, 4 => lawful]
}

fn peer_message() -> impl Strategy<Value = PeerMessage> {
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
        2 => elect.prop_map(Kind::Elect),
        2 => vote.prop_map(Kind::Vote),
        4 => agree.prop_map(Kind::Agree),
        4 => answer.prop_map(Kind::Answer),
    ];
    (envelope, kind).prop_map(|(envelope, kind)| match kind {
        Kind::Elect(kind) => PeerMessage::Elect(Elect { envelope, kind }),
        Kind::Vote((pre, granted, commit_index, commit_term)) => {
            PeerMessage::Vote(ElectVote { envelope, pre, granted, commit_index, commit_term })
        }
        Kind::Agree(kind) => PeerMessage::Agree(Agree { envelope, kind }),
        Kind::Answer(kind) => PeerMessage::Answer(AgreeAnswer { envelope, kind }),
    })
}

#[derive(Clone, Debug)]
enum Kind {
    Elect(ElectKind),
    Vote((bool, bool, u64, u64)),
    Agree(AgreeKind),
    Answer(AgreeAnswerKind),
}

#[derive(Clone, Debug)]
enum Step {
    PeerMessage(Box<PeerMessage>),
    /// A message with the receiver's term, so that all checks apply.
    Near(Box<PeerMessage>),
    /// Answers the receiver's request for votes with yes.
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

fn step() -> impl Strategy<Value = Step> {
    let change = (members(), members(), members()).prop_map(|(add_voters, add_learners, remove)| VoterChange {
        add_voters,
        add_learners,
        remove,
    });
    prop_oneof![
        8 => peer_message().prop_map(|peer_message| Step::PeerMessage(Box::new(peer_message))),
        12 => peer_message().prop_map(|peer_message| Step::Near(Box::new(peer_message))),
        6 => Just(Step::Elected),
        4 => (1..700_u64).prop_map(Step::Wait),
        8 => Just(Step::Flush),
        3 => Just(Step::Propose),
        2 => change.prop_map(Step::Change),
        2 => Just(Step::Read),
        1 => Just(Step::Compact),
        1 => (0..6_u64).prop_map(Step::Transfer),
        1 => (0..6_u64).prop_map(Step::Unreachable),
        1 => Just(Step::Restart),
    ]
}

/// An engine that gets only forged messages. It cannot commit anything, but must go on, and must be able to restart
/// from its stored state.
struct Victim {
    engine: Engine,
    stored: StoredGroup,
    pending: Vec<(LogTicket, GroupWrite)>,
    asked: Vec<PeerMessage>,
    now: Time,
}

impl Victim {
    fn drain(&mut self) {
        while let Some(effect) = self.engine.poll_action() {
            match effect {
                Action::Write { ticket, write } => self.pending.push((ticket, write)),
                Action::Send { peer_message: peer_message @ PeerMessage::Elect(_), .. } => {
                    self.asked.push(peer_message)
                }
                _ => {}
            }
        }
        self.engine.check_invariants();
    }

    fn take(&mut self, mut peer_message: PeerMessage, near: bool) {
        let before = self.engine.standing().term;
        if near {
            let envelope = match &mut peer_message {
                PeerMessage::Elect(it) => &mut it.envelope,
                PeerMessage::Vote(it) => &mut it.envelope,
                PeerMessage::Agree(it) => &mut it.envelope,
                PeerMessage::Answer(it) => &mut it.envelope,
            };
            envelope.term = before.max(1);
        }
        let _ = self.engine.step(peer_message, self.now);
        self.drain();
        let after = self.engine.standing().term;
        assert!(after >= before && after - before <= MAX_TERM_STEP + 1, "{before} to {after}");
    }

    fn step(&mut self, step: Step) {
        let now = self.now;
        match step {
            Step::PeerMessage(peer_message) => self.take(*peer_message, false),
            Step::Near(peer_message) => self.take(*peer_message, true),
            Step::Elected => {
                for peer_message in std::mem::take(&mut self.asked) {
                    let PeerMessage::Elect(Elect { envelope, kind: ElectKind::Vote { pre, .. } }) = peer_message else {
                        continue;
                    };
                    let envelope = Envelope { from: envelope.to, to: envelope.from, ..envelope };
                    let vote = ElectVote { envelope, pre, granted: true, commit_index: 0, commit_term: 0 };
                    self.take(PeerMessage::Vote(vote), false);
                }
            }
            Step::Wait(ms) => {
                for _ in 0..ms.div_ceil(50) {
                    self.now = self.now + std::time::Duration::from_millis(50);
                    self.engine.tick(self.now);
                    self.drain();
                }
            }
            Step::Flush => {
                for (ticket, write) in std::mem::take(&mut self.pending) {
                    store(&mut self.stored, &write);
                    self.engine.written(ticket, now);
                }
            }
            Step::Propose => drop(self.engine.propose(set("x", "y"), now)),
            Step::Change(change) => drop(self.engine.change(change, now)),
            Step::Read => drop(self.engine.read(1, now)),
            Step::Compact => {
                let applied = self.engine.view().applied;
                self.engine.compact(applied, "text".to_owned(), now);
            }
            Step::Transfer(to) => drop(self.engine.transfer(RaftId(to), now)),
            Step::Unreachable(id) => self.engine.unreachable(RaftId(id)),
            Step::Restart => {
                self.pending.clear();
                self.asked.clear();
                self.engine = Engine::new(&self.stored, Pace::default(), 3, LogTicket(1), now).expect("what it stored");
            }
        }
        self.drain();
    }
}

#[test]
fn a_snapshot_with_a_huge_index_is_installed_at_once() {
    let mut engine = Engine::new(&joiner(1), Pace::default(), 7, LogTicket(1), Time::ZERO).unwrap();
    let envelope = Envelope { group_id: group(), from: RaftId(2), to: RaftId(1), term: 1 };
    let members = VoterSets { voters: vec![RaftId(2)], ..VoterSets::default() };
    let kind =
        AgreeKind::Snapshot { last_index: MAX_INDEX, last_term: 1, members, offset: 0, data: "x".into(), done: true };
    engine.step(PeerMessage::Agree(Agree { envelope, kind }), Time::ZERO).unwrap();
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
        let engine = Engine::new(&stored, Pace::default(), 7, LogTicket(1), Time::ZERO).unwrap();
        let mut victim = Victim { engine, stored, pending: Vec::new(), asked: Vec::new(), now: Time::ZERO };
        victim.drain();
        for step in steps {
            victim.step(step);
        }
    }

    #[test]
    fn sets_that_are_lawful_are_taken_by_the_crate(sets in sets()) {
        if invalid_sets(&sets).is_none() {
            let mut stored = member_of(&[1], 1);
            stored.snapshot.as_mut().unwrap().0.members = sets.clone();
            let engine = Engine::new(&stored, Pace::default(), 7, LogTicket(1), Time::ZERO).unwrap();
            prop_assert_eq!(engine.view().members, sets.clone());
            prop_assert_eq!(super::super::convert::sets_of(&conf_state_of(&sets)), sets);
        }
    }
}
