//! Tests the invariants of the group log with a fault at every possible point.

use proptest::prelude::*;

use super::*;
use crate::log::disk::LogDisk;
use crate::log::sim_disk::{DiskFault, SurvivingWrites, fault_points, with_encryption};

/// Applies all writes of `script()`, without a clean shutdown. Returns the disk, the states that a restart may find,
/// and the number of disk operations.
fn run_to_end() -> (SimLogDisk, AllowedStates, usize) {
    let disk = SimLogDisk::default();
    let (mut log, found) = open(&disk).unwrap();
    let mut outcome = AllowedStates::new(found);
    run(&mut log, &script(), &mut outcome);
    assert_eq!(outcome.0.len(), 1, "everything is stored");
    let operations = disk.operations();
    (disk, outcome, operations)
}

/// Applies the writes of `script()` to a disk on which `count` consecutive operations fail, starting with operation
/// number `at`.
fn run_with_faults(at: usize, count: usize, fault: DiskFault) -> (SimLogDisk, AllowedStates) {
    let disk = SimLogDisk::default();
    disk.fail(at, count, fault);
    let mut outcome = AllowedStates::new(StoredGroup::fresh(id(0)));
    if let Ok((mut log, _)) = open(&disk) {
        run(&mut log, &script(), &mut outcome);
    }
    (disk, outcome)
}

/// Checks that every acknowledged write has survived, and that other writes survived only as complete, consecutive
/// batches.
fn check(disk: &SimLogDisk, outcome: &AllowedStates, what: &str) -> StoredGroup {
    let found = scan(disk).unwrap_or_else(|error| panic!("{what}: {error}")).group;
    assert!(outcome.0.contains(&found), "{what}: {found:#?}\n{outcome:#?}");
    found
}

/// Checks that a recovered log accepts further writes without losing anything.
fn check_log_continues(disk: &SimLogDisk, what: &str) {
    let (mut log, found) = open(disk).unwrap();
    let mut outcome = AllowedStates::new(found);
    check(&disk.power_cut(SurvivingWrites::Bytes(0)), &outcome, what);
    let term = outcome.last().term + 1;
    let next = outcome.last().last() + 1;
    let batches = [vec![vote(term, 1, 0)], vec![append(next, next + 1, term)], vec![snapshot(next, term)]];
    for batch in batches {
        run(&mut log, &[batch], &mut outcome);
        assert_eq!(outcome.0.len(), 1, "{what}: everything is stored");
        check(&disk.power_cut(SurvivingWrites::Bytes(0)), &outcome, what);
    }
}

#[test]
fn the_script_is_compacted_and_replays() {
    let (disk, outcome, _) = run_to_end();
    let files = disk.clone().list().unwrap();
    assert!(files.len() == 1 && files[0] > 3, "{files:?}");
    assert_eq!(scan(&disk).unwrap().group, *outcome.last());
    assert_eq!(outcome.last().entries.len(), 2);
}

#[test]
fn truncation_at_any_offset_recovers_a_prefix_of_the_writes() {
    // With a single file and no compaction, each frame is one batch.
    let disk = SimLogDisk::default();
    let sizes = GroupLogSizes { compact_threshold: u64::MAX, ..SMALL };
    let first = scan(&disk).unwrap();
    let mut log = recover::resume(disk.clone(), &first, &master(), sizes).unwrap();
    let mut outcome = AllowedStates::new(first.group);
    let mut ends = vec![(log.appender.written.end, outcome.last().clone())];
    let mut file = log.appender.disk.list().unwrap();
    for batch in script() {
        run(&mut log, &[batch], &mut outcome);
        if log.appender.disk.list().unwrap() != file {
            // Switching to another group starts a new file.
            file = log.appender.disk.list().unwrap();
            ends.clear();
        }
        ends.push((log.appender.written.end, outcome.last().clone()));
    }
    let file = file[0];
    let base = ends[0].0;
    assert!(ends.len() > 1);
    for cut in 0..=log.appender.written.end {
        let disk = disk.truncated(file, cut as usize);
        if cut < base {
            let error = scan(&disk).unwrap_err().to_string();
            assert!(error.contains("at byte 0: the file's first set of records is damaged"), "{cut}: {error}");
            continue;
        }
        let found = scan(&disk).unwrap();
        let whole = ends.iter().rev().find(|(end, _)| *end <= cut).unwrap();
        assert_eq!(found.group, whole.1, "cut at {cut}");
        assert_eq!(found.newest.torn.is_some(), whole.0 != cut, "cut at {cut}: {:?}", found.newest.torn);
        check_log_continues(&disk, &format!("cut at {cut}"));
    }
}

#[test]
#[ignore = "plants a fault at every point: .ci/run disks"]
fn a_crash_at_any_point_loses_no_acknowledged_write() {
    let (_, _, operations) = run_to_end();
    for at in fault_points(operations) {
        let (disk, outcome) = run_with_faults(at, 1, DiskFault::Crash);
        disk.heal();
        let what = format!("crash at operation {at}");
        check(&disk, &outcome, &what);
        for kept in 0..=disk.unsynced() {
            check(&disk.power_cut(SurvivingWrites::Bytes(kept)), &outcome, &format!("{what}, {kept} bytes kept"));
        }
        check(&disk.power_cut(SurvivingWrites::All), &outcome, &what);
        for seed in 0..40 {
            let cut = disk.power_cut(SurvivingWrites::Sectors(seed));
            check(&cut, &outcome, &format!("{what}, sectors {seed}"));
            check_log_continues(&cut, &what);
        }
        check_log_continues(&disk.power_cut(SurvivingWrites::Bytes(disk.unsynced() / 2)), &what);
        check_log_continues(&disk, &what);
    }
}

#[test]
fn a_crash_during_recovery_loses_nothing() {
    let (disk, outcome, _) = run_to_end();
    for kept in [0, 30, 90] {
        for at in 0.. {
            // Crash while writing a batch, so that it is torn. Then crash again while recovery is repairing the log.
            let torn = disk.power_cut(SurvivingWrites::All);
            let (mut log, _) = open(&torn).unwrap();
            torn.fail(1, 1, DiskFault::Crash);
            let mut outcome = outcome.clone();
            run(&mut log, &[vec![vote(50, 1, 0)]], &mut outcome);
            let torn = torn.power_cut(SurvivingWrites::Bytes(kept));
            torn.fail(at, 1, DiskFault::Crash);
            let opened = open(&torn).is_ok();
            torn.heal();
            for keep in [SurvivingWrites::Bytes(0), SurvivingWrites::All, SurvivingWrites::Sectors(at as u64)] {
                check(&torn.power_cut(keep), &outcome, &format!("{kept} bytes, operation {at}"));
            }
            if opened {
                break;
            }
        }
    }
}

#[test]
#[ignore = "plants a fault at every point: .ci/run disks"]
fn a_failed_operation_loses_nothing_and_is_retried() {
    let (_, _, operations) = run_to_end();
    for fault in [DiskFault::Fail, DiskFault::FailAfter] {
        for (at, count) in fault_points(operations).flat_map(|at| (1..=5).map(move |count| (at, count))) {
            let (disk, outcome) = run_with_faults(at, count, fault);
            disk.heal();
            let what = format!("{fault:?} of {count} at operation {at}");
            for keep in [SurvivingWrites::Bytes(0), SurvivingWrites::All, SurvivingWrites::Sectors(at as u64)] {
                check(&disk.power_cut(keep), &outcome, &what);
            }
            check(&disk, &outcome, &what);
            check_log_continues(&disk, &what);
        }
    }
}

#[test]
fn a_full_disk_loses_nothing_and_pending_writes_are_stored_later() {
    let (disk, mut outcome, _) = run_to_end();
    let before = outcome.last().clone();
    let (mut log, _) = open(&disk).unwrap();
    for term in 10..40 {
        // Each round adds a write, and then tries to store it while all disk operations fail.
        disk.fail(0, if term % 2 == 0 { 1 } else { 9 }, DiskFault::Fail);
        let mut state = outcome.last().clone();
        log.enqueue(vote(term, 1, 0)).unwrap();
        state.apply(vote(term, 1, 0)).unwrap();
        outcome.0.push(state);
        disk.fail(0, usize::MAX / 2, DiskFault::Fail);
        log.store().unwrap_err();
        check(&disk.power_cut(SurvivingWrites::All), &outcome, "full");
    }
    assert_eq!(check(&disk.power_cut(SurvivingWrites::Bytes(0)), &outcome, "full"), before);
    disk.heal();
    log.store().unwrap();
    let found = check(&disk.power_cut(SurvivingWrites::Bytes(0)), &outcome, "room again");
    assert_eq!(found.term, 39);
}

#[test]
fn after_a_sync_that_failed_the_file_is_not_written_to_again() {
    let (disk, mut outcome, _) = run_to_end();
    let (mut log, _) = open(&disk).unwrap();
    let file = disk.clone().list().unwrap();
    disk.fail(1, 1, DiskFault::FailAfter);
    log.enqueue(vote(10, 1, 0)).unwrap();
    let reason = log.store().unwrap_err().to_string();
    assert!(reason.contains("cannot sync"), "{reason}");
    log.store().unwrap();
    assert_eq!(disk.clone().list().unwrap(), [file[0] + 1]);
    let mut state = outcome.last().clone();
    state.apply(vote(10, 1, 0)).unwrap();
    outcome = AllowedStates::new(state);
    check(&disk.power_cut(SurvivingWrites::Bytes(0)), &outcome, "the next file");
}

#[test]
fn a_flipped_bit_is_refused_or_drops_the_last_batch_with_a_warning() {
    for orderly in [true, false] {
        let disk = SimLogDisk::default();
        let (mut log, found) = open(&disk).unwrap();
        let mut outcome = AllowedStates::new(found);
        run(&mut log, &script()[..6], &mut outcome);
        let before_last = outcome.last().clone();
        run(&mut log, &[vec![vote(9, 2, 3)]], &mut outcome);
        if orderly {
            log.append_empty_batch().unwrap();
        }
        let file = disk.clone().list().unwrap()[0];
        let mut refused = 0;
        for at in 0..disk.read(file, 0, usize::MAX).unwrap().len() {
            for bits in [1, 0x80, 0xff] {
                let what = format!("byte {at}, bits {bits}");
                match scan(&disk.flipped(file, at, bits)) {
                    Err(StateError::Damaged { what: message, .. }) => {
                        assert!(message.contains("at byte ") && !message.contains(SECRET), "{message}");
                        refused += 1;
                    }
                    Err(error) => panic!("{what}: {error}"),
                    Ok(scan) => {
                        let is_last = !orderly && scan.group == before_last && scan.newest.torn.is_some();
                        assert!(scan.group == *outcome.last() || is_last, "{what}: {:#?}", scan.group);
                    }
                }
            }
        }
        assert!(refused > 3 * 650, "{refused}");
    }
}

#[test]
fn mismatched_files_are_refused_with_the_reason() {
    let (disk, _, _) = run_to_end();
    let file = disk.clone().list().unwrap()[0];
    let renamed = scan(&disk.renamed(file, Some(file + 1))).unwrap_err().to_string();
    assert!(renamed.contains(&format!("the file was renamed; its header identifies it as file {file}")), "{renamed}");
    let other = ServerId::new("other").unwrap();
    let of_other_master = recover::scan(&disk, &other, id(0)).unwrap_err().to_string();
    assert!(
        of_other_master.contains(&format!("this state belongs to master {}, not other", master())),
        "{of_other_master}"
    );
    assert!(of_other_master.contains("move dir away") && of_other_master.contains("--fresh"), "{of_other_master}");
    assert!(!of_other_master.contains(SECRET), "{of_other_master}");
}

#[test]
fn a_compaction_that_fails_at_any_point_loses_no_later_acknowledged_write() {
    for (at, fault) in (0..7).flat_map(|at| [(at, DiskFault::Fail), (at, DiskFault::FailAfter)]) {
        let disk = SimLogDisk::default();
        let (mut log, found) = open(&disk).unwrap();
        let mut outcome = AllowedStates::new(found);
        run(&mut log, &[vec![belong(1)], vec![append(1, 2, 1)]], &mut outcome);
        let mut state = outcome.last().clone();
        for write in [leave(1), vote(7, 1, 0)] {
            log.enqueue(write.clone()).unwrap();
            state.apply(write).unwrap();
            log.store().unwrap();
            // Inject a fault into the first compaction only, because after an error the real writer thread waits before
            // it retries.
            if log.wants_compaction() && state.term == 0 {
                disk.fail(at, 1, fault);
                assert_eq!(log.compact().is_ok(), at > 4, "{fault:?} at {at}");
                disk.heal();
            }
            for keep in [
                SurvivingWrites::Bytes(0),
                SurvivingWrites::All,
                SurvivingWrites::Sectors(at as u64),
                SurvivingWrites::Sectors(at as u64 + 100),
            ] {
                check(&disk.power_cut(keep), &AllowedStates::new(state.clone()), &format!("{fault:?} at {at}"));
            }
        }
    }
}

#[test]
fn leaving_a_group_deletes_its_key() {
    let disk = SimLogDisk::default();
    let (mut log, found) = open(&disk).unwrap();
    let mut outcome = AllowedStates::new(found);
    let holds_key = |disk: &SimLogDisk| {
        let disk = disk.clone();
        let files = disk.list().unwrap();
        files
            .iter()
            .any(|file| memchr::memmem::find(&disk.read(*file, 0, 1 << 20).unwrap(), SECRET.as_bytes()).is_some())
    };
    run(&mut log, &[vec![belong(1)], vec![append(1, 2, 1)]], &mut outcome);
    assert!(holds_key(&disk));
    run(&mut log, &[vec![leave(1)]], &mut outcome);
    assert!(!holds_key(&disk));
}

#[test]
fn writes_that_contradict_are_refused_and_change_nothing() {
    let disk = SimLogDisk::default();
    let (mut log, found) = open(&disk).unwrap();
    let mut outcome = AllowedStates::new(found);
    run(&mut log, &[vec![belong(1), append(1, 2, 1), vote(1, 1, 1)]], &mut outcome);
    for (write, message) in [
        (append(4, 4, 1), "gap"),
        (vote(1, 2, 1), "vote"),
        (vote(0, 0, 1), "earlier leader election"),
        (snapshot(0, 0), "older"),
    ] {
        let error = log.enqueue(write).unwrap_err();
        assert!(error.contains(message), "{error}");
    }
    // A write with the member number 0 is rejected too, because it could not be parsed after a restart.
    let members = VoterSets { voters: vec![RaftId(0)], ..VoterSets::default() };
    let head = SnapshotHead { index: 2, term: 1, members };
    let error = log.enqueue(GroupWrite::Snapshot { head, text: String::new() }).unwrap_err();
    assert!(error.contains("VOTERS"), "{error}");
    log.store().unwrap();
    check(&disk, &outcome, "refused");
    run(&mut log, &[vec![append(3, 3, 1)]], &mut outcome);
    check(&disk, &outcome, "and then goes on");
}

#[test]
fn compaction_keeps_the_file_short_but_skips_a_log_of_live_entries() {
    let disk = SimLogDisk::default();
    let (mut log, found) = open(&disk).unwrap();
    let mut outcome = AllowedStates::new(found);
    for term in 1..400 {
        run(
            &mut log,
            &[vec![vote(term, 1, 0)], vec![append(term, term, term)], vec![snapshot(term, term)]],
            &mut outcome,
        );
        assert!(log.appender.written.end < 2 * SMALL.compact_threshold, "{} bytes", log.appender.written.end);
    }
    check(&disk, &outcome, "short");
    let files = disk.clone().list().unwrap();
    assert!(files.len() == 1 && files[0] > 20 && files[0] < 400, "{files:?}");
    // None of these entries becomes obsolete, so the file should grow instead of being compacted repeatedly.
    for index in 400..800 {
        run(&mut log, &[vec![append(index, index, 400)]], &mut outcome);
    }
    let more = disk.clone().list().unwrap()[0] - files[0];
    assert!(more < 4, "{more} files");
    check(&disk, &outcome, "long");
}

#[test]
#[ignore = "plants a fault at every point: .ci/run disks"]
fn encrypted_logs_survive_crashes() {
    with_encryption(a_crash_at_any_point_loses_no_acknowledged_write);
    with_encryption(a_crash_during_recovery_loses_nothing);
    with_encryption(truncation_at_any_offset_recovers_a_prefix_of_the_writes);
}

#[test]
fn encrypted_logs_survive_errors_and_refuse_damage() {
    with_encryption(a_failed_operation_loses_nothing_and_is_retried);
    with_encryption(a_full_disk_loses_nothing_and_pending_writes_are_stored_later);
    with_encryption(after_a_sync_that_failed_the_file_is_not_written_to_again);
    with_encryption(a_compaction_that_fails_at_any_point_loses_no_later_acknowledged_write);
    with_encryption(a_flipped_bit_is_refused_or_drops_the_last_batch_with_a_warning);
}

#[test]
fn an_encrypted_file_does_not_open_under_another_number() {
    with_encryption(|| {
        let (disk, _, _) = run_to_end();
        let file = disk.list().unwrap()[0];
        let error = scan(&disk.renamed(file, Some(file + 1))).unwrap_err().to_string();
        assert!(error.contains("in the wrong file"), "{error}");
    });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]
    #[test]
    #[ignore = "slow: .ci/run disks"]
    fn any_history_with_any_faults_matches_the_model(
        lives in proptest::collection::vec((
            proptest::collection::vec(proptest::collection::vec((0..9u8, 0..5u64), 1..5), 1..25),
            (0..80usize, 1..6usize, 0..4u8),
            (0..4u8, any::<u64>()),
        ), 1..6),
    ) {
        let mut disk = SimLogDisk::default();
        let mut outcome = AllowedStates::new(StoredGroup::fresh(id(0)));
        for (batches, (at, count, fault), (cut, seed)) in lives {
            disk.heal();
            match fault {
                0 => disk.fail(at, 1, DiskFault::Crash),
                1 => disk.fail(at, count, DiskFault::Fail),
                2 => disk.fail(at, count, DiskFault::FailAfter),
                _ => {}
            }
            if let Ok((mut log, found)) = open(&disk) {
                prop_assert!(outcome.0.contains(&found));
                outcome = AllowedStates::new(found.clone());
                let mut state = found;
                for batch in &batches {
                    let writes: Vec<GroupWrite> = batch.iter().map(|(kind, back)| {
                        let last = state.last();
                        let from = (last + 1).saturating_sub(*back).max(state.snapshot_index() + 1);
                        let write = match kind {
                            0..=2 => append(from, from + back, state.term),
                            3 => vote(state.term + 1, *back, last),
                            4 => vote(state.term, state.vote.map_or(*back, |vote| vote.0), from),
                            5 | 6 => snapshot(from.max(1), state.term),
                            7 if *back == 0 => leave(seed % 100),
                            8 if *back == 0 => belong(seed % 100 + 1),
                            _ => append(last + 1, last + 1 + back, state.term + 1),
                        };
                        state.apply(write.clone()).unwrap();
                        write
                    }).collect();
                    run(&mut log, &[writes], &mut outcome);
                }
            }
            disk = match cut {
                0 => disk.power_cut(SurvivingWrites::Bytes(seed as usize % (disk.unsynced() + 1))),
                1 => disk.power_cut(SurvivingWrites::Sectors(seed)),
                2 => disk.power_cut(SurvivingWrites::All),
                _ => disk,
            };
            disk.heal();
            let found = scan(&disk).unwrap().group;
            prop_assert!(outcome.0.contains(&found), "{found:#?} {outcome:#?}");
        }
    }
}
