//! Inner calls: a run asks its node to call another service.
//!
//! Such a call never outlives its run: it has at most the time that the run has left, and is withdrawn when the run is
//! stopped or ends.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mutirao_wire::{Call, Json, MAX_CALL, MAX_JSON_BYTES, MAX_QUOTE, ServiceName, quote};

use super::Failure;
use super::running::Running;

/// How many inner calls of one node may wait for their answers. Each may hold a thread. A master stops reading from a
/// worker that has twice as many requests open.
const MAX_OPEN: usize = 512;

/// Stands between an error and the method that it comes from.
const IN_CALL: &str = "; in a call of ";

/// Takes the result of an inner call. It returns quickly.
#[doc(hidden)]
pub type Answer = Box<dyn FnOnce(Result<Json, Failure>) + Send>;

/// Asks for a call of `name`, which is `SERVICE` or `SERVICE.METHOD`, for at most `timeout`. If this fails, nothing was
/// called and `answer` is dropped.
pub(super) fn ask(
    running: &Running,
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
    let count = |open: usize| (open < MAX_OPEN).then_some(open + 1);
    if counts.open_calls.fetch_update(Ordering::Relaxed, Ordering::Relaxed, count).is_err() {
        return Err(Failure::broken(format!("{name} was not called: {MAX_OPEN} calls of services wait here already")));
    }
    let answer = move |result: Result<Json, Failure>| {
        counts.open_calls.fetch_sub(1, Ordering::Relaxed);
        answer(result.map_err(|failure| located(failure, &name)));
    };
    running.call(Call { service, method, params, timeout, hops: 0, ignored: None }, Box::new(answer));
    Ok(())
}

/// Names the method that has failed, unless the failure comes from a call further inside.
fn located(mut failure: Failure, name: &str) -> Failure {
    if !failure.detail.contains(IN_CALL) {
        failure.detail = format!("{}{IN_CALL}{name}", failure.detail);
    }
    failure
}
