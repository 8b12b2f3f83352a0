//! Records what a merging run has sent and changed, so that a later command can continue it or merge its retried jobs.
//!
//! Each run has a file of JSON lines. A change is logged before it is made, so a killed client leaves none unrecorded.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};

use mutirao_files::listing::{escape, unescape};
use mutirao_files::{Name, Node, Object};
use mutirao_os::create_scratch_dir;
use mutirao_wire::batch::digest;
use serde::{Deserialize, Serialize};

use crate::engine::record::LASTING;
use crate::files::incidental::is_cache;
use crate::files::inputs::Inputs;
use crate::files::journal;

/// What is at a path.
#[derive(Clone, Copy, Deserialize, PartialEq, Serialize)]
pub(super) enum Version {
    Absent,
    Directory,
    /// The content and the permission bits.
    File(Object, u32),
    /// The hash of the link's target path.
    Link(Object),
}

impl Version {
    pub(super) fn of(node: &Node) -> Version {
        match node {
            Node::Directory => Version::Directory,
            Node::File(file) => Version::File(file.content, file.mode),
            Node::Link(text) => Version::Link(Object::of(text)),
        }
    }

    pub(super) fn content(self) -> Option<Object> {
        if let Version::File(content, _) | Version::Link(content) = self { Some(content) } else { None }
    }

    pub(super) fn has_kind_of(self, other: Version) -> bool {
        std::mem::discriminant(&self) == std::mem::discriminant(&other)
    }

    /// Whether the two are equal apart from their permissions.
    pub(super) fn matches(self, other: Version) -> bool {
        self.has_kind_of(other) && self.content() == other.content()
    }
}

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
    Ended {
        job: String,
        is_ok: bool,
    },
}

/// The state of one run.
#[derive(Default)]
pub(super) struct Log {
    file: Option<File>,
    path: PathBuf,
    /// What the jobs got from the project.
    pub(super) sent: BTreeMap<Name, Version>,
    /// The job that has changed each path, and what it has put there.
    pub(super) merged: HashMap<Name, (String, Version)>,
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
        for line in BufReader::new(&file).split(b'\n') {
            if let Ok(line) = serde_json::from_slice(&line?) {
                log.apply(line);
            }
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
        self.add(Line::Changed { path: escape(name), job: job.to_owned(), to });
    }

    pub(super) fn note_end(&mut self, job: &str, is_ok: bool) {
        if !is_ok || self.failed.contains(job) {
            self.add(Line::Ended { job: job.to_owned(), is_ok });
        }
    }

    fn add(&mut self, line: Line) {
        // The line break comes first, so that a truncated line does not spoil the next one.
        let text = format!("\n{}", serde_json::to_string(&line).expect("a line has no maps"));
        if let Some(Err(error)) = self.file.as_mut().map(|file| file.write_all(text.as_bytes())) {
            warn_unrecorded(&error);
            self.file = None;
        }
        self.apply(line);
    }

    fn apply(&mut self, line: Line) {
        match line {
            Line::Started => {
                self.sent.clear();
                self.merged.clear();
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
                self.merged.insert(name, (job, to));
            }
            Line::Ended { job, is_ok: true } => _ = self.failed.remove(&job),
            Line::Ended { job, is_ok: false } => _ = self.failed.insert(job),
        }
    }

    pub(super) fn sent_at(&self, name: &Name) -> Version {
        self.sent.get(name).copied().unwrap_or(Version::Absent)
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
