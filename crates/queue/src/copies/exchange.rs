//! Sends and receives `COPY`. A request is answered when all its jobs are on the receiver's disk.

use std::time::Duration;

use mutirao_sorted::SortedSet;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{Effect, JobNumber, LogLevel};
use mutirao_wire::files::is_optional;
use mutirao_wire::text::counted;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, COPY_JOBS, COPY_ROOM, CopyAnswer, CopyRequest, JobCopy, JobId, JobStatus, MAX_MEMBERS, MAX_QUOTE,
    Original, ServerId, SetName, literal, quote,
};

use super::partner::{Flight, Partner, Push, Stage};
use super::{Copies, Elsewhere, Notice};
use crate::queue::{Merged, Queue};

/// The pause after a failed request while jobs wait for the partner.
const RETRY: Duration = Duration::from_millis(100);

/// A request that waits for the disk: first its new jobs are stored, then the states.
#[derive(Debug)]
pub(super) struct Incoming {
    reply: Reply,
    jobs: Vec<JobNumber>,
    /// The states that are not merged yet.
    states: Vec<(JobNumber, JobCopy)>,
    findings: Findings,
}

/// The fields `MISSING`, `INDIRECT` and `WANTED` of an answer.
#[derive(Debug, Default)]
struct Findings {
    missing: bool,
    indirect: Vec<JobId>,
    wanted: Vec<JobId>,
}

impl Copies {
    /// Sends a partner as many changes as fit into a line.
    pub(super) fn send(&mut self, id: &ServerId, queue: &mut Queue) {
        let mut flight = Flight::default();
        let mut jobs = Vec::new();
        let mut room = COPY_ROOM;
        let Some(partner) = self.partners.get_mut(id) else { return };
        let had_news = partner.has_news();
        while had_news
            && flight.forget.len() < COPY_JOBS / 4
            && let Some(job) = partner.forget.pop_first()
        {
            // Each character may need an escape.
            room -= 2 * job.as_str().len() + 3;
            flight.forget.push(job);
        }
        let unsent: Vec<JobNumber> =
            partner.unsent.iter().copied().take(if had_news { COPY_JOBS } else { 0 }).collect();
        let mut started = SortedSet::new();
        // Files do not name their receiver. So they wait for an answer that shows who is at the address.
        let is_confirmed = partner.their_session.is_some() && partner.failing.is_none();
        let mut must_confirm = false;
        for number in unsent {
            // A job that is given back must be parked before its primary is told that it waits.
            if self.unreviewed.contains(&number) {
                self.review(number, queue);
            }
            let Some(partner) = self.partners.get_mut(id) else { return };
            let Some(shared) = partner.jobs.get(&number).copied() else { continue };
            if partner.is_older && self.jobs[&number].is_newer {
                // An upgrade begins a new session, in which all jobs are sent again.
                partner.unsent.remove(&number);
                continue;
            }
            let Some(mut copy) = queue.copy_of(number, shared.lacks_spec, self.now) else { continue };
            copy.from_backup = self.jobs[&number].primary.as_ref() == Some(id);
            let has_files = |set: &&SetName| {
                copy.status.is_ended()
                    || queue.has_checkpoint(number)
                    || shared.lacks_spec && queue.options_of(number).is_some_and(|options| options.variables.is_some())
                    || (shared.lacks_spec || copy.revision.is_some()) && !is_optional(set.as_str())
            };
            let files = queue.options_of(number).and_then(|options| options.files.as_ref()).filter(has_files);
            if let Some(set) = files.filter(|_| shared.stage != Stage::Pushed) {
                if !is_confirmed {
                    must_confirm = true;
                    continue;
                }
                partner.set(number, Stage::Pushing);
                match partner.pushes.get_mut(set) {
                    Some(push) if !started.contains(set) => push.later.insert(number),
                    Some(push) => push.jobs.insert(number),
                    None => {
                        let to = partner.address.clone();
                        let jobs = [number].into();
                        partner.pushes.insert(set.clone(), Push { to: to.clone(), jobs, later: SortedSet::new() });
                        self.out.notice(Notice::Push { to, set: set.clone() });
                        started.insert(set.clone())
                    }
                };
                continue;
            }
            let is_partial = copy.fit();
            let Some(left) = room.checked_sub(copy.size()) else { break };
            room = left;
            if !is_partial {
                partner.set(number, Stage::Flying);
            }
            flight.jobs.push(number);
            jobs.push(copy);
        }
        let Some(partner) = self.partners.get_mut(id) else { return };
        if had_news && jobs.is_empty() && flight.forget.is_empty() && partner.failing.is_none() && !must_confirm {
            return;
        }
        self.seq += 1;
        let master = self.own_id.clone();
        let address = self.address.clone();
        let to = id.clone();
        let session = partner.session;
        let seq = self.seq;
        let forget = flight.forget.clone();
        let request =
            Box::new(literal!(CopyRequest { master, address, to, session, seq, knows_revisions: true, forget, jobs }));
        partner.flight = Some(flight);
        self.out.notice(Notice::Ask { to: partner.address.clone(), request });
    }

    /// The jobs whose files a [`Notice::Push`] must copy.
    pub fn jobs_to_push(&self, set: &SetName, to: &Address) -> Vec<JobNumber> {
        let pushes = self.partners.values().filter_map(|partner| partner.pushes.get(set));
        pushes.filter(|push| push.to == *to).flat_map(|push| push.jobs.iter().copied()).collect()
    }

    /// Takes the outcome of a [`Notice::Push`].
    pub fn pushed(&mut self, set: &SetName, to: &Address, result: Result<(), String>, now: Time) {
        self.now = now;
        let is_it = |partner: &Partner| partner.pushes.get(set).is_some_and(|push| push.to == *to);
        let Some((id, partner)) = self.partners.iter_mut().find(|(_, partner)| is_it(partner)) else { return };
        let Some(Push { jobs, later, .. }) = partner.pushes.remove(set) else { return };
        let stage = if result.is_ok() { Stage::Pushed } else { Stage::Dirty };
        jobs.difference(&later).for_each(|number| partner.advance(*number, Stage::Pushing, stage));
        for number in later.iter() {
            partner.advance(*number, Stage::Pushing, Stage::Dirty);
        }
        if let (id, Err(why)) = (id.clone(), result) {
            self.refused(&id, format!("its files cannot be copied: {why}"));
        }
    }

    /// Takes the outcome of a [`Notice::Ask`].
    pub fn answered(&mut self, id: &ServerId, answer: Option<Body>, queue: &mut Queue, now: Time) {
        self.now = now;
        let Some(partner) = self.partners.get_mut(id) else { return };
        let Some(flight) = partner.flight.take() else { return };
        let (answer, refusal) = match answer {
            Some(Body::CopyAnswer(answer)) if answer.master == *id => (Some(answer.clone()), answer.refused),
            Some(Body::CopyAnswer(_)) => (None, Some("another master has its address now".to_owned())),
            Some(Body::Error(error)) if !error.retry => (None, Some(error.detail)),
            _ => (None, None),
        };
        if answer.as_ref().is_some_and(|answer| answer.takes_newer == partner.is_older) {
            partner.is_older = !partner.is_older;
            self.unreviewed.extend(partner.jobs.keys());
        }
        let missing = answer.as_ref().is_some_and(|answer| answer.missing);
        let is_stored = answer.is_some() && refusal.is_none() && !missing;
        let indirect: SortedSet<JobNumber> =
            answer.iter().flat_map(|answer| &answer.indirect).filter_map(|job| queue.number(job)).collect();
        for number in &flight.jobs {
            partner.advance(*number, Stage::Flying, if is_stored { Stage::Synced } else { Stage::Dirty });
            // A backup sends a description only when its primary asks for that.
            let is_backup = self.jobs.get(number).is_some_and(|job| job.backups.contains(id));
            partner.jobs.entry(*number).and_modify(|job| {
                job.is_indirect = indirect.contains(number);
                job.lacks_spec = !is_stored && (job.lacks_spec || is_backup && missing);
            });
        }
        for number in answer.iter().flat_map(|answer| &answer.wanted).filter_map(|job| queue.number(job)) {
            partner.jobs.entry(number).and_modify(|job| job.lacks_spec = true);
            partner.set(number, Stage::Dirty);
        }
        if !is_stored {
            let is_shared = |job: &JobId| queue.number(job).is_some_and(|number| partner.jobs.contains_key(&number));
            let again: Vec<JobId> = flight.forget.into_iter().filter(|job| !is_shared(job)).collect();
            partner.forget.extend(again);
        }
        let since = partner.failing.map_or(now, |(since, _)| since);
        let pause = if partner.has_news() { RETRY } else { self.interval / 2 };
        partner.failing = answer.is_none().then_some((since, now + pause));
        let is_unreachable = answer.is_none() && since + self.timeout <= now;
        if std::mem::replace(&mut partner.is_unreachable, is_unreachable) != is_unreachable {
            self.unreviewed.extend(partner.jobs.keys());
        }
        if let Some(answer) = answer {
            self.hear(id, answer.session, answer.knows_revisions);
        }
        if let Some(why) = refusal {
            self.refused(id, why);
        }
        for number in flight.jobs {
            self.review(number, queue);
        }
    }

    fn refused(&mut self, id: &ServerId, why: String) {
        let Some(partner) = self.partners.get_mut(id).filter(|partner| partner.refusal.is_none()) else { return };
        let why = quote(&why, 2 * MAX_QUOTE);
        if !partner.is_lost {
            self.out.log_limited(LogLevel::Warn, "refused copies", format!("master {id} stores no copies: {why}"));
        }
        partner.refusal = Some((why, self.now + self.timeout));
        self.unreviewed.extend(partner.jobs.keys());
    }

    /// A partner has shown that it lives. After an absence or a restart it is told everything again.
    fn hear(&mut self, id: &ServerId, session: u64, knows_revisions: bool) {
        let Some(partner) = self.partners.get_mut(id) else { return };
        let was_lost = std::mem::take(&mut partner.is_lost);
        let is_new = partner.their_session.replace(session).is_some_and(|known| known != session);
        partner.heard = self.now;
        partner.ignores_revisions = !knows_revisions;
        if is_new {
            partner.their_seq = 0;
        }
        if was_lost || is_new {
            partner.failing = None;
            partner.is_unreachable = false;
            partner.refusal = None;
            partner.resend();
            for number in partner.jobs.keys() {
                self.jobs.entry(*number).and_modify(|job| job.is_contested = true);
            }
            self.unreviewed.extend(partner.jobs.keys());
        }
        if was_lost && !partner.jobs.is_empty() {
            self.out.log(
                LogLevel::Info,
                format!("master {id} is back; comparing {} with it", counted(partner.jobs.len() as u64, "job")),
            );
        }
    }

    /// Takes a request. Its address must be one that this master can call.
    pub fn asked(&mut self, reply: Reply, request: CopyRequest, queue: &mut Queue, now: Time) {
        self.now = now;
        let CopyRequest { master, address, to, session, seq, knows_revisions, forget, jobs, .. } = request;
        let known = self.partners.get(&master);
        if to != self.own_id || master == self.own_id {
            return self.answer(reply, &master, Err("the request is for another master"));
        } else if known.is_some_and(|partner| seq < partner.their_seq) {
            return self.answer(reply, &master, Err("a later request has arrived already"));
        } else if known.is_none() && self.partners.len() >= 2 * MAX_MEMBERS {
            return self.answer(reply, &master, Err("it shares jobs with too many masters"));
        }
        self.partner(&master, &address).address = address.clone();
        self.hear(&master, session, knows_revisions);
        self.partner(&master, &address).their_seq = seq;
        if let Some(Incoming { reply, .. }) = self.incoming.remove(&master) {
            self.out.push(Effect::Unanswered { reply });
        }
        for job in forget.iter() {
            self.forget(&master, job, queue);
        }
        self.follow(queue);
        let mut incoming = Incoming { reply, jobs: Vec::new(), states: Vec::new(), findings: Findings::default() };
        for mut copy in jobs {
            let is_new = queue.number(&copy.job_id).is_none();
            let is_lost = is_new && copy.from_backup && queue.may_have_lost(&copy.job_id);
            if let Some(spec) = copy.spec.take().filter(|_| is_lost || is_new && !copy.from_backup) {
                let origin = if is_lost { &self.own_id } else { &master };
                let job_id = copy.job_id.clone();
                let original = Original { master: origin.clone(), address: address.clone(), job_id, age: spec.age };
                if let Err(why) = queue.add_copy(original, spec, now) {
                    return self.answer(incoming.reply, &master, Err(&why));
                }
            }
            match queue.number(&copy.job_id).filter(|number| queue.has_copies(*number)) {
                Some(number) => {
                    if !copy.from_backup && queue.original(number).is_some_and(|it| it.master != master) {
                        incoming.findings.indirect.push(copy.job_id.clone());
                    }
                    incoming.jobs.push(number);
                    incoming.states.push((number, copy));
                }
                None if is_lost => incoming.findings.wanted.push(copy.job_id),
                None if copy.from_backup => _ = self.partner(&master, &address).forget.insert(copy.job_id),
                None => incoming.findings.missing = true,
            }
        }
        self.incoming.insert(master, incoming);
    }

    /// If a job that has just been stored came back after a restore, makes its sender its backup again. That one may be
    /// running it, so it stays parked until its state is merged.
    pub(super) fn take_back(&mut self, number: JobNumber, queue: &Queue) {
        let Some(original) = queue.original(number).filter(|original| original.master == self.own_id) else { return };
        let senders = self.partners.iter_mut().filter(|(_, partner)| partner.address == original.address);
        let Some((backup, partner)) = senders.max_by_key(|(_, partner)| partner.heard) else { return };
        self.jobs.entry(number).and_modify(|job| job.backups.push(backup.clone()));
        partner.share(number, Stage::Dirty, false);
        partner.jobs.entry(number).and_modify(|job| job.runs = true);
        let text = format!("master {backup} returns jobs that are newer than the stored state of this master");
        self.out.log_limited(LogLevel::Warn, "returned jobs", text);
    }

    /// Removes a copy on the word of its primary.
    fn forget(&mut self, from: &ServerId, id: &JobId, queue: &mut Queue) {
        let Some((number, job)) = queue.number(id).and_then(|it| Some((it, self.jobs.get(&it)?))) else { return };
        if job.primary.as_ref() != Some(from) {
            return;
        }
        // A new session makes the other masters that count on this copy send the job again.
        for partner in job.also_from.iter().filter(|id| *id != from) {
            self.seq += 1;
            self.partners.entry(partner.clone()).and_modify(|partner| partner.session = self.seq);
        }
        queue.remove_copy(number, self.now);
    }

    /// Takes each waiting request as far as the disk allows.
    pub(super) fn store_incoming(&mut self, queue: &mut Queue) {
        let is_stored = |jobs: &[JobNumber], queue: &Queue| -> Result<bool, String> {
            // A job that is gone was refused by the disk, unless it was simply too old to keep.
            let mut kept = jobs.iter().filter(|number| queue.has(**number) || queue.is_failing());
            kept.try_fold(true, |all, number| Ok(queue.is_stored(*number).map_err(str::to_owned)? && all))
        };
        for (id, mut incoming) in std::mem::take(&mut self.incoming) {
            if is_stored(&incoming.jobs, queue) == Ok(true) {
                for (number, copy) in incoming.states.drain(..) {
                    self.merge(&id, number, copy, queue);
                    self.reported(number, &id, queue);
                }
            }
            match is_stored(&incoming.jobs, queue) {
                Ok(false) => _ = self.incoming.insert(id, incoming),
                Ok(true) => self.answer(incoming.reply, &id, Ok(incoming.findings)),
                Err(why) => self.answer(incoming.reply, &id, Err(&format!("its disk refuses to write: {why}"))),
            }
        }
    }

    fn merge(&mut self, from: &ServerId, number: JobNumber, mut copy: JobCopy, queue: &mut Queue) {
        let (Some(job), Some(partner)) = (self.jobs.get_mut(&number), self.partners.get_mut(from)) else { return };
        if partner.ignores_revisions {
            // It has got the job after the change, since a job that it has cannot be changed.
            copy.revision = queue.revision(number);
        }
        job.is_newer |= copy.revision.is_some();
        if copy.status == JobStatus::Running {
            job.elsewhere.get_or_insert_with(|| Elsewhere {
                master: from.clone(),
                age: Duration::ZERO,
                noted: self.now,
            });
        } else {
            job.elsewhere.take_if(|attempt| attempt.master == *from);
        }
        let is_primary = job.primary.as_ref() == Some(from);
        if !copy.from_backup && !is_primary && !job.also_from.contains(from) {
            job.also_from.push(from.clone());
        }
        if copy.from_backup && !is_primary {
            if !job.backups.contains(from) {
                job.backups.insert(0, from.clone());
                partner.forget.remove(&job.id);
                partner.share(number, Stage::Dirty, false);
            }
            job.is_unclaimed = false;
            partner.jobs.entry(number).and_modify(|job| job.runs = copy.status == JobStatus::Running);
            // More may follow, and the other jobs should wait for that.
            self.starting = self.starting.map(|until| until.max(self.now + self.interval));
        }
        // Of two results the backup's counts, because it may have reported it while the primary was away. Once the
        // primary has that, its word counts. Two masters that are each other's backup go by their ids.
        let is_synced = partner.is_synced(number);
        let wins_tie = match (copy.from_backup, is_primary) {
            (true, _) => true,
            (_, true) => is_synced,
            _ => !job.backups.contains(from) || *from < self.own_id,
        };
        match queue.merge(number, copy, wins_tie, self.now) {
            // An older state may be on its way to the sender.
            Merged::Taken => self.tell_all(number, Some(from).filter(|_| is_synced)),
            Merged::Ahead if is_synced => partner.set(number, Stage::Dirty),
            _ => {}
        }
        self.review(number, queue);
    }

    /// The error in `outcome` says why the request is refused.
    fn answer(&mut self, reply: Reply, to: &ServerId, outcome: Result<Findings, &str>) {
        let session = self.partners.get(to).map_or(0, |partner| partner.session);
        let refused = outcome.as_ref().err().map(|why| (*why).to_owned());
        let Findings { missing, indirect, wanted } = outcome.unwrap_or_default();
        let answer = literal!(CopyAnswer {
            master: self.own_id.clone(),
            session,
            missing,
            indirect,
            wanted,
            takes_newer: true,
            knows_revisions: true,
            refused
        });
        self.out.answer(reply, Body::CopyAnswer(Box::new(answer)));
    }
}
