//! The metrics of the GPUs of a master's workers.

use mutirao_core::CoreView;
use mutirao_dashboard::GpuOverview;
use mutirao_wire::Permille;

use super::page::MetricValue::{Gauge, Ratio};
use super::page::MetricsPage;

const METRICS: [(&str, &str); 7] = [
    ("gpu_memory_bytes", "Total memory of a GPU."),
    ("gpu_memory_used_bytes", "Memory in use on a GPU, by anybody."),
    ("gpu_memory_reserved_bytes", "Memory that jobs have reserved on a GPU."),
    ("gpu_utilization_ratio", "Share of the time in which a GPU computes."),
    ("gpu_jobs", "Jobs that run on a GPU."),
    ("gpu_used_by_others", "1 while a program outside the cluster uses a GPU."),
    ("gpu_healthy", "0 while a GPU is lost or its driver fails."),
];

pub(super) fn add_to(page: &mut MetricsPage, node: CoreView<'_>) {
    let mut metrics = METRICS.map(|_| Vec::new());
    for (id, name, gpus) in node.gpus() {
        for (unit, gpu) in (0..).zip(&gpus).filter(|(_, gpu)| !gpu.is_forgotten) {
            let GpuOverview { index, model, reserved, .. } = GpuOverview::new(unit, gpu);
            let is_measured = gpu.index.is_some();
            let values = [
                gpu.memory.map(Gauge),
                gpu.used.map(Gauge),
                gpu.memory.map(|_| Gauge(reserved)),
                gpu.load.map(|percent| Ratio(Permille::of(percent.into(), 100))),
                Some(Gauge(gpu.jobs.len() as u64)),
                is_measured.then(|| Gauge(gpu.is_busy.into())),
                is_measured.then(|| Gauge((gpu.fault.is_none() && gpu.warning.is_none()).into())),
            ];
            // The UUID keeps two series apart if a card takes over the index of a lost one.
            let card = [index.to_string(), gpu.uuid.clone().unwrap_or_default(), model];
            for (samples, value) in metrics.iter_mut().zip(values) {
                samples.extend(value.map(|value| (id, name, card.clone(), value)));
            }
        }
    }
    for ((name, help), samples) in METRICS.into_iter().zip(metrics) {
        let metric = page.metric(name, help);
        for (id, name, [index, uuid, model], value) in samples {
            let labels =
                [("worker", id.as_str()), ("worker_name", name), ("gpu", &index), ("uuid", &uuid), ("model", &model)];
            metric.add(&labels, value);
        }
    }
}
