//! Which workers and masters are drained. Each has a shared value, so a drain survives restarts and all masters know it.
//!
//! The master that an operator asks applies the change at once and stores it afterwards. So a master whose disk fails can
//! still be drained.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::Node;
use mutirao_machine::LogLevel;
use mutirao_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ControlAnswer, DRAIN_PREFIX, DrainMark, MAX_NAME_BYTES, ServerId, quote};

/// The marks that this master follows. Those of workers take effect in the farm.
#[derive(Debug, Default)]
pub(super) struct Marks {
    /// The marks in the shared values, as they were last read.
    stored: BTreeMap<ServerId, DrainMark>,
    /// The drained masters, which may include this one, with their names.
    pub(super) masters: BTreeMap<ServerId, String>,
}

impl Marks {
    #[inline]
    pub(super) fn has_master(&self, master: &ServerId) -> bool {
        self.masters.contains_key(master)
    }

    pub(super) fn stored(&self, id: &ServerId) -> Option<&DrainMark> {
        self.stored.get(id)
    }
}

impl Node {
    /// Must be called when shared values have changed. A value that is no valid mark counts as none.
    pub(super) fn read_marks(&mut self, now: Time) {
        let Some(values) = &self.values else { return };
        let records = values.table().live().range::<str, _>((Bound::Included(DRAIN_PREFIX), Bound::Unbounded));
        let marks = records.take_while(|(key, _)| key.starts_with(DRAIN_PREFIX)).filter_map(|(key, record)| {
            let mark: DrainMark = serde_json::from_slice(record.value.as_ref()?).ok()?;
            let counts =
                mark.key() == **key && mark.at.as_ref().is_none_or(|at| at == self.identity.server_id.as_str());
            counts.then_some((ServerId::new(mark.id.as_str())?, mark))
        });
        let marks: BTreeMap<ServerId, DrainMark> = marks.collect();
        let before = std::mem::replace(&mut self.marks.stored, marks.clone());
        for (id, mark) in before.iter().filter(|(id, _)| !marks.contains_key(*id)) {
            self.apply_mark(id, mark, false, now);
        }
        for (id, mark) in marks.iter().filter(|(id, _)| !before.contains_key(*id)) {
            self.apply_mark(id, mark, true, now);
        }
    }

    /// Drains or resumes a node, as far as this master is concerned. Repeating it changes nothing.
    pub(super) fn apply_mark(&mut self, id: &ServerId, mark: &DrainMark, drained: bool, now: Time) {
        let (name, was_drained) = (quote(&mark.name, MAX_NAME_BYTES), self.is_drained());
        match (mark.master, drained) {
            (true, true) => drop(self.marks.masters.insert(id.clone(), name)),
            (true, false) => drop(self.marks.masters.remove(id)),
            (false, true) => self.farm.drain_everywhere(id, &name),
            (false, false) => self.farm.set_drained(id, false),
        }
        if was_drained != self.is_drained() {
            let text = if drained { "is drained: it accepts no jobs until `node resume`" } else { "is resumed" };
            self.log(LogLevel::Info, format!("this master {text}"));
            self.handover.due = Some(now);
        }
        if self.farm.has_guests() {
            self.orphan_check.due = Some(now);
        }
    }

    /// Stores a mark or its removal, and answers when that is durable.
    pub(super) fn store_mark(
        &mut self,
        reply: &Reply,
        (mark, drained): (&DrainMark, bool),
        answer: Box<ControlAnswer>,
        now: Time,
    ) {
        let value = drained.then(|| serde_json::to_vec(mark).expect("a mark has only strings and flags").into());
        match self.values.as_mut().map(|values| values.publish(&mark.key(), value, None, now)) {
            Some(Ok(())) => self.value_clients.await_write(reply, Some(answer)),
            Some(Err((_, why))) => self.answer_control(reply, answer, Some(&why)),
            None => self.answer_control(reply, answer, None),
        }
    }

    /// Answers `CONTROL`. `unstored`: why the change could not be stored.
    pub(super) fn answer_control(&mut self, reply: &Reply, mut answer: Box<ControlAnswer>, unstored: Option<&String>) {
        if let Some(why) = unstored {
            answer.detail += &format!("; but only this master knows that, and only until it restarts: {why}");
        }
        self.reply(reply, Body::ControlAnswer(answer));
    }

    /// Whether this master gets the marks that this one stores.
    pub(super) fn shares_marks(&self, master: &ServerId) -> bool {
        self.member(master).is_some()
    }

    /// Ends the loans of guests that are drained or whose owner is. They finish their jobs first.
    pub(super) fn dismiss_drained(&mut self, now: Time) {
        let Some(loans) = &mut self.loans else { return };
        let leaving = loans.guests().filter_map(|(worker, owner)| match self.marks.has_master(owner) {
            true => Some((worker.clone(), "its owner is drained")),
            false => self.farm.is_drained_everywhere(worker).then(|| (worker.clone(), "an operator has drained it")),
        });
        for (worker, why) in leaving.collect::<Vec<_>>() {
            loans.dismiss(&worker, why, now);
        }
    }
}
