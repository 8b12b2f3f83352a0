//! Digests of what predecessors pass on, and of the part of that on which one job depends.
//!
//! They are made from results alone, so the store of files is not read. Where a result does not list its files one by one,
//! a job depends on all that it might have taken. Ids and times do not count.

use std::collections::BTreeMap;
use std::sync::Arc;

use globset::{GlobBuilder, GlobSetBuilder};
use mutirao_state_machine::JobNumber;
use mutirao_wire::batch::{digest, sort_by_place};
use mutirao_wire::command::without_terminal;
use mutirao_wire::files::{ATTACHED_FIELD, RESULT_IN_FILE, is_optional};
use mutirao_wire::usage::Usage;
use mutirao_wire::{Json, ServiceName};

use super::after::Condition;
use super::job::{Job, State};
use super::state_machine::Queue;

/// A pattern with more bytes counts as matching everything, because compiling it would hold up the node.
const MAX_COMPILED: usize = 4096;

/// What the jobs of one name in `AFTER` pass on.
#[derive(Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct PassedOn {
    /// Everything. Version 0.3.0 has stored this value.
    whole: u64,
    /// The same without the order of the jobs.
    unordered: u64,
    /// The same as `whole` without the files.
    summaries: u64,
    /// By path. One that is empty or ends with `/` stands for all files below it.
    files: BTreeMap<String, File>,
}

/// Sums over all jobs that have written one path.
#[derive(Debug, Default, PartialEq, Eq, Hash)]
struct File {
    content: u64,
    /// It also depends on the numbers of their folders.
    numbered: u64,
}

/// The outputs of all predecessors of a job at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Version {
    pub(super) id: u64,
    names: Vec<Arc<PassedOn>>,
}

impl Version {
    /// The digests of all that a job with these patterns can see, and of what it sees without opening a file in `after`.
    pub(super) fn seen_with(&self, take: &[String]) -> [u64; 2] {
        let of_name = |outputs: &Arc<PassedOn>| {
            // Predecessors whose files are not asked for may have done their work on a shared disk, so their commands count.
            if take.is_empty() {
                return [outputs.whole, outputs.unordered];
            }
            let taken = outputs.taken(take);
            let sum = |part: fn(&File) -> u64| taken.values().map(|file| part(file)).fold(0, u64::wrapping_add);
            let at_top = if taken.is_empty() { outputs.summaries } else { sum(|file| file.content) };
            [outputs.summaries ^ sum(|file| file.numbered), at_top]
        };
        let names = Vec::from_iter(self.names.iter().map(of_name));
        [0, 1].map(|part| digest(names.iter().map(|digests| digests[part].to_le_bytes())))
    }

    /// A path that these patterns match, and that is different in another version.
    pub(super) fn changed_file(&self, other: &Version, take: &[String]) -> Option<String> {
        self.names.iter().zip(&other.names).find_map(|(one, other)| {
            let content = |outputs: &PassedOn, path: &str| outputs.files.get(path).map(|file| file.content);
            let mut paths = one.taken(take).into_keys().chain(other.taken(take).into_keys());
            paths.find(|path| !path.is_empty() && content(one, path) != content(other, path)).cloned()
        })
    }
}

impl PassedOn {
    /// The entries that a job with these patterns may get; without any, all.
    fn taken(&self, take: &[String]) -> BTreeMap<&String, &File> {
        if take.is_empty() {
            return self.files.iter().collect();
        }
        let mut taken = BTreeMap::new();
        for pattern in take {
            let pattern = pattern.trim_start_matches("./").trim_end_matches('/');
            let mut literals = pattern.split(['\\', '*', '?', '[', ']', '{', '}']);
            let start = literals.next().unwrap_or_default();
            let end = literals.next_back().unwrap_or_default().trim_start_matches('/');
            let compile = || {
                let glob = GlobBuilder::new(pattern).literal_separator(true).backslash_escape(true).build();
                GlobSetBuilder::new().add(glob.ok()?).build().ok()
            };
            let glob = if pattern.len() <= MAX_COMPILED { compile() } else { None };
            let matches = |path: &str| path.ends_with(end) && glob.as_ref().is_none_or(|glob| glob.is_match(path));
            let may_be_taken = |path: &str| {
                let is_vague =
                    path.ends_with('/') && pattern.contains('/') || path.contains(char::REPLACEMENT_CHARACTER);
                is_vague || matches(path) || path.match_indices('/').any(|(at, _)| matches(&path[..at]))
            };
            let from_start = self.files.range(start.to_owned()..).take_while(|(path, _)| path.starts_with(start));
            taken.extend(from_start.filter(|(path, _)| may_be_taken(path)));
            let above = start.match_indices('/').map(|(at, _)| &start[..=at]).chain([""]);
            taken.extend(above.filter_map(|directory| self.files.get_key_value(directory)));
        }
        taken
    }

    fn add_file(&mut self, path: &str, content: u64, writer: usize) {
        let file = self.files.entry(path.to_owned()).or_default();
        file.content = file.content.wrapping_add(content);
        file.numbered = file.numbered.wrapping_add(content.wrapping_mul(2 * writer as u64 + 1));
    }
}

impl Queue {
    /// What these predecessors pass on now, even if they are not done.
    pub(super) fn version_of(&mut self, key: &[Condition]) -> Version {
        let names = Vec::from_iter(key.iter().map(|(name, _)| self.outputs_of(name)));
        Version { id: digest(names.iter().map(|outputs| outputs.whole.to_le_bytes())), names }
    }

    fn outputs_of(&mut self, name: &ServiceName) -> Arc<PassedOn> {
        if let Some(known) = self.after.digests.get(name) {
            return Arc::clone(known);
        }
        let mut jobs = self.members(name);
        sort_by_place(&mut jobs, |(_, job)| job.options()?.place());
        let mut all = PassedOn::default();
        let texts = jobs.into_iter().enumerate().map(|(nth, (number, job))| self.pass_on(number, job, nth, &mut all));
        all.whole = digest(texts);
        Arc::clone(self.after.digests.entry(name.clone()).or_insert(Arc::new(all)))
    }

    /// Adds the `nth` job of a name. Returns a text that stands for all that a successor can read of it.
    fn pass_on(&self, number: JobNumber, job: &Job, nth: usize, all: &mut PassedOn) -> String {
        let State::Ended(end) = &job.state else { return String::new() };
        let result = end.result.as_ref().map_or_else(Json::null, Usage::removed_from);
        let options = job.options();
        let is_cut = result.as_str() == RESULT_IN_FILE || result.as_str().contains("_LEFT_OUT\"");
        let has_inputs = options.and_then(|it| it.files.as_ref()).is_some_and(|set| !is_optional(set.as_str()));
        let has_files = is_cut || has_inputs || job.after().is_some() || job.has_checkpoint();
        let mut fields = result.value();
        let attached = fields.get_mut(ATTACHED_FIELD).map(std::mem::take).unwrap_or_default();
        let printed = fields.to_string();
        let outputs = match attached.get("DIGEST") {
            _ if !has_files => result.as_str().to_owned(),
            Some(files) => {
                fields[ATTACHED_FIELD] = files.clone();
                fields.to_string()
            }
            // Nothing tells what its files contain, so only this very attempt counts as the same.
            None => format!("{} {}", self.id(number), job.attempt),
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
        all.summaries = digest([all.summaries.to_string(), text(row, if is_cut { &outputs } else { &printed })]);
        text(row, &outputs)
    }
}
