//! A running job goes on when its limits are raised, and while its client sleeps.

use std::fs;

use rustix::process::Signal;

use crate::batch::{Desk, has};
use crate::support::process::Process;
use crate::support::wait_until;

/// Writes a script that notes its start, and waits for the file `go` before it runs `rest`.
fn script(desk: &Desk, rest: &str) -> String {
    let dir = desk.directory.path();
    let text = format!("cd {}; echo x >> starts; until test -e go; do sleep 0.05; done; {rest}", dir.display());
    fs::write(dir.join("job.sh"), text).unwrap();
    dir.join("job.sh").display().to_string()
}

fn wait_file(desk: &Desk, name: &str) {
    wait_until(name, || desk.directory.path().join(name).exists());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn higher_limits_apply_to_a_running_job() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    let job = script(&desk, "sleep 5; dd if=/dev/zero bs=60M count=1 | sleep 1");
    let update = |options: &str| desk.exits(0, &format!("submit --batch b --update {options} -- sh {job}"), "").1;
    update("--job-timeout 5 --memory 30M");
    wait_file(&desk, "starts");
    has(&update("--job-timeout 60 --memory 200M --priority 9"), "1 kept, 0 to run, options of 1 changed in place");
    desk.touch("go");
    update("--job-timeout 60 --memory 200M --wait");
    assert_eq!(desk.read("starts"), "x\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_ends_while_its_client_sleeps_and_no_output_is_lost() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    let job = script(&desk, "seq -f %0999g 6000; touch ended");
    let mut client = Process::spawn(&mut desk.command(&["submit", "--wait", "--", "sh", &job]));
    wait_file(&desk, "starts");
    client.signal(Signal::STOP);
    desk.touch("go");
    wait_file(&desk, "ended");
    client.signal(Signal::CONT);
    assert!(client.wait().0.success());
    wait_until("all lines are read", || client.stdout.lines().len() == 6000);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn saving_a_running_job_keeps_the_users_edits() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    let dir = desk.directory.path();
    let write = |name: &str, text: &str| fs::write(dir.join(name), text).unwrap();
    write("sim.sh", &format!("echo job > log; touch {}/started; sleep 1000", dir.display()));
    desk.exits(0, "submit --key k --input sim.sh -- sh sim.sh", "");
    wait_file(&desk, "started");
    write("sim.sh", "edited");
    write("log", "mine");
    has(&desk.exits(0, "job show --key k --files --output-dir .", "").1, r#"not replaced: "sim.sh";"#);
    assert_eq!(["sim.sh", "log", ".log.edited-1"].map(|name| desk.read(name)), ["edited", "job\n", "mine"]);
}
