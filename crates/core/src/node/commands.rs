//! Access control for the service `shell`, which runs any command as the user of its node.
//!
//! A node without a secret that is reachable from other machines does not offer `shell`, and must not give access to it
//! through another node either:
//!
//! - A worker runs no commands for a master that is reachable from other machines.
//! - Such a master passes no calls of `shell` to peers that serve only their own machine.

use mutirao_group::apps::Session;
use mutirao_state_machine::{LinkId, LogLevel, Outcome, Output, Run};
use mutirao_wire::files::FileOrder;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Call, ErrorAnswer, ErrorCode, RequestId, WorkerWelcome};

use super::comm::Comm;
use super::subjects::{Directory, Work};

/// The service that runs commands.
const SHELL: &str = "shell";

/// Tells the operator how to allow commands all the same.
const OPTION: &str = "start the worker with --allow-exec-from-anybody to run them all the same";

/// What decides whether a worker runs commands and instances.
#[derive(Debug, Default)]
pub(super) struct Permits {
    /// Whether its master is reachable from other machines.
    pub(super) master_is_open: bool,
    /// Whether its master has said that it serves other machines without asking for a token.
    pub(super) master_serves_anybody: bool,
    /// Tells this process from others of the same worker. `None` if it cannot run instances.
    pub(super) instance_session: Option<Session>,
}

impl Comm {
    /// Refuses work from a node that this node has called. A node that serves only its own machine still calls others,
    /// and they must not get access through such a connection.
    pub(super) fn refuse_work(&mut self, link: LinkId, id: Option<RequestId>, body: &Body) {
        let task = body.task();
        let detail = format!("{task} is accepted only on a connection that the client has opened");
        self.answer(link, id, Body::Error(Box::new(ErrorAnswer::new(task, ErrorCode::NotNative, detail))));
    }
}

impl Work<'_> {
    /// Handles the welcome of this worker's master.
    pub(super) fn welcomed(&mut self, link: LinkId, welcome: &WorkerWelcome) {
        let is_far = self.comm.links.get(link).is_some_and(|link| !link.remote.ip().to_canonical().is_loopback());
        // Masters of version 0.1 do not send `open`. For them, only the address of the connection counts.
        let open = (is_far && !self.own.protected) || welcome.open == Some(true);
        self.permits.master_serves_anybody = welcome.open == Some(true);
        let news = std::mem::replace(&mut self.permits.master_is_open, open) != open;
        let offered = self.own.offers.iter().any(|offer| offer.name.as_str() == SHELL);
        if news && open && offered && !self.own.config.commands_for_anybody {
            let text = format!(
                "its master is reachable from other machines, so this worker runs no commands for it; {OPTION}"
            );
            self.comm.log(LogLevel::Warn, text);
        }
    }

    /// Runs what the master of this worker has ordered, unless it is a command that anybody may have submitted.
    pub(super) fn run_for_master(&mut self, run: Box<Run>, now: Time) {
        let has_command = || FileOrder::of(&run.service, &run.params).is_some_and(|(order, _)| order.service == SHELL);
        let refused = self.permits.master_is_open
            && !self.own.config.commands_for_anybody
            && (run.service.as_str() == SHELL || has_command());
        let Some(worker) = self.worker.as_mut().filter(|_| refused) else {
            return self.comm.outputs.push_back(Output::Start(run));
        };
        let master = worker.master().map(|(address, _)| address.to_string()).unwrap_or_default();
        let detail = format!(
            "this worker runs no commands for its master {master}, which is reachable from other machines: anybody there could run anything as \
             the user of the worker; {OPTION}"
        );
        let outcome = Outcome::Failed { detail: detail.clone(), result: None, retry: false };
        worker.finished(run.run, outcome, now);
        self.comm.log_limited(LogLevel::Warn, "refused commands", format!("a command is refused: {detail}"), now);
    }
}

impl Directory<'_> {
    /// Whether this call must not be passed to the peer on this link, because others could use a service that the peer
    /// offers only to its own machine.
    pub(super) fn withholds(&self, call: &Call, link: LinkId) -> bool {
        call.service.as_str() == SHELL && self.would_expose(link)
    }

    /// The same for a master without a link, whose address may be a name for this machine.
    pub(super) fn withholds_from_distant(&self, call: &Call) -> bool {
        call.service.as_str() == SHELL && self.own.config.is_open() && !self.own.protected
    }

    /// Whether anybody can reach this node, while the peer on this link may serve only its own machine.
    pub(super) fn would_expose(&self, link: LinkId) -> bool {
        let is_near = || self.comm.links.get(link).is_some_and(|link| link.remote.ip().to_canonical().is_loopback());
        self.own.config.is_open() && !self.own.protected && is_near()
    }
}
