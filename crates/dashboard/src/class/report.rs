//! Parses a `performance_report` of any protocol generation. Only the sender's id and one metric are required.

use mutirao_wire::{MAX_NAME_BYTES, quote};
use serde_json::Value;
use uuid::Uuid;

/// The maximum number of loans read from one report. Further borrowed workers are only counted.
const MAX_LOANS: usize = 64;

/// A master's report about its farm. Parsing bounds the numbers, so that arithmetic on them cannot overflow, and keeps
/// the strings short and printable.
#[derive(Default)]
pub(super) struct FarmReport {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) hostname: String,
    /// CPU use in percent.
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
    /// The number of the farm's own workers that are not lent out.
    pub(super) home: Option<u64>,
    /// The number of the farm's own workers that are lent out.
    pub(super) lent: u64,
    /// The number of borrowed workers.
    pub(super) received: u64,
    /// The number of the farm's own workers, including lent ones.
    pub(super) owned: Option<u64>,
    pub(super) loans: Vec<ReportedLoan>,
    /// A description of any inconsistent counters, or empty.
    pub(super) inconsistencies: String,
}

/// A lent or borrowed worker.
pub(super) struct ReportedLoan {
    /// Whether the sender is the lender.
    pub(super) out: bool,
    /// The id of the other master.
    pub(super) peer: String,
    pub(super) peer_name: String,
    /// The worker's id. Empty before generation 2026/2.
    pub(super) worker: String,
    /// The worker's name. Empty if the report does not give it.
    pub(super) worker_name: String,
}

impl FarmReport {
    /// Parses a report. The error tells the sender what to change.
    pub(super) fn read(json: &Value) -> Result<FarmReport, String> {
        if !json.is_object() {
            return Err("expected a JSON object; check that the report is not JSON-encoded twice".into());
        }
        let task = text(find(json, &["task", "type"]));
        if !task.is_empty() && !task.eq_ignore_ascii_case("performance_report") {
            return Err(format!("this is `{task}`, but this server accepts only `performance_report` messages"));
        }
        let source = find(json, &["source"]);
        let id = text(if source.is_object() { find(source, &["node_id"]) } else { find(json, &["server_uuid"]) });
        if id.is_empty() {
            return Err("the report does not name its master; expected `server_uuid` or `source.node_id`".into());
        }
        let label = text(if source.is_object() { find(source, &["node_label"]) } else { &json["node_label"] });
        let hostname = text(find(json, &["hostname"]));
        let name = match Uuid::try_parse(&id) {
            _ if !label.is_empty() => label,
            Ok(_) => format!("{hostname} {id:.8}").trim().to_owned(),
            Err(_) => id.clone(),
        };
        let metric = |keys: &[&str]| number(find(json, keys));
        let exceeds = |value: Option<u64>, limit| value.zip(limit).is_some_and(|(value, limit)| value > limit);
        let cpu = number(find(find(json, &["cpu"]), &["usage_percent"])).or_else(|| metric(&["cpu_percent"]));
        let waiting = metric(&["tasks_pending"]);
        let capacity = metric(&["max_task", "saturation_threshold"]);
        let loans = find(json, &["borrowed_workers", "loans"]).as_array().into_iter().flatten();
        let loans: Vec<ReportedLoan> = loans.filter_map(|loan| ReportedLoan::read(loan, &id)).take(MAX_LOANS).collect();
        let count = |out, keys| metric(keys).unwrap_or(0).max(loans.iter().filter(|it| it.out == out).count() as u64);
        let lent = count(true, &["workers_lent", "workers_borrowed"]);
        let received = count(false, &["workers_received", "workers_recieved"]);
        let present = metric(&["workers_active_here", "workers_alive", "total_registered"]);
        let home = metric(&["workers_home"]).or(present.map(|present| present.saturating_sub(received)));
        let report = FarmReport {
            hot: exceeds(cpu, metric(&["warn_cpu_percent"])),
            saturated: exceeds(waiting, capacity),
            running: metric(&["tasks_running"]),
            completed: metric(&["tasks_completed"]),
            failed: metric(&["tasks_failed"]),
            release: metric(&["release_task", "release_threshold"]),
            oldest: metric(&["oldest_task_age_s"]).filter(|_| waiting > Some(0)),
            owned: metric(&["workers_owned"]).or(home.map(|home| home + lent)),
            cpu: cpu.map(|percent| percent.min(100)),
            inconsistencies: super::counters::inconsistencies(json),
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
        any.ok_or_else(|| format!("{} sent no statistics; expected numbers such as `tasks_pending`", report.name))?;
        Ok(report)
    }

    /// Lists the main metrics that are missing, or else any inconsistencies. Empty if there is no problem.
    pub(super) fn problems(&self) -> String {
        let metrics = [("tasks_pending", self.waiting), ("tasks_running", self.running), ("its workers", self.home)];
        let missing: Vec<_> = metrics.iter().filter(|(_, value)| value.is_none()).map(|(name, _)| *name).collect();
        if missing.is_empty() {
            self.inconsistencies.clone()
        } else {
            format!("the report has no number for {}", missing.join(", "))
        }
    }

    pub(super) fn matches_name(&self, name: &str) -> bool {
        self.id.eq_ignore_ascii_case(name) || self.name.eq_ignore_ascii_case(name)
    }
}

impl ReportedLoan {
    /// Parses a loan. `None` if it names no other master, or if the worker has not moved yet.
    fn read(json: &Value, sender: &str) -> Option<ReportedLoan> {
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
        (has_moved && !peer.is_empty()).then_some(ReportedLoan { out, peer, peer_name, worker, worker_name })
    }
}

/// Finds the value of the first of `keys` that exists, or returns `null`. Searches nested objects at any depth, because
/// student teams structure their reports differently. Skips arrays, because they describe other nodes.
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
