//! Tests a worker that runs as PID 1 of a namespace, as in a container.

use serde_json::json;

use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::TestProcess;
use crate::support::wait_until;

#[test]
#[ignore = "needs root and unshare: .ci/run root"]
fn a_worker_that_is_process_1_reaps_what_its_jobs_leave_behind() {
    let mut unshare = std::process::Command::new("unshare");
    unshare.args(["--map-root-user", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]);
    let master = TestMaster::start(&[]);
    let plain = worker_command(&master.address(), "w1", &["--allow-exec"]);
    let _worker = TestProcess::spawn(unshare.arg(plain.get_program()).args(plain.get_args()));
    master.wait_worker("w1", "IDLE");
    let run = |line: &str| {
        let result = master.result(&master.submit("shell.run", json!({"line": line})));
        (result["RESULT"]["EXIT"].as_i64(), result["RESULT"]["STDOUT"].as_str().unwrap_or_default().to_owned())
    };
    for exit in 0..10 {
        // The background process is orphaned, so process 1 adopts it. The job's own exit status must not be lost.
        assert_eq!(run(&format!("(sleep 0.01 &); sleep 0.03; exit {exit}")).0, Some(exit));
    }
    let zombies = "grep -l '^State:.Z' /proc/[0-9]*/status 2>/dev/null | wc -l";
    wait_until("the zombies to be gone", || run(zombies).1.trim() == "0");
}
