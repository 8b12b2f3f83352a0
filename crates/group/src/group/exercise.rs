//! An *exercise group* never had a secret or user data. It follows today's `--peer`, because yesterday's partner will
//! not come back.
//!
//! A master sets its exercise group aside when all of these hold:
//!
//! 1. The group has no quorum.
//! 2. A master that `--peer` names answers that it has the same group name and is an exercise too.
//! 3. `--peer` names no member, or a node that is not in the group answers at the address of a member.
//!
//! Silence never counts as evidence, so an outage or a partition changes nothing. A group whose members were all on this
//! machine also makes way for a peer that cannot answer the question, such as another team's program.
//!
//! ```text
//!   review_exercise ── Notice::AskExercise ──> exercise_answered
//!                   └─ Notice::Archive ──────> archived ──> the next review leaves the group
//! ```

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::LogLevel;
use mutirao_state_machine::masters::{Contact, Responder, Sight, View};
use mutirao_wire::exercise::ExerciseAnswer;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Command, ErrorCode, LedgerItem, RaftId};

use super::Notice;
use super::active_member::ActiveMember;
use super::separate::can_admit;
use super::state_machine::Group;

/// How long the members get to connect before anybody is asked.
const GRACE: Duration = Duration::from_secs(2);

/// Pause between an answer and the next question to the same master.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// Pause after the group could not be archived.
const ARCHIVE_AGAIN: Duration = Duration::from_secs(10);

/// What a master has found out since it became stuck.
#[derive(Debug)]
pub(super) struct Review {
    /// Nothing is asked or decided before this time.
    from: Time,
    inquiries: SortedMap<Address, Inquiry>,
    archive: Archive,
    /// The masters whose leaderless exercise groups the search ignores.
    ignored: Vec<Address>,
}

#[derive(Debug, Default)]
struct Inquiry {
    /// When to ask next. [`Time::FAR`] while a question is pending.
    due: Time,
    answer: Option<ExerciseAnswer>,
    /// Whether the master has a group, and is of a release that does not know the question.
    is_older: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Archive {
    Missing,
    Requested,
    Stored,
}

impl Review {
    fn answer(&self, address: &Address) -> Option<&ExerciseAnswer> {
        self.inquiries.get(address)?.answer.as_ref()
    }

    fn is_exercise(&self, address: &Address, group: &str) -> bool {
        self.answer(address).is_some_and(|answer| answer.exercise && answer.group == group)
    }

    fn cannot_answer(&self, contact: &Contact) -> bool {
        contact.responder == Responder::Foreign || self.inquiries.get(&contact.address).is_some_and(|it| it.is_older)
    }

    /// Whether the master at this address has answered that it is not in the group.
    fn is_outsider(&self, active: &ActiveMember, address: &Address) -> bool {
        self.answer(address).is_some_and(|answer| match &answer.group_id {
            Some(id) => *id != active.membership.group_id,
            // A learner may not have received its admission yet.
            None => {
                active.ledger.member_by_server(&answer.server_id).is_none_or(|(id, _)| active.voters().contains(&id))
            }
        })
    }

    fn may_be_member(&self, active: &ActiveMember, contact: &Contact) -> bool {
        if self.answer(&contact.address).is_some() {
            return !self.is_outsider(active, &contact.address);
        }
        let is_unanswered = matches!(contact.responder, Responder::Master(_)) && !self.cannot_answer(contact);
        is_unanswered
            || contact.responder == Responder::Master(Some(active.membership.group_id.clone()))
            || contact.server_id.as_ref().is_some_and(|id| active.ledger.member_by_server(id).is_some())
            || active.has_member_at(&contact.address)
    }

    /// The view without the groups that are not worth waiting for.
    pub(super) fn filtered(&self, view: &View) -> View {
        let mut filtered = view.clone();
        filtered.masters.retain(|sight| !(self.ignored.contains(&sight.address) && is_leaderless(view, sight)));
        filtered
    }
}

fn is_leaderless(view: &View, sight: &Sight) -> bool {
    sight.alive && sight.presence.group_id.is_some() && !can_admit(view, sight)
}

impl ActiveMember {
    /// Whether the ledger has another member at this address. All loopback addresses count as one host.
    fn has_member_at(&self, address: &Address) -> bool {
        let is_same =
            |it: &Address| it == address || it.port == address.port && it.is_loopback() && address.is_loopback();
        self.ledger.members().any(|(id, member)| id != self.membership.raft_id && is_same(&member.address))
    }
}

impl Group {
    /// Whether there never was a secret, and the ledger and its log show no setting, lock or app. A restored member
    /// cannot know.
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

    /// Whether this master cannot elect a leader with its peers as things are.
    pub fn is_stuck(&self, now: Time) -> bool {
        let Some(active) = &self.active else {
            return self.view.masters.iter().any(|sight| is_leaderless(&self.view, sight));
        };
        // The sole voter of a short local experiment has a quorum, but would never join another group.
        let is_left_over = active.heard.is_empty() && active.ledger.next_raft_id() > RaftId(2) && self.is_local();
        let is_in_other =
            |it: &Sight| it.presence.group_id.as_ref().is_some_and(|id| *id != active.membership.group_id);
        self.missing(now).is_some() || is_left_over && self.view.masters.iter().any(is_in_other)
    }

    /// Whether all members were on this machine.
    fn is_local(&self) -> bool {
        self.ledger().members().all(|(_, it)| it.address.is_loopback() || it.address.host == self.own.address.host)
    }

    /// Call this after each [`Group::look`]. `contacts` is `None` unless this master [is stuck](Group::is_stuck) and an
    /// exercise.
    pub fn review_exercise(&mut self, contacts: Option<&[Contact]>, now: Time) {
        let review = self.review.take();
        let Some(contacts) = contacts else { return };
        let mut review = review.unwrap_or_else(|| Review {
            from: now + GRACE,
            inquiries: SortedMap::new(),
            archive: Archive::Missing,
            ignored: Vec::new(),
        });
        if now < review.from {
            self.review = Some(review);
            return;
        }
        self.inquire(&mut review, contacts, now);
        let exercises = contacts.iter().filter(|it| review.is_exercise(&it.address, &self.own.group));
        let (partners, others): (Vec<&Contact>, Vec<&Contact>) = exercises.partition(|it| it.is_named);
        // Members of an old group may still connect. Ignore them, so that the current peers can form a group.
        let can_found = partners.iter().any(|it| it.responder == Responder::Master(None));
        review.ignored = if can_found { others.iter().map(|it| it.address.clone()).collect() } else { Vec::new() };
        match (self.why_obsolete(&review, contacts), review.archive) {
            (Some(_), Archive::Missing) => {
                review.archive = Archive::Requested;
                self.out.notice(Notice::Archive);
            }
            (Some(why), Archive::Stored) => {
                self.give_up(&format!("it was only an exercise, and {why}"), now);
                // The registry refuses a partner with a group of its own at the address of a former member.
                return partners.iter().for_each(|it| self.out.notice(Notice::Invite(it.address.clone())));
            }
            _ => {}
        }
        self.review = Some(review);
    }

    /// Asks the masters that answer heartbeats, unless all of them are in this group.
    fn inquire(&mut self, review: &mut Review, contacts: &[Contact], now: Time) {
        let masters = || contacts.iter().filter(|it| matches!(it.responder, Responder::Master(_)));
        let fellow = self.active.as_ref().map(|active| Responder::Master(Some(active.membership.group_id.clone())));
        if masters().all(|it| Some(&it.responder) == fellow.as_ref()) {
            return review.inquiries.clear();
        }
        review.inquiries.retain(|address, _| masters().any(|it| it.address == *address));
        for Contact { address, .. } in masters() {
            let inquiry = review.inquiries.entry(address.clone()).or_default();
            if inquiry.due <= now {
                inquiry.due = Time::FAR;
                self.out.notice(Notice::AskExercise(address.clone()));
            }
        }
    }

    /// Why the group is to be set aside. `None`: it stays.
    fn why_obsolete(&self, review: &Review, contacts: &[Contact]) -> Option<String> {
        let active = self.active.as_ref()?;
        let named = || contacts.iter().filter(|it| it.is_named);
        let has_partner = named().any(|it| review.is_exercise(&it.address, &self.own.group));
        // A member may have data that has not reached this one.
        let has_data = |it: &Contact| review.answer(&it.address).is_some_and(|answer| !answer.exercise);
        if contacts.iter().any(|it| has_data(it) && review.may_be_member(active, it)) {
            return None;
        }
        if !named().any(|it| review.may_be_member(active, it)) {
            let makes_way = has_partner || self.is_local() && named().any(|it| review.cannot_answer(it));
            return makes_way.then(|| "--peer names none of its members".to_owned());
        }
        let new =
            contacts.iter().find(|it| active.has_member_at(&it.address) && review.is_outsider(active, &it.address))?;
        has_partner.then(|| format!("a new node answers at {}", new.address))
    }

    /// Takes the outcome of [`Notice::AskExercise`]. `None`: there was no answer.
    pub fn exercise_answered(&mut self, address: &Address, body: Option<Body>, now: Time) {
        let Some(inquiry) = self.review.as_mut().and_then(|review| review.inquiries.get_mut(address)) else { return };
        let is_older = matches!(body, Some(Body::MembersAnswer(_)));
        let answer = match body {
            Some(Body::ExerciseAnswer(answer)) => Some(*answer),
            // An older master without a group has no ledger, and has asked for no token. If it had shared values, this
            // master would have them too.
            Some(Body::Error(error)) if error.code == ErrorCode::NoGroup => {
                let sight = self.view.masters.iter().find(|sight| sight.alive && sight.address == *address).cloned();
                sight.map(|Sight { server_id, group, .. }| ExerciseAnswer {
                    server_id,
                    group,
                    group_id: None,
                    exercise: true,
                })
            }
            _ => None,
        };
        *inquiry = Inquiry { due: now + ASK_AGAIN, answer, is_older };
    }

    /// Takes the outcome of [`Notice::Archive`]. After an error the group stays, and the copy is tried again.
    pub fn archived(&mut self, result: Result<(), String>, now: Time) {
        let Some(review) = self.review.as_mut().filter(|review| review.archive == Archive::Requested) else { return };
        review.archive = if result.is_ok() { Archive::Stored } else { Archive::Missing };
        if let Err(why) = result {
            review.from = now + ARCHIVE_AGAIN;
            review.inquiries.clear();
            self.out.log(LogLevel::Warn, format!("the old group cannot be set aside: {why}; trying again"));
        }
        self.look_soon(now);
    }
}
