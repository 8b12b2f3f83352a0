//! The environment that jobs inherit from the user's terminal and from their master. `tests/terminal` compares
//! commands with a bash loop.
#![cfg(target_os = "linux")]

use crate::lab::{LOCAL, invited, lab};
use crate::support::account::Account;

#[test]
fn a_job_gets_the_terminals_variables_and_the_credentials_that_it_names() {
    let ana = lab("alpha");
    ana.ok("echo 'echo $SEED-$A_TOKEN' > script; echo 'env | grep -c TOKEN=' > count");
    let run = |rest: &str| format!("SEED=7 A_TOKEN=a B_TOKEN=b node {rest}");
    assert_eq!(ana.ok(&run("each 'echo $SEED-$A_TOKEN-{}' ::: x")), "7-a-x");
    assert_eq!(ana.ok(&run("submit --wait -- sh script")), "7-");
    assert_eq!(ana.ok(&run("submit --wait --input script -- sh script")), "7-a");
    assert_eq!(ana.ok(&run("submit --wait --inherit-env -- sh count")), "2");
    assert_eq!(ana.ok(&run("submit --wait --inherit-env=false -- sh script")), "-");
    let errors = ana.ok(&format!("! {} 2>&1", run("each 'sh count; false {}' ::: 1 2")));
    assert_eq!(errors.matches("did not get the credentials $A_TOKEN, $B_TOKEN;").count(), 1, "{errors}");
}

#[test]
fn another_master_of_the_lab_gets_all_variables() {
    let ana = lab("alpha");
    let _beta = invited(&ana, "--master", &format!("{LOCAL} --name beta --has far"));
    assert_eq!(ana.ok("N=7 A_TOKEN=a node submit --wait --needs far --workdir . -- printenv N A_TOKEN"), "7\na");
}

#[test]
fn a_projects_job_has_only_the_path_variables_that_it_names_and_the_users_win() {
    let ana = lab("alpha");
    ana.ok("mkdir p; echo 'echo ${FILES:-none} ${OUTPUT:-none}' > p/script");
    assert_eq!(ana.ok("cd p; node submit --project -- sh script"), "none none");
    assert_eq!(ana.ok("cd p; OUTPUT=mine node submit --project -- sh script"), "none mine");
    assert_eq!(ana.ok("cd p; OUTPUT=mine node submit --project -- sh -c 'ls $FILES; echo $OUTPUT'"), "script\nmine");
}

#[test]
fn an_update_reruns_jobs_for_a_changed_value_but_not_for_a_new_terminal() {
    let ana = lab("alpha");
    let update = |with: &str| ana.ok(&format!("{with} node each --batch b --update 'echo $N' ::: a 2>&1"));
    assert!(update("N=1 SSH_TTY=1").contains("1 a"));
    assert!(update("N=1 SSH_TTY=2 TMUX_PANE=3 PATH=$PATH:$PATH").contains("1 kept"));
    let output = update("N=2");
    assert!(output.contains("changed: $N\n") && output.contains("2 a"), "{output}");
    assert!(!update("N=2 OTHER_TOKEN=unnamed").contains("changed"));
    assert_eq!(ana.ok("N=1 node submit --wait --env N=3 -- printenv N"), "3");

    let job =
        ana.ok("node queue set q --limit 0 >&2; mkdir v; VIRTUAL_ENV=~/v node submit --queue q --inherit-env -- true");
    let show = format!("node job show --wait {}", job.split(' ').next().unwrap());
    ana.fails(&format!("rmdir v; node queue set q --limit 1; {show}"), "does not have your active venv");
}

#[test]
fn a_job_fails_only_if_it_starts_a_program_that_its_worker_lacks() {
    let ana = lab("alpha");
    ana.ok("node queue set q --limit 0; mkdir own; printf '#!/bin/sh\\necho mine' >own/sort; chmod +x own/sort");
    let submit = |line: &str| {
        let job = ana.ok(&format!("PATH=~/own:$PATH node submit --queue q -- sh -c '{line}'"));
        format!("node job show --wait {}", job.split(' ').next().unwrap())
    };
    let hidden = submit("echo theirs | nice sort | cat");
    let mentioned = submit("echo sort; env | grep MUTIRAO_PROGRAMS || true");
    ana.fails(&format!("rm -r own; node queue set q --limit 1; {hidden}"), "own/sort; install it there");
    assert!(ana.ok(&mentioned).contains(r#""STDOUT":"sort\n""#));
}

#[test]
fn the_workers_of_a_lab_have_the_locale_of_their_master_unless_somebody_chooses() {
    let ana = Account::new();
    ana.ok(&format!("TZ=JST-9 LC_ALL=C.UTF-8 node up {LOCAL}"));
    let other = Account::new();
    other.ok(&format!("TZ=BRT3 LC_ALL=C {} --slots 1 --has other", ana.invite("")));
    let _chosen = invited(&ana, "", "--slots 1 --has chosen --env TZ=CET-1 --env LANG=C");
    let seen = |options: &str| {
        ana.ok(&format!("TZ=EST5 node submit --wait {options} -- sh -c 'echo $(date +%Z; printf é | wc -m)'"))
    };
    assert_eq!(seen("--inherit-env=false --needs other"), "JST 1");
    assert_eq!(seen("--inherit-env=false --needs other --env TZ=UTC0 --env LANG=C"), "UTC 2");
    assert_eq!(seen("--inherit-env=false --needs chosen"), "CET 2");
    assert_eq!(seen("--needs chosen"), "EST 2");
    assert_eq!(seen("--needs chosen --inherit-env"), "EST 2");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_secret_is_stored_only_on_request_and_only_as_long_as_its_jobs() {
    let ana = lab("alpha");
    let neighbour = lab("beta");
    neighbour.ok(&ana.invite("--neighbour beta"));
    // The secret in plain text, and in Base64 at each of the three offsets.
    let grep = "grep -e hunter2hunter2 -e aHVudGVyMmh1bnRl -e dW50ZXIyaHVudGVy -e bnRlcjJodW50ZXIy";
    let holders = |account: &Account| account.ok(&format!("{grep} -rl .local || true"));
    let each = "KEY=hunter2hunter2 NODE_NEIGHBOURS=1 node each --workdir .";
    ana.ok(&format!("{each} 'env; sleep 0.2; :' ::: 1..6"));
    assert_eq!(holders(&ana), "");

    let named = ana.ok(&format!("{each} --batch named 'sleep 0.2; printenv KEY | wc -c; :' ::: 1..6 2>&1"));
    assert!(named.contains("stay in this lab") && named.lines().filter(|line| *line == "15").count() == 6, "{named}");
    ana.ok("node batch rm named");
    ana.until(&format!("! {grep} -r .local"));

    let lengths =
        ana.ok(&format!("{each} --batch b --inherit-env 'sleep 0.2; printenv KEY | wc -c; :' ::: 1..6 | xargs"));
    assert_eq!(lengths, "15 15 15 15 15 15");
    let file = holders(&ana);
    assert!(file.lines().count() == 1 && file.contains("/files/"), "{file}");
    let set = file.rsplit('/').nth(1).unwrap();
    ana.ok("{ node job ls --json; node job ls; node batch show b --json; node history --json; } > listed");
    assert_eq!(ana.ok(&format!("{grep} -e {set} listed || true")), "");
    assert_eq!(holders(&neighbour), "");

    ana.fails(
        "KEY=hunter2hunter2 node submit --wait --batch c --inherit-env -- sh -c 'cat fixed && echo ${#KEY}'",
        "fixed",
    );
    ana.ok("node down; touch fixed; node up --port 0; node batch retry c");
    assert_eq!(ana.ok("node batch results c --wait"), "14");
    ana.ok("node batch rm b; node batch rm c");
    ana.until(&format!("! {grep} -r .local"));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_copy_of_a_job_has_its_inherited_variables() {
    let ana = lab("alpha");
    let beta = invited(&ana, "--master", &format!("{LOCAL} --name beta --has late"));
    ana.until("node submit --copies 2 --inherit-env=false -- true");
    ana.ok("N=7 node each --batch b --detach --copies 2 --needs late 'echo $N' ::: a b c");
    assert_eq!(beta.ok("find .local -path '*/files/*' -name '*variables*' -type f | wc -l"), "1");
}
