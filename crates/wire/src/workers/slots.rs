//! The task SLOTS: a master lends free slots of its workers to another one. `docs/protocol/slots.md` has the rules.
//!
//! ```text
//!   borrower                      lender                        its worker
//!      │ HELLO ────────────────────> │                              │
//!      │ <──────── HELLO, HOLD ..., OFFER                           │
//!      │ WANT ─────────────────────> │                              │
//!      │ <──────────────────── OFFER │                              │
//!      │ RUN ──────────────────────> │ JOB ───────────────────────> │
//!      │ <──────────────────── ENDED │ <──────────────────── STATUS │
//! ```
//!
//! A connection serves one direction of lending, whichever side opened it. The messages are one-way, not requests with
//! answers.

use std::fmt;
use std::time::Duration;

use crate::cause::Cause;
use crate::declaration::codecs::OpaqueJson;
use crate::declaration::declare::{FieldValue, Flat, MessageText, NodeName, OrDefault, Sparse, declare, words};
use crate::declaration::parts::string;
use crate::declaration::schema::Schema;
use crate::encode::push_text;
use crate::needs::NestedNeeds;
use crate::{Attempt, JobOrder, JobOutput, Json, Needs, OutputTaken, ServerId, ServiceName};

/// Maximum number of methods in one `WANT`. It is chosen so that the message fits in one protocol line, even with the
/// longest names and with all its other lists full.
pub const MAX_SLOT_REQUESTS: usize = 128;

/// Maximum number of entries that have `NEEDS`, in each of the `WANTS` and `UNUSED` lists of a `WANT` message.
pub const MAX_WITH_NEEDS: usize = 10;

/// Maximum number of workers in all `EXCEPT` lists of one `WANT` together.
pub const MAX_EXCEPTED: usize = 128;

/// Maximum number of workers in `UNUSED` of one `WANT`.
pub const MAX_UNUSED: usize = 64;

/// Maximum number of `METHODS` for which an `ENDED` message offers the freed slot again. It is small, so that they fit
/// in one protocol line with the longest result.
pub const MAX_REOFFERED_METHODS: usize = 4;

/// The `system` method with which a worker advertises that it can exchange files with masters other than its own. Only
/// such workers' slots are lent.
pub const FEATURES_METHOD: &str = "features";

/// The method of the `shell` service that runs a neighbour's command in a sandbox. The lender requests sandboxing
/// through a method rather than a field, because a worker that cannot sandbox refuses an unknown method but would
/// silently ignore an unknown field.
pub const GUEST_METHOD: &str = "guest";

/// The method of the `shell` service for a command from a member of a circle. The command is sandboxed, and does not
/// get the extra access that the machine's owner has granted to other neighbours. A worker that trusts the circle runs
/// it as [`GUEST_METHOD`] instead.
pub const CIRCLE_METHOD: &str = "circle";

/// The method of the `shell` service for the command of a user whose token demands the sandbox. The master stores the
/// job with this method, so the demand survives retries, restarts, replicas and loans.
/// Only a worker that can sandbox offers it. Any denial fails the job.
pub const CONFINED_METHOD: &str = "confined";

/// Whether service and method are `shell.confined`; see [`CONFINED_METHOD`].
pub fn is_confined(service: &ServiceName, method: &ServiceName) -> bool {
    service.as_str() == "shell" && method.as_str() == CONFINED_METHOD
}

/// Whether members of any circle, even an untrusted one, may use a service. Only these built-in services qualify: their
/// names are reserved, so they cannot refer to a program of the machine's owner.
pub fn is_open_to_circles(service: &str) -> bool {
    matches!(service, "shell" | "system" | "sleep" | "query" | "primes")
}

/// The suffix of the `DETAIL` of a sandboxed command that failed.
pub const RAN_SANDBOXED: &str = "; it ran confined";

/// The key in a guest job's result whose value says what the sandbox denied to the job. The result may then be wrong,
/// so the job's master reruns the job if it can. In a progress report, it announces that the result will be discarded.
pub const SANDBOX_VIOLATION: &str = "SANDBOX_DOUBT";

/// The key in a result or progress report whose value says what the sandbox has denied, whatever becomes of the job.
pub const SANDBOX_DENIAL: &str = "SANDBOX_DENIAL";

fn sentence_in(result: &Json, key: &str) -> Option<String> {
    // A substring search is much faster than parsing the JSON.
    if !result.as_str().contains(key) {
        return None;
    }
    Some(crate::abridge(result.member(key)?.value().as_str()?, 800))
}

/// The [`SANDBOX_VIOLATION`] of a result, as one displayable line.
pub fn rerun_reason_in(result: &Json) -> Option<String> {
    sentence_in(result, SANDBOX_VIOLATION)
}

/// What the sandbox has denied according to a result, as one displayable line.
pub fn denial_in(result: &Json) -> Option<String> {
    // A stored result may have only the reason for a rerun.
    sentence_in(result, SANDBOX_DENIAL).or_else(|| rerun_reason_in(result))
}

/// The method of the `shell` service for speculative attempts (duplicates that race a running attempt). They run
/// sandboxed, without a network, and at normal priority. A worker offers this method only if its [`GUEST_METHOD`]
/// commands are sandboxed and have no network either.
pub const ISOLATED_METHOD: &str = "isolated";

/// [`ISOLATED_METHOD`] as a name.
pub fn isolated_method() -> ServiceName {
    ServiceName::new(ISOLATED_METHOD).expect("a name of letters")
}

/// A speculative attempt is a duplicate that races a running attempt. Its number is that attempt's number plus a
/// multiple of this step.
pub const SPECULATIVE_STEP: u32 = 1_000_000;

/// The prefix of a job's failure message when its worker cannot exchange files with the borrower.
pub const FILES_OUT_OF_REACH: &str = "the worker cannot exchange files with the master of the job";

/// The prefix of the `DETAIL` of a job that the lender preempted for one of its own.
pub const RECALLED: &str = "it was stopped for a job of the owner";

/// The maximum length of a reason text in these messages, in bytes.
const REASON_BYTES: usize = 2048;

/// A method of a service. On the wire it is `"service.method"`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct QualifiedMethod {
    pub service: ServiceName,
    pub method: ServiceName,
}

impl fmt::Display for QualifiedMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.service, self.method)
    }
}

impl FieldValue for QualifiedMethod {
    const FORM: &'static str = "a string \"service.method\"";
    const SCHEMA: Schema = Schema::Text(r"^[A-Za-z0-9_-]{1,64}\.[A-Za-z0-9_-]{1,64}$", "sleep.run");

    fn read_json(json: &str) -> Option<QualifiedMethod> {
        let text = string(json)?;
        let (service, method) = text.split_once('.')?;
        Some(QualifiedMethod { service: ServiceName::new(service)?, method: ServiceName::new(method)? })
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        push_text(out, &self.to_string());
    }
}

words! {
    /// A master's role on a lending connection.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum LoanSide of "BORROWER or LENDER" {
        /// The master has the jobs.
        Borrower = "BORROWER",
        /// The master has the workers.
        Lender = "LENDER",
    }

    /// How an attempt on a lent slot has ended.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum GuestOutcome of "OK, NOK, LOST, RETURNED or UNFIT" {
        /// The attempt succeeded.
        Ok = "OK",
        /// The attempt failed.
        Nok = "NOK",
        /// The worker was lost. The attempt counts towards the job's limit. `RETRY` is set if the worker was also
        /// running other jobs. One of those may be to blame, so this job is retried even if it has no attempts left.
        Lost = "LOST",
        /// The lender stopped the attempt, or could not start it. The attempt does not count towards the job's limit.
        Returned = "RETURNED",
        /// The worker lacks something that the job needs. The attempt does not count towards the job's limit, and the
        /// borrower excludes the worker from its slot requests for similar jobs.
        Unfit = "UNFIT",
    }
}

impl StoredGuest {
    /// Serialises the record as JSON.
    pub fn to_text(&self) -> String {
        self.json_text()
    }

    /// The inverse of [`StoredGuest::to_text`].
    pub fn parse(text: &str) -> Option<StoredGuest> {
        StoredGuest::read_json(text)
    }
}

impl LoanSide {
    /// The role of the master at the other end.
    #[must_use]
    pub const fn opposite(self) -> LoanSide {
        match self {
            LoanSide::Borrower => LoanSide::Lender,
            LoanSide::Lender => LoanSide::Borrower,
        }
    }
}

declare! {
    /// `SLOTS`: a message between two masters about lent slots.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum SlotMessage by "ACTION" of "HELLO, WANT, RUN, STOP, TAKEN, OFFER, HOLD, OUTPUT or ENDED" {
        /// The handshake, which each side sends first.
        Hello(hello: SlotHello) = "HELLO",
        /// The borrower requests slots for its waiting jobs. This message also serves as its keepalive.
        Want {
            /// `WANTS`: all of the borrower's slot requests. The list replaces the previous one.
            wants: Vec<SlotRequest> = "WANTS" as OrDefault,
            /// `UNUSED`: offered slots for which the borrower has no job.
            unused: Vec<UnusedSlots> = "UNUSED" as Sparse,
            /// `RECEIVED`: the number of `ENDED` messages on this connection that the borrower has stored.
            received: u64 = "RECEIVED" as Sparse,
        } = "WANT",
        /// The borrower starts a job on an offered slot. Both sides then subtract one from the number of slots
        /// requested for the job's method.
        Run {
            /// `WORKER_UUID`.
            worker: ServerId = "WORKER_UUID",
            /// `RECEIVED`, as in `WANT`.
            received: u64 = "RECEIVED" as Sparse,
            /// `ALONE`: the job must run alone on its worker.
            is_alone: bool = "ALONE" as Sparse,
            /// `NEEDS` for which the slot was offered.
            needs: Needs = "NEEDS" as NestedNeeds,
            /// `USER` who submitted the job. Sent only to a neighbour or to a master of the same lab.
            user: Option<String> = "USER",
            /// `SERIES`: the job is a successor in this series, and uses no offer.
            series: Option<u64> = "SERIES",
            /// The assignment, with the same fields as `JOB`.
            order: JobOrder = "" as Flat,
        } = "RUN",
        /// The borrower adds an attempt to a series, or recalls a successor.
        Series {
            /// `WORKER_UUID`.
            worker: ServerId = "WORKER_UUID",
            /// `JOB_ID` and `ATTEMPT`.
            attempt: Attempt = "" as Flat,
            /// `SERIES`: the borrower's number for the series.
            series: u64 = "SERIES",
            /// `STEP`: `JOIN` or `RECALL`.
            step: crate::series::SeriesStep = "STEP",
        } = "SERIES",
        /// The borrower cancels an attempt.
        Stop {
            /// `WORKER_UUID`.
            worker: ServerId = "WORKER_UUID",
            /// The attempt to stop.
            attempt: Attempt = "" as Flat,
            /// `REASON` for stopping the attempt.
            reason: String = "REASON" as MessageText<REASON_BYTES>,
        } = "STOP",
        /// The borrower acknowledges that it has received a job's output.
        Taken(taken: OutputTaken) = "TAKEN",
        /// The borrower raises the time or memory limit of a running attempt.
        Raise(limits: crate::schedule::AttemptLimits) = "RAISE",
        /// The lender offers slots. This message also serves as its keepalive.
        Offer {
            /// `WORKERS` with free slots.
            workers: Vec<OfferedSlots> = "WORKERS" as OrDefault,
            /// `WHOLE`: the lender has workers whose individual slots it does not lend. A master can borrow them as
            /// whole workers by sending `request_help`.
            whole: bool = "WHOLE" as Sparse,
            /// `REFUSAL`: why the lender has no slots for this borrower or for some of its jobs, with one clause per
            /// reason.
            refusal: Option<String> = "REFUSAL" as MessageText<REASON_BYTES>,
            /// `REFUSALS`: the clauses of `REFUSAL` in structured form. Sent only if the offer lists no `WORKERS`.
            refusals: Vec<SlotRefusal> = "REFUSALS" as Sparse,
        } = "OFFER",
        /// The lender reports an attempt that it still holds from an earlier connection. All `HOLD` messages precede
        /// the first `OFFER`.
        Hold {
            /// `WORKER_UUID`.
            worker: ServerId = "WORKER_UUID",
            /// `NAME` of the worker.
            name: String = "NAME" as NodeName,
            /// `JOB_ID` and `ATTEMPT`.
            attempt: Attempt = "" as Flat,
        } = "HOLD",
        /// The lender forwards a job's output.
        Output(output: JobOutput) = "OUTPUT",
        /// The lender forwards a job's progress report, if the borrower requested them in its `HELLO`.
        Progress(progress: crate::AttemptProgress) = "PROGRESS",
        /// The lender reports the end of an attempt.
        Ended(ended: GuestEnded) = "ENDED",
    }
}

declare! {
    /// `SLOTS` `HELLO`: a master's identity and capabilities, sent first on a lending connection.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct SlotHello {
        /// `SERVER_ID` of the sender.
        pub server_id: ServerId = "SERVER_ID",
        /// `NAME` of the sender.
        pub name: String = "NAME" as NodeName,
        /// `PROTOCOL`: the number of the protocol that the sender speaks.
        pub protocol: crate::Protocol = "PROTOCOL" as crate::protocol::ProtocolNumber,
        /// `PORT` on which the sender serves the files of its jobs.
        pub port: u32 = "PORT",
        /// `TIMEOUT_MS`: after this long without a message, the sender closes a connection on which slots are in use.
        pub timeout: Duration = "TIMEOUT_MS",
        /// `SIDE` of the sender on this connection.
        pub side: LoanSide = "SIDE",
        /// `OPEN`: whether the sender accepts jobs from other machines without authentication.
        pub open: bool = "OPEN" as Sparse,
        /// `QUIET`: the sender needs no frequent keepalives from this neighbour while no slot is in use.
        pub is_quiet: bool = "QUIET" as Sparse,
        /// `FILES`: a transfer token, sent only by a lender that relays jobs' files. If the borrower opened this
        /// connection, it uses the token to open file transfer connections to the lender.
        pub files: Option<String> = "FILES",
    }

    /// A borrower's request for slots, for its waiting jobs of one method.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct SlotRequest {
        /// `METHOD` of the waiting jobs.
        pub method: QualifiedMethod = "METHOD",
        /// `COUNT`: the number of slots that the jobs can use.
        pub count: u64 = "COUNT",
        /// `EXCEPT`: workers that must not be offered for these jobs.
        pub except: Vec<ServerId> = "EXCEPT" as Sparse,
        /// `HAS_HOME`: the borrower's own workers can also run these jobs, so they should not wait for a busy core at
        /// the lender. If the lender would sandbox them, it offers only slots that have an idle core. Within a lab, it
        /// says that preempting a job on those workers may help.
        pub can_run_locally: bool = "HAS_HOME" as Sparse,
        /// `NEEDS`: each job's resource requirements. If present, `COUNT` is a number of jobs rather than slots.
        pub needs: Needs = "NEEDS" as NestedNeeds,
        /// `PERSON`: for fair sharing, the user whose turn is next: the one who holds the fewest slots among the owners
        /// of these jobs. Sent only to a master of the same lab.
        pub next_user: Option<UserShare> = "PERSON",
        /// `RUNNING`: how many of the borrower's jobs were running at this lender when `next_user` was computed. The
        /// lender uses it to correct that user's slot count for jobs started or finished since. Sent only with
        /// `PERSON`.
        pub running: u32 = "RUNNING" as Sparse,
    }

    /// The slot usage and weight of a user who has waiting jobs, for fair sharing between the masters of a lab.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct UserShare {
        /// `USER`.
        pub user: String = "USER",
        /// `SLOTS` that the user's running jobs take.
        pub slots: u32 = "SLOTS",
        /// `WEIGHT` of the queue in which the jobs wait: 1 to 100.
        pub weight: u32 = "WEIGHT",
        /// `MILLI_GPUS`: the GPUs that the user's running jobs take, in thousandths. Sent only for jobs that need a GPU.
        pub milli_gpus: Option<u32> = "MILLI_GPUS",
    }

    /// The reason why a lender refuses slots for some jobs.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct SlotRefusal {
        /// `CAUSE`: the machine-readable code for the refusal.
        pub cause: Cause = "CAUSE",
        /// `METHOD` of the refused jobs. Omitted if the refusal applies to all jobs.
        pub method: Option<QualifiedMethod> = "METHOD",
        /// `NEEDS` of the refused jobs.
        pub needs: Needs = "NEEDS" as NestedNeeds,
        /// `DETAIL`: the reason, as a sentence without its subject (the lender).
        pub detail: String = "DETAIL" as MessageText<1024>,
        /// `HAS`: the software that the lender's workers have instead of what the jobs need.
        pub has: Option<String> = "HAS" as MessageText<256>,
    }

    /// Free slots of one worker.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct OfferedSlots {
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `NAME` of the worker.
        pub name: String = "NAME" as NodeName,
        /// `COUNT`: how many slots of this worker are offered.
        pub count: u32 = "COUNT",
        /// `METHODS`: the requested methods that the worker may run.
        pub methods: Vec<QualifiedMethod> = "METHODS",
        /// `ISOLATED`: commands run on this worker in a sandbox without network access.
        pub is_isolated: bool = "ISOLATED" as Sparse,
        /// `PYTHON`: the version that `python3` runs for this borrower's commands on the worker.
        pub python: Option<String> = "PYTHON" as NodeName,
        /// `TIME`: the worker's remaining time for jobs, if it has a time limit.
        pub time: Option<crate::time_left::TimeLeft> = "TIME",
        /// `NEEDS`: the offer is only for jobs with exactly these needs. `COUNT` then counts jobs.
        pub needs: Needs = "NEEDS" as NestedNeeds,
    }

    /// Offered slots that the borrower returns immediately.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct UnusedSlots {
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `COUNT`: how many of the offered slots are returned.
        pub count: u32 = "COUNT",
        /// `NEEDS`, as in the offer.
        pub needs: Needs = "NEEDS" as NestedNeeds,
    }

    /// A guest job, as its lender persists it across a graceful restart. It is never sent.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct StoredGuest {
        /// `BORROWER`: the borrower's id. A neighbour's id is prefixed with the name under which this cluster has
        /// granted it access.
        pub borrower: ServerId = "BORROWER",
        /// `BORROWER_NAME`.
        pub borrower_name: String = "BORROWER_NAME",
        /// `ADDRESS` of the borrower.
        pub address: crate::Address = "ADDRESS",
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `NAME` of the worker.
        pub name: String = "NAME",
        /// `JOB_ID` and `ATTEMPT`.
        pub attempt: Attempt = "" as Flat,
        /// `NEEDS` of the job.
        pub needs: Needs = "NEEDS" as NestedNeeds,
        /// `COMMAND`: whether the job's service is `shell`.
        pub is_command: bool = "COMMAND" as Sparse,
        /// `TIMEOUT_MS`: the remainder of the job's time limit.
        pub timeout: Duration = "TIMEOUT_MS",
        /// `AGE_MS`: how long the job has run.
        pub age: Option<Duration> = "AGE_MS",
        /// `SHOWN`: the job's entry in the lender's list of guests, if it comes from a neighbour.
        pub shown: Option<crate::guests::GuestView> = "SHOWN",
        /// `ENDED`: the job's outcome, if the borrower has not acknowledged it.
        pub ended: Option<GuestEnded> = "ENDED",
    }

    /// `SLOTS` `ENDED`: the lender reports the outcome of an attempt.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct GuestEnded {
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `JOB_ID` and `ATTEMPT`.
        pub attempt: Attempt = "" as Flat,
        /// `ENDING`: how the attempt ended.
        pub ending: GuestOutcome = "ENDING",
        /// `CAUSE`: the code for `DETAIL`.
        pub cause: Option<Cause> = "CAUSE",
        /// `DETAIL`: one sentence on why the attempt did not succeed.
        pub detail: Option<String> = "DETAIL" as MessageText<REASON_BYTES>,
        /// `RETRY`, with NOK: whether another attempt may succeed.
        pub retry: bool = "RETRY" as Sparse,
        /// `METHODS`: if not empty, the slot that the job has just freed is offered again for these methods. The
        /// borrower can then send its next job without waiting for a separate `OFFER`.
        pub methods: Vec<QualifiedMethod> = "METHODS" as Sparse,
        /// `ISOLATED`: if `METHODS` offers the slot again, whether commands on it run in a sandbox without network
        /// access.
        pub is_isolated: bool = "ISOLATED" as Sparse,
        /// `RESULT`, with OK and NOK.
        pub result: Option<Json> = "RESULT" as OpaqueJson,
    }
}

impl UserShare {
    /// One whole GPU in `milli_gpus`.
    pub const WHOLE_GPU: u32 = 1000;

    /// Whether this user is served before `other`. If both wait for a GPU, having more GPUs rules that out.
    pub fn precedes(&self, other: &UserShare) -> bool {
        let has_more_gpus = self.milli_gpus.zip(other.milli_gpus).is_some_and(|(own, others)| {
            u64::from(own) * u64::from(other.weight.max(1)) > u64::from(others) * u64::from(self.weight.max(1))
        });
        self.user != other.user && self.load() < other.load() && !has_more_gpus
    }

    /// The user's slots relative to the weight. The user with the lowest load is served next.
    pub fn load(&self) -> u64 {
        (u64::from(self.slots) << 16) / u64::from(self.weight.max(1))
    }
}
