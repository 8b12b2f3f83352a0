//! Recognises a stored group that is only left over from an exercise on one machine.
//!
//! Its other members will not come back, so it would keep this master from electing a leader with its new peers. In any
//! doubt the answer is no, and the group stays.

use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

use mutirao_group::group::others_in_unused;
use mutirao_state_machine::StoredGroup;
use mutirao_store::peers::PeersStore;
use mutirao_store::values::ValueStore;
use mutirao_store::{Dir, group};
use mutirao_wire::{Address, Host, NewMember};

/// Whether the group never had a secret or data of users, all its members were on this machine, and `peers` names other
/// masters but none of them. It may wait for a name server.
pub(crate) fn is_left_over(dir: &Dir, stored: &StoredGroup, peers: &[Address]) -> bool {
    // The first master of a group is usually started without peers, and the others call it.
    if peers.is_empty() || group::was_protected(dir) {
        return false;
    }
    let Some(others) = others_in_unused(stored) else { return false };
    let (_, occupants) = PeersStore::open(dir);
    let is_named = |member: &NewMember| {
        // Behind a forwarded port, a member has another address than the ledger says.
        let mut answered = occupants.iter().filter(|(_, known)| known.server_id.as_ref() == Some(&member.server_id));
        answered.any(|(address, _)| peers.contains(address))
            || peers.iter().any(|peer| peer.port == member.address.port && is_here(peer) != Some(false))
    };
    let has_no_values = || {
        ValueStore::open(dir).is_ok_and(|(_, values)| values.iter().all(|(_, value)| value.key.starts_with("mutirao.")))
    };
    others.iter().all(|member| is_here(&member.address) == Some(true) && !is_named(member)) && has_no_values()
}

/// Whether an address is of this machine. `None` for a wildcard, and for a name that cannot be resolved.
fn is_here(address: &Address) -> Option<bool> {
    let known = resolve(address).into_iter().filter(|host| !host.is_unspecified());
    known.map(|host| host.is_loopback() || UdpSocket::bind((host, 0)).is_ok()).max()
}

/// The IP addresses of a host; none if its name cannot be resolved. It may wait for a name server.
pub fn resolve(address: &Address) -> Vec<IpAddr> {
    match &address.host {
        Host::Ip(host) => vec![host.to_canonical()],
        Host::Name(name) => {
            (name.as_str(), 0).to_socket_addrs().into_iter().flatten().map(|found| found.ip()).collect()
        }
    }
}
