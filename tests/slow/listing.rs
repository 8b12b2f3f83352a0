//! Tests listing the jobs of a master that has 20,000 of them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use crate::support::DEADLINE;
use crate::support::farm::TestMaster;
use crate::support::process::run;

#[test]
fn a_listing_changes_nothing_and_blocks_nobody() {
    let master = TestMaster::start(&["--durability", "memory"]);
    let mut client = master.node.client();
    let line = "{\"TASK\":\"SUBMIT\",\"SERVICE\":\"nobody\"}\n";
    for _ in 0..20 {
        client.send(line.repeat(1000).as_bytes()).unwrap();
        (0..1000).for_each(|_| drop(client.line()));
    }
    let started = Instant::now();
    let listed = run(["job", "ls", "--local", "--json", "--to", &master.address()]);
    assert!(listed.status.success(), "{listed:?}");
    let listing = AtomicBool::new(true);
    let slowest = AtomicU64::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            run(["job", "ls", "--local", "--json", "--to", &master.address()]);
            listing.store(false, Ordering::Release);
        });
        let mut client = master.node.client();
        while listing.load(Ordering::Acquire) && started.elapsed() < DEADLINE {
            let asked = Instant::now();
            client.ask(r#"{"TASK":"HEARTBEAT","ID":"x"}"#);
            slowest.fetch_max(u64::try_from(asked.elapsed().as_millis()).unwrap(), Ordering::Relaxed);
        }
    });
    assert!(slowest.load(Ordering::Relaxed) < 500, "a heartbeat took {slowest:?} ms beside a listing");
    assert_eq!(master.count("QUEUED"), 20_000);
}
