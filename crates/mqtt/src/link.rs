//! The connection to the broker, on a thread of its own. It is opened again after every failure, with MQTT 5 if the
//! broker speaks it and otherwise with 3.1.1. It repeats no publication; the outbox does.

use std::io::{self, ErrorKind};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use mio::{Events, Interest, Poll, Token, Waker};
use mutirao_transport::stream::Stream;
use mutirao_wire::time::Backoff;

use crate::options::Broker;
use crate::packet::{self, Delivery, Packet, Terms, reason};

/// The first and the longest pause between two attempts to connect.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
const PING_EVERY: Duration = Duration::from_secs(5);
const PONG_WITHIN: Duration = Duration::from_secs(20);

/// What happens on the connection.
pub(super) enum News {
    /// `resumed`: the broker still has the session.
    Up {
        client: Client,
        resumed: bool,
    },
    /// From now on, no job is missed.
    Subscribed,
    Message(Delivery),
    /// The broker's answer to the publication with this number. From 0x80 on, `code` is a refusal.
    Confirmed {
        packet: u16,
        code: u8,
    },
    /// The broker has read everything that was sent before this time.
    HasRead(Instant),
    /// With the broker's reason code, if it gave one.
    Down(Option<u8>),
}

pub(super) enum Order {
    Send(Vec<u8>),
    /// Ends the connection without the last will, and opens the next one at once.
    Reconnect,
    /// Ends the connection without the last will, and the thread.
    Leave,
}

/// The sending end of one connection. Its holder limits what waits in it.
pub(super) struct Client {
    pub(super) orders: Sender<Order>,
    pub(super) waker: Arc<Waker>,
    pub(super) terms: Terms,
}

impl Client {
    pub(super) fn order(&self, order: Order) {
        // This fails only if the connection is gone, which is reported anyway.
        let _ = self.orders.send(order).map(|()| self.waker.wake());
    }
}

/// Who this client is at the broker.
pub(super) struct Session {
    pub(super) id: String,
    /// Whether the broker keeps messages while this client is away.
    pub(super) persistent: bool,
    /// The beginning of its topics.
    pub(super) base: String,
    /// The subscriptions, each with its QoS.
    pub(super) filters: Vec<(String, u8)>,
}

/// Starts the thread. It stops reading from the broker while the receiver is behind.
pub(super) fn start(broker: Broker, session: Session) -> io::Result<Receiver<News>> {
    let (sender, news) = bounded(64);
    let mut link = Link { broker, session, news: sender, told: String::new(), now: Attempt::default() };
    thread::Builder::new().name("mqtt-link".into()).spawn(move || link.run())?;
    Ok(news)
}

struct Link {
    broker: Broker,
    session: Session,
    news: Sender<News>,
    /// The last line about the connection in the log.
    told: String,
    now: Attempt,
}

/// How far one connection has come.
#[derive(Default)]
struct Attempt {
    is_v5: bool,
    has_will: bool,
    is_open: bool,
    is_up: bool,
    is_subscribed: bool,
    has_messages: bool,
    /// The code with which the broker has refused or ended it.
    code: Option<u8>,
    /// The order that ends it.
    end: Option<Order>,
    output: Vec<u8>,
    /// When the ping was sent that is not answered yet.
    ping: Option<Instant>,
}

impl Link {
    fn run(&mut self) {
        let mut failures = 0_u32;
        loop {
            let began = Instant::now();
            let mut error = self.attempt(true, true);
            let is_closed = self.now.is_open && self.now.code.is_none() && error.kind() != ErrorKind::InvalidData;
            if !self.now.is_up && (is_closed || matches!(self.now.code, Some(1 | 2 | 0x81..=0x84))) {
                error = self.attempt(false, true);
            }
            // Some brokers refuse a client whose last will they would refuse.
            if !self.now.is_up && matches!(self.now.code, Some(5 | 0x87 | 0x90 | 0x9a | 0x9b)) {
                error = self.attempt(self.now.is_v5, false);
            }
            if matches!(self.now.end, Some(Order::Leave)) || self.news.send(News::Down(self.now.code)).is_err() {
                return;
            }
            if self.now.end.is_none() {
                self.tell(log::Level::Warn, format!("{}: {}; trying again", self.broker.address, self.why(&error)));
                failures = if began.elapsed() > 2 * PAUSE.longest { 0 } else { failures.saturating_add(1) };
                // It takes the outbox several connections to find the messages at which a broker closes.
                thread::sleep(PAUSE.pause(if self.now.is_up { failures / 8 } else { failures }));
            }
        }
    }

    fn tell(&mut self, level: log::Level, line: String) {
        if line != self.told {
            log::log!(level, "mqtt: {line}");
            self.told = line;
        }
    }

    /// Serves one connection, and returns why it has ended.
    fn attempt(&mut self, is_v5: bool, has_will: bool) -> io::Error {
        let output = packet::connect(&self.broker, &self.session, is_v5, has_will);
        self.now = Attempt { is_v5, has_will, output, ..Attempt::default() };
        let Err(error) = self.open().and_then(|stream| self.serve(stream));
        error
    }

    fn open(&mut self) -> io::Result<Stream> {
        let mut socket = Err(ErrorKind::NotFound.into());
        for address in self.broker.address.to_string().to_socket_addrs()? {
            socket = socket.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_WITHIN));
        }
        let socket = socket?;
        self.now.is_open = true;
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
        let socket = mio::net::TcpStream::from_std(socket);
        let Some(tls) = &self.broker.tls else { return Ok(Stream::Plain(socket)) };
        tls.connect(socket, &self.broker.address.host).map(Stream::Layered)
    }

    fn serve(&mut self, mut stream: Stream) -> io::Result<std::convert::Infallible> {
        let mut poll = Poll::new()?;
        poll.registry().register(stream.socket(), Token(0), Interest::READABLE | Interest::WRITABLE)?;
        let waker = Arc::new(Waker::new(poll.registry(), Token(1))?);
        let (sender, orders) = unbounded();
        let client = |terms| Client { orders: sender.clone(), waker: waker.clone(), terms };
        let mut events = Events::with_capacity(2);
        let mut buffer = vec![0; 1 << 16];
        let mut input = Vec::new();
        // Where the next packet begins. That is beyond the input while a huge one is skipped.
        let mut next = 0;
        let mut pinged = Instant::now();
        loop {
            self.take_orders(&orders, &mut pinged)?;
            // If the broker has closed the connection, its last packets are still to be read, and may say why.
            let written = stream.write(&self.now.output).unwrap_or(0);
            self.now.output.drain(..written);
            let _ = stream.flush();
            match stream.read(&mut buffer) {
                Ok(0) => return Err(io::Error::new(ErrorKind::UnexpectedEof, "it closed the connection")),
                Ok(count) => input.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let _ = poll.poll(&mut events, Some(Duration::from_secs(if written > 0 { 0 } else { 1 })));
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
            while let Some((packet, length)) = input.get(next..).and_then(|rest| packet::read(rest, self.now.is_v5)) {
                next += length;
                self.receive(packet.ok_or_else(|| io::Error::other("it sent something else"))?, &client)?;
            }
            next -= input.drain(..next.min(input.len())).len();
        }
    }

    /// Adds what is to be sent to the output. `pinged`: when the last ping or DISCONNECT was sent, or else the
    /// connection opened.
    fn take_orders(&mut self, orders: &Receiver<Order>, pinged: &mut Instant) -> io::Result<()> {
        let now = &mut self.now;
        while now.end.is_none()
            && let Ok(order) = orders.try_recv()
        {
            match order {
                Order::Send(bytes) => now.output.extend(bytes),
                // The broker closes the connection then. Closing it here could discard what the broker has not read.
                end => {
                    now.output.extend(packet::DISCONNECT);
                    now.end = Some(end);
                    *pinged = Instant::now();
                }
            }
        }
        let is_awaited = now.ping.is_some() || now.end.is_some();
        if pinged.elapsed() < if is_awaited { PONG_WITHIN } else { PING_EVERY } {
            return Ok(());
        }
        if is_awaited || !now.is_up {
            return Err(ErrorKind::TimedOut.into());
        }
        *pinged = Instant::now();
        now.ping = Some(*pinged);
        now.output.extend(packet::PING);
        Ok(())
    }

    fn receive(&mut self, packet: Packet, client: &dyn Fn(Terms) -> Client) -> io::Result<()> {
        let news = match (packet, self.now.is_up) {
            (Packet::Connected { code: 0, resumed, terms }, false) => {
                self.now.is_up = true;
                self.now.is_v5 = terms.is_v5;
                self.now.output.extend(packet::subscribe(&self.session.filters, terms.is_v5));
                let base = &self.session.base;
                let version = if terms.is_v5 { "5" } else { "3.1.1" };
                let line =
                    format!("connected to {} with MQTT {version}; the topics begin with {base}/", self.broker.address);
                if !self.now.has_will {
                    log::warn!("mqtt: the broker refuses a last will on {base}/status; check its access list");
                }
                self.tell(log::Level::Info, line);
                News::Up { client: client(terms), resumed }
            }
            (Packet::Connected { code, .. } | Packet::Disconnected { code }, _) => {
                self.now.code = Some(code);
                return Err(ErrorKind::ConnectionAborted.into());
            }
            (_, false) => return Err(io::Error::other("it sent something else")),
            (Packet::Subscribed { codes }, _) => {
                for ((topic, qos), code) in self.session.filters.iter().zip(codes) {
                    if code >= 0x80 {
                        log::warn!("mqtt: the broker refuses a subscription to {topic}; check its access list");
                    } else if code < *qos {
                        log::warn!("mqtt: the broker grants only QoS 0 for {topic}, so jobs can be lost");
                    }
                }
                self.now.is_subscribed = true;
                News::Subscribed
            }
            (Packet::Message(message), _) => {
                self.now.has_messages = true;
                News::Message(message)
            }
            (Packet::Confirmed { packet, code }, _) => News::Confirmed { packet, code },
            (Packet::Pong, _) => {
                let Some(sent) = self.now.ping.take() else { return Ok(()) };
                if std::mem::replace(&mut self.now.is_subscribed, true) {
                    News::HasRead(sent)
                } else {
                    // Mosquitto may drop the answer while it repeats a burst of jobs.
                    if !self.now.has_messages {
                        log::warn!("mqtt: the broker does not answer {}", self.subscription());
                    }
                    News::Subscribed
                }
            }
        };
        self.news.send(news).map_err(|_| ErrorKind::BrokenPipe.into())
    }

    fn subscription(&self) -> String {
        let topics: Vec<&str> = self.session.filters.iter().map(|(topic, _)| topic.as_str()).collect();
        format!("the subscription to {}; check its access list", topics.join(", "))
    }

    /// Says what has gone wrong, and what helps.
    fn why(&self, error: &io::Error) -> String {
        let Attempt { is_open, is_up, is_subscribed, code, .. } = self.now;
        match (code, error.kind()) {
            (Some(4 | 5 | 0x86 | 0x87), _) if !is_up => match &self.broker.user {
                Some(user) => format!("the broker refuses the user `{user}` or its password (--mqtt-password-file)"),
                None => "the broker demands a user; give it as mqtt://USER@HOST, with --mqtt-password-file".to_owned(),
            },
            (Some(code), _) if !is_up => format!("the broker refuses the connection: {}", reason(code)),
            _ if !is_open => format!("cannot connect: {error}"),
            // TLS has explained itself.
            (_, ErrorKind::InvalidData) => error.to_string(),
            (_, ErrorKind::TimedOut) => "the broker does not answer".to_owned(),
            _ if !is_up && self.broker.tls.is_some() => {
                "no MQTT over TLS; check the port, and whether the broker demands or rejects --mqtt-cert".to_owned()
            }
            _ if !is_up => format!("no answer in MQTT ({error}); if this port needs TLS, use mqtts://"),
            _ if !is_subscribed => format!("the connection is lost at {}", self.subscription()),
            // With 0x8e, another client has taken over the session.
            (Some(code), _) if code != 0x8e => format!("the connection is lost: {}", reason(code)),
            _ => format!(
                "the connection is lost: the broker is gone or refuses a message, or another master uses the topic {}",
                self.session.base
            ),
        }
    }
}
