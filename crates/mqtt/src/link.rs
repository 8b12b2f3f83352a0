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
use crate::packet::{self, Delivery, Packet, reason};
use crate::pings::Pings;
use crate::subscriptions::{Filter, Subscriptions};
use crate::terms::{Terms, Will};

/// The first and the longest pause between two attempts to connect.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
const PONG_WITHIN: Duration = Duration::from_secs(20);

/// How often the time limits are checked at least.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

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
    /// Sends a publication with QoS 0, and reports it as confirmed under this number when the broker has read it.
    SendUnconfirmed(u16, Vec<u8>),
    /// Subscribes to one more topic, with QoS 0.
    Subscribe(String),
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
    /// The subscriptions. Those with wildcards are left out if the broker has none.
    pub(super) filters: Vec<Filter>,
}

impl Session {
    /// How long it should outlive a connection. Even that of a master without a lasting name must survive an outage.
    pub(super) fn expiry_seconds(&self) -> u32 {
        if self.persistent { u32::MAX } else { 600 }
    }
}

/// Starts the thread. It stops reading from the broker while the receiver is behind.
pub(super) fn start(broker: Broker, session: Session) -> io::Result<Receiver<News>> {
    let (sender, news) = bounded(64);
    let mut link = Link {
        broker,
        session,
        news: sender,
        told: String::new(),
        terms: Terms::UNLIMITED,
        is_changing_will: false,
        now: Attempt::default(),
    };
    thread::Builder::new().name("mqtt-link".into()).spawn(move || link.run())?;
    Ok(news)
}

struct Link {
    broker: Broker,
    session: Session,
    news: Sender<News>,
    /// The last line about the connection in the log.
    told: String,
    /// Those of the latest connection that the broker has accepted.
    terms: Terms,
    /// Whether that connection was ended at once, because its last will did not fit its terms.
    is_changing_will: bool,
    now: Attempt,
}

/// How far one connection has come.
#[derive(Default)]
struct Attempt {
    is_v5: bool,
    will: Option<Will>,
    is_open: bool,
    is_up: bool,
    is_subscribed: bool,
    has_messages: bool,
    /// The code with which the broker has refused or ended it.
    code: Option<u8>,
    /// The order that ends it.
    end: Option<Order>,
    output: Vec<u8>,
    /// Until when the broker must answer CONNECT, or close the connection after DISCONNECT.
    deadline: Option<Instant>,
    pings: Pings,
    subscriptions: Subscriptions,
}

impl Attempt {
    /// Asks the broker to close the connection. Closing it here could discard what the broker has not read.
    fn disconnect(&mut self, end: Order) {
        self.output.extend(packet::DISCONNECT);
        self.end = Some(end);
        self.deadline = Some(Instant::now() + PONG_WITHIN);
    }

    /// Asks for the next subscriptions, if any wait.
    fn subscribe(&mut self, terms: Terms) {
        self.output.extend(self.subscriptions.next_packet(terms).unwrap_or_default());
    }

    /// When to send the next ping. Nothing may follow DISCONNECT.
    fn ping_at(&self) -> Option<Instant> {
        self.pings.due().filter(|_| self.end.is_none())
    }
}

impl Link {
    fn run(&mut self) {
        let mut failures = 0_u32;
        loop {
            let began = Instant::now();
            let mut error = self.attempt(true, Some(self.terms.will()));
            let is_closed = self.now.is_open && self.now.code.is_none() && error.kind() != ErrorKind::InvalidData;
            if !self.now.is_up && (is_closed || matches!(self.now.code, Some(1 | 2 | 0x81..=0x84))) {
                error = self.attempt(false, Some(self.terms.will()));
            }
            // Some brokers refuse a client whose last will they would refuse.
            while !self.now.is_up
                && let Some((will, code @ (5 | 0x87 | 0x90 | 0x9a | 0x9b))) = self.now.will.zip(self.now.code)
            {
                error = self.attempt(self.now.is_v5, will.after_refusal(code));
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
    fn attempt(&mut self, is_v5: bool, will: Option<Will>) -> io::Error {
        let output = packet::connect(&self.broker, &self.session, is_v5, will);
        self.now = Attempt { is_v5, will, output, ..Attempt::default() };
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
        self.now.deadline = Some(Instant::now() + CONNECT_WITHIN);
        loop {
            self.take_orders(&orders)?;
            // If the broker has closed the connection, its last packets are still to be read, and may say why.
            let written = stream.write(&self.now.output).unwrap_or(0);
            self.now.output.drain(..written);
            let _ = stream.flush();
            match stream.read(&mut buffer) {
                Ok(0) => return Err(io::Error::new(ErrorKind::UnexpectedEof, "it closed the connection")),
                Ok(count) => input.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let ping_in = self.now.ping_at().map(|at| at.saturating_duration_since(Instant::now()));
                    let wait = if written > 0 { Duration::ZERO } else { ping_in.unwrap_or(LOOK_AGAIN).min(LOOK_AGAIN) };
                    let _ = poll.poll(&mut events, Some(wait));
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

    /// Adds what is to be sent to the output. Fails if the broker has been silent for too long.
    fn take_orders(&mut self, orders: &Receiver<Order>) -> io::Result<()> {
        let now = &mut self.now;
        while now.end.is_none()
            && let Ok(order) = orders.try_recv()
        {
            match order {
                Order::Send(bytes) => now.output.extend(bytes),
                Order::SendUnconfirmed(packet, bytes) => {
                    now.output.extend(bytes);
                    now.pings.follow(packet);
                }
                Order::Subscribe(topic) => now.subscriptions.add((topic, 0), self.terms),
                end @ (Order::Reconnect | Order::Leave) => now.disconnect(end),
            }
        }
        if now.end.is_none() {
            now.subscribe(self.terms);
        }
        let time = Instant::now();
        let deadline = now.deadline.or(now.pings.awaited_since().map(|since| since + PONG_WITHIN));
        if deadline.is_some_and(|deadline| deadline <= time) {
            return Err(ErrorKind::TimedOut.into());
        }
        if now.ping_at().is_some_and(|at| at <= time) {
            now.pings.sent(time);
            now.output.extend(packet::PING);
        }
        Ok(())
    }

    /// Begins to use a connection that the broker has accepted.
    fn accepted(&mut self, terms: Terms) {
        self.now.is_up = true;
        self.now.is_v5 = terms.is_v5;
        self.now.deadline = None;
        self.now.pings = Pings::new(terms.keep_alive, Instant::now());
        let before = std::mem::replace(&mut self.terms, terms);
        if terms != before {
            let losses = terms.losses(Duration::from_secs(self.session.expiry_seconds().into()));
            losses.iter().for_each(|loss| log::warn!("mqtt: the broker {loss}"));
        }
        // The will was sent before the terms were known. Changing it never happens twice in a row, because several
        // brokers with different terms may share one address.
        let is_outdated = terms.will() != before.will() && self.now.will.is_some_and(|will| will != terms.will());
        self.is_changing_will = is_outdated && !self.is_changing_will;
        if self.is_changing_will {
            return self.now.disconnect(Order::Reconnect);
        }
        for filter in &self.session.filters {
            self.now.subscriptions.add(filter.clone(), terms);
        }
        self.now.subscribe(terms);
        let base = &self.session.base;
        if self.now.will.is_none() {
            log::warn!("mqtt: the broker refuses a last will on {base}/status; check its access list");
        }
        let version = if terms.is_v5 { "5" } else { "3.1.1" };
        let line = format!("connected to {} with MQTT {version}; the topics begin with {base}/", self.broker.address);
        self.tell(log::Level::Info, line);
    }

    fn receive(&mut self, packet: Packet, client: &dyn Fn(Terms) -> Client) -> io::Result<()> {
        let news = match (packet, self.now.is_up) {
            (Packet::Connected { code: 0, resumed, terms, assigned }, false) => {
                // The broker keeps the session under that id.
                if let Some(id) = assigned {
                    self.session.id = id;
                }
                self.accepted(terms);
                News::Up { client: client(terms), resumed }
            }
            (Packet::Connected { code, .. } | Packet::Disconnected { code }, _) => {
                self.now.code = Some(code);
                return Err(ErrorKind::ConnectionAborted.into());
            }
            (_, false) => return Err(io::Error::other("it sent something else")),
            (Packet::Subscribed { codes }, _) => {
                self.now.subscriptions.answered(&codes);
                if self.now.is_subscribed || !self.now.subscriptions.are_answered() {
                    return Ok(());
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
                let Some(ping) = self.now.pings.answered() else { return Ok(()) };
                ping.confirms.into_iter().try_for_each(|packet| self.report(News::Confirmed { packet, code: 0 }))?;
                if std::mem::replace(&mut self.now.is_subscribed, true) {
                    News::HasRead(ping.sent)
                } else {
                    // Mosquitto may drop the answer while it repeats a burst of jobs.
                    if !self.now.has_messages {
                        log::warn!("mqtt: the broker does not answer {}", self.subscription());
                    }
                    self.now.subscriptions.answered(&[]);
                    News::Subscribed
                }
            }
        };
        self.report(news)
    }

    fn report(&self, news: News) -> io::Result<()> {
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

#[cfg(test)]
mod tests;
