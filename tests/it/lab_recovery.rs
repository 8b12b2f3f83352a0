//! Tests that a lab reports its absent members, and can be restored from a backup.
#![cfg(target_os = "linux")]

use crate::lab::{invited, lab};
use crate::support::account::Account;
use crate::support::ports::free_port;
use crate::support::process::TestProcess;

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_absent_member_is_named_after_a_restart_of_the_master_until_it_is_revoked() {
    let alpha = lab("alpha");
    let worker = invited(&alpha, "", "--name second");
    alpha.until("node doctor | grep '2 of 2 machines'");
    worker.ok("node down");
    alpha.until("test -e .local/state/mutirao/lab/contacts.json");
    alpha.ok("node down; node up --port 0");
    for command in ["member ls", "why second", "doctor"] {
        alpha.until(&format!("node {command} | grep 'second is absent; last contact'"));
    }
    alpha.ok("node admin revoke second");
    assert!(!alpha.ok("node member ls").contains("second"));
}

#[test]
fn one_restore_brings_jobs_and_members_back_on_a_new_machine() {
    let alpha = Account::new();
    alpha.ok(&format!("node up --host 127.0.0.1 --port {} --slots 1 --name alpha", free_port()));
    let worker = invited(&alpha, "--trust", "--has far");
    alpha.ok("node each --batch thesis 'echo {}' ::: kept");
    assert!(alpha.ok("node admin backup lab.tar").contains("Keep this file secret"));
    assert!(alpha.ok("node admin backup jobs.tar --without-credentials").contains("no credentials"));
    let restore = |name: &str| format!("node admin restore {}", alpha.path(name).display());
    let spare = Account::new();
    alpha.fails(&restore("lab.tar"), "node down");
    spare.fails(&restore("jobs.tar"), "does not include the credentials");
    alpha.ok("node down");
    spare.ok(&restore("lab.tar"));
    assert_eq!(spare.ok("node batch results thesis"), "kept");
    worker.until("node submit --wait --needs far -- true");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_restore_on_the_same_machine_brings_jobs_back_and_undoes_no_revocation() {
    let alpha = lab("alpha");
    let _laptop = invited(&alpha, "--client ana", "");
    alpha.ok("node each --batch thesis 'echo {}' ::: kept");
    alpha.ok("node admin backup lab.tar; node admin backup jobs.tar --without-credentials; node admin revoke ana");
    for file in ["lab.tar", "jobs.tar"] {
        alpha.ok(&format!("node batch rm thesis; node down; node admin restore {file}; node up --port 0"));
        assert_eq!(alpha.ok("node batch results thesis"), "kept");
        assert!(!alpha.ok("node invite --list").contains("ana"));
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_waiting_client_follows_a_restore_to_another_address_and_gets_all_output() {
    let alpha = lab("alpha");
    let laptop = invited(&alpha, "--client ana", "");
    let script = format!("echo first; until test -e {}; do sleep 0.1; done; seq 9999", laptop.path("go").display());
    std::fs::write(laptop.path("job.sh"), script).unwrap();
    let mut client = TestProcess::spawn(&mut laptop.shell("exec node submit --wait --input job.sh -- sh job.sh > out"));
    laptop.until("test -s out");
    alpha.ok("node admin backup lab.tar; node down");
    laptop.ok("touch go");
    let spare = Account::new();
    let port = free_port();
    let output = spare.ok(&format!("node admin restore {} --port {port}", alpha.path("lab.tar").display()));
    assert!(output.contains("will start again"), "{output}");
    spare.until("node job ls | grep OK");
    laptop.ok(&format!("node up --master 127.0.0.1:{port}"));
    assert!(client.wait().0.success(), "{}", client.stderr.text());
    laptop.ok("sh job.sh | cmp - out");
}
