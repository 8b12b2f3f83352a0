//! The load tester. It repeatedly sends one request, over the line protocol or HTTP/1.1, and measures throughput and
//! latency.
//!
//! With a target rate, the test is open-loop: each request has a fixed scheduled start, and latency is measured from
//! that time, so a server stall is reflected in every request that it delays. Without a rate, it is closed-loop: each
//! answer triggers the next request.

mod answer;
mod generator;
mod report;
mod request;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{io, thread};

use crossbeam_channel::{Receiver, bounded, select};
use generator::LoadGenerator;
use mutirao_transport::exposure::{ExposedToken, is_this_machine};
pub use report::LoadTestReport;
use report::LoadTestStats;
pub use request::tls_config;
pub use request::{LoadTestRequest, TargetUrl};

/// The parameters of a load test: the request, its rate and the concurrency.
pub struct LoadTestPlan {
    pub request: LoadTestRequest,
    /// Whether the token may go to another machine without TLS.
    pub is_insecure: bool,
    /// Requests per second, above 0. `None` for a closed loop.
    pub rate: Option<f64>,
    /// The number of threads, at least 1.
    pub threads: usize,
    /// The total number of connections, at least one per thread.
    pub connections: usize,
    /// Requests in flight on each connection, at least 1.
    pub pipeline: usize,
    pub duration: Duration,
    /// The response timeout. Requests that are behind schedule may also start up to this long after `duration` has
    /// ended.
    pub timeout: Duration,
    /// The maximum number of redirects to follow per request. If 0, a redirect counts as a success.
    pub redirects: u8,
    pub tls: Arc<rustls::ClientConfig>,
}

/// The state shared by all threads of a load test.
#[derive(Default)]
struct LoadTestShared {
    start: OnceLock<Instant>,
    first_answer: OnceLock<Instant>,
    stop: AtomicBool,
}

/// Runs the load test until it completes or `interrupt` fires.
///
/// # Errors
/// Fails if the target is unreachable at the start, the token would be exposed, or a thread or event loop cannot be created.
pub fn run(plan: &LoadTestPlan, interrupt: &Receiver<()>) -> io::Result<LoadTestReport> {
    let origin = &plan.request.url.origin;
    let address = origin
        .resolve(plan.timeout.max(Duration::from_secs(5)), true)
        .map_err(|error| io::Error::other(format!("cannot connect to {origin}: {error}")))?;
    if plan.request.token.is_some() && !origin.tls && !plan.is_insecure && !is_this_machine(address.ip()) {
        return Err(ExposedToken(origin.address.clone()).into());
    }
    let shared = &LoadTestShared::default();
    let stats = thread::scope(|scope| {
        let (running, ended) = bounded::<()>(0);
        let spawn = |(index, running)| {
            let generator = LoadGenerator::new(plan, shared, index, address)?;
            thread::Builder::new().spawn_scoped(scope, move || {
                let _running = running;
                generator.run()
            })
        };
        let threads: Result<Vec<_>, _> = std::iter::repeat_n(running, plan.threads).enumerate().map(spawn).collect();
        shared.stop.store(threads.is_err(), Ordering::Relaxed);
        shared.start.get_or_init(Instant::now);
        select! {
            recv(interrupt) -> _ => shared.stop.store(true, Ordering::Relaxed),
            recv(ended) -> _ => {}
        }
        let mut all_stats = threads?.into_iter().map(|thread| thread.join().expect("a generator does not panic"));
        all_stats.try_fold(LoadTestStats::default(), |sum, stats| stats.map(|stats| sum.merge(stats)))
    });
    let stats = stats.map_err(|error| {
        io::Error::other(format!("cannot run {} threads: {error}; try fewer --workers", plan.threads))
    })?;
    Ok(LoadTestReport::new(plan, shared, stats))
}
