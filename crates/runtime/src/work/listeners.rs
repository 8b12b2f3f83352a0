//! Verifies that the server listening at an address belongs to an app instance. This relies on Linux's `/proc`, and
//! always passes without it.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::host::open_ports::{TCP_LISTEN, parse_socket};

/// Runs a health check, and accepts its result only if no process outside the instance listens at the address. That is
/// tested both before and after the check, because another program may start listening just before it, or exit just
/// after.
pub(super) fn check_if_owned(
    address: SocketAddr,
    members: &[i32],
    probe: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    check_owner(address, members)?;
    let answer = probe();
    check_owner(address, members).and(answer)
}

/// Fails if a socket listening on `address` belongs to none of the processes in `members`.
fn check_owner(address: SocketAddr, members: &[i32]) -> io::Result<()> {
    // Wine shows the `/proc` of its host, which has other process ids.
    if cfg!(windows) {
        return Ok(());
    }
    let mut sockets = Vec::new();
    for table in ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().flat_map(File::open) {
        // Listening sockets come first, so the many connections of a busy machine are not read.
        let lines = BufReader::new(table).lines().skip(1).map_while(Result::ok);
        let listeners = lines.map_while(|line| parse_listener(&line)).filter(|(at, _)| at.port() == address.port());
        let reached = listeners.filter(|(at, _)| at.ip().is_unspecified() || at.ip() == address.ip());
        sockets.extend(reached.map(|(_, socket)| socket));
    }
    for id in members {
        match fs::read_dir(format!("/proc/{id}/fd")) {
            // The sockets of a more privileged process cannot be inspected.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(()),
            entries => {
                let held = entries.into_iter().flatten().flatten().filter_map(|entry| fs::read_link(entry.path()).ok());
                for target in held {
                    sockets.retain(|socket| *socket != target);
                    if sockets.is_empty() {
                        return Ok(());
                    }
                }
            }
        }
    }
    match sockets.is_empty() {
        true => Ok(()),
        false => Err(io::Error::other(format!("port {} is in use by another program", address.port()))),
    }
}

/// Parses a line of `/proc/net/tcp` into a listening socket's address and its symlink target in `/proc/ID/fd`.
fn parse_listener(line: &str) -> Option<(SocketAddr, PathBuf)> {
    let (ip, port, TCP_LISTEN) = parse_socket(line)? else { return None };
    let inode = line.split_whitespace().nth(9)?;
    Some((SocketAddr::new(ip.to_canonical(), port), format!("socket:[{inode}]").into()))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn only_a_listener_of_other_processes_at_the_same_address_is_a_fault() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert!(check_owner(address, &[std::process::id().cast_signed()]).is_ok());
        assert!(check_owner(address, &[]).unwrap_err().to_string().contains("in use by another program"));
        assert!(check_owner(([127, 0, 0, 77], address.port()).into(), &[]).is_ok());
    }

    #[test]
    fn a_check_fails_if_another_program_listens_before_or_after_it() {
        let leaving = TcpListener::bind("127.0.0.78:0").unwrap();
        let address = leaving.local_addr().unwrap();
        let leave = || {
            drop(leaving);
            Ok(())
        };
        assert!(check_if_owned(address, &[], leave).is_err());

        let address = SocketAddr::from(([127, 0, 0, 79], address.port()));
        let mut coming = None;
        let come = || TcpListener::bind(address).map(|listener| coming = Some(listener));
        assert!(check_if_owned(address, &[], come).unwrap_err().to_string().contains("in use by another program"));
    }
}
