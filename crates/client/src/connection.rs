//! A blocking, line-based client connection to a node. Nodes themselves use the event loop instead.
//!
//! It connects on demand. Only [`Connection::ask`] resends a line, so use that only for queries; the `ask` module
//! decides which other requests are safe to retry.

mod duplex;
mod handshake;
mod http;

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use crossbeam_channel::bounded;
use mutirao_os::PROGRAM;
use mutirao_transport::account::ListenerAccount;
use mutirao_transport::blocking::{BlockingStream, MIN_TIMEOUT, is_timeout};
use mutirao_transport::exposure::ExposedToken;
use mutirao_wire as wire;
use mutirao_wire::{Address, Body, ErrorAnswer, ErrorCode, Host, Protocol};
use serde::de::IgnoredAny;
use socket2::{SockRef, TcpKeepalive};

use super::ask::refusal;
use super::credentials::{Credentials, TokenSource};
use super::masters::KnownMasters;

/// The maximum size of an answer. Even a page of a node's peer table is far shorter, so a peer that sends more is not a
/// node.
const MAX_ANSWER_BYTES: usize = 1024 * 1024;

/// A complete JSON object followed by this much silence counts as an answer: some programs send no newline at the end.
const MISSING_NEWLINE_TIMEOUT: Duration = Duration::from_millis(200);

/// Bytes of processed lines after which the buffer is compacted.
const COMPACT_AT: usize = 64 * 1024;

/// Idle time after which TCP keepalive probes start. They detect a dead machine while a command waits hours for a job.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// How long to wait before telling the user what the command is waiting for.
const NOTICE_DELAY: Duration = Duration::from_secs(2);

/// How often a client that is waiting for jobs checks that their master is alive.
pub const LIVENESS_INTERVAL: Duration = Duration::from_secs(5);

/// The `ID` of a request that only tests the connection. Callers never see its answer.
const PROBE: &str = "probe";

/// Addresses, and the advice that errors give if one of them cannot be reached.
static ADVICE: OnceLock<(Vec<String>, String)> = OnceLock::new();

/// Adds `advice` to this process's errors about failing to connect to one of these addresses. Only the first call counts.
pub fn advise_if_unreachable(addresses: Vec<String>, advice: String) {
    ADVICE.get_or_init(|| (addresses, advice));
}

/// The address that this process uses because it was given none.
static ASSUMED: OnceLock<Address> = OnceLock::new();

/// Says that nobody has named `address`, so that a master there is used only if it is this account's, or proves that it
/// fits the connection's credentials. Only the first call counts.
pub fn assume_address(address: Address) {
    ASSUMED.get_or_init(|| address);
}

fn advice_for(address: &Address) -> Option<String> {
    ADVICE.get().filter(|(all, _)| all.contains(&address.to_string())).map(|(_, advice)| format!(" ({advice})"))
}

fn start_hint(address: &Address) -> String {
    let start = || address.is_loopback().then(|| format!(" (`{PROGRAM} up` starts a master)"));
    advice_for(address).or_else(start).unwrap_or_default()
}

/// An error in connecting to a node or receiving its answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectionError {
    /// The host name cannot be resolved.
    #[error("cannot resolve the host of {0}: {1}{hint}", hint = advice_for(.0).unwrap_or_default())]
    UnknownHost(Address, io::Error),
    /// The connection was refused.
    #[error("nothing is listening at {0}{hint}", hint = start_hint(.0))]
    NobodyListens(Address),
    /// No connection within the time limit.
    #[error("no connection to {0} within {seconds} s{hint}", seconds = .1.as_secs_f64(), hint = advice_for(.0).unwrap_or_default())]
    NoConnection(Address, Duration),
    /// Another connection error, such as an unreachable host.
    #[error("cannot connect to {0}: {1}{hint}", hint = advice_for(.0).unwrap_or_default())]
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
    #[error("the answer from {0} is not UTF-8; check that this address is a mutirao node")]
    NotText(Address),
    /// The connection failed.
    #[error("connection to {0} failed: {1}")]
    Broken(Address, io::Error),
    /// One side rejects the certificate of the other, or the peer does not speak TLS. Trying again does not help.
    #[error("TLS with {0} failed: {1}")]
    Tls(Address, io::Error),
    /// The node does not accept the token, or this program's protocol number. The request was not sent.
    #[error("{}", refusal(.0, .1))]
    Login(Address, Box<ErrorAnswer>),
    /// The address was not given by the user, and the program there belongs to another account. Nothing was sent.
    #[error(
        "the program at {0} belongs to another account, so nothing was sent; `{PROGRAM} up` starts a cluster of your \
         own, and --to {0} uses that one"
    )]
    #[doc(hidden)]
    OtherAccount(Address),
    /// The node is on another machine, and the connection has no TLS, so the token was not sent. See
    /// [`Client::insecure`](crate::Client::insecure).
    #[error("{}", ExposedToken(.0.clone()))]
    Unencrypted(Address),
    /// The node speaks the protocol with this number, so either it or this program must be upgraded. The request was
    /// not sent.
    #[error("{}", Protocol(*.1).mismatch(&format!("the node at {}", .0), "this client"))]
    OtherProtocol(Address, u32),
}

impl From<ExposedToken> for ConnectionError {
    fn from(ExposedToken(address): ExposedToken) -> ConnectionError {
        ConnectionError::Unencrypted(address)
    }
}

impl ConnectionError {
    /// Whether an open connection was lost, so that the outcome of the request is unknown.
    pub(crate) fn is_lost(&self) -> bool {
        matches!(self, ConnectionError::Closed(_) | ConnectionError::Broken(..))
    }

    /// Whether no connection was made, so that nothing was sent.
    #[doc(hidden)]
    pub fn is_unreachable(&self) -> bool {
        matches!(
            self,
            Self::UnknownHost(..)
                | Self::NobodyListens(_)
                | Self::NoConnection(..)
                | Self::Connect(..)
                | Self::OtherAccount(_)
        )
    }
}

/// A connection to one peer, which reconnects when the peer has closed it. The first attempt may fail over to another
/// of its [`KnownMasters`]; after that it switches peers only on request.
pub struct Connection {
    address: Address,
    /// The timeout for connecting, and for each answer.
    pub timeout: Duration,
    resets_on_close: bool,
    /// Whether to report long waits on standard error.
    reports_waits: bool,
    /// Whether the peer may have another protocol number.
    accepts_any_protocol: bool,
    /// Whether even a single master without a secret is greeted, which shows its protocol number.
    always_greets: bool,
    pub(super) credentials: Credentials,
    masters: KnownMasters,
    /// Whether the next connection attempt may fail over to another known master if `address` is unreachable.
    may_fail_over: bool,
    /// Whether the peer has only a replica of the job that was last looked up.
    pub(super) is_at_replica: bool,
    link: Option<OpenStream>,
}

/// An open connection with the received bytes that are not processed yet.
struct OpenStream {
    stream: BlockingStream,
    buffer: Vec<u8>,
    /// Start of the next line in the buffer.
    start: usize,
    answers: u64,
    opened: Instant,
    /// Whether the answer to a probe is still to come.
    is_probe_pending: bool,
    closed_mid_line: bool,
    /// When this connection was first found to be silent although the peer answers on new connections.
    stalled_since: Option<Instant>,
    /// Whether the peer belongs to another account and was not chosen, so that it must prove the token's secret.
    is_stranger: bool,
}

impl Connection {
    /// Creates a connection with this `timeout` for connecting and for each answer. It does not connect yet.
    pub fn new(address: Address, timeout: Duration) -> Connection {
        Connection {
            masters: address.clone().into(),
            may_fail_over: true,
            is_at_replica: false,
            address,
            timeout,
            resets_on_close: false,
            reports_waits: false,
            accepts_any_protocol: false,
            always_greets: false,
            credentials: Credentials::default(),
            link: None,
        }
    }

    /// Like `new`, but connections are closed with a TCP reset, even if this process is killed. The node then cancels
    /// the request immediately, instead of assuming that the client is still reading.
    pub fn with_reset_on_close(address: Address, timeout: Duration) -> Connection {
        Connection { resets_on_close: true, ..Connection::new(address, timeout) }
    }

    /// Like `new`, but reports long waits on standard error.
    pub fn interactive(address: Address, timeout: Duration) -> Connection {
        Connection { reports_waits: true, ..Connection::new(address, timeout) }
    }

    /// Uses these credentials from now on.
    pub fn with_credentials(self, credentials: Credentials) -> Connection {
        Connection { credentials, link: None, ..self }
    }

    /// Neither states nor checks a protocol number. This is for requests that work across numbers, such as the four
    /// tasks and the registry.
    pub fn with_any_protocol(self) -> Connection {
        Connection { accepts_any_protocol: true, ..self }
    }

    /// Checks the protocol number before the first request, without discovering the other masters.
    pub(crate) fn with_greeting(self) -> Connection {
        Connection { always_greets: true, ..self }
    }

    /// Shares this list of known masters, any of which the connection may then use.
    pub fn with_masters(self, masters: &KnownMasters) -> Connection {
        Connection { masters: masters.clone(), ..self }
    }

    /// Creates a second connection to the same peer, with the same credentials and masters. It reports no waits, and
    /// does not connect yet.
    pub fn duplicate(&self) -> Connection {
        let mut new = Connection::new(self.address.clone(), self.timeout);
        new.accepts_any_protocol = self.accepts_any_protocol;
        new.always_greets = self.always_greets;
        new.with_credentials(self.credentials.clone()).with_masters(&self.masters)
    }

    /// Like [`Connection::duplicate`], but it also reports long waits if this connection does.
    pub(crate) fn duplicate_interactive(&self) -> Connection {
        Connection { reports_waits: self.reports_waits, ..self.duplicate() }
    }

    /// Like [`Connection::duplicate`], but to `address` and without failover.
    pub(crate) fn pinned_to(&self, address: &Address) -> Connection {
        Connection { address: address.clone(), may_fail_over: false, ..self.duplicate() }
    }

    /// The masters that this connection can fail over to.
    pub fn masters(&self) -> &KnownMasters {
        &self.masters
    }

    /// Switches to this peer, and disables failover.
    pub fn switch_to(&mut self, address: &Address) {
        self.may_fail_over = false;
        if self.address != *address {
            self.disconnect();
            self.address = address.clone();
            self.is_at_replica = false;
        }
    }

    /// Lets the next request go to another master if this one cannot be reached.
    pub(crate) fn allow_failover(&mut self) -> &mut Connection {
        self.may_fail_over = true;
        self
    }

    /// How long the connection has been open.
    pub(crate) fn age(&self) -> Duration {
        self.link.as_ref().map_or(Duration::ZERO, |link| link.opened.elapsed())
    }

    /// Checks whether an idle connection still works, because a firewall or an address change can break it silently.
    /// `answers_others` says whether the peer responds on other connections. If so, this sends a probe, or returns how
    /// long the previous probe has gone unanswered. Otherwise it returns zero.
    ///
    /// The caller must read from the connection between two calls, so that the probe's answer is seen.
    pub(crate) fn probe(&mut self, answers_others: bool) -> Result<Duration, ConnectionError> {
        let Some(link) = &mut self.link else { return Err(ConnectionError::Closed(self.address.clone())) };
        if !answers_others {
            link.stalled_since = None;
        } else if std::mem::replace(&mut link.is_probe_pending, true) {
            return Ok(link.stalled_since.get_or_insert_with(Instant::now).elapsed());
        } else {
            self.write(format!("{{\"TASK\":\"HELLO\",\"ID\":\"{PROBE}\"}}\n").as_bytes())?;
        }
        Ok(Duration::ZERO)
    }

    /// The timeout for socket operations. It is never zero, which the operating system rejects.
    fn socket_timeout(&self) -> Duration {
        self.timeout.max(MIN_TIMEOUT)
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
        self.answer(Some(Instant::now() + self.socket_timeout()))
    }

    /// Reads an answer, treating EOF as an error. Without a deadline it waits indefinitely. A failure closes the
    /// connection, so that a late answer cannot be mistaken for the answer to the next request.
    pub fn answer(&mut self, deadline: Option<Instant>) -> Result<String, ConnectionError> {
        // Tell the user about a late answer only if the deadline is within the normal timeout. A longer deadline means
        // that a slow answer is expected, as when waiting for a job.
        let received = match deadline {
            Some(deadline) if deadline <= Instant::now() + self.timeout => self.next_answer(deadline),
            deadline => self.next_line(deadline),
        };
        let line = received.and_then(|line| line.ok_or_else(|| ConnectionError::Closed(self.address.clone())));
        line.inspect_err(|_| self.disconnect())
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
    pub(crate) fn closed_mid_line(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.closed_mid_line)
    }

    /// Closes the connection. The next line opens a new one.
    pub fn disconnect(&mut self) {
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
        let timeout = self.socket_timeout();
        let Some(link) = &mut self.link else { return Err(ConnectionError::Closed(address)) };
        let stream = &mut link.stream;
        let written = stream
            .socket
            .set_write_timeout(Some(timeout))
            .and_then(|()| stream.write_all(bytes))
            .and_then(|()| stream.flush());
        written.inspect_err(|_| self.disconnect()).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => ConnectionError::NoAnswer(address, timeout),
            io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => ConnectionError::Closed(address),
            _ => ConnectionError::Broken(address, error),
        })
    }

    /// Reads an answer that should arrive immediately, and tells the user if it is late.
    fn next_answer(&mut self, deadline: Instant) -> Result<Option<String>, ConnectionError> {
        let soon = Instant::now() + NOTICE_DELAY;
        if self.reports_waits && soon < deadline {
            match self.next_line(Some(soon)) {
                Err(ConnectionError::NoAnswer(..)) => {}
                outcome => return outcome,
            }
            report_waiting(&self.address, "accepted the connection but has not answered", deadline - soon);
        }
        self.next_line(Some(deadline))
    }

    /// Reads the next line; `None` if the peer has closed the connection. Without a deadline it waits indefinitely.
    pub fn next_line(&mut self, deadline: Option<Instant>) -> Result<Option<String>, ConnectionError> {
        let may_renew = self.has_answered()
            && matches!(self.credentials.login, Some(TokenSource::Renewed(_) | TokenSource::File(_)));
        let line = self.read_line(deadline)?;
        let refused = line.as_deref().filter(|line| may_renew && line.contains("UNAUTHORIZED")).and_then(parse_error);
        if refused.is_some_and(|error| error.code == ErrorCode::Unauthorized) {
            // The token has expired. Report EOF, so that the caller reconnects with a fresh token.
            self.disconnect();
            return Ok(None);
        }
        Ok(line)
    }

    fn read_line(&mut self, deadline: Option<Instant>) -> Result<Option<String>, ConnectionError> {
        let address = self.address.clone();
        let timeout = self.socket_timeout();
        let Some(link) = &mut self.link else { return Ok(None) };
        let mut searched = 0;
        loop {
            let pending = &link.buffer[link.start..];
            if let Some(at) = memchr::memchr(b'\n', &pending[searched..]) {
                let end = searched + at;
                let line = link.take_line(end);
                if link.is_probe_pending && answers_probe(&line) {
                    link.is_probe_pending = false;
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
                return Err(ConnectionError::NoAnswer(address, timeout));
            }
            let has_partial = !pending.is_empty();
            let read_timeout = if has_partial {
                Some(left.map_or(MISSING_NEWLINE_TIMEOUT, |left| left.min(MISSING_NEWLINE_TIMEOUT)))
            } else {
                left
            };
            match link.read(read_timeout) {
                Ok(0) if has_partial => {
                    link.closed_mid_line = true;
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
    fn open_stream(&mut self) -> Result<(), ConnectionError> {
        self.disconnect();
        let address = self.address.clone();
        let timeout = self.socket_timeout();
        let stream =
            connect(&address, timeout, self.reports_waits).inspect_err(|_| mutirao_transport::routes::reload())?;
        if self.resets_on_close {
            // If this fails, the node just takes longer to notice that the connection was closed.
            let _: io::Result<()> = SockRef::from(&stream).set_linger(Some(Duration::ZERO));
        }
        let mut stream = BlockingStream::new(stream, None);
        let account = stream.introduce().map_err(|error| ConnectionError::Connect(address.clone(), error))?;
        if account == ListenerAccount::Own && self.credentials.login.is_none() {
            self.masters.on_own_account(&address);
        }
        let is_stranger =
            account == ListenerAccount::Other && self.credentials.certificates.is_none() && !self.was_given();
        if is_stranger && self.credentials.login.is_none() {
            return Err(ConnectionError::OtherAccount(address));
        }
        let stream = stream.secure(self.credentials.certificates.as_ref(), &address.host, timeout);
        let stream = stream.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => ConnectionError::Tls(address.clone(), error),
            _ if is_timeout(&error) => ConnectionError::NoAnswer(address.clone(), timeout),
            _ => ConnectionError::Connect(address.clone(), error),
        })?;
        self.link = Some(OpenStream {
            stream,
            buffer: Vec::new(),
            start: 0,
            answers: 0,
            opened: Instant::now(),
            is_probe_pending: false,
            closed_mid_line: false,
            stalled_since: None,
            is_stranger,
        });
        Ok(())
    }

    /// Whether the user has chosen this address, or one of another account through which it was discovered.
    fn was_given(&self) -> bool {
        ASSUMED.get() != Some(&self.address) && !self.masters.is_discovered_by_own_account(&self.address)
    }
}

fn answers_probe(line: &[u8]) -> bool {
    wire::decode(line).is_ok_and(|message| message.id.is_some_and(|id| id.as_str() == PROBE))
}

fn parse_error(line: &str) -> Option<Box<ErrorAnswer>> {
    if let Body::Error(error) = wire::decode(line.as_bytes()).ok()?.body { Some(error) } else { None }
}

impl OpenStream {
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

    fn read(&mut self, read_timeout: Option<Duration>) -> io::Result<usize> {
        self.stream.socket.set_read_timeout(read_timeout.map(|read_timeout| read_timeout.max(MIN_TIMEOUT)))?;
        let mut chunk = [0; 16 * 1024];
        let count = self.stream.read(&mut chunk)?;
        self.stalled_since = None;
        self.buffer.extend_from_slice(&chunk[..count]);
        Ok(count)
    }
}

fn report_waiting(address: &Address, what: &str, left: Duration) {
    eprintln!("waiting: {address} {what} yet; giving up in {} s", left.as_secs_f64().round() as u64);
}

fn text(line: Vec<u8>, address: &Address) -> Result<String, ConnectionError> {
    String::from_utf8(line).map_err(|_| ConnectionError::NotText(address.clone()))
}

/// Connects to the first reachable address of the host, within `timeout` in total. With `reports_waits`, a delay is
/// shown to the user.
fn connect(address: &Address, timeout: Duration, reports_waits: bool) -> Result<TcpStream, ConnectionError> {
    let deadline = Instant::now() + timeout;
    let mut failure = None;
    for socket in resolve(&mutirao_transport::routes::resolve(address), timeout)? {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            break;
        }
        let mut connected =
            TcpStream::connect_timeout(&socket, if reports_waits { left.min(NOTICE_DELAY) } else { left });
        let left = deadline.saturating_duration_since(Instant::now());
        if reports_waits && !left.is_zero() && connected.as_ref().is_err_and(is_timeout) {
            report_waiting(address, "has not accepted the connection", left);
            connected = TcpStream::connect_timeout(&socket, left);
        }
        match connected {
            Ok(stream) => {
                // Disable Nagle's algorithm, because requests are short and the client waits for each answer. A failure
                // only adds latency.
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
        _ => ConnectionError::NoConnection(address.clone(), timeout),
    })
}

/// Resolves a host. The system's resolver has no timeout, so it runs on a thread of its own.
pub fn resolve(address: &Address, timeout: Duration) -> Result<Vec<SocketAddr>, ConnectionError> {
    let Host::Name(name) = &address.host else { return Ok(address.socket().into_iter().collect()) };
    let (found, receiver) = bounded(1);
    let name = name.clone();
    let port = address.port;
    let unknown = |error| ConnectionError::UnknownHost(address.clone(), error);
    let lookup = move || {
        let sockets = (name.as_str(), port).to_socket_addrs().map(Iterator::collect::<Vec<_>>);
        // The receiver may have given up.
        let _ = found.send(sockets);
    };
    std::thread::Builder::new().name("resolve".to_owned()).spawn(lookup).map_err(unknown)?;
    match receiver.recv_timeout(timeout) {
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

    fn with_short_timeout(address: &Address) -> Connection {
        Connection::new(address.clone(), Duration::from_millis(300))
    }

    #[test]
    fn the_client_reconnects_to_a_peer_that_closes_after_each_answer() {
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
    fn each_connection_failure_has_its_own_message() {
        let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let free = Address::of(free);
        let error = client(&free).ask("x").unwrap_err().to_string();
        assert_eq!(error, format!("nothing is listening at {free} (`node up` starts a master)"));

        let closes = peer(|mut stream| drop(stream.read_line(&mut String::new())));
        let error = client(&closes).ask("x").unwrap_err().to_string();
        assert_eq!(error, format!("the peer at {closes} closed the connection without an answer"));

        let mut held = Vec::new();
        let silent = peer(move |stream| held.push(stream));
        let error = with_short_timeout(&silent).ask("x").unwrap_err().to_string();
        assert_eq!(error, format!("no answer from {silent} within 0.3 s"));

        let mut held = Vec::new();
        let half = peer(move |mut stream| {
            stream.get_mut().write_all(b"{\"A\":").unwrap();
            held.push(stream);
        });
        assert!(matches!(with_short_timeout(&half).ask("x"), Err(ConnectionError::NoAnswer(..))));

        let endless = peer(|mut stream| while stream.get_mut().write_all(&[b'x'; 4096]).is_ok() {});
        assert!(matches!(client(&endless).ask("x"), Err(ConnectionError::TooLong(_))));

        let binary = peer(|mut stream| stream.get_mut().write_all(b"\xff\xfe\n").unwrap());
        assert!(matches!(client(&binary).ask("x"), Err(ConnectionError::NotText(_) | ConnectionError::Closed(_))));

        let nowhere: Address = "no-such-host.invalid:1".parse().unwrap();
        assert!(matches!(client(&nowhere).ask("x"), Err(ConnectionError::UnknownHost(..))));
    }

    #[test]
    fn a_probe_counts_as_stalled_only_while_the_peer_answers_others_and_its_answer_is_hidden() {
        let address = peer(|mut stream| {
            assert_eq!(stream.by_ref().lines().take(2).count(), 2);
            stream.get_mut().write_all(b"{\"TASK\":\"HELLO\",\"ID\":\"probe\"}\nanswer\n").unwrap();
        });
        let mut client = client(&address);
        client.connect().unwrap();
        let is_doubted = |client: &Connection| client.link.as_ref().unwrap().stalled_since.is_some();
        for (answers_others, expected) in [(true, false), (true, true), (false, false), (true, true)] {
            client.probe(answers_others).unwrap();
            assert_eq!(is_doubted(&client), expected);
        }
        assert_eq!(client.ask("x").unwrap(), "answer");
        assert!(!is_doubted(&client));
    }
}
