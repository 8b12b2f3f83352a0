//! Decides, on the leader, when each lease expires. This clock is not part of the ledger, because every member has its
//! own clock.
//!
//! A *grant* is one acquisition of a lease. It is *repeated* when its holder requests the lease again.
//!
//! ```text
//!   lead(ledger)        every held lease gets its full TTL again from now
//!   on_applied(entry)   a grant, a repeated grant, or the end of a lease
//!   renew               a holder is alive; called only after a quorum has confirmed that this member still leads
//!   due ──> EXPIRE      once for each expired lease; later renewals of it do not count
//!   resign              another member may lead: forget everything
//! ```
//!
//! A holder measures its lease from when it sent the request, and this clock from after the request arrived, so a lease
//! always expires at the holder first (see [`super::HeldLease`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_wire::time::Time;
use mutirao_wire::{Command, LedgerEntry};

use super::leases::LeaseState;
use super::{ApplyResult, Ledger};

/// The delay before an EXPIRE that could not be proposed is tried again.
const EXPIRE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The expiry times of all held leases, while this member leads.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(crate) struct LeaseClock {
    is_leader: bool,
    timers: BTreeMap<String, LeaseTimer>,
    /// The expiry times of the leases that have not expired yet.
    expiries: BTreeSet<(Time, String)>,
}

/// The expiry timer of one grant.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct LeaseTimer {
    /// Log index of the entry that first granted the lease to its current holder.
    fence: u64,
    /// Log index of the holder's latest acquisition, which may be a repeated one. An EXPIRE names this index.
    updated_index: u64,
    ttl: Duration,
    expires_at: Time,
}

/// Why a renewal failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub(crate) enum RenewError {
    /// This member is not the leader. The holder should retry at the leader while its lease lasts.
    #[error("this node is not the leader")]
    NotLeader,
    /// The grant has ended. The holder must stop.
    #[error("the lock expired or was released")]
    GrantEnded,
    /// The lease had expired before the renewal was confirmed, and is about to end. The holder must stop.
    #[error("the lock has expired")]
    Expiring,
}

impl LeaseClock {
    /// Starts the clock when this member becomes leader. The previous leader may just have accepted renewals, so every
    /// held lease gets its full TTL again. Committed entries that are not applied yet follow by
    /// [`LeaseClock::on_applied`].
    pub(crate) fn lead(&mut self, ledger: &Ledger, now: Time) {
        self.resign();
        self.is_leader = true;
        for (name, held) in ledger.leases.held() {
            let LeaseState { fence, updated_index, ttl, .. } = *held;
            self.put(name.clone(), LeaseTimer { fence, updated_index, ttl, expires_at: now + ttl });
        }
    }

    /// Stops the clock when this member no longer leads.
    pub(crate) fn resign(&mut self) {
        *self = LeaseClock::default();
    }

    /// Records the result of an entry. Call it for every applied entry, also as a follower, before the requester gets
    /// its answer.
    pub(crate) fn on_applied(&mut self, entry: &LedgerEntry, applied: &ApplyResult, now: Time) {
        if !self.is_leader {
            return;
        }
        match applied {
            ApplyResult::Granted(lease) => {
                let whole = now + lease.ttl;
                // The holder may be acquiring a lease that it already has. Never shorten it, because a renewal may have
                // promised a later end. An EXPIRE that is already proposed will be refused, because it names an older
                // index.
                let before = self.take(&lease.name).filter(|timer| timer.fence == lease.fence);
                let expires_at = before.map_or(whole, |timer| timer.expires_at.max(whole));
                let timer = LeaseTimer { fence: lease.fence, updated_index: entry.index, ttl: lease.ttl, expires_at };
                self.put(lease.name.clone(), timer);
            }
            ApplyResult::Freed { name, fence } if self.timers.get(name).is_some_and(|timer| timer.fence == *fence) => {
                self.take(name);
            }
            _ => {}
        }
    }

    /// Records a renewal, and returns the TTL. Call it only after a quorum has confirmed that this member still led
    /// when the renewal arrived. A replaced leader must not promise anything.
    pub(crate) fn renew(&mut self, name: &str, fence: u64, now: Time) -> Result<Duration, RenewError> {
        if !self.is_leader {
            return Err(RenewError::NotLeader);
        }
        let timer = self.timers.get(name).filter(|timer| timer.fence == fence).ok_or(RenewError::GrantEnded)?;
        if self.is_expired(name, timer) {
            return Err(RenewError::Expiring);
        }
        let ttl = timer.ttl;
        let ends = timer.expires_at.max(now + timer.ttl);
        self.set_expiry(name, ends);
        Ok(ttl)
    }

    /// When [`LeaseClock::due`] returns the next command.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.expiries.first().map(|(ends, _)| *ends)
    }

    /// The EXPIRE commands to propose now, each once.
    pub(crate) fn due(&mut self, now: Time) -> Vec<Command> {
        let mut due = Vec::new();
        while self.deadline().is_some_and(|ends| ends <= now) {
            let Some((_, name)) = self.expiries.pop_first() else { break };
            if let Some(timer) = self.timers.get(&name) {
                due.push(Command::Expire { name, fence: timer.updated_index });
            }
        }
        due
    }

    /// Ends the lease that entry `index` granted, because its holder disappeared before it got the answer. Does nothing
    /// if the holder has acquired the lease again since.
    pub(crate) fn expire_undelivered(&mut self, name: &str, index: u64, now: Time) {
        if self.timers.get(name).is_some_and(|timer| timer.updated_index == index && !self.is_expired(name, timer)) {
            self.set_expiry(name, now);
        }
    }

    /// Schedules a retry of an EXPIRE that the engine refused. The lease may be renewed until then. `fence` is the
    /// value from the command.
    pub(crate) fn retry_expire(&mut self, name: &str, fence: u64, now: Time) {
        if self.timers.get(name).is_some_and(|timer| timer.updated_index == fence && self.is_expired(name, timer)) {
            self.set_expiry(name, now + EXPIRE_RETRY_DELAY);
        }
    }

    /// Gives an expired lease its full TTL again, instead of proposing its EXPIRE.
    pub(crate) fn extend(&mut self, name: &str, now: Time) {
        let Some(timer) = self.timers.get(name) else { return };
        self.set_expiry(name, now + timer.ttl);
    }

    /// Extends all unexpired leases by `lost`, the time for which this process was suspended and could not receive
    /// renewals. Extending is always safe on the granting side.
    pub(crate) fn compensate_for_suspend(&mut self, lost: Duration) {
        for (ends, name) in std::mem::take(&mut self.expiries) {
            self.set_expiry(&name, ends + lost);
        }
    }

    /// Whether [`LeaseClock::due`] has returned the lease's EXPIRE.
    fn is_expired(&self, name: &str, timer: &LeaseTimer) -> bool {
        !self.expiries.contains(&(timer.expires_at, name.to_owned()))
    }

    fn put(&mut self, name: String, timer: LeaseTimer) {
        self.expiries.insert((timer.expires_at, name.clone()));
        self.timers.insert(name, timer);
    }

    fn take(&mut self, name: &str) -> Option<LeaseTimer> {
        let timer = self.timers.remove(name)?;
        self.expiries.remove(&(timer.expires_at, name.to_owned()));
        Some(timer)
    }

    /// Changes the expiry time of a lease, which then no longer counts as expired.
    fn set_expiry(&mut self, name: &str, ends: Time) {
        if let Some(timer) = self.timers.get_mut(name) {
            self.expiries.remove(&(timer.expires_at, name.to_owned()));
            timer.expires_at = ends;
            self.expiries.insert((ends, name.to_owned()));
        }
    }

    /// Panics if the state is inconsistent.
    #[cfg(test)]
    pub(super) fn check_invariants(&self) {
        assert!(self.is_leader || self.timers.is_empty());
        assert!(self.expiries.iter().all(|(ends, name)| self.timers[name].expires_at == *ends));
        assert!(self.timers.values().all(|timer| timer.fence <= timer.updated_index));
    }
}
