//! Gets records from other masters: those that gossip announces, and those that a repair finds when digests differ.
//!
//! Records are only ever pulled, with one request to each source at a time. After a failure or an invalid answer the
//! source is dropped, and a later repair finds what is missing.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::gossip::{Bits, ValueNote};
use mutirao_wire::shared::{Entry, Replicate, Replicated, Version};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorCode, MAX_LINE_BYTES};
use negentropy::{Id, Negentropy, NegentropyStorageVector};

use super::table::{KeyHash, hash};
use super::{MAX_BYTES, MAX_KEYS, Notice, Record, Refusal, Values};

const MAX_SOURCES: usize = 32;
const MAX_WANTED: usize = 2048;
const KEYS_PER_FETCH: usize = 256;

/// The longest message of a comparison, before Base64. It holds about 1,000 records.
const RANGES_BYTES: u64 = 32 * 1024;

/// More than a comparison of the largest tables takes.
const MAX_ROUNDS: u32 = 2000;

/// Between the end of a repair and the next one.
const REPAIR_PAUSE: Duration = Duration::from_millis(200);

/// The same after a replica had no room, because each repair fetches it again.
const FULL_PAUSE: Duration = Duration::from_secs(30);

/// A starting node stops waiting after this long without progress. That leaves time to replace a silent source.
const READY_WITHIN: Duration = Duration::from_secs(10);

/// The same once it has the values of a node that is starting too. Perhaps all are.
const READY_TOGETHER: Duration = Duration::from_secs(3);

/// Replicas may exceed the limits of clients by this factor, because each side of a partition can reach them.
const EXCESS: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Replication {
    sources: SortedMap<Address, Source>,
    next_repair: Time,
    has_repaired: bool,
    /// `None` once this node is ready.
    pub(super) ready_by: Option<Time>,
}

impl Replication {
    pub(super) fn new(now: Time) -> Replication {
        Replication { ready_by: Some(now + READY_WITHIN), ..Replication::default() }
    }
}

#[derive(Debug, Default)]
struct Source {
    /// Keys with the version that was announced. Those of a repair have none.
    wanted: VecDeque<(KeyHash, Option<Version>)>,
    /// The pieces so far of the first wanted key.
    partial: Option<(Version, Vec<u8>)>,
    repair: Option<Repair>,
    is_asked: bool,
}

#[derive(Debug)]
struct Repair {
    /// What to send when the differences so far are fetched. `None` after the last round.
    ranges: Option<Vec<u8>>,
    rounds: u32,
    /// Whether the source was ready in all rounds.
    is_complete: bool,
}

impl Values {
    /// Whether this node has got the values of the cluster since its start, or has stopped waiting for them.
    pub fn is_ready(&self) -> bool {
        self.replication.ready_by.is_none()
    }

    /// There is nobody to get values from.
    pub fn stop_waiting(&mut self) {
        self.replication.ready_by = None;
    }

    /// The master at this address has these versions.
    pub fn announced(&mut self, at: Address, notes: &[ValueNote], now: Time) {
        for note in notes {
            let Some(version) = Version::parse(&note.version) else { continue };
            let wanted = (hash(&note.key), Some(version));
            if !self.lacks(&wanted) || self.replication.sources.values().any(|it| it.wanted.contains(&wanted)) {
                continue;
            }
            if self.replication.sources.len() < MAX_SOURCES {
                let source = self.replication.sources.entry(at.clone()).or_default();
                source.wanted.extend((source.wanted.len() < MAX_WANTED).then_some(wanted));
            }
        }
        self.ask_next(at, now);
    }

    fn lacks(&self, (key, version): &(KeyHash, Option<Version>)) -> bool {
        self.table.find(key).zip(version.as_ref()).is_none_or(|(own, version)| own.version < *version)
    }

    /// The master at this address has this digest. A starting node asks in any case, to learn whether it is ready.
    pub fn compare(&mut self, at: Address, digest: Bits, now: Time) {
        let is_repairing = self.replication.sources.values().any(|source| source.repair.is_some());
        if is_repairing || now < self.replication.next_repair || (digest == self.table.digest && self.is_ready()) {
            return;
        }
        let Ok(ranges) = self.negentropy().and_then(|mut it| it.initiate()) else { return };
        let repair = Repair { ranges: Some(ranges), rounds: 0, is_complete: true };
        self.replication.sources.entry(at.clone()).or_default().repair = Some(repair);
        self.ask_next(at, now);
    }

    /// The id of a record begins with its key, so it stays in its range if it changes between two rounds.
    fn negentropy(&self) -> Result<Negentropy<'static, NegentropyStorageVector>, negentropy::Error> {
        let mut ids = NegentropyStorageVector::with_capacity(self.table.by_hash.len());
        for (key, summary) in &self.table.by_hash {
            let rest = u128::from(summary.clock) << 64 | u128::from(summary.mark);
            ids.insert(0, Id::from_slice([*key, rest.to_be_bytes()].as_flattened())?)?;
        }
        ids.seal()?;
        Negentropy::owned(ids, RANGES_BYTES)
    }

    fn ask_next(&mut self, to: Address, now: Time) {
        let Some(mut source) = self.replication.sources.remove(&to) else { return };
        if !std::mem::replace(&mut source.is_asked, true) {
            let Some(request) = self.next_request(&mut source, now) else { return };
            self.out.notice(Notice::Ask { to: to.clone(), request });
        }
        self.replication.sources.insert(to, source);
    }

    fn next_request(&mut self, source: &mut Source, now: Time) -> Option<Replicate> {
        if let Some((_, bytes)) = &source.partial {
            return Some(Replicate::Fetch { hashes: source.wanted.front()?.0.to_vec(), offset: bytes.len() as u64 });
        }
        source.wanted.retain(|wanted| self.lacks(wanted));
        if let Some(repair) = source.repair.as_mut().filter(|_| source.wanted.iter().all(|it| it.1.is_some())) {
            if let Some(ranges) = repair.ranges.take() {
                return Some(Replicate::Compare { ranges });
            }
            let state = &mut self.replication;
            state.ready_by = state.ready_by.filter(|_| !repair.is_complete).map(|due| due.min(now + READY_TOGETHER));
            state.next_repair = state.next_repair.max(now + REPAIR_PAUSE);
            state.has_repaired = true;
            source.repair = None;
        }
        let hashes: Vec<u8> = source.wanted.iter().take(KEYS_PER_FETCH).flat_map(|(key, _)| *key).collect();
        (!hashes.is_empty()).then_some(Replicate::Fetch { hashes, offset: 0 })
    }

    /// Handles the outcome of a [`Notice::Ask`].
    pub fn answered(&mut self, from: Address, answer: Option<Body>, now: Time) {
        let (Some(mut source), Some(Body::ReplicateAnswer(answer))) = (self.replication.sources.remove(&from), answer)
        else {
            return;
        };
        let taken = match *answer {
            Replicated::Fetch { done, entries } => self.take_entries(&mut source, done, entries, now),
            Replicated::Compare { ranges, ready } => self.take_ranges(&mut source, &ranges, ready),
        };
        if taken.is_some() {
            let state = &mut self.replication;
            if source.repair.as_ref().is_some_and(|it| it.rounds > 0 && (it.is_complete || !state.has_repaired)) {
                state.ready_by = state.ready_by.map(|_| now + READY_WITHIN);
            }
            state.sources.insert(from.clone(), Source { is_asked: false, ..source });
            self.ask_next(from, now);
        }
    }

    fn take_ranges(&self, source: &mut Source, ranges: &[u8], is_ready: bool) -> Option<()> {
        let repair = source.repair.as_mut().filter(|it| it.rounds < MAX_ROUNDS && it.ranges.is_none())?;
        let mut negentropy = self.negentropy().ok()?;
        let mut theirs = Vec::new();
        negentropy.set_initiator();
        let ranges = negentropy.reconcile_with_ids(ranges, &mut Vec::new(), &mut theirs).ok()?;
        *repair = Repair { ranges, rounds: repair.rounds + 1, is_complete: repair.is_complete && is_ready };
        // They come in a random order.
        theirs.sort_unstable();
        for id in theirs {
            let (key, rest) = id.as_bytes().split_first_chunk()?;
            let clock = u64::from_be_bytes(*rest.first_chunk()?);
            if self.table.find(key).is_none_or(|own| own.version.clock <= clock) {
                source.wanted.push_back((*key, None));
            }
        }
        (source.wanted.len() <= 2 * MAX_WANTED).then_some(())
    }

    fn take_entries(&mut self, source: &mut Source, done: u64, entries: Vec<Entry>, now: Time) -> Option<()> {
        let mut partial = source.partial.take();
        for mut entry in entries {
            if let Some(piece) = &entry.value {
                let (version, mut bytes) = partial.take().unwrap_or_else(|| (entry.version.clone(), Vec::new()));
                bytes.extend_from_slice(piece);
                if version != entry.version || bytes.len() as u64 > entry.size {
                    return None;
                }
                if (bytes.len() as u64) < entry.size {
                    source.partial = Some((version, bytes));
                    return (done == 0 && !piece.is_empty()).then_some(());
                }
                entry.value = Some(bytes.into());
            }
            // What a starting node catches up on is no news to others.
            let is_news = self.is_ready() || source.repair.is_none();
            self.take_replica(Record::of(entry, now), is_news, now);
        }
        (1..=source.wanted.len() as u64).contains(&done).then(|| drop(source.wanted.drain(..done as usize)))
    }

    /// A replica that has no room stays with its source, until a later repair finds room for it.
    fn take_replica(&mut self, record: Record, is_news: bool, now: Time) {
        let old = self.table.live().get(&record.key);
        let keys = self.table.live().len() + usize::from(old.is_none());
        let bytes = self.table.bytes + record.size() - old.map_or(0, |old| old.size());
        let is_new = record.value.is_some() && old.is_none_or(|old| old.version < record.version);
        let is_full = keys > EXCESS * MAX_KEYS || bytes > EXCESS * MAX_BYTES;
        // The master that took the record of a schedule has looked for its lease.
        if is_new && is_full && !self.has_own_room(&record.key, record.size(), &|_| true) {
            let text =
                format!("shared values are at {EXCESS} times their limit; `{}` is not copied; delete some", record.key);
            self.out.log_limited(LogLevel::Warn, "shared values", text);
            self.replication.next_repair = now + FULL_PAUSE;
            return;
        }
        self.merge_and_store(record, is_news);
    }

    /// Answers another master.
    pub fn asked(&mut self, link: LinkId, request: &Replicate, now: Time) -> Result<Body, Refusal> {
        let answer = match request {
            Replicate::Fetch { hashes, offset } => self.fetch(link, hashes.as_chunks().0, *offset, now),
            Replicate::Compare { ranges } => match self.negentropy().and_then(|mut it| it.reconcile(ranges)) {
                Ok(ranges) => Replicated::Compare { ranges, ready: self.is_ready() },
                Err(error) => return Err((ErrorCode::BadField, format!("`RANGES` is no Negentropy message: {error}"))),
            },
        };
        Ok(Body::ReplicateAnswer(Box::new(answer)))
    }

    fn fetch(&mut self, link: LinkId, keys: &[KeyHash], mut offset: u64, now: Time) -> Replicated {
        let mut done = 0;
        let mut entries = Vec::new();
        let mut json = Vec::new();
        for key in keys.iter().take(KEYS_PER_FETCH) {
            if let Some(entry) = self.read_piece(link, key, std::mem::take(&mut offset), now) {
                if entry.next.is_some() {
                    entries.extend((done == 0).then_some(entry));
                    break;
                }
                entry.encode(&mut json);
                // The rest of the line is for commas and the other fields. A single entry always fits.
                if json.len() > MAX_LINE_BYTES - 2048 {
                    break;
                }
                entries.push(entry);
            }
            done += 1;
        }
        Replicated::Fetch { done, entries }
    }
}
