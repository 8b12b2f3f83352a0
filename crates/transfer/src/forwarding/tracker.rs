//! Chooses the source from which each worker downloads large inputs. The tracker is driven by `SOURCE` requests and the
//! clock, and persists nothing.
//!
//! A new *fetch* is assigned to the least busy worker that has its objects or is receiving them, so workers form a
//! chain. A source always covers all the objects that its followers fetch, and chains never contain cycles.
//!
//! Workers report their progress. A worker that may be slowed by its source gets a *trial* further up the chain, and
//! stays there if that is faster. A source that has failed or was bypassed is *demoted*, and moves to the end of the
//! chain. Rates are in bytes per second.
//!
//! A fetch is one worker's download of a list of objects. Its *origin* is its current source: the master or another
//! fetch. Its *followers* are the fetches that read from it.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use mutirao_auth::Secret;
use mutirao_files::link::{
    FetchRoute, ForwardedFetchState, ForwarderInfo, ForwarderReferral, LinkRequest, ObjectPart, parts_size,
};
use mutirao_files::refused;
use mutirao_files::store::BATCH_OBJECTS;
use mutirao_wire::time::Time;

use super::{MIN_BYTES, TICKET_KIND, digest_of};
use crate::admission::UplinkLoad;

/// The interval between a worker's progress reports.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// A fetch that has not reported for this long is not used as a source.
const REPORT_TIMEOUT: Duration = Duration::from_secs(4);

/// The shortest time over which a rate is measured.
const WINDOW: Duration = Duration::from_millis(1400);

/// A fetch that will end within this many seconds keeps its source.
const NEARLY_DONE_SECONDS: u64 = 3;

/// The backoff after a trial of another source brought no improvement, since trials take bandwidth from the chain.
const TRIAL_BACKOFF: Duration = Duration::from_secs(45);
const DEMOTION_TIME: Duration = Duration::from_secs(300);
const TICKET_SECONDS: u64 = 60;

/// After this many of a download's sources have failed, the downloading worker is probably behind a firewall itself. It
/// then fetches only from the master for a while.
const MAX_FAILURES: u32 = 2;

/// The size limits of the fetch table. Beyond them, the oldest inactive fetches are evicted.
const MAX_FETCHES: usize = 1024;
const MAX_OBJECTS: usize = 1 << 20;

/// How many of a request's objects are sampled to estimate which candidate source has the most of them.
const SAMPLES: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FetchOrigin {
    Master,
    TrackedFetch(u64),
}

struct TrackedFetch {
    forwarder: ForwarderInfo,
    /// The truncated hashes of the fetched objects, sorted for binary search.
    objects: Vec<u64>,
    digest: String,
    bytes: u64,
    state: ForwardedFetchState,
    last_seen: Time,
    origin: FetchOrigin,
    /// When this download last changed its source, or a competing download was moved away from that source. Earlier
    /// rate measurements are void, including those of the downloads that read from this one.
    switched: Time,
    /// The start of the current measurement, and the bytes that had arrived then.
    window_start: (Time, u64),
    /// The better of the last two measurements, so that a short stall changes nothing.
    rate: Option<u64>,
    last_rate: u64,
    /// While another source is being tried: the previous source, and the rate measured with it.
    trial: Option<(FetchOrigin, u64)>,
    next_trial: Time,
    /// A source that this download tried without getting faster. The bottleneck is then this worker's own network link,
    /// so a worker that reads from this one may be faster with that source.
    no_faster_at: Option<FetchOrigin>,
    failures: u32,
}

impl TrackedFetch {
    fn is_active(&self, now: Time) -> bool {
        self.state == ForwardedFetchState::Receiving && now.since(self.last_seen) < REPORT_TIMEOUT
    }

    fn is_complete(&self) -> bool {
        self.state == ForwardedFetchState::Complete
    }

    fn has(&self, part: &ObjectPart) -> bool {
        self.objects.binary_search(&short_hash(part)).is_ok()
    }
}

/// Shortens a hash to save memory. A collision is harmless: the chosen source lacks the object, so the receiver fetches
/// it elsewhere.
fn short_hash((object, _): &ObjectPart) -> u64 {
    u64::from_be_bytes(*object.hash.first_chunk().expect("a hash has 32 bytes"))
}

/// Tracks the downloads of a master's workers, and assigns their sources.
#[derive(Default)]
pub(crate) struct ForwardTracker {
    fetches: BTreeMap<u64, TrackedFetch>,
    last_id: u64,
    /// The workers that are temporarily not used as sources, with the expiry times.
    demoted: BTreeMap<SocketAddr, Time>,
    /// The workers that temporarily fetch only from the master, with the expiry times.
    isolated: BTreeMap<SocketAddr, Time>,
}

impl ForwardTracker {
    /// Starts a fetch or handles a progress report. Fails with `NotFound` if the fetch is unknown or belongs to another
    /// worker.
    pub(super) fn answer(&mut self, request: &LinkRequest, load: UplinkLoad, now: Time) -> io::Result<FetchRoute> {
        let forwarder = request.forwarder.as_ref().filter(|it| it.key.len() + it.fingerprint.len() <= 256);
        let forwarder = forwarder.ok_or_else(|| refused("expected HOLDER"))?;
        self.demoted.retain(|_, until| now < *until);
        self.isolated.retain(|_, until| now < *until);
        let Some(id) = request.fetch else { return self.begin(forwarder, &request.objects, load, now) };
        let fetch =
            self.fetches.get_mut(&id).filter(|it| it.forwarder.key == forwarder.key).ok_or(ErrorKind::NotFound)?;
        fetch.last_seen = now;
        fetch.forwarder.clock = forwarder.clock;
        match request.state {
            _ if fetch.state != ForwardedFetchState::Receiving => return Err(ErrorKind::NotFound.into()),
            ForwardedFetchState::Receiving => self.on_progress(id, request.bytes, load, now),
            ForwardedFetchState::SourceFailed => self.replace_source(id, request.bytes, now),
            ForwardedFetchState::Damaged => self.remove_damaged(id),
            ForwardedFetchState::Stopped => fetch.state = ForwardedFetchState::Stopped,
            ForwardedFetchState::Complete => {
                fetch.state = ForwardedFetchState::Complete;
                fetch.rate = fetch.rate.or(Some(rate_since(fetch.window_start, request.bytes, now)));
                fetch.origin = FetchOrigin::Master;
            }
        }
        Ok(FetchRoute { fetch: id, skipped: Vec::new(), source: self.referral(id, now) })
    }

    pub(super) fn is_trial(&self, id: u64) -> bool {
        self.fetches.get(&id).is_some_and(|fetch| fetch.trial.is_some())
    }

    fn begin(
        &mut self,
        forwarder: &ForwarderInfo,
        parts: &[ObjectPart],
        load: UplinkLoad,
        now: Time,
    ) -> io::Result<FetchRoute> {
        if parts.is_empty() || parts.len() > BATCH_OBJECTS || !self.evict_inactive(now) {
            return Err(refused("these files are not forwarded between workers; fetch them from the master"));
        }
        let origin =
            self.choose_source(forwarder, parts, load, now).map_or(FetchOrigin::Master, FetchOrigin::TrackedFetch);
        let is_covered = |part: &ObjectPart| self.get(origin).is_none_or(|source| source.has(part));
        let skipped = (0..parts.len()).filter(|at| !is_covered(&parts[*at])).collect();
        let covered = Vec::from_iter(parts.iter().copied().filter(is_covered));
        let mut objects = Vec::from_iter(covered.iter().map(short_hash));
        objects.sort_unstable();
        let fetch = TrackedFetch {
            forwarder: forwarder.clone(),
            objects,
            digest: digest_of(covered.iter().map(|(object, _)| *object)),
            bytes: parts_size(&covered),
            state: ForwardedFetchState::Receiving,
            last_seen: now,
            origin,
            switched: now,
            window_start: (now, 0),
            rate: None,
            last_rate: 0,
            trial: None,
            next_trial: now,
            no_faster_at: None,
            failures: 0,
        };
        self.last_id += 1;
        self.fetches.insert(self.last_id, fetch);
        Ok(FetchRoute { fetch: self.last_id, skipped, source: self.referral(self.last_id, now) })
    }

    /// Evicts inactive fetches while the table is full. Returns whether there is space for another.
    fn evict_inactive(&mut self, now: Time) -> bool {
        let mut count = self.fetches.len();
        let mut objects: usize = self.fetches.values().map(|fetch| fetch.objects.len()).sum();
        self.fetches.retain(|_, fetch| {
            let stays = fetch.is_active(now) || (count < MAX_FETCHES && objects < MAX_OBJECTS);
            if !stays {
                count -= 1;
                objects -= fetch.objects.len();
            }
            stays
        });
        count < MAX_FETCHES
    }

    /// Chooses the existing fetch that will be the source for a new one. `None` selects the master.
    fn choose_source(
        &self,
        forwarder: &ForwarderInfo,
        parts: &[ObjectPart],
        load: UplinkLoad,
        now: Time,
    ) -> Option<u64> {
        if self.isolated.contains_key(&forwarder.address) {
            return None;
        }
        let largest = parts.iter().max_by_key(|(object, _)| object.size);
        let samples = Vec::from_iter(parts.iter().step_by(parts.len().div_ceil(SAMPLES)).chain(largest));
        let followers = self.followers(now);
        // Nothing is known about a worker's upload speed. So if the master is idle, it is a safer first source than a
        // worker that already has the files.
        let is_idle = load == UplinkLoad::Idle && !self.fetches.values().any(|it| it.is_active(now));
        let ranked = self.fetches.iter().filter_map(|(id, fetch)| {
            let common: u64 = samples.iter().filter(|part| fetch.has(part)).map(|(object, _)| object.size).sum();
            let busy = followers.get(&fetch.forwarder.address).copied().unwrap_or(0);
            let is_useful = common > 0 && !(fetch.is_complete() && (is_idle || busy > 1));
            let may_serve = self.may_serve(fetch, now) && fetch.forwarder.address != forwarder.address;
            (is_useful && may_serve).then_some((common, Reverse(busy), fetch.is_complete(), *id))
        });
        let (.., id) = ranked.max()?;
        let common = Vec::from_iter(parts.iter().copied().filter(|part| self.fetches[&id].has(part)));
        (parts_size(&common) >= MIN_BYTES.min(parts_size(parts) / 2)).then_some(id)
    }

    /// How many downloads each worker is serving. Downloads by demoted workers, which have failed or been slow as
    /// sources, are not counted, because they belong at the end of a chain.
    fn followers(&self, now: Time) -> BTreeMap<SocketAddr, usize> {
        let mut counts = BTreeMap::new();
        let active = self.fetches.values().filter(|fetch| fetch.is_active(now) && self.may_serve(fetch, now));
        for source in active.filter_map(|fetch| self.get(fetch.trial.map_or(fetch.origin, |(usual, _)| usual))) {
            *counts.entry(source.forwarder.address).or_default() += 1;
        }
        counts
    }

    fn may_serve(&self, fetch: &TrackedFetch, now: Time) -> bool {
        (fetch.is_complete() || fetch.is_active(now)) && !self.demoted.contains_key(&fetch.forwarder.address)
    }

    fn get(&self, origin: FetchOrigin) -> Option<&TrackedFetch> {
        if let FetchOrigin::TrackedFetch(id) = origin { self.fetches.get(&id) } else { None }
    }

    fn fetch_mut(&mut self, id: u64) -> &mut TrackedFetch {
        self.fetches.get_mut(&id).expect("the caller has found it")
    }

    /// Iterates up the chain from `origin` towards the master.
    fn upstream_chain(&self, origin: FetchOrigin) -> impl Iterator<Item = (FetchOrigin, &TrackedFetch)> {
        let entry = |origin| Some((origin, self.get(origin)?));
        std::iter::successors(entry(origin), move |(_, fetch)| entry(fetch.origin))
    }

    /// The nearest usable source at or above `origin` in the chain.
    fn nearest(&self, origin: FetchOrigin, now: Time) -> FetchOrigin {
        self.upstream_chain(origin)
            .find(|(_, fetch)| self.may_serve(fetch, now))
            .map_or(FetchOrigin::Master, |(origin, _)| origin)
    }

    fn follows(&self, origin: FetchOrigin, id: u64) -> bool {
        self.upstream_chain(origin).any(|(above, _)| above == FetchOrigin::TrackedFetch(id))
    }

    fn switch(&mut self, id: u64, origin: FetchOrigin, received: u64, now: Time) {
        let origin = if self.follows(origin, id) { FetchOrigin::Master } else { origin };
        let fetch = self.fetch_mut(id);
        fetch.origin = origin;
        fetch.switched = now;
        fetch.window_start = (now, received);
        fetch.rate = None;
        fetch.trial = None;
        fetch.no_faster_at = None;
    }

    fn demote(&mut self, origin: FetchOrigin, now: Time) {
        if let Some(address) = self.get(origin).map(|fetch| fetch.forwarder.address) {
            self.demoted.insert(address, now + DEMOTION_TIME);
        }
    }

    fn replace_source(&mut self, id: u64, received: u64, now: Time) {
        let failed = self.fetches[&id].origin;
        // A source whose job was stopped is not at fault.
        if self.get(failed).is_some_and(|source| source.state != ForwardedFetchState::Stopped) {
            self.demote(failed, now);
            self.fetch_mut(id).failures += 1;
        }
        let fetch = &self.fetches[&id];
        let mut next = self.nearest(fetch.trial.map_or(failed, |(before, _)| before), now);
        if fetch.failures >= MAX_FAILURES {
            self.isolated.insert(fetch.forwarder.address, now + DEMOTION_TIME);
            next = FetchOrigin::Master;
        }
        self.switch(id, next, received, now);
    }

    /// Forgets a download that received corrupt data, and all downloads that share objects with it. Their data may be
    /// corrupt too, so a new chain must start at the master.
    fn remove_damaged(&mut self, id: u64) {
        let damaged = std::mem::take(&mut self.fetch_mut(id).objects);
        self.fetches.remove(&id);
        self.fetches.retain(|_, fetch| fetch.objects.iter().all(|object| damaged.binary_search(object).is_err()));
    }

    /// Updates a fetch's measured rate, and switches its origin if that may be faster.
    fn on_progress(&mut self, id: u64, received: u64, load: UplinkLoad, now: Time) {
        let origin = self.fetches[&id].origin;
        if self.get(origin).is_some_and(|source| !source.is_complete() && !source.is_active(now)) {
            return self.replace_source(id, received, now);
        }
        let above = || self.upstream_chain(origin).map(|(_, fetch)| fetch).filter(|fetch| !fetch.is_complete());
        let disturbed = above().map(|fetch| fetch.switched).max().unwrap_or(Time::ZERO);
        let is_steady = above().all(|fetch| fetch.rate.is_some() && now.since(fetch.last_seen) < REPORT_TIMEOUT / 2);
        let fetch = self.fetch_mut(id);
        if fetch.window_start.0 < disturbed.max(fetch.switched) {
            fetch.rate = None;
            fetch.window_start = (now, received);
        } else if now.since(fetch.window_start.0) >= WINDOW {
            let before = fetch.rate.map_or(0, |_| fetch.last_rate);
            fetch.last_rate = rate_since(fetch.window_start, received, now);
            fetch.rate = Some(before.max(fetch.last_rate));
            fetch.window_start = (now, received);
        }
        let Some(rate) = fetch.rate else { return };
        if let Some(before) = fetch.trial.take() {
            return self.end_trial(id, before, rate, now);
        }
        if fetch.bytes.saturating_sub(received) <= rate.saturating_mul(NEARLY_DONE_SECONDS) {
            return;
        }
        // If this download's source is itself about to try a faster source, let it go first. If it finds one, this
        // download benefits too.
        let is_next = self.get(origin).is_none_or(|source| self.trial_candidate(source, load, now).is_none());
        if !self.move_to_end(id, received, now)
            && is_steady
            && is_next
            && let Some(target) = self.trial_candidate(&self.fetches[&id], load, now)
        {
            self.switch(id, target, received, now);
            self.fetch_mut(id).trial = Some((origin, rate));
        }
    }

    fn trial_candidate(&self, fetch: &TrackedFetch, load: UplinkLoad, now: Time) -> Option<FetchOrigin> {
        let rate = fetch.rate?;
        let source = self.get(fetch.origin)?;
        if now < fetch.next_trial && !(rate == 0 && source.is_complete()) {
            return None;
        }
        let is_much_faster = |other: &TrackedFetch| other.rate.is_some_and(|its| its / 2 > rate);
        let bypass = self.nearest(source.origin, now);
        if is_much_faster(source) || self.get(bypass).is_some_and(is_much_faster) {
            return Some(bypass);
        }
        // The target may be the master, whose maximum rate is unknown. Only trying it shows whether it can send faster
        // than the first worker in the chain receives.
        let target = self.nearest(source.no_faster_at.unwrap_or(bypass), now);
        self.get(target).map_or(load != UplinkLoad::Full, is_much_faster).then_some(target)
    }

    fn end_trial(&mut self, id: u64, (before, old_rate): (FetchOrigin, u64), rate: u64, now: Time) {
        if rate / 4 * 3 > old_rate {
            return self.demote(before, now);
        }
        let can_return = !self.follows(before, id);
        let fetch = self.fetch_mut(id);
        fetch.next_trial = now + TRIAL_BACKOFF;
        fetch.last_rate = old_rate;
        fetch.no_faster_at = (rate >= old_rate / 4 * 3).then_some(fetch.origin);
        if can_return {
            fetch.origin = before;
        }
    }

    /// Moves a demoted worker's download to the end of the forwarding chain, if it competes with another download in
    /// the chain for the same source. A worker is demoted after failing or being slow as a source. Returns whether the
    /// download was moved.
    fn move_to_end(&mut self, id: u64, received: u64, now: Time) -> bool {
        let fetch = &self.fetches[&id];
        if self.may_serve(fetch, now) || self.isolated.contains_key(&fetch.forwarder.address) {
            return false;
        }
        let chain = || self.fetches.iter().filter(|(_, it)| it.digest == fetch.digest && self.may_serve(it, now));
        let sibling = chain().find(|(_, it)| it.origin == fetch.origin && it.is_active(now) && it.trial.is_none());
        let Some((&sibling, _)) = sibling else { return false };
        let followers = self.followers(now);
        let mut free = chain()
            .filter(|(_, it)| !followers.contains_key(&it.forwarder.address))
            .map(|it| FetchOrigin::TrackedFetch(*it.0));
        let Some(end) = free.find(|end| !self.follows(*end, id)) else { return false };
        self.switch(id, end, received, now);
        // Postpone trying other sources, because this download may have to wait at the end of the chain until the
        // workers before it have caught up.
        self.fetch_mut(id).next_trial = now + TRIAL_BACKOFF;
        self.fetch_mut(sibling).switched = now;
        true
    }

    fn referral(&self, id: u64, now: Time) -> Option<ForwarderReferral> {
        let fetch = self.fetches.get(&id)?;
        let TrackedFetch { forwarder, last_seen, .. } = self.get(fetch.origin)?;
        let expires = forwarder.clock.saturating_add(now.since(*last_seen).as_secs() + TICKET_SECONDS);
        let ticket = Secret::new(&forwarder.key).ok()?.ticket(TICKET_KIND, &fetch.digest, expires);
        Some(ForwarderReferral { address: forwarder.address, fingerprint: forwarder.fingerprint.clone(), ticket })
    }
}

fn rate_since((time, bytes): (Time, u64), received: u64, now: Time) -> u64 {
    received.saturating_sub(bytes).saturating_mul(1000) / (now.since(time).as_millis() as u64).max(1)
}
