//! Logs warnings about tokens and certificates that will expire soon.

use mutirao_conventions::expiry::{ExpiryUrgency, remedy, urgency};
use mutirao_wire::expiry::CredentialLifetime;

/// The log target for messages about the expiry and renewal of credentials. Commands that otherwise log nothing still
/// show these messages.
pub const LOG: &str = "mutirao::expiry";

/// The number of warnings to remember: enough for a process that alternates between two tokens because a node refuses
/// both.
const MAX_REMEMBERED: usize = 8;

/// The most recent warnings about one credential, each as its expiry time and urgency.
#[derive(Default)]
pub struct ExpiryWarnings(Vec<(u64, ExpiryUrgency)>);

impl ExpiryWarnings {
    /// Logs one warning per urgency level, so at most three per credential.
    pub fn warn_if_due(&mut self, lifetime: &CredentialLifetime, now: u64) {
        let warning = (lifetime.expires, urgency(lifetime, now));
        if urgency(lifetime, now) >= ExpiryUrgency::Soon && !self.0.contains(&warning) {
            self.0.insert(0, warning);
            self.0.truncate(MAX_REMEMBERED);
            log::warn!(target: LOG, "{}; {}", lifetime.describe(now), remedy(lifetime));
        }
    }
}
