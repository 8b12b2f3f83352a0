//! One backend with its health and counters, shared by all routes and event loops. While it is healthy, a request
//! touches only atomics.

use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{io, thread};

use crossbeam_channel::{Sender, bounded};
use mutirao_transport::Certificates;
use mutirao_wire::Host;
use mutirao_wire::text::printable;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::balance::{BackendCandidate, mix};
use super::connection_pressure::ConnectionPressure;
use super::health::{BackendHealth, HealthInput, HealthStatus};
use super::shared::lock;
use super::{BackendTarget, HealthChecks, checker};

/// The number of recent responses from which latency percentiles are computed.
const LATENCY_SAMPLES: usize = 1024;

/// A server to which requests are forwarded.
pub(crate) struct Backend {
    /// A hash of the URL that is the same in every process.
    pub(crate) id: u64,
    pub(crate) url: String,
    pub(crate) host: Host,
    /// The `Host` header value that names this backend: its host name, and its port unless that is the default.
    pub(crate) authority: String,
    /// The certificates for an `https://` backend.
    pub(crate) tls: Option<Certificates>,
    pub(super) created: Instant,
    state: Mutex<BackendState>,
    live: BackendAtomics,
    /// A ring buffer of latencies in microseconds. 0 marks an unused entry.
    samples: [AtomicU32; LATENCY_SAMPLES],
    checker: Sender<()>,
}

#[derive(Default)]
struct BackendState {
    health: BackendHealth,
    address: Option<SocketAddr>,
    connection_pressure: ConnectionPressure,
    weight: u32,
    server_id: Option<String>,
    threads: Option<u64>,
}

#[derive(Default)]
struct BackendAtomics {
    /// A copy of [`BackendHealth::is_steady`], written under the lock.
    steady: AtomicBool,
    draining: AtomicBool,
    removed: AtomicBool,
    active: AtomicU32,
    requests: AtomicU64,
    responses: AtomicU64,
    errors: AtomicU64,
    retries: AtomicU64,
    /// The moving average of the latency in microseconds, or 0 before the first sample.
    latency: AtomicU32,
    /// The load score from service discovery, in thousandths, plus 1. 0 means no score.
    score: AtomicU32,
}

/// A backend in `/proxy/status`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct BackendReport {
    /// `unchecked`, `healthy`, `unhealthy`, `ejected` or `draining`.
    pub(crate) state: String,
    /// Why the backend gets no requests, or less than its share.
    pub(crate) reason: Option<String>,
    /// The backend's weight in the first route that has it.
    pub(crate) weight: u32,
    /// Running requests and WebSockets.
    pub(crate) connections: u64,
    /// Requests for which the backend was chosen.
    pub(crate) requests: u64,
    /// The number of failed requests and 5xx responses.
    pub(crate) errors: u64,
    pub(crate) retries: u64,
    pub(crate) ejections: u64,
    pub(crate) server_id: Option<String>,
    pub(crate) threads: Option<u64>,
    /// The load score from the registry; lower is better.
    pub(crate) score: Option<f64>,
    /// `None` before the first response.
    pub(crate) latency_ms: Option<Percentiles>,
}

/// Percentiles of the time to the response headers in milliseconds, over the last 1,024 responses.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Percentiles {
    pub(crate) p50: f64,
    pub(crate) p90: f64,
    pub(crate) p99: f64,
}

impl Backend {
    /// Creates a backend and starts its health check thread. Fails if the thread cannot be spawned.
    pub(super) fn start(
        target: &BackendTarget,
        tls: Option<Certificates>,
        mut health: BackendHealth,
    ) -> io::Result<Arc<Backend>> {
        let address = target.address.clone();
        let created = Instant::now();
        let (checker, changes) = bounded(1);
        if health.checks.path.is_none() && address.socket().is_some() {
            health.handle(HealthInput::CheckPassed, created);
        }
        let backend = Arc::new(Backend {
            id: target.url.bytes().fold(0, |hash, byte| mix(hash ^ u64::from(byte))),
            url: target.url.clone(),
            host: address.host.clone(),
            authority: address.to_string().trim_end_matches(if target.encrypted { ":443" } else { ":80" }).to_owned(),
            tls,
            created,
            state: Mutex::new(BackendState { health, address: address.socket(), ..BackendState::default() }),
            live: BackendAtomics::default(),
            samples: [const { AtomicU32::new(0) }; LATENCY_SAMPLES],
            checker,
        });
        let weak = Arc::downgrade(&backend);
        thread::Builder::new().name("health".to_owned()).spawn(move || checker::run(&weak, &address, &changes))?;
        Ok(backend)
    }

    /// The backend's socket address, or `None` until its host name has been resolved.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        lock(&self.state).address
    }

    /// Whether an idle connection to `address` may stay open. `unused` is the event loop's number of idle connections
    /// to this backend, including this one.
    pub(crate) fn may_keep_idle(&self, address: SocketAddr, unused: usize, now: Instant) -> bool {
        let state = &mut *lock(&self.state);
        !self.is_retired()
            && state.address == Some(address)
            && !state.connection_pressure.must_close_idle(unused, state.health.checks.client.has_service, now)
    }

    /// Records a new connection to the backend. Until the returned guard is dropped, the connection counts as waiting
    /// for its first response, and idle connections may be closed so that the backend can serve it.
    pub(crate) fn on_connect(self: &Arc<Backend>, now: Instant) -> UnansweredGuard {
        lock(&self.state).connection_pressure.enter(now);
        UnansweredGuard(Arc::clone(self))
    }

    /// Whether the backend is draining or removed, so that idle connections to it should be closed.
    pub(crate) fn is_retired(&self) -> bool {
        self.live.draining.load(Relaxed) || self.is_removed()
    }

    /// Records a response's status and latency.
    pub(crate) fn record_response(&self, status: u16, latency: Duration, now: Instant) {
        let micros = u32::try_from(latency.as_micros()).unwrap_or(u32::MAX).max(1);
        self.samples[self.live.responses.fetch_add(1, Relaxed) as usize % LATENCY_SAMPLES].store(micros, Relaxed);
        match status {
            502..=504 => return self.record_failure("the server answers with status 502, 503 or 504", now),
            // Leave errors out of the latency, so that failing quickly does not make a backend look fast.
            500.. => drop(self.live.errors.fetch_add(1, Relaxed)),
            _ => {
                // Two event loops may race here, but that only loses one sample.
                let mean = self.live.latency.load(Relaxed);
                self.live.latency.store(if mean == 0 { micros } else { mean - mean / 4 + micros / 4 }, Relaxed);
            }
        }
        if !self.live.steady.load(Relaxed) {
            self.handle(HealthInput::RequestSucceeded, now);
        }
    }

    /// Counts a request that failed through the fault of this backend.
    pub(crate) fn record_failure(&self, cause: &str, now: Instant) {
        self.live.errors.fetch_add(1, Relaxed);
        self.handle(HealthInput::RequestFailed(cause), now);
    }

    /// Counts a request that is tried again after it failed here.
    pub(crate) fn record_retry(&self) {
        self.live.retries.fetch_add(1, Relaxed);
    }

    pub(crate) fn report(&self, now: Instant) -> BackendReport {
        let mut samples: Vec<u32> = self.samples.iter().map(|it| it.load(Relaxed)).filter(|it| *it > 0).collect();
        samples.sort_unstable();
        let at = |percent: usize| f64::from(samples[(samples.len() * percent).div_ceil(100) - 1]) / 1000.0;
        let known = lock(&self.state);
        let live = &self.live;
        let (state, reason) = match known.health.health_status(now) {
            _ if live.draining.load(SeqCst) => ("draining", None),
            HealthStatus::Unchecked => ("unchecked", None),
            HealthStatus::Down => ("unhealthy", Some(known.health.reason.clone())),
            HealthStatus::Ejected => ("ejected", Some(known.health.reason.clone())),
            HealthStatus::Up(share) => ("healthy", (share < 1.0).then(|| "slow start".to_owned())),
        };
        BackendReport {
            state: state.to_owned(),
            reason,
            weight: known.weight,
            connections: live.active.load(SeqCst).into(),
            requests: live.requests.load(Relaxed),
            errors: live.errors.load(Relaxed),
            retries: live.retries.load(Relaxed),
            ejections: known.health.ejections,
            server_id: known.server_id.clone(),
            threads: known.threads,
            score: self.score(),
            latency_ms: (!samples.is_empty()).then(|| Percentiles { p50: at(50), p90: at(90), p99: at(99) }),
        }
    }

    /// Whether the proxy sends health checks to this backend.
    pub(crate) fn has_health_checks(&self) -> bool {
        lock(&self.state).health.checks.path.is_some()
    }

    /// The backend's health; a draining backend counts as down. `has_session` says whether the client is pinned to it.
    pub(super) fn health_status(&self, has_session: bool, now: Instant) -> HealthStatus {
        if self.live.draining.load(Relaxed) {
            return HealthStatus::Down;
        }
        if self.live.steady.load(Relaxed) {
            return HealthStatus::Up(1.0);
        }
        let health = &lock(&self.state).health;
        if has_session { health.status_for_session(now) } else { health.health_status(now) }
    }

    pub(super) fn candidate(&self, index: usize, weight: f64) -> BackendCandidate {
        let latency = Some(self.live.latency.load(Relaxed)).filter(|it| *it > 0).map(f64::from);
        BackendCandidate {
            index,
            id: self.id,
            weight,
            active: self.live.active.load(Relaxed),
            score: self.score(),
            latency,
        }
    }

    /// Reserves the backend for one request. `None` if it is draining or has `limit` running requests.
    pub(super) fn lease(self: &Arc<Backend>, limit: u32) -> Option<BackendLease> {
        // Increment before checking for a drain, so that either a drain sees this request or this request sees the
        // drain.
        self.live.active.try_update(SeqCst, SeqCst, |active| (active < limit).then(|| active + 1)).ok()?;
        // Create the lease before the check, because dropping it is what decrements `active` again.
        let lease = BackendLease(Arc::clone(self));
        if self.live.draining.load(SeqCst) {
            return None;
        }
        self.live.requests.fetch_add(1, Relaxed);
        Some(lease)
    }

    pub(super) fn handle(&self, input: HealthInput<'_>, now: Instant) {
        let health = &mut lock(&self.state).health;
        let before = health.health_status(now);
        let wait = health.next_check(now);
        health.handle(input, now);
        self.live.steady.store(health.is_steady(now), Relaxed);
        if health.next_check(now) < wait {
            let _ = self.checker.try_send(());
        }
        match health.health_status(now) {
            after if after == before || self.is_retired() => {}
            HealthStatus::Unchecked => {}
            HealthStatus::Up(_) => log::info!("backend {} is healthy", self.url),
            HealthStatus::Down => log::warn!("backend {} is unhealthy: {}", self.url, health.reason),
            HealthStatus::Ejected => log::warn!(
                "backend {} is ejected temporarily, because its requests keep failing: {}",
                self.url,
                health.reason
            ),
        }
    }

    pub(super) fn configure(&self, weight: u32, checks: &HealthChecks) {
        let mut state = lock(&self.state);
        state.weight = weight;
        state.health.checks = checks.clone();
        let _ = self.checker.try_send(());
    }

    /// The health check settings, and the time until the next check.
    pub(super) fn next_check(&self, now: Instant) -> (HealthChecks, Duration) {
        let health = &lock(&self.state).health;
        (health.checks.clone(), health.next_check(now))
    }

    pub(super) fn set_address(&self, address: SocketAddr) {
        lock(&self.state).address = Some(address);
    }

    /// Stores the server id and thread count from a health check response.
    pub(super) fn update_server_info(&self, reply: &Value) {
        let mut state = lock(&self.state);
        state.server_id = reply["server_id"].as_str().map(|id| printable(id).chars().take(100).collect());
        state.threads = reply["threads"].as_u64();
    }

    fn score(&self) -> Option<f64> {
        self.live.score.load(Relaxed).checked_sub(1).map(|it| f64::from(it) / 1000.0)
    }

    pub(super) fn set_score(&self, score: Option<f64>) {
        self.live.score.store(score.map_or(0, |it| ((it * 1000.0).round() as u32).saturating_add(1)), Relaxed);
    }

    pub(super) fn set_draining(&self, draining: bool) {
        self.live.draining.store(draining, SeqCst);
    }

    /// Marks the backend as removed. An event loop that still has the previous routing table may keep choosing it, so
    /// that a reload loses no request.
    pub(super) fn set_removed(&self) {
        self.live.removed.store(true, Relaxed);
    }

    pub(super) fn is_removed(&self) -> bool {
        self.live.removed.load(Relaxed)
    }
}

/// A new connection to a backend counts as waiting for its first response until this guard is dropped.
pub(crate) struct UnansweredGuard(Arc<Backend>);

impl Drop for UnansweredGuard {
    fn drop(&mut self) {
        lock(&self.0.state).connection_pressure.leave(Instant::now());
    }
}

/// A reservation of a backend for one request. It counts as an active connection until it is dropped.
pub(crate) struct BackendLease(Arc<Backend>);

impl BackendLease {
    pub(crate) fn backend(&self) -> &Arc<Backend> {
        &self.0
    }
}

impl Deref for BackendLease {
    type Target = Backend;

    fn deref(&self) -> &Backend {
        &self.0
    }
}

impl Drop for BackendLease {
    fn drop(&mut self) {
        self.live.active.fetch_sub(1, SeqCst);
    }
}
