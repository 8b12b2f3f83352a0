//! Tells a loop when files are worth reading again. Reading them at every turn would keep an idle machine busy.
//!
//! The files of a [`Home`](crate::home::Home) are replaced by renaming, so its directory changes with each of them. A
//! coarse clock or a network disk can hide a change, so a look is also due after some time without one.

use std::path::Path;
use std::time::{Duration, Instant};

use mutirao_os::Stamp;

/// The pause of a loop for which no look is due. Waking up is most of what an idle lab costs.
pub const CALM_POLL: Duration = Duration::from_millis(500);

pub struct Watch {
    stamps: Vec<Option<Stamp>>,
    alert_for: Duration,
    at_least_every: Duration,
    changed_at: Option<Instant>,
    looked_at: Option<Instant>,
}

impl Watch {
    /// After a change, every look is due for the time `alert_for`.
    pub fn new(alert_for: Duration, at_least_every: Duration) -> Watch {
        Watch { stamps: Vec::new(), alert_for, at_least_every, changed_at: None, looked_at: None }
    }

    /// For the directory of a lab, in which one change usually leads to others.
    pub fn of_home() -> Watch {
        Watch::new(Duration::from_secs(1), Duration::from_secs(2))
    }

    /// Whether these files or directories should be read now.
    pub fn is_due(&mut self, paths: impl IntoIterator<Item = impl AsRef<Path>>, now: Instant) -> bool {
        let stamps = Vec::from_iter(paths.into_iter().map(|path| Stamp::at(path).ok()));
        if stamps != self.stamps {
            self.stamps = stamps;
            self.changed_at = Some(now);
        }
        let is_due = self.changed_at.is_some_and(|time| now <= time + self.alert_for)
            || self.looked_at.is_none_or(|time| now >= time + self.at_least_every);
        if is_due {
            self.looked_at = Some(now);
        }
        is_due
    }

    /// Makes the next look due.
    pub fn look_again(&mut self) {
        self.looked_at = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_look_is_due_soon_after_a_change_and_otherwise_rarely() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("card.json");
        let start = Instant::now();
        let mut watch = Watch::new(Duration::from_secs(1), Duration::from_secs(10));
        let due = (0..20).filter(|second| {
            match second {
                14 => std::fs::write(&path, "new").unwrap(),
                18 => watch.look_again(),
                _ => {}
            }
            watch.is_due([&path], start + Duration::from_secs(*second))
        });
        assert_eq!(Vec::from_iter(due), [0, 1, 11, 14, 15, 18]);
    }
}
