//! Connects the copies of jobs with the node: which masters may store them, and how requests and files get there.

use super::Node;
use super::gossip::Purpose;
use mutirao_machine::JobNumber;
use mutirao_machine::links::Reply;
use mutirao_queue::copies::{Copies, Notice};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, CopyRequest, ErrorAnswer, ErrorCode, JobRef, ServerId, ServiceName, Submit};

impl Node {
    /// Starts the machine if it is not running, and tells it which masters are there.
    pub(super) fn look_for_backups(&mut self, now: Time) -> &mut Copies {
        let (own, own_id) = (self.directory().own_address(), &self.identity.server_id);
        let masters = self.registry.masters().into_iter().filter(|it| it.presence.group == self.config.group);
        let mut found: Vec<_> = masters.map(|it| (it.presence.server_id.clone(), it.address.clone())).collect();
        // A drained master is about to go, and another machine has another disk.
        // Taking the next id spreads the copies over all masters.
        found.sort_by_key(|(id, address)| {
            (self.marks.has_master(id), address.host == own.host, id < own_id, id.clone())
        });
        let new = || Box::new(Copies::new(own_id.clone(), &self.config, &mut self.queue, now));
        let copies = self.copies.get_or_insert_with(new);
        copies.set_masters(own, found);
        self.backups_seen = Some(now);
        copies
    }

    /// The error for a job with two copies, if it cannot get them now.
    pub(super) fn cannot_copy(&mut self, submit: &Submit, now: Time) -> Option<ErrorAnswer> {
        if !self.queue.is_durable() {
            let detail = "`COPIES` is 2, but this master keeps its jobs in memory only; nothing was accepted";
            return Some(ErrorAnswer::new("SUBMIT", ErrorCode::BadField, detail));
        }
        if self.backups_seen != Some(now) {
            self.look_for_backups(now);
        }
        let why = self.copies.as_ref()?.next_backup().err()?;
        // A client that repeats its SUBMIT after a restart or a failover must find its job.
        if submit.key.clone().is_some_and(|key| self.queue.find(&JobRef::Key(key)).is_some()) {
            return None;
        }
        let detail = format!("the job needs 2 copies, but {why}; nothing was accepted");
        Some(ErrorAnswer::new("SUBMIT", ErrorCode::StoreFailed, detail))
    }

    /// The error for a repeated SUBMIT of a job that was restored, and may never have had its second copy.
    pub(super) fn never_copied(&self, number: JobNumber) -> Option<ErrorAnswer> {
        let state = self.copies.as_ref().filter(|copies| copies.is_unconfirmed(number))?.describe(number)?;
        let detail = format!("job {} has this KEY and goes on, but {state}; ask for its RESULT", self.queue.id(number));
        Some(ErrorAnswer::new("SUBMIT", ErrorCode::StoreFailed, detail))
    }

    /// Must be called before jobs are assigned, because it parks those that another master runs.
    #[inline]
    pub(super) fn step_copies(&mut self, now: Time) {
        if let Some(copies) = &mut self.copies {
            let parked = self.queue.parked();
            copies.step(&mut self.queue, now);
            self.may_assign |= self.queue.parked() != parked;
        }
    }

    pub(super) fn on_copies(&mut self, notice: Notice, now: Time) {
        match notice {
            Notice::Due => {
                self.look_for_backups(now);
                self.step_copies(now);
            }
            Notice::Ask { to, request } => {
                let purpose = Purpose::Copies(request.to.clone());
                self.requests.ask(to, Body::Copy(request), purpose, now);
            }
            Notice::Push { to, set } => self.push_files(set, to),
        }
    }

    pub(super) fn copy_request(&mut self, reply: Reply, mut request: CopyRequest, now: Time) {
        let in_memory = || ErrorAnswer::new("COPY", ErrorCode::WrongState, "it keeps its jobs in memory only");
        let refusal = self.not_a_master("COPY").or_else(|| self.stopped.then(|| Self::stopping("COPY")));
        if let Some(error) = refusal.or_else(|| (!self.queue.is_durable()).then(in_memory)) {
            return self.reply_error(&reply, error);
        }
        let Some(link) = self.links.get(reply.link) else { return self.unanswered(&reply) };
        let known = self.directory().address_of(&request.master).filter(|it| it.port == request.address.port);
        request.address = known.unwrap_or_else(|| self.registry.callable(&request.address, link.remote));
        self.look_for_backups(now);
        if let Some(copies) = &mut self.copies {
            copies.asked(reply, request, &mut self.queue, now);
        }
        self.may_assign = true;
    }

    pub(super) fn copy_answered(&mut self, partner: &ServerId, answer: Option<Body>, now: Time) {
        if let Some(copies) = &mut self.copies {
            copies.answered(partner, answer, &mut self.queue, now);
        }
        self.may_assign = true;
    }

    /// The files are durable on the other master, or the push has failed. Call [`Node::settle`] afterwards.
    pub(super) fn files_pushed(&mut self, set: &ServiceName, to: &Address, result: Result<(), String>, now: Time) {
        let now = self.begin_input(now);
        if let Some(copies) = &mut self.copies {
            copies.pushed(set, to, result, now);
        }
    }
}
