//! `mutirao each`: runs a command once per input, as one batch. Jobs are submitted as their inputs arrive, and
//! repeating the command resumes an interrupted run.
//!
//! ```text
//!   reader thread ──inputs──> submitter thread ──accepted jobs──> collector thread (outputs)
//!                                    ^────── feedback, for -j and --halt ──────┘
//! ```

pub(super) mod argv;
mod files;
pub(super) mod halt;
mod inputs;
mod jobs;
pub(super) mod outputs;
mod parallel;
mod resume;
mod rounds;
mod source;

use std::env;
use std::io::{self, Write};
use std::path::PathBuf;

use clap::Args;
use mutirao_batch::inputs::{EachInput, Placeholders, Shell};
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::engine::naming::name_in_job;
use mutirao_client::engine::piped_input::has_piped_input;
use mutirao_client::engine::{BatchPlan, BatchRun, DefaultBash, PlanSettings};
use mutirao_client::outside::{JobOrigin, ResultCheck};
use mutirao_client::transaction::{Opened, RunFiles, Transaction};
use mutirao_os::PROGRAM;
use mutirao_wire::BatchName;
use mutirao_wire::batch::digest;
use mutirao_wire::time::age_text;
use serde_json::json;

use super::submit::job_args::JobSettings;
use super::submit::outside::OutsideOptions;
use super::submit::progress::{SubmitMonitor, empty_update, preview, unsent};
use super::submit::work::default_shell;
use crate::cli::batch::printer::ResultPrinter;
use crate::cli::exit;
use crate::cli::node_args::RequestArgs;
use crate::cli::output::command_output;
use crate::cli::output::tagged::tagged;
use files::{BatchPaths, EachFileArgs};
use halt::{HaltMode, HaltPolicy};
use inputs::InputArgs;
use jobs::JobTemplate;
use outputs::EachCollector;
use parallel::{ParallelArgs, parse_jobs};
use resume::InputStream;
use rounds::{Rounds, StoredInputs};
use source::EachJobSource;

/// Options of `mutirao each`.
#[derive(Args, Debug)]
#[command(after_long_help = EXAMPLES)]
#[command(mut_arg("json", |arg| arg.help("Print a JSON line per job instead of its output")))]
#[command(mut_arg("connection_timeout", crate::cli::node_args::as_patience))]
pub(crate) struct EachArgs {
    #[command(flatten)]
    inputs: InputArgs,

    /// Save the outputs here instead of printing them; one subdirectory per job
    #[arg(long, alias = "results", value_name = "DIR", value_parser = crate::cli::path::parser())]
    output_dir: Option<PathBuf>,

    /// Working directory on the worker; . is the worker's own [default: the current directory]
    #[arg(long, value_name = "DIR", conflicts_with_all = ["checkpoint", "setup_input"])]
    workdir: Option<String>,

    /// Shell to run the commands in [default: bash, or sh if you lack it, or yours with --inherit-env; cmd on Windows
    /// if the master is on the same machine]
    #[arg(long, value_parser = super::submit::work::shell_parser())]
    shell: Option<Shell>,

    /// Submit the jobs, print the batch name and exit; `mutirao batch results` downloads the --output files later
    #[arg(long, conflicts_with_all = ["output_dir", "keep_order", "halt"])]
    detach: bool,

    /// Print the outputs in the order of the inputs
    #[arg(short, long)]
    keep_order: bool,

    /// Run at most this many jobs at a time; 0 means no limit. With 1, a job sees the merged changes of those before it [default: 0]
    #[arg(short, long, value_name = "COUNT", value_parser = parse_jobs, allow_negative_numbers = true)]
    jobs: Option<usize>,

    /// When to stop early; now or soon, then fail, success or done with a number or a percentage, as in now,fail=1; or
    /// never
    #[arg(long, value_name = "WHEN", alias = "halt-on-error", allow_negative_numbers = true)]
    halt: Option<HaltPolicy>,

    /// Print the commands instead of running them; with --update, show what would be kept, run and removed
    #[arg(long, alias = "dryrun")]
    dry_run: bool,

    /// Rerun every job, even those that an interrupted run already submitted or that --update would keep
    #[arg(long)]
    again: bool,

    #[command(flatten)]
    job: JobSettings,

    #[command(flatten)]
    request: RequestArgs,

    #[command(flatten)]
    files: EachFileArgs,

    #[command(flatten)]
    parallel: ParallelArgs,
}

const EXAMPLES: &str = "\
Examples:
  node each --project 'python3 fit.py {}' ::: ../data/*.csv
  node each 'convert {} -resize 50% small/{/}' < photos.txt
  node each --input model.py 'python3 model.py {1} {2}' ::: 0.1 0.5 ::: 1..9
  node each --batch fit --update --input fit.py 'python3 fit.py {}' ::: 1..9
  node each --input . --setup 'uv sync' '.venv/bin/python fit.py {}' ::: 1..100
  node each --software . --input train.py 'python train.py {}' ::: 1..100
  node each --input {} --output {.}.png 'convert {} {.}.png' ::: photos/*.jpg
  node each --after split --take {} 'sort {} > {}.sorted' ::: part-aa part-ab
  node each --csv runs.csv --batch runs 'fit {rate} {seed} > out-{#}'
  node each --output-dir out --workdir . 'ping -c 1 {}' < hosts.txt
  find . -name '*.log' -print0 | node each -0 gzip
  node each < commands.txt
  node each -k -j 4 --halt now,fail=1 --env CC=clang 'make test-{}' ::: a b c

For the input a/b.jpg, {} is a/b.jpg, {.} is a/b, {/} is b.jpg, {/.} is b and
{//} is a. {#} is the number of the input, {2} a value of the second list and
{NAME} one of that column. Without any of them, the input is the last argument.
They need no quotes; \\{} keeps the braces.

Workers need --allow-exec. Without --project or --input they must see the same
files. The output of each job is printed in one piece when it finishes. The exit
code is 1 if any job failed; with --halt it follows GNU parallel.

After Ctrl-C the accepted jobs keep running. To resume, run the same command
within 20 hours (or later, with --batch and --input): it submits the remaining
jobs and prints all outputs. To stop the jobs, use `node batch cancel`.";

/// An iterator over the inputs, in order. It ends after the first error.
type InputIter = Box<dyn Iterator<Item = Result<EachInput, String>> + Send>;

/// Submits the jobs and collects their outputs. Returns the exit code.
pub(crate) fn run(mut args: EachArgs) -> CliResult {
    parallel::translate(&mut args);
    if !args.dry_run {
        args.job.target_dependency_master(&mut args.request.to)?;
    }
    args.job.find_project(args.inputs.command.as_slice())?;
    args.output_dir = args.output_dir.map(|dir| args.job.project.locate(&dir));
    args.job.complete(&mut args.files.input, &args.files.dataset).map_err(CommandError::usage)?;
    let discards = Vec::from_iter(args.files.discard.iter().map(PathBuf::from));
    let mut outside = OutsideOptions::new(args.job.project.get(), args.files.typed_paths(), &discards);
    if args.returns_files() {
        args.files.output.push(".".into());
        // A checkpoint that has the same name in all jobs is their state, and would only conflict.
        let common = args.job.table.checkpoints.iter().filter(|path| !path.contains('{'));
        args.files.discard.extend(common.map(|path| format!("/{}", name_in_job(path.as_ref()))));
    }
    let (mut inputs, mut total, placeholders) = args.open().map_err(unsent)?;
    let mut rounds = Rounds::default();
    let mut code = exit::OK;
    loop {
        let stored = StoredInputs::default();
        if outside.may_repeat(&args.job) && !args.detach {
            inputs = stored.recording(inputs);
        }
        let (own, check) = run_round(&mut args, (inputs, total), &placeholders, &outside, &mut rounds)?;
        // An update collects all its jobs in each round.
        code = if args.job.update { own } else { code.max(own) };
        let Some(check) = check else { return Ok(code) };
        outside.prepare_round(&check, &mut args.job, args.files.typed_paths());
        let numbers = rounds.next_inputs();
        total = Some(numbers.len());
        inputs = stored.take(numbers.into_iter());
    }
}

/// Submits one [round](rounds). Returns its exit code, and its check if some inputs need another round.
fn run_round(
    args: &mut EachArgs,
    (inputs, total): (InputIter, Option<usize>),
    placeholders: &Placeholders,
    outside: &OutsideOptions,
    rounds: &mut Rounds,
) -> CliResult<(u8, Option<ResultCheck>)> {
    let is_last = |code| (code, None);
    let (mut inputs, mut paths, files) = args.paths(inputs, placeholders).map_err(unsent)?;
    if args.dry_run && !args.job.update {
        return print_commands(inputs, args).map(is_last);
    }
    let mut transaction = Transaction::open(files);
    if args.job.bundle.is_none() {
        args.job.prepare_software(&args.files.input)?;
    }
    let args = &*args;
    let dir = args.directory(&paths)?;
    let is_shared = dir.is_some();
    let mut plan = args.plan(total, is_shared);
    args.share_inputs(&mut transaction, &mut plan, &mut paths)?;
    let mut template = JobTemplate::new(args, dir, paths, &plan);
    let Some(first) = inputs.next().transpose().map_err(unsent)? else {
        return args.end_without_inputs().map(is_last);
    };
    if args.dry_run {
        let mut inputs = InputStream::start(first, inputs)?;
        resume::examine_finished_jobs(&mut transaction, &template, &mut inputs)?;
        let transaction = transaction.begin(&plan, is_shared)?;
        let jobs = inputs.ahead.into_iter().chain(inputs.rest).map(|input| template.job(input?, &transaction));
        return preview(plan, jobs.map(|job| Ok(job.map_err(unsent)?.0)), args.request.json).map(is_last);
    }
    let first_job = template.check_first(&first)?;
    let mut inputs = InputStream::start(first, inputs)?;
    if resume::examine_finished_jobs(&mut transaction, &template, &mut inputs)? {
        args.share_inputs(&mut transaction, &mut plan, &mut template.paths)?;
    }
    resume::resume(&transaction, &mut plan, &template, &first_job, &mut inputs);
    let batch = template.name_batch(&mut plan)?;
    let transaction = transaction.begin(&plan, is_shared)?;
    let origin = JobOrigin::here(args.job.project.get(), !is_shared, plan.options());
    let check = outside.check(&args.job, origin, outside.may_repeat(&args.job));
    check.remember_discards(batch.as_str());
    let (outputs, feedback) = EachCollector::new(args, &batch, &plan, &transaction, is_shared, (&check, rounds));
    let run = plan.start()?;
    let watch = watch(&run, &batch, &outputs.printer)?;
    let mut jobs = EachJobSource::new(template, &transaction, &batch, inputs, feedback, outputs.printer.bar.clone());
    let (summary, ending) = run.submit_all(&mut jobs, &|progress| watch.update(progress), |jobs| outputs.run(jobs))?;
    let code = jobs.finish(summary, ending, &watch);
    transaction.close();
    let code = code?;
    if rounds.repeated.is_empty() {
        return Ok(is_last(code));
    }
    ResultCheck::withdraw(&args.request.to.open(), &batch, &std::mem::take(&mut rounds.withdrawn))?;
    watch.hand_over();
    Ok((code, Some(check)))
}

/// Tells the user if this run resumes an interrupted one, and starts the monitor that explains delays in submitting the
/// jobs.
fn watch(run: &BatchRun, batch: &BatchName, printer: &ResultPrinter<'_>) -> CliResult<SubmitMonitor> {
    if run.plan.record().has_conflicts {
        eprintln!("merging the jobs of the last run again, without the discarded files. To rerun them, add --again");
    } else if run.plan.is_resumed() {
        let age = age_text(run.plan.record().age);
        eprintln!(
            "continuing a run that was interrupted {age} ago: only the remaining jobs will run. To run all jobs \
             again, add --again"
        );
        if run.plan.record().is_old() {
            eprintln!(
                "note: the results reused from that run are up to {} old",
                age_text(run.plan.record().since_start)
            );
        }
    }
    let limit = if run.plan.is_long_lived() { "" } else { " within 20 h" };
    let saves_files = printer.collector.transaction.expects_files();
    let saving = if saves_files { ", and saves the outputs that are still missing" } else { "" };
    let rest = format!(
        "repeating the same command{limit} continues the batch{saving}; to cancel its jobs: {PROGRAM} batch cancel \
         {batch}"
    );
    SubmitMonitor::start(run, rest, &printer.bar)
}

impl EachArgs {
    /// `is_shared` means that the jobs run in one of the user's directories.
    fn plan(&self, total: Option<usize>, is_shared: bool) -> BatchPlan {
        let settings = PlanSettings {
            total,
            withholds_input: !self.inputs.reads_stdin(&self.parallel) && has_piped_input(),
            default_bash: DefaultBash { command: self.has_default_bash(), setup: self.has_default_bash() },
            max_running: self.jobs.map(|limit| limit as u64),
            stores_limit: self.detach,
            wait: if self.detach { None } else { Some(None) },
            discards_files: !self.files.discard.is_empty(),
            output_dir: self.output_dir.clone(),
            is_private: !is_shared && !self.job.update,
            ..self.job.settings(self.again, self.workdir.is_none())
        };
        self.job.plan(&self.request.to, settings)
    }

    /// Whether the jobs run in private directories, and their files have no destination, so that they are merged as
    /// with `--output .`. A named or detached batch is a destination: it keeps them for `--after` and `batch results`.
    fn returns_files(&self) -> bool {
        let options = self.job.options();
        // A path that begins with a placeholder may turn out to be absolute.
        let is_sent = |path: &PathBuf| path.is_relative() && !path.to_string_lossy().starts_with('{');
        let is_private = !self.files.input.is_empty()
            || self.files.dataset.iter().any(is_sent)
            || options.after.is_some()
            || !self.job.table.checkpoints.is_empty();
        let has_destination = self.job.project.get().is_some()
            || !self.files.output.is_empty()
            || self.output_dir.is_some()
            || options.batch.is_some()
            || self.detach;
        is_private && self.workdir.is_none() && !has_destination
    }

    /// Reads the inputs that all jobs get, if they have directories of their own.
    fn share_inputs(
        &self,
        transaction: &mut Transaction<Opened>,
        plan: &mut BatchPlan,
        paths: &mut BatchPaths,
    ) -> CliResult<()> {
        if paths.transfers_files || self.job.bundle.is_some() {
            let mut inputs = paths.shared_inputs()?;
            transaction.leave_out_outputs(&mut inputs);
            if paths.project_jobs.is_none() {
                let JobSettings { project, bundle, plain, .. } = &self.job;
                paths.project_jobs = project.jobs(&inputs, bundle.as_deref(), &self.request.to, *plain);
            }
            if let Some(bundle) = &self.job.bundle {
                bundle.send_with(&mut inputs)?;
            }
            transaction.share(plan, inputs);
        }
        Ok(())
    }

    /// A digest of what the jobs do to their files. It excludes limits, the batch, the master and the default
    /// shell, which may change when a run is repeated.
    fn command_digest(&self) -> u64 {
        let shell = if self.has_default_bash() { Shell::Sh } else { self.shell() };
        let setup = self.job.setup(shell).map(|setup| setup.command);
        let directory = self.job.project.get().map(|project| project.dir.to_string()).unwrap_or_default();
        digest([json!([self.inputs.command, self.job.env, setup]).to_string() + &directory])
    }

    fn end_without_inputs(&self) -> CliResult {
        if self.job.update {
            return Err(empty_update());
        }
        eprintln!("note: there is no input, so nothing was run");
        Ok(exit::OK)
    }

    /// The prefix for each output line of this input.
    fn tag(&self, input: &EachInput) -> Vec<u8> {
        if self.parallel.tag { [input.values.join(&b' '), vec![b'\t']].concat() } else { Vec::new() }
    }

    /// Whether each job starts from the merged changes of the one before it.
    fn is_serial(&self) -> bool {
        self.jobs == Some(1) && !self.detach
    }

    fn halts(&self) -> bool {
        self.halt.is_some_and(|halt| halt.when != HaltMode::Never)
    }

    /// The maximum number of submitted jobs that may be unfinished, or `None` for no limit. `--halt` imposes a limit
    /// even without `-j`, because a halt must be able to withdraw all those jobs.
    fn max_in_flight(&self) -> Option<usize> {
        self.jobs
            .filter(|limit| *limit > 0 && !self.detach)
            .or(self.halts().then_some(mutirao_client::engine::pipeline::WINDOW))
    }

    /// The shell for the commands. A master on another machine is assumed to have Unix workers, as most labs do.
    fn shell(&self) -> Shell {
        let is_local_windows = cfg!(windows) && self.request.to.to.is_loopback();
        let inherited = self.job.inherited_shell().and(Some(Shell::Bash));
        self.shell.or(inherited).unwrap_or(if is_local_windows { Shell::Cmd } else { default_shell() })
    }

    /// Whether the commands run in bash only because that is the default.
    fn has_default_bash(&self) -> bool {
        self.shell.is_none() && self.job.inherited_shell().is_none() && self.shell() == Shell::Bash
    }

    /// Opens the inputs, and returns their number if known. A `--halt` percentage needs that number, so all inputs are
    /// then read first.
    fn open(&self) -> Result<(InputIter, Option<usize>, Placeholders), String> {
        let mut inputs = self.inputs.open(self.shell(), &self.parallel)?;
        if self.dry_run && !self.job.update && !self.request.json {
            inputs.quote_in_place();
        }
        self.job.project.enter().map_err(|error| format!("--project: {error}"))?;
        let placeholders = inputs.placeholders();
        let total = inputs.total().and_then(|total| usize::try_from(total).ok());
        if total.is_some() || !self.halt.is_some_and(|halt| halt.is_percent) {
            return Ok((Box::new(inputs), total, placeholders));
        }
        let stored = StoredInputs::default();
        let mut count = 0;
        for input in inputs {
            stored.put(&input?);
            count += 1;
        }
        Ok((stored.take(1..=count), usize::try_from(count).ok(), placeholders))
    }

    /// Resolves the file options for these inputs.
    fn paths(
        &self,
        inputs: InputIter,
        placeholders: &Placeholders,
    ) -> Result<(InputIter, BatchPaths, RunFiles), String> {
        let (mut paths, files) = self.files.paths(self, placeholders)?;
        let mut inputs = inputs.peekable();
        // If a dataset path has a placeholder, only an actual input shows whether the path is relative.
        if !self.files.dataset.is_empty()
            && let Some(Ok(first)) = inputs.peek()
        {
            paths.transfers_files |= paths.own_datasets(first).iter().any(|path| path.is_relative());
        }
        Ok((Box::new(inputs), paths, files))
    }

    /// The directory in which the commands run, unless each job has its own. A relative path is resolved against the
    /// current directory if it exists there, and otherwise against the worker's.
    fn directory(&self, paths: &BatchPaths) -> Result<Option<String>, &'static str> {
        let here = match self.workdir.as_deref() {
            None if !self.job.table.checkpoints.is_empty() => return Ok(None),
            Some(_) if paths.transfers_files => {
                return Err("with --workdir, the --dataset path must be absolute");
            }
            None if paths.transfers_files || self.job.options().after.is_some() => return Ok(None),
            None => env::current_dir(),
            Some(dir) => return super::submit::work::workdir(dir).map(Some),
        };
        let here = here.ok().and_then(|dir| dir.into_os_string().into_string().ok());
        here.map(Some).ok_or("the current directory's path is not valid UTF-8; add --workdir with a full path")
    }
}

/// Prints each command on a line, and returns the exit code.
fn print_commands(inputs: InputIter, args: &EachArgs) -> CliResult {
    let line =
        |input: EachInput| if args.request.json { json!({"COMMAND": input.line}).to_string() } else { input.line };
    for input in inputs {
        match input.map(|input| writeln!(tagged(&args.tag(&input), &mut io::stdout()), "{}", line(input))) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Ok(command_output::report_write_error(&error, exit::OK)),
            Err(what) => return Err(CommandError::usage(what)),
        }
    }
    Ok(exit::OK)
}
