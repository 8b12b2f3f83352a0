//! The metrics of the apps that the group keeps running.

use mutirao_core::CoreView;

use super::page::MetricValue::{Counter, Gauge};
use super::page::MetricsPage;

const METRICS: [(&str, &str); 5] = [
    ("service_instances_wanted", "Instances that should be running."),
    ("service_instances_ready", "Instances that get requests."),
    ("service_restarts", "Failures of instances while this master was leader."),
    ("service_moves", "Moves of instances to another worker while this master was leader."),
    ("service_rollbacks", "Updates that were rolled back while this master was leader."),
];

pub(super) fn add_to(page: &mut MetricsPage, node: CoreView<'_>) {
    let Some(group) = node.consensus_group() else { return };
    let mut metrics = METRICS.map(|_| Vec::new());
    for (name, record) in &group.apps().records {
        let stats = group.incident_counts(name);
        let values = [
            Gauge(record.copies.into()),
            Gauge(group.apps().ready(name).len() as u64),
            Counter(stats.restarts),
            Counter(stats.moves),
            Counter(stats.rollbacks),
        ];
        metrics.iter_mut().zip(values).for_each(|(samples, value)| samples.push((name, value)));
    }
    for ((name, help), samples) in METRICS.into_iter().zip(metrics) {
        let metric = page.metric(name, help);
        for (app, value) in samples {
            metric.add(&[("service", app.as_str())], value);
        }
    }
}
