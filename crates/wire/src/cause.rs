//! The code beside a sentence. The sentence is for people, and programs decide by the code.
//!
//! Whoever writes the sentence states the code. If a line has none, [`crate::sentences`] supplies it.
//!
//! Most published messages cannot get another field. A node therefore sends them as [`Body::Explained`], and a client
//! reads the further keys with [`Facts::of`]. Programs that use the library never see that variant.

use crate::declaration::declare::{Sparse, Value, declare, words};
use crate::needs::Stock;
use crate::{BatchView, Body, JobRecord, Message, decode, encode, sentences};

words! {
    /// Why something is refused, has failed, or waits.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub enum Cause of "the code of a cause" else Other {
        /// Nothing that has a code, such as the error of a service. An unknown code means the same.
        #[default]
        Other = "OTHER",

        /// The worker has not started the job, or has given it back.
        HandedBack = "HANDED_BACK",
        /// The same, because its owner does not lend it now.
        NoGuests = "NO_GUESTS",
        /// The worker has given the job back, because its time is up.
        TimeUp = "TIME_UP",
        /// The same, and the job has had at least half of that time. Of a job: that has happened too often.
        Outlasted = "OUTLASTED",
        /// The disk of the worker has no room for the inputs. Of a job: that of its master is full.
        DiskFull = "DISK_FULL",
        /// The worker cannot exchange files with the master of a guest job.
        FilesOutOfReach = "FILES_OUT_OF_REACH",
        /// SIGTERM has ended the process.
        Terminated = "TERMINATED",
        /// The setup has failed, so the command has not run.
        SetupFailed = "SETUP_FAILED",
        /// A resident command says that the job itself has caused its failure.
        Raised = "RAISED",
        /// The worker lacks the directory of the command.
        NoDirectory = "NO_DIRECTORY",
        /// The worker does not see a dataset that stays in place, so the command has not run.
        NoDataset = "NO_DATASET",
        /// The worker lacks a variable or the active environment of the user's terminal, so the command has not run.
        NoEnvironment = "NO_ENVIRONMENT",
        /// The command has failed while it ran confined.
        Confined = "CONFINED",
        /// The lender has stopped the job for one of its own.
        Recalled = "RECALLED",
        /// Somebody has buried the job.
        BuriedOnRequest = "BURIED_ON_REQUEST",

        /// A worker runs the job.
        Running = "RUNNING",
        /// The job is about to go to a worker.
        Starting = "STARTING",
        /// The workers that can run the job are busy, or its queue is at its limit.
        Busy = "BUSY",
        /// No worker offers the service.
        NotOffered = "NOT_OFFERED",
        /// The workers are too old for the options of the job.
        TooOld = "TOO_OLD",
        /// No worker has the Python that the job needs.
        NoPython = "NO_PYTHON",
        /// No worker has what else the job needs.
        NeedsUnmet = "NEEDS_UNMET",
        /// The workers that could run the job end too soon.
        NoTime = "NO_TIME",
        /// Such jobs have failed on all workers that could run it.
        FailsHere = "FAILS_HERE",
        /// No present worker can run it, but one that a login node asks Slurm for.
        AwaitsAllocation = "AWAITS_ALLOCATION",
        /// Predecessors of the job have not ended.
        AwaitsOthers = "AWAITS_OTHERS",
        /// A predecessor has failed or is missing, so somebody must act.
        AwaitsRetry = "AWAITS_RETRY",
        /// This is a copy, and another master runs the job.
        Standby = "STANDBY",

        /// Other masters may have a worker for the job.
        MayBorrow = "MAY_BORROW",
        /// No slot is borrowed, because the job is local or the threshold rule applies.
        StaysHere = "STAYS_HERE",
        /// A lender pauses, or is not connected.
        LenderAway = "LENDER_AWAY",

        /// The master stops or is drained, and has not accepted the job.
        NotAccepted = "NOT_ACCEPTED",
        /// The job is still on its way to its second master.
        BeingCopied = "BEING_COPIED",
        /// The job exists and goes on, but may have no second copy.
        NeverCopied = "NEVER_COPIED",
        /// The set has plain files already, and keeps them in that form.
        HasPlainInputs = "HAS_PLAIN_INPUTS",
        /// The lab has revoked the membership.
        Revoked = "REVOKED",

        /// The program of an instance cannot be started.
        CannotStart = "CANNOT_START",
        /// The instance fails its health check.
        Unhealthy = "UNHEALTHY",
        /// The instance went to the background.
        Detached = "DETACHED",
        /// The worker lacks a script that the command of the instance names.
        NoScript = "NO_SCRIPT",
        /// The instance has used more than its memory. Of an attempt: the OOM killer has, or may have, hit it.
        OutOfMemory = "OUT_OF_MEMORY",
    }
}

impl Cause {
    /// Whether a worker has refused the job, so that the attempt does not count.
    pub fn is_refusal(self) -> bool {
        matches!(self, Cause::HandedBack | Cause::NoGuests | Cause::TimeUp | Cause::Outlasted)
    }

    /// Whether workers offer the service, but none fits the job.
    pub fn is_misfit(self) -> bool {
        matches!(self, Cause::TooOld | Cause::NoPython | Cause::NeedsUnmet | Cause::NoTime)
    }
}

declare! {
    /// What a sentence says, for programs.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Facts {
        /// `CAUSE`: the code for the sentence. Earlier releases leave it out.
        pub stated: Option<Cause> = "CAUSE",
        /// `HELP`, of a job that waits for a worker: codes for what it can expect of other masters.
        pub help: Vec<Cause> = "HELP" as Sparse,
        /// `EXACT_CAUSE`: the real code, where `CAUSE` must be one that earlier releases know.
        pub exact: Option<Cause> = "EXACT_CAUSE",
    }
}

impl Facts {
    /// The facts of an answer about a job, or of an error, from any release. `body` is what `line` decodes to.
    pub fn of(line: &str, body: &Body) -> Facts {
        match body {
            Body::JobAnswer(answer) => Facts::of_job(line, &answer.job),
            Body::Error(error) => Facts::in_line(line).unwrap_or_else(|| sentences::of_error(error).into()),
            _ => Facts::default(),
        }
    }

    /// The same for a job that was taken out of its answer. The line is read only if the job has a reason.
    pub fn of_job(line: &str, job: &crate::JobView) -> Facts {
        if job.reason.is_none() {
            return Facts::default();
        }
        Facts::in_line(line).unwrap_or_else(|| sentences::of_job(job))
    }

    pub(crate) fn in_line(line: &str) -> Option<Facts> {
        Facts::read_json(line).filter(|facts| facts.stated.is_some())
    }

    /// The code.
    pub fn cause(&self) -> Cause {
        self.exact.filter(|exact| *exact != Cause::Other).or(self.stated).unwrap_or_default()
    }
}

impl From<Cause> for Facts {
    fn from(cause: Cause) -> Facts {
        Facts { stated: Some(cause), ..Facts::default() }
    }
}

/// The further keys of a [`Body::Explained`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Extra {
    /// Of a failed attempt, a job or an error.
    Facts(Facts),
    /// `JOB_ID` of an event.
    Job(crate::JobId),
    /// Of `CANCEL`.
    Sender(crate::people::Sender),
    /// Of `RESULT`.
    Bookmark(crate::reader::Bookmark),
    /// `LOAN_ID` of an event.
    Loan(crate::LoanId),
    /// `HAS` of each worker of a page, in its order.
    Stocks(Vec<Option<Stock>>),
    /// Of the explanation of a job.
    Advice(crate::software::Advice),
    /// Of the answer to `ELECT`.
    NonVoters(crate::non_voters::NonVoters),
    /// Of an answer to a heartbeat that has no presence.
    Heartbeat(crate::third_party::HeartbeatDetails),
}

#[doc(hidden)]
impl Body {
    /// This message with further keys.
    pub fn with(self, extra: Extra) -> Body {
        Body::Explained(Box::new((self, extra)))
    }

    /// This message with its cause.
    pub fn because(self, facts: impl Into<Facts>) -> Body {
        self.with(Extra::Facts(facts.into()))
    }

    /// This message without further keys.
    #[inline]
    pub fn bare(&self) -> &Body {
        if let Body::Explained(explained) = self { &explained.0 } else { self }
    }

    /// Removes the further keys, and returns them.
    #[inline]
    pub fn take_extra(&mut self) -> Option<Extra> {
        let Body::Explained(explained) = self else { return None };
        let (body, extra) = (**explained).clone();
        *self = body;
        Some(extra)
    }
}

impl JobRecord {
    /// What its reason says, from a master of any release.
    #[doc(hidden)]
    pub fn facts(&self) -> Facts {
        if self.sent_facts.stated.is_some() { self.sent_facts.clone() } else { sentences::of_job(&self.view) }
    }
}

impl BatchView {
    /// Why jobs of it are held, from a master of any release. `None` if none is.
    #[doc(hidden)]
    pub fn cause(&self) -> Option<Cause> {
        self.sent_cause.or_else(|| self.held.as_deref().map(sentences::of_delay))
    }
}

/// An answer of an earlier release with the keys that it lacks, for a reader in another language. The result ends with
/// a newline. `None` if the line lacks nothing.
pub fn completed(line: &str) -> Option<Vec<u8>> {
    // Inside a string, these quotes would be escaped.
    if !line.contains("\"REASON\":") || Facts::in_line(line).is_some() {
        return None;
    }
    let Message { id, mut body } = decode(line.as_bytes()).ok()?;
    match &mut body {
        Body::JobAnswer(answer) if answer.job.reason.is_some() => {
            let facts = sentences::of_job(&answer.job);
            body = body.because(facts);
        }
        Body::WorkersAnswer(page) if !line.contains("\"HAS\":") => {
            let stocks = page.workers.iter().map(sentences::stock_of).collect();
            body = body.with(Extra::Stocks(stocks));
        }
        Body::RecordsAnswer(page) if !line.contains("\"CAUSE\":") => {
            page.jobs.iter_mut().for_each(|job| job.sent_facts = job.facts());
        }
        _ => return None,
    }
    let mut completed = Vec::new();
    encode(&Message { id, body }, &mut completed);
    Some(completed)
}
