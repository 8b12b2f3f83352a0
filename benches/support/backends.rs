//! Two web servers behind a proxy, which send a fixed response or echo WebSocket frames.
//!
//! They run in the load generator's event loop. Backends and generator together make as many system calls as the proxy,
//! so thread switches would make their core the bottleneck.

use std::io::{ErrorKind, Read, Write};
use std::net::SocketAddr;

use mio::net::{TcpListener, TcpStream};
use mio::{Interest, Registry, Token};
use slab::Slab;

use super::BenchError;

/// The first mio token used by the backends. Listeners come first, then connections.
pub(crate) const FIRST_TOKEN: usize = 1 << 30;
const COUNT: usize = 2;
/// The handshake, with the sample key of RFC 6455.
pub(crate) const UPGRADE: &str = "GET /echo HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
const UPGRADED: &str = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";
const BINARY: u8 = 0x82;
const MASKED: u8 = 0x80;

/// A client's frame with up to 125 bytes, and its echo. Its mask is zero, which saves the work of unmasking.
pub(crate) fn frames(length: u8) -> (Vec<u8>, Vec<u8>) {
    let frame = |head: &[u8]| head.iter().copied().chain(0..length).collect();
    (frame(&[BINARY, MASKED | length, 0, 0, 0, 0]), frame(&[BINARY, length]))
}

pub(crate) struct Backends {
    pub(crate) addresses: [SocketAddr; COUNT],
    /// The first request that was received.
    pub(crate) first_request: String,
    /// The number of connections accepted so far.
    pub(crate) accepted: usize,
    listeners: [TcpListener; COUNT],
    /// Each connection, with the bytes received so far of its next request or frame.
    connections: Slab<(TcpStream, Vec<u8>)>,
    response: String,
}

impl Backends {
    /// Binds the listeners. The response body is `bytes` long, and must fit into a socket buffer.
    pub(crate) fn bind(bytes: usize) -> Result<Backends, BenchError> {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let listeners = [TcpListener::bind(any)?, TcpListener::bind(any)?];
        let addresses = [listeners[0].local_addr()?, listeners[1].local_addr()?];
        let response = format!(
            "HTTP/1.1 200 OK\r\nServer: bench\r\nDate: {}\r\nContent-Type: text/plain\r\nContent-Length: {bytes}\r\n\r\n{}",
            httpdate::fmt_http_date(std::time::SystemTime::now()),
            "x".repeat(bytes)
        );
        Ok(Backends {
            addresses,
            first_request: String::new(),
            accepted: 0,
            listeners,
            connections: Slab::new(),
            response,
        })
    }

    pub(crate) fn register(&mut self, registry: &Registry) -> Result<(), BenchError> {
        for (index, listener) in self.listeners.iter_mut().enumerate() {
            registry.register(listener, Token(FIRST_TOKEN + index), Interest::READABLE)?;
        }
        Ok(())
    }

    /// Serves the socket that has become readable.
    pub(crate) fn on_readable(
        &mut self,
        token: Token,
        registry: &Registry,
        buffer: &mut [u8],
    ) -> Result<(), BenchError> {
        let Some(key) = token.0.checked_sub(FIRST_TOKEN + COUNT) else { return self.accept(token, registry) };
        let Some((socket, input)) = self.connections.get_mut(key) else { return Ok(()) };
        match socket.read(buffer) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Ok(0) | Err(_) => {
                self.connections.remove(key);
                return Ok(());
            }
            Ok(count) => input.extend_from_slice(&buffer[..count]),
        }
        match input[..] {
            [BINARY, length, ..] if input.len() == 6 + usize::from(length & !MASKED) => {
                input[4..6].copy_from_slice(&[BINARY, length & !MASKED]);
                socket.write_all(&input[4..])?;
            }
            [.., b'\r', b'\n', b'\r', b'\n'] => {
                if self.first_request.is_empty() {
                    self.first_request = String::from_utf8_lossy(input).into_owned();
                }
                socket.write_all(if input.starts_with(b"GET /echo") { UPGRADED } else { &self.response }.as_bytes())?;
            }
            _ => return Ok(()),
        }
        input.clear();
        Ok(())
    }

    fn accept(&mut self, listener: Token, registry: &Registry) -> Result<(), BenchError> {
        loop {
            let mut socket = match self.listeners[listener.0 - FIRST_TOKEN].accept() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                other => other?.0,
            };
            socket.set_nodelay(true)?;
            let token = Token(FIRST_TOKEN + COUNT + self.connections.vacant_key());
            registry.register(&mut socket, token, Interest::READABLE)?;
            self.connections.insert((socket, Vec::new()));
            self.accepted += 1;
        }
    }
}
