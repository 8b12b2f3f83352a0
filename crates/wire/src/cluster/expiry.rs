//! `DOCTOR` with `EXPIRY`: how long tokens and certificates are valid, and when that deserves a warning.
//!
//! All times are seconds since 1970, because that is how tokens and certificates state them.

use std::time::Duration;

use crate::Iso8601;
use crate::declaration::codecs::{AtMost, Within};
use crate::declaration::declare::{Sparse, declare, words};
use crate::time::age_text;

const DAY: u64 = 24 * 3600;

/// The end of the year 9999. Later times are stated as this one.
const LATEST: u64 = 253_402_300_799;

/// The most credentials in one answer. This many fit into a line with any names.
pub const MAX_LISTED: usize = 100;

words! {
    /// What can expire.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum CredentialKind of "TOKEN, CERTIFICATE or CA" {
        /// A token.
        Token = "TOKEN",
        /// The certificate of a chain that expires first.
        Certificate = "CERTIFICATE",
        /// A certificate authority.
        Authority = "CA",
    }
}

declare! {
    /// When one token or certificate is valid.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Lifetime {
        /// `KIND`.
        pub kind: CredentialKind = "KIND",
        /// `HOLDER`: who uses it, such as `worker lab-3`.
        pub holder: String = "HOLDER",
        /// `BEGINS`: when it became valid, in seconds since 1970.
        pub begins: u64 = "BEGINS" as Within<0, LATEST>,
        /// `EXPIRES`: from when it is refused, in seconds since 1970.
        pub expires: u64 = "EXPIRES" as Within<0, LATEST>,
    }

    /// `DOCTOR` with `EXPIRY`. Older nodes ignore the fields, and give their usual answer.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ExpiryQuery {
        /// `EXPIRY`: true asks what expires when. False gets the usual answer.
        pub expiry: bool = "EXPIRY",
        /// `OWN`: with `EXPIRY` false, the certificates that the sender uses now. They count while its connection
        /// lasts.
        pub own: Vec<Lifetime> = "OWN" as Sparse,
    }

    /// The answer to `DOCTOR` with `EXPIRY`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct ExpiryAnswer {
        /// `CREDENTIALS`: at most 100, the most urgent first.
        pub credentials: Vec<Lifetime> = "CREDENTIALS" as AtMost<MAX_LISTED>,
    }
}

/// How near the end of a credential is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// There is no reason for a warning.
    Distant,
    /// It is in the last quarter of its lifetime, and in its last 30 days.
    Soon,
    /// It is in the last quarter of that time.
    Imminent,
    /// It is no longer valid.
    Expired,
}

impl Lifetime {
    /// A lifetime without a holder. If its beginning is unknown, it is taken to last a day.
    pub fn new(kind: CredentialKind, begins: Option<u64>, expires: u64) -> Lifetime {
        let expires = expires.min(LATEST);
        let begins = begins.unwrap_or(expires.saturating_sub(DAY)).min(expires);
        Lifetime { kind, holder: String::new(), begins, expires }
    }

    /// The same lifetime with this holder.
    pub fn of(self, holder: &str) -> Lifetime {
        Lifetime { holder: holder.to_owned(), ..self }
    }

    /// How near its end is at `now`.
    pub fn urgency(&self, now: u64) -> Urgency {
        let notice = (self.expires.saturating_sub(self.begins) / 4).min(30 * DAY);
        match self.expires.saturating_sub(now) {
            0 => Urgency::Expired,
            left if left <= notice / 4 => Urgency::Imminent,
            left if left <= notice => Urgency::Soon,
            _ => Urgency::Distant,
        }
    }

    /// Says what expires when.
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

    /// Says how it is renewed.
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
    fn the_notice_is_a_quarter_of_the_lifetime_and_at_most_30_days() {
        for (days, is_known, notice) in [(1, true, DAY / 4), (365, true, 30 * DAY), (365, false, DAY / 4)] {
            let lifetime = Lifetime::new(CredentialKind::Token, is_known.then_some(0), days * DAY);
            let urgencies = [notice + 1, notice, notice / 4, 0].map(|left| lifetime.urgency(days * DAY - left));
            assert_eq!(urgencies, [Urgency::Distant, Urgency::Soon, Urgency::Imminent, Urgency::Expired]);
        }
    }
}
