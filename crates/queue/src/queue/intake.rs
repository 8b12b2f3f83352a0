//! Adds jobs to the queue, either on submission or when restoring them from disk after a restart.
//!
//! A *displaced* job or result is one that an update removed from its batch, but that is kept so that it can be
//! restored.

use std::sync::Arc;

use mutirao_state_machine::time_requirement::TimeRequirement;
use mutirao_state_machine::{JobNumber, JobSpec, JobWrite, Output, QueueConfig, StoredJob, StoredState};
use mutirao_wire::command::without_terminal;
use mutirao_wire::files::is_optional;
use mutirao_wire::time::Time;
use mutirao_wire::{ErrorAnswer, ErrorCode, JobOptions, JobStatus, JobTask, Needs, StoredOptions, Submit};

use super::SubmitResult;
use super::disk::WriteKind;
use super::job::{Job, JobExtras, JobState, NewJob, cost_of, name_bytes_of};
use super::lost_attempts::has_shared_directory;
use super::ready_queues::MAX_READY_QUEUES;
use super::signed_time::SignedTime;
use super::state_machine::{Queue, index_job, refusal, store_failed_text, waiting_state};

impl Queue {
    /// Restores a job from disk, preserving its age. Call it in ascending job order, before the first input. A job that
    /// was running is held for its worker to reclaim, and becomes available to any worker after a while.
    pub fn restore(&mut self, stored: StoredJob, now: Time) {
        let StoredJob { number, spec, state, age, state_age } = stored;
        let JobSpec { service, method, params, priority, delay, timeout, attempts, key } = spec;
        let (key, stored) = StoredOptions::split(key.as_deref());
        let key: Option<Arc<str>> = key.map(Arc::from);
        if self.table.get(number).is_some() {
            return;
        }
        self.next_number = self.next_number.max(JobNumber(number.0.saturating_add(1)));
        let batch = stored.as_ref().and_then(|stored| stored.options.batch.as_ref());
        if batch.is_some_and(|batch| self.batches.restore(number, batch, &state)) {
            return;
        }
        let original = stored.as_ref().and_then(|stored| stored.original.as_ref());
        let now = SignedTime::at(now);
        let put = now.before(age);
        let accepted = original.map_or(put, |original| put.before(original.age));
        if let Some(original) = original {
            self.ids.alias(number, original.job_id.clone());
        }
        let name_bytes = name_bytes_of(&service, &method);
        let options = stored.as_ref().map(|it| &it.options);
        // The master's default timeout, however long, does not restrict which workers a job may use, unless the job
        // asked for it explicitly. `time_requirement` handles that case.
        let own_timeout = Some(timeout).filter(|timeout| *timeout != self.config.job_timeout);
        let submit = Submit { timeout: own_timeout, ..Submit::new(service, method, params) };
        let needs = Needs::for_job(&submit, options);
        let time = self.time_requirement(timeout, &submit.params, stored.as_ref());
        let Submit { service, method, params, .. } = submit;
        let has_setup = needs.implied().setup;
        let class = self.acquire_class(service, method, options, needs, time);
        let since = put.after(delay);
        let new_job = NewJob {
            class,
            name_bytes,
            params,
            key,
            priority,
            timeout,
            attempts,
            accepted,
            since,
            state: JobState::Queued,
        };
        let mut job = Job::new(new_job);
        job.restored = true;
        job.extras = stored.map(JobExtras::new);
        job.set_has_setup(has_setup);
        match state {
            StoredState::Open { attempt, spared } => {
                job.attempt = attempt;
                job.uncounted = spared;
                job.resumable = attempt > 0 && !job.has_replicated_files();
                if attempt >= job.first_attempt().max(1) {
                    job.mark_lost();
                }
                if attempt > 0 {
                    let until = now.before(state_age).after(job.retry_delay(self.config.retry_pause, attempt));
                    job.since = if until > now { until } else { job.since };
                }
                job.state = if job.since > now { JobState::Delayed } else { JobState::Queued };
            }
            StoredState::Begun { attempt, spared, worker } => {
                job.uncounted = spared;
                job.attempt = attempt;
                let wait = self.restore_unreachable(number, &mut job, &worker, now.before(state_age), now);
                self.holds.hold(number, &mut job, &worker, wait, now);
                // A first attempt without a worker may only have been reserved, which shows when its hold ends.
                if attempt > 1 || !worker.is_empty() || job.is_replica() || !self.holds.contains(number) {
                    job.mark_lost();
                }
                if !worker.is_empty() {
                    self.holds.restored_attempts.insert(number, (attempt, now.before(state_age)));
                }
                if job.original_limits().is_some() {
                    self.starts.raised_limits.insert(number);
                }
            }
            StoredState::Ended(end) => {
                // The job log does not record whether a replicated job's final state reached the other master. So
                // clients see the job as unfinished until that is confirmed.
                let shown = match &end.worker {
                    _ if !job.is_replicated() => end.status,
                    Some(_) => JobStatus::Running,
                    None => JobStatus::Queued,
                };
                job.restore_end(*end, shown, now.before(state_age));
                job.is_unreported = false;
            }
        }
        if let Some(key) = &job.key {
            self.keys.insert(key.clone(), number);
        }
        if !matches!(job.state, JobState::Ended(_)) {
            self.count_open_job(class);
        }
        self.batches.add(number, &job);
        self.table.insert(number, job);
        self.batches.set_restoring(true);
        self.batches_mut().join_gate(number);
        self.batches_mut().notify_gates(number, false);
        self.add_to_index(number);
        self.mark_for_replication(number);
    }

    /// Submits a job without options.
    #[cfg(test)]
    pub(crate) fn submit(&mut self, submit: Submit, now: Time) -> Result<SubmitResult, ErrorAnswer> {
        self.submit_with(submit, None, now)
    }

    /// Submits a job. On error, the queue is unchanged.
    #[inline]
    pub fn submit_with(
        &mut self,
        mut submit: Submit,
        options: Option<&JobOptions>,
        now: Time,
    ) -> Result<SubmitResult, ErrorAnswer> {
        let mut extras = options
            .map(|options| JobExtras::new(StoredOptions { options: options.clone(), ..StoredOptions::default() }));
        if let Some(extras) = &mut extras {
            self.override_submission(&mut submit, &mut extras.stored);
        }
        if submit.timeout == Some(self.config.job_timeout) && self.config.job_timeout < mutirao_wire::MAX_JOB_TIME {
            extras.get_or_insert_default().stored.is_limit_stated = true;
        }
        if submit.attempts > Some(1) && has_shared_directory(&submit.params, options) {
            extras.get_or_insert_default().stored.are_attempts_stated = true;
        }
        if let Some(extras) = &mut extras {
            extras.stored.options.fit_row(&submit.params);
        }
        self.insert_job(submit, extras, now)
    }

    #[inline]
    pub(super) fn insert_job(
        &mut self,
        submit: Submit,
        mut extras: Option<Box<JobExtras>>,
        now: Time,
    ) -> Result<SubmitResult, ErrorAnswer> {
        if let Some(number) = submit.key.as_deref().and_then(|key| self.keys.get(key)).copied() {
            if self.table.get(number).and_then(Job::displaced_from).is_none() {
                return Ok(SubmitResult::Known(number));
            }
            // The key belongs to a job that `--update` has removed from its batch. Discard that job, so that the new
            // submission is not treated as its duplicate.
            self.discard(number, now);
        }
        // Skip these checks for a replica, which may arrive before the replicas of its dependencies.
        if let Some(extras) = extras.as_mut().filter(|extras| extras.stored.original.is_none()) {
            self.batches().prepare_dependencies(&submit, &mut extras.stored.options)?;
            if let JobOptions { after: Some(after), owner, .. } = &extras.stored.options
                && let Some(why) = self.why_outdated(after, owner.as_deref(), true, now)
            {
                let error = refusal(JobTask::Submit, ErrorCode::WrongState, why + "; nothing was accepted");
                return Err(ErrorAnswer { retry: false, ..error });
            }
            self.prepare_checkpoint(&submit, &mut extras.stored.options)?;
        }
        let options = extras.as_ref().map(|extras| &extras.stored.options);
        let has_after = options.is_some_and(|options| options.after.is_some());
        let needs = Needs::for_job(&submit, options);
        let timeout = submit.timeout.unwrap_or(self.config.job_timeout);
        let time = self.time_requirement(timeout, &submit.params, extras.as_ref().map(|extras| &extras.stored));
        self.check_capacity(&submit, options, &needs, time)?;
        let number = self.next_number;
        if number.boot() != self.ids.boot() {
            let detail = "this master has run out of job ids; restart it to get more";
            return Err(refusal(JobTask::Submit, ErrorCode::QueueFull, detail));
        }
        if !self.disk.try_admit(now) {
            let reason = self.disk.failure().unwrap_or_default();
            return Err(refusal(JobTask::Submit, ErrorCode::StoreFailed, store_failed_text(reason)));
        }
        let Submit { service, method, params, priority, delay, attempts, key, .. } = submit;
        let attempts = attempts.unwrap_or(self.config.attempts);
        let durable = self.is_durable();
        if durable {
            let service = service.clone();
            let method = method.clone();
            let params = params.clone();
            let key = extras
                .as_ref()
                .map(|extras| extras.stored.join(key.as_deref()))
                .or_else(|| key.as_deref().map(Box::from));
            let spec = JobSpec { service, method, params, priority, delay, timeout, attempts, key };
            let seq = self.disk.send(number, WriteKind::Put, now);
            self.out.output(Output::Write { seq, write: Box::new(JobWrite::Put { number, spec }) });
        }
        let name_bytes = name_bytes_of(&service, &method);
        let has_setup = needs.implied().setup;
        let class = self.acquire_class(service, method, options, needs, time);
        let key: Option<Arc<str>> = key.map(Arc::from);
        if let Some(key) = &key {
            self.keys.insert(key.clone(), number);
        }
        self.events.on_job_added(&self.classes, class, now);
        self.count_open_job(class);
        let accepted = SignedTime::at(now);
        let since = accepted.after(delay);
        let state = if durable { JobState::Accepting } else { waiting_state(since, now) };
        let new_job = NewJob { class, name_bytes, params, key, priority, timeout, attempts, accepted, since, state };
        let mut job = Job::new(new_job);
        job.writes = u32::from(durable);
        job.extras = extras;
        job.set_has_setup(has_setup);
        if !durable && !has_after {
            index_job(&mut self.ready_queues, &mut self.deadlines, &mut self.retention, number, &job);
        }
        self.batches.add(number, &job);
        self.table.insert(number, job);
        self.batches_mut().invalidate_outputs(number);
        self.next_number = JobNumber(number.0 + 1);
        if has_after {
            self.batches_mut().join_gate(number);
            // This does nothing while the job is still being written to disk.
            self.add_to_index(number);
        } else if durable && delay.is_zero() {
            self.reserve_new(number, class, now);
        }
        Ok(SubmitResult::New(number))
    }

    #[inline]
    fn check_capacity(
        &self,
        submit: &Submit,
        options: Option<&JobOptions>,
        needs: &Needs,
        time: TimeRequirement,
    ) -> Result<(), ErrorAnswer> {
        let QueueConfig { max_jobs, max_bytes, .. } = self.config;
        let full = |detail: String| Err(refusal(JobTask::Submit, ErrorCode::QueueFull, detail));
        let open = self.table.unfinished();
        if open >= max_jobs {
            return full(format!(
                "the queue is full: {open} jobs are waiting or running, and --max-jobs is {max_jobs}"
            ));
        }
        let key = submit.key.as_ref().map_or(0, String::len);
        let name_bytes = name_bytes_of(&submit.service, &submit.method);
        let bytes = self.table.bytes();
        let cost = cost_of(name_bytes, submit.params.as_str().len(), key);
        if bytes + cost > max_bytes {
            return full(format!(
                "the queue is full: jobs and results take {bytes} bytes, this job needs {cost}, and \
                 --max-bytes is {max_bytes}"
            ));
        }
        if !self.ready_queues.has_capacity(None)
            && !self.ready_queues.has_capacity(self.classes.find(&submit.service, &submit.method, options, needs, time))
        {
            let kinds = if needs.is_large() { "methods or different needs" } else { "methods" };
            return full(format!(
                "the queue is full: jobs of {MAX_READY_QUEUES} {kinds} are waiting or running, which is \
                 the limit; submit again when some have finished"
            ));
        }
        Ok(())
    }

    /// If another user's job already has this submission's idempotency key, returns that user. `None` if both jobs are
    /// in the same batch, or are known to do the same work.
    pub fn conflicting_key_owner(&self, submit: &Submit, options: &JobOptions) -> Option<&str> {
        let job = self.table.get(*self.keys.get(submit.key.as_deref()?)?)?;
        let known = job.options()?;
        // Within one batch a key may be shared, because an update looks up the jobs that it keeps by their keys.
        let is_same_batch = known.batch.is_some() && known.batch == options.batch;
        // Jobs with inputs cannot be compared, because a file set's name does not identify its contents.
        let has_inputs = |options: &JobOptions| {
            options.after.is_some() || options.files.as_ref().is_some_and(|set| !is_optional(set.as_str()))
        };
        let is_same_work = without_terminal(&job.params()) == without_terminal(&submit.params)
            && !has_inputs(known)
            && !has_inputs(options);
        if known.owner == options.owner || is_same_batch || is_same_work { None } else { job.owner() }
    }
}
