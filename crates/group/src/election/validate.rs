//! Validates messages, voter sets and changes of voters before the `raft` crate sees them. Invalid ones would make the
//! crate panic or mislead it.
//!
//! Senders have proved that they are members. Their messages may still be damaged, forged by a faulty member, or based
//! on a disk that was replaced.

use std::collections::BTreeSet;

use mutirao_wire::{
    AGREE_BYTES, Agree, AgreeAnswer, AgreeAnswerKind, AgreeKind, Elect, ElectKind, ElectVote, Envelope, MAX_MEMBERS,
    MAX_SNAPSHOT_BYTES, MAX_VOTERS, RaftId, VoterChange, VoterSets,
};

use super::engine::RaftEngine;
use super::{RaftMessage, RaftRefusal};

/// The largest accepted increase of the term. At four elections a second, reaching it would take three days.
pub(super) const MAX_TERM_STEP: u64 = 1_000_000;
/// The largest accepted log index, far beyond any real log.
pub(super) const MAX_INDEX: u64 = 1 << 60;
/// Maximum length of a heartbeat's context, in bytes.
const MAX_CONTEXT: usize = 64;

/// What to do with a valid message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MessageVerdict {
    /// Pass the message to the `raft` crate.
    Accept,
    /// Ignore the message, because it is outdated.
    Drop,
}

fn invalid<T>(text: impl Into<String>) -> Result<T, RaftRefusal> {
    Err(RaftRefusal::Invalid(text.into()))
}

impl RaftEngine {
    /// Validates a message against the state of this member.
    pub(super) fn validate(&self, peer_message: &RaftMessage) -> Result<MessageVerdict, RaftRefusal> {
        self.validate_envelope(peer_message.envelope())?;
        match peer_message {
            RaftMessage::Elect(elect) => self.validate_elect(elect),
            RaftMessage::Vote(vote) => self.validate_vote(vote),
            RaftMessage::Agree(agree) => self.validate_agree(agree),
            RaftMessage::Answer(answer) => self.validate_answer(answer),
        }
    }

    fn validate_envelope(&self, envelope: &Envelope) -> Result<(), RaftRefusal> {
        if envelope.group_id != self.group_id {
            return invalid("the message is for another group of masters (GROUP_ID differs)");
        }
        if envelope.to != self.me {
            return invalid(format!("TO is {}; expected {}", envelope.to, self.me));
        }
        if envelope.from == self.me || envelope.from.0 == 0 {
            return invalid(format!("the sender (FROM is {}) is not another master of this group", envelope.from));
        }
        let limit = self.raw.raft.term.saturating_add(MAX_TERM_STEP);
        if envelope.term == 0 || envelope.term > limit {
            return invalid(format!("TERM is {}; expected 1 to {limit}", envelope.term));
        }
        Ok(())
    }

    fn validate_elect(&self, elect: &Elect) -> Result<MessageVerdict, RaftRefusal> {
        let raft = &self.raw.raft;
        let Envelope { from, term, .. } = elect.envelope;
        match elect.kind {
            ElectKind::Vote { last_log_index, last_log_term, commit_index, commit_term, .. } => {
                if last_log_index > MAX_INDEX || last_log_term >= term {
                    return invalid("invalid vote request: LAST_LOG_INDEX or LAST_LOG_TERM is too large");
                }
                if (last_log_index == 0) != (last_log_term == 0) {
                    return invalid("invalid vote request: only one of LAST_LOG_TERM and LAST_LOG_INDEX is 0");
                }
                if commit_index > last_log_index || commit_term > last_log_term {
                    return invalid("invalid vote request: COMMIT_INDEX or COMMIT_TERM is too large");
                }
                Ok(MessageVerdict::Accept)
            }
            // `Now` tells this member to take over the leadership. A leader sends it only to a member that has stored
            // the whole log, so in any other state the message is outdated.
            ElectKind::Now if term == raft.term && raft.leader_id == from.0 && self.is_log_durable() => {
                Ok(MessageVerdict::Accept)
            }
            ElectKind::Now => Ok(MessageVerdict::Drop),
        }
    }

    fn validate_vote(&self, vote: &ElectVote) -> Result<MessageVerdict, RaftRefusal> {
        if vote.commit_index > MAX_INDEX || vote.commit_term > vote.envelope.term {
            return invalid("another master sent an invalid vote: COMMIT_INDEX or COMMIT_TERM is too large");
        }
        let from = vote.envelope.from;
        let members = self.current_members();
        if !members.voters.contains(&from) && !members.voters_outgoing.contains(&from) {
            return invalid(format!("a vote came from a master that is not a voter (FROM is {from})"));
        }
        // A rejection with a newer term is accepted regardless of which request it answers.
        if !vote.granted && vote.envelope.term > self.raw.raft.term {
            return Ok(MessageVerdict::Accept);
        }
        match self.vote_request == Some((vote.pre, vote.envelope.term))
            || (!vote.granted && self.vote_request.is_some())
        {
            true => Ok(MessageVerdict::Accept),
            false => Ok(MessageVerdict::Drop),
        }
    }

    fn validate_agree(&self, agree: &Agree) -> Result<MessageVerdict, RaftRefusal> {
        let raft = &self.raw.raft;
        let log = self.raw.store();
        let committed = raft.raft_log.committed;
        let Envelope { from, term, .. } = agree.envelope;
        if term == raft.term && raft.leader_id != 0 && raft.leader_id != from.0 {
            return invalid(format!(
                "the sender (FROM is {from}) acts as leader, but master {} leads in TERM {term}",
                RaftId(raft.leader_id)
            ));
        }
        match &agree.kind {
            AgreeKind::Append { prev_log_index, prev_log_term, entries, leader_commit } => {
                let prev_index = *prev_log_index;
                let prev_term = *prev_log_term;
                if prev_index > MAX_INDEX || prev_term > term || (prev_index == 0) != (prev_term == 0) {
                    return invalid("invalid update from the leader: PREV_LOG_INDEX or PREV_LOG_TERM is out of range");
                }
                let mut before = (prev_index, prev_term);
                for entry in entries {
                    if entry.index != before.0 + 1 {
                        return invalid(format!(
                            "invalid update from the leader: INDEX of an entry is {}; expected {}",
                            entry.index,
                            before.0 + 1
                        ));
                    }
                    if entry.term < before.1.max(1) || entry.term > term {
                        return invalid(format!(
                            "invalid update from the leader: TERM of entry {} is out of order",
                            entry.index
                        ));
                    }
                    before = (entry.index, entry.term);
                }
                if *leader_commit > MAX_INDEX {
                    return invalid("invalid update from the leader: LEADER_COMMIT is too large");
                }
                if term >= raft.term && prev_index >= committed {
                    let agreed = log.term_at(committed).unwrap_or_default();
                    if prev_term < agreed || (prev_index == committed && prev_term != agreed) {
                        return invalid("invalid update from the leader: PREV_LOG_TERM contradicts a committed entry");
                    }
                }
                Ok(MessageVerdict::Accept)
            }
            AgreeKind::Heartbeat { leader_commit, context } => {
                if term >= raft.term && *leader_commit > log.last() {
                    let last = log.last();
                    return invalid(format!(
                        "invalid heartbeat from the leader: LEADER_COMMIT is {leader_commit}; expected at most {last}"
                    ));
                }
                self.validate_context(context.as_deref())
            }
            AgreeKind::Snapshot { last_index, last_term, members, offset, data, done } => {
                if term < raft.term {
                    return Ok(MessageVerdict::Drop);
                }
                if *last_index == 0 || *last_index > MAX_INDEX || *last_term == 0 || *last_term > term {
                    return invalid(
                        "the leader sent cluster state with an invalid LAST_INCLUDED_INDEX or LAST_INCLUDED_TERM",
                    );
                }
                if let Some(why) = invalid_sets(members) {
                    return invalid(why);
                }
                let end = usize::try_from(*offset).ok().and_then(|offset| offset.checked_add(data.len()));
                if data.len() > AGREE_BYTES || end.is_none_or(|end| end > MAX_SNAPSHOT_BYTES) {
                    return invalid("the cluster state sent by the leader is too large (OFFSET and DATA)");
                }
                if data.is_empty() && !done {
                    return invalid("the leader sent an invalid part of the cluster state: DATA is empty");
                }
                if *last_index <= committed && log.term_at(*last_index).is_some_and(|mine| mine != *last_term) {
                    return invalid(
                        "the leader sent invalid cluster state: LAST_INCLUDED_TERM contradicts a committed entry",
                    );
                }
                Ok(MessageVerdict::Accept)
            }
        }
    }

    fn validate_answer(&self, answer: &AgreeAnswer) -> Result<MessageVerdict, RaftRefusal> {
        let raft = &self.raw.raft;
        let term = answer.envelope.term;
        if term > raft.term {
            return match &answer.kind {
                AgreeAnswerKind::Piece { .. } => Ok(MessageVerdict::Drop),
                AgreeAnswerKind::Append { .. } => Ok(MessageVerdict::Accept),
                AgreeAnswerKind::Heartbeat { context, .. } => self.validate_context(context.as_deref()),
            };
        }
        if term < raft.term || raft.leader_id != self.me.0 {
            return Ok(MessageVerdict::Drop);
        }
        let last = self.raw.store().last();
        match &answer.kind {
            AgreeAnswerKind::Append { success, match_index, hint, commit_index } => {
                if *match_index > last || *commit_index > last {
                    return invalid(format!(
                        "a master confirmed more than the leader's {last} updates (MATCH_INDEX or COMMIT_INDEX)"
                    ));
                }
                if *success != hint.is_none() {
                    return invalid("invalid reply to the leader: HINT_INDEX and HINT_TERM belong only in refusals");
                }
                if hint.is_some_and(|(index, hinted)| index > *match_index || hinted > term) {
                    return invalid("invalid reply to the leader: HINT_INDEX or HINT_TERM is too large");
                }
                Ok(MessageVerdict::Accept)
            }
            AgreeAnswerKind::Heartbeat { context, commit_index } => {
                if *commit_index > last {
                    return invalid(format!("a master confirmed more than the leader's {last} updates (COMMIT_INDEX)"));
                }
                self.validate_context(context.as_deref())
            }
            AgreeAnswerKind::Piece { .. } => Ok(MessageVerdict::Accept),
        }
    }

    fn validate_context(&self, context: Option<&str>) -> Result<MessageVerdict, RaftRefusal> {
        match context.is_some_and(|context| context.len() > MAX_CONTEXT) {
            true => invalid(format!("invalid heartbeat: CONTEXT is longer than {MAX_CONTEXT} bytes")),
            false => Ok(MessageVerdict::Accept),
        }
    }
}

/// Why these voter sets are invalid. `None` if they are valid.
pub(super) fn invalid_sets(sets: &VoterSets) -> Option<String> {
    let fields = [
        ("VOTERS", &sets.voters),
        ("LEARNERS", &sets.learners),
        ("VOTERS_OUTGOING", &sets.voters_outgoing),
        ("LEARNERS_NEXT", &sets.learners_next),
    ];
    for (name, ids) in fields {
        if ids.iter().any(|id| id.0 == 0) || !ids.is_sorted_by(|one, next| one < next) {
            return Some(format!("the member list {name} must be positive numbers in ascending order"));
        }
        if ids.len() > MAX_MEMBERS {
            return Some(format!("the member list {name} has more than {MAX_MEMBERS} entries"));
        }
    }
    let has = |ids: &[RaftId], id: &RaftId| ids.binary_search(id).is_ok();
    if sets.voters.is_empty() {
        return Some("VOTERS is empty".to_owned());
    }
    if sets.learners.iter().any(|id| has(&sets.voters, id) || has(&sets.voters_outgoing, id)) {
        return Some("LEARNERS vote".to_owned());
    }
    if sets.learners_next.iter().any(|id| !has(&sets.voters_outgoing, id) || has(&sets.voters, id)) {
        return Some("invalid member lists: LEARNERS_NEXT must be in VOTERS_OUTGOING and not in VOTERS".to_owned());
    }
    (sets.auto_leave && sets.voters_outgoing.is_empty()).then(|| "AUTO_LEAVE requires VOTERS_OUTGOING".to_owned())
}

/// Whether the leader `me` may propose this change of the voters.
pub(super) fn validate_change(change: &VoterChange, sets: &VoterSets, me: RaftId) -> Result<(), RaftRefusal> {
    let VoterChange { add_voters, add_learners, remove } = change;
    if !sets.voters_outgoing.is_empty() {
        return Err(RaftRefusal::TryLater("another change of the voting masters is in progress"));
    }
    let mut named = BTreeSet::new();
    for id in add_voters.iter().chain(add_learners).chain(remove) {
        if id.0 == 0 || !named.insert(*id) {
            return invalid(format!("invalid membership change: the id {id} is 0 or appears twice"));
        }
    }
    if named.is_empty() {
        return invalid("the membership change has no effect");
    }
    if add_learners.contains(&me) || remove.contains(&me) {
        return Err(RaftRefusal::TryLater("the leader must hand over the leadership first"));
    }
    let votes = |id: &RaftId| sets.voters.contains(id);
    let learns = |id: &RaftId| sets.learners.contains(id);
    if let Some(id) = add_voters.iter().find(|id| votes(id)) {
        return invalid(format!("master {id} is already a voter"));
    }
    if let Some(id) = add_learners.iter().find(|id| learns(id)) {
        return invalid(format!("master {id} is already a non-voting member"));
    }
    if let Some(id) = remove.iter().find(|id| !votes(id) && !learns(id)) {
        return invalid(format!("master {id} is not a member of the group"));
    }
    let voters = sets.voters.iter().filter(|id| !named.contains(id)).count() + add_voters.len();
    let learners = sets.learners.iter().filter(|id| !named.contains(id)).count() + add_learners.len();
    if voters > MAX_VOTERS && voters > sets.voters.len() {
        return invalid(format!("a group cannot have more than {MAX_VOTERS} voters"));
    }
    if voters + learners > MAX_MEMBERS && voters + learners > sets.voters.len() + sets.learners.len() {
        return invalid(format!("a group cannot have more than {MAX_MEMBERS} members"));
    }
    Ok(())
}
