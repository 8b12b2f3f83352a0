//! `mutirao invite --user`: people whose commands are sandboxed, and who see only their own jobs.
#![cfg(target_os = "linux")]

use crate::lab::{LOCAL, invited, lab};
use crate::support::account::Account;

/// Exits with 0 although the sandbox refuses its connection. A guest with this denial is rerun without a sandbox.
const HIDDEN_DENIAL: &str = "bash -c 'exec 2> /dev/null; echo > /dev/tcp/127.0.0.1/9; true'";

fn secret_of(master: &Account) -> String {
    master.path(".local/state/mutirao/lab/secret").display().to_string()
}

#[test]
fn a_user_gets_no_other_service_no_colleagues_job_and_no_worker_without_a_sandbox() {
    let alpha = Account::new();
    alpha.ok(&format!("MUTIRAO_LANDLOCK_ABI=0 node up {LOCAL} --name alpha --lend-unconfined"));
    let private = alpha.ok("node submit -- echo private | cut -d ' ' -f 1");
    alpha.fails("node invite --user owner", "choose another name");
    let master = alpha.invite("--user eve").replace("node join ", "");
    let (address, _) = master.trim_matches('\'').split_once('/').unwrap();
    Account::new().fails(&format!("node job ls --to {address}"), "ask them for an invitation");
    let ana = invited(&alpha, "--user ana", "");
    alpha.fails("node invite --client ana", "ana is the name of a user");

    for line in [
        "call system.info",
        "call shell.run -- true",
        "submit system.info",
        "submit shell.guest {}",
        "lock run ana/x -- true",
    ] {
        ana.fails(&format!("node {line}"), "a sandboxed user may only");
    }
    ana.fails(&format!("node job show {private}"), "there is no job");

    let job = ana.ok("node submit -- true | cut -d ' ' -f 1");
    assert!(ana.ok(&format!("node why {job}")).contains("must be sandboxed, which worker alpha-worker cannot do"));
    assert!(!ana.ok("node job ls").contains("private"));
    assert!(alpha.ok("node admin revoke ana; node job ls --status cancelled").contains(&job));
    ana.fails("node job ls", "revoked");
}

#[test]
fn each_person_who_uses_a_shared_invitation_is_a_separate_user() {
    let alpha = lab("alpha");
    let invitation = alpha.invite("--user student --uses 4");
    let join_as = |name: &str| {
        let account = Account::new();
        assert!(account.ok(&invitation).contains(&format!("as the user {name}.")));
        account
    };
    let bia = join_as("student");
    let caio = join_as("student-2");
    let job = caio.ok("node submit -- true | cut -d ' ' -f 1");
    bia.fails(&format!("node job show {job}"), "there is no job");
    invited(&alpha, "--user student-2", "").ok(&format!("node job ls | grep {job}"));

    alpha.ok("node admin revoke student-2");
    caio.fails("node job ls", "revoked");
    bia.ok("node job ls; node down --leave");
    alpha.ok("node down; node up");
    join_as("student-3").fails(&format!("node job show {job}"), "there is no job");
    alpha.ok("node invite --list | grep 'student-3 .*joined'");
}

#[test]
#[ignore = "needs Landlock: .ci/run ignored"]
fn a_users_commands_and_setups_stay_sandboxed_through_retries_and_restarts() {
    let alpha = lab("alpha");
    let ana = invited(&alpha, "--user ana", "");
    let secret = secret_of(&alpha);
    assert_eq!(ana.ok("node each 'echo {}' ::: 7"), "7");
    ana.ok("echo b > a.txt; node each --input {} --output {}.up 'tr b B < {} > {}.up' ::: a.txt");
    assert_eq!(ana.ok("cat a.txt.up"), "B");

    ana.ok("mkdir -p .config/fit; echo 1 > .config/fit/rc");
    ana.fails("node submit --wait --workdir . -- sh -c 'cat ~/.config/fit/rc || echo default'", ".config/fit");
    ana.fails(&format!("node submit --wait --setup 'cat {secret}' -- true"), "Permission denied");
    ana.fails(&format!("node submit --wait --workdir . -- {HIDDEN_DENIAL}"), "the sandbox");
    ana.fails(
        &format!("node submit --wait --batch peek --workdir . -- sh -c 'cat {secret} | wc -c'"),
        "NOK: the sandbox denied",
    );
    alpha.ok("node down; node up");
    // Even an administrator's retry with other needs keeps the sandbox.
    let job = alpha.ok("node job ls --batch ana__peek | awk '/ana/ {print $1}'");
    alpha.fails(&format!("node job retry --memory 100M {job}; node job show --wait {job}"), "the sandbox denied");

    // The same setup, with the same inputs, is not shared with a job outside the sandbox.
    let with_setup = "node submit --wait --setup 'echo $JOB_CONFINED > made' -- cat made";
    assert_eq!([ana.ok(with_setup), alpha.ok(with_setup)], ["1", "0"]);
}

#[test]
#[ignore = "needs Landlock: .ci/run ignored"]
fn no_job_gets_a_directory_that_a_users_resident_process_may_hold_open() {
    let alpha = lab("alpha");
    let ana = invited(&alpha, "--user ana", "");
    let params = serde_json::json!({
        "setup": {"command": ["true"]},
        "resident": {"key": "k", "request": "r", "has_inputs": true},
        "line": "while read job; do printf A; head -c 8 /dev/zero; done",
    });
    ana.ok(&format!(r#"echo '{{"SERVICE":"shell","PARAMS":{params}}}' > jobs; echo x > held.txt"#));
    ana.ok("node submit --file jobs --input held.txt --wait");
    alpha.until("test -z \"$(find . -path '*/work/*' -name held.txt)\"");
}

#[test]
#[ignore = "needs Landlock: .ci/run ignored"]
fn a_denial_at_a_neighbour_fails_a_users_job() {
    let alpha = lab("alpha");
    let _rui = invited(&alpha, "--neighbour rui", &format!("{LOCAL} --has far"));
    let ana = invited(&alpha, "--user ana", "");
    assert_eq!(ana.ok_as_guest("node submit --wait --neighbours --needs far -- sh -c 'echo $JOB_CONFINED'"), "1");
    let line = format!(
        "node submit --wait --neighbours --needs far --workdir . -- {HIDDEN_DENIAL} || node job ls --status failed"
    );
    assert!(ana.ok_as_guest(&line).contains("the sandbox"));
}
