//! Machine-readable cause codes that accompany message texts. The text is for users; programs decide by the code.
//!
//! The code that writes a message text also sets its cause. If a received line has no cause, [`crate::message_text`]
//! derives it from the text.
//!
//! Most message structs are part of the library's public API, so they cannot gain fields. A node therefore wraps them
//! in [`Body::Explained`], and a client reads the extra keys with [`CauseCodes::from_answer`]. Users of the library
//! never see that variant.

use crate::declaration::declare::{FieldValue, MessageText, Sparse, declare, words};
use crate::needs::WorkerResources;
use crate::{BatchView, Body, JobRecord, Message, decode, encode, message_text};

words! {
    /// Why a request or job was refused, failed or is waiting.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub enum Cause of "the code of a cause" else Other {
        /// A cause without a code of its own, such as a service's error. Unknown codes are treated as this one.
        #[default]
        Other = "OTHER",

        /// The worker did not start the job, or handed it back.
        HandedBack = "HANDED_BACK",
        /// The worker handed the job back because its owner is not lending it at the moment.
        NoGuests = "NO_GUESTS",
        /// The worker handed the job back because the worker reached its time limit.
        TimeUp = "TIME_UP",
        /// On an attempt: the worker reached its time limit, and the job had run for at least half of the worker's time
        /// in service. On a job: too many of its attempts have ended that way.
        Outlasted = "OUTLASTED",
        /// On an attempt: the worker's disk has no space for the inputs. On a job: the master's disk is full.
        DiskFull = "DISK_FULL",
        /// The worker cannot exchange files with the master of a guest job.
        FilesOutOfReach = "FILES_OUT_OF_REACH",
        /// The process was terminated by SIGTERM.
        Terminated = "TERMINATED",
        /// The setup failed, so the command did not run.
        SetupFailed = "SETUP_FAILED",
        /// A resident (long-lived) command reported that the job itself caused the failure.
        Raised = "RAISED",
        /// The command's directory does not exist on the worker.
        NoDirectory = "NO_DIRECTORY",
        /// A dataset that the job reads directly from the worker's file system is missing there or has changed, so the
        /// command did not run.
        NoDataset = "NO_DATASET",
        /// The worker lacks an environment variable, or the activated software environment, of the terminal from which
        /// the job was submitted. The command did not run.
        NoEnvironment = "NO_ENVIRONMENT",
        /// The command failed while running in a sandbox.
        Sandboxed = "CONFINED",
        /// The lender preempted the job for one of its own.
        Recalled = "RECALLED",
        /// A client set the job aside with a `BURY` request, as `job bury` and `--halt soon` do.
        BuriedOnRequest = "BURIED_ON_REQUEST",

        /// The job is running on a worker.
        Running = "RUNNING",
        /// The job is about to be dispatched to a worker.
        Starting = "STARTING",
        /// The workers that can run the job are busy, or its queue is at its limit.
        Busy = "BUSY",
        /// No worker offers the service.
        NotOffered = "NOT_OFFERED",
        /// No worker supports the job's options.
        TooOld = "TOO_OLD",
        /// No worker has the Python that the job needs.
        NoPython = "NO_PYTHON",
        /// No worker meets the job's other resource requirements.
        NeedsUnmet = "NEEDS_UNMET",
        /// The workers that could run the job will reach their time limits too soon.
        NoTime = "NO_TIME",
        /// Similar jobs have failed on every worker that could run this one.
        FailsHere = "FAILS_HERE",
        /// No connected worker can run the job, but a worker that a login node is requesting from Slurm can.
        AwaitsAllocation = "AWAITS_ALLOCATION",
        /// The job's dependencies have not finished.
        AwaitsOthers = "AWAITS_OTHERS",
        /// A dependency has failed or is missing, so a user must intervene.
        AwaitsRetry = "AWAITS_RETRY",
        /// This is a replica; another master runs the job.
        Standby = "STANDBY",

        /// Other masters may have a worker for the job.
        MayBorrow = "MAY_BORROW",
        /// No slot will be borrowed for the job. Either the job is local-only, or its master uses the threshold rule,
        /// under which it borrows whole workers, and only while it is saturated.
        StaysHere = "STAYS_HERE",
        /// A lender has paused lending, or is not connected.
        LenderAway = "LENDER_AWAY",
        /// Another batch of the job's user occupies the workers, and no job of its own batch is running.
        BehindOwnBatch = "BEHIND_OWN_BATCH",

        /// The master did not accept the job, because it is shutting down or drained.
        NotAccepted = "NOT_ACCEPTED",
        /// The job is still being replicated to its second master.
        BeingCopied = "BEING_COPIED",
        /// The job was accepted and continues, but may have no replica.
        NeverCopied = "NEVER_COPIED",
        /// The file set already has plain files (transferred by name, not by hash), and keeps them in that form.
        HasPlainInputs = "HAS_PLAIN_INPUTS",
        /// This machine's membership of a lab, or its token, is revoked.
        Revoked = "REVOKED",

        /// The program of an app instance cannot be started.
        CannotStart = "CANNOT_START",
        /// The instance fails its health check.
        Unhealthy = "UNHEALTHY",
        /// The instance detached into the background.
        Detached = "DETACHED",
        /// The instance's command refers to a script that is missing on the worker.
        NoScript = "NO_SCRIPT",
        /// The instance exceeded its memory limit. On an attempt: it was, or may have been, killed by the OOM killer.
        OutOfMemory = "OUT_OF_MEMORY",
    }
}

impl Cause {
    /// Whether a worker has refused the job, so that the attempt does not count.
    pub fn is_refusal(self) -> bool {
        matches!(self, Cause::HandedBack | Cause::NoGuests | Cause::TimeUp | Cause::Outlasted)
    }

    /// Whether workers offer the service, but none meets the job's requirements.
    pub fn is_unplaceable(self) -> bool {
        matches!(self, Cause::TooOld | Cause::NoPython | Cause::NeedsUnmet | Cause::NoTime)
    }
}

declare! {
    /// The machine-readable codes that accompany a message text.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct CauseCodes {
        /// `CAUSE`: the code for the message text. Earlier releases omit it.
        pub stated: Option<Cause> = "CAUSE",
        /// `HELP`: for a job that is waiting for a worker, codes for whether other masters can provide one.
        pub help: Vec<Cause> = "HELP" as Sparse,
        /// `EXACT_CAUSE`: the precise code, if `CAUSE` has to hold a more general one that earlier releases know.
        pub exact: Option<Cause> = "EXACT_CAUSE",
        /// `UNMET`: the needs of a job that no worker can satisfy.
        pub unmet: Option<String> = "UNMET" as MessageText<256>,
    }
}

impl CauseCodes {
    /// The cause codes of a job answer or an error, from any release. `body` is the decoded `line`.
    pub fn from_answer(line: &str, body: &Body) -> CauseCodes {
        match body {
            Body::JobAnswer(answer) => CauseCodes::from_job(line, &answer.job),
            Body::Error(error) => {
                CauseCodes::from_line(line).unwrap_or_else(|| message_text::error_cause(error).into())
            }
            _ => CauseCodes::default(),
        }
    }

    /// The cause codes of a job that was extracted from its answer `line`. The line is parsed only if the job has a
    /// `REASON`.
    pub fn from_job(line: &str, job: &crate::JobView) -> CauseCodes {
        if job.reason.is_none() {
            return CauseCodes::default();
        }
        CauseCodes::from_line(line).unwrap_or_else(|| message_text::job_causes(job))
    }

    pub(crate) fn from_line(line: &str) -> Option<CauseCodes> {
        CauseCodes::read_json(line).filter(|codes| codes.stated.is_some())
    }

    /// Rewords the reason why a job waits, for display. Masters cannot change the reason's first clause, because
    /// earlier releases parse it, so a clearer clause is built here from the cause codes.
    pub fn reword(&self, reason: &str) -> String {
        let (Cause::NeedsUnmet, Some(needs)) = (self.cause(), &self.unmet) else { return reason.to_owned() };
        let scope = if self.help.contains(&Cause::MayBorrow) { " of this master" } else { "" };
        let rest = &reason[message_text::for_display::before(reason, "; ").len()..];
        format!("waits: no worker{scope} has the required resources: {needs}{rest}")
    }

    /// The most specific known cause.
    pub fn cause(&self) -> Cause {
        self.exact.filter(|exact| *exact != Cause::Other).or(self.stated).unwrap_or_default()
    }
}

impl From<Cause> for CauseCodes {
    fn from(cause: Cause) -> CauseCodes {
        CauseCodes { stated: Some(cause), ..CauseCodes::default() }
    }
}

/// Additional JSON keys that a [`Body::Explained`] attaches to a message whose public struct has no fields for them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ExtraKeys {
    /// The cause of a failed attempt, a job's state or an error.
    CauseCodes(CauseCodes),
    /// `FACTS`. The message inside may have extra keys of its own.
    Facts(Vec<crate::facts::Facts>),
    /// `JOB_ID` of an event.
    Job(crate::JobId),
    /// The sender of a `CANCEL`.
    Sender(crate::batch_names::CancelledBy),
    /// The output cursor in a `RESULT`.
    Cursor(crate::output_cursor::OutputCursor),
    /// `LOAN_ID` of an event.
    Loan(crate::LoanId),
    /// The resources (`HAS`) of each worker in a page, in page order.
    Resources(Vec<Option<WorkerResources>>),
    /// The further keys of the entries in a page of `NODES`.
    Nodes(crate::node_notes::RegistryNotes),
    /// Advice that accompanies the explanation of a job.
    Advice(crate::software::SoftwareAdvice),
    /// The non-voting peers in the answer to `ELECT`.
    NonVoters(crate::non_voters::NonVoters),
    /// Details from a heartbeat answer that lacks the fields in which a native node describes itself.
    Heartbeat(crate::third_party::HeartbeatDetails),
}

#[doc(hidden)]
impl Body {
    /// Attaches extra keys to this message.
    pub fn with(self, extra: ExtraKeys) -> Body {
        Body::Explained(Box::new((self, extra)))
    }

    /// Attaches a cause to this message.
    pub fn with_cause(self, codes: impl Into<CauseCodes>) -> Body {
        self.with(ExtraKeys::CauseCodes(codes.into()))
    }

    /// This message without its extra keys.
    #[inline]
    pub fn bare(&self) -> &Body {
        if let Body::Explained(explained) = self { explained.0.bare() } else { self }
    }

    /// Removes all extra keys, and returns those that were attached last.
    #[inline]
    pub fn take_extra(&mut self) -> Option<ExtraKeys> {
        let Body::Explained(explained) = self else { return None };
        let extra = explained.1.clone();
        *self = explained.0.bare().clone();
        Some(extra)
    }
}

impl JobRecord {
    /// The cause codes for the job's reason, from a master of any release.
    #[doc(hidden)]
    pub fn cause_codes(&self) -> CauseCodes {
        if self.sent_codes.stated.is_some() { self.sent_codes.clone() } else { message_text::job_causes(&self.view) }
    }
}

impl BatchView {
    /// Why jobs of this batch are held back, from a master of any release. `None` if no job is held.
    #[doc(hidden)]
    pub fn cause(&self) -> Option<Cause> {
        self.sent_cause.or_else(|| self.held.as_deref().map(message_text::delay_cause))
    }
}

/// Adds the missing cause codes to an answer from an earlier release, for clients in other languages. The result ends
/// with a newline. `None` if no key is missing.
pub fn upgrade_legacy_answer(line: &str) -> Option<Vec<u8>> {
    // A substring search is safe, because inside a JSON string the quotes around `REASON` would be escaped.
    if !line.contains("\"REASON\":") || CauseCodes::from_line(line).is_some() {
        return None;
    }
    let Message { id, mut body } = decode(line.as_bytes()).ok()?;
    match &mut body {
        Body::JobAnswer(answer) if answer.job.reason.is_some() => {
            let codes = message_text::job_causes(&answer.job);
            body = body.with_cause(codes);
        }
        Body::WorkersAnswer(page) if !line.contains("\"HAS\":") => {
            let resources = page.workers.iter().map(message_text::resources_of).collect();
            body = body.with(ExtraKeys::Resources(resources));
        }
        Body::RecordsAnswer(page) if !line.contains("\"CAUSE\":") => {
            page.jobs.iter_mut().for_each(|job| job.sent_codes = job.cause_codes());
        }
        _ => return None,
    }
    let mut upgraded = Vec::new();
    encode(&Message { id, body }, &mut upgraded);
    Some(upgraded)
}
