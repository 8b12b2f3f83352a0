//! Passes each message to the handler of its task.

use mutirao_loans::whole::Notice;
use mutirao_queue::history::search::Searches;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{Effect, LinkId, StateMachine};
use mutirao_wire::cause::Extra;
use mutirao_wire::sentences;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Body, Epoch, ErrorAnswer, JobOptions, JobTask, LoanAction, LoanId, MAX_QUOTE, Message, RequestId, ServerId, Submit,
    quote,
};

use super::Node;
use super::comm::stopping;
use super::inner_calls::answers_inner_call;
use super::intake::query_job;
use super::third_parties::is_native_refusal;
use super::work::{as_order, not_a_master};

impl Node {
    pub(super) fn message(&mut self, link: LinkId, message: Message, now: Time) {
        let Message { id, mut body } = message;
        let details = if let Body::HeartbeatAnswer(_) = body.bare() { body.take_extra() } else { None };
        if let Body::Course(envelope) = body {
            return self.course_message(link, *envelope, now);
        }
        let body = if self.worker.is_some() { as_order(body, &self.own.identity.server_id) } else { body };
        if self.is_session(link) && !matches!(body, Body::Heartbeat(_)) {
            return self.master_says(link, id, body, now);
        }
        if link.is_outbound() && self.peers().hello_answered(link, id.as_ref(), &body) {
            return;
        }
        if link.is_outbound() && self.lending().outgoing_answered(link, id.as_ref(), &body, now) {
            return;
        }
        if link.is_outbound() && self.agreement().group_answered(link, id.as_ref(), &body, now) {
            return;
        }
        if let Body::Piggyback(line) = &body {
            self.work().take_piggybacked_errand(link, line);
        }
        match body {
            Body::Heartbeat(heartbeat) => self.peers().heartbeat(link, id, heartbeat, now),
            Body::HeartbeatAnswer(answer) => {
                let details = if let Some(Extra::Heartbeat(details)) = details { details } else { Default::default() };
                self.peers().heartbeat_answered(link, id.as_ref(), answer, details, now)
            }
            Body::Leave { server_id } => self.peers().leave(link, id, &server_id, now),
            Body::HistoryAnswer(_) | Body::Error(_) if id.as_ref().is_some_and(Searches::has_sent) => {
                self.searches.answered(link, id, body, now);
            }
            Body::Slots(message) => {
                let reply = self.comm.links.take(link, id);
                self.sharing().slot_message(&reply, *message, now);
            }
            Body::Error(error) if self.slots.as_deref().is_some_and(|slots| slots.has_link(link)) => {
                self.sharing().slots_refused(link, &error, now)
            }
            Body::Error(error) if self.registry.peer_of_link(link) => {
                if id.as_ref().is_some_and(|id| mutirao_farm::calls::CallKey::of_id(id.as_str()).is_some()) {
                    return self.caller().call_answered(id.as_ref(), Body::Error(error), now);
                }
                // The peer's text goes to logs and screens, so shorten it to one line.
                let code = quote(error.code.as_str(), 40);
                let detail = quote(&error.detail, MAX_QUOTE);
                let reason = format!("it answered the heartbeat with {code}: {detail}");
                self.registry.rejected(link, reason, !is_native_refusal(&error.code), now);
            }
            Body::CallAnswer(_) | Body::BroadcastAnswer(_) | Body::Redirect(_) if link.is_outbound() => {
                self.caller().call_answered(id.as_ref(), body, now);
            }
            Body::Hello | Body::Login(_) | Body::Nodes(_) | Body::NodesOffering(_) | Body::Load | Body::Events
                if self.own.stopped =>
            {
                let error = stopping(body.task());
                self.comm.answer(link, id, Body::Error(Box::new(error)));
            }
            Body::Hello | Body::Login(_) => {
                let hello = self.figures().hello(link, now);
                self.comm.answer(link, id, Body::HelloAnswer(Box::new(hello)));
            }
            Body::Nodes(query) => {
                let answer = self.members().nodes(&query, None, now);
                self.comm.answer(link, id, answer);
            }
            Body::NodesOffering(it) => {
                let answer = self.members().nodes(&it.query, Some(&it.service), now);
                self.comm.answer(link, id, answer);
            }
            Body::Load => self.comm.answer(link, id, Body::LoadAnswer(Box::new(self.load()))),
            Body::Events => self.comm.subscribe(link, id),
            Body::AuthQuestion | Body::Auth(_) => self.comm.answer(link, id, super::info::without_secret(&body)),
            Body::Usage(task) => self.comm.answer(link, id, Body::UsageAnswer(task)),
            Body::Exercise(query) if query.exercise => self.agreement().answer_exercise(link, id),
            Body::Exercise(_) => self.agreement().group_says(link, id, Body::MembersQuestion, now),
            Body::Elect(_)
            | Body::ElectVote(_)
            | Body::Agree(_)
            | Body::AgreeAnswer(_)
            | Body::Proof(_)
            | Body::ElectQuestion
            | Body::LedgerQuestion
            | Body::MembersQuestion
            | Body::Members(_)
            | Body::Settings(_)
            | Body::LeaseQuestion { .. }
            | Body::Lease(_) => self.agreement().group_says(link, id, body, now),
            Body::LoanAction(ref action) if matches!(**action, LoanAction::Record(_) | LoanAction::Adopt { .. }) => {
                self.agreement().group_says(link, id, body, now);
            }
            Body::Fleet(_) | Body::FleetChange(_) | Body::FleetLogs(_) | Body::FleetSync(_) if !link.is_outbound() => {
                self.agreement().app_request(link, id, body, now)
            }
            Body::Version1(line) => self.classroom().version1_says(link, &line, now),
            Body::Piggyback(line) => self.classroom().piggyback_says(link, *line, now),
            Body::JobOutput(output) => self.farm.printed(link, *output, now),
            Body::Progress(progress) => self.jobs().progress(link, *progress, now),
            Body::Pong { worker } => self.farm.pong(link, worker, now),
            Body::ReleaseAnswer(answer) => self.lending().release_told(link, id.as_ref(), &answer, now),
            Body::LoanAnswer(_) | Body::LoanDone(_) if link.is_outbound() => {
                self.lending().late_answer(link, id.as_ref(), &body, now)
            }
            Body::Move(order) if link.is_outbound() => self.work().order_after_heartbeat(link, *order, now),
            // Only a foreign peer of an open node may use the link of this node's heartbeats for its own requests.
            Body::LoanRequest(_) | Body::Release(_) | Body::Returned(_)
                if link.is_outbound()
                    && (self.own.protected || !self.registry.row_on(link).is_some_and(|row| row.is_stranger())) => {}
            Body::KeepAlive if link.is_outbound() => self.work().keepalive_beside_heartbeats(link, id),
            Body::Query { user } if link.is_outbound() => self.work().task_after_heartbeat(link, &user, now),
            Body::Submit(_) | Body::SubmitWith(_) | Body::Call(_) | Body::InnerCall(_) | Body::Broadcast(_)
                if link.is_outbound() =>
            {
                self.comm.refuse_work(link, id, &body)
            }
            request => {
                let reply = self.comm.links.take(link, id);
                self.serve(reply, request, now);
            }
        }
    }

    /// Handles a message on a link of this worker to its master.
    fn master_says(&mut self, link: LinkId, id: Option<RequestId>, body: Body, now: Time) {
        if answers_inner_call(id.as_ref(), &body) {
            return self.caller().call_answered(id.as_ref(), body, now);
        }
        if let Body::WorkerWelcome(welcome) = &body {
            self.work().welcomed(link, welcome);
        }
        let Some(body) = self.work().unless_for_keeper(link, id.as_ref(), body, now) else { return };
        if let Some(worker) = &mut self.worker {
            worker.message(link, id, body, now);
        }
    }

    /// Whether this link is a connection of this worker to its master.
    pub(super) fn is_session(&self, link: LinkId) -> bool {
        self.worker.as_ref().is_some_and(|worker| worker.is_session(link))
    }

    /// Asks the native worker on this link for reports, if there are services, or stopped ones whose lines it may have.
    pub(super) fn invite(&mut self, link: LinkId, now: Time) {
        let has_apps = self.group.as_ref().is_some_and(|group| group.apps().knows_any());
        if has_apps && self.farm.native_on(link).is_some() {
            // Its welcome comes first.
            self.carry_out_farm(now);
            self.comm.send(link, Message::plain(Body::FleetOrders(Box::default())));
        }
    }

    /// Handles a request that gets an answer, now or later.
    pub(super) fn serve(&mut self, reply: Reply, body: Body, now: Time) {
        let link = reply.link;
        if (self.own.stopped || self.worker.is_some())
            && let Some(error) = self.cannot_serve(link, body.bare())
        {
            return self.comm.reply_error(&reply, error);
        }
        match body {
            Body::Submit(submit) => self.submit(reply, *submit, None, now),
            Body::SubmitWith(with) => self.submit(reply, with.submit, Some(&with.options), now),
            Body::WorkerStatus(status) => self.jobs().status(reply, sentences::of_status(&status), *status, now),
            Body::Explained(explained) => match *explained {
                (Body::WorkerStatus(status), Extra::Facts(facts)) => {
                    self.jobs().status(reply, facts.cause(), *status, now)
                }
                (Body::Cancel(job), Extra::Sender(sender)) => self.jobs().cancel_by(reply, &job, &sender.person, now),
                (Body::Result(query), Extra::Bookmark(bookmark)) => {
                    self.jobs().bookmark(link, &query.job, bookmark);
                    self.jobs().result(reply, &query, now);
                }
                (body, _) => self.serve(reply, body, now),
            },
            Body::Result(query) => self.jobs().result(reply, &query, now),
            Body::Cancel(job) => self.jobs().change_job(reply, JobTask::Cancel, &job, now),
            Body::Bury(job) => self.jobs().change_job(reply, JobTask::Bury, &job, now),
            Body::Retry(retry) => self.jobs().retry(reply, &retry, now),
            Body::Kick(job) => self.jobs().change_job(reply, JobTask::Kick, &job, now),
            Body::Jobs(query) => self.jobs().list_jobs(&reply, &query, now),
            Body::Records(_) | Body::Batches(_) | Body::Queues(_) => self.jobs().records_request(&reply, &body, now),
            Body::Batch(_) => self.jobs().records_request(&reply, &body, now),
            Body::BatchChange(change) if !link.is_outbound() => self.batches().change(reply, &change, now),
            Body::Timeline(query) => self.jobs().timeline(&reply, &query, now),
            Body::Copy(request) if !link.is_outbound() => self.copier().copy_request(reply, *request, now),
            Body::Disk(query) if query.disk => self.figures().disk(&reply, now),
            // Only the event loop knows the credentials, so it fills in the answer.
            Body::Expiry(query) if query.expiry => self.comm.reply(&reply, Body::ExpiryAnswer(Box::default())),
            Body::Doctor | Body::Disk(_) | Body::Expiry(_) => self.figures().doctor(&reply),
            Body::Failing(query) if query.failing => self.figures().failing(&reply, now),
            Body::Stats | Body::Failing(_) => self.figures().stats(&reply, now),
            Body::Call(call) => self.caller().call(reply, *call, now),
            Body::Broadcast(broadcast) => self.caller().broadcast(reply, &broadcast, now),
            Body::InnerCall(call) => self.caller().inner_call(reply, *call, now),
            Body::Withdrawal(withdrawal) if withdrawal.withdraw => {
                self.calls.withdraw(&reply);
                self.comm.unanswered(&reply);
            }
            Body::Calls => self.caller().list_instances(&reply),
            Body::WhereTo { hops } => self.caller().where_to(&reply, hops),
            Body::Workers { after } => self.figures().workers(&reply, after.as_ref(), now),
            Body::Query { user } => self.submit(reply, query_job(&user), None, now),
            Body::History(query) => self.historian().search(reply, *query, now),
            Body::Control(control) => {
                if let Some(own_check) = self.operator().control(&reply, &control, now) {
                    self.hand_over((), now);
                    let verdict = self.duties().verdict();
                    self.operator().answer_check(&reply, own_check, verdict);
                }
            }
            Body::Gossip(request) => self.peers().gossip_request(&reply, *request, now),
            Body::Publish(_) | Body::Read(_) | Body::Keys(_) | Body::Watch { .. } | Body::Replicate(_)
                if !link.is_outbound() =>
            {
                self.value_requests().values_request(reply, body, now)
            }
            Body::Why(query) => {
                // All figures in a sentence must be of the same moment.
                self.demand().tell_loans_load_now(now);
                let answer = self.explainer().why(&query, now);
                self.comm.reply(&reply, answer);
            }
            Body::LoanRequest(_) | Body::Release(_) | Body::Returned(_) | Body::Loans { .. } | Body::LoanAction(_) => {
                if matches!(body, Body::Loans { .. }) && !self.own.stopped {
                    self.demand().tell_loans_load_now(now);
                }
                self.lending().loan_request(reply, body, now);
            }
            Body::Guests(query) if query.guests => {
                let answer = self.explainer().guests(&query, now);
                self.comm.reply(&reply, Body::GuestsAnswer(Box::new(answer)));
            }
            Body::Guests(_) => self.serve(reply, Body::Loans { after: None }, now),
            Body::Totals(query) if query.totals => self.accountant().totals(&reply, query.after.as_ref(), now),
            Body::Totals(query) => {
                let after = query.after.and_then(|id| LoanId::new(id.as_str()));
                self.serve(reply, Body::Loans { after }, now);
            }
            Body::Move(order) => self.work().called_to_go(&reply, *order, now),
            Body::WorkerAlive(_) | Body::TaskRequest { .. } | Body::ElectionAck { .. } | Body::Register(_) => {
                if let Some(arrival) = self.arrivals().worker_says(reply, body, now) {
                    let home = arrival.waits_for_loans().and_then(|worker| self.carry_out_before_welcome(worker, now));
                    self.arrivals().welcome(arrival, home, now);
                }
                self.invite(link, now);
            }
            // Unexpected answers, and orders from nodes that may not give any.
            _ => self.comm.unanswered(&reply),
        }
    }

    /// The error for a request that a worker does not serve, or a node that stops.
    fn cannot_serve(&self, link: LinkId, request: &Body) -> Option<ErrorAnswer> {
        let task = if let Body::Query { .. } = request { "SUBMIT" } else { request.task() };
        let is_worker = || not_a_master(self.worker.as_deref(), task);
        let stops = || self.own.stopped.then(|| stopping(task));
        match request {
            Body::Submit(_) | Body::SubmitWith(_) | Body::Query { .. } => is_worker().or_else(stops),
            Body::Result(_) | Body::Cancel(_) | Body::Bury(_) | Body::Kick(_) | Body::Retry(_) => {
                is_worker().or_else(stops)
            }
            Body::Copy(_) if !link.is_outbound() => is_worker().or_else(stops),
            Body::InnerCall(_) | Body::Batch(_) | Body::BatchChange(_) => is_worker().or_else(stops),
            Body::Control(_) | Body::Broadcast(_) => stops().or_else(is_worker),
            Body::Jobs(_) | Body::Records(_) | Body::Batches(_) | Body::Queues(_) | Body::Timeline(_) => is_worker(),
            Body::Workers { .. } | Body::Stats | Body::Failing(_) | Body::History(_) | Body::Totals(_) => is_worker(),
            Body::Guests(_) => is_worker(),
            Body::Call(_) | Body::Gossip(_) => stops(),
            _ => None,
        }
    }

    #[inline]
    fn submit(&mut self, reply: Reply, submit: Submit, options: Option<&JobOptions>, now: Time) {
        let copied = self.reception.with_copies(options);
        let options = copied.as_ref().or(options);
        match self.intake().check(reply.link, &submit, options, now) {
            Some(answer) => self.comm.reply(&reply, answer),
            None => self.jobs().accept(reply, submit, options, now),
        }
    }

    /// Carries out what the arrival of a worker means for loans. Returns the epoch for its welcome if it has come home.
    fn carry_out_before_welcome(&mut self, arrived: &ServerId, now: Time) -> Option<Epoch> {
        let mut home = None;
        while let Some(effect) = self.loans.poll_effect() {
            match effect {
                Effect::Notice(Notice::AtHome { worker, epoch }) if worker == *arrived => home = Some(epoch),
                effect => self.apply(effect, Node::on_loans, now),
            }
        }
        home
    }
}
