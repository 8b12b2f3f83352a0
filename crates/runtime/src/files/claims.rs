//! Keeps a set of files from being deleted while a client or another master uploads it for a new job.
//!
//! A client or another master lists a set, uploads what is missing, and only then sends the job or its copy. Until that
//! job arrives, nothing uses the set, and the end of an older job may have released it. So such a transfer claims its
//! set, and the claim lasts a little longer than the transfer. If the set is already being deleted, the transfer waits
//! for that, and finds it empty.

use std::time::Duration;

use crossbeam_channel::Receiver;
use mutirao_sorted::SortedMap;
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
    /// Each channel is closed when its set has been deleted.
    deleting: SortedMap<String, Receiver<()>>,
}

impl Claims {
    /// Claims a set for one transfer. If the set is being deleted, the transfer must wait until the returned channel is
    /// closed.
    pub(super) fn begin(&mut self, set: &str) -> Option<Receiver<()>> {
        self.claims.entry(set.to_owned()).or_default().transfers += 1;
        self.deleting.get(set).cloned()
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

    /// Whether a set may be deleted. If so, new transfers wait until `deleted` is closed.
    pub(super) fn begin_deleting(&mut self, set: &str, deleted: &Receiver<()>) -> bool {
        if self.claims.contains_key(set) {
            return false;
        }
        self.deleting.insert(set.to_owned(), deleted.clone());
        true
    }

    pub(super) fn end_deleting(&mut self) {
        self.deleting.clear();
    }
}

#[cfg(test)]
mod tests {
    use crossbeam_channel::never;

    use super::*;

    #[test]
    fn a_set_stays_until_its_last_transfer_and_the_grace_time_are_over() {
        let mut claims = Claims::default();
        claims.begin("a");
        claims.begin("a");
        claims.end("a", Time::ZERO);
        let later = Time::ZERO + 10 * GRACE;
        claims.expire(later);
        assert!(!claims.begin_deleting("a", &never()), "one transfer is still open");
        claims.end("a", later);
        claims.expire(later + GRACE / 2);
        assert!(!claims.begin_deleting("a", &never()), "its job may still arrive");
        claims.expire(later + GRACE);
        assert!(claims.begin_deleting("a", &never()));
    }

    #[test]
    fn only_transfers_of_a_set_that_is_being_deleted_wait() {
        let mut claims = Claims::default();
        assert!(claims.begin_deleting("a", &never()));
        assert!(claims.begin("a").is_some());
        assert!(claims.begin("b").is_none());
        claims.end_deleting();
        assert!(claims.begin("a").is_none());
    }
}
