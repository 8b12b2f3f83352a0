//! Worker ownership, and the move commands that send workers to other masters.
//!
//! A worker's *epoch* is a version number that rises as the worker is moved between masters, so that stale messages can
//! be recognised. A *welcome* is a native master's answer to a native worker's ALIVE.
//!
//! A move command is kept until the worker's reported epoch shows that it was received, so it survives a dropped
//! connection.

use std::net::SocketAddr;
use std::time::Duration;

use mutirao_loans::whole::LendCandidate;
use mutirao_state_machine::links::LinkTable;
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Attempt, Body, Epoch, EventKind, LoanId, Message, MoveKind, NativeMove, ServerId, ServiceName, WorkerMove,
};

use super::state_machine::Farm;
use super::worker::{FarmWorker, MoveConnection, ThirdPartyStage};
use super::{FarmNotice, WorkerKey};

/// How long a third-party worker has to accept the connection that delivers a move command and to answer it. If it does
/// not answer, it has this long again to ask for work before it is removed.
const MOVE_ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// A move command that the worker may not have received yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingMove {
    pub(super) command: WorkerMove,
    /// Whether the worker is being sent to another master. If false, the command only changes its owner.
    pub(super) is_leaving: bool,
}

impl Farm {
    /// Sends a worker to another master, and stops assigning jobs to it. The command for a native worker must include
    /// an epoch. Returns false if the worker is unknown.
    pub fn move_worker(&mut self, worker: &ServerId, command: WorkerMove, now: Time) -> bool {
        match self.is_borrowed(worker) {
            // The borrowed worker is leaving, so undo a drain that only this master knows of. Otherwise the worker
            // would get no jobs on its next loan here, and its owner would not know why.
            Some(true) if !self.drained_everywhere.contains(worker) => self.set_drained(worker, false),
            _ => self.remember_name(worker),
        }
        self.set_pending_move(worker, PendingMove { command, is_leaving: true }, now)
    }

    /// Tells a native worker which master owns it, with a new epoch. The worker stays connected to this master.
    pub fn rebind(&mut self, worker: &ServerId, owner: &ServerId, epoch: Epoch, now: Time) {
        let Some(key) = self.key_of(worker) else { return };
        self.workers.entry(key).and_modify(|worker| worker.bind(&self.server_id, owner, epoch));
        self.update_borrowed(key);
        self.set_pending_move(
            worker,
            PendingMove { command: owner_move_command(MoveKind::Redirect, None, owner, epoch), is_leaving: false },
            now,
        );
    }

    /// Sends a native worker back to its owner at `address`. Used for another master's worker that is working here
    /// without a loan.
    pub fn send_to_owner(&mut self, worker: &ServerId, owner: &ServerId, epoch: Epoch, address: Address, now: Time) {
        // `Return` sends the worker to the owner that it already knows. If another master has adopted the worker since,
        // the epoch is higher, and the worker needs a `Redirect` with that epoch instead.
        let kind = if self.epoch_of(worker) < Some(epoch) { MoveKind::Redirect } else { MoveKind::Return };
        self.out.log(LogLevel::Info, format!("{} is sent to its own master at {address}", self.name_of(worker)));
        self.move_worker(worker, owner_move_command(kind, Some(address), owner, epoch), now);
    }

    /// Sends one of this master's native workers to the master `host` at `address`. It still belongs to this master,
    /// and works there without a loan until it is sent back.
    pub fn send_to_host(&mut self, worker: &ServerId, epoch: Epoch, (host, address): (ServerId, Address), now: Time) {
        let order = owner_move_command(MoveKind::Redirect, Some(address), &self.server_id, epoch);
        self.move_worker(worker, WorkerMove { target_id: Some(host), ..order }, now);
    }

    /// Revokes a move command. A native worker that has not left yet is sent `epoch`, which supersedes the command.
    pub fn revoke_move(&mut self, worker: &ServerId, epoch: Epoch, now: Time) {
        self.cancel_move(worker, now);
        let Some(known) = self.epoch_of(worker) else { return };
        let owner = self.get(worker).and_then(|worker| ServerId::new(worker.owner.as_deref()?));
        self.rebind(worker, &owner.unwrap_or_else(|| self.server_id.clone()), epoch.max(known), now);
    }

    fn set_pending_move(&mut self, worker: &ServerId, pending: PendingMove, now: Time) -> bool {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return false };
        let Some(worker) = self.workers.get_mut(&key) else { return false };
        // Send the command now only to a native worker whose ALIVE has been answered and whose assignments are not
        // waiting for a disk write. A third-party worker gets it when it asks for work or is waiting for a push.
        let due = worker.native().is_some_and(|native| native.welcome.is_none()) && !worker.awaits_disk();
        let link = worker.link.filter(|_| due);
        let order = pending.command.clone();
        worker.pending_move = Some(Box::new(pending));
        if let Some(link) = link {
            self.send_move(link, order);
        }
        if let Some(third_party) = self.workers.get_mut(&key).and_then(FarmWorker::third_party_mut) {
            third_party.move_connection = MoveConnection::None;
        }
        // Try to deliver the command now, by a new connection or a push. If the worker is already waiting for a push,
        // no timer would trigger the delivery later.
        if self.connect_for_move(key) || !self.push_move(key) {
            self.reindex(key);
        }
        true
    }

    /// Connects to an idle third-party worker that listens on a port, to deliver its move command; such workers do not
    /// expect one in answer to ALIVE. Returns true if the connection is in progress, in which case the command is not
    /// sent any other way.
    pub(super) fn connect_for_move(&mut self, key: WorkerKey) -> bool {
        let until = self.now + MOVE_ACK_TIMEOUT;
        let Some(worker) = self.workers.get_mut(&key) else { return false };
        let order = worker.pending_move.as_ref().map(|pending| pending.command.clone());
        let id = worker.id.clone();
        let idle = worker.running.is_empty();
        let (Some(third_party), Some(order)) = (worker.third_party_mut(), order) else { return false };
        match (third_party.move_connection, third_party.listen_address.clone()) {
            (MoveConnection::InProgress { .. }, _) => true,
            (MoveConnection::None, Some(address))
                if idle && !matches!(third_party.stage, ThirdPartyStage::Reported) =>
            {
                third_party.move_connection = MoveConnection::InProgress { until };
                self.out.notice(FarmNotice::Connect { worker: id, address, order: Box::new(order) });
                true
            }
            _ => false,
        }
    }

    /// Handles the result of connecting to a worker to deliver a move command. After an error, the worker gets the
    /// command when it next asks for work.
    pub fn on_connect_result(&mut self, worker: &ServerId, answer: Result<(), &str>, now: Time) {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return };
        let Some(third_party) = self.workers.get_mut(&key).and_then(FarmWorker::third_party_mut) else { return };
        if !matches!(third_party.move_connection, MoveConnection::InProgress { .. }) {
            return;
        }
        match answer {
            Ok(()) => self.remove(key, Some(EventKind::WorkerLeft), "moved to another master"),
            Err(why) => {
                third_party.move_connection = MoveConnection::Failed;
                let text =
                    format!("could not tell worker {worker} to move; retrying when it next asks for work: {why}");
                self.out.log(LogLevel::Info, text);
                self.reindex(key);
            }
        }
    }

    /// Handles the timeouts of delivering a move command: aborts a slow connection, or removes a worker that never
    /// answered.
    pub(super) fn expire_move_connection(&mut self, key: WorkerKey) {
        let now = self.now;
        let Some(worker) = self.workers.get(&key) else { return };
        let id = worker.id.clone();
        match worker.third_party().map(|third_party| third_party.move_connection) {
            Some(MoveConnection::InProgress { until }) if until <= now => {
                self.out.notice(FarmNotice::Disconnect { worker: id.clone() });
                self.on_connect_result(&id, Err("it did not answer"), now);
            }
            Some(MoveConnection::Unanswered { until }) if until <= now => {
                self.remove(key, Some(EventKind::WorkerLeft), "moved to another master");
            }
            _ => {}
        }
    }

    /// Records that a third-party worker did not answer its move command. This is common, as many just read the command
    /// and leave. Returns true if a timer was started, which removes the worker unless it asks for work first.
    pub fn on_move_unanswered(&mut self, worker: &ServerId, now: Time) -> bool {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return false };
        let third_party =
            self.workers.get_mut(&key).filter(|it| it.pending_move.is_some()).and_then(FarmWorker::third_party_mut);
        let Some(third_party) = third_party.filter(|third_party| third_party.move_connection == MoveConnection::Failed)
        else {
            return false;
        };
        third_party.move_connection = MoveConnection::Unanswered { until: now + MOVE_ACK_TIMEOUT };
        self.reindex(key);
        true
    }

    /// The borrowed third-party workers that are disconnected and have not asked for work within the timeout.
    pub fn absent_borrowed(&self, now: Time) -> impl Iterator<Item = &ServerId> {
        let borrowed = self.borrowed.iter().filter_map(|key| self.workers.get(key));
        borrowed
            .filter(move |worker| worker.is_dormant() && now.since(worker.last_seen) >= self.timeout)
            .map(|it| &it.id)
    }

    /// Updates the set of borrowed workers after this worker's owner may have changed.
    pub(super) fn update_borrowed(&mut self, key: WorkerKey) {
        if self.workers.get(&key).is_some_and(|worker| worker.owner.is_some()) {
            self.borrowed.insert(key);
        } else {
            self.borrowed.remove(&key);
        }
    }

    /// Reserves a worker for another master, or ends the reservation. A reserved worker gets no new jobs.
    pub fn reserve(&mut self, worker: &ServerId, reserved: bool, now: Time) {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return };
        if let Some(worker) = self.workers.get_mut(&key) {
            worker.reserved = reserved;
            self.reindex(key);
        }
    }

    /// Cancels a move command, so that the worker stays. If the command was already pushed but the worker has not left,
    /// it rejoins the farm.
    pub fn cancel_move(&mut self, worker: &ServerId, now: Time) {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return self.readmit_after_push(worker) };
        if let Some(worker) = self.workers.get_mut(&key) {
            worker.pending_move = None;
            worker.reserved = false;
            let id = worker.id.clone();
            if let Some(third_party) = worker.third_party_mut()
                && let MoveConnection::InProgress { .. } =
                    std::mem::replace(&mut third_party.move_connection, MoveConnection::None)
            {
                self.out.notice(FarmNotice::Disconnect { worker: id });
            }
            self.reindex(key);
        }
    }

    /// Whether a third-party worker was pushed a move command, has sent nothing since, and is still connected.
    pub fn has_pushed_move(&self, worker: &ServerId) -> bool {
        self.pushed_moves.values().any(|(pushed, _)| pushed == worker)
    }

    /// The worker on this link, if it was pushed a move command and has neither answered nor disconnected.
    pub fn pushed_move_on(&self, link: LinkId) -> Option<&ServerId> {
        self.pushed_moves.get(&link).map(|(worker, _)| worker)
    }

    /// Readmits a worker that ignored a pushed move command and is still waiting on the same link.
    fn readmit_after_push(&mut self, worker: &ServerId) {
        let Some((&link, &(_, host))) = self.pushed_moves.iter().find(|(_, (pushed, _))| pushed == worker) else {
            return;
        };
        self.pushed_moves.remove(&link);
        if !self.by_link.contains_key(&link)
            && let Some(key) = self.find_or_add_third_party(link, host, worker.clone(), None)
        {
            self.reindex(key);
        }
    }

    /// Stops using a borrowed worker: its jobs return to the queue, and it gets no new ones.
    pub fn stop_using(&mut self, worker: &ServerId, reason: &str, now: Time) {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return };
        let Some(worker) = self.workers.get_mut(&key) else { return };
        worker.reserved = true;
        let id = worker.id.clone();
        let native = worker.native().is_some();
        let waited = worker.running.iter_mut().filter(|(_, running)| !running.unwanted);
        let attempts: Vec<Attempt> = waited.map(|(attempt, _)| attempt.clone()).collect();
        for attempt in attempts {
            if let Some(worker) = self.workers.get_mut(&key) {
                match native {
                    true => drop(worker.running.remove(&attempt)),
                    false => worker.running.iter_mut().for_each(|(_, running)| running.unwanted = true),
                }
            }
            if native {
                self.send_stop(key, attempt.clone(), reason.to_owned());
            }
            let reason = format!("worker {id}: {reason}");
            self.out.notice(FarmNotice::preempted(attempt, id.clone(), reason));
        }
        self.reindex(key);
    }

    /// Pushes the move command to a third-party worker that is waiting for a push. Returns true if it was sent and the
    /// worker was removed.
    pub(super) fn push_move(&mut self, key: WorkerKey) -> bool {
        let now = self.now;
        let Some(worker) = self.workers.get_mut(&key) else { return false };
        let waits =
            worker.third_party().and_then(|third_party| third_party.pushable_from()).is_some_and(|from| from <= now);
        let Some(link) = worker.link.filter(|_| waits && !worker.is_connecting_for_move()) else { return false };
        let Some(pending) = worker.pending_move.take() else { return false };
        if worker.owner.is_none() {
            self.pushed_moves.insert(link, (worker.id.clone(), worker.host));
        }
        self.send_move(link, pending.command);
        self.remove(key, Some(EventKind::WorkerLeft), "moved to another master");
        true
    }

    /// This master's own workers, as candidates for whole-worker loans.
    pub fn lending_candidates(&self, links: &LinkTable) -> impl Iterator<Item = LendCandidate> {
        let own = self.workers.values().filter(|worker| worker.owner.is_none());
        let own = own.filter(|worker| worker.third_party().is_none_or(|it| !it.is_poll_only));
        own.map(|worker| {
            let quiet = worker.running.is_empty()
                && worker.native().is_none_or(|native| native.offered == 0)
                && worker.third_party().is_none_or(|it| !matches!(it.stage, ThirdPartyStage::Reported));
            let remote = worker.link.and_then(|link| links.get(link)).map(|link| link.remote);
            LendCandidate {
                worker: worker.id.clone(),
                native: worker.native().is_some(),
                idle: quiet
                    && !worker.reserved
                    && !worker.is_leaving()
                    && (worker.link.is_some() || worker.third_party().is_some()),
                promised: worker.reserved,
                quarantined: worker.failure_stats.quarantine().is_some(),
                draining: worker.is_draining(),
                services: worker.services.iter().map(|offer| offer.name.clone()).collect(),
                // This address is only informational, for third-party programs that read it. The port is 0 if the
                // worker has no open connection, as when it reconnects for each message.
                address: Some(Address::of(remote.unwrap_or(SocketAddr::new(worker.host, 0)))),
                generation: worker.native().map_or(0, |it| it.epoch.generation),
            }
        })
    }

    /// The services offered by this master's own workers, excluding draining ones.
    pub fn local_services(&self) -> impl Iterator<Item = &ServiceName> {
        let own = self.workers.values().filter(|worker| worker.owner.is_none() && !worker.is_draining());
        own.flat_map(|worker| &worker.services).map(|offer| &offer.name)
    }

    /// The workers of this master that are reserved for another master or on their way there.
    pub fn reserved_workers(&self) -> impl Iterator<Item = &ServerId> {
        self.workers.values().filter(|worker| worker.owner.is_none() && worker.reserved).map(|worker| &worker.id)
    }

    /// Finds the worker with this id, or else all workers with this name.
    pub fn find_by_name(&self, name: &ServerId) -> Vec<ServerId> {
        if self.by_id.contains_key(name) {
            return vec![name.clone()];
        }
        self.workers.values().filter(|worker| worker.name == name.as_str()).map(|worker| worker.id.clone()).collect()
    }

    /// Describes a worker's state and the reason for it. `None` if the worker is not in the farm.
    pub fn describe_state(&self, worker: &ServerId, now: Time) -> Option<String> {
        let (state, reason) = self.get(worker)?.state(self.timeout, now);
        Some(format!("{}: {reason}", state.as_str()))
    }

    /// The numbers of local and borrowed workers in the farm.
    pub fn local_and_borrowed_counts(&self) -> (u64, u64) {
        let borrowed = self.borrowed.len() as u64;
        (self.workers.len() as u64 - borrowed, borrowed)
    }

    /// Whether a worker belongs to another master. `None` if it is not in the farm.
    pub fn is_borrowed(&self, worker: &ServerId) -> Option<bool> {
        Some(self.get(worker)?.owner.is_some())
    }

    /// When a third-party worker joined, if it belongs to this master.
    pub fn local_since(&self, worker: &ServerId) -> Option<Time> {
        Some(self.get(worker).filter(|it| it.owner.is_none())?.third_party()?.joined_at)
    }

    /// Whether a third-party worker has sent a message after `since` on a link other than `link`.
    pub fn was_seen_on_other_link(&self, worker: &ServerId, link: LinkId, since: Time) -> bool {
        let worker = self.get(worker);
        worker.is_some_and(|it| it.third_party().is_some() && it.link != Some(link) && it.last_seen > since)
    }

    /// The worker's current link, if it is connected.
    pub fn link_of(&self, worker: &ServerId) -> Option<LinkId> {
        self.get(worker)?.link
    }

    /// The native worker connected on this link.
    pub fn native_on(&self, link: LinkId) -> Option<&ServerId> {
        let worker = self.by_link.get(&link).and_then(|key| self.workers.get(key))?;
        worker.native().map(|_| &worker.id)
    }

    pub(super) fn send_move(&mut self, link: LinkId, order: WorkerMove) {
        self.out.send(link, Message::plain(Body::Move(Box::new(order))));
    }

    /// Whether the farm has any borrowed workers.
    pub fn has_borrowed(&self) -> bool {
        !self.borrowed.is_empty()
    }

    /// The connected, borrowed native workers that have not been told to leave, with their owners and epochs, in order
    /// of arrival.
    pub fn active_borrowed(&self) -> impl Iterator<Item = (ServerId, ServerId, Epoch)> {
        self.borrowed.iter().filter_map(|key| {
            let worker = self.workers.get(key).filter(|worker| worker.link.is_some() && !worker.is_leaving())?;
            Some((worker.id.clone(), ServerId::new(worker.owner.as_deref()?)?, worker.native()?.epoch))
        })
    }

    /// The epoch last sent to a native worker. `None` for a third-party or unknown worker.
    pub fn epoch_of(&self, worker: &ServerId) -> Option<Epoch> {
        Some(self.get(worker)?.native()?.epoch)
    }
}

impl FarmWorker {
    /// Sets the worker's owner and epoch. `own_id` is this master's id.
    pub(super) fn bind(&mut self, own_id: &ServerId, owner: &ServerId, epoch: Epoch) {
        // `reserved` is also set to stop using a borrowed worker. Clear it if that worker now belongs to this master.
        self.reserved &= self.owner.is_none() || owner != own_id;
        self.owner = (owner != own_id).then(|| owner.as_str().to_owned());
        if let Some(native) = self.native_mut() {
            native.epoch = epoch;
        }
    }

    /// Drops the pending move command if the worker would ignore it. `epoch` is the highest epoch that the worker has
    /// seen, `loan` is its current loan, and `welcome` is the epoch in its welcome.
    pub(super) fn drop_stale_move(&mut self, epoch: Option<Epoch>, loan: Option<&LoanId>, welcome: Option<Epoch>) {
        let seen = epoch.unwrap_or_default();
        let done = self.pending_move.take_if(|pending| {
            let order = &pending.command;
            let Some(epoch) = order.native.as_ref().map(|native| native.epoch) else { return !pending.is_leaving };
            if !pending.is_leaving {
                return epoch <= seen;
            }
            // A command to leave is normally kept until the worker leaves. It is dropped early in three cases: the
            // worker has seen a higher epoch, so it has been elsewhere since; the welcome carries the same or a higher
            // epoch than a redirect that the worker has not seen, so it would ignore the redirect; or the command is a
            // return from a loan that has already ended.
            let outranked = order.kind == MoveKind::Redirect
                && seen < epoch
                && welcome.is_some_and(|welcome_epoch| epoch <= welcome_epoch);
            let loan_ended =
                order.native.as_ref().is_some_and(|native| native.loan_id.is_some() && native.loan_id.as_ref() != loan);
            epoch < seen || outranked || (order.kind == MoveKind::Return && loan_ended)
        });
        // If a command to leave was dropped, clear `reserved` so that the worker gets jobs again. The flag may have
        // been set for a loan that has since ended.
        self.reserved &= done.is_none_or(|done| !done.is_leaving);
    }
}

/// Builds a move command that sets a worker's owner, without a loan.
fn owner_move_command(kind: MoveKind, target: Option<Address>, owner: &ServerId, epoch: Epoch) -> WorkerMove {
    let native = Some(NativeMove { owner: owner.clone(), epoch, loan_id: None, lease: None, stay: None, grace: None });
    let target_id = Some(owner.clone());
    WorkerMove { kind, target, target_id, target_name: None, native, dialect: None, registers: false }
}
