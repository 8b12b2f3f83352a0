//! Bugs that are injected on purpose, to verify that the oracles detect invariant violations.

use super::Kind;
use super::disk::DiskLog;

/// A deliberate fault that violates an invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// No fault is injected.
    Nothing,
    /// Disks report writes as durable before they are.
    DiskLies,
    /// When a worker connects to a master, it forgets its running jobs without stopping them.
    WorkerForgets,
    /// Executors sometimes return a result that they did not compute.
    MadeUpResults,
    /// Workers claim to have more slots than they have.
    TooManySlots,
    /// Disks lose the stored outcomes of jobs.
    EndsLost,
    /// Network partitions that should be shorter than the master's worker timeout exceed it.
    LongCuts,
    /// Loan worlds: a restarted master numbers its loans as it did after its first start, and so reuses epochs.
    OldBoots,
    /// Loan worlds: disks report writes of the ledger as durable long before they are.
    GroupDiskLies,
    /// Loan worlds: messages that report ended loans to the leader are dropped.
    EndsLostOnTheWay,
    /// Loan worlds: messages to third-party programs are sent twenty times.
    Storms,
    /// Loan worlds: leases last an hour, and return commands never reach native workers.
    ReturnsLost,
    /// Fairness worlds: all of one borrower's requests for workers are dropped.
    OneIsNotHeard,
    /// Group worlds: members answer reads from their local state, without confirming with a quorum.
    LocalReads,
    /// Group worlds: clients measure a lease's TTL from the answer instead of the request, and leave no safety margin.
    LateHolders,
    /// Replication worlds: disks report jobs as durable before they are.
    CopiesUnstored,
    /// App worlds: watchdogs let processes run longer than their leases.
    LateGuards,
}

impl Planted {
    /// The kind of simulation in which this fault violates an invariant.
    pub(super) const fn kind(self) -> Kind {
        use Planted::{EndsLostOnTheWay, GroupDiskLies, OldBoots, OneIsNotHeard, ReturnsLost, Storms};
        match self {
            Planted::LongCuts => Kind::Cuts,
            Planted::CopiesUnstored => Kind::Copies,
            Planted::LateGuards => Kind::Apps,
            Planted::LocalReads | Planted::LateHolders => Kind::Group,
            OldBoots | GroupDiskLies | EndsLostOnTheWay | Storms | ReturnsLost | OneIsNotHeard => Kind::Loans,
            _ => Kind::Farm,
        }
    }

    /// Whether disks acknowledge writes to this log before they are durable.
    pub(super) fn acks_early(self, log: DiskLog) -> bool {
        (matches!(self, Planted::DiskLies | Planted::CopiesUnstored) && log != DiskLog::Values)
            || (self == Planted::GroupDiskLies && log == DiskLog::Group)
    }

    /// Alters bytes in transit. `last` means that the last native master sent them, and `third_party` that they go to a
    /// third-party program.
    pub(super) fn tamper(self, bytes: Vec<u8>, last: bool, third_party: bool) -> Vec<u8> {
        // Drop the lines that contain both substrings.
        let lost = match self {
            Planted::EndsLostOnTheWay => ["\"ACTION\":\"RECORD\"", "\"KIND\":\"END\""],
            Planted::ReturnsLost => ["\"type\":\"command_release\"", "\"OWNER\""],
            Planted::OneIsNotHeard if last => ["\"type\":\"request_help\"", ""],
            Planted::Storms if third_party => return bytes.repeat(20),
            _ => return bytes,
        };
        let text = String::from_utf8_lossy(&bytes);
        let kept = text.split_inclusive('\n').filter(|line| !lost.iter().all(|word| line.contains(word)));
        kept.collect::<String>().into_bytes()
    }
}
