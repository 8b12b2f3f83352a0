//! The result of the classroom's QUERY. There are no real accounts: a balance is calculated from the text of USER.

use std::time::Duration;

use mutirao_wire::{Json, MAX_ID_BYTES};
use serde_json::json;
use serde_json::value::RawValue;

/// The result for one user or a list of them, and the time that a worker takes for it: 5 to 20 ms for each. `None`: a
/// user is neither a number nor a text of 1 to [`MAX_ID_BYTES`] bytes.
pub fn look_up(users: &Json) -> Option<(Json, Duration)> {
    let mut time = Duration::ZERO;
    let mut balance_of = |user: &str| {
        let hash = fnv1a(name(user)?.as_bytes());
        time += Duration::from_millis(5 + (hash >> 32) % 16);
        Some(saldo(hash))
    };
    let found = match serde_json::from_str::<Vec<&RawValue>>(users.as_str()) {
        Ok(all) => json!(all.iter().map(|user| balance_of(user.get())).collect::<Option<Vec<_>>>()?),
        Err(_) => json!(balance_of(users.as_str())?),
    };
    Some((Json::trusted(format!("{{\"SALDO\":{found},\"USER\":{users}}}")), time))
}

/// Parses one user: a string, or a number as written.
fn name(user: &str) -> Option<String> {
    match user.as_bytes().first()? {
        b'"' => serde_json::from_str(user).ok().filter(|user: &String| (1..=MAX_ID_BYTES).contains(&user.len())),
        b'-' | b'0'..=b'9' => Some(user.to_owned()),
        _ => None,
    }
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
