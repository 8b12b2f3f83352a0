//! Tests of edge cases in a group member's lifecycle.

use mutirao_state_machine::links::Reply;
use mutirao_state_machine::masters::{MasterView, RegistryView};
use mutirao_state_machine::{GroupWrite, Membership, Output, StateMachine, StoredGroup};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Command, Epoch, ErrorCode, GroupPresence, Json, LeaseAction, LeaseRequest, LedgerEntry, LedgerItem, LentWorker,
    LoanAction, LoanId, LoanRecord, MembersAction, NewMember, RequestSeq, ServerId, SettingsQuery,
};

use super::*;
use crate::election;
use crate::ledger::Ledger;

const OTHER: LinkId = LinkId(1);

fn at(ms: u64) -> Time {
    Time::from_micros(ms * 1000)
}

fn id(text: &str) -> GroupId {
    GroupId::new(text).unwrap()
}

fn master(nth: u64) -> ServerId {
    ServerId::new(format!("server-{nth}")).unwrap()
}

fn group(stored: StoredGroup) -> ConsensusGroup {
    let own = LocalNode {
        server_id: master(2),
        name: "m2".to_owned(),
        address: "10.0.0.2:9101".parse().unwrap(),
        group: "default".to_owned(),
    };
    let times = (Duration::from_secs(6), Duration::from_secs(600));
    ConsensusGroup::new(AgreementConfig::default(), own, times, stored, Entropy::new([7; 32]), 1, at(0)).unwrap()
}

/// The stored state of the member with this Raft id, in a group whose ledger contains only its founder.
fn stored(raft_id: u64) -> StoredGroup {
    let member = NewMember {
        server_id: master(1),
        state_id: id("00000001"),
        name: "m1".to_owned(),
        address: "10.0.0.1:9101".parse().unwrap(),
    };
    let command = Command::Found { group_id: id("aaaaaaaa"), group: "default".to_owned(), member };
    let mut ledger = Ledger::default();
    ledger.apply(&LedgerEntry { index: 1, term: 1, what: LedgerItem::Command(Box::new(command)) });
    let membership = Membership { group_id: id("aaaaaaaa"), raft_id: RaftId(raft_id), key: "0".repeat(64) };
    election::initial_state(id("00000002"), membership, (1, 1), ledger.text())
}

/// A registry view with one other master, which belongs to the group `group_id`.
fn view(group_id: &str, sees: u64) -> RegistryView {
    let presence =
        GroupPresence { group_id: Some(id(group_id)), sees, leader: Some(master(3)), ..GroupPresence::default() };
    let peer = MasterView {
        server_id: master(3),
        name: "m3".to_owned(),
        address: "10.0.0.3:9101".parse().unwrap(),
        link: Some(OTHER),
        alive: true,
        has_left: false,
        group: "default".to_owned(),
        presence,
        load: (0, 0),
        implementation: mutirao_state_machine::masters::Implementation::Native,
    };
    RegistryView { masters: vec![peer], unanswered: 0, ..RegistryView::default() }
}

fn poll(group: &mut ConsensusGroup, view: RegistryView, ms: u64) {
    group.poll_peers(view, "10.0.0.2:9101".parse().unwrap(), at(ms));
}

fn drain(group: &mut ConsensusGroup) -> Vec<GroupEffect> {
    std::iter::from_fn(|| group.poll_effect()).collect()
}

#[test]
fn a_joiner_that_loses_all_peers_has_no_overdue_deadline() {
    let mut group = group(StoredGroup::fresh(id("00000002")));
    poll(&mut group, view("aaaaaaaa", 3), 0);
    assert!(
        drain(&mut group).iter().any(|effect| matches!(effect, GroupEffect::Output(Output::Send { link: OTHER, .. })))
    );
    poll(&mut group, RegistryView { unanswered: 1, ..RegistryView::default() }, 5000);
    assert!(group.deadline().is_some_and(|due| due > at(5000)), "{:?}", group.deadline());
}

#[test]
fn founding_a_group_takes_a_single_write() {
    let mut group = group(StoredGroup::fresh(id("00000002")));
    poll(&mut group, RegistryView::default(), 0);
    let writes: Vec<GroupWrite> = drain(&mut group)
        .into_iter()
        .filter_map(|effect| match effect {
            GroupEffect::Output(Output::WriteGroup { write, .. }) => Some(write),
            _ => None,
        })
        .collect();
    // Check only the first write. Later ones come from the engine, when it starts its own term.
    let Some(GroupWrite::Begin(begun)) = writes.first() else { panic!("{writes:?}") };
    assert_eq!((begun.commit, begun.last(), begun.term), (1, 1, 1));
    let again = self::group((**begun).clone());
    assert_eq!(
        again.view_as_member().map(|view| view.voters.voters),
        Some(vec![RaftId(1)]),
        "a crash after this write leaves a valid group"
    );
}

#[test]
fn a_founder_alone_yields_to_a_group_and_a_joiner_does_not() {
    let mut founder = group(stored(1));
    for ms in 0..3 {
        let effects = drain(&mut founder);
        write_all(&mut founder, &effects, at(ms));
    }
    poll(&mut founder, view("bbbbbbbb", 3), 100);
    assert!(founder.view_as_member().is_none());
    // An entry that is not applied yet may have admitted a member.
    let entry = LedgerEntry { index: 2, term: 1, what: LedgerItem::Empty };
    let mut restarted = group(StoredGroup { entries: vec![entry], ..stored(1) });
    poll(&mut restarted, view("bbbbbbbb", 3), 100);
    assert_eq!(restarted.view_as_member().map(|view| view.group_id), Some(id("aaaaaaaa")));
    // A joining member's ledger also looks unused, but it must stay in its group, because other members rely on it.
    let mut joiner = group(StoredGroup { snapshot: stored(1).snapshot, ..stored(2) });
    poll(&mut joiner, view("bbbbbbbb", 3), 100);
    assert_eq!(joiner.view_as_member().map(|view| view.group_id), Some(id("aaaaaaaa")));
}

/// Creates member 2, started without peers. Its log makes it a voter if `votes` is set, and ends with these uncommitted
/// commands.
fn second_of_two(votes: bool, commands: Vec<Command>) -> ConsensusGroup {
    let address = "10.0.0.2:9101".parse().unwrap();
    let member = NewMember { server_id: master(2), state_id: id("00000002"), name: "m2".to_owned(), address };
    let own = vec![RaftId(2)];
    let mut items = vec![
        LedgerItem::Command(Box::new(Command::Admit(member))),
        LedgerItem::Change(mutirao_wire::VoterChange { add_learners: own.clone(), ..Default::default() }),
    ];
    items
        .extend(votes.then(|| LedgerItem::Change(mutirao_wire::VoterChange { add_voters: own, ..Default::default() })));
    let commit = 1 + items.len() as u64;
    items.extend(commands.into_iter().map(|command| LedgerItem::Command(Box::new(command))));
    let entries = items.into_iter().zip(2..).map(|(what, index)| LedgerEntry { index, term: 1, what }).collect();
    let mut group = group(StoredGroup { snapshot: stored(1).snapshot, entries, commit, ..stored(2) });
    group.set_peer_count(0);
    group
}

#[test]
fn only_a_master_without_peers_abandons_a_pair_and_only_if_it_is_provably_unused() {
    let stays = |mut group: ConsensusGroup| {
        poll(&mut group, RegistryView::default(), 5000);
        let reply = Reply { link: LinkId(4), id: None, seq: None };
        group.on_request(reply.link, reply, Body::LeaseQuestion { local: false, after: None }, at(5000));
        group.view_as_member().is_some_and(|view| view.group_id == id("aaaaaaaa"))
    };
    assert!(!stays(second_of_two(true, vec![])));
    assert!(stays(second_of_two(false, vec![])), "the other one could commit alone");
    let set = Command::Set { name: "capacity".to_owned(), value: Json::new("7").unwrap() };
    assert!(stays(second_of_two(true, vec![set])), "the other one may know that this entry is committed");
    let mut with_peer = second_of_two(true, vec![]);
    with_peer.set_peer_count(1);
    assert!(stays(with_peer));
    let mut restored = second_of_two(true, vec![]);
    restored.mark_restored(at(0));
    assert!(stays(restored));
}

#[test]
fn separate_groups_are_reported_late_with_a_command_that_can_work() {
    let mut group = second_of_two(true, vec![]);
    let effects_after_poll = |group: &mut ConsensusGroup, view: &RegistryView, ms| {
        poll(group, view.clone(), ms);
        format!("{:?}", drain(group))
    };
    let led = view("bbbbbbbb", 2);
    let mut leaderless = led.clone();
    leaderless.masters[0].presence.leader = None;
    let target = &led.masters[0].address;
    assert!(!effects_after_poll(&mut group, &leaderless, 0).contains("separate"), "the other one may still yield");
    assert!(
        effects_after_poll(&mut group, &leaderless, 12_000)
            .contains("`mutirao member recover --confirm aaaaaaaa --to 10.0.0.2:9101`")
    );
    assert_eq!(group.join_other(target, at(12_000)).unwrap_err().0, ErrorCode::NoLeader);
    effects_after_poll(&mut group, &view("aaaaaaaa", 2), 13_000);
    assert!(group.join_other(target, at(13_000)).is_ok() && group.view_as_member().is_some());
    assert!(
        effects_after_poll(&mut group, &led, 14_000).contains("`mutirao member join 10.0.0.3:9101 --to 10.0.0.2:9101`")
    );
    assert!(group.join_other(target, at(14_000)).is_ok() && group.view_as_member().is_none());
}

#[test]
fn asking_who_leads_an_idle_pair_on_one_machine_does_not_make_its_majority_matter() {
    let mut group = second_of_two(true, vec![]);
    let mut local = view("aaaaaaaa", 2);
    local.masters[0].address = "127.0.0.1:9102".parse().unwrap();
    poll(&mut group, local, 5000);
    assert!(group.missing_voters(at(5000)).is_some() && !group.shows_leader());
    group.on_leader_queried();
    assert!(group.shows_leader() && !group.is_in_use());
}

fn lease(action: LeaseAction) -> Body {
    Body::Lease(Box::new(LeaseRequest { name: "x".to_owned(), action }))
}

/// Reports these and all earlier writes as durable.
fn write_all(group: &mut ConsensusGroup, effects: &[GroupEffect], now: Time) {
    let seqs = effects.iter().filter_map(|effect| match effect {
        GroupEffect::Output(Output::WriteGroup { seq, .. }) => Some(*seq),
        _ => None,
    });
    if let Some(last) = seqs.max() {
        group.written(last, now);
    }
}

#[test]
fn a_leader_with_unapplied_entries_reports_no_grant_as_ended() {
    let acquire =
        Command::Acquire { name: "x".to_owned(), holder: "a".to_owned(), ttl: Duration::from_secs(60), ahead: 0 };
    let entry = LedgerEntry { index: 2, term: 1, what: LedgerItem::Command(Box::new(acquire)) };
    let mut group = group(StoredGroup { entries: vec![entry], ..stored(1) });
    let mut now = at(0);
    let mut unwritten = Vec::new();
    while group.role() != GroupRole::Leader {
        write_all(&mut group, &unwritten, now);
        now = group.deadline().unwrap_or(now).max(now + Duration::from_millis(1));
        group.poll_peers(RegistryView::default(), "10.0.0.2:9101".parse().unwrap(), now);
        group.tick(now);
        unwritten = drain(&mut group);
    }
    assert_eq!(group.ledger().lease("x"), None, "its own term has not begun in the log, and the grant is in there");
    let reply = |seq| Reply { link: LinkId(4), id: None, seq: RequestSeq::new(seq) };
    group.on_request(
        reply(1).link,
        reply(1),
        lease(LeaseAction::Tick { holder: "a".to_owned(), fence: 2, tick: 1, back: false }),
        now,
    );
    group.on_request(reply(2).link, reply(2), lease(LeaseAction::Release { holder: "a".to_owned(), fence: 2 }), now);
    let emitted = drain(&mut group);
    assert!(!emitted.iter().any(|effect| matches!(effect, GroupEffect::Answer { .. })), "{emitted:?}");
    unwritten.extend(emitted);
    let mut answers = Vec::new();
    while answers.len() < 2 {
        assert!(!unwritten.is_empty(), "nothing is pending any more");
        write_all(&mut group, &unwritten, now);
        unwritten = drain(&mut group);
        answers.extend(unwritten.iter().filter_map(|effect| match effect {
            GroupEffect::Answer { body, .. } => Some(body.clone()),
            _ => None,
        }));
    }
    assert!(answers.iter().all(|body| matches!(body, Body::LeaseAnswer(_))), "{answers:?}");
}

#[test]
fn a_request_that_a_lost_leader_may_have_executed_is_not_reported_as_undone() {
    let mut group = group(stored(1));
    let reply = Reply { link: LinkId(4), id: None, seq: None };
    let acquire = LeaseAction::Acquire { holder: "a".to_owned(), ttl: Duration::from_secs(60), wait: Duration::ZERO };
    let pending_request = |body| pending::PendingRequest {
        reply: reply.clone(),
        body,
        until: at(5000),
        is_forwarded: false,
        may_have_executed: false,
        sender_gone: false,
    };
    for (body, code) in [
        (lease(acquire), ErrorCode::Lost),
        (lease(LeaseAction::Renew { holder: "a".to_owned(), fence: 2 }), ErrorCode::NoLeader),
        (Body::LeaseQuestion { local: false, after: None }, ErrorCode::NoLeader),
    ] {
        drain(&mut group);
        group.on_leader_link_lost(pending_request(body), at(0));
        group.answer_overdue(at(5000));
        let emitted = drain(&mut group);
        let is_report = |effect: &GroupEffect| matches!(effect, GroupEffect::Answer { body: Body::Error(error), .. } if error.code == code);
        assert!(emitted.iter().any(is_report), "{code:?}: {emitted:?}");
    }
}

#[test]
fn a_wait_that_times_out_on_a_free_lease_does_not_report_it_as_held() {
    let name = "x".to_owned();
    let holder = "a".to_owned();
    let ttl = Duration::from_secs(60);
    let commands = [
        Command::Acquire { name: name.clone(), holder: holder.clone(), ttl, ahead: 0 },
        Command::Tick { name: name.clone(), fence: 2, tick: 1, back: false },
        Command::Release { name, fence: 2 },
    ];
    let entry = |(index, command)| LedgerEntry { index, term: 1, what: LedgerItem::Command(Box::new(command)) };
    let entries = (2..).zip(commands).map(entry).collect();
    let mut group = group(StoredGroup { entries, commit: 4, ..stored(1) });
    assert_eq!(group.ledger().lease("x").map(|lease| (lease.holder, lease.tick)), Some((None, 1)));
    let body = lease(LeaseAction::Acquire { holder, ttl, wait: Duration::from_secs(1) });
    let reply = Reply { link: LinkId(4), id: None, seq: None };
    group.requests.await_lease(pending::PendingRequest {
        reply,
        body,
        until: at(1000),
        is_forwarded: false,
        may_have_executed: false,
        sender_gone: false,
    });
    drain(&mut group);
    group.answer_overdue(at(1000));
    let emitted = drain(&mut group);
    let busy = |effect: &GroupEffect| matches!(effect, GroupEffect::Answer { body: Body::Error(error), .. } if error.code == ErrorCode::Busy);
    assert!(emitted.iter().any(busy), "{emitted:?}");
}

#[test]
fn a_slow_disk_is_reported_to_waiting_clients() {
    let mut group = group(StoredGroup::fresh(id("00000002")));
    poll(&mut group, RegistryView::default(), 0);
    drain(&mut group);
    let ask = Body::Settings(Box::new(SettingsQuery {
        name: Some("capacity".to_owned()),
        value: Some(Json::new("200").unwrap()),
        ..SettingsQuery::default()
    }));
    group.on_request(OTHER, Reply { link: OTHER, id: None, seq: None }, ask, at(10));
    drain(&mut group);
    let due = group.deadline().unwrap();
    group.tick(due.max(at(9000)));
    let refused = drain(&mut group).into_iter().find_map(|effect| match effect {
        GroupEffect::Answer { body: Body::Error(error), .. } => Some(error),
        _ => None,
    });
    let refused = refused.expect("nothing was stored, so nothing is committed");
    assert!(refused.detail.contains("the disk is slow: a write has been pending for"), "{}", refused.detail);
}

#[test]
fn a_setting_without_a_name_is_answered_without_a_confirmation_loop() {
    let mut group = group(stored(1));
    let mut now = at(0);
    let mut effects = drain(&mut group);
    while group.role() != GroupRole::Leader || !effects.is_empty() {
        write_all(&mut group, &effects, now);
        now = now + Duration::from_millis(50);
        group.tick(now);
        effects = drain(&mut group);
    }
    let query = SettingsQuery { name: None, value: Json::new("1"), local: false };
    let reply = Reply { link: LinkId(4), id: None, seq: None };
    group.on_request(reply.link, reply, Body::Settings(Box::new(query)), now);
    assert!(drain(&mut group).iter().any(|effect| matches!(effect, GroupEffect::Answer { .. })));
}

/// The lease of a loan is rounded to milliseconds when it is sent. The leader must compare the rounded value, too, or
/// it would take a repeated loan for a different one.
#[test]
fn a_repeated_loan_matches_despite_a_fractional_millisecond_lease() {
    let mut group = group(stored(1));
    let mut now = at(0);
    let mut effects = drain(&mut group);
    while group.role() != GroupRole::Leader || !effects.is_empty() {
        write_all(&mut group, &effects, now);
        now = now + Duration::from_millis(50);
        group.tick(now);
        effects = drain(&mut group);
    }
    let loan = |counter, lease| LentWorker {
        loan_id: LoanId::new("loan-1").unwrap(),
        worker: master(7),
        owner: master(1),
        borrower: master(2),
        epoch: Epoch { generation: 0, counter },
        lease,
    };
    let fine = Duration::from_micros(19_945_844);
    let whole = Duration::from_millis(19_945);
    for (tag, lease) in [(1, fine), (2, whole), (3, fine)] {
        group.ask(tag, LoanAction::Record(LoanRecord::Lend(loan(tag, lease))), now);
        let mut emitted = Vec::new();
        let mut effects = drain(&mut group);
        while !effects.is_empty() {
            write_all(&mut group, &effects, now);
            emitted.extend(effects);
            effects = drain(&mut group);
        }
        let done = |effect: &GroupEffect| {
            matches!(effect, GroupEffect::Notice(GroupNotice::Answered { body: Body::LoanDone(_), .. }))
        };
        assert!(emitted.iter().any(done), "{emitted:?}");
        assert_eq!(group.loans_of(&master(1)), [loan(tag, whole)]);
        assert_eq!(Ledger::restored(&group.ledger().text()).as_ref(), Ok(group.ledger()));
    }
}

#[test]
fn the_only_voter_is_not_removed_and_a_refused_leave_is_cancelled() {
    let new = |nth: u64| NewMember {
        server_id: master(nth),
        state_id: id(&format!("0000000{nth}")),
        name: format!("m{nth}"),
        address: format!("10.0.0.{nth}:9101").parse().unwrap(),
    };
    let found = Command::Found { group_id: id("aaaaaaaa"), group: "default".to_owned(), member: new(2) };
    let mut ledger = Ledger::default();
    for (index, command) in [(1, found), (2, Command::Admit(new(1)))] {
        ledger.apply(&LedgerEntry { index, term: 1, what: LedgerItem::Command(Box::new(command)) });
    }
    let membership = Membership { group_id: id("aaaaaaaa"), raft_id: RaftId(1), key: "0".repeat(64) };
    let mut group = group(election::initial_state(id("00000002"), membership, (2, 1), ledger.text()));
    let mut now = at(0);
    let mut effects = drain(&mut group);
    while group.role() != GroupRole::Leader || !effects.is_empty() {
        write_all(&mut group, &effects, now);
        now = now + Duration::from_millis(50);
        group.tick(now);
        effects = drain(&mut group);
    }
    let reply = Reply { link: LinkId(4), id: None, seq: None };
    group.on_request(reply.link, reply, Body::Members(Box::new(MembersAction::Leave)), now);
    let refused = drain(&mut group).into_iter().find_map(|effect| match effect {
        GroupEffect::Answer { body: Body::Error(error), .. } => Some(error),
        _ => None,
    });
    let refused = refused.expect("nobody else votes");
    assert_eq!(refused.code, ErrorCode::WrongState, "{}", refused.detail);
    assert!(refused.detail.contains("the only voter"), "{}", refused.detail);
    assert!(!group.leaving);
}

/// A leader without other members, started from the stored state.
fn leader(stored: StoredGroup) -> (ConsensusGroup, Time) {
    let mut group = group(stored);
    let mut now = at(0);
    let mut effects = drain(&mut group);
    while group.role() != GroupRole::Leader || !effects.is_empty() {
        write_all(&mut group, &effects, now);
        now = now + Duration::from_millis(50);
        group.tick(now);
        effects = drain(&mut group);
    }
    (group, now)
}

/// Sends a lease request to a single-member leader, and returns the answer.
fn answer(group: &mut ConsensusGroup, action: LeaseAction, now: Time) -> Body {
    let reply = Reply { link: LinkId(4), id: None, seq: None };
    group.on_request(reply.link, reply, lease(action), now);
    let find_answer = |effects: &[GroupEffect]| {
        effects.iter().find_map(|effect| match effect {
            GroupEffect::Answer { body, .. } => Some(body.clone()),
            _ => None,
        })
    };
    let mut effects = drain(group);
    let mut answer = None;
    while !effects.is_empty() {
        answer = answer.or(find_answer(&effects));
        write_all(group, &effects, now);
        effects = drain(group);
    }
    // Some refusals are delayed.
    group.tick(now + Duration::from_secs(1));
    answer.or(find_answer(&drain(group))).expect("an answer")
}

fn granted(body: Body) -> mutirao_wire::Lease {
    match body {
        Body::LeaseAnswer(lease) => *lease,
        other => panic!("{other:?}"),
    }
}

#[test]
fn fencing_tokens_grow_across_refounding_and_backward_clock_jumps() {
    let acquire = |holder: &str| LeaseAction::Acquire {
        holder: holder.to_owned(),
        ttl: Duration::from_secs(60),
        wait: Duration::ZERO,
    };
    let release = |fence| LeaseAction::Release { holder: "a".to_owned(), fence };
    let unix = Duration::from_secs(1_800_000_000);
    let (mut first, now) = leader(stored(1));
    first.set_wall_clock(unix, now);
    let mut last = 0;
    for clock in [unix, Duration::ZERO, unix - Duration::from_secs(9999)] {
        first.set_wall_clock(clock, now);
        let lease = granted(answer(&mut first, acquire("a"), now));
        assert!(lease.fence > last && lease.fence >= 1_800_000_000_000_000, "{} after {last}", lease.fence);
        last = lease.fence;
        assert_eq!(granted(answer(&mut first, acquire("a"), now)).fence, last, "a repetition");
        assert!(matches!(answer(&mut first, release(lease.fence - 1), now), Body::Error(_)), "another fence");
        assert_eq!(granted(answer(&mut first, release(lease.fence), now)).holder, None);
    }
    let (mut second, now) = leader(stored(1));
    second.set_wall_clock(unix + Duration::from_secs(1), now);
    assert!(granted(answer(&mut second, acquire("a"), now)).fence > last);
}

#[test]
fn a_tick_of_a_wrong_clock_is_refused_and_one_that_was_claimed_before_is_forgotten() {
    let unix = 1_800_000_000;
    let year = unix + 31_536_000;
    let commands = [
        Command::Acquire { name: "x".to_owned(), holder: "a".to_owned(), ttl: Duration::from_secs(60), ahead: 0 },
        Command::Tick { name: "x".to_owned(), fence: 2, tick: year, back: false },
    ];
    let entry = |(index, command)| LedgerEntry { index, term: 1, what: LedgerItem::Command(Box::new(command)) };
    let entries = (2..).zip(commands).map(entry).collect();
    let (mut group, now) = leader(StoredGroup { entries, commit: 3, ..stored(1) });
    let tick = |tick| LeaseAction::Tick { holder: "a".to_owned(), fence: 2, tick, back: false };
    group.set_wall_clock(Duration::from_secs(unix), now);
    let Body::Error(refused) = answer(&mut group, tick(year + 60), now) else { panic!("it is a year ahead") };
    assert!(refused.detail.contains("8760 hours ahead"), "{}", refused.detail);
    let renewed = granted(answer(&mut group, LeaseAction::Renew { holder: "a".to_owned(), fence: 2 }, now));
    assert_eq!(renewed.tick, 0, "nobody waits for it");
    assert_eq!(granted(answer(&mut group, tick(unix), now)).tick, unix);
    let Body::Error(claimed) = answer(&mut group, tick(unix), now) else { panic!("it is claimed") };
    assert_eq!(claimed.code, ErrorCode::Claimed);
    // A tick (the id of a scheduled run) that is too large to be a Unix time is accepted as an arbitrary number.
    assert_eq!(granted(answer(&mut group, tick(unix * 1000), now)).tick, unix * 1000);
}

#[test]
fn users_can_reset_a_tick_of_the_next_hour() {
    let unix = 1_800_000_000;
    let commands = [
        Command::Acquire { name: "x".to_owned(), holder: "a".to_owned(), ttl: Duration::from_secs(60), ahead: 0 },
        Command::Tick { name: "x".to_owned(), fence: 2, tick: unix + 1800, back: false },
    ];
    let entry = |(index, command)| LedgerEntry { index, term: 1, what: LedgerItem::Command(Box::new(command)) };
    let entries = (2..).zip(commands).map(entry).collect();
    let (mut group, now) = leader(StoredGroup { entries, commit: 3, ..stored(1) });
    group.set_wall_clock(Duration::from_secs(unix), now);
    let tick = |back| LeaseAction::Tick { holder: "a".to_owned(), fence: 2, tick: unix, back };
    let Body::Error(refused) = answer(&mut group, tick(false), now) else { panic!("a later tick is claimed") };
    assert_eq!(refused.code, ErrorCode::Claimed);
    assert_eq!(granted(answer(&mut group, tick(true), now)).tick, unix);
}

#[test]
fn clients_cannot_exhaust_app_leases_or_lock_out_an_admin() {
    let (mut group, now) = leader(stored(1));
    let acquire = |holder: &str| LeaseAction::Acquire {
        holder: holder.to_owned(),
        ttl: Duration::from_secs(60),
        wait: Duration::from_secs(9),
    };
    let fence = granted(answer(&mut group, acquire("first"), now)).fence;
    let ledger = &mut group.active.as_mut().unwrap().ledger;
    ledger.hold_leases(quotas::MAX_CLIENT_LEASES - 1);
    assert!(group.exceeds_lease_quota("new") && !group.exceeds_lease_quota("x"));
    assert!(
        group.exceeds_user_share("0-new", |name| name != "x") && !group.exceeds_user_share("y", |name| name == "y")
    );
    let mut ask = |body: Body| {
        group.on_request(LinkId(4), Reply { link: LinkId(4), id: None, seq: None }, body, now);
        let is_busy = |body: &Body| matches!(body, Body::Error(error) if error.code == ErrorCode::Busy);
        !drain(&mut group).iter().any(|effect| matches!(effect, GroupEffect::Answer { body, .. } if is_busy(body)))
    };
    assert!(!ask(Body::Lease(Box::new(LeaseRequest { name: "new".to_owned(), action: acquire("h") }))));
    assert!((0..=pending::MAX_WAITING).any(|_| !ask(lease(acquire("second")))));
    assert!(ask(lease(LeaseAction::Renew { holder: "first".to_owned(), fence })));
    let setting = SettingsQuery { name: Some("capacity".to_owned()), value: Json::new("5"), local: false };
    assert!(ask(Body::Settings(Box::new(setting))));
}

#[test]
fn a_name_of_several_members_is_refused_with_their_ids() {
    let admit = |nth, name: &str, host| {
        let address = format!("10.0.0.{host}:9101").parse().unwrap();
        let state_id = id(&format!("0000000{nth}"));
        Command::Admit(NewMember { server_id: master(nth), state_id, name: name.to_owned(), address })
    };
    let commands = [admit(3, "twin", 3), admit(4, "twin", 4), admit(5, "restarted", 5), admit(6, "restarted", 5)];
    let entry = |(index, command)| LedgerEntry { index, term: 1, what: LedgerItem::Command(Box::new(command)) };
    let entries = (2..).zip(commands).map(entry).collect();
    let (mut group, now) = leader(StoredGroup { entries, commit: 5, ..stored(1) });
    let mut refusal = |action| {
        let reply = Reply { link: LinkId(4), id: None, seq: None };
        group.on_request(reply.link, reply, Body::Members(Box::new(action)), now);
        let error = drain(&mut group).into_iter().find_map(|effect| match effect {
            GroupEffect::Answer { body: Body::Error(error), .. } => Some(error),
            _ => None,
        });
        error.expect("a refusal")
    };
    let lead = |word: &str| MembersAction::Lead { server_id: ServerId::new(word).unwrap() };
    for action in [lead("twin"), MembersAction::Remove { server_id: ServerId::new("twin").unwrap(), force: true }] {
        let error = refusal(action);
        assert_eq!(error.code, ErrorCode::BadField);
        assert!(
            ["server-3 at 10.0.0.3", "server-4 at 10.0.0.4"].iter().all(|it| error.detail.contains(it)),
            "{error:?}"
        );
    }
    // These words each name one master, which has no vote yet.
    for word in ["server-4", "restarted"] {
        assert_eq!(refusal(lead(word)).code, ErrorCode::WrongState);
    }
}
