//! Tests machines that leave a lab, are cloned or lose contact with their master, and labs that invite each other.
#![cfg(target_os = "linux")]

use crate::lab::{LOCAL, invited, lab};
use crate::support::account::Account;

/// A command that prints the name and role of every member that has joined.
const JOINED: &str = "node invite --list | awk '/joined/ {print $1, $2}' | xargs";

fn address_of(master: &Account) -> String {
    master.invite("").split([' ', '/']).nth(2).unwrap().to_owned()
}

fn clone_of(original: &Account) -> Account {
    let clone = Account::new();
    original.ok("node down");
    clone.ok(&format!("cp -a {} .", original.path(".local").display()));
    clone
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_leaves_with_its_data_and_returns_as_a_neighbour() {
    let alpha = lab("alpha");
    let desk = invited(&alpha, "", "--name desk");
    let line = format!("{} {LOCAL}", alpha.invite("--neighbour rui"));
    desk.fails(&line, "leave`");
    alpha.fails("node down --leave", "the only master of desk");
    desk.ok(&format!("node down --leave; test -d .local/state/mutirao/lab.before-1/worker; {line}"));
    assert_eq!(alpha.ok(JOINED), "alpha master rui neighbour");
    desk.fails("node submit --delay 1h -- true; node down --leave", "unfinished jobs");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_clone_of_a_worker_works_beside_it_and_is_revoked_with_it() {
    let alpha = lab("alpha");
    let original = invited(&alpha, "", "--name pc");
    let clone = clone_of(&original);
    original.ok("node up --has first");
    clone.ok("node up --has second");
    alpha.until("test $(node invite --list | grep -c worker) = 2");
    alpha.ok("node submit --wait --needs first -- true; node submit --wait --needs second -- true");
    assert!(alpha.ok("node admin revoke pc").contains("and its clone"));
    assert_eq!(alpha.ok(JOINED), "alpha master");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn members_take_a_typed_address_of_their_own_lab_and_keep_the_earlier_one() {
    let [alpha, stranger] = ["alpha", "stranger"].map(lab);
    // Use loopback addresses that no other test uses, so that the port stays free while the master is down.
    alpha.ok("node up --host 127.0.66.1");
    let worker = invited(&alpha, "", "--has far");
    let laptop = invited(&alpha, "--client ana", "");
    let process = worker.process("worker");
    alpha.ok("node up --host 127.0.66.2");
    worker.fails(&format!("node up --master {}", address_of(&stranger)), "nothing was sent");
    worker.ok(&format!("node up --master {}", address_of(&alpha)));
    let job = "date > in; node submit --wait --needs far --input in -- cat in";
    laptop.ok(&format!("node batch ls --to {}; {job}", address_of(&alpha)));
    alpha.ok("node up --host 127.0.66.1");
    laptop.ok(job);
    assert_eq!(worker.process("worker"), process);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_tells_clients_the_new_address_of_another_one() {
    let alpha = lab("alpha");
    alpha.ok("node up --host 127.0.66.3");
    let beta = invited(&alpha, "--master", "--host 127.0.66.4 --port 0 --slots 1 --name beta");
    alpha.until("node member ls | grep 'beta.*ALIVE'");
    alpha.ok("node up --host 127.0.66.5");
    beta.ok(&format!("node up --master {}", address_of(&alpha)));
    beta.until("node member ls | grep 'alpha.*127.0.66.5.*ALIVE'");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_fails_over_to_a_master_that_has_joined_after_it() {
    let alpha = lab("alpha");
    let worker = invited(&alpha, "", "--has far");
    let process = worker.process("worker");
    let beta = invited(&alpha, "--master", &format!("{LOCAL} --name beta"));
    worker.until(&format!("grep {} .local/state/mutirao/lab/card.json", address_of(&beta)));
    alpha.ok("node down");
    beta.ok("node submit --wait --needs far -- true");
    assert_eq!(worker.process("worker"), process);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn labs_that_invite_each_other_are_one_pair_until_one_revokes_it() {
    let [east, west] = ["east", "west"].map(lab);
    west.ok(&east.invite("--neighbour rui"));
    let back = west.invite("--neighbour ana");
    east.fails(&back, "neighbours already");
    east.ok(&format!("node admin revoke rui; {back}"));
    assert_eq!([east.ok(JOINED), west.ok(JOINED)], ["east master west neighbour", "ana neighbour west master"]);
    east.ok("node admin revoke west");
    assert_eq!(east.ok(JOINED), "east master");
    west.until("! node invite --list | grep neighbour");
}
