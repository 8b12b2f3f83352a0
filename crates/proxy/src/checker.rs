//! Active health checks. Each backend has a thread for them, so a frozen server or name server delays no other backend.
//!
//! A check has the host and the forwarding fields that the request of a client would have.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::{Arc, Weak};
use std::time::Instant;

use crossbeam_channel::Receiver;
use mutirao_client::connection::resolve;
use mutirao_sorted::Order;
use mutirao_transport::blocking::{Stream, http, is_timeout};
use mutirao_wire::Address;
use serde_json::Value;

use super::config::DEFAULT_HEALTH_PATH;
use super::health::Input;
use super::{Backend, Checks};

/// Checks a backend until it is removed. `changes` tells when a check may be due earlier.
pub(super) fn run(backend: &Weak<Backend>, address: &Address, changes: &Receiver<()>) {
    while let Some(backend) = backend.upgrade().filter(|it| !it.is_removed()) {
        let (checks, wait) = backend.next_check(Instant::now());
        if !wait.is_zero() {
            drop(backend);
            let _ = changes.recv_timeout(wait);
            continue;
        }
        let failure = check(&backend, address, &checks).err().map(|error| match is_timeout(&error) {
            true => format!("no answer to the health check within {} s", checks.timeout.as_secs_f64()),
            // The advice in TLS errors is written for nodes.
            false => error
                .to_string()
                .split("; a node needs")
                .take(1)
                .collect::<String>()
                .replace("--tls-ca", "--backend-ca"),
        });
        backend.handle(failure.as_deref().map_or(Input::CheckPassed, Input::CheckFailed), Instant::now());
    }
}

fn check(backend: &Arc<Backend>, address: &Address, checks: &Checks) -> io::Result<()> {
    // A failing name server must not take working backends out.
    let found = resolve(address, checks.timeout).or_else(|error| backend.address().map(|it| vec![it]).ok_or(error));
    let found = found.map_err(io::Error::other)?;
    let (Some(socket), Some(path)) = (locate(backend, found, checks)?, &checks.path) else { return Ok(()) };
    let to = socket.peer_addr()?;
    let mut path = path.clone();
    let (mut status, mut body) = ask(backend, socket, &path, checks)?;
    // A server that is mounted below the path of its route has no pages elsewhere. Its answer there counts only if it
    // is clear, because `health` may be taken for the name of some item.
    if path == DEFAULT_HEALTH_PATH && !checks.client.prefix.is_empty() && status >= 400 && status != 503 {
        let below = format!("{}{path}", checks.client.prefix);
        let second = TcpStream::connect_timeout(&to, checks.timeout).and_then(|it| ask(backend, it, &below, checks));
        if let Ok(answer @ (200..400 | 503, _)) = second {
            (status, body) = answer;
            path = below;
        }
    }
    if !is_healthy(status, &path) {
        return Err(io::Error::other(format!("GET {path} was answered with status {status}")));
    }
    backend.describe(&serde_json::from_slice(&body).unwrap_or(Value::Null));
    Ok(())
}

/// Sends one check, and returns the status and the body of its answer.
fn ask(backend: &Arc<Backend>, socket: TcpStream, path: &str, checks: &Checks) -> io::Result<(u16, Vec<u8>)> {
    let _waiting = backend.called(Instant::now());
    let ip = socket.local_addr()?.ip();
    let node = if let IpAddr::V6(ip) = ip { format!("\"[{ip}]\"") } else { ip.to_string() };
    let host = checks.client.host.as_ref().unwrap_or(&backend.authority);
    let scheme = if checks.client.is_secure { "https" } else { "http" };
    let fields = format!(
        "User-Agent: mutirao-health-check\r\nX-Forwarded-For: {ip}\r\nX-Forwarded-Host: {host}\r\n\
         X-Forwarded-Proto: {scheme}\r\nForwarded: for={node};host=\"{host}\";proto={scheme}\r\nVia: 1.1 mutirao\r\n"
    );
    let stream = Stream::new(socket, Some(Instant::now() + checks.timeout));
    let stream = stream.secure(backend.tls.as_ref(), &backend.host, checks.timeout)?;
    let host = if checks.client.rewrites_host { &backend.authority } else { host };
    http::read_short(http::get(stream, path, host, &fields)?)
}

/// Gives the backend the first of the addresses of its host that accepts a connection. Without active checks,
/// it connects only if there is a choice, and fails only if there is no address.
fn locate(backend: &Backend, mut found: Vec<SocketAddr>, checks: &Checks) -> io::Result<Option<TcpStream>> {
    let current = backend.address();
    found.order_by_key(|it| (Some(*it) != current, it.is_ipv6()));
    let mut failure = io::Error::other("its name has no address");
    for socket in found.iter().filter(|_| checks.path.is_some() || found.len() > 1) {
        match TcpStream::connect_timeout(socket, checks.timeout) {
            Ok(stream) => {
                backend.move_to(*socket);
                return Ok(Some(stream));
            }
            Err(error) => failure = error,
        }
    }
    backend.move_to(*found.first().filter(|_| checks.path.is_none()).ok_or(failure)?);
    Ok(None)
}

/// Whether a server that answers a check of `path` with this status is healthy. It need not have the default path,
/// but must have any other that was chosen.
pub fn is_healthy(status: u16, path: &str) -> bool {
    (200..400).contains(&status) || ((400..500).contains(&status) && path == DEFAULT_HEALTH_PATH)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::time::Duration;

    use socket2::{Domain, Socket, Type};

    use super::super::health::Health;
    use super::*;

    #[test]
    fn a_backend_that_switches_protocols_unasked_is_not_healthy() {
        let healthy = [101, 200, 302, 404, 500].map(|status| is_healthy(status, DEFAULT_HEALTH_PATH));
        assert_eq!(healthy, [false, true, true, true, false]);
    }

    #[test]
    fn a_backend_moves_to_the_address_that_accepts_connections() {
        let listening = TcpListener::bind("[::1]:0").or_else(|_| TcpListener::bind("127.0.0.1:0")).unwrap();
        let refusing = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        refusing.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        let good = listening.local_addr().unwrap();
        let bad = refusing.local_addr().unwrap().as_socket().unwrap();
        let passive = Checks { path: None, interval: Duration::MAX, ..Checks::default() };
        for checks in [&Checks::default(), &passive] {
            let backend =
                Backend::start(&bad.to_string().parse().unwrap(), None, Health::new(passive.clone(), false)).unwrap();
            assert_eq!(locate(&backend, vec![bad], checks).is_err(), checks.path.is_some());
            locate(&backend, vec![bad, good], checks).unwrap();
            assert_eq!(backend.address(), Some(good));
        }
    }
}
