//! Blocks and releases the jobs that depend on other jobs (`AFTER`). [`super::batches`] decides which jobs are blocked,
//! released, cancelled or pinned, and which version of their inputs they record. This module carries those decisions
//! out.
//!
//! A *gate* is where jobs with the same dependencies wait. A *pinned* job is kept past its expiry, because a dependent
//! job may still need its outputs.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{BatchName, JobId, JobStatus, ServiceName};

use super::batches::VersionStamp;
use super::job::{FinalState, Job, JobState};
use super::signed_time::SignedTime;
use super::{PastWait, Queue};

impl Queue {
    /// Blocks a job that is about to enter its ready queue, unless its dependencies are done.
    pub(super) fn block_at_gate(&mut self, number: JobNumber) {
        if self.batches_mut().block(number) {
            self.table.change(number, |job| {
                job.state = JobState::Delayed;
                job.since = SignedTime::at(Time::FAR);
                job.past_wait = PastWait::After;
            });
        }
    }

    /// Releases or cancels the jobs whose dependencies have finished. Returns whether a job may now be ready for a
    /// worker.
    #[inline]
    pub fn open_gates(&mut self, now: Time) -> bool {
        self.batches.set_restoring(false);
        while let Some(name) = self.batches.pop_invalidated() {
            for number in self.batches().dependents(&name) {
                let stamp = self.batches_mut().on_inputs_changed(number);
                self.stamp_versions(stamp, now);
                if self.table.get(number).is_some_and(|job| job.state == JobState::Queued) {
                    self.remove_from_index(number);
                    self.add_to_index(number);
                }
            }
        }
        while let Some(name) = self.batches.pop_mixed() {
            let (_, stamps) = self.batches_mut().review_versions(&name);
            self.stamp_versions(stamps, now);
        }
        let mut has_changed = false;
        while let Some((name, unpinned)) = self.batches.pop_unchecked() {
            has_changed = true;
            for number in unpinned {
                if self.retention.unpin(number) {
                    self.add_to_index(number);
                    // The unpinned jobs are already overdue for expiry. A state machine must not report a deadline that
                    // is already due after a tick, so postpone expiry by a millisecond.
                    self.retention.pause_until(now + Duration::from_millis(1));
                }
            }
            self.apply_verdicts(&name, now);
        }
        has_changed
    }

    fn apply_verdicts(&mut self, name: &ServiceName, now: Time) {
        for verdict in self.batches().verdicts(name) {
            for number in self.batches().due_jobs(&verdict) {
                if verdict.cancels
                    && let Some(job) = self.table.get(number)
                {
                    let why =
                        Some((Cause::Other, self.batches().cancelled_dependency_reason(name, job.owner()).into()));
                    self.end(number, FinalState::new(JobStatus::Cancelled, None, None), job.attempt, why, None, now);
                } else {
                    self.remove_from_index(number);
                    self.table.change(number, |job| {
                        job.state = JobState::Queued;
                        job.since = SignedTime::at(now);
                    });
                    self.add_to_index(number);
                }
            }
        }
    }

    /// Lets the jobs that depend on this batch start even if it now has fewer jobs than when they were submitted.
    pub(super) fn allow_fewer_dependencies(&mut self, name: &BatchName, now: Time) {
        for number in self.batches().dependents(name) {
            if self.batches_mut().waive_job_count(number) {
                self.change_options(number, now, |options| options.after.iter_mut().for_each(|after| after.jobs = 0));
            }
        }
        self.batches.recheck(name);
    }

    /// Exempts a finished job from expiry if one of its dependents may still run. Returns whether it was pinned.
    #[inline]
    pub(super) fn pin_if_awaited(&mut self, number: JobNumber) -> bool {
        let is_pinned = self.batches.has_dependents() && self.batches_mut().pin(number);
        if is_pinned {
            self.remove_from_index(number);
            self.retention.pin(number);
        }
        is_pinned
    }

    /// Records that a worker has requested a job's inputs. Later changes to its dependencies no longer affect that
    /// attempt.
    pub fn on_inputs_requested(&mut self, job: &JobId, now: Time) {
        let stamp = self.batches_mut().on_inputs_requested(job);
        self.stamp_versions(stamp, now);
    }

    /// Whether this batch or any batch upstream of it has outdated jobs.
    pub(super) fn is_pipeline_outdated(&mut self, name: &BatchName, now: Time) -> bool {
        let mut visited = BTreeSet::from([name.clone()]);
        let mut next = vec![name.clone()];
        while let Some(name) = next.pop() {
            let (is_outdated, stamps) = self.batches_mut().review_versions(&name);
            self.stamp_versions(stamps, now);
            if is_outdated {
                return true;
            }
            next.extend(self.batches().input_names(&name).filter(|name| visited.insert(name.clone())));
        }
        false
    }

    #[inline]
    pub(super) fn stamp_versions(&mut self, stamps: impl IntoIterator<Item = VersionStamp>, now: Time) {
        for VersionStamp { number, seen } in stamps {
            self.set_after_seen(number, seen, now);
        }
    }

    pub(super) fn set_after_seen(&mut self, number: JobNumber, seen: Option<ServiceName>, now: Time) {
        if self.table.get(number).and_then(Job::after).is_some_and(|after| after.seen != seen) {
            self.change_options(number, now, |options| {
                if let Some(after) = &mut options.after {
                    after.seen = seen;
                }
            });
        }
    }
}
