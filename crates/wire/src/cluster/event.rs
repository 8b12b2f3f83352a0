//! The cluster events that a node streams to `EVENTS` subscribers.

use crate::declaration::declare::{OrDefault, declare, words};
use crate::facts::{EventFacts, Facts};
use crate::{Address, JobId, LoanId, ServerId, ServiceName};

declare! {
    /// A cluster event, as streamed by `EVENTS`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Event {
        /// `EVENT`: the kind of the event.
        pub kind: EventKind = "EVENT",
        /// `SEQ`: 1, 2, 3 ... since the node started. A gap means that events were lost.
        pub seq: u64 = "SEQ",
        /// `SERVER_ID` of the peer that the event is about. Left out if there is no such peer or its id is not known.
        pub server_id: Option<ServerId> = "SERVER_ID",
        /// `ADDRESS` of the peer that the event is about.
        pub address: Option<Address> = "ADDRESS",
        /// `DETAIL`: a one-sentence description of the event.
        pub detail: String = "DETAIL" as OrDefault,
        /// `JOB_ID` of the job that has finished.
        pub job_id: Option<JobId> = "JOB_ID",
        /// `LOAN_ID` of the loan that begins or ends.
        pub loan_id: Option<LoanId> = "LOAN_ID",
        /// `SERVICE`: the name of the app that the event is about.
        pub service: Option<ServiceName> = "SERVICE",
        /// `ON`: the name of the worker, if the event is about one instance of an app.
        pub worker_name: Option<String> = "ON",
        /// `FACTS`: the values that `detail` mentions.
        #[doc(hidden)]
        pub facts: Box<Facts> = "FACTS" as EventFacts,
    }
}

/// Tags that control how a kind of event is displayed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EventTag {
    /// The event is about loans, workers or saturation, so `mutirao loan ls --follow` shows it.
    Farm,
    /// The event may recur while the same condition lasts. Events without this tag report a change of state.
    Repeats,
    /// The event is about an app. Only the leader reports it.
    App,
}

/// Declares the event kinds from a table. Each row has a description, the wire name and optional tags.
macro_rules! kinds {
    ($( $(#[doc = $about:literal])+ $kind:ident = $word:literal $(is $($mark:ident),+)?; )+) => {
        words! {
            /// The kinds of events.
            #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
            pub enum EventKind of "the kind of an event" {
                $( $(#[doc = $about])+ $kind = $word, )+
            }
        }

        impl EventKind {
            /// A description of this kind of event, in a few sentences.
            pub const fn about(self) -> &'static str {
                match self { $(EventKind::$kind => concat!($($about),+).trim_ascii_start()),+ }
            }

            fn tags(self) -> &'static [EventTag] {
                match self { $(EventKind::$kind => &[$($(EventTag::$mark),+)?]),+ }
            }
        }
    };
}

kinds! {
    /// The node learnt about a peer from the peer's own heartbeat.
    PeerLearnt = "PEER_LEARNT";
    /// A peer answered for the first time, or again after a timeout.
    PeerAlive = "PEER_ALIVE";
    /// A peer has not answered for the length of the timeout.
    PeerTimeout = "PEER_TIMEOUT";
    /// A peer shut down cleanly.
    PeerLeft = "PEER_LEFT";
    /// A server with another id answers at the address of a peer.
    PeerReplaced = "PEER_REPLACED";
    /// A lost peer was removed from the peer table.
    PeerForgotten = "PEER_FORGOTTEN";
    /// The node is overloaded: its waiting jobs stayed above the capacity for the hold time.
    Saturated = "SATURATED" is Farm;
    /// The node is no longer overloaded: its waiting jobs stayed below the release threshold for the hold time.
    Released = "RELEASED" is Farm;
    /// The CPU is above its threshold.
    Hot = "HOT";
    /// The CPU is ten percentage points below its threshold.
    Cool = "COOL";
    /// A worker connected, or reconnected after it was lost.
    WorkerJoined = "WORKER_JOINED" is Farm;
    /// A worker timed out. Its jobs are requeued.
    WorkerLost = "WORKER_LOST" is Farm;
    /// A worker disconnected cleanly.
    WorkerLeft = "WORKER_LEFT" is Farm;
    /// This master asks a neighbour for workers.
    LoanAsked = "LOAN_ASKED" is Farm, Repeats;
    /// A neighbour offers workers to this master, or this master offers workers to a neighbour.
    LoanAccepted = "LOAN_ACCEPTED" is Farm;
    /// A neighbour refuses to lend workers or does not answer, or this master refuses. Reported at most 20 times a second
    /// for each borrower.
    LoanRefused = "LOAN_REFUSED" is Farm, Repeats;
    /// A worker of this master is on its way to a borrower.
    WorkerLent = "WORKER_LENT" is Farm;
    /// A worker of another master now works here.
    WorkerBorrowed = "WORKER_BORROWED" is Farm;
    /// A lent worker returned to this master, or this master released a borrowed worker.
    WorkerReturned = "WORKER_RETURNED" is Farm;
    /// A loan is over, but its worker has not been seen to return.
    LoanEnded = "LOAN_ENDED" is Farm;
    /// A lender recalled a worker, for its own jobs or for another borrower.
    WorkerRecalled = "WORKER_RECALLED" is Farm;
    /// A worker's master was lost, and another master of the group took the worker over.
    WorkerAdopted = "WORKER_ADOPTED" is Farm;
    /// Jobs failed quickly on one worker but not on others. That worker gets no jobs for a while.
    WorkerQuarantined = "WORKER_QUARANTINED" is Farm;
    /// A job finished: OK, NOK or CANCELLED.
    JobEnded = "JOB_ENDED" is Repeats;
    /// A job ran out of attempts, or a user set it aside with `job bury`.
    JobBuried = "JOB_BURIED" is Repeats;
    /// A disk write failed. The node rejects new jobs until the disk works again.
    StoreFailed = "STORE_FAILED";
    /// A disk write is taking more than a second. Everything that depends on it waits.
    StoreSlow = "STORE_SLOW";
    /// The disk works again, or is fast enough again.
    StoreWell = "STORE_WELL";
    /// The group has a leader in a new term.
    Leader = "LEADER";
    /// This node has become a member of a group, by founding, joining or recovering it.
    GroupJoined = "GROUP_JOINED";
    /// This node is no longer a member of its group.
    GroupLeft = "GROUP_LEFT";
    /// There is another group with the same name. The two groups stay separate.
    GroupsMeet = "GROUPS_MEET";
    /// Two nodes have the same id. Neither votes until one of them stops.
    Twins = "TWINS";
    /// A majority of the voters is missing, so the group cannot agree on anything.
    QuorumLost = "QUORUM_LOST";
    /// A majority of the voters is reachable again.
    QuorumBack = "QUORUM_BACK";
    /// The group has admitted a master.
    MemberAdmitted = "MEMBER_ADMITTED";
    /// The group has removed a master.
    MemberRemoved = "MEMBER_REMOVED";
    /// A report has reached the supervisor, for the first time or again. `ADDRESS` is that of the supervisor.
    SupervisorReached = "SUPERVISOR_REACHED";
    /// Reports do not reach the supervisor.
    SupervisorUnreachable = "SUPERVISOR_UNREACHABLE" is Repeats;
    /// This node is stopping.
    Stopping = "STOPPING";
    /// An instance of an app has ended or failed its health checks, and is restarted.
    ServiceCrashed = "SERVICE_CRASHED" is App;
    /// An instance of an app has moved to another worker.
    ServiceMoved = "SERVICE_MOVED" is App;
    /// An update of an app failed, and the app is being rolled back to the previous revision.
    ServiceRolledBack = "SERVICE_ROLLED_BACK" is App;
}

impl EventKind {
    /// Whether the event is about loans, workers or saturation.
    #[doc(hidden)]
    pub fn is_about_farm(self) -> bool {
        self.tags().contains(&EventTag::Farm)
    }

    /// Whether the event is about an app.
    #[doc(hidden)]
    pub fn is_about_app(self) -> bool {
        self.tags().contains(&EventTag::App)
    }

    /// Whether the event reports a change of state, as opposed to an occurrence that may repeat while a state lasts.
    #[doc(hidden)]
    pub fn is_change(self) -> bool {
        !self.tags().contains(&EventTag::Repeats)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wire_names_round_trip() {
        for kind in EventKind::ALL {
            assert_eq!(EventKind::parse(kind.as_str()), Some(kind));
        }
    }
}
