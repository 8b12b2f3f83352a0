//! Tests of jobs whose datasets stay in place.

use mutirao_wire::cause::Cause;

use super::*;
use crate::queue::{Others, Site};

#[test]
fn a_job_does_not_wait_for_a_worker_that_lacks_its_dataset_because_other_jobs_succeed_there() {
    let mut harness = Harness::memory();
    let [good, lacking] = [(); 2].map(|()| harness.submit(job("shell")));
    let own = worker("W1");
    let attempt = harness.begin(good, "W1").attempt;
    harness.queue.finish(&attempt, &own, Outcome::Ok(Json::null()), harness.now);
    let site = Site { worker: &own, name: "W1".to_owned(), owner: None };
    let others = Others { own: vec![own.clone()], may_borrow: true };
    // The first pause gives lenders time to offer a worker.
    for status in [JobStatus::Queued, JobStatus::Nok] {
        let attempt = harness.begin(lacking, "W1").attempt;
        let outcome = Outcome::Failed { detail: String::new(), result: None, retry: false };
        harness.queue.failed(&attempt, &site, outcome, Cause::NoDataset, &others, harness.now);
        assert_eq!(harness.queue.table.get(lacking).unwrap().status(), Some(status));
        harness.queue.review(&|_, _| others.clone(), harness.now + SECOND * 3);
    }
}
