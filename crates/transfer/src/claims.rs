//! Keeps a set of files from being deleted while a client or another master uploads it for a new job.
//!
//! A client or another master lists a set, uploads what is missing, and only then sends the job or its replica. Until
//! that job arrives, nothing uses the set, and the end of an older job may have released it. So such a transfer claims
//! its set, and the claim lasts a little longer than the transfer. If the set is already being deleted, the transfer
//! waits for that, and finds it empty.

use std::collections::BTreeMap;
use std::time::Duration;

use crossbeam_channel::Receiver;
use mutirao_wire::time::Time;

/// How long a claim outlasts its transfer, to give the job time to arrive.
const GRACE: Duration = Duration::from_secs(3);

#[derive(Default)]
struct SetClaim {
    transfers: usize,
    until: Time,
}

#[derive(Default)]
pub(crate) struct SetClaims {
    claims: BTreeMap<String, SetClaim>,
    /// The sets being deleted, each with a channel that is closed when the deletion finishes.
    deleting: BTreeMap<String, Receiver<()>>,
}

impl SetClaims {
    /// Claims a set for one transfer. If the set is being deleted, the transfer must wait until the returned channel is
    /// closed.
    pub(crate) fn begin(&mut self, set: &str) -> Option<Receiver<()>> {
        self.claims.entry(set.to_owned()).or_default().transfers += 1;
        self.deleting.get(set).cloned()
    }

    /// Records that a transfer of a claimed set has finished.
    pub(crate) fn end(&mut self, set: &str, now: Time) {
        if let Some(claim) = self.claims.get_mut(set) {
            claim.transfers -= 1;
            claim.until = now + GRACE;
        }
    }

    /// Removes the expired claims.
    pub(crate) fn expire(&mut self, now: Time) {
        self.claims.retain(|_, claim| claim.transfers > 0 || now < claim.until);
    }

    /// Marks a set as being deleted, or returns `false` if it is claimed. New transfers then wait until `deleted` is
    /// closed.
    pub(crate) fn begin_deleting(&mut self, set: &str, deleted: &Receiver<()>) -> bool {
        if self.claims.contains_key(set) {
            return false;
        }
        self.deleting.insert(set.to_owned(), deleted.clone());
        true
    }

    pub(crate) fn end_deleting(&mut self) {
        self.deleting.clear();
    }
}

#[cfg(test)]
mod tests {
    use crossbeam_channel::never;

    use super::*;

    #[test]
    fn a_set_stays_claimed_for_a_grace_period_after_its_last_transfer() {
        let mut claims = SetClaims::default();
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
        let mut claims = SetClaims::default();
        assert!(claims.begin_deleting("a", &never()));
        assert!(claims.begin("a").is_some());
        assert!(claims.begin("b").is_none());
        claims.end_deleting();
        assert!(claims.begin("a").is_none());
    }
}
