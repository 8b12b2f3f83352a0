//! Decides whether something that an earlier command has used has changed, so that its result cannot be kept.
//!
//! A job's *uses* are the paths in its worker's [report](mutirao_wire::observation). Without a complete report, the job
//! has used everything that it was sent, and in a shared directory anything at all.
//!
//! ```text
//!   inside    the files that a job is sent
//!   outside   all other paths, on the user's disk;  listings: directories to which the jobs themselves write
//!   incidental  the outside paths that do not count
//!   record    stores inputs and reports between runs;  reports: fetches those that it lacks
//! ```

mod incidental;
pub(crate) mod inside;
mod listings;
pub(crate) mod outside;
mod record;
mod reports;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::mem;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use mutirao_files::listing::unescape;
use mutirao_os::nanoseconds_of;
use mutirao_wire::batch::{BatchJob, BatchQuery, digest};
use mutirao_wire::changed_paths::{ChangedPaths, Fingerprints};
use mutirao_wire::observation::{OBSERVED_FIELD, Observation, PathUse, unescape_path};
use mutirao_wire::text::counted;
use mutirao_wire::{BatchName, JobId, JobStatus, quote};

use self::inside::{SentFiles, changed_inputs, has_seen, name_in_message};
use self::outside::{JobUses, OutsideFiles};
use self::record::{JobInputs, UseLine, UseRecord};
use super::{BatchSummary, JobIdentity};
use crate::connection::Connection;
use crate::engine::Error;
use crate::engine::results::CollectedJob;
use crate::files::inputs::InputFiles;
use crate::masters::through_outage;
use crate::user_files::{canonical, locked};

/// The maximum number of changed files that a message names.
pub(crate) const MAX_NAMED: usize = 5;

/// The usual reason for running a job again, as in the summary of an update.
pub(super) const CHANGED_FILES: &str = "with changed input files";

/// The fingerprints that each escaped path has had before and after the edits of a batch's jobs.
pub(crate) type OwnEdits = HashMap<String, HashSet<Option<u64>>>;

/// Why an earlier job cannot be kept.
pub(crate) struct Outdated {
    /// The reason, as in the summary of an update.
    pub why: &'static str,
    /// Some of the files that have changed.
    pub files: BTreeSet<String>,
}

impl Outdated {
    fn by(files: BTreeSet<String>) -> Outdated {
        Outdated { why: CHANGED_FILES, files }
    }
}

/// The job that would replace an earlier one.
pub(crate) struct NewJob<'a> {
    /// The digest of the files in its identity.
    pub files: u64,
    pub shared: Option<&'a InputFiles>,
    pub own: Option<&'a InputFiles>,
    /// The versions of the datasets that stay in place.
    pub datasets: &'a BTreeMap<String, String>,
    /// The escaped paths of the inputs that count as used whatever a report says.
    pub unobserved: Vec<String>,
    /// Whether it is a command that runs in a directory of the user or of the worker.
    pub is_in_shared_directory: bool,
}

/// What the jobs of one batch have used. Clones share their state, so that one thread can submit while another collects.
#[derive(Clone, Default)]
pub struct BatchUses(Arc<Mutex<UsesState>>);

#[derive(Default)]
struct UsesState {
    record: UseRecord,
    is_loaded: bool,
    is_update: bool,
    /// When this run began, in Unix nanoseconds.
    began: i64,
    /// The jobs that the batch had then. `None` until they are [examined](BatchUses::examine).
    earlier: Option<HashSet<JobId>>,
    /// For each of them, a path outside its private directory that has changed.
    changed_outside: HashMap<JobId, String>,
    /// Those that were running and may be kept, each with whether it is in a shared directory.
    running: HashMap<JobId, bool>,
    own_edits: OwnEdits,
    /// The shared inputs as they were before any job of this run, with their id.
    shared: Option<(u64, SentFiles)>,
    /// How they differ from the earlier ones with each id.
    shared_changes: HashMap<u64, ChangedPaths>,
    /// The own inputs of the latest new job, with their id.
    own: (u64, SentFiles),
    /// The digest of files that was recorded last.
    last_files: Option<u64>,
}

fn with_id(inputs: Option<&InputFiles>) -> (u64, SentFiles) {
    let files = inputs.map(SentFiles::of).unwrap_or_default();
    let text = || serde_json::to_vec(&files.entries).unwrap_or_default();
    (if files.entries.is_empty() { 0 } else { digest([text()]) }, files)
}

impl BatchUses {
    /// Begins a run. Nothing is stored without a `batch` that the user has named, nor in a dry run.
    pub(crate) fn begin(&self, batch: Option<&BatchName>, is_update: bool, is_dry_run: bool) {
        let state = &mut *locked(&self.0);
        state.record = UseRecord::of(batch);
        state.record.is_read_only = is_dry_run;
        state.is_update = is_update;
        state.began = nanoseconds_of(SystemTime::now());
        if !is_dry_run {
            // A record that stays only takes space.
            let _: std::io::Result<()> = state.record.clean_up(!is_update);
        }
    }

    /// Tells which of the user's files the batch's own jobs have edited in place.
    pub(crate) fn set_own_edits(&self, edits: OwnEdits) {
        locked(&self.0).own_edits = edits;
    }

    /// Gets the reports of the batch's earlier `jobs`, and compares their outside paths. Call it before each new job is
    /// compared. Only commands have reports, and only the first of them starts the comparison.
    pub(crate) fn examine<'a>(
        &self,
        summary: &BatchSummary,
        batch: &BatchName,
        jobs: impl Iterator<Item = &'a BatchJob>,
        is_command: bool,
    ) -> Result<(), Error> {
        let state = &mut *locked(&self.0);
        if !mem::replace(&mut state.is_loaded, true) {
            state.record.load();
        }
        if state.earlier.is_some() || !is_command {
            return Ok(());
        }
        let jobs = Vec::from_iter(jobs);
        state.earlier = Some(jobs.iter().map(|job| job.job_id.clone()).collect());
        let needed = state.compare_outside(summary, batch, &jobs, i64::MAX)?;
        if state.is_update {
            let digests = jobs.iter().filter_map(|job| Some(JobIdentity::from_job(job)?.files)).collect();
            // The record is still valid if this fails.
            let _: std::io::Result<()> = state.record.compact(&needed, &digests);
        }
        Ok(())
    }

    /// Records the inputs of the next job, for [`BatchUses::check`] and for later runs.
    pub(crate) fn add(&self, new: &NewJob<'_>) {
        let UsesState { record, shared, own, last_files, .. } = &mut *locked(&self.0);
        let is_first = shared.is_none();
        let shared = shared.get_or_insert_with(|| with_id(new.shared));
        *own = with_id(new.own);
        if last_files.replace(new.files) == Some(new.files) {
            return;
        }
        for (id, files) in is_first.then_some(&*shared).into_iter().chain([&*own]) {
            if *id != 0 && !record.files.contains_key(id) {
                record.write(&UseLine::Files(*id, &files.entries));
            }
        }
        let inputs = JobInputs { layers: [shared.0, own.0], datasets: digest(new.datasets.values()) };
        let has_inputs = new.shared.or(new.own).is_some() || !new.datasets.is_empty();
        if has_inputs && record.inputs.get(&new.files) != Some(&inputs) {
            record.write(&<UseLine>::Inputs(new.files, inputs));
        }
    }

    /// Why the `earlier` job, whose identity has this digest of `files`, cannot stand for the one that was
    /// [added](BatchUses::add) last. `None` if it can.
    pub(crate) fn check(&self, earlier: &BatchJob, files: u64, new: &NewJob<'_>) -> Option<Outdated> {
        let state = &mut *locked(&self.0);
        let id = &earlier.job_id;
        if files != new.files {
            match state.changed_inside(earlier, files, new) {
                Some(changed) if changed.is_empty() && state.report_of(earlier).is_some() => {}
                changed => return Some(Outdated::by(changed.unwrap_or_default())),
            }
        }
        let report = state.report_of(earlier);
        if let Some(path) =
            state.changed_outside.get(id).cloned().or_else(|| state.changed_by_earlier_job(report?, new))
        {
            return Some(Outdated::by([path].into()));
        }
        let is_unchecked = state.is_update && new.is_in_shared_directory;
        if earlier.status == JobStatus::Ok && report.is_none() && is_unchecked {
            return Some(Outdated { why: "not observed", files: BTreeSet::new() });
        }
        if earlier.status == JobStatus::Running && state.earlier.is_some() {
            state.running.insert(id.clone(), is_unchecked);
        }
        None
    }

    /// Stores the report of a job of an update, so that the next one need not fetch it.
    pub fn on_collected<T>(&self, job: &CollectedJob<'_, T>) {
        let UsesState { record, is_update: true, earlier: Some(earlier), began, .. } = &mut *locked(&self.0) else {
            return;
        };
        if !job.status.is_ok() || earlier.contains(job.id) {
            return;
        }
        let report = job.result.and_then(|result| result.member(OBSERVED_FIELD));
        // A large report is in a file, and is left for the next update to fetch.
        if let Ok(report) = report.map(|report| serde_json::from_str(report.as_str())).transpose() {
            let line = record.line_for(job.id, true, report.map(|report| JobUses { since: *began, report }));
            record.write(&line);
        }
    }

    /// Checks the kept jobs that were still running when this run began, and so had no report. Call it after the last
    /// result. Returns an error for the user if some may have seen an older version of a file.
    pub fn check_running_jobs(&self, master: &Connection, batch: &BatchName) -> Option<String> {
        let state = &mut *locked(&self.0);
        if state.running.is_empty() {
            return None;
        }
        let advice = if state.is_update { "repeat the command" } else { "repeat the command with --again" };
        let mut find = || {
            let summary = through_outage(|| BatchSummary::fetch(master, Some(batch)))?;
            let listed = through_outage(|| summary.jobs(&BatchQuery::first_page(batch)))?;
            let mut jobs = Vec::from_iter(listed.iter().map(|(_, job)| job));
            // An edit during this run is left to the next one, as it is for the new jobs.
            state.compare_outside(&summary, batch, &jobs, state.began)?;
            jobs.retain(|job| job.status == JobStatus::Ok && state.running.contains_key(&job.job_id));
            let why = |job: &&BatchJob| match state.changed_outside.get(&job.job_id) {
                Some(path) => Some(format!("{} has changed since", quote(path, 200))),
                None if state.running[&job.job_id] && state.report_of(job).is_none() => {
                    Some("nothing has observed which files were used".to_owned())
                }
                None => None,
            };
            Ok::<_, Error>(Vec::from_iter(jobs.iter().filter_map(why)))
        };
        match find() {
            Ok(reasons) => Some(format!(
                "{} had started before this command, and {}, so the results may be outdated; {advice}",
                counted(reasons.len() as u64, "job"),
                reasons.first()?
            )),
            Err(error) => Some(format!("cannot check the jobs that had started before this command: {error}")),
        }
    }
}

impl UsesState {
    /// The complete report of a job that has ended.
    fn report_of(&self, job: &BatchJob) -> Option<&Observation> {
        let report = &self.record.ended.get(job.job_id.as_str())?.uses.as_ref()?.report;
        (job.status.is_ended() && !report.is_incomplete).then_some(report)
    }

    /// Fills in `changed_outside` with what has changed for these jobs `until` then. Returns the ids of the jobs whose lines the record still needs.
    fn compare_outside(
        &mut self,
        summary: &BatchSummary,
        batch: &BatchName,
        jobs: &[&BatchJob],
        until: i64,
    ) -> Result<HashSet<String>, Error> {
        let is_known = |job: &BatchJob| self.record.ended.get(job.job_id.as_str()).is_some_and(|job| job.is_ok);
        let wanted = jobs.iter().filter(|job| job.status.is_ended() && !job.is_lost && !is_known(job));
        let wanted = wanted.map(|job| (&job.job_id, job.status)).collect();
        reports::fetch(summary, batch, wanted, &mut |id, is_ok, uses| {
            let line = self.record.line_for(id, is_ok, uses);
            self.record.add(line);
        })?;

        let mut needed = HashSet::from_iter(jobs.iter().map(|job| job.job_id.to_string()));
        let UseRecord { ended, searches, .. } = &self.record;
        let (observed, uses): (Vec<&BatchJob>, Vec<_>) =
            jobs.iter().filter_map(|job| Some((*job, ended.get(job.job_id.as_str())?.uses.as_ref()?))).unzip();
        let others = ended.iter().filter(|(id, _)| !needed.contains(*id));
        let (former_ids, former): (Vec<_>, Vec<_>) =
            others.filter_map(|(id, job)| Some((id, &job.uses.as_ref()?.report))).unzip();
        let mut disk = OutsideFiles::new(&Vec::from_iter(uses.iter().map(|it| &it.report)), &former);
        disk.until = until;
        let mut changes = disk.changes(&uses);
        let mut by_search = HashMap::new();
        for (job, changed) in observed.iter().zip(&mut changes).filter(|(_, changed)| changed.is_none()) {
            let search = ended[job.job_id.as_str()].search;
            changed
                .clone_from(by_search.entry(search).or_insert_with(|| disk.changes(&[searches.get(&search)?]).pop()?));
        }
        needed.extend(former_ids.into_iter().zip(former).filter(|(_, it)| disk.needs(it)).map(|(id, _)| id.clone()));
        let is_written = uses.iter().any(|it| it.report.outside.values().any(PathUse::is_output));
        for (job, changed) in observed.into_iter().zip(changes).filter(|(job, _)| job.status.is_ended()) {
            let id = job.job_id.clone();
            let marked = self.record.outdated.get(id.as_str()).cloned();
            if let (Some(path), None, true) = (&changed, &marked, is_written && job.status == JobStatus::Ok) {
                self.record.add(UseLine::Outdated { job: id.to_string(), path: path.clone() });
            }
            self.changed_outside.extend(changed.or(marked).map(|path| (id, path)));
        }
        Ok(needed)
    }

    /// The changed inputs that the `earlier` job has used. `None` if some may have changed that cannot be named.
    fn changed_inside(&mut self, earlier: &BatchJob, files: u64, new: &NewJob<'_>) -> Option<BTreeSet<String>> {
        let old = *self.record.inputs.get(&files)?;
        let none = Fingerprints::new();
        let [old_shared, old_own] = old.layers.map(|id| if id == 0 { Some(&none) } else { self.record.files.get(&id) });
        let (old_shared, old_own) = old_shared.zip(old_own)?;
        let is_own = |path: &str, versions: [Option<u64>; 2]| {
            self.own_edits.get(path).is_some_and(|own| versions.iter().all(|version| own.contains(version)))
        };
        let shared = &self.shared.as_ref()?.1;
        let own = &self.own.1;
        self.shared_changes.entry(old.layers[0]).or_insert_with(|| shared.changes_since(old_shared, is_own));
        let layers = [(&self.shared_changes[&old.layers[0]], shared), (&own.changes_since(old_own, is_own), own)];
        let changed = changed_inputs(self.report_of(earlier), &layers, &new.unobserved);
        // The uses of a dataset that stays in place are compared like all outside paths. A report without any may have
        // left them out, as it does in the system's directories.
        let is_observed = |path: &String| {
            let top = canonical(path.as_ref());
            let is_below = |used: &String| unescape_path(used).starts_with(&top);
            !new.unobserved.contains(path) && self.report_of(earlier).is_some_and(|it| it.outside.keys().any(is_below))
        };
        let are_datasets_checked = || {
            old.datasets == digest(new.datasets.values())
                || !new.datasets.is_empty() && new.datasets.keys().all(is_observed)
        };
        (!changed.is_empty() || are_datasets_checked()).then_some(changed)
    }

    /// With `-j 1`, a file that the jobs before this one have left otherwise than the job has seen it.
    fn changed_by_earlier_job(&self, report: &Observation, new: &NewJob<'_>) -> Option<String> {
        let shared = new.shared.filter(|shared| self.is_update && !shared.forwarded.is_empty())?;
        let mut inputs = report.inside.iter().filter(|(_, used)| used.is_input());
        let (path, _) = inputs.find(|(path, used)| {
            unescape(path)
                .is_some_and(|name| shared.forwarded.contains(&name) && !has_seen(used, shared.tree().get(&name)))
        })?;
        Some(name_in_message(path))
    }
}
