//! Runs tasks that a third-party peer assigns to this master, because that peer mistakes any sender of heartbeats for a
//! worker.
//!
//! Few such peers reassign an unanswered task, so the master reports the result of the built-in `query`. It does so
//! only for a peer that the operator has configured, and never if it has a secret.

use mutirao_state_machine::{LinkId, balances};
use mutirao_wire::{Body, Json, Message, Piggyback, WorkerStatus};

use super::subjects::WorkerSide;

/// The maximum total number of tasks that this master runs for peers. A peer may answer every result with another task,
/// which would never end.
const MAX_PEER_TASKS: usize = 1024;

/// The message format in which the peer expects the result.
#[derive(Debug)]
pub(super) enum ResultFormat {
    Status,
    Piggyback,
}

#[derive(Debug, Default)]
pub(super) struct PeerTaskCounter {
    done: usize,
}

impl WorkerSide<'_> {
    pub(super) fn run_peer_task(&mut self, link: LinkId, user: &Json, form: ResultFormat) {
        let is_named = self.registry.row_on(link).is_some_and(|row| row.is_named && row.has_no_presence());
        if !is_named || self.own.protected || self.peer_tasks.done >= MAX_PEER_TASKS {
            return;
        }
        let Some((result, _)) = balances::look_up(user) else { return };
        self.peer_tasks.done += 1;
        let own = self.own.identity.server_id.clone();
        let body = match form {
            ResultFormat::Piggyback => Piggyback::Result(own, result).into(),
            ResultFormat::Status => {
                let worker = Some(own);
                let result = Some(result);
                let status =
                    WorkerStatus { worker, attempt: None, ok: true, result, detail: None, retry: false, cause: None };
                Body::WorkerStatus(Box::new(status))
            }
        };
        self.outbox.send(link, Message::plain(body));
    }

    pub(super) fn run_piggybacked_task(&mut self, link: LinkId, line: &Piggyback) {
        if let (Piggyback::Ack(Some(user)), None) = (line, &self.worker) {
            self.run_peer_task(link, user, ResultFormat::Piggyback);
        }
    }
}
