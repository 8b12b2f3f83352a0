//! Speculative execution: an idle local worker duplicates a guest job that never finishes. Also tests what a job takes
//! from a neighbour's checkpoint.

use std::fs;

use serde_json::json;
use tempfile::TempDir;

use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::{TestProcess, command, succeeds};
use crate::support::wait::wait_until;

const ONE_SLOT: [&str; 3] = ["--allow-exec", "--slots", "1"];

/// A borrower without workers, and a neighbour that sandboxes its guests.
struct SandboxedNeighbours {
    home: TestMaster,
    lender: TestMaster,
    dir: TempDir,
}

impl SandboxedNeighbours {
    fn start() -> SandboxedNeighbours {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| format!("{}/{name}", dir.path().display());
        let admin = |line: &str| succeeds(command(line.split(' ')).current_dir(&dir));
        admin("admin secret secret");
        fs::write(path("token"), admin("admin token --secret-file secret --role neighbour --confined")).unwrap();
        let lender = TestMaster::start(&["--secret-file", &path("secret")]);
        let home = TestMaster::start(&["--neighbour", &format!("{},token-file={}", lender.address(), path("token"))]);
        SandboxedNeighbours { home, lender, dir }
    }

    fn helper(&self, name: &str, options: &[&str]) -> TestProcess {
        let secret = self.dir.path().join("secret");
        let mut helper = worker_command(&self.lender.address(), name, &ONE_SLOT);
        TestProcess::spawn(helper.args(options).arg("--secret-file").arg(secret))
    }

    /// Starts a local worker without waiting for it to be idle, because it may start a speculative attempt immediately.
    fn own_worker(&self) -> TestProcess {
        TestProcess::spawn(&mut worker_command(&self.home.address(), "own", &ONE_SLOT))
    }

    fn wait_running(&self, count: u64) {
        wait_until("the guests to start", || self.home.count("RUNNING") == count);
    }
}

#[test]
#[ignore = "needs Landlock: .ci/run ignored"]
fn a_sandboxed_speculative_attempt_ends_the_batch_with_only_its_own_files_and_lines() {
    for options in ["--attempts=2", "--checkpoint=state"] {
        let labs = SandboxedNeighbours::start();
        let _helper = labs.helper("helper", &[]);
        fs::write(labs.dir.path().join("data"), "").unwrap();
        let line =
            "seq $ATTEMPT | tee state >out; echo $ATTEMPT; test $ATTEMPT = 1 && sleep 1000; echo $JOB_CONFINED; : {}";
        let mut each = labs.home.node.command("each --neighbours --input data --output out");
        each.args([options, line, ":::", "1"]).current_dir(&labs.dir);
        let client = std::thread::spawn(move || succeeds(&mut each));
        labs.wait_running(1);
        let _own = labs.own_worker();
        // The speculative attempt repeats the first line of the original if that has saved a checkpoint in time.
        let printed = client.join().unwrap();
        let is_resumed = options.contains("checkpoint") && printed == "1\n1000001\n1\n";
        assert!(is_resumed || printed == "1000001\n1\n", "{printed}");
        assert!(fs::read_to_string(labs.dir.path().join("out")).unwrap().ends_with("\n1000001\n"));
    }
}

#[test]
#[ignore = "needs Landlock: .ci/run ignored"]
fn a_job_takes_only_data_home_from_the_checkpoint_of_a_neighbour() {
    let labs = SandboxedNeighbours::start();
    let helper = labs.helper("helper", &[]);
    let jobs = ["rows.csv", "json.py"].map(|file| {
        let line = format!("echo $ATTEMPT >> {file}; cat {file}; echo 1 > state; test $ATTEMPT = 3");
        let mut submit = labs.home.node.command("submit --neighbours --checkpoint state --attempts 2 --retry-on-exit");
        let job = succeeds(submit.args(["--", "sh", "-c", &line])).split_whitespace().next().unwrap().to_owned();
        assert_eq!(labs.home.result(&job)["RESULT"]["STDOUT"], "1\n1\n2\n");
        job
    });
    drop(helper);
    let _own = labs.own_worker();
    labs.home.wait_worker("own", "IDLE");
    let printed = jobs.map(|job| {
        labs.home.ask(&json!({"TASK": "RETRY", "JOB_ID": job}));
        labs.home.result(&job)["RESULT"]["STDOUT"].clone()
    });
    assert_eq!(printed, ["1\n1\n2\n1\n2\n3\n", "3\n"]);
}

#[test]
#[ignore = "needs Landlock: .ci/run ignored"]
fn a_speculative_attempt_gives_way_and_a_guest_with_a_network_gets_none() {
    let labs = SandboxedNeighbours::start();
    let home = &labs.home;
    let _open = labs.helper("open", &["--guest-network"]);
    // This job is older, so it would be the first to get a speculative attempt.
    home.submit("shell", json!({"line": "test $ATTEMPT != 1 || sleep 1000"}));
    labs.wait_running(1);
    let _isolated = labs.helper("isolated", &[]);
    let raced = home.submit("shell", json!({"line": "test $ATTEMPT = 2000001 || sleep 1000"}));
    labs.wait_running(2);
    let _own = labs.own_worker();
    home.wait_worker("own", "BUSY");
    assert_eq!(home.guest_result(&home.submit("shell", json!({"line": "true"})))["STATUS"], "OK");
    let end = home.guest_result(&raced);
    assert_eq!((&end["STATUS"], &end["ATTEMPT"]), (&json!("OK"), &json!(1)), "{end}");
    assert_eq!(home.count("RUNNING"), 1);
}
