//! How the users of a lab share its machines, with real processes.
#![cfg(target_os = "linux")]

use std::fs;

use crate::lab::{invited, lab};
use crate::support::account::Account;
use crate::support::terminal::Terminal;
use crate::support::wait::{GUEST_DEADLINE, wait_within};

fn wait_for_jobs(account: &Account, user: &str, status: &str, count: usize) {
    account.until(&format!("test $(node job ls --owner {user} --status {status} | grep -c sleep) = {count}"));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_desktops_lending_policy_applies_to_everybody_but_its_owner() {
    let alpha = lab("alpha");
    let bob = invited(&alpha, "--client bob", "");
    let desk = invited(&alpha, "", "--name desk --has desk --slots 3 --grace 1 --desktop");
    let nice = "node submit --wait --needs desk -- nice";
    assert_eq!([bob.ok_as_guest(nice), desk.ok(nice)], ["19".to_owned(), desk.ok("nice")]);

    let long =
        "node submit --needs desk --attempts 1 -- sh -c 'mkdir -p ~/$JOB_ID/$ATTEMPT; sleep 999' | cut -d ' ' -f 1";
    let [other, own] = [&bob, &desk].map(|user| user.ok(long));
    let wait_for_start = |job: &str, nth: usize| {
        let starts = || fs::read_dir(desk.path(job)).map_or(0, Iterator::count);
        wait_within(GUEST_DEADLINE, "the start of a job", || (starts() == nth).then_some(()));
    };
    wait_for_start(&other, 1);
    wait_for_start(&own, 1);
    desk.until("node loan pause | grep 'free of other people'");
    bob.until(&format!("node why {other} | grep 'desk takes only.*paused'"));
    desk.ok(nice);
    desk.ok("node loan resume");
    wait_for_start(&other, 2);
    assert_eq!(desk.ok(&format!("ls ~/{own}")), "1");
}

#[test]
fn users_at_two_masters_share_the_workers_of_one_until_they_are_revoked() {
    let alpha = Account::new();
    alpha.ok("node up --host 127.0.0.1 --port 0 --slots 4 --grace 1 --name alpha --has big");
    let beta = invited(&alpha, "--master", "--host 127.0.0.1 --port 0 --slots 1 --grace 1 --name beta");
    let ana = invited(&alpha, "--client ana", "");
    let bob = invited(&beta, "--client bob", "");
    ana.ok("seq 400 | node each --detach --needs big 'sleep 2 # {}'");
    ana.until("node job ls --status RUNNING | grep sleep");
    bob.ok("seq 4 | node each --detach --needs big 'sleep 999 # {}'");
    wait_for_jobs(&alpha, "bob", "RUNNING", 2);

    assert!(beta.ok("node admin revoke bob --keep-jobs 2>&1").contains("jobs of bob keep running (4)"));
    assert!(beta.ok("node admin revoke bob 2>&1").contains("jobs of bob are cancelled (4)"));
    wait_for_jobs(&alpha, "bob", "CANCELLED", 4);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_denied_job_is_explained_by_the_account_of_its_worker() {
    lab("alpha").fails("node each 'echo {}: Permission denied >&2; false' ::: out", "account of their worker");
}

/// Runs a command on a terminal on which `answer` is typed. Returns its exit code and what the terminal shows.
fn answered(account: &Account, line: &str, answer: &str) -> (Option<i32>, String) {
    let mut terminal = Terminal::start(&account.shell(&format!("cd; {line}")), 200, 24);
    terminal.press(answer.as_bytes());
    (terminal.wait().code(), terminal.screen().rows().join("\n"))
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_terminal_asks_before_a_colleagues_work_is_cancelled() {
    let alpha = lab("alpha");
    let bob = invited(&alpha, "--client bob", "");
    bob.ok("node each --detach --batch b --needs absent 'sleep {}' ::: 1 2 3 4 5");
    let jobs = bob.ok("node job ls --batch b | grep sleep | cut -d ' ' -f 1");
    let jobs = Vec::from_iter(jobs.lines());
    let cancel = |nth: usize| format!("node job cancel {}", jobs[nth]);
    for (line, answer, question) in [
        (&*cancel(0), "\n", "which belongs to bob? [y/N]"),
        (&format!("echo {} | xargs node job bury", jobs[0]), "\x04", "which belongs to bob? [y/N]"),
        ("node batch cancel bob__b", "n\n", "Cancel 5 unfinished jobs of bob?"),
        ("node batch rm bob__b", "no\n", "the jobs and results of bob?"),
        ("echo 1 | node each --detach --update --batch bob__b echo", "n\n", "remove jobs of bob."),
        ("node submit --update --batch bob__b -- true", "n\n", "remove jobs of bob."),
    ] {
        let (code, shown) = answered(&alpha, line, answer);
        assert!(
            code != Some(0) && shown.contains(question) && shown.contains("nothing was changed"),
            "{line}: {shown}"
        );
    }
    wait_for_jobs(&alpha, "bob", "QUEUED", 5);

    assert_eq!(answered(&alpha, &cancel(0), "y\n").0, Some(0));
    for (account, nth) in [(&alpha, 0), (&bob, 1)] {
        let (code, shown) = answered(account, &cancel(nth), "n\n");
        assert!(code == Some(0) && !shown.contains("[y/N]"), "an ended job, or one's own: {shown}");
    }
    alpha.ok(&cancel(2));
    wait_for_jobs(&alpha, "bob", "CANCELLED", 3);
    assert!(answered(&alpha, "node admin revoke bob", "n\n").1.contains("jobs of bob keep running (2)"));
}

#[test]
fn only_its_owner_can_read_a_jobs_variables() {
    let alpha = lab("alpha");
    let ana = invited(&alpha, "--client ana", "");
    let bob = invited(&alpha, "--client bob", "");
    ana.ok(r#"echo '{"SERVICE":"shell","PARAMS":{"line":"true","env":{"A_TOKEN":"hunter2"}}}' >jobs"#);
    ana.ok("node submit --wait --file jobs; node each --batch b --env A_TOKEN=hunter2 true ::: 1");
    let job = ana.ok("echo false > s; node submit --env A_TOKEN=hunter2 --input s -- sh s | cut -d ' ' -f 1");
    ana.until(&format!("node job ls --status failed | grep {job}"));
    alpha.ok("node down; node up");

    assert_eq!(ana.ok("node job ls --json").matches("hunter2").count(), 3);
    for other in [&alpha, &bob] {
        let shown = other
            .ok(&format!("node job ls --json; node job ls --batch ana__b --json; node job show {job} 2>&1 || true"));
        assert!(shown.contains(r#""A_TOKEN":null"#) && !shown.contains("hunter2"), "{shown}");
    }
    assert!(alpha.ok(&format!("node job show {job} --reproduce r 2>&1")).contains("owner can read A_TOKEN"));
    let retry = format!(r#"node tool send '{{"TASK":"RETRY","JOB_ID":"{job}","FILES":"other"}}' 2>&1 || true"#);
    assert!(bob.ok(&retry).contains("only its owner or an administrator"));
    ana.ok(&format!("echo 'test $A_TOKEN = hunter2' > s; node job retry --input s {job}; node job show --wait {job}"));
}
