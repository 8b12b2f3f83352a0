//! Inspecting the files of a running or cancelled job, and reproducing a job.

use crate::batch::assert_contains;
use crate::support::farm::{TestMaster, worker};
use crate::support::process::succeeds;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::slots::MasterPair;
use crate::support::wait_until;

fn run(site: &SecuredDir, master: &TestMaster, lines: &str) -> String {
    succeeds(site.shell(lines).env("NODE_TO", master.address()))
}

fn inspect_and_cancel(master: &TestMaster) {
    let site = SecuredDir::new();
    let run = |lines: &str| run(&site, master, lines);
    run(r#"echo 'mkdir d; echo one > d/log; ln -s $SITE up; ln -s $SITE/job.py link; mkfifo pipe
            trap "sleep 0.3; echo last >> d/log; rm up link pipe; exit" TERM; touch $SITE/began
            while :; do sleep 0.1; done' > job.py
        node submit --key k --stop-within 20 --env SITE=$SITE --input job.py -- sh job.py"#);
    wait_until("the job", || site.path("began").exists());
    let show = format!("job show --to {} --key k", master.address());
    assert_contains(&run("node job show --key k --files"), "job.py - link - pipe - up");
    for path in ["link", "up/job.py", "pipe"] {
        site.fails(&format!("{show} --file {path}"), 1, "not a readable regular file");
    }
    assert_eq!(run("node job show --key k --files --output-dir now; cat now/d/log"), "one\n");
    let follower = site.spawn(&format!("{show} --file d/log --follow"));
    wait_until("the first line", || follower.stdout.text().contains("one"));
    wait_for_stderr(&site.spawn(&format!("{show} --follow")), "python -u");
    assert_contains(
        &run("node job cancel --key k; node job show --key k --output-dir end || cat end/d/log"),
        "one last",
    );
    wait_until("the last line", || follower.stdout.text().trim() == "one\nlast");
}

#[test]
fn a_running_job_shows_its_files_but_follows_no_link_and_keeps_them_when_it_is_cancelled() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    inspect_and_cancel(&master);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_on_a_lent_slot_shows_and_keeps_its_files_too() {
    inspect_and_cancel(&MasterPair::start(1, &[]).alpha);
}

#[test]
fn a_reproduced_job_prints_the_same_and_names_what_it_lacks() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let run = |lines: &str| run(&site, &master, lines);
    let printed = run(r#"echo hello > "it's"; node each --batch b --update 'echo {}' ::: 1 >&2
        HIDDEN=swordfish node submit --wait --key k --inherit-env --after b --input "it's" --env 'A=$(x) "' \
            --setup 'echo made > made' --output out/x -- sh -c 'cat - made after/b.stdout
            echo "$A" $JOB_ID | tee out/x'"#);
    assert_contains(&printed, "hello made 1 $(x) \"");
    let shown = run("node job show --key k 2>&1");
    assert_contains(&shown, "machine: w");
    assert_contains(&shown, "input: 5891b5b522d5df086d0ff0b110fbd9d21bb4fc7163af34d08286a2e846f6be03 it's");
    assert!(!shown.contains("dependencies"), "{shown}");
    run(
        "node job show --key k --reproduce r; cd r; sha256sum -c inputs.sha256; test ! -e files/made; ! grep -r swordfish .",
    );
    assert_eq!(run("r/run.sh 2> errors"), printed);
    assert_contains(&run("cat errors"), "--inherit-env are missing");
    assert_contains(&run("! node job show --key k --reproduce r 2>&1"), "new or empty");
    run("node each --batch b --update 'echo {}' ::: 2");
    assert_contains(&run("node job show --key k --reproduce later 2>&1"), "--after jobs have changed");
}
