//! Decides which sockets a command can create, connect and listen on, and records what it cannot reach.
//!
//! The command could change an address after it was checked, so the broker connects and listens on a copy of the socket.

use std::fs;
use std::net::{Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::num::NonZero;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::LazyLock;

use libc::*;
use rustix::io::{Errno, Result};
use rustix::net::{self, AddressFamily, Protocol, SocketAddrUnix, SocketFlags, SocketType};
use rustix::process::{self, PidfdFlags, PidfdGetfdFlags};

use super::broker::{HERE, check_member, part};
use super::caller::{Caller, path_in, path_of};
use super::{changing, denials, harmless, locked, opening, sessions};
use crate::confine::Doubt;

/// Docker forbids fetching a descriptor of another process. The broker then creates all sockets, and keeps the copies.
static CAN_FETCH: LazyLock<bool> = LazyLock::new(|| {
    let guard = process::pidfd_open(process::getpid(), PidfdFlags::empty());
    guard.and_then(|guard| process::pidfd_getfd(&guard, guard.as_raw_fd(), PidfdGetfdFlags::empty())).is_ok()
});

const MAX_COPIES: usize = 128;

/// Programs connect a UDP socket to these ports only to learn their own address.
const PROBED_PORTS: [u16; 4] = [0, 1, 9, 80];
const DNS_PORT: u16 = 53;

/// The socket for the command. `None`: the kernel creates it.
pub(super) fn create(caller: &Caller<'_>, family: c_int, kind: c_int, protocol: c_int) -> Result<Option<OwnedFd>> {
    let cell = &caller.task.cell;
    match (family, kind & 0xf, protocol) {
        (AF_UNIX, SOCK_STREAM | SOCK_SEQPACKET, _) => {}
        (AF_INET | AF_INET6, ..) | (AF_NETLINK, _, NETLINK_ROUTE) if cell.has_network => {}
        (AF_INET | AF_INET6, SOCK_STREAM | SOCK_DGRAM, 0 | IPPROTO_TCP | IPPROTO_UDP)
        | (AF_NETLINK, _, NETLINK_ROUTE)
            if cell.has_own_loopback() => {}
        (AF_INET | AF_INET6, SOCK_STREAM, 0) if harmless::is_probing_sockets(caller, family) => {
            return Err(Errno::ACCESS);
        }
        // Importing urllib3 tests for IPv6. With a socket that reaches nothing, the next call shows whether it is that.
        (AF_INET6, SOCK_STREAM, 0) if caller.program().starts_with("python") => {
            return create_for(caller, AF_UNIX, kind, 0).map(Some);
        }
        (AF_INET | AF_INET6, ..) => {
            caller.task.doubt(Doubt::Network("the network".into()));
            return Err(Errno::ACCESS);
        }
        _ => return Err(caller.refuse(Errno::ACCESS)),
    }
    if *CAN_FETCH { Ok(None) } else { create_for(caller, family, kind, protocol).map(Some) }
}

fn create_for(caller: &Caller<'_>, family: c_int, kind: c_int, protocol: c_int) -> Result<OwnedFd> {
    let socket = net::socket_with(
        AddressFamily::from_raw(family as u16),
        SocketType::from_raw(kind as u32 & 0xf),
        SocketFlags::from_bits_truncate((kind & SOCK_NONBLOCK) as u32) | SocketFlags::CLOEXEC,
        NonZero::new(protocol as u32).map(Protocol::from_raw),
    )?;
    let mut copies = locked(&caller.task.sockets);
    if copies.len() >= MAX_COPIES {
        copies.remove(0);
    }
    if !*CAN_FETCH {
        copies.extend(socket.try_clone());
    }
    Ok(socket)
}

/// A copy that was kept is given up here, because the peer must notice when the command closes the socket.
fn socket_of(caller: &Caller<'_>, number: u64) -> Result<OwnedFd> {
    if *CAN_FETCH {
        return caller
            .descriptor(number)
            .map_err(|error| if error == Errno::PERM { caller.refuse(error) } else { error });
    }
    let name = fs::read_link(caller.directory(number)).map_err(|_| Errno::BADF)?;
    let mut copies = locked(&caller.task.sockets);
    let found = copies.iter().position(|copy| fs::read_link(path_of(copy)).is_ok_and(|known| known == name));
    Ok(copies.remove(found.ok_or_else(|| caller.refuse(Errno::PERM))?))
}

/// An address as the command has given it.
struct Address {
    bytes: [u8; 110],
    length: usize,
}

impl Address {
    fn read(caller: &Caller<'_>, address: u64, length: u64) -> Result<Address> {
        let length = length as u32 as usize;
        let mut bytes = caller.bytes(address)?;
        bytes.iter_mut().skip(length).for_each(|byte| *byte = 0);
        Ok(Address { bytes, length })
    }

    fn family(&self) -> c_int {
        u16::from_ne_bytes(part(&self.bytes, 0)).into()
    }

    fn path(&self) -> Option<&Path> {
        (self.family() == AF_UNIX && self.bytes[2] != 0).then(|| path_in(&self.bytes[2..]))
    }

    fn internet(&self) -> Option<SocketAddr> {
        let port = u16::from_be_bytes(part(&self.bytes, 2));
        let scope = u32::from_ne_bytes(part(&self.bytes, 24));
        match self.family() {
            AF_INET => Some(SocketAddrV4::new(part::<4>(&self.bytes, 4).into(), port).into()),
            AF_INET6 => Some(SocketAddrV6::new(part::<16>(&self.bytes, 8).into(), port, 0, scope).into()),
            _ => None,
        }
    }
}

/// Watches `bind`, which the kernel decides.
pub(super) fn binds(caller: &Caller<'_>, address: u64, length: u64) -> Result<()> {
    let cell = &caller.task.cell;
    let address = Address::read(caller, address, length)?;
    address.path().inspect(|path| changing::creates(caller, HERE, path));
    let test_of_urllib3 = SocketAddr::from((Ipv6Addr::LOCALHOST, 0));
    if !cell.has_network && !cell.has_namespaces && address.internet().is_some_and(|at| at != test_of_urllib3) {
        caller.refuse(Errno::INVAL);
    }
    let mut copies = locked(&caller.task.sockets);
    if copies.len() > 1 {
        // The copy of a socket that the command has closed must not hold on to its port.
        let members = sessions::all().filter(|id| check_member(*id).is_ok());
        let descriptors = members.flat_map(|id| fs::read_dir(format!("/proc/{id}/fd"))).flatten().flatten();
        let open = Vec::from_iter(descriptors.flat_map(|entry| fs::read_link(entry.path())));
        copies.retain(|copy| fs::read_link(path_of(copy)).is_ok_and(|name| open.contains(&name)));
    }
    Ok(())
}

/// Watches `sendto`, which the kernel decides.
pub(super) fn sends(caller: &Caller<'_>, address: u64, length: u64) -> Result<()> {
    Address::read(caller, address, length)?.internet().inspect(|to| note_destination(caller, *to, false));
    Ok(())
}

fn note_destination(caller: &Caller<'_>, to: SocketAddr, is_stream: bool) {
    let cell = &caller.task.cell;
    let ip = to.ip().to_canonical();
    if cell.has_network || (!is_stream && PROBED_PORTS.contains(&to.port())) {
        return;
    }
    if to.port() == DNS_PORT {
        caller.task.doubt(Doubt::Network("a name server".into()));
    } else if !ip.is_loopback() && !ip.is_unspecified() {
        caller.task.doubt(Doubt::Network(to.to_string()));
    } else if is_stream && !harmless::is_probing_displays(caller, to.port()) {
        locked(&caller.task.record).connects(cell, to.port());
    }
}

/// A command without the machine's network has no socket that could reach it.
pub(super) fn connect(caller: &Caller<'_>, number: u64, address: u64, length: u64) -> Result<()> {
    let address = Address::read(caller, address, length)?;
    let socket = socket_of(caller, number)?;
    let is_stream = net::sockopt::socket_type(&socket)? != SocketType::DGRAM;
    address.internet().inspect(|to| note_destination(caller, *to, is_stream));
    let outcome = connect_to(caller, &socket, &address);
    let may_connect_again = !is_stream || outcome.is_err_and(|error| error != Errno::INPROGRESS);
    if may_connect_again && !*CAN_FETCH {
        locked(&caller.task.sockets).push(socket);
    }
    match outcome {
        // The network is there, but not for this command.
        Err(Errno::NETUNREACH) if caller.task.cell.has_own_loopback() => Err(Errno::ACCESS),
        outcome => outcome,
    }
}

fn connect_to(caller: &Caller<'_>, socket: &OwnedFd, address: &Address) -> Result<()> {
    if let Some(to) = address.internet() {
        return net::connect(socket, &to);
    }
    if let Some(path) = address.path() {
        let file = caller.own_file(HERE, path, 0).inspect_err(|_| {
            let found = caller.resolve(HERE, path, false).ok().map(|(_, real)| real);
            found.or_else(|| opening::hidden(caller, HERE, path)).inspect(|real| denials::doubt(caller, real, true));
        })?;
        return net::connect(socket, &SocketAddrUnix::new(path_of(&file))?);
    }
    let name = address.bytes.get(3..address.length).unwrap_or_default();
    // A client of X tries the path of the same name next.
    let refuse = |error| if name.starts_with(b"/tmp/.X11-unix/") { error } else { caller.refuse(error) };
    match address.family() {
        AF_UNIX if caller.task.cell.has_own_loopback() => {
            net::connect(socket, &SocketAddrUnix::new_abstract_name(name)?).map_err(refuse)
        }
        AF_UNSPEC => net::connect_unspec(socket),
        _ => Err(refuse(Errno::ACCESS)),
    }
}

pub(super) fn listen(caller: &Caller<'_>, number: u64, backlog: c_int) -> Result<()> {
    let cell = &caller.task.cell;
    let socket = socket_of(caller, number)?;
    // With an abstract name in the machine's network, it could pose as a service of the desktop.
    let may_take =
        |name: &[u8]| cell.has_own_loopback() || (!cell.devices.is_empty() && name.starts_with(b"cuda-uvmfd-"));
    if let Ok(address) = SocketAddrUnix::try_from(net::getsockname(&socket)?)
        && address.path_bytes().is_none()
        && !may_take(address.abstract_name().unwrap_or_default())
    {
        return Err(caller.refuse(Errno::ACCESS));
    }
    net::listen(&socket, backlog)?;
    if let Ok(address) = SocketAddr::try_from(net::getsockname(&socket)?) {
        locked(&caller.task.record).listens(cell, address.port());
    }
    Ok(())
}
