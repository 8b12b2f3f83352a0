//! The connection to the broker, on its own thread. It reconnects after every failure, using MQTT 5 if the broker
//! supports it and 3.1.1 otherwise. Resending publications is left to the outbox.

use std::io::{self, ErrorKind};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use mio::{Events, Interest, Poll, Token, Waker};
use mutirao_transport::stream::TransportStream;
use mutirao_wire::time::Backoff;

use crate::limits::{BrokerLimits, LastWill};
use crate::options::BrokerConfig;
use crate::packet::{self, BrokerMessage, MqttPacket, reason};
use crate::pings::PingTracker;
use crate::subscriptions::{Subscriptions, TopicFilter};

/// The backoff between connection attempts.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const PONG_TIMEOUT: Duration = Duration::from_secs(20);

/// The longest interval between timeout checks.
const MAX_POLL_WAIT: Duration = Duration::from_secs(1);

/// An event on the broker connection.
pub(super) enum BrokerEvent {
    /// The connection is established. `resumed` means that the broker still has the session.
    Up {
        client: LinkSender,
        resumed: bool,
    },
    /// The subscriptions are active, so no job will be missed from now on.
    Subscribed,
    Message(BrokerMessage),
    /// The broker's acknowledgement of the publication with this packet id. A `code` of 0x80 or above is a refusal.
    Confirmed {
        packet: u16,
        code: u8,
    },
    /// The broker has read everything that was sent before this time.
    ReadUpTo(Instant),
    /// The connection has ended, with the broker's reason code if it gave one.
    Down(Option<u8>),
}

pub(super) enum LinkCommand {
    Send(Vec<u8>),
    /// Sends a QoS 0 publication. MQTT does not acknowledge these, so `BrokerEvent::Confirmed` is reported with this
    /// packet id once a ping response proves that the broker has read it.
    SendQos0(u16, Vec<u8>),
    /// Subscribes to one more topic, with QoS 0.
    Subscribe(String),
    /// Disconnects without triggering the last will, and reconnects immediately.
    Reconnect,
    /// Disconnects without triggering the last will, and stops the thread.
    Shutdown,
}

/// The sending half of one connection. The channel is unbounded, so the owner must limit what it queues.
pub(super) struct LinkSender {
    pub(super) commands: Sender<LinkCommand>,
    pub(super) waker: Arc<Waker>,
    pub(super) limits: BrokerLimits,
}

impl LinkSender {
    pub(super) fn send(&self, command: LinkCommand) {
        // This fails only if the connection is gone, which is reported anyway.
        let _ = self.commands.send(command).map(|()| self.waker.wake());
    }
}

/// This client's identity and subscriptions at the broker.
pub(super) struct MqttSession {
    pub(super) id: String,
    /// Whether the broker should keep messages while this client is offline.
    pub(super) persistent: bool,
    /// The prefix of this client's topics.
    pub(super) base: String,
    /// The topic filters to subscribe to. Wildcard filters are skipped if the broker does not support them.
    pub(super) filters: Vec<TopicFilter>,
}

impl MqttSession {
    /// How long the broker should keep the session after a disconnect, in seconds. Even a non-persistent session is
    /// kept for a while, so that it survives a network outage.
    pub(super) fn expiry_seconds(&self) -> u32 {
        if self.persistent { u32::MAX } else { 600 }
    }
}

/// Spawns the connection thread. It stops reading from the broker while the returned channel is full.
pub(super) fn start(broker: BrokerConfig, session: MqttSession) -> io::Result<Receiver<BrokerEvent>> {
    let (sender, receiver) = bounded(64);
    let mut link = BrokerLink {
        broker,
        session,
        events: sender,
        last_logged: String::new(),
        limits: BrokerLimits::UNLIMITED,
        is_changing_will: false,
        connection: ConnectionProgress::default(),
    };
    thread::Builder::new().name("mqtt-link".into()).spawn(move || link.run())?;
    Ok(receiver)
}

struct BrokerLink {
    broker: BrokerConfig,
    session: MqttSession,
    events: Sender<BrokerEvent>,
    /// The last message logged about the connection, used to suppress repeats.
    last_logged: String,
    /// The broker's limits on the last accepted connection.
    limits: BrokerLimits,
    /// Whether the last connection was closed immediately in order to reconnect with a last will whose QoS and retain
    /// flag match the broker's limits.
    is_changing_will: bool,
    connection: ConnectionProgress,
}

/// The state of a single connection attempt.
#[derive(Default)]
struct ConnectionProgress {
    is_v5: bool,
    will: Option<LastWill>,
    is_open: bool,
    is_up: bool,
    is_subscribed: bool,
    has_messages: bool,
    /// The reason code with which the broker refused or closed the connection.
    code: Option<u8>,
    /// The command that is closing the connection, if any.
    end: Option<LinkCommand>,
    output: Vec<u8>,
    /// The deadline for the broker to answer CONNECT, or to close the connection after DISCONNECT.
    deadline: Option<Instant>,
    pings: PingTracker,
    subscriptions: Subscriptions,
}

impl ConnectionProgress {
    /// Sends DISCONNECT and lets the broker close the connection. Closing the socket ourselves could discard data that
    /// the broker has not read yet.
    fn disconnect(&mut self, end: LinkCommand) {
        self.output.extend(packet::DISCONNECT);
        self.end = Some(end);
        self.deadline = Some(Instant::now() + PONG_TIMEOUT);
    }

    /// Queues the next SUBSCRIBE packet, if any subscriptions are pending.
    fn subscribe(&mut self, limits: BrokerLimits) {
        self.output.extend(self.subscriptions.next_packet(limits).unwrap_or_default());
    }

    /// When to send the next ping. Nothing may follow DISCONNECT.
    fn ping_at(&self) -> Option<Instant> {
        self.pings.due().filter(|_| self.end.is_none())
    }
}

impl BrokerLink {
    fn run(&mut self) {
        let mut failures = 0_u32;
        loop {
            let started_at = Instant::now();
            let mut error = self.attempt(true, Some(self.limits.will()));
            let is_closed =
                self.connection.is_open && self.connection.code.is_none() && error.kind() != ErrorKind::InvalidData;
            if !self.connection.is_up && (is_closed || matches!(self.connection.code, Some(1 | 2 | 0x81..=0x84))) {
                error = self.attempt(false, Some(self.limits.will()));
            }
            // Some brokers reject the whole connection if they don't allow its last will, so retry with a weaker will.
            while !self.connection.is_up
                && let Some((will, code @ (5 | 0x87 | 0x90 | 0x9a | 0x9b))) =
                    self.connection.will.zip(self.connection.code)
            {
                error = self.attempt(self.connection.is_v5, will.after_refusal(code));
            }
            if matches!(self.connection.end, Some(LinkCommand::Shutdown))
                || self.events.send(BrokerEvent::Down(self.connection.code)).is_err()
            {
                return;
            }
            if self.connection.end.is_none() {
                self.log_once(
                    log::Level::Warn,
                    format!("{}: {}; trying again", self.broker.address, self.explain(&error)),
                );
                failures =
                    if started_at.elapsed() > 2 * RECONNECT_BACKOFF.longest { 0 } else { failures.saturating_add(1) };
                // If the broker had accepted the connection, increase the delay more slowly. It may have disconnected
                // because of a message, and the outbox needs several connections to find out which one.
                thread::sleep(RECONNECT_BACKOFF.delay(if self.connection.is_up { failures / 8 } else { failures }));
            }
        }
    }

    fn log_once(&mut self, level: log::Level, line: String) {
        if line != self.last_logged {
            log::log!(level, "mqtt: {line}");
            self.last_logged = line;
        }
    }

    /// Connects and serves the connection until it ends. Returns the error that ended it.
    fn attempt(&mut self, is_v5: bool, will: Option<LastWill>) -> io::Error {
        let output = packet::connect(&self.broker, &self.session, is_v5, will);
        self.connection = ConnectionProgress { is_v5, will, output, ..ConnectionProgress::default() };
        let Err(error) = self.open().and_then(|stream| self.serve(stream));
        error
    }

    fn open(&mut self) -> io::Result<TransportStream> {
        let mut socket = Err(ErrorKind::NotFound.into());
        for address in self.broker.address.to_string().to_socket_addrs()? {
            socket = socket.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT));
        }
        let socket = socket?;
        self.connection.is_open = true;
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
        let socket = mio::net::TcpStream::from_std(socket);
        let Some(tls) = &self.broker.tls else { return Ok(TransportStream::Plain(socket)) };
        tls.connect(socket, &self.broker.address.host).map(TransportStream::Layered)
    }

    fn serve(&mut self, mut stream: TransportStream) -> io::Result<std::convert::Infallible> {
        let mut poll = Poll::new()?;
        poll.registry().register(stream.socket(), Token(0), Interest::READABLE | Interest::WRITABLE)?;
        let waker = Arc::new(Waker::new(poll.registry(), Token(1))?);
        let (sender, commands) = unbounded();
        let client = |limits| LinkSender { commands: sender.clone(), waker: waker.clone(), limits };
        let mut events = Events::with_capacity(2);
        let mut buffer = vec![0; 1 << 16];
        let mut input = Vec::new();
        // The offset of the next packet. It points past the end of `input` while an oversized packet is being skipped.
        let mut next = 0;
        self.connection.deadline = Some(Instant::now() + CONNECT_TIMEOUT);
        loop {
            self.process_commands(&commands)?;
            // Ignore write errors: if the broker has closed the connection, its last packets may still explain why.
            let written = stream.write(&self.connection.output).unwrap_or(0);
            self.connection.output.drain(..written);
            let _ = stream.flush();
            match stream.read(&mut buffer) {
                Ok(0) => return Err(io::Error::new(ErrorKind::UnexpectedEof, "the broker closed the connection")),
                Ok(count) => input.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let ping_in = self.connection.ping_at().map(|at| at.saturating_duration_since(Instant::now()));
                    let wait =
                        if written > 0 { Duration::ZERO } else { ping_in.unwrap_or(MAX_POLL_WAIT).min(MAX_POLL_WAIT) };
                    let _ = poll.poll(&mut events, Some(wait));
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
            while let Some((packet, length)) =
                input.get(next..).and_then(|rest| packet::read(rest, self.connection.is_v5))
            {
                next += length;
                self.receive(packet.ok_or_else(|| io::Error::other("the broker sent an unexpected packet"))?, &client)?;
            }
            next -= input.drain(..next.min(input.len())).len();
        }
    }

    /// Encodes pending commands, subscriptions and pings into the output buffer. Fails if the broker has timed out.
    fn process_commands(&mut self, commands: &Receiver<LinkCommand>) -> io::Result<()> {
        let connection = &mut self.connection;
        while connection.end.is_none()
            && let Ok(command) = commands.try_recv()
        {
            match command {
                LinkCommand::Send(bytes) => connection.output.extend(bytes),
                LinkCommand::SendQos0(packet, bytes) => {
                    connection.output.extend(bytes);
                    connection.pings.confirm_with_next(packet);
                }
                LinkCommand::Subscribe(topic) => connection.subscriptions.add((topic, 0), self.limits),
                end @ (LinkCommand::Reconnect | LinkCommand::Shutdown) => connection.disconnect(end),
            }
        }
        if connection.end.is_none() {
            connection.subscribe(self.limits);
        }
        let time = Instant::now();
        let deadline = connection.deadline.or(connection.pings.awaited_since().map(|since| since + PONG_TIMEOUT));
        if deadline.is_some_and(|deadline| deadline <= time) {
            return Err(ErrorKind::TimedOut.into());
        }
        if connection.ping_at().is_some_and(|at| at <= time) {
            connection.pings.on_sent(time);
            connection.output.extend(packet::PING);
        }
        Ok(())
    }

    /// Initialises a connection that the broker has just accepted.
    fn on_accepted(&mut self, limits: BrokerLimits) {
        self.connection.is_up = true;
        self.connection.is_v5 = limits.is_v5;
        self.connection.deadline = None;
        self.connection.pings = PingTracker::new(limits.keep_alive, Instant::now());
        let before = std::mem::replace(&mut self.limits, limits);
        if limits != before {
            let warnings = limits.warnings(Duration::from_secs(self.session.expiry_seconds().into()));
            warnings.iter().for_each(|warning| log::warn!("mqtt: the broker {warning}"));
        }
        // The last will was sent in CONNECT, before the broker's limits were known, so reconnect if those limits call
        // for a different QoS or retain flag. Never do so twice in a row, because several brokers with different limits
        // may share one address.
        let is_outdated =
            limits.will() != before.will() && self.connection.will.is_some_and(|will| will != limits.will());
        self.is_changing_will = is_outdated && !self.is_changing_will;
        if self.is_changing_will {
            return self.connection.disconnect(LinkCommand::Reconnect);
        }
        for filter in &self.session.filters {
            self.connection.subscriptions.add(filter.clone(), limits);
        }
        self.connection.subscribe(limits);
        let base = &self.session.base;
        if self.connection.will.is_none() {
            log::warn!(
                "mqtt: the broker refuses a last will (the offline notice) on {base}/status; check its access list"
            );
        }
        let version = if limits.is_v5 { "5" } else { "3.1.1" };
        let line = format!("connected to {} with MQTT {version}; the topics begin with {base}/", self.broker.address);
        self.log_once(log::Level::Info, line);
    }

    fn receive(&mut self, packet: MqttPacket, client: &dyn Fn(BrokerLimits) -> LinkSender) -> io::Result<()> {
        let event = match (packet, self.connection.is_up) {
            (MqttPacket::ConnAck { code: 0, resumed, limits, assigned }, false) => {
                // The broker stores the session under the id that it assigned.
                if let Some(id) = assigned {
                    self.session.id = id;
                }
                self.on_accepted(limits);
                BrokerEvent::Up { client: client(limits), resumed }
            }
            (MqttPacket::ConnAck { code, .. } | MqttPacket::Disconnected { code }, _) => {
                self.connection.code = Some(code);
                return Err(ErrorKind::ConnectionAborted.into());
            }
            (_, false) => return Err(io::Error::other("the broker sent an unexpected packet")),
            (MqttPacket::SubAck { codes }, _) => {
                self.connection.subscriptions.on_suback(&codes);
                if self.connection.is_subscribed || !self.connection.subscriptions.all_acknowledged() {
                    return Ok(());
                }
                self.connection.is_subscribed = true;
                BrokerEvent::Subscribed
            }
            (MqttPacket::Message(message), _) => {
                self.connection.has_messages = true;
                BrokerEvent::Message(message)
            }
            (MqttPacket::PubAck { packet, code }, _) => BrokerEvent::Confirmed { packet, code },
            (MqttPacket::Pong, _) => {
                let Some(ping) = self.connection.pings.on_response() else { return Ok(()) };
                ping.confirms
                    .into_iter()
                    .try_for_each(|packet| self.report(BrokerEvent::Confirmed { packet, code: 0 }))?;
                if std::mem::replace(&mut self.connection.is_subscribed, true) {
                    BrokerEvent::ReadUpTo(ping.sent)
                } else {
                    // Mosquitto may drop the SUBACK while it redelivers a burst of jobs, so warn only if no messages
                    // have arrived.
                    if !self.connection.has_messages {
                        log::warn!("mqtt: the broker does not answer {}", self.describe_subscription());
                    }
                    self.connection.subscriptions.on_suback(&[]);
                    BrokerEvent::Subscribed
                }
            }
        };
        self.report(event)
    }

    fn report(&self, event: BrokerEvent) -> io::Result<()> {
        self.events.send(event).map_err(|_| ErrorKind::BrokenPipe.into())
    }

    fn describe_subscription(&self) -> String {
        let topics: Vec<&str> = self.session.filters.iter().map(|(topic, _)| topic.as_str()).collect();
        format!("the subscription to {}; check its access list", topics.join(", "))
    }

    /// Describes a connection failure, with a hint on how to fix it.
    fn explain(&self, error: &io::Error) -> String {
        let ConnectionProgress { is_open, is_up, is_subscribed, code, .. } = self.connection;
        match (code, error.kind()) {
            (Some(4 | 5 | 0x86 | 0x87), _) if !is_up => match &self.broker.user {
                Some(user) => format!("the broker refuses the user `{user}` or its password (--mqtt-password-file)"),
                None => "the broker requires a user; give it as mqtt://USER@HOST, with --mqtt-password-file".to_owned(),
            },
            (Some(code), _) if !is_up => format!("the broker refuses the connection: {}", reason(code)),
            _ if !is_open => format!("cannot connect: {error}"),
            // TLS errors are already descriptive.
            (_, ErrorKind::InvalidData) => error.to_string(),
            (_, ErrorKind::TimedOut) => "the broker does not answer".to_owned(),
            _ if !is_up && self.broker.tls.is_some() => {
                "cannot connect with MQTT over TLS; check the port, and whether the broker requires or rejects --mqtt-cert".to_owned()
            }
            _ if !is_up => format!("the broker sent no MQTT answer ({error}); if this port needs TLS, use mqtts://"),
            _ if !is_subscribed => format!("the connection is lost during {}", self.describe_subscription()),
            // Reason code 0x8e means that another client has taken over the session.
            (Some(code), _) if code != 0x8e => format!("the connection is lost: {}", reason(code)),
            _ => format!(
                "the connection is lost; perhaps the broker is down, it rejected a message, or another master \
                 uses the topic {}",
                self.session.base
            ),
        }
    }
}

#[cfg(test)]
mod tests;
