//! `sleep`: waits. Useful for testing queues, timeouts and stops without CPU load.

use std::time::{Duration, Instant};

use mutirao_wire::{MAX_WAIT, ServiceOffer};
use serde_json::{Value, json};

use super::{offer, whole_number};
use crate::{Context, Failure, Service};

/// `sleep.run {"ms":n}`, or just the number: waits `n` milliseconds, at most 24 h, and returns `{"ms":n}`. Ends early
/// when stopped.
pub struct Sleep;

impl Service for Sleep {
    fn offer(&self) -> ServiceOffer {
        offer("sleep", &["run"], &["run"])
    }

    fn call(&self, _: &str, params: &Value, context: &Context) -> Result<Value, Failure> {
        let ms = whole_number(params, "ms", MAX_WAIT.as_millis() as u64)?;
        let started = Instant::now();
        if !context.wait(Duration::from_millis(ms)) {
            return Err(Failure::broken(format!("stopped after {} of {ms} ms", started.elapsed().as_millis())));
        }
        Ok(json!({ "ms": ms }))
    }
}
