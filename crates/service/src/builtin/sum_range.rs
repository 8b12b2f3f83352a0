//! The `sum_range` service, which sums a range of integers. It is the sample task in generation 2026/2 of the course.

use std::time::Duration;

use mutirao_wire::ServiceOffer;
use mutirao_wire::course::{Range, SUM_RANGE};
use serde_json::{Value, json};

use crate::{Context, Failure, Service};

/// `sum_range.run {"start":1,"end":1000}` returns `{"sum":500500}` after the given delay, which simulates real work.
///
/// Student teams implement this service themselves, so a program or another Rust service with the same name overrides
/// it.
pub struct SumRange(pub Duration);

impl Service for SumRange {
    fn offer(&self) -> ServiceOffer {
        super::offer(SUM_RANGE, &["run"], &["run"])
    }

    fn call(&self, _: &str, params: &Value, context: &Context) -> Result<Value, Failure> {
        let range = Range::of(params).map_err(Failure::refused)?;
        context.wait(self.0).then(|| json!({"sum": range.sum()})).ok_or_else(|| Failure::broken("stopped"))
    }

    fn is_fallback(&self) -> bool {
        true
    }
}
