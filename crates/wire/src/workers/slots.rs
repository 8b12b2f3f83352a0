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
//! A connection serves one direction of lending, whichever side has opened it. No message is answered in turn.

use std::fmt;
use std::time::Duration;

use crate::cause::Cause;
use crate::declaration::codecs::Opaque;
use crate::declaration::declare::{Flat, Name, OrDefault, Sentence, Sparse, Value, declare, words};
use crate::declaration::parts::string;
use crate::declaration::schema::Schema;
use crate::encode::push_text;
use crate::needs::Nested;
use crate::{Attempt, JobOrder, JobOutput, Json, Needs, OutputTaken, ServerId, ServiceName};

/// Most methods in one `WANT`. With the longest names and the lists below, the line still fits.
pub const MAX_WANTS: usize = 128;

/// Most entries with `NEEDS` in `WANTS` of one `WANT`, and in its `UNUSED`.
pub const MAX_WITH_NEEDS: usize = 10;

/// Most workers in all `EXCEPT` lists of one `WANT` together.
pub const MAX_EXCEPTED: usize = 128;

/// Most workers in `UNUSED` of one `WANT`.
pub const MAX_UNUSED: usize = 64;

/// Most `METHODS` in an `ENDED`, so that they fit beside the longest result.
pub const MAX_OFFERED_AGAIN: usize = 4;

/// A worker offers this method of `system` if it can exchange files with another master than its own. Only the slots
/// of such workers are lent.
pub const FEATURES: &str = "features";

/// The method of `shell` under which a lender gives its worker the command of a confined neighbour. A worker that cannot
/// confine it lacks this method, whereas it would ignore a new field.
pub const GUEST: &str = "guest";

/// The same for a member of a circle. The command is confined without what the owner has granted to other neighbours.
/// A worker that trusts the circle runs it as [`GUEST`] instead.
pub const CIRCLE: &str = "circle";

/// Whether the members of any circle may use a service: it is built in, and no program of the owner can have its name.
pub fn is_open_to_circles(service: &str) -> bool {
    matches!(service, "shell" | "system" | "sleep" | "query" | "primes")
}

/// How the `DETAIL` of such a command ends if it has failed.
pub const RAN_CONFINED: &str = "; it ran confined";

/// The member of a guest's result that says why the sandbox may have changed it. Its master reruns the job if it can.
pub const DOUBT: &str = "SANDBOX_DOUBT";

/// The method of `shell` for speculative attempts: confined, without a network, and at the usual priority. A worker has
/// it only if its [`GUEST`] commands are confined and have no network either.
pub const ISOLATED: &str = "isolated";

/// [`ISOLATED`] as a name.
pub fn isolated_method() -> ServiceName {
    ServiceName::new(ISOLATED).expect("a name of letters")
}

/// The number of a speculative attempt is that of the attempt which it races, plus a multiple of this.
pub const SPECULATIVE_STEP: u32 = 1_000_000;

/// How the failure of a job begins if its worker cannot exchange its files with the borrower.
pub const FILES_OUT_OF_REACH: &str = "the worker cannot exchange files with the master of the job";

/// How the `DETAIL` of a job begins that its lender has stopped for a job of its own.
pub const RECALLED: &str = "it was stopped for a job of the owner";

/// The most bytes of a sentence in these messages.
const REASON_BYTES: usize = 2048;

/// A method of a service. On the wire it is `"service.method"`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Method {
    /// The service.
    pub service: ServiceName,
    /// Its method.
    pub method: ServiceName,
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.service, self.method)
    }
}

impl Value for Method {
    const FORM: &'static str = "a string \"service.method\"";
    const SCHEMA: Schema = Schema::Text(r"^[A-Za-z0-9_-]{1,64}\.[A-Za-z0-9_-]{1,64}$", "sleep.run");

    fn read_json(json: &str) -> Option<Method> {
        let text = string(json)?;
        let (service, method) = text.split_once('.')?;
        Some(Method { service: ServiceName::new(service)?, method: ServiceName::new(method)? })
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        push_text(out, &self.to_string());
    }
}

words! {
    /// What a master does on a connection.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Side of "BORROWER or LENDER" {
        /// It has the jobs.
        Borrower = "BORROWER",
        /// It owns the workers.
        Lender = "LENDER",
    }

    /// How an attempt on a lent slot has ended.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum Ending of "OK, NOK, LOST, RETURNED or UNFIT" {
        /// It has succeeded.
        Ok = "OK",
        /// It has failed.
        Nok = "NOK",
        /// Its worker is lost. The attempt counts. With `RETRY`, the worker ran other jobs too, so it is not the last.
        Lost = "LOST",
        /// The lender has stopped it, or could not start it. The attempt does not count.
        Returned = "RETURNED",
        /// The worker lacks what the job needs. The attempt does not count, and the worker gets no more such jobs.
        Unfit = "UNFIT",
    }
}

impl KeptGuest {
    /// It as JSON.
    pub fn to_text(&self) -> String {
        let mut out = Vec::new();
        self.write_json(&mut out);
        String::from_utf8_lossy(&out).into_owned()
    }

    /// The inverse of [`KeptGuest::to_text`].
    pub fn parse(text: &str) -> Option<KeptGuest> {
        KeptGuest::read_json(text)
    }
}

impl Side {
    /// The side of the partner.
    #[must_use]
    pub const fn opposite(self) -> Side {
        match self {
            Side::Borrower => Side::Lender,
            Side::Lender => Side::Borrower,
        }
    }
}

declare! {
    /// `SLOTS`: a message between two masters about lent slots.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum SlotMessage by "ACTION" of "HELLO, WANT, RUN, STOP, TAKEN, OFFER, HOLD, OUTPUT or ENDED" {
        /// The first message of each side.
        Hello(hello: Hello) = "HELLO",
        /// The borrower says which jobs wait. It also sends this as a sign of life.
        Want {
            /// `WANTS`: all that it wants. This replaces the last list.
            wants: Vec<Want> = "WANTS" as OrDefault,
            /// `UNUSED`: offered slots for which it has no job.
            unused: Vec<Unused> = "UNUSED" as Sparse,
            /// `RECEIVED`: how many `ENDED` of this connection it has stored.
            received: u64 = "RECEIVED" as Sparse,
        } = "WANT",
        /// The borrower uses an offered slot. It then wants one slot fewer for that method.
        Run {
            /// `WORKER_UUID`.
            worker: ServerId = "WORKER_UUID",
            /// `RECEIVED`, as in `WANT`.
            received: u64 = "RECEIVED" as Sparse,
            /// `ALONE`: the job starts when its worker runs nothing else, and nothing starts beside it.
            is_alone: bool = "ALONE" as Sparse,
            /// `NEEDS` for which the slot was offered.
            needs: Needs = "NEEDS" as Nested,
            /// `USER` who has submitted the job. Only a neighbour, or a master of the same lab, is told.
            user: Option<String> = "USER",
            /// The fields of `JOB`.
            order: JobOrder = "" as Flat,
        } = "RUN",
        /// The borrower no longer wants an attempt.
        Stop {
            /// `WORKER_UUID`.
            worker: ServerId = "WORKER_UUID",
            /// `JOB_ID` and `ATTEMPT`.
            attempt: Attempt = "" as Flat,
            /// `REASON`: one sentence.
            reason: String = "REASON" as Sentence<REASON_BYTES>,
        } = "STOP",
        /// The borrower confirms output.
        Taken(taken: OutputTaken) = "TAKEN",
        /// The borrower raises the limits of an attempt, if the lender has offered that in its `HELLO`.
        Raise(limits: crate::schedule::Limits) = "RAISE",
        /// The lender offers slots. It also sends this as a sign of life.
        Offer {
            /// `WORKERS` with free slots.
            workers: Vec<Offered> = "WORKERS" as OrDefault,
            /// `WHOLE`: it has workers that it lends only whole, to a master that sends `request_help`.
            whole: bool = "WHOLE" as Sparse,
            /// `REFUSAL`: why it lends no slots to this borrower, or not for all jobs, with a clause for each reason.
            refusal: Option<String> = "REFUSAL" as Sentence<REASON_BYTES>,
            /// `REFUSALS`: these clauses one by one. Only without `WORKERS`, and not from earlier releases.
            refusals: Vec<Refusal> = "REFUSALS" as Sparse,
        } = "OFFER",
        /// The lender has this attempt from an earlier connection. All `HOLD` come before the first `OFFER`.
        Hold {
            /// `WORKER_UUID`.
            worker: ServerId = "WORKER_UUID",
            /// `NAME` of the worker.
            name: String = "NAME" as Name,
            /// `JOB_ID` and `ATTEMPT`.
            attempt: Attempt = "" as Flat,
        } = "HOLD",
        /// The lender passes on what a job has printed.
        Output(output: JobOutput) = "OUTPUT",
        /// The lender passes on what a job has printed so far, if the borrower has asked for that in its `HELLO`.
        Progress(progress: crate::Progress) = "PROGRESS",
        /// The lender reports the end of an attempt.
        Ended(ended: Ended) = "ENDED",
    }
}

declare! {
    /// `SLOTS` `HELLO`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Hello {
        /// `SERVER_ID` of the speaker.
        pub server_id: ServerId = "SERVER_ID",
        /// `NAME` of the speaker.
        pub name: String = "NAME" as Name,
        /// `PORT` on which the speaker serves the files of its jobs.
        pub port: u32 = "PORT",
        /// `TIMEOUT_MS`: after this much silence the speaker closes a connection on which slots are in use.
        pub timeout: Duration = "TIMEOUT_MS",
        /// `SIDE` of the speaker on this connection.
        pub side: Side = "SIDE",
        /// `OPEN`: whether anybody on other machines can submit jobs to the speaker.
        pub open: bool = "OPEN" as Sparse,
        /// `PROGRESS`: whether the speaker understands the message of that name.
        pub takes_progress: bool = "PROGRESS" as Sparse,
        /// `STARVED`: whether the speaker wants to know which of its jobs get almost no CPU.
        pub takes_starved: bool = "STARVED" as Sparse,
        /// `RAISE`: whether the speaker understands the message of that name.
        pub takes_raise: bool = "RAISE" as Sparse,
        /// `NEEDS`: whether the speaker understands the fields of that name.
        pub takes_needs: bool = "NEEDS" as Sparse,
        /// `QUIET`: the speaker needs no frequent signs of life from this neighbour while no slot is in use.
        pub is_quiet: bool = "QUIET" as Sparse,
        /// `FILES`: the lender passes files on. A borrower that has opened the connection opens links for them with
        /// this pass.
        pub files: Option<String> = "FILES",
    }

    /// The jobs of one method that wait at the borrower.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Want {
        /// `METHOD`.
        pub method: Method = "METHOD",
        /// `COUNT`: how many slots they can use.
        pub count: u64 = "COUNT",
        /// `EXCEPT`: workers that must not be offered for them.
        pub except: Vec<ServerId> = "EXCEPT" as Sparse,
        /// `HAS_HOME`: workers of the borrower can run them too, so they are not to wait for a busy core.
        pub has_home: bool = "HAS_HOME" as Sparse,
        /// `NEEDS` of each job. `COUNT` then counts jobs.
        pub needs: Needs = "NEEDS" as Nested,
        /// `PERSON` with the fewest slots among those whose jobs these are. Only a master of the same lab is told.
        pub person: Option<Standing> = "PERSON",
        /// `RUNNING`: with `PERSON`, how many jobs the borrower had at this lender when it counted.
        pub running: u32 = "RUNNING" as Sparse,
    }

    /// How much of a lab a person has whose jobs wait.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Standing {
        /// `USER`.
        pub user: String = "USER",
        /// `SLOTS` that the person's running jobs take.
        pub slots: u32 = "SLOTS",
        /// `WEIGHT` of the queue in which the jobs wait: 1 to 100.
        pub weight: u32 = "WEIGHT",
    }

    /// Why a lender gives no slots for some jobs.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Refusal {
        /// `CAUSE`.
        pub cause: Cause = "CAUSE",
        /// `METHOD` of these jobs. Left out if all jobs are meant.
        pub method: Option<Method> = "METHOD",
        /// `NEEDS` of these jobs.
        pub needs: Needs = "NEEDS" as Nested,
        /// `DETAIL`: a sentence without its subject.
        pub detail: String = "DETAIL" as Sentence<1024>,
        /// `HAS`: what its workers have in place of the software that these jobs need.
        pub has: Option<String> = "HAS" as Sentence<256>,
    }

    /// Free slots of one worker.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Offered {
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `NAME` of the worker.
        pub name: String = "NAME" as Name,
        /// `COUNT` of the slots.
        pub count: u32 = "COUNT",
        /// `METHODS`: those of the wanted methods that it may run.
        pub methods: Vec<Method> = "METHODS",
        /// `ISOLATED`: commands run there confined and without a network.
        pub is_isolated: bool = "ISOLATED" as Sparse,
        /// `PYTHON`: the version that this borrower's commands get there as `python3`.
        pub python: Option<String> = "PYTHON" as Name,
        /// `TIME`: how long the worker still runs jobs, if it has an end.
        pub time: Option<crate::time_left::TimeLeft> = "TIME",
        /// `NEEDS`: the offer is only for jobs with exactly these. `COUNT` then counts jobs.
        pub needs: Needs = "NEEDS" as Nested,
    }

    /// Offered slots that go back at once.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Unused {
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `COUNT` of the slots.
        pub count: u32 = "COUNT",
        /// `NEEDS`, as in the offer.
        pub needs: Needs = "NEEDS" as Nested,
    }

    /// A guest job, as its lender stores it during an orderly restart. It is never sent.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct KeptGuest {
        /// `BORROWER`: its id, which for a neighbour begins with the name of its grant.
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
        pub needs: Needs = "NEEDS" as Nested,
        /// `COMMAND`: whether its service is `shell`.
        pub is_command: bool = "COMMAND" as Sparse,
        /// `TIMEOUT_MS`: what is left of its time.
        pub timeout: Duration = "TIMEOUT_MS",
        /// `AGE_MS`: how long it has run.
        pub age: Option<Duration> = "AGE_MS",
        /// `SHOWN`: what the owner sees of it, if it is a job of a neighbour.
        pub shown: Option<crate::guests::GuestView> = "SHOWN",
        /// `ENDED`: its end, if the borrower has not confirmed that.
        pub ended: Option<Ended> = "ENDED",
    }

    /// `SLOTS` `ENDED`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Ended {
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `JOB_ID` and `ATTEMPT`.
        pub attempt: Attempt = "" as Flat,
        /// `ENDING`.
        pub ending: Ending = "ENDING",
        /// `CAUSE`: the code for `DETAIL`. Earlier releases leave it out.
        pub cause: Option<Cause> = "CAUSE",
        /// `DETAIL`, unless it is OK: one sentence.
        pub detail: Option<String> = "DETAIL" as Sentence<REASON_BYTES>,
        /// `RETRY`, with NOK: whether another attempt may succeed.
        pub retry: bool = "RETRY" as Sparse,
        /// `METHODS`: if there are any, the slot is offered again for these.
        pub methods: Vec<Method> = "METHODS" as Sparse,
        /// `ISOLATED` of that offer.
        pub is_isolated: bool = "ISOLATED" as Sparse,
        /// `RESULT`, with OK and NOK.
        pub result: Option<Json> = "RESULT" as Opaque,
    }
}

impl Standing {
    /// The slots in relation to the weight. The person with the lowest load is next.
    pub fn load(&self) -> u64 {
        (u64::from(self.slots) << 16) / u64::from(self.weight.max(1))
    }
}
