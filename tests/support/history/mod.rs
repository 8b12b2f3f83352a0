//! Checks that client operations on a group are linearizable while its nodes are killed, suspended and cut off from
//! each other.
//!
//! Each run prints its seed. Set `MUTIRAO_HISTORY_SEED` to repeat the same calls and faults, `MUTIRAO_HISTORY_SECONDS`
//! to change the duration, and `MUTIRAO_HISTORY_NODES` to change the number of nodes.

mod check;
pub(crate) mod clients;
mod contenders;
mod lease;
mod recorder;
mod register;
pub(crate) mod seed;

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clients::{ClusterAccess, HistoryClient, rounds};
use contenders::HoldingPeriod;
use recorder::HistoryRecorder;
use seed::{HistoryRng, from_env};

use crate::support::wait_until;

const CALLERS: usize = 5;
const CONTENDERS: usize = 3;

/// How long a run lasts, and how many nodes it has.
pub(crate) fn size(seconds: u64, nodes: usize) -> (Duration, usize) {
    let seconds = from_env("MUTIRAO_HISTORY_SECONDS").unwrap_or(seconds);
    (Duration::from_secs(seconds), from_env("MUTIRAO_HISTORY_NODES").map_or(nodes, |nodes| nodes as usize))
}

/// Signals the test's threads to stop when dropped, even during a panic.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs concurrent clients while injecting faults, and then checks their history.
pub(crate) fn run(
    cluster: &dyn ClusterAccess,
    seed: u64,
    duration: Duration,
    mut fault: impl FnMut(&mut HistoryRng) -> String + Send,
) {
    let recorder = HistoryRecorder::default();
    let stop = AtomicBool::new(false);
    let mut callers: Vec<HistoryClient<'_>> =
        (0..CALLERS).map(|nth| HistoryClient::new(nth, cluster, &recorder, seed)).collect();
    let started = Instant::now();
    let seconds = duration.as_secs();
    // How many calls succeed depends on the random faults and on the machine, so the run continues until enough have
    // succeeded.
    let should_continue = || {
        started.elapsed() < duration || (recorder.answer_count("OK") < 10 * seconds && started.elapsed() < 5 * duration)
    };
    let (faults, rounds, periods) = thread::scope(|scope| {
        let ends = &stop;
        let contenders: Vec<_> =
            (0..CONTENDERS).map(|nth| scope.spawn(move || contenders::contend(nth, cluster, seed, ends))).collect();
        let nemesis = scope.spawn(move || {
            let mut rng = HistoryRng::new(seed, 0);
            let mut faults = 0;
            while !ends.load(Ordering::Relaxed) {
                println!("{}", fault(&mut rng));
                faults += 1;
            }
            faults
        });
        let rounds = {
            let _stops = StopOnDrop(&stop);
            rounds(&mut callers, should_continue)
        };
        let faults: u64 = nemesis.join().expect("the faults end");
        let periods: Vec<HoldingPeriod> =
            contenders.into_iter().flat_map(|contender| contender.join().expect("contenders end")).collect();
        (faults, rounds, periods)
    });
    // All faults are healed, so every node must answer every read.
    for nth in 0..cluster.count() {
        wait_until(&format!("node {nth} to answer reads"), || callers[0].read_all(nth));
    }
    let answers = recorder.answers();
    let done = recorder.answer_count("OK");
    println!("{faults} faults, {rounds} rounds; answers: {answers}");
    let checked = recorder.check().unwrap_or_else(|error| panic!("{error}"));
    let held = contenders::check(periods).unwrap_or_else(|error| panic!("{error}"));
    println!("{checked:?}; {held} terms of one holder after the other");
    assert!(faults >= seconds / 8 && done >= 10 * seconds && held as u64 >= seconds / 20, "that proves little");
    assert!(checked.inconclusive * 100 <= checked.windows, "windows are too long to search: {checked:?}");
}
