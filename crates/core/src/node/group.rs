//! Connects the group with the node: passes on what members and clients say, and carries out the effects.

use std::time::Duration;

use mutirao_agree::election::PeerMessage;
use mutirao_agree::group::{AgreementConfig, Entropy, Group, GroupStanding, LocalNode, Notice, is_forwarded};
use mutirao_machine::{LinkId, StoredGroup};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, GroupPresence, RequestId};

use super::Node;
use super::ownership::ADOPTION;

impl Node {
    /// Makes this master take part in agreement, starting from the stored state. Call it once, before the first input.
    /// `entropy` must come from the operating system, because keys and challenges are derived from it.
    ///
    /// # Errors
    /// If the settings are out of range or the stored state contradicts itself. The node then takes no part in agreement.
    pub fn agree(
        &mut self,
        settings: AgreementConfig,
        stored: StoredGroup,
        entropy: [u8; 32],
        seed: u64,
        now: Time,
    ) -> Result<(), String> {
        settings.check().map_err(|error| error.to_string())?;
        let own = LocalNode {
            server_id: self.identity.server_id.clone(),
            name: self.identity.name.clone(),
            address: self.directory().own_address(),
            group: self.config.group.clone(),
        };
        let times = (self.config.timeout, self.config.forget);
        let group = Group::new(settings, own, times, stored, Entropy::new(entropy), seed, now)?;
        self.group = Some(Box::new(group));
        self.ledger_check.due = Some(now);
        self.registry.ask_doubles();
        self.carry_out(now);
        Ok(())
    }

    /// Passes the wall-clock time since 1970, as read at `now`. A master needs it for fencing numbers and timetables.
    /// It may jump.
    pub fn wall_clock(&mut self, unix: Duration, now: Time) {
        self.course.stamper.wall = (unix, now);
        self.values.iter_mut().for_each(|values| values.wall_clock(unix, now));
        if let Some(group) = &mut self.group {
            group.wall_clock(unix, now);
        }
    }

    /// What heartbeats contain about the group.
    pub(super) fn group_presence(&self) -> GroupPresence {
        self.group.as_ref().map(|group| group.presence().clone()).unwrap_or_default()
    }

    /// The role of this node in its group. `None` if it takes no part in agreement.
    pub fn group_standing(&self) -> Option<GroupStanding> {
        self.group.as_ref().map(|group| group.standing())
    }

    /// A short description of the group for people. `None` if this node takes no part in agreement.
    pub fn group_summary(&self, now: Time) -> Option<String> {
        self.group.as_ref().map(|group| group.summary(now))
    }

    /// Shows the group the current state of the peers if it is due.
    pub(super) fn look_for_group(&mut self, now: Time) {
        if self.stopped || !self.group.as_ref().is_some_and(|group| group.wants_look(now)) {
            return;
        }
        let (mut view, address) = (self.registry.masters_seen(), self.directory().own_address());
        let load = self.load.report();
        view.own_load = (load.pending, load.workers);
        if let Some(group) = &mut self.group {
            group.look(view, address, now);
        }
    }

    /// Tells the group that a peer or a link to a peer has changed.
    pub(super) fn group_may_see(&mut self, now: Time) {
        if let Some(group) = &mut self.group {
            group.look_soon(now);
        }
    }

    /// Handles a message for the group.
    pub(super) fn group_says(&mut self, link: LinkId, id: Option<RequestId>, body: Body, now: Time) {
        let Some(group) = self.group.as_mut().filter(|_| !self.stopped) else { return self.no_group(link, id, &body) };
        let peer_message = match body {
            Body::Elect(elect) => PeerMessage::Elect(*elect),
            Body::ElectVote(vote) => PeerMessage::Vote(*vote),
            Body::Agree(agree) => PeerMessage::Agree(*agree),
            Body::AgreeAnswer(answer) => PeerMessage::Answer(*answer),
            Body::Proof(proof) => {
                let asks =
                    matches!(*proof, mutirao_wire::Proof::Challenge { .. } | mutirao_wire::Proof::Response { .. });
                let reply = (asks && !link.is_outbound()).then(|| self.links.take(link, id.clone()));
                return group.proof(link, id, &proof, reply, now);
            }
            other => {
                let answer = match other {
                    Body::ElectQuestion => Body::ElectAnswer(Box::new(group.elect_answer(now))),
                    Body::LedgerQuestion => Body::LedgerAnswer(Box::new(group.ledger_answer())),
                    Body::MembersQuestion => match group.members_answer() {
                        Some(answer) => Body::MembersAnswer(Box::new(answer)),
                        None => Body::Error(Box::new(group.no_group())),
                    },
                    request => return group.asked(link, self.links.take(link, id), request, now),
                };
                return self.answer(link, id, answer);
            }
        };
        let task = if matches!(peer_message, PeerMessage::Elect(_) | PeerMessage::Vote(_)) { "ELECT" } else { "AGREE" };
        let asks = matches!(peer_message, PeerMessage::Elect(_) | PeerMessage::Agree(_));
        if !group.peer_message(link, peer_message, now) && asks && !link.is_outbound() {
            let detail = "only members that have proved on this connection that they know the group key may send this";
            let error = ErrorAnswer::new(task, ErrorCode::NotAMember, detail);
            self.answer(link, id, Body::Error(Box::new(error)));
        }
    }

    /// Refuses a request for the group because this node is a worker, is stopping, or takes no part in agreement.
    fn no_group(&mut self, link: LinkId, id: Option<RequestId>, body: &Body) {
        if link.is_outbound() || matches!(body, Body::ElectVote(_) | Body::AgreeAnswer(_)) {
            return;
        }
        let task = body.task();
        let error = if self.stopped { Some(Self::stopping(task)) } else { self.not_a_master(task) };
        let error =
            error.unwrap_or_else(|| ErrorAnswer::new(task, ErrorCode::NoGroup, "this node takes no part in agreement"));
        self.answer(link, id, Body::Error(Box::new(error)));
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

    pub(super) fn on_group(&mut self, notice: Notice, now: Time) {
        match notice {
            Notice::Watch(address) => self.registry.watch(&address, now),
            Notice::Unwatch(address) => {
                if !self.config.peers.contains(&address) {
                    self.registry.unwatch(&address);
                }
            }
            Notice::Itself(link) => self.registry.is_self(link, now),
            Notice::Hurry => self.registry.hurry(now),
            Notice::Setting { name, value } => self.apply_setting(name, value),
            Notice::Adopted(adoptions) => self.adopted(adoptions, now),
            Notice::Answered { mark: ADOPTION, body } => self.adoption_answered(&body, now),
            Notice::Answered { mark, body } => self.proposal_answered(mark, &body, now),
            Notice::Services => self.farm.links().into_iter().for_each(|link| self.invite(link, now)),
            Notice::LoansChanged => self.check_ledger_soon(now),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mutirao_machine::{Config, Identity, Input, Output, QueueConfig};
    use mutirao_wire::{Durability, EventKind, ServerId, ServiceName, SettingName, Submit};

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
            node.apply_setting(SettingName::Capacity, capacity);
            assert_eq!(limits(&node), expected);
        }
        // In either order.
        node.apply_setting(SettingName::Release, Some(80));
        node.apply_setting(SettingName::Capacity, Some(70));
        assert_eq!(limits(&node), (70, 70));
        node.apply_setting(SettingName::Capacity, Some(90));
        assert_eq!(limits(&node), (90, 80));
        node.apply_setting(SettingName::Hold, Some(7));
        node.apply_setting(SettingName::Release, None);
        assert_eq!((limits(&node), node.load.config().hold), ((90, 60), Duration::from_millis(7)));
        node.apply_setting(SettingName::Capacity, None);
        node.apply_setting(SettingName::Hold, None);
        assert_eq!(*node.load.config(), node.config.load);
    }

    #[test]
    fn events_name_the_limits_that_hold() {
        let mut node = node();
        node.apply_setting(SettingName::Capacity, Some(5));
        node.apply_setting(SettingName::Hold, Some(0));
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
        assert_eq!(told.as_deref(), Some("6 pending, above the capacity of 5 for 0.0 s"));
    }
}
