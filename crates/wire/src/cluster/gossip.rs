//! Gossip protocol messages: the packets that members exchange, and the `GOSSIP` task, which carries packets and the
//! member list over TCP. See `docs/protocol/gossip.md`.
//!
//! Here a *member* is any master that takes part in gossip, whatever its consensus group.

use std::sync::Arc;

use crate::declaration::declare::{
    Declared, FieldValue, Flat, MoreFlag, NodeName, PagedList, Sparse, declare, sized, words,
};
use crate::declaration::parts::JsonParts;
use crate::declaration::schema::Schema;
use crate::{Address, LoadReport, ServerId, ServiceName};

/// The maximum size of a packet's JSON. Even when encrypted it stays below 1,400 bytes, which avoids fragmentation on
/// common networks.
pub const MAX_PACKET_BYTES: usize = 1350;

/// A 64-bit value, written as 16 hexadecimal digits because JSON numbers are only exact to 53 bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Bits(pub u64);

impl<T: FieldValue> FieldValue for Arc<T> {
    const FORM: &'static str = T::FORM;
    const SCHEMA: Schema = T::SCHEMA;

    fn read_json(json: &str) -> Option<Arc<T>> {
        T::read_json(json).map(Arc::new)
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        T::write_json(self, out);
    }
}

words! {
    /// The state of a member. Within one incarnation, a state later in this list overrides an earlier one.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum State of "ALIVE, SUSPECT, REFUSED, TIMEOUT or LEFT" {
        /// The member is not under suspicion.
        Alive = "ALIVE",
        /// The member is suspected because it did not answer a probe.
        Suspect = "SUSPECT",
        /// The member is suspected because its machine reports that it no longer listens.
        Refused = "REFUSED",
        /// The member did not refute a suspicion in time.
        Timeout = "TIMEOUT",
        /// The member announced that it was leaving.
        Left = "LEFT",
    }

    /// The type of a gossip packet.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum Kind of "PING, RELAY, ACK or NEWS" {
        /// A direct probe, answered with `ACK`.
        Ping = "PING",
        /// An indirect probe: the receiver pings `TARGET`, and sends `ACK` if it answers.
        Relay = "RELAY",
        /// The probe with the number `PROBE` has succeeded.
        Ack = "ACK",
        /// A packet that only carries updates, and needs no answer.
        News = "NEWS",
    }
}

impl State {
    /// Whether the member counts as alive, which includes suspected members.
    pub fn is_live(self) -> bool {
        self < State::Timeout
    }
}

declare! {
    /// A healthy web server that has registered with a member.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct WebServer {
        /// `SERVICE` that the web server offers.
        pub service: ServiceName = "SERVICE",
        /// `ADDRESS` at which the server accepts HTTP.
        pub address: Address = "ADDRESS",
    }

    /// A member's description of itself.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Profile {
        /// `VERSION`: increased by the member on each change. The highest version wins.
        pub version: u64 = "VERSION",
        /// `RUN`: a random id that the member generates each time it starts.
        pub run: Bits = "RUN",
        /// `NAME` for display.
        pub name: String = "NAME" as NodeName,
        /// `ADDRESS` for TCP and UDP.
        pub address: Address = "ADDRESS",
        /// `GROUP`: the name of the member's group.
        pub group: String = "GROUP" as NodeName,
        /// `CPU`, `MEMORY`, `PENDING`, `RUNNING`, `WORKERS`, `SATURATED`. Small changes are not announced.
        pub load: LoadReport = "" as Flat,
        /// `SERVICES`: the names of the services of the member and its workers.
        pub services: Vec<ServiceName> = "SERVICES" as Sparse,
        /// `SERVERS`: the web servers that have registered with the member.
        pub servers: Vec<WebServer> = "SERVERS" as Sparse,
    }

    /// A gossiped update about the state of one member.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Rumor {
        /// `SERVER_ID` of the member concerned.
        pub server_id: ServerId = "SERVER_ID",
        /// `INCARNATION`: increased only by the member itself, to refute a suspicion. The highest incarnation wins.
        pub incarnation: u64 = "INCARNATION",
        /// `STATE` of the member.
        pub state: State = "STATE",
        /// `BY`: the member that has raised the suspicion.
        pub by: Option<ServerId> = "BY",
        /// `PROFILE`. Included in a packet only if it has changed and fits.
        pub profile: Option<Arc<Profile>> = "PROFILE",
    }

    /// Announces which version of a shared value the sender has.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ValueNote {
        /// `KEY` of the value.
        pub key: String = "KEY",
        /// `VERSION` of the value.
        pub version: String = "VERSION",
    }

    /// One gossip datagram.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Packet {
        /// `GOSSIP`: the type of the packet.
        pub kind: Kind = "GOSSIP",
        /// `FROM`: the id of the sender.
        pub from: ServerId = "FROM",
        /// `RUN`: the random id that the sender drew at its start.
        pub run: Bits = "RUN",
        /// `TO`: the receiver's `RUN` id, which outsiders cannot guess.
        pub to: Bits = "TO",
        /// `SEQ`: increases with each packet sent under the same `RUN`.
        pub seq: u64 = "SEQ",
        /// `PROBE`: the probe number, which `ACK` echoes.
        pub probe: u64 = "PROBE" as Sparse,
        /// `TARGET`: the member that a `RELAY` asks the receiver to ping.
        pub target: Option<ServerId> = "TARGET",
        /// `MEMBERS_DIGEST` of the sender's live members, in `ACK`.
        pub members_digest: Bits = "MEMBERS_DIGEST" as Sparse,
        /// `VALUES_DIGEST` of the sender's shared values, in `ACK`.
        pub values_digest: Bits = "VALUES_DIGEST" as Sparse,
        /// `MEMBERS`: updates about the states of members.
        pub rumors: Vec<Rumor> = "MEMBERS" as Sparse,
        /// `VALUES` that have changed.
        pub values: Vec<ValueNote> = "VALUES" as Sparse,
    }

    /// Requests the member entries that may differ between the requester's list and the receiver's.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Pull {
        /// `SERVER_ID` of the requester.
        pub server_id: ServerId = "SERVER_ID",
        /// `ADDRESS` of the requester. A receiver that does not know the requester sends a `PULL` back, to the host
        /// from which this request came.
        pub address: Address = "ADDRESS",
        /// `BUCKETS`: one digest for each bucket of the requester's live members, which are divided into buckets by id.
        /// Without digests, the answer lists all members.
        pub buckets: Vec<Bits> = "BUCKETS" as Sparse,
        /// `AFTER`: the last id of the previous page.
        pub after: Option<ServerId> = "AFTER",
    }

    /// The answer to `PULL`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct MemberPage {
        /// `SERVER_ID` of the member that answers.
        pub server_id: ServerId = "SERVER_ID",
        /// `VALUES_DIGEST`: the digest of the responding member's shared values.
        pub values_digest: Bits = "VALUES_DIGEST",
        /// `MEMBERS` of the buckets that differ, ordered by id.
        pub members: Vec<Rumor> = "MEMBERS" as PagedList,
        /// `MORE`: whether another page follows.
        pub more: bool = "MORE" as MoreFlag,
    }
}

declare! {
    /// A request of the task `GOSSIP`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Request by "ACTION" of "PACKET or PULL" {
        /// A packet over TCP. The answer is an `ACK` packet.
        Packet(packet: Packet) = "PACKET",
        /// Requests a page of the member list.
        Pull(pull: Pull) = "PULL",
    }
}

impl Packet {
    /// Decodes a datagram. Returns `None` if it is too long or invalid.
    pub fn decode(bytes: &[u8]) -> Option<Packet> {
        let text = str::from_utf8(bytes).ok().filter(|text| text.len() <= MAX_PACKET_BYTES)?;
        Packet::read(&JsonParts::read(text).ok()?).ok()
    }

    /// Appends the packet as JSON.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.write_json(out);
    }
}

sized!(Rumor, ValueNote);
