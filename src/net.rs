//! The event loop that runs a node.

#[doc(inline)]
pub use mutirao_runtime::{
    BindError, Discovery, GroupAtRest, GroupLog, GroupNote, Jobs, JobsAtRest, Listener, RunError, Running, Security,
    Services, ServicesAtRest, Settings, Stop, StoreNote, Supervisor, TellGroup, TellStored, Tls, TlsError, Watcher,
    run, start,
};
#[doc(inline)]
pub use mutirao_transport::{CertificateError, CertificateFiles, Certificates};
#[doc(inline)]
pub use mutirao_wire::DISCOVERY_PORT;
