//! Asks Linux for the user id that owns a TCP socket in this network namespace. All addresses are canonical.
//!
//! One `sock_diag` request finds a socket by its addresses, at a cost that does not depend on the number of sockets.
//! Where that is forbidden or missing, as under some emulators, `/proc/net/tcp` is searched instead.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::LazyLock;

use rustix::io::Errno;
use rustix::net::netlink::SOCK_DIAG;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with};

use super::{canonical, parse_proc_address};

/// From include/net/tcp_states.h.
const TCP_LISTEN: u8 = 10;

/// From include/uapi/linux/netlink.h and sock_diag.h.
const NLMSG_ERROR: u16 = 2;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;

/// The size of `nlmsghdr`, and of that with an `inet_diag_req_v2`.
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: u32 = 72;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FoundSocket {
    state: u8,
    user: u32,
    inode: u64,
}

impl FoundSocket {
    /// A socket that no process holds, because it is closed or not accepted yet, may be listed as root's.
    fn owner(self) -> Option<u32> {
        (self.inode != 0 || self.user != 0).then_some(self.user)
    }
}

/// Whether the owners of sockets can be told apart. `MUTIRAO_ACCOUNT_KEYS=1` denies it, to test other systems' method.
pub(super) fn are_known() -> bool {
    static ARE_KNOWN: LazyLock<bool> = LazyLock::new(|| {
        let is_disabled = std::env::var_os("MUTIRAO_ACCOUNT_KEYS").is_some_and(|value| value == "1");
        let overflow = fs::read_to_string("/proc/sys/kernel/overflowuid").ok().and_then(|id| id.trim().parse().ok());
        // A user namespace shows every account that it does not map under one id.
        let is_ambiguous = mutirao_os::user_id() == overflow.unwrap_or(65534)
            && fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| !map.contains("4294967295"));
        !is_disabled && !is_ambiguous
    });
    *ARE_KNOWN
}

/// Who has opened the connection that was accepted at `local` from `remote`.
pub(super) fn of_caller(local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    find(remote, local).filter(|socket| socket.state != TCP_LISTEN)?.owner()
}

/// Who has accepted, or will accept, the connection that was opened from `local` to `remote`.
pub(super) fn of_callee(local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    find(remote, local).and_then(FoundSocket::owner).or_else(|| of_listener(remote))
}

/// Who would accept a connection to `address`.
pub(super) fn of_listener(address: SocketAddr) -> Option<u32> {
    let nobody = if address.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    find(address, SocketAddr::new(nobody, 0))?.owner()
}

/// The socket at `at` that is connected to `to`, or else the one that listens at `at`.
fn find(at: SocketAddr, to: SocketAddr) -> Option<FoundSocket> {
    if !are_known() {
        return None;
    }
    match ask_kernel(at, to) {
        Ok(socket) => Some(socket),
        // A kernel without `tcp_diag` also answers that there is no such socket.
        Err(Errno::NOENT) if has_sock_diag() => None,
        Err(_) => search_tables(at, to),
    }
}

/// Whether `sock_diag` finds a socket that is known to exist.
fn has_sock_diag() -> bool {
    static WORKS: LazyLock<bool> = LazyLock::new(|| {
        let Ok(listener) = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)) else { return false };
        listener.local_addr().is_ok_and(|at| ask_kernel(at, (Ipv4Addr::UNSPECIFIED, 0).into()).is_ok())
    });
    *WORKS
}

/// See sock_diag(7) for the layout of the messages.
fn ask_kernel(at: SocketAddr, to: SocketAddr) -> Result<FoundSocket, Errno> {
    let family = if at.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let padded = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let request = [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        // The sequence number and the sender.
        &[0; 8],
        // TCP, without extensions, in any state.
        &[family.as_raw() as u8, 6, 0, 0, 0xff, 0xff, 0xff, 0xff],
        &at.port().to_be_bytes(),
        &to.port().to_be_bytes(),
        &padded(at.ip()),
        &padded(to.ip()),
        // Any interface, and no cookie.
        &[0; 4],
        &[0xff; 8],
    ];
    let socket = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(SOCK_DIAG))?;
    send(&socket, &request.concat(), SendFlags::empty())?;
    // The kernel has answered by the time `send` returns.
    let mut answer = [0; 512];
    let (length, _) = recv(&socket, &mut answer, RecvFlags::DONTWAIT)?;
    let word = |at: usize| answer[..length].get(at..).and_then(<[u8]>::first_chunk).copied().ok_or(Errno::BADMSG);
    match u16::from_ne_bytes([answer[4], answer[5]]) {
        SOCK_DIAG_BY_FAMILY => Ok(FoundSocket {
            state: word(HEADER_BYTES)?[1],
            user: u32::from_ne_bytes(word(HEADER_BYTES + 64)?),
            inode: u32::from_ne_bytes(word(HEADER_BYTES + 68)?).into(),
        }),
        NLMSG_ERROR if i32::from_ne_bytes(word(HEADER_BYTES)?) == -Errno::NOENT.raw_os_error() => Err(Errno::NOENT),
        _ => Err(Errno::BADMSG),
    }
}

/// Like [`ask_kernel`], from `/proc`.
fn search_tables(at: SocketAddr, to: SocketAddr) -> Option<FoundSocket> {
    let tables = ["/proc/self/net/tcp", "/proc/self/net/tcp6"].into_iter().flat_map(File::open);
    let mut listeners = Vec::new();
    for line in tables.flat_map(|table| BufReader::new(table).lines().map_while(Result::ok)) {
        let Some((local, remote, socket)) = parse_line(&line) else { continue };
        let serves_all = local.ip().is_unspecified() && (local.is_ipv6() || at.is_ipv4());
        if socket.state != TCP_LISTEN && (local, remote) == (at, to) {
            return Some(socket);
        } else if socket.state == TCP_LISTEN && local.port() == at.port() && (serves_all || local == at) {
            listeners.push(socket);
        }
    }
    // The table does not show which of several listeners gets a connection.
    listeners.first().copied().filter(|first| listeners.iter().all(|other| other.user == first.user))
}

/// Parses a line of `/proc/net/tcp` into a socket's local and remote addresses, and the rest.
fn parse_line(line: &str) -> Option<(SocketAddr, SocketAddr, FoundSocket)> {
    let fields = Vec::from_iter(line.split_ascii_whitespace());
    let [_, local, remote, state, _, _, _, user, _, inode, ..] = fields[..] else { return None };
    let state = u8::from_str_radix(state, 16).ok()?;
    let socket = FoundSocket { state, user: user.parse().ok()?, inode: inode.parse().ok()? };
    Some((canonical(parse_proc_address(local)?), canonical(parse_proc_address(remote)?), socket))
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn both_ends_are_found_over_ipv4_and_ipv6_by_both_methods() {
        let own = Some(mutirao_os::user_id());
        for (bind, host) in [("127.0.0.1:0", "127.0.0.1"), ("[::1]:0", "::1"), ("127.0.0.1:0", "::ffff:127.0.0.1")] {
            // A machine may have no IPv6.
            let Ok(listener) = TcpListener::bind(bind) else { continue };
            let Ok(client) = TcpStream::connect((host, listener.local_addr().unwrap().port())) else { continue };
            let [from, to] = [client.local_addr(), client.peer_addr()].map(|it| canonical(it.unwrap()));
            assert_eq!(of_callee(from, to), own, "{host}: before it is accepted");
            let _accepted = listener.accept().unwrap();
            assert_eq!([of_callee(from, to), of_caller(to, from), of_listener(to)], [own; 3], "{host}");
            assert_eq!([search_tables(from, to), search_tables(to, from)], [find(from, to), find(to, from)], "{host}");
        }
    }

    #[test]
    fn neither_a_listener_nor_a_closed_socket_passes_for_a_caller() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let to = listener.local_addr().unwrap();
        assert_eq!(of_caller("127.0.0.1:1".parse().unwrap(), to), None);
        let client = TcpStream::connect(to).unwrap();
        let (mut accepted, from) = listener.accept().unwrap();
        drop(client);
        assert_eq!(accepted.read(&mut [0]).unwrap(), 0);
        assert_ne!(of_caller(to, from), Some(0));
    }
}
