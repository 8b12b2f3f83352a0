//! Connects the copies of jobs with the node: which masters may store them, and how requests and files get there.

use mutirao_queue::copies::Copies;
use mutirao_sorted::Order;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, CopyRequest, ErrorAnswer, ErrorCode, JobRef, ServerId, Submit};

use super::subjects::Copier;

impl Copier<'_> {
    /// Starts the machine if it is not running, and tells it which masters are there.
    pub(super) fn look_for_backups(&mut self, now: Time) {
        let own = self.directory().own_address();
        let own_id = &self.own.identity.server_id;
        let masters = self.registry.masters().into_iter().filter(|it| it.presence.group == self.own.config.group);
        let mut found: Vec<_> = masters.map(|it| (it.presence.server_id.clone(), it.address.clone())).collect();
        // A drained master is about to go, and another machine has another disk.
        // Taking the next id spreads the copies over all masters.
        found.order_by_key(|(id, address)| {
            (self.drains.has_master(id), address.host == own.host, id < own_id, id.clone())
        });
        let new = || Box::new(Copies::new(own_id.clone(), &self.own.config, self.queue, now));
        let copies = self.copies.get_or_insert_with(new);
        copies.set_masters(own, found);
        *self.backups_seen = Some(now);
    }

    /// The error for a job with two copies, if it cannot get them now.
    pub(super) fn cannot_copy(&mut self, submit: &Submit, is_newer: bool, now: Time) -> Option<ErrorAnswer> {
        if !self.queue.is_durable() {
            let detail = "`COPIES` is 2, but this master keeps its jobs in memory only; nothing was accepted";
            return Some(ErrorAnswer::new("SUBMIT", ErrorCode::BadField, detail));
        }
        if *self.backups_seen != Some(now) {
            self.look_for_backups(now);
        }
        let why = self.copies.as_ref()?.next_backup(is_newer).err()?;
        // A client that repeats its SUBMIT after a restart or a failover must find its job.
        if submit.key.clone().is_some_and(|key| self.queue.find(&JobRef::Key(key)).is_some()) {
            return None;
        }
        let detail = format!("the job needs 2 copies, but {why}; nothing was accepted");
        Some(ErrorAnswer::new("SUBMIT", ErrorCode::StoreFailed, detail))
    }

    /// Must be called before jobs are assigned, because it parks those that another master runs.
    #[inline]
    pub(super) fn step_copies(&mut self, now: Time) {
        if let Some(copies) = &mut self.copies {
            let parked = self.queue.parked();
            copies.set_majority(self.group.as_ref().and_then(|group| group.hears_majority(now)), self.queue, now);
            copies.step(self.queue, now);
            self.assignments.may_assign |= self.queue.parked() != parked;
        }
    }

    pub(super) fn copy_request(&mut self, reply: Reply, mut request: CopyRequest, now: Time) {
        if !self.queue.is_durable() {
            let error = ErrorAnswer::new("COPY", ErrorCode::WrongState, "it keeps its jobs in memory only");
            return self.comm.reply_error(&reply, error);
        }
        let Some(link) = self.comm.links.get(reply.link) else { return self.comm.unanswered(&reply) };
        let known = self.directory().address_of(&request.master).filter(|it| it.port == request.address.port);
        request.address = known.unwrap_or_else(|| self.registry.callable(&request.address, link.remote));
        self.look_for_backups(now);
        if let Some(copies) = &mut self.copies {
            copies.asked(reply, request, self.queue, now);
        }
        self.assignments.may_assign = true;
    }

    pub(super) fn copy_answered(&mut self, partner: &ServerId, answer: Option<Body>, now: Time) {
        if let Some(copies) = &mut self.copies {
            copies.answered(partner, answer, self.queue, now);
        }
        self.assignments.may_assign = true;
    }
}
