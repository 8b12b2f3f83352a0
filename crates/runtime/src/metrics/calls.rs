//! The metrics of the calls that this node has answered.

use mutirao_core::CoreView;
use mutirao_farm::calls::Tally;

use super::page::Value::{Counter, Durations};
use super::page::{Page, Value};

pub(super) fn add_to(page: &mut Page, node: CoreView<'_>) {
    let mut add = |name, help, value: fn(&Tally) -> Value| {
        let metric = page.metric(name, help);
        for ((names, place), tally) in node.call_counts() {
            // No service or method can have a name with brackets.
            let service = names.as_ref().map_or("(other)", |(service, _)| service.as_str());
            let method = names.as_ref().map_or("(other)", |(_, method)| method.as_str());
            metric.add(&[("service", service), ("method", method), ("where", place.as_str())], value(tally));
        }
    };
    add("calls", "Calls answered.", |tally| Counter(tally.took.buckets.iter().sum()));
    add("call_errors", "Calls answered with an error.", |tally| Counter(tally.errors));
    add("call_duration_seconds", "Time from a call to its answer.", |tally| Durations(tally.took.clone().into()));
}
