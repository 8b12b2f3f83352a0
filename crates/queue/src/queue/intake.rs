//! How jobs enter the queue: from a client, or from the disk after a restart.

use std::sync::Arc;

use mutirao_state_machine::{JobNumber, JobSpec, JobWrite, Output, QueueConfig, StoredJob, StoredState};
use mutirao_wire::time::Time;
use mutirao_wire::time_left::TimeNeed;
use mutirao_wire::{ErrorAnswer, ErrorCode, JobOptions, JobStatus, JobTask, Needs, StoredOptions, Submit, literal};

use super::Submitted;
use super::disk::Kind;
use super::job::{Job, Making, Rare, State, cost_of, names_of};
use super::lanes::MAX_LANES;
use super::moment::Moment;
use super::state_machine::{Queue, enter, refusal, unstored, waits};

impl Queue {
    /// Restores a job from the store. Must be called in ascending order, before the first input. A job that was running
    /// waits again. For a while it can only be claimed by its worker, then any worker can get it. The job keeps its
    /// age.
    pub fn restore(&mut self, stored: StoredJob, now: Time) {
        let StoredJob { number, spec, state, age, state_age } = stored;
        let JobSpec { service, method, params, priority, delay, timeout, attempts, key } = spec;
        let (key, stored) = StoredOptions::split(key.as_deref());
        let key: Option<Arc<str>> = key.map(Arc::from);
        if self.table.get(number).is_some() {
            return;
        }
        self.next = self.next.max(JobNumber(number.0.saturating_add(1)));
        let batch = stored.as_ref().and_then(|stored| stored.options.batch.as_ref());
        if batch.is_some_and(|batch| self.batches.restore(number, batch, &state)) {
            return;
        }
        let original = stored.as_ref().and_then(|stored| stored.original.as_ref());
        let now = Moment::at(now);
        let put = now.before(age);
        let accepted = original.map_or(put, |original| put.before(original.age));
        if let Some(original) = original {
            self.ids.alias(number, original.job_id.clone());
        }
        let names = names_of(&service, &method);
        let options = stored.as_ref().map(|it| &it.options);
        // The master's default keeps a job from no worker, however long it is.
        let own_timeout = Some(timeout).filter(|timeout| *timeout != self.config.job_timeout);
        let submit = Submit { timeout: own_timeout, ..Submit::new(service, method, params) };
        let needs = Needs::of_job(&submit, options);
        let time = self.time_need(timeout, &submit.params, stored.as_ref());
        let Submit { service, method, params, .. } = submit;
        let pair = self.take_pair(service, method, options, needs, time);
        let since = put.after(delay);
        let making =
            Making { pair, names, params, key, priority, timeout, attempts, accepted, since, state: State::Queued };
        let mut job = Job::new(making);
        job.restored = true;
        job.rare = stored.map(Rare::new);
        match state {
            StoredState::Open { attempt, spared } => {
                job.attempt = attempt;
                job.spared = spared;
                job.resumable = attempt > 0 && !job.has_copied_files();
                if attempt > 0 {
                    let until = now.before(state_age).after(job.pause(self.config.retry_pause, attempt));
                    job.since = if until > now { until } else { job.since };
                }
                job.state = if job.since > now { State::Delayed } else { State::Queued };
            }
            StoredState::Begun { attempt, spared, worker } => {
                job.spared = spared;
                job.attempt = attempt;
                let wait = self.restore_absent(number, &mut job, &worker, now.before(state_age), now);
                self.hold(number, &mut job, &worker, wait, now);
                if !worker.is_empty() {
                    self.holds.begun.insert(number, (attempt, now.before(state_age)));
                }
                if job.started_with().is_some() {
                    self.starts.raised.insert(number);
                }
            }
            StoredState::Ended(end) => {
                // The disk does not say whether the end has reached the master with the other copy.
                let shown = match &end.worker {
                    _ if !job.has_copies() => end.status,
                    Some(_) => JobStatus::Running,
                    None => JobStatus::Queued,
                };
                job.restore_end(*end, shown, now.before(state_age));
                job.untold = false;
            }
        }
        if let Some(key) = &job.key {
            self.keys.insert(key.clone(), number);
        }
        if !matches!(job.state, State::Ended(_)) {
            self.open_lane(pair);
        }
        self.batches.add(number, &job);
        self.table.insert(number, job);
        self.after.is_restoring = true;
        self.join_gate(number);
        self.tell_gates(number, false);
        self.admit(number);
        self.note_change(number);
    }

    /// Submits a job without options.
    #[cfg(test)]
    pub(crate) fn submit(&mut self, submit: Submit, now: Time) -> Result<Submitted, ErrorAnswer> {
        self.submit_with(submit, None, now)
    }

    /// Submits a job. After an error, nothing has changed.
    #[inline]
    pub fn submit_with(
        &mut self,
        submit: Submit,
        options: Option<&JobOptions>,
        now: Time,
    ) -> Result<Submitted, ErrorAnswer> {
        let mut rare = options
            .map(|options| Rare::new(literal!(StoredOptions { options: options.clone(), ..StoredOptions::default() })));
        if submit.timeout == Some(self.config.job_timeout) && self.config.job_timeout < mutirao_wire::MAX_JOB_TIME {
            rare.get_or_insert_default().stored.is_limit_stated = true;
        }
        if let Some(rare) = &mut rare {
            rare.stored.options.fit_row(&submit.params);
        }
        self.enter_job(submit, rare, now)
    }

    #[inline]
    pub(super) fn enter_job(
        &mut self,
        submit: Submit,
        mut rare: Option<Box<Rare>>,
        now: Time,
    ) -> Result<Submitted, ErrorAnswer> {
        if let Some(number) = submit.key.as_deref().and_then(|key| self.keys.get(key)).copied() {
            if self.table.get(number).and_then(Job::displaced_from).is_none() {
                return Ok(Submitted::Known(number));
            }
            // A job that has left its batch must not answer for new work with its key.
            self.discard(number, now);
        }
        // A copy may arrive before those of its predecessors.
        if let Some(rare) = rare.as_mut().filter(|rare| rare.stored.original.is_none()) {
            self.prepare_after(&submit, &mut rare.stored.options)?;
            self.prepare_checkpoint(&submit, &mut rare.stored.options)?;
        }
        let options = rare.as_ref().map(|rare| &rare.stored.options);
        let has_after = options.is_some_and(|options| options.after.is_some());
        let needs = Needs::of_job(&submit, options);
        let timeout = submit.timeout.unwrap_or(self.config.job_timeout);
        let time = self.time_need(timeout, &submit.params, rare.as_ref().map(|rare| &rare.stored));
        self.check_room(&submit, options, &needs, time)?;
        let number = self.next;
        if number.boot() != self.ids.boot() {
            let detail = "this master has used up the job numbers of this start; restart it";
            return Err(refusal(JobTask::Submit, ErrorCode::QueueFull, detail));
        }
        if !self.disk.admits(now) {
            let reason = self.disk.failure().unwrap_or_default();
            return Err(refusal(JobTask::Submit, ErrorCode::StoreFailed, unstored(reason)));
        }
        let Submit { service, method, params, priority, delay, attempts, key, .. } = submit;
        let attempts = attempts.unwrap_or(self.config.attempts);
        let durable = self.is_durable();
        if durable {
            let service = service.clone();
            let method = method.clone();
            let params = params.clone();
            let key =
                rare.as_ref().map(|rare| rare.stored.join(key.as_deref())).or_else(|| key.as_deref().map(Box::from));
            let spec = JobSpec { service, method, params, priority, delay, timeout, attempts, key };
            let ticket = self.disk.send(number, Kind::Put, now);
            self.out.output(Output::Write { ticket, write: Box::new(JobWrite::Put { number, spec }) });
        }
        let names = names_of(&service, &method);
        let pair = self.take_pair(service, method, options, needs, time);
        let key: Option<Arc<str>> = key.map(Arc::from);
        if let Some(key) = &key {
            self.keys.insert(key.clone(), number);
        }
        self.names.places_mut(pair).expect_job(now);
        self.open_lane(pair);
        let accepted = Moment::at(now);
        let since = accepted.after(delay);
        let state = if durable { State::Accepting } else { waits(since, now) };
        let making = Making { pair, names, params, key, priority, timeout, attempts, accepted, since, state };
        let mut job = Job::new(making);
        job.writes = u32::from(durable);
        job.rare = rare;
        if !durable && !has_after {
            enter(&mut self.lanes, &mut self.agenda, &mut self.retention, number, &job);
        }
        self.batches.add(number, &job);
        self.table.insert(number, job);
        self.disturb(number);
        self.next = JobNumber(number.0 + 1);
        if has_after {
            self.join_gate(number);
            // A job that is still being written enters no index.
            self.admit(number);
        } else if durable && delay.is_zero() {
            self.reserve_new(number, pair, now);
        }
        Ok(Submitted::New(number))
    }

    #[inline]
    fn check_room(
        &self,
        submit: &Submit,
        options: Option<&JobOptions>,
        needs: &Needs,
        time: TimeNeed,
    ) -> Result<(), ErrorAnswer> {
        let QueueConfig { max_jobs, max_bytes, .. } = self.config;
        let full = |detail: String| Err(refusal(JobTask::Submit, ErrorCode::QueueFull, detail));
        let open = self.table.open();
        if open >= max_jobs {
            return full(format!("the queue is full: {open} jobs wait or run, and --max-jobs is {max_jobs}"));
        }
        let key = submit.key.as_ref().map_or(0, String::len);
        let names = names_of(&submit.service, &submit.method);
        let bytes = self.bytes();
        let cost = cost_of(names, submit.params.as_str().len(), key);
        if bytes + cost > max_bytes {
            return full(format!(
                "the queue is full: jobs and results take {bytes} bytes, this job {cost}, and --max-bytes is {max_bytes}"
            ));
        }
        if !self.lanes.has_room(None)
            && !self.lanes.has_room(self.names.find(&submit.service, &submit.method, options, needs, time))
        {
            let kinds = if needs.is_large() { "methods or different needs" } else { "methods" };
            return full(format!("the queue is full: jobs of {MAX_LANES} {kinds} wait or run, which is the limit"));
        }
        Ok(())
    }
}
