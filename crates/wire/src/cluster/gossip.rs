//! Messages of gossip: the packets that members exchange, and the task `GOSSIP`, which carries them and the member list
//! over TCP. `docs/protocol/gossip.md` describes how they are used.

use std::sync::Arc;

use crate::declaration::declare::{Declared, Flat, More, Name, Page, Sparse, Value, declare, words};
use crate::declaration::parts::{Parts, string};
use crate::declaration::schema::Schema;
use crate::{Address, LoadReport, ServerId, ServiceName};

/// The longest packet as JSON. With encryption it stays below 1,400 bytes, which no usual network has to split.
pub const MAX_PACKET_BYTES: usize = 1350;

/// 64 bits, written as 16 hexadecimal digits, because a JSON number is exact only to 53.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Bits(pub u64);

impl Value for Bits {
    const FORM: &'static str = "16 hexadecimal digits";
    const SCHEMA: Schema = Schema::Text("^[0-9a-f]{16}$", "9e3779b97f4a7c15");

    fn read_json(json: &str) -> Option<Bits> {
        u64::from_str_radix(&string(json).filter(|digits| digits.len() == 16)?, 16).ok().map(Bits)
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(format!("\"{:016x}\"", self.0).as_bytes());
    }
}

impl<T: Value> Value for Arc<T> {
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
    /// The state of a member. Within one incarnation, a later word overrides an earlier one.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum State of "ALIVE, SUSPECT, REFUSED, TIMEOUT or LEFT" {
        /// Nobody doubts it.
        Alive = "ALIVE",
        /// It is suspected, because it did not answer a probe.
        Suspect = "SUSPECT",
        /// It is suspected, because its machine says that it no longer listens.
        Refused = "REFUSED",
        /// It did not refute a suspicion in time.
        Timeout = "TIMEOUT",
        /// It said goodbye.
        Left = "LEFT",
    }

    /// What a packet asks for.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum Kind of "PING, RELAY, ACK or NEWS" {
        /// Answer with `ACK`.
        Ping = "PING",
        /// Ping `TARGET`, and send `ACK` if it answers.
        Relay = "RELAY",
        /// The probe with the number `PROBE` has succeeded.
        Ack = "ACK",
        /// Nothing: the packet only carries rumors.
        News = "NEWS",
    }
}

impl State {
    /// Whether the member counts as alive. A suspected one does.
    pub fn is_live(self) -> bool {
        self < State::Timeout
    }
}

declare! {
    /// A healthy web server that has registered with a member.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct WebServer {
        /// `SERVICE` that it offers.
        pub service: ServiceName = "SERVICE",
        /// `ADDRESS` at which it speaks HTTP.
        pub address: Address = "ADDRESS",
    }

    /// How a member describes itself.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Profile {
        /// `VERSION`: the member raises it with each change. The highest one counts.
        pub version: u64 = "VERSION",
        /// `RUN`: a random number that the member draws at each start.
        pub run: Bits = "RUN",
        /// `NAME` for people.
        pub name: String = "NAME" as Name,
        /// `ADDRESS` for TCP and UDP.
        pub address: Address = "ADDRESS",
        /// `GROUP`: the name of its group.
        pub group: String = "GROUP" as Name,
        /// `CPU`, `MEMORY`, `PENDING`, `RUNNING`, `WORKERS`, `SATURATED`. Small changes are not announced.
        pub load: LoadReport = "" as Flat,
        /// `SERVICES`: the names of the services of the member and its workers.
        pub services: Vec<ServiceName> = "SERVICES" as Sparse,
        /// `SERVERS`: the web servers that have registered with it.
        pub servers: Vec<WebServer> = "SERVERS" as Sparse,
    }

    /// What one member tells another about a member.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Rumor {
        /// `SERVER_ID` of the member that it is about.
        pub server_id: ServerId = "SERVER_ID",
        /// `INCARNATION`: only that member raises it, to refute a suspicion. The highest one counts.
        pub incarnation: u64 = "INCARNATION",
        /// `STATE`.
        pub state: State = "STATE",
        /// `BY`: the member that has raised the suspicion.
        pub by: Option<ServerId> = "BY",
        /// `PROFILE`. A packet has it only if it has changed and fits.
        pub profile: Option<Arc<Profile>> = "PROFILE",
    }

    /// Says that the sender has this version of a shared value.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ValueNote {
        /// `KEY` of the value.
        pub key: String = "KEY",
        /// `VERSION` of the value.
        pub version: String = "VERSION",
    }

    /// One datagram.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Packet {
        /// `GOSSIP`: what it asks for.
        pub kind: Kind = "GOSSIP",
        /// `FROM`: the id of the sender.
        pub from: ServerId = "FROM",
        /// `RUN` of the sender.
        pub run: Bits = "RUN",
        /// `TO`: the run of the receiver, which strangers cannot guess.
        pub to: Bits = "TO",
        /// `SEQ`: it grows with each packet of a run.
        pub seq: u64 = "SEQ",
        /// `PROBE`: a number that `ACK` repeats.
        pub probe: u64 = "PROBE" as Sparse,
        /// `TARGET` of `RELAY`.
        pub target: Option<ServerId> = "TARGET",
        /// `MEMBERS_DIGEST` of the sender's live members, in `ACK`.
        pub members_digest: Bits = "MEMBERS_DIGEST" as Sparse,
        /// `VALUES_DIGEST` of the sender's shared values, in `ACK`.
        pub values_digest: Bits = "VALUES_DIGEST" as Sparse,
        /// `MEMBERS`: rumors.
        pub rumors: Vec<Rumor> = "MEMBERS" as Sparse,
        /// `VALUES` that have changed.
        pub values: Vec<ValueNote> = "VALUES" as Sparse,
    }

    /// Asks for the members that the asker may know differently.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Pull {
        /// `SERVER_ID` of the asker.
        pub server_id: ServerId = "SERVER_ID",
        /// `ADDRESS` of the asker. If it is unknown, it is asked in turn, at the host that it connects from.
        pub address: Address = "ADDRESS",
        /// `BUCKETS`: the digests of the asker's live members, split by id. Without them all members are listed.
        pub buckets: Vec<Bits> = "BUCKETS" as Sparse,
        /// `AFTER`: the last id of the previous page.
        pub after: Option<ServerId> = "AFTER",
    }

    /// The answer to `PULL`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct MemberPage {
        /// `SERVER_ID` of the member that answers.
        pub server_id: ServerId = "SERVER_ID",
        /// `VALUES_DIGEST` of its shared values.
        pub values_digest: Bits = "VALUES_DIGEST",
        /// `MEMBERS` of the buckets that differ, ordered by id.
        pub members: Vec<Rumor> = "MEMBERS" as Page,
        /// `MORE`: whether another page follows.
        pub more: bool = "MORE" as More,
    }
}

declare! {
    /// A request of the task `GOSSIP`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Request by "ACTION" of "PACKET or PULL" {
        /// A packet over TCP. The answer is an `ACK` packet.
        Packet(packet: Packet) = "PACKET",
        /// A page of the member list.
        Pull(pull: Pull) = "PULL",
    }
}

impl Packet {
    /// Reads a datagram. `None` if it is too long or no valid packet.
    pub fn decode(bytes: &[u8]) -> Option<Packet> {
        let text = str::from_utf8(bytes).ok().filter(|text| text.len() <= MAX_PACKET_BYTES)?;
        Packet::read(&Parts::read(text).ok()?).ok()
    }

    /// Appends the packet as JSON.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.write_json(out);
    }
}

impl Rumor {
    /// The bytes that it takes in a list.
    #[doc(hidden)]
    pub fn bytes(&self) -> usize {
        listed_bytes(self)
    }
}

impl ValueNote {
    /// The bytes that it takes in a list.
    #[doc(hidden)]
    pub fn bytes(&self) -> usize {
        listed_bytes(self)
    }
}

fn listed_bytes(item: &impl Value) -> usize {
    let mut out = Vec::with_capacity(512);
    item.write_json(&mut out);
    out.len() + ",".len()
}
