//! `batch pause`, `batch resume`, `batch set` and a stored `-j`, with real processes.
#![cfg(target_os = "linux")]

use std::fs;
use std::process::Stdio;

use crate::batch::{CliFixture, assert_contains};
use crate::lab::{invited, lab};
use crate::support::wait_until;

/// A command that records its start, and runs until the file `go` exists.
const GATED: &str = "'touch started-{}; until test -e go; do sleep 0.05; done'";

fn wait_for_starts(fixture: &CliFixture, count: usize) {
    let started = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with("started-");
    let starts = || fs::read_dir(fixture.directory.path()).unwrap().flatten().filter(started).count();
    wait_until("the start of the jobs", || starts() == count);
}

#[test]
fn a_pause_survives_a_restart_needs_no_administrator_and_ends_with_its_batch() {
    let alpha = lab("alpha");
    let bob = invited(&alpha, "--client bob", "");
    let eve = invited(&alpha, "--client eve", "");
    let ana = invited(&alpha, "--user ana", "");
    alpha.ok("node queue set b --limit 0");
    bob.ok("node each --detach -j 1 --batch b --workdir . 'echo {}' ::: 1 2");
    assert_eq!(bob.ok("node batch pause last"), "b: paused");
    eve.fails("node batch resume b", "use the name bob__b");
    eve.fails("node value set mutirao.control:b '{}'", "admin");
    ana.fails("node batch resume b", "no batch `b`");
    ana.ok("node each --detach -j 3 --batch b --needs absent 'echo {}' ::: 1");
    assert!(ana.ok("node batch show b").contains("at most 3 at a time"));

    alpha.ok("node queue set b --limit none; node down; node up");
    bob.until("node batch show b | grep '2 waiting), paused'");
    assert!(bob.ok("node why b").contains("its batch `b` is paused; `mutirao batch resume b`"));
    assert!(bob.ok("node batch ls 2>&1").contains("note: batch `b` is paused"));
    assert!(bob.ok("node each --detach --batch b --workdir . 'echo {}' ::: 3 2>&1").contains("is paused"));
    bob.ok("node batch resume b && node batch show b --wait");

    bob.ok("node batch pause b && node batch rm b");
    assert_eq!(bob.ok("node each --batch b --workdir . 'echo {}' ::: 4"), "4");
    bob.until("node history last | grep 'of bob succeeded'");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_limit_can_be_raised_whether_or_not_the_client_is_attached() {
    for detach in ["--detach", "-k"] {
        let fixture = CliFixture::new(&[]);
        let _worker = fixture.worker("4");
        let line = format!("each --batch b -j 1 {detach} {GATED} ::: 1 2 3 4");
        let mut each = fixture.command(&crate::support::shell::words(&line));
        let mut each = each.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        wait_for_starts(&fixture, 1);
        assert_eq!(fixture.node("batch set b -j 3 --priority 7"), "b: at most 3 jobs at a time, priority 7\n");
        wait_for_starts(&fixture, 3);
        assert_contains(&fixture.node("batch show b"), "3 running), at most 3 at a time");
        fixture.touch("go");
        assert!(each.wait().unwrap().success());
        fixture.node("batch show b --wait");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_time_limit_of_a_running_job_can_be_extended_and_shortened() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    fixture.node(&format!("each --detach --batch long --attempts 1 --job-timeout 2 {GATED} ::: 1"));
    wait_for_starts(&fixture, 1);
    assert_eq!(
        fixture.exits(0, "batch set long --job-timeout none", ""),
        ("long: no time limit\n".into(), String::new())
    );
    fixture.node(&format!("each --detach --batch short --attempts 1 --job-timeout 1h {GATED} ::: 2"));
    wait_for_starts(&fixture, 2);
    fixture.node("batch set short --job-timeout 2.5");
    fixture.exits(1, "batch show short --wait", "");
    assert_contains(&fixture.node("why short"), "no result within 2.5");
    assert_contains(&fixture.node("batch show long"), "1 running");
    fixture.touch("go");
    fixture.node("batch show long --wait");
    assert_eq!(fixture.jobs("--batch long")[0]["ATTEMPT"], 1);
}

#[test]
fn the_commands_take_several_names() {
    let fixture = CliFixture::new(&[]);
    assert_contains(&fixture.exits(2, "batch pause", "").1, "<NAME>");
    for name in ["pause", "set"] {
        fixture.exits(0, &format!("submit --file - --batch {name} -j 2"), r#"{"SERVICE":"absent"}"#);
        assert_contains(&fixture.node(&format!("batch show {name}")), "(1 waiting), at most 2 at a time");
    }
    let (done, failed) = fixture.exits(1, "batch pause set absent pause", "");
    assert_eq!(done, "set: paused\npause: paused\n");
    assert_contains(&failed, "no batch `absent`");
    assert_contains(&fixture.exits(2, "batch set pause", "").1, "nothing to set");
}
