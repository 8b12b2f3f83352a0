//! Finds the interrupted run that `mutirao each` should resume: one with the same command, options and shared files,
//! and at least one input in common. Input order and file timestamps are ignored.
//!
//! A run's stored *record* lets a later invocation continue it.

use std::collections::VecDeque;
use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{Receiver, bounded};
use mutirao_batch::inputs::{EachInput, Shell};
use mutirao_cli_support::CliResult;
use mutirao_client::engine::BatchPlan;
use mutirao_client::transaction::{Opened, RunKeys, Transaction};
use mutirao_wire::stable_text::format_stable;
use mutirao_wire::{After, JobOptions, Submit};

use super::jobs::JobTemplate;
use super::{EachArgs, InputIter};

/// The number of inputs buffered for the submitting thread.
const READ_AHEAD: usize = 256;

/// How many inputs to read ahead, and how long to wait for each, when searching for one that belongs to an interrupted
/// run.
const LOOK_AHEAD: usize = 100_000;
const INPUT_TIMEOUT: Duration = Duration::from_millis(200);

/// How long to wait for each input while the finished jobs of an earlier run are examined. A job whose input comes
/// later cannot have its changes taken back.
const EXAMINATION_TIMEOUT: Duration = Duration::from_secs(3);

/// A stream of inputs that supports looking ahead.
pub(super) struct InputStream {
    /// The inputs that have already been read ahead.
    pub(super) ahead: VecDeque<Result<EachInput, String>>,
    pub(super) rest: Receiver<Result<EachInput, String>>,
}

/// The part of an input's JSON row that holds its values and their names.
pub(super) fn values_of(input: &EachInput) -> &str {
    input.row.as_str().split_once(',').map_or("", |(_, values)| values)
}

impl InputStream {
    /// Spawns a thread that reads the remaining inputs.
    pub(super) fn start(first: EachInput, mut others: InputIter) -> io::Result<InputStream> {
        let (sender, rest) = bounded(READ_AHEAD);
        let read = move || others.all(|input| sender.send(input).is_ok());
        thread::Builder::new().name("inputs".to_owned()).spawn(read)?;
        Ok(InputStream { ahead: [Ok(first)].into(), rest })
    }

    /// Peeks at the inputs that are available promptly, without consuming them.
    pub(super) fn look_ahead(&mut self) -> impl Iterator<Item = EachInput> {
        self.peek(LOOK_AHEAD, INPUT_TIMEOUT)
    }

    /// Peeks at up to `count` inputs, waiting up to `timeout` for each.
    fn peek(&mut self, count: usize, timeout: Duration) -> impl Iterator<Item = EachInput> {
        (0..count).map_while(move |nth| {
            if nth == self.ahead.len() {
                self.ahead.extend(self.rest.recv_timeout(timeout));
            }
            self.ahead.get(nth)?.clone().ok()
        })
    }
}

/// Decides about the jobs whose files an earlier run has saved. Returns whether the changes of some were taken back,
/// so that the shared inputs must be read again.
pub(super) fn examine_finished_jobs(
    transaction: &mut Transaction<Opened>,
    JobTemplate { args, paths, .. }: &JobTemplate<'_>,
    inputs: &mut InputStream,
) -> CliResult<bool> {
    let Some(earlier_jobs) = transaction.earlier_jobs() else { return Ok(false) };
    // Leave the files alone if no job could replace them.
    args.request.to.join()?;
    let ahead = inputs.peek(LOOK_AHEAD + earlier_jobs, EXAMINATION_TIMEOUT);
    Ok(transaction.examine(ahead.map(|input| (paths.files_of(&input), paths.own_inputs(&input).ok().flatten())))?)
}

/// Makes the plan resume the interrupted run that these inputs belong to, if there is one. `first` is the first job.
pub(super) fn resume(
    transaction: &Transaction<Opened>,
    plan: &mut BatchPlan,
    JobTemplate { args, dir, paths, .. }: &JobTemplate<'_>,
    first: &Submit,
    inputs: &mut InputStream,
) {
    if args.job.update {
        return;
    }
    let mut keys = RunKeys { by_position: positional_run_key(plan.options(), first), by_input: Vec::new() };
    // `--shell sh` also continues a run that was started without the option, when `sh` was the default.
    let shells: &[_] = if args.shell == Some(Shell::Sh) { &[None, args.shell] } else { &[args.shell] };
    for as_shared_project in args.job.project.get().map(|_| true).into_iter().chain([false]) {
        for &shell in shells {
            keys.by_input.push(Box::new(move |content| run_key(args, shell, dir, content, as_shared_project)));
        }
    }
    let outputs =
        paths.may_save_into_inputs().then(|| inputs.look_ahead().flat_map(|input| paths.outputs_of(&input)).collect());
    transaction.resume(plan, &keys, outputs, args.halts(), &mut |record| {
        record.is_continued_by(inputs.look_ahead().map(|input| values_of(&input).to_owned()), LOOK_AHEAD)
    });
}

/// The key that identifies equivalent runs. `content` is the digest of the shared input files.
fn run_key(
    EachArgs { inputs, job, files, .. }: &EachArgs,
    shell: Option<Shell>,
    dir: &Option<String>,
    content: &str,
    as_shared_project: bool,
) -> String {
    let shell = shell.map(|shell| match shell {
        Shell::Sh => format_stable("Sh", &[]),
        Shell::Bash => format_stable("Bash", &[]),
        Shell::Cmd => format_stable("Cmd", &[]),
    });
    let template = "FileArgs { input: %, exclude: ExcludeArgs { exclude: % }, output: % }";
    let files = format_stable(template, &[&files.input, &files.exclude.exclude, &files.output]);
    let job = job.run_key_text(as_shared_project);
    format_stable("each (%, %, %, %, %, %)", &[&inputs.command, &shell, dir, &job, &files, &content.to_owned()]).0
}

/// The start of the run key of stored records that identify inputs only by position.
fn positional_run_key(options: &JobOptions, first: &Submit) -> String {
    let Submit { params, priority, delay, timeout, attempts, .. } = first;
    let JobOptions { batch, queue, retry_on_exit, copies, local, needs, checkpoint, stop_within, .. } = options;
    let after = &options.after.as_deref().map(|After { names, take, any, .. }| {
        let newer = format_stable(if any.is_empty() { "" } else { ", any: %, seen: None" }, &[any]);
        format_stable("After { names: %, jobs: 0, methods: None, take: %% }", &[names, take, &newer])
    });
    let newer = if checkpoint.is_some() || stop_within.is_some() { ", checkpoint: %, stop_within: %" } else { "" };
    let newer = &format_stable(newer, &[checkpoint, stop_within]);
    let work = format_stable(
        "each Submit { service: shell, method: run, params: %, priority: %, delay: %, timeout: %, attempts: %, key: None, \
         wait: None, output: No, follow: false, hops: 0, ignored: None } JobOptions { batch: %, queue: %, \
         retry_on_exit: %, copies: %, files: None, tree: false, local: %, needs: %, row: None, after: %, owner: None% }",
        &[params, priority, delay, timeout, attempts, batch, queue, retry_on_exit, copies, local, needs, after, newer],
    );
    work.0
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use mutirao_wire::Json;

    use super::*;

    #[derive(Parser)]
    struct EachCommandLine {
        #[command(flatten)]
        each: EachArgs,
    }

    #[test]
    fn run_keys_match_those_of_earlier_releases() {
        let line = "each cat --shell bash --delay 1.5 --env A=b --input d --after x --batch b";
        let args = EachCommandLine::parse_from(line.split(' ')).each;
        assert_eq!(
            run_key(&args, args.shell, &None, "f", false),
            "each (Some(\"cat\"), Some(Bash), None, JobSettings { priority: None, delay: Some(Span(1.5s)), timeout: None, \
             attempts: None, retry_on_exit: false, checkpoint: None, stop_within: None, batch: Some(b), update: false, \
             env: [(\"A\", \"b\")], queue: None, copies: None, local: false, after: [x], after_any: [], take: [], \
             needs: JobNeeds(Needs(None)) }, FileArgs { input: [\"d\"], exclude: ExcludeArgs { exclude: [] }, \
             output: [] }, \"f\")"
        );
        let first = Submit { params: Json::new("[1]").unwrap(), ..args.job.defaults(&"shell".parse().unwrap()) };
        assert_eq!(
            positional_run_key(&args.job.options(), &first),
            "each Submit { service: shell, method: run, params: [1], priority: 4, delay: 1.5s, timeout: None, \
             attempts: None, key: None, wait: None, output: No, follow: false, hops: 0, ignored: None } JobOptions { \
             batch: Some(b), queue: None, retry_on_exit: false, copies: None, files: None, tree: false, local: false, \
             needs: Needs(None), row: None, after: Some(After { names: [x], jobs: 0, methods: None, take: [] }), \
             owner: None }"
        );
    }
}
