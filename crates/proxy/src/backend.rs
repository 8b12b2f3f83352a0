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

use super::balance::{Candidate, mix};
use super::health::{Health, Input, Standing};
use super::room::Room;
use super::shared::lock;
use super::{Checks, Target, checker};

/// Percentiles are those of this many latest responses.
const SAMPLES: usize = 1024;

/// A server to which requests are forwarded.
pub(crate) struct Backend {
    /// A hash of the URL that is the same in every process.
    pub(crate) id: u64,
    pub(crate) url: String,
    pub(crate) host: Host,
    /// Its own name as a value of `Host`: with the port, unless that is the usual one.
    pub(crate) authority: String,
    /// For `https://`.
    pub(crate) tls: Option<Certificates>,
    pub(super) created: Instant,
    state: Mutex<State>,
    live: Live,
    /// Latencies in microseconds, as a ring. 0: none yet.
    samples: [AtomicU32; SAMPLES],
    checker: Sender<()>,
}

#[derive(Default)]
struct State {
    health: Health,
    address: Option<SocketAddr>,
    room: Room,
    weight: u32,
    server_id: Option<String>,
    threads: Option<u64>,
}

#[derive(Default)]
struct Live {
    /// A copy of [`Health::is_steady`], written under the lock.
    steady: AtomicBool,
    draining: AtomicBool,
    removed: AtomicBool,
    active: AtomicU32,
    requests: AtomicU64,
    responses: AtomicU64,
    errors: AtomicU64,
    retries: AtomicU64,
    /// A moving average in microseconds. 0: none yet.
    latency: AtomicU32,
    /// Thousandths, plus 1. 0: none.
    score: AtomicU32,
}

/// A backend in `/proxy/status`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct BackendReport {
    /// `unchecked`, `healthy`, `unhealthy`, `ejected` or `draining`.
    pub(crate) state: String,
    /// Why it gets no requests, or less than its share.
    pub(crate) reason: Option<String>,
    /// In the first route that has it.
    pub(crate) weight: u32,
    /// Running requests and WebSockets.
    pub(crate) connections: u64,
    /// Requests for which it was chosen.
    pub(crate) requests: u64,
    /// Failed requests, and responses with a status from 500.
    pub(crate) errors: u64,
    pub(crate) retries: u64,
    pub(crate) ejections: u64,
    pub(crate) server_id: Option<String>,
    pub(crate) threads: Option<u64>,
    /// From the registry; lower is better.
    pub(crate) score: Option<f64>,
    /// `None` before the first response.
    pub(crate) latency_ms: Option<Percentiles>,
}

/// Milliseconds until the head of a response, over the latest 1,024 responses.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Percentiles {
    pub(crate) p50: f64,
    pub(crate) p90: f64,
    pub(crate) p99: f64,
}

impl Backend {
    /// Creates a backend and starts its checks. Fails if the system has no thread for them.
    pub(super) fn start(target: &Target, tls: Option<Certificates>, mut health: Health) -> io::Result<Arc<Backend>> {
        let address = target.address.clone();
        let created = Instant::now();
        let (checker, changes) = bounded(1);
        if health.checks.path.is_none() && address.socket().is_some() {
            health.handle(Input::CheckPassed, created);
        }
        let backend = Arc::new(Backend {
            id: target.url.bytes().fold(0, |hash, byte| mix(hash ^ u64::from(byte))),
            url: target.url.clone(),
            host: address.host.clone(),
            authority: address.to_string().trim_end_matches(if target.encrypted { ":443" } else { ":80" }).to_owned(),
            tls,
            created,
            state: Mutex::new(State { health, address: address.socket(), ..State::default() }),
            live: Live::default(),
            samples: [const { AtomicU32::new(0) }; SAMPLES],
            checker,
        });
        let weak = Arc::downgrade(&backend);
        thread::Builder::new().name("health".to_owned()).spawn(move || checker::run(&weak, &address, &changes))?;
        Ok(backend)
    }

    /// Where to connect. `None` until its name has been looked up.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        lock(&self.state).address
    }

    /// Whether a connection to `address` may stay open without a request. `unused` counts it and the others of its
    /// event loop.
    pub(crate) fn keeps(&self, address: SocketAddr, unused: usize, now: Instant) -> bool {
        let state = &mut *lock(&self.state);
        !self.is_retired()
            && state.address == Some(address)
            && !state.room.is_needed(unused, state.health.checks.client.has_service, now)
    }

    /// Notes a new connection, for which others may have to make room.
    pub(crate) fn called(self: &Arc<Backend>, now: Instant) -> Waiting {
        lock(&self.state).room.enter(now);
        Waiting(Arc::clone(self))
    }

    /// Whether it is draining or removed, so that idle connections to it should be closed.
    pub(crate) fn is_retired(&self) -> bool {
        self.live.draining.load(Relaxed) || self.is_removed()
    }

    /// Counts the head of a response.
    pub(crate) fn responded(&self, status: u16, latency: Duration, now: Instant) {
        let micros = u32::try_from(latency.as_micros()).unwrap_or(u32::MAX).max(1);
        self.samples[self.live.responses.fetch_add(1, Relaxed) as usize % SAMPLES].store(micros, Relaxed);
        match status {
            502..=504 => return self.failed("it answers with status 502, 503 or 504", now),
            // Quick errors must not make it look fast.
            500.. => drop(self.live.errors.fetch_add(1, Relaxed)),
            _ => {
                // Two loops may overwrite each other here, which loses only a sample.
                let mean = self.live.latency.load(Relaxed);
                self.live.latency.store(if mean == 0 { micros } else { mean - mean / 4 + micros / 4 }, Relaxed);
            }
        }
        if !self.live.steady.load(Relaxed) {
            self.handle(Input::RequestSucceeded, now);
        }
    }

    /// Counts a request that failed through the fault of this backend.
    pub(crate) fn failed(&self, cause: &str, now: Instant) {
        self.live.errors.fetch_add(1, Relaxed);
        self.handle(Input::RequestFailed(cause), now);
    }

    /// Counts a request that is tried again after it failed here.
    pub(crate) fn retried(&self) {
        self.live.retries.fetch_add(1, Relaxed);
    }

    pub(crate) fn report(&self, now: Instant) -> BackendReport {
        let mut samples: Vec<u32> = self.samples.iter().map(|it| it.load(Relaxed)).filter(|it| *it > 0).collect();
        samples.sort_unstable();
        let at = |percent: usize| f64::from(samples[(samples.len() * percent).div_ceil(100) - 1]) / 1000.0;
        let known = lock(&self.state);
        let live = &self.live;
        let (state, reason) = match known.health.standing(now) {
            _ if live.draining.load(SeqCst) => ("draining", None),
            Standing::Unchecked => ("unchecked", None),
            Standing::Down => ("unhealthy", Some(known.health.reason.clone())),
            Standing::Ejected => ("ejected", Some(known.health.reason.clone())),
            Standing::Up(share) => ("healthy", (share < 1.0).then(|| "slow start".to_owned())),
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
    pub(crate) fn is_checked(&self) -> bool {
        lock(&self.state).health.checks.path.is_some()
    }

    /// A draining backend counts as down. `has_session`: for a client that is tied to it.
    pub(super) fn standing(&self, has_session: bool, now: Instant) -> Standing {
        if self.live.draining.load(Relaxed) {
            return Standing::Down;
        }
        if self.live.steady.load(Relaxed) {
            return Standing::Up(1.0);
        }
        let health = &lock(&self.state).health;
        if has_session { health.standing_for_session(now) } else { health.standing(now) }
    }

    pub(super) fn candidate(&self, index: usize, weight: f64) -> Candidate {
        let latency = Some(self.live.latency.load(Relaxed)).filter(|it| *it > 0).map(f64::from);
        Candidate { index, id: self.id, weight, active: self.live.active.load(Relaxed), score: self.score(), latency }
    }

    /// `None` if it is draining or has `limit` running requests.
    pub(super) fn lease(self: &Arc<Backend>, limit: u32) -> Option<Lease> {
        // Counting comes first: either a drain sees this request, or this request sees the drain.
        self.live.active.fetch_update(SeqCst, SeqCst, |active| (active < limit).then(|| active + 1)).ok()?;
        let lease = Some(Lease(Arc::clone(self))).filter(|_| !self.live.draining.load(SeqCst))?;
        self.live.requests.fetch_add(1, Relaxed);
        Some(lease)
    }

    pub(super) fn handle(&self, input: Input<'_>, now: Instant) {
        let health = &mut lock(&self.state).health;
        let before = health.standing(now);
        let wait = health.next_check(now);
        health.handle(input, now);
        self.live.steady.store(health.is_steady(now), Relaxed);
        if health.next_check(now) < wait {
            let _ = self.checker.try_send(());
        }
        match health.standing(now) {
            after if after == before || self.is_retired() => {}
            Standing::Unchecked => {}
            Standing::Up(_) => log::info!("backend {} is healthy", self.url),
            Standing::Down => log::warn!("backend {} is unhealthy: {}", self.url, health.reason),
            Standing::Ejected => log::warn!("backend {} is ejected for a while: {}", self.url, health.reason),
        }
    }

    pub(super) fn configure(&self, weight: u32, checks: &Checks) {
        let mut state = lock(&self.state);
        state.weight = weight;
        state.health.checks = checks.clone();
        let _ = self.checker.try_send(());
    }

    /// How to check it, and after how long.
    pub(super) fn next_check(&self, now: Instant) -> (Checks, Duration) {
        let health = &lock(&self.state).health;
        (health.checks.clone(), health.next_check(now))
    }

    pub(super) fn move_to(&self, address: SocketAddr) {
        lock(&self.state).address = Some(address);
    }

    /// Copies what the reply to a check says about the server.
    pub(super) fn describe(&self, reply: &Value) {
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

    /// A loop that still has the previous table may go on choosing it, so that a reload loses no request.
    pub(super) fn set_removed(&self) {
        self.live.removed.store(true, Relaxed);
    }

    pub(super) fn is_removed(&self) -> bool {
        self.live.removed.load(Relaxed)
    }
}

/// A new connection counts as unanswered until this is dropped.
pub(crate) struct Waiting(Arc<Backend>);

impl Drop for Waiting {
    fn drop(&mut self) {
        lock(&self.0.state).room.leave(Instant::now());
    }
}

/// The right to send one request to a backend. It counts as a connection until it is dropped.
pub(crate) struct Lease(Arc<Backend>);

impl Lease {
    pub(crate) fn backend(&self) -> &Arc<Backend> {
        &self.0
    }
}

impl Deref for Lease {
    type Target = Backend;

    fn deref(&self) -> &Backend {
        &self.0
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.live.active.fetch_sub(1, SeqCst);
    }
}
