//! Tests the invariants of the job log with a fault at every possible point.

use proptest::prelude::*;

use super::*;
use crate::log::disk::LogDisk;
use crate::log::sim_disk::{DiskFault, SurvivingWrites, fault_points, with_encryption};

/// Runs the whole script without a clean shutdown. Returns the disk, the outcome and the number of disk operations.
fn run_to_end(fsync: bool) -> (SimLogDisk, ScriptOutcome, usize) {
    let disk = SimLogDisk::default();
    let (mut log, _) = open(&disk, fsync).unwrap();
    let mut outcome = ScriptOutcome::default();
    run(&mut log, &script(), &mut outcome);
    assert_eq!(outcome.stored.len(), script().len());
    let operations = disk.operations();
    (disk, outcome, operations)
}

/// Applies the writes of `script()` to a disk on which `count` consecutive operations fail, starting with operation
/// number `at`.
fn run_with_faults(fsync: bool, at: usize, count: usize, fault: DiskFault) -> (SimLogDisk, ScriptOutcome) {
    let disk = SimLogDisk::default();
    disk.fail(at, count, fault);
    let mut outcome = ScriptOutcome::default();
    if let Ok((mut log, _)) = open(&disk, fsync) {
        run(&mut log, &script(), &mut outcome);
    }
    (disk, outcome)
}

fn recovered_jobs(disk: &SimLogDisk) -> JobLogModel {
    as_model(&scan(disk).unwrap_or_else(|error| panic!("{error}")).jobs)
}

/// Checks that every acknowledged batch has survived, and that an unacknowledged batch survived completely or not at
/// all.
fn check(disk: &SimLogDisk, outcome: &ScriptOutcome, what: &str) {
    let found = recovered_jobs(disk);
    assert!(found == outcome.last() || found == outcome.with_unknown(), "{what}: {found:#?}\n{outcome:#?}");
}

/// Checks that a recovered log accepts further writes without losing anything.
fn check_log_continues(disk: &SimLogDisk, what: &str) {
    let (mut log, jobs) = open(disk, true).unwrap();
    let mut outcome = ScriptOutcome { stored: vec![as_model(&jobs)], unknown: None };
    check(&disk.power_cut(SurvivingWrites::Bytes(0)), &outcome, what);
    run(&mut log, &[vec![put(100)], vec![attempt(100, 1), put(101)], vec![remove(101)]], &mut outcome);
    check(&disk.power_cut(SurvivingWrites::Bytes(0)), &outcome, what);
    assert!(outcome.unknown.is_none() && outcome.last().contains_key(&number(100)));
}

#[test]
fn the_script_has_segments_and_compactions() {
    let (disk, outcome, _) = run_to_end(true);
    let segments = disk.clone().list().unwrap();
    assert!(segments[0] > 2 && segments.len() > 1, "{segments:?}");
    assert!(outcome.last().contains_key(&number(1)), "copied forward all the way");
    assert_eq!(recovered_jobs(&disk), outcome.last());
}

#[test]
#[ignore = "plants a fault at every point: .ci/run disks"]
fn a_crash_at_any_point_loses_nothing_acknowledged_and_leaves_no_partial_batch() {
    let (_, _, operations) = run_to_end(true);
    for at in fault_points(operations) {
        let (disk, outcome) = run_with_faults(true, at, 1, DiskFault::Crash);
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
    let (disk, outcome, _) = run_to_end(true);
    for kept in [0, 30, 90] {
        for at in 0.. {
            // Crash while writing a batch, so that it is torn. Then crash again while recovery is repairing the log.
            let torn = disk.power_cut(SurvivingWrites::All);
            let (mut log, _) = open(&torn, true).unwrap();
            torn.fail(1, 1, DiskFault::Crash);
            let mut outcome = ScriptOutcome { unknown: None, ..outcome.clone() };
            run(&mut log, &[vec![put(200)]], &mut outcome);
            let torn = torn.power_cut(SurvivingWrites::Bytes(kept));
            torn.fail(at, 1, DiskFault::Crash);
            let opened = open(&torn, true).is_ok();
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
fn with_os_a_crash_of_the_process_loses_nothing_and_a_power_cut_only_the_last_batches() {
    let (_, _, operations) = run_to_end(false);
    for at in fault_points(operations) {
        let (disk, outcome) = run_with_faults(false, at, 1, DiskFault::Crash);
        disk.heal();
        check(&disk, &outcome, &format!("crash at operation {at}"));
        let mut possible = outcome.stored.clone();
        possible.extend([JobLogModel::new(), outcome.with_unknown()]);
        let step = (disk.unsynced() / 50).max(1);
        let bytes = (0..=disk.unsynced()).step_by(step).map(SurvivingWrites::Bytes);
        for keep in bytes.chain((0..20).map(SurvivingWrites::Sectors)) {
            let cut = disk.power_cut(keep);
            let found = recovered_jobs(&cut);
            assert!(possible.contains(&found), "operation {at}, {keep:?}: {found:#?}");
            check_log_continues(&cut, &format!("operation {at}, {keep:?}"));
        }
    }
}

#[test]
#[ignore = "plants a fault at every point: .ci/run disks"]
fn a_failed_operation_neither_loses_nor_resurrects_a_write() {
    for fsync in [true, false] {
        let (_, _, operations) = run_to_end(fsync);
        for fault in [DiskFault::Fail, DiskFault::FailAfter] {
            for (at, count) in fault_points(operations).flat_map(|at| (1..=4).map(move |count| (at, count))) {
                let (disk, outcome) = run_with_faults(fsync, at, count, fault);
                disk.heal();
                let what = format!("{fault:?} of {count} at operation {at}");
                check(&disk, &outcome, &what);
                if fsync {
                    check(&disk.power_cut(SurvivingWrites::Bytes(0)), &outcome, &what);
                    check(&disk.power_cut(SurvivingWrites::All), &outcome, &what);
                    check(&disk.power_cut(SurvivingWrites::Sectors(at as u64)), &outcome, &what);
                }
                check_log_continues(&disk, &what);
            }
        }
    }
}

#[test]
fn a_disk_that_is_full_for_long_fails_every_batch_and_works_again_later() {
    let (disk, mut outcome, _) = run_to_end(true);
    let before = outcome.last();
    let (mut log, _) = open(&disk, true).unwrap();
    // For each batch, the first two disk operations fail, as on a full disk, and later ones succeed.
    for count in 300..340 {
        disk.fail(0, 2, DiskFault::Fail);
        run(&mut log, &[vec![put(count), end(1)]], &mut outcome);
    }
    assert_eq!(outcome.last(), before);
    disk.heal();
    check(&disk.power_cut(SurvivingWrites::Bytes(0)), &outcome, "full");
    run(&mut log, &[vec![put(340), remove(1)]], &mut outcome);
    assert!(outcome.last().contains_key(&number(340)));
    check(&disk.power_cut(SurvivingWrites::Bytes(0)), &outcome, "room again");
}

#[test]
fn a_flipped_bit_is_refused_or_drops_the_last_batch_with_a_warning() {
    for orderly in [true, false] {
        let (disk, mut outcome, _) = run_to_end(true);
        let (mut log, _) = open(&disk, true).unwrap();
        // Several batches in the newest segment.
        run(&mut log, &[vec![put(50), put(51)], vec![remove(50)], vec![attempt(51, 1)], vec![put(52)]], &mut outcome);
        for next in 53..80 {
            if log.appender.written.end > 600 {
                break;
            }
            run(&mut log, &[vec![put(next)]], &mut outcome);
        }
        assert!(log.appender.written.end > 600, "{} bytes", log.appender.written.end);
        if orderly {
            log.close(4_000);
        }
        let before_last = outcome.stored[outcome.stored.len() - 2].clone();
        let mut refused = 0;
        for segment in disk.clone().list().unwrap() {
            for at in 0..disk.read(segment, 0, usize::MAX).unwrap().len() {
                for bits in [1, 0x80, 0xff] {
                    let what = format!("segment {segment}, byte {at}, bits {bits}");
                    match scan(&disk.flipped(segment, at, bits)) {
                        Err(StateError::Damaged { what: message, .. }) => {
                            assert!(message.contains("at byte "), "{message}");
                            refused += 1;
                        }
                        Err(error) => panic!("{what}: {error}"),
                        Ok(scan) => {
                            let found = as_model(&scan.jobs);
                            let is_last = !orderly && found == before_last && scan.rolled_back.is_some();
                            assert!(found == outcome.last() || is_last, "{what}: {found:#?}");
                        }
                    }
                }
            }
        }
        assert!(refused > 3 * 1000, "{refused}");
    }
}

#[test]
fn mismatched_files_are_refused_with_the_reason() {
    let (disk, _, _) = run_to_end(true);
    let segments = disk.clone().list().unwrap();
    let first = segments[0];
    let last = segments[segments.len() - 1];
    let message = |disk: &SimLogDisk| scan(disk).unwrap_err().to_string();
    assert!(
        message(&disk.renamed(first, None)).contains("the file is missing"),
        "{}",
        message(&disk.renamed(first, None))
    );
    let renamed = message(&disk.renamed(last, Some(last + 1)));
    assert!(
        renamed.contains(&format!("the file was renamed; its header identifies it as log file {last}")),
        "{renamed}"
    );
    let other = ServerId::new("other").unwrap();
    let of_other_master = recover::scan(&disk, &other, 0).unwrap_err().to_string();
    assert!(
        of_other_master.contains(&format!("these jobs belong to master {}, not other", master())),
        "{of_other_master}"
    );
    assert!(of_other_master.contains("move dir away") && of_other_master.contains("--fresh"), "{of_other_master}");
}

#[test]
fn ages_are_those_of_the_first_write_after_any_number_of_copies() {
    let (disk, _, _) = run_to_end(true);
    let jobs = recover::scan(&disk, &master(), 5_000).unwrap().jobs;
    assert!(jobs.iter().all(|job| job.age.as_millis() == 1_000 && job.state_age.as_millis() == 1_000), "{jobs:#?}");
    let back = recover::scan(&disk, &master(), 3_000).unwrap().jobs;
    assert!(back.iter().all(|job| job.age.is_zero()), "the clock was set back");
}

#[test]
fn compaction_ends_and_keeps_the_log_short() {
    let disk = SimLogDisk::default();
    let (mut log, _) = open(&disk, true).unwrap();
    let mut outcome = ScriptOutcome::default();
    run(&mut log, &[vec![put(1), put(2), put(3)]], &mut outcome);
    for count in 10..400 {
        run(&mut log, &[vec![put(count)], vec![end(count)], vec![remove(count)]], &mut outcome);
    }
    let mut steps = 0;
    while log.wants_compaction() {
        log.compact(4_000).unwrap();
        steps += 1;
        assert!(steps < 100);
    }
    assert!(log.bytes() < 4 * SMALL.segment && log.older_segments.len() < 3, "{} bytes", log.bytes());
    assert_eq!(recovered_jobs(&disk), outcome.last());
    assert_eq!(outcome.last().len(), 3);
}

#[test]
#[ignore = "repeats the tests above with a sealed log: .ci/run disks"]
fn encrypted_logs_survive_crashes() {
    with_encryption(a_crash_at_any_point_loses_nothing_acknowledged_and_leaves_no_partial_batch);
    with_encryption(a_crash_during_recovery_loses_nothing);
    with_encryption(with_os_a_crash_of_the_process_loses_nothing_and_a_power_cut_only_the_last_batches);
}

#[test]
#[ignore = "repeats the tests above with a sealed log: .ci/run disks"]
fn encrypted_logs_survive_errors_and_refuse_damage() {
    with_encryption(the_script_has_segments_and_compactions);
    with_encryption(a_failed_operation_neither_loses_nor_resurrects_a_write);
    with_encryption(a_disk_that_is_full_for_long_fails_every_batch_and_works_again_later);
    with_encryption(a_flipped_bit_is_refused_or_drops_the_last_batch_with_a_warning);
    with_encryption(mismatched_files_are_refused_with_the_reason);
    with_encryption(ages_are_those_of_the_first_write_after_any_number_of_copies);
}

#[test]
fn an_encrypted_batch_with_a_changed_head_is_refused_although_its_checksums_match() {
    with_encryption(|| {
        let mut disk = SimLogDisk::default();
        run(&mut open(&disk, true).unwrap().0, &[vec![put(1)]], &mut ScriptOutcome::default());
        let at = crate::jobs::frame::HEADER_BYTES;
        let mut bytes = disk.read(1, at as u64, usize::MAX).unwrap();
        let length = crate::jobs::frame::frame_len(&bytes).unwrap();
        bytes.truncate(length);
        // Rebuild the frame with the same records and numbers, but another timestamp.
        crate::jobs::frame::finish(&mut bytes, &crate::Cipher::default(), 1, 1, 0, 77, 1);
        disk.write(1, at as u64, &bytes).unwrap();
        let error = scan(&disk).unwrap_err().to_string();
        assert!(error.contains("at byte 256: the key is right, but the data is damaged"), "{error}");
    });
}

#[test]
fn a_log_of_several_segments_is_converted_in_both_directions() {
    use crate::log::disk::FileDisk;
    use crate::{Cipher, DataDir};
    let base = tempfile::tempdir().unwrap();
    let (disk, _, _) = run_to_end(true);
    let dirs = [("a", Cipher::default()), ("b", Cipher::temporary()), ("c", Cipher::default())]
        .map(|(name, cipher)| DataDir { path: base.path().join(name), cipher });
    let mut first = FileDisk::new(&dirs[0], "jobs").unwrap();
    for segment in disk.list().unwrap() {
        first.put(segment, &disk.read(segment, 0, usize::MAX).unwrap()).unwrap();
    }
    for pair in dirs.windows(2) {
        recover::convert(&pair[0], &pair[1], &master()).unwrap();
        let copy = recover::scan(&FileDisk::new(&pair[1], "jobs").unwrap(), &master(), 5_000).unwrap();
        assert_eq!(copy.jobs, scan(&disk).unwrap().jobs);
    }
}

fn any_batch() -> impl Strategy<Value = Vec<(u8, u64)>> {
    proptest::collection::vec((0..8u8, 0..6u64), 1..5)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]
    #[test]
    #[ignore = "slow: .ci/run disks"]
    fn any_history_with_any_faults_matches_the_model(
        lives in proptest::collection::vec((
            proptest::collection::vec(any_batch(), 1..25),
            (0..80usize, 1..5usize, 0..4u8),
            (0..4u8, any::<u64>()),
        ), 1..6),
    ) {
        let mut disk = SimLogDisk::default();
        let mut next = 1;
        let mut outcome = ScriptOutcome::default();
        for (batches, (at, count, fault), (cut, seed)) in lives {
            disk.heal();
            match fault {
                0 => disk.fail(at, 1, DiskFault::Crash),
                1 => disk.fail(at, count, DiskFault::Fail),
                2 => disk.fail(at, count, DiskFault::FailAfter),
                _ => {}
            }
            if let Ok((mut log, jobs)) = open(&disk, true) {
                let jobs = as_model(&jobs);
                prop_assert!(jobs == outcome.last() || jobs == outcome.with_unknown());
                outcome = ScriptOutcome { stored: vec![jobs], unknown: None };
                let script: Vec<Vec<JobWrite>> = batches.iter().map(|batch| batch.iter().map(|(kind, back)| {
                    let old = u64::saturating_sub(next, *back);
                    match kind {
                        0..=3 => {
                            next += 1;
                            put(next)
                        }
                        4 => attempt(old, *kind as u32),
                        5 => end(old),
                        _ => remove(old),
                    }
                }).collect()).collect();
                run(&mut log, &script, &mut outcome);
            }
            disk = match cut {
                0 => disk.power_cut(SurvivingWrites::Bytes(seed as usize % (disk.unsynced() + 1))),
                1 => disk.power_cut(SurvivingWrites::Sectors(seed)),
                2 => disk.power_cut(SurvivingWrites::All),
                _ => disk,
            };
            disk.heal();
            let found = recovered_jobs(&disk);
            prop_assert!(found == outcome.last() || found == outcome.with_unknown(), "{found:#?} {outcome:#?}");
        }
    }
}
