//! Tells whether a job has run with the outputs that its predecessors have now.
//!
//! At each start, a job with `AFTER` and `IDENTITY` stores a digest of these outputs. It loses the digest if they change
//! before it has ended, because it may then have got either. Ids and times do not count, so a predecessor that has run
//! again with the same outputs changes nothing.

use mutirao_state_machine::JobNumber;
use mutirao_wire::batch::{digest, sort_by_place};
use mutirao_wire::files::{ATTACHED_FIELD, RESULT_IN_FILE, is_optional};
use mutirao_wire::time::Time;
use mutirao_wire::usage::Usage;
use mutirao_wire::{Json, ServiceName};

use super::after::key_of;
use super::job::{Job, State};
use super::state_machine::Queue;

impl Queue {
    /// Notes what a job that starts is going to get.
    #[inline]
    pub(super) fn note_outputs(&mut self, number: JobNumber, now: Time) {
        if self.after.is_in_use() && self.options_of(number).is_some_and(|options| options.identity.is_some()) {
            let seen = self.outputs_for(number);
            self.set_seen(number, seen, now);
        }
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
        let Some(after) = self.table.get(number).filter(|job| job.attempt > 0).and_then(Job::after) else {
            return Some(true);
        };
        let Some(seen) = after.seen.clone() else { return Some(false) };
        self.outputs_for(number).map(|outputs| outputs == seen)
    }

    /// The digest of what a job would get now. `None` unless it has predecessors, and they are done.
    fn outputs_for(&mut self, number: JobNumber) -> Option<ServiceName> {
        let key = key_of(self.table.get(number)?.after()?);
        if !self.standing(&key).is_done() {
            return None;
        }
        let all = digest(key.iter().map(|(name, _)| self.outputs_of(name).to_le_bytes()));
        ServiceName::new(format!("{all:016x}"))
    }

    fn outputs_of(&mut self, name: &ServiceName) -> u64 {
        if let Some(known) = self.after.digests.get(name) {
            return *known;
        }
        let mut jobs = self.members(name);
        sort_by_place(&mut jobs, |(_, job)| job.options()?.place());
        let all = digest(jobs.into_iter().map(|(number, job)| self.passed_on(number, job)));
        self.after.digests.insert(name.clone(), all);
        all
    }

    /// A text that stands for all that a successor can read of a job.
    fn passed_on(&self, number: JobNumber, job: &Job) -> String {
        let State::Ended(end) = &job.state else { return String::new() };
        let result = end.result.as_ref().map_or_else(Json::null, Usage::removed_from);
        let options = job.options();
        let is_cut = result.as_str() == RESULT_IN_FILE || result.as_str().contains("_LEFT_OUT\"");
        let has_inputs = options.and_then(|it| it.files.as_ref()).is_some_and(|set| !is_optional(set.as_str()));
        let has_files = is_cut || has_inputs || job.after().is_some() || job.has_checkpoint();
        let outputs = match has_files.then(|| result.member(ATTACHED_FIELD)?.member("DIGEST")) {
            None => result.as_str().to_owned(),
            Some(Some(files)) => {
                let mut fields = result.value();
                fields[ATTACHED_FIELD] = files.value();
                fields.to_string()
            }
            // Nothing tells what its files contain, so only this very attempt counts as the same.
            Some(None) => format!("{} {}", self.id(number), job.attempt),
        };
        let row = options.and_then(|it| it.row.as_ref()).map_or("", Json::as_str);
        format!("{}\n{row}\n{}\n{outputs}", end.status.as_str(), job.params())
    }
}
