//! Calls to *distant* masters: those known through gossip to which this node sends no heartbeats, such as masters of
//! other groups.
//!
//! There is no link to a distant master. Each call gets its own connection, because it may take an hour, and closing
//! the connection cancels it.

use mutirao_farm::calls::{CallCandidate, CallKey, CallRoute};
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::requests::{RequestFailure, RequestOutcome, RequestPolicy};
use mutirao_wire::gossip::Profile;
use mutirao_wire::time::Time;
use mutirao_wire::{Call, ErrorAnswer, ErrorCode, ServerId, Status};

use super::subjects::{CallHandler, ClusterMembers};

pub(super) const POLICY: RequestPolicy =
    RequestPolicy { owner: LinkOwner::Calls, shares_connections: false, timeout: None };

impl<'a> ClusterMembers<'a> {
    /// The self-description of a live master that is known only through gossip. `None` for any other master.
    pub(super) fn distant(self, master: &ServerId) -> Option<&'a Profile> {
        let is_monitored = self.registry.rows_of(master).any(|row| row.status != Status::Unknown);
        let is_other = *master != self.own.identity.server_id;
        let member = self.member(master).filter(|member| member.state.is_live() && is_other && !is_monitored)?;
        Some(&member.profile)
    }
}

impl CallHandler<'_> {
    /// The masters known only through gossip that offer a call's service, least busy first. Gossip does not include
    /// their methods.
    pub(super) fn distant_candidates(&self, call: &Call) -> Vec<CallCandidate> {
        if self.directory().must_not_forward_to_distant(call) {
            return Vec::new();
        }
        let members = self.members();
        let masters = members.other_members().map(|member| &member.server_id);
        let in_service = masters.filter(|master| !self.drains.has_master(master));
        let mut offering: Vec<_> = in_service.filter_map(|master| Some((master, members.distant(master)?))).collect();
        offering.retain(|(_, profile)| profile.services.contains(&call.service));
        offering.sort_by_key(|(_, profile)| profile.load.cpu);
        let candidate = |(master, profile): (&ServerId, &Profile)| CallCandidate {
            server_id: master.clone(),
            route: CallRoute::Distant(Box::new(profile.address.clone())),
            idempotent: false,
        };
        offering.into_iter().map(candidate).collect()
    }

    pub(super) fn on_distant_call(&mut self, RequestOutcome { request, answer }: RequestOutcome<CallKey>, now: Time) {
        match answer {
            Ok(body) => self.on_call_answer(request.message.id.as_ref(), body, now),
            Err((RequestFailure::Refused, reason)) => {
                self.calls.on_refusal(request.purpose, ErrorAnswer::new("CALL", ErrorCode::NoService, reason), now);
            }
            Err((_, reason)) => self.calls.on_lost(request.purpose, &reason, now),
        }
    }
}
