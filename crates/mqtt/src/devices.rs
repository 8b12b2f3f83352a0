//! Exposes the master and its own workers as Home Assistant devices, each with a retained state and a retained
//! discovery message.
//!
//! The states retained by the broker also record which workers were announced before this start.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mutirao_auth::forbidden;
use mutirao_core::CoreView;
use mutirao_state_machine::Identity;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Control, ControlAction, ErrorAnswer, ErrorCode, LoadReport, LoanState, MAX_NAME_BYTES, NodeEntry, Role, ServerId,
    Status, WorkerState, WorkerView, quote,
};
use serde_json::{Map, Value, json};

use crate::options::MqttOptions;
use crate::outbox::MqttOutbox;
use crate::packet::BrokerMessage;
use crate::slug;

const MAX_WORKERS: usize = 1000;

/// How often CPU and memory use are published. They change constantly, and Home Assistant stores every change.
const MACHINE_LOAD_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
enum SensorKind {
    Level,
    Percent,
    /// A counter that resets to zero after a restart.
    Total,
    Text,
    Problem,
    Connected,
}

/// A sensor's state field, entity name and kind.
type SensorSpec = (&'static str, &'static str, SensorKind);

const MASTER_SENSORS: &[SensorSpec] = &[
    ("WAITING", "Waiting jobs", SensorKind::Level),
    ("RUNNING", "Running jobs", SensorKind::Level),
    ("WORKERS", "Workers", SensorKind::Level),
    ("CPU", "CPU", SensorKind::Percent),
    ("MEMORY", "Memory", SensorKind::Percent),
    ("SATURATED", "Saturated", SensorKind::Problem),
    ("LEADER", "Cluster leader", SensorKind::Text),
    ("CLUSTER_MASTERS", "Cluster masters", SensorKind::Level),
    ("CLUSTER_WORKERS", "Cluster workers", SensorKind::Level),
    ("CLUSTER_WAITING", "Cluster waiting jobs", SensorKind::Level),
    ("CLUSTER_RUNNING", "Cluster running jobs", SensorKind::Level),
];

const WORKER_SENSORS: &[SensorSpec] = &[
    ("STATUS", "Status", SensorKind::Text),
    ("CONNECTED", "Connected", SensorKind::Connected),
    ("RUNNING", "Running jobs", SensorKind::Level),
    ("SLOTS", "Slots", SensorKind::Level),
    ("DONE", "Finished jobs", SensorKind::Total),
    ("FAILED", "Failed jobs", SensorKind::Total),
];

/// A snapshot of the master's load, peers and workers.
pub(super) struct MasterSnapshot {
    load: LoadReport,
    /// All known masters, starting with this one.
    masters: Vec<NodeEntry>,
    /// The master's own workers. Borrowed ones are announced by their lenders.
    workers: BTreeMap<ServerId, WorkerView>,
    lent: BTreeSet<ServerId>,
    drained: BTreeSet<ServerId>,
}

impl MasterSnapshot {
    pub(super) fn capture(node: CoreView<'_>, now: Time) -> MasterSnapshot {
        let mut workers = BTreeMap::new();
        let mut after = None;
        while workers.len() < MAX_WORKERS {
            let (page, more) = node.workers_after(after.as_ref(), now);
            after = page.last().map(|last| last.worker.clone());
            workers.extend(page.into_iter().filter(|it| it.owner.is_none()).map(|it| (it.worker.clone(), it)));
            if !more {
                break;
            }
        }
        let loans = node.loan_views(now).into_iter();
        let lent = loans.filter(|it| it.out && !matches!(it.status, LoanState::Proposed | LoanState::Ended));
        let lent = lent.map(|it| it.worker).collect();
        let drained = node.drained_workers().cloned().collect();
        MasterSnapshot { load: node.load().load, masters: node.masters(now), workers, lent, drained }
    }
}

struct WorkerDevice {
    name: String,
    /// When the master last listed this worker.
    last_seen: Instant,
    /// Whether the master currently lists this worker. A drained worker is listed even while it is offline.
    is_known: bool,
}

pub(super) struct HomeAssistantDevices {
    master: Identity,
    base: String,
    discovery: String,
    switches: bool,
    forget_after: Duration,
    started_at: Instant,
    workers: BTreeMap<ServerId, WorkerDevice>,
    machine_load: Option<(Instant, LoadReport)>,
}

impl HomeAssistantDevices {
    pub(super) fn new(master: Identity, base: String, options: &MqttOptions) -> HomeAssistantDevices {
        HomeAssistantDevices {
            master,
            base,
            discovery: options.discovery.clone(),
            switches: options.switches,
            forget_after: options.forget,
            started_at: Instant::now(),
            workers: BTreeMap::new(),
            machine_load: None,
        }
    }

    /// Registers a worker from its retained state, so that its device is removed if it does not come back.
    pub(super) fn restore_worker(&mut self, state: &[u8]) {
        let state: Value = serde_json::from_slice(state).unwrap_or_default();
        if let Some(id) = state["WORKER_UUID"].as_str().and_then(ServerId::new) {
            self.add(&id, state["NAME"].as_str().map(|name| quote(name, MAX_NAME_BYTES)));
        }
    }

    fn add(&mut self, id: &ServerId, name: Option<String>) {
        if self.workers.len() < MAX_WORKERS && !self.workers.contains_key(id) {
            let name = name.unwrap_or_else(|| id.tag().to_owned());
            self.workers.insert(id.clone(), WorkerDevice { name, last_seen: self.started_at, is_known: false });
        }
    }

    /// Builds the CONTROL request that drains or resumes a worker when its Home Assistant switch is toggled. `level` is
    /// the topic level that identifies the worker.
    pub(super) fn switch(&self, level: &str, message: &BrokerMessage) -> Result<Control, ErrorAnswer> {
        let bad = |detail: &str| Err(ErrorAnswer::new("", ErrorCode::BadField, detail));
        let action = match message.payload.trim_ascii() {
            _ if !self.switches => {
                return Err(forbidden(
                    "switches for turning workers on and off are disabled; enable them with --mqtt-switches",
                ));
            }
            _ if message.retained => {
                return bad("a retained message cannot change a switch; publish it without the retain flag");
            }
            b"ON" => ControlAction::Resume,
            b"OFF" => ControlAction::Drain,
            _ => return bad("expected ON or OFF"),
        };
        // Accept only ids that the node lists as workers, because CONTROL would also accept a master's id.
        let found = self.workers.iter().find(|(id, worker)| worker.is_known && slug(id.tag()) == level);
        let unknown =
            || ErrorAnswer::new("", ErrorCode::NotFound, format!("this master has no worker `{}`", quote(level, 64)));
        found.map(|(id, _)| Control { action, worker: id.clone() }).ok_or_else(unknown)
    }

    /// Publishes the device states and discovery messages that have changed.
    pub(super) fn update(&mut self, now: &MasterSnapshot, outbox: &mut MqttOutbox) {
        let state = self.master_state(now);
        let config = self.config("master", &self.base, (&self.master.name, "Master"), MASTER_SENSORS);
        outbox.retain(self.config_topic("master"), config.to_string());
        outbox.retain(format!("{}/state", self.base), state.to_string());
        now.workers.keys().chain(&now.lent).for_each(|id| self.add(id, None));
        let mut workers = std::mem::take(&mut self.workers);
        workers.retain(|id, worker| {
            let level = slug(id.tag());
            let object = format!("worker_{level}");
            let topic = format!("{}/workers/{level}", self.base);
            let view = now.workers.get(id);
            let is_lent = now.lent.contains(id);
            let is_drained = now.drained.contains(id);
            worker.is_known = view.is_some() || is_lent || is_drained;
            if worker.is_known {
                worker.last_seen = Instant::now();
            } else if worker.last_seen.elapsed() > self.forget_after {
                outbox.remove(self.config_topic(&object));
                outbox.remove(format!("{topic}/state"));
                outbox.forget_subscription(&format!("{topic}/set"));
                return false;
            }
            outbox.subscribe(format!("{topic}/set"));
            if let Some(view) = view {
                worker.name.clone_from(&view.name);
            }
            let state = json!({
                "WORKER_UUID": id.as_str(),
                "NAME": worker.name,
                "STATUS": if is_lent { "LENT" } else { view.map_or("OFFLINE", |view| view.status.as_str()) },
                "CONNECTED": is_lent || view.is_some_and(|view| view.status != WorkerState::Away),
                "ENABLED": !is_drained,
                "RUNNING": view.map(|view| view.running),
                "SLOTS": view.map(|view| view.slots),
                "DONE": view.map(|view| view.done),
                "FAILED": view.map(|view| view.failed),
            });
            outbox.retain(self.config_topic(&object), self.worker_config(&object, &topic, &worker.name).to_string());
            outbox.retain(format!("{topic}/state"), state.to_string());
            true
        });
        self.workers = workers;
    }

    fn master_state(&mut self, now: &MasterSnapshot) -> Value {
        self.machine_load.take_if(|(taken, load)| taken.elapsed() >= MACHINE_LOAD_INTERVAL || load.memory.get() == 0);
        let (_, machine) = self.machine_load.get_or_insert((Instant::now(), now.load));
        let alive = || now.masters.iter().filter(|it| it.status == Status::Alive && it.role != Some(Role::Worker));
        let sum = |metric: fn(LoadReport) -> u64| {
            alive().skip(1).filter_map(|it| it.load).map(metric).fold(metric(now.load), u64::saturating_add)
        };
        json!({
            "SERVER_ID": self.master.server_id.as_str(),
            "NAME": self.master.name,
            "WAITING": now.load.pending,
            "RUNNING": now.load.running,
            "WORKERS": now.load.workers,
            "CPU": machine.cpu.get() / 10,
            "MEMORY": machine.memory.get() / 10,
            "SATURATED": now.load.saturated,
            "LEADER": alive().find(|it| it.leads).and_then(|it| it.name.as_ref()),
            "CLUSTER_MASTERS": alive().count(),
            "CLUSTER_WORKERS": sum(|load| load.workers),
            "CLUSTER_WAITING": sum(|load| load.pending),
            "CLUSTER_RUNNING": sum(|load| load.running),
        })
    }

    fn config_topic(&self, object: &str) -> String {
        format!("{}/device/{}/{object}/config", self.discovery, slug(&self.base))
    }

    fn unique_id(&self, object: &str) -> String {
        format!("{}_{object}", slug(&self.base))
    }

    fn worker_config(&self, object: &str, topic: &str, name: &str) -> Value {
        let mut config = self.config(object, topic, (name, "Worker"), WORKER_SENSORS);
        config["device"]["via_device"] = self.unique_id("master").into();
        // By default, tell Home Assistant to remove the switch, which a previous run may have announced. A component
        // with only a `platform` key means removal.
        config["components"]["enabled"] = json!({"platform": "switch"});
        if self.switches {
            config["components"]["enabled"] = json!({
                "platform": "switch",
                "name": "Takes jobs",
                "unique_id": format!("{}_enabled", self.unique_id(object)),
                "command_topic": format!("{topic}/set"),
                "value_template": on_or_off("ENABLED"),
            });
        }
        config
    }

    /// The discovery message of a device with all its sensors.
    fn config(&self, object: &str, topic: &str, (name, model): (&str, &str), rows: &[SensorSpec]) -> Value {
        let id = self.unique_id(object);
        let version = env!("CARGO_PKG_VERSION");
        let components = rows.iter().map(|(field, name, sensor)| {
            let mut entity = match sensor {
                SensorKind::Level => json!({"state_class": "measurement"}),
                SensorKind::Percent => json!({"state_class": "measurement", "unit_of_measurement": "%"}),
                SensorKind::Total => json!({"state_class": "total_increasing"}),
                SensorKind::Text => json!({}),
                SensorKind::Problem => json!({"device_class": "problem"}),
                SensorKind::Connected => json!({"device_class": "connectivity"}),
            };
            let (platform, template) = match sensor {
                SensorKind::Problem | SensorKind::Connected => ("binary_sensor", on_or_off(field)),
                _ => ("sensor", format!("{{{{ value_json.{field} }}}}")),
            };
            let key = field.to_lowercase();
            entity["platform"] = platform.into();
            entity["name"] = (*name).into();
            entity["unique_id"] = format!("{id}_{key}").into();
            entity["value_template"] = template.into();
            (key, entity)
        });
        json!({
            "device": {"identifiers": [&id], "name": name, "manufacturer": "mutirão", "model": model},
            "origin": {"name": "mutirão", "sw_version": version},
            "availability_topic": format!("{}/status", self.base),
            "state_topic": format!("{topic}/state"),
            "components": components.collect::<Map<_, _>>(),
        })
    }
}

fn on_or_off(field: &str) -> String {
    format!("{{{{ 'ON' if value_json.{field} else 'OFF' }}}}")
}
