//! Lays out the files that a job with `AFTER` gets from its dependencies. The job finds them in its directory, beside
//! its inputs:
//!
//! ```text
//!   after/NAME.jsonl    one line for each job that NAME refers to
//!   after/NAME.stdout   the concatenated standard output of those jobs
//!   after/NAME.failed   with `AFTER_ANY`: the lines of the jobs that are not OK, which provide no outputs
//!   after/NAME/001/     the files of the first job, if it wrote any
//!   PATH                each path as the dependencies and their earlier stages have left it; see `combined`
//! ```
//!
//! With `TAKE`, the last two contain only the files that its patterns match. Symlinks arrive as copies of their
//! targets. It is an error if anything that the job should get was truncated or left on a worker.

mod combined;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Read};
use std::ops::Bound;
use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use globset::GlobBuilder;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::{LEFT_BEHIND_FIELD, LEFT_BEHIND_FILE, OUTPUT_FILE, PARAMS_FILE, RESULT_FILE, STDIN_FILE};
use mutirao_wire::shell;
use mutirao_wire::{JobStatus, Json};
use serde_json::Value;

use self::combined::DependencyChanges;
pub use self::combined::{CombinedChanges, version_mark};
use crate::attached::{DELETED_FILE, OutputsSummary, hidden_name, internal_output, internal_outputs};
use crate::store::{ObjectStore, StoreReader, StoreWriter};
use crate::{FileEntry, Object, ObjectSource, Tree, TreeNode, TreePath, listing, refused};

/// The subdirectory in which a job finds the outputs of its dependencies.
pub const DIRECTORY: &str = "after";

/// The maximum number of files and directories of all dependencies together.
const MAX_OUTPUTS: usize = 1_000_000;

/// The maximum number of entries in a tree returned by [`DependencyLayout::select`].
pub const MAX_SELECTED: usize = 4 * MAX_OUTPUTS;

/// The maximum size of a dependency's list of deleted files.
const MAX_DELETED_BYTES: u64 = 64 << 20;

/// Describes one dependency of a job.
#[derive(Default)]
pub struct DependencyHeader {
    /// The name by which `AFTER` refers to the dependency.
    pub name: String,
    /// This job's 1-based position among the dependencies that share `name`, padded with leading zeroes.
    pub number: String,
    pub job_id: String,
    pub batch: Option<String>,
    /// The ids and batches of the jobs that this one has waited for.
    pub follows: BTreeSet<String>,
    /// Whether it is of an earlier stage, which `AFTER` does not name. It then has nothing in [`DIRECTORY`].
    pub is_earlier: bool,
    /// `row`, `params` and `result` are kept as JSON text, so that they arrive byte for byte.
    pub row: String,
    pub params: String,
    pub result: String,
    /// Set only if the dependency is named in `AFTER_ANY`.
    pub outcome: Option<DependencyOutcome>,
}

/// The final status of a dependency.
pub struct DependencyOutcome {
    pub status: JobStatus,
    pub reason: Option<String>,
}

/// A file or directory that a dependency has written.
struct DependencyOutput {
    /// The index of the dependency in [`DependencyLayout::folders`].
    job: usize,
    node: TreeNode,
    /// Whether it is a file whose name has a special meaning at the top level of a job's directory. It is put there only
    /// if `TAKE` asks for it.
    is_reserved: bool,
}

enum SummaryPiece {
    Bytes(io::Cursor<Vec<u8>>),
    /// A stored object and the current read offset.
    Stored(Object, u64),
}

impl SummaryPiece {
    fn size(&self) -> u64 {
        match self {
            SummaryPiece::Bytes(bytes) => bytes.get_ref().len() as u64,
            SummaryPiece::Stored(object, from) => object.size - from,
        }
    }
}

/// The outputs of all dependencies of a job.
#[derive(Default)]
pub struct DependencyLayout {
    /// The folder of each dependency. One of an earlier stage has none.
    folders: Vec<Option<TreePath>>,
    /// The outputs, keyed by the path to which the dependencies wrote them.
    written: BTreeMap<TreePath, Vec<DependencyOutput>>,
    count: usize,
    /// What the dependencies have changed, until [`DependencyLayout::finish`] makes `combined` of it.
    changes: DependencyChanges,
    pub combined: CombinedChanges,
    /// The contents of the `.jsonl` and `.stdout` files, until [`DependencyLayout::finish`] stores them.
    pieces: BTreeMap<TreePath, VecDeque<SummaryPiece>>,
    summaries: Tree,
    /// The jobs that have left outputs on their workers, each with the quoted names of those outputs.
    left_behind: Vec<(String, String)>,
}

impl DependencyLayout {
    /// Adds the next dependency, whose outputs are in the store.
    pub fn add(&mut self, header: &DependencyHeader, outputs: &Tree, store: &ObjectStore) -> io::Result<()> {
        let DependencyHeader { name, number, job_id, row, params, result, .. } = header;
        let path = |text: String| TreePath::parse(text).ok_or_else(|| refused("an --after job has an invalid name"));
        let folder = format!("{DIRECTORY}/{name}/{number}");
        let outputs = &outputs.without_links()?;
        self.count += outputs.len();
        if self.count > MAX_OUTPUTS {
            return Err(refused(format!("the --after jobs wrote more than {MAX_OUTPUTS} files")));
        }
        let json = Json::new(result.as_str()).unwrap_or_else(Json::null);
        let fields = json.value();
        let outcome = header.outcome.as_ref();
        let has_failed = outcome.is_some_and(|it| it.status != JobStatus::Ok);
        if !has_failed {
            self.add_changes(header, outputs, &json, store)?;
            let unnamed = internal_output(outputs, &json, LEFT_BEHIND_FILE).map(|_| "some outputs");
            let left = fields[LEFT_BEHIND_FIELD].as_str().or(unnamed);
            self.left_behind.extend(left.map(|names| (job_id.clone(), names.to_owned())));
        }
        if header.is_earlier {
            self.folders.push(None);
            return Ok(());
        }
        let own_folder = path(folder.clone())?;
        self.changes.reserve(own_folder.parent());
        self.folders.push(Some(own_folder));

        let folder = if outputs.is_empty() { Value::Null } else { folder.into() };
        let id = Value::from(job_id.as_str());
        let end = outcome
            .map(|it| format!(r#","STATUS":"{}","REASON":{}"#, it.status.as_str(), Value::from(it.reason.clone())));
        let end = end.unwrap_or_default();
        let line =
            format!(r#"{{"JOB_ID":{id},"ROW":{row},"PARAMS":{params},"RESULT":{result},"FOLDER":{folder}{end}}}"#)
                + "\n";
        let bytes = |bytes: Vec<u8>| SummaryPiece::Bytes(io::Cursor::new(bytes));
        let mut append = |extension: &str, piece: Option<SummaryPiece>| {
            path(format!("{DIRECTORY}/{name}.{extension}"))
                .map(|path| self.pieces.entry(path).or_default().extend(piece))
        };
        if outcome.is_some() {
            append("failed", has_failed.then(|| bytes(line.clone().into())))?;
        }
        append("jsonl", Some(bytes(line.into())))?;
        if has_failed {
            return append("stdout", None);
        }
        let whole = internal_output(outputs, &json, RESULT_FILE).or_else(|| internal_output(outputs, &json, "stdout"));
        let printed = match whole.and_then(|name| outputs.get(&name)) {
            Some(TreeNode::File(file)) => SummaryPiece::Stored(file.content, 0),
            _ if fields["STDOUT_LEFT_OUT"].as_u64() > Some(0) => {
                return Err(refused(format!(
                    "only the end of the output of --after job {job_id} was kept; submit that job with --batch, which \
                     keeps all of it"
                )));
            }
            _ => {
                let binary = fields["STDOUT_BASE64"].as_str().and_then(|text| BASE64_STANDARD.decode(text).ok());
                let printed = binary.or_else(|| fields["STDOUT"].as_str().map(Vec::from));
                bytes(printed.unwrap_or_else(|| format!("{result}\n").into()))
            }
        };
        append("stdout", Some(printed))
    }

    /// Records what a successful dependency has written and deleted.
    fn add_changes(
        &mut self,
        header: &DependencyHeader,
        outputs: &Tree,
        result: &Json,
        store: &ObjectStore,
    ) -> io::Result<()> {
        let summary = OutputsSummary::from_result(result).unwrap_or_default();
        let list = hidden_name(DELETED_FILE);
        let mut deleted = match (summary.deleted(), outputs.get(&list)) {
            (Some(names), _) => names,
            (None, Some(TreeNode::File(file))) => {
                let mut text = String::new();
                store.reader().read(file.content, 0)?.take(MAX_DELETED_BYTES).read_to_string(&mut text)?;
                let names: Option<Vec<_>> = text.lines().map(listing::unescape).collect();
                let (Some(names), true) = (names, file.content.size <= MAX_DELETED_BYTES) else {
                    let job = &header.job_id;
                    return Err(refused(format!(
                        "cannot read which files the --after job {job} deleted; run it again"
                    )));
                };
                names
            }
            (None, _) => Vec::new(),
        };
        deleted.retain(|name| !is_in_after(name) && name.top_level_name() != Some(STDIN_FILE));
        // A job whose changes are merged has a directory of the user's, in which only `stdin` is special.
        let is_reserved = |name: &TreePath, node: &TreeNode| match name.top_level_name() {
            Some(STDIN_FILE) => !node.is_directory(),
            Some(OUTPUT_FILE | PARAMS_FILE) => !node.is_directory() && !summary.modes_kept,
            _ => false,
        };
        let internal = internal_outputs(outputs, result);
        let mut own = Vec::new();
        for (name, node) in outputs.iter() {
            let is_own = !internal.contains(name) && *name != list && !is_in_after(name);
            let is_reserved = is_own && is_reserved(name, node);
            let written = DependencyOutput { job: self.folders.len(), node: node.clone(), is_reserved };
            self.written.entry(name.clone()).or_default().push(written);
            if is_own && !is_reserved {
                own.push((name, node, summary.base_of(name).map(|file| file.content)));
            }
        }
        self.changes.add(header, own.into_iter(), deleted);
        Ok(())
    }

    /// Stores the summary files, such as `NAME.jsonl` and `NAME.stdout`, of each dependency name, and combines the
    /// changes. Call it after adding the last dependency.
    pub fn finish(
        &mut self,
        store: &ObjectStore,
        writer: &mut StoreWriter<'_>,
        keepalive: crate::KeepaliveFn<'_>,
    ) -> io::Result<()> {
        writer.flush()?;
        for (name, pieces) in std::mem::take(&mut self.pieces) {
            let size = pieces.iter().map(SummaryPiece::size).sum();
            self.changes.reserve(name.clone());
            let content =
                writer.add(size, &mut crate::KeepaliveReader(PieceReader(pieces, store.reader()), keepalive))?;
            self.summaries.insert(name, TreeNode::File(FileEntry::plain(content)))?;
        }
        self.combined = std::mem::take(&mut self.changes).combine(store, writer, keepalive)?;
        writer.flush()
    }

    /// The paths that these patterns match, or all paths if there are no patterns. Fails if a pattern matches nothing.
    fn matching_outputs(&self, take: &[String]) -> io::Result<Vec<(&TreePath, &Vec<DependencyOutput>)>> {
        self.check_left_behind(take)?;
        let mut chosen = if take.is_empty() { Vec::from_iter(&self.written) } else { Vec::new() };
        for pattern in take {
            let before = chosen.len();
            self.find(pattern, &mut chosen)?;
            if chosen.len() == before {
                return Err(refused(format!("--take {pattern:?} matches no file that the --after jobs wrote")));
            }
        }
        Ok(chosen)
    }

    /// Fails if a job with these patterns may need an output that a dependency has left on its worker.
    fn check_left_behind(&self, take: &[String]) -> io::Result<()> {
        let patterns = take.iter().map(|pattern| TakePattern::new(pattern)).collect::<io::Result<Vec<_>>>()?;
        let is_taken = |name: &String| {
            let name = TreePath::parse(name.trim_end_matches('/'));
            let mut paths = std::iter::successors(name, |name| Some(name.parent()).filter(|it| !it.is_empty()));
            paths.any(|path| patterns.iter().any(|pattern| pattern.matches(&path)))
        };
        for (job, names) in &self.left_behind {
            // A long list of names is truncated and ends with a count, so it fails to parse. In that case any needed
            // file may be among those left behind.
            let listed = serde_json::from_str::<Vec<String>>(&format!("[{names}]")).ok();
            if take.is_empty() || listed.is_none_or(|names| names.iter().any(is_taken)) {
                let advice = "make that job delete those files, or name the needed files with --take";
                return Err(refused(format!(
                    "--after needs all outputs of job {job}, which left {names} on its worker; {advice}"
                )));
            }
        }
        Ok(())
    }

    /// The files that a job with these patterns gets (all files if there are none). Fails if a pattern matches nothing.
    pub fn select(&self, take: &[String]) -> io::Result<Tree> {
        self.select_with_clashes(take).map(|(tree, _)| tree)
    }

    /// Like [`DependencyLayout::select`], but also returns the paths that are omitted from the top level because
    /// several dependencies wrote them.
    pub fn select_with_clashes(&self, take: &[String]) -> io::Result<(Tree, Vec<TreePath>)> {
        let mut clashes = Vec::new();
        let chosen = self.matching_outputs(take)?;
        let mut tree = self.summaries.clone();
        for (name, writers) in &chosen {
            for written in writers.iter() {
                if let Some(folder) = &self.folders[written.job] {
                    tree.insert(folder.join(name), written.node.clone())?;
                }
            }
        }
        for (name, writers) in chosen {
            let reserved = Vec::from_iter(writers.iter().filter(|it| it.is_reserved && !take.is_empty()));
            let node = match (self.combined.written.get(name), &reserved[..]) {
                (Some(node), _) => node.as_ref(),
                (None, [first, others @ ..]) if others.iter().all(|it| it.node == first.node) => Some(&first.node),
                (None, _) => None,
            };
            if let Some(node) = node {
                // Ignore a conflict: another dependency may have a file where this one has a directory.
                let _: io::Result<()> = tree.insert(name.clone(), node.clone());
            } else if self.combined.clashes.contains(name) || !reserved.is_empty() {
                clashes.push(name.clone());
            }
        }
        mark_clashes(&mut tree, &clashes);
        Ok((tree, clashes))
    }

    /// Adds the paths that match a pattern, and their descendants, to `chosen`.
    fn find<'l>(
        &'l self,
        pattern: &str,
        chosen: &mut Vec<(&'l TreePath, &'l Vec<DependencyOutput>)>,
    ) -> io::Result<()> {
        let pattern = TakePattern::new(pattern)?;
        let mut add = |name: &'l TreePath| {
            let from_there = self.written.range((Bound::Included(name), Bound::Unbounded));
            chosen.extend(from_there.take_while(|(other, _)| *other == name || other.is_below(name)));
        };
        match pattern {
            // Thousands of jobs may each take one file, so a plain path must not scan all the others.
            TakePattern::Path(path) => self.written.get_key_value(&path).into_iter().for_each(|(name, _)| add(name)),
            TakePattern::Glob(_) => self.written.keys().filter(|name| pattern.matches(name)).for_each(add),
        }
        Ok(())
    }
}

fn is_in_after(name: &TreePath) -> bool {
    name.first().top_level_name() == Some(DIRECTORY)
}

/// Marks outputs that are omitted from the top level because several dependencies wrote them. If `a.out` is omitted but
/// other `.out` files are beside it, adds the empty directory `a.several-writers.out`. A script that reads `*.out` then
/// fails instead of silently using an incomplete set.
fn mark_clashes(tree: &mut Tree, clashes: &[TreePath]) {
    let kind =
        |name: &TreePath| (name.parent(), name.last().to_string().rsplit_once('.').map(|(_, end)| format!(".{end}")));
    let at_top = tree.files().filter(|(name, _)| !is_in_after(name));
    let kinds = BTreeSet::from_iter(at_top.map(|(name, _)| kind(name)));
    for name in clashes.iter().filter(|name| kinds.contains(&kind(name))) {
        let extension = kind(name).1.unwrap_or_default();
        let mark = format!("{}.several-writers{extension}", name.to_string().trim_end_matches(&extension));
        if let Some(mark) = TreePath::parse(mark).filter(|mark| mark.last().len() <= 255) {
            let _: io::Result<()> = tree.insert(mark, TreeNode::DIRECTORY);
        }
    }
}

/// Fails if a glob in the command would match some files in `tree` but miss others, because several dependencies wrote
/// the same path.
pub fn check_clashes(params: &Json, tree: &Tree, clashes: &[TreePath]) -> io::Result<()> {
    if clashes.is_empty() {
        return Ok(());
    }
    for word in top_level_read_candidates(params) {
        if let Ok(pattern @ TakePattern::Glob(_)) = TakePattern::new(&word)
            && let Some(path) = clashes.iter().find(|path| pattern.matches(path))
            && tree.files().any(|(name, _)| pattern.matches(name))
        {
            return Err(refused(format!(
                "several --after jobs wrote {path:?}, so {word} cannot include that file; use different names, or \
                 read {DIRECTORY}/*/*/{word}"
            )));
        }
    }
    Ok(())
}

/// The [`shell::words`] of the command.
pub fn words(params: &Json) -> Vec<String> {
    shell::words(CommandSpec::parse(params).texts())
}

/// The words of a command that may refer to files of its dependencies by their top-level paths.
pub fn top_level_read_candidates(params: &Json) -> Vec<String> {
    let words = words(params);
    // A command that mentions the per-dependency folders (`after/NAME/001/`) may use bare file names for files inside
    // them. Its words therefore cannot be assumed to be top-level paths.
    if words.iter().any(|word| Path::new(word).starts_with(DIRECTORY) && !word.ends_with(".stdout")) {
        return Vec::new();
    }
    let is_written =
        |word: &str| [">", "-o"].iter().any(|marker| shell::words_after(&words, marker).any(|it| it == word));
    words.iter().filter(|word| word.contains(char::is_alphanumeric) && !is_written(word)).cloned().collect()
}

/// A pattern in a job's `TAKE` list, which selects outputs of its dependencies.
pub enum TakePattern {
    Path(TreePath),
    Glob(globset::GlobMatcher),
}

impl TakePattern {
    /// The metacharacters of a pattern. A backslash escapes the next character.
    pub const SPECIAL: &str = r"\*?[]{}";

    /// Whether the pattern matches this whole path.
    pub fn matches(&self, name: &TreePath) -> bool {
        match self {
            TakePattern::Path(path) => path == name,
            TakePattern::Glob(glob) => name.to_path().is_ok_and(|path| glob.is_match(path)),
        }
    }

    /// Parses a pattern. The error explains why it is invalid.
    pub fn new(text: &str) -> io::Result<TakePattern> {
        let invalid = |why: &dyn std::fmt::Display| refused(format!("--take {text:?}: {why}"));
        let pattern = text.trim_start_matches("./").trim_end_matches('/');
        if TreePath::parse(pattern).is_none() {
            return Err(invalid(&"expected a path inside the directory of an --after job"));
        }
        let mut path = String::new();
        let mut chars = pattern.chars();
        while let Some(ch) = chars.next() {
            if ch != '\\' && TakePattern::SPECIAL.contains(ch) {
                let glob = GlobBuilder::new(pattern).literal_separator(true).backslash_escape(true).build();
                return Ok(TakePattern::Glob(glob.map_err(|error| invalid(error.kind()))?.compile_matcher()));
            }
            path.extend(if ch == '\\' { chars.next() } else { Some(ch) });
        }
        TreePath::parse(path).map(TakePattern::Path).ok_or_else(|| invalid(&"expected a path"))
    }
}

/// Reads the concatenation of some pieces.
struct PieceReader<'a>(VecDeque<SummaryPiece>, StoreReader<'a>);

impl Read for PieceReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(piece) = self.0.front_mut() {
            let count = match piece {
                SummaryPiece::Bytes(bytes) => bytes.read(buffer)?,
                SummaryPiece::Stored(object, at) => {
                    self.1.read(*object, *at)?.read(buffer).inspect(|count| *at += *count as u64)?
                }
            };
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            self.0.pop_front();
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::store::AccessScope;
    use crate::store::tests::MemoryDisk;
    use crate::tree::tests::tree;

    /// Builds a layout with two jobs of the batch `b`. The second job's stdout was truncated in its result.
    fn layout(store: &ObjectStore) -> DependencyLayout {
        let mut writer = store.writer(AccessScope::of(""), &store.pin().unwrap());
        writer.add(4, &mut &b"long"[..]).unwrap();
        let mut layout = DependencyLayout::default();
        let jobs = [
            ("1", r#"{"STDOUT":"short;"}"#, "same=1 a[1].csv=1 out/x.csv=1 stdin=1 result.json=1"),
            ("2", r#"{"STDOUT":"g","STDOUT_LEFT_OUT":3}"#, "same=2 b.csv=2 stdout=long latest>b.csv"),
        ];
        for (number, result, outputs) in jobs {
            let [name, number, job_id, row, params, result] =
                ["b", number, number, "1", "1", result].map(str::to_owned);
            let header = DependencyHeader { name, number, job_id, row, params, result, ..Default::default() };
            layout.add(&header, &tree(outputs), store).unwrap();
        }
        layout.finish(store, &mut writer, &|| Ok(())).unwrap();
        layout
    }

    fn paths(tree: &Tree, in_folders: bool) -> String {
        let names = tree.files().map(|(name, _)| name.to_string()).filter(|name| !name.starts_with("after/b."));
        Vec::from_iter(names.filter(|name| name.starts_with("after/") == in_folders)).join(" ")
    }

    #[test]
    fn a_file_is_repeated_at_the_top_if_only_one_job_has_written_it() {
        let store = MemoryDisk::default().store(u64::MAX);
        let all = layout(&store).select(&[]).unwrap();
        assert_eq!(paths(&all, false), "a[1].csv b.csv latest out/x.csv result.json");
        assert_eq!(all.file("after/b/2/same").unwrap().content, Object::of(b"2"));
        assert_eq!(store.reader().load(all.file("after/b.stdout").unwrap().content).unwrap(), b"short;long");
    }

    /// Runs a pipeline of jobs, each given as its batch, the batches that it follows, its outputs and its summary. Returns
    /// the files that a dependent job with these inputs finds.
    fn found_after(jobs: &[(&str, &str, &str, Value)], inputs: &str) -> String {
        let store = MemoryDisk::default().store(u64::MAX);
        let mut writer = store.writer(AccessScope::of(""), &store.pin().unwrap());
        let all = jobs.iter().map(|job| job.2).chain([inputs]).flat_map(|files| files.split(' '));
        for (_, content) in all.filter_map(|file| file.split_once('=')) {
            writer.add(content.len() as u64, &mut content.as_bytes()).unwrap();
        }
        writer.flush().unwrap();
        let mut layout = DependencyLayout::default();
        for (number, (batch, follows, outputs, summary)) in jobs.iter().enumerate() {
            let mut summary = summary.clone();
            summary["COUNT"] = 1.into();
            let header = DependencyHeader {
                name: (*batch).to_owned(),
                number: number.to_string(),
                job_id: number.to_string(),
                batch: Some((*batch).to_owned()),
                follows: follows.split_whitespace().map(str::to_owned).collect(),
                result: json!({"mutirao.files": summary}).to_string(),
                ..Default::default()
            };
            layout.add(&header, &tree(outputs), &store).unwrap();
        }
        layout.finish(&store, &mut writer, &|| Ok(())).unwrap();
        let mut found = layout.combined.apply(&tree(inputs), &[], &store).unwrap().unwrap_or_else(|| tree(inputs));
        found.merge_missing(&layout.select(&[]).unwrap());
        let text = |file: &FileEntry| String::from_utf8(store.reader().load(file.content).unwrap()).unwrap();
        let at_top = found.files().filter(|(name, _)| !is_in_after(name));
        Vec::from_iter(at_top.map(|(name, file)| format!("{name}={}", text(file)))).join(" ")
    }

    #[test]
    fn outputs_replace_inputs_and_a_later_stage_replaces_an_earlier_one() {
        let jobs = [
            ("late", "early", "a=3 dir=3", json!({"DELETED": ["b", "raw"]})),
            ("early", "", "a=2 b=2 c=2 dir/x=2 output/x=2 .git/index=2 stdin=2", json!({"DELETED": ["a"]})),
        ];
        let inputs = "a=1 b=1 c=1 dir/y=1 output/x=1 own=1 raw/x=1 .git/index=1 stdin=1";
        assert_eq!(found_after(&jobs, inputs), ".git/index=1 a=3 c=2 dir=3 output/x=2 own=1 stdin=1");
    }

    #[test]
    fn several_writers_must_append_or_continue_or_agree_and_no_old_copy_hides_a_clash() {
        let from = |base: &str| json!({"BASES": {"f": [Object::of(base.as_bytes()).to_string(), 0o644]}});
        for (first, second, base, expected) in [
            ("f=old,1", "f=old,2", "old", "f=old,1,2"),
            ("f=old,1", "f=old,1", "old", "f=old,1,1"),
            ("f=one", "f=two", "one", "f=two"),
            ("f=one", "f=old", "old", "f=one"),
            ("f=one", "f=one", "old", "f=one"),
            ("f=one", "f=old,2", "old", ""),
            ("f=old,1", "f=two", "old", ""),
        ] {
            let jobs = [("b", "", first, from("old")), ("b", "", second, from(base))];
            assert_eq!(found_after(&jobs, "f=old"), expected, "{first} {second}");
        }
    }

    #[test]
    fn take_gives_only_what_its_patterns_match_and_fails_if_that_is_nothing() {
        let layout = layout(&MemoryDisk::default().store(u64::MAX));
        let take = |pattern: &str| layout.select(&[pattern.to_owned()]);
        let expected = [
            ("*.csv", "a[1].csv b.csv"),
            ("**/x.csv", "out/x.csv"),
            ("./out/", "out/x.csv"),
            (r"a\[1\].csv", "a[1].csv"),
            ("stdin", "stdin"),
            ("same", ""),
        ];
        for (pattern, top) in expected {
            assert_eq!(paths(&take(pattern).unwrap(), false), top, "{pattern}");
        }
        assert_eq!(paths(&take("same").unwrap(), true), "after/b/1/same after/b/2/same");
        for invalid in ["x.csv", "*.png", "../a", "a[", "/same"] {
            assert_eq!(take(invalid).unwrap_err().kind(), io::ErrorKind::InvalidInput, "{invalid}");
        }
    }
}
