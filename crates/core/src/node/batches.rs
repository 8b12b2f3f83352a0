//! Handles BATCH requests, and synchronises the queue's batch records with the shared key-value store.
//!
//! A *mark* is a shared value about a batch. Clients mark the batches that they are still submitting, and a master with
//! peers marks those for which it has accepted jobs. Every master therefore knows which jobs of a batch are missing,
//! even while another master is down.

use std::collections::VecDeque;

use mutirao_peers::values::{SharedValues, ValueTable};
use mutirao_sorted::SortedSet;
use mutirao_state_machine::Ticket;
use mutirao_state_machine::links::Reply;
use mutirao_wire::batch::{BatchAnswer, BatchChange, Gaps, MAX_MARKS, PART_PREFIX, Part, marked_batch};
use mutirao_wire::time::Time;
use mutirao_wire::{BatchName, Body, ErrorAnswer, ErrorCode, MAX_DELAY, OPEN_PREFIX, literal};

use super::subjects::BatchHandler;
use super::values::{INTERNAL_WRITE_LIMIT, keys_below};

/// The maximum number of changes that may be waiting for the disk.
const MAX_WAITING: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct BatchSyncState {
    /// The pending answers to BATCH changes, each with the ticket of the queue write that it waits for.
    waiting: VecDeque<(Ticket, Reply, BatchAnswer)>,
    /// The sequence number of the last processed change to the shared values.
    last_read: u64,
    /// The batches whose entries in the shared key-value store have changed, but have not been passed to the queue yet.
    pub(super) unread: SortedSet<BatchName>,
    /// Whether this master has had any peer since startup.
    has_peers: bool,
}

impl BatchHandler<'_> {
    pub(super) fn change(&mut self, reply: Reply, change: &BatchChange, now: Time) {
        match self.apply_change(change, now) {
            Ok(answer) => self.batch_sync.waiting.push_back((self.queue.disk().last_write(), reply, answer)),
            Err(error) => self.outbox.reply_error(&reply, error),
        }
    }

    fn apply_change(&mut self, change: &BatchChange, now: Time) -> Result<BatchAnswer, ErrorAnswer> {
        if self.batch_sync.waiting.len() >= MAX_WAITING {
            return Err(ErrorAnswer::new(
                "BATCH",
                ErrorCode::Busy,
                "too many changes are waiting to be written to the disk; nothing was changed",
            ));
        }
        let mut answer = self.queue.change_batch(change, now)?;
        if let BatchChange::Edit { name, reschedule: Some(reschedule), .. } = change {
            self.assignments.may_assign = true;
            let jobs = self.queue.reschedule(name, reschedule, now)?;
            answer.not_raised = self.limit_sender().raise(&jobs, now);
        }
        if let Some(values) = self.values.as_mut().filter(|_| !matches!(change, BatchChange::Edit { .. })) {
            // Delete all shared values that describe the batch. Any master that still has jobs of the batch will
            // republish its own.
            for key in mark_keys(values.table(), change.name()) {
                let deleted = self.value_clients.write_internal(values, &key, None, None, now);
                deleted.map_err(|(code, detail)| ErrorAnswer::new("BATCH", code, detail))?;
            }
        }
        Ok(answer)
    }

    /// Synchronises the queue's batch records with the shared key-value store, and answers the BATCH changes that are
    /// now on disk. Must be called after each input.
    #[inline]
    pub(super) fn sync(&mut self, now: Time) {
        self.read_marks();
        if !self.batch_sync.has_peers && self.gossip.as_ref().is_some_and(|it| it.members().iter().len() > 1) {
            self.batch_sync.has_peers = true;
            self.queue.batches_mut().mark_all_batches_changed();
        }
        while let Some(name) = self.queue.next_changed_batch(now) {
            self.publish_local_part(&name, now);
        }
        let has_failed =
            std::mem::take(&mut self.value_clients.has_internal_write_failed) || self.queue.disk().is_failing();
        while let Some((ticket, reply, answer)) = self.batch_sync.waiting.front_mut() {
            if has_failed {
                let detail = "cannot write to the disk, so a crash would undo the change; send it again later";
                self.outbox.reply_error(reply, ErrorAnswer::new("BATCH", ErrorCode::StoreFailed, detail));
            } else if self.queue.disk().has_written(*ticket) && self.value_clients.internal_writes.is_empty() {
                self.outbox.reply(reply, Body::BatchAnswer(Box::new(std::mem::take(answer))));
            } else {
                break;
            }
            self.batch_sync.waiting.pop_front();
        }
    }

    /// Passes changed batch marks from the shared key-value store to the queue.
    #[inline]
    pub(super) fn read_marks(&mut self) {
        let Some(table) = self.values.as_deref().map(SharedValues::table) else { return };
        let work = &mut *self.batch_sync;
        if work.last_read < table.latest {
            work.unread.extend(table.after(work.last_read).filter_map(|(_, record)| marked_batch(&record.key)));
            work.last_read = table.latest;
        }
        while let Some(name) = work.unread.pop_first() {
            let mut marks = Gaps::default();
            for key in mark_keys(table, &name) {
                let value = table.live().get(key.as_str()).and_then(|record| record.value.as_deref());
                marks.add_mark(&key, value.unwrap_or_default());
            }
            marks.elsewhere.retain(|part| part.master != self.own.identity.server_id.short());
            marks.elsewhere.truncate(MAX_MARKS);
            marks.open.truncate(MAX_MARKS);
            self.queue.batches_mut().set_marks(&name, marks);
        }
    }

    fn publish_local_part(&mut self, name: &BatchName, now: Time) {
        let Some(values) = self.values.as_mut().filter(|_| self.batch_sync.has_peers && !self.own.stopped) else {
            return;
        };
        let master = self.own.identity.server_id.short().to_owned();
        let key = format!("{PART_PREFIX}{name}:{master}");
        let is_empty = !self.queue.batches().has_jobs_of(name);
        let owners = self.queue.batches().local_owners(name);
        let wanted = self
            .queue
            .batches()
            .local_part_is_replicated(name)
            .map(|is_copied| literal!(Part { master, is_copied, is_empty, owners }).to_value());
        let live = values.table().live();
        let present = live.get(key.as_str()).and_then(|record| record.value.as_deref());
        let has_capacity = present.is_some() || live.len() < INTERNAL_WRITE_LIMIT;
        // Skip a key with a pending write: this check runs again when the write completes or the value expires, because
        // both change the table.
        if present != wanted.as_deref() && has_capacity && !self.value_clients.internal_writes.contains(&key) {
            let _: Result<(), _> = self.value_clients.write_internal(values, &key, wanted, Some(MAX_DELAY), now);
        }
    }
}

/// The keys of all shared values that describe a batch.
fn mark_keys(table: &ValueTable, name: &BatchName) -> Vec<String> {
    let open = format!("{OPEN_PREFIX}{name}");
    let mut keys = keys_below(table, &open);
    keys.extend(keys_below(table, &format!("{PART_PREFIX}{name}")));
    keys.extend(table.live().contains_key(open.as_str()).then_some(open));
    keys
}
