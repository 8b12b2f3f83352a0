//! Connects the group with the node: passes on what members and clients say, and carries out the effects.

use mutirao_group::election::PeerMessage;
use mutirao_group::group::is_forwarded;
use mutirao_state_machine::LinkId;
use mutirao_wire::exercise::ExerciseAnswer;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, RequestId};

use super::comm::stopping;
use super::non_voters::with_non_voters;
use super::subjects::Agreement;
use super::work::not_a_master;

impl Agreement<'_> {
    /// Shows the group the current state of the peers if it is due.
    pub(super) fn look_for_group(&mut self, now: Time) {
        if self.own.stopped || !self.group.as_ref().is_some_and(|group| group.wants_look(now)) {
            return;
        }
        let mut view = self.registry.masters_seen();
        let address = self.directory().own_address();
        let load = self.load.report();
        view.own_load = (load.pending, load.workers);
        for sight in &view.masters {
            let external = self.comm.loopback.external(&sight.address, &address.host).filter(|it| *it != sight.address);
            view.external.extend(external.map(|external| (sight.server_id.clone(), external)));
        }
        let Some(group) = &mut self.group else { return };
        group.look(view, address, now);
        let peers = &self.own.config.peers;
        let needs_review = !peers.is_empty() && group.is_stuck(now) && self.is_exercise();
        let contacts = needs_review.then(|| self.registry.contacts(peers));
        if let Some(group) = &mut self.group {
            group.review_exercise(contacts.as_deref(), now);
        }
    }

    /// Whether this master never had a secret or user data. Jobs do not count, because they stay in any group.
    fn is_exercise(&self) -> bool {
        let mut values = self.values.iter().flat_map(|values| values.table().all());
        self.group.as_ref().is_some_and(|group| group.is_exercise())
            && values.all(|value| value.key.starts_with("mutirao."))
    }

    pub(super) fn answer_exercise(&mut self, link: LinkId, id: Option<RequestId>) {
        let answer = ExerciseAnswer {
            server_id: self.own.identity.server_id.clone(),
            group: self.own.config.group.clone(),
            group_id: self.group.as_ref().and_then(|group| group.view_as_member()).map(|view| view.group_id),
            exercise: self.is_exercise(),
        };
        self.comm.answer(link, id, Body::ExerciseAnswer(Box::new(answer)));
    }

    /// Handles a message for the group.
    pub(super) fn group_says(&mut self, link: LinkId, id: Option<RequestId>, body: Body, now: Time) {
        let Some(group) = self.group.as_mut().filter(|_| !self.own.stopped) else {
            return self.no_group(link, id, &body);
        };
        let peer_message = match body {
            Body::Elect(elect) => PeerMessage::Elect(*elect),
            Body::ElectVote(vote) => PeerMessage::Vote(*vote),
            Body::Agree(agree) => PeerMessage::Agree(*agree),
            Body::AgreeAnswer(answer) => PeerMessage::Answer(*answer),
            Body::Proof(proof) => {
                let asks =
                    matches!(*proof, mutirao_wire::Proof::Challenge { .. } | mutirao_wire::Proof::Response { .. });
                let reply = (asks && !link.is_outbound()).then(|| self.comm.links.take(link, id.clone()));
                return group.proof(link, id, &proof, reply, now);
            }
            other => {
                let answer = match other {
                    Body::ElectQuestion => {
                        group.note_interest();
                        with_non_voters(group.elect_answer(now), self.registry)
                    }
                    Body::LedgerQuestion => Body::LedgerAnswer(Box::new(group.ledger_answer())),
                    Body::MembersQuestion => match group.members_answer() {
                        Some(answer) => Body::MembersAnswer(Box::new(answer)),
                        None => Body::Error(Box::new(group.no_group())),
                    },
                    request => return group.asked(link, self.comm.links.take(link, id), request, now),
                };
                return self.comm.answer(link, id, answer);
            }
        };
        let task = if matches!(peer_message, PeerMessage::Elect(_) | PeerMessage::Vote(_)) { "ELECT" } else { "AGREE" };
        let asks = matches!(peer_message, PeerMessage::Elect(_) | PeerMessage::Agree(_));
        if !group.peer_message(link, peer_message, now) && asks && !link.is_outbound() {
            let detail = "only members that have proved on this connection that they know the group key may send this";
            let error = ErrorAnswer::new(task, ErrorCode::NotAMember, detail);
            self.comm.answer(link, id, Body::Error(Box::new(error)));
        }
    }

    /// Refuses a request for the group because this node is a worker, is stopping, or takes no part in agreement.
    fn no_group(&mut self, link: LinkId, id: Option<RequestId>, body: &Body) {
        if link.is_outbound() || matches!(body, Body::ElectVote(_) | Body::AgreeAnswer(_)) {
            return;
        }
        let task = body.task();
        let error = if self.own.stopped { Some(stopping(task)) } else { not_a_master(self.worker.as_deref(), task) };
        let error =
            error.unwrap_or_else(|| ErrorAnswer::new(task, ErrorCode::NoGroup, "this node takes no part in agreement"));
        self.comm.answer(link, id, Body::Error(Box::new(error)));
    }

    /// Passes an answer on a link that this node opened to the group. Returns whether it was for the group.
    pub(super) fn group_answered(&mut self, link: LinkId, id: Option<&RequestId>, body: &Body, now: Time) -> bool {
        let Some(group) = &mut self.group else { return false };
        match (id, body) {
            (Some(id), _) if is_forwarded(id) => group.answered(link, id, body.clone(), now),
            (_, Body::Admission(admission)) => group.admitted(link, id, (**admission).clone(), now),
            // The group repeats the challenge by itself.
            (Some(id), Body::Error(_)) if id.as_str() == "proof" => {}
            (_, Body::Error(error))
                if error.code == ErrorCode::NotAMember && matches!(&*error.task, "ELECT" | "AGREE") =>
            {
                group.unproved(link);
            }
            (_, Body::Error(error)) => return group.not_admitted(id, error),
            _ => return false,
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mutirao_state_machine::{Config, Identity, Input, Output, QueueConfig};
    use mutirao_wire::{Durability, EventKind, ServerId, ServiceName, SettingName, Submit};

    use super::*;
    use crate::node::Node;

    fn node() -> Node {
        let identity = Identity { server_id: ServerId::new("master").unwrap(), name: "m".to_owned() };
        let queue = QueueConfig { durability: Durability::Memory, ..QueueConfig::default() };
        Node::new(Config { queue, ..Config::default() }, identity, 1, Time::ZERO).unwrap()
    }

    fn limits(node: &Node) -> (u64, u64) {
        let config = node.load.config();
        (config.capacity, config.release)
    }

    #[test]
    fn settings_count_alike_whatever_was_agreed_on_before() {
        let mut node = node();
        assert_eq!(limits(&node), (100, 60));
        for (capacity, expected) in [(Some(5), (5, 5)), (Some(200), (200, 60)), (Some(5), (5, 5)), (None, (100, 60))] {
            node.agreement().apply_setting(SettingName::Capacity, capacity);
            assert_eq!(limits(&node), expected);
        }
        // In either order.
        node.agreement().apply_setting(SettingName::Release, Some(80));
        node.agreement().apply_setting(SettingName::Capacity, Some(70));
        assert_eq!(limits(&node), (70, 70));
        node.agreement().apply_setting(SettingName::Capacity, Some(90));
        assert_eq!(limits(&node), (90, 80));
        node.agreement().apply_setting(SettingName::Hold, Some(7));
        node.agreement().apply_setting(SettingName::Release, None);
        assert_eq!((limits(&node), node.load.config().hold), ((90, 60), Duration::from_millis(7)));
        node.agreement().apply_setting(SettingName::Capacity, None);
        node.agreement().apply_setting(SettingName::Hold, None);
        assert_eq!(*node.load.config(), node.own.config.load);
    }

    #[test]
    fn events_name_the_limits_that_hold() {
        let mut node = node();
        node.agreement().apply_setting(SettingName::Capacity, Some(5));
        node.agreement().apply_setting(SettingName::Hold, Some(0));
        let at = std::net::SocketAddr::from(([127, 0, 0, 1], 9101));
        node.handle(Input::LinkOpened { link: LinkId(2), local: at, remote: at }, Time::ZERO);
        for _ in 0..6 {
            let job = Submit::new(ServiceName::new("nobody").unwrap(), ServiceName::run(), mutirao_wire::Json::null());
            let message = mutirao_wire::Message::plain(Body::Submit(Box::new(job)));
            node.handle(Input::Message { link: LinkId(2), message }, Time::ZERO);
        }
        let told = std::iter::from_fn(|| node.poll_output()).find_map(|output| match output {
            Output::Event(event) if event.kind == EventKind::Saturated => Some(event.detail),
            _ => None,
        });
        assert_eq!(told.as_deref(), Some("6 waiting, above the capacity of 5 for 0.0 s"));
    }
}
