//! Deliberate faults, to test the oracles.

use super::Kind;
use super::disk::Log;

/// A deliberate fault that violates an invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// No such fault.
    Nothing,
    /// Disks report writes as durable before they are.
    DiskLies,
    /// When a worker connects to a master, it forgets its running jobs without stopping them.
    WorkerForgets,
    /// Executors sometimes return a result that they did not compute.
    MadeUpResults,
    /// Workers claim to have more slots than they have.
    TooManySlots,
    /// Disks lose stored ends of jobs.
    EndsLost,
    /// Cuts last longer than a master waits for its workers, although they should be shorter.
    LongCuts,
    /// Loan worlds: restarted masters reuse the epochs of their first start.
    OldBoots,
    /// Loan worlds: disks report writes of the ledger as durable long before they are.
    GroupDiskLies,
    /// Loan worlds: messages that tell the leader about ended loans get lost.
    EndsLostOnTheWay,
    /// Loan worlds: messages to programs of other authors are sent twenty times.
    Storms,
    /// Loan worlds: leases last an hour, and orders to return do not reach native workers.
    ReturnsLost,
    /// Fairness worlds: the requests of one borrower get lost.
    OneIsNotHeard,
    /// Group worlds: members answer reads from their own copy, without asking the majority.
    LocalReads,
    /// Group worlds: holders measure the term of a lease from the answer, and use it up to the last moment.
    LateHolders,
    /// Copy worlds: disks report jobs as durable before they are.
    CopiesUnstored,
    /// Worlds of apps: guards let processes run longer than their leases.
    LateGuards,
}

impl Planted {
    /// The kind of worlds in which this fault violates an invariant.
    pub(super) const fn kind(self) -> Kind {
        use Planted::{EndsLostOnTheWay, GroupDiskLies, OldBoots, OneIsNotHeard, ReturnsLost, Storms};
        match self {
            Planted::LongCuts => Kind::Cuts,
            Planted::CopiesUnstored => Kind::Copies,
            Planted::LateGuards => Kind::Fleet,
            Planted::LocalReads | Planted::LateHolders => Kind::Group,
            OldBoots | GroupDiskLies | EndsLostOnTheWay | Storms | ReturnsLost | OneIsNotHeard => Kind::Loans,
            _ => Kind::Farm,
        }
    }

    /// Whether disks report writes to this log too early.
    pub(super) fn lies(self, log: Log) -> bool {
        (matches!(self, Planted::DiskLies | Planted::CopiesUnstored) && log != Log::Values)
            || (self == Planted::GroupDiskLies && log == Log::Group)
    }

    /// Changes bytes on their way. `last`: the last native master has sent them. `foreign`: they go to a program of
    /// another author.
    pub(super) fn change(self, bytes: Vec<u8>, last: bool, foreign: bool) -> Vec<u8> {
        // Lines with both words get lost.
        let lost = match self {
            Planted::EndsLostOnTheWay => ["\"ACTION\":\"RECORD\"", "\"KIND\":\"END\""],
            Planted::ReturnsLost => ["\"type\":\"command_release\"", "\"OWNER\""],
            Planted::OneIsNotHeard if last => ["\"type\":\"request_help\"", ""],
            Planted::Storms if foreign => return bytes.repeat(20),
            _ => return bytes,
        };
        let text = String::from_utf8_lossy(&bytes);
        let kept = text.split_inclusive('\n').filter(|line| !lost.iter().all(|word| line.contains(word)));
        kept.collect::<String>().into_bytes()
    }
}
