//! Checks linearizability under process faults on one machine: kill -9 with a restart, and SIGSTOP with SIGCONT.

use std::io;
use std::time::Duration;

use rustix::process::Signal;

use crate::history::clients::ClusterAccess;
use crate::history::seed::{HistoryRng, seed};
use crate::history::{run, size};
use crate::support::LineClient;
use crate::support::group::MasterGroup;
use crate::support::timeouts::QUICK;
use crate::support::wait::sleep;

/// The ports of the nodes on 127.0.0.1.
struct LocalPorts(Vec<u16>);

impl ClusterAccess for LocalPorts {
    fn count(&self) -> usize {
        self.0.len()
    }

    fn open(&self, nth: usize) -> io::Result<LineClient> {
        LineClient::connect(self.0[nth])
    }
}

/// Injects one random fault and ends it again. Returns its description.
fn fault(masters: &mut MasterGroup, count: usize, rng: &mut HistoryRng) -> String {
    // Target the leader in half of the cases, and sometimes more masters than the group can lose.
    let mut victims = vec![if rng.chance(50) { masters.leader().unwrap_or(0) } else { rng.below(count) }];
    while rng.chance(30) && victims.len() < count {
        let next = rng.below(count);
        if !victims.contains(&next) {
            victims.push(next);
        }
    }
    let kills: Vec<bool> = victims.iter().map(|_| rng.chance(50)).collect();
    let lasts = rng.millis(20, 1500);
    for (nth, kill) in victims.iter().zip(&kills) {
        if *kill { masters.kill(*nth) } else { masters.node(*nth).process.signal(Signal::STOP) }
    }
    sleep(lasts);
    for (nth, kill) in victims.iter().zip(&kills) {
        if *kill { masters.start(*nth) } else { masters.node(*nth).process.signal(Signal::CONT) }
    }
    let words = |(nth, kill): (&usize, &bool)| format!("m{nth} {}", if *kill { "killed" } else { "stopped" });
    let words: Vec<String> = victims.iter().zip(&kills).map(words).collect();
    sleep(rng.millis(0, 1200).saturating_sub(Duration::from_millis(200)));
    format!("{} for {lasts:?}", words.join(", "))
}

#[test]
fn what_is_agreed_on_is_linearizable_while_nodes_are_killed_and_stopped() {
    let (lasts, nodes) = size(20, 3);
    let seed = seed();
    let mut masters = MasterGroup::started(nodes, &QUICK);
    let ports = LocalPorts((0..nodes).map(|nth| masters.node(nth).port).collect());
    run(&ports, seed, lasts, |rng| fault(&mut masters, nodes, rng));
}
