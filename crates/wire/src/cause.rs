//! Machine-readable cause codes that accompany message texts. The text is for users; programs decide by the code.
//!
//! The code that writes a message text also states its cause. A message without one has the cause [`Cause::Other`].

use crate::MAX_LINE_BYTES;
use crate::declaration::declare::{Declared, MessageText, Sparse, codec, declare, words};
use crate::declaration::schema::Schema;

/// The bytes that must be free in a line for cause codes to include `UNMET`.
const UNMET_RESERVE: usize = 1024;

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
        /// The command might have repeated a change that its lost attempt had made in a shared directory.
        Interrupted = "INTERRUPTED",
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
        Unsupported = "TOO_OLD",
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
        /// The node serves the request only over TLS.
        TlsOnly = "TLS_ONLY",
        /// The node is a worker without the secret, so it cannot check any token.
        NoSecret = "NO_SECRET",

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
        matches!(self, Cause::Unsupported | Cause::NoPython | Cause::NeedsUnmet | Cause::NoTime)
    }
}

declare! {
    /// The machine-readable codes that accompany a message text.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct CauseCodes {
        /// `CAUSE`: the code for the message text.
        pub stated: Option<Cause> = "CAUSE",
        /// `HELP`: for a job that is waiting for a worker, codes for whether other masters can provide one.
        pub help: Vec<Cause> = "HELP" as Sparse,
        /// `EXACT_CAUSE`: the precise code, if `CAUSE` holds a more general one.
        pub exact: Option<Cause> = "EXACT_CAUSE",
        /// `UNMET`: the needs of a job that no worker can satisfy.
        pub unmet: Option<String> = "UNMET" as MessageText<256>,
    }
}

impl CauseCodes {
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

codec! {
    /// The codes at the end of a line, whose text has left room only for `CAUSE`. Invalid codes count as absent.
    TrailingCodes for CauseCodes {
        schema(Schema::Flat(CauseCodes::FIELDS))
        read(parts, _) { Ok(CauseCodes::read(parts).unwrap_or_default()) }
        write(codes, _, object) {
            if codes.unmet.is_some() && object.length() > MAX_LINE_BYTES - UNMET_RESERVE {
                return object.flatten(&CauseCodes { unmet: None, ..codes.clone() });
            }
            object.flatten(codes)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{Body, Message, WorkerStatus, decode, encode};

    fn status_of(line: &[u8]) -> WorkerStatus {
        let Body::WorkerStatus(status) = decode(line).unwrap().body else { panic!("no status") };
        *status
    }

    fn failure(detail: &str, cause: &Value) -> WorkerStatus {
        let line =
            json!({"STATUS": "NOK", "TASK": "JOB", "JOB_ID": "a-1-1", "ATTEMPT": 1, "DETAIL": detail, "CAUSE": cause});
        status_of(line.to_string().as_bytes())
    }

    #[test]
    fn only_the_code_decides_and_a_strange_one_loses_no_result() {
        for detail in ["the worker is draining", "all 4 slots are busy", "the setup has failed: x"] {
            for (code, cause) in [
                (json!(null), None),
                (json!(7), None),
                (json!("OF_A_LATER_RELEASE"), Some(Cause::Other)),
                (json!("RAISED"), Some(Cause::Raised)),
            ] {
                assert_eq!(failure(detail, &code).cause, cause, "{detail}, {code}");
            }
        }
    }

    #[test]
    fn each_cause_fits_after_the_longest_message_and_is_in_the_manual() {
        let manual =
            std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/protocol/causes.md")).unwrap();
        let longest = failure(&"x".repeat(MAX_LINE_BYTES), &Value::Null);
        for cause in Cause::ALL {
            let status = WorkerStatus { cause: Some(cause), ..longest.clone() };
            let mut line = Vec::new();
            encode(&Message::plain(Body::WorkerStatus(Box::new(status))), &mut line);
            assert!(line.len() <= MAX_LINE_BYTES);
            assert_eq!(status_of(line.trim_ascii_end()).cause, Some(cause));
            assert!(manual.contains(&format!("`{}`", cause.as_str())), "{cause:?}");
        }
    }
}
