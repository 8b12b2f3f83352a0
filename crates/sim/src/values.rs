//! Checks shared values, in every simulation that injects all kinds of faults. Clients publish, delete and read a few
//! keys at any master, and watch them on the same connection.
//!
//! Invariants:
//!
//! 1. **Values are genuine.** Each version has exactly one value, which a client has published for that key.
//! 2. **Versions are monotonic.** On one connection, a read is not older than anything received before its request, and
//!    a write gets a newer version than all of that, whatever the clocks say.
//! 3. **The masters of a cluster converge.** After the faults they are ready, and have the same values and tombstones.
//! 4. **Acknowledged writes are durable.** Eventually each key has its highest acknowledged version or a later one,
//!    unless a disk was lost. Expired values are removed.
//! 5. **Watchers catch up.** Eventually each watcher has exactly the same values as its master.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_peers::values::ValueTable;
use mutirao_wire::shared::PIECE_BYTES;
use serde_json::{Value, json};

use super::client::{ClientAction, ClientRequest, SentRequest, SimClient};
use super::context::{InvariantResult, SimContext};
use super::network::HostId;
use super::oracle::{Oracle, WorldView};

const KEYS: usize = 6;

/// The prefix of all client keys. It separates them from drains, which are shared values too.
const PREFIX: &str = "key-";

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Maps keys to version strings. Later versions sort higher.
type VersionsByKey = BTreeMap<String, String>;

/// Collects the clients' writes and answers, and checks all invariants except monotonicity, which the clients check.
#[derive(Default)]
pub(super) struct ValuesOracle {
    /// The key and the length of each value that was sent. A value begins with its index in this list.
    written: Vec<(String, usize)>,
    /// For each version seen, the index of its value in `written`.
    contents: BTreeMap<String, usize>,
    /// The highest version that each master has acknowledged, by master and key.
    acknowledged: BTreeMap<(HostId, String), String>,
    /// For each watching client: its master, and the versions that it has received.
    watchers: BTreeMap<HostId, (HostId, VersionsByKey)>,
}

impl ValuesOracle {
    /// Generates a unique value for `key`.
    fn new_value(&mut self, key: &str, padding: usize) -> String {
        let value = format!("{} {}", self.written.len(), "x".repeat(padding));
        self.written.push((key.to_owned(), value.len()));
        value
    }

    /// Checks that a client has published this value, which has `size` bytes and begins with `start`.
    fn check_genuine(&mut self, key: &str, version: &str, start: &str, size: usize) -> InvariantResult {
        let index = start.split(' ').next().and_then(|index| index.parse::<usize>().ok());
        let is_written = |index: &usize| self.written.get(*index).is_some_and(|it| it.0 == key && it.1 == size);
        let Some(index) = index.filter(is_written) else {
            return Err(format!("{key} has a value in version {version} that nobody has published"));
        };
        if *self.contents.entry(version.to_owned()).or_insert(index) != index {
            return Err(format!("{key} has two values in version {version}"));
        }
        Ok(())
    }

    /// Describes the acknowledged writes, expiries and watcher updates that are still outstanding at one master.
    fn unconverged(&self, host: HostId, cluster: &[HostId], table: &ValueTable, world: &WorldView<'_>) -> Vec<String> {
        let mut missing = Vec::new();
        let all: VersionsByKey = table.all().map(|it| (it.key.to_string(), it.version.to_string())).collect();
        let has_lost_disks = world.machines.iter().any(|machine| machine.disk.was_lost);
        for ((writer, key), version) in self.acknowledged.iter().filter(|_| !has_lost_disks) {
            if cluster.contains(writer) && all.get(key).is_none_or(|own| own < version) {
                missing.push(format!("master {host} lacks {key}, which was acknowledged in version {version}"));
            }
        }
        // The parts of batches outlast a simulation.
        let mut records = table.all().filter(|record| !record.key.starts_with(mutirao_wire::batch::PART_PREFIX));
        if let Some(record) = records.find(|record| record.expires.is_some()) {
            missing.push(format!("{} has not expired at master {host}", record.key));
        }
        let is_watched = |key: &str| key.starts_with(PREFIX) && table.live().contains_key(key);
        let live: VersionsByKey = all.into_iter().filter(|(key, _)| is_watched(key)).collect();
        for (client, (_, known)) in self.watchers.iter().filter(|(_, (master, _))| *master == host) {
            if *known != live {
                missing.push(format!("watcher {client} knows {known:?}, but master {host} has {live:?}"));
            }
        }
        missing
    }
}

impl Oracle for ValuesOracle {
    fn check_periodically(&mut self, world: &WorldView<'_>) -> Result<Vec<String>, String> {
        let mut missing = Vec::new();
        let table_of = |host: HostId| world.machines[host].node()?.values();
        for host in (0..world.plan.masters).filter(|_| world.faults_stopped_at.is_some()) {
            let machine = &world.machines[host];
            let Some((node, table)) = machine.node().zip(table_of(host)) else { continue };
            if node.readiness(machine.clock.at(world.now)).contains(&("values", false)) {
                missing.push(format!("master {host} still waits for the values of others"));
            }
            for record in table.live().values().filter(|record| record.key.starts_with(PREFIX)) {
                let value = String::from_utf8_lossy(record.value.as_deref().unwrap_or_default());
                self.check_genuine(&record.key, &record.version.to_string(), &value, value.len())?;
            }
            let cluster = world.plan.cluster_of(host);
            if table_of(cluster[0]).is_some_and(|first| first.digest != table.digest) {
                missing.push(format!("the masters {} and {host} have different values", cluster[0]));
            }
            missing.extend(self.unconverged(host, &cluster, table, world));
        }
        Ok(missing)
    }
}

/// The operation that a request of a [`ValueClient`] performs.
pub(super) enum ValueOperation {
    Watch,
    /// Uploads one chunk of a long value. `end` is the offset after the chunk.
    Piece {
        key: String,
        end: usize,
    },
    /// A write. `floor` is the highest version of any key that the client had seen on this connection.
    Write {
        key: String,
        floor: String,
    },
    /// A read. `floor` is the highest version of this key that the client had seen on this connection.
    Read {
        key: String,
        floor: String,
    },
}

/// A client that writes shared values throughout the faults, and reads them until the end.
#[derive(Default)]
pub(super) struct ValueClient {
    host: HostId,
    faults_stopped: bool,
    /// Whether a master has answered a read since the faults stopped. Until then, a write may still be in flight.
    is_answered: bool,
    connection: ValueSession,
}

/// Client state that lasts for one connection, and therefore refers to one master process.
#[derive(Default)]
struct ValueSession {
    is_watching: bool,
    seen: VersionsByKey,
    /// A partial upload that still needs its last chunk: the key, and the number of bytes sent so far.
    upload: Option<(String, usize)>,
}

impl ValueClient {
    pub(super) fn new(host: HostId) -> ValueClient {
        ValueClient { host, ..ValueClient::default() }
    }

    fn choose_request(&mut self, context: &mut SimContext) -> (Value, ValueOperation) {
        let SimContext { rng, oracles, .. } = context;
        let ValueSession { is_watching, seen, upload } = &mut self.connection;
        if !std::mem::replace(is_watching, true) {
            oracles.values.watchers.remove(&self.host);
            return (json!({ "TASK": "WATCH", "PREFIX": PREFIX }), ValueOperation::Watch);
        }
        let floor = seen.values().max().cloned().unwrap_or_default();
        if let Some((key, offset)) = upload.take() {
            let line = json!({ "TASK": "PUBLISH", "KEY": key, "OFFSET": offset, "VALUE": "x".repeat(100) });
            return (line, ValueOperation::Write { key, floor });
        }
        let key = format!("{PREFIX}{}", rng.pick(KEYS));
        let mut line = json!({ "TASK": "PUBLISH", "KEY": key });
        match rng.pick(100) {
            choice if choice < 40 || self.faults_stopped => {
                let floor = seen.get(&key).cloned().unwrap_or_default();
                return (json!({ "TASK": "READ", "KEY": key }), ValueOperation::Read { key, floor });
            }
            40 => {
                let mut value = oracles.values.new_value(&key, PIECE_BYTES);
                value.truncate(value.len() - 100);
                line["VALUE"] = json!(value);
                line["MORE"] = json!(true);
                return (line, ValueOperation::Piece { key, end: value.len() });
            }
            41..52 => line["DELETE"] = json!(true),
            52..64 => {
                line["VALUE"] = json!(oracles.values.new_value(&key, 0));
                line["TTL_MS"] = json!(rng.between(1, 5000));
            }
            _ => line["VALUE"] = json!(oracles.values.new_value(&key, rng.pick(30))),
        }
        (line, ValueOperation::Write { key, floor })
    }

    /// Records the version in an answer or a change event.
    fn record_version(&mut self, line: &Value, values: &mut ValuesOracle) -> InvariantResult {
        let (Some(key), Some(version)) = (line["KEY"].as_str(), line["VERSION"].as_str()) else { return Ok(()) };
        if let (Some(start), Some(size)) = (line["VALUE"].as_str(), line["SIZE"].as_u64()) {
            values.check_genuine(key, version, start, size as usize)?;
        }
        update_max(self.connection.seen.entry(key.to_owned()).or_default(), version);
        match (line["EVENT"].as_str(), values.watchers.get_mut(&self.host)) {
            (Some("PUBLISHED"), Some((_, known))) => _ = known.insert(key.to_owned(), version.to_owned()),
            (Some("REMOVED"), Some((_, known))) => _ = known.remove(key),
            _ => {}
        }
        Ok(())
    }
}

fn update_max(highest: &mut String, version: &str) {
    if highest.as_str() < version {
        version.clone_into(highest);
    }
}

impl SimClient for ValueClient {
    type Operation = ValueOperation;

    fn choose_server(&mut self, connected: Option<HostId>, context: &mut SimContext) -> HostId {
        match connected {
            Some(master) if self.faults_stopped || !context.rng.chance(15) => master,
            _ => {
                let master = context.rng.pick(context.plan.masters);
                if connected != Some(master) {
                    self.connection = ValueSession::default();
                    context.oracles.values.watchers.remove(&self.host);
                }
                master
            }
        }
    }

    fn next_request(&mut self, context: &mut SimContext) -> Option<ClientRequest<ValueOperation>> {
        let (line, operation) = self.choose_request(context);
        Some(ClientRequest { line, timeout: ANSWER_TIMEOUT, operation })
    }

    fn on_message(
        &mut self,
        line: &Value,
        asked: Option<&SentRequest<ValueOperation>>,
        context: &mut SimContext,
    ) -> Result<ClientAction, String> {
        let values = &mut context.oracles.values;
        self.record_version(line, values)?;
        let Some(SentRequest { operation, server, .. }) = asked else { return Ok(ClientAction::Wait) };
        let version = line["VERSION"].as_str().unwrap_or_default();
        match operation {
            _ if line["RESPONSE"] != "OK" => {}
            ValueOperation::Watch => _ = values.watchers.insert(self.host, (*server, VersionsByKey::new())),
            ValueOperation::Piece { key, end } => self.connection.upload = Some((key.clone(), *end)),
            ValueOperation::Write { key, floor } if version <= floor.as_str() => {
                return Err(format!("master {server} gives {key} the version {version}, but has shown {floor} before"));
            }
            ValueOperation::Write { key, .. } => {
                update_max(values.acknowledged.entry((*server, key.clone())).or_default(), version)
            }
            ValueOperation::Read { key, floor } if version < floor.as_str() => {
                return Err(format!("master {server} reads {key} in version {version}, but has shown {floor} before"));
            }
            ValueOperation::Read { .. } => {}
        }
        self.is_answered = self.faults_stopped && matches!(operation, ValueOperation::Read { .. });
        let pause = context.rng.duration(Duration::ZERO, context.plan.interval * 2);
        Ok(ClientAction::SendAt(context.now + pause))
    }

    fn on_faults_stopped(&mut self, _: &mut SimContext) {
        self.faults_stopped = true;
    }

    fn waiting_for(&self) -> Option<String> {
        (!self.is_answered).then(|| "no master has answered a read of a value".to_owned())
    }
}
