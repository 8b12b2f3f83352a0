//! Node identities in generation 2026/2 of the course protocol, in which each node has a *label* such as
//! `grupo_07_master_01`. A node whose name has that form uses it as its label; other nodes derive a label from their
//! id.

use std::fmt;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use uuid::Uuid;

use crate::{Address, Host, MAX_NAME_BYTES, ServerId};

/// The team label used for a master whose name is not a label of the form `grupo_NN_master_NN`.
const DEFAULT_GROUP: &str = "grupo_99";

/// A node's `node_role` in the course protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Has a queue and owns workers.
    Master,
    /// Runs tasks. Load generators use this role too, because some masters ignore nodes with the role `client`.
    Worker,
    /// Submits tasks.
    Client,
    /// Receives reports.
    Collector,
}

/// The identity of a node. Labels have 1 to 64 bytes and no control characters.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Party {
    /// The team's label, such as `grupo_07`.
    #[serde(deserialize_with = "label")]
    pub group_label: String,
    /// Identifies the node.
    pub node_id: Uuid,
    /// The node's label, such as `grupo_07_master_01_worker_02`.
    #[serde(deserialize_with = "label")]
    pub node_label: String,
    /// The node's role.
    pub node_role: Role,
}

/// A master or the course's telemetry collector, with its address.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Master {
    /// The node's identity.
    #[serde(flatten)]
    pub party: Party,
    /// The host, exactly as written, because other programs compare it as text.
    #[serde(deserialize_with = "host")]
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

impl Party {
    fn new(group: &str, node_id: Uuid, node_label: String, node_role: Role) -> Party {
        Party { group_label: group.to_owned(), node_id, node_label, node_role }
    }

    /// A placeholder `destination` for a node that has not identified itself.
    pub fn unknown() -> Party {
        let id = uuid::uuid!("00000000-0000-4000-8000-000000000000");
        Party::new("grupo_00", id, "grupo_00_master_01".to_owned(), Role::Master)
    }

    /// The identity of the course's telemetry collector.
    pub fn collector() -> Party {
        let id = uuid::uuid!("c011ec70-0000-4000-8000-000000000001");
        Party::new("grupo_00", id, "grupo_00_collector_01".to_owned(), Role::Collector)
    }

    /// Builds an identity from a label of the form `grupo_NN_master_NN` or `grupo_NN_master_NN_worker_NN`. Returns
    /// `None` for any other label.
    pub fn labelled(node_id: Uuid, label: &str) -> Option<Party> {
        let (group, role) = match label.split('_').collect::<Vec<_>>()[..] {
            ["grupo", group, "master", master] if is_number(master) => (group, Role::Master),
            ["grupo", group, "master", master, "worker", it] if is_number(master) && is_number(it) => {
                (group, Role::Worker)
            }
            _ => return None,
        };
        is_number(group).then(|| Party::new(&format!("grupo_{group}"), node_id, label.to_owned(), role))
    }

    /// The identity of a native master with this id and name.
    pub fn master(id: &ServerId, name: &str) -> Party {
        let id = node_id_of(id);
        Party::labelled(id, name).filter(|it| it.node_role == Role::Master).unwrap_or_else(|| {
            Party::new(DEFAULT_GROUP, id, format!("{DEFAULT_GROUP}_master_{}", label_number(id, 0)), Role::Master)
        })
    }

    /// The identity of a native worker of this master, labelled `MASTER_worker_NN`. If `name` ends in `worker_NN`, that
    /// number is used. Otherwise it is derived from `id`, and the caller can vary `choice` to get a different one.
    pub fn worker(&self, id: &ServerId, name: &str, choice: u8) -> Party {
        let id = node_id_of(id);
        let named = name.rsplit_once("worker_").filter(|(_, number)| is_number(number));
        let number = named.map_or_else(|| label_number(id, choice).to_string(), |(_, number)| number.to_owned());
        Party::new(&self.group_label, id, format!("{}_worker_{number}", self.node_label), Role::Worker)
    }

    /// The node id as a native server id.
    pub fn server_id(&self) -> ServerId {
        ServerId::new(self.node_id.to_string()).expect("a UUID is a valid id")
    }

    /// Combines this identity with an address.
    pub fn at(self, address: &Address) -> Master {
        let host = match &address.host {
            Host::Ip(ip) => ip.to_string(),
            Host::Name(name) => name.clone(),
        };
        Master { party: self, host, port: address.port }
    }
}

impl Master {
    /// The address at which the node listens.
    pub fn address(&self) -> Address {
        Address { host: parse_host(&self.host).unwrap_or_else(|| Host::Name(self.host.clone())), port: self.port }
    }
}

impl fmt::Display for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.node_label)
    }
}

impl fmt::Display for Master {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}) at {}:{}", self.party, self.party.node_id, self.host, self.port)
    }
}

/// Hashes `text` into a UUID that is marked as version 4, because some third-party programs accept no other version.
pub fn derived_id(text: &str) -> Uuid {
    uuid::Builder::from_random_bytes(Uuid::new_v5(&Uuid::NAMESPACE_OID, text.as_bytes()).into_bytes()).into_uuid()
}

/// The `node_id` of a native node.
fn node_id_of(id: &ServerId) -> Uuid {
    id.as_str().parse().ok().filter(|it: &Uuid| it.get_version_num() == 4).unwrap_or_else(|| derived_id(id.as_str()))
}

/// Derives the `NN` of a label such as `worker_NN` from a node id. It is 10 to 99, leaving 01 to 09 for hand-written
/// labels.
fn label_number(id: Uuid, choice: u8) -> u128 {
    10 + (id.as_u128() % 90 + u128::from(choice)) % 90
}

fn is_number(text: &str) -> bool {
    (2..=4).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn parse_host(text: &str) -> Option<Host> {
    text.parse().map(Host::Ip).ok().or_else(|| text.parse().ok())
}

fn host<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    let text = String::deserialize(from)?;
    parse_host(&text).map(|_| text).ok_or_else(|| D::Error::custom("expected an IP address or a host name"))
}

fn label<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    bounded_text::<MAX_NAME_BYTES, D>(from)
}

/// Deserialises a string of 1 to `MAX` bytes without control characters.
pub(super) fn bounded_text<'de, const MAX: usize, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    let text = String::deserialize(from)?;
    let is_valid = text.len() <= MAX && ServerId::new(text.as_str()).is_some();
    is_valid
        .then_some(text)
        .ok_or_else(|| D::Error::custom(format!("expected 1 to {MAX} bytes without control characters")))
}
