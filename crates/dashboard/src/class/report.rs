//! Reads a `performance_report` of any generation. Only the sender's id and one figure are required.

use mutirao_wire::{MAX_NAME_BYTES, quote};
use serde_json::Value;
use uuid::Uuid;

/// Loans that are read from one report. Further borrowed workers are only counted.
const MAX_LOANS: usize = 64;

/// What a master says about its farm. Numbers are far from overflowing, and texts are short and printable.
#[derive(Default)]
pub(super) struct Report {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) hostname: String,
    /// Percent.
    pub(super) cpu: Option<u64>,
    pub(super) hot: bool,
    pub(super) saturated: bool,
    pub(super) waiting: Option<u64>,
    pub(super) running: Option<u64>,
    pub(super) completed: Option<u64>,
    pub(super) failed: Option<u64>,
    pub(super) capacity: Option<u64>,
    pub(super) release: Option<u64>,
    /// Seconds that the oldest job has waited.
    pub(super) oldest: Option<u64>,
    /// Its own workers that are there.
    pub(super) home: Option<u64>,
    /// Its own workers that are elsewhere.
    pub(super) lent: u64,
    /// Workers of others that are there.
    pub(super) received: u64,
    /// Its own workers, wherever they are.
    pub(super) owned: Option<u64>,
    pub(super) loans: Vec<Loan>,
    /// Which counters do not add up. Empty if all do.
    pub(super) mistakes: String,
}

/// A worker that is not with its owner.
pub(super) struct Loan {
    /// Whether the sender is the owner.
    pub(super) out: bool,
    /// The id of the other master.
    pub(super) peer: String,
    pub(super) peer_name: String,
    /// The id of the worker is empty before generation 2026/2.
    pub(super) worker: String,
    /// Empty if the report does not tell it.
    pub(super) worker_name: String,
}

impl Report {
    /// The error tells the sender what to change.
    pub(super) fn read(json: &Value) -> Result<Report, String> {
        if !json.is_object() {
            return Err("expected a JSON object, encoded only once".into());
        }
        let task = text(find(json, &["task", "type"]));
        if !task.is_empty() && !task.eq_ignore_ascii_case("performance_report") {
            return Err(format!("this is `{task}`; a supervisor takes only `performance_report`"));
        }
        let source = find(json, &["source"]);
        let id = text(if source.is_object() { find(source, &["node_id"]) } else { find(json, &["server_uuid"]) });
        if id.is_empty() {
            return Err("it does not name its master; expected `server_uuid` or `source.node_id`".into());
        }
        let label = text(if source.is_object() { find(source, &["node_label"]) } else { &json["node_label"] });
        let hostname = text(find(json, &["hostname"]));
        let name = match Uuid::try_parse(&id) {
            _ if !label.is_empty() => label,
            Ok(_) => format!("{hostname} {id:.8}").trim().to_owned(),
            Err(_) => id.clone(),
        };
        let figure = |keys: &[&str]| number(find(json, keys));
        let exceeds = |value: Option<u64>, limit| value.zip(limit).is_some_and(|(value, limit)| value > limit);
        let cpu = number(find(find(json, &["cpu"]), &["usage_percent"])).or_else(|| figure(&["cpu_percent"]));
        let waiting = figure(&["tasks_pending"]);
        let capacity = figure(&["max_task", "saturation_threshold"]);
        let loans = find(json, &["borrowed_workers", "loans"]).as_array().into_iter().flatten();
        let loans: Vec<Loan> = loans.filter_map(|loan| Loan::read(loan, &id)).take(MAX_LOANS).collect();
        let count = |out, keys| figure(keys).unwrap_or(0).max(loans.iter().filter(|it| it.out == out).count() as u64);
        let lent = count(true, &["workers_lent", "workers_borrowed"]);
        let received = count(false, &["workers_received", "workers_recieved"]);
        let present = figure(&["workers_active_here", "workers_alive", "total_registered"]);
        let home = figure(&["workers_home"]).or(present.map(|present| present.saturating_sub(received)));
        let report = Report {
            hot: exceeds(cpu, figure(&["warn_cpu_percent"])),
            saturated: exceeds(waiting, capacity),
            running: figure(&["tasks_running"]),
            completed: figure(&["tasks_completed"]),
            failed: figure(&["tasks_failed"]),
            release: figure(&["release_task", "release_threshold"]),
            oldest: figure(&["oldest_task_age_s"]).filter(|_| waiting > Some(0)),
            owned: figure(&["workers_owned"]).or(home.map(|home| home + lent)),
            cpu: cpu.map(|percent| percent.min(100)),
            mistakes: super::counters::mistakes(json),
            id,
            name,
            hostname,
            waiting,
            capacity,
            home,
            lent,
            received,
            loans,
        };
        let any = cpu.or(waiting).or(report.running).or(report.completed).or(home);
        any.ok_or_else(|| format!("{} sends no figures; expected numbers such as `tasks_pending`", report.name))?;
        Ok(report)
    }

    /// Names the main figures that are missing, or else the mistakes. Empty if all is well.
    pub(super) fn gaps(&self) -> String {
        let figures = [("tasks_pending", self.waiting), ("tasks_running", self.running), ("its workers", self.home)];
        let missing: Vec<_> = figures.iter().filter(|(_, value)| value.is_none()).map(|(name, _)| *name).collect();
        if missing.is_empty() {
            self.mistakes.clone()
        } else {
            format!("it reports no number for {}", missing.join(", "))
        }
    }

    pub(super) fn is_called(&self, name: &str) -> bool {
        self.id.eq_ignore_ascii_case(name) || self.name.eq_ignore_ascii_case(name)
    }
}

impl Loan {
    /// `None` if it names no other master, or if the worker has not moved yet.
    fn read(json: &Value, sender: &str) -> Option<Loan> {
        let word = |key| text(find(json, &[key]));
        let node = |key| ["node_id", "node_label"].map(|part| text(find(find(json, &[key]), &[part])));
        let (out, [peer, peer_name]) = match word("direction").to_lowercase().as_str() {
            direction @ ("in" | "out") => (direction == "out", [word("peer_uuid"), String::new()]),
            _ if node("home_master")[0] == sender => (true, node("target_master")),
            _ => (false, node("home_master")),
        };
        let peer_name = if peer_name.is_empty() { peer.clone() } else { peer_name };
        let has_moved = !matches!(word("loan_state").as_str(), "offered" | "waiting_worker");
        let [worker, worker_name] = node("worker");
        let worker_name = if worker_name.is_empty() { word("worker_label") } else { worker_name };
        (has_moved && !peer.is_empty()).then_some(Loan { out, peer, peer_name, worker, worker_name })
    }
}

/// The value of the first of `keys` that exists, or `null`. Teams nest their blocks differently, so it may be at any
/// depth. Lists are not searched: they describe other nodes.
pub(super) fn find<'a>(json: &'a Value, keys: &[&str]) -> &'a Value {
    fn below<'a>(json: &'a Value, key: &str) -> Option<&'a Value> {
        let fields = json.as_object()?;
        let own = fields.iter().find(|(name, value)| name.eq_ignore_ascii_case(key) && !value.is_null());
        own.map(|(_, value)| value).or_else(|| fields.values().find_map(|value| below(value, key)))
    }
    keys.iter().find_map(|key| below(json, key)).unwrap_or(&Value::Null)
}

pub(super) fn text(json: &Value) -> String {
    match json {
        Value::String(text) => quote(text.trim(), MAX_NAME_BYTES),
        Value::Number(number) => number.to_string(),
        _ => String::new(),
    }
}

fn number(json: &Value) -> Option<u64> {
    let number: f64 = text(json).parse().ok()?;
    (0.0..=u32::MAX.into()).contains(&number).then(|| number.round() as u64)
}
