//! Keeps a set of files from being deleted while somebody completes it for a new job.
//!
//! A client or another master lists a set, uploads what is missing, and only then sends the job or its copy. Until that job arrives,
//! nothing uses the set, and the end of an older job may have released it. So such a transfer claims its set, and the claim lasts a
//! little longer than the transfer. A set that is already being deleted cannot be claimed; the sender tries again and uploads it anew.

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::time::Time;

/// How long after a transfer its job may arrive.
const GRACE: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Claim {
    transfers: usize,
    until: Time,
}

#[derive(Default)]
pub(super) struct Claims {
    claims: SortedMap<String, Claim>,
    deleting: SortedSet<String>,
}

impl Claims {
    /// Whether it is too late to claim this set.
    pub(super) fn is_deleting(&self, set: &str) -> bool {
        self.deleting.contains(set)
    }

    /// Claims a set for one transfer. Ask [`Claims::is_deleting`] first.
    pub(super) fn begin(&mut self, set: &str) {
        debug_assert!(!self.is_deleting(set));
        self.claims.entry(set.to_owned()).or_default().transfers += 1;
    }

    /// One transfer of a claimed set has ended.
    pub(super) fn end(&mut self, set: &str, now: Time) {
        if let Some(claim) = self.claims.get_mut(set) {
            claim.transfers -= 1;
            claim.until = now + GRACE;
        }
    }

    /// Forgets the claims that are over.
    pub(super) fn expire(&mut self, now: Time) {
        self.claims.retain(|_, claim| claim.transfers > 0 || now < claim.until);
    }

    /// Whether a set may be deleted. If so, it cannot be claimed until [`Claims::end_deleting`].
    pub(super) fn begin_deleting(&mut self, set: &str) -> bool {
        if self.claims.contains_key(set) {
            return false;
        }
        self.deleting.insert(set.to_owned());
        true
    }

    pub(super) fn end_deleting(&mut self) {
        self.deleting.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_stays_until_its_last_transfer_and_the_grace_time_are_over() {
        let mut claims = Claims::default();
        claims.begin("a");
        claims.begin("a");
        claims.end("a", Time::ZERO);
        let later = Time::ZERO + 10 * GRACE;
        claims.expire(later);
        assert!(!claims.begin_deleting("a"), "one transfer is still open");
        claims.end("a", later);
        claims.expire(later + GRACE / 2);
        assert!(!claims.begin_deleting("a"), "its job may still arrive");
        claims.expire(later + GRACE);
        assert!(claims.begin_deleting("a"));
    }

    #[test]
    fn a_set_cannot_be_claimed_while_it_is_deleted() {
        let mut claims = Claims::default();
        assert!(claims.begin_deleting("a"));
        assert!(claims.is_deleting("a") && !claims.is_deleting("b"));
        claims.end_deleting();
        assert!(!claims.is_deleting("a"));
    }
}
