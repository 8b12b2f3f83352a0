//! The steps common to every batch run: find the batch and mark it as open, compare each job with the existing ones,
//! and close the batch. A run that is dropped early leaves the batch marked as incomplete.
//!
//! An *update* is a run that replaces the batch's jobs, but keeps the unchanged ones.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use mutirao_wire::batch_control::{ControlChange, Throttle};
use mutirao_wire::command::{CommandSpec, has_space_for_files, may_have_conda, may_have_datasets, with_terminal};
use mutirao_wire::terminal::TerminalSnapshot;
use mutirao_wire::text::printable;
use mutirao_wire::{Address, BatchName, JobId, JobOptions, OPEN_PREFIX, ServiceName, Submit, is_shell};
use uuid::Uuid;

use super::after::{self, EditedOutputs};
use super::changes::InputChanges;
use super::terminal::{Selection, first_program};
use super::variables::RunVariables;
use super::{BatchMode, BatchPlan, EngineEvent, Error, PlanSettings};
use crate::Client;
use crate::ask::AskError;
use crate::batches::{BatchSummary, BatchUpdate, OpenBatches, UpdateReport, discard_displaced};
use crate::connection::Connection;
use crate::files::amend::CheckpointInheritance;
use crate::files::compiled::{WorkerPlatforms, restrict};
use crate::files::hold::FileSetHold;
use crate::files::inputs::InputFiles;
use crate::files::places::PlaceFinder;
use crate::files::private::PrivacyGuard;
use crate::files::upload::SharedInputs;

/// A job as the caller supplies it, before the engine completes and submits it.
pub struct JobDraft {
    pub submit: Submit,
    pub options: JobOptions,
    /// Distinguishes the job from the others in its batch, regardless of order. `None` if its parameters do that.
    pub input: Option<String>,
    /// The job's own inputs, in addition to the shared ones.
    pub files: Option<InputFiles>,
    /// The paths of `--output`.
    pub outputs: Vec<PathBuf>,
    /// The digest of the job's own inputs.
    pub content: String,
    /// Keeps the job's file set on the master, if it was inherited with a checkpoint.
    pub inheritance: Option<Arc<CheckpointInheritance>>,
    /// An earlier job whose in-place edits have already been applied to the user's files. If set, that job is kept and
    /// this one is not submitted, whatever has changed.
    pub done_by: Option<JobId>,
}

impl JobDraft {
    /// A job without inputs of its own.
    pub fn new(submit: Submit, options: JobOptions) -> JobDraft {
        JobDraft {
            submit,
            options,
            input: None,
            files: None,
            outputs: Vec::new(),
            content: String::new(),
            inheritance: None,
            done_by: None,
        }
    }

    /// The job's parameters parsed as a command. For a service other than `shell`, it is empty unless the parameters
    /// may name datasets or a conda environment, which count towards the job's identity.
    fn spec(&self) -> CommandSpec {
        let Submit { service, method, params, .. } = &self.submit;
        if is_shell(service, method) || may_have_datasets(params) || may_have_conda(params) {
            CommandSpec::parse(params)
        } else {
            CommandSpec::default()
        }
    }

    /// Completes the job's setup, if it has one, with settings that depend on the whole run.
    fn complete_setup(&mut self, plan: &BatchPlan) {
        let [own, typed] = [&self.options, &plan.options]
            .map(|options| options.after.as_ref().map_or(&[][..], |after| &after.take[..]));
        let has_placeholders = !typed.is_empty() && !own.is_empty() && own != typed;
        if !(plan.settings.again || has_placeholders) || !is_shell(&self.submit.service, &self.submit.method) {
            return;
        }
        let mut spec = CommandSpec::parse(&self.submit.params);
        let Some(setup) = &mut spec.setup else { return };
        setup.afresh = Some(plan.settings.again);
        if has_placeholders {
            setup.take = Some(own.iter().filter(|pattern| typed.contains(pattern)).cloned().collect());
        }
        self.submit.params = spec.to_params();
    }

    /// Gives a shell job in a batch a file set if it has none, so that the master stores its full output for later
    /// collection.
    pub(super) fn keep_output(&mut self) {
        if self.options.batch.is_some() && is_shell(&self.submit.service, &self.submit.method) {
            self.options.files.get_or_insert_with(long_output_set);
        }
    }
}

/// Generates a `FILES` set name for a command whose output must be kept in full, however long it is.
pub fn long_output_set() -> ServiceName {
    ServiceName::new(format!("_{}", mutirao_auth::nonce())).expect("it has 33 letters and digits")
}

/// Generates a random job key.
pub fn new_key() -> String {
    Uuid::new_v4().to_string()
}

/// A started batch run, ready to submit jobs.
pub struct BatchRun {
    pub plan: BatchPlan,
    /// The marks that flag the run's batches as still receiving jobs. A caller that exits early should call `stop` on
    /// them.
    pub marks: OpenBatches,
    pub(super) master: Connection,
    pub(super) update: Option<BatchUpdate>,
    pub(super) sharing: Option<(SharedInputs, FileSetHold)>,
    /// Whether the shared inputs may have changed since their upload.
    pub(super) has_changed_inputs: bool,
    /// The platforms of the master's workers, once a job with compiled inputs has needed them.
    platforms: Option<WorkerPlatforms>,
    has_noted_platform: bool,
    privacy: PrivacyGuard,
    places: PlaceFinder,
    pub(super) inheritance: Option<Arc<CheckpointInheritance>>,
    pub(super) variables: RunVariables,
    /// Whether the jobs get an `IDENTITY` digest for later updates, which is so if the plan has a batch, or for
    /// later submissions with the user's key.
    pub(super) stores_identities: bool,
    pub(super) changes: InputChanges,
    /// The digests of the inputs and commands that the batch already has, until the user has agreed to repeat them.
    pub(super) earlier_inputs: HashSet<u64>,
    edited_outputs: EditedOutputs,
    pub(super) output_matcher: super::changed_outputs::OutputChangeMatcher,
    /// The batches that the user named, which other commands may refer to as soon as this one exits.
    named_batches: Vec<BatchName>,
}

impl BatchPlan {
    /// Chooses the master, sends the shared inputs there, and marks the batches as open. No job is changed yet.
    pub fn start(mut self) -> Result<BatchRun, Error> {
        self.settings.stores_limit &= self.settings.max_running > Some(0);
        let master = self.choose_master()?;
        self.check_resumed_jobs(&master)?;
        let mut run = BatchRun::find_batch(master, self)?;
        // A refusal must come before the upload.
        run.keep_private(&mut run.plan.options.clone(), None)?;
        run.confirm_update()?;
        run.warn_of_earlier_jobs();
        run.find_earlier_inputs()?;
        run.upload_shared_inputs()?;
        run.mark_open()?;
        // If this fails, an update in another directory cannot tell whose jobs these are until the run is submitted.
        let _: std::io::Result<()> = run.changes.store_directory();
        run.apply_limit()?;
        Ok(run)
    }

    /// Reports what an update with these jobs would do, without changing anything.
    pub fn preview<E: From<Error>>(
        mut self,
        drafts: impl IntoIterator<Item = Result<JobDraft, E>>,
    ) -> Result<UpdateReport, E> {
        self.settings.wait = None;
        self.is_dry_run = true;
        let mut run = BatchRun::find_batch(self.to.duplicate_interactive(), self)?;
        run.fetch_earlier_jobs()?;
        for draft in drafts {
            let mut draft = draft?;
            run.keep_private(&mut draft.options, draft.files.as_ref())?;
            let spec = draft.spec();
            let selection = run.select_variables(&mut draft, &spec);
            run.compare(&mut draft, &spec, selection.as_ref())?;
        }
        run.report_changes();
        Ok(run.update.map(|mut update| update.comparison.finish(true)).unwrap_or_default())
    }
}

impl BatchRun {
    /// The master to which jobs are submitted.
    pub(crate) fn master(&self) -> &Address {
        self.master.address()
    }

    /// Submits the jobs one by one through `send`, skipping those that are kept, and stops at the first error. Returns
    /// the ids of all jobs.
    pub(crate) fn submit_sequentially(
        mut self,
        drafts: impl Iterator<Item = JobDraft>,
        mut send: impl FnMut(JobDraft) -> Result<JobId, AskError>,
    ) -> Result<(Vec<JobId>, UpdateReport), Error> {
        self.fetch_earlier_jobs()?;
        let mut ids = Vec::new();
        for mut draft in drafts {
            draft.keep_output();
            ids.push(self.admit(&mut draft)?.map_or_else(|| send(draft), Ok)?);
        }
        Ok((ids, self.close(0)?))
    }

    /// Looks up the batch and creates the run. An update switches to the master that already has the batch, unless the
    /// new jobs must go to the master that has their dependencies.
    pub(super) fn find_batch(mut master: Connection, plan: BatchPlan) -> Result<BatchRun, Error> {
        plan.uses.begin(plan.named_batches().next(), plan.is_update(), plan.is_dry_run);
        if let Some(dependencies) = &plan.options.after
            && !plan.is_resumed()
        {
            after::check_inputs(&master, dependencies)?;
        }
        let update = match (plan.mode, &plan.options.batch) {
            (BatchMode::Update(_), Some(batch)) => {
                master.connect()?;
                master.refresh_masters();
                let update = BatchUpdate::new(&master, batch, None, plan.show)?;
                if let Some(note) = update.summary.note_for_update(batch)? {
                    (plan.show)(EngineEvent::Explanation(&note));
                }
                if plan.options.after.is_none() {
                    update.switch_to_holder(&mut master);
                }
                Some(update)
            }
            (BatchMode::Continue(_), Some(batch)) => {
                Some(BatchUpdate::new(&master, batch, Some(&plan.record.run), plan.show)?)
            }
            _ => None,
        };
        let stores_identities = plan.options.batch.is_some();
        Ok(BatchRun {
            changes: InputChanges::of(&plan),
            earlier_inputs: HashSet::new(),
            edited_outputs: EditedOutputs::default(),
            output_matcher: Default::default(),
            named_batches: plan.named_batches().cloned().collect(),
            plan,
            marks: OpenBatches::none(),
            master,
            update,
            sharing: None,
            has_changed_inputs: false,
            variables: RunVariables::default(),
            platforms: None,
            has_noted_platform: false,
            places: PlaceFinder::default(),
            privacy: PrivacyGuard::default(),
            inheritance: None,
            stores_identities,
        })
    }

    fn upload_shared_inputs(&mut self) -> Result<(), Error> {
        let BatchPlan { shared, options, record, is_submitted: false, .. } = &mut self.plan else {
            return Ok(());
        };
        let Some(shared) = shared.take() else { return Ok(()) };
        self.sharing = Some(SharedInputs::begin(shared, &record.run, &mut self.master, options)?);
        Ok(())
    }

    pub(super) fn mark_open(&mut self) -> Result<(), Error> {
        let BatchPlan { batches, record, mode, settings: PlanSettings { total, .. }, show, .. } = &self.plan;
        let mut values = Client::from_connection(self.master.duplicate());
        // A stored mark may have no run id in its key. When resuming such a run, reuse that key, so that closing the
        // batch removes the mark.
        let has_plain_mark = |batch| {
            let mark = values.entry(&format!("{OPEN_PREFIX}{batch}"));
            mark.ok().flatten().is_some_and(|mark| mark.key.matches(':').count() == 1)
        };
        let is_earlier = *mode == BatchMode::Add && self.plan.is_resumed() && batches.iter().any(has_plain_mark);
        match OpenBatches::begin(&self.master, batches, if is_earlier { "" } else { &record.run }, *total) {
            Ok(marks) => self.marks = marks,
            Err(error) if self.plan.is_update() => return Err(Error::MarkOpenFailed(Box::new(error))),
            Err(error) => show(EngineEvent::MarkOpenFailed(error)),
        }
        if let Some(former) = &record.discarded_run {
            for batch in batches {
                // If this fails, the batch remains marked as incomplete.
                let _: Result<_, _> = values.delete(&format!("{OPEN_PREFIX}{batch}:{former}"));
            }
        }
        if let (Some(update), BatchMode::Update(_)) = (&self.update, mode) {
            update.forget_expired()?;
        }
        Ok(())
    }

    /// Stores the run's `-j` before any job can start, and tells the user of a pause or limit that the batches keep from
    /// earlier.
    fn apply_limit(&self) -> Result<(), Error> {
        let BatchPlan { batches, settings: PlanSettings { max_running, stores_limit, .. }, is_submitted, .. } =
            &self.plan;
        if max_running.is_none() && !self.plan.is_update() && !self.plan.is_resumed() {
            // `warn_of_earlier_jobs` has told the user.
            return Ok(());
        }
        let may_have_settings = |batch| {
            let is_known = self.named_batches.contains(batch) || self.plan.is_resumed();
            is_known && !is_submitted
        };
        for batch in batches.iter().filter(|batch| *stores_limit || may_have_settings(*batch)) {
            let summary = match BatchSummary::fetch(&self.master, Some(batch)) {
                Err(_) if !stores_limit => continue,
                summary => summary?,
            };
            let mut throttle = summary.throttle();
            if max_running.is_some() && (*stores_limit || throttle.max_running.is_some()) {
                summary.control(batch, ControlChange { max_running: *max_running, ..ControlChange::default() })?;
                throttle.max_running = None;
            }
            self.note_throttle(batch, throttle);
        }
        Ok(())
    }

    pub(super) fn note_throttle(&self, batch: &BatchName, throttle: Throttle) {
        if let Some(note) = throttle.describe(batch.as_str()) {
            (self.plan.show)(EngineEvent::Explanation(&format!("note: {note}")));
        }
    }

    /// Fetches the batch's existing jobs. A run that waits for results first waits for the dependencies, if their
    /// outputs decide what is kept.
    pub(super) fn fetch_earlier_jobs(&mut self) -> Result<(), Error> {
        if let (Some(update), BatchMode::Continue(keep) | BatchMode::Update(keep)) = (&mut self.update, self.plan.mode)
            && update.compare(keep)?
            && let (Some(after), Some(limit)) = (&self.plan.options.after, self.plan.settings.wait)
        {
            (self.plan.show)(EngineEvent::AwaitsDependencies);
            update.await_dependencies(after, limit.and_then(|limit| Instant::now().checked_add(limit)));
            update.compare(keep)?;
        }
        if let Some(update) = &mut self.update {
            update.warnings.other_project = self.changes.other_project();
            if self.plan.settings.is_interactive {
                update.warnings.list_running(&update.summary)?;
            }
        }
        Ok(())
    }

    /// Compares the next job with the existing ones, and then adds the settings that are not part of its identity.
    /// Returns the existing job to keep instead, if any.
    pub(super) fn admit(&mut self, draft: &mut JobDraft) -> Result<Option<JobId>, Error> {
        // This comes first, so that an update also takes back the permission of a waiting job that it keeps.
        self.keep_private(&mut draft.options, draft.files.as_ref())?;
        let spec = draft.spec();
        let selection = self.select_variables(draft, &spec);
        if let Some(kept) = self.compare(draft, &spec, selection.as_ref())? {
            return Ok(Some(kept));
        }
        self.confirm_repetition(draft)?;
        draft.complete_setup(&self.plan);
        if let Some(after) = &mut draft.options.after {
            let shared = self.sharing.as_ref().map(|(sharing, _)| &sharing.shared).or(self.plan.shared.as_ref());
            after.edited = self.edited_outputs.among(shared, draft.files.as_ref());
        }
        let variables = selection.map(|selection| self.add_variables(draft, selection)).transpose()?.flatten();
        let has_inputs = self.sharing.is_some() || draft.files.is_some() || draft.options.after.is_some();
        let observes = self.plan.is_update() || spec.dir.is_none() && has_inputs;
        self.add_terminal(draft, &spec, variables, observes)?;
        self.add_platform(draft, &spec);
        self.inherit_checkpoint(draft)
    }

    /// Keeps a job from neighbours if the shared inputs or its `own` have a private file.
    pub(super) fn keep_private(&mut self, options: &mut JobOptions, own: Option<&InputFiles>) -> Result<(), Error> {
        if !options.lab_only && !options.local {
            let shared = self.sharing.as_ref().map(|(sharing, _)| &sharing.shared).or(self.plan.shared.as_ref());
            let tell = |text: &str| (self.plan.show)(EngineEvent::Explanation(&format!("note: {text}")));
            options.lab_only = self.privacy.keeps_in_lab(shared.into_iter().chain(own), &self.master, tell)?;
        }
        Ok(())
    }

    /// Adds the platform of the job's compiled inputs to its needs.
    fn add_platform(&mut self, JobDraft { options, files, .. }: &mut JobDraft, spec: &CommandSpec) {
        let shared = self.sharing.as_ref().map(|(sharing, _)| &sharing.shared);
        let all = || files.iter().chain(shared);
        let compiled = Vec::from_iter(all().flat_map(InputFiles::compiled));
        if compiled.is_empty() {
            return;
        }
        let program = first_program(spec).and_then(|name| all().find_map(|inputs| inputs.tree().resolve(&name)));
        let platforms = self.platforms.get_or_insert_with(|| WorkerPlatforms::of(&self.master));
        let Some((name, platform)) = platforms.deciding(&compiled, program.as_ref()) else { return };
        if restrict(&mut options.needs, platform)
            && platforms.has_other_than(platform)
            && !std::mem::replace(&mut self.has_noted_platform, true)
        {
            (self.plan.show)(EngineEvent::Explanation(&format!(
                "note: the input {name:?} is compiled for {platform}, so its jobs run only on such workers. To choose \
                 others, name their platform in --needs"
            )));
        }
    }

    /// Adds a snapshot of the user's terminal to a command. `variables` refers to those that it inherits.
    fn add_terminal(
        &mut self,
        JobDraft { submit, files, outputs, .. }: &mut JobDraft,
        spec: &CommandSpec,
        variables: Option<String>,
        observes: bool,
    ) -> Result<(), Error> {
        let (Some(survey), true) = (&mut self.plan.settings.survey, is_shell(&submit.service, &submit.method)) else {
            return Ok(());
        };
        let has_variables = variables.is_some();
        let shared = self.sharing.as_ref().map(|(sharing, _)| &sharing.shared).or(self.plan.shared.as_ref());
        let terminal = TerminalSnapshot {
            places: self.places.describe(spec, shared.into_iter().chain(files.as_ref()), outputs),
            variables,
            observes,
            withholds_input: self.plan.settings.withholds_input,
            ..survey.describe(spec)
        };
        for line in
            survey.sbatch_warning(spec, self.plan.settings.total == Some(1)).iter().flat_map(|text| text.lines())
        {
            (self.plan.show)(EngineEvent::Explanation(&printable(&line.replace(char::is_control, " "))));
        }
        let essential = TerminalSnapshot {
            variables: terminal.variables.clone(),
            only_named_paths: terminal.only_named_paths,
            umask: terminal.umask,
            observes,
            places: spec.project.as_ref().and(terminal.places.clone()),
            directory: terminal.directory,
            pwd: terminal.pwd.clone(),
            refuses_copy: terminal.refuses_copy,
            withholds_input: terminal.withholds_input,
            ..TerminalSnapshot::default()
        };
        let add = |it: TerminalSnapshot| {
            if it == TerminalSnapshot::default() { None } else { with_terminal(&submit.params, &it) }
        };
        if let Some(params) = add(terminal).filter(has_space_for_files).or_else(|| add(essential)) {
            submit.params = params;
        } else if has_variables || spec.project.is_some() {
            let advice =
                "the command leaves no room for its environment variables; shorten it, or add --inherit-env=false";
            return Err(Error::Files(std::io::Error::other(advice)));
        }
        Ok(())
    }

    /// Computes the next job's identity. Returns the existing job to keep in its place, if any.
    fn compare(
        &mut self,
        draft: &mut JobDraft,
        spec: &CommandSpec,
        selection: Option<&Selection>,
    ) -> Result<Option<JobId>, Error> {
        if let Some(update) = &self.update {
            let is_command = is_shell(&draft.submit.service, &draft.submit.method);
            self.plan.uses.examine(&update.summary, &update.query.name, update.comparison.existing(), is_command)?;
        }
        if let Some(job) = draft.done_by.take() {
            self.update.iter_mut().for_each(|update| update.comparison.keep(&job, draft.options.position()));
            return Ok(Some(job));
        }
        if self.stores_identities { self.find_earlier_job(draft, spec, selection) } else { Ok(None) }
    }

    fn report_changes(&self) {
        if let Some(update) = self.update.as_ref().filter(|update| !update.comparison.report.changed.is_empty()) {
            (self.plan.show)(EngineEvent::Changed(&update.comparison.report.changed));
        }
    }

    /// Marks the batch as complete. `unsent` is the number of jobs that the caller will submit only afterwards. See
    /// [`BatchUpdate::finish`].
    pub(super) fn close(&mut self, unsent: usize) -> Result<UpdateReport, Error> {
        // This comes first, because the update may displace further results.
        if self.plan.settings.again {
            match self.named_batches.iter().try_for_each(|batch| discard_displaced(&self.master, batch)) {
                // Ignore a refusal, because a user who may add jobs to a batch may lack permission to edit it.
                Err(AskError::Refused(..)) if !self.plan.is_update() => {}
                discarded => discarded?,
            }
        }
        let mut report = UpdateReport::default();
        if let (Some(update), Some(batch)) = (&mut self.update, &self.plan.options.batch) {
            report = update.finish(&self.marks, unsent)?;
            (self.plan.show)(EngineEvent::Compared(batch, &report));
            if let Some(note) = update.comparison.rescheduling.note() {
                (self.plan.show)(EngineEvent::Explanation(&note));
            }
        } else if let Err(error) = self.marks.close() {
            (self.plan.show)(EngineEvent::CloseFailed(error));
        }
        self.report_changes();
        // If this fails, the next update just cannot list the changed files.
        let _: Result<(), _> = self.changes.store();
        if unsent == 0 {
            self.named_batches.iter().for_each(|batch| BatchSummary::await_propagation(&self.master, batch));
        }
        Ok(report)
    }
}
