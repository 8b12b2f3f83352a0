//! Keeps jobs with `COPIES` 2 on two masters, so that the loss of one disk loses nothing.
//!
//! The master that has sent a job to another one is its *primary* there, and the receiver is its *backup*. Both send
//! each other every change (`exchange`), and the queue merges them. For each job, [`Copies::review`] applies these
//! rules:
//!
//! - While its primary lives, a copy is parked. When the primary has been silent for the timeout, the job runs here.
//!   When the primary is back, the job is parked again; an attempt that has begun here goes on.
//! - In a lab, a job that runs at a silent master stays parked for longer, the older its attempt is.
//! - A job that may run here has one usable backup. A former backup keeps its copy until the new one has stored it.
//! - A state is reported only when the other master has it too. If no other master can be used, it is reported all the
//!   same, but no job is accepted.
//! - A job with an option that version 0.1 would ignore has no such master as its backup. If only those are there, a
//!   new one is refused.
//! - A master that was restored from an older copy of its state takes the jobs that it lacks back from their backups.
//! - After a restart, jobs wait until their backups have reported, or would have if they lived.
//! - In a group of three or more, no job starts while this master hears no `majority`.
//!
//! Only the primary of a copy is stored. Everything else follows from who is heard, so in a group of two, masters that
//! are cut off from each other both run a job.
//!
//! Inputs are the changes of the queue, requests, answers and ticks. [`Copies::step`] must follow each of them.

mod exchange;
mod majority;
mod partner;
#[cfg(test)]
mod tests;

use std::time::Duration;

use exchange::Incoming;
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::{Config, JobNumber, LogLevel, Outbox, StateMachine};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Address, BEING_COPIED, CopyRequest, JobId, ServerId, SetName};
use partner::{Partner, Stage};

use super::queue::{Numbers, Queue};

/// The most jobs that one step reviews because a partner has come or gone. The next step follows a millisecond later.
const REVIEW_BATCH: usize = 2000;

/// Why a job with a newer option gets no backup.
const ONLY_OLDER: &str = "the other masters have an older version, which would ignore some of its options";

/// What [`Copies`] needs from the node.
#[derive(Debug)]
pub enum Notice {
    /// Call [`Copies::step`].
    Due,
    /// Send this, and pass the outcome to [`Copies::answered`].
    Ask { to: Address, request: Box<CopyRequest> },
    /// Copy these files, and pass the outcome to [`Copies::pushed`].
    Push { to: Address, set: SetName },
}

/// The other masters that have a job.
#[derive(Debug)]
struct Holders {
    id: JobId,
    /// It has an option that version 0.1 would ignore.
    is_newer: bool,
    primary: Option<ServerId>,
    /// The last one is the current backup.
    backups: Vec<ServerId>,
    /// Other masters that have sent it too. That happens when two masters have run it at the same time.
    also_from: Vec<ServerId>,
    /// It was restored from the disk, and no backup has reported it or stored it since.
    is_unclaimed: bool,
    /// The other master has not reported it since this one was cut off from the majority.
    awaits_report: bool,
    /// A master that shares it has been out of touch with this one.
    is_contested: bool,
    /// The attempt that another master has last said it runs.
    elsewhere: Option<Elsewhere>,
}

/// An attempt at another master, which had run for `age` at the time `noted`.
#[derive(Debug)]
struct Elsewhere {
    master: ServerId,
    age: Duration,
    noted: Time,
}

/// See the documentation of the module.
#[derive(Debug)]
pub struct Copies {
    own_id: ServerId,
    /// The address of this master for others.
    address: Address,
    interval: Duration,
    timeout: Duration,
    /// Numbers requests and sessions. It is larger after each restart.
    seq: u64,
    jobs: SortedMap<JobNumber, Holders>,
    partners: SortedMap<ServerId, Partner>,
    incoming: SortedMap<ServerId, Incoming>,
    /// The masters that may become backups, the best first.
    candidates: Vec<(ServerId, Address)>,
    /// Until when restored jobs wait for their backups.
    starting: Option<Time>,
    /// When to look for a backup again, while a job has none.
    lacking: Option<Time>,
    majority: majority::Majority,
    /// The jobs that wait for an attempt at a silent master, and until when.
    awaited: SortedMap<JobNumber, Time>,
    unreviewed: SortedSet<JobNumber>,
    /// The time of the last step or tick.
    now: Time,
    out: Outbox<Notice>,
}

impl Copies {
    /// Takes charge of the jobs that the queue has restored.
    pub fn new(own_id: ServerId, config: &Config, queue: &mut Queue, now: Time) -> Copies {
        let mut copies = Copies {
            own_id,
            address: Address::of(config.bind),
            interval: config.interval,
            timeout: config.timeout,
            seq: u64::from(queue.boot()) << 32,
            jobs: SortedMap::new(),
            partners: SortedMap::new(),
            incoming: SortedMap::new(),
            candidates: Vec::new(),
            starting: None,
            lacking: None,
            awaited: SortedMap::new(),
            majority: majority::Majority::default(),
            unreviewed: SortedSet::new(),
            now,
            out: Outbox::default(),
        };
        for number in queue.take_changed() {
            copies.starting = Some(now + config.timeout + config.interval);
            copies.track(number, true, queue);
            copies.review(number, queue);
        }
        copies
    }

    /// Sets the address of this master, and the masters that may become backups.
    pub fn set_masters(&mut self, own: Address, candidates: Vec<(ServerId, Address)>) {
        for (id, address) in &candidates {
            self.partners.entry(id.clone()).and_modify(|partner| partner.address = address.clone());
        }
        self.address = own;
        self.candidates = candidates;
    }

    /// The master that the next job is copied to. `is_newer`: the job has an option that version 0.1 would ignore. The
    /// error says why there is none.
    pub fn next_backup(&self, is_newer: bool) -> Result<&(ServerId, Address), String> {
        let is_usable = |id| self.partners.get(id).is_none_or(|it: &Partner| it.is_usable_for(is_newer));
        let usable = self.candidates.iter().filter(|(id, _)| is_usable(id));
        let best = usable.min_by_key(|(id, _)| self.partners.get(id).is_some_and(|it| it.failing.is_some()));
        best.ok_or_else(|| {
            let refusal = |(id, _): &(ServerId, Address)| Some((id.clone(), self.partners.get(id)?.refusal.as_ref()?));
            match self.candidates.iter().find_map(refusal) {
                Some((id, (why, _))) => format!("master {id} stores no copies: {why}"),
                None if is_newer && self.next_backup(false).is_ok() => ONLY_OLDER.to_owned(),
                None => "no other master of this group is ALIVE".to_owned(),
            }
        })
    }

    /// Where else a job is stored, as a clause for people. `None` if it has no copies.
    pub fn describe(&self, number: JobNumber) -> Option<String> {
        let job = self.jobs.get(&number)?;
        let other = job.primary.as_ref().or(job.backups.last());
        if let Some(id) = other.filter(|id| self.is_held(number) && self.partners[*id].is_lost) {
            return Some(format!("master {id} has it too, but does not answer"));
        }
        let taken = job.primary.as_ref().map(|id| format!("it was taken over from master {id}; ")).unwrap_or_default();
        Some(match (self.living_primary(job), self.usable_backup(job)) {
            (Some(id), _) => format!("it is a copy of a job of master {id}"),
            (_, Some(id)) if self.partners[id].is_synced(number) => format!("{taken}master {id} has a copy"),
            (_, Some(id)) => format!("{taken}{BEING_COPIED} to master {id}"),
            _ => format!("{taken}it has no current copy: {}", self.next_backup(job.is_newer).err().unwrap_or_default()),
        })
    }

    /// Whether a job is on its way to a second master that answers.
    pub fn is_copying(&self, number: JobNumber) -> bool {
        let job = self.jobs.get(&number).filter(|job| self.living_primary(job).is_none());
        job.and_then(|job| self.usable_backup(job)).is_some_and(|id| !self.partners[id].is_synced(number))
    }

    /// Another master that has this job, and would go on with it unchanged after a `RETRY`.
    pub fn holder_without_revisions(&self, number: JobNumber) -> Option<&ServerId> {
        let job = self.jobs.get(&number)?;
        job.primary.iter().chain(&job.backups).find(|id| self.partners[*id].ignores_revisions)
    }

    /// Whether a job of this master was restored, and no other master is known to have had it.
    pub fn is_unconfirmed(&self, number: JobNumber) -> bool {
        self.jobs.get(&number).is_some_and(|job| job.is_unclaimed && job.primary.is_none())
    }

    /// Whether changes of jobs are on their way to another master.
    pub fn is_sending(&self) -> bool {
        let is_busy = |partner: &Partner| {
            let is_flying = partner.flight.as_ref().is_some_and(|flight| !flight.jobs.is_empty());
            is_flying || !partner.unsent.is_empty() || !partner.pushes.is_empty()
        };
        self.partners.values().any(|partner| partner.is_usable() && is_busy(partner))
    }

    /// Follows the queue, and sends what is due.
    pub fn step(&mut self, queue: &mut Queue, now: Time) {
        self.now = now;
        self.follow(queue);
        self.store_incoming(queue);
        self.follow(queue);
        if self.lacking.take_if(|due| *due <= now).is_some() {
            match self.next_backup(false) {
                Ok(_) => self.unreviewed.extend(self.jobs.keys()),
                Err(_) => self.lacking = Some(now + self.interval),
            }
        }
        for _ in 0..REVIEW_BATCH {
            let Some(number) = self.unreviewed.first().copied() else { break };
            self.review(number, queue);
        }
        let is_due = |partner: &Partner| partner.next_request(self.interval).is_some_and(|due| due <= now);
        let due: Vec<ServerId> = self.partners.iter().filter(|(_, it)| is_due(it)).map(|(id, _)| id.clone()).collect();
        for id in due.iter() {
            self.send(id, queue);
        }
    }

    fn follow(&mut self, queue: &mut Queue) {
        for number in queue.take_changed() {
            if !queue.has(number) {
                self.untrack(number);
            } else if let Some(job) = self.jobs.get_mut(&number) {
                job.is_newer |= queue.revision(number).is_some();
                self.tell_all(number, None);
            } else {
                self.track(number, false, queue);
                self.take_back(number, queue);
            }
            self.review(number, queue);
        }
    }

    fn track(&mut self, number: JobNumber, is_restored: bool, queue: &Queue) {
        // A job that this master has taken back after a restore names this master as its origin.
        let original = queue.original(number).filter(|original| original.master != self.own_id);
        if let Some(original) = original {
            let stage = if is_restored { Stage::Dirty } else { Stage::Synced };
            self.partner(&original.master, &original.address).share(number, stage, false);
        }
        let id = queue.id(number);
        let primary = original.map(|original| original.master.clone());
        let begun = primary.clone().zip(queue.age_if_begun(number, self.now));
        self.jobs.insert(
            number,
            Holders {
                id,
                is_newer: queue.copy_of(number, true, self.now).and_then(|it| it.spec).is_some_and(|it| it.is_newer()),
                primary,
                backups: Vec::new(),
                also_from: Vec::new(),
                is_unclaimed: is_restored,
                awaits_report: false,
                is_contested: false,
                elsewhere: begun.map(|(master, age)| Elsewhere { master, age, noted: self.now }),
            },
        );
    }

    fn untrack(&mut self, number: JobNumber) {
        self.dismiss_backups(number, 0);
        if let Some(partner) = self.jobs.remove(&number).and_then(|job| self.partners.get_mut(&job.primary?)) {
            partner.unshare(number);
        }
    }

    /// Tells the backups of a job to forget it, except for the last `kept` ones.
    fn dismiss_backups(&mut self, number: JobNumber, kept: usize) {
        let Some(job) = self.jobs.get_mut(&number) else { return };
        for id in job.backups.drain(..job.backups.len().saturating_sub(kept)) {
            self.partners.entry(id).and_modify(|partner| {
                partner.unshare(number);
                partner.forget.insert(job.id.clone());
            });
        }
    }

    /// Has the state of a job sent to all masters that have it, except to the one that it came from.
    fn tell_all(&mut self, number: JobNumber, source: Option<&ServerId>) {
        let Some(job) = self.jobs.get(&number) else { return };
        for id in job.primary.iter().chain(&job.backups).filter(|id| Some(*id) != source) {
            self.partners.entry(id.clone()).and_modify(|partner| partner.set(number, Stage::Dirty));
        }
    }

    fn partner(&mut self, id: &ServerId, address: &Address) -> &mut Partner {
        self.partners.entry(id.clone()).or_insert_with(|| {
            self.seq += 1;
            Partner::new(address.clone(), self.seq, self.now)
        })
    }

    fn living_primary<'j>(&self, job: &'j Holders) -> Option<&'j ServerId> {
        // A primary that was downgraded and restored cannot take such a job back.
        let can_run = |partner: &Partner| !(partner.is_lost || job.is_newer && partner.is_older);
        job.primary.as_ref().filter(|id| can_run(&self.partners[*id]))
    }

    fn usable_backup<'j>(&self, job: &'j Holders) -> Option<&'j ServerId> {
        job.backups.last().filter(|id| self.partners[*id].is_usable_for(job.is_newer))
    }

    /// Gives a job a usable backup if there is one, preferably one that has had it before.
    fn find_backup(&mut self, number: JobNumber) {
        let job = &self.jobs[&number];
        let is_newer = job.is_newer;
        let former = job.backups.iter().find(|id| self.partners[*id].is_usable_for(is_newer)).cloned();
        let chosen = former.or_else(|| {
            let (id, address) = self.next_backup(is_newer).ok()?.clone();
            let job_id = self.jobs[&number].id.clone();
            let partner = self.partner(&id, &address);
            partner.forget.remove(&job_id);
            partner.share(number, Stage::Dirty, true);
            Some(id)
        });
        match (chosen, self.jobs.get_mut(&number)) {
            (Some(chosen), Some(job)) => {
                job.backups.retain(|id| *id != chosen);
                job.backups.push(chosen);
            }
            _ => _ = self.lacking.get_or_insert(self.now + self.interval),
        }
    }

    /// Applies the rules of the module to one job. Doing that again changes nothing.
    fn review(&mut self, number: JobNumber, queue: &mut Queue) {
        self.unreviewed.remove(&number);
        let Some(job) = self.jobs.get(&number) else { return };
        let primary = self.living_primary(job).cloned();
        let waits = primary.is_none() && job.is_unclaimed && self.starting.is_some();
        let is_held = self.is_held(number);
        // A job that no other master has yet can be copied without harm.
        let may_move = !is_held || (job.primary.is_none() && job.backups.is_empty() && !job.is_unclaimed);
        let lacks_backup = primary.is_none() && !waits && self.usable_backup(job).is_none();
        if job.primary.is_some() {
            queue.limit_numbers(number, Numbers::Even);
        } else if job.is_contested || lacks_backup && queue.is_accepted(number) {
            queue.limit_numbers(number, Numbers::Odd);
        }
        if lacks_backup && may_move {
            self.find_backup(number);
        }
        let other = match &primary {
            Some(id) => Some(id).filter(|id| self.partners[*id].is_usable()),
            None => self.usable_backup(&self.jobs[&number]),
        };
        let is_synced = other.map(|id| self.partners[id].is_synced(number));
        let is_indirect = other.is_some_and(|id| self.partners[id].jobs[&number].is_indirect);
        if is_synced == Some(true) {
            if !is_indirect {
                self.dismiss_backups(number, usize::from(primary.is_none()));
            }
            self.jobs.entry(number).and_modify(|job| job.is_unclaimed &= job.primary.is_some());
        }
        let job = &self.jobs[&number];
        let is_new = job.primary.is_none() && !queue.is_accepted(number);
        let is_turned_down = !job.backups.is_empty() && job.backups.iter().all(|id| self.partners[id].is_older);
        if is_new && job.is_newer && is_turned_down && is_synced.is_none() && queue.is_stored(number) == Ok(true) {
            queue.refuse_uncopied(number, ONLY_OLDER, self.now);
            return self.untrack(number);
        }
        queue.set_uncopied(number, waits || !is_synced.unwrap_or(!is_new), self.now);
        let runs = |id: &&ServerId| !self.partners[*id].is_lost && self.partners[*id].jobs[&number].runs;
        self.awaited.remove(&number);
        if let Some(Elsewhere { master, age, noted }) = &job.elsewhere
            && let Some(silent) = self.partners.get(master).filter(|partner| partner.is_lost)
        {
            let until = silent.heard + queue.patience.before_repeating(*age + silent.heard.since(*noted));
            if self.now < until {
                self.awaited.insert(number, until);
                return queue.park(number, Some(master));
            }
        }
        match primary.as_ref().or(job.backups.iter().find(runs)) {
            None if !waits && !is_held => queue.unpark(number, self.now),
            responsible => queue.park(number, responsible),
        }
    }
}

impl StateMachine for Copies {
    type Notice = Notice;

    fn deadline(&self) -> Option<Time> {
        let partners = self.partners.values().flat_map(|partner| {
            let lost = (!partner.is_lost).then(|| partner.heard + self.timeout);
            [lost, partner.refusal.as_ref().map(|(_, until)| *until), partner.next_request(self.interval)]
        });
        let reviews = (!self.unreviewed.is_empty()).then_some(Time::ZERO);
        let awaited = self.awaited.values().min().copied();
        let first =
            partners.chain([self.starting, self.majority.rejoining, self.lacking, reviews, awaited]).flatten().min()?;
        Some(first.max(self.now + Duration::from_millis(1)))
    }

    fn tick(&mut self, now: Time) {
        if self.deadline().is_none_or(|due| due > now) {
            return;
        }
        self.now = now;
        if self.starting.take_if(|until| *until <= now).is_some() {
            self.unreviewed.extend(self.jobs.keys());
        }
        if self.majority.rejoining.take_if(|until| *until <= now).is_some() {
            self.unreviewed.extend(self.jobs.keys());
        }
        self.unreviewed.extend(self.awaited.iter().filter(|(_, until)| **until <= now).map(|(number, _)| *number));
        self.awaited.retain(|_, until| now < *until);
        for (id, partner) in &mut self.partners {
            let is_lost = !partner.is_lost && partner.heard + self.timeout <= now;
            partner.is_lost |= is_lost;
            if is_lost && !partner.jobs.is_empty() {
                // The new session tells the partner that its jobs may have been started here.
                self.seq += 1;
                partner.session = self.seq;
                let taken =
                    partner.jobs.keys().filter(|number| self.jobs[*number].primary.as_ref() == Some(id)).count();
                let silence = Seconds(self.timeout);
                let own = partner.jobs.len() - taken;
                let consequence = if self.majority.is_missing {
                    format!("{} jobs with copies wait, because this master hears no majority", taken + own)
                } else {
                    format!(
                        "this master continues with {taken} of its jobs, and looks for another backup for {own} jobs"
                    )
                };
                let text = format!("master {id} has been silent for {silence} s: {consequence}");
                self.out.log(LogLevel::Warn, text);
            }
            if is_lost | partner.refusal.take_if(|(_, until)| *until <= now).is_some() {
                self.unreviewed.extend(partner.jobs.keys());
            }
        }
        // If such a partner comes back, the new session makes it list what it still has.
        self.partners.retain(|id, it| {
            let is_idle = it.jobs.is_empty() && it.pushes.is_empty() && it.flight.is_none();
            !(it.is_lost && is_idle && !self.incoming.contains_key(id))
        });
        self.out.notice(Notice::Due);
    }

    fn excuse(&mut self, lost: Duration, now: Time) {
        self.partners.values_mut().for_each(|partner| partner.heard = (partner.heard + lost).min(now));
        self.starting = self.starting.map(|until| until + lost);
        self.majority.rejoining = self.majority.rejoining.map(|until| until + lost);
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Notice>> {
        Some(&mut self.out)
    }

    fn check_invariants(&self) {
        for (number, job) in self.jobs.iter().take(256) {
            let is_shared = |id| self.partners.get(id).is_some_and(|it: &Partner| it.jobs.contains_key(number));
            assert!(job.primary.iter().chain(&job.backups).all(is_shared), "{job:?}");
            assert!(job.backups.iter().all(|id| Some(id) != job.primary.as_ref()), "{job:?}");
        }
        let mut shared = self.partners.values().flat_map(|partner| partner.jobs.keys().take(256));
        assert!(shared.all(|number| self.jobs.contains_key(number)), "partners share only jobs that are tracked");
    }
}
