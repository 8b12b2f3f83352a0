//! `DOCTOR` with `EXPIRY`: reports when tokens and certificates expire.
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

/// The maximum number of credentials in one answer. This many fit into one line, even with the longest names.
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

    /// A `DOCTOR` request about credential expiry.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ExpiryQuery {
        /// `EXPIRY`: true requests the expiry times of the credentials. False requests the usual answer.
        pub expiry: bool = "EXPIRY",
        /// `OWN`: the validity periods of the sender's own certificates, sent with `EXPIRY` false. The receiving node
        /// tracks their expiry while the connection is open.
        pub own: Vec<CredentialLifetime> = "OWN" as Sparse,
    }

    /// The answer to `DOCTOR` with `EXPIRY`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct ExpiryAnswer {
        /// `CREDENTIALS`: at most 100, the most urgent first.
        pub credentials: Vec<CredentialLifetime> = "CREDENTIALS" as AtMost<MAX_LISTED>,
    }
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
}
