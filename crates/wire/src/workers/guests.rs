//! The lender's view of guest jobs: `LOANS` with `GUESTS`, and the workers' reports about them.

use std::time::Duration;

use crate::declaration::codecs::AtMost;
use crate::declaration::declare::{FieldValue, Flat, MessageText, Sparse, declare};
use crate::text::bytes_text;
use crate::time::age_text;
use crate::timeline::AttemptState;
use crate::usage::ResourceUsage;
use crate::{Address, Attempt, AttemptProgress, JobStatus, Json, ServerId, ServiceName};

declare! {
    /// A `LOANS` request for the neighbours and their guest jobs. An older master ignores these fields, and lists its
    /// loans.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct GuestsQuery {
        /// `GUESTS`: true asks for the neighbours, and for their jobs on the workers of this master. False asks for the
        /// loans.
        pub guests: bool = "GUESTS",
        /// `ENDED`: list finished jobs instead of running ones. Default false.
        pub ended: bool = "ENDED" as Sparse,
        /// `FROM`: the `NEXT` of the previous answer.
        pub from: u64 = "FROM" as Sparse,
    }

    /// The answer to `LOANS` with `GUESTS`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct GuestsAnswer {
        /// `NEIGHBOURS`: as many neighbours as fit, with the disconnected ones first.
        pub neighbours: Vec<NeighbourView> = "NEIGHBOURS" as AtMost<{ usize::MAX }>,
        /// `THRESHOLD`: whether this master uses the course's lending rule (`--lending threshold`), under which it
        /// lends and borrows whole workers rather than slots.
        pub threshold: bool = "THRESHOLD",
        /// `NEXT`: the cursor to pass as `FROM`, to get the next page or to poll for newly finished jobs.
        pub next: u64 = "NEXT",
        /// `MORE`: whether more jobs are already available.
        pub more: bool = "MORE",
        /// `GUESTS`: a page of the jobs.
        pub guests: Vec<GuestView> = "GUESTS" as AtMost<{ usize::MAX }>,
    }

    /// A master of another cluster.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct NeighbourView {
        /// `NAME`: this cluster's name for the neighbour, followed by the neighbour's own name in brackets if that
        /// differs.
        pub name: String = "NAME" as MessageText<160>,
        /// `CIRCLE`: the circle through which the master is a neighbour.
        pub circle: Option<String> = "CIRCLE",
        /// `ADDRESS` of the neighbour, if it is connected or this master connects to it.
        pub address: Option<Address> = "ADDRESS",
        /// `CALLED`: whether this master opens the connections to the neighbour, rather than accepting them.
        pub is_outbound: bool = "CALLED",
        /// `CONNECTED`: whether the neighbour is currently connected.
        pub is_connected: bool = "CONNECTED",
        /// `UNCONFINED`: the neighbour may run commands here without a sandbox, with the workers' full rights.
        pub is_unsandboxed: bool = "UNCONFINED",
        /// `RUNNING`: the number of the neighbour's jobs running here.
        pub running: u32 = "RUNNING",
        /// `BORROWED`: the number of this master's jobs running at the neighbour.
        pub borrowed: u32 = "BORROWED",
        /// `REASON`: why the neighbour is not connected, or what it or this master refuses to do for the other. May be
        /// empty.
        pub reason: String = "REASON" as MessageText<400>,
    }

    /// An attempt of a neighbour's job on one of this master's workers.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct GuestView {
        /// `JOB_ID` and `ATTEMPT`.
        pub attempt: Attempt = "" as Flat,
        /// `STATE`.
        pub state: AttemptState = "STATE",
        /// `NEIGHBOUR`: the neighbour's `NAME`.
        pub neighbour: String = "NEIGHBOUR",
        /// `USER` who submitted the job, according to the neighbour.
        pub user: Option<String> = "USER",
        /// `SERVICE`.
        pub service: ServiceName = "SERVICE",
        /// `METHOD`.
        pub method: ServiceName = "METHOD",
        /// `COMMAND`, or else the method and its parameters, in one line of at most 500 characters.
        pub command: String = "COMMAND",
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `WORKER_NAME`.
        pub worker_name: String = "WORKER_NAME",
        /// `SLOTS` that the attempt takes.
        pub slots: u32 = "SLOTS",
        /// `AGE_MS`: the time since the attempt ended, or 0 while it runs.
        pub age: Duration = "AGE_MS",
        /// `DURATION_MS`: how long the attempt has run.
        pub duration: Duration = "DURATION_MS",
        /// `CPU_MS`: a command's total CPU time on all cores.
        pub cpu: Option<Duration> = "CPU_MS",
        /// `PEAK_MEMORY`: a command's observed peak memory, in bytes.
        pub peak_memory: Option<u64> = "PEAK_MEMORY",
        /// `DENIED`: the sandbox has denied the command something.
        pub was_denied: bool = "DENIED" as Sparse,
    }
}

impl GuestsQuery {
    /// A query for the neighbours and the first page of running guests.
    pub const RUNNING: GuestsQuery = GuestsQuery { guests: true, ended: false, from: 0 };
}

impl NeighbourView {
    /// Serialises the view as JSON.
    pub fn to_text(&self) -> String {
        self.json_text()
    }

    /// Describes the neighbour and its connection state in one sentence.
    pub fn describe(&self) -> String {
        let address = self.address.as_ref().map(ToString::to_string).filter(|address| *address != self.name);
        let at = address.map(|address| format!(" at {address}")).unwrap_or_default();
        let state = match (self.is_connected, self.reason.is_empty()) {
            (true, true) => "is connected",
            (true, false) => "is connected, but ",
            (false, _) => "is not connected: ",
        };
        format!("{}{at} {state}{}", self.name, self.reason)
    }
}

impl GuestView {
    /// Serialises the view as JSON.
    pub fn to_text(&self) -> String {
        self.json_text()
    }

    /// The inverse of [`GuestView::to_text`].
    pub fn parse(text: &str) -> Option<GuestView> {
        GuestView::read_json(text)
    }

    /// The status under which the guest appears in job listings.
    pub fn status(&self) -> JobStatus {
        match self.state {
            AttemptState::Running => JobStatus::Running,
            AttemptState::Done => JobStatus::Ok,
            AttemptState::Failed | AttemptState::Lost => JobStatus::Nok,
            AttemptState::Recalled | AttemptState::Cancelled => JobStatus::Cancelled,
        }
    }

    /// Describes who ran which command, and its resource usage. The command comes last, so that it cannot spoof the
    /// other parts.
    pub fn describe(&self) -> String {
        let GuestView { neighbour, worker_name, command, .. } = self;
        let user = self.user.as_ref().map(|user| format!(", user {user},")).unwrap_or_default();
        let cpu = self.cpu.map(|cpu| format!(", CPU {}", age_text(cpu))).unwrap_or_default();
        let memory = self.peak_memory.map(|peak| format!(", memory {}", bytes_text(peak))).unwrap_or_default();
        let end = format!("{} after {}", self.state.as_str(), age_text(self.duration));
        let denial = if self.was_denied { ", with a sandbox denial" } else { "" };
        format!("guest from {neighbour}{user} on {worker_name}, {end}{denial}{cpu}{memory}: {command}")
    }
}

/// Builds the message in which a worker reports a guest's resource usage so far.
pub fn usage_report(attempt: Attempt, usage: ResourceUsage) -> AttemptProgress {
    let mut result = serde_json::json!({"MEASURED": true});
    usage.add_to(&mut result);
    AttemptProgress { attempt, result: Json::of(&result) }
}

/// The `RESULT` of a report that a guest is starved of CPU time. It has the same prefix as a resource usage report, so
/// that lenders of earlier releases do not forward it as the job's output.
const STARVED: &str = r#"{"MEASURED":true,"STARVED":true}"#;

/// Builds the message with which a worker reports that a guest is starved of CPU time.
pub fn starvation_report(attempt: Attempt) -> AttemptProgress {
    AttemptProgress { attempt, result: Json::trusted(STARVED) }
}

/// Whether this is a [`starvation_report`].
pub fn is_starvation_report(progress: &AttemptProgress) -> bool {
    progress.result.as_str() == STARVED
}

/// Whether this is a [`usage_report`], which has no output.
pub fn is_usage_report(progress: &AttemptProgress) -> bool {
    progress.result.as_str().starts_with(r#"{"MEASURED":"#)
}
