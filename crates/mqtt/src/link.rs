//! The connection to the broker, on a thread of its own. It is opened again after every failure.
//!
//! Each connection has a new [`Client`], so the library repeats nothing; the outbox does.

use std::error::Error;
use std::io;
use std::thread;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};
use mutirao_net::tls::explain;
use mutirao_wire::time::Backoff;
use mutirao_wire::{Host, MAX_LINE_BYTES};
use rumqttc::{
    AckMode, Client, ConnectReturnCode, ConnectionError, Event, LastWill, ManualAck, MqttOptions, Outgoing, Packet,
    QoS, StateError, SubscribeFilterInput, SubscribeReasonCode, TlsConfiguration, Transport,
};

use crate::options::Broker;

/// The first and the longest pause between two attempts to connect.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

const KEEP_ALIVE_SECONDS: u16 = 20;

/// The limit of the protocol. With a lower one, a single large message would end every connection, as it is sent again.
const MAX_PACKET_BYTES: usize = 1 << 28;

/// A message from the broker.
pub(super) struct Delivery {
    pub(super) topic: String,
    /// Cut after one byte more than a line may have.
    pub(super) payload: Vec<u8>,
    /// Whether the broker had stored it before this client subscribed.
    pub(super) retained: bool,
    /// Whether the broker may have sent it before, with the same `packet` number.
    pub(super) repeated: bool,
    pub(super) packet: u16,
    pub(super) ack: Option<ManualAck>,
}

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
    /// The broker has confirmed the oldest publication that was not confirmed yet.
    Confirmed,
    Down,
}

/// Who this client is at the broker.
pub(super) struct Session {
    pub(super) id: String,
    /// Whether the broker keeps messages while this client is away.
    pub(super) persistent: bool,
    /// The beginning of its topics.
    pub(super) base: String,
    pub(super) filters: Vec<(String, QoS)>,
}

/// Starts the thread. It stops reading from the broker while the receiver is behind.
pub(super) fn start(broker: Broker, session: Session) -> io::Result<Receiver<News>> {
    let (sender, news) = bounded(64);
    thread::Builder::new().name("mqtt-link".into()).spawn(move || {
        let mut failures = 0_u32;
        let mut told = String::new();
        loop {
            let began = Instant::now();
            let Some(why) = serve(&broker, &session, &sender, &mut told) else { return };
            if why != told {
                log::warn!("mqtt: {}: {why}; trying again", broker.address);
                told = why;
            }
            if sender.send(News::Down).is_err() {
                return;
            }
            failures = if began.elapsed() > 2 * PAUSE.longest { 0 } else { failures.saturating_add(1) };
            sleep(PAUSE.pause(failures));
        }
    })?;
    Ok(news)
}

/// Serves one connection and returns why it failed; `None` if the bridge has ended. `told`: the last failure in the log.
fn serve(broker: &Broker, session: &Session, news: &Sender<News>, told: &mut String) -> Option<String> {
    // The outbox limits what waits in the client.
    let (client, mut connection) = match Client::builder(options(broker, session)).unbounded().try_build() {
        Ok(built) => built,
        Err(error) => return Some(error.to_string()),
    };
    connection.eventloop.network_options.set_tcp_nodelay(true);
    let mut is_up = false;
    loop {
        let next = match connection.recv().ok()? {
            Err(error) => return Some(describe(&error, broker, is_up.then_some(&session.base))),
            Ok(Event::Incoming(Packet::ConnAck(answer))) => {
                log::info!("mqtt: connected to {}; the topics begin with {}/", broker.address, session.base);
                (is_up, *told) = (true, String::new());
                let filters = session.filters.iter().map(|(topic, qos)| SubscribeFilterInput::new(topic, *qos));
                if let Err(error) = client.subscribe_many(filters) {
                    return Some(error.to_string());
                }
                News::Up { client: client.clone(), resumed: answer.session_present }
            }
            Ok(Event::Incoming(Packet::SubAck(answer))) => {
                let answers = session.filters.iter().zip(answer.return_codes);
                for ((topic, _), _) in answers.filter(|(_, code)| *code == SubscribeReasonCode::Failure) {
                    log::warn!("mqtt: the broker refuses a subscription to {topic}; check its access list");
                }
                News::Subscribed
            }
            Ok(Event::Incoming(Packet::Publish(message))) => News::Message(Delivery {
                topic: String::from_utf8_lossy(&message.topic).into_owned(),
                payload: message.payload[..message.payload.len().min(MAX_LINE_BYTES + 1)].to_vec(),
                retained: message.retain,
                repeated: message.dup,
                packet: message.pkid,
                ack: client.prepare_ack(&message),
            }),
            Ok(Event::Incoming(Packet::PubAck(_))) => News::Confirmed,
            Ok(Event::Outgoing(Outgoing::Disconnect)) => return None,
            Ok(_) => continue,
        };
        news.send(next).ok()?;
    }
}

fn options(broker: &Broker, session: &Session) -> MqttOptions {
    let host = match &broker.address.host {
        Host::Ip(ip) => ip.to_string(),
        Host::Name(name) => name.clone(),
    };
    let mut options = MqttOptions::new(&session.id, (host, broker.address.port));
    options
        .set_keep_alive(KEEP_ALIVE_SECONDS)
        .set_clean_session(!session.persistent)
        .set_ack_mode(AckMode::Manual)
        .set_max_packet_size(MAX_PACKET_BYTES, MAX_PACKET_BYTES)
        .set_last_will(LastWill::new(format!("{}/status", session.base), "offline", QoS::AtLeastOnce, true));
    if let Some(tls) = &broker.tls {
        options.set_transport(Transport::tls_with_config(TlsConfiguration::Rustls(tls.clone())));
    }
    match (&broker.user, &broker.password) {
        (Some(user), Some(password)) => options.set_credentials(user, password.clone()),
        (Some(user), None) => options.set_username(user),
        (None, _) => &mut options,
    };
    options
}

/// Says what went wrong and what helps. `served`: the topic of this master, if the connection had been established.
fn describe(error: &ConnectionError, broker: &Broker, served: Option<&String>) -> String {
    use ConnectReturnCode::{BadUserNamePassword, NotAuthorized};
    let causes = std::iter::successors(Some(error as &dyn Error), |error| (*error).source());
    let io = causes.filter_map(|error| error.downcast_ref::<io::Error>()).last();
    let io = if let ConnectionError::MqttState(StateError::Deserialization(rumqttc::mqttbytes::Error::Io(io))) = error {
        Some(io)
    } else {
        io
    };
    if let Some(error) = io.and_then(|io| io.get_ref()?.downcast_ref::<rustls::Error>()) {
        let is_about_us = matches!(error, rustls::Error::AlertReceived(_));
        return explain(error, "--mqtt-ca") + if is_about_us { "; check --mqtt-cert and --mqtt-key" } else { "" };
    }
    let cause = io.map_or_else(|| error.to_string(), ToString::to_string);
    match (error, served) {
        (ConnectionError::ConnectionRefused(BadUserNamePassword | NotAuthorized), _) => match &broker.user {
            Some(user) => format!("the broker refuses the user `{user}` or its password (--mqtt-password-file)"),
            None => "the broker demands a user; give it as mqtt://USER@HOST, with --mqtt-password-file".to_owned(),
        },
        (ConnectionError::ConnectionRefused(code), _) => format!("the broker refuses the connection ({code:?})"),
        (ConnectionError::NetworkTimeout, None) => "the broker does not answer".to_owned(),
        (ConnectionError::Io(_), None) => format!("cannot connect: {cause}"),
        (_, None) if broker.tls.is_some() => {
            format!("no MQTT over TLS ({cause}); check the port, and whether the broker demands --mqtt-cert")
        }
        (_, None) => format!("no answer in MQTT ({cause}); if this port needs TLS, use mqtts://"),
        (_, Some(base)) => {
            format!("the connection is lost: the broker is gone, or another master uses the topic {base}")
        }
    }
}
