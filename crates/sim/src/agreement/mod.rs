//! Consensus worlds: masters that form a group, each with its ledger on a disk, and clients that change settings and
//! hold leases.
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
pub(super) use oracle::AgreementOracle;

use super::network::HostId;
use super::plan::{Plan, SimProgram, masters, random_timeout};
use super::rng::SimRng;
use super::third_party::MinimalPeerBehaviour;

/// No faults are injected for this long, plus eight peer timeouts, before a data directory is lost.
pub(super) const QUIET_PERIOD: Duration = Duration::from_secs(8);

/// The conditions under which masters configured for the same group are guaranteed not to found two separate groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SingleFounding {
    Always,
    WithoutFaults,
    Never,
}

/// The consensus parameters of a world.
#[derive(Clone, Debug)]
pub(super) struct AgreementPlan {
    /// The group of each master.
    pub(super) group_of: Vec<usize>,
    /// Whether masters wait for a known number of members before founding a group. Otherwise, any master may found it.
    knows_group_size: bool,
    single_founding: SingleFounding,
    /// Heartbeat interval of leaders, and election timeout.
    timing: (Duration, Duration),
    /// The number of log entries between snapshots.
    pub(super) snapshot_every: u64,
    /// Whether data directories get lost.
    pub(super) loses_state: bool,
    /// Whether clients remove members.
    removes_members: bool,
    /// The number of leases. It is smaller than the number of clients, to cause contention.
    leases: usize,
    /// The maximum lease TTL that clients request, in milliseconds.
    ttl: u64,
    /// The maximum delay between an answer and the client's next request, in milliseconds.
    think_ms: u64,
}

impl AgreementPlan {
    /// Generates a random plan in which masters know the size of their group. It has no clients.
    pub(super) fn random(group_of: Vec<usize>, election: Duration, rng: &mut SimRng) -> AgreementPlan {
        AgreementPlan {
            group_of,
            knows_group_size: true,
            single_founding: SingleFounding::Always,
            timing: (election / rng.between(4, 8) as u32, election),
            snapshot_every: rng.one_of(&[4, 20, 4096]),
            loses_state: false,
            removes_members: false,
            leases: 1 + rng.pick(2),
            ttl: rng.between(1000, 5000),
            think_ms: rng.between(1, 600),
        }
    }

    /// The consensus settings of a master.
    pub(super) fn config(&self, host: HostId) -> AgreementConfig {
        let size = self.group_of.iter().filter(|group| **group == self.group_of[host]).count();
        AgreementConfig {
            expect: self.knows_group_size.then_some(size as u32),
            heartbeat: self.timing.0,
            election: self.timing.1,
        }
    }
}

/// Adds up to two third-party peers that take no part in elections. Most masters connect to them.
fn add_minimal_peers(programs: &mut Vec<SimProgram>, timeout: Duration, rng: &mut SimRng) {
    for _ in 0..rng.pick(3) {
        let host = programs.len();
        for program in programs.iter_mut() {
            if let SimProgram::Master { peers } = program
                && rng.chance(75)
            {
                peers.push(host);
            }
        }
        programs.push(SimProgram::MinimalPeer(MinimalPeerBehaviour::random(timeout, rng)));
    }
}

/// Generates a random plan with a group of 1 to 5 masters and 1 to 4 clients.
pub(super) fn plan(seed: u64) -> Plan {
    let mut rng = SimRng::new(seed ^ 0x6709_6709_6709_6709);
    let ms = Duration::from_millis;
    let interval = rng.duration(ms(100), ms(600));
    let timeout = random_timeout(interval, &mut rng);
    let election = rng.duration(ms(100), ms(500));
    let delay_min = rng.duration(ms(0), election / 50);
    let count = rng.one_of(&[1, 2, 3, 3, 3, 4, 5, 5]);
    let mut programs = masters(count, 0);
    // The masters are connected as a full mesh, as a star around the first one, or as a chain.
    let peering = rng.pick(4);
    for (host, program) in programs.iter_mut().enumerate().filter(|_| peering > 1) {
        let peers = if peering == 2 { 0..host.min(1) } else { host + 1..count.min(host + 2) };
        *program = SimProgram::Master { peers: peers.collect() };
    }
    programs.extend((0..1 + rng.pick(4)).map(|_| SimProgram::GroupClient));
    add_minimal_peers(&mut programs, timeout, &mut SimRng::new(seed ^ 0x4a5c));
    let loses_state = count >= 3 && rng.chance(40);
    // Forced removals may leave a group without a majority. Do not combine them with members that are lost for good.
    let removes_members = !loses_state && rng.chance(50);
    // Require a full mesh for this: until the group exists, a master knows only the masters that it is connected to.
    let knows_group_size = peering < 2 && rng.chance(40);
    // Three things can lead to a second group. In a chain, the last master has no peers and founds a group immediately,
    // possibly unseen by the others. A removed master founds a new group. And with a short timeout, the others may stop
    // waiting too early for a master that starts late.
    let single_founding = match (peering == 3 && count > 2) || removes_members || timeout < ms(1500) {
        _ if knows_group_size => SingleFounding::Always,
        true => SingleFounding::Never,
        false => SingleFounding::WithoutFaults,
    };
    let agreement = AgreementPlan::random(vec![0; count], election, &mut rng);
    // Faults start either during the founding of the group, or after all masters have had time to become voters.
    let first_fault = if rng.chance(50) { ms(0) } else { timeout * 5 + ms(5000) };
    let quiet_period = if loses_state { timeout * 16 + QUIET_PERIOD * 2 } else { ms(0) };
    Plan {
        interval,
        timeout,
        delay_min,
        delay_max: delay_min + rng.duration(ms(0), election / 10),
        fault_every: rng.duration(ms(400), ms(4000)),
        first_fault,
        safety: first_fault + rng.duration(ms(10_000), ms(30_000)) + quiet_period,
        // This covers TCP retransmissions, reconnections, notifying removed members, and answering earlier requests.
        recovery: timeout * 10 + ms(40_000),
        sync_time: rng.duration(ms(0), election / 8),
        programs,
        masters: count,
        agreement: Some(AgreementPlan { knows_group_size, single_founding, loses_state, removes_members, ..agreement }),
        ..Plan::draw(seed)
    }
}

/// A plan with three masters and up to two minimal third-party peers, without faults and without `--expect`.
#[cfg(test)]
pub(super) fn faultless(seed: u64) -> Plan {
    let mut rng = SimRng::new(seed);
    let timeout = Duration::from_secs(6);
    let mut programs = masters(3, 0);
    add_minimal_peers(&mut programs, timeout, &mut rng);
    let agreement = AgreementPlan::random(vec![0; 3], Duration::from_millis(250), &mut rng);
    Plan {
        kind: crate::Kind::Group,
        interval: Duration::from_secs(2),
        timeout,
        safety: timeout,
        faults: super::plan::FaultPlan::Nothing,
        programs,
        masters: 3,
        agreement: Some(AgreementPlan { knows_group_size: false, ..agreement }),
        ..plan(seed)
    }
}
