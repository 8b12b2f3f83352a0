//! Inner calls, which a running service makes to another service through its node.
//!
//! An inner call never outlives its run: its timeout is at most the run's remaining time, and it is cancelled when the
//! run stops or finishes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mutirao_wire::{Call, Json, MAX_CALL, MAX_JSON_BYTES, MAX_QUOTE, ServiceName, quote};

use super::Failure;
use super::active_run::ActiveRun;

/// The maximum number of inner calls in flight on one node. Each may block a thread. The limit also keeps a worker well
/// below the point, at twice this many pending requests, where its master stops reading from it.
const MAX_IN_FLIGHT: usize = 512;

/// The separator between an error message and the name of the method that failed.
const IN_CALL: &str = "; in a call of ";

/// Receives the result of an inner call. It must return quickly.
pub type CallCallback = Box<dyn FnOnce(Result<Json, Failure>) + Send>;

/// Starts a call to `name` (`SERVICE` or `SERVICE.METHOD`), limited to `timeout`. On error, no call is made and
/// `answer` is dropped.
pub(super) fn start(
    running: &ActiveRun,
    name: &str,
    params: Json,
    timeout: Option<Duration>,
    answer: impl FnOnce(Result<Json, Failure>) + Send + 'static,
) -> Result<(), Failure> {
    let (service, method) = name.split_once('.').unwrap_or((name, "run"));
    let Some((service, method)) = ServiceName::new(service).zip(ServiceName::new(method)) else {
        return Err(Failure::refused(format!("cannot call `{}`; expected SERVICE.METHOD", quote(name, MAX_QUOTE))));
    };
    let name = format!("{service}.{method}");
    let bytes = params.as_str().len();
    if bytes > MAX_JSON_BYTES {
        let detail = format!("the parameters for {name} have {bytes} bytes; at most {MAX_JSON_BYTES} are allowed");
        return Err(Failure::refused(detail));
    }
    let left = running.deadline().saturating_duration_since(Instant::now());
    let timeout = timeout.map_or(left, |timeout| timeout.min(left)).clamp(Duration::from_millis(1), MAX_CALL);
    let counts = Arc::clone(&running.counts);
    let count = |open: usize| (open < MAX_IN_FLIGHT).then_some(open + 1);
    if counts.open_calls.try_update(Ordering::Relaxed, Ordering::Relaxed, count).is_err() {
        return Err(Failure::broken(format!(
            "{name} was not called: {MAX_IN_FLIGHT} service calls are already waiting on this node"
        )));
    }
    let answer = move |result: Result<Json, Failure>| {
        counts.open_calls.fetch_sub(1, Ordering::Relaxed);
        answer(result.map_err(|failure| with_method_name(failure, &name)));
    };
    running.call(Call { service, method, params, timeout, hops: 0, ignored: None }, Box::new(answer));
    Ok(())
}

/// Appends the method name to a failure, unless a more deeply nested call has already added its own.
fn with_method_name(mut failure: Failure, name: &str) -> Failure {
    if !failure.detail.contains(IN_CALL) {
        failure.detail = format!("{}{IN_CALL}{name}", failure.detail);
    }
    failure
}
