//! Collects a command's output, forwards it while the command runs, and builds the result from it.

use std::borrow::Cow;
use std::io;
use std::process::ExitStatus;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mutirao_process::sandbox::{SandboxSpec, SandboxViolation};
use mutirao_process::tree::{ProcessTree, TreeExit};
use mutirao_wire::checkpoint::NEVER_SEEN;
use mutirao_wire::observation::{OBSERVED_FIELD, Observation};
use mutirao_wire::slots::{CONFINED_METHOD, ISOLATED_METHOD, SANDBOX_DENIAL, SANDBOX_VIOLATION};
use mutirao_wire::terminal::{DIFFERENCES, TerminalDifferences};
use mutirao_wire::usage::ResourceUsage;
use mutirao_wire::{MAX_JSON_BYTES, Stream};
use serde_json::{Value, json};

use super::denial::{self, Denial, DenialScanner, DenialWatch, HeldOutput};
use super::empty_directory::EmptyDirectory;
use super::signal_of;
use crate::output::Utf8Joiner;
use crate::spill::CapturedStream;
use crate::{Context, observation};

/// How many bytes of stdout, and of stderr, are kept in a job's result, which the master stores. This is enough for an
/// error message with a stack trace, and both streams together usually fit into one protocol message.
pub(super) const MAX_KEPT_BYTES: usize = 16 * 1024;

/// The interval between progress reports to the master. It grows with the size of the last report, so that a job's
/// reports use at most 10 kB a second.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
const PROGRESS_DELAY_PER_BYTE: Duration = Duration::from_micros(100);

/// How many bytes the missed and written paths may take in a progress report.
const MAX_NOTICE_BYTES: usize = 16 * 1024;

/// Collects a command's standard output and standard error.
pub(super) struct OutputCollector<'a> {
    pub(super) context: &'a Context,
    /// Whether the command is a setup, whose output is separate from the job's and shown only on failure.
    pub(super) is_setup: bool,
    /// The bytes to leave free in the result, for fields that are added later.
    pub(super) reserved: usize,
    /// Scans standard error for denials.
    pub(super) denial_scanner: DenialScanner,
    pub(super) held: HeldOutput,
    /// How the command's environment differs from the submitter's terminal.
    pub(super) differences: TerminalDifferences,
    /// The running command, if it is observed.
    pub(super) observed_tree: Option<Weak<ProcessTree>>,
    pub(super) empty_directory: Option<Arc<EmptyDirectory>>,
    pub(super) reports_only_misses: bool,
    /// The outside paths that it has missed or created so far.
    noticed: Option<Observation>,
    denial: Denial,
    /// Keeps `denial` up to date while a sandboxed command runs.
    watch: Option<DenialWatch>,
    max_kept: usize,
    streams: [(CapturedStream, Utf8Joiner); 2],
    /// Whether there is output that has not been reported to the master.
    has_unreported: bool,
    /// How many hidden and used GPUs the reports have named.
    reported_gpus: usize,
    /// The earliest time for the next progress report.
    next_report: Instant,
}

impl<'a> OutputCollector<'a> {
    pub(super) fn new(context: &'a Context) -> OutputCollector<'a> {
        OutputCollector::since(Instant::now(), context)
    }

    /// A collector for a command that has started at this time.
    pub(super) fn since(started_at: Instant, context: &'a Context) -> OutputCollector<'a> {
        let kept = if context.attempt().is_some() { MAX_KEPT_BYTES } else { MAX_JSON_BYTES };
        let stream = |stream| (CapturedStream::new(stream, kept, context.0.workspace.clone()), Utf8Joiner::default());
        OutputCollector {
            context,
            is_setup: false,
            reserved: 0,
            denial_scanner: DenialScanner::default(),
            held: HeldOutput::default(),
            differences: TerminalDifferences::default(),
            observed_tree: None,
            empty_directory: None,
            reports_only_misses: false,
            noticed: None,
            denial: Denial::default(),
            watch: None,
            max_kept: kept,
            streams: [Stream::Out, Stream::Err].map(stream),
            has_unreported: false,
            reported_gpus: 0,
            next_report: started_at + PROGRESS_INTERVAL,
        }
    }

    pub(super) fn for_setup(context: &'a Context) -> OutputCollector<'a> {
        let streams = [Stream::Out, Stream::Err]
            .map(|stream| (CapturedStream::new(stream, MAX_KEPT_BYTES, None), Utf8Joiner::default()));
        OutputCollector { is_setup: true, streams, ..OutputCollector::new(context) }
    }

    /// Makes [`OutputCollector::on_output`] report denials as they occur. `inherited` are the violations of the setup.
    pub(super) fn watch_denials(&mut self, sandbox: Option<&SandboxSpec>, inherited: &[SandboxViolation]) {
        if self.context.attempt().is_some() {
            self.watch = sandbox.map(|sandbox| DenialWatch::new(sandbox, inherited));
        }
    }

    /// Waits until `pipe` is readable, and meanwhile reports denials. Returns at once if none are watched for.
    #[cfg(target_os = "linux")]
    pub(super) fn watch_until_readable(&mut self, pipe: &impl std::os::fd::AsFd) {
        use rustix::event::{PollFd, PollFlags, poll};
        while self.watch.is_some()
            && let Some(wake_at) = self.on_output(None)
            && let Ok(timeout) = wake_at.saturating_duration_since(Instant::now()).try_into()
            && matches!(
                poll(&mut [PollFd::new(pipe, PollFlags::IN)], Some(&timeout)),
                Ok(0) | Err(rustix::io::Errno::INTR)
            )
        {}
    }

    /// Handles new output, if any, and sends the master a progress report when one is due. Returns when to call this
    /// again.
    pub(super) fn on_output(&mut self, printed: Option<(Stream, &[u8])>) -> Option<Instant> {
        if let Some((stream, bytes)) = printed {
            self.push(stream, bytes);
            if stream == Stream::Out && self.empty_directory.as_ref().is_some_and(|empty| empty.is_printed_in(bytes)) {
                self.stop_command();
            }
            if stream == Stream::Out
                && let Some(checkpoint) = self.workspace().and_then(|workspace| workspace.checkpoint.as_ref())
            {
                checkpoint.on_printed(bytes);
            }
            self.has_unreported = self.context.attempt().is_some() && !self.is_setup;
        }
        if printed.is_none()
            && let Some(mut noticed) = self.observed_tree.as_ref().and_then(|tree| tree.upgrade()?.take_notice())
        {
            if self.empty_directory.as_ref().is_some_and(|empty| empty.must_stop(&noticed)) {
                self.stop_command();
            }
            super::observed::use_users_paths(&mut noticed, self.context);
            if self.reports_only_misses {
                noticed.outside.retain(|_, used| !used.is_output());
            }
            self.has_unreported |= self.context.attempt().is_some() && !noticed.outside.is_empty();
            self.noticed = Some(noticed);
        }
        let now = Instant::now();
        let reports_gpus = crate::resources::are_gpus_detected() && self.context.attempt().is_some() && !self.is_setup;
        if reports_gpus {
            let count = self.differences.hidden_gpus.len() + self.context.0.used_gpus().len();
            self.has_unreported |= std::mem::replace(&mut self.reported_gpus, count) != count;
        }
        let mut is_due = self.has_unreported && now >= self.next_report;
        // Check before every report, so that output which follows a denial is never reported without it.
        if let Some(watch) = &mut self.watch
            && (is_due || now >= watch.next_check)
        {
            is_due |= watch.check(&mut self.denial, self.denial_scanner.has_found, self.context.is_stopped(), now);
        }
        if is_due {
            self.context.0.report_progress(&self.provisional_result());
            let bytes: u32 = self.streams.iter().map(|(printed, _)| printed.in_memory()).sum();
            let next = now + PROGRESS_INTERVAL + PROGRESS_DELAY_PER_BYTE * bytes;
            // Report by the deadline at the latest, because the master waits only briefly beyond it.
            let deadline = self.context.deadline();
            self.next_report = if now < deadline { next.min(deadline) } else { next };
            self.has_unreported = false;
        }
        let next_check = self.watch.as_ref().map(|watch| watch.next_check);
        let next_gpu_check = reports_gpus.then(|| now + PROGRESS_INTERVAL);
        self.has_unreported.then_some(self.next_report).into_iter().chain(next_check).chain(next_gpu_check).min()
    }

    fn stop_command(&self) {
        self.observed_tree.iter().filter_map(Weak::upgrade).for_each(|tree| tree.stop(Duration::ZERO));
    }

    /// The result that the job gets if it is cancelled now.
    fn provisional_result(&self) -> Value {
        if !self.is_setup {
            let mut result = self.result(None, &TreeExit::default());
            if let Some(noticed) = self.noticed.clone().filter(|noticed| !noticed.outside.is_empty()) {
                let room = observation::room_in(&result).min(MAX_NOTICE_BYTES);
                result[OBSERVED_FIELD] = json!(observation::abridge(noticed, room));
            }
            return result;
        }
        let mut result = build_result(None, Default::default(), Default::default());
        self.add_denial(&mut result);
        result
    }

    fn add_denial(&self, result: &mut Value) {
        let message = self.denial.message.as_ref().map(|why| self.with_remedy(why));
        if message.is_some() && self.context.0.run.method.as_str() == CONFINED_METHOD {
            result["SANDBOXED_USER"] = true.into();
        }
        for (key, text) in [(SANDBOX_DENIAL, &message), (SANDBOX_VIOLATION, &self.denial.rerun_reason)] {
            if let Some(text) = text {
                result[key] = text.as_str().into();
            }
        }
    }

    /// Returns the warning for the job's standard error if the sandbox denied it something, or else an empty string.
    pub(super) fn denial_warning(&self) -> String {
        self.denial
            .message
            .as_ref()
            .map(|why| format!("mutirao: warning: {}\n", self.with_remedy(why)))
            .unwrap_or_default()
    }

    /// Adds to a denial how the job's user can leave the sandbox.
    pub(super) fn with_remedy(&self, why: &str) -> String {
        denial::with_remedy(why, self.context.0.run.method.as_str())
    }

    pub(super) fn push(&mut self, stream: Stream, bytes: &[u8]) {
        let (printed, joiner) = &mut self.streams[usize::from(stream == Stream::Err)];
        printed.push(bytes);
        if stream == Stream::Err {
            self.denial_scanner.push(bytes);
        }
        if !self.is_setup {
            self.held
                .forward_or_hold(stream, &joiner.push(bytes), |stream, bytes| self.context.print_bytes(stream, bytes));
        }
    }

    /// Prints again what earlier attempts have printed on standard output.
    pub(super) fn repeat(&mut self, earlier: &mut impl io::Read) -> io::Result<()> {
        let mut piece = [0; 16 << 10];
        while let count @ 1.. = earlier.read(&mut piece)? {
            self.push(Stream::Out, &piece[..count]);
            self.has_unreported = true;
        }
        Ok(())
    }

    /// Appends the worker's own warnings to standard error.
    pub(super) fn warn(&mut self, lines: &str) {
        if !lines.is_empty() {
            self.push(Stream::Err, lines.as_bytes());
        }
    }

    /// Whether any violation fails the attempt. It does if the command printed a permission error, for a speculative
    /// attempt, since another attempt of its job is running elsewhere, and for a sandboxed user, whose job has nowhere
    /// else to run.
    pub(super) fn is_strict(&self) -> bool {
        self.denial_scanner.has_found || matches!(self.context.0.run.method.as_str(), ISOLATED_METHOD | CONFINED_METHOD)
    }

    /// Handles what the sandbox blocked: the `denied` path, if any, and the `violations`. Returns the reason if the job
    /// must fail. Without a denied path, it also prints a warning about the violations.
    pub(super) fn apply_violations(
        &mut self,
        sandbox: Option<&SandboxSpec>,
        denied: Option<&str>,
        violations: &[SandboxViolation],
    ) -> Option<String> {
        self.held.has_violation = Some(!violations.is_empty());
        let failure = denial::explain(denied, violations, self.is_strict()).map(|why| self.with_remedy(&why));
        self.denial = Denial { message: denial::summarise(denied, violations), rerun_reason: None };
        let is_known_to_master = self.watch.take().is_some_and(|watch| watch.is_known_to_master);
        // The master of any other job also gets the final progress report, which names the denial.
        if sandbox.is_some_and(|sandbox| sandbox.is_guest)
            && let Some(workspace) = self.workspace()
        {
            workspace.has_unreported_denial.store(self.denial.message.is_some() && !is_known_to_master, Relaxed);
        }
        if denied.is_none() {
            self.warn(&self.denial_warning());
            if sandbox.is_some_and(SandboxSpec::reruns_on_violation) {
                self.denial.rerun_reason.clone_from(&self.denial.message);
            }
        }
        failure
    }

    /// Flushes the output, adding a note about any background processes that had to be stopped.
    pub(super) fn finish(&mut self, left_behind: &[String]) {
        if !left_behind.is_empty() {
            let names = left_behind.join(", ");
            let note = format!("[the command ended before its background processes, which were stopped: {names}]\n");
            self.push(Stream::Err, note.as_bytes());
        }
        for (stream, (_, joiner)) in [Stream::Out, Stream::Err].into_iter().zip(&mut self.streams) {
            self.held.forward_or_hold(stream, &joiner.flush(), |stream, bytes| self.context.print_bytes(stream, bytes));
        }
    }

    pub(super) fn result(&self, status: Option<ExitStatus>, end: &TreeExit) -> Value {
        let [(out, _), (err, _)] = &self.streams;
        let used_gpus = self.context.0.used_gpus().iter().map(u32::to_string).collect();
        let differences = TerminalDifferences { used_gpus, ..self.differences.clone() };
        truncate_to_fit(self.max_kept, MAX_JSON_BYTES - self.reserved, |max| {
            let mut errors = err.tail.last_bytes(max);
            if self.watch.is_some() {
                // The warning is not part of the stream yet, because the command may still undo the denial.
                errors.0.extend(self.denial_warning().bytes());
            }
            let mut result = build_result(status, out.tail.last_bytes(max), errors);
            if !end.left_behind.is_empty() {
                result["PROCESSES_STOPPED"] = end.left_behind.as_slice().into();
            }
            self.add_unseen_checkpoints(&mut result);
            self.add_denial(&mut result);
            if differences != TerminalDifferences::default() {
                result[DIFFERENCES] = json!(differences);
            }
            if let Some(usage) = end.usage.filter(|_| self.context.attempt().is_some()) {
                ResourceUsage { cpu: usage.cpu, peak_memory: usage.peak_memory }.add_to(&mut result);
            }
            result
        })
    }

    /// The job's workspace, or `None` if the command is a setup.
    fn workspace(&self) -> Option<&crate::Workspace> {
        if self.is_setup { None } else { self.context.0.workspace.as_deref() }
    }

    /// Adds to a result the checkpoint paths that never appeared.
    fn add_unseen_checkpoints(&self, result: &mut Value) {
        let Some(workspace) = self.workspace() else { return };
        let unseen = workspace.checkpoint.as_ref().map(|checkpoint| checkpoint.never_seen()).unwrap_or_default();
        if !unseen.is_empty() {
            result[NEVER_SEEN] = unseen.iter().take(10).map(|path| path.to_string_lossy()).collect();
        }
    }

    /// Writes the streams that are too long for `result` to files. Returns the error if that has failed.
    pub(super) fn spill_truncated(&mut self, result: &Value) -> Option<&io::Error> {
        for ((printed, _), field) in self.streams.iter_mut().zip(["STDOUT_LEFT_OUT", "STDERR_LEFT_OUT"]) {
            if result.get(field).is_some() {
                printed.spill(&[]);
            }
        }
        self.streams.iter().find_map(|(printed, _)| printed.spill_error.as_ref())
    }
}

/// Builds the result from the exit status, and from each stream's tail and count of omitted bytes.
fn build_result(status: Option<ExitStatus>, stdout: (Vec<u8>, u64), stderr: (Vec<u8>, u64)) -> Value {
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

/// Builds the largest result of at most `max_bytes` bytes, with at most `kept` bytes of each output.
fn truncate_to_fit(kept: usize, max_bytes: usize, result: impl Fn(usize) -> Value) -> Value {
    let fits = |result: &Value| result.to_string().len() <= max_bytes;
    let whole = result(kept);
    if fits(&whole) {
        return whole;
    }
    // Binary search between a size that fits and one that does not.
    let mut fitting = 0;
    let mut too_much = kept;
    while too_much - fitting > 64 {
        let max = fitting.midpoint(too_much);
        if fits(&result(max)) { fitting = max } else { too_much = max }
    }
    result(fitting)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tails_are_cut_until_the_result_fits() {
        let noisy = "\u{1}".repeat(MAX_KEPT_BYTES);
        let result = truncate_to_fit(
            MAX_KEPT_BYTES,
            MAX_JSON_BYTES,
            |max| json!({ "STDOUT": noisy[..max], "STDERR": noisy[..max] }),
        );
        let bytes = result.to_string().len();
        assert!((MAX_JSON_BYTES - 2000..=MAX_JSON_BYTES).contains(&bytes), "{bytes} bytes");
    }
}
