//! Tests rerunning `mutirao up` while jobs are running, and the settings that a lab preserves across reboots and
//! upgrades.
#![cfg(target_os = "linux")]

use super::lab::lab;
use crate::support::account::Account;
use crate::support::wait::wait_until;

const PROGRAM: &str = env!("CARGO_BIN_EXE_mutirao");

/// Starts a job that runs until the file `end` exists, and returns its id.
fn long_job(account: &Account) -> String {
    let script = "mkdir -p ~/starts; echo > ~/starts/$ATTEMPT; until [ -e ~/end ]; do sleep 0.2; done";
    let job = account.ok(&format!("node submit -- sh -c '{script}' | cut -d ' ' -f 1"));
    account.until("test -s starts/1");
    job
}

fn signal_all(account: &Account, signals: &str) {
    let names = ["up", "worker", "master"];
    let all = names.map(|name| account.process(name).unwrap()).join(" ");
    account.ok(&format!("for signal in {signals}; do kill -$signal {all} || true; done"));
    wait_until("the end", || names.iter().all(|name| account.process(name).is_none()));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn lending_policy_and_limits_apply_at_once_and_the_rest_waits_for_the_running_job() {
    let ana = lab("alpha");
    let job = long_job(&ana);
    assert!(!ana.ok("node up --slots 2 --has fast --lend-hours 19-07 --guest-limit disk=1G").contains("waits"));
    ana.ok("node submit --wait --needs fast -- true");

    assert!(ana.ok("node up --env COLOUR=red").contains(&format!("the new variables, and waits for the job {job}")));
    assert!(!ana.ok("node up --unset env").contains("waits"));
    ana.ok("node up --port 0; node submit --wait -- true; node up --env COLOUR=blue");
    let next = ana.ok("node submit -- printenv COLOUR | cut -d ' ' -f 1");
    assert!(ana.ok(&format!("touch end; node job show --wait {next}")).contains("blue"));
    assert_eq!(ana.ok("ls starts"), "1");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn neither_now_nor_a_shutdown_waits_for_jobs() {
    let ana = lab("alpha");
    ana.ok("node up --grace 1h");
    long_job(&ana);
    ana.ok("node up --env COLOUR=red --now");
    ana.until("test $(ls starts | wc -l) -gt 1");
    signal_all(&ana, "TERM HUP");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn jobs_have_the_same_variables_and_umask_after_a_reboot_and_no_key_is_stored() {
    let ana = Account::new();
    ana.ok("touch crontab; umask 027; PYTHONPATH=/project OWN=named KEY=hush-hush node up --host 127.0.0.1 --port 0 --env OWN");
    // A call brings no umask of its own, so it has the worker's.
    let check = r#"test "$(node submit --wait --inherit-env=false -- sh -c 'echo $PYTHONPATH $OWN $KEY')" = '/project named' &&
        node call shell.run '{"line":"umask"}' | grep -q 0027"#;
    ana.ok(check);
    signal_all(&ana, "KILL");
    // Simulate a state directory that is only mounted after cron has started.
    ana.ok(r#"mv .local late; setsid -f env -i sh -c "$(sed s/@reboot// crontab)"; sleep 0.3; mv late .local"#);
    wait_until("the worker", || ana.process("worker").is_some());
    ana.until(check);
    assert_eq!(ana.ok("grep -rls hush-hush .local crontab || true"), "");
    assert!(ana.ok("echo '#!/bin/sh\necho disabled; exit 1' > bin/systemctl; node up").contains("but not a reboot"));
}

#[test]
fn a_crashed_worker_starts_again_after_its_program_was_deleted() {
    let ana = lab("alpha");
    ana.ok(&format!("mkdir venv; ln '{PROGRAM}' venv || cp '{PROGRAM}' venv; venv/mutirao up; rm -r venv"));
    ana.ok(&format!("kill -9 {}; node submit --wait -- true", ana.process("worker").unwrap()));
    ana.fails("node doctor", "venv/mutirao is gone");
}
