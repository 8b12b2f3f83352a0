//! The executor that runs a node's services.

#[doc(inline)]
pub use mutirao_service::{
    CacheCounts, Context, Executor, ExecutorConfig, Failure, JobFiles, Primes, Query, Redis, Report, Service, Sleep,
    System, Workspace, builtins, manifest_help, use_guards,
};
