//! Patterns that divide the variants of [`Body`](crate::Body) into five disjoint groups, so that the compiler points
//! out every place that must handle a new message.
//!
//! A `match` that decides access, translation, routing or repetition uses them instead of a wildcard. A new variant
//! therefore causes a compile error until it is added to a group, and also in each `match` that lists that group's
//! variants one by one.

macro_rules! groups {
    ($( $(#[$doc:meta])* $name:ident: $($variant:ident),+; )+) => {$(
        $(#[$doc])*
        #[macro_export]
        macro_rules! $name {
            () => { $( $crate::Body::$variant { .. } )|+ };
        }
    )+};
}

groups! {
    /// Matches the requests about jobs, batches, calls and apps' commands, and the course's envelope, which may contain
    /// such a request. Access control and routing list these one by one, so adding a variant to this group causes a
    /// compile error wherever a decision about it is needed. `Publish` and `Read` are included because a batch is
    /// marked as open by a shared value whose key contains the batch's name.
    work_request:
        Submit, Query, Result, Cancel, Bury, Kick, Retry, Jobs, Records, Batches, Batch, BatchChange,
        Timeline, Why, History, Call, InnerCall, Broadcast, AppChange, AppLogs, Publish, Read, Course,
        Requeue;

    /// Matches the requests that name no job, batch or method, and that a client may safely send twice.
    cluster_request:
        Hello, Login, AuthQuestion, Auth, Nodes, NodesOffering, Load, Events, Usage, Queues, Stats, Failing, Calls,
        RedirectQuestion, Workers, Control, ElectQuestion, LedgerQuestion, MembersQuestion, Exercise, Members, Settings,
        LeaseQuestion, Lease, Loans, LoanAction, Totals, Guests, Doctor, Disk, Expiry, Keys, Watch, Apps,
        Accounting;

    /// Matches the requests and notices that masters and workers send on their own behalf. Any batch names in them are
    /// already the internal, stored names, so they need no translation from a user's names.
    node_message:
        Heartbeat, Gossip, Leave, JobOutput, OutputTaken, Progress, Withdrawal, WorkerAlive, TaskRequest, QueryWith,
        Job, JobStop, JobNeeds, WorkerStatus, KeepAlive, Pong, ElectionAck, Elect, Agree, Proof, LoanRequest, Move,
        Register, Release, Returned, Slots, Copy, Replicate, AppSync, Version1, Piggyback;

    /// Matches the answers that list batch names or results, and so must be adapted to the user who receives them.
    job_listing:
        JobsAnswer, RecordsAnswer, BatchesAnswer, TimelineAnswer;

    /// Matches the answers and events that are the same for everyone who may receive them.
    plain_answer:
        HeartbeatAnswer, GossipAck, GossipPage, HelloAnswer, NodesAnswer, LoadAnswer, EventsAnswer, Event,
        RetryAnswer, UsageAnswer, JobAnswer, BatchAnswer, QueuesAnswer, StatsAnswer, FailingAnswer, CallAnswer,
        CallsAnswer, Redirect, WorkersAnswer, ControlAnswer, WorkerWelcome, NoTask, StatusAck, ElectionAccepted,
        ElectAnswer, ElectVote, LedgerAnswer, AgreeAnswer, ExerciseAnswer, MembersAnswer, Admission, MembersDone,
        SettingsAnswer, LeasesAnswer, LeaseAnswer, LoanAnswer, ReleaseAnswer, LoansAnswer, LoanDone, TotalsAnswer,
        GuestsAnswer, WhyAnswer, DoctorAnswer, DiskAnswer, ExpiryAnswer, HistoryAnswer, PublishAnswer, ReadAnswer,
        KeysAnswer, WatchAnswer, Change, CopyAnswer, ReplicateAnswer, AppsAnswer, AppChanged, AppLines,
        AppOrders, AuthProof, AuthAnswer, BroadcastAnswer, AccountingAnswer, Error, PeerLoad, RequeueAnswer;
}
