//! A plain `mutirao invite`, which adds a worker and gives away no account, and `mutirao invite --trust`.
#![cfg(target_os = "linux")]

use crate::lab::{LOCAL, invited, lab};
use crate::support::account::Account;

const LAB: &str = ".local/state/mutirao/lab";

/// A command that prints 1 if its job is sandboxed on the worker that has this resource, and 0 if not.
fn is_sandboxed_at(resource: &str) -> String {
    format!("node submit --wait --needs {resource} -- sh -c 'echo $JOB_CONFINED'")
}

/// A machine that has joined with a plain invitation, and cannot sandbox commands.
fn without_sandbox(master: &Account, options: &str) -> Account {
    let account = Account::new();
    account.ok(&format!("MUTIRAO_LANDLOCK_ABI=0 {} --slots 1 {options}", master.invite("")));
    account
}

#[test]
fn a_plain_machine_needs_no_sandbox_on_its_own_worker_and_gets_no_other_without_one() {
    let alpha = Account::new();
    alpha.ok(&format!("MUTIRAO_LANDLOCK_ABI=0 node up {LOCAL} --name alpha --has home"));
    let private = alpha.ok("node submit -- echo private | cut -d ' ' -f 1");
    // The machine asks for the name under which the master's account submits jobs.
    let pc = without_sandbox(&alpha, "--name owner --has pc");
    // A neighbour is of no use to jobs that stay in the lab.
    let _rui = invited(&alpha, "--neighbour rui", LOCAL);
    alpha.until("node member ls | grep 'neighbour.*ALIVE'");
    let _other = without_sandbox(&alpha, "--name other --has other");

    let homes = pc.ok("node each 'echo $HOME/ # {}' ::: 1..20 | sort -u");
    assert_eq!(homes, pc.path("").display().to_string());
    for resource in ["home", "other"] {
        pc.fails(&format!("node submit --needs {resource} -- true"), "invite --trust");
    }
    pc.fails(&format!("node job show {private}"), "there is no job");
    pc.fails("node call shell.run -- true", "invite --trust");
    assert!(!pc.ok("node job ls").contains(&private));
    assert!(pc.ok("node member ls").contains("alpha-worker"));
    alpha.ok("node submit --wait --needs pc -- true");

    assert!(pc.ok(&alpha.invite("--trust")).contains("as the worker owner-2."));
    assert_eq!(pc.ok(&is_sandboxed_at("home")), "0");
    pc.ok(&format!("node job show {private}; node submit --wait --needs pc -- true"));

    // Its worker restarts under another id, which the new token allows.
    pc.ok(&alpha.invite(""));
    pc.fails(&format!("node job show {private}"), "there is no job");
    assert_eq!(pc.ok(&is_sandboxed_at("pc")), "0");
    let job = pc.ok("node submit --delay 1h -- true | cut -d ' ' -f 1");
    assert!(alpha.ok("node admin revoke owner-2; node job ls --status cancelled").contains(&job));
}

#[test]
#[ignore = "needs Landlock: .ci/run ignored"]
fn a_plain_machines_commands_are_sandboxed_on_other_machines_through_retries_and_restarts() {
    let alpha = lab("alpha");
    alpha.ok("node up --has home");
    let pc = invited(&alpha, "", "--name pc --has pc --slots 1");
    assert_eq!(["pc", "home"].map(|at| pc.ok(&is_sandboxed_at(at))), ["0", "1"]);
    let peek = format!("sh -c 'cat {}/secret | wc -c'", alpha.path(LAB).display());
    pc.fails(&format!("node submit --wait --needs home --workdir . -- {peek}"), "invite --trust");
    pc.fails(
        &format!("node submit --wait --needs home --workdir . -- cat {}/secret", alpha.path(LAB).display()),
        "invite --trust",
    );

    alpha.ok("node down; node up");
    let job = alpha.ok("node job ls --status failed | awk '/wc -c/ {print $1}'");
    alpha.fails(&format!("node job retry {job}; node job show --wait {job}"), "the sandbox");
    pc.until("node member ls | grep 'pc.*IDLE'");
    assert_eq!(["pc", "home"].map(|at| pc.ok(&is_sandboxed_at(at))), ["0", "1"]);
}

#[test]
#[ignore = "needs Landlock: .ci/run ignored"]
fn another_master_knows_a_plain_machines_own_worker() {
    let alpha = lab("alpha");
    let beta = invited(&alpha, "--master", &format!("{LOCAL} --name beta --has beta"));
    let pc = invited(&alpha, "", "--name pc --has pc --slots 1");
    let address = beta.invite("").split([' ', '/']).nth(2).unwrap().to_owned();
    beta.until("node invite --list | grep 'pc.*sandboxed'");
    let at_beta = |resource| format!("NODE_TO={address} {}", is_sandboxed_at(resource));
    assert_eq!(["pc", "beta"].map(|at| pc.ok(&at_beta(at))), ["0", "1"]);
}
