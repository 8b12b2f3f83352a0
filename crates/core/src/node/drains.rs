//! Which workers and masters are drained. Each has a shared value, so a drain survives restarts and all masters know
//! it.
//!
//! The master that an operator asks applies the change at once and stores it afterwards. So a master whose disk fails
//! can still be drained.

use std::ops::Bound;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::LogLevel;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ControlAnswer, DRAIN_PREFIX, DrainMark, MAX_NAME_BYTES, ServerId, quote};

use super::comm::Comm;
use super::subjects::Operator;

/// The marks that this master follows. Those of workers take effect in the farm.
#[derive(Debug, Default)]
pub(super) struct Drains {
    /// The marks in the shared values, as they were last read.
    stored: SortedMap<ServerId, DrainMark>,
    /// The drained masters, which may include this one, with their names.
    pub(super) masters: SortedMap<ServerId, String>,
}

impl Drains {
    #[inline]
    pub(super) fn has_master(&self, master: &ServerId) -> bool {
        self.masters.contains_key(master)
    }

    pub(super) fn stored(&self, id: &ServerId) -> Option<&DrainMark> {
        self.stored.get(id)
    }
}

impl Operator<'_> {
    /// Must be called when shared values have changed. A value that is no valid mark counts as none.
    pub(super) fn read_marks(&mut self, now: Time) {
        let Some(values) = &self.values else { return };
        let records = values.table().live().range::<str, _>((Bound::Included(DRAIN_PREFIX), Bound::Unbounded));
        let marks = records.take_while(|(key, _)| key.starts_with(DRAIN_PREFIX)).filter_map(|(key, record)| {
            let mark: DrainMark = serde_json::from_slice(record.value.as_ref()?).ok()?;
            let counts =
                mark.key() == **key && mark.at.as_ref().is_none_or(|at| at == self.own.identity.server_id.as_str());
            counts.then_some((ServerId::new(mark.id.as_str())?, mark))
        });
        let marks: SortedMap<ServerId, DrainMark> = marks.collect();
        let before = std::mem::replace(&mut self.drains.stored, marks.clone());
        for (id, mark) in before.iter().filter(|(id, _)| !marks.contains_key(*id)) {
            self.apply_mark(id, mark, false, now);
        }
        for (id, mark) in marks.iter().filter(|(id, _)| !before.contains_key(*id)) {
            self.apply_mark(id, mark, true, now);
        }
    }

    /// Drains or resumes a node, as far as this master is concerned. Repeating it changes nothing.
    pub(super) fn apply_mark(&mut self, id: &ServerId, mark: &DrainMark, drained: bool, now: Time) {
        let name = quote(&mark.name, MAX_NAME_BYTES);
        let own_id = &self.own.identity.server_id;
        let was_drained = self.drains.has_master(own_id);
        match (mark.master, drained) {
            (true, true) => drop(self.drains.masters.insert(id.clone(), name)),
            (true, false) => drop(self.drains.masters.remove(id)),
            (false, true) => self.farm.drain_everywhere(id, &name),
            (false, false) => self.farm.set_drained(id, false),
        }
        if was_drained != self.drains.has_master(own_id) {
            let text = if drained { "is drained: it accepts no jobs until `node member resume`" } else { "is resumed" };
            self.comm.log(LogLevel::Info, format!("this master {text}"));
            self.handover.due = Some(now);
        }
        if self.farm.has_guests() {
            self.orphan_check.due = Some(now);
        }
    }

    /// Ends the loan of a worker because of a mark. Returns whether it comes home. `None`: it is not lent.
    pub(super) fn bring_home(&mut self, worker: &ServerId, why: &str, now: Time) -> Option<bool> {
        let (_, borrower) = self.loans.as_ref()?.lent().find(|(id, _)| *id == worker)?;
        // A borrower that sees the mark lets the worker finish its jobs. A recall would cut them short.
        if self.shares_marks(borrower) && self.farm.runs_of(worker).is_none() {
            return Some(true);
        }
        Some(self.loans.as_mut()?.call_home(worker, why, now)?.is_ok())
    }

    /// Whether that master gets the marks that this one stores.
    pub(super) fn shares_marks(&self, master: &ServerId) -> bool {
        self.members().member(master).is_some()
    }
}

impl Comm {
    /// Answers `CONTROL`. `unstored`: why the change could not be stored.
    pub(super) fn answer_control(&mut self, reply: &Reply, mut answer: Box<ControlAnswer>, unstored: Option<&String>) {
        if let Some(why) = unstored {
            answer.detail += &format!("; but only this master knows that, and only until it restarts: {why}");
        }
        self.reply(reply, Body::ControlAnswer(answer));
    }
}
