//! Active health checks. Each backend has a thread for them, so a frozen server or name server delays no other backend.
//!
//! A check sends the same `Host` and forwarding headers as a proxied client request.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::{Arc, Weak};
use std::time::Instant;

use crossbeam_channel::Receiver;
use mutirao_client::connection::resolve;
use mutirao_http_framing::health::{DEFAULT_HEALTH_PATH, is_healthy};
use mutirao_transport::blocking::{BlockingStream, http, is_timeout};
use mutirao_wire::Address;
use serde_json::Value;

use super::health::HealthInput;
use super::{Backend, HealthChecks};

/// Checks a backend until it is removed. A message on `changes` signals that the next check may be due earlier.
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
            // TLS errors contain advice meant for nodes, so adapt it to the proxy.
            false => error
                .to_string()
                .split("; a node needs")
                .take(1)
                .collect::<String>()
                .replace("--tls-ca", "--backend-ca"),
        });
        backend.handle(failure.as_deref().map_or(HealthInput::CheckPassed, HealthInput::CheckFailed), Instant::now());
    }
}

fn check(backend: &Arc<Backend>, address: &Address, checks: &HealthChecks) -> io::Result<()> {
    // Fall back to the last known address, so that a DNS failure does not mark working backends as down.
    let found = resolve(address, checks.timeout).or_else(|error| backend.address().map(|it| vec![it]).ok_or(error));
    let found = found.map_err(io::Error::other)?;
    let (Some(socket), Some(path)) = (select_address(backend, found, checks)?, &checks.path) else { return Ok(()) };
    let to = socket.peer_addr()?;
    let mut path = path.clone();
    let (mut status, mut body) = send_check(backend, socket, &path, checks)?;
    // If the default health path fails, retry it under the route's path prefix, because a server mounted there serves
    // nothing outside it. Use the second answer only if its status is 2xx, 3xx or 503. Any other error may only mean
    // that the server took `health` for the name of a resource.
    if path == DEFAULT_HEALTH_PATH && !checks.client.prefix.is_empty() && status >= 400 && status != 503 {
        let prefixed = format!("{}{path}", checks.client.prefix);
        let second =
            TcpStream::connect_timeout(&to, checks.timeout).and_then(|it| send_check(backend, it, &prefixed, checks));
        if let Ok(answer @ (200..400 | 503, _)) = second {
            (status, body) = answer;
            path = prefixed;
        }
    }
    if !is_healthy(status, &path) {
        return Err(io::Error::other(format!("GET {path} was answered with status {status}")));
    }
    backend.update_server_info(&serde_json::from_slice(&body).unwrap_or(Value::Null));
    Ok(())
}

/// Sends one check, and returns the status and the body of its answer.
fn send_check(
    backend: &Arc<Backend>,
    socket: TcpStream,
    path: &str,
    checks: &HealthChecks,
) -> io::Result<(u16, Vec<u8>)> {
    let _waiting = backend.on_connect(Instant::now());
    let ip = socket.local_addr()?.ip();
    let node = if let IpAddr::V6(ip) = ip { format!("\"[{ip}]\"") } else { ip.to_string() };
    let host = checks.client.host.as_ref().unwrap_or(&backend.authority);
    let scheme = if checks.client.is_secure { "https" } else { "http" };
    let fields = format!(
        "User-Agent: mutirao-health-check\r\nX-Forwarded-For: {ip}\r\nX-Forwarded-Host: {host}\r\n\
         X-Forwarded-Proto: {scheme}\r\nForwarded: for={node};host=\"{host}\";proto={scheme}\r\nVia: 1.1 mutirao\r\n"
    );
    let stream = BlockingStream::new(socket, Some(Instant::now() + checks.timeout));
    let stream = stream.secure(backend.tls.as_ref(), &backend.host, checks.timeout)?;
    let host = if checks.client.rewrites_host { &backend.authority } else { host };
    http::read_short(http::get(stream, path, host, &fields)?)
}

/// Sets the backend's address to the first one in `found` that accepts a connection, and returns that connection.
///
/// If active health checks are disabled, this connects only to choose among several addresses, and fails only if
/// `found` is empty.
fn select_address(
    backend: &Backend,
    mut found: Vec<SocketAddr>,
    checks: &HealthChecks,
) -> io::Result<Option<TcpStream>> {
    let current = backend.address();
    found.sort_by_key(|it| (Some(*it) != current, it.is_ipv6()));
    let mut failure = io::Error::other("the host name cannot be resolved");
    for socket in found.iter().filter(|_| checks.path.is_some() || found.len() > 1) {
        match TcpStream::connect_timeout(socket, checks.timeout) {
            Ok(stream) => {
                backend.set_address(*socket);
                return Ok(Some(stream));
            }
            Err(error) => failure = error,
        }
    }
    backend.set_address(*found.first().filter(|_| checks.path.is_none()).ok_or(failure)?);
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::time::Duration;

    use socket2::{Domain, Socket, Type};

    use super::super::health::BackendHealth;
    use super::*;

    #[test]
    fn a_backend_moves_to_the_address_that_accepts_connections() {
        let listening = TcpListener::bind("[::1]:0").or_else(|_| TcpListener::bind("127.0.0.1:0")).unwrap();
        let refusing = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        refusing.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        let good = listening.local_addr().unwrap();
        let bad = refusing.local_addr().unwrap().as_socket().unwrap();
        let passive = HealthChecks { path: None, interval: Duration::MAX, ..HealthChecks::default() };
        for checks in [&HealthChecks::default(), &passive] {
            let backend =
                Backend::start(&bad.to_string().parse().unwrap(), None, BackendHealth::new(passive.clone(), false))
                    .unwrap();
            assert_eq!(select_address(&backend, vec![bad], checks).is_err(), checks.path.is_some());
            select_address(&backend, vec![bad, good], checks).unwrap();
            assert_eq!(backend.address(), Some(good));
        }
    }
}
