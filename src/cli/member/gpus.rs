//! Formats the workers' GPUs for `member ls`.

use comfy_table::Color;
use mutirao_dashboard::GpuOverview;
use mutirao_wire::text::{bytes_text, one_line};
use serde_json::{Map, Value, json};

use crate::cli::output::command_output::OutputStyle;
use crate::cli::output::table::{self, TableColumns};

const GPUS: TableColumns = TableColumns {
    titles: &["WORKER", "GPU", "MODEL", "MEMORY", "RESERVED", "LOAD", "STATUS", "USERS", "JOBS"],
    numbers: &[1, 3, 4, 5],
    droppable: &[4, 2],
    coloured: Some((6, colour)),
};

fn colour(status: &str) -> Color {
    match status {
        "unavailable" => table::BROKEN,
        "used by others" => table::UNUSUAL,
        _ => table::HEALTHY,
    }
}

/// The table of each worker's cards, and then the cards' faults. Both are empty if no worker has a GPU.
pub(super) fn paragraphs<'a>(
    workers: impl Iterator<Item = (&'a str, &'a [GpuOverview])>,
    style: OutputStyle,
) -> [Vec<String>; 2] {
    let mut rows = Vec::new();
    let mut faults = Vec::new();
    for (name, gpus) in workers {
        for gpu in gpus {
            if !gpu.fault.is_empty() {
                faults.push(one_line(&format!("{name}, GPU {}: {}", gpu.index, gpu.fault)));
            }
            let cells = [
                name.to_owned(),
                gpu.index.to_string(),
                gpu.model.clone(),
                gpu.memory_text(),
                if gpu.reserved > 0 { bytes_text(gpu.reserved) } else { String::new() },
                gpu.load.map(|percent| format!("{percent}%")).unwrap_or_default(),
                gpu.status.clone(),
                gpu.users.join(" "),
                gpu.jobs.join(" "),
            ];
            rows.push(cells.map(|cell| one_line(&cell)));
        }
    }
    [if rows.is_empty() { Vec::new() } else { table::grid(&GPUS, &rows, style.viewport()) }, faults]
}

/// Writes cards with keys in upper case, like the other keys of `--json`.
pub(super) fn serialize<S: serde::Serializer>(gpus: &[GpuOverview], serializer: S) -> Result<S::Ok, S::Error> {
    let upper_case = |gpu: &GpuOverview| -> Map<String, Value> {
        json!(gpu).as_object().into_iter().flatten().map(|(key, value)| (key.to_uppercase(), value.clone())).collect()
    };
    serializer.collect_seq(gpus.iter().map(upper_case))
}
