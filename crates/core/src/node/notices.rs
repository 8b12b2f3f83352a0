//! Dispatches *notices*, the notifications that a state machine sends to the rest of the node. This file handles the
//! notices that involve several groups of handlers (see `subjects`). The table of state machines in `mod.rs` names the
//! handlers of all other notices.
//!
//! A *welcome* is a native master's answer to a native worker's ALIVE.

use mutirao_farm::calls::CallKey;
use mutirao_farm::farm;
use mutirao_group::group;
use mutirao_loans::whole::{LoanCounts, LoanParty, ProposalFailure};
use mutirao_loans::{course, whole as loans};
use mutirao_peers::{gossip, registry, values};
use mutirao_queue::replication;
use mutirao_state_machine::attempts::{AttemptLoss, WorkerProcessHistory};
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::requests::{OutboundRequest, RequestOutcome};
use mutirao_state_machine::{LogLevel, Output, lost_after};
use mutirao_wire::exercise::ExerciseQuery;
use mutirao_wire::log_text::with_counts;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, ErrorAnswer, ErrorCode, EventKind, LoanAction, Message, ServerId, WorkerMove};

use super::Node;
use super::gossip::RequestPurpose;
use super::loans::LEDGER_CHECK_DELAY;
use super::outbox::FollowUp;
use super::outgoing::AnswerRecipient;
use super::ownership::ADOPTION_REQUEST;

impl Node {
    pub(super) fn on_registry(&mut self, notice: registry::RegistryNotice, now: Time) {
        use registry::RegistryNotice;
        match notice {
            RegistryNotice::SendHeartbeat { link, sequence }
                if self.dialects().send_course_heartbeat(link, sequence, now) => {}
            RegistryNotice::SendHeartbeat { link, sequence } => self.peers().send_heartbeat(link, sequence),
            RegistryNotice::SendPlainHeartbeat { link } if self.dialects().is_course_peer(link) => {}
            RegistryNotice::SendPlainHeartbeat { link } => self.peers().send_plain_heartbeat(link),
            RegistryNotice::SendHello { link } => self.peers().send_hello(link),
            RegistryNotice::SendLoad { address } => {
                self.load_polls.send(address.clone(), OutboundRequest::new(Message::plain(Body::Load), address), now)
            }
            RegistryNotice::Changed { kind, server_id, address, detail } => {
                self.worker_side().on_master_status(kind, server_id.as_ref(), &address, now);
                if let (EventKind::PeerTimeout | EventKind::PeerLeft, Some(peer), Some(loans)) =
                    (kind, &server_id, &mut self.loans)
                {
                    loans.peer_timeout(peer, now);
                }
                if let (EventKind::PeerTimeout, Some(peer), Some(slots)) = (kind, &server_id, &mut self.slots) {
                    slots.peer_timeout(peer, now);
                }
                if server_id.as_ref().is_none_or(|peer| self.peers().is_unpublished(kind, peer)) {
                    self.outbox.event(kind, server_id, Some(address), detail);
                }
            }
        }
    }

    pub(super) fn on_replication(&mut self, notice: replication::ReplicationNotice, now: Time) {
        use replication::ReplicationNotice;
        match notice {
            ReplicationNotice::Due => {
                self.replication().refresh_backups(now);
                self.replication().step_replication(now);
            }
            ReplicationNotice::SendRequest { to, request } => {
                if self.replication().refuse_if_other_protocol(&request.to, now) {
                    return;
                }
                let purpose = RequestPurpose::Replication(request.to.clone());
                self.requests.send_idempotent(to, Body::Copy(request), purpose, now);
            }
            ReplicationNotice::PushFiles { to, set } => {
                self.files.pushes.push(mutirao_state_machine::FilePush { set, to })
            }
        }
    }

    pub(super) fn on_farm(&mut self, notice: farm::FarmNotice, now: Time) {
        use farm::FarmNotice;
        match notice {
            FarmNotice::MovedAway { worker } => {
                if let Some(loans) = &mut self.loans {
                    loans.on_worker_left(&worker, now);
                }
            }
            FarmNotice::Connect { worker, address, order } => {
                self.lending().connect_to_worker(worker, address, *order, now)
            }
            FarmNotice::Disconnect { worker } => self.lending().disconnect_worker(worker, now),
            FarmNotice::Lost { attempt, worker, reason, loss } => {
                self.assignments.may_assign = true;
                if self.wait_if_unresponsive(&attempt, &worker, loss, now) {
                    return;
                }
                self.queue.on_speculation_ended(&attempt, &worker, false, now);
                match self.slots.as_deref_mut().filter(|slots| slots.is_guest(&worker, &attempt)) {
                    Some(slots) => slots.guest_lost(&worker, attempt, &reason, loss, now),
                    None => self.queue.on_attempt_lost(&attempt, loss, &reason, now),
                }
            }
            FarmNotice::Claim { worker, attempt } => {
                let id = self.farm.id_of(worker).cloned();
                let guest = self.slots.as_deref_mut().zip(id.as_ref());
                if let Some(needs) = guest.and_then(|(slots, id)| slots.claim_guest(id, &attempt, now)) {
                    return self.farm.resume_guest(worker, &attempt, &needs);
                }
                let kept = id.is_some_and(|id| self.queue.claim(&attempt, &id, now));
                let class = self.queue.number(&attempt.job_id).and_then(|number| self.queue.class_of(number));
                self.farm.resolve_claim(worker, &attempt, kept);
                if let Some((class, ..)) = class.filter(|_| kept) {
                    self.farm.allocate(worker, &attempt, self.queue.classes().needs(class));
                }
            }
            FarmNotice::UserNeeded { worker, attempt } => {
                if let Some((class, ..)) =
                    self.queue.number(&attempt.job_id).and_then(|number| self.queue.class_of(number))
                {
                    self.farm.set_attempt_user(worker, &attempt, self.queue.classes().owner(class));
                }
            }
            FarmNotice::SlotReport { worker, attempt, report } => {
                self.jobs().on_slot_report(&worker, &attempt, report, now)
            }
            FarmNotice::AssignmentSent { attempt } => self.queue.on_assignment_sent(&attempt, now),
            FarmNotice::Reconnected { worker, process } => self.on_worker_returned(&worker, process, now),
            // A third-party worker cannot report whether it was restarted, so assume that it only reconnected. An
            // attempt lost in the disconnection then does not count towards the job's attempt limit.
            FarmNotice::ThirdPartyJoined { worker } => {
                self.on_worker_returned(&worker, WorkerProcessHistory::Same, now)
            }
            FarmNotice::CallEnded { call, worker, outcome } => {
                if let Some(call) = CallKey::from_job_id(&call) {
                    self.calls.on_result(call, Some(worker), outcome, now);
                }
            }
            FarmNotice::CallLost { call, reason } => {
                if let Some(call) = CallKey::from_job_id(&call) {
                    self.calls.on_lost(call, &reason, now);
                }
            }
            FarmNotice::Output(link, output) => {
                let lender = self.slots.as_deref_mut().zip(self.farm.worker_on(link));
                if !lender.is_some_and(|(slots, worker)| slots.forward_guest_output(worker, &output, now)) {
                    self.jobs().on_output(link, &output);
                }
            }
            FarmNotice::WorkerRemoved { worker } => self.arrivals().on_worker_gone(&worker, now),
        }
    }

    /// If an attempt was lost because its worker timed out, gives the worker a grace period to come back. Returns
    /// whether one was started. A worker that is still in the farm has not timed out, so it gets none.
    fn wait_if_unresponsive(&mut self, attempt: &Attempt, worker: &ServerId, loss: AttemptLoss, now: Time) -> bool {
        if !matches!(loss, AttemptLoss::WorkerDiedShared | AttemptLoss::WorkerDiedAlone)
            || self.farm.is_borrowed(worker).is_some()
        {
            return false;
        }
        let silence = lost_after(self.own.config.timeout);
        self.slots.as_mut().is_some_and(|slots| slots.await_guest(worker, attempt, loss, silence, now))
            || self.queue.hold_for_unresponsive_worker(attempt, worker, silence, now)
    }

    fn on_worker_returned(&mut self, worker: &ServerId, process: WorkerProcessHistory, now: Time) {
        if let Some(resources) = self.farm.resources_of(worker)
            && self.farm.is_borrowed(worker) == Some(false)
        {
            let tag = resources.tag.clone().unwrap_or_default();
            // Publish the worker's tag (a display label) with a TTL. Nothing announces that a worker has left for good,
            // so the tag has to expire by itself.
            self.value_requests().publish_tag(worker, &tag, Some(mutirao_wire::shared::MAX_TTL), now);
        }
        // Recount the lending credit, because a borrowed worker that first sent a registration message has only now
        // reported how many slots it has.
        self.credit_storage.needs_recount |= self.farm.has_borrowed();
        self.assignments.may_assign |= self.queue.on_worker_returned(worker, process, now);
        if let Some(slots) = &mut self.slots {
            slots.expire_awaited_guests(Some(worker), now);
        }
    }

    pub(super) fn on_worker(&mut self, notice: mutirao_worker::WorkerNotice, now: Time) {
        use mutirao_worker::WorkerNotice;
        match notice {
            WorkerNotice::Start(run) => self.worker_side().run_for_master(run, now),
            WorkerNotice::Prefetch(order) => self.files.prefetches.push(*order),
            WorkerNotice::Watch(address) => self.registry.watch(&address, now),
            WorkerNotice::Unwatch(address) => self.registry.unwatch(&address),
            WorkerNotice::AcceptedBy(address) => self.registry.record_activity(&address, "serves this worker"),
            WorkerNotice::MasterPushes(address) => self.registry.keep_connection_to(&address),
            WorkerNotice::StoreCourseState(state) => self.course.edit().worker_state = state,
            WorkerNotice::SendCourse(link, envelope) => self.course.send(link, *envelope),
            WorkerNotice::Deliver(to, result) => {
                self.course.send_request(to, *result, course::CourseRequestPurpose::FireAndForget, now)
            }
            WorkerNotice::LifetimeEnded => self.worker_side().stop_worker(now),
            WorkerNotice::Drained => self.stop_now(),
            WorkerNotice::TaskReported(link) => self.registry.resume(link, now),
        }
    }

    pub(super) fn on_group(&mut self, notice: group::GroupNotice, now: Time) {
        use group::GroupNotice;
        match notice {
            GroupNotice::Watch(address) => self.registry.watch_member(&address, &self.own.config.group, now),
            GroupNotice::Invite(address) => self.registry.invite(&address, now),
            GroupNotice::Unwatch(address) => {
                if !self.own.config.peers.contains(&address) {
                    self.registry.unwatch(&address);
                }
            }
            GroupNotice::AskExercise(address) => {
                let question = Body::Exercise(Box::new(ExerciseQuery { exercise: true }));
                self.requests.send_idempotent(address.clone(), question, RequestPurpose::Exercise(address), now);
            }
            GroupNotice::Archive => self.must_archive_group = true,
            GroupNotice::SelfLink(link) => self.registry.confirm_self(link, now),
            GroupNotice::CaughtUp => self.has_caught_up = true,
            GroupNotice::SendHeartbeat => self.registry.send_heartbeats_now(now),
            GroupNotice::Setting { name, value } => self.group_handler().apply_setting(name, value),
            GroupNotice::Adopted(adoptions) => self.ownership().on_adopted(adoptions, now),
            GroupNotice::Answered { tag: ADOPTION_REQUEST, body } => self.ownership().on_adoption_answer(&body, now),
            GroupNotice::Answered { tag, body } => self.lending().on_proposal_answer(tag, &body, now),
            GroupNotice::Apps => self.farm.links().into_iter().for_each(|link| self.request_app_reports(link, now)),
            GroupNotice::Incident(incident) => self.history_handler().publish_incident(*incident),
            GroupNotice::LoansChanged => _ = self.ledger_check.due.get_or_insert(now + LEDGER_CHECK_DELAY),
        }
    }

    pub(super) fn on_loans(&mut self, notice: loans::LoanNotice, now: Time) {
        use loans::LoanNotice;
        self.credit_storage.needs_recount |= matches!(notice, LoanNotice::Changed { .. } | LoanNotice::Stop { .. });
        match notice {
            LoanNotice::RequestWorkers { token, to: LoanParty { address: Some(to), .. }, request, .. }
                if self.dialects().request_help(token, &to, request.load) => {}
            LoanNotice::MoveWorker { worker, order } if self.dialects().lend_enrolled(&worker, &order) => {}
            LoanNotice::Release { worker, .. } if self.dialects().release_enrolled(&worker, now) => {}
            LoanNotice::NotifyReturned { returned, .. }
                if returned.loan_id.is_none() && self.dialects().was_course_borrowed(&returned.worker) => {}
            LoanNotice::RequestWorkers { token, to, link, request_id, request } => {
                let message = Message { id: Some(request_id), body: Body::LoanRequest(Box::new(request)) };
                // The error can be ignored here: it is reported to the state machine under the request's token.
                let _ = self.lending().send_to_master(Some(token), &to, link, message, now);
            }
            LoanNotice::SendAction { token, to, request_id, action } => {
                let message = Message { id: Some(request_id), body: Body::LoanAction(Box::new(action)) };
                let _ = self.lending().send_to_master(Some(token), &to, None, message, now);
            }
            LoanNotice::SendRelease { token, to, release } => {
                let message = Message::plain(Body::Release(Box::new(release)));
                let _ = self.lending().send_to_master(Some(token), &to, None, message, now);
            }
            LoanNotice::NotifyReturned { to, request_id, returned } => {
                let worker = returned.worker.clone();
                let message = Message { id: request_id, body: Body::Returned(Box::new(returned)) };
                if let Err(why) = self.lending().send_to_master(None, &to, None, message, now) {
                    let text = format!("could not tell {} that its worker {worker} is returning: {why}", to.peer);
                    self.outbox.log(LogLevel::Warn, text);
                }
            }
            LoanNotice::CancelRequest { token } => self.lending().cancel_outgoing(&AnswerRecipient::Loans(token), now),
            LoanNotice::ReleaseCompleted { link, to, answer } => {
                let message = Message::plain(Body::ReleaseAnswer(Box::new(answer)));
                match to {
                    _ if self.outbox.links.get(link).is_some() => self.outbox.send(link, message),
                    Some(peer) => {
                        let to = LoanParty { peer, address: None };
                        let _ = self.lending().send_to_master(None, &to, None, message, now);
                    }
                    None => {}
                }
            }
            LoanNotice::Reserve { worker } => self.farm.reserve(&worker, true, now),
            LoanNotice::Unreserve { worker } => self.farm.reserve(&worker, false, now),
            LoanNotice::MoveWorker { worker, order } | LoanNotice::Release { worker, order } => {
                let target = order.target.map(|target| self.directory().address_for_workers(target));
                self.farm.move_worker(&worker, WorkerMove { target, ..order }, now);
            }
            LoanNotice::CancelMove { worker, epoch, reason } => {
                self.outbox.log(LogLevel::Info, format!("worker {} is not lent: {reason}", self.farm.name_of(&worker)));
                self.farm.revoke_move(&worker, epoch, now);
            }
            LoanNotice::Stop { worker, reason } => self.farm.stop_using(&worker, &reason, now),
            LoanNotice::Changed { kind, worker, peer, loan, detail, facts } => {
                let LoanCounts { local, lent, borrowed } = self.roster().counts();
                let detail = facts.with_text(with_counts(&detail, local, lent, borrowed));
                match (kind, worker, peer, loan) {
                    (kind, worker, _, Some(loan)) => self.outbox.loan_event(loan, kind, worker, detail),
                    (EventKind::LoanRefused, None, Some(peer), None) => {
                        self.outbox.emit_loan_refused(peer, detail, now)
                    }
                    (kind, worker, peer, None) => self.outbox.event(kind, worker.or(peer), None, detail),
                }
            }
            LoanNotice::Trace { out, kind, request_id, peer } => {
                self.outbox.log_loan_message(out, kind, request_id.as_ref(), &peer, now)
            }
            LoanNotice::Propose { proposal, record } => match (&mut self.group, &mut self.loans) {
                (Some(group), _) => group.ask(ADOPTION_REQUEST + proposal.0, LoanAction::Record(record), now),
                (None, Some(loans)) => {
                    let why = "this master is not in a group of masters".to_owned();
                    loans.on_proposal_result(proposal, Err(ProposalFailure::Never(why)), now);
                }
                (None, None) => {}
            },
            // This notice matters only while a returning worker's ALIVE is being answered, and
            // `carry_out_before_welcome` handles it then.
            LoanNotice::AtHome { .. } => {}
        }
    }

    pub(super) fn on_gossip(&mut self, notice: gossip::GossipNotice, now: Time) {
        use gossip::GossipNotice;
        match notice {
            GossipNotice::Send { to, packet } => {
                if let Some(packets) = &mut self.packets {
                    packets.push_back((to, packet));
                }
            }
            GossipNotice::SendRequest { to, request, purpose } => {
                self.requests.send_idempotent(
                    to.clone(),
                    Body::Gossip(Box::new(request)),
                    RequestPurpose::Gossip(to, purpose),
                    now,
                );
            }
            GossipNotice::UnknownNode { at, node, member } if self.registry.rows().all(|row| row.address != at) => {
                let text = format!(
                    "refused {} at {at}: the member {member} had that address, but the node there now is \
                        not a member of this cluster. To let it join, name its address with --peer",
                    node.tag()
                );
                self.outbox.log(LogLevel::Warn, text);
            }
            // Nothing to do: the registry has its own check for unknown nodes at the addresses that it connects to.
            GossipNotice::UnknownNode { .. } => {}
            GossipNotice::RefreshProfile => {
                self.peers().update_profile(None, now);
                self.peers().send_remaining_heartbeats(now);
            }
            GossipNotice::Changed { before, after } => self.peers().on_member_changed(before.as_deref(), &after, now),
            GossipNotice::Forgotten(member) => self.peers().on_member_forgotten(&member),
            GossipNotice::Values { at, notes } => {
                self.values.iter_mut().for_each(|it| it.on_announcement(at.clone(), &notes, now))
            }
            GossipNotice::ValuesDigest { at, digest } => {
                self.values.iter_mut().for_each(|it| it.compare_digest(at.clone(), digest, now))
            }
        }
    }

    pub(super) fn on_values(&mut self, notice: values::ValuesNotice, now: Time) {
        use values::ValuesNotice;
        let (Some(values), Some(gossip), false) = (&self.values, &mut self.gossip, self.own.stopped) else { return };
        match notice {
            ValuesNotice::Changed(note) => {
                gossip.set_values_digest(values.table().digest);
                if let Some(note) = note {
                    let is_part = note.key.starts_with(mutirao_wire::batch::PART_PREFIX);
                    if is_part && note.key.ends_with(self.own.identity.server_id.short()) {
                        gossip.spread_value_now(&note);
                    }
                    gossip.spread_value(note, now);
                }
                self.jobs().read_shares();
                self.control_handler().read_marks(now);
            }
            ValuesNotice::SendRequest { to, request } => self.requests.send_idempotent(
                to.clone(),
                Body::Replicate(Box::new(request)),
                RequestPurpose::Values(to),
                now,
            ),
        }
    }

    pub(super) fn on_outcome(&mut self, RequestOutcome { request, answer }: RequestOutcome<RequestPurpose>, now: Time) {
        match request.purpose {
            _ if self.own.stopped => {}
            RequestPurpose::EventLoop(id) => {
                let lost = |(_, reason)| Body::Error(Box::new(ErrorAnswer::new("", ErrorCode::Lost, reason)));
                let message = Message { id, body: answer.unwrap_or_else(lost) };
                self.outbox.outputs.push_back(Output::Send { link: LinkOwner::EventLoop.link(0), message });
            }
            RequestPurpose::Replication(partner) => self.replication().on_copy_answer(&partner, answer.ok(), now),
            RequestPurpose::Newcomer(newcomer) => {
                if let Ok(answer) = answer {
                    self.peers().on_newcomer_answer(newcomer, answer, now);
                }
            }
            RequestPurpose::Exercise(to) => {
                if let Some(group) = &mut self.group {
                    group.on_exercise_answer(&to, answer.ok(), now);
                }
            }
            RequestPurpose::Values(to) => {
                let answer = answer.ok().filter(|_| !self.registry.is_refused(&to));
                if let Some(values) = &mut self.values {
                    values.on_answer(to, answer, now);
                }
            }
            RequestPurpose::Gossip(to, purpose) => {
                if let Some(gossip) = &mut self.gossip {
                    gossip.on_answer(&to, purpose, answer.map_err(|(why, _)| why), now);
                }
            }
        }
    }

    pub(super) fn on_follow_up(&mut self, next: FollowUp, now: Time) {
        match next {
            FollowUp::Record(event) => self.history_handler().record_event(event),
            FollowUp::Close(link) => self.close(link, now),
            FollowUp::Serve(reply, request) => self.serve(reply, request, now),
            FollowUp::Resume(pending, answer) => self.course.resume(pending, answer),
        }
    }
}
