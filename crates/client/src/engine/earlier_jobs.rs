//! Finds the earlier job that can stand for a new one: it has the same input and command, and nothing that it has
//! [used](crate::batches::BatchUses) has changed.

use mutirao_wire::batch::BatchJob;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::is_optional;
use mutirao_wire::{JobId, Json, Submit, is_shell};

use super::terminal::Selection;
use super::{BatchRun, DefaultBash, Error, JobDraft};
use crate::batches::JobIdentity;
use crate::batches::uses::NewJob;

impl BatchRun {
    /// Computes the next job's identity. Returns the existing job to keep in its place, if any.
    pub(super) fn find_earlier_job(
        &mut self,
        JobDraft { submit, options, input, content, files, .. }: &mut JobDraft,
        spec: &CommandSpec,
        selection: Option<&Selection>,
    ) -> Result<Option<JobId>, Error> {
        let shared = self.sharing.as_ref().map(|(sharing, _)| &sharing.shared).or(self.plan.shared.as_ref());
        let is_update = self.plan.is_update();
        let content = format!("{}{content}", self.plan.content);
        // The digest of `--inherit-env` is among the parameters.
        let variables = if self.plan.inherits_all() { None } else { selection.map(|it| it.digest.as_str()) };
        let identify = |submit: &_, spec: &_| {
            JobIdentity::for_command(spec, submit, options, input.as_deref(), &content).with_variables(variables)
        };
        let own = identify(submit, spec);
        let has_files = shared.is_some()
            || files.is_some()
            || options.after.is_some()
            || options.checkpoint.is_some()
            || options.files.as_ref().is_some_and(|set| !is_optional(set.as_str()));
        let is_private = spec.dir.is_none() && has_files;
        let is_command = is_shell(&submit.service, &submit.method);
        // A report lacks the inputs that a setup has read, and a copy of an input has another path than the file that is compared.
        let setup_inputs = spec.setup.iter().flat_map(|it| it.inputs.clone().unwrap_or_else(|| vec![String::new()]));
        let has_copies = !super::naming::nested_inputs(&self.plan.settings.flattened).is_empty();
        let setup_datasets = spec.setup.iter().flat_map(|_| spec.datasets.iter().chain(spec.datasets_in_place.keys()));
        let new = NewJob {
            files: own.files,
            shared,
            own: files.as_ref(),
            datasets: &spec.datasets_in_place,
            unobserved: setup_inputs.chain(setup_datasets.cloned()).chain(has_copies.then(String::new)).collect(),
            is_in_shared_directory: is_command && !is_private,
        };
        let uses = &self.plan.uses;
        let mut identity = own;
        if self.update.is_some() || self.plan.named_batches().next().is_some() {
            uses.add(&new);
        }
        let check = |earlier: &BatchJob, files| uses.check(earlier, files, &new);
        if let Some(update) = &mut self.update {
            update.comparison.rescheduling.wanted = Some((submit.clone(), options.clone()));
            identity = update.comparison.find_current(own, &check);
        }
        if let Some(update) = &mut self.update
            && !update.comparison.has_work(identity)
        {
            let may_lack_variables = !is_update
                || self
                    .plan
                    .settings
                    .inherited
                    .as_ref()
                    .is_some_and(|it| self.changes.keeps_jobs_without_variables(it));
            let is_stored = |identity: &JobIdentity| {
                update.comparison.has_work(*identity)
                    || options.checkpoint.is_some() && update.comparison.has_unfinished_work(*identity)
            };
            let find = |params: &Json| {
                let earlier = Submit { params: params.clone(), ..submit.clone() };
                let earlier_spec = CommandSpec::parse(params);
                let plain = JobIdentity::for_command(&earlier_spec, &earlier, options, input.as_deref(), &content);
                [plain.with_variables(variables)].into_iter().chain(may_lack_variables.then_some(plain)).find(is_stored)
            };
            let bash = self.plan.settings.default_bash;
            let mut in_sh = None;
            let mut as_stored = find(&submit.params);
            if as_stored.is_none()
                && bash != DefaultBash::default()
                && let Some(identity) = find(&bash.params_in_sh(&submit.params))
            {
                if bash.changes_nothing(spec) {
                    as_stored = Some(identity);
                } else if bash.command && !is_private {
                    in_sh = Some(identity);
                }
            }
            if let Some(in_sh) = in_sh.map(|it| update.comparison.find_current(it, &check))
                && update.comparison.has_work(in_sh)
            {
                return Err(Error::RanInSh);
            }
            let as_earlier = |job| self.output_matcher.identity(&mut self.master, job, (submit, spec), &identify);
            let other = as_stored.or_else(|| update.comparison.with_other_command(own).find_map(as_earlier));
            identity = other.map_or(own, |other| update.comparison.find_current(other, &check));
        }
        options.identity = own.to_name();
        let kept = self.update.as_mut().and_then(|update| {
            self.changes.add_variables(identity, &mut update.comparison);
            update.comparison.match_job(identity, options.position())
        });
        if is_update {
            self.changes.add_named(if kept.is_some() { identity } else { own }, &submit.params, shared, files.as_ref());
        }
        Ok(kept)
    }
}
