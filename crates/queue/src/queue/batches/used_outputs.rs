//! Tells whether a dependent job has used an output that has changed since it ran, by the report in its result.
//!
//! That takes the version of the outputs that the job ran with, which a master has only from an update of the dependency
//! until its next restart. Without it, or without a complete report, the job depends on everything that it could see.

use std::path::Path;

use mutirao_state_machine::JobNumber;
use mutirao_wire::Json;
use mutirao_wire::batch::digest;
use mutirao_wire::changed_paths::{ChangedPaths, Fingerprints};
use mutirao_wire::command::may_have_setup;
use mutirao_wire::observation::{EXCERPT_FIELD, OBSERVED_FIELD, Observation, escape_path, unescape_path};
use serde_json::Value;

use super::BatchEditor;
use super::output_digests::{OutputDigests, OutputVersion};
use crate::queue::job::JobState;

/// The directory in which a job finds the results of its dependencies, in their order.
const AFTER_DIRECTORY: &str = "after";

/// What the jobs of a dependency have done besides writing their output files.
#[derive(Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SideEffects {
    /// The inputs that they have deleted.
    deleted: Fingerprints,
    /// What they have written outside their private directories, where a dependent may read it from a shared disk.
    outside: Fingerprints,
}

/// How one version of the dependencies' outputs differs from another: for each dependency, inside a job's directory and
/// outside.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ChangedOutputs(Vec<[ChangedPaths; 2]>);

/// A result without its report, whose times differ from run to run, and the report if it is there and complete.
pub(super) fn split_report(result: Json) -> (Json, Option<Observation>) {
    if !result.as_str().contains(OBSERVED_FIELD) {
        return (result, None);
    }
    let mut fields = result.value();
    let excerpt = fields.as_object_mut().and_then(|it| it.remove(EXCERPT_FIELD));
    let Some(mut report) = excerpt.or(fields.as_object_mut().and_then(|it| it.remove(OBSERVED_FIELD))) else {
        return (result, None);
    };
    // Expanding the many paths that were only missed would take longer than all the rest.
    report.as_object_mut().and_then(|it| it.remove("missed"));
    (Json::of(&fields), serde_json::from_value(report).ok().filter(|it: &Observation| !it.is_incomplete))
}

fn add_to(all: &mut Fingerprints, path: String, content: u64) {
    let sum = all.entry(path).or_default();
    *sum = sum.wrapping_add(content);
}

impl SideEffects {
    /// Adds a job. `in_shared_directory` is a digest of its command and result, if it had no private directory.
    pub(super) fn add(&mut self, report: Option<Observation>, deleted: &Value, in_shared_directory: Option<u64>) {
        for path in deleted.as_array().into_iter().flatten().filter_map(Value::as_str) {
            self.deleted.insert(format!("{path}/"), 0);
        }
        let Some(report) = report else {
            // Such a job may have written anywhere.
            in_shared_directory.into_iter().for_each(|it| add_to(&mut self.outside, String::new(), it));
            return;
        };
        for (path, used) in report.outside.into_iter().filter(|(_, used)| used.is_output()) {
            add_to(&mut self.outside, path, digest([serde_json::to_vec(&used.after).unwrap_or_default()]));
        }
    }
}

fn inside(outputs: &OutputDigests) -> Fingerprints {
    let mut all = outputs.effects.deleted.clone();
    for (path, content) in outputs.contents() {
        // A result does not have the exact name of a file if that is not UTF-8.
        let is_exact = !path.contains(char::REPLACEMENT_CHARACTER);
        add_to(&mut all, if is_exact { escape_path(Path::new(path)) } else { String::new() }, content);
    }
    all
}

impl ChangedOutputs {
    fn between(old: &OutputVersion, new: &OutputVersion) -> ChangedOutputs {
        let pairs = old.dependencies.iter().zip(&new.dependencies);
        let compare = |old: &_, new: &_| ChangedPaths::between(old, new, |_| false);
        let changes = pairs.map(|(old, new)| {
            [compare(&inside(old), &inside(new)), compare(&old.effects.outside, &new.effects.outside)]
        });
        ChangedOutputs(changes.collect())
    }
}

impl BatchEditor<'_> {
    /// An output that has changed since this job ran, and that it has used. The outer `None` means that this is unknown.
    pub(super) fn changed_use(&mut self, number: JobNumber) -> Option<Option<String>> {
        let current = self.version_for(number)?;
        let job = self.table.get(number)?;
        let JobState::Ended(end) = &job.state else { return None };
        let earlier = self.records.all.get(job.batch()?)?.review.replaced.get(&job.version()?)?;
        let result = end.result.as_ref()?;
        let excerpt = result.member(EXCERPT_FIELD);
        let is_excerpt = excerpt.is_some();
        let member = excerpt.or_else(|| result.member(OBSERVED_FIELD))?;
        let report: Observation = serde_json::from_str(member.as_str()).ok()?;
        let reads_results = report.inside.keys().any(|path| path.split('/').next() == Some(AFTER_DIRECTORY));
        if report.is_incomplete || reads_results || may_have_setup(&job.params()) {
            return None;
        }
        let key = [earlier.id, current.id];
        let cache = &mut self.records.changes_cache;
        cache.take_if(|(cached, _)| *cached != key);
        let (_, ChangedOutputs(all)) = cache.get_or_insert_with(|| (key, ChangedOutputs::between(earlier, &current)));
        // An excerpt does not tell what the job has read outside its directory.
        if is_excerpt && all.iter().any(|[_, outside]| *outside != ChangedPaths::default()) {
            return None;
        }
        let parts = all.iter().flat_map(|changes| changes.iter().zip([&report.inside, &report.outside]));
        let mut changed =
            parts.filter_map(|(changes, uses)| uses.iter().find_map(|(path, used)| changes.affecting(path, used)));
        match changed.next() {
            Some("") => None,
            found => Some(found.map(|path| unescape_path(path).to_string_lossy().into_owned())),
        }
    }
}
