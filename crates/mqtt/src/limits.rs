//! The limits that a broker announces for a connection in CONNACK.
//!
//! Topic aliases, subscription identifiers and shared subscriptions are never used, so their limits need no field.

use std::time::Duration;

/// The broker's limits for one connection. MQTT 3.1.1 announces none.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct BrokerLimits {
    pub(super) is_v5: bool,
    /// The maximum number of unconfirmed publications (Receive Maximum).
    pub(super) window: usize,
    pub(super) max_packet_bytes: usize,
    /// The highest QoS of a publication: 0 or 1.
    pub(super) qos: u8,
    pub(super) retains: bool,
    pub(super) has_wildcards: bool,
    /// The keep-alive interval, if the broker has set one.
    pub(super) keep_alive: Option<Duration>,
    /// How long the session outlives the connection, if the broker has set that.
    pub(super) expiry: Option<Duration>,
}

impl BrokerLimits {
    /// The values for a broker that announces no limits.
    pub(super) const UNLIMITED: BrokerLimits = BrokerLimits {
        is_v5: true,
        window: usize::MAX,
        max_packet_bytes: usize::MAX,
        qos: 1,
        retains: true,
        has_wildcards: true,
        keep_alive: None,
        expiry: None,
    };

    /// The most reliable last will that these limits allow.
    pub(super) fn will(self) -> LastWill {
        LastWill { is_retained: self.retains, qos: self.qos }
    }

    /// Describes the features lost to these limits, for the log. `wanted` is the session expiry that this client
    /// requested.
    pub(super) fn warnings(self, wanted: Duration) -> Vec<String> {
        let mut warnings = Vec::new();
        if !self.retains {
            warnings.push("retains no messages, so a new subscriber sees no status until the next change".to_owned());
        }
        if self.qos == 0 {
            warnings.push("has only QoS 0 (no delivery guarantee), so jobs and results can be lost".to_owned());
        }
        if !self.has_wildcards {
            warnings.push(
                "does not support wildcards, so Home Assistant devices for the workers of earlier runs are not \
                 removed"
                    .to_owned(),
            );
        }
        if let Some(expiry) = self.expiry.filter(|expiry| *expiry < wanted) {
            warnings.push(format!("keeps jobs for only {} s while this master is disconnected", expiry.as_secs()));
        }
        warnings
    }
}

/// The retain flag and QoS of the MQTT last will.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct LastWill {
    pub(super) is_retained: bool,
    pub(super) qos: u8,
}

impl LastWill {
    /// The fallback will to try after the broker refused this one with `code`. `None` means connecting without a will.
    pub(super) fn after_refusal(self, code: u8) -> Option<LastWill> {
        match code {
            0x9a if self.is_retained => Some(LastWill { is_retained: false, ..self }),
            0x9b if self.qos > 0 => Some(LastWill { qos: 0, ..self }),
            _ => None,
        }
    }
}
