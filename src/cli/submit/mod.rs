//! `mutirao submit`: submits one job, or a file of jobs.

pub(super) mod after;
mod directory;
pub(super) mod files;
pub(super) mod hints;
pub(super) mod interruption;
pub(super) mod job_args;
pub(super) mod job_file;
mod outputs;
pub(super) mod progress;
pub(crate) mod project;
pub(super) mod table_args;
pub(super) mod work;

use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Args;
use mutirao_batch::fields::parse_key;
use mutirao_batch::inputs::Shell;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::advisor::{AdvisorOptions, JobAdvisor};
use mutirao_client::ask::{AskError, NodeReply, RequestChannel};
use mutirao_client::connection::Connection;
use mutirao_client::engine::command::CommandOptions;
use mutirao_client::engine::piped_input::has_piped_input;
use mutirao_client::engine::written_twice::WrittenTwice;
use mutirao_client::engine::{BatchPlan, DefaultBash, JobDraft, long_output_set, new_key, single};
use mutirao_client::files::edits::{EditCandidate, EditTracker};
use mutirao_client::files::inputs::InputFiles;
use mutirao_client::files::is_dash;
use mutirao_client::files::merge::OutputMerge;
use mutirao_client::files::naming::CommandNames;
use mutirao_client::files::saved::{OutputKind, SavedOutputs};
use mutirao_client::job_output::{Following, OutputWriter};
use mutirao_client::waiting::{JobWaiter, check_no_worker, rerun_note};
use mutirao_conventions::software;
use mutirao_files::attached::{OutputsSummary, WHOLE_DIRECTORY};
use mutirao_os::PROGRAM;
use mutirao_wire::batch::digest;
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::shell::{is_name_char, quoted_line, shell_word};
use mutirao_wire::{Address, BatchName, Body, JobAnswer, JobId, JobOutput, Json, Submit, Watch};

use crate::cli::batch::printer::print_report;
use crate::cli::node::option_source::{command_line, time_after_wait};
use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output::{self, CommandOutput, OutputStyle};
use crate::cli::{exit, make};
use files::SubmitFileArgs;
use job_args::{JobSettings, check_patterns, note_time_limit};
use progress::preview;
use work::{ServiceMethod, WaitLimit, parse_json};

/// Options of `mutirao submit`.
#[derive(Args, Debug)]
#[command(after_long_help = EXAMPLES)]
#[command(group = clap::ArgGroup::new("repeatable").args(["file", "update", "setup"]).multiple(true))]
#[command(mut_arg("connection_timeout", crate::cli::node_args::as_patience))]
pub(crate) struct SubmitArgs {
    /// Service and method to run; the method defaults to `run`. Omit it to run a command after --
    #[arg(value_name = "SERVICE.METHOD", required_unless_present_any = ["file", "command"])]
    pub(crate) target: Option<ServiceMethod>,

    /// Parameters: any JSON value [default: null]
    #[arg(value_name = "PARAMS", value_parser = parse_json)]
    pub(crate) params: Option<Json>,

    /// A command and its arguments, instead of PARAMS
    #[arg(value_name = "COMMAND", last = true, conflicts_with = "params")]
    pub(crate) command: Vec<String>,

    /// Shell to run the command in; pass the command as one quoted string
    #[arg(long, value_parser = work::shell_parser(), requires = "command", conflicts_with_all = ["params", "params_file", "file"])]
    shell: Option<Shell>,

    /// Working directory on the worker; . is the worker's own [default: the current directory]
    #[arg(long, value_name = "DIR", requires = "command",
          conflicts_with_all = ["input", "output", "output_dir", "dataset", "checkpoint", "setup_input", "params", "file"])]
    workdir: Option<String>,

    #[command(flatten)]
    pub(crate) to: ToArgs,

    #[arg(help = table_args::job_file_help())]
    #[arg(long, value_name = "FILE", value_parser = crate::cli::path::parser(), conflicts_with_all = ["target", "command", "key", "redirect"])]
    pub(crate) file: Option<PathBuf>,

    /// Resubmit every job in the file; includes those that an interrupted run already submitted or that --update would
    /// keep. With --setup, the setup starts in an empty directory
    #[arg(long, requires = "repeatable")]
    pub(crate) again: bool,

    /// Run at most this many jobs of the file's batch at a time; 0 means no limit
    #[arg(short, long, value_name = "COUNT", requires = "file", requires = "batch", conflicts_with_all = ["target", "command"])]
    jobs: Option<u64>,

    /// Only show what --update would keep, run and remove
    #[arg(long, requires = "update")]
    pub(crate) dry_run: bool,

    /// Skip invalid lines of the file and submit the others
    #[arg(long, conflicts_with = "target")]
    pub(crate) skip_bad: bool,

    #[command(flatten)]
    pub(crate) job: JobSettings,

    /// Idempotency key; jobs with the same key are submitted only once [default: a new key]
    #[arg(long, value_name = "KEY", value_parser = parse_key, conflicts_with = "update")]
    pub(crate) key: Option<String>,

    /// Wait for the jobs and print their results; with a value, wait at most this long
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true,
          default_missing_value = WaitLimit::FOR_EVER)]
    pub(crate) wait: Option<WaitLimit>,

    /// Cancel the job if the wait is interrupted, for example by Ctrl-C
    #[arg(long, requires = "wait", conflicts_with_all = ["file", "redirect"])]
    cancel_on_interrupt: bool,

    /// The command is a line of a recipe of `mutirao make`.
    #[arg(long, hide = true, requires = "workdir")]
    for_make: bool,

    /// The command is a line for the default shell, from Python's `Client.submit`.
    #[arg(long, hide = true, requires = "command")]
    as_line: bool,

    /// Follow a redirect from an overloaded master
    #[arg(long, conflicts_with = "environment")]
    pub(crate) redirect: bool,

    /// Print the raw JSON responses
    #[arg(long)]
    pub(crate) json: bool,

    #[command(flatten)]
    pub(crate) files: SubmitFileArgs,
}

const EXAMPLES: &str = "\
Examples:
  node submit --wait -- make -j4     passes on output and exit code
  node submit --project -- python3 fit.py
  node submit --input fit.py --output model.bin -- python3 fit.py
  node submit sleep.run '{\"ms\":500}'
  node submit --wait primes.count '{\"n\":100000}'
  node submit --wait -- tar cz /srv > srv.tgz
  node submit --shell bash -- 'make test-{1..3} &> log'
  node submit --key report-7 --attempts 5 reports.build '{\"month\":7}'
  node submit resize.run --input photo.jpg --output small.jpg
  node submit --file jobs.ndjson
  node submit --file jobs.ndjson --wait > results.ndjson
  node submit --file jobs.ndjson --batch july

If submitting a file is interrupted (Ctrl-C, kill -9, a lost connection), run
the same command again within 20 hours, with the same master.
It sends only the jobs that were not accepted yet; --again sends all of them.
After a complete run, the same command submits all jobs again. Equal lines are
separate jobs unless they have the same KEY.

With --file and --wait, standard output has one line of JSON for each job, in
order of completion: LINE, KEY if the file has one, JOB_ID, STATUS,
REASON, and RESULT byte for byte. The exit code is 1 if any job failed or
the output in its result is truncated.

Without --wait, the id and the status of the job are printed. With --wait, its
RESULT is printed; the id goes to standard error as soon as the job is accepted.
For NOK, BURIED and CANCELLED the exit code is 1 and standard error has the
reason. If the job has not finished within the time limit, the exit code is 6.

The output of shell.run arrives complete and unchanged, however long it is. If
it is read too slowly, the command pauses, for at most 5 minutes. While this
machine sleeps, the command continues; its last 32 MiB are kept. If output is
missing, standard error says so and the exit code is not 0.";

/// Submits the job or the file, and returns the exit code.
pub(crate) fn run(mut args: SubmitArgs) -> CliResult {
    let target = args.for_make.then(|| make::MakeTarget::target_or_exec(&mut args.command)).transpose();
    let target = target.map_err(|error| format!("cannot run the Makefile recipe: {error}"))?;
    if args.for_make {
        args.job.env.extend(make::makefile_exports());
    }
    args.take_assignments();
    if !args.dry_run {
        args.job.target_dependency_master(&mut args.to)?;
    }
    if args.target.as_ref().is_some_and(|target| !target.is_shell()) {
        args.job.expect_other_service();
    }
    args.job.find_project()?;
    args.job.complete(&mut args.files.input, &args.files.dataset).map_err(CommandError::usage)?;
    args.enter_project()?;
    check_patterns(&args.job.take).map_err(CommandError::usage)?;
    args.job.prepare_software(&args.command, &args.files.input)?;
    match &args.file {
        Some(file) => job_file::submit(&args, file),
        None => submit_one(&args, target.as_ref()),
    }
}

fn submit_one(args: &SubmitArgs, target: Option<&make::MakeTarget>) -> CliResult {
    let submit = args.submit().map_err(CommandError::usage)?;
    args.check_redirection()?;
    if !args.for_make {
        warn_of_mistakes(args);
    }
    if let Some(target) = &args.target
        && !target.is_shell()
    {
        hints::check_service(&args.to, target, args.params.is_some())?;
    }
    let mut plan = args.plan();
    let project = args.job.project.get();
    let mut saved = args.files.saved(&args.job, args.returns_files());
    // The records of merges and edits must not depend on the default shell, or an edit could be applied twice.
    let params = args.default_bash().params_in_sh(&submit.params);
    let below_root = project.map(|project| project.dir.to_string()).unwrap_or_default();
    let command = digest([params.as_str(), &below_root]);
    saved.merging_command = args.merges().then_some(command);
    saved.set_command(command, CommandNames::default());
    let saved = &saved;
    let line = &args.command.join(" ");
    let edits = args.edits(&params, saved);
    if args.merges() && plan.options.batch.is_none() {
        // Undoing a merge, or finishing it later, needs a batch.
        plan.options.batch = BatchName::new(format!("submit-{}", plan.record.short_id()));
        plan.batches.extend(plan.options.batch.clone());
    }
    let mut draft = draft(args, submit, &plan, saved)?;
    let among_inputs = draft.files.as_ref().map(|inputs| args.files.outputs_among(inputs)).unwrap_or_default();
    if let Some((edits, inputs)) = edits.as_ref().zip(draft.files.as_ref()) {
        let has_dependencies = draft.options.after.is_some() || args.files.dataset.iter().any(|it| it.is_absolute());
        let targets = among_inputs.clone();
        edits.set_shared_inputs(inputs, None, saved);
        if !args.dry_run {
            edits.start(&new_key(), draft.options.batch.as_ref());
        }
        let paths = Vec::new();
        let job =
            EditCandidate { number: 0, values: "", paths, line, project, targets, own_inputs: None, has_dependencies };
        draft.done_by = edits.already_applied_by(&job, saved)?;
    }
    if args.dry_run {
        return preview(plan, [Ok(draft)], args.json);
    }
    if let Some((edits, batch)) = edits.as_ref().zip(draft.options.batch.as_ref()) {
        let code = print_report(edits.report(batch.as_str()));
        if draft.done_by.is_some() {
            edits.finish();
            return Ok(code);
        }
    }
    let merge = args.merges().then(|| {
        let merge = OutputMerge::default();
        merge.start(&plan.record.run, draft.files.as_ref().unwrap_or(&InputFiles::default()), &draft.content, &[]);
        if let Some(project) = project {
            saved.files.set_project();
            merge.set_project(project);
        }
        merge
    });
    if let Some(batch) = &draft.options.batch {
        saved.files.start_run(
            batch,
            &plan.record.run,
            !args.merges() && draft.files.is_none() && draft.options.after.is_none(),
        );
    }
    if merge.is_some() && args.key.is_none() {
        // A later command recognises the job of this merge by the start of its key.
        draft.submit.key = Some(plan.record.run.clone());
    }
    // Create the output directories only now, so that they are not picked up as inputs.
    args.files.saver(saved).check()?;
    let mut master = plan.prepare_one(&mut draft, args.key.is_some())?;
    args.files.expect_outputs(&mut draft.submit, saved);
    if let (Some(_), Some(key)) = (&draft.options.batch, &draft.submit.key) {
        saved.expect_job(key, &args.files.output, OutputKind::Named);
        saved.expect_job(key, args.files.output_dir.as_slice(), OutputKind::Directory);
    }
    // A preempted job continues from its checkpoint, so the output of each attempt continues that of the one before.
    let is_resumed = draft.options.preemptible && draft.options.checkpoint.is_some();
    let following = if draft.options.retry_on_exit || is_resumed { Following::EveryAttempt } else { Following::NewJob };
    let mut printed = OutputWriter::to_standard_streams(following);
    if args.cancel_on_interrupt {
        let watched = interruption::cancel_on_interrupt(
            master.duplicate(),
            draft.submit.key.clone().unwrap_or_default(),
            target.cloned(),
        );
        watched.map_err(|error| format!("cannot handle signals, so nothing was submitted: {error}"))?;
    } else if let (Some(batch), Some(_)) = (&draft.options.batch, &merge) {
        interruption::warn_on_interrupt(format!("{PROGRAM} batch results {batch} --wait"))?;
    } else if args.files.has_outputs() {
        let remedy = format!(
            "{PROGRAM} job show --key {} --wait{}",
            shell_word(draft.submit.key.as_deref().unwrap_or_default()),
            args.files.output_options()
        );
        interruption::warn_on_interrupt(remedy)?;
    } else if args.wait.is_some() && !args.for_make {
        let key = shell_word(draft.submit.key.as_deref().unwrap_or_default());
        interruption::say_on_interrupt(format!(
            "the job keeps running; to cancel it: {PROGRAM} job cancel --key {key}"
        ))?;
    }
    let outcome = send(args, &draft, merge.as_ref(), &mut master, &mut printed);
    interruption::yield_to_signal_thread();
    if args.time_limit().is_some() && mutirao_wire::command::CommandSummary::of(&draft.submit.params).specifies_dir {
        mutirao_client::engine::terminal::refresh_project();
    }
    let signal = target.and_then(|target| target.finish(outcome.as_ref().ok().and_then(result_of)));
    if let (Ok(_), Some(batch)) = (&outcome, &draft.options.batch) {
        mutirao_client::batches::BatchSummary::await_propagation(&master, batch);
    }
    if let Ok(reply) = &outcome {
        printed.fetch_rest(&master, reply);
    }
    let errors = printed.finish(outcome.as_ref().ok());
    if let Ok(reply) = &outcome
        && let Body::JobAnswer(answer) = &reply.message.body
        && let Some(note) = rerun_note(&mut master, &answer.job)
    {
        eprintln!("{note}");
    }
    let edits = if among_inputs.is_empty() && merge.is_none() {
        None
    } else {
        edits.as_ref().map(|edits| (edits, line.as_str()))
    };
    let saving = files::OutputSaver {
        inputs: Some(&among_inputs),
        edits,
        merge: merge.as_ref().map(|merge| (merge, line.as_str())),
        ..args.files.saver(saved)
    };
    let has_ended = |reply: &NodeReply| matches!(&reply.message.body, Body::JobAnswer(it) if it.job.status.is_ended());
    let is_unfinished = outcome.as_ref().is_ok_and(|reply| !has_ended(reply));
    let summary = outcome.as_ref().ok().and_then(result_of).and_then(OutputsSummary::from_result);
    let has_left_files = !saving.is_wanted() && summary.is_some_and(|files| files.count > 0);
    let rest = |outcome, streamed| format_result(args, outcome, streamed);
    let shown = match args.time_limit() {
        Some(_) => saving.finish(&master, outcome, args.json, printed.has_output(), rest),
        None => rest(outcome, false),
    };
    let mut code = shown.with_errors(errors).print();
    if let (Some(merge), Some(batch)) = (&merge, &draft.options.batch) {
        let merged = print_report(merge.report(batch.as_str()));
        code = if code == exit::OK { merged } else { code };
        if is_unfinished {
            eprintln!("to merge the job's changes later: {PROGRAM} batch results {batch} --wait");
        }
    }
    if has_left_files && let Some(batch) = &draft.options.batch {
        eprintln!(
            "note: the job's files are kept with its batch; to save them: {PROGRAM} batch results {batch} --output-dir DIR"
        );
    }
    if let Some(signal) = signal {
        make::die_of(signal);
    }
    Ok(code)
}

fn result_of(reply: &NodeReply) -> Option<&Json> {
    let Body::JobAnswer(answer) = &reply.message.body else { return None };
    answer.job.result.as_ref()
}

fn warn_of_mistakes(args: &SubmitArgs) {
    if let (Some(time), Some(params)) = (time_after_wait(&command_line()), &args.params)
        && params.as_str() == time
    {
        eprintln!("note: `{time}` is sent as PARAMS, and --wait has no time limit; to set one, write --wait={time}");
    }
    if args.shell.is_none()
        && !args.as_line
        && let Some(note) = hints::missing_shell(&args.command)
    {
        eprintln!("note: {note}");
    }
}

/// Builds the job draft, checking its paths and collecting its inputs.
fn draft(args: &SubmitArgs, submit: Submit, plan: &BatchPlan, saved: &SavedOutputs) -> CliResult<JobDraft> {
    if !args.dry_run {
        WrittenTwice::find(&args.to.open(), &plan.options, &args.files.paths()).check(&submit.params)?;
    }
    let datasets = args.files.datasets()?;
    let mut inputs = args.files.inputs(&args.to.open(), &submit.params, args.job.project.get())?;
    let mut spec = CommandSpec::parse(&submit.params);
    let mut project = args.job.project.jobs(&inputs, args.job.bundle.as_deref(), &args.to);
    spec.project = project.as_mut().map(|project| project.spec_for(&spec, &args.job.env)).transpose()?;
    let params = if spec.project.is_some() { &spec.to_params() } else { &submit.params };
    args.files.leave_out_saved(&mut inputs, params, saved)?;
    // `--update` pairs each job with its earlier version by its `input` label. Use an empty label, so that this single
    // job always matches.
    let mut draft = JobDraft { input: Some(String::new()), ..JobDraft::new(submit, plan.options.clone()) };
    let command = CommandOptions {
        inherited: args.job.inherited.as_ref(),
        checkpoints: &args.job.table.checkpoints,
        datasets: Some(&datasets),
        conda: args.job.bundle.as_deref(),
        project: spec.project.as_ref(),
        has_files: args.files.transfers_files(&inputs),
        ..CommandOptions::default()
    };
    command.apply(&mut draft.submit, &mut draft.options).map_err(CommandError::usage)?;
    if let Some(bundle) = &args.job.bundle {
        bundle.send_with(&mut inputs)?;
    }
    let are_sent = args.files.transfers_files(&inputs);
    if plan.options.batch.is_some() && (are_sent || plan.options.after.is_some()) {
        draft.content = inputs.digest();
    }
    // Without a file set of its own, a job with a setup runs in a directory from which nothing is collected.
    let collects_files = args.job.has_setup() && args.has_private_directory() && draft.options.after.is_none();
    draft.files = (are_sent || collects_files).then_some(inputs);
    if args.is_shell() && plan.wait.is_none() {
        // Nobody is streaming the output, so store it in full: a dependent job would fail on truncated output.
        draft.options.files.get_or_insert_with(long_output_set);
    }
    Ok(draft)
}

impl SubmitArgs {
    /// Turns the `NAME=VALUE` words before the program into variables, as a shell does. They override `--env`.
    fn take_assignments(&mut self) {
        let is_name = |name: &str| name.starts_with(|it: char| !it.is_ascii_digit()) && name.chars().all(is_name_char);
        // The last word is the program, or the line for `--shell`.
        while let [first, _, ..] = &self.command[..]
            && let Some((name, value)) = first.split_once('=')
            && is_name(name)
        {
            self.job.env.push((name.to_owned(), value.to_owned()));
            self.command.remove(0);
        }
    }

    /// With `--project`, changes to the root, and rewrites the typed paths for it.
    fn enter_project(&mut self) -> CliResult<()> {
        let Some(project) = self.job.project.get() else { return Ok(()) };
        if self.command.is_empty() {
            let hint = format!("for many commands, use `{PROGRAM} each --project`");
            return Err(CommandError::usage("--project needs a command after `--`").with_hint(hint));
        }
        self.files.move_to_root(project);
        for path in &mut self.job.table.checkpoints {
            *path = project.at_root(path.as_ref()).to_string_lossy().into_owned();
        }
        let checkpoint = &mut self.job.table.job.options.checkpoint;
        *checkpoint = self.job.table.checkpoints.first().cloned().or(checkpoint.take());
        Ok(self.job.project.enter()?)
    }

    fn plan(&self) -> BatchPlan {
        let mut plan =
            self.job.plan(&self.to, self.again, !self.files.input.is_empty() || !self.files.dataset.is_empty());
        plan.unsent_files.outputs.clone_from(&self.files.output);
        plan.survey.iter_mut().for_each(|survey| survey.refuses_copy = self.for_make || self.workdir.is_none());
        plan.has_default_dir = self.has_default_dir();
        let reads_stdin = self.files.reads_stdin() || self.file.as_deref().is_some_and(is_dash);
        plan.withholds_input = !reads_stdin && has_piped_input();
        plan.wait = self.time_limit();
        plan.default_bash = self.default_bash();
        plan.max_running = self.jobs;
        plan.stores_limit = self.jobs.is_some();
        plan
    }

    /// Opens the record of input files that earlier `--update` runs of this command edited in place. `None` if this
    /// command cannot edit its inputs.
    fn edits(&self, params: &Json, saved: &SavedOutputs) -> Option<EditTracker> {
        let batch = self.job.options().batch?.to_string();
        let command = saved.merging_command.unwrap_or_else(|| digest([params.as_str(), &batch]));
        let has_outputs = !self.files.output.is_empty() || saved.merging_command.is_some();
        let may_edit = self.job.update && !self.files.input.is_empty() && has_outputs;
        may_edit.then(|| EditTracker::open(command, Some(batch), self.again, (!self.dry_run).then_some(saved)))
    }

    /// The settings for waiting for the job, with the time limit counted from now.
    fn waiter<'a>(&self, print: &'a mut dyn FnMut(&JobOutput), pause: &'a mut dyn FnMut(Duration)) -> JobWaiter<'a> {
        // Don't stream output that may be saved to a file. It is fetched afterwards.
        let output = if self.is_shell() && !self.files.has_outputs() { Watch::Bytes } else { Watch::No };
        let until = self.time_limit().flatten().map(|wait| Instant::now() + wait);
        let notify = |text: &str| eprintln!("{text}");
        JobWaiter { until, output, print, on_accepted: None, pause, notify, reports_running: !self.for_make }
    }

    /// Builds the job from the arguments. The error names the invalid argument.
    fn submit(&self) -> Result<Submit, String> {
        let target = &self.target().ok_or("SERVICE.METHOD is missing")?;
        let params = match (&self.params, self.command.as_slice()) {
            (Some(params), _) => params.clone(),
            (None, []) => Json::null(),
            (None, command) if target.is_shell() => {
                let mut spec = CommandSpec::new(self.in_shell(command)?);
                spec.dir = self.directory()?;
                spec.outputs.extend(self.merges().then(|| WHOLE_DIRECTORY.to_owned()));
                spec.to_params()
            }
            (None, _) => {
                return Err("only shell.run takes a command after `--`; expected PARAMS, a JSON value".to_owned());
            }
        };
        let mut submit = Submit {
            params,
            // The key makes it safe to submit the job again after a lost connection.
            key: Some(self.key.clone().unwrap_or_else(new_key)),
            follow: self.redirect,
            ..self.job.defaults(target)
        };
        // Apply `--env` and `--setup` now, because they affect which input files are collected. The other options
        // depend on the inputs, so `draft` applies them later.
        let setup = self.job.setup(self.shell.unwrap_or_else(work::default_shell));
        let command = CommandOptions { env: &self.job.env, setup: setup.as_ref(), ..CommandOptions::default() };
        command.apply(&mut submit, &mut self.job.options())?;
        Ok(submit)
    }

    /// `None` if the command does not wait for the job, and `Some(None)` if it waits without a limit.
    fn time_limit(&self) -> Option<Option<Duration>> {
        self.wait.map(|wait| wait.0).or((self.files.has_outputs() || self.job.project.get().is_some()).then_some(None))
    }

    fn is_shell(&self) -> bool {
        self.target().is_some_and(|target| target.is_shell())
    }

    fn target(&self) -> Option<ServiceMethod> {
        self.target.clone().or_else(|| "shell.run".parse().ok().filter(|_| !self.command.is_empty()))
    }

    /// The setup of a job file runs in `sh`, like the file's own lines.
    fn default_bash(&self) -> DefaultBash {
        let is_default = self.shell.is_none() && self.file.is_none() && work::default_shell() == Shell::Bash;
        DefaultBash { command: is_default && self.as_line, setup: is_default && self.job.has_setup() }
    }

    /// Wraps the command in a shell, if `--shell` is given, or the command is a line or an inherited shell function.
    fn in_shell(&self, command: &[String]) -> Result<Vec<String>, String> {
        let is_function = self.job.inherited.as_ref().is_some_and(|inherited| inherited.has_function(&command[0]));
        let implied = is_function.then_some(Shell::Bash).or(self.as_line.then(work::default_shell));
        let Some(shell) = self.shell.or(implied) else { return Ok(command.to_vec()) };
        let line = match command {
            [line] => line.clone(),
            _ if shell == Shell::Cmd => return Err("--shell cmd takes the command as one argument".to_owned()),
            // Quote the words, because the user's own shell has already expanded them.
            words => quoted_line(words),
        };
        Ok(shell.words().iter().map(|word| (*word).to_owned()).chain([line]).collect())
    }
}

/// Submits the job and prints the master's notes about it. Afterwards, `master` points to the master that has the job.
fn send(
    args: &SubmitArgs,
    draft: &JobDraft,
    merge: Option<&OutputMerge>,
    master: &mut Connection,
    printed: &mut OutputWriter,
) -> Result<NodeReply, AskError> {
    let waits = args.time_limit().is_some();
    let mut open = |address: &Address| {
        let mut connection = args.to.open();
        connection.switch_to(address);
        Box::new(connection) as Box<dyn RequestChannel>
    };
    let note_limit = |master: &mut Connection, id: &JobId| {
        if args.is_shell() && draft.submit.timeout.is_none() {
            note_time_limit(master, id);
        }
    };
    let advise = |master: &Connection, id: &JobId| {
        let has_software = args.job.project.get().is_some()
            || software::is_needed(&mutirao_wire::Needs::for_job(&draft.submit, Some(&draft.options)))
            || software::runs_default_python(&draft.submit.params);
        // A job that ends quickly needs no note about neighbours, and is not slowed down by asking.
        let delay = (!has_software).then_some(Duration::from_secs(1));
        JobAdvisor::start(master, id, AdvisorOptions { delay, ..args.job.advisor_options() }, |note| {
            eprintln!("{note}")
        })
    };
    let mut advisors = Vec::new();
    let mut on_accepted = |id: &JobId, master: &Address| {
        if args.for_make {
            return;
        }
        // Standard output is reserved for the result.
        eprintln!("job {id}");
        merge.iter().for_each(|merge| merge.postpone(id));
        note_limit(&mut args.to.open_at(master), id);
        advisors.extend(advise(&args.to.open_at(master), id));
    };
    let mut print = |output: &JobOutput| printed.write(output);
    let mut pause = sleep;
    let mut waiting = JobWaiter { on_accepted: Some(&mut on_accepted), ..args.waiter(&mut print, &mut pause) };
    let (other, reply) = single::send(draft, master, &mut open, &mut waiting, waits)?;
    if let Some(other) = other {
        master.switch_to(other.address());
    }
    if !waits && let Body::JobAnswer(answer) = &reply.message.body {
        if let Some(note) = check_no_worker(master, &answer.job.job_id) {
            eprintln!("note: {note}");
        }
        note_limit(master, &answer.job.job_id);
        advisors.extend(advise(master, &answer.job.job_id));
    }
    Ok(reply)
}

fn format_result(args: &SubmitArgs, outcome: Result<NodeReply, AskError>, streamed: bool) -> CommandOutput {
    let style = OutputStyle::for_stdout(args.json);
    let (line, answer) = match outcome.and_then(|reply| reply.read::<JobAnswer>(&args.to.to)) {
        Ok(read) => read,
        Err(error) => return CommandOutput::error(error),
    };
    if args.time_limit().is_some() {
        let mut shown = command_output::job(&answer, &line, style, args.is_shell(), streamed);
        if args.is_shell() && shown.code != exit::OK {
            let moved = args.submit().map(|submit| args.files.flattened_inputs(&submit.params)).unwrap_or_default();
            let note = mutirao_batch::unsent::unsent_note(
                answer.job.result.as_ref(),
                answer.job.reason.as_deref(),
                &moved,
                args.job.project.get(),
            );
            shown.err.extend(note.map(|note| note + "\n"));
        }
        if args.has_default_dir() && answer.codes.cause() == Cause::NoDirectory {
            shown.err += "note: if the command needs none of your files, add `--workdir .`\n";
        }
        return shown;
    }
    // Without `--wait`, the command succeeds as soon as the job is accepted.
    let text = if args.json { style.value(&line) } else { command_output::status_line(&answer, style.terminal) };
    CommandOutput::line(text, exit::OK)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use mutirao_testing::scripted::{ScriptStep, ScriptedNode, redirect};
    use mutirao_wire::{ErrorAnswer, ErrorCode, JobAnswer, JobStatus, JobTask, JobView};

    use super::*;
    use crate::cli::output::command_output::tests::job;

    #[derive(Parser, Debug)]
    struct SubmitCommandLine {
        #[command(flatten)]
        submit: SubmitArgs,
    }

    fn parsed(words: &[&str]) -> Result<SubmitArgs, clap::Error> {
        SubmitCommandLine::try_parse_from(["submit"].iter().chain(words)).map(|line| line.submit)
    }

    fn args(words: &[&str]) -> SubmitArgs {
        parsed(words).unwrap_or_else(|error| panic!("{words:?}: {error}"))
    }

    fn params_without_dir(args: &SubmitArgs) -> String {
        let mut spec = CommandSpec::parse(&args.submit().unwrap().params);
        spec.dir = None;
        spec.to_params().to_string()
    }

    fn answer(status: JobStatus, result: Option<&str>) -> ScriptStep {
        let job = JobView { result: result.and_then(Json::new), ..job(status) };
        ScriptStep::Answer(Body::JobAnswer(Box::new(JobAnswer {
            task: JobTask::Submit,
            duplicate: false,
            job,
            codes: Default::default(),
        })))
    }

    /// Runs the command against a scripted node. Returns the outcome and the SUBMITs that were sent.
    fn run(words: &[&str], steps: impl IntoIterator<Item = ScriptStep>) -> (CommandOutput, Vec<Submit>) {
        let args = args(words);
        let script = ScriptedNode::new("127.0.0.1:9101", steps);
        let submit = args.submit().unwrap();
        let mut open = |address: &Address| Box::new(script.at(address)) as Box<dyn RequestChannel>;
        let outcome = single::send(
            &JobDraft::new(submit, args.job.options()),
            &mut script.at(&args.to.to),
            &mut open,
            &mut args.waiter(&mut |_| {}, &mut |_| {}),
            args.time_limit().is_some(),
        )
        .map(|(_, reply)| reply);
        let sent = script.requests().into_iter().filter_map(|body| body.as_submit().cloned());
        (format_result(&args, outcome, false), sent.collect())
    }

    #[test]
    fn options_become_the_fields_of_the_job() {
        let words = [
            "--priority",
            "9",
            "--delay",
            "1m",
            "--timeout",
            "2",
            "--attempts",
            "5",
            "--key",
            "k",
            "--redirect",
            "a.b",
            "[1]",
        ];
        let submit = args(&words).submit().unwrap();
        assert_eq!((submit.service.as_str(), submit.method.as_str(), submit.params.as_str()), ("a", "b", "[1]"));
        assert_eq!(
            (submit.priority, submit.delay, submit.timeout),
            (9, Duration::from_secs(60), Some(Duration::from_secs(2)))
        );
        assert_eq!((submit.attempts, submit.key.as_deref(), submit.follow), (Some(5), Some("k"), true));
        let plain = args(&["a"]).submit().unwrap();
        assert_eq!((plain.method.as_str(), plain.params.as_str(), plain.priority), ("run", "null", 4));
        assert_eq!((plain.timeout, plain.attempts, plain.wait), (None, None, None));
    }

    #[test]
    fn a_command_runs_in_the_current_directory_or_returns_its_files() {
        let here = std::env::current_dir().unwrap();
        for (line, dir, is_merged) in [
            ("--wait -- ls", here.to_str(), false),
            ("-- sh -c echo>a", here.to_str(), false),
            ("--wait -- echo a", None, false),
            ("--workdir . -- ls", Some("."), false),
            ("--wait --input a -- ls", None, true),
            ("--wait --setup make -- ls", None, true),
            ("--wait --after b -- ls", None, true),
            ("--wait --checkpoint state -- ls", None, true),
            ("--wait --input a --output b -- ls", None, false),
            ("--wait --input a --batch b -- ls", None, false),
            ("--input a -- ls", None, false),
        ] {
            let spec = CommandSpec::parse(&args(&Vec::from_iter(line.split(' '))).submit().unwrap().params);
            assert_eq!((spec.dir.as_deref(), spec.outputs == [WHOLE_DIRECTORY]), (dir, is_merged), "{line}");
        }
    }

    #[test]
    fn every_job_gets_a_unique_key() {
        let key = || args(&["a"]).submit().unwrap().key.unwrap();
        let one = key();
        let other = key();
        assert!(one != other && one.len() == 36 && one.as_bytes()[14] == b'4', "{one}");
    }

    #[test]
    fn bad_arguments_are_refused_with_what_was_expected() {
        for (words, what) in [
            (&["a", "{\"n\":x}"][..], "not JSON: expected value at column 6"),
            (&["a.b.c"], "SERVICE.METHOD"),
            (&["--priority", "10", "a"], "from 0 to 9"),
            (&["--attempts", "0", "a"], "from 1 to 100"),
            (&["--delay", "31days", "a"], "expected seconds"),
            (&["--delay", "721h", "a"], "0 to 30 days"),
            (&["--timeout", "0", "a"], "1 ms to 365 days"),
            (&["--key", "", "a"], "1 to 128 bytes"),
            (&["--to", "91010", "a"], "port"),
            (&[], "SERVICE.METHOD"),
            (&["--file", "f", "a"], "cannot be used with"),
            (&["--file", "f", "--redirect"], "cannot be used with"),
            (&["--skip-bad", "a"], "cannot be used with"),
        ] {
            let error = parsed(words).unwrap_err().to_string();
            assert!(error.contains(what), "{words:?}: {error}");
        }
        assert!(args(&["sleep.run", "--", "ls"]).submit().unwrap_err().contains("shell.run"));
    }

    #[test]
    fn assignments_before_the_program_become_its_variables() {
        for (line, expected) in [
            ("--env X=0 -- X=1 _y=a=b make Z=2", r#"{"command":["make","Z=2"],"env":{"X":"1","_y":"a=b"}}"#),
            ("-- ./a=b c", r#"{"command":["./a=b","c"]}"#),
            ("-- 1=2 c", r#"{"command":["1=2","c"]}"#),
            ("--shell sh -- X= ls -l", r#"{"command":["sh","-c","ls -l"],"env":{"X":""}}"#),
            ("--shell sh -- X=1;ls", r#"{"command":["sh","-c","X=1;ls"]}"#),
        ] {
            let mut args = args(&Vec::from_iter(line.split(' ')));
            args.take_assignments();
            assert_eq!(params_without_dir(&args), expected, "{line}");
        }
    }

    #[test]
    fn a_command_follows_two_dashes_and_keeps_its_own_options() {
        let args = args(&["--wait", "shell.run", "--", "ls", "--all", "-l"]);
        assert_eq!(args.wait, Some(WaitLimit(None)));
        assert_eq!(params_without_dir(&args), r#"{"command":["ls","--all","-l"]}"#);
        let in_bash = |words: &[&str]| params_without_dir(&self::args(&[&["--shell", "bash", "--"], words].concat()));
        assert_eq!(in_bash(&["a | b"]).as_str(), r#"{"command":["bash","-c","a | b"]}"#);
        assert_eq!(in_bash(&["echo", "$a"]).as_str(), r#"{"command":["bash","-c","echo '$a'"]}"#);
        assert!(parsed(&["shell.run", "{}", "--", "ls"]).is_err(), "one or the other");
    }

    #[test]
    fn without_waiting_an_accepted_job_is_shown_by_id_and_status() {
        let (shown, sent) = run(&["a"], [answer(JobStatus::Queued, None)]);
        assert_eq!((shown.out.as_str(), shown.code), ("a-1-1 QUEUED\n", exit::OK));
        assert_eq!((sent[0].wait, sent[0].output), (None, Watch::No));
    }

    #[test]
    fn a_submission_is_retried_with_the_same_key_after_a_lost_answer() {
        let (shown, sent) =
            run(&["a"], [ScriptStep::Close, ScriptStep::Refuse, ScriptStep::Close, answer(JobStatus::Queued, None)]);
        assert_eq!((shown.code, sent.len()), (exit::OK, 3));
        assert!(sent.iter().all(|submit| submit.key == sent[0].key));
        let (shown, sent) = run(&["a"], (0..500).map(|_| ScriptStep::Close));
        assert_eq!(shown.code, exit::FAILURE);
        let caveat = format!("may have been accepted: ask for it with the key `{}`", sent[0].key.as_ref().unwrap());
        assert!(shown.err.contains("closed the connection") && shown.err.contains(&caveat), "{}", shown.err);
    }

    #[test]
    fn waiting_prints_the_result_or_the_reason() {
        let (shown, sent) = run(&["--wait=5", "a"], [answer(JobStatus::Ok, Some("[7]"))]);
        assert_eq!((shown.out.as_str(), shown.code), ("[7]\n", exit::OK));
        assert!(sent[0].wait.is_some_and(|wait| wait <= Duration::from_secs(5)) && sent[0].output == Watch::No);
        let (shown, sent) = run(&["--wait", "shell.run", "--", "x"], [answer(JobStatus::Nok, Some(r#"{"EXIT":3}"#))]);
        assert_eq!((shown.code, shown.err.as_str(), sent[0].output), (3, "", Watch::Bytes));
        let (shown, _) = run(&["--wait=0", "a"], [answer(JobStatus::Running, None)]);
        assert_eq!(shown.code, exit::UNFINISHED);
    }

    #[test]
    fn an_overloaded_master_redirects_a_client_that_allows_it() {
        let (shown, sent) = run(&["--redirect", "a"], [redirect("b:1", 1), answer(JobStatus::Queued, None)]);
        assert_eq!(shown.code, exit::OK);
        assert_eq!(sent.iter().map(|submit| submit.hops).collect::<Vec<_>>(), [0, 1]);
    }

    #[test]
    fn a_refusal_is_one_sentence_on_standard_error() {
        let full = ErrorAnswer::new("SUBMIT", ErrorCode::QueueFull, "the queue holds 5 jobs");
        let (shown, sent) = run(&["a"], [ScriptStep::Answer(Body::Error(Box::new(full)))]);
        assert_eq!((shown.code, sent.len()), (exit::FAILURE, 1));
        assert!(shown.err.ends_with("(QUEUE_FULL); trying again may help\n"), "{}", shown.err);
    }
}
