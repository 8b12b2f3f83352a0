//! Fetches records from other masters: those that gossip announces, and those found by an anti-entropy *repair* when
//! the table digests differ.
//!
//! Records are only ever pulled, with one request to each source at a time. After a failure or an invalid answer the
//! source is dropped, and a later repair finds what is missing.
//!
//! A repair compares the tables with the crate `negentropy`, so its traffic grows with the differences, not with the
//! number of keys.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::gossip::{Bits, ValueNote};
use mutirao_wire::shared::{Entry, Replicate, Replicated, Version};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorCode, MAX_LINE_BYTES};
use negentropy::{Id, Negentropy, NegentropyStorageVector};

use super::table::{KeyHash, hash};
use super::{MAX_BYTES, MAX_KEYS, SharedValues, ValueRefusal, ValuesNotice};
use mutirao_state_machine::value_record::ValueRecord;

const MAX_SOURCES: usize = 32;
const MAX_WANTED: usize = 2048;
const KEYS_PER_FETCH: usize = 256;

/// Maximum size of a reconciliation message before Base64 encoding, enough for about 1,000 records.
const RANGES_BYTES: u64 = 32 * 1024;

/// Maximum number of reconciliation rounds, which is more than even the largest tables need.
const MAX_ROUNDS: u32 = 2000;

/// The delay between the end of a repair and the next one.
const REPAIR_INTERVAL: Duration = Duration::from_millis(200);

/// The delay before the next repair after a replicated record was skipped because the table is full. It is long,
/// because each repair fetches that record again.
const FULL_REPAIR_INTERVAL: Duration = Duration::from_secs(30);

/// How long a starting node waits for the cluster's values without progress. This leaves time to replace an
/// unresponsive source.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// How much longer a starting node waits for the cluster's values after fetching those of a node that is itself still
/// starting. It is short, because all nodes may be starting, with none ready.
const COLD_START_TIMEOUT: Duration = Duration::from_secs(3);

/// Replicated data may exceed the client limits by this factor, because each side of a partition can reach them
/// independently.
const REPLICA_LIMIT_FACTOR: usize = 4;

#[derive(Debug, Default)]
pub(super) struct ValueReplication {
    sources: BTreeMap<Address, ValueSource>,
    next_repair: Time,
    has_repaired: bool,
    /// When this node stops waiting for the cluster's values. `None` once it is ready.
    pub(super) ready_by: Option<Time>,
}

impl ValueReplication {
    pub(super) fn new(now: Time) -> ValueReplication {
        ValueReplication { ready_by: Some(now + READY_TIMEOUT), ..ValueReplication::default() }
    }
}

#[derive(Debug, Default)]
struct ValueSource {
    /// The keys to fetch, each with its announced version. Keys found by a repair have no version.
    wanted: VecDeque<(KeyHash, Option<Version>)>,
    /// The chunks received so far for the first key in `wanted`.
    partial: Option<(Version, Vec<u8>)>,
    repair: Option<RepairSession>,
    has_request_in_flight: bool,
}

#[derive(Debug)]
struct RepairSession {
    /// The next set reconciliation message, to send once the differences found so far are fetched. `None` after the
    /// last round.
    ranges: Option<Vec<u8>>,
    rounds: u32,
    /// Whether the source reported in every round that it had finished its own initial fetch of the cluster's values.
    is_complete: bool,
}

impl SharedValues {
    /// Whether this node has received the cluster's values since it started, or has stopped waiting for them.
    pub fn is_ready(&self) -> bool {
        self.replication.ready_by.is_none()
    }

    /// Marks this node as ready, because there is no other master to get values from.
    pub fn stop_waiting(&mut self) {
        self.replication.ready_by = None;
    }

    /// Handles gossip announcing that the master at `at` has these versions, and fetches the missing ones.
    pub fn on_announcement(&mut self, at: Address, notes: &[ValueNote], now: Time) {
        for note in notes {
            let Some(version) = Version::parse(&note.version) else { continue };
            let wanted = (hash(&note.key), Some(version));
            if !self.is_missing(&wanted) || self.replication.sources.values().any(|it| it.wanted.contains(&wanted)) {
                continue;
            }
            if self.replication.sources.len() < MAX_SOURCES {
                let source = self.replication.sources.entry(at.clone()).or_default();
                source.wanted.extend((source.wanted.len() < MAX_WANTED).then_some(wanted));
            }
        }
        self.ask_next(at, now);
    }

    fn is_missing(&self, (key, version): &(KeyHash, Option<Version>)) -> bool {
        self.table.find(key).zip(version.as_ref()).is_none_or(|(own, version)| own.version < *version)
    }

    /// Starts a repair from the master at `at` if its digest differs. A starting node always does so, to learn whether
    /// that master is ready.
    pub fn compare_digest(&mut self, at: Address, digest: Bits, now: Time) {
        let is_repairing = self.replication.sources.values().any(|source| source.repair.is_some());
        if is_repairing || now < self.replication.next_repair || (digest == self.table.digest && self.is_ready()) {
            return;
        }
        let Ok(ranges) = self.negentropy().and_then(|mut it| it.initiate()) else { return };
        let repair = RepairSession { ranges: Some(ranges), rounds: 0, is_complete: true };
        self.replication.sources.entry(at.clone()).or_default().repair = Some(repair);
        self.ask_next(at, now);
    }

    /// Builds the set reconciliation state. Each record's id starts with its key hash, so it stays in the same range if
    /// the record changes between rounds.
    fn negentropy(&self) -> Result<Negentropy<'static, NegentropyStorageVector>, negentropy::Error> {
        let mut ids = NegentropyStorageVector::with_capacity(self.table.by_hash.len());
        for (key, summary) in &self.table.by_hash {
            let rest = u128::from(summary.clock) << 64 | u128::from(summary.fingerprint);
            ids.insert(0, Id::from_slice([*key, rest.to_be_bytes()].as_flattened())?)?;
        }
        ids.seal()?;
        Negentropy::owned(ids, RANGES_BYTES)
    }

    fn ask_next(&mut self, to: Address, now: Time) {
        let Some(mut source) = self.replication.sources.remove(&to) else { return };
        if !std::mem::replace(&mut source.has_request_in_flight, true) {
            let Some(request) = self.next_request(&mut source, now) else { return };
            self.out.notice(ValuesNotice::SendRequest { to: to.clone(), request });
        }
        self.replication.sources.insert(to, source);
    }

    fn next_request(&mut self, source: &mut ValueSource, now: Time) -> Option<Replicate> {
        if let Some((_, bytes)) = &source.partial {
            return Some(Replicate::Fetch { hashes: source.wanted.front()?.0.to_vec(), offset: bytes.len() as u64 });
        }
        source.wanted.retain(|wanted| self.is_missing(wanted));
        if let Some(repair) = source.repair.as_mut().filter(|_| source.wanted.iter().all(|it| it.1.is_some())) {
            if let Some(ranges) = repair.ranges.take() {
                return Some(Replicate::Compare { ranges });
            }
            let state = &mut self.replication;
            state.ready_by =
                state.ready_by.filter(|_| !repair.is_complete).map(|due| due.min(now + COLD_START_TIMEOUT));
            state.next_repair = state.next_repair.max(now + REPAIR_INTERVAL);
            state.has_repaired = true;
            source.repair = None;
        }
        let hashes: Vec<u8> = source.wanted.iter().take(KEYS_PER_FETCH).flat_map(|(key, _)| *key).collect();
        (!hashes.is_empty()).then_some(Replicate::Fetch { hashes, offset: 0 })
    }

    /// Handles the outcome of a [`ValuesNotice::SendRequest`].
    pub fn on_answer(&mut self, from: Address, answer: Option<Body>, now: Time) {
        let (Some(mut source), Some(Body::ReplicateAnswer(answer))) = (self.replication.sources.remove(&from), answer)
        else {
            return;
        };
        let taken = match *answer {
            Replicated::Fetch { done, entries } => self.on_entries(&mut source, done, entries, now),
            Replicated::Compare { ranges, ready } => self.on_ranges(&mut source, &ranges, ready),
        };
        if taken.is_some() {
            let state = &mut self.replication;
            if source.repair.as_ref().is_some_and(|it| it.rounds > 0 && (it.is_complete || !state.has_repaired)) {
                state.ready_by = state.ready_by.map(|_| now + READY_TIMEOUT);
            }
            state.sources.insert(from.clone(), ValueSource { has_request_in_flight: false, ..source });
            self.ask_next(from, now);
        }
    }

    fn on_ranges(&self, source: &mut ValueSource, ranges: &[u8], is_ready: bool) -> Option<()> {
        let repair = source.repair.as_mut().filter(|it| it.rounds < MAX_ROUNDS && it.ranges.is_none())?;
        let mut negentropy = self.negentropy().ok()?;
        let mut theirs = Vec::new();
        negentropy.set_initiator();
        let ranges = negentropy.reconcile_with_ids(ranges, &mut Vec::new(), &mut theirs).ok()?;
        *repair = RepairSession { ranges, rounds: repair.rounds + 1, is_complete: repair.is_complete && is_ready };
        // Sort the ids, which arrive in random order.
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

    fn on_entries(&mut self, source: &mut ValueSource, done: u64, entries: Vec<Entry>, now: Time) -> Option<()> {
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
            // Values that a starting node catches up on need not be announced to others.
            let announce = self.is_ready() || source.repair.is_none();
            self.merge_replica(ValueRecord::from_entry(entry, now), announce, now);
        }
        (1..=source.wanted.len() as u64).contains(&done).then(|| drop(source.wanted.drain(..done as usize)))
    }

    /// Merges a replica. One that does not fit is skipped until a later repair finds space for it.
    fn merge_replica(&mut self, record: ValueRecord, announce: bool, now: Time) {
        let old = self.table.live().get(&record.key);
        let keys = self.table.live().len() + usize::from(old.is_none());
        let bytes = self.table.bytes + record.size() - old.map_or(0, |old| old.size());
        let is_new = record.value.is_some() && old.is_none_or(|old| old.version < record.version);
        let is_full = keys > REPLICA_LIMIT_FACTOR * MAX_KEYS || bytes > REPLICA_LIMIT_FACTOR * MAX_BYTES;
        // Assume that the lease of a schedule's status record exists, because the master that accepted the write has
        // already checked that.
        if is_new && is_full && !self.fits_reserve(&record.key, record.size(), &|_| true) {
            let text = format!(
                "the shared value `{}` is not copied to this master, because the shared values here have reached \
                 {REPLICA_LIMIT_FACTOR} times their limit; delete some of them",
                record.key
            );
            self.out.log_limited(LogLevel::Warn, "shared values", text);
            self.replication.next_repair = now + FULL_REPAIR_INTERVAL;
            return;
        }
        self.merge_and_store(record, announce);
    }

    /// Answers another master's replication request.
    pub fn on_request(&mut self, link: LinkId, request: &Replicate, now: Time) -> Result<Body, ValueRefusal> {
        let answer = match request {
            Replicate::Fetch { hashes, offset } => self.fetch(link, hashes.as_chunks().0, *offset, now),
            Replicate::Compare { ranges } => match self.negentropy().and_then(|mut it| it.reconcile(ranges)) {
                Ok(ranges) => Replicated::Compare { ranges, ready: self.is_ready() },
                Err(error) => {
                    return Err((
                        ErrorCode::BadField,
                        format!(
                            "cannot synchronise shared values: the other master's summary of its values \
                             (`RANGES`) is invalid: {error}"
                        ),
                    ));
                }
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
                // Leave 2048 bytes of the line for commas and the other fields. A single entry always fits.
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
