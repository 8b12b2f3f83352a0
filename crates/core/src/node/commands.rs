//! Access control for the `shell` service, which runs arbitrary commands as the node's OS user.
//!
//! Here, a *command* is a job or call of `shell`. A *welcome* is a native master's answer to a native worker's ALIVE.
//!
//! An unauthenticated node that is reachable from other machines does not offer `shell`, and must not expose it through
//! another node either:
//!
//! - A worker refuses to run commands for such a master.
//! - Such a master does not forward `shell` calls to peers that listen only on loopback.

use mutirao_group::apps::WorkerIncarnation;
use mutirao_state_machine::{LinkId, LogLevel, Outcome, Output, Run};
use mutirao_wire::files::FileInstructions;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Call, ErrorAnswer, ErrorCode, RequestId, WorkerWelcome};

use super::outbox::NodeOutbox;
use super::subjects::{MasterDirectory, WorkerSide};

/// The service that runs commands.
const SHELL: &str = "shell";

/// The hint that tells the operator how to allow commands anyway.
const ALLOW_EXEC_HINT: &str = "start the worker with --allow-exec-from-anybody to run them anyway";

/// The state that determines whether a worker runs commands and app instances.
#[derive(Debug, Default)]
pub(super) struct ExecPolicy {
    /// Whether the worker's master is reachable from other machines.
    pub(super) master_is_exposed: bool,
    /// Whether the worker's master has reported that it serves other machines without requiring a token.
    pub(super) master_is_unauthenticated: bool,
    /// Distinguishes this process from other runs of the same worker. `None` if it cannot run app instances.
    pub(super) instance_session: Option<WorkerIncarnation>,
}

impl NodeOutbox {
    /// Refuses work that arrives on an outbound connection. A node that serves only its own machine still connects to
    /// remote peers, which must not be able to run work here through those connections.
    pub(super) fn refuse_work(&mut self, link: LinkId, id: Option<RequestId>, body: &Body) {
        let task = body.task();
        let detail = format!("{task} is accepted only on a connection that the client has opened");
        self.answer(link, id, Body::Error(Box::new(ErrorAnswer::new(task, ErrorCode::NotNative, detail))));
    }
}

impl WorkerSide<'_> {
    /// Handles the welcome (the answer to ALIVE) from this worker's master.
    pub(super) fn on_welcome(&mut self, link: LinkId, welcome: &WorkerWelcome) {
        let is_remote = self.outbox.links.get(link).is_some_and(|link| !link.remote.ip().to_canonical().is_loopback());
        // Masters of version 0.1 do not send the flag `open` (reachable without authentication), so they are judged by
        // the connection's address alone.
        let open = (is_remote && !self.own.protected) || welcome.open == Some(true);
        self.exec_policy.master_is_unauthenticated = welcome.open == Some(true);
        let has_changed = std::mem::replace(&mut self.exec_policy.master_is_exposed, open) != open;
        let offered = self.own.offers.iter().any(|offer| offer.name.as_str() == SHELL);
        if has_changed && open && offered && !self.own.config.commands_for_anybody {
            let text = format!(
                "this worker's master is reachable from other machines without a secret, so for safety this worker \
                 runs no commands for it; give both the same --secret-file, or {ALLOW_EXEC_HINT}"
            );
            self.outbox.log(LogLevel::Warn, text);
        }
    }

    /// Runs an assignment from this worker's master, unless it is a command that anybody could have submitted.
    pub(super) fn run_for_master(&mut self, run: Box<Run>, now: Time) {
        let has_command = || {
            FileInstructions::from_params(&run.service, &run.params).is_some_and(|(order, _)| order.service == SHELL)
        };
        let refused = self.exec_policy.master_is_exposed
            && !self.own.config.commands_for_anybody
            && (run.service.as_str() == SHELL || has_command());
        let Some(worker) = self.worker.as_mut().filter(|_| refused) else {
            return self.outbox.outputs.push_back(Output::Start(run));
        };
        let master = worker.master().map(|(address, _)| address.to_string()).unwrap_or_default();
        let detail = format!(
            "this worker runs no commands for its master {master}, which is reachable from other \
             machines: anybody on those machines could run any command under the worker's user \
             account; {ALLOW_EXEC_HINT}"
        );
        let outcome = Outcome::Failed { detail: detail.clone(), result: None, retry: false };
        worker.finished(run.run, outcome, now);
        self.outbox.log_limited(LogLevel::Warn, "refused commands", format!("a command is refused: {detail}"), now);
    }
}

impl MasterDirectory<'_> {
    /// Whether forwarding this call to the peer on `link` would expose a service that the peer offers only to its own
    /// machine.
    pub(super) fn must_not_forward(&self, call: &Call, link: LinkId) -> bool {
        call.service.as_str() == SHELL && self.would_expose(link)
    }

    /// Whether this call must not be forwarded to a master to which this node has no link. That master might be on this
    /// machine and listen only on loopback, so an exposed, unauthenticated node sends it no `shell` calls.
    pub(super) fn must_not_forward_to_distant(&self, call: &Call) -> bool {
        call.service.as_str() == SHELL && self.own.config.is_exposed() && !self.own.protected
    }

    /// Whether this node is reachable without authentication, while the peer on this link may be listening only on
    /// loopback.
    pub(super) fn would_expose(&self, link: LinkId) -> bool {
        let is_loopback =
            || self.outbox.links.get(link).is_some_and(|link| link.remote.ip().to_canonical().is_loopback());
        self.own.config.is_exposed() && !self.own.protected && is_loopback()
    }
}
