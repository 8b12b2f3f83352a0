//! Resolves the addresses that a user gives the checker. A name such as `localhost` may have several, and the checked
//! program may listen on only one of them.

use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::str::FromStr;
use std::time::Duration;

use mutirao_wire::{Address, InvalidInput};

/// The addresses of a `HOST:PORT`, or of a bare port on loopback. There is at least one. Those of IPv4 come first,
/// because few student programs use IPv6.
#[derive(Clone, Debug)]
pub struct ResolvedAddress(Vec<SocketAddr>);

impl FromStr for ResolvedAddress {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<ResolvedAddress, InvalidInput> {
        let address = Address::parse_user_input(text).map_err(|error| error.to_string())?;
        let mut all = Vec::from_iter(address.to_string().to_socket_addrs().map_err(|error| error.to_string())?);
        all.sort_by_key(SocketAddr::is_ipv6);
        if all.is_empty() { Err("the host name has no address".into()) } else { Ok(ResolvedAddress(all)) }
    }
}

impl ResolvedAddress {
    /// The address on which the checker listens.
    pub fn preferred(&self) -> SocketAddr {
        self.0[0]
    }

    /// The first address that accepts a connection within `timeout`, or else the preferred one.
    pub fn reachable(&self, timeout: Duration) -> SocketAddr {
        let accepts = |address: &SocketAddr| self.0.len() == 1 || TcpStream::connect_timeout(address, timeout).is_ok();
        self.0.iter().copied().find(accepts).unwrap_or(self.preferred())
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_later_address_is_used_if_only_it_accepts() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap();
        // The client's end of a connection holds a port on which nobody listens.
        let client = TcpStream::connect(open).unwrap();
        let closed = client.local_addr().unwrap();
        let timeout = Duration::from_secs(20);
        assert_eq!(ResolvedAddress(vec![closed, open]).reachable(timeout), open);
        assert_eq!(ResolvedAddress(vec![closed, closed]).reachable(timeout), closed);
    }
}
