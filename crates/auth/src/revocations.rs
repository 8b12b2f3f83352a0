//! The token revocation list.
//!
//! An entry is removed only after its token has expired. Nodes can therefore merge their lists in any order, without a
//! majority having to agree. The list is not in the ledger, because it must also reach workers and other groups.

use std::collections::BTreeMap;

use mutirao_wire::{ErrorAnswer, ErrorCode};
use serde::{Deserialize, Serialize};

use super::Claims;

/// The list is bounded because nodes send each other the whole list when they connect.
const MAX_REVOCATIONS: usize = 2000;

/// An entry is kept this many seconds after its token has expired, for nodes whose clocks are behind.
const CLOCK_SKEW: u64 = 24 * 3600;

/// The revoked token ids, each with the token's expiry time if known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations(BTreeMap<String, Option<u64>>);

impl Revocations {
    /// Adds an id, and returns whether that changed the list. Fails if the list is full.
    pub fn add(&mut self, id: &str, expires: Option<u64>, now: u64) -> Result<bool, ErrorAnswer> {
        let end = |expires: &Option<u64>| expires.map_or(u64::MAX, |at| at.saturating_add(CLOCK_SKEW));
        if end(&expires) <= self.0.get(id).map_or(now, end) {
            return Ok(false);
        }
        self.0.retain(|_, expires| now < end(expires));
        if self.0.len() >= MAX_REVOCATIONS && !self.0.contains_key(id) {
            let detail = format!("cannot revoke more than {MAX_REVOCATIONS} tokens; replace the secret instead");
            return Err(ErrorAnswer::new("AUTH", ErrorCode::WrongState, detail));
        }
        self.0.insert(id.to_owned(), expires);
        Ok(true)
    }

    /// Whether this token, or any token that it was derived from, is revoked.
    pub(crate) fn contains(&self, claims: &Claims) -> bool {
        claims.parents.iter().chain([&claims.id]).any(|id| self.0.contains_key(id))
    }

    pub fn iter(&self) -> impl Iterator<Item = (&String, &Option<u64>)> {
        self.0.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_never_shortened_and_make_room_only_after_they_expire() {
        let mut list = Revocations::default();
        assert_eq!(list.add("a", None, 0), Ok(true));
        assert_eq!(list.add("a", Some(5), 0), Ok(false));
        for n in 1..MAX_REVOCATIONS {
            assert_eq!(list.add(&n.to_string(), Some(10), 0), Ok(true));
        }
        assert!(list.add("b", None, 10).is_err());
        assert_eq!(list.add("b", None, 10 + CLOCK_SKEW), Ok(true));
        assert_eq!(list.add("1", Some(10), 10 + CLOCK_SKEW), Ok(false));
        assert_eq!(list.0.keys().collect::<Vec<_>>(), ["a", "b"]);
    }
}
