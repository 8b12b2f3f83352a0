//! Prevents accidental cluster merges: decides whether to accept a *newcomer*, an unknown master that answers at a
//! known peer's address.
//!
//! A cluster is identified by the ids of its masters and groups. The newcomer is accepted if it shares one of them, or
//! if it has no cluster of its own, like a member restarted with `--fresh`. It is queried with `NODES` and `KEYS`,
//! which reveal nothing to it. A master that initiates the connection is never checked:
//! it has already checked this one, or its operator has told it to connect.

use mutirao_state_machine::LinkId;
use mutirao_wire::shared::{Keys, TAG_PREFIX};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorCode, MAX_QUOTE, NodeEntry, Presence, Role, ServerId, quote};

use super::gossip::RequestPurpose;
use super::subjects::{ClusterMembers, Peers};

/// The Raft term of a newly founded single-member group. Each restart increments it.
const FIRST_TERM: u64 = 2;

/// An unknown master that has answered at a known peer's address.
#[derive(Debug)]
pub(super) struct Newcomer {
    address: Address,
    presence: Presence,
    /// The group name of the master that previously had this address.
    expected_group: String,
    /// Whether the operator configured this address as a peer.
    is_configured: bool,
}

enum NewcomerVerdict {
    Accept,
    /// The newcomer belongs to another cluster. The text gives the evidence.
    Refuse(String),
    /// The verdict depends on whether the newcomer has shared values.
    AskForValues,
}

impl ClusterMembers<'_> {
    /// Whether heartbeats or gossip have shown that this master belongs to the cluster.
    pub(super) fn is_known(&self, id: &ServerId) -> bool {
        *id == self.own.identity.server_id || self.member(id).is_some() || self.registry.is_occupant(id)
    }
}

impl Peers<'_> {
    /// If an unknown master has answered a heartbeat at a known peer's address, starts checking whether it belongs to
    /// this cluster. Returns true if the check is pending, in which case the caller must drop the answer.
    pub(super) fn start_newcomer_check(&mut self, link: LinkId, presence: &Presence, now: Time) -> bool {
        let Some(row) = self.registry.row_on(link).filter(|row| row.is_masked) else { return false };
        let Some(expected) = &row.occupant else { return false };
        let group_id = &presence.group_presence.group_id;
        let is_same_group = group_id.is_some() && *group_id == self.directory().group_presence().group_id;
        if presence.role != Role::Master || is_same_group || self.belongs_to_cluster(&presence.server_id) {
            return false;
        }
        let newcomer = Newcomer {
            address: row.address.clone(),
            presence: presence.clone(),
            expected_group: expected.group.clone(),
            is_configured: row.is_named,
        };
        if self.registry.defer_answer(link, now) {
            self.ask_newcomer(Box::new(newcomer), Body::Nodes(Box::default()), now);
        }
        true
    }

    /// Handles a newcomer's answer. If it yields no verdict, the next heartbeat restarts the check.
    pub(super) fn on_newcomer_answer(&mut self, newcomer: Box<Newcomer>, answer: Body, now: Time) {
        let verdict = match answer {
            _ if self.belongs_to_cluster(&newcomer.presence.server_id) => NewcomerVerdict::Accept,
            Body::NodesAnswer(page) if page.server_id == newcomer.presence.server_id => {
                self.evaluate_newcomer(&newcomer, &page.nodes)
            }
            Body::KeysAnswer(page) if !page.more && page.keys.iter().all(|entry| entry.key.starts_with(TAG_PREFIX)) => {
                NewcomerVerdict::Accept
            }
            Body::KeysAnswer(_) => NewcomerVerdict::Refuse("it has shared values of its own".to_owned()),
            // A worker or a third-party program has no shared values.
            Body::Error(error) if matches!(error.code, ErrorCode::UnknownTask | ErrorCode::NotAMaster) => {
                NewcomerVerdict::Accept
            }
            Body::Error(error) if !error.retry => {
                NewcomerVerdict::Refuse(format!("it does not list its peers: {}", quote(&error.detail, MAX_QUOTE)))
            }
            _ => return,
        };
        match verdict {
            NewcomerVerdict::Accept => self.registry.accept(&newcomer.address, &newcomer.presence, now),
            NewcomerVerdict::Refuse(why) => self.registry.refuse(&newcomer.address, &newcomer.presence, &why),
            NewcomerVerdict::AskForValues => {
                let keys = Keys { prefix: String::new(), after: None };
                self.ask_newcomer(newcomer, Body::Keys(Box::new(keys)), now);
            }
        }
    }

    fn ask_newcomer(&mut self, newcomer: Box<Newcomer>, question: Body, now: Time) {
        self.requests.send_idempotent(newcomer.address.clone(), question, RequestPurpose::Newcomer(newcomer), now);
    }

    fn belongs_to_cluster(&self, master: &ServerId) -> bool {
        self.members().is_known(master) || self.directory().is_member(master)
    }

    /// Decides whether to accept an unknown master, from its heartbeat and the first page of its peer list.
    fn evaluate_newcomer(&self, newcomer: &Newcomer, peers: &[NodeEntry]) -> NewcomerVerdict {
        let Presence { group, group_presence, .. } = &newcomer.presence;
        let masters = || peers.iter().filter(|peer| peer.role == Some(Role::Master));
        if masters().flat_map(|peer| &peer.server_id).any(|id| self.belongs_to_cluster(id)) {
            return NewcomerVerdict::Accept;
        }
        if let Some(other) = masters().next() {
            return NewcomerVerdict::Refuse(format!("it is connected with the master at {}", other.address));
        }
        let has_group = group_presence.group_id.is_some();
        if has_group && group_presence.sees > 1 {
            return NewcomerVerdict::Refuse(format!("it has a group of {} masters", group_presence.sees));
        }
        if *group != newcomer.expected_group {
            return NewcomerVerdict::Refuse(format!("its --group is `{group}`, not `{}`", newcomer.expected_group));
        }
        // Accept a newly started master at an address configured with `--peer`, because that may be its only way into
        // the cluster. Skip the remaining checks, which would refuse it if its own peers are down or a client has
        // already published a value on it.
        if newcomer.is_configured && has_group && group_presence.term <= FIRST_TERM {
            return NewcomerVerdict::Accept;
        }
        let own = self.directory().own_address();
        let is_ours = |address: &Address| *address == own || self.registry.rows().any(|row| row.address == *address);
        match peers.iter().find(|peer| peer.server_id.is_none() && !is_ours(&peer.address)) {
            Some(peer) => {
                NewcomerVerdict::Refuse(format!("it is still trying to reach its own --peer {}", peer.address))
            }
            None => NewcomerVerdict::AskForValues,
        }
    }
}
