//! Gives the verdict on each result before a command delivers it, and asks the user about what the jobs need.
//!
//! A result is refused if its job, or one that it depends on, has a [`Need`] that the user has not discarded. The master
//! still lists such a job as it has ended, and keeps its outputs.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{io, mem};

use mutirao_wire::batch::{BatchChange, UndoOptions};
use mutirao_wire::observation::OBSERVED_FIELD;
use mutirao_wire::setup::is_from_neighbour;
use mutirao_wire::{BatchName, JobId, JobRecord, JobStatus, JobView, RecordsQuery, ServiceName};

use super::{Answers, FileOption, JobOrigin, KeptOutput, Need, NeedKind, Remedy, UserDisk};
use crate::Client;
use crate::ask::AskError;
use crate::batches::BatchSummary;
use crate::connection::Connection;
use crate::engine::saving::FileLinkPools;
use crate::files::{note, warn};
use crate::gather::records;
use crate::masters::through_outage;
use crate::user_files::canonical;

/// The maximum number of paths in one message.
const MAX_NAMED: usize = 4;

/// How many job ids fit into one request.
const JOBS_PER_REQUEST: usize = 350;

/// An option to add, with the size of its path as in a message.
type SizedRemedy = (Remedy, Option<String>);

/// What the user says about a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    Yes,
    No,
    Discard,
}

/// What becomes of a job's result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It is delivered as the job has ended.
    Accepted,
    /// The job has failed, for this reason.
    Refused(String),
    /// Like `Refused`, unless the caller runs the job again with what [`ResultCheck::take_remedies`] returns.
    Repeated(String),
}

/// How one command checks its results.
#[derive(Clone, Default)]
pub struct CheckSettings {
    /// The origin of the jobs, if this command submits them.
    pub origin: Option<JobOrigin>,
    /// The command's own file options, including `--discard`.
    pub options: Vec<Remedy>,
    /// Asks the user a question. `None` if nobody can answer.
    pub ask: Option<fn(&str) -> Answer>,
    /// Whether the command can run a job again, and saves [what the user agrees to](ResultCheck::take_agreed).
    pub can_repeat: bool,
    /// Whether it may keep jobs that were submitted without its `options`.
    pub keeps_jobs: bool,
}

/// The check of one command's results. Clones share their state. The default one knows no job's origin, and asks nothing.
#[derive(Clone, Default)]
pub struct ResultCheck(Arc<Mutex<CheckState>>);

#[derive(Default)]
pub(super) struct CheckState {
    pub(super) settings: CheckSettings,
    /// The origins of the jobs that earlier commands have submitted.
    origins: HashMap<JobId, Arc<JobOrigin>>,
    distinct_origins: HashSet<Arc<JobOrigin>>,
    disks: HashMap<Arc<JobOrigin>, UserDisk>,
    links: FileLinkPools,
    /// The answers of this command.
    answers: Vec<Remedy>,
    has_declined: bool,
    /// The advice for each need, because measuring a path takes time.
    remedies: HashMap<(NeedKind, PathBuf), Option<SizedRemedy>>,
    /// Why the results of each batch or job that others depend on are refused, if they are.
    dependencies: HashMap<ServiceName, Option<String>>,
    /// The verdicts on the jobs that this command has stopped.
    pub(super) stopped: HashMap<JobId, Verdict>,
    repeated: HashSet<JobId>,
    withheld: HashSet<JobId>,
    /// What the job that was judged last has written elsewhere, and has among its outputs.
    kept: Vec<KeptOutput>,
    /// For each job, the outputs that the user has agreed to save.
    agreed: HashMap<JobId, Vec<KeptOutput>>,
    needs_lab: bool,
    has_refused: bool,
    /// The paths whose `--discard` would deliver a finished job.
    kept_for: Vec<PathBuf>,
}

impl ResultCheck {
    pub fn new(settings: CheckSettings) -> ResultCheck {
        let origins = settings.origin.clone().map(Arc::new).into_iter().collect();
        ResultCheck(Arc::new(Mutex::new(CheckState { settings, distinct_origins: origins, ..CheckState::default() })))
    }

    pub(super) fn state(&self) -> MutexGuard<'_, CheckState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Learns the origin of a job that an earlier command has submitted.
    pub fn add_record(&self, record: &JobRecord) {
        self.state().add_record(record);
    }

    /// Makes later commands about this batch or job apply this command's `--discard`.
    pub fn remember_discards(&self, name: &str) {
        let state = self.state();
        let paths = Vec::from_iter(state.own_discards());
        if paths.is_empty() {
            return;
        }
        for origin in &state.distinct_origins {
            if let Err(error) = Answers::add_discards(origin.root(), name, &paths) {
                warn(&format!("later commands about {name} need --discard too, because it cannot be stored: {error}"));
            }
        }
    }

    /// Checks a job at `master`, if it has ended. If its result is not accepted, the job becomes a failed one with the
    /// reason, and this returns true.
    pub fn apply(&self, master: &Connection, job: &mut JobView) -> bool {
        if !job.status.is_ended() {
            return false;
        }
        let mut state = self.state();
        let why = match state.stopped.get(&job.job_id).cloned().unwrap_or_else(|| state.verdict(master, job)) {
            Verdict::Accepted => return false,
            Verdict::Refused(why) => {
                state.has_refused = true;
                why
            }
            Verdict::Repeated(why) => {
                state.repeated.insert(job.job_id.clone());
                why
            }
        };
        if job.status != JobStatus::Nok {
            state.withheld.insert(job.job_id.clone());
        }
        job.status = JobStatus::Nok;
        job.reason = Some(why);
        true
    }

    /// Why a batch whose jobs have all succeeded must not count as a success, if so.
    pub fn refusal_of_batch(&self, master: &Connection, name: &ServiceName) -> Option<String> {
        self.state().refusal_of(master, name)
    }

    /// Whether a job has failed only by this check, so that its files may look right and be wrong.
    pub fn is_withheld(&self, job: &JobId) -> bool {
        self.state().withheld.contains(job)
    }

    /// The further outputs of an accepted job that the caller must save, because the user has agreed to them.
    pub fn take_agreed(&self, job: &JobId) -> Vec<KeptOutput> {
        self.state().agreed.remove(job).unwrap_or_default()
    }

    /// Whether the caller should run this job again, instead of delivering its failure.
    pub fn is_repeated(&self, job: &JobId) -> bool {
        self.state().repeated.contains(job)
    }

    /// Removes jobs that run again from their batch, so that nothing uses their results.
    pub fn withdraw(master: &Connection, name: &BatchName, jobs: &[JobId]) -> Result<(), AskError> {
        let summary = BatchSummary::fetch(master, Some(name))?;
        jobs.chunks(JOBS_PER_REQUEST).try_for_each(|jobs| {
            summary.change(BatchChange::Edit {
                name: name.clone(),
                remove: jobs.to_vec(),
                moves: Vec::new(),
                forgets_expired: false,
                undo: UndoOptions::default(),
                reschedule: None,
            })
        })
    }

    pub fn has_refused(&self) -> bool {
        self.state().has_refused
    }

    /// The options that would deliver the refused results as they are, each after a space. Empty if there are none.
    pub fn discard_options(&self) -> String {
        let state = self.state();
        let remedy = |path: &PathBuf| Remedy { option: FileOption::Discard, path: path.clone(), is_relative: false };
        state.kept_for.iter().map(|path| format!(" {}", remedy(path).text(Path::new("")))).collect()
    }

    /// The options that the [repeated](ResultCheck::is_repeated) jobs need, and whether they must stay in the lab.
    pub fn take_remedies(&self) -> (Vec<Remedy>, bool) {
        let mut state = self.state();
        (mem::take(&mut state.answers), state.needs_lab)
    }
}

impl CheckState {
    pub(super) fn add_record(&mut self, record: &JobRecord) {
        let origin = self.distinct_origins.get(&JobOrigin::of(record)).cloned();
        let origin = origin.unwrap_or_else(|| Arc::new(JobOrigin::of(record)));
        self.distinct_origins.insert(Arc::clone(&origin));
        self.origins.insert(record.view.job_id.clone(), origin);
    }

    pub(super) fn origin_of(&self, job: &JobId) -> Arc<JobOrigin> {
        let own = || self.settings.origin.as_ref().and_then(|origin| self.distinct_origins.get(origin));
        let known = self.origins.get(job).or_else(own).cloned();
        known.unwrap_or_else(|| Arc::new(JobOrigin::here(None, true, &Default::default())))
    }

    fn own_discards(&self) -> impl Iterator<Item = PathBuf> {
        let all = self.settings.options.iter().chain(&self.answers);
        all.filter(|it| it.option == FileOption::Discard).map(|it| it.path.clone())
    }

    fn verdict(&mut self, master: &Connection, job: &JobView) -> Verdict {
        let mut needs = match self.needs_of(master, job, job.status == JobStatus::Nok) {
            Ok(needs) => needs,
            Err(_) if job.status != JobStatus::Ok => Vec::new(),
            Err(error) => return Verdict::Refused(format!("cannot check which files the job has used: {error}")),
        };
        let origin = self.origin_of(&job.job_id);
        let is_guest = origin.may_leave_lab && job.result.as_ref().and_then(is_from_neighbour) == Some(true);
        let mut agreed = mem::take(&mut self.kept);
        agreed.retain(|kept| {
            let is_kept = |need: &Need| need.kind == NeedKind::Output && need.path == kept.path;
            let at = needs.iter().position(is_kept).filter(|at| {
                self.settings.can_repeat && !is_guest && self.answer_for(&needs[*at], &origin, true) == Answer::Yes
            });
            at.map(|at| needs.remove(at)).is_some()
        });
        let verdict = self.settle(job, needs, is_guest);
        if verdict != Verdict::Accepted || job.status != JobStatus::Ok {
            return verdict;
        }
        if let Some(why) = origin.after.iter().find_map(|name| self.refusal_of(master, name)) {
            return Verdict::Refused(format!("it depends on a refused result: {why}"));
        }
        if !agreed.is_empty() {
            self.agreed.insert(job.job_id.clone(), agreed);
        }
        Verdict::Accepted
    }

    pub(super) fn needs_of(&mut self, master: &Connection, job: &JobView, has_failed: bool) -> io::Result<Vec<Need>> {
        self.kept.clear();
        let Some(result) = job.result.as_ref().filter(|result| result.as_str().contains(OBSERVED_FIELD)) else {
            return Ok(Vec::new());
        };
        let outputs = self.links.outputs_of(master, &job.job_id, Some(result));
        let Some(observation) = outputs.observation()? else { return Ok(Vec::new()) };
        // The master has already run a failed guest in the lab unless no worker there can, so a repeat would wait for
        // ever.
        if has_failed && is_from_neighbour(result) == Some(true) {
            return Ok(Vec::new());
        }
        let origin = self.origin_of(&job.job_id);
        let is_own = !self.origins.contains_key(&job.job_id);
        let mut disk = (self.disks.entry(Arc::clone(&origin)))
            .or_insert_with(|| UserDisk::new(origin.root(), origin.project.is_some()))
            .clone();
        disk.discards.extend(self.own_discards());
        // Most jobs need nothing, and so the stored answers need not be read.
        if disk.judge(&observation, has_failed).is_empty() {
            return Ok(Vec::new());
        }
        let earlier = [job.job_id.as_str(), origin.batch.as_ref().map_or("", |batch| batch.as_str())];
        disk.discards.extend(Answers::of(&disk.root).discards(if is_own { &[] } else { &earlier }));
        let mut needs = disk.judge(&observation, has_failed);
        if job.status == JobStatus::Ok
            && needs.iter().any(|need| need.kind == NeedKind::Output)
            && let Ok(tree) = outputs.tree()
        {
            needs.retain(|need| {
                let kept = KeptOutput::find(&need.path, tree, &observation, &disk);
                let (Some(kept), NeedKind::Output) = (kept, need.kind) else { return true };
                let is_saved = kept.is_saved(tree);
                self.kept.extend((!is_saved).then_some(kept));
                !is_saved
            });
        }
        Ok(needs)
    }

    /// Decides about a job with these needs, and asks the user about those that are new.
    pub(super) fn settle(&mut self, job: &JobView, needs: Vec<Need>, is_guest: bool) -> Verdict {
        let origin = self.origin_of(&job.job_id);
        let is_serious = |need: &Need| need.kind != NeedKind::Credential;
        let mut open = needs;
        if is_guest && open.iter().any(is_serious) {
            // The user is never asked on the word of a neighbour.
            self.needs_lab |= self.settings.can_repeat;
            let why = format!("the job ran at a neighbour, and {}; submit it without --neighbours", open[0].describe());
            return if self.settings.can_repeat { Verdict::Repeated(why) } else { Verdict::Refused(why) };
        }
        let mut supplied = Vec::new();
        // A command that only shows a failed job has nothing to gain from an answer.
        let may_ask = self.settings.can_repeat || job.status == JobStatus::Ok;
        for need in mem::take(&mut open) {
            match self.answer_for(&need, &origin, may_ask) {
                Answer::Yes => supplied.push(need),
                Answer::No => open.push(need),
                Answer::Discard => {}
            }
        }
        if !supplied.is_empty() && self.settings.can_repeat && !open.iter().any(is_serious) {
            return Verdict::Repeated(self.explain(&supplied, &origin, job));
        }
        open.append(&mut supplied);
        if open.is_empty() {
            return Verdict::Accepted;
        }
        if job.status == JobStatus::Ok {
            let new = open.iter().map(|need| &need.path).filter(|path| !self.kept_for.contains(path));
            let new = Vec::from_iter(new.take(MAX_NAMED.saturating_sub(self.kept_for.len())).cloned());
            self.kept_for.extend(new);
        }
        Verdict::Refused(self.explain(&open, &origin, job))
    }

    fn remedy_for(&mut self, need: &Need) -> Option<(Remedy, Option<String>)> {
        self.remedies.entry((need.kind, need.path.clone())).or_insert_with(|| need.remedy()).clone()
    }

    fn has_option_for(&self, need: &Need) -> bool {
        self.settings.options.iter().any(|option| option.supplies(need))
    }

    fn answer_for(&mut self, need: &Need, origin: &JobOrigin, may_ask: bool) -> Answer {
        let word = |answer: &Remedy| if answer.option == FileOption::Discard { Answer::Discard } else { Answer::Yes };
        if let Some(answer) = self.answers.iter().find(|answer| answer.supplies(need)) {
            return word(answer);
        }
        if self.has_option_for(need) {
            return if self.settings.keeps_jobs { Answer::Yes } else { Answer::No };
        }
        let (Some((mut remedy, size)), true) = (self.remedy_for(need), origin.is_private) else { return Answer::No };
        let stored = origin.project.as_deref().map(Answers::of).unwrap_or_default();
        if let Some(answer) = stored.answers.into_iter().find(|answer| answer.supplies(need)) {
            self.answers.push(answer.clone());
            return word(&answer);
        }
        // Other programs read and run the hidden files, so it takes more than a key to let a job replace one.
        let is_typed_only = need.kind == NeedKind::Output && is_hidden(&need.path, origin.root());
        let (Some(ask), true) = (self.settings.ask, may_ask && !self.has_declined && !is_typed_only) else {
            return Answer::No;
        };
        let scope = if origin.project.is_some() { " for this project's jobs" } else { "" };
        let offer = size.map_or_else(|| format!("Save it here{scope}?"), |size| format!("Send it ({size}){scope}?"));
        let answer = ask(&format!("A job {}. {offer}", need.describe()));
        match answer {
            Answer::Yes => {}
            Answer::No => self.has_declined = true,
            Answer::Discard => remedy.option = FileOption::Discard,
        }
        if answer != Answer::No {
            match origin.project.as_deref().map(|root| Answers::add(root, &remedy)) {
                Some(Ok(file)) => note(&format!("to be asked again, delete {}", file.display())),
                Some(Err(error)) => warn(&format!("cannot remember the answer: {error}")),
                None => {}
            }
            self.answers.push(remedy);
        }
        answer
    }

    /// The reason for refusing a job with these needs.
    fn explain(&mut self, needs: &[Need], origin: &JobOrigin, job: &JobView) -> String {
        let mut clauses = if job.status == JobStatus::Nok { Vec::from_iter(job.reason.clone()) } else { Vec::new() };
        let is_own = !self.origins.contains_key(&job.job_id);
        for need in needs.iter().take(MAX_NAMED) {
            let discard =
                Remedy { option: FileOption::Discard, path: need.path.clone(), is_relative: need.is_relative };
            let discard = format!("{} if it does not matter", discard.text(&origin.dir));
            let verb = if is_own { "add" } else { "submit it again with" };
            let project = if origin.is_private { "" } else { "--project " };
            let is_in_project = origin.project.as_ref().is_some_and(|root| need.path.starts_with(root));
            let advice = match self.remedy_for(need) {
                _ if need.kind == NeedKind::Credential => String::new(),
                _ if is_in_project && !need.is_relative => {
                    format!(" at that absolute path: use a relative one or $JOB_PROJECT, or add {discard}")
                }
                None => format!(": name what it needs with --input or --output, or add {discard}"),
                Some(_) if self.has_option_for(need) && !self.settings.keeps_jobs => format!(
                    ": that worker cannot put it at its own place, so move it into the project, or add {discard}"
                ),
                Some((remedy, _)) => format!(": {verb} {project}{}, or {discard}", remedy.text(&origin.dir)),
            };
            clauses.push(format!("the job {}{advice}", need.describe()));
        }
        clauses.extend((needs.len() > MAX_NAMED).then(|| format!("and {} more paths", needs.len() - MAX_NAMED)));
        clauses.join("; ")
    }

    /// Why the result of a successful job with this id or in this batch, or of one that it depends on, is refused.
    fn refusal_of(&mut self, master: &Connection, name: &ServiceName) -> Option<String> {
        if let Some(known) = self.dependencies.get(name) {
            return known.clone();
        }
        // Batches may depend on each other.
        self.dependencies.insert(name.clone(), None);
        let refusal = through_outage(|| self.find_refusal(master, name))
            .unwrap_or_else(|error| Some(format!("cannot check which files the jobs of `{name}` have used: {error}")));
        self.dependencies.insert(name.clone(), refusal.clone());
        refusal
    }

    fn find_refusal(&mut self, master: &Connection, name: &ServiceName) -> Result<Option<String>, AskError> {
        let succeeded = RecordsQuery { status: Some(JobStatus::Ok), ..RecordsQuery::default() };
        let mut all = records(master, &RecordsQuery { batch: Some(name.clone()), ..succeeded.clone() }, true)?.found;
        if all.iter().all(|part| part.answer.is_empty())
            && let Some(id) = JobId::new(name.as_str())
        {
            all = records(master, &RecordsQuery { job_id: Some(id), ..succeeded }, true)?.found;
        }
        for part in all {
            let mut holder = master.duplicate();
            holder.switch_to(&part.address);
            for mut record in part.answer {
                let id = record.view.job_id.clone();
                if record.result_omitted {
                    record.view = Client::from_connection(holder.duplicate()).status(&id, Duration::ZERO)?;
                }
                let is_observed = record.view.result.as_ref().is_some_and(|it| it.as_str().contains(OBSERVED_FIELD));
                if !is_observed && record.options.after.is_none() {
                    continue;
                }
                self.add_record(&record);
                let origin = self.origin_of(&id);
                let needs = self.needs_of(&holder, &record.view, false).map_err(AskError::Files)?;
                if !needs.is_empty() {
                    return Ok(Some(format!("{id}: {}", self.explain(&needs, &origin, &record.view))));
                }
                if let Some(refusal) = origin.after.iter().find_map(|name| self.refusal_of(master, name)) {
                    return Ok(Some(refusal));
                }
            }
        }
        Ok(None)
    }
}

/// Whether a path is hidden, or leads to one that is, apart from the directories above `root`.
fn is_hidden(path: &Path, root: &Path) -> bool {
    let real = canonical(path);
    let own_parts = real.ancestors().take_while(|dir| !root.starts_with(dir));
    own_parts.filter_map(Path::file_name).any(|name| name.as_encoded_bytes().starts_with(b"."))
}
