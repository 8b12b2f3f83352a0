//! Handles BATCH requests, and synchronises the queue's batch records with the shared key-value store.
//!
//! A *mark* is a shared value about a batch. Clients mark the batches that they are still submitting, and a master with
//! peers marks those for which it has accepted jobs. Every master therefore knows which jobs of a batch are missing,
//! even while another master is down. What users set for a batch is a shared value too, which is deleted with the batch.

use std::collections::{BTreeSet, VecDeque};

use mutirao_peers::values::{SharedValues, ValueTable};
use mutirao_state_machine::WriteSeq;
use mutirao_state_machine::links::Reply;
use mutirao_wire::batch::{BatchAnswer, BatchChange, Gaps, MAX_MARKS, PART_PREFIX, Part, marked_batch};
use mutirao_wire::batch_control::{CONTROL_PREFIX, ControlChange, Overrides, StoredControls};
use mutirao_wire::time::Time;
use mutirao_wire::{BatchName, Body, ErrorAnswer, ErrorCode, MAX_DELAY, OPEN_PREFIX};

use super::subjects::BatchHandler;
use super::values::{INTERNAL_WRITE_LIMIT, keys_below};

/// The maximum number of changes that may be waiting for the disk.
const MAX_WAITING: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct BatchSyncState {
    /// The pending answers to BATCH changes, each with the ticket of the queue write that it waits for.
    waiting: VecDeque<(WriteSeq, Reply, BatchAnswer)>,
    /// The sequence number of the last processed change to the shared values.
    last_read: u64,
    /// The batches whose entries in the shared key-value store have changed, but have not been passed to the queue yet.
    pub(super) unread: BTreeSet<BatchName>,
    /// Whether this master has had any peer since startup.
    has_peers: bool,
    /// The batches whose settings this master deletes once the batch is gone: it has stored them, or has had jobs of
    /// the batch. Any other master may hear of the settings before it hears of the batch.
    controlled: BTreeSet<BatchName>,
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
        if let BatchChange::Set { name, change } = change {
            return self.control(name, change, now);
        }
        if matches!(change, BatchChange::Remove { .. }) && !answer.more && self.queue.controls(change.name()).is_some()
        {
            self.batch_sync.controlled.remove(change.name());
            self.store_controls(change.name(), None, now)?;
        }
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

    /// Carries out `SET`. Existing jobs get new options only once the settings are stored and apply to new jobs, so
    /// that no job slips through. Until then the answer has `MORE`.
    fn control(&mut self, name: &BatchName, change: &ControlChange, now: Time) -> Result<BatchAnswer, ErrorAnswer> {
        let has_overrides = change.overrides != Overrides::default();
        let wanted = self.queue.controls_after(name, change).to_value();
        if self.value_clients.internal_writes.contains(&control_key(name)) {
            return Ok(BatchAnswer { more: true, ..BatchAnswer::default() });
        }
        if wanted != self.queue.controls(name).and_then(StoredControls::to_value) {
            self.store_controls(name, wanted, now)?;
            self.batch_sync.controlled.insert(name.clone());
            return Ok(BatchAnswer { more: has_overrides, ..BatchAnswer::default() });
        }
        self.assignments.may_assign = true;
        let mut answer = self.queue.override_jobs(name, change.overrides, now)?;
        if change.overrides.timeout.is_some() {
            let running = self.queue.running_in_batch(name);
            answer.not_raised = self.limit_sender().raise(&running, now);
        }
        Ok(answer)
    }

    fn store_controls(&mut self, name: &BatchName, value: Option<Vec<u8>>, now: Time) -> Result<(), ErrorAnswer> {
        let refusal = |(code, detail)| ErrorAnswer::new("BATCH", code, detail);
        let no_values = || refusal((ErrorCode::WrongState, "this node stores no settings of batches".to_owned()));
        let values = self.values.as_mut().ok_or_else(no_values)?;
        self.value_clients.write_internal(values, &control_key(name), value, None, now).map_err(refusal)
    }

    /// Deletes the settings of a batch that is gone, so that a new batch of that name starts without them.
    fn expire_controls(&mut self, name: &BatchName, now: Time) {
        if self.queue.controls(name).is_none() {
            return;
        }
        if self.queue.batches().has_jobs_of(name) {
            self.batch_sync.controlled.insert(name.clone());
        } else if self.queue.batches().has_part_elsewhere(name) {
            // Leave it to that master, whose mark may disappear for a moment while its jobs stay.
            self.batch_sync.controlled.remove(name);
        } else if !self.queue.batches().exists(name) && self.batch_sync.controlled.remove(name) {
            // If this fails, the next run with this name says that the settings exist.
            let _: Result<(), _> = self.store_controls(name, None, now);
        }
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
            self.expire_controls(&name, now);
        }
        let has_failed =
            std::mem::take(&mut self.value_clients.has_internal_write_failed) || self.queue.disk().is_failing();
        while let Some((seq, reply, answer)) = self.batch_sync.waiting.front_mut() {
            if has_failed {
                let detail = "cannot write to the disk, so a crash would undo the change; send it again later";
                self.outbox.reply_error(reply, ErrorAnswer::new("BATCH", ErrorCode::StoreFailed, detail));
            } else if self.queue.disk().has_written(*seq) && self.value_clients.internal_writes.is_empty() {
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
            let stored = table.live().get(control_key(&name).as_str());
            let controls = stored.and_then(|record| StoredControls::parse(record.value.as_deref()?));
            if controls.is_none() && !self.value_clients.internal_writes.contains(&control_key(&name)) {
                work.controlled.remove(&name);
            }
            self.assignments.may_assign |= controls.as_ref() != self.queue.controls(&name);
            self.queue.set_controls(&name, controls);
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
            .map(|is_copied| Part { master, is_copied, is_empty, owners }.to_value());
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

fn control_key(name: &BatchName) -> String {
    format!("{CONTROL_PREFIX}{name}")
}

/// The keys of all marks of a batch.
fn mark_keys(table: &ValueTable, name: &BatchName) -> Vec<String> {
    let open = format!("{OPEN_PREFIX}{name}");
    let mut keys = keys_below(table, &open);
    keys.extend(keys_below(table, &format!("{PART_PREFIX}{name}")));
    keys.extend(table.live().contains_key(open.as_str()).then_some(open));
    keys
}
