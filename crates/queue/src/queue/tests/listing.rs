//! Tests of paginated job listings.

use super::*;

#[test]
fn listings_are_paginated_in_order_of_acceptance() {
    let mut harness = QueueHarness::memory();
    let mut numbers: Vec<_> = (0..250).map(|_| harness.submit(job("query"))).collect();
    let mut query = JobsQuery { list: true, ..JobsQuery::default() };
    let mut seen = Vec::new();
    let mut more = true;
    while more {
        let (page, rest) = harness.queue.report().list(&query, harness.now);
        assert!(page.len() <= JOBS_PAGE && (!rest || !page.is_empty()));
        query.after = page.last().map(|view| view.job_id.clone());
        seen.extend(page.iter().map(|view| harness.queue.number(&view.job_id).unwrap()));
        more = rest;
    }
    assert_eq!(seen, numbers);

    let running = numbers.split_off(240);
    for number in running.iter() {
        harness.start(*number, "W1");
    }
    let only = |status, service: Option<&str>, after: Option<JobNumber>| {
        let service = service.map(name);
        let after = after.map(|number| harness.queue.id(number));
        let query = JobsQuery { list: true, status, service, after };
        harness
            .queue
            .report()
            .list(&query, harness.now)
            .0
            .iter()
            .map(|view| harness.queue.number(&view.job_id).unwrap())
            .collect()
    };
    let found: Vec<JobNumber> = only(Some(JobStatus::Running), None, None);
    assert_eq!(found, running);
    assert_eq!(only(Some(JobStatus::Running), Some("query"), Some(running[3])), running[4..]);
    assert!(only(Some(JobStatus::Ok), None, None).is_empty() && only(None, Some("other"), None).is_empty());
    let other_master = JobsQuery { after: JobId::new("elsewhere-1-1"), ..JobsQuery::default() };
    assert_eq!(harness.queue.report().list(&other_master, harness.now), (vec![], false));
}

#[test]
fn a_listing_shows_no_result_that_is_not_durable() {
    let mut harness = QueueHarness::durable();
    let (accepting, number) = {
        let number = harness.submit(job("query"));
        harness.written();
        (harness.submit(job("query")), number)
    };
    let assignment = harness.start(number, "W1");
    harness.queue.on_assignment_sent(&assignment.attempt, harness.now);
    harness.finish(&assignment.attempt, "W1", done());
    let (page, more) = harness.queue.report().list(&JobsQuery::default(), harness.now);
    assert_eq!((page.len(), more), (1, false), "{accepting:?} is not accepted yet");
    assert_eq!((page[0].status, &page[0].result), (JobStatus::Running, &None));
    let ended = JobsQuery { status: Some(JobStatus::Ok), ..JobsQuery::default() };
    assert_eq!(harness.queue.report().list(&ended, harness.now).0.len(), 0);
    harness.written();
    assert_eq!(harness.queue.report().list(&ended, harness.now).0.len(), 1);
}
