//! Exports the expiry times of tokens and certificates as metrics.

use std::cmp::Reverse;
use std::collections::HashSet;

use mutirao_conventions::expiry::{ExpiryUrgency, urgency};
use mutirao_os::wall_clock;
use mutirao_wire::expiry::CredentialLifetime;

use crate::metrics::page::MetricValue::Gauge;
use crate::metrics::page::MetricsPage;

/// The metrics of these credentials, in the Prometheus text format. No two may have the same holder and kind.
pub fn metrics(lifetimes: &[CredentialLifetime]) -> String {
    let now = wall_clock().as_secs();
    let mut page = MetricsPage::default();
    let mut add = |name, help, value: &dyn Fn(&CredentialLifetime) -> u64| {
        let metric = page.metric(name, help);
        for lifetime in lifetimes {
            metric.add(&[("kind", lifetime.kind.as_str()), ("holder", &lifetime.holder)], Gauge(value(lifetime)));
        }
    };
    add("credential_expiry_timestamp_seconds", "When a token or certificate expires.", &|it| it.expires);
    add("credential_expires_soon", "1 if the token or certificate needs renewal.", &|it| {
        (urgency(it, now) >= ExpiryUrgency::Soon).into()
    });
    page.into_text()
}

/// Keeps only the most urgent lifetime for each holder and kind, since holder names need not be unique. Sorts the
/// result by urgency.
pub fn most_urgent_of_each(mut all: Vec<CredentialLifetime>) -> Vec<CredentialLifetime> {
    let now = wall_clock().as_secs();
    let mut seen = HashSet::new();
    all.sort_by_key(|it| (Reverse(urgency(it, now)), it.expires));
    all.retain(|it| seen.insert((it.holder.clone(), it.kind)));
    all
}
