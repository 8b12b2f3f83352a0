//! Finds the interrupted run that `mutirao each` should resume: one with the same command, options and shared files,
//! and at least one input in common. Input order and file timestamps are ignored.
//!
//! A run's stored *record* lets a later invocation continue it.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{Receiver, bounded};
use mutirao_batch::inputs::{EachInput, Shell};
use mutirao_cli_support::CliResult;
use mutirao_client::engine::{BatchPlan, Error};
use mutirao_client::files::merge::OutputMerge;
use mutirao_files::scan::PathPatterns;
use mutirao_wire::batch::digest;
use mutirao_wire::stable_text::format_stable;
use mutirao_wire::{After, JobOptions, Submit};
use uuid::Uuid;

use super::files::path_from_bytes;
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

/// Decides about the jobs whose files an unfinished run has saved. Returns whether the changes of some were taken back,
/// so that the shared inputs must be read again.
pub(super) fn examine_finished_jobs(template: &mut JobTemplate<'_>, inputs: &mut InputStream) -> CliResult<bool> {
    let Some(edits) = template.paths.edits.clone().filter(|edits| edits.is_unfinished()) else { return Ok(false) };
    // Leave the files alone if no job could replace them.
    template.args.request.to.join()?;
    let ahead = inputs.peek(LOOK_AHEAD + edits.earlier_jobs(), EXAMINATION_TIMEOUT);
    let jobs = ahead.filter_map(|input| template.paths.foresee(&input, template.has_dependencies())).collect();
    Ok(edits.prepare(jobs, &PathPatterns::new(&template.paths.discards)?, &mut template.paths.saved)?)
}

/// Makes the plan resume the interrupted run that these inputs belong to, if there is one. `first` is the first job.
pub(super) fn resume(
    plan: &mut BatchPlan,
    template: &JobTemplate<'_>,
    first: &Submit,
    inputs: &mut InputStream,
) -> Result<(), Error> {
    let JobTemplate { args, dir, paths, .. } = template;
    if args.job.update {
        return Ok(());
    }
    plan.is_private = dir.is_none();
    let by_position = positional_run_key(plan, first);
    if plan.has_record(by_position.as_bytes()) {
        plan.resume_by_position(by_position.as_bytes());
        return Ok(());
    }
    let as_shared_project = has_record_of_shared_project(plan, args, dir);
    // `--shell sh` also continues a run that was started without the option, when `sh` was the default.
    let had_default = args.shell == Some(Shell::Sh)
        && plan.has_record(run_key(args, None, dir, &plan.content, as_shared_project).as_bytes());
    let shell = if had_default { None } else { args.shell };
    let key = |content: &String| run_key(args, shell, dir, content, as_shared_project);
    if let Some((merge, shared)) = paths.merge.as_ref().zip(plan.shared.as_ref()) {
        // Changes that the interrupted run applied with `--output .` do not count as changed inputs, so look up the run
        // by the digests of the original files.
        let mut originals = merge.original_digests(&key(&String::new()), shared).into_iter();
        if let Some(content) = originals.find(|content| plan.has_record(key(content).as_bytes())) {
            plan.content = content;
        }
    } else if paths.may_save_into_inputs()
        && let Some(shared) = &plan.shared
    {
        // Files saved by the interrupted run do not count as changed inputs.
        plan.content =
            shared.digest_without(inputs.look_ahead().flat_map(|input| paths.outputs_of(&input)).map(path_from_bytes));
    }
    let reruns_failed = args.halts() || paths.edits.as_ref().is_some_and(|edits| edits.is_unfinished());
    plan.resume_by_input(key(&plan.content).as_bytes(), reruns_failed, &mut |record| {
        let mut ahead = inputs.look_ahead().map(|input| digest([values_of(&input)]));
        if !record.is_old() {
            return ahead.any(|input| record.inputs.contains(&input));
        }
        // A run that was interrupted long ago is resumed only if the inputs match, so that the same command with other
        // inputs starts afresh. The comparison allows for either run having read only some of its inputs.
        let ahead = HashSet::from_iter(ahead);
        let has_no_new = !record.has_all_inputs || ahead.is_subset(&record.inputs);
        has_no_new
            && if ahead.len() < LOOK_AHEAD {
                record.inputs.is_subset(&ahead)
            } else {
                !ahead.is_disjoint(&record.inputs)
            }
    });
    // After an edit, this run takes the place of the stopped one, whose batch would otherwise stay incomplete.
    let replaced = paths.edits.as_ref().and_then(|edits| edits.replaced_run()).filter(|run| *run != plan.record.run);
    plan.record.discarded_run = plan.record.discarded_run.take().or(replaced);
    Ok(())
}

/// Whether release 0.7.0 has left a record of this run, made with `--project --neighbours`.
fn has_record_of_shared_project(plan: &BatchPlan, args: &EachArgs, dir: &Option<String>) -> bool {
    let (Some(_), Some(shared)) = (args.job.project.get(), &plan.shared) else { return false };
    let key = |content: &String| run_key(args, args.shell, dir, content, true);
    let originals = OutputMerge::default().original_digests(&key(&String::new()), shared);
    originals.iter().chain([&plan.content]).any(|content| plan.has_record(key(content).as_bytes()))
}

/// The key that identifies equivalent runs. `content` is the digest of the shared input files.
fn run_key(
    EachArgs { inputs, job, files, .. }: &EachArgs,
    shell: Option<Shell>,
    dir: &Option<String>,
    content: &String,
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
    format_stable("each (%, %, %, %, %, %)", &[&inputs.command, &shell, dir, &job, &files, content]).0
}

/// The run key of stored records that identify inputs only by position.
fn positional_run_key(plan: &mut BatchPlan, first: &Submit) -> String {
    let Submit { params, priority, delay, timeout, attempts, .. } = first;
    let JobOptions { batch, queue, retry_on_exit, copies, local, needs, checkpoint, stop_within, .. } = &plan.options;
    let after = &plan.options.after.as_deref().map(|After { names, take, any, .. }| {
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
    // Version 0.2.0 used a different placeholder for an empty set of files.
    let oldest = format!("{} {}", work.0, Uuid::NAMESPACE_URL);
    if plan.shared.as_ref().is_none_or(|shared| shared.is_empty()) && plan.has_record(oldest.as_bytes()) {
        return oldest;
    }
    format!("{} {}", work.0, plan.shared.as_mut().unwrap_or(&mut Default::default()).root())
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
            run_key(&args, args.shell, &None, &"f".to_owned(), false),
            "each (Some(\"cat\"), Some(Bash), None, JobSettings { priority: None, delay: Some(Span(1.5s)), timeout: None, \
             attempts: None, retry_on_exit: false, checkpoint: None, stop_within: None, batch: Some(b), update: false, \
             env: [(\"A\", \"b\")], queue: None, copies: None, local: false, after: [x], after_any: [], take: [], \
             needs: JobNeeds(Needs(None)) }, FileArgs { input: [\"d\"], exclude: ExcludeArgs { exclude: [] }, \
             output: [] }, \"f\")"
        );
        let first = Submit { params: Json::new("[1]").unwrap(), ..args.job.defaults(&"shell".parse().unwrap()) };
        let by_position = positional_run_key(&mut args.job.plan(&args.request.to, false, true), &first);
        assert_eq!(
            by_position.rsplit_once(' ').unwrap().0,
            "each Submit { service: shell, method: run, params: [1], priority: 4, delay: 1.5s, timeout: None, \
             attempts: None, key: None, wait: None, output: No, follow: false, hops: 0, ignored: None } JobOptions { \
             batch: Some(b), queue: None, retry_on_exit: false, copies: None, files: None, tree: false, local: false, \
             needs: Needs(None), row: None, after: Some(After { names: [x], jobs: 0, methods: None, take: [] }), \
             owner: None }"
        );
    }
}
