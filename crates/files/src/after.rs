//! What a job with `AFTER` finds in its directory, beside its inputs:
//!
//! ```text
//!   after/NAME.jsonl    a line for each job that NAME stands for
//!   after/NAME.stdout   what they printed, one after the other
//!   after/NAME.failed   with `AFTER_ANY`: the lines of those that are not OK, which give nothing else
//!   after/NAME/001/     the files of the first of them, if it wrote any
//!   PATH                each file whose path only one predecessor has used, once more
//! ```
//!
//! With `TAKE`, the last two have only the files that its patterns match. Links arrive as copies of their targets.
//! It is an error if anything that the job should get was cut or left behind.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Read};
use std::ops::Bound;
use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use globset::GlobBuilder;
use mutirao_wire::Json;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::{LEFT_BEHIND_FIELD, LEFT_BEHIND_FILE, OUTPUT_FILE, PARAMS_FILE, RESULT_FILE, STDIN_FILE};
use mutirao_wire::shell;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::attached::{all_ours, ours};
use crate::store::{Intake, Reader, Store};
use crate::{FileEntry, Name, Node, Object, Source, Tree, refused};

/// The directory of a job that has the outputs of its predecessors.
pub const DIRECTORY: &str = "after";

/// The names that have a meaning of their own at the top. No output is repeated under them unless `TAKE` asks for it.
const RESERVED: [&str; 3] = [STDIN_FILE, OUTPUT_FILE, PARAMS_FILE];

/// The most files and directories of all predecessors together.
const MAX_OUTPUTS: usize = 1_000_000;

/// The most entries of a tree from [`Layout::select`].
pub const MAX_SELECTED: usize = 4 * MAX_OUTPUTS;

/// A predecessor.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct Header {
    /// What stands for it in `AFTER`.
    pub name: String,
    /// The place of the job among those of this name, from 1, with leading zeroes.
    pub number: String,
    pub job_id: String,
    /// These three are JSON, as text, so that they arrive byte for byte.
    pub row: String,
    pub params: String,
    pub result: String,
    /// In a [bundle](crate::sets::bundle): the names and sizes in bytes of the files that follow.
    pub files: Vec<(String, u64)>,
    /// Only if its name is in `AFTER_ANY`, which no bundle carries.
    #[serde(skip)]
    pub ending: Option<Ending>,
}

/// How a predecessor has ended.
pub struct Ending {
    pub status: String,
    pub reason: Option<String>,
}

/// A file or directory that a predecessor has written.
struct Written {
    /// Its index in [`Layout::jobs`].
    job: usize,
    node: Node,
    is_ours: bool,
}

enum Piece {
    Bytes(io::Cursor<Vec<u8>>),
    /// An object, and how many of its bytes were read.
    Stored(Object, u64),
}

/// The outputs of all predecessors of a job.
#[derive(Default)]
pub struct Layout {
    /// The id and the folder of each.
    jobs: Vec<(String, Name)>,
    /// By the path that the predecessors have used.
    written: BTreeMap<Name, Vec<Written>>,
    count: usize,
    /// The files `.jsonl` and `.stdout`, until [`Layout::finish`] stores them.
    pieces: BTreeMap<Name, VecDeque<Piece>>,
    summaries: Tree,
    /// The jobs that have left outputs on their workers, each with the quoted names of these.
    left_behind: Vec<(String, String)>,
}

impl Layout {
    /// Adds the next predecessor, whose outputs are in the store or in the intake.
    pub fn add(&mut self, header: &Header, outputs: &Tree) -> io::Result<()> {
        let Header { name, number, job_id, row, params, result, .. } = header;
        let path = |text: String| Name::parse(text).ok_or_else(|| refused("a predecessor has a wrong name"));
        let folder = format!("{DIRECTORY}/{name}/{number}");
        let outputs = &outputs.without_links()?;
        self.count += outputs.len();
        if self.count > MAX_OUTPUTS {
            return Err(refused(format!("the predecessors have written more than {MAX_OUTPUTS} files")));
        }
        let json = Json::new(result.as_str()).unwrap_or_else(Json::null);
        let not_own = all_ours(outputs, &json);
        for (name, node) in outputs.iter() {
            let written = Written { job: self.jobs.len(), node: node.clone(), is_ours: not_own.contains(name) };
            self.written.entry(name.clone()).or_default().push(written);
        }
        self.jobs.push((job_id.clone(), path(folder.clone())?));

        let folder = if outputs.is_empty() { Value::Null } else { folder.into() };
        let id = Value::from(job_id.as_str());
        let ending = header.ending.as_ref();
        let end = ending.map(|it| format!(r#","STATUS":"{}","REASON":{}"#, it.status, Value::from(it.reason.clone())));
        let end = end.unwrap_or_default();
        let line =
            format!(r#"{{"JOB_ID":{id},"ROW":{row},"PARAMS":{params},"RESULT":{result},"FOLDER":{folder}{end}}}"#)
                + "\n";
        let bytes = |bytes: Vec<u8>| Piece::Bytes(io::Cursor::new(bytes));
        let mut append = |extension: &str, piece: Option<Piece>| {
            path(format!("{DIRECTORY}/{name}.{extension}"))
                .map(|path| self.pieces.entry(path).or_default().extend(piece))
        };
        let has_failed = ending.is_some_and(|it| it.status != "OK");
        if ending.is_some() {
            append("failed", has_failed.then(|| bytes(line.clone().into())))?;
        }
        append("jsonl", Some(bytes(line.into())))?;
        if has_failed {
            return append("stdout", None);
        }
        let fields = json.value();
        let unnamed = ours(outputs, &json, LEFT_BEHIND_FILE).map(|_| "some outputs");
        let left = fields[LEFT_BEHIND_FIELD].as_str().or(unnamed);
        self.left_behind.extend(left.map(|names| (job_id.clone(), names.to_owned())));
        let whole = ours(outputs, &json, RESULT_FILE).or_else(|| ours(outputs, &json, "stdout"));
        let printed = match whole.and_then(|name| outputs.get(&name)) {
            Some(Node::File(file)) => Piece::Stored(file.content, 0),
            _ if fields["STDOUT_LEFT_OUT"].as_u64() > Some(0) => {
                return Err(refused(format!(
                    "only the end of what its predecessor {job_id} has printed was kept; submit that job with --batch, \
                     which keeps all of it"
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

    /// Stores the summaries of each name, after the last predecessor was added.
    pub fn finish(&mut self, store: &Store, intake: &mut Intake<'_>, pulse: crate::Pulse<'_>) -> io::Result<()> {
        intake.flush()?;
        for (name, pieces) in std::mem::take(&mut self.pieces) {
            let size_of = |piece: &Piece| match piece {
                Piece::Bytes(bytes) => bytes.get_ref().len() as u64,
                Piece::Stored(object, _) => object.size,
            };
            let size = pieces.iter().map(size_of).sum();
            let content = intake.add(size, &mut crate::Pulsing(Joined(pieces, store.reader()), pulse))?;
            self.summaries.insert(name, Node::File(FileEntry::plain(content)))?;
        }
        intake.flush()
    }

    /// The paths that these patterns match; without any, all. Fails if a pattern matches nothing.
    fn choose(&self, take: &[String]) -> io::Result<Vec<(&Name, &Vec<Written>)>> {
        self.check_left_behind(take)?;
        let mut chosen = if take.is_empty() { Vec::from_iter(&self.written) } else { Vec::new() };
        for pattern in take {
            let before = chosen.len();
            self.find(pattern, &mut chosen)?;
            if chosen.len() == before {
                return Err(refused(format!("--take {pattern:?} matches no file that the predecessors have written")));
            }
        }
        Ok(chosen)
    }

    /// Fails if a job with these patterns may want something that a predecessor has left behind.
    fn check_left_behind(&self, take: &[String]) -> io::Result<()> {
        let patterns = take.iter().map(|pattern| Pattern::new(pattern)).collect::<io::Result<Vec<_>>>()?;
        let is_taken = |name: &String| {
            let name = Name::parse(name.trim_end_matches('/'));
            let mut paths = std::iter::successors(name, |name| Some(name.parent()).filter(|it| !it.is_empty()));
            paths.any(|path| patterns.iter().any(|pattern| pattern.matches(&path)))
        };
        for (job, names) in &self.left_behind {
            // A long list ends with a count, and so does not tell what is missing.
            let listed = serde_json::from_str::<Vec<String>>(&format!("[{names}]")).ok();
            if take.is_empty() || listed.is_none_or(|names| names.iter().any(is_taken)) {
                let advice = "let that job remove them, or name the needed files with --take";
                return Err(refused(format!("its predecessor {job} has left {names} on its worker; {advice}")));
            }
        }
        Ok(())
    }

    /// For a worker that knows no patterns: what they match of each predecessor, and what that has printed.
    pub fn select_by_job(&self, take: &[String]) -> io::Result<Vec<Tree>> {
        let mut trees = vec![Tree::default(); self.jobs.len()];
        for (name, writers) in self.choose(take)? {
            writers.iter().try_for_each(|it| trees[it.job].insert(name.clone(), it.node.clone()))?;
        }
        for (name, writers) in &self.written {
            let mut ours = writers.iter().filter(|it| it.is_ours);
            ours.try_for_each(|it| trees[it.job].insert(name.clone(), it.node.clone()))?;
        }
        Ok(trees)
    }

    /// What a job with these patterns gets; without any, everything. Fails if a pattern matches nothing.
    pub fn select(&self, take: &[String]) -> io::Result<Tree> {
        self.select_with_clashes(take).map(|(tree, _)| tree)
    }

    /// Like [`Layout::select`], and also the paths that are not at the top because several predecessors have used them.
    pub fn select_with_clashes(&self, take: &[String]) -> io::Result<(Tree, Vec<Name>)> {
        let mut clashes = Vec::new();
        let chosen = self.choose(take)?;
        let mut tree = self.summaries.clone();
        for (name, writers) in &chosen {
            for written in writers.iter() {
                tree.insert(self.jobs[written.job].1.join(name), written.node.clone())?;
            }
        }
        for (name, writers) in chosen {
            let top = name.first();
            let is_reserved =
                top.at_top().is_some_and(|top| top == DIRECTORY || (take.is_empty() && RESERVED.contains(&top)));
            let mut files = writers.iter().filter(|it| it.node != Node::Directory && !it.is_ours);
            let (Some(first), false) = (files.next(), is_reserved) else { continue };
            // A job that is named both by its id and by its batch is there twice.
            if files.all(|other| self.jobs[other.job].0 == self.jobs[first.job].0) {
                // Another predecessor may have a file where this one has a directory.
                let _: io::Result<()> = tree.insert(name.clone(), first.node.clone());
            } else {
                clashes.push(name.clone());
            }
        }
        mark_clashes(&mut tree, &clashes);
        Ok((tree, clashes))
    }

    /// Adds the paths that a pattern matches, and all below them.
    fn find<'l>(&'l self, pattern: &str, chosen: &mut Vec<(&'l Name, &'l Vec<Written>)>) -> io::Result<()> {
        let pattern = Pattern::new(pattern)?;
        let mut add = |name: &'l Name| {
            let from_there = self.written.range((Bound::Included(name), Bound::Unbounded));
            chosen.extend(from_there.take_while(|(other, _)| *other == name || other.is_below(name)));
        };
        match pattern {
            // Each of thousands of jobs may take one file, so that must not look at all others.
            Pattern::Path(path) => self.written.get_key_value(&path).into_iter().for_each(|(name, _)| add(name)),
            Pattern::Glob(_) => self.written.keys().filter(|name| pattern.matches(name)).for_each(add),
        }
        Ok(())
    }
}

/// Puts the empty directory `a.several-writers.out` in place of `a.out`, if other files of that kind are beside it. A script
/// that reads `*.out` then fails, instead of taking these for all.
fn mark_clashes(tree: &mut Tree, clashes: &[Name]) {
    let kind =
        |name: &Name| (name.parent(), name.last().to_string().rsplit_once('.').map(|(_, end)| format!(".{end}")));
    let at_top = tree.files().filter(|(name, _)| name.first().at_top() != Some(DIRECTORY));
    let kinds = BTreeSet::from_iter(at_top.map(|(name, _)| kind(name)));
    for name in clashes.iter().filter(|name| kinds.contains(&kind(name))) {
        let extension = kind(name).1.unwrap_or_default();
        let mark = format!("{}.several-writers{extension}", name.to_string().trim_end_matches(&extension));
        if let Some(mark) = Name::parse(mark).filter(|mark| mark.last().len() <= 255) {
            let _: io::Result<()> = tree.insert(mark, Node::Directory);
        }
    }
}

/// Fails if a pattern in a command would find some of its files in this tree, and miss others because they clash.
pub fn check_clashes(params: &Json, tree: &Tree, clashes: &[Name]) -> io::Result<()> {
    if clashes.is_empty() {
        return Ok(());
    }
    for word in words_read_at_top(params) {
        if let Ok(pattern @ Pattern::Glob(_)) = Pattern::new(&word)
            && let Some(path) = clashes.iter().find(|path| pattern.matches(path))
            && tree.files().any(|(name, _)| pattern.matches(name))
        {
            return Err(refused(format!(
                "several predecessors have written {path:?}, so {word} would miss it; give their files different names, or \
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

/// The words of a command that may stand for files of its predecessors under their plain paths.
pub fn words_read_at_top(params: &Json) -> Vec<String> {
    let words = words(params);
    // A command that knows of the numbered folders may well use the same names in or beside them.
    if words.iter().any(|word| Path::new(word).starts_with(DIRECTORY) && !word.ends_with(".stdout")) {
        return Vec::new();
    }
    let is_written =
        |word: &str| [">", "-o"].iter().any(|marker| shell::words_after(&words, marker).any(|it| it == word));
    words.iter().filter(|word| word.contains(char::is_alphanumeric) && !is_written(word)).cloned().collect()
}

/// A pattern of `TAKE`.
pub enum Pattern {
    Path(Name),
    Glob(globset::GlobMatcher),
}

impl Pattern {
    /// The characters that have a meaning in a pattern. A backslash takes it from the next one.
    pub const SPECIAL: &str = r"\*?[]{}";

    /// Whether it matches this whole path.
    pub fn matches(&self, name: &Name) -> bool {
        match self {
            Pattern::Path(path) => path == name,
            Pattern::Glob(glob) => name.to_path().is_ok_and(|path| glob.is_match(path)),
        }
    }

    /// The error says what is wrong with the pattern.
    pub fn new(text: &str) -> io::Result<Pattern> {
        let wrong = |why: &dyn std::fmt::Display| refused(format!("--take {text:?}: {why}"));
        let pattern = text.trim_start_matches("./").trim_end_matches('/');
        if Name::parse(pattern).is_none() {
            return Err(wrong(&"expected a path inside the directory of a predecessor"));
        }
        let mut path = String::new();
        let mut letters = pattern.chars();
        while let Some(letter) = letters.next() {
            if letter != '\\' && Pattern::SPECIAL.contains(letter) {
                let glob = GlobBuilder::new(pattern).literal_separator(true).backslash_escape(true).build();
                return Ok(Pattern::Glob(glob.map_err(|error| wrong(error.kind()))?.compile_matcher()));
            }
            path.extend(if letter == '\\' { letters.next() } else { Some(letter) });
        }
        Name::parse(path).map(Pattern::Path).ok_or_else(|| wrong(&"expected a path"))
    }
}

/// The bytes of some pieces, one after the other.
struct Joined<'a>(VecDeque<Piece>, Reader<'a>);

impl Read for Joined<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(piece) = self.0.front_mut() {
            let count = match piece {
                Piece::Bytes(bytes) => bytes.read(buffer)?,
                Piece::Stored(object, at) => {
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
    use super::*;
    use crate::store::Scope;
    use crate::store::tests::MemoryDisk;
    use crate::tree::tests::tree;

    /// Two jobs of the batch `b`. The second has printed more than its result holds.
    fn layout(store: &Store) -> Layout {
        let mut intake = store.intake(Scope::of(""), &store.pin().unwrap());
        intake.add(4, &mut &b"long"[..]).unwrap();
        let mut layout = Layout::default();
        let jobs = [
            ("1", r#"{"STDOUT":"short;"}"#, "same=1 a[1].csv=1 out/x.csv=1 stdin=1 result.json=1"),
            ("2", r#"{"STDOUT":"g","STDOUT_LEFT_OUT":3}"#, "same=2 b.csv=2 stdout=long latest>b.csv"),
        ];
        for (number, result, outputs) in jobs {
            let [name, number, job_id, row, params, result] =
                ["b", number, number, "1", "1", result].map(str::to_owned);
            layout
                .add(
                    &Header { name, number, job_id, row, params, result, files: Vec::new(), ending: None },
                    &tree(outputs),
                )
                .unwrap();
        }
        layout.finish(store, &mut intake, &|| Ok(())).unwrap();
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
        assert_eq!(layout.select_by_job(&["out".to_owned()]).unwrap(), [tree("out/x.csv=1"), tree("stdout=long")]);
        for wrong in ["x.csv", "*.png", "../a", "a[", "/same"] {
            assert_eq!(take(wrong).unwrap_err().kind(), io::ErrorKind::InvalidInput, "{wrong}");
        }
    }
}
