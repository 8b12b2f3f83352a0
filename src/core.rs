//! The state machines of a node: [`Node`] with its inputs, outputs and settings.

#[doc(inline)]
pub use mutirao_core::Node;
#[doc(inline)]
pub use mutirao_group::{AgreementConfig, GroupStanding, HeldLease};
#[doc(inline)]
pub use mutirao_loans::whole::{Lend, LoanConfig};
#[doc(inline)]
pub use mutirao_state_machine::{
    Command, Config, ConfigError, FarmView, GroupWrite, Identity, Input, JobEnd, JobNumber, JobSpec, JobWrite, LinkId,
    LoadConfig, LoadSample, LogLevel, LogTicket, Membership, Outcome, Output, PeerHint, QueueConfig, Run, RunId,
    StoredGroup, StoredJob, StoredState, Ticket, WorkerConfig,
};
