//! `query`: simulates the work of the classroom's farms.

use std::time::Duration;

use mutirao_wire::{Json, MAX_ID_BYTES, ServiceOffer};
use serde_json::value::RawValue;
use serde_json::{Value, json};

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

    // Some classrooms use account numbers with more digits than a `Value` can hold.
    fn call_json(&self, _: &str, params: &Json, context: &Context) -> Result<Json, Failure> {
        let users = params.member("USER").unwrap_or_else(Json::null);
        let refused = || {
            let expected = format!("a text of 1 to {MAX_ID_BYTES} bytes, a number, or a list of these");
            Failure::refused(format!("PARAMS `USER` is {users}; expected {expected}"))
        };
        let found = match serde_json::from_str::<Vec<&RawValue>>(users.as_str()) {
            Ok(all) => {
                let names: Option<Vec<String>> = all.iter().map(|user| name(user.get())).collect();
                let found: Result<Vec<String>, Failure> =
                    names.ok_or_else(refused)?.iter().map(|name| look_up(name, context)).collect();
                json!(found?)
            }
            Err(_) => json!(look_up(&name(users.as_str()).ok_or_else(refused)?, context)?),
        };
        Ok(Json::trusted(format!("{{\"SALDO\":{found},\"USER\":{users}}}")))
    }
}

/// Parses one user: a string, or a number as written.
fn name(user: &str) -> Option<String> {
    match user.as_bytes().first()? {
        b'"' => serde_json::from_str(user).ok().filter(|user: &String| (1..=MAX_ID_BYTES).contains(&user.len())),
        b'-' | b'0'..=b'9' => Some(user.to_owned()),
        _ => None,
    }
}

/// Returns the balance of one user after a delay.
fn look_up(user: &str, context: &Context) -> Result<String, Failure> {
    let hash = fnv1a(user.as_bytes());
    if !context.wait(Duration::from_millis(5 + (hash >> 32) % 16)) {
        return Err(Failure::broken("stopped before the balance was found"));
    }
    Ok(saldo(hash))
}

/// An amount from 0.00 to 9999.99.
fn saldo(hash: u64) -> String {
    let cents = hash % 1_000_000;
    format!("{}.{:02}", cents / 100, cents % 100)
}

/// FNV-1a gives the same result on every machine and in every version, unlike the hashes of the standard library.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_is_the_published_one_and_a_balance_has_two_places() {
        assert_eq!(fnv1a(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a(b"foobar"), 0x8594_4171_f739_67e8);
        assert_eq!([saldo(2500), saldo(7), saldo(1_999_999)], ["25.00", "0.07", "9999.99"]);
    }
}
