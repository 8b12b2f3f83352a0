//! Submits the one job of `mutirao submit`, waits for it if asked to, and prints what becomes of it.

use std::io::{self, IsTerminal};
use std::slice;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_batch::hints::failure_note;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::advisor::{AdvisorOptions, JobAdvisor};
use mutirao_client::ask::{AskError, NodeReply, RequestChannel};
use mutirao_client::batches::BatchSummary;
use mutirao_client::connection::Connection;
use mutirao_client::engine::command::CommandOptions;
use mutirao_client::engine::written_twice::WrittenTwice;
use mutirao_client::engine::{BatchPlan, JobDraft, long_output_set, single};
use mutirao_client::files::is_dash;
use mutirao_client::job_output::{Following, OutputWriter};
use mutirao_client::outside::ResultCheck;
use mutirao_client::transaction::{Opened, RunFiles, SingleJob, Transaction};
use mutirao_client::waiting::{JobWaiter, check_no_worker, rerun_note};
use mutirao_conventions::software;
use mutirao_files::attached::OutputsSummary;
use mutirao_os::PROGRAM;
use mutirao_wire::batch::digest;
use mutirao_wire::cause::Cause;
use mutirao_wire::command::{CommandSpec, CommandSummary};
use mutirao_wire::shell::shell_word;
use mutirao_wire::{Address, BatchName, Body, JobAnswer, JobId, JobOutput, JobStatus, JobView, Json, Submit, Watch};

use super::job_args::note_time_limit;
use super::outputs::{OutputSaver, apply_check};
use super::outside::kept_note;
use super::progress::{collection_hint, preview};
use super::{SubmitArgs, hints, interruption};
use crate::cli::batch::printer::print_report;
use crate::cli::node::option_source::{command_line, time_after_wait};
use crate::cli::output::command_output::{self, CommandOutput, OutputStyle};
use crate::cli::{exit, make};

/// Returns the exit code, or `None` if the job must be submitted again with what `check` has found it to need.
pub(super) fn submit(
    args: &SubmitArgs,
    target: Option<&make::MakeTarget>,
    check: &ResultCheck,
) -> CliResult<Option<u8>> {
    let submit = args.submit().map_err(CommandError::usage)?;
    args.check_redirection()?;
    if args.detach && args.files.output.iter().any(|path| is_dash(path)) {
        let hint = format!("`{PROGRAM} job show ID --wait --output -` prints the output later");
        return Err(CommandError::usage("--detach cannot be used with `--output -`").with_hint(hint));
    }
    if !args.for_make {
        warn_of_mistakes(args);
    }
    if let Some(target) = &args.target
        && !target.is_shell()
    {
        hints::check_service(&args.to, target, args.params.is_some())?;
    }
    let mut plan = args.plan();
    let mut transaction = Transaction::open(args.run_files(&submit.params));
    if args.merges() || (args.detach && args.files.has_outputs()) {
        // Undoing a merge, or saving files later, needs a batch.
        plan.name_batch("submit");
    }
    let batch = plan.options().batch.clone();
    let job = &SingleJob {
        line: &args.command.join(" "),
        inputs: &args.files.input,
        outputs: args.files.outputs(),
        has_dependencies: plan.options().after.is_some() || args.files.dataset.iter().any(|it| it.is_absolute()),
        has_own_key: args.key.is_some(),
    };
    let read = |transaction: &_| draft(args, submit.clone(), &plan, transaction, job);
    let mut draft = read(&transaction)?;
    // Standard input cannot be read a second time.
    if transaction.earlier_jobs().is_some() && !args.files.input.iter().any(|path| is_dash(path)) {
        // Leave the files alone if no job could replace them.
        args.to.join()?;
        if transaction.examine_single(job, &draft)? {
            draft = read(&transaction)?;
        }
    }
    let transaction = &transaction.begin_single(&plan, job, &mut draft)?;
    if args.dry_run {
        return preview(plan, [Ok(draft)], args.json).map(Some);
    }
    let report = || batch.as_ref().map_or(exit::OK, |batch| print_report(transaction.report(batch)));
    if draft.done_by.is_some() {
        return Ok(Some(report()));
    }
    let uses = plan.uses.clone();
    let mut master = transaction.prepare_single(plan, job, &mut draft)?;
    let following = match (draft.options.retry_on_exit, &draft.options.checkpoint) {
        (true, None) => Following::EveryAttempt,
        (true, Some(_)) => Following::ResumingAttempts,
        (false, _) => Following::NewJob,
    };
    let mut printed = OutputWriter::to_standard_streams(following);
    handle_interrupts(args, &draft, &master, target)?;
    let on_accepted = |id: &JobId| {
        transaction.on_single_accepted(id, job);
        check.remember_discards(batch.as_ref().map_or(id.as_str(), |batch| batch.as_str()));
    };
    let mut outcome = send(args, &draft, &on_accepted, check, &mut master, &mut printed);
    interruption::yield_to_signal_thread();
    if args.time_limit().is_some() && CommandSummary::of(&draft.submit.params).specifies_dir {
        mutirao_client::engine::terminal::refresh_project();
    }
    let signal = target.and_then(|target| target.finish(outcome.as_ref().ok().and_then(result_of)));
    if let Ok(reply) = &outcome {
        batch.iter().for_each(|batch| BatchSummary::await_propagation(&master, batch));
        printed.fetch_rest(&master, reply);
    }
    let errors = printed.finish(outcome.as_ref().ok());
    if let Ok(reply) = &outcome
        && let Body::JobAnswer(answer) = &reply.message.body
        && let Some(note) = rerun_note(&mut master, &answer.job)
    {
        eprintln!("{note}");
    }
    let refusal = if args.time_limit().is_some() { apply_check(check, &master, &mut outcome) } else { None };
    let ended = outcome.as_ref().ok().and_then(job_of).cloned();
    // A file or a pipe would get the output of both jobs.
    if let Some(view) = ended.as_ref().filter(|view| check.is_repeated(&view.job_id))
        && (!printed.has_stdout() || io::stdout().is_terminal())
    {
        transaction.abandon_single();
        batch.iter().try_for_each(|batch| ResultCheck::withdraw(&master, batch, slice::from_ref(&view.job_id)))?;
        return Ok(None);
    }
    if let Some(view) = &ended {
        transaction.follow(check, &view.job_id, view.status == JobStatus::Ok);
    }
    let saving = OutputSaver { transaction, job };
    let hint = batch.as_ref().zip(outcome.as_ref().ok()).and_then(|(batch, reply)| hint(args, &saving, batch, reply));
    let rest = |outcome, streamed| format_result(args, outcome, streamed);
    let shown = match args.time_limit() {
        Some(_) => saving.finish(&master, outcome, args.json, printed.has_output(), rest),
        None => rest(outcome, false),
    };
    let mut shown = shown.refused(refusal);
    if let Some(view) = &ended {
        let options = args.files.output_options();
        let options = if args.merges() { "" } else { &options };
        shown.err += &kept_note(check, &format!("job show {}{options}", view.job_id));
    }
    let code = shown.with_errors(errors).print();
    let merged = report();
    hint.iter().for_each(|hint| eprintln!("{hint}"));
    if let Some(signal) = signal {
        make::die_of(signal);
    }
    if let (Some(batch), Some(_)) = (&batch, args.time_limit())
        && let Some(why) = uses.check_running_jobs(&master, batch)
    {
        return Err(why.into());
    }
    Ok(Some(if code == exit::OK { merged } else { code }))
}

/// Says how to get the files of a job that this command does not save.
fn hint(args: &SubmitArgs, saving: &OutputSaver<'_>, batch: &BatchName, reply: &NodeReply) -> Option<String> {
    let Body::JobAnswer(answer) = &reply.message.body else { return None };
    if !saving.is_wanted() {
        let has_files = result_of(reply).and_then(OutputsSummary::from_result).is_some_and(|files| files.count > 0);
        let command = format!("{PROGRAM} batch results {batch} --output-dir DIR");
        has_files.then(|| format!("note: the job's files are kept with its batch; to save them: {command}"))
    } else if args.detach {
        Some(collection_hint(batch))
    } else {
        let is_awaited = saving.transaction.merges() && !answer.job.status.is_ended();
        is_awaited.then(|| format!("to merge the job's changes later: {PROGRAM} batch results {batch} --wait"))
    }
}

/// Decides what Ctrl-C does and says while the job is awaited.
fn handle_interrupts(
    args: &SubmitArgs,
    draft: &JobDraft,
    master: &Connection,
    target: Option<&make::MakeTarget>,
) -> CliResult<()> {
    let key = draft.submit.key.clone().unwrap_or_default();
    if args.cancel_on_interrupt {
        let watched = interruption::cancel_on_interrupt(master.duplicate(), key, target.cloned());
        watched.map_err(|error| format!("cannot handle signals, so nothing was submitted: {error}"))?;
    } else if let (Some(batch), true) = (&draft.options.batch, args.merges()) {
        interruption::warn_on_interrupt(format!("{PROGRAM} batch results {batch} --wait"))?;
    } else if args.files.has_outputs() {
        let options = args.files.output_options();
        interruption::warn_on_interrupt(format!("{PROGRAM} job show --key {} --wait{options}", shell_word(&key)))?;
    } else if args.wait.is_some() && !args.for_make {
        let cancel = format!("{PROGRAM} job cancel --key {}", shell_word(&key));
        interruption::say_on_interrupt(format!("the job keeps running; to cancel it: {cancel}"))?;
    }
    Ok(())
}

fn job_of(reply: &NodeReply) -> Option<&JobView> {
    let Body::JobAnswer(answer) = &reply.message.body else { return None };
    Some(&answer.job)
}

fn result_of(reply: &NodeReply) -> Option<&Json> {
    job_of(reply)?.result.as_ref()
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
fn draft(
    args: &SubmitArgs,
    submit: Submit,
    plan: &BatchPlan,
    transaction: &Transaction<Opened>,
    job: &SingleJob<'_>,
) -> CliResult<JobDraft> {
    if !args.dry_run {
        WrittenTwice::find(&args.to.open(), plan.options(), &args.files.paths()).check(&submit.params)?;
    }
    let datasets = args.files.datasets()?;
    let mut inputs = args.files.inputs(&args.to.open(), &submit.params, args.job.project.get())?;
    let mut spec = CommandSpec::parse(&submit.params);
    let mut project = args.job.project.jobs(&inputs, args.job.bundle.as_deref(), &args.to, args.job.plain);
    spec.project = project.as_mut().map(|project| project.spec_for(&spec, &args.job.env)).transpose()?;
    let params = if spec.project.is_some() { &spec.to_params() } else { &submit.params };
    transaction.select_inputs(job, &mut inputs, params)?;
    // `--update` pairs each job with its earlier version by its `input` label. Use an empty label, so that this single
    // job always matches.
    let mut draft = JobDraft { input: Some(String::new()), ..JobDraft::new(submit, plan.options().clone()) };
    let command = CommandOptions {
        inherited: args.job.inherited.as_ref(),
        checkpoints: &args.job.table.checkpoints,
        datasets: Some(&datasets),
        conda: args.job.bundle.as_deref(),
        project: spec.project.as_ref(),
        plain: args.job.plain,
        has_files: args.files.transfers_files(&inputs),
        ..CommandOptions::default()
    };
    command.apply(&mut draft.submit, &mut draft.options).map_err(CommandError::usage)?;
    if let Some(bundle) = &args.job.bundle {
        bundle.send_with(&mut inputs)?;
    }
    let are_sent = args.files.transfers_files(&inputs);
    if plan.options().batch.is_some() && (are_sent || plan.options().after.is_some()) {
        draft.content = inputs.digest();
    }
    // Without a file set of its own, a job with a setup runs in a directory from which nothing is collected.
    let collects_files = args.job.has_setup() && args.has_private_directory() && draft.options.after.is_none();
    draft.files = (are_sent || collects_files).then_some(inputs);
    if args.is_shell() && plan.settings().wait.is_none() {
        // Nobody is streaming the output, so store it in full: a dependent job would fail on truncated output.
        draft.options.files.get_or_insert_with(long_output_set);
    }
    Ok(draft)
}

impl SubmitArgs {
    /// What the job with these parameters does with the user's files.
    fn run_files(&self, params: &Json) -> RunFiles {
        let project = self.job.project.get();
        let batch = self.job.options().batch;
        let merges = self.merges();
        // The records of merges and edits must not depend on the default shell, or an edit could be applied twice.
        let params = self.default_bash().params_in_sh(params);
        let place = match (merges, project, &batch) {
            (true, Some(project), _) => project.dir.to_string(),
            (false, _, Some(batch)) => batch.to_string(),
            _ => String::new(),
        };
        let root = merges.then(|| ".".into());
        RunFiles {
            project: project.cloned(),
            destinations: self.files.output.iter().chain(&self.files.output_dir).cloned().chain(root).collect(),
            command: digest([params.as_str(), &place]),
            template: Some(String::new()),
            merges,
            tracks_edits: self.job.update && !self.files.input.is_empty() && (merges || !self.files.output.is_empty()),
            has_setup: self.job.has_setup(),
            is_update: self.job.update,
            again: self.again,
            is_detached: self.detach,
            is_dry_run: self.dry_run,
            batch,
            ..RunFiles::default()
        }
    }

    /// The settings for waiting for the job, with the time limit counted from now.
    fn waiter<'a>(&self, print: &'a mut dyn FnMut(&JobOutput), pause: &'a mut dyn FnMut(Duration)) -> JobWaiter<'a> {
        // Don't stream output that may be saved to a file. It is fetched afterwards.
        let output = if self.is_shell() && !self.files.has_outputs() { Watch::Bytes } else { Watch::No };
        let until = self.time_limit().flatten().map(|wait| Instant::now() + wait);
        let notify = |text: &str| eprintln!("{text}");
        JobWaiter { until, output, print, on_accepted: None, pause, notify, reports_running: !self.for_make }
    }
}

/// Submits the job and prints the master's notes about it. Afterwards, `master` points to the master that has the job.
fn send(
    args: &SubmitArgs,
    draft: &JobDraft,
    record_accepted: &dyn Fn(&JobId),
    check: &ResultCheck,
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
    let mut watches = Vec::new();
    let mut on_accepted = |id: &JobId, master: &Address| {
        if args.for_make {
            return;
        }
        // Standard output is reserved for the result.
        eprintln!("job {id}");
        record_accepted(id);
        note_limit(&mut args.to.open_at(master), id);
        advisors.extend(advise(&args.to.open_at(master), id));
        watches.push(check.watch(args.to.open_at(master), id.clone()));
    };
    let mut print = |output: &JobOutput| printed.write(output);
    let mut pause = sleep;
    let mut waiting = JobWaiter { on_accepted: Some(&mut on_accepted), ..args.waiter(&mut print, &mut pause) };
    let (other, reply) = single::send(draft, master, &mut open, &mut waiting, waits)?;
    if let Some(other) = other {
        master.switch_to(other.address());
    }
    if !waits && let Body::JobAnswer(answer) = &reply.message.body {
        record_accepted(&answer.job.job_id);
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
            let note = failure_note(
                answer.job.result.as_ref(),
                answer.job.reason.as_deref(),
                args.job.project.get().is_some(),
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
    use mutirao_testing::scripted::{ScriptStep, ScriptedNode, redirect};
    use mutirao_wire::{ErrorAnswer, ErrorCode, JobStatus, JobTask};

    use super::*;
    use crate::cli::output::command_output::tests::job;
    use crate::cli::submit::tests::args;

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
