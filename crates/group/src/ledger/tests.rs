//! Invariants of the ledger, tested with random entries.

mod granting;
mod workers;

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::{
    Command, GroupId, Json, LEASE_TTL, LedgerEntry, LedgerItem, MAX_LEASES, MAX_MEMBERS, NewMember, RaftId, ServerId,
    SettingName, VoterChange,
};
use proptest::prelude::*;

use super::{ApplyResult, Ledger, LedgerRefusal, describe};

/// A group or state id.
pub(super) fn id(nth: u64) -> GroupId {
    GroupId::new(format!("{nth:08x}")).unwrap()
}

pub(super) fn member(server: u64, state: u64) -> NewMember {
    NewMember {
        server_id: ServerId::new(format!("server-{server}")).unwrap(),
        state_id: id(state),
        name: format!("lab-{server}"),
        address: format!("10.0.0.{server}:9101").parse().unwrap(),
    }
}

fn json(text: &str) -> Json {
    Json::new(text).unwrap()
}

fn acquire(name: &str, holder: &str, seconds: u64) -> Command {
    Command::Acquire { name: name.into(), holder: holder.into(), ttl: Duration::from_secs(seconds), ahead: 0 }
}

fn set(name: &str, value: &str) -> Command {
    Command::Set { name: name.into(), value: json(value) }
}

/// A ledger, with the index of the last entry created for it.
pub(crate) struct TestLedger {
    pub(crate) ledger: Ledger,
    index: u64,
}

impl TestLedger {
    pub(crate) fn founded() -> TestLedger {
        let mut log = TestLedger { ledger: Ledger::default(), index: 0 };
        let found = Command::Found { group_id: id(1), group: "default".into(), member: member(1, 1) };
        assert_eq!(log.apply(found), ApplyResult::Admitted(RaftId(1)));
        log
    }

    pub(super) fn entry(&mut self, command: Command) -> LedgerEntry {
        self.index += 1;
        LedgerEntry { index: self.index, term: 1, what: LedgerItem::Command(Box::new(command)) }
    }

    fn apply(&mut self, command: Command) -> ApplyResult {
        let entry = self.entry(command);
        self.ledger.apply(&entry)
    }

    /// Acquires a lease, and returns the grant's fence.
    fn grant(&mut self, name: &str, holder: &str, seconds: u64) -> u64 {
        match self.apply(acquire(name, holder, seconds)) {
            ApplyResult::Granted(lease) => lease.fence,
            other => panic!("{other:?}"),
        }
    }
}

/// Random numbers from which a command is derived. The derivation uses the ledger, so that Raft ids, fences and ticks
/// are often valid.
#[derive(Clone, Debug)]
struct CommandSeed {
    kind: u8,
    which: u64,
    other: u64,
    is_stale: bool,
}

fn draw() -> impl Strategy<Value = CommandSeed> {
    (0..30u8, 0..5u64, 0..5u64, prop::bool::weighted(0.2)).prop_map(|(kind, which, other, is_stale)| CommandSeed {
        kind,
        which,
        other,
        is_stale,
    })
}

fn entry_for(draw: &CommandSeed, ledger: &Ledger, index: u64) -> LedgerEntry {
    let CommandSeed { kind, which, other, is_stale } = *draw;
    let name = ["a", "b", "c", "d\n", "e"][which as usize].to_owned();
    let lease = ledger.lease(&name);
    let back = u64::from(is_stale);
    let fence = lease.as_ref().map_or(index, |lease| lease.fence) - back;
    let updated_index =
        ledger.leases.held().find(|(held, _)| **held == name).map_or(fence, |(_, held)| held.updated_index - back);
    let tick = lease.map_or(0, |lease| lease.tick) + 1 - back;
    let raft_id = RaftId(which + 1);
    let command = match kind {
        0..=4 => {
            let holder = ["x", "y", "z", "", "w"][other as usize].into();
            let ttl = Duration::from_secs(other + which);
            Command::Acquire { name, holder, ttl, ahead: which * 1000 }
        }
        5..=7 => Command::Release { name, fence },
        8..=10 => Command::Expire { name, fence: updated_index },
        11..=14 => Command::Tick { name, fence, tick, back: other == 0 },
        15..=16 => Command::Admit(member(which + 1, which * 2 + other % 2)),
        17 => Command::Remove { raft_id, reason: "silent".into() },
        23 => Command::Settle { raft_ids: vec![raft_id, RaftId(other + 1)] },
        18 => Command::Move { raft_id, name, address: "lab:1".parse().unwrap() },
        19..=20 => set(
            ["capacity", "release", "cpu-threshold", "hold", "colour"][which as usize],
            ["1", "null", "62.5", "\"x\"", "900"][other as usize],
        ),
        21 if other == 0 => Command::Recover { group_id: id(index), raft_id },
        21 => Command::Found { group_id: id(index), group: "g".into(), member: member(which, which) },
        25..=26 => {
            let lent = workers::loan(which, other + 1, which + 1, 0);
            let generation = ledger.adoption(&lent.worker).map_or(0, |it| it.generation);
            let next = generation + 1 - back;
            Command::Adopt { workers: vec![workers::adoption(which, other + 1, (other + which) % 5 + 1, next)] }
        }
        27..=28 => Command::Lend(workers::loan(which, other + 1, which + 1, u64::from(is_stale))),
        29 => workers::end(&workers::loan(which, other + 1, which + 1, 0)),
        22 => return LedgerEntry { index, term: 2, what: LedgerItem::Empty },
        _ => return LedgerEntry { index, term: 2, what: LedgerItem::Change(VoterChange::default()) },
    };
    LedgerEntry { index, term: 2, what: LedgerItem::Command(Box::new(command)) }
}

/// The results observed so far in a run, used to detect contradictions.
#[derive(Default)]
struct LedgerOracle {
    last_fence: u64,
    last_number: u64,
    /// The last tick of each lease.
    ticks: BTreeMap<String, u64>,
    /// The holder of each lease, according to the answers alone.
    held: BTreeMap<String, (String, u64)>,
}

impl LedgerOracle {
    fn observe(&mut self, entry: &LedgerEntry, applied: &ApplyResult, before: &Ledger) {
        let LedgerItem::Command(command) = &entry.what else { return assert_eq!(*applied, ApplyResult::Done) };
        match (&**command, applied) {
            (_, ApplyResult::Granted(lease)) => {
                let holder = lease.holder.clone().expect("a granted lease has a holder");
                match self.held.get(&lease.name) {
                    Some(known) => assert_eq!(*known, (holder, lease.fence), "granted to two"),
                    None => {
                        assert!(lease.fence > self.last_fence, "fences grow");
                        self.last_fence = lease.fence;
                        self.held.insert(lease.name.clone(), (holder, lease.fence));
                    }
                }
                assert_eq!(lease.tick, self.ticks.get(&lease.name).copied().unwrap_or(0), "ticks are remembered");
            }
            (_, ApplyResult::Freed { name, fence }) => {
                assert_eq!(self.held.remove(name).map(|(_, fence)| fence), Some(*fence));
            }
            (Command::Tick { name, fence, tick, back }, ApplyResult::Done) => {
                assert_eq!(
                    self.held.get(name).map(|(_, fence)| *fence),
                    Some(*fence),
                    "only the holder can claim a tick"
                );
                let last = self.ticks.insert(name.clone(), *tick).unwrap_or(0);
                assert!(*tick > last || (*back && *tick < last), "no tick is claimed twice");
            }
            (Command::Found { .. } | Command::Admit(_), ApplyResult::Admitted(id)) if before.member(*id).is_none() => {
                assert!(id.0 > self.last_number, "member numbers increase and are never reused");
                self.last_number = id.0;
            }
            _ => {}
        }
    }
}

proptest! {
    #[test]
    #[ignore = "slow: .ci/run models"]
    fn the_invariants_hold_over_random_entries(draws in proptest::collection::vec(draw(), 1..120)) {
        let mut log = TestLedger::founded();
        let mut seen = LedgerOracle { last_number: 1, ..LedgerOracle::default() };
        let mut replica = log.ledger.clone();
        let mut restored = log.ledger.clone();
        for (nth, draw) in draws.iter().enumerate() {
            let entry = entry_for(draw, &log.ledger, nth as u64 + 2);
            let before = log.ledger.clone();
            let checked = match &entry.what {
                LedgerItem::Command(command) => before.check(command).err(),
                _ => None,
            };
            let applied = log.ledger.apply(&entry);
            // `check` predicts every refusal, and a refused entry changes nothing but the index.
            match &applied {
                ApplyResult::Refused(refusal) => {
                    prop_assert_eq!(Some(refusal), checked.as_ref());
                    prop_assert_eq!(&log.ledger, &Ledger { index: entry.index, ..before.clone() });
                }
                _ => prop_assert_eq!(checked, None),
            }
            // Two ledgers with the same entries are equal, even if one was restored from a snapshot at any point.
            prop_assert_eq!(&replica.apply(&entry), &applied);
            prop_assert_eq!(&restored.apply(&entry), &applied);
            prop_assert_eq!(&replica, &log.ledger);
            prop_assert_eq!(&restored, &log.ledger);
            let text = log.ledger.text();
            restored = Ledger::restored(&text).map_err(TestCaseError::fail)?;
            prop_assert_eq!(&restored, &log.ledger);
            prop_assert_eq!(restored.text(), text);
            prop_assert_eq!(log.ledger.check_invariants(), Ok(()));
            seen.observe(&entry, &applied, &before);
            let by_answers: Vec<(&String, u64)> = seen.held.iter().map(|(name, (_, fence))| (name, *fence)).collect();
            let by_ledger: Vec<(String, u64)> = log.ledger.leases.held().map(|(name, held)| (name.clone(), held.fence)).collect();
            prop_assert!(by_answers.iter().map(|(name, fence)| ((*name).clone(), *fence)).eq(by_ledger));
            let detail = describe(&entry, &log.ledger);
            prop_assert!(!detail.is_empty() && !detail.contains('\n'));
            // An entry cannot be applied twice.
            let settled = log.ledger.clone();
            prop_assert!(matches!(log.ledger.apply(&entry), ApplyResult::Refused(_)));
            prop_assert_eq!(&settled, &log.ledger);
        }
    }

    #[test]
    fn a_mangled_snapshot_is_refused_or_valid(
        draws in proptest::collection::vec(draw(), 1..40), at: prop::sample::Index, with in "[0-9a-z\"{}\\[\\],:\\\\]{0,3}",
    ) {
        let mut log = TestLedger::founded();
        for (nth, draw) in draws.iter().enumerate() {
            let entry = entry_for(draw, &log.ledger, nth as u64 + 2);
            log.ledger.apply(&entry);
        }
        let mut text = log.ledger.text();
        let from = at.index(text.len());
        prop_assert!(Ledger::restored(&text[..from]).is_err(), "cut at {}", from);
        text.replace_range(from..=from, &with);
        if let Ok(mut ledger) = Ledger::restored(&text) {
            prop_assert_eq!(ledger.check_invariants(), Ok(()));
            for (nth, draw) in draws.iter().enumerate() {
                let entry = entry_for(draw, &ledger, 1_000_000 + nth as u64);
                ledger.apply(&entry);
            }
        }
    }
}

#[test]
fn a_group_is_founded_once_and_first() {
    let mut log = TestLedger { ledger: Ledger::default(), index: 0 };
    assert_eq!(
        log.apply(acquire("a", "x", 5)),
        ApplyResult::Refused(LedgerRefusal::Contradicts("the group has not been created yet".into()))
    );
    let found = |group| Command::Found { group_id: id(group), group: "default".into(), member: member(1, 1) };
    assert_eq!(log.apply(found(1)), ApplyResult::Admitted(RaftId(1)));
    assert!(matches!(log.apply(found(2)), ApplyResult::Refused(LedgerRefusal::Contradicts(_))));
    assert_eq!(
        (log.ledger.group_id(), log.ledger.group.as_ref().unwrap().1.as_str(), log.ledger.index()),
        (Some(&id(1)), "default", 3)
    );
}

#[test]
fn a_member_number_is_tied_to_its_data_directory() {
    let mut log = TestLedger::founded();
    assert_eq!(log.apply(Command::Admit(member(2, 20))), ApplyResult::Admitted(RaftId(2)));
    let moved = NewMember { name: "new".into(), address: "lab:7".parse().unwrap(), ..member(2, 20) };
    assert_eq!(
        log.apply(Command::Admit(moved.clone())),
        ApplyResult::Admitted(RaftId(2)),
        "the same state, the same number"
    );
    assert_eq!(log.ledger.member(RaftId(2)), Some(&moved));
    assert_eq!(log.apply(Command::Admit(member(2, 21))), ApplyResult::Admitted(RaftId(3)), "lost its state");
    assert_eq!(log.ledger.members().count(), 3, "the old one stays until it is removed");
    assert_eq!(log.ledger.member_by_server(&member(2, 0).server_id).unwrap().0, RaftId(3), "the latest");
    assert!(matches!(log.apply(Command::Admit(member(3, 21))), ApplyResult::Refused(LedgerRefusal::Contradicts(_))));
    let remove = |id| Command::Remove { raft_id: RaftId(id), reason: "silent".into() };
    assert_eq!(log.apply(remove(3)), ApplyResult::Removed(vec![RaftId(3)]));
    assert_eq!(log.apply(remove(3)), ApplyResult::Done, "gone already");
    let settle = |ids: &[u64]| Command::Settle { raft_ids: ids.iter().map(|id| RaftId(*id)).collect() };
    assert!(!log.ledger.is_former_member(RaftId(3)), "its vote may still be needed");
    assert!(matches!(log.apply(settle(&[3, 2])), ApplyResult::Refused(LedgerRefusal::Contradicts(_))), "2 is a member");
    assert_eq!(Ledger::restored(&log.ledger.text()), Ok(log.ledger.clone()));
    assert_eq!((log.apply(settle(&[3])), log.apply(settle(&[3]))), (ApplyResult::Settled, ApplyResult::Settled));
    let past: Vec<u64> = (0..9).filter(|id| log.ledger.is_former_member(RaftId(*id))).collect();
    assert_eq!(past, [3], "neither current members nor unused numbers");
    assert_eq!(log.apply(Command::Admit(member(2, 21))), ApplyResult::Admitted(RaftId(4)), "never given again");
    assert_eq!(log.ledger.next_raft_id(), RaftId(5));
    let recover = |group| Command::Recover { group_id: id(group), raft_id: RaftId(4) };
    assert!(
        matches!(log.apply(recover(1)), ApplyResult::Refused(LedgerRefusal::Contradicts(_))),
        "a new group has a new id"
    );
    assert_eq!(log.apply(recover(9)), ApplyResult::Removed(vec![RaftId(1), RaftId(2)]));
    assert_eq!((log.ledger.group_id(), log.ledger.members().count()), (Some(&id(9)), 1));
    assert!(matches!(log.apply(remove(4)), ApplyResult::Refused(LedgerRefusal::Contradicts(_))), "the last one stays");
}

#[test]
fn members_and_leases_are_bounded() {
    let mut log = TestLedger::founded();
    for nth in 2..=MAX_MEMBERS as u64 {
        assert!(matches!(log.apply(Command::Admit(member(nth % 250, nth))), ApplyResult::Admitted(_)));
    }
    assert!(matches!(log.apply(Command::Admit(member(1, 9999))), ApplyResult::Refused(LedgerRefusal::Full(_))));
    for nth in 0..MAX_LEASES {
        log.grant(&nth.to_string(), "x", 5);
    }
    assert!(matches!(log.apply(acquire("more", "x", 5)), ApplyResult::Refused(LedgerRefusal::Full(_))));
    let fence = log.ledger.lease("7").unwrap().fence;
    log.apply(Command::Tick { name: "7".into(), fence, tick: 3, back: false });
    log.apply(Command::Release { name: "7".into(), fence });
    assert_eq!(log.ledger.lease("7").unwrap().tick, 3, "an unused timetable is remembered");
    log.grant("more", "x", 5);
    assert_eq!(log.ledger.lease("7"), None, "until there is no room");
    assert_eq!(log.ledger.leases().count(), MAX_LEASES);
    assert_eq!(log.ledger.check_invariants(), Ok(()));
    assert_eq!(Ledger::restored(&log.ledger.text()), Ok(log.ledger));
}

#[test]
fn a_repeated_acquire_keeps_the_fence_and_never_shortens_the_ttl() {
    let mut log = TestLedger::founded();
    let fence = log.grant("a", "x", 60);
    let ApplyResult::Refused(LedgerRefusal::Held(lease)) = log.apply(acquire("a", "y", 5)) else { panic!("held") };
    assert_eq!((lease.holder.as_deref(), lease.fence), (Some("x"), fence));
    assert_eq!(log.grant("a", "x", 5), fence);
    assert_eq!(log.ledger.lease("a").unwrap().ttl.as_secs(), 60, "the holder may not know the shorter TTL");
    assert_eq!(log.grant("a", "x", 90), fence);
    assert_eq!(log.ledger.lease("a").unwrap().ttl.as_secs(), 90);
    let updated_index = log.index;
    let expire = |fence| Command::Expire { name: "a".into(), fence };
    assert!(
        matches!(log.apply(expire(fence)), ApplyResult::Refused(LedgerRefusal::GrantEnded { lease: Some(_) })),
        "overtaken"
    );
    assert_eq!(log.apply(expire(updated_index)), ApplyResult::Freed { name: "a".into(), fence });
    assert_eq!(log.apply(expire(updated_index)), ApplyResult::Refused(LedgerRefusal::GrantEnded { lease: None }));
    let next = log.grant("a", "x", 5);
    assert!(next > updated_index);
    assert_eq!(log.ledger.lease("a").unwrap().ttl.as_secs(), 5, "a new grant has its own term");
    let old = Command::Release { name: "a".into(), fence };
    assert!(matches!(log.apply(old), ApplyResult::Refused(LedgerRefusal::GrantEnded { lease: Some(_) })));
}

#[test]
fn a_tick_can_be_claimed_only_once_across_grants() {
    let mut log = TestLedger::founded();
    let first = log.grant("t", "x", 5);
    let tick = |fence, tick| Command::Tick { name: "t".into(), fence, tick, back: false };
    assert!(matches!(log.apply(tick(first, 0)), ApplyResult::Refused(LedgerRefusal::Claimed { tick: 0 })));
    assert_eq!(log.apply(tick(first, 4)), ApplyResult::Done);
    assert_eq!(log.apply(tick(first, 4)), ApplyResult::Refused(LedgerRefusal::Claimed { tick: 4 }));
    log.apply(Command::Release { name: "t".into(), fence: first });
    assert!(
        matches!(log.apply(tick(first, 5)), ApplyResult::Refused(LedgerRefusal::GrantEnded { lease: Some(_) })),
        "free"
    );
    let second = log.grant("t", "y", 5);
    assert!(
        matches!(log.apply(tick(first, 5)), ApplyResult::Refused(LedgerRefusal::GrantEnded { .. })),
        "an old grant"
    );
    assert_eq!(log.apply(tick(second, 4)), ApplyResult::Refused(LedgerRefusal::Claimed { tick: 4 }));
    assert_eq!(log.apply(tick(second, 5)), ApplyResult::Done);
}

#[test]
fn unknown_out_of_range_and_conflicting_settings_are_refused() {
    let mut log = TestLedger::founded();
    let refused = |log: &mut TestLedger, command| match log.apply(command) {
        ApplyResult::Refused(LedgerRefusal::Contradicts(detail)) => detail,
        other => panic!("{other:?}"),
    };
    let unknown = refused(&mut log, set("colour", "1"));
    assert!(
        unknown.contains("no setting `colour`") && unknown.contains("capacity (1 to 1000000000 jobs)"),
        "{unknown}"
    );
    assert!(refused(&mut log, set("capacity", "0")).contains("1 to 1000000000 jobs"));
    assert_eq!(log.apply(set("release", "50")), ApplyResult::Changed { name: "release".into() });
    assert!(refused(&mut log, set("capacity", "49")).contains("at least the agreed release of 50"));
    assert_eq!(log.apply(set("capacity", "200")), ApplyResult::Changed { name: "capacity".into() });
    let at = log.index;
    assert_eq!(log.apply(set("capacity", "200")), ApplyResult::Done, "the setting has this value already");
    assert!(refused(&mut log, set("release", "201")).contains("at most the agreed capacity of 200"));
    let capacity = log.ledger.setting(SettingName::Capacity);
    assert_eq!((capacity.value, capacity.index), (Some(json("200")), at));
    assert_eq!(log.ledger.agreed(SettingName::Capacity), Some(200));
    assert_eq!(log.apply(set("capacity", "null")), ApplyResult::Changed { name: "capacity".into() });
    assert_eq!(log.ledger.setting(SettingName::Capacity).index, 0);
    assert_eq!(log.ledger.settings().count(), SettingName::ALL.len());
}

#[test]
fn refusals_name_the_bad_field() {
    let log = TestLedger::founded();
    let refused = |command: Command| match log.ledger.check(&command) {
        Err(LedgerRefusal::Contradicts(detail)) => detail,
        other => panic!("{other:?}"),
    };
    assert!(refused(acquire("", "x", 5)).starts_with("`NAME`: expected"));
    assert!(refused(acquire(&"n".repeat(65), "x", 5)).starts_with("`NAME`: expected"));
    assert!(refused(acquire("a", "", 5)).starts_with("`HOLDER`: expected"));
    assert!(refused(acquire("a", "x", 0)).starts_with("`TTL_MS`: expected 1000 to 3600000"));
    assert!(refused(acquire("a", "x", LEASE_TTL.1.as_secs() + 1)).starts_with("`TTL_MS`"));
    let moved = Command::Move { raft_id: RaftId(9), name: "n".into(), address: "lab:1".parse().unwrap() };
    assert_eq!(refused(moved), "there is no member 9");
}

#[test]
fn a_snapshot_is_readable_and_a_newer_format_is_refused() {
    let mut log = TestLedger::founded();
    log.apply(set("capacity", "200"));
    log.apply(set("cpu-threshold", "62.5"));
    log.grant("backup", "lab-1/77", 10);
    let text = log.ledger.text();
    let expected = r#"{"FORMAT":1,"INDEX":4,"GROUP_ID":"00000001","GROUP":"default","NEXT_RAFT_ID":2,"MEMBERS":[
{"RAFT_ID":1,"SERVER_ID":"server-1","STATE_ID":"00000001","NAME":"lab-1","ADDRESS":"10.0.0.1:9101"}],"LEAVING":[],"SETTINGS":[
{"NAME":"capacity","VALUE":200,"INDEX":2},
{"NAME":"cpu-threshold","VALUE":62.5,"INDEX":3}],"LEASES":[
{"NAME":"backup","HOLDER":"lab-1/77","FENCE":4,"HEARD":4,"TTL_MS":10000,"TICK":0}],"ADOPTED":[],"LOANS":[],"ENDED":[]}"#;
    assert_eq!(text, expected);
    let error = |from: &str, to: &str| Ledger::restored(&text.replace(from, to)).unwrap_err();
    assert!(error("\"FORMAT\":1", "\"FORMAT\":2").contains("newer version"));
    assert!(error("\"NEXT_RAFT_ID\":2", "\"NEXT_RAFT_ID\":1").starts_with("`MEMBERS`"));
    assert!(error("\"FENCE\":4", "\"FENCE\":5").starts_with("`LEASES`"), "a fence from the future");
    assert!(error("200", "0").starts_with("`SETTINGS`: `VALUE`"));
    assert_eq!(Ledger::restored(&Ledger::default().text()), Ok(Ledger::default()));
}

#[test]
fn entries_have_readable_descriptions() {
    let mut log = TestLedger::founded();
    let mut description_of = |command| {
        let entry = log.entry(command);
        log.ledger.apply(&entry);
        describe(&entry, &log.ledger)
    };
    assert_eq!(description_of(Command::Admit(member(3, 3))), "member 2 `lab-3` at 10.0.0.3:9101 is admitted");
    assert_eq!(
        description_of(acquire("backup", "lab-3/1", 10)),
        "lease `backup` is granted to `lab-3/1` with fencing token 3 for 10 s"
    );
    assert_eq!(
        description_of(acquire("backup", "lab-3/1", 10)),
        "lease `backup` is extended for `lab-3/1` with fencing token 3 for 10 s"
    );
    assert_eq!(description_of(acquire("backup", "lab-1/1", 10)), "`lab-1/1` asks for the lease `backup` for 10 s");
    assert_eq!(description_of(set("capacity", "200")), "capacity is 200 jobs everywhere");
    assert_eq!(description_of(set("capacity", "null")), "capacity is no longer set for the group");
    let remove = Command::Remove { raft_id: RaftId(1), reason: "silent\u{1b}[2J".into() };
    assert_eq!(description_of(remove), "member 1 is removed: silent[2J");
    let change = |what| describe(&LedgerEntry { index: 9, term: 4, what }, &Ledger::default());
    let add = VoterChange { add_voters: [1, 2, 3].map(RaftId).to_vec(), ..VoterChange::default() };
    assert_eq!(change(LedgerItem::Change(add)), "members 1, 2 and 3 become voters");
    let replace = VoterChange { add_voters: vec![RaftId(4)], remove: vec![RaftId(2)], ..VoterChange::default() };
    assert_eq!(change(LedgerItem::Change(replace)), "member 4 becomes a voter; member 2 leaves");
    assert_eq!(change(LedgerItem::Change(VoterChange::default())), "the change of voters is complete");
    assert_eq!(change(LedgerItem::Empty), "term 4 begins");
}
