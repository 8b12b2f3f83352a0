//! Collects benchmark rounds, and reports their medians, ratios and targets.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Value, json};

use super::BenchError;
use super::options::BenchOptions;

/// The results of one round.
#[derive(Clone)]
pub(crate) struct RoundResult {
    /// Requests per second.
    pub(crate) rate: f64,
    /// The server's CPU time per request, in nanoseconds.
    pub(crate) cpu_ns: f64,
    /// The fraction of one core that the server and the generator used together.
    pub(crate) share: f64,
    /// The fraction of the round that the server or the generator spent waiting for a core.
    pub(crate) waited: f64,
    /// The CPU use of everything else on the machine during the round, in cores.
    pub(crate) others: f64,
    /// Latency in nanoseconds.
    pub(crate) latency: Histogram<u64>,
}

impl RoundResult {
    /// Whether other processes used so much CPU that the round is invalid. On one core, the server and the generator
    /// together must have had 90 % of it. On two, neither may have waited for its core for more than 10 % of the time.
    pub(crate) fn disturbed(&self, one_core: bool) -> bool {
        if one_core { self.share < 0.9 } else { self.waited > 0.1 }
    }
}

/// The rounds of one server in one measurement, in the order in which they were run.
pub(crate) struct Series {
    /// `node`, or the name of a baseline server.
    pub(crate) name: &'static str,
    /// The length of the server's first reply in bytes, including the newline. A fair comparison needs similar lengths.
    pub(crate) reply_bytes: usize,
    pub(crate) rounds: Vec<RoundResult>,
}

impl Series {
    /// The median of the requests per second.
    pub(crate) fn rate(&self) -> f64 {
        median(self.rounds.iter().map(|round| round.rate))
    }

    /// The median of the server's CPU time per request, in nanoseconds.
    pub(crate) fn cpu_ns(&self) -> f64 {
        median(self.rounds.iter().map(|round| round.cpu_ns))
    }

    /// This server's rate as a multiple of a baseline's: the median over the pairs of rounds that were run together.
    pub(crate) fn rate_ratio(&self, baseline: &Series) -> f64 {
        median(self.rounds.iter().zip(&baseline.rounds).map(|(ours, theirs)| ours.rate / theirs.rate))
    }

    /// This server's CPU time per request as a multiple of a baseline's.
    pub(crate) fn cpu_ratio(&self, baseline: &Series) -> f64 {
        median(self.rounds.iter().zip(&baseline.rounds).map(|(ours, theirs)| ours.cpu_ns / theirs.cpu_ns))
    }

    /// Latency at this quantile over all rounds.
    pub(crate) fn latency(&self, quantile: f64) -> Duration {
        let mut all = histogram();
        for round in &self.rounds {
            all.add(&round.latency).expect("every histogram has the same bounds");
        }
        Duration::from_nanos(all.value_at_quantile(quantile))
    }
}

/// One measurement of the node and its baselines, in interleaved rounds.
pub(crate) struct Measurement {
    /// The name that `--only` matches, such as `heartbeat 50x16`.
    pub(crate) name: String,
    /// The kind of request, such as `heartbeat` or `load`.
    pub(crate) task: &'static str,
    /// The number of connections.
    pub(crate) conns: usize,
    /// The number of requests in flight per connection.
    pub(crate) depth: usize,
    /// Whether server and generator shared one core.
    pub(crate) one_core: bool,
    /// True if no other process competed for the cores in the recorded rounds.
    pub(crate) undisturbed: bool,
    /// One series per server, starting with the node.
    pub(crate) series: Vec<Series>,
}

/// How many rounds a measurement has, and which of them count.
#[derive(Clone, Copy)]
pub(crate) struct RoundPolicy {
    /// The number of rounds per server in a full run.
    pub(crate) count: usize,
    /// The maximum number of rounds that are repeated because other processes competed for the cores.
    pub(crate) repeats: usize,
    /// Length of the one round of a smoke run, in seconds.
    pub(crate) smoke: f64,
    /// Decides whether a round is invalid. The second argument says whether the server and the generator share a core.
    pub(crate) is_disturbed: fn(&RoundResult, bool) -> bool,
}

impl RoundPolicy {
    /// The policy for servers that never wait for a disk.
    pub(crate) const DEFAULT: RoundPolicy =
        RoundPolicy { count: 5, repeats: 5, smoke: 0.1, is_disturbed: RoundResult::disturbed };
}

impl Measurement {
    pub(crate) fn new(task: &'static str, conns: usize, depth: usize, one_core: bool) -> Measurement {
        let name = Measurement::name(task, conns, depth);
        Measurement { name, task, conns, depth, one_core, undisturbed: true, series: Vec::new() }
    }

    /// Adds a server. Pass 0 for `reply_bytes` if the reply length is not meaningful.
    pub(crate) fn add(&mut self, name: &'static str, reply_bytes: usize) {
        self.series.push(Series { name, reply_bytes, rounds: Vec::new() });
    }

    /// Runs the rounds of all servers in turn. `round` gets the index of a server, the time to warm up, and the length.
    pub(crate) fn interleave(
        &mut self,
        options: &BenchOptions,
        rounds: RoundPolicy,
        mut round: impl FnMut(usize, Duration, Duration) -> Result<RoundResult, BenchError>,
    ) -> Result<(), BenchError> {
        let (count, mut repeats) = if options.smoke { (1, 0) } else { (rounds.count, rounds.repeats) };
        let length = options.round_duration(rounds.smoke);
        let warmup = Duration::from_millis(if options.smoke { 20 } else { 150 });
        while self.series[0].rounds.len() < count {
            let mut together = Vec::new();
            for (index, series) in self.series.iter().enumerate() {
                together.push(round(index, warmup, length).map_err(|why| format!("{}: {why}", series.name))?);
            }
            if together.iter().any(|round| (rounds.is_disturbed)(round, self.one_core)) {
                if repeats > 0 {
                    repeats -= 1;
                    continue;
                }
                self.undisturbed = false;
            }
            for (series, round) in self.series.iter_mut().zip(together) {
                series.rounds.push(round);
            }
        }
        Ok(())
    }

    /// The name to show in the list of targets, with a mark if the rounds were disturbed.
    pub(crate) fn marked_name(&self) -> String {
        format!("{}{}", self.name, if self.undisturbed { "" } else { " (disturbed)" })
    }

    /// Builds a measurement's name, such as `heartbeat 50x16`.
    pub(crate) fn name(task: &str, conns: usize, depth: usize) -> String {
        format!("{task} {conns}x{depth}")
    }

    /// The series of the named server, if it took part.
    pub(crate) fn series(&self, name: &str) -> Option<&Series> {
        self.series.iter().find(|series| series.name == name)
    }

    /// Prints one line per server. Each baseline's line includes the node's ratio to it.
    pub(crate) fn print(&self) {
        let cores = if self.one_core { "one core" } else { "two cores" };
        let mark = if self.undisturbed { "" } else { "  (disturbed: something else wanted the cores)" };
        let Self { task, conns, depth, .. } = self;
        println!("{task}, {conns} connection{}, {depth} in flight, {cores}{mark}", if *conns == 1 { "" } else { "s" });
        let ours = self.series("node");
        for series in &self.series {
            let [p50, p99, p999] = [0.5, 0.99, 0.999].map(|quantile| format_duration(series.latency(quantile)));
            let rate = format_count(series.rate());
            let cpu = format!("{:.2} us", series.cpu_ns() / 1e3);
            let name = series.name;
            let bytes = series.reply_bytes;
            let bytes = if bytes == 0 { String::new() } else { format!("of {bytes:>3} B   ") };
            print!(
                "  {name:<7} {rate:>7}/s  {bytes}p50 {p50:>8}  p99 {p99:>8}  p99.9 {p999:>8}   cpu {cpu:>9}/request"
            );
            match ours.filter(|_| name != "node") {
                Some(ours) => {
                    println!("   node/{name}: rate {:.2}, cpu {:.2}", ours.rate_ratio(series), ours.cpu_ratio(series))
                }
                None => println!(),
            }
        }
    }

    /// The results as JSON.
    pub(crate) fn json(&self) -> Value {
        let ours = self.series("node");
        let servers: Vec<Value> = self
            .series
            .iter()
            .map(|series| {
                let [p50, p99, p999] = [0.5, 0.99, 0.999].map(|q| series.latency(q).as_nanos() as f64 / 1e3);
                let baseline = ours.filter(|_| series.name != "node");
                json!({
                    "server": series.name, "reply_bytes": series.reply_bytes,
                    "requests_per_s": series.rate().round(),
                    "cpu_us_per_request": rounded(series.cpu_ns() / 1e3),
                    "p50_us": rounded(p50), "p99_us": rounded(p99), "p999_us": rounded(p999),
                    "rate_ratio": baseline.map(|_| rounded(ours.map_or(0.0, |ours| ours.rate_ratio(series)))),
                    "cpu_ratio": baseline.map(|_| rounded(ours.map_or(0.0, |ours| ours.cpu_ratio(series)))),
                })
            })
            .collect();
        json!({
            "name": self.name,
            "one_core": self.one_core, "undisturbed": self.undisturbed, "servers": servers,
        })
    }
}

/// The performance targets and whether they were reached. A missed target never fails a run, because the machine may
/// just be slow.
#[derive(Default)]
pub(crate) struct Targets {
    results: Vec<(String, bool, String)>,
}

impl Targets {
    /// Records a target's description, whether it was reached, and the measured figure.
    pub(crate) fn record(&mut self, wanted: impl Into<String>, reached: bool, figure: impl Into<String>) {
        self.results.push((wanted.into(), reached, figure.into()));
    }

    /// Prints the list of targets.
    pub(crate) fn print(&self, smoke: bool) {
        if self.results.is_empty() {
            return;
        }
        println!("\nTargets{}:", if smoke { " (a smoke run: these figures mean little)" } else { "" });
        for (wanted, reached, figure) in &self.results {
            println!("  {:<12} {wanted}: {figure}", if *reached { "reached" } else { "NOT REACHED" });
        }
    }

    /// The list of targets as JSON.
    pub(crate) fn json(&self) -> Value {
        self.results
            .iter()
            .map(|(wanted, reached, figure)| json!({"target": wanted, "reached": reached, "figure": figure}))
            .collect()
    }
}

/// The median. For an even count it is the mean of the middle two values, and for no values it is 0.
pub(crate) fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut sorted: Vec<f64> = values.collect();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => 0.0,
        n if n % 2 == 1 => sorted[n / 2],
        n => (sorted[n / 2 - 1] + sorted[n / 2]) / 2.0,
    }
}

/// An empty histogram of nanoseconds, 3 significant digits.
pub(crate) fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(100, 60_000_000_000, 3).expect("bounds and digits are within what the crate allows")
}

/// Rounds to three decimals.
pub(crate) fn rounded(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}

/// Formats a count, such as `310k` or `5.10M`.
pub(crate) fn format_count(value: f64) -> String {
    match value {
        v if v >= 1e6 => format!("{:.2}M", v / 1e6),
        v if v >= 1e4 => format!("{:.0}k", v / 1e3),
        v => format!("{v:.0}"),
    }
}

/// Formats a duration, such as `150 us` or `1.2 ms`.
pub(crate) fn format_duration(duration: Duration) -> String {
    match duration.as_nanos() {
        ns if ns < 100_000 => format!("{:.1} us", ns as f64 / 1e3),
        ns if ns < 1_000_000 => format!("{:.0} us", ns as f64 / 1e3),
        ns => format!("{:.1} ms", ns as f64 / 1e6),
    }
}
