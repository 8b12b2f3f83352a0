//! Tests of jobs with in-place datasets, which are read on the worker instead of being transferred.

use mutirao_wire::cause::Cause;

use super::*;
use crate::queue::{AlternativeWorkers, FailureSite};

#[test]
fn a_job_does_not_wait_for_a_worker_that_lacks_its_dataset_because_other_jobs_succeed_there() {
    let mut harness = QueueHarness::memory();
    let [good, lacking] = [(); 2].map(|()| harness.submit(job("shell")));
    let own = worker("W1");
    let attempt = harness.start_and_persist(good, "W1").attempt;
    harness.queue.finish(&attempt, &own, Outcome::Ok(Json::null()), harness.now);
    let site = FailureSite { worker: &own, name: "W1".to_owned(), lender: None };
    let others = AlternativeWorkers { local: vec![own.clone()], may_borrow: true };
    // The job stays queued during the worker's first backoff, which gives lenders time to offer another worker.
    for status in [JobStatus::Queued, JobStatus::Nok] {
        let attempt = harness.start_and_persist(lacking, "W1").attempt;
        let outcome = Outcome::Failed { detail: String::new(), result: None, retry: false };
        harness.queue.on_attempt_failed(&attempt, &site, outcome, Cause::NoDataset, &others, harness.now);
        assert_eq!(harness.queue.table.get(lacking).unwrap().status(), Some(status));
        harness.queue.review_failures(&|_, _| others.clone(), harness.now + SECOND * 3);
    }
}
