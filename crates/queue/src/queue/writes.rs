//! Persists job changes, and announces them once they are durable.

use mutirao_state_machine::{JobNumber, JobSpec, JobWrite, Output, WriteSeq};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{ErrorCode, EventKind, JobOptions, JobStatus, JobTask, MAX_QUOTE, quote};

use super::QueueNotice;
use super::disk::WriteKind;
use super::job::JobState;
use super::signed_time::SignedTime;
use super::state_machine::{Queue, refusal, store_failed_text};

impl Queue {
    /// Handles the completion of all writes up to this ticket, except those already reported as failed.
    pub fn on_written(&mut self, through: WriteSeq, now: Time) {
        let mut any = false;
        while let Some(write) = self.disk.pop_completed(through) {
            any = true;
            match write.kind {
                WriteKind::Put => {
                    self.table.change_untracked(write.number, |job| job.writes = 0);
                    self.mark_for_replication(write.number);
                    if !self.awaits_replication(write.number) {
                        self.accept(write.number, now);
                    }
                }
                WriteKind::State => {
                    self.table.change_untracked(write.number, |job| job.writes = job.writes.saturating_sub(1));
                    self.settle(write.number);
                    self.open_start_gate(write.number, now);
                }
                WriteKind::Start => self.on_start_written(write.number, false, now),
                WriteKind::Remove | WriteKind::Rewrite | WriteKind::Hint => {}
            }
        }
        if any && self.disk.detect_recovery(through) {
            self.out.event(EventKind::StoreWell, None, "the disk is writable again".to_owned());
        } else if let Some(took) = self.disk.detect_slowdown_end(now) {
            self.out.event(
                EventKind::StoreWell,
                None,
                format!("the disk is back to normal; it was slow for {} s", Seconds(took)),
            );
        }
        self.flush(now);
    }

    /// Handles the failure of a range of writes. New jobs among them are refused, and other writes are retried later.
    pub fn on_write_failed(&mut self, from: WriteSeq, through: WriteSeq, reason: &str, now: Time) {
        let (failed, is_first_failure) = self.disk.on_failure(from, through, reason, now);
        if is_first_failure {
            let reason = quote(reason, MAX_QUOTE);
            let detail = format!("cannot write to the disk: {reason}; new jobs are refused until it works");
            self.out.event(EventKind::StoreFailed, None, detail);
        }
        for write in failed {
            match write.kind {
                WriteKind::Put => {
                    let error = refusal(JobTask::Submit, ErrorCode::StoreFailed, store_failed_text(reason));
                    if let Some(job) = self.drop_job(write.number) {
                        self.count_closed_job(job.class);
                        self.classes.release(job.class, &mut self.events);
                    }
                    self.out.notice(QueueNotice::Refused { number: write.number, error });
                }
                WriteKind::State => {
                    let kept = self.table.change_untracked(write.number, |job| {
                        job.writes = job.writes.saturating_sub(1);
                        job.postponed = true;
                    });
                    if kept.is_some() {
                        self.disk.postpone(write.number, WriteKind::State);
                    }
                }
                WriteKind::Remove | WriteKind::Rewrite => self.disk.postpone(write.number, write.kind),
                WriteKind::Start => self.on_start_written(write.number, true, now),
                WriteKind::Hint => {}
            }
        }
    }

    /// Persists a job's state, and replicates it if necessary.
    pub(super) fn save(&mut self, number: JobNumber, now: Time) {
        if !self.is_durable() {
            return self.settle(number);
        }
        self.mark_for_replication(number);
        self.store(number, now);
    }

    /// Writes a job's state to the local disk only.
    pub(super) fn store(&mut self, number: JobNumber, now: Time) {
        if self.disk.failure().is_some() {
            self.table.change_untracked(number, |job| job.postponed = true);
            return self.disk.postpone(number, WriteKind::State);
        }
        self.send_state(number, now);
    }

    fn send_state(&mut self, number: JobNumber, now: Time) {
        let extras = self.table.get(number).and_then(|job| job.extras.as_ref());
        if extras.is_some_and(|extras| extras.is_revision_unstored)
            && let Some(spec) = self.spec_of(number, now)
        {
            self.table.change_untracked(number, |job| job.writes += 1);
            let seq = self.disk.send(number, WriteKind::State, now);
            self.out.output(Output::Write { seq, write: Box::new(JobWrite::Put { number, spec }) });
        }
        let state = self.table.change_untracked(number, |job| {
            job.postponed = false;
            job.writes += 1;
            job.stored_state()
        });
        if let Some(state) = state {
            let seq = self.disk.send(number, WriteKind::State, now);
            self.out.output(Output::Write { seq, write: Box::new(JobWrite::State { number, state }) });
        }
    }

    pub(super) fn send_remove(&mut self, number: JobNumber, now: Time) {
        if !self.is_durable() {
            return;
        }
        let seq = self.disk.send(number, WriteKind::Remove, now);
        self.out.output(Output::Write { seq, write: Box::new(JobWrite::Remove { number }) });
    }

    /// Changes and persists options of a job that do not affect its class.
    pub(super) fn change_options(&mut self, number: JobNumber, now: Time, change: impl FnOnce(&mut JobOptions)) {
        self.table.change(number, |job| change(&mut job.extras.get_or_insert_default().stored.options));
        // Skip a job that is not accepted yet: if its first write failed, this write would store a job that was
        // refused.
        if self.table.is_accepted(number) {
            self.rewrite(number, now);
        }
    }

    /// Writes a job to disk again after its options have changed, as a [`WriteKind::Rewrite`]. If `number` belongs to a
    /// batch's counts of expired jobs, writes those instead.
    pub(super) fn rewrite(&mut self, number: JobNumber, now: Time) {
        if !self.is_durable() {
            return;
        }
        let put = self.spec_of(number, now).map(|spec| JobWrite::Put { number, spec });
        let counts = || self.batches.counter_state(number).map(|state| JobWrite::State { number, state });
        if let Some(write) = put.or_else(counts) {
            let seq = self.disk.send(number, WriteKind::Rewrite, now);
            self.out.output(Output::Write { seq, write: Box::new(write) });
        }
    }

    /// Rebuilds a job's spec, so that a second `Put` can replace the stored one. The spec's `delay` field is reused for
    /// the job's age. `None` if the job has no options.
    fn spec_of(&self, number: JobNumber, now: Time) -> Option<JobSpec> {
        let job = self.table.get(number)?;
        let age_on_arrival = self.original(number).map(|original| original.age).unwrap_or_default();
        Some(JobSpec {
            service: self.classes.service(job.class).clone(),
            method: self.classes.method(job.class).clone(),
            params: job.params(),
            priority: job.priority,
            delay: SignedTime::at(now).since(job.accepted).saturating_sub(age_on_arrival),
            timeout: job.timeout(),
            attempts: job.attempts,
            key: Some(job.extras.as_ref()?.stored.join(job.key.as_deref())),
        })
    }

    /// Retries the postponed writes that are due.
    pub(super) fn flush(&mut self, now: Time) {
        for (number, kind) in self.disk.take_due(now) {
            match kind {
                WriteKind::State => self.send_state(number, now),
                WriteKind::Rewrite => self.rewrite(number, now),
                _ => self.send_remove(number, now),
            }
        }
    }

    /// If all of a job's writes have completed, announces that its state is durable, along with its outcome if it has
    /// finished.
    pub(super) fn settle(&mut self, number: JobNumber) {
        let settled = self.table.change_shown(number, |job| {
            if !job.is_settled() {
                return None;
            }
            if let Some(extras) = &mut job.extras {
                extras.is_revision_unstored = false;
                if let Some(set) = extras.replaced_files.take() {
                    self.out.notice(QueueNotice::FilesUnused(*set));
                }
            }
            self.completions.record(number, job, &self.classes);
            if job.is_unreported {
                self.runs.record_end(number, job, &self.classes);
            }
            let JobState::Ended(end) = &mut job.state else { return Some(None) };
            end.shown = end.status;
            if std::mem::take(&mut end.is_from_replica) {
                self.replicas.ended_elsewhere.0 += u64::from(end.status == JobStatus::Ok);
                self.replicas.ended_elsewhere.1 += u64::from(matches!(end.status, JobStatus::Nok | JobStatus::Buried));
            }
            Some(std::mem::take(&mut job.is_unreported).then_some((job.class, end.status)))
        });
        let Some(new_end) = settled.flatten() else { return };
        if let Some((class, status)) = new_end {
            self.table.by_service.for_class(class).finished[status as usize] += 1;
        }
        let should_publish = new_end.is_some_and(|(_, status)| !self.is_muted || status != JobStatus::Ok);
        self.batches_mut().notify_gates(number, false);
        if let Some(job) = self.table.get(number).filter(|_| should_publish) {
            let (kind, detail) = self.report().describe_end(number, job);
            let worker = match &job.state {
                JobState::Ended(end) => end.worker.clone(),
                _ => None,
            };
            self.out.notice(QueueNotice::Ended { job: self.id(number), kind, detail, worker });
        }
        self.out.notice(QueueNotice::Settled(number));
    }
}
