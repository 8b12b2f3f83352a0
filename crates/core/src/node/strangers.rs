//! Keeps clusters apart: decides whether an unknown master may have the address of a known one.
//!
//! A cluster is known by the ids of its masters and groups. The newcomer is accepted if it shares one of them, or if it
//! has no cluster of its own, like a member that was restarted with `--fresh`. It is asked with `NODES` and `KEYS`,
//! which tell it nothing and which older versions answer too. A master that calls by itself is never checked: it has
//! checked this one, or its operator has told it to call.

use mutirao_state_machine::LinkId;
use mutirao_wire::shared::{Keys, TAG_PREFIX};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorCode, MAX_QUOTE, NodeEntry, Presence, Role, ServerId, quote};

use super::gossip::Purpose;
use super::subjects::{Members, Peers};

/// The term of a group that its only member has founded since its start. Each restart adds one.
const FIRST_TERM: u64 = 2;

/// An unknown master at a remembered address.
#[derive(Debug)]
pub(super) struct Newcomer {
    address: Address,
    presence: Presence,
    /// The name of the group of the master that had the address.
    expected_group: String,
    /// Whether the operator has named the address.
    is_named: bool,
}

enum Verdict {
    Accept,
    /// It has another cluster, which this clause shows.
    Refuse(String),
    /// It depends on whether it has shared values.
    AskForValues,
}

impl Members<'_> {
    /// Whether heartbeats or gossip have shown that this master belongs to the cluster.
    pub(super) fn is_known(&self, id: &ServerId) -> bool {
        *id == self.own.identity.server_id || self.member(id).is_some() || self.registry.is_occupant(id)
    }
}

impl Peers<'_> {
    /// Begins to check the sender of an answer to a heartbeat, if that is needed. The answer must then be dropped.
    pub(super) fn checks_newcomer(&mut self, link: LinkId, presence: &Presence, now: Time) -> bool {
        let Some(row) = self.registry.row_on(link).filter(|row| row.is_masked) else { return false };
        let Some(occupant) = &row.occupant else { return false };
        let group_id = &presence.group_presence.group_id;
        let is_fellow = group_id.is_some() && *group_id == self.directory().group_presence().group_id;
        if presence.role != Role::Master || is_fellow || self.is_of_cluster(&presence.server_id) {
            return false;
        }
        let newcomer = Newcomer {
            address: row.address.clone(),
            presence: presence.clone(),
            expected_group: occupant.group.clone(),
            is_named: row.is_named,
        };
        if self.registry.hold_back(link, now) {
            self.ask_newcomer(Box::new(newcomer), Body::Nodes(Box::default()), now);
        }
        true
    }

    /// Takes what a newcomer has answered. Without a verdict, the next heartbeat begins the check again.
    pub(super) fn newcomer_answered(&mut self, newcomer: Box<Newcomer>, answer: Body, now: Time) {
        let verdict = match answer {
            _ if self.is_of_cluster(&newcomer.presence.server_id) => Verdict::Accept,
            Body::NodesAnswer(page) if page.server_id == newcomer.presence.server_id => {
                self.judge(&newcomer, &page.nodes)
            }
            Body::KeysAnswer(page) if !page.more && page.keys.iter().all(|entry| entry.key.starts_with(TAG_PREFIX)) => {
                Verdict::Accept
            }
            Body::KeysAnswer(_) => Verdict::Refuse("it has shared values of its own".to_owned()),
            // Version 0.1 has no shared values.
            Body::Error(error) if matches!(error.code, ErrorCode::UnknownTask | ErrorCode::NotAMaster) => {
                Verdict::Accept
            }
            Body::Error(error) if !error.retry => {
                Verdict::Refuse(format!("it does not list its peers: {}", quote(&error.detail, MAX_QUOTE)))
            }
            _ => return,
        };
        match verdict {
            Verdict::Accept => self.registry.accept(&newcomer.address, &newcomer.presence, now),
            Verdict::Refuse(why) => self.registry.refuse(&newcomer.address, &newcomer.presence, &why),
            Verdict::AskForValues => {
                let keys = Keys { prefix: String::new(), after: None };
                self.ask_newcomer(newcomer, Body::Keys(Box::new(keys)), now);
            }
        }
    }

    fn ask_newcomer(&mut self, newcomer: Box<Newcomer>, question: Body, now: Time) {
        self.requests.ask(newcomer.address.clone(), question, Purpose::Newcomer(newcomer), now);
    }

    fn is_of_cluster(&self, master: &ServerId) -> bool {
        self.members().is_known(master) || self.directory().is_member(master)
    }

    /// Judges a newcomer by its heartbeat and by the first page of its registry.
    fn judge(&self, newcomer: &Newcomer, peers: &[NodeEntry]) -> Verdict {
        let Presence { group, group_presence, .. } = &newcomer.presence;
        let masters = || peers.iter().filter(|peer| peer.role == Some(Role::Master));
        if masters().flat_map(|peer| &peer.server_id).any(|id| self.is_of_cluster(id)) {
            return Verdict::Accept;
        }
        if let Some(other) = masters().next() {
            return Verdict::Refuse(format!("it is connected with the master at {}", other.address));
        }
        let has_group = group_presence.group_id.is_some();
        if has_group && group_presence.sees > 1 {
            return Verdict::Refuse(format!("it has a group of {} masters", group_presence.sees));
        }
        if *group != newcomer.expected_group {
            return Verdict::Refuse(format!("its --group is `{group}`, not `{}`", newcomer.expected_group));
        }
        // A fresh master may have no other way into the cluster than a `--peer` that names it. So it is accepted there
        // even if its own peers are down, or a client has been quicker with a value.
        if newcomer.is_named && has_group && group_presence.term <= FIRST_TERM {
            return Verdict::Accept;
        }
        let own = self.directory().own_address();
        let is_ours = |address: &Address| *address == own || self.registry.rows().any(|row| row.address == *address);
        match peers.iter().find(|peer| peer.server_id.is_none() && !is_ours(&peer.address)) {
            Some(peer) => Verdict::Refuse(format!("it waits for its own --peer {}", peer.address)),
            None => Verdict::AskForValues,
        }
    }
}
