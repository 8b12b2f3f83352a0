//! Connects the consensus group to the node: passes on messages from members and clients, and carries out the effects.

use mutirao_group::election::RaftMessage;
use mutirao_group::group::is_forwarded;
use mutirao_state_machine::LinkId;
use mutirao_wire::exercise::ExerciseAnswer;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, RequestId};

use super::outbox::stopping_error;
use super::subjects::GroupHandler;
use super::worker_side::not_a_master;

impl GroupHandler<'_> {
    /// Gives the group the current state of the peers, if an update is due.
    pub(super) fn update_group_view(&mut self, now: Time) {
        if self.own.stopped || !self.group.as_ref().is_some_and(|group| group.is_poll_due(now)) {
            return;
        }
        let mut view = self.registry.group_view(now);
        let address = self.directory().own_address();
        let load = self.load.report();
        view.own_load = (load.pending, load.workers);
        for master in &view.masters {
            let external =
                self.outbox.loopback.external(&master.address, &address.host).filter(|it| *it != master.address);
            view.external.extend(external.map(|external| (master.server_id.clone(), external)));
        }
        let Some(group) = &mut self.group else { return };
        group.poll_peers(view, address, now);
        // ELECT must show a member as TIMEOUT as soon as the registry does.
        if let Some(due) = self.registry.next_shown_timeout(now) {
            group.poll_soon(due);
        }
        let peers = &self.own.config.peers;
        let needs_review = !peers.is_empty() && group.is_stuck(now) && self.is_exercise();
        let contacts = needs_review.then(|| self.registry.contacts(peers));
        if let Some(group) = &mut self.group {
            group.review_exercise(contacts.as_deref(), now);
        }
    }

    /// Whether this master's consensus group counts as a classroom exercise, which may be abandoned to join another
    /// group. It must never have had a secret or user data. Jobs are not user data here, because they survive a change
    /// of group.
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
        self.outbox.answer(link, id, Body::ExerciseAnswer(Box::new(answer)));
    }

    /// Handles a message for the consensus group.
    pub(super) fn on_group_message(&mut self, link: LinkId, id: Option<RequestId>, body: Body, now: Time) {
        let Some(group) = self.group.as_mut().filter(|_| !self.own.stopped) else {
            return self.refuse_group_request(link, id, &body);
        };
        let peer_message = match body {
            Body::Elect(elect) => RaftMessage::Elect(*elect),
            Body::ElectVote(vote) => RaftMessage::Vote(*vote),
            Body::Agree(agree) => RaftMessage::Agree(*agree),
            Body::AgreeAnswer(answer) => RaftMessage::Answer(*answer),
            Body::Proof(proof) => {
                let is_request =
                    matches!(*proof, mutirao_wire::Proof::Challenge { .. } | mutirao_wire::Proof::Response { .. });
                let reply = (is_request && !link.is_outbound()).then(|| self.outbox.links.take_reply(link, id.clone()));
                return group.on_proof(link, id, &proof, reply, now);
            }
            other => {
                let answer = match other {
                    Body::LedgerQuestion => Body::LedgerAnswer(Box::new(group.ledger_answer())),
                    Body::MembersQuestion => match group.members_answer() {
                        Some(answer) => Body::MembersAnswer(Box::new(answer)),
                        None => Body::Error(Box::new(group.no_group_error())),
                    },
                    request => return group.on_request(link, self.outbox.links.take_reply(link, id), request, now),
                };
                return self.outbox.answer(link, id, answer);
            }
        };
        let task = if matches!(peer_message, RaftMessage::Elect(_) | RaftMessage::Vote(_)) { "ELECT" } else { "AGREE" };
        let is_request = matches!(peer_message, RaftMessage::Elect(_) | RaftMessage::Agree(_));
        if !group.on_raft_message(link, peer_message, now) && is_request && !link.is_outbound() {
            let detail =
                "this request is only for members that have authenticated with the group key on this connection";
            let error = ErrorAnswer::new(task, ErrorCode::NotAMember, detail);
            self.outbox.answer(link, id, Body::Error(Box::new(error)));
        }
    }

    /// Refuses a request for the consensus group because this node is a worker, is stopping, or takes no part in one.
    pub(super) fn refuse_group_request(&mut self, link: LinkId, id: Option<RequestId>, body: &Body) {
        if link.is_outbound() || matches!(body, Body::ElectVote(_) | Body::AgreeAnswer(_)) {
            return;
        }
        let task = body.task();
        let error =
            if self.own.stopped { Some(stopping_error(task)) } else { not_a_master(self.worker.as_deref(), task) };
        let error = error
            .unwrap_or_else(|| ErrorAnswer::new(task, ErrorCode::NoGroup, "this node is not in a consensus group"));
        self.outbox.answer(link, id, Body::Error(Box::new(error)));
    }

    /// Passes an answer received on an outbound link to the consensus group. Returns whether it was meant for the
    /// group.
    pub(super) fn on_group_answer(&mut self, link: LinkId, id: Option<&RequestId>, body: &Body, now: Time) -> bool {
        let Some(group) = &mut self.group else { return false };
        match (id, body) {
            (Some(id), _) if is_forwarded(id) => group.on_forwarded_answer(link, id, body.clone(), now),
            (_, Body::Admission(admission)) => group.on_admitted(link, id, (**admission).clone(), now),
            // Ignore an error in answer to this member's authentication proof, because the group retries the challenge
            // itself.
            (Some(id), Body::Error(_)) if id.as_str() == "proof" => {}
            (_, Body::Error(error))
                if error.code == ErrorCode::NotAMember && matches!(&*error.task, "ELECT" | "AGREE") =>
            {
                group.reset_proof(link);
            }
            (_, Body::Error(error)) => return group.on_admission_refused(id, error),
            _ => return false,
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::Input;
    use mutirao_state_machine::{Config, Identity, Output, QueueConfig};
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
    fn settings_have_the_same_effect_regardless_of_earlier_settings() {
        let mut node = node();
        assert_eq!(limits(&node), (100, 60));
        for (capacity, expected) in [(Some(5), (5, 5)), (Some(200), (200, 60)), (Some(5), (5, 5)), (None, (100, 60))] {
            node.group_handler().apply_setting(SettingName::Capacity, capacity);
            assert_eq!(limits(&node), expected);
        }
        // The order of the two settings does not matter.
        node.group_handler().apply_setting(SettingName::Release, Some(80));
        node.group_handler().apply_setting(SettingName::Capacity, Some(70));
        assert_eq!(limits(&node), (70, 70));
        node.group_handler().apply_setting(SettingName::Capacity, Some(90));
        assert_eq!(limits(&node), (90, 80));
        node.group_handler().apply_setting(SettingName::Hold, Some(7));
        node.group_handler().apply_setting(SettingName::Release, None);
        assert_eq!((limits(&node), node.load.config().hold), ((90, 60), Duration::from_millis(7)));
        node.group_handler().apply_setting(SettingName::Capacity, None);
        node.group_handler().apply_setting(SettingName::Hold, None);
        assert_eq!(*node.load.config(), node.own.config.load);
    }

    #[test]
    fn events_name_the_limits_in_effect() {
        let mut node = node();
        node.group_handler().apply_setting(SettingName::Capacity, Some(5));
        node.group_handler().apply_setting(SettingName::Hold, Some(0));
        let at = std::net::SocketAddr::from(([127, 0, 0, 1], 9101));
        node.handle(Input::LinkOpened { link: LinkId(2), local: at, remote: at }, Time::ZERO);
        for _ in 0..6 {
            let job = Submit::new(ServiceName::new("nobody").unwrap(), ServiceName::run(), mutirao_wire::Json::null());
            let message = mutirao_wire::Message::plain(Body::from(job));
            node.handle(Input::Message { link: LinkId(2), message }, Time::ZERO);
        }
        let reported = std::iter::from_fn(|| node.poll_output()).find_map(|output| match output {
            Output::Event(event) if event.kind == EventKind::Saturated => Some(event.detail),
            _ => None,
        });
        assert_eq!(reported.as_deref(), Some("6 waiting, above the capacity of 5 for 0.0 s"));
    }
}
