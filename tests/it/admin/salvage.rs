//! Tests `mutirao admin salvage` with a real master.

use std::fs;

use serde_json::json;

use crate::support::farm::{TestMaster, worker};
use crate::support::process::EXIT_STATE_IN_USE;
use crate::support::site::SecuredDir;
use crate::support::wait_until;

#[test]
fn zeroes_in_the_job_log_cost_only_their_jobs_and_nothing_runs_again_unasked() {
    let site = SecuredDir::new();
    let mut master = TestMaster::start(&[]);
    let to = master.address();
    let salvage = format!("admin salvage --data-dir {}", master.directory().display());
    let submit = |master: &TestMaster, word: &str| {
        let request = json!({"TASK": "SUBMIT", "SERVICE": "sleep", "BATCH": "b", "PARAMS": {"ms": 0, "word": word}});
        master.ask(&request)["JOB_ID"].as_str().unwrap().to_owned()
    };
    let [before, lost, after] = ["before", "damaged", "after"].map(|word| submit(&master, word));
    site.fails(&salvage, EXIT_STATE_IN_USE, "stop it first");
    master.node.process.kill();
    assert!(site.ok(&salvage).contains("is intact"));

    let log = master.state("jobs/jobs-00000001.log");
    let mut bytes = fs::read(&log).unwrap();
    let at = memchr::memmem::find(&bytes, b"damaged").unwrap();
    bytes[at..at + 7].fill(0);
    fs::write(&log, &bytes).unwrap();
    let start = format!("master --port {} --data-dir {}", master.node.port, master.directory().display());
    site.fails(&start, 5, "admin salvage --data-dir");
    let report = site.ok(&salvage);
    assert!(report.contains("jobs recovered: 2") && report.contains(&format!("on hold: 1 ({before})")), "{report}");
    assert_eq!(fs::read(master.state("replaced-1/jobs/jobs-00000001.log")).unwrap(), bytes);

    master.crash();
    let _worker = worker(&master, "w", &[]);
    let job = |id: &str| master.ask(&json!({"TASK": "RESULT", "JOB_ID": id}));
    wait_until("the later job to run", || job(&after)["STATUS"] == "OK");
    assert_eq!(job(&before)["STATUS"], "BURIED");
    site.ok(&format!("job retry {before} --to {to}"));
    wait_until("the retry to run", || job(&before)["STATUS"] == "OK");
    assert!(job(&before)["ATTEMPT"].as_u64().unwrap() > 10_000);
    assert!(![&before, &lost, &after].contains(&&submit(&master, "new")));
    site.fails(&format!("batch results b --wait --to {to}"), 1, "may be missing jobs");
    site.ok(&format!("batch close b --to {to}"));
    site.ok(&format!("batch results b --wait --to {to}"));
}
