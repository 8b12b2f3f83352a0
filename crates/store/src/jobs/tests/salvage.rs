//! Tests that a salvage keeps the intact jobs, reruns none that may have ended, and reports every loss.

use mutirao_queue::queue::{ExpiredCounts, JobIds};
use mutirao_wire::StoredOptions;

use super::super::frame::HEADER_BYTES;
use super::super::salvage::{SalvageReport, SalvagedJobs};
use super::*;
use crate::log::disk::LogDisk;
use crate::log::sim_disk::{DiskFault, SurvivingWrites, with_encryption};

const SALVAGE_BOOT: u32 = 200;

/// A log with this history, and the jobs that it holds.
fn written(script: &[Vec<JobWrite>]) -> (SimLogDisk, JobLogModel) {
    let disk = SimLogDisk::default();
    let (mut log, _) = open(&disk, true).unwrap();
    let mut outcome = ScriptOutcome::default();
    run(&mut log, script, &mut outcome);
    log.close(4_000);
    (disk, outcome.last())
}

fn zeroed(disk: &SimLogDisk, segment: u32, at: usize, length: usize) -> SimLogDisk {
    let mut copy = disk.power_cut(SurvivingWrites::All);
    copy.write(segment, at as u64, &vec![0; length]).unwrap();
    copy.sync(segment).unwrap();
    copy
}

fn salvage(disk: &mut SimLogDisk) -> Result<SalvageReport, StateError> {
    let mut jobs = SalvagedJobs::read(disk, &master())?;
    let report = jobs.settle(&master(), SALVAGE_BOOT, 5_000);
    jobs.replace_log(disk, &master(), 5_000)?;
    Ok(report)
}

fn may_start(state: &StoredState) -> bool {
    !matches!(state, StoredState::Ended(_))
}

/// Salvages `disk` if it is damaged, and compares the result with the jobs that it should have. Returns the report.
fn check(mut disk: SimLogDisk, truth: &JobLogModel, case: &str) -> Option<SalvageReport> {
    scan(&disk).err()?;
    let report = salvage(&mut disk).unwrap();
    let found = as_model(&open(&disk, true).unwrap().1);
    let ids = JobIds::new(&master(), 1);
    for (number, (_, state)) in found.iter().filter(|(_, (_, state))| may_start(state)) {
        assert_eq!(truth.get(number).map(|job| &job.1), Some(state), "{case}: {number:?} would run");
    }
    for (number, job) in truth.iter() {
        let id = ids.id(*number);
        match found.get(number) {
            None => assert!(report.may_lack_jobs || report.lost.contains(&id), "{case}: {id} is lost silently"),
            Some(kept) => assert!(kept.1 == job.1 || report.held.contains(&id), "{case}: {id} has changed silently"),
        }
    }
    assert!(!report.gaps.is_empty() || found == *truth, "{case}");
    Some(report)
}

fn check_damage_everywhere() {
    for steps in [6, usize::MAX] {
        let (disk, truth) = written(&Vec::from_iter(script().into_iter().take(steps)));
        let segments = disk.list().unwrap();
        let mut reports = Vec::new();
        for &segment in &segments {
            for at in (0..disk.read(segment, 0, usize::MAX).unwrap().len()).step_by(13) {
                let case = format!("{steps} steps, byte {at} of segment {segment}");
                reports.extend(check(disk.flipped(segment, at, 4), &truth, &case));
                reports.extend(check(zeroed(&disk, segment, at, 60), &truth, &case));
                if Some(&segment) != segments.last() {
                    reports.extend(check(disk.truncated(segment, at), &truth, &case));
                }
            }
        }
        if segments.len() > 1 {
            assert!(check(disk.renamed(segments[0], None), &truth, "a missing segment").unwrap().may_lack_jobs);
        }
        assert!(reports.iter().any(|report| report.gaps.is_empty()), "no damage of a header alone");
        assert!(reports.iter().any(|report| !report.held.is_empty()));
    }
}

#[test]
fn after_any_damage_no_job_is_lost_or_rerun_silently() {
    check_damage_everywhere();
}

#[test]
fn the_same_holds_for_an_encrypted_log() {
    with_encryption(check_damage_everywhere);
}

fn in_batch(count: u64) -> JobWrite {
    let mut stored = StoredOptions::default();
    stored.options.batch = ServiceName::new("b");
    stored.options.identity = ServiceName::new("inputs");
    JobWrite::Put { number: number(count), spec: JobSpec { key: Some(stored.join(None)), ..spec(count) } }
}

/// Salvages a log from which the middle one of these writes is missing.
fn without_middle(script: [Vec<JobWrite>; 3]) -> (SalvageReport, Vec<StoredJob>) {
    let disk = SimLogDisk::default();
    let (mut log, _) = open(&disk, true).unwrap();
    log.sizes.segment = 1 << 20;
    run(&mut log, &script[..1], &mut ScriptOutcome::default());
    let middle = log.appender.written.end as usize;
    run(&mut log, &script[1..], &mut ScriptOutcome::default());
    let mut disk = zeroed(&disk, 1, middle, 8);
    (salvage(&mut disk).unwrap(), scan(&disk).unwrap().jobs)
}

#[test]
fn a_lost_end_holds_the_earlier_jobs_but_not_the_later_ones() {
    let (report, jobs) = without_middle([vec![in_batch(1), in_batch(2), end(2)], vec![end(1)], vec![in_batch(3)]]);
    assert_eq!(report.held, [JobIds::new(&master(), 1).id(number(1))]);
    assert_eq!((report.recovered, report.may_lack_jobs), (3, false));
    let jobs = &jobs[..3];
    assert_eq!(Vec::from_iter(jobs.iter().map(|job| may_start(&job.state))), [false, false, true]);
    assert!(jobs.iter().all(|job| job.age == Duration::from_secs(1)));
}

#[test]
fn a_replica_is_left_to_its_master() {
    let from = |count, master| {
        let mut stored = StoredOptions::default();
        let job_id = mutirao_wire::JobId::new(format!("first-1-{count}")).unwrap();
        let address = "127.0.0.1:1".parse().unwrap();
        stored.original = Some(mutirao_wire::Original { master, address, job_id, age: Duration::ZERO });
        JobWrite::Put { number: number(count), spec: JobSpec { key: Some(stored.join(None)), ..spec(count) } }
    };
    let other = mutirao_wire::ServerId::new("other").unwrap();
    let (report, jobs) = without_middle([vec![from(1, other), from(2, master())], vec![end(1)], vec![put(3)]]);
    assert_eq!(Vec::from_iter(jobs.iter().map(|job| may_start(&job.state))), [true, false, true]);
    assert_eq!(report.held.len(), 1);
}

#[test]
fn a_lost_submission_leaves_the_batch_incomplete() {
    let (report, jobs) = without_middle([vec![in_batch(1)], vec![in_batch(2), in_batch(3)], vec![end(2), put(4)]]);
    assert_eq!(report.lost, [JobIds::new(&master(), 1).id(number(2))]);
    assert!(report.may_lack_jobs && report.incomplete == [ServiceName::new("b").unwrap()]);
    let marker = jobs.last().unwrap();
    assert_eq!(marker.number.boot(), SALVAGE_BOOT);
    assert_eq!(ExpiredCounts::from_state(&marker.state), Some(ExpiredCounts::default().after_salvage()));
}

#[test]
fn a_batch_that_began_after_the_gap_is_complete() {
    let job = |count, batch, row: u32| {
        let mut stored = StoredOptions::default();
        stored.options.batch = ServiceName::new(batch);
        stored.options.row = mutirao_wire::Json::new(format!(r#"{{"N":{row}}}"#));
        JobWrite::Put { number: number(count), spec: JobSpec { key: Some(stored.join(None)), ..spec(count) } }
    };
    let after = vec![job(3, "headless", 2), job(4, "later", 1), job(5, "later", 2), job(6, "earlier", 1)];
    let (report, _) = without_middle([vec![job(1, "earlier", 1)], vec![job(2, "headless", 1)], after]);
    assert_eq!(report.incomplete, ["earlier", "headless"].map(|name| ServiceName::new(name).unwrap()));
}

#[test]
fn a_job_whose_new_inputs_may_be_lost_matches_no_update() {
    let (_, jobs) = without_middle([vec![in_batch(1), in_batch(2)], vec![in_batch(1)], vec![attempt(1, 2), end(2)]]);
    let has_identity =
        |job: &StoredJob| StoredOptions::split(job.spec.key.as_deref()).1.unwrap().options.identity.is_some();
    assert_eq!([&jobs[0], &jobs[1]].map(has_identity), [false, true]);
}

#[test]
fn an_interrupted_salvage_can_be_repeated() {
    let (disk, _) = written(&script());
    let damaged = || zeroed(&disk, disk.list().unwrap()[0], HEADER_BYTES - 10, 100);
    let mut whole = damaged();
    whole.fail(0, 0, DiskFault::Crash);
    salvage(&mut whole).unwrap();
    for point in 0..whole.operations() {
        let mut disk = damaged();
        disk.fail(point, 1, DiskFault::Crash);
        assert!(salvage(&mut disk).is_err());
        let mut disk = disk.power_cut(SurvivingWrites::Bytes(0));
        if scan(&disk).is_err() {
            salvage(&mut disk).unwrap();
        }
        assert_eq!(scan(&disk).unwrap().jobs, scan(&whole).unwrap().jobs, "crash at operation {point}");
    }
}
