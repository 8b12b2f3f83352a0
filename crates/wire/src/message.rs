//! The messages of the protocol: one enum, and the table of the tasks.

use std::sync::Arc;

use super::{
    Admission, Agree, AgreeAnswer, Auth, AuthAnswer, AuthProof, Broadcast, BroadcastAnswer, Call, CallAnswer, Control,
    ControlAnswer, Elect, ElectAnswer, ElectVote, ErrorAnswer, Event, Heartbeat, HeartbeatAnswer, HelloAnswer,
    HistoryAnswer, HistoryQuery, Instance, JobAnswer, JobOrder, JobOutput, JobRef, JobStop, JobTask, JobsAnswer,
    JobsQuery, Lease, LeaseRequest, LeasesAnswer, LedgerAnswer, LoadAnswer, LoanAction, LoanAnswer, LoanDone, LoanId,
    LoanRequest, LoansAnswer, MembersAction, MembersAnswer, MembersDone, NodesAnswer, NodesQuery, OutputTaken, Proof,
    Redirect, Registration, Release, ReleaseAnswer, RequestId, ResultQuery, Returned, ServerId, SettingsAnswer,
    SettingsQuery, StatsAnswer, StatusAck, Submit, Token, WhyAnswer, WhyQuery, WorkerAlive, WorkerMove, WorkerStatus,
    WorkerWelcome, WorkersAnswer,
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
///   asker                         node
///     │ {"TASK":"LOAD","ID":"7"}    │
///     │ ──────────────────────────> │   Message { id: Some("7"), body: Body::Load }
///     │ {"TASK":"LOAD","RESPONSE":  │
///     │  "OK","ID":"7","CPU":3.1..} │
///     │ <────────────────────────── │   Message { id: Some("7"), body: Body::LoadAnswer(..) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Message {
    /// `ID`: a mark that the asker chooses, at most 128 bytes. The answer repeats it. `None` if the asker gave none.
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
    // With a tag of one byte, messages are moved in pieces at odd addresses, and each move stalls on the one before it.
    #[repr(u64)]
    pub enum Body {
        /// `HEARTBEAT`: are you alive? The receiver answers [`Body::HeartbeatAnswer`].
        Heartbeat(Heartbeat),
        /// `HEARTBEAT` / `ALIVE`: yes, and this is my id. The asker notes the time; nobody answers.
        HeartbeatAnswer(HeartbeatAnswer),
        /// `GOSSIP`: a packet over TCP, or a request for members.
        Gossip(Box<crate::cluster::gossip::Request>),
        /// `GOSSIP` / `OK`: the answer to a packet.
        GossipAck(Box<crate::cluster::gossip::Packet>),
        /// `GOSSIP` / `OK`: a page of members.
        GossipPage(Box<crate::cluster::gossip::MemberPage>),
        /// `HELLO`: who are you? The receiver answers [`Body::HelloAnswer`].
        Hello,
        /// `HELLO` / `OK`: identity, version, dialects and limits of the speaker.
        HelloAnswer(Box<HelloAnswer>),
        /// `NODES`: the registry, or selected nodes of it. The receiver answers [`Body::NodesAnswer`], or an error
        /// `NOT_FOUND` if the registry does not have the node that was asked for.
        Nodes(Box<NodesQuery>),
        /// `NODES` with `SERVICE`: like [`Body::Nodes`], for the masters that offer a service.
        NodesOffering(Box<super::NodesOffering>),
        /// `NODES` / `OK`: a page of the registry.
        NodesAnswer(Box<NodesAnswer>),
        /// `LOAD`: how busy are you? The receiver answers [`Body::LoadAnswer`].
        Load,
        /// `LOAD` / `OK`: the load and the thresholds of the speaker.
        LoadAnswer(Box<LoadAnswer>),
        /// `EVENTS`: tell me what happens from now on. The receiver answers [`Body::EventsAnswer`] once, and then a
        /// [`Body::Event`] for each event until the link closes.
        Events,
        /// `EVENTS` / `OK`: the stream of events begins.
        EventsAnswer {
            /// `SEQ` of the last event before the stream; 0 if there was none.
            seq: u64,
        },
        /// `EVENTS` with `EVENT`: one event of the stream. Nobody answers.
        Event(Box<Event>),
        /// An event about a service. It is only written: `decode` ignores it, like any unknown kind of event.
        #[doc(hidden)]
        Incident(Box<crate::incident::Incident>),
        /// `LEAVE`: a native peer says goodbye on its own connection. The receiver marks the peer as LEFT; nobody
        /// answers.
        Leave {
            /// `SERVER_ID` of the peer that leaves. The receiver believes it only on a connection whose speaker has
            /// that id.
            server_id: ServerId,
        },
        /// `SUBMIT` with `SERVICE`: do this job. The receiver answers [`Body::JobAnswer`] once it has stored the job as
        /// its `--durability` demands. With `WAIT_MS` it answers once the job has ended. An error means that the job
        /// was not accepted. An asker that says `FOLLOW` may get [`Body::Redirect`].
        Submit(Box<Submit>),
        /// `SUBMIT` with a batch, a queue or other options: like [`Body::Submit`].
        SubmitWith(Box<super::SubmitWith>),
        /// `RESULT` with a job: what became of it? The receiver answers [`Body::JobAnswer`]. With `WAIT_MS` it answers
        /// when the job has ended or the time is over. Until then it sends [`Body::JobOutput`] if `OUTPUT` was asked
        /// for.
        Result(Box<ResultQuery>),
        /// `CANCEL` with a job: do not do it. The receiver answers [`Body::JobAnswer`] with the resulting status:
        /// CANCELLED, or the status with which the job had already ended.
        Cancel(JobRef),
        /// `BURY` with a job: put it aside until somebody kicks it. Only a waiting job can be buried. The receiver
        /// answers [`Body::JobAnswer`].
        Bury(JobRef),
        /// `KICK` with a job: queue a BURIED or NOK job again. The receiver answers
        /// [`Body::JobAnswer`].
        Kick(JobRef),
        /// `RETRY`: queue an ended job again, with changes. The receiver answers [`Body::RetryAnswer`].
        #[doc(hidden)]
        Retry(Box<crate::Retry>),
        /// `RETRY` / `OK`: the current state of the job. Nobody answers.
        #[doc(hidden)]
        RetryAnswer(Box<crate::JobView>),
        /// `SUBMIT`, `RESULT`, `CANCEL`, `BURY` or `KICK` without other fields: how is this request used? The receiver
        /// answers [`Body::UsageAnswer`].
        Usage(JobTask),
        /// The answer to [`Body::Usage`]: `USAGE`, one sentence, and `EXAMPLE`, a line to type. Nobody answers.
        UsageAnswer(JobTask),
        /// `SUBMIT`, `RESULT`, `CANCEL`, `BURY` or `KICK` / `OK`: the current state of one job. Nobody answers.
        JobAnswer(Box<JobAnswer>),
        /// `RESULT` with `EVENT` `OUTPUT`: what a job printed. Nobody answers.
        JobOutput(Box<JobOutput>),
        /// `RESULT` with `EVENT` `TAKEN`: the clients that watch a job have received its output up to some byte. Nobody
        /// answers.
        OutputTaken(Box<OutputTaken>),
        /// `RESULT` with `EVENT` `PROGRESS`: what a job has printed so far. Nobody answers.
        #[doc(hidden)]
        Progress(Box<crate::Progress>),
        /// `JOBS`: the queue. The receiver answers [`Body::JobsAnswer`].
        Jobs(Box<JobsQuery>),
        /// `JOBS` / `OK`: the number of jobs of each status, and a page of jobs if one was asked for.
        JobsAnswer(Box<JobsAnswer>),
        /// `RECORDS`: what have these jobs run, and when? A master answers [`Body::RecordsAnswer`].
        Records(Box<super::RecordsQuery>),
        /// `RECORDS` / `OK`: a page of the jobs.
        RecordsAnswer(Box<super::RecordsAnswer>),
        /// `BATCHES`: how far have the batches come? A master answers [`Body::BatchesAnswer`].
        Batches(Box<super::NamesQuery>),
        /// `BATCHES` / `OK`: a page of the batches.
        BatchesAnswer(Box<super::BatchesAnswer>),
        /// `BATCH`: which jobs has this batch, or how large is it? A master answers [`Body::BatchAnswer`].
        #[doc(hidden)]
        Batch(Box<crate::batch::BatchQuery>),
        /// `BATCH` with `ACTION`: change this batch. A master answers [`Body::BatchAnswer`] when that is stored.
        #[doc(hidden)]
        BatchChange(Box<crate::batch::BatchChange>),
        /// `BATCH` / `OK`.
        #[doc(hidden)]
        BatchAnswer(Box<crate::batch::BatchAnswer>),
        /// `QUEUES`: how are the workers shared? A master answers [`Body::QueuesAnswer`].
        Queues(Box<super::NamesQuery>),
        /// `QUEUES` / `OK`: a page of the queues.
        QueuesAnswer(Box<super::QueuesAnswer>),
        /// `STATS`: jobs by service, and the throughput. The receiver answers [`Body::StatsAnswer`].
        Stats,
        /// `STATS` / `OK`: these figures.
        StatsAnswer(Box<StatsAnswer>),
        /// `STATS` with `FAILING`: on which workers do jobs fail? The receiver answers [`Body::FailingAnswer`].
        #[doc(hidden)]
        Failing(Box<crate::FailingQuery>),
        /// `STATS` / `OK`: these workers. Nobody answers.
        #[doc(hidden)]
        FailingAnswer(Box<crate::FailingAnswer>),
        /// `TIMELINE`: when did attempts run, and where? A master answers [`Body::TimelineAnswer`].
        #[doc(hidden)]
        Timeline(Box<crate::timeline::TimelineQuery>),
        /// `TIMELINE` / `OK`: a page of the attempts.
        #[doc(hidden)]
        TimelineAnswer(Box<crate::timeline::TimelineAnswer>),

        /// `CALL` with `SERVICE`: do this now. The receiver answers [`Body::CallAnswer`], an error, or
        /// [`Body::Redirect`]. `RETRY` of the error says whether calling again is safe and may help.
        Call(Box<Call>),
        /// `CALL` with `CALL_DEPTH`: a service calls another one. A master answers [`Body::CallAnswer`] or an error.
        #[doc(hidden)]
        InnerCall(Box<crate::inner_call::InnerCall>),
        /// `CALL` with `WITHDRAW`: stop a call. Only that call is answered.
        #[doc(hidden)]
        Withdrawal(Box<crate::inner_call::Withdrawal>),
        /// `CALL` / `OK` with `RESULT`: the result of the call. Nobody answers.
        CallAnswer(Box<CallAnswer>),
        /// `CALL` without other fields: who offers which services? The receiver answers [`Body::CallsAnswer`].
        Calls,
        /// `CALL` / `OK` with `INSTANCES`: the services of this node, of its workers and of its native peers.
        CallsAnswer {
            /// `SERVER_ID` of the speaker.
            server_id: ServerId,
            /// `INSTANCES`, at most [`super::INSTANCES_PAGE`].
            instances: Vec<Instance>,
        },
        /// `REDIRECT` without an address: where should a new client go? The receiver answers [`Body::Redirect`], which
        /// names itself or a better peer.
        WhereTo {
            /// `HOPS`: redirects that the asker has followed so far. Default 0.
            hops: u32,
        },
        /// `RESPONSE` `REDIRECT`: ask another node instead. The asker follows; nobody answers.
        Redirect(Box<Redirect>),

        /// `WORKERS`: which workers does this master have? The receiver answers [`Body::WorkersAnswer`].
        Workers {
            /// `AFTER`: list only workers after this one, for the next page.
            after: Option<ServerId>,
        },
        /// `WORKERS` / `OK`: a page of the workers of a master.
        WorkersAnswer(Box<WorkersAnswer>),
        /// `CONTROL`: drain, resume or release a node. The receiver answers [`Body::ControlAnswer`].
        Control(Box<Control>),
        /// `CONTROL` / `OK`: what happens to the worker.
        ControlAnswer(Box<ControlAnswer>),
        /// `WORKER` `ALIVE`: a worker asks for work. A master answers a native worker with [`Body::WorkerWelcome`]. It
        /// answers any other worker with [`Body::Query`] or [`Body::NoTask`]. In one family of classroom programs the
        /// answer is [`Body::StatusAck`].
        WorkerAlive(Box<WorkerAlive>),
        /// `WORKER` / `OK`: a native master has accepted a native worker. Nobody answers.
        WorkerWelcome(Box<WorkerWelcome>),
        /// `{"TASK":"REQUEST","WORKER_UUID":...}`: a worker of one family of classroom programs asks for a task after
        /// it got `ACK`. The master answers [`Body::Query`] or [`Body::NoTask`].
        TaskRequest {
            /// `WORKER_UUID`, if the worker says it.
            worker: Option<ServerId>,
        },
        /// `{"TASK":"QUERY","USER":...}`: on the connection of a worker to its master, a task; the worker answers
        /// [`Body::WorkerStatus`]. On any other connection, a client submits a job for the service `query`; the master
        /// answers [`Body::JobAnswer`].
        Query {
            /// `USER`: any JSON value. Some programs send a list.
            user: super::Json,
        },
        /// Like [`Body::Query`], from a master: these parameters of a job have `USER` and other keys. It is read as a
        /// plain one.
        #[doc(hidden)]
        QueryWith(super::Json),
        /// `{"TASK":"NO_TASK"}`: there is nothing to do now. The worker asks again later.
        NoTask,
        /// `{"TASK":"JOB",...}`: a job or a call for a native worker. The worker answers [`Body::WorkerStatus`].
        // An `Arc`, because the farm also keeps the order until the worker has finished.
        Job(Arc<JobOrder>),
        /// `{"TASK":"STOP",...}`: a master no longer wants this attempt. Nobody answers.
        JobStop(Box<JobStop>),
        /// `{"TASK":"NEEDS",...}`: what the next [`Body::Job`] takes of the worker. Nobody answers.
        #[doc(hidden)]
        JobNeeds(Box<crate::needs::JobNeeds>),
        /// `STATUS` `OK` or `NOK`: a worker has finished. A master answers [`Body::StatusAck`].
        WorkerStatus(Box<WorkerStatus>),
        /// `STATUS` `ACK`: a master has noted the message of a worker. Nobody answers.
        StatusAck(Box<StatusAck>),
        /// `{"TASK":"KEEPALIVE"}`: a master checks whether an idle worker is still there. The worker answers
        /// [`Body::Pong`].
        KeepAlive,
        /// `{"STATUS":"PONG","WORKER_UUID":...}`: the worker is still there. Nobody answers.
        Pong {
            /// `WORKER_UUID`, if the worker says it.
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
        /// `{"TYPE":"ELECTION_ACK","STATUS":"ACCEPTED","MASTER_NAME":...}`: the master accepts the worker's choice.
        /// Nobody answers.
        ElectionAccepted {
            /// `MASTER_NAME`.
            master: String,
        },

        /// `ELECT` without `KIND`: who leads? The receiver answers [`Body::ElectAnswer`].
        ElectQuestion,
        /// `ELECT` / `OK`: who leads the speaker's group, and whether the group can make decisions. Nobody answers.
        ElectAnswer(Box<ElectAnswer>),
        /// `ELECT` with `KIND`: an election message between members of a group. The receiver answers
        /// [`Body::ElectVote`], except to `NOW`, which it only obeys. It answers an error `NOT_A_MEMBER` if the
        /// connection has not proved the group key.
        Elect(Box<Elect>),
        /// `ELECT` / `OK` with `VOTE_GRANTED`: the vote of one member. The candidate counts it; nobody answers.
        ElectVote(Box<ElectVote>),
        /// `AGREE` without `KIND`: what is in the ledger? The receiver answers [`Body::LedgerAnswer`].
        LedgerQuestion,
        /// `AGREE` / `OK`: how far the speaker's ledger has come, with descriptions of its last entries. Nobody
        /// answers.
        LedgerAnswer(Box<LedgerAnswer>),
        /// `AGREE` with `KIND`: a leader replicates the ledger to a member. The receiver answers [`Body::AgreeAnswer`]
        /// once it has stored durably what its answer confirms. It answers an error `NOT_A_MEMBER` if the connection
        /// has not proved the group key.
        Agree(Box<Agree>),
        /// `AGREE` / `OK` with `KIND`: how much of the ledger a member has. The leader notes it; nobody answers.
        AgreeAnswer(Box<AgreeAnswer>),
        /// `HELLO` with `CHALLENGE` or `PROOF`, and the answers to them. [`Proof`] describes the exchange.
        Proof(Box<Proof>),
        /// `MEMBERS` without `ACTION`: who belongs to the group? The receiver answers [`Body::MembersAnswer`].
        MembersQuestion,
        /// `MEMBERS` with `EXERCISE`: did you ever have a secret or user data? A master answers
        /// [`Body::ExerciseAnswer`].
        #[doc(hidden)]
        Exercise(Box<crate::exercise::ExerciseQuery>),
        /// `MEMBERS` / `OK`: whether the master has only been used for exercises. Nobody answers.
        #[doc(hidden)]
        ExerciseAnswer(Box<crate::exercise::ExerciseAnswer>),
        /// `MEMBERS` / `OK`: the members of the group. Nobody answers.
        MembersAnswer(Box<MembersAnswer>),
        /// `MEMBERS` with `ACTION`: change the membership of the group. Once the group has agreed, the receiver answers
        /// [`Body::Admission`] to `ADMIT` and [`Body::MembersDone`] to any other action. An error means that nothing
        /// has changed, as far as the receiver knows.
        Members(Box<MembersAction>),
        /// `MEMBERS` / `OK` with `GROUP_KEY`: the group has admitted the asker. Nobody answers.
        Admission(Box<Admission>),
        /// `MEMBERS` / `OK` with `ACTION`: the change is done. Nobody answers.
        MembersDone(Box<MembersDone>),
        /// `SETTINGS`: show the settings of the group, or change one. The receiver answers [`Body::SettingsAnswer`].
        Settings(Box<SettingsQuery>),
        /// `SETTINGS` / `OK`: settings of the group. Nobody answers.
        SettingsAnswer(Box<SettingsAnswer>),
        /// `LEASE` without `ACTION`: who holds which leases? The receiver answers [`Body::LeasesAnswer`].
        LeaseQuestion {
            /// `LOCAL`: answer from the receiver's own copy, which may be out of date, instead of asking the majority.
            /// Default false.
            local: bool,
            /// `AFTER`: list only leases after the one with this name, for the next page.
            after: Option<String>,
        },
        /// `LEASE` / `OK` with `LEASES`: a page of the leases. Nobody answers.
        LeasesAnswer(Box<LeasesAnswer>),
        /// `LEASE` with `ACTION`: acquire a lease, or do something with a lease that the asker holds. The receiver
        /// answers [`Body::LeaseAnswer`] once the group has agreed, or an error.
        Lease(Box<LeaseRequest>),
        /// `LEASE` / `OK` with `NAME`: the state of the lease after the requested action. Nobody answers.
        LeaseAnswer(Box<Lease>),

        /// `request_help`, `WORKER_REQUEST`: a saturated master asks for workers. The receiver answers
        /// [`Body::LoanAnswer`] within five seconds.
        LoanRequest(Box<LoanRequest>),
        /// `response_accepted`, `response_rejected`, `AVAILABLE`, `UNAVAILABLE`: whether the asker gets workers. After
        /// a refusal it asks the next master. Nobody answers.
        LoanAnswer(Box<LoanAnswer>),
        /// `command_redirect`, `REDIRECT`, `command_release`, `RETURN`: a master tells a worker which master to go to.
        /// A worker that got the order on a port where it listens for its masters answers [`Body::StatusAck`]. Other
        /// workers go without an answer.
        Move(Box<WorkerMove>),
        /// `register_temporary_worker`: a borrowed worker has arrived. The edge waits briefly for an ALIVE that may
        /// follow. The receiver answers [`Body::StatusAck`], [`Body::Query`] or [`Body::NoTask`].
        Register(Box<Registration>),
        /// `COMMAND_RELEASE`: a borrower that speaks the 2025/2 dialect gives workers back. The owner answers
        /// [`Body::ReleaseAnswer`].
        Release(Box<Release>),
        /// `RELEASE_ACK`, `RELEASE_COMPLETED`: the owner answers a release. The borrower sends the workers home when it
        /// gets `RELEASE_ACK`. Nobody answers.
        ReleaseAnswer(Box<ReleaseAnswer>),
        /// `notify_worker_returned`: a borrower has sent a worker home. The owner notes it, and answers a native
        /// borrower with [`Body::StatusAck`].
        Returned(Box<Returned>),
        /// `LOANS` without `ACTION`: which workers are lent, and to whom? The receiver answers [`Body::LoansAnswer`].
        Loans {
            /// `AFTER`: list only loans after this one, for the next page.
            after: Option<LoanId>,
        },
        /// `LOANS` / `OK` with `LOANS`: a page of the loans. Nobody answers.
        LoansAnswer(Box<LoansAnswer>),
        /// `LOANS` with `ACTION`: a native master asks another one to renew, recall or record a loan, or to have
        /// workers adopted. The receiver answers [`Body::LoanDone`], or an error.
        LoanAction(Box<LoanAction>),
        /// `LOANS` / `OK` with `ACTION`: the action is done. Nobody answers.
        LoanDone(Box<LoanDone>),
        /// `LOANS` with `TOTALS`: how much slot time was lent and borrowed? The receiver answers with a page of its
        /// account.
        #[doc(hidden)]
        Totals(Box<crate::favours::TotalsQuery>),
        /// `LOANS` / `OK` with `TOTALS`: a page of the account of favours. Nobody answers.
        #[doc(hidden)]
        TotalsAnswer(Box<crate::favours::TotalsAnswer>),
        /// `LOANS` with `GUESTS`: who are the neighbours, and what do they run here? A master answers with a page.
        #[doc(hidden)]
        Guests(Box<crate::guests::GuestsQuery>),
        /// `LOANS` / `OK` with `GUESTS`: the neighbours, and a page of their jobs. Nobody answers.
        #[doc(hidden)]
        GuestsAnswer(Box<crate::guests::GuestsAnswer>),

        /// `SLOTS`: a message between two masters about lent slots. Nobody answers.
        #[doc(hidden)]
        Slots(Box<crate::slots::SlotMessage>),
        /// `WHY`: why is something in its current state, or what were the latest decisions? The receiver answers
        /// [`Body::WhyAnswer`], or an error `NOT_FOUND`.
        Why(Box<WhyQuery>),
        /// `WHY` / `OK`: the explanation or the decisions. Nobody answers.
        WhyAnswer(Box<WhyAnswer>),
        /// `DOCTOR`: which address, time and secrets do you use? The receiver answers [`Body::DoctorAnswer`].
        Doctor,
        /// `DOCTOR` / `OK`: what `node doctor` compares between nodes. Nobody answers.
        DoctorAnswer(Box<crate::cluster::doctor::DoctorAnswer>),
        /// `DOCTOR` with `DISK`: does your disk work? The receiver answers [`Body::DiskAnswer`].
        #[doc(hidden)]
        Disk(Box<crate::cluster::doctor::DiskQuery>),
        /// `DOCTOR` / `OK`: the state of the disk. Nobody answers.
        #[doc(hidden)]
        DiskAnswer(Box<crate::cluster::doctor::DiskAnswer>),
        /// `DOCTOR` with `EXPIRY`: when do tokens and certificates expire? The receiver answers [`Body::ExpiryAnswer`].
        #[doc(hidden)]
        Expiry(Box<crate::cluster::expiry::ExpiryQuery>),
        /// `DOCTOR` / `OK`: the lifetimes of tokens and certificates. Nobody answers.
        #[doc(hidden)]
        ExpiryAnswer(Box<crate::cluster::expiry::ExpiryAnswer>),
        /// `HISTORY`: search the ended jobs and past events of all masters. A master answers [`Body::HistoryAnswer`].
        History(Box<HistoryQuery>),
        /// `HISTORY` / `OK`: a page of the entries that were found. Nobody answers.
        HistoryAnswer(Box<HistoryAnswer>),

        /// `PUBLISH`: set or delete a shared value. A master answers [`Body::PublishAnswer`] once that is durable.
        Publish(Box<crate::cluster::shared::Publish>),
        /// `PUBLISH` / `OK`: the value is stored, or its next piece may come.
        PublishAnswer(Box<crate::cluster::shared::Published>),
        /// `READ`: what is this shared value? A master answers [`Body::ReadAnswer`], or an error `NOT_FOUND`.
        Read(Box<crate::cluster::shared::Read>),
        /// `READ` / `OK`: the value, or a piece of it.
        ReadAnswer(Box<crate::cluster::shared::Entry>),
        /// `KEYS`: which shared values exist? A master answers [`Body::KeysAnswer`].
        Keys(Box<crate::cluster::shared::Keys>),
        /// `KEYS` / `OK`: a page of the keys.
        KeysAnswer(Box<crate::cluster::shared::KeyPage>),
        /// `WATCH`: tell me the shared values and their changes. A master answers [`Body::WatchAnswer`] once, and then
        /// sends [`Body::Change`] until the link closes.
        Watch {
            /// `PREFIX`: only keys that begin with this.
            prefix: String,
        },
        /// `WATCH` / `OK`: the stream begins.
        WatchAnswer,
        /// `WATCH` / `OK` with `EVENT`: one line of the stream. Nobody answers.
        Change(Box<crate::cluster::shared::Change>),
        /// `COPY`: the states of jobs that two masters store. The receiver answers [`Body::CopyAnswer`].
        Copy(Box<super::CopyRequest>),
        /// `COPY` / `OK`: the jobs are stored, or why not.
        CopyAnswer(Box<super::CopyAnswer>),
        /// `REPLICATE`: a master fetches or compares shared values. The receiver answers [`Body::ReplicateAnswer`].
        Replicate(Box<crate::cluster::shared::Replicate>),
        /// `REPLICATE` / `OK`: values, or the next step of the comparison.
        ReplicateAnswer(Box<crate::cluster::shared::Replicated>),

        /// `FLEET`: which apps run? A master answers [`Body::FleetAnswer`].
        Fleet(Box<crate::workers::apps::AppsQuery>),
        /// `FLEET` / `OK` with `SERVICES`: a page of the apps.
        FleetAnswer(Box<crate::workers::apps::AppsAnswer>),
        /// `FLEET` with `ACTION`: change an app. A master answers [`Body::FleetChanged`] once the group has agreed.
        FleetChange(Box<crate::workers::apps::AppChange>),
        /// `FLEET` / `OK` with `CHANGES`: the change is stored.
        FleetChanged(Box<crate::workers::apps::AppChanged>),
        /// `FLEET` with `LOGS`: what has this app printed? A master answers [`Body::FleetLines`].
        FleetLogs(Box<crate::workers::apps::AppLogs>),
        /// `FLEET` / `OK` with `LINES`: the next lines.
        FleetLines(Box<crate::workers::apps::AppLines>),
        /// `FLEET` with `SESSION`: a worker reports its instances. Its master answers [`Body::FleetOrders`].
        FleetSync(Box<crate::workers::apps::AppSync>),
        /// `FLEET` / `OK` with `ORDERS`: the instances that a worker may run.
        FleetOrders(Box<crate::workers::apps::AppOrders>),

        /// `HELLO` with `TOKEN`: give this connection the rights of the token. The receiver answers
        /// [`Body::HelloAnswer`], or an error `UNAUTHORIZED`.
        Login(Token),
        /// `AUTH` without `ACTION`: what may this connection do? The receiver answers [`Body::AuthAnswer`].
        AuthQuestion,
        /// `AUTH` with `ACTION`: revoke a token, or a step in the authentication of two nodes.
        Auth(Box<Auth>),
        /// `AUTH` / `OK` with `PROOF`: the called node proves that it knows the secret.
        AuthProof(Box<AuthProof>),
        /// `AUTH` / `OK`: the permissions of the connection. Nobody answers.
        AuthAnswer(Box<AuthAnswer>),

        /// `BROADCAST`: call a method on every node that offers it. A master answers [`Body::BroadcastAnswer`].
        Broadcast(Box<Broadcast>),
        /// `BROADCAST` / `OK`: the result or the error of each node. Nobody answers.
        BroadcastAnswer(Box<BroadcastAnswer>),

        /// Any message of generation 2026/2 of the course.
        Course(Box<super::course::Envelope>),
        /// Any line of the dialect whose `version` is "1.0".
        Version1(crate::classroom::version1::Line),
        /// Any line of the variant in which tasks come with the answers to heartbeats.
        Piggyback(Box<super::Piggyback>),

        /// `RESPONSE` `ERROR`: the answer to any request that failed. [`ErrorAnswer::retry`] tells the asker whether to
        /// try again. Nobody answers.
        Error(Box<ErrorAnswer>),
        /// A third-party program's answer to `LOAD`, or the mistake in it. Only a session that polls the load reads it.
        #[doc(hidden)]
        PeerLoad(Box<Result<crate::third_party::PeerLoad, String>>),
        /// Another message, with keys for which its published type has no field.
        #[doc(hidden)]
        Explained(Box<(Body, crate::cause::Extra)>),
    }
}

// The order is that of the error for an unknown task. HEARTBEAT and QUERY have several dialects, so no message of
// theirs is declared here. Messages of one job, and the proof in HELLO, are read and written in `decode` and `encode`.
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
        ask SubmitWith(submit if "BATCH" | "QUEUE" | "RETRY_ON_EXIT" | "COPIES" | "FILES" | "ROW" | "LOCAL" | "SLOTS" | "MEMORY" | "NEEDS" | "AFTER" | "AFTER_ANY" | "IDENTITY" | "OWNER" | "CHECKPOINT" | "STOP_WITHIN_MS") needs Submit;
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
        ask WhereTo { hops: "HOPS" as UpTo<{ u32::MAX as u64 }> } needs Read;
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
        ask FleetChange(change if "ACTION" | "COPIES" | "COMMAND") needs Admin;
        ask FleetSync(report if "SESSION") needs Work;
        ask FleetLogs(query if "LOGS" | "TERM" | "THROUGH") needs Read;
        ask Fleet(query) needs Read;
        tell FleetChanged(answer) if "CHANGES";
        tell FleetOrders(answer) if "ORDERS";
        tell FleetLines(answer) if "LINES";
        tell FleetAnswer(answer);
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
