//! Handles ELECT: reports the masters' leader and voters, and explains why other live peers do not vote.
//!
//! The request changes nothing. The masters elect their leader by themselves, with Raft (`group/election`), and their
//! ELECT messages with a `KIND` reach it through `node/group.rs`.

use std::collections::BTreeSet;

use mutirao_peers::peer::RegistryPeer;
use mutirao_peers::registry::Registry;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::masters::Participation;
use mutirao_wire::non_voters::{MAX_NON_VOTERS, NonVoter, NonVoterCause};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ElectAnswer, RequestId, Role, ServerId, Status};

use crate::node::subjects::GroupHandler;

impl GroupHandler<'_> {
    pub(in crate::node) fn on_elect(&mut self, link: LinkId, id: Option<RequestId>, now: Time) {
        match self.group.as_mut() {
            Some(group) if !self.own.stopped => {
                group.on_leader_queried();
                let answer = with_non_voters(group.elect_answer(now), self.registry);
                self.outbox.answer(link, id, answer);
            }
            _ => self.refuse_group_request(link, id, &Body::ElectQuestion),
        }
    }
}

/// Adds `NON_VOTERS` to the answer if there are any. If the answer has no `REASON` yet, it gets one that describes the
/// first non-voter.
fn with_non_voters(mut answer: ElectAnswer, registry: &Registry) -> Body {
    let members = answer.voters.iter().chain(&answer.learners);
    let members: BTreeSet<&ServerId> = members.map(|member| &member.server_id).collect();
    let mut listed = BTreeSet::new();
    let mut peers = Vec::new();
    for peer in registry.rows().filter(|peer| peer.status == Status::Alive) {
        if let Some(server_id) = &peer.server_id
            && !members.contains(server_id)
            // Third-party programs with one id may be different nodes.
            && (listed.insert(server_id) || (peer.is_named && peer.is_third_party()))
            && let Some((cause, reason)) = why_not_voting(peer, &answer)
        {
            let name = peer.name().unwrap_or(server_id.tag()).to_owned();
            peers.push(NonVoter { name, address: peer.address.clone(), cause, reason });
        }
    }
    peers.sort_by_key(|peer| peer.cause);
    let count = peers.len();
    peers.truncate(MAX_NON_VOTERS);
    let Some(NonVoter { name, address, cause, reason }) = peers.first() else {
        return Body::ElectAnswer(Box::new(answer));
    };
    // Set no `REASON` for workers, other groups or masters without a group, since those cases are intentional or
    // temporary.
    if *cause <= NonVoterCause::ThirdParty {
        let more = if count > 1 { format!("; {count} reachable peers do not vote") } else { String::new() };
        answer.reason.get_or_insert(format!("{name} at {address} takes no part in this election: {reason}{more}"));
    }
    answer.non_voters = peers;
    Body::ElectAnswer(Box::new(answer))
}

/// Explains why a peer does not vote. `None` for a master that is founding or joining the group together with this one.
fn why_not_voting(peer: &RegistryPeer, own: &ElectAnswer) -> Option<(NonVoterCause, String)> {
    let third_party = |reason: &str| Some((NonVoterCause::ThirdParty, reason.to_owned()));
    let Some(presence) = &peer.presence else {
        if peer.serves_only_heartbeats() {
            let reason = "it answers nothing but heartbeats from other machines; start it with --host 0.0.0.0, \
                 and with --insecure or a secret";
            return Some((NonVoterCause::HeartbeatsOnly, reason.to_owned()));
        }
        return match &peer.last_error {
            Some(error) => third_party(error),
            None => third_party("its heartbeats name no group"),
        };
    };
    if presence.role == Role::Worker {
        return Some((NonVoterCause::Worker, "it is a worker".to_owned()));
    }
    if presence.group != own.group {
        let reason = format!(
            "its group is named `{}`, but this master's is `{}`; give both the same --group",
            presence.group, own.group
        );
        return Some((NonVoterCause::OtherGroup, reason));
    }
    let group_id = presence.group_presence.group_id.as_ref();
    match Participation::from_presence(&presence.server_id, &presence.group_presence) {
        Participation::None => {
            third_party("its heartbeats have neither FOUNDER nor GROUP_ID, so it probably does not support elections")
        }
        _ if peer.is_third_party() => third_party("it is a third-party program that has not joined the group"),
        Participation::Active if own.voters.is_empty() => None,
        _ if group_id.is_none() || group_id == own.group_id.as_ref() => {
            Some((NonVoterCause::NoGroup, "it is still joining, or was told to leave the group".to_owned()))
        }
        _ => Some((NonVoterCause::SeparateGroup, "it is in another group of the same name".to_owned())),
    }
}
