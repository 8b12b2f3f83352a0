//! Monitors this node's load: moving averages of CPU and memory use, and two independent overload states.
//!
//! A node is **saturated** when too many jobs are pending, and then borrows workers. It is **hot** when the machine's
//! CPU load is high, and then redirects calls. Both states have hysteresis:
//!
//! ```text
//!   pending > capacity for `hold`  ──> saturated ──  pending < release for `hold` ──> released
//!   cpu > threshold                ──> hot       ──  cpu <= threshold - 10 points ──> cool
//! ```
//!
//! Saturation ignores the CPU, because several masters on one laptop share it, and would all be saturated together.

use std::time::Duration;

use mutirao_state_machine::{LoadConfig, LoadSample, Outbox, StateMachine};
use mutirao_wire::facts::Facts;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{EventKind, LoadReport, Permille, Score};

/// A node stops being hot (under high CPU load) once its CPU use is this many thousandths below the threshold.
const CPU_HYSTERESIS: u64 = 100;

/// The reciprocal of a new sample's weight in the moving average. At one sample per second, the last five seconds
/// contribute three quarters of the average.
const SMOOTHING_DIVISOR: u64 = 4;

/// The load of this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct LoadMonitor {
    config: LoadConfig,
    /// Weighted averages in millionths, so that small samples are not rounded away. `None` before the first sample.
    cpu: Option<u64>,
    memory: Option<u64>,
    pending: u64,
    running: u64,
    workers: u64,
    hot: bool,
    /// When the node became saturated, if it is.
    saturated: Option<Time>,
    /// When the number of pending jobs crossed the threshold for entering or leaving saturation.
    crossed_at: Option<Time>,
    out: Outbox<()>,
}

impl LoadMonitor {
    pub(crate) fn new(config: LoadConfig) -> LoadMonitor {
        LoadMonitor { config, ..LoadMonitor::default() }
    }

    /// Adds a sample to the averages.
    pub(crate) fn sample(&mut self, sample: LoadSample) {
        self.cpu = Some(average(self.cpu, sample.cpu));
        self.memory = Some(average(self.memory, sample.memory));
        let cpu = permille(self.cpu).get();
        let threshold = self.config.cpu_threshold.get();
        if !self.hot && threshold > 0 && cpu > threshold {
            self.hot = true;
            self.out.event(EventKind::Hot, None, format!("CPU above {} %", threshold / 10));
        } else if self.hot && cpu <= threshold.saturating_sub(CPU_HYSTERESIS) {
            self.hot = false;
            self.out.event(
                EventKind::Cool,
                None,
                format!("CPU use is back to at least ten percentage points below the limit of {} %", threshold / 10),
            );
        }
    }

    /// Records the length of the queue and the number of workers.
    pub(crate) fn record_queue(&mut self, pending: u64, running: u64, workers: u64, now: Time) {
        self.pending = pending;
        self.running = running;
        self.workers = workers;
        let crosses =
            if self.saturated.is_some() { pending < self.config.release } else { pending > self.config.capacity };
        self.crossed_at = if crosses { self.crossed_at.or(Some(now)) } else { None };
        self.tick(now);
    }

    pub(crate) fn report(&self) -> LoadReport {
        LoadReport {
            cpu: permille(self.cpu),
            memory: permille(self.memory),
            pending: self.pending,
            running: self.running,
            workers: self.workers,
            saturated: self.saturated.is_some(),
        }
    }

    pub(crate) fn config(&self) -> &LoadConfig {
        &self.config
    }

    /// Applies new thresholds. The current states stay until the new thresholds change them.
    pub(crate) fn configure(&mut self, config: LoadConfig) {
        self.config = config;
    }

    pub(crate) fn saturated_since(&self) -> Option<Time> {
        self.saturated
    }

    pub(crate) fn is_hot(&self) -> bool {
        self.hot
    }

    /// Whether to redirect new clients to an unsaturated peer with this load score. A saturated node always redirects,
    /// because CPU load does not reflect queue length.
    pub(crate) fn should_redirect_to(&self, score: Score) -> bool {
        self.saturated.is_some() || self.is_hotter_than(score)
    }

    /// Whether this node is under high CPU load, and a peer with this score is better off.
    pub(crate) fn is_hotter_than(&self, score: Score) -> bool {
        self.hot && score < self.score()
    }

    /// This node's own load score, which includes no round-trip time.
    pub(crate) fn score(&self) -> Score {
        Score::of(permille(self.cpu), Duration::ZERO)
    }
}

impl StateMachine for LoadMonitor {
    type Notice = ();
    const RUNS_WHILE_STOPPING: bool = true;

    fn deadline(&self) -> Option<Time> {
        self.crossed_at.map(|since| since + self.config.hold)
    }

    fn tick(&mut self, now: Time) {
        if self.deadline().is_none_or(|due| now < due) {
            return;
        }
        self.crossed_at = None;
        self.saturated = self.saturated.xor(Some(now));
        let (kind, side, threshold) = match self.saturated {
            Some(_) => (EventKind::Saturated, "above the capacity", self.config.capacity),
            None => (EventKind::Released, "below the release threshold", self.config.release),
        };
        let why = format!("{} waiting, {side} of {threshold}", self.pending);
        let detail = format!("{why} for {} s", Seconds(self.config.hold));
        self.out.event(kind, None, Facts::default().because(&why).with_text(detail));
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }
}

fn average(old: Option<u64>, sample: Permille) -> u64 {
    let new = sample.get() * 1000;
    match old {
        None => new,
        Some(old) => (old * (SMOOTHING_DIVISOR - 1) + new) / SMOOTHING_DIVISOR,
    }
}

fn permille(average: Option<u64>) -> Permille {
    Permille::new((average.unwrap_or(0) + 500) / 1000)
}

#[cfg(test)]
mod tests {
    use mutirao_state_machine::{ConfigError, Effect};

    use super::*;

    fn second(n: u64) -> Time {
        Time::ZERO + Duration::from_secs(n)
    }

    fn cpu(load: &mut LoadMonitor, thousandths: u64) -> Option<EventKind> {
        load.sample(LoadSample { cpu: Permille::new(thousandths), memory: Permille::new(0) });
        event(load)
    }

    fn event(load: &mut LoadMonitor) -> Option<EventKind> {
        let Effect::Event { kind, .. } = load.poll_effect()? else { panic!("expected an event") };
        Some(kind)
    }

    #[test]
    fn entering_and_leaving_saturation_both_need_the_hold_time() {
        let mut load = LoadMonitor::new(LoadConfig::default());
        load.record_queue(101, 0, 0, second(0));
        assert_eq!(event(&mut load), None);
        assert_eq!(load.deadline(), Some(second(2)));
        load.tick(second(1));
        assert_eq!(event(&mut load), None);
        load.tick(second(2));
        assert_eq!(event(&mut load), Some(EventKind::Saturated));
        // The state never changes while the queue length stays between the two thresholds.
        load.record_queue(60, 0, 0, second(9));
        assert_eq!(event(&mut load), None);
        load.tick(second(99));
        assert_eq!(event(&mut load), None);
        load.record_queue(59, 0, 0, second(100));
        assert_eq!(event(&mut load), None);
        load.tick(second(102));
        assert_eq!(event(&mut load), Some(EventKind::Released));
        assert!(!load.report().saturated);
    }

    #[test]
    fn a_short_burst_does_not_saturate() {
        let mut load = LoadMonitor::new(LoadConfig::default());
        load.record_queue(500, 0, 0, second(0));
        load.record_queue(100, 0, 0, second(1));
        assert_eq!(load.deadline(), None);
        load.record_queue(500, 0, 0, second(2));
        assert_eq!(load.deadline(), Some(second(4)), "the hold time starts anew");
    }

    #[test]
    fn exactly_at_capacity_is_not_above_it() {
        let mut load = LoadMonitor::new(LoadConfig::default());
        load.record_queue(100, 0, 0, second(0));
        assert_eq!(load.deadline(), None);
    }

    #[test]
    fn high_cpu_load_ends_ten_points_below_the_threshold() {
        let mut load = LoadMonitor::new(LoadConfig::default());
        assert_eq!(cpu(&mut load, 700), None);
        assert_eq!(cpu(&mut load, 1000), Some(EventKind::Hot));
        let changes: Vec<_> = (0..40).filter_map(|_| cpu(&mut load, 610)).collect();
        assert_eq!(changes, [], "61 % is not ten points below 70 %");
        let changes: Vec<_> = (0..40).filter_map(|_| cpu(&mut load, 590)).collect();
        assert_eq!(changes, [EventKind::Cool]);
    }

    #[test]
    fn threshold_zero_is_never_hot() {
        let mut load = LoadMonitor::new(LoadConfig { cpu_threshold: Permille::new(0), ..LoadConfig::default() });
        assert_eq!(cpu(&mut load, 1000), None);
        assert!(!load.is_hot());
    }

    #[test]
    fn the_moving_average_follows_recent_samples() {
        let mut load = LoadMonitor::new(LoadConfig::default());
        cpu(&mut load, 400);
        assert_eq!(load.report().cpu, Permille::new(400), "the first sample stands alone");
        cpu(&mut load, 0);
        assert_eq!(load.report().cpu, Permille::new(300));
        for _ in 0..60 {
            cpu(&mut load, 1);
        }
        assert_eq!(load.report().cpu, Permille::new(1), "small samples are not lost to rounding");
    }

    #[test]
    fn invalid_thresholds_are_reported() {
        let name = |config: LoadConfig| match config.check().unwrap_err() {
            ConfigError::Range { setting, .. } => setting,
        };
        assert_eq!(name(LoadConfig { capacity: 0, ..LoadConfig::default() }), "capacity");
        assert_eq!(name(LoadConfig { release: 101, ..LoadConfig::default() }), "release");
        assert_eq!(name(LoadConfig { hold: Duration::from_secs(3601), ..LoadConfig::default() }), "hold");
        assert_eq!(LoadConfig::default().check(), Ok(()));
    }
}
