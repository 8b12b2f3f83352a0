//! `DOCTOR` with `EXPIRY`: reports when tokens and certificates expire, and decides when to warn about it.
//!
//! All times are seconds since 1970, because that is how tokens and certificates state them.

use std::time::Duration;

use crate::Iso8601;
use crate::declaration::codecs::{AtMost, InRange};
use crate::declaration::declare::{Sparse, declare, words};
use crate::time::age_text;

const DAY: u64 = 24 * 3600;

/// The end of the year 9999. Later times are clamped to it.
const MAX_TIMESTAMP: u64 = 253_402_300_799;

/// The maximum number of credentials in one answer. This many fit into a line with any names.
pub const MAX_LISTED: usize = 100;

words! {
    /// The kinds of credentials that can expire.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum CredentialKind of "TOKEN, CERTIFICATE or CA" {
        /// A token.
        Token = "TOKEN",
        /// The earliest-expiring certificate of a chain.
        Certificate = "CERTIFICATE",
        /// A certificate authority.
        Authority = "CA",
    }
}

declare! {
    /// The validity period of a token or certificate.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct CredentialLifetime {
        /// `KIND` of the credential.
        pub kind: CredentialKind = "KIND",
        /// `HOLDER`: the user of the credential, such as `worker lab-3`.
        pub holder: String = "HOLDER",
        /// `BEGINS`: the start of the validity period, in seconds since 1970.
        pub begins: u64 = "BEGINS" as InRange<0, MAX_TIMESTAMP>,
        /// `EXPIRES`: the time from which the credential is refused, in seconds since 1970.
        pub expires: u64 = "EXPIRES" as InRange<0, MAX_TIMESTAMP>,
    }

    /// A `DOCTOR` request about credential expiry. Older nodes ignore these fields, and send the normal `DOCTOR`
    /// answer.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ExpiryQuery {
        /// `EXPIRY`: true requests the expiry times of the credentials. False requests the usual answer.
        pub expiry: bool = "EXPIRY",
        /// `OWN`: with `EXPIRY` false, the certificates that the sender currently uses. The node tracks them while the
        /// connection is open.
        pub own: Vec<CredentialLifetime> = "OWN" as Sparse,
    }

    /// The answer to `DOCTOR` with `EXPIRY`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct ExpiryAnswer {
        /// `CREDENTIALS`: at most 100, the most urgent first.
        pub credentials: Vec<CredentialLifetime> = "CREDENTIALS" as AtMost<MAX_LISTED>,
    }
}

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

impl CredentialLifetime {
    /// Creates a lifetime without a holder. If `begins` is unknown, the lifetime is assumed to be one day.
    pub fn new(kind: CredentialKind, begins: Option<u64>, expires: u64) -> CredentialLifetime {
        let expires = expires.min(MAX_TIMESTAMP);
        let begins = begins.unwrap_or(expires.saturating_sub(DAY)).min(expires);
        CredentialLifetime { kind, holder: String::new(), begins, expires }
    }

    pub fn with_holder(self, holder: &str) -> CredentialLifetime {
        CredentialLifetime { holder: holder.to_owned(), ..self }
    }

    /// How close the credential is to expiring at `now`.
    pub fn urgency(&self, now: u64) -> ExpiryUrgency {
        let warning_period = (self.expires.saturating_sub(self.begins) / 4).min(30 * DAY);
        match self.expires.saturating_sub(now) {
            0 => ExpiryUrgency::Expired,
            left if left <= warning_period / 4 => ExpiryUrgency::Imminent,
            left if left <= warning_period => ExpiryUrgency::Soon,
            _ => ExpiryUrgency::Distant,
        }
    }

    /// Describes the credential and its expiry time for users.
    pub fn describe(&self, now: u64) -> String {
        let kind = match self.kind {
            CredentialKind::Token => "token",
            CredentialKind::Certificate => "certificate",
            CredentialKind::Authority => "certificate authority",
        };
        let date = Iso8601(Duration::from_secs(self.expires));
        match Duration::from_secs(self.expires.saturating_sub(now)) {
            Duration::ZERO => format!("the {kind} of {} expired at {date}", self.holder),
            left => format!("the {kind} of {} expires in {}, at {date}", self.holder, age_text(left)),
        }
    }

    /// Explains how to renew the credential.
    pub fn remedy(&self) -> &'static str {
        match self.kind {
            CredentialKind::Token => {
                "write a new token from `node admin token` to its token file; only workers of older versions need a restart"
            }
            CredentialKind::Certificate => {
                "replace its certificate and key, for example by removing them and running `node admin cert`; it needs no restart"
            }
            CredentialKind::Authority => {
                "add a new authority to the file of trusted ones everywhere, then replace the certificates"
            }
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
                .map(|left| lifetime.urgency(days * DAY - left));
            assert_eq!(
                urgencies,
                [ExpiryUrgency::Distant, ExpiryUrgency::Soon, ExpiryUrgency::Imminent, ExpiryUrgency::Expired]
            );
        }
    }
}
