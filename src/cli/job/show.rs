//! `mutirao job show`: shows the status or result of a job.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use clap::Args;
use mutirao_batch::inputs::readable;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::ask::{AskError, NodeReply, RequestChannel};
use mutirao_client::command_result::runs_command;
use mutirao_client::connection::Connection;
use mutirao_client::engine::terminal::gpu_remarks;
use mutirao_client::failover::{ask_about, is_standby};
use mutirao_client::files::bundle::packages_of;
use mutirao_client::files::outputs::JobOutputs;
use mutirao_client::files::pending::PendingOutputs;
use mutirao_client::job_output::{Following, OutputWriter};
use mutirao_client::outside::ResultCheck;
use mutirao_client::transaction::{NamedOutputs, SingleJob, Transaction};
use mutirao_client::user_files::undo::{LogSubject, is_running};
use mutirao_client::waiting::{JobWaiter, record_of, status_query};
use mutirao_os::PROGRAM;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::command::ImpliedNeeds;
use mutirao_wire::text::{printable, printable_with_tabs};
use mutirao_wire::{
    Body, JobAnswer, JobId, JobOutput, JobRecord, JobRef, JobStatus, JobView, RecordsQuery, Watch, shell,
};

use super::inspect::{InspectArgs, show_provenance};
use crate::cli::batch::retried::save_jobs;
use crate::cli::exit;
use crate::cli::names::{self, Access};
use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output::{self, CommandOutput, OutputStyle};
use crate::cli::submit::interruption::{say_on_interrupt, warn_on_interrupt};
use crate::cli::submit::outputs::{OutputSaver, apply_check};
use crate::cli::submit::outside::{DiscardArgs, kept_note};
use crate::cli::submit::project::InProject;
use crate::cli::submit::work::{JobArgs, WaitLimit};

/// How often a followed job's progress report is polled while the job is running, and while it is not.
const RUNNING_POLL_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Options of `mutirao job show`.
#[derive(Args, Debug)]
pub(crate) struct ResultArgs {
    #[command(flatten)]
    job: JobArgs,

    #[command(flatten)]
    to: ToArgs,

    /// Wait for the job to finish; with a value, at most this long
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true,
          default_missing_value = WaitLimit::FOR_EVER)]
    wait: Option<WaitLimit>,

    /// Stream the job's output until it finishes, starting with the output so far
    #[arg(short, long)]
    follow: bool,

    /// Download this output file; a service's only output can also be saved under a new name; - for standard output; can be
    /// repeated
    #[arg(short, long, value_name = "FILE", value_parser = crate::cli::path::parser())]
    output: Vec<PathBuf>,

    /// Download all output files to this directory; for an unfinished job, its latest checkpoint
    #[arg(long, value_name = "DIR", value_parser = crate::cli::path::parser())]
    output_dir: Option<PathBuf>,

    #[command(flatten)]
    discard: DiscardArgs,

    #[command(flatten)]
    inspect: InspectArgs,

    /// Print the raw JSON response
    #[arg(long)]
    json: bool,
}

/// Prints the result of each job, or its status.
pub(crate) fn run(args: &ResultArgs) -> CliResult {
    let jobs = args.job.resolve(&args.to, Access::Read)?;
    let are_several = jobs.len() > 1;
    if !args.output.is_empty() || args.output_dir.is_some() {
        if are_several {
            return Err(CommandError::usage("these jobs' files could replace each other; save one job at a time"));
        }
        warn_on_interrupt("repeat this command".to_owned())?;
    } else if args.wait.is_some() || args.follow {
        say_on_interrupt(format!("unfinished jobs keep running; `{PROGRAM} job cancel` stops them"))?;
    }
    let started = Instant::now();
    Ok(names::for_each(jobs, |work| {
        let job = work.job(if args.follow { "results" } else { "show" })?;
        if are_several
            && !args.json
            && let JobRef::Id(id) = &job
        {
            eprintln!("job {id}");
        }
        Ok(show(args, &job, started))
    }))
}

/// Shows one job. The limit of `--wait` counts from `started`.
fn show(args: &ResultArgs, job: &JobRef, started: Instant) -> u8 {
    if args.inspect.is_given() {
        let dir = args.output_dir.as_deref();
        let style = OutputStyle::for_stdout(args.json);
        return args.inspect.run(args.to.open(), job, args.follow, dir, style);
    }
    let printed = Arc::new(Mutex::new(OutputWriter::to_standard_streams(Following::Late)));
    let mut master = args.to.open();
    if args.follow {
        follow_reports(&mut master, job, &printed);
    }
    let check = args.discard.check();
    let watch = if args.wait.is_some() || args.follow { watch(&check, &mut master, job) } else { None };
    let mut outcome =
        fetch_job(args, job, started, &mut master, &mut |output| lock(&printed).write(output), &mut sleep);
    drop(watch);
    if args.wait.is_some() {
        mutirao_client::engine::terminal::refresh_project();
    }
    let mut printed = lock(&printed);
    let errors = printed.finish(outcome.as_ref().ok());
    let short = RecordsQuery { newest: Some(1), ..RecordsQuery::default() };
    let view = match outcome.as_ref().map(|reply| &reply.message.body) {
        Ok(Body::JobAnswer(answer)) => Some(answer.job.clone()),
        _ => None,
    };
    let record = view.as_ref().and_then(|view| record_of(&mut master, &view.job_id, short));
    if let (Some(record), false) = (&record, args.json) {
        let is_plain = !args.follow && args.output.is_empty() && args.output_dir.is_none();
        if is_plain && record.view.attempt > 0 {
            show_provenance(&master, record);
        }
        show_packages(&master, record);
        // The warnings about a job that has ended come with its outputs.
        if record.view.status == JobStatus::Running {
            gpu_remarks_on(&mut master, job).iter().for_each(|remark| eprintln!("warning: {remark}"));
        }
    }
    if let Some(record) = &record {
        check.add_record(record);
        check.remember_discards(record.view.job_id.as_str());
    }
    let refusal = apply_check(&check, &master, &mut outcome);
    let outputs = NamedOutputs { files: &args.output, dir: args.output_dir.as_deref() };
    let running = view.filter(|view| !view.status.is_ended());
    let checkpoint_error = running.and_then(|view| save_checkpoint(&master, &view.job_id, &outputs).err());
    let saving =
        OutputSaver { transaction: &Transaction::default(), job: &SingleJob { outputs, ..Default::default() } };
    let rest = |outcome, streamed| format_result(args, outcome, streamed);
    let mut shown = saving.finish(&master, outcome, args.json, printed.has_output(), rest).refused(refusal);
    shown.err.extend(record.iter().map(|record| kept_note(&check, &format!("job show {}", record.view.job_id))));
    let code = shown.with_errors(checkpoint_error.map(|error| error.to_string())).with_errors(errors).print();
    let collected = match record {
        Some(record) if outputs.is_empty() => {
            collect(args, &master, record, &check).unwrap_or_else(CommandError::report)
        }
        _ => exit::OK,
    };
    if code == exit::OK { collected } else { code }
}

/// Stops an unfinished job if it turns out to need a file, until the returned value is dropped.
fn watch(check: &ResultCheck, master: &mut Connection, job: &JobRef) -> Option<impl Sized + use<>> {
    let id = status_of(master, job).ok().filter(|view| !view.status.is_ended())?.job_id;
    check.add_record(&record_of(master, &id, RecordsQuery::default())?);
    Some(check.watch(master.duplicate(), id))
}

/// Saves the files that `submit` has left to a later command in this directory, and returns the exit code.
fn collect(args: &ResultArgs, master: &Connection, job: JobRecord, check: &ResultCheck) -> CliResult {
    // The jobs of `each` have an input row, and are collected together.
    let (Some(batch), None, true) = (job.options.batch.clone(), &job.options.row, job.view.status.is_ended()) else {
        return Ok(exit::OK);
    };
    let _root = InProject::of(LogSubject::Batch(batch.as_str()));
    let here = Path::new(".");
    let pending = PendingOutputs::of(here);
    // A command that still waits for its job saves the files itself.
    if pending.of_job(&job).is_empty() || is_running(batch.as_str(), here) {
        return Ok(exit::OK);
    }
    save_jobs(&args.to, &batch, &[(master.address().clone(), job)], check, |job| pending.of_job(job))
}

/// Saves the newest checkpoint of a job that has not ended, if `--output-dir` is given.
fn save_checkpoint(master: &Connection, job: &JobId, named: &NamedOutputs<'_>) -> io::Result<()> {
    if named.dir.is_none() {
        return Ok(());
    }
    let outputs = JobOutputs::new(master, job, None, Arc::default());
    match outputs.tree() {
        Ok(tree) if tree.is_empty() => {
            eprintln!("note: the job has saved no checkpoint yet; add --files to save its current files");
        }
        Ok(_) => Transaction::default().save_checkpoint(named, job, &outputs)?,
        Err(error) => {
            eprintln!("note: nothing was saved: {error}; add --files to save the current files of a running job");
        }
    }
    Ok(())
}

/// Prints a job's software packages, if any, to standard error, because standard output is reserved for its result.
fn show_packages(master: &Connection, record: &JobRecord) {
    let is_command = record.view.service.as_ref().is_some_and(|service| service.as_str() == "shell");
    if is_command && record.params.as_ref().is_some_and(|params| ImpliedNeeds::of_command(params).conda) {
        match packages_of(master, &record.view.job_id) {
            Ok(packages) => eprintln!("packages: {}", printable(&packages.join(" "))),
            Err(error) => eprintln!("note: cannot list the job's conda packages: {error}"),
        }
    }
}

/// The current state of a job, from whichever master has it.
pub(crate) fn status_of(master: &mut Connection, job: &JobRef) -> Result<JobView, AskError> {
    let reply = ask_about(master, job, &status_query(job.clone(), None))?;
    reply.read(master.address()).map(|(_, JobAnswer { job, .. })| job)
}

/// What a job without a GPU has had to do with its worker's GPUs so far. Empty if the master does not answer.
pub(crate) fn gpu_remarks_on(master: &mut Connection, job: &JobRef) -> Vec<String> {
    let Ok(job) = status_of(master, job) else {
        return Vec::new();
    };
    let result = if job.status == JobStatus::Running {
        let query = RecordsQuery { output: true, ..RecordsQuery::default() };
        record_of(master, &job.job_id, query).and_then(|record| record.view.result)
    } else {
        job.result
    };
    result.iter().flat_map(gpu_remarks).collect()
}

/// Returns a hint about output buffering, once a command has run long enough that having no output would be surprising.
fn buffering_hint(record: &JobRecord) -> Option<&'static str> {
    let spec = CommandSpec::parse(record.params.as_ref()?);
    let words = shell::words(spec.texts());
    let is_unbuffered = record.options.checkpoint.is_some()
        || spec.resident.is_some()
        || words.iter().chain(spec.env.keys()).any(|word| word == "-u" || word.starts_with("PYTHONUNBUFFERED"));
    let names_python = words.iter().any(|word| word.contains("python") || word.ends_with(".py"));
    let threshold = Duration::from_secs(if names_python { 2 } else { 30 });
    (!is_unbuffered && record.view.status == JobStatus::Running && record.duration? >= threshold).then_some(
        "the job has printed nothing on standard output so far. Python and many other programs buffer it; for Python, \
         use `python -u` or submit with `--env PYTHONUNBUFFERED=1`",
    )
}

fn lock(printed: &Mutex<OutputWriter>) -> MutexGuard<'_, OutputWriter> {
    printed.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Writes a command's output so far, and then polls the job's progress reports for more, until the caller drops
/// `printed`. Errors are ignored, because the code that waits for the job hits them too.
fn follow_reports(master: &mut Connection, job: &JobRef, printed: &Arc<Mutex<OutputWriter>>) {
    let Ok(job) = status_of(master, job) else { return };
    if job.status.is_ended() {
        return;
    }
    let query = RecordsQuery { output: true, ..RecordsQuery::default() };
    let first = record_of(master, &job.job_id, query.clone());
    let Some(first) = first.filter(|it| runs_command(&it.view) && !it.result_omitted) else {
        if job.status == JobStatus::Running {
            eprintln!(
                "note: live output is available only if this attempt was followed from its start, as by \
                 `submit --wait`"
            );
        }
        return;
    };
    *lock(printed) = OutputWriter::to_standard_streams(Following::LateWithReports);
    if let Some(report) = &first.view.result {
        lock(printed).write_report(first.view.attempt, report);
    }
    let printed = Arc::downgrade(printed);
    let mut connection = master.duplicate();
    thread::spawn(move || {
        let mut has_hinted = false;
        while let Some(printed) = printed.upgrade() {
            let record = record_of(&mut connection, &job.job_id, query.clone());
            if record.as_ref().is_none_or(|record| is_standby(&record.codes)) {
                connection.find_job(&JobRef::Id(job.job_id.clone()));
            }
            let hint = record.as_ref().and_then(buffering_hint);
            let Some(view) = record.map(|record| record.view).filter(|view| view.status == JobStatus::Running) else {
                sleep(IDLE_POLL_INTERVAL);
                continue;
            };
            if let Some(report) = &view.result {
                lock(&printed).write_report(view.attempt, report);
            }
            if let Some(hint) = hint
                && !std::mem::replace(&mut has_hinted, true)
                && !lock(&printed).has_stdout()
            {
                eprintln!("note: {hint}");
            }
            sleep(RUNNING_POLL_INTERVAL);
        }
    });
}

fn fetch_job(
    args: &ResultArgs,
    job: &JobRef,
    started: Instant,
    connection: &mut dyn RequestChannel,
    print: &mut dyn FnMut(&JobOutput),
    pause: &mut dyn FnMut(Duration),
) -> Result<NodeReply, AskError> {
    let wait = args.wait.or(args.follow.then_some(WaitLimit(None)));
    let Some(wait) = wait else { return ask_about(connection, job, &status_query(job.clone(), None)) };
    let until = wait.0.map(|wait| started + wait);
    let output = if args.follow { Watch::Bytes } else { Watch::No };
    let mut waiting = JobWaiter {
        until,
        output,
        print,
        on_accepted: None,
        pause,
        notify: |text| eprintln!("{text}"),
        reports_running: true,
    };
    waiting.run(connection, waiting.query(job.clone()))
}

fn format_result(args: &ResultArgs, outcome: Result<NodeReply, AskError>, streamed: bool) -> CommandOutput {
    let (line, answer) = match outcome.and_then(|reply| reply.read::<JobAnswer>(&args.to.to)) {
        Ok(read) => read,
        Err(error) => return CommandOutput::error(error),
    };
    let show =
        |is_command| command_output::job(&answer, &line, OutputStyle::for_stdout(args.json), is_command, streamed);
    let shown = show(runs_command(&answer.job));
    let has_output = answer.job.result.as_ref().is_some_and(|result| result.member("STDOUT").is_some());
    if args.follow && has_output {
        // The output has already been streamed, so don't print it again as JSON.
        return CommandOutput { code: shown.code, ..show(true) };
    }
    let is_command = has_output && answer.job.result.as_ref().is_some_and(|result| result.member("STDERR").is_some());
    if is_command && !args.json && OutputStyle::for_stdout(false).terminal {
        let printed = show(true);
        let [out, err] = [(&printed.bytes[0], &printed.out), (&printed.bytes[1], &printed.err)]
            .map(|(bytes, text)| for_terminal(&(readable(bytes) + text)));
        // `job show` does not pass on the job's exit code here, so print the failure reason, which contains it.
        let reason = if printed.err.ends_with(&shown.err) { "" } else { &shown.err };
        return CommandOutput { out: out + &err + reason, code: shown.code, ..CommandOutput::default() };
    }
    shown
}

/// Sanitises text for a terminal. Of a line that a progress bar has redrawn many times, only the last state is kept.
fn for_terminal(text: &str) -> String {
    let line = |line: &str| {
        let last = line.rsplit('\r').find(|state| !state.is_empty()).unwrap_or_default();
        printable_with_tabs(last) + "\n"
    };
    text.lines().map(line).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use mutirao_testing::scripted::{ScriptStep, ScriptedNode};
    use mutirao_wire::{
        Body, ErrorAnswer, ErrorCode, JobAnswer, JobRef, JobStatus, JobTask, JobView, Json, ServiceName,
    };

    use super::*;
    use crate::cli::exit;
    use crate::cli::output::command_output::tests::job;

    #[derive(Parser, Debug)]
    struct ShowCommandLine {
        #[command(flatten)]
        result: ResultArgs,
    }

    fn parsed(words: &[&str]) -> Result<ResultArgs, clap::Error> {
        ShowCommandLine::try_parse_from(["result"].iter().chain(words)).map(|line| line.result)
    }

    fn run(words: &[&str], steps: impl IntoIterator<Item = ScriptStep>) -> (CommandOutput, Vec<Body>) {
        let args = parsed(words).unwrap();
        let mut script = ScriptedNode::new("127.0.0.1:9101", steps);
        let job = args.job.resolve(&args.to, Access::Read).unwrap().remove(0).job("show").unwrap();
        let outcome = fetch_job(&args, &job, Instant::now(), &mut script, &mut |_| {}, &mut |_| {});
        (format_result(&args, outcome, false), script.requests())
    }

    fn answer(job: JobView) -> ScriptStep {
        ScriptStep::Answer(Body::JobAnswer(Box::new(JobAnswer {
            task: JobTask::Result,
            duplicate: false,
            job,
            codes: Default::default(),
        })))
    }

    #[test]
    fn a_job_is_named_by_either_id_or_key() {
        let sent = |words: &[&str]| match run(words, [answer(job(JobStatus::Ok))]).1.remove(0) {
            Body::Result(query) => query.job,
            other => panic!("{other:?}"),
        };
        assert!(matches!(sent(&["3fa9c1d2-7-42"]), JobRef::Id(id) if id.as_str() == "3fa9c1d2-7-42"));
        assert!(matches!(sent(&["--key", "k 1"]), JobRef::Key(key) if key == "k 1"));
        assert!(parsed(&[]).is_err() && parsed(&["3fa9c1d2-7-42", "--key", "k"]).is_err() && parsed(&["a b"]).is_err());
    }

    #[test]
    fn a_result_a_status_and_an_error_have_different_exit_codes() {
        let done = JobView { result: Json::new("{\"n\":7}"), ..job(JobStatus::Ok) };
        let (shown, _) = run(&["3fa9c1d2-7-42"], [answer(done)]);
        assert_eq!((shown.out.as_str(), shown.code), ("{\"n\":7}\n", exit::OK));
        let (shown, _) = run(&["3fa9c1d2-7-42"], [answer(job(JobStatus::Delayed))]);
        assert_eq!((shown.out.as_str(), shown.code), ("a-1-1 DELAYED\n", exit::UNFINISHED));
        let unknown = ErrorAnswer::new("RESULT", ErrorCode::NotFound, "no job a-1-1 here");
        let (shown, _) = run(&["3fa9c1d2-7-42"], [ScriptStep::Answer(Body::Error(Box::new(unknown)))]);
        assert_eq!(shown.code, exit::FAILURE);
        assert!(shown.err.contains("no job a-1-1 here (NOT_FOUND); `node job ls`"), "{}", shown.err);
    }

    #[test]
    fn waiting_polls_until_the_end_and_returns_the_exit_code_of_the_command() {
        let ran = JobView {
            service: ServiceName::new("shell"),
            method: ServiceName::new("run"),
            result: Json::new(r#"{"EXIT":4,"STDOUT":"x"}"#),
            ..job(JobStatus::Nok)
        };
        let steps = [answer(job(JobStatus::Running)), ScriptStep::Close, answer(ran)];
        let (shown, sent) = run(&["3fa9c1d2-7-42", "--wait", "--follow"], steps);
        assert_eq!((shown.out.as_str(), shown.code, sent.len()), ("x", 4, 3));
    }
}
