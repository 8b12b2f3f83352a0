//! Access control for the `shell` service, which runs arbitrary commands as the node's OS user.
//!
//! A *welcome* is a native master's answer to a native worker's ALIVE.
//!
//! An unauthenticated node that is reachable from other machines does not offer `shell`, and must not expose it through
//! another node either:
//!
//! - A worker refuses to run commands for such a master.
//! - Such a master does not forward `shell` calls to peers that listen only on loopback.
//!
//! A node without a secret treats a peer of another account likewise. The event loop says which links those are, and
//! filters their messages.

use mutirao_group::apps::WorkerIncarnation;
use mutirao_state_machine::{LinkId, LogLevel, Outcome, Output, Run};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Call, ErrorAnswer, ErrorCode, RequestId, ServerId, WorkerWelcome};

use super::CoreView;
use super::outbox::NodeOutbox;
use super::subjects::{MasterDirectory, WorkerSide};

/// The service that runs commands.
pub(super) const SHELL: &str = "shell";

/// The hint that tells the operator how to allow commands anyway.
const ALLOW_EXEC_HINT: &str = "start the worker with --allow-exec-from-anybody to run them anyway";

const OTHER_ACCOUNT: &str = "belongs to another account";

/// The state that determines whether a worker runs commands and app instances.
#[derive(Debug, Default)]
pub(super) struct ExecPolicy {
    /// Whether the worker's master is reachable from other machines, or belongs to another account.
    pub(super) master_is_exposed: bool,
    /// Whether the attempts that the worker holds may include commands.
    has_run_commands: bool,
    /// Whether a master has been allowed to start app instances, whose output the worker keeps.
    pub(super) has_served_apps: bool,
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
        // Third-party masters do not send the flag `open` (reachable without authentication), so they are judged by
        // the connection's address alone.
        let open = (is_remote && !self.own.protected) || welcome.open == Some(true);
        let is_other_account = !is_remote && self.outbox.links.is_other_account(link);
        let open = open || is_other_account;
        self.exec_policy.has_run_commands &= self.worker.as_ref().is_some_and(|it| !it.held_attempts().is_empty());
        self.exec_policy.master_is_unauthenticated = welcome.open == Some(true);
        let has_changed = std::mem::replace(&mut self.exec_policy.master_is_exposed, open) != open;
        let offered = self.own.offers.iter().any(|offer| offer.name.as_str() == SHELL);
        if has_changed && open && offered && !self.own.config.commands_for_anybody {
            let cause =
                if is_other_account { OTHER_ACCOUNT } else { "is reachable from other machines without a secret" };
            let text = format!(
                "this worker's master {cause}, so for safety this worker runs no commands for it; give both the same \
                 --secret-file, or {ALLOW_EXEC_HINT}"
            );
            self.outbox.log(LogLevel::Warn, text);
        }
    }

    /// Runs an assignment from this worker's master, unless it is a command that anybody could have submitted.
    pub(super) fn run_for_master(&mut self, run: Box<Run>, now: Time) {
        let is_restricted = !self.own.config.commands_for_anybody && run.service.as_str() == SHELL;
        // A master need not send a welcome before its first assignment.
        let link = self.worker.as_ref().and_then(|worker| worker.master()?.1);
        let is_other_account = link.is_some_and(|link| self.outbox.links.is_other_account(link));
        let refused = is_restricted && (self.exec_policy.master_is_exposed || is_other_account);
        let Some(worker) = self.worker.as_mut().filter(|_| refused) else {
            self.exec_policy.has_run_commands |= is_restricted;
            return self.outbox.outputs.push_back(Output::Start(run));
        };
        let is_local = link.and_then(|link| self.outbox.links.get(link)).is_some_and(|it| it.remote.ip().is_loopback());
        let cause = if is_other_account && is_local {
            format!("{OTHER_ACCOUNT}: that account")
        } else {
            "is reachable from other machines: anybody on those machines".to_owned()
        };
        let master = worker.master().map(|(address, _)| address.to_string()).unwrap_or_default();
        let detail = format!(
            "this worker runs no commands for its master {master}, which {cause} could run any command under the \
             worker's user account; {ALLOW_EXEC_HINT}"
        );
        let outcome = Outcome::Failed { detail: detail.clone(), result: None, retry: false, cause: Cause::Other };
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
    /// loopback; or whether that peer belongs to another account.
    pub(super) fn would_expose(&self, link: LinkId) -> bool {
        let is_loopback =
            || self.outbox.links.get(link).is_some_and(|link| link.remote.ip().to_canonical().is_loopback());
        (self.own.config.is_exposed() && !self.own.protected && is_loopback())
            || self.outbox.links.is_other_account(link)
    }
}

impl CoreView<'_> {
    /// Whether this node or one of its workers runs commands, or it has the records of commands or apps.
    pub fn has_commands(self) -> bool {
        // Services beyond a limit are counted together, without a name.
        let services = self.node().queue.jobs().counts_by_service();
        services.iter().any(|jobs| jobs.service.as_ref().is_none_or(|name| name.as_str() == SHELL))
            || self.local_services().iter().any(|offer| offer.name.as_str() == SHELL)
            || self.knows_apps()
    }

    /// Whether this master's group has an app, or has had one.
    pub fn knows_apps(self) -> bool {
        self.node().group.as_ref().is_some_and(|group| group.apps().knows_any())
    }

    /// Whether this master knows a worker with this id that runs commands.
    pub fn runs_commands(self, worker: &ServerId) -> bool {
        self.node().farm.has_service(worker, SHELL)
    }

    /// Whether this worker would tell its next master about commands or apps that it has run.
    pub fn holds_commands(self) -> bool {
        let policy = &self.node().exec_policy;
        policy.has_served_apps || (policy.has_run_commands && !self.held_attempts().is_empty())
    }
}
