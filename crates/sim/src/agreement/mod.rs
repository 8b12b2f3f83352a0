//! Agreement: masters that form a group, each with its ledger on a disk, and clients that change settings and hold
//! leases.
//!
//! ```text
//!   client ── SETTINGS, LEASE, MEMBERS ──> master <── ELECT, AGREE ──> master
//!     │ requests and answers                 │ writes, tickets ──> disk
//!     └──────────────> oracle <──────────────┘ role, term, ledger
//! ```
//!
//! After the faults, every group must have one leader that all members follow, and each member must answer a write and
//! a read of a setting.

mod client;
mod exercise;
mod oracle;

use std::time::Duration;

pub(super) use client::GroupClient;
use mutirao_group::AgreementConfig;
pub(super) use oracle::Agreement;

use super::dice::Dice;
use super::foreign::FourTaskBehaviour;
use super::network::Host;
use super::plan::{Plan, Program, draw_timeout, masters};

/// Time without faults before a data directory is lost, plus eight timeouts.
pub(super) const LULL: Duration = Duration::from_secs(8);

/// When masters of the same configured group may found only one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OneFounding {
    Always,
    WithoutFaults,
    Never,
}

/// How masters agree.
#[derive(Clone, Debug)]
pub(super) struct AgreementPlan {
    /// The group of each master.
    pub(super) of: Vec<usize>,
    /// Whether masters know how many to expect before they found a group. Otherwise any one may found it.
    expected: bool,
    one_founding: OneFounding,
    /// Heartbeat interval of leaders, and election timeout.
    pace: (Duration, Duration),
    /// Log entries after which the next snapshot is made.
    pub(super) snapshot_every: u64,
    /// Whether data directories get lost.
    pub(super) loses_state: bool,
    /// Whether clients remove members.
    removes: bool,
    /// Number of leases. Smaller than the number of clients, so that they have to wait.
    leases: usize,
    /// The longest term that clients request for a lease, in milliseconds.
    ttl: u64,
    /// The longest pause of a client between an answer and its next request, in milliseconds.
    think: u64,
}

impl AgreementPlan {
    /// Draws groups of masters that expect each other. They have no clients.
    pub(super) fn draw(of: Vec<usize>, election: Duration, dice: &mut Dice) -> AgreementPlan {
        AgreementPlan {
            of,
            expected: true,
            one_founding: OneFounding::Always,
            pace: (election / dice.between(4, 8) as u32, election),
            snapshot_every: dice.one_of(&[4, 20, 4096]),
            loses_state: false,
            removes: false,
            leases: 1 + dice.pick(2),
            ttl: dice.between(1000, 5000),
            think: dice.between(1, 600),
        }
    }

    /// The consensus settings of a master.
    pub(super) fn config(&self, host: Host) -> AgreementConfig {
        let size = self.of.iter().filter(|group| **group == self.of[host]).count();
        AgreementConfig { expect: self.expected.then_some(size as u32), heartbeat: self.pace.0, election: self.pace.1 }
    }
}

/// Adds up to two programs that take no part in elections. Most masters call them.
fn add_four_task_peers(programs: &mut Vec<Program>, timeout: Duration, dice: &mut Dice) {
    for _ in 0..dice.pick(3) {
        let host = programs.len();
        for program in programs.iter_mut() {
            if let Program::Master { peers } = program
                && dice.chance(75)
            {
                peers.push(host);
            }
        }
        programs.push(Program::FourTaskPeer(FourTaskBehaviour::draw(timeout, dice)));
    }
}

/// Draws a group of 1 to 5 masters with 1 to 4 clients.
pub(super) fn plan(seed: u64) -> Plan {
    let mut dice = Dice::new(seed ^ 0x6709_6709_6709_6709);
    let ms = Duration::from_millis;
    let interval = dice.duration(ms(100), ms(600));
    let timeout = draw_timeout(interval, &mut dice);
    let election = dice.duration(ms(100), ms(500));
    let delay_min = dice.duration(ms(0), election / 50);
    let count = dice.one_of(&[1, 2, 3, 3, 3, 4, 5, 5]);
    let mut programs = masters(count, 0);
    // All masters call each other, or all call the first one, or each one calls the next one.
    let peering = dice.pick(4);
    for (host, program) in programs.iter_mut().enumerate().filter(|_| peering > 1) {
        let peers = if peering == 2 { 0..host.min(1) } else { host + 1..count.min(host + 2) };
        *program = Program::Master { peers: peers.collect() };
    }
    programs.extend((0..1 + dice.pick(4)).map(|_| Program::GroupClient));
    add_four_task_peers(&mut programs, timeout, &mut Dice::new(seed ^ 0x4a5c));
    let loses_state = count >= 3 && dice.chance(40);
    // Forced removals may leave a group without a majority. Do not combine them with members that are lost for good.
    let removes = !loses_state && dice.chance(50);
    // Without a group, a master that does not call all others does not see all of them.
    let expected = peering < 2 && dice.chance(40);
    // In a row of masters, the last one calls nobody and founds at once, possibly unseen by others. A removed master
    // founds a new group. And with a short timeout, a master that starts late may be given up too early.
    let one_founding = match (peering == 3 && count > 2) || removes || timeout < ms(1500) {
        _ if expected => OneFounding::Always,
        true => OneFounding::Never,
        false => OneFounding::WithoutFaults,
    };
    let agreement = AgreementPlan::draw(vec![0; count], election, &mut dice);
    // Faults affect the founding, or begin when all masters have had time to found a group and become voters.
    let first_fault = if dice.chance(50) { ms(0) } else { timeout * 5 + ms(5000) };
    let lull = if loses_state { timeout * 16 + LULL * 2 } else { ms(0) };
    Plan {
        interval,
        timeout,
        delay_min,
        delay_max: delay_min + dice.duration(ms(0), election / 10),
        fault_every: dice.duration(ms(400), ms(4000)),
        first_fault,
        safety: first_fault + dice.duration(ms(10_000), ms(30_000)) + lull,
        // This covers TCP retransmissions, repeated calls, telling removed members of their removal, and answering
        // earlier requests.
        recovery: timeout * 10 + ms(40_000),
        sync: dice.duration(ms(0), election / 8),
        programs,
        masters: count,
        agreement: Some(AgreementPlan { expected, one_founding, loses_state, removes, ..agreement }),
        ..Plan::draw(seed)
    }
}

/// Three masters and up to two four-task peers, without faults and without `--expect`.
#[cfg(test)]
pub(super) fn faultless(seed: u64) -> Plan {
    let mut dice = Dice::new(seed);
    let timeout = Duration::from_secs(6);
    let mut programs = masters(3, 0);
    add_four_task_peers(&mut programs, timeout, &mut dice);
    let agreement = AgreementPlan::draw(vec![0; 3], Duration::from_millis(250), &mut dice);
    Plan {
        kind: crate::Kind::Group,
        interval: Duration::from_secs(2),
        timeout,
        safety: timeout,
        faults: super::plan::FaultPlan::Nothing,
        programs,
        masters: 3,
        agreement: Some(AgreementPlan { expected: false, ..agreement }),
        ..plan(seed)
    }
}
