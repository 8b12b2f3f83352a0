//! Answers client requests once their ledger entry is committed, their read is confirmed, or they are refused.

use std::time::Duration;

use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Admission, Body, ErrorCode, Lease, LeaseAction, LedgerEntry, MembersAction, RaftId, Setting, SettingsAnswer,
};

use super::pending::{PendingRequest, ProposalOutcome, REQUEST_TIMEOUT};
use super::state_machine::ConsensusGroup;
use crate::ledger::{ApplyResult, LedgerRefusal};

impl ConsensusGroup {
    /// Answers the requests that were waiting for a newly committed entry.
    pub(super) fn answer_committed(&mut self, entry: &LedgerEntry, applied: &ApplyResult, now: Time) {
        for outcome in self.requests.on_committed(entry.index, entry.term) {
            match outcome {
                // Another leader's entry has this index, so the request was not executed. Try again.
                ProposalOutcome::Displaced(pending) => self.dispatch(pending, now),
                ProposalOutcome::Committed(pending) => self.answer_done(pending, entry.index, applied, now),
            }
        }
    }

    fn answer_done(&mut self, pending: PendingRequest, index: u64, applied: &ApplyResult, now: Time) {
        if let ApplyResult::Refused(refusal) = applied {
            return self.refuse_or_wait(pending, refusal, now);
        }
        let PendingRequest { reply, body, sender_gone, is_forwarded, .. } = pending;
        match (&body, applied) {
            (Body::Settings(query), _) => {
                let setting =
                    Setting { name: query.name.clone().unwrap_or_default(), value: query.value.clone(), index };
                let answer = SettingsAnswer { index, local: false, settings: vec![setting] };
                self.answer(reply, Body::SettingsAnswer(Box::new(answer)));
            }
            (Body::Lease(_), ApplyResult::Granted(lease)) => {
                // If the holder asks again for a lease that it has, it gets the same grant, on which it may already
                // rely. So only a new grant may be revoked when the client disconnects.
                let is_new = lease.fence == index;
                if is_new && is_forwarded {
                    self.requests.record_grant(&lease.name, &reply, index);
                }
                self.answer_lease(reply, lease.clone());
                if is_new && sender_gone {
                    self.revoke_undelivered(&lease.name, index, now);
                }
            }
            (Body::Lease(request), _) => self.answer_current_lease(reply, &request.name),
            (Body::AppChange(change), _) => self.answer_app_change(reply, change, Vec::new()),
            (Body::LoanAction(action), _) => self.loan_done(reply, action, index),
            (Body::Members(action), ApplyResult::Admitted(raft_id)) => {
                let (Some(active), MembersAction::Admit(_)) = (&self.active, &**action) else { return };
                let group_id = active.membership.group_id.clone();
                let key = active.membership.key.clone();
                let members = self.members().into_iter().map(|(member, _)| member).collect();
                self.answer(reply, Body::Admission(Box::new(Admission { group_id, raft_id: *raft_id, key, members })));
            }
            (Body::Members(action), _) => {
                let word = if matches!(**action, MembersAction::Remove { .. }) { "REMOVE" } else { "MEMBERS" };
                self.members_done(reply, word, Some(index), "the members have agreed".to_owned());
            }
            _ => {}
        }
    }

    pub(super) fn answer_lease(&mut self, reply: Reply, lease: Lease) {
        let lease = self.client_lease(lease);
        self.answer(reply, Body::LeaseAnswer(Box::new(lease)));
    }

    /// Answers with a lease's current state. A lease that is not in the ledger is reported as free, with no scheduled
    /// run recorded (`tick` 0).
    pub(super) fn answer_current_lease(&mut self, reply: Reply, name: &str) {
        let free = || Lease { name: name.to_owned(), holder: None, fence: 0, ttl: Duration::ZERO, tick: 0 };
        self.answer_lease(reply, self.ledger().lease(name).unwrap_or_else(free));
    }

    /// Refuses a request now, unless it can wait for the lease.
    pub(super) fn refuse_or_wait(&mut self, pending: PendingRequest, refusal: &LedgerRefusal, now: Time) {
        let may_wait = matches!(pending.lease(), Some((_, LeaseAction::Acquire { wait, .. })) if !wait.is_zero());
        let waits = may_wait && !pending.sender_gone && matches!(refusal, LedgerRefusal::Held(_));
        let leads = self.active.as_ref().is_some_and(|active| active.is_leader());
        // The deadline is the client's waiting time plus `REQUEST_TIMEOUT` for finding a leader. The leader has been
        // found, so subtract that allowance.
        let until = pending.until - REQUEST_TIMEOUT;
        if waits && leads && until > now {
            return self.requests.await_lease(PendingRequest { until, ..pending });
        }
        let (code, detail) = self.explain(refusal);
        self.refuse(&pending, code, &detail);
    }

    pub(super) fn explain(&self, refusal: &LedgerRefusal) -> (ErrorCode, String) {
        let held_by = |lease: &Lease| {
            let Lease { holder, fence, .. } = self.client_lease(lease.clone());
            format!("held by `{}` with fence {fence}", holder.as_deref().unwrap_or("nobody"))
        };
        match refusal {
            LedgerRefusal::Held(lease) => (ErrorCode::Held, format!("`{}` is {}", lease.name, held_by(lease))),
            LedgerRefusal::GrantEnded { lease: Some(lease) } => {
                let detail = format!("the lock expired or was released; `{}` is now {}", lease.name, held_by(lease));
                (ErrorCode::Over, detail)
            }
            LedgerRefusal::GrantEnded { lease: None } => {
                (ErrorCode::Over, "the lock expired or was released, and nobody holds it now".to_owned())
            }
            LedgerRefusal::Claimed { tick } => (
                ErrorCode::Claimed,
                format!("the scheduled run with TICK {tick} was already claimed, so it must not start again"),
            ),
            LedgerRefusal::Full(why) => (ErrorCode::Busy, why.clone()),
            LedgerRefusal::Contradicts(why) => (ErrorCode::BadField, why.clone()),
        }
    }

    /// Continues a request once a majority has confirmed that this node was the leader when it arrived.
    pub(super) fn on_leadership_confirmed(&mut self, tag: u64, now: Time) {
        let Some(pending) = self.requests.take_confirmed(tag) else { return };
        match &pending.body {
            Body::Settings(query) if query.name.is_none() || query.value.is_none() => {
                self.show_settings(&pending, false)
            }
            Body::LeaseQuestion { after, .. } => self.show_leases(pending.reply, after.as_deref(), false),
            Body::Lease(request) => match &request.action {
                LeaseAction::Renew { holder, fence } => match self.renew(&request.name, holder, *fence, now) {
                    Ok(lease) => self.answer_lease(pending.reply, lease),
                    Err(refusal) => self.refuse_or_wait(pending, &refusal, now),
                },
                _ => self.execute_as_leader(pending, true, now),
            },
            // Re-evaluate the request against the current ledger.
            _ => self.execute_as_leader(pending, true, now),
        }
    }

    fn renew(&mut self, name: &str, holder: &str, fence: u64, now: Time) -> Result<Lease, LedgerRefusal> {
        let grant = self.grant_index(name, fence);
        let lease = self.ledger().lease(name);
        let mut renewed = || self.active.as_mut().is_some_and(|active| active.clock.renew(name, grant, now).is_ok());
        match lease {
            Some(lease) if lease.fence == grant && lease.holder.as_deref() == Some(holder) && renewed() => Ok(lease),
            lease => Err(LedgerRefusal::GrantEnded { lease }),
        }
    }

    /// Answers a pending request to transfer the leadership.
    pub(super) fn answer_transfer(&mut self, leader: Option<RaftId>) {
        let Some((pending, wanted)) = self.requests.take_transfer() else { return };
        let who = leader.map(|leader| self.member_label(leader)).unwrap_or_default();
        if leader == Some(wanted) {
            return self.members_done(pending.reply, "LEAD", None, format!("{who} leads now"));
        }
        let detail = format!("{who} is now the leader, not the requested member; try again");
        self.refuse(&pending, ErrorCode::Busy, &detail);
    }
}
