//! `node each`: runs a command for each input, as one batch. Jobs are submitted as their inputs arrive, and the same
//! command continues a run that was interrupted.
//!
//! ```text
//!   thread that reads ──inputs──> thread that submits ──accepted jobs──> thread that collects (each_outputs)
//!                                          ^───────────── news, for -j and --halt ─────────┘
//! ```

mod earlier;
mod files;
pub(super) mod halt;
pub(super) mod inputs;
pub(super) mod outputs;

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::{env, thread};

use clap::Args;
use crossbeam_channel::{Receiver, Select, TryRecvError, bounded, unbounded};
use indicatif::ProgressBar;
use mutirao_batch::exchange::Exchange;
use mutirao_batch::fields::{add_env, add_setup, new_key, parse_name};
use mutirao_batch::inputs::{Input, Shell};
use mutirao_batch::pipeline::WINDOW;
use mutirao_batch::record::Record;
use mutirao_batch::shelf::{Backlog, Shelf};
use mutirao_batch::submitter::{Job, Submitter, Verdict};
use mutirao_cli_support::interrupts::is_interrupted;
use mutirao_client::batches::{Identity, Keep, has_records};
use mutirao_client::files::upload::Sharing;
use mutirao_client::waiting::nobody_offers;
use mutirao_wire::files::{IN_PLACE_FIELD, OUTPUTS_FIELD};
use mutirao_wire::time::age_text;
use mutirao_wire::{Address, BatchName, Body, JobId, JobOptions, Json, MAX_JSON_BYTES, Submit};
use serde_json::json;
use uuid::Uuid;

use super::batch::collect::{Collector, folder_of};
use super::job::change::change_many;
use super::submit::job_args::{JobSettings, note_time_limit};
use super::submit::submitting::{self, GIVE_UP, Problems, Watch, choose_master, over_bar, progress_bar};
use super::submit::twice::WrittenTwice;
use super::submit::update::{Mode, NO_JOBS, Run, note_earlier_jobs};
use crate::cli::exit;
use crate::cli::node_args::RequestArgs;
use crate::cli::output::command_output;
use earlier::Arriving;
use files::{FileArgs, JobFiles, Plan};
use halt::{Halt, When};
use inputs::InputArgs;
use outputs::{News, Numbered, Outputs};

/// How many inputs are read ahead.
const READ_AHEAD: usize = 256;

/// Options of `node each`.
#[derive(Args, Debug)]
#[command(after_long_help = EXAMPLES)]
#[command(mut_arg("json", |arg| arg.help("Print a line of JSON for each job, instead of its output")))]
pub(crate) struct EachArgs {
    #[command(flatten)]
    inputs: InputArgs,

    /// Write a folder for each job into this directory, instead of printing the outputs
    #[arg(long, value_name = "DIR", value_parser = crate::cli::path::parser())]
    results: Option<PathBuf>,

    /// Directory in which the commands run; . is the worker's own [default: the current directory]
    #[arg(long, value_name = "DIR", conflicts_with = "checkpoint")]
    workdir: Option<String>,

    /// The shell of the workers [default: sh, but cmd on Windows if the master is on the same machine]
    #[arg(long, value_parser = super::submit::work::shell_parser())]
    shell: Option<Shell>,

    /// Only submit the jobs, and print the name of the batch
    #[arg(long, conflicts_with_all = ["results", "keep_order", "jobs", "halt"])]
    detach: bool,

    /// Print the outputs in the order of the inputs
    #[arg(short, long)]
    keep_order: bool,

    /// Run at most this many jobs at a time; 0 is as many as the workers take [default: 0]
    #[arg(short, long, value_name = "COUNT", value_parser = parse_jobs)]
    jobs: Option<usize>,

    /// Stop early: now or soon, then fail, success or done with a number or a percentage, as in now,fail=1; or never
    #[arg(long, value_name = "WHEN", alias = "halt-on-error", allow_negative_numbers = true)]
    halt: Option<Halt>,

    /// Print the commands instead of running them; with --update, say what would be kept, run and removed
    #[arg(long, alias = "dryrun")]
    dry_run: bool,

    /// Run every job, including those that an interrupted run has already submitted, or that --update would keep
    #[arg(long)]
    again: bool,

    #[command(flatten)]
    job: JobSettings,

    #[command(flatten)]
    request: RequestArgs,

    #[command(flatten)]
    files: FileArgs,
}

const EXAMPLES: &str = "\
Examples:
  node each 'convert {} -resize 50% small/{/}' < photos.txt
  node each --output-dir out --workdir . 'ping -c 1 {}' < hosts.txt
  find . -name '*.log' -print0 | node each -0 gzip
  node each --input model.py 'python3 model.py {1} {2}' ::: 0.1 0.5 ::: 1..100
  node each --batch sweep --update --input model.py 'python3 model.py {}' ::: 1..9
  node each --input . --setup 'uv sync' '.venv/bin/python fit.py {}' ::: 1..100
  node each --input {} --output {.}.png 'convert {} {.}.png' ::: photos/*.jpg
  node each --after split --take {} 'sort {} > {}.sorted' ::: part-aa part-ab
  node each --csv runs.csv --batch runs 'fit {rate} {seed} > out-{#}'
  node each --shell bash < commands.txt
  node each -k -j 4 --halt now,fail=1 --env CC=clang 'make test-{}' ::: a b c

For the input a/b.jpg, {} is a/b.jpg, {.} is a/b, {/} is b.jpg, {/.} is b and
{//} is a. {#} is the number of the input, {2} a value of the second list and
{NAME} one of that column. Without any of them, the input is the last argument.
They need no quotes; \\{} keeps the braces.

Workers need --allow-exec. Without --input they must see the same files. The
output of a job is printed in one piece when it ends. The exit code is 1 if any
job failed; with --halt it is that of GNU parallel.

After Ctrl-C the accepted jobs continue, and the same command within 20 hours
submits the others and prints all outputs. node batch cancel ends the jobs.";

/// The inputs in their order. An error is the last item.
type Inputs = Box<dyn Iterator<Item = Result<Input, String>> + Send>;

/// Submits the jobs and collects their outputs. Returns the exit code.
pub(crate) fn run(mut args: EachArgs) -> Result<u8, Box<dyn Error>> {
    if !args.dry_run {
        args.job.go_to_predecessors(&mut args.request.to)?;
    }
    let args = &args;
    let unsent = |what: String| Ok(exit::error(exit::USAGE, format!("{what}; nothing was sent")));
    let dir = args.directory()?;
    let (inputs, total, mut plan) = match args.open() {
        Ok(opened) => opened,
        Err(what) => return unsent(what),
    };
    if args.dry_run && !args.job.update {
        return Ok(print_commands(inputs, args.request.json));
    }
    let mut shared = plan.shared_inputs()?;
    let mut inputs = inputs.peekable();
    let first = match inputs.peek().cloned().map(|input| args.submit(&input?, dir.as_deref(), &plan)) {
        Some(Ok(first)) => first,
        Some(Err(what)) => return unsent(what),
        None if args.job.update => return Ok(exit::error(exit::USAGE, NO_JOBS)),
        None => {
            eprintln!("note: there is no input, so nothing was run");
            return Ok(exit::OK);
        }
    };
    let mut options = args.job.options();
    let mut content = if args.files.are_given() { shared.digest() } else { String::new() };
    let mut mode = args.job.mode(args.again, !args.files.input.is_empty());
    if args.dry_run {
        let mut run = Run::new(mode, &mut args.request.to.open(), &options, &Record::unkept())?;
        run.compare(&options, None)?;
        for input in inputs {
            match input.and_then(|input| args.draft(&input, dir.as_deref(), &mut plan, &options, &content)) {
                Ok(mut job) => _ = run.find(job.identity, &mut job.options),
                Err(what) => return unsent(what),
            }
        }
        return Ok(run.print_plan(args.request.json));
    }
    let twice = WrittenTwice::find(&args.request.to, &options, &args.files.input);
    twice.check(&first.params)?;
    let (pass_on, rest) = bounded(READ_AHEAD);
    let mut arriving = Arriving { ahead: inputs.next().into_iter().collect(), rest };
    thread::Builder::new()
        .name("inputs".to_owned())
        .spawn(move || inputs.try_for_each(|it| pass_on.send(it)).is_ok())?;
    let halts = args.halt.is_some_and(|halt| halt.when != When::Never);
    let by_position = earlier::work_by_position(args, &first, &mut shared);
    let record = if args.job.update {
        Record::unkept()
    } else if submitting::has_record(&args.request.to, by_position.as_bytes())
        || !has_records(&mut args.request.to.join()?)
    {
        submitting::record(&args.request.to, by_position.as_bytes(), args.again)
    } else {
        if plan.may_save_into_inputs() {
            // What the interrupted run has saved is no change of its inputs.
            content = shared
                .digest_without(arriving.look_ahead().flat_map(|input| plan.outputs_of(&input)).map(files::path_of));
        }
        let mut record = earlier::record(args, dir.as_deref(), &content, &mut arriving);
        if !record.masters.is_empty() {
            // A failed job would halt the run again before anything else has started.
            mode = Mode::Continue(if halts || record.was_halted { Keep::Good } else { Keep::Uncancelled });
            record.ignore_positions();
        }
        record
    };
    let is_first_run = record.masters.is_empty() && mode == Mode::Add;
    let unnamed = parse_name(&format!("each-{}", record.run.get(..8).unwrap_or_default()))?;
    let batch = options.batch.get_or_insert(unnamed).clone();
    let bar = if args.detach { ProgressBar::hidden() } else { progress_bar(total.unwrap_or_default()) };
    let mut collector = Collector::new(&args.request, &batch, args.results.as_deref(), bar.clone())?;
    collector.is_update = args.job.update;
    let mut master = choose_master(&args.request.to, &record, options.newer_option(&first))?;
    let mut run = Run::new(mode, &mut master, &options, &record)?;
    if is_first_run && args.job.options().batch.is_some() {
        note_earlier_jobs(&master, &batch);
    }
    let sharing = args.files.are_given().then(|| Sharing::begin(shared, &record.run, &mut master, &mut options));
    let (sharing, hold) = sharing.transpose()?.unzip();
    args.job.name_run(&mut options);
    master.require(options.newer_option(&first))?;
    run.mark(&master, std::slice::from_ref(&batch), &record, total)?;
    if !record.masters.is_empty() {
        let age = age_text(record.age);
        eprintln!(
            "continuing a run that was interrupted {age} ago: only what is left is run. To run all again: --again"
        );
    }
    let rest = format!("the same command within 20 h continues the batch; to end its jobs: node batch cancel {batch}");
    let watch = Watch::start(total, rest, &record, &bar, run.open.share())?;
    run.compare(&options, (!args.detach).then_some(None))?;

    let most_open = args.jobs.filter(|most| *most > 0).or(halts.then_some(WINDOW));
    let (tell, news) = unbounded();
    let outputs = Outputs {
        to: &args.request.to,
        collector,
        keeps_order: args.keep_order,
        halt: args.halt,
        total: total.unwrap_or_default(),
        has_files: options.files.is_some() || options.checkpoint.is_some(),
        news: tell,
        tells: most_open.is_some(),
    };
    let mut flow = Flow {
        args,
        dir,
        batch: &batch,
        options,
        plan: &mut plan,
        sharing,
        content,
        twice,
        // A job that is replaced still has its key.
        keys: if matches!(mode, Mode::Continue(_)) {
            format!("{}-{}", record.run, &new_key()[..8])
        } else {
            record.run.clone()
        },
        run,
        total,
        submitter: Submitter::new(Exchange::new(0, &master, false), record, GIVE_UP),
        inputs: Some(arriving),
        news,
        most_open,
        open: BTreeMap::new(),
        halted: None,
        fault: None,
        refused: Problems::default(),
        has_begun: false,
        is_heard: true,
        code: exit::OK,
    };
    flow.submitter.is_pinned = hold.is_some() || flow.options.after.is_some() || args.job.update;
    let accepted = Backlog::default();
    let (sent, (code, is_over)) = thread::scope(|scope| {
        let collecting = scope.spawn(|| outputs.run(&accepted));
        let sent = flow.submit(&accepted, &watch);
        let sent = flow.end_submitting(sent, is_first_run);
        watch.rest();
        accepted.close();
        drop(hold);
        flow.await_halt();
        (sent, collecting.join().expect("collecting does not panic"))
    });
    flow.refused.name("input");
    if let Err(error) = sent {
        return Err(if flow.has_begun { format!("{error}\nerror: {}", watch.unfinished()).into() } else { error });
    }
    if let Some(what) = &flow.fault {
        return Ok(exit::error(exit::USAGE, format!("{what}\nerror: {}", watch.unfinished())));
    }
    if flow.refused.count > 0 {
        return Err(watch.unfinished().into());
    }
    if is_over {
        flow.submitter.record.finish();
    } else {
        eprintln!("the same command within 20 h does only what is left");
    }
    Ok(code.max(flow.code))
}

impl EachArgs {
    /// A master on another machine is taken to have workers on Unix, since that is the usual lab.
    fn shell(&self) -> Shell {
        let is_local_windows = cfg!(windows) && self.request.to.to.is_loopback();
        self.shell.unwrap_or(if is_local_windows { Shell::Cmd } else { Shell::Sh })
    }

    /// The inputs, and their number if that is known. A percentage of `--halt` needs it, so then all are read first.
    fn open(&self) -> Result<(Inputs, Option<usize>, Plan), String> {
        let inputs = self.inputs.open(self.shell())?;
        let plan = self.files.plan(self.request.to.open(), &inputs, &self.job.take, self.results.as_deref())?;
        let total = inputs.total().and_then(|total| usize::try_from(total).ok());
        if total.is_some() || !self.halt.is_some_and(|halt| halt.is_percent) {
            return Ok((Box::new(inputs), total, plan));
        }
        let mut shelf = Shelf::default();
        let mut count = 0;
        for input in inputs {
            let Input { number, line, row, values } = input?;
            shelf.put(number, &(line, row.as_str().to_owned(), values));
            count = number;
        }
        let again = move |number| {
            let (line, row, values) =
                shelf.take(number).map_err(|error| error.to_string())?.ok_or("an input was lost")?;
            Ok(Input { number, line, row: Json::trusted(row), values })
        };
        Ok((Box::new((1..=count).map(again)), usize::try_from(count).ok(), plan))
    }

    /// The directory in which the commands run, unless each has its own. A relative one is meant from here if it exists
    /// here, and otherwise from the worker's own.
    fn directory(&self) -> Result<Option<String>, &'static str> {
        let here = match self.workdir.as_deref() {
            None if self.job.checkpoint.is_some() => return Ok(None),
            None if self.files.are_given() || self.job.options().after.is_some() => return Ok(None),
            None => env::current_dir(),
            Some(dir) if dir != "." && Path::new(dir).is_dir() => std::path::absolute(dir),
            Some(dir) => return Ok(Some(dir.to_owned())),
        };
        let here = here.ok().and_then(|dir| dir.into_os_string().into_string().ok());
        here.map(Some).ok_or("the current directory has no name in UTF-8; add --workdir with a full path")
    }

    /// Describes the job of an input. `shared` stands for the content of the files of all jobs.
    fn draft(
        &self,
        input: &Input,
        dir: Option<&str>,
        plan: &mut Plan,
        options: &JobOptions,
        shared: &str,
    ) -> Result<Draft, String> {
        let submit = self.submit(input, dir, plan)?;
        let files = plan.files_of(input).map_err(|what| format!("input {}: {what}", input.number))?;
        let mut options = options.clone();
        options.after.iter_mut().for_each(|after| after.take.clone_from(&files.take));
        options.row = Some(input.row.clone());
        // An interrupted run may have replaced the input by its output, which must not be processed a second time.
        let own = files.inputs.as_ref().filter(|_| self.job.update || !files.is_in_place).map(|own| own.digest());
        let content = format!("{shared}{}", own.unwrap_or_default());
        let identity = Identity::of(&submit, &options, earlier::values_of(input), &content);
        Ok(Draft { submit, options, files, identity })
    }

    fn submit(&self, input: &Input, dir: Option<&str>, plan: &Plan) -> Result<Submit, String> {
        let mut submit = self.job.defaults(&"shell.run".parse().expect("it is a valid target"));
        // With `line`, a worker on another system would use a shell that quotes differently.
        let command = [self.shell().words(), &[input.line.as_str()]].concat();
        let mut params = json!({"command": command});
        if let Some(dir) = dir {
            params["dir"] = dir.into();
        }
        let expected = plan.expected(input).map_err(|what| format!("input {}: {what}", input.number))?;
        if !expected.is_empty() {
            params[OUTPUTS_FIELD] = expected.into();
        }
        let in_place = plan.in_place(input);
        if !in_place.is_empty() {
            params[IN_PLACE_FIELD] = in_place.into();
        }
        submit.params = Json::of(&params);
        let length = submit.params.as_str().len();
        let fits = match length > MAX_JSON_BYTES {
            true => Err(format!("the command takes {length} bytes; expected at most {MAX_JSON_BYTES}")),
            false => add_env(&mut submit, &self.job.env),
        };
        let fits = fits.and_then(|()| add_setup(&mut submit, self.job.setup(self.shell())?.as_ref()));
        fits.map(|()| submit).map_err(|what| format!("input {}: {what}", input.number))
    }
}

/// GNU parallel also has `+2` and `50%`, which count from the cores of one machine.
fn parse_jobs(text: &str) -> Result<usize, &'static str> {
    let number = text.parse().ok().filter(|_| !text.starts_with('+'));
    number.ok_or("expected a plain number; without -j, the jobs use all slots of the workers")
}

/// Prints each command on a line, and returns the exit code.
fn print_commands(inputs: Inputs, json: bool) -> u8 {
    let line = |input: Input| if json { json!({"COMMAND": input.line}).to_string() } else { input.line };
    for input in inputs {
        match input.map(|input| writeln!(io::stdout(), "{}", line(input))) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return command_output::unwritten(&error, exit::OK),
            Err(what) => return exit::error(exit::USAGE, what),
        }
    }
    exit::OK
}

/// A job whose own files have not been sent yet.
struct Draft {
    submit: Submit,
    options: JobOptions,
    files: JobFiles,
    identity: Identity,
}

/// The state of the thread that submits.
struct Flow<'a> {
    args: &'a EachArgs,
    dir: Option<String>,
    batch: &'a BatchName,
    options: JobOptions,
    plan: &'a mut Plan,
    /// `Some` if the jobs have inputs or named outputs.
    sharing: Option<Sharing>,
    /// The digest of the files of all jobs.
    content: String,
    twice: WrittenTwice,
    /// The beginning of the keys of new jobs.
    keys: String,
    run: Run,
    /// The number of inputs, as soon as it is known.
    total: Option<usize>,
    submitter: Submitter<Numbered>,
    /// `None` once no more inputs are taken.
    inputs: Option<Arriving>,
    news: Receiver<News>,
    /// False once the thread that collects has ended.
    is_heard: bool,
    /// How many jobs may have been begun and not have ended. Only with such a limit are they kept in `open`.
    most_open: Option<usize>,
    open: BTreeMap<u64, Option<(Address, JobId)>>,
    halted: Option<When>,
    /// What is wrong with the input at which the reading has stopped.
    fault: Option<String>,
    refused: Problems,
    has_begun: bool,
    /// The exit code with `--detach`.
    code: u8,
}

impl Flow<'_> {
    /// Submits jobs until the inputs end, one is wrong or refused, `--halt` applies, or nobody reads the outputs.
    fn submit(&mut self, accepted: &Backlog<Numbered>, watch: &Watch) -> Result<(), Box<dyn Error>> {
        loop {
            while self.hear(false) {}
            while self.submitter.has_room()
                && !self.sharing.as_ref().is_some_and(Sharing::is_due)
                && self.take_input()?
            {}
            self.sharing.as_mut().map_or(Ok(()), Sharing::flush)?;
            self.run.flush()?;
            let is_stopped = self.halted.is_some() || !self.is_heard;
            if is_stopped && !self.submitter.exchange.jobs.is_waiting() {
                return Ok(());
            }
            if self.submitter.is_idle() {
                let Some(inputs) = &self.inputs else { return Ok(()) };
                let mut either = Select::new();
                either.recv(&self.news);
                if self.may_begin() {
                    if !inputs.ahead.is_empty() {
                        continue;
                    }
                    either.recv(&inputs.rest);
                }
                either.ready();
                continue;
            }
            watch.update(&self.submitter);
            let verdicts = self.submitter.turn()?;
            watch.update(&self.submitter);
            let jobs: Vec<_> = verdicts.into_iter().filter_map(|(job, verdict)| self.settle(job, verdict)).collect();
            if !self.args.detach && !jobs.is_empty() {
                accepted.extend(jobs);
            }
            self.withdraw();
        }
    }

    /// Closes the batch if it has got all its jobs, or else marks it as stopped.
    fn end_submitting(&mut self, sent: Result<(), Box<dyn Error>>, is_first_run: bool) -> Result<(), Box<dyn Error>> {
        let is_whole = self.total == Some(self.submitter.added) && self.refused.count == 0;
        // A run of which nothing was accepted leaves its batch as it was.
        let is_void = is_first_run && !self.has_begun && self.submitter.exchange.jobs.unsure().is_empty();
        let is_done = is_void || sent.is_ok() && is_whole && self.submitter.is_idle();
        let finished = if is_done { self.run.finish(0) } else { Ok(()) };
        drop(self.run.open.share());
        if let Some((dir, update)) = self.args.results.as_ref().zip(self.run.update.as_ref()) {
            for id in &update.left {
                // A folder that stays is reported with the results.
                let _: io::Result<()> = std::fs::remove_dir_all(folder_of(dir, id));
            }
        }
        sent.and(finished)
    }

    fn may_begin(&self) -> bool {
        self.most_open.is_none_or(|most| self.open.len() < most)
    }

    /// Adds the job of the next input. Returns false if there is none now.
    fn take_input(&mut self) -> io::Result<bool> {
        let may_begin = self.may_begin();
        let Some(inputs) = self.inputs.as_mut().filter(|_| may_begin) else { return Ok(false) };
        let next = inputs.ahead.pop_front().map_or_else(|| inputs.rest.try_recv(), Ok);
        // Ctrl-C also ends the program that writes the inputs, perhaps within a line. Another thread ends this process.
        while is_interrupted() {
            thread::park();
        }
        match next.map(|input| self.job(input?)) {
            Ok(Ok(job)) => return job.map_or(Ok(()), |job| self.submitter.add(job)).map(|()| true),
            Ok(Err(what)) => self.fault = Some(what),
            Err(TryRecvError::Empty) => return Ok(false),
            Err(TryRecvError::Disconnected) => self.total = Some(self.submitter.added),
        }
        self.inputs = None;
        Ok(false)
    }

    /// `None` if an earlier job is kept for this input.
    fn job(&mut self, input: Input) -> Result<Option<Job<Numbered>>, String> {
        let Draft { submit, mut options, files, identity } =
            self.args.draft(&input, self.dir.as_deref(), self.plan, &self.options, &self.content)?;
        let JobFiles { inputs, outputs, take, is_in_place } = files;
        let wrong = |what: String| format!("input {}: {what}", input.number);
        self.twice.check(&submit.params).map_err(wrong)?;
        self.submitter.record.note_input(identity.input);
        self.open.extend(self.most_open.map(|_| (input.number, None)));
        let about = (input.number, input.line.clone(), outputs);
        if let Some(kept) = self.run.find(identity, &mut options) {
            self.submitter.keep(kept, about);
            return Ok(None);
        }
        let mut work = submit.params.as_str().to_owned();
        if let Some((mut own, sharing)) = inputs.zip(self.sharing.as_mut()) {
            work.extend((!is_in_place).then(|| own.root().to_string()));
            sharing.add(own, &mut options).map_err(|error| wrong(format!("--input: {error}")))?;
        }
        work.extend(take);
        // The digest keeps another input in the same place from getting the job of an interrupted run.
        let digest = Uuid::new_v5(&Uuid::NAMESPACE_URL, work.as_bytes()).as_u64_pair().1;
        let mark = format!("{}-{digest:x}", input.number);
        Job::new(&self.keys, mark, submit, options, about).map(Some).map_err(wrong)
    }

    /// Returns the job if it is accepted.
    fn settle(&mut self, job: Numbered, verdict: Verdict) -> Option<(JobId, Numbered)> {
        let id = match verdict {
            Verdict::Accepted(id) => id,
            Verdict::Refused(why) | Verdict::Unsure(why) => {
                // The others would fare no better, and there may be no end to them.
                self.inputs = None;
                self.refused.add(job.0, why);
                return None;
            }
        };
        if !std::mem::replace(&mut self.has_begun, true) {
            eprintln!("batch {}", self.batch);
            if let Some(note) = nobody_offers(&mut self.args.request.to.open(), &id) {
                eprintln!("note: {note}");
            }
            if self.args.job.timeout.is_none() {
                note_time_limit(&mut self.submitter.exchange.client.another(), &id);
            }
            if self.args.detach {
                self.code = self
                    .args
                    .request
                    .form()
                    .either(self.batch.as_str(), &json!({"BATCH": self.batch.as_str()}))
                    .print();
            }
        }
        if let Some(open) = self.open.get_mut(&job.0) {
            *open = Some((self.submitter.exchange.address().clone(), id.clone()));
        }
        Some((id, job))
    }

    /// Takes one piece of news. Returns false if there is none.
    fn hear(&mut self, may_wait: bool) -> bool {
        let news = if may_wait { self.news.recv().map_err(TryRecvError::from) } else { self.news.try_recv() };
        match news {
            Ok(News::Ended(number)) => _ = self.open.remove(&number),
            Ok(News::Halt(number, when)) => {
                self.open.remove(&number);
                self.halted = Some(when);
                self.submitter.record.note_halt();
                self.inputs = None;
                self.withdraw();
            }
            Err(TryRecvError::Empty) => return false,
            Err(TryRecvError::Disconnected) => {
                if self.inputs.take().is_some() {
                    over_bar("note: outputs are no longer collected, so further inputs were not read");
                }
                self.is_heard = false;
                return false;
            }
        }
        true
    }

    /// Stays ready for `--halt` until all jobs have ended.
    fn await_halt(&mut self) {
        self.inputs = None;
        while self.hear(true) {}
    }

    /// After a halt, takes back the accepted jobs. BURY leaves those alone that run.
    fn withdraw(&mut self) {
        let Some(when) = self.halted else { return };
        let mut jobs: Vec<_> = self.open.values_mut().filter_map(Option::take).collect();
        if when == When::Now {
            // The newest first: otherwise each freed slot would start a job that is about to be cancelled.
            jobs.reverse();
        }
        let change = if when == When::Now { Body::Cancel } else { Body::Bury };
        eprint!(
            "{}",
            change_many(&self.args.request.to, jobs, change).shown("withdrawn", self.args.request.form()).err
        );
    }
}
