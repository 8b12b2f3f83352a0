//! Gossip between the masters of a world.
//!
//! Laws:
//!
//! 1. **Masters find each other.** After the faults, a master has as many ALIVE members as its cluster has masters,
//!    even if it calls only one of them.
//! 2. **Gossip returns to UDP.** After the faults, each master of a cluster uses datagrams, if the world has them.
//! 3. **A packet fits into a datagram.** `host` checks that.

use mutirao_wire::gossip::State;

use super::oracle::{Oracle, View};

/// Checks the laws 1 and 2.
pub(super) struct Membership;

impl Oracle for Membership {
    fn survey(&mut self, see: &View<'_>) -> Result<Vec<String>, String> {
        let mut missing = Vec::new();
        for host in (0..see.plan.masters).filter(|_| see.calm.is_some()) {
            let Some(node) = see.machines[host].node() else {
                missing.push(format!("master {host} is down"));
                continue;
            };
            let alive = node.count_members(State::Alive);
            let cluster = see.plan.cluster_of(host);
            if alive != cluster.len() {
                missing.push(format!("master {host} has {alive} live members, but its cluster is {cluster:?}"));
            }
            let uses_udp = node.gossips_over_udp() && node.accepted_packets() > 0;
            if see.plan.has_udp && cluster.len() > 1 && !uses_udp {
                missing.push(format!("master {host} does not gossip over UDP"));
            }
        }
        Ok(missing)
    }
}
