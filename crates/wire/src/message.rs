//! The protocol's messages: the `Body` enum of all message types, and the table that maps them to tasks.

use std::sync::Arc;

use super::{
    Admission, Agree, AgreeAnswer, Auth, AuthAnswer, AuthProof, Broadcast, BroadcastAnswer, Call, CallAnswer, Control,
    ControlAnswer, Elect, ElectAnswer, ElectVote, ErrorAnswer, Event, Heartbeat, HeartbeatAnswer, HelloAnswer,
    HistoryAnswer, HistoryQuery, Instance, JobAnswer, JobOrder, JobOutput, JobRef, JobStop, JobTask, JobsAnswer,
    JobsQuery, Lease, LeaseRequest, LeasesAnswer, LedgerAnswer, LoadAnswer, LoanAction, LoanAnswer, LoanDone, LoanId,
    LoanRequest, LoansAnswer, MembersAction, MembersAnswer, MembersDone, NodesAnswer, NodesQuery, OutputTaken, Proof,
    Redirect, Registration, Release, ReleaseAnswer, RequestId, ResultQuery, Returned, ServerId, SettingsAnswer,
    SettingsQuery, StatsAnswer, StatusAck, Submission, Token, WhyAnswer, WhyQuery, WorkerAlive, WorkerMove,
    WorkerStatus, WorkerWelcome, WorkersAnswer,
};
use crate::declaration::cloned_once::cloned_once;
use crate::declaration::codecs::{AfterLease, AtMost, UpTo};
use crate::declaration::declare::Sparse;
use crate::declaration::tasks::tasks;

/// One line of the protocol, in any dialect.
///
/// The answer to a request is the variant of the same name with the suffix `Answer`, or [`Body::Error`]. A connection
/// gets its answers in the order of its requests. The answer to a request with an `ID` repeats that `ID`.
///
/// ```text
///   client                        node
///     │ {"TASK":"LOAD","ID":"7"}    │
///     │ ──────────────────────────> │   Message { id: Some("7"), body: Body::Load }
///     │ {"TASK":"LOAD","RESPONSE":  │
///     │  "OK","ID":"7","CPU":3.1..} │
///     │ <────────────────────────── │   Message { id: Some("7"), body: Body::LoadAnswer(..) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Message {
    /// `ID`: a request id of at most 128 bytes, chosen by the requester and echoed in the answer. `None` if the request
    /// had none.
    pub id: Option<RequestId>,
    /// The content.
    pub body: Body,
}

impl Message {
    /// A message without an `ID`.
    pub fn plain(body: Body) -> Message {
        Message { id: None, body }
    }
}

cloned_once! {
    /// The content of a [`Message`].
    #[derive(Debug, PartialEq, Eq, Hash)]
    // The enum's tag is eight bytes wide. With a one-byte tag, messages would be copied in unaligned pieces, and each
    // copy would stall on the previous one.
    #[repr(u64)]
    pub enum Body {
        /// `HEARTBEAT`: a liveness check. The receiver answers [`Body::HeartbeatAnswer`].
        Heartbeat(Heartbeat),
        /// `HEARTBEAT` / `ALIVE`: confirms liveness, and gives the responder's id. It gets no reply.
        HeartbeatAnswer(HeartbeatAnswer),
        /// `GOSSIP`: a gossip packet sent over TCP, or a request for the member list.
        Gossip(Box<crate::cluster::gossip::Request>),
        /// `GOSSIP` / `OK`: the answer to a packet.
        GossipAck(Box<crate::cluster::gossip::Packet>),
        /// `GOSSIP` / `OK`: a page of members.
        GossipPage(Box<crate::cluster::gossip::MemberPage>),
        /// `HELLO`: requests the node's identity and capabilities. The receiver answers [`Body::HelloAnswer`].
        Hello,
        /// `HELLO` / `OK`: identity, version, dialects and limits of the responding node.
        HelloAnswer(Box<HelloAnswer>),
        /// `NODES`: lists the peer registry, optionally filtered. The receiver answers [`Body::NodesAnswer`], or
        /// `NOT_FOUND` if the requested node is not in the registry.
        Nodes(Box<NodesQuery>),
        /// `NODES` with `SERVICE`: like [`Body::Nodes`], for the masters that offer a service.
        NodesOffering(Box<super::NodesOffering>),
        /// `NODES` / `OK`: a page of the registry.
        NodesAnswer(Box<NodesAnswer>),
        /// `LOAD`: requests the node's load. The receiver answers [`Body::LoadAnswer`].
        Load,
        /// `LOAD` / `OK`: the load and the thresholds of the responding node.
        LoadAnswer(Box<LoadAnswer>),
        /// `EVENTS`: subscribes to cluster events. The receiver answers [`Body::EventsAnswer`] once, and then sends a
        /// [`Body::Event`] for each event until the link closes.
        Events,
        /// `EVENTS` / `OK`: the stream of events begins.
        EventsAnswer {
            /// `SEQ` of the last event before the stream; 0 if there was none.
            seq: u64,
        },
        /// `EVENTS` with `EVENT`: one event of the stream. It gets no reply.
        Event(Box<Event>),
        /// `LEAVE`: a native peer announces on its own connection that it is leaving. The receiver marks it as LEFT,
        /// and does not reply.
        Leave {
            /// `SERVER_ID` of the peer that is leaving. The receiver accepts it only on that peer's own connection.
            server_id: ServerId,
        },
        /// `SUBMIT` with `SERVICE`: submits a job. The receiver answers [`Body::JobAnswer`] once it has stored the job
        /// as its `--durability` requires or, with `WAIT_MS`, once the job has ended. An error means that the job was
        /// not accepted. A requester that sets `FOLLOW` may get [`Body::Redirect`].
        Submit(Box<Submission>),
        /// `RESULT` with a job: requests its state and result. The receiver answers [`Body::JobAnswer`]. With `WAIT_MS`
        /// it answers when the job has ended or the wait has timed out. Until then it sends [`Body::JobOutput`] if
        /// `OUTPUT` was requested.
        Result(Box<ResultQuery>),
        /// `CANCEL` with a job: cancels the job. The receiver answers [`Body::JobAnswer`] with the resulting status:
        /// CANCELLED, or the status with which the job had already ended.
        Cancel(Box<crate::batch_names::Cancellation>),
        /// `BURY` with a job: sets the job aside until it is retried with `KICK`. Only a waiting job can be buried. The
        /// receiver answers [`Body::JobAnswer`].
        Bury(JobRef),
        /// `KICK` with a job: requeues a BURIED or NOK job. The receiver answers [`Body::JobAnswer`].
        Kick(JobRef),
        /// `RETRY`: requeues a finished job with changes. The receiver answers [`Body::RetryAnswer`].
        Retry(Box<crate::RetryRequest>),
        /// `RETRY` / `OK`: the current state of the job. It gets no reply.
        RetryAnswer(Box<crate::RetryAnswer>),
        /// `REQUEUE`: stops a running job and puts it at the end of its queue. The attempt does not count. The receiver
        /// answers [`Body::RequeueAnswer`].
        Requeue(JobRef),
        /// `REQUEUE` / `OK`: the current state of the job. It gets no reply.
        RequeueAnswer(Box<crate::JobView>),
        /// `SUBMIT`, `RESULT`, `CANCEL`, `BURY` or `KICK` without other fields: requests usage help. The receiver
        /// answers [`Body::UsageAnswer`].
        Usage(JobTask),
        /// The answer to [`Body::Usage`]: `USAGE`, one sentence, and `EXAMPLE`, a line to type. It gets no reply.
        UsageAnswer(JobTask),
        /// `SUBMIT`, `RESULT`, `CANCEL`, `BURY` or `KICK` / `OK`: the current state of one job. It gets no reply.
        JobAnswer(Box<JobAnswer>),
        /// `RESULT` with `EVENT` `OUTPUT`: a piece of a job's output. It gets no reply.
        JobOutput(Box<JobOutput>),
        /// `RESULT` with `EVENT` `TAKEN`: acknowledges that the clients watching a job have received its output up to a
        /// given byte offset. It gets no reply.
        OutputTaken(Box<OutputTaken>),
        /// `RESULT` with `EVENT` `PROGRESS`: what a job has printed so far. It gets no reply.
        Progress(Box<crate::AttemptProgress>),
        /// `JOBS`: requests the state of the queue. The receiver answers [`Body::JobsAnswer`].
        Jobs(Box<JobsQuery>),
        /// `JOBS` / `OK`: the number of jobs of each status, and a page of jobs if one was asked for.
        JobsAnswer(Box<JobsAnswer>),
        /// `RECORDS`: requests detailed records of the matching jobs. A master answers [`Body::RecordsAnswer`].
        Records(Box<super::RecordsQuery>),
        /// `RECORDS` / `OK`: a page of the jobs.
        RecordsAnswer(Box<super::RecordsAnswer>),
        /// `BATCHES`: requests the progress of the batches. A master answers [`Body::BatchesAnswer`].
        Batches(Box<super::NamesQuery>),
        /// `BATCHES` / `OK`: a page of the batches.
        BatchesAnswer(Box<super::BatchesAnswer>),
        /// `BATCH`: requests the jobs or the size of a batch. A master answers [`Body::BatchAnswer`].
        Batch(Box<crate::batch::BatchQuery>),
        /// `BATCH` with `ACTION`: changes a batch. A master answers [`Body::BatchAnswer`] once the change is stored.
        BatchChange(Box<crate::batch::BatchChange>),
        /// `BATCH` / `OK`: the result of a batch query or change.
        BatchAnswer(Box<crate::batch::BatchAnswer>),
        /// `QUEUES`: lists the queues and their shares of the workers. A master answers [`Body::QueuesAnswer`].
        Queues(Box<super::NamesQuery>),
        /// `QUEUES` / `OK`: a page of the queues.
        QueuesAnswer(Box<super::QueuesAnswer>),
        /// `STATS`: requests job counts by service, and the throughput. The receiver answers [`Body::StatsAnswer`].
        Stats,
        /// `STATS` / `OK`: the job counts by service, and the throughput.
        StatsAnswer(Box<StatsAnswer>),
        /// `STATS` with `FAILING`: lists the workers on which jobs are failing. The receiver answers
        /// [`Body::FailingAnswer`].
        Failing(Box<crate::FailingQuery>),
        /// `STATS` / `OK`: the workers on which jobs fail. It gets no reply.
        FailingAnswer(Box<crate::FailingAnswer>),
        /// `TIMELINE`: lists when and where attempts ran. A master answers [`Body::TimelineAnswer`].
        Timeline(Box<crate::timeline::TimelineQuery>),
        /// `TIMELINE` / `OK`: a page of the attempts.
        TimelineAnswer(Box<crate::timeline::TimelineAnswer>),

        /// `CALL` with `SERVICE`: invokes a method immediately. The receiver answers [`Body::CallAnswer`], an error, or
        /// [`Body::Redirect`]. The error's `RETRY` says whether calling again is safe and may help.
        Call(Box<Call>),
        /// `CALL` with `CALL_DEPTH`: a service calls another one. A master answers [`Body::CallAnswer`] or an error.
        InnerCall(Box<crate::inner_call::InnerCall>),
        /// `CALL` with `WITHDRAW`: cancels a call. The call is answered, but the withdrawal is not.
        Withdrawal(Box<crate::inner_call::CallWithdrawal>),
        /// `CALL` / `OK` with `RESULT`: the result of the call. It gets no reply.
        CallAnswer(Box<CallAnswer>),
        /// `CALL` without other fields: lists the available services and who offers them. The receiver answers
        /// [`Body::CallsAnswer`].
        Calls,
        /// `CALL` / `OK` with `INSTANCES`: the services of this node, of its workers and of its native peers.
        CallsAnswer {
            /// `SERVER_ID` of the responding node.
            server_id: ServerId,
            /// `INSTANCES`, at most [`super::INSTANCES_PAGE`].
            instances: Vec<Instance>,
        },
        /// `REDIRECT` without an address: asks which node a new client should use. The receiver answers
        /// [`Body::Redirect`], naming itself or a better peer.
        #[doc(alias = "REDIRECT")]
        RedirectQuestion {
            /// `HOPS`: redirects that the requester has followed so far. Default 0.
            hops: u32,
        },
        /// `RESPONSE` `REDIRECT`: ask another node instead. The requester follows, and does not reply.
        Redirect(Box<Redirect>),

        /// `WORKERS`: lists a master's workers. The receiver answers [`Body::WorkersAnswer`].
        Workers {
            /// `AFTER`: list only workers after this one, for the next page.
            after: Option<ServerId>,
        },
        /// `WORKERS` / `OK`: a page of the workers of a master.
        WorkersAnswer(Box<WorkersAnswer>),
        /// `CONTROL`: drain, resume or release a node. The receiver answers [`Body::ControlAnswer`].
        Control(Box<Control>),
        /// `CONTROL` / `OK`: the effect of the command on the node.
        ControlAnswer(Box<ControlAnswer>),
        /// `WORKER` `ALIVE`: a worker asks for work. A master answers a native worker with [`Body::WorkerWelcome`]. It
        /// answers any other worker with [`Body::Query`] or [`Body::NoTask`]. In one family of classroom programs the
        /// answer is [`Body::StatusAck`].
        WorkerAlive(Box<WorkerAlive>),
        /// `WORKER` / `OK`: a native master has accepted a native worker. It gets no reply.
        WorkerWelcome(Box<WorkerWelcome>),
        /// `{"TASK":"REQUEST","WORKER_UUID":...}`: a worker of one family of classroom programs asks for a task after
        /// it got `ACK`. The master answers [`Body::Query`] or [`Body::NoTask`].
        TaskRequest {
            /// `WORKER_UUID`, if the worker sent one.
            worker: Option<ServerId>,
        },
        /// `{"TASK":"QUERY","USER":...}`: on a worker's connection to its master, assigns a task, which the worker
        /// answers with [`Body::WorkerStatus`]. On any other connection, submits a job for the `query` service, which
        /// the master answers with [`Body::JobAnswer`].
        Query {
            /// `USER`: any JSON value. Some programs send a list.
            user: super::Json,
        },
        /// A [`Body::Query`] that a master sends for a job whose parameters have other keys besides `USER`. Used only
        /// for sending: the receiver decodes it as a plain query.
        QueryWith(super::Json),
        /// `{"TASK":"NO_TASK"}`: there is nothing to do now. The worker asks again later.
        NoTask,
        /// `{"TASK":"JOB",...}`: a job or a call for a native worker. The worker answers [`Body::WorkerStatus`].
        // It is in an `Arc`, because the farm also keeps the assignment until the worker has finished.
        Job(Arc<JobOrder>),
        /// `{"TASK":"STOP",...}`: a master no longer wants this attempt. It gets no reply.
        JobStop(Box<JobStop>),
        /// `{"TASK":"NEEDS",...}`: the resources that the next [`Body::Job`] takes on the worker. It gets no reply.
        JobNeeds(Box<crate::needs::AttemptNeeds>),
        /// `STATUS` `OK` or `NOK`: a worker reports a result. A master answers [`Body::StatusAck`].
        WorkerStatus(Box<WorkerStatus>),
        /// `STATUS` `ACK`: a master acknowledges a worker's message. It gets no reply.
        StatusAck(Box<StatusAck>),
        /// `{"TASK":"KEEPALIVE"}`: a master checks whether an idle worker is still there. The worker answers
        /// [`Body::Pong`].
        KeepAlive,
        /// `{"STATUS":"PONG","WORKER_UUID":...}`: the worker is still there. It gets no reply.
        Pong {
            /// `WORKER_UUID`, if the worker sent one.
            worker: Option<ServerId>,
        },
        /// `{"TYPE":"ELECTION_ACK","WORKER_UUID":...,"SELECTED_MASTER":...}`: a worker has chosen this master. The
        /// master answers [`Body::ElectionAccepted`].
        ElectionAck {
            /// `WORKER_UUID`.
            worker: ServerId,
            /// `SELECTED_MASTER`: the name of the chosen master.
            selected: String,
        },
        /// `{"TYPE":"ELECTION_ACK","STATUS":"ACCEPTED","MASTER_NAME":...}`: the master accepts the worker's choice. It
        /// gets no reply.
        ElectionAccepted {
            /// `MASTER_NAME`.
            master: String,
        },

        /// `ELECT` without `KIND`: asks for the group's leader. The receiver answers [`Body::ElectAnswer`].
        ElectQuestion,
        /// `ELECT` / `OK`: who leads the responding node's group, and whether the group can make decisions. It gets no
        /// reply.
        ElectAnswer(Box<ElectAnswer>),
        /// `ELECT` with `KIND`: an election message between group members. The receiver answers [`Body::ElectVote`],
        /// except for `NOW`, which has no answer. It answers `NOT_A_MEMBER` if the connection is not authenticated with
        /// the group key.
        Elect(Box<Elect>),
        /// `ELECT` / `OK` with `VOTE_GRANTED`: the vote of one member. The candidate counts it, and does not reply.
        ElectVote(Box<ElectVote>),
        /// `AGREE` without `KIND`: requests the state of the ledger. The receiver answers [`Body::LedgerAnswer`].
        LedgerQuestion,
        /// `AGREE` / `OK`: the state of the responding node's ledger, with descriptions of its last entries. It gets no
        /// reply.
        LedgerAnswer(Box<LedgerAnswer>),
        /// `AGREE` with `KIND`: the leader replicates the ledger to a member. The receiver persists the data, then
        /// answers [`Body::AgreeAnswer`]. It answers `NOT_A_MEMBER` if the connection is not authenticated with the
        /// group key.
        Agree(Box<Agree>),
        /// `AGREE` / `OK` with `KIND`: how much of the ledger a member has. The leader notes it, and does not reply.
        AgreeAnswer(Box<AgreeAnswer>),
        /// `HELLO` with `CHALLENGE` or `PROOF`, and the answers to them. [`Proof`] describes the exchange.
        Proof(Box<Proof>),
        /// `MEMBERS` without `ACTION`: lists the group's members. The receiver answers [`Body::MembersAnswer`].
        MembersQuestion,
        /// `MEMBERS` with `EXERCISE`: asks whether the master has only been used for classroom exercises, that is, has
        /// never had a secret or user data. A master answers [`Body::ExerciseAnswer`].
        Exercise(Box<crate::exercise::ExerciseQuery>),
        /// `MEMBERS` / `OK`: whether the master has only been used for classroom exercises, and so has never had a
        /// secret or user data. It gets no reply.
        ExerciseAnswer(Box<crate::exercise::ExerciseAnswer>),
        /// `MEMBERS` / `OK`: the members of the group. It gets no reply.
        MembersAnswer(Box<MembersAnswer>),
        /// `MEMBERS` with `ACTION`: change the membership of the group. Once the group has agreed, the receiver answers
        /// [`Body::Admission`] to `ADMIT` and [`Body::MembersDone`] to any other action. An error means that nothing
        /// has changed, as far as the receiver knows.
        Members(Box<MembersAction>),
        /// `MEMBERS` / `OK` with `GROUP_KEY`: the group has admitted the requester. It gets no reply.
        Admission(Box<Admission>),
        /// `MEMBERS` / `OK` with `ACTION`: the change is done. It gets no reply.
        MembersDone(Box<MembersDone>),
        /// `SETTINGS`: show the settings of the group, or change one. The receiver answers [`Body::SettingsAnswer`].
        Settings(Box<SettingsQuery>),
        /// `SETTINGS` / `OK`: settings of the group. It gets no reply.
        SettingsAnswer(Box<SettingsAnswer>),
        /// `LEASE` without `ACTION`: lists the leases and their holders. The receiver answers [`Body::LeasesAnswer`].
        LeaseQuestion {
            /// `LOCAL`: answer from the receiver's own copy, which may be out of date, instead of asking the majority.
            /// Default false.
            local: bool,
            /// `AFTER`: list only leases after the one with this name, for the next page.
            after: Option<String>,
        },
        /// `LEASE` / `OK` with `LEASES`: a page of the leases. It gets no reply.
        LeasesAnswer(Box<LeasesAnswer>),
        /// `LEASE` with `ACTION`: acquire a lease, or do something with a lease that the requester holds. The receiver
        /// answers [`Body::LeaseAnswer`] once the group has agreed, or an error.
        Lease(Box<LeaseRequest>),
        /// `LEASE` / `OK` with `NAME`: the state of the lease after the requested action. It gets no reply.
        LeaseAnswer(Box<Lease>),

        /// `request_help`, `WORKER_REQUEST`: a saturated master asks for workers. The receiver answers
        /// [`Body::LoanAnswer`] within five seconds.
        LoanRequest(Box<LoanRequest>),
        /// `response_accepted`, `response_rejected`, `AVAILABLE`, `UNAVAILABLE`: whether the requester gets workers.
        /// After a refusal it asks the next master. It gets no reply.
        LoanAnswer(Box<LoanAnswer>),
        /// `command_redirect`, `REDIRECT`, `command_release`, `RETURN`: a master tells a worker which master to move
        /// to. A worker that received the command on its own listening port answers [`Body::StatusAck`]. Other workers
        /// move without answering.
        Move(Box<WorkerMove>),
        /// `register_temporary_worker`: a borrowed worker registers with its borrower. The codec first waits briefly,
        /// in case the worker also sends an ALIVE. The receiver answers [`Body::StatusAck`], [`Body::Query`] or
        /// [`Body::NoTask`].
        Register(Box<Registration>),
        /// `COMMAND_RELEASE`: a borrower that uses the 2025/2 dialect returns workers. The lender answers
        /// [`Body::ReleaseAnswer`].
        Release(Box<Release>),
        /// `RELEASE_ACK`, `RELEASE_COMPLETED`: the lender's answer to a release. The borrower sends the workers back
        /// when it gets `RELEASE_ACK`. It gets no reply.
        ReleaseAnswer(Box<ReleaseAnswer>),
        /// `notify_worker_returned`: a borrower has sent a worker back. The lender records that, and answers a native
        /// borrower with [`Body::StatusAck`].
        Returned(Box<Returned>),
        /// `LOANS` without `ACTION`: lists the loans of workers. The receiver answers [`Body::LoansAnswer`].
        Loans {
            /// `AFTER`: list only loans after this one, for the next page.
            after: Option<LoanId>,
        },
        /// `LOANS` / `OK` with `LOANS`: a page of the loans. It gets no reply.
        LoansAnswer(Box<LoansAnswer>),
        /// `LOANS` with `ACTION`: a native master asks another one to renew, recall or record a loan, or to find a new
        /// home master for orphaned workers. The receiver answers [`Body::LoanDone`], or an error.
        LoanAction(Box<LoanAction>),
        /// `LOANS` / `OK` with `ACTION`: the action is done. It gets no reply.
        LoanDone(Box<LoanDone>),
        /// `LOANS` with `TOTALS`: requests the slot time that the receiver has lent to and borrowed from each other
        /// master. The receiver answers with one page of these totals.
        Totals(Box<crate::credit::TotalsQuery>),
        /// `LOANS` / `OK` with `TOTALS`: one page of the slot time lent to and borrowed from each other master. It gets
        /// no reply.
        TotalsAnswer(Box<crate::credit::TotalsAnswer>),
        /// `LOANS` with `GUESTS`: lists the neighbours and the guest jobs that they run here. A master answers with one
        /// page.
        Guests(Box<crate::guests::GuestsQuery>),
        /// `LOANS` / `OK` with `GUESTS`: the neighbours, and a page of their jobs. It gets no reply.
        GuestsAnswer(Box<crate::guests::GuestsAnswer>),

        /// `SLOTS`: a message between two masters about lent slots. It gets no reply.
        Slots(Box<crate::slots::SlotMessage>),
        /// `WHY`: asks why something is in its current state, or lists the node's latest decisions. The receiver
        /// answers [`Body::WhyAnswer`], or `NOT_FOUND`.
        Why(Box<WhyQuery>),
        /// `WHY` / `OK`: the explanation or the decisions. It gets no reply.
        WhyAnswer(Box<WhyAnswer>),
        /// `DOCTOR`: requests the node's address, clock and secret fingerprints. The receiver answers
        /// [`Body::DoctorAnswer`].
        Doctor,
        /// `DOCTOR` / `OK`: what `mutirao doctor` compares between nodes. It gets no reply.
        DoctorAnswer(Box<crate::cluster::doctor::DoctorAnswer>),
        /// `DOCTOR` with `DISK`: requests the disk's status. The receiver answers [`Body::DiskAnswer`].
        Disk(Box<crate::cluster::doctor::DiskQuery>),
        /// `DOCTOR` / `OK`: the state of the disk. It gets no reply.
        DiskAnswer(Box<crate::cluster::doctor::DiskAnswer>),
        /// `DOCTOR` with `EXPIRY`: requests the expiry times of tokens and certificates. The receiver answers
        /// [`Body::ExpiryAnswer`].
        Expiry(Box<crate::cluster::expiry::ExpiryQuery>),
        /// `DOCTOR` / `OK`: the lifetimes of tokens and certificates. It gets no reply.
        ExpiryAnswer(Box<crate::cluster::expiry::ExpiryAnswer>),
        /// `HISTORY`: search the ended jobs and past events of all masters. A master answers [`Body::HistoryAnswer`].
        History(Box<HistoryQuery>),
        /// `HISTORY` / `OK`: a page of the entries that were found. It gets no reply.
        HistoryAnswer(Box<HistoryAnswer>),
        /// `ACCOUNTING`: requests the usage totals of a period. A master answers [`Body::AccountingAnswer`].
        Accounting(Box<crate::accounting::AccountingQuery>),
        /// `ACCOUNTING` / `OK`: a page of the totals. It gets no reply.
        AccountingAnswer(Box<crate::accounting::AccountingAnswer>),

        /// `PUBLISH`: set or delete a shared value. A master answers [`Body::PublishAnswer`] once that is durable.
        Publish(Box<crate::cluster::shared::Publish>),
        /// `PUBLISH` / `OK`: the value is stored, or the master is ready for its next piece.
        PublishAnswer(Box<crate::cluster::shared::Published>),
        /// `READ`: reads a shared value. A master answers [`Body::ReadAnswer`], or `NOT_FOUND`.
        Read(Box<crate::cluster::shared::Read>),
        /// `READ` / `OK`: the value, or a piece of it.
        ReadAnswer(Box<crate::cluster::shared::Entry>),
        /// `KEYS`: lists the keys of the shared values. A master answers [`Body::KeysAnswer`].
        Keys(Box<crate::cluster::shared::Keys>),
        /// `KEYS` / `OK`: a page of the keys.
        KeysAnswer(Box<crate::cluster::shared::KeyPage>),
        /// `WATCH`: subscribes to the shared values and their changes. A master answers [`Body::WatchAnswer`] once, and
        /// then sends [`Body::Change`] until the link closes.
        Watch {
            /// `PREFIX`: only keys that begin with this.
            prefix: String,
        },
        /// `WATCH` / `OK`: the stream begins.
        WatchAnswer,
        /// `WATCH` / `OK` with `EVENT`: one line of the stream. It gets no reply.
        Change(Box<crate::cluster::shared::Change>),
        /// `COPY`: replicates the states of jobs to a second master. The receiver answers [`Body::CopyAnswer`].
        Copy(Box<super::CopyRequest>),
        /// `COPY` / `OK`: confirms that the replicas are stored, or says why they are not.
        CopyAnswer(Box<super::CopyAnswer>),
        /// `REPLICATE`: a master fetches or compares shared values. The receiver answers [`Body::ReplicateAnswer`].
        Replicate(Box<crate::cluster::shared::Replicate>),
        /// `REPLICATE` / `OK`: the requested shared values, or the next step in comparing the two masters' copies.
        ReplicateAnswer(Box<crate::cluster::shared::Replicated>),

        /// `FLEET`: lists the apps. A master answers [`Body::AppsAnswer`].
        Apps(Box<crate::workers::apps::AppsQuery>),
        /// `FLEET` / `OK` with `SERVICES`: a page of the apps.
        AppsAnswer(Box<crate::workers::apps::AppsAnswer>),
        /// `FLEET` with `ACTION`: change an app. A master answers [`Body::AppChanged`] once the group has agreed.
        AppChange(Box<crate::workers::apps::AppChange>),
        /// `FLEET` / `OK` with `CHANGES`: the change is stored.
        AppChanged(Box<crate::workers::apps::AppChanged>),
        /// `FLEET` with `LOGS`: requests an app's log output. A master answers [`Body::AppLines`].
        AppLogs(Box<crate::workers::apps::AppLogs>),
        /// `FLEET` / `OK` with `LINES`: the next log lines of an app.
        AppLines(Box<crate::workers::apps::AppLines>),
        /// `FLEET` with `SESSION`: a worker reports its instances. Its master answers [`Body::AppOrders`].
        AppSync(Box<crate::workers::apps::AppSync>),
        /// `FLEET` / `OK` with `ORDERS`: the instances that a worker may run.
        AppOrders(Box<crate::workers::apps::AppOrders>),

        /// `HELLO` with `TOKEN`: authenticates the connection with a token. The receiver answers [`Body::HelloAnswer`],
        /// or `UNAUTHORIZED`.
        Login(Token),
        /// `AUTH` without `ACTION`: requests the connection's permissions. The receiver answers [`Body::AuthAnswer`].
        AuthQuestion,
        /// `AUTH` with `ACTION`: revoke a token, or a step in the authentication of two nodes.
        Auth(Box<Auth>),
        /// `AUTH` / `OK` with `PROOF`: the node that accepted the connection proves that it knows the secret.
        AuthProof(Box<AuthProof>),
        /// `AUTH` / `OK`: the permissions of the connection. It gets no reply.
        AuthAnswer(Box<AuthAnswer>),

        /// `BROADCAST`: call a method on every node that offers it. A master answers [`Body::BroadcastAnswer`].
        Broadcast(Box<Broadcast>),
        /// `BROADCAST` / `OK`: the result or the error of each node. It gets no reply.
        BroadcastAnswer(Box<BroadcastAnswer>),

        /// Any message of generation 2026/2 of the course.
        Course(Box<super::course::Envelope>),
        /// Any line of the minimal classroom dialects for registration and heartbeats, such as the one whose `version`
        /// field is "1.0".
        Version1(crate::classroom::version1::Line),
        /// Any line of the classroom dialect in which a master piggybacks tasks on its answers to heartbeats.
        Piggyback(Box<super::Piggyback>),

        /// `RESPONSE` `ERROR`: the answer to any request that failed. [`ErrorAnswer::retry`] tells the requester
        /// whether to try again. It gets no reply.
        Error(Box<ErrorAnswer>),
        /// A third-party program's answer to `LOAD`, or the reason why it is invalid. Only decoded by sessions that
        /// poll the load.
        PeerLoad(Box<Result<crate::third_party::PeerLoad, String>>),
    }
}

// HEARTBEAT and QUERY have several dialects, so their messages are not declared here. They are handled directly in
// `decode` and `encode`, as are `JobAnswer` and the proof in HELLO.
tasks! {
    "HEARTBEAT" Exact upper {}
    "HELLO" Quoted {
        ask Hello {} needs Public;
        tell HelloAnswer(answer) if "VERSION";
    }
    "NODES" Typed {
        ask NodesOffering(query if "SERVICE") needs Read;
        ask Nodes(query) needs Read;
        tell NodesAnswer(answer);
    }
    "LOAD" Typed {
        ask Load {} needs Read;
        tell LoadAnswer(answer);
    }
    "EVENTS" Typed {
        ask Events {} needs Read;
        tell EventsAnswer { seq: "SEQ" };
    }
    "LEAVE" Typed {
        ask Leave { server_id: "SERVER_ID" } needs Work;
    }
    "SUBMIT" Typed {
        ask Submit(submit) needs Submit;
    }
    "RESULT" Typed {
        ask Result(query) needs Read;
    }
    "CANCEL" Typed {
        ask Cancel(job) needs Submit;
    }
    "BURY" Typed {
        ask Bury(job) needs Submit;
    }
    "KICK" Typed {
        ask Kick(job) needs Submit;
    }
    "RETRY" Typed {
        ask Retry(retry) needs Submit;
        tell RetryAnswer(job);
    }
    "REQUEUE" Typed {
        ask Requeue(job) needs Submit;
        tell RequeueAnswer(job);
    }
    "JOBS" Typed {
        ask Jobs(query) needs Read;
        tell JobsAnswer(answer);
    }
    "RECORDS" Typed {
        ask Records(query) needs Read;
        tell RecordsAnswer(answer);
    }
    "BATCHES" Typed {
        ask Batches(query) needs Read;
        tell BatchesAnswer(answer);
    }
    "BATCH" Typed {
        ask BatchChange(change if "ACTION") needs Submit;
        ask Batch(query) needs Read;
        tell BatchAnswer(answer);
    }
    "QUEUES" Typed {
        ask Queues(query) needs Read;
        tell QueuesAnswer(answer);
    }
    "STATS" Typed {
        ask Failing(query if "FAILING") needs Read;
        ask Stats {} needs Read;
        tell FailingAnswer(answer) if "WORKERS";
        tell StatsAnswer(answer);
    }
    "TIMELINE" Typed {
        ask Timeline(query) needs Read;
        tell TimelineAnswer(answer);
    }
    "CALL" Typed {
        ask InnerCall(call if "CALL_DEPTH") needs Node;
        ask Withdrawal(withdrawal if "WITHDRAW") needs Work;
        ask Call(call) needs Submit;
        ask Calls {} needs Read;
        tell CallAnswer(answer) if "RESULT";
        tell CallsAnswer { server_id: "SERVER_ID", instances: "INSTANCES" as AtMost<{ usize::MAX }> };
    }
    "REDIRECT" Exact upper {
        ask RedirectQuestion { hops: "HOPS" as UpTo<{ u32::MAX as u64 }> } needs Read;
    }
    "WORKERS" Typed {
        ask Workers { after: "AFTER" } needs Read;
        tell WorkersAnswer(answer);
    }
    "CONTROL" Typed {
        ask Control(control) needs Admin;
        tell ControlAnswer(answer);
    }
    "QUERY" Exact upper {}
    "ELECT" Quoted upper {
        ask Elect(elect) needs Node;
        ask ElectQuestion {} needs Read;
        tell ElectVote(vote) if "VOTE_GRANTED";
        tell ElectAnswer(answer);
    }
    "AGREE" Quoted upper {
        ask Agree(agree) needs Node;
        ask LedgerQuestion {} needs Read;
        tell AgreeAnswer(answer) if "KIND";
        tell LedgerAnswer(answer);
    }
    "MEMBERS" Quoted {
        ask Members(action) needs Admin;
        ask Exercise(query if "EXERCISE") needs Read;
        ask MembersQuestion {} needs Read;
        tell ExerciseAnswer(answer) if "EXERCISE";
        tell Admission(admission) if "GROUP_KEY";
        tell MembersDone(done) if "ACTION";
        tell MembersAnswer(answer);
    }
    "SETTINGS" Quoted {
        ask Settings(query) needs Read;
        tell SettingsAnswer(answer);
    }
    "LEASE" Quoted {
        ask Lease(lease) needs Submit;
        ask LeaseQuestion { local: "LOCAL" as Sparse, after: "AFTER" as AfterLease } needs Read;
        tell LeasesAnswer(answer) if "LEASES";
        tell LeaseAnswer(lease);
    }
    "LOANS" Quoted {
        ask LoanAction(action) needs Node;
        ask Totals(query if "TOTALS") needs Read;
        ask Guests(query if "GUESTS") needs Read;
        ask Loans { after: "AFTER" } needs Read;
        tell LoanDone(done) if "ACTION";
        tell TotalsAnswer(answer) if "TOTALS";
        tell GuestsAnswer(answer) if "GUESTS";
        tell LoansAnswer(answer);
    }
    "SLOTS" Quoted {
        ask Slots(message) needs Node;
    }
    "WHY" Quoted {
        ask Why(query) needs Read;
        tell WhyAnswer(answer);
    }
    "DOCTOR" Typed {
        ask Disk(query if "DISK") needs Public;
        ask Expiry(query if "EXPIRY") needs Public;
        ask Doctor {} needs Public;
        tell ExpiryAnswer(answer) if "CREDENTIALS";
        tell DiskAnswer(answer) if "WRITES";
        tell DoctorAnswer(answer);
    }
    "HISTORY" Typed {
        ask History(query) needs Read;
        tell HistoryAnswer(answer);
    }
    "ACCOUNTING" Typed {
        ask Accounting(query) needs Read;
        tell AccountingAnswer(answer);
    }
    "GOSSIP" Quoted {
        ask Gossip(request) needs Node;
        tell GossipAck(packet) if "GOSSIP";
        tell GossipPage(page);
    }
    "PUBLISH" Typed {
        ask Publish(publish) needs Submit;
        tell PublishAnswer(answer);
    }
    "READ" Typed {
        ask Read(read) needs Read;
        tell ReadAnswer(entry);
    }
    "KEYS" Typed {
        ask Keys(query) needs Read;
        tell KeysAnswer(page);
    }
    "WATCH" Typed {
        ask Watch { prefix: "PREFIX" as Sparse } needs Read;
        tell Change(change) if "EVENT";
        tell WatchAnswer {};
    }
    "REPLICATE" Quoted {
        ask Replicate(request) needs Node;
        tell ReplicateAnswer(answer);
    }
    "COPY" Quoted {
        ask Copy(request) needs Node;
        tell CopyAnswer(answer);
    }
    "FLEET" Quoted {
        ask AppChange(change if "ACTION" | "COPIES" | "COMMAND") needs Admin;
        ask AppSync(report if "SESSION") needs Work;
        ask AppLogs(query if "LOGS" | "TERM" | "THROUGH") needs Read;
        ask Apps(query) needs Read;
        tell AppChanged(answer) if "CHANGES";
        tell AppOrders(answer) if "ORDERS";
        tell AppLines(answer) if "LINES";
        tell AppsAnswer(answer);
    }
    "AUTH" Quoted {
        ask Auth(auth) needs Public;
        ask AuthQuestion {} needs Read;
        tell AuthProof(proof) if "PROOF";
        tell AuthAnswer(answer);
    }
    "BROADCAST" Typed {
        ask Broadcast(broadcast) needs Admin;
        tell BroadcastAnswer(answer);
    }
}
