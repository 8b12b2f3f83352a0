//! Errands: tasks that a foreign peer gives this master, because it takes whoever sends heartbeats for a worker.
//!
//! Few such peers give a task out again, so the master reports the result of the built-in `query`. It does so only for
//! a peer that the operator has named, and never if it is protected.

use mutirao_state_machine::{LinkId, balances};
use mutirao_wire::{Body, Json, Message, Piggyback, WorkerStatus};

use super::subjects::Work;

/// The most errands in all, because a peer may answer every result with another task.
const MAX_ERRANDS: usize = 1024;

/// The line with which the peer expects the result.
#[derive(Debug)]
pub(super) enum ReportAs {
    Status,
    Piggyback,
}

#[derive(Debug, Default)]
pub(super) struct Errands {
    done: usize,
}

impl Work<'_> {
    pub(super) fn take_errand(&mut self, link: LinkId, user: &Json, form: ReportAs) {
        let is_named = self.registry.row_on(link).is_some_and(|row| row.is_named && row.is_stranger());
        if !is_named || self.own.protected || self.errands.done >= MAX_ERRANDS {
            return;
        }
        let Some((result, _)) = balances::look_up(user) else { return };
        self.errands.done += 1;
        let own = self.own.identity.server_id.clone();
        let body = match form {
            ReportAs::Piggyback => Piggyback::Result(own, result).into(),
            ReportAs::Status => {
                let worker = Some(own);
                let result = Some(result);
                let status = WorkerStatus { worker, attempt: None, ok: true, result, detail: None, retry: false };
                Body::WorkerStatus(Box::new(status))
            }
        };
        self.comm.send(link, Message::plain(body));
    }

    pub(super) fn take_piggybacked_errand(&mut self, link: LinkId, line: &Piggyback) {
        if let (Piggyback::Ack(Some(user)), None) = (line, &self.worker) {
            self.take_errand(link, user, ReportAs::Piggyback);
        }
    }
}
