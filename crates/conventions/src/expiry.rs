//! Decides when to warn that a token or certificate expires, and what to advise. Times are seconds since 1970.

use mutirao_wire::expiry::{CredentialKind, CredentialLifetime};

const DAY: u64 = 24 * 3600;

/// How close a credential is to expiring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExpiryUrgency {
    /// Too far off to warn about.
    Distant,
    /// In the warning period: the last quarter of the lifetime, but at most the last 30 days.
    Soon,
    /// In the last quarter of the warning period.
    Imminent,
    /// No longer valid.
    Expired,
}

/// How close the credential is to expiring at `now`.
pub fn urgency(lifetime: &CredentialLifetime, now: u64) -> ExpiryUrgency {
    let warning_period = (lifetime.expires.saturating_sub(lifetime.begins) / 4).min(30 * DAY);
    match lifetime.expires.saturating_sub(now) {
        0 => ExpiryUrgency::Expired,
        left if left <= warning_period / 4 => ExpiryUrgency::Imminent,
        left if left <= warning_period => ExpiryUrgency::Soon,
        _ => ExpiryUrgency::Distant,
    }
}

/// Explains how to renew the credential.
pub fn remedy(lifetime: &CredentialLifetime) -> &'static str {
    match lifetime.kind {
        CredentialKind::Token => "write a new token from `mutirao admin token` to its token file",
        CredentialKind::Certificate => {
            "replace its certificate and key, for example by removing them and running `mutirao admin cert`; it needs no restart"
        }
        CredentialKind::Authority => {
            "add a new certificate authority to every node's CA file, then replace the certificates"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_period_is_a_quarter_of_the_lifetime_and_at_most_30_days() {
        for (days, is_known, warning_period) in [(1, true, DAY / 4), (365, true, 30 * DAY), (365, false, DAY / 4)] {
            let lifetime = CredentialLifetime::new(CredentialKind::Token, is_known.then_some(0), days * DAY);
            let urgencies = [warning_period + 1, warning_period, warning_period / 4, 0]
                .map(|left| urgency(&lifetime, days * DAY - left));
            assert_eq!(
                urgencies,
                [ExpiryUrgency::Distant, ExpiryUrgency::Soon, ExpiryUrgency::Imminent, ExpiryUrgency::Expired]
            );
        }
    }
}
