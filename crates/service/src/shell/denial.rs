//! Decides how the sandbox violations that the watchdog has recorded affect a job.
//!
//! The job fails if the command was denied access to the machine owner's data, or if a signal made a file operation
//! fail. Any other [`SandboxViolation`] is a warning, and a guest's result asks its master for a rerun. A guest that
//! also prints a permission error fails. A sandboxed user's job always fails.
//!
//! A [`DenialWatch`] finds the same out while the command runs, so that its master need not wait for a useless result.
//!
//! The guest's own master decides about the rerun, because only it knows the job's attempts and workers. If it cannot
//! rerun the job, the outputs are already delivered.

use std::time::{Duration, Instant};

use memchr::memmem;
use mutirao_conventions::own_workers::TRUST_HINT;
use mutirao_process::sandbox::{SandboxSpec, SandboxViolation};
use mutirao_wire::Stream;
use mutirao_wire::slots::CONFINED_METHOD;

/// The maximum number of bytes that [`HeldOutput`] keeps from the client while the job may still be rerun. This much
/// always fits into the job's result, so the client can get it from there. Anything more is streamed after all.
const MAX_HELD_BYTES: usize = 4000;

/// The maximum number of violations listed in a message.
const MAX_NAMED: usize = 3;

/// The permission errors printed by the C library, Go, Node.js and Java. Guests always get system messages in English.
const DENIAL_PHRASES: [&str; 3] = ["ermission denied", "AccessDeniedException", "Read-only file system"];

/// The error that a command prints if it tries to reach a host server through its private loopback.
const NO_SERVER: &str = "onnection refused";

/// The bytes kept between chunks, which is at least the length of the longest phrase.
const OVERLAP: usize = 32;

/// How often the sandbox's records are read while a command runs.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often a denial is reported again, because a report may be lost, or a rerun may have become possible.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);

/// The time after which the job's master is assumed to have received a report.
const DELIVERY_TIME: Duration = Duration::from_secs(1);

/// What the sandbox has denied to a command.
#[derive(Default, PartialEq)]
pub(super) struct Denial {
    /// The message for the user. `None` if nothing was denied.
    pub(super) message: Option<String>,
    /// Why the master should rerun the job in its own lab.
    pub(super) rerun_reason: Option<String>,
}

/// Follows the denials of a running command.
pub(super) struct DenialWatch {
    sandbox: SandboxSpec,
    /// The violations of the command's setup.
    inherited: Vec<SandboxViolation>,
    pub(super) next_check: Instant,
    /// When the current denial was first and last reported.
    reported_at: Option<(Instant, Instant)>,
    /// Whether the master knew of a denial before it stopped the job. It ignores later reports of a guest.
    pub(super) is_known_to_master: bool,
}

impl DenialWatch {
    pub(super) fn new(sandbox: &SandboxSpec, inherited: &[SandboxViolation]) -> DenialWatch {
        DenialWatch {
            sandbox: sandbox.clone(),
            inherited: inherited.to_vec(),
            next_check: Instant::now() + CHECK_INTERVAL,
            reported_at: None,
            is_known_to_master: false,
        }
    }

    /// Updates `denial`, and returns whether to report it now. `is_strict` is as in [`explain`].
    pub(super) fn check(&mut self, denial: &mut Denial, is_strict: bool, is_stopped: bool, now: Instant) -> bool {
        self.next_check = now + CHECK_INTERVAL;
        let sandbox = &self.sandbox;
        let violations = [self.inherited.clone(), sandbox.violations()].concat();
        let mut found =
            Denial { message: summarise(sandbox.denied_path().as_deref(), &violations), rerun_reason: None };
        if found.message.is_some() && sandbox.is_guest {
            let (path, lasting) = sandbox.lasting_denials();
            let lasting = [self.inherited.clone(), lasting].concat();
            found.rerun_reason = explain(path.as_deref(), &lasting, is_strict || sandbox.reruns_on_violation());
        }
        // The watchdog deletes the home directory, and then its records, when the command has ended.
        if found != *denial && !sandbox.home.exists() {
            return false;
        }
        let is_due =
            found != *denial || self.reported_at.is_some_and(|(_, last)| now.duration_since(last) >= REPEAT_INTERVAL);
        *denial = found;
        if is_due {
            let first = self.reported_at.map_or(now, |(first, _)| first);
            self.reported_at = denial.message.is_some().then_some((first, now));
        }
        if !is_stopped {
            self.is_known_to_master =
                self.reported_at.is_some_and(|(first, _)| now.duration_since(first) >= DELIVERY_TIME);
        }
        is_due
    }
}

/// Scans a stream for error messages that indicate a denial. The default scanner matches nothing.
#[derive(Default)]
pub(super) struct DenialScanner {
    phrases: Vec<&'static str>,
    tail: Vec<u8>,
    pub(super) has_found: bool,
}

impl DenialScanner {
    /// A scanner for standard error. It is active only if the job can be rerun without a sandbox.
    pub(super) fn for_stderr(sandbox: Option<&SandboxSpec>) -> DenialScanner {
        let Some(sandbox) = sandbox.filter(|sandbox| sandbox.may_run_unsandboxed) else {
            return DenialScanner::default();
        };
        let phrases = DENIAL_PHRASES.into_iter().chain(sandbox.has_own_loopback().then_some(NO_SERVER)).collect();
        DenialScanner { phrases, ..DenialScanner::default() }
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        if !self.has_found && !self.phrases.is_empty() {
            self.tail.extend_from_slice(bytes);
            self.has_found = self.phrases.iter().any(|phrase| memmem::find(&self.tail, phrase.as_bytes()).is_some());
            self.tail.drain(..self.tail.len().saturating_sub(OVERLAP));
        }
    }
}

/// Holds back a guest's live output after a violation, because a rerun could not retract it. If the result is accepted,
/// clients get the rest from the result. The default value holds nothing back.
#[derive(Default)]
pub(super) struct HeldOutput {
    sandbox: Option<SandboxSpec>,
    /// Whether the command caused a sandbox violation. `None` until that is known for certain.
    pub(super) has_violation: Option<bool>,
    chunks: Vec<(Stream, Vec<u8>)>,
    bytes: usize,
}

impl HeldOutput {
    pub(super) fn new(sandbox: &SandboxSpec, has_violation: bool) -> HeldOutput {
        HeldOutput {
            sandbox: Some(sandbox.clone()),
            has_violation: has_violation.then_some(true),
            ..HeldOutput::default()
        }
    }

    /// Holds these bytes, or passes them to `print` after all earlier ones.
    pub(super) fn forward_or_hold(&mut self, stream: Stream, bytes: &[u8], mut print: impl FnMut(Stream, &[u8])) {
        // Assume a violation if the sandbox's home is gone: the watchdog deletes its record of violations when the
        // command ends, which can be before the last output is read.
        let may_have_violation = |sandbox: &SandboxSpec| !sandbox.violations().is_empty() || !sandbox.home.exists();
        let holds = self
            .sandbox
            .as_ref()
            .is_some_and(|sandbox| self.has_violation.unwrap_or_else(|| may_have_violation(sandbox)));
        if !holds || self.bytes + bytes.len() > MAX_HELD_BYTES {
            self.chunks.drain(..).for_each(|(stream, bytes)| print(stream, &bytes));
            self.bytes = 0;
        }
        if holds && bytes.len() <= MAX_HELD_BYTES {
            self.chunks.push((stream, bytes.to_vec()));
            self.bytes += bytes.len();
        } else {
            print(stream, bytes);
        }
    }
}

/// A message that explains why the result may be wrong. `None` if there are no violations.
fn describe(violations: &[SandboxViolation]) -> Option<String> {
    let is_confirmed = |violation: &SandboxViolation| matches!(violation, SandboxViolation::Signal(name) if violations.contains(&SandboxViolation::Interrupted(name.clone())));
    let named = Vec::from_iter(
        violations.iter().filter(|violation| !is_confirmed(violation)).take(MAX_NAMED).map(SandboxViolation::to_string),
    );
    (!named.is_empty()).then(|| format!("the sandbox {}, so the result may be wrong", named.join(" and ")))
}

/// A message that names the denied `path`, or else the violations. `None` if nothing was denied.
pub(super) fn summarise(path: Option<&str>, violations: &[SandboxViolation]) -> Option<String> {
    if path.is_some() { explain(path, &[], false) } else { describe(violations) }
}

/// The reason why a job must fail regardless of its exit code, if any. With `is_strict`, any violation is enough.
pub(super) fn explain(path: Option<&str>, violations: &[SandboxViolation], is_strict: bool) -> Option<String> {
    if let Some(path) = path {
        return Some(format!(
            "the command was denied {}, so its result may be wrong (the sandbox blocks access to that path)",
            mutirao_wire::abridge(path, 200)
        ));
    }
    if let Some(failed) = violations.iter().find(|violation| matches!(violation, SandboxViolation::Interrupted(_))) {
        return Some(format!(
            "the sandbox {failed}; install the signal handler with SA_RESTART, or run the job without a sandbox"
        ));
    }
    if is_strict { describe(violations) } else { None }
}

/// Adds to a denial how to leave the sandbox, if `method` is that of a sandboxed user.
pub(super) fn with_remedy(why: &str, method: &str) -> String {
    if method == CONFINED_METHOD { format!("{why}; {TRUST_HINT}") } else { why.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_is_found_across_chunks_and_before_long_output() {
        let text = format!("{0}cat: x: Permission denied\n{0}", "progress\n".repeat(5000));
        for (may_run_unsandboxed, piece) in [(true, 7), (true, 8192), (false, 7)] {
            let mut search =
                DenialScanner::for_stderr(Some(&SandboxSpec { may_run_unsandboxed, ..SandboxSpec::default() }));
            text.as_bytes().chunks(piece).for_each(|bytes| search.push(bytes));
            assert_eq!(search.has_found, may_run_unsandboxed);
        }
    }

    #[test]
    fn output_after_a_violation_is_held_until_it_no_longer_fits_into_a_result() {
        let mut held = HeldOutput::new(&SandboxSpec::default(), true);
        let mut printed = Vec::new();
        for (piece, expected) in [(10, 0), (MAX_HELD_BYTES, 10), (MAX_HELD_BYTES + 1, 2 * MAX_HELD_BYTES + 11)] {
            held.forward_or_hold(Stream::Out, &vec![0; piece], |_, bytes| printed.extend_from_slice(bytes));
            assert_eq!(printed.len(), expected);
        }
    }
}
