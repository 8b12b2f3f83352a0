//! A generated classroom program: a master or a worker with the [`Habits`] of a seed.
//!
//! It is a state machine without I/O: [`Event`]s go in, and [`Action`]s and a deadline come out. It uses only
//! `serde_json`, so it shares no mistake with our dialects, and tests with real sockets can include it by `#[path]`.

mod habits;
mod master;
mod worker;

use std::net::SocketAddr;
use std::time::Duration;

pub(crate) use habits::{Generation, Habit, Habits};
use master::Master;
use mutirao_sorted::SortedMap;
use serde_json::{Value, json};
use worker::Worker;

/// How long a program waits for an answer.
const PATIENCE: Duration = Duration::from_secs(5);

/// The number of a connection.
pub(crate) type Link = u64;

/// What happens to a program.
pub(crate) enum Event<'b> {
    /// A connection that it has dialled is open.
    Opened(Link),
    /// The bytes of one read.
    Read(Link, &'b [u8]),
    /// The other side has closed a connection, or it could not be opened.
    Closed(Link),
    /// Its deadline has come.
    Tick,
}

/// What a program wants done, in this order.
pub(crate) enum Action {
    Dial(Link, SocketAddr),
    Write(Link, Vec<u8>),
    Close(Link),
}

/// A running program.
pub(crate) struct Partner {
    wire: Wire,
    role: Role,
}

enum Role {
    Master(Master),
    Worker(Worker),
}

impl Partner {
    /// A master that listens at `me`. While some of its `tasks` wait, it asks `neighbour` for workers. While none
    /// waits, it lends to anybody.
    pub(crate) fn master(habits: Habits, me: SocketAddr, neighbour: Option<SocketAddr>, tasks: u64) -> Partner {
        Partner { wire: Wire::new(habits, me), role: Role::Master(Master::new(neighbour, tasks)) }
    }

    /// A worker of the master at `home`. Its id follows from `me`, where it listens if it has that habit.
    pub(crate) fn worker(habits: Habits, me: SocketAddr, home: SocketAddr) -> Partner {
        Partner { wire: Wire::new(habits, me), role: Role::Worker(Worker::new(home)) }
    }

    /// Gives a master one more task.
    pub(crate) fn add_task(&mut self, number: u64) {
        if let Role::Master(master) = &mut self.role {
            master.queue.push_back(number);
        }
    }

    /// Takes a connection that somebody has opened, and gives it a number.
    pub(crate) fn accept(&mut self, from: SocketAddr) -> Link {
        self.wire.add(from, None)
    }

    /// When it wants the next [`Event::Tick`], counted from its start.
    pub(crate) fn deadline(&self) -> Duration {
        match &self.role {
            Role::Master(master) => master.due,
            Role::Worker(worker) => worker.due.min(worker.beat),
        }
    }

    /// Whether a master has a result for each task that it remembers, or a worker is at home.
    pub(crate) fn is_settled(&self) -> bool {
        match &self.role {
            Role::Master(master) => master.is_done(),
            Role::Worker(worker) => worker.master == worker.home,
        }
    }

    /// Handles an event at the time `now`, counted from its start.
    pub(crate) fn handle(&mut self, event: Event<'_>, now: Duration) -> Vec<Action> {
        let wire = &mut self.wire;
        wire.now = now;
        match event {
            Event::Opened(link) => {
                let unsent = wire.links.get_mut(&link).and_then(|it| it.unsent.take());
                wire.actions.extend(unsent.map(|bytes| Action::Write(link, bytes)));
            }
            Event::Read(link, bytes) => {
                for line in wire.read(link, bytes) {
                    let is_known = match &mut self.role {
                        _ if !wire.links.contains_key(&link) => break,
                        Role::Master(master) => master.hear(link, &line, wire),
                        Role::Worker(worker) => worker.hear(link, &line, wire),
                    };
                    if !is_known && wire.has(Habit::ClosesOnUnknown) {
                        wire.close(link);
                    }
                }
            }
            Event::Closed(link) => wire.close(link),
            Event::Tick => {}
        }
        match &mut self.role {
            Role::Master(master) => master.act(wire),
            Role::Worker(worker) => worker.act(wire),
        }
        std::mem::take(&mut wire.actions)
    }
}

struct Connection {
    peer: SocketAddr,
    unread: Vec<u8>,
    /// What waits until the connection is open.
    unsent: Option<Vec<u8>>,
}

/// The connections of a program, and its way to write and read. The roles see only the official spelling.
struct Wire {
    habits: Habits,
    me: SocketAddr,
    now: Duration,
    serial: u64,
    links: SortedMap<Link, Connection>,
    actions: Vec<Action>,
}

impl Wire {
    fn new(habits: Habits, me: SocketAddr) -> Wire {
        Wire { habits, me, now: Duration::ZERO, serial: 0, links: SortedMap::new(), actions: Vec::new() }
    }

    fn has(&self, habit: Habit) -> bool {
        self.habits.has(habit)
    }

    fn add(&mut self, peer: SocketAddr, unsent: Option<Vec<u8>>) -> Link {
        self.serial += 1;
        self.links.insert(self.serial, Connection { peer, unread: Vec::new(), unsent });
        self.serial
    }

    fn dial(&mut self, to: SocketAddr) -> Link {
        let link = self.add(to, Some(Vec::new()));
        self.actions.push(Action::Dial(link, to));
        link
    }

    fn close(&mut self, link: Link) {
        self.actions.extend(self.links.remove(&link).map(|_| Action::Close(link)));
    }

    /// The messages that the program finds after this read. One that it cannot parse is null.
    fn read(&mut self, link: Link, bytes: &[u8]) -> Vec<Value> {
        let Some(Connection { unread, .. }) = self.links.get_mut(&link) else { return Vec::new() };
        unread.extend(bytes);
        if self.habits.has(Habit::NoNewline) && unread.ends_with(b"}") {
            unread.push(b'\n');
        }
        let end = unread.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let whole: Vec<u8> = unread.drain(..end).collect();
        let mut lines: Vec<&[u8]> = whole.split_inclusive(|byte| *byte == b'\n').collect();
        if self.habits.has(Habit::OneReadOneMessage) {
            unread.clear();
            lines = vec![bytes];
        } else if self.habits.has(Habit::FirstLineOnly) && !lines.is_empty() {
            unread.clear();
            lines.truncate(1);
        }
        lines.into_iter().map(|line| self.understand(serde_json::from_slice(line).unwrap_or_default())).collect()
    }

    fn understand(&self, mut line: Value) -> Value {
        let only_upper = |key: &str| (key == key.to_uppercase()).then(|| key.to_lowercase());
        let is_envelope = line.get("type").is_some();
        if self.has(Habit::UpperCase) && (is_envelope || line.get("TYPE").is_some()) {
            return respell(line, &only_upper);
        }
        if self.has(Habit::UpperCasePayload) && is_envelope {
            line["payload"] = respell(line["payload"].take(), &only_upper);
        }
        if self.has(Habit::LowerCase) && !is_envelope {
            let is_lower = |key: &str| ["ip", "port", "needed"].contains(&key);
            line = respell(line, &|key| Some(if is_lower(key) { key.to_owned() } else { key.to_uppercase() }));
            change_words(&mut line, str::to_uppercase);
        }
        line
    }

    fn send(&mut self, link: Link, mut line: Value) {
        let upper = |key: &str| Some(key.to_uppercase());
        let is_envelope = line.get("type").is_some();
        if self.has(Habit::ExtraKeys) {
            line["team"] = json!(7);
        }
        if self.has(Habit::ExtraPayloadKeys) {
            line["payload"]["team"] = json!(7);
        }
        if is_envelope && self.has(Habit::UpperCase) {
            line["type"] = json!(text(&line["type"]).to_uppercase());
            line = respell(line, &upper);
        } else if is_envelope && self.has(Habit::UpperCasePayload) {
            line["payload"] = respell(line["payload"].take(), &upper);
        } else if self.has(Habit::LowerCase) {
            change_words(&mut line, str::to_lowercase);
            line = respell(line, &|key| Some(key.to_lowercase()));
        }
        let bytes = format!("{line}{}", if self.has(Habit::NoNewline) { "" } else { "\n" }).into_bytes();
        match self.links.get_mut(&link) {
            Some(Connection { unsent: Some(unsent), .. }) => unsent.extend(bytes),
            Some(_) => self.actions.push(Action::Write(link, bytes)),
            None => {}
        }
    }

    fn new_id(&mut self) -> String {
        self.serial += 1;
        uuid(self.me, self.serial)
    }

    /// An envelope of its generation. `about` is the message that it answers, or has only the receiver as `source`.
    fn envelope(&mut self, kind: &str, payload: Value, about: &Value, role: &str) -> Value {
        let mut line = json!({ "type": kind, "payload": payload });
        if !self.has(Habit::NoRequestId) {
            let prefix = if self.has(Habit::IdsWithPrefix) { "request-" } else { "" };
            let new = json!(format!("{prefix}{}", self.new_id()));
            line["request_id"] = about.get("request_id").cloned().unwrap_or(new);
        }
        if self.habits.generation == Generation::Of2026_2 {
            line["version"] = json!("sd_2026_2_v1");
            line["message_id"] = json!(self.new_id());
            line["timestamp_ms"] = json!(1_800_000_000_000 + self.now.as_millis() as u64);
            line["source"] = party(self.me, role);
            line["destination"] = about["source"].clone();
        }
        line
    }

    /// The address that it gives as its own.
    fn announced(&self) -> SocketAddr {
        if self.has(Habit::AnnouncesAnyAddress) {
            return ([0, 0, 0, 0], self.me.port()).into();
        }
        if self.has(Habit::AnnouncesLoopback) { ([127, 0, 0, 1], self.me.port()).into() } else { self.me }
    }

    fn worker_key(&self) -> &'static str {
        if self.has(Habit::OwnKeys) { "worker_uuid" } else { "worker_id" }
    }

    /// Adds an address to a payload of 2026/1, under keys that begin with `name`. `None` is written as empty text.
    fn with_address(&self, mut payload: Value, name: &str, address: Option<SocketAddr>) -> Value {
        if self.has(Habit::OwnKeys) {
            payload[format!("{name}_host")] = place(address)["ip"].take();
            payload[format!("{name}_port")] = place(address)["port"].take();
        } else {
            payload[format!("{name}_address")] = json!(address.map(|it| it.to_string()).unwrap_or_default());
        }
        payload
    }

    fn address_in(&self, payload: &Value, name: &str) -> Option<SocketAddr> {
        match self.has(Habit::OwnKeys) {
            true => address(payload, &format!("{name}_host"), &format!("{name}_port")),
            false => text(&payload[format!("{name}_address")]).parse().ok(),
        }
    }

    /// The first part of the keys for the way home in `command_release`.
    fn home_key(&self) -> &'static str {
        if self.has(Habit::OwnKeys) { "return_to_master" } else { "original_master" }
    }

    /// The type of an envelope in lower case, or the control word of another message. Empty for another generation.
    fn kind(&self, line: &Value) -> String {
        let generation = self.habits.generation;
        if (generation == Generation::Of2026_2) != line.get("version").is_some() {
            return String::new();
        }
        if generation != Generation::Of2025_2 && line.get("type").is_some() {
            return text(&line["type"]).to_lowercase();
        }
        let word = ["STATUS", "RESPONSE", "WORKER", "TASK"].iter().find_map(|key| line.get(key));
        let word = word.map_or("", text);
        let of_2025_2 = ["WORKER_REQUEST", "COMMAND_RELEASE", "REDIRECT", "RETURN"].contains(&word);
        if of_2025_2 && generation != Generation::Of2025_2 { String::new() } else { word.to_owned() }
    }
}

/// Changes or drops the keys at all levels.
fn respell(value: Value, change: &dyn Fn(&str) -> Option<String>) -> Value {
    match value {
        Value::Object(fields) => {
            fields.into_iter().filter_map(|(key, value)| Some((change(&key)?, respell(value, change)))).collect()
        }
        Value::Array(items) => items.into_iter().map(|item| respell(item, change)).collect(),
        other => other,
    }
}

fn change_words(line: &mut Value, change: fn(&str) -> String) {
    for key in ["STATUS", "RESPONSE", "WORKER", "TASK"] {
        if let Some(Value::String(word)) = line.get_mut(key) {
            *word = change(word);
        }
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn address(object: &Value, host: &str, port: &str) -> Option<SocketAddr> {
    format!("{}:{}", text(&object[host]), object[port]).parse().ok()
}

/// An address as 2025/2 writes it.
fn place(address: Option<SocketAddr>) -> Value {
    json!({ "ip": address.map(|it| it.ip().to_string()).unwrap_or_default(), "port": address.map(|it| it.port()) })
}

/// A UUID of version 4. Number 0 is the id of the program at this address.
fn uuid(of: SocketAddr, number: u64) -> String {
    let hash = of.to_string().bytes().fold(0, |hash, byte| habits::mix(hash ^ u64::from(byte)));
    format!("{:08x}-0000-4000-8000-{number:012x}", hash >> 32)
}

/// The program at an address, as 2026/2 names it.
fn party(at: SocketAddr, role: &str) -> Value {
    let id = uuid(at, 0);
    let number = u64::from_str_radix(&id[..8], 16).unwrap_or_default() % 99 + 1;
    let label = if role == "worker" { format!("01_worker_{number:02}") } else { format!("{number:02}") };
    json!({ "group_label": "grupo_07", "node_id": id, "node_label": format!("grupo_07_master_{label}"), "node_role": role })
}

/// A master of 2026/2 with its address.
fn located(mut party: Value, at: SocketAddr) -> Value {
    party["host"] = json!(at.ip().to_string());
    party["port"] = json!(at.port());
    party
}
