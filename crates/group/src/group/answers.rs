//! Answers to requests after their entry was committed, confirmed or refused.

use std::time::Duration;

use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Admission, Body, ErrorCode, Lease, LeaseAction, LedgerEntry, MembersAction, RaftId, Setting, SettingsAnswer,
};

use super::pending::{Fate, PATIENCE, PendingRequest};
use super::state_machine::Group;
use crate::ledger::{Applied, Refusal};

impl Group {
    /// An entry was committed: answers the request for it.
    pub(super) fn answer_agreed(&mut self, entry: &LedgerEntry, applied: &Applied, now: Time) {
        for fate in self.requests.agreed(entry.index, entry.term) {
            match fate {
                // Another leader's entry has this index, so the request was not executed. Try again.
                Fate::Displaced(pending) => self.dispatch(pending, now),
                Fate::Agreed(pending) => self.answer_done(pending, entry.index, applied, now),
            }
        }
    }

    fn answer_done(&mut self, pending: PendingRequest, index: u64, applied: &Applied, now: Time) {
        if let Applied::Refused(refusal) = applied {
            return self.refused_or_waits(pending, refusal, now);
        }
        let PendingRequest { reply, body, is_gone, by_member, .. } = pending;
        match (&body, applied) {
            (Body::Settings(query), _) => {
                let setting =
                    Setting { name: query.name.clone().unwrap_or_default(), value: query.value.clone(), index };
                let answer = SettingsAnswer { index, local: false, settings: vec![setting] };
                self.answer(reply, Body::SettingsAnswer(Box::new(answer)));
            }
            (Body::Lease(_), Applied::Granted(lease)) => {
                // If the ledger repeats an earlier grant, its holder may know of it already.
                let is_new = lease.fence == index;
                if is_new && by_member {
                    self.requests.granted(&lease.name, &reply, index);
                }
                self.answer_lease(reply, lease.clone());
                if is_new && is_gone {
                    self.give_back(&lease.name, index, now);
                }
            }
            (Body::Lease(request), _) => self.answer_current_lease(reply, &request.name),
            (Body::FleetChange(change), _) => self.app_changed(reply, change, Vec::new()),
            (Body::LoanAction(action), _) => self.loan_done(reply, action, index),
            (Body::Members(action), Applied::Admitted(raft_id)) => {
                let (Some(active), MembersAction::Admit(admit)) = (&mut self.active, &**action) else { return };
                active.versions.insert(*raft_id, admit.ledger);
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
        let lease = self.shown(lease);
        self.answer(reply, Body::LeaseAnswer(Box::new(lease)));
    }

    /// Answers with a lease as it is now. One that the ledger lacks is free and has no claimed tick.
    pub(super) fn answer_current_lease(&mut self, reply: Reply, name: &str) {
        let free = || Lease { name: name.to_owned(), holder: None, fence: 0, ttl: Duration::ZERO, tick: 0 };
        self.answer_lease(reply, self.ledger().lease(name).unwrap_or_else(free));
    }

    /// Refuses a request now, unless it can wait for the lease.
    pub(super) fn refused_or_waits(&mut self, pending: PendingRequest, refusal: &Refusal, now: Time) {
        let may_wait = matches!(pending.lease(), Some((_, LeaseAction::Acquire { wait, .. })) if !wait.is_zero());
        let waits = may_wait && !pending.is_gone && matches!(refusal, Refusal::Held(_));
        let leads = self.active.as_ref().is_some_and(|active| active.leads());
        // Until now the deadline included time to find a leader. Remove that part.
        let until = pending.until - PATIENCE;
        if waits && leads && until > now {
            return self.requests.await_lease(PendingRequest { until, ..pending });
        }
        let (code, detail) = self.explain(refusal);
        self.refuse(&pending, code, &detail);
    }

    pub(super) fn explain(&self, refusal: &Refusal) -> (ErrorCode, String) {
        match refusal {
            Refusal::Held(lease) => {
                let lease = self.shown(lease.clone());
                let holder = lease.holder.as_deref().unwrap_or("nobody");
                (ErrorCode::Held, format!("`{}` is held by `{holder}` with fence {}", lease.name, lease.fence))
            }
            Refusal::Over { lease: Some(lease) } => {
                let lease = self.shown(lease.clone());
                let holder = lease.holder.as_deref().unwrap_or("nobody");
                let detail = format!(
                    "the lease has ended for this holder; `{}` is now held by `{holder}` with fence {}",
                    lease.name, lease.fence
                );
                (ErrorCode::Over, detail)
            }
            Refusal::Over { lease: None } => {
                (ErrorCode::Over, "the lease has ended for this holder, and nobody holds it now".to_owned())
            }
            Refusal::Claimed { tick } => (ErrorCode::Claimed, format!("tick {tick} was claimed before")),
            Refusal::Full(why) => (ErrorCode::Busy, why.clone()),
            Refusal::Contradicts(why) => (ErrorCode::BadField, why.clone()),
        }
    }

    /// A majority has confirmed that this node led when the request came.
    pub(super) fn confirmed(&mut self, mark: u64, now: Time) {
        let Some(pending) = self.requests.confirmed(mark) else { return };
        match &pending.body {
            Body::Settings(query) if query.name.is_none() || query.value.is_none() => {
                self.show_settings(&pending, false)
            }
            Body::LeaseQuestion { after, .. } => self.show_leases(pending.reply, after.as_deref(), false),
            Body::Lease(request) => match &request.action {
                LeaseAction::Renew { holder, fence } => match self.renew(&request.name, holder, *fence, now) {
                    Ok(lease) => self.answer_lease(pending.reply, lease),
                    Err(refusal) => self.refused_or_waits(pending, &refusal, now),
                },
                _ => self.lead(pending, true, now),
            },
            // Judge the request again, with the current ledger.
            _ => self.lead(pending, true, now),
        }
    }

    fn renew(&mut self, name: &str, holder: &str, fence: u64, now: Time) -> Result<Lease, Refusal> {
        let grant = self.grant(name, fence);
        let lease = self.ledger().lease(name);
        let mut renewed = || self.active.as_mut().is_some_and(|active| active.clock.renewed(name, grant, now).is_ok());
        match lease {
            Some(lease) if lease.fence == grant && lease.holder.as_deref() == Some(holder) && renewed() => Ok(lease),
            lease => Err(Refusal::Over { lease }),
        }
    }

    /// Answers a request for another leader.
    pub(super) fn answer_transfer(&mut self, leader: Option<RaftId>) {
        let Some((pending, wanted)) = self.requests.take_transfer() else { return };
        let who = leader.map(|leader| self.called(leader)).unwrap_or_default();
        if leader == Some(wanted) {
            return self.members_done(pending.reply, "LEAD", None, format!("{who} leads now"));
        }
        let detail = format!("{who} leads now, not the requested member; ask again");
        self.refuse(&pending, ErrorCode::Busy, &detail);
    }
}
