//! CONTROL: an operator drains, resumes or releases one node, or asks whether it can be switched off. A refusal changes
//! nothing.

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::text::counted;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Control, ControlAction, ControlAnswer, DrainMark, ErrorAnswer, ErrorCode, MAX_QUOTE, ServerId, quote,
};

use super::subjects::Operator;

const TASK: &str = "CONTROL";

const NOT_DRAINED: &str = "is not drained";

/// What a request is about.
enum Target {
    Worker,
    /// `address` is known only for another master.
    Master {
        name: String,
        address: Option<Address>,
    },
}

/// A drained node of which an operator asks whether it can be switched off.
pub(super) struct Check {
    id: ServerId,
    name: String,
    address: Option<Address>,
}

/// What happens now or why nothing does, as a sentence without its subject.
type Outcome = Result<&'static str, &'static str>;

impl Operator<'_> {
    /// Serves CONTROL. Only the check of this master itself is left to the caller, because that needs its next steps
    /// of retiring first: pass what is returned to [`Operator::answer_check`].
    pub(super) fn control(&mut self, reply: &Reply, control: &Control, now: Time) -> Option<Check> {
        if control.action == ControlAction::Resume
            && let Some(answer) = self.try_again(&control.worker, now).filter(|it| !self.farm.is_drained(&it.worker))
        {
            self.comm.decisions.note(answer.worker.to_string(), answer.detail.clone(), now);
            self.comm.answer_control(reply, Box::new(answer), None);
            return None;
        }
        let (id, target) = self.find_target(control, now).map_err(|error| self.comm.reply_error(reply, error)).ok()?;
        let (mark, address) = match target {
            Target::Worker => (self.mark_of_worker(&id), None),
            Target::Master { name, address } => {
                (DrainMark { id: id.to_string(), name, master: true, at: None }, address)
            }
        };
        let is_drained = if mark.master { self.drains.has_master(&id) } else { self.farm.is_drained(&id) };
        let is_stored = mark.master || self.drains.stored(&id).is_some() || !self.is_strangers_guest(&id);
        let has_rested =
            control.action == ControlAction::Resume && self.slots.as_mut().is_some_and(|it| it.resume(&id));
        let is_stored = is_stored && (is_drained || !has_rested);
        let outcome = match control.action {
            ControlAction::Resume if has_rested && !is_drained => Ok("is resumed: it may be lent again"),
            ControlAction::Resume | ControlAction::Check if !is_drained => Err(NOT_DRAINED),
            ControlAction::Check => {
                let check = Check { id, name: mark.name, address };
                let verdict = match mark.master {
                    true if check.id == self.own.identity.server_id => return Some(check),
                    true => (false, "is drained; only that master knows whether it can be switched off".to_owned()),
                    false => self.check_worker(&check.id, now),
                };
                self.answer_check(reply, check, verdict);
                return None;
            }
            ControlAction::Drain if !is_stored => {
                self.farm.set_drained(&id, true);
                Ok("is drained until it is sent home: it finishes its jobs, and gets no new ones here")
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
            self.comm.reply_error(reply, ErrorAnswer::new(TASK, ErrorCode::WrongState, detail));
            return None;
        }
        self.comm.log(LogLevel::Info, format!("{} {detail}", if mark.master { "master" } else { "worker" }));
        self.comm.decisions.note(id.to_string(), detail.clone(), now);
        let answer = Box::new(ControlAnswer { worker: id, detail, safe: false, address });
        match control.action {
            action @ (ControlAction::Drain | ControlAction::Resume) if is_stored => {
                self.store_mark(reply, (&mark, action == ControlAction::Drain), answer, now);
            }
            _ => self.comm.answer_control(reply, answer, None),
        }
        None
    }

    /// Forgets the failures of the own and borrowed workers with this id, short id or name. `None`: they have none.
    fn try_again(&mut self, word: &ServerId, now: Time) -> Option<ControlAnswer> {
        let failing = self.queue.failing_workers(now).chain(self.farm.quarantined());
        let mut named = Vec::from_iter(failing.filter(|it| it.is_called(word.as_str())));
        for it in &named {
            self.queue.resume_worker(&it.worker);
            self.farm.end_quarantine(&it.worker);
        }
        let resumed = named.pop()?;
        let detail = format!("{} is resumed: it gets the jobs again that have failed there", resumed.name);
        Some(ControlAnswer { worker: resumed.worker, detail, safe: false, address: None })
    }

    /// Says whether a node can be switched off. `what` is a sentence on that without its subject.
    pub(super) fn answer_check(
        &mut self,
        reply: &Reply,
        Check { id, name, address }: Check,
        (safe, what): (bool, String),
    ) {
        let answer = ControlAnswer { detail: format!("{name} {what}"), worker: id, safe, address };
        self.comm.answer_control(reply, Box::new(answer), None);
    }

    /// The mark that a worker has, or would get.
    fn mark_of_worker(&self, worker: &ServerId) -> DrainMark {
        self.drains.stored(worker).filter(|mark| !mark.master).cloned().unwrap_or_else(|| {
            let is_native = self.farm.is_native(worker) || self.loans.iter().any(|it| it.has_lent_native(worker));
            let at = (!is_native).then(|| self.own.identity.server_id.to_string());
            DrainMark { id: worker.to_string(), name: self.farm.name_of(worker).to_owned(), master: false, at }
        })
    }

    /// Whether this is a guest whose owner would not learn of a mark, and so could never remove it.
    fn is_strangers_guest(&self, worker: &ServerId) -> bool {
        let owner = self.farm.owners().find(|(id, _)| *id == worker).map(|(_, owner)| ServerId::new(owner));
        let knows = |owner: ServerId| self.shares_marks(&owner) || self.drains.has_master(&owner);
        owner.is_some_and(|owner| !(self.farm.is_native(worker) && owner.is_some_and(knows)))
    }

    fn drain(&mut self, id: &ServerId, mark: &DrainMark, now: Time) -> &'static str {
        self.apply_mark(id, mark, true, now);
        if mark.master {
            return "is drained: it accepts no jobs, finishes those that it has, and hands over its workers and its leadership";
        }
        let why = "an operator has drained it";
        let comes = match mark.at {
            // Its borrower does not follow this mark.
            Some(_) => self.loans.as_mut().and_then(|loans| loans.call_home(id, why, now)).map(|it| it.is_ok()),
            None => self.bring_home(id, why, now),
        };
        match comes {
            Some(true) => "is drained: it is called home, and gets no jobs there",
            Some(false) => "is drained once it is home: its borrower does not understand recalls",
            None => "is drained: it finishes its jobs, and gets no new ones",
        }
    }

    fn release(&mut self, worker: &ServerId, now: Time) -> Outcome {
        let why = "an operator has released it";
        let loans = self.loans.as_mut();
        let ended =
            loans.and_then(|it| it.call_home(worker, why, now).or_else(|| it.dismiss(worker, why, now).map(Ok)));
        let ended = ended.or_else(|| self.slots.as_mut()?.release(worker, now).map(Ok));
        ended.unwrap_or(Err("is neither lent nor borrowed"))
    }

    /// Whether a drained worker can be switched off, and a sentence on that without its subject.
    fn check_worker(&self, worker: &ServerId, now: Time) -> (bool, String) {
        let borrower = self.loans.iter().flat_map(|loans| loans.lent()).find(|(id, _)| *id == worker);
        // After a restart, this master learns which jobs a worker runs only when that has reconnected.
        let may_resume = now < self.maintenance.workers_back_by;
        let instances = self.group.as_ref().map_or(0, |group| group.instances_of(worker)) as u64;
        let waits = match (self.farm.runs_of(worker), borrower) {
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

    /// The workers here, on loan or drained that have this id, short id or name.
    fn workers_called(&self, word: &ServerId, wants_drained: bool) -> SortedSet<&ServerId> {
        let on_loan = || self.loans.iter().flat_map(|loans| loans.lent().chain(loans.guests())).map(|(id, _)| id);
        let current = || self.farm.ids().chain(on_loan());
        if let Some(id) = current().chain(self.farm.drained()).find(|id| *id == word) {
            return [id].into();
        }
        let fits = |id: &&ServerId| [id.tag(), self.farm.name_of(id)].contains(&word.as_str());
        let found: SortedSet<&ServerId> = current().filter(fits).collect();
        let drained: SortedSet<&ServerId> = self.farm.drained().filter(fits).collect();
        // A drained worker that is gone must not hide its successor of the same name.
        if found.is_empty() || (wants_drained && found.is_disjoint(&drained) && !drained.is_empty()) {
            drained
        } else {
            found
        }
    }

    /// This master, those that share its marks and the drained ones, if they have this id, short id, name or address.
    fn masters_called(&self, word: &str, now: Time) -> SortedMap<ServerId, Target> {
        let mut found = SortedMap::new();
        let drained = self.drains.masters.iter().map(|(id, name)| (id.clone(), name.clone(), None));
        let own_address = self.directory().address_on(LinkId::OWN);
        let own = (self.own.identity.server_id.clone(), self.own.identity.name.clone(), Some(own_address));
        let known =
            self.members().entries(now).into_iter().filter_map(|it| Some((it.server_id?, it.name?, Some(it.address))));
        for (id, name, address) in drained.chain([own]).chain(known) {
            let is_own = id == self.own.identity.server_id;
            let fits = [id.as_str(), id.tag(), &name].contains(&word)
                || address.as_ref().is_some_and(|address| address.to_string() == word);
            if fits && (is_own || self.shares_marks(&id) || self.drains.has_master(&id)) {
                found.insert(id, Target::Master { name, address: address.filter(|_| !is_own) });
            }
        }
        found
    }

    /// Finds the one node that a request means. Workers come first.
    fn find_target(&self, control: &Control, now: Time) -> Result<(ServerId, Target), ErrorAnswer> {
        let wants_drained = matches!(control.action, ControlAction::Resume | ControlAction::Check);
        let workers = self.workers_called(&control.worker, wants_drained);
        let lends_here = || self.slots.as_ref()?.named(control.worker.as_str());
        let is_release = control.action == ControlAction::Release;
        let workers = if workers.is_empty() && is_release { lends_here().into_iter().collect() } else { workers };
        let mut found: SortedMap<_, _> = workers.into_iter().map(|id| (id.clone(), Target::Worker)).collect();
        let mut kind = "workers";
        if found.is_empty() {
            found = self.masters_called(control.worker.as_str(), now);
            kind = "masters";
        }
        let word = quote(control.worker.as_str(), MAX_QUOTE);
        let (code, detail) = match found.len() {
            0 => (
                ErrorCode::NotFound,
                format!("no worker or master `{word}` is known here; WORKERS and NODES list them"),
            ),
            1 => return Ok(found.pop_first().expect("there is one")),
            count => {
                let ids = found.keys().take(2).map(|id| id.as_str()).collect::<Vec<_>>().join(" or ");
                (ErrorCode::BadField, format!("{count} {kind} are called `{word}`; expected an id, such as {ids}"))
            }
        };
        Err(ErrorAnswer { retry: false, ..ErrorAnswer::new(TASK, code, detail) })
    }

    /// Stores a mark or its removal, and answers when that is durable.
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
            Some(Err((_, why))) => self.comm.answer_control(reply, answer, Some(&why)),
            None => self.comm.answer_control(reply, answer, None),
        }
    }
}
