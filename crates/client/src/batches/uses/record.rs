//! Stores what the jobs of a batch were sent and have used, in `uses/BATCH` in the client's state directory.
//!
//! Losing a line never makes a result stale: a report is fetched again, and a job whose inputs are unknown counts as
//! having used them all.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use mutirao_os::{CommitMode, replace_private, state_directory};
use mutirao_wire::batch::digest;
use mutirao_wire::changed_paths::Fingerprints;
use mutirao_wire::observation::{Observation, PathUse, escape_path};
use mutirao_wire::{BatchName, JobId};
use serde::{Deserialize, Serialize};

use super::outside::JobUses;
use crate::engine::record::LONG_RESUME_WINDOW;
use crate::json_lines::{self, Journal};
use crate::user_files::canonical;

/// A record of fewer bytes is not compacted, so that batches of one name on several masters can share it.
const COMPACT_BYTES: u64 = 1 << 20;

/// Only an update knows which lines are still needed. Another run starts afresh once the record has this size.
const MAX_BYTES: u64 = 64 << 20;

/// The inputs of the jobs whose identities have one digest of files.
#[derive(Clone, Copy, PartialEq, Deserialize, Serialize)]
pub(super) struct JobInputs {
    /// The ids of the shared inputs and of the job's own. 0 stands for none.
    pub layers: [u64; 2],
    /// A digest of the versions of the datasets that stay in place.
    pub datasets: u64,
}

/// A job that has ended. A failed one may run again.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct EndedJob {
    pub is_ok: bool,
    /// `None` if it was not observed. The paths of its `search` are left out.
    pub uses: Option<JobUses>,
    /// The id of its [search](UseLine::Search).
    pub search: u64,
}

/// One line of the record. The type parameter lets a writer borrow what it has.
#[derive(Deserialize, Serialize)]
pub(super) enum UseLine<Files = Fingerprints> {
    Files(u64, Files),
    Inputs(u64, JobInputs),
    /// The paths outside the user's directory that jobs have missed. Most come from searches for programs and libraries,
    /// which all jobs have in common, so they are stored and compared once.
    Search(u64, JobUses),
    Ended(String, EndedJob),
    /// An update has found that this path has changed for the job. Its new jobs may have hidden that since.
    Outdated {
        job: String,
        path: String,
    },
}

#[derive(Default)]
pub(super) struct UseRecord {
    /// `None` if nothing is stored.
    path: Option<PathBuf>,
    file: Option<Journal>,
    /// The user's directory, escaped.
    directory: String,
    pub is_read_only: bool,
    pub files: HashMap<u64, Fingerprints>,
    pub inputs: HashMap<u64, JobInputs>,
    pub searches: HashMap<u64, JobUses>,
    pub ended: HashMap<String, EndedJob>,
    pub outdated: HashMap<String, String>,
}

impl UseRecord {
    /// The record of a batch, which is not read yet. Without one, nothing is stored.
    pub(super) fn of(batch: Option<&BatchName>) -> UseRecord {
        let path = batch.and_then(|batch| Some(state_directory().ok()?.join("uses").join(batch.as_str())));
        UseRecord { path, directory: escape_path(&canonical(Path::new("."))), ..UseRecord::default() }
    }

    pub(super) fn load(&mut self) {
        let file = self.path.as_ref().and_then(|path| File::open(path).ok());
        file.into_iter().flat_map(json_lines::read).map_while(Result::ok).for_each(|line| self.apply(line));
    }

    fn apply(&mut self, line: UseLine) {
        match line {
            UseLine::Files(id, entries) => _ = self.files.insert(id, entries),
            UseLine::Inputs(files, inputs) => _ = self.inputs.insert(files, inputs),
            UseLine::Search(id, uses) => _ = self.searches.insert(id, uses),
            UseLine::Ended(id, job) if job.uses.is_some() && !self.searches.contains_key(&job.search) => {
                self.ended.remove(&id);
            }
            UseLine::Ended(id, job) => _ = self.ended.insert(id, job),
            UseLine::Outdated { job, path } => _ = self.outdated.insert(job, path),
        }
    }

    pub(super) fn add(&mut self, line: UseLine) {
        self.write(&line);
        self.apply(line);
    }

    /// The line for a job that has ended. Adds its search to the record.
    pub(super) fn line_for(&mut self, job: &JobId, is_ok: bool, mut uses: Option<JobUses>) -> UseLine {
        let search = uses.as_mut().map_or(0, |JobUses { since, report }| {
            let is_searched = |path: &String, used: &mut PathUse| {
                used.is_missed() && !used.is_output() && !path.starts_with(&self.directory)
            };
            let outside = BTreeMap::from_iter(report.outside.extract_if(.., is_searched));
            let mut search = Observation { outside, surroundings: report.surroundings.clone(), ..Default::default() };
            for Observation { outside, surroundings, .. } in [&mut search, report] {
                let is_used =
                    |dir: &String| outside.range(dir.clone()..).next().is_some_and(|it| it.0.starts_with(dir));
                surroundings.directories.retain(|dir, _| is_used(dir));
            }
            let paths = String::from_iter(search.outside.keys().flat_map(|path| [path.as_str(), " "]));
            let id = digest([paths, format!("{since} {:?}", search.surroundings.directories)]);
            if !self.searches.contains_key(&id) {
                self.add(UseLine::Search(id, JobUses { since: *since, report: search }));
            }
            id
        });
        UseLine::Ended(job.to_string(), EndedJob { is_ok, uses, search })
    }

    /// Stores a line that only later runs need.
    pub(super) fn write(&mut self, line: &UseLine<impl Serialize>) {
        let (Some(path), false) = (&self.path, self.is_read_only) else { return };
        let file = self.file.take().map_or_else(|| Journal::open_shared(path), Ok);
        self.file = file.and_then(|mut file| file.append(line).map(|()| file)).ok();
        self.is_read_only = self.file.is_none();
    }

    /// Deletes the records that have expired, and this one if it `may_restart` and is too large.
    pub(super) fn clean_up(&self, may_restart: bool) -> io::Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        if let Ok(file) = File::options().append(true).open(path) {
            file.set_modified(std::time::SystemTime::now())?;
            if may_restart && file.metadata()?.len() > MAX_BYTES {
                fs::remove_file(path)?;
            }
        }
        let mut others = fs::read_dir(path.parent().unwrap_or(path))?.flatten();
        others.try_for_each(|entry| json_lines::expire(&entry.path(), LONG_RESUME_WINDOW).map(drop))
    }

    /// Drops everything but these `jobs`, and the inputs with these digests, if that is worth rewriting the file.
    pub(super) fn compact(&mut self, jobs: &HashSet<String>, digests: &HashSet<u64>) -> io::Result<()> {
        let (Some(path), false) = (&self.path, self.is_read_only) else { return Ok(()) };
        let inputs = || self.inputs.iter().filter(|(files, _)| digests.contains(files));
        let layers = HashSet::<_>::from_iter(inputs().flat_map(|(_, inputs)| inputs.layers));
        let files = || self.files.iter().filter(|(id, _)| layers.contains(id));
        let ended = || self.ended.iter().filter(|(job, _)| jobs.contains(*job));
        let all = self.ended.len() + self.files.values().map(Fingerprints::len).sum::<usize>();
        let needed = ended().count() + files().map(|(_, entries)| entries.len()).sum::<usize>();
        if path.metadata()?.len() < COMPACT_BYTES || 2 * needed > all {
            return Ok(());
        }
        let used = HashSet::<_>::from_iter(ended().map(|(_, job)| job.search));
        let outdated = self.outdated.iter().filter(|(job, _)| jobs.contains(*job));
        let lines = files()
            .map(|(id, entries)| UseLine::Files(*id, entries))
            .chain(inputs().map(|(files, inputs)| UseLine::Inputs(*files, *inputs)))
            .chain(
                self.searches
                    .iter()
                    .filter(|(id, _)| used.contains(*id))
                    .map(|(id, it)| UseLine::Search(*id, it.clone())),
            )
            .chain(ended().map(|(id, job)| UseLine::Ended(id.clone(), job.clone())))
            .chain(outdated.map(|(job, path)| UseLine::Outdated { job: job.clone(), path: path.clone() }));
        let Some((dir, name)) = path.parent().zip(path.file_name()) else { return Ok(()) };
        replace_private(dir, name, &json_lines::lines(lines)?, CommitMode::UNSYNCED)?;
        self.file = None;
        self.searches.retain(|id, _| used.contains(id));
        self.inputs.retain(|files, _| digests.contains(files));
        self.files.retain(|id, _| layers.contains(id));
        Ok(())
    }
}
