//! A [`Transaction`] for the one job of `submit`, whose inputs are all shared, and whose outputs are
//! [named](NamedOutputs) by other rules than those of `each`.

use std::io;
use std::path::PathBuf;

use mutirao_files::TreePath;
use mutirao_files::listing::escape;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::{JobId, JobStatus, JobView, Json, MAX_JSON_BYTES, Submit, is_shell};

use super::{Decision, JobFiles, NamedOutputs, Opened, RepeatRefusal, Transaction};
use crate::connection::Connection;
use crate::engine::naming::name_in_job;
use crate::engine::{BatchPlan, Error, JobDraft};
use crate::files::incidental::named_paths;
use crate::files::inputs::InputFiles;
use crate::files::is_dash;
use crate::files::merge::JobToMerge;
use crate::files::outputs::JobOutputs;
use crate::files::saved::{OutputKind, SavedOutputs};

/// What the user has said about the job of `submit`.
#[derive(Clone, Copy, Default)]
pub struct SingleJob<'a> {
    /// The job's command line.
    pub line: &'a str,
    /// The paths of `--input`.
    pub inputs: &'a [PathBuf],
    pub outputs: NamedOutputs<'a>,
    /// As in [`JobFiles`].
    pub has_dependencies: bool,
    /// Whether the user has chosen the key, so that a master may already have the job.
    pub has_own_key: bool,
}

impl SingleJob<'_> {
    fn files(&self, inputs: Option<&InputFiles>) -> JobFiles {
        let is_input = |path: &&PathBuf| inputs.is_some_and(|inputs| inputs.has(path));
        JobFiles {
            line: self.line.to_owned(),
            outputs: self.outputs.files.to_vec(),
            in_place: self.outputs.files.iter().filter(is_input).cloned().collect(),
            has_dependencies: self.has_dependencies,
            ..JobFiles::default()
        }
    }
}

impl Transaction<Opened> {
    /// Like [`Transaction::examine`], for the job with this draft.
    pub fn examine_single(&mut self, job: &SingleJob<'_>, draft: &JobDraft) -> Result<bool, RepeatRefusal> {
        let Some((edits, inputs)) = self.edits.first().zip(draft.files.as_ref()) else { return Ok(false) };
        edits.set_shared_inputs(inputs, None, &self.saved);
        self.examine([(job.files(Some(inputs)), None)].into_iter())
    }

    /// Removes the batch's own outputs from the job's `inputs`, unless it reads them by a name in `params`.
    pub fn select_inputs(&self, job: &SingleJob<'_>, inputs: &mut InputFiles, params: &Json) -> io::Result<()> {
        let outputs = job.outputs.files.iter().map(|path| name_in_job(path));
        let outputs = Vec::from_iter(outputs.chain(self.merges().then(TreePath::default)));
        let named = inputs.exclude_saved_outputs(&self.saved).named(params, &outputs, &self.saved);
        inputs.add_named(named)
    }

    /// Starts the plan's run, and sets [`JobDraft::done_by`] if an earlier job has already made the edits.
    pub fn begin_single(self, plan: &BatchPlan, job: &SingleJob<'_>, draft: &mut JobDraft) -> io::Result<Transaction> {
        let inputs = draft.files.as_ref();
        if let Some((edits, inputs)) = self.edits.first().zip(inputs) {
            edits.set_shared_inputs(inputs, None, &self.saved);
        }
        let is_shared = !self.merges() && inputs.is_none() && draft.options.after.is_none();
        let transaction = self.begin_with(plan, inputs, &draft.content, is_shared)?;
        let files = job.files(inputs);
        if let Decision::Keep(earlier) = transaction.decide(&files, Ok(None))? {
            draft.done_by = Some(earlier);
            if !transaction.run.is_dry_run {
                transaction.close_records();
            }
        }
        Ok(transaction)
    }
}

impl Transaction {
    /// Uploads the job's inputs, and records where its files go. Returns the master to send it to.
    pub fn prepare_single(
        &self,
        plan: BatchPlan,
        job: &SingleJob<'_>,
        draft: &mut JobDraft,
    ) -> Result<Connection, Error> {
        let NamedOutputs { files, dir } = job.outputs;
        if self.merges() && !job.has_own_key {
            // A later command recognises the job of this merge by the start of its key.
            draft.submit.key = Some(plan.record.run.clone());
        }
        // The inputs have been read, so they do not include these directories.
        job.outputs.create_directories(&self.saved).map_err(Error::Files)?;
        draft.outputs = files.to_vec();
        let master = plan.prepare_one(draft, job.has_own_key)?;
        for path in files.iter().map(PathBuf::as_path).chain(dir) {
            self.saved.expect_output(path, job.inputs.iter().any(|input| name_in_job(input) == name_in_job(path)));
        }
        // The job has been compared with the earlier ones, and `--output` is not part of its identity.
        self.name_outputs(files, &mut draft.submit);
        if let (Some(_), Some(key)) = (&draft.options.batch, &draft.submit.key) {
            self.saved.expect_job(key, files, OutputKind::Named);
            self.saved.expect_job(key, &Vec::from_iter(dir.map(PathBuf::from)), OutputKind::Directory);
        }
        Ok(master)
    }

    /// Lists the wanted `files` in a command's parameters.
    fn name_outputs(&self, files: &[PathBuf], submit: &mut Submit) {
        let mut spec = CommandSpec::parse(&submit.params);
        if files.is_empty() || !is_shell(&submit.service, &submit.method) || !spec.is_object() {
            return;
        }
        let named = named_paths(&submit.params, true);
        let mut outputs = Vec::new();
        let mut without_directories = Vec::new();
        for path in files.iter().filter(|path| !is_dash(path)) {
            let name = name_in_job(path);
            // List the outputs whose parent directory the worker must not create in advance, because a `mkdir out` in
            // the command or its script would then fail. That is a risk if the command names the directory. It is also
            // one if the user created the local directory by hand, since such a script may call `mkdir` too.
            let is_expected = || named.contains(&name) || path.parent().is_some_and(|dir| self.saved.has_created(dir));
            if name.depth() > 1 && (named.iter().any(|dir| name.is_below(dir)) || !is_expected()) {
                without_directories.push(escape(&name));
            }
            outputs.push(escape(&name));
        }
        if !outputs.is_empty() {
            spec.optional_outputs = outputs;
        }
        if !without_directories.is_empty() {
            spec.without_directories = without_directories;
        }
        let params = spec.to_params();
        if params.as_str().len() <= MAX_JSON_BYTES {
            submit.params = params;
        }
    }

    /// Records that a master has accepted the job. That is all that is left to do for a detached one.
    pub fn on_single_accepted(&self, id: &JobId, job: &SingleJob<'_>) {
        self.on_accepted(0, id, job.outputs.files);
        if self.run.is_detached {
            self.close_records();
        } else {
            // The job's key may be the user's own, by which a later command could not recognise it.
            self.merges.iter().for_each(|merge| merge.postpone(id));
        }
    }

    /// Finishes the run without the job's files, because another run takes its place.
    pub fn abandon_single(&self) {
        self.close_records();
    }

    /// Merges and saves the files of the job that has ended as `view` says, and finishes the run. Returns whether its
    /// result was saved as the one named output.
    pub fn apply_single(&self, job: &SingleJob<'_>, view: &JobView, outputs: &JobOutputs) -> io::Result<bool> {
        self.on_accepted(0, &view.job_id, job.outputs.files);
        let saved = &self.saved.for_job(&view.job_id);
        let took_result = self.apply_to(&job.outputs, view, job.line, outputs, saved);
        if took_result.is_ok() {
            self.close_records();
            if view.status == JobStatus::Ok {
                saved.report_leftovers();
            }
        }
        saved.report();
        took_result
    }

    /// The part of [`Transaction::apply_single`] that a later command also does.
    pub(super) fn apply_to(
        &self,
        named: &NamedOutputs<'_>,
        view: &JobView,
        line: &str,
        outputs: &JobOutputs,
        saved: &SavedOutputs,
    ) -> io::Result<bool> {
        let job = JobToMerge { id: &view.job_id, is_ok: view.status == JobStatus::Ok, line, outputs };
        let mut took_result = false;
        self.apply_with(&job, named.files, saved, || named.save(view, outputs, saved).map(|it| took_result = it))?;
        if !job.is_ok {
            saved.postpone(job.id, named.files);
            named.save_directory(outputs, saved)?;
        }
        Ok(took_result)
    }

    /// Saves the `outputs` of a job that has not ended, which are its newest checkpoint, in the directory of `named`.
    pub fn save_checkpoint(&self, named: &NamedOutputs<'_>, job: &JobId, outputs: &JobOutputs) -> io::Result<()> {
        named.save_directory(outputs, &self.saved.for_job(job))
    }
}
