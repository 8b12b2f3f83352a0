//! Decides which sockets a sandboxed command can create, connect and listen on, and records what it cannot reach.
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

use super::broker::{CWD_FD, array_at, check_member};
use super::caller::{SyscallCaller, fd_path, parse_c_path};
use super::{denials, dir_changes, file_access, harmless, locked, sessions};
use crate::sandbox::SandboxViolation;

/// Whether `pidfd_getfd` works. Docker forbids it, so there the broker creates all sockets itself and keeps duplicates.
static HAS_PIDFD_GETFD: LazyLock<bool> = LazyLock::new(|| {
    let watchdog = process::pidfd_open(process::getpid(), PidfdFlags::empty());
    watchdog
        .and_then(|watchdog| process::pidfd_getfd(&watchdog, watchdog.as_raw_fd(), PidfdGetfdFlags::empty()))
        .is_ok()
});

const MAX_DUPLICATES: usize = 128;

/// Programs connect a UDP socket to these ports only to learn their own address.
const PROBED_PORTS: [u16; 4] = [0, 1, 9, 80];
const DNS_PORT: u16 = 53;

/// Handles `socket`. Returns the socket to give to the command, or `None` to let the kernel create it.
pub(super) fn create(
    caller: &SyscallCaller<'_>,
    family: c_int,
    kind: c_int,
    protocol: c_int,
) -> Result<Option<OwnedFd>> {
    let sandbox = &caller.state.sandbox;
    match (family, kind & 0xf, protocol) {
        (AF_UNIX, SOCK_STREAM | SOCK_SEQPACKET, _) => {}
        (AF_INET | AF_INET6, ..) | (AF_NETLINK, _, NETLINK_ROUTE) if sandbox.has_network => {}
        (AF_INET | AF_INET6, SOCK_STREAM | SOCK_DGRAM, 0 | IPPROTO_TCP | IPPROTO_UDP)
        | (AF_NETLINK, _, NETLINK_ROUTE)
            if sandbox.has_own_loopback() => {}
        (AF_INET | AF_INET6, SOCK_STREAM, 0) if harmless::is_probing_sockets(caller, family) => {
            return Err(Errno::ACCESS);
        }
        // Python's urllib3 creates an IPv6 socket on import, only to test for IPv6 support. Return a dummy Unix socket.
        // The next system call on it shows whether the program really wants the network.
        (AF_INET6, SOCK_STREAM, 0) if caller.program().starts_with("python") => {
            return create_for(caller, AF_UNIX, kind, 0).map(Some);
        }
        (AF_INET | AF_INET6, ..) => {
            caller.state.record_violation(SandboxViolation::Network("the network".into()));
            return Err(Errno::ACCESS);
        }
        _ => return Err(caller.refuse(Errno::ACCESS)),
    }
    if *HAS_PIDFD_GETFD { Ok(None) } else { create_for(caller, family, kind, protocol).map(Some) }
}

fn create_for(caller: &SyscallCaller<'_>, family: c_int, kind: c_int, protocol: c_int) -> Result<OwnedFd> {
    let socket = net::socket_with(
        AddressFamily::from_raw(family as u16),
        SocketType::from_raw(kind as u32 & 0xf),
        SocketFlags::from_bits_truncate((kind & SOCK_NONBLOCK) as u32) | SocketFlags::CLOEXEC,
        NonZero::new(protocol as u32).map(Protocol::from_raw),
    )?;
    let mut duplicates = locked(&caller.state.sockets);
    if duplicates.len() >= MAX_DUPLICATES {
        duplicates.remove(0);
    }
    if !*HAS_PIDFD_GETFD {
        duplicates.extend(socket.try_clone());
    }
    Ok(socket)
}

/// Returns a duplicate of the caller's socket. Without `pidfd_getfd`, it is taken out of the broker's list of
/// duplicates. If it stayed there, the peer would not notice when the command closes the socket.
fn socket_of(caller: &SyscallCaller<'_>, number: u64) -> Result<OwnedFd> {
    if *HAS_PIDFD_GETFD {
        return caller
            .duplicate_fd(number)
            .map_err(|error| if error == Errno::PERM { caller.refuse(error) } else { error });
    }
    let name = fs::read_link(caller.fd_link(number)).map_err(|_| Errno::BADF)?;
    let mut duplicates = locked(&caller.state.sockets);
    let found = duplicates.iter().position(|copy| fs::read_link(fd_path(copy)).is_ok_and(|known| known == name));
    Ok(duplicates.remove(found.ok_or_else(|| caller.refuse(Errno::PERM))?))
}

/// A `sockaddr` as the command passed it.
struct RawSocketAddr {
    bytes: [u8; 110],
    length: usize,
}

impl RawSocketAddr {
    fn read(caller: &SyscallCaller<'_>, address: u64, length: u64) -> Result<RawSocketAddr> {
        let length = length as u32 as usize;
        let mut bytes = caller.read_bytes(address)?;
        bytes.iter_mut().skip(length).for_each(|byte| *byte = 0);
        Ok(RawSocketAddr { bytes, length })
    }

    fn family(&self) -> c_int {
        u16::from_ne_bytes(array_at(&self.bytes, 0)).into()
    }

    fn path(&self) -> Option<&Path> {
        (self.family() == AF_UNIX && self.bytes[2] != 0).then(|| parse_c_path(&self.bytes[2..]))
    }

    fn to_inet(&self) -> Option<SocketAddr> {
        let port = u16::from_be_bytes(array_at(&self.bytes, 2));
        let scope = u32::from_ne_bytes(array_at(&self.bytes, 24));
        match self.family() {
            AF_INET => Some(SocketAddrV4::new(array_at::<4>(&self.bytes, 4).into(), port).into()),
            AF_INET6 => Some(SocketAddrV6::new(array_at::<16>(&self.bytes, 8).into(), port, 0, scope).into()),
            _ => None,
        }
    }
}

/// Observes a `bind` call, leaving the decision to the kernel.
pub(super) fn on_bind(caller: &SyscallCaller<'_>, address: u64, length: u64) -> Result<()> {
    let sandbox = &caller.state.sandbox;
    let address = RawSocketAddr::read(caller, address, length)?;
    address.path().inspect(|path| dir_changes::on_create(caller, CWD_FD, path));
    let urllib3_probe = SocketAddr::from((Ipv6Addr::LOCALHOST, 0));
    if !sandbox.has_network && !sandbox.has_namespaces && address.to_inet().is_some_and(|at| at != urllib3_probe) {
        caller.refuse(Errno::INVAL);
    }
    let mut duplicates = locked(&caller.state.sockets);
    if duplicates.len() > 1 {
        // Drop the duplicates of sockets that the command has closed, so that their ports are released.
        let members = sessions::all_pids().filter(|id| check_member(*id).is_ok());
        let descriptors = members.flat_map(|id| fs::read_dir(format!("/proc/{id}/fd"))).flatten().flatten();
        let open = Vec::from_iter(descriptors.flat_map(|entry| fs::read_link(entry.path())));
        duplicates.retain(|copy| fs::read_link(fd_path(copy)).is_ok_and(|name| open.contains(&name)));
    }
    Ok(())
}

/// Observes a `sendto` call, leaving the decision to the kernel.
pub(super) fn on_sendto(caller: &SyscallCaller<'_>, address: u64, length: u64) -> Result<()> {
    RawSocketAddr::read(caller, address, length)?.to_inet().inspect(|to| record_destination(caller, *to, false));
    Ok(())
}

fn record_destination(caller: &SyscallCaller<'_>, to: SocketAddr, is_stream: bool) {
    let sandbox = &caller.state.sandbox;
    let ip = to.ip().to_canonical();
    if sandbox.has_network || (!is_stream && PROBED_PORTS.contains(&to.port())) {
        return;
    }
    if to.port() == DNS_PORT {
        caller.state.record_violation(SandboxViolation::Network("a name server".into()));
    } else if !ip.is_loopback() && !ip.is_unspecified() {
        caller.state.record_violation(SandboxViolation::Network(to.to_string()));
    } else if is_stream && !harmless::is_probing_displays(caller, to.port()) {
        locked(&caller.state.violations).on_connect(sandbox, to.port());
    }
}

/// Connects on the caller's behalf. IP addresses need no check: without network access, a command has no socket that
/// could reach the host's network.
pub(super) fn connect(caller: &SyscallCaller<'_>, number: u64, address: u64, length: u64) -> Result<()> {
    let address = RawSocketAddr::read(caller, address, length)?;
    let socket = socket_of(caller, number)?;
    let is_stream = net::sockopt::socket_type(&socket)? != SocketType::DGRAM;
    address.to_inet().inspect(|to| record_destination(caller, *to, is_stream));
    let outcome = connect_to(caller, &socket, &address);
    let may_connect_again = !is_stream || outcome.is_err_and(|error| error != Errno::INPROGRESS);
    if may_connect_again && !*HAS_PIDFD_GETFD {
        locked(&caller.state.sockets).push(socket);
    }
    match outcome {
        // Return "permission denied" instead of "network unreachable", because the network exists and only this command
        // may not use it.
        Err(Errno::NETUNREACH) if caller.state.sandbox.has_own_loopback() => Err(Errno::ACCESS),
        outcome => outcome,
    }
}

fn connect_to(caller: &SyscallCaller<'_>, socket: &OwnedFd, address: &RawSocketAddr) -> Result<()> {
    if let Some(to) = address.to_inet() {
        return net::connect(socket, &to);
    }
    if let Some(path) = address.path() {
        let file = caller.own_file(CWD_FD, path, 0).inspect_err(|_| {
            let found = caller.resolve(CWD_FD, path, false).ok().map(|(_, real)| real);
            found
                .or_else(|| file_access::hidden_host_path(caller, CWD_FD, path))
                .inspect(|real| denials::record_violation(caller, real, true));
        })?;
        return net::connect(socket, &SocketAddrUnix::new(fd_path(&file))?);
    }
    let name = address.bytes.get(3..address.length).unwrap_or_default();
    // This is not a violation for an X11 client, which falls back to the socket file of the same name.
    let refuse = |error| if name.starts_with(b"/tmp/.X11-unix/") { error } else { caller.refuse(error) };
    match address.family() {
        AF_UNIX if caller.state.sandbox.has_own_loopback() => {
            net::connect(socket, &SocketAddrUnix::new_abstract_name(name)?).map_err(refuse)
        }
        AF_UNSPEC => net::connect_unspec(socket),
        _ => Err(refuse(Errno::ACCESS)),
    }
}

pub(super) fn listen(caller: &SyscallCaller<'_>, number: u64, backlog: c_int) -> Result<()> {
    let sandbox = &caller.state.sandbox;
    let socket = socket_of(caller, number)?;
    // Refuse to listen on an abstract Unix socket in the host's network namespace, where the command could impersonate
    // a desktop service. CUDA's socket is exempt if the command has devices.
    let is_allowed_name =
        |name: &[u8]| sandbox.has_own_loopback() || (!sandbox.devices.is_empty() && name.starts_with(b"cuda-uvmfd-"));
    if let Ok(address) = SocketAddrUnix::try_from(net::getsockname(&socket)?)
        && address.path_bytes().is_none()
        && !is_allowed_name(address.abstract_name().unwrap_or_default())
    {
        return Err(caller.refuse(Errno::ACCESS));
    }
    net::listen(&socket, backlog)?;
    if let Ok(address) = SocketAddr::try_from(net::getsockname(&socket)?) {
        locked(&caller.state.violations).on_listen(sandbox, address.port());
    }
    Ok(())
}
