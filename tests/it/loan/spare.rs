//! Tests lending from a machine whose only CPU core is kept busy by its owner.

use std::fs;
use std::process::Command;

use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::{TestProcess, command, succeeds};
use crate::support::wait::{GUEST_DEADLINE, wait_until, wait_within};

#[test]
#[ignore = "needs Landlock and taskset: .ci/run ignored"]
fn a_busy_lender_runs_only_jobs_that_cannot_run_elsewhere() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| format!("{}/{name}", dir.path().display());
    let secret = format!("--secret-file={}", path("secret"));
    succeeds(&mut command(["admin", "secret", &path("secret")]));
    let token = succeeds(&mut command(["admin", "token", &secret, "--role=neighbour", "--confined"]));
    fs::write(path("token"), token).unwrap();
    let lender = TestMaster::start(&[&secret]);
    let home = TestMaster::start(&["--neighbour", &format!("{},token-file={}", lender.address(), path("token"))]);
    let core = rustix::thread::sched_getcpu().to_string();
    let on_core = |words: &[&str]| TestProcess::spawn(Command::new("taskset").args(["-c", &core]).args(words));
    let _owner = on_core(&["sh", "-c", "while :; do :; done"]);
    let program = env!("CARGO_BIN_EXE_mutirao");
    let _desk = on_core(&[program, "worker", "--master", &lender.address(), &secret, "--allow-exec", "--ephemeral"]);
    let why = "its owner's programs are using all cores";
    wait_until("the lender to be busy", || lender.node.ok(&format!("member ls {secret}")).contains(why));

    let submit = || {
        let line = [
            "submit",
            "--to",
            &home.address(),
            "--neighbours",
            "--attempts=1",
            "--workdir=.",
            "shell.run",
            "--",
            "sha1sum",
            "/dev/zero",
        ];
        succeeds(&mut command(line)).split_whitespace().next().unwrap().to_owned()
    };
    let says = |job: &str, text: &str| {
        wait_within(GUEST_DEADLINE, text, || home.node.ok(&format!("why {job}")).contains(text).then_some(()));
    };
    let job = submit();
    says(&job, "runs on worker");
    let _own = TestProcess::spawn(&mut worker_command(&home.address(), "own-room", &["--allow-exec", "--slots=1"]));
    says(&job, "runs on worker own-room");
    says(&submit(), "has no free core");
}
