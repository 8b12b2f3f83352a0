//! What programs use that run a node, or that ask one. The command line is one of them.
//!
//! ```text
//!   node           the builders Master and Worker;  member: Member, a light node for gossip
//!   setup          all settings of a node; opens its state and its stores
//!   client         Client: jobs, calls, events;  values: its shared values
//!   files          uploads the inputs of jobs, and saves their outputs
//!   lock           a lease as a lock
//!   question       requests with one kind of answer, and lists in pages
//!   ask            typed requests, errors, redirects;  waiting: for the end of a job;  event_stream: reconnects
//!   masters        the masters of a cluster;  failover: follows a job from one to another
//!   connection     lines over TCP or TLS;  credentials: its token and certificates
//! ```

pub mod ask;
mod client;
pub mod connection;
pub mod credentials;
pub mod event_stream;
pub mod failover;
pub mod files;
mod lock;
pub mod masters;
mod member;
mod node;
pub mod question;
pub mod scripted;
pub mod setup;
mod values;
pub mod waiting;

pub use ask::AskError as Error;
pub use client::{Client, Events, Upload};
pub use lock::Lock;
pub use member::Member;
pub use node::{Master, Worker, worker_defaults};
pub use setup::{Setup, StartError, StatePlace};
pub use values::Changes;

/// What [`Setup`] consists of.
pub mod settings {
    #[doc(no_inline)]
    pub use ipnet::IpNet;
    #[doc(inline)]
    pub use mutirao_group::AgreementConfig;
    #[doc(inline)]
    pub use mutirao_loans::whole::{Lend, LoanConfig};
    #[doc(inline)]
    pub use mutirao_runtime::{Security, Tls};
    #[doc(inline)]
    pub use mutirao_service::{ExecutorConfig, Redis, builtins};
    #[doc(inline)]
    pub use mutirao_state_machine::{Config, LoadConfig, PeerHint, QueueConfig, WorkerConfig};
    #[doc(inline)]
    pub use mutirao_transport::CertificateFiles;
    #[doc(inline)]
    pub use mutirao_wire::{Dialect, Durability, Permille, Role, Watch};

    #[doc(inline)]
    pub use super::setup::StatePlace;
}

/// What the errors [`Error`] and [`StartError`] consist of.
pub mod errors {
    #[doc(inline)]
    pub use mutirao_auth::{SecretError, TokenError};
    #[doc(inline)]
    pub use mutirao_runtime::{BindError, RunError, TlsError};
    #[doc(inline)]
    pub use mutirao_state_machine::ConfigError;
    #[doc(inline)]
    pub use mutirao_store::{SealError, StateError};
    #[doc(inline)]
    pub use mutirao_transport::CertificateError;
    pub use mutirao_wire::TargetError;
    #[doc(inline)]
    pub use mutirao_wire::{AddressError, ErrorAnswer, ErrorCode};

    pub use super::connection::ConnectionError;
}
