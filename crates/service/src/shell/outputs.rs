//! Collects what a command prints, passes it on while it runs, and makes the result of it.

use std::borrow::Cow;
use std::io;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mutirao_process::confine::{Cell, Doubt};
use mutirao_process::tree::End;
use mutirao_wire::checkpoint::{INCOMPLETE, NEVER_SEEN, Unkept};
use mutirao_wire::slots::{DOUBT, ISOLATED};
use mutirao_wire::terminal::{DIFFERENCES, Differences};
use mutirao_wire::{MAX_JSON_BYTES, Stream};
use serde_json::{Value, json};

use super::denial::{self, HeldOutput, Search};
use super::signal_of;
use crate::Context;
use crate::output::Joiner;
use crate::spill::Printed;

/// How many bytes of each output are kept in the result of a job, which the master stores. This is enough for an error
/// message with a stack trace, and both outputs usually fit into one line.
pub(super) const KEPT: usize = 16 * 1024;

/// The pause before the master is told what a job has printed so far. It grows with each byte of the last report, so
/// that the reports of a job need at most 10 kB a second.
const PROGRESS_PAUSE: Duration = Duration::from_millis(50);
const PROGRESS_PAUSE_PER_BYTE: Duration = Duration::from_micros(100);

/// What a command has printed on its two streams.
pub(super) struct Outputs<'a> {
    pub(super) context: &'a Context,
    /// Whether the command is a setup. Its output is not that of the job, and is shown only if it fails.
    pub(super) is_of_setup: bool,
    /// How many bytes of a line the result leaves free.
    pub(super) reserved: usize,
    /// Looks at standard error.
    pub(super) refusals: Search,
    pub(super) held: HeldOutput,
    /// How the surroundings of the command differ from the terminal of its user.
    pub(super) differences: Differences,
    /// Why the master should rerun the job in its own lab.
    doubt: Option<String>,
    kept: usize,
    streams: [(Printed, Joiner); 2],
    /// Whether there is output that the master has not been told of.
    has_news: bool,
    /// The earliest time at which it is told again.
    tell_at: Instant,
}

impl<'a> Outputs<'a> {
    pub(super) fn new(context: &'a Context) -> Outputs<'a> {
        let kept = if context.attempt().is_some() { KEPT } else { MAX_JSON_BYTES };
        let stream = |stream| (Printed::new(stream, kept, context.0.workspace.clone()), Joiner::default());
        let streams = [Stream::Out, Stream::Err].map(stream);
        let tell_at = Instant::now() + PROGRESS_PAUSE;
        Outputs {
            context,
            is_of_setup: false,
            reserved: 0,
            refusals: Search::default(),
            held: HeldOutput::default(),
            differences: Differences::default(),
            doubt: None,
            kept,
            streams,
            has_news: false,
            tell_at,
        }
    }

    pub(super) fn of_setup(context: &'a Context) -> Outputs<'a> {
        let streams = [Stream::Out, Stream::Err].map(|stream| (Printed::new(stream, KEPT, None), Joiner::default()));
        Outputs { is_of_setup: true, streams, ..Outputs::new(context) }
    }

    /// Takes new output, if any, and tells the master when that is due. Returns the time for the next call.
    pub(super) fn take(&mut self, printed: Option<(Stream, &[u8])>) -> Option<Instant> {
        if let Some((stream, bytes)) = printed {
            self.push(stream, bytes);
            if let Some(checkpoint) = self.workspace().and_then(|workspace| workspace.checkpoint.as_ref()) {
                checkpoint.note_printed(stream);
            }
            self.has_news = self.context.attempt().is_some() && !self.is_of_setup;
        }
        let now = Instant::now();
        if self.has_news && now >= self.tell_at {
            self.context.0.progress(&self.result(None, &End::default()));
            let bytes: u32 = self.streams.iter().map(|(printed, _)| printed.in_memory()).sum();
            let next = now + PROGRESS_PAUSE + PROGRESS_PAUSE_PER_BYTE * bytes;
            // The master waits only a moment beyond the time limit, so it must be up to date by then.
            let deadline = self.context.deadline();
            self.tell_at = if now < deadline { next.min(deadline) } else { next };
            self.has_news = false;
        }
        self.has_news.then_some(self.tell_at)
    }

    pub(super) fn push(&mut self, stream: Stream, bytes: &[u8]) {
        let (printed, joiner) = &mut self.streams[usize::from(stream == Stream::Err)];
        printed.push(bytes);
        if stream == Stream::Err {
            self.refusals.push(bytes);
        }
        if !self.is_of_setup {
            self.held.pass(stream, &joiner.whole(bytes), |stream, bytes| self.context.print_bytes(stream, bytes));
        }
    }

    /// Adds lines of the worker to standard error.
    pub(super) fn warn(&mut self, lines: &str) {
        if !lines.is_empty() {
            self.push(Stream::Err, lines.as_bytes());
        }
    }

    /// Takes what the guard has recorded. Returns why the job must fail, or else warns about the doubts.
    pub(super) fn judge(&mut self, cell: Option<&Cell>, denied: Option<&str>, doubts: &[Doubt]) -> Option<String> {
        self.held.verdict = Some(!doubts.is_empty());
        // A speculative attempt is not needed, because the job also runs elsewhere.
        let is_strict = self.refusals.has_found || self.context.0.run.method.as_str() == ISOLATED;
        let failure = denial::explain(denied, doubts, is_strict);
        if denied.is_none()
            && let Some(why) = denial::describe(doubts)
        {
            self.warn(&format!("mutirao: warning: {why}\n"));
            self.doubt = cell.is_some_and(Cell::reruns_in_doubt).then_some(why);
        }
        failure
    }

    /// Ends the output, with a note about the processes that the command has left behind.
    pub(super) fn finish(&mut self, left_behind: &[String]) {
        if !left_behind.is_empty() {
            let names = left_behind.join(", ");
            let note = format!("[the command ended before its background processes, which were stopped: {names}]\n");
            self.push(Stream::Err, note.as_bytes());
        }
        for (stream, (_, joiner)) in [Stream::Out, Stream::Err].into_iter().zip(&mut self.streams) {
            self.held.pass(stream, &joiner.rest(), |stream, bytes| self.context.print_bytes(stream, bytes));
        }
    }

    pub(super) fn result(&self, status: Option<ExitStatus>, end: &End) -> Value {
        let [(out, _), (err, _)] = &self.streams;
        fitting(self.kept, MAX_JSON_BYTES - self.reserved, |most| {
            let mut result = result_of(status, out.tail.end(most), err.tail.end(most));
            if !end.left_behind.is_empty() {
                result["PROCESSES_STOPPED"] = end.left_behind.as_slice().into();
            }
            self.add_gaps(&mut result);
            if let Some(why) = &self.doubt {
                result[DOUBT] = why.as_str().into();
            }
            if self.differences != Differences::default() {
                result[DIFFERENCES] = json!(self.differences);
            }
            if let Some(usage) = end.usage.filter(|_| self.context.attempt().is_some()) {
                usage.add_to(&mut result);
            }
            result
        })
    }

    /// That of the job, unless the command is its setup.
    fn workspace(&self) -> Option<&crate::Workspace> {
        if self.is_of_setup { None } else { self.context.0.workspace.as_deref() }
    }

    /// Says in a result what the checkpoint does not cover.
    fn add_gaps(&self, result: &mut Value) {
        let Some(workspace) = self.workspace() else { return };
        if let Some(unkept) = workspace.unkept.get().filter(|unkept| **unkept != Unkept::default()) {
            result[INCOMPLETE] = json!(unkept);
        }
        let unseen = workspace.checkpoint.as_ref().map(|checkpoint| checkpoint.never_seen()).unwrap_or_default();
        if !unseen.is_empty() {
            result[NEVER_SEEN] = unseen.iter().take(10).map(|path| path.to_string_lossy()).collect();
        }
    }

    /// Writes the streams that are too long for `result` to files. Returns the error if that has failed.
    pub(super) fn keep_what_is_left_out(&mut self, result: &Value) -> Option<&io::Error> {
        for ((printed, _), field) in self.streams.iter_mut().zip(["STDOUT_LEFT_OUT", "STDERR_LEFT_OUT"]) {
            if result.get(field).is_some() {
                printed.spill(&[]);
            }
        }
        self.streams.iter().find_map(|(printed, _)| printed.lost.as_ref())
    }
}

/// Builds the result from the exit status, and the end and number of omitted bytes of each output.
fn result_of(status: Option<ExitStatus>, stdout: (Vec<u8>, u64), stderr: (Vec<u8>, u64)) -> Value {
    let mut result = json!({});
    for (name, (kept, left_out)) in [("STDOUT", stdout), ("STDERR", stderr)] {
        let text = String::from_utf8_lossy(&kept);
        if let Cow::Owned(_) = text {
            result[format!("{name}_BASE64")] = BASE64_STANDARD.encode(&kept).into();
        }
        result[name] = text.into();
        if left_out > 0 {
            result[format!("{name}_LEFT_OUT")] = left_out.into();
        }
    }
    match (status.and_then(|status| status.code()), status.and_then(signal_of)) {
        (Some(code), _) => result["EXIT"] = code.into(),
        (None, Some(signal)) => result["SIGNAL"] = signal.into(),
        (None, None) => {}
    }
    result
}

/// Builds the largest result of at most `room` bytes, with at most `kept` bytes of each output.
fn fitting(kept: usize, room: usize, result: impl Fn(usize) -> Value) -> Value {
    let fits = |result: &Value| result.to_string().len() <= room;
    let whole = result(kept);
    if fits(&whole) {
        return whole;
    }
    // Binary search between a size that fits and one that does not.
    let mut fitting = 0;
    let mut too_much = kept;
    while too_much - fitting > 64 {
        let most = fitting.midpoint(too_much);
        if fits(&result(most)) { fitting = most } else { too_much = most }
    }
    result(fitting)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tails_are_cut_until_the_result_fits() {
        let noisy = "\u{1}".repeat(KEPT);
        let result = fitting(KEPT, MAX_JSON_BYTES, |most| json!({ "STDOUT": noisy[..most], "STDERR": noisy[..most] }));
        let bytes = result.to_string().len();
        assert!((MAX_JSON_BYTES - 2000..=MAX_JSON_BYTES).contains(&bytes), "{bytes} bytes");
    }
}
