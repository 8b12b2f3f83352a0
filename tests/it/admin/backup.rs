//! Tests `mutirao admin backup`, `mutirao admin restore`, and restoring a plain copy of a state directory.

use std::fs;

use serde_json::{Value, json};

use crate::support::farm::TestMaster;
use crate::support::group::MasterGroup;
use crate::support::keys::TestSecret;
use crate::support::process::{EXIT_STATE_IN_USE, NodeProcess};
use crate::support::site::SecuredDir;
use crate::support::{wait_for, wait_until};

const TIMES: [&str; 6] = ["--interval", "0.2", "--timeout", "3", "--expect", "3"];

#[test]
fn a_lone_master_is_restored_with_its_jobs_and_values_and_gives_out_new_ids() {
    let site = SecuredDir::new();
    let mut master = TestMaster::start(&[]);
    let to = master.address();
    let place = master.directory().display().to_string();
    let saved = master.submit("sleep", json!({}));
    site.ok(&format!("value set --to {to} colour green"));
    site.ok(&format!("admin backup --to {to} saved.tar"));
    let mut ids = vec![saved.clone(), master.submit("sleep", json!({}))];
    site.fails(&format!("admin restore saved.tar --data-dir {place}"), EXIT_STATE_IN_USE, "stop it first");
    for _ in 0..2 {
        master.node.process.kill();
        assert!(site.ok(&format!("admin restore saved.tar --data-dir {place}")).contains("replaced-"));
        master.crash();
        assert_eq!(master.count("QUEUED"), 1);
        assert_eq!(master.ask(&json!({"TASK": "RESULT", "JOB_ID": saved}))["STATUS"], "QUEUED");
        assert!(site.ok(&format!("value show --to {to} colour")).contains("green"));
        let id = master.submit("sleep", json!({}));
        assert!(!ids.contains(&id), "{id} is among {ids:?}");
        ids.push(id);
    }
}

#[test]
fn a_backup_that_fails_leaves_the_earlier_one_and_a_restore_names_a_bad_file() {
    let site = SecuredDir::new();
    fs::write(site.path("saved.tar"), "earlier").unwrap();
    let ephemeral = NodeProcess::start(&[]);
    site.fails(&format!("admin backup --to {} saved.tar", ephemeral.address()), 1, "stores nothing");
    let keys = TestSecret::new();
    let protected = TestMaster::start(&["--secret-file", &keys.path]);
    let token = keys.file("token", &keys.token(mutirao::TokenRole::Client, &[]));
    site.fails(&format!("admin backup --to {} --token-file {token} saved.tar", protected.address()), 1, "admin");
    assert_eq!(fs::read_to_string(site.path("saved.tar")).unwrap(), "earlier");
    site.fails("admin restore saved.tar --data-dir state", 1, "the file is not a backup");
    assert!(!site.path("state").exists());
}

fn submit_replicated(masters: &MasterGroup, key: &str) -> Value {
    let request = json!({"TASK": "SUBMIT", "SERVICE": "sleep", "KEY": key, "COPIES": 2});
    wait_for("a second master", || Some(masters.ask(0, &request)["JOB_ID"].clone()).filter(Value::is_string))
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_that_is_restored_from_a_plain_copy_takes_its_newer_jobs_back() {
    let mut masters = MasterGroup::started(3, &TIMES);
    masters.kill(0);
    let copy = masters.copy(0);
    masters.start(0);
    let job = submit_replicated(&masters, "invoice");
    masters.kill(0);
    masters.restore(0, &copy);
    masters.start(0);
    wait_until("the job to be back", || masters.ask(0, &json!({"TASK": "JOBS"}))["QUEUED"] == 1);
    masters.kill(0);
    masters.start(0);
    assert_eq!(submit_replicated(&masters, "invoice"), job);
    let why = || masters.ask(0, &json!({"TASK": "WHY", "JOB_ID": job})).to_string();
    wait_until("the job to have a copy", || why().contains("has a copy"));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_restored_majority_waits_for_the_master_with_the_newest_ledger() {
    let mut masters = MasterGroup::started(3, &["--interval", "0.2", "--expect", "3"]);
    (0..3).for_each(|nth| masters.kill(nth));
    let copies = [masters.copy(0), masters.copy(1)];
    (0..3).for_each(|nth| masters.start(nth));
    masters.wait_voters(3);
    // With only two masters running, the setting cannot be committed without reaching the last master's disk.
    masters.kill(0);
    masters.wait_leader();
    assert_eq!(masters.set(2, "capacity", 77)["RESPONSE"], "OK");
    (0..3).for_each(|nth| masters.kill(nth));
    for (nth, copy) in copies.iter().enumerate() {
        masters.restore(nth, copy);
        masters.start(nth);
    }
    let request = json!({"TASK": "SETTINGS", "NAME": "capacity"});
    wait_until("the reason", || {
        masters.ask(0, &request).to_string().contains("restored from a backup, and is waiting for m2")
    });
    masters.start(2);
    assert_eq!(masters.wait_leader(), 2);
    assert_eq!(masters.get(0, "capacity"), 77);

    // The two restored masters have caught up, so they form a majority again, even after a restart.
    let has_caught_up = |nth: usize| masters.node(nth).process.stderr.text().contains("takes part in elections again");
    wait_until("both to catch up", || (0..2).all(has_caught_up));
    masters.kill(2);
    masters.wait_leader();
    masters.kill(0);
    masters.start(0);
    masters.wait_leader();
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_copy_from_before_the_group_grew_joins_the_group_and_does_not_lead_beside_it() {
    let mut masters = MasterGroup::new(3, &TIMES[..4]);
    masters.start(0);
    assert_eq!(masters.set(0, "capacity", 11)["RESPONSE"], "OK");
    masters.kill(0);
    let copy = masters.copy(0);
    (0..3).for_each(|nth| masters.start(nth));
    masters.wait_voters(3);
    masters.kill(0);
    masters.wait_leader();
    assert_eq!(masters.set(1, "capacity", 77)["RESPONSE"], "OK");
    masters.restore(0, &copy);
    masters.start(0);
    wait_until("the newer setting", || masters.get(0, "capacity") == 77);
    masters.wait_voters(3);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_restored_master_keeps_the_ledger_when_the_other_one_leaves() {
    let mut masters = MasterGroup::started(2, &["--expect", "2"]);
    assert_eq!(masters.set(0, "capacity", 77)["RESPONSE"], "OK");
    masters.kill(1);
    let copy = masters.copy(1);
    masters.restore(1, &copy);
    masters.start(1);
    masters.wait_leader();
    wait_until("the first master to lead", || {
        masters.ask(0, &json!({"TASK": "MEMBERS", "ACTION": "LEAD", "SERVER_ID": "m0"}));
        masters.leader() == Some(0)
    });
    masters.node(0).ok("member leave");
    wait_until("one member", || masters.node(1).list("MEMBERS").len() == 1);
    assert_eq!(masters.get(1, "capacity"), 77);
}
