//! The master and its own workers as devices of Home Assistant: each has a retained state and a retained discovery
//! message.
//!
//! The broker's retained states are also the memory of which workers were announced before this start.

use std::time::{Duration, Instant};

use mutirao_auth::forbidden;
use mutirao_core::CoreView;
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::Identity;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Control, ControlAction, ErrorAnswer, ErrorCode, LoadReport, LoanState, MAX_NAME_BYTES, NodeEntry, Role, ServerId,
    Status, WorkerState, WorkerView, quote,
};
use serde_json::{Map, Value, json};

use crate::options::MqttOptions;
use crate::outbox::Outbox;
use crate::packet::Delivery;
use crate::slug;

const MAX_WORKERS: usize = 1000;

/// The CPU and the memory change all the time, and Home Assistant stores every change.
const MACHINE_EVERY: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
enum Sensor {
    Level,
    Percent,
    /// Grows, and begins at zero again after a restart.
    Total,
    Text,
    Problem,
    Connected,
}

/// The field of the state, the name of the entity, and its kind.
type Row = (&'static str, &'static str, Sensor);

const MASTER: &[Row] = &[
    ("WAITING", "Waiting jobs", Sensor::Level),
    ("RUNNING", "Running jobs", Sensor::Level),
    ("WORKERS", "Workers", Sensor::Level),
    ("CPU", "CPU", Sensor::Percent),
    ("MEMORY", "Memory", Sensor::Percent),
    ("SATURATED", "Saturated", Sensor::Problem),
    ("LEADER", "Cluster leader", Sensor::Text),
    ("CLUSTER_MASTERS", "Cluster masters", Sensor::Level),
    ("CLUSTER_WORKERS", "Cluster workers", Sensor::Level),
    ("CLUSTER_WAITING", "Cluster waiting jobs", Sensor::Level),
    ("CLUSTER_RUNNING", "Cluster running jobs", Sensor::Level),
];

const WORKER: &[Row] = &[
    ("STATUS", "Status", Sensor::Text),
    ("CONNECTED", "Connected", Sensor::Connected),
    ("RUNNING", "Running jobs", Sensor::Level),
    ("SLOTS", "Slots", Sensor::Level),
    ("DONE", "Finished jobs", Sensor::Total),
    ("FAILED", "Failed jobs", Sensor::Total),
];

/// What the node knows at one moment.
pub(super) struct Snapshot {
    load: LoadReport,
    /// This master first.
    masters: Vec<NodeEntry>,
    /// Without borrowed ones, which their owners announce.
    workers: SortedMap<ServerId, WorkerView>,
    lent: SortedSet<ServerId>,
    drained: SortedSet<ServerId>,
}

impl Snapshot {
    pub(super) fn of(node: CoreView<'_>, now: Time) -> Snapshot {
        let mut workers = SortedMap::new();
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
        Snapshot { load: node.load().load, masters: node.masters(now), workers, lent, drained }
    }
}

struct Worker {
    name: String,
    /// When the node last knew it.
    seen: Instant,
    /// Whether the node knows it now. A drained worker is known even while it is off.
    is_known: bool,
}

pub(super) struct Devices {
    master: Identity,
    base: String,
    discovery: String,
    switches: bool,
    forget: Duration,
    began: Instant,
    workers: SortedMap<ServerId, Worker>,
    machine: Option<(Instant, LoadReport)>,
}

impl Devices {
    pub(super) fn new(master: Identity, base: String, options: &MqttOptions) -> Devices {
        let discovery = options.discovery.clone();
        let switches = options.switches;
        let forget = options.forget;
        let began = Instant::now();
        let workers = SortedMap::new();
        Devices { master, base, discovery, switches, forget, began, workers, machine: None }
    }

    /// Takes the retained state of a worker, so that the worker is removed if it does not come back.
    pub(super) fn remember(&mut self, state: &[u8]) {
        let state: Value = serde_json::from_slice(state).unwrap_or_default();
        if let Some(id) = state["WORKER_UUID"].as_str().and_then(ServerId::new) {
            self.add(&id, state["NAME"].as_str().map(|name| quote(name, MAX_NAME_BYTES)));
        }
    }

    fn add(&mut self, id: &ServerId, name: Option<String>) {
        if self.workers.len() < MAX_WORKERS && !self.workers.contains_key(id) {
            let name = name.unwrap_or_else(|| id.tag().to_owned());
            self.workers.insert(id.clone(), Worker { name, seen: self.began, is_known: false });
        }
    }

    /// The request for a message to the switch of the worker whose topics have this `level`.
    pub(super) fn switch(&self, level: &str, message: &Delivery) -> Result<Control, ErrorAnswer> {
        let bad = |detail: &str| Err(ErrorAnswer::new("", ErrorCode::BadField, detail));
        let action = match message.payload.trim_ascii() {
            _ if !self.switches => return Err(forbidden("the switches are off; see --mqtt-switches")),
            _ if message.retained => {
                return bad("a retained message switches nothing; publish it without the retain flag");
            }
            b"ON" => ControlAction::Resume,
            b"OFF" => ControlAction::Drain,
            _ => return bad("expected ON or OFF"),
        };
        // Only ids that the node has listed as workers: CONTROL would also take that of a master.
        let found = self.workers.iter().find(|(id, worker)| worker.is_known && slug(id.tag()) == level);
        let unknown = || ErrorAnswer::new("", ErrorCode::NotFound, format!("no worker `{}` is here", quote(level, 64)));
        found.map(|(id, _)| Control { action, worker: id.clone() }).ok_or_else(unknown)
    }

    /// Publishes what has changed.
    pub(super) fn update(&mut self, now: &Snapshot, outbox: &mut Outbox) {
        let state = self.state_of_master(now);
        let config = self.config("master", &self.base, (&self.master.name, "Master"), MASTER);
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
                worker.seen = Instant::now();
            } else if worker.seen.elapsed() > self.forget {
                outbox.remove(self.config_topic(&object));
                outbox.remove(format!("{topic}/state"));
                outbox.unfollow(&format!("{topic}/set"));
                return false;
            }
            outbox.follow(format!("{topic}/set"));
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
            outbox.retain(self.config_topic(&object), self.config_of_worker(&object, &topic, &worker.name).to_string());
            outbox.retain(format!("{topic}/state"), state.to_string());
            true
        });
        self.workers = workers;
    }

    fn state_of_master(&mut self, now: &Snapshot) -> Value {
        self.machine.take_if(|(taken, load)| taken.elapsed() >= MACHINE_EVERY || load.memory.get() == 0);
        let (_, machine) = self.machine.get_or_insert((Instant::now(), now.load));
        let alive = || now.masters.iter().filter(|it| it.status == Status::Alive && it.role != Some(Role::Worker));
        let sum = |figure: fn(LoadReport) -> u64| {
            alive().skip(1).filter_map(|it| it.load).map(figure).fold(figure(now.load), u64::saturating_add)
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

    fn config_of_worker(&self, object: &str, topic: &str, name: &str) -> Value {
        let mut config = self.config(object, topic, (name, "Worker"), WORKER);
        config["device"]["via_device"] = self.unique_id("master").into();
        // A component with nothing but its platform removes the entity that an earlier start may have announced.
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
    fn config(&self, object: &str, topic: &str, (name, model): (&str, &str), rows: &[Row]) -> Value {
        let id = self.unique_id(object);
        let version = env!("CARGO_PKG_VERSION");
        let components = rows.iter().map(|(field, name, sensor)| {
            let mut entity = match sensor {
                Sensor::Level => json!({"state_class": "measurement"}),
                Sensor::Percent => json!({"state_class": "measurement", "unit_of_measurement": "%"}),
                Sensor::Total => json!({"state_class": "total_increasing"}),
                Sensor::Text => json!({}),
                Sensor::Problem => json!({"device_class": "problem"}),
                Sensor::Connected => json!({"device_class": "connectivity"}),
            };
            let (platform, template) = match sensor {
                Sensor::Problem | Sensor::Connected => ("binary_sensor", on_or_off(field)),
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
