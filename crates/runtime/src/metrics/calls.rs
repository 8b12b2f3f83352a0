//! The metrics of the calls that this node has answered.

use mutirao_core::CoreView;
use mutirao_farm::calls::CallStats;

use super::page::MetricValue::{Counter, Durations};
use super::page::{MetricValue, MetricsPage};

pub(super) fn add_to(page: &mut MetricsPage, node: CoreView<'_>) {
    let mut add = |name, help, value: fn(&CallStats) -> MetricValue| {
        let metric = page.metric(name, help);
        for ((names, place), stats) in node.call_counts() {
            // "(other)" cannot clash with a service or method name, because names cannot contain parentheses.
            let service = names.as_ref().map_or("(other)", |(service, _)| service.as_str());
            let method = names.as_ref().map_or("(other)", |(_, method)| method.as_str());
            metric.add(&[("service", service), ("method", method), ("where", place.as_str())], value(stats));
        }
    };
    add("calls", "Calls answered here, by a worker or by a peer. Leave out peer when summing over nodes.", |stats| {
        Counter(stats.latency.buckets.iter().sum())
    });
    add("call_errors", "Calls answered with an error.", |stats| Counter(stats.errors));
    add("call_duration_seconds", "Time from a call to its answer.", |stats| Durations(stats.latency.clone().into()));
}
