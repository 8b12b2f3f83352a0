//! Saves and prints the outputs of one job, for `mutirao submit` and `mutirao job show`. An interrupted download resumes
//! when the command is run again.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use mutirao_client::ask::{AskError, NodeReply};
use mutirao_client::command_result;
use mutirao_client::connection::Connection;
use mutirao_client::engine::checkpoints::CheckpointWarnings;
use mutirao_client::engine::saving::{copy_result, copy_stream, left_behind_message, parent_warning};
use mutirao_client::engine::terminal::TerminalWarnings;
use mutirao_client::files::is_dash;
use mutirao_client::files::outputs::JobOutputs;
use mutirao_client::outside::ResultCheck;
use mutirao_client::transaction::{SingleJob, Transaction};
use mutirao_wire::files::{LEFT_BEHIND_FIELD, RESULT_IN_FILE};
use mutirao_wire::text::one_line;
use mutirao_wire::{Body, Stream};

use crate::cli::output::command_output::{CommandOutput, OutputStyle, status_line};
use crate::cli::stderr;

/// Checks the result in an answer. If it is not accepted, the answer becomes that of a failed job, and this returns the
/// job's status line.
pub(crate) fn apply_check(
    check: &ResultCheck,
    master: &Connection,
    outcome: &mut Result<NodeReply, AskError>,
) -> Option<String> {
    let reply = outcome.as_mut().ok()?;
    let Body::JobAnswer(answer) = &mut reply.message.body else { return None };
    let line = check.apply(master, &mut answer.job).then(|| status_line(answer, stderr::is_terminal()))?;
    reply.line = OutputStyle::encoded(reply.message.body.clone());
    Some(line)
}

/// Where the files of a job go.
pub(crate) struct OutputSaver<'a> {
    pub(crate) transaction: &'a Transaction,
    pub(crate) job: &'a SingleJob<'a>,
}

impl OutputSaver<'_> {
    pub(super) fn is_wanted(&self) -> bool {
        !self.job.outputs.is_empty() || self.transaction.merges()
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
            _ => return render(outcome, streamed),
        };
        TerminalWarnings::default().report(&job, master, super::progress::show);
        CheckpointWarnings::default().report(&job.job_id, job.result.as_ref(), super::progress::show);
        let outputs = JobOutputs::new(master, &job.job_id, job.result.as_ref(), Arc::default());
        let result = &outputs.result;
        let has_agreed = self.transaction.has_agreed(&job.job_id);
        if let (Some(warning), false) = (parent_warning(&job.job_id, result), self.transaction.merges() || has_agreed) {
            eprintln!("warning: {warning}");
        }
        let is_long = result.as_str() == RESULT_IN_FILE;
        let is_cut = !streamed && command_result::truncation_note(result).is_some();
        let is_stored = || is_long || (is_cut && outputs.tree().is_ok_and(|tree| !tree.is_empty()));
        if !self.is_wanted() && !has_agreed && (json || !is_stored()) {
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
            Some(_) if self.transaction.merges() => {}
            Some(text) if self.job.outputs.dir.is_some() => shown = shown.with_errors([text]),
            Some(text) => shown.err += &format!("warning: {}\n", one_line(&text)),
            None => {}
        }
        let saved = self.transaction.apply_single(self.job, &job, &outputs);
        // What the job has printed is shown even if its files cannot be saved, because it may say why.
        let prints = !saved.as_ref().is_ok_and(|took_result| *took_result)
            && !self.job.outputs.files.iter().any(|path| is_dash(path));
        let has_streams = command_result::stream_tail(result, Stream::Err).is_some() && !streamed;
        let print = || {
            if has_streams {
                copy_stream(&outputs, Stream::Err, &mut io::stderr())?;
            }
            if prints && (has_streams || is_long) { copy_result(&outputs, &mut io::stdout()) } else { Ok(()) }
        };
        if !json && (!prints || is_long || has_streams) {
            shown.out.clear();
        }
        let printed = if json { Ok(()) } else { print() };
        let error = saved.map(drop).and(printed).err();
        shown.with_errors(error.filter(|error| error.kind() != ErrorKind::BrokenPipe).map(|it| it.to_string()))
    }
}
