//! Tests of the client-visible job status while a change is not yet persisted or sent to the worker.

use mutirao_wire::timeline::TimelineQuery;
use mutirao_wire::{JobCounts, RecordsQuery};

use super::*;
use crate::history::History;

/// A queue with one accepted job, which has a batch, an owner and perhaps a named queue.
fn with_one_job(queue: Option<&str>) -> (QueueHarness, JobNumber) {
    let mut harness = QueueHarness::durable();
    harness.queue.flush_completions(&mut History::default(), harness.now);
    let options = JobOptions {
        batch: Some(name("photos")),
        queue: queue.map(name),
        owner: Some("ana".into()),
        ..JobOptions::default()
    };
    let submitted = harness.queue.submit_with(job("query"), Some(&options), harness.now);
    let Ok(SubmitResult::New(number)) = submitted else { panic!("{submitted:?}") };
    harness.collect();
    harness.written();
    (harness, number)
}

/// Checks that all lists and counts show the only job with this status.
#[track_caller]
fn assert_shown(harness: &QueueHarness, number: JobNumber, status: JobStatus) {
    let QueueHarness { queue, now, .. } = harness;
    let expected = crate::queue::subtotals::counts_by(|counted| u64::from(counted == status));
    assert_eq!(queue.report().shown_view(number, *now, false).unwrap().status, status);
    assert_eq!(queue.jobs().listed_counts(), expected);
    assert_eq!(queue.jobs().user_counts("ana").0, expected);
    assert_eq!(queue.clone().list_batches(&NamesQuery::default(), *now).batches[0].counts, expected);
    let queues = queue.shares().list(&NamesQuery::default(), |_, _| true).queues;
    let in_queues: Vec<_> = queues.iter().map(|view| view.counts).filter(|it| *it != JobCounts::default()).collect();
    assert_eq!(in_queues, [expected]);
    assert_eq!(queue.jobs().shown_running(), expected.running);
    assert_eq!(queue.finished_counts(), (expected.ok, expected.nok + expected.buried));
    for asked in JobStatus::ALL {
        let count = usize::from(asked == status);
        assert_eq!(queue.jobs().counts_by_service()[0].current(asked), count as u64, "{asked:?}");
        let query = JobsQuery { list: true, status: Some(asked), ..JobsQuery::default() };
        assert_eq!(queue.report().list(&query, *now).0.len(), count, "{asked:?}");
        let query = RecordsQuery { status: Some(asked), newest: Some(5), ..RecordsQuery::default() };
        assert_eq!(queue.report().records(&query, &|_| None, *now).jobs.len(), count, "{asked:?}");
    }
}

/// How many attempts TIMELINE lists as running, or as ended.
fn spans(harness: &QueueHarness, running: bool) -> usize {
    let query = TimelineQuery { running, ..TimelineQuery::default() };
    harness.queue.report().timeline(&query, &|_| None, harness.now + SECOND).attempts.len() / 6
}

#[test]
fn a_job_is_shown_as_queued_until_its_start_is_stored() {
    for queue in [None, Some("night")] {
        let (mut harness, number) = with_one_job(queue);
        harness.start(number, "W1");
        assert_shown(&harness, number, JobStatus::Queued);
        let view = harness.queue.report().shown_view(number, harness.now, false).unwrap();
        assert_eq!((view.attempt, view.worker, spans(&harness, true)), (0, None, 0));
        assert_eq!(view.reason.unwrap(), "waits until its start is stored on disk, and then goes to worker W1");
        harness.written();
        assert_shown(&harness, number, JobStatus::Running);
        assert_eq!(spans(&harness, true), 1);
    }
}

#[test]
fn a_job_is_shown_as_running_until_its_end_is_stored() {
    for queue in [None, Some("night")] {
        let (mut harness, number) = with_one_job(queue);
        let assignment = harness.start_and_persist(number, "W1");
        harness.finish(&assignment.attempt, "W1", done());
        harness.write_failed(harness.last_seq.0, harness.last_seq.0);
        harness.advance(SECOND);
        let ends = |harness: &QueueHarness| harness.queue.jobs().counts_by_service()[0].finished(JobStatus::Ok);
        assert_shown(&harness, number, JobStatus::Running);
        assert_eq!((ends(&harness), spans(&harness, false)), (0, 0));
        harness.written();
        assert_shown(&harness, number, JobStatus::Ok);
        assert_eq!((ends(&harness), spans(&harness, false)), (1, 1));
    }
}

#[test]
fn a_job_that_is_buried_and_cancelled_while_it_waits_is_never_shown_as_running() {
    let (mut harness, number) = with_one_job(None);
    harness.queue.bury(number, harness.now).unwrap();
    harness.collect();
    assert_shown(&harness, number, JobStatus::Queued);
    harness.written();
    harness.queue.cancel(number, harness.now).unwrap();
    harness.collect();
    assert_shown(&harness, number, JobStatus::Buried);
    harness.written();
    assert_shown(&harness, number, JobStatus::Cancelled);
}

#[test]
fn an_exclusive_job_is_shown_as_queued_until_it_is_sent_to_its_worker_or_lender() {
    for is_borrowed in [false, true] {
        let (mut harness, number) = with_one_job(None);
        for _ in 0..2 {
            let assignment = harness.start_and_persist(number, "W1");
            harness.queue.on_attempt_lost(&assignment.attempt, AttemptLoss::WorkerDiedShared, "gone", harness.now);
        }
        let assignment = harness.start(number, "W1");
        assert!(harness.queue.start_gate(number).must_run_alone);
        if is_borrowed {
            harness.queue.on_assigned_to_lender(number);
        }
        assert_shown(&harness, number, JobStatus::Queued);
        harness.written();
        if !is_borrowed {
            assert_shown(&harness, number, JobStatus::Queued);
            harness.queue.on_assignment_sent(&assignment.attempt, harness.now);
        }
        assert_shown(&harness, number, JobStatus::Running);
    }
}
