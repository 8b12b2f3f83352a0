//! The load balancer as a process, and backends that do what a test says. They share no code with the proxy.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use serde_json::Value;
use socket2::{Domain, SockRef, Socket, Type};

use super::process::{Process, command};
use super::server::Server;
use super::web;
use super::{DEADLINE, wait_for};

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
        let port = wait_for("the proxy to listen", || {
            assert_eq!(process.ended(), None, "the proxy has ended");
            let log = process.stderr.text();
            let (_, rest) = log.split_once("proxy listening on 127.0.0.1:")?;
            rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
        });
        Proxy { process, port, _state: state }
    }

    /// With one event loop, round robin and no health checks: the backends see only the requests of the test.
    pub(crate) fn to(urls: &[&str], options: &str) -> Proxy {
        Proxy::start(&format!("-b {} -a round_robin --health-path none --threads 1 {options}", urls.join(",")))
    }

    /// Sends these bytes on a new connection.
    pub(crate) fn send(&self, bytes: impl AsRef<[u8]>) -> Wire {
        let mut wire = Wire::new(TcpStream::connect(("127.0.0.1", self.port)).unwrap());
        wire.send(bytes);
        wire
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

/// A request or a response.
#[derive(Clone, Debug, Default)]
pub(crate) struct Message {
    /// The request line or the status line.
    pub(crate) line: String,
    /// Names are in lower case, here and in the trailers.
    pub(crate) fields: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
    pub(crate) trailers: Vec<(String, String)>,
}

impl Message {
    /// All values of a field, joined by `, `. Empty if there is none.
    pub(crate) fn field(&self, name: &str) -> String {
        let found = self.fields.iter().filter(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_str()).collect::<Vec<_>>().join(", ")
    }

    pub(crate) fn target(&self) -> &str {
        self.line.split(' ').nth(1).unwrap_or_default()
    }

    pub(crate) fn status(&self) -> u16 {
        self.target().parse().unwrap_or_else(|_| panic!("not a response: {self:?}"))
    }

    pub(crate) fn text(&self) -> &str {
        str::from_utf8(&self.body).unwrap()
    }
}

/// Either end of an HTTP connection. It reads strictly: whatever RFC 9112 forbids a sender to do with the framing is an
/// error of the kind `InvalidData`.
pub(crate) struct Wire<S = TcpStream>(pub(crate) BufReader<S>);

impl Wire {
    pub(crate) fn new(socket: TcpStream) -> Wire {
        // Some systems refuse options once the peer has gone. The next read tells.
        let _ = socket.set_nodelay(true);
        let _ = socket.set_read_timeout(Some(DEADLINE));
        let _ = socket.set_write_timeout(Some(DEADLINE));
        Wire(BufReader::new(socket))
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        self.0.get_ref()
    }

    /// Closes with RST instead of FIN.
    pub(crate) fn reset(self) {
        SockRef::from(self.socket()).set_linger(Some(Duration::ZERO)).unwrap();
    }
}

impl<S: Read + Write> Wire<S> {
    pub(crate) fn try_send(&mut self, bytes: impl AsRef<[u8]>) -> io::Result<()> {
        self.0.get_mut().write_all(bytes.as_ref())?;
        self.0.get_mut().flush()
    }

    #[track_caller]
    pub(crate) fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.try_send(bytes).unwrap();
    }

    /// Reads a head, and leaves the body.
    #[track_caller]
    pub(crate) fn head(&mut self) -> Message {
        self.try_head().unwrap()
    }

    #[track_caller]
    pub(crate) fn message(&mut self) -> Message {
        self.try_message().unwrap()
    }

    pub(crate) fn try_head(&mut self) -> io::Result<Message> {
        Ok(Message { line: self.line()?, fields: self.fields()?, ..Message::default() })
    }

    pub(crate) fn try_message(&mut self) -> io::Result<Message> {
        self.try_head().and_then(|head| self.body(head))
    }

    /// Reads the body that belongs to a head.
    pub(crate) fn body(&mut self, mut message: Message) -> io::Result<Message> {
        let is_response = message.line.starts_with("HTTP/");
        match (&*message.field("transfer-encoding").to_lowercase(), &*message.field("content-length")) {
            _ if is_response && matches!(message.status(), 100..200 | 204 | 304) => {}
            ("", "") if is_response => _ = self.0.read_to_end(&mut message.body)?,
            ("", "") => {}
            ("", length) => message.body = self.bytes(number(length, 10)?)?,
            ("chunked", "") => {
                while let Some(chunk) = self.chunk()? {
                    message.body.extend(chunk);
                }
                message.trailers = self.fields()?;
            }
            _ => return Err(invalid("the framing fields")),
        }
        Ok(message)
    }

    /// The next chunk, or `None` where the trailers begin.
    pub(crate) fn chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        let size = number(self.line()?.split(';').next().unwrap_or_default(), 16)?;
        if size == 0 {
            return Ok(None);
        }
        let chunk = self.bytes(size)?;
        if self.line()?.is_empty() { Ok(Some(chunk)) } else { Err(invalid("the end of a chunk")) }
    }

    pub(crate) fn bytes(&mut self, count: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let read = self.0.by_ref().take(count).read_to_end(&mut bytes)?;
        if read as u64 == count { Ok(bytes) } else { Err(ErrorKind::UnexpectedEof.into()) }
    }

    /// What comes until the peer closes or resets the connection, which it must do.
    #[track_caller]
    pub(crate) fn rest(&mut self) -> String {
        let mut rest = Vec::new();
        let outcome = self.0.read_to_end(&mut rest).map_err(|error| error.kind());
        assert!(matches!(outcome, Ok(_) | Err(ErrorKind::ConnectionReset)), "not closed: {outcome:?}");
        String::from_utf8_lossy(&rest).into_owned()
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = Vec::new();
        self.0.read_until(b'\n', &mut line)?;
        let line = String::from_utf8_lossy(line.strip_suffix(b"\n").ok_or(ErrorKind::UnexpectedEof)?);
        let text = line.strip_suffix('\r').filter(|text| !text.contains(['\r', '\0']));
        text.map(str::to_owned).ok_or_else(|| invalid(&line))
    }

    fn fields(&mut self) -> io::Result<Vec<(String, String)>> {
        let mut fields = Vec::new();
        loop {
            let line = self.line()?;
            match line.split_once(':') {
                None if line.is_empty() => return Ok(fields),
                Some((name, value)) if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic()) => {
                    fields.push((name.to_lowercase(), value.trim_matches([' ', '\t']).to_owned()));
                }
                _ => return Err(invalid(&line)),
            }
        }
    }
}

fn number(digits: &str, radix: u32) -> io::Result<u64> {
    u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+')).ok_or_else(|| invalid(digits))
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("not valid HTTP: {what:?}"))
}

/// A whole response with the status 200.
pub(crate) fn ok(body: &str) -> String {
    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

/// A backend that the test plays step by step.
pub(crate) struct ManualBackend {
    pub(crate) url: String,
    listener: TcpListener,
}

impl ManualBackend {
    pub(crate) fn new() -> ManualBackend {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        ManualBackend { url: format!("http://{}", listener.local_addr().unwrap()), listener }
    }

    pub(crate) fn try_accept(&self) -> Option<Wire> {
        let (socket, _) = self.listener.accept().ok()?;
        socket.set_nonblocking(false).unwrap();
        Some(Wire::new(socket))
    }

    pub(crate) fn accept(&self) -> Wire {
        wait_for("a connection from the proxy", || self.try_accept())
    }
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
                if request.field("connection") == "close" {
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
