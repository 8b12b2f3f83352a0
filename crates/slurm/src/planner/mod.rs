//! Decides when allocations are requested, listed and cancelled. It knows no clock, file or process.
//!
//! Its driver passes a [`Census`] every few seconds, and then carries out [`Planner::next_action`] until there is none.
//! It stores the [`Holdings`] before each action, and passes the result of an action before it asks for the next.

#[cfg(test)]
mod tests;

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::time::{Backoff, Time};
use serde::{Deserialize, Serialize};

/// One allocation may wait, and one more for each worker that has come within `RECENT`, up to this number.
const MAX_WAITING: usize = 4;
const RECENT: Duration = Duration::from_secs(30);

/// The time between two listings, which grows while nothing happens.
const LISTINGS: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));
const PAUSES: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(30 * 60));

/// A short gap between two batches does not cost an allocation its place in Slurm's queue.
const KEEP_UNNEEDED: Duration = Duration::from_secs(5);

/// No allocation is requested for an older census.
const FRESH: Duration = Duration::from_secs(10);

/// How long to wait for a silent master, for the worker of a running allocation, and for a lost request to show up.
const PATIENCE: Duration = Duration::from_secs(5 * 60);

/// After this many allocations that have left the same jobs waiting, no more are requested for them. The first may
/// have ended just when they came.
const MAX_UNUSED: usize = 2;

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
    /// It has earlier options, or is one too many.
    pub is_unwanted: bool,
    /// It was cancelled, or told to end after its jobs.
    is_dismissed: bool,
    has_worked: bool,
    /// When it started, and later when its worker came.
    #[serde(skip)]
    since: Time,
}

/// What must survive a restart.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Holdings {
    pub allocations: SortedMap<Id, Allocation>,
    /// Whether Slurm may have one whose id was not heard.
    may_have_more: bool,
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
    /// The waiting jobs that an allocation could run, and how many allocations they would fill.
    pub jobs: u64,
    pub wanted: usize,
    /// The allocations whose workers are connected, each with whether it has had a job.
    pub workers: SortedMap<Id, bool>,
}

pub enum Input {
    /// The owner allows this many allocations, and may have repaired something.
    Configured {
        most: usize,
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
    Submit,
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
    census: Census,
    counted_at: Time,
    /// When all waiting allocations were last needed.
    needed_at: Time,
    /// Those that Slurm no longer lists.
    ended: Vec<Id>,
    /// Nothing is requested until a listing has succeeded.
    must_list: bool,
    list_at: Time,
    quiet_listings: u32,
    /// Until then, a request without an answer may still show up.
    doubt_until: Time,
    failures: u32,
    paused_until: Time,
    /// How many allocations have stayed idle since the number of waiting jobs last changed.
    unused: usize,
    failure: Option<String>,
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
        self.listing_error.as_deref().or(self.failure.as_deref())
    }

    pub fn handle(&mut self, input: Input, now: Time) {
        match input {
            Input::Configured { most, has_new_options } => {
                self.most = most;
                self.holdings.allocations.values_mut().for_each(|held| held.is_unwanted |= has_new_options);
                self.recover();
            }
            Input::Census(census) => self.count(census, now),
            Input::Submitted(Ok(id)) => {
                self.holdings.allocations.insert(id, Allocation::default());
                self.holdings.may_have_more = now < self.doubt_until;
                self.list_soon(now);
            }
            Input::Submitted(Err(error)) => {
                self.fail(error, now);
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

    fn count(&mut self, census: Census, now: Time) {
        let mut has_new_work = false;
        let mut has_lost_one = false;
        for (id, held) in self.holdings.allocations.iter_mut() {
            if let Some(has_worked) = census.workers.get(id) {
                if held.phase != Phase::Serving {
                    held.phase = Phase::Serving;
                    held.since = now;
                    held.is_dismissed = false;
                }
                has_new_work |= *has_worked && !held.has_worked;
                held.has_worked |= has_worked;
            } else if held.phase == Phase::Serving {
                held.phase = Phase::Ending;
                has_lost_one = true;
            }
        }
        if has_new_work {
            self.recover();
        }
        if has_lost_one {
            self.list_soon(now);
        }
        if census.jobs != self.census.jobs {
            self.unused = 0;
        }
        self.census = census;
        self.counted_at = now;
    }

    fn compare(&mut self, rows: &[Listed], now: Time) {
        let Holdings { allocations, may_have_more } = &mut self.holdings;
        *may_have_more = now < self.doubt_until;
        self.ended = allocations.keys().copied().filter(|id| rows.iter().all(|row| row.id != *id)).collect();
        for row in rows {
            let held = allocations.entry(row.id).or_default();
            // The attempt to end it may have failed, so it is repeated.
            held.is_dismissed &= row.phase == Phase::Ending;
            if held.phase == Phase::Waiting || row.phase == Phase::Ending {
                held.phase = row.phase;
                held.since = now;
            }
        }
    }

    fn forget(&mut self, id: Id, outcome: Result<bool, String>, now: Time) {
        let Some(held) = self.holdings.allocations.remove(&id) else { return };
        match outcome {
            _ if held.is_dismissed || held.is_unwanted => {}
            Err(words) => self.fail(format!("allocation {id} has failed: {words}"), now),
            Ok(true) if !held.has_worked => self.recover(),
            Ok(false) if !held.has_worked && self.census.jobs > 0 => {
                self.unused += 1;
                if self.unused >= MAX_UNUSED {
                    self.fail(format!("allocation {id} has stayed idle, although jobs waited that seemed to fit"), now);
                }
            }
            Ok(_) => {}
        }
    }

    fn fail(&mut self, failure: String, now: Time) {
        // Allocations that fail together count once.
        if now >= self.paused_until {
            self.paused_until = now + PAUSES.pause(self.failures);
            self.failures = self.failures.saturating_add(1);
        }
        self.failure = Some(failure);
    }

    fn recover(&mut self) {
        self.failures = 0;
        self.unused = 0;
        self.paused_until = Time::ZERO;
        self.failure = None;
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
        let wants_another = self.wants_another(now);
        if now >= self.list_at && (!self.holdings.is_empty() || wants_another && self.must_list) {
            return Some(Action::List);
        }
        if wants_another && !self.must_list {
            self.holdings.may_have_more = true;
            return Some(Action::Submit);
        }
        self.dismiss_one(now)
    }

    fn in_phase(&self, phase: Phase) -> impl Iterator<Item = &Allocation> {
        self.holdings.allocations.values().filter(move |held| held.phase == phase && !held.is_dismissed)
    }

    /// How many allocations have yet to bring their worker.
    fn coming(&self) -> usize {
        self.in_phase(Phase::Waiting).chain(self.in_phase(Phase::Starting)).count()
    }

    fn wants_another(&self, now: Time) -> bool {
        let recent = self.in_phase(Phase::Serving).filter(|held| now.since(held.since) < RECENT).count();
        // The next worker would not take the jobs either.
        let has_unused = self.in_phase(Phase::Serving).any(|held| !held.has_worked);
        let unexamined = self.in_phase(Phase::Ending).filter(|held| !held.has_worked).count();
        self.holdings.allocations.len() < self.most
            && self.coming() < self.census.wanted.min(1 + recent).min(MAX_WAITING)
            && now.since(self.counted_at) < FRESH
            && now >= self.paused_until
            && !has_unused
            && self.unused + unexamined < MAX_UNUSED
    }

    fn dismiss_one(&mut self, now: Time) -> Option<Action> {
        let silence = now.since(self.counted_at);
        if self.coming() <= self.census.wanted && silence < PATIENCE {
            self.needed_at = now;
        }
        let has_surplus = now.since(self.needed_at) >= KEEP_UNNEEDED;
        let allocations = &mut self.holdings.allocations;
        let staying = allocations.values_mut().filter(|held| !held.is_unwanted && held.phase != Phase::Ending);
        staying.skip(self.most).for_each(|held| held.is_unwanted = true);
        let choices = allocations.iter_mut().filter(|(_, held)| !held.is_dismissed).filter_map(|(id, held)| {
            let action = match held.phase {
                Phase::Waiting if held.is_unwanted || has_surplus => Action::Withdraw(*id),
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
            Action::Cancel(id) => self.fail(format!("allocation {id} has started, but its worker has not come"), now),
            Action::Withdraw(_) => self.list_at = self.list_at.min(now + LISTINGS.first),
            _ => {}
        }
        Some(action)
    }
}
