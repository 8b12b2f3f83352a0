//! The steps of every run: it finds and marks its batch, compares each job with the earlier ones, and closes the batch.
//! A run that is dropped before its end leaves the batch marked as incomplete.

use std::sync::Arc;
use std::time::Instant;

use mutirao_wire::batch::OPTIONS;
use mutirao_wire::command::{CommandSpec, has_room_for_files, may_have_conda, may_have_datasets, with_terminal};
use mutirao_wire::terminal::Terminal;
use mutirao_wire::{Address, BatchName, JobId, JobOptions, Json, OPEN_PREFIX, ServiceName, Submit, is_shell};
use uuid::Uuid;

use super::changes::Changes;
use super::{Error, Event, Mode, Plan};
use crate::Client;
use crate::ask::AskError;
use crate::batches::{Census, Identity, OpenBatches, Update, UpdateReport, discard_displaced, has_records};
use crate::connection::Connection;
use crate::files::amend::Estate;
use crate::files::inputs::Inputs;
use crate::files::remote;
use crate::files::upload::{Hold, Sharing};

/// A job as its supplier describes it.
pub struct Draft {
    pub submit: Submit,
    pub options: JobOptions,
    /// What tells it from the other jobs of its batch, whatever their order. `None` if its parameters do that.
    pub input: Option<String>,
    /// Its inputs beside those of all jobs.
    pub files: Option<Inputs>,
    /// The digest of its own inputs.
    pub content: String,
    /// Holds its set of files, if it has inherited that with a checkpoint.
    pub estate: Option<Arc<Estate>>,
    /// The earlier job that stands for it whatever has changed, because its edits are in the user's files already.
    pub done_by: Option<JobId>,
}

impl Draft {
    /// A job without inputs of its own.
    pub fn new(submit: Submit, options: JobOptions) -> Draft {
        Draft { submit, options, input: None, files: None, content: String::new(), estate: None, done_by: None }
    }

    /// Its command. That of another service is empty, unless its parameters have members that count for an identity.
    fn spec(&self) -> CommandSpec {
        let Submit { service, method, params, .. } = &self.submit;
        if is_shell(service, method) || may_have_datasets(params) || may_have_conda(params) {
            CommandSpec::parse(params)
        } else {
            CommandSpec::default()
        }
    }

    /// Tells the setup of the job, if it has one, what only the whole run knows.
    fn complete_setup(&mut self, plan: &Plan) {
        let [own, typed] = [&self.options, &plan.options]
            .map(|options| options.after.as_ref().map_or(&[][..], |after| &after.take[..]));
        let has_placeholders = !typed.is_empty() && !own.is_empty() && own != typed;
        if !(plan.again || has_placeholders) || !is_shell(&self.submit.service, &self.submit.method) {
            return;
        }
        let mut spec = CommandSpec::parse(&self.submit.params);
        let Some(setup) = &mut spec.setup else { return };
        setup.afresh = Some(plan.again);
        if has_placeholders {
            setup.take = Some(own.iter().filter(|pattern| typed.contains(pattern)).cloned().collect());
        }
        self.submit.params = spec.to_params();
    }

    /// Lets the master keep all output of a command in a batch, because that output is collected later.
    pub(super) fn keep_output(&mut self) {
        if self.options.batch.is_some() && is_shell(&self.submit.service, &self.submit.method) {
            self.options.files.get_or_insert_with(for_long_output);
        }
    }
}

/// `FILES` for a command whose output is to be kept, however long it is.
pub fn for_long_output() -> ServiceName {
    ServiceName::new(format!("_{}", mutirao_auth::nonce())).expect("it has 33 letters and digits")
}

/// A unique key.
pub fn new_key() -> String {
    Uuid::new_v4().to_string()
}

/// A run that is ready for its jobs.
pub struct Run {
    pub plan: Plan,
    /// The marks of its batches. Whoever ends the process early should stop them.
    pub marks: OpenBatches,
    pub(super) master: Connection,
    pub(super) update: Option<Update>,
    pub(super) sharing: Option<(Sharing, Hold)>,
    pub(super) estate: Option<Arc<Estate>>,
    /// The set with the inherited variables, once they are uploaded.
    pub(super) variables: Option<(ServiceName, Option<Hold>)>,
    /// Whether the master stores `IDENTITY`.
    has_records: bool,
    changes: Changes,
    other_outputs: super::other_outputs::OtherOutputs,
    /// The batches that other commands may name as soon as this one has ended.
    named: Vec<BatchName>,
}

impl Plan {
    /// Chooses the master, sends the shared inputs there, and marks the batches as open. No job is changed yet.
    pub fn start(self) -> Result<Run, Error> {
        let mut run = Run::find_batch(self.choose_master()?, self)?;
        run.tell_of_earlier_jobs();
        run.upload_shared_inputs()?;
        run.mark()?;
        Ok(run)
    }

    /// Says what an update with these jobs would do, and changes nothing.
    pub fn preview<E: From<Error>>(
        mut self,
        drafts: impl IntoIterator<Item = Result<Draft, E>>,
    ) -> Result<UpdateReport, E> {
        self.wait = None;
        let mut run = Run::find_batch(self.to.twin(), self)?;
        run.fetch_earlier_jobs()?;
        for draft in drafts {
            let mut draft = draft?;
            let spec = draft.spec();
            run.compare(&mut draft, &spec);
        }
        run.name_changes();
        Ok(run.update.map(|mut update| update.comparison.end(true)).unwrap_or_default())
    }
}

impl Run {
    /// The master that gets the jobs.
    pub(crate) fn master(&self) -> &Address {
        self.master.address()
    }

    /// Lets `send` submit one job after the other, unless it is kept, and stops at the first error. Returns the ids of all.
    pub(crate) fn submit_in_turn(
        mut self,
        drafts: impl Iterator<Item = Draft>,
        mut send: impl FnMut(Draft) -> Result<JobId, AskError>,
    ) -> Result<(Vec<JobId>, UpdateReport), Error> {
        self.fetch_earlier_jobs()?;
        let mut ids = Vec::new();
        for mut draft in drafts {
            draft.keep_output();
            ids.push(self.admit(&mut draft)?.map_or_else(|| send(draft), Ok)?);
        }
        Ok((ids, self.close(0)?))
    }

    /// An update goes on with the master that has the batch, unless its jobs must be with their predecessors.
    pub(super) fn find_batch(mut master: Connection, plan: Plan) -> Result<Run, Error> {
        if plan.misses_edits {
            (plan.show)(Event::MissesEdits);
        }
        let update = match (plan.mode, &plan.options.batch) {
            (Mode::Update(_), Some(batch)) => {
                master.require(Some(OPTIONS))?;
                master.look_around();
                let update = Update::new(&master, batch, None, plan.show)?;
                update.census.notes_for_update(batch)?.iter().for_each(|note| (plan.show)(Event::People(note)));
                if plan.options.after.is_none() {
                    update.go_home(&mut master);
                }
                Some(update)
            }
            (Mode::Continue(_), Some(batch)) => Some(Update::new(&master, batch, Some(&plan.record.run), plan.show)?),
            _ => None,
        };
        let has_records = update.is_some() || plan.options.batch.is_some() && has_records(&mut master);
        Ok(Run {
            changes: Changes::of(&plan),
            other_outputs: Default::default(),
            named: plan.named_batches().cloned().collect(),
            plan,
            marks: OpenBatches::none(),
            master,
            update,
            sharing: None,
            variables: None,
            estate: None,
            has_records,
        })
    }

    pub(super) fn tell_of_earlier_jobs(&self) {
        if self.plan.is_update() || self.plan.is_continued() {
            return;
        }
        // A batch that is named after this run is new, so no master is asked.
        for batch in self.plan.batches.iter().filter(|batch| !batch.as_str().ends_with(self.plan.record.short_id())) {
            let Ok(census) = Census::take_own(&self.master, batch) else { continue };
            census.notes(batch).iter().for_each(|note| (self.plan.show)(Event::People(note)));
            if census.holders().next().is_some() {
                (self.plan.show)(Event::AddsTo(batch));
            }
        }
    }

    fn upload_shared_inputs(&mut self) -> Result<(), Error> {
        let Plan { shared, options, record, newer_option, is_submitted: false, .. } = &mut self.plan else {
            return Ok(());
        };
        let Some(shared) = shared.take() else { return Ok(()) };
        self.sharing = Some(Sharing::begin(shared, &record.run, &mut self.master, options)?);
        // Directories among the inputs are a newer option, too.
        let any_job = Submit::new(ServiceName::run(), ServiceName::run(), Json::null());
        Ok(self.master.require(newer_option.or(options.newer_option(&any_job)))?)
    }

    pub(super) fn mark(&mut self) -> Result<(), Error> {
        let Plan { batches, record, mode, total, show, .. } = &self.plan;
        let mut values = Client::over(self.master.another());
        // A run that an earlier release has begun must end the mark of that release, which names no run.
        let has_plain_mark = |batch| {
            let mark = values.entry(&format!("{OPEN_PREFIX}{batch}"));
            mark.ok().flatten().is_some_and(|mark| mark.key.matches(':').count() == 1)
        };
        let is_earlier = *mode == Mode::Add && self.plan.is_continued() && batches.iter().any(has_plain_mark);
        match OpenBatches::begin(&self.master, batches, if is_earlier { "" } else { &record.run }, *total) {
            Ok(marks) => self.marks = marks,
            Err(error) if self.plan.is_update() => return Err(Error::Unmarked(Box::new(error))),
            Err(error) => show(Event::Unmarked(error)),
        }
        if let Some(former) = &record.former {
            for batch in batches {
                // If this fails, the batch says that it is incomplete.
                let _: Result<_, _> = values.delete(&format!("{OPEN_PREFIX}{batch}:{former}"));
            }
        }
        if let (Some(update), Mode::Update(_)) = (&self.update, mode) {
            update.forget_expired()?;
        }
        Ok(())
    }

    /// A run that waits for its results first waits for the predecessors, if their outputs decide what is kept.
    pub(super) fn fetch_earlier_jobs(&mut self) -> Result<(), Error> {
        if let (Some(update), Mode::Continue(keep) | Mode::Update(keep)) = (&mut self.update, self.plan.mode)
            && update.compare(keep)?
            && let (Some(after), Some(limit)) = (&self.plan.options.after, self.plan.wait)
        {
            (self.plan.show)(Event::AwaitsPredecessors);
            update.await_predecessors(after, limit.and_then(|limit| Instant::now().checked_add(limit)));
            update.compare(keep)?;
        }
        if let Some(update) = &mut self.update {
            update.caution.other_project = self.changes.other_project();
            if self.plan.is_attended {
                update.caution.list_running(&update.census)?;
            }
        }
        Ok(())
    }

    /// Compares the next job, and completes it with what is no part of its identity. Returns the job that is kept instead.
    pub(super) fn admit(&mut self, draft: &mut Draft) -> Result<Option<JobId>, Error> {
        let spec = draft.spec();
        if let Some(kept) = self.compare(draft, &spec) {
            return Ok(Some(kept));
        }
        draft.complete_setup(&self.plan);
        self.add_terminal(draft, &spec)?;
        self.inherit_checkpoint(draft)
    }

    /// Tells the worker of a command about the user's terminal, and where to find its inherited variables.
    fn add_terminal(&mut self, Draft { submit, options, .. }: &mut Draft, spec: &CommandSpec) -> Result<(), Error> {
        if let Some(inherited) = &self.plan.inherited {
            if self.variables.is_none() {
                let set = inherited.upload(&mut self.master)?;
                let holder = remote(&self.master, format!("/files/{set}"));
                // The first jobs may expire before the last one is submitted, and would take the set with them.
                let hold =
                    (self.plan.total != Some(1)).then(|| holder.hold(true).and_then(|()| Hold::renewing(holder)));
                self.variables = Some((set, hold.transpose()?));
            }
            options.variables = self.variables.as_ref().map(|(set, _)| set.clone());
            // Only a job with files has a pass, with which its worker fetches them.
            options.files.get_or_insert_with(for_long_output);
        }
        let (Some(survey), true) = (&mut self.plan.survey, is_shell(&submit.service, &submit.method)) else {
            return Ok(());
        };
        let terminal = survey.describe(spec);
        for line in survey.sbatch_warning(spec, self.plan.total == Some(1)).iter().flat_map(|text| text.lines()) {
            (self.plan.show)(Event::Explained(&line.replace(char::is_control, " ")));
        }
        let essential = Terminal { required: terminal.required.clone(), ..Terminal::default() };
        let add = |it: Terminal| if it == Terminal::default() { None } else { with_terminal(&submit.params, &it) };
        if let Some(params) = add(terminal).filter(has_room_for_files).or_else(|| add(essential)) {
            submit.params = params;
        }
        Ok(())
    }

    /// Gives the next job its identity. Returns the earlier job that is kept in its place.
    pub(super) fn compare(&mut self, draft: &mut Draft, spec: &CommandSpec) -> Option<JobId> {
        if let Some(job) = draft.done_by.take() {
            self.update.iter_mut().for_each(|update| update.comparison.keep(&job, draft.options.place()));
            return Some(job);
        }
        let shared = self.sharing.as_ref().map(|(sharing, _)| &sharing.shared).or(self.plan.shared.as_ref());
        let is_update = self.plan.is_update();
        let forgotten = self.plan.forgotten.find(draft, spec, shared, is_update);
        if !forgotten.is_empty() {
            (self.plan.show)(Event::Forgotten(&forgotten));
        }
        let Draft { submit, options, input, content, files, .. } = draft;
        if !self.has_records {
            return None;
        }
        if let Some(update) = &mut self.update {
            update.comparison.rescheduling.wanted = Some((submit.clone(), options.clone()));
        }
        let content = format!("{}{content}", self.plan.content);
        let identify = |submit: &_, spec: &_| Identity::of_command(spec, submit, options, input.as_deref(), &content);
        let own = identify(submit, spec);
        let mut versions = self.update.iter().flat_map(|update| update.comparison.with_other_command(own));
        let as_earlier = |job| self.other_outputs.identity(&mut self.master, job, (submit, spec), &identify);
        let identity = versions.find_map(as_earlier).unwrap_or(own);
        options.identity = own.to_name();
        self.changes.add(identity, files.as_ref(), self.update.as_mut().map(|update| &mut update.comparison));
        self.update.as_mut()?.comparison.find(identity, options.place())
    }

    fn name_changes(&self) {
        if let Some(update) = self.update.as_ref().filter(|update| !update.comparison.report.changed.is_empty()) {
            (self.plan.show)(Event::Changed(&update.comparison.report.changed));
        }
    }

    /// Says that the batch has all its jobs, except for `unsent` ones: see [`Update::finish`].
    pub(super) fn close(&mut self, unsent: usize) -> Result<UpdateReport, Error> {
        let mut report = UpdateReport::default();
        if let (Some(update), Some(batch)) = (&mut self.update, &self.plan.options.batch) {
            report = update.finish(&self.marks, unsent)?;
            (self.plan.show)(Event::Compared(batch, &report));
            if let Some(note) = update.comparison.rescheduling.note() {
                (self.plan.show)(Event::Explained(&note));
            }
        } else if let Err(error) = self.marks.close() {
            (self.plan.show)(Event::Unclosed(error));
        }
        if self.plan.again {
            match self.named.iter().try_for_each(|batch| discard_displaced(&self.master, batch)) {
                // Adding jobs to a batch needs fewer rights than editing it.
                Err(AskError::Refused(..)) if !self.plan.is_update() => {}
                discarded => discarded?,
            }
        }
        self.name_changes();
        // If this fails, the next update names no files.
        let _: Result<(), _> = self.changes.store();
        if unsent == 0 {
            self.named.iter().for_each(|batch| Census::await_part(&self.master, batch));
        }
        Ok(report)
    }
}
