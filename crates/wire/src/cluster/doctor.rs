//! The messages of `mutirao doctor`: the `DOCTOR` task, and the echo datagram that tests UDP.

use std::time::Duration;

use super::gossip::Bits;
use crate::declaration::declare::{FieldValue, Sparse, declare, words};
use crate::{Address, ServerId};

/// The maximum size of a datagram on the gossip port.
pub const MAX_DATAGRAM_BYTES: usize = 1399;

/// A disk with less free space than this counts as full. The node's logs may still be writable, because they
/// preallocate space.
pub const DISK_FULL_BYTES: u64 = 1 << 20;

/// A disk with less free space than this triggers a warning. Job files may not use this last part of the disk, which is
/// kept for the node's logs.
pub const DISK_LOW_BYTES: u64 = 128 << 20;

/// The default size limit of each cache.
pub const DEFAULT_CACHE_BYTES: u64 = 10 << 30;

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
        /// The node could not open its UDP port.
        Taken = "TAKEN",
        /// The node's port is the one reserved for discovery.
        Discovery = "DISCOVERY",
        /// The node requires TLS, but has no secret with which to encrypt packets.
        NoSecret = "NO_SECRET",
        /// The node is a worker, and workers do not gossip.
        Worker = "WORKER",
    }
}

impl UdpState {
    pub fn explanation(self) -> &'static str {
        match self {
            UdpState::On => "full-size UDP packets arrive and are answered",
            UdpState::Unanswered => "UDP works from here, but the node reaches its peers only over TCP",
            UdpState::Off => "TCP only, because of --no-udp",
            UdpState::Taken => "TCP only, because the node could not open its UDP port",
            UdpState::Discovery => "TCP only, because this UDP port is reserved for discovery",
            UdpState::NoSecret => "TCP only, because TLS does not protect UDP and there is no --secret-file",
            UdpState::Worker => "workers do not use UDP gossip",
        }
    }
}

declare! {
    /// The answer to `DOCTOR`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct DoctorAnswer {
        /// `SERVER_ID` of the responding node.
        pub server_id: ServerId = "SERVER_ID",
        /// `ADDRESS` that the node advertises to other nodes.
        pub address: Address = "ADDRESS",
        /// `CLOCK_MS`: the node's time, in milliseconds since 1970.
        pub clock: Duration = "CLOCK_MS",
        /// `UDP`: whether the node gossips over UDP, or why not.
        pub udp: UdpState = "UDP",
        /// `SECRETS`: the fingerprint of the secret that the node uses, followed by those of the other secrets that it
        /// accepts.
        pub secrets: Vec<Bits> = "SECRETS" as Sparse,
    }

    /// A `DOCTOR` request for the disk's status.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct DiskQuery {
        /// `DISK`: true asks about the disk. False asks for the usual answer.
        pub disk: bool = "DISK",
    }

    /// The answer to `DOCTOR` with `DISK`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct DiskAnswer {
        /// `WRITES`: false while job or ledger writes are failing, or while a job write is taking seconds.
        pub writes: bool = "WRITES",
        /// `FREE_BYTES` on the disk that holds the node's state. Omitted if the node stores nothing or the system does
        /// not report it.
        pub free: Option<u64> = "FREE_BYTES",
        /// `FILES_WAIT`: whether jobs are waiting because the node's disk has no space for their files.
        pub files_wait: bool = "FILES_WAIT" as Sparse,
        /// `WORKER_IS_FULL`: a worker is handing jobs back because its disk has no space for their inputs.
        pub worker_is_full: bool = "WORKER_IS_FULL" as Sparse,
        /// `KEPT_BYTES_PERCENT`: the total size of the stored job results, as a percentage of the limit above which
        /// results are deleted early.
        pub kept_bytes_percent: u64 = "KEPT_BYTES_PERCENT" as Sparse,
        /// `KEPT_JOBS_PERCENT`: the number of stored job results, as a percentage of the limit above which results are
        /// deleted early.
        pub kept_jobs_percent: u64 = "KEPT_JOBS_PERCENT" as Sparse,
        /// `CACHES`: what the node's caches hold.
        pub caches: Option<CacheSizes> = "CACHES",
    }

    /// What a node's caches hold. The sizes are in bytes, rounded down to whole mebibytes.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct CacheSizes {
        /// `FILES`: the inputs and outputs of jobs. On a master, they include datasets and packed software.
        pub files: u64 = "FILES" as Sparse,
        /// `DATASETS`: a worker's datasets and packed software.
        pub datasets: u64 = "DATASETS" as Sparse,
        /// `SETUPS`: a worker's installed environments, the results of setups, and the caches of private homes.
        pub setups: u64 = "SETUPS" as Sparse,
        /// `LIMIT`: how much each of them may keep that no job needs.
        pub limit: u64 = "LIMIT",
    }

    /// A datagram that tests UDP. A request is padded with spaces.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Echo {
        /// `ECHO`: any number, which the answer repeats.
        pub number: Bits = "ECHO",
        /// `SERVER_ID` of the node that answers. Absent in a request. Only requests are answered, so two nodes cannot
        /// echo each other endlessly.
        pub server_id: Option<ServerId> = "SERVER_ID",
    }
}

impl Echo {
    /// Parses a datagram. `None` if it is too long or not an echo.
    pub fn decode(bytes: &[u8]) -> Option<Echo> {
        // Datagrams that failed to parse as gossip get here. Search for the key first, to avoid parsing them all again.
        memchr::memmem::find(bytes, b"ECHO")?;
        Echo::read_json(str::from_utf8(bytes).ok().filter(|text| text.len() <= MAX_DATAGRAM_BYTES)?.trim_ascii_end())
    }

    /// Encodes the datagram, padded to at least `bytes` bytes.
    pub fn encode(&self, bytes: usize) -> Vec<u8> {
        let mut out = self.json_bytes();
        out.resize(out.len().max(bytes), b' ');
        out
    }

    /// Builds the answer of node `own` to a datagram. `None` if the datagram is not a request, or is shorter than the
    /// answer.
    pub fn answer(request: &[u8], own: &ServerId) -> Option<Vec<u8>> {
        let echo = Echo::decode(request).filter(|echo| echo.server_id.is_none())?;
        Some(Echo { server_id: Some(own.clone()), ..echo }.encode(0)).filter(|answer| answer.len() <= request.len())
    }
}
