//! Active health checks. Each backend has a thread for them, so a frozen server or name server delays no other backend.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Weak;
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;
use serde_json::Value;

use super::config::DEFAULT_HEALTH_PATH;
use super::health::Input;
use super::{Backend, Checks};
use mutirao_api::connection::{handshake, is_timeout, resolve};
use mutirao_http::framing::{BodyDecoder, Length, MAX_FIELDS, MAX_HEAD_BYTES};
use mutirao_wire::Address;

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

fn check(backend: &Backend, address: &Address, checks: &Checks) -> io::Result<()> {
    // A failing name server must not take working backends out.
    let found = resolve(address, checks.timeout).or_else(|error| backend.address().map(|it| vec![it]).ok_or(error));
    let found = found.map_err(io::Error::other)?;
    let (Some(socket), Some(path)) = (locate(backend, found, checks)?, &checks.path) else { return Ok(()) };
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: {address}\r\nUser-Agent: mutirao-health-check\r\nConnection: close\r\n\r\n"
    );
    let deadline = Instant::now() + checks.timeout;
    let (status, body) = match &backend.tls {
        Some(tls) => exchange(handshake(tls, &socket, &address.host, checks.timeout)?, &socket, &request, deadline),
        None => exchange(&socket, &socket, &request, deadline),
    }?;
    if status >= 500 || (status >= 400 && path != DEFAULT_HEALTH_PATH) {
        return Err(io::Error::other(format!("GET {path} was answered with status {status}")));
    }
    backend.describe(&serde_json::from_slice(&body).unwrap_or(Value::Null));
    Ok(())
}

/// Gives the backend the first of the addresses of its host that accepts a connection. Without active checks,
/// it connects only if there is a choice, and fails only if there is no address.
fn locate(backend: &Backend, mut found: Vec<SocketAddr>, checks: &Checks) -> io::Result<Option<TcpStream>> {
    let current = backend.address();
    found.sort_by_key(|it| (Some(*it) != current, it.is_ipv6()));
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

/// Returns the status, and as much of the body as is short and in time. `stream` runs over `socket`.
pub fn exchange(
    mut stream: impl Read + Write,
    socket: &TcpStream,
    request: &str,
    deadline: Instant,
) -> io::Result<(u16, Vec<u8>)> {
    stream.write_all(request.as_bytes()).and_then(|()| stream.flush())?;
    let (mut bytes, mut piece, mut reply) = (Vec::new(), [0; 2048], None);
    while bytes.len() < 2 * MAX_HEAD_BYTES && Instant::now() < deadline {
        socket.set_read_timeout(Some((deadline - Instant::now()).max(Duration::from_millis(1))))?;
        match stream.read(&mut piece) {
            Ok(0) => break,
            Ok(count) => bytes.extend_from_slice(&piece[..count]),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return reply.ok_or(error),
        }
        let mut fields = [httparse::EMPTY_HEADER; MAX_FIELDS];
        let mut head = httparse::Response::new(&mut fields);
        let Ok(parsed) = head.parse(&bytes) else { break };
        let (httparse::Status::Complete(start), Some(status)) = (parsed, head.code) else { continue };
        let field =
            |name| str::from_utf8(head.headers.iter().find(|it| it.name.eq_ignore_ascii_case(name))?.value).ok();
        let fixed = Length::Fixed(field("content-length").and_then(|it| it.parse().ok()).unwrap_or(u64::MAX));
        let mut decoder = BodyDecoder::new(field("transfer-encoding").map_or(fixed, |_| Length::Chunked));
        let mut rest = &bytes[start..];
        reply = Some((status, std::iter::from_fn(|| decoder.next(&mut rest).ok()?).flatten().copied().collect()));
        if decoder.is_done() {
            break;
        }
    }
    reply.ok_or_else(|| io::Error::other("it did not answer the health check with an HTTP response"))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use socket2::{Domain, Socket, Type};

    use super::super::health::Health;
    use super::*;

    #[test]
    fn a_backend_moves_to_the_address_that_accepts_connections() {
        let listening = TcpListener::bind("[::1]:0").or_else(|_| TcpListener::bind("127.0.0.1:0")).unwrap();
        let refusing = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        refusing.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        let (good, bad) = (listening.local_addr().unwrap(), refusing.local_addr().unwrap().as_socket().unwrap());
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
