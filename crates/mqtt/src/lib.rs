//! `--mqtt`: a bridge between a master and an MQTT broker, on threads of its own. The event loop never waits for it.
//!
//! ```text
//!   broker ── link ──> jobs, devices ── requests ──> node
//!   broker <── outbox ── jobs, devices <── answers, events, snapshots ── node
//! ```
//!
//! The node believes whatever the bridge asks. So the bridge passes on no message as it is: it builds each request
//! itself, after checking what the options allow.
//!
//! It may use `cli-support`, `client` and what is below that. The arguments belong to the command line.

mod devices;
mod jobs;
mod link;
mod options;
mod outbox;
mod packet;
mod pings;
mod refused;
mod subscriptions;
mod terms;

use std::time::{Duration, Instant};
use std::{io, thread};

use crossbeam_channel::{Receiver, bounded, never, select, tick};
use devices::{Devices, Snapshot};
use jobs::Jobs;
use link::{News, Order, Session};
use mutirao_runtime::inside::{Heard, Inside};
use mutirao_state_machine::Identity;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, Message, RequestId};
pub use options::{Given, MqttOptions};
use outbox::Outbox;
use packet::Delivery;

/// How often the states are compared with the node.
const TICK: Duration = Duration::from_secs(1);

/// How long a stopping master waits for the broker. After that, the last will speaks for it.
const GOODBYE: Duration = Duration::from_millis(500);

/// The `REQUEST_ID` of every CONTROL.
const SWITCH: &str = "switch";

/// Requests of switches that wait for the disk. More stay at the broker.
const MAX_SWITCHING: usize = 64;

/// Mosquitto drops the packets for a client beyond 1,000 that its socket has not taken, and sends those jobs again only
/// on the next connection. So a burst of this many messages is followed by a new connection, as soon as a tick brings
/// fewer than `LULL` and either all are acknowledged or confirmations seem to be dropped too.
const BURST: usize = 1000;
const LULL: usize = 10;

/// Dropping this waits until the bridge has said goodbye, which it does when the node has ended.
pub struct Running(Receiver<()>);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.recv_timeout(2 * GOODBYE);
    }
}

/// Starts the bridge of this master. `name_lasts`: whether the master will have the same name at its next start.
pub fn start(options: MqttOptions, master: Identity, name_lasts: bool, node: Inside) -> io::Result<Running> {
    let lasts = name_lasts || options.topic.is_some();
    let base = options.topic.clone().unwrap_or_else(|| format!("mutirao/{}", slug(&master.name)));
    let birth = format!("{}/status", options.discovery);
    // The broker keeps only jobs for an absent master. A switch must not act hours later.
    let filters = vec![
        (format!("{base}/jobs"), 1),
        (format!("{base}/workers/+/set"), 0),
        (format!("{base}/workers/+/state"), 0),
        (birth.clone(), 0),
    ];
    let broker = options.broker.clone();
    if broker.password.is_some() && broker.tls.is_none() && !broker.address.is_loopback() {
        log::warn!("mqtt: the password reaches {} unencrypted; mqtts:// uses TLS", broker.address);
    }
    let news = link::start(broker, Session { id: slug(&base), persistent: lasts, base: base.clone(), filters })?;
    let devices = Devices::new(master, base.clone(), &options);
    let jobs = Jobs::new(options.rights, &node);
    let mut bridge =
        Bridge { node, jobs, devices, outbox: Outbox::new(base), birth, switching: 0, arrived: 0, burst: 0 };
    let (running, ended) = bounded::<()>(0);
    thread::Builder::new().name("mqtt".into()).spawn(move || {
        bridge.serve(&news);
        bridge.say_goodbye(&news, lasts);
        drop(running);
    })?;
    Ok(Running(ended))
}

struct Bridge {
    node: Inside,
    jobs: Jobs,
    devices: Devices,
    outbox: Outbox,
    /// The topic on which Home Assistant says that it has started.
    birth: String,
    switching: usize,
    /// The messages with QoS 1 since the last tick, and those of the burst before it.
    arrived: usize,
    burst: usize,
}

impl Bridge {
    /// Returns when the node has ended.
    fn serve(&mut self, news: &Receiver<News>) {
        let ticks = tick(TICK);
        let nothing = never();
        loop {
            let has_room = self.jobs.has_room() && self.switching < MAX_SWITCHING;
            select! {
                recv(self.node.heard) -> heard => match heard {
                    Ok(Heard::Answer(message)) => self.answered(message),
                    Ok(Heard::Event(event)) => self.outbox.tell("events", None, Body::Event(Box::new(event))),
                    Err(_) => return,
                },
                recv(if has_room { news } else { &nothing }) -> news => match news {
                    Ok(news) => self.hear(news),
                    Err(_) => return log::error!("mqtt: the connection has failed for good; restart this master"),
                },
                recv(ticks) -> _ => self.tick(),
            }
            self.jobs.submit(&self.node, &mut self.outbox);
            self.outbox.flush(Instant::now());
        }
    }

    fn hear(&mut self, news: News) {
        match news {
            News::Up { client, resumed } => {
                self.jobs.connected(resumed, client.terms.is_v5);
                self.burst = 0;
                self.outbox.client = Some(client);
            }
            News::Subscribed => {
                self.outbox.is_subscribed = true;
                self.outbox.retain(format!("{}/status", self.outbox.base), "online".to_owned());
                self.outbox.repeat();
                self.update();
            }
            News::Message(message) => self.deliver(message),
            News::Confirmed { packet, code } => self.outbox.confirmed(packet, code, Instant::now()),
            News::HasRead(until) => {
                self.jobs.settle();
                self.outbox.has_read(until, Instant::now());
            }
            News::Down(code) => self.outbox.disconnected(code, Instant::now()),
        }
    }

    fn tick(&mut self) {
        self.jobs.tick(&self.node);
        self.outbox.tick(Instant::now());
        self.fetch_rest_of_burst();
        self.update();
    }

    fn fetch_rest_of_burst(&mut self) {
        let arrived = std::mem::take(&mut self.arrived);
        self.burst += arrived;
        let is_done = self.jobs.are_acknowledged();
        if arrived >= LULL || !(is_done || self.outbox.is_stalled(Instant::now())) {
            return;
        }
        // A broker that ends the session with the connection would discard the jobs that it still has.
        let terms = self.outbox.client.as_ref().map(|client| client.terms);
        let may_reconnect = terms.is_some_and(|terms| terms.is_v5 && terms.expiry != Some(Duration::ZERO));
        if std::mem::take(&mut self.burst) >= BURST && may_reconnect {
            self.jobs.settle_all();
            self.outbox.close(Order::Reconnect);
        }
    }

    fn update(&mut self) {
        if self.outbox.client.is_some()
            && let Some(snapshot) = self.node.look(Snapshot::of)
        {
            self.devices.update(&snapshot, &mut self.outbox);
        }
    }

    fn deliver(&mut self, message: Delivery) {
        self.arrived += usize::from(message.ack.is_some());
        let own = message.topic.strip_prefix(&self.outbox.base).and_then(|rest| rest.strip_prefix('/'));
        match *own.unwrap_or_default().split('/').collect::<Vec<_>>() {
            ["jobs"] => return self.jobs.deliver(message),
            ["workers", _, "state"] if message.retained => self.devices.remember(&message.payload),
            ["workers", level, "set"] if !message.payload.is_empty() => match self.devices.switch(level, &message) {
                Ok(control) => {
                    self.switching += 1;
                    self.node.send(request(SWITCH, Body::Control(Box::new(control))));
                }
                Err(error) => self.outbox.error(None, ErrorAnswer { task: "CONTROL".into(), ..error }),
            },
            _ if message.topic == self.birth && message.payload == b"online" => self.outbox.repeat(),
            _ => {}
        }
        self.outbox.acknowledge(message.ack);
    }

    fn answered(&mut self, Message { id, body }: Message) {
        match (id.as_ref().map_or("", RequestId::as_str), body) {
            (SWITCH, answer) => {
                self.switching = self.switching.saturating_sub(1);
                match answer {
                    // Switching on what is on is no error.
                    Body::Error(error) if error.code != ErrorCode::WrongState => self.outbox.error(None, *error),
                    _ if self.switching == 0 => self.update(),
                    _ => {}
                }
            }
            (id, answer) => self.jobs.answered(id, answer, &self.node, &mut self.outbox),
        }
    }

    /// Publishes what is left. A master that will not come back under the same topic removes its devices.
    fn say_goodbye(&mut self, news: &Receiver<News>, lasts: bool) {
        if self.outbox.client.is_none() && !self.outbox.is_subscribed {
            return;
        }
        self.outbox.retain(format!("{}/status", self.outbox.base), "offline".to_owned());
        if !lasts {
            self.outbox.remove_all();
        }
        let deadline = Instant::now() + GOODBYE;
        loop {
            self.outbox.flush(Instant::now());
            if self.outbox.is_empty() {
                self.outbox.close(Order::Leave);
            }
            match news.recv_deadline(deadline) {
                Ok(News::Confirmed { packet, code }) => self.outbox.confirmed(packet, code, Instant::now()),
                Ok(News::Up { client, .. }) => self.outbox.client = Some(client),
                Ok(News::Subscribed) => self.outbox.is_subscribed = true,
                Ok(News::Down(code)) => self.outbox.disconnected(code, Instant::now()),
                // A job is not acknowledged, so the broker keeps it for the next start.
                Ok(News::Message(_) | News::HasRead(_)) => {}
                Err(_) => return,
            }
        }
    }
}

fn request(id: &str, body: Body) -> Message {
    Message { id: RequestId::new(id), body }
}

/// A text in the characters that Home Assistant allows in ids. If any is replaced, a checksum keeps texts apart.
fn slug(text: &str) -> String {
    let plain = text.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_");
    if plain == text { plain } else { format!("{plain}_{:08x}", crc32fast::hash(text.as_bytes())) }
}
