//! Blocks and releases the jobs that depend on other jobs (`AFTER`). [`super::batches`] decides which jobs are blocked,
//! released, cancelled or pinned, and which version of their inputs they record. This module carries those decisions
//! out.
//!
//! A *gate* is where jobs with the same dependencies wait. A *pinned* job is kept past its expiry, because a dependent
//! job may still need its outputs.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::batch::describe_outdated;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{After, BatchName, JobId, JobStatus, ServiceName};

use super::batches::{VersionStamp, display_name};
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

    /// A batch with outdated jobs, among this one and those upstream of it.
    pub(super) fn outdated_stage(&mut self, name: &BatchName, now: Time) -> Option<BatchName> {
        let mut visited = BTreeSet::from([name.clone()]);
        let mut next = vec![name.clone()];
        while let Some(name) = next.pop() {
            let (is_outdated, stamps) = self.batches_mut().review_versions(&name);
            self.stamp_versions(stamps, now);
            if is_outdated {
                return Some(name);
            }
            next.extend(self.batches().input_names(&name).filter(|name| visited.insert(name.clone())));
        }
        None
    }

    /// Says which of these dependencies has results that are known to be outdated, and what to do. A job outside a batch
    /// records no version, and is judged by its times only if `trusts_times`.
    pub(super) fn why_outdated(
        &mut self,
        after: &After,
        owner: Option<&str>,
        trusts_times: bool,
        now: Time,
    ) -> Option<String> {
        after.names.iter().find_map(|name| {
            let Some(number) = self.batches().named_job(name) else {
                // An update of the batch is under way, or its gaps say what is wrong.
                let gaps = self.batches().gaps_of(name);
                if gaps.is_mixed || !gaps.open.is_empty() {
                    return None;
                }
                let stage = self.outdated_stage(name, now)?;
                return Some(describe_outdated(&format!("batch `{}`", display_name(&stage, owner))));
            };
            let job = self.table.get(number).filter(|job| job.status() == Some(JobStatus::Ok))?;
            if let Some(batch) = job.displaced_from().map(|batch| display_name(batch, owner)) {
                return Some(format!("an update has removed job {name} from batch `{batch}`; use --after {batch}"));
            }
            if job.batch().is_none() && !trusts_times {
                return None;
            }
            let id = self.ids.id(number);
            let (_, is_current) = self.batches_mut().compare_outputs(&id, now)?;
            (!is_current).then(|| describe_outdated(&format!("job {name}")))
        })
    }

    /// Says why a starting job must not get its dependencies' outputs, if they became outdated while it waited.
    pub fn why_inputs_are_outdated(&mut self, job: &JobId, now: Time) -> Option<String> {
        let job = self.table.get(self.number(job)?)?;
        let after = job.after()?.clone();
        let owner = job.owner().map(str::to_owned);
        // The times of replicas are not exact, and a mistake here would fail a job that nobody is watching.
        self.why_outdated(&after, owner.as_deref(), false, now)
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
