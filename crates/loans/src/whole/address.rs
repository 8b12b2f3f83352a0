//! Determines a borrower's address. A worker is only sent to the host that requested it, or to one that the operator
//! has configured.
//!
//! `request_help` has no field for the borrower's address, so programs report it in different ways. The first rule that
//! applies decides:
//!
//! 1. The address in the payload, if its host is that of the connection, of a configured peer, or of a member.
//! 2. The host of the connection with the port in the payload, if the payload names only a port.
//! 3. The address at which this node connects to the requesting peer.
//! 4. The host of the connection with the port of the address in the payload, if rule 1 rejected its host.
//! 5. The configured peer or member at the host of the connection. If there are several, that host with this node's own
//!    port.

use std::net::IpAddr;

use mutirao_wire::{Address, Host, LoanRequest};

use super::LoanPeer;

/// The address to which workers lent to this borrower should connect. `None` if the request has none and no peer is
/// known at its host.
pub fn borrower_address(
    request: &LoanRequest,
    from: IpAddr,
    known: Option<&LoanPeer>,
    trusted: &[Address],
    own_port: u16,
) -> Option<Address> {
    let from = from.to_canonical();
    let at = |port: u16| Address { host: Host::Ip(from), port };
    if let Some(claimed) = &request.address {
        if claimed.is_wildcard() || is_connection_host(&claimed.host, from) {
            return Some(at(claimed.port));
        }
        let configured = known.map(|peer| &peer.address).into_iter().chain(trusted).any(|one| one.host == claimed.host);
        // Reject a loopback address sent from another machine: it refers to the sender's machine, even if it matches a
        // peer configured on this one.
        if configured && (from.is_loopback() || !claimed.is_loopback()) {
            return Some(claimed.clone());
        }
    }
    if let Some(port) = request.port.filter(|port| *port != 0 && request.address.is_none()) {
        return Some(at(port));
    }
    if let Some(peer) = known {
        return Some(peer.address.clone());
    }
    if let Some(claimed) = &request.address {
        return Some(at(claimed.port));
    }
    let mut same_host = trusted.iter().filter(|one| is_connection_host(&one.host, from));
    match (same_host.next(), same_host.next()) {
        (Some(only), None) => Some(only.clone()),
        (Some(_), Some(_)) => Some(at(own_port)),
        (None, _) => None,
    }
}

/// Whether `host` matches the connection's remote address `from`.
fn is_connection_host(host: &Host, from: IpAddr) -> bool {
    match host {
        Host::Ip(ip) => ip.to_canonical() == from,
        Host::Name(name) => name == "localhost" && from.is_loopback(),
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::ServerId;

    use super::*;

    fn address(text: &str) -> Address {
        text.parse().unwrap()
    }

    fn request(claimed: Option<&str>, port: Option<u16>) -> LoanRequest {
        let address = claimed.map(address);
        LoanRequest {
            master: None,
            name: None,
            address,
            port,
            load: 150,
            capacity: 100,
            needed: 1,
            native: None,
            dialect: None,
        }
    }

    fn peer_at(at: &str) -> LoanPeer {
        LoanPeer {
            peer: ServerId::new("A").unwrap(),
            name: "a".into(),
            address: address(at),
            link: None,
            native: false,
            alive: true,
            saturated: false,
            score: 0,
            member: false,
            services: Vec::new(),
            expects_release: false,
        }
    }

    fn resolve(request: LoanRequest, known: Option<&str>, trusted: &[&str]) -> Option<String> {
        let trusted: Vec<Address> = trusted.iter().map(|one| address(one)).collect();
        let from = "10.0.0.7".parse().unwrap();
        borrower_address(&request, from, known.map(peer_at).as_ref(), &trusted, 9101).map(|address| address.to_string())
    }

    #[test]
    fn an_address_in_the_payload_counts_if_its_host_is_the_connections_or_configured() {
        assert_eq!(resolve(request(Some("10.0.0.7:21201"), None), Some("10.0.0.7:5"), &[]).unwrap(), "10.0.0.7:21201");
        assert_eq!(resolve(request(Some("10.0.0.9:21201"), None), None, &["10.0.0.9:1"]).unwrap(), "10.0.0.9:21201");
        assert_eq!(resolve(request(Some("lab-7:21201"), None), None, &["lab-7:1"]).unwrap(), "lab-7:21201");
        assert_eq!(resolve(request(Some("0.0.0.0:21201"), None), None, &[]).unwrap(), "10.0.0.7:21201");
    }

    #[test]
    fn a_worker_is_never_sent_to_a_host_that_is_only_claimed() {
        assert_eq!(resolve(request(Some("10.6.6.6:21201"), None), None, &[]).unwrap(), "10.0.0.7:21201");
        assert_eq!(resolve(request(Some("127.0.0.1:21201"), None), None, &["127.0.0.1:1"]).unwrap(), "10.0.0.7:21201");
        assert_eq!(resolve(request(Some("localhost:21201"), None), None, &[]).unwrap(), "10.0.0.7:21201");
        assert_eq!(
            resolve(request(Some("10.6.6.6:21201"), None), Some("10.0.0.7:9105"), &[]).unwrap(),
            "10.0.0.7:9105"
        );
    }

    #[test]
    fn a_bare_port_is_combined_with_the_connections_host() {
        assert_eq!(resolve(request(None, Some(21201)), Some("10.0.0.7:5"), &[]).unwrap(), "10.0.0.7:21201");
        assert_eq!(resolve(request(None, Some(0)), None, &[]), None);
    }

    #[test]
    fn a_request_without_an_address_uses_the_known_one() {
        assert_eq!(resolve(request(None, None), Some("10.0.0.7:9105"), &[]).unwrap(), "10.0.0.7:9105");
        assert_eq!(resolve(request(None, None), None, &["10.0.0.7:9106", "10.0.0.8:1"]).unwrap(), "10.0.0.7:9106");
        assert_eq!(resolve(request(None, None), None, &["10.0.0.7:1", "10.0.0.7:2"]).unwrap(), "10.0.0.7:9101");
        assert_eq!(resolve(request(None, None), None, &["10.0.0.8:1"]), None);
    }

    #[test]
    fn localhost_is_accepted_only_from_this_machine() {
        let from = "127.0.0.1".parse().unwrap();
        let found = borrower_address(&request(Some("localhost:7000"), None), from, None, &[], 9101);
        assert_eq!(found, Some(address("127.0.0.1:7000")));
    }
}
