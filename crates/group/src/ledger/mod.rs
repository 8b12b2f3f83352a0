//! The ledger: a group's replicated state machine. Its state depends only on the log entries applied to it.
//!
//! ```text
//!   RaftAction::Apply ──> Ledger::apply ──> ApplyResult (for the requester)
//!   RaftAction::Install ─> Ledger::restored
//!   Ledger::text ──> GroupWrite::Snapshot
//! ```
//!
//! The ledger has no clock: leases end only through log entries. [`LeaseClock`] decides when the leader proposes such
//! an entry, and [`HeldLease`] how long the holder may rely on the lease.

mod apps;
mod clock;
mod describe;
mod holder;
mod leases;
mod state;
#[cfg(test)]
pub(crate) mod tests;
mod text;
mod workers;

pub(crate) use apps::{InstanceLease, LedgerApps};
pub use apps::{is_reserved, may_hold_apps};
pub(crate) use clock::LeaseClock;
pub(crate) use describe::describe;
pub use holder::HeldLease;
use mutirao_wire::{Adoption, Lease, RaftId, is_valid_name};
pub(crate) use state::Ledger;

/// The result of an applied entry, the same on every member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ApplyResult {
    /// The ledger was changed, or nothing had to be changed.
    Done,
    /// A member was admitted with this Raft id.
    Admitted(RaftId),
    /// These members were removed. If this node is among them, it leaves the group.
    Removed(Vec<RaftId>),
    /// The removal of members is complete: their votes are no longer needed, so they may shut down.
    Settled,
    /// The lease was granted or extended.
    Granted(Lease),
    /// The lease that was acquired at log index `fence` is free again. The next waiting request may try again.
    Freed { name: String, fence: u64 },
    /// These workers have new owners.
    Adopted(Vec<Adoption>),
    /// A setting has changed and applies to every master from now on.
    Changed { name: String },
    /// The record of an app has changed.
    AppChanged,
    /// Nothing was changed, for this reason.
    Refused(LedgerRefusal),
}

/// Why an entry changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum LedgerRefusal {
    /// Somebody else holds the lease. The requester may wait.
    Held(Lease),
    /// The grant has ended. The former holder must stop what the lease protects.
    GrantEnded {
        /// The current lease of that name, if any.
        lease: Option<Lease>,
    },
    /// This run of a schedule (a *tick*), or a later one, was already claimed. The requester skips the run.
    Claimed {
        /// The last claimed tick.
        tick: u64,
    },
    /// A limit is reached. The text is one sentence.
    Full(String),
    /// The command contradicts the ledger. The text is one sentence.
    Contradicts(String),
}

fn contradicts(detail: impl Into<String>) -> LedgerRefusal {
    LedgerRefusal::Contradicts(detail.into())
}

fn check_name(field: &str, name: &str) -> Result<(), LedgerRefusal> {
    if is_valid_name(name) {
        return Ok(());
    }
    Err(contradicts(format!("`{field}`: expected 1 to 64 bytes without control characters")))
}
