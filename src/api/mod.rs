//! What programs use that run a node, or that ask one. The command line is one of them.
//!
//! ```text
//!   node           the builders Master and Worker;  member: Member, a light node for gossip
//!   setup          all settings of a node; opens its state and its stores
//!   client         Client: jobs, calls, events;  values: its shared values
//!   lock           a lease as a lock
//!   question       requests with one kind of answer, and lists in pages
//!   ask            typed requests, errors, redirects;  waiting: for the end of a job;  event_stream: reconnects
//!   connection     lines over TCP or TLS;  credentials: its token and certificates
//! ```

pub(crate) mod ask;
mod client;
pub(crate) mod connection;
pub(crate) mod credentials;
pub(crate) mod event_stream;
mod lock;
mod member;
mod node;
pub(crate) mod question;
pub(crate) mod setup;
mod values;
pub(crate) mod waiting;

pub use ask::AskError as Error;
pub(crate) use client::Target;
pub use client::{Client, Events};
pub use lock::Lock;
pub use member::Member;
pub(crate) use node::worker_defaults;
pub use node::{Master, Worker};
pub(crate) use setup::StatePlace;
pub use setup::{Setup, StartError};
pub use values::Changes;

/// What [`Setup`] consists of.
pub mod settings {
    #[doc(inline)]
    pub use crate::core::{AgreementConfig, Config, Lend, LoadConfig, LoanConfig, PeerHint, QueueConfig, WorkerConfig};
    #[doc(inline)]
    pub use crate::net::{CertificateFiles, Security, Tls};
    #[doc(inline)]
    pub use crate::service::{ExecutorConfig, Redis, builtins};
    #[doc(inline)]
    pub use crate::wire::{Dialect, Durability, Permille, Role, Watch};
    #[doc(no_inline)]
    pub use ipnet::IpNet;

    #[doc(inline)]
    pub use super::setup::StatePlace;
}

/// What the errors [`Error`] and [`StartError`] consist of.
pub mod errors {
    #[doc(inline)]
    pub use crate::auth::{SecretError, TokenError};
    #[doc(inline)]
    pub use crate::core::ConfigError;
    #[doc(inline)]
    pub use crate::net::{BindError, CertificateError, RunError, TlsError};
    #[doc(inline)]
    pub use crate::store::{SealError, StateError};
    #[doc(inline)]
    pub use crate::wire::{AddressError, ErrorAnswer, ErrorCode};

    pub use super::client::TargetError;
    pub use super::connection::ConnectionError;
}
