//! The commands for circles, with real processes on loopback. `tests/root/circles.rs` uses several machines.
#![cfg(target_os = "linux")]

use crate::lab::{LOCAL, invited, lab};
use crate::support::account::Account;

const INVITE: &str = "--circle physics --uses 5";

fn wait_listed(account: &Account, pattern: &str) {
    account.until(&format!("node invite --list | grep -E '{pattern}'"));
}

fn wait_unlisted(account: &Account, name: &str) {
    account.until(&format!("node invite --list >list; ! grep {name} list"));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_member_refuses_another_and_leaves_while_the_founder_is_off() {
    let hub = lab("hub");
    let line = hub.invite(INVITE);
    let [east, west] = ["east", "west"].map(|name| {
        let account = Account::new();
        assert!(account.ok(&format!("{line} {LOCAL} --name {name}")).contains("hub@physics, decides"));
        account
    });
    east.ok(&line);
    wait_listed(&hub, "uses left: 3");
    east.fails("node invite --circle physics", "only hub@physics");
    wait_listed(&east, "west@physics +neighbour +joined");
    east.until("node doctor --json | grep 'circle physics: connected neighbours: 2'");

    east.ok("node admin revoke west");
    wait_listed(&west, "east@physics .*refuses this lab");
    west.ok(&format!("node admin revoke @physics; {line}"));
    wait_listed(&east, "west@physics .*revoked here");
    west.ok(&east.invite("--neighbour rui"));
    wait_listed(&east, "west@physics .*joined, known here as rui");

    hub.ok("node down");
    west.ok("node admin revoke physics");
    wait_unlisted(&east, "west@physics");
    wait_listed(&east, "rui +neighbour +joined");
    hub.ok("node up --port 0");
    wait_unlisted(&hub, "west@physics");
    hub.ok("node down --leave");
    wait_unlisted(&east, "physics");
}

#[test]
fn the_second_master_of_a_founder_borrows_in_the_circle_and_ends_it() {
    let hub = lab("hub");
    // The desktop machine sandboxes the job if its kernel has Landlock, and runs it in any case.
    let desk =
        invited(&hub, INVITE, &format!("{LOCAL} --name desk --has far --lend-unconfined --trust-circle physics"));
    let second = invited(&hub, "--master", &format!("{LOCAL} --name second"));
    assert_eq!(
        second.ok_as_guest("touch sent; node each --neighbours --input sent --needs far 'echo {}' ::: lent"),
        "lent"
    );
    second.ok("node admin revoke @physics");
    wait_unlisted(&desk, "physics");
    wait_unlisted(&hub, "desk@physics");
}
