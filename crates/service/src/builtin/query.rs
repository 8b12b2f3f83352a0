//! The `query` service, which simulates the account lookups of the classroom exercise.

use std::time::Duration;

use mutirao_state_machine::balances;
use mutirao_wire::{Json, MAX_ID_BYTES, ServiceOffer};
use serde_json::Value;

use super::offer;
use crate::{Context, Failure, Service};

/// `query.run {"USER":".."}`: returns the balance of an account in the format of the classroom's workers:
/// `{"USER":"..","SALDO":"25.00"}`. If USER is a list, SALDO is a list, too.
///
/// **For demonstration only.** There are no real accounts. The balance is calculated from the text of USER, so it is
/// the same on every node. A query takes 5 to 20 ms, which also depends on USER.
pub struct Query;

impl Service for Query {
    fn offer(&self) -> ServiceOffer {
        offer("query", &["run"], &["run"])
    }

    fn call(&self, method: &str, params: &Value, context: &Context) -> Result<Value, Failure> {
        self.call_json(method, &Json::of(params), context).map(|result| result.value())
    }

    // Work on the raw JSON text, because some classes use account numbers with more digits than a `Value` can hold.
    fn call_json(&self, _: &str, params: &Json, context: &Context) -> Result<Json, Failure> {
        let users = params.member("USER").unwrap_or_else(Json::null);
        let refused = || {
            let expected = format!("a text of 1 to {MAX_ID_BYTES} bytes, a number, or a list of these");
            Failure::refused(format!("PARAMS `USER` is {users}; expected {expected}"))
        };
        let (result, time) = balances::look_up(&users).ok_or_else(refused)?;
        if context.wait(time) {
            Ok(result)
        } else {
            Err(Failure::broken("stopped before the account balance was found"))
        }
    }
}

/// [`Query`] with an added delay that simulates real work.
pub struct SlowQuery(pub Duration);

impl Service for SlowQuery {
    fn offer(&self) -> ServiceOffer {
        Query.offer()
    }

    fn call(&self, method: &str, params: &Value, context: &Context) -> Result<Value, Failure> {
        self.call_json(method, &Json::of(params), context).map(|result| result.value())
    }

    fn call_json(&self, method: &str, params: &Json, context: &Context) -> Result<Json, Failure> {
        if context.wait(self.0) { Query.call_json(method, params, context) } else { Err(Failure::broken("stopped")) }
    }
}
