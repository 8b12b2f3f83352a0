//! The load balancing algorithms. They work on plain numbers, and are deterministic for a given seed.

use std::net::IpAddr;

use clap::ValueEnum;
use mutirao_state_machine::rng::Rng;
use serde::{Deserialize, Serialize};

/// Added to each load score from the registry, to dampen noise between idle machines.
const BASE_SCORE: f64 = 10.0;

/// Added to a latency in microseconds, so that the noise between fast backends does not count.
const BASE_LATENCY: f64 = 1000.0;

/// With `least_score`, the worst backend still gets this fraction of the best one's traffic, so that its recovery is
/// detected.
const MIN_SHARE: f64 = 0.01;

/// How a route chooses among its healthy backends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub enum Algorithm {
    /// Each backend in turn, ignoring weights
    #[default]
    RoundRobin,
    /// The one with the fewest running requests
    LeastConnections,
    /// Always the same one for a client's address
    IpHash,
    /// Each backend in turn, in proportion to its weight
    Weighted,
    /// Prefer backends with a low reported load, or else with a low latency
    LeastScore,
    /// The less busy of two random ones
    P2c,
}

/// A backend that may get the request.
#[derive(Clone, Copy, Default)]
pub(super) struct BackendCandidate {
    /// The backend's index in the route.
    pub(super) index: usize,
    pub(super) id: u64,
    /// The effective weight after slow start. Always positive.
    pub(super) weight: f64,
    pub(super) active: u32,
    pub(super) score: Option<f64>,
    /// The moving average of the latency in microseconds.
    pub(super) latency: Option<f64>,
}

impl BackendCandidate {
    fn load(&self) -> f64 {
        f64::from(self.active) / self.weight
    }
}

/// The balancing state that a route keeps between two choices.
pub(super) struct Balancer {
    /// The eligible backends, which the caller fills in before each choice. The vector is reused to avoid allocations.
    pub(super) candidates: Vec<BackendCandidate>,
    /// The round robin credit of each backend: how far it lags behind its share of requests.
    credits: Vec<f64>,
    rng: Rng,
}

impl Balancer {
    pub(super) fn new(backends: usize, seed: u64) -> Balancer {
        Balancer { candidates: Vec::with_capacity(backends), credits: vec![0.0; backends], rng: Rng::new(seed) }
    }

    /// The `index` of the chosen candidate. `None` if there are none.
    pub(super) fn choose(&mut self, algorithm: Algorithm, client: IpAddr) -> Option<usize> {
        match algorithm {
            Algorithm::RoundRobin | Algorithm::Weighted => self.round_robin(),
            Algorithm::LeastConnections => {
                let least = self.candidates.iter().map(BackendCandidate::load).reduce(f64::min)?;
                self.candidates.retain(|it| it.load() <= least);
                self.round_robin()
            }
            Algorithm::IpHash => self.rendezvous(client),
            Algorithm::LeastScore => self.by_score(),
            Algorithm::P2c => {
                let first = self.draw()?;
                Some(self.draw().filter(|second| second.load() < first.load()).unwrap_or(first).index)
            }
        }
    }

    /// Smooth weighted round robin, which interleaves the requests of a heavily weighted backend with those of the
    /// others.
    fn round_robin(&mut self) -> Option<usize> {
        let mut best = self.candidates.first()?.index;
        let mut total = 0.0;
        for candidate in &self.candidates {
            self.credits[candidate.index] += candidate.weight;
            total += candidate.weight;
            if self.credits[candidate.index] > self.credits[best] {
                best = candidate.index;
            }
        }
        self.credits[best] -= total;
        Some(best)
    }

    /// Weighted rendezvous hashing. Each rank depends only on the client and one backend, so it is stable when other
    /// backends are added or removed.
    fn rendezvous(&self, client: IpAddr) -> Option<usize> {
        let bits = match client {
            IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
            IpAddr::V6(ip) => ip.to_bits(),
        };
        let client = mix(mix((bits >> 64) as u64) ^ bits as u64);
        let ranks = self.candidates.iter().map(|it| (fraction(mix(client ^ it.id)).ln() / it.weight, it.index));
        ranks.max_by(|one, other| one.0.total_cmp(&other.0)).map(|(_, index)| index)
    }

    /// Picks randomly, so that a backend with half the cost gets four times the traffic. Scores are seconds old, so
    /// always picking the best backend would overload it.
    fn by_score(&mut self) -> Option<usize> {
        let mean = |value: fn(&BackendCandidate) -> Option<f64>| {
            let values = self.candidates.iter().filter_map(value);
            values.clone().sum::<f64>() / values.count().max(1) as f64
        };
        let score = mean(|it| it.score);
        let latency = mean(|it| it.latency);
        // Divide scores and latencies by their means to make them comparable.
        let cost = |it: &BackendCandidate| match it.score {
            Some(own) => (own + BASE_SCORE) / (score + BASE_SCORE),
            None => (it.latency.unwrap_or(latency) + BASE_LATENCY) / (latency + BASE_LATENCY),
        };
        let least = self.candidates.iter().map(cost).reduce(f64::min)?;
        for candidate in &mut self.candidates {
            candidate.weight *= (least / cost(candidate)).powi(2).max(MIN_SHARE) / (1.0 + candidate.load());
        }
        self.draw().map(|it| it.index)
    }

    /// Removes and returns a random candidate, with a probability proportional to its weight.
    fn draw(&mut self) -> Option<BackendCandidate> {
        let last = self.candidates.len().checked_sub(1)?;
        let mut left = fraction(self.rng.next()) * self.candidates.iter().map(|it| it.weight).sum::<f64>();
        let at = self.candidates.iter().position(|it| {
            left -= it.weight;
            left < 0.0
        });
        Some(self.candidates.swap_remove(at.unwrap_or(last)))
    }
}

/// A hash that is the same in every process.
pub(super) fn mix(bits: u64) -> u64 {
    Rng::new(bits).next()
}

/// Maps random bits to a number in the range [0, 1).
fn fraction(bits: u64) -> f64 {
    (bits >> 11) as f64 / (1_u64 << 53) as f64
}
