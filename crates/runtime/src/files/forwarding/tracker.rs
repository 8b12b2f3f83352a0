//! Decides from whom each worker fetches. It takes `SOURCE` requests and the time, and stores nothing on disk.
//!
//! A new *fetch* follows the least busy worker that has its objects or is receiving them, which makes a chain. A source
//! always has all objects of its followers, and no fetch follows itself, however indirectly.
//!
//! Workers report their progress. One that may be held back by its source gets a *trial* further up the chain, and stays
//! there if that is faster. A source that has failed or was bypassed is *shunned*, and moves to the end of the chain.
//! Rates are in bytes per second.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use mutirao_auth::Secret;
use mutirao_files::link::{FetchState, Holder, Part, Referral, Request, Route, bytes_of};
use mutirao_files::refused;
use mutirao_files::store::BATCH_OBJECTS;
use mutirao_sorted::SortedMap;
use mutirao_wire::time::Time;

use super::{MIN_BYTES, TICKET_KIND, digest_of};
use crate::files::admission::Load;

/// How often a worker reports.
pub(super) const REPORT_EVERY: Duration = Duration::from_millis(500);

/// A fetch without a report for this long is no source.
const SILENT_AFTER: Duration = Duration::from_secs(4);

/// The shortest time over which a rate is measured.
const WINDOW: Duration = Duration::from_millis(1400);

/// A fetch that will end within this many seconds keeps its source.
const NEARLY_DONE: u64 = 3;

/// The pause after a useless trial, which has taken bandwidth from the chain.
const TRIAL_PAUSE: Duration = Duration::from_secs(45);
const SHUNNED_FOR: Duration = Duration::from_secs(300);
const TICKET_SECONDS: u64 = 60;

/// After this many sources have failed, the receiver is probably behind a firewall itself.
const MAX_FAILURES: u32 = 2;

/// Limits of the table, beyond which the oldest fetches that have ended are forgotten.
const MAX_FETCHES: usize = 1024;
const MAX_OBJECTS: usize = 1 << 20;

/// How many objects of a request are looked up to compare sources.
const SAMPLES: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Master,
    Fetch(u64),
}

struct Fetch {
    holder: Holder,
    /// The shortened hashes of its objects, sorted for binary search.
    objects: Vec<u64>,
    digest: String,
    bytes: u64,
    state: FetchState,
    heard: Time,
    origin: Origin,
    /// When it got that origin, or stopped sharing it. Earlier measurements are void, also those of its followers.
    switched: Time,
    /// The start of the current measurement, and the bytes that had arrived then.
    mark: (Time, u64),
    /// The better of the last two measurements, so that a short stall changes nothing.
    rate: Option<u64>,
    last_rate: u64,
    /// During a trial: the origin and the rate before it.
    trial: Option<(Origin, u64)>,
    next_trial: Time,
    /// An origin at which it was just as slow. Its own link is then the limit, and a follower may do better there.
    no_faster_at: Option<Origin>,
    failures: u32,
}

impl Fetch {
    fn is_active(&self, now: Time) -> bool {
        self.state == FetchState::Receiving && now.since(self.heard) < SILENT_AFTER
    }

    fn is_complete(&self) -> bool {
        self.state == FetchState::Complete
    }

    fn has(&self, part: &Part) -> bool {
        self.objects.binary_search(&id_of(part)).is_ok()
    }
}

/// Shortens a hash to save memory. After a collision, the source lacks the object and the receiver fetches it elsewhere.
fn id_of((object, _): &Part) -> u64 {
    u64::from_be_bytes(*object.hash.first_chunk().expect("a hash has 32 bytes"))
}

/// The fetches of one master's workers.
#[derive(Default)]
pub(in crate::files) struct Tracker {
    fetches: SortedMap<u64, Fetch>,
    last_id: u64,
    /// The workers that get no new followers, each until some time.
    shunned: SortedMap<SocketAddr, Time>,
    /// The workers that fetch only from the master, each until some time.
    isolated: SortedMap<SocketAddr, Time>,
}

impl Tracker {
    /// Begins a fetch, or takes a report. Fails with `NotFound` for a fetch that is forgotten or another worker's.
    pub(super) fn answer(&mut self, request: &Request, load: Load, now: Time) -> io::Result<Route> {
        let holder = request.holder.as_ref().filter(|it| it.key.len() + it.fingerprint.len() <= 256);
        let holder = holder.ok_or_else(|| refused("expected HOLDER"))?;
        self.shunned.retain(|_, until| now < *until);
        self.isolated.retain(|_, until| now < *until);
        let Some(id) = request.fetch else { return self.begin(holder, &request.objects, load, now) };
        let fetch = self.fetches.get_mut(&id).filter(|it| it.holder.key == holder.key).ok_or(ErrorKind::NotFound)?;
        fetch.heard = now;
        fetch.holder.clock = holder.clock;
        match request.state {
            _ if fetch.state != FetchState::Receiving => return Err(ErrorKind::NotFound.into()),
            FetchState::Receiving => self.review(id, request.bytes, load, now),
            FetchState::SourceFailed => self.replace_source(id, request.bytes, now),
            FetchState::Damaged => self.forget_damaged(id),
            FetchState::Stopped => fetch.state = FetchState::Stopped,
            FetchState::Complete => {
                fetch.state = FetchState::Complete;
                fetch.rate = fetch.rate.or(Some(rate_since(fetch.mark, request.bytes, now)));
                fetch.origin = Origin::Master;
            }
        }
        Ok(Route { fetch: id, skipped: Vec::new(), source: self.referral(id, now) })
    }

    pub(super) fn is_trial(&self, id: u64) -> bool {
        self.fetches.get(&id).is_some_and(|fetch| fetch.trial.is_some())
    }

    fn begin(&mut self, holder: &Holder, parts: &[Part], load: Load, now: Time) -> io::Result<Route> {
        if parts.is_empty() || parts.len() > BATCH_OBJECTS || !self.make_room(now) {
            return Err(refused("these objects are not forwarded; use GET"));
        }
        let origin = self.choose(holder, parts, load, now).map_or(Origin::Master, Origin::Fetch);
        let is_covered = |part: &Part| self.get(origin).is_none_or(|source| source.has(part));
        let skipped = (0..parts.len()).filter(|at| !is_covered(&parts[*at])).collect();
        let covered = Vec::from_iter(parts.iter().copied().filter(is_covered));
        let mut objects = Vec::from_iter(covered.iter().map(id_of));
        objects.sort_unstable();
        let fetch = Fetch {
            holder: holder.clone(),
            objects,
            digest: digest_of(covered.iter().map(|(object, _)| *object)),
            bytes: bytes_of(&covered),
            state: FetchState::Receiving,
            heard: now,
            origin,
            switched: now,
            mark: (now, 0),
            rate: None,
            last_rate: 0,
            trial: None,
            next_trial: now,
            no_faster_at: None,
            failures: 0,
        };
        self.last_id += 1;
        self.fetches.insert(self.last_id, fetch);
        Ok(Route { fetch: self.last_id, skipped, source: self.referral(self.last_id, now) })
    }

    /// Returns whether the table can take another fetch.
    fn make_room(&mut self, now: Time) -> bool {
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

    /// The fetch that a new one should follow.
    fn choose(&self, holder: &Holder, parts: &[Part], load: Load, now: Time) -> Option<u64> {
        if self.isolated.contains_key(&holder.address) {
            return None;
        }
        let largest = parts.iter().max_by_key(|(object, _)| object.size);
        let samples = Vec::from_iter(parts.iter().step_by(parts.len().div_ceil(SAMPLES)).chain(largest));
        let followers = self.followers(now);
        // Nothing is known about a worker's uplink, so an idle master is the safer start of a chain.
        let is_idle = load == Load::Idle && !self.fetches.values().any(|it| it.is_active(now));
        let ranked = self.fetches.iter().filter_map(|(id, fetch)| {
            let common: u64 = samples.iter().filter(|part| fetch.has(part)).map(|(object, _)| object.size).sum();
            let busy = followers.get(&fetch.holder.address).copied().unwrap_or(0);
            let is_useful = common > 0 && !(fetch.is_complete() && (is_idle || busy > 1));
            let may_serve = self.may_serve(fetch, now) && fetch.holder.address != holder.address;
            (is_useful && may_serve).then_some((common, Reverse(busy), fetch.is_complete(), *id))
        });
        let (.., id) = ranked.max()?;
        let common = Vec::from_iter(parts.iter().copied().filter(|part| self.fetches[&id].has(part)));
        (bytes_of(&common) >= MIN_BYTES.min(bytes_of(parts) / 2)).then_some(id)
    }

    /// How many fetches each worker is serving, without the shunned ones, which end a chain.
    fn followers(&self, now: Time) -> SortedMap<SocketAddr, usize> {
        let mut counts = SortedMap::new();
        let active = self.fetches.values().filter(|fetch| fetch.is_active(now) && self.may_serve(fetch, now));
        for source in active.filter_map(|fetch| self.get(fetch.trial.map_or(fetch.origin, |(usual, _)| usual))) {
            *counts.entry(source.holder.address).or_default() += 1;
        }
        counts
    }

    fn may_serve(&self, fetch: &Fetch, now: Time) -> bool {
        (fetch.is_complete() || fetch.is_active(now)) && !self.shunned.contains_key(&fetch.holder.address)
    }

    fn get(&self, origin: Origin) -> Option<&Fetch> {
        if let Origin::Fetch(id) = origin { self.fetches.get(&id) } else { None }
    }

    fn fetch_mut(&mut self, id: u64) -> &mut Fetch {
        self.fetches.get_mut(&id).expect("the caller has found it")
    }

    /// This fetch, its source, and so on up to the master.
    fn lineage(&self, origin: Origin) -> impl Iterator<Item = (Origin, &Fetch)> {
        let entry = |origin| Some((origin, self.get(origin)?));
        std::iter::successors(entry(origin), move |(_, fetch)| entry(fetch.origin))
    }

    /// The first origin that may serve, from this one up the chain.
    fn nearest(&self, origin: Origin, now: Time) -> Origin {
        self.lineage(origin).find(|(_, fetch)| self.may_serve(fetch, now)).map_or(Origin::Master, |(origin, _)| origin)
    }

    fn follows(&self, origin: Origin, id: u64) -> bool {
        self.lineage(origin).any(|(above, _)| above == Origin::Fetch(id))
    }

    fn switch(&mut self, id: u64, origin: Origin, received: u64, now: Time) {
        let origin = if self.follows(origin, id) { Origin::Master } else { origin };
        let fetch = self.fetch_mut(id);
        fetch.origin = origin;
        fetch.switched = now;
        fetch.mark = (now, received);
        fetch.rate = None;
        fetch.trial = None;
        fetch.no_faster_at = None;
    }

    fn shun(&mut self, origin: Origin, now: Time) {
        if let Some(address) = self.get(origin).map(|fetch| fetch.holder.address) {
            self.shunned.insert(address, now + SHUNNED_FOR);
        }
    }

    fn replace_source(&mut self, id: u64, received: u64, now: Time) {
        let failed = self.fetches[&id].origin;
        // A source whose job was stopped is not at fault.
        if self.get(failed).is_some_and(|source| source.state != FetchState::Stopped) {
            self.shun(failed, now);
            self.fetch_mut(id).failures += 1;
        }
        let fetch = &self.fetches[&id];
        let mut next = self.nearest(fetch.trial.map_or(failed, |(before, _)| before), now);
        if fetch.failures >= MAX_FAILURES {
            self.isolated.insert(fetch.holder.address, now + SHUNNED_FOR);
            next = Origin::Master;
        }
        self.switch(id, next, received, now);
    }

    /// Anybody with these objects may have the damaged bytes, so a new chain has to start at the master.
    fn forget_damaged(&mut self, id: u64) {
        let damaged = std::mem::take(&mut self.fetch_mut(id).objects);
        self.fetches.remove(&id);
        self.fetches.retain(|_, fetch| fetch.objects.iter().all(|object| damaged.binary_search(object).is_err()));
    }

    /// Measures a fetch, and gives it another origin if that may help.
    fn review(&mut self, id: u64, received: u64, load: Load, now: Time) {
        let origin = self.fetches[&id].origin;
        if self.get(origin).is_some_and(|source| !source.is_complete() && !source.is_active(now)) {
            return self.replace_source(id, received, now);
        }
        let above = || self.lineage(origin).map(|(_, fetch)| fetch).filter(|fetch| !fetch.is_complete());
        let disturbed = above().map(|fetch| fetch.switched).max().unwrap_or(Time::ZERO);
        let is_steady = above().all(|fetch| fetch.rate.is_some() && now.since(fetch.heard) < SILENT_AFTER / 2);
        let fetch = self.fetch_mut(id);
        if fetch.mark.0 < disturbed.max(fetch.switched) {
            fetch.rate = None;
            fetch.mark = (now, received);
        } else if now.since(fetch.mark.0) >= WINDOW {
            let before = fetch.rate.map_or(0, |_| fetch.last_rate);
            fetch.last_rate = rate_since(fetch.mark, received, now);
            fetch.rate = Some(before.max(fetch.last_rate));
            fetch.mark = (now, received);
        }
        let Some(rate) = fetch.rate else { return };
        if let Some(before) = fetch.trial.take() {
            return self.end_trial(id, before, rate, now);
        }
        if fetch.bytes.saturating_sub(received) <= rate.saturating_mul(NEARLY_DONE) {
            return;
        }
        // If the source finds a faster origin, that helps this fetch too.
        let is_next = self.get(origin).is_none_or(|source| self.worth_trying(source, load, now).is_none());
        if !self.move_to_end(id, received, now)
            && is_steady
            && is_next
            && let Some(target) = self.worth_trying(&self.fetches[&id], load, now)
        {
            self.switch(id, target, received, now);
            self.fetch_mut(id).trial = Some((origin, rate));
        }
    }

    fn worth_trying(&self, fetch: &Fetch, load: Load, now: Time) -> Option<Origin> {
        let rate = fetch.rate?;
        let source = self.get(fetch.origin)?;
        if now < fetch.next_trial && !(rate == 0 && source.is_complete()) {
            return None;
        }
        let is_much_faster = |other: &Fetch| other.rate.is_some_and(|its| its / 2 > rate);
        let bypass = self.nearest(source.origin, now);
        if is_much_faster(source) || self.get(bypass).is_some_and(is_much_faster) {
            return Some(bypass);
        }
        // Only a trial shows whether the master could send faster than the first worker receives.
        let target = self.nearest(source.no_faster_at.unwrap_or(bypass), now);
        self.get(target).map_or(load != Load::Full, is_much_faster).then_some(target)
    }

    fn end_trial(&mut self, id: u64, (before, old_rate): (Origin, u64), rate: u64, now: Time) {
        if rate / 4 * 3 > old_rate {
            return self.shun(before, now);
        }
        let can_return = !self.follows(before, id);
        let fetch = self.fetch_mut(id);
        fetch.next_trial = now + TRIAL_PAUSE;
        fetch.last_rate = old_rate;
        fetch.no_faster_at = (rate >= old_rate / 4 * 3).then_some(fetch.origin);
        if can_return {
            fetch.origin = before;
        }
    }

    /// Moves a shunned fetch to the end of the chain if it shares a link with it. Returns whether it has done so.
    fn move_to_end(&mut self, id: u64, received: u64, now: Time) -> bool {
        let fetch = &self.fetches[&id];
        if self.may_serve(fetch, now) || self.isolated.contains_key(&fetch.holder.address) {
            return false;
        }
        let chain = || self.fetches.iter().filter(|(_, it)| it.digest == fetch.digest && self.may_serve(it, now));
        let rival = chain().find(|(_, it)| it.origin == fetch.origin && it.is_active(now) && it.trial.is_none());
        let Some((&rival, _)) = rival else { return false };
        let followers = self.followers(now);
        let mut free =
            chain().filter(|(_, it)| !followers.contains_key(&it.holder.address)).map(|it| Origin::Fetch(*it.0));
        let Some(end) = free.find(|end| !self.follows(*end, id)) else { return false };
        self.switch(id, end, received, now);
        // It may have to wait there until the chain has caught up.
        self.fetch_mut(id).next_trial = now + TRIAL_PAUSE;
        self.fetch_mut(rival).switched = now;
        true
    }

    fn referral(&self, id: u64, now: Time) -> Option<Referral> {
        let fetch = self.fetches.get(&id)?;
        let Fetch { holder, heard, .. } = self.get(fetch.origin)?;
        let expires = holder.clock.saturating_add(now.since(*heard).as_secs() + TICKET_SECONDS);
        let ticket = Secret::new(&holder.key).ok()?.ticket(TICKET_KIND, &fetch.digest, expires);
        Some(Referral { address: holder.address, fingerprint: holder.fingerprint.clone(), ticket })
    }
}

fn rate_since((time, bytes): (Time, u64), received: u64, now: Time) -> u64 {
    received.saturating_sub(bytes).saturating_mul(1000) / (now.since(time).as_millis() as u64).max(1)
}
