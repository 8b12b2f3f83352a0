//! Connects job replication to the node: chooses the masters that may store replicas, and routes requests and files to
//! them.

use mutirao_queue::replication::Replicator;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, CopyRequest, ErrorAnswer, ErrorCode, JobRef, ServerId, Submit};

use super::subjects::ReplicationHandler;

impl ReplicationHandler<'_> {
    /// Creates the replicator if necessary, and updates its list of the masters that could store replicas.
    pub(super) fn refresh_backups(&mut self, now: Time) {
        let own = self.directory().own_address();
        let own_id = &self.own.identity.server_id;
        let masters = self.registry.masters().into_iter().filter(|it| it.presence.group == self.own.config.group);
        // Only the answer to HELLO shows that a master has this one's protocol number.
        let masters = masters.filter(|it| it.is_native && !self.outbox.links.is_other_account(it.link));
        let mut found: Vec<_> = masters.map(|it| (it.presence.server_id.clone(), it.address.clone())).collect();
        // Prefer masters that are not drained, then those on another machine and therefore another disk. Taking the
        // next id after our own spreads the replicas over all masters.
        found.sort_by_key(|(id, address)| {
            (self.drains.has_master(id), address.host == own.host, id < own_id, id.clone())
        });
        let new = || Box::new(Replicator::new(own_id.clone(), &self.own.config, self.queue, now));
        let replicator = self.replicator.get_or_insert_with(new);
        replicator.set_masters(own, found);
        *self.backups_listed_at = Some(now);
    }

    /// The error for a job that requests two copies, if it cannot be replicated now.
    pub(super) fn replication_error(&mut self, submit: &Submit, now: Time) -> Option<ErrorAnswer> {
        if !self.queue.is_durable() {
            let detail = "the job needs 2 copies, but this master keeps its jobs in memory only; nothing was accepted";
            return Some(ErrorAnswer::new("SUBMIT", ErrorCode::BadField, detail));
        }
        if *self.backups_listed_at != Some(now) {
            self.refresh_backups(now);
        }
        let why = self.replicator.as_ref()?.next_backup().err()?;
        // Accept a job whose idempotency key is already stored: a client that repeats its SUBMIT after a restart or a
        // failover must find its job.
        if submit.key.clone().is_some_and(|key| self.queue.find(&JobRef::Key(key)).is_some()) {
            return None;
        }
        let detail = format!("the job needs 2 copies, but {why}; nothing was accepted");
        Some(ErrorAnswer::new("SUBMIT", ErrorCode::StoreFailed, detail))
    }

    /// Runs the replicator. Must be called before jobs are assigned, because it holds back (parks) the jobs that
    /// another master is running.
    #[inline]
    pub(super) fn step_replication(&mut self, now: Time) {
        if let Some(replicator) = &mut self.replicator {
            let parked = self.queue.report().parked_count();
            replicator.set_majority(
                self.group.as_ref().and_then(|group| group.has_majority_contact(now)),
                self.queue,
                now,
            );
            replicator.step(self.queue, now);
            self.assignments.may_assign |= self.queue.report().parked_count() != parked;
        }
    }

    pub(super) fn on_copy_request(&mut self, reply: Reply, mut request: CopyRequest, now: Time) {
        if !self.queue.is_durable() {
            let error = ErrorAnswer::new("COPY", ErrorCode::WrongState, "it keeps its jobs in memory only");
            return self.outbox.reply_error(&reply, error);
        }
        let Some(link) = self.outbox.links.get(reply.link) else { return self.outbox.skip_answer(&reply) };
        let known = self.directory().address_of(&request.master).filter(|it| it.port == request.address.port);
        request.address = known.unwrap_or_else(|| self.registry.connect_address(&request.address, link.remote));
        self.refresh_backups(now);
        if let Some(replicator) = &mut self.replicator {
            replicator.on_request(reply, request, self.queue, now);
        }
        self.assignments.may_assign = true;
    }

    /// Fails the pending `COPY` to a partner that has another protocol number, and returns whether it has. Such a
    /// partner holds replicas from before this master was upgraded, and might not refuse changes to them by itself.
    pub(super) fn refuse_if_other_protocol(&mut self, partner: &ServerId, now: Time) -> bool {
        let Some(protocol) = self.registry.other_protocol_of(partner) else { return false };
        let error = ErrorAnswer::new("COPY", ErrorCode::OtherProtocol, protocol.mismatch("that master", "this master"));
        self.on_copy_answer(partner, Some(Body::Error(Box::new(error))), now);
        true
    }

    pub(super) fn on_copy_answer(&mut self, partner: &ServerId, answer: Option<Body>, now: Time) {
        if let Some(replicator) = &mut self.replicator {
            replicator.on_answer(partner, answer, self.queue, now);
        }
        self.assignments.may_assign = true;
    }
}
