//! Workers whose home master is gone, as real processes: they continue at another master, are adopted through the
//! ledger, and do not move back.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::farm::worker_command;
use crate::support::group::MasterGroup;
use crate::support::process::TestProcess;
use crate::support::wait::wait_within;
use crate::support::{wait_for, wait_until};

/// Options under which a worker's home master is considered permanently gone after three seconds.
const OPTIONS: [&str; 6] = ["--interval", "0.2", "--timeout", "2.9", "--forget-owner", "3"];

fn join(masters: &MasterGroup, nth: usize, name: &str, options: &[&str]) -> TestProcess {
    let quick = ["--interval", "0.2", "--timeout", "1"];
    let all: Vec<&str> = quick.iter().chain(options).copied().collect();
    let process = TestProcess::spawn(&mut worker_command(&masters.address(nth), name, &all));
    wait_until(&format!("{name} to be at home at m{nth}"), || {
        masters.node(nth).worker(name).is_some_and(|worker| worker["STATUS"] == "IDLE" && worker["OWNER"].is_null())
    });
    process
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn orphans_spread_over_the_masters_that_adopt_them_and_do_not_move_back() {
    let mut masters = MasterGroup::started(3, &OPTIONS);
    let names = ["w1", "w2", "w3", "w4"];
    let workers: Vec<TestProcess> = names.iter().map(|name| join(&masters, 0, name, &[])).collect();
    let owner = masters.node(0).server_id();
    masters.kill(0);
    // At first the workers are only guests: they name their owner, but already work.
    for name in names {
        let guest = wait_for("the worker to be elsewhere", || (1..3).find_map(|nth| masters.node(nth).worker(name)));
        assert!(guest["OWNER"] == owner.as_str() || guest["OWNER"].is_null(), "{guest}");
    }
    let own = |masters: &MasterGroup, nth: usize| {
        names.into_iter().filter(|name| masters.node(nth).worker(name).is_some_and(|it| it["OWNER"].is_null())).count()
    };
    wait_until("each of the two to adopt two", || own(&masters, 1) == 2 && own(&masters, 2) == 2);
    let ledger = masters.ask(1, &json!({"TASK": "AGREE"})).to_string();
    assert!(ledger.contains("adopts the worker"), "{ledger}");
    // Each worker first went to whichever master answered first, but it must end up at the one that adopted it.
    for nth in [1, 2] {
        let decisions = masters.ask(nth, &json!({"TASK": "WHY"}))["DECISIONS"].to_string();
        let adopted = format!("of {owner} belongs to {} now, generation 1", masters.node(nth).server_id());
        assert_eq!(decisions.matches(&adopted).count(), 2, "{decisions}");
    }
    // The owner comes back, and learns from the ledger that its workers now belong to other masters.
    masters.start(0);
    wait_until("the first to follow", || masters.ask(0, &json!({"TASK": "ELECT"}))["QUORUM"] == true);
    let sleep = json!({"TASK": "SUBMIT", "SERVICE": "sleep", "PARAMS": {"ms": 10}, "WAIT_MS": 20_000});
    for nth in [1, 2] {
        assert_eq!(masters.ask(nth, &sleep)["STATUS"], "OK");
    }
    assert_eq!([0, 1, 2].map(|nth| own(&masters, nth)), [0, 2, 2]);
    drop(workers);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_restarted_at_its_former_owner_is_sent_to_its_adopter() {
    let mut masters = MasterGroup::started(3, &OPTIONS);
    let state = tempfile::tempdir().expect("a directory");
    let data = state.path().to_str().expect("plain letters");
    let start = |masters: &MasterGroup| {
        let quick = ["--interval", "0.2", "--timeout", "1", "--name", "w1", "--port", "0", "--data-dir", data];
        let master = masters.address(0);
        let all: Vec<&str> = ["worker", "--master", master.as_str()].into_iter().chain(quick).collect();
        TestProcess::spawn(&mut crate::support::process::command(all))
    };
    let mut process = start(&masters);
    wait_until("w1 to be at home", || masters.node(0).worker("w1").is_some());
    masters.kill(0);
    let adopter = wait_for("w1 to be adopted", || {
        (1..3).find(|nth| masters.node(*nth).worker("w1").is_some_and(|it| it["OWNER"].is_null()))
    });
    process.kill();
    masters.start(0);
    wait_until("the first to follow", || masters.ask(0, &json!({"TASK": "ELECT"}))["QUORUM"] == true);
    let _process = start(&masters);
    wait_until("w1 to be at its new owner", || {
        masters.node(adopter).worker("w1").is_some_and(|it| it["OWNER"].is_null() && it["STATUS"] == "IDLE")
            && masters.node(0).worker("w1").is_none()
    });
}

#[test]
fn an_owner_that_is_back_in_time_has_its_workers_again() {
    let mut masters = MasterGroup::new(3, &["--interval", "0.2", "--timeout", "1", "--forget-owner", "600"]);
    (0..3).for_each(|nth| masters.start(nth));
    masters.wait_voters(3);
    let _worker = join(&masters, 0, "w1", &[]);
    masters.kill(0);
    wait_until("w1 to be a guest", || (1..3).any(|nth| masters.node(nth).worker("w1").is_some()));
    masters.start(0);
    wait_until("w1 to be at home again", || {
        masters.node(0).worker("w1").is_some_and(|it| it["OWNER"].is_null() && it["STATUS"] == "IDLE")
    });
    let ledger = masters.ask(1, &json!({"TASK": "AGREE"})).to_string();
    assert!(!ledger.contains("adopts"), "{ledger}");
}

/// Options for a group of three lending masters, with two-second leases.
const LENDING: [&str; 20] = [
    "--interval",
    "0.2",
    "--timeout",
    "1",
    "--forget-owner",
    "4",
    "--lease",
    "2",
    "--grace",
    "1",
    "--hold",
    "0.1",
    "--capacity",
    "4",
    "--release",
    "2",
    "--cooldown",
    "0.2",
    "--cpu-threshold",
    "0",
];

/// Starts three masters. The owner of w1 lends it to the master that has a1 and many jobs. `leader` says which of those
/// two leads the group.
fn lent(leader: LeadingSide) -> (MasterGroup, [usize; 3], [TestProcess; 2], Vec<String>) {
    let options: Vec<&str> = LENDING.iter().chain(&["--keep", "0"]).copied().collect();
    let masters = MasterGroup::started(3, &options);
    let first = masters.wait_leader();
    let second = (first + 1) % 3;
    let third = (first + 2) % 3;
    let (owner, borrower) = match leader {
        LeadingSide::Owner => (first, second),
        LeadingSide::Borrower => (second, first),
    };
    let workers = [join(&masters, owner, "w1", &["--slots", "1"]), join(&masters, borrower, "a1", &["--slots", "1"])];
    let sleep = json!({"TASK": "SUBMIT", "SERVICE": "sleep", "PARAMS": {"ms": 100}});
    // Submit all jobs at once. One by one, a slow machine would submit them no faster than they finish.
    let mut client = masters.node(borrower).client();
    client.send(format!("{sleep}\n").repeat(150).as_bytes()).expect("the master reads");
    let jobs = (0..150).map(|_| {
        let answer = client.json();
        answer["JOB_ID"].as_str().unwrap_or_else(|| panic!("{answer}")).to_owned()
    });
    let jobs = jobs.collect();
    wait_until("w1 to work for the borrower, as the group has agreed", || {
        let loans = masters.node(borrower).list("LOANS");
        loans.iter().any(|loan| loan["STATUS"] == "ACTIVE" && loan["AGREED"] == true && loan["DIRECTION"] == "IN")
    });
    (masters, [owner, borrower, third], workers, jobs)
}

/// Which side of the loan is the group's leader.
#[derive(Clone, Copy)]
enum LeadingSide {
    Owner,
    Borrower,
}

/// Waits until these jobs of a master are OK.
fn wait_until_ok(masters: &MasterGroup, nth: usize, jobs: &[String]) {
    for job in jobs {
        // Allow extra time, because a retried job goes to the back of the queue.
        wait_within(Duration::from_secs(90), &format!("{job} to be OK"), || {
            let result = masters.ask(nth, &json!({"TASK": "RESULT", "JOB_ID": job, "WAIT_MS": 1000}));
            (result["STATUS"] == "OK").then_some(())
        });
    }
}

/// The loans that master `nth` lists as not ended.
fn open_loans(masters: &MasterGroup, nth: usize) -> Vec<Value> {
    masters.node(nth).list("LOANS").into_iter().filter(|loan| loan["STATUS"] != "ENDED").collect()
}

#[test]
#[ignore = "runs 150 jobs in a group: .ci/run ignored"]
fn a_lent_worker_whose_owner_leads_and_dies_serves_out_its_lease_is_adopted_and_stays() {
    let (mut masters, [owner, borrower, third], workers, jobs) = lent(LeadingSide::Owner);
    masters.kill(owner);
    let adopter = wait_for("w1 to be adopted", || {
        [borrower, third]
            .into_iter()
            .find(|nth| masters.node(*nth).worker("w1").is_some_and(|it| it["OWNER"].is_null()))
    });
    masters.start(owner);
    wait_until("the owner to follow", || masters.ask(owner, &json!({"TASK": "ELECT"}))["QUORUM"] == true);
    wait_until_ok(&masters, borrower, &jobs);
    // The adopter may lend the worker again. Its first owner has lost it for good.
    wait_until("all loans to be over", || {
        [owner, borrower, third].iter().all(|nth| open_loans(&masters, *nth).is_empty())
    });
    wait_until("w1 to be at home", || {
        masters.node(adopter).worker("w1").is_some_and(|it| it["OWNER"].is_null() && it["STATUS"] == "IDLE")
    });
    let counts = masters.ask(owner, &json!({"TASK": "LOANS"}));
    assert_eq!((&counts["LOCAL"], &counts["LENT"]), (&json!(0), &json!(0)), "{counts}");
    drop(workers);
}

#[test]
#[ignore = "runs 150 jobs in a group: .ci/run ignored"]
fn when_a_leading_borrower_dies_the_worker_returns_and_the_loan_is_closed() {
    let (mut masters, [owner, borrower, third], workers, jobs) = lent(LeadingSide::Borrower);
    masters.kill(borrower);
    wait_until("w1 to be at home", || {
        masters.node(owner).worker("w1").is_some_and(|it| it["OWNER"].is_null() && it["STATUS"] == "IDLE")
    });
    let ended = || masters.ask(third, &json!({"TASK": "AGREE"})).to_string().contains(" has ended: ");
    wait_until("the ledger to note it", || open_loans(&masters, owner).is_empty() && ended());
    masters.start(borrower);
    wait_until_ok(&masters, borrower, &jobs);
    wait_until("all loans to be over", || {
        [owner, borrower, third].iter().all(|nth| open_loans(&masters, *nth).is_empty())
    });
    drop(workers);
}
