//! What the record of a job says about its attempts.

use mutirao_wire::{Progress, RecordsQuery};

use super::*;

#[test]
fn only_the_output_of_the_running_attempt_is_shown_and_only_on_request() {
    let shown = |harness: &Harness, output| {
        let query = literal!(RecordsQuery { output, ..RecordsQuery::default() });
        harness.queue.records(&query, &|_| None, harness.now).jobs.remove(0).view.result
    };
    let mut harness = Harness::memory();
    let number = harness.submit(job("shell"));
    let attempt = harness.start(number, "W1").attempt;
    harness.queue.progress(Progress { attempt: attempt.clone(), result: Json::string("so far") }, harness.now);
    assert_eq!((shown(&harness, true), shown(&harness, false)), (Some(Json::string("so far")), None));
    harness.queue.lost(&attempt, Loss::TakenAway, "recalled", harness.now);
    harness.start(number, "W2");
    assert_eq!(shown(&harness, true), None);
}
