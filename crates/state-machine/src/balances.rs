//! Implements the classroom's QUERY task, a mock account balance lookup. The balance is derived from a hash of USER.

use std::time::Duration;

use mutirao_wire::{Json, MAX_ID_BYTES};
use serde_json::json;
use serde_json::value::RawValue;

/// Returns the balances of one user or a list of users, and the simulated processing time (5 to 20 ms per user).
/// Returns `None` if a user is neither a number nor a string of 1 to [`MAX_ID_BYTES`] bytes.
pub fn look_up(users: &Json) -> Option<(Json, Duration)> {
    let mut time = Duration::ZERO;
    let mut balance_of = |user: &str| {
        let hash = fnv1a(parse_user(user)?.as_bytes());
        time += Duration::from_millis(5 + (hash >> 32) % 16);
        Some(format_balance(hash))
    };
    let found = match serde_json::from_str::<Vec<&RawValue>>(users.as_str()) {
        Ok(all) => json!(all.iter().map(|user| balance_of(user.get())).collect::<Option<Vec<_>>>()?),
        Err(_) => json!(balance_of(users.as_str())?),
    };
    Some((Json::trusted(format!("{{\"SALDO\":{found},\"USER\":{users}}}")), time))
}

/// Parses one user: a string, or a number as written.
fn parse_user(user: &str) -> Option<String> {
    match user.as_bytes().first()? {
        b'"' => serde_json::from_str(user).ok().filter(|user: &String| (1..=MAX_ID_BYTES).contains(&user.len())),
        b'-' | b'0'..=b'9' => Some(user.to_owned()),
        _ => None,
    }
}

/// Derives an amount from 0.00 to 9999.99 from a hash.
fn format_balance(hash: u64) -> String {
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
    fn the_hash_matches_fnv1a_and_a_balance_has_two_decimals() {
        assert_eq!(fnv1a(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a(b"foobar"), 0x8594_4171_f739_67e8);
        assert_eq!([format_balance(2500), format_balance(7), format_balance(1_999_999)], ["25.00", "0.07", "9999.99"]);
    }
}
