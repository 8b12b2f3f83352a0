//! Collects the counters and latencies of a load test, and summarises them in a report. Times have three significant
//! digits.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use super::{LoadTestPlan, LoadTestShared};

pub(super) const NO_SOCKET: &str = "generator out of files or ports";

/// The busy fraction at which a generator thread is considered the bottleneck.
const SATURATED: f64 = 0.85;

type CountsByName = BTreeMap<String, u64>;

/// Adds to a named counter. The names come from the server, so the number of distinct ones is capped.
pub(super) fn count(counts: &mut CountsByName, name: &str, more: u64) {
    let name = if counts.len() < 100 || counts.contains_key(name) { name } else { "others" };
    *counts.entry(name.to_owned()).or_default() += more;
}

/// A histogram of latencies in nanoseconds.
struct LatencyHistogram(Histogram<u64>);

impl Default for LatencyHistogram {
    fn default() -> LatencyHistogram {
        LatencyHistogram(Histogram::new(3).expect("three digits are supported"))
    }
}

impl LatencyHistogram {
    fn record(&mut self, time: Duration, times: u64) {
        self.0.record_n(time.as_nanos() as u64, times).expect("the histogram grows");
    }

    fn milliseconds(&self) -> BTreeMap<String, f64> {
        let at = |percent| self.0.value_at_percentile(percent) as f64;
        let times = [self.0.mean().round(), at(50.0), at(90.0), at(99.0), at(99.9), at(99.99), at(100.0)];
        let named = LoadTestReport::TIMES.into_iter().zip(times).map(|(name, time)| (name.to_owned(), time / 1e6));
        named.filter(|_| !self.0.is_empty()).collect()
    }
}

#[derive(Default)]
pub(super) struct LoadTestStats {
    pub(super) started: u64,
    pub(super) good: u64,
    /// The number of successful answers in a window that starts at the first answer and lasts for the test's
    /// `duration`. The achieved rate is computed from this, because the total is skewed by constant latency and
    /// stragglers.
    pub(super) good_in_window: u64,
    pub(super) resent: u64,
    pub(super) errors: CountsByName,
    pub(super) redirects: CountsByName,
    pub(super) busy: f64,
    pub(super) lacked_slots: bool,
    unsent: u64,
    service: LatencyHistogram,
    latency: LatencyHistogram,
}

impl LoadTestStats {
    pub(super) fn record(&mut self, service: Duration, latency: Duration) {
        self.service.record(service, 1);
        self.latency.record(latency, 1);
    }

    /// Records the requests that were due during `span` but never started, with their waiting times as latencies.
    /// `longest` is the waiting time of the oldest.
    pub(super) fn add_unsent(&mut self, longest: Duration, span: Duration, rate: f64) {
        // Subtract a nanosecond, so that the rounding of the schedule does not count one request too many.
        self.unsent = ((span.as_secs_f64() - 1e-9) * rate).ceil() as u64;
        let step = self.unsent / 10_000 + 1;
        for nth in (0..self.unsent).step_by(step as usize) {
            let waited = longest.saturating_sub(Duration::from_secs_f64(nth as f64 / rate));
            self.latency.record(waited, step.min(self.unsent - nth));
        }
    }

    pub(super) fn merge(mut self, other: LoadTestStats) -> LoadTestStats {
        self.started += other.started;
        self.good += other.good;
        self.good_in_window += other.good_in_window;
        self.resent += other.resent;
        self.unsent += other.unsent;
        self.service.0 += other.service.0;
        self.latency.0 += other.latency.0;
        for (name, more) in &other.errors {
            count(&mut self.errors, name, *more);
        }
        for (name, more) in &other.redirects {
            count(&mut self.redirects, name, *more);
        }
        LoadTestStats { busy: self.busy.max(other.busy), lacked_slots: self.lacked_slots || other.lacked_slots, ..self }
    }
}

/// The result of a run. `docs/reference/classroom.md` explains the fields.
#[derive(Serialize, Deserialize)]
pub struct LoadTestReport {
    pub target: String,
    pub threads: usize,
    pub connections: usize,
    pub pipeline: usize,
    pub seconds: f64,
    pub interrupted: bool,
    pub requested_rate: Option<f64>,
    pub achieved_rate: f64,
    pub(crate) generator_busy: f64,
    pub generator_limited: bool,
    pub connections_limited: bool,
    pub started: u64,
    pub good: u64,
    pub unsent: u64,
    pub resent: u64,
    pub errors: CountsByName,
    pub redirects: CountsByName,
    pub service_ms: BTreeMap<String, f64>,
    pub latency_ms: BTreeMap<String, f64>,
}

impl LoadTestReport {
    /// The keys of `service_ms` and `latency_ms`.
    pub const TIMES: [&str; 7] = ["mean", "p50", "p90", "p99", "p99.9", "p99.99", "max"];

    pub(super) fn new(plan: &LoadTestPlan, shared: &LoadTestShared, stats: LoadTestStats) -> LoadTestReport {
        let interrupted = shared.stop.load(Ordering::Relaxed);
        let since = shared.first_answer.get().unwrap_or(shared.start.wait());
        let seconds = if interrupted { since.elapsed().min(plan.duration) } else { plan.duration }.as_secs_f64();
        let achieved_rate = stats.good_in_window as f64 / seconds;
        let fell_behind = stats.lacked_slots && plan.rate.is_some_and(|rate| achieved_rate < 0.98 * rate);
        let saturated = stats.busy >= SATURATED && stats.good > 0 && (fell_behind || plan.rate.is_none());
        LoadTestReport {
            target: plan.request.url.to_string(),
            threads: plan.threads,
            connections: plan.connections,
            pipeline: plan.pipeline,
            seconds,
            interrupted,
            requested_rate: plan.rate,
            achieved_rate,
            generator_busy: stats.busy,
            generator_limited: saturated || stats.errors.contains_key(NO_SOCKET),
            connections_limited: fell_behind && !saturated,
            started: stats.started,
            good: stats.good,
            unsent: stats.unsent,
            resent: stats.resent,
            errors: stats.errors,
            redirects: stats.redirects,
            service_ms: stats.service.milliseconds(),
            latency_ms: stats.latency.milliseconds(),
        }
    }
}
