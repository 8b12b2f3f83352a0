//! Checks gossip-based membership among the simulated masters.
//!
//! Invariants:
//!
//! 1. **Masters find each other.** After the faults, a master has as many ALIVE members as its cluster has masters,
//!    even if it is configured with only one of them.
//! 2. **Gossip switches back to UDP.** After the faults, every master in a cluster gossips over UDP, if the simulated
//!    network allows it.
//! 3. **A packet fits in one datagram.** This is checked in `host`.

use mutirao_wire::gossip::State;

use super::oracle::{Oracle, WorldView};

/// Checks that masters find each other and that gossip returns to UDP.
pub(super) struct MembershipOracle;

impl Oracle for MembershipOracle {
    fn check_periodically(&mut self, world: &WorldView<'_>) -> Result<Vec<String>, String> {
        let mut missing = Vec::new();
        for host in (0..world.plan.masters).filter(|_| world.faults_stopped_at.is_some()) {
            let Some(node) = world.machines[host].node() else {
                missing.push(format!("master {host} is down"));
                continue;
            };
            let alive = node.count_members(State::Alive);
            let cluster = world.plan.cluster_of(host);
            if alive != cluster.len() {
                missing.push(format!("master {host} has {alive} live members, but its cluster is {cluster:?}"));
            }
            let uses_udp = node.gossips_over_udp() && node.accepted_packets() > 0;
            if world.plan.has_udp && cluster.len() > 1 && !uses_udp {
                missing.push(format!("master {host} does not gossip over UDP"));
            }
        }
        Ok(missing)
    }
}
