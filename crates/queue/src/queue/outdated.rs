//! Tells whether a job has run with the outputs that its predecessors have now.
//!
//! At each start, a job with `AFTER` in a batch stores `AFTER_SEEN`: the id of a [`Version`], and the two digests of
//! [`Version::seen_with`], with `-` between them. Version 0.3.0 has stored only the first. If the outputs change before the
//! job has fetched them, it may get either, and counts as having a version of its own.

use mutirao_state_machine::JobNumber;
use mutirao_wire::batch::digest;
use mutirao_wire::files::ATTACHED_FIELD;
use mutirao_wire::time::Time;
use mutirao_wire::{JobId, ServiceName};

use super::after::{Condition, key_of};
use super::job::{Job, State};
use super::moment::Moment;
use super::passed_on::Version;
use super::state_machine::Queue;

impl Job {
    fn seen(&self, part: usize) -> Option<u64> {
        u64::from_str_radix(self.after()?.seen.as_ref()?.as_str().split('-').nth(part)?, 16).ok()
    }

    /// The id of the [`Version`] that it has run with.
    pub(super) fn version(&self) -> Option<u64> {
        self.seen(0)
    }

    /// Whether its worker has seen that it opened no file in `after`.
    fn has_used_only_top(&self) -> bool {
        let State::Ended(end) = &self.state else { return false };
        let is_resumed = self.has_checkpoint() && self.attempt > 1;
        !is_resumed && end.result.as_ref().is_some_and(|result| result.value()[ATTACHED_FIELD]["AFTER_UNREAD"] == true)
    }
}

impl Queue {
    /// Notes what a job that starts is going to get.
    #[inline]
    pub(super) fn note_outputs(&mut self, number: JobNumber, now: Time) {
        if self.after.is_in_use() && self.table.get(number).and_then(Job::batch).is_some() {
            self.after.supplied.remove(&number);
            let may_resume = self.table.get(number).is_some_and(|job| job.has_checkpoint() && job.version().is_some());
            if may_resume && self.has_current_outputs(number) == Some(false) {
                // Its checkpoint may come from the earlier outputs.
                return self.doubt_outputs(number, now);
            }
            self.see_current_outputs(number, now);
        }
    }

    /// Notes that a worker asks which inputs a job has. Later changes of its predecessors do not reach that attempt.
    pub fn note_supply(&mut self, job: &JobId, now: Time) {
        let Some(number) = self.number(job) else { return };
        let Some(seen) = self.table.get(number).and_then(Job::version) else { return };
        if self.version_for(number).is_some_and(|version| version.id == seen) {
            self.after.supplied.insert(number);
        } else {
            self.doubt_outputs(number, now);
        }
    }

    /// Notes that nobody knows which outputs a running job has got.
    pub(super) fn doubt_outputs(&mut self, number: JobNumber, now: Time) {
        if self.table.get(number).and_then(Job::version).is_some() {
            self.set_seen(number, ServiceName::new(format!("{:016x}", digest([self.id(number).as_str()]))), now);
        }
    }

    pub(super) fn see_current_outputs(&mut self, number: JobNumber, now: Time) {
        let seen = self.version_for(number).and_then(|version| {
            let [visible, at_top] = self.seen_by(number, &version)?;
            ServiceName::new(format!("{:016x}-{visible:x}-{at_top:x}", version.id))
        });
        self.set_seen(number, seen, now);
    }

    pub(super) fn set_seen(&mut self, number: JobNumber, seen: Option<ServiceName>, now: Time) {
        if self.table.get(number).and_then(Job::after).is_some_and(|after| after.seen != seen) {
            self.change_options(number, now, |options| {
                if let Some(after) = &mut options.after {
                    after.seen = seen;
                }
            });
        }
    }

    /// True for a job that has no predecessors or has not started. `None` while its predecessors are not done.
    pub(super) fn has_current_outputs(&mut self, number: JobNumber) -> Option<bool> {
        let Some(job) = self.table.get(number).filter(|job| job.attempt > 0 && job.after().is_some()) else {
            return Some(true);
        };
        let Some(seen) = job.version() else { return Some(false) };
        let version = self.version_for(number)?;
        if version.id == seen {
            return Some(true);
        }
        let [visible, at_top] = self.seen_by(number, &version)?;
        let job = self.table.get(number)?;
        Some(job.seen(1) == Some(visible) || job.seen(2) == Some(at_top) && job.has_used_only_top())
    }

    /// The id of the outputs that the predecessors of a job have now, and whether it ran with those. `None` unless its
    /// predecessors are done.
    pub fn compare_outputs(&mut self, job: &JobId, now: Time) -> Option<(u64, bool)> {
        let number = self.number(job)?;
        let id = self.version_for(number)?.id;
        let job = self.table.get(number)?;
        let (None, Some((begun, _))) = (job.version(), job.last_run(Moment::at(now))) else {
            return Some((id, self.has_current_outputs(number)?));
        };
        // A job outside a batch stores no version. The margin covers the rounding of stored times.
        let after = job.after()?;
        let members = Vec::from_iter(after.names.iter().flat_map(|name| self.members(name)));
        let are_older = members.iter().all(|(_, member)| member.since.since(begun).as_millis() < 20);
        Some((id, are_older && members.len() as u64 >= after.jobs))
    }

    /// The last answer is kept, because thousands of jobs may take the same thousands of files.
    fn seen_by(&mut self, number: JobNumber, version: &Version) -> Option<[u64; 2]> {
        let take = &self.table.get(number)?.after()?.take;
        let question = version.id ^ digest(take);
        let last = &mut self.batches.last_seen;
        last.take_if(|(asked, _)| *asked != question);
        Some(last.get_or_insert_with(|| (question, version.seen_with(take))).1)
    }

    /// What a job would get now. `None` unless it has predecessors, and they are done.
    pub(super) fn version_for(&mut self, number: JobNumber) -> Option<Version> {
        self.finished_version(&key_of(self.table.get(number)?.after()?))
    }

    pub(super) fn finished_version(&mut self, key: &[Condition]) -> Option<Version> {
        self.standing(key).is_done().then(|| self.version_of(key))
    }
}
