//! Compares the files that an earlier job was sent with those that a new one would get.
//!
//! The client compares its own two lists, and asks the report only which paths matter. The versions in the report would
//! not do: a job's directory also has the files of its setup and its dependencies, and those that its worker adds.

use std::collections::{BTreeSet, HashSet};

use mutirao_files::listing::escape;
use mutirao_files::{Object, TreeNode};
use mutirao_wire::changed_paths::{ChangedPaths, Fingerprints};
use mutirao_wire::conda::BUNDLE;
use mutirao_wire::files::{PARAMS_FILE, PARAMS_MARK, STDIN_FILE};
use mutirao_wire::observation::{Observation, PathUse, Version, unescape_path};

use super::MAX_NAMED;
use crate::files::bundle::{ORDER_FILE, package_at};
use crate::files::inputs::InputFiles;
use crate::user_files::FileVersion;

/// The fingerprint of every directory.
pub(crate) const DIRECTORY: u64 = 0;

/// The inputs that a new job would get: either those of all jobs, or its own.
#[derive(Default)]
pub(crate) struct SentFiles {
    pub entries: Fingerprints,
    /// The batch's unedited outputs, which are not compared.
    outputs: HashSet<String>,
    /// The paths whose uses no report shows, because the worker reads them.
    unobserved: Vec<String>,
}

/// What has changed in some inputs, and how they are now.
pub(crate) type ChangedFiles<'a> = (&'a ChangedPaths, &'a SentFiles);

/// The number that stands for a version in comparisons. Of its permissions, only the owner's execute bit counts.
pub(crate) fn fingerprint(version: FileVersion) -> Option<u64> {
    let start = |content: Object| u64::from_le_bytes(content.hash.first_chunk().copied().unwrap_or_default());
    match version {
        FileVersion::Directory => Some(DIRECTORY),
        FileVersion::File(content, mode) => Some(start(content) ^ u64::from(mode & 0o100)),
        FileVersion::Link(text) => Some(!start(text)),
        FileVersion::Absent | FileVersion::Unknown => None,
    }
}

/// The fingerprint of a version in a report, if that tells enough.
fn reported(version: &Version) -> Option<u64> {
    match version {
        Version::Directory => Some(DIRECTORY),
        Version::Content(content, mode) => fingerprint(FileVersion::File(Object::parse(content)?, *mode)),
        _ => None,
    }
}

/// Whether a job has seen this entry at its path.
pub(super) fn has_seen(used: &PathUse, node: Option<&TreeNode>) -> bool {
    match (node, &used.before) {
        (None, before) => before.is_missing(),
        (Some(TreeNode::Link(text)), Version::Link(seen)) => unescape_path(seen).as_os_str().as_encoded_bytes() == text,
        (Some(TreeNode::Directory(_)), _) if used.after == Some(Version::Directory) => true,
        (Some(node), before) => reported(before) == fingerprint(FileVersion::of(node)),
    }
}

impl SentFiles {
    pub(crate) fn of(inputs: &InputFiles) -> SentFiles {
        let entry = |(name, node)| Some((escape(name), fingerprint(FileVersion::of(node))?));
        let entries = Fingerprints::from_iter(inputs.compared().iter().filter_map(entry));
        let unobserved = Vec::from_iter(entries.contains_key(PARAMS_MARK).then(|| PARAMS_FILE.to_owned()));
        let is_left_out = |path: &String| entries.get(path).is_none_or(|it| *it == DIRECTORY);
        let outputs = inputs.batch_outputs().map(escape).filter(is_left_out).collect();
        SentFiles { entries, outputs, unobserved }
    }

    /// What has changed since a job was sent the `old` entries. `is_own` tells whether the batch's jobs have turned one
    /// fingerprint of a path into the other.
    pub(crate) fn changes_since(
        &self,
        old: &Fingerprints,
        is_own: impl Fn(&str, [Option<u64>; 2]) -> bool,
    ) -> ChangedPaths {
        ChangedPaths::between(old, &self.entries, |path| {
            self.outputs.contains(path) || is_own(path, [old, &self.entries].map(|all| all.get(path).copied()))
        })
    }
}

/// Some of the changed inputs that a job has used, named as in a message. Everything at or below the paths in
/// `unobserved` counts as used, and without a complete report everything does.
pub(crate) fn changed_inputs(
    report: Option<&Observation>,
    layers: &[ChangedFiles<'_>],
    unobserved: &[String],
) -> BTreeSet<String> {
    let report = report.filter(|report| !report.is_incomplete);
    let mut changed = BTreeSet::new();
    for (changes, now) in layers {
        let named = unobserved.iter().chain(&now.unobserved).map(String::as_str);
        let tops = named.chain([BUNDLE, STDIN_FILE, PARAMS_MARK]).chain(report.is_none().then_some(""));
        changed.extend(tops.flat_map(|top| changes.at_or_below(top)).take(4 * MAX_NAMED));
        for (path, used) in report.iter().flat_map(|report| &report.inside) {
            let Some(found) = changes.affecting(path, used) else { continue };
            // The job may have got this very file from a dependency, or have made this directory itself.
            let is_as_seen = layers.iter().find_map(|(_, now)| now.entries.get(path)).is_some_and(|now| {
                Some(*now) == reported(&used.before) || *now == DIRECTORY && used.after == Some(Version::Directory)
            });
            let is_listed = used.names.or(used.modules).is_some();
            // A directory that is gone comes back with the outputs in it.
            let is_restored = || used.before == Version::Directory && report.is_some_and(|it| has_output_in(it, path));
            if found != path || is_listed || !(is_as_seen || !now.entries.contains_key(path) && is_restored()) {
                changed.insert(found);
            }
        }
    }
    let has_entries = |dir: &str| changed.iter().any(|it| it.strip_prefix(dir).is_some_and(|it| it.starts_with('/')));
    let order = format!("{BUNDLE}/{ORDER_FILE}");
    let is_telling = |path: &str| !has_entries(path) && (path != order || changed.len() == 1);
    changed.iter().copied().filter(|path| is_telling(path)).take(MAX_NAMED + 1).map(name_in_message).collect()
}

fn has_output_in(report: &Observation, dir: &str) -> bool {
    let start = format!("{dir}/");
    let mut below = report.inside.range(start.clone()..).take_while(|(path, _)| path.starts_with(&start));
    below.any(|(_, used)| used.before.is_missing() && used.after.as_ref().is_some_and(|it| !it.is_missing()))
}

pub(super) fn name_in_message(path: &str) -> String {
    let text = unescape_path(path).to_string_lossy().into_owned();
    package_at(&text).unwrap_or(text)
}
