//! Shared values, in every world that has all kinds of faults. Clients publish, delete and read a few keys at any
//! master, and watch them on the same connection.
//!
//! Laws:
//!
//! 1. **Values are genuine.** A version has one value, and a client has published that for this key.
//! 2. **Nothing goes back.** On one connection, a read is not older than what came before its request, and a write
//!    beats all of that, whatever the clocks say.
//! 3. **The masters of a cluster converge.** After the faults they are ready, and have the same values and tombstones.
//! 4. **Acknowledged writes stay.** In the end each key has its highest acknowledged version or a later one, unless a
//!    disk was lost. Values that expire are gone.
//! 5. **Watchers catch up.** In the end each knows exactly the values of its master.

use std::time::Duration;

use mutirao_peers::values::Table;
use mutirao_sorted::SortedMap;
use mutirao_wire::shared::PIECE_BYTES;
use serde_json::{Value, json};

use super::client::{Asked, Client, Next, Request};
use super::context::{Check, Context};
use super::network::Host;
use super::oracle::{Oracle, View};

const KEYS: usize = 6;

/// What all keys of the clients begin with. Drains are shared values too.
const PREFIX: &str = "key-";

const PATIENCE: Duration = Duration::from_secs(5);

/// Versions as text, by key. A later version is greater.
type Versions = SortedMap<String, String>;

/// Collects what the clients do and hear, and checks all laws but the second.
#[derive(Default)]
pub(super) struct Values {
    /// The key and the length of each value that was sent. A value begins with its place in this list.
    written: Vec<(String, usize)>,
    /// The place of the value of each version that was seen.
    contents: SortedMap<String, usize>,
    /// The highest version that each master has acknowledged, by master and key.
    acknowledged: SortedMap<(Host, String), String>,
    /// For each client that watches: its master, and the values that it knows.
    watchers: SortedMap<Host, (Host, Versions)>,
}

impl Values {
    /// Makes a value that is unlike all others.
    fn new_value(&mut self, key: &str, padding: usize) -> String {
        let value = format!("{} {}", self.written.len(), "x".repeat(padding));
        self.written.push((key.to_owned(), value.len()));
        value
    }

    /// Checks law 1 for a value of `size` bytes that begins with `start`.
    fn seen(&mut self, key: &str, version: &str, start: &str, size: usize) -> Check {
        let place = start.split(' ').next().and_then(|place| place.parse::<usize>().ok());
        let is_written = |place: &usize| self.written.get(*place).is_some_and(|it| it.0 == key && it.1 == size);
        let Some(place) = place.filter(is_written) else {
            return Err(format!("{key} has a value in version {version} that nobody has published"));
        };
        if *self.contents.entry(version.to_owned()).or_insert(place) != place {
            return Err(format!("{key} has two values in version {version}"));
        }
        Ok(())
    }

    /// What one master still lacks for the laws 4 and 5.
    fn lacks(&self, host: Host, cluster: &[Host], table: &Table, see: &View<'_>) -> Vec<String> {
        let mut missing = Vec::new();
        let all: Versions = table.all().map(|it| (it.key.to_string(), it.version.to_string())).collect();
        let has_lost_disks = see.machines.iter().any(|machine| machine.disk.was_lost);
        for ((writer, key), version) in self.acknowledged.iter().filter(|_| !has_lost_disks) {
            if cluster.contains(writer) && all.get(key).is_none_or(|own| own < version) {
                missing.push(format!("master {host} lacks {key}, which was acknowledged in version {version}"));
            }
        }
        if let Some(record) = table.all().find(|record| record.expires.is_some()) {
            missing.push(format!("{} has not expired at master {host}", record.key));
        }
        let is_watched = |key: &str| key.starts_with(PREFIX) && table.live().contains_key(key);
        let live: Versions = all.into_iter().filter(|(key, _)| is_watched(key)).collect();
        for (client, (_, known)) in self.watchers.iter().filter(|(_, (master, _))| *master == host) {
            if *known != live {
                missing.push(format!("watcher {client} knows {known:?}, but master {host} has {live:?}"));
            }
        }
        missing
    }
}

impl Oracle for Values {
    fn survey(&mut self, see: &View<'_>) -> Result<Vec<String>, String> {
        let mut missing = Vec::new();
        let table_of = |host: Host| see.machines[host].node()?.values();
        for host in (0..see.plan.masters).filter(|_| see.calm.is_some()) {
            let machine = &see.machines[host];
            let Some((node, table)) = machine.node().zip(table_of(host)) else { continue };
            if node.readiness(machine.clock.at(see.now)).contains(&("values", false)) {
                missing.push(format!("master {host} still waits for the values of others"));
            }
            for record in table.live().values().filter(|record| record.key.starts_with(PREFIX)) {
                let value = String::from_utf8_lossy(record.value.as_deref().unwrap_or_default());
                self.seen(&record.key, &record.version.to_string(), &value, value.len())?;
            }
            let cluster = see.plan.cluster_of(host);
            if table_of(cluster[0]).is_some_and(|first| first.digest != table.digest) {
                missing.push(format!("the masters {} and {host} have different values", cluster[0]));
            }
            missing.extend(self.lacks(host, &cluster, table, see));
        }
        Ok(missing)
    }
}

/// What a request of a [`ValueClient`] is about.
pub(super) enum About {
    Watch,
    /// A piece of a long value, which ends at this offset.
    Piece {
        key: String,
        end: usize,
    },
    /// `floor`: the highest version of any key that the client had seen on this connection.
    Write {
        key: String,
        floor: String,
    },
    /// `floor`: the same, of this key.
    Read {
        key: String,
        floor: String,
    },
}

/// Writes all through the faults, and reads until the end.
pub(super) struct ValueClient {
    host: Host,
    asked: u64,
    is_calm: bool,
    /// Whether a master has answered since the faults ended. Before that, a write may be on its way.
    is_answered: bool,
    connection: Connection,
}

/// What a client knows for as long as it has one connection, and so talks to one process.
#[derive(Default)]
struct Connection {
    is_watching: bool,
    seen: Versions,
    /// The key and the size so far of a long value whose last piece is to be sent.
    upload: Option<(String, usize)>,
}

impl ValueClient {
    pub(super) fn new(host: Host) -> ValueClient {
        ValueClient { host, asked: 0, is_calm: false, is_answered: false, connection: Connection::default() }
    }

    fn next_request(&mut self, context: &mut Context) -> (Value, About) {
        let Context { dice, oracles, .. } = context;
        let Connection { is_watching, seen, upload } = &mut self.connection;
        if !std::mem::replace(is_watching, true) {
            oracles.values.watchers.remove(&self.host);
            return (json!({ "TASK": "WATCH", "PREFIX": PREFIX }), About::Watch);
        }
        let floor = seen.values().max().cloned().unwrap_or_default();
        if let Some((key, offset)) = upload.take() {
            let line = json!({ "TASK": "PUBLISH", "KEY": key, "OFFSET": offset, "VALUE": "x".repeat(100) });
            return (line, About::Write { key, floor });
        }
        let key = format!("{PREFIX}{}", dice.pick(KEYS));
        let mut line = json!({ "TASK": "PUBLISH", "KEY": key });
        match dice.pick(100) {
            choice if choice < 40 || self.is_calm => {
                let floor = seen.get(&key).cloned().unwrap_or_default();
                return (json!({ "TASK": "READ", "KEY": key }), About::Read { key, floor });
            }
            40 => {
                let mut value = oracles.values.new_value(&key, PIECE_BYTES);
                value.truncate(value.len() - 100);
                line["VALUE"] = json!(value);
                line["MORE"] = json!(true);
                return (line, About::Piece { key, end: value.len() });
            }
            41..52 => line["DELETE"] = json!(true),
            52..64 => {
                line["VALUE"] = json!(oracles.values.new_value(&key, 0));
                line["TTL_MS"] = json!(dice.between(1, 5000));
            }
            _ => line["VALUE"] = json!(oracles.values.new_value(&key, dice.pick(30))),
        }
        (line, About::Write { key, floor })
    }

    /// Takes note of a line that names a version: an answer or a change.
    fn learn(&mut self, line: &Value, values: &mut Values) -> Check {
        let (Some(key), Some(version)) = (line["KEY"].as_str(), line["VERSION"].as_str()) else { return Ok(()) };
        if let (Some(start), Some(size)) = (line["VALUE"].as_str(), line["SIZE"].as_u64()) {
            values.seen(key, version, start, size as usize)?;
        }
        raise(self.connection.seen.entry(key.to_owned()).or_default(), version);
        match (line["EVENT"].as_str(), values.watchers.get_mut(&self.host)) {
            (Some("PUBLISHED"), Some((_, known))) => _ = known.insert(key.to_owned(), version.to_owned()),
            (Some("REMOVED"), Some((_, known))) => _ = known.remove(key),
            _ => {}
        }
        Ok(())
    }
}

fn raise(highest: &mut String, version: &str) {
    if highest.as_str() < version {
        version.clone_into(highest);
    }
}

impl Client for ValueClient {
    type About = About;

    fn server(&mut self, connected: Option<Host>, context: &mut Context) -> Host {
        match connected {
            Some(master) if self.is_calm || !context.dice.chance(15) => master,
            _ => {
                let master = context.dice.pick(context.plan.masters);
                if connected != Some(master) {
                    self.connection = Connection::default();
                    context.oracles.values.watchers.remove(&self.host);
                }
                master
            }
        }
    }

    fn ask(&mut self, context: &mut Context) -> Option<Request<About>> {
        let (mut line, about) = self.next_request(context);
        self.asked += 1;
        line["ID"] = json!(self.asked.to_string());
        Some(Request { line, patience: PATIENCE, about })
    }

    fn heard(&mut self, line: &Value, asked: Option<&Asked<About>>, context: &mut Context) -> Result<Next, String> {
        let values = &mut context.oracles.values;
        self.learn(line, values)?;
        let Some(Asked { about, server, .. }) = asked else { return Ok(Next::Wait) };
        let version = line["VERSION"].as_str().unwrap_or_default();
        match about {
            _ if line["RESPONSE"] != "OK" => {}
            About::Watch => _ = values.watchers.insert(self.host, (*server, Versions::new())),
            About::Piece { key, end } => self.connection.upload = Some((key.clone(), *end)),
            About::Write { key, floor } if version <= floor.as_str() => {
                return Err(format!("master {server} gives {key} the version {version}, but has shown {floor} before"));
            }
            About::Write { key, .. } => raise(values.acknowledged.entry((*server, key.clone())).or_default(), version),
            About::Read { key, floor } if version < floor.as_str() => {
                return Err(format!("master {server} reads {key} in version {version}, but has shown {floor} before"));
            }
            About::Read { .. } => {}
        }
        self.is_answered = self.is_calm && matches!(about, About::Read { .. });
        let pause = context.dice.duration(Duration::ZERO, context.plan.interval * 2);
        Ok(Next::Ask(context.now + pause))
    }

    fn calm(&mut self, _: &mut Context) {
        self.is_calm = true;
    }

    fn missing(&self) -> Option<String> {
        (!self.is_answered).then(|| "no master has answered a read of a value".to_owned())
    }
}
