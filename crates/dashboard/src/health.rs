//! The judgements that `doctor` and the dashboard's alerts share. Each of the two words them in its own way.
//!
//! A [`FindingLevel::Warning`] is an alert on the dashboard, and a [`FindingLevel::Problem`] an urgent one.
//!
//! | subject | both report | differences |
//! |---|---|---|
//! | disks | a [`DiskTrouble`] | only `doctor` reports a worker's full disk, and results near their limit |
//! | credentials | the [`expiry_level`] | an imminent expiry is urgent on the dashboard, and a warning in `doctor` |
//! | neighbours | one that [`is_missed`] | only `doctor` reports an unreached circle, and unsandboxed guests |
//! | absent members | machines | only `doctor` includes invited neighbours, and calls an absent majority a problem |
//! | failing workers | each that its master lists, as a warning | none: the master's scheduler judges them |

use mutirao_conventions::expiry::{ExpiryUrgency, urgency};
use mutirao_wire::doctor::{DISK_FULL_BYTES, DISK_LOW_BYTES, DiskAnswer};
use mutirao_wire::expiry::CredentialLifetime;
use mutirao_wire::guests::NeighbourView;
use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum FindingLevel {
    Ok,
    /// The condition may be intentional, or could not be checked.
    Warning,
    Problem,
}

/// What is wrong with a node's disk. `free` is in bytes.
#[derive(Clone, Copy)]
pub enum DiskTrouble {
    Full { free: u64 },
    WritesFail,
    FilesWait,
    Low { free: u64 },
}

/// The worst trouble of a disk, if it has any.
pub fn disk_trouble(disk: &DiskAnswer) -> Option<(FindingLevel, DiskTrouble)> {
    match disk.free {
        Some(free @ ..DISK_FULL_BYTES) => Some((FindingLevel::Problem, DiskTrouble::Full { free })),
        _ if !disk.writes => Some((FindingLevel::Problem, DiskTrouble::WritesFail)),
        _ if disk.files_wait => Some((FindingLevel::Problem, DiskTrouble::FilesWait)),
        Some(free @ ..DISK_LOW_BYTES) => Some((FindingLevel::Warning, DiskTrouble::Low { free })),
        _ => None,
    }
}

/// Where a judgement is shown.
#[derive(Clone, Copy)]
pub enum HealthDisplay {
    Doctor,
    Dashboard,
}

/// Judges a credential at `now`, in seconds since 1970.
pub fn expiry_level(lifetime: &CredentialLifetime, now: u64, display: HealthDisplay) -> FindingLevel {
    match (urgency(lifetime, now), display) {
        (ExpiryUrgency::Distant, _) => FindingLevel::Ok,
        (ExpiryUrgency::Soon, _) | (ExpiryUrgency::Imminent, HealthDisplay::Doctor) => FindingLevel::Warning,
        (ExpiryUrgency::Imminent, HealthDisplay::Dashboard) | (ExpiryUrgency::Expired, _) => FindingLevel::Problem,
    }
}

/// Whether a neighbour's connection deserves a warning. It is no problem, because the neighbour may just be switched
/// off. In a circle (labs that are all neighbours), it is normal for some to be offline.
pub fn is_missed(neighbour: &NeighbourView) -> bool {
    !neighbour.is_connected && neighbour.circle.is_none()
}

#[cfg(test)]
mod tests {
    use mutirao_wire::expiry::CredentialKind;

    use super::FindingLevel::{Ok, Problem, Warning};
    use super::*;

    #[test]
    fn the_displays_differ_only_on_an_imminent_expiry() {
        let lifetime = CredentialLifetime::new(CredentialKind::Token, Some(0), 1600);
        let levels = |display| [0, 1200, 1500, 1600].map(|now| expiry_level(&lifetime, now, display));
        assert_eq!(levels(HealthDisplay::Doctor), [Ok, Warning, Warning, Problem]);
        assert_eq!(levels(HealthDisplay::Dashboard), [Ok, Warning, Problem, Problem]);
    }
}
