//! Tests retrying jobs with changed limits and inputs.

use std::fs;

use mutirao::{Client, JobId, RetryOptions};
use serde_json::json;

use crate::batch::{CliFixture, assert_contains};
use crate::support::farm::{TestMaster, worker};
use crate::support::keys::TestSecret;
use crate::support::process::{TestProcess, command, succeeds};
use crate::support::shell::words;
use crate::support::wait_until;

fn write(fixture: &CliFixture, file: &str, text: &str) {
    fs::write(fixture.directory.path().join(file), text).unwrap();
}

#[test]
fn a_batch_gets_a_corrected_script_and_keeps_its_other_inputs_through_a_restart() {
    let mut fixture = CliFixture::new(&[]);
    let mut first = fixture.worker("2");
    for (file, text) in [("job.sh", "grep a $1"), ("1", "a"), ("2", "b"), ("3", "c")] {
        write(&fixture, file, text);
    }
    fixture.exits(1, "each --batch b --input job.sh --input {} 'sh job.sh {}' ::: 1..3", "");
    write(&fixture, "job.sh", "echo $(cat $1) $JOB_SLOTS $JOB_MEMORY");
    assert_contains(&fixture.exits(1, "batch retry b --wait", "").1, "uses the input files that were sent before");
    first.kill();
    assert_contains(&fixture.exits(1, "batch retry b --input absent", "").1, "absent");
    assert_eq!(fixture.node("batch retry b --input job.sh --slots 2"), "2 queued again\n");
    fixture.node("batch cancel b");
    assert_contains(&fixture.exits(0, "batch retry b", "").1, "--cancelled");
    assert_eq!(fixture.node("batch retry b --cancelled --memory 64M --job-timeout 77"), "2 queued again\n");
    fixture.master.crash();
    let _second = fixture.worker("2");
    assert_eq!(fixture.node("submit --wait --after b -- cat after/b.stdout"), "a\nb 2 67108864\nc 2 67108864\n");
    assert_eq!(fixture.jobs("--batch b")[2]["TIMEOUT_MS"], 77_000);

    fixture.exits(1, "each --batch here false ::: 1", "");
    assert_contains(&fixture.exits(1, "batch retry here --input job.sh", "").1, "takes no new inputs");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_update_keeps_no_job_that_was_retried_with_other_inputs() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    let update = "each --batch b --update --input job.sh 'sh job.sh' ::: 1";
    write(&fixture, "job.sh", "false");
    fixture.exits(1, update, "");
    write(&fixture, "job.sh", "true");
    fixture.node("batch retry b --input job.sh --wait");
    write(&fixture, "job.sh", "false");
    fixture.exits(1, update, "");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_copy_of_a_job_is_changed_too() {
    let options = ["--interval", "0.2", "--timeout", "2", "--lend", "nobody"];
    let mut fixture = CliFixture { master: TestMaster::start(&options), directory: tempfile::tempdir().unwrap() };
    let backup = TestMaster::start(&[&options[..], &["--peer", &fixture.master.address()]].concat());
    let probe = json!({"TASK": "SUBMIT", "SERVICE": "sleep", "COPIES": 2});
    wait_until("a second master", || fixture.master.ask(&probe)["RESPONSE"] == "OK");
    write(&fixture, "data", "old");
    let printed = fixture.node("submit --copies 2 --input data -- cat data");
    let job = JobId::new(printed.split(' ').next().unwrap()).unwrap();
    write(&fixture, "data", "new");
    let mut client = Client::new(fixture.master.address()).unwrap();
    client.cancel(&job).unwrap();
    let changes = RetryOptions { cancelled: true, ..Default::default() };
    client.retry(&job, &changes, &[&fixture.directory.path().join("data")]).unwrap();
    fixture.master.node.process.kill();
    let _worker = worker(&backup, "w", &["--allow-exec"]);
    assert_eq!(backup.result(job.as_str())["RESULT"]["STDOUT"], "new");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_user_changes_only_its_own_jobs() {
    let keys = TestSecret::new();
    let master = keys.master(&[]);
    let to = master.address();
    let worker = format!("worker --master {to} --port 0 --ephemeral --allow-exec --secret-file {}", keys.path);
    let _worker = TestProcess::spawn(&mut command(words(&worker)));
    let run = |user: &str, line: &str| {
        let token = format!("admin token --secret-file {} --subject {user} --role user --method shell.run", keys.path);
        let file = keys.file(user, succeeds(&mut command(words(&token))).trim());
        let output = command(words(line)).env("NODE_TO", &to).env("NODE_TOKEN_FILE", file).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let printed = run("ana", "submit --input Cargo.toml -- cat forgotten");
    let job = printed.split(' ').next().unwrap();
    assert_contains(&run("ana", &format!("job show {job} --wait")), "NOK");
    let retry = format!("job retry {job} --input {}", keys.file("forgotten", "found"));
    assert_contains(&run("bob", &retry), "NOT_FOUND");
    assert_contains(&run("ana", &retry), "none with these names: \"forgotten\"");
    assert_contains(&run("ana", &format!("job show {job} --wait")), "\"found");
}
