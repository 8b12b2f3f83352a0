//! How one kind of work has fared on each worker, own or borrowed, and which workers get more of it.
//!
//! A kind of work is the jobs of one method, user and batch. Nothing here concerns other work, and nothing is stored.
//! Commands without a batch are *loose*. They count as a batch once many are open together, as after `submit --file`.
//!
//! ```text
//!   untested ── a job succeeds ──> proved: a failure here is the job's own
//!      │ a job fails
//!      v
//!   doubted ── three in a row ──> avoided, for a growing pause
//!      └────────────────────────────┴── no other worker does better ──> excused: the failures were the jobs' own
//! ```
//!
//! A worker that cannot start a job at all is *unfit*. It is avoided without any comparison, and never excused.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::attempts::{Admission, Reach};
use mutirao_wire::ServerId;
use mutirao_wire::time::{Backoff, Time};

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// After this many failures in a row a worker is avoided.
const AVOIDED_AFTER: u32 = 3;

/// After this many, a proved worker is doubted again, unless jobs have failed on another proved one too.
const RELAPSES_AFTER: u32 = 5;

/// How many untested workers may repeat a job that has failed: own ones, and borrowed ones.
const MAX_TRIALS: [usize; 2] = [2, 1];

/// How long undecided jobs wait for a borrowed slot. A lender with a free one offers it within a round trip.
const OFFERED_WITHIN: Duration = Duration::from_millis(500);

/// How long they wait for a first own worker, which may be reconnecting after a restart.
const CONNECTED_WITHIN: Duration = seconds(2);

/// How long they wait for an untested worker that is busy with other work.
const FREED_WITHIN: Duration = seconds(10);

/// How long they wait for a proved worker that is gone, instead of failing on one that is clearly broken.
const BACK_WITHIN: Duration = seconds(60);

/// A batch that gets new jobs after this long without any is a new run, whose command may have been edited.
const NEW_RUN_AFTER: Duration = seconds(2);

/// This many open loose commands count as a batch, until the next run.
const BATCH_FROM: u64 = 8;

/// How long after its last failure a worker is reported.
const REPORTED_FOR: Duration = seconds(900);

/// With more workers than this, those that are not avoided are forgotten.
const MAX_PLACES: usize = 16_384;

/// How an attempt has failed on a worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Fault {
    /// The job or the worker may be the cause.
    #[default]
    Unclear,
    /// The worker lacks what the job needs, or cannot reach its files.
    Unfit,
    /// Its disk is full.
    Full,
    /// The setup of the job has failed there.
    Setup,
    /// It does not see a dataset that stays in place.
    Dataset,
}

impl Fault {
    const fn pauses(self) -> Backoff {
        match self {
            Fault::Unclear => Backoff::new(seconds(10), seconds(600)),
            Fault::Unfit => Backoff::new(seconds(30), seconds(600)),
            Fault::Setup => Backoff::new(seconds(2), seconds(600)),
            Fault::Full | Fault::Dataset => Backoff::new(seconds(2), seconds(15)),
        }
    }
}

/// A worker on which an attempt has failed, as the node knows it.
#[derive(Clone, Debug)]
pub struct Site<'a> {
    pub worker: &'a ServerId,
    pub name: String,
    /// The name of its owner, if it is borrowed.
    pub owner: Option<String>,
}

impl Site<'_> {
    /// `w1`, or `w1 of beta`.
    pub(super) fn label(&self) -> String {
        self.owner.as_ref().map_or_else(|| self.name.clone(), |owner| format!("{} of {owner}", self.name))
    }
}

/// What is known about a worker since a job has failed there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Trouble {
    pub(super) name: String,
    pub(super) label: String,
    pub(super) error: String,
    pub(super) fault: Fault,
    /// The failures since its last success, without those that have turned out to be the jobs' own.
    pub(super) streak: u32,
    failed_at: Time,
    is_borrowed: bool,
    /// Whether any of its failures was unclear.
    is_doubted: bool,
    /// Whether undecided jobs may be waiting that have failed here.
    has_doubts: bool,
    is_excused: bool,
    /// Until then it gets no job that a worker could not start.
    pub(super) paused_until: Option<Time>,
    /// Whether it gets no other job of this work either during that pause.
    pub(super) is_avoided: bool,
    pauses: u32,
    /// Since when no other worker runs anything that could decide its failures.
    alone_since: Option<Time>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Place {
    is_proved: bool,
    /// How long its last attempt took.
    took: Duration,
    trouble: Option<Box<Trouble>>,
}

impl Place {
    fn streak(&self) -> u32 {
        self.trouble.as_ref().map_or(0, |trouble| trouble.streak)
    }
}

/// What a review needs to know about the rest of the node.
pub(super) struct Prospects<'a> {
    /// The workers that run jobs of this work, each with the age of its oldest attempt.
    pub(super) running: &'a SortedMap<ServerId, Duration>,
    /// The own workers that could run it.
    pub(super) own: &'a [ServerId],
    pub(super) may_borrow: bool,
    pub(super) has_undecided: bool,
}

/// The workers of one kind of work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Places {
    /// Whether its jobs belong together, so that one says something about the next.
    pub(super) is_batch: bool,
    pub(super) is_loose: bool,
    pub(super) deliveries: super::slow_links::Deliveries,
    pub(super) unseen: super::datasets::Unseen,
    pub(super) footprint: super::footprint::Footprint,
    pub(super) durations: super::time_left::Durations,
    pub(super) software: super::software::Software,
    /// How many of its jobs have not ended.
    pub(super) open: u64,
    /// How many have succeeded as isolated guests since none was open.
    pub(super) done_by_guests: u64,
    table: SortedMap<ServerId, Place>,
    pub(super) has_failures: bool,
    /// A job has succeeded, or has run much longer than the failures took.
    is_promising: bool,
    /// The first proved worker on which a job has failed, and whether there is a second one.
    failed_though_proved: Option<(ServerId, bool)>,
    /// The untested workers that repeat a job now, and how many have failed one. Indexed like [`MAX_TRIALS`].
    trials: [Vec<ServerId>; 2],
    failed_trials: [usize; 2],
    /// When its last attempt ended.
    active_at: Time,
}

impl Admission for Places {
    fn admits(&self, reach: Reach, worker: &ServerId, is_borrowed: bool) -> bool {
        let trouble = self.trouble(worker);
        match reach {
            _ if trouble.is_some_and(|it| it.is_avoided) => false,
            Reach::Anywhere => !self.deliveries.withheld_from.contains(worker),
            Reach::Home => true,
            Reach::Unstarted => trouble.is_none_or(|it| it.paused_until.is_none()),
            Reach::Undecided => self.may_decide(worker, is_borrowed),
        }
    }
}

impl Places {
    pub(super) fn new(is_batch: bool, is_command: bool) -> Places {
        Places { is_batch, is_loose: is_command && !is_batch, ..Places::default() }
    }

    /// Call it before a job is added or tried again on request.
    #[inline]
    pub(super) fn expect_job(&mut self, now: Time) {
        if self.open == 0 {
            self.done_by_guests = 0;
            self.deliveries = Default::default();
            self.software = Default::default();
        }
        if self.open == 0 && now.since(self.active_at) >= NEW_RUN_AFTER {
            if self.is_batch {
                *self = Places::new(!self.is_loose, self.is_loose);
            } else if self.is_loose {
                self.is_promising = false;
                self.table.values_mut().for_each(|place| place.is_proved = false);
            }
        }
        self.is_batch |= self.is_loose && self.open + 1 >= BATCH_FROM;
    }

    pub(super) fn trouble(&self, worker: &ServerId) -> Option<&Trouble> {
        self.table.get(worker)?.trouble.as_deref()
    }

    fn troubles(&self) -> impl Iterator<Item = (&ServerId, &Place, &Trouble)> {
        self.table.iter().filter_map(|(worker, place)| Some((worker, place, place.trouble.as_deref()?)))
    }

    fn troubles_mut(&mut self) -> impl Iterator<Item = (&ServerId, &mut Trouble)> {
        self.table.iter_mut().filter_map(|(worker, place)| Some((worker, place.trouble.as_deref_mut()?)))
    }

    /// How long the last attempt took on a worker, if that is proved.
    pub(super) fn proof(&self, worker: &ServerId) -> Option<Duration> {
        self.table.get(worker).filter(|place| place.is_proved).map(|place| place.took)
    }

    /// The last failure on these workers, if the work has failed on two of them and succeeded on none.
    pub(super) fn common_trouble(&self, workers: &[ServerId]) -> Option<&Trouble> {
        let troubles = workers.iter().filter_map(|worker| self.trouble(worker));
        let failing = troubles.filter(|it| it.streak > 0 && !(it.fault == Fault::Unclear && it.is_excused));
        let is_common = failing.clone().count() >= 2 && workers.iter().all(|worker| self.proof(worker).is_none());
        if is_common { failing.max_by_key(|it| it.failed_at) } else { None }
    }

    pub(super) fn proved(&self) -> impl Iterator<Item = &ServerId> {
        self.table.iter().filter(|(_, place)| place.is_proved).map(|(worker, _)| worker)
    }

    fn has_proof(&self) -> bool {
        self.proved().next().is_some()
    }

    fn is_failing(&self, worker: &ServerId) -> bool {
        self.trouble(worker).is_some_and(|it| it.streak >= AVOIDED_AFTER && it.fault == Fault::Unclear)
    }

    /// Whether an attempt on this worker would show who is to blame for a failure elsewhere.
    fn may_decide(&self, worker: &ServerId, is_borrowed: bool) -> bool {
        if !self.is_batch {
            // A loose command that has failed on a helper gets the attempt that it would have had without help.
            return !(self.is_failing(worker) || self.is_loose && is_borrowed);
        }
        let kind = usize::from(is_borrowed);
        let left = MAX_TRIALS[kind].saturating_sub(self.failed_trials[kind]);
        let has_room = self.is_promising || self.trials[kind].len() < left && !self.trials[kind].contains(worker);
        self.proof(worker).is_some() || left > 0 && has_room && !self.trouble(worker).is_some_and(|it| it.is_doubted)
    }

    /// An undecided job starts on this worker.
    pub(super) fn repeats(&mut self, worker: &ServerId, is_borrowed: bool) {
        let kind = usize::from(is_borrowed);
        if self.proof(worker).is_none() && !self.trials[kind].contains(worker) {
            self.trials[kind].push(worker.clone());
        }
    }

    fn place(&mut self, worker: &ServerId) -> &mut Place {
        if self.table.len() >= MAX_PLACES {
            self.table.retain(|_, place| place.trouble.as_ref().is_some_and(|it| it.is_avoided || it.has_doubts));
        }
        self.table.entry(worker.clone()).or_default()
    }

    /// Notes a success. Returns whether it shows that the undecided failures on this worker were the jobs' own.
    /// `is_whole`: the job cannot have resumed from a checkpoint.
    #[inline]
    pub(super) fn succeeded(&mut self, worker: &ServerId, took: Duration, is_whole: bool, now: Time) -> bool {
        if !self.is_batch && !self.is_loose && !self.has_failures {
            return false;
        }
        self.active_at = now;
        self.is_promising = true;
        self.deliveries.note_success();
        if self.is_batch && is_whole {
            self.durations.add(took);
        }
        let place = self.place(worker);
        let was_proved = std::mem::replace(&mut place.is_proved, true);
        place.took = took;
        let mut decides = false;
        if let Some(trouble) = &mut place.trouble {
            // After a pause, somebody may have repaired it.
            decides = std::mem::take(&mut trouble.has_doubts) && (trouble.is_avoided || trouble.pauses == 0);
            trouble.streak = 0;
            trouble.is_avoided = false;
        }
        // It may still be unfit for some jobs.
        place.trouble.take_if(|it| it.fault == Fault::Unclear || it.paused_until.is_none());
        if !was_proved && self.has_failures {
            self.troubles_mut().for_each(|(_, trouble)| trouble.is_excused = false);
        }
        decides
    }

    /// Notes a failure of a job that has waited with this reach. Returns whether the worker is avoided from now on.
    pub(super) fn failed(
        &mut self,
        site: &Site<'_>,
        (fault, error): (Fault, &str),
        reach: Reach,
        took: Duration,
        now: Time,
    ) -> bool {
        self.active_at = now;
        self.has_failures = true;
        let is_unclear = fault == Fault::Unclear;
        for (trials, failed) in self.trials.iter_mut().zip(&mut self.failed_trials) {
            let ended = trials.extract_if(.., |it| it == site.worker).count();
            *failed += if is_unclear { ended } else { 0 };
        }
        let mut may_relapse = false;
        if is_unclear && self.proof(site.worker).is_some() {
            let (first, has_second) = self.failed_though_proved.get_or_insert_with(|| (site.worker.clone(), false));
            *has_second |= first != site.worker;
            may_relapse = !*has_second;
        }
        let is_batch = self.is_batch;
        let place = self.place(site.worker);
        place.took = took;
        let trouble = place.trouble.get_or_insert_default();
        trouble.name.clone_from(&site.name);
        trouble.label = site.label();
        trouble.is_borrowed = site.owner.is_some();
        error.clone_into(&mut trouble.error);
        trouble.fault = fault;
        trouble.failed_at = now;
        trouble.is_doubted |= is_unclear;
        // One job that can start nowhere must not keep the others away each time it is tried.
        let is_news = is_unclear || reach != Reach::Unstarted;
        trouble.streak = trouble.streak.saturating_add(is_news.into());
        let is_failing = trouble.streak >= AVOIDED_AFTER;
        if is_unclear && if is_batch { may_relapse && trouble.streak >= RELAPSES_AFTER } else { is_failing } {
            place.is_proved = false;
        }
        let avoids = match is_unclear {
            true => is_failing && !place.is_proved && !trouble.is_excused,
            false => is_news && (is_failing || is_batch && !place.is_proved),
        };
        if (avoids || !is_unclear) && trouble.paused_until.is_none() {
            trouble.paused_until = Some(now + fault.pauses().pause(trouble.pauses));
            trouble.pauses = trouble.pauses.saturating_add(1);
        }
        avoids && !std::mem::replace(&mut trouble.is_avoided, true)
    }

    /// A job that has failed on this worker waits for a decision.
    pub(super) fn doubt(&mut self, worker: &ServerId) {
        self.place(worker).trouble.get_or_insert_default().has_doubts = true;
    }

    /// A job that had failed on this worker has now failed on a proved one.
    pub(super) fn acquit(&mut self, worker: &ServerId) {
        let trouble = self.table.get_mut(worker).and_then(|place| place.trouble.as_deref_mut());
        if let Some(trouble) = trouble.filter(|it| it.fault == Fault::Unclear) {
            trouble.streak = trouble.streak.saturating_sub(1);
            trouble.is_avoided &= trouble.streak >= AVOIDED_AFTER;
        }
    }

    /// Forgets the failures of a worker. Returns whether it had any.
    pub(super) fn resume(&mut self, worker: &ServerId) -> bool {
        let had_any = self.table.get_mut(worker).and_then(|place| place.trouble.take()).is_some();
        if had_any {
            self.failed_trials = [0; 2];
        }
        had_any
    }

    /// Ends the pauses that are over. Returns whether another review has to follow.
    pub(super) fn end_pauses(&mut self, now: Time) -> bool {
        let mut is_pending = false;
        for (_, trouble) in self.troubles_mut() {
            trouble.paused_until.take_if(|until| *until <= now);
            trouble.is_avoided &= trouble.paused_until.is_some();
            is_pending |= trouble.paused_until.is_some() || trouble.has_doubts;
        }
        is_pending
    }

    /// Excuses the workers whose failures no other worker can decide, and returns them.
    pub(super) fn review(&mut self, prospects: &Prospects<'_>, now: Time) -> Vec<ServerId> {
        self.trials.iter_mut().for_each(|trials| trials.retain(|worker| prospects.running.contains_key(worker)));
        self.troubles_mut().for_each(|(_, trouble)| trouble.has_doubts &= prospects.has_undecided);
        let longest = self.troubles().map(|(_, place, _)| place.took).max().unwrap_or_default();
        self.is_promising |= prospects.running.values().any(|age| *age > 2 * longest + seconds(1));
        let doubted = self.troubles().filter(|(.., it)| it.has_doubts || it.is_avoided && it.fault == Fault::Unclear);
        let doubted = doubted.map(|(worker, _, it)| (worker.clone(), self.patience(worker, it, longest, prospects)));
        let doubted = Vec::from_iter(doubted);
        let mut excused = Vec::new();
        for (worker, patience) in &doubted {
            let trouble = self.place(worker).trouble.get_or_insert_default();
            trouble.alone_since = patience.and(trouble.alone_since.or(Some(now)));
            if patience.zip(trouble.alone_since).is_some_and(|(patience, since)| since + patience <= now) {
                trouble.is_excused = true;
                trouble.has_doubts = false;
                trouble.is_avoided &= trouble.fault != Fault::Unclear;
                trouble.alone_since = None;
                excused.push(worker.clone());
            }
        }
        // The next jobs may be good ones, so the workers are compared anew.
        if excused.len() == doubted.len() && !excused.is_empty() {
            self.troubles_mut().filter(|(_, it)| it.is_excused).for_each(|(_, trouble)| trouble.streak = 0);
        }
        excused
    }

    /// How long the failures of a worker stay undecided from now on. `None`: until another worker has decided them.
    fn patience(
        &self,
        worker: &ServerId,
        trouble: &Trouble,
        longest: Duration,
        Prospects { running, own, may_borrow, .. }: &Prospects<'_>,
    ) -> Option<Duration> {
        // In a batch of long jobs, the user should not wait for the first success to hear of a wrong input.
        if !trouble.is_borrowed && running.get(worker).is_some_and(|age| *age > 2 * longest + FREED_WITHIN) {
            return Some(Duration::ZERO);
        }
        let is_proved = |other: &ServerId| self.proof(other).is_some();
        if running.keys().any(|other| other != worker && (is_proved(other) || !self.is_failing(other))) {
            return None;
        }
        let judges = || own.iter().filter(|other| *other != worker && self.may_decide(other, false));
        if judges().any(|other| trouble.is_borrowed || is_proved(other)) {
            return None;
        }
        Some(if trouble.is_excused {
            Duration::ZERO
        } else if self.is_batch && self.has_proof() && self.is_failing(worker) {
            BACK_WITHIN
        } else if judges().next().is_some() {
            FREED_WITHIN
        } else if own.is_empty() {
            CONNECTED_WITHIN
        } else if *may_borrow {
            OFFERED_WITHIN
        } else {
            Duration::ZERO
        })
    }

    /// The workers on which this work fails, while it works elsewhere or may.
    pub(super) fn broken(&self, now: Time) -> impl Iterator<Item = (&ServerId, &Trouble)> {
        let has_proof = self.is_batch && self.has_failures && self.has_proof();
        let is_broken = move |place: &Place, it: &Trouble| match it.fault {
            Fault::Unclear => !place.is_proved && !it.is_excused && (has_proof || place.streak() >= AVOIDED_AFTER),
            Fault::Unfit | Fault::Full | Fault::Setup | Fault::Dataset => true,
        };
        let recent = self.troubles().filter(move |(.., it)| it.streak > 0 && now.since(it.failed_at) < REPORTED_FOR);
        recent.filter(move |(_, place, it)| is_broken(place, it)).map(|(worker, _, trouble)| (worker, trouble))
    }
}
