//! Shared values: a last-writer-wins key-value store, replicated to every master.
//!
//! A client's write becomes visible only once it is durable, so that a restart never reuses a version. A replicated
//! record is visible and forwarded immediately, and persisted afterwards. Only one [`ValueBatch`] is being written at a
//! time.
//!
//! `table` decides which record wins, and `replication` gets records from other masters.

mod replication;
mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::value_record::{ValueBatch, ValueRecord};
use mutirao_state_machine::{LinkId, Outbox, StateMachine};
use mutirao_wire::gossip::ValueNote;
use mutirao_wire::shared::{Entry, RUN_PREFIX, Replicate, SCHEDULE_PREFIX, Version, lease_name_of, piece};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, DRAIN_PREFIX, ErrorCode, SHARE_PREFIX, ServerId};
pub use table::ValueTable;

/// Maximum number of keys that clients can add. `MAX_BYTES` limits their total size.
const MAX_KEYS: usize = 50_000;
const MAX_BYTES: usize = 64 << 20;

/// The number of extra keys, beyond the clients' limits, that are reserved for each kind of internal record: schedule
/// status, and admin settings such as queue shares and drains. Each may take up to `MAX_RECORD_BYTES`.
const MAX_RECORDS: usize = 20_000;
const MAX_RECORD_BYTES: usize = 2048;

/// A user who owns fewer values than this may still write schedule status records after reaching the per-user limit.
const MAX_USER_RECORDS: usize = 1000;

/// Maximum number of client writes waiting for the disk.
const MAX_WRITES: usize = 16_384;

/// Maximum number of links for which an old version of a value is kept while they read it in chunks.
const MAX_PINNED: usize = 64;

/// The delay before retrying a failed write of replicated records.
const STORE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The error code and message of a rejected request.
pub type ValueRefusal = (ErrorCode, String);

/// Requests from [`SharedValues`] to the rest of the node.
#[derive(Debug)]
pub enum ValuesNotice {
    /// The table has changed. Give gossip its new digest and, if there is one, the announcement of a new version to
    /// spread.
    Changed(Option<ValueNote>),
    /// Send a request, and pass its outcome to [`SharedValues::on_answer`].
    SendRequest { to: Address, request: Replicate },
}

/// Records that are not durable yet.
#[derive(Debug, Default)]
struct UnstoredValues {
    /// Replicated records, which are already in the table.
    replicas: BTreeMap<Arc<str>, Arc<ValueRecord>>,
    /// Client writes, in order of arrival.
    writes: ValueBatch,
    /// The total size of `writes`. `new_keys` and `new_bytes` are upper bounds on how much they grow the table.
    bytes: usize,
    new_keys: usize,
    new_bytes: usize,
}

impl UnstoredValues {
    fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.replicas.is_empty()
    }
}

/// The shared values of one master.
#[derive(Debug)]
pub struct SharedValues {
    own_id: ServerId,
    table: ValueTable,
    /// The highest logical clock value in any version seen so far.
    clock: u64,
    /// The last reading of the wall clock, as time since 1970, and the node's monotonic time at that moment.
    wall: (Duration, Time),
    waiting: UnstoredValues,
    storing: UnstoredValues,
    retry_store_at: Option<Time>,
    pinned: VecDeque<(LinkId, Arc<ValueRecord>)>,
    replication: replication::ValueReplication,
    out: Outbox<ValuesNotice>,
}

impl SharedValues {
    /// Restores the `stored` entries, each with the wall-clock time at which it was made. Wall-clock times count
    /// from 1970.
    pub fn new(own_id: ServerId, stored: Vec<(Duration, Entry)>, wall: Duration, now: Time) -> SharedValues {
        let mut values = SharedValues {
            own_id,
            table: ValueTable::default(),
            clock: 0,
            wall: (wall, now),
            waiting: UnstoredValues::default(),
            storing: UnstoredValues::default(),
            retry_store_at: None,
            pinned: VecDeque::new(),
            replication: replication::ValueReplication::new(now),
            out: Outbox::default(),
        };
        for (made, entry) in stored {
            // Only the wall clock can tell how long the node was down. If it was set back, assume that no time has
            // passed.
            let ttl = entry.ttl.map(|ttl| ttl.saturating_sub(wall.saturating_sub(made)));
            values.clock = values.clock.max(entry.version.clock);
            values.table.merge(&Arc::new(ValueRecord::from_entry(Entry { ttl, ..entry }, now)));
        }
        values.expire(now);
        values.out.notice(ValuesNotice::Changed(None));
        values
    }

    pub fn table(&self) -> &ValueTable {
        &self.table
    }

    pub fn set_wall_clock(&mut self, wall: Duration, now: Time) {
        self.wall = (wall, now);
    }

    /// Whether this value is an internal record that fits into the space reserved for its kind: a schedule's status, a
    /// queue's fair-share settings, or the drain setting of a worker or master. `is_lease` tests whether a lease
    /// exists.
    fn fits_reserve(&self, key: &str, size: usize, is_lease: &dyn Fn(&str) -> bool) -> bool {
        let (prefixes, limit) = match lease_name_of(key) {
            // Clients can create up to `MAX_KEYS` ordinary keys with these prefixes, and those are counted too. Raise
            // the limit by that number, so that they cannot use up the reserved space.
            Some(lease) if is_lease(lease) => ([SCHEDULE_PREFIX, RUN_PREFIX], MAX_KEYS + MAX_RECORDS),
            _ if is_admin_key(key) => ([SHARE_PREFIX, DRAIN_PREFIX], MAX_RECORDS),
            _ => return false,
        };
        let count = |prefix: &str| {
            let from = self.table.live().range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
            from.take_while(|(key, _)| key.starts_with(prefix)).count()
        };
        size <= MAX_RECORD_BYTES
            && (self.table.live().contains_key(key) || prefixes.into_iter().map(count).sum::<usize>() < limit)
    }

    /// Whether a user's write of `size` bytes must be refused, so that space remains for other users.
    ///
    /// A user may add a key while owning fewer keys than are still free, and the same holds for bytes. `is_own` says
    /// whether a key belongs to this user.
    pub fn exceeds_user_share(&self, key: &str, size: usize, is_own: impl Fn(&str) -> bool) -> bool {
        let old = self.table.live().get(key);
        // Writes that are not stored yet have no known owner, so they count as this user's.
        let unstored_keys = self.waiting.new_keys + self.storing.new_keys;
        let unstored_bytes = self.waiting.new_bytes + self.storing.new_bytes;
        let is_too_much = |keys: usize, bytes: usize| {
            let has_keys = keys + 2 * unstored_keys + self.table.live().len() >= MAX_KEYS;
            let has_bytes = bytes + 2 * unstored_bytes + self.table.bytes >= MAX_BYTES;
            (has_keys && old.is_none()) || (has_bytes && size > old.map_or(0, |old| old.size()))
        };
        let own = || self.table.live().values().filter(|record| is_own(&record.key));
        let is_record = lease_name_of(key).is_some() && size <= MAX_RECORD_BYTES;
        // The first test treats all values as this user's. If even that is within the limit, as it is while half of the
        // space is free, there is no need to scan for the user's own values.
        is_too_much(self.table.live().len(), self.table.bytes)
            && is_too_much(own().count(), own().map(|it| it.size()).sum())
            && !(is_record && own().count() < MAX_USER_RECORDS)
    }

    /// Accepts a write, without letting it use the space reserved for schedule status records.
    /// [`SharedValues::on_stored`] returns the write once it is persisted.
    pub fn publish(
        &mut self,
        key: &str,
        value: Option<Arc<[u8]>>,
        ttl: Option<Duration>,
        now: Time,
    ) -> Result<(), ValueRefusal> {
        self.publish_with_leases(&|_| false, key, value, ttl, now)
    }

    /// Accepts any write. `is_lease` tests whether a lease exists, so that its schedule's records may use the reserved
    /// space.
    pub fn publish_with_leases(
        &mut self,
        is_lease: &dyn Fn(&str) -> bool,
        key: &str,
        value: Option<Arc<[u8]>>,
        ttl: Option<Duration>,
        now: Time,
    ) -> Result<(), ValueRefusal> {
        let old = self.table.live().get(key);
        let size = value.as_ref().map_or(0, |value| value.len());
        let is_new = old.is_none() && value.is_some();
        let growth = size.saturating_sub(old.map_or(0, |old| old.size()));
        let unstored = |count: fn(&UnstoredValues) -> usize| count(&self.waiting) + count(&self.storing);
        let fits_reserve = || self.fits_reserve(key, size, is_lease);
        let full =
            |limit| Err((ErrorCode::QueueFull, format!("shared values are limited to {limit}; delete some first")));
        if is_new && self.table.live().len() + unstored(|it| it.new_keys) >= MAX_KEYS && !fits_reserve() {
            return full(format!("{MAX_KEYS} keys"));
        }
        if growth > 0 && self.table.bytes + unstored(|it| it.new_bytes) + growth > MAX_BYTES && !fits_reserve() {
            return full(format!("{} MiB in total", MAX_BYTES >> 20));
        }
        let times = if is_admin_key(key) { 2 } else { 1 };
        if self.waiting.writes.len() >= times * MAX_WRITES || self.waiting.bytes >= times * MAX_BYTES {
            return Err((
                ErrorCode::Busy,
                "too many values are waiting to be written to disk; try again later".to_owned(),
            ));
        }
        let exhausted = || {
            (
                ErrorCode::WrongState,
                "cannot update the value, because this master has run out of version numbers: another master, \
                 probably faulty, sent the highest possible one"
                    .to_owned(),
            )
        };
        let wall = (self.wall.0 + now.since(self.wall.1)).as_millis().min(1 << 47) as u64;
        self.clock = self.clock.checked_add(1).ok_or_else(exhausted)?.max(wall << 16);
        let version = Version { clock: self.clock, node: self.own_id.clone() };
        let expires = ttl.filter(|_| value.is_some()).map(|ttl| now + ttl);
        self.waiting.writes.push(Arc::new(ValueRecord { key: key.into(), version, value, expires }));
        self.waiting.bytes += size;
        self.waiting.new_keys += usize::from(is_new);
        self.waiting.new_bytes += growth;
        Ok(())
    }

    /// Whether a batch is being written, or is ready to be written.
    pub fn is_writing(&self) -> bool {
        let replicas_are_due = !self.waiting.replicas.is_empty() && self.retry_store_at.is_none();
        replicas_are_due || !self.waiting.writes.is_empty() || !self.storing.is_empty()
    }

    /// The next batch to persist. Report the result to [`SharedValues::on_stored`].
    pub fn poll_batch(&mut self) -> Option<ValueBatch> {
        if !self.is_writing() || !self.storing.is_empty() {
            return None;
        }
        self.storing = std::mem::take(&mut self.waiting);
        Some(self.storing.replicas.values().chain(&self.storing.writes).cloned().collect())
    }

    /// Completes the current batch, and returns the client writes in it. They are applied only if the batch
    /// `is_durable`.
    pub fn on_stored(&mut self, is_durable: bool, now: Time) -> ValueBatch {
        let UnstoredValues { mut replicas, writes, .. } = std::mem::take(&mut self.storing);
        self.retry_store_at = (!is_durable).then_some(now + STORE_RETRY_DELAY);
        if is_durable {
            for record in writes.iter() {
                _ = self.merge(record, true);
            }
        } else {
            // The write failed. Retry only the replicated records whose keys are still in the table. Otherwise
            // tombstones that the table has dropped would pile up here while the disk is full.
            replicas.retain(|key, _| self.table.find(&table::hash(key)).is_some());
            replicas.extend(std::mem::take(&mut self.waiting.replicas));
            self.waiting.replicas = replicas;
        }
        writes
    }

    fn merge(&mut self, record: &Arc<ValueRecord>, announce: bool) -> bool {
        self.clock = self.clock.max(record.version.clock);
        let wins = self.table.merge(record);
        if wins {
            let note = || ValueNote { key: record.key.to_string(), version: record.version.to_string() };
            self.out.notice(ValuesNotice::Changed(announce.then(note)));
        }
        wins
    }

    fn merge_and_store(&mut self, record: ValueRecord, announce: bool) {
        let record = Arc::new(record);
        if self.merge(&record, announce) {
            self.waiting.replicas.insert(Arc::clone(&record.key), record);
        }
    }

    /// Replaces expired values with tombstones. This is not announced, because every node has its own timer.
    pub fn expire(&mut self, now: Time) {
        while let Some((_, record)) = self.table.next_expiry().filter(|(end, _)| *end <= now) {
            self.merge_and_store(record.tombstone(), false);
        }
    }

    /// Reads one chunk of a value. Later chunks come from the same version as the first, so that frequent writes cannot
    /// starve a reader.
    pub fn read(&mut self, link: LinkId, key: &str, offset: u64, now: Time) -> Option<Entry> {
        self.read_piece(link, &table::hash(key), offset, now).filter(|entry| entry.value.is_some())
    }

    fn read_piece(&mut self, link: LinkId, key: &table::KeyHash, offset: u64, now: Time) -> Option<Entry> {
        let pinned = self.unpin(link).filter(|record| offset > 0 && table::hash(&record.key) == *key);
        let record = pinned.or_else(|| self.table.find(key).cloned())?;
        let mut entry = record.entry(now);
        if let Some(value) = &record.value {
            let piece = piece(value.get(offset as usize..).unwrap_or_default());
            entry.next = Some(offset + piece.len() as u64).filter(|next| *next < entry.size);
            entry.value = Some(piece.into());
        }
        if entry.next.is_some() {
            self.pinned.push_front((link, record));
            self.pinned.truncate(MAX_PINNED);
        }
        Some(entry)
    }

    /// Releases the version that a link was reading.
    pub fn unpin(&mut self, link: LinkId) -> Option<Arc<ValueRecord>> {
        Some(self.pinned.remove(self.pinned.iter().position(|(reader, _)| *reader == link)?)?.1)
    }
}

/// Whether this key holds a queue's pause or fair-share settings, or the drain setting of a worker or master. Only
/// admins may write these.
fn is_admin_key(key: &str) -> bool {
    key.starts_with(SHARE_PREFIX) || key.starts_with(DRAIN_PREFIX)
}

impl StateMachine for SharedValues {
    type Notice = ValuesNotice;

    fn deadline(&self) -> Option<Time> {
        let expiry = self.table.next_expiry().map(|(end, _)| end);
        [expiry, self.retry_store_at, self.replication.ready_by].into_iter().flatten().min()
    }

    fn tick(&mut self, now: Time) {
        self.expire(now);
        self.retry_store_at.take_if(|due| *due <= now);
        self.replication.ready_by.take_if(|due| *due <= now);
    }

    fn compensate_for_suspend(&mut self, lost: Duration, _: Time) {
        self.replication.ready_by = self.replication.ready_by.map(|due| due + lost);
    }

    fn outbox(&mut self) -> Option<&mut Outbox<ValuesNotice>> {
        Some(&mut self.out)
    }
}
