//! Decides whether a token may be sent on a connection, and sends a proof in its place over HTTP.
//!
//! A connection is *exposed* if it leads to another machine without TLS. That depends on the connected address, never
//! on a name. Whoever reads a token there can use it, whereas a proof is valid only on its own connection.

use std::io::{self, BufReader, ErrorKind, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};

use mutirao_auth::{PROOF_SCHEME, http_proof};
use mutirao_wire::{Address, Token};

use crate::blocking::BlockingStream;
use crate::blocking::http::{self, ResponseInfo};

/// An upper bound on the body of the response that carries a nonce.
const MAX_BODY_BYTES: usize = 1 << 16;

/// The refusal to send a token on an exposed connection to this address.
#[derive(Debug, thiserror::Error)]
#[error(
    "the token was not sent, because {0} is another machine and the connection is not encrypted; use TLS (--tls-ca), \
     or on a trusted network --insecure or NODE_INSECURE=1"
)]
pub struct ExposedToken(pub Address);

/// The error has the kind of TLS errors, so it is not retried either.
impl From<ExposedToken> for io::Error {
    fn from(error: ExposedToken) -> io::Error {
        io::Error::new(ErrorKind::InvalidData, error)
    }
}

/// Whether `ip` is a loopback address or one of this machine's own. False if that cannot be found out.
pub fn is_this_machine(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    // Connecting a UDP socket only chooses a route. Binding alone proves nothing, because Linux can be set to allow it
    // for any address. IPv4 then refuses to route from a foreign address, and IPv6 picks an own address as its own source.
    let source = if ip.is_ipv4() { ip } else { Ipv6Addr::UNSPECIFIED.into() };
    let routed_from = || -> io::Result<SocketAddr> {
        let socket = UdpSocket::bind((source, 0))?;
        socket.connect((ip, 9))?;
        socket.local_addr()
    };
    ip.is_loopback() || ip.is_unspecified() || routed_from().is_ok_and(|local| local.ip() == ip)
}

impl BlockingStream {
    /// Whether the connection leads to another machine without TLS.
    pub fn is_exposed(&self) -> bool {
        let ends = self.socket.local_addr().ok().zip(self.socket.peer_addr().ok());
        !self.is_encrypted() && !ends.is_some_and(|(local, peer)| local.ip() == peer.ip() || is_this_machine(peer.ip()))
    }
}

/// The `Authorization` line that sends the token itself.
pub fn bearer_field(token: &Token) -> String {
    format!("Authorization: Bearer {}\r\n", token.expose())
}

/// Asks for a nonce, and returns the `Authorization` line that proves `token` in the next request, for `target`. It is
/// empty if the server takes no tokens. `to` are the addresses of [`mutirao_auth::check_called`].
///
/// Fails with [`ExposedToken`] if the server needs the token itself.
pub fn proof_field(stream: &mut BlockingStream, target: &str, token: &Token, to: &[Address]) -> io::Result<String> {
    let host = Address::of(stream.socket.peer_addr()?);
    stream
        .write_all(http::request("OPTIONS", target, &host, &format!("Authorization: {PROOF_SCHEME}\r\n")).as_bytes())?;
    stream.flush()?;
    let mut from = BufReader::new(stream);
    let head = ResponseInfo::read(&mut from)?.map_err(|_| io::Error::other("the response is not HTTP"))?;
    let nonce = head.challenge.as_deref().and_then(|challenge| challenge.strip_prefix(PROOF_SCHEME));
    let field = match nonce {
        Some(nonce) => format!("Authorization: {}\r\n", http_proof(token, nonce.trim(), to)),
        None if head.status == 401 => return Err(ExposedToken(host).into()),
        None => String::new(),
    };
    if !head.keep_alive {
        return Err(io::Error::other(format!("the server closed the connection with the status {}", head.status)));
    }
    head.read_body(&mut from, MAX_BODY_BYTES, &mut Vec::new())?;
    Ok(field)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_this_machine_in_every_notation() {
        for ip in ["127.0.0.1", "127.3.2.1", "::1", "::ffff:127.0.0.1"] {
            assert!(is_this_machine(ip.parse().unwrap()), "{ip}");
        }
    }
}
