//! The leader's clock for leases. It is not part of the ledger, because every member has its own clock.
//!
//! ```text
//!   lead(ledger)        every held lease gets its full TTL again from now
//!   applied(entry)      a grant, a repeated grant, or the end of a lease
//!   renewed             a holder is alive; called only after a quorum has confirmed that this member still leads
//!   due ──> EXPIRE      once for each expired lease; later renewals of it do not count
//!   resign              another member may lead: forget everything
//! ```
//!
//! A holder counts from the moment when it sent a request, this clock from a moment after its arrival. So every lease
//! ends at the holder first (see [`super::HeldLease`]).

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::time::Time;
use mutirao_wire::{Command, LedgerEntry};

use super::{Applied, Ledger};

/// Pause before an EXPIRE that could not be proposed is tried again.
const AGAIN: Duration = Duration::from_millis(100);

/// The expiry times of all held leases, while this member leads.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(crate) struct LeaseClock {
    leads: bool,
    terms: SortedMap<String, Term>,
    /// The expiry times of the leases that have not expired yet.
    ends: SortedSet<(Time, String)>,
}

/// The time of one grant.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Term {
    /// Index of the grant.
    fence: u64,
    /// Index of the grant or of its last repetition. An EXPIRE names this index.
    heard: u64,
    ttl: Duration,
    ends: Time,
    /// Whether its EXPIRE was returned by [`LeaseClock::due`].
    is_over: bool,
}

/// Why a renewal failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub(crate) enum NotRenewed {
    /// This member does not lead. The holder asks the leader, as long as its lease lasts.
    #[error("this node does not lead")]
    NotLeader,
    /// The grant has ended. The holder must stop.
    #[error("the lease has ended for this holder")]
    Over,
    /// The lease had expired before the renewal was confirmed, and is about to end. The holder must stop.
    #[error("the lease has expired for this holder")]
    Ending,
}

impl LeaseClock {
    /// Starts the clock when this member becomes leader. The previous leader may just have accepted renewals, so every
    /// held lease gets its full TTL again. Committed entries that are not applied yet follow by
    /// [`LeaseClock::applied`].
    pub(crate) fn lead(&mut self, ledger: &Ledger, now: Time) {
        self.resign();
        self.leads = true;
        for (name, held) in ledger.leases.held() {
            let ends = now + held.ttl;
            let term = Term { fence: held.fence, heard: held.heard, ttl: held.ttl, ends, is_over: false };
            self.put(name.clone(), term);
        }
    }

    /// Stops the clock when this member no longer leads.
    pub(crate) fn resign(&mut self) {
        *self = LeaseClock::default();
    }

    /// Records the result of an entry. Call it for every applied entry, also as a follower, before the requester gets
    /// its answer.
    pub(crate) fn applied(&mut self, entry: &LedgerEntry, applied: &Applied, now: Time) {
        if !self.leads {
            return;
        }
        match applied {
            Applied::Granted(lease) => {
                let whole = now + lease.ttl;
                // An earlier renewal may have promised a later end, so a repeated grant never shortens the lease. A
                // pending EXPIRE will be refused, because it names an older index.
                let before = self.take(&lease.name).filter(|term| term.fence == lease.fence);
                let ends = before.map_or(whole, |term| term.ends.max(whole));
                let term = Term { fence: lease.fence, heard: entry.index, ttl: lease.ttl, ends, is_over: false };
                self.put(lease.name.clone(), term);
            }
            Applied::Freed { name, fence } if self.terms.get(name).is_some_and(|term| term.fence == *fence) => {
                self.take(name);
            }
            _ => {}
        }
    }

    /// Records a renewal, and returns the TTL. Call it only after a quorum has confirmed that this member still led
    /// when the renewal arrived. A replaced leader must not promise anything.
    pub(crate) fn renewed(&mut self, name: &str, fence: u64, now: Time) -> Result<Duration, NotRenewed> {
        if !self.leads {
            return Err(NotRenewed::NotLeader);
        }
        let term = self.terms.get(name).filter(|term| term.fence == fence).ok_or(NotRenewed::Over)?;
        if term.is_over {
            return Err(NotRenewed::Ending);
        }
        let ttl = term.ttl;
        let ends = term.ends.max(now + term.ttl);
        self.ends_at(name, ends);
        Ok(ttl)
    }

    /// When [`LeaseClock::due`] returns the next command.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.ends.first().map(|(ends, _)| *ends)
    }

    /// The EXPIRE commands to propose now, each once.
    pub(crate) fn due(&mut self, now: Time) -> Vec<Command> {
        let mut due = Vec::new();
        while self.deadline().is_some_and(|ends| ends <= now) {
            let Some((_, name)) = self.ends.pop_first() else { break };
            if let Some(term) = self.terms.get_mut(&name) {
                term.is_over = true;
                due.push(Command::Expire { name, fence: term.heard });
            }
        }
        due
    }

    /// Ends the lease that entry `index` granted, because its holder disappeared before it got the answer. Does nothing
    /// if the grant was repeated since.
    pub(crate) fn unheard(&mut self, name: &str, index: u64, now: Time) {
        if self.terms.get(name).is_some_and(|term| term.heard == index && !term.is_over) {
            self.ends_at(name, now);
        }
    }

    /// The engine has refused this EXPIRE, so it is not in the log. It is due again soon, and until then the lease may
    /// be renewed. `fence` is the one in the command.
    pub(crate) fn unproposed(&mut self, name: &str, fence: u64, now: Time) {
        let Some(term) = self.terms.get_mut(name).filter(|term| term.heard == fence && term.is_over) else { return };
        term.is_over = false;
        self.ends_at(name, now + AGAIN);
    }

    /// The EXPIRE of this lease is not proposed, and the lease gets its full TTL again.
    pub(crate) fn extend(&mut self, name: &str, now: Time) {
        let Some(term) = self.terms.get_mut(name) else { return };
        term.is_over = false;
        let ends = now + term.ttl;
        self.ends_at(name, ends);
    }

    /// This process did not run for `lost` and could not receive renewals. All leases that have not expired are
    /// extended by that time, which is always safe on the granting side.
    pub(crate) fn excuse(&mut self, lost: Duration) {
        for (ends, name) in std::mem::take(&mut self.ends) {
            self.ends_at(&name, ends + lost);
        }
    }

    fn put(&mut self, name: String, term: Term) {
        self.ends.insert((term.ends, name.clone()));
        self.terms.insert(name, term);
    }

    fn take(&mut self, name: &str) -> Option<Term> {
        let term = self.terms.remove(name)?;
        self.ends.remove(&(term.ends, name.to_owned()));
        Some(term)
    }

    /// Changes the expiry time of a lease that has not expired.
    fn ends_at(&mut self, name: &str, ends: Time) {
        if let Some(term) = self.terms.get_mut(name) {
            self.ends.remove(&(term.ends, name.to_owned()));
            term.ends = ends;
            self.ends.insert((ends, name.to_owned()));
        }
    }

    /// Panics if the state contradicts itself.
    #[cfg(test)]
    pub(super) fn check_invariants(&self) {
        assert!(self.leads || self.terms.is_empty());
        let open = self.terms.iter().filter(|(_, term)| !term.is_over);
        let ends: SortedSet<(Time, String)> = open.map(|(name, term)| (term.ends, name.clone())).collect();
        assert_eq!(ends, self.ends);
        assert!(self.terms.values().all(|term| term.fence <= term.heard));
    }
}
