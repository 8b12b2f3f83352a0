//! Tests that no accepted job is lost when a master and its workers are killed at random moments.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use serde_json::json;

use crate::support::LineClient;
use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::TestProcess;
use crate::support::timeouts::QUICK;
use crate::support::wait::{sleep, wait_until};

/// Submits jobs while the master and workers are killed at random, and checks that every accepted job succeeds.
fn survive(kills: u32, seed: u64) {
    let mut master = TestMaster::start(&[&QUICK[..], &["--attempts", "100", "--retry-pause", "0.05"]].concat());
    let port = master.node.port;
    let address = master.address();
    let options = ["--slots", "4", "--interval", "0.2", "--timeout", "1"];
    let spawn = |name: &str| TestProcess::spawn(&mut worker_command(&address, name, &options));
    let mut workers: Vec<TestProcess> = (0..3).map(|nth| spawn(&format!("w{nth}"))).collect();
    let stop = AtomicBool::new(false);
    let progress = AtomicU32::new(0);
    let mut random = seed;
    let accepted: Vec<String> = std::thread::scope(|scope| {
        let submitting = scope.spawn(|| {
            let mut accepted = Vec::new();
            let mut number = 0;
            while !stop.load(Ordering::Acquire) {
                let key = format!("job-{number}");
                let submit = json!({"TASK": "SUBMIT", "SERVICE": "sleep", "PARAMS": {"ms": number % 7}, "KEY": key});
                match LineClient::try_ask(port, &submit) {
                    Some(answer) if answer["RESPONSE"] == "OK" => {
                        accepted.push(key);
                        number += 1;
                        progress.store(number, Ordering::Relaxed);
                    }
                    // The master was killed before it answered, so retry with the same key.
                    _ => sleep(Duration::from_millis(2)),
                }
            }
            accepted
        });
        for kill in 0..kills {
            // Kills prove little unless jobs are accepted between them.
            wait_until("jobs to be accepted", || progress.load(Ordering::Relaxed) > kill / 2);
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            sleep(Duration::from_millis((random >> 33) % 60));
            match (random >> 60) % 4 {
                0 | 1 => master.crash(),
                nth => {
                    let nth = usize::try_from(nth - 1).unwrap();
                    workers[nth].kill();
                    workers[nth] = spawn(&format!("w{nth}"));
                }
            }
        }
        stop.store(true, Ordering::Release);
        submitting.join().unwrap()
    });
    for key in &accepted {
        let request = json!({"TASK": "RESULT", "KEY": key, "WAIT_MS": 20_000});
        let answer = master.ask(&request);
        assert_eq!(answer["STATUS"], "OK", "seed {seed}: {key} of {} was lost: {answer}", accepted.len());
    }
    println!("{kills} kills, {} jobs accepted, none lost", accepted.len());
}

#[test]
fn fifty_kills_lose_nothing() {
    survive(50, 1);
}

#[test]
#[ignore = "takes minutes: .ci/run thousand-kills"]
fn a_thousand_kills_lose_nothing() {
    survive(1000, 2);
}
