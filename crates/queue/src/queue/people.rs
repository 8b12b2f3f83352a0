//! Whose each batch is. That follows from its jobs, and from the marks of its clients and of other masters.

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::command::without_terminal;
use mutirao_wire::files::is_optional;
use mutirao_wire::people::{MAX_PEOPLE, Naming, full_name, short_name};
use mutirao_wire::{BatchName, JobOptions, Submit};

use super::job::Job;
use super::state_machine::Queue;

/// How many jobs of a batch each person has at this master.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct People {
    owners: SortedMap<String, u64>,
    /// Those who have put jobs into the batch of somebody else on purpose.
    contributors: SortedMap<String, u64>,
    /// The owners of its displaced results. An empty batch stays theirs, so that nobody else restores these.
    former: SortedMap<String, u64>,
}

fn add(counts: &mut SortedMap<String, u64>, person: Option<&str>, step: i64) {
    let Some(person) = person else { return };
    let count = counts.entry(person.to_owned()).or_default();
    *count = count.saturating_add_signed(step);
    if *count == 0 {
        counts.remove(person);
    }
}

impl People {
    /// Adds a job (`step` 1) or subtracts it (-1).
    pub(super) fn count(&mut self, job: &Job, step: i64) {
        let Some(options) = job.options() else { return };
        let contributor = options.batch_owner.as_ref().and(job.owner());
        add(&mut self.owners, options.owner_of_batch(), step);
        add(&mut self.contributors, contributor, step);
    }

    /// The same for a displaced job.
    pub(super) fn count_displaced(&mut self, job: &Job, step: i64) {
        add(&mut self.former, job.options().and_then(JobOptions::owner_of_batch), step);
    }

    pub(super) fn contributors(&self) -> Vec<String> {
        self.contributors.keys().take(MAX_PEOPLE).cloned().collect()
    }
}

impl Queue {
    /// The owners of a batch according to its jobs at this master.
    pub fn owners_here(&self, name: &BatchName) -> Vec<String> {
        let owners = self.batches.all.get(name).into_iter().flat_map(|batch| batch.people.owners.keys());
        owners.take(MAX_PEOPLE).cloned().collect()
    }

    /// The owners of a batch in the whole cluster, sorted.
    pub fn owners_of(&self, name: &BatchName) -> Vec<String> {
        let Some(batch) = self.batches.all.get(name) else { return Vec::new() };
        let submitting = batch.gaps.open.iter().filter_map(|mark| mark.owner.as_ref());
        let elsewhere = batch.gaps.elsewhere.iter().flat_map(|part| &part.owners);
        let mut all = SortedSet::from_iter(batch.people.owners.keys().chain(submitting).chain(elsewhere));
        if all.is_empty() {
            all.extend(batch.people.former.keys());
        }
        all.into_iter().take(MAX_PEOPLE).cloned().collect()
    }

    /// The full names of the other batches that their owners call the same as this one. Visits all batches.
    pub fn namesakes_of(&self, name: &BatchName) -> Vec<BatchName> {
        let short = self.owners_of(name).iter().find_map(|owner| short_name(owner, name)).unwrap_or(name.clone());
        let as_namesake = |other: &BatchName| {
            full_name(self.owners_of(other).first()?, &short).filter(|full| full == other || *other == short)
        };
        let similar =
            self.batches.all.keys().filter(|other| *other != name && other.as_str().ends_with(short.as_str()));
        similar.filter_map(as_namesake).take(MAX_PEOPLE).collect()
    }

    /// The other person whose job has the key of this one, unless it is known to be the same work.
    pub fn rival_for_key(&self, submit: &Submit, options: &JobOptions) -> Option<&str> {
        let job = self.table.get(*self.keys.get(submit.key.as_deref()?)?)?;
        let known = job.options()?;
        // An update asks for a job that it keeps by its key.
        let is_same_batch = known.batch.is_some() && known.batch == options.batch;
        // The names of sets do not show whether their files are equal.
        let has_inputs = |options: &JobOptions| {
            options.after.is_some() || options.files.as_ref().is_some_and(|set| !is_optional(set.as_str()))
        };
        let is_same_work = without_terminal(&job.params()) == without_terminal(&submit.params)
            && !has_inputs(known)
            && !has_inputs(options);
        if known.owner == options.owner || is_same_batch || is_same_work { None } else { job.owner() }
    }

    /// Whether a name in the `AFTER` of a job means another batch by now, such as a new one of its owner.
    pub(super) fn follows_namesake(&self, job: &Job) -> bool {
        let Some((after, person)) = job.after().zip(job.options().and_then(|options| options.owner_of_batch())) else {
            return false;
        };
        let naming = Naming { person, owners: &|name| self.owners_of(name) };
        after.names.iter().any(|name| naming.to_read(after.alias_of(name).unwrap_or(name)) != *name)
    }
}
