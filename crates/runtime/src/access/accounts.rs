//! Keeps the commands of a node without a secret to the account that runs it.
//!
//! A node that has no secret and listens only on loopback gives [`Rights::All`] to its own account and to the holders
//! of certificates, and [`Rights::OtherAccount`] to everybody else, whichever side has opened the connection. They keep
//! the registry, elections, loans, and the jobs and calls of other services. They neither send nor get commands and
//! apps, or the records and files of these.
//!
//! ```text
//!   authorise    a message from another account: refuses it, or removes its offers to run commands
//!   withhold     a message to another account: drops it, or removes what concerns commands
//!   hide         removes what concerns commands from an answer
//! ```
//!
//! The core therefore sees no worker, lender or peer of another account that offers `shell`, and chooses none. The
//! checks of outgoing messages do not rely on that.

use mutirao_auth::{Rights, is_common_queue, other_account_error};
use mutirao_core::{CoreView, Input};
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::LinkOwner;
use mutirao_transport::account;
use mutirao_wire::files::is_optional;
use mutirao_wire::shared::{Change, TAG_PREFIX};
use mutirao_wire::slots::{SlotMessage, SlotRequest};
use mutirao_wire::time::Time;
use mutirao_wire::{
    BatchName, Body, ErrorAnswer, EventKind, FailingAnswer, HistoryEntry, HistoryKind, JobId, JobRef, JobView,
    MembersAction, Message, OPEN_PREFIX, Presence, Role, ServiceName, ServiceOffer, WhyQuery, cluster_request,
    job_listing, node_message, plain_answer,
};

use super::AccessControl;
use crate::LOG;
use crate::event_loop::subjects::AccessGate;
use crate::sockets::connection::SocketConnection;

/// The prefix of the shared values that the nodes and commands of this program keep for themselves.
const INTERNAL_VALUES: &str = "mutirao.";

impl AccessControl {
    /// Whether the other end of a connection that would have all rights lacks them because of its account.
    pub(crate) fn is_other_account(&self, connection: &mut SocketConnection) -> bool {
        if !self.authority.checks_accounts || AccessControl::has_certificate(connection) {
            return false;
        }
        let socket = connection.stream.socket();
        let is_own = *connection.is_own_account.get_or_insert_with(|| {
            let ends = socket.local_addr().ok().zip(socket.peer_addr().ok());
            ends.is_some_and(|(local, remote)| account::is_own_caller(local, remote))
        });
        !is_own
    }

    /// Whether the other end has presented a certificate from this node's CA.
    pub(crate) fn has_certificate(connection: &SocketConnection) -> bool {
        // A connection that this node has opened carries no data before the peer's certificate is verified.
        connection.stream.is_encrypted() && (connection.link.is_outbound() || connection.stream.has_peer_certificate())
    }
}

impl AccessGate<'_> {
    /// Sends an unsolicited message to another account, without what concerns commands.
    pub(super) fn send_to_other_account(&mut self, link: LinkId, mut message: Message) {
        match withhold(&mut message.body, self.core.view()) {
            Outgoing::Send => self.writer().send(link, &message),
            Outgoing::Drop => {}
            Outgoing::Refuse if message.id.is_some() => {
                let error = ErrorAnswer { task: message.body.task().to_owned(), ..not_sent_error() };
                message.body = Body::Error(Box::new(error));
                self.core.defer(Input::Message { link, message });
            }
            Outgoing::Refuse => {
                if let Some(slot) = self.sockets.connections.find(link) {
                    self.writer().disconnect_later(slot, &not_sent_error().detail);
                }
            }
        }
    }

    /// Says once why a worker that offers to run commands gets none.
    pub(super) fn warn_if_it_offers_commands(&mut self, body: &Body) {
        let Body::WorkerAlive(alive) = body else { return };
        let Some(worker) = alive.native.as_ref().filter(|it| it.services.iter().any(|it| is_command(&it.name))) else {
            return;
        };
        if !std::mem::replace(&mut self.access.has_warned_of_worker, true) {
            log::warn!(target: LOG, "the worker {} belongs to another account, so it gets no commands; run it under \
                this master's account, or give both the same --secret-file", mutirao_wire::quote(&worker.name, 64));
        }
    }
}

/// Whether a worker runs commands for whoever it connects to on this link, so that the account does not matter.
pub(crate) fn serves_anybody(link: LinkId, node: CoreView<'_>) -> bool {
    node.config().role == Role::Worker && node.config().commands_for_anybody && LinkOwner::Worker.owns(link)
}

fn not_sent_error() -> ErrorAnswer {
    mutirao_auth::forbidden(
        "the other node belongs to another account, so it is not sent commands, apps, replicas or shared values; give \
         both nodes the same --secret-file",
    )
}

fn is_command(service: &ServiceName) -> bool {
    mutirao_auth::is_command_service(service.as_str())
}

fn is_command_job(job: &JobId, node: CoreView<'_>) -> bool {
    node.method_of(&JobRef::Id(job.clone())).is_some_and(|(service, _)| is_command(service))
}

fn has_commands(batch: &BatchName, node: CoreView<'_>) -> bool {
    node.methods_in(batch).into_iter().any(|(service, _)| is_command(service))
}

/// Whether a shared value is free of schedules, the output of their runs, and the controls of batches and workers.
fn is_public_value(key: &str, node: CoreView<'_>) -> bool {
    match key.strip_prefix(OPEN_PREFIX) {
        Some(mark) => mark.split(':').next().and_then(BatchName::new).is_some_and(|it| !has_commands(&it, node)),
        None => !key.starts_with(INTERNAL_VALUES) || key.starts_with(TAG_PREFIX),
    }
}

/// Whether the text of an event cannot describe a job.
pub(crate) fn is_public_event(kind: EventKind) -> bool {
    !matches!(kind, EventKind::JobEnded | EventKind::JobBuried | EventKind::WorkerQuarantined)
}

fn remove_commands(offers: &mut Vec<ServiceOffer>) {
    offers.retain(|offer| !is_command(&offer.name));
}

fn remove_commands_of(presence: &mut Option<Box<Presence>>) {
    presence.iter_mut().for_each(|presence| remove_commands(&mut presence.services));
}

/// Authorises and rewrites a message from another account. Returns the answer for listings that are served here, or
/// `None` if the message goes on to the check of its methods, and then to the core.
pub(super) fn authorise(body: &mut Body, node: CoreView<'_>, now: Time) -> Result<Option<Body>, ErrorAnswer> {
    let is_master = node.config().role == Role::Master;
    let is_allowed = match body {
        Body::Heartbeat(heartbeat) => {
            remove_commands_of(&mut heartbeat.presence);
            true
        }
        Body::HeartbeatAnswer(answer) => {
            remove_commands_of(&mut answer.presence);
            true
        }
        Body::WorkerAlive(alive) => {
            if let Some(worker) = &mut alive.native {
                remove_commands(&mut worker.services);
                worker.jobs.retain(|attempt| !is_command_job(&attempt.job_id, node));
            }
            // With the id of a worker that runs commands, it would take over their attempts.
            !node.runs_commands(&alive.worker)
        }
        Body::WorkerStatus(status) => !status.attempt.as_ref().is_some_and(|it| is_command_job(&it.job_id, node)),
        Body::JobOutput(output) => !is_command_job(&output.job_id, node),
        Body::Progress(progress) => !is_command_job(&progress.attempt.job_id, node),
        Body::Slots(message) => authorise_loan(message),

        // A file set has no owner, so its name would give access to the inputs of a command.
        Body::Submit(submission) => {
            submission.options.files.as_ref().is_none_or(|set| is_optional(set.as_str()))
                && submission.options.variables.is_none()
                && !submission.options.batch.as_ref().is_some_and(|batch| has_commands(batch, node))
        }
        Body::Retry(retry) => retry.files.is_none(),
        Body::Batch(query) => !has_commands(&query.name, node),
        Body::Why(query) => match &**query {
            WhyQuery::Job(job) => !node.method_of(job).is_some_and(|(service, _)| is_command(service)),
            WhyQuery::Peer(_) | WhyQuery::Loan(_) => true,
            // The decisions about workers quote the errors of their jobs.
            WhyQuery::Worker(_) | WhyQuery::Latest { .. } => !node.has_commands(),
        },
        Body::Timeline(_) | Body::Accounting(_) | Body::Guests(_) | Body::Control(_) => !node.has_commands(),
        Body::Failing(query) if query.failing && is_master && node.has_commands() => {
            return Ok(Some(Body::FailingAnswer(Box::new(FailingAnswer { workers: Vec::new() }))));
        }
        Body::Queues(query) if is_master && node.has_commands() => {
            let page = node.queues_where(query, |name, is_set_up| is_set_up && is_common_queue(name));
            return Ok(Some(Body::QueuesAnswer(Box::new(page))));
        }

        Body::Publish(publish) => is_public_value(&publish.key, node),
        Body::Read(read) => is_public_value(&read.key, node),
        Body::Keys(query) if is_master => {
            let page = node.own_keys(query, &|key| is_public_value(key, node), now);
            return Ok(Some(Body::KeysAnswer(Box::new(page))));
        }
        // These carry or compare whole tables, which cannot be filtered.
        Body::Copy(_) | Body::Replicate(_) => false,

        // Every member of a group has its apps, and may become the leader that starts them.
        Body::Agree(agree) => !mutirao_group::may_hold_apps(&agree.kind),
        Body::Members(action) if matches!(**action, MembersAction::Admit(_)) && node.knows_apps() => {
            return Err(mutirao_auth::forbidden(
                "this group has apps, so without a secret it admits only masters of its own account; give all masters \
                 the same --secret-file",
            ));
        }
        Body::Members(_) | Body::LedgerQuestion | Body::Apps(_) => !node.knows_apps(),
        Body::AppChange(_) | Body::AppLogs(_) | Body::AppSync(_) => false,
        // The core of a worker refuses the commands and apps of such a master, and tells it why.
        Body::AppOrders(_) => !is_master,

        // `permits` checks the methods of these, and `hide` filters their answers.
        Body::Query { .. } | Body::Course(_) | Body::Call(_) | Body::InnerCall(_) => true,
        Body::Result(_) | Body::Cancel(_) | Body::Bury(_) | Body::Kick(_) | Body::Requeue(_) => true,
        Body::Broadcast(_) | Body::BatchChange(_) => true,
        Body::Jobs(_) | Body::Records(_) | Body::Batches(_) | Body::History(_) => true,
        #[allow(unreachable_patterns, reason = "the groups include messages that are listed above")]
        cluster_request!() | node_message!() | job_listing!() | plain_answer!() => true,
    };
    if !is_allowed {
        return Err(other_account_error());
    }
    // The caller checks only the wrapper of a message that has extra keys.
    super::permits(&Rights::OtherAccount, body, node).map(|()| None)
}

fn authorise_loan(message: &mut SlotMessage) -> bool {
    match message {
        // The lender offers an unauthenticated borrower no slots for commands.
        SlotMessage::Hello(hello) => hello.open = true,
        SlotMessage::Offer { workers, .. } => {
            workers.iter_mut().for_each(|offer| offer.methods.retain(|method| !is_command(&method.service)));
        }
        SlotMessage::Run { order, .. } => return !is_command(&order.service),
        _ => {}
    }
    true
}

/// What happens to a message for another account.
enum Outgoing {
    Send,
    Drop,
    /// The core learns that it was not sent: from an error if it has an id, and otherwise because the link closes.
    Refuse,
}

fn withhold(body: &mut Body, node: CoreView<'_>) -> Outgoing {
    hide(body, node);
    let send_if = |is_public: bool, otherwise| if is_public { Outgoing::Send } else { otherwise };
    match body {
        Body::Event(event) if event.kind.is_about_app() => Outgoing::Drop,
        Body::Event(event) => {
            let job = event.job_id.clone().map(JobRef::Id);
            let is_other_job = job.and_then(|job| node.method_of(&job)).is_some_and(|it| !is_command(it.0));
            send_if(is_public_event(event.kind) || is_other_job || !node.has_commands(), Outgoing::Drop)
        }
        Body::Change(change) => match &**change {
            Change::Published(entry) => send_if(is_public_value(&entry.key, node), Outgoing::Drop),
            Change::Removed { key, .. } => send_if(is_public_value(key, node), Outgoing::Drop),
            Change::Current => Outgoing::Send,
        },
        Body::AppOrders(_) => Outgoing::Drop,
        Body::Agree(agree) => send_if(!mutirao_group::may_hold_apps(&agree.kind), Outgoing::Drop),
        Body::Job(order) => send_if(!is_command(&order.service), Outgoing::Refuse),
        Body::Call(call) => send_if(!is_command(&call.service), Outgoing::Refuse),
        Body::InnerCall(call) => send_if(!is_command(&call.service), Outgoing::Refuse),
        Body::Broadcast(call) => send_if(!is_command(&call.service), Outgoing::Refuse),
        Body::Slots(message) => match &mut **message {
            SlotMessage::Want { wants, .. } => {
                wants.retain(|want: &SlotRequest| !is_command(&want.method.service));
                Outgoing::Send
            }
            SlotMessage::Run { order, .. } => send_if(!is_command(&order.service), Outgoing::Refuse),
            _ => Outgoing::Send,
        },
        Body::Copy(_) | Body::Replicate(_) | Body::AppChange(_) | Body::AppLogs(_) => Outgoing::Refuse,
        Body::AppSync(_) => send_if(node.config().role == Role::Worker, Outgoing::Refuse),
        _ => Outgoing::Send,
    }
}

/// Removes commands, their batches and the events of apps from a list. A page that is left empty is the last one,
/// because the next is requested by the last entry.
pub(super) fn hide(answer: &mut Body, node: CoreView<'_>) {
    let is_public = |job: &JobView| job.service.as_ref().is_some_and(|service| !is_command(service));
    match answer {
        Body::JobsAnswer(page) => {
            if let Some(jobs) = &mut page.jobs {
                jobs.retain(is_public);
                page.more &= !jobs.is_empty();
            }
        }
        Body::RecordsAnswer(page) => {
            page.jobs.retain(|job| is_public(&job.view));
            page.more &= !page.jobs.is_empty();
        }
        Body::BatchesAnswer(page) => {
            page.batches.retain(|batch| !has_commands(&batch.name, node));
            page.more &= !page.batches.is_empty();
        }
        Body::HistoryAnswer(page) => page.entries.retain(is_public_entry),
        _ => {}
    }
}

fn is_public_entry(entry: &HistoryEntry) -> bool {
    let is_of_other_service = entry.service.as_ref().is_some_and(|service| !is_command(service));
    match entry.kind {
        HistoryKind::Job => is_of_other_service,
        _ => EventKind::parse(&entry.state)
            .is_some_and(|kind| !kind.is_about_app() && (is_public_event(kind) || is_of_other_service)),
    }
}
