//! Routes each incoming message to its handler.

use mutirao_loans::whole::LoanNotice;
use mutirao_queue::history::search::HistorySearches;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{Effect, LinkId, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{
    AuthAnswer, Body, Epoch, ErrorAnswer, ErrorCode, JobOptions, JobTask, LoanAction, LoanId, Message, Permission,
    RequestId, ServerId, Submit, cluster_request, job_listing, node_message, plain_answer,
};

use super::Node;
use super::inner_calls::answers_inner_call;
use super::intake::query_job;
use super::outbox::stopping_error;
use super::third_parties::is_native_refusal;
use super::worker_side::{not_a_master, release_as_move};

impl Node {
    pub(super) fn route_message(&mut self, link: LinkId, message: Message, now: Time) {
        let Message { id, body } = message;
        if let Body::Course(envelope) = body {
            return self.on_course_message(link, *envelope, now);
        }
        let body = if self.worker.is_some() { release_as_move(body, &self.own.identity.server_id) } else { body };
        if self.is_session(link) && !matches!(body, Body::Heartbeat(_)) {
            return self.on_master_message(link, id, body, now);
        }
        if link.is_outbound() && self.peers().on_hello_answer(link, id.as_ref(), &body) {
            return;
        }
        if link.is_outbound() && self.lending().on_outgoing_answer(link, id.as_ref(), &body, now) {
            return;
        }
        if link.is_outbound() && self.group_handler().on_group_answer(link, id.as_ref(), &body, now) {
            return;
        }
        if let Body::Piggyback(line) = &body {
            self.worker_side().run_piggybacked_task(link, line);
        }
        match body {
            Body::Heartbeat(heartbeat) => self.peers().on_heartbeat(link, id, heartbeat, now),
            Body::HeartbeatAnswer(answer) => self.peers().on_heartbeat_answer(link, id.as_ref(), answer, now),
            Body::Leave { server_id } => self.peers().on_leave(link, id, &server_id, now),
            Body::HistoryAnswer(_) | Body::Error(_) if id.as_ref().is_some_and(HistorySearches::is_search_id) => {
                self.searches.on_answer(link, id, body, now);
            }
            Body::Slots(message) => {
                let reply = self.outbox.links.take_reply(link, id);
                self.sharing().on_slot_message(&reply, *message, now);
            }
            Body::Error(error) if self.slots.as_deref().is_some_and(|slots| slots.has_link(link)) => {
                self.sharing().on_slots_error(link, &error, now)
            }
            Body::Error(error) if self.registry.owns_link(link) => {
                if id.as_ref().is_some_and(|id| mutirao_farm::calls::CallKey::from_request_id(id.as_str()).is_some()) {
                    return self.call_handler().on_call_answer(id.as_ref(), Body::Error(error), now);
                }
                let reason = format!("it answered the heartbeat with {}", error.summary());
                self.registry.on_rejected(link, reason, !is_native_refusal(&error.code), now);
            }
            Body::CallAnswer(_) | Body::BroadcastAnswer(_) | Body::Redirect(_) if link.is_outbound() => {
                self.call_handler().on_call_answer(id.as_ref(), body, now);
            }
            Body::Hello | Body::Login(_) | Body::Nodes(_) | Body::NodesOffering(_) | Body::Load | Body::Events
                if self.own.stopped =>
            {
                let error = stopping_error(body.task());
                self.outbox.answer(link, id, Body::Error(Box::new(error)));
            }
            Body::Hello | Body::Login(_) => {
                let hello = self.status_reporter().hello(link, now);
                self.outbox.answer(link, id, Body::HelloAnswer(Box::new(hello)));
            }
            Body::Nodes(query) => {
                let answer = self.members().nodes(&query, None, now);
                self.outbox.answer(link, id, answer);
            }
            Body::NodesOffering(it) => {
                let answer = self.members().nodes(&it.query, Some(&it.service), now);
                self.outbox.answer(link, id, answer);
            }
            Body::Load => self.peers().on_load(link, id),
            Body::Events => self.outbox.subscribe(link, id),
            Body::AuthQuestion | Body::Auth(_) => self.outbox.answer(link, id, auth_answer_without_secret(&body)),
            Body::Usage(task) => self.outbox.answer(link, id, Body::UsageAnswer(task)),
            Body::ElectQuestion => self.group_handler().on_elect(link, id, now),
            Body::Exercise(query) if query.exercise => self.group_handler().answer_exercise(link, id),
            Body::Exercise(_) => self.group_handler().on_group_message(link, id, Body::MembersQuestion, now),
            // This member's challenge may have left before the peer's protocol number was known.
            Body::Proof(_) if self.registry.row_on(link).is_some_and(|row| row.other_protocol().is_some()) => {}
            Body::Elect(_)
            | Body::ElectVote(_)
            | Body::Agree(_)
            | Body::AgreeAnswer(_)
            | Body::Proof(_)
            | Body::LedgerQuestion
            | Body::MembersQuestion
            | Body::Members(_)
            | Body::Settings(_)
            | Body::LeaseQuestion { .. }
            | Body::Lease(_) => self.group_handler().on_group_message(link, id, body, now),
            Body::LoanAction(ref action) if matches!(**action, LoanAction::Record(_) | LoanAction::Adopt { .. }) => {
                self.group_handler().on_group_message(link, id, body, now);
            }
            Body::Apps(_) | Body::AppChange(_) | Body::AppLogs(_) | Body::AppSync(_) if !link.is_outbound() => {
                self.group_handler().on_app_request(link, id, body, now)
            }
            Body::Version1(line) => self.dialects().on_version1_line(link, &line, now),
            Body::Piggyback(line) => self.dialects().on_piggyback_line(link, *line, now),
            Body::JobOutput(output) => self.farm.on_output(link, *output, now),
            Body::Progress(progress) => self.jobs().on_progress(link, *progress, now),
            Body::Pong { worker } => self.farm.on_pong(link, worker, now),
            Body::ReleaseAnswer(answer) => self.lending().log_release_answer(link, id.as_ref(), &answer, now),
            Body::LoanAnswer(_) | Body::LoanDone(_) if link.is_outbound() => {
                self.lending().log_late_answer(link, id.as_ref(), &body, now)
            }
            Body::Move(order) if link.is_outbound() => self.worker_side().on_heartbeat_link_move(link, *order, now),
            // Ignore loan requests that arrive on an outbound link, unless the peer is a third-party program and this
            // node does not require authentication.
            Body::LoanRequest(_) | Body::Release(_) | Body::Returned(_)
                if link.is_outbound()
                    && (self.own.protected || !self.registry.row_on(link).is_some_and(|row| row.has_no_presence())) => {
            }
            Body::KeepAlive if link.is_outbound() => self.worker_side().on_heartbeat_link_keepalive(link, id),
            Body::Query { user } if link.is_outbound() => self.worker_side().on_heartbeat_link_task(link, &user, now),
            Body::Submit(_) | Body::Call(_) | Body::InnerCall(_) | Body::Broadcast(_) if link.is_outbound() => {
                self.outbox.refuse_work(link, id, &body)
            }
            request => {
                let reply = self.outbox.links.take_reply(link, id);
                self.serve(reply, request, now);
            }
        }
    }

    /// Handles a message from this worker's master.
    fn on_master_message(&mut self, link: LinkId, id: Option<RequestId>, body: Body, now: Time) {
        if answers_inner_call(id.as_ref(), &body) {
            return self.call_handler().on_call_answer(id.as_ref(), body, now);
        }
        if let Body::WorkerWelcome(welcome) = &body {
            self.worker_side().on_welcome(link, welcome);
        }
        let Some(body) = self.worker_side().intercept_app_message(link, id.as_ref(), body, now) else { return };
        if let Some(worker) = &mut self.worker {
            worker.on_message(link, id, body, now);
        }
    }

    /// Whether this link connects this worker to its master.
    pub(super) fn is_session(&self, link: LinkId) -> bool {
        self.worker.as_ref().is_some_and(|worker| worker.is_session(link))
    }

    /// Asks the native worker on this link to report its app instances, unless the group has no apps. Stopped apps
    /// count too, because the worker may still have their logs.
    pub(super) fn request_app_reports(&mut self, link: LinkId, now: Time) {
        let has_apps = self.group.as_ref().is_some_and(|group| group.apps().knows_any());
        if has_apps && self.farm.native_on(link).is_some() {
            // Flush the farm's effects first, so that the worker gets the answer to its ALIVE before this request.
            self.carry_out_farm(now);
            self.outbox.send(link, Message::plain(Body::AppOrders(Box::default())));
        }
    }

    /// Handles a request that gets an answer, now or later.
    pub(super) fn serve(&mut self, reply: Reply, body: Body, now: Time) {
        let link = reply.link;
        if (self.own.stopped || self.worker.is_some())
            && let Some(error) = self.unavailable_error(link, &body)
        {
            return self.outbox.reply_error(&reply, error);
        }
        match body {
            Body::Submit(job) => {
                let has_options = job.stated_options().is_some();
                self.submit(reply, job.submit, has_options.then_some(&job.options), now)
            }
            Body::WorkerStatus(status) => self.jobs().on_worker_status(reply, *status, now),
            Body::Result(mut query) => {
                if let Some(cursor) = query.cursor.take() {
                    self.jobs().update_cursor(link, &query.job, cursor);
                }
                self.jobs().result(reply, &query, now);
            }
            Body::Cancel(cancel) => match &cancel.by {
                Some(sender) => self.jobs().cancel_by(reply, &cancel.job, &sender.user, now),
                None => self.jobs().change_job(reply, JobTask::Cancel, &cancel.job, now),
            },
            Body::Bury(job) => self.jobs().change_job(reply, JobTask::Bury, &job, now),
            Body::Retry(retry) => self.jobs().retry(reply, &retry, now),
            Body::Requeue(job) => self.jobs().requeue(&reply, &job, now),
            Body::Kick(job) => self.jobs().change_job(reply, JobTask::Kick, &job, now),
            Body::Jobs(query) => self.jobs().list_jobs(&reply, &query, now),
            Body::Records(_) | Body::Batches(_) | Body::Queues(_) => self.jobs().on_records_request(&reply, &body, now),
            Body::Batch(_) => self.jobs().on_records_request(&reply, &body, now),
            Body::BatchChange(change) if !link.is_outbound() => self.batches().change(reply, &change, now),
            Body::Timeline(query) => self.jobs().timeline(&reply, &query, now),
            Body::Copy(request) if !link.is_outbound() => self.replication().on_copy_request(reply, *request, now),
            Body::Disk(query) if query.disk => self.status_reporter().disk(&reply, now),
            // Only the event loop knows the credentials, so it fills in the answer.
            Body::Expiry(query) if query.expiry => self.outbox.reply(&reply, Body::ExpiryAnswer(Box::default())),
            Body::Doctor | Body::Disk(_) | Body::Expiry(_) => self.status_reporter().doctor(&reply),
            Body::Failing(query) if query.failing => self.status_reporter().failing(&reply, now),
            Body::Stats | Body::Failing(_) => self.status_reporter().stats(&reply, now),
            Body::Call(call) => self.call_handler().call(reply, *call, now),
            Body::Broadcast(broadcast) => self.call_handler().broadcast(reply, &broadcast, now),
            Body::InnerCall(call) => self.call_handler().on_inner_call(reply, *call, now),
            Body::Withdrawal(withdrawal) if withdrawal.withdraw => {
                self.calls.cancel(&reply);
                self.outbox.skip_answer(&reply);
            }
            Body::Calls => self.call_handler().list_instances(&reply),
            Body::RedirectQuestion { hops } => self.call_handler().on_redirect(&reply, hops),
            Body::Workers { after } => self.status_reporter().workers(&reply, after.as_ref(), now),
            Body::Query { user } => self.submit(reply, query_job(&user), None, now),
            Body::History(query) => self.history_handler().search(reply, *query, now),
            Body::Accounting(query) => self.history_handler().accounting(&reply, &query),
            Body::Control(control) => {
                if let Some(own_check) = self.control_handler().control(&reply, &control, now) {
                    self.hand_over((), now);
                    let verdict = self.duties().shutdown_verdict();
                    self.control_handler().answer_check(&reply, own_check, verdict);
                }
            }
            Body::Gossip(request) => self.peers().on_gossip_request(&reply, *request, now),
            Body::Publish(_) | Body::Read(_) | Body::Keys(_) | Body::Watch { .. } | Body::Replicate(_)
                if !link.is_outbound() =>
            {
                self.value_requests().on_values_request(reply, body, now)
            }
            Body::Why(query) => {
                // Update the loans' view of the load, so that all figures in the answer are from the same moment.
                self.demand().report_load_now(now);
                let answer = self.explainer().why(&query, now);
                self.outbox.reply(&reply, answer);
            }
            Body::LoanRequest(_) | Body::Release(_) | Body::Returned(_) | Body::Loans { .. } | Body::LoanAction(_) => {
                if matches!(body, Body::Loans { .. }) && !self.own.stopped {
                    self.demand().report_load_now(now);
                }
                self.lending().on_loan_request(reply, body, now);
            }
            Body::Guests(query) if query.guests => {
                let answer = self.explainer().guests(&query, now);
                self.outbox.reply(&reply, Body::GuestsAnswer(Box::new(answer)));
            }
            Body::Guests(_) => self.serve(reply, Body::Loans { after: None }, now),
            Body::Totals(query) if query.totals => self.accountant().totals(&reply, query.after.as_ref(), now),
            Body::Totals(query) => {
                let after = query.after.and_then(|id| LoanId::new(id.as_str()));
                self.serve(reply, Body::Loans { after }, now);
            }
            Body::Move(order) => self.worker_side().on_inbound_move(&reply, *order, now),
            Body::WorkerAlive(_) | Body::TaskRequest { .. } | Body::ElectionAck { .. } | Body::Register(_) => {
                if let Some(arrival) = self.arrivals().on_worker_message(reply, body, now) {
                    let home = arrival.waits_for_loans().and_then(|worker| self.carry_out_before_welcome(worker, now));
                    self.arrivals().welcome(arrival, home, now);
                }
                self.request_app_reports(link, now);
            }
            // Ignore unexpected answers, and commands from nodes that are not allowed to send them.
            node_message!() | job_listing!() | plain_answer!() => self.outbox.skip_answer(&reply),
            // `route_message` normally handles these requests. Those that get here, because they arrived on an outbound
            // link, are ignored.
            Body::Hello
            | Body::Login(_)
            | Body::AuthQuestion
            | Body::Auth(_)
            | Body::Nodes(_)
            | Body::NodesOffering(_)
            | Body::Load
            | Body::Events
            | Body::Usage(_)
            | Body::ElectQuestion
            | Body::LedgerQuestion
            | Body::MembersQuestion
            | Body::Exercise(_)
            | Body::Members(_)
            | Body::Settings(_)
            | Body::LeaseQuestion { .. }
            | Body::Lease(_)
            | Body::Apps(_)
            | Body::AppChange(_)
            | Body::AppLogs(_)
            | Body::Course(_)
            | Body::BatchChange(_)
            | Body::Publish(_)
            | Body::Read(_)
            | Body::Keys(_)
            | Body::Watch { .. } => self.outbox.skip_answer(&reply),
        }
    }

    /// The error for a request that cannot be served because this node is a worker or is stopping.
    fn unavailable_error(&self, link: LinkId, request: &Body) -> Option<ErrorAnswer> {
        let task = if let Body::Query { .. } = request { "SUBMIT" } else { request.task() };
        let is_worker = || not_a_master(self.worker.as_deref(), task);
        let stops = || self.own.stopped.then(|| stopping_error(task));
        match request {
            Body::Submit(_) | Body::Query { .. } => is_worker().or_else(stops),
            Body::Result(_) | Body::Cancel(_) | Body::Bury(_) | Body::Kick(_) | Body::Retry(_) => {
                is_worker().or_else(stops)
            }
            Body::Copy(_) if !link.is_outbound() => is_worker().or_else(stops),
            Body::InnerCall(_) | Body::Batch(_) | Body::BatchChange(_) | Body::Requeue(_) => is_worker().or_else(stops),
            Body::Control(_) | Body::Broadcast(_) => stops().or_else(is_worker),
            Body::Jobs(_) | Body::Records(_) | Body::Batches(_) | Body::Queues(_) | Body::Timeline(_) => is_worker(),
            Body::Workers { .. } | Body::Stats | Body::Failing(_) | Body::History(_) | Body::Totals(_) => is_worker(),
            Body::Guests(_) | Body::Accounting(_) => is_worker(),
            Body::Call(_) | Body::Gossip(_) => stops(),
            Body::Why(_) | Body::Publish(_) | Body::Read(_) | Body::AppChange(_) | Body::AppLogs(_) => None,
            Body::Course(_) => None,
            cluster_request!() | node_message!() | job_listing!() | plain_answer!() => None,
        }
    }

    #[inline]
    fn submit(&mut self, reply: Reply, submit: Submit, options: Option<&JobOptions>, now: Time) {
        let copied = self.intake_state.with_default_replication(options);
        let options = copied.as_ref().or(options);
        match self.intake().check(reply.link, &submit, options, now) {
            Some(answer) => self.outbox.reply(&reply, answer),
            None => self.jobs().accept(reply, submit, options, now),
        }
    }

    /// Carries out the effects of the loans state machine caused by a worker's arrival. If the worker is returning from
    /// a loan, returns the epoch (ownership version) to send in the answer to its ALIVE.
    fn carry_out_before_welcome(&mut self, arrived: &ServerId, now: Time) -> Option<Epoch> {
        let mut home = None;
        while let Some(effect) = self.loans.poll_effect() {
            match effect {
                Effect::Notice(LoanNotice::AtHome { worker, epoch }) if worker == *arrived => home = Some(epoch),
                effect => self.apply(effect, Node::on_loans, now),
            }
        }
        home
    }
}

/// Answers AUTH on a node that has no secret. On a secured node, the event loop handles AUTH.
fn auth_answer_without_secret(request: &Body) -> Body {
    if let Body::AuthQuestion = request {
        return Body::AuthAnswer(Box::new(AuthAnswer { permissions: Permission::ALL.to_vec(), subject: None }));
    }
    let detail = "this node has no secret, so it cannot check tokens; start it with --secret-file";
    Body::Error(Box::new(ErrorAnswer::new("AUTH", ErrorCode::WrongState, detail)))
}
