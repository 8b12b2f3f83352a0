//! The file options of `mutirao submit`, and the code that saves a job's outputs. An interrupted download resumes when
//! the command is run again.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};

use clap::Args;
use indicatif::{DecimalBytes, ProgressBar, ProgressFinish, ProgressStyle};
use mutirao_client::ask::{AskError, NodeReply};
use mutirao_client::command_result;
use mutirao_client::connection::Connection;
use mutirao_client::engine::checkpoints::CheckpointWarnings;
use mutirao_client::engine::naming::{name_in_job, nested_inputs};
use mutirao_client::engine::saving::{copy_result, copy_stream, left_behind_message, parent_warning, save_directory};
use mutirao_client::engine::scripts::InputPlacement;
use mutirao_client::files::datasets::JobDatasets;
use mutirao_client::files::edits::EditTracker;
use mutirao_client::files::inputs::{Exclusions, InputFiles, InputNaming};
use mutirao_client::files::merge::{JobToMerge, OutputMerge};
use mutirao_client::files::outputs::JobOutputs;
use mutirao_client::files::saved::{OutputKind, SavedOutputs};
use mutirao_client::files::{TRANSFER_OBSERVER, TransferObserver, is_dash, max_file_bytes, replace};
use mutirao_client::project::Project;
use mutirao_files::attached::{internal_outputs, requested_output};
use mutirao_files::local::with_path;
use mutirao_files::{TreeNode, TreePath};
use mutirao_wire::files::{LEFT_BEHIND_FIELD, PARAMS_FILE, RESULT_FILE, RESULT_IN_FILE};
use mutirao_wire::text::one_line;
use mutirao_wire::{Body, JobStatus, JobView, Json, Stream};

use super::project::{locate, locate_dataset};
use crate::cli::output::command_output::CommandOutput;
use crate::cli::path;
use crate::cli::software;

/// Installs the transfer observer, which prints notes and, on a terminal, a progress bar for each large file.
pub(crate) fn show_transfers() {
    TRANSFER_OBSERVER.get_or_init(|| TransferObserver {
        progress: |name, bytes| {
            let style = ProgressStyle::with_template("{msg} {wide_bar} {bytes}/{total_bytes}, {eta} left");
            let bar = ProgressBar::new(bytes).with_style(style.expect("the template is valid"));
            let bar = bar.with_message(one_line(name)).with_finish(ProgressFinish::AndClear);
            if bar.is_hidden() && software::SENDS_BUNDLE.load(Ordering::Relaxed) {
                let lines = software::ProgressLines::begin();
                let total = DecimalBytes(bytes);
                return Arc::new(move |at| {
                    lines.print_if_due(|| format!("{}: {} of {total}", bar.message(), DecimalBytes(at)))
                });
            }
            Arc::new(move |at| bar.set_position(at))
        },
        note: |text| eprintln!("note: {text}"),
        warning: |text| eprintln!("warning: {text}"),
    });
}

/// What is left out of the inputs.
#[derive(Args, Debug, Default)]
#[command(group = clap::ArgGroup::new("sent").arg("input").multiple(true))]
pub(crate) struct ExcludeArgs {
    /// Exclude matching files from input directories; same syntax as .gitignore and .mutiraoignore; can be repeated
    #[arg(long, value_name = "PATTERN", help_heading = "Files", requires = "sent")]
    pub(crate) exclude: Vec<String>,
}

impl ExcludeArgs {
    /// Builds the exclusion rules for input files. `output_dir` is the directory in which the command saves outputs.
    pub(crate) fn exclusions(
        &self,
        master: Connection,
        output_dir: Option<&Path>,
        project: Option<&Project>,
    ) -> Result<Exclusions, String> {
        let patterns = project.map_or_else(|| self.exclude.clone(), |project| project.patterns(&self.exclude));
        let mut exclusions = Exclusions::new(&patterns, output_dir).map_err(|error| format!("--exclude: {error}"))?;
        exclusions.project = project.map(|project| project.root.clone());
        let limit = LazyLock::new(move || max_file_bytes(&master).unwrap_or(u64::MAX));
        exclusions.max_bytes = Some(Arc::new(move || *limit));
        Ok(exclusions)
    }
}

/// The options of `mutirao submit` for files.
#[derive(Args, Debug, Default)]
pub(crate) struct SubmitFileArgs {
    /// Send this file or directory with the job; - for standard input; can be repeated. The input runs/a.csv arrives in
    /// the job's directory as a.csv, or as runs/a.csv if the command names that path. A service gets the path in its
    /// request
    #[arg(long, value_name = "FILE", help_heading = "Files", value_parser = path::parser(), conflicts_with = "redirect")]
    pub(crate) input: Vec<PathBuf>,

    /// Large read-only file or directory. A relative path is transferred and cached once per worker. An absolute path
    /// is read in place, and only workers that see the same files get the job; can be repeated
    #[arg(long, value_name = "PATH", help_heading = "Files", value_parser = crate::cli::path::parser(), group = "sent", conflicts_with = "redirect")]
    pub(crate) dataset: Vec<PathBuf>,

    #[command(flatten)]
    pub(crate) exclude: ExcludeArgs,

    /// Read PARAMS from this file; it may exceed 60 KiB
    #[arg(long, value_name = "FILE", help_heading = "Files", value_parser = path::parser(), conflicts_with_all = ["params", "command", "file", "redirect"])]
    params_file: Option<PathBuf>,

    /// Wait, then download this output file or directory; a job's only output can also be saved under a new name; - for
    /// standard output; can be repeated
    #[arg(short, long, value_name = "FILE", help_heading = "Files", value_parser = path::parser(), conflicts_with_all = ["file", "redirect"])]
    pub(super) output: Vec<PathBuf>,

    /// Wait, then download all outputs to this directory
    #[arg(long, value_name = "DIR", help_heading = "Files", value_parser = path::parser(), conflicts_with_all = ["file", "redirect"])]
    pub(super) output_dir: Option<PathBuf>,
}

/// Saves a job's outputs to the paths given by `--output` and `--output-dir`.
pub(crate) struct OutputSaver<'a> {
    pub(crate) files: &'a [PathBuf],
    pub(crate) dir: Option<&'a Path>,
    /// The paths in `files` that were also inputs of the job. `None` if they are not known locally, so that the job's
    /// master must be asked.
    pub(crate) inputs: Option<&'a [PathBuf]>,
    pub(crate) saved: &'a SavedOutputs,
    /// The edit tracker and the job's command line, if an `--update` job edits its inputs in place.
    pub(crate) edits: Option<(&'a EditTracker, &'a str)>,
    /// The merge of `--project`, and the job's command line.
    pub(crate) merge: Option<(&'a OutputMerge, &'a str)>,
}

impl SubmitFileArgs {
    pub(crate) fn saver<'a>(&'a self, saved: &'a SavedOutputs) -> OutputSaver<'a> {
        OutputSaver::new(&self.output, self.output_dir.as_deref(), saved)
    }

    /// Rewrites the paths for the root of the project, and adds that to the inputs.
    pub(super) fn move_to_root(&mut self, project: &Project) {
        self.output.retain(|path| !name_in_job(path).is_empty());
        let paths = self.input.iter_mut().chain(&mut self.output).chain(&mut self.output_dir);
        paths.for_each(|path| *path = locate(Some(project), path));
        self.dataset.iter_mut().for_each(|path| *path = locate_dataset(Some(project), path));
        self.input.push(".".into());
    }

    /// Whether these options give the job a private directory.
    pub(super) fn needs_private_directory(&self) -> bool {
        !self.input.is_empty() || self.dataset.iter().any(|path| path.is_relative()) || self.has_outputs()
    }

    /// Whether these options consume standard input.
    pub(super) fn reads_stdin(&self) -> bool {
        self.input.iter().chain(&self.params_file).any(|path| is_dash(path))
    }

    /// The paths of `--input` and `--output`.
    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        [&self.input[..], &self.output].concat()
    }

    /// Scans the paths of `--dataset`.
    pub(crate) fn datasets(&self) -> Result<JobDatasets, String> {
        JobDatasets::shared(&self.dataset).map_err(|error| format!("--dataset {error}"))
    }

    /// Finds the inputs of one job.
    pub(crate) fn inputs(
        &self,
        master: &Connection,
        params: &Json,
        project: Option<&Project>,
    ) -> io::Result<InputFiles> {
        let mut exclusions = self
            .exclude
            .exclusions(master.duplicate(), self.output_dir.as_deref(), project)
            .map_err(io::Error::other)?;
        if project.is_some() {
            self.dataset.iter().filter(|path| path.is_absolute()).for_each(|path| exclusions.leave_out(path));
            return InputFiles::with_datasets(&self.input, &self.dataset, InputNaming::AsTyped, &exclusions);
        }
        let InputPlacement { naming, misplaced } = InputPlacement::of(&self.input, params);
        if let Some(input) = misplaced {
            eprintln!("warning: {}", mutirao_batch::unsent::flattened_input_note(&input));
        }
        let mut inputs = InputFiles::with_datasets(&self.input, &self.dataset, naming, &exclusions)?;
        self.params_file.as_deref().map_or(Ok(()), |path| inputs.add_params(path))?;
        let is_named = self.input.iter().any(|path| path.file_name().is_some_and(|name| name == PARAMS_FILE));
        if is_named && matches!(params.as_str(), "null" | "{}") {
            inputs.use_params_file()?;
        }
        Ok(inputs)
    }

    /// The inputs that are placed at the top of the job's directory, without their parent directories.
    pub(super) fn flattened_inputs(&self, params: &Json) -> Vec<TreePath> {
        if InputPlacement::of(&self.input, params).naming == InputNaming::LastPart {
            nested_inputs(&self.input)
        } else {
            Vec::new()
        }
    }

    /// Whether the job transfers files, and therefore runs in its own directory.
    pub(crate) fn transfers_files(&self, inputs: &InputFiles) -> bool {
        !inputs.is_empty() || !self.input.is_empty() || self.has_outputs()
    }

    /// The files of `--output` that are among these inputs.
    pub(crate) fn outputs_among(&self, inputs: &InputFiles) -> Vec<PathBuf> {
        self.output.iter().filter(|path| inputs.has(path)).cloned().collect()
    }
}

impl<'a> OutputSaver<'a> {
    /// A saver for a job that neither edits nor merges, and whose inputs are not known locally.
    pub(crate) fn new(files: &'a [PathBuf], dir: Option<&'a Path>, saved: &'a SavedOutputs) -> OutputSaver<'a> {
        OutputSaver { files, dir, inputs: None, saved, edits: None, merge: None }
    }

    pub(crate) fn is_wanted(&self) -> bool {
        !self.files.is_empty() || self.dir.is_some() || self.merge.is_some()
    }

    /// Creates the output directories, so that bad paths are detected before the job runs.
    pub(super) fn check(&self) -> io::Result<()> {
        if let Some(path) = self.files.iter().find(|path| name_in_job(path).is_empty()) {
            return Err(with_path(path)(io::Error::other("expected the path of a file; --output-dir saves all files")));
        }
        let mut dirs = self.files.iter().filter_map(|path| path.parent()).chain(self.dir);
        dirs.try_for_each(|dir| self.saved.make_dir(dir).map_err(with_path(dir)))
    }

    /// Saves a finished job's outputs, and prints any output that was too long for its result. `render` builds the rest
    /// of the command's output, and is told whether the job's streams have already been printed.
    pub(crate) fn finish(
        &self,
        master: &Connection,
        outcome: Result<NodeReply, AskError>,
        json: bool,
        streamed: bool,
        render: impl FnOnce(Result<NodeReply, AskError>, bool) -> CommandOutput,
    ) -> CommandOutput {
        let job = match outcome.as_ref().map(|reply| &reply.message.body) {
            Ok(Body::JobAnswer(answer)) if answer.job.status.is_ended() => answer.job.clone(),
            Ok(Body::JobAnswer(answer)) if self.inputs.is_none() => {
                let saved = self.save_checkpoint(master, &answer.job);
                return render(outcome, streamed).with_errors(saved.err().map(|error| error.to_string()));
            }
            _ => return render(outcome, streamed),
        };
        let saver = OutputSaver { saved: &self.saved.for_job(&job.job_id), ..*self };
        mutirao_client::engine::terminal::TerminalWarnings::default().report(&job, master, super::progress::show);
        CheckpointWarnings::default().report(&job.job_id, job.result.as_ref(), super::progress::show);
        let outputs = JobOutputs::new(master, &job.job_id, job.result.as_ref(), Arc::default());
        let result = &outputs.result;
        if let (Some(warning), None) = (parent_warning(&job.job_id, result), self.merge) {
            eprintln!("warning: {warning}");
        }
        let is_long = result.as_str() == RESULT_IN_FILE;
        let is_cut = !streamed && command_result::truncation_note(result).is_some();
        let is_stored = || is_long || (is_cut && outputs.tree().is_ok_and(|tree| !tree.is_empty()));
        if !self.is_wanted() && (json || !is_stored()) {
            let mut shown = render(outcome, streamed);
            if result.member(LEFT_BEHIND_FIELD).is_some() {
                shown.err.extend(left_behind_message(&outputs).map(|text| format!("warning: {}\n", one_line(&text))));
            }
            return shown;
        }
        let mut shown = render(outcome, true);
        // Files that the worker could not deliver are only an error with `--output-dir`. With `--output` alone, the
        // user has named all wanted files.
        match left_behind_message(&outputs) {
            Some(_) if self.merge.is_some() => {}
            Some(text) if self.dir.is_some() => shown = shown.with_errors([text]),
            Some(text) => shown.err += &format!("warning: {}\n", one_line(&text)),
            None => {}
        }
        let saved = saver.save_and_record(&outputs, &job);
        if saved.is_ok() && job.status == JobStatus::Ok {
            saver.saved.report_leftovers();
        }
        saver.saved.report();
        let done = saved.and_then(|took_result| {
            let prints = !took_result && !self.files.iter().any(|path| is_dash(path));
            if json {
                return Ok(());
            }
            let has_streams = command_result::stream_tail(result, Stream::Err).is_some() && !streamed;
            if !prints || is_long || has_streams {
                shown.out.clear();
            }
            if has_streams {
                copy_stream(&outputs, Stream::Err, &mut io::stderr())?;
            } else if !is_long {
                return Ok(());
            }
            if prints { copy_result(&outputs, &mut io::stdout()) } else { Ok(()) }
        });
        shown.with_errors(done.err().filter(|error| error.kind() != ErrorKind::BrokenPipe).map(|it| it.to_string()))
    }

    /// Saves the newest checkpoint of a job that has not ended.
    fn save_checkpoint(&self, master: &Connection, job: &JobView) -> io::Result<()> {
        let Some(dir) = self.dir else { return Ok(()) };
        let outputs = JobOutputs::new(master, &job.job_id, None, Arc::default());
        match outputs.tree() {
            Ok(tree) if tree.is_empty() => {
                eprintln!("note: the job has saved no checkpoint yet; add --files to save its current files")
            }
            Ok(_) => self
                .check()
                .and_then(|()| outputs.save_all(dir, &TreePath::default(), &[], &self.saved.for_job(&job.job_id)))?,
            Err(error) => {
                eprintln!("note: nothing was saved: {error}; add --files to save the current files of a running job")
            }
        }
        Ok(())
    }

    /// Like [`OutputSaver::save`], but also records which inputs an `--update` job has edited in place.
    fn save_and_record(&self, outputs: &JobOutputs, job: &JobView) -> io::Result<bool> {
        let (edits, line) = self.edits.unzip();
        let is_ok = job.status == JobStatus::Ok;
        let mut took_result = false;
        edits.into_iter().for_each(|edits| edits.on_accepted(0, &job.job_id, false, self.saved));
        let is_saved = self.saved.saving(&job.job_id, if is_ok { self.files } else { &[] }, || {
            let edited = EditTracker::record(edits, (&job.job_id, line.unwrap_or_default()), self.saved, || {
                let edited = match self.merge {
                    Some((merge, line)) => {
                        merge.apply(&JobToMerge { id: &job.job_id, is_ok, line, outputs }, self.saved)?
                    }
                    None => is_ok.then(Vec::new),
                };
                if (edited.is_some() || !is_ok) && (self.dir.is_some() || !self.files.is_empty()) {
                    took_result = self.save(outputs, job)?;
                }
                Ok(edited)
            });
            Ok(edited?.is_some())
        })?;
        edits.into_iter().for_each(EditTracker::finish);
        if let Some((merge, _)) = self.merge {
            if is_saved {
                merge.settle(&job.job_id);
            }
            merge.finish();
        }
        Ok(took_result)
    }

    /// Saves the job's outputs. Returns `true` if the job did not write the `--output` file, and the job's result (for
    /// a command, its standard output) was saved there instead.
    pub(crate) fn save(&self, outputs: &JobOutputs, job: &JobView) -> io::Result<bool> {
        self.check()?;
        if job.status != JobStatus::Ok {
            self.saved.postpone(&job.job_id, self.files);
        }
        let tree = outputs.tree()?;
        let mut all = self.dir.map_or(Ok(()), |dir| outputs.save_all(dir, &TreePath::default(), &[], self.saved));
        // A failed job's output must not replace a good file.
        if job.status != JobStatus::Ok {
            return all.map(|()| false);
        }
        if let (Some(dir), Ok(())) = (self.dir, &all) {
            self.saved.settle(dir, OutputKind::Directory);
        }
        let mut found = Vec::new();
        let mut missing = Vec::new();
        for path in self.files {
            let name = requested_output(tree, &outputs.result, &name_in_job(path), self.files.len() == 1);
            match name.as_ref().and_then(|name| Some((name, tree.get(name)?))) {
                Some((name, _)) if outputs.save_over_link(name, path, self.saved)? => {}
                Some((name, TreeNode::File(file))) => {
                    outputs.prepare_parents(name, path, self.saved)?;
                    self.saved.clear_path(path, fs::Metadata::is_file)?;
                    found.push((path.clone(), *file));
                }
                Some((name, _)) if !is_dash(path) => all = all.and(save_directory(outputs, name, path, self.saved)),
                _ => missing.push(path),
            }
        }
        let saved = all.and(outputs.save(found, self.saved));
        let internal = internal_outputs(tree, &outputs.result);
        let own = Vec::from_iter(tree.files().filter(|(name, _)| !internal.contains(name)));
        let at_top = Vec::from_iter(own.iter().filter(|(name, _)| name.depth() == 1));
        let hint = own
            .first()
            .map(|(name, _)| format!("; the job wrote {name:?}, which --output-dir saves"))
            .unwrap_or_default();
        let path = match missing[..] {
            [] => return saved.map(|()| false),
            [path] if self.files.len() == 1 && at_top.len() <= 1 => path,
            _ => {
                let paths = Vec::from_iter(missing.iter().map(|path| path.display().to_string())).join(", ");
                let names = Vec::from_iter(own.iter().take(10).map(|(name, _)| format!("{name:?}"))).join(", ");
                let others = if names.is_empty() { names } else { format!(", only {names}") };
                return Err(io::Error::other(format!("{paths}: the job wrote no such file{others}")));
            }
        };
        // The requested file is missing, so another output may be saved in its place. That guess is harmless if the
        // destination is an empty file, a device or a pipe.
        let has_content = !is_dash(path) && path.metadata().is_ok_and(|it| it.len() > 0);
        let was_input = || self.inputs.map_or_else(|| outputs.had_as_input(path), |inputs| inputs.contains(path));
        // With `--update`, a file that this batch created earlier may be overwritten, unless the job produced nothing.
        let is_updated = self.saved.is_updating(path) && !(at_top.is_empty() && is_empty(&outputs.result));
        if has_content
            && !is_updated
            && (!own.is_empty() || is_empty(&outputs.result) || left_behind_message(outputs).is_some() || was_input())
        {
            let detail = format!("the job produced no such output; the file is unchanged{hint}");
            return Err(with_path(path)(io::Error::other(detail)));
        }
        if let [(name, file)] = at_top[..] {
            if !is_dash(path) {
                eprintln!(
                    "note: the job wrote no such file, so {} gets the job's only output file, {name:?}",
                    path.display()
                );
            }
            return saved.and(outputs.save(vec![(path.clone(), **file)], self.saved)).map(|()| false);
        }
        if !hint.is_empty() && !is_dash(path) {
            eprintln!(
                "warning: the job wrote no file with the --output name, so {} gets the job's standard output{hint}",
                path.display()
            );
        } else if command_result::stream_tail(&outputs.result, Stream::Out).is_some() && !is_dash(path) {
            let path = path.display();
            if is_empty(&outputs.result) {
                eprintln!("warning: the job wrote no file {path} and printed nothing, so that file is empty");
            } else {
                eprintln!("note: the job wrote no file {path}, so that file gets the job's standard output");
            }
        }
        let printed = match outputs.internal_output(Stream::Out.as_str())?.or(outputs.internal_output(RESULT_FILE)?) {
            Some(file) => outputs.save(vec![(path.clone(), file)], self.saved),
            None => replace(path, job.job_id.as_str(), self.saved, |out| copy_result(outputs, out)),
        };
        saved.and(printed).map(|()| true)
    }
}

/// Whether a command has printed nothing on standard output, or another service has no result.
fn is_empty(result: &Json) -> bool {
    command_result::stream_tail(result, Stream::Out).map_or(result.as_str() == "null", |(end, _)| end.is_empty())
}
