//! Shared values: a map that every master has a copy of, in which the last writer wins.
//!
//! A write of a client becomes visible when it is durable, so a restart never uses a version twice. A replica is
//! visible and passed on at once, and stored afterwards. One [`Batch`] is on its way to the disk at a time.
//!
//! `table` decides which record wins, and `replication` gets records from other masters.

mod replication;
mod table;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::{LinkId, Outbox, StateMachine};
use mutirao_wire::gossip::ValueNote;
use mutirao_wire::shared::{Entry, RUN_PREFIX, Replicate, SCHEDULE_PREFIX, Version, lease_of, piece};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, DRAIN_PREFIX, ErrorCode, SHARE_PREFIX, ServerId};
pub use table::{Record, Table};

/// Clients cannot add keys or bytes beyond these.
const MAX_KEYS: usize = 50_000;
const MAX_BYTES: usize = 64 << 20;

/// Beyond them, there is room for this many records of each kind of the cluster's own, of this size each.
const MAX_RECORDS: usize = 20_000;
const MAX_RECORD_BYTES: usize = 2048;

/// A user with fewer values than this may use the room of schedules, however full the rest is.
const MAX_USER_RECORDS: usize = 1000;

/// Writes of clients that may wait for the disk.
const MAX_WRITES: usize = 16_384;

/// Links that may keep an old version while they read its pieces.
const MAX_PINNED: usize = 64;

/// The pause before replicas are offered to a disk that has failed.
const STORE_AGAIN: Duration = Duration::from_secs(1);

/// Why a request has changed nothing.
pub type Refusal = (ErrorCode, String);

/// What [`Values`] asks of the node.
#[derive(Debug)]
pub enum Notice {
    /// Give gossip the new digest of the table, and the note to spread.
    Changed(Option<ValueNote>),
    /// Send a request, and pass its outcome to [`Values::answered`].
    Ask { to: Address, request: Replicate },
}

/// Records that are stored together or not at all.
pub type Batch = Vec<Arc<Record>>;

/// Records that are not durable yet.
#[derive(Debug, Default)]
struct Unstored {
    /// Those that are in the table already.
    replicas: SortedMap<Arc<str>, Arc<Record>>,
    /// Writes of clients, in their order.
    writes: Batch,
    /// Their size, and what they add to the table at most.
    bytes: usize,
    new_keys: usize,
    new_bytes: usize,
}

impl Unstored {
    fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.replicas.is_empty()
    }
}

/// The shared values of one master.
#[derive(Debug)]
pub struct Values {
    own: ServerId,
    table: Table,
    /// The highest clock of all versions so far.
    clock: u64,
    /// The time since 1970, and when it was read.
    wall: (Duration, Time),
    waiting: Unstored,
    storing: Unstored,
    store_again: Option<Time>,
    pinned: VecDeque<(LinkId, Arc<Record>)>,
    replication: replication::Replication,
    out: Outbox<Notice>,
}

impl Values {
    /// Continues with the `stored` entries, each with the wall clock at which it was made. Wall clocks count from 1970.
    pub fn new(own: ServerId, stored: Vec<(Duration, Entry)>, wall: Duration, now: Time) -> Values {
        let mut values = Values {
            own,
            table: Table::default(),
            clock: 0,
            wall: (wall, now),
            waiting: Unstored::default(),
            storing: Unstored::default(),
            store_again: None,
            pinned: VecDeque::new(),
            replication: replication::Replication::new(now),
            out: Outbox::default(),
        };
        for (made, entry) in stored {
            // Only the wall clock knows how long the node was down. If it was set back, no time has passed.
            let ttl = entry.ttl.map(|ttl| ttl.saturating_sub(wall.saturating_sub(made)));
            values.clock = values.clock.max(entry.version.clock);
            values.table.merge(&Arc::new(Record::of(Entry { ttl, ..entry }, now)));
        }
        values.expire(now);
        values.out.notice(Notice::Changed(None));
        values
    }

    pub fn table(&self) -> &Table {
        &self.table
    }

    pub fn wall_clock(&mut self, wall: Duration, now: Time) {
        self.wall = (wall, now);
    }

    /// Whether a record of the cluster fits into the room that is kept for its kind. `is_lease`: whether a lease
    /// exists.
    fn has_own_room(&self, key: &str, size: usize, is_lease: &dyn Fn(&str) -> bool) -> bool {
        let (prefixes, most) = match lease_of(key) {
            // Clients can fill their own room with such keys.
            Some(lease) if is_lease(lease) => ([SCHEDULE_PREFIX, RUN_PREFIX], MAX_KEYS + MAX_RECORDS),
            _ if is_of_operator(key) => ([SHARE_PREFIX, DRAIN_PREFIX], MAX_RECORDS),
            _ => return false,
        };
        let count = |prefix: &str| {
            let from = self.table.live().range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
            from.take_while(|(key, _)| key.starts_with(prefix)).count()
        };
        size <= MAX_RECORD_BYTES
            && (self.table.live().contains_key(key) || prefixes.into_iter().map(count).sum::<usize>() < most)
    }

    /// Whether a user's write of `size` bytes must be refused, so that room remains for other users.
    ///
    /// A user may add a key while owning fewer keys than are still free, and the same holds for bytes. `is_own` says
    /// whether a key belongs to this user.
    pub fn is_share_used(&self, key: &str, size: usize, is_own: impl Fn(&str) -> bool) -> bool {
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
        let is_record = lease_of(key).is_some() && size <= MAX_RECORD_BYTES;
        // No user can be over the limit while half of the room is free, so the first test usually avoids the search.
        is_too_much(self.table.live().len(), self.table.bytes)
            && is_too_much(own().count(), own().map(|it| it.size()).sum())
            && !(is_record && own().count() < MAX_USER_RECORDS)
    }

    /// Accepts a write that is no record of a schedule. [`Values::stored`] returns it later.
    pub fn publish(
        &mut self,
        key: &str,
        value: Option<Arc<[u8]>>,
        ttl: Option<Duration>,
        now: Time,
    ) -> Result<(), Refusal> {
        self.publish_among(&|_| false, key, value, ttl, now)
    }

    /// Accepts any write. `is_lease` says whether a lease exists, so that the records of its schedule may use their
    /// room.
    pub fn publish_among(
        &mut self,
        is_lease: &dyn Fn(&str) -> bool,
        key: &str,
        value: Option<Arc<[u8]>>,
        ttl: Option<Duration>,
        now: Time,
    ) -> Result<(), Refusal> {
        let old = self.table.live().get(key);
        let size = value.as_ref().map_or(0, |value| value.len());
        let is_new = old.is_none() && value.is_some();
        let growth = size.saturating_sub(old.map_or(0, |old| old.size()));
        let unstored = |count: fn(&Unstored) -> usize| count(&self.waiting) + count(&self.storing);
        let has_own_room = || self.has_own_room(key, size, is_lease);
        let full =
            |limit| Err((ErrorCode::QueueFull, format!("shared values are limited to {limit}; delete some first")));
        if is_new && self.table.live().len() + unstored(|it| it.new_keys) >= MAX_KEYS && !has_own_room() {
            return full(format!("{MAX_KEYS} keys"));
        }
        if growth > 0 && self.table.bytes + unstored(|it| it.new_bytes) + growth > MAX_BYTES && !has_own_room() {
            return full(format!("{} MiB in total", MAX_BYTES >> 20));
        }
        let times = if is_of_operator(key) { 2 } else { 1 };
        if self.waiting.writes.len() >= times * MAX_WRITES || self.waiting.bytes >= times * MAX_BYTES {
            return Err((ErrorCode::Busy, "too many values wait for the disk; try again later".to_owned()));
        }
        let exhausted = || (ErrorCode::WrongState, "a master has sent the highest possible version".to_owned());
        let wall = (self.wall.0 + now.since(self.wall.1)).as_millis().min(1 << 47) as u64;
        self.clock = self.clock.checked_add(1).ok_or_else(exhausted)?.max(wall << 16);
        let version = Version { clock: self.clock, node: self.own.clone() };
        let expires = ttl.filter(|_| value.is_some()).map(|ttl| now + ttl);
        self.waiting.writes.push(Arc::new(Record { key: key.into(), version, value, expires }));
        self.waiting.bytes += size;
        self.waiting.new_keys += usize::from(is_new);
        self.waiting.new_bytes += growth;
        Ok(())
    }

    /// Whether a batch is being stored, or is ready for that.
    pub fn is_writing(&self) -> bool {
        let replicas_are_due = !self.waiting.replicas.is_empty() && self.store_again.is_none();
        replicas_are_due || !self.waiting.writes.is_empty() || !self.storing.is_empty()
    }

    /// What to store next. Report the result to [`Values::stored`].
    pub fn poll_batch(&mut self) -> Option<Batch> {
        if !self.is_writing() || !self.storing.is_empty() {
            return None;
        }
        self.storing = std::mem::take(&mut self.waiting);
        Some(self.storing.replicas.values().chain(&self.storing.writes).cloned().collect())
    }

    /// Ends the batch, and returns the writes of clients in it. If it has failed, these are dropped.
    pub fn stored(&mut self, is_durable: bool, now: Time) -> Batch {
        let Unstored { mut replicas, writes, .. } = std::mem::take(&mut self.storing);
        self.store_again = (!is_durable).then_some(now + STORE_AGAIN);
        if is_durable {
            for record in writes.iter() {
                _ = self.merge(record, true);
            }
        } else {
            // Dropped tombstones must not pile up here while the disk is full.
            replicas.retain(|key, _| self.table.find(&table::hash(key)).is_some());
            replicas.extend(std::mem::take(&mut self.waiting.replicas));
            self.waiting.replicas = replicas;
        }
        writes
    }

    fn merge(&mut self, record: &Arc<Record>, is_news: bool) -> bool {
        self.clock = self.clock.max(record.version.clock);
        let wins = self.table.merge(record);
        if wins {
            let note = || ValueNote { key: record.key.to_string(), version: record.version.to_string() };
            self.out.notice(Notice::Changed(is_news.then(note)));
        }
        wins
    }

    fn merge_and_store(&mut self, record: Record, is_news: bool) {
        let record = Arc::new(record);
        if self.merge(&record, is_news) {
            self.waiting.replicas.insert(Arc::clone(&record.key), record);
        }
    }

    /// Ends the values whose time is over. That is no news, because every node has its own timer.
    pub fn expire(&mut self, now: Time) {
        while let Some((_, record)) = self.table.next_expiry().filter(|(end, _)| *end <= now) {
            self.merge_and_store(record.tombstone(), false);
        }
    }

    /// A piece of a value. Later pieces come from the version of the first, so that frequent writes starve no reader.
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

    /// Lets go of the version that a link was reading.
    pub fn unpin(&mut self, link: LinkId) -> Option<Arc<Record>> {
        Some(self.pinned.remove(self.pinned.iter().position(|(reader, _)| *reader == link)?)?.1)
    }
}

/// Whether this is the key of a pause, a share or a drain, which only admins may write.
fn is_of_operator(key: &str) -> bool {
    key.starts_with(SHARE_PREFIX) || key.starts_with(DRAIN_PREFIX)
}

impl StateMachine for Values {
    type Notice = Notice;

    fn deadline(&self) -> Option<Time> {
        let expiry = self.table.next_expiry().map(|(end, _)| end);
        [expiry, self.store_again, self.replication.ready_by].into_iter().flatten().min()
    }

    fn tick(&mut self, now: Time) {
        self.expire(now);
        self.store_again.take_if(|due| *due <= now);
        self.replication.ready_by.take_if(|due| *due <= now);
    }

    fn excuse(&mut self, lost: Duration, _: Time) {
        self.replication.ready_by = self.replication.ready_by.map(|due| due + lost);
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Notice>> {
        Some(&mut self.out)
    }
}
