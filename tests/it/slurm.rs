//! Tests `--slurm` with real workers and stub scripts for Slurm's commands. `.ci/slurm` tests against real Slurm.
#![cfg(target_os = "linux")]

use std::fs;

use super::lab::{LOCAL, lab};
use crate::support::account::Account;

/// A fake `sbatch`. Each allocation has a file in `~/queue`. It stays pending if `~/full` exists, and fails if
/// `~/broken` does.
const SBATCH: &str = r#"
for word; do case $word in
    --partition=wrong) echo 'sbatch: error: invalid partition specified: wrong' >&2; exit 1;;
    --test-only) exit;;
    --wrap=*) line=${word#*=};;
esac; done
(echo "$@"; env) >>~/stored
echo $$ >>~/submitted
echo "$$|PENDING|1:00:00|Priority" >~/queue/$$
[ ! -e ~/broken ] || line='echo no such module'
if [ ! -e ~/full ]; then
    echo "$$|RUNNING|1:00:00|None" >~/queue/$$
    (TMPDIR=~/scratch SLURM_JOB_ID=$$ sh -c "$line" & echo $! >~/pid.$$; wait; rm ~/queue/$$) </dev/null >$$.out 2>&1 &
fi
printf 'Welcome\n%s;north\n' $$"#;

const SQUEUE: &str = r#"case "$*" in *--name=mutirao-*) cat ~/queue/* 2>/dev/null;; esac; true"#;

const SCANCEL: &str = r#"
for id in ${3:-$(ls ~/queue)}; do
    if grep -q PENDING ~/queue/$id; then rm ~/queue/$id; elif [ $# = 1 ]; then kill $(cat ~/pid.$id); fi
done; true"#;

const NONE_IS_LEFT: &str = "test -z \"$(find queue scratch -mindepth 1)\"";

fn login_node() -> Account {
    let account = Account::new();
    for (name, script) in [("sbatch", SBATCH), ("squeue", SQUEUE), ("scancel", SCANCEL)] {
        fs::write(account.path(name), format!("#!/bin/sh\n{script}\n")).unwrap();
    }
    account.ok("install sbatch squeue scancel bin; mkdir queue scratch");
    account
}

#[test]
fn a_login_node_runs_jobs_in_allocations_after_a_crash_and_until_it_is_revoked() {
    let alpha = lab("alpha");
    let login = login_node();
    let join = format!("{} --name login --slurm 1 --has far --env KEY=hidden", alpha.invite(""));
    login.fails(&format!("{join} --sbatch --partition=wrong"), "invalid partition specified");
    login.fails(&format!("{join} --sbatch '-N 2'"), "--nodes=1");
    login.ok(&join);
    assert_eq!(login.process("worker"), None);
    login.until("test -e .local/state/mutirao/lab/standby.lock");
    login.ok(&format!("kill -9 {}", login.process("up").unwrap()));
    assert_eq!(alpha.ok("node submit --wait --needs far -- sh -c 'echo $KEY'"), "hidden");
    alpha.until("node member ls >members; grep login-slurm- members; ! grep ABSENT members");
    login.ok("! grep -F -e hidden -f .local/state/mutirao/lab/token stored");
    alpha.ok("node admin revoke login");
    login.until(NONE_IS_LEFT);
}

#[test]
fn a_plain_login_nodes_jobs_need_no_sandbox_in_its_allocations() {
    let alpha = Account::new();
    alpha.ok(&format!("MUTIRAO_LANDLOCK_ABI=0 node up {LOCAL}"));
    let login = login_node();
    login.ok(&format!("{} --name login --slurm 1 --env MUTIRAO_LANDLOCK_ABI=0", alpha.invite("")));
    let seen = login.ok("node submit --wait -- sh -c 'echo $JOB_CONFINED $SLURM_JOB_ID'");
    assert_eq!(seen, format!("0 {}", login.ok("tail -n 1 submitted")));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_allocation_waits_only_for_jobs_that_fit_and_is_not_doubled_by_a_restart() {
    let login = login_node();
    login.ok(&format!("touch full; node up {LOCAL} --slurm 3 --sbatch '--mem=1G --time=60'"));
    for options in ["--delay 1h", "--slots 2", "--memory 2G", "--needs gpu", "--timeout 2h"] {
        login.ok(&format!("node submit {options} -- true"));
    }
    let job = login.ok("node submit -- true | cut -d ' ' -f 1");
    login.until("test -s submitted");
    login.ok(&format!("kill -9 {}", login.process("up").unwrap()));
    login.until(&format!("node why {job} | grep 'allocation from Slurm (Priority)'"));
    login.ok(&format!("node job cancel {job}"));
    login.until(NONE_IS_LEFT);
    assert_eq!(login.ok("wc -l <submitted"), "1");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn doctor_quotes_a_failed_allocation_and_down_needs_no_supervisor() {
    let alpha = lab("alpha");
    let login = login_node();
    login.ok(&format!("touch broken; {} --slurm 1 --has far", alpha.invite("")));
    alpha.ok("node submit --needs far -- true");
    alpha.until("node doctor | grep 'failed: no such module'");
    login.ok("touch full; rm broken; node up");
    login.until("grep PENDING queue/*");
    login.ok("touch .local/state/mutirao/lab/slurm/1.out");
    login.ok(&format!("kill -9 {}; node down; {NONE_IS_LEFT}", login.process("up").unwrap()));
    assert_eq!(login.ok("cd .local/state/mutirao/lab/slurm; echo [0-9]*"), "1.out");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_machine_becomes_a_login_node_and_an_ordinary_one_again() {
    let login = login_node();
    login.ok(&format!("node up {LOCAL}; node up --slurm 1"));
    let place = "node submit --wait -- sh -c 'echo ${SLURM_JOB_ID:-here}'";
    assert_eq!(login.ok(place), login.ok("tail -n 1 submitted"));
    login.ok("node up --unset slurm");
    login.until(NONE_IS_LEFT);
    assert_eq!(login.ok(place), "here");
}
