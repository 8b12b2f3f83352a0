//! Routes and executes requests to the consensus group.
//!
//! Any member accepts any request. The leader executes it. Other members forward it to the leader and pass the answer
//! back. A forwarded request is not forwarded again: it is refused, and the first member asks the next leader.

use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Body, Command, ErrorAnswer, ErrorCode, GroupRole, LeaseAction, LeaseRequest, MAX_LEASE_WAIT, MembersAction,
    MembersDone, Message, NewMember, Permission, RaftId, RequestId, ServerId, Status,
};

use super::active_member::ActiveMember;
use super::fences::TickClaim;
use super::pending::{MAX_WAITING, PendingRequest, REQUEST_TIMEOUT, WaitingFor, is_forwarded};
use super::quotas::{MAX_CLIENT_LEASES, max_pending};
use super::state_machine::ConsensusGroup;
use crate::election::RaftRefusal;
use crate::ledger::{LedgerRefusal, is_reserved};

/// The number of members that are listed for an ambiguous name.
const MAX_CANDIDATES: usize = 8;

impl ConsensusGroup {
    /// Handles a request of a client, or one that a member has forwarded.
    pub fn on_request(&mut self, link: LinkId, reply: Reply, body: Body, now: Time) {
        // Recognise a forwarded request by its `ID`, because the sender is not enough: a member also sends requests of
        // its own, such as to join again, and those may still be forwarded.
        let forwarded = reply.id.as_ref().is_some_and(is_forwarded);
        let by_member = forwarded && self.active.as_ref().is_some_and(|active| active.proofs.identity(link).is_some());
        if body.permission() == Permission::Read && self.missing_voters(now).is_none() {
            // Commands such as `why` read the leases of any group, which shows no need for its majority.
            self.is_leader_of_interest = true;
        } else {
            self.is_in_use |= !matches!(&body, Body::Members(action) if matches!(**action, MembersAction::Admit(_)));
        }
        let until = now + REQUEST_TIMEOUT;
        let mut pending = PendingRequest {
            reply,
            body,
            until,
            is_forwarded: by_member,
            may_have_executed: false,
            sender_gone: false,
        };
        match pending.lease() {
            Some((name, LeaseAction::Cancel { .. })) => return self.cancel(pending.reply.clone(), name, now),
            Some((_, LeaseAction::Acquire { wait, .. })) => pending.until = until + (*wait).min(MAX_LEASE_WAIT),
            _ => {}
        }
        if matches!(pending.body, Body::LoanAction(_)) && !by_member && link != LinkId::OWN {
            let detail =
                "only masters of this group may send this request, and this connection has not authenticated as one";
            return self.refuse(&pending, ErrorCode::NotAMember, detail);
        }
        let name = match &pending.body {
            Body::Settings(query) => query.name.as_deref(),
            _ => pending.lease().map(|(name, _)| name),
        };
        if name.is_some_and(is_reserved) {
            return self.refuse(
                &pending,
                ErrorCode::BadField,
                "this name is reserved for apps; choose another, or use `mutirao app` to change an app",
            );
        }
        if self.requests.len() >= max_pending(&pending) {
            let detail = format!("{MAX_WAITING} requests are already waiting for the group; try again later");
            return self.refuse(&pending, ErrorCode::Busy, &detail);
        }
        self.dispatch(pending, now);
        self.apply_raft_actions(now);
    }

    /// Executes, forwards, queues or refuses a request.
    pub(super) fn dispatch(&mut self, pending: PendingRequest, now: Time) {
        if pending.sender_gone {
            return self.refuse(&pending, ErrorCode::Held, "the client that requested the lock disconnected");
        }
        match &pending.body {
            Body::Settings(query) if query.local && query.value.is_none() => {
                return self.show_settings(&pending, true);
            }
            Body::LeaseQuestion { local: true, after } => {
                return self.show_leases(pending.reply, after.as_deref(), true);
            }
            Body::Members(action) if is_local_action(action) => return self.execute_locally(pending, now),
            _ => {}
        }
        let Some(active) = &self.active else {
            let detail = format!("this node has no group yet: {}", self.wait_reason);
            return self.refuse(&pending, ErrorCode::NoGroup, &detail);
        };
        if active.duplicate_until.is_some() {
            return self.refuse(&pending, ErrorCode::NoLeader, &self.duplicate_id_text());
        }
        if let Some(missing) = self.missing_voters(now) {
            if self.may_refound(&missing) {
                return self.refound(pending, now);
            }
            let mut detail = self.no_quorum_text(&missing);
            if let Body::Members(action) = &pending.body
                && let MembersAction::Admit(admit) = &**action
                && active.ledger.member_by_state(&admit.state_id).is_none()
                && active.ledger.members().any(|(id, it)| missing.contains(&id) && it.address == admit.address)
            {
                detail = format!(
                    "`{}` was started again without its state, so it is a new member, which only a majority can \
                     admit; {detail}",
                    admit.name
                );
            }
            return self.refuse(&pending, ErrorCode::NoQuorum, &detail);
        }
        if active.is_leader() {
            return self.execute_as_leader(pending, false, now);
        }
        match active.leader_link() {
            _ if pending.is_forwarded => self.refuse(&pending, ErrorCode::NoLeader, "this member is not the leader"),
            None => self.requests.hold(pending),
            Some(link) => {
                let body = pending.body.clone();
                let id = self.requests.forward(link, pending);
                self.out.send(link, Message { id, body });
            }
        }
    }

    /// Handles the leader's answer to a forwarded request.
    pub fn on_forwarded_answer(&mut self, link: LinkId, id: &RequestId, body: Body, now: Time) {
        let Some(pending) = self.requests.take_answered(link, id) else { return };
        match &body {
            // The node no longer leads and has done nothing, so ask the next leader.
            Body::Error(error) if error.code == ErrorCode::NoLeader && now < pending.until => {
                // If the next leader is already known, no later event would resend the request.
                let leader = self.active.as_ref().and_then(|active| active.leader_link());
                if leader.is_some_and(|leader| leader != link) {
                    self.dispatch(pending, now);
                } else {
                    self.requests.hold(pending);
                }
            }
            Body::Error(error) if pending.may_have_executed => self.refuse(&pending, error.code.clone(), &error.detail),
            Body::Error(error) => {
                self.cancel_leave(&pending, &error.code);
                let error = ErrorAnswer { task: pending.body.task().to_owned(), ..(**error).clone() };
                self.answer(pending.reply, Body::Error(Box::new(error)));
            }
            _ => self.answer(pending.reply, body),
        }
        // Retry the queued requests now only if this node is the leader itself. Otherwise they would go to the node
        // that has just denied being the leader, so they wait until the leader changes.
        if self.role() == GroupRole::Leader {
            self.dispatch_held(now);
        }
        self.apply_raft_actions(now);
    }

    /// Dispatches the requests that were waiting for a leader.
    pub(super) fn dispatch_held(&mut self, now: Time) {
        for pending in self.requests.take_held() {
            self.dispatch(pending, now);
        }
    }

    /// Handles a forwarded request whose link to the leader has closed. If it is safe to retry, it waits for the next
    /// leader.
    pub(super) fn on_leader_link_lost(&mut self, pending: PendingRequest, now: Time) {
        if is_safe_to_retry(&pending.body) && now < pending.until {
            let may_have_executed = pending.may_have_executed || is_change(&pending.body);
            return self.requests.hold(PendingRequest { may_have_executed, ..pending });
        }
        let detail = "lost contact with the leader, which may have executed the request; check before you repeat it";
        self.refuse(&pending, ErrorCode::Lost, detail);
    }

    /// Executes a request as leader. `confirmed` means that the ledger contains everything that was committed when the
    /// request came.
    ///
    /// A refusal based on the ledger requires confirmed leadership. Otherwise another node might already be the leader,
    /// or earlier entries might not be applied yet, and a client that got OVER would stop work that it is entitled to
    /// do.
    pub(super) fn execute_as_leader(&mut self, pending: PendingRequest, confirmed: bool, now: Time) {
        if let Some((name, LeaseAction::Acquire { .. })) = pending.lease()
            && !pending.may_have_executed
            && self.exceeds_lease_quota(name)
        {
            let detail = format!("clients hold {MAX_CLIENT_LEASES} locks, which is the limit; try again later");
            return self.refuse(&pending, ErrorCode::Busy, &detail);
        }
        let Some(active) = &mut self.active else { return };
        let command = match &pending.body {
            Body::Settings(query) => match (&query.name, &query.value) {
                (Some(name), Some(value)) => Command::Set { name: name.clone(), value: value.clone() },
                _ => return self.confirm_leadership(pending, now),
            },
            Body::LeaseQuestion { .. } => return self.confirm_leadership(pending, now),
            Body::Apps(_) | Body::AppChange(_) | Body::AppLogs(_) | Body::AppSync(_) => {
                return if confirmed {
                    self.execute_app_request(pending, now)
                } else {
                    self.confirm_leadership(pending, now)
                };
            }
            Body::Lease(request) => {
                // Fencing tokens depend on all committed entries, so a new leader must apply those first.
                if !confirmed && !active.engine.is_current() {
                    return self.confirm_leadership(pending, now);
                }
                let name = request.name.clone();
                match &request.action {
                    LeaseAction::Acquire { holder, ttl, .. } => {
                        Command::Acquire { name, holder: holder.clone(), ttl: *ttl, ahead: self.fence_offset(now) }
                    }
                    LeaseAction::Renew { .. } | LeaseAction::Cancel { .. } => {
                        return self.confirm_leadership(pending, now);
                    }
                    LeaseAction::Release { holder, fence } | LeaseAction::Tick { holder, fence, .. }
                        if active.ledger.lease(&name).is_none_or(|it| it.holder.as_ref() != Some(holder)) =>
                    {
                        if !confirmed {
                            return self.confirm_leadership(pending, now);
                        }
                        let detail = format!(
                            "`{holder}` does not hold the lock `{name}`, and its fencing token {fence} has expired"
                        );
                        return self.refuse(&pending, ErrorCode::Over, &detail);
                    }
                    LeaseAction::Release { fence, .. } => {
                        Command::Release { fence: self.grant_index(&name, *fence), name }
                    }
                    LeaseAction::Tick { fence, tick, back, .. } => {
                        let fence = self.grant_index(&name, *fence);
                        let tick = *tick;
                        match self.classify_tick(&name, tick, now) {
                            TickClaim::TooFarAhead(_) => return self.requests.delay(pending, now),
                            TickClaim::Next if *back => Command::Tick { name, fence, tick, back: true },
                            TickClaim::Next => Command::Tick { name, fence, tick, back: false },
                            TickClaim::Rewind => Command::Tick { name, fence, tick, back: true },
                        }
                    }
                }
            }
            Body::Members(action) => match &**action {
                MembersAction::Admit(admit) if admit.group != self.own.group => {
                    let detail = format!(
                        "the request is to join GROUP `{}`, but this group is `{}`",
                        admit.group, self.own.group
                    );
                    return self.refuse(&pending, ErrorCode::BadField, &detail);
                }
                MembersAction::Admit(admit) => Command::Admit(NewMember {
                    server_id: admit.server_id.clone(),
                    state_id: admit.state_id.clone(),
                    name: admit.name.clone(),
                    address: admit.address.clone(),
                }),
                MembersAction::Remove { server_id, force } => match self.removal_command(server_id, *force) {
                    Ok(command) => command,
                    Err((code, detail)) => return self.refuse(&pending, code, &detail),
                },
                MembersAction::Lead { server_id } => return self.transfer(pending.clone(), server_id, now),
                MembersAction::Leave | MembersAction::Join { .. } | MembersAction::Recover { .. } => return,
            },
            Body::LoanAction(action) => match self.loan_command(action) {
                Ok(command) => command,
                Err((code, detail)) => return self.refuse(&pending, code, &detail),
            },
            _ => return,
        };
        // Round the values now, because the ledger validates the rounded command.
        let command = command.rounded();
        let Some(active) = &mut self.active else { return };
        // Check the command against the ledger before proposing it, unless a previous leader may already have put it in
        // the log. In that case only the order of the log can decide its outcome.
        if !pending.may_have_executed
            && let Err(refusal) = active.ledger.check(&command)
        {
            return if confirmed {
                self.refuse_or_wait(pending, &refusal, now)
            } else {
                self.confirm_leadership(pending, now)
            };
        }
        // Hold the request while a second voter is being added. The sole voter could still commit it alone, but
        // `unused_pair` relies on the second voter having every entry that is committed after its promotion.
        if active.pending_change.is_some_and(|index| index > active.ledger.index()) && active.voters().len() == 1 {
            return self.requests.hold(pending);
        }
        let removes = matches!(command, Command::Remove { .. });
        match active.engine.propose(command, now) {
            Ok((index, term)) => {
                if removes {
                    active.pending_change = Some(index);
                }
                self.requests.propose(index, term, pending);
            }
            Err(RaftRefusal::NotLeader) => self.requests.hold(pending),
            Err(RaftRefusal::TryLater(why)) => self.refuse(&pending, ErrorCode::Busy, why),
            Err(RaftRefusal::Invalid(why)) => self.refuse(&pending, ErrorCode::BadField, &why),
        }
    }

    /// Resolves an id, a short id or a name to one member, and refuses a word that fits different masters. A master
    /// that has lost its state is listed once for each start, with the same id or at the same address. Of those,
    /// `prefers_alive` selects the reachable one or an unreachable one.
    fn find_member<'a>(
        &self,
        active: &'a ActiveMember,
        word: &ServerId,
        prefers_alive: bool,
    ) -> Result<(RaftId, &'a NewMember), (ErrorCode, String)> {
        let named = active.named(word);
        let first = *named.first().ok_or_else(|| (ErrorCode::NotFound, no_such_member(word)))?;
        let status = |raft_id| active.status(raft_id, &self.view, &self.own.server_id);
        if named.iter().any(|(_, it)| it.server_id != first.1.server_id && it.address != first.1.address) {
            let describe = |(raft_id, it): &(RaftId, &NewMember)| {
                format!("{} at {} ({})", it.server_id, it.address, status(*raft_id).as_str())
            };
            let candidates = Vec::from_iter(named.iter().take(MAX_CANDIDATES).map(describe)).join(" or ");
            let detail = format!("{} members are called `{word}`; expected an id, such as {candidates}", named.len());
            return Err((ErrorCode::BadField, detail));
        }
        Ok(named.into_iter().find(|(id, _)| (status(*id) == Status::Alive) == prefers_alive).unwrap_or(first))
    }

    /// Creates the command that removes a member, or the reason why it cannot be removed.
    fn removal_command(&self, server_id: &ServerId, force: bool) -> Result<Command, (ErrorCode, String)> {
        let Some(active) = &self.active else {
            return Err((ErrorCode::NoGroup, "this node is not in a consensus group".to_owned()));
        };
        let (raft_id, member) = &self.find_member(active, server_id, false)?;
        if active.status(*raft_id, &self.view, &self.own.server_id) == Status::Alive && !force {
            let detail = format!(
                "member `{}` is ALIVE; run `mutirao member leave` on it, or remove it with FORCE true",
                member.name
            );
            return Err((ErrorCode::WrongState, detail));
        }
        if active.ledger.members().count() == 1 {
            let detail = "the only member cannot be removed; to discard all its state, restart it once with --fresh";
            return Err((ErrorCode::WrongState, detail.to_owned()));
        }
        // A change in progress may make this member the last voter.
        if active.pending_change.is_some_and(|index| index > active.ledger.index()) {
            return Err((ErrorCode::Busy, "another change of members is in progress; try again".to_owned()));
        }
        let voters = active.voters();
        let others = voters.iter().filter(|id| *id != raft_id && active.ledger.member(**id).is_some());
        if voters.contains(raft_id) && others.count() == 0 {
            let detail = format!(
                "`{}` is the only voter, so it cannot be removed yet; another member gets a vote once it has \
                 caught up and been ALIVE for {} s",
                member.name,
                Seconds(self.timeout * 3)
            );
            return Err((ErrorCode::WrongState, detail));
        }
        Ok(Command::Remove { raft_id: *raft_id, reason: "removed by an administrator".to_owned() })
    }

    /// Transfers the leadership. The answer is sent when the other member leads.
    fn transfer(&mut self, pending: PendingRequest, server_id: &ServerId, now: Time) {
        let Some(active) = &self.active else { return };
        let (raft_id, name) = match self.find_member(active, server_id, true) {
            Ok((raft_id, member)) => (raft_id, member.name.clone()),
            Err((code, detail)) => return self.refuse(&pending, code, &detail),
        };
        let Some(active) = &mut self.active else { return };
        if raft_id == active.membership.raft_id {
            return self.members_done(pending.reply, "LEAD", None, format!("`{name}` is already the leader"));
        }
        if !active.voters().contains(&raft_id) {
            let detail = format!(
                "`{name}` cannot lead: it has no vote yet, and gets one after being ALIVE for three times \
                 --timeout (sooner in a group of three)"
            );
            return self.refuse(&pending, ErrorCode::WrongState, &detail);
        }
        match active.engine.transfer(raft_id, now) {
            Ok(()) => self.requests.hold_transfer(pending, raft_id),
            Err(refused) => self.refuse(&pending, ErrorCode::Busy, &refused.to_string()),
        }
    }

    /// Executes the requests that this node handles itself rather than through the leader.
    fn execute_locally(&mut self, pending: PendingRequest, now: Time) {
        let Body::Members(action) = &pending.body else { return };
        match &**action {
            MembersAction::Leave => {
                let Some(active) = &self.active else {
                    let detail = format!("this node has no group to leave: {}", self.wait_reason);
                    return self.refuse(&pending, ErrorCode::NoGroup, &detail);
                };
                if active.ledger.members().count() <= 1 {
                    let detail = "this node is the only member, so it cannot leave its group; to discard \
                                  all its state, restart it once with --fresh";
                    return self.refuse(&pending, ErrorCode::WrongState, detail);
                }
                // Let the group remove this node first, so that nobody waits for it. The node leaves when it learns of
                // the removal.
                self.leaving = true;
                let body = MembersAction::Remove { server_id: self.own.server_id.clone(), force: true };
                self.dispatch(PendingRequest { body: Body::Members(Box::new(body)), ..pending }, now);
            }
            MembersAction::Join { target } => match self.join_other(target, now) {
                Ok(detail) => self.members_done(pending.reply, "JOIN", None, detail),
                Err((code, detail)) => self.refuse(&pending, code, &detail),
            },
            MembersAction::Recover { confirm } => {
                let Some(active) = &self.active else {
                    return self.refuse(&pending, ErrorCode::NoGroup, "this node has no group to recover");
                };
                if active.membership.group_id != *confirm {
                    let detail = format!("CONFIRM must be the GROUP_ID to abandon: {}", active.membership.group_id);
                    return self.refuse(&pending, ErrorCode::BadField, &detail);
                }
                if self.missing_voters(now).is_none() {
                    if !active.has_majority_contact(self.quorum_timeout(), now) {
                        // It is not yet clear whether the majority is lost. Queue the request: it is retried as soon as
                        // a leader is known or the loss is certain.
                        return self.requests.hold(pending);
                    }
                    let detail =
                        "a majority of the group is reachable, or was a moment ago: there is nothing to recover";
                    return self.refuse(&pending, ErrorCode::WrongState, detail);
                }
                let index = self.ledger().index();
                if let Some(group_id) = self.recover(now) {
                    let detail = format!(
                        "this node now continues without the other masters, as the new group {group_id}, with \
                         the cluster state up to change {index}"
                    );
                    self.members_done(pending.reply, "RECOVER", Some(index), detail);
                }
            }
            _ => {}
        }
    }

    /// Asks a majority to confirm that this node is still the leader. The request resumes in
    /// [`ConsensusGroup::on_leadership_confirmed`].
    fn confirm_leadership(&mut self, pending: PendingRequest, now: Time) {
        let tag = self.requests.await_confirmation(pending);
        let Some(active) = &mut self.active else { return };
        if let Err(refused) = active.engine.read(tag, now)
            && let Some(pending) = self.requests.take_confirmed(tag)
        {
            match refused {
                RaftRefusal::NotLeader => self.requests.hold(pending),
                other => self.refuse(&pending, ErrorCode::Busy, &other.to_string()),
            }
        }
    }

    /// Ends leases that have expired.
    pub(super) fn expire_leases(&mut self, now: Time) {
        let Some(active) = &mut self.active else { return };
        for command in active.clock.due(now) {
            let Command::Expire { name, fence } = &command else { continue };
            let name = name.clone();
            let fence = *fence;
            if active.scheduler.should_extend_lease(&name, &active.ledger) {
                active.clock.extend(&name, now);
            } else if active.engine.propose(command, now).is_err() {
                active.clock.retry_expire(&name, fence, now);
            }
        }
    }

    /// Tells the leader that the client of a forwarded lease request has disconnected.
    pub(super) fn abandon(&mut self, leader_link: LinkId, id: RequestId, pending: PendingRequest) {
        let Body::Lease(request) = pending.body else { return };
        let LeaseAction::Acquire { holder, .. } = request.action else { return };
        let request = LeaseRequest { name: request.name, action: LeaseAction::Cancel { holder } };
        self.out.send(leader_link, Message { id: Some(id), body: Body::Lease(Box::new(request)) });
    }

    /// Cancels a forwarded lease request whose client has disconnected.
    fn cancel(&mut self, reply: Reply, name: &str, now: Time) {
        if let Some(id) = &reply.id {
            if let Some(pending) = self.requests.cancel(reply.link, id) {
                self.refuse(&pending, ErrorCode::Held, "the client that requested the lock disconnected");
            } else if let Some(index) = self.requests.grant_of(name, reply.link, id) {
                self.revoke_undelivered(name, index, now);
            }
        }
        self.answer_current_lease(reply, name);
        self.apply_raft_actions(now);
    }

    /// Revokes a lease whose holder disconnected before it learned of the grant at log index `index`. Does nothing if
    /// the holder has requested the lease again since.
    pub(super) fn revoke_undelivered(&mut self, name: &str, index: u64, now: Time) {
        if let Some(active) = &mut self.active {
            active.clock.expire_undelivered(name, index, now);
        }
        self.expire_leases(now);
    }

    /// Sends errors to requests whose deadline has passed.
    pub(super) fn answer_overdue(&mut self, now: Time) {
        for (pending, wanted) in self.requests.take_overdue(now) {
            let disk = self.disk_problem(now).map(|problem| format!("; {problem}")).unwrap_or_default();
            let silent =
                self.active.as_ref().map(|active| active.silent_voters(REQUEST_TIMEOUT, now)).unwrap_or_default();
            let silent: Vec<String> = silent.iter().map(|id| self.member_label(*id)).collect();
            let who =
                if silent.is_empty() { String::new() } else { format!("; no response from {}", silent.join(", ")) };
            let (code, detail) = match wanted {
                WaitingFor::Leader | WaitingFor::Transfer(_) => (
                    ErrorCode::NoLeader,
                    format!("the masters elected no leader in time, so nothing was done{who}{disk}"),
                ),
                WaitingFor::Confirmation => (
                    ErrorCode::NoLeader,
                    format!("no majority confirmed in time that this node is the leader{who}{disk}"),
                ),
                WaitingFor::Agreement { .. } => {
                    let detail = format!(
                        "no majority of the masters agreed in time; the request may still take effect{who}{disk}"
                    );
                    (ErrorCode::TimedOut, detail)
                }
                WaitingFor::Answer(_) => (
                    ErrorCode::TimedOut,
                    "the leader did not answer in time; it may have executed the request".to_owned(),
                ),
                WaitingFor::Tick => {
                    let claim = match pending.lease() {
                        Some((name, LeaseAction::Tick { tick, .. })) => self.classify_tick(name, *tick, now),
                        _ => TickClaim::Next,
                    };
                    match claim {
                        TickClaim::TooFarAhead(detail) => (ErrorCode::BadField, detail),
                        _ => (
                            ErrorCode::Busy,
                            "the leader's clock changed during the request; request the scheduled run again".to_owned(),
                        ),
                    }
                }
                WaitingFor::Lease => {
                    let Some((name, _)) = pending.lease() else { continue };
                    // A free lease stays in the ledger if it has a claimed tick.
                    match self.ledger().lease(name).filter(|lease| lease.holder.is_some()) {
                        Some(lease) => self.explain(&LedgerRefusal::Held(lease)),
                        None => (ErrorCode::Busy, "the lock has just become free; try again".to_owned()),
                    }
                }
            };
            self.refuse(&pending, code, &detail);
        }
    }

    pub(super) fn members_done(&mut self, reply: Reply, action: &str, index: Option<u64>, detail: String) {
        let done = MembersDone { action: action.to_owned(), index, detail };
        self.answer(reply, Body::MembersDone(Box::new(done)));
    }

    pub(super) fn refuse(&mut self, pending: &PendingRequest, code: ErrorCode, detail: &str) {
        self.cancel_leave(pending, &code);
        let implies_not_executed =
            matches!(code, ErrorCode::NoQuorum | ErrorCode::NoLeader | ErrorCode::NoGroup | ErrorCode::Busy);
        let error = if pending.may_have_executed && implies_not_executed {
            let detail =
                format!("the previous leader is gone and may have executed the request; a retry failed: {detail}");
            ErrorAnswer::new(pending.body.task(), ErrorCode::Lost, &detail)
        } else {
            ErrorAnswer::new(pending.body.task(), code, detail)
        };
        self.answer(pending.reply.clone(), Body::Error(Box::new(error)));
    }

    /// Clears `leaving` if this node's request to leave has failed, so that a later removal is not mistaken for leaving
    /// voluntarily.
    fn cancel_leave(&mut self, pending: &PendingRequest, code: &ErrorCode) {
        let Body::Members(action) = &pending.body else { return };
        let leaves = matches!(&**action, MembersAction::Remove { server_id, .. } if *server_id == self.own.server_id);
        if leaves && !pending.may_have_executed && !matches!(code, ErrorCode::TimedOut | ErrorCode::Lost) {
            self.leaving = false;
        }
    }

    /// The role of this member.
    pub(crate) fn role(&self) -> GroupRole {
        self.active.as_ref().map_or(GroupRole::None, |active| active.raft_status.role)
    }
}

fn no_such_member(server_id: &ServerId) -> String {
    format!("no member has the id or the name `{server_id}`; MEMBERS lists them")
}

/// Whether an action is handled by the receiving node rather than by the leader.
fn is_local_action(action: &MembersAction) -> bool {
    matches!(action, MembersAction::Leave | MembersAction::Join { .. } | MembersAction::Recover { .. })
}

/// Whether a request changes the ledger.
fn is_change(body: &Body) -> bool {
    match body {
        Body::Lease(request) => !matches!(request.action, LeaseAction::Renew { .. }),
        Body::Settings(query) => query.value.is_some(),
        Body::Members(_) | Body::LoanAction(_) => true,
        _ => false,
    }
}

/// Whether a request that may have been executed can be repeated safely.
fn is_safe_to_retry(body: &Body) -> bool {
    match body {
        // Claiming the same scheduled run (tick) twice would fail, and the client would skip a run that it had in fact
        // won.
        Body::Lease(request) => !matches!(request.action, LeaseAction::Tick { .. }),
        // Repeating a change of a setting could undo a later change by somebody else.
        Body::Settings(query) => query.value.is_none(),
        Body::AppChange(change) => change.is_dry_run(),
        // Repeating a removal is unsafe, because the member may have joined again in the meantime.
        Body::Members(action) => !matches!(**action, MembersAction::Remove { .. }),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{Json, SettingsQuery};

    use super::*;

    #[test]
    fn requests_that_could_undo_later_changes_are_not_repeated() {
        let settings =
            |value| Body::Settings(Box::new(SettingsQuery { name: Some("capacity".to_owned()), value, local: false }));
        assert!(is_safe_to_retry(&settings(None)));
        assert!(!is_safe_to_retry(&settings(Json::new("7"))));
        let server_id = ServerId::new("server-1").unwrap();
        let remove = MembersAction::Remove { server_id: server_id.clone(), force: false };
        assert!(!is_safe_to_retry(&Body::Members(Box::new(remove))));
        assert!(is_safe_to_retry(&Body::Members(Box::new(MembersAction::Lead { server_id }))));
    }
}
