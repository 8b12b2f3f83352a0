//! Finds out whether the other end of a TCP connection belongs to the account that runs this process. Root is an
//! account like any other, and an end that cannot be identified counts as another account's.
//!
//! Linux says who owns each socket, so any program is identified, and nothing is sent. Elsewhere, each listening node
//! keeps an [`AccountKey`] in the state directory, which its account's programs present.
//!
//! The side that connects calls [`introduce`] before it sends anything. The side that accepts calls [`create_key`]
//! when it begins to listen, and asks [`is_own_caller`] about a connection that has not presented that key.

#[cfg(target_os = "linux")]
mod owners;

use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;

use mutirao_auth::AccountKey;
use mutirao_os::{locked, user_id};

/// The maximum number of addresses in [`OWN_LISTENERS`].
const MAX_REMEMBERED: usize = 256;

/// The addresses at which this process has reached its own account.
static OWN_LISTENERS: Mutex<Vec<SocketAddr>> = Mutex::new(Vec::new());

/// Who has accepted a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerAccount {
    Own,
    /// A program on this machine that is not known to be this account's.
    Other,
    /// A program on another machine.
    Remote,
}

/// Identifies the listener of a new connection from `local` to `remote`. If that is a node of this account which has a
/// key, the key is written to `socket`. Nobody else is sent anything. Fails if the key cannot be written.
pub fn introduce(socket: &mut impl Write, local: SocketAddr, remote: SocketAddr) -> io::Result<ListenerAccount> {
    let local = canonical(local);
    let remote = canonical(remote);
    if !is_on_this_machine(local, remote) {
        return Ok(ListenerAccount::Remote);
    }
    match AccountKey::line_for(remote) {
        Some(line) => socket.write_all(line.as_bytes())?,
        None if owners::of_callee(local, remote) == Some(user_id()) => {}
        None => return Ok(ListenerAccount::Other),
    }
    let mut known = locked(&OWN_LISTENERS);
    if !known.contains(&remote) {
        known.insert(0, remote);
        known.truncate(MAX_REMEMBERED);
    }
    Ok(ListenerAccount::Own)
}

/// Stores a key for a socket that listens at `address`. `None` if the system names the owners of sockets.
pub fn create_key(address: SocketAddr) -> io::Result<Option<AccountKey>> {
    if owners::are_known() { Ok(None) } else { AccountKey::create(address).map(Some) }
}

/// Whether [`introduce`] has found this account at `remote` before.
pub fn was_own(remote: SocketAddr) -> bool {
    locked(&OWN_LISTENERS).contains(&canonical(remote))
}

/// Whether another account listens at `address`, which is on this machine. No connection is made. Where the system does
/// not name the owners of sockets, that is assumed of every address without a key.
pub fn is_other_listener(address: SocketAddr) -> bool {
    let address = canonical(address);
    if owners::are_known() {
        owners::of_listener(address).is_some_and(|owner| owner != user_id())
    } else {
        AccountKey::line_for(address).is_none()
    }
}

/// Whether the system says that this account has opened the connection that was accepted at `local` from `remote`.
pub fn is_own_caller(local: SocketAddr, remote: SocketAddr) -> bool {
    let local = canonical(local);
    let remote = canonical(remote);
    is_on_this_machine(local, remote) && owners::of_caller(local, remote) == Some(user_id())
}

/// Parses an address of `/proc/net/tcp`, such as `0100007F:238D`. It consists of 32-bit words in native byte order.
pub fn parse_proc_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let word = |at: usize| u32::from_str_radix(ip.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
    let ip = match ip.len() {
        8 => IpAddr::from(word(0)?),
        _ => IpAddr::from(<[u8; 16]>::try_from([word(0)?, word(8)?, word(16)?, word(24)?].concat()).ok()?),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

fn is_on_this_machine(local: SocketAddr, remote: SocketAddr) -> bool {
    remote.ip().is_loopback() || remote.ip() == local.ip()
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(not(target_os = "linux"))]
mod owners {
    use std::net::SocketAddr;

    pub(super) fn are_known() -> bool {
        false
    }

    pub(super) fn of_caller(_local: SocketAddr, _remote: SocketAddr) -> Option<u32> {
        None
    }

    pub(super) fn of_callee(_local: SocketAddr, _remote: SocketAddr) -> Option<u32> {
        None
    }

    pub(super) fn of_listener(_address: SocketAddr) -> Option<u32> {
        None
    }
}
