//! Remembers which jobs of a command have edited the user's files in place, so that repeating the command does not apply
//! those edits again.
//!
//! | an input whose job has edited files | is skipped |
//! |---|---|
//! | after a run that was stopped or has partly failed | always |
//! | after a complete run | by an update of the same batch, unless the job's other inputs have changed |
//! | once its files are as they were before | never |
//!
//! A merged job that has only written outputs is skipped too after an unfinished run, unless anything has changed but
//! the files that only the failed jobs name.

mod ledger;

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use mutirao_files::Name;
use mutirao_os::{PROGRAM, wall_clock};
use mutirao_wire::JobId;
use mutirao_wire::batch::digest;

use self::ledger::{Edit, Job, Ledger, Line, Run, Snapshot, Stage};
use super::incidental::NamedPaths;
use super::inputs::Inputs;
use super::saved::Saved;
use super::{Report, some_of};
use crate::engine::record::CONTINUED;
use crate::json_lines::StoredPath;
use crate::user_files::{Listings, Version, locked, real};

/// What the earlier runs had left when this command began.
#[derive(Default)]
struct Past {
    unfinished_runs: HashSet<String>,
    /// The versions that jobs have left at each path.
    results: HashMap<PathBuf, Vec<Version>>,
    /// The digests of those paths.
    touched: HashSet<u64>,
    /// By the id of a run: how its shared inputs differ from today's.
    changes: HashMap<String, InputChanges>,
    /// The digests of the paths that the jobs name whose files were not saved.
    named_by_failed: HashSet<u64>,
    listings: Listings,
}

/// How two snapshots differ, apart from what the jobs have done.
#[derive(Default)]
struct InputChanges {
    /// The digests of the paths that were modified or deleted.
    modified: HashSet<u64>,
    added: HashSet<u64>,
}

#[derive(Default)]
struct State {
    ledger: Ledger,
    past: Past,
    /// This command's run. Its id is empty until it starts, and nothing is written before that.
    run: Run,
    is_run_stored: bool,
    /// How often each input has come.
    counts: HashMap<u64, u32>,
    /// The jobs that may edit files: by the numbers of their inputs until they are accepted, and then by their ids.
    unsent: HashMap<u64, Job>,
    accepted: HashMap<String, Job>,
    /// The ids of the earlier jobs that stand for skipped inputs, and of their runs.
    skipped: HashSet<String>,
    continued_runs: HashSet<String>,
    /// The edited files of skipped jobs that may need to run again, and of those that do run again.
    doubtful: Vec<PathBuf>,
    repeated: Vec<PathBuf>,
}

/// The edits of one command in the current directory. The threads that submit and collect share it.
pub struct Edits(Mutex<State>);

/// An input of the command, as [`Edits::skips`] needs it.
pub struct Candidate<'a> {
    pub number: u64,
    pub values: &'a str,
    /// Its shell command line.
    pub line: &'a str,
    /// The outputs that may replace its inputs. With `--output .`, its values as paths.
    pub targets: Vec<PathBuf>,
    pub own_inputs: Option<&'a Inputs>,
    /// Whether it also depends on something that is not among the inputs, such as another job.
    pub has_dependencies: bool,
}

impl Edits {
    /// `command` is a digest of what the jobs run, and `updated` the batch of an update. `again` forgets all edits.
    /// Unless `saved` is missing, as in a dry run, a job that a killed command was saving is rolled back.
    pub fn open(command: u64, updated: Option<String>, again: bool, saved: Option<&Saved>) -> Edits {
        let mut ledger = Ledger::of(command);
        saved.into_iter().for_each(|saved| ledger.roll_back(saved));
        match saved {
            Some(_) if again => ledger.clear(),
            None if again => ledger.jobs.clear(),
            _ => {}
        }
        let mut past = Past { unfinished_runs: ledger.unfinished_runs(), ..Past::default() };
        let failed = ledger.jobs.values().filter(|job| !matches!(job.stage, Stage::Saved(..)));
        past.named_by_failed = failed.flat_map(|job| job.named.iter().copied()).collect();
        let here = real(Path::new("."));
        for edit in ledger.jobs.values().flat_map(Job::edits) {
            past.results.entry(edit.path.0.clone()).or_default().push(edit.to);
            past.touched
                .extend(edit.path.strip_prefix(&here).ok().and_then(Name::of_path).map(|name| digest_of(&name)));
        }
        Edits(Mutex::new(State { ledger, past, run: Run { updated, ..Run::default() }, ..State::default() }))
    }

    /// The commands in the current directory that have jobs whose files are not saved yet.
    pub fn awaiting() -> Vec<Edits> {
        let states = Ledger::all().map(|ledger| {
            let awaited = ledger.jobs.values().filter(|job| !matches!(job.stage, Stage::Saved(..)));
            let accepted = awaited.map(|job| (job.id.clone(), job.clone())).collect();
            State { ledger, accepted, is_run_stored: true, ..State::default() }
        });
        states.filter(|state| !state.accepted.is_empty()).map(|state| Edits(Mutex::new(state))).collect()
    }

    /// Whether an earlier run has edited or merged files, and has not finished.
    pub fn is_unfinished(&self) -> bool {
        let State { ledger, past, .. } = &*locked(&self.0);
        ledger.jobs.values().any(|job| !job.edits().is_empty() && past.unfinished_runs.contains(&job.run))
    }

    /// Notes the inputs of all jobs.
    pub fn share(&self, inputs: &Inputs) {
        let State { ledger, past, run, .. } = &mut *locked(&self.0);
        run.inputs = snapshot(inputs);
        past.changes = ledger.runs.values().map(|it| (it.id.clone(), past.compare(&it.inputs, &run.inputs))).collect();
    }

    /// Starts or resumes the run with this id.
    pub fn start(&self, run: &str) {
        run.clone_into(&mut locked(&self.0).run.id);
    }

    /// The earlier job that stands for this input, if its edits must not be applied again. Call it once for each input.
    pub fn skips(&self, candidate: Candidate<'_>, saved: &Saved) -> Option<JobId> {
        let state = &mut *locked(&self.0);
        let values = digest([candidate.values]);
        let count = state.counts.entry(values).or_default();
        let input = (values, std::mem::replace(count, *count + 1));
        let targets = candidate.targets.iter().map(|path| StoredPath(real(path))).collect();
        let own_inputs = candidate.own_inputs.map(snapshot).unwrap_or_default();
        let named = NamedPaths::of(candidate.line).read().map(digest_of).collect();
        let new = Job {
            input,
            id: String::new(),
            run: state.run.id.clone(),
            targets,
            own_inputs,
            named,
            stage: Stage::Awaited,
        };
        let Some(earlier) =
            state.ledger.jobs.get(&input).cloned().filter(|it| state.is_applied(it, &new, candidate.has_dependencies))
        else {
            state.unsent.insert(candidate.number, new);
            return None;
        };
        earlier.edits().iter().for_each(|edit| saved.spare(&edit.path));
        state.skipped.insert(earlier.id.clone());
        let is_continued = state.past.unfinished_runs.contains(&earlier.run) && !state.run.id.is_empty();
        if is_continued && state.continued_runs.insert(earlier.run.clone()) {
            saved.files.continue_run(&earlier.run);
        }
        let id = JobId::new(&earlier.id);
        state.store(Job { id: earlier.id, stage: earlier.stage, ..new });
        id
    }

    /// Notes the id of the job for the input with this number. `is_detached`: a later command saves its files.
    pub fn accept(&self, number: u64, id: &JobId, is_detached: bool) {
        let state = &mut *locked(&self.0);
        let Some(job) = state.unsent.remove(&number).map(|job| Job { id: id.to_string(), ..job }) else { return };
        if is_detached {
            state.store(job);
        } else {
            state.accepted.insert(id.to_string(), job);
        }
    }

    /// Whether this job stands for a skipped input, so that its files must not be saved again.
    pub fn is_skipped(&self, job: &JobId) -> bool {
        locked(&self.0).skipped.contains(job.as_str())
    }

    /// Lets `save` save the files of an ended job through `saved`, which must be [that job's](Saved::for_job), and
    /// records its edits if one of `all` awaits it. `save` returns `None` if the job has failed or was not merged, and
    /// otherwise the paths that a merge has edited in place.
    pub fn record<'a>(
        all: impl IntoIterator<Item = &'a Edits>,
        (id, line): (&JobId, &str),
        saved: &Saved,
        save: impl FnOnce() -> io::Result<Option<Vec<PathBuf>>>,
    ) -> io::Result<Option<Vec<PathBuf>>> {
        let take = |edits: &'a Edits| Some((edits, locked(&edits.0).accepted.remove(id.as_str())?));
        let Some((edits, job)) = all.into_iter().find_map(take) else { return save() };
        locked(&edits.0).store(Job { stage: Stage::Saving(saved.files.log_id()), ..job.clone() });
        let merged = save()?;
        let stage = merged
            .as_ref()
            .map_or(Stage::Awaited, |merged| Stage::Saved(edits_of(&job, merged, line, saved), wall_clock().as_secs()));
        locked(&edits.0).store(Job { stage, ..job });
        Ok(merged)
    }

    /// Says that the run has submitted all its inputs and has seen the end of each job, unless it is detached.
    pub fn finish(&self) {
        let state = &mut *locked(&self.0);
        if state.is_run_stored {
            state.run.has_ended = true;
            state.ledger.add(Line::Run(state.run.clone()));
            state.ledger.compact();
        }
    }

    /// What the user must know about the skipped and the repeated edits of this batch.
    pub fn report(&self, batch: &str) -> Report {
        let state = locked(&self.0);
        let mut report = Report::default();
        let start_over = format!("To start over, type `{PROGRAM} batch undo {batch}` and repeat the command");
        if !state.skipped.is_empty() {
            let advice = if state.continued_runs.is_empty() { "" } else { &format!(". {start_over}") };
            report.notes.push(format!(
                "{} of the jobs were not run again, because their changes are in your files already; --again runs them \
                 anyway{advice}",
                state.skipped.len()
            ));
        }
        if !state.doubtful.is_empty() {
            report.errors.push(format!(
                "{} may be outdated: they or their jobs' programs have changed since those jobs edited them. {start_over}",
                some_of(&state.doubtful)
            ));
        }
        if !state.repeated.is_empty() {
            report.warnings.push(format!(
                "inputs have changed, so jobs run again on {}, which they had modified before. If that applies an \
                 edit twice, `{PROGRAM} batch undo {batch}` reverts it",
                some_of(&state.repeated)
            ));
        }
        report
    }
}

impl State {
    /// Whether the changes of the `earlier` job stand for those of the `new` one. Notes what the user must be told.
    fn is_applied(&mut self, earlier: &Job, new: &Job, has_dependencies: bool) -> bool {
        let Stage::Saved(edits, time) = &earlier.stage else { return false };
        let is_unfinished = self.past.unfinished_runs.contains(&earlier.run);
        let updated = self.ledger.runs.get(&earlier.run).and_then(|run| run.updated.as_ref());
        let is_update = self.run.updated.is_some();
        let updates_its_batch = is_update && updated == self.run.updated.as_ref();
        if !is_unfinished && !updates_its_batch {
            return false;
        }
        // An update compares by itself, and a daily job must run again on the next day.
        let is_recent = !is_update && wall_clock().as_secs() < time + CONTINUED.as_secs();
        let own = self.past.compare(&earlier.own_inputs, &new.own_inputs);
        let in_place = Vec::from_iter(edits.iter().filter(|edit| edit.is_in_place));
        if in_place.is_empty() {
            let is_repair = |path: &u64| self.past.named_by_failed.contains(path) && !new.named.contains(path);
            let shared = self.past.changes.get(&earlier.run);
            return is_recent
                && !has_dependencies
                && own.paths().next().is_none()
                && shared.is_some_and(|changes| changes.paths().all(is_repair))
                && edits.iter().all(|edit| Version::at(&edit.path).matches(edit.to));
        }
        let found = Vec::from_iter(in_place.iter().map(|edit| self.past.version_after(edit)));
        let mut both = in_place.iter().zip(&found);
        if both.clone().all(|(edit, found)| found.matches(edit.from)) {
            return false;
        }
        let paths = in_place.iter().map(|edit| edit.path.0.clone());
        if !both.all(|(edit, found)| self.past.results[&*edit.path].iter().any(|result| result.matches(*found))) {
            // Otherwise a file that the user has changed is a new input.
            if is_recent {
                self.doubtful.extend(paths);
            }
            return is_recent;
        }
        let mut changes = [&own].into_iter().chain(self.past.changes.get(&earlier.run));
        let edits_its_value = in_place.iter().any(|edit| new.targets.iter().any(|it| edit.path.starts_with(&it.0)));
        if is_unfinished {
            // Such a job may only have overwritten an old result, which its corrected program would change.
            let has_new_program = changes.any(|it| new.named.iter().any(|path| it.modified.contains(path)));
            if has_new_program && !edits_its_value {
                self.doubtful.extend(paths);
            }
            return true;
        }
        // A new file beside the edited ones is most likely the input of a new job.
        let is_changed = has_dependencies
            || !own.added.is_empty()
            || changes.any(|it| !it.modified.is_empty() || (!it.added.is_empty() && !edits_its_value));
        if is_changed {
            self.repeated.extend(paths);
        }
        !is_changed
    }

    fn store(&mut self, job: Job) {
        if job.run.is_empty() {
            return;
        }
        if !std::mem::replace(&mut self.is_run_stored, true) {
            self.ledger.add(Line::Run(self.run.clone()));
        }
        self.ledger.add(Line::Job(job));
    }
}

impl InputChanges {
    fn paths(&self) -> impl Iterator<Item = &u64> {
        self.modified.iter().chain(&self.added)
    }
}

impl Past {
    /// What is at the path of an edit now. A disk that ignores case also finds a renamed file under its old name.
    fn version_after(&mut self, edit: &Edit) -> Version {
        if edit.to == Version::Absent { self.listings.exact_version(&edit.path) } else { Version::at(&edit.path) }
    }

    fn compare(&self, old: &Snapshot, new: &Snapshot) -> InputChanges {
        let untouched = |all: &Snapshot| {
            HashMap::<u64, u64>::from_iter(all.iter().copied().filter(|(path, _)| !self.touched.contains(path)))
        };
        let [old, new] = [old, new].map(untouched);
        InputChanges {
            modified: old
                .iter()
                .filter(|(path, content)| new.get(path) != Some(content))
                .map(|(path, _)| *path)
                .collect(),
            added: new.keys().filter(|path| !old.contains_key(path)).copied().collect(),
        }
    }
}

/// The changes of a job to files and links, or nothing if no later command needs them. `merged`: see
/// [`Edits::record`].
fn edits_of(job: &Job, merged: &[PathBuf], line: &str, saved: &Saved) -> Vec<Edit> {
    let merged: HashSet<&Path> = merged.iter().map(PathBuf::as_path).collect();
    let here = real(Path::new("."));
    let replaces_input = |edit: &Edit| {
        let is_overwritten = |name: Name| NamedPaths::of(line).is_only_overwritten(&name);
        saved.merging_command.is_none()
            && edit.from != Version::Absent
            && job.targets.iter().any(|target| edit.path.starts_with(&target.0))
            && saved.earlier_output(&edit.path, edit.to).is_none()
            && !edit.path.strip_prefix(&here).ok().and_then(Name::of_path).is_some_and(is_overwritten)
    };
    let mut edits = HashMap::new();
    for change in saved.files.changes() {
        let first = Edit { path: change.path.clone(), from: change.old, to: change.new, is_in_place: false };
        edits.entry(change.path.0).or_insert(first).to = change.new;
    }
    let is_of_content =
        |edit: &Edit| !edit.from.matches(edit.to) && edit.from.content().or(edit.to.content()).is_some();
    let judge = |edit: Edit| Edit { is_in_place: merged.contains(&*edit.path) || replaces_input(&edit), ..edit };
    let edits = Vec::from_iter(edits.into_values().filter(is_of_content).map(judge));
    let may_be_resumed = saved.merging_command.is_some() && !saved.is_update;
    if may_be_resumed || edits.iter().any(|edit| edit.is_in_place) { edits } else { Vec::new() }
}

fn digest_of(name: &Name) -> u64 {
    digest([name.to_bytes()])
}

fn snapshot(inputs: &Inputs) -> Snapshot {
    let tree = inputs.compared();
    let contents = tree.iter().filter_map(|(name, node)| Some((name, Version::of(node).content()?)));
    contents.map(|(name, content)| (digest_of(name), digest([content.hash]))).collect()
}
