//! Counts what happens in a run, and sums it up. Times have three significant digits.

use std::sync::atomic::Ordering;
use std::time::Duration;

use hdrhistogram::Histogram;
use mutirao_sorted::SortedMap;
use serde::{Deserialize, Serialize};

use super::{Plan, Shared};

pub(super) const NO_SOCKET: &str = "generator out of files or ports";

/// A thread that is busy for this share of the time leaves the server waiting.
const SATURATED: f64 = 0.85;

type Counts = SortedMap<String, u64>;

/// Adds to a count. The server chooses the names, so their number is limited.
pub(super) fn count(counts: &mut Counts, name: &str, more: u64) {
    let name = if counts.len() < 100 || counts.contains_key(name) { name } else { "others" };
    *counts.entry(name.to_owned()).or_default() += more;
}

/// Times in nanoseconds.
struct Times(Histogram<u64>);

impl Default for Times {
    fn default() -> Times {
        Times(Histogram::new(3).expect("three digits are supported"))
    }
}

impl Times {
    fn record(&mut self, time: Duration, times: u64) {
        self.0.record_n(time.as_nanos() as u64, times).expect("the histogram grows");
    }

    fn milliseconds(&self) -> SortedMap<String, f64> {
        let at = |percent| self.0.value_at_percentile(percent) as f64;
        let times = [self.0.mean().round(), at(50.0), at(90.0), at(99.0), at(99.9), at(99.99), at(100.0)];
        let named = Report::TIMES.into_iter().zip(times).map(|(name, time)| (name.to_owned(), time / 1e6));
        named.filter(|_| !self.0.is_empty()).collect()
    }
}

#[derive(Default)]
pub(super) struct Tally {
    pub(super) started: u64,
    pub(super) good: u64,
    /// Good answers within one duration from the first answer. Neither a constant delay nor a straggler changes this.
    pub(super) good_in_window: u64,
    pub(super) resent: u64,
    pub(super) errors: Counts,
    pub(super) redirects: Counts,
    pub(super) busy: f64,
    pub(super) lacked_slots: bool,
    unsent: u64,
    service: Times,
    latency: Times,
}

impl Tally {
    pub(super) fn record(&mut self, service: Duration, latency: Duration) {
        self.service.record(service, 1);
        self.latency.record(latency, 1);
    }

    /// Counts the requests that were due during `span` and never started. The first of them has waited `longest`.
    pub(super) fn add_unsent(&mut self, longest: Duration, span: Duration, rate: f64) {
        // The schedule is rounded to nanoseconds.
        self.unsent = ((span.as_secs_f64() - 1e-9) * rate).ceil() as u64;
        let step = self.unsent / 10_000 + 1;
        for nth in (0..self.unsent).step_by(step as usize) {
            let waited = longest.saturating_sub(Duration::from_secs_f64(nth as f64 / rate));
            self.latency.record(waited, step.min(self.unsent - nth));
        }
    }

    pub(super) fn merge(mut self, other: Tally) -> Tally {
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
        Tally { busy: self.busy.max(other.busy), lacked_slots: self.lacked_slots || other.lacked_slots, ..self }
    }
}

/// The result of a run. `docs/reference/classroom.md` explains the fields.
#[derive(Serialize, Deserialize)]
pub struct Report {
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
    pub errors: Counts,
    pub redirects: Counts,
    pub service_ms: SortedMap<String, f64>,
    pub latency_ms: SortedMap<String, f64>,
}

impl Report {
    /// The keys of `service_ms` and `latency_ms`.
    pub const TIMES: [&str; 7] = ["mean", "p50", "p90", "p99", "p99.9", "p99.99", "max"];

    pub(super) fn new(plan: &Plan, shared: &Shared, tally: Tally) -> Report {
        let interrupted = shared.stop.load(Ordering::Relaxed);
        let since = shared.first_answer.get().unwrap_or(shared.start.wait());
        let seconds = if interrupted { since.elapsed().min(plan.duration) } else { plan.duration }.as_secs_f64();
        let achieved_rate = tally.good_in_window as f64 / seconds;
        let fell_behind = tally.lacked_slots && plan.rate.is_some_and(|rate| achieved_rate < 0.98 * rate);
        let saturated = tally.busy >= SATURATED && tally.good > 0 && (fell_behind || plan.rate.is_none());
        Report {
            target: plan.request.url.to_string(),
            threads: plan.threads,
            connections: plan.connections,
            pipeline: plan.pipeline,
            seconds,
            interrupted,
            requested_rate: plan.rate,
            achieved_rate,
            generator_busy: tally.busy,
            generator_limited: saturated || tally.errors.contains_key(NO_SOCKET),
            connections_limited: fell_behind && !saturated,
            started: tally.started,
            good: tally.good,
            unsent: tally.unsent,
            resent: tally.resent,
            errors: tally.errors,
            redirects: tally.redirects,
            service_ms: tally.service.milliseconds(),
            latency_ms: tally.latency.milliseconds(),
        }
    }
}
