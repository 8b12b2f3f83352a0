//! Handles CONTROL requests, with which an operator drains, resumes or releases a node, or asks whether it can be
//! switched off. A refused request changes nothing.
//!
//! A *drain mark* is the shared value that records that an operator has drained a node.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_loans::whole::RecallRefusal;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::text::counted;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Control, ControlAction, ControlAnswer, DrainMark, ErrorAnswer, ErrorCode, MAX_QUOTE, ServerId, quote,
};

use super::subjects::ControlHandler;

const TASK: &str = "CONTROL";

const NOT_DRAINED: &str = "is not drained";

/// The node that a CONTROL request targets.
enum ControlTarget {
    Worker,
    /// A master. `address` is `None` for this master itself.
    Master {
        name: String,
        address: Option<Address>,
    },
}

/// An operator's query whether a drained node can be switched off.
pub(super) struct ShutdownCheck {
    id: ServerId,
    name: String,
    address: Option<Address>,
}

/// The outcome of a CONTROL request, or the reason for refusing it. The text completes a sentence that starts with the
/// node's name, such as "is drained".
type ControlOutcome = Result<&'static str, &'static str>;

impl ControlHandler<'_> {
    /// Handles CONTROL. If the request asks whether this master itself can be switched off, it is returned unanswered.
    /// The caller must first advance the handover of workers and leadership, and then pass it to
    /// [`ControlHandler::answer_check`].
    pub(super) fn control(&mut self, reply: &Reply, control: &Control, now: Time) -> Option<ShutdownCheck> {
        if control.action == ControlAction::Resume
            && let Some(answer) =
                self.clear_failures(&control.worker, now).filter(|it| !self.farm.is_drained(&it.worker))
        {
            self.outbox.decisions.record(answer.worker.to_string(), answer.detail.clone(), now);
            self.outbox.answer_control(reply, Box::new(answer), None);
            return None;
        }
        let (id, target) =
            self.find_target(control, now).map_err(|error| self.outbox.reply_error(reply, error)).ok()?;
        let (mark, address) = match target {
            ControlTarget::Worker => (self.worker_drain_mark(&id), None),
            ControlTarget::Master { name, address } => {
                (DrainMark { id: id.to_string(), name, master: true, at: None }, address)
            }
        };
        let is_drained = if mark.master { self.drains.has_master(&id) } else { self.farm.is_drained(&id) };
        let is_stored = mark.master || self.drains.stored(&id).is_some() || !self.has_unaware_lender(&id);
        let was_lending_paused =
            control.action == ControlAction::Resume && self.slots.as_mut().is_some_and(|it| it.resume(&id));
        let is_stored = is_stored && (is_drained || !was_lending_paused);
        let outcome = match control.action {
            ControlAction::Resume if was_lending_paused && !is_drained => Ok("is resumed: it may be lent again"),
            ControlAction::Resume | ControlAction::Check if !is_drained => Err(NOT_DRAINED),
            ControlAction::Check => {
                let check = ShutdownCheck { id, name: mark.name, address };
                let verdict = match mark.master {
                    true if check.id == self.own.identity.server_id => return Some(check),
                    true => (false, "is drained; ask that master itself whether it can be switched off".to_owned()),
                    false => self.check_worker(&check.id, now),
                };
                self.answer_check(reply, check, verdict);
                return None;
            }
            ControlAction::Drain if !is_stored => {
                self.farm.set_drained(&id, true);
                Ok("is drained while this master borrows it: it finishes its jobs, and gets no new ones here")
            }
            ControlAction::Drain => Ok(self.drain(&id, &mark, now)),
            ControlAction::Resume => {
                self.apply_mark(&id, &mark, false, now);
                Ok(if mark.master {
                    "is resumed: it accepts jobs again, and its workers come back"
                } else {
                    "is resumed: it may get jobs again"
                })
            }
            ControlAction::Release if mark.master => Err("is a master; only workers are lent"),
            ControlAction::Release => self.release(&id, now),
        };
        let detail = format!("{} {}", mark.name, outcome.unwrap_or_else(|why| why));
        if outcome.is_err() {
            self.outbox.reply_error(reply, ErrorAnswer::new(TASK, ErrorCode::WrongState, detail));
            return None;
        }
        self.outbox.log(LogLevel::Info, format!("{} {detail}", if mark.master { "master" } else { "worker" }));
        self.outbox.decisions.record(id.to_string(), detail.clone(), now);
        let answer = Box::new(ControlAnswer { worker: id, detail, safe: false, address });
        match control.action {
            action @ (ControlAction::Drain | ControlAction::Resume) if is_stored => {
                self.store_mark(reply, (&mark, action == ControlAction::Drain), answer, now);
            }
            _ => self.outbox.answer_control(reply, answer, None),
        }
        None
    }

    /// Clears the failure records of the local or borrowed workers with this id, short id or name. Returns `None` if
    /// there are none.
    fn clear_failures(&mut self, query: &ServerId, now: Time) -> Option<ControlAnswer> {
        let failing = self.scheduler.failing_workers(self.queue, now).chain(self.farm.quarantined());
        let mut named = Vec::from_iter(failing.filter(|it| it.matches_name(query.as_str())));
        for it in &named {
            self.scheduler.resume_worker(self.queue, &it.worker);
            self.farm.end_quarantine(&it.worker);
        }
        let resumed = named.pop()?;
        let detail = format!("{} is resumed: it may again get the kinds of jobs that failed on it", resumed.name);
        Some(ControlAnswer { worker: resumed.worker, detail, safe: false, address: None })
    }

    /// Answers whether a node can be switched off. `what` is the explanation, worded to follow the node's name.
    pub(super) fn answer_check(
        &mut self,
        reply: &Reply,
        ShutdownCheck { id, name, address }: ShutdownCheck,
        (safe, what): (bool, String),
    ) {
        let answer = ControlAnswer { detail: format!("{name} {what}"), worker: id, safe, address };
        self.outbox.answer_control(reply, Box::new(answer), None);
    }

    /// The record that marks this worker as drained: the stored one, or else a new one that is not stored yet.
    fn worker_drain_mark(&self, worker: &ServerId) -> DrainMark {
        self.drains.stored(worker).filter(|mark| !mark.master).cloned().unwrap_or_else(|| {
            let is_native = self.farm.is_native(worker) || self.loans.iter().any(|it| it.has_lent_native(worker));
            let at = (!is_native).then(|| self.own.identity.server_id.to_string());
            DrainMark { id: worker.to_string(), name: self.farm.name_of(worker).to_owned(), master: false, at }
        })
    }

    /// Whether this worker is borrowed from a lender that would not learn that it was drained here, and so could never
    /// resume it.
    fn has_unaware_lender(&self, worker: &ServerId) -> bool {
        let owner = self.farm.owners().find(|(id, _)| *id == worker).map(|(_, owner)| ServerId::new(owner));
        let knows = |owner: ServerId| self.shares_marks(&owner) || self.drains.has_master(&owner);
        owner.is_some_and(|owner| !(self.farm.is_native(worker) && owner.is_some_and(knows)))
    }

    fn drain(&mut self, id: &ServerId, mark: &DrainMark, now: Time) -> &'static str {
        self.apply_mark(id, mark, true, now);
        if mark.master {
            return "is drained: it accepts no jobs, finishes those that it has, and hands over its workers and its leadership";
        }
        let why = "an administrator drained the worker";
        let is_returning = match mark.at {
            // The drain applies only at this master, as for any third-party worker. A borrower would not honour it, so
            // recall the worker if it is lent.
            Some(_) => {
                self.loans.as_mut().and_then(|loans| loans.recall_for_operator(id, why, now)).map(|it| it.is_ok())
            }
            None => self.recall_worker(id, why, now),
        };
        match is_returning {
            Some(true) => "is drained: it gets no new jobs, and is being called back from the master that borrowed it",
            Some(false) => {
                "will be drained when its loan ends: the master that borrowed it cannot be asked to \
                 return it early"
            }
            None => "is drained: it finishes its jobs, and gets no new ones",
        }
    }

    fn release(&mut self, worker: &ServerId, now: Time) -> ControlOutcome {
        let why = "an administrator released the worker";
        let loans = self.loans.as_mut();
        let ended = loans.and_then(|it| {
            it.recall_for_operator(worker, why, now).or_else(|| it.return_worker(worker, why, now).map(Ok))
        });
        let ended = ended.or_else(|| self.slots.as_mut()?.release(worker, now).map(Ok));
        ended.ok_or("is neither lent nor borrowed")?.map_err(|refusal| match refusal {
            RecallRefusal::Offered => {
                "cannot be recalled yet: it is offered to another master, which has 15 s to accept"
            }
            RecallRefusal::BorrowerDecides => "cannot be recalled: only its borrower can return it",
        })
    }

    /// Whether a drained worker can be switched off, with an explanation worded to follow its name.
    fn check_worker(&self, worker: &ServerId, now: Time) -> (bool, String) {
        let borrower = self.loans.iter().flat_map(|loans| loans.lent()).find(|(id, _)| *id == worker);
        // After this master restarts, it does not know a worker's running jobs until that worker reconnects.
        let may_resume = now < self.maintenance.reconnect_deadline;
        let instances = self.group.as_ref().map_or(0, |group| group.instances_of(worker)) as u64;
        let waits = match (self.farm.running_count(worker), borrower) {
            (Some(runs @ 1..), _) => format!("waits for {}", counted(runs as u64, "running job")),
            _ if instances > 0 => format!("waits for {} to move to another worker", counted(instances, "instance")),
            (_, Some((_, borrower))) => {
                format!("is still lent to {}", self.registry.name_of(borrower).unwrap_or(borrower.as_str()))
            }
            (None, None) if may_resume => "has not reconnected since this master started".to_owned(),
            _ => return (true, "can be switched off".to_owned()),
        };
        (false, waits)
    }

    /// Finds workers by id, short id or name, among those that are in the farm, on loan or drained.
    fn find_workers(&self, query: &ServerId, wants_drained: bool) -> BTreeSet<&ServerId> {
        let on_loan =
            || self.loans.iter().flat_map(|loans| loans.lent().chain(loans.borrowed_workers())).map(|(id, _)| id);
        let current = || self.farm.ids().chain(on_loan());
        if let Some(id) = current().chain(self.farm.drained()).find(|id| *id == query) {
            return [id].into();
        }
        let fits = |id: &&ServerId| [id.tag(), self.farm.name_of(id)].contains(&query.as_str());
        let found: BTreeSet<&ServerId> = current().filter(fits).collect();
        let drained: BTreeSet<&ServerId> = self.farm.drained().filter(fits).collect();
        // A drained worker that has left must not shadow a newer worker with the same name.
        if found.is_empty() || (wants_drained && found.is_disjoint(&drained) && !drained.is_empty()) {
            drained
        } else {
            found
        }
    }

    /// Finds masters by id, short id, name or address, among this master, those that share its drain marks, and drained
    /// ones.
    fn find_masters(&self, query: &str, now: Time) -> BTreeMap<ServerId, ControlTarget> {
        let mut found = BTreeMap::new();
        let drained = self.drains.masters.iter().map(|(id, name)| (id.clone(), name.clone(), None));
        let own_address = self.directory().address_on(LinkId::OWN);
        let own = (self.own.identity.server_id.clone(), self.own.identity.name.clone(), Some(own_address));
        let known =
            self.members().entries(now).into_iter().filter_map(|it| Some((it.server_id?, it.name?, Some(it.address))));
        for (id, name, address) in drained.chain([own]).chain(known) {
            let is_own = id == self.own.identity.server_id;
            let fits = [id.as_str(), id.tag(), &name].contains(&query)
                || address.as_ref().is_some_and(|address| address.to_string() == query);
            if fits && (is_own || self.shares_marks(&id) || self.drains.has_master(&id)) {
                found.insert(id, ControlTarget::Master { name, address: address.filter(|_| !is_own) });
            }
        }
        found
    }

    /// Resolves a request's target to exactly one node. Workers take precedence over masters.
    fn find_target(&self, control: &Control, now: Time) -> Result<(ServerId, ControlTarget), ErrorAnswer> {
        let wants_drained = matches!(control.action, ControlAction::Resume | ControlAction::Check);
        let workers = self.find_workers(&control.worker, wants_drained);
        let lends_here = || self.slots.iter().flat_map(|slots| slots.find_workers(control.worker.as_str()));
        let is_release = control.action == ControlAction::Release;
        let workers = if workers.is_empty() && is_release { lends_here().collect() } else { workers };
        let mut found: BTreeMap<_, _> = workers.into_iter().map(|id| (id.clone(), ControlTarget::Worker)).collect();
        let mut kind = "workers";
        if found.is_empty() {
            found = self.find_masters(control.worker.as_str(), now);
            kind = "masters";
        }
        let query = quote(control.worker.as_str(), MAX_QUOTE);
        let (code, detail) = match found.len() {
            0 => (
                ErrorCode::NotFound,
                format!("no worker or master `{query}` is known here; `mutirao member ls` lists them"),
            ),
            1 => return Ok(found.pop_first().expect("there is one")),
            count => {
                let ids = found.keys().take(2).map(|id| id.as_str()).collect::<Vec<_>>().join(" or ");
                (ErrorCode::BadField, format!("{count} {kind} are called `{query}`; expected an id, such as {ids}"))
            }
        };
        Err(ErrorAnswer { retry: false, ..ErrorAnswer::new(TASK, code, detail) })
    }

    /// Stores or removes a drain mark, and answers once that is durable.
    fn store_mark(
        &mut self,
        reply: &Reply,
        (mark, drained): (&DrainMark, bool),
        answer: Box<ControlAnswer>,
        now: Time,
    ) {
        let value = drained.then(|| serde_json::to_vec(mark).expect("a mark has only strings and flags").into());
        match self.values.as_mut().map(|values| values.publish(&mark.key(), value, None, now)) {
            Some(Ok(())) => self.value_clients.await_write(reply, Some(answer)),
            Some(Err((_, why))) => self.outbox.answer_control(reply, answer, Some(&why)),
            None => self.outbox.answer_control(reply, answer, None),
        }
    }
}
