//! Tracks which workers and masters are drained. Each has a *drain mark* among the shared values, so a drain survives
//! restarts and all masters know of it.
//!
//! The master that receives the request applies it immediately and persists it afterwards, so that even a master with a
//! failing disk can be drained.

use std::collections::BTreeMap;
use std::ops::Bound;

use mutirao_state_machine::LogLevel;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ControlAnswer, DRAIN_PREFIX, DrainMark, MAX_NAME_BYTES, ServerId, quote};

use super::outbox::NodeOutbox;
use super::subjects::ControlHandler;

/// The drain marks (stored records that a node is drained) known to this master. The farm enforces those of workers.
#[derive(Debug, Default)]
pub(super) struct DrainMarks {
    /// The drain marks as last read from the shared key-value store.
    stored: BTreeMap<ServerId, DrainMark>,
    /// The drained masters, which may include this one, with their names.
    pub(super) masters: BTreeMap<ServerId, String>,
}

impl DrainMarks {
    #[inline]
    pub(super) fn has_master(&self, master: &ServerId) -> bool {
        self.masters.contains_key(master)
    }

    pub(super) fn stored(&self, id: &ServerId) -> Option<&DrainMark> {
        self.stored.get(id)
    }
}

impl ControlHandler<'_> {
    /// Applies new and removed drain marks; call it whenever shared values have changed. Invalid marks are ignored.
    pub(super) fn read_marks(&mut self, now: Time) {
        let Some(values) = &self.values else { return };
        let records = values.table().live().range::<str, _>((Bound::Included(DRAIN_PREFIX), Bound::Unbounded));
        let marks = records.take_while(|(key, _)| key.starts_with(DRAIN_PREFIX)).filter_map(|(key, record)| {
            let mark: DrainMark = serde_json::from_slice(record.value.as_ref()?).ok()?;
            let counts =
                mark.key() == **key && mark.at.as_ref().is_none_or(|at| at == self.own.identity.server_id.as_str());
            counts.then_some((ServerId::new(mark.id.as_str())?, mark))
        });
        let marks: BTreeMap<ServerId, DrainMark> = marks.collect();
        let before = std::mem::replace(&mut self.drains.stored, marks.clone());
        for (id, mark) in before.iter().filter(|(id, _)| !marks.contains_key(*id)) {
            self.apply_mark(id, mark, false, now);
        }
        for (id, mark) in marks.iter().filter(|(id, _)| !before.contains_key(*id)) {
            self.apply_mark(id, mark, true, now);
        }
    }

    /// Applies a drain or resume to this master's local state. Idempotent.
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
            let text =
                if drained { "is drained: it accepts no jobs until `mutirao member resume`" } else { "is resumed" };
            self.outbox.log(LogLevel::Info, format!("this master {text}"));
            self.handover.due = Some(now);
        }
        if self.farm.has_borrowed() {
            self.orphan_check.due = Some(now);
        }
    }

    /// Recalls a lent worker because it or this master has been drained. Returns whether the worker will come back, or
    /// `None` if it is not lent.
    pub(super) fn recall_worker(&mut self, worker: &ServerId, why: &str, now: Time) -> Option<bool> {
        let (_, borrower) = self.loans.as_ref()?.lent().find(|(id, _)| *id == worker)?;
        // A borrower that sees the drain mark lets the worker finish its jobs, whereas a recall would interrupt them.
        if self.shares_marks(borrower) && self.farm.running_count(worker).is_none() {
            return Some(true);
        }
        Some(self.loans.as_mut()?.recall_for_operator(worker, why, now)?.is_ok())
    }

    /// Whether `master` receives the drain marks that this master stores.
    pub(super) fn shares_marks(&self, master: &ServerId) -> bool {
        self.members().member(master).is_some()
    }
}

impl NodeOutbox {
    /// Answers `CONTROL`. If the change could not be persisted, `unstored` gives the reason.
    pub(super) fn answer_control(&mut self, reply: &Reply, mut answer: Box<ControlAnswer>, unstored: Option<&String>) {
        if let Some(why) = unstored {
            answer.detail +=
                &format!("; the change was not stored, so it applies only to this master until it restarts: {why}");
        }
        self.reply(reply, Body::ControlAnswer(answer));
    }
}
