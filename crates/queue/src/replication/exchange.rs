//! Sends and receives `COPY` requests, which replicate jobs. A request is answered once the receiver has persisted all
//! its jobs.
//!
//! A *partner* is another master that shares jobs with this one. A job's *primary* is the master that sends its
//! replica, and its *backup* is the master that stores the replica. A *parked* job is not scheduled here.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{Effect, JobNumber, LogLevel};
use mutirao_wire::files::is_optional;
use mutirao_wire::text::counted;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, COPY_MAX_BYTES, COPY_MAX_JOBS, CopyAnswer, CopyRequest, JobCopy, JobId, JobStatus, MAX_MEMBERS,
    MAX_QUOTE, Original, ServerId, SetName, quote,
};

use super::partner::{PendingCopyRequest, PendingPush, ReplicationPartner, SyncStage};
use super::{RemoteAttempt, ReplicationNotice, Replicator};
use crate::queue::{MergeResult, Queue};

/// The delay before a failed request is retried, if there are changes to send.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A received `COPY` request that is being persisted: first its new jobs, then the job states.
#[derive(Debug)]
pub(super) struct IncomingRequest {
    reply: Reply,
    jobs: Vec<JobNumber>,
    /// The job states that have not been merged yet.
    states: Vec<(JobNumber, JobCopy)>,
    fields: CopyAnswerFields,
}

/// The fields `MISSING`, `INDIRECT` and `WANTED` of an answer.
#[derive(Debug, Default)]
struct CopyAnswerFields {
    missing: bool,
    indirect: Vec<JobId>,
    wanted: Vec<JobId>,
}

impl Replicator {
    /// Sends a partner as many pending changes as fit in one message.
    pub(super) fn send(&mut self, id: &ServerId, queue: &mut Queue) {
        let mut in_flight = PendingCopyRequest::default();
        let mut jobs = Vec::new();
        let mut remaining_bytes = COPY_MAX_BYTES;
        let Some(partner) = self.partners.get_mut(id) else { return };
        let had_changes = partner.has_unsent_changes();
        while had_changes
            && in_flight.forget.len() < COPY_MAX_JOBS / 4
            && let Some(job) = partner.forget.pop_first()
        {
            // Assume the worst case, in which every character is escaped.
            remaining_bytes -= 2 * job.as_str().len() + 3;
            in_flight.forget.push(job);
        }
        let unsent: Vec<JobNumber> =
            partner.unsent.iter().copied().take(if had_changes { COPY_MAX_JOBS } else { 0 }).collect();
        let mut started = BTreeSet::new();
        // A file transfer goes to an address without checking which master is there. So send files only once an answer
        // has confirmed that this partner is at the address.
        let is_confirmed = partner.remote_session.is_some() && partner.failing.is_none();
        let mut must_confirm = false;
        for number in unsent {
            // Review the job first. If its original master is taking it back, scheduling it here must stop before that
            // master is told that the job is waiting.
            if self.unreviewed.contains(&number) {
                self.review(number, queue);
            }
            let Some(partner) = self.partners.get_mut(id) else { return };
            let Some(shared) = partner.jobs.get(&number).copied() else { continue };
            let Some(mut replica) = queue.replica_of(number, shared.lacks_spec, self.now) else { continue };
            replica.from_backup = self.jobs[&number].primary.as_ref() == Some(id);
            let has_files = |set: &&SetName| {
                replica.status.is_ended()
                    || queue.has_checkpoint(number)
                    || shared.lacks_spec && queue.options_of(number).is_some_and(|options| options.variables.is_some())
                    || (shared.lacks_spec || replica.revision.is_some()) && !is_optional(set.as_str())
            };
            let files = queue.options_of(number).and_then(|options| options.files.as_ref()).filter(has_files);
            if let Some(set) = files.filter(|_| shared.stage != SyncStage::Pushed) {
                if !is_confirmed {
                    must_confirm = true;
                    continue;
                }
                partner.set_stage(number, SyncStage::Pushing);
                match partner.pushes.get_mut(set) {
                    Some(push) if !started.contains(set) => push.needs_repush.insert(number),
                    Some(push) => push.jobs.insert(number),
                    None => {
                        let to = partner.address.clone();
                        let jobs = [number].into();
                        partner
                            .pushes
                            .insert(set.clone(), PendingPush { to: to.clone(), jobs, needs_repush: BTreeSet::new() });
                        self.out.notice(ReplicationNotice::PushFiles { to, set: set.clone() });
                        started.insert(set.clone())
                    }
                };
                continue;
            }
            let is_partial = replica.shrink_to_limit();
            let Some(left) = remaining_bytes.checked_sub(replica.size()) else { break };
            remaining_bytes = left;
            if !is_partial {
                partner.set_stage(number, SyncStage::InFlight);
            }
            in_flight.jobs.push(number);
            jobs.push(replica);
        }
        let Some(partner) = self.partners.get_mut(id) else { return };
        if had_changes && jobs.is_empty() && in_flight.forget.is_empty() && partner.failing.is_none() && !must_confirm {
            return;
        }
        self.seq += 1;
        let master = self.own_id.clone();
        let address = self.address.clone();
        let to = id.clone();
        let session = partner.session;
        let seq = self.seq;
        let forget = in_flight.forget.clone();
        let protocol = mutirao_wire::Protocol::OWN;
        let request = Box::new(CopyRequest { master, address, protocol, to, session, seq, forget, jobs });
        partner.in_flight = Some(in_flight);
        self.out.notice(ReplicationNotice::SendRequest { to: partner.address.clone(), request });
    }

    /// The jobs whose files a [`ReplicationNotice::PushFiles`] must copy.
    pub fn jobs_to_push(&self, set: &SetName, to: &Address) -> Vec<JobNumber> {
        let pushes = self.partners.values().filter_map(|partner| partner.pushes.get(set));
        pushes.filter(|push| push.to == *to).flat_map(|push| push.jobs.iter().copied()).collect()
    }

    /// Handles the outcome of a [`ReplicationNotice::PushFiles`].
    pub fn on_files_pushed(&mut self, set: &SetName, to: &Address, result: Result<(), String>, now: Time) {
        self.now = now;
        let is_match = |partner: &ReplicationPartner| partner.pushes.get(set).is_some_and(|push| push.to == *to);
        let Some((id, partner)) = self.partners.iter_mut().find(|(_, partner)| is_match(partner)) else { return };
        let Some(PendingPush { jobs, needs_repush, .. }) = partner.pushes.remove(set) else { return };
        let stage = if result.is_ok() { SyncStage::Pushed } else { SyncStage::Dirty };
        jobs.difference(&needs_repush).for_each(|number| partner.advance(*number, SyncStage::Pushing, stage));
        for number in needs_repush.iter() {
            partner.advance(*number, SyncStage::Pushing, SyncStage::Dirty);
        }
        if let (id, Err(why)) = (id.clone(), result) {
            self.on_refusal(&id, format!("the job's files cannot be copied: {why}"));
        }
    }

    /// Handles the outcome of a [`ReplicationNotice::SendRequest`].
    pub fn on_answer(&mut self, id: &ServerId, answer: Option<Body>, queue: &mut Queue, now: Time) {
        self.now = now;
        let Some(partner) = self.partners.get_mut(id) else { return };
        let Some(in_flight) = partner.in_flight.take() else { return };
        let (answer, refusal) = match answer {
            Some(Body::CopyAnswer(answer)) if answer.master == *id => (Some(answer.clone()), answer.refused),
            Some(Body::CopyAnswer(_)) => (None, Some("the address now belongs to another master".to_owned())),
            Some(Body::Error(error)) if !error.retry => (None, Some(error.detail)),
            _ => (None, None),
        };
        let missing = answer.as_ref().is_some_and(|answer| answer.missing);
        let is_stored = answer.is_some() && refusal.is_none() && !missing;
        let indirect: BTreeSet<JobNumber> =
            answer.iter().flat_map(|answer| &answer.indirect).filter_map(|job| queue.number(job)).collect();
        for number in &in_flight.jobs {
            partner.advance(*number, SyncStage::InFlight, if is_stored { SyncStage::Synced } else { SyncStage::Dirty });
            // If the partner holds this master's replica and reports it missing, resend the job's spec. If the roles
            // are reversed, the spec is resent only on request (`wanted`, below).
            let is_backup = self.jobs.get(number).is_some_and(|job| job.backups.contains(id));
            partner.jobs.entry(*number).and_modify(|job| {
                job.is_indirect = indirect.contains(number);
                job.lacks_spec = !is_stored && (job.lacks_spec || is_backup && missing);
            });
        }
        for number in answer.iter().flat_map(|answer| &answer.wanted).filter_map(|job| queue.number(job)) {
            partner.jobs.entry(number).and_modify(|job| job.lacks_spec = true);
            partner.set_stage(number, SyncStage::Dirty);
        }
        if !is_stored {
            let is_shared = |job: &JobId| queue.number(job).is_some_and(|number| partner.jobs.contains_key(&number));
            let to_resend: Vec<JobId> = in_flight.forget.into_iter().filter(|job| !is_shared(job)).collect();
            partner.forget.extend(to_resend);
        }
        let since = partner.failing.map_or(now, |(since, _)| since);
        let delay = if partner.has_unsent_changes() { RETRY_DELAY } else { self.interval / 2 };
        partner.failing = answer.is_none().then_some((since, now + delay));
        let is_unreachable = answer.is_none() && since + self.timeout <= now;
        if std::mem::replace(&mut partner.is_unreachable, is_unreachable) != is_unreachable {
            self.unreviewed.extend(partner.jobs.keys());
        }
        if let Some(answer) = answer {
            self.mark_alive(id, answer.session);
        }
        if let Some(why) = refusal {
            self.on_refusal(id, why);
        }
        for number in in_flight.jobs {
            self.review(number, queue);
        }
    }

    fn on_refusal(&mut self, id: &ServerId, why: String) {
        let Some(partner) = self.partners.get_mut(id).filter(|partner| partner.refusal.is_none()) else { return };
        let why = quote(&why, 2 * MAX_QUOTE);
        if !partner.is_lost {
            self.out.log_limited(
                LogLevel::Warn,
                "refused copies",
                format!("master {id} cannot store job copies: {why}"),
            );
        }
        partner.refusal = Some((why, self.now + self.timeout));
        self.unreviewed.extend(partner.jobs.keys());
    }

    /// Records that a partner is alive. If it had timed out or has restarted, all shared jobs are resent.
    fn mark_alive(&mut self, id: &ServerId, session: u64) {
        let Some(partner) = self.partners.get_mut(id) else { return };
        let was_lost = std::mem::take(&mut partner.is_lost);
        let is_new = partner.remote_session.replace(session).is_some_and(|known| known != session);
        partner.last_seen = self.now;
        if is_new {
            partner.remote_seq = 0;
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
                format!(
                    "master {id} is back; synchronising the copies of {}",
                    counted(partner.jobs.len() as u64, "job")
                ),
            );
        }
    }

    /// Handles a `COPY` request. The address in it must be reachable from this master.
    pub fn on_request(&mut self, reply: Reply, request: CopyRequest, queue: &mut Queue, now: Time) {
        self.now = now;
        let CopyRequest { master, address, protocol, to, session, seq, forget, jobs, .. } = request;
        let known = self.partners.get(&master);
        if to != self.own_id || master == self.own_id {
            return self.answer(reply, &master, Err("the request to copy jobs reached the wrong master"));
        } else if known.is_some_and(|partner| seq < partner.remote_seq) {
            return self.answer(reply, &master, Err("the request to copy jobs is outdated: a newer one arrived first"));
        } else if known.is_none() && self.partners.len() >= 2 * MAX_MEMBERS {
            return self.answer(reply, &master, Err("that master already replicates jobs with too many others"));
        }
        self.partner(&master, &address).address = address.clone();
        self.mark_alive(&master, session);
        self.partner(&master, &address).remote_seq = seq;
        // This is an answer rather than an error, so that each master knows that the other is alive, and neither takes
        // over the other's jobs.
        if protocol.is_other() {
            return self.answer(reply, &master, Err(&protocol.refusal("COPY", "this master").detail));
        }
        if let Some(IncomingRequest { reply, .. }) = self.incoming.remove(&master) {
            self.out.push(Effect::Unanswered { reply });
        }
        for job in forget.iter() {
            self.remove_replica(&master, job, queue);
        }
        self.process_queue_changes(queue);
        let mut incoming =
            IncomingRequest { reply, jobs: Vec::new(), states: Vec::new(), fields: CopyAnswerFields::default() };
        for mut replica in jobs {
            let is_new = queue.number(&replica.job_id).is_none();
            let is_lost = is_new && replica.from_backup && queue.may_have_lost(&replica.job_id);
            if let Some(spec) = replica.spec.take().filter(|_| is_lost || is_new && !replica.from_backup) {
                let origin = if is_lost { &self.own_id } else { &master };
                let job_id = replica.job_id.clone();
                let original = Original { master: origin.clone(), address: address.clone(), job_id, age: spec.age };
                if let Err(why) = queue.add_replica(original, spec, now) {
                    return self.answer(incoming.reply, &master, Err(&why));
                }
            }
            match queue.number(&replica.job_id).filter(|number| queue.is_replicated(*number)) {
                Some(number) => {
                    if !replica.from_backup && queue.original(number).is_some_and(|it| it.master != master) {
                        incoming.fields.indirect.push(replica.job_id.clone());
                    }
                    incoming.jobs.push(number);
                    incoming.states.push((number, replica));
                }
                None if is_lost => incoming.fields.wanted.push(replica.job_id),
                None if replica.from_backup => _ = self.partner(&master, &address).forget.insert(replica.job_id),
                None => incoming.fields.missing = true,
            }
        }
        self.incoming.insert(master, incoming);
    }

    /// Handles a job that this master lost when its state was restored from an old snapshot, and that the holder of its
    /// replica has now sent back. Registers that sender as the job's backup again.
    ///
    /// The backup may be running the job, so it is not scheduled here until its state has been merged.
    pub(super) fn reclaim_job(&mut self, number: JobNumber, queue: &Queue) {
        let Some(original) = queue.original(number).filter(|original| original.master == self.own_id) else { return };
        let senders = self.partners.iter_mut().filter(|(_, partner)| partner.address == original.address);
        let Some((backup, partner)) = senders.max_by_key(|(_, partner)| partner.last_seen) else { return };
        self.jobs.entry(number).and_modify(|job| job.backups.push(backup.clone()));
        partner.share(number, SyncStage::Dirty, false);
        partner.jobs.entry(number).and_modify(|job| job.is_running = true);
        let text =
            format!("restoring jobs from master {backup}: its copies are newer than the stored state of this master");
        self.out.log_limited(LogLevel::Warn, "returned jobs", text);
    }

    /// Removes a replica, provided that the request comes from its primary.
    fn remove_replica(&mut self, from: &ServerId, id: &JobId, queue: &mut Queue) {
        let Some((number, job)) = queue.number(id).and_then(|it| Some((it, self.jobs.get(&it)?))) else { return };
        if job.primary.as_ref() != Some(from) {
            return;
        }
        // Other masters that sent this job still assume that it is stored here. Change the session number for each of
        // them, which makes them resend the job.
        for partner in job.other_senders.iter().filter(|id| *id != from) {
            self.seq += 1;
            self.partners.entry(partner.clone()).and_modify(|partner| partner.session = self.seq);
        }
        queue.remove_replica(number, self.now);
    }

    /// Advances each pending request as its writes become durable, and answers those that are complete.
    pub(super) fn store_incoming(&mut self, queue: &mut Queue) {
        let is_stored = |jobs: &[JobNumber], queue: &Queue| -> Result<bool, String> {
            // A job that is not in the queue has either expired or failed to be written. While the disk is healthy,
            // assume that it expired, and skip it.
            let mut kept = jobs.iter().filter(|number| queue.contains(**number) || queue.disk().is_failing());
            kept.try_fold(true, |all, number| Ok(queue.is_stored(*number).map_err(str::to_owned)? && all))
        };
        for (id, mut incoming) in std::mem::take(&mut self.incoming) {
            if is_stored(&incoming.jobs, queue) == Ok(true) {
                for (number, replica) in incoming.states.drain(..) {
                    self.merge(&id, number, replica, queue);
                    self.on_job_reported(number, &id, queue);
                }
            }
            match is_stored(&incoming.jobs, queue) {
                Ok(false) => _ = self.incoming.insert(id, incoming),
                Ok(true) => self.answer(incoming.reply, &id, Ok(incoming.fields)),
                Err(why) => {
                    self.answer(incoming.reply, &id, Err(&format!("that master cannot write to its disk: {why}")))
                }
            }
        }
    }

    fn merge(&mut self, from: &ServerId, number: JobNumber, replica: JobCopy, queue: &mut Queue) {
        let (Some(job), Some(partner)) = (self.jobs.get_mut(&number), self.partners.get_mut(from)) else { return };
        if replica.status == JobStatus::Running {
            job.remote_attempt.get_or_insert_with(|| RemoteAttempt {
                master: from.clone(),
                age: Duration::ZERO,
                observed_at: self.now,
            });
        } else {
            job.remote_attempt.take_if(|attempt| attempt.master == *from);
        }
        let is_primary = job.primary.as_ref() == Some(from);
        if !replica.from_backup && !is_primary && !job.other_senders.contains(from) {
            job.other_senders.push(from.clone());
        }
        if replica.from_backup && !is_primary {
            if !job.backups.contains(from) {
                job.backups.insert(0, from.clone());
                partner.forget.remove(&job.id);
                partner.share(number, SyncStage::Dirty, false);
            }
            job.is_unclaimed = false;
            partner.jobs.entry(number).and_modify(|job| job.is_running = replica.status == JobStatus::Running);
            // More replicas may follow, so let the other restored jobs wait longer for their backups.
            self.startup_deadline = self.startup_deadline.map(|until| until.max(self.now + self.interval));
        }
        // Decide whether the sender's result wins a conflict. A backup's result wins, because clients may have seen it
        // while the primary (the job's original master) was away. The primary's result wins only once it has received
        // this master's state. If each master is the other's backup, the lower id wins.
        let is_synced = partner.is_synced(number);
        let wins_tie = match (replica.from_backup, is_primary) {
            (true, _) => true,
            (_, true) => is_synced,
            _ => !job.backups.contains(from) || *from < self.own_id,
        };
        match queue.merge(number, replica, wins_tie, self.now) {
            // Pass the new state on to the other masters that hold the job. Include the sender unless it is in sync,
            // because an older state may still be in flight to it.
            MergeResult::Applied => self.mark_dirty(number, is_synced.then_some(from)),
            MergeResult::Ahead if is_synced => partner.set_stage(number, SyncStage::Dirty),
            _ => {}
        }
        self.review(number, queue);
    }

    /// Answers a `COPY` request. An error in `outcome` is sent as the reason for refusal.
    fn answer(&mut self, reply: Reply, to: &ServerId, outcome: Result<CopyAnswerFields, &str>) {
        let session = self.partners.get(to).map_or(0, |partner| partner.session);
        let refused = outcome.as_ref().err().map(|why| (*why).to_owned());
        let CopyAnswerFields { missing, indirect, wanted } = outcome.unwrap_or_default();
        let answer = CopyAnswer { master: self.own_id.clone(), session, missing, indirect, wanted, refused };
        self.out.answer(reply, Body::CopyAnswer(Box::new(answer)));
    }
}
