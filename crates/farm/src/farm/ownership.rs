//! The owners of workers, and the orders that send workers to other masters.
//!
//! An order is kept until the worker reports an epoch that shows that it has seen the order. So a dropped link loses no
//! order.

use std::net::SocketAddr;
use std::time::Duration;

use mutirao_loans::whole::Candidate;
use mutirao_state_machine::attempts::Loss;
use mutirao_state_machine::links::Links;
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Attempt, Body, Epoch, EventKind, LoanId, Message, MoveKind, NativeMove, ServerId, ServiceName, WorkerMove,
};

use super::state_machine::Farm;
use super::worker::{Call, Stage, Worker};
use super::{Notice, WorkerKey};

/// How long a foreign worker may take to accept a connection, to answer, and to finish what it is doing.
const ANSWERS_WITHIN: Duration = Duration::from_secs(5);

/// An order that the worker may not have seen.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Ordered {
    pub(super) order: WorkerMove,
    /// The order sends the worker away. If false, only its owner has changed.
    pub(super) goes: bool,
}

impl Farm {
    /// Sends a worker to another master, and gives it no new jobs. An order for a native worker must have an epoch.
    /// Returns false if the worker is unknown.
    pub fn send_off(&mut self, worker: &ServerId, order: WorkerMove, now: Time) -> bool {
        match self.is_borrowed(worker) {
            // Otherwise the guest would be useless on its next loan, and its owner could not know.
            Some(true) if !self.drained_everywhere.contains(worker) => self.set_drained(worker, false),
            _ => self.remember_name(worker),
        }
        self.ordered(worker, Ordered { order, goes: true }, now)
    }

    /// Tells a native worker its owner and a new epoch. The worker stays here.
    pub fn rebind(&mut self, worker: &ServerId, owner: &ServerId, epoch: Epoch, now: Time) {
        let Some(key) = self.key_of(worker) else { return };
        self.workers.entry(key).and_modify(|worker| worker.bind(&self.server_id, owner, epoch));
        self.note_guest(key);
        self.ordered(worker, Ordered { order: owner_order(MoveKind::Redirect, None, owner, epoch), goes: false }, now);
    }

    /// Sends a native worker that has no loan to its owner at `address`.
    pub fn send_to_owner(&mut self, worker: &ServerId, owner: &ServerId, epoch: Epoch, address: Address, now: Time) {
        // A worker returns to the owner that it knows. A new owner needs a redirect, with the epoch of the adoption.
        let kind = if self.epoch_of(worker) < Some(epoch) { MoveKind::Redirect } else { MoveKind::Return };
        self.out.log(LogLevel::Info, format!("{} is sent to its owner at {address}", self.name_of(worker)));
        self.send_off(worker, owner_order(kind, Some(address), owner, epoch), now);
    }

    /// Sends an own native worker to the master `host` at `address`. It stays this master's, and works there as a guest
    /// without a loan until it is sent home.
    pub fn send_to_host(&mut self, worker: &ServerId, epoch: Epoch, (host, address): (ServerId, Address), now: Time) {
        let order = owner_order(MoveKind::Redirect, Some(address), &self.server_id, epoch);
        self.send_off(worker, WorkerMove { target_id: Some(host), ..order }, now);
    }

    /// Cancels an order to go. A native worker that is still here gets `epoch`, which outranks that order.
    pub fn take_back(&mut self, worker: &ServerId, epoch: Epoch, now: Time) {
        self.keep(worker, now);
        let Some(known) = self.epoch_of(worker) else { return };
        let owner = self.get(worker).and_then(|worker| ServerId::new(worker.owner.as_deref()?));
        self.rebind(worker, &owner.unwrap_or_else(|| self.server_id.clone()), epoch.max(known), now);
    }

    fn ordered(&mut self, worker: &ServerId, ordered: Ordered, now: Time) -> bool {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return false };
        let Some(worker) = self.workers.get_mut(&key) else { return false };
        // A native worker gets the order after its welcome. A foreign worker gets it when it asks for work or waits to
        // be pushed.
        let due = worker.native().is_some_and(|native| native.welcome.is_none()) && !worker.awaits_disk();
        let link = worker.link.filter(|_| due);
        let order = ordered.order.clone();
        worker.ordered = Some(Box::new(ordered));
        if let Some(link) = link {
            self.send_order(link, order);
        }
        if let Some(foreign) = self.workers.get_mut(&key).and_then(Worker::foreign_mut) {
            foreign.call = Call::None;
        }
        // Nothing else is due for a worker that has waited long enough to be pushed, so tell it now.
        if self.call_to_go(key) || !self.push_order(key) {
            self.settle(key);
        }
        true
    }

    /// Connects to a foreign worker that listens and is idle, and orders it to go. Such a worker expects no order as
    /// the answer to ALIVE. Returns true if the connection is being made; then the order is not sent in any other way.
    pub(super) fn call_to_go(&mut self, key: WorkerKey) -> bool {
        let until = self.now + ANSWERS_WITHIN;
        let Some(worker) = self.workers.get_mut(&key) else { return false };
        let order = worker.ordered.as_ref().map(|ordered| ordered.order.clone());
        let id = worker.id.clone();
        let idle = worker.running.is_empty();
        let (Some(foreign), Some(order)) = (worker.foreign_mut(), order) else { return false };
        match (foreign.call, foreign.listens.clone()) {
            (Call::UnderWay { .. }, _) => true,
            (Call::None, Some(address)) if idle && !matches!(foreign.stage, Stage::Reported) => {
                foreign.call = Call::UnderWay { until };
                self.out.notice(Notice::Call { worker: id, address, order: Box::new(order) });
                true
            }
            _ => false,
        }
    }

    /// Handles the result of such a connection: the worker has acknowledged the order, or the reason why not. After a
    /// failure it gets the order when it asks for work.
    pub fn called(&mut self, worker: &ServerId, answer: Result<(), &str>, now: Time) {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return };
        let Some(foreign) = self.workers.get_mut(&key).and_then(Worker::foreign_mut) else { return };
        if !matches!(foreign.call, Call::UnderWay { .. }) {
            return;
        }
        match answer {
            Ok(()) => self.remove(key, Some(EventKind::WorkerLeft), "it was sent to another master"),
            Err(why) => {
                foreign.call = Call::Failed;
                let text = format!(
                    "worker {worker} could not be reached with its order to go, and gets it at its next ALIVE: {why}"
                );
                self.out.log(LogLevel::Info, text);
                self.settle(key);
            }
        }
    }

    /// Gives up a connection that took too long, or stops waiting for a worker that has not answered on it.
    pub(super) fn call_unanswered(&mut self, key: WorkerKey) {
        let now = self.now;
        let Some(worker) = self.workers.get(&key) else { return };
        let id = worker.id.clone();
        match worker.foreign().map(|foreign| foreign.call) {
            Some(Call::UnderWay { until }) if until <= now => {
                self.out.notice(Notice::HangUp { worker: id.clone() });
                self.called(&id, Err("it did not answer"), now);
            }
            Some(Call::Unanswered { until }) if until <= now => {
                self.remove(key, Some(EventKind::WorkerLeft), "it was sent to another master");
            }
            _ => {}
        }
    }

    /// Notes that the order was written to a worker that has not answered. Many read it and go. Returns whether the
    /// worker counts as gone unless it soon asks for work.
    pub fn order_unanswered(&mut self, worker: &ServerId, now: Time) -> bool {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return false };
        let foreign = self.workers.get_mut(&key).filter(|it| it.ordered.is_some()).and_then(Worker::foreign_mut);
        let Some(foreign) = foreign.filter(|foreign| foreign.call == Call::Failed) else { return false };
        foreign.call = Call::Unanswered { until: now + ANSWERS_WITHIN };
        self.settle(key);
        true
    }

    /// The foreign guests that have no connection and have not asked for work for the timeout.
    pub fn absent_guests(&self, now: Time) -> impl Iterator<Item = &ServerId> {
        let guests = self.guests.iter().filter_map(|key| self.workers.get(key));
        guests.filter(move |guest| guest.is_left_behind() && now.since(guest.seen) >= self.timeout).map(|it| &it.id)
    }

    /// Updates `guests` after the worker's owner may have changed.
    pub(super) fn note_guest(&mut self, key: WorkerKey) {
        if self.workers.get(&key).is_some_and(|worker| worker.owner.is_some()) {
            self.guests.insert(key);
        } else {
            self.guests.remove(&key);
        }
    }

    /// Reserves a worker for another master, or ends the reservation. A reserved worker gets no new jobs.
    pub fn reserve(&mut self, worker: &ServerId, reserved: bool, now: Time) {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return };
        if let Some(worker) = self.workers.get_mut(&key) {
            worker.reserved = reserved;
            self.settle(key);
        }
    }

    /// Cancels an order to go. A worker that is here stays. One that was pushed the order but has not left belongs to
    /// the farm again.
    pub fn keep(&mut self, worker: &ServerId, now: Time) {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return self.stays_after_push(worker) };
        if let Some(worker) = self.workers.get_mut(&key) {
            worker.ordered = None;
            worker.reserved = false;
            let id = worker.id.clone();
            if let Some(foreign) = worker.foreign_mut()
                && let Call::UnderWay { .. } = std::mem::replace(&mut foreign.call, Call::None)
            {
                self.out.notice(Notice::HangUp { worker: id });
            }
            self.settle(key);
        }
    }

    /// Whether a foreign worker was pushed an order to go, has said nothing since, and is still connected.
    pub fn is_pushed_away(&self, worker: &ServerId) -> bool {
        self.pushed.values().any(|(pushed, _)| pushed == worker)
    }

    /// The worker on this link, if it was told to go to another master and has neither answered nor closed the
    /// connection.
    pub fn pushed_away_on(&self, link: LinkId) -> Option<&ServerId> {
        self.pushed.get(&link).map(|(worker, _)| worker)
    }

    /// A worker has ignored the pushed order, and still waits on the same link. Takes it into the farm again.
    fn stays_after_push(&mut self, worker: &ServerId) {
        let Some((&link, &(_, host))) = self.pushed.iter().find(|(_, (pushed, _))| pushed == worker) else { return };
        self.pushed.remove(&link);
        if !self.by_link.contains_key(&link)
            && let Some(key) = self.stranger(link, host, worker.clone(), None)
        {
            self.settle(key);
        }
    }

    /// Stops using a guest: its jobs return to the queue, and it gets no new ones.
    pub fn cut_off(&mut self, worker: &ServerId, reason: &str, now: Time) {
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
                self.native_stop(key, attempt.clone(), reason.to_owned());
            }
            let reason = format!("worker {id}: {reason}");
            self.out.notice(Notice::Lost { attempt, worker: id.clone(), reason, loss: Loss::TakenAway });
        }
        self.settle(key);
    }

    /// Orders a foreign worker to go if it waits to be pushed. Returns true if it was told, and so is removed.
    pub(super) fn push_order(&mut self, key: WorkerKey) -> bool {
        let now = self.now;
        let Some(worker) = self.workers.get_mut(&key) else { return false };
        let waits = worker.foreign().and_then(|foreign| foreign.pushable()).is_some_and(|from| from <= now);
        let called = worker.foreign().is_some_and(|foreign| matches!(foreign.call, Call::UnderWay { .. }));
        let Some(link) = worker.link.filter(|_| waits && !called) else { return false };
        let Some(ordered) = worker.ordered.take() else { return false };
        if worker.owner.is_none() {
            self.pushed.insert(link, (worker.id.clone(), worker.host));
        }
        self.send_order(link, ordered.order);
        self.remove(key, Some(EventKind::WorkerLeft), "it was sent to another master");
        true
    }

    /// The workers here that belong to this master.
    pub fn own(&self, links: &Links) -> impl Iterator<Item = Candidate> {
        let own = self.workers.values().filter(|worker| worker.owner.is_none());
        let own = own.filter(|worker| worker.foreign().is_none_or(|it| !it.only_asks));
        own.map(|worker| {
            let quiet = worker.running.is_empty()
                && worker.native().is_none_or(|native| native.offered == 0)
                && worker.foreign().is_none_or(|it| !matches!(it.stage, Stage::Reported));
            let remote = worker.link.and_then(|link| links.get(link)).map(|link| link.remote);
            Candidate {
                worker: worker.id.clone(),
                native: worker.native().is_some(),
                idle: quiet
                    && !worker.reserved
                    && !worker.goes()
                    && (worker.link.is_some() || worker.foreign().is_some()),
                promised: worker.reserved,
                quarantined: worker.conduct.quarantine().is_some(),
                draining: worker.is_draining(),
                services: worker.services.iter().map(|offer| offer.name.clone()).collect(),
                // Some foreign programs read this address. Nothing depends on it. A worker that connects for each
                // message has no port of its own.
                address: Some(Address::of(remote.unwrap_or(SocketAddr::new(worker.host, 0)))),
                generation: worker.native().map_or(0, |it| it.epoch.generation),
            }
        })
    }

    /// The services of each worker here that belongs to this master and takes jobs.
    pub fn own_services(&self) -> impl Iterator<Item = &ServiceName> {
        let own = self.workers.values().filter(|worker| worker.owner.is_none() && !worker.is_draining());
        own.flat_map(|worker| &worker.services).map(|offer| &offer.name)
    }

    /// The workers of this master that are reserved for another master or on their way there.
    pub fn spoken_for(&self) -> impl Iterator<Item = &ServerId> {
        self.workers.values().filter(|worker| worker.owner.is_none() && worker.reserved).map(|worker| &worker.id)
    }

    /// Finds a worker by its id, or else by its name.
    pub fn named(&self, name: &ServerId) -> Option<ServerId> {
        if self.by_id.contains_key(name) {
            return Some(name.clone());
        }
        self.workers.values().find(|worker| worker.name == name.as_str()).map(|worker| worker.id.clone())
    }

    /// The state of a worker here, and the reason for it. `None`: it is not here.
    pub fn reason_of(&self, worker: &ServerId, now: Time) -> Option<String> {
        let (state, reason) = self.get(worker)?.state(self.timeout, now);
        Some(format!("{}: {reason}", state.as_str()))
    }

    /// How many workers here belong to this master, and how many to others.
    pub fn own_and_borrowed(&self) -> (u64, u64) {
        let borrowed = self.guests.len() as u64;
        (self.workers.len() as u64 - borrowed, borrowed)
    }

    /// Whether a worker here belongs to another master. `None`: it is not here.
    pub fn is_borrowed(&self, worker: &ServerId) -> Option<bool> {
        Some(self.get(worker)?.owner.is_some())
    }

    /// Since when a foreign worker is here as one of this master's own.
    pub fn own_since(&self, worker: &ServerId) -> Option<Time> {
        Some(self.get(worker).filter(|it| it.owner.is_none())?.foreign()?.joined)
    }

    /// Whether a foreign worker has sent something on another link since then.
    pub fn spoke_elsewhere(&self, worker: &ServerId, link: LinkId, since: Time) -> bool {
        let worker = self.get(worker);
        worker.is_some_and(|it| it.foreign().is_some() && it.link != Some(link) && it.seen > since)
    }

    /// The link on which this worker is reached.
    pub fn link_of(&self, worker: &ServerId) -> Option<LinkId> {
        self.get(worker)?.link
    }

    /// The native worker that is reached on this link.
    pub fn native_on(&self, link: LinkId) -> Option<&ServerId> {
        let worker = self.by_link.get(&link).and_then(|key| self.workers.get(key))?;
        worker.native().map(|_| &worker.id)
    }

    pub(super) fn send_order(&mut self, link: LinkId, order: WorkerMove) {
        self.out.send(link, Message::plain(Body::Move(Box::new(order))));
    }

    /// Whether any worker here belongs to another master.
    pub fn has_guests(&self) -> bool {
        !self.guests.is_empty()
    }

    /// The connected native workers of other masters that have no order to go, each with its owner and epoch, in the
    /// order of their arrival.
    pub fn staying_guests(&self) -> impl Iterator<Item = (ServerId, ServerId, Epoch)> {
        self.guests.iter().filter_map(|key| {
            let worker = self.workers.get(key).filter(|worker| worker.link.is_some() && !worker.goes())?;
            Some((worker.id.clone(), ServerId::new(worker.owner.as_deref()?)?, worker.native()?.epoch))
        })
    }

    /// The epoch that a native worker was last told. `None`: it is foreign or unknown.
    pub fn epoch_of(&self, worker: &ServerId) -> Option<Epoch> {
        Some(self.get(worker)?.native()?.epoch)
    }
}

impl Worker {
    /// Sets the owner and the epoch of a worker at the master `own_id`.
    pub(super) fn bind(&mut self, own_id: &ServerId, owner: &ServerId, epoch: Epoch) {
        // A guest that was cut off may be used again once it belongs to this master.
        self.reserved &= self.owner.is_none() || owner != own_id;
        self.owner = (owner != own_id).then(|| owner.as_str().to_owned());
        if let Some(native) = self.native_mut() {
            native.epoch = epoch;
        }
    }

    /// Drops the kept order if the worker would not obey it any more. `epoch`: the highest epoch that the worker has
    /// seen. `loan`: the loan for which it is here. `welcome`: the epoch in its welcome.
    pub(super) fn has_seen(&mut self, epoch: Option<Epoch>, loan: Option<&LoanId>, welcome: Option<Epoch>) {
        let seen = epoch.unwrap_or_default();
        let done = self.ordered.take_if(|ordered| {
            let order = &ordered.order;
            let Some(epoch) = order.native.as_ref().map(|native| native.epoch) else { return !ordered.goes };
            if !ordered.goes {
                return epoch <= seen;
            }
            // An order to go is kept until the worker says goodbye. It is also dropped if the worker has seen a higher
            // epoch, because then it has been elsewhere since. And it is dropped if the worker has not seen it and the
            // welcome has the same or a higher epoch, because then the worker would ignore it.
            let outranked =
                order.kind == MoveKind::Redirect && seen < epoch && welcome.is_some_and(|told| epoch <= told);
            let loan_over =
                order.native.as_ref().is_some_and(|native| native.loan_id.is_some() && native.loan_id.as_ref() != loan);
            epoch < seen || outranked || (order.kind == MoveKind::Return && loan_over)
        });
        // The worker may have been cut off on a loan that is over now.
        self.reserved &= done.is_none_or(|done| !done.goes);
    }
}

/// An order that names the owner of a worker, and no loan.
fn owner_order(kind: MoveKind, target: Option<Address>, owner: &ServerId, epoch: Epoch) -> WorkerMove {
    let native = Some(NativeMove { owner: owner.clone(), epoch, loan_id: None, lease: None, stay: None, grace: None });
    let target_id = Some(owner.clone());
    WorkerMove { kind, target, target_id, target_name: None, native, dialect: None, registers: false }
}
