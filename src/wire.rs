//! The wire protocol: line framing, messages, limits, errors and dialects.

#[doc(inline)]
pub use mutirao_wire::{
    AGREE_BYTES, Address, AddressError, Admission, Admit, Adoption, After, Agree, AgreeAnswer, AgreeAnswerKind,
    AgreeKind, Attempt, Auth, AuthAnswer, AuthProof, BatchView, BatchesAnswer, Body, BorrowedWorker, Broadcast,
    BroadcastAnswer, BroadcastResult, Call, CallAnswer, CloseReason, Command, Control, ControlAction, ControlAnswer,
    CopiedSpec, CopyAnswer, CopyRequest, DEFAULT_CALL, DEFAULT_LEASE_TTL, DEFAULT_PRIORITY, DEFAULT_QUEUE, Datagram,
    Decision, Decoded, Dialect, DialectMemory, Durability, ENTRIES_SHOWN, Edge, Elect, ElectAnswer, ElectKind,
    ElectVote, Envelope, Epoch, ErrorAnswer, ErrorCode, Event, EventKind, GroupId, GroupPresence, GroupRole,
    HEAD_DEADLINE, HISTORY_PAGE, Heartbeat, HeartbeatAnswer, HelloAnswer, HistoryAnswer, HistoryCursor, HistoryEntry,
    HistoryKind, HistoryQuery, Host, INSTANCES_PAGE, Instance, JOBS_PAGE, JobAnswer, JobCopy, JobCounts, JobId,
    JobOptions, JobOrder, JobOutput, JobRecord, JobRef, JobStatus, JobStop, JobTask, JobView, JobsAnswer, JobsQuery,
    Json, LEASE_TTL, LEASES_PAGE, LEDGER_VERSION, LINE_DEADLINE, LOANS_PAGE, Learnt, Lease, LeaseAction, LeaseRequest,
    LeasesAnswer, LedgerAnswer, LedgerEntry, LedgerItem, LentWorker, Listens, LoadAnswer, LoadReport, LoanAction,
    LoanAnswer, LoanDone, LoanForm, LoanId, LoanRecord, LoanRequest, LoanState, LoanView, LoansAnswer, MAX_ADOPTED,
    MAX_ADOPTED_WORKERS, MAX_ATTEMPTS, MAX_CALL, MAX_CONTEXT_BYTES, MAX_DATAGRAM_BYTES, MAX_DELAY, MAX_DIALECTS,
    MAX_ENTRY_BYTES, MAX_FAILOVER, MAX_HOPS, MAX_HOST_BYTES, MAX_ID_BYTES, MAX_JSON_BYTES, MAX_LEASE, MAX_LEASE_WAIT,
    MAX_LEASES, MAX_LINE_BYTES, MAX_LOANS, MAX_MEMBERS, MAX_METHODS, MAX_NAME_BYTES, MAX_OUTPUT_BYTES, MAX_PRIORITY,
    MAX_QUOTE, MAX_SERVICES, MAX_SETTING_BYTES, MAX_SLOTS, MAX_SNAPSHOT_BYTES, MAX_TERM, MAX_VOTERS, MAX_WAIT,
    MAX_WAITING, MAX_WORKERS_NEEDED, MachineReport, MasterOffer, MasterReport, Member, MembersAction, MembersAnswer,
    MembersDone, Message, MoveKind, NODES_PAGE, NamesQuery, NativeLoanRequest, NativeMove, NativeWorker, Needs,
    NeighbourReport, NewMember, NodeEntry, NodesAnswer, NodesOffering, NodesQuery, OBJECT_PAUSE, OfferTerms,
    OfferedWorker, Original, Orphan, OutputTaken, Permille, Permission, Piggyback, Place, Prepared, Presence, Proof,
    QueueView, QueuesAnswer, REGISTER_WAIT, RaftId, RecordsAnswer, RecordsQuery, Redirect, Refuses, Registration,
    Release, ReleaseAnswer, Report, RequestId, ResultQuery, Returned, Revision, Role, SHARE_PREFIX, SILENCE_ENDS_LINE,
    Score, ServerId, ServiceName, ServiceOffer, ServiceStats, Session, Setting, SettingName, SettingsAnswer,
    SettingsQuery, Share, ShownEntry, SnapshotHead, StatsAnswer, Status, StatusAck, StoredOptions, Stream, Submit,
    SubmitWith, TasksReport, Terms, ThresholdsReport, Token, Turn, Undecodable, Undecoded, Unreached, VoterChange,
    VoterSets, Votes, WHY_PAGE, WORKERS_PAGE, Watch, WhyAnswer, WhyQuery, WorkerAlive, WorkerMove, WorkerState,
    WorkerStatus, WorkerView, WorkerWelcome, WorkersAnswer, WorkersReport, decode, decode_datagram, encode,
    encode_datagram, encode_report, is_valid_name, quote,
};

/// Types that describe the jobs missing from a batch.
pub mod batch {
    #[doc(inline)]
    pub use mutirao_wire::batch::{Gaps, OpenMark, Part};
}

/// Messages of the course's 2026/2 protocol.
pub mod course {
    #[doc(inline)]
    pub use mutirao_wire::course::{
        Assignment, Envelope, Loan, LoanState, Master, Party, Payload, Range, Role, SUM_RANGE, TaskResult, VERSION,
    };
}

/// Messages of `node doctor`.
pub mod doctor {
    #[doc(inline)]
    pub use mutirao_wire::doctor::{DoctorAnswer, Echo, MAX_DATAGRAM_BYTES, UdpState};
}

/// Messages about apps.
pub mod fleet {
    #[doc(inline)]
    pub use mutirao_wire::apps::{
        AppChange as FleetChange, AppChanged as FleetChanged, AppLines as FleetLines, AppLogs as FleetLogs,
        AppOrders as FleetOrders, AppRecord as ServiceRecord, AppSync as FleetSync, AppView as ServiceView,
        AppsAnswer as FleetAnswer, AppsQuery as FleetQuery, Declaration, Endpoint, Environment, InstanceReport,
        InstanceState, InstanceView, LogLine, MAX_APP_NAME as MAX_FLEET_NAME, MAX_APPS as MAX_FLEET,
        MAX_INSTANCES as MAX_COPIES, MAX_SPEC_BYTES, Order, Revision, Spec,
    };
}

/// Messages of the gossip protocol.
pub mod gossip {
    #[doc(inline)]
    pub use mutirao_wire::gossip::{
        Bits, Kind, MAX_PACKET_BYTES, MemberPage, Packet, Profile, Pull, Request, Rumor, State, ValueNote, WebServer,
    };
}

/// Messages about shared values.
pub mod shared {
    #[doc(inline)]
    pub use mutirao_wire::shared::{
        Change, Entry, KeyPage, Keys, MAX_TTL, MAX_VALUE_BYTES, PIECE_BYTES, Publish, Published, Read, Replicate,
        Replicated, Version, is_valid_key, piece,
    };
}

/// Messages of the dialect that identifies itself as version 1.0.
pub mod version1 {
    #[doc(inline)]
    pub use mutirao_wire::version1::Line;
}
