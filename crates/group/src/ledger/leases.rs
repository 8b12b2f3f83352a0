//! The leases in the ledger: their holders and grants, and the claimed ticks of schedules.
//!
//! A *grant* is one acquisition of a lease. A *tick* numbers one due run of a schedule. The holder of the schedule's
//! lease *claims* each tick, so that the run happens only once.
//!
//! ```text
//!            ACQUIRE                    RELEASE, EXPIRE
//!   free ───────────────> held by one ──────────────────> free (kept while it has a tick to remember)
//!                          │      ▲
//!                          └──────┘ ACQUIRE by the same holder: the same fence, extended
//! ```
//!
//! The fence of a grant is the index of its entry, so it grows with each grant of any lease. If the holder repeats its
//! request, it keeps the fence. An EXPIRE that was proposed before the repetition must not end the lease, because the
//! holder was told that it continues. `updated_index` detects this case.
//!
//! Clients see a different fencing token: the fence plus an offset that is stored in the entry (see `group::fences`).
//! No decision here depends on the offset.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_wire::{JsonReader, LEASE_TTL, Lease, MAX_LEASES, MAX_QUOTE, ObjectWriter, ServerId, is_valid_name, quote};

use super::{LedgerRefusal, check_name, contradicts};

/// All leases, by name.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct LeaseTable(BTreeMap<String, LeaseState>);

/// The stored state of one lease.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct LeaseState {
    /// `None` if the lease is free.
    holder: Option<String>,
    /// Log index of the entry that granted the lease to its current or last holder.
    pub(super) fence: u64,
    /// The offset added to `fence` to get the fencing token that clients see.
    fence_offset: u64,
    /// Index of the last entry that changed the holder or the TTL.
    pub(super) updated_index: u64,
    /// The longest TTL that the current holder was promised.
    pub(super) ttl: Duration,
    /// The last scheduled run (tick) that any holder of this lease has claimed; 0 if none.
    tick: u64,
}

impl LeaseState {
    fn to_lease(&self, name: &str) -> Lease {
        Lease { name: name.to_owned(), holder: self.holder.clone(), fence: self.fence, ttl: self.ttl, tick: self.tick }
    }
}

impl LeaseTable {
    pub(super) fn get(&self, name: &str) -> Option<Lease> {
        self.0.get(name).map(|state| state.to_lease(name))
    }

    pub(super) fn all(&self) -> impl Iterator<Item = Lease> {
        self.0.iter().map(|(name, state)| state.to_lease(name))
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn with_prefix(&self, prefix: &'static str) -> impl Iterator<Item = Lease> {
        let from = self.0.range(prefix.to_owned()..);
        from.take_while(move |(name, _)| name.starts_with(prefix)).map(|(name, state)| state.to_lease(name))
    }

    /// The fencing token offset of a lease's latest grant, or 0 if there is no such lease.
    pub(super) fn fence_offset(&self, name: &str) -> u64 {
        self.0.get(name).map_or(0, |state| state.fence_offset)
    }

    /// The held leases, by name.
    pub(super) fn held(&self) -> impl Iterator<Item = (&String, &LeaseState)> {
        self.0.iter().filter(|(_, state)| state.holder.is_some())
    }

    /// Checks that `holder` may acquire the lease now.
    pub(super) fn check_acquire(&self, name: &str, holder: &str, ttl: Duration) -> Result<(), LedgerRefusal> {
        check_name("NAME", name)?;
        // Holder names have the same limits as ids.
        if ServerId::new(holder).is_none() {
            return Err(contradicts("`HOLDER`: expected 1 to 128 bytes without control characters"));
        }
        let (least, most) = LEASE_TTL;
        if !(least..=most).contains(&ttl) {
            let least = least.as_millis();
            let most = most.as_millis();
            return Err(contradicts(format!("`TTL_MS`: expected {least} to {most}")));
        }
        match self.0.get(name) {
            Some(state) if state.holder.as_deref().is_some_and(|other| other != holder) => {
                Err(LedgerRefusal::Held(state.to_lease(name)))
            }
            Some(_) => Ok(()),
            None if self.0.len() >= MAX_LEASES && self.oldest_free().is_none() => Err(LedgerRefusal::Full(format!(
                "the group has reached its limit of {MAX_LEASES} locks, and all are held"
            ))),
            None => Ok(()),
        }
    }

    /// Checks that the lease is still held under the acquisition at log index `fence`.
    pub(super) fn check_fence(&self, name: &str, fence: u64) -> Result<(), LedgerRefusal> {
        match self.0.get(name) {
            Some(state) if state.holder.is_some() && state.fence == fence => Ok(()),
            other => Err(LedgerRefusal::GrantEnded { lease: other.map(|state| state.to_lease(name)) }),
        }
    }

    /// Checks that the lease is held, and was last granted or extended at this log index.
    pub(super) fn check_updated_index(&self, name: &str, updated_index: u64) -> Result<(), LedgerRefusal> {
        match self.0.get(name) {
            Some(state) if state.holder.is_some() && state.updated_index == updated_index => Ok(()),
            other => Err(LedgerRefusal::GrantEnded { lease: other.map(|state| state.to_lease(name)) }),
        }
    }

    /// Checks that the holder identified by `fence` may claim the scheduled run `tick`. `back` allows a tick earlier
    /// than the last claimed one.
    pub(super) fn check_tick(&self, name: &str, fence: u64, tick: u64, back: bool) -> Result<(), LedgerRefusal> {
        self.check_fence(name, fence)?;
        match self.0.get(name) {
            Some(state) if tick == state.tick || (tick < state.tick && !back) => {
                Err(LedgerRefusal::Claimed { tick: state.tick })
            }
            _ => Ok(()),
        }
    }

    /// Grants the lease at log index `index`, or extends it for the same holder. [`LeaseTable::check_acquire`] must
    /// have succeeded.
    pub(super) fn acquire(&mut self, name: &str, holder: &str, ttl: Duration, (index, ahead): (u64, u64)) -> Lease {
        if !self.0.contains_key(name) && self.0.len() >= MAX_LEASES {
            // Evict the free lease that has been unused for longest.
            if let Some(oldest) = self.oldest_free() {
                self.0.remove(&oldest);
            }
        }
        let free = LeaseState { holder: None, fence: 0, fence_offset: 0, updated_index: 0, ttl, tick: 0 };
        let state = self.0.entry(name.to_owned()).or_insert(free);
        if state.holder.is_none() {
            state.holder = Some(holder.to_owned());
            state.fence = index;
            state.fence_offset = ahead;
            state.ttl = ttl;
        }
        // Never shorten the TTL of a grant, because the holder may miss this answer and rely on the longer one.
        state.ttl = state.ttl.max(ttl);
        state.updated_index = index;
        state.to_lease(name)
    }

    /// Frees the lease at log index `index`. It stays in the table only if it records a schedule's last run. Returns
    /// the log index at which the former holder acquired it.
    pub(super) fn free(&mut self, name: &str, index: u64) -> u64 {
        let Some(state) = self.0.get_mut(name) else { return 0 };
        let fence = state.fence;
        state.holder = None;
        state.updated_index = index;
        if state.tick == 0 {
            self.0.remove(name);
        }
        fence
    }

    /// Claims the tick. [`LeaseTable::check_tick`] must have succeeded.
    pub(super) fn claim(&mut self, name: &str, tick: u64) {
        if let Some(state) = self.0.get_mut(name) {
            state.tick = tick;
        }
    }

    /// The lease that has been free for longest.
    fn oldest_free(&self) -> Option<String> {
        let free = self.0.iter().filter(|(_, state)| state.holder.is_none());
        free.min_by_key(|(_, state)| state.updated_index).map(|(name, _)| name.clone())
    }

    /// Writes all leases as a list of objects.
    pub(super) fn write<'o>(&self, key: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        object.each(key, &self.0, |(name, state), out| {
            out.push(b'\n');
            let mut object = ObjectWriter::begin(out).text("NAME", name);
            if let Some(holder) = &state.holder {
                object = object.text("HOLDER", holder);
            }
            let object = object.number("FENCE", state.fence).number("HEARD", state.updated_index);
            let object = if state.fence_offset > 0 { object.number("AHEAD", state.fence_offset) } else { object };
            object.millis("TTL_MS", state.ttl).number("TICK", state.tick).close();
        })
    }

    /// Reads the leases from the list `key` of a snapshot. The error names the invalid field.
    pub(super) fn read(key: &str, object: &JsonReader<'_>) -> Result<LeaseTable, String> {
        let mut leases = LeaseTable::default();
        for text in object.list(key)? {
            let object = JsonReader::read(text).map_err(|error| format!("`{key}`: {error}"))?;
            let state = LeaseState {
                holder: object.maybe_text("HOLDER")?,
                fence: object.positive("FENCE")?,
                fence_offset: object.number_or_zero("AHEAD")?,
                updated_index: object.positive("HEARD")?,
                ttl: object.millis("TTL_MS")?,
                tick: object.number("TICK")?,
            };
            let name = object.text("NAME")?;
            if leases.0.insert(name, state).is_some() {
                return Err(format!("`{key}`: damaged data: a lock is listed twice"));
            }
        }
        Ok(leases)
    }

    /// Checks the invariants, given the ledger's index and its largest fencing token offset. The error is one sentence.
    pub(super) fn check_invariants(&self, index: u64, ahead: u64) -> Result<(), String> {
        if self.0.len() > MAX_LEASES {
            return Err(format!("`LEASES`: damaged data: more than {MAX_LEASES} locks"));
        }
        let mut fences = BTreeSet::new();
        for (name, state) in &self.0 {
            let wrong = |what: &str| Err(format!("`LEASES`: `{}`: {what}", quote(name, MAX_QUOTE)));
            if !is_valid_name(name) || state.holder.as_deref().is_some_and(|holder| ServerId::new(holder).is_none()) {
                return wrong("damaged data: the name of this lock or of its holder is invalid");
            }
            if state.holder.is_none() && state.tick == 0 {
                return wrong("damaged data: this lock has neither a holder nor a scheduled run");
            }
            if !(1..=state.updated_index).contains(&state.fence) || state.updated_index > index {
                return wrong(
                    "damaged data: this lock was granted or renewed at an impossible point (`FENCE`, `HEARD`)",
                );
            }
            if state.fence_offset > ahead {
                return wrong("damaged data: this lock's fencing token is too large (`AHEAD`)");
            }
            if !(LEASE_TTL.0..=LEASE_TTL.1).contains(&state.ttl) {
                return wrong("damaged data: this lock's lifetime (`TTL_MS`) is out of range");
            }
            if !fences.insert(state.fence) {
                return wrong("damaged data: another lock has the same fencing token (`FENCE`)");
            }
        }
        Ok(())
    }
}
