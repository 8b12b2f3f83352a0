//! Consensus between real masters: electing a leader in every start order, crashes, lost majorities and membership
//! changes.

use std::io::{BufRead, BufReader, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::group::MasterGroup;
use crate::support::process::{NodeProcess, TestProcess, command, run, succeeds};
use crate::support::timeouts::{NO_TIMEOUTS, QUICK, STEADY};
use crate::support::{DEADLINE, wait_for, wait_until};

const HOUR_MS: u64 = 3_600_000;

#[test]
fn another_leads_when_the_leader_dies_and_it_follows_when_it_is_back() {
    let mut masters = MasterGroup::started(3, &NO_TIMEOUTS);
    let first = masters.wait_leader();
    masters.kill(first);
    let second = masters.wait_leader();
    assert_ne!(second, first);
    assert_eq!(masters.set(second, "capacity", 300)["RESPONSE"], "OK");
    masters.start(first);
    wait_until("the first to follow", || masters.ask(first, &json!({"TASK": "ELECT"}))["STATE"] == "FOLLOWER");
    wait_until("the first to catch up", || masters.get(first, "capacity") == 300);
    wait_until("one line in the log of each", || {
        (0..3).all(|nth| masters.node(nth).process.stderr.text().contains("leads at term"))
    });
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn two_masters_form_a_group_and_one_alone_says_why_it_cannot_decide() {
    let mut masters = MasterGroup::started(2, &NO_TIMEOUTS);
    masters.kill(1);
    let refused = wait_for("NO_QUORUM", || {
        let answer = masters.ask(0, &json!({"TASK": "SETTINGS", "NAME": "capacity", "VALUE": 7}));
        (answer["ERROR"] == "NO_QUORUM").then_some(answer)
    });
    let detail = refused["DETAIL"].as_str().unwrap();
    assert!(detail.contains("m1") && detail.contains("a group of two needs both members"), "{detail}");
    let ways_out = ["Start them again", "`mutirao member recover --to 127.0.0.1:"];
    assert!(ways_out.iter().all(|way| detail.contains(way)), "{detail}");
    let reported =
        || masters.node(0).process.stderr.lines().into_iter().filter(|line| line.contains("member recover")).count();
    wait_until("the log to explain it", || reported() > 0);
    assert_eq!(refused["RETRY"], true);
    let elect = masters.ask(0, &json!({"TASK": "ELECT"}));
    assert_eq!(elect["QUORUM"], false, "{elect}");
    // Everything that needs no consensus keeps working.
    let job = masters.ask(0, &json!({"TASK": "SUBMIT", "SERVICE": "sleep"}));
    assert_eq!(job["RESPONSE"], "OK", "{job}");
    assert_eq!(reported(), 1, "the log explains it once");
    masters.start(1);
    masters.wait_leader();
    assert_eq!(masters.set(0, "capacity", 7)["RESPONSE"], "OK");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn one_of_two_masters_that_only_watch_each_other_later_continues_alone() {
    for alone in 0..2 {
        let mut masters = MasterGroup::started(2, &[&QUICK[..], &["--log-level", "info"]].concat());
        // A master only abandons its group of two if its stored state says that it is a voter.
        for nth in 0..2 {
            masters.wait_until_commit_is_stored(nth);
        }
        masters.kill(1 - alone);
        let log = || masters.node(alone).process.stderr.text();
        wait_until("the majority to be missed", || {
            let reason = masters.ask(alone, &json!({"TASK": "ELECT"}))["REASON"].to_string();
            reason.contains("voters are missing") && log().contains("TIMEOUT")
        });
        let words = ["snapshot", "segments"];
        assert!(!words.iter().any(|word| log().contains(word)), "{}", log());
        assert_eq!(masters.ask(alone, &json!({"TASK": "LEASE"}))["ERROR"], "NO_QUORUM");
        wait_until("the log to say it, now that somebody has asked", || log().contains("QUORUM_LOST"));
        masters.kill(alone);
        masters.start_alone(alone);
        let set = json!({"TASK": "SETTINGS", "NAME": "capacity", "VALUE": 7});
        wait_until("it to decide alone", || masters.ask(alone, &set)["RESPONSE"] == "OK");
        masters.kill(alone);
        (0..2).for_each(|nth| masters.start(nth));
        wait_until("the other to join it", || masters.ask(1 - alone, &json!({"TASK": "LOAD"}))["CAPACITY"] == 7);
    }
}

#[test]
fn a_master_alone_leads_at_once_and_agrees_with_itself() {
    let node = NodeProcess::start(&[]);
    wait_until("it to lead", || node.ask(r#"{"TASK":"ELECT"}"#)["STATE"] == "LEADER");
    let set = node.ask(r#"{"TASK":"SETTINGS","NAME":"capacity","VALUE":5}"#);
    assert_eq!(set["RESPONSE"], "OK", "{set}");
    assert_eq!(node.ask(r#"{"TASK":"LOAD"}"#)["CAPACITY"], 5, "it is in force at once");
    let unset = node.ask(r#"{"TASK":"SETTINGS","NAME":"capacity","VALUE":null}"#);
    assert_eq!(unset["RESPONSE"], "OK", "{unset}");
    assert_eq!(node.ask(r#"{"TASK":"LOAD"}"#)["CAPACITY"], 100);
    let unknown = node.ask(r#"{"TASK":"SETTINGS","NAME":"colour","VALUE":5}"#);
    assert!(unknown["DETAIL"].as_str().is_some_and(|why| why.contains("capacity")), "{unknown}");
    let ledger = node.ask(r#"{"TASK":"AGREE"}"#);
    assert!(ledger["ENTRIES"].to_string().contains("capacity"), "{ledger}");
}

#[test]
fn a_setting_holds_at_every_master_whoever_was_asked() {
    let masters = MasterGroup::started(3, &STEADY);
    for (nth, value) in [(0, 11), (1, 12), (2, 13)] {
        assert_eq!(masters.set(nth, "capacity", value)["RESPONSE"], "OK");
        for other in 0..3 {
            wait_until("the capacity to be in force", || {
                masters.ask(other, &json!({"TASK": "LOAD"}))["CAPACITY"] == value
            });
            assert_eq!(masters.get(other, "capacity"), value, "a read never shows what was before");
        }
    }
}

#[test]
fn a_lease_is_held_by_one_expires_when_nobody_renews_it_and_its_fence_grows() {
    let masters = MasterGroup::started(3, &STEADY);
    let acquire = |nth: usize, holder: &str, ttl: u64, wait: u64| {
        let request = json!({"TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": "backup", "HOLDER": holder, "TTL_MS": ttl, "WAIT_MS": wait});
        masters.ask(nth, &request)
    };
    let as_a = |nth: usize, action: &str, fence: u64| {
        masters.ask(nth, &json!({"TASK": "LEASE", "ACTION": action, "NAME": "backup", "HOLDER": "a", "FENCE": fence}))
    };
    let lasting = acquire(0, "a", HOUR_MS, 0)["FENCE"].as_u64().unwrap();
    let held = acquire(1, "b", HOUR_MS, 0);
    assert_eq!((&held["ERROR"], &held["RETRY"]), (&json!("HELD"), &json!(true)), "{held}");
    for (nth, action) in [(0, "RENEW"), (1, "RENEW"), (2, "RENEW"), (0, "RELEASE")] {
        let answer = as_a(nth, action, lasting);
        assert_eq!(answer["RESPONSE"], "OK", "{answer}");
    }
    let started = Instant::now();
    let fence = acquire(0, "a", 1000, 0)["FENCE"].as_u64().unwrap();
    let second = acquire(2, "b", HOUR_MS, 15_000);
    assert_eq!(second["RESPONSE"], "OK", "{second}");
    assert!(started.elapsed() >= Duration::from_secs(1), "not before the time of the first is over");
    assert!(second["FENCE"].as_u64().unwrap() > fence);
    let over = as_a(0, "RENEW", fence);
    assert_eq!((&over["ERROR"], &over["RETRY"]), (&json!("OVER"), &json!(false)), "{over}");
    let listed = masters.ask(1, &json!({"TASK": "LEASE"}));
    assert_eq!(listed["LEASES"][0]["HOLDER"], "b", "{listed}");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_lease_outlives_the_leader_that_granted_it() {
    let mut masters = MasterGroup::started(3, &NO_TIMEOUTS);
    let leader = masters.wait_leader();
    let granted = masters
        .decide(leader, &json!({"TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": "x", "HOLDER": "a", "TTL_MS": HOUR_MS}));
    let fence = granted["FENCE"].clone();
    masters.kill(leader);
    let next = masters.wait_leader();
    let renewed =
        masters.decide(next, &json!({"TASK": "LEASE", "ACTION": "RENEW", "NAME": "x", "HOLDER": "a", "FENCE": fence}));
    assert_eq!(renewed["RESPONSE"], "OK", "{renewed}");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_joins_later_through_any_member_and_leaves_at_its_own_request() {
    let masters = MasterGroup::started(2, &NO_TIMEOUTS);
    let state = tempfile::tempdir().unwrap();
    let peer = masters.address(1);
    let options = ["--name", "late", "--peer", &peer, "--data-dir", state.path().to_str().unwrap()];
    let late = NodeProcess::start(&[&options[..], &NO_TIMEOUTS[..]].concat());
    masters.wait_voters(3);
    succeeds(&mut command(["member", "leave", "--to", &late.address()]));
    masters.wait_voters(2);
    wait_until("it to have no group", || late.ask(r#"{"TASK":"ELECT"}"#)["STATE"] == "NONE");
    // The master is not readmitted automatically, although its peers are in the group. An operator's command readmits
    // it.
    succeeds(&mut command(["member", "join", &masters.address(0), "--to", &late.address()]));
    masters.wait_voters(3);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn only_an_operator_removes_a_member_that_has_shut_down() {
    let mut masters = MasterGroup::started(3, &NO_TIMEOUTS);
    let leader = masters.wait_leader();
    let gone = (leader + 1) % 3;
    masters.node(gone).process.signal(rustix::process::Signal::TERM);
    wait_until("it to have said goodbye", || {
        masters.node(leader).status_of(&masters.address(gone)).is_some_and(|status| status != "ALIVE")
    });
    masters.kill(gone);
    let count = |answer: &Value| answer["VOTERS"].as_array().map_or(0, Vec::len);
    assert_eq!(count(&masters.ask(leader, &json!({"TASK": "ELECT"}))), 3, "a goodbye removes nobody");
    let name = format!("m{gone}");
    succeeds(&mut command(["member", "rm", name.as_str(), "--to", &masters.address(leader)]));
    masters.wait_voters(2);
    // When the removed master comes back, it learns of its removal and joins as a new member.
    masters.start(gone);
    masters.wait_voters(3);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_leadership_is_handed_over_on_request() {
    let masters = MasterGroup::started(3, &STEADY);
    let leader = masters.wait_leader();
    let heir = (leader + 1) % 3;
    let name = format!("m{heir}");
    succeeds(&mut command(["member", "lead", name.as_str(), "--to", &masters.address((leader + 2) % 3)]));
    assert_eq!(masters.wait_leader(), heir);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_that_lost_its_state_is_another_member_and_replaces_itself() {
    let mut masters = MasterGroup::started(3, &NO_TIMEOUTS);
    let lost = (masters.wait_leader() + 1) % 3;
    masters.kill(lost);
    masters.discard(lost);
    masters.start(lost);
    wait_until("the old number to be gone and the new one to vote", || {
        let answer = masters.ask(masters.wait_leader(), &json!({"TASK": "ELECT"}));
        let voters: Vec<u64> =
            answer["VOTERS"].as_array().unwrap().iter().filter_map(|it| it["RAFT_ID"].as_u64()).collect();
        voters.len() == 3 && voters.contains(&4)
    });
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn forced_recovery_needs_confirmation_and_keeps_the_ledger() {
    let mut masters = MasterGroup::started(3, &NO_TIMEOUTS);
    assert_eq!(masters.set(0, "capacity", 44)["RESPONSE"], "OK");
    wait_until("all to have it", || masters.ask(0, &json!({"TASK": "LOAD"}))["CAPACITY"] == 44);
    let sound = run(["member", "recover", "--to", &masters.address(0)]);
    assert_eq!(sound.status.code(), Some(1), "{sound:?}");
    masters.kill(1);
    masters.kill(2);
    wait_until("the majority to be missed", || masters.ask(0, &json!({"TASK": "ELECT"}))["QUORUM"] == false);
    let warned = run(["member", "recover", "--to", &masters.address(0)]);
    let text = String::from_utf8_lossy(&warned.stdout).into_owned();
    assert!(warned.status.code() == Some(1) && text.contains("last resort"), "{warned:?}");
    let confirm = text.split("--confirm ").nth(1).expect("how to go on").trim().to_owned();
    succeeds(&mut command(["member", "recover", "--to", &masters.address(0), "--confirm", &confirm]));
    wait_until("it to lead alone", || masters.ask(0, &json!({"TASK": "ELECT"}))["STATE"] == "LEADER");
    assert_eq!(masters.get(0, "capacity"), 44);
}

#[test]
fn members_of_other_groups_and_unknown_nodes_are_refused() {
    let masters = MasterGroup::started(2, &STEADY);
    let before = masters.ask(0, &json!({"TASK": "ELECT"}));
    // The group id and both member numbers are correct. Only the proof of the key is missing.
    let to = before["RAFT_ID"].as_u64().unwrap();
    let elect = json!({"TASK": "ELECT", "KIND": "VOTE", "GROUP_ID": before["GROUP_ID"], "FROM": 3 - to, "TO": to, "TERM": 99,
        "LAST_LOG_INDEX": 1_000_000, "LAST_LOG_TERM": 98, "COMMIT_INDEX": 0, "COMMIT_TERM": 0, "TRANSFER": true});
    let refused = masters.ask(0, &elect);
    assert_eq!(refused["ERROR"], "NOT_A_MEMBER", "{refused}");
    assert_eq!(masters.ask(0, &json!({"TASK": "ELECT"}))["TERM"], before["TERM"]);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn one_id_at_two_addresses_has_no_vote_until_one_of_the_two_stops() {
    let mut masters = MasterGroup::started(3, &QUICK);
    masters.kill(2);
    let mut twin = masters.start_clone(2);
    masters.start(2);
    let reason = |node: &NodeProcess| {
        let answer: Value = node.ask(&json!({"TASK": "ELECT"}).to_string());
        answer["REASON"].as_str().unwrap_or_default().to_owned()
    };
    let doubled = |node: &NodeProcess| reason(node).contains("has the same id as this one");
    wait_until("both to know that they are two", || doubled(masters.node(2)) && doubled(&twin));
    wait_until("an event at a member", || masters.node(0).process.stderr.text().contains("TWINS"));
    let refused = twin.ask(&json!({"TASK": "SETTINGS", "NAME": "capacity", "VALUE": 1}).to_string());
    assert_eq!((&refused["ERROR"], &refused["RETRY"]), (&json!("NO_LEADER"), &json!(true)), "{refused}");
    // The other masters form a majority, and keep working.
    assert_eq!(masters.set(0, "capacity", 500)["RESPONSE"], "OK");
    twin.process.kill();
    wait_until("the other to be believed again", || {
        let answer = masters.ask(2, &json!({"TASK": "ELECT"}));
        answer["REASON"].is_null() && answer["QUORUM"] == true && !answer["LEADER"].is_null()
    });
    assert_eq!(masters.get(2, "capacity"), 500);
    // The master's vote counts again: with it, two of three can decide.
    masters.kill(1);
    assert_eq!(masters.set(2, "capacity", 600)["RESPONSE"], "OK");
}

#[test]
fn a_master_alone_and_its_copy_find_each_other() {
    let mut masters = MasterGroup::started(1, &QUICK);
    // Commit a setting, so that the group is stored on disk.
    assert_eq!(masters.set(0, "capacity", 6)["RESPONSE"], "OK");
    masters.kill(0);
    let copy = masters.start_clone(0);
    masters.options(&["--peer", &copy.address()]);
    masters.start(0);
    let doubled = |node: &NodeProcess| {
        let answer: Value = node.ask(&json!({"TASK": "ELECT"}).to_string());
        answer["REASON"].as_str().unwrap_or_default().contains("has the same id as this one")
    };
    wait_until("both to know that they are two", || doubled(masters.node(0)) && doubled(&copy));
    assert_eq!(masters.ask(0, &json!({"TASK": "SETTINGS", "NAME": "capacity", "VALUE": 7}))["ERROR"], "NO_LEADER");
    drop(copy);
    assert_eq!(masters.set(0, "capacity", 7)["RESPONSE"], "OK");
}

#[test]
fn a_master_that_connects_to_itself_is_not_taken_for_a_clone() {
    let mut masters = MasterGroup::new(1, &NO_TIMEOUTS);
    let own = masters.address(0).replace("127.0.0.1", "localhost");
    masters.options(&["--peer", &own]);
    masters.start(0);
    masters.wait_leader();
    wait_until("it to notice", || masters.node(0).process.stderr.text().contains("it is this node itself"));
    let answer = masters.ask(0, &json!({"TASK": "ELECT"}));
    assert_eq!((&answer["STATE"], &answer["REASON"]), (&json!("LEADER"), &Value::Null), "{answer}");
    assert_eq!(masters.set(0, "capacity", 8)["RESPONSE"], "OK");
}

#[test]
fn three_masters_that_name_only_the_first_have_a_failover_soon() {
    // Use a very long timeout, to check that becoming a voter does not depend on it expiring.
    let first = NodeProcess::start(&["--name", "m0", "--timeout", "3600"]);
    let peer = first.address();
    let others = ["m1", "m2"].map(|name| NodeProcess::start(&["--name", name, "--peer", &peer, "--timeout", "3600"]));
    wait_until("one spare", || others[0].ask(r#"{"TASK":"ELECT"}"#)["SPARE"] == 1);
    drop(first);
    wait_until("another leader", || {
        let answers = others.each_ref().map(|node| node.ask(r#"{"TASK":"ELECT"}"#)["LEADER_NAME"].clone());
        answers[0] == answers[1] && (answers[0] == "m1" || answers[0] == "m2")
    });
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn fencing_tokens_increase_after_state_is_lost_or_restored() {
    let state = tempfile::tempdir().unwrap();
    let data = state.path().join("data");
    let backup = state.path().join("backup");
    let port = crate::support::ports::free_port();
    let grant = |count: usize| {
        let text = port.to_string();
        let args = ["--port", text.as_str(), "--name", "m0", "--data-dir", data.to_str().unwrap()];
        let started = || NodeProcess::listening(TestProcess::spawn(&mut command(args)), port);
        let node = wait_for("the port to be free", started);
        let acquire = r#"{"TASK":"LEASE","ACTION":"ACQUIRE","NAME":"x","HOLDER":"a"}"#;
        let mut fences = Vec::new();
        for _ in 0..count {
            let fence = wait_for("a grant", || node.ask(acquire)["FENCE"].as_u64());
            let release = json!({"TASK": "LEASE", "ACTION": "RELEASE", "NAME": "x", "HOLDER": "a", "FENCE": fence});
            assert_eq!(node.ask(&release.to_string())["RESPONSE"], "OK");
            fences.push(fence);
        }
        fences
    };
    let mut all = grant(1);
    assert!(std::process::Command::new("cp").arg("-r").args([&data, &backup]).status().unwrap().success());
    all.extend(grant(5));
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&backup, &data).unwrap();
    all.extend(grant(1));
    std::fs::remove_dir_all(&data).unwrap();
    all.extend(grant(1));
    assert!(all.windows(2).all(|pair| pair[0] < pair[1]), "{all:?}");
    assert!(all.iter().all(|fence| *fence < 1 << 53), "exact in JSON: {all:?}");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_follower_whose_older_state_is_restored_catches_up() {
    let mut masters = MasterGroup::started(3, &NO_TIMEOUTS);
    let leader = masters.wait_leader();
    let follower = (leader + 1) % 3;
    masters.kill(follower);
    let copy = masters.copy(follower);
    masters.start(follower);
    masters.wait_voters(3);
    for value in 1..20 {
        assert_eq!(masters.set(leader, "capacity", value)["RESPONSE"], "OK");
    }
    let alike = |masters: &MasterGroup| {
        let applied = [follower, leader].map(|nth| masters.ask(nth, &json!({"TASK": "AGREE"}))["APPLIED"].clone());
        applied[0] == applied[1]
    };
    wait_until("the follower to have it all", || alike(&masters));
    masters.kill(follower);
    masters.restore(follower, &copy);
    masters.start(follower);
    wait_until("the follower to have it again", || alike(&masters));
    assert_eq!(masters.get(follower, "capacity"), 19);
    // The leader may change on a busy machine, but the group must keep working.
    assert_eq!(masters.set(masters.wait_leader(), "capacity", 20)["RESPONSE"], "OK");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_waiter_that_gives_up_is_not_granted_the_lease_at_any_master() {
    let masters = MasterGroup::started(3, &STEADY);
    let leader = masters.wait_leader();
    let follower = (leader + 1) % 3;
    let acquire = |holder: &str, wait: u64| json!({"TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": "x", "HOLDER": holder, "TTL_MS": 60_000, "WAIT_MS": wait});
    let held = masters.ask(leader, &acquire("a", 0));
    for nth in [follower, leader] {
        let mut gone =
            TestProcess::spawn(&mut command(["lock", "run", "x", "--to", &masters.address(nth), "--", "true"]));
        wait_until("it to wait", || gone.stderr.text().contains("waiting"));
        // The waiter reports that it waits after a first, non-blocking request. Its next request then queues at the
        // leader, ahead of this one.
        assert_eq!(masters.ask(nth, &acquire("late", 500))["ERROR"], "HELD");
        gone.signal(rustix::process::Signal::TERM);
        gone.wait();
    }
    // Now test plain connections, which do not announce that they give up. A client that has stopped sending may still
    // be waiting, or may be gone.
    let waits = |nth: usize, holder: &str| {
        let address = ("127.0.0.1", masters.node(nth).port);
        let mut stream = TcpStream::connect(address).expect("a connection");
        stream.write_all(format!("{}\n", acquire(holder, 20_000)).as_bytes()).expect("a request");
        stream.shutdown(Shutdown::Write).expect("an end");
        stream
    };
    let gone = [waits(follower, "gone"), waits(leader, "gone too")];
    let stays = waits(follower, "stays");
    drop(gone);
    // Checking whether the waiters are still there takes half a second, and this request waits longer.
    assert_eq!(masters.ask(follower, &acquire("late", 1500))["ERROR"], "HELD");
    let release = json!({"TASK": "LEASE", "ACTION": "RELEASE", "NAME": "x", "HOLDER": "a", "FENCE": held["FENCE"]});
    assert_eq!(masters.ask(follower, &release)["RESPONSE"], "OK");
    let mut granted = String::new();
    stays.set_read_timeout(Some(DEADLINE)).expect("a timeout");
    BufReader::new(stays).read_line(&mut granted).expect("an answer");
    assert!(granted.starts_with('{') && granted.contains(r#""HOLDER":"stays""#), "{granted}");
}
