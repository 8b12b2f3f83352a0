//! Records what a merging run has sent and changed, so that a later command can continue it or merge its retried jobs.
//!
//! Each run has a file of JSON lines. A change is logged before it is made, so a killed client leaves none unrecorded.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use mutirao_files::Name;
use mutirao_files::listing::{escape, unescape};
use mutirao_os::create_scratch_dir;
use mutirao_wire::batch::digest;
use serde::{Deserialize, Serialize};

use crate::engine::record::LASTING;
use crate::files::incidental::is_cache;
use crate::files::inputs::Inputs;
use crate::files::journal;
use crate::json_lines;
use crate::user_files::Version;

/// Paths are escaped as in a listing.
#[derive(Deserialize, Serialize)]
enum Line {
    /// A command starts or continues the run. It merges all jobs, including those that were merged before.
    Started,
    Sent {
        fingerprint: u64,
        digest: String,
        entries: Vec<(String, Version)>,
    },
    Changed {
        path: String,
        job: String,
        to: Version,
    },
    /// The job was submitted by an earlier command of the run, and so has not seen what the run has changed.
    Kept {
        job: String,
    },
    Ended {
        job: String,
        is_ok: bool,
    },
}

struct LastChange {
    job: String,
    to: Version,
    /// Whether it came after the files were last sent.
    is_unsent: bool,
}

/// The state of one run.
#[derive(Default)]
pub(super) struct Log {
    file: Option<File>,
    path: PathBuf,
    /// What the jobs got from the project.
    sent: BTreeMap<Name, Version>,
    /// The last change of each path.
    merged: HashMap<Name, LastChange>,
    /// See [`Line::Kept`].
    kept: HashSet<String>,
    /// The jobs that a retry may repair.
    pub(super) failed: HashSet<String>,
    /// For each changed path, the original version and then those of the jobs.
    history: BTreeMap<Name, Vec<Version>>,
    /// The digest of each set of inputs, by its fingerprint.
    digests: HashMap<u64, String>,
}

impl Log {
    /// The logs for the current directory whose names begin with `prefix`. Expired ones of any name are deleted.
    pub(super) fn all(prefix: &str) -> impl Iterator<Item = Log> {
        let entries = directory().and_then(fs::read_dir).into_iter().flatten().flatten();
        entries.filter_map(move |entry| {
            if entry.metadata().ok()?.modified().ok()?.elapsed().is_ok_and(|age| age > LASTING) {
                let _: io::Result<()> = fs::remove_file(entry.path());
                return None;
            }
            if entry.file_name().to_str()?.starts_with(prefix) { Log::open(&entry.path()).ok() } else { None }
        })
    }

    /// Starts or continues the log with this name. Fails if the state directory cannot be written.
    pub(super) fn start(name: &str) -> io::Result<Log> {
        let dir = directory()?;
        create_scratch_dir(&dir)?;
        let mut log = Log::open(&dir.join(name))?;
        log.add(Line::Started);
        Ok(log)
    }

    fn open(path: &Path) -> io::Result<Log> {
        let file = File::options().create(true).read(true).append(true).open(path)?;
        let mut log = Log { path: path.to_owned(), ..Log::default() };
        for line in json_lines::read(&file) {
            log.apply(line?);
        }
        Ok(Log { file: Some(file), ..log })
    }

    /// Deletes the log. If a retry needs it, it gets a name under which no run continues it.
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

    pub(super) fn note_sent(&mut self, inputs: &Inputs, digest: String) {
        // An input such as `../a.csv` arrives as `a.csv`, which is a different file in the project.
        let is_in_project = |name| inputs.source_of(name).is_some_and(|(input, _)| Name::of_path(input).is_some());
        let entries = inputs.scan.tree.iter().filter(|(name, _)| is_in_project(name));
        let entries = entries.map(|(name, node)| (escape(name), Version::of(node))).collect();
        self.add(Line::Sent { fingerprint: fingerprint(&versions(inputs)), digest, entries });
    }

    pub(super) fn note_change(&mut self, name: &Name, job: &str, to: Version) {
        if self.merged.get(name).is_none_or(|last| last.to != to || !last.is_unsent) {
            self.add(Line::Changed { path: escape(name), job: job.to_owned(), to });
        }
    }

    pub(super) fn note_kept(&mut self, job: &str) {
        self.add(Line::Kept { job: job.to_owned() });
    }

    pub(super) fn note_end(&mut self, job: &str, is_ok: bool) {
        if !is_ok || self.failed.contains(job) {
            self.add(Line::Ended { job: job.to_owned(), is_ok });
        }
    }

    fn add(&mut self, line: Line) {
        if let Some(Err(error)) = self.file.as_mut().map(|file| file.write_all(&json_lines::line(&line)?)) {
            warn_unrecorded(&error);
            self.file = None;
        }
        self.apply(line);
    }

    fn apply(&mut self, line: Line) {
        match line {
            Line::Started => {
                self.sent.clear();
                self.merged.values_mut().for_each(|change| change.is_unsent = false);
                self.kept.clear();
                self.failed.clear();
            }
            Line::Sent { fingerprint, digest, entries } => {
                self.digests.insert(fingerprint, digest);
                for (name, version) in entries.iter().filter_map(|(path, it)| Some((unescape(path)?, *it))) {
                    self.sent.entry(name).or_insert(version);
                }
            }
            Line::Changed { path, job, to } => {
                let Some(name) = unescape(&path) else { return };
                let original = self.sent_at(&name);
                self.history.entry(name.clone()).or_insert_with(|| vec![original]).push(to);
                self.merged.insert(name, LastChange { job, to, is_unsent: true });
            }
            Line::Kept { job } => _ = self.kept.insert(job),
            Line::Ended { job, is_ok: true } => _ = self.failed.remove(&job),
            Line::Ended { job, is_ok: false } => _ = self.failed.insert(job),
        }
    }

    fn sent_at(&self, name: &Name) -> Version {
        self.sent.get(name).copied().unwrap_or(Version::Absent)
    }

    /// The inputs with this name or below it, each directory before its entries.
    pub(super) fn sent_at_or_below(&self, top: &Name) -> Vec<Name> {
        self.sent.range(top..).map(|(name, _)| name).take_while(|it| *it == top || it.is_below(top)).cloned().collect()
    }

    /// The version that a job has started from.
    pub(super) fn base(&self, name: &Name, job: &str) -> Version {
        match self.history.get(name) {
            Some(history) if self.kept.contains(job) => history[0],
            _ => self.sent_at(name),
        }
    }

    /// What another job has put at a path without this one seeing it.
    pub(super) fn rival(&self, name: &Name, job: &str) -> Option<Version> {
        let last = self.merged.get(name)?;
        (last.job != job && (last.is_unsent || self.kept.contains(job))).then_some(last.to)
    }

    /// Whether the last change of a path was to this version, by an attempt of this job.
    pub(super) fn has_put(&self, name: &Name, job: &str, version: Version) -> bool {
        self.merged.get(name).is_some_and(|last| last.job == job && last.to.matches(version))
    }

    pub(super) fn has_changed(&self, name: &Name) -> bool {
        self.merged.contains_key(name)
    }

    /// The digest that these inputs had when the run sent them, if only its own jobs have changed them since.
    pub(super) fn original_digest(&self, inputs: &Inputs) -> Option<String> {
        let mut all = versions(inputs);
        for top in inputs.named.keys() {
            for (name, history) in self.history.range(top..).take_while(|(it, _)| *it == top || it.is_below(top)) {
                let now = all.entry(name.clone()).or_insert(Version::Absent);
                if history[1..].iter().any(|it| it.matches(*now)) && !name.to_path().is_ok_and(|it| is_cache(&it)) {
                    *now = history[0];
                }
            }
        }
        self.digests.get(&fingerprint(&all)).cloned()
    }
}

pub(super) fn warn_unrecorded(error: &io::Error) {
    crate::files::note(&format!("cannot record what is merged, so this run cannot be continued or retried: {error}"));
}

fn directory() -> io::Result<PathBuf> {
    Ok(journal::location()?.with_extension("merges"))
}

fn versions(inputs: &Inputs) -> BTreeMap<Name, Version> {
    inputs.compared().iter().map(|(name, node)| (name.clone(), Version::of(node))).collect()
}

fn fingerprint(all: &BTreeMap<Name, Version>) -> u64 {
    let present = all.iter().filter(|(_, version)| **version != Version::Absent);
    digest(present.map(|(name, version)| serde_json::json!([escape(name), version]).to_string()))
}
