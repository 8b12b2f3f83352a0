//! The API for programs that run a node, including the command line.
//!
//! ```text
//!   node     the builders Master and Worker
//!   member   Member, a light node for gossip
//!   setup    all settings of a node; opens its state and its stores
//! ```

mod member;
mod node;
pub mod setup;

pub use member::Member;
pub use node::{Master, Worker, worker_defaults};
pub use setup::{Setup, StartError, StatePlace};

/// The types that [`Setup`] consists of.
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

/// The types that the errors [`Error`](mutirao_client::Error) and [`StartError`] consist of.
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

    pub use mutirao_client::connection::ConnectionError;
}
