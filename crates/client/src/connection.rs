//! A blocking connection that sends and receives lines, for programs that ask a node. Nodes use the event loop instead.
//!
//! It connects when there is something to send and no open connection. Only [`Connection::ask`] repeats a line, so it
//! is only for queries; the module `ask` decides which other requests may be repeated.

mod duplex;
mod http;
mod opening;

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use crossbeam_channel::bounded;
use mutirao_os::PROGRAM;
use mutirao_transport::blocking::{SHORTEST, Stream, is_timeout};
use mutirao_wire as wire;
use mutirao_wire::{Address, Body, ErrorAnswer, ErrorCode, Host};
use serde::de::IgnoredAny;
use socket2::{SockRef, TcpKeepalive};

use super::ask::refusal;
use super::credentials::{Credentials, Login};
use super::masters::Masters;

/// Longest answer that is accepted. A page of the registry is far shorter, so a peer that sends more is not a node.
const MAX_ANSWER_BYTES: usize = 1024 * 1024;

/// A complete JSON object followed by this much silence counts as an answer: some programs send no newline at the end.
const SILENCE_ENDS_ANSWER: Duration = Duration::from_millis(200);

/// Bytes of processed lines after which the buffer is compacted.
const COMPACT_AT: usize = 64 * 1024;

/// Idle time after which TCP keepalive probes start. They detect a dead machine while a command waits hours for a job.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// Delay after which the user is told what the command waits for.
const TOLD_AFTER: Duration = Duration::from_secs(2);

/// How often a client that waits for jobs checks that their master is still there.
pub const WATCH_EVERY: Duration = Duration::from_secs(5);

/// The `ID` of a request that only tests the connection. Callers never see its answer.
const PROBE: &str = "probe";

fn start_hint(address: &Address) -> String {
    if address.is_loopback() { format!(" (`{PROGRAM} up` starts a master)") } else { String::new() }
}

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectionError {
    /// The host name cannot be resolved.
    #[error("cannot resolve the host of {0}: {1}")]
    UnknownHost(Address, io::Error),
    /// The connection was refused.
    #[error("nobody listens at {0}{hint}", hint = start_hint(.0))]
    NobodyListens(Address),
    /// No connection within the time limit.
    #[error("no connection to {0} within {seconds} s", seconds = .1.as_secs_f64())]
    NoConnection(Address, Duration),
    /// Another connection error, such as an unreachable host.
    #[error("cannot connect to {0}: {1}")]
    Connect(Address, io::Error),
    /// Connected, but no answer within the time limit.
    #[error("no answer from {0} within {seconds} s", seconds = .1.as_secs_f64())]
    NoAnswer(Address, Duration),
    /// The peer closed the connection without an answer.
    #[error("the peer at {0} closed the connection without an answer")]
    Closed(Address),
    /// The answer is longer than 1 MiB.
    #[error("the answer from {0} is longer than {MAX_ANSWER_BYTES} bytes")]
    TooLong(Address),
    /// The answer is not UTF-8.
    #[error("the answer from {0} is not UTF-8")]
    NotText(Address),
    /// The connection failed.
    #[error("connection to {0} failed: {1}")]
    Broken(Address, io::Error),
    /// One side rejects the certificate of the other, or the peer does not speak TLS. Trying again does not help.
    #[error("TLS with {0} failed: {1}")]
    Tls(Address, io::Error),
    /// The node does not accept the token. The request was not sent.
    #[error("{}", refusal(.0, .1))]
    Login(Address, Box<ErrorAnswer>),
    /// The master is too old for this option of the job. The job was not sent.
    #[error(
        "the master at {0} has an older version, which does not know {1}, so the job was not sent; upgrade that master, or name a newer one"
    )]
    OlderMaster(Address, &'static str),
}

impl ConnectionError {
    /// Whether an open connection was lost, so that the fate of the request is unknown.
    pub(crate) fn is_lost(&self) -> bool {
        matches!(self, ConnectionError::Closed(_) | ConnectionError::Broken(..))
    }

    /// Whether no connection was made, so that nothing was sent.
    #[doc(hidden)]
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Self::UnknownHost(..) | Self::NobodyListens(_) | Self::NoConnection(..) | Self::Connect(..))
    }
}

/// A connection to one peer. It is opened again when the peer has closed it. The first time, it takes another of its
/// [`Masters`] if that peer cannot be reached; later it changes the peer only when it is told to.
pub struct Connection {
    address: Address,
    /// Time limit for a connection, and again for each answer.
    pub patience: Duration,
    abrupt: bool,
    /// Whether to tell a user at a terminal what it waits for.
    tells: bool,
    pub(super) credentials: Credentials,
    masters: Masters,
    /// Whether the next connection may go to any master.
    is_free: bool,
    /// Whether the peer has only a copy of the job that was last looked for.
    pub(super) is_at_copy: bool,
    /// The option that the peer must know: see [`Connection::require`].
    pub(super) newer_option: Option<&'static str>,
    link: Option<Link>,
}

/// An open connection with the received bytes that are not processed yet.
struct Link {
    stream: Stream,
    buffer: Vec<u8>,
    /// Start of the next line in the buffer.
    start: usize,
    answers: u64,
    opened: Instant,
    /// The peer has said that it obeys the newer options of jobs.
    is_newer: bool,
    /// The same for checkpoints, which came later.
    has_checkpoints: bool,
    has_batch_records: bool,
    /// Whether the answer to a probe is still to come.
    is_probed: bool,
    has_ended_in_line: bool,
    /// Since when the peer answers on new connections, while nothing arrives on this one.
    doubted_since: Option<Instant>,
}

impl Connection {
    /// A connection that waits at most `wait` for a connection, and again for each answer. It does not connect yet.
    pub fn new(address: Address, wait: Duration) -> Connection {
        Connection {
            masters: address.clone().into(),
            is_free: true,
            is_at_copy: false,
            address,
            patience: wait,
            abrupt: false,
            tells: false,
            credentials: Credentials::default(),
            newer_option: None,
            link: None,
        }
    }

    /// Like `new`, but connections end with a TCP reset, even if this process is killed. The node then withdraws the
    /// request at once instead of assuming that somebody still reads the answer.
    pub fn abrupt(address: Address, wait: Duration) -> Connection {
        Connection { abrupt: true, ..Connection::new(address, wait) }
    }

    /// Like `new`, but tells the user on standard error what it waits for.
    pub fn telling(address: Address, wait: Duration) -> Connection {
        Connection { tells: true, ..Connection::new(address, wait) }
    }

    /// Uses these credentials from now on.
    pub fn showing(self, credentials: Credentials) -> Connection {
        Connection { credentials, link: None, ..self }
    }

    /// Shares what is known about these masters, and may use any of them.
    pub fn among(self, masters: &Masters) -> Connection {
        Connection { masters: masters.clone(), ..self }
    }

    /// A second, quiet connection to the same peer, with the same credentials, masters and requirement. It does not
    /// connect yet.
    pub fn another(&self) -> Connection {
        let new =
            Connection { newer_option: self.newer_option, ..Connection::new(self.address.clone(), self.patience) };
        new.showing(self.credentials.clone()).among(&self.masters)
    }

    /// Like [`Connection::another`], but it tells the user what it waits for if this one does.
    pub(crate) fn twin(&self) -> Connection {
        Connection { tells: self.tells, ..self.another() }
    }

    /// Like [`Connection::another`], to this peer and to no other.
    pub(crate) fn at(&self, address: &Address) -> Connection {
        Connection { address: address.clone(), is_free: false, ..self.another() }
    }

    /// The masters among which it chooses.
    pub fn masters(&self) -> &Masters {
        &self.masters
    }

    /// Talks to this peer from now on, and to no other.
    pub fn move_to(&mut self, address: &Address) {
        self.is_free = false;
        if self.address != *address {
            self.hang_up();
            self.address = address.clone();
            self.is_at_copy = false;
        }
    }

    /// Lets the next request go to another master if this one cannot be reached.
    pub(crate) fn roam(&mut self) -> &mut Connection {
        self.is_free = true;
        self
    }

    /// How long the connection has been open.
    pub(crate) fn age(&self) -> Duration {
        self.link.as_ref().map_or(Duration::ZERO, |link| link.opened.elapsed())
    }

    /// Tests a quiet connection, which a firewall or a change of address can end without a word to either side. Returns
    /// for how long it has ignored a probe although the peer `answers_others`. Read from it between two calls.
    pub(crate) fn probe(&mut self, answers_others: bool) -> Result<Duration, ConnectionError> {
        let Some(link) = &mut self.link else { return Err(ConnectionError::Closed(self.address.clone())) };
        if !answers_others {
            link.doubted_since = None;
        } else if std::mem::replace(&mut link.is_probed, true) {
            return Ok(link.doubted_since.get_or_insert_with(Instant::now).elapsed());
        } else {
            self.write(format!("{{\"TASK\":\"HELLO\",\"ID\":\"{PROBE}\"}}\n").as_bytes())?;
        }
        Ok(Duration::ZERO)
    }

    /// The patience as a timeout for the operating system, which rejects zero.
    fn wait(&self) -> Duration {
        self.patience.max(SHORTEST)
    }

    /// Sends `line` (without newline) and reads one answer line.
    ///
    /// A peer may close a connection at any time after an answer; some programs do so after every answer. In this case
    /// the line is sent once more on a new connection. The peer may therefore get a line twice, so use this only for
    /// queries.
    pub fn ask(&mut self, line: &str) -> Result<String, ConnectionError> {
        let reused = self.has_answered();
        match self.ask_once(line) {
            Err(error) if reused && error.is_lost() => self.ask_once(line),
            outcome => outcome,
        }
    }

    fn ask_once(&mut self, line: &str) -> Result<String, ConnectionError> {
        self.send_bytes(format!("{line}\n").as_bytes())?;
        self.answer(Some(Instant::now() + self.wait()))
    }

    /// Reads the next line, which must come. Without a deadline it waits indefinitely. A failure closes the connection,
    /// so that a late answer cannot be taken for the answer to the next line.
    pub fn answer(&mut self, deadline: Option<Instant>) -> Result<String, ConnectionError> {
        // Answers that may take long, such as the end of a job, have a later deadline.
        let heard = match deadline {
            Some(deadline) if deadline <= Instant::now() + self.patience => self.next_answer(deadline),
            deadline => self.next_line(deadline),
        };
        let line = heard.and_then(|line| line.ok_or_else(|| ConnectionError::Closed(self.address.clone())));
        line.inspect_err(|_| self.hang_up())
    }

    /// Address of the peer.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Whether the open connection has delivered an answer. The peer may have closed it since.
    pub(crate) fn has_answered(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.answers > 0)
    }

    /// Whether the peer has closed the connection before the newline of the last line.
    pub(crate) fn has_ended_in_line(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.has_ended_in_line)
    }

    /// Closes the connection. The next line opens a new one.
    pub fn hang_up(&mut self) {
        self.link = None;
    }

    /// Sends complete lines, each with its newline, and connects first if necessary. A failure closes the connection.
    pub fn send_bytes(&mut self, bytes: &[u8]) -> Result<(), ConnectionError> {
        self.connect()?;
        self.write(bytes)
    }

    /// Sends complete lines on the open connection. Fails if there is none.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), ConnectionError> {
        let address = self.address.clone();
        let wait = self.wait();
        let Some(link) = &mut self.link else { return Err(ConnectionError::Closed(address)) };
        let stream = &mut link.stream;
        let written = stream
            .socket
            .set_write_timeout(Some(wait))
            .and_then(|()| stream.write_all(bytes))
            .and_then(|()| stream.flush());
        written.inspect_err(|_| self.hang_up()).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => ConnectionError::NoAnswer(address, wait),
            io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => ConnectionError::Closed(address),
            _ => ConnectionError::Broken(address, error),
        })
    }

    /// Reads the next line when an answer is due at once. If it is late, the user is told.
    fn next_answer(&mut self, deadline: Instant) -> Result<Option<String>, ConnectionError> {
        let soon = Instant::now() + TOLD_AFTER;
        if self.tells && soon < deadline {
            match self.next_line(Some(soon)) {
                Err(ConnectionError::NoAnswer(..)) => {}
                outcome => return outcome,
            }
            tell_waiting(&self.address, "accepted the connection but has not answered", deadline - soon);
        }
        self.next_line(Some(deadline))
    }

    /// Reads the next line; `None` if the peer has closed the connection. Without a deadline it waits indefinitely.
    pub fn next_line(&mut self, deadline: Option<Instant>) -> Result<Option<String>, ConnectionError> {
        let may_renew =
            self.has_answered() && matches!(self.credentials.login, Some(Login::Renewed(_) | Login::File(_)));
        let line = self.read_line(deadline)?;
        let refused = line.as_deref().filter(|line| may_renew && line.contains("UNAUTHORIZED")).and_then(error_in);
        if refused.is_some_and(|error| error.code == ErrorCode::Unauthorized) {
            // The token has expired meanwhile. Callers connect again after a closed connection, which takes a new one.
            self.hang_up();
            return Ok(None);
        }
        Ok(line)
    }

    fn read_line(&mut self, deadline: Option<Instant>) -> Result<Option<String>, ConnectionError> {
        let address = self.address.clone();
        let wait = self.wait();
        let Some(link) = &mut self.link else { return Ok(None) };
        let mut searched = 0;
        loop {
            let pending = &link.buffer[link.start..];
            if let Some(at) = memchr::memchr(b'\n', &pending[searched..]) {
                let end = searched + at;
                let line = link.take_line(end);
                if link.is_probed && answers_probe(&line) {
                    link.is_probed = false;
                } else if !line.is_empty() {
                    return text(line, &address).map(Some);
                }
                searched = 0;
                continue;
            }
            searched = pending.len();
            if pending.len() > MAX_ANSWER_BYTES {
                return Err(ConnectionError::TooLong(address));
            }
            let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            if left == Some(Duration::ZERO) {
                return Err(ConnectionError::NoAnswer(address, wait));
            }
            let begun = !pending.is_empty();
            let pause =
                if begun { Some(left.map_or(SILENCE_ENDS_ANSWER, |left| left.min(SILENCE_ENDS_ANSWER))) } else { left };
            match link.read(pause) {
                Ok(0) if begun => {
                    link.has_ended_in_line = true;
                    return text(link.take_line(searched), &address).map(Some);
                }
                Ok(0) => return Ok(None),
                Ok(_) => {}
                Err(error) if is_timeout(&error) => {
                    if serde_json::from_slice::<IgnoredAny>(&link.buffer[link.start..]).is_ok() {
                        return text(link.take_line(searched), &address).map(Some);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    return Err(ConnectionError::Tls(address, error));
                }
                Err(error) => return Err(ConnectionError::Broken(address, error)),
            }
        }
    }

    /// Whether a complete line is buffered, so that [`Connection::next_line`] returns at once.
    pub fn has_line(&self) -> bool {
        self.link.as_ref().is_some_and(|link| memchr::memchr(b'\n', &link.buffer[link.start..]).is_some())
    }

    /// Connects, with TLS if there are certificates.
    fn dial(&mut self) -> Result<(), ConnectionError> {
        self.hang_up();
        let address = self.address.clone();
        let wait = self.wait();
        let stream = connect(&address, wait, self.tells).inspect_err(|_| mutirao_transport::routes::reload())?;
        if self.abrupt {
            // If this fails, the node only notices the closed connection later.
            let _: io::Result<()> = SockRef::from(&stream).set_linger(Some(Duration::ZERO));
        }
        let stream = Stream::new(stream, None).secure(self.credentials.certificates.as_ref(), &address.host, wait);
        let stream = stream.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => ConnectionError::Tls(address.clone(), error),
            _ if is_timeout(&error) => ConnectionError::NoAnswer(address.clone(), wait),
            _ => ConnectionError::Connect(address.clone(), error),
        })?;
        self.link = Some(Link {
            stream,
            buffer: Vec::new(),
            start: 0,
            answers: 0,
            opened: Instant::now(),
            is_newer: false,
            has_checkpoints: false,
            has_batch_records: false,
            is_probed: false,
            has_ended_in_line: false,
            doubted_since: None,
        });
        Ok(())
    }
}

fn answers_probe(line: &[u8]) -> bool {
    wire::decode(line).is_ok_and(|message| message.id.is_some_and(|id| id.as_str() == PROBE))
}

fn error_in(line: &str) -> Option<Box<ErrorAnswer>> {
    if let Body::Error(error) = wire::decode(line.as_bytes()).ok()?.body { Some(error) } else { None }
}

impl Link {
    /// Takes the next `end` bytes from the buffer, trimmed, and skips the newline after them.
    fn take_line(&mut self, end: usize) -> Vec<u8> {
        let line = self.buffer[self.start..self.start + end].trim_ascii().to_vec();
        self.start = (self.start + end + 1).min(self.buffer.len());
        if self.start == self.buffer.len() || self.start > COMPACT_AT {
            self.buffer.drain(..self.start);
            self.start = 0;
        }
        self.answers += u64::from(!line.is_empty());
        line
    }

    fn read(&mut self, pause: Option<Duration>) -> io::Result<usize> {
        self.stream.socket.set_read_timeout(pause.map(|pause| pause.max(SHORTEST)))?;
        let mut chunk = [0; 16 * 1024];
        let count = self.stream.read(&mut chunk)?;
        self.doubted_since = None;
        self.buffer.extend_from_slice(&chunk[..count]);
        Ok(count)
    }
}

fn tell_waiting(address: &Address, what: &str, left: Duration) {
    eprintln!("waiting: {address} {what} yet; giving up in {} s", left.as_secs_f64().round() as u64);
}

fn text(line: Vec<u8>, address: &Address) -> Result<String, ConnectionError> {
    String::from_utf8(line).map_err(|_| ConnectionError::NotText(address.clone()))
}

/// Connects to the first reachable address of the host, within `wait` in total. `tells`: tell the user about a delay.
fn connect(address: &Address, wait: Duration, tells: bool) -> Result<TcpStream, ConnectionError> {
    let deadline = Instant::now() + wait;
    let mut failure = None;
    for socket in resolve(&mutirao_transport::routes::to(address), wait)? {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            break;
        }
        let mut connected = TcpStream::connect_timeout(&socket, if tells { left.min(TOLD_AFTER) } else { left });
        let left = deadline.saturating_duration_since(Instant::now());
        if tells && !left.is_zero() && connected.as_ref().is_err_and(is_timeout) {
            tell_waiting(address, "has not accepted the connection", left);
            connected = TcpStream::connect_timeout(&socket, left);
        }
        match connected {
            Ok(stream) => {
                // Lines are short and their answers are awaited. A failure here only costs speed.
                let _: io::Result<()> = stream.set_nodelay(true);
                let probes = TcpKeepalive::new().with_time(KEEPALIVE_IDLE);
                let _: io::Result<()> = SockRef::from(&stream).set_tcp_keepalive(&probes);
                return Ok(stream);
            }
            Err(error) => failure = Some(error),
        }
    }
    Err(match failure {
        Some(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            ConnectionError::NobodyListens(address.clone())
        }
        Some(error) if !is_timeout(&error) => ConnectionError::Connect(address.clone(), error),
        _ => ConnectionError::NoConnection(address.clone(), wait),
    })
}

/// Resolves a host. The system's resolver has no timeout, so it runs on a thread of its own.
pub fn resolve(address: &Address, wait: Duration) -> Result<Vec<SocketAddr>, ConnectionError> {
    let Host::Name(name) = &address.host else { return Ok(address.socket().into_iter().collect()) };
    let (found, told) = bounded(1);
    let name = name.clone();
    let port = address.port;
    let unknown = |error| ConnectionError::UnknownHost(address.clone(), error);
    let lookup = move || {
        let sockets = (name.as_str(), port).to_socket_addrs().map(Iterator::collect::<Vec<_>>);
        // The receiver may have given up.
        let _ = found.send(sockets);
    };
    std::thread::Builder::new().name("resolve".to_owned()).spawn(lookup).map_err(unknown)?;
    match told.recv_timeout(wait) {
        Ok(sockets) => sockets.map_err(unknown),
        Err(_) => Err(unknown(io::Error::new(io::ErrorKind::TimedOut, "the name server did not answer in time"))),
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufRead;
    use std::net::TcpListener;

    use super::*;
    use crate::scripted::peer;

    fn client(address: &Address) -> Connection {
        Connection::new(address.clone(), Duration::from_secs(20))
    }

    fn impatient(address: &Address) -> Connection {
        Connection::new(address.clone(), Duration::from_millis(300))
    }

    #[test]
    fn a_peer_that_closes_after_each_answer_is_called_again() {
        let address = peer(|mut stream| {
            let mut line = String::new();
            stream.read_line(&mut line).unwrap();
            stream.get_mut().write_all(format!("got {line}").as_bytes()).unwrap();
        });
        let mut client = client(&address);
        for n in 0..20 {
            assert_eq!(client.ask(&n.to_string()).unwrap(), format!("got {n}"));
        }
    }

    #[test]
    fn one_connection_serves_as_long_as_the_peer_keeps_it() {
        let address = peer(|stream| {
            let mut writer = stream.get_ref().try_clone().unwrap();
            for (n, _) in stream.lines().map_while(Result::ok).enumerate() {
                writer.write_all(format!("\n{n}\r\n").as_bytes()).unwrap();
            }
        });
        let mut client = client(&address);
        for n in 0..5 {
            assert_eq!(client.ask("x").unwrap(), n.to_string());
        }
    }

    #[test]
    fn answers_without_newline_count_at_the_end_and_after_a_pause() {
        let at_end = peer(|mut stream| {
            stream.read_line(&mut String::new()).unwrap();
            stream.get_mut().write_all(b"{\"A\":1}").unwrap();
        });
        assert_eq!(client(&at_end).ask("x").unwrap(), "{\"A\":1}");
        let mut held = Vec::new();
        let after_pause = peer(move |mut stream| {
            stream.read_line(&mut String::new()).unwrap();
            stream.get_mut().write_all(b"{\"A\":").unwrap();
            stream.get_mut().write_all(b"1}").unwrap();
            held.push(stream);
        });
        assert_eq!(client(&after_pause).ask("x").unwrap(), "{\"A\":1}");
    }

    #[test]
    fn each_way_to_get_no_answer_has_its_words() {
        let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let free = Address::of(free);
        let error = client(&free).ask("x").unwrap_err().to_string();
        assert_eq!(error, format!("nobody listens at {free} (`node up` starts a master)"));

        let closes = peer(|mut stream| drop(stream.read_line(&mut String::new())));
        let error = client(&closes).ask("x").unwrap_err().to_string();
        assert_eq!(error, format!("the peer at {closes} closed the connection without an answer"));

        let mut held = Vec::new();
        let silent = peer(move |stream| held.push(stream));
        let error = impatient(&silent).ask("x").unwrap_err().to_string();
        assert_eq!(error, format!("no answer from {silent} within 0.3 s"));

        let mut held = Vec::new();
        let half = peer(move |mut stream| {
            stream.get_mut().write_all(b"{\"A\":").unwrap();
            held.push(stream);
        });
        assert!(matches!(impatient(&half).ask("x"), Err(ConnectionError::NoAnswer(..))));

        let endless = peer(|mut stream| while stream.get_mut().write_all(&[b'x'; 4096]).is_ok() {});
        assert!(matches!(client(&endless).ask("x"), Err(ConnectionError::TooLong(_))));

        let binary = peer(|mut stream| stream.get_mut().write_all(b"\xff\xfe\n").unwrap());
        assert!(matches!(client(&binary).ask("x"), Err(ConnectionError::NotText(_) | ConnectionError::Closed(_))));

        let nowhere: Address = "no-such-host.invalid:1".parse().unwrap();
        assert!(matches!(client(&nowhere).ask("x"), Err(ConnectionError::UnknownHost(..))));
    }

    #[test]
    fn a_probe_is_doubted_only_while_the_peer_answers_others_and_its_answer_is_hidden() {
        let address = peer(|mut stream| {
            assert_eq!(stream.by_ref().lines().take(2).count(), 2);
            stream.get_mut().write_all(b"{\"TASK\":\"HELLO\",\"ID\":\"probe\"}\nanswer\n").unwrap();
        });
        let mut client = client(&address);
        client.connect().unwrap();
        let is_doubted = |client: &Connection| client.link.as_ref().unwrap().doubted_since.is_some();
        for (answers_others, expected) in [(true, false), (true, true), (false, false), (true, true)] {
            client.probe(answers_others).unwrap();
            assert_eq!(is_doubted(&client), expected);
        }
        assert_eq!(client.ask("x").unwrap(), "answer");
        assert!(!is_doubted(&client));
    }
}
