//! Checks the counters in a student master's performance report (protocol generation 2026/2) for consistency, and
//! formats them as a row of `reports.csv`.

use csv::WriterBuilder;
use mutirao_wire::course::VERSION;
use serde_json::Value;

use super::report::{find, text};

const LABELS: &str = "timestamp_ms;group_label;node_label;node_id";
const COUNTERS: &str = "uptime_seconds;tasks_pending;tasks_running;tasks_completed;tasks_failed;workers_owned;\
    workers_active_here;workers_busy;workers_idle;workers_reserved;workers_lent;workers_received;workers_unavailable;\
    saturation_threshold;release_threshold";

/// Describes the inconsistencies in a report's counters. Empty if there are none, or if the report is from another
/// generation.
pub(super) fn inconsistencies(report: &Value) -> String {
    if report["version"] != VERSION {
        return String::new();
    }
    let get = |key: &str| find(report, &[key]).as_u64().map(u128::from);
    let invalid = COUNTERS.split(';').filter(|key| get(key).is_none()).collect::<Vec<_>>().join(", ");
    let sum = get("workers_busy").zip(get("workers_idle")).map(|(busy, idle)| busy + idle);
    let exceeds = |part, whole| (get(part)? > get(whole)?).then(|| format!("{part} exceeds {whole}"));
    let limits = get("release_threshold").zip(get("saturation_threshold"));
    let found = [
        (!invalid.is_empty()).then(|| format!("expected a whole number for {invalid}")),
        (sum.zip(get("workers_active_here")).filter(|(sum, here)| sum != here))
            .map(|_| "workers_active_here is not workers_busy + workers_idle".to_owned()),
        exceeds("workers_received", "workers_active_here"),
        exceeds("workers_lent", "workers_owned"),
        limits.filter(|it| it.0 >= it.1).map(|_| "release_threshold is not below saturation_threshold".to_owned()),
    ];
    found.into_iter().flatten().collect::<Vec<_>>().join(", and ")
}

/// The first line of `reports.csv`.
pub fn csv_header() -> String {
    format!("received_ms;{LABELS};{COUNTERS};loan_ids;mistakes\n")
}

/// Formats a report as a CSV row. `received_ms` is its arrival time since 1970.
pub fn csv_row(report: &Value, received_ms: u128) -> String {
    let source = &report["source"];
    let id = source.get("node_id").unwrap_or(&report["server_uuid"]);
    let labels = [&report["timestamp_ms"], &source["group_label"], &source["node_label"], id];
    let loans = find(report, &["loans"]).as_array().into_iter().flatten().map(|loan| text(&loan["loan_id"]));
    let cells = labels.into_iter().chain(COUNTERS.split(';').map(|key| find(report, &[key]))).map(text);
    let cells = cells.chain([loans.collect::<Vec<_>>().join(" "), inconsistencies(report)]);
    // A sender must not be able to add spreadsheet formulas.
    let cells = cells.map(|cell| if cell.starts_with(['=', '+', '-', '@']) { format!("'{cell}") } else { cell });
    let cells = [received_ms.to_string()].into_iter().chain(cells);
    let mut row = Vec::new();
    WriterBuilder::new().delimiter(b';').from_writer(&mut row).write_record(cells).expect("a vector takes any row");
    String::from_utf8(row).expect("the cells are UTF-8")
}
