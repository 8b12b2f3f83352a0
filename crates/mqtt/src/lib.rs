//! Implements `--mqtt`, a bridge between a master and an MQTT broker. The bridge runs on its own threads and never
//! blocks the event loop.
//!
//! ```text
//!   broker ── link ──> jobs, devices ── requests ──> node
//!   broker <── outbox ── jobs, devices <── answers, events, snapshots ── node
//! ```
//!
//! The node trusts every request from the bridge. The bridge therefore never forwards a message as is: it builds each
//! request itself, after checking what the options allow.
//!
//! This crate may use `cli-support`, `client` and the crates below them. Arguments are parsed in `src/cli`.

mod devices;
mod jobs;
mod limits;
mod link;
mod options;
mod outbox;
mod packet;
mod pings;
mod refused;
mod subscriptions;

use std::time::{Duration, Instant};
use std::{io, thread};

use crossbeam_channel::{Receiver, bounded, never, select, tick};
use devices::{HomeAssistantDevices, MasterSnapshot};
use jobs::MqttJobs;
use link::{BrokerEvent, LinkCommand, MqttSession};
use mutirao_runtime::in_process::{InProcessLink, InProcessMessage};
use mutirao_state_machine::Identity;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, Message, RequestId};
pub use options::{MqttOptions, RawMqttOptions};
use outbox::MqttOutbox;
use packet::BrokerMessage;

/// How often the published states are refreshed from the node.
const TICK: Duration = Duration::from_secs(1);

/// How long a stopping master waits for the broker. After that, the MQTT last will reports it as offline.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// The `REQUEST_ID` of the `CONTROL` requests sent for Home Assistant switches.
const SWITCH_REQUEST_ID: &str = "switch";

/// The maximum number of switch requests waiting to be persisted. Further messages stay at the broker.
const MAX_PENDING_SWITCHES: usize = 64;

/// The number of messages in a burst after which the bridge reconnects. Mosquitto drops a client's packets once 1,000
/// are queued for its socket, and only redelivers those jobs on the next connection.
///
/// Before reconnecting, the bridge waits until a tick brings fewer than `QUIET_THRESHOLD` messages. It also waits until
/// it has acknowledged all jobs, unless the broker seems to have dropped its confirmations of the bridge's publications
/// too.
const BURST_THRESHOLD: usize = 1000;
const QUIET_THRESHOLD: usize = 10;

/// A handle to the running bridge. Dropping it waits briefly for the bridge to shut down, which it does once the node
/// has stopped.
pub struct BridgeHandle(Receiver<()>);

impl Drop for BridgeHandle {
    fn drop(&mut self) {
        let _ = self.0.recv_timeout(2 * SHUTDOWN_TIMEOUT);
    }
}

/// Starts the bridge for this master. `has_stable_name` says whether the master will have the same name after a
/// restart.
pub fn start(
    options: MqttOptions,
    master: Identity,
    has_stable_name: bool,
    node: InProcessLink,
) -> io::Result<BridgeHandle> {
    let is_persistent = has_stable_name || options.topic.is_some();
    let base = options.topic.clone().unwrap_or_else(|| format!("mutirao/{}", slug(&master.name)));
    let birth_topic = format!("{}/status", options.discovery);
    // Only jobs use QoS 1, so the broker keeps only them for an offline master. A Home Assistant switch must not take
    // effect hours later.
    let filters = vec![
        (format!("{base}/jobs"), 1),
        (format!("{base}/workers/+/set"), 0),
        (format!("{base}/workers/+/state"), 0),
        (birth_topic.clone(), 0),
    ];
    let broker = options.broker.clone();
    if broker.password.is_some() && broker.tls.is_none() && !broker.address.is_loopback() {
        log::warn!("mqtt: the password reaches {} unencrypted; use mqtts:// to encrypt it", broker.address);
    }
    let link_events =
        link::start(broker, MqttSession { id: slug(&base), persistent: is_persistent, base: base.clone(), filters })?;
    let devices = HomeAssistantDevices::new(master, base.clone(), &options);
    let jobs = MqttJobs::new(options.rights, &node);
    let mut bridge = MqttBridge {
        node,
        jobs,
        devices,
        outbox: MqttOutbox::new(base),
        birth_topic,
        pending_switches: 0,
        arrived: 0,
        burst: 0,
    };
    let (running, ended) = bounded::<()>(0);
    thread::Builder::new().name("mqtt".into()).spawn(move || {
        bridge.serve(&link_events);
        bridge.shut_down(&link_events, is_persistent);
        drop(running);
    })?;
    Ok(BridgeHandle(ended))
}

struct MqttBridge {
    node: InProcessLink,
    jobs: MqttJobs,
    devices: HomeAssistantDevices,
    outbox: MqttOutbox,
    /// The topic on which Home Assistant announces that it has started.
    birth_topic: String,
    pending_switches: usize,
    /// `arrived` counts the QoS 1 messages since the last tick. `burst` counts those of earlier ticks in the current
    /// burst.
    arrived: usize,
    burst: usize,
}

impl MqttBridge {
    /// Runs the bridge until the node stops.
    fn serve(&mut self, link_events: &Receiver<BrokerEvent>) {
        let ticks = tick(TICK);
        let paused = never();
        loop {
            let has_capacity = self.jobs.has_capacity() && self.pending_switches < MAX_PENDING_SWITCHES;
            select! {
                recv(self.node.incoming) -> received => match received {
                    Ok(InProcessMessage::Answer(message)) => self.on_answer(message),
                    Ok(InProcessMessage::Event(event)) => self.outbox.publish("events", None, Body::Event(Box::new(event))),
                    Err(_) => return,
                },
                recv(if has_capacity { link_events } else { &paused }) -> link_events => match link_events {
                    Ok(link_events) => self.on_link_event(link_events),
                    Err(_) => return log::error!("mqtt: the connection failed permanently; restart this master"),
                },
                recv(ticks) -> _ => self.tick(),
            }
            self.jobs.submit(&self.node, &mut self.outbox);
            self.outbox.flush(Instant::now());
        }
    }

    fn on_link_event(&mut self, event: BrokerEvent) {
        match event {
            BrokerEvent::Up { client, resumed } => {
                self.jobs.on_connected(resumed, client.limits.is_v5);
                self.burst = 0;
                self.outbox.client = Some(client);
            }
            BrokerEvent::Subscribed => {
                self.outbox.is_subscribed = true;
                self.outbox.retain(format!("{}/status", self.outbox.base), "online".to_owned());
                self.outbox.republish();
                self.update();
            }
            BrokerEvent::Message(message) => self.on_message(message),
            BrokerEvent::Confirmed { packet, code } => self.outbox.on_confirmed(packet, code, Instant::now()),
            BrokerEvent::ReadUpTo(until) => {
                self.jobs.confirm_acks();
                self.outbox.on_read_up_to(until, Instant::now());
            }
            BrokerEvent::Down(code) => self.outbox.on_disconnected(code, Instant::now()),
        }
    }

    fn tick(&mut self) {
        self.jobs.tick(&self.node);
        self.outbox.tick(Instant::now());
        self.reconnect_after_burst();
        self.update();
    }

    fn reconnect_after_burst(&mut self) {
        let arrived = std::mem::take(&mut self.arrived);
        self.burst += arrived;
        let is_done = self.jobs.all_acknowledged();
        if arrived >= QUIET_THRESHOLD || !(is_done || self.outbox.is_stalled(Instant::now())) {
            return;
        }
        // Don't reconnect if the session expires on disconnect, because the broker would discard its remaining jobs.
        let limits = self.outbox.client.as_ref().map(|client| client.limits);
        let may_reconnect = limits.is_some_and(|limits| limits.is_v5 && limits.expiry != Some(Duration::ZERO));
        if std::mem::take(&mut self.burst) >= BURST_THRESHOLD && may_reconnect {
            self.jobs.confirm_all_acks();
            self.outbox.close(LinkCommand::Reconnect);
        }
    }

    fn update(&mut self) {
        if self.outbox.client.is_some()
            && let Some(snapshot) = self.node.inspect(MasterSnapshot::capture)
        {
            self.devices.update(&snapshot, &mut self.outbox);
        }
    }

    fn on_message(&mut self, message: BrokerMessage) {
        self.arrived += usize::from(message.ack.is_some());
        let own = message.topic.strip_prefix(&self.outbox.base).and_then(|rest| rest.strip_prefix('/'));
        match *own.unwrap_or_default().split('/').collect::<Vec<_>>() {
            ["jobs"] => return self.jobs.on_message(message),
            ["workers", _, "state"] if message.retained => self.devices.restore_worker(&message.payload),
            ["workers", level, "set"] if !message.payload.is_empty() => match self.devices.switch(level, &message) {
                Ok(control) => {
                    self.pending_switches += 1;
                    self.node.send(request(SWITCH_REQUEST_ID, Body::Control(Box::new(control))));
                }
                Err(error) => self.outbox.error(None, ErrorAnswer { task: "CONTROL".into(), ..error }),
            },
            _ if message.topic == self.birth_topic && message.payload == b"online" => self.outbox.republish(),
            _ => {}
        }
        self.outbox.acknowledge(message.ack);
    }

    fn on_answer(&mut self, Message { id, body }: Message) {
        match (id.as_ref().map_or("", RequestId::as_str), body) {
            (SWITCH_REQUEST_ID, answer) => {
                self.pending_switches = self.pending_switches.saturating_sub(1);
                match answer {
                    // Switching on a worker that is already on is not an error.
                    Body::Error(error) if error.code != ErrorCode::WrongState => self.outbox.error(None, *error),
                    _ if self.pending_switches == 0 => self.update(),
                    _ => {}
                }
            }
            (id, answer) => self.jobs.on_answer(id, answer, &self.node, &mut self.outbox),
        }
    }

    /// Publishes the remaining messages. Unless `is_persistent`, the master will not return under the same topic, so
    /// its Home Assistant devices are removed.
    fn shut_down(&mut self, link_events: &Receiver<BrokerEvent>, is_persistent: bool) {
        if self.outbox.client.is_none() && !self.outbox.is_subscribed {
            return;
        }
        self.outbox.retain(format!("{}/status", self.outbox.base), "offline".to_owned());
        if !is_persistent {
            self.outbox.remove_all();
        }
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        loop {
            self.outbox.flush(Instant::now());
            if self.outbox.is_empty() {
                self.outbox.close(LinkCommand::Shutdown);
            }
            match link_events.recv_deadline(deadline) {
                Ok(BrokerEvent::Confirmed { packet, code }) => self.outbox.on_confirmed(packet, code, Instant::now()),
                Ok(BrokerEvent::Up { client, .. }) => self.outbox.client = Some(client),
                Ok(BrokerEvent::Subscribed) => self.outbox.is_subscribed = true,
                Ok(BrokerEvent::Down(code)) => self.outbox.on_disconnected(code, Instant::now()),
                // Leave incoming jobs unacknowledged, so that the broker redelivers them after the next start.
                Ok(BrokerEvent::Message(_) | BrokerEvent::ReadUpTo(_)) => {}
                Err(_) => return,
            }
        }
    }
}

fn request(id: &str, body: Body) -> Message {
    Message { id: RequestId::new(id), body }
}

/// Converts text to the characters that Home Assistant allows in ids. If any character is replaced, a checksum keeps
/// the ids distinct.
fn slug(text: &str) -> String {
    let plain = text.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_");
    if plain == text { plain } else { format!("{plain}_{:08x}", crc32fast::hash(text.as_bytes())) }
}
