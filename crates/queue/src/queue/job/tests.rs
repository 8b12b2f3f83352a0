//! Tests a job's size, attempt limits and stored duration.

use super::*;

fn job(attempts: u32) -> Box<Job> {
    let start = SignedTime::at(Time::ZERO);
    Job::new(NewJob {
        class: JobClassId::new(0),
        name_bytes: 8,
        params: Json::null(),
        key: None,
        priority: 4,
        timeout: Duration::from_secs(10),
        attempts,
        accepted: start,
        since: start,
        state: JobState::Queued,
    })
}

#[test]
fn a_million_jobs_fit_in_the_documented_memory() {
    // The allocator adds 8 bytes of overhead to each job.
    assert!(size_of::<Job>() <= 152, "{}", size_of::<Job>());
}

#[test]
fn the_attempt_limit_is_derived_from_the_attempt_count() {
    let mut job = job(3);
    let worker = ServerId::new("W1").unwrap();
    for (nth, limit) in [(1, 3), (2, 3), (3, 3), (4, 6), (6, 6), (7, 9)] {
        job.start_attempt(nth, &worker, SignedTime::at(Time::ZERO));
        assert_eq!(job.attempt_limit(), limit, "while attempt {nth} runs");
        assert_eq!(job.stored_state(), StoredState::Begun { attempt: nth, spared: 0, worker: "".into() });
    }
    job.state = JobState::Queued;
    job.attempt = 3;
    assert_eq!(job.attempt_limit(), 6, "all of the first round were begun");
    job.attempt = u32::MAX;
    assert_eq!(job.attempt_limit(), u32::MAX);
}

#[test]
fn preempted_attempts_do_not_count() {
    let mut job = job(2);
    let worker = ServerId::new("W1").unwrap();
    let run = |job: &mut Job, nth| {
        job.start_attempt(nth, &worker, SignedTime::at(Time::ZERO));
    };
    for nth in 1..=7 {
        run(&mut job, nth);
        assert_eq!(job.attempt_limit(), nth + 1, "both are left");
        job.mark_uncounted(nth);
        job.state = JobState::Queued;
    }
    assert_eq!(job.stored_state(), StoredState::Open { attempt: 7, spared: 7 }, "it is the same after a restart");
    run(&mut job, 8);
    assert_eq!((job.attempt_limit(), job.counted_attempts(8)), (9, 1));
    job.state = JobState::Queued;
    run(&mut job, 9);
    assert_eq!((job.attempt_limit(), job.counted_attempts(9)), (9, 2), "the last one");
    assert_eq!(job.retry_delay(Duration::from_secs(1), 9).as_secs(), 2, "the second failure");
}

#[test]
fn retry_delays_double_up_to_five_minutes_and_reset_each_round() {
    let job = job(20);
    let second = Duration::from_secs(1);
    let pauses: Vec<_> = [1, 2, 3, 9, 10, 20, 21].map(|nth| job.retry_delay(second, nth).as_secs()).into();
    assert_eq!(pauses, [1, 2, 4, 256, 300, 300, 1]);
    assert_eq!(job.retry_delay(Duration::ZERO, 5), Duration::ZERO);
}

#[test]
fn only_attempts_that_may_have_started_count() {
    let mut job = job(3);
    job.attempt = 1;
    assert!(job.may_have_started(1) && !job.may_have_started(2) && !job.may_have_started(0));
    assert!(!job.may_resume(1), "it failed");
    job.resumable = true;
    assert!(job.may_resume(1) && !job.may_resume(2));
    job.restored = true;
    assert!(job.may_resume(3) && !job.may_resume(4) && job.may_have_started(3) && !job.may_have_started(4));
}

#[test]
fn long_reasons_are_truncated_at_a_character_boundary() {
    let reason = truncate_reason("ç".repeat(MAX_REASON_BYTES));
    assert!(reason.len() <= MAX_REASON_BYTES + '…'.len_utf8() && reason.ends_with("ç…"));
    assert_eq!(&*truncate_reason("short".to_owned()), "short");
}

#[test]
fn an_attempt_of_a_year_is_not_overdue_and_its_duration_is_stored() {
    let year = mutirao_wire::MAX_JOB_TIME;
    let started = SignedTime::at(Time::ZERO);
    let mut long = job(1);
    long.timeout = micros(year);
    let mut restored = long.clone();
    assert_eq!(long.start_attempt(1, &ServerId::new("W1").unwrap(), started), started.after(year + TIMEOUT_MARGIN));
    long.end(FinalState::new(JobStatus::Ok, None, None), 1, None, started.after(year));
    let StoredState::Ended(stored) = long.stored_state() else { panic!("the job has ended") };
    restored.restore_end(*stored, JobStatus::Ok, started.after(year));
    assert_eq!(restored.last_run(started.after(year)), Some((started, year)));
}
