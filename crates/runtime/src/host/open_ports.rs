//! Finds out what holds a local port, and whether a listener is exposed to other machines. Linux only.

use std::fs;
use std::net::IpAddr;

use mutirao_transport::account::parse_proc_address;

/// The state code of a listening socket in `/proc/net/tcp` (include/net/tcp_states.h).
pub(crate) const TCP_LISTEN: &str = "0A";

/// The state codes of a connection that this machine has closed: `FIN_WAIT1`, `FIN_WAIT2`, `TIME_WAIT`, `LAST_ACK` and
/// `CLOSING`.
const TCP_CLOSED: [&str; 5] = ["04", "05", "06", "09", "0B"];

/// What keeps a port in use. If there are several kinds, the last one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PortHolder {
    ClosedConnection,
    OpenConnection,
    Listener,
}

/// What holds `port`. `None` if nothing is found.
pub(crate) fn holder(port: u16) -> Option<PortHolder> {
    let holder = |(_, _, state)| match state {
        TCP_LISTEN => PortHolder::Listener,
        _ if TCP_CLOSED.contains(&state) => PortHolder::ClosedConnection,
        _ => PortHolder::OpenConnection,
    };
    socket_table().lines().filter_map(parse_socket).filter(|(_, at, _)| *at == port).map(holder).max()
}

fn socket_table() -> String {
    ["/proc/self/net/tcp", "/proc/self/net/tcp6"].map(|table| fs::read_to_string(table).unwrap_or_default()).concat()
}

/// Whether a program listens on `port` at a non-loopback address. `None` if nothing listens on it, or this cannot be
/// determined.
pub(crate) fn is_open(port: u16) -> Option<bool> {
    is_open_in_table(&socket_table(), port)
}

fn is_open_in_table(table: &str, port: u16) -> Option<bool> {
    let found = table.lines().filter_map(parse_socket).filter(|(_, at, state)| *at == port && *state == TCP_LISTEN);
    found.map(|(ip, ..)| !ip.to_canonical().is_loopback()).reduce(|one, other| one || other)
}

/// Parses a socket's local address and its state code from a line of `/proc/net/tcp`.
pub(crate) fn parse_socket(line: &str) -> Option<(IpAddr, u16, &str)> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let address = parse_proc_address(fields.next()?)?;
    Some((address.ip(), address.port(), fields.nth(1)?))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_listener_is_open_unless_it_has_a_loopback_address() {
        let line = |ip: &str, port: u16, state: &str| {
            let words: Vec<String> = match ip.parse().unwrap() {
                IpAddr::V4(ip) => vec![format!("{:08X}", u32::from_ne_bytes(ip.octets()))],
                IpAddr::V6(ip) => {
                    let word = |bytes: &[u8]| format!("{:08X}", u32::from_ne_bytes(bytes.try_into().unwrap()));
                    ip.octets().chunks(4).map(word).collect()
                }
            };
            format!("   1: {}:{port:04X} 00000000:0000 {state} 00000000:00000000 00:00000000\n", words.concat())
        };
        let table = "  sl  local_address rem_address   st tx_queue\n".to_owned()
            + &line("127.0.0.1", 1, "0A")
            + &line("0.0.0.0", 1, "01")
            + &line("0.0.0.0", 2, "0A")
            + &line("::1", 3, "0A")
            + &line("::", 4, "0A")
            + &line("127.0.0.1", 5, "0A")
            + &line("192.0.2.7", 5, "0A")
            + &line("::ffff:127.0.0.1", 6, "0A");
        let found: Vec<_> = (1..8).map(|port| is_open_in_table(&table, port)).collect();
        let open = Some(true);
        let near = Some(false);
        assert_eq!(found, [near, open, near, open, open, near, None]);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn real_listeners_are_found_on_this_system() {
        let near = TcpListener::bind("127.0.0.1:0").unwrap();
        let open = TcpListener::bind("0.0.0.0:0").unwrap();
        let port = |listener: &TcpListener| listener.local_addr().unwrap().port();
        assert_eq!((is_open(port(&near)), is_open(port(&open))), (Some(false), Some(true)));
    }
}
