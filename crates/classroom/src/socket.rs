//! Blocking connections and listeners for lines of JSON, which record all that they send and receive.
//!
//! Every wait has a time limit, and every buffer a size limit. A failed write is not reported: the next read shows it.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, bounded};
use serde::Serialize;
use serde_json::Value;

/// How often a thread looks for something that it cannot wait for.
pub(crate) const TICK: Duration = Duration::from_millis(20);
/// After this much silence, a whole object counts as a message although its newline is missing.
const UNENDED: Duration = Duration::from_millis(250);
/// The least time between two writes to a program that has called. Many lose a line that comes in one read with
/// another.
const GAP: Duration = Duration::from_millis(100);
const MAX_LINE: usize = 1 << 17;
const MAX_STEPS: usize = 2000;
const MAX_CONNECTIONS: usize = 128;

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Who began a conversation, and over which transport.
#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Way {
    Dialled,
    Accepted,
    UdpAsked,
    UdpAnswered,
}

/// What happened on a connection.
#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Event {
    Sent,
    Received,
    /// The other side closed.
    Closed,
    /// This side closed.
    HungUp,
}

/// Identifies a conversation. `address` is that of the listening side.
#[derive(Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Channel {
    pub(crate) connection: usize,
    pub(crate) way: Way,
    pub(crate) address: SocketAddr,
}

impl Channel {
    pub(crate) fn new(way: Way, address: SocketAddr) -> Channel {
        static COUNT: AtomicUsize = AtomicUsize::new(1);
        Channel { connection: COUNT.fetch_add(1, Ordering::Relaxed), way, address }
    }
}

/// One entry of a [`Log`]. `text` is exact, with its newline.
#[derive(Clone, Serialize)]
pub(crate) struct Step {
    #[serde(skip)]
    pub(crate) at: Instant,
    #[serde(flatten)]
    pub(crate) channel: Channel,
    pub(crate) event: Event,
    pub(crate) text: String,
}

/// The first and the latest steps of several connections. Clones share the entries.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<Step>>>);

impl Log {
    pub(crate) fn add(&self, channel: Channel, event: Event, text: &str) {
        let mut steps = lock(&self.0);
        if steps.len() == MAX_STEPS {
            steps.remove(MAX_STEPS / 2);
        }
        steps.push(Step { at: Instant::now(), channel, event, text: text.to_owned() });
    }

    /// Replaces the entries with those that [`Log::take`] has returned.
    pub(crate) fn restore(&self, steps: Vec<Step>) {
        *lock(&self.0) = steps;
    }

    /// Removes and returns the entries.
    pub(crate) fn take(&self) -> Vec<Step> {
        std::mem::take(&mut lock(&self.0))
    }
}

/// The result of a read.
#[derive(Debug, PartialEq)]
pub(crate) enum Heard {
    Object(Value),
    /// A line that is no JSON object.
    Garbage(String),
    Silence,
    Closed,
}

/// A TCP connection. Clones share it, and it closes with the last one.
#[derive(Clone)]
pub(crate) struct Link {
    stream: Arc<TcpStream>,
    unread: Arc<Mutex<Vec<u8>>>,
    /// When the next write may be made.
    next_write: Arc<Mutex<Instant>>,
    log: Log,
    pub(crate) channel: Channel,
}

impl Link {
    pub(crate) fn connect(address: SocketAddr, limit: Duration, log: &Log) -> io::Result<Link> {
        Link::new(TcpStream::connect_timeout(&address, limit)?, Channel::new(Way::Dialled, address), log)
    }

    fn new(stream: TcpStream, channel: Channel, log: &Log) -> io::Result<Link> {
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(Duration::from_secs(5)))?;
        let next_write = Arc::new(Mutex::new(Instant::now()));
        Ok(Link { stream: Arc::new(stream), unread: Arc::default(), next_write, log: log.clone(), channel })
    }

    /// This side's address, as the other side reaches it.
    pub(crate) fn local(&self) -> SocketAddr {
        self.stream.local_addr().unwrap_or(self.channel.address)
    }

    /// The other side's address.
    pub(crate) fn remote(&self) -> SocketAddr {
        self.stream.peer_addr().unwrap_or(self.channel.address)
    }

    /// Sends one line.
    pub(crate) fn send(&self, message: &Value) {
        self.send_raw(&format!("{message}\n"));
    }

    /// Sends exactly `text`, in one write. A NUL in it stands for a pause, during which no clone can write.
    pub(crate) fn send_raw(&self, text: &str) {
        let mut next_write = lock(&self.next_write);
        for (at, piece) in text.split('\0').enumerate() {
            thread::sleep(if at > 0 { UNENDED } else { next_write.saturating_duration_since(Instant::now()) });
            self.log.add(self.channel, Event::Sent, piece);
            let _ = (&*self.stream).write_all(piece.as_bytes());
        }
        *next_write = Instant::now() + if self.channel.way == Way::Accepted { GAP } else { Duration::ZERO };
    }

    /// Closes the connection for all clones.
    pub(crate) fn close(&self) {
        self.log.add(self.channel, Event::HungUp, "");
        let _ = self.stream.shutdown(Shutdown::Both);
    }

    /// Shows the other side the end of the stream. It can still answer.
    pub(crate) fn stop_sending(&self) {
        let _ = self.stream.shutdown(Shutdown::Write);
    }

    /// Waits for the next line that is not blank. An object without a newline counts at the end of the stream, or after
    /// a pause.
    pub(crate) fn receive(&self, limit: Duration) -> Heard {
        let end = Instant::now() + limit;
        let mut unread = lock(&self.unread);
        let mut chunk = [0; 8192];
        loop {
            let blank = unread.len() - unread.trim_ascii_start().len();
            unread.drain(..blank);
            // Objects without a newline may arrive together.
            let is_object = |last: &usize| serde_json::from_slice::<Value>(&unread[..=*last]).is_ok();
            let glued = memchr::memmem::find(&unread, b"}{").filter(is_object);
            if let Some(last) =
                glued.or(memchr::memchr(b'\n', &unread)).or((unread.len() > MAX_LINE).then_some(MAX_LINE))
            {
                return self.heard(unread.drain(..=last).as_slice());
            }
            let left = end.saturating_duration_since(Instant::now());
            let whole = serde_json::from_slice::<Value>(&unread).is_ok();
            let _ = self.stream.set_read_timeout(Some(if whole { UNENDED } else { left.max(TICK / 20) }));
            match (&*self.stream).read(&mut chunk).map_err(|error| error.kind()) {
                Ok(count @ 1..) => unread.extend(&chunk[..count]),
                Err(ErrorKind::Interrupted) => continue,
                Err(ErrorKind::WouldBlock | ErrorKind::TimedOut) if !whole => return Heard::Silence,
                _ if !unread.is_empty() => return self.heard(&std::mem::take(&mut *unread)),
                _ => {
                    self.log.add(self.channel, Event::Closed, "");
                    return Heard::Closed;
                }
            }
            if left.is_zero() && !unread.trim_ascii_start().contains(&b'\n') {
                return Heard::Silence;
            }
        }
    }

    fn heard(&self, line: &[u8]) -> Heard {
        let text = String::from_utf8_lossy(line);
        self.log.add(self.channel, Event::Received, &text);
        match serde_json::from_str(&text) {
            Ok(object @ Value::Object(_)) => Heard::Object(object),
            _ => Heard::Garbage(text.trim_end().to_owned()),
        }
    }
}

/// Listens on a port and reads all its connections in the background. Dropping it closes them and the port.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    heard: Receiver<(Link, Heard)>,
    running: Option<(crossbeam_channel::Sender<()>, JoinHandle<()>)>,
}

impl Server {
    /// `reflex` sees each object first, and may answer it at once. If it returns true, [`Server::next`] skips the
    /// object.
    pub(crate) fn bind(
        address: SocketAddr,
        log: &Log,
        reflex: impl Fn(&Link, &Value) -> bool + Send + Sync + 'static,
    ) -> io::Result<Server> {
        let listener = TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let log = log.clone();
        let (tell, heard) = bounded(MAX_STEPS);
        let (stop, stopped) = bounded(0);
        let read = Arc::new(move |link: Link| {
            loop {
                match link.receive(Duration::from_secs(60)) {
                    Heard::Silence => {}
                    Heard::Object(object) if reflex(&link, &object) => {}
                    Heard::Closed => return drop(tell.try_send((link, Heard::Closed))),
                    heard => drop(tell.try_send((link.clone(), heard))),
                }
            }
        });
        let thread = thread::spawn(move || {
            let mut readers: Vec<(Link, JoinHandle<()>)> = Vec::new();
            while stopped.recv_timeout(TICK).is_err_and(|error| error.is_timeout()) {
                readers.retain(|(_, reader)| !reader.is_finished());
                for stream in listener.incoming().map_while(Result::ok).take(MAX_CONNECTIONS - readers.len()) {
                    let Ok(link) = Link::new(stream, Channel::new(Way::Accepted, address), &log) else { continue };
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
        Ok(Server { address, heard, running: Some((stop, thread)) })
    }

    /// The next object, garbage or close on any connection. Answer on the link, but do not read from it.
    pub(crate) fn next(&self, limit: Duration) -> Option<(Link, Heard)> {
        self.heard.recv_timeout(limit).ok()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

/// A UDP socket. It asks if it is bound to port 0, and answers otherwise.
pub(crate) struct Udp(UdpSocket, Channel, Log);

impl Udp {
    pub(crate) fn bind(address: SocketAddr, log: &Log) -> io::Result<Udp> {
        let way = if address.port() == 0 { Way::UdpAsked } else { Way::UdpAnswered };
        Ok(Udp(UdpSocket::bind(address)?, Channel::new(way, address), log.clone()))
    }

    fn record(&self, other: SocketAddr, event: Event, text: &str) {
        self.2.add(
            if self.1.way == Way::UdpAsked { Channel { address: other, ..self.1 } } else { self.1 },
            event,
            text,
        );
    }

    pub(crate) fn send(&self, message: &Value, to: SocketAddr) {
        let line = format!("{message}\n");
        self.record(to, Event::Sent, &line);
        let _ = self.0.send_to(line.as_bytes(), to);
    }

    /// The next datagram, or null for one that is no JSON, and its sender.
    pub(crate) fn receive(&self, limit: Duration) -> Option<(Value, SocketAddr)> {
        let mut bytes = [0; 8192];
        let (count, from) = self.0.set_read_timeout(Some(limit)).and_then(|()| self.0.recv_from(&mut bytes)).ok()?;
        self.record(from, Event::Received, &String::from_utf8_lossy(&bytes[..count]));
        Some((serde_json::from_slice(&bytes[..count]).unwrap_or_default(), from))
    }

    /// The address at which `other` reaches this socket. Sends nothing.
    pub(crate) fn ip_towards(&self, other: SocketAddr) -> Option<IpAddr> {
        let route = UdpSocket::bind((self.1.address.ip(), 0)).ok()?;
        Some(route.connect(other).and_then(|()| route.local_addr()).ok()?.ip())
    }
}
