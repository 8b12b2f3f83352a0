//! Tests that a running job continues when its limits are raised, and while its client is suspended.

use std::fs;

use rustix::process::Signal;

use crate::batch::{CliFixture, assert_contains};
use crate::support::process::TestProcess;
use crate::support::wait_until;

/// Writes a script that logs its start, waits for the file `go`, and then runs `rest`.
fn script(fixture: &CliFixture, rest: &str) -> String {
    let dir = fixture.directory.path();
    let text = format!("cd {}; echo x >> starts; until test -e go; do sleep 0.05; done; {rest}", dir.display());
    fs::write(dir.join("job.sh"), text).unwrap();
    dir.join("job.sh").display().to_string()
}

fn wait_file(fixture: &CliFixture, name: &str) {
    wait_until(name, || fixture.directory.path().join(name).exists());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn higher_limits_apply_to_a_running_job() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    let job = script(&fixture, "sleep 5; dd if=/dev/zero bs=60M count=1 | sleep 1");
    let update = |options: &str| fixture.exits(0, &format!("submit --batch b --update {options} -- sh {job}"), "").1;
    update("--job-timeout 5 --memory 30M");
    wait_file(&fixture, "starts");
    assert_contains(
        &update("--job-timeout 60 --memory 200M --priority 9"),
        "1 kept, 0 to run, options of 1 changed in place",
    );
    fixture.touch("go");
    fixture.node("batch results b --wait");
    assert_eq!(fixture.read("starts"), "x\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_ends_while_its_client_sleeps_and_no_output_is_lost() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    let job = script(&fixture, "seq -f %0999g 6000; touch ended");
    let mut client = TestProcess::spawn(&mut fixture.command(&["submit", "--wait", "--", "sh", &job]));
    wait_file(&fixture, "starts");
    client.signal(Signal::STOP);
    fixture.touch("go");
    wait_file(&fixture, "ended");
    client.signal(Signal::CONT);
    assert!(client.wait().0.success());
    wait_until("all lines are read", || client.stdout.lines().len() == 6000);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn saving_a_running_job_keeps_the_users_edits() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    let dir = fixture.directory.path();
    let write = |name: &str, text: &str| fs::write(dir.join(name), text).unwrap();
    write("sim.sh", &format!("echo job > log; touch {}/started; sleep 1000", dir.display()));
    fixture.exits(0, "submit --key k --input sim.sh -- sh sim.sh", "");
    wait_file(&fixture, "started");
    write("sim.sh", "edited");
    write("log", "mine");
    assert_contains(&fixture.exits(0, "job show --key k --files --output-dir .", "").1, r#"not replaced: "sim.sh";"#);
    assert_eq!(["sim.sh", "log", ".log.edited-1"].map(|name| fixture.read(name)), ["edited", "job\n", "mine"]);
}
