//! Connects the state machine for slots with the queue, the farm and the other masters.
//!
//! After the node has given its jobs to its own workers, [`Jobs::share_slots`] gives those that are left to borrowed
//! slots, and offers the slots that are left to others.

use mutirao_farm::farm::{Demand, Farm, WorkerKey};
use mutirao_loans::slots::{Acquaintance, Candidate, Lane, Notice, Offer, Slots, Waiting};
use mutirao_queue::queue::{Pair, Queue};
use mutirao_state_machine::attempts::{Filter, Loss};
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{JobNumber, LinkId};
use mutirao_wire::cause::Extra;
use mutirao_wire::guests::is_starvation;
use mutirao_wire::slots::{Method, SlotMessage, Want};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, ErrorAnswer, ErrorCode, MAX_QUOTE, Needs, NodeEntry, Role, ServerId, ServiceName, Status, Watch,
    quote,
};

use super::dispatch::demand_of;
use super::software::{self, Pythons};
use super::subjects::{Jobs, Sharing};
use super::work::not_a_master;

const TASK: &str = "SLOTS";

/// The lane of a pair, as the slots name it.
pub(super) fn lane_of(queue: &Queue, pair: Pair) -> Lane {
    let (service, method) = queue.method_of(pair);
    let (_, is_local) = queue.group_of(pair);
    let method = Method { service: service.clone(), method: method.clone() };
    Lane { method, number: pair.index() as u32, is_local, needs: queue.needs_of(pair).clone() }
}

/// What the jobs of a lane ask of a worker. The lane must have jobs.
pub(super) fn demand_of_lane<'q>(queue: &'q Queue, lane: &Lane) -> Demand<'q> {
    let pair = Pair::new(lane.number);
    Demand { estimates: queue.estimates_for_lane(pair), ..demand_of(queue, pair) }
}

pub(super) fn lane_of_job(queue: &Queue, number: JobNumber) -> Option<Lane> {
    Some(lane_of(queue, queue.pair_of(number)?.0))
}

/// Whether a job may use an offered slot of its method.
fn fits(queue: &Queue, slots: &Slots, offer: &Offer, number: JobNumber) -> bool {
    queue.pair_of(number).is_some_and(|(pair, ..)| {
        let is_admitted = queue.filter_of(pair).is_none_or(|filter| filter.admits(offer.worker(), true));
        is_admitted
            && !queue.is_crowded(pair, offer.worker())
            && queue.time_of(pair).fits(offer.time())
            && slots.fits(offer, &lane_of(queue, pair))
    })
}

/// Takes back a job that waits for its files at a slower helper, for an offered slot.
fn take_over_for(queue: &mut Queue, farm: &Farm, slots: &Slots, offer: &Offer, now: Time) -> Option<(JobNumber, Lane)> {
    let number = queue.fetching_jobs().into_iter().find(|number| {
        lane_of_job(queue, *number)
            .is_some_and(|lane| offer.methods().contains(&lane.method) && slots.fits(offer, &lane))
            && queue.pair_of(*number).is_some_and(|(pair, ..)| queue.time_of(pair).fits(offer.time()))
            && queue.may_take_over(*number, offer.worker(), true, now)
            && Pythons { queue, farm, slots }.admit(*number, offer.worker(), now)
    })?;
    queue.take_back(number, now);
    Some((number, lane_of_job(queue, number)?))
}

/// Adds the jobs that a quicker helper could take over to those that wait for a slot.
fn add_takeovers(waiting: &mut Vec<Waiting>, queue: &mut Queue, farm: &Farm, slots: &Slots, now: Time) {
    for number in queue.fetching_jobs().into_iter().filter(|number| queue.fetches_away(*number)) {
        let Some(lane) = lane_of_job(queue, number).filter(|lane| waiting.iter().all(|it| it.lane != *lane)) else {
            continue;
        };
        let (takers, except): (Vec<_>, Vec<_>) = slots.offered_workers().cloned().partition(|worker| {
            queue.may_take_over(number, worker, true, now)
                && slots.short_of(queue.time_of(Pair::new(lane.number))).all(|short| short != worker)
                && Pythons { queue, farm, slots }.admit(number, worker, now)
        });
        if !takers.is_empty() {
            waiting.push(Waiting {
                lane,
                count: 1,
                since: Time::ZERO,
                is_slow: true,
                has_home: true,
                except,
                person: None,
            });
        }
    }
}

/// The next job for an offered slot.
fn job_for(queue: &mut Queue, farm: &Farm, slots: &Slots, offer: &Offer, now: Time) -> Option<(JobNumber, Lane)> {
    let mut ready = Vec::new();
    for Method { service, method } in offer.methods() {
        let heads = queue.heads_of(service).filter(|(it, ..)| *it == method);
        let fitting = heads.filter(|(.., number)| {
            fits(queue, slots, offer, *number) && Pythons { queue, farm, slots }.admit(*number, offer.worker(), now)
        });
        ready.extend(fitting.map(|(_, urgency, number)| (urgency, (number, ()))));
    }
    let number = match queue.is_shared() {
        true => queue.next_in_turn(ready.into_iter()).inspect(|turn| queue.count_turn(turn))?.job,
        false => ready.iter().min_by_key(|(urgency, _)| *urgency)?.1.0,
    };
    Some((number, lane_of_job(queue, number)?))
}

impl Jobs<'_> {
    /// Gives the room that a job is about to get to a person with fewer slots at another master, if there is one.
    #[inline]
    pub(super) fn cede(&mut self, number: JobNumber, worker: WorkerKey, now: Time) -> bool {
        let Some(slots) = self.slots.as_deref_mut().filter(|slots| slots.has_rivals()) else { return false };
        let next = self.queue.pair_of(number).and_then(|(pair, ..)| self.queue.standing_in(pair));
        let Some((next, spare)) = next.zip(self.farm.spare(worker)) else { return false };
        let healthy = if slots.policy().keep > 0 { self.farm.healthy() } else { 0 };
        let is_retiring = self.maintenance.is_stopping() || self.drains.has_master(&self.own.identity.server_id);
        if is_retiring || !slots.cede(&spare, &next, healthy, now) {
            return false;
        }
        let worker = spare.worker.clone();
        let (jobs, needs) = slots.reserved_on(&worker);
        self.farm.reserve_slots(&worker, jobs, needs, now);
        true
    }

    /// Uses the slots that others offer, and stops a guest if a job of this master has waited too long for it.
    #[inline]
    pub(super) fn share_slots(&mut self, now: Time) {
        let Some(slots) = self.slots.as_deref_mut().filter(|_| !self.own.stopped) else { return };
        while let Some(offer) = slots.next_offer() {
            let job = job_for(self.queue, self.farm, slots, offer, now);
            let job = job.map(|(first, lane)| {
                let chosen = self.files.promises.choose(self.queue, first, offer.worker(), now);
                let pythons = Pythons { queue: self.queue, farm: self.farm, slots };
                (if chosen == first || pythons.admit(chosen, offer.worker(), now) { chosen } else { first }, lane)
            });
            let job = job.or_else(|| take_over_for(self.queue, self.farm, slots, offer, now));
            let started =
                job.and_then(|(number, lane)| Some((number, lane, self.queue.start(number, offer.worker(), now)?)));
            match started {
                Some((number, lane, mut order)) => {
                    order.output = if self.waiters.watch(number) || self.readers.backlogs.has(number) {
                        Watch::Bytes
                    } else {
                        Watch::No
                    };
                    self.queue.placed(Pair::new(lane.number), offer.worker(), || true);
                    self.queue.goes_to_lender(number);
                    // Lines that a client has shown cannot be replaced by those of a speculative attempt.
                    if offer.is_isolated() && !order.output.is_wanted() {
                        self.queue.runs_isolated(number);
                    }
                    let gate = self.queue.gate(number);
                    let user = self.queue.options_of(number).and_then(|options| options.owner.as_deref());
                    slots.run(lane, order, user, gate, now);
                }
                None => slots.decline(),
            }
        }
        if slots.wants_waiting(now) {
            let mut barred = software::review(self.queue, self.farm, slots, now);
            let lanes = self.queue.startable();
            let waiting = lanes.map(|(pair, count, since)| {
                let lane = lane_of(self.queue, pair);
                let is_slow = self.farm.is_slow(&lane.method.service, &lane.method.method);
                let avoided = |filter: Filter<'_>| {
                    slots.offered_workers().filter(|it| !filter.admits(it, true)).cloned().collect()
                };
                let mut except: Vec<_> = self.queue.filter_of(pair).map(avoided).unwrap_or_default();
                except.extend(barred.remove(&pair.index()).unwrap_or_default());
                except.extend(slots.offered_workers().filter(|worker| self.queue.is_crowded(pair, worker)).cloned());
                except.extend(slots.short_of(self.queue.time_of(pair)).cloned());
                let has_home = self.farm.could_take(None, &demand_of(self.queue, pair));
                Waiting { lane, count, since, is_slow, has_home, except, person: self.queue.standing_in(pair) }
            });
            let mut waiting = waiting.collect();
            add_takeovers(&mut waiting, self.queue, self.farm, slots, now);
            slots.waiting(waiting, now);
            let stopped = slots.make_room(
                &|worker, guest, lane| self.farm.is_in_the_way(worker, guest, &demand_of_lane(self.queue, lane)),
                now,
            );
            if let Some((worker, lane)) = stopped {
                let is_of_lane = |number: &JobNumber| lane_of_job(self.queue, *number).as_ref() == Some(&lane);
                if let Some(number) = self.queue.large_heads().into_iter().find(is_of_lane) {
                    self.farm.hold_on(number, &lane.needs, &worker);
                }
            }
        }
    }

    pub(super) fn on_slots(&mut self, notice: Notice, now: Time) {
        let Some(slots) = self.slots.as_deref_mut() else { return };
        match notice {
            Notice::Reserve { worker, jobs, needs } => self.farm.reserve_slots(&worker, jobs, needs, now),
            Notice::Start { worker, order, needs, is_alone, sender } => {
                let attempt = order.attempt.clone();
                if !self.farm.start_guest(&worker, order, &needs, is_alone, sender, now) {
                    slots.guest_lost(&worker, attempt, "the slot is not free any more", Loss::TakenAway, now);
                }
            }
            Notice::Stop { worker, attempt, reason } => self.farm.stop_guest(&worker, &attempt, reason, now),
            Notice::Raise { worker, limits } => _ = self.farm.raise(&worker, &limits),
            Notice::Taken { worker, taken } => {
                if let Some(link) = self.farm.link_of(&worker) {
                    self.comm.send(link, mutirao_wire::Message::plain(Body::OutputTaken(Box::new(taken))));
                }
            }
            Notice::Claim { lender, worker, name, attempt } => {
                let lane = self.queue.number(&attempt.job_id).and_then(|number| lane_of_job(self.queue, number));
                // A worker that is here reports its attempts itself.
                let may_go_on =
                    |lane: &Lane| slots.may_go_to(&lender, lane) && self.farm.is_borrowed(&worker).is_none();
                let lane = lane.filter(may_go_on).filter(|_| self.queue.claim(&attempt, &worker, now));
                let kept = lane.map(|lane| (lane, self.queue.age_of(&attempt, now)));
                slots.claimed(&lender, (worker, &name), attempt, kept, now);
            }
            Notice::Finished { worker, attempt, outcome, cause, neighbour } => {
                self.finish(&attempt, (&worker, neighbour.as_ref()), outcome, cause, now);
            }
            Notice::Abandoned { worker, attempt } => self.queue.stop_waiting(&attempt, &worker, now),
            Notice::Unfit { worker, attempt, cause, detail } => self.unfit(&attempt, &worker, cause, &detail, now),
            Notice::Changed { kind, worker, loan, detail } => {
                return self.comm.event_about(Extra::Loan(loan), kind, Some(worker), detail);
            }
            Notice::Lost { attempt, reason, loss } => {
                let others = self.others(&attempt);
                self.queue.lost_away(&attempt, loss, &reason, &others, now);
                self.review_length(&attempt, loss, now);
            }
            Notice::Printed(link, output) => return self.printed(link, &output),
            Notice::Progress(progress) if is_starvation(&progress) => self.starved(&progress.attempt, now),
            Notice::Progress(progress) => return self.note_progress(progress, true, now),
            Notice::GuestEnded(guest) => return self.history.add_guest(guest, now),
            Notice::Caller { id, name, gone } => {
                self.history.learn_name(&id, &name, |id| self.farm.is_borrowed(id).is_some() || slots.has_loan(id));
                return self.history.add_caller(id, gone.as_deref(), now);
            }
            Notice::Named { worker, name } => {
                let is_here = |id: &ServerId| self.farm.is_borrowed(id).is_some() || slots.has_loan(id);
                self.history.learn_name(&worker, &name, is_here);
            }
        }
        self.assignments.may_assign = true;
    }
}

impl Sharing<'_> {
    /// Asks for slots, offers those that are free, and sends what is due.
    #[inline]
    pub(super) fn trade_slots(&mut self, now: Time) {
        let Some(slots) = self.slots.as_deref().filter(|_| !self.own.stopped) else { return };
        let asks = slots.wants_candidates(now);
        let lends = slots.wants_spares();
        if asks {
            self.ask_for_slots(now);
        }
        if lends {
            self.lend_slots(now);
        }
        if let Some(slots) = self.slots.as_deref_mut().filter(|slots| slots.is_unsettled()) {
            let queue = self.queue;
            slots.settle(&|attempt| queue.number(&attempt.job_id).is_none_or(|number| queue.is_settled(number)), now);
        }
    }

    fn ask_for_slots(&mut self, now: Time) {
        let candidate = |entry: NodeEntry| {
            let is_in_service = entry.role == Some(Role::Master) && entry.status == Status::Alive;
            let server_id = entry.server_id.filter(|id| is_in_service && !self.drains.has_master(id))?;
            let is_busy = entry.load.is_some_and(|load| load.pending > 0 || load.workers == 0);
            Some(Candidate { server_id, address: entry.address, is_busy })
        };
        let candidates = self.members().entries(now).into_iter().filter_map(candidate).collect();
        if let Some(slots) = self.slots.as_deref_mut() {
            slots.ask(candidates, now);
        }
    }

    fn lend_slots(&mut self, now: Time) {
        let is_retiring = self.availability().is_retiring();
        let Some(slots) = self.slots.as_deref_mut() else { return };
        self.farm.settle_loose();
        slots.set_withheld(self.farm.none_is_lent(), self.farm.lacks_cores());
        let has = |needs: &Needs| {
            self.farm.misfits(needs).keys().take(3).cloned().reduce(|all, one| format!("{all}, or {one}"))
        };
        slots.review_wants(&|needs| self.farm.why_unmet(needs), &has, &|worker, Want { method, needs, .. }| {
            worker.is_none_or(|worker| self.farm.not_lent(worker).is_none())
                && self.farm.could_take(
                    worker,
                    &Demand {
                        service: &method.service,
                        method: &method.method,
                        needs,
                        is_local: true,
                        time: Default::default(),
                        filter: None,
                        estimates: None,
                        person: None,
                    },
                )
        });
        slots.review_terms(&|want, test| self.farm.any_lent_for(want, test));
        let has_room = |method: &Method| self.farm.pick(&method.service, &method.method).is_some();
        let may_offer = !is_retiring && self.farm.kinds_with_room() > 0 && slots.wanted().any(has_room);
        let spares = if may_offer { self.farm.spares() } else { Vec::new() };
        let healthy = if slots.policy().keep > 0 { self.farm.healthy() } else { 0 };
        let is_member = |id: &ServerId| self.group.as_deref().is_some_and(|group| group.has_member(id));
        slots.lend(&spares, (healthy, self.farm.has_whole_workers()), &is_member, now);
    }

    /// Handles a message about slots.
    pub(super) fn slot_message(&mut self, reply: &Reply, message: SlotMessage, now: Time) {
        let link = reply.link;
        let known = match &message {
            SlotMessage::Hello(hello) => self.acquaintance(link, &hello.server_id),
            _ => None,
        };
        let is_stranger = matches!(&message, SlotMessage::Hello(hello) if !self.members().is_known(&hello.server_id));
        let Some(slots) = self.slots.as_deref_mut().filter(|_| !self.own.stopped) else {
            if self.own.stopped || link.is_outbound() {
                return self.comm.unanswered(reply);
            }
            let none = || ErrorAnswer::new(TASK, ErrorCode::NotAMaster, "this node lends and borrows no slots");
            return self.comm.reply_error(reply, not_a_master(self.worker.as_deref(), TASK).unwrap_or_else(none));
        };
        self.comm.unanswered(reply);
        match (message, known) {
            _ if is_stranger && slots.has_called_member(link) => {
                slots.refused(link, "a master of another cluster has its address".to_owned(), now)
            }
            (SlotMessage::Hello(hello), Some(known)) => slots.hello(link, hello, known, now),
            (message, _) => slots.message(link, message, now),
        }
    }

    /// The partner on a link for slots has sent an error.
    pub(super) fn slots_refused(&mut self, link: LinkId, error: &ErrorAnswer, now: Time) {
        let reason = format!("it answers {}: {}", quote(error.code.as_str(), 40), quote(&error.detail, MAX_QUOTE));
        if let Some(slots) = self.slots.as_mut() {
            slots.refused(link, reason.clone(), now);
        }
    }

    fn acquaintance(&self, link: LinkId, id: &ServerId) -> Option<Acquaintance> {
        let remote = self.comm.links.get(link)?.remote;
        let from = remote.ip().to_canonical();
        let address = self.directory().address_if_at(id, from);
        let is_unchecked = !from.is_loopback() && !self.own.protected;
        Some(Acquaintance { host: Address::of(remote).host, address, is_unchecked })
    }
}

/// Why this master offers no slots of a worker whose terms allow guests.
pub(super) fn why_not_offered(slots: &Slots, farm: &Farm, worker: &ServerId, now: Time) -> Option<String> {
    if farm.lend_slots(worker) == Some(0) {
        return Some("its owner lends no slots (--lend-slots 0)".to_owned());
    }
    let busy = if slots.has_confined_borrower() { farm.why_no_core(worker) } else { None };
    slots.why_rests(worker, now).or(busy.map(str::to_owned))
}

/// The other masters that offer a service, by name, according to their heartbeats.
pub(super) fn offering(registry: &mutirao_peers::registry::Registry, service: &ServiceName) -> Vec<(ServerId, String)> {
    let offers = |it: &mutirao_wire::Presence| {
        let is_built_in = service.as_str() == "system" && it.load.workers > 0;
        is_built_in || it.services.iter().any(|offer| offer.name == *service)
    };
    let masters = registry.masters().into_iter().map(|master| master.presence);
    masters.filter(|it| offers(it)).map(|it| (it.server_id.clone(), it.name.clone())).collect()
}
