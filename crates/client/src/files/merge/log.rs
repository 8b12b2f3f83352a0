//! Records what a merging run has sent and changed, so that a later invocation can continue it or merge its retried
//! jobs.
//!
//! Each run has a file of JSON lines. A change is logged before it is made, so a killed client leaves none unrecorded.
//!
//! Only runs with `--output .` have this log. One that was resumed spans several invocations.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use mutirao_files::listing::{escape, unescape};
use mutirao_files::project::is_cache;
use mutirao_files::scan::PathPatterns;
use mutirao_files::{Object, Tree, TreeNode, TreePath};
use mutirao_os::nanoseconds_of;
use mutirao_wire::batch::digest;
use mutirao_wire::project::ProjectSpec;
use serde::{Deserialize, Serialize};

use super::forwarded::ForwardedVersions;
use crate::engine::record::LONG_RESUME_WINDOW;
use crate::files::inputs::InputFiles;
use crate::files::journal;
use crate::json_lines::{self, Journal};
use crate::project::Project;
use crate::user_files::FileVersion;
use crate::user_files::records::journal_of;

const EXTENSION: &str = "merges";

/// One line of the merge log. Paths are escaped as in a listing.
#[derive(Deserialize, Serialize)]
enum MergeLogLine {
    /// An invocation started or resumed the run. That invocation merges all jobs, including those that were merged
    /// before.
    Started,
    /// The jobs run in this project.
    Project(ProjectSpec),
    /// The patterns of the outputs that are not merged.
    Discards(Vec<String>),
    Sent {
        fingerprint: u64,
        digest: String,
        entries: Vec<(String, FileVersion)>,
        /// The latest modification time among them, in Unix nanoseconds.
        #[serde(default)]
        newest: Option<i64>,
    },
    Changed {
        path: String,
        job: String,
        to: FileVersion,
    },
    /// The job was submitted before the run was resumed, so it started from the original files, without the changes
    /// merged since.
    Kept {
        job: String,
    },
    Ended {
        job: String,
        is_ok: bool,
    },
    /// Every job whose key begins with the id of this run is to be merged.
    Awaits {
        run: String,
    },
    /// A job of a later stage has replaced or deleted this output, and is merged already.
    Superseded {
        path: String,
        content: Object,
    },
    /// These jobs were retried with `entries` in place of the inputs at or below `tops`.
    Amended {
        jobs: Vec<String>,
        tops: Vec<String>,
        entries: Vec<(String, FileVersion)>,
    },
    /// The next job gets these versions in addition to what the one before it got.
    Forwarded(Vec<(String, FileVersion)>),
    /// This job has got what was forwarded so far.
    Accepted {
        job: String,
    },
}

/// The inputs that a retry has replaced.
struct Amendment {
    jobs: HashSet<String>,
    tops: Vec<TreePath>,
    entries: BTreeMap<TreePath, FileVersion>,
}

struct LastChange {
    job: String,
    to: FileVersion,
    /// Whether the change was merged after the project's files were last uploaded, so that the jobs have not seen it.
    is_unsent: bool,
}

/// The state of one merging run, as recorded in its log.
#[derive(Default)]
pub(super) struct MergeLog {
    file: Option<Journal>,
    path: PathBuf,
    pub(super) project: Option<Project>,
    /// Matches the outputs that are not merged.
    pub(super) discarded: PathPatterns,
    /// The version of each project file that was sent to the jobs.
    sent: BTreeMap<TreePath, FileVersion>,
    /// Each of those files, with the time of the newest one that was sent with it.
    pub(super) sent_times: Vec<(TreePath, i64)>,
    /// The last change of each path.
    merged: HashMap<TreePath, LastChange>,
    /// The jobs that an earlier invocation of the run submitted. See [`MergeLogLine::Kept`].
    kept: HashSet<String>,
    /// How many invocations have started or resumed the run.
    invocations: usize,
    /// For each job that was ever kept, the number of the first invocation that has kept it.
    first_kept: HashMap<String, usize>,
    /// The contents of changed files that the later invocations have sent, each with the number of the invocation.
    resent: HashMap<TreePath, Vec<(usize, Object)>>,
    /// The failed or postponed jobs, which may still be merged later.
    pub(super) failed: HashSet<String>,
    /// The jobs that have been merged, or that a later run has taken over.
    pub(super) settled: HashSet<String>,
    /// The run's id. `None` in a log of release 0.6.0.
    pub(super) run: Option<String>,
    amendments: Vec<Amendment>,
    forwarded: ForwardedVersions,
    /// The paths that this invocation has changed, and not yet forwarded.
    pub(super) unforwarded: BTreeSet<TreePath>,
    /// The files that this invocation's jobs have got and changed.
    pub(super) edited: BTreeSet<TreePath>,
    /// See [`MergeLogLine::Superseded`].
    superseded: BTreeSet<(TreePath, Object)>,
    /// For each changed path, its original version followed by each version that a job wrote.
    history: BTreeMap<TreePath, Vec<FileVersion>>,
    /// Maps a fingerprint of the file versions in a set of inputs to the digest under which those inputs were sent.
    digests: HashMap<u64, String>,
}

impl MergeLog {
    /// The logs for the current directory whose names begin with `prefix`. Expired ones of any name are deleted.
    pub(super) fn all(prefix: &str) -> impl Iterator<Item = MergeLog> {
        MergeLog::all_in(directory(), prefix)
    }

    /// The logs for this canonical directory.
    pub(super) fn of(project: &Path) -> impl Iterator<Item = MergeLog> + use<> {
        MergeLog::all_in(journal_of(project).map(|journal| journal.with_extension(EXTENSION)), "")
    }

    fn all_in(dir: io::Result<PathBuf>, prefix: &str) -> impl Iterator<Item = MergeLog> {
        let entries = dir.and_then(fs::read_dir).into_iter().flatten().flatten();
        entries.filter_map(move |entry| {
            if json_lines::expire(&entry.path(), LONG_RESUME_WINDOW).ok()? {
                return None;
            }
            if entry.file_name().to_str()?.starts_with(prefix) { MergeLog::open(&entry.path()).ok() } else { None }
        })
    }

    /// Starts or continues the log with this name. Fails if the state directory cannot be written.
    pub(super) fn start(name: &str) -> io::Result<MergeLog> {
        let mut log = MergeLog::open(&directory()?.join(name))?;
        log.add(MergeLogLine::Started);
        Ok(log)
    }

    fn open(path: &Path) -> io::Result<MergeLog> {
        let file = Journal::open(path)?;
        let mut log = MergeLog { path: path.to_owned(), ..MergeLog::default() };
        for line in json_lines::read(&file.0) {
            log.apply(line?);
        }
        Ok(MergeLog { file: Some(file), ..log })
    }

    /// Deletes the log. If failed jobs may still be retried, it is renamed instead, so that no run resumes it.
    pub(super) fn finish(&mut self) {
        if self.file.take().is_some() {
            let name = format!("failed-{}", self.path.file_name().unwrap_or_default().display());
            let _: io::Result<()> = if self.failed.is_empty() {
                fs::remove_file(&self.path)
            } else {
                fs::rename(&self.path, self.path.with_file_name(name))
            };
        }
    }

    pub(super) fn record_sent(&mut self, inputs: &InputFiles, digest: String) {
        // An input such as `../a.csv` arrives as `a.csv`, which is a different file in the project.
        let is_in_project =
            |name| inputs.source_of(name).is_some_and(|(input, _)| TreePath::from_path(input).is_some());
        let entries = inputs.scan.tree.iter().filter(|(name, _)| is_in_project(name));
        let entries = entries.map(|(name, node)| (escape(name), FileVersion::of(node))).collect();
        let now = nanoseconds_of(SystemTime::now());
        let newest = inputs.scan.tree.files().filter_map(|(_, file)| file.modified).max().map(|newest| newest.min(now));
        self.add(MergeLogLine::Sent { fingerprint: fingerprint(&versions(inputs)), digest, entries, newest });
    }

    pub(super) fn record_change(&mut self, name: &TreePath, job: &str, to: FileVersion) {
        self.unforwarded.insert(name.clone());
        if self.merged.get(name).is_none_or(|last| last.to != to || !last.is_unsent) {
            self.add(MergeLogLine::Changed { path: escape(name), job: job.to_owned(), to });
        }
    }

    pub(super) fn record_project(&mut self, project: &Project) {
        self.add(MergeLogLine::Project(project.spec(None, false)));
    }

    pub(super) fn record_discards(&mut self, patterns: &[String]) {
        if !patterns.is_empty() {
            self.add(MergeLogLine::Discards(patterns.to_vec()));
        }
    }

    pub(super) fn record_kept(&mut self, job: &str) {
        self.add(MergeLogLine::Kept { job: job.to_owned() });
    }

    pub(super) fn record_end(&mut self, job: &str, is_ok: bool) {
        self.add(MergeLogLine::Ended { job: job.to_owned(), is_ok });
    }

    pub(super) fn record_superseded(&mut self, name: &TreePath, content: Object) {
        self.add(MergeLogLine::Superseded { path: escape(name), content });
    }

    pub(super) fn remove_superseded(&self, outputs: &mut Tree) {
        for (name, content) in &self.superseded {
            if matches!(outputs.get(name), Some(TreeNode::File(file)) if file.content == *content) {
                outputs.remove(name);
            }
        }
    }

    pub(super) fn record_run(&mut self, run: &str) {
        self.add(MergeLogLine::Awaits { run: run.to_owned() });
    }

    pub(super) fn record_amended(&mut self, jobs: Vec<String>, tops: Vec<String>, inputs: &InputFiles) {
        let entries = inputs.scan.tree.iter().map(|(name, node)| (escape(name), FileVersion::of(node))).collect();
        self.add(MergeLogLine::Amended { jobs, tops, entries });
    }

    /// Records that the next job gets these paths as they are among `inputs`.
    pub(super) fn record_forwarded(&mut self, names: &BTreeSet<TreePath>, inputs: &InputFiles) {
        let version = |name| inputs.scan.tree.get(name).map_or(FileVersion::Absent, FileVersion::of);
        self.add(MergeLogLine::Forwarded(names.iter().map(|name| (escape(name), version(name))).collect()));
    }

    pub(super) fn record_accepted(&mut self, job: &str) {
        if self.forwarded.is_used() {
            self.add(MergeLogLine::Accepted { job: job.to_owned() });
        }
    }

    fn add(&mut self, line: MergeLogLine) {
        if let Some(Err(error)) = self.file.as_mut().map(|file| file.append(&line)) {
            warn_unrecorded(&error);
            self.file = None;
        }
        self.apply(line);
    }

    fn apply(&mut self, line: MergeLogLine) {
        match line {
            MergeLogLine::Started => {
                self.discarded = PathPatterns::default();
                self.invocations += 1;
                self.forwarded.on_resumed(self.history.keys());
                self.sent.clear();
                self.sent_times.clear();
                self.merged.values_mut().for_each(|change| change.is_unsent = false);
                self.kept.clear();
                self.failed.clear();
            }
            MergeLogLine::Project(spec) => self.project = Some(Project::of_job(&spec)),
            MergeLogLine::Discards(patterns) => self.discarded = PathPatterns::new(&patterns).unwrap_or_default(),
            MergeLogLine::Sent { fingerprint, digest, entries, newest } => {
                self.digests.insert(fingerprint, digest);
                for (name, version) in entries.iter().filter_map(|(path, it)| Some((unescape(path)?, *it))) {
                    if let (FileVersion::File(content, _), false) = (version, self.sent.contains_key(&name)) {
                        self.sent_times.extend(newest.map(|newest| (name.clone(), newest)));
                        if self.history.contains_key(&name) {
                            self.resent.entry(name.clone()).or_default().push((self.invocations, content));
                        }
                    }
                    if self.forwarded.is_used() && self.history.contains_key(&name) && !self.sent.contains_key(&name) {
                        self.forwarded.set(name.clone(), version);
                    }
                    self.sent.entry(name).or_insert(version);
                }
            }
            MergeLogLine::Changed { path, job, to } => {
                let Some(name) = unescape(&path) else { return };
                let original = self.sent_at(&name);
                self.history.entry(name.clone()).or_insert_with(|| vec![original]).push(to);
                self.merged.insert(name, LastChange { job, to, is_unsent: true });
            }
            MergeLogLine::Kept { job } => {
                self.first_kept.entry(job.clone()).or_insert(self.invocations);
                self.kept.insert(job);
            }
            MergeLogLine::Ended { job, is_ok: true } => {
                self.failed.remove(&job);
                self.settled.insert(job);
            }
            MergeLogLine::Forwarded(entries) => {
                self.forwarded.begin_step();
                for (name, version) in entries.iter().filter_map(|(path, it)| Some((unescape(path)?, *it))) {
                    self.forwarded.set(name, version);
                }
            }
            MergeLogLine::Accepted { job } => {
                let is_kept = self.kept.contains(&job);
                self.forwarded.on_accepted(job, is_kept);
            }
            MergeLogLine::Superseded { path, content } => {
                self.superseded.extend(unescape(&path).map(|it| (it, content)))
            }
            MergeLogLine::Awaits { run } => self.run = Some(run),
            MergeLogLine::Amended { jobs, tops, entries } => self.amendments.push(Amendment {
                jobs: jobs.into_iter().collect(),
                tops: tops.iter().filter_map(|top| unescape(top)).collect(),
                entries: entries.iter().filter_map(|(path, it)| Some((unescape(path)?, *it))).collect(),
            }),
            MergeLogLine::Ended { job, is_ok: false } => _ = self.failed.insert(job),
        }
    }

    fn sent_at(&self, name: &TreePath) -> FileVersion {
        self.sent.get(name).copied().unwrap_or(FileVersion::Absent)
    }

    /// The version that a job has got in place of the shared one: from its latest retry, or from the jobs before it.
    pub(super) fn amended(&self, name: &TreePath, job: &str) -> Option<FileVersion> {
        let covers =
            |it: &&Amendment| it.jobs.contains(job) && it.tops.iter().any(|top| name == top || name.is_below(top));
        match self.amendments.iter().rfind(covers) {
            Some(retry) => Some(retry.entries.get(name).copied().unwrap_or(FileVersion::Absent)),
            None => self.forwarded.of_job(name, job, self.kept.contains(job)),
        }
    }

    /// The inputs with this name or below it, each directory before its entries.
    pub(super) fn sent_at_or_below(&self, top: &TreePath) -> Vec<TreePath> {
        let all = self.amendments.iter().map(|it| &it.entries).chain([&self.sent]);
        let below = all.flat_map(|sent| sent.range(top..).take_while(|(it, _)| *it == top || it.is_below(top)));
        BTreeSet::from_iter(below.map(|(name, _)| name).chain(self.forwarded.at_or_below(top)).cloned())
            .into_iter()
            .collect()
    }

    /// The version that a job has started from.
    pub(super) fn base(&self, name: &TreePath, job: &str) -> FileVersion {
        self.amended(name, job).unwrap_or_else(|| match self.history.get(name) {
            Some(history) if self.kept.contains(job) => history[0],
            _ => self.sent_at(name),
        })
    }

    /// The contents that a job may have started from. A kept one may be from any invocation before the first that has
    /// kept it.
    pub(super) fn possible_bases(&self, name: &TreePath, job: &str) -> Vec<Object> {
        let mut bases = Vec::from_iter(self.base(name, job).content());
        if let (Some(kept_by), None) = (self.first_kept.get(job), self.amended(name, job)) {
            let resent = self.resent.get(name).into_iter().flatten();
            bases.extend(resent.filter(|(sent_by, _)| sent_by < kept_by).map(|(_, content)| *content));
        }
        bases
    }

    /// The version that another job wrote at this path, if `job` did not see it.
    pub(super) fn concurrent_change(&self, name: &TreePath, job: &str) -> Option<FileVersion> {
        let last = self.merged.get(name)?;
        let has_seen = self.amended(name, job).is_some_and(|sent| sent.matches(last.to));
        (last.job != job && !has_seen && (last.is_unsent || self.kept.contains(job))).then_some(last.to)
    }

    /// Whether the last change to a path was an attempt of this job writing this version.
    pub(super) fn was_written_by(&self, name: &TreePath, job: &str, version: FileVersion) -> bool {
        self.merged.get(name).is_some_and(|last| last.job == job && last.to.matches(version))
    }

    pub(super) fn has_changed(&self, name: &TreePath) -> bool {
        self.merged.contains_key(name)
    }

    /// The digest that these inputs had when the run uploaded them. `None` if anything other than the run's own jobs
    /// has changed them since.
    pub(super) fn original_digest(&self, inputs: &InputFiles) -> Option<String> {
        let mut all = versions(inputs);
        for top in inputs.named.keys() {
            for (name, history) in self.history.range(top..).take_while(|(it, _)| *it == top || it.is_below(top)) {
                let now = all.entry(name.clone()).or_insert(FileVersion::Absent);
                if history[1..].iter().any(|it| it.matches(*now)) && !name.to_path().is_ok_and(|it| is_cache(&it)) {
                    *now = history[0];
                }
            }
        }
        self.digests.get(&fingerprint(&all)).cloned()
    }
}

pub(super) fn warn_unrecorded(error: &io::Error) {
    crate::files::note(&format!(
        "cannot record which changes were merged into your files, so this run cannot be continued or retried: {error}"
    ));
}

fn directory() -> io::Result<PathBuf> {
    Ok(journal::location()?.with_extension(EXTENSION))
}

fn versions(inputs: &InputFiles) -> BTreeMap<TreePath, FileVersion> {
    inputs.compared().iter().map(|(name, node)| (name.clone(), FileVersion::of(node))).collect()
}

fn fingerprint(all: &BTreeMap<TreePath, FileVersion>) -> u64 {
    let present = all.iter().filter(|(_, version)| **version != FileVersion::Absent);
    digest(present.map(|(name, version)| serde_json::json!([escape(name), version]).to_string()))
}
