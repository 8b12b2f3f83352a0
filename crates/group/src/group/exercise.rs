//! Replaces a stale *exercise group*: a classroom group that never had a secret or user data. The master follows its
//! current `--peer` instead, because the partner from an earlier lesson will not come back.
//!
//! A master archives and leaves its exercise group when all of these hold:
//!
//! 1. The group has no quorum.
//! 2. A master listed in `--peer` reports the same group name, and is also in an exercise.
//! 3. `--peer` names no member, or a node that is not in the group answers at the address of a member.
//!
//! Silence never counts as evidence, so an outage or a partition changes nothing. A group whose members were all on
//! this machine is also dropped in favour of a peer that does not support the query, such as another team's program.
//!
//! ```text
//!   review_exercise ── GroupNotice::AskExercise ──> on_exercise_answer
//!                   └─ GroupNotice::Archive ──────> on_archived ──> the next review leaves the group
//! ```
//!
//! The master asks its peer instead of deciding at startup, because only an answer tells a new partner from a typo, a
//! changed address or an outage.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::LogLevel;
use mutirao_state_machine::masters::{MasterView, PeerContact, RegistryView, Responder};
use mutirao_wire::exercise::ExerciseAnswer;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Command, LedgerItem, RaftId};

use super::GroupNotice;
use super::active_member::ActiveMember;
use super::other_groups::can_admit;
use super::state_machine::ConsensusGroup;

/// How long the members get to connect before any peer is queried.
const GRACE: Duration = Duration::from_secs(2);

/// The delay between an answer and the next question to the same master.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// The retry delay after a failure to archive the group.
const ARCHIVE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The state of a leaderless master's check whether to abandon its classroom exercise group: the other masters'
/// answers, and the progress of archiving the group.
#[derive(Debug, Default)]
pub(super) struct ExerciseReview {
    /// No query is sent and no decision is made before this time.
    not_before: Time,
    inquiries: BTreeMap<Address, ExerciseInquiry>,
    archive: ArchiveState,
    /// Masters that are not configured peers and belong to old exercise groups. This node ignores them while it
    /// searches for a group.
    ignored: Vec<Address>,
}

#[derive(Debug, Default)]
struct ExerciseInquiry {
    /// When to ask next. [`Time::FAR`] while a question is pending.
    due: Time,
    answer: Option<ExerciseAnswer>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ArchiveState {
    #[default]
    Missing,
    Requested,
    Stored,
}

impl ExerciseReview {
    fn answer(&self, address: &Address) -> Option<&ExerciseAnswer> {
        self.inquiries.get(address)?.answer.as_ref()
    }

    fn is_exercise(&self, address: &Address, group: &str) -> bool {
        self.answer(address).is_some_and(|answer| answer.exercise && answer.group == group)
    }

    /// Whether the master at this address has answered that it is not in the group.
    fn is_outsider(&self, active: &ActiveMember, address: &Address) -> bool {
        self.answer(address).is_some_and(|answer| match &answer.group_id {
            Some(id) => *id != active.membership.group_id,
            // The master reports no group. If the ledger lists it as a learner, it may just not have received its
            // admission yet, so it does not count as an outsider.
            None => {
                active.ledger.member_by_server(&answer.server_id).is_none_or(|(id, _)| active.voters().contains(&id))
            }
        })
    }

    fn may_be_member(&self, active: &ActiveMember, contact: &PeerContact) -> bool {
        if self.answer(&contact.address).is_some() {
            return !self.is_outsider(active, &contact.address);
        }
        matches!(contact.responder, Responder::Master(_))
            || contact.server_id.as_ref().is_some_and(|id| active.ledger.member_by_server(id).is_some())
            || active.has_member_at(&contact.address)
    }

    /// Returns `view` without the ignored leaderless masters.
    pub(super) fn filtered(&self, view: &RegistryView) -> RegistryView {
        let mut filtered = view.clone();
        filtered.masters.retain(|master| !(self.ignored.contains(&master.address) && is_leaderless(view, master)));
        filtered
    }
}

fn is_leaderless(view: &RegistryView, master: &MasterView) -> bool {
    master.alive && master.presence.group_id.is_some() && !can_admit(view, master)
}

impl ActiveMember {
    /// Whether the ledger has another member at this address. All loopback addresses count as one host.
    fn has_member_at(&self, address: &Address) -> bool {
        let is_same =
            |it: &Address| it == address || it.port == address.port && it.is_loopback() && address.is_loopback();
        self.ledger.members().any(|(id, member)| id != self.membership.raft_id && is_same(&member.address))
    }
}

impl ConsensusGroup {
    /// Whether this is only a classroom exercise group: it never had a secret, and its ledger and log contain no
    /// setting, lock or app. Always false for a restored member that is still catching up.
    pub fn is_exercise(&self) -> bool {
        let Some(active) = &self.active else { return self.may_be_exercise };
        let is_data = |item: &LedgerItem| matches!(item, LedgerItem::Command(it) if matches!(**it, Command::Set { .. } | Command::Acquire { .. }));
        // Uncommitted entries count too, because another member may know that they are committed.
        self.may_be_exercise
            && self.catch_up.is_none()
            && active.ledger.index() > 0
            && active.ledger.has_no_user_data()
            && !active.engine.entries_tail(usize::MAX).iter().any(|entry| is_data(&entry.what))
    }

    /// Whether this master is currently unable to elect a leader with its peers.
    pub fn is_stuck(&self, now: Time) -> bool {
        let Some(active) = &self.active else {
            return self.view.masters.iter().any(|master| is_leaderless(&self.view, master));
        };
        // The last remaining voter of an old group on this machine counts as stuck too: it has a quorum by itself, but
        // would never join another group.
        let is_left_over = active.last_seen.is_empty() && active.ledger.next_raft_id() > RaftId(2) && self.is_local();
        let is_in_other =
            |it: &MasterView| it.presence.group_id.as_ref().is_some_and(|id| *id != active.membership.group_id);
        self.missing_voters(now).is_some() || is_left_over && self.view.masters.iter().any(is_in_other)
    }

    /// Whether all members in the ledger have an address on this machine.
    fn is_local(&self) -> bool {
        self.ledger().members().all(|(_, it)| it.address.is_loopback() || it.address.host == self.own.address.host)
    }

    /// Checks whether to abandon a classroom exercise group, and takes the next step. Call this after each
    /// [`ConsensusGroup::poll_peers`]. Pass `None` as `contacts` unless both `is_stuck` and `is_exercise` are true.
    pub fn review_exercise(&mut self, contacts: Option<&[PeerContact]>, now: Time) {
        let review = self.review.take();
        let Some(contacts) = contacts else { return };
        let mut review = review.unwrap_or_else(|| ExerciseReview { not_before: now + GRACE, ..Default::default() });
        if now < review.not_before {
            self.review = Some(review);
            return;
        }
        self.inquire(&mut review, contacts, now);
        let exercises = contacts.iter().filter(|it| review.is_exercise(&it.address, &self.own.group));
        let (partners, others): (Vec<&PeerContact>, Vec<&PeerContact>) = exercises.partition(|it| it.is_configured);
        // Masters from an old exercise group may still connect. If a configured peer has no known group, ignore those
        // masters, so that this node can found a group with the peer.
        let can_found = partners.iter().any(|it| it.responder == Responder::Master(None));
        review.ignored = if can_found { others.iter().map(|it| it.address.clone()).collect() } else { Vec::new() };
        match (self.why_obsolete(&review, contacts), review.archive) {
            (Some(_), ArchiveState::Missing) => {
                review.archive = ArchiveState::Requested;
                self.out.notice(GroupNotice::Archive);
            }
            (Some(why), ArchiveState::Stored) => {
                self.leave_group(&format!("the group was only used for a classroom exercise, and {why}"), now);
                // Connect to the configured peers explicitly. Otherwise the registry would refuse one that has its own
                // group and uses a former member's address.
                return partners.iter().for_each(|it| self.out.notice(GroupNotice::Invite(it.address.clone())));
            }
            _ => {}
        }
        self.review = Some(review);
    }

    /// Queries the masters that answer heartbeats, unless they are all in this group.
    fn inquire(&mut self, review: &mut ExerciseReview, contacts: &[PeerContact], now: Time) {
        let masters = || contacts.iter().filter(|it| matches!(it.responder, Responder::Master(_)));
        let own_group = self.active.as_ref().map(|active| Responder::Master(Some(active.membership.group_id.clone())));
        if masters().all(|it| Some(&it.responder) == own_group.as_ref()) {
            return review.inquiries.clear();
        }
        review.inquiries.retain(|address, _| masters().any(|it| it.address == *address));
        for PeerContact { address, .. } in masters() {
            let inquiry = review.inquiries.entry(address.clone()).or_default();
            if inquiry.due <= now {
                inquiry.due = Time::FAR;
                self.out.notice(GroupNotice::AskExercise(address.clone()));
            }
        }
    }

    /// Why the group should be set aside, or `None` if it should stay.
    fn why_obsolete(&self, review: &ExerciseReview, contacts: &[PeerContact]) -> Option<String> {
        let active = self.active.as_ref()?;
        let named = || contacts.iter().filter(|it| it.is_configured);
        let has_partner = named().any(|it| review.is_exercise(&it.address, &self.own.group));
        // Another member may hold user data that has not been replicated to this one.
        let has_data = |it: &PeerContact| review.answer(&it.address).is_some_and(|answer| !answer.exercise);
        if contacts.iter().any(|it| has_data(it) && review.may_be_member(active, it)) {
            return None;
        }
        if !named().any(|it| review.may_be_member(active, it)) {
            let makes_way = has_partner || self.is_local() && named().any(|it| it.responder == Responder::ThirdParty);
            return makes_way.then(|| "none of this node's --peer addresses is a member of that group".to_owned());
        }
        let new =
            contacts.iter().find(|it| active.has_member_at(&it.address) && review.is_outsider(active, &it.address))?;
        has_partner.then(|| format!("a different node now answers at its member's address {}", new.address))
    }

    /// Handles the response to [`GroupNotice::AskExercise`], or `None` if there was none.
    pub fn on_exercise_answer(&mut self, address: &Address, body: Option<Body>, now: Time) {
        let Some(inquiry) = self.review.as_mut().and_then(|review| review.inquiries.get_mut(address)) else { return };
        let answer = match body {
            Some(Body::ExerciseAnswer(answer)) => Some(*answer),
            _ => None,
        };
        *inquiry = ExerciseInquiry { due: now + QUERY_INTERVAL, answer };
    }

    /// Handles the result of [`GroupNotice::Archive`]. On failure, the group is kept and archiving is retried.
    pub fn on_archived(&mut self, result: Result<(), String>, now: Time) {
        let Some(review) = self.review.as_mut().filter(|review| review.archive == ArchiveState::Requested) else {
            return;
        };
        review.archive = if result.is_ok() { ArchiveState::Stored } else { ArchiveState::Missing };
        if let Err(why) = result {
            review.not_before = now + ARCHIVE_RETRY_DELAY;
            review.inquiries.clear();
            self.out.log(LogLevel::Warn, format!("cannot archive the old group's state: {why}; trying again"));
        }
        self.poll_soon(now);
    }
}
