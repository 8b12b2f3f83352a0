//! Messages about nodes and their load: HEARTBEAT, HELLO, NODES and LOAD.

use std::time::Duration;

use crate::declaration::codecs::{AfterEntry, DialectList, ServiceList};
use crate::declaration::declare::{Flat, MoreFlag, NodeName, OrDefault, Sparse, declare, words};
use crate::declaration::field_types::Micros;
use crate::declaration::schema::{FieldSchema, Schema, field};
use crate::facts::{InFacts, PageWithFacts};
use crate::{Address, GroupId, GroupPresence, ServerId, ServiceName, ServiceOffer};

/// The role of a node in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Role {
    /// Manages workers and serves clients. `"master"` on the wire.
    Master,
    /// Works for one master at a time. `"worker"` on the wire.
    Worker,
}

impl Role {
    /// The name used on the wire.
    pub const fn as_str(self) -> &'static str {
        match self {
            Role::Master => "master",
            Role::Worker => "worker",
        }
    }

    /// The role for a name on the wire, in any letter case.
    pub fn parse(text: &str) -> Option<Role> {
        [Role::Master, Role::Worker].into_iter().find(|role| role.as_str().eq_ignore_ascii_case(text))
    }
}

/// A fraction in thousandths, 0 to 1000. On the wire it is a percentage with one decimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct Permille(u16);

impl Permille {
    /// 100 %.
    pub const MAX: Permille = Permille(1000);

    /// Creates a fraction, clamping values above 1000.
    pub fn new(thousandths: u64) -> Permille {
        Permille(u16::try_from(thousandths.min(1000)).unwrap_or(1000))
    }

    /// `part` divided by `whole`, rounded down. Zero if both are 0.
    pub fn of(part: u64, whole: u64) -> Permille {
        let thousandths = u128::from(part) * 1000 / u128::from(whole.max(1));
        Permille::new(u64::try_from(thousandths).unwrap_or(u64::MAX))
    }

    /// The value in thousandths, 0 to 1000.
    pub const fn get(self) -> u64 {
        self.0 as u64
    }
}

/// A node's rank by load and distance, in thousandths: `0.7 × CPU % + 0.3 × RTT ms`. Lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Score(pub u64);

impl Score {
    /// The score of a node with this CPU load and this round-trip time, in integers only. One permille of CPU is 0.1 %,
    /// which adds 0.07, or 70 thousandths. One microsecond adds 0.3 thousandths.
    pub fn of(cpu: Permille, rtt: Duration) -> Score {
        let rtt_us = crate::time::micros(rtt);
        Score(cpu.get() * 70 + rtt_us.saturating_mul(3) / 10)
    }
}

declare! {
    /// How busy a node is. Heartbeats and the answers to `LOAD` and `NODES` contain it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
    pub struct LoadReport {
        /// `CPU`: use of the whole machine, as a weighted average over some seconds.
        pub cpu: Permille = "CPU" as OrDefault,
        /// `MEMORY`: used share of the whole machine's memory.
        pub memory: Permille = "MEMORY" as OrDefault,
        /// `PENDING`: the number of waiting jobs.
        pub pending: u64 = "PENDING" as OrDefault,
        /// `RUNNING`: the number of running jobs.
        pub running: u64 = "RUNNING" as OrDefault,
        /// `WORKERS`: the number of workers currently serving this node.
        pub workers: u64 = "WORKERS" as OrDefault,
        /// `SATURATED`: whether the node has more work than it can handle. This begins when the pending jobs stay above
        /// the capacity for the hold time. It ends when they stay below the release threshold for the hold time.
        pub saturated: bool = "SATURATED" as OrDefault,
    }
}

declare! {
    /// A native node's description of itself, sent in heartbeats.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Presence {
        /// `SERVER_ID`: an id that survives restarts.
        pub server_id: ServerId = "SERVER_ID",
        /// `NAME`: a human-readable name, 1 to 64 bytes.
        pub name: String = "NAME" as NodeName,
        /// `ADDRESS`: where the node listens, as far as it knows. The receiver compares it with the address of the
        /// connection.
        pub address: Address = "ADDRESS",
        /// `ROLE`: master or worker.
        pub role: Role = "ROLE",
        /// `GROUP`: name of the group of masters to which the node belongs, 1 to 64 bytes.
        pub group: String = "GROUP" as NodeName,
        /// `GROUP_ID`, `TERM`, `LEADER`, `FOUNDER`, `SEES`: the node's consensus state. Each is omitted if empty or 0.
        pub group_presence: GroupPresence = "" as Flat,
        /// The node's load: `CPU`, `MEMORY`, `PENDING`, `RUNNING`, `WORKERS`, `SATURATED`.
        pub load: LoadReport = "" as Flat,
        /// `SERVICES`: services that the node and its workers offer, at most 256. Left out if there are none.
        pub services: Vec<ServiceOffer> = "SERVICES" as ServiceList,
    }
}

/// A heartbeat request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct Heartbeat {
    /// `SERVER_UUID` of a third-party sender, if given. It is only shown in logs; the registry does not use it.
    pub sender: Option<ServerId>,
    /// A native sender's description of itself. `None` for a third-party sender, whose answer then has no native
    /// fields.
    pub presence: Option<Box<Presence>>,
    /// `WORKER_UUID`, `WORKER_HOST` and `WORKER_PORT`: where a third-party worker listens for commands. Some
    /// third-party workers report this only in heartbeats.
    pub listens: Option<Box<(ServerId, crate::Listens)>>,
}

/// The answer to a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HeartbeatAnswer {
    /// `SERVER_ID` or `SERVER_UUID` of the node that answers.
    pub server_id: ServerId,
    /// The responding node's description of itself. Only sent between native nodes.
    pub presence: Option<Box<Presence>>,
    /// What an answer without a complete `presence` says about its sender. Only sessions that probe peers read it.
    pub details: Option<Box<crate::third_party::HeartbeatDetails>>,
}

/// The flags in the answer to `HELLO`. They are always true, and are sent because programs check them before they use
/// these features.
pub(crate) const HELLO_FLAGS: &[FieldSchema] = &[
    field("NEWER_JOBS", Schema::OPTIONAL_FLAG, "Always true: jobs may have needs, dependencies and long time limits."),
    field("CHECKPOINTS", Schema::OPTIONAL_FLAG, "Always true: the node obeys `CHECKPOINT` and `STOP_WITHIN_MS`."),
    field("BATCH_RECORDS", Schema::OPTIONAL_FLAG, "Always true: the node knows BATCH, `IDENTITY` and `AFTER_ANY`."),
    field("PREEMPTION", Schema::OPTIONAL_FLAG, "Always true: the node knows REQUEUE, `PREEMPTIBLE` and `GPU_MEMORY`."),
    field("BATCH_CONTROL", Schema::OPTIONAL_FLAG, "Always true: the node knows the action `SET` of BATCH."),
];

declare! {
    /// The answer to `HELLO`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct HelloAnswer {
        /// The node's description of itself, including its load.
        pub presence: Presence = "" as Flat,
        /// `VERSION` of the program, such as `0.1.0`.
        pub version: String = "VERSION",
        /// `PROTOCOL`: the number of the protocol that the node speaks.
        pub protocol: crate::Protocol = "PROTOCOL" as crate::protocol::ProtocolNumber,
        /// `DIALECTS` that the node understands.
        pub dialects: Vec<String> = "DIALECTS" as DialectList,
        /// `LINE_BYTES`: longest line that the node reads, in bytes without the newline.
        pub line_bytes: u64 = "LINE_BYTES",
        /// `SECRET`: whether the node requires authentication.
        pub secret: bool = "SECRET",
        /// `UPTIME_MS`: milliseconds since the node started.
        pub uptime: Duration = "UPTIME_MS",
        /// `HEARTBEATS`: heartbeats in any dialect that the node has answered since it started.
        pub heartbeats: u64 = "HEARTBEATS",
        /// `INTERVAL_MS`: milliseconds between the heartbeats that the node sends.
        pub interval: Duration = "INTERVAL_MS",
        /// `TIMEOUT_MS`: milliseconds of silence after which the node marks a peer as TIMEOUT.
        pub timeout: Duration = "TIMEOUT_MS",
        /// `SUPERVISOR`: address to which the node sends its reports. Left out if it sends none.
        pub supervisor: Option<Address> = "SUPERVISOR",
        /// `SUPERVISOR_REACHED`: whether the last report was delivered. Left out while this is not known.
        pub supervisor_reached: Option<bool> = "SUPERVISOR_REACHED",
    }
}

declare! {
    /// Filters of a `NODES` request. If all are `None`, it asks for the whole registry.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
    pub struct NodesQuery {
        /// `SERVER_ID`: only this node.
        pub server_id: Option<ServerId> = "SERVER_ID",
        /// `ADDRESS`: only the node at this address.
        pub address: Option<Address> = "ADDRESS",
        /// `NAME`: only nodes of this name.
        pub name: Option<String> = "NAME" as NodeName,
        /// `AFTER`: list only entries after the one with this `KEY`, for the next page.
        pub after: Option<String> = "AFTER" as AfterEntry,
    }
}

declare! {
    /// A `NODES` request for the masters that offer a service.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NodesOffering {
        /// `SERVICE` that the master or one of its workers offers.
        pub service: ServiceName = "SERVICE",
        /// The other filters.
        pub query: NodesQuery = "" as Flat,
    }
}

declare! {
    /// A page of the registry: at most [`crate::NODES_PAGE`] entries, sorted by key.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NodesAnswer {
        /// `SERVER_ID` of the node whose registry this is.
        pub server_id: ServerId = "SERVER_ID",
        /// `NODES`: the entries.
        pub nodes: Vec<NodeEntry> = "NODES" as PageWithFacts,
        /// `MORE`: whether more entries follow. To get them, ask again with the last `KEY` as `AFTER`.
        pub more: bool = "MORE" as MoreFlag,
    }
}

words! {
    /// Whether a peer answers heartbeats.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Status of "UNKNOWN, ALIVE, TIMEOUT or LEFT" {
        /// The peer has never answered.
        Unknown = "UNKNOWN",
        /// The last answer of the peer is more recent than the timeout.
        Alive = "ALIVE",
        /// The peer has not answered for the length of the timeout.
        Timeout = "TIMEOUT",
        /// The peer announced that it was leaving, and has not answered since. A peer that was named with `--peer` is
        /// TIMEOUT once the timeout has passed.
        Left = "LEFT",
    }
}

words! {
    /// How a peer was discovered.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Learnt of "configured or heartbeat" {
        /// Through the `--peer` option. Such a peer is never forgotten.
        Configured = "configured",
        /// Through the peer's own heartbeat, or through gossip. Such a peer is forgotten some time after it disappears.
        Heartbeat = "heartbeat",
    }
}

declare! {
    /// One entry of the registry.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NodeEntry {
        /// `KEY`: the id of the server, or its address if the id is not known or is another entry's key. Unique in a
        /// registry.
        pub key: String = "KEY",
        /// `SERVER_ID`. `None` until the peer has answered.
        pub server_id: Option<ServerId> = "SERVER_ID",
        /// `NAME`. Only for native peers.
        pub name: Option<String> = "NAME" as NodeName,
        /// `ADDRESS` at which this node reaches the peer.
        pub address: Address = "ADDRESS",
        /// `ROLE`. Only for native peers.
        pub role: Option<Role> = "ROLE",
        /// `GROUP`. Only for native peers.
        pub group: Option<String> = "GROUP" as NodeName,
        /// `GROUP_ID`. Only for native masters that are members of a group.
        pub group_id: Option<GroupId> = "GROUP_ID",
        /// `LEADS`: whether the peer reports being its group's leader. Omitted if false.
        pub leads: bool = "LEADS" as Sparse,
        /// `STATUS`: whether the peer answers heartbeats.
        pub status: Status = "STATUS",
        /// `LAST_SEEN_MS`: milliseconds since the peer last answered. `None` if it never answered.
        pub last_seen: Option<Duration> = "LAST_SEEN_MS",
        /// `RTT_MS`: the smoothed round-trip time of heartbeats to this peer, with a weight of 1/8 for each new sample.
        /// `None` if the peer never answered.
        pub rtt: Option<Duration> = "RTT_MS" as Micros,
        /// The last known load of the peer, if it reports any. A CPU load that it does not report is given as 50 %, and
        /// other values as 0.
        pub load: Option<LoadReport> = "" as Flat,
        /// `SCORE`: 0.7 × CPU % + 0.3 × RTT ms, lower is better. `None` if the load is not known.
        pub score: Option<Score> = "SCORE",
        /// `LEARNT`: how the peer was discovered.
        pub learnt: Learnt = "LEARNT",
        /// `REASON`: why the peer has this status. For an unreachable peer, this is the last error.
        pub reason: String = "REASON" as OrDefault,
        /// `STOPPED_CLEANLY`: the peer said goodbye and has not answered since, whether it is LEFT or already TIMEOUT.
        /// Omitted if false.
        pub stopped_cleanly: bool = "STOPPED_CLEANLY" as Sparse,
        /// `UNREPORTED`: the values of the load that the peer has not reported. If the entry has them, they are only
        /// assumed: 50 for `CPU`, and otherwise 0 or false. Omitted if empty.
        pub unreported: Vec<LoadField> = "UNREPORTED" as Sparse,
        /// An administrator has drained the master.
        pub is_drained: bool = "" as InFacts,
    }
}

words! {
    /// One of the values of a load.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum LoadField of "the key of a value of a load" else Other {
        /// The CPU load.
        Cpu = "CPU",
        /// The memory in use.
        Memory = "MEMORY",
        /// The number of waiting jobs.
        Pending = "PENDING",
        /// The number of running jobs.
        Running = "RUNNING",
        /// The number of workers.
        Workers = "WORKERS",
        /// Whether the node is overloaded.
        Saturated = "SATURATED",
        /// A value that this release does not know.
        Other = "OTHER",
    }
}

impl NodeEntry {
    /// Whether the value for this field comes from the peer, and is not merely assumed.
    #[doc(hidden)]
    pub fn has_reported(&self, field: LoadField) -> bool {
        !self.unreported.contains(&field)
    }

    /// The status by which to decide whether something is wrong: LEFT for as long as the peer stays cleanly stopped.
    #[doc(hidden)]
    pub fn status_for_alerts(&self) -> Status {
        if self.status == Status::Timeout && self.stopped_cleanly { Status::Left } else { self.status }
    }

    /// Whether this entry is a further address of a native node that has another entry. Whoever counts or asks nodes
    /// must skip it. Third-party programs with one id are taken to be different nodes.
    #[doc(hidden)]
    pub fn is_second_address(&self) -> bool {
        self.role.is_some()
            && self.server_id.as_ref().is_some_and(|id| id.as_str() != self.key)
            && self.key == self.address.to_string()
    }

    /// The entry that a node would have in its own registry.
    #[doc(hidden)]
    pub fn from_own_presence(own: Presence) -> NodeEntry {
        let leads = own.group_presence.leader.as_ref() == Some(&own.server_id);
        NodeEntry {
            key: own.server_id.to_string(),
            server_id: Some(own.server_id),
            name: Some(own.name),
            address: own.address,
            role: Some(own.role),
            group: Some(own.group),
            group_id: own.group_presence.group_id,
            leads,
            status: Status::Alive,
            last_seen: Some(Duration::ZERO),
            rtt: None,
            load: Some(own.load),
            score: None,
            learnt: Learnt::Configured,
            reason: String::new(),
            stopped_cleanly: false,
            unreported: Vec::new(),
            is_drained: false,
        }
    }
}

declare! {
    /// The answer to `LOAD`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct LoadAnswer {
        /// `SERVER_ID` of the responding node.
        pub server_id: ServerId = "SERVER_ID",
        /// The load of the responding node.
        pub load: LoadReport = "" as Flat,
        /// `SCORE` of the responding node without a round trip: 0.7 × CPU %.
        pub score: Score = "SCORE",
        /// `HOT`: whether CPU use is above the threshold, in which case the node redirects clients.
        pub hot: bool = "HOT",
        /// `CAPACITY`: the node becomes saturated when it has more pending jobs than this.
        pub capacity: u64 = "CAPACITY",
        /// `RELEASE`: the node stops being saturated when it has fewer pending jobs than this.
        pub release: u64 = "RELEASE",
        /// `HOLD_MS`: how long the pending jobs must stay above `CAPACITY` or below `RELEASE`, in milliseconds.
        pub hold: Duration = "HOLD_MS",
        /// `CPU_THRESHOLD` in percent. 0 means that `HOT` is never set.
        pub cpu_threshold: Permille = "CPU_THRESHOLD",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wire_names_round_trip() {
        for status in [Status::Unknown, Status::Alive, Status::Timeout, Status::Left] {
            assert_eq!(Status::parse(status.as_str()), Some(status));
        }
        assert_eq!(Role::parse("MASTER"), Some(Role::Master));
        assert_eq!(Role::parse("queen"), None);
    }

    #[test]
    fn score_is_seven_tenths_cpu_and_three_tenths_round_trip() {
        // 50 % CPU and 10 ms: 35 + 3 = 38.
        assert_eq!(Score::of(Permille::new(500), Duration::from_millis(10)), Score(38_000));
        assert_eq!(Score::of(Permille::new(0), Duration::ZERO), Score(0));
    }
}
