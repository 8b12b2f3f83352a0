//! What `node doctor` asks: the task `DOCTOR`, and the echo that tests UDP.

use std::time::Duration;

use super::gossip::Bits;
use crate::declaration::declare::{Sparse, Value, declare, words};
use crate::{Address, ServerId};

/// The longest datagram on the port of gossip.
pub const MAX_DATAGRAM_BYTES: usize = 1399;

/// With fewer free bytes a disk counts as full. The logs may still have room that they have reserved earlier.
pub const FULL_BELOW: u64 = 1 << 20;

/// With fewer free bytes a disk gets a warning. The files of jobs leave this much to the logs of the node.
pub const LOW_BELOW: u64 = 128 << 20;

words! {
    /// Whether a node gossips over UDP, or why not.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum UdpState of "ON, UNANSWERED, OFF, TAKEN, DISCOVERY, NO_SECRET or WORKER" {
        /// The node uses UDP.
        On = "ON",
        /// The node sends datagrams, but its last probes were answered only over TCP.
        Unanswered = "UNANSWERED",
        /// The node was started with `--no-udp`.
        Off = "OFF",
        /// It could not open its UDP port.
        Taken = "TAKEN",
        /// Its port is that of discovery.
        Discovery = "DISCOVERY",
        /// It demands TLS, and has no secret to encrypt packets with.
        NoSecret = "NO_SECRET",
        /// It is a worker.
        Worker = "WORKER",
    }
}

impl UdpState {
    #[doc(hidden)]
    pub fn explanation(self) -> &'static str {
        match self {
            UdpState::On => "packets of full size arrive and are answered",
            UdpState::Unanswered => "UDP works from here, but its peers answer its probes only over TCP",
            UdpState::Off => "TCP only, because of --no-udp",
            UdpState::Taken => "TCP only, because its UDP port could not be opened",
            UdpState::Discovery => "TCP only, because this UDP port is reserved for discovery",
            UdpState::NoSecret => "TCP only, because TLS does not protect UDP and there is no --secret-file",
            UdpState::Worker => "a worker does not gossip",
        }
    }
}

declare! {
    /// The answer to `DOCTOR`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct DoctorAnswer {
        /// `SERVER_ID` of the speaker.
        pub server_id: ServerId = "SERVER_ID",
        /// `ADDRESS` that it tells other nodes.
        pub address: Address = "ADDRESS",
        /// `CLOCK_MS`: its time, in milliseconds since 1970.
        pub clock: Duration = "CLOCK_MS",
        /// `UDP`: whether it gossips over UDP, or why not.
        pub udp: UdpState = "UDP",
        /// `SECRETS`: the fingerprints of the secret that it uses, and then of the others that it accepts.
        pub secrets: Vec<Bits> = "SECRETS" as Sparse,
    }

    /// `DOCTOR` with `DISK`. Older nodes ignore the field, and give their usual answer.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct DiskQuery {
        /// `DISK`: true asks about the disk. False asks for the usual answer.
        pub disk: bool = "DISK",
    }

    /// The answer to `DOCTOR` with `DISK`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct DiskAnswer {
        /// `WRITES`: false while writes of jobs or of the ledger fail, or one of jobs takes seconds.
        pub writes: bool = "WRITES",
        /// `FREE_BYTES` on the disk of its state. Left out if it stores nothing, or the system does not tell.
        pub free: Option<u64> = "FREE_BYTES",
        /// `FILES_WAIT`: jobs wait because its disk has no room for their files.
        pub files_wait: bool = "FILES_WAIT" as Sparse,
        /// `WORKER_IS_FULL`: a worker hands jobs back because its disk has no room for their inputs.
        pub worker_is_full: bool = "WORKER_IS_FULL" as Sparse,
        /// `KEPT_BYTES_PERCENT`: the size of the results, as a percentage of the size at which they expire early.
        pub kept_bytes_percent: u64 = "KEPT_BYTES_PERCENT" as Sparse,
        /// `KEPT_JOBS_PERCENT`: the same for their number.
        pub kept_jobs_percent: u64 = "KEPT_JOBS_PERCENT" as Sparse,
    }

    /// A datagram that tests UDP. A request is padded with spaces.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Echo {
        /// `ECHO`: any number, which the answer repeats.
        pub number: Bits = "ECHO",
        /// `SERVER_ID` of the node that answers. A request has none, so that two nodes never answer each other.
        pub server_id: Option<ServerId> = "SERVER_ID",
    }
}

impl Echo {
    /// Reads a datagram. `None` if it is too long or no echo.
    pub fn decode(bytes: &[u8]) -> Option<Echo> {
        // Spares a second parse of each malformed packet.
        memchr::memmem::find(bytes, b"ECHO")?;
        Echo::read_json(str::from_utf8(bytes).ok().filter(|text| text.len() <= MAX_DATAGRAM_BYTES)?.trim_ascii_end())
    }

    /// The datagram, padded to at least `bytes`.
    pub fn encode(&self, bytes: usize) -> Vec<u8> {
        let mut out = Vec::new();
        self.write_json(&mut out);
        out.resize(out.len().max(bytes), b' ');
        out
    }

    /// The answer of the node `own` to a datagram. `None` if that is no request, or shorter than the answer.
    pub fn answer(request: &[u8], own: &ServerId) -> Option<Vec<u8>> {
        let echo = Echo::decode(request).filter(|echo| echo.server_id.is_none())?;
        Some(Echo { server_id: Some(own.clone()), ..echo }.encode(0)).filter(|answer| answer.len() <= request.len())
    }
}
