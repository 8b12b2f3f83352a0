//! What an owner learns about guests: `LOANS` with `GUESTS`, and what a worker reports about them.

use std::time::Duration;

use crate::declaration::codecs::AtMost;
use crate::declaration::declare::{Flat, Sentence, Sparse, Value, declare};
use crate::text::bytes_text;
use crate::time::age_text;
use crate::timeline::AttemptState;
use crate::usage::Usage;
use crate::{Address, Attempt, JobStatus, Json, Progress, ServerId, ServiceName};

/// In the `REASON` of `WORKERS`, this stands before the reason why a worker takes no guests.
pub const NOT_LENT: &str = "; not lent: ";

/// In the `REASON` of `WORKERS`, this stands before the host of a worker without a name.
pub const AT_HOST: &str = "; it is at ";

/// Begins the last clause in the reason of a worker, which lists what it has.
pub const HAS: &str = "; it has ";

declare! {
    /// `LOANS` with `GUESTS`. An older master ignores these fields, and lists its loans.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct GuestsQuery {
        /// `GUESTS`: true asks for the neighbours, and for their jobs on the workers of this master. False asks for the
        /// loans.
        pub guests: bool = "GUESTS",
        /// `ENDED`: list the jobs that have ended, instead of those that run. Default false.
        pub ended: bool = "ENDED" as Sparse,
        /// `FROM`: the `NEXT` of the previous answer.
        pub from: u64 = "FROM" as Sparse,
    }

    /// The answer to `LOANS` with `GUESTS`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct GuestsAnswer {
        /// `NEIGHBOURS`: as many masters of other clusters as fit, first those that are not connected.
        pub neighbours: Vec<NeighbourView> = "NEIGHBOURS" as AtMost<{ usize::MAX }>,
        /// `THRESHOLD`: whether this master follows the threshold rule.
        pub threshold: bool = "THRESHOLD",
        /// `NEXT`: the `FROM` for the next page, and later for the jobs that have ended meanwhile.
        pub next: u64 = "NEXT",
        /// `MORE`: whether the next page has jobs already.
        pub more: bool = "MORE",
        /// `GUESTS`: a page of the jobs.
        pub guests: Vec<GuestView> = "GUESTS" as AtMost<{ usize::MAX }>,
    }

    /// A master of another cluster.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct NeighbourView {
        /// `NAME`: the name that this cluster has given it, and its own in brackets if that differs.
        pub name: String = "NAME" as Sentence<160>,
        /// `CIRCLE`: the circle through which it is a neighbour.
        pub circle: Option<String> = "CIRCLE",
        /// `ADDRESS`, if it is connected or this master calls it.
        pub address: Option<Address> = "ADDRESS",
        /// `CALLED`: this master opens the connections.
        pub is_called: bool = "CALLED",
        /// `CONNECTED`.
        pub is_connected: bool = "CONNECTED",
        /// `UNCONFINED`: it may run commands here, with all rights of the workers.
        pub is_unconfined: bool = "UNCONFINED",
        /// `RUNNING`: how many of its jobs run here.
        pub running: u32 = "RUNNING",
        /// `BORROWED`: how many jobs of this master run there.
        pub borrowed: u32 = "BORROWED",
        /// `REASON`: why it is not connected, or what one side refuses. May be empty.
        pub reason: String = "REASON" as Sentence<400>,
    }

    /// An attempt of a neighbour on a worker of this master.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct GuestView {
        /// `JOB_ID` and `ATTEMPT`.
        pub attempt: Attempt = "" as Flat,
        /// `STATE`.
        pub state: AttemptState = "STATE",
        /// `NEIGHBOUR`: its `NAME`.
        pub neighbour: String = "NEIGHBOUR",
        /// `USER` who has submitted it, according to the neighbour.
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
        /// `SLOTS` that it takes.
        pub slots: u32 = "SLOTS",
        /// `AGE_MS`: how long ago it ended. 0 while it runs.
        pub age: Duration = "AGE_MS",
        /// `DURATION_MS`: how long it has run.
        pub duration: Duration = "DURATION_MS",
        /// `CPU_MS`: the time that a command has used on all cores.
        pub cpu: Option<Duration> = "CPU_MS",
        /// `PEAK_MEMORY`: the most bytes that a command was seen to have.
        pub peak_memory: Option<u64> = "PEAK_MEMORY",
    }
}

impl GuestsQuery {
    /// Asks for the neighbours and the first page of the jobs that run.
    pub const RUNNING: GuestsQuery = GuestsQuery { guests: true, ended: false, from: 0 };
}

fn json_of(value: &impl Value) -> String {
    let mut out = Vec::new();
    value.write_json(&mut out);
    String::from_utf8_lossy(&out).into_owned()
}

impl NeighbourView {
    /// It as JSON.
    pub fn to_text(&self) -> String {
        json_of(self)
    }

    /// Who it is and how it stands, in one sentence.
    pub fn sentence(&self) -> String {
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
    /// It as JSON.
    pub fn to_text(&self) -> String {
        json_of(self)
    }

    /// The inverse of [`GuestView::to_text`].
    pub fn parse(text: &str) -> Option<GuestView> {
        GuestView::read_json(text)
    }

    /// The status under which it is listed among jobs.
    pub fn status(&self) -> JobStatus {
        match self.state {
            AttemptState::Running => JobStatus::Running,
            AttemptState::Done => JobStatus::Ok,
            AttemptState::Failed | AttemptState::Lost => JobStatus::Nok,
            AttemptState::Recalled | AttemptState::Cancelled => JobStatus::Cancelled,
        }
    }

    /// Who has run what, and what that has used. The command comes last, so that it cannot pose as the rest.
    pub fn sentence(&self) -> String {
        let GuestView { neighbour, worker_name, command, .. } = self;
        let user = self.user.as_ref().map(|user| format!(", user {user},")).unwrap_or_default();
        let cpu = self.cpu.map(|cpu| format!(", CPU {}", age_text(cpu))).unwrap_or_default();
        let memory = self.peak_memory.map(|peak| format!(", memory {}", bytes_text(peak))).unwrap_or_default();
        let end = format!("{} after {}", self.state.as_str(), age_text(self.duration));
        format!("guest from {neighbour}{user} on {worker_name}, {end}{cpu}{memory}: {command}")
    }
}

/// The message in which a worker tells its master what a guest has used so far.
pub fn measurement(attempt: Attempt, usage: Usage) -> Progress {
    let mut result = serde_json::json!({"MEASURED": true});
    usage.add_to(&mut result);
    Progress { attempt, result: Json::of(&result) }
}

/// It begins like a measurement, which lenders of earlier releases do not pass on.
const STARVED: &str = r#"{"MEASURED":true,"STARVED":true}"#;

/// The message in which a worker says that a guest wants CPU time and gets almost none.
pub fn starvation(attempt: Attempt) -> Progress {
    Progress { attempt, result: Json::trusted(STARVED) }
}

/// Whether this is a [`starvation`].
pub fn is_starvation(progress: &Progress) -> bool {
    progress.result.as_str() == STARVED
}

/// Whether this is a [`measurement`], which has no output.
pub fn is_measurement(progress: &Progress) -> bool {
    progress.result.as_str().starts_with(r#"{"MEASURED":"#)
}
