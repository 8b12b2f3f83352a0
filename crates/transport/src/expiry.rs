//! Warns in the log of tokens and certificates that expire soon.

use mutirao_wire::expiry::{Lifetime, Urgency};

/// The log target of all that concerns the renewal of credentials. Commands that have no log show only this.
pub const LOG: &str = "mutirao::expiry";

/// Enough for a process that changes between two tokens because a node refuses both.
const REMEMBERED: usize = 8;

/// The last warnings about one credential: when it was to expire, and how urgent that was.
#[derive(Default)]
pub struct Warned(Vec<(u64, Urgency)>);

impl Warned {
    /// Logs a warning each time the credential becomes more urgent, so at most three times.
    pub fn follow(&mut self, lifetime: &Lifetime, now: u64) {
        let warning = (lifetime.expires, lifetime.urgency(now));
        if lifetime.urgency(now) >= Urgency::Soon && !self.0.contains(&warning) {
            self.0.insert(0, warning);
            self.0.truncate(REMEMBERED);
            log::warn!(target: LOG, "{}; {}", lifetime.describe(now), lifetime.remedy());
        }
    }
}
