//! Answers BATCH, and connects the queue's records of batches with the shared values.
//!
//! Clients mark the batches that they are still submitting, and a master with peers marks those of which it has accepted
//! jobs. So every master knows what a batch lacks, also while another one is away.

use std::collections::VecDeque;

use mutirao_peers::values::{Table, Values};
use mutirao_sorted::SortedSet;
use mutirao_state_machine::Ticket;
use mutirao_state_machine::links::Reply;
use mutirao_wire::batch::{BatchAnswer, BatchChange, Gaps, MAX_MARKS, PART_PREFIX, Part, marked_batch};
use mutirao_wire::time::Time;
use mutirao_wire::{BatchName, Body, ErrorAnswer, ErrorCode, MAX_DELAY, OPEN_PREFIX, literal};

use super::subjects::Batches;
use super::values::{MAX_FOR_OWN_WRITES, keys_below};

/// The most changes that wait for the disk.
const MAX_WAITING: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct BatchWork {
    /// The answers to changes, each after the last write of the queue that it waits for.
    waiting: VecDeque<(Ticket, Reply, BatchAnswer)>,
    /// The last change of the shared values that was looked at.
    read: u64,
    /// The batches whose marks the queue must be told.
    pub(super) unread: SortedSet<BatchName>,
    /// Whether this master has had a peer since its start.
    has_peers: bool,
}

impl Batches<'_> {
    pub(super) fn change(&mut self, reply: Reply, change: &BatchChange, now: Time) {
        match self.carry_out(change, now) {
            Ok(answer) => self.batch_work.waiting.push_back((self.queue.last_write(), reply, answer)),
            Err(error) => self.comm.reply_error(&reply, error),
        }
    }

    fn carry_out(&mut self, change: &BatchChange, now: Time) -> Result<BatchAnswer, ErrorAnswer> {
        if self.batch_work.waiting.len() >= MAX_WAITING {
            return Err(ErrorAnswer::new(
                "BATCH",
                ErrorCode::Busy,
                "too many changes wait for the disk; nothing was changed",
            ));
        }
        let mut answer = self.queue.change_batch(change, now)?;
        if let BatchChange::Edit { name, reschedule: Some(reschedule), .. } = change {
            self.assignments.may_assign = true;
            let jobs = self.queue.reschedule(name, reschedule, now)?;
            answer.not_raised = self.raiser().raise(&jobs, now);
        }
        if let Some(values) = self.values.as_mut().filter(|_| !matches!(change, BatchChange::Edit { .. })) {
            // A master that still has jobs marks its part again.
            for key in marks_of(values.table(), change.name()) {
                let deleted = self.value_clients.write_own(values, &key, None, None, now);
                deleted.map_err(|(code, detail)| ErrorAnswer::new("BATCH", code, detail))?;
            }
        }
        Ok(answer)
    }

    /// Must follow each input.
    #[inline]
    pub(super) fn follow(&mut self, now: Time) {
        self.read_marks();
        if !self.batch_work.has_peers && self.gossip.as_ref().is_some_and(|it| it.members().iter().len() > 1) {
            self.batch_work.has_peers = true;
            self.queue.review_all_batches();
        }
        while let Some(name) = self.queue.next_changed_batch(now) {
            self.mark_own_part(&name, now);
        }
        let has_failed = std::mem::take(&mut self.value_clients.has_own_write_failed) || self.queue.is_failing();
        while let Some((ticket, reply, answer)) = self.batch_work.waiting.front_mut() {
            if has_failed {
                let detail = "the disk refuses to write, so a crash would undo the change; send it again later";
                self.comm.reply_error(reply, ErrorAnswer::new("BATCH", ErrorCode::StoreFailed, detail));
            } else if self.queue.has_written(*ticket) && self.value_clients.own_writes.is_empty() {
                self.comm.reply(reply, Body::BatchAnswer(Box::new(std::mem::take(answer))));
            } else {
                break;
            }
            self.batch_work.waiting.pop_front();
        }
    }

    /// Tells the queue the marks that have changed.
    #[inline]
    pub(super) fn read_marks(&mut self) {
        let Some(table) = self.values.as_deref().map(Values::table) else { return };
        let work = &mut *self.batch_work;
        if work.read < table.latest {
            work.unread.extend(table.after(work.read).filter_map(|(_, record)| marked_batch(&record.key)));
            work.read = table.latest;
        }
        while let Some(name) = work.unread.pop_first() {
            let mut marks = Gaps::default();
            for key in marks_of(table, &name) {
                let value = table.live().get(key.as_str()).and_then(|record| record.value.as_deref());
                marks.add_mark(&key, value.unwrap_or_default());
            }
            marks.elsewhere.retain(|part| part.master != self.own.identity.server_id.short());
            marks.elsewhere.truncate(MAX_MARKS);
            marks.open.truncate(MAX_MARKS);
            self.queue.set_marks(&name, marks);
        }
    }

    fn mark_own_part(&mut self, name: &BatchName, now: Time) {
        let Some(values) = self.values.as_mut().filter(|_| self.batch_work.has_peers && !self.own.stopped) else {
            return;
        };
        let master = self.own.identity.server_id.short().to_owned();
        let key = format!("{PART_PREFIX}{name}:{master}");
        let is_empty = !self.queue.has_jobs_of(name);
        let owners = self.queue.owners_here(name);
        let wanted = self
            .queue
            .own_part(name)
            .map(|is_copied| literal!(Part { master, is_copied, is_empty, owners }).to_value());
        let live = values.table().live();
        let present = live.get(key.as_str()).and_then(|record| record.value.as_deref());
        let has_room = present.is_some() || live.len() < MAX_FOR_OWN_WRITES;
        // A write that is on its way changes the table, and so leads here again. So does the expiry of the value.
        if present != wanted.as_deref() && has_room && !self.value_clients.own_writes.contains(&key) {
            let _: Result<(), _> = self.value_clients.write_own(values, &key, wanted, Some(MAX_DELAY), now);
        }
    }
}

/// The keys of all marks of a batch.
fn marks_of(table: &Table, name: &BatchName) -> Vec<String> {
    let open = format!("{OPEN_PREFIX}{name}");
    let mut keys = keys_below(table, &open);
    keys.extend(keys_below(table, &format!("{PART_PREFIX}{name}")));
    keys.extend(table.live().contains_key(open.as_str()).then_some(open));
    keys
}
