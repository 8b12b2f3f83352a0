//! Describes a worker's GPUs in the same way for the dashboard, `top`, `member ls`, `doctor` and the metrics.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_wire::WorkerView;
use mutirao_wire::gpus::Gpu;
use mutirao_wire::text::bytes_text;
use serde::{Deserialize, Serialize};

/// One card. Amounts of memory are in bytes, and `None` if the card is not measured.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GpuOverview {
    /// The number by which jobs and `nvidia-smi` know the card.
    pub index: u32,
    pub model: String,
    pub memory: Option<u64>,
    pub used: Option<u64>,
    /// The sum of its jobs' `--gpu-memory`, or all of its memory if a job has the whole card.
    pub reserved: u64,
    /// In percent.
    pub load: Option<u32>,
    /// `unavailable`, `used by others`, `shared`, `taken` or `free`.
    pub status: String,
    /// Why the card is unavailable, or may have failed.
    pub fault: String,
    /// The ids of the jobs on the card.
    pub jobs: Vec<String>,
    /// The users whose jobs these are, each once. A neighbour's jobs, and those outside a lab, have none.
    pub users: Vec<String>,
}

impl GpuOverview {
    /// Describes a worker's cards, by their position in its list.
    pub fn all(gpus: &[Gpu]) -> BTreeMap<u32, GpuOverview> {
        let listed = (0..).zip(gpus).filter(|(_, gpu)| !gpu.is_forgotten);
        listed.map(|(unit, gpu)| (unit, GpuOverview::new(unit, gpu))).collect()
    }

    /// The cards of a worker.
    pub fn of_worker(worker: &WorkerView) -> Vec<GpuOverview> {
        worker.resources.iter().flat_map(|resources| GpuOverview::all(&resources.gpus).into_values()).collect()
    }

    /// Describes the card at position `unit` in its worker's list.
    pub fn new(unit: u32, gpu: &Gpu) -> GpuOverview {
        let shares = gpu.jobs.iter().map(|job| job.memory.or(gpu.memory).unwrap_or(0));
        let status = if gpu.fault.is_some() {
            "unavailable"
        } else if gpu.is_busy {
            "used by others"
        } else if gpu.has_app || gpu.jobs.iter().any(|job| job.memory.is_none()) {
            "taken"
        } else if gpu.jobs.is_empty() {
            "free"
        } else {
            "shared"
        };
        GpuOverview {
            index: gpu.index.unwrap_or(unit),
            model: gpu.model.clone().unwrap_or_default(),
            memory: gpu.memory,
            used: gpu.used,
            reserved: shares.fold(0, u64::saturating_add),
            load: gpu.load,
            status: status.to_owned(),
            fault: gpu.fault.clone().or_else(|| gpu.warning.clone()).unwrap_or_default(),
            jobs: gpu.jobs.iter().map(|job| job.attempt.job_id.to_string()).collect(),
            users: BTreeSet::from_iter(gpu.jobs.iter().filter_map(|job| job.user.clone())).into_iter().collect(),
        }
    }

    /// For example `9.5 GiB of 24 GiB`. Empty if the card is not measured.
    pub fn memory_text(&self) -> String {
        let used = self.used.map_or_else(|| "?".to_owned(), bytes_text);
        self.memory.map(|memory| format!("{used} of {}", bytes_text(memory))).unwrap_or_default()
    }

    /// The status, with the fault if there is one.
    pub fn status_text(&self) -> String {
        if self.fault.is_empty() { self.status.clone() } else { format!("{}: {}", self.status, self.fault) }
    }
}
