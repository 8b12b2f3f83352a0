//! Passes each message to the handler of its task.

use super::Node;
use mutirao_machine::LinkId;
use mutirao_queue::history::search::Searches;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Heartbeat, JobTask, LoanAction, MAX_QUOTE, Message, RequestId, quote};

impl Node {
    pub(super) fn message(&mut self, link: LinkId, message: Message, now: Time) {
        let Message { id, body } = message;
        if let Body::Course(envelope) = body {
            return self.course_message(link, *envelope, now);
        }
        if self.is_session(link) && !matches!(body, Body::Heartbeat(_)) {
            return self.master_says(link, id, body, now);
        }
        if link.is_outbound() && self.outgoing_answered(link, id.as_ref(), &body, now) {
            return;
        }
        if link.is_outbound() && self.group_answered(link, id.as_ref(), &body, now) {
            return;
        }
        match body {
            Body::Heartbeat(heartbeat) => {
                self.borrower_may_live(link, &heartbeat, now);
                self.heartbeat(link, id, heartbeat, now);
            }
            Body::HeartbeatAnswer(answer) => {
                let sequence = id.as_ref().map(RequestId::as_str);
                if let Some(loans) = &mut self.loans {
                    loans.peer_alive(&answer.server_id, now);
                }
                self.join_gossip(link, &answer, now);
                if !answer.presence.as_ref().is_some_and(|said| self.registry.is_routine(said)) {
                    self.group_may_see(now);
                }
                let peer = answer.server_id.clone();
                self.registry.answered(link, sequence, answer, now);
                self.pass_hearsay(&peer, now);
            }
            Body::Leave { server_id } => self.leave(link, id, &server_id, now),
            Body::HistoryAnswer(_) | Body::Error(_) if id.as_ref().is_some_and(Searches::has_sent) => {
                self.searches.answered(link, id, body, now);
            }
            Body::Error(error) if self.registry.peer_of_link(link) => {
                if id.as_ref().is_some_and(|id| mutirao_farm::calls::CallKey::of_id(id.as_str()).is_some()) {
                    return self.call_answered(id.as_ref(), Body::Error(error), now);
                }
                // The peer's text goes to logs and screens, so shorten it to one line.
                let (code, detail) = (quote(error.code.as_str(), 40), quote(&error.detail, MAX_QUOTE));
                let reason = format!("it answered the heartbeat with {code}: {detail}");
                self.registry.rejected(link, reason, now);
            }
            Body::CallAnswer(_) | Body::BroadcastAnswer(_) | Body::Redirect(_) if link.is_outbound() => {
                self.call_answered(id.as_ref(), body, now);
            }
            Body::Hello | Body::Login(_) | Body::Nodes(_) | Body::NodesOffering(_) | Body::Load | Body::Events
                if self.stopped =>
            {
                let error = Self::stopping(body.task());
                self.answer(link, id, Body::Error(Box::new(error)));
            }
            Body::Hello | Body::Login(_) => {
                let hello = self.hello(link, now);
                self.answer(link, id, Body::HelloAnswer(Box::new(hello)));
            }
            Body::Nodes(query) => self.answer(link, id, self.nodes(&query, None, now)),
            Body::NodesOffering(it) => self.answer(link, id, self.nodes(&it.query, Some(&it.service), now)),
            Body::Load => self.answer(link, id, Body::LoadAnswer(Box::new(self.load()))),
            Body::Events => self.subscribe(link, id),
            Body::AuthQuestion | Body::Auth(_) => self.answer(link, id, super::info::without_secret(&body)),
            Body::Usage(task) => self.answer(link, id, Body::UsageAnswer(task)),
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
            | Body::Lease(_) => self.group_says(link, id, body, now),
            Body::LoanAction(ref action) if matches!(**action, LoanAction::Record(_) | LoanAction::Adopt { .. }) => {
                self.group_says(link, id, body, now);
            }
            Body::Fleet(_) | Body::FleetChange(_) | Body::FleetLogs(_) | Body::FleetSync(_) if !link.is_outbound() => {
                self.fleet_request(link, id, body, now)
            }
            Body::Version1(line) => self.version1_says(link, &line, now),
            Body::Piggyback(line) => self.piggyback_says(link, *line, now),
            Body::JobOutput(output) => self.farm.printed(link, *output, now),
            Body::Pong { worker } => self.farm.pong(link, worker, now),
            Body::ReleaseAnswer(answer) => self.release_told(link, id.as_ref(), &answer, now),
            Body::LoanAnswer(_) | Body::LoanDone(_) if link.is_outbound() => {
                self.late_answer(link, id.as_ref(), &body, now)
            }
            Body::Query { user } if link.is_outbound() => self.task_after_heartbeat(link, &user, now),
            Body::Submit(_) | Body::SubmitWith(_) | Body::Call(_) | Body::Broadcast(_) if link.is_outbound() => {
                self.refuse_work(link, id, &body)
            }
            request => self.request(link, id, request, now),
        }
    }

    /// A heartbeat from a borrower shows that it is alive, even if this master does not call it.
    fn borrower_may_live(&mut self, link: LinkId, heartbeat: &Heartbeat, now: Time) {
        if link.is_outbound() || self.stopped {
            return;
        }
        let speaker = heartbeat.presence.as_ref().map(|presence| &presence.server_id).or(heartbeat.sender.as_ref());
        let from = self.links.get(link).map(|link| link.remote.ip());
        if let (Some(loans), Some(speaker), Some(from)) = (&mut self.loans, speaker, from) {
            loans.borrower_heard(speaker, from, now);
        }
    }

    /// Handles a request that gets an answer, now or later.
    fn request(&mut self, link: LinkId, id: Option<RequestId>, body: Body, now: Time) {
        let reply = self.links.take(link, id);
        match body {
            Body::Submit(submit) => self.submit(reply, *submit, None, now),
            Body::SubmitWith(with) => self.submit(reply, with.submit, Some(&with.options), now),
            Body::WorkerStatus(status) => self.status(reply, *status, now),
            Body::Result(query) => self.result(reply, &query, now),
            Body::Cancel(job) => self.change_job(reply, JobTask::Cancel, &job, now),
            Body::Bury(job) => self.change_job(reply, JobTask::Bury, &job, now),
            Body::Kick(job) => self.change_job(reply, JobTask::Kick, &job, now),
            Body::Jobs(query) => self.jobs(&reply, &query, now),
            Body::Records(_) | Body::Batches(_) | Body::Queues(_) => self.records_request(&reply, &body, now),
            Body::Copy(request) if !link.is_outbound() => self.copy_request(reply, *request, now),
            Body::Doctor => self.doctor(&reply),
            Body::Stats => self.stats(&reply, now),
            Body::Call(call) => self.call(reply, *call, now),
            Body::Broadcast(broadcast) => self.broadcast(reply, &broadcast, now),
            Body::Calls => self.list_instances(&reply),
            Body::WhereTo { hops } => self.where_to(&reply, hops),
            Body::Workers { after } => self.workers(&reply, after.as_ref(), now),
            Body::Query { user } => self.query(reply, &user, now),
            Body::History(query) => self.search(reply, *query, now),
            Body::Control(control) => self.control(&reply, &control, now),
            Body::Gossip(request) => self.gossip_request(&reply, *request, now),
            Body::Publish(_) | Body::Read(_) | Body::Keys(_) | Body::Watch { .. } | Body::Replicate(_)
                if !link.is_outbound() =>
            {
                self.values_request(reply, body, now)
            }
            Body::Why(query) => self.why(&reply, &query, now),
            Body::LoanRequest(_) | Body::Release(_) | Body::Returned(_) | Body::Loans { .. } | Body::LoanAction(_) => {
                self.loan_request(reply, body, now)
            }
            Body::Move(order) => self.called_to_go(&reply, *order, now),
            Body::WorkerAlive(_) | Body::TaskRequest { .. } | Body::ElectionAck { .. } | Body::Register(_) => {
                self.worker_says(reply, body, now);
                self.invite(link, now);
            }
            // Unexpected answers, and orders from nodes that may not give any.
            _ => self.unanswered(&reply),
        }
    }
}
