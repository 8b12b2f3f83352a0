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
    let line = "echo $ATTEMPT > attempt$ATTEMPT; while [ $ATTEMPT = 1 ] && [ -e attempt1 ]; do sleep 0.05; done";
    let job = pair.beta.submit("shell", json!({"line": line}));
    let seen = |pair: &MasterPair, nth: u32| fs::read_to_string(pair.dir.path().join(format!("attempt{nth}"))).ok();
    wait_until("the first start", || seen(&pair, 1).is_some_and(|text| !text.is_empty()));
    pair.worker.kill();
    pair.beta.crash();
    pair.restart_worker();
    assert_eq!(pair.beta.result(&job)["STATUS"], "OK");
    assert_eq!([1, 2, 3].map(|nth| seen(&pair, nth)), [Some("1\n".to_owned()), Some("2\n".to_owned()), None]);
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
