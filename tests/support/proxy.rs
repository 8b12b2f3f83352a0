//! Runs the load balancer as a process, with scriptable fake backends that share no code with it.

use std::io;
use std::net::SocketAddr;

use serde_json::Value;
use socket2::{Domain, Socket, Type};

use super::process::{TestProcess, command};
use super::server::TestServer;
use super::web::{self, HttpConn, HttpMessage};

/// A running `mutirao proxy`.
pub(crate) struct ProxyProcess {
    pub(crate) process: TestProcess,
    pub(crate) port: u16,
    _state: tempfile::TempDir,
}

impl ProxyProcess {
    /// Starts the proxy on a free port, with space-separated options.
    pub(crate) fn start(options: &str) -> ProxyProcess {
        let state = tempfile::tempdir().unwrap();
        let mut command = command(format!("proxy --port 0 {options}").split_whitespace());
        let mut process = TestProcess::spawn(command.env("XDG_STATE_HOME", state.path()));
        let port = process.logged_port("proxy listening on");
        ProxyProcess { process, port, _state: state }
    }

    /// Starts a proxy with one event loop, round robin and no health checks, so that the backends see only the test's
    /// requests.
    pub(crate) fn to(urls: &[&str], options: &str) -> ProxyProcess {
        ProxyProcess::start(&format!("-b {} -a round_robin --health-path none --threads 1 {options}", urls.join(",")))
    }

    /// Sends these bytes on a new connection.
    pub(crate) fn send(&self, bytes: impl AsRef<[u8]>) -> HttpConn {
        web::send(self.port, bytes)
    }

    pub(crate) fn status(&self) -> Value {
        web::get(self.port, "/proxy/status").json()
    }

    /// The proxy's peak resident memory, in bytes.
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

/// Builds a complete HTTP 200 response.
pub(crate) fn ok(body: &str) -> String {
    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

/// Returns a URL that refuses connections. Its port stays reserved for as long as the returned socket is alive.
pub(crate) fn refusing() -> (String, Socket) {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
    (format!("http://{}", socket.local_addr().unwrap().as_socket().unwrap()), socket)
}

/// A backend with a thread for each connection. When it is dropped, its port and all its connections close.
pub(crate) struct FakeBackend {
    pub(crate) url: String,
    pub(crate) port: u16,
    server: TestServer,
}

impl FakeBackend {
    /// Answers every request, health checks too, with its name.
    pub(crate) fn named(name: &str) -> FakeBackend {
        let response = ok(name);
        FakeBackend::answering(move |_| response.clone())
    }

    /// Starts a backend that replies to each request with the result of `answer`, for example [`ok`]. `answer` may
    /// block.
    pub(crate) fn answering(answer: impl Fn(&HttpMessage) -> String + Send + Sync + 'static) -> FakeBackend {
        FakeBackend::scripted(move |wire| {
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
    pub(crate) fn scripted(script: impl Fn(&mut HttpConn) -> io::Result<()> + Send + Sync + 'static) -> FakeBackend {
        let server =
            TestServer::start(move |socket| drop(socket.try_clone().and_then(|it| script(&mut HttpConn::new(it)))));
        FakeBackend { url: format!("http://{}", server.address()), port: server.port, server }
    }

    /// The number of connections that the backend has accepted.
    pub(crate) fn accepted(&self) -> usize {
        self.server.accepted()
    }
}
