//! Tests job attempts with real processes: their numbering across restarts, and jobs whose workers crash.

use std::fs;

use serde_json::json;

use crate::support::slots::MasterPair;
use crate::support::timeouts::EXPIRING;
use crate::support::wait_until;

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_sees_a_new_attempt_after_its_master_and_its_worker_were_killed() {
    let mut pair = MasterPair::start(1, &EXPIRING);
    let line = "echo $ATTEMPT >> attempts; while [ $ATTEMPT = 1 ] && [ -e attempts ]; do sleep 0.05; done";
    let job = pair.beta.submit("shell", json!({"line": line}));
    let file = pair.dir.path().join("attempts");
    wait_until("the first start", || fs::read_to_string(&file).is_ok_and(|text| !text.is_empty()));
    pair.worker.kill();
    pair.beta.crash();
    pair.restart_worker();
    assert_eq!(pair.beta.result(&job)["STATUS"], "OK");
    assert_eq!(fs::read_to_string(&file).unwrap(), "1\n2\n");
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn only_the_job_whose_worker_goes_down_while_it_runs_alone_is_buried() {
    for is_borrowed in [false, true] {
        let mut pair = MasterPair::start(2, &EXPIRING);
        let names = ["one", "two"];
        let jobs = names.map(|name| pair.gated(if is_borrowed { &pair.alpha } else { &pair.beta }, name));
        names.iter().for_each(|name| pair.wait_starts(name, 1));
        pair.worker.kill();
        pair.restart_worker();
        wait_until("a second start", || names.iter().any(|name| pair.starts(name) == 2));
        let guilty = usize::from(pair.starts("two") == 2);
        pair.worker.kill();
        pair.open(names[1 - guilty]);
        pair.restart_worker();
        let master = if is_borrowed { &pair.alpha } else { &pair.beta };
        let buried = master.result(&jobs[guilty]);
        assert_eq!(buried["STATUS"], "BURIED", "{buried}");
        assert!(buried["REASON"].as_str().unwrap().contains("went down while running only this job"), "{buried}");
        assert_eq!(master.result(&jobs[1 - guilty])["STATUS"], "OK");
    }
}
