//! The load balancer as a process, and backends that do what a test says. They share no code with the proxy.

use std::io;
use std::net::SocketAddr;

use serde_json::Value;
use socket2::{Domain, Socket, Type};

use super::process::{Process, command};
use super::server::Server;
use super::web::{self, Message, Wire};

/// A running `node proxy`.
pub(crate) struct Proxy {
    pub(crate) process: Process,
    pub(crate) port: u16,
    _state: tempfile::TempDir,
}

impl Proxy {
    /// Starts it on a free port, with options that are separated by spaces.
    pub(crate) fn start(options: &str) -> Proxy {
        let state = tempfile::tempdir().unwrap();
        let mut command = command(format!("proxy --port 0 {options}").split_whitespace());
        let mut process = Process::spawn(command.env("XDG_STATE_HOME", state.path()));
        let port = process.logged_port("proxy listening on");
        Proxy { process, port, _state: state }
    }

    /// With one event loop, round robin and no health checks: the backends see only the requests of the test.
    pub(crate) fn to(urls: &[&str], options: &str) -> Proxy {
        Proxy::start(&format!("-b {} -a round_robin --health-path none --threads 1 {options}", urls.join(",")))
    }

    /// Sends these bytes on a new connection.
    pub(crate) fn send(&self, bytes: impl AsRef<[u8]>) -> Wire {
        web::send(self.port, bytes)
    }

    pub(crate) fn status(&self) -> Value {
        web::get(self.port, "/proxy/status").json()
    }

    /// The most resident memory that it has had, in bytes.
    #[cfg(target_os = "linux")]
    pub(crate) fn peak_memory(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.id())).unwrap();
        status.split_once("VmHWM:").unwrap().1.split_whitespace().next().unwrap().parse::<u64>().unwrap() * 1024
    }

    /// The sum of a field of `node_stats` over all backends.
    pub(crate) fn total(&self, field: &str) -> u64 {
        self.status()["node_stats"].as_object().unwrap().values().map(|stats| stats[field].as_u64().unwrap()).sum()
    }
}

/// A whole response with the status 200.
pub(crate) fn ok(body: &str) -> String {
    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

/// A URL that refuses connections. Nobody else gets its port while the socket is kept.
pub(crate) fn refusing() -> (String, Socket) {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
    (format!("http://{}", socket.local_addr().unwrap().as_socket().unwrap()), socket)
}

/// A backend with a thread for each connection. When it is dropped, its port and all its connections close.
pub(crate) struct Backend {
    pub(crate) url: String,
    pub(crate) port: u16,
    server: Server,
}

impl Backend {
    /// Answers every request, health checks too, with its name.
    pub(crate) fn named(name: &str) -> Backend {
        let response = ok(name);
        Backend::answering(move |_| response.clone())
    }

    /// Sends what `answer` returns for each request, such as [`ok`]. `answer` may block.
    pub(crate) fn answering(answer: impl Fn(&Message) -> String + Send + Sync + 'static) -> Backend {
        Backend::scripted(move |wire| {
            loop {
                let request = wire.try_message()?;
                wire.try_send(answer(&request))?;
                if request.values("connection") == "close" {
                    return Ok(());
                }
            }
        })
    }

    /// Runs `script` for each connection, and then closes it.
    pub(crate) fn scripted(script: impl Fn(&mut Wire) -> io::Result<()> + Send + Sync + 'static) -> Backend {
        let server = Server::start(move |socket| drop(socket.try_clone().and_then(|it| script(&mut Wire::new(it)))));
        Backend { url: format!("http://{}", server.address()), port: server.port, server }
    }

    /// The number of connections that it has accepted.
    pub(crate) fn accepted(&self) -> usize {
        self.server.accepted()
    }
}
