//! Detects whether a job's inputs have changed since it ran. To that end, it computes digests of the outputs that
//! dependencies pass to their dependents, and of the subset that one job uses.
//!
//! The digests are computed from job results alone, without reading the file store. If a result does not list its files
//! individually, a job depends on everything that it might have selected. Ids and times are excluded.

use std::collections::BTreeMap;
use std::sync::Arc;

use globset::{GlobBuilder, GlobSetBuilder};
use mutirao_state_machine::JobNumber;
use mutirao_wire::batch::{digest, sort_by_position};
use mutirao_wire::command::without_terminal;
use mutirao_wire::files::{ATTACHED_FIELD, RESULT_IN_FILE, is_optional};
use mutirao_wire::observation::OBSERVED_FIELD;
use mutirao_wire::usage::ResourceUsage;
use mutirao_wire::{Json, ServiceName};

use super::BatchEditor;
use super::dependencies::DependencyCondition;
use super::used_outputs::{SideEffects, split_report};
use crate::queue::job::{Job, JobState};

/// Longer patterns are treated as matching everything, because compiling them would stall the node.
const MAX_PATTERN_BYTES: usize = 4096;

/// Digests of the outputs of one dependency (a name in `AFTER`).
#[derive(Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct OutputDigests {
    /// The digest of all outputs. This is the value that release 0.3.0 stored.
    whole: u64,
    /// Like `whole`, but independent of the order of the jobs.
    unordered: u64,
    /// Like `whole`, but excluding the files.
    summaries: u64,
    /// The digest of each path. A path that is empty or ends with `/` stands for all files below it.
    files: BTreeMap<String, PathDigest>,
    /// What else the jobs have changed for their dependents.
    pub(super) effects: SideEffects,
}

/// The digests of one path, summed over all jobs that wrote it.
#[derive(Debug, Default, PartialEq, Eq, Hash)]
struct PathDigest {
    content: u64,
    /// Like `content`, but also changes with the position of each writing job within the dependency, which determines
    /// the number of that job's output folder.
    numbered: u64,
}

/// A snapshot of the output digests of all of a job's dependencies.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct OutputVersion {
    pub(super) id: u64,
    pub(super) dependencies: Vec<Arc<OutputDigests>>,
}

impl OutputVersion {
    /// Computes two digests of the dependency outputs that a job with the `--take` patterns `take` receives. The first
    /// covers everything that the job can see. The second covers only what it sees without opening a file in its
    /// `after` directory. Only the first `direct` dependencies have files there.
    pub(super) fn visible_digests(&self, take: &[String], direct: usize) -> [u64; 2] {
        let of_name = |(nth, outputs): (usize, &Arc<OutputDigests>)| {
            // A job without `--take` patterns may read its dependencies' results from a shared disk. So use the digests
            // that also cover the dependencies' commands.
            if take.is_empty() {
                return [if nth < direct { outputs.whole } else { outputs.unordered }, outputs.unordered];
            }
            let selected = outputs.selected(take);
            let sum =
                |part: fn(&PathDigest) -> u64| selected.values().map(|file| part(file)).fold(0, u64::wrapping_add);
            if nth >= direct {
                return [sum(|file| file.content); 2];
            }
            let top_level = if selected.is_empty() { outputs.summaries } else { sum(|file| file.content) };
            [outputs.summaries ^ sum(|file| file.numbered), top_level]
        };
        let names = Vec::from_iter(self.dependencies.iter().enumerate().map(of_name));
        [0, 1].map(|part| digest(names.iter().map(|digests| digests[part].to_le_bytes())))
    }

    /// Finds a path that matches the patterns in `take` and whose content differs in `other`.
    pub(super) fn changed_file(&self, other: &OutputVersion, take: &[String]) -> Option<String> {
        self.dependencies.iter().zip(&other.dependencies).find_map(|(one, other)| {
            let content = |outputs: &OutputDigests, path: &str| outputs.files.get(path).map(|file| file.content);
            let mut paths = one.selected(take).into_keys().chain(other.selected(take).into_keys());
            paths.find(|path| !path.is_empty() && content(one, path) != content(other, path)).cloned()
        })
    }
}

impl OutputDigests {
    /// Each path with the digest of its content.
    pub(super) fn contents(&self) -> impl Iterator<Item = (&str, u64)> {
        self.files.iter().map(|(path, file)| (path.as_str(), file.content))
    }

    /// The entries that the patterns `take` may select, or all entries if there are no patterns.
    fn selected(&self, take: &[String]) -> BTreeMap<&String, &PathDigest> {
        if take.is_empty() {
            return self.files.iter().collect();
        }
        let mut selected = BTreeMap::new();
        for pattern in take {
            let pattern = pattern.trim_start_matches("./").trim_end_matches('/');
            let mut literals = pattern.split(['\\', '*', '?', '[', ']', '{', '}']);
            let start = literals.next().unwrap_or_default();
            let end = literals.next_back().unwrap_or_default().trim_start_matches('/');
            let compile = || {
                let glob = GlobBuilder::new(pattern).literal_separator(true).backslash_escape(true).build();
                GlobSetBuilder::new().add(glob.ok()?).build().ok()
            };
            let glob = if pattern.len() <= MAX_PATTERN_BYTES { compile() } else { None };
            let matches = |path: &str| path.ends_with(end) && glob.as_ref().is_none_or(|glob| glob.is_match(path));
            let may_match = |path: &str| {
                let is_ambiguous =
                    path.ends_with('/') && pattern.contains('/') || path.contains(char::REPLACEMENT_CHARACTER);
                is_ambiguous || matches(path) || path.match_indices('/').any(|(at, _)| matches(&path[..at]))
            };
            let from_start = self.files.range(start.to_owned()..).take_while(|(path, _)| path.starts_with(start));
            selected.extend(from_start.filter(|(path, _)| may_match(path)));
            let above = start.match_indices('/').map(|(at, _)| &start[..=at]).chain([""]);
            selected.extend(above.filter_map(|directory| self.files.get_key_value(directory)));
        }
        selected
    }

    fn add_file(&mut self, path: &str, content: u64, writer: usize) {
        let file = self.files.entry(path.to_owned()).or_default();
        file.content = file.content.wrapping_add(content);
        file.numbered = file.numbered.wrapping_add(content.wrapping_mul(2 * writer as u64 + 1));
    }
}

impl BatchEditor<'_> {
    /// The current version of these dependencies' outputs, even if they are not done.
    pub(super) fn version_of(&mut self, key: &[DependencyCondition]) -> OutputVersion {
        let dependencies = Vec::from_iter(key.iter().map(|(name, _)| self.outputs_of(name)));
        OutputVersion { id: digest(dependencies.iter().map(|outputs| outputs.whole.to_le_bytes())), dependencies }
    }

    fn outputs_of(&mut self, name: &ServiceName) -> Arc<OutputDigests> {
        if let Some(known) = self.gates.digests.get(name) {
            return Arc::clone(known);
        }
        let mut jobs = self.reader().dependency_jobs(name);
        sort_by_position(&mut jobs, |(_, job)| job.options()?.position());
        let mut all = OutputDigests::default();
        let texts =
            jobs.into_iter().enumerate().map(|(nth, (number, job))| self.add_job_outputs(number, job, nth, &mut all));
        all.whole = digest(texts);
        Arc::clone(self.gates.digests.entry(name.clone()).or_insert(Arc::new(all)))
    }

    /// Adds the `nth` job of a dependency to the digests. Returns a string that represents everything a dependent can
    /// read from that job.
    fn add_job_outputs(&self, number: JobNumber, job: &Job, nth: usize, all: &mut OutputDigests) -> String {
        let JobState::Ended(end) = &job.state else { return String::new() };
        let result = end.result.as_ref().map_or_else(Json::null, ResourceUsage::strip_from);
        let (result, report) = split_report(result);
        let options = job.options();
        let is_truncated = result.as_str() == RESULT_IN_FILE || result.as_str().contains("_LEFT_OUT\"");
        let has_inputs = options.and_then(|it| it.files.as_ref()).is_some_and(|set| !is_optional(set.as_str()));
        let has_files = is_truncated || has_inputs || job.after().is_some() || job.has_checkpoint();
        let mut fields = result.value();
        let attached = fields.get_mut(ATTACHED_FIELD).map(std::mem::take).unwrap_or_default();
        // What a job has used is no part of what its dependents get.
        let was_observed = fields.as_object_mut().and_then(|fields| fields.remove(OBSERVED_FIELD)).is_some();
        let printed = fields.to_string();
        let outputs = match attached.get("DIGEST") {
            _ if !has_files && was_observed => printed.clone(),
            _ if !has_files => result.as_str().to_owned(),
            Some(files) => {
                fields[ATTACHED_FIELD] = files.clone();
                if attached["DELETED"].as_array().is_some_and(|deleted| !deleted.is_empty()) {
                    fields["DELETED"] = attached["DELETED"].clone();
                }
                fields.to_string()
            }
            // The contents of the files are unknown, so identify them by job and attempt.
            None => format!("{} {}", self.ids.id(number), job.attempt),
        };
        if let Some(files) = attached["PATHS"].as_object() {
            files.iter().for_each(|(path, content)| all.add_file(path, content.as_u64().unwrap_or_default(), nth));
        } else if has_files && attached["COUNT"] != 0 && !job.has_failed() {
            all.add_file("", digest([&outputs]), nth);
        }
        let text = |row: Option<&Json>, outputs: &str| {
            format!(
                "{}\n{}\n{}\n{outputs}",
                end.status.as_str(),
                row.map_or("", Json::as_str),
                without_terminal(&job.params())
            )
        };
        let row = options.and_then(|options| options.row.as_ref());
        let values = row.and_then(|row| row.member("INPUTS"));
        all.unordered = all.unordered.wrapping_add(digest([text(values.as_ref(), &outputs)]));
        let unobserved = (!has_files).then(|| digest([text(values.as_ref(), &outputs)]));
        all.effects.add(report, &attached["DELETED"], unobserved);
        all.summaries = digest([all.summaries.to_string(), text(row, if is_truncated { &outputs } else { &printed })]);
        text(row, &outputs)
    }
}
