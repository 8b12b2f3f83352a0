//! Since when jobs have waited, and so when this master is short and when a guest must make room.
//!
//! A lane has waited since its oldest job has, but no longer than it has been seen waiting. A job that comes back from
//! a failed attempt or from the disk is older than its wait.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::ServerId;
use mutirao_wire::slots::{Standing, Want};
use mutirao_wire::time::Time;

use super::{Lane, Waiting};

/// A lane that has waited this long is short. Less would borrow for queues that empty by themselves.
const SHORT_AFTER: Duration = Duration::from_millis(25);

/// The same for a lane that shrinks quickly.
const SHRINKING_SHORT_AFTER: Duration = Duration::from_millis(75);

/// The same for jobs that are known to be slow. The first quick job of a burst has time to correct that.
const SLOW_SHORT_AFTER: Duration = Duration::from_millis(5);

/// For this long after a borrowed slot was used, a lane is short at once, so that a chain of bursts waits only once.
const WARM_FOR: Duration = Duration::from_secs(1);

/// The shortest time between two looks at the queue, and what each lane adds to it.
const LOOK_EVERY: Duration = Duration::from_millis(5);
const LOOK_PER_LANE: Duration = Duration::from_micros(20);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Watched {
    first_seen: Time,
    since: Time,
    count: u64,
    /// The highest count since it was first seen.
    peak: u64,
    is_slow: bool,
    has_home: bool,
    except: Vec<ServerId>,
    person: Option<Standing>,
    /// It stays short until it is empty.
    is_short: bool,
}

impl Watched {
    fn short_at(&self) -> Time {
        let shrinks = self.count * 4 <= self.peak * 3;
        let wait = match (self.is_slow, shrinks) {
            (true, _) => SLOW_SHORT_AFTER,
            (false, true) => SHRINKING_SHORT_AFTER,
            (false, false) => SHORT_AFTER,
        };
        self.since + wait
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Shortage {
    lanes: SortedMap<Lane, Watched>,
    /// The earliest time of the next look, unless one is urgent.
    not_before: Time,
    /// When the next look is due.
    pub(super) due: Option<Time>,
    /// The next look must come before the node rests.
    pub(super) is_urgent: bool,
    warm_until: Time,
}

impl Shortage {
    /// Notes that the queue may have changed. `has_jobs`: some wait.
    #[inline]
    pub(super) fn changed(&mut self, has_jobs: bool) {
        if has_jobs || !self.lanes.is_empty() {
            self.due = Some(self.due.map_or(self.not_before, |due| due.min(self.not_before)));
        }
    }

    /// Notes that a borrowed slot is used.
    pub(super) fn warm(&mut self, now: Time) {
        self.warm_until = now + WARM_FOR;
    }

    /// Takes all lanes with waiting jobs.
    pub(super) fn look(&mut self, all: Vec<Waiting>, grace: Duration, now: Time) {
        let mut before = std::mem::take(&mut self.lanes);
        for Waiting { lane, count, since, is_slow, has_home, except, person } in all {
            let new = Watched {
                first_seen: now,
                since: now,
                count,
                peak: count,
                is_slow,
                has_home,
                except: Vec::new(),
                person: None,
                is_short: false,
            };
            let mut watched = before.remove(&lane).unwrap_or(new);
            watched.since = since.max(watched.first_seen);
            watched.count = count;
            watched.is_slow = is_slow;
            watched.has_home = has_home;
            watched.except = except;
            watched.person = person;
            watched.peak = watched.peak.max(count);
            watched.is_short |= watched.short_at() <= now || now < self.warm_until;
            self.lanes.insert(lane, watched);
        }
        let becomes_short = self.lanes.values().filter(|it| !it.is_short).map(Watched::short_at);
        let becomes_overdue = self.lanes.values().map(|it| it.since + grace).filter(|due| *due > now);
        self.due = becomes_short.chain(becomes_overdue).min();
        self.not_before = now + LOOK_EVERY + LOOK_PER_LANE * u32::try_from(self.lanes.len()).unwrap_or(u32::MAX);
        self.is_urgent = false;
    }

    /// The workers that must not get the jobs of a lane.
    pub(super) fn except(&self, lane: &Lane) -> &[ServerId] {
        self.lanes.get(lane).map_or(&[], |it| &it.except)
    }

    /// The person who is next among those whose jobs a want stands for, and who can use all workers that it allows.
    pub(super) fn neediest(&self, want: &Want) -> Option<&Standing> {
        let lanes = self.short().filter(|(lane, _)| lane.method == want.method && lane.needs == want.needs);
        let people = lanes.filter_map(|(lane, _)| Some((self.except(lane).len(), self.lanes[lane].person.as_ref()?)));
        people.min_by_key(|(excepted, person)| (*excepted, person.load())).map(|(_, person)| person)
    }

    pub(super) fn has_home(&self, lane: &Lane) -> bool {
        self.lanes.get(lane).is_some_and(|watched| watched.has_home)
    }

    /// The lanes for which slots are borrowed, each with the number of its jobs.
    pub(super) fn short(&self) -> impl Iterator<Item = (&Lane, u64)> {
        self.lanes.iter().filter(|(lane, it)| it.is_short && !lane.is_local).map(|(lane, it)| (lane, it.count))
    }

    /// The lanes that have waited for the grace time, each with that wait.
    pub(super) fn overdue(&self, grace: Duration, now: Time) -> impl Iterator<Item = (&Lane, Duration)> {
        let waits = self.lanes.iter().map(move |(lane, it)| (lane, now.since(it.since)));
        waits.filter(move |(_, waited)| *waited >= grace)
    }

    /// The process did not run for `lost`. Results may wait in its sockets, so nobody is stopped for that time.
    pub(super) fn excuse(&mut self, lost: Duration) {
        for watched in self.lanes.values_mut() {
            watched.first_seen = watched.since + lost;
            watched.since = watched.first_seen;
        }
    }
}
