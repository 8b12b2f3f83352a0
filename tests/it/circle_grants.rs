//! Tests the access that a lab's neighbours get on its machine: the owner's grants and the number of slots.
#![cfg(target_os = "linux")]

use std::fs;

use crate::lab::{LOCAL, invited, lab};
use crate::support::account::Account;
use crate::support::wait::{GUEST_DEADLINE, wait_within};

/// Submits a job that only the owner's machine can run, and returns its id.
fn submit(borrower: &Account, job: &str) -> String {
    borrower.ok(&format!("node submit --neighbours --needs desk --attempts 1 {job} >job; cut -d ' ' -f 1 job"))
}

/// Runs a command on the owner's machine, and returns the output of `mutirao job show` once it has finished.
fn run_to_end(borrower: &Account, line: &str) -> String {
    let job = submit(borrower, &format!("--workdir . -- sh -c '{line}'"));
    wait_within(GUEST_DEADLINE, line, || {
        let shown = borrower.ok(&format!("node job show --json {job} || true"));
        shown.contains("STDOUT").then_some(shown)
    })
}

#[test]
#[ignore = "needs Landlock: .ci/run ignored"]
fn a_member_gets_the_grants_of_an_invited_neighbour_only_while_its_circle_is_trusted() {
    let owner = lab("hub");
    fs::create_dir(owner.path("shared")).unwrap();
    fs::write(owner.path("shared/data"), "granted").unwrap();
    owner.ok("node up --has desk --share shared");
    let rui = invited(&owner, "--neighbour rui", &format!("{LOCAL} --name rui"));
    let namesake = invited(&owner, "--circle physics", &format!("{LOCAL} --name rui"));
    let read = format!("cat {}", owner.path("shared/data").display());

    assert!(run_to_end(&rui, &read).contains("granted"));
    assert!(run_to_end(&namesake, &read).contains("Permission denied"));
    owner.ok("node up --trust-circle fysics 2>&1 | grep 'no such circle'");
    owner.ok("node up --trust-circle physics");
    assert!(run_to_end(&namesake, &read).contains("granted"));
    owner.ok("node up --unset trust-circle");
    assert!(run_to_end(&namesake, &read).contains("Permission denied"));

    owner.until("node loan ls --totals | grep '^rui@physics: lent'");
    owner.until("node member ls | grep -E '^rui@physics .* ALIVE'");

    // The lab that opened the connection knows the circle from its roster, not from a token.
    owner.ok("node up --unset has");
    namesake.ok(&format!("node up --has desk --share {}", owner.path("shared").display()));
    assert!(run_to_end(&owner, &read).contains("Permission denied"));
    owner.until("node history | grep rui-worker@physics");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn all_neighbours_together_get_only_the_slots_that_the_machine_lends() {
    let owner = lab("hub");
    owner.ok("node up --has desk --slots 4 --lend-slots 0");
    let neighbours = ["rui", "eva"].map(|name| invited(&owner, &format!("--neighbour {name}"), LOCAL));
    for neighbour in &neighbours {
        let [job, _] = [(); 2].map(|()| submit(neighbour, "sleep 3600000"));
        neighbour.until(&format!("node why {job} | grep -e --lend-slots"));
    }
    for slots in [1, 3] {
        owner.ok(&format!("node up --lend-slots {slots}"));
        let is_at_limit = format!("node member ls | grep -E '^hub-worker .* {slots}/4'");
        owner.until(&is_at_limit);
        owner.ok("node submit --wait --local -- true");
        owner.until(&is_at_limit);
    }
}
