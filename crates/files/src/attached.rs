//! The summary of a job's outputs that is attached to its result.
//!
//! A command that has succeeded in its own directory has the field `mutirao.files` in its result. The field counts the
//! files written, so a client need not ask. Tiny files are inlined in it, which saves a request and a sync.
//!
//! Some outputs are *internal*: the worker creates them, for example for text that is too long for the result. Each has
//! its plain name, such as `stdout`, unless the job has a file of that name. In that case it is `.mutirao-stdout`.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::io::{self, Read};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mutirao_wire::batch::digest;
use mutirao_wire::files::{ATTACHED_FIELD, LEFT_BEHIND_FILE, OUTPUT_FILE, RESULT_FILE, RESULT_IN_FILE};
use mutirao_wire::observation::{OBSERVED_FIELD, OBSERVED_FILE};
use mutirao_wire::setup::ORIGIN_BYTES;
use mutirao_wire::{Json, MAX_JSON_BYTES};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::listing::{self, ListingMap};
use crate::local::LocalObjects;
use crate::project::PARENT;
use crate::{FileEntry, Object, Tree, TreeNode, TreePath};

/// The maximum size of inlined outputs, including their listing. The master keeps results in memory.
const MAX_INLINE_BYTES: u64 = 1024;

/// The approximate maximum size of the `PATHS` field of a result.
const MAX_PATHS_BYTES: usize = 16 << 10;

/// A special entry in a command's `outputs`. It says that the client will merge all changes in the job's directory back
/// into its own.
pub const WHOLE_DIRECTORY: &str = ".";

/// The name of a worker-generated output that lists the inputs that the command deleted, one escaped path per line. It
/// is written if the list may not fit into the result, and is stored under its [`hidden_name`].
pub const DELETED_FILE: &str = "deleted";

/// The usual names of the outputs that the worker itself creates. See `hidden_name` for the name used if the job has a
/// file of the same name.
pub const INTERNAL_OUTPUTS: [&str; 6] = [OUTPUT_FILE, RESULT_FILE, LEFT_BEHIND_FILE, OBSERVED_FILE, "stdout", "stderr"];

/// How a command has changed the inputs that are among its outputs.
#[derive(Debug, Default)]
pub struct Replacements {
    /// The topmost directories that it has replaced with new ones. The other lists omit what is in them.
    pub directories: Vec<TreePath>,
    /// The files that it has replaced with new ones, as `sed -i` does.
    pub files: Vec<TreePath>,
    /// The files that it has changed through their existing inode, as `>>` and `chmod` do.
    pub written_into: Vec<TreePath>,
}

/// The field `mutirao.files` of a result.
#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct OutputsSummary {
    /// The number of files that the job has written, excluding internal outputs and the caches of tools.
    pub count: usize,
    /// The [`Tree::digest`] of all outputs. Empty in some stored results.
    #[serde(default)]
    digest: String,
    /// The listing of all outputs, if they are inlined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    listing: Option<String>,
    /// The contents of the files, in Base64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    contents: Vec<String>,
    /// A digest of each output. The master uses these to find out which dependents a change affects.
    #[serde(default, skip_deserializing, skip_serializing_if = "BTreeMap::is_empty")]
    paths: BTreeMap<String, u64>,
    /// See [`OutputsSummary::deleted`]. The paths are escaped as in a listing.
    #[serde(default, skip_serializing)]
    deleted: Option<Vec<String>>,
    /// See [`OutputsSummary::base_of`]. Each path is escaped as in a listing, and has its object and its mode.
    #[serde(default, skip_serializing)]
    bases: BTreeMap<String, (String, u32)>,
    /// See [`OutputsSummary::is_replaced`]. The paths are escaped as in a listing.
    #[serde(default, skip_serializing)]
    replaced: Option<HashSet<String>>,
    /// Present if `replaced` lists only directories, because the files would not fit.
    #[serde(default, skip_serializing)]
    written_into: Option<HashSet<String>>,
    /// Whether read-only inputs were read-only for the command too. False in results from up to 0.5.0.
    #[serde(default, skip_serializing)]
    pub modes_kept: bool,
    /// See [`OutputsSummary::has_new_mode`]. The paths are escaped as in a listing.
    #[serde(default, skip_serializing)]
    with_new_mode: HashSet<String>,
    /// A directory that the command has opened to others or closed to its owner, escaped as in a listing.
    #[serde(default, skip_serializing)]
    pub directory_with_mode: Option<String>,
    /// Whether the command has written to `..`. Those files are among the outputs, in [`PARENT`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wrote_to_parent: bool,
}

impl OutputsSummary {
    /// Extracts the summary from a result, if it has one.
    pub fn from_result(result: &Json) -> Option<OutputsSummary> {
        let summary = result.as_str().contains(ATTACHED_FIELD).then(|| result.member(ATTACHED_FIELD))??;
        serde_json::from_str(summary.as_str()).ok()
    }

    /// Adds the summary to the result of a command, if it fits. Returns whether all outputs are inlined. `root` is the
    /// root listing of `tree`.
    pub fn attach(
        result: &mut Json,
        count: usize,
        tree: &Tree,
        root: Object,
        local: &LocalObjects,
    ) -> io::Result<bool> {
        let max_bytes =
            MAX_PATHS_BYTES.min(MAX_JSON_BYTES.saturating_sub(result.as_str().len() + 4 * MAX_INLINE_BYTES as usize));
        // The observer's report differs from run to run, and no dependent job gets it.
        let mut compared = Cow::Borrowed(tree);
        if let Some(report) = internal_output(tree, result, OBSERVED_FILE) {
            compared.to_mut().remove(&report);
        }
        let copies = compared.without_links().unwrap_or_default();
        let paths = [usize::MAX, 2, 1]
            .into_iter()
            .find_map(|depth| path_digests(&copies, depth, max_bytes))
            .unwrap_or_default();
        let wrote_to_parent = tree.get(&TreePath::default().child(PARENT.as_ref())).is_some();
        let mut summary =
            OutputsSummary { count, digest: compared.digest(), paths, wrote_to_parent, ..OutputsSummary::default() };
        if root.size.saturating_add(tree.bytes()) <= MAX_INLINE_BYTES && local.listings.len() == 1 {
            summary.listing = Some(String::from_utf8_lossy(&local.listings[&root]).into_owned());
            for (_, file) in tree.files().filter(|(_, file)| file.content.size > 0) {
                let mut bytes = Vec::new();
                local.open(file.content, 0)?.take(MAX_INLINE_BYTES).read_to_end(&mut bytes)?;
                file.content.check(Object::of(&bytes))?;
                summary.contents.push(BASE64_STANDARD.encode(bytes));
            }
        }
        let Value::Object(mut fields) = result.value() else { return Ok(false) };
        fields.insert(ATTACHED_FIELD.to_owned(), serde_json::to_value(&summary)?);
        let extended = Json::of(&Value::Object(fields));
        let fits = extended.as_str().len() <= MAX_JSON_BYTES;
        if fits {
            *result = extended;
        }
        Ok(fits && summary.listing.is_some())
    }

    /// Adds a flag to a result's outputs summary, saying that the command opened none of its dependencies' files in
    /// `after/`.
    pub fn record_unread(result: &mut Json) {
        OutputsSummary::extend(result, "AFTER_UNREAD", true.into());
    }

    /// Adds the command's deletions and permission changes to a result's outputs summary, as far as they fit. The
    /// client needs them to merge the job's changes into its own directory.
    pub fn record_changes(result: &mut Json, deleted: &[TreePath], directory_with_mode: Option<&TreePath>) {
        OutputsSummary::extend(result, "MODES_KEPT", true.into());
        OutputsSummary::extend(result, "DELETED", deleted.iter().map(listing::escape).collect());
        if let Some(name) = directory_with_mode {
            OutputsSummary::extend(result, "DIRECTORY_WITH_MODE", listing::escape(name).into());
        }
    }

    /// The inputs that the command has deleted, excluding the contents of deleted directories. `None` if the worker did
    /// not report them.
    pub fn deleted(&self) -> Option<Vec<TreePath>> {
        self.deleted.as_ref()?.iter().map(|path| listing::unescape(path)).collect()
    }

    /// Adds to a result's outputs summary the versions that the command got of the files it has changed, if they fit.
    pub fn record_bases(result: &mut Json, bases: &[(TreePath, FileEntry)]) {
        let entry =
            |(name, file): &(_, FileEntry)| (listing::escape(name), json!([file.content.to_string(), file.mode]));
        if !bases.is_empty() {
            OutputsSummary::extend(result, "BASES", Value::Object(bases.iter().map(entry).collect()));
        }
    }

    /// The file that the command found at a path that it has changed. `None` if there was none, or it is not reported.
    pub fn base_of(&self, name: &TreePath) -> Option<FileEntry> {
        let (content, mode) = self.bases.get(&listing::escape(name))?;
        Some(FileEntry { mode: mode & 0o777, ..FileEntry::plain(Object::parse(content)?) })
    }

    /// Adds to a result's outputs summary which inputs the command has replaced, if that fits.
    pub fn record_replacements(result: &mut Json, replacements: &Replacements) {
        let Replacements { directories, files, written_into } = replacements;
        let list = |names: &[TreePath]| Value::from_iter(names.iter().map(listing::escape));
        if !OutputsSummary::extend(result, "REPLACED", list(&[&directories[..], files].concat()))
            && OutputsSummary::extend(result, "WRITTEN_INTO", list(written_into))
        {
            OutputsSummary::extend(result, "REPLACED", list(directories));
        }
    }

    /// Whether the command has replaced the input that is now the output `node`, instead of writing into it. `None` if
    /// the worker did not report that.
    pub fn is_replaced(&self, name: &TreePath, node: &TreeNode) -> Option<bool> {
        let replaced = self.replaced.as_ref()?;
        Some(match (&self.written_into, node) {
            (Some(written_into), TreeNode::File(_)) => !written_into.contains(&listing::escape(name)),
            _ => replaced.contains(&listing::escape(name)),
        })
    }

    /// Adds to a result's outputs summary the input files whose permissions the command has changed, if they fit.
    pub fn record_new_modes(result: &mut Json, names: &[TreePath]) {
        if !names.is_empty() {
            OutputsSummary::extend(result, "WITH_NEW_MODE", names.iter().map(listing::escape).collect());
        }
    }

    /// Whether the command is known to have got this output as an input, and to have changed its permissions.
    pub fn has_new_mode(&self, name: &TreePath) -> bool {
        self.with_new_mode.contains(&listing::escape(name))
    }

    /// Adds a member to a result's outputs summary. Returns whether it fits.
    fn extend(result: &mut Json, key: &str, value: Value) -> bool {
        let mut fields = result.value();
        let Some(Value::Object(summary)) = fields.get_mut(ATTACHED_FIELD) else { return false };
        summary.insert(key.to_owned(), value);
        let extended = Json::of(&fields);
        let fits = extended.as_str().len() + ORIGIN_BYTES <= MAX_JSON_BYTES;
        if fits {
            *result = extended;
        }
        fits
    }

    /// The output tree and its file contents, if they are inlined in the result.
    pub fn outputs(self) -> io::Result<Option<(Tree, LocalObjects)>> {
        let Some(listing) = self.listing.map(String::into_bytes) else { return Ok(None) };
        let root = Object::of(&listing);
        let decoded = self.contents.iter().filter_map(|text| BASE64_STANDARD.decode(text).ok());
        let contents = ListingMap::from_iter(decoded.map(|bytes| (Object::of(&bytes), bytes)));
        let listings = ListingMap::from([(root, listing)]);
        let tree = listing::read(root, MAX_INLINE_BYTES as usize, &mut |_| Ok(listings.clone()))?;
        if tree.files().any(|(_, file)| file.content.size > 0 && !contents.contains_key(&file.content)) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the files in the result of the job are damaged; run the job again",
            ));
        }
        Ok(Some((tree, LocalObjects { contents, ..LocalObjects::default() })))
    }
}

/// A 48-bit digest for each path of at most `depth` components. Deeper paths count towards their directory, which gets
/// a trailing `/`. `None` if the map would take more than `max_bytes`.
fn path_digests(tree: &Tree, depth: usize, mut max_bytes: usize) -> Option<BTreeMap<String, u64>> {
    let mut paths = BTreeMap::new();
    for (name, node) in tree.iter() {
        let content = match node {
            TreeNode::File(file) => format!("{} {}", file.content, file.is_executable()),
            _ if tree.descendants(name).next().is_some() => continue,
            _ => String::new(),
        };
        let name = name.to_bytes();
        let path = String::from_iter(String::from_utf8_lossy(&name).split_inclusive('/').take(depth));
        if !paths.contains_key(&path) {
            max_bytes = max_bytes.checked_sub(Json::string(&path).as_str().len() + 17)?;
        }
        *paths.entry(path).or_default() ^= digest([&name[..], content.as_bytes()]) >> 16;
    }
    Some(paths)
}

/// Whether the result reports that its job has written files.
pub fn has_output_files(result: &Json) -> bool {
    OutputsSummary::from_result(result).is_some_and(|summary| summary.count > 0)
}

/// The alternative name of a worker-generated output, used if the job has written a file with the usual name, `plain`.
pub fn hidden_name(plain: &str) -> TreePath {
    TreePath::parse(format!(".mutirao-{plain}")).expect("our names are valid")
}

/// Finds the path of the worker-generated output whose usual name is `plain`, such as `stdout`, given a job's outputs
/// and result.
pub fn internal_output(tree: &Tree, result: &Json, plain: &str) -> Option<TreePath> {
    let is_truncated = |field| result.member(field).is_some_and(|count| count.as_str() != "0");
    let is_expected = || match plain {
        "stdout" => is_truncated("STDOUT_LEFT_OUT"),
        "stderr" => is_truncated("STDERR_LEFT_OUT"),
        RESULT_FILE => result.as_str() == RESULT_IN_FILE,
        // The names of the outputs left on the worker are normally in the command's result. They are written to a file
        // only if the job is not a command, or if its result is nearly at the size limit.
        LEFT_BEHIND_FILE => result.member("STDOUT").is_none() || result.as_str().len() > MAX_JSON_BYTES / 4 * 3,
        OBSERVED_FILE => result.member(OBSERVED_FIELD).is_some_and(|report| report.as_str() == "true"),
        _ => true,
    };
    let hidden = Some(hidden_name(plain)).filter(|name| tree.get(name).is_some());
    hidden.or_else(|| TreePath::parse(plain).filter(|_| tree.file(plain).is_some() && is_expected()))
}

/// The paths of all worker-generated outputs, except `output`, which counts as one of the job's own files.
pub fn internal_outputs(tree: &Tree, result: &Json) -> Vec<TreePath> {
    INTERNAL_OUTPUTS
        .iter()
        .filter(|plain| **plain != OUTPUT_FILE)
        .filter_map(|plain| internal_output(tree, result, plain))
        .collect()
}

/// Finds the output that `--output PATH` refers to: the one at that path, or else the one named like its last
/// component. If neither exists and this is the only requested output (`is_only`), falls back to the job's file
/// `output`.
pub fn requested_output(tree: &Tree, result: &Json, path: &TreePath, is_only: bool) -> Option<TreePath> {
    let named = [path.clone(), path.last()].into_iter().find(|name| tree.get(name).is_some());
    named
        .or_else(|| internal_output(tree, result, OUTPUT_FILE).filter(|_| is_only))
        .and_then(|name| tree.resolve(&name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::tests::{name, tree};

    #[test]
    fn tiny_outputs_are_inlined_in_the_result_and_others_are_only_counted() {
        for (content, is_whole) in [("42".to_owned(), true), ("x".repeat(2000), false)] {
            let outputs = tree(&format!("out/a={content} empty="));
            let mut local = LocalObjects::default();
            local.contents.insert(Object::of(content.as_bytes()), content.clone().into());
            let root = listing::write(&outputs, &mut local.listings);
            let mut result = Json::trusted(r#"{"EXIT":0,"mutirao.usage":[1,2]}"#);
            assert_eq!(OutputsSummary::attach(&mut result, 2, &outputs, root, &local).unwrap(), is_whole);
            assert!(result.as_str().ends_with(r#""mutirao.usage":[1,2]}"#));
            let attached = OutputsSummary::from_result(&result).unwrap();
            assert_eq!(attached.count, 2);
            assert_eq!(attached.outputs().unwrap().map(|(tree, _)| tree), is_whole.then_some(outputs));
        }
    }

    #[test]
    fn replacements_are_reported_by_the_list_that_fits() {
        let file = TreeNode::File(FileEntry::plain(Object::of(b"")));
        let names = |prefix: &str, count| Vec::from_iter((0..count).map(|n| name(&format!("{prefix}{n}"))));
        for (replaced, written, is_known) in
            [(1, 1, true), (1, 20_000, true), (20_000, 1, true), (20_000, 20_000, false)]
        {
            let mut result = Json::trusted(r#"{"mutirao.files":{"COUNT":1}}"#);
            let replacements = Replacements {
                directories: names("d", 1),
                files: names("r", replaced),
                written_into: names("w", written),
            };
            OutputsSummary::record_replacements(&mut result, &replacements);
            let summary = OutputsSummary::from_result(&result).unwrap();
            let asked = [("r0", &file), ("w0", &file), ("d0", &TreeNode::DIRECTORY), ("e", &TreeNode::DIRECTORY)];
            let answers = asked.map(|(path, node)| summary.is_replaced(&name(path), node));
            assert_eq!(answers, [true, false, true, false].map(|answer| is_known.then_some(answer)));
        }
    }

    #[test]
    fn a_file_of_the_job_is_never_mistaken_for_an_internal_output() {
        let cut = Json::trusted(r#"{"STDOUT":"end","STDOUT_LEFT_OUT":9}"#);
        let whole = Json::trusted(r#"{"STDOUT":"all"}"#);
        let own = tree("stdout=1 result.json=2 left-behind.txt=3");
        assert_eq!(internal_outputs(&own, &whole), []);
        assert_eq!(internal_outputs(&own, &cut), [name("stdout")]);
        assert_eq!(internal_outputs(&tree("stdout=1 .mutirao-stdout=2"), &cut), [name(".mutirao-stdout")]);
    }
}
