//! The settings types that make up a [`Setup`](crate::Setup).

#[doc(inline)]
pub use mutirao_builders::settings::{
    AgreementConfig, CertificateFiles, Config, Dialect, Durability, ExecutorConfig, IpNet, Lend, LoadConfig,
    LoanConfig, PeerHint, Permille, QueueConfig, Redis, Role, Security, StatePlace, Tls, Watch, WorkerConfig, builtins,
};
