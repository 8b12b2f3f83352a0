//! Tests of the rules in the Raft paper (Ongaro and Ousterhout, 2014) and in Ongaro's thesis, named after the rules
//! they check.

use std::time::Duration;

use mutirao_wire::{
    Agree, AgreeAnswer, AgreeAnswerKind, AgreeKind, Command, Elect, ElectKind, ElectVote, LedgerItem, VoterChange,
};

use super::super::*;
use super::bench::*;

fn envelope(from: u64, to: u64, term: u64) -> Envelope {
    Envelope { group_id: group(), from: RaftId(from), to: RaftId(to), term }
}

fn entry(index: u64, term: u64) -> LedgerEntry {
    LedgerEntry { index, term, what: LedgerItem::Command(Box::new(set("x", &format!("{index}.{term}")))) }
}

fn vote_of(from: u64, to: u64, term: u64, log: (u64, u64), pre: bool) -> RaftMessage {
    let kind = ElectKind::Vote {
        pre,
        last_log_index: log.0,
        last_log_term: log.1,
        commit_index: 0,
        commit_term: 0,
        transfer: false,
    };
    RaftMessage::Elect(Elect { envelope: envelope(from, to, term), kind })
}

fn append(from: u64, to: u64, term: u64, prev: (u64, u64), entries: Vec<LedgerEntry>, commit: u64) -> RaftMessage {
    let kind = AgreeKind::Append { prev_log_index: prev.0, prev_log_term: prev.1, entries, leader_commit: commit };
    RaftMessage::Agree(Agree { envelope: envelope(from, to, term), kind })
}

/// The messages from one member to the other since the last call.
fn take_messages(bench: &mut RaftBench, from: u64, to: u64) -> Vec<RaftMessage> {
    let mine =
        |peer_message: &RaftMessage| peer_message.envelope().from.0 == from && peer_message.envelope().to.0 == to;
    let (some, rest) = std::mem::take(&mut bench.in_flight).into_iter().partition::<Vec<_>, _>(|(_, it)| mine(it));
    bench.in_flight = rest;
    some.into_iter().map(|(_, peer_message)| peer_message).collect()
}

fn granted(peer_messages: &[RaftMessage]) -> Option<bool> {
    peer_messages.iter().find_map(|peer_message| match peer_message {
        RaftMessage::Vote(ElectVote { granted, .. }) => Some(*granted),
        _ => None,
    })
}

/// Creates a bench that runs only member 1 of a group of three. The test acts as the other two members, and delivers
/// messages and completes disk writes by hand.
fn one_of_three(stored: StoredGroup) -> RaftBench {
    let mut bench = RaftBench::new(&[], 1);
    bench.manual_delivery = true;
    bench.stalled.insert(1);
    bench.add(1, stored);
    bench
}

#[test]
fn a_vote_is_not_sent_before_it_is_written() {
    let mut bench = one_of_three(member_of(&[1, 2, 3], 1));
    bench.deliver_one(vote_of(2, 1, 2, (1, 1), false));
    assert_eq!(granted(&take_messages(&mut bench, 1, 2)), None);
    assert_eq!(bench.members[&1].pending.len(), 1);
    bench.flush(1);
    assert_eq!(granted(&take_messages(&mut bench, 1, 2)), Some(true));
    bench.deliver_one(vote_of(3, 1, 2, (1, 1), false));
    bench.flush(1);
    assert_eq!(granted(&take_messages(&mut bench, 1, 3)), Some(false), "one vote in a term");
}

#[test]
fn a_crash_after_a_written_vote_remembers_it_and_after_an_unwritten_one_votes_again() {
    for kept in [0, 1] {
        let mut bench = one_of_three(member_of(&[1, 2, 3], 1));
        bench.deliver_one(vote_of(2, 1, 2, (1, 1), false));
        bench.crash(1, kept);
        bench.start(1);
        bench.deliver_one(vote_of(3, 1, 2, (1, 1), false));
        bench.flush(1);
        assert_eq!(granted(&take_messages(&mut bench, 1, 3)), Some(kept == 0));
    }
}

#[test]
fn section_5_4_1_only_an_up_to_date_log_gets_a_vote() {
    for (log, expected) in [((3, 2), true), ((2, 3), true), ((2, 2), false), ((9, 1), false), ((4, 2), true)] {
        let mut stored = member_of(&[1, 2, 3], 1);
        stored.entries = vec![entry(2, 2), entry(3, 2)];
        stored.term = 2;
        for pre in [true, false] {
            let mut bench = one_of_three(stored.clone());
            bench.deliver_one(vote_of(2, 1, 5, log, pre));
            bench.flush(1);
            assert_eq!(granted(&take_messages(&mut bench, 1, 2)), Some(expected), "{log:?}, pre-vote {pre}");
        }
    }
}

#[test]
fn commit_is_bounded_by_the_last_new_entry() {
    let mut stored = member_of(&[1, 2, 3], 1);
    // Entries of an old leader that the new leader has not replaced yet.
    stored.entries = vec![entry(2, 2), entry(3, 2), entry(4, 2)];
    stored.term = 2;
    let mut bench = one_of_three(stored);
    bench.deliver_one(append(2, 1, 3, (2, 2), vec![], 4));
    bench.flush(1);
    assert_eq!(bench.engine(1).view().committed, 2, "later entries may belong to another leader");
    bench.deliver_one(append(2, 1, 3, (2, 2), vec![entry(3, 3)], 9));
    bench.flush(1);
    let view = bench.engine(1).view();
    assert_eq!((view.committed, view.last, view.applied), (3, 3, 3), "contradicting entries are removed");
}

/// Figure 8 of the paper: an entry of an older term is not committed merely because a majority has stored it.
#[test]
fn figure_8_an_older_terms_entry_commits_only_with_an_entry_of_the_current_term() {
    let mut stored = member_of(&[1, 2, 3], 1);
    stored.entries = vec![entry(2, 2)];
    stored.term = 3;
    let mut bench = one_of_three(stored);
    bench.stalled.clear();
    // The member wins term 4 with the vote of member 2. Member 3 is silent.
    for _ in 0..200 {
        bench.run(5);
        let peer_messages = take_messages(&mut bench, 1, 2);
        for peer_message in peer_messages {
            if let RaftMessage::Elect(Elect { kind: ElectKind::Vote { pre, .. }, envelope: asked }) = peer_message {
                let envelope = envelope(2, 1, asked.term);
                let vote = ElectVote { envelope, pre, granted: true, commit_index: 0, commit_term: 0 };
                bench.deliver_one(RaftMessage::Vote(vote));
            }
        }
        if bench.leader().is_some() {
            break;
        }
    }
    let term = bench.engine(1).status().term;
    assert_eq!((bench.leader(), term), (Some(1), 4));
    bench.flush(1);
    let answer = |match_index| {
        let kind = AgreeAnswerKind::Append { success: true, match_index, hint: None, commit_index: 1 };
        RaftMessage::Answer(AgreeAnswer { envelope: envelope(2, 1, 4), kind })
    };
    bench.deliver_one(answer(2));
    assert_eq!(bench.engine(1).view().committed, 1, "entry 2 of term 2 is stored by a majority but not committed");
    bench.deliver_one(answer(3));
    assert_eq!(bench.engine(1).view().committed, 3, "it is committed with the empty entry of term 4");
}

#[test]
fn a_leaders_own_entry_counts_only_once_it_is_written() {
    let mut bench = RaftBench::new(&[1, 2, 3], 5);
    let leader = bench.elect();
    bench.run(100);
    bench.stalled.insert(leader);
    let (index, _) = bench.propose(leader, "a");
    let other = *bench.members.keys().find(|id| **id != leader).unwrap();
    bench.isolate(other);
    bench.run(100);
    assert!(bench.engine(leader).view().committed < index, "one stored copy is not a majority of three");
    bench.stalled.clear();
    bench.run(50);
    assert!(bench.engine(leader).view().committed >= index);
}

/// The leader must apply the same rounded durations as the others, which read them from text.
#[test]
fn a_leader_applies_the_same_rounded_values_as_its_followers() {
    let mut bench = RaftBench::new(&[1, 2, 3], 5);
    let leader = bench.elect();
    let ttl = Duration::from_micros(19_945_844);
    let acquire = Command::Acquire { name: "x".to_owned(), holder: "a".to_owned(), ttl, ahead: 0 };
    bench.with(leader, |engine, now| engine.propose(acquire, now)).unwrap();
    let entry = bench.engine(leader).entries_tail(1).remove(0);
    assert!(matches!(&entry.what, LedgerItem::Command(command) if command.as_str() == "ACQUIRE"), "{entry:?}");
    let mut text = String::new();
    entry.to_json(&mut text);
    assert_eq!(LedgerEntry::from_json(&text), Ok(entry));
}

/// If a member claims entries that the leader has not written yet, they must not count towards a later majority.
#[test]
fn a_match_index_beyond_the_leaders_log_is_ignored() {
    let mut bench = RaftBench::new(&[1, 2, 3], 5);
    let leader = bench.elect();
    bench.run(200);
    bench.isolate(leader);
    let before = bench.engine(leader).view();
    let term = bench.engine(leader).status().term;
    let liar = if leader == 1 { 2 } else { 1 };
    let kind = AgreeAnswerKind::Append {
        success: true,
        match_index: before.last + 2,
        hint: None,
        commit_index: before.committed,
    };
    let lie = RaftMessage::Answer(AgreeAnswer { envelope: envelope(liar, leader, term), kind });
    let taken = bench.with(leader, |engine, now| engine.step(lie, now));
    bench.propose(leader, "a");
    bench.propose(leader, "b");
    bench.flush(leader);
    assert_eq!(bench.engine(leader).view().committed, before.committed, "nobody else has them");
    assert!(matches!(taken, Err(RaftRefusal::Invalid(_))), "{taken:?}");
}

#[test]
fn a_lone_voter_sends_nothing_until_its_term_is_durable() {
    let mut bench = RaftBench::new(&[1], 3);
    bench.elect();
    bench.change(1, &[], &[2], &[]).unwrap();
    bench.add(2, joiner(2));
    bench.run(500);
    bench.compact(1);
    bench.flush(1);
    bench.crash(1, 9);
    bench.stalled.insert(1);
    bench.in_flight.clear();
    bench.start(1);
    // While it runs, the bench also checks that no message claims anything that is not yet on disk.
    bench.run(200);
    let peer_messages = take_messages(&mut bench, 1, 2);
    assert!(peer_messages.is_empty(), "{peer_messages:?}");
    assert_eq!(bench.leader(), Some(1));
    bench.stalled.clear();
    bench.run(100);
    assert_eq!(bench.members[&2].applied, bench.members[&1].applied);
}

#[test]
fn one_change_of_voters_at_a_time() {
    let mut bench = RaftBench::new(&[1, 2, 3], 7);
    let leader = bench.elect();
    bench.run(100);
    for other in [1, 2, 3].into_iter().filter(|id| *id != leader) {
        bench.stalled.insert(other);
    }
    bench.change(leader, &[], &[4], &[]).unwrap();
    let refused = bench.change(leader, &[], &[5], &[]);
    assert!(matches!(refused, Err(RaftRefusal::TryLater(_))), "{refused:?}");
    bench.stalled.clear();
    bench.run(100);
    bench.change(leader, &[], &[5], &[]).unwrap();
    bench.run(100);
    assert_eq!(bench.engine(leader).view().members.learners, ids(&[4, 5]));
}

#[test]
fn proposals_of_one_turn_are_sent_promptly_in_one_message_per_member() {
    let mut bench = RaftBench::new(&[1, 2, 3], 40);
    let leader = bench.elect();
    bench.run(100);
    bench.manual_delivery = true;
    bench.in_flight.clear();
    let proposed: Vec<(u64, u64)> = (0..10)
        .map(|n: u64| bench.with(leader, |engine, now| engine.propose(set("x", &n.to_string()), now)).unwrap())
        .collect();
    assert_eq!(bench.in_flight, [], "proposals are not sent before the end of the turn");
    assert!(bench.engine(leader).deadline().is_some_and(|due| due <= bench.now), "which is due at once");
    bench.with(leader, |engine, now| engine.tick(now));
    for other in [1, 2, 3].into_iter().filter(|id| *id != leader) {
        let peer_messages = take_messages(&mut bench, leader, other);
        let [RaftMessage::Agree(Agree { kind: AgreeKind::Append { entries, prev_log_index, .. }, .. })] =
            &peer_messages[..]
        else {
            panic!("{peer_messages:?}")
        };
        assert_eq!(entries.iter().map(|it| (it.index, it.term)).collect::<Vec<_>>(), proposed);
        assert_eq!(prev_log_index + 1, proposed[0].0);
        for peer_message in peer_messages {
            bench.in_flight.push((bench.now, peer_message));
        }
    }
    // Any other call also flushes the deferred messages.
    bench.with(leader, |engine, now| engine.propose(set("x", "last"), now)).unwrap();
    let before = bench.in_flight.len();
    bench.flush(leader);
    assert_eq!(bench.in_flight.len(), before + 2, "a write that is done");
    bench.manual_delivery = false;
    bench.run(50);
    assert_eq!(bench.members[&leader].applied, proposed[9].0 + 1);
}

#[test]
fn a_change_waits_until_the_leader_has_agreed_on_an_entry_of_its_term() {
    let mut bench = RaftBench::new(&[1, 2, 3], 8);
    let first = bench.elect();
    bench.run(100);
    bench.crash(first, 9);
    while bench.leader().is_none() {
        bench.run(5);
    }
    let leader = bench.leader().unwrap();
    assert!(matches!(bench.change(leader, &[], &[4], &[]), Err(RaftRefusal::TryLater(_))));
    bench.run(200);
    bench.change(leader, &[], &[4], &[]).unwrap();
}

#[test]
fn changing_two_voters_uses_joint_consensus_and_leaves_it_automatically() {
    let mut bench = RaftBench::new(&[1, 2, 3], 9);
    let leader = bench.elect();
    bench.change(leader, &[], &[4], &[]).unwrap();
    bench.add(4, joiner(4));
    bench.run(500);
    let gone = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
    bench.change(leader, &[4], &[], &[gone]).unwrap();
    bench.run(300);
    let members = bench.engine(leader).view().members;
    assert!(members.voters_outgoing.is_empty() && !members.voters.contains(&RaftId(gone)));
    assert!(members.voters.contains(&RaftId(4)));
    let changes = bench.committed.values().filter(|entry| matches!(entry.what, LedgerItem::Change(_))).count();
    assert_eq!(changes, 3, "the learner, the joint change, its end");
}

#[test]
fn changes_that_contradict_the_members_are_refused() {
    let mut bench = RaftBench::new(&[1, 2, 3], 10);
    let leader = bench.elect();
    bench.run(100);
    let before = bench.engine(leader).view();
    let cases: [(&[u64], &[u64], &[u64]); 7] = [
        (&[], &[], &[]),
        (&[1], &[], &[]),
        (&[], &[], &[9]),
        (&[4], &[4], &[]),
        (&[0], &[], &[]),
        (&[], &[], &[leader]),
        (&[4, 5, 6], &[], &[]),
    ];
    for (voters, learners, remove) in cases {
        bench.change(leader, voters, learners, remove).unwrap_err();
    }
    assert_eq!(bench.engine(leader).view(), before);
    let follower = bench.members.keys().copied().find(|id| *id != leader).unwrap();
    assert_eq!(bench.change(follower, &[], &[4], &[]), Err(RaftRefusal::NotLeader));
    let refused = bench.with(follower, |engine, now| engine.propose(set("x", "y"), now));
    assert_eq!(refused, Err(RaftRefusal::NotLeader));
    assert_eq!(bench.with(follower, |engine, now| engine.read(1, now)), Err(RaftRefusal::NotLeader));
    assert_eq!(bench.with(follower, |engine, now| engine.transfer(RaftId(leader), now)), Err(RaftRefusal::NotLeader));
}

/// Section 9.6 of the thesis: a member that comes back does not depose a working leader.
#[test]
fn pre_vote_a_member_that_was_cut_off_comes_back_quietly() {
    let mut bench = RaftBench::new(&[1, 2, 3], 11);
    let leader = bench.elect();
    let term = bench.engine(leader).status().term;
    let other = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
    bench.isolate(other);
    bench.run(5000);
    assert_eq!(bench.engine(other).status().term, term, "a pre-vote does not change the term");
    bench.heal();
    bench.run(1000);
    assert_eq!((bench.leader(), bench.engine(leader).status().term), (Some(leader), term));
}

#[test]
fn a_suspended_member_comes_back_quietly_and_a_suspended_leader_follows() {
    let mut bench = RaftBench::new(&[1, 2, 3], 12);
    let leader = bench.elect();
    let term = bench.engine(leader).status().term;
    let other = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
    let sleep = |bench: &mut RaftBench, id: u64| {
        let until = bench.now + Duration::from_secs(5);
        bench.members.get_mut(&id).unwrap().asleep_until = until;
        bench.run(6000);
    };
    sleep(&mut bench, other);
    assert_eq!((bench.leader(), bench.engine(leader).status().term), (Some(leader), term));
    let candidates = bench.members[&other].roles.iter().filter(|role| role.role == GroupRole::Candidate).count();
    let before = bench.members[&other].roles.iter().filter(|role| role.term < term).count();
    assert!(candidates <= before, "it did not even ask: {:?}", bench.members[&other].roles);
    sleep(&mut bench, leader);
    assert_ne!(bench.leader(), Some(leader));
    assert_eq!(bench.engine(leader).status().role, GroupRole::Follower);
}

#[test]
fn check_quorum_an_isolated_leader_steps_down() {
    let mut bench = RaftBench::new(&[1, 2, 3], 13);
    let leader = bench.elect();
    bench.isolate(leader);
    bench.run(700);
    assert_ne!(bench.engine(leader).status().role, GroupRole::Leader);
    assert!(bench.leader().is_some_and(|other| other != leader), "and the others have one");
}

#[test]
fn section_3_10_leadership_is_handed_over_within_a_few_round_trips() {
    let mut bench = RaftBench::new(&[1, 2, 3], 14);
    let leader = bench.elect();
    bench.run(200);
    let to = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
    bench.with(leader, |engine, now| engine.transfer(RaftId(to), now)).unwrap();
    assert!(matches!(
        bench.with(leader, |engine, now| engine.propose(set("x", "y"), now)),
        Err(RaftRefusal::TryLater(_)) | Err(RaftRefusal::NotLeader)
    ));
    bench.run(60);
    assert_eq!(bench.leader(), Some(to));
    let silent = [1, 2, 3].into_iter().find(|id| *id != leader && *id != to).unwrap();
    bench.isolate(silent);
    bench.run(800);
    assert!(bench.with(to, |engine, now| engine.transfer(RaftId(silent), now)).is_err());
}

#[test]
fn section_6_4_a_read_needs_a_round_of_heartbeats() {
    let mut bench = RaftBench::new(&[1, 2, 3], 15);
    let leader = bench.elect();
    bench.run(100);
    let (index, _) = bench.propose(leader, "a");
    bench.run(50);
    bench.read_ids.extend([(1, index), (2, index)]);
    bench.with(leader, |engine, now| engine.read(1, now)).unwrap();
    assert_eq!(bench.members[&leader].reads, []);
    bench.with(leader, |engine, now| engine.read(2, now)).unwrap();
    bench.run(60);
    assert_eq!(bench.members[&leader].reads, [(1, Some(index)), (2, Some(index))]);
}

#[test]
fn section_6_4_a_deposed_leader_answers_no_read() {
    let mut bench = RaftBench::new(&[1, 2, 3], 16);
    let old = bench.elect();
    bench.run(100);
    // The leader is suspended while another one is elected and commits an entry.
    let until = bench.now + Duration::from_secs(3);
    bench.members.get_mut(&old).unwrap().asleep_until = until;
    bench.run(2000);
    let new = bench.leader().filter(|id| *id != old);
    let new = new.unwrap_or_else(|| {
        bench
            .members
            .keys()
            .copied()
            .find(|id| *id != old && bench.engine(*id).status().role == GroupRole::Leader)
            .unwrap()
    });
    let (index, _) = bench.propose(new, "b");
    bench.run(100);
    assert!(bench.members[&new].applied >= index);
    bench.read_ids.insert(7, index);
    bench.with(old, |engine, now| engine.read(7, now)).unwrap();
    assert_eq!(bench.members[&old].reads, [], "it still believes that it leads, and does not answer");
    bench.run(2000);
    assert_eq!(bench.members[&old].reads, [(7, None)]);
}

#[test]
fn a_lone_voter_reads_at_once_and_needs_nobody() {
    let stored =
        initial_state(GroupId::new("fedcba9876543210").unwrap(), joiner(1).membership.unwrap(), (1, 1), String::new());
    let mut bench = RaftBench::new(&[], 17);
    bench.add(1, stored);
    assert_eq!(bench.leader(), Some(1), "there is nothing to wait for");
    bench.read_ids.insert(1, 2);
    bench.with(1, |engine, now| engine.read(1, now)).unwrap();
    assert_eq!(bench.members[&1].reads, [], "its first entry is not agreed on yet");
    bench.flush(1);
    assert_eq!(bench.members[&1].reads, [(1, Some(2))]);
    bench.read_ids.insert(2, 2);
    bench.with(1, |engine, now| engine.read(2, now)).unwrap();
    assert_eq!(bench.members[&1].reads.len(), 2);
    bench.run(2000);
    assert_eq!(bench.engine(1).deadline(), None, "a single founder needs no ticks");
    assert!(bench.engine(1).last_seq >= GroupWriteSeq(1));
}

#[test]
fn event_loop_lag_extends_the_election_timeout() {
    let silence = |late: u64| {
        let mut bench = one_of_three(member_of(&[1, 2, 3], 1));
        let start = bench.now;
        loop {
            bench.run(5);
            bench.flush(1);
            if late > 0 {
                bench.with(1, |engine, _| engine.record_delay(Duration::from_millis(late)));
            }
            if !take_messages(&mut bench, 1, 2).is_empty() {
                return bench.now.since(start);
            }
        }
    };
    assert!((Duration::from_millis(250)..=Duration::from_millis(560)).contains(&silence(0)));
    assert!(silence(4) > Duration::from_secs(1), "of each 5 ms, 4 were not heard in");
}

#[test]
fn election_timeouts_are_spread_and_drawn_from_the_seed() {
    let stands = |seed: u64| {
        let mut engine = RaftEngine::new(
            &member_of(&[1, 2, 3], 1),
            RaftTiming::default(),
            seed,
            GroupWriteSeq(1),
            mutirao_wire::time::Time::ZERO,
        )
        .unwrap();
        let mut stood = Vec::new();
        for ms in 0..4000 {
            let now = mutirao_wire::time::Time::from_micros(ms * 1000);
            engine.tick(now);
            while let Some(effect) = engine.poll_action() {
                if let RaftAction::Send { to: RaftId(2), peer_message: RaftMessage::Elect(_) } = effect {
                    stood.push(ms);
                }
            }
        }
        stood
    };
    assert_eq!(stands(1), stands(1), "the crate's own random numbers are not used");
    let first: std::collections::BTreeSet<u64> = (0..60).map(|seed| stands(seed)[0]).collect();
    assert!(first.len() > 15, "{first:?}");
    assert!(first.iter().all(|ms| (250..=510).contains(ms)), "{first:?}");
    let times = stands(1);
    let gaps: std::collections::BTreeSet<u64> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(gaps.len() > 3, "drawn anew each time: {gaps:?}");
}

#[test]
fn a_removed_leader_steps_down() {
    // The old leader had proposed to remove 2, and 2 became leader with that entry in its log.
    let change = VoterChange { remove: ids(&[2]), ..VoterChange::default() };
    let mut bench = RaftBench::new(&[], 19);
    for id in [1, 2, 3] {
        let mut stored = member_of(&[1, 2, 3], id);
        if id != 1 {
            stored.entries = vec![LedgerEntry { index: 2, term: 2, what: LedgerItem::Change(change.clone()) }];
        }
        stored.term = 2;
        bench.add(id, stored);
    }
    bench.manual_delivery = true;
    while !bench.leaders.values().any(|id| *id == 2) {
        bench.run(5);
        // Member 3 may vote but not stand for election.
        bench.in_flight.retain(
            |(_, peer_message)| !matches!(peer_message, RaftMessage::Elect(elect) if elect.envelope.from.0 == 3),
        );
        bench.deliver(|_| true);
    }
    bench.manual_delivery = false;
    bench.run(2000);
    let leader = bench.leader().unwrap();
    assert_ne!(leader, 2);
    assert_eq!(bench.engine(leader).view().members.voters, ids(&[1, 3]));
    assert_eq!(bench.engine(2).status().role, GroupRole::Learner);
}

#[test]
fn a_learner_votes_for_a_candidate_that_knows_of_its_promotion() {
    let mut bench = RaftBench::new(&[], 20);
    let mut learner = member_of(&[1], 2);
    learner.snapshot.as_mut().unwrap().0.members.learners = ids(&[2]);
    bench.add(1, member_of(&[1, 2], 1));
    bench.add(2, learner);
    assert_eq!(bench.elect(), 1);
    bench.run(200);
    bench.crash(1, 9);
    bench.start(1);
    assert_eq!(bench.elect(), 1, "it has just heard a leader, and votes once that is long ago");
}

#[test]
fn a_member_with_an_unwritten_log_does_not_stand_for_election() {
    let mut bench = one_of_three(member_of(&[1, 2], 1));
    let change = VoterChange { remove: ids(&[2]), ..VoterChange::default() };
    let removal = LedgerEntry { index: 2, term: 2, what: LedgerItem::Change(change) };
    bench.deliver_one(append(2, 1, 2, (1, 1), vec![removal], 2));
    bench.flush(1);
    assert_eq!(bench.engine(1).view().members.voters, ids(&[1]));
    bench.deliver_one(append(2, 1, 2, (2, 2), vec![entry(3, 2)], 2));
    bench.run(1000);
    assert_eq!(
        bench.engine(1).status().role,
        GroupRole::Follower,
        "a single voter would lead at once with entries that it may lose"
    );
    bench.flush(1);
    bench.run(1000);
    assert_eq!(bench.leader(), Some(1));
}

#[test]
fn an_unrequested_vote_is_ignored() {
    let mut bench = one_of_three(member_of(&[1, 2, 3], 1));
    bench.run(600);
    let vote = |pre, term| {
        let envelope = envelope(2, 1, term);
        RaftMessage::Vote(ElectVote { envelope, pre, granted: true, commit_index: 0, commit_term: 0 })
    };
    bench.deliver_one(vote(true, 2));
    assert_eq!(bench.engine(1).status().term, 2);
    bench.deliver_one(vote(false, 2));
    assert_eq!(bench.leader(), None, "its own vote is not stored yet, so it must not request votes");
    bench.flush(1);
    bench.deliver_one(vote(false, 2));
    assert_eq!(bench.leader(), Some(1));
}
