//! Lending credit between real masters: what counts, where it is shown, and that it survives restarts.

use std::fs;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker};
use crate::support::process::{command, succeeds};
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::web::get;
use crate::support::{wait_for, wait_until};

const FILE: &str = "favours.json";

/// The master's lending totals for its only peer, or null if there are none.
fn entry(master: &TestMaster) -> Value {
    master.ask(&json!({"TASK": "LOANS", "TOTALS": true}))["TOTALS"][0].clone()
}

fn counter(master: &TestMaster, key: &str) -> u64 {
    entry(master)[key].as_u64().unwrap_or(0)
}

fn totals(master: &TestMaster) -> String {
    succeeds(&mut command(["loan", "ls", "--local", &master.address(), "--totals"]))
}

fn stop(master: &mut TestMaster) {
    // Once the master answers requests, it also handles signals.
    master.node.server_id();
    master.node.process.signal(Signal::TERM);
    assert!(master.node.process.wait().0.success());
}

/// Restarts a stopped master with additional options.
fn start(master: &mut TestMaster, more: &[&str]) {
    master.options = ["--name", "beta"].iter().chain(more).map(|option| (*option).to_owned()).collect();
    master.node = TestMaster::run(master.node.port, master.directory(), &master.options);
}

/// Lends a slot for one job, and returns the lender's total lent time in milliseconds.
fn lend(owner: &TestMaster, borrower: &TestMaster) -> u64 {
    let before = counter(owner, "LENT_MS");
    let _worker = worker(owner, "w", &["--slots", "2"]);
    assert_eq!(borrower.result(&borrower.submit("sleep", json!(200)))["STATUS"], "OK");
    assert_eq!(counter(owner, "LENT_SLOTS"), 0);
    let after = counter(owner, "LENT_MS");
    assert!(after >= before + 200, "{before} ms, then {after} ms");
    after
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn lent_slots_are_counted_shown_and_kept_across_a_kill_and_a_stop_plain_and_encrypted() {
    let mut owner = TestMaster::start(&["--name", "beta"]);
    let borrower = TestMaster::start(&["--peer", &owner.address(), "--interval", "0.2"]);
    assert_eq!(totals(&owner).trim(), "nothing lent or borrowed yet");
    assert!(!owner.state(FILE).exists());

    let lent = lend(&owner, &borrower);
    assert!(counter(&borrower, "BORROWED_MS") >= 200);
    assert!(totals(&borrower).starts_with("beta: lent 0 s, borrowed "), "{}", totals(&borrower));
    assert_eq!(get(owner.node.port, "/tasks/loans?totals=true").json()["TOTALS"][0]["LENT_MS"], lent);
    assert!(get(owner.node.port, "/tasks/loans?totals=false").json()["LOANS"].is_array());
    assert!(get(owner.node.port, "/metrics").text().contains(r#"peer_name="alpha",kind="lent"} "#));
    let has_total = |text: String| text.contains(&format!("\"lent_ms\":{lent},"));
    wait_until("the total is stored", || fs::read_to_string(owner.state(FILE)).is_ok_and(has_total));
    owner.crash();
    assert_eq!((counter(&owner, "LENT_MS"), &entry(&owner)["NAME"]), (lent, &json!("alpha")));

    let site = SecuredDir::new();
    let key = site.path("secret");
    let seal_options = ["--seal-key-file", key.to_str().unwrap()];
    let lent = lend(&owner, &borrower);
    stop(&mut owner);
    start(&mut owner, &seal_options);
    assert_eq!(counter(&owner, "LENT_MS"), lent);

    let converted = fs::read(owner.state(FILE)).unwrap();
    let more = lend(&owner, &borrower);
    let stored = wait_for("a sealed write", || fs::read(owner.state(FILE)).ok().filter(|it| *it != converted));
    assert!([converted, stored].iter().all(|bytes| !String::from_utf8_lossy(bytes).contains("alpha")));
    owner.crash();
    assert!((lent + 1..=more).contains(&counter(&owner, "LENT_MS")));

    let lent = lend(&owner, &borrower);
    stop(&mut owner);
    start(&mut owner, &[seal_options[0], seal_options[1], "--unseal"]);
    assert_eq!(counter(&owner, "LENT_MS"), lent);
    assert!(fs::read_to_string(owner.state(FILE)).unwrap().contains("alpha"));

    stop(&mut owner);
    start(&mut owner, &["--fresh"]);
    assert_eq!(entry(&owner), Value::Null);
}

#[test]
fn a_whole_worker_counts_with_all_its_slots_until_it_is_home() {
    let owner = TestMaster::start(&["--name", "beta", "--keep", "0", "--lending", "threshold"]);
    let _worker = worker(&owner, "w", &["--slots", "3"]);
    let borrower =
        TestMaster::start(&["--peer", &owner.address(), "--interval", "0.2", "--capacity", "2", "--hold", "0.1"]);
    // Wait until the lender knows the borrower, or it would list the borrower by address.
    owner.node.wait_status(&borrower.address(), "ALIVE");
    let jobs: Vec<String> = (0..8).map(|_| borrower.submit("sleep", json!(600_000))).collect();
    let slots = || [counter(&owner, "LENT_SLOTS"), counter(&borrower, "BORROWED_SLOTS")];
    wait_until("both count three slots", || slots() == [3, 3]);
    wait_until("the time grows", || counter(&borrower, "BORROWED_MS") > 300);
    for job in jobs {
        borrower.ask(&json!({"TASK": "CANCEL", "JOB_ID": job}));
    }
    wait_until("both stop counting", || slots() == [0, 0]);
    assert!(counter(&owner, "LENT_MS") > 300);
    assert_eq!([&entry(&owner)["NAME"], &entry(&borrower)["NAME"]], ["alpha", "beta"]);
}

#[test]
fn neither_a_newer_nor_a_damaged_file_stops_a_master() {
    let mut owner = TestMaster::start(&["--name", "beta"]);
    let borrower = TestMaster::start(&["--peer", &owner.address(), "--interval", "0.2"]);
    let newer = r#"{"format":2}"#;
    stop(&mut owner);
    fs::write(owner.state(FILE), newer).unwrap();
    start(&mut owner, &[]);
    wait_for_stderr(&owner.node.process, "the file has format 2");
    lend(&owner, &borrower);
    stop(&mut owner);
    assert_eq!(fs::read_to_string(owner.state(FILE)).unwrap(), newer);

    fs::write(owner.state(FILE), "{").unwrap();
    let site = SecuredDir::new();
    start(&mut owner, &["--seal-key-file", site.path("secret").to_str().unwrap()]);
    wait_for_stderr(&owner.node.process, "lending credit starts at zero");
    assert_eq!(entry(&owner), Value::Null);
}
