//! Blocking connections and listeners for newline-delimited JSON, which log all their traffic.
//!
//! Every wait has a timeout, and every buffer is bounded. Write errors are ignored, because the next read reveals them.
//! Objects are found wherever a master finds them. The log keeps the bytes around them, so that they can be reported.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, bounded};
use mutirao_primitives::line::first_message_in;
use mutirao_wire::OBJECT_PAUSE;
use serde::Serialize;
use serde_json::Value;

/// How often a thread polls for something that it cannot block on.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A complete JSON object without a newline is accepted as a message once the connection has been idle for this long.
const MISSING_NEWLINE_DELAY: Duration = Duration::from_millis(250);
/// The minimum time between two writes on an accepted connection. Many programs lose a line that arrives in the same
/// read as another.
const MIN_WRITE_GAP: Duration = Duration::from_millis(100);
const MAX_LINE: usize = 1 << 17;
const MAX_STEPS: usize = 2000;
const MAX_CONNECTIONS: usize = 128;

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Which side started an exchange, and over which transport.
#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ChannelKind {
    #[serde(rename = "dialled")]
    Outgoing,
    Accepted,
    UdpAsked,
    UdpAnswered,
}

/// An event on a connection.
#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TranscriptEvent {
    Sent,
    Received,
    /// The other side closed.
    Closed,
    /// This side closed.
    #[serde(rename = "hung_up")]
    ClosedLocally,
}

/// Identifies a connection or UDP exchange in the log. `address` is the listening side's address.
#[derive(Clone, Copy, PartialEq, Serialize)]
pub(crate) struct LoggedChannel {
    pub(crate) connection: usize,
    pub(crate) way: ChannelKind,
    pub(crate) address: SocketAddr,
}

impl LoggedChannel {
    pub(crate) fn new(way: ChannelKind, address: SocketAddr) -> LoggedChannel {
        static COUNT: AtomicUsize = AtomicUsize::new(1);
        LoggedChannel { connection: COUNT.fetch_add(1, Ordering::Relaxed), way, address }
    }
}

/// One entry of a [`TrafficLog`]. `text` is verbatim, including any newline.
#[derive(Clone, Serialize)]
pub(crate) struct TranscriptStep {
    #[serde(skip)]
    pub(crate) at: Instant,
    #[serde(flatten)]
    pub(crate) channel: LoggedChannel,
    pub(crate) event: TranscriptEvent,
    pub(crate) text: String,
}

impl TranscriptStep {
    /// The object in this step, or null if there is none.
    pub(crate) fn message(&self) -> Value {
        object_in(self.text.as_bytes()).unwrap_or_default()
    }

    /// The text before the step's object, the object, and the text after it.
    pub(crate) fn parts(&self) -> Option<[&str; 3]> {
        let (_, Range { start, end }) = find_object(self.text.as_bytes())?;
        Some([self.text.get(..start)?, self.text.get(start..end)?, self.text.get(end..)?])
    }
}

/// The first message in `bytes` and its position, if it is a JSON object. It may span lines, and may follow a byte
/// order mark, NULs or its length.
fn find_object(bytes: &[u8]) -> Option<(Value, Range<usize>)> {
    let message = first_message_in(bytes)?;
    let message = message.trim_ascii();
    let object = serde_json::from_str(&String::from_utf8_lossy(message)).ok().filter(Value::is_object)?;
    let start = memchr::memmem::find(bytes, message)?;
    Some((object, start..start + message.len()))
}

fn object_in(bytes: &[u8]) -> Option<Value> {
    find_object(bytes).map(|(object, _)| object)
}

/// Where the first line of the unread bytes ends.
enum LineEnd {
    /// After this many bytes.
    At(usize),
    /// With the last byte, unless more arrive within this time.
    AfterPause(Duration),
    /// Not before more bytes arrive.
    Open,
}

fn line_end(unread: &[u8]) -> LineEnd {
    if let Some((_, object)) = find_object(unread) {
        let padding = unread[object.end..].iter().take_while(|byte| b" \t\r\0".contains(byte)).count();
        let end = object.end + padding;
        return match unread.get(end) {
            Some(b'\n') => LineEnd::At(end + 1),
            // If the peer omits newlines, several objects may arrive in one read. A NUL may begin the next length.
            Some(_) => LineEnd::At(object.end),
            None => LineEnd::AfterPause(MISSING_NEWLINE_DELAY),
        };
    }
    let message = first_message_in(unread);
    let is_unfinished = message.as_ref().is_none_or(|message| {
        serde_json::from_str::<Value>(&String::from_utf8_lossy(message)).is_err_and(|error| error.is_eof())
    });
    match memchr::memchr(b'\n', unread) {
        _ if unread.len() > MAX_LINE && !unread[..MAX_LINE].contains(&b'\n') => LineEnd::At(MAX_LINE + 1),
        Some(_) if is_unfinished && unread.len() <= MAX_LINE => LineEnd::AfterPause(OBJECT_PAUSE),
        Some(newline) => LineEnd::At(newline + 1),
        None if is_unfinished => LineEnd::Open,
        None => LineEnd::AfterPause(MISSING_NEWLINE_DELAY),
    }
}

/// A bounded log of the traffic on several connections, which keeps the oldest and the newest entries. Clones share the
/// log.
#[derive(Clone, Default)]
pub(crate) struct TrafficLog(Arc<Mutex<Vec<TranscriptStep>>>);

impl TrafficLog {
    pub(crate) fn add(&self, channel: LoggedChannel, event: TranscriptEvent, text: &str) {
        let mut steps = lock(&self.0);
        if steps.len() == MAX_STEPS {
            steps.remove(MAX_STEPS / 2);
        }
        steps.push(TranscriptStep { at: Instant::now(), channel, event, text: text.to_owned() });
    }

    /// Puts back entries that were removed with [`TrafficLog::take`], replacing the current ones.
    pub(crate) fn restore(&self, steps: Vec<TranscriptStep>) {
        *lock(&self.0) = steps;
    }

    /// Removes and returns the entries.
    pub(crate) fn take(&self) -> Vec<TranscriptStep> {
        std::mem::take(&mut lock(&self.0))
    }
}

/// The result of a read.
#[derive(Debug, PartialEq)]
pub(crate) enum ReceivedLine {
    Object(Value),
    /// A line that is not a JSON object.
    Garbage(String),
    Silence,
    Closed,
}

/// A TCP connection. Clones share it, and it closes with the last one.
#[derive(Clone)]
pub(crate) struct JsonLink {
    stream: Arc<TcpStream>,
    unread: Arc<Mutex<Vec<u8>>>,
    /// When the next write may be made.
    next_write: Arc<Mutex<Instant>>,
    log: TrafficLog,
    pub(crate) channel: LoggedChannel,
}

impl JsonLink {
    pub(crate) fn connect(address: SocketAddr, limit: Duration, log: &TrafficLog) -> io::Result<JsonLink> {
        JsonLink::new(
            TcpStream::connect_timeout(&address, limit)?,
            LoggedChannel::new(ChannelKind::Outgoing, address),
            log,
        )
    }

    fn new(stream: TcpStream, channel: LoggedChannel, log: &TrafficLog) -> io::Result<JsonLink> {
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(Duration::from_secs(5)))?;
        let next_write = Arc::new(Mutex::new(Instant::now()));
        Ok(JsonLink { stream: Arc::new(stream), unread: Arc::default(), next_write, log: log.clone(), channel })
    }

    /// The local address of the connection.
    pub(crate) fn local(&self) -> SocketAddr {
        self.stream.local_addr().unwrap_or(self.channel.address)
    }

    pub(crate) fn remote(&self) -> SocketAddr {
        self.stream.peer_addr().unwrap_or(self.channel.address)
    }

    pub(crate) fn send(&self, message: &Value) {
        self.send_raw(&format!("{message}\n"));
    }

    /// Sends `text` verbatim in a single write. A NUL splits it into separate writes with a delay, during which no
    /// clone can write.
    pub(crate) fn send_raw(&self, text: &str) {
        let mut next_write = lock(&self.next_write);
        for (at, piece) in text.split('\0').enumerate() {
            thread::sleep(if at > 0 {
                MISSING_NEWLINE_DELAY
            } else {
                next_write.saturating_duration_since(Instant::now())
            });
            self.log.add(self.channel, TranscriptEvent::Sent, piece);
            let _ = (&*self.stream).write_all(piece.as_bytes());
        }
        *next_write =
            Instant::now() + if self.channel.way == ChannelKind::Accepted { MIN_WRITE_GAP } else { Duration::ZERO };
    }

    /// Closes the connection for all clones.
    pub(crate) fn close(&self) {
        self.log.add(self.channel, TranscriptEvent::ClosedLocally, "");
        let _ = self.stream.shutdown(Shutdown::Both);
    }

    /// Shuts down the sending side. The peer can still answer.
    pub(crate) fn stop_sending(&self) {
        let _ = self.stream.shutdown(Shutdown::Write);
    }

    /// Waits for the next non-blank line. An object may span several lines. An object or invalid JSON without a
    /// trailing newline is returned at EOF, or after a short delay.
    pub(crate) fn receive(&self, limit: Duration) -> ReceivedLine {
        let end = Instant::now() + limit;
        let mut unread = lock(&self.unread);
        let mut chunk = [0; 8192];
        let mut is_late = false;
        loop {
            let blank = unread.len() - unread.trim_ascii_start().len();
            unread.drain(..blank);
            let pause = match line_end(&unread) {
                LineEnd::At(end) => return self.parse_line(unread.drain(..end).as_slice()),
                LineEnd::AfterPause(pause) => Some(pause),
                LineEnd::Open => None,
            };
            if is_late {
                return ReceivedLine::Silence;
            }
            let left = end.saturating_duration_since(Instant::now());
            let _ = self.stream.set_read_timeout(Some(pause.unwrap_or(left.max(POLL_INTERVAL / 20))));
            match (&*self.stream).read(&mut chunk).map_err(|error| error.kind()) {
                Ok(count @ 1..) => unread.extend(&chunk[..count]),
                Err(ErrorKind::Interrupted) => continue,
                Err(ErrorKind::WouldBlock | ErrorKind::TimedOut) if pause.is_none() => return ReceivedLine::Silence,
                _ if first_message_in(&unread).is_some() => return self.parse_line(&std::mem::take(&mut *unread)),
                // Only what a master skips between messages is left.
                Err(ErrorKind::WouldBlock | ErrorKind::TimedOut) => unread.clear(),
                _ => {
                    self.log.add(self.channel, TranscriptEvent::Closed, "");
                    return ReceivedLine::Closed;
                }
            }
            is_late = left.is_zero();
        }
    }

    fn parse_line(&self, line: &[u8]) -> ReceivedLine {
        let text = String::from_utf8_lossy(line);
        self.log.add(self.channel, TranscriptEvent::Received, &text);
        object_in(line).map_or_else(|| ReceivedLine::Garbage(text.trim_end().to_owned()), ReceivedLine::Object)
    }
}

/// Listens on a port and reads all its connections in the background. Dropping it closes them and the port.
pub(crate) struct JsonListener {
    pub(crate) address: SocketAddr,
    incoming: Receiver<(JsonLink, ReceivedLine)>,
    running: Option<(crossbeam_channel::Sender<()>, JoinHandle<()>)>,
}

impl JsonListener {
    /// Starts listening. `auto_reply` sees each object first, and may answer it immediately. If it returns true,
    /// [`JsonListener::next`] skips the object.
    pub(crate) fn bind(
        address: SocketAddr,
        log: &TrafficLog,
        auto_reply: impl Fn(&JsonLink, &Value) -> bool + Send + Sync + 'static,
    ) -> io::Result<JsonListener> {
        let listener = TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let log = log.clone();
        let (sender, received) = bounded(MAX_STEPS);
        let (stop, stopped) = bounded(0);
        let read = Arc::new(move |link: JsonLink| {
            loop {
                match link.receive(Duration::from_secs(60)) {
                    ReceivedLine::Silence => {}
                    ReceivedLine::Object(object) if auto_reply(&link, &object) => {}
                    ReceivedLine::Closed => return drop(sender.try_send((link, ReceivedLine::Closed))),
                    received => drop(sender.try_send((link.clone(), received))),
                }
            }
        });
        let thread = thread::spawn(move || {
            let mut readers: Vec<(JsonLink, JoinHandle<()>)> = Vec::new();
            while stopped.recv_timeout(POLL_INTERVAL).is_err_and(|error| error.is_timeout()) {
                readers.retain(|(_, reader)| !reader.is_finished());
                for stream in listener.incoming().map_while(Result::ok).take(MAX_CONNECTIONS - readers.len()) {
                    let Ok(link) = JsonLink::new(stream, LoggedChannel::new(ChannelKind::Accepted, address), &log)
                    else {
                        continue;
                    };
                    let read = read.clone();
                    readers.push((link.clone(), thread::spawn(move || read(link))));
                }
            }
            drop(listener);
            for (link, reader) in readers {
                link.close();
                let _ = reader.join();
            }
        });
        Ok(JsonListener { address, incoming: received, running: Some((stop, thread)) })
    }

    /// Waits for the next message, invalid line or close on any connection. The caller may write to the returned link,
    /// but must not read from it.
    pub(crate) fn next(&self, limit: Duration) -> Option<(JsonLink, ReceivedLine)> {
        self.incoming.recv_timeout(limit).ok()
    }
}

impl Drop for JsonListener {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

/// A UDP socket. It acts as a client if it is bound to port 0, and as a server otherwise.
pub(crate) struct JsonUdpSocket(UdpSocket, LoggedChannel, TrafficLog);

impl JsonUdpSocket {
    pub(crate) fn bind(address: SocketAddr, log: &TrafficLog) -> io::Result<JsonUdpSocket> {
        let way = if address.port() == 0 { ChannelKind::UdpAsked } else { ChannelKind::UdpAnswered };
        Ok(JsonUdpSocket(UdpSocket::bind(address)?, LoggedChannel::new(way, address), log.clone()))
    }

    fn record(&self, other: SocketAddr, event: TranscriptEvent, text: &str) {
        self.2.add(
            if self.1.way == ChannelKind::UdpAsked { LoggedChannel { address: other, ..self.1 } } else { self.1 },
            event,
            text,
        );
    }

    pub(crate) fn send(&self, message: &Value, to: SocketAddr) {
        let line = format!("{message}\n");
        self.record(to, TranscriptEvent::Sent, &line);
        let _ = self.0.send_to(line.as_bytes(), to);
    }

    /// Receives a datagram, and returns it with its sender. Invalid JSON yields null.
    pub(crate) fn receive(&self, limit: Duration) -> Option<(Value, SocketAddr)> {
        let mut bytes = [0; 8192];
        let (count, from) = self.0.set_read_timeout(Some(limit)).and_then(|()| self.0.recv_from(&mut bytes)).ok()?;
        self.record(from, TranscriptEvent::Received, &String::from_utf8_lossy(&bytes[..count]));
        Some((object_in(&bytes[..count]).unwrap_or_default(), from))
    }

    /// The local IP address at which `other` can reach this socket. No packet is sent.
    pub(crate) fn ip_towards(&self, other: SocketAddr) -> Option<IpAddr> {
        let route = UdpSocket::bind((self.1.address.ip(), 0)).ok()?;
        Some(route.connect(other).and_then(|()| route.local_addr()).ok()?.ip())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A link, and the other end of its connection.
    fn pair() -> (JsonLink, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let link = JsonLink::connect(listener.local_addr().unwrap(), Duration::from_secs(20), &TrafficLog::default());
        (link.unwrap(), listener.accept().unwrap().0)
    }

    #[test]
    fn objects_are_found_where_a_master_finds_them() {
        for form in [
            &b"{\"a\":1}\r\n"[..],
            b"{\"a\":1}",
            b"\xef\xbb\xbf{\"a\":1}\n",
            b"{\"a\":1}\0",
            b"{\"a\":1}\n\0",
            b"\0\x07{\"a\":1}",
            b"\0\x20{\"a\":                          1}",
            b"\0\x21{\"a\":                           1}",
            b"{\r\n  \"a\": 1\r\n}\r\n",
        ] {
            let (link, mut other) = pair();
            other.write_all(&form.repeat(2)).unwrap();
            drop(other);
            let received = [(); 3].map(|()| link.receive(Duration::from_secs(20)));
            let object = || ReceivedLine::Object(json!({"a": 1}));
            assert_eq!(received, [object(), object(), ReceivedLine::Closed], "{form:?}");
        }
    }

    #[test]
    fn only_a_line_that_can_still_become_json_is_waited_for() {
        for start in [&b"{\"a\":"[..], b"{\"a\":\"\xc3", b"{\"a\":tr", b"{\"a\":1.", b"\xef\xbb\xbf"] {
            assert!(matches!(line_end(start), LineEnd::Open), "{start:?}");
        }
        for (sent, garbage) in [(r#"{"a":1}\n"#, r#"{"a":1}\n"#), ("{\"a\":\n", "{\"a\":"), ("hello\n{}\n", "hello")] {
            let (link, mut other) = pair();
            other.write_all(sent.as_bytes()).unwrap();
            assert_eq!(link.receive(Duration::from_secs(20)), ReceivedLine::Garbage(garbage.to_owned()));
        }
    }
}
