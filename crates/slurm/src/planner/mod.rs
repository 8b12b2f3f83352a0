//! Decides when allocations are requested, listed and cancelled. It knows no clock, file or process.
//!
//! Its driver passes a [`Census`] every few seconds, and then carries out [`Planner::next_action`] until there is none.
//! It stores the [`Holdings`] before each action, and passes the result of an action before it asks for the next.
//! A *kind* of allocation is one value of `--sbatch`, numbered from 0.

mod kind;
#[cfg(test)]
mod tests;

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::time::{Backoff, Time};
use serde::{Deserialize, Serialize};

pub use self::kind::Demand;
use self::kind::{Kind, MAX_UNUSED, PAUSES, is_obstacle};

/// While allocations start promptly, one may be pending, and one more for each worker that has connected within this time.
const RECENT: Duration = Duration::from_secs(30);

/// The time between two listings, which grows while nothing happens.
const LISTINGS: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));

/// A short gap between two batches does not cost an allocation its place in Slurm's queue.
const KEEP_UNNEEDED: Duration = Duration::from_secs(5);

/// No allocation is requested for an older census.
const FRESH: Duration = Duration::from_secs(10);

/// How long to wait for a silent master, for the worker of a running allocation, and for a lost request to show up.
const PATIENCE: Duration = Duration::from_secs(5 * 60);

/// A worker that takes none of the waiting jobs for this long makes room for a new allocation.
const USELESS_AFTER: Duration = Duration::from_secs(15);

/// The job id of an allocation.
pub type Id = u64;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    #[default]
    Waiting,
    /// It runs, but no master has had its worker yet.
    Starting,
    Serving,
    /// Its worker is gone.
    Ending,
}

/// A row of `squeue`.
#[derive(Clone, Debug, PartialEq)]
pub struct Listed {
    pub id: Id,
    pub phase: Phase,
    /// Its time limit.
    pub time: Option<Duration>,
    /// Why it waits.
    pub reason: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Allocation {
    pub phase: Phase,
    #[serde(default)]
    pub kind: usize,
    /// It has outdated options, exceeds the limit, or is of no use to the waiting jobs.
    pub is_unwanted: bool,
    /// It was cancelled, or told to end after its jobs.
    is_dismissed: bool,
    has_worked: bool,
    /// When it was requested, then when it started, and then when its worker connected.
    #[serde(skip)]
    since: Time,
    /// Whether a listing has shown it in Slurm's queue.
    #[serde(skip)]
    was_queued: bool,
    /// Since when its worker has been idle although jobs wait for its kind.
    #[serde(skip)]
    idle_since: Option<Time>,
}

impl Allocation {
    fn stays(&self) -> bool {
        !self.is_unwanted && !self.is_dismissed && self.phase != Phase::Ending
    }
}

/// What must survive a restart.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Holdings {
    pub allocations: SortedMap<Id, Allocation>,
    /// Whether Slurm may have one whose id was not heard.
    may_have_more: bool,
    /// The kind of the last request, which is taken for that of such an allocation.
    #[serde(default)]
    last_kind: usize,
}

impl Holdings {
    /// Whether Slurm surely has no allocation of ours.
    pub fn is_empty(&self) -> bool {
        self.allocations.is_empty() && !self.may_have_more
    }
}

/// What the masters say together.
#[derive(Clone, Debug, Default)]
pub struct Census {
    /// The demand for each kind.
    pub kinds: Vec<Demand>,
    /// The allocations whose workers are connected.
    pub workers: SortedMap<Id, Activity>,
}

#[derive(Clone, Copy, Debug)]
pub struct Activity {
    pub has_worked: bool,
    pub is_idle: bool,
}

pub enum Input {
    /// The owner allows this many allocations, and may have repaired something.
    Configured {
        most: usize,
        /// At least 1.
        kinds: usize,
        has_new_options: bool,
    },
    Census(Census),
    Submitted(Result<Id, String>),
    Listed(Result<Vec<Listed>, String>),
    /// Whether the worker has had a job, or the last words of an allocation that has failed.
    Examined(Id, Result<bool, String>),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    /// Request one of this kind.
    Submit(usize),
    List,
    /// Find out how it has ended, and remove its files.
    Examine(Id),
    /// Cancel it, unless it has started meanwhile. The next listing shows whether that has worked.
    Withdraw(Id),
    Cancel(Id),
    /// Tell its worker to end after its jobs.
    Retire(Id),
}

#[derive(Default)]
pub struct Planner {
    holdings: Holdings,
    most: usize,
    kinds: Vec<Kind>,
    counted_at: Time,
    /// Those that Slurm no longer lists.
    ended: Vec<Id>,
    /// Nothing is requested until a listing has succeeded.
    must_list: bool,
    list_at: Time,
    quiet_listings: u32,
    /// Until then, a request without an answer may still show up.
    doubt_until: Time,
    listing_error: Option<String>,
}

impl Planner {
    /// Continues with what was stored, at [`Time::ZERO`]. Pass [`Input::Configured`] first.
    pub fn new(holdings: Holdings) -> Planner {
        let doubt_until = if holdings.may_have_more { Time::ZERO + PATIENCE } else { Time::ZERO };
        Planner { holdings, doubt_until, must_list: true, ..Planner::default() }
    }

    pub fn holdings(&self) -> &Holdings {
        &self.holdings
    }

    /// What has last gone wrong, unless a new allocation has worked since.
    pub fn trouble(&self) -> Option<&str> {
        let of_kinds = self.kinds.iter().find_map(|kind| kind.obstacle.as_deref().or(kind.failure.as_deref()));
        self.listing_error.as_deref().or(of_kinds)
    }

    pub fn handle(&mut self, input: Input, now: Time) {
        match input {
            Input::Configured { most, kinds, has_new_options } => {
                self.most = most;
                self.kinds.resize_with(kinds, Kind::default);
                self.kinds.iter_mut().for_each(Kind::recover);
                self.holdings.last_kind = self.holdings.last_kind.min(kinds - 1);
                for held in self.holdings.allocations.values_mut() {
                    held.is_unwanted |= has_new_options;
                    held.kind = held.kind.min(kinds - 1);
                }
            }
            Input::Census(census) => self.count(&census, now),
            Input::Submitted(Ok(id)) => {
                let kind = self.holdings.last_kind;
                if self.kinds[kind].is_refused {
                    self.kinds[kind].recover();
                }
                self.holdings.allocations.insert(id, Allocation { kind, since: now, ..Allocation::default() });
                self.holdings.may_have_more = now < self.doubt_until;
                self.list_soon(now);
            }
            Input::Submitted(Err(error)) => {
                let kind = &mut self.kinds[self.holdings.last_kind];
                kind.fail(error, now);
                kind.is_refused = true;
                self.must_list = true;
                self.doubt_until = now + PATIENCE;
                self.list_at = now + PAUSES.first;
            }
            Input::Listed(listing) => {
                self.list_at = now + LISTINGS.pause(self.quiet_listings);
                self.quiet_listings = self.quiet_listings.saturating_add(1);
                self.must_list = listing.is_err();
                self.listing_error = listing.map(|rows| self.compare(&rows, now)).err();
            }
            Input::Examined(id, outcome) => self.forget(id, outcome, now),
        }
    }

    fn count(&mut self, census: &Census, now: Time) {
        for (index, kind) in self.kinds.iter_mut().enumerate() {
            kind.count(census.kinds.get(index).copied().unwrap_or_default(), now);
        }
        let mut has_lost_one = false;
        for (id, held) in self.holdings.allocations.iter_mut() {
            let Some(Activity { has_worked, is_idle }) = census.workers.get(id).copied() else {
                if held.phase == Phase::Serving {
                    held.phase = Phase::Ending;
                    has_lost_one = true;
                }
                continue;
            };
            if held.phase != Phase::Serving {
                held.phase = Phase::Serving;
                held.since = now;
                held.is_dismissed = false;
            }
            let kind = &mut self.kinds[held.kind];
            if has_worked && !held.has_worked {
                held.has_worked = true;
                kind.recover();
            }
            let leaves_jobs = is_idle && (kind.demand.jobs > 0 || kind.demand.has_failing);
            held.idle_since = leaves_jobs.then(|| held.idle_since.unwrap_or(now));
            if !held.is_unwanted && held.idle_since.is_some_and(|since| now.since(since) >= USELESS_AFTER) {
                held.is_unwanted = true;
                if !held.has_worked && kind.demand.jobs > 0 && kind.demand_since <= held.since {
                    kind.count_unused(*id, now);
                }
            }
        }
        if has_lost_one {
            self.list_soon(now);
        }
        self.counted_at = now;
        self.rebalance(now);
    }

    /// Keeps one kind from holding allocations at the expense of another.
    fn rebalance(&mut self, now: Time) {
        for held in self.holdings.allocations.values_mut().filter(|held| held.phase == Phase::Serving) {
            // Otherwise a backlog of CPU jobs would keep a GPU allocation alive.
            let kind = &self.kinds[held.kind];
            held.is_unwanted |= kind.demand.jobs == 0
                && now.since(kind.demand_since) >= PATIENCE
                && self.kinds[..held.kind].iter().any(|earlier| earlier.demand.jobs > 0);
        }
        let staying = self.holdings.allocations.iter().filter(|(_, held)| held.stays());
        if staying.count() < self.most {
            return;
        }
        let Some(fewest) = self.neediest(now).map(|kind| self.held_by(kind)) else { return };
        let counts = Vec::from_iter((0..self.kinds.len()).map(|kind| self.held_by(kind)));
        let spare = self.holdings.allocations.values_mut().filter(|held| {
            held.stays() && counts[held.kind] > fewest + 1 && (held.phase == Phase::Waiting || fewest == 0)
        });
        if let Some(held) = spare.max_by_key(|held| held.phase == Phase::Waiting) {
            held.is_unwanted = true;
        }
    }

    fn compare(&mut self, rows: &[Listed], now: Time) {
        let Holdings { allocations, may_have_more, last_kind } = &mut self.holdings;
        *may_have_more = now < self.doubt_until;
        self.ended = allocations.keys().copied().filter(|id| rows.iter().all(|row| row.id != *id)).collect();
        self.kinds.iter_mut().for_each(|kind| kind.obstacle = None);
        for Listed { id, phase, reason, .. } in rows {
            let held = allocations.entry(*id).or_insert(Allocation { kind: *last_kind, ..Allocation::default() });
            // The attempt to end it may have failed, so it is repeated.
            held.is_dismissed &= *phase == Phase::Ending;
            if held.phase == Phase::Waiting {
                held.was_queued = now.since(held.since) >= LISTINGS.first;
                if *phase != Phase::Waiting {
                    held.since = now;
                } else if is_obstacle(reason) && !held.is_unwanted {
                    self.kinds[held.kind].obstacle = Some(format!("Slurm will not start allocation {id}: {reason}"));
                }
            }
            if held.phase == Phase::Waiting || *phase == Phase::Ending {
                held.phase = *phase;
            }
        }
    }

    fn forget(&mut self, id: Id, outcome: Result<bool, String>, now: Time) {
        let Some(held) = self.holdings.allocations.remove(&id) else { return };
        let kind = &mut self.kinds[held.kind];
        match outcome {
            _ if held.is_dismissed || held.is_unwanted => {}
            Err(words) => kind.fail(format!("allocation {id} has failed: {words}"), now),
            Ok(true) if !held.has_worked => kind.recover(),
            // Jobs that have arrived since its start may have come too late for it.
            Ok(false) if !held.has_worked && kind.demand.jobs > 0 && kind.demand_since <= held.since => {
                kind.count_unused(id, now);
            }
            Ok(_) => {}
        }
    }

    fn list_soon(&mut self, now: Time) {
        self.quiet_listings = 0;
        if self.list_at <= now || self.list_at > now + LISTINGS.first {
            self.list_at = now + LISTINGS.first;
        }
    }

    /// What is to be done now.
    pub fn next_action(&mut self, now: Time) -> Option<Action> {
        if let Some(id) = self.ended.pop() {
            return Some(Action::Examine(id));
        }
        let wanted = if self.holdings.allocations.len() < self.most { self.neediest(now) } else { None };
        if now >= self.list_at && (!self.holdings.is_empty() || wanted.is_some() && self.must_list) {
            return Some(Action::List);
        }
        if let Some(kind) = wanted
            && !self.must_list
        {
            self.holdings.may_have_more = true;
            self.holdings.last_kind = kind;
            return Some(Action::Submit(kind));
        }
        self.dismiss_one(now)
    }

    fn in_phase(&self, kind: usize, phase: Phase) -> impl Iterator<Item = &Allocation> {
        let all = self.holdings.allocations.values();
        all.filter(move |held| held.kind == kind && held.phase == phase && !held.is_dismissed)
    }

    fn held_by(&self, kind: usize) -> usize {
        self.holdings.allocations.values().filter(|held| held.kind == kind && held.stays()).count()
    }

    /// How many allocations have yet to bring their worker.
    fn coming(&self, kind: usize) -> usize {
        self.in_phase(kind, Phase::Waiting).chain(self.in_phase(kind, Phase::Starting)).count()
    }

    /// Of the kinds that want another allocation, the one that has the fewest.
    fn neediest(&self, now: Time) -> Option<usize> {
        (0..self.kinds.len()).filter(|kind| self.wants_another(*kind, now)).min_by_key(|kind| self.held_by(*kind))
    }

    fn wants_another(&self, index: usize, now: Time) -> bool {
        let kind = &self.kinds[index];
        let in_phase = |phase| self.in_phase(index, phase);
        let is_healthy = (kind.failures == 0 || kind.is_refused) && kind.unused == 0 && kind.obstacle.is_none();
        // Growing step by step would wait in Slurm's queue once for each step.
        let most_coming = if is_healthy && in_phase(Phase::Waiting).any(|held| held.was_queued) {
            self.most
        } else {
            1 + in_phase(Phase::Serving).filter(|held| now.since(held.since) < RECENT).count()
        };
        // The next worker would not take the jobs either.
        let has_unused = in_phase(Phase::Serving).any(|held| !held.has_worked);
        let unexamined = in_phase(Phase::Ending).filter(|held| !held.has_worked).count();
        self.coming(index) < kind.demand.wanted.min(most_coming)
            && now.since(self.counted_at) < FRESH
            && now >= kind.paused_until
            && !has_unused
            && kind.unused + unexamined < MAX_UNUSED
    }

    fn dismiss_one(&mut self, now: Time) -> Option<Action> {
        let silence = now.since(self.counted_at);
        for index in 0..self.kinds.len() {
            let coming = self.coming(index);
            let kind = &mut self.kinds[index];
            if (coming == 0 || coming <= kind.demand.wanted && kind.unused < MAX_UNUSED) && silence < PATIENCE {
                kind.needed_at = now;
            }
        }
        let has_surplus = |kind: usize| now.since(self.kinds[kind].needed_at) >= KEEP_UNNEEDED;
        let allocations = &mut self.holdings.allocations;
        allocations.values_mut().filter(|held| held.stays()).skip(self.most).for_each(|held| held.is_unwanted = true);
        let choices = allocations.iter_mut().filter(|(_, held)| !held.is_dismissed).filter_map(|(id, held)| {
            let action = match held.phase {
                Phase::Waiting if held.is_unwanted || has_surplus(held.kind) => Action::Withdraw(*id),
                Phase::Starting if now.since(held.since) >= PATIENCE && silence < FRESH => Action::Cancel(*id),
                Phase::Starting | Phase::Serving if held.is_unwanted => Action::Retire(*id),
                _ => return None,
            };
            Some((*id, held, action))
        });
        // The newest has the worst place in Slurm's queue.
        let (_, held, action) = choices.max_by_key(|(id, ..)| *id)?;
        held.is_dismissed = true;
        match action {
            Action::Cancel(id) => {
                self.kinds[held.kind].fail(format!("allocation {id} has started, but its worker has not come"), now)
            }
            Action::Withdraw(_) => self.list_at = self.list_at.min(now + LISTINGS.first),
            _ => {}
        }
        Some(action)
    }
}
