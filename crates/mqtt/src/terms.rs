//! What a broker allows on one connection, as it announces in CONNACK.
//!
//! Topic aliases, subscription identifiers and shared subscriptions are never used, so their limits need no field.

use std::time::Duration;

/// What a connection allows. MQTT 3.1.1 announces nothing.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Terms {
    pub(super) is_v5: bool,
    /// Publications that may be unconfirmed at a time.
    pub(super) window: usize,
    /// The size of the largest packet, in bytes.
    pub(super) largest: usize,
    /// The highest QoS of a publication: 0 or 1.
    pub(super) qos: u8,
    pub(super) retains: bool,
    pub(super) has_wildcards: bool,
    /// The longest silence of this client, if the broker has set one.
    pub(super) keep_alive: Option<Duration>,
    /// How long the session outlives the connection, if the broker has set that.
    pub(super) expiry: Option<Duration>,
}

impl Terms {
    /// Those of a broker that announces no limit.
    pub(super) const UNLIMITED: Terms = Terms {
        is_v5: true,
        window: usize::MAX,
        largest: usize::MAX,
        qos: 1,
        retains: true,
        has_wildcards: true,
        keep_alive: None,
        expiry: None,
    };

    /// The best last will that they allow.
    pub(super) fn will(self) -> Will {
        Will { is_retained: self.retains, qos: self.qos }
    }

    /// What users lose by them, for the log. `wanted`: how long this client has asked the broker to keep its session.
    pub(super) fn losses(self, wanted: Duration) -> Vec<String> {
        let mut losses = Vec::new();
        if !self.retains {
            losses.push("retains no messages, so a new subscriber sees a state only when it changes".to_owned());
        }
        if self.qos == 0 {
            losses.push("has only QoS 0, so jobs and results can be lost".to_owned());
        }
        if !self.has_wildcards {
            losses.push("has no wildcards, so devices of workers from before this start are not removed".to_owned());
        }
        if let Some(expiry) = self.expiry.filter(|expiry| *expiry < wanted) {
            losses.push(format!("keeps jobs for only {} s while this master is away", expiry.as_secs()));
        }
        losses
    }
}

/// How the broker is to publish the last will.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Will {
    pub(super) is_retained: bool,
    pub(super) qos: u8,
}

impl Will {
    /// The will to try after the broker has refused a connection with this one. `None`: no will at all.
    pub(super) fn after_refusal(self, code: u8) -> Option<Will> {
        match code {
            0x9a if self.is_retained => Some(Will { is_retained: false, ..self }),
            0x9b if self.qos > 0 => Some(Will { qos: 0, ..self }),
            _ => None,
        }
    }
}
