//! Faults of processes on one machine: kill -9 and a restart, SIGSTOP and SIGCONT.

use std::io;
use std::time::Duration;

use rustix::process::Signal;

use crate::history::clients::Doors;
use crate::history::seed::{Draw, seed};
use crate::history::{run, size};
use crate::support::Client;
use crate::support::group::Masters;
use crate::support::timeouts::QUICK;
use crate::support::wait::sleep;

/// The ports of the nodes on 127.0.0.1.
struct Ports(Vec<u16>);

impl Doors for Ports {
    fn count(&self) -> usize {
        self.0.len()
    }

    fn open(&self, nth: usize) -> io::Result<Client> {
        Client::connect(self.0[nth])
    }
}

/// Does one drawn fault, from its begin to its end. Returns its words.
fn fault(masters: &mut Masters, count: usize, draw: &mut Draw) -> String {
    // The leader as often as all others together; sometimes more than the group can lose.
    let mut hit = vec![if draw.chance(50) { masters.leader().unwrap_or(0) } else { draw.below(count) }];
    while draw.chance(30) && hit.len() < count {
        let next = draw.below(count);
        if !hit.contains(&next) {
            hit.push(next);
        }
    }
    let kills: Vec<bool> = hit.iter().map(|_| draw.chance(50)).collect();
    let lasts = draw.millis(20, 1500);
    for (nth, kill) in hit.iter().zip(&kills) {
        if *kill { masters.kill(*nth) } else { masters.node(*nth).process.signal(Signal::STOP) }
    }
    sleep(lasts);
    for (nth, kill) in hit.iter().zip(&kills) {
        if *kill { masters.start(*nth) } else { masters.node(*nth).process.signal(Signal::CONT) }
    }
    let words = |(nth, kill): (&usize, &bool)| format!("m{nth} {}", if *kill { "killed" } else { "stopped" });
    let words: Vec<String> = hit.iter().zip(&kills).map(words).collect();
    sleep(draw.millis(0, 1200).saturating_sub(Duration::from_millis(200)));
    format!("{} for {lasts:?}", words.join(", "))
}

#[test]
fn what_is_agreed_on_is_linearizable_while_nodes_are_killed_and_stopped() {
    let (lasts, nodes) = size(20, 3);
    let seed = seed();
    let mut masters = Masters::started(nodes, &QUICK);
    let ports = Ports((0..nodes).map(|nth| masters.node(nth).port).collect());
    run(&ports, seed, lasts, |draw| fault(&mut masters, nodes, draw));
}
