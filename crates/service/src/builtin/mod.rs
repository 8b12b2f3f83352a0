//! Built-in services.

mod primes;
mod query;
mod sleep;
mod sum_range;
mod system;

use std::time::Duration;

use mutirao_wire::{ServiceName, ServiceOffer};
pub use primes::Primes;
pub use query::{Query, SlowQuery};
use serde_json::Value;
pub use sleep::Sleep;
pub use sum_range::SumRange;
pub use system::System;

use super::{Failure, Service};

/// All built-in services. `system` describes the machine; `sleep`, `query` and `primes` are sample work for trying out
/// a cluster; `sum_range` is the task of the course.
pub fn builtins() -> Vec<Box<dyn Service>> {
    vec![
        Box::new(System::new()),
        Box::new(Sleep),
        Box::new(Query),
        Box::new(Primes),
        Box::new(SumRange(Duration::ZERO)),
    ]
}

/// Builds a service offer from hard-coded names, which must be valid.
pub(super) fn offer(name: &str, methods: &[&str], idempotent: &[&str]) -> ServiceOffer {
    let name_of = |name: &str| ServiceName::new(name).expect("a name of this program is a name");
    let names = |names: &[&str]| names.iter().map(|name| name_of(name)).collect();
    ServiceOffer { name: name_of(name), methods: names(methods), idempotent: names(idempotent) }
}

/// Reads a whole number from PARAMS, which is either the number or an object with the field `field`.
fn whole_number(params: &Value, field: &str, max: u64) -> Result<u64, Failure> {
    let value = if params.is_object() { &params[field] } else { params };
    let number = value.as_u64().filter(|number| *number <= max);
    number.ok_or_else(|| {
        Failure::refused(format!("PARAMS `{field}` is {value}; expected a whole number from 0 to {max}"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_number_may_stand_alone_or_in_its_field_and_errors_name_it() {
        assert_eq!(whole_number(&json!(7), "n", 9), Ok(7));
        assert_eq!(whole_number(&json!({"n": 7}), "n", 7), Ok(7));
        for bad in [json!(null), json!({}), json!({"n": -1}), json!({"n": 1.5}), json!("7"), json!(8), json!([1])] {
            let failure = whole_number(&bad, "n", 7).unwrap_err();
            assert!(failure.detail.contains("`n` is ") && failure.detail.contains("0 to 7"), "{failure:?}");
            assert!(!failure.retry);
        }
    }
}
