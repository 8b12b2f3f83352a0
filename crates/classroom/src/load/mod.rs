//! The load tester: repeats one request, as a line or over HTTP/1.1, and measures the answers.
//!
//! With a rate, each request has an intended start that no answer can move (an open loop). Its latency counts from
//! there, so a stall counts for every request that it delays. Without a rate, each answer starts the next request.

mod answer;
mod generator;
mod report;
mod request;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, bounded, select};
use generator::Generator;
pub use report::Report;
use report::Tally;
pub use request::tls_config;
pub use request::{Request, Url};

/// What to send, and how much of it.
pub struct Plan {
    pub request: Request,
    /// Requests per second, above 0. `None` for a closed loop.
    pub rate: Option<f64>,
    /// At least 1.
    pub threads: usize,
    /// Connections of all threads together, at least one for each.
    pub connections: usize,
    /// Requests in flight on each connection, at least 1.
    pub pipeline: usize,
    pub duration: Duration,
    /// Time for an answer, and for late requests to start after `duration`.
    pub timeout: Duration,
    /// Redirects that one request may follow. With 0, a redirect is a good answer.
    pub redirects: u8,
    pub tls: Arc<rustls::ClientConfig>,
}

/// What the threads of a run share.
#[derive(Default)]
struct Shared {
    start: OnceLock<Instant>,
    first_answer: OnceLock<Instant>,
    stop: AtomicBool,
}

/// Runs the plan to its end, or until `interrupt` receives something.
///
/// # Errors
/// The target cannot be reached at the start, or the system refuses a thread or an event loop.
pub fn run(plan: &Plan, interrupt: &Receiver<()>) -> Result<Report, String> {
    let origin = &plan.request.url.origin;
    let address = origin
        .resolve(plan.timeout.max(Duration::from_secs(5)), true)
        .map_err(|error| format!("cannot connect to {origin}: {error}"))?;
    let shared = &Shared::default();
    let tally = thread::scope(|scope| {
        let (running, ended) = bounded::<()>(0);
        let spawn = |(index, running)| {
            let generator = Generator::new(plan, shared, index, address)?;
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
        let mut tallies = threads?.into_iter().map(|thread| thread.join().expect("a generator does not panic"));
        tallies.try_fold(Tally::default(), |sum, tally| tally.map(|tally| sum.merge(tally)))
    });
    let tally = tally.map_err(|error| format!("cannot run {} threads: {error}; try fewer --workers", plan.threads))?;
    Ok(Report::new(plan, shared, tally))
}
